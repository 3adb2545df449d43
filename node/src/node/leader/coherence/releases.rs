//! Decides whether an inspection with `Freshness::Released` must recall a file from its writer.
//!
//! A mount that acquires a lock asks for the sizes of its open files, which the lock may protect.
//! As in release consistency, a lock protects only the writes that their session made before a
//! *release*. If the writer has released nothing since the file was last found committed, it keeps
//! its delegation. The leader cannot tell what applications use as a lock, so most operations count
//! as releases. So does returning a delegation, under which locks are granted locally.

use std::collections::BTreeMap;

use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::namespace::Op;

/// Beyond this many files and sessions the tables start again, which costs one recall per file.
const ENTRIES_MAX: usize = 16_384;

#[derive(Debug, Default)]
struct InspectedFile {
    /// When the file was last found without buffered writes.
    committed: u64,
    /// The last holder of its write delegation. That return counts as a release only once another
    /// session may lock the file. Otherwise two inspected files would be recalled in turn forever.
    returned_by: Option<SessionId>,
}

#[derive(Debug, Default)]
pub(crate) struct Releases {
    /// The number of releases so far, which serves as a logical clock.
    clock: u64,
    files: BTreeMap<InodeId, InspectedFile>,
    last_releases: BTreeMap<SessionId, u64>,
}

impl Releases {
    /// Whether a release may have followed a write that `writer` has buffered.
    pub(crate) fn may_cover_writes(&self, writer: SessionId, ino: InodeId) -> bool {
        let released = self.last_releases.get(&writer).copied().unwrap_or(0);
        self.files.get(&ino).is_none_or(|file| released > file.committed)
    }

    /// Called when an inspection finds the file without a write delegation.
    pub(crate) fn on_committed(&mut self, ino: InodeId) {
        self.enforce_limit();
        self.files.entry(ino).or_default().committed = self.clock;
    }

    pub(crate) fn on_applied(&mut self, session: SessionId, op: &Op) {
        if self.files.is_empty() {
            return;
        }
        match op {
            Op::Write { .. }
            | Op::WriteIf(_)
            | Op::Compact { .. }
            | Op::CompactFiles(_)
            | Op::MarkRead(_)
            | Op::ClaimStores(_)
            | Op::ReleaseStores(_)
            | Op::SetReservation { .. }
            | Op::AdjustCredit(_) => {}
            Op::ReturnWrite { ino } => self.on_returned(session, *ino),
            Op::Commit(commits) => {
                for commit in commits.iter().filter(|commit| commit.returns_delegation) {
                    self.on_returned(session, commit.ino);
                }
            }
            Op::Batch(batch) | Op::XattrBatch { batch, .. } => {
                for step in &batch.steps {
                    if let Change::ReturnWrite { ino } = step.change {
                        self.on_returned(session, ino);
                    }
                }
            }
            Op::AcquireWrite { ino } => self.on_acquired(session, *ino),
            Op::AcquireWrites(inos) => inos.iter().for_each(|ino| self.on_acquired(session, *ino)),
            Op::SetLock { ino, .. } => {
                self.on_acquired(session, *ino);
                self.release(session);
            }
            _ => self.release(session),
        }
    }

    fn on_returned(&mut self, session: SessionId, ino: InodeId) {
        self.on_acquired(session, ino);
        let Some(file) = self.files.get_mut(&ino) else { return self.release(session) };
        file.returned_by = Some(session);
    }

    fn on_acquired(&mut self, session: SessionId, ino: InodeId) {
        if let Some(file) = self.files.get_mut(&ino)
            && let Some(holder) = file.returned_by.take_if(|holder| *holder != session)
        {
            self.release(holder);
        }
    }

    fn release(&mut self, session: SessionId) {
        self.clock += 1;
        self.last_releases.insert(session, self.clock);
        self.enforce_limit();
    }

    fn enforce_limit(&mut self) {
        if self.files.len() + self.last_releases.len() >= ENTRIES_MAX {
            *self = Releases::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_files_are_recalled() {
        let mut releases = Releases::default();
        (1..=ENTRIES_MAX as u64).for_each(|ino| releases.on_committed(InodeId(ino)));
        assert!(!releases.may_cover_writes(SessionId(1), InodeId(1)));
        releases.release(SessionId(2));
        assert!(releases.may_cover_writes(SessionId(1), InodeId(1)));
        assert!(releases.files.is_empty() && releases.last_releases.is_empty());
    }
}
