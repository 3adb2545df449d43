//! Copy-on-write for forks: gives a shared inode its own records before its first change.
//!
//! A fork starts as one directory that shares the entries of a frozen image. Unsharing works a
//! directory at a time, so the first change to a file creates records for all entries of its
//! directory, and of each ancestor within the fork. Chunks stay shared.
//!
//! When a subdirectory gets a record, the entries inside it remain shared with the frozen
//! directory. A variable named `fork` is any directory that shares entries this way, not
//! necessarily the fork's root.
//!
//! Each log entry has a budget, counted in directory entries. The operation returns `Unfinished`
//! when the budget is spent.

use std::borrow::Cow;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::library::{Publish, StageFile};
use dfs_proto::wire::namespace::{AllocateMode, Op, WriteIf};
use dfs_proto::wire::quota::SetQuota;

use crate::namespace::headroom::Purpose;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Entry, Inode, is_frozen};

/// Maximum number of directory entries unshared per log entry.
const UNSHARED_MAX: usize = 512;
/// A lower bound on the memory that unsharing one entry takes.
const ENTRY_BYTES_MIN: u64 = 192;
/// Free memory is checked again after metadata has grown by this much.
const CHECK_INTERVAL_BYTES: u64 = 16 << 10;

impl Namespace {
    /// Unshares everything that the operation is about to change. Errors: `ReadOnly` inside a
    /// snapshot, `Unfinished`, `NoSpace`, or `Conflict` for a compaction, which is not worth
    /// unsharing for.
    pub(in crate::namespace) fn unshare_for(&mut self, op: &Op) -> Result<(), Status> {
        if self.header.last_frozen == 0 {
            return Ok(());
        }
        let mut budget = self.work_budget(UNSHARED_MAX);
        let purpose = match op {
            Op::Unlink { .. } | Op::Rmdir { .. } | Op::RemoveTree(_) => Purpose::Deletion,
            Op::SetAttributes { set, .. } if set.size == Some(0) => Purpose::Deletion,
            // Cleaners also shorten files, and move them aside before removing them.
            Op::SetAttributes { set, .. } if set.size.is_some() => Purpose::Deletion,
            Op::Allocate { mode: AllocateMode::Punch, .. } | Op::Rename { .. } => Purpose::Deletion,
            _ => Purpose::Change,
        };
        match op {
            // Creating an existing name either opens the file or fails, and changes nothing.
            Op::Create { parent, name, .. } if self.child(*parent, name).is_some() => Ok(()),
            Op::Create { parent, name, .. }
            | Op::StageFile(StageFile { parent, name, .. })
            | Op::Unlink { parent, name }
            | Op::Rmdir { parent, name } => self.unshare_entry(*parent, name, purpose, &mut budget),
            Op::Link { ino, parent, name } | Op::Publish(Publish { ino, parent, name, .. }) => {
                self.unshare_for_change(*ino, purpose, &mut budget)?;
                self.unshare_entry(*parent, name, purpose, &mut budget)
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                self.unshare_entry(*from_parent, from_name, purpose, &mut budget)?;
                self.unshare_entry(*to_parent, to_name, purpose, &mut budget)
            }
            Op::Fork(fork) => self.unshare_entry(fork.parent, &fork.name, purpose, &mut budget),
            Op::RemoveTree(removed) => {
                self.unshare_entry(removed.parent, &removed.name, purpose, &mut budget)
            }
            // Skip the read-only check of `unshare_for_change`: a snapshot's root needs its own
            // `.snap` directory so that the snapshot can be forked.
            Op::OpenSnapshots(ino) if is_frozen(*ino) => Err(Status::ReadOnly),
            Op::OpenSnapshots(ino) => self.unshare(*ino, purpose, &mut budget),
            Op::SetAttributes { ino, .. }
            | Op::Write { ino, .. }
            | Op::WriteIf(WriteIf { ino, .. })
            | Op::Allocate { ino, .. }
            | Op::SetXattr { ino, .. }
            | Op::RemoveXattr { ino, .. }
            | Op::SetQuota(SetQuota { ino, .. })
            | Op::Copy { to: ino, .. } => self.unshare_for_change(*ino, purpose, &mut budget),
            Op::Compact { ino, .. } if self.store.shared(*ino).is_some() => Err(Status::Conflict),
            Op::Compact { ino, .. } => self.unshare_for_change(*ino, purpose, &mut budget),
            // This unshares for each file separately.
            Op::CompactFiles(_) => Ok(()),
            // Nothing to unshare: these operations require a write delegation, which is granted
            // only on unshared inodes.
            Op::Commit(_) | Op::Batch(_) | Op::XattrBatch { .. } => Ok(()),
            Op::AcquireWrite { .. }
            | Op::AcquireWrites(_)
            | Op::ReturnWrite { .. }
            | Op::SetReservation { .. }
            | Op::BeginSave
            | Op::StageTree
            | Op::MarkRead(_)
            | Op::ClaimStores(_)
            | Op::ReleaseStores(_)
            | Op::Pipelined(_)
            | Op::AdjustCredit(_)
            | Op::SetLock { .. }
            | Op::Measure(_) => Ok(()),
        }
    }

    /// Unshares an inode before a write delegation is granted on it. For a directory, also unshares
    /// its entries. `spent` accumulates the budget used by this log entry. Returns whether
    /// unsharing is complete.
    pub(in crate::namespace) fn unshare_for_delegation(
        &mut self,
        ino: InodeId,
        spent: &mut usize,
    ) -> bool {
        if self.header.last_frozen == 0 {
            return true;
        }
        let purpose = Purpose::Change;
        let max = self.work_budget(UNSHARED_MAX);
        let mut budget = max.saturating_sub(*spent);
        let outcome = self.unshare_for_change(ino, purpose, &mut budget);
        let outcome = outcome.and_then(|()| self.unshare_entries(ino, purpose, &mut budget));
        *spent = max - budget;
        outcome.is_ok()
    }

    /// Whether the directory is the root of a snapshot, and therefore read-only.
    pub(in crate::namespace) fn is_snapshot(&self, ino: InodeId) -> bool {
        let directory = self.store.directory(ino).and_then(Inode::directory);
        directory.is_some_and(|directory| self.is_snap_dir(directory.parent))
    }

    fn unshare_for_change(
        &mut self,
        ino: InodeId,
        purpose: Purpose,
        budget: &mut usize,
    ) -> Result<(), Status> {
        self.unshare(ino, purpose, budget)?;
        if is_frozen(ino) || self.is_snapshot(ino) {
            return Err(Status::ReadOnly);
        }
        // Finish unsharing the inode's siblings too. For a hard-linked file, one parent is enough:
        // the file had a single parent while it was shared, and that directory was fully unshared
        // before the file gained another link.
        let first_parent = self.store.directories_of(ino).next();
        first_parent.map_or(Ok(()), |directory| {
            self.finish_unsharing(directory, Some(ino), purpose, budget)
        })
    }

    /// Finishes unsharing the directory `fork` before its entry for `child` changes. An earlier log
    /// entry may have unshared the operation's target and then run out of budget or space.
    ///
    /// Does nothing if `child` was added after forking. Such an inode does not depend on the image,
    /// and must be deletable even if there is no space to finish unsharing.
    fn finish_unsharing(
        &mut self,
        fork: InodeId,
        child: Option<InodeId>,
        purpose: Purpose,
        budget: &mut usize,
    ) -> Result<(), Status> {
        let is_exempt = |ino| !self.is_from_base(fork, ino);
        if !self.is_partly_unshared(fork) || child.is_some_and(is_exempt) {
            return Ok(());
        }
        self.unshare_entries(fork, purpose, budget)
    }

    /// Whether `fork` inherited the inode from its *base*, the frozen directory whose entries it
    /// shares.
    fn is_from_base(&self, fork: InodeId, ino: InodeId) -> bool {
        let sharing = self.store.directory(fork).and_then(Inode::sharing);
        let base = sharing.and_then(|sharing| self.store.directory(sharing.base)?.directory());
        base.is_some_and(|base| (fork.0..=fork.0 + base.cookie).contains(&ino.0))
    }

    /// Whether unsharing the entries of the directory `fork` has started but not finished.
    fn is_partly_unshared(&self, fork: InodeId) -> bool {
        let sharing = self.store.directory(fork).and_then(Inode::sharing);
        let Some(sharing) = sharing.filter(|sharing| sharing.shared_up_to > 0) else {
            return false;
        };
        let frozen = self.store.directory(sharing.base).and_then(Inode::directory);
        frozen.is_some_and(|frozen| sharing.shared_up_to < frozen.cookie)
    }

    /// Unshares a directory whose entry is about to change, and the inode behind that entry.
    fn unshare_entry(
        &mut self,
        parent: InodeId,
        name: &Name,
        purpose: Purpose,
        budget: &mut usize,
    ) -> Result<(), Status> {
        self.unshare_for_change(parent, purpose, budget)?;
        let child = self.child(parent, name);
        if let Some(ino) = child {
            self.unshare(ino, purpose, budget)?;
        }
        self.finish_unsharing(parent, child, purpose, budget)
    }

    /// Gives a shared inode its own record.
    fn unshare(
        &mut self,
        ino: InodeId,
        purpose: Purpose,
        budget: &mut usize,
    ) -> Result<(), Status> {
        while let Some(shared) = self.store.shared(ino) {
            if self.is_snapshot(shared.fork) {
                return Err(Status::ReadOnly);
            }
            self.unshare_entries(shared.fork, purpose, budget)?;
        }
        Ok(())
    }

    /// Unshares all entries of the directory `fork`. Leaving even one entry shared would keep the
    /// whole frozen directory allocated, including the data of files later deleted from `fork`.
    pub(super) fn unshare_entries(
        &mut self,
        fork: InodeId,
        purpose: Purpose,
        budget: &mut usize,
    ) -> Result<(), Status> {
        // Finish unsharing the parent before starting on this directory. Every directory follows
        // this rule, so the higher ancestors are already finished.
        if !self.is_partly_unshared(fork)
            && self.store.last_shared_entry(fork).is_some()
            && let Some(parent) = self.parent(fork)
        {
            self.finish_unsharing(parent, Some(fork), purpose, budget)?;
        }
        let mut next_check = 0;
        while let Some((cookie, name, frozen)) = self.store.last_shared_entry(fork) {
            if *budget == 0 {
                return Err(Status::Unfinished);
            }
            let bytes = self.usage().namespace_bytes;
            if bytes >= next_check {
                // Require space for all remaining entries, because a partial copy would only waste
                // memory.
                let sharing = self.store.directory(fork).and_then(Inode::sharing);
                let remaining = sharing.map_or(0, |sharing| sharing.shared_entries);
                self.check_headroom(purpose, remaining * ENTRY_BYTES_MIN)?;
                next_check = bytes + CHECK_INTERVAL_BYTES;
            }
            let ino = InodeId(fork.0 + cookie.0);
            let is_directory = self.is_directory(frozen);
            if is_directory {
                *budget = budget.saturating_sub(self.put_fork(frozen, ino, fork));
            } else {
                self.unshare_file(frozen, ino, budget)?;
            }
            *budget = budget.saturating_sub(1);
            self.store.put_entry_sharing_name(fork, name, Entry { ino, cookie });
            if is_directory {
                self.activate_quota(ino);
            }
            let mut released = None;
            self.store.change_sharing(fork, |sharing| {
                sharing.shared_up_to = cookie.0 - 1;
                sharing.shared_entries -= 1;
                sharing.shared_directories -= u32::from(is_directory);
                if sharing.shared_entries == 0 {
                    released = Some(std::mem::take(&mut sharing.base));
                }
            });
            if let Some(base) = released {
                self.store.change_refcounts(base, |frozen| frozen.references -= 1);
            }
        }
        Ok(())
    }

    /// Unshares a file, symbolic link or special file. Errors: `Unfinished` if the budget does not
    /// cover all of the file's slots (1 MiB sections). Readers ignore the slots copied so far until
    /// the inode has its own record.
    fn unshare_file(
        &mut self,
        frozen: InodeId,
        ino: InodeId,
        budget: &mut usize,
    ) -> Result<(), Status> {
        let Some(mut inode) = self.store.inode(frozen).map(Cow::into_owned) else { return Ok(()) };
        if let Some(file) = inode.file() {
            let first = self.store.last_own_slot(ino).map_or(0, |last| last + 1);
            if self.copy_slots(file, frozen, ino, first, budget).1.is_some() {
                return Err(Status::Unfinished);
            }
        }
        (inode.links, inode.backref) = (1, Default::default());
        self.store.put_inode(ino, inode);
        *budget = budget.saturating_sub(self.copy_xattrs(frozen, ino));
        Ok(())
    }

    /// Whether this file is partly unshared: it has slots of its own, but no inode record yet.
    pub(in crate::namespace) fn is_being_unshared(&self, ino: InodeId) -> bool {
        let fork = self.enclosing_fork(ino);
        let last = self.store.last_shared_entry(fork).filter(|_| fork != ino);
        last.is_some_and(|(cookie, ..)| fork.0 + cookie.0 == ino.0)
    }
}
