//! Executes application calls: starts each one, defers it while it depends on other work, and
//! delivers its result exactly once.
//!
//! The call [`table`] holds the state of each call in progress. This module also starts writeback
//! and returns write delegations, because calls wait for both.
//!
//! | folder | job |
//! | --- | --- |
//! | [`compaction`] | when to store fragmented slots again |
//! | [`read`] | reads, read-ahead and prefetching |
//! | [`mod@write`] | uploads and commits |
//! | [`rewrites`] | overwrites in a full cluster |
//! | [`journal`] | metadata changes under write delegations |
//! | [`steps`] | drives the first four, which do not know the call table |
//!
//! A folder imports only from those listed before it.

mod compaction;
mod data_path;
mod delegations;
mod journal;
mod long_waits;
mod operations;
mod pipelined_renames;
mod range;
pub(crate) mod read;
mod recall_progress;
mod refusals;
mod renames;
mod rewrites;
mod steps;
pub(crate) mod suspension;
mod table;
mod waiting;
pub(crate) mod whole_chunks;
pub(crate) mod write;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::peers::Peer;
use dfs_proto::posix::locks::LockMode;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ByteRange, Epoch, FileKind, InodeId, NodeId};
use dfs_proto::wire::message::{Request, Response, StatusReport};
use dfs_proto::wire::namespace::{Op, OpReply, Query, QueryReply, SetLock, WriteAt};
use dfs_proto::wire::patience::Freshness;

use self::compaction::overwritten_slots::Attempt;
use self::compaction::planner::CompactionPlanner;
use self::data_path::{DataPath, Finished};
use self::range::RangeWork;
use self::read::extents::ExtentMap;
use self::read::prefetch::{prefetch_listings, prefetch_xattrs};
use self::table::{CallTable, Changed, FlushScope, Resume, Submitted, Work, reply_of};
use self::write::machine::{Failure, WritePurpose};
use self::write::page_merges::MergeStep;
use crate::chunks::{Chunks, Transfer};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller, Token};
use crate::interface::{Call, Reply};
use crate::io::Timer;
use crate::jobs::JobOutcome;
use crate::locks::{LocalOutcome, LockEvent, Locks};
use crate::metadata::open_inodes::ReportedToLeader;
use crate::metadata::read_times::FileTimes;
use crate::requests::{RequestPurpose, Target};
use crate::writeback::dirty::{CommitScope, DirtySnapshot};
use crate::writeback::{JOURNAL, ReserveOutcome, WaitPurpose, WriteDecision, Writeback};

/// All calls of one client.
pub(crate) struct Calls {
    pub(crate) data: DataPath,
    /// A journal batch reply that is waiting for kernel invalidations; see
    /// [`Cluster::on_batch_applied`].
    batch_reply: Option<Response>,
    /// The [renames of directories](renames) in progress, with the delegations to return afterward.
    directory_renames: BTreeMap<CallId, Vec<InodeId>>,
    /// The renames that may be [sent right behind](pipelined_renames) their file's last commit.
    unsent_renames: BTreeSet<CallId>,
}

impl Calls {
    pub(crate) fn new(chunks: Chunks, writeback: Writeback, locks: Locks) -> Self {
        let data = DataPath {
            chunks,
            writeback,
            locks,
            planner: CompactionPlanner::default(),
            table: CallTable::default(),
            read_ahead: Default::default(),
            drop_behind: Default::default(),
            held: Default::default(),
            streams: Default::default(),
            merges: Default::default(),
            rewrites: Default::default(),
            staged: None,
            restoring: Default::default(),
            session_end: None,
            last_call: Time(0),
            has_flushed: false,
            progress_count: 0,
        };
        Calls {
            data,
            batch_reply: None,
            directory_renames: BTreeMap::new(),
            unsent_renames: BTreeSet::new(),
        }
    }

    /// Number of application calls in progress.
    pub(crate) fn application_calls(&self) -> usize {
        self.data.table.application_calls().count()
    }

    // --- starting calls

    /// Starts an application call, or fails it with `Busy` if too many are in progress.
    pub(crate) fn submit(&mut self, cluster: &mut Cluster, token: Token, call: Call) {
        match call {
            Call::Query(Query::Open { ino, sequence }) => {
                self.submit(cluster, token, Call::Open { ino });
                cluster.open_inodes.record_caller_sequence(ino, sequence);
                return;
            }
            Call::Query(Query::Release { ino, sequence })
                if !cluster.open_inodes.record_caller_sequence(ino, sequence) => {}
            Call::Close { ino } if self.data.close_unflushed(cluster, ino) => {}
            Call::Close { ino } | Call::Query(Query::Release { ino, .. }) => {
                cluster.close(ino);
                if self.data.writeback.on_closed(cluster, ino) {
                    self.return_write_delegation(cluster, ino);
                }
            }
            Call::Hold { ino } => cluster.hold(ino),
            Call::WritePiece(_)
            | Call::ReadLinked { .. }
            | Call::ReadChunk { .. }
            | Call::WriteExtents { .. } => return self.begin_transfer(cluster, token, call),
            _ if self.is_full_for(&call) => return cluster.complete_call(token, Err(Status::Busy)),
            _ => {
                self.data.last_call = cluster.now();
                let id = cluster.io.next_id();
                return self.begin(cluster, Submitted { id, token, call });
            }
        }
        cluster.complete_call(token, Ok(Reply::Query(QueryReply::Done)));
    }

    /// See [`crate::Core::query_cache`].
    pub(crate) fn query_cache(
        &mut self,
        cluster: &mut Cluster,
        query: &Query,
    ) -> Option<Result<Reply, Status>> {
        let is_simple = match *query {
            Query::Xattr { .. } => true,
            Query::Attributes { ino } => !cluster.write_state(ino).may_be_gone(),
            // Elsewhere, the predictors would count a miss twice.
            Query::Lookup { parent, .. } => cluster.cache.delegated_dirs.contains(parent),
            _ => false,
        };
        if !is_simple {
            return None;
        }

        let result = self.serve_from_cache(cluster, query)?;
        self.data.last_call = cluster.now();
        prefetch_listings(cluster, query, true);
        Some(result)
    }

    /// Like [`Self::submit`], for a write that is a [merge](write::page_merges).
    pub(crate) fn submit_merge(
        &mut self,
        cluster: &mut Cluster,
        token: Token,
        call: Call,
        twin: Bytes,
    ) {
        if self.is_full_for(&call) {
            return cluster.complete_call(token, Err(Status::Busy));
        }
        self.data.last_call = cluster.now();
        let id = cluster.io.next_id();
        self.data.merges.add(id, twin);
        self.begin_write(cluster, Submitted { id, token, call });
    }

    /// See [`crate::mount_core::Submission::Inspect`]. `ino` is the inode that the query reads.
    pub(crate) fn inspect(
        &mut self,
        cluster: &mut Cluster,
        token: Token,
        ino: InodeId,
        query: Query,
        freshness: Freshness,
    ) {
        let call = Call::Query(query.clone());
        // This session's own buffered writes need the ordering of an ordinary query.
        if self.is_full_for(&call) || cluster.write_state(ino).may_be_gone() {
            return self.submit(cluster, token, call);
        }
        if let Some(result) = self.serve_from_cache(cluster, &query) {
            return cluster.complete_call(token, result);
        }
        let id = cluster.io.next_id();
        self.data.register_call(cluster, Caller::application(id, token), Work::Request);
        cluster.io.counters.metadata_misses += 1;
        cluster.inspect(query, freshness, id);
    }

    /// Whether too many calls are in progress to start this one.
    fn is_full_for(&self, call: &Call) -> bool {
        let table = &self.data.table;
        let locks = &self.data.locks;
        // Writeback commits are in the table too, but do not count toward the limit.
        let calls_max = limits::CLIENT_CALLS_MAX + self.data.writeback.commits();
        // Thousands of unlocks may be waiting for the leader. They must not crowd out other calls.
        let Call::Lock { lock, .. } = call else {
            return table.len() - table.lock_calls() >= calls_max;
        };
        // An exited process cannot retry its unlocks, and other clients would wait for its locks.
        // Always leave capacity to release every lock that a session can hold.
        let unlocks_max =
            if lock.mode.is_none() { limits::LOCKS_PER_SESSION_MAX as usize } else { 0 };
        table.len() + locks.background_requests() >= calls_max + unlocks_max
    }

    /// Starts a new call, or restarts a deferred one.
    fn begin(&mut self, cluster: &mut Cluster, new: Submitted) {
        match new.call {
            Call::Op(_) => self.begin_operation(cluster, new),
            _ => self.begin_remote(cluster, new),
        }
    }

    /// Starts any call other than a locally executed operation.
    fn begin_remote(&mut self, cluster: &mut Cluster, Submitted { id, token, call }: Submitted) {
        if self.data.is_copied_by_writing(cluster, &call) {
            return cluster.complete_call(token, Err(Status::NotSupported));
        }
        if !self.data.writeback.dirty.is_empty() {
            // Answer extended attribute queries from the cache without waiting for dirty data.
            // Commits never add extended attributes or change ACLs, so cached results stay valid.
            if let Call::Query(query @ (Query::Xattr { .. } | Query::Xattrs { .. })) = &call
                && let Some(result) = self.serve_from_cache(cluster, query)
            {
                return cluster.complete_call(token, result);
            }
            let files = self.data.writeback.dirty_before(cluster, &call);
            if !files.is_empty() {
                let purpose = match call {
                    Call::Op(Op::Rename { .. }) => WaitPurpose::Rename,
                    _ => WaitPurpose::for_deferred(&call),
                };
                if purpose == WaitPurpose::Rename {
                    self.unsent_renames.insert(id);
                }
                let new = Submitted { id, token, call };
                return self.defer_for(cluster, new, files, Resume::Begin, purpose);
            }
        }
        let caller = Caller::application(id, token);
        match call {
            Call::Op(op) => {
                self.data.register_change(cluster, caller, Changed::by_op(&op), Work::Request);
                self.data.note_truncation(cluster, &op);
                cluster.send_op_for_call(op, id, None);
            }
            Call::Query(query) => self.begin_query(cluster, id, token, query),
            Call::Open { ino } => self.begin_open(cluster, id, token, ino),
            Call::Read { ino, range } => {
                let finished = self.data.read(cluster, id, token, ino, range);
                self.finish_if_done(cluster, finished);
            }
            Call::Locate { ino, range } => {
                let mut map = ExtentMap::new(ino, range);
                let query = map.next_query(None, 0);
                self.data.register_call(cluster, caller, Work::Locate(Box::new(map)));
                cluster.query(query, RequestPurpose::Call(id));
            }
            Call::Write { .. } => self.begin_write(cluster, Submitted { id, token, call }),
            Call::Allocate { .. } | Call::Copy { .. } | Call::Seek { .. } => {
                if let Call::Copy { from, .. } = call
                    && cluster.io.environment.counts_reads
                {
                    cluster.note_read(from, || true);
                }
                let changed = Changed::of(&call);
                match RangeWork::new(call) {
                    Ok(work) => {
                        let step = work.next();
                        let work = Work::Range(Box::new(work));
                        self.data.register_change(cluster, caller, changed, work);
                        let finished = self.data.on_range_step(cluster, id, step);
                        self.finish_if_done(cluster, finished);
                    }
                    Err(status) => cluster.complete_call(token, Err(status)),
                }
            }
            Call::ReserveMapped { bytes } => {
                match self.data.writeback.reserve_mapped(cluster, bytes) {
                    ReserveOutcome::Reserved => cluster.complete_call(token, Ok(Reply::Done)),
                    ReserveOutcome::Requested => {
                        self.await_space(cluster, Submitted { id, token, call })
                    }
                    ReserveOutcome::Refused => cluster.complete_call(token, Err(Status::NoSpace)),
                }
            }
            Call::Flush => self.begin_flush(cluster, id, token, None),
            Call::Sync { ino } => match self.data.writeback.take_lost(ino) {
                Some(status) => cluster.complete_call(token, Err(status)),
                None => self.begin_flush(cluster, id, token, Some(ino)),
            },
            Call::Lock { ino, lock } => self.begin_lock(cluster, id, token, ino, lock),
            Call::EndSession => self.data.end_session(cluster, id, token),
            Call::Status(address) => {
                let target = address.map_or(Target::Leader, node_at);
                self.data.register_call(cluster, caller, Work::Status { first: None });
                cluster.send_request(Request::Status, target, RequestPurpose::Call(id));
            }
            Call::ClusterTime => {
                let time = cluster.requests.cluster_now(cluster.now());
                cluster
                    .complete_call(token, time.map(Reply::ClusterTime).ok_or(Status::Unavailable))
            }
            call => self.begin_request(cluster, id, token, call),
        }
    }

    /// Starts a call that consists of one request, whose response is the reply.
    fn begin_request(&mut self, cluster: &mut Cluster, id: CallId, token: Token, call: Call) {
        let node = |node: NodeId| cluster.io.peer(node).map(Target::Node);
        let (request, target) = match call {
            Call::Map => (Request::Map { known: Epoch(0) }, Some(Target::Leader)),
            Call::Activity => (Request::Activity, Some(Target::Leader)),
            Call::Sessions(ino) => (Request::Sessions(ino), Some(Target::Leader)),
            Call::Drain(node) => (Request::Drain { node }, Some(Target::Leader)),
            Call::Evict(client) => (Request::Evict(client), Some(Target::Leader)),
            Call::Shutdown => (Request::Shutdown, Some(Target::Leader)),
            Call::ShutdownUnsaved => (Request::ShutdownUnsaved, Some(Target::Leader)),
            Call::Recover { address, old_cluster } => {
                (Request::Recover { old_cluster }, Some(node_at(address)))
            }
            Call::Rejoin { address, old_cluster, join_at } => {
                (Request::Rejoin { old_cluster, join_at }, Some(node_at(address)))
            }
            Call::Fsck { node: None, check } => (Request::Fsck(check), Some(Target::Leader)),
            Call::Fsck { node: Some(target), check } => (Request::Fsck(check), node(target)),
            Call::Debug { node: target, action } => (Request::Debug(action), node(target)),
            _ => return cluster.complete_call(token, Err(Status::Internal)),
        };
        // The cluster map does not contain this node.
        let Some(target) = target else {
            return cluster.complete_call(token, Err(Status::Unavailable));
        };
        self.data.register_call(cluster, Caller::application(id, token), Work::Request);
        cluster.send_request(request, target, RequestPurpose::Call(id));
    }

    /// Serves a query from local state, or sends it to the leader.
    fn begin_query(&mut self, cluster: &mut Cluster, id: CallId, token: Token, query: Query) {
        if let Query::TestLock { ino, .. } = query {
            if let Some(found) = self.data.locks.test(cluster, &query) {
                return cluster.complete_call(token, Ok(Reply::Query(found)));
            }
            // The leader does not know the locks that this session granted locally, and this
            // session does not know those of other sessions. Publish the local locks to the
            // cluster, then repeat the query.
            if self.data.locks.has_unpublished(ino) {
                self.data.locks.publish(cluster, ino);
                if self.data.locks.await_published(ino, id) {
                    return self
                        .postpone(cluster, Submitted { id, token, call: Call::Query(query) });
                }
            }
        } else if let Some(result) = self.serve_from_cache(cluster, &query) {
            cluster.complete_call(token, result);
            return prefetch_listings(cluster, &query, true);
        }
        self.data.register_call(cluster, Caller::application(id, token), Work::Request);
        cluster.io.counters.metadata_misses += 1;
        prefetch_xattrs(cluster, &query);
        cluster.query(query.clone(), RequestPurpose::Call(id));
        prefetch_listings(cluster, &query, false);
    }

    fn begin_open(&mut self, cluster: &mut Cluster, id: CallId, token: Token, ino: InodeId) {
        if let Some(attributes) = cluster.open(ino) {
            let reply = self.with_dirty(cluster, Reply::Query(QueryReply::Attributes(attributes)));
            return cluster.complete_call(token, Ok(reply));
        }
        if let Err(status) = self.data.writeback.on_open(cluster.now(), ino) {
            return cluster.complete_call(token, Err(status));
        }
        let sequence = cluster.open_inodes.open(ino, ReportedToLeader::Maybe);
        self.begin_query(cluster, id, token, Query::Open { ino, sequence });
    }

    /// Serves the query from the metadata cache if possible.
    fn serve_from_cache(
        &mut self,
        cluster: &mut Cluster,
        query: &Query,
    ) -> Option<Result<Reply, Status>> {
        let result = cluster.cached_reply(query)?;
        cluster.io.counters.metadata_hits += 1;
        Some(result.map(|reply| self.with_dirty(cluster, Reply::Query(reply))))
    }

    /// Overlays uncommitted changes on a reply.
    fn with_dirty(&self, cluster: &Cluster, mut reply: Reply) -> Reply {
        self.data.writeback.overlay_reply(cluster, &mut reply);
        reply
    }

    // --- progress

    /// Handles the response to a call's request. Returns whether it ended the session.
    pub(crate) fn on_reply(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<Response, Status>,
    ) -> bool {
        let Some(running) = self.data.table.get_mut(id) else { return false };
        match &mut running.work {
            Work::Request | Work::SmallFiles(_) => {
                self.finish(cluster, id, result.and_then(reply_of))
            }
            Work::PipelinedRename(_) => self.on_pipelined_reply(cluster, id, result),
            Work::Status { first } => {
                let first = first.take();
                self.on_status(cluster, id, first, result);
            }
            Work::Read(_) | Work::Locate(_) | Work::Compaction(_) => {
                let finished = self.data.on_extents_reply(cluster, id, result);
                self.finish_if_done(cluster, finished);
            }
            Work::Write(_) => {
                let finished = self.data.on_write_reply(cluster, id, result);
                self.finish_if_done(cluster, finished);
            }
            Work::Range(work) => {
                let planner = &mut self.data.planner;
                let step = match result {
                    Ok(response) => work.on_reply(cluster.now(), response, planner),
                    Err(status) => work.on_refused(&cluster.io, status, planner),
                };
                let finished = self.data.on_range_step(cluster, id, step);
                self.finish_if_done(cluster, finished);
            }
            Work::EndSession => {
                self.finish(cluster, id, result.map(|_| Reply::Done));
                return true;
            }
            Work::Deferred(call, Resume::WithAttributes) => match (&**call, result) {
                // Sending the operation to the leader would double its timeout.
                (Call::Op(_), Err(status @ (Status::TimedOut | Status::Unavailable))) => {
                    self.finish(cluster, id, Err(status))
                }
                _ => self.resume(cluster, id),
            },
            Work::Flush(_)
            | Work::Deferred(..)
            | Work::Lock
            | Work::StageChunk(_)
            | Work::RestoreChunk(_) => {}
        }
        false
    }

    /// Handles a status report. If it comes from a non-leader that knows the leader, also requests
    /// the leader's report, which is more complete.
    fn on_status(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        first: Option<Box<StatusReport>>,
        result: Result<Response, Status>,
    ) {
        let report = match (result, first) {
            (Ok(Response::Status(report)), None) => report,
            (Ok(Response::Status(report)), Some(first)) => {
                let better = if report.from_leader || !first.from_leader { report } else { first };
                return self.finish(cluster, id, Ok(Reply::Status(better)));
            }
            (_, Some(first)) => return self.finish(cluster, id, Ok(Reply::Status(first))),
            (result, None) => return self.finish(cluster, id, result.and_then(reply_of)),
        };
        let leader = report.leader.filter(|_| !report.from_leader);
        let Some(leader) = leader.and_then(|node| cluster.io.peer(node)) else {
            return self.finish(cluster, id, Ok(Reply::Status(report)));
        };
        if let Some(running) = self.data.table.get_mut(id) {
            running.work = Work::Status { first: Some(report) };
        }
        cluster.send_briefly(Request::Status, Target::Node(leader), RequestPurpose::Call(id));
    }

    /// Called when a call's retry is due or its deadline has passed.
    pub(crate) fn on_timer(&mut self, cluster: &mut Cluster, id: CallId) {
        let awaits_calls = self.data.table.awaits_calls(id);
        let Some(running) = self.data.table.get_mut(id) else { return };
        // A commit that lacks space is no reason to wait as long as for a silent cluster.
        let deadline = match self.data.writeback.failure_for(id) {
            Some(Status::NoSpace) => cluster.io.space_deadline(running.deadline),
            _ => running.deadline,
        };

        match &mut running.work {
            Work::Read(read) => read.reload_extents(cluster, id),
            Work::Compaction(compaction) => compaction.read.reload_extents(cluster, id),
            Work::Write(write) => {
                let chunks = write.retry(&mut cluster.requests.session);
                let finished = self.data.store(cluster, id, chunks);
                self.finish_if_done(cluster, finished);
            }
            Work::Range(work) => {
                let step = work.next();
                let finished = self.data.on_range_step(cluster, id, step);
                self.finish_if_done(cluster, finished);
            }
            Work::Deferred(..) if self.data.merges.is_paused(id) => self.resume(cluster, id),
            Work::Deferred(..) | Work::Flush(_) if cluster.now() < deadline => {
                cluster.io.arm(deadline, Timer::Call(id))
            }
            // Do not time out here. The awaited calls and the attribute query have their own
            // deadlines.
            Work::Deferred(_, then) if awaits_calls || *then == Resume::WithAttributes => {}
            Work::Deferred(call, _) => {
                // If the awaited commit has failed, a write reports that error. Other calls always
                // report a timeout. A commit's `NoSpace` would mislead them: space for dirty data
                // is reserved, so the error is only temporary.
                let writes = matches!(**call, Call::Write { .. });
                let status = self.data.writeback.failure_for(id).filter(|_| writes);
                self.finish(cluster, id, Err(status.unwrap_or(Status::TimedOut)));
            }
            // Awaited calls have their own deadlines, but commits are retried forever, so the flush
            // must time out here.
            Work::Flush(_) if self.data.writeback.waits.is_waiting(id) => {
                let status = self.data.writeback.failure_for(id).unwrap_or(Status::TimedOut);
                self.finish(cluster, id, Err(status));
            }
            _ => {}
        }
    }

    pub(crate) fn on_transfer(&mut self, cluster: &mut Cluster, transfer: Transfer) {
        let finished = match transfer {
            Transfer::Fetched(fetched) => self.data.on_fetched(cluster, fetched),
            Transfer::Uploaded(uploaded) => self.data.on_uploaded(cluster, uploaded),
        };
        self.finish_if_done(cluster, finished);
    }

    pub(crate) fn on_job_done(&mut self, cluster: &mut Cluster, outcome: JobOutcome) {
        let finished = self.data.on_job_done(cluster, outcome);
        self.finish_if_done(cluster, finished);
    }

    // --- finishing calls

    fn finish_if_done(&mut self, cluster: &mut Cluster, finished: Finished) {
        if let Some((id, result)) = finished {
            self.finish(cluster, id, result);
        }
    }

    /// Releases a call's resources and delivers its result.
    pub(crate) fn finish(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<Reply, Status>,
    ) {
        let Some(running) = self.data.table.remove(id) else { return };
        cluster.io.disarm(Timer::Call(id));
        let result = result.map(|reply| self.with_dirty(cluster, reply));
        let outcome = result.as_ref().map(|_| ()).map_err(|status| *status);
        self.data.streams.on_finished(id, outcome);
        if let (Work::Read(read), Some(_)) = (&running.work, running.token)
            && let Some(file) = &read.map.attributes
            && cluster.io.environment.counts_reads
        {
            cluster.note_read_with(file.ino, FileTimes::of(file), || true);
        }
        let is_application_write = running.token.is_some()
            && matches!(running.work, Work::Write(_) | Work::Flush(_) | Work::Deferred(..));
        if is_application_write && outcome == Err(Status::NoSpace) {
            cluster.report_refused_write();
        }
        let mut compaction = None;
        let mut filled = None;
        match running.work {
            Work::Read(read) if self.data.merges.awaits(id) => {
                if let Some((merge, status)) = self.data.merges.on_read(id, read.map, &result) {
                    self.finish(cluster, merge, Err(status));
                }
            }
            Work::Read(read) if self.data.rewrites.is_reading_slots(read.map.ino, id) => {
                return self.on_slots_read(cluster, &read.map, result);
            }
            Work::Read(_) | Work::Request if self.data.rewrites.file_of(id).is_some() => {
                return self.on_rewrite_result(cluster, id, result.map_err(Failure::Other));
            }
            // This internal read fetched a file's existing data, to fill the gaps between short
            // dirty ranges before writeback.
            Work::Read(read) if running.token.is_none() => {
                let range = read.map.range;
                let committed = result.as_ref().ok().and_then(|reply| match reply {
                    Reply::Bytes(bytes) => Some(&bytes[..]),
                    _ => None,
                });
                self.data.writeback.end_fill(read.map.ino, range.offset, committed);
                filled = cluster.io.is_ready().then_some(read.map.ino);
            }
            Work::Write(write) => {
                self.data.table.write_bytes -= write.bytes_counted;
                self.data.chunks.cancel_uploads(&mut cluster.io, id);
                write.uploads().for_each(|upload| cluster.requests.session.close_upload(upload));
                match write.purpose {
                    WritePurpose::WriteThrough { .. } => {}
                    WritePurpose::Rewrite { .. } => {
                        self.on_rewrite_committed(cluster, id, &write, result.clone())
                    }
                    WritePurpose::SmallFile(_) => {
                        self.data.planner.on_small_file_finished(cluster.now(), write.ino, outcome)
                    }
                    WritePurpose::Writeback(_) => {
                        self.data.writeback.remove_commit(id);
                        self.on_commit_finished(cluster, write.ino, outcome, write.returned)
                    }
                    WritePurpose::Compaction { slot, waiting_call, .. } => {
                        compaction = Some((write.ino, slot, waiting_call, Attempt::Compacted))
                    }
                }
            }
            Work::Compaction(job) => {
                compaction = Some((job.read.map.ino, job.slot, job.waiting_call, Attempt::Declined))
            }
            Work::Flush(FlushScope::Entry(change)) if result.is_err() && cluster.io.is_ready() => {
                self.data.writeback.stop_waiting(id);
                self.on_entry_abandoned(cluster, &change);
            }
            Work::Flush(_) | Work::Deferred(..) | Work::PipelinedRename(_) => {
                self.data.writeback.stop_waiting(id)
            }
            Work::RestoreChunk(upload_id) => {
                self.data.chunks.cancel_uploads(&mut cluster.io, id);
                self.data.restoring.remove(&upload_id);
            }
            Work::SmallFiles(files) => return self.on_small_layouts(cluster, files, result),
            Work::StageChunk(staged) => return self.on_chunk_staged(cluster, id, *staged),
            _ => {}
        }
        if let Some(token) = running.token {
            cluster.complete_call(token, result);
        }
        self.on_finished(cluster, id);
        if let Some(ino) = filled {
            // Count this as progress: on a slow network, filling the gaps in a large file may take
            // longer than the timeout.
            self.data.extend_waits_for(cluster, ino);
            self.start_commit(cluster, ino, CommitScope::All);
        }
        if let Some((ino, slot, waiting_call, success)) = compaction {
            tracing::debug!(%ino, slot, ?outcome, "compaction finished");
            self.data.planner.on_finished(ino, slot, outcome);
            let attempt = match outcome {
                Ok(()) => success,
                Err(Status::Conflict) => Attempt::Conflict,
                Err(_) => Attempt::Failed,
            };
            self.data.planner.overwrites.on_finished(ino, slot, attempt);
            let Some(first) = waiting_call else { return };
            let others = self.data.planner.take_waiting(ino, slot);
            for call in [first].into_iter().chain(others) {
                let finished = self.data.on_compacted(cluster, call, outcome);
                self.finish_if_done(cluster, finished);
            }
        }
    }

    /// Cleans up after a call, and resumes the calls that were waiting for it.
    fn on_finished(&mut self, cluster: &mut Cluster, id: CallId) {
        for (later_piece, status) in std::mem::take(&mut self.data.streams.failing) {
            self.finish(cluster, later_piece, Err(status));
        }
        self.data.merges.remove(id);
        self.unsent_renames.remove(&id);
        self.release_renamed_tree(cluster, id);
        cluster.acquisitions.on_call_finished(id);
        for waiting in self.data.table.on_finished(id) {
            self.continue_call(cluster, waiting);
        }
    }

    /// Fails every call with `status` when the client terminates.
    pub(crate) fn end(&mut self, cluster: &mut Cluster, status: Status) {
        self.data.locks.end_session(cluster);
        self.data.table.clear_waits();
        for id in self.data.table.ids() {
            self.finish(cluster, id, Err(status));
        }
        self.data.chunks.end(&mut cluster.io);
    }

    // --- writes

    /// Starts a write: buffers it, defers it until there is space, or writes it through.
    fn begin_write(&mut self, cluster: &mut Cluster, mut new: Submitted) {
        let Call::Write { ino, at, ref mut bytes, kill_privileges } = new.call else { return };
        let id = new.id;
        let length = bytes.len();
        let mut merged = None;
        if let WriteAt::Offset(offset) = at
            && self.data.merges.contains(id)
        {
            let range = ByteRange { offset, length: length as u64 };
            let is_changing = self.data.table.is_changing(ino);
            let has_space = self.data.writeback.may_have_space(cluster);
            match self.data.merges.next_step(cluster, id, ino, is_changing, has_space) {
                MergeStep::Buffer => {
                    let dirty = self.data.writeback.dirty.snapshot(ino, range);
                    merged = self.data.merges.merged(id, bytes, &dirty);
                }
                MergeStep::WriteThrough => return self.begin_write_through(cluster, new, ino),
                MergeStep::Pause(attempt) => {
                    self.postpone(cluster, new);
                    self.data.writeback.keep_space(id, at, length);
                    let due = cluster.now() + cluster.io.backoff(attempt);
                    return cluster.io.arm(due, Timer::Call(id));
                }
                MergeStep::Read(read) => {
                    self.postpone(cluster, new);
                    self.data.writeback.keep_space(id, at, length);
                    self.data.table.await_calls(id, [read].into());
                    let (caller, dirty) = (Caller::internal(read), DirtySnapshot::default());
                    let finished = self.data.begin_read(cluster, caller, ino, range, dirty);
                    return self.finish_if_done(cluster, finished);
                }
            }
        }
        let bytes = merged.as_mut().unwrap_or(bytes);
        match self.data.writeback.admit(cluster, ino, at, bytes, kill_privileges) {
            WriteDecision::Buffered(replied) => {
                if self.data.writeback.has_whole_slots(ino)
                    && !self.start_commit(cluster, ino, CommitScope::WholeSlots)
                {
                    let finished = self.data.extend_commit(cluster, ino);
                    self.finish_if_done(cluster, finished);
                }
                cluster.complete_call(new.token, Ok(Reply::Op(replied)));
            }
            WriteDecision::AwaitSpace => {
                self.await_space(cluster, new);
                self.data.writeback.keep_space(id, at, length);
            }
            WriteDecision::Blocked => self.defer_blocked_write(cluster, new),
            WriteDecision::WriteThrough => self.begin_write_through(cluster, new, ino),
        }
    }

    /// Starts a write-through once all dirty data that must precede it is committed.
    fn begin_write_through(&mut self, cluster: &mut Cluster, new: Submitted, ino: InodeId) {
        self.data.writeback.announce_credit(cluster, ino);
        let files = self.data.writeback.files_before_write(cluster, ino);
        if files.is_empty() {
            return self.write_through(cluster, new);
        }
        self.defer(cluster, new, files, Resume::WriteThrough);
    }

    fn write_through(&mut self, cluster: &mut Cluster, new: Submitted) {
        self.data.writeback.return_space(cluster);
        let finished = self.data.write_through(cluster, new);
        self.finish_if_done(cluster, finished);
    }

    // --- writeback

    /// Starts a commit of the file. Returns false if it is clean or already being committed.
    fn start_commit(&mut self, cluster: &mut Cluster, ino: InodeId, scope: CommitScope) -> bool {
        if scope == CommitScope::All && self.data.start_gap_fill(cluster, ino) {
            return true;
        }
        let Some(commit) = self.data.writeback.take_commit(cluster, ino, scope) else {
            if self.data.writeback.is_in_journal(ino) {
                cluster.requests.journal.flush_now(cluster.now());
            }
            return false;
        };
        let finished = self.data.commit(cluster, ino, commit);
        self.finish_if_done(cluster, finished);
        true
    }

    /// Starts committing the next file that is due. Returns whether there was one.
    pub(crate) fn start_due_commit(&mut self, cluster: &mut Cluster) -> bool {
        let Some(ino) = self.data.writeback.next_due(cluster) else { return false };
        self.data.writeback.skip_commit_if_deleted(cluster, ino)
            || self.start_commit(cluster, ino, CommitScope::All)
    }

    /// Called when a writeback commit, or a journal entry that carries file data, has finished.
    /// `returned` is set if the commit gave up the write delegation or may have done so.
    fn on_commit_finished(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        result: Result<(), Status>,
        returned: bool,
    ) {
        for call in self.data.writeback.on_commit_finished(cluster, ino, result, returned) {
            self.finish(cluster, call, result.map(|()| Reply::Done));
        }
        if !cluster.io.is_ready() {
            return;
        }
        self.continue_waiting(cluster, ino);
        if result == Err(Status::NoSpace) {
            // These calls now have less time.
            for call in self.data.writeback.waits.calls_waiting_for(ino) {
                cluster.io.arm(cluster.io.now, Timer::Call(call));
            }
        }

        if result.is_ok() && self.data.writeback.must_become_clean(cluster, ino) {
            self.start_commit(cluster, ino, CommitScope::All);
            self.continue_return(cluster, ino);
        } else if result.is_ok()
            && !self.data.return_if_idle(cluster, ino)
            && self.data.writeback.has_whole_slots(ino)
        {
            self.start_commit(cluster, ino, CommitScope::WholeSlots);
        }
    }

    /// Handles the reply to a journal batch, or its timeout.
    pub(crate) fn on_batch_reply(
        &mut self,
        cluster: &mut Cluster,
        result: Result<Response, Status>,
    ) {
        if let Ok(Response::OpReply { replied: OpReply::Batch { last_applied, .. }, .. }) = &result
        {
            let created = cluster.requests.journal.created_until(*last_applied);
            if cluster.on_batch_applied(created) {
                self.batch_reply = result.ok();
                return;
            }
        }
        self.process_batch_reply(cluster, result);
    }

    /// Processes a deferred batch reply once its invalidations are done. Returns whether there was
    /// one.
    pub(crate) fn finish_batch(&mut self, cluster: &mut Cluster) -> bool {
        if !std::mem::take(&mut cluster.batch_reply_due) {
            return false;
        }
        let Some(answer) = self.batch_reply.take() else { return false };
        self.process_batch_reply(cluster, Ok(answer));
        true
    }

    fn process_batch_reply(&mut self, cluster: &mut Cluster, result: Result<Response, Status>) {
        for (ino, result) in self.data.on_batch_reply(cluster, result) {
            self.on_commit_finished(cluster, ino, result, false);
        }
        self.continue_waiting(cluster, JOURNAL);
        // Evict delegated directories until the table is within its limits.
        while let Some(directory) = cluster.cache.delegated_dirs.surplus() {
            self.return_write_delegation(cluster, directory);
        }
    }

    /// Resumes the calls that were waiting only for this file, or for the journal.
    fn continue_waiting(&mut self, cluster: &mut Cluster, ino: InodeId) {
        for call in self.data.writeback.end_waits(cluster, ino) {
            self.continue_call(cluster, call);
        }
    }

    /// Resumes a deferred call, or checks whether a flush is complete.
    fn continue_call(&mut self, cluster: &mut Cluster, call: CallId) {
        match self.data.table.get_mut(call).map(|running| &running.work) {
            Some(Work::Flush(_)) => self.end_flush(cluster, call),
            _ => self.resume(cluster, call),
        }
    }

    /// Starts returning the inode's write delegation. All changes made under it are committed
    /// first.
    pub(crate) fn return_write_delegation(&mut self, cluster: &mut Cluster, ino: InodeId) {
        cluster.cache.end_directory_delegation(ino);
        if !cluster.write_state(ino).is_returning {
            cluster.update_write_state(ino, |state| state.is_returning = true);
            self.data.locks.publish(cluster, ino);
        }
        if !cluster.io.has_injected_bug(InjectedBug::FlushForgotten) {
            self.start_commit(cluster, ino, CommitScope::All);
        }
        self.continue_return(cluster, ino);
    }

    /// Sends a pending delegation return if nothing is left to commit or publish.
    fn continue_return(&mut self, cluster: &mut Cluster, ino: InodeId) {
        if !self.data.locks.has_unpublished(ino) {
            self.data.writeback.continue_return(cluster, ino);
        }
    }

    /// Gives up idle write and lock delegations after each renewal.
    pub(crate) fn on_renewed(&mut self, cluster: &mut Cluster) {
        self.data.locks.publish_long_held(cluster);
        self.data.report_recall_progress(cluster);
        for ino in self.data.return_idle_delegations(cluster) {
            self.return_write_delegation(cluster, ino);
        }
        self.data.locks.return_idle_delegations(cluster);
    }

    // --- locks

    fn begin_lock(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        token: Token,
        ino: InodeId,
        lock: SetLock,
    ) {
        let route = self.data.locks.set_local(cluster, id, ino, &lock);
        match route {
            LocalOutcome::Done(result) => {
                return cluster.complete_call(token, result.map(|()| Reply::Done));
            }
            LocalOutcome::Postponed => {
                let call = Call::Lock { ino, lock };
                return self.postpone(cluster, Submitted { id, token, call });
            }
            LocalOutcome::Wait | LocalOutcome::Forward => {}
        }
        // After repeated exclusive locks, request a write delegation so that further ones can be
        // granted locally. Shared locks do not count: they suggest other readers, which would lose
        // their caches. An uncached inode is skipped because it could be a directory.
        let attrs = cluster.cache.delegations.cached_attributes(ino);
        let is_file = attrs.is_some_and(|attrs| attrs.kind == FileKind::File);
        if lock.mode == Some(LockMode::Exclusive) && is_file {
            cluster.on_written_through(ino);
        }
        match self.data.locks.begin(cluster, id, ino, &lock, route) {
            Some(result) => cluster.complete_call(token, result.map(|()| Reply::Done)),
            None => self.data.register_call(cluster, Caller::application(id, token), Work::Lock),
        }
    }

    pub(crate) fn on_lock_event(&mut self, cluster: &mut Cluster, event: LockEvent) {
        match event {
            LockEvent::Completed(call, result) => {
                self.finish(cluster, call, result.map(|()| Reply::Done))
            }
            LockEvent::Published(ino, waiting) => {
                self.continue_return(cluster, ino);
                waiting.into_iter().for_each(|call| self.resume(cluster, call));
            }
            LockEvent::Settled(waiting) => {
                waiting.into_iter().for_each(|call| self.resume(cluster, call))
            }
        }
    }

    /// Called when a signal has interrupted the caller of a lock request.
    pub(crate) fn interrupt(&mut self, cluster: &mut Cluster, token: Token) {
        let Some(id) = self.data.table.find(token) else { return };
        match self.data.table.get_mut(id).map(|running| &running.work) {
            Some(Work::Lock) => self.data.locks.interrupt(cluster, id),
            Some(Work::Deferred(call, _)) if matches!(**call, Call::Lock { .. }) => {
                self.finish(cluster, id, Err(Status::Interrupted))
            }
            _ => {}
        }
    }

    /// Asserts the invariants that hold between inputs until the client terminates.
    pub(crate) fn check_invariants(&self) {
        self.data.chunks.check_invariants();
        self.data.planner.check_invariants();
        self.data.locks.check_invariants();
        self.data.writeback.check_invariants();
        self.data.table.check_invariants();
    }
}

/// Whichever node runs at this address.
fn node_at(address: Address) -> Target {
    Target::Node(Peer { address, node: None })
}
