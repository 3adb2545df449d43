//! Reads the data of a batch of cluster files with pipelined calls.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_client::{Call, Client, Reply};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::read;
use crate::failure::Failure;
use crate::pipelined::{CtrlC, pipelined};

/// Files up to this size are buffered in memory; larger files are streamed.
pub(crate) const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;
/// See [`batch_weight`].
const LARGE_FILE_DISCOUNT: u64 = 8;

/// Returns how much a file counts toward the byte limit of a batch. Large files are discounted,
/// because they are streamed rather than buffered, and every batch costs an extra round trip.
pub(crate) fn batch_weight(size: u64) -> u64 {
    if size <= SMALL_FILE_BYTES_MAX { size } else { size / LARGE_FILE_DISCOUNT }
}

/// The ranges of a sparse file that contain data. `None` if the file has no holes.
pub(crate) type DataRanges = Option<Vec<ByteRange>>;

/// Returns the data ranges of a file. Fetches the layout only if the block count indicates holes.
pub(crate) fn data_ranges(client: &Client, file: &Attributes) -> Result<DataRanges, Status> {
    if file.blocks.saturating_mul(512) >= file.size {
        return Ok(None);
    }
    let (_, layout) =
        read::layouts(client, [((), file.ino)].into_iter()).next().ok_or(Status::Internal)?;
    let mut data: Vec<ByteRange> = Vec::new();
    for extent in layout?.extents {
        match data.last_mut() {
            Some(last) if last.offset + last.length == extent.range.offset => {
                last.length += extent.range.length;
            }
            _ => data.push(extent.range),
        }
    }
    Ok(Some(data))
}

/// Reads the files in order, passing the file index, offset and result of each read to `on_read`.
/// Returns the indices of the files that changed after their attributes were fetched.
pub(crate) fn read_files(
    client: &Client,
    files: &[(Attributes, DataRanges)],
    mut on_read: impl FnMut(usize, u64, Result<Bytes, Status>) -> Result<(), Failure>,
) -> Result<BTreeSet<usize>, Failure> {
    let calls = files.iter().enumerate().flat_map(|(index, (file, data))| {
        let whole = ByteRange { offset: 0, length: file.size };
        let ranges = data.as_deref().unwrap_or(std::slice::from_ref(&whole)).to_vec();
        let ino = file.ino;
        ranges
            .into_iter()
            .flat_map(split_at_slots)
            .map(move |range| ((index, range), range.length as usize, Call::Read { ino, range }))
    });
    let mut changed = BTreeSet::new();
    for ((index, range), read) in pipelined(client, CtrlC::Cancels, calls) {
        let read = match read {
            // The file was truncated concurrently.
            Ok(Reply::Bytes(bytes)) if (bytes.len() as u64) < range.length => {
                changed.insert(index);
                let mut padded = bytes.to_vec();
                padded.resize(range.length as usize, 0);
                Ok(padded.into())
            }
            Ok(Reply::Bytes(bytes)) => Ok(bytes),
            Ok(_) => Err(Status::Malformed),
            Err(status) => Err(status),
        };
        on_read(index, range.offset, read)?;
    }
    let queries = files
        .iter()
        .enumerate()
        .map(|(index, (file, _))| (index, 0, Call::Query(Query::Attributes { ino: file.ino })));
    for (index, reply) in pipelined(client, CtrlC::Cancels, queries) {
        let is_same = matches!(reply, Ok(Reply::Query(QueryReply::Attributes(now)))
            if now.data_version == files[index].0.data_version && now.links > 0);
        changed.extend((!is_same).then_some(index));
    }
    Ok(changed)
}

/// Splits a range at the boundaries of slots, the 1 MiB sections in which a file is stored.
fn split_at_slots(range: ByteRange) -> impl Iterator<Item = ByteRange> {
    let end = range.offset + range.length;
    let mut offset = range.offset;
    std::iter::from_fn(move || {
        let next = ((offset / limits::SLOT_BYTES + 1) * limits::SLOT_BYTES).min(end);
        let piece = ByteRange { offset, length: next.saturating_sub(offset) };
        offset = next;
        (piece.length > 0).then_some(piece)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_at_slot_boundaries() {
        let slot = limits::SLOT_BYTES;
        let all = |offset, length| {
            let pieces = split_at_slots(ByteRange { offset, length });
            pieces.map(|piece| (piece.offset, piece.length)).collect::<Vec<_>>()
        };
        assert_eq!(all(0, 0), []);
        assert_eq!(all(5, 10), [(5, 10)]);
        assert_eq!(all(slot - 1, slot + 2), [(slot - 1, 1), (slot, slot), (2 * slot, 1)]);
    }
}
