//! Admission control: decides whether a client's operation or query proceeds, waits or is rejected.
//!
//! Clients cache directory entries and attributes under delegations, but once a change returns, no
//! client may show the old state. For a conflicting change, the leader therefore stops granting
//! delegations on the affected inodes, recalls the existing ones, waits for all acknowledgments,
//! proposes and applies the change, and then resumes granting. Changes to the same directory entry
//! are serialized, so the recalled inode is the one that changes. Recalls are resent until they are
//! acknowledged or the session's lease expires. A change costs one extra round trip if another
//! client caches its target, and nothing otherwise.
//!
//! Each decision depends only on the current state, so a retry takes the same path as a first
//! attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::posix::locks::LockOwner;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Delegation, InodeId, SessionId, Term};
use dfs_proto::wire::message::{Recall, Response};
use dfs_proto::wire::namespace::{Op, OpReply, Query, QueryReply, SyncStage};
use dfs_proto::wire::patience::Freshness;
use dfs_proto::wire::pipelining::{Dependency, Pipelined};

use super::IfDelegated;
use super::clients::locks::LockQueues;
use super::clients::mount_risks;
use super::clients::open_files::OpenFiles;
use super::cluster::absences::Absences;
use super::coherence::admission_queue::{BlockedRead, PendingOp};
use super::coherence::caching::{Caching, table_max};
use super::coherence::lock_set;
use super::coherence::open_paths::OpenPaths;
use super::coherence::recalls::{OpId, Waiter, claim_recall};
use super::coherence::subtrees::{LogState, SubtreeAction, SubtreeOp, recalls_from};
use super::gc::orphans::is_any_open;
use super::space_holders::SpaceHolders;
use super::uncounted::UncountedSpace;
use crate::namespace::{Command, Namespace, SUSPENDED, SessionInodeNumbers};
use crate::node::io::{Io, ReplyTo};
use crate::node::replication::store::MetadataStore;
use crate::raft::Settings;

/// Sessions renew their lease every second, so a session that is silent for this long has probably
/// died.
const SILENT_AFTER: Duration = limits::SESSION_RENEW_INTERVAL.saturating_mul(2);

/// Clients resend a request every second or two. After this long without a retry, a subtree
/// operation counts as abandoned.
const ABANDONED_AFTER: Duration = limits::ATTEMPT_TIMEOUT.saturating_mul(8);

/// The admission decision for an operation.
enum Decision {
    Wait,
    Propose,
    /// Deny the requested write delegation.
    DenyDelegation,
    Fail(Status),
}

/// The leader's state for admission decisions: how sessions cache, open and lock files.
pub(crate) struct Admission {
    pub absences: Absences,
    pub caching: Caching,
    pub open_files: OpenFiles,
    pub locks: LockQueues,
    pub uncounted: UncountedSpace,
    pub space_holders: SpaceHolders,
    /// The quotas that a refused subtree operation needs, and until when its retry is expected.
    pub(super) quotas_awaiting_retry: BTreeMap<InodeId, Time>,
}

/// Operations.
impl Admission {
    pub(crate) fn new(io: &Io, metadata: &MetadataStore, term: Term) -> Self {
        Admission {
            absences: Absences::default(),
            caching: Caching::new(io, metadata, term),
            open_files: OpenFiles::new(table_max(&metadata.namespace)),
            locks: LockQueues::default(),
            uncounted: UncountedSpace::default(),
            space_holders: SpaceHolders::default(),
            quotas_awaiting_retry: BTreeMap::new(),
        }
    }

    /// Handles a client operation. Proposes it immediately unless it conflicts with other
    /// operations or with other sessions' delegations. The log checks its `dependency`.
    pub(crate) fn admit(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        reply_to: ReplyTo,
        op: Command,
        dependency: Option<Dependency>,
    ) {
        let Command::Request { session, number, op: requested, .. } = &op else {
            unreachable!("only requests of clients are admitted")
        };
        let id = OpId::new(*session, *number);
        let queue = &mut self.caching.queue;
        if let Some(pending) = queue.op(id) {
            // An operation without a command is already in the log, and is answered when applied.
            let is_in_log = pending.command.is_none();
            if is_in_log || !requested.is_nothing() {
                // This is a retry. Reply to the latest attempt.
                pending.reply_to = reply_to;
                if is_in_log {
                    metadata.redirect_reply(id.session, id.number, reply_to);
                }
                return;
            }
            // The client is canceling the operation. If the cancellation reaches the log first, the
            // operation is never executed.
            queue.cancel(id);
        }
        if lock_set::needs_no_recall(requested) {
            _ = metadata.propose_for(io, reply_to, op);
            return;
        }
        // Reject an operation that is too large for a log entry before it takes up queue memory.
        let length = match metadata.length(&op) {
            Ok(length) => length,
            Err(status) => return metadata.fail(io, reply_to, status),
        };
        let bytes_max = 2 * Settings::for_memory(io.config.memory).log_bytes;
        if !queue.admits(id.session, length, bytes_max) {
            return metadata.fail(io, reply_to, Status::Busy);
        }
        let names = lock_set::names(requested);
        queue.add_op(id, reply_to, op, length, names).dependency = dependency;
        self.advance_op(io, metadata, id);
    }

    /// Reevaluates all unblocked operations and queries. Returns whether there were any.
    pub(crate) fn advance(&mut self, io: &mut Io, metadata: &mut MetadataStore) -> bool {
        self.caching.queue.end_holds(io.now);
        let mut any = false;
        while let Some(waiter) = self.caching.queue.next_ready() {
            any = true;
            match waiter {
                Waiter::Op(id) | Waiter::NonEvictingOp(id) => self.advance_op(io, metadata, id),
                Waiter::Read(number) | Waiter::NonEvictingRead(number) => {
                    let Some(read) = self.caching.queue.take_blocked_read(number) else { continue };
                    let BlockedRead { reply_to, session, query, if_delegated, since } = read;
                    // The client has repeated such a query. Answering every attempt could fill its
                    // link for longer than a lease.
                    let is_repeated = io.now.since(since) > limits::ATTEMPT_TIMEOUT;
                    if is_repeated && may_have_large_reply(&query) {
                        metadata.fail(io, reply_to, Status::Busy);
                    } else {
                        self.answer_query(io, metadata, reply_to, session, query, if_delegated);
                    }
                }
            }
        }
        any
    }

    fn advance_op(&mut self, io: &mut Io, metadata: &mut MetadataStore, id: OpId) {
        let decision = self.decide(io, metadata, id);
        let queue = &mut self.caching.queue;
        let Some(pending) = queue.op(id) else { return };
        let (reply_to, dependency) = (pending.reply_to, pending.dependency);
        match decision {
            Decision::Wait => {}
            Decision::Propose => {
                let Some(mut command) = queue.take_command(id) else { return };
                if let Command::Request { op: Op::Fork(fork), .. } = &mut command {
                    let skipped = queue.subtrees.skipped_sessions(id);
                    fork.is_partial = !skipped.is_empty();
                    self.caching.newly_skipped.extend(skipped);
                }
                self.withhold_write_delegation(io, &metadata.namespace, &mut command);
                if let (Command::Request { op, .. }, Some(dependency)) = (&mut command, dependency)
                {
                    *op = Pipelined::wrap(op.clone(), dependency);
                }
                let queue = &mut self.caching.queue;
                let repetitions = queue.subtrees.begin_round(&metadata.namespace, id) - 1;
                let repeated = (repetitions > 0).then(|| command.clone());
                if !metadata.propose_for(io, reply_to, command) {
                    queue.remove_op(id);
                    return;
                }
                for command in std::iter::repeat_n(repeated, repetitions as usize).flatten() {
                    if metadata.propose(io, command).is_err() {
                        queue.subtrees.on_part_done(id);
                    }
                }
            }
            Decision::DenyDelegation => {
                if let Some(refused) = queue.remove_op(id) {
                    deny_delegation(io, metadata, refused);
                }
            }
            Decision::Fail(status) => {
                queue.cancel(id);
                metadata.fail(io, reply_to, status);
            }
        }
    }

    fn decide(&mut self, io: &mut Io, metadata: &mut MetadataStore, id: OpId) -> Decision {
        // Wait until the log entries of earlier terms are applied. Until then, the namespace shows
        // neither what the operation changes nor which session writes which file.
        if !self.caching.is_log_applied {
            self.caching.queue.wait_for_log(id);
            return Decision::Wait;
        }
        // Two kinds of operation change nothing when applied, so they need not wait: duplicates,
        // which return their earlier result, and operations of unknown sessions, which are
        // rejected. A session is not unknown if a pending log entry opens it.
        let namespace = &metadata.namespace;
        let is_unknown =
            namespace.session(id.session).is_none() && !metadata.is_opening(id.session);
        if namespace.outcome(id.session, id.number).is_some() || is_unknown {
            return Decision::Propose;
        }
        if !self.caching.queue.is_first_for_entries(id) {
            return Decision::Wait;
        }
        if !self.exclude_used(io, namespace, id) {
            return Decision::DenyDelegation;
        }
        let Some(pending) = self.caching.queue.op(id) else { return Decision::Wait };
        let Some(Command::Request { op, .. }) = &pending.command else { return Decision::Wait };
        // Compute the lock set: the directory entries and inodes that the operation needs. Do so
        // again if the previous lock set was read-only, as for a create that found an existing
        // file. Another session may have removed that file meanwhile, in which case the create
        // modifies the directory after all.
        if pending.lock_set.as_ref().is_none_or(|lock_set| lock_set.changes.is_empty()) {
            // Recall directory delegations first, because only their holders know the directories'
            // current entries.
            let recalls = lock_set::directory_recalls(namespace, id.session, op);
            if !recalls.is_empty() && !io.has_injected_bug(InjectedBug::RecallIgnored) {
                if matches!(op, Op::OpenSnapshots(_)) {
                    return self.recall_for_snapshot(io, metadata, id, recalls);
                }
                self.caching.request_recalls(io, metadata, Waiter::Op(id), recalls);
                return Decision::Wait;
            }
            let nonempty = lock_set::nonempty_directory(namespace, op);
            let lock_set = lock_set::compute(namespace, op);
            // Removing a non-empty directory will fail, so do not recall the directory:
            // applications may be working in it.
            if nonempty.is_some_and(|ino| !self.caching.queue.is_changing(ino)) {
                return Decision::Propose;
            }
            // If a request for write delegations must be denied, do so before registering its lock
            // set. The queue tracks one pending request per inode, so registering would displace
            // the request of the session that is about to get the delegation. Conflicting
            // operations would then not wait for that session.
            let is_refused = |ino: &InodeId| self.is_in_use(io, namespace, id.session, *ino);
            if lock_set.acquires.iter().any(is_refused) {
                return Decision::DenyDelegation;
            }
            let dismisses =
                |ino: &InodeId| self.caching.dismiss_other_writers(io, id.session, *ino);
            if lock_set.acquires.iter().any(dismisses) {
                return Decision::DenyDelegation;
            }

            let queue = &mut self.caching.queue;
            if queue.waits_for_hold(io.now, id, &lock_set) {
                return Decision::Wait;
            }
            for &(file, _) in lock_set.changes.iter().filter(|it| !namespace.is_directory(it.0)) {
                queue.recalls.contention.on_change(io.now, id.session, file);
            }
            queue.set_lock_set(id, lock_set);
        }
        let queue = &mut self.caching.queue;
        for refused in queue.take_conflicting_acquires(id) {
            deny_delegation(io, metadata, refused);
        }
        if queue.waits_for_acquire(id) || queue.waits_for_reclaims(id) {
            return Decision::Wait;
        }
        let mut conflicts = self.caching.conflicts(io, namespace, id);
        if io.has_injected_bug(InjectedBug::ReadersForgotten) && self.caching.queue.acquires(id) {
            conflicts.clear();
        }
        let conflicts = self.caching.account_for_claims(io, metadata, id, conflicts);
        let must_wait = self.caching.request_recalls(io, metadata, Waiter::Op(id), conflicts);
        if must_wait && !io.has_injected_bug(InjectedBug::RecallIgnored) {
            return Decision::Wait;
        }
        if !self.exclude_delegated_data(id) {
            return Decision::DenyDelegation;
        }
        self.decide_for_subtrees(io, metadata, id)
    }

    /// Recalls a directory that is about to get its `.snap`. A snapshot must not cost the holder
    /// its buffered changes, so the delegation is revoked only if that process has exited.
    fn recall_for_snapshot(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        id: OpId,
        recalls: Vec<(SessionId, Recall)>,
    ) -> Decision {
        let leases = &mut self.caching.leases;
        let mut holders = recalls.iter().map(|(holder, _)| *holder);
        let waiter = match holders.find(|holder| leases.is_expired(io.now, *holder)) {
            None => Waiter::NonEvictingOp(id),
            Some(holder) if io.absent_clients.has_exited(io.now, holder) => Waiter::Op(id),
            Some(holder) => {
                leases.await_return(io, &metadata.namespace, holder, id.session);
                return Decision::Fail(Status::SilentWriter);
            }
        };

        self.caching.request_recalls(io, metadata, waiter, recalls);
        Decision::Wait
    }

    /// Like [`Self::exclude_used`], for the files whose data other sessions have kept through the
    /// recalls. Changing their links at the leader is cheaper than reading them again.
    fn exclude_delegated_data(&mut self, id: OpId) -> bool {
        let Caching { delegations, queue, .. } = &mut self.caching;
        let Some(Op::AcquireWrites(inos)) = queue.get(id).and_then(PendingOp::requested) else {
            return true;
        };
        let is_kept = |ino| {
            let mut holders = delegations.sessions_with(ino);
            holders.any(|(other, held)| {
                other != id.session && held.delegation.contains(Delegation::DATA)
            })
        };
        let remaining =
            inos.iter().map(|&ino| if is_kept(ino) { InodeId(0) } else { ino }).collect();
        queue.replace_acquired(id, remaining)
    }

    /// The last admission step: coordinates an otherwise conflict-free operation with subtree
    /// operations (forks, recursive removals and usage sums). The operation may be a subtree
    /// operation itself, or touch a subtree on which a subtree operation is in progress.
    fn decide_for_subtrees(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        id: OpId,
    ) -> Decision {
        let namespace = &metadata.namespace;
        let queue = &mut self.caching.queue;
        let Some(pending) = queue.get(id) else { return Decision::Wait };
        let Some(op) = pending.requested() else { return Decision::Wait };
        // Reject new entries in a removed subtree. The subtree is freed incrementally, and anything
        // added to it would be lost.
        let is_removed =
            |ino| namespace.is_in_removed_directory(ino) && !namespace.is_in_staged_tree(ino);
        if lock_set::target_directory(op).is_some_and(is_removed) {
            return Decision::Fail(Status::NotFound);
        }
        if let Err(status) = self.uncounted.admit(namespace, op) {
            return Decision::Fail(status);
        }
        let Some(directory) = lock_set::subtree_root(namespace, op) else {
            let changes = pending.lock_set.iter().flat_map(|lock_set| &lock_set.changes);
            let changed: Vec<InodeId> = changes.map(|(ino, _)| *ino).collect();
            let moves = lock_set::moves(op);
            return match queue.subtrees.block_conflicting(namespace, id, &moves, &changed) {
                true => Decision::Wait,
                false if self.acquires_newly_used(io, namespace, id) => Decision::DenyDelegation,
                false => Decision::Propose,
            };
        };
        if io.now.since(pending.reply_to.received) > ABANDONED_AFTER {
            return Decision::Fail(Status::Busy);
        }
        let is_open = |ino| is_any_open(namespace, &self.open_files, ino);
        if let Err(status) = namespace.check_pinned_trees(op, is_open) {
            return Decision::Fail(status);
        }
        let is_fork = matches!(op, Op::Fork(_));
        let is_usage_sum = matches!(op, Op::Measure(_));
        // A removal must not silently discard other sessions' writes, so it evicts unresponsive
        // writers.
        let is_removal = matches!(op, Op::RemoveTree(_));
        let frees_quota = is_removal && !namespace.quotas_of(&[directory]).is_empty();
        // The removal of an ancestor may be in the log already.
        let parents = lock_set::directories(op);
        if frees_quota && queue.subtrees.block_conflicting(namespace, id, &[], &parents) {
            return Decision::Wait;
        }
        let waiter = if is_removal { Waiter::Op(id) } else { Waiter::NonEvictingOp(id) };
        let is_awaiting = queue.recalls.is_awaited_by(waiter);
        if !is_awaiting && io.has_injected_bug(InjectedBug::GrantedBeforeCopy) {
            queue.subtrees.skip_rescan(id);
        }
        let now = io.now;
        let leases = &self.caching.leases;
        let is_silent = |session| !is_removal && leases.is_expired(now, session);
        let subtree = SubtreeOp { id, directory, is_fork, is_usage_sum, frees_quota };
        let log = log_state(metadata);
        match queue.subtrees.advance(namespace, subtree, log, is_awaiting, is_silent) {
            SubtreeAction::Wait => Decision::Wait,
            SubtreeAction::Propose => Decision::Propose,
            SubtreeAction::Recall(_) if io.has_injected_bug(InjectedBug::CopiedUnreported) => {
                Decision::Propose
            }
            SubtreeAction::Recall(items) => {
                self.caching.request_recalls(io, metadata, waiter, items);
                Decision::Wait
            }
        }
    }

    /// Checks a request for write delegations again. While it waited, a subtree operation may have
    /// started.
    fn acquires_newly_used(&self, io: &Io, namespace: &Namespace, id: OpId) -> bool {
        let lock_set = self.caching.queue.get(id).and_then(|op| op.lock_set.as_ref());
        let mut acquired = lock_set.iter().flat_map(|lock_set| &lock_set.acquires);
        acquired.any(|&ino| self.is_in_busy_subtree(io, namespace, ino))
    }

    /// Whether a subtree operation blocks write delegations on the inode.
    fn is_in_busy_subtree(&self, io: &Io, namespace: &Namespace, ino: InodeId) -> bool {
        self.caching.queue.subtrees.may_contain(namespace, ino)
            && !io.has_injected_bug(InjectedBug::GrantedBeforeCopy)
    }

    /// Called before proposing an operation. A create gets no write delegation if its directory is
    /// inside the target of a subtree operation, or if an operation is waiting for the directory's
    /// quota.
    fn withhold_write_delegation(&self, io: &Io, namespace: &Namespace, command: &mut Command) {
        if let Command::Request { op, .. } = command
            && let Op::Create { parent, acquire_write, .. } = op
            && *acquire_write
        {
            *acquire_write = !self.is_in_busy_subtree(io, namespace, *parent)
                && !self.is_quota_awaited(namespace, *parent)
                && !self.uncounted.denies_delegation(namespace, *parent);
        }
    }

    /// Called when a log entry has completed part of an operation. Requeues the operation for the
    /// next part.
    pub(crate) fn on_part_done(
        &mut self,
        metadata: &mut MetadataStore,
        id: OpId,
        command: &Command,
    ) {
        let queue = &mut self.caching.queue;
        if queue.subtrees.on_part_done(id) {
            let reply_to = metadata.take_reply(command);
            queue.put_back(id, reply_to, command);
        }
    }

    /// Resumes subtree operations at the end of each event loop iteration.
    pub(crate) fn end_iteration(&mut self, metadata: &MetadataStore) {
        let ready = self.caching.queue.subtrees.end_iteration(log_state(metadata));
        self.caching.queue.make_ready(ready);
    }

    /// Filters a request for several write delegations. Inodes that are in use elsewhere or cached
    /// by an unresponsive session are replaced with the placeholder `InodeId(0)`: most are
    /// requested speculatively and are not worth waiting for. Returns false if no inode remains.
    fn exclude_used(&mut self, io: &Io, namespace: &Namespace, id: OpId) -> bool {
        let Caching { leases, delegations, queue, .. } = &self.caching;
        let Some(pending) = queue.get(id).filter(|pending| pending.lock_set.is_none()) else {
            return true;
        };
        let Some(Op::AcquireWrites(inos)) = pending.requested() else { return true };
        let is_silent = |other: SessionId| {
            other != id.session
                && leases.silence(io.now, other) > SILENT_AFTER
                && !leases.is_expired(io.now, other)
        };
        let is_excluded = |ino: InodeId| {
            self.is_in_use(io, namespace, id.session, ino)
                || delegations.sessions_with(ino).any(|(other, _)| is_silent(other))
        };
        let remaining = inos.iter().map(|&ino| if is_excluded(ino) { InodeId(0) } else { ino });
        let remaining: Vec<InodeId> = remaining.collect();
        self.caching.queue.replace_acquired(id, remaining)
    }

    /// Whether other sessions are changing or locking the file, or waiting to, which rules out a
    /// write delegation. Readers and open descriptors do not prevent the delegation: they only lose
    /// their cache, and their next access recalls the delegation. A directory whose files others
    /// cache is an exception, because they would lose all of them.
    fn is_in_use(&self, io: &Io, namespace: &Namespace, session: SessionId, ino: InodeId) -> bool {
        let queue = &self.caching.queue;
        queue.is_changed_by_other(session, ino)
            || queue.recalls.is_write_recalled(session, ino)
            || self.caching.busy.has_alternating_writers(ino)
            || self.caching.awaits_searcher(io.now, session, ino)
            || self.is_in_busy_subtree(io, namespace, ino)
            || !namespace.quota_allows_delegation(session, ino)
            || self.is_quota_awaited(namespace, ino)
            || self.uncounted.denies_delegation(namespace, ino)
            || self.caching.reaping.denies_delegation(namespace, ino)
            || !self.caching.delegations.others_covering(session, ino).is_empty()
            || self.locks.is_wanted_by_other(session, ino)
            || namespace.is_locked_by_other(session, ino)
            || namespace.is_claimed_by_other(session, ino)
            || namespace.writer(ino).is_some_and(|writer| writer != session)
    }
}

/// For the queries that can wait for a recall.
fn may_have_large_reply(query: &Query) -> bool {
    matches!(
        query,
        Query::Extents { .. }
            | Query::LookupFile { .. }
            | Query::ReadDirectory { .. }
            | Query::Xattr { .. }
            | Query::Xattrs { .. }
    )
}

fn log_state(metadata: &MetadataStore) -> LogState {
    let group = metadata.group.as_ref();
    group.map_or(LogState { last: 0, applied: 0 }, |group| LogState {
        last: group.last_index(),
        applied: group.applied_index(),
    })
}

fn deny_delegation(io: &mut Io, metadata: &MetadataStore, refused: PendingOp) {
    let attributes = match refused.requested() {
        Some(Op::AcquireWrite { ino }) => metadata.namespace.attributes(*ino),
        _ => Err(Status::Conflict),
    };
    match attributes {
        Ok(attributes) => {
            let replied = OpReply::WriteDelegation { granted: false, attributes };
            metadata.reply_to_op(io, refused.reply_to, replied)
        }
        Err(status) => metadata.fail(io, refused.reply_to, status),
    }
}

/// Queries.
impl Admission {
    /// Answers a query once this node has confirmed its leadership. If another session has a write
    /// delegation on the inode, the query waits for that session to commit. Queries from an ended
    /// session are rejected, because its application may rely on a lock that has passed to another
    /// session.
    pub(crate) fn answer_query(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        reply_to: ReplyTo,
        session: SessionId,
        query: Query,
        if_delegated: IfDelegated,
    ) {
        if metadata.namespace.session(session).is_none() {
            return metadata.fail(io, reply_to, Status::SessionGone);
        }
        if metadata.namespace.suspension_blocks_query(session, &query) {
            return metadata.fail(io, reply_to, SUSPENDED);
        }
        if self.locks.delays_query(io, metadata, &mut self.caching.leases, session, &query) {
            return metadata.fail(io, reply_to, Status::Busy);
        }
        let is_delegated = |ino| metadata.namespace.writer(ino).is_some_and(|it| it != session);
        let if_delegated = match (if_delegated, &query) {
            (
                IfDelegated::Recall(Freshness::Entry),
                &Query::Lookup { parent, .. } | &Query::LookupFile { parent, .. },
            ) if is_delegated(parent) => IfDelegated::Revoke,
            _ => if_delegated,
        };
        if let (IfDelegated::Recall(_), &Query::Attributes { ino }) = (if_delegated, &query)
            && metadata.namespace.writer(ino).is_none()
        {
            self.caching.releases.on_committed(ino);
        }

        let recalls =
            self.recalls_for_query(io, &metadata.namespace, session, &query, if_delegated);
        let may_wait = !recalls.is_empty() || matches!(query, Query::Sync(_));
        if may_wait && !self.caching.queue.admits_read(session, &query) {
            return metadata.fail(io, reply_to, Status::Busy);
        }
        if let Query::Sync(stage) = query
            && self.waits_for_writers(io, metadata, reply_to, session, stage)
        {
            return;
        }
        if !recalls.is_empty() && !io.has_injected_bug(InjectedBug::RecallIgnored) {
            let read = BlockedRead { reply_to, session, query, if_delegated, since: io.now };
            let waiter = self.caching.queue.add_blocked_read(read);
            self.caching.request_recalls(io, metadata, waiter, recalls);
            return;
        }

        let link = reply_to.link;
        let result = if let Query::Files { directory, after } = query {
            let page = (directory, after);
            let covered = self.caching.cover_files(io, &metadata.namespace, link, session, page);
            Ok(covered.unwrap_or((QueryReply::Done, Vec::new())))
        } else {
            self.query(io, metadata, session, &query).map(|mut answer| {
                let namespace = &metadata.namespace;
                if let QueryReply::Attributes(found) = &mut answer
                    && if_delegated == IfDelegated::Revoke
                    && self.open_paths(io, namespace, session).leads_through(found.ino)
                {
                    // No current attributes have this version, so no cache mistakes these for them.
                    found.version = 0;
                }
                let grants =
                    self.caching.grant_for_query(io, namespace, link, session, &query, &mut answer);
                if let (Query::Attributes { ino }, &QueryReply::Attributes(found)) =
                    (&query, &answer)
                    && if_delegated != IfDelegated::Revoke
                    && namespace.session(session).is_some_and(|record| record.is_caching)
                    && self.has_silent_writer(io, namespace, session, *ino)
                {
                    answer = QueryReply::Incomplete(found);
                }
                (answer, grants)
            })
        };
        match result {
            Ok((answer, grants)) => {
                let term = metadata.leader_term().unwrap_or_default();
                let epoch = io.map.epoch;
                let response = Response::QueryReply { answer, grants, term, epoch };
                io.reply(reply_to, Ok(response), Bytes::new());
            }
            Err(status) => metadata.fail(io, reply_to, status),
        }
    }

    /// Whether the session's queries about the inode would wait for one that does not respond.
    fn has_silent_writer(
        &self,
        io: &Io,
        namespace: &Namespace,
        session: SessionId,
        ino: InodeId,
    ) -> bool {
        let writer = namespace.writer(ino).filter(|it| *it != session);
        let claimants = self.caching.claims_in_the_way(namespace, session, ino).map(|(it, _)| it);
        claimants.chain(writer).any(|it| self.caching.leases.is_expired(io.now, it))
    }

    /// The write delegations and store claims that the query waits for next.
    fn recalls_for_query(
        &self,
        io: &Io,
        namespace: &Namespace,
        session: SessionId,
        query: &Query,
        if_delegated: IfDelegated,
    ) -> Vec<(SessionId, Recall)> {
        let Caching { leases, releases, .. } = &self.caching;
        if let Query::AwaitSilentWriters(directory) = *query {
            let is_silent = |other| other != session && leases.is_expired(io.now, other);
            return recalls_from(namespace, directory, is_silent);
        }

        let is_spared = |writer| match (if_delegated, query) {
            (IfDelegated::Revoke, _) => false,
            _ if leases.is_expired(io.now, writer) => true,
            (IfDelegated::Recall(Freshness::Released), &Query::Attributes { ino }) => {
                !releases.may_cover_writes(writer, ino)
            }
            (IfDelegated::Recall(_), _) => false,
        };
        let first_claim = || {
            namespace.store_claims().next()?;
            lock_set::first_recall(namespace, query, |ino, _| {
                let mut claims = self.caching.claims_in_the_way(namespace, session, ino);
                claims.find(|(claimant, _)| !is_spared(*claimant))
            })
        };
        let paths = self.open_paths(io, namespace, session);
        let delegation = lock_set::first_recall(namespace, query, |ino, need| {
            let recall = lock_set::recall_for_reader(namespace, session, ino);
            recall.filter(|(writer, _)| !is_spared(*writer) && !paths.can_answer(ino, need))
        });
        Vec::from_iter(delegation.or_else(first_claim))
    }

    fn open_paths<'a>(
        &'a self,
        io: &'a Io,
        namespace: &'a Namespace,
        session: SessionId,
    ) -> OpenPaths<'a> {
        OpenPaths { io, namespace, leases: &self.caching.leases, session }
    }

    /// Makes a `Sync` query wait until all other sessions have committed their writes. Recalls
    /// their write delegations, and is called again once the delegations are returned. Delegations
    /// granted later are ignored. `stage` records what was already recalled. Returns true if the
    /// query is waiting or has failed.
    fn waits_for_writers(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        reply_to: ReplyTo,
        session: SessionId,
        stage: SyncStage,
    ) -> bool {
        let namespace = &metadata.namespace;
        let queue = &mut self.caching.queue;
        // Skip a silent session once others have taken over some of its files. Otherwise nothing
        // could make a sync succeed for ten minutes after a mount was killed.
        let leases = &self.caching.leases;
        let is_abandoned =
            |writer| leases.is_expired(io.now, writer) && namespace.is_suspended(writer);
        let other_writers = || {
            namespace.writers().filter(|(_, writer)| *writer != session && !is_abandoned(*writer))
        };
        let is_directory = |(ino, _): &(InodeId, SessionId)| namespace.is_directory(*ino);
        // Recall directory delegations first: until they are returned, the leader does not know
        // which files were created in those directories.
        let (next, writers): (SyncStage, Vec<(InodeId, SessionId)>) = match stage {
            SyncStage::Begin if other_writers().any(|writer| is_directory(&writer)) => {
                (SyncStage::DirectoriesRecalled, other_writers().filter(is_directory).collect())
            }
            SyncStage::Begin | SyncStage::DirectoriesRecalled => {
                (SyncStage::AllRecalled, other_writers().collect())
            }
            SyncStage::AllRecalled => (SyncStage::AllRecalled, Vec::new()),
        };
        let recall = |(ino, _)| lock_set::recall_for_reader(namespace, session, ino);
        let mut items = Vec::from_iter(writers.into_iter().filter_map(recall));
        // An exclusive claim may have replaced a recalled delegation.
        let is_awaited =
            |ino| stage == SyncStage::Begin || namespace.exclusive_claimant(ino).is_some();
        let claims =
            namespace.store_claims().filter(|(ino, it)| is_awaited(*ino) && !is_abandoned(*it));
        items.extend(claims.map(|(ino, claimant)| (claimant, claim_recall(ino))));
        if items.is_empty() {
            return false;
        }
        // Evicting a writer with an expired lease would lose its dirty data. Fail the query
        // instead, since the client only wants to know whether everything is committed.
        if items.iter().any(|(writer, _)| self.caching.leases.is_expired(io.now, *writer)) {
            metadata.fail(io, reply_to, Status::SilentWriter);
            return true;
        }
        let query = Query::Sync(next);
        let read = BlockedRead {
            reply_to,
            session,
            query,
            if_delegated: IfDelegated::Recall(Freshness::Current),
            since: io.now,
        };
        let waiter = queue.add_blocked_read(read);
        self.caching.request_recalls(io, metadata, waiter, items);
        true
    }

    fn query(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        session: SessionId,
        query: &Query,
    ) -> Result<QueryReply, Status> {
        let namespace = &metadata.namespace;
        match query {
            Query::Open { ino, sequence } => {
                // An inode that is being freed cannot be opened any more.
                if self.open_files.is_being_freed(namespace.enclosing_fork(*ino))
                    || namespace.is_partly_freed(*ino)
                    || !namespace.exists(*ino)
                {
                    return Err(Status::Stale);
                }
                self.open_files.open(session, *ino, *sequence);
                namespace.attributes(*ino).map(QueryReply::Attributes)
            }
            Query::Release { ino, sequence } => {
                self.open_files.close(session, *ino, *sequence);
                if namespace.is_orphan(*ino) {
                    // The next round of tasks frees the inode if it is not still open somewhere.
                    metadata.tasks.run_round_at(io.now);
                }
                Ok(QueryReply::Done)
            }
            Query::Reclaim { term, open, delegations, last } => {
                self.reclaim(namespace, *term, session, open, delegations, *last)?;
                Ok(QueryReply::Done)
            }
            Query::Space => Ok(QueryReply::Space(self.absences.space(io.now, namespace))),
            Query::SpaceIn(ino) => {
                let space = self.absences.space(io.now, namespace);
                Ok(QueryReply::Space(namespace.limit_by_quota(*ino, space)))
            }
            Query::Breakdown(index) => {
                let known = self.space_holders.request(io.now, namespace, *index);
                Ok(known.map_or(QueryReply::Done, QueryReply::Breakdown))
            }
            Query::MountsAtRisk => {
                Ok(QueryReply::MountsAtRisk(mount_risks::list(io, namespace, &self.caching.leases)))
            }
            Query::Sync(_) | Query::AwaitSilentWriters(_) => Ok(QueryReply::Done),
            Query::TestLock { ino, kind, key, range, mode } => {
                let owner = LockOwner { kind: *kind, session, key: *key };
                namespace.test_lock(*ino, owner, *range, *mode)
            }
            query => namespace.query(query),
        }
    }

    /// Handles one message of a *reclaim*, in which a session reports its delegations and open
    /// files to a new leader. A reclaim addressed to another Raft term may be stale and is ignored.
    /// The reply carries the current term, so the session reclaims again.
    fn reclaim(
        &mut self,
        namespace: &Namespace,
        term: Term,
        session: SessionId,
        open: &[(InodeId, u64)],
        delegations: &[(InodeId, Delegation)],
        last: bool,
    ) -> Result<(), Status> {
        if term != self.caching.term() {
            return Ok(());
        }
        // The session may still have a file open that was freed during a partition. Skip such
        // files, so that they cannot overflow the open file table and fail the reclaim. Keep files
        // that the session created locally and has not flushed yet; their inode numbers come from
        // the ranges reserved for the session.
        let record = namespace.session(session).ok_or(Status::SessionGone)?;
        let numbers =
            SessionInodeNumbers { last: record.last_inode, blocks: record.blocks.clone() };
        let may_be_open =
            |(ino, _): &(InodeId, u64)| namespace.exists(*ino) || numbers.may_choose(*ino);
        let open: Vec<(InodeId, u64)> = open.iter().copied().filter(may_be_open).collect();
        self.open_files.reclaim(session, &open, last, |ino| namespace.exists(ino))?;
        self.caching.delegations.reclaim(session, delegations, last)?;
        if last {
            self.caching.queue.on_reclaimed(session);
        }
        Ok(())
    }
}
