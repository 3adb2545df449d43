//! Usage accounting for directory quotas.
//!
//! The counters are part of the quota directory's inode, and change together with the entries and
//! blocks that they count. They are therefore replicated, and exact after every log entry.
//!
//! An inode's quota is found by following parent pointers. Each directory on the way caches the
//! result until a quota is added or removed anywhere, so the usual cost is one lookup at any depth.
//!
//! A file stops counting when it loses its last link, so `rm` frees quota immediately. But a
//! process may still have it open and write to it, as with tmpfile(3). The file therefore remembers
//! its quota, and if it grows or the leader finds it open, it counts again until it is freed. Such
//! files, and snapshots that are charged to the quota, make up its *hidden usage*. Hidden usage is
//! derived from their inodes and is not stored in the quota's counters.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::sparse_maps::decrement;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::quota::QuotaUsage;

use super::inode::OwnQuota;
use super::record::{Key, Record, Writer};
use super::sharing::{NOWHERE, SEVERAL};
use super::store::Store;

/// While any quota exists, a file linked in more than this many directories gets no write
/// delegation. This bounds the quota lookups for heavily hard-linked files.
pub(crate) const DIRECTORIES_MAX: usize = 64;

impl Store {
    /// The directory whose quota applies to the contents of `directory`, if any. Snapshots and
    /// removed subtrees are under no quota.
    pub(crate) fn quota_of(&self, directory: InodeId) -> Option<InodeId> {
        if self.quotas.is_empty() {
            return None;
        }
        let mut ancestor = directory;
        let quota = loop {
            match self.lookup_quota_step(ancestor) {
                Ok(quota) => break quota,
                Err(above) => ancestor = above,
            }
        };
        ancestor = directory;
        while let Err(above) = self.lookup_quota_step(ancestor) {
            if let Some(inode) = self.own_directory(ancestor) {
                inode.cache_quota(self.quota_epoch, quota);
            }
            ancestor = above;
        }
        quota
    }

    /// One step of the quota lookup. Returns `Ok` with the result if this directory decides it, or
    /// `Err` with the ancestor to try next.
    fn lookup_quota_step(&self, directory: InodeId) -> Result<Option<InodeId>, InodeId> {
        let Some(inode) = self.inodes.get(directory) else {
            return self.shared(directory).map_or(Ok(None), |shared| Err(shared.fork));
        };
        if let Some(quota) = inode.cached_quota(self.quota_epoch) {
            return Ok(quota);
        }
        match inode.linked_in() {
            _ if self.quotas.contains(&directory) => Ok(Some(directory)),
            _ if inode.is_snap_dir() => Ok(None),
            NOWHERE => Ok(None),
            above => Err(above),
        }
    }

    /// Invalidates all cached quota lookups.
    pub(crate) fn invalidate_quota_cache(&mut self) {
        self.quota_epoch = self.quota_epoch.wrapping_add(1).max(1);
    }

    /// The quotas that apply to the inode. A hard-linked file may have several; only its first
    /// [`DIRECTORIES_MAX`] parents are checked.
    pub(crate) fn quotas_covering(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        let is_directory = self.own_directory(ino).is_some();
        let itself = (is_directory && !self.quotas.is_empty()).then_some(ino);
        let others = (!is_directory && !self.quotas.is_empty())
            .then(|| self.directories_of(ino).take(DIRECTORIES_MAX));
        let directories = itself.into_iter().chain(others.into_iter().flatten());
        let removed = self.orphan_quota(ino).map(|(quota, _)| quota);
        directories.filter_map(|directory| self.quota_of(directory)).chain(removed)
    }

    /// The quota of an unlinked file, and whether the file currently counts against it.
    pub(crate) fn orphan_quota(&self, ino: InodeId) -> Option<(InodeId, bool)> {
        let inode = self.has_quotas().then(|| self.inodes.get(ino))??;
        inode.backref.removal().filter(|(quota, _)| self.quotas.contains(quota))
    }

    /// The quota set on this directory. Its usage includes the hidden usage.
    pub(crate) fn own_quota(&self, directory: InodeId) -> Option<OwnQuota> {
        let mut quota_state = self.directory(directory)?.quota()?.clone();
        quota_state.counted = quota_state.counted.saturating_add(self.hidden_usage(directory));
        Some(quota_state)
    }

    /// The unlinked files and snapshots that count against the quota.
    pub(crate) fn hidden_usage(&self, quota: InodeId) -> QuotaUsage {
        self.hidden_usage.get(&quota).copied().unwrap_or_default()
    }

    /// The inodes that make up [`Self::hidden_usage`].
    pub(crate) fn hidden_inodes(&self, quota: InodeId) -> impl Iterator<Item = InodeId> {
        let count = usize::try_from(self.hidden_usage(quota).names).unwrap_or(usize::MAX);
        let charged = self.hidden_inodes.iter().filter(move |(_, (other, _))| *other == quota);
        charged.map(|(ino, _)| *ino).take(count)
    }

    /// Updates `hidden_usage` when an inode's `(quota, usage)` changes.
    pub(super) fn count_hidden(&mut self, ino: InodeId, after: Option<(InodeId, QuotaUsage)>) {
        let before = self.hidden_inodes.remove(&ino);
        if let Some((quota, usage)) = after {
            self.hidden_inodes.insert(ino, (quota, usage));
            self.note_usage_change(quota);
            let sum = self.hidden_usage(quota).combine(usage, u64::wrapping_add);
            self.hidden_usage.insert(quota, sum);
        }
        if let Some((quota, usage)) = before {
            match self.hidden_usage(quota).combine(usage, u64::wrapping_sub) {
                QuotaUsage::ZERO => self.hidden_usage.remove(&quota),
                sum => self.hidden_usage.insert(quota, sum),
            };
        }
    }

    fn quota_usage(&self, quota: InodeId) -> QuotaUsage {
        self.own_quota(quota).map_or(QuotaUsage::ZERO, |quota_state| quota_state.counted)
    }

    /// Called before a change that may increase the quota's usage.
    fn note_usage_change(&mut self, quota: InodeId) {
        self.grown_quotas.insert(quota);
        if let Some(mut before) = self.usage_before.take() {
            before.entry(quota).or_insert_with(|| self.quota_usage(quota));
            self.usage_before = Some(before);
        }
    }

    /// Starts tracking changes of usage for [`Self::take_quota_growth`].
    pub(crate) fn track_quota_growth(&mut self) {
        self.usage_before = Some(BTreeMap::new());
    }

    /// Stops tracking, and returns the quotas that have grown, with their net growth.
    pub(crate) fn take_quota_growth(&mut self) -> Vec<(InodeId, QuotaUsage)> {
        let before = self.usage_before.take().into_iter().flatten();
        before
            .map(|(quota, before)| (quota, self.quota_usage(quota).saturating_sub(before)))
            .filter(|(_, growth)| *growth != QuotaUsage::ZERO)
            .collect()
    }

    pub(crate) fn credit(&self, session: SessionId, quota: InodeId) -> Option<QuotaUsage> {
        self.credits.get(&(session, quota)).copied()
    }

    /// The quotas for which the session has a credit record.
    pub(crate) fn credited_quotas(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        let all = (session, InodeId(0))..=(session, InodeId(u64::MAX));
        self.credits.range(all).map(|((_, quota), _)| *quota)
    }

    pub(crate) fn put_credit(
        &mut self,
        session: SessionId,
        quota: InodeId,
        credit: Option<QuotaUsage>,
    ) {
        self.put(Key::Credit(session, quota), credit.map(Record::Credit));
    }

    /// Sessions that hold a write delegation under this quota.
    pub(crate) fn quota_writers(&self, quota: InodeId) -> impl Iterator<Item = SessionId> {
        let all = (quota, SessionId(0))..=(quota, SessionId(u64::MAX));
        self.quota_writers.range(all).map(|((_, session), _)| *session)
    }

    /// The inodes under this quota on which the session holds a write delegation.
    pub(crate) fn delegated_in_quota(
        &self,
        quota: InodeId,
        session: SessionId,
    ) -> impl Iterator<Item = InodeId> {
        let written = self.written_by(session).into_iter().flatten().copied();
        written.filter(move |ino| self.writers.get(ino).is_some_and(|writer| writer.quota == quota))
    }

    /// The quota that must keep headroom (room for buffered changes) for a write delegation on the
    /// inode. If several quotas apply, returns the one with the least free space.
    pub(super) fn quota_of_writer(&self, ino: InodeId) -> InodeId {
        let left = |quota: &InodeId| {
            let quota_state = self.own_quota(*quota);
            let blocks_max = quota_state
                .as_ref()
                .and_then(|quota_state| quota_state.limits.bytes)
                .map(|bytes| bytes / 512);
            blocks_max.map_or(u64::MAX, |max| {
                max.saturating_sub(quota_state.map_or(0, |quota_state| quota_state.counted.blocks))
            })
        };
        self.quotas_covering(ino).min_by_key(left).unwrap_or_default()
    }

    /// Reassigns the inode's write delegation, if any, to the quota that must keep headroom for it.
    /// The quota may have changed since the delegation was granted.
    pub(crate) fn update_delegation_quota(&mut self, ino: InodeId) {
        let Some(&writer) = self.writers.get(&ino) else { return };
        let quota = if self.has_quotas() { self.quota_of_writer(ino) } else { InodeId(0) };
        if quota != writer.quota {
            self.put(Key::Writer(ino), Some(Record::Writer(Writer { quota, ..writer })));
        }
    }

    pub(super) fn add_quota_writer(&mut self, Writer { session, quota, .. }: Writer) {
        if quota != NOWHERE {
            *self.quota_writers.entry((quota, session)).or_default() += 1;
            self.grown_quotas.insert(quota);
        }
    }

    pub(super) fn remove_quota_writer(&mut self, Writer { session, quota, .. }: Writer) {
        decrement(&mut self.quota_writers, &(quota, session), 1);
    }

    /// Marks a quota whose free space may have shrunk.
    pub(crate) fn mark_quota_grown(&mut self, quota: InodeId) {
        self.grown_quotas.insert(quota);
    }

    /// Returns the quotas whose free space may have shrunk since the last call.
    pub(crate) fn take_grown_quotas(&mut self) -> BTreeSet<InodeId> {
        std::mem::take(&mut self.grown_quotas)
    }

    pub(crate) fn has_quotas(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// Directories with a quota.
    pub(crate) fn quotas(&self) -> impl Iterator<Item = InodeId> {
        self.quotas.iter().copied()
    }

    /// Updates the usage counters of this directory's quota.
    pub(crate) fn change_quota_usage(
        &mut self,
        quota: InodeId,
        change: impl FnOnce(&mut QuotaUsage),
    ) {
        self.note_usage_change(quota);
        self.change_inode(quota, |inode| {
            let Some(directory) = inode.directory_mut() else { return };
            let quota_state = directory.sharing.as_mut().and_then(|sharing| sharing.quota.as_mut());
            if let Some(quota_state) = quota_state {
                change(&mut quota_state.counted);
            }
        });
    }

    /// The file's link count in each parent directory.
    pub(crate) fn links_by_directory(&self, ino: InodeId) -> Vec<(InodeId, u64)> {
        match self.inodes.get(ino).map_or(NOWHERE, |inode| inode.linked_in()) {
            SEVERAL => {
                let names = self.hard_links.range((ino, NOWHERE)..=(ino, SEVERAL));
                names.map(|((_, directory), names)| (*directory, u64::from(*names))).collect()
            }
            directory => vec![(directory, 1)],
        }
    }

    /// Updates quota usage after a file's block count changed. Blocks count once per hard link.
    pub(super) fn count_blocks(&mut self, ino: InodeId, before: u64) {
        let Some(inode) = self.has_quotas().then(|| self.inodes.get(ino)).flatten() else { return };
        let now = inode.counted_blocks();
        if now == before {
            return;
        }
        for (directory, names) in self.links_by_directory(ino) {
            if let Some(quota) = self.quota_of(directory) {
                self.change_quota_usage(quota, |counted| {
                    let blocks = counted.blocks.saturating_add(names.saturating_mul(now));
                    counted.blocks = blocks.saturating_sub(names.saturating_mul(before));
                });
            }
        }
        self.update_delegation_quota(ino);
    }
}
