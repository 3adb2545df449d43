//! An ordered hash table keyed by chunk hash.
//!
//! Chunk hashes are uniformly distributed, so their leading bits select the bucket. A lookup costs
//! one cache miss, and the misses of many lookups can overlap. A `BTreeMap` needs several dependent
//! reads and two thirds more memory. The table uses linear hashing: it grows and shrinks one bucket
//! at a time, without rehashing pauses.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::Bound::{Excluded, Unbounded};

use dfs_proto::types::ChunkHash;

use super::inode_map::merged;
use crate::dense_map::{Cursor, Pass};

/// Bounds on the average number of items per bucket.
const LOAD_MIN: usize = 2;
const LOAD_MAX: usize = 4;
/// Maximum number of items in a bucket. Reached only if hashes are not uniform: when a client
/// forges them, or early in loading a Raft snapshot, whose chunks arrive in hash order.
const BUCKET_MAX: usize = 64;

/// A map from chunk hash to `T` that iterates in hash order.
#[derive(Debug)]
pub(crate) struct ChunkMap<T> {
    /// Sorted buckets, indexed by the bit-reversed hash prefix.
    buckets: Vec<Vec<(ChunkHash, T)>>,
    /// Items whose bucket was full.
    overflow: BTreeMap<ChunkHash, T>,
    count: usize,
    cursor: Cursor<usize>,
}

impl<T> Default for ChunkMap<T> {
    fn default() -> Self {
        ChunkMap {
            buckets: vec![Vec::new()],
            overflow: BTreeMap::new(),
            count: 0,
            cursor: Cursor::default(),
        }
    }
}

impl<T> ChunkMap<T> {
    pub(crate) fn get(&self, hash: &ChunkHash) -> Option<&T> {
        match self.find(hash) {
            (bucket, Ok(index)) => Some(&self.buckets[bucket][index].1),
            _ => self.overflow.get(hash),
        }
    }

    pub(crate) fn get_mut(&mut self, hash: &ChunkHash) -> Option<&mut T> {
        match self.find(hash) {
            (bucket, Ok(index)) => Some(&mut self.buckets[bucket][index].1),
            _ => self.overflow.get_mut(hash),
        }
    }

    /// Loads the buckets of these hashes into the CPU cache.
    pub(crate) fn prefetch(&self, hashes: &[ChunkHash]) {
        let bucket = |hash| self.buckets[self.bucket_of(prefix_of(hash)).0].as_slice();
        let buckets: Vec<_> = hashes.iter().map(bucket).collect();
        buckets.into_iter().flatten().for_each(|(hash, _)| _ = black_box(hash.0[0]));
    }

    /// Returns the replaced item, if any.
    pub(crate) fn insert(&mut self, hash: ChunkHash, item: T) -> Option<T> {
        if let Some(old) = self.get_mut(&hash) {
            return Some(std::mem::replace(old, item));
        }
        self.place(hash, item);
        self.count += 1;
        if self.count > LOAD_MAX * self.buckets.len() {
            let split = self.buckets.len() - (1 << self.buckets.len().ilog2());
            self.buckets.push(Vec::new());
            let items = std::mem::take(&mut self.buckets[split]);
            items.into_iter().for_each(|(hash, item)| self.place(hash, item));
        }
        None
    }

    pub(crate) fn remove(&mut self, hash: &ChunkHash) -> Option<T> {
        let item = match self.find(hash) {
            (bucket, Ok(index)) => {
                let (_, item) = self.buckets[bucket].remove(index);
                self.buckets[bucket].shrink_to_fit();
                item
            }
            _ => self.overflow.remove(hash)?,
        };
        self.count -= 1;
        if self.count < LOAD_MIN * (self.buckets.len() - 1) {
            let items = self.buckets.pop().unwrap_or_default();
            items.into_iter().for_each(|(hash, item)| self.place(hash, item));
            if self.buckets.len() < self.buckets.capacity() / 4 {
                self.buckets.shrink_to(2 * self.buckets.len());
            }
        }
        Some(item)
    }

    /// Iterates in hash order, starting after `after`.
    pub(crate) fn after(&self, after: Option<ChunkHash>) -> impl Iterator<Item = (ChunkHash, &T)> {
        let first = after.as_ref().map_or(0, prefix_of);
        let next = |start: &u64| (start | u64::MAX >> self.bucket_of(*start).1).checked_add(1);
        let starts = std::iter::successors(Some(first), next);
        let items = starts.flat_map(|start| &self.buckets[self.bucket_of(start).0]);
        let items = items.map(|(hash, item)| (*hash, item));
        let others = self.overflow.range((after.map_or(Unbounded, Excluded), Unbounded));
        merged(
            items.skip_while(move |(hash, _)| Some(*hash) <= after),
            others.map(|(hash, item)| (*hash, item)),
            |(hash, _)| *hash,
        )
    }

    /// Adds an item whose hash is not in the table.
    fn place(&mut self, hash: ChunkHash, item: T) {
        match self.find(&hash) {
            (bucket, Err(index)) if self.buckets[bucket].len() < BUCKET_MAX => {
                self.buckets[bucket].reserve_exact(1);
                self.buckets[bucket].insert(index, (hash, item));
            }
            _ => _ = self.overflow.insert(hash, item),
        }
    }

    /// Returns the hash's bucket, and the result of a binary search in it.
    fn find(&self, hash: &ChunkHash) -> (usize, Result<usize, usize>) {
        let (bucket, _) = self.bucket_of(prefix_of(hash));
        (bucket, self.buckets[bucket].binary_search_by(|(other, _)| other.cmp(hash)))
    }

    /// Returns the bucket for this hash prefix, and the number of leading bits that its hashes
    /// share.
    fn bucket_of(&self, start: u64) -> (usize, u32) {
        let bits = self.buckets.len().ilog2();
        let reversed = start.reverse_bits() as usize;
        let half = 1 << bits;
        match reversed & (half - 1) {
            unsplit if unsplit + half >= self.buckets.len() => (unsplit, bits),
            _ => (reversed & (2 * half - 1), bits + 1),
        }
    }
}

impl<T: Clone> ChunkMap<T> {
    /// Reallocates the next bucket and its items. Returns false once the pass has covered all.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        self.cursor.step(pass, |after| {
            let index = after.map_or(0, |after| after + 1);
            let bucket = self.buckets.get_mut(index)?;
            *bucket = bucket.to_vec();
            Some(index)
        })
    }
}

fn prefix_of(hash: &ChunkHash) -> u64 {
    u64::from_be_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use dfs_proto::random::Random;

    use super::*;

    #[test]
    fn matches_btree_map() {
        // Every other hash gets a forged prefix of this length.
        for (forged, byte) in [(0, 0), (1, 0), (12, 0), (12, 0xff)] {
            let mut table = ChunkMap::default();
            let mut model = BTreeMap::new();
            let mut random = Random::new(forged as u64);
            let hash = |number: u64| {
                let mut hash = ChunkHash::of(&number.to_le_bytes());
                hash.0[..forged * (number % 2) as usize].fill(byte);
                hash
            };
            for step in 0..20_000 {
                let key = hash(random.below(400));
                // Alternate between filling and emptying the table.
                if (random.below(50) == 0) == (step / 2_500 % 2 == 0) {
                    assert_eq!(table.remove(&key), model.remove(&key));
                } else {
                    assert_eq!(table.insert(key, step), model.insert(key, step));
                }
                let key = hash(random.below(400));
                assert_eq!(table.get(&key), model.get(&key));
                let after = (step % 8 > 0).then_some(key);
                let expected = model.iter().filter(|(hash, _)| Some(**hash) > after);
                assert!(table.after(after).eq(expected.map(|(hash, item)| (*hash, item))));
                assert!(table.buckets.iter().all(|bucket| bucket.len() <= BUCKET_MAX));
                assert!(table.buckets.len() <= model.len() / LOAD_MIN + 1);
            }
        }
    }
}
