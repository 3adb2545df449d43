//! FIFO wait queues for file locks (`fcntl` and `flock`). They exist only on the leader:
//! replicating them would cost a log entry per wait, plus cleanup after dead clients.
//!
//! A lock is granted by a log entry, and only in response to a request. When a lock may be free,
//! the leader notifies the first waiters, which then retry. Clients also retry every second. A lost
//! notice or a dead waiter therefore causes only a short delay, a dead waiter never gets a lock
//! or has one revoked, and a new leader can start with empty queues. However, a failover may
//! reorder the waiters.
//!
//! A new request queues behind earlier waiters for at most a second after its lock becomes free.
//! After that second, readers may overtake a waiting writer, as they do immediately on a local file
//! system. A request skips the queue if its owner already holds a lock on the file. Both rules keep
//! fairness from creating deadlocks that a local file system would not have.
//!
//! Lock delegations are recalled by the requests that they are in the way of: exclusive locks,
//! tests for them, and requests for a write delegation. Each retry repeats the recall, so the
//! leader need not track it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::posix::locks::{LockKind, LockMode, LockOwner, LockRange};
use dfs_proto::sparse_maps::remove_member;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::message::Notice;
use dfs_proto::wire::namespace::{LockOutcome, LockWait, Op, OpReply, Query, QueryReply, SetLock};

use crate::namespace::{Command, Namespace, SessionState, WorkItem, owner_of};
use crate::node::io::{Io, ReplyTo};
use crate::node::leader::coherence::caching::revoke;
use crate::node::leader::coherence::leases::Leases;
use crate::node::leader::coherence::silent_holders::Need;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// Maximum number of owners that the search for a deadlock visits.
const DEADLOCK_VISITS_MAX: usize = limits::COMMAND_VISITS_MAX;
/// After the last conflicting lock is released, a request yields to earlier waiters for at most
/// this long. Waiting longer could deadlock, because those waiters may themselves depend on this
/// client.
const QUEUE_WAIT_MAX: Duration = Duration::from_millis(1000);
/// The same waiter is not notified again within this time.
const NOTICE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of waiters in all queues. Further clients are not queued, and only poll.
const WAITERS_MAX: usize = 1 << 14;
/// Maximum number of waiters per inode. Each request is compared with all of them.
const QUEUE_MAX: usize = 1 << 10;

/// A blocked request that its client keeps retrying.
#[derive(Clone, Debug)]
struct Waiter {
    owner: LockOwner,
    range: LockRange,
    mode: LockMode,
    /// Whether the client wants an error if waiting would be a deadlock.
    detects_deadlock: bool,
    /// When the last conflicting lock was released. Earlier waiters may still come first.
    unblocked_since: Option<Time>,
    /// When the client last sent the request.
    last_contact: Time,
    notified: Option<Time>,
}

/// The queues of all inodes.
#[derive(Debug, Default)]
pub(crate) struct LockQueues {
    queues: BTreeMap<InodeId, Vec<Waiter>>,
    /// Index: the inodes on which each owner waits for a lock.
    by_owner: BTreeMap<LockOwner, BTreeSet<InodeId>>,
    count: usize,
    /// Inodes whose locks or queue have changed: their first waiters may have to be notified.
    changed: BTreeSet<InodeId>,
    /// When the lock delegations on each inode were last recalled. Until the request succeeds or
    /// its client stops retrying, no new ones are granted, which would starve it.
    recalled: BTreeMap<InodeId, Time>,
}

/// The decision on a blocking lock request.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Propose,
    Wait,
    Deadlock,
}

impl Waiter {
    fn new(now: Time, owner: LockOwner, lock: &SetLock, mode: LockMode) -> Self {
        Waiter {
            owner,
            range: lock.range,
            mode,
            detects_deadlock: lock.wait == LockWait::UnlessDeadlock,
            unblocked_since: None,
            last_contact: now,
            notified: None,
        }
    }

    /// Whether the two requests cannot both be granted.
    fn excludes(&self, other: &Waiter) -> bool {
        self.owner != other.owner
            && self.owner.kind == other.owner.kind
            && self.mode.excludes(other.mode)
            && self.range.overlaps(&other.range)
    }

    fn is(&self, owner: LockOwner, range: LockRange) -> bool {
        self.owner == owner && self.range == range
    }
}

/// Client requests.
impl LockQueues {
    /// Handles a client's request to set or release a lock. Returns whether the request must go
    /// through the log. On false, this function has already replied.
    pub(crate) fn admit(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        leases: &mut Leases,
        reply_to: ReplyTo,
        session: SessionId,
        ino: InodeId,
        lock: &SetLock,
    ) -> bool {
        let Some(mode) = lock.mode else { return true };
        let owner = owner_of(session, lock);
        let namespace = &metadata.namespace;
        if owner.is_delegation() {
            let is_wanted = self.queues.contains_key(&ino) || self.recalled.contains_key(&ino);
            let may_grant = !is_wanted && namespace.has_room_for_lock_delegation(ino);
            if !may_grant {
                metadata.reply_to_op(io, reply_to, OpReply::Lock(LockOutcome::Refused));
            }
            return may_grant;
        }
        let is_recalling = mode == LockMode::Exclusive
            && self.recall(io, namespace, ino, |holder| holder.kind == lock.kind);
        let is_other = |holder: LockOwner| holder.kind == lock.kind && holder.session != session;
        // The session's own delegation is usually returned by the preceding log entry.
        let must_retry = is_recalling && namespace.lock_delegations(ino).any(is_other);
        let wanted = Wanted { ino, owner, range: lock.range, mode };
        revoke_expired_locks(io, metadata, leases, wanted, lock.wait);
        if must_retry && lock.wait == LockWait::Never {
            metadata.fail(io, reply_to, Status::Busy);
            return false;
        }
        if metadata.namespace.session(session).is_none() || lock.wait == LockWait::Never {
            return true;
        }
        // Recall a write delegation even if the log shows a conflict. Its holder would otherwise
        // let its own waiters overtake this one.
        if metadata.namespace.writer(ino).is_some_and(|writer| writer != session) {
            return true;
        }
        match self.decide(&metadata.namespace, io.now, ino, owner, lock, mode) {
            Decision::Propose => return true,
            Decision::Wait => {
                self.enter(io.now, ino, owner, lock, mode);
                metadata.reply_to_op(io, reply_to, OpReply::Lock(LockOutcome::Refused));
            }
            Decision::Deadlock => {
                // Dequeue this owner, or the other members of the cycle would get a deadlock error
                // too.
                self.leave(ino, owner, lock.range);
                metadata.fail(io, reply_to, Status::Deadlock);
            }
        }
        false
    }

    /// Whether a query must be retried, because it tests for locks that other sessions may have
    /// granted locally.
    pub(crate) fn delays_query(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        leases: &mut Leases,
        session: SessionId,
        query: &Query,
    ) -> bool {
        let Query::TestLock { ino, kind, key, range, mode: Some(mode) } = *query else {
            return false;
        };
        let owner = LockOwner { kind, session, key };
        let namespace = &metadata.namespace;
        let is_other = |holder: LockOwner| holder.kind == kind && holder.session != session;
        let is_delayed = mode == LockMode::Exclusive
            && matches!(
                namespace.test_lock(ino, owner, range, Some(mode)),
                Ok(QueryReply::Lock(None))
            )
            && self.recall(io, namespace, ino, is_other);
        if is_delayed {
            let wanted = Wanted { ino, owner, range, mode };
            revoke_expired_locks(io, metadata, leases, wanted, LockWait::Never);
        }
        is_delayed
    }

    /// Recalls the selected lock delegations on the inode. Returns whether there are any.
    pub(crate) fn recall(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        ino: InodeId,
        is_selected: impl Fn(LockOwner) -> bool,
    ) -> bool {
        let mut is_any = false;
        for holder in namespace.lock_delegations(ino).filter(|holder| is_selected(*holder)) {
            let notice = Notice::LockFree { ino, kind: holder.kind, key: holder.key };
            io.notify_session(holder.session, notice);
            is_any = true;
        }
        self.recalled.extend(is_any.then_some((ino, io.now)));
        is_any
    }

    /// Called when a log entry that sets or releases a lock was applied.
    pub(crate) fn on_applied(
        &mut self,
        now: Time,
        session: SessionId,
        op: &Op,
        result: &Result<OpReply, Status>,
    ) {
        let Op::SetLock { ino, lock } = op else { return };
        let Some(mode) = lock.mode else { return };
        let owner = owner_of(session, lock);
        if mode == LockMode::Exclusive && result.is_ok() {
            self.recalled.remove(ino);
        }
        match result {
            Ok(OpReply::Lock(LockOutcome::Refused)) if lock.wait != LockWait::Never => {
                self.enter(now, *ino, owner, lock, mode)
            }
            _ => self.leave(*ino, owner, lock.range),
        }
        self.on_changed(*ino);
    }

    /// Called when locks of the inode have changed.
    pub(crate) fn on_changed(&mut self, ino: InodeId) {
        if self.queues.contains_key(&ino) {
            self.changed.insert(ino);
        }
    }

    /// Whether another session waits for a lock of the inode.
    pub(crate) fn is_wanted_by_other(&self, session: SessionId, ino: InodeId) -> bool {
        self.queues.get(&ino).into_iter().flatten().any(|waiter| waiter.owner.session != session)
    }

    pub(crate) fn on_session_ended(&mut self, session: SessionId) {
        let inos: Vec<InodeId> = self.queues.keys().copied().collect();
        for ino in inos {
            self.retain(ino, |waiter| waiter.owner.session != session);
        }
    }

    /// Removes the owner's request for that range from the queue.
    pub(crate) fn leave(&mut self, ino: InodeId, owner: LockOwner, range: LockRange) {
        self.retain(ino, |waiter| !waiter.is(owner, range));
    }

    /// Periodic work: drops waiters that stopped retrying, and releases the locks of ended
    /// sessions.
    pub(crate) fn advance(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        let now = io.now;
        self.recalled.retain(|_, at| now.since(*at) < limits::LOCK_WAITER_SILENCE);
        let inos: Vec<InodeId> = self.queues.keys().copied().collect();
        for ino in inos {
            self.retain(ino, |waiter| now.since(waiter.last_contact) < limits::LOCK_WAITER_SILENCE);
            self.changed.insert(ino);
        }
        let is_blocked =
            |session| metadata.namespace.quarantine.blocks(WorkItem::DropLocks(session));
        let ended_session =
            metadata.namespace.sessions_to_unlock().find(|&session| !is_blocked(session));
        if let Some(session) = ended_session {
            let command = Command::DropLocks { session };
            metadata.propose_task(io, LeaderTask::DropLocks(session), command);
        }
    }

    /// Notifies the waiters whose lock may be free.
    pub(crate) fn notify_waiters(&mut self, io: &mut Io, namespace: &Namespace) {
        while let Some(ino) = self.changed.pop_first() {
            for owner in self.take_due(namespace, io.now, ino) {
                let notice = Notice::LockFree { ino, kind: owner.kind, key: owner.key };
                io.notify_session_everywhere(owner.session, &notice);
            }
        }
    }
}

/// A lock that a client requests or tests for.
struct Wanted {
    ino: InodeId,
    owner: LockOwner,
    range: LockRange,
    mode: LockMode,
}

/// Revokes the locks of silent sessions that block the request, once their grace period is over.
/// The revocations come before the request in the log.
fn revoke_expired_locks(
    io: &mut Io,
    metadata: &mut MetadataStore,
    leases: &mut Leases,
    Wanted { ino, owner, range, mode }: Wanted,
    wait: LockWait,
) {
    let namespace = &metadata.namespace;
    let mut losers = BTreeSet::new();
    for held in namespace.lock_blockers(ino, owner, range, mode).map(|lock| lock.owner) {
        let is_delegation = held.is_delegation();
        let is_own_delegation = is_delegation && held.session == owner.session;
        let state = namespace.session(held.session).map(|record| record.state);
        if is_own_delegation || state != Some(SessionState::Expired) {
            continue;
        }

        let may_time_out = is_delegation && wait == LockWait::Never;
        let need = if may_time_out { Need::Inode } else { Need::Lock };
        if leases.arbitrate(io, namespace, held.session, owner.session, need) {
            losers.insert(held.session);
        }
    }

    for session in losers {
        revoke(io, metadata, leases, session, vec![ino]);
    }
}

/// The queues.
impl LockQueues {
    fn decide(
        &self,
        namespace: &Namespace,
        now: Time,
        ino: InodeId,
        owner: LockOwner,
        lock: &SetLock,
        mode: LockMode,
    ) -> Decision {
        let existing =
            self.queues.get(&ino).into_iter().flatten().find(|waiter| waiter.is(owner, lock.range));
        let unblocked_since = existing.and_then(|waiter| waiter.unblocked_since);
        let waiter = Waiter { unblocked_since, ..Waiter::new(now, owner, lock, mode) };
        let is_blocked = namespace.lock_blockers(ino, owner, lock.range, mode).next().is_some();
        // Propose the request if nothing blocks it. Also propose a blocked `flock` conversion:
        // Linux releases the old lock before it waits for the new one, and the log has to record
        // that release.
        if !is_blocked && !self.must_queue(namespace, now, ino, &waiter)
            || lock.kind == LockKind::Flock && namespace.has_lock(ino, owner)
        {
            return Decision::Propose;
        }
        if is_blocked
            && waiter.detects_deadlock
            && lock.kind == LockKind::Fcntl
            && self.would_deadlock(namespace, ino, &waiter)
        {
            return Decision::Deadlock;
        }
        Decision::Wait
    }

    /// Adds the waiter to the end of the queue, unless it is already queued.
    fn enter(&mut self, now: Time, ino: InodeId, owner: LockOwner, lock: &SetLock, mode: LockMode) {
        self.changed.insert(ino);
        let existing = self
            .queues
            .get_mut(&ino)
            .and_then(|queue| queue.iter_mut().find(|waiter| waiter.is(owner, lock.range)));
        if let Some(waiter) = existing {
            (waiter.last_contact, waiter.mode) = (now, mode);
        } else if self.count < WAITERS_MAX
            && self.queues.get(&ino).is_none_or(|queue| queue.len() < QUEUE_MAX)
        {
            self.queues.entry(ino).or_default().push(Waiter::new(now, owner, lock, mode));
            self.by_owner.entry(owner).or_default().insert(ino);
            self.count += 1;
        }
    }

    fn retain(&mut self, ino: InodeId, keep: impl Fn(&Waiter) -> bool) {
        let Some(queue) = self.queues.get_mut(&ino) else { return };
        let before = queue.len();
        let removed: Vec<LockOwner> =
            queue.iter().filter(|waiter| !keep(waiter)).map(|waiter| waiter.owner).collect();
        if removed.is_empty() {
            return;
        }
        queue.retain(keep);
        self.count -= before - queue.len();
        for owner in removed {
            if !queue.iter().any(|waiter| waiter.owner == owner) {
                remove_member(&mut self.by_owner, &owner, &ino);
            }
        }
        if queue.is_empty() {
            self.queues.remove(&ino);
        }
        self.changed.insert(ino);
    }

    /// Whether an earlier waiter must get its lock first. Returns false once the lock has been free
    /// for `QUEUE_WAIT_MAX`. Also returns false if the owner already has locks on the inode,
    /// because the earlier waiter may be waiting for those locks.
    fn must_queue(&self, namespace: &Namespace, now: Time, ino: InodeId, waiter: &Waiter) -> bool {
        let Some(queue) = self.queues.get(&ino) else { return false };
        let earlier = queue.iter().take_while(|other| !other.is(waiter.owner, waiter.range));
        waiter.unblocked_since.is_none_or(|since| now.since(since) < QUEUE_WAIT_MAX)
            && earlier.into_iter().any(|other| other.excludes(waiter))
            && !namespace.has_lock(ino, waiter.owner)
    }

    /// Whether waiting for this lock would be a deadlock: directly or through other waiters, the
    /// owner would wait for itself.
    fn would_deadlock(&self, namespace: &Namespace, ino: InodeId, waiter: &Waiter) -> bool {
        let blockers = |ino: InodeId, waiter: &Waiter| -> Vec<LockOwner> {
            namespace
                .lock_blockers(ino, waiter.owner, waiter.range, waiter.mode)
                .map(|lock| lock.owner)
                .collect()
        };
        let mut to_visit = blockers(ino, waiter);
        let mut visited = BTreeSet::new();
        while let Some(owner) = to_visit.pop() {
            if owner == waiter.owner {
                return true;
            }
            if !visited.insert(owner) || visited.len() > DEADLOCK_VISITS_MAX {
                continue;
            }
            for &ino in self.by_owner.get(&owner).into_iter().flatten() {
                let requests = self
                    .queues
                    .get(&ino)
                    .into_iter()
                    .flatten()
                    .filter(|other| other.owner == owner && other.detects_deadlock);
                to_visit.extend(requests.flat_map(|other| blockers(ino, other)));
            }
        }
        false
    }

    /// Returns the waiters whose lock may be free and that were not notified recently.
    fn take_due(&mut self, namespace: &Namespace, now: Time, ino: InodeId) -> Vec<LockOwner> {
        for waiter in self.queues.get_mut(&ino).into_iter().flatten() {
            let is_blocked = namespace
                .lock_blockers(ino, waiter.owner, waiter.range, waiter.mode)
                .next()
                .is_some();
            waiter.unblocked_since =
                if is_blocked { None } else { waiter.unblocked_since.or(Some(now)) };
        }
        let queue = self.queues.get(&ino).map_or(&[][..], Vec::as_slice);
        let is_due = |waiter: &Waiter| {
            let was_notified = waiter.notified.is_some_and(|at| now.since(at) < NOTICE_INTERVAL);
            !was_notified
                && waiter.unblocked_since.is_some()
                && !self.must_queue(namespace, now, ino, waiter)
        };
        let due: Vec<usize> = (0..queue.len()).filter(|&at| is_due(&queue[at])).collect();
        let Some(queue) = self.queues.get_mut(&ino) else { return Vec::new() };
        due.iter().for_each(|&at| queue[at].notified = Some(now));
        due.iter().map(|&at| queue[at].owner).collect()
    }

    /// Panics if the index or the count does not match the queues.
    pub(crate) fn check_invariants(&self) {
        let mut by_owner: BTreeMap<LockOwner, BTreeSet<InodeId>> = BTreeMap::new();
        for (&ino, queue) in &self.queues {
            assert!(!queue.is_empty(), "an empty queue was not removed");
            queue
                .iter()
                .for_each(|waiter| _ = by_owner.entry(waiter.owner).or_default().insert(ino));
        }
        assert_eq!(by_owner, self.by_owner);
        assert_eq!(self.count, self.queues.values().map(Vec::len).sum::<usize>());
        assert!(self.count <= WAITERS_MAX);
    }
}
