//! Fetches chunk data from replica holders and verifies it against the hash. The nearest holder is
//! tried first, and calls that need the same data share one fetch.
//!
//! A fetch waits as long as its holder keeps replying to any request of this client. If the holder
//! goes quiet, the fetch sends a hedged request to the next one without canceling the first.
//! While it waits, it returns to holders whose requests failed without a reply.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::chunk_tree;
use dfs_proto::cluster::placement::{self, PlacementTable};
use dfs_proto::peers::Ticket;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, ChunkHash, NodeId};
use dfs_proto::wire::compressed::CompressedPart;
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::ChunkLocation;

use super::cache::ChunkCache;
use super::loads::{NodeLoads, Sent, TransferKind};
use super::pieces::gaps;
use crate::environment::Distance;
use crate::ids::{CallId, TransferId};
use crate::io::{Io, Timer, Waiter};
use crate::jobs::{JobKind, Unverified, Verdict};

/// The result of a fetch, for one of the calls that wait for it.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub(crate) call: CallId,
    pub(crate) hash: ChunkHash,
    /// Offset of the data in the chunk.
    pub(crate) offset: u64,
    /// `UnknownChunk` if every holder has exited or replied that it lacks the data.
    pub(crate) result: Result<Bytes, Status>,
}

/// What it took to request some ranges of a chunk.
#[derive(Debug, Default)]
pub(crate) struct Started {
    /// The number of new and shared fetches. The call gets one [`Fetched`] for each.
    pub(crate) fetches: usize,
    /// The size of the new ones.
    pub(crate) bytes: u64,
}

/// A holder's reply to one request of a fetch.
pub(crate) struct FetchReply {
    pub(crate) ticket: Ticket,
    pub(crate) response: Response,
    pub(crate) payload: Bytes,
}

/// The fetch of one range of one chunk.
struct Fetch {
    hash: ChunkHash,
    /// Length of the whole chunk.
    total: u64,
    range: ByteRange,
    holders: Vec<NodeId>,
    /// The holders that have replied or still may.
    tried: BTreeSet<NodeId>,
    /// The holders whose request has failed without a reply.
    unanswered: BTreeSet<NodeId>,
    /// Requests in flight.
    pending: BTreeMap<Ticket, Sent>,
    /// Number of replies that are being verified.
    verifying: u64,
    /// Whether every failure so far was an explicit refusal, as opposed to a missing reply.
    definitive: bool,
    /// The calls that get the result. Empty for a prefetch.
    calls: BTreeSet<CallId>,
    deadline: Time,
}

/// Fetches in progress, and the results of finished ones.
#[derive(Default)]
pub(super) struct Fetches {
    in_progress: BTreeMap<TransferId, Fetch>,
    placement: PlacementTable,
    pub(super) finished: VecDeque<Fetched>,
}

impl Fetches {
    /// Fetches ranges of a chunk into the cache, rounded out to verifiable boundaries. What is on
    /// its way is not requested again. The call, if any, gets the results.
    pub(super) fn begin(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        call: Option<CallId>,
        location: &ChunkLocation,
        ranges: &[ByteRange],
    ) -> Started {
        let total = location.length as u64;
        let is_useful = |fetch: &Fetch| {
            let overlaps = |range: &ByteRange| {
                range.offset < fetch.range.end() && fetch.range.offset < range.end()
            };
            // Also compare holders: a fetch based on an older layout may know only nodes that have
            // since deleted their replicas.
            fetch.hash == location.hash
                && fetch.total == total
                && ranges.iter().any(overlaps)
                && location.holders.iter().all(|holder| fetch.holders.contains(holder))
        };
        let mut shared = Vec::new();
        for fetch in self.in_progress.values_mut().filter(|fetch| is_useful(fetch)) {
            fetch.calls.extend(call);
            shared.push(fetch.range);
        }
        shared.sort_by_key(|range| range.offset);

        let mut started = Started { fetches: shared.len(), bytes: 0 };
        for gap in ranges.iter().flat_map(|range| gaps(*range, shared.iter().copied())) {
            let range = chunk_tree::widen(gap, total);
            self.start(io, loads, call, location, range);
            started.fetches += 1;
            started.bytes += range.length;
        }
        started
    }

    fn start(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        call: Option<CallId>,
        location: &ChunkLocation,
        range: ByteRange,
    ) {
        let id = io.next_id();
        let fetch = Fetch {
            hash: location.hash,
            total: location.length as u64,
            range,
            holders: location.holders.clone(),
            tried: BTreeSet::new(),
            unanswered: BTreeSet::new(),
            pending: BTreeMap::new(),
            verifying: 0,
            definitive: true,
            calls: call.into_iter().collect(),
            deadline: io.op_deadline(),
        };
        self.in_progress.insert(id, fetch);
        self.advance(io, loads, id);
    }

    /// Bytes that were requested and have not arrived yet.
    pub(super) fn outstanding(&self) -> u64 {
        self.in_progress.values().map(|fetch| fetch.range.length * fetch.pending.len() as u64).sum()
    }

    /// Like [`Self::outstanding`], but includes the bytes that are being verified.
    pub(super) fn unverified(&self) -> u64 {
        let replies = |fetch: &Fetch| fetch.pending.len() as u64 + fetch.verifying;
        self.in_progress.values().map(|fetch| fetch.range.length * replies(fetch)).sum()
    }

    pub(super) fn on_reply(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        cache: &mut ChunkCache,
        id: TransferId,
        FetchReply { ticket, response, payload }: FetchReply,
    ) {
        let Some((sent, fetch)) = self.take_pending(io.now, loads, id, ticket) else { return };
        let node = sent.node;
        loads.on_reply(io.now, sent);
        fetch.verifying += 1;
        let is_compressed = matches!(response, Response::Compressed(_));
        let verdict = if let Response::Bytes { range, total, proof }
        | Response::Compressed(CompressedPart { range, total, proof }) = response
            && total as u64 == fetch.total
            && range.offset <= fetch.range.offset
            && range.end() >= fetch.range.end()
        {
            // Record the transfer before verifying it. Otherwise a backlog of verification jobs on
            // this client would make the node look slow.
            loads.outliers.on_transferred(io.now, node, range.length);
            let Fetch { hash, total, .. } = *fetch;
            let reply =
                Unverified { fetch: id, node, hash, total, range, payload, is_compressed, proof };
            if io.jobs.accepts(range.length as usize) {
                return io.jobs.push(JobKind::Verify(reply));
            }
            reply.verify()
        } else {
            Verdict { fetch: id, node, data: None }
        };
        self.on_verdict(io, loads, cache, verdict);
    }

    pub(super) fn on_verdict(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        cache: &mut ChunkCache,
        Verdict { fetch: id, node, data }: Verdict,
    ) {
        let Some(fetch) = self.in_progress.get_mut(&id) else { return };
        fetch.verifying -= 1;
        let hash = fetch.hash;
        if let Some((offset, bytes)) = data {
            cache.insert(hash, offset, bytes.clone());
            return self.end(io, loads, id, Ok((offset, bytes)));
        }
        // The replica is corrupt. Ask its holder to check it, and try another.
        tracing::warn!(?hash, %node, "chunk data does not match its hash; trying another replica");
        if let Some(peer) = io.peer(node) {
            let request = Request::Suspect { hash };
            let timeout = io.timeouts.background;
            io.send(&peer, request, Bytes::new(), timeout, Waiter::Ignored);
        }
        self.advance(io, loads, id);
    }

    pub(super) fn on_failure(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        id: TransferId,
        ticket: Ticket,
        status: Status,
    ) {
        let Some((sent, fetch)) = self.take_pending(io.now, loads, id, ticket) else { return };
        match status {
            Status::UnknownChunk | Status::Corrupt => loads.on_reply(io.now, sent),
            _ => {
                loads.mark_unresponsive(io, sent.node);
                fetch.definitive = false;
                fetch.tried.remove(&sent.node);
                fetch.unanswered.insert(sent.node);
            }
        }
        self.advance(io, loads, id);
    }

    /// Tries the best remaining holder, unless a pending request is still making progress. Fails
    /// the fetch if no holder is left or the deadline has passed.
    pub(super) fn advance(&mut self, io: &mut Io, loads: &mut NodeLoads, id: TransferId) {
        let Some(fetch) = self.in_progress.get_mut(&id) else { return };
        if fetch.verifying > 0 {
            return; // `on_verdict` continues the fetch.
        }
        if loads.count_progressing(io, fetch.pending.values().copied()) == 0 {
            fetch.try_next_holder(io, loads, &mut self.placement, id);
        }
        if fetch.pending.is_empty() {
            // The remaining untried holders are not live in the cluster map. Such a holder may only
            // be stalled, so its replica counts as lost only if its process is known to have
            // exited.
            for holder in fetch.holders.iter().filter(|holder| !fetch.tried.contains(holder)) {
                fetch.definitive &= io.has_exited(*holder);
            }
            let status = if fetch.definitive { Status::UnknownChunk } else { Status::Unavailable };
            return self.end(io, loads, id, Err(status));
        }
        fetch.deadline = fetch.deadline.max(io.extend_timeouts(fetch.pending.keys()));
        if io.now >= fetch.deadline || fetch.awaits_only_dead_nodes(io) {
            return self.end(io, loads, id, Err(Status::TimedOut));
        }
        let check = loads.next_check(io, fetch.pending.values().copied());
        io.arm(check.min(fetch.deadline), Timer::Fetch(id));
    }

    pub(super) fn advance_all(&mut self, io: &mut Io, loads: &mut NodeLoads) {
        for id in self.in_progress.keys().copied().collect::<Vec<_>>() {
            self.advance(io, loads, id);
        }
    }

    pub(super) fn on_pause(&mut self, pause: Duration) {
        for fetch in self.in_progress.values_mut() {
            fetch.deadline = fetch.deadline + pause;
            fetch.pending.values_mut().for_each(|sent| sent.at = sent.at + pause);
        }
    }

    /// Removes a finished request from its fetch. `None` if the fetch is already over.
    fn take_pending(
        &mut self,
        now: Time,
        loads: &mut NodeLoads,
        id: TransferId,
        ticket: Ticket,
    ) -> Option<(Sent, &mut Fetch)> {
        let fetch = self.in_progress.get_mut(&id)?;
        let sent = fetch.pending.remove(&ticket)?;
        loads.remove(now, sent);
        Some((sent, fetch))
    }

    fn end(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        id: TransferId,
        result: Result<(u64, Bytes), Status>,
    ) {
        let Some(fetch) = self.remove(io, loads, id) else { return };
        let (offset, result) = match result {
            Ok((offset, bytes)) => (offset, Ok(bytes)),
            Err(status) => (fetch.range.offset, Err(status)),
        };
        let fetched = |call| Fetched { call, hash: fetch.hash, offset, result: result.clone() };
        self.finished.extend(fetch.calls.into_iter().map(fetched));
    }

    pub(super) fn clear_all(&mut self, io: &mut Io, loads: &mut NodeLoads) {
        for id in self.in_progress.keys().copied().collect::<Vec<_>>() {
            self.remove(io, loads, id);
        }
        self.finished.clear();
    }

    /// Removes a fetch and cancels its requests.
    fn remove(&mut self, io: &mut Io, loads: &mut NodeLoads, id: TransferId) -> Option<Fetch> {
        let fetch = self.in_progress.remove(&id)?;
        io.disarm(Timer::Fetch(id));
        for (ticket, sent) in &fetch.pending {
            io.cancel(*ticket);
            loads.remove(io.now, *sent);
        }
        Some(fetch)
    }
}

impl Fetch {
    /// If so, repair may have put the chunk elsewhere, which only a new layout would show.
    fn awaits_only_dead_nodes(&self, io: &Io) -> bool {
        self.pending.values().all(|sent| {
            let is_live = io.map.as_ref().is_some_and(|map| map.is_live(sent.node));
            !is_live && io.now.since(sent.at) >= io.timeouts.background
        })
    }

    fn try_next_holder(
        &mut self,
        io: &mut Io,
        loads: &mut NodeLoads,
        table: &mut PlacementTable,
        id: TransferId,
    ) {
        // A holder other than the hashed targets is usually on the writer's machine. It has the
        // whole file, so all readers would meet on its link. It is used only while the others
        // have more of this client's requests.
        let is_remote = |node: &NodeId| loads.distance(*node) != Distance::Host;
        let has_choice = self.holders.len() > 1 && self.holders.iter().all(is_remote);
        let targets = io.map.as_ref().filter(|_| has_choice).map_or(&[][..], |map| {
            table.first(map, placement::group_in(map, &self.hash), self.holders.len())
        });
        let mut candidates = Vec::new();
        let mut has_unknown_holder = false;
        for node in self.holders.iter().copied().filter(|node| !self.tried.contains(node)) {
            has_unknown_holder |= io.map.as_ref().is_none_or(|map| map.member(node).is_none());
            // With nothing pending, the fetch fails instead, and its calls retry with a new layout.
            let may_retry = !self.pending.is_empty() && !loads.is_unresponsive(io.now, node);
            if io.peer(node).is_some() && (may_retry || !self.unanswered.contains(&node)) {
                let is_avoided = loads.is_unresponsive(io.now, node) || loads.is_slow(io.now, node);
                let rank = (
                    is_avoided,
                    loads.distance(node),
                    loads.outstanding(node),
                    !targets.contains(&node),
                );
                candidates.push((rank, io.random.next(), node));
            }
        }
        if has_unknown_holder {
            // A holder that the map does not list may be newer than the map.
            self.definitive = false;
            io.needs_map_refresh = true;
        }
        let Some((.., node)) = candidates.into_iter().min() else { return };
        let Some(peer) = io.peer(node) else { return };
        self.tried.insert(node);
        let request = Request::Get { hash: self.hash, range: self.range };
        let timeout = self.deadline.since(io.now);
        let sent = loads.add(io, node, self.range.length, TransferKind::Fetch);
        let ticket =
            io.send_on(sent.channel, &peer, request, Bytes::new(), timeout, Waiter::Fetch(id));
        self.pending.insert(ticket, sent);
    }
}
