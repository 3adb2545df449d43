//! Cache coherence through delegations, as in NFSv4. The leader grants delegations with its
//! replies, recalls them before conflicting changes, and stops waiting for sessions whose lease has
//! expired.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::cluster::map::Member;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::link::LinkId;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Cookie, Delegation, InodeId, SessionId, Term};
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::message::{Grant, Notice, Recall};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Query, QueryReply};

use super::admission_queue::AdmissionQueue;
use super::busy_directories::BusyDirectories;
use super::covered_files::CoveredFiles;
use super::delegations::DelegationTable;
use super::leases::{LEASE_EXPIRES_AFTER, Leases};
use super::lock_set;
use super::reaping::Reaping;
use super::recalls::{OpId, PendingRecall, Waiter, claim_recall};
use super::reclaims::PendingReclaims;
use super::releases::Releases;
use super::silent_holders::{Need, RETRY_GAP, grace_period};
use crate::namespace::{Command, Namespace, Session, SessionState};
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;
use crate::raft::RaftGroup;

/// The delegation table may use 1/16 of the smallest voter's namespace memory. Each (session,
/// inode) entry takes `DELEGATION_BYTES`. Near the limit, clients are asked to return delegations.
/// The table of open files has the same entry limit.
const DELEGATION_MEMORY_SHARE: u64 = 16;
const DELEGATION_BYTES: u64 = 64;

/// One term's leases, delegations and admission queue.
pub(crate) struct Caching {
    term: Term,
    pub leases: Leases,
    pub delegations: DelegationTable,
    pub(crate) covered_files: CoveredFiles,
    pub(crate) busy: BusyDirectories,
    pub queue: AdmissionQueue,
    pub(crate) reaping: Reaping,
    pub(crate) releases: Releases,
    /// The silent sessions that forks and snapshots have skipped since the last round of tasks.
    pub(crate) newly_skipped: BTreeSet<SessionId>,
    /// Whether all entries of earlier terms have been applied.
    pub is_log_applied: bool,
    /// Sessions that switched links in this event loop iteration.
    relinked: BTreeSet<SessionId>,
}

/// Recalls.
impl Caching {
    /// Creates the state for a new term.
    pub(crate) fn new(io: &Io, metadata: &MetadataStore, term: Term) -> Self {
        let has_injected_bug = io.has_injected_bug(InjectedBug::LeasesCutShort);
        let too_early = Duration::from_secs(if has_injected_bug { 2 } else { 0 });
        let mut caching = Caching {
            term,
            leases: Leases::new(io.now - too_early, others_led_until(io, metadata) - too_early),
            delegations: DelegationTable::new(table_max(&metadata.namespace)),
            covered_files: CoveredFiles::default(),
            busy: BusyDirectories::default(),
            queue: AdmissionQueue::default(),
            reaping: Reaping::default(),
            releases: Releases::default(),
            newly_skipped: BTreeSet::new(),
            is_log_applied: false,
            relinked: BTreeSet::new(),
        };
        if metadata.applied_term >= term {
            caching.on_log_applied(&metadata.namespace);
        }
        caching
    }

    /// Called once all log entries of earlier terms are applied. Only then does the namespace show
    /// which sessions may be caching: one of the last entries may have reopened an expired session,
    /// and the previous leader may have granted that session delegations. Read delegations are not
    /// replicated, so each caching session must *reclaim* them by reporting them to this leader.
    pub(crate) fn on_log_applied(&mut self, namespace: &Namespace) {
        self.is_log_applied = true;
        let mut unreclaimed = BTreeSet::new();
        for (id, session) in namespace.sessions().filter(|(_, session)| session.is_caching) {
            match session.state {
                SessionState::Open => _ = unreclaimed.insert(id),
                // The session lost its delegations before this term, so its cache may be stale.
                _ => self.delegations.void(id),
            }
        }
        self.queue.expect_reclaims(PendingReclaims::new(namespace, unreclaimed));
        self.queue.on_log_applied();
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// Returns the delegations that must be recalled before the operation is proposed.
    pub(crate) fn conflicts(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        id: OpId,
    ) -> Vec<(SessionId, Recall)> {
        let Some(op) = self.queue.op(id) else { return Vec::new() };
        let Some(lock_set) = &op.lock_set else { return Vec::new() };
        let Caching { delegations, covered_files, busy, .. } = self;
        let mut recalls =
            lock_set.conflicts(id.session, &op.invalidated, delegations, busy, namespace);
        if !io.has_injected_bug(InjectedBug::StalePageServed) {
            covered_files
                .discard_changed_pages(namespace, lock_set.changes.iter().map(|(ino, _)| *ino));
        }
        if !io.has_injected_bug(InjectedBug::DirectoryHoldersForgotten) {
            let (by, done) = (id.session, &op.invalidated);
            recalls.extend(covered_files.conflicts(by, lock_set, done, delegations, namespace));
        }
        let forgotten = match (io.config.injected_bug, lock_set.acquires.is_empty()) {
            (Some(InjectedBug::SearchOutlivesChmod), true) => Some(Delegation::SEARCH),
            _ => io.has_injected_bug(InjectedBug::DataHoldersForgotten).then_some(Delegation::DATA),
        };
        if let Some(forgotten) = forgotten {
            recalls.retain_mut(|(session, item)| {
                let Recall::Inode { ino, keep } = item else { return true };
                *keep = keep.with(forgotten);
                delegations.held(*session, *ino) != forgotten
            });
        }
        recalls
    }

    /// Recalls `items` on behalf of `waiter`. Read delegations of sessions with expired leases are
    /// voided instead. Returns whether there is anything to wait for.
    pub(crate) fn request_recalls(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        waiter: Waiter,
        mut items: Vec<(SessionId, Recall)>,
    ) -> bool {
        let now = io.now;
        let namespace = &metadata.namespace;
        let sessions = items.iter().map(|(session, _)| *session);
        let mut silent: Vec<SessionId> =
            sessions.filter(|session| self.leases.is_expired(now, *session)).collect();
        silent.sort_unstable();
        silent.dedup();
        let may_revoke = silent.iter().any(|it| self.leases.may_revoke(io, namespace, *it));
        for session in silent {
            self.void_delegations(namespace, session);
            items.retain(|(other, item)| {
                *other != session
                    || recalls_write_delegation(namespace, session, item)
                    || recalls_claim(namespace, session, item)
            });
        }
        let waits = !items.is_empty();
        for number in self.queue.recalls.request(now, waiter, items) {
            let Some(recall) = self.queue.recalls.get(number) else { continue };
            for item in &recall.items {
                if let Recall::Name { directory, .. } = item {
                    // Count the recall. After many single-entry recalls, the next change recalls
                    // the whole directory.
                    self.delegations.count_name_recall(recall.session, *directory);
                }
            }
        }
        if waits {
            self.send_recalls(io);
            if may_revoke {
                self.revoke_from_silent_sessions(io, metadata);
            }
        }
        waits
    }

    /// Recalls the delegations on a removed inode from all sessions except `by`, which removed it.
    /// Returns whether there were any. For example, an unlink in a delegated directory recalls
    /// nothing beforehand, yet other sessions may have reached the inode by file handle.
    pub(crate) fn recall_removed(
        &mut self,
        now: Time,
        ino: InodeId,
        by: Option<SessionId>,
    ) -> bool {
        let others = self.delegations.sessions_with(ino).filter(|(other, _)| Some(*other) != by);
        let recall = |(other, _)| (other, Recall::Inode { ino, keep: Delegation::NONE });
        let items: Vec<(SessionId, Recall)> = others.map(recall).collect();
        if items.is_empty() {
            return false;
        }
        // No read has this number, so nothing waits for these recalls.
        let nobody = Waiter::Read(self.queue.recalls.next_number());
        self.queue.recalls.request(now, nobody, items);
        true
    }

    /// Recalls the search delegations on the directory from the sessions that match. Returns
    /// whether there were any.
    fn recall_search(
        &mut self,
        now: Time,
        ino: InodeId,
        matches: impl Fn(&BusyDirectories, SessionId) -> bool,
    ) -> bool {
        let keep = Delegation::READ.with(Delegation::NAMES).with(Delegation::FILES);
        let keep = keep.with(Delegation::WRITE);
        let searchers = self.searchers(ino).filter(|session| matches(&self.busy, *session));
        let items = Vec::from_iter(searchers.map(|session| (session, Recall::Inode { ino, keep })));
        if items.is_empty() {
            return false;
        }

        // No read has this number, so nothing waits for these recalls.
        let nobody = Waiter::Read(self.queue.recalls.next_number());
        self.queue.recalls.request(now, nobody, items);
        true
    }

    fn searchers(&self, ino: InodeId) -> impl Iterator<Item = SessionId> {
        let holders = self.delegations.sessions_with(ino);
        holders.filter(|(_, held)| held.delegation.contains(Delegation::SEARCH)).map(|(id, _)| id)
    }

    /// Called when `session` asks for a write delegation. Recalls the search delegations of the
    /// directory's other writers, and returns whether there were any. The request must then be
    /// refused: they may have stopped because they have vanished, and nobody should wait for that.
    pub(crate) fn dismiss_other_writers(
        &mut self,
        io: &mut Io,
        session: SessionId,
        ino: InodeId,
    ) -> bool {
        let is_other_writer =
            |busy: &BusyDirectories, other| other != session && busy.is_writer(other, ino);
        if !self.busy.is_busy(ino) || !self.recall_search(io.now, ino, is_other_writer) {
            return false;
        }

        self.busy.forget_other_writers(session, ino);
        self.send_recalls(io);
        true
    }

    /// Whether another session has yet to give up its search delegation, as it was asked to.
    pub(crate) fn awaits_searcher(&self, now: Time, session: SessionId, ino: InodeId) -> bool {
        self.searchers(ino).any(|other| {
            other != session
                && self.queue.recalls.is_recalled(other, ino, Delegation::SEARCH)
                && !self.leases.is_expired(now, other)
        })
    }

    /// Whether a session has yet to acknowledge a recall of the inode, and to report its open.
    pub(crate) fn is_being_recalled(&self, ino: InodeId) -> bool {
        let mut holders = self.delegations.sessions_with(ino);
        holders.any(|(session, held)| self.queue.recalls.is_recalled(session, ino, held.delegation))
    }

    /// Called before `children` are unlinked from a removed directory. Recalls a batch of the
    /// delegations on the children and on the directory, and suspends new ones. Returns whether any
    /// such delegation exists.
    pub(crate) fn recall_all(
        &mut self,
        now: Time,
        namespace: &Namespace,
        directory: InodeId,
        children: Vec<InodeId>,
    ) -> bool {
        self.reaping.suspend(now, directory);
        // A fork (a copy-on-write copy of a directory) shares unmodified inodes with its source.
        // The shared inodes have no records of their own and disappear with the fork, so recall
        // their whole range of inode numbers.
        let directory_inos =
            namespace.shared_inode_range(directory).unwrap_or(directory..=directory);
        let mut items = Vec::new();
        for inos in std::iter::once(directory_inos).chain(children.into_iter().map(|ino| ino..=ino))
        {
            let writer = namespace.writer(*inos.start()).map(|session| (*inos.start(), session));
            let held = self.delegations.held_between(inos).take(limits::COMMAND_VISITS_MAX);
            let recall = |(ino, session)| (session, Recall::Inode { ino, keep: Delegation::NONE });
            items.extend(held.chain(writer).map(recall));
        }
        // Remove duplicates, because a writer may also hold a read delegation.
        items.sort_unstable();
        items.dedup();
        let is_any = !items.is_empty();
        items.retain(|(session, item)| !self.queue.recalls.contains(*session, item));
        // No read has this number, so nothing waits for these recalls.
        let nobody = Waiter::Read(self.queue.recalls.next_number());
        self.queue.recalls.request(now, nobody, items);
        is_any
    }

    /// Voids the read delegations of a session whose lease has expired. Its write delegations
    /// remain, because they are recorded in the log.
    pub(crate) fn void_delegations(&mut self, namespace: &Namespace, session: SessionId) {
        self.delegations.void(session);
        self.queue.on_reclaimed(session);
        for number in self.queue.recalls.of_session(session) {
            let waits_for_writer = self.queue.recalls.get(number).is_some_and(|recall| {
                recall.items.iter().any(|item| {
                    matches!(item, Recall::Inode { ino, .. }
                        if namespace.writer(*ino) == Some(session))
                        || recalls_claim(namespace, session, item)
                })
            });
            if !waits_for_writer {
                self.queue.finish_recall(number);
            }
        }
    }

    /// Sends due recalls. A disconnected session gets them when it reconnects.
    fn send_recalls(&mut self, io: &mut Io) {
        for number in self.queue.recalls.take_due(io.now) {
            let Some(recall) = self.queue.recalls.get(number) else { continue };
            if recall.claimed_file().is_some() {
                continue;
            }
            let notice = Notice::Recall { term: self.term, number, items: recall.items.clone() };
            io.notify_session(recall.session, notice);
        }
    }

    /// Called when the session switches links. Its notices move to the new link, so that a recall
    /// cannot overtake the reply that granted the delegation.
    pub(crate) fn on_session_link(&mut self, session: SessionId) {
        self.relinked.insert(session);
    }

    /// Resends recalls over new links. Runs only once per event loop iteration, because a session
    /// may switch links with every request.
    pub(crate) fn send_over_new_links(&mut self, io: &mut Io) {
        if self.relinked.is_empty() {
            return;
        }
        while let Some(session) = self.relinked.pop_first() {
            self.queue.recalls.resend(io.now, session);
        }
        self.send_recalls(io);
    }

    /// Periodic work: recomputes the per-session delegation limit, resends recalls and times out
    /// waits.
    pub(crate) fn advance(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        let now = io.now;
        self.delegations.update_shares(table_max(&metadata.namespace));
        self.queue.recalls.contention.expire(now);
        // A kernel caches nothing under a search delegation, so sessions should get others again.
        for ino in self.busy.take_quiet(now) {
            self.recall_search(now, ino, |_, _| true);
        }
        self.queue.holds.expire(now);
        self.covered_files.expire_pages(now);
        // Stop waiting for reclaims once the leases of earlier terms have expired. This is safe
        // because a renewal extends a session's delegations only after its reclaim.
        if self.leases.are_earlier_expired(now) {
            for session in self.queue.unreclaimed() {
                tracing::info!(%session, "session did not reclaim; voiding its delegations");
                self.delegations.void(session);
                self.queue.on_reclaimed(session);
            }
        }
        // Fail the reads that have timed out. The recalls that they triggered stay pending.
        for read in self.queue.take_expired_reads(now) {
            metadata.fail(io, read.reply_to, Status::Unavailable);
        }
        self.queue.recalls.note_claim_progress(|session| !self.leases.is_expired(now, session));
        for session in self.queue.take_progress(now) {
            io.report_recall_progress(session, self.term);
        }
        self.queue.subtrees.requeue_waiting();
        self.send_recalls(io);
        self.wait_for_fading_sessions(io, &metadata.namespace);
        self.revoke_from_silent_sessions(io, metadata);
    }

    /// On a failing network, stray messages can keep a holder's lease alive for longer than others'
    /// calls would wait by themselves.
    fn wait_for_fading_sessions(&self, io: &mut Io, namespace: &Namespace) {
        let recalls = &self.queue.recalls;
        for holder in recalls.sessions() {
            let is_fading = !self.leases.is_in_contact(io.now, holder)
                && !self.leases.is_expired(io.now, holder);
            if !is_fading || namespace.revoke_delay(holder).is_some() {
                continue;
            }

            for recall in recalls.of_session(holder).into_iter().filter_map(|it| recalls.get(it)) {
                if recall.stalled_for(io.now) > LEASE_EXPIRES_AFTER {
                    let waiters = self.queue.sessions_behind(&recall.waiters);
                    waiters.into_iter().for_each(|waiter| io.ask_to_wait(waiter));
                }
            }
        }
    }

    /// Handles the recalls from sessions whose lease has expired.
    fn revoke_from_silent_sessions(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        let silent: Vec<SessionId> = self
            .queue
            .recalls
            .sessions()
            .into_iter()
            .filter(|session| self.leases.is_expired(io.now, *session))
            .collect();
        for session in silent {
            self.void_delegations(&metadata.namespace, session);
            // The callers of earlier requests may be gone, and a path walk no longer has to wait.
            // But a session that only ignores a recall may be revived before they can repeat.
            let is_in_contact = self.leases.is_in_contact(io.now, session);
            let age = match is_in_contact {
                true => RETRY_GAP,
                false => self.leases.silence(io.now, session) - LEASE_EXPIRES_AFTER,
            };
            for number in self.queue.recalls.of_session(session) {
                self.refuse_waiters(io, metadata, number, io.now - age);
            }

            // Neither a `Sync` query nor a fork may cost the session its dirty data.
            for read in self.queue.end_non_evicting_recalls(io.now, session, is_in_contact) {
                metadata.fail(io, read.reply_to, Status::SilentWriter);
            }
            if !self.leases.may_revoke(io, &metadata.namespace, session) {
                for read in self.queue.release_non_evicting_waiters(session) {
                    metadata.fail(io, read.reply_to, Status::SilentWriter);
                }
            }

            for number in self.queue.recalls.of_session(session) {
                self.revoke_or_wait(io, metadata, number);
            }
        }
    }

    /// Refuses the requests that arrived `until` then, and are blocked on the recall.
    fn refuse_waiters(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        number: u64,
        until: Time,
    ) {
        for reply_to in self.queue.take_stalled_waiters(io.now, number, until) {
            metadata.fail(io, reply_to, Status::SilentWriter);
        }
    }

    /// Revokes the write delegations in a recall if a request is blocked on them, unless it has to
    /// sit out the grace period.
    fn revoke_or_wait(&mut self, io: &mut Io, metadata: &mut MetadataStore, number: u64) {
        let Some(recall) = self.queue.recalls.get(number) else { return };
        let is_needed = recall.waiters.iter().any(|waiter| waiter.may_revoke());
        if !is_needed && !io.has_injected_bug(InjectedBug::RevokedForNobody) {
            return;
        }
        let (namespace, holder) = (&metadata.namespace, recall.session);

        // A client that is in contact but ignores the recall gets no default grace period.
        let tolerance = if self.leases.is_in_contact(io.now, holder) {
            namespace.revoke_delay(holder).unwrap_or_default()
        } else {
            grace_period(io, namespace, holder)
        };
        let is_ignored = recall.overdue_for(io.now) > tolerance;
        let mut must_revoke = is_ignored || self.leases.may_revoke(io, namespace, holder);
        for waiter in self.queue.sessions_behind(&recall.waiters) {
            must_revoke |= self.leases.arbitrate(io, namespace, holder, waiter, Need::Inode);
        }

        let mut inos = Vec::from_iter(recall.awaited_inodes());
        if io.has_injected_bug(InjectedBug::RevokedForNobody) {
            inos.extend(recall.items.iter().filter_map(|item| match item {
                Recall::Inode { ino, .. } => Some(*ino),
                Recall::Name { .. } => None,
            }));
        }
        inos.retain(|ino| namespace.may_buffer(holder, *ino));
        if !must_revoke || inos.is_empty() {
            // If they stayed queued for the whole grace period, they would block requests that need
            // nothing from that session, and their clients would suspect the leader.
            return self.refuse_waiters(io, metadata, number, io.now - limits::ATTEMPT_TIMEOUT / 2);
        }
        revoke(io, metadata, &mut self.leases, holder, inos);
    }

    /// Called when the session acknowledges a recall.
    pub(crate) fn on_recall_acknowledged(
        &mut self,
        now: Time,
        namespace: &Namespace,
        session: SessionId,
        term: Term,
        number: u64,
    ) {
        let is_expected = |recall: &&PendingRecall| recall.session == session && self.term == term;
        let Some(recall) = self.queue.recalls.get(number).filter(is_expected) else { return };
        let still_writes = |item: &Recall| recalls_write_delegation(namespace, session, item);
        if recall.items.iter().any(still_writes) {
            return tracing::debug!(%session, number, "recalled write delegation not returned");
        }
        let Some(recall) = self.queue.finish_recall(number) else { return };
        let has_reader = recall.waiters.iter().any(|waiter| matches!(waiter, Waiter::Read(_)));
        for item in &recall.items {
            let (ino, delegation) = match item {
                Recall::Inode { ino, keep } => {
                    let is_for_reader = has_reader && !keep.contains(Delegation::WRITE);
                    if !keep.contains(Delegation::READ) {
                        let delegations = &mut self.delegations;
                        self.covered_files.on_recalled(namespace, delegations, session, *ino);
                    } else if is_for_reader && namespace.is_directory(*ino) {
                        self.queue.holds.on_writer_recalled(now, *ino, recall.stalled_for(now));
                    }
                    let all = Delegation::READ.with(Delegation::NAMES).with(Delegation::FILES);
                    let all = all.with(Delegation::SEARCH);
                    // A read delegation includes the data.
                    let keeps_data = keep.contains(Delegation::READ);
                    let all = if keeps_data { all } else { all.with(Delegation::DATA) };
                    (*ino, all.without(*keep))
                }
                Recall::Name { directory, .. } => (*directory, Delegation::READ),
            };
            self.delegations.remove(session, ino, delegation);
        }
    }

    /// Called when the session reports that it is still flushing dirty data for the recalls in
    /// `numbers`. Only recalls of write delegations get more time; otherwise a mere reader could
    /// block everyone.
    pub(crate) fn on_writeback_running(
        &mut self,
        namespace: &Namespace,
        session: SessionId,
        numbers: &[u64],
        received: Time,
    ) {
        let recalls = &mut self.queue.recalls;
        for &number in numbers {
            let writes = |recall: &PendingRecall| {
                recall.items.iter().any(|item| recalls_write_delegation(namespace, session, item))
            };
            if recalls.get(number).is_some_and(writes) {
                recalls.on_writeback_running(received, session, number);
            }
        }
    }

    pub(crate) fn on_recall_progress(
        &mut self,
        now: Time,
        session: SessionId,
        term: Term,
        numbers: &[u64],
    ) {
        if term == self.term {
            numbers.iter().for_each(|number| self.queue.recalls.on_progress(now, session, *number));
        }
    }

    /// Called when the session returns delegations voluntarily.
    pub(crate) fn on_delegations_returned(
        &mut self,
        session: SessionId,
        delegations: &[(InodeId, Delegation)],
    ) {
        delegations
            .iter()
            .for_each(|&(ino, delegation)| self.delegations.remove(session, ino, delegation));
    }
}

/// Takes the write delegations and locks on `inos` away from a session whose lease has expired.
/// Evicts the session instead if the cluster's level is too low, or if the session buffers nothing.
pub(crate) fn revoke(
    io: &Io,
    metadata: &mut MetadataStore,
    leases: &mut Leases,
    session: SessionId,
    inos: Vec<InodeId>,
) {
    let Some(&ino) = inos.first() else { return };
    let namespace = &metadata.namespace;
    if !namespace.is_suspended(session) && !leases.is_ending(session, namespace.applied()) {
        let ino = ino.0;
        tracing::warn!(%session, ino, "revoking an unresponsive session's delegation or lock");
    }
    let is_caching = namespace.session(session).is_some_and(|record| record.is_caching);
    if is_caching {
        let command = Command::Revoke { session, inos };
        metadata.propose_task(io, LeaderTask::Revoke(session, ino), command);
    } else {
        metadata.propose_task(io, LeaderTask::Evict(session), Command::EndSession { session });
    }
    leases.on_end_proposed(session, metadata.last_index());
}

/// The latest time at which an earlier leader may have renewed leases.
fn others_led_until(io: &Io, metadata: &MetadataStore) -> Time {
    metadata.group.as_ref().map_or(io.now, RaftGroup::others_led_until)
}

/// The entry limit of the delegation table and of the open file table. It depends on the smallest
/// voter, so that any new leader has space for its predecessor's entries.
pub(crate) fn table_max(namespace: &Namespace) -> usize {
    (table_bytes(namespace) / DELEGATION_BYTES as usize).max(limits::DELEGATIONS_MIN)
}

/// The memory for the delegation table. Encoded pages of files may take as much again.
fn table_bytes(namespace: &Namespace) -> usize {
    let map = namespace.map();
    let voters = map.voters.iter().filter_map(|&voter| map.member(voter));
    let bytes = voters.map(Member::namespace_share).min().unwrap_or(0) / DELEGATION_MEMORY_SHARE;
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Whether the item recalls the session's write delegation, which only a log entry can end.
fn recalls_write_delegation(namespace: &Namespace, session: SessionId, item: &Recall) -> bool {
    matches!(item, Recall::Inode { ino, keep }
        if !keep.contains(Delegation::WRITE) && namespace.writer(*ino) == Some(session))
}

fn recalls_claim(namespace: &Namespace, session: SessionId, item: &Recall) -> bool {
    matches!(*item, Recall::Inode { ino, .. }
        if *item == claim_recall(ino) && namespace.has_store_claim(session, ino))
}

/// Grants.
impl Caching {
    /// Whether a reply over `link` may grant delegations. The session must be a caching one, with a
    /// valid lease and no overdue recall. `link` must also be the connection that carries its
    /// recalls, or a recall could overtake the grant.
    fn may_cache(&self, io: &Io, namespace: &Namespace, link: LinkId, session: SessionId) -> bool {
        let is_caching = |record: &Session| record.is_caching && record.state == SessionState::Open;
        io.is_session_link(session, link)
            && namespace.session(session).is_some_and(is_caching)
            && !self.queue.recalls.is_overdue(io.now, session)
            && !self.leases.is_expired(io.now, session)
    }

    /// Tries to grant a read delegation. Grants nothing if the inode is about to change or be
    /// freed, is a [contended](super::contention) file, is write-delegated to another session, or
    /// is being recalled from this session. A [busy](super::busy_directories) directory gets
    /// fewer delegations. Contention does not affect the holder of the write delegation.
    fn grant(
        &mut self,
        namespace: &Namespace,
        session: SessionId,
        ino: InodeId,
        mut delegation: Delegation,
    ) -> Option<Grant> {
        let recalls = &self.queue.recalls;
        let accepts_grants = !self.queue.is_changing(ino)
            && !recalls.is_recalled(session, ino, delegation)
            && !namespace.is_claimed_by_other(session, ino)
            && match namespace.writer(ino) {
                Some(writer) => writer == session,
                None if self.reaping.denies_delegation(namespace, ino) => false,
                None if self.busy.is_busy(ino) => {
                    delegation = self.delegation_in_busy_directory(session, ino, delegation);
                    true
                }
                None => !recalls.contention.is_contended(ino) || namespace.is_directory(ino),
            };
        (accepts_grants && self.delegations.grant(session, ino, delegation))
            .then_some(Grant { ino, delegation })
    }

    /// A session may begin to cache a busy directory's entries if it is a reader and lists them, or
    /// after many lookups. One is not enough, because Linux makes one before each change.
    fn delegation_in_busy_directory(
        &self,
        session: SessionId,
        ino: InodeId,
        delegation: Delegation,
    ) -> Delegation {
        let is_listing = delegation.contains(Delegation::NAMES.with(Delegation::READ));
        let has_names = self.delegations.held(session, ino).contains(Delegation::NAMES);
        let is_reader = is_listing && !self.busy.is_writer(session, ino);
        match has_names || is_reader || self.busy.is_mostly_read(ino) {
            true => delegation.without(Delegation::FILES),
            false => delegation.without(Delegation::FILES.with(Delegation::NAMES)),
        }
    }

    /// Like [`Self::grant`], for a reply that contains the inode's attributes. On a busy directory,
    /// also grants the search delegation, even while its entries are being changed.
    ///
    /// The read delegation is still granted if no change is pending, although the next one must
    /// recall it. It answers `stat`, and the permission checks that a mount cannot tell from one.
    fn grant_with_attributes(
        &mut self,
        namespace: &Namespace,
        session: SessionId,
        ino: InodeId,
        delegation: Delegation,
    ) -> Option<Grant> {
        // The permissions of `.snap` follow those of another inode.
        let may_search = self.busy.is_busy(ino)
            && namespace.writer(ino).is_none()
            && !namespace.is_snap_dir(ino)
            && !self.queue.is_changing_itself(ino)
            && !self.queue.recalls.is_recalled(session, ino, Delegation::SEARCH)
            && !self.reaping.denies_delegation(namespace, ino);
        if !may_search || !self.delegations.grant(session, ino, Delegation::SEARCH) {
            return self.grant(namespace, session, ino, delegation);
        }

        let exact = self.grant(namespace, session, ino, delegation);
        let delegation = exact.map_or(Delegation::NONE, |grant| grant.delegation);
        Some(Grant { ino, delegation: delegation.with(Delegation::SEARCH) })
    }

    /// Answers `Query::Files`. A session with a pending recall gets nothing, because its
    /// acknowledgment would count for a row that it has received since. Nor is a removed directory
    /// covered: [`Self::recall_removed`] would not find the holders when its files are unlinked.
    pub(crate) fn cover_files(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        link: LinkId,
        session: SessionId,
        (directory, after): (InodeId, Cookie),
    ) -> Option<(QueryReply, Vec<Grant>)> {
        let attributes = namespace.attributes(directory).ok()?;
        if !namespace.is_directory(directory)
            || namespace.writer(directory).is_some()
            || namespace.is_in_removed_directory(directory)
            || !self.may_cache(io, namespace, link, session)
            || !self.queue.recalls.of_session(session).is_empty()
        {
            return None;
        }
        let grant = self.grant(namespace, session, directory, Delegation::FILES)?;
        let queue = &self.queue;
        let is_cacheable = |ino| {
            !queue.is_changing(ino)
                && namespace.writer(ino).is_none()
                && namespace.store_claimants(ino).next().is_none()
                && !queue.recalls.contention.is_contended(ino)
        };
        let bytes_max = table_bytes(namespace);
        let page =
            self.covered_files.page(io.now, namespace, attributes, after, bytes_max, is_cacheable);
        self.covered_files.on_page_sent(session, directory, &page);
        Some((QueryReply::Files(page), vec![grant]))
    }

    /// Returns the delegations to grant with a query's reply. In a listing, also marks which
    /// entries have valid attributes, that is, are not write-delegated to another session.
    pub(crate) fn grant_for_query(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        link: LinkId,
        session: SessionId,
        query: &Query,
        answer: &mut QueryReply,
    ) -> Vec<Grant> {
        if let QueryReply::Directory { entries, .. } = answer {
            for entry in entries {
                entry.attributes_valid =
                    namespace.writer(entry.attributes.ino).is_none_or(|writer| writer == session)
                        && !namespace.is_claimed_by_other(session, entry.attributes.ino);
            }
        }
        if !self.may_cache(io, namespace, link, session) {
            return Vec::new();
        }
        let mut candidates = Vec::new();
        match (query, answer) {
            (
                Query::Lookup { parent, .. } | Query::LookupFile { parent, .. },
                QueryReply::Attributes(attributes) | QueryReply::File { attributes, .. },
            ) => {
                candidates
                    .extend([(*parent, Delegation::NAMES), (attributes.ino, Delegation::READ)]);
            }
            (
                Query::Lookup { parent, .. } | Query::LookupFile { parent, .. },
                QueryReply::Absent,
            ) => candidates.push((*parent, Delegation::NAMES)),
            (Query::ReadDirectory { ino, .. }, QueryReply::Directory { entries, .. }) => {
                candidates.push((*ino, Delegation::NAMES.with(Delegation::READ)));
                let valid = entries.iter().filter(|entry| entry.attributes_valid);
                candidates.extend(valid.map(|entry| (entry.attributes.ino, Delegation::READ)));
            }
            (
                Query::Attributes { ino }
                | Query::ReadLink { ino }
                | Query::Extents { ino, .. }
                | Query::Open { ino, .. },
                _,
            ) => {
                candidates.push((*ino, Delegation::READ));
            }
            _ => {}
        }
        let grant = |(ino, delegation): (InodeId, Delegation)| {
            self.busy.on_query(session, ino);
            if self.queue.recalls.contention.is_contended(ino) && !namespace.is_directory(ino) {
                let is_changing = self.queue.is_changing(ino);
                self.queue.recalls.contention.on_query(session, ino, is_changing);
            }
            match delegation.contains(Delegation::READ) {
                true => self.grant_with_attributes(namespace, session, ino, delegation),
                false => self.grant(namespace, session, ino, delegation),
            }
        };
        let mut grants: Vec<Grant> = candidates.into_iter().filter_map(grant).collect();
        if let Query::Open { ino, .. } = query {
            grants.extend(self.grant_data(session, *ino));
        }
        grants
    }

    /// Grants the delegation on an open file's data, if a pending recall has offered it. The
    /// session must still hold a delegation, so that no change to the data can have been admitted.
    fn grant_data(&mut self, session: SessionId, ino: InodeId) -> Option<Grant> {
        let (recalls, delegation) = (&self.queue.recalls, Delegation::DATA);
        (recalls.contains(session, &Recall::Inode { ino, keep: delegation })
            && !recalls.is_recalled(session, ino, delegation)
            && self.delegations.held(session, ino).intersects(Delegation::READ.with(delegation))
            && self.delegations.grant(session, ino, delegation))
        .then_some(Grant { ino, delegation })
    }

    /// Returns the delegations to grant with the reply to an operation that was just applied for
    /// the first time.
    pub(crate) fn grant_for_op(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        link: LinkId,
        session: SessionId,
        op: &Op,
        replied: &OpReply,
    ) -> Vec<Grant> {
        if !self.may_cache(io, namespace, link, session) {
            return Vec::new();
        }
        let mut grants = Vec::new();
        if let Op::Batch(batch) | Op::XattrBatch { batch, .. } = op {
            for step in &batch.steps {
                if let Change::Create { ino, kind, .. } = &step.change
                    && namespace.exists(*ino)
                {
                    grants.extend(self.grant(namespace, session, *ino, creator_delegations(kind)));
                }
            }
            return grants;
        }
        if let OpReply::Committed { attributes, .. } = replied {
            let grant = |ino| self.grant(namespace, session, ino, Delegation::READ);
            return attributes.iter().map(|file| file.ino).filter_map(grant).collect();
        }
        // The session may keep caching the directory: it knows how its own operation changed the
        // entries, and the reply contains the attributes.
        for directory in lock_set::directories(op) {
            let held = self.delegations.held(session, directory);
            let held = held.without(Delegation::FILES.with(Delegation::SEARCH));
            grants.extend(self.grant_with_attributes(namespace, session, directory, held));
        }
        let replied_ino = match replied {
            OpReply::WriteDelegation { granted: false, .. } => None,
            _ => replied.attributes().map(|attributes| attributes.ino),
        };
        let delegation = match (op, replied) {
            (Op::Create { kind, .. }, OpReply::Entry { created: true, .. }) => {
                creator_delegations(kind)
            }
            _ => Delegation::READ,
        };
        let grant = |ino| self.grant_with_attributes(namespace, session, ino, delegation);
        grants.extend(replied_ino.and_then(grant));
        grants
    }
}

/// The delegations for the session that created an inode. A new directory is empty, so the session
/// may also cache its entries (`NAMES`).
fn creator_delegations(kind: &NewKind) -> Delegation {
    match kind {
        NewKind::Directory => Delegation::READ.with(Delegation::NAMES),
        _ => Delegation::READ,
    }
}
