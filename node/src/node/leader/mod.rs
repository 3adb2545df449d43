//! The leader role: serves clients' metadata requests, monitors the other members and collects
//! garbage.
//!
//! None of this state is replicated. A new leader starts empty and derives its tasks from the
//! namespace.

mod admission;
mod clients;
mod cluster;
mod coherence;
pub(crate) mod gc;
mod hot_inodes;
mod quotas;
mod reads;
mod space_holders;
mod uncounted;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::link::LinkId;
use dfs_proto::posix::locks::LockOwner;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, Attributes, Delegation, Epoch, InodeId, NodeId, SessionId, Term};
use dfs_proto::wire::access_times::{RenewAfter, RenewedLease};
use dfs_proto::wire::activity::Waiting;
use dfs_proto::wire::footprint::AffectedEntry;
use dfs_proto::wire::membership::MemoryPressure;
use dfs_proto::wire::message::{Findings, Grant, Notice, Request, Response};
use dfs_proto::wire::namespace::{Op, OpReply, Query, Space, WriteIf};
use dfs_proto::wire::pipelining::Pipelined;

use super::data::storage::Storage;
use super::io::{Io, Purpose, ReplyTo};
use super::membership::formation::Formation;
use super::replication::store::MetadataStore;
use super::replication::tasks::{LeaderTask, LeaderTasks};
use crate::namespace::{Command, Effect, Namespace, owner_of};
use admission::Admission;
use clients::evictions::Evictions;
use clients::hot_directories::HotDirectories;
use clients::open_files::OpenFiles;
use clients::refusals::Refusals;
use clients::roster::Roster;
use clients::save_snapshots::SaveSnapshots;
use clients::sessions::Renewal;
use clients::shortage::Shortage;
use clients::upload_turns::UploadTurns;
use cluster::departures::Departures;
use cluster::level::FirstClients;
use cluster::members::Members;
use coherence::caching::{Caching, table_max};
use coherence::recalls::OpId;
use gc::deletions::Deletions;
use gc::leak_check::LeakCheck;
use gc::orphans::Orphans;
use gc::removals::Removals;
use reads::{PendingRead, Reads};
use space_holders::{SpaceHolders, removed_files};

pub(crate) use cluster::absences::has_space_without;
pub(crate) use cluster::drain::on_drain;
pub(crate) use cluster::members::Load;
pub(crate) use cluster::saves::{Saves, is_founding};
pub(crate) use gc::deletions::DeletionRequest;
pub(crate) use reads::{IfDelegated, Read};

/// A status report names at most this many quarantined items; the node logs all of them. A
/// quarantined item is background work that was suspended because it causes a panic.
const QUARANTINED_REPORTED_MAX: usize = 3;

/// The state of the leader role, which lasts for one term.
pub(crate) struct Leader {
    term: Term,
    pub members: Members,
    pub first_clients: FirstClients,
    pub departures: Departures,
    pub saves: Saves,
    save_snapshots: SaveSnapshots,
    admission: Admission,
    orphans: Orphans,
    pub removals: Removals,
    leak_check: LeakCheck,
    deletions: Deletions,
    upload_turns: UploadTurns,
    shortage: Shortage,
    evictions: Evictions,
    reads: Reads,
    pub roster: Roster,
    pub refusals: Refusals,
    /// The directories that clients use most, for `dfs top`.
    pub hot_directories: HotDirectories,
    /// Epoch of the cluster map that was last sent to all members.
    sent_epoch: Epoch,
    /// `Some` while the map is being sent to clients; holds the last link that received it.
    map_clients: Option<Option<LinkId>>,
}

impl Leader {
    /// `predecessor`: the previous leader, and when this node last received a message from it.
    pub(crate) fn new(
        io: &Io,
        metadata: &mut MetadataStore,
        term: Term,
        predecessor: Option<(NodeId, Time)>,
    ) -> Self {
        tracing::info!(term = term.0, node = %io.id, "this node now leads the namespace");
        let has_no_cluster = io.map.cluster.0 == 0;
        metadata.clock.begin_term(io.now, io.wall, has_no_cluster);
        metadata.tasks = LeaderTasks::new(io.now);
        if io.has_injected_bug(InjectedBug::ForgetRequestTable) {
            metadata.namespace.forget_outcomes_for_test();
        }
        Leader {
            term,
            members: Members::new(predecessor),
            first_clients: FirstClients::default(),
            departures: Departures::new(io.now),
            saves: Saves::default(),
            save_snapshots: SaveSnapshots::default(),
            admission: Admission::new(io, metadata, term),
            orphans: Orphans::default(),
            removals: Removals::default(),
            leak_check: LeakCheck::default(),
            deletions: Deletions::default(),
            upload_turns: UploadTurns::default(),
            shortage: Shortage::default(),
            evictions: Evictions::default(),
            reads: Reads::default(),
            roster: Roster::default(),
            refusals: Refusals::default(),
            hot_directories: HotDirectories::default(),
            sent_epoch: Epoch(0),
            map_clients: None,
        }
    }
}

/// Periodic tasks.
impl Leader {
    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// When [`Self::advance_tasks`] has to be called next.
    pub(crate) fn next_deadline(&self, metadata: &MetadataStore) -> Time {
        // Each iteration does only a bounded amount of this work, so continue immediately.
        if self.reads.has_proven()
            || self.admission.caching.queue.subtrees.has_unfinished()
            || self.admission.caching.delegations.has_discarded()
            || self.map_clients.is_some()
        {
            return Time(0);
        }
        let next_scan = self.admission.uncounted.waste.next_deadline();
        let next_scan = next_scan.min(self.admission.space_holders.next_deadline());
        let waits = self.admission.caching.queue.holds.next_deadline();
        self.deletions.next_deadline().min(next_scan).min(waits).min(metadata.tasks.next_round())
    }

    /// Sends due deletions and, once per round, runs all other leader tasks.
    pub(crate) fn advance_tasks(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        storage: &mut Storage,
        formation: &Formation,
        founding_savers: &BTreeSet<Address>,
    ) {
        let Some(group) = &metadata.group else { return };
        let next_heartbeat = group.next_heartbeat();
        self.admission.advance_uncounted(io, metadata);
        let Admission { space_holders, open_files, .. } = &mut self.admission;
        space_holders.advance(io.now, &metadata.namespace, open_files);
        let deletions = self.deletions.take_due(io.now);
        let is_round = metadata.tasks.begin_round(io.now, next_heartbeat);
        for request in deletions {
            send_deletions(io, metadata, storage, request);
        }
        if !is_round {
            return;
        }
        metadata.namespace.quarantine.advance(io.now);
        let wall = metadata.clock.reference_wall(io.now, io.wall, self.members.wall_clocks());
        // Cluster time may be set back only while no file has a timestamp. The leader can check
        // this only once the log entries of earlier terms are applied, because they may create
        // files.
        let is_unused =
            metadata.applied_term == self.term && metadata.namespace.may_set_time_back();
        let is_clock_changing = metadata.clock.follow_wall(io.now, wall, is_unused);
        if is_clock_changing {
            metadata.propose_task(io, LeaderTask::PublishTime, Command::Noop);
        }
        cluster::setup::set_up_cluster(io, metadata, formation);
        self.saves.advance(io, metadata, &storage.repair.report(), founding_savers);
        self.members.advance(io, metadata, storage, self.term);
        self.admission.absences.advance(io, metadata, &storage.repair);
        self.saves.final_save.watch_skipped(io, &metadata.namespace, &mut self.admission.caching);
        self.departures.advance(io, metadata, &storage.repair, &mut self.saves);
        self.members.propose_voters(
            io,
            metadata,
            storage,
            &self.departures,
            formation.formed_index,
        );
        cluster::divergence::advance(io, metadata, &mut self.members);
        cluster::level::raise_when_stable(io, metadata, &mut self.members, storage);
        self.first_clients.advance(io, metadata, &self.members, is_clock_changing);
        let memory = self.members.chunk_memory(io, metadata, storage);
        self.evictions.check_memory(io.now, &metadata.namespace, memory);
        let Admission { caching, open_files, .. } = &mut self.admission;
        let victims = self.evictions.take_due(io, &metadata.namespace, &caching.leases, open_files);
        clients::sessions::expire(io, metadata, caching, &victims);
        let Admission { locks, .. } = &mut self.admission;
        locks.advance(io, metadata);
        self.admission.quotas_awaiting_retry.retain(|_, until| io.now < *until);
        // The limit depends on the memory of the voters, which may have changed.
        self.admission.open_files.max = table_max(&metadata.namespace);
        let Admission { caching, open_files, .. } = &mut self.admission;
        self.saves.has_given_way |= self.save_snapshots.advance(io, metadata, open_files);
        self.orphans.advance(io, metadata, caching, open_files);
        self.removals.advance(io, metadata);
        self.leak_check.advance(io.now, &metadata.namespace, open_files);
        self.admission.caching.advance(io, metadata);
    }

    /// Called after this process was paused. All other nodes seemed silent meanwhile, so every
    /// timeout is extended or starts again.
    pub(crate) fn on_pause(&mut self, now: Time, pause: Duration) {
        self.admission.absences.on_pause(pause);
        self.first_clients.on_pause(pause);
        self.orphans.on_pause(pause);
        self.leak_check.on_pause(pause);
        self.members.restart_timeouts(now);
        self.admission.caching.leases.restart(now);
        self.admission.caching.queue.recalls.restart(now);
    }

    /// Health findings from repair and from the leader's own checks.
    pub(crate) fn findings(
        &self,
        io: &Io,
        metadata: &MetadataStore,
        storage: &Storage,
    ) -> Findings {
        let mut findings = storage.repair.findings();
        findings.slow_nodes = self.members.slow_nodes(io).collect();
        findings.leaked_inodes = self.leak_check.leaked(&metadata.namespace);
        let quarantined = || metadata.namespace.quarantine.items();
        findings.quarantined =
            quarantined().take(QUARANTINED_REPORTED_MAX).map(ToString::to_string).collect();
        findings.quarantined_count = quarantined().count() as u64;
        let contention = &self.admission.caching.queue.recalls.contention;
        findings.contended = contention.report(io.now, &metadata.namespace);
        findings.refuses_writes = self.refusals.is_full(io.now, &metadata.namespace);
        findings.breakdown = self.admission.space_holders.latest(&metadata.namespace);
        let leases = &self.admission.caching.leases;
        findings.awaited = self.roster.awaited(io, &metadata.namespace, leases);
        findings.too_old = self.members.too_old.clone();
        findings
    }

    pub(crate) fn space_holders(&mut self) -> &mut SpaceHolders {
        &mut self.admission.space_holders
    }

    /// The space as `df` shows it.
    pub(crate) fn space(&self, now: Time, namespace: &Namespace) -> Space {
        self.admission.absences.space(now, namespace)
    }

    /// Called when a holder did not confirm that it has deleted these uploads. Retries the
    /// deletions a limited number of times.
    pub(crate) fn on_deletion_failed(&mut self, now: Time, request: DeletionRequest) {
        self.deletions.retry(now, request);
    }

    /// Sends a new map to every member. If the map came from the previous leader, waits until the
    /// change is applied locally.
    pub(crate) fn send_map_to_members(&mut self, io: &mut Io, namespace: &Namespace) {
        if io.map.epoch != namespace.map().epoch {
            self.map_clients = None;
        } else if self.sent_epoch != io.map.epoch {
            self.sent_epoch = io.map.epoch;
            for node in io.live_peers() {
                io.notify(node, Notice::Map(io.map.clone()), Bytes::new());
            }
            // A forming cluster may still be abandoned, so clients must not learn of it yet.
            self.map_clients = (!io.map.is_forming()).then_some(None);
        }
    }

    /// Sends a new map to every member, and then to a batch of clients per iteration.
    pub(crate) fn send_map(&mut self, io: &mut Io, namespace: &Namespace) {
        self.send_map_to_members(io, namespace);
        if let Some(after) = self.map_clients {
            let notice = Notice::Map(io.map.clone());
            let last = io.notify_clients_after(after, limits::MAP_CLIENTS_PER_TURN, &notice);
            self.map_clients = last.map(Some);
        }
    }

    /// Queue lengths and delegation counts, for metrics. The caller fills in `log`.
    pub(crate) fn waiting(&self) -> Waiting {
        let Caching { queue, delegations, .. } = &self.admission.caching;
        Waiting {
            log: 0,
            reads: self.reads.len() as u64,
            changes: queue.len() as u64,
            recalls: queue.recalls.len() as u64,
            delegations: delegations.len() as u64,
            recalls_sent: queue.recalls.sent(),
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.admission.open_files.check_invariants();
        self.admission.locks.check_invariants();
        self.admission.caching.delegations.check_invariants();
        self.admission.caching.queue.check_invariants();
        self.members.check_invariants();
        self.orphans.check_invariants();
        self.deletions.check_invariants();
        self.reads.check_invariants();
    }
}

fn send_deletions(
    io: &mut Io,
    metadata: &MetadataStore,
    storage: &mut Storage,
    DeletionRequest { holder, attempts, items }: DeletionRequest,
) {
    if holder == io.id {
        return storage.delete_uploads(io, &metadata.namespace, &items);
    }
    if io.map.is_live(holder) {
        let purpose = Purpose::Delete { holder, items: items.clone(), attempts: attempts + 1 };
        io.request(holder, Request::DeleteUploads { items }, purpose, limits::ATTEMPT_TIMEOUT);
    }
}

/// Requests from clients and nodes.
impl Leader {
    /// Handles an operation of a client.
    pub(crate) fn on_op(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        reply_to: ReplyTo,
        mut command: Command,
    ) {
        let Command::Request { session, number, ref mut op, .. } = command else { return };
        let dependency = Pipelined::unwrap(op);
        let op = &*op;
        self.hot_directories.on_op(io.now, op);
        let Admission { caching, locks, .. } = &mut self.admission;
        if !caching.queue.recalls.is_overdue(io.now, session) {
            caching.leases.renew_if_known(io.now, session);
        }
        if let Op::SetLock { ino, lock } = op
            && let Some(mode) = lock.mode
            && metadata
                .namespace
                .lock_blockers(*ino, owner_of(session, lock), lock.range, mode)
                .any(|held| held.owner.session != session)
        {
            caching.queue.recalls.contention.on_conflict(io.now, *ino);
        }
        // An operation that is already in the admission queue will be proposed, and must be
        // answered only from the log.
        let is_waiting = caching.queue.op(OpId { session, number }).is_some();
        // Bypass the lock queues until the log entries of earlier terms are applied. Before then,
        // the namespace may still show released locks, which could cause false deadlock errors.
        if let Op::SetLock { ino, lock } = op
            && caching.is_log_applied
            && !is_waiting
            && !locks.admit(io, metadata, &mut caching.leases, reply_to, session, *ino, lock)
        {
            return;
        }
        // This request will be denied, but the next one can succeed.
        if let Op::AcquireWrite { ino } = op {
            locks.recall(io, &metadata.namespace, *ino, |holder| holder.session != session);
        }
        if let Op::WriteIf(write) = op {
            self.upload_turns.on_commit(write);
        }
        self.admission.admit(io, metadata, reply_to, command, dependency);
    }

    /// Queues a read until a quorum confirms that this node is still the leader.
    pub(crate) fn on_read(
        &mut self,
        io: &mut Io,
        metadata: &MetadataStore,
        reply_to: ReplyTo,
        read: Read,
    ) {
        if let Read::Query { query, .. } = &read {
            self.hot_directories.on_query(io.now, query);
        }
        if !self.reads.admits(reply_to.link, &read) {
            return metadata.fail(io, reply_to, Status::Busy);
        }
        self.reads.push(io.now, reply_to, read);
    }

    /// Answers the reads for which leadership is proven.
    fn answer_reads(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        let Some(group) = &mut metadata.group else { return };
        for PendingRead { reply_to, received, read } in self.reads.take_due(io, group) {
            let result = match read {
                // Shed load: the client is about to time out and retry. If a busy leader spent all
                // its time on such attempts, no reply would ever arrive in time.
                Read::Query { .. } if io.now.since(received) > limits::ATTEMPT_TIMEOUT / 2 => {
                    Err(Status::Busy)
                }
                Read::Query { session, query, if_delegated } => {
                    self.admission.answer_query(
                        io,
                        metadata,
                        reply_to,
                        session,
                        query,
                        if_delegated,
                    );
                    continue;
                }
                Read::Renew(session, request) => {
                    let RenewAfter { answered_below, oldest_open_upload, term, .. } = request;
                    // Recalls for which the client is still committing get more time.
                    if term == self.term {
                        let caching = &mut self.admission.caching;
                        caching.on_writeback_running(
                            &metadata.namespace,
                            session,
                            &request.committing_recalls,
                            received,
                        );
                    }
                    let renewal = Renewal { session, answered_below, oldest_open_upload, received };
                    self.renew(io, metadata, reply_to.link, &renewal, request.known_updates)
                }
                Read::Fsck(check) => metadata.namespace.check(&check).map(Response::Fsck),
                Read::Sessions { session, ino } => {
                    let Admission { caching, open_files, .. } = &self.admission;
                    let (namespace, leases) = (&metadata.namespace, &caching.leases);
                    let removed = ino.is_none().then(|| removed_files(namespace, open_files));
                    let list = self.roster.list(io, namespace, leases, removed, session, ino);
                    Ok(Response::Sessions(list))
                }
                Read::Audit { node, items } => {
                    let verdicts = metadata.namespace.verdicts_for(node, &items);
                    let index = metadata.namespace.applied();
                    Ok(Response::Audited { verdicts, index })
                }
            };
            match result {
                Ok(response) => io.reply(reply_to, Ok(response), Bytes::new()),
                Err(status) => metadata.fail(io, reply_to, status),
            }
        }
    }

    fn renew(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        link: LinkId,
        renewal: &Renewal,
        known_updates: u64,
    ) -> Result<Response, Status> {
        let term = metadata.leader_term().unwrap_or_default();
        let epoch = io.map.epoch;
        let era = clients::sessions::renew(io, metadata, &mut self.admission.caching, renewal)
            .ok_or(Status::SessionGone)?;
        self.roster.on_renewed(io, link, renewal.session);
        self.roster.log_description(io, metadata, renewal.session);
        if let Some(suspension) = metadata.namespace.suspension(renewal.session) {
            return clients::sessions::report_suspension(
                io,
                metadata,
                link,
                renewal.session,
                suspension,
            );
        }
        let time = metadata.cluster_time(io);
        let delegations_max = self.delegations_max();
        if metadata.namespace.session(renewal.session).is_some_and(|record| record.is_caching)
            && let Some(updates) = metadata.namespace.access_updates(known_updates)
        {
            let lease = RenewedLease { term, epoch, time, era, delegations_max };
            return Ok(Response::RenewedWith { lease, updates });
        }
        Ok(Response::Renewed { term, epoch, time, era, delegations_max })
    }

    /// Reevaluates the unblocked operations and reads. Returns whether there were any.
    pub(crate) fn advance_admission(&mut self, io: &mut Io, metadata: &mut MetadataStore) -> bool {
        self.admission.advance(io, metadata)
    }

    /// Called at the end of each event loop iteration. Notifies lock waiters, and answers reads
    /// that waited for proof of leadership.
    pub(crate) fn finish_iteration(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        self.admission.caching.delegations.remove_discarded();
        self.admission.caching.send_over_new_links(io);
        self.admission.locks.notify_waiters(io, &metadata.namespace);
        self.shortage.ask_at_metadata_limit(io, &metadata.namespace);
        self.answer_reads(io, metadata);
        self.admission.end_iteration(metadata);
        self.admission.advance(io, metadata);
    }

    /// Called when the session has a new link. Notices to the session use it from now on.
    pub(crate) fn on_session_link(&mut self, session: SessionId) {
        self.admission.caching.on_session_link(session);
    }

    /// Takes the sessions' answers to recalls, and the delegations that they return.
    pub(crate) fn caching(&mut self) -> &mut Caching {
        &mut self.admission.caching
    }

    /// The session's delegation generation, which advances whenever all its delegations are voided.
    pub(crate) fn generation(&self, session: SessionId) -> u64 {
        self.admission.caching.delegations.generation(session)
    }

    /// The current per-session limit on inodes with read delegations.
    pub(crate) fn delegations_max(&self) -> u32 {
        self.admission.caching.delegations.share()
    }

    /// Called when a client no longer waits for a lock.
    pub(crate) fn on_lock_wait_ended(&mut self, session: SessionId, query: &Query) {
        if let Query::LeaveLockQueue { ino, kind, key, range } = query {
            let owner = LockOwner { kind: *kind, session, key: *key };
            self.admission.locks.leave(*ino, owner, *range);
        }
    }

    /// At the end of the term, removes and returns all waiting requests that are not in the log.
    pub(crate) fn take_waiting(&mut self) -> Vec<ReplyTo> {
        let mut waiting = self.admission.caching.queue.take_waiting();
        waiting.extend(self.reads.take_waiting());
        waiting.extend(self.first_clients.take_waiting());
        waiting
    }
}

/// A log entry that was applied.
pub(crate) struct Applied<'a> {
    pub term: Term,
    pub command: &'a Command,
    pub result: &'a Result<OpReply, Status>,
    /// The session that the entry opened, if it is new.
    pub opened: Option<SessionId>,
    /// Whether the entry duplicates a request that was already executed.
    pub is_duplicate: bool,
}

/// Consequences of applied entries.
impl Leader {
    /// Called before the effects of the entry are handled.
    pub(crate) fn on_applied(&mut self, io: &Io, metadata: &mut MetadataStore, applied: &Applied) {
        let Applied { term, command, result, .. } = *applied;
        let Admission { caching, open_files, locks, uncounted, .. } = &mut self.admission;
        if term == self.term {
            if !caching.is_log_applied {
                caching.on_log_applied(&metadata.namespace);
                // Run the periodic tasks immediately, because some were waiting for the entries of
                // earlier terms. In particular, `Orphans` records which inodes exist before this
                // term creates any.
                metadata.tasks.run_round_at(io.now);
            }
            // A session opened in this term has no delegations or open files from an earlier
            // leader, so it need not report (reclaim) any.
            if let Some(session) = applied.opened.filter(|_| result.is_ok()) {
                open_files.begin(session);
                caching.delegations.begin(session);
            }
        }
        if let Some(task) = LeaderTask::completed_by(command) {
            metadata.tasks.complete(task);
        }
        match command {
            // `Reap` and `Trim` free a limited amount per log entry, so start another round to free
            // the rest.
            Command::Reap { .. } => {
                open_files.end_freeing(|ino| metadata.namespace.exists(ino));
                metadata.tasks.run_round_at(io.now);
            }
            Command::Trim { .. } | Command::Shutdown(_) | Command::SetSaves(_) => {
                metadata.tasks.run_round_at(io.now)
            }
            // A newer description may have arrived meanwhile.
            Command::DescribeMount { session, .. } if result.is_ok() => {
                self.roster.log_description(io, metadata, *session)
            }
            // This completes the recalls that waited for the revoked delegations.
            Command::Revoke { session, .. } if term == self.term && result.is_ok() => {
                caching.void_delegations(&metadata.namespace, *session)
            }
            Command::Request { session, number, op, .. } => {
                // Ignore opens in log entries of earlier terms: if the file is still open, the
                // session lists it in its reclaim. The exception is an operation that the client
                // has retried at this leader. The client has not seen its result yet, so the
                // reclaim cannot list the file.
                if term == self.term || caching.queue.op(OpId::new(*session, *number)).is_some() {
                    record_opens(open_files, &metadata.namespace, *session, op, result);
                }
                if let Op::MarkRead(reads) = op {
                    let files = reads.iter().map(|(ino, _)| *ino);
                    caching.covered_files.discard_changed_pages(&metadata.namespace, files);
                }
                if let Op::ClaimStores(claim) | Op::ReleaseStores(claim) = op {
                    caching.on_claim_changed(&metadata.namespace, *session, claim.ino);
                }
                caching.releases.on_applied(*session, op);
                locks.on_applied(io.now, *session, op, result);
                if result.is_ok() {
                    uncounted.waste.on_applied(&metadata.namespace, op);
                }
            }
            _ => {}
        }
    }

    /// Called for each effect of an applied entry. For a client operation, `by` is its session.
    pub(crate) fn on_effect(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        effect: Effect,
        by: Option<SessionId>,
    ) {
        let now = io.now;
        if let Effect::Crowded(quota) = effect {
            self.admission.on_quota_nearly_full(io, &metadata.namespace, quota);
            return metadata.tasks.run_round_at(now);
        }
        let Admission { caching, open_files, locks, .. } = &mut self.admission;
        match effect {
            Effect::Deleted { hash, upload_id, holders } => {
                self.shortage.on_chunk_freed(now, &metadata.namespace);
                for holder in holders {
                    self.deletions.add(now, holder, (hash, upload_id));
                }
            }
            Effect::SessionOpened(session) => caching.leases.renew(now, session),
            Effect::SessionEnded(session) => {
                self.roster.end(session);
                caching.leases.end(session);
                open_files.end(session);
                caching.delegations.end(session);
                caching.queue.on_session_ended(session);
                locks.on_session_ended(session);
                metadata.tasks.run_round_at(now);
            }
            Effect::WrongReplicas { .. } => {}
            Effect::Unlocked(ino) => locks.on_changed(ino),
            Effect::Orphaned(ino) => {
                let is_recalled = caching.recall_removed(now, ino, by);
                let namespace = &metadata.namespace;
                let has_grace_period = self.orphans.on_orphaned(now, namespace, ino);
                // Of the directories in a removed subtree, only the root gets a grace period. With
                // a period per level, freeing a deep subtree would take minutes. The root gets no
                // grace period either if the reply to the removal waits for garbage collection.
                if namespace.is_directory(ino)
                    && (by.is_none() || self.removals.on_removed(now, namespace, ino))
                {
                    self.orphans.cancel_grace(ino);
                    metadata.tasks.run_round_at(now);
                }
                // Charge an open, unlinked file to its quota. Propose the charge before replying to
                // the unlink, so that it precedes the client's next write in the log.
                if gc::orphans::needs_charge(namespace, open_files, ino) {
                    _ = metadata.propose(io, Command::ChargeOrphans(vec![ino]));
                }
                if is_recalled || !has_grace_period {
                    metadata.tasks.run_round_at(now);
                }
            }
            Effect::MapChanged | Effect::Truncated(_) | Effect::Crowded(_) => {
                metadata.tasks.run_round_at(now)
            }
        }
    }

    /// Called when an entry has completed only part of a client operation. If no request is waiting
    /// for the result here, an earlier leader proposed the operation, and the client will retry.
    pub(crate) fn on_part_done(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        command: &Command,
    ) {
        let Command::Request { session, number, .. } = command else { return };
        let queue = &mut self.admission.caching.queue;
        let id = OpId::new(*session, *number);
        if queue.subtrees.is_pending(id) {
            return self.admission.on_part_done(metadata, id, command);
        }
        if metadata.is_awaited(command)
            && metadata.propose(io, command.clone()).is_err()
            && let Some(reply_to) = metadata.take_reply(command)
        {
            queue.remove_op(id);
            metadata.fail(io, reply_to, Status::Busy);
        }
    }

    /// The inodes that a rename or removal has moved or unlinked, which its client may not know.
    /// Must precede [`Self::on_op_finished`].
    pub(crate) fn relinked_inodes(&self, applied: &Applied) -> Option<Vec<InodeId>> {
        let Command::Request { session, number, op, .. } = applied.command else { return None };
        let footprint = op.footprint();
        let is_first_execution = applied.term == self.term && !applied.is_duplicate;
        if !is_first_execution || !footprint.names().any(AffectedEntry::changes_inode) {
            return None;
        }

        let pending = self.admission.caching.queue.get(OpId::new(*session, *number))?;
        let changed = pending.lock_set.as_ref()?.changes.iter().map(|(ino, _)| *ino);
        Some(changed.filter(|ino| footprint.directories().all(|parent| parent != *ino)).collect())
    }

    /// Called after a client operation's effects were handled. Unblocks the requests that waited
    /// for it.
    ///
    /// If an earlier leader proposed the operation and its retry is still queued here, returns
    /// where to send the result.
    pub(crate) fn on_op_finished(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        applied: &Applied,
    ) -> Option<ReplyTo> {
        let Command::Request { session, number, op, .. } = applied.command else { return None };
        let caching = &mut self.admission.caching;
        let committed: BTreeSet<InodeId> = match (op, applied.result) {
            _ if applied.is_duplicate => BTreeSet::new(),
            (Op::Commit(commits), Ok(OpReply::Committed { outcomes, .. })) => {
                let files = commits.iter().zip(outcomes).filter(|(_, outcome)| outcome.is_ok());
                files.map(|(commit, _)| commit.ino).collect()
            }
            // Without a reservation, a mount writes mapped pages through. Those of a recalled file
            // may be queued behind another file's.
            (Op::Write { ino, .. } | Op::WriteIf(WriteIf { ino, .. }), Ok(_)) => {
                let recalls = caching.queue.recalls.of_session(*session);
                caching.on_writeback_running(namespace, *session, &recalls, io.now);
                let is_recalled = !recalls.is_empty() && namespace.may_buffer(*session, *ino);
                if is_recalled { BTreeSet::from([*ino]) } else { BTreeSet::new() }
            }
            // The session committed changes to its delegated directories.
            (Op::Batch(batch) | Op::XattrBatch { batch, .. }, Ok(_)) => {
                let changes = batch.steps.iter().map(|step| &step.change);
                changes.flat_map(|change| change.directories().chain(change.inode())).collect()
            }
            _ => BTreeSet::new(),
        };
        let Caching { queue, delegations, busy, .. } = caching;
        for ino in committed {
            queue.recalls.on_writeback_committed(io.now, *session, ino);
        }
        let finished = queue.remove_op(OpId::new(*session, *number))?;
        let done = finished.lock_set.iter().filter(|_| applied.result.is_ok());
        let mut previous = None;
        for &(directory, _) in done.flat_map(|lock_set| &lock_set.names) {
            for other in delegations.others_covering(*session, directory) {
                delegations.count_covered_change(other, directory);
            }
            // A rename within the directory is one change.
            if previous.replace(directory) == Some(directory) {
                continue;
            }

            busy.on_entries_changed(io.now, *session, directory, finished.has_recalled(directory));
            if busy.is_busy(directory) {
                queue.recalls.contention.on_conflict(io.now, directory);
            }
        }
        finished.command.is_some().then_some(finished.reply_to)
    }

    /// Returns the delegations to grant with an operation's reply. A duplicate request gets no
    /// delegations, because it receives the first attempt's result, which may be stale.
    pub(crate) fn grant(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        reply_to: ReplyTo,
        applied: &Applied,
        replied: &OpReply,
    ) -> Vec<Grant> {
        match applied.command {
            Command::Request { session, op, .. } if !applied.is_duplicate => {
                let caching = &mut self.admission.caching;
                caching.grant_for_op(io, namespace, reply_to.link, *session, op, replied)
            }
            _ => Vec::new(),
        }
    }

    /// Returns the attributes of the directories whose entries the operation may have changed, if
    /// the session may cache them.
    pub(crate) fn changed_directories(
        &self,
        namespace: &Namespace,
        applied: &Applied,
        grants: &[Grant],
    ) -> Vec<Attributes> {
        let Command::Request { op, .. } = applied.command else { return Vec::new() };
        let either = Delegation::READ.with(Delegation::SEARCH);
        let may_cache = |ino: &InodeId| {
            grants.iter().any(|grant| grant.ino == *ino && grant.delegation.intersects(either))
        };
        let directories = coherence::lock_set::directories(op).into_iter().filter(may_cache);
        directories.filter_map(|ino| namespace.attributes(ino).ok()).collect()
    }

    /// Turns `NoSpace` into `FreeingSpace`, which makes the client retry, while space is being
    /// freed or other sessions may release reservations. Also asks other sessions to release
    /// reservations if this session got a smaller reservation than it requested.
    pub(crate) fn check_space(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        command: &Command,
        result: Result<OpReply, Status>,
    ) -> Result<OpReply, Status> {
        if let Command::Request { op: Op::WriteIf(write), .. } = command {
            let recalls = &self.admission.caching.queue.recalls;
            if result != Err(Status::MissingReceipts) {
                self.upload_turns.release(write);
            } else if !self.upload_turns.acquire(io.now, namespace, write, &recalls.sessions()) {
                return Err(Status::TooEarly);
            }
        }
        let refused = Err(Status::NoSpace);
        match result {
            Err(Status::NoSpace) => Err(self.check_refusal(io, namespace, command)),
            Err(Status::MissingReceipts) => {
                self.deletions.hurry(io.now);
                result
            }
            Err(Status::QuotaExceeded) => {
                let Admission { caching, open_files, .. } = &self.admission;
                let is_coming = matches!(command, Command::Request { op, .. }
                    if self.orphans.will_free_quota(namespace, caching, open_files, op));
                Err(if is_coming { Status::FreeingSpace } else { Status::QuotaExceeded })
            }
            Ok(OpReply::Committed { mut outcomes, attributes }) if outcomes.contains(&refused) => {
                let status = self.check_refusal(io, namespace, command);
                let without_space = outcomes.iter_mut().filter(|outcome| **outcome == refused);
                without_space.for_each(|outcome| *outcome = Err(status));
                Ok(OpReply::Committed { outcomes, attributes })
            }
            Ok(OpReply::Reserved { bytes, .. }) => {
                if let Command::Request { session, op, .. } = command
                    && matches!(op, Op::SetReservation { bytes: wanted, .. } if bytes < *wanted)
                {
                    self.shortage.ask_for_reserved_space(io, namespace, *session, op);
                    // Writes can do without a reservation, but stores into a mapping cannot.
                    if bytes < limits::CHUNK_BYTES_MAX as u64
                        && !self.save_snapshots.on_refusal(
                            namespace,
                            &self.admission.open_files,
                            command,
                        )
                    {
                        self.evict_for(io, namespace, *session, op);
                    }
                }
                result
            }
            Ok(OpReply::Batch { refused: Some(_), .. }) | Err(_) => result,
            Ok(_) => {
                self.shortage.on_success(io, namespace, command);
                result
            }
        }
    }

    /// See [`Evictions::on_refusal`].
    fn evict_for(&mut self, io: &mut Io, namespace: &Namespace, by: SessionId, op: &Op) -> bool {
        let Admission { caching, open_files, .. } = &mut self.admission;
        self.evictions.on_refusal(io, namespace, &mut caching.leases, open_files, by, op)
    }

    /// Returns the status of an operation that was refused with `NoSpace`, see
    /// [`Self::check_space`].
    fn check_refusal(&mut self, io: &mut Io, namespace: &Namespace, command: &Command) -> Status {
        // A save gives way before any mount is evicted.
        let gives_way =
            self.save_snapshots.on_refusal(namespace, &self.admission.open_files, command);
        // The fork's own unfinished image is about to be freed, and a retry would only rebuild it.
        if let Command::Request { op: Op::Fork(fork), .. } = command
            && namespace.image(fork.source).is_some()
            && !gives_way
        {
            return Status::NoSpace;
        }
        let mut expects_space = self.admission.absences.expects_space(io.now, namespace);
        // Ask for reserved space even if there is garbage, because a busy cluster always has some.
        if !expects_space && let Command::Request { session, op, .. } = command {
            self.shortage.wait_for_stalled(io.now, namespace, &self.admission.caching);
            expects_space = self.shortage.ask_for_reserved_space(io, namespace, *session, op);
            expects_space |= !gives_way && self.evict_for(io, namespace, *session, op);
        }
        expects_space |= gc::orphans::expects_space(namespace, &self.admission.open_files, command);
        expects_space |= gives_way;
        expects_space |= self.shortage.expects_savings(io.now);
        expects_space |= namespace.pressure() == MemoryPressure::Critical;
        if !expects_space {
            self.refusals.on_refused(io.now, namespace, command);
        }
        if expects_space { Status::FreeingSpace } else { Status::NoSpace }
    }
}

/// Records the files that an operation leaves open. A created file counts as open immediately, so
/// that it survives an unlink by another client before the creator gets the reply. A retry at a new
/// leader counts too, because that leader did not see the first attempt. A late duplicate is
/// ignored if the file was closed meanwhile.
fn record_opens(
    open_files: &mut OpenFiles,
    namespace: &Namespace,
    session: SessionId,
    op: &Op,
    result: &Result<OpReply, Status>,
) {
    let opened = match (op, result) {
        (Op::Create { keep_open: true, .. }, Ok(OpReply::Entry { attributes, created, .. })) => {
            if !created {
                open_files.forget_close(session, attributes.ino);
            }
            vec![(attributes.ino, 0)]
        }
        (Op::StageFile(_) | Op::StageTree, Ok(OpReply::Entry { attributes, .. })) => {
            vec![(attributes.ino, 0)]
        }
        (Op::Fork(_) | Op::BeginSave, Ok(OpReply::Entry { attributes, .. }))
            if namespace.is_save_snapshot(attributes.ino)
                && namespace.is_orphan(attributes.ino) =>
        {
            vec![(attributes.ino, 0)]
        }
        // The batch unlinked these inodes while the session has them open. Each comes with the
        // sequence number of its latest open, so that a delayed close from before that open is
        // ignored. The number is 0 if the session opened the file only by creating it.
        (Op::Batch(batch) | Op::XattrBatch { batch, .. }, Ok(_)) => batch.open_orphans.clone(),
        _ => return,
    };
    // Skip inodes that no longer exist. A duplicate request may refer to an inode that has since
    // been freed.
    for (ino, sequence) in opened.into_iter().filter(|(ino, _)| namespace.exists(*ino)) {
        open_files.open(session, ino, sequence);
    }
}
