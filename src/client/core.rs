//! The client's sans-I/O state machine. [`Core`] only dispatches: it routes each call, link event
//! and timer to the component that handles it, then runs the follow-up work that the components
//! have queued.
//!
//! It runs one session with one cluster, and never switches to another. Its inputs are calls,
//! link events and time; its outputs are link actions and results. As in NFSv4, its bounded caches
//! are kept coherent by delegations, which the leader grants and recalls. Under a read delegation,
//! calls are served without a message. Under a write delegation, changes are buffered and committed
//! shortly afterwards. All other writes are replicated and committed before they complete.
//!
//! The state machine is layered. Each layer owns its state, calls only downward, and returns events
//! to the layer above:
//!
//! | layer | responsibility |
//! | --- | --- |
//! | `core` | dispatches inputs |
//! | `calls` | calls in progress and their dependencies; prefetching and compaction |
//! | `locks`, `writeback` | file locks; dirty data and the space reserved for it |
//! | `chunks` | chunk transfers and the chunk cache |
//! | `cluster` | cache coherence: applies replies and recalls, and reports open files |
//! | `metadata`, `delegation_policy` | cached metadata and delegations; which to request or keep |
//! | `requests` | RPCs to the leader: routing, retries, deduplication and the journal |
//! | `io`, `jobs` | links, timers, random numbers and the cluster map; work for other threads |
//!
//! Higher layers reach the bottom three through `cluster`. Deadlock avoidance is documented in
//! `calls/waiting.rs`. A mount uses the client through `mount_core.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::LinkEvent;
use dfs_proto::peers::PeersOutput;
use dfs_proto::posix::locks::LockKind;
use dfs_proto::posix::pages::blocks_of;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, Delegation, InodeId, Name};
use dfs_proto::wire::check;
use dfs_proto::wire::library::TOO_MANY_SESSIONS;
use dfs_proto::wire::message::{Failure, Notice, PROGRESS_NOTICE, Response};
use dfs_proto::wire::namespace::{Op, QueryReply};
use dfs_proto::wire::patience::WAIT_NOTICE;

use crate::calls::Calls;
use crate::calls::read::prefetch::{on_layouts_prefetched, on_listing, on_shuffled_prefetched};
use crate::calls::suspension::Salvage;
use crate::chunks::{Chunks, FetchReply};
use crate::cluster::Cluster;
use crate::config::{Config, TABLE_SHARE};
use crate::environment::{Environment, SessionKind};
use crate::ids::{CallId, InvalidationId, Token};
use crate::interface::{Call, Counters, Event, Output, Reply};
use crate::io::{Io, Phase, Timer, Waiter};
use crate::jobs::{Job, JobResult};
use crate::locks::{Locks, OwnerKey};
use crate::requests::{Body, Completed, RequestPurpose, Target, Terminated};
use crate::writeback::Writeback;

/// Dirty data may use 1/4 of the cache memory.
const WRITEBACK_SHARE: usize = 4;
/// A timer that is this late shows that the process was stopped, suspended or starved.
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// The client state machine: one session with one cluster. It does no I/O and reads no clock.
pub struct Core {
    pub(super) cluster: Cluster,
    pub(super) calls: Calls,
    salvage: Option<Salvage>,
    /// See [`Self::acquisitions`].
    pub(super) acquisitions: u64,
}

impl Core {
    /// Creates a client, which immediately starts probing for its cluster.
    pub fn new(config: Config, now: Time, seed: u64) -> Self {
        let dirty_max = if config.writeback {
            (config.cache_bytes / WRITEBACK_SHARE).min(limits::WRITEBACK_BYTES_MAX)
        } else {
            0
        };
        let table_max = config.cache_bytes / TABLE_SHARE;
        let cache_bytes = config.cache_bytes - dirty_max - 2 * table_max;
        let mut core = Core {
            calls: Calls::new(
                Chunks::new(cache_bytes),
                Writeback::new(dirty_max),
                Locks::new(config.session),
            ),
            cluster: Cluster::new(Io::new(config, now, seed), table_max),
            salvage: None,
            acquisitions: 0,
        };
        core.cluster.requests.probe(&mut core.cluster.io);
        core.pump();
        core
    }

    /// Starts a call, and leaves its follow-up work to the next [`Self::pump`].
    pub(super) fn start(&mut self, token: Token, call: Call) {
        let refusal = match self.cluster.io.phase {
            Phase::Terminated(status) => Some(status),
            _ if !is_well_formed(&call) => Some(Status::InvalidArgument),
            _ => None,
        };
        match refusal {
            Some(status) => self.cluster.complete_call(token, Err(status)),
            None => self.calls.submit(&mut self.cluster, token, call),
        }
    }

    /// Announces that the session will end after the next flush. That flush then uploads small
    /// files as chunks, because inline data would have to be compacted into chunks right afterward.
    pub fn prepare_final_flush(&mut self, now: Time) {
        self.calls.data.planner.pause_inlining(now);
    }

    /// Interrupts a blocking lock call. The call completes with `Interrupted`, or with its normal
    /// result if that was already in flight.
    pub fn interrupt(&mut self, now: Time, token: u64) {
        self.set_time(now);
        self.calls.interrupt(&mut self.cluster, Token(token));
        self.pump();
    }

    /// Handles an event on one of this client's links.
    pub fn on_link(&mut self, now: Time, event: LinkEvent) {
        self.set_time(now);
        // The leader may have died. Its successor blocks mutations until every session, even an
        // idle one, has reported its delegations (a reclaim, as in NFSv4). Renew the session early
        // in order to find the successor sooner.
        if matches!(event, LinkEvent::Down { .. }) {
            self.cluster.io.advance_timer(now + limits::ELECTION_TIMEOUT / 2, Timer::RenewSession);
        }
        self.cluster.io.links.on_event(now, event);
        self.pump();
    }

    /// Acknowledges an [`Output::Invalidate`].
    pub fn on_invalidated(&mut self, now: Time, id: u64) {
        self.set_time(now);
        self.cluster.on_invalidated(InvalidationId(id));
        self.pump();
    }

    /// Runs everything that is due at `now`.
    pub fn on_deadline(&mut self, now: Time) {
        self.set_time(now);
        self.cluster.io.links.on_deadline(now);
        self.pump();
        while let Some(timer) = self.cluster.io.take_due() {
            self.on_timer(timer);
            self.pump();
        }

        if self.cluster.io.check_waits() {
            self.time_out_calls(self.calls.select(|_| true));
        }
    }

    /// Fails these application calls as if their deadlines had passed.
    pub(super) fn time_out_calls(&mut self, calls: BTreeSet<CallId>) {
        for id in self.cluster.requests.serving_only(&calls) {
            if let Some(completed) = self.cluster.requests.time_out(&mut self.cluster.io, id) {
                self.on_completed(completed, false);
            }
        }
        self.calls.time_out(&mut self.cluster, calls);
        self.pump();
    }

    /// The time at which [`Core::on_deadline`] must be called next.
    pub fn next_deadline(&self) -> Time {
        self.cluster.io.next_deadline()
    }

    /// Returns the next queued output.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        self.cluster.io.poll_output()
    }

    /// Offloads hashing, verification and copying of at least `bytes_min` bytes (normally
    /// [`Job::BYTES_MIN`]) to jobs, which the caller can run on other threads. After each input,
    /// the caller must then drain [`Core::poll_job`].
    pub fn enable_jobs(&mut self, bytes_min: usize) {
        self.cluster.io.jobs.bytes_min = Some(bytes_min);
    }

    /// Returns the next job. Jobs may run in any order, but each must be completed with
    /// [`Core::on_job_done`]: they have no timeout.
    pub fn poll_job(&mut self) -> Option<Job> {
        self.cluster.io.jobs.pop(self.cluster.io.config.session)
    }

    /// Handles the result of a job. Ignores the results of other sessions.
    pub fn on_job_done(&mut self, now: Time, result: JobResult) {
        if result.session == self.cluster.io.config.session {
            self.set_time(now);
            self.calls.on_job_done(&mut self.cluster, result.outcome);
            self.pump();
        }
    }

    /// Until when an external cache (in a mount, the kernel) may use the attributes and data last
    /// returned for the inode. `None` if it must not cache them.
    pub fn lifetime(&self, ino: InodeId) -> Option<Time> {
        self.cluster.cache.lifetime(ino).filter(|_| self.cluster.io.is_ready())
    }

    /// Whether this session holds a write delegation on the file that has not been recalled. If so,
    /// any access by another session, even a lock, has to wait for a recall.
    pub fn has_exclusive_write(&self, now: Time, ino: InodeId) -> bool {
        // `has_write_delegation` also checks the lease, but only as of the last input.
        self.cluster.cache.delegations.is_valid(now, ino, Delegation::WRITE)
            && self.cluster.has_write_delegation(ino)
            && !self.is_write_recalled(ino)
    }

    /// Like [`Core::has_exclusive_write`], but also pins the delegation until it is recalled or the
    /// file is closed. A mount needs the pin while the kernel may hold dirty pages. The mount
    /// flushes those pages on a recall, but not when the session returns a delegation voluntarily.
    pub fn keep_exclusive_write(&mut self, now: Time, ino: InodeId) -> bool {
        let is_exclusive = self.has_exclusive_write(now, ino);
        if is_exclusive {
            self.cluster.update_write_state(ino, |state| state.is_pinned = true);
        }
        is_exclusive
    }

    /// Releases space reserved by [`Call::ReserveMapped`].
    pub fn free_mapped(&mut self, bytes: u64) {
        self.calls.data.writeback.free_mapped(bytes);
    }

    /// Whether the file may be sparse, as far as this client knows.
    pub fn may_have_holes(&self, ino: InodeId) -> bool {
        let attrs = self.cluster.cache.delegations.cached_attributes(ino);
        attrs.is_none_or(|committed| {
            let mut current = *committed;
            self.calls.data.writeback.dirty.overlay(&mut current);
            committed.blocks < blocks_of(current.size)
        })
    }

    /// Whether the file's write delegation has been recalled but not yet returned.
    pub fn is_write_recalled(&self, ino: InodeId) -> bool {
        self.cluster.revocations.is_returning_write(ino)
    }

    /// Like [`Core::lifetime`], for just-returned attributes of the given `version`.
    ///
    /// Returns `None` unless the client itself caches that version, because another session may
    /// have changed the attributes since. This happens if the reply granted no delegation, a newer
    /// reply has arrived, or an earlier attempt of the request had already been executed.
    pub fn attributes_lifetime(&self, ino: InodeId, version: u64) -> Option<Time> {
        let attrs = self.cluster.cache.delegations.cached_attributes(ino);
        let attrs = attrs.filter(|attrs| attrs.version == version)?;
        // The block count of a dirty sparse file is only an estimate. The kernel must not cache it,
        // because nothing would invalidate it when the commit yields the real count.
        let is_uncertain = self.calls.data.writeback.dirty.is_overlay_uncertain(attrs);
        self.lifetime(ino).filter(|_| !is_uncertain && !self.cluster.write_state(ino).may_be_gone())
    }

    /// Until when an external cache may use the result of a lookup. `found` is `None` for a
    /// negative entry.
    ///
    /// Returns `None` unless the client itself caches the same result. Holding the directory's
    /// `NAMES` delegation is not enough: when another session changes an entry, the leader recalls
    /// only that entry and leaves the delegation in place.
    pub fn name_lifetime(
        &self,
        directory: InodeId,
        name: &Name,
        found: Option<InodeId>,
    ) -> Option<Time> {
        let until = self.cluster.cache.name_lifetime(directory, name, found);
        until.filter(|_| self.cluster.io.is_ready())
    }

    /// Until when the leader promises to recall every entry of the directory that another session
    /// changes. An external cache may keep entries that it knows to be valid for that long.
    pub fn names_lifetime(&self, directory: InodeId) -> Option<Time> {
        let until = self.cluster.cache.entries_valid_until(directory);
        until.filter(|_| self.cluster.io.is_ready())
    }

    /// Until when an external cache may use a listing of the directory that is requested now.
    pub fn listing_lifetime(&self, directory: InodeId) -> Option<Time> {
        let until = self.cluster.cache.listing_lifetime(directory);
        until.filter(|_| self.cluster.io.is_ready())
    }

    /// Whether the lock owner `key` holds a lock on the inode. True for every owner while the
    /// session is publishing its locally granted locks on the inode to the leader.
    pub fn holds_lock(&self, ino: InodeId, kind: LockKind, key: u64) -> bool {
        self.calls.data.locks.holds(ino, kind, key)
    }

    /// Files with buffered writes that are not yet committed.
    pub fn dirty_files(&self) -> Vec<InodeId> {
        self.calls.data.writeback.dirty.files().collect()
    }

    /// Inodes with entry or attribute changes that are still in the local journal.
    pub fn unflushed_inodes(&self) -> BTreeSet<InodeId> {
        self.cluster.requests.journal.changed_inodes()
    }

    /// Size of the buffered writes that are not yet committed.
    pub fn dirty_bytes(&self) -> usize {
        self.calls.data.writeback.dirty.bytes()
    }

    /// Traffic and cache statistics.
    pub fn counters(&self) -> Counters {
        self.cluster.io.counters
    }

    /// The cluster, once found.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.map().map(|map| map.cluster)
    }

    /// The cluster map, once known.
    pub fn map(&self) -> Option<&ClusterMap> {
        self.cluster.io.map.as_ref()
    }

    /// Number of calls in progress.
    pub fn calls(&self) -> usize {
        self.calls.application_calls()
    }

    /// Asserts the invariants that hold between inputs.
    pub fn check_invariants(&self) {
        self.cluster.io.check_invariants();
        self.cluster.check_invariants();
        if !self.cluster.io.is_terminated() {
            self.cluster.requests.journal.check_invariants();
            self.calls.check_invariants();
            for (ino, state) in self.cluster.cache.delegations.write_states() {
                assert!(!state.may_be_gone() || self.calls.data.writeback.dirty.is_dirty(ino));
            }
        }
    }

    // --- dispatch

    /// Advances the clock. Timeouts are extended by the time for which this process was paused.
    /// Leases are not, because the leader relies on their expiry.
    pub(super) fn set_time(&mut self, now: Time) {
        let io = &mut self.cluster.io;
        let pause = now.since(io.now);
        io.now = now;
        if pause >= PAUSE_MIN && now.since(io.next_deadline()) >= PAUSE_MIN {
            io.on_pause(pause);
            self.cluster.requests.on_pause(io, pause);
            self.calls.data.on_pause(pause);
            if let Some(salvage) = &mut self.salvage {
                salvage.deadline = salvage.deadline + pause;
            }
        }
    }

    /// Runs queued work until no progress is possible without new input.
    pub(super) fn pump(&mut self) {
        loop {
            self.refresh_map_if_needed();
            let calls = &mut self.calls;
            let cluster = &mut self.cluster;
            if let Some(event) = calls.data.locks.poll(cluster) {
                calls.on_lock_event(cluster, event);
            } else if let Some(ino) = cluster.write_returns.pop_front() {
                calls.return_recalled(cluster, ino);
            } else if let Some(call) = cluster.next_uncovered_call() {
                calls.resume(cluster, call);
            } else if let Some(transfer) = calls.data.chunks.poll() {
                calls.on_transfer(cluster, transfer);
            } else if let Some(query) = calls.data.chunks.local_replicas().take_query(cluster.now())
            {
                cluster.send_request(query, Target::Leader, RequestPurpose::Crowded);
            } else if let Some(output) = cluster.io.links.poll_output() {
                self.on_message(output);
            } else if !calls.finish_batch(cluster)
                && !calls.data.start_compaction(cluster)
                && !cluster.return_surplus()
                && !calls.start_due_commit(cluster)
                && !calls.data.release_held_commits(cluster)
                && !calls.advance_streams(cluster)
                && !calls.send_commits(cluster)
                && !calls.data.send_batch(cluster)
                && !calls.send_pipelined_rename(cluster)
            {
                break;
            }
        }
        self.calls.data.chunks.cache.lend(self.cluster.file_pages.bytes());
    }

    fn on_message(&mut self, output: PeersOutput) {
        self.update_committing_recalls();
        let Cluster { io, requests, .. } = &mut self.cluster;
        match output {
            PeersOutput::Answered { ticket, response, payload, .. } => {
                io.counters.bulk_bytes_received += payload.len() as u64;
                match io.take_waiter(ticket) {
                    Waiter::Probe(address) => self.on_probe(address, Ok(response)),
                    Waiter::Request(id) => {
                        if let Some(completed) = requests.on_reply(io, id, response) {
                            self.on_completed(completed, true);
                        }
                    }
                    Waiter::Fetch(id) => {
                        let reply = FetchReply { ticket, response, payload };
                        self.calls.data.chunks.on_fetch_reply(io, id, reply)
                    }
                    Waiter::Upload(id) => {
                        self.calls.data.chunks.on_upload_reply(io, id, ticket, Ok(response))
                    }
                    Waiter::Ignored => {}
                }
            }
            PeersOutput::Failed { ticket, mut failure } => {
                requests.note_epoch(io, failure.epoch);
                // The node at this address has restarted under a new ID, which is or will soon be
                // in the latest cluster map.
                io.needs_map_refresh |= failure.status == Status::WrongNode;
                let waiter = io.take_waiter(ticket);
                if failure.status.is_about_secret() && !matches!(waiter, Waiter::Probe(_)) {
                    // Treat the failure as temporary. This client authenticated earlier, so the
                    // secret is probably being rotated and this node does not have the new one yet.
                    failure.status = Status::Disconnected;
                }
                match waiter {
                    Waiter::Probe(address) => self.on_probe(address, Err(failure)),
                    Waiter::Request(id) => match requests.on_failure(io, id, failure) {
                        Ok(Some(completed)) => self.on_completed(completed, false),
                        Ok(None) => {}
                        Err(Terminated(status, event)) => self.end(status, Some(event)),
                    },
                    Waiter::Fetch(id) => {
                        self.calls.data.chunks.on_fetch_failure(io, id, ticket, failure.status)
                    }
                    Waiter::Upload(id) => {
                        self.calls.data.chunks.on_upload_reply(io, id, ticket, Err(failure.status))
                    }
                    Waiter::Ignored => {}
                }
            }
            PeersOutput::NoticeReceived { from, notice, .. } => match notice {
                Notice::Map(map) => self.install_map(map),
                Notice::Recall { number: PROGRESS_NOTICE, .. } => {
                    self.calls.data.on_recall_progress(&mut self.cluster)
                }
                Notice::Recall { number: WAIT_NOTICE, .. } => {
                    self.calls.on_wait_notice(&mut self.cluster)
                }
                Notice::Recall { term, number, items } => {
                    io.counters.recalls += 1;
                    self.cluster.on_recall(term, number, items)
                }
                // Ignore these notices from non-members. A node of another cluster may answer at
                // one of the configured addresses.
                Notice::Stop | Notice::Leader { .. } if !io.is_cluster_member(from) => {}
                Notice::Leader { leader: node, term } => {
                    requests.on_leader_announced(io, node, term)
                }
                // The cluster is shutting down, and its data is lost with it.
                Notice::Stop => {
                    for completed in requests.on_stop(io) {
                        self.on_completed(completed, false);
                    }
                    self.end(Status::ShuttingDown, Some(Event::Stopping));
                }
                Notice::SpaceShort => {
                    self.calls.data.planner.overwrites.reclaim();
                    self.calls.data.writeback.on_space_short(&mut self.cluster)
                }
                Notice::LockFree { ino, kind, key } => {
                    self.calls.data.locks.on_free(&mut self.cluster, OwnerKey { ino, kind, key })
                }
                _ => {}
            },
            PeersOutput::NodeFound { .. } => {}
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        self.update_committing_recalls();
        let Cluster { io, requests, .. } = &mut self.cluster;
        match timer {
            Timer::Probe => requests.probe(io),
            Timer::OpenSession => requests.open_session(io),
            Timer::RenewSession => requests.renew_session(io),
            Timer::Standby => requests.keep_standby_links(io),
            Timer::Map => io.needs_map_refresh = true,
            Timer::Request(id) => {
                if let Some(completed) = requests.on_timer(io, id) {
                    self.on_completed(completed, false);
                }
            }
            Timer::Fetch(id) => self.calls.data.chunks.on_fetch_timer(io, id),
            Timer::Upload(id) => self.calls.data.chunks.on_upload_timer(io, id),
            Timer::Outliers => self.calls.data.chunks.on_outliers_timer(io),
            Timer::Call(id) => self.calls.on_timer(&mut self.cluster, id),
            Timer::Lock(id) => self.calls.data.locks.on_timer(&mut self.cluster, id),
            // `pump` starts this work.
            Timer::Compaction
            | Timer::Writeback
            | Timer::HeldCommits
            | Timer::Streams
            | Timer::Journal => {}
        }
    }

    /// Handles a completed request. The cache must be updated immediately, so that replies and
    /// recalls take effect in the order in which they arrived.
    fn on_completed(&mut self, mut completed: Completed, answered: bool) {
        let unlinked = self.cluster.on_completed(&mut completed);
        self.calls.data.writeback.note_unlinked(&unlinked);
        if answered {
            // If the leader has changed, reclaim the session's delegations and open inodes.
            self.cluster.reclaim();
        }
        // Do this before `on_map_reply` below. If the request that just failed was a map request,
        // it still counts as in flight here, so it is retried by a timer instead of immediately.
        self.refresh_map_if_needed();
        let Completed { purpose, body, result, is_first_attempt, .. } = completed;
        self.acquisitions += u64::from(matches!(&body, Body::Op(op) if is_acquisition(op)));
        let calls = &mut self.calls;
        let cluster = &mut self.cluster;
        if let Ok(Response::QueryReply { answer: QueryReply::Directory { .. }, .. }) = &result {
            on_listing(cluster);
        }
        match purpose {
            RequestPurpose::Call(id) => {
                if calls.on_reply(cluster, id, result) {
                    self.end(Status::SessionGone, None);
                }
            }
            RequestPurpose::Lock(id) => {
                calls.data.locks.on_reply(cluster, id, result, is_first_attempt)
            }
            RequestPurpose::OpenSession => self.on_session_opened(result),
            RequestPurpose::RenewSession => self.on_session_renewed(result),
            RequestPurpose::SetRevokeDelay => cluster.requests.on_revoke_delay_set(result),
            RequestPurpose::SetReconnecting => cluster.requests.on_reconnecting_set(result),
            RequestPurpose::Describe => cluster.requests.on_described(result),
            RequestPurpose::Crowded => calls.data.chunks.local_replicas().on_reply(result),
            RequestPurpose::Map => self.on_map_reply(result),
            RequestPurpose::Reclaim => cluster.on_reclaimed(result),
            RequestPurpose::ReportOpen(ino) => {
                for call in cluster.on_open_reported(ino, result.as_ref().err().copied()) {
                    calls.finish(cluster, call, result.clone().map(|_| Reply::Done));
                }
            }
            RequestPurpose::Report(ino) => cluster.on_reported(ino, result),
            RequestPurpose::Revocation(id) => cluster.on_revoked(id),
            RequestPurpose::ReturnWrite(ino) => {
                calls.on_write_returned(cluster, ino, result.is_ok())
            }
            RequestPurpose::Acquire => {
                if let Body::Op(op) = &body {
                    calls.on_acquired(cluster, op)
                }
            }
            RequestPurpose::ListDelegated(directory) => calls.on_listed(cluster, directory, result),
            RequestPurpose::PrefetchLayouts => {
                on_layouts_prefetched(cluster, &mut calls.data.chunks, result);
            }
            RequestPurpose::PrefetchShuffled => {
                on_shuffled_prefetched(cluster, &mut calls.data.chunks, result);
            }
            RequestPurpose::PrefetchListing => {
                cluster.cache.directory_prefetch.requests_in_flight -= 1
            }
            RequestPurpose::Existence(ino) => {
                calls.data.writeback.on_existence(cluster, ino, result)
            }
            RequestPurpose::Reservation => {
                for call in calls.data.writeback.on_reserved(cluster, result) {
                    calls.resume(cluster, call);
                }
            }
            RequestPurpose::Credit(quota) => {
                for call in calls.data.writeback.on_credit(cluster, quota, result) {
                    calls.resume(cluster, call);
                }
            }
            RequestPurpose::MarkRead => cluster.on_reads_reported(body, result.err()),
            RequestPurpose::Barrier => cluster.barrier = false,
            RequestPurpose::Journal => calls.on_batch_reply(cluster, result),
            RequestPurpose::Commits(ids) => calls.on_group_commit_reply(cluster, ids, result),
            RequestPurpose::Writes(ids) => calls.on_writes_reply(cluster, ids, result),
            RequestPurpose::SmallFiles(ids) => calls.on_small_files_reply(cluster, ids, result),
            RequestPurpose::PrefetchFiles | RequestPurpose::Cancel | RequestPurpose::Ignored => {}
        }
    }

    // --- session

    fn on_probe(&mut self, address: Address, result: Result<Response, Failure>) {
        if self.cluster.io.phase != Phase::Discovering {
            return;
        }
        match result {
            Ok(Response::Map(Some(map))) if map.cluster.0 != 0 && map.is_well_formed() => {
                let Cluster { io, requests, .. } = &mut self.cluster;
                let wanted = io.config.cluster;
                if wanted.0 != 0 && wanted != map.cluster {
                    // Queued calls must not reach the wrong cluster, where the same inode numbers
                    // refer to different files.
                    if requests.on_foreign_probe(address) {
                        self.end(Status::WrongCluster, Some(Event::WrongCluster));
                    }
                    return;
                }
                io.links.set_cluster(map.cluster);
                self.install_map(map);
                let Cluster { io, requests, .. } = &mut self.cluster;
                io.disarm(Timer::Probe);
                io.phase = Phase::Opening;
                requests.open_session(io);
            }
            Err(failure) => {
                let Cluster { io, requests, .. } = &mut self.cluster;
                if let Some(reason) = requests.on_probe_failed(address, failure.status) {
                    io.output(Output::Event(Event::Refused(reason)));
                }
            }
            Ok(_) => tracing::debug!(%address, "no cluster found at this address yet"),
        }
    }

    fn on_session_opened(&mut self, result: Result<Response, Status>) {
        let Cluster { io, requests, .. } = &mut self.cluster;
        requests.is_over_limit = matches!(result, Err(TOO_MANY_SESSIONS));
        // A new cluster raises its level for its first session, so it can be judged only now.
        // Clients that open early only look after the cluster.
        let is_outdated = io.map.as_ref().is_some_and(|map| map.level < Level::OLDEST)
            && !requests.may_open_early;
        match result {
            Ok(Response::Renewed { epoch, .. }) if is_outdated => {
                requests.note_epoch(io, epoch);
                if requests.has_latest_map(io) {
                    io.output(Output::Event(Event::Refused(Status::WrongVersion)));
                }
                let at = io.now + io.backoff(u32::MAX);
                io.arm(at, Timer::OpenSession);
            }
            Ok(_) => {
                io.phase = Phase::Ready;
                let cluster = io.map.as_ref().map_or(ClusterId(0), |map| map.cluster);
                io.output(Output::Event(Event::Ready { cluster }));
                // Renew immediately to learn the Raft term from the reply. As in every new term,
                // the session then reclaims its delegations (none so far).
                requests.renew_session(io);
                requests.set_revoke_delay(io);
                requests.set_reconnecting(io);
                requests.on_session(io);
                self.calls.data.chunks.on_session(io);
            }
            Err(Status::SessionGone) => self.end(Status::SessionGone, Some(Event::SessionLost)),
            Err(Status::Restoring) if requests.may_open_early => requests.open_early_session(io),
            Err(status) => {
                tracing::debug!(%status, "cannot open the session yet");
                let at = io.now + io.backoff(u32::MAX); // maximum backoff
                io.arm(at, Timer::OpenSession);
            }
        }
    }

    fn on_session_renewed(&mut self, result: Result<Response, Status>) {
        let cluster = &mut self.cluster;
        match result {
            Ok(Response::Suspended(suspension)) => {
                let request = self.calls.on_suspended(cluster, suspension, &mut self.salvage);
                let Cluster { io, requests, .. } = cluster;
                return match request {
                    Some(request) => requests.end_suspension(io, request),
                    None => io.arm(io.now + io.config.timing.renew / 4, Timer::RenewSession),
                };
            }
            // The replies to `end_suspension`. A renewal shows the session's new state.
            Ok(Response::Done) | Err(Status::Conflict) => {
                return cluster.requests.renew_session(&mut cluster.io);
            }
            Ok(_) => {
                cluster.requests.describe(&mut cluster.io);
                cluster.requests.set_revoke_delay(&mut cluster.io);
                cluster.requests.set_reconnecting(&mut cluster.io);
                if std::mem::take(&mut cluster.requests.may_be_evicted) {
                    cluster.requests.on_session(&mut cluster.io);
                }
            }
            Err(status) => tracing::warn!(%status, "cannot renew the session; retrying"),
        }
        self.calls.on_renewed(&mut self.cluster);
        let soon = self.cluster.on_renewed();
        let io = &mut self.cluster.io;
        let interval = io.config.timing.renew;
        io.arm(io.now + if soon { interval / 4 } else { interval }, Timer::RenewSession);
    }

    /// Updates the list of recalls that are only waiting for commits. Each renewal carries this
    /// list, which tells the leader that the session is not ignoring those recalls. Call this
    /// before anything that may send a renewal.
    fn update_committing_recalls(&mut self) {
        let Cluster { requests, revocations, .. } = &mut self.cluster;
        requests.committing_recalls = revocations.committing(requests.session.term);
    }

    fn refresh_map_if_needed(&mut self) {
        let Cluster { io, requests, .. } = &mut self.cluster;
        if std::mem::take(&mut io.needs_map_refresh) {
            requests.request_map(io);
        }
    }

    fn on_map_reply(&mut self, result: Result<Response, Status>) {
        if let Ok(Response::Map(Some(map))) = result {
            self.install_map(map);
        }
        for call in self.cluster.requests.on_map_request_finished(&mut self.cluster.io) {
            self.calls.data.retry_later(&mut self.cluster, call);
        }
    }

    fn install_map(&mut self, map: ClusterMap) {
        let Cluster { io, requests, .. } = &mut self.cluster;
        if requests.install_map(io, map) {
            self.calls.data.chunks.on_map(io);
        }
    }

    /// Terminates the client. All pending and future calls fail with `status`.
    fn end(&mut self, status: Status, event: Option<Event>) {
        let Cluster { io, requests, .. } = &mut self.cluster;
        if io.is_terminated() {
            return;
        }
        io.phase = Phase::Terminated(status);
        if status == Status::SessionGone && io.environment.kind == SessionKind::Reconnecting {
            for call in requests.calls_in_doubt() {
                self.calls.finish(&mut self.cluster, call, Err(Status::Disconnected));
            }
        }
        let Cluster { io, requests, .. } = &mut self.cluster;
        io.cancel_all();
        requests.end(io);
        for timer in [
            Timer::Probe,
            Timer::OpenSession,
            Timer::RenewSession,
            Timer::Standby,
            Timer::Map,
            Timer::Outliers,
            Timer::Compaction,
            Timer::Writeback,
            Timer::Journal,
        ] {
            io.disarm(timer);
        }
        self.calls.end(&mut self.cluster, status);
        if let Some(event) = event {
            self.cluster.io.output(Output::Event(event));
        }
    }
}

impl Core {
    /// Call this before the client's first input.
    pub fn set_environment(&mut self, environment: Environment) {
        if self.cluster.io.environment.description != environment.description {
            self.cluster.requests.describe_again();
        }
        // Later calls must not undo `begin_exit`.
        if let (None, Some(timeouts)) = (self.cluster.io.environment.timeouts, environment.timeouts)
        {
            self.cluster.io.timeouts = timeouts;
        }
        self.cluster.io.environment = environment;
    }

    /// How many entries each cache has evicted, for the simulator's coverage.
    pub fn evictions(&self) -> [(&'static str, u64); 3] {
        [
            ("chunks", self.calls.data.chunks.cache.evictions()),
            ("directories", self.cluster.cache.dentries.evictions()),
            ("layouts", self.cluster.layouts.evictions()),
        ]
    }

    /// Does not wait until a new cluster has restored its files. Call this before the first input.
    pub fn open_early(&mut self) {
        self.cluster.requests.may_open_early = true;
    }
}

/// Whether the operation may acquire a lock, a name, or a delegation that covers either.
fn is_acquisition(op: &Op) -> bool {
    match op {
        Op::SetLock { lock, .. } => lock.mode.is_some(),
        Op::Create { .. } | Op::Link { .. } | Op::AcquireWrite { .. } | Op::AcquireWrites(_) => {
            true
        }
        _ => false,
    }
}

/// Whether a node would accept the call's request. A node closes the connection on a malformed
/// request, which would also fail this client's other requests. The remaining kinds of call are
/// validated where they are executed.
fn is_well_formed(call: &Call) -> bool {
    match call {
        Call::Op(op) => check::op(op).is_ok(),
        Call::Query(query) => check::query(query).is_ok(),
        Call::Lock { lock, .. } => lock.range.is_well_formed(),
        _ => true,
    }
}
