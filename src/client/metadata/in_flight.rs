//! Tracks the inodes and directory entries that this session's in-flight operations change. Queries
//! about them must bypass the cache.
//!
//! While an operation is in flight, another client may already have seen its result, so queries go
//! to the leader and their replies are not cached. An operation that timed out may still be
//! applied, so it is tracked as *uncertain*. Tracking ends when a later operation of the session
//! completes, because from then on the cluster refuses the timed-out one. A timeout therefore
//! causes some extra cache misses.

use std::collections::BTreeMap;

use dfs_proto::types::{InodeId, Name, RequestNumber};
use dfs_proto::wire::footprint::AffectedEntry;
use dfs_proto::wire::namespace::Op;

use crate::requests::write_set::WriteSet;

/// Maximum number of uncertain operations tracked individually. Beyond it, the whole cache is
/// bypassed.
const UNCERTAIN_MAX: usize = 1024;

/// Counts the operations that are changing each inode and name.
#[derive(Debug, Default)]
pub(crate) struct InFlightChanges {
    inodes: BTreeMap<InodeId, u32>,
    names: BTreeMap<(InodeId, Name), u32>,
    uncertain: BTreeMap<RequestNumber, WriteSet>,
    /// The highest request number among the uncertain operations that exceeded `UNCERTAIN_MAX`.
    overflow: Option<RequestNumber>,
}

impl InFlightChanges {
    /// Registers the write set of an operation that is about to be sent.
    pub(crate) fn begin(&mut self, write_set: &WriteSet) {
        write_set.inodes.iter().for_each(|ino| *self.inodes.entry(*ino).or_default() += 1);
        write_set.names.iter().for_each(|name| *self.names.entry(name.clone()).or_default() += 1);
    }

    /// Unregisters the write set of a completed operation.
    pub(crate) fn end(&mut self, write_set: &WriteSet) {
        for ino in &write_set.inodes {
            decrement(&mut self.inodes, ino);
        }
        for name in &write_set.names {
            decrement(&mut self.names, name);
        }
    }

    /// Records an abandoned operation, which may still be applied.
    pub(crate) fn mark_uncertain(&mut self, number: RequestNumber, write_set: WriteSet) {
        if write_set.is_empty() {
            return self.end(&write_set);
        }
        if self.uncertain.len() >= UNCERTAIN_MAX {
            self.end(&write_set);
            self.overflow = self.overflow.max(Some(number));
        } else {
            self.uncertain.insert(number, write_set);
        }
    }

    /// Stops tracking the uncertain operations below `number`, which the cluster refuses from now
    /// on. They may have been applied, so this returns their write sets for the cache to
    /// invalidate. The returned flag is true if some were not tracked individually, in which case
    /// the whole cache must be invalidated.
    pub(crate) fn resolve_below(&mut self, number: RequestNumber) -> (Vec<WriteSet>, bool) {
        let later = self.uncertain.split_off(&number);
        let resolved: Vec<WriteSet> =
            std::mem::replace(&mut self.uncertain, later).into_values().collect();
        resolved.iter().for_each(|write_set| self.end(write_set));
        let overflow = self.overflow.take_if(|last| *last < number);
        (resolved, overflow.is_some())
    }

    /// Whether any abandoned operation may still be applied.
    pub(crate) fn has_uncertain(&self) -> bool {
        !self.uncertain.is_empty() || self.overflow.is_some()
    }

    /// Whether there are too many uncertain operations to track, so that the cache must be
    /// bypassed.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.overflow.is_some()
    }

    /// Whether an operation that is in flight or uncertain changes the inode.
    pub(crate) fn is_changing_inode(&self, ino: InodeId) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// Like [`Self::is_changing_inode`], for more than the directory's entries.
    pub(crate) fn is_changing_itself(&self, directory: InodeId) -> bool {
        self.inodes.get(&directory).is_some_and(|changes| {
            // A write set has the directory once for each of its names.
            let names = self.names.iter().filter(|((parent, _), _)| *parent == directory);
            *changes > names.map(|(_, count)| count).sum()
        })
    }

    /// Whether an operation that is in flight or uncertain changes the name.
    pub(crate) fn is_changing_name(&self, directory: InodeId, name: &Name) -> bool {
        !self.names.is_empty() && self.names.contains_key(&(directory, name.clone()))
    }

    /// Asserts that all uncertain operations are counted.
    pub(crate) fn check_invariants(&self) {
        assert!(self.uncertain.len() <= UNCERTAIN_MAX);
        for write_set in self.uncertain.values() {
            assert!(write_set.inodes.iter().all(|ino| self.inodes.contains_key(ino)));
            assert!(write_set.names.iter().all(|name| self.names.contains_key(name)));
        }
    }
}

/// The inodes that the operation is known to have unlinked or renamed, and whether there may be an
/// unknown one.
pub(crate) fn unlinked_by(op: &Op, write_set: &WriteSet) -> (Vec<InodeId>, bool) {
    let footprint = op.footprint();
    let moves_inode = footprint.names().any(AffectedEntry::changes_inode);
    let is_child =
        |ino: &InodeId| moves_inode && footprint.directories().all(|directory| directory != *ino);
    let known = write_set.inodes.iter().copied().filter(is_child);
    (known.collect(), write_set.has_unknown_inode)
}

fn decrement<K: Ord + Clone>(counts: &mut BTreeMap<K, u32>, key: &K) {
    dfs_proto::sparse_maps::decrement(counts, key, 1).expect("`begin` must precede `end`");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_set(n: u64) -> WriteSet {
        WriteSet { inodes: vec![InodeId(n)], ..WriteSet::default() }
    }

    #[test]
    fn abandoned_operation_is_tracked_until_resolved() {
        let mut changes = InFlightChanges::default();
        for n in 1..=3 {
            changes.begin(&write_set(n));
        }
        changes.end(&write_set(1));
        changes.mark_uncertain(RequestNumber(2), write_set(2));
        changes.mark_uncertain(RequestNumber(3), write_set(3));
        assert!(!changes.is_changing_inode(InodeId(1)) && changes.is_changing_inode(InodeId(2)));
        changes.check_invariants();
        assert_eq!(changes.resolve_below(RequestNumber(3)), (vec![write_set(2)], false));
        assert!(!changes.is_changing_inode(InodeId(2)) && changes.is_changing_inode(InodeId(3)));
        assert!(changes.has_uncertain());
        assert_eq!(changes.resolve_below(RequestNumber(4)), (vec![write_set(3)], false));
        assert!(!changes.has_uncertain());
    }

    #[test]
    fn overflow_disables_cache() {
        let mut changes = InFlightChanges::default();
        let count = UNCERTAIN_MAX as u64 + 5;
        for n in 1..=count {
            changes.begin(&write_set(n));
            changes.mark_uncertain(RequestNumber(n), write_set(n));
            changes.check_invariants();
        }
        assert!(changes.has_overflowed());
        let (resolved, all) = changes.resolve_below(RequestNumber(count));
        assert!(resolved.len() == UNCERTAIN_MAX && !all);
        assert!(changes.resolve_below(RequestNumber(count + 1)).1);
        assert!(!changes.has_uncertain());
    }
}
