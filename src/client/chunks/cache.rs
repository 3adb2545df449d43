//! An LRU cache of verified chunks and parts of chunks. Chunks are content-addressed, so entries
//! never become stale.

use std::hash::RandomState;

use bytes::Bytes;
use dfs_proto::types::{ByteRange, ChunkHash};

use super::pieces::{Pieces, hull};
use crate::lru::Lru;

/// Memory overhead per cached range.
const RANGE_OVERHEAD_BYTES: usize = 384;

/// Memory charged for a chunk. The overhead includes its table entry, because most chunks have only
/// one range.
fn cost(pieces: &Pieces) -> usize {
    pieces.ranges().map(|range| range.length as usize + RANGE_OVERHEAD_BYTES).sum()
}

/// The cache, bounded by memory use.
pub(crate) struct ChunkCache {
    bytes_max: usize,
    /// Memory that another cache is using, and that `bytes_max` excludes.
    lent: usize,
    bytes: usize,
    entries: Lru<ChunkHash, Pieces, RandomState>,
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
        self.entries.use_if(hash, |pieces| pieces.find(range))
    }

    /// The cached pieces that overlap the range.
    pub(crate) fn pieces(&mut self, hash: &ChunkHash, range: ByteRange) -> Pieces {
        self.entries.use_mut(hash).map(|pieces| pieces.within(range)).unwrap_or_default()
    }

    /// Returns the data if several cached ranges contain it, and replaces them by one, so that the
    /// next such read needs no copy. Declines if that would copy much more than the data.
    pub(crate) fn merge(&mut self, hash: &ChunkHash, range: ByteRange) -> Option<Bytes> {
        let pieces = self.pieces(hash, range);
        let whole = pieces.ranges().fold(range, hull);
        if whole.length > 2 * range.length {
            return None;
        }

        self.insert(*hash, whole.offset, pieces.slices(whole)?.concat().into());
        self.find(hash, range)
    }

    /// Adds verified data at `offset` in the chunk, replacing the ranges that it covers.
    pub(crate) fn insert(&mut self, hash: ChunkHash, offset: u64, bytes: Bytes) {
        if bytes.is_empty() || bytes.len() + RANGE_OVERHEAD_BYTES > self.bytes_max {
            return;
        }

        let pieces = self.entries.use_or_insert(hash, Pieces::default);
        self.bytes -= cost(pieces);
        pieces.insert(offset, bytes);
        self.bytes += cost(pieces);
        self.make_room(0);
    }

    pub(crate) fn remove(&mut self, hash: &ChunkHash) {
        self.bytes -= self.entries.remove(hash).as_ref().map_or(0, cost);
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
            self.bytes -= cost(&oldest);
        }
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.bytes_max as u64
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.bytes <= self.bytes_max);
        let costs = self.entries.values().map(cost);
        assert_eq!(self.bytes, costs.sum::<usize>());
        self.entries.check_invariants();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl ChunkCache {
        /// Current memory use.
        pub(crate) fn bytes(&self) -> usize {
            self.bytes
        }
    }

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
    fn ranges_are_merged_for_a_read_that_needs_most_of_them() {
        let mut cache = ChunkCache::new(10 * OVERHEAD);
        let (hash, bytes) = (ChunkHash([1; 32]), Bytes::from_iter(0..40));
        for offset in [0, 10, 30] {
            cache.insert(hash, offset as u64, bytes.slice(offset..offset + 10));
        }

        assert_eq!(cache.merge(&hash, range(0, 40)), None);
        assert_eq!(cache.merge(&hash, range(9, 2)), None);
        assert_eq!(cache.merge(&hash, range(2, 16)), Some(bytes.slice(2..18)));
        assert_eq!(cache.bytes(), 30 + 2 * OVERHEAD);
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
