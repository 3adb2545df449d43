//! The errors that lost changes have yet to cause, in bounded memory. Whatever does not fit or is
//! not known makes more fsyncs fail, never fewer.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};

use crate::fs::ledger::{Key, Mark, Record};
use crate::fs::requests::Handle;

/// Maximum number of marks in each table. Many are never taken, because nobody syncs or opens their
/// file again.
const MARKS_MAX: usize = 1 << 17;
/// The cause of a loss whose own was not kept.
const SOME_LOSS: Status = Status::SessionGone;

#[derive(Debug, Default)]
pub(crate) struct PendingErrors {
    /// The marks that concern fsync.
    marks: BTreeMap<Mark, Status>,
    /// Those of kind [`Mark::Use`], which must not displace them.
    uses: BTreeMap<Mark, Status>,
    /// The descriptors that were open when another one took their inode's error.
    handles: BTreeMap<Handle, Status>,
    /// Set by a loss in an unknown directory. All directories then count as marked.
    unplaced: Option<Status>,
    /// So do all inodes up to this number, because marks of them were evicted.
    evicted_up_to: u64,
    /// The exceptions to these two rules, which have reported the error or are newer than it.
    exempt: BTreeSet<InodeId>,
    /// The directories that last got an inode's fsync error because it was moved or linked there.
    carried: BTreeMap<InodeId, Vec<InodeId>>,
    has_ever_lost: bool,
    /// The ledger's records that are out of date.
    changed: BTreeSet<Key>,
}

impl PendingErrors {
    pub(crate) fn mark(&mut self, mark: Mark, status: Status) {
        self.has_ever_lost = true;
        self.changed.extend([Key::History, mark.key()]);
        if let Mark::Sync(ino) = mark {
            self.carried.remove(&ino);
        }

        let table = self.table_of(mark);
        table.insert(mark, status);
        if table.len() <= MARKS_MAX {
            return;
        }

        // Low inode numbers go first, so that files created from now on are spared.
        let (evicted, status) = table.pop_first().expect("there are too many marks");
        self.changed.insert(evicted.key());
        match evicted {
            Mark::Sync(ino) => {
                self.evicted_up_to = self.evicted_up_to.max(ino.0);
                self.exempt.remove(&ino);
            }
            Mark::Use(_) => {}
            Mark::Ancestors(_) => self.mark_all_directories(status),
        }
    }

    /// Extends the inode's fsync error to directories that are newly above it. That ends once such
    /// a directory has reported it, because the inode itself may never be synced.
    pub(crate) fn carry(&mut self, ino: InodeId, status: Status, directories: Vec<InodeId>) {
        let mut earlier = self.carried.get(&ino).into_iter().flatten();
        let is_reported = earlier.any(|directory| !self.has(Mark::Sync(*directory)));
        if is_reported || directories.is_empty() {
            return;
        }

        directories.iter().for_each(|directory| self.mark(Mark::Sync(*directory), status));
        if self.carried.len() == MARKS_MAX {
            self.carried.pop_first();
        }
        self.carried.insert(ino, directories);
    }

    pub(crate) fn mark_all_directories(&mut self, status: Status) {
        self.has_ever_lost = true;
        self.unplaced = Some(status);
        self.exempt.clear();
        self.changed.extend([Key::History, Key::UNPLACED]);
    }

    /// Limits a loss in an unknown directory to these candidates.
    pub(crate) fn narrow_to(&mut self, directories: impl Iterator<Item = InodeId>) {
        let Some(status) = self.unplaced.take() else { return };

        self.changed.insert(Key::UNPLACED);
        for ino in directories {
            if !self.exempt.contains(&ino) {
                self.mark(Mark::Sync(ino), status);
            }
        }
    }

    pub(crate) fn mark_handle(&mut self, handle: Handle, status: Status) {
        self.handles.insert(handle, status);
        self.changed.insert(Key::Handle(handle));
    }

    pub(crate) fn take_handle(&mut self, handle: Handle) -> Option<Status> {
        let status = self.handles.remove(&handle)?;
        self.changed.insert(Key::Handle(handle));
        Some(status)
    }

    pub(crate) fn has_handle(&self, handle: Handle) -> bool {
        self.handles.contains_key(&handle)
    }

    pub(crate) fn has(&self, mark: Mark) -> bool {
        self.marks.contains_key(&mark) || self.uses.contains_key(&mark)
    }

    pub(crate) fn take(&mut self, mark: Mark) -> Option<Status> {
        let status = self.table_of(mark).remove(&mark)?;
        self.changed.insert(mark.key());
        Some(status)
    }

    /// The error for the inode's next fsync.
    pub(crate) fn sync_error(&self, ino: InodeId, is_directory: bool) -> Option<Status> {
        self.marks.get(&Mark::Sync(ino)).copied().or(self.presumed_error(ino, is_directory))
    }

    pub(crate) fn take_sync_error(&mut self, ino: InodeId, is_directory: bool) -> Option<Status> {
        let presumed = self.presumed_error(ino, is_directory);
        self.exempt(ino, is_directory);
        self.take(Mark::Sync(ino)).or(presumed)
    }

    /// Stops presuming that the inode has lost something.
    pub(crate) fn exempt(&mut self, ino: InodeId, is_directory: bool) {
        if self.presumed_error(ino, is_directory).is_none() {
            return;
        }

        if self.exempt.len() == MARKS_MAX {
            self.exempt.pop_first();
        }
        self.exempt.insert(ino);
    }

    /// A directory with [`Mark::Ancestors`]. The newest comes first, because it tends to be below
    /// the others.
    pub(crate) fn next_untraced(&self) -> Option<InodeId> {
        match self.marks.last_key_value()? {
            (Mark::Ancestors(ino), _) => Some(*ino),
            _ => None,
        }
    }

    pub(crate) fn has_ever_lost(&self) -> bool {
        self.has_ever_lost
    }

    pub(crate) fn pop_changed(&mut self) -> Option<Key> {
        self.changed.pop_first()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Key> {
        self.marks.keys().chain(self.uses.keys()).map(|mark| mark.key())
    }

    /// The record that the ledger should have.
    pub(crate) fn describe(&self, key: Key) -> Option<Record> {
        let marked = |mark| self.has(mark).then_some(Record::Mark(mark));
        match key {
            Key::Inode(ino) => marked(Mark::Sync(ino)),
            Key::Mark(mark) => marked(mark),
            Key::UNPLACED if self.unplaced.is_some() => Some(Record::UNPLACED),
            Key::History if self.has_ever_lost => {
                Some(Record::History { evicted_up_to: self.evicted_up_to })
            }
            _ => None,
        }
    }

    /// Takes over what the previous process has recorded.
    pub(crate) fn inherit(&mut self, record: Record) {
        match record {
            Record::Mark(mark) => self.mark(mark, SOME_LOSS),
            Record::Handle(open) if open.has_error => self.mark_handle(open.handle, SOME_LOSS),
            Record::History { evicted_up_to } => {
                self.has_ever_lost = true;
                self.evicted_up_to = self.evicted_up_to.max(evicted_up_to);
            }
            Record::Loss { scope, is_reported_outside } => {
                self.changed.insert(record.key());
                if is_reported_outside {
                    self.mark(Mark::Sync(InodeId(scope)), SOME_LOSS);
                } else {
                    self.mark_all_directories(SOME_LOSS);
                }
            }
            _ => {}
        }
    }

    /// The cause of a loss that no fsync of the root has reported.
    pub(crate) fn at_root(&self) -> Option<Status> {
        self.sync_error(ROOT, true)
    }

    fn table_of(&mut self, mark: Mark) -> &mut BTreeMap<Mark, Status> {
        match mark {
            Mark::Use(_) => &mut self.uses,
            Mark::Sync(_) | Mark::Ancestors(_) => &mut self.marks,
        }
    }

    fn presumed_error(&self, ino: InodeId, is_directory: bool) -> Option<Status> {
        if self.exempt.contains(&ino) {
            return None;
        }
        if ino.0 <= self.evicted_up_to {
            return Some(SOME_LOSS);
        }
        self.unplaced.filter(|_| is_directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_beyond_the_limit_are_still_reported_once() {
        let mut errors = PendingErrors::default();
        let lost = (1..=MARKS_MAX as u64 + 2).map(InodeId);
        for ino in lost.clone() {
            errors.mark(Mark::Sync(ino), Status::RightLost);
            errors.mark(Mark::Use(ino), Status::RightLost);
            assert_eq!([errors.marks.len(), errors.uses.len()], [MARKS_MAX.min(ino.0 as usize); 2]);
        }
        assert_eq!([2, 3].map(|ino| errors.has(Mark::Use(InodeId(ino)))), [false, true]);

        let mut successor = PendingErrors::default();
        successor.inherit(errors.describe(Key::History).unwrap());
        assert!(successor.take_sync_error(InodeId(2), false).is_some());

        for ino in lost {
            assert!(errors.take_sync_error(ino, false).is_some());
            assert_eq!(errors.take_sync_error(ino, false), None);
        }
        assert_eq!(errors.take_sync_error(InodeId(1 << 30), true), None);
    }
}
