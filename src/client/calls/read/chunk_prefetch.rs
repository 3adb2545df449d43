//! Fetches ranges of files into the chunk cache before they are read. The
//! [allowance](crate::metadata::allowance) pays for it.

use std::ops::Range;

use dfs_proto::limits::{SLOT_BYTES, SMALL_FILE_BYTES_MAX};
use dfs_proto::types::{ByteRange, InodeId};
use dfs_proto::wire::namespace::{ChunkLocation, Source};

use crate::chunks::Chunks;
use crate::chunks::pieces::hull;
use crate::cluster::Cluster;
use crate::metadata::layouts::Layout;

/// Like [`prefetch_chunks`], as far as the file's layout is cached.
pub(super) fn prefetch_range(
    cluster: &mut Cluster,
    chunks: &mut Chunks,
    ino: InodeId,
    Range { start, end }: Range<u64>,
    in_flight_max: u64,
) -> u64 {
    if start >= end {
        return start;
    }
    let Some(layout) = cluster.layouts.find(ino, ByteRange { offset: start, length: 1 }) else {
        return start;
    };

    let range = ByteRange { offset: start, length: end.min(layout.covered.end()) - start };
    prefetch_chunks(cluster, chunks, &layout, range, in_flight_max)
}

/// Fetches what is neither cached nor on its way. Returns the file offset reached, which is before
/// the range's end if `in_flight_max` bytes are in flight or the allowance is exhausted.
pub(crate) fn prefetch_chunks(
    cluster: &mut Cluster,
    chunks: &mut Chunks,
    layout: &Layout,
    range: ByteRange,
    in_flight_max: u64,
) -> u64 {
    let mut at = range.offset;
    while at < range.end() {
        let end = range.end().min((at + 1).next_multiple_of(SLOT_BYTES));
        for (location, part) in chunk_parts(layout, ByteRange { offset: at, length: end - at }) {
            if chunks.cache.find(&location.hash, part).is_some() {
                continue;
            }
            if chunks.fetching_bytes() >= in_flight_max || !cluster.data_allowance.is_available() {
                return at;
            }

            let part = round_up_small(part, location);
            let gaps = chunks.cache.pieces(&location.hash, part).gaps(part);
            let started = chunks.fetch(&mut cluster.io, None, location, &gaps);
            cluster.data_allowance.spend(started.bytes);
        }
        at = end;
    }
    at
}

/// The part of each chunk that the range uses, in the file's order. Overwrites split a chunk into
/// many extents, which should still take one request.
fn chunk_parts(layout: &Layout, range: ByteRange) -> Vec<(&ChunkLocation, ByteRange)> {
    let mut parts: Vec<(&ChunkLocation, ByteRange)> = Vec::new();
    for extent in layout.within(range) {
        let Source::Chunk { hash, offset } = &extent.source else { continue };
        let Some(location) = layout.location(hash) else { continue };
        let from = range.offset.saturating_sub(extent.offset).min(extent.length);
        let until = range.end().saturating_sub(extent.offset).min(extent.length);
        let part = ByteRange { offset: *offset as u64 + from, length: until - from };
        if part.length == 0 || part.end() > location.length as u64 {
            continue;
        }

        match parts.iter_mut().find(|(known, _)| known.hash == *hash) {
            Some((_, known)) => *known = hull(*known, part),
            None => parts.push((location, part)),
        }
    }
    parts
}

/// A small chunk is fetched whole if a quarter of it is needed, because a second request would cost
/// more than the rest.
pub(super) fn round_up_small(part: ByteRange, location: &ChunkLocation) -> ByteRange {
    let total = location.length as u64;
    if total <= SMALL_FILE_BYTES_MAX && part.length >= total / 4 {
        return ByteRange { offset: 0, length: total };
    }
    part
}
