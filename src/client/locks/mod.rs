//! The client side of `flock` and `fcntl` locks: sends lock requests, retries blocked ones, and
//! ensures that no lock is leaked.
//!
//! The cluster records locks in its Raft log, and [`Locks`] keeps a local copy of this session's
//! locks. Each lock owner has at most one request per inode in flight, so the copy changes in the
//! same order as the log. If a request's outcome is unknown, the owner's locks in the cluster are
//! *restored* to match the copy before its next request. Unlocking without holding a lock needs no
//! message.
//!
//! Under a write delegation, the session grants locks locally. When another client wants a lock,
//! the leader recalls the delegation. Before returning the delegation, this session *publishes* its
//! local locks by writing them to the log. Conflicts among its own owners are resolved [`local`]ly.
//! Sessions that only take [`shared`] locks can all have a delegation for those.

mod delegated;
mod demand;
mod local;
mod shared;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::limits;
use dfs_proto::posix::locks::LOCK_DELEGATION_KEY;
use dfs_proto::posix::locks::{LockKind, LockMode, LockOwner, LockRange, LockTable};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{LockOutcome, LockWait, Op, OpReply, Query, SetLock};

use self::delegated::LocalLocks;
use self::demand::Demand;
use crate::cluster::Cluster;
use crate::ids::CallId;
use crate::io::Timer;
use crate::lru::Lru;
use crate::requests::{RequestPurpose, Target};

/// A lock owner on one inode. `key` is the caller's ID for the owning process or open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OwnerKey {
    pub(crate) ino: InodeId,
    pub(crate) kind: LockKind,
    pub(crate) key: u64,
}

impl OwnerKey {
    /// The lowest key that an owner on this inode can have.
    fn first_of(ino: InodeId) -> Self {
        OwnerKey { ino, kind: LockKind::Flock, key: 0 }
    }
}

/// Sets a range to a lock mode; `None` unlocks it.
type LockStep = (LockRange, Option<LockMode>);

/// How a lock call continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalOutcome {
    Done(Result<(), Status>),
    /// The call must start again when a [`LockEvent`] lists it.
    Postponed,
    /// The call waits for another owner of this session, without telling the cluster.
    Wait,
    /// The call goes to the cluster.
    Forward,
}

/// The result of trying to grant a lock locally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Granted,
    Blocked,
    /// Requests on the file are in flight.
    Unsettled,
    NeedsCluster,
}

/// An event for the layer above.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LockEvent {
    /// The result of a call.
    Completed(CallId, Result<(), Status>),
    /// The log contains all locks of the file, so these calls can continue.
    Published(InodeId, Vec<CallId>),
    /// A request that these calls were waiting for has been answered.
    Settled(Vec<CallId>),
}

/// The requests of one owner on one inode.
#[derive(Debug, Default)]
struct OwnerRequests {
    /// The request in flight.
    in_flight: Option<CallId>,
    queue: VecDeque<CallId>,
    /// Requests blocked by a conflicting lock.
    waiting: BTreeSet<CallId>,
}

/// The state of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waits for other requests of the same owner.
    Queued,
    /// In flight to the cluster.
    InFlight,
    /// Blocked by a conflicting lock. The request is retried when the lock may be free, or after a
    /// polling interval.
    Waiting,
}

/// A lock request. It usually has one step, and several if it publishes or restores locks.
#[derive(Debug)]
struct LockRequest {
    owner: OwnerKey,
    pid: u32,
    wait: LockWait,
    /// The remaining steps, in order.
    steps: VecDeque<LockStep>,
    stage: Stage,
    /// A call with the same ID is waiting for the result.
    has_caller: bool,
    /// The caller has been interrupted.
    interrupted: bool,
    /// An earlier attempt got no reply and may have been executed.
    in_doubt: bool,
    /// The request publishes or restores locks, and is repeated until the log contains those locks.
    must_succeed: bool,
    /// The request restores the recorded locks in the range of its first step. Its steps are
    /// computed when it is sent, because the owner's other requests may change those locks until
    /// then.
    restores: bool,
    /// The request has been sent, so the leader may have it in a wait queue.
    was_sent: bool,
    /// The blocked request is resent as soon as the file's locks are published.
    is_due: bool,
}

/// The locks of one session.
#[derive(Default)]
pub(crate) struct Locks {
    session: SessionId,
    /// Locks currently granted by the cluster.
    granted: BTreeMap<InodeId, LockTable>,
    /// Number of locks in `granted`.
    granted_count: u64,
    /// Locks granted locally and not yet published.
    delegated: LocalLocks,
    /// Files whose locks are being published: the requests that do so, and the calls that wait for
    /// them.
    publishing: BTreeMap<InodeId, (BTreeSet<CallId>, Vec<CallId>)>,
    /// The files with recent shared locks, including all that have an active lock delegation.
    shared: Lru<(InodeId, LockKind), Demand>,
    /// Lock delegations to unlock once their file's locks are published.
    returning: BTreeSet<(InodeId, LockKind)>,
    /// The locks under lock delegations that have been held since before the last renewal.
    long_held: BTreeMap<InodeId, LockTable>,
    requests: BTreeMap<CallId, LockRequest>,
    owners: BTreeMap<OwnerKey, OwnerRequests>,
    /// Index of the `owners` that have a request in flight.
    in_flight: BTreeSet<OwnerKey>,
    /// Blocked requests that the cluster may have granted, or may yet grant unasked.
    in_doubt: BTreeSet<(InodeId, CallId)>,
    /// Calls that wait until no request on the file is in flight.
    settling: BTreeMap<InodeId, Vec<CallId>>,
    /// Files that may have blocked requests for which the leader will send no notice.
    local_waits: BTreeSet<InodeId>,
    /// Files whose blocked requests and postponed calls must try again.
    changed: BTreeSet<InodeId>,
    /// Number of blocking requests, in any state.
    waits: usize,
    /// The number of requests without a caller.
    background_requests: usize,
    events: VecDeque<LockEvent>,
}

impl LockRequest {
    fn new(owner: OwnerKey, pid: u32, wait: LockWait, steps: VecDeque<LockStep>) -> Self {
        LockRequest {
            owner,
            pid,
            wait,
            steps,
            stage: Stage::Queued,
            has_caller: false,
            interrupted: false,
            in_doubt: false,
            must_succeed: false,
            restores: false,
            was_sent: false,
            is_due: false,
        }
    }

    fn next_step(&self) -> Option<SetLock> {
        let &(range, mode) = self.steps.front()?;
        let OwnerKey { kind, key, .. } = self.owner;
        Some(SetLock { kind, key, range, mode, wait: self.wait, pid: self.pid })
    }

    /// Removes the request from the leader's wait queue.
    fn leave_queue(&self, cluster: &mut Cluster) {
        let Some(&(range, _)) = self.steps.front().filter(|_| self.was_sent) else { return };
        let OwnerKey { ino, kind, key } = self.owner;
        let query = Request::Query(Query::LeaveLockQueue { ino, kind, key, range });
        cluster.send_briefly(query, Target::Leader, RequestPurpose::Ignored);
    }

    /// Whether the request is repeated until it succeeds: it releases, publishes or restores locks.
    fn is_persistent(&self) -> bool {
        self.must_succeed || self.steps.front().is_some_and(|(_, mode)| mode.is_none())
    }

    fn may_wait(&self) -> bool {
        self.wait != LockWait::Never
    }
}

impl Locks {
    pub(crate) fn new(session: SessionId) -> Self {
        Locks { session, ..Locks::default() }
    }

    /// Wakes the requests that can continue, and returns the next queued event.
    pub(crate) fn poll(&mut self, cluster: &mut Cluster) -> Option<LockEvent> {
        while let Some(ino) = self.changed.pop_first() {
            self.wake(cluster, ino);
        }
        self.events.pop_front()
    }

    /// The number of requests that continue without a caller.
    pub(crate) fn background_requests(&self) -> usize {
        self.background_requests
    }

    /// Whether the owner holds a lock on the inode.
    ///
    /// While the inode's locks are being published, this returns true for every owner. Those locks
    /// are temporarily in neither table, and their owners must still learn of the loss if the
    /// session ends.
    pub(crate) fn holds(&self, ino: InodeId, kind: LockKind, key: u64) -> bool {
        let owner = self.owner(kind, key);
        let whole = LockRange::WHOLE;
        self.holds_granted(ino, owner, whole)
            || self.delegated.holds_in(ino, owner, whole)
            || self.is_publishing(ino)
    }

    fn holds_granted(&self, ino: InodeId, owner: LockOwner, range: LockRange) -> bool {
        self.granted.get(&ino).is_some_and(|table| table.holds_in(owner, range))
    }

    fn owner(&self, kind: LockKind, key: u64) -> LockOwner {
        LockOwner { kind, session: self.session, key }
    }

    /// The number of locks of this session that the log contains, or may contain soon.
    fn published_count(&self) -> u64 {
        let requested: usize = self.requests.values().map(|request| request.steps.len()).sum();
        self.granted_count + requested as u64
    }

    // --- locally granted locks

    /// Whether this session has locks on the file.
    pub(crate) fn has_any(&self, ino: InodeId) -> bool {
        self.granted.contains_key(&ino) || self.has_unpublished(ino)
    }

    /// Whether the file has locks that are not in the log yet.
    pub(crate) fn has_unpublished(&self, ino: InodeId) -> bool {
        self.delegated.has_any(ino) || self.is_publishing(ino)
    }

    fn is_publishing(&self, ino: InodeId) -> bool {
        self.publishing.contains_key(&ino)
    }

    /// Publishes the file's local locks in the log, retrying indefinitely.
    pub(crate) fn publish(&mut self, cluster: &mut Cluster, ino: InodeId) {
        if self.is_publishing(ino) {
            return;
        }
        self.long_held.remove(&ino);
        let mut owners: BTreeMap<(LockKind, u64), (u32, VecDeque<LockStep>)> = BTreeMap::new();
        for lock in self.delegated.take(ino).iter() {
            let (_, steps) = owners
                .entry((lock.owner.kind, lock.owner.key))
                .or_insert((lock.pid, VecDeque::new()));
            steps.push_back((lock.range, Some(lock.mode)));
        }
        let mut requests = BTreeSet::new();
        for ((kind, key), (pid, steps)) in owners {
            let id = cluster.io.next_id();
            let request =
                LockRequest::new(OwnerKey { ino, kind, key }, pid, LockWait::Never, steps);
            self.add(cluster, id, LockRequest { must_succeed: true, ..request }, Time::NEVER);
            requests.insert(id);
        }
        if !requests.is_empty() {
            self.publishing.insert(ino, (requests, Vec::new()));
        }
        // After a recall, local waiters must join the leader's queue before other sessions do.
        self.on_changed(ino);
    }

    /// Makes the call wait until all locks of the file are published. Returns false if nothing is
    /// being published.
    pub(crate) fn await_published(&mut self, ino: InodeId, call: CallId) -> bool {
        let Some((_, waiting)) = self.publishing.get_mut(&ino) else { return false };
        waiting.push(call);
        true
    }

    /// Called when a request that publishes the locks of one owner has finished, successfully or
    /// not.
    fn on_published(&mut self, cluster: &mut Cluster, ino: InodeId, request: CallId) {
        let Some((requests, _)) = self.publishing.get_mut(&ino) else { return };
        requests.remove(&request);
        if requests.is_empty()
            && let Some((_, waiting)) = self.publishing.remove(&ino)
        {
            self.finish_returns(cluster, ino);
            self.events.push_back(LockEvent::Published(ino, waiting));
        }
    }

    // --- locks granted by the cluster

    /// Sends a call's lock request to the cluster, or lets it wait locally, as `route` says.
    /// Returns the result immediately if no message is needed.
    pub(crate) fn begin(
        &mut self,
        cluster: &mut Cluster,
        call: CallId,
        ino: InodeId,
        lock: &SetLock,
        route: LocalOutcome,
    ) -> Option<Result<(), Status>> {
        let owner = self.owner(lock.kind, lock.key);
        if lock.mode.is_none()
            && !self.holds_granted(ino, owner, lock.range)
            && !self.is_publishing(ino)
        {
            // There is nothing to unlock. The owner's pending lock requests are treated as coming
            // after this unlock.
            return Some(Ok(()));
        }
        let wait = if lock.mode.is_some() { lock.wait } else { LockWait::Never };
        // Count local locks too. Otherwise the cluster's limit could be reached before they are
        // published, and they would be lost.
        let is_full = lock.mode.is_some()
            && self.published_count() + self.delegated.count() >= limits::LOCKS_PER_SESSION_MAX;
        if is_full || wait != LockWait::Never && self.waits >= limits::CLIENT_LOCK_WAITS_MAX {
            return Some(Err(Status::NoLocks));
        }
        let steps = VecDeque::from([(lock.range, lock.mode)]);
        let owner_key = OwnerKey { ino, kind: lock.kind, key: lock.key };
        let request = LockRequest::new(owner_key, lock.pid, wait, steps);
        let request = LockRequest { has_caller: true, ..request };
        if route == LocalOutcome::Wait {
            self.insert(call, LockRequest { stage: Stage::Waiting, ..request });
            self.owners.entry(owner_key).or_default().waiting.insert(call);
            self.wait_locally(cluster, ino, call);
            return None;
        }
        let deadline = if request.may_wait() { Time::NEVER } else { cluster.io.op_deadline() };
        self.add(cluster, call, request, deadline);
        None
    }

    fn add(&mut self, cluster: &mut Cluster, id: CallId, request: LockRequest, deadline: Time) {
        let owner = request.owner;
        self.insert(id, request);
        if deadline != Time::NEVER {
            cluster.io.arm(deadline, Timer::Lock(id));
        }
        self.owners.entry(owner).or_default().queue.push_back(id);
        self.advance_owner(cluster, owner);
    }

    fn insert(&mut self, id: CallId, request: LockRequest) {
        self.waits += usize::from(request.may_wait());
        self.background_requests += usize::from(!request.has_caller);
        self.requests.insert(id, request);
    }

    /// Sends the owner's next request unless one is in flight.
    fn advance_owner(&mut self, cluster: &mut Cluster, owner_key: OwnerKey) {
        let Some(owner) = self.owners.get_mut(&owner_key).filter(|owner| owner.in_flight.is_none())
        else {
            return;
        };
        let Some(id) = owner.queue.pop_front() else {
            if owner.waiting.is_empty() {
                self.owners.remove(&owner_key);
            }
            self.in_flight.remove(&owner_key);
            return;
        };
        owner.in_flight = Some(id);
        self.in_flight.insert(owner_key);
        self.plan_restoration(id);
        self.send(cluster, id);
    }

    /// Determines the steps of a request that restores locks. Does nothing for other requests.
    fn plan_restoration(&mut self, id: CallId) {
        let Some(request) = self.requests.get_mut(&id).filter(|request| request.restores) else {
            return;
        };
        let Some(&(range, _)) = request.steps.front() else { return };
        let OwnerKey { ino, kind, key } = request.owner;
        let owner = LockOwner { kind, session: self.session, key };
        if let Some(table) = self.granted.get(&ino) {
            request.steps = table.pieces(owner, range).into();
        }
    }

    fn send(&mut self, cluster: &mut Cluster, id: CallId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let Some(lock) = request.next_step() else { return };
        (request.stage, request.was_sent) = (Stage::InFlight, true);
        let ino = request.owner.ino;
        cluster.io.disarm(Timer::Lock(id));
        cluster.send_op(Op::SetLock { ino, lock }, RequestPurpose::Lock(id));
    }

    pub(crate) fn on_reply(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<Response, Status>,
        is_first_attempt: bool,
    ) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let Some(&(range, mode)) = request.steps.front() else { return };
        let OwnerKey { ino, kind, key } = request.owner;
        let pid = request.pid;
        let owner = LockOwner { kind, session: self.session, key };
        match result {
            Ok(Response::OpReply { replied: OpReply::Lock(LockOutcome::Refused), .. }) => {
                let interrupted = request.interrupted;
                let may_wait = request.may_wait();
                // The log has no record of this refusal, so a delayed attempt may still succeed.
                request.in_doubt |= (may_wait || key == LOCK_DELEGATION_KEY) && !is_first_attempt;
                if kind == LockKind::Flock {
                    // When the cluster refuses to convert a flock, it also releases the owner's old
                    // lock, as Linux does. Update the local copy to match.
                    self.set_granted(ino, owner, LockRange::WHOLE, None, 0);
                }
                match (interrupted, may_wait) {
                    (true, _) => self.end(cluster, id, Err(Status::Interrupted)),
                    (_, false) => self.end(cluster, id, Err(Status::WouldBlock)),
                    _ => self.wait(cluster, id),
                }
            }
            // The interrupted caller is gone and does not know that it got the lock, so the lock
            // must be released.
            Ok(_) if request.interrupted && !request.has_caller => {
                request.in_doubt = true;
                self.end(cluster, id, Err(Status::Interrupted));
            }
            Ok(_) => {
                request.steps.pop_front();
                request.in_doubt = false;
                let is_done = request.steps.is_empty();
                let held = self.granted.get(&ino).map_or(&[][..], |table| table.of_owner(owner));
                let releases_shared = mode.is_none()
                    && request.has_caller
                    && held
                        .iter()
                        .any(|it| it.mode == LockMode::Shared && it.range.overlaps(&range));
                self.set_granted(ino, owner, range, mode, pid);
                if releases_shared {
                    self.on_shared_released(cluster, ino, kind);
                }
                if is_done { self.end(cluster, id, Ok(())) } else { self.send(cluster, id) }
            }
            Err(
                status @ (Status::TimedOut
                | Status::Unavailable
                | Status::Busy
                | Status::TooOld
                | Status::SilentWriter),
            ) => self.on_unknown_outcome(cluster, id, status),
            // Other sessions have filled the file's table. The lock delegation protects the locks
            // until there is room to publish them.
            Err(Status::NoLocks) if self.is_publishing(ino) && self.holds_delegation(ino, kind) => {
                self.on_unknown_outcome(cluster, id, Status::NoLocks)
            }
            Err(status) => {
                if status == Status::Stale
                    && let Some(table) = self.granted.remove(&ino)
                {
                    self.granted_count -= table.len() as u64;
                }
                self.end(cluster, id, Err(status));
            }
        }
    }

    /// Called when the outcome of a step is unknown.
    fn on_unknown_outcome(&mut self, cluster: &mut Cluster, id: CallId, status: Status) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        // With `Unavailable`, no attempt can have been executed.
        request.in_doubt |= status != Status::Unavailable;
        if request.is_persistent() {
            // The caller gets the error. The step is repeated without the caller, and the owner's
            // later requests wait for it.
            self.complete_call(id, Err(status));
            let at = cluster.now() + limits::LOCK_POLL;
            return cluster.io.arm(at, Timer::Lock(id));
        }
        match (request.interrupted, request.may_wait()) {
            (false, true) => self.wait(cluster, id),
            (true, _) => self.end(cluster, id, Err(Status::Interrupted)),
            _ => self.end(cluster, id, Err(status)),
        }
    }

    fn wait(&mut self, cluster: &mut Cluster, id: CallId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.stage = Stage::Waiting;
        let owner_key = request.owner;
        self.in_doubt.extend(request.in_doubt.then_some((owner_key.ino, id)));
        if let Some(owner) = self.owners.get_mut(&owner_key) {
            owner.in_flight = None;
            owner.waiting.insert(id);
        }
        let at = cluster.now() + limits::LOCK_POLL;
        cluster.io.arm(at, Timer::Lock(id));
        self.advance_owner(cluster, owner_key);
        self.on_changed(owner_key.ino);
    }

    fn wait_locally(&mut self, cluster: &mut Cluster, ino: InodeId, id: CallId) {
        self.local_waits.insert(ino);
        let at = cluster.now() + limits::LOCK_POLL;
        cluster.io.arm(at, Timer::Lock(id));
    }

    /// Called when the leader reports that the lock may be free for this owner, or recalls a lock
    /// delegation.
    pub(crate) fn on_free(&mut self, cluster: &mut Cluster, owner_key: OwnerKey) {
        if owner_key.key == LOCK_DELEGATION_KEY {
            return self.on_recall(cluster, owner_key.ino, owner_key.kind);
        }
        let waiting =
            self.owners.get(&owner_key).map(|owner| owner.waiting.clone()).unwrap_or_default();
        for id in waiting {
            self.retry(cluster, id);
        }
    }

    fn retry(&mut self, cluster: &mut Cluster, id: CallId) {
        // Overtaking at the next poll keeps the queue from causing a deadlock.
        let attempt = self.retry_locally(cluster, id, None);
        let Some(request) = self.requests.get(&id) else { return };
        let owner_key = request.owner;
        let stays_local = !request.was_sent
            && attempt != Attempt::NeedsCluster
            && request.next_step().is_some_and(|lock| self.cannot_deadlock(&lock));
        if !stays_local {
            self.publish(cluster, owner_key.ino);
        }
        let is_publishing = self.is_publishing(owner_key.ino);
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.is_due = is_publishing;
        if stays_local || is_publishing {
            return self.wait_locally(cluster, owner_key.ino, id);
        }
        request.stage = Stage::Queued;
        cluster.io.disarm(Timer::Lock(id));
        let Some(owner) = self.owners.get_mut(&owner_key) else { return };
        owner.waiting.remove(&id);
        owner.queue.push_back(id);
        self.advance_owner(cluster, owner_key);
    }

    pub(crate) fn on_timer(&mut self, cluster: &mut Cluster, id: CallId) {
        let Some(request) = self.requests.get(&id) else { return };
        match request.stage {
            Stage::Waiting => self.retry(cluster, id),
            Stage::Queued if !request.is_persistent() => {
                self.end(cluster, id, Err(Status::TimedOut))
            }
            Stage::Queued => self.complete_call(id, Err(Status::TimedOut)),
            Stage::InFlight if request.is_persistent() => self.send(cluster, id),
            Stage::InFlight if request.interrupted => {
                self.complete_call(id, Err(Status::Interrupted))
            }
            Stage::InFlight => {}
        }
    }

    /// Interrupts a request. The caller normally gets `Interrupted`. If the request is in flight
    /// and its reply arrives within `LOCK_INTERRUPT_GRACE`, the caller may get the lock instead.
    pub(crate) fn interrupt(&mut self, cluster: &mut Cluster, id: CallId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let was_interrupted = std::mem::replace(&mut request.interrupted, true);
        match request.stage {
            // The mount keeps reporting a pending signal until the call completes. The grace period
            // starts at the first report.
            Stage::InFlight if was_interrupted => {}
            // The outcome usually arrives in a moment. If it does not, the caller gets
            // `Interrupted`, and a lock that is granted after all is released.
            Stage::InFlight => {
                let at = cluster.now() + limits::LOCK_INTERRUPT_GRACE;
                cluster.io.arm(at, Timer::Lock(id));
            }
            Stage::Queued | Stage::Waiting => self.end(cluster, id, Err(Status::Interrupted)),
        }
    }

    /// Stops the caller's wait, unless it has asked to wait for the lock. An unlock continues in
    /// the background, and a lock that is granted after all is released.
    pub(crate) fn time_out(&mut self, cluster: &mut Cluster, id: CallId) {
        let Some(request) = self.requests.get(&id).filter(|it| !it.may_wait()) else { return };
        let is_persistent = request.is_persistent();

        self.complete_call(id, Err(Status::TimedOut));
        if !is_persistent {
            self.interrupt(cluster, id);
        }
    }

    /// Delivers the result to the caller, while the request may continue.
    fn complete_call(&mut self, id: CallId, result: Result<(), Status>) {
        if let Some(request) = self.requests.get_mut(&id).filter(|request| request.has_caller) {
            request.has_caller = false;
            self.background_requests += 1;
            self.events.push_back(LockEvent::Completed(id, result));
        }
    }

    /// Finishes a request and removes it from all queues. If its outcome is unknown, restores the
    /// owner's previous locks.
    fn end(&mut self, cluster: &mut Cluster, id: CallId, result: Result<(), Status>) {
        self.complete_call(id, result);
        let Some(request) = self.requests.remove(&id) else { return };
        self.background_requests -= 1;
        self.waits -= usize::from(request.may_wait());
        cluster.io.disarm(Timer::Lock(id));
        let ino = request.owner.ino;
        self.in_doubt.remove(&(ino, id));
        if let Some(owner) = self.owners.get_mut(&request.owner) {
            owner.in_flight = owner.in_flight.filter(|&in_flight| in_flight != id);
            owner.queue.retain(|&queued| queued != id);
            owner.waiting.remove(&id);
        }
        if request.owner.key == LOCK_DELEGATION_KEY {
            self.on_delegation_settled(ino, request.owner.kind);
        }
        self.on_published(cluster, ino, id);
        if let Some(&(range, _)) = request.steps.front() {
            if request.may_wait() && result == Err(Status::Interrupted) {
                request.leave_queue(cluster);
            }
            if request.in_doubt && cluster.io.is_ready() {
                let id = cluster.io.next_id();
                let pid = request.pid;
                let steps = VecDeque::from([(range, None)]);
                let restoring = LockRequest::new(request.owner, pid, LockWait::Never, steps);
                self.insert(id, LockRequest { must_succeed: true, restores: true, ..restoring });
                // Restore the locks before any other request of the owner runs.
                self.owners.entry(request.owner).or_default().queue.push_front(id);
            }
        }
        self.advance_owner(cluster, request.owner);
        if self.owners_of(ino).next().is_none() {
            self.local_waits.remove(&ino);
        }
        self.on_changed(ino);
    }

    /// Called when the session has ended. Drops all requests. The record of granted locks stays,
    /// because their owners must still learn that the locks are lost.
    pub(crate) fn end_session(&mut self, cluster: &mut Cluster) {
        for id in std::mem::take(&mut self.requests).into_keys() {
            cluster.io.disarm(Timer::Lock(id));
        }
        self.owners.clear();
        self.in_flight.clear();
        self.in_doubt.clear();
        self.settling.clear();
        self.changed.clear();
        self.long_held.clear();
        self.events.clear();
        self.waits = 0;
        self.background_requests = 0;
    }

    fn set_granted(
        &mut self,
        ino: InodeId,
        owner: LockOwner,
        range: LockRange,
        mode: Option<LockMode>,
        pid: u32,
    ) {
        let table = self.granted.entry(ino).or_default();
        let before = table.len() as u64;
        table.set(owner, range, mode, pid);
        self.granted_count = self.granted_count - before + table.len() as u64;
        if table.is_empty() {
            self.granted.remove(&ino);
        }
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.waits <= limits::CLIENT_LOCK_WAITS_MAX);
        assert!(self.granted.values().all(|table| !table.is_empty() && table.is_well_formed()));
        let count = self.granted.values().map(|table| table.len() as u64).sum::<u64>();
        assert_eq!(self.granted_count, count);
        self.delegated.check_invariants();
        self.shared.check_invariants();
        assert!(self.returning.iter().all(|(ino, _)| self.is_publishing(*ino)));
        let in_flight = self.owners.iter().filter(|(_, owner)| owner.in_flight.is_some());
        assert!(in_flight.map(|(key, _)| key).eq(&self.in_flight));
        assert!(self.in_doubt.iter().all(|(_, id)| self.requests.contains_key(id)));
        let publishes = |(ino, (requests, _)): (&InodeId, &(BTreeSet<CallId>, Vec<CallId>))| {
            !requests.is_empty() && !self.delegated.has_any(*ino)
        };
        assert!(self.publishing.iter().all(publishes));
        let background_requests =
            self.requests.values().filter(|request| !request.has_caller).count();
        assert_eq!(self.background_requests, background_requests);
    }
}
