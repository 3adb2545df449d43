//! The compressed form of a chunk.
//!
//! Each verification group ([`crate::chunk_tree`]) is one independent LZ4 block, so a node can
//! serve part of a chunk without decoding it. A block starts with its size as a little-endian
//! `u16`. If that is the length of the group, the group follows uncompressed.
//!
//! The chunk's hash stays that of the plain bytes, and a receiver always verifies the decoded data.

use bytes::Bytes;

use crate::cluster::capacity::{allocation, chunk_charge};
use crate::limits::{CHUNK_BYTES_MAX, VERIFY_GROUP_BYTES};
use crate::status::Status;
use crate::types::ByteRange;

/// A compressed chunk is padded with zeros to an eighth of its length. LZ4 alone would let a small
/// message cause 250 times as much work.
pub const RATIO_MAX: usize = 8;
const HEADER_BYTES: usize = size_of::<u16>();
/// A chunk larger than `SAMPLED_BYTES_MIN` is compressed only if one of these samples shrinks.
const SAMPLES: usize = 4;
const SAMPLE_BYTES: usize = 2 << 10;
const SAMPLED_BYTES_MIN: usize = 2 * VERIFY_GROUP_BYTES;

/// A whole chunk as a node stores it: compressed if `bytes` is shorter than `length`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredChunk {
    pub bytes: Bytes,
    pub length: u32,
}

impl StoredChunk {
    pub fn uncompressed(bytes: Bytes) -> Self {
        StoredChunk { length: bytes.len().try_into().unwrap_or(u32::MAX), bytes }
    }

    pub fn is_compressed(&self) -> bool {
        self.bytes.len() != self.length as usize
    }

    /// Whether the sizes are possible. Says nothing about the content.
    pub fn is_well_formed(&self) -> bool {
        (1..=CHUNK_BYTES_MAX).contains(&(self.length as usize))
            && (!self.is_compressed() || is_compressed_size(self.bytes.len(), self.length as usize))
    }

    /// Like [`chunk_charge`].
    pub fn charge(&self) -> u64 {
        chunk_charge(self.length.into()) - saving(self.bytes.len() as u64, self.length.into())
    }

    /// The chunk's data. Errors: `Corrupt`.
    pub fn plain(&self) -> Result<Bytes, Status> {
        match self.is_compressed() {
            true => decompress(&self.bytes, self.length as usize),
            false => Ok(self.bytes.clone()),
        }
    }

    /// The stored form of a range that is aligned by [`crate::chunk_tree::widen`]. Errors:
    /// `Corrupt`.
    pub fn slice(&self, range: ByteRange) -> Result<Bytes, Status> {
        let (offset, length) = (range.offset as usize, range.length as usize);
        if length == self.length as usize {
            return Ok(self.bytes.clone());
        }
        if !self.is_compressed() {
            return Ok(self.bytes.slice(offset..offset + length));
        }
        let skip = |blocks, count| (0..count).try_fold(blocks, |rest, _| Ok(split_block(rest)?.1));
        let from = skip(&self.bytes[..], offset / VERIFY_GROUP_BYTES)?;
        let after = skip(from, length.div_ceil(VERIFY_GROUP_BYTES))?;
        Ok(self.bytes.slice_ref(&from[..from.len() - after.len()]))
    }
}

/// Whether a chunk of `length` bytes may be compressed to `size`, which must save memory.
pub fn is_compressed_size(size: usize, length: usize) -> bool {
    size >= length.div_ceil(RATIO_MAX) && saving(size as u64, length as u64) > 0
}

/// The memory saved by storing `size` bytes instead of `length`.
pub fn saving(size: u64, length: u64) -> u64 {
    allocation(length).saturating_sub(allocation(size))
}

/// A quick test, which costs incompressible data less than a hundredth of [`compress`].
pub fn may_compress(chunk: &[u8]) -> bool {
    if chunk.len() <= SAMPLED_BYTES_MIN {
        return true;
    }
    let mut block = [0; lz4_flex::block::get_maximum_output_size(SAMPLE_BYTES)];
    chunk.chunks_exact(chunk.len() / SAMPLES).any(|part| {
        let sample = &part[(part.len() - SAMPLE_BYTES) / 2..][..SAMPLE_BYTES];
        lz4_flex::block::compress_into(sample, &mut block).is_ok_and(|size| size < SAMPLE_BYTES)
    })
}

/// Returns `None` if the compressed chunk would take as much memory as the plain one.
pub fn compress(chunk: &[u8]) -> Option<Bytes> {
    let mut block = [0; lz4_flex::block::get_maximum_output_size(VERIFY_GROUP_BYTES)];
    let headers = chunk.len().div_ceil(VERIFY_GROUP_BYTES) * HEADER_BYTES;
    let mut blocks = Vec::with_capacity(chunk.len() + headers);
    for group in chunk.chunks(VERIFY_GROUP_BYTES) {
        let size = lz4_flex::block::compress_into(group, &mut block).ok();
        let block = size.filter(|size| *size < group.len()).map_or(group, |size| &block[..size]);
        blocks.extend_from_slice(&(block.len() as u16).to_le_bytes());
        blocks.extend_from_slice(block);
    }
    blocks.resize(blocks.len().max(chunk.len().div_ceil(RATIO_MAX)), 0);
    is_compressed_size(blocks.len(), chunk.len()).then(|| blocks.into())
}

/// Decodes the blocks of `length` plain bytes. Time and memory are proportional to `length`,
/// whatever the blocks contain. Errors: `Corrupt`.
pub fn decompress(mut blocks: &[u8], length: usize) -> Result<Bytes, Status> {
    if length > CHUNK_BYTES_MAX {
        return Err(Status::Corrupt);
    }
    let mut plain = vec![0; length];
    for group in plain.chunks_mut(VERIFY_GROUP_BYTES) {
        let block;
        (block, blocks) = split_block(blocks)?;
        if block.len() == group.len() {
            group.copy_from_slice(block);
        } else if block.len() > group.len()
            || lz4_flex::block::decompress_into(block, group).ok() != Some(group.len())
        {
            return Err(Status::Corrupt);
        }
    }
    let is_padding = blocks.len() <= length / RATIO_MAX && blocks.iter().all(|byte| *byte == 0);
    if is_padding { Ok(plain.into()) } else { Err(Status::Corrupt) }
}

/// Returns the content of the first block, and what follows it.
fn split_block(blocks: &[u8]) -> Result<(&[u8], &[u8]), Status> {
    let (header, rest) = blocks.split_first_chunk().ok_or(Status::Corrupt)?;
    rest.split_at_checked(u16::from_le_bytes(*header).into()).ok_or(Status::Corrupt)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk_tree::widen;
    use crate::random::Random;

    /// Runs of random bytes and of repeated text, with `percent` % of the latter.
    fn mixed(random: &mut Random, length: usize, percent: u64) -> Vec<u8> {
        let mut data = Vec::new();
        while data.len() < length {
            let run = 1 + random.below(40_000) as usize;
            match random.chance(percent, 100) {
                true => data.extend(b"some text ".iter().cycle().take(run)),
                false => data.extend(random.bytes(run)),
            }
        }
        data[..length].to_vec()
    }

    #[test]
    fn every_range_decodes_on_its_own() {
        let mut random = Random::new(1);
        let mut compressed = 0;
        for length in [1, 17, 1025, 16383, 16384, 16385, 100_000, CHUNK_BYTES_MAX] {
            for percent in [0, 50, 100] {
                let data = mixed(&mut random, length, percent);
                let Some(bytes) = compress(&data) else { continue };
                compressed += 1;
                let chunk = StoredChunk { bytes, length: length as u32 };
                assert!(chunk.is_well_formed() && chunk.charge() < chunk_charge(length as u64));
                assert_eq!(chunk.plain().unwrap(), data);
                for _ in 0..20 {
                    let offset = random.below(length as u64);
                    let range = ByteRange { offset, length: 1 + random.below(50_000) };
                    let range = widen(range, length as u64);
                    let part = decompress(&chunk.slice(range).unwrap(), range.length as usize);
                    assert_eq!(part.unwrap(), data[range.offset as usize..range.end() as usize]);
                }
            }
        }
        assert!(compressed >= 8, "{compressed}");
    }

    #[test]
    fn random_data_stays_plain() {
        let mut random = Random::new(2);
        assert!(!may_compress(&random.bytes(SAMPLED_BYTES_MIN + 1)));
        assert!(may_compress(&mixed(&mut random, CHUNK_BYTES_MAX, 80)));
        assert_eq!(compress(&random.bytes(5000)), None);
    }

    #[test]
    fn ratio_is_limited() {
        let length = CHUNK_BYTES_MAX as u32;
        let bytes = compress(&vec![1; CHUNK_BYTES_MAX]).unwrap();
        assert_eq!(bytes.len(), CHUNK_BYTES_MAX / RATIO_MAX);
        assert!(!StoredChunk { bytes: bytes.slice(..bytes.len() - 1), length }.is_well_formed());
        assert!(!StoredChunk { bytes, length: length + 1 }.is_well_formed());
    }

    /// Stored replicas and their copies depend on this encoding.
    #[test]
    fn format_is_stable() {
        let mut blocks = vec![12, 0, 0x1f, b'a', 1, 0, 174, 0x60];
        blocks.extend(b"aaaaab");
        blocks.resize(200 / RATIO_MAX, 0);
        let expected = [&[b'a'; 199][..], b"b"].concat();
        assert_eq!(decompress(&blocks, 200).unwrap(), expected);
        assert_eq!(decompress(b"\x03\0abc", 3).unwrap(), &b"abc"[..]);
        for length in [0, 199, 201, usize::MAX] {
            assert_eq!(decompress(&blocks, length), Err(Status::Corrupt));
        }
        *blocks.last_mut().unwrap() = 1;
        assert_eq!(decompress(&blocks, 200), Err(Status::Corrupt));
    }
}
