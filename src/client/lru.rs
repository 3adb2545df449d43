//! A least-recently-used map with deterministic eviction and key order, which keeps simulations
//! repeatable.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hash};

use dfs_proto::id_map::{IdHasher, IdMap};

#[derive(Debug)]
struct Entry<V> {
    value: V,
    /// The value of `clock` at the last use. Negative if the entry was inserted as the oldest and
    /// has not been used since.
    used: i64,
}

/// An unbounded LRU map. The owner enforces its limit by calling [`Lru::pop_oldest`]. As
/// with [`IdMap`], keys that users can choose need another hasher `S`.
#[derive(Debug)]
pub(crate) struct Lru<K, V, S = BuildHasherDefault<IdHasher>> {
    /// Boxed, because a hash table has many empty slots.
    entries: IdMap<K, Box<Entry<V>>, S>,
    /// The keys, by `Entry::used`.
    by_use: BTreeMap<i64, K>,
    /// Number of uses so far.
    clock: i64,
    /// Number of entries that [`Lru::pop_oldest`] has removed.
    pub(crate) evictions: u64,
}

impl<K, V, S: Default> Default for Lru<K, V, S> {
    fn default() -> Self {
        Lru { entries: IdMap::default(), by_use: BTreeMap::new(), clock: 0, evictions: 0 }
    }
}

impl<K: Ord + Copy + Hash, V, S: BuildHasher> Lru<K, V, S> {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the value without marking it as used.
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// Returns the value without marking it as used.
    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.entries.get_mut(key).map(|entry| &mut entry.value)
    }

    /// Applies `find` to the entry, and marks it as used only if the result is `Some`.
    pub(crate) fn use_if<'a, R>(
        &'a mut self,
        key: &K,
        find: impl FnOnce(&'a mut V) -> Option<R>,
    ) -> Option<R> {
        let entry = self.entries.get_mut(key)?;
        let found = find(&mut entry.value)?;
        // Fast path: the entry is often the most recent one already.
        if entry.used != self.clock {
            self.clock += 1;
            self.by_use.remove(&std::mem::replace(&mut entry.used, self.clock));
            self.by_use.insert(self.clock, *key);
        }
        Some(found)
    }

    /// Returns the entry and marks it as used now.
    pub(crate) fn use_mut(&mut self, key: &K) -> Option<&mut V> {
        self.use_if(key, Some)
    }

    /// Returns the entry and marks it as used now. Creates it if there is none.
    pub(crate) fn use_or_insert(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        self.clock += 1;
        let used = self.clock;
        let entry = self.entries.entry(key).and_modify(|entry| {
            self.by_use.remove(&std::mem::replace(&mut entry.used, used));
        });
        let entry = entry.or_insert_with(|| Box::new(Entry { value: new(), used }));
        self.by_use.insert(used, key);
        &mut entry.value
    }

    /// Returns the entry without marking it as used. If there is none, creates it as the least
    /// recently used one.
    pub(crate) fn get_or_insert_oldest(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        let entry = self.entries.entry(key).or_insert_with(|| {
            let used = self.by_use.keys().next().map_or(0, |&oldest| oldest.min(0)) - 1;
            self.by_use.insert(used, key);
            Box::new(Entry { value: new(), used })
        });
        &mut entry.value
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.remove(key)?;
        self.by_use.remove(&entry.used);
        Some(entry.value)
    }

    /// Removes and returns the least recently used entry.
    pub(crate) fn pop_oldest(&mut self) -> Option<(K, V)> {
        let (_, key) = self.by_use.pop_first()?;
        self.evictions += 1;
        self.entries.remove(&key).map(|entry| (key, entry.value))
    }

    /// All entries, the least recently used first.
    pub(crate) fn oldest_first(&self) -> impl Iterator<Item = (K, &V)> {
        self.by_use.values().map(|key| (*key, &self.entries[key].value))
    }

    /// All values, the most recently used first.
    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &V> {
        self.by_use.values().rev().map(|key| &self.entries[key].value)
    }

    /// All entries, sorted by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.select(|_| true)
    }

    /// The entries that match, sorted by key.
    pub(crate) fn select(&self, is_wanted: impl Fn(&V) -> bool) -> impl Iterator<Item = (K, &V)> {
        let entries = self.entries.select(|_, entry| is_wanted(&entry.value));
        entries.map(|(key, entry)| (*key, &entry.value))
    }

    /// All values, in any order.
    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.values().map(|entry| &entry.value)
    }

    /// All values, in any order.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.entries.values_mut().map(|entry| &mut entry.value)
    }

    /// Asserts that the two maps agree.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.entries.len(), self.by_use.len());
        assert!(self.by_use.iter().all(|(used, key)| self.entries[key].used == *used));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_inserted_as_oldest_is_evicted_first_unless_used() {
        let mut lru = Lru::<_, _>::default();
        lru.use_or_insert(1, || ());
        for key in [2, 3, 4, 1] {
            lru.get_or_insert_oldest(key, || ());
        }
        lru.use_mut(&3);
        assert_eq!(lru.oldest_first().map(|(key, _)| key).collect::<Vec<_>>(), [4, 2, 1, 3]);
        lru.check_invariants();
    }

    #[test]
    fn evicts_least_recently_used_first() {
        let mut lru = Lru::<_, _>::default();
        for key in 1..=4 {
            *lru.use_or_insert(key, || 0) = key * 10;
        }
        assert_eq!(lru.use_mut(&1), Some(&mut 10));
        assert_eq!(lru.get(&2), Some(&20), "`get` does not count as a use");
        assert_eq!(
            lru.use_if(&2, |_| None::<()>),
            None,
            "a failed `use_if` does not count as a use"
        );
        assert_eq!(lru.use_or_insert(3, || unreachable!()), &30);
        assert_eq!(lru.oldest_first().map(|(key, _)| key).collect::<Vec<_>>(), [2, 4, 1, 3]);
        lru.check_invariants();
        assert_eq!((lru.pop_oldest(), lru.remove(&1), lru.len()), (Some((2, 20)), Some(10), 2));
        lru.check_invariants();
    }
}
