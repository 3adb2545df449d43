//! Uploads chunks. Each chunk is sent to all its placement targets in parallel, with other nodes
//! standing in for full or unreachable ones. An upload completes when enough nodes have
//! acknowledged it with a `Receipt`. They must span two zones (by default, hosts), unless all nodes
//! in the other zones are full or have been declared dead.
//!
//! Uploads start in order, as a window allows. Those of small calls may overtake the others.
//!
//! If the nodes are full, only the leader knows whether waiting helps. The upload therefore ends
//! at once, and the write commits with the receipts that it has. If nothing else is wrong with that
//! commit, the upload is repeated as a *granted* one, for which nodes keep extra memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::locality::order_with_local;
use dfs_proto::cluster::map::{ClusterMap, Member};
use dfs_proto::cluster::placement::{self, PlacementTable};
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::peers::Ticket;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, Epoch, NodeId, UploadId};
use dfs_proto::wire::compressed::CompressedUpload;
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::ChunkClaim;

use super::compressor::{Compressor, Form};
use super::loads::{NodeLoads, Sent, TransferKind, hedging_time};
use super::local_replicas::LocalReplicas;
use crate::ids::{CallId, TransferId};
use crate::io::{Io, Timer, Waiter};

/// Number of recently uploaded hashes to remember. For a repeated chunk the client first sends only
/// the hash, because the nodes should already have the data.
const RECENT_MAX: usize = 4096;
/// Limits hedging to this many requests in flight per replica, during the [`hedging_time`]. On a
/// slow network all nodes look unresponsive, and sending the chunk to every node would add to the
/// congestion. Requests to dead nodes do not count.
const REQUESTS_PER_REPLICA_MAX: usize = 2;
/// The window shrinks while uploads take this much longer than a round trip. On a slow link, TCP
/// would otherwise starve some connections, and later chunks cannot be committed before theirs.
const LATENCY_TARGET: Duration = Duration::from_millis(100);
const WINDOW_BYTES_MIN: usize = 6 << 20;
/// A call that uploads at most this much is small.
const SMALL_CALL_BYTES: usize = 512 << 10;
/// Small calls may exceed the window as long as they have no more than this in flight.
const SMALL_WINDOW_BYTES: usize = 2 << 20;
/// A granted upload counts this many times toward the bytes in flight. Many at once could each get
/// the extra memory of one node, and wait for that of another.
const GRANTED_WEIGHT: usize = 8;

/// A chunk to upload.
#[derive(Clone, Debug)]
pub(crate) struct NewChunk {
    pub(crate) hash: ChunkHash,
    pub(crate) bytes: Bytes,
    pub(crate) upload_id: UploadId,
    /// Nodes that have already acknowledged this upload.
    pub(crate) receipts: Vec<NodeId>,
    /// Whether the leader has confirmed that the cluster has space for the chunk.
    pub(crate) is_granted: bool,
}

impl NewChunk {
    pub(crate) fn new(hash: ChunkHash, bytes: Bytes, upload_id: UploadId) -> Self {
        NewChunk { hash, bytes, upload_id, receipts: Vec::new(), is_granted: false }
    }
}

/// The result of an upload.
#[derive(Debug)]
pub(crate) struct Uploaded {
    /// The call that started the upload.
    pub(crate) call: CallId,
    pub(crate) hash: ChunkHash,
    pub(crate) result: Result<ChunkClaim, Status>,
    /// Set with `NoSpace` if a grant may help: the claim to commit in order to get one.
    pub(crate) incomplete: Option<ChunkClaim>,
}

/// A request in flight to one node.
struct Attempt {
    /// Version of the cluster map with which the node was chosen.
    epoch: Epoch,
    sent: Sent,
    /// Whether the request contains only the hash.
    hash_only: bool,
    /// The value of [`Upload::rounds`] when the request was sent.
    round: u32,
}

/// How an upload ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Stored,
    /// The remaining nodes have answered `Full`. They may still take the chunk if the leader admits
    /// its commit.
    NeedsGrant,
    Failed(Status),
}

/// The upload of one chunk.
struct Upload {
    call: CallId,
    hash: ChunkHash,
    bytes: Bytes,
    form: Form,
    upload_id: UploadId,
    replicas: Replicas,
    receipts: BTreeSet<NodeId>,
    /// The node on this machine that was chosen in place of a placement target.
    local: Option<NodeId>,
    is_small: bool,
    /// Nodes tried in this round.
    tried: BTreeSet<NodeId>,
    pending: BTreeMap<Ticket, Attempt>,
    /// Whether requests contain only the hash, because the nodes should have the bytes.
    hash_only: bool,
    is_granted: bool,
    /// Nodes that have reported in this round that they are full.
    full: BTreeSet<NodeId>,
    /// Whether a request of this round has failed for another reason.
    any_failed: bool,
    /// Number of completed rounds. Each round tries every node once.
    rounds: u32,
    /// When the next round may begin.
    retry_at: Time,
    deadline: Time,
    /// False while the upload is queued because too many bytes are in flight.
    started: bool,
    started_at: Time,
}

/// Uploads in progress, and the results of finished ones.
#[derive(Default)]
pub(super) struct Uploads {
    in_progress: IdMap<TransferId, Box<Upload>>,
    /// Index of `in_progress`. A flush may start thousands of uploads.
    by_call: BTreeSet<(CallId, TransferId)>,
    /// The uploads in `in_progress` that have not started yet, and the small ones among them.
    queue: BTreeSet<TransferId>,
    small_queue: BTreeSet<TransferId>,
    /// Whether [`Self::start_queued`] is running.
    is_starting: bool,
    /// Sum of [`Upload::window_bytes`] over all uploads that have started, and over small ones.
    bytes: usize,
    small_bytes: usize,
    /// By how much the window is below its maximum.
    window_cut: usize,
    /// Uploads that a node refused because the node holds too much uncommitted data from this
    /// session. No new upload starts until this set is empty. Later chunks cannot be committed
    /// before a refused chunk, so they could otherwise keep the node at its limit forever.
    refused: BTreeSet<TransferId>,
    /// When an upload last succeeded or was definitively refused.
    progress_at: Time,
    /// The number of storage nodes in the last map.
    storage_nodes: usize,
    /// When a node last dropped out of the map. It may only be stalled, so running out of space
    /// soon afterwards is not final.
    node_lost_at: Option<Time>,
    placement: PlacementTable,
    pub(super) local: LocalReplicas,
    recent: RecentHashes,
    compressor: Compressor,
    pub(super) finished: VecDeque<Uploaded>,
}

/// Hashes of recently uploaded chunks, oldest first, and where they went.
#[derive(Default)]
struct RecentHashes {
    holders: BTreeMap<ChunkHash, Vec<NodeId>>,
    order: VecDeque<ChunkHash>,
}

impl Uploads {
    /// Whether these chunks may overtake others. Those of a large call may not, because nodes would
    /// fill up with chunks that cannot be committed yet.
    pub(super) fn is_small(&self, call: CallId, chunks: &[NewChunk]) -> bool {
        chunks.iter().map(|chunk| chunk.bytes.len()).sum::<usize>() <= SMALL_CALL_BYTES
            && self.of_call(call).next().is_none()
    }

    fn of_call(&self, call: CallId) -> impl Iterator<Item = TransferId> {
        self.by_call.range((call, TransferId(0))..=(call, TransferId(u64::MAX))).map(|(_, id)| *id)
    }

    pub(super) fn begin(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        call: CallId,
        chunk: NewChunk,
        replicas: Replicas,
        is_small: bool,
    ) {
        let NewChunk { hash, bytes, upload_id, receipts, is_granted } = chunk;
        let id = io.next_id();
        let upload = Upload {
            call,
            hash,
            bytes,
            form: if io.environment.compresses { Form::Undecided } else { Form::Plain },
            upload_id,
            replicas,
            receipts: receipts.into_iter().collect(),
            local: None,
            is_small,
            tried: BTreeSet::new(),
            pending: BTreeMap::new(),
            hash_only: self.recent.holders.contains_key(&hash) && !is_granted,
            is_granted,
            full: BTreeSet::new(),
            any_failed: false,
            rounds: 0,
            retry_at: io.now,
            deadline: io.op_deadline(),
            started: false,
            started_at: Time::NEVER,
        };
        self.in_progress.insert(id, Box::new(upload));
        self.by_call.insert((call, id));
        self.queue.insert(id);
        if is_small {
            self.small_queue.insert(id);
        }
        self.start_queued(io, loads);
    }

    /// Starts queued uploads up to the byte limit; a single upload may always start. Queued uploads
    /// have their deadlines extended only while others make progress, so in an outage they all time
    /// out together.
    fn start_queued(&mut self, io: &mut Io, loads: &mut NodeLoads) {
        // An upload may finish immediately, which reenters this function. Thousands of nested calls
        // would overflow the stack.
        if std::mem::replace(&mut self.is_starting, true) {
            return;
        }
        while let Some(id) = self.next_to_start() {
            self.queue.remove(&id);
            self.small_queue.remove(&id);
            let upload = self.in_progress.get_mut(&id).expect("`remove` also dequeues");
            upload.deadline = upload.deadline.max(self.progress_at + io.timeouts.call);
            if io.now >= upload.deadline {
                self.finish(io, loads, id, Outcome::Failed(Status::Unavailable));
                continue;
            }
            upload.started = true;
            upload.started_at = io.now;
            self.bytes += upload.window_bytes();
            self.small_bytes += upload.small_bytes();
            self.advance(io, loads, id);
        }
        self.is_starting = false;
    }

    fn next_to_start(&self) -> Option<TransferId> {
        if !self.refused.is_empty() {
            return None;
        }
        let first_of = |queue: &BTreeSet<TransferId>| {
            let id = *queue.first()?;
            Some((id, self.in_progress.get(&id)?.window_bytes()))
        };
        let (id, length) = first_of(&self.queue)?;
        // A granted upload can outweigh a shrunken window. It must still start, even while small
        // uploads keep overtaking it.
        let window = limits::CLIENT_UPLOAD_BYTES_MAX - self.window_cut;
        if self.bytes + length <= window || self.bytes <= SMALL_WINDOW_BYTES {
            return Some(id);
        }
        let (id, length) = first_of(&self.small_queue)?;
        (self.small_bytes + length <= SMALL_WINDOW_BYTES).then_some(id)
    }

    pub(super) fn on_reply(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        id: TransferId,
        ticket: Ticket,
        result: Result<Response, Status>,
    ) {
        let Some(upload) = self.in_progress.get_mut(&id) else { return };
        let Some(attempt) = upload.pending.remove(&ticket) else { return };
        let node = attempt.sent.node;
        match result {
            // Check the node ID: a node that restarted at the same address has a new one.
            Ok(Response::Receipt { node: responder }) if responder == node => {
                let bytes = if attempt.hash_only { 0 } else { upload.bytes.len() as u64 };
                loads.outliers.on_transferred(io.now, node, bytes);
                upload.receipts.insert(node);
                upload.deadline = io.op_deadline();
            }
            Err(Status::UnknownChunk) if attempt.hash_only => {
                upload.hash_only = false;
                upload.tried.remove(&node);
            }
            Err(Status::Full) => _ = upload.full.insert(node),
            Err(Status::Busy) => {
                upload.any_failed = true;
                self.refused.insert(id);
            }
            Err(Status::StaleMap) => {
                upload.any_failed = true;
                // If a newer map has arrived since the request was sent, there is no need to ask
                // for one.
                io.needs_map_refresh |=
                    io.map.as_ref().is_some_and(|map| map.epoch <= attempt.epoch);
            }
            _ => upload.any_failed = true,
        }
        match result {
            Err(Status::TimedOut | Status::Disconnected) => loads.mark_unresponsive(io, node),
            _ => loads.on_reply(io.now, attempt.sent),
        }
        loads.remove(io.now, attempt.sent);
        if let Err(status @ Status::RoleTooLow) = result {
            // The client has one key for all nodes, so the others would refuse the chunk, too.
            return self.end(io, loads, id, Outcome::Failed(status));
        }
        self.advance(io, loads, id);
    }

    pub(super) fn on_compressed(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        id: TransferId,
        bytes: Option<Bytes>,
    ) {
        let Some(upload) = self.in_progress.get_mut(&id) else { return };
        upload.form = bytes.into();
        self.advance(io, loads, id);
    }

    /// Advances an upload. It succeeds with enough acknowledgments, tries more nodes if some are
    /// missing, and fails if the nodes stay full or the deadline passes.
    pub(super) fn advance(&mut self, io: &mut Io, loads: &mut NodeLoads, id: TransferId) {
        let Some(upload) = self.in_progress.get_mut(&id).filter(|upload| upload.started) else {
            return;
        };
        let sends_data = io.map.is_some() && !upload.hash_only;
        if sends_data && !self.compressor.settle(io, id, &upload.bytes, &mut upload.form) {
            return;
        }
        let Some(map) = &io.map else {
            // The client has not found its cluster yet. `on_map` continues the upload.
            if io.now >= upload.deadline {
                return self.end(io, loads, id, Outcome::Failed(Status::Unavailable));
            }
            return io.arm(upload.deadline, Timer::Upload(id));
        };
        let may_ask_leader = !upload.is_granted;
        let needed = upload.replicas.needed(map);
        let required = upload.replicas.required(map);
        let after_node_loss = |wait| self.node_lost_at.map_or(Time(0), |at| at + wait);
        if needed == 0 {
            // No node accepts new chunks.
            let until = after_node_loss(io.timeouts.call).min(upload.deadline);
            if io.now < until {
                return io.arm(until, Timer::Upload(id));
            }
            return self.end(io, loads, id, Outcome::Failed(Status::NoSpace));
        }
        let valid = upload.count_replicas(map, needed);
        if valid >= needed {
            return self.end(io, loads, id, Outcome::Stored);
        }
        let has_required = upload.count_replicas(map, required) >= required;
        // Requests to unresponsive nodes do not count, so they get hedged.
        let progressing = loads.count_progressing(io, upload.attempts());
        let mut missing = needed.saturating_sub(valid + progressing);
        if io.now < upload.started_at + hedging_time(io) {
            let in_progress =
                upload.pending.values().filter(|attempt| map.is_live(attempt.sent.node));
            let limit = needed * REQUESTS_PER_REPLICA_MAX;
            missing = missing.min(limit.saturating_sub(in_progress.count()));
        }
        // The session must be open. Nodes treat uploads of an unknown session as garbage, and would
        // delete the chunk after acknowledging it.
        if missing > 0 && io.now >= upload.retry_at && io.is_ready() {
            // The first nodes usually suffice, and the full placement order is costly in a large
            // cluster.
            let group = placement::group_in(map, &upload.hash);
            let first = self.placement.first(map, group, needed);
            let is_new = upload.tried.is_empty() && upload.receipts.is_empty();
            if is_new {
                upload.local = self.local.choose(io, &upload.hash, upload.bytes.len(), first);
            }
            let first_nodes_suffice = is_new
                && !first.iter().any(|&node| {
                    loads.is_unresponsive(io.now, node) || loads.is_slow(io.now, node)
                });
            let order = if first_nodes_suffice { first } else { self.placement.order(map, group) };
            let local = upload.local.filter(|it| map.member(*it).is_some_and(Member::takes_chunks));
            // The local replica replaces the busiest target, unless that already has the chunk.
            let mut order = order.to_vec();
            if local.is_some() {
                order[..needed].sort_by_key(|node| loads.outstanding(*node));
            }
            let holders = self.recent.holders.get(&upload.hash).map_or(&[][..], Vec::as_slice);
            let order = order_with_local(map, &order, needed, local, holders);
            for node in upload.choose(io.now, map, &order, loads, missing) {
                upload.send(io, loads, id, node);
            }
        }
        // Give slow nodes more time, but only for requests of the first round. An upload that keeps
        // being refused must time out even if the nodes reply to other requests.
        let first_round = upload.pending.iter().filter(|(_, attempt)| attempt.round == 0);
        let extended = io.extend_timeouts(first_round.map(|(ticket, _)| ticket));
        upload.deadline = upload.deadline.max(extended);
        // A file may ask for more replicas (`needed`) than the cluster's default, but space is
        // guaranteed only for the default. Settle for `required` replicas if the nodes are full or
        // late. Background repair adds the rest later.
        let is_late = io.now >= io.space_deadline(upload.deadline);
        let any_full = !upload.full.is_empty();
        let is_full = upload.pending.is_empty() && any_full && !upload.any_failed;
        if has_required && (is_full || is_late) {
            return self.end(io, loads, id, Outcome::Stored);
        }
        if is_full && may_ask_leader {
            return self.end(io, loads, id, Outcome::NeedsGrant);
        }
        if io.now >= upload.deadline && any_full && upload.pending.is_empty() {
            return self.end(io, loads, id, Outcome::Failed(Status::NoSpace));
        }
        if io.now >= upload.deadline {
            return self.end(io, loads, id, Outcome::Failed(Status::Unavailable));
        }
        // A request to a silent node stays pending until it times out, which must not keep the
        // nodes that have failed from being tried again.
        let is_stuck = upload.any_failed && loads.count_progressing(io, upload.attempts()) == 0;
        if (upload.pending.is_empty() || is_stuck) && io.now >= upload.retry_at {
            // Deleted files count as free shortly before their chunks are removed, so fail with
            // `NoSpace` only if the nodes stay full for a while. Wait longer during an outage, but
            // fail before the deadline turns the error into a timeout.
            let wait = io.timeouts.space;
            let latest = upload.deadline.min(upload.started_at + wait);
            let outage_until = after_node_loss(wait).min(latest - io.config.timing.attempt);
            let full_since = match is_full && upload.is_granted {
                true => io.shortage.on_upload_refused(io.now),
                false => upload.started_at,
            };
            let full_until = outage_until.max(full_since + limits::FULL_WAIT_MAX);
            if any_full && !upload.any_failed && io.now >= full_until {
                return self.end(io, loads, id, Outcome::Failed(Status::NoSpace));
            }
            // Every node was tried. Start a new round after a backoff delay.
            upload.tried = upload.attempts().map(|sent| sent.node).collect();
            upload.full.clear();
            upload.any_failed = false;
            upload.rounds += 1;
            upload.retry_at = io.now + io.backoff(upload.rounds);
        }
        // While requests are in flight, keep checking for unresponsive nodes.
        let check = loads.next_check(io, upload.attempts());
        let at = if upload.pending.is_empty() { upload.retry_at } else { check };
        io.arm(at.min(upload.deadline), Timer::Upload(id));
    }

    /// Called when there is a new cluster map, which may contain other nodes.
    pub(super) fn on_map(&mut self, io: &mut Io, loads: &mut NodeLoads) {
        self.local.on_map(io, loads);
        let count = io.map.as_ref().map_or(0, |map| map.storage_nodes().count());
        if count < std::mem::replace(&mut self.storage_nodes, count) {
            self.node_lost_at = Some(io.now);
        }
        self.advance_all(io, loads);
    }

    pub(super) fn on_pause(&mut self, pause: Duration) {
        self.progress_at = self.progress_at + pause;
        for upload in self.in_progress.values_mut() {
            let sent = upload.pending.values_mut().map(|attempt| &mut attempt.sent.at);
            let ends = [&mut upload.deadline, &mut upload.started_at];
            sent.chain(ends).for_each(|time| *time = *time + pause);
        }
    }

    pub(super) fn advance_all(&mut self, io: &mut Io, loads: &mut NodeLoads) {
        for id in self.in_progress.keys().copied().collect::<Vec<_>>() {
            self.advance(io, loads, id);
        }
    }

    /// Starts the uploads that were waiting for the session to open.
    pub(super) fn on_session(&mut self, io: &mut Io, loads: &mut NodeLoads) {
        for id in self.in_progress.keys().copied().collect::<Vec<_>>() {
            if let Some(upload) = self.in_progress.get_mut(&id) {
                upload.retry_at = io.now;
            }
            self.advance(io, loads, id);
        }
    }

    /// Ends an upload with a result, and starts queued ones in its place.
    fn end(&mut self, io: &mut Io, loads: &mut NodeLoads, id: TransferId, outcome: Outcome) {
        if outcome != Outcome::Failed(Status::Unavailable) {
            self.progress_at = io.now;
        }
        self.finish(io, loads, id, outcome);
        self.start_queued(io, loads);
    }

    /// Removes an upload and queues its result.
    fn finish(&mut self, io: &mut Io, loads: &mut NodeLoads, id: TransferId, outcome: Outcome) {
        let Some(upload) = self.remove(io, loads, id) else { return };
        if outcome == Outcome::Stored {
            self.recent.insert(upload.hash, upload.receipts.iter().copied().collect());
            let is_late = io.now.since(upload.started_at) > io.round_trip + LATENCY_TARGET;
            let cut = match upload.rounds == 0 && is_late {
                true => self.window_cut + upload.window_bytes(),
                false => self.window_cut.saturating_sub(upload.window_bytes()),
            };
            self.window_cut = cut.min(limits::CLIENT_UPLOAD_BYTES_MAX - WINDOW_BYTES_MIN);
            io.shortage.on_chunk_stored();
        }
        // Repeating the local node names it; see `split_receipts`.
        let local = upload.local.filter(|node| upload.receipts.contains(node));
        let live = upload.receipts.into_iter().chain(local).filter(|node| io.peer(*node).is_some());
        let claim = ChunkClaim {
            hash: upload.hash,
            length: upload.bytes.len() as u32,
            upload_id: upload.upload_id,
            receipts: live.take(limits::HOLDERS_MAX).collect(),
        };
        let call = upload.call;
        let hash = upload.hash;
        let (result, incomplete) = match outcome {
            Outcome::Stored => (Ok(claim), None),
            Outcome::NeedsGrant => (Err(Status::NoSpace), Some(claim)),
            Outcome::Failed(status) => (Err(status), None),
        };
        if matches!(result, Err(Status::NoSpace)) {
            io.shortage.on_nodes_full(io.now);
        }
        self.finished.push_back(Uploaded { call, hash, result, incomplete });
    }

    /// Cancels the uploads of a finished or restarting call, and discards their results.
    pub(super) fn cancel_call(&mut self, io: &mut Io, loads: &mut NodeLoads, call: CallId) {
        self.finished.retain(|finished| finished.call != call);
        let ids: Vec<TransferId> = self.of_call(call).collect();
        if ids.is_empty() {
            return;
        }
        for id in ids {
            self.remove(io, loads, id);
        }
        self.start_queued(io, loads);
    }

    /// Removes an upload, and cancels its timer and requests.
    fn remove(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        id: TransferId,
    ) -> Option<Box<Upload>> {
        let upload = self.in_progress.remove(&id)?;
        self.by_call.remove(&(upload.call, id));
        self.refused.remove(&id);
        io.disarm(Timer::Upload(id));
        for (ticket, attempt) in &upload.pending {
            io.cancel(*ticket);
            loads.remove(io.now, attempt.sent);
        }
        if upload.started {
            self.bytes -= upload.window_bytes();
            self.small_bytes -= upload.small_bytes();
        } else {
            self.queue.remove(&id);
            self.small_queue.remove(&id);
        }
        Some(upload)
    }

    /// Total chunk bytes of the requests in flight.
    pub(super) fn outstanding(&self) -> u64 {
        self.in_progress
            .values()
            .map(|upload| upload.bytes.len() as u64 * upload.pending.len() as u64)
            .sum()
    }

    pub(super) fn check_invariants(&self) {
        assert_eq!(self.by_call.len(), self.in_progress.len());
        let started = || self.in_progress.values().filter(|upload| upload.started);
        assert_eq!(started().count() + self.queue.len(), self.in_progress.len());
        assert_eq!(started().map(|upload| upload.small_bytes()).sum::<usize>(), self.small_bytes);
        assert_eq!(started().map(|upload| upload.window_bytes()).sum::<usize>(), self.bytes);
        assert!(self.refused.iter().all(|id| self.in_progress.contains_key(id)));
    }
}

impl Upload {
    /// The upload's share of the limit on bytes in flight. Small chunks are rounded up, which also
    /// limits the number of requests.
    fn window_bytes(&self) -> usize {
        let weight = if self.is_granted { GRANTED_WEIGHT } else { 1 };
        weight * self.bytes.len().max(limits::INLINE_WRITE_BYTES_MAX)
    }

    fn small_bytes(&self) -> usize {
        if self.is_small { self.window_bytes() } else { 0 }
    }

    /// The requests in flight.
    fn attempts(&self) -> impl Iterator<Item = Sent> {
        self.pending.values().map(|attempt| attempt.sent)
    }

    /// The nodes whose acknowledgments count. The cluster ignores dead and draining nodes.
    fn holders(&self, map: &ClusterMap) -> impl Iterator<Item = NodeId> {
        let takes_chunks = |node: &NodeId| map.member(*node).is_some_and(Member::takes_chunks);
        self.receipts.iter().copied().filter(takes_chunks)
    }

    /// How many of the `needed` replicas exist. The last one counts only in a second zone.
    fn count_replicas(&self, map: &ClusterMap, needed: usize) -> usize {
        let count = self.holders(map).count();
        let lacks_zone =
            needed > 1 && count >= needed && self.zone_to_leave(map, self.holders(map)).is_some();
        if lacks_zone { needed - 1 } else { count }
    }

    /// The zone of `holders`, if they are all in one although another zone may have space. An
    /// unresponsive node may have space: this client's own link could be at fault.
    fn zone_to_leave<'a>(
        &self,
        map: &'a ClusterMap,
        holders: impl Iterator<Item = NodeId>,
    ) -> Option<&'a str> {
        let mut zones = holders.filter_map(|node| Some(map.member(node)?.zone.as_str()));
        let zone = zones.next().filter(|zone| !zone.is_empty())?;
        let is_alternative =
            |member: &Member| member.zone != zone && !self.full.contains(&member.id);
        (zones.all(|other| other == zone) && map.storage_nodes().any(is_alternative))
            .then_some(zone)
    }

    /// Chooses the next `count` nodes from the chunk's placement order. In decreasing priority, it
    /// prefers nodes that:
    ///
    /// 1. are responsive;
    /// 2. are in a zone without a replica;
    /// 3. do not share a zone with an unresponsive node, since the whole rack may be partitioned;
    /// 4. are not slow outliers.
    ///
    /// It returns fewer nodes if the last replica has to wait for another zone.
    fn choose(
        &self,
        now: Time,
        map: &ClusterMap,
        order: &[NodeId],
        loads: &NodeLoads,
        count: usize,
    ) -> Vec<NodeId> {
        let is_unresponsive = |node: &NodeId| loads.is_unresponsive(now, *node);
        let (unresponsive, mut responsive): (Vec<NodeId>, Vec<NodeId>) = order
            .iter()
            .copied()
            .filter(|node| !self.tried.contains(node) && !self.receipts.contains(node))
            .partition(is_unresponsive);
        let zone = |node: &NodeId| map.member(*node).map(|member| member.zone.as_str());
        let failed = self.tried.iter().filter(|node| is_unresponsive(node)).filter_map(zone);
        let failed: BTreeSet<&str> = failed.filter(|zone| !zone.is_empty()).collect();
        responsive.sort_by_cached_key(|node| {
            (zone(node).is_some_and(|name| failed.contains(name)), loads.is_slow(now, *node))
        });
        let progressing = self
            .pending
            .values()
            .map(|attempt| attempt.sent.node)
            .filter(|node| !is_unresponsive(node) && !loads.is_slow(now, *node));
        let mut holders: Vec<NodeId> = self.holders(map).chain(progressing).collect();
        let before = holders.len();
        let needed = self.replicas.needed(map);
        for _ in 0..count {
            let is_last = needed > 1 && holders.len() + 1 >= needed;
            let excluded = self.zone_to_leave(map, holders.iter().copied()).filter(|_| is_last);
            let is_eligible = |node: &NodeId| !holders.contains(node) && zone(node) != excluded;
            let next = [&responsive, &unresponsive].into_iter().find_map(|nodes| {
                let nodes = nodes.iter().copied().filter(is_eligible);
                placement::choose_holders(map, &holders, nodes, 1).pop()
            });
            holders.extend(next);
        }
        holders.split_off(before)
    }

    fn send(&mut self, io: &mut Io, loads: &mut NodeLoads, id: TransferId, node: NodeId) {
        let (Some(peer), Some(map)) = (io.peer(node), &io.map) else { return };
        let epoch = map.epoch;
        let Upload { hash, upload_id, hash_only, .. } = *self;
        self.tried.insert(node);
        let upload = CompressedUpload { epoch, hash, upload_id, length: self.bytes.len() as u32 };
        let (request, payload) = match &self.form {
            _ if hash_only => (Request::PutExisting { epoch, hash, upload_id }, Bytes::new()),
            Form::Compressed(bytes) if self.is_granted => {
                (Request::PutGranted(upload), bytes.clone())
            }
            Form::Compressed(bytes) => (Request::PutCompressed(upload), bytes.clone()),
            _ if self.is_granted => (Request::PutGranted(upload), self.bytes.clone()),
            _ => (Request::Put { epoch, hash, upload_id }, self.bytes.clone()),
        };
        let timeout = io.timeouts.call;
        let kind =
            if self.is_small { TransferKind::SmallUpload } else { TransferKind::LargeUpload };
        let sent = loads.add(io, node, self.bytes.len() as u64, kind);
        let ticket = io.send_on(sent.channel, &peer, request, payload, timeout, Waiter::Upload(id));
        self.pending.insert(ticket, Attempt { epoch, sent, hash_only, round: self.rounds });
    }
}

impl RecentHashes {
    fn insert(&mut self, hash: ChunkHash, holders: Vec<NodeId>) {
        if self.holders.insert(hash, holders).is_some() {
            return;
        }
        self.order.push_back(hash);
        if self.order.len() > RECENT_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.holders.remove(&oldest);
        }
    }
}
