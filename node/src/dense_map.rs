//! An ordered map that needs little more memory than its items.
//!
//! A `BTreeMap` leaves its nodes half empty when keys arrive in order. This map is a B-tree of
//! sorted vectors, each of which is no larger than the allocator's size class for its items.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use dfs_proto::cluster::capacity::allocation;

/// Identifies a defragmentation pass (see `memory.rs`), so that each table can track its progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pass(u64);

impl Pass {
    pub(crate) fn next(self) -> Pass {
        Pass(self.0 + 1)
    }
}

/// A leaf splits when it exceeds this many items.
const LEAF_MAX: usize = 64;
/// A leaf with fewer items is merged into its predecessor.
const LEAF_MIN: usize = LEAF_MAX / 4;

/// A map from `K` to `V` that iterates in key order.
#[derive(Debug)]
pub(crate) struct DenseMap<K, V> {
    /// Each leaf under a lower bound of its keys. No leaf is empty.
    leaves: BTreeMap<K, Vec<(K, V)>>,
    len: usize,
    cursor: Cursor<K>,
}

impl<K, V> Default for DenseMap<K, V> {
    fn default() -> Self {
        DenseMap { leaves: BTreeMap::new(), len: 0, cursor: Cursor::default() }
    }
}

impl<K: Ord + Clone, V> DenseMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        let (_, leaf) = self.leaves.range(..=key).next_back()?;
        position(leaf, key).ok().map(|index| &leaf[index].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (_, leaf) = self.leaves.range_mut(..=key).next_back()?;
        position(leaf, key).ok().map(|index| &mut leaf[index].1)
    }

    /// Returns the replaced value, if any. In that case the map keeps its old key.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let Some((_, leaf)) = self.leaves.range_mut(..=&key).next_back() else {
            let first = self.leaves.pop_first().map(|(_, leaf)| leaf);
            self.leaves.insert(key.clone(), first.unwrap_or_default());
            return self.insert(key, value);
        };
        let index = match position(leaf, &key) {
            Ok(index) => return Some(std::mem::replace(&mut leaf[index].1, value)),
            Err(index) => index,
        };
        reserve(leaf, 1);
        leaf.insert(index, (key, value));
        self.len += 1;
        if let Some(upper) = split_if_full(leaf) {
            self.leaves.insert(upper[0].0.clone(), upper);
        }
        None
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let mut leaves = self.leaves.range_mut(..=key);
        let (bound, leaf) = leaves.next_back()?;
        let (_, value) = leaf.remove(position(leaf, key).ok()?);
        self.len -= 1;
        let mut upper = None;
        if leaf.len() < LEAF_MIN
            && let Some((_, previous)) = leaves.next_back()
        {
            reserve(previous, leaf.len());
            previous.append(leaf);
            upper = split_if_full(previous);
        }
        if leaf.is_empty() {
            let bound = bound.clone();
            self.leaves.remove(&bound);
            self.leaves.extend(upper.map(|upper| (upper[0].0.clone(), upper)));
        } else {
            trim(leaf);
        }
        Some(value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.leaves.values().flatten().map(|(key, value)| (key, value))
    }

    /// The items after `after`; all items if it is `None`.
    pub(crate) fn after(&self, after: Option<K>) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V> {
        let first = after.as_ref().and_then(|after| {
            let (_, leaf) = self.leaves.range(..=after).next_back()?;
            Some(&leaf[count_up_to(leaf, after)..])
        });
        // Most callers take only a few items, so search for the next leaf only when it is needed.
        let later = std::iter::once(after.map_or(Unbounded, Excluded))
            .flat_map(|start| self.leaves.range((start, Unbounded)))
            .flat_map(|(_, leaf)| leaf);
        first.into_iter().flatten().chain(later).map(|(key, value)| (key, value))
    }

    /// The items with `after < key <= last`.
    pub(crate) fn between(&self, after: K, last: K) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        let last = last.max(after.clone());
        let first = self.leaves.range(..=&after).next_back();
        let start = first.map_or(Unbounded, |(bound, _)| Included(bound));
        let items = self
            .leaves
            .range::<K, _>((start, Included(&last)))
            .flat_map(move |(_, leaf)| &leaf[count_up_to(leaf, &after)..count_up_to(leaf, &last)]);
        items.map(|(key, value)| (key, value))
    }

    /// Reallocates the next leaf, and lets `relocate` reallocate what its items own. It must not
    /// change the order of keys. Returns false once the pass has covered all leaves.
    pub(crate) fn defragment(
        &mut self,
        pass: Pass,
        mut relocate: impl FnMut(&mut K, &mut V),
    ) -> bool {
        self.cursor.step(pass, |after| {
            let start = after.map_or(Unbounded, Excluded);
            let bound = self.leaves.range((start, Unbounded)).next()?.0.clone();
            let mut old = self.leaves.remove(&bound)?;
            drop(bound); // It may share an allocation with an item.
            let mut leaf = Vec::with_capacity(old.len());
            leaf.append(&mut old);
            leaf.iter_mut().for_each(|(key, value)| relocate(key, value));
            let bound = leaf[0].0.clone();
            self.leaves.insert(bound.clone(), leaf);
            Some(bound)
        })
    }
}

/// A table's position in a defragmentation pass.
#[derive(Debug)]
pub(crate) struct Cursor<K> {
    finished: Pass,
    after: Option<K>,
}

impl<K> Default for Cursor<K> {
    fn default() -> Self {
        Cursor { finished: Pass::default(), after: None }
    }
}

impl<K> Cursor<K> {
    /// Unless the pass is finished, calls `step` with the position. `step` returns the new
    /// position, or `None` at the end of the table. Returns whether the pass continues.
    pub(crate) fn step(&mut self, pass: Pass, step: impl FnOnce(Option<K>) -> Option<K>) -> bool {
        if self.finished != pass {
            self.after = step(self.after.take());
            if self.after.is_none() {
                self.finished = pass;
            }
        }
        self.finished != pass
    }
}

fn position<K: Ord, V>(leaf: &[(K, V)], key: &K) -> Result<usize, usize> {
    leaf.binary_search_by(|(other, _)| other.cmp(key))
}

fn count_up_to<K: Ord, V>(leaf: &[(K, V)], last: &K) -> usize {
    leaf.partition_point(|(key, _)| key <= last)
}

/// Splits off the upper half of a leaf that has too many items.
fn split_if_full<T>(leaf: &mut Vec<T>) -> Option<Vec<T>> {
    (leaf.len() > LEAF_MAX).then(|| {
        let upper = leaf.split_off(leaf.len() / 2);
        leaf.shrink_to_fit();
        upper
    })
}

/// The number of items that fit into the size class that `len` items need.
fn capacity_for<T>(len: usize) -> usize {
    allocation((len * size_of::<T>()) as u64) as usize / size_of::<T>()
}

/// Makes room for `more` items, growing only to the size class that they need.
fn reserve<T>(items: &mut Vec<T>, more: usize) {
    items.reserve_exact(capacity_for::<T>(items.len() + more) - items.len());
}

/// Frees unused capacity. One spare item remains, so that alternating insertions and removals do
/// not reallocate.
pub(crate) fn trim<T>(items: &mut Vec<T>) {
    items.shrink_to(capacity_for::<T>(items.len() + 1));
}

#[cfg(test)]
mod tests {
    use dfs_proto::random::Random;

    use super::*;

    #[test]
    fn matches_btree_map() {
        let mut map = DenseMap::default();
        let mut model = BTreeMap::new();
        let mut random = Random::new(1);
        let mut pass = Pass::default().next();
        for step in 0..40_000_u64 {
            let key = random.below(600);
            // Alternate between filling and emptying the map.
            if (random.below(100) == 0) == (step / 5_000 % 2 == 0) {
                assert_eq!(map.remove(&key), model.remove(&key));
            } else {
                assert_eq!(map.insert(key, step), model.insert(key, step));
            }
            if step % 7 == 0 && !map.defragment(pass, |_, _| {}) {
                pass = pass.next();
            }
            let (key, last) = (random.below(600), random.below(600));
            assert_eq!((map.get(&key), map.len()), (model.get(&key), model.len()));
            let after = (step % 8 > 0).then_some(key);
            assert!(map.after(after).eq(model.iter().filter(|(key, _)| Some(**key) > after)));
            let between = model.iter().filter(|(other, _)| (key + 1..=last).contains(other));
            assert!(map.between(key, last).rev().eq(between.rev()));
            let lengths = map.leaves.values().skip(1).map(Vec::len);
            assert!(lengths.into_iter().all(|len| (LEAF_MIN..=LEAF_MAX).contains(&len)));
        }
    }

    #[test]
    fn stays_dense_after_random_removals() {
        let mut map = DenseMap::default();
        let percent = |map: &DenseMap<u64, [u64; 5]>| {
            let bytes = |leaf: &Vec<_>| allocation(leaf.capacity() as u64 * 48);
            map.leaves.values().map(bytes).sum::<u64>() * 100 / (map.len() as u64 * 48)
        };
        let mut random = Random::new(2);
        let keys: Vec<u64> = (0..20_000).chain((0..20_000).map(|_| random.next())).collect();
        keys.iter().for_each(|key| _ = map.insert(*key, [0; 5]));
        assert!(percent(&map) <= 115, "{}", percent(&map));
        keys.iter().filter(|_| random.chance(4, 5)).for_each(|key| _ = map.remove(key));
        assert!(percent(&map) <= 115, "{}", percent(&map));
    }

    #[test]
    fn pass_visits_each_item_once() {
        let mut map = DenseMap::default();
        (0..1000).rev().for_each(|key| _ = map.insert(key, 0));
        let pass = Pass::default().next();
        while map.defragment(pass, |_, visits| *visits += 1) {}
        assert!(!map.defragment(pass, |_, visits| *visits += 1));
        assert!(map.iter().all(|(_, visits)| *visits == 1));
    }
}
