//! Lock delegations, under which any number of sessions grant a file's shared locks locally.
//!
//! The delegation is a shared lock on the whole file in the log, under the owner key
//! [`LOCK_DELEGATION_KEY`]. It therefore excludes exclusive locks, survives failovers and outages,
//! and ends with its session, all like any other lock. A read delegation could not do this job: it
//! ends silently with the lease, and the locks granted under it would be lost in every outage.
//!
//! When the delegation is in the way of a request, the leader recalls it. The session then
//! publishes its local locks, and unlocks the delegation afterwards. It does the same with an idle
//! delegation, for which writers would have to wait if this machine vanished.

use std::collections::VecDeque;

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::posix::locks::LOCK_DELEGATION_KEY;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::LockWait;

use super::demand::Demand;
use super::{LockRequest, Locks, OwnerKey};
use crate::cluster::Cluster;

/// Maximum number of files whose use is counted, and so of delegations.
const FILES_MAX: usize = 4096;

impl OwnerKey {
    fn delegation(ino: InodeId, kind: LockKind) -> Self {
        OwnerKey { ino, kind, key: LOCK_DELEGATION_KEY }
    }
}

impl Locks {
    /// Whether the log contains the delegation, even if it is being returned.
    pub(super) fn holds_delegation(&self, ino: InodeId, kind: LockKind) -> bool {
        self.holds_granted(ino, self.owner(kind, LOCK_DELEGATION_KEY), LockRange::WHOLE)
    }

    pub(super) fn may_grant_shared(&self, cluster: &Cluster, ino: InodeId, kind: LockKind) -> bool {
        self.shared.get(&(ino, kind)).is_some_and(Demand::is_active)
            && self.holds_delegation(ino, kind)
            && cluster.io.is_ready()
            && cluster.cache.delegations.has_lease(cluster.now())
            // The return of a write delegation waits until the file has no local locks.
            && !cluster.write_state(ino).is_ending()
    }

    pub(super) fn on_granted_locally(&mut self, now: Time, ino: InodeId, kind: LockKind) {
        if let Some(demand) = self.shared.use_mut(&(ino, kind)) {
            demand.on_granted_locally(now);
        }
    }

    /// Called when the cluster has released an application's shared lock.
    pub(super) fn on_shared_released(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        kind: LockKind,
    ) {
        if !cluster.io.config.caches {
            return;
        }
        let may_request = !cluster.cache.delegations.holds_write(ino)
            && !self.has_unpublished(ino)
            && !self.holds_delegation(ino, kind)
            && !self.owners.contains_key(&OwnerKey::delegation(ino, kind))
            && self.granted_count + self.delegated.count() < limits::LOCKS_PER_SESSION_MAX / 2;
        let demand = self.shared.use_or_insert((ino, kind), Demand::default);
        if may_request && demand.earns_delegation(cluster.now()) {
            self.set_delegation(cluster, ino, kind, Some(LockMode::Shared));
        }
        if self.shared.len() > FILES_MAX
            && let Some(((ino, kind), oldest)) = self.shared.pop_oldest()
            && oldest.is_active()
        {
            self.publish_and_unlock(cluster, ino, kind);
        }
    }

    /// Called when a request for the delegation, or to return it, has ended.
    pub(super) fn on_delegation_settled(&mut self, ino: InodeId, kind: LockKind) {
        if !self.holds_delegation(ino, kind) {
            self.shared.get_mut(&(ino, kind)).map(Demand::deactivate);
        }
    }

    /// Returns the delegation, if there is one, and resets the count of unlocks that earns it.
    pub(crate) fn return_delegation(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        kind: LockKind,
    ) {
        if self.shared.get_mut(&(ino, kind)).is_some_and(Demand::deactivate) {
            self.publish_and_unlock(cluster, ino, kind);
        }
    }

    /// Returns the delegations that have not been used for a while, or since a sync.
    pub(crate) fn return_idle_delegations(&mut self, cluster: &mut Cluster) {
        let idle_since = cluster.policy.locks_idle_since(cluster.now());
        let idle = self.shared.select(|demand| demand.is_unused_since(idle_since));

        for (ino, kind) in Vec::from_iter(idle.map(|(key, _)| key)) {
            self.shared.get_mut(&(ino, kind)).expect("it was just selected").expire();
            self.publish_and_unlock(cluster, ino, kind);
        }
    }

    /// Handles a recall, which the leader repeats for as long as the delegation is in the way.
    pub(super) fn on_recall(&mut self, cluster: &mut Cluster, ino: InodeId, kind: LockKind) {
        self.return_delegation(cluster, ino, kind);
        // The log may have a delegation that this session does not know of, from a delayed request.
        if !self.returning.contains(&(ino, kind))
            && !self.owners.contains_key(&OwnerKey::delegation(ino, kind))
            && cluster.io.is_ready()
        {
            self.set_delegation(cluster, ino, kind, None);
        }
    }

    fn publish_and_unlock(&mut self, cluster: &mut Cluster, ino: InodeId, kind: LockKind) {
        if !cluster.io.has_injected_bug(InjectedBug::SharedLocksUnpublished) {
            self.publish(cluster, ino);
        }
        if self.is_publishing(ino) {
            self.returning.insert((ino, kind));
        } else {
            self.set_delegation(cluster, ino, kind, None);
        }
    }

    /// Called when the file's locks are published.
    pub(super) fn finish_returns(&mut self, cluster: &mut Cluster, ino: InodeId) {
        for kind in [LockKind::Flock, LockKind::Fcntl] {
            if self.returning.remove(&(ino, kind)) {
                self.set_delegation(cluster, ino, kind, None);
            }
        }
    }

    fn set_delegation(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        kind: LockKind,
        mode: Option<LockMode>,
    ) {
        let steps = VecDeque::from([(LockRange::WHOLE, mode)]);
        let request = LockRequest::new(OwnerKey::delegation(ino, kind), 0, LockWait::Never, steps);
        let id = cluster.io.next_id();
        self.add(cluster, id, request, Time::NEVER);
    }

    /// Called at each renewal. Publishes the shared locks that were held throughout since the last.
    /// If the session is disconnected, any exclusive request on the file would cost it a local
    /// lock, but only a conflicting one costs it a lock in the log.
    pub(crate) fn publish_long_held(&mut self, cluster: &mut Cluster) {
        for (ino, held) in std::mem::take(&mut self.long_held) {
            if !held.is_empty() {
                self.publish(cluster, ino);
            }
        }
        let files = self.delegated.files();
        let shared = files.filter(|(ino, _)| !cluster.cache.delegations.holds_write(**ino));
        self.long_held = shared.map(|(ino, table)| (*ino, table.clone())).collect();
    }
}
