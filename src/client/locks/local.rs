//! Grants, refuses and queues lock requests within the session, while it holds a delegation.
//!
//! The session's locks on a file are then in two tables: those in the log, and the local ones. An
//! owner's ranges in the two never overlap. A request that would change a lock in the log goes to
//! the cluster, and all others stay local. A lock that is held for long, such as SQLite's on an
//! open database, can thus be in the log without slowing down the short ones.
//!
//! The copy of the log is exact only while no request on the file is in flight. New calls wait for
//! that. If they went to the cluster instead, a busy file would never return to local locking.

use dfs_proto::limits;
use dfs_proto::posix::locks::DELEGATED_LOCKS_MAX;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange, LockTable};
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{LockWait, Query, QueryReply, SetLock};

use super::{Attempt, LocalOutcome, LockEvent, Locks, OwnerKey, OwnerRequests, Stage};
use crate::cluster::Cluster;
use crate::ids::CallId;

/// If the session has locks on more files, it does not search them to rule out a deadlock.
const SEARCHED_FILES_MAX: usize = 1024;

impl Locks {
    /// Handles a call locally if possible. Otherwise publishes the local locks that it depends on.
    pub(crate) fn set_local(
        &mut self,
        cluster: &mut Cluster,
        call: CallId,
        ino: InodeId,
        lock: &SetLock,
    ) -> LocalOutcome {
        // An unlock is never postponed. It could time out, and the lock would stay forever.
        if lock.mode.is_none() {
            if !self.release_local(ino, lock) {
                self.publish(cluster, ino);
            }
            return LocalOutcome::Forward;
        }
        if lock.mode == Some(LockMode::Exclusive) {
            self.return_delegation(cluster, ino, lock.kind);
        }
        match self.attempt(cluster, ino, lock, Some(call)) {
            Attempt::Granted => {
                cluster.cache.delegations.mark_used(ino);
                cluster.policy.on_local_lock(cluster.io.now, ino);
                self.on_granted_locally(cluster.io.now, ino, lock.kind);
                return LocalOutcome::Done(Ok(()));
            }
            Attempt::Blocked if lock.wait == LockWait::Never => {
                return LocalOutcome::Done(Err(Status::WouldBlock));
            }
            Attempt::Blocked if self.cannot_deadlock(lock) => return LocalOutcome::Wait,
            Attempt::Unsettled if !self.is_publishing(ino) => {
                self.settling.entry(ino).or_default().push(call);
                return LocalOutcome::Postponed;
            }
            _ => self.publish(cluster, ino),
        }
        match self.await_published(ino, call) {
            true => LocalOutcome::Postponed,
            false => LocalOutcome::Forward,
        }
    }

    /// Serves `F_GETLK` if this session knows all locks that could conflict.
    pub(crate) fn test(&self, cluster: &Cluster, query: &Query) -> Option<QueryReply> {
        let Query::TestLock { ino, kind, key, range, mode } = *query else { return None };
        if !self.may_grant(cluster, ino, kind, mode.unwrap_or(LockMode::Exclusive))
            || self.has_in_flight(ino)
        {
            return None;
        }
        // One table merges an owner's adjacent locks, as Linux reports them.
        let mut table = self.granted.get(&ino).cloned().unwrap_or_default();
        for lock in self.delegated.table(ino).into_iter().flat_map(LockTable::iter) {
            table.set(lock.owner, lock.range, Some(lock.mode), lock.pid);
        }
        let owner = self.owner(kind, key);
        let found = match mode {
            Some(mode) => table.blockers(owner, range, mode).min_by_key(|lock| lock.range.first),
            None => table.of_owner(owner).iter().find(|lock| lock.range.overlaps(&range)),
        };
        Some(QueryReply::Lock(found.map(|lock| (lock.range, lock.mode, lock.pid))))
    }

    fn may_grant(&self, cluster: &Cluster, ino: InodeId, kind: LockKind, mode: LockMode) -> bool {
        let is_in_doubt = self.in_doubt.range((ino, CallId(0))..=(ino, CallId(u64::MAX))).next();
        let is_writer = cluster.io.config.writeback
            && !cluster.cache.in_flight.is_changing_inode(ino)
            && cluster.has_write_delegation(ino);
        is_in_doubt.is_none()
            && match mode {
                LockMode::Shared => is_writer || self.may_grant_shared(cluster, ino, kind),
                // The lock delegation would keep an exclusive lock from being published.
                LockMode::Exclusive => is_writer && !self.holds_delegation(ino, kind),
            }
    }

    /// `place` is the request's place in the queue, or `None` if it may overtake.
    fn attempt(
        &mut self,
        cluster: &Cluster,
        ino: InodeId,
        lock: &SetLock,
        place: Option<CallId>,
    ) -> Attempt {
        let Some(mode) = lock.mode else { return Attempt::NeedsCluster };
        let owner = self.owner(lock.kind, lock.key);
        if !self.may_grant(cluster, ino, lock.kind, mode) || self.is_crowded(ino) {
            return Attempt::NeedsCluster;
        }
        if self.has_in_flight(ino) {
            return Attempt::Unsettled;
        }
        if self.holds_granted(ino, owner, lock.range) {
            return Attempt::NeedsCluster;
        }
        let blocks = |table: &LockTable| table.blockers(owner, lock.range, mode).next().is_some();
        if self.granted.get(&ino).is_some_and(blocks)
            || self.delegated.table(ino).is_some_and(blocks)
            || place.is_some_and(|call| self.must_queue(ino, call, lock, mode))
        {
            if lock.kind == LockKind::Flock {
                // Linux releases the old lock even if the conversion fails.
                self.release_local(ino, &SetLock { mode: None, ..*lock });
            }
            return Attempt::Blocked;
        }
        if mode == LockMode::Shared && self.delegated.holds_in(ino, owner, lock.range) {
            self.on_changed(ino);
        }
        let published = self.published_count();
        let is_set = self.delegated.set(ino, owner, lock, published);
        if is_set { Attempt::Granted } else { Attempt::NeedsCluster }
    }

    /// Releases the owner's local locks in the range, which needs no lease. Returns false if
    /// splitting a lock might exceed a limit.
    fn release_local(&mut self, ino: InodeId, unlock: &SetLock) -> bool {
        let owner = self.owner(unlock.kind, unlock.key);
        if !self.delegated.holds_in(ino, owner, unlock.range) {
            return true;
        }
        self.on_changed(ino);
        if let Some(table) = self.long_held.get_mut(&ino) {
            table.set(owner, unlock.range, None, 0);
        }
        let published = self.published_count();
        (unlock.range == LockRange::WHOLE || !self.is_crowded(ino))
            && self.delegated.set(ino, owner, unlock, published)
    }

    /// Whether the two tables together are so near a limit that only the cluster can check it. One
    /// request adds at most two locks.
    fn is_crowded(&self, ino: InodeId) -> bool {
        let local = self.delegated.table(ino).map_or(0, LockTable::len);
        let kinds = [LockKind::Flock, LockKind::Fcntl];
        let max = match kinds.into_iter().any(|kind| self.holds_delegation(ino, kind)) {
            true => DELEGATED_LOCKS_MAX,
            false => limits::LOCKS_PER_INODE_MAX,
        };
        self.granted.get(&ino).is_some_and(|table| table.len() + local + 2 > max)
    }

    /// Whether a blocking request must let an earlier one go first, so that readers do not starve a
    /// writer. As at the leader, an owner that has a lock on the file is exempt.
    fn must_queue(&self, ino: InodeId, call: CallId, lock: &SetLock, mode: LockMode) -> bool {
        let owner = self.owner(lock.kind, lock.key);
        let earlier = self.owners_of(ino).flat_map(|other| other.waiting.range(..call));
        let conflicts = |other: SetLock| {
            other.kind == lock.kind
                && other.key != lock.key
                && other.range.overlaps(&lock.range)
                && other.mode.is_some_and(|other| other.excludes(mode))
        };
        lock.wait != LockWait::Never
            && earlier.filter_map(|id| self.requests.get(id)?.next_step()).any(conflicts)
            && !self.holds_granted(ino, owner, LockRange::WHOLE)
            && !self.delegated.holds_in(ino, owner, LockRange::WHOLE)
    }

    /// Whether the request may wait without the leader, which alone can detect a deadlock. An owner
    /// without locks blocks nobody. If another of its threads takes one, the next poll notices.
    pub(super) fn cannot_deadlock(&self, lock: &SetLock) -> bool {
        let owner = self.owner(lock.kind, lock.key);
        let mut tables = self.granted.iter().chain(self.delegated.files()).map(|(_, table)| table);
        lock.kind == LockKind::Flock
            || lock.wait == LockWait::Always
            || self.publishing.is_empty()
                && tables.by_ref().take(SEARCHED_FILES_MAX).all(|it| it.of_owner(owner).is_empty())
                && tables.next().is_none()
    }

    pub(super) fn owners_of(&self, ino: InodeId) -> impl Iterator<Item = &OwnerRequests> {
        let owners = self.owners.range(OwnerKey::first_of(ino)..);
        owners.take_while(move |(key, _)| key.ino == ino).map(|(_, requests)| requests)
    }

    fn has_in_flight(&self, ino: InodeId) -> bool {
        self.in_flight.range(OwnerKey::first_of(ino)..).next().is_some_and(|key| key.ino == ino)
    }

    /// Called when a lock of the file may have become free, or a request is no longer in flight.
    pub(super) fn on_changed(&mut self, ino: InodeId) {
        if self.owners_of(ino).next().is_some() || self.settling.contains_key(&ino) {
            self.changed.insert(ino);
        }
    }

    /// Lets the file's blocked requests try again, oldest first, and then its postponed calls.
    pub(super) fn wake(&mut self, cluster: &mut Cluster, ino: InodeId) {
        let mut waiting: Vec<CallId> = Vec::new();
        if self.local_waits.remove(&ino) || cluster.has_write_delegation(ino) {
            waiting.extend(self.owners_of(ino).flat_map(|owner| &owner.waiting));
            waiting.sort_unstable();
        }
        for id in waiting {
            let attempt = self.retry_locally(cluster, id, Some(id));
            let Some(request) = self.requests.get(&id) else { continue };
            if request.is_due || !request.was_sent && attempt == Attempt::NeedsCluster {
                self.retry(cluster, id);
            } else if !request.was_sent {
                self.local_waits.insert(ino);
            }
        }
        self.events.extend(self.settling.remove(&ino).map(LockEvent::Settled));
    }

    /// Tries to grant a blocked request locally, which ends it.
    pub(super) fn retry_locally(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        place: Option<CallId>,
    ) -> Attempt {
        let request = self.requests.get(&id).filter(|request| request.stage == Stage::Waiting);
        let Some((ino, lock)) = request.and_then(|it| Some((it.owner.ino, it.next_step()?))) else {
            return Attempt::NeedsCluster;
        };
        let attempt = self.attempt(cluster, ino, &lock, place);
        if attempt == Attempt::Granted {
            self.requests[&id].leave_queue(cluster);
            self.end(cluster, id, Ok(()));
        }
        attempt
    }
}
