//! The leader's admission queue, where client operations wait until they can be proposed to Raft.
//!
//! An operation may wait for:
//!
//! - other pending operations whose *lock set* (the directory entries and inodes that an operation
//!   needs) overlaps its own;
//! - sessions that have not yet *reclaimed* their delegations, that is, reported them to a new
//!   leader;
//! - the end of a reader's [hold](super::holds);
//! - recalls of conflicting delegations.
//!
//! This module holds only the unreplicated bookkeeping; the `admission` module makes the decisions.
//!
//! Operations and blocked reads have separate queues, and a client may have 1,024 requests in each.
//! Once a queue is half full, the limit drops to four per client, which leaves room for every
//! client.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::limits;
use dfs_proto::sparse_maps::decrement;
use dfs_proto::time::Time;
use dfs_proto::types::{Delegation, InodeId, Name, RequestNumber, SessionId};
use dfs_proto::wire::message::Recall;
use dfs_proto::wire::namespace::{Op, Query};
use dfs_proto::wire::pipelining::Dependency;

use super::holds::Holds;
use super::lock_set::{EntryKey, LockSet};
use super::recalls::{OpId, PendingRecall, Recalls, Waiter};
use super::reclaims::PendingReclaims;
use super::silent_holders::RETRY_GAP;
use super::subtrees::SubtreeOps;
use crate::namespace::Command;
use crate::node::io::ReplyTo;
use crate::node::leader::IfDelegated;

/// A path counts as long above this size in memory. The longest paths take a megabyte.
const SHORT_PATH_BYTES_MAX: usize = 1 << 10;
/// Once this many reads are waiting, reads with long paths are rejected.
const LONG_PATHS_MAX: usize = 32;

/// An operation that has arrived but has not been applied yet.
#[derive(Debug)]
pub(crate) struct PendingOp {
    pub reply_to: ReplyTo,
    /// The command to propose. `None` once the operation is in the log.
    pub command: Option<Command>,
    /// Is put back into the command when that is proposed.
    pub dependency: Option<Dependency>,
    /// Length of the command in bytes; 0 once the operation is in the log.
    length: usize,
    names: Vec<EntryKey>,
    /// `None` until the operation heads the queues of all its directory entries, and while it waits
    /// for another session's write delegation request.
    pub lock_set: Option<LockSet>,
    /// Directory entries that other sessions have invalidated for this operation. Those sessions
    /// keep their delegation on the directory, so without this list the same entries would be
    /// recalled again.
    pub invalidated: BTreeSet<(SessionId, Recall)>,
    /// The session whose reclaim the operation is waiting for.
    awaited: Option<SessionId>,
    /// Whether the operation has waited for a hold.
    was_delayed: bool,
}

impl PendingOp {
    /// The requested operation; `None` after it was proposed.
    pub(crate) fn requested(&self) -> Option<&Op> {
        match &self.command {
            Some(Command::Request { op, .. }) => Some(op),
            _ => None,
        }
    }

    /// Whether it has had to wait for a recall of the directory, or of one of its entries.
    pub(crate) fn has_recalled(&self, directory: InodeId) -> bool {
        self.invalidated.iter().any(|(_, item)| {
            let (Recall::Inode { ino, .. } | Recall::Name { directory: ino, .. }) = *item;
            ino == directory
        })
    }
}

/// A query that waits for other sessions to commit their writes: either a `Sync`, or a query about
/// an inode that is write-delegated to another session.
#[derive(Debug)]
pub(crate) struct BlockedRead {
    pub reply_to: ReplyTo,
    pub session: SessionId,
    pub query: Query,
    pub if_delegated: IfDelegated,
    pub since: Time,
}

/// Pending operations and blocked reads, indexed by the reason they wait.
#[derive(Debug, Default)]
pub(crate) struct AdmissionQueue {
    pub recalls: Recalls,
    pub holds: Holds,
    ops: BTreeMap<OpId, PendingOp>,
    /// The sum of `length` over all operations.
    bytes: usize,
    /// A FIFO queue of operations per directory entry.
    names: BTreeMap<EntryKey, VecDeque<OpId>>,
    /// For each inode, the pending operations that change it: the session of each, and what it lets
    /// other sessions keep.
    changing: BTreeMap<InodeId, Vec<(SessionId, Delegation)>>,
    /// Pending write delegation requests. Conflicting operations of other sessions wait for the
    /// outcome.
    acquiring: BTreeMap<InodeId, OpId>,
    waiting_for_acquire: BTreeMap<InodeId, Vec<OpId>>,
    blocked_reads: BTreeMap<u64, BlockedRead>,
    /// Number of blocked reads per session.
    reads_by_session: BTreeMap<SessionId, usize>,
    pending_reclaims: PendingReclaims,
    /// Operations that wait for a session's reclaim.
    waiting_for_reclaims: BTreeSet<(SessionId, OpId)>,
    /// Operations that arrived before the log of earlier terms was applied.
    waiting_for_log: BTreeSet<OpId>,
    pub subtrees: SubtreeOps,
    /// Operations that wait until no write delegation reserves space in these quotas.
    pub awaited_quotas: BTreeMap<OpId, BTreeSet<InodeId>>,
    /// Operations and reads that may be able to continue.
    ready: VecDeque<Waiter>,
}

/// Operations.
impl AdmissionQueue {
    /// Number of blocked reads and pending operations, including those in the log.
    pub(crate) fn len(&self) -> usize {
        self.ops.len() + self.blocked_reads.len()
    }

    /// Whether the session may queue an operation of `length` bytes, given a total budget of
    /// `bytes_max`. Visits at most `limits::SESSION_WINDOW` operations.
    pub(crate) fn admits(&self, session: SessionId, length: usize, bytes_max: usize) -> bool {
        let session_ops =
            self.ops.range(OpId::all_of(session)).take(limits::SESSION_WINDOW as usize);
        let (session_count, session_bytes) =
            session_ops.fold((0, length), |(count, bytes), (_, op)| (count + 1, bytes + op.length));
        let has_space = session_bytes <= limits::ADMISSION_SESSION_BYTES_MIN
            || session_bytes <= bytes_max / 2 && self.bytes + length <= bytes_max;
        has_space && is_within_share(self.ops.len(), session_count)
    }

    pub(crate) fn op(&mut self, id: OpId) -> Option<&mut PendingOp> {
        self.ops.get_mut(&id)
    }

    pub(crate) fn get(&self, id: OpId) -> Option<&PendingOp> {
        self.ops.get(&id)
    }

    /// Replaces the inodes in a request for write delegations. Returns false if all are the
    /// placeholder `InodeId(0)`.
    pub(crate) fn replace_acquired(&mut self, id: OpId, wanted: Vec<InodeId>) -> bool {
        let is_any_left = wanted.iter().any(|ino| *ino != InodeId(0));
        if let Some(PendingOp { command: Some(Command::Request { op, .. }), .. }) =
            self.ops.get_mut(&id)
            && let Op::AcquireWrites(inos) = op
        {
            *inos = wanted;
        }
        is_any_left
    }

    /// Queues an operation for each of its directory entries. `length` is the command's encoded
    /// size.
    pub(crate) fn add_op(
        &mut self,
        id: OpId,
        reply_to: ReplyTo,
        command: Command,
        length: usize,
        names: Vec<EntryKey>,
    ) -> &mut PendingOp {
        for name in &names {
            self.names.entry(name.clone()).or_default().push_back(id);
        }
        let op = PendingOp {
            reply_to,
            command: Some(command),
            dependency: None,
            length,
            names,
            lock_set: None,
            invalidated: BTreeSet::new(),
            awaited: None,
            was_delayed: false,
        };
        self.bytes += length;
        let Entry::Vacant(entry) = self.ops.entry(id) else {
            panic!("the operation was already queued")
        };
        entry.insert(op)
    }

    /// Takes the command of an operation that is being proposed.
    pub(crate) fn take_command(&mut self, id: OpId) -> Option<Command> {
        let op = self.ops.get_mut(&id)?;
        self.bytes -= std::mem::take(&mut op.length);
        op.command.take()
    }

    /// Restores the command of a proposed operation that needs more log entries. Does nothing if
    /// the operation was removed or already has its command.
    pub(crate) fn put_back(&mut self, id: OpId, reply_to: Option<ReplyTo>, command: &Command) {
        let Some(op) = self.ops.get_mut(&id).filter(|op| op.command.is_none()) else { return };
        op.command = Some(command.clone());
        op.reply_to = reply_to.unwrap_or(op.reply_to);
    }

    pub(crate) fn make_ready(&mut self, ids: impl IntoIterator<Item = OpId>) {
        self.ready.extend(ids.into_iter().map(Waiter::Op));
    }

    /// Whether the operation heads the queues of all its directory entries.
    pub(crate) fn is_first_for_entries(&self, id: OpId) -> bool {
        let Some(op) = self.ops.get(&id) else { return false };
        op.names.iter().all(|name| self.names.get(name).and_then(VecDeque::front) == Some(&id))
    }

    /// Blocks an operation with this lock set for a reader's hold, unless it has waited for one
    /// before. Returns whether it is blocked.
    pub(crate) fn waits_for_hold(&mut self, now: Time, id: OpId, lock_set: &LockSet) -> bool {
        let Some(op) = self.ops.get_mut(&id).filter(|op| !op.was_delayed) else { return false };
        op.was_delayed = self.holds.delay(now, id, &lock_set.acquires);
        op.was_delayed
    }

    /// Makes the operations ready whose hold has ended.
    pub(crate) fn end_holds(&mut self, now: Time) {
        while let Some(id) = self.holds.pop_due(now) {
            self.ready.push_back(Waiter::Op(id));
        }
    }

    /// Records the operation's lock set, which blocks new delegations on the inodes it changes.
    pub(crate) fn set_lock_set(&mut self, id: OpId, lock_set: LockSet) {
        // The other requests for a claim stop waiting for this session.
        if let Some(ino) = lock_set.claims {
            self.make_ready(self.claim_requests(ino));
        }

        for &(ino, kept) in &lock_set.changes {
            self.changing.entry(ino).or_default().push((id.session, kept));
        }
        self.acquiring.extend(lock_set.acquires.iter().map(|ino| (*ino, id)));
        if let Some(op) = self.ops.get_mut(&id) {
            op.lock_set = Some(lock_set);
        }
    }

    /// Removes an operation that was applied or never will be. Operations that waited for it become
    /// ready.
    pub(crate) fn remove_op(&mut self, id: OpId) -> Option<PendingOp> {
        let op = self.ops.remove(&id)?;
        self.bytes -= op.length;
        for name in &op.names {
            let Some(queue) = self.names.get_mut(name) else { continue };
            queue.retain(|other| *other != id);
            match queue.front() {
                Some(next) => self.ready.push_back(Waiter::Op(*next)),
                None => _ = self.names.remove(name),
            }
        }
        self.end_changes(id.session, op.lock_set.as_ref());
        for ino in op.lock_set.iter().flat_map(|lock_set| &lock_set.acquires) {
            if self.acquiring.get(ino) == Some(&id) {
                self.acquiring.remove(ino);
                let waiting = self.waiting_for_acquire.remove(ino).unwrap_or_default();
                self.ready.extend(waiting.into_iter().map(Waiter::Op));
            }
        }
        op.awaited.map(|session| self.waiting_for_reclaims.remove(&(session, id)));
        self.waiting_for_log.remove(&id);
        self.awaited_quotas.remove(&id);
        let blocked = self.subtrees.end(id);
        self.make_ready(blocked);
        Some(op)
    }

    /// Removes the session's unproposed operations below `answered_below`. The client has abandoned
    /// them and the namespace would reject them, so they must not occupy the queue until their
    /// recalls finish.
    pub(crate) fn remove_abandoned_ops(
        &mut self,
        session: SessionId,
        answered_below: RequestNumber,
    ) {
        let numbers = OpId::new(session, RequestNumber(0))..OpId::new(session, answered_below);
        let waiting = self.ops.range(numbers).filter(|(_, op)| op.command.is_some());
        let abandoned: Vec<OpId> = waiting.map(|(id, _)| *id).collect();
        if !abandoned.is_empty() {
            self.recalls.forget_waiters(session, answered_below);
        }
        for id in abandoned {
            self.remove_op(id);
        }
    }

    /// Removes a canceled operation that is not in the log.
    pub(crate) fn cancel(&mut self, id: OpId) {
        self.recalls.forget_waiter(id);
        self.remove_op(id);
    }

    /// Removes the lock set's inodes from `changing`.
    fn end_changes(&mut self, session: SessionId, lock_set: Option<&LockSet>) {
        for (ino, kept) in lock_set.into_iter().flat_map(|lock_set| &lock_set.changes) {
            let Some(changes) = self.changing.get_mut(ino) else { continue };
            if let Some(index) = changes.iter().position(|other| *other == (session, *kept)) {
                changes.swap_remove(index);
            }
            if changes.is_empty() {
                self.changing.remove(ino);
            }
        }
    }

    /// Whether a pending operation changes the inode.
    pub(crate) fn is_changing(&self, ino: InodeId) -> bool {
        self.changing.contains_key(&ino)
    }

    /// Whether a pending operation of another session changes the inode.
    pub(crate) fn is_changed_by_other(&self, session: SessionId, ino: InodeId) -> bool {
        self.changing.get(&ino).into_iter().flatten().any(|(other, _)| *other != session)
    }

    /// Whether a pending operation changes more of the directory than its entries.
    pub(crate) fn is_changing_itself(&self, directory: InodeId) -> bool {
        let mut changes = self.changing.get(&directory).into_iter().flatten();
        changes.any(|(_, kept)| !kept.contains(Delegation::SEARCH))
    }

    /// The pending requests for a store claim on the file.
    pub(crate) fn claim_requests(&self, ino: InodeId) -> Vec<OpId> {
        let claims = self.changes_to(ino).filter(|(_, lock_set)| lock_set.claims == Some(ino));
        claims.map(|(id, _)| id).collect()
    }

    /// The operations that change the inode, and the others of their sessions.
    fn changes_to(&self, ino: InodeId) -> impl Iterator<Item = (OpId, &LockSet)> {
        let changes = self.changing.get(&ino).into_iter().flatten();
        let sessions = BTreeSet::from_iter(changes.map(|(session, _)| session));
        let ops = sessions.into_iter().flat_map(|session| self.ops.range(OpId::all_of(*session)));
        ops.filter_map(|(id, op)| Some((*id, op.lock_set.as_ref()?)))
    }

    /// Whether the operation requests write delegations.
    pub(crate) fn acquires(&self, id: OpId) -> bool {
        let lock_set = self.ops.get(&id).and_then(|op| op.lock_set.as_ref());
        lock_set.is_some_and(|lock_set| !lock_set.acquires.is_empty())
    }

    /// Removes and returns other sessions' unproposed requests for write delegations on the inodes
    /// that the operation changes. Waiting for such a request could deadlock: its recall may need a
    /// client's kernel to invalidate the inode, while that kernel is waiting for this operation.
    pub(crate) fn take_conflicting_acquires(&mut self, id: OpId) -> Vec<PendingOp> {
        let Some(lock_set) = self.ops.get(&id).and_then(|op| op.lock_set.as_ref()) else {
            return Vec::new();
        };
        let acquired = lock_set.changes.iter().filter_map(|(ino, _)| {
            let other = self.acquiring.get(ino).filter(|other| other.session != id.session)?;
            let is_waiting = self.ops.get(other).is_some_and(|op| op.command.is_some());
            is_waiting.then_some(*other)
        });
        let acquired: BTreeSet<OpId> = acquired.collect();
        acquired.iter().for_each(|other| self.recalls.forget_waiter(*other));
        acquired.into_iter().filter_map(|other| self.remove_op(other)).collect()
    }

    /// Blocks the operation if it changes an inode that is about to be write-delegated to another
    /// session. Returns whether the operation is blocked. Blocking discards the lock set, because
    /// the other session may change which inodes the directory entries refer to.
    pub(crate) fn waits_for_acquire(&mut self, id: OpId) -> bool {
        let Some(lock_set) = self.ops.get(&id).and_then(|op| op.lock_set.as_ref()) else {
            return false;
        };
        let is_acquired_by_other = |ino: &InodeId| {
            self.acquiring.get(ino).is_some_and(|other| other.session != id.session)
        };
        let Some(ino) = lock_set.changes.iter().map(|(ino, _)| *ino).find(is_acquired_by_other)
        else {
            return false;
        };
        let waiting = self.waiting_for_acquire.entry(ino).or_default();
        if !waiting.contains(&id) {
            waiting.push(id);
        }
        let lock_set = self.ops.get_mut(&id).and_then(|op| op.lock_set.take());
        self.end_changes(id.session, lock_set.as_ref());
        true
    }

    /// Clears the queue at the end of the term. Returns the requests that are not in the log; the
    /// `MetadataStore` tracks the others.
    pub(crate) fn take_waiting(&mut self) -> Vec<ReplyTo> {
        let ops = self.ops.values().filter(|op| op.command.is_some()).map(|op| op.reply_to);
        let waiting = ops.chain(self.blocked_reads.values().map(|read| read.reply_to)).collect();
        *self = AdmissionQueue::default();
        waiting
    }

    /// The next operation or read that may be able to continue.
    pub(crate) fn next_ready(&mut self) -> Option<Waiter> {
        self.ready.pop_front()
    }
}

/// Blocked reads.
impl AdmissionQueue {
    /// Whether there is space to queue this read.
    pub(crate) fn admits_read(&self, session: SessionId, query: &Query) -> bool {
        let session_count = self.reads_by_session.get(&session).copied().unwrap_or_default();
        let bytes = |name: &Name| size_of::<Name>() + name.as_bytes().len();
        let is_long = matches!(query, Query::Resolve { path } | Query::Find(path)
            if path.iter().map(bytes).sum::<usize>() > SHORT_PATH_BYTES_MAX);
        let has_space = !is_long || self.blocked_reads.len() < LONG_PATHS_MAX;
        has_space && is_within_share(self.blocked_reads.len(), session_count)
    }

    pub(crate) fn add_blocked_read(&mut self, read: BlockedRead) -> Waiter {
        let number = self.recalls.next_number();
        *self.reads_by_session.entry(read.session).or_default() += 1;
        let is_non_evicting = read.if_delegated != IfDelegated::Revoke;
        self.blocked_reads.insert(number, read);
        if is_non_evicting { Waiter::NonEvictingRead(number) } else { Waiter::Read(number) }
    }

    pub(crate) fn take_blocked_read(&mut self, number: u64) -> Option<BlockedRead> {
        let read = self.blocked_reads.remove(&number)?;
        decrement(&mut self.reads_by_session, &read.session, 1);
        Some(read)
    }

    /// Removes and returns the reads that have exceeded the operation timeout. Their clients have
    /// since retried or given up.
    pub(crate) fn take_expired_reads(&mut self, now: Time) -> Vec<BlockedRead> {
        // Reads are numbered in arrival order, so the expired reads come first.
        let mut expired = Vec::new();
        while let Some((&first, _)) = self
            .blocked_reads
            .first_key_value()
            .filter(|(_, read)| now.since(read.since) > limits::OP_TIMEOUT)
        {
            expired.extend(self.take_blocked_read(first));
        }
        expired
    }
}

/// Waits after a leader change.
impl AdmissionQueue {
    /// Records which sessions have yet to reclaim their delegations; operations may have to wait
    /// for them. Called once the new leader has applied the log entries of earlier terms.
    pub(crate) fn expect_reclaims(&mut self, missing: PendingReclaims) {
        self.pending_reclaims = missing;
    }

    /// Called when the session has reclaimed or lost its delegations.
    pub(crate) fn on_reclaimed(&mut self, session: SessionId) {
        if !self.pending_reclaims.remove(session) {
            return;
        }
        let all = (session, OpId::MIN)..=(session, OpId::MAX);
        let waiting: Vec<_> = self.waiting_for_reclaims.range(all).copied().collect();
        waiting.iter().for_each(|waiting| _ = self.waiting_for_reclaims.remove(waiting));
        self.ready.extend(waiting.into_iter().map(|(_, id)| Waiter::Op(id)));
    }

    /// Sessions from earlier terms that have not reclaimed yet.
    pub(crate) fn unreclaimed(&self) -> Vec<SessionId> {
        self.pending_reclaims.sessions().collect()
    }

    /// Blocks the operation if another session may hold unreclaimed delegations on the inodes it
    /// changes. Returns whether it is blocked.
    pub(crate) fn waits_for_reclaims(&mut self, id: OpId) -> bool {
        let Some(op) = self.ops.get_mut(&id) else { return false };
        let changes = op.lock_set.iter().flat_map(|lock_set| &lock_set.changes);
        let awaited = self.pending_reclaims.awaited(id.session, changes.map(|(ino, _)| *ino));
        let before = std::mem::replace(&mut op.awaited, awaited);
        before.map(|session| self.waiting_for_reclaims.remove(&(session, id)));
        awaited.map(|session| self.waiting_for_reclaims.insert((session, id)));
        awaited.is_some()
    }

    /// Makes an operation wait until the log of earlier terms is applied.
    pub(crate) fn wait_for_log(&mut self, id: OpId) {
        self.waiting_for_log.insert(id);
    }

    /// Called when the log of earlier terms is applied.
    pub(crate) fn on_log_applied(&mut self) {
        self.ready.extend(std::mem::take(&mut self.waiting_for_log).into_iter().map(Waiter::Op));
    }
}

/// Recalls.
impl AdmissionQueue {
    /// Completes a recall that was acknowledged or is no longer needed. Ordinary reads wake
    /// immediately. Operations and `Sync` queries wake only after their last recall. `Sync` relies
    /// on that, and reevaluating an operation is expensive, because thousands of sessions may cache
    /// a directory.
    pub(crate) fn finish_recall(&mut self, number: u64) -> Option<PendingRecall> {
        let recall = self.recalls.finish(number)?;
        for waiter in &recall.waiters {
            if let Waiter::Op(id) = waiter
                && let Some(op) = self.ops.get_mut(id)
            {
                // No page of files includes an inode while an operation that changes it is pending.
                let changes = op.lock_set.as_ref().map_or(&[][..], |lock_set| &lock_set.changes);
                let done = recall.items.iter().filter(|item| match item {
                    Recall::Name { .. } => true,
                    Recall::Inode { ino, .. } => changes.iter().any(|(changed, _)| changed == ino),
                });
                op.invalidated.extend(done.map(|item| (recall.session, item.clone())));
            }
            if matches!(waiter, Waiter::Read(_)) || !self.recalls.is_awaited_by(*waiter) {
                self.ready.push_back(*waiter);
            }
        }
        Some(recall)
    }

    /// Reevaluates the session's requests that wait for this recall, other than forks and syncs.
    pub(crate) fn stop_waiting(&mut self, session: SessionId, item: (SessionId, Recall)) {
        let Some(number) = self.recalls.number_of(&item) else { return };
        let waiters = self.recalls.take_waiters(number, |waiter| match waiter {
            Waiter::Op(id) => id.session == session,
            Waiter::NonEvictingOp(_) => false,
            Waiter::Read(read) | Waiter::NonEvictingRead(read) => {
                let read = self.blocked_reads.get(read);
                read.is_some_and(|it| it.session == session && !matches!(it.query, Query::Sync(_)))
            }
        });
        self.ready.extend(waiters);
    }

    /// Returns the sessions that should now be told of progress on a recall.
    pub(crate) fn take_progress(&mut self, now: Time) -> BTreeSet<SessionId> {
        let waiters = self.recalls.take_progress(now);
        self.sessions_behind(&waiters)
    }

    /// The sessions of these waiters, and of the operations that are queued behind them.
    pub(crate) fn sessions_behind(&self, waiters: &BTreeSet<Waiter>) -> BTreeSet<SessionId> {
        let mut sessions = BTreeSet::new();
        for &waiter in waiters {
            match waiter {
                Waiter::Read(number) | Waiter::NonEvictingRead(number) => {
                    sessions.extend(self.blocked_reads.get(&number).map(|read| read.session))
                }
                Waiter::Op(id) | Waiter::NonEvictingOp(id) => {
                    let Some(op) = self.ops.get(&id) else { continue };
                    let same_names = op.names.iter().filter_map(|name| self.names.get(name));
                    let acquired = op.lock_set.iter().flat_map(|lock_set| &lock_set.acquires);
                    let same_inodes = acquired.filter_map(|ino| self.waiting_for_acquire.get(ino));
                    let ops = same_names.flatten().chain(same_inodes.flatten()).chain([&id]);
                    sessions.extend(ops.map(|id| id.session));
                }
            }
        }
        sessions
    }

    /// Removes the requests that arrived `until` then and wait for this recall from a silent
    /// session. The caller refuses them, and the clients that still need an answer retry.
    pub(crate) fn take_stalled_waiters(
        &mut self,
        now: Time,
        number: u64,
        until: Time,
    ) -> Vec<ReplyTo> {
        let unanswered = |waiter: &Waiter| match waiter {
            Waiter::Op(id) => {
                self.ops.get(id).filter(|it| it.command.is_some()).map(|it| it.reply_to)
            }
            Waiter::Read(read) => self.blocked_reads.get(read).map(|it| it.reply_to),
            Waiter::NonEvictingRead(_) | Waiter::NonEvictingOp(_) => None,
        };
        let is_stalled = |waiter: &Waiter| {
            waiter.may_revoke() && unanswered(waiter).is_none_or(|to| to.received <= until)
        };
        let waiters = self.recalls.dismiss_waiters(now, number, is_stalled);
        let stalled =
            Vec::from_iter(waiters.into_iter().filter_map(|it| Some((it, unanswered(&it)?))));

        for (waiter, _) in &stalled {
            match *waiter {
                Waiter::Op(id) | Waiter::NonEvictingOp(id) => self.cancel(id),
                Waiter::Read(read) | Waiter::NonEvictingRead(read) => {
                    self.take_blocked_read(read);
                }
            }
        }
        stalled.into_iter().map(|(_, reply_to)| reply_to).collect()
    }

    /// Called while the session's lease has expired. Ends the recalls that have no waiters that may
    /// cause a revocation. Of the others, forks (copy-on-write directory copies) and `Find` queries
    /// proceed without the session's unflushed changes. `Sync` queries are returned, and the caller
    /// must fail them.
    pub(crate) fn end_non_evicting_recalls(
        &mut self,
        now: Time,
        session: SessionId,
        is_in_contact: bool,
    ) -> Vec<BlockedRead> {
        let mut ended = Vec::new();
        for number in self.recalls.of_session(session) {
            let Some(recall) = self.recalls.get(number) else { continue };
            // A session whose renewals get through could block the file forever, if each request
            // started a new recall and timed out before it was overdue.
            let is_kept = is_in_contact || now.since(recall.awaited_at) <= RETRY_GAP;
            if recall.waiters.is_empty() && !recall.has_no_deadline && is_kept {
                continue;
            }
            let queries = recall.waiters.iter().filter_map(|waiter| match waiter {
                Waiter::NonEvictingRead(read) => Some(Some(*read)),
                Waiter::NonEvictingOp(_) => None,
                Waiter::Op(_) | Waiter::Read(_) => Some(None),
            });
            let Some(mut reads) = queries.collect::<Option<Vec<u64>>>() else { continue };
            let query = |read: &u64| self.blocked_reads.get(read).map(|read| &read.query);
            reads.retain(|read| matches!(query(read), Some(Query::Sync(_))));
            ended.extend(reads.into_iter().filter_map(|read| self.take_blocked_read(read)));
            self.finish_recall(number);
        }
        ended
    }

    /// Like [`Self::end_non_evicting_recalls`], for such waiters of the recalls that stay pending
    /// during the session's grace period.
    pub(crate) fn release_non_evicting_waiters(&mut self, session: SessionId) -> Vec<BlockedRead> {
        let mut ended = Vec::new();
        for number in self.recalls.of_session(session) {
            for waiter in self.recalls.take_non_evicting_waiters(number) {
                if let Waiter::NonEvictingRead(read) = waiter
                    && let Some(BlockedRead { query: Query::Sync(_), .. }) =
                        self.blocked_reads.get(&read)
                {
                    ended.extend(self.take_blocked_read(read));
                } else if !self.recalls.is_awaited_by(waiter) {
                    self.ready.push_back(waiter);
                }
            }
        }
        ended
    }

    /// Called when the session has ended. Everything that waited for it becomes ready.
    pub(crate) fn on_session_ended(&mut self, session: SessionId) {
        self.on_reclaimed(session);
        for number in self.recalls.of_session(session) {
            self.finish_recall(number);
        }
        // Propose the session's operations promptly, so that they are rejected and stop blocking
        // others.
        let session_ops: Vec<OpId> =
            self.ops.range(OpId::all_of(session)).map(|(id, _)| *id).collect();
        self.make_ready(session_ops);
    }

    /// Asserts that indexes agree and bounds hold.
    pub(crate) fn check_invariants(&self) {
        self.recalls.check_invariants();
        self.subtrees.check_invariants();
        assert!(
            self.ops.len() <= limits::ADMISSION_OPS_MAX
                && self.blocked_reads.len() <= limits::ADMISSION_OPS_MAX
        );
        let bytes: usize = self.ops.values().map(|op| op.length).sum();
        assert_eq!(bytes, self.bytes, "total size of queued operations");
        let mut reads: BTreeMap<SessionId, usize> = BTreeMap::new();
        self.blocked_reads.values().for_each(|read| *reads.entry(read.session).or_default() += 1);
        assert_eq!(reads, self.reads_by_session, "blocked reads per session");
        let mut changing: BTreeMap<InodeId, usize> = BTreeMap::new();
        for (id, op) in &self.ops {
            for name in &op.names {
                assert!(
                    self.names.get(name).is_some_and(|queue| queue.contains(id)),
                    "an operation is missing from the queue of one of its directory entries"
                );
            }
            let changes = op.lock_set.iter().flat_map(|lock_set| &lock_set.changes);
            changes.for_each(|(ino, _)| *changing.entry(*ino).or_default() += 1);
        }
        let counted = self.changing.iter().map(|(ino, sessions)| (*ino, sessions.len())).collect();
        assert_eq!(changing, counted, "inodes that pending operations change");
    }
}

/// Fair sharing of the queue: whether a session with `session_count` of the `total` entries may add
/// another. Each session has a fixed limit, and a much lower one once the queue is half full. Used
/// for both operations and reads.
fn is_within_share(total: usize, session_count: usize) -> bool {
    let is_half_full = total >= limits::ADMISSION_OPS_MAX / 2;
    let limit =
        if is_half_full { limits::ADMISSION_SESSION_OPS } else { limits::SESSION_WINDOW as usize };
    total < limits::ADMISSION_OPS_MAX && session_count < limit
}

#[cfg(test)]
mod tests {
    use dfs_proto::link::LinkId;
    use dfs_proto::types::{Delegation, ROOT};
    use dfs_proto::wire::activity::Operation;

    use super::*;

    const A: OpId = OpId::new(SessionId(1), RequestNumber(1));
    const B: OpId = OpId::new(SessionId(2), RequestNumber(1));
    const FILE: InodeId = InodeId(7);
    const NOW: Time = Time(1_000_000_000);
    /// Length of each operation.
    const LENGTH: usize = 1000;

    fn reply_to(request: u64) -> ReplyTo {
        let link = LinkId(LinkId::INCOMING);
        ReplyTo { link, request, operation: Operation::Other, received: NOW }
    }

    fn add_op(queue: &mut AdmissionQueue, id: OpId, names: &[&str]) {
        let mut names: Vec<EntryKey> =
            names.iter().map(|text| (ROOT, Name::new(*text).unwrap())).collect();
        names.sort();
        queue.add_op(id, reply_to(id.number.0), Command::Noop, LENGTH, names);
    }

    fn changes(ino: InodeId) -> LockSet {
        LockSet { changes: vec![(ino, Delegation::NONE)], ..LockSet::default() }
    }

    fn ready(queue: &mut AdmissionQueue) -> Vec<Waiter> {
        std::iter::from_fn(|| queue.next_ready()).collect()
    }

    #[test]
    fn locks_all_entries_or_none() {
        let mut queue = AdmissionQueue::default();
        let c = OpId::new(SessionId(3), RequestNumber(1));
        add_op(&mut queue, A, &["x"]);
        add_op(&mut queue, B, &["x", "y"]);
        add_op(&mut queue, c, &["y"]);
        assert!(
            queue.is_first_for_entries(A)
                && !queue.is_first_for_entries(B)
                && !queue.is_first_for_entries(c),
            "B must wait for A on entry x, and c must wait for B on entry y"
        );
        queue.remove_op(A);
        assert_eq!(ready(&mut queue), [Waiter::Op(B)]);
        assert!(queue.is_first_for_entries(B));
        queue.remove_op(B);
        assert!(queue.is_first_for_entries(c));
        queue.check_invariants();
    }

    #[test]
    fn every_session_gets_its_share() {
        let mut queue = AdmissionQueue::default();
        let mut fill = |session: SessionId| {
            let numbers = (1..).map(|number| OpId::new(session, RequestNumber(number)));
            let begun = queue.ops.len();
            for id in numbers {
                if !queue.admits(session, LENGTH, usize::MAX) {
                    return queue.ops.len() - begun;
                }
                add_op(&mut queue, id, &[]);
            }
            unreachable!("the queue is bounded")
        };
        assert_eq!(
            fill(A.session),
            limits::SESSION_WINDOW as usize,
            "the first session may queue a full request window"
        );
        let sessions = 2..=limits::SESSIONS_MAX as u64;
        let least = sessions.map(|session| fill(SessionId(session))).min();
        assert_eq!(least, Some(limits::ADMISSION_SESSION_OPS));
        queue.check_invariants();
    }

    #[test]
    fn byte_limit_leaves_each_session_one_write() {
        let mut queue = AdmissionQueue::default();
        let bytes_max = 1000 * LENGTH;
        for number in 1..=600 {
            for session in [A.session, B.session] {
                if queue.admits(session, LENGTH, bytes_max) {
                    add_op(&mut queue, OpId::new(session, RequestNumber(number)), &[]);
                }
            }
        }
        assert_eq!((queue.bytes, queue.ops.len()), (bytes_max, 1000));
        let write = limits::INLINE_WRITE_BYTES_MAX;
        assert!(queue.admits(SessionId(3), write, bytes_max));
        assert!(!queue.admits(SessionId(3), 10 * write, bytes_max));
        // Proposed operations do not count.
        assert!(queue.take_command(A).is_some());
        assert!(
            queue.admits(A.session, LENGTH, bytes_max)
                && !queue.admits(B.session, LENGTH, bytes_max)
        );
        queue.remove_op(A);
        queue.remove_op(B);
        queue.check_invariants();
    }

    #[test]
    fn limits_reads_with_long_paths() {
        let mut queue = AdmissionQueue::default();
        let resolve = |names| Query::Resolve { path: vec![Name::new("d").unwrap(); names] };
        for request in 0..LONG_PATHS_MAX as u64 {
            let reply_to = reply_to(request);
            let session = A.session;
            let query = resolve(1000);
            assert!(queue.admits_read(session, &query));
            let if_delegated = IfDelegated::Revoke;
            queue.add_blocked_read(BlockedRead {
                reply_to,
                session,
                query,
                if_delegated,
                since: NOW,
            });
        }
        assert!(
            !queue.admits_read(B.session, &resolve(1000))
                && queue.admits_read(B.session, &resolve(9))
        );
        queue.check_invariants();
    }

    #[test]
    fn inode_is_changing_until_the_last_change_is_applied() {
        let mut queue = AdmissionQueue::default();
        for id in [A, B] {
            add_op(&mut queue, id, &[]);
            queue.set_lock_set(id, changes(FILE));
        }
        queue.remove_op(A);
        assert!(
            queue.is_changing(FILE)
                && queue.is_changed_by_other(A.session, FILE)
                && !queue.is_changed_by_other(B.session, FILE)
        );
        queue.remove_op(B);
        assert!(!queue.is_changing(FILE));
        queue.check_invariants();
    }

    #[test]
    fn recall_or_session_end_wakes_operations() {
        let mut queue = AdmissionQueue::default();
        let holder = SessionId(9);
        add_op(&mut queue, A, &[]);
        add_op(&mut queue, B, &[]);
        let name = Recall::Name { directory: ROOT, name: Name::new("x").unwrap() };
        let first = queue.recalls.request(NOW, Waiter::Op(A), vec![(holder, name.clone())]);
        queue.recalls.request(NOW, Waiter::Op(B), vec![(holder, name.clone())]);
        queue.finish_recall(first[0]);
        assert_eq!(ready(&mut queue), [Waiter::Op(A), Waiter::Op(B)]);
        assert_eq!(queue.op(A).unwrap().invalidated, [(holder, name)].into());
        let inode = Recall::Inode { ino: FILE, keep: Delegation::NONE };
        queue.recalls.request(NOW, Waiter::Op(A), vec![(holder, inode)]);
        queue.on_session_ended(holder);
        assert_eq!(ready(&mut queue), [Waiter::Op(A)]);
        assert!(queue.recalls.sessions().is_empty());
        queue.check_invariants();
    }

    #[test]
    fn operation_wakes_once_for_many_sessions() {
        let mut queue = AdmissionQueue::default();
        let sessions = || (10..20).map(SessionId);
        add_op(&mut queue, A, &[]);
        let name = Recall::Name { directory: ROOT, name: Name::new("x").unwrap() };
        let names = sessions().map(|session| (session, name.clone())).collect();
        for number in queue.recalls.request(NOW, Waiter::Op(A), names) {
            assert!(ready(&mut queue).is_empty());
            queue.finish_recall(number);
        }
        assert_eq!(ready(&mut queue), [Waiter::Op(A)]);
        queue.expect_reclaims(PendingReclaims::of(sessions()));
        queue.set_lock_set(A, changes(FILE));
        assert!(queue.waits_for_reclaims(A));
        // Two reclaims are still missing, and the operation waits for one of them.
        sessions().take(8).for_each(|session| queue.on_reclaimed(session));
        assert!(ready(&mut queue).is_empty());
        sessions().for_each(|session| queue.on_reclaimed(session));
        assert_eq!(ready(&mut queue), [Waiter::Op(A)]);
        queue.check_invariants();
    }

    #[test]
    fn sync_wakes_once_for_many_recalls() {
        let mut queue = AdmissionQueue::default();
        let sync = Waiter::NonEvictingRead(1);
        let inode = Recall::Inode { ino: FILE, keep: Delegation::NONE };
        let items = (10..20).map(|session| (SessionId(session), inode.clone())).collect();
        for number in queue.recalls.request(NOW, sync, items) {
            assert!(ready(&mut queue).is_empty());
            queue.finish_recall(number);
        }
        assert_eq!(ready(&mut queue), [sync]);
        queue.check_invariants();
    }

    #[test]
    fn changes_wait_for_reclaims() {
        let mut queue = AdmissionQueue::default();
        queue.expect_reclaims(PendingReclaims::of([A.session, B.session]));
        add_op(&mut queue, A, &[]);
        queue.set_lock_set(A, changes(FILE));
        assert!(queue.waits_for_reclaims(A));
        queue.on_reclaimed(B.session);
        assert_eq!(ready(&mut queue), [Waiter::Op(A)]);
        assert!(!queue.waits_for_reclaims(A), "an operation does not wait for its own session");
    }
}
