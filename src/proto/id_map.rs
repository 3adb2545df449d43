//! A hash map for the tables that every request visits.
//!
//! A `BTreeMap` takes several hundred instructions to insert and remove even its only entry. This
//! map replaces it without losing determinism: the hash has no seed, and `iter` and `keys` sort.
//! Keys must be identifiers that dfs assigns, since users could choose names that collide. Other
//! keys need a hasher with a random seed, which changes only the order of unsorted iterations.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};
use std::ops::{Deref, DerefMut};

/// Smaller tables never shrink.
const KEPT_CAPACITY: usize = 1024;

/// Has the methods of `HashMap`. Those not redefined here, such as `values`, have no order.
#[derive(Debug)]
pub struct IdMap<K, V, S = BuildHasherDefault<IdHasher>>(HashMap<K, V, S>);

impl<K: Copy + Ord + Hash, V, S: BuildHasher> IdMap<K, V, S> {
    /// Also returns the memory of a table that is mostly empty.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.0.remove(key)?;
        if self.0.capacity() > KEPT_CAPACITY.max(8 * self.0.len()) {
            self.0.shrink_to(2 * self.0.len());
        }
        Some(value)
    }

    /// The entries that match, sorted by key.
    pub fn select(&self, is_wanted: impl Fn(&K, &V) -> bool) -> std::vec::IntoIter<(&K, &V)> {
        let mut entries = Vec::from_iter(self.0.iter().filter(|it| is_wanted(it.0, it.1)));
        entries.sort_unstable_by_key(|(key, _)| **key);
        entries.into_iter()
    }

    pub fn iter(&self) -> std::vec::IntoIter<(&K, &V)> {
        self.select(|_, _| true)
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }
}

impl<K, V, S: Default> Default for IdMap<K, V, S> {
    fn default() -> Self {
        IdMap(HashMap::default())
    }
}

impl<K, V, S> Deref for IdMap<K, V, S> {
    type Target = HashMap<K, V, S>;

    fn deref(&self) -> &HashMap<K, V, S> {
        &self.0
    }
}

impl<K, V, S> DerefMut for IdMap<K, V, S> {
    fn deref_mut(&mut self) -> &mut HashMap<K, V, S> {
        &mut self.0
    }
}

/// Fibonacci hashing.
#[derive(Debug, Default)]
pub struct IdHasher(u64);

impl Hasher for IdHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    #[inline]
    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    /// The table is indexed by the low bits, which must depend on the key's high bits too.
    #[inline]
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_sorted_and_memory_is_returned() {
        let mut map = IdMap::<_, _>::default();
        map.extend((0..10_000u64).rev().map(|key| (key, ())));
        assert!(map.keys().copied().eq(0..10_000));
        assert!((10..10_000).all(|key| map.remove(&key).is_some()));
        assert!(map.keys().copied().eq(0..10));
        assert!(map.capacity() <= KEPT_CAPACITY);
    }
}
