//! An LRU cache of verified chunks and parts of chunks. Chunks are content-addressed, so entries
//! never become stale.

use std::collections::BTreeMap;
use std::hash::RandomState;

use bytes::Bytes;
use dfs_proto::types::{ByteRange, ChunkHash};

use crate::lru::Lru;

/// Memory overhead per cached range.
const RANGE_OVERHEAD_BYTES: usize = 384;

#[derive(Default)]
struct Entry {
    /// Cached ranges by offset in the chunk. A whole chunk is one range at 0.
    ranges: BTreeMap<u64, Bytes>,
    /// Memory used by the ranges.
    bytes: usize,
}

/// Memory charged for a range. The overhead includes the chunk's table entry, because most chunks
/// have only one range.
fn cost(data: &Bytes) -> usize {
    data.len() + RANGE_OVERHEAD_BYTES
}

/// The cache, bounded by memory use.
pub(crate) struct ChunkCache {
    bytes_max: usize,
    /// Memory that another cache is using, and that `bytes_max` excludes.
    lent: usize,
    bytes: usize,
    entries: Lru<ChunkHash, Entry, RandomState>,
}

impl ChunkCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        ChunkCache { bytes_max, lent: 0, bytes: 0, entries: Lru::default() }
    }

    pub(crate) fn evictions(&self) -> u64 {
        self.entries.evictions
    }

    /// Returns the data if a single cached range contains all of it.
    pub(crate) fn find(&mut self, hash: &ChunkHash, range: ByteRange) -> Option<Bytes> {
        self.entries.use_if(hash, |entry| {
            let (&start, data) = entry.ranges.range(..=range.offset).next_back()?;
            let from = (range.offset - start) as usize;
            (start + data.len() as u64 >= range.end())
                .then(|| data.slice(from..from + range.length as usize))
        })
    }

    /// Adds verified data at `offset` in the chunk, replacing the ranges that it covers.
    pub(crate) fn insert(&mut self, hash: ChunkHash, offset: u64, bytes: Bytes) {
        if bytes.is_empty() || cost(&bytes) > self.bytes_max {
            return;
        }
        let entry = self.entries.use_or_insert(hash, Entry::default);
        let end = offset + bytes.len() as u64;
        let before = entry.bytes;
        let is_covered = |(start, data): &(&u64, &Bytes)| **start + data.len() as u64 <= end;
        while let Some((&start, _)) = entry.ranges.range(offset..end).find(is_covered) {
            entry.bytes -= entry.ranges.remove(&start).as_ref().map_or(0, cost);
        }
        entry.bytes += cost(&bytes);
        entry.bytes -= entry.ranges.insert(offset, bytes).as_ref().map_or(0, cost);
        self.bytes = self.bytes + entry.bytes - before;
        self.make_room(0);
    }

    pub(crate) fn remove(&mut self, hash: &ChunkHash) {
        self.bytes -= self.entries.remove(hash).map_or(0, |entry| entry.bytes);
    }

    /// Sets how much of this cache's memory another cache is using.
    pub(crate) fn lend(&mut self, bytes: usize) {
        let total = self.bytes_max + self.lent;
        self.lent = bytes.min(total);
        self.bytes_max = total - self.lent;
        self.make_room(0);
    }

    /// Evicts chunks until `bytes` more would fit.
    pub(super) fn make_room(&mut self, bytes: usize) {
        while self.bytes + bytes > self.bytes_max {
            let Some((_, oldest)) = self.entries.pop_oldest() else { break };
            self.bytes -= oldest.bytes;
        }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.bytes_max as u64
    }

    /// Current memory use.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.bytes <= self.bytes_max);
        let costs = self.entries.values().flat_map(|entry| entry.ranges.values()).map(cost);
        assert_eq!(self.bytes, costs.sum::<usize>());
        self.entries.check_invariants();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OVERHEAD: usize = RANGE_OVERHEAD_BYTES;

    fn range(offset: u64, length: u64) -> ByteRange {
        ByteRange { offset, length }
    }

    #[test]
    fn ranges_are_found_replaced_and_evicted() {
        let mut cache = ChunkCache::new(100 + 2 * OVERHEAD);
        let hash = |n: u8| ChunkHash([n; 32]);
        cache.insert(hash(1), 10, Bytes::from(vec![1; 20]));
        assert_eq!(cache.find(&hash(1), range(15, 5)).unwrap(), vec![1; 5]);
        assert!(cache.find(&hash(1), range(5, 6)).is_none());
        assert!(cache.find(&hash(1), range(25, 6)).is_none());
        cache.insert(hash(1), 0, Bytes::from(vec![2; 40]));
        cache.check_invariants();
        assert_eq!(cache.bytes(), 40 + OVERHEAD);
        cache.insert(hash(2), 0, Bytes::from(vec![3; 50]));
        assert!(cache.find(&hash(1), range(0, 40)).is_some());
        cache.insert(hash(3), 0, Bytes::from(vec![4; 50]));
        assert!(cache.find(&hash(2), range(0, 1)).is_none(), "the LRU chunk is evicted");
        assert!(cache.find(&hash(1), range(0, 1)).is_some());
        cache.insert(hash(4), 0, Bytes::from(vec![4; 101 + 2 * OVERHEAD]));
        cache.check_invariants();
    }

    #[test]
    fn small_chunks_are_charged_for_overhead() {
        let mut cache = ChunkCache::new(100 * OVERHEAD);
        for n in 0..1000u64 {
            let mut hash = [0; 32];
            hash[..8].copy_from_slice(&n.to_le_bytes());
            cache.insert(ChunkHash(hash), 0, Bytes::from(vec![n as u8; 1]));
        }
        cache.check_invariants();
        assert!(
            cache.entries.len() < 100,
            "{} entries in a cache with space for 100",
            cache.entries.len()
        );
    }
}
