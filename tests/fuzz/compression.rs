//! Fuzz target: compressed chunks, as nodes and clients receive them.

use bytes::Bytes;
use dfs_proto::chunk_tree::widen;
use dfs_proto::compression::{StoredChunk, compress, decompress};
use dfs_proto::limits::{CHUNK_BYTES_MAX, VERIFY_GROUP_BYTES};
use dfs_proto::types::ByteRange;
use dfs_test_support::allocator::assert_bounded_memory;

/// The input is the chunk's length in three bytes, then its blocks. The latter also serve as data
/// to compress.
pub fn run(bytes: &[u8]) {
    let Some((&[low, middle, high], blocks)) = bytes.split_first_chunk() else { return };
    let length = u32::from_le_bytes([low, middle, high, 0]) % (CHUNK_BYTES_MAX as u32 + 2);
    let decoded = assert_bounded_memory(length as usize, || decompress(blocks, length as usize));
    assert!(decoded.is_err() || decoded.as_ref().is_ok_and(|plain| plain.len() == length as usize));
    let chunk = StoredChunk { bytes: Bytes::copy_from_slice(blocks), length };
    if chunk.is_compressed() && length > 0 {
        check_parts(&chunk, decoded.ok().as_deref());
    }
    let data = blocks.repeat(1 + usize::from(low % 16));
    let data = &data[..data.len().min(CHUNK_BYTES_MAX)];
    if let Some(bytes) = compress(data) {
        let chunk = StoredChunk { bytes, length: data.len() as u32 };
        assert!(chunk.is_well_formed() && chunk.plain().is_ok_and(|plain| plain == data));
        check_parts(&chunk, Some(data));
    }
}

/// Every group of a valid chunk decodes on its own. Those of other chunks may fail, but not panic.
fn check_parts(chunk: &StoredChunk, plain: Option<&[u8]>) {
    for offset in (0..chunk.length.into()).step_by(VERIFY_GROUP_BYTES) {
        let range = widen(ByteRange { offset, length: 1 }, chunk.length.into());
        let part = chunk.slice(range).and_then(|part| decompress(&part, range.length as usize));
        match plain {
            Some(plain) => assert_eq!(part.unwrap(), plain[offset as usize..range.end() as usize]),
            None if part.is_err() => return,
            None => {}
        }
    }
}
