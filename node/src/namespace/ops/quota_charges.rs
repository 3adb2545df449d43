//! What quotas count besides directory entries and file data, so that users cannot store more than
//! their quota by other means:
//!
//! - Extended attributes, ACLs and symlink targets count as blocks of their inode.
//! - A snapshot counts in full, like a fork, unless root or the user who set the quota took it.
//!   Counting only unshared data would let a later overwrite or `rm` exceed the quota.
//! - Unlinked files count while they are open.
//!
//! Snapshots and attributes from before protocol level 24 are not charged, the latter until one of
//! the inode's attributes changes.
//!
//! A removed subtree or snapshot stops counting at once, although an open descriptor can *pin* it
//! (keep it from being freed). The leader limits pinned subtrees separately; see
//! [`Namespace::check_pinned_trees`] and `node/leader/uncounted/removed_trees.rs`.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Fork, Op};
use dfs_proto::wire::quota::QuotaUsage;

use crate::namespace::state::Namespace;
use crate::namespace::tables::{Backref, Body, DIRECTORIES_MAX, Inode, XATTR_RECORD_BYTES};

/// Maximum number of orphans that are searched for a quota's removed subtrees.
const ORPHANS_SEARCHED_MAX: usize = 1 << 14;

/// Converts [`Namespace::metadata_bytes`] to blocks. Rounds down, so that a security label, a short
/// ACL or a typical symlink is free.
pub(super) fn metadata_blocks(bytes: usize) -> u16 {
    u16::try_from(bytes / 512).unwrap_or(u16::MAX)
}

/// Extended attributes and symlink targets.
impl Namespace {
    /// The memory that the inode's extended attributes and symlink target take.
    pub(super) fn metadata_bytes(&self, ino: InodeId) -> usize {
        let sums = self.store.xattr_sums(ino);
        let target = match self.store.inode(ino).as_deref() {
            Some(Inode { body: Body::Symlink(target), .. }) => target.len(),
            _ => 0,
        };
        target + sums.content + sums.count * XATTR_RECORD_BYTES
    }

    /// Checks that [`Self::metadata_bytes`] may change to `bytes`.
    pub(super) fn check_metadata_quota(&self, ino: InodeId, bytes: usize) -> Result<(), Status> {
        let blocks = metadata_blocks(bytes);
        let beyond = |ino| {
            blocks.saturating_sub(self.store.inode(ino).map_or(0, |inode| inode.metadata_blocks))
        };
        match self.quota_around_snap_dir(ino).and_then(|_| self.parent(ino)) {
            // `.snap` is not charged, so limit its metadata to that of its parent, whose ACL it
            // copies.
            Some(parent) if beyond(parent) > 0 => Err(Status::QuotaExceeded),
            Some(_) => Ok(()),
            None => self.check_growth(ino, beyond(ino).into()),
        }
    }
}

/// Snapshots.
impl Namespace {
    /// If this is a `.snap` directory, the nearest quota above it.
    fn quota_around_snap_dir(&self, ino: InodeId) -> Option<InodeId> {
        if !self.store.has_quotas() || !self.is_snap_dir(ino) {
            return None;
        }
        // The `.snap` may be inside a snapshot, so start from the outermost one.
        let outermost = self.path_to_root(ino).filter(|ino| self.is_snap_dir(*ino)).last()?;
        self.store.quota_of(self.parent(outermost)?)
    }

    /// If the fork is a snapshot that counts against a quota, returns that quota.
    pub(crate) fn snapshot_quota(&self, fork: &Fork) -> Option<InodeId> {
        let user = fork.required_owner?;
        let quota = self.quota_around_snap_dir(fork.parent)?;
        (self.store.own_quota(quota)?.user != user).then_some(quota)
    }

    /// Charges the newly created fork `ino` to a quota, if [`Self::snapshot_quota`] returns one.
    pub(in crate::namespace) fn charge_snapshot(&mut self, fork: &Fork, ino: InodeId) {
        if let Some(quota) = self.snapshot_quota(fork) {
            let charge = Box::new((quota, self.usage_of_link(ino)));
            self.store.change_sharing(ino, |sharing| sharing.charge = Some(charge));
        }
    }

    /// Called after a rename. A snapshot that has left `.snap` counts as an ordinary directory.
    pub(super) fn release_snapshot_charge(&mut self, ino: InodeId, parent: InodeId) {
        if self.store.directory(ino).and_then(Inode::snapshot_charge).is_some()
            && !self.is_snap_dir(parent)
        {
            self.store.change_sharing(ino, |sharing| sharing.charge = None);
        }
    }
}

/// Unlinked files.
impl Namespace {
    /// Whether this file was unlinked under a quota and does not count against it now.
    pub(crate) fn is_uncharged_orphan(&self, ino: InodeId) -> bool {
        matches!(self.store.orphan_quota(ino), Some((_, false))) && !self.is_directory(ino)
    }

    /// The unlinked files that count against the quota.
    pub(crate) fn charged_orphans(&self, quota: InodeId) -> impl Iterator<Item = InodeId> {
        self.store.hidden_inodes(quota).filter(|ino| self.quota_of_removed(*ino).is_some())
    }

    /// Counts an unlinked file against its quota until it is freed.
    pub(in crate::namespace) fn charge_orphan(&mut self, ino: InodeId) {
        if let Some((quota, _)) = self.store.orphan_quota(ino)
            && self.is_uncharged_orphan(ino)
        {
            self.store.change_inode(ino, |inode| inode.backref = Backref::removed_in(quota, true));
        }
    }

    /// Like [`Self::free_directory`], but the unlinked inodes inherit the quota under which the
    /// directory was removed.
    pub(super) fn free_directory_in_quota(
        &mut self,
        directory: InodeId,
        visits: &mut usize,
    ) -> bool {
        let Some((quota, _)) = self.store.orphan_quota(directory) else {
            return self.free_directory(directory, visits);
        };
        let budget = limits::COMMAND_VISITS_MAX.saturating_sub(*visits);
        let children = self.first_children(directory, budget);
        let is_empty = self.free_directory(directory, visits);
        children.into_iter().for_each(|ino| self.record_orphan_quota(quota, ino));
        is_empty
    }
}

/// Removed subtrees that are not freed yet. Applying the log does not depend on these methods.
impl Namespace {
    /// Refuses a snapshot or subtree removal if the removed subtrees that open descriptors pin
    /// already exceed the remaining quota. Errors: `QuotaExceeded` for a snapshot, and
    /// `NotPermitted` for a removal, which makes `dfs rm -r` proceed entry by entry.
    pub(crate) fn check_pinned_trees(
        &self,
        op: &Op,
        is_open: impl Fn(InodeId) -> bool,
    ) -> Result<(), Status> {
        let (quota, refusal) = match op {
            Op::Fork(fork) => (self.snapshot_quota(fork), Status::QuotaExceeded),
            Op::RemoveTree(removal) if removal.required_owner.is_some() => {
                (self.store.quota_of(removal.parent), Status::NotPermitted)
            }
            _ => return Ok(()),
        };
        let Some(quota) = quota else { return Ok(()) };
        let mut pinned = QuotaUsage::ZERO;
        for ino in self.pinned_trees(quota, is_open) {
            // A change since the removal has dropped the totals, so the subtree may have any size.
            if self.has_private_entries(ino) && self.cached_totals(ino).is_none() {
                return Err(refusal);
            }
            pinned = pinned.saturating_add(self.usage_of_link(ino));
        }
        if self.quota_left(quota, QuotaUsage::ZERO).covers(pinned) { Ok(()) } else { Err(refusal) }
    }

    /// The roots of the quota's removed subtrees and snapshots that open descriptors pin.
    pub(in crate::namespace) fn pinned_trees(
        &self,
        quota: InodeId,
        is_open: impl Fn(InodeId) -> bool,
    ) -> impl Iterator<Item = InodeId> {
        let was_in_quota = move |ino: InodeId| {
            let charge = self.store.directory(ino).and_then(Inode::snapshot_charge);
            charge.is_some_and(|(charged, _)| charged == quota)
                || self.store.orphan_quota(ino) == Some((quota, false))
        };
        (self.orphans().take(ORPHANS_SEARCHED_MAX))
            .filter(move |&ino| was_in_quota(ino) && self.has_entries(ino) && is_open(ino))
    }

    /// If the inode is in a removed subtree, the quota from which that subtree was removed.
    pub(crate) fn former_quota(&self, ino: InodeId) -> Option<InodeId> {
        if !self.store.has_quotas() {
            return None;
        }
        let of_directory = |directory| {
            // Quota lookups are cached, so try one before walking up to the root.
            if self.store.quota_of(directory).is_some() {
                return None;
            }
            let root = self.path_to_root(directory).find(|ino| self.is_orphan(*ino))?;
            self.store.orphan_quota(root).map(|(quota, _)| quota)
        };
        match self.is_directory(ino) {
            true => of_directory(ino),
            false => self.store.directories_of(ino).take(DIRECTORIES_MAX).find_map(of_directory),
        }
    }

    /// Whether the inode has a link outside all removed subtrees.
    pub(crate) fn has_surviving_link(&self, ino: InodeId) -> bool {
        let mut directories = self.store.directories_of(ino).take(DIRECTORIES_MAX);
        directories.any(|directory| !self.is_in_removed_directory(directory))
    }

    /// The removed directories that contain snapshots which still count against the quota.
    pub(crate) fn orphans_with_snapshots(&self, quota: InodeId) -> impl Iterator<Item = InodeId> {
        let hidden = self.store.hidden_inodes(quota).take(limits::COMMAND_VISITS_MAX);
        let snapshots = hidden.filter(|ino| self.is_directory(*ino));
        snapshots.filter_map(|ino| self.path_to_root(ino).find(|ino| self.is_orphan(*ino)))
    }
}
