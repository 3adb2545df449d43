//! Scans all records in key order, for Raft snapshots, `dfs fsck` and index verification.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use dfs_proto::limits::LOCKS_PER_INODE_MAX;
use dfs_proto::posix::locks::DELEGATED_LOCKS_MAX;
use dfs_proto::posix::locks::LockTable;
use dfs_proto::types::{ChunkHash, InodeId, SessionId};
use dfs_proto::wire::quota::QuotaUsage;

use super::capture::Capture;
use super::chunk_record::ChunkRecord;
use super::index::{HolderIndex, LockIndex, PreallocatedIndex, XattrIndex};
use super::inode::{Inode, is_frozen};
use super::record::{Entry, Key, NameBytes, Outcome, Record, Revocation, Session, Usage, Writer};
use super::sharing::has_subtree_cache;
use super::slot::Slot;
use super::store::{IndexState, Store};

/// Copy-on-write capture for Raft snapshots.
impl Store {
    /// Captures the current state. From now on [`Store::next_captured`] returns its records,
    /// whatever changes in the meantime.
    pub(crate) fn begin_capture(&mut self) {
        self.capture = Some(Capture::default());
    }

    pub(crate) fn end_capture(&mut self) {
        self.capture = None;
    }

    /// The memory of the old records that are kept.
    pub(crate) fn captured_bytes(&self) -> u64 {
        self.capture.as_ref().map_or(0, |capture| capture.bytes)
    }

    /// The next record of the captured state in key order; `None` at the end.
    pub(crate) fn next_captured(&mut self) -> Option<(Key, Record)> {
        loop {
            let current = self.first_after(self.capture.as_ref()?.sent.as_ref());
            if let (key, Some(record)) = self.capture.as_mut()?.advance(current)? {
                return Some((key, record));
            }
        }
    }

    /// Returns the first record with a greater key. The tables follow the order of [`Key`].
    pub(crate) fn first_after(&self, key: Option<&Key>) -> Option<(Key, Record)> {
        fn next<K: Ord, R>(table: &BTreeMap<K, R>, after: Option<K>) -> Option<(&K, &R)> {
            match after {
                None => table.first_key_value(),
                Some(key) => table.range((Excluded(key), Unbounded)).next(),
            }
        }
        // The table that contains the key. Earlier tables are done, and later ones start from their
        // first record.
        let rank = key.map_or(0, |key| match key {
            Key::Inode(_) => 0,
            Key::Entry(..) => 1,
            Key::Slot(..) => 2,
            Key::Chunk(_) => 3,
            Key::Session(_) => 4,
            Key::Outcome(..) => 5,
            Key::Writer(_) => 6,
            Key::Locks(_) => 7,
            Key::Xattr(..) => 8,
            Key::Credit(..) => 9,
            Key::Revocation(..) => 10,
        });
        for table in rank..11 {
            let after = if table == rank { key.cloned() } else { None };
            let found = match (table, after) {
                (0, Some(Key::Inode(ino))) => self.inodes.after(Some(ino)).next().map(inode_row),
                (0, _) => self.inodes.after(None).next().map(inode_row),
                (1, Some(Key::Entry(directory, name))) => {
                    self.all_entries_after(Some((directory, name))).next().map(entry_row)
                }
                (1, _) => self.all_entries_after(None).next().map(entry_row),
                (2, Some(Key::Slot(ino, index))) => {
                    self.all_slots_after(Some((ino, index))).next().map(slot_row)
                }
                (2, _) => self.all_slots_after(None).next().map(slot_row),
                (3, Some(Key::Chunk(hash))) => self.chunks.after(Some(hash)).next().map(chunk_row),
                (3, _) => self.chunks.after(None).next().map(chunk_row),
                (4, Some(Key::Session(id))) => next(&self.sessions, Some(id)).map(session_row),
                (4, _) => next(&self.sessions, None).map(session_row),
                (5, Some(Key::Outcome(id, number))) => {
                    next(&self.outcomes, Some((id, number))).map(outcome_row)
                }
                (5, _) => next(&self.outcomes, None).map(outcome_row),
                (6, Some(Key::Writer(ino))) => next(&self.writers, Some(ino)).map(writer_row),
                (6, _) => next(&self.writers, None).map(writer_row),
                (7, Some(Key::Locks(ino))) => next(&self.locks, Some(ino)).map(locks_row),
                (7, _) => next(&self.locks, None).map(locks_row),
                (8, Some(Key::Xattr(ino, name))) => {
                    self.xattrs.after(Some((ino, name))).next().map(xattr_row)
                }
                (8, _) => self.xattrs.iter().next().map(xattr_row),
                (9, Some(Key::Credit(id, quota))) => {
                    next(&self.credits, Some((id, quota))).map(credit_row)
                }
                (9, _) => next(&self.credits, None).map(credit_row),
                (_, Some(Key::Revocation(id, ino))) => {
                    next(&self.revocations, Some((id, ino))).map(revocation_row)
                }
                (_, _) => next(&self.revocations, None).map(revocation_row),
            };
            if found.is_some() {
                return found;
            }
        }
        None
    }
}

fn inode_row((ino, inode): (InodeId, Cow<Inode>)) -> (Key, Record) {
    (Key::Inode(ino), Record::Inode(Box::new(inode.into_owned())))
}

fn entry_row((directory, name, entry): (InodeId, &NameBytes, Entry)) -> (Key, Record) {
    (Key::Entry(directory, name.clone()), Record::Entry(entry))
}

fn slot_row((ino, index, slot): (InodeId, u64, Cow<Slot>)) -> (Key, Record) {
    (Key::Slot(ino, index), Record::Slot(Box::new(slot.into_owned())))
}

fn chunk_row((hash, chunk): (ChunkHash, &ChunkRecord)) -> (Key, Record) {
    (Key::Chunk(hash), Record::Chunk(chunk.clone()))
}

fn session_row((id, session): (&SessionId, &Session)) -> (Key, Record) {
    (Key::Session(*id), Record::Session(session.clone()))
}

#[expect(clippy::borrowed_box, reason = "matches the table's iterator items")]
fn outcome_row(((id, number), outcome): (&(SessionId, u64), &Box<Outcome>)) -> (Key, Record) {
    (Key::Outcome(*id, *number), Record::Outcome(outcome.clone()))
}

fn writer_row((ino, writer): (&InodeId, &Writer)) -> (Key, Record) {
    (Key::Writer(*ino), Record::Writer(*writer))
}

#[expect(clippy::borrowed_box, reason = "matches the table's iterator items")]
fn locks_row((ino, table): (&InodeId, &Box<LockTable>)) -> (Key, Record) {
    (Key::Locks(*ino), Record::Locks(table.clone()))
}

#[expect(clippy::borrowed_box, reason = "matches the table's iterator items")]
fn xattr_row(((ino, name), value): (&(InodeId, NameBytes), &Box<[u8]>)) -> (Key, Record) {
    (Key::Xattr(*ino, name.clone()), Record::Xattr(value.clone()))
}

fn credit_row(((id, quota), credit): (&(SessionId, InodeId), &QuotaUsage)) -> (Key, Record) {
    (Key::Credit(*id, *quota), Record::Credit(*credit))
}

fn revocation_row(((id, ino), revocation): (&(SessionId, InodeId), &Revocation)) -> (Key, Record) {
    (Key::Revocation(*id, *ino), Record::Revocation(*revocation))
}

/// Checks that need a full scan.
impl Store {
    /// Every record, in key order.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Key, Record)> {
        self.inodes
            .after(None)
            .map(inode_row)
            .chain(self.all_entries_after(None).map(entry_row))
            .chain(self.all_slots_after(None).map(slot_row))
            .chain(self.chunks.after(None).map(chunk_row))
            .chain(self.sessions.iter().map(session_row))
            .chain(self.outcomes.iter().map(outcome_row))
            .chain(self.writers.iter().map(writer_row))
            .chain(self.locks.iter().map(locks_row))
            .chain(self.xattrs.iter().map(xattr_row))
            .chain(self.credits.iter().map(credit_row))
            .chain(self.revocations.iter().map(revocation_row))
    }

    /// Asserts that the usage, hash and indexes agree with the records.
    pub(crate) fn check_invariants(&self) {
        let mut usage = Usage::default();
        let mut discount = 0;
        let mut hash = 0u64;
        let mut orphans = BTreeSet::new();
        let mut truncations = BTreeSet::new();
        let mut quotas = BTreeSet::new();
        let mut hidden_usage: BTreeMap<InodeId, QuotaUsage> = BTreeMap::new();
        let mut forks = BTreeSet::new();
        let mut unused_images = BTreeSet::new();
        let mut images = BTreeSet::new();
        let mut images_by_source = BTreeSet::new();
        let mut snap_dirs = BTreeSet::new();
        let mut names: BTreeMap<(InodeId, InodeId), u32> = BTreeMap::new();
        let mut lock_index = LockIndex::default();
        let mut holders = HolderIndex::default();
        let mut preallocated = PreallocatedIndex::default();
        let mut xattr_sums = XattrIndex::default();
        for (key, record) in self.records() {
            usage.add(record.usage(&key));
            discount += record.discount(&key);
            hash = hash.wrapping_add(record.digest(&key));
            match (key, record) {
                (Key::Inode(ino), Record::Inode(inode)) => {
                    let indexed = IndexState::of(&inode);
                    for (set, is_member) in [
                        (&mut orphans, indexed.is_orphan),
                        (&mut truncations, indexed.is_truncated),
                        (&mut forks, indexed.is_fork),
                        (&mut unused_images, indexed.is_unused_image),
                        (&mut snap_dirs, indexed.is_snap_dir),
                        (&mut quotas, indexed.has_quota),
                    ] {
                        if is_member {
                            set.insert(ino);
                        }
                    }
                    if let Some((quota, usage)) = indexed.hidden {
                        let sum = hidden_usage.entry(quota).or_default();
                        *sum = sum.combine(usage, u64::wrapping_add);
                    }
                    images_by_source.extend(indexed.source.map(|source| (source, ino)));
                    if indexed.image != InodeId(0) {
                        images.insert((indexed.image, ino));
                    }
                }
                (Key::Entry(directory, _), Record::Entry(entry)) if !is_frozen(directory) => {
                    *names.entry((entry.ino, directory)).or_default() += 1;
                }
                (Key::Locks(ino), Record::Locks(table)) => {
                    assert!(
                        table.is_well_formed()
                            && !table.is_empty()
                            && table.len() <= LOCKS_PER_INODE_MAX * (1 + DELEGATED_LOCKS_MAX)
                    );
                    assert!(self.inode(ino).is_some(), "locks are freed with their inode");
                    lock_index.add(ino, Some(&table));
                }
                (Key::Slot(..), Record::Slot(slot)) => {
                    preallocated.count(&slot, 1, |hash| Some(self.chunk(hash)?.length))
                }
                (Key::Chunk(_), Record::Chunk(chunk)) => holders.add(&chunk),
                (Key::Xattr(ino, name), Record::Xattr(value)) => xattr_sums.add(ino, &name, &value),
                _ => {}
            }
        }
        assert_eq!(hidden_usage, self.hidden_usage, "quota usage of unlinked files and snapshots");
        assert_eq!(usage, self.usage, "usage agrees with the records");
        assert_eq!(discount, self.discount, "the discount agrees with the records");
        assert_eq!(hash, self.hash, "the state hash agrees with the records");
        assert_eq!(orphans, self.orphans, "index of orphans");
        assert_eq!(truncations, self.truncations, "index of truncations");
        assert_eq!(forks, self.forks, "index of forks");
        assert_eq!(unused_images, self.unused_images, "index of unused images");
        assert_eq!(images, self.images, "index of images");
        assert_eq!(images_by_source, self.images_by_source, "index of images by source");
        assert_eq!(snap_dirs, self.snap_dirs, "index of directories with snapshots");
        for ino in &self.invalidated {
            let mut directories = self.directories_of(*ino);
            let is_cached =
                directories.any(|dir| self.own_directory(dir).is_some_and(has_subtree_cache));
            assert!(
                !is_cached,
                "a file is in `invalidated`, but its parent still has a subtree cache"
            );
        }
        assert_eq!(quotas, self.quotas, "index of quotas");
        for (ino, _) in self.inodes.after(None) {
            let counted = names.range((ino, InodeId(0))..=(ino, InodeId(u64::MAX)));
            let counted: Vec<InodeId> = counted.map(|((_, directory), _)| *directory).collect();
            assert_eq!(self.directories_of(ino).collect::<Vec<_>>(), counted, "parents of {ino:?}");
        }
        names.retain(|(ino, _), _| {
            self.hard_links
                .range((*ino, InodeId(0))..)
                .next()
                .is_some_and(|((other, _), _)| other == ino)
        });
        assert_eq!(names, self.hard_links, "index of hard links");
        assert_eq!(lock_index, self.lock_index, "index of locks");
        assert_eq!(holders, self.holders, "index of holders");
        assert_eq!(preallocated, self.preallocated, "index of preallocated chunks");
        self.entries.check_invariants();
        assert_eq!(xattr_sums, self.xattr_sums, "sums of extended attributes");
        let mut delegated_inodes: BTreeMap<SessionId, BTreeSet<InodeId>> = BTreeMap::new();
        let mut quota_writers = BTreeMap::new();
        for (&ino, &Writer { session, quota, .. }) in &self.writers {
            delegated_inodes.entry(session).or_default().insert(ino);
            if quota != InodeId(0) {
                *quota_writers.entry((quota, session)).or_default() += 1;
            }
        }
        assert_eq!(delegated_inodes, self.delegated_inodes, "index of writers by session");
        assert_eq!(quota_writers, self.quota_writers, "index of writers by quota");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Store {
        /// Corrupts the usage totals, to test that fsck notices.
        pub(crate) fn skew_for_test(&mut self) {
            self.usage.charged_bytes += 1;
        }
    }

    #[test]
    fn capture_drops_transient_records() {
        let mut store = Store::default();
        let old = SessionId(1);
        store.put_writer(InodeId(1), Some(old));
        store.begin_capture();
        for ino in (1..1000).map(InodeId) {
            store.put_writer(ino, Some(SessionId(2)));
            store.put_writer(ino, None);
        }
        assert!((1..1000).contains(&store.captured_bytes()), "one record is kept");
        store.put_writer(InodeId(7), Some(SessionId(2)));
        let writer = Writer { session: old, quota: InodeId(0), keeps_paths_open: false };
        let first = (Key::Writer(InodeId(1)), Record::Writer(writer));
        assert_eq!((store.next_captured(), store.next_captured()), (Some(first), None));
        assert_eq!(store.captured_bytes(), 0);
    }
}
