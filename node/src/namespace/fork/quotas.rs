//! Copies quotas into forks and snapshots. `tables/sharing.rs` explains frozen directories, images
//! and unsharing.
//!
//! A frozen directory records the limits of its source. Such a *copied* quota needs no counters,
//! because nothing below it can change. It becomes an ordinary quota when its directory becomes
//! writable: when it is unshared, or when a snapshot is moved out of `.snap`.
//!
//! Quotas do not nest. If a fork is created under another quota, the fork's root drops its copied
//! quota. If a directory below the source has a quota, forking into another quota fails, just as
//! renaming the source there would.

use dfs_proto::types::InodeId;
use dfs_proto::wire::quota::{Quota, QuotaPolicy, QuotaUsage};

use crate::namespace::state::Namespace;
use crate::namespace::tables::{Frozen, Inode, OwnQuota};

impl Namespace {
    /// The ordinary or copied quota that is set on this directory.
    pub(in crate::namespace) fn quota_policy(&self, ino: InodeId) -> Option<QuotaPolicy> {
        self.store.directory(ino)?.quota_policy()
    }

    /// The copied quota that covers this inode.
    pub(in crate::namespace) fn copied_quota_of(&self, mut ino: InodeId) -> Option<Quota> {
        while let Some(shared) = self.store.shared(ino) {
            if let Some(QuotaPolicy { limits, .. }) = self.quota_policy(shared.frozen) {
                let totals = self.cached_totals(shared.frozen)?;
                let counted = QuotaUsage { names: totals.names, blocks: totals.blocks };
                return Some(Quota { directory: ino, limits, counted });
            }
            ino = if self.shares_quotas(shared.fork) { shared.parent } else { shared.fork };
        }
        let limits = self.quota_policy(ino).filter(|_| !self.has_quota(ino))?.limits;
        Some(Quota { directory: ino, limits, counted: self.usage_of_shared_entries(ino).0 })
    }

    /// The copied quota that will be enforced once this inode is unshared. The inode's attributes
    /// must report that quota in advance, because unsharing does not invalidate client caches.
    pub(in crate::namespace) fn quota_after_unsharing(&self, ino: InodeId) -> Option<InodeId> {
        let fork = self.store.shared(ino)?.fork;
        if !self.shares_quotas(fork) || self.is_snapshot(fork) {
            return None;
        }
        Some(self.copied_quota_of(ino)?.directory)
    }

    /// Whether the image that `fork` shares has a quota below its root. `fork` may be any directory
    /// in a fork.
    pub(in crate::namespace) fn shares_quotas(&self, fork: InodeId) -> bool {
        #[cfg(test)]
        if self.parts.forks_eagerly {
            return self.is_snapshot(fork) && self.has_quotas_below_eagerly(fork);
        }
        let sharing = self.store.directory(fork).and_then(Inode::sharing);
        sharing.is_some_and(|sharing| self.has_quotas_below(sharing.base))
    }

    pub(super) fn has_quotas_below(&self, image: InodeId) -> bool {
        let frozen = self.store.directory(image).and_then(Inode::frozen);
        frozen.is_some_and(|Frozen { has_quotas_below, .. }| *has_quotas_below)
    }

    /// Whether this is a writable directory with a quota on itself or on a shared descendant.
    pub(in crate::namespace) fn holds_quota(&self, ino: InodeId) -> bool {
        self.has_quota(ino) || self.shares_quotas(ino) && !self.is_snapshot(ino)
    }

    /// All directories for which [`Self::holds_quota`] is true.
    pub(in crate::namespace) fn quota_holders(&self) -> impl Iterator<Item = InodeId> {
        let shares = |ino: &InodeId| self.shares_quotas(*ino) && !self.is_snapshot(*ino);
        self.store.quotas().chain(self.store.forks().filter(shares))
    }

    /// Starts enforcing the copied quota of a directory that may just have become writable.
    pub(in crate::namespace) fn activate_quota(&mut self, ino: InodeId) {
        #[cfg(test)]
        if self.parts.forks_eagerly {
            return self.activate_quotas_eagerly(ino);
        }
        let policy = self.quota_policy(ino).filter(|_| !self.has_quota(ino));
        let Some(QuotaPolicy { limits, user }) = policy.filter(|_| !self.is_snapshot(ino)) else {
            return;
        };
        let is_nested = self.parent(ino).and_then(|parent| self.store.quota_of(parent)).is_some();
        let counted = self.usage_of_shared_entries(ino).0;
        self.store.change_sharing(ino, |sharing| {
            sharing.is_quota_copied = false;
            sharing.quota = (!is_nested).then(|| Box::new(OwnQuota { limits, counted, user }));
        });
        if is_nested {
            // The cached images record the previous quota.
            self.store.invalidate_caches(ino);
        }
    }
}
