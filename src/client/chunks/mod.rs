//! Chunk transfers between the client and the nodes, and the chunk cache.
//!
//! Calls start fetches and uploads here. The state machine collects finished transfers from
//! [`Chunks::poll`] and passes each result to its call. Transfers avoid nodes that are busy, slow
//! or unresponsive.

pub(crate) mod cache;
mod compressor;
mod fetch;
mod loads;
mod local_replicas;
mod outliers;
pub(crate) mod pieces;
mod upload;

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::peers::Ticket;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, NodeId};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::ChunkLocation;

use self::cache::ChunkCache;
pub(crate) use self::fetch::{FetchReply, Fetched};
use self::fetch::{Fetches, Started};
use self::loads::NodeLoads;
use self::local_replicas::LocalReplicas;
use self::upload::Uploads;
pub(crate) use self::upload::{NewChunk, Uploaded};
use crate::ids::{CallId, TransferId};
use crate::io::{Io, Timer, Waiter};
use crate::jobs::Verdict;

/// The prefetch budget while replies signal congestion. Prefetching more would delay other reads.
/// But chunks are placed at random, so it takes a few per node to keep all links busy.
const CONGESTED_PREFETCH_BYTES: RangeInclusive<u64> = 12 << 20..=32 << 20;
const CONGESTED_PREFETCH_BYTES_PER_NODE: u64 = 3 << 20;

/// A finished transfer.
#[derive(Debug)]
pub(crate) enum Transfer {
    Fetched(Fetched),
    Uploaded(Uploaded),
}

/// The chunk cache and the transfers of one client.
pub(crate) struct Chunks {
    pub(crate) cache: ChunkCache,
    loads: NodeLoads,
    fetches: Fetches,
    uploads: Uploads,
}

impl Chunks {
    pub(crate) fn new(cache_bytes: usize) -> Self {
        Chunks {
            cache: ChunkCache::new(cache_bytes),
            loads: NodeLoads::default(),
            fetches: Fetches::default(),
            uploads: Uploads::default(),
        }
    }

    /// Fetches parts of a chunk into the cache. If there is a call, it gets the results.
    pub(crate) fn fetch(
        &mut self,
        io: &mut Io,
        call: Option<CallId>,
        location: &ChunkLocation,
        ranges: &[ByteRange],
    ) -> Started {
        let started = self.fetches.begin(io, &mut self.loads, call, location, ranges);

        // Replies take memory before they are verified and cached, so evict for them now. Make room
        // for at most the prefetch budget, so that a burst of large reads cannot empty a small
        // cache.
        self.cache.make_room(self.fetching_bytes().min(self.prefetch_budget()) as usize);
        started
    }

    /// Bytes that reads have requested from nodes and not verified yet.
    pub(crate) fn fetching_bytes(&self) -> u64 {
        self.fetches.unverified()
    }

    /// How many bytes all readers together may prefetch. The budget is a third of the cache, so
    /// that a prefetched chunk is not evicted before it is read. While the chunk waits, reads of
    /// earlier chunks may use one third of the cache, and prefetches of later chunks another third.
    pub(crate) fn prefetch_budget(&self) -> u64 {
        let budget = self.cache.capacity() / 3;
        if !self.loads.is_congested {
            return budget;
        }
        let (min, max) = CONGESTED_PREFETCH_BYTES.into_inner();
        budget.min((self.loads.remote_nodes * CONGESTED_PREFETCH_BYTES_PER_NODE).clamp(min, max))
    }

    /// Uploads the next chunks of a call.
    pub(crate) fn upload(
        &mut self,
        io: &mut Io,
        call: CallId,
        chunks: Vec<NewChunk>,
        replicas: Replicas,
    ) {
        let is_small = self.uploads.is_small(call, &chunks);
        for chunk in chunks {
            self.uploads.begin(io, &mut self.loads, call, chunk, replicas, is_small);
        }
    }

    pub(crate) fn local_replicas(&mut self) -> &mut LocalReplicas {
        &mut self.uploads.local
    }

    /// Takes the result of a compression job.
    pub(crate) fn on_compressed(&mut self, io: &mut Io, id: TransferId, bytes: Option<Bytes>) {
        self.uploads.on_compressed(io, &mut self.loads, id, bytes);
    }

    /// Cancels the uploads of a call that has finished.
    pub(crate) fn cancel_uploads(&mut self, io: &mut Io, call: CallId) {
        self.uploads.cancel_call(io, &mut self.loads, call);
    }

    /// Returns the next finished transfer.
    pub(crate) fn poll(&mut self) -> Option<Transfer> {
        let fetched = self.fetches.finished.pop_front().map(Transfer::Fetched);
        fetched.or_else(|| self.uploads.finished.pop_front().map(Transfer::Uploaded))
    }

    pub(crate) fn on_fetch_reply(&mut self, io: &mut Io, id: TransferId, reply: FetchReply) {
        self.fetches.on_reply(io, &mut self.loads, &mut self.cache, id, reply);
    }

    pub(crate) fn on_verdict(&mut self, io: &mut Io, verdict: Verdict) {
        self.fetches.on_verdict(io, &mut self.loads, &mut self.cache, verdict);
    }

    pub(crate) fn on_fetch_failure(
        &mut self,
        io: &mut Io,
        id: TransferId,
        ticket: Ticket,
        status: Status,
    ) {
        self.fetches.on_failure(io, &mut self.loads, id, ticket, status);
    }

    pub(crate) fn on_upload_reply(
        &mut self,
        io: &mut Io,
        id: TransferId,
        ticket: Ticket,
        result: Result<Response, Status>,
    ) {
        self.uploads.on_reply(io, &mut self.loads, id, ticket, result);
    }

    pub(crate) fn on_fetch_timer(&mut self, io: &mut Io, id: TransferId) {
        self.fetches.advance(io, &mut self.loads, id);
    }

    pub(crate) fn on_upload_timer(&mut self, io: &mut Io, id: TransferId) {
        self.uploads.advance(io, &mut self.loads, id);
    }

    /// Looks for slow nodes, and hedges the transfers that wait for them.
    pub(crate) fn on_outliers_timer(&mut self, io: &mut Io) {
        for node in self.loads.review(io.now) {
            report_slow(io, node);
            self.fetches.advance_all(io, &mut self.loads);
            self.uploads.advance_all(io, &mut self.loads);
        }
        if self.loads.total() > 0 {
            io.arm(io.now + outliers::REVIEW_INTERVAL, Timer::Outliers);
        }
    }

    /// Extends all timeouts by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.fetches.on_pause(pause);
        self.uploads.on_pause(pause);
    }

    /// Called when there is a new cluster map.
    pub(crate) fn on_map(&mut self, io: &mut Io) {
        self.loads.on_map(io);
        self.uploads.on_map(io, &mut self.loads);
    }

    /// Called when the session has been opened.
    pub(crate) fn on_session(&mut self, io: &mut Io) {
        self.uploads.on_session(io, &mut self.loads);
    }

    /// Drops all fetches and results when the client terminates.
    pub(crate) fn end(&mut self, io: &mut Io) {
        self.fetches.clear_all(io, &mut self.loads);
        self.uploads.finished.clear();
    }

    pub(crate) fn check_invariants(&self) {
        self.cache.check_invariants();
        self.uploads.check_invariants();
        let in_progress = self.fetches.outstanding() + self.uploads.outstanding();
        assert_eq!(self.loads.total(), in_progress);
    }
}

/// Reports a slow node to the cluster member that monitors it. That member probes the node, so that
/// `dfs status` can show the problem.
fn report_slow(io: &mut Io, node: NodeId) {
    tracing::debug!(%node, "avoiding a slow node");
    if let Some(monitor) = io.map.as_ref().and_then(|map| io.peer(map.monitor_of(node)?)) {
        let request = Request::SlowNode(node);
        let timeout = io.config.timing.attempt;
        io.send(&monitor, request, Bytes::new(), timeout, Waiter::Ignored);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::interface::Output;
    use crate::io::Phase;
    use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
    use dfs_proto::limits;
    use dfs_proto::link::LinkAction;
    use dfs_proto::time::Time;
    use dfs_proto::types::{Address, ChunkHash, SessionId, UploadId};

    const CALL: CallId = CallId(7);
    const UPLOAD: UploadId = UploadId { session: SessionId(1), counter: 1 };

    /// A client of a cluster with three nodes and two replicas.
    fn io() -> Io {
        io_with(3)
    }

    fn io_with(nodes: u64) -> Io {
        let member = |n: u64| Member {
            id: NodeId(n),
            address: Address::Tcp { host: "n".into(), port: n as u16 },
            memory: 1 << 30,
            zone: String::new(),
            state: MemberState::Live,
        };
        let map = ClusterMap {
            replicas: 2,
            members: (1..=nodes).map(member).collect(),
            voters: (1..=3).map(NodeId).collect(),
            ..ClusterMap::default()
        };
        let mut io = Io::new(Config::new(Vec::new(), SessionId(1)), Time(1 << 40), 1);
        io.phase = Phase::Ready;
        io.map = Some(map);
        io
    }

    fn new_chunk(bytes: Bytes) -> NewChunk {
        NewChunk::new(ChunkHash::of(&bytes), bytes, UPLOAD)
    }

    /// The nodes that the client has newly connected to since the last call.
    fn contacted_nodes(io: &mut Io) -> Vec<NodeId> {
        let dialed = std::iter::from_fn(|| io.poll_output()).filter_map(|output| match output {
            Output::Link(LinkAction::Connect { hello, .. }) => hello.expect,
            _ => None,
        });
        dialed.collect()
    }

    #[test]
    fn upload_skips_full_node() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        chunks.upload(
            &mut io,
            CALL,
            vec![new_chunk(Bytes::from_static(b"bytes"))],
            Replicas::default(),
        );
        let mut answer = |io: &mut Io, result| {
            let (ticket, waiter) = io.unanswered().remove(0);
            let Waiter::Upload(id) = waiter else { panic!("{waiter:?}") };
            io.take_waiter(ticket);
            chunks.on_upload_reply(io, id, ticket, result);
            chunks.check_invariants();
            chunks.poll()
        };
        let first = contacted_nodes(&mut io);
        assert_eq!(first.len(), 2);
        assert!(answer(&mut io, Err(Status::Full)).is_none());
        let third = contacted_nodes(&mut io);
        assert!(third.len() == 1 && !first.contains(&third[0]));
        assert!(answer(&mut io, Ok(Response::Receipt { node: first[1] })).is_none());
        let stored = answer(&mut io, Ok(Response::Receipt { node: third[0] }));
        let Some(Transfer::Uploaded(Uploaded { call: CALL, result: Ok(claim), .. })) = stored
        else {
            panic!("{stored:?}")
        };
        assert!(claim.receipts.len() == 2 && !claim.receipts.contains(&first[0]));
    }

    #[test]
    fn upload_replaces_draining_holder() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        chunks.upload(
            &mut io,
            CALL,
            vec![new_chunk(Bytes::from_static(b"bytes"))],
            Replicas::default(),
        );
        let confirm = |io: &mut Io, chunks: &mut Chunks, node: NodeId| {
            let (ticket, waiter) = io.unanswered().remove(0);
            let Waiter::Upload(id) = waiter else { panic!("{waiter:?}") };
            io.take_waiter(ticket);
            chunks.on_upload_reply(io, id, ticket, Ok(Response::Receipt { node }));
            chunks.poll()
        };
        let first = contacted_nodes(&mut io);
        assert!(confirm(&mut io, &mut chunks, first[0]).is_none());
        let members = &mut io.map.as_mut().unwrap().members;
        members.iter_mut().find(|member| member.id == first[0]).unwrap().state =
            MemberState::Leaving;
        chunks.on_map(&mut io);
        let third = contacted_nodes(&mut io);
        assert!(third.len() == 1 && !first.contains(&third[0]));
        assert!(confirm(&mut io, &mut chunks, first[1]).is_none());
        let stored = confirm(&mut io, &mut chunks, third[0]);
        assert!(matches!(stored, Some(Transfer::Uploaded(Uploaded { result: Ok(_), .. }))));
    }

    #[test]
    fn hedging_is_limited_on_slow_network() {
        let mut io = io_with(9);
        let mut chunks = Chunks::new(0);
        chunks.upload(
            &mut io,
            CALL,
            vec![new_chunk(Bytes::from_static(b"bytes"))],
            Replicas::default(),
        );
        for _ in 0..8 {
            io.now = io.now + limits::ATTEMPT_TIMEOUT / 2;
            io.disarm(Timer::Outliers);
            while let Some(Timer::Upload(id)) = io.take_due() {
                chunks.on_upload_timer(&mut io, id);
            }
        }
        assert_eq!(contacted_nodes(&mut io).len(), 4, "one hedged request per replica");
    }

    #[test]
    fn upload_retries_failed_node_while_another_is_silent() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        let chunk = new_chunk(Bytes::from_static(b"bytes"));
        chunks.upload(&mut io, CALL, vec![chunk], Replicas::default());
        let stored = contacted_nodes(&mut io)[1];
        let (ticket, Waiter::Upload(id)) = io.unanswered().remove(1) else { panic!("no upload") };
        io.take_waiter(ticket);
        chunks.on_upload_reply(&mut io, id, ticket, Ok(Response::Receipt { node: stored }));
        let await_hedge = |io: &mut Io, chunks: &mut Chunks| {
            for _ in 0..20 {
                io.now = io.now + limits::ATTEMPT_TIMEOUT / 2;
                chunks.on_upload_timer(io, id);
                if let [_, (ticket, _)] = io.unanswered()[..] {
                    io.take_waiter(ticket);
                    return ticket;
                }
            }
            panic!("the upload waits only for the silent node");
        };

        let ticket = await_hedge(&mut io, &mut chunks);
        let third = contacted_nodes(&mut io)[0];
        chunks.on_upload_reply(&mut io, id, ticket, Err(Status::StaleMap));
        let ticket = await_hedge(&mut io, &mut chunks);
        chunks.on_upload_reply(&mut io, id, ticket, Ok(Response::Receipt { node: third }));

        assert!(matches!(chunks.poll(), Some(Transfer::Uploaded(Uploaded { result: Ok(_), .. }))));
    }

    #[test]
    fn refused_upload_blocks_new_uploads() {
        let mut io = io_with(2);
        let mut chunks = Chunks::new(0);
        let chunk = new_chunk(Bytes::from(vec![0; limits::CHUNK_BYTES_MAX]));
        let at_a_time = limits::CLIENT_UPLOAD_BYTES_MAX / limits::CHUNK_BYTES_MAX;
        (0..2 * at_a_time as u64).for_each(|call| {
            chunks.upload(&mut io, CallId(call), vec![chunk.clone()], Replicas::default())
        });
        // Each chunk goes to both nodes, in the same order.
        let nodes = contacted_nodes(&mut io);
        let answer = |io: &mut Io, chunks: &mut Chunks, refused: usize| {
            for (index, (ticket, waiter)) in io.unanswered().into_iter().enumerate() {
                let Waiter::Upload(id) = waiter else { panic!("{waiter:?}") };
                let receipt = Response::Receipt { node: nodes[index % 2] };
                let result = if index < refused { Err(Status::Busy) } else { Ok(receipt) };
                io.take_waiter(ticket);
                chunks.on_upload_reply(io, id, ticket, result);
                chunks.check_invariants();
            }
            std::iter::from_fn(|| chunks.poll()).count()
        };
        assert_eq!(answer(&mut io, &mut chunks, 2), at_a_time - 1);
        assert!(io.unanswered().is_empty());
        io.now = io.now + limits::CLIENT_BACKOFF_MAX;
        io.disarm(Timer::Outliers);
        while let Some(Timer::Upload(id)) = io.take_due() {
            chunks.on_upload_timer(&mut io, id);
        }
        assert_eq!(io.unanswered().len(), 2, "only the refused chunk is resent, to both nodes");
        assert_eq!(answer(&mut io, &mut chunks, 0), 1);
        assert_eq!(answer(&mut io, &mut chunks, 0), at_a_time);
    }

    #[test]
    fn granted_upload_starts_after_slow_uploads() {
        let mut io = io_with(2);
        let mut chunks = Chunks::new(0);
        let chunk = new_chunk(Bytes::from(vec![0; limits::CHUNK_BYTES_MAX]));
        let count = limits::CLIENT_UPLOAD_BYTES_MAX / limits::CHUNK_BYTES_MAX;
        chunks.upload(&mut io, CALL, vec![chunk.clone(); count], Replicas::default());
        let nodes = contacted_nodes(&mut io);
        // Late receipts shrink the window to its minimum.
        io.now = io.now + std::time::Duration::from_millis(200);
        for (index, (ticket, waiter)) in io.unanswered().into_iter().enumerate() {
            let Waiter::Upload(id) = waiter else { panic!("{waiter:?}") };
            let receipt = Response::Receipt { node: nodes[index % 2] };
            io.take_waiter(ticket);
            chunks.on_upload_reply(&mut io, id, ticket, Ok(receipt));
        }
        assert_eq!(std::iter::from_fn(|| chunks.poll()).count(), count);
        chunks.upload(
            &mut io,
            CALL,
            vec![NewChunk { is_granted: true, ..chunk }],
            Replicas::default(),
        );
        assert_eq!(io.unanswered().len(), 2);
    }

    #[test]
    fn upload_times_out_without_cluster_map() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        io.phase = Phase::Discovering;
        io.map = None;
        chunks.upload(
            &mut io,
            CALL,
            vec![new_chunk(Bytes::from_static(b"bytes"))],
            Replicas::default(),
        );
        io.now = io.op_deadline();
        let Some(Timer::Upload(id)) = io.take_due() else { panic!("the upload has no timer") };
        chunks.on_upload_timer(&mut io, id);
        let finished = chunks.poll();
        let Some(Transfer::Uploaded(Uploaded { result, .. })) = finished else {
            panic!("{finished:?}")
        };
        assert_eq!(result.err(), Some(Status::Unavailable));
    }

    /// With a nested call for each upload, the stack would overflow.
    #[test]
    fn thousands_of_uploads_fail_without_recursion() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        let chunk = new_chunk(Bytes::from(vec![0; limits::CHUNK_BYTES_MAX]));
        let calls = limits::CLIENT_CALLS_MAX;
        (0..calls).for_each(|call| {
            chunks.upload(&mut io, CallId(call as u64), vec![chunk.clone()], Replicas::default())
        });
        let members = &mut io.map.as_mut().unwrap().members;
        members.iter_mut().for_each(|member| member.state = MemberState::Dead);
        chunks.on_map(&mut io);
        assert_eq!(std::iter::from_fn(|| chunks.poll()).count(), calls);
        chunks.check_invariants();
    }

    /// A fetch from former holders fails, because they have deleted their replicas. A read that
    /// knows the current holders must not share that failure.
    #[test]
    fn fetch_with_stale_holders_is_not_shared() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        let mut read = |call: CallId, holder: u64| {
            let hash = ChunkHash([1; 32]);
            let holders = vec![NodeId(holder)];
            let location = ChunkLocation { hash, length: 100, upload_id: UPLOAD, holders };
            chunks.fetch(&mut io, Some(call), &location, &[ByteRange { offset: 0, length: 100 }]);
            contacted_nodes(&mut io)
        };
        assert_eq!(read(CALL, 1), [NodeId(1)]);
        assert!(read(CallId(8), 1).is_empty(), "both reads share one fetch");
        assert_eq!(read(CallId(9), 2), [NodeId(2)]);
    }

    #[test]
    fn prefetches_in_flight_count_toward_cache_size() {
        const LENGTH: usize = 64 << 10;
        let mut io = io();
        let mut chunks = Chunks::new(30 * LENGTH);
        (0..30).for_each(|n| chunks.cache.insert(ChunkHash([n; 32]), 0, vec![n; LENGTH].into()));
        for n in 30..40 {
            let hash = ChunkHash([n; 32]);
            let holders = vec![NodeId(1)];
            let location =
                ChunkLocation { hash, length: LENGTH as u32, upload_id: UPLOAD, holders };
            chunks.fetch(
                &mut io,
                None,
                &location,
                &[ByteRange { offset: 0, length: LENGTH as u64 }],
            );
            let total = chunks.cache.bytes() + chunks.fetching_bytes() as usize;
            assert!((29 * LENGTH..=30 * LENGTH).contains(&total), "{total} bytes");
        }
    }

    #[test]
    fn fetch_retries_disconnected_holder_while_another_is_silent() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        let bytes = Bytes::from_static(b"bytes");
        let (hash, holders) = (ChunkHash::of(&bytes), vec![NodeId(1), NodeId(3)]);
        let location = ChunkLocation { hash, length: 5, upload_id: UPLOAD, holders };
        let range = ByteRange { offset: 0, length: 5 };
        chunks.fetch(&mut io, Some(CALL), &location, &[range]);
        let (mut ticket, Waiter::Fetch(id)) = io.unanswered().remove(0) else { panic!("no fetch") };

        for _ in 0..3 {
            io.take_waiter(ticket);
            chunks.on_fetch_failure(&mut io, id, ticket, Status::Disconnected);
            assert_eq!(io.unanswered().len(), 1, "a retry follows a delay");
            io.now = io.now + 2 * limits::ATTEMPT_TIMEOUT;
            chunks.on_fetch_timer(&mut io, id);
            let [_, (retry, _)] = io.unanswered()[..] else { panic!("there is no retry") };
            ticket = retry;
        }

        io.take_waiter(ticket);
        chunks.on_fetch_failure(&mut io, id, ticket, Status::UnknownChunk);
        io.now = io.now + 2 * limits::ATTEMPT_TIMEOUT;
        chunks.on_fetch_timer(&mut io, id);
        assert_eq!(io.unanswered().len(), 1, "a refusal is final");
    }

    #[test]
    fn fetch_tries_each_holder_in_turn() {
        let mut io = io();
        let mut chunks = Chunks::new(0);
        let holders = vec![NodeId(1), NodeId(3)];
        let hash = ChunkHash([1; 32]);
        let location =
            ChunkLocation { hash, length: 100, upload_id: UPLOAD, holders: holders.clone() };
        chunks.fetch(&mut io, Some(CALL), &location, &[ByteRange { offset: 0, length: 100 }]);
        let mut all = Vec::new();
        for _ in 0..2 {
            assert!(chunks.poll().is_none());
            all.extend(contacted_nodes(&mut io));
            let (ticket, waiter) = io.unanswered().remove(0);
            let Waiter::Fetch(id) = waiter else { panic!("{waiter:?}") };
            io.take_waiter(ticket);
            chunks.on_fetch_failure(&mut io, id, ticket, Status::UnknownChunk);
            chunks.check_invariants();
        }
        all.sort();
        assert_eq!(all, holders);
        assert!(matches!(
            chunks.poll(),
            Some(Transfer::Fetched(Fetched { call: CALL, result: Err(Status::UnknownChunk), .. }))
        ));
    }
}
