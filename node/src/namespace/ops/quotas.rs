//! Sets and enforces directory quotas. `tables/quotas.rs` maintains the usage counters. A quota is
//! identified by the inode number of the directory on which it is set.
//!
//! Quotas do not nest, so each directory entry counts against at most one quota. As a result, a
//! group of directories cannot have both a shared limit and individual limits.
//!
//! A rename across a quota boundary transfers the usage, so a moved subtree is first measured, a
//! bounded part per log entry. The rename fails with `OtherQuota` (`EXDEV`, so `mv` falls back to
//! copying) if the subtree contains a quota. It also fails if the subtree contains a write
//! delegation that the leader could not recall, because the holder would not learn of the new
//! quota.
//!
//! Applications get quota errors synchronously, from write or create. But a client with a write
//! delegation acknowledges operations locally, and its later flush is never rejected. A quota
//! therefore keeps *headroom* for everything that delegation holders may add; see
//! `quota_credit.rs`. `quota_charges.rs` covers what counts besides entries and file data.

use std::collections::BTreeSet;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId, Timestamp};
use dfs_proto::wire::namespace::{Fork, OpReply, RenameMode, Space, Totals};
use dfs_proto::wire::quota::{Quota, QuotaLimits, QuotaUsage, SetQuota};

use crate::namespace::state::{DirName, Namespace};
use crate::namespace::tables::{Backref, DIRECTORIES_MAX, Frozen, Inode, OwnQuota};

/// A quota with only a byte limit also has an implied entry limit, because empty files could
/// otherwise fill the cluster. It allows one entry per 512 bytes (about the memory that an entry
/// takes), but never fewer entries than this.
const IMPLIED_NAMES_MIN: u64 = 4096;
/// The smallest possible growth.
const MIN_GROWTH: QuotaUsage = QuotaUsage { names: 1, blocks: 1 };

/// Enforcement.
impl Namespace {
    /// What is left of the quota after setting `headroom` aside. A field without a limit is
    /// `u64::MAX`.
    pub(super) fn quota_left(&self, quota: InodeId, headroom: QuotaUsage) -> QuotaUsage {
        let OwnQuota { limits, counted, .. } = self.store.own_quota(quota).unwrap_or_default();
        self.left_within(limits, counted.saturating_add(headroom))
    }

    /// The blocks that are left of the quota; `u64::MAX` if it has no byte limit.
    pub(crate) fn quota_blocks_left(&self, quota: InodeId) -> u64 {
        self.quota_left(quota, QuotaUsage::ZERO).blocks
    }

    fn left_within(&self, limits: QuotaLimits, used: QuotaUsage) -> QuotaUsage {
        let blocks_max = limits.bytes.map(|bytes| bytes / 512);
        let names_max = limits.files.or(blocks_max.map(|names| names.max(IMPLIED_NAMES_MIN)));
        let left = |max: Option<u64>, used| max.map_or(u64::MAX, |max| max.saturating_sub(used));
        QuotaUsage { names: left(names_max, used.names), blocks: left(blocks_max, used.blocks) }
    }

    /// Checks that `added` fits into the directory's quota. Errors: `QuotaExceeded`, or
    /// `QuotaInUse` if the answer depends on the unflushed changes of delegation holders.
    pub(super) fn check_quota(&self, directory: InodeId, added: QuotaUsage) -> Result<(), Status> {
        let Some(quota) = self.store.quota_of(directory) else { return Ok(()) };
        if self.quota_left(quota, self.headroom(quota)).covers(added) {
            return Ok(());
        }
        // The change may fit once the holders have flushed. Even a full quota may have room then: a
        // session that uses quota credit keeps its delegations until the limit is reached, so it
        // may have unflushed deletions.
        let may_fit = self.quota_left(quota, QuotaUsage::ZERO).covers(added)
            || self.store.quota_writers(quota).any(|session| self.uses_credit(session));
        Err(if may_fit { Status::QuotaInUse } else { Status::QuotaExceeded })
    }

    /// Checks that the file may grow by `blocks`. Errors: see [`Self::check_quota`].
    pub(super) fn check_growth(&self, ino: InodeId, blocks: u64) -> Result<(), Status> {
        if blocks == 0 || !self.store.has_quotas() {
            return Ok(());
        }
        if let Some((quota, is_counted)) = self.store.orphan_quota(ino) {
            let blocks =
                blocks.saturating_add(if is_counted { 0 } else { self.counted_blocks(ino) });
            return self.check_quota(quota, QuotaUsage { names: 0, blocks });
        }
        self.store.links_by_directory(ino).into_iter().try_for_each(|(directory, names)| {
            self.check_quota(
                directory,
                QuotaUsage { names: 0, blocks: names.saturating_mul(blocks) },
            )
        })
    }

    /// Checks that a new hard link fits into the quota. Errors: see [`Self::check_quota`].
    pub(in crate::namespace) fn check_link_quota(
        &self,
        ino: InodeId,
        to: DirName,
    ) -> Result<(), Status> {
        let is_refused = self.is_directory(ino) || self.child(to.parent, to.name).is_some();
        if is_refused { Ok(()) } else { self.check_quota(to.parent, self.usage_of_link(ino)) }
    }

    /// Checks whether a rename fits the quotas. Errors: see [`Self::check_quota`].
    pub(in crate::namespace) fn check_rename_quota(
        &self,
        from: DirName,
        to: DirName,
        mode: RenameMode,
    ) -> Result<(), Status> {
        if !self.store.has_quotas()
            || self.store.quota_of(from.parent) == self.store.quota_of(to.parent)
        {
            return Ok(());
        }
        let usage = |at: DirName| {
            self.child(at.parent, at.name)
                .map_or(QuotaUsage::default(), |ino| self.usage_of_link(ino))
        };
        let source = usage(from);
        let target = usage(to);
        // A snapshot that is moved out of `.snap` may already be charged to the destination's
        // quota. Do not count it twice.
        let growth = |new: QuotaUsage, old, from: DirName, to: DirName| {
            let inode =
                self.child(from.parent, from.name).and_then(|ino| self.store.directory(ino));
            let charge = inode
                .and_then(Inode::snapshot_charge)
                .filter(|(quota, _)| self.store.quota_of(to.parent) == Some(*quota));
            new.saturating_sub(old).saturating_sub(charge.unwrap_or_default().1)
        };
        self.check_quota(to.parent, growth(source, target, from, to))?;
        match mode {
            RenameMode::Exchange => self.check_quota(from.parent, growth(target, source, to, from)),
            RenameMode::Replace | RenameMode::NoReplace => Ok(()),
        }
    }

    /// Checks that a fork (copy-on-write clone) fits into the quota that it will be charged to.
    /// `frozen` is the immutable image of the fork's source.
    pub(in crate::namespace) fn check_fork_quota(
        &self,
        frozen: InodeId,
        fork: &Fork,
    ) -> Result<(), Status> {
        let directory = self.snapshot_quota(fork).unwrap_or(fork.parent);
        self.check_quota(directory, self.usage_of_link(frozen))
    }

    /// Whether quotas allow a write delegation on the inode. The quota must have headroom for each
    /// holder, including this session. A file linked under two quotas is never delegated, because
    /// only one quota would keep headroom for the file. While any quota exists, a file linked in
    /// more than `DIRECTORIES_MAX` directories is not delegated either.
    pub fn quota_allows_delegation(&self, session: SessionId, ino: InodeId) -> bool {
        if self.store.has_quotas() && self.store.directories_of(ino).nth(DIRECTORIES_MAX).is_some()
        {
            return false;
        }
        let quotas: BTreeSet<InodeId> = self.store.quotas_covering(ino).collect();
        quotas.len() < 2
            && quotas.into_iter().all(|quota| {
                self.quota_left(quota, self.headroom_to_delegate(quota, session)).covers(MIN_GROWTH)
            })
    }

    /// Whether the quota lacks the headroom for its current delegation holders.
    pub(in crate::namespace) fn lacks_headroom(&self, quota: InodeId) -> bool {
        self.store.quota_writers(quota).next().is_some()
            && !self.quota_left(quota, self.headroom(quota)).covers(MIN_GROWTH)
    }

    /// The write delegations under this quota.
    pub fn delegations_in_quota(&self, quota: InodeId) -> Vec<(SessionId, InodeId)> {
        let of =
            |session| self.store.delegated_in_quota(quota, session).map(move |ino| (session, ino));
        self.store.quota_writers(quota).flat_map(of).collect()
    }

    /// The quotas that apply to these files and directories.
    pub fn quotas_of(&self, inos: &[InodeId]) -> BTreeSet<InodeId> {
        inos.iter().flat_map(|ino| self.store.quotas_covering(*ino)).collect()
    }

    /// The space that `df` shows for this inode, limited by its quota if it has one.
    pub fn space_in(&self, ino: InodeId) -> Space {
        self.limit_by_quota(ino, self.space())
    }

    /// Limits the cluster's space to the quota that applies to `ino`.
    pub(crate) fn limit_by_quota(&self, ino: InodeId, space: Space) -> Space {
        let directory = self.store.quotas_covering(ino).next();
        let quota = directory.and_then(|directory| self.quota(directory).ok()?);
        let Some(quota_state) = quota.or_else(|| self.copied_quota_of(ino)) else {
            return space;
        };
        let used = quota_state.counted.blocks.saturating_mul(512);
        // Without a byte limit, forks can push the logical usage above the cluster's capacity.
        let left = quota_state.limits.bytes.map_or(u64::MAX, |max| max.saturating_sub(used));
        let available = space.available.min(left);
        let capacity = quota_state.limits.bytes.unwrap_or(space.capacity);
        let names = quota_state.counted.names;
        let left = self.left_within(quota_state.limits, quota_state.counted).names;
        Space {
            capacity: capacity.max(used.saturating_add(available)),
            used,
            available,
            inodes: names,
            inodes_available: space.inodes_available.min(left),
        }
    }
}

impl Namespace {
    /// Whether this directory has a quota.
    pub fn has_quota(&self, ino: InodeId) -> bool {
        self.store.inode(ino).is_some_and(|inode| inode.quota().is_some())
    }

    /// The quota that applies to this directory's contents.
    pub(in crate::namespace) fn quota(&self, ino: InodeId) -> Result<Option<Quota>, Status> {
        self.live_directory(ino)?;
        let quota = self.store.quota_of(ino).and_then(|directory| {
            let quota_state = self.store.own_quota(directory)?;
            Some(Quota { directory, limits: quota_state.limits, counted: quota_state.counted })
        });
        Ok(quota.or_else(|| self.copied_quota_of(ino)))
    }

    /// Sets, changes or removes a quota. A new quota first measures the subtree. Errors:
    /// `InvalidArgument`, `NotPermitted`, and those of [`Self::measure`].
    pub(in crate::namespace) fn set_quota(
        &mut self,
        set: &SetQuota,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let SetQuota { ino, limits, user } = *set;
        let directory = self.live_directory(ino)?;
        if directory.is_snap_dir() {
            return Err(Status::InvalidArgument);
        }
        let old = directory.quota().cloned();
        let set_by_other =
            old.as_ref().is_some_and(|old| user.is_some_and(|user| user != old.user));
        if set_by_other || user.is_some_and(|user| user != directory.uid) {
            return Err(Status::NotPermitted);
        }
        let counted = match old {
            Some(old) => old.counted,
            None if limits.is_none() => return Ok(OpReply::Done),
            None if self.store.quota_of(ino).is_some() => return Err(Status::InvalidArgument),
            None => {
                let totals = self.measure(ino)?;
                if self.contains(ino, self.quota_holders(), |ino| self.holds_quota(ino)) {
                    return Err(Status::InvalidArgument);
                }
                usage_of(totals)
            }
        };
        // The quota belongs to the user who set it last.
        let user = user.unwrap_or(0);
        let quota_state = limits.map(|limits| Box::new(OwnQuota { limits, counted, user }));
        self.store.change_sharing(ino, |sharing| sharing.quota = quota_state);
        self.store.mark_quota_grown(ino);
        // The cached images record the previous quota.
        self.store.invalidate_caches(ino);
        self.store.change_inode(ino, |inode| {
            inode.version += 1;
            inode.ctime = now.into();
        });
        Ok(OpReply::Done)
    }

    /// Whether the directory is part of a fork (copy-on-write clone) and still shares all its
    /// entries, other than `.snap`. Also true for any empty directory.
    pub(in crate::namespace) fn is_unchanged_fork(&self, ino: InodeId) -> bool {
        let Some(directory) = self.store.directory(ino).and_then(Inode::directory) else {
            return false;
        };
        let shared = directory.sharing.as_ref().map_or(0, |sharing| sharing.shared_entries);
        shared == directory.entries
    }

    /// The quota usage of one link to this inode, including its subtree. A directory must have
    /// cached totals or be an unchanged fork.
    pub(super) fn usage_of_link(&self, ino: InodeId) -> QuotaUsage {
        let Some(inode) = self.store.inode(ino) else { return QuotaUsage::default() };
        let contents = match inode.directory() {
            None => QuotaUsage::default(),
            Some(directory) if directory.entries == 0 => QuotaUsage::default(),
            Some(directory) => {
                let base = directory.sharing.as_ref().map_or(InodeId(0), |sharing| sharing.base);
                let frozen = self.store.directory(base).and_then(Inode::frozen);
                let frozen = frozen.filter(|_| self.is_unchanged_fork(ino));
                let totals = frozen.map(|Frozen { totals, .. }| *totals);
                usage_of(totals.or_else(|| self.cached_totals(ino)).unwrap_or_default())
            }
        };
        contents.saturating_add(QuotaUsage { names: 1, blocks: inode.counted_blocks() })
    }

    /// The blocks that each link to the inode counts against a quota.
    pub(crate) fn counted_blocks(&self, ino: InodeId) -> u64 {
        self.store.inode(ino).map_or(0, |inode| inode.counted_blocks())
    }

    /// Returns the quota usage of the shared entries in one directory of a fork, including their
    /// subtrees, and the number of entries visited.
    pub(in crate::namespace) fn usage_of_shared_entries(
        &self,
        fork: InodeId,
    ) -> (QuotaUsage, usize) {
        if self.is_unchanged_fork(fork) {
            let QuotaUsage { names, blocks } = self.usage_of_link(fork);
            return (
                QuotaUsage { names: names - 1, blocks: blocks - self.counted_blocks(fork) },
                1,
            );
        }
        let names = self
            .store
            .entries_after(fork, b"")
            .filter(|dirent| dirent.backing_ino != dirent.entry.ino);
        let mut sum = QuotaUsage::default();
        let mut visits = 0;
        for dirent in names {
            visits += 1;
            let totals = self.cached_totals(dirent.backing_ino).unwrap_or_default();
            sum.names += 1 + totals.names;
            let blocks = totals.blocks.saturating_add(self.counted_blocks(dirent.backing_ino));
            sum.blocks = sum.blocks.saturating_add(blocks);
        }
        (sum, visits)
    }

    /// Charges the quota after the inode was linked into `directory`.
    pub(in crate::namespace) fn charge_link(&mut self, directory: InodeId, ino: InodeId) {
        if let Some(quota) = self.store.quota_of(directory) {
            let added = self.usage_of_link(ino);
            self.store.change_quota_usage(quota, |counted| {
                counted.names = counted.names.saturating_add(added.names);
                counted.blocks = counted.blocks.saturating_add(added.blocks);
            });
            self.store.update_delegation_quota(directory);
            self.store.update_delegation_quota(ino);
        }
    }

    /// Reduces the quota's usage before the inode is unlinked from `directory`.
    pub(super) fn uncharge_link(&mut self, directory: InodeId, ino: InodeId) {
        if let Some(quota) = self.store.quota_of(directory) {
            let lost = self.usage_of_link(ino);
            self.store.change_quota_usage(quota, |counted| {
                counted.names = counted.names.saturating_sub(lost.names);
                counted.blocks = counted.blocks.saturating_sub(lost.blocks);
            });
        }
    }

    /// Records the quota in an inode that just lost its last link, in case it is still in use.
    pub(super) fn record_orphan_quota(&mut self, directory: InodeId, ino: InodeId) {
        if let Some(quota) = self.store.quota_of(directory)
            && self.store.inode(ino).is_some_and(|inode| inode.links == 0)
        {
            self.store.change_inode(ino, |inode| inode.backref = Backref::removed_in(quota, false));
            self.store.update_delegation_quota(ino);
        }
    }

    /// The quota that this unlinked file counts against until it is freed.
    pub fn quota_of_removed(&self, ino: InodeId) -> Option<InodeId> {
        self.store.orphan_quota(ino).and_then(|(quota, is_counted)| is_counted.then_some(quota))
    }

    /// Updates quota usage before a rename. `target` is the inode that the rename replaces, if any.
    pub(super) fn transfer_usage(
        &mut self,
        ino: InodeId,
        target: Option<InodeId>,
        from: InodeId,
        to: InodeId,
    ) {
        if self.store.quota_of(from) != self.store.quota_of(to) {
            self.uncharge_link(from, ino);
            self.charge_link(to, ino);
        }
        target.into_iter().for_each(|target| self.uncharge_link(to, target));
    }

    /// Measures any subtree that a rename would move across a quota boundary. Errors: `Unfinished`.
    pub(in crate::namespace) fn measure_moved(
        &mut self,
        from: DirName,
        to: DirName,
        mode: RenameMode,
    ) -> Result<(), Status> {
        if self.store.quota_of(from.parent) == self.store.quota_of(to.parent) {
            return Ok(());
        }
        let target = self.child(to.parent, to.name).filter(|_| mode == RenameMode::Exchange);
        for ino in [self.child(from.parent, from.name), target].into_iter().flatten() {
            // Skip a subtree with delegations or quotas: it cannot move anyway, and every change in
            // it would restart the scan. Other errors leave the totals unknown, which also blocks
            // the move.
            if self.has_private_entries(ino)
                && !self.has_delegation_or_quota(ino)
                && self.measure(ino) == Err(Status::Unfinished)
            {
                return Err(Status::Unfinished);
            }
        }
        Ok(())
    }

    /// Whether this is a directory with at least one unshared entry.
    pub(super) fn has_private_entries(&self, ino: InodeId) -> bool {
        self.is_directory(ino) && !self.is_unchanged_fork(ino)
    }

    /// Checks that quota boundaries allow moving the inode between these directories. Errors:
    /// `OtherQuota`.
    pub(super) fn check_quota_boundary(
        &self,
        ino: InodeId,
        from: InodeId,
        to: InodeId,
    ) -> Result<(), Status> {
        if self.store.quota_of(from) == self.store.quota_of(to) || !self.cannot_cross_quota(ino) {
            return Ok(());
        }
        // Do not return `EXDEV` for a move into `.snap`: `mv` would fall back to copying, and its
        // mkdir there would create a snapshot.
        Err(if self.is_snap_dir(to) { Status::NotPermitted } else { Status::OtherQuota })
    }

    /// Whether different quotas apply to the contents of these directories.
    pub(crate) fn crosses_quota(&self, from: InodeId, to: InodeId) -> bool {
        self.store.quota_of(from) != self.store.quota_of(to)
    }

    /// Whether this is a directory that cannot cross a quota boundary.
    fn cannot_cross_quota(&self, ino: InodeId) -> bool {
        self.has_quota(ino)
            || self.shares_quotas(ino)
            || self.has_private_entries(ino)
                && (self.cached_totals(ino).is_none() || self.has_delegation_or_quota(ino))
    }

    /// Whether the subtree contains a quota or a write delegation.
    fn has_delegation_or_quota(&self, directory: InodeId) -> bool {
        let used = self.store.writers().map(|(ino, _)| ino).chain(self.quota_holders());
        self.contains(directory, used, |ino| {
            self.store.writer(ino).is_some() || self.holds_quota(ino)
        })
    }

    /// Called after a rename moved the inode across a quota boundary.
    pub(super) fn on_quota_crossed(&mut self, ino: InodeId) {
        if self.is_directory(ino) {
            self.store.invalidate_quota_cache();
        }
        self.store.update_delegation_quota(ino);
    }

    /// Measures a subtree before its removal, so that its usage can be subtracted from the quota
    /// immediately. Errors: `Unfinished`, or `NotPermitted` if the subtree cannot be measured and
    /// must be removed entry by entry.
    pub(in crate::namespace) fn prepare_removal(
        &mut self,
        parent: InodeId,
        directory: InodeId,
    ) -> Result<(), Status> {
        if self.store.quota_of(parent).is_some() {
            match self.measure_for_removal(directory) {
                Err(Status::NoSpace | Status::Loop) => return Err(Status::NotPermitted),
                totals => _ = totals?,
            }
        }
        // The subtree must not count against the quota while it waits to be freed.
        self.store.invalidate_quota_cache();
        Ok(())
    }
}

fn usage_of(totals: Totals) -> QuotaUsage {
    QuotaUsage { names: totals.names, blocks: totals.blocks }
}
