//! A Byzantine client that runs alongside the workload. It claims to have uploaded other clients'
//! chunks, with false lengths or replica holders. It also connects with other clients' session IDs,
//! sends expensive requests, and replays old ones. It has a valid cluster key, so it may do
//! anything to its own files.
//!
//! Other clients must observe nothing worse than delays.

use bytes::Bytes;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::link::{Frame, Hello, Lane, LinkAction, LinkId, ProcessKind, SessionToken};
use dfs_proto::random::Random;
use dfs_proto::types::{ChunkHash, RequestNumber, UploadId};
use dfs_proto::wire::access::{self, Access};
use dfs_proto::wire::access_times::RenewAfter;
use dfs_proto::wire::message::{Body, Request};
use dfs_proto::wire::namespace::{ChunkClaim, Op, Patch, Query, Source};
use dfs_proto::wire::{check, codec};
use dfs_test_support::arbitrary;

use crate::calls::name;
use crate::run::*;

/// Interval between actions.
const ACTION_INTERVAL: u64 = 10 * MILLISECOND;
/// Number of random bytes used to generate one burst of requests.
const BURST_BYTES: usize = 60;
/// Duration of the workload phase.
const LENGTH: u64 = 5 * SECOND;
/// Number of sent frames kept for replay.
const SENT_MAX: usize = 100;

struct ByzantineClient {
    pid: Pid,
    random: Random,
    token: SessionToken,
    /// Whether it requests delegations. It ignores all recalls.
    caches: bool,
    /// The latest connection to each node, for each lane (traffic class, such as control or bulk).
    links: BTreeMap<(Host, Lane), LinkId>,
    /// The last link ID or request number used.
    next: u64,
    /// Its own directory, and a file and a subdirectory inside it.
    own: [InodeId; 3],
    /// Recently sent frames.
    sent: Vec<(Host, Lane, Frame)>,
    /// Chunks for which [`ByzantineClient::claim_uncommitted`] has made a false claim.
    seen: BTreeSet<ChunkHash>,
}

impl Run {
    /// Runs a Byzantine client for the duration of the workload.
    pub fn run_byzantine_client(&mut self) {
        // Client numbers `plan.clients` and `plan.clients + 1` are taken by the final audit and by
        // `attrition.rs`.
        let honest = self.start_client(self.plan.clients + 2);
        let directory = self.create(honest, ROOT, "liar", NewKind::Directory);
        let file = self.create(honest, directory, "file", NewKind::File);
        let below = self.create(honest, directory, "below", NewKind::Directory);
        let mut byzantine = ByzantineClient {
            pid: self.world.start_raw_client(self.plan.client_host(self.plan.clients + 3)),
            random: Random::new(self.plan.seed),
            token: SessionToken::new(self.plan.seed.into()),
            caches: ignores_recalls(self.plan.seed),
            links: BTreeMap::new(),
            next: 1,
            own: [directory, file, below],
            sent: Vec::new(),
            seen: BTreeSet::new(),
        };
        let until = self.world.now + self.plan.length;
        while self.world.now < until {
            byzantine.act(self);
            for _ in 0..10 {
                byzantine.claim_uncommitted(self);
                self.run_for(ACTION_INTERVAL / 10);
            }
        }
        // The Byzantine client's files may refer to data that does not exist, which `fsck` would
        // report as long as the session has them open. End the session and remove the files.
        byzantine.end_session(self);
        self.world.kill(byzantine.pid, Death::Killed);
        self.remove_all(honest, directory);
        self.call(honest, Call::Op(Op::Rmdir { parent: ROOT, name: name("liar") }))
            .expect("the directory is empty");
    }
}

impl ByzantineClient {
    fn act(&mut self, run: &mut Run) {
        let nodes = run.plan.nodes.len() as u64;
        let leader = run.leader_host().filter(|_| self.random.chance(3, 4));
        let to = leader.unwrap_or(self.random.below(nodes) as usize);
        match self.random.below(20) {
            0 => {
                // Impersonates another client's session. The node refuses, and the previous
                // connection to it is closed.
                let victims: Vec<SessionId> = run
                    .clients
                    .iter()
                    .flatten()
                    .filter_map(|&pid| run.world.session_of(pid))
                    .collect();
                let victim = victims[self.random.below(victims.len() as u64) as usize];
                self.dial(run, to, Lane::Control, victim);
            }
            1 if self.random.chance(1, 4) => {
                // Begins a new session.
                self.end_session(run);
                self.token = self.token.next();
            }
            2..=4 => self.send_request(run, to, Request::OpenSession { is_caching: self.caches }),
            5..=9 => {
                if let Some(request) = self.forge(run) {
                    self.send_request(run, to, request);
                }
            }
            10 | 11 => {
                // Repeats an old frame.
                if !self.sent.is_empty() {
                    let at = self.random.below(self.sent.len() as u64) as usize;
                    let (to, lane, frame) = self.sent[at].clone();
                    self.send(run, to, lane, frame);
                }
            }
            _ => {
                let bytes: Vec<u8> = (0..BURST_BYTES).map(|_| self.random.next() as u8).collect();
                let own = self.own.map(|ino| ino.0);
                let mut source = arbitrary::Source::with_inodes(&bytes, &own);
                // Sends a burst of requests, some of them expensive.
                while !source.is_empty() {
                    let request = source.value().filter(|one| *one != Request::EndSession);
                    request.into_iter().for_each(|one| self.send_request(run, to, one));
                }
                let limit = u32::MAX;
                let everything =
                    Query::ReadDirectory { ino: ROOT, after: Default::default(), limit };
                self.send_request(run, to, Request::Query(everything));
            }
        }
    }

    /// Ends its session, and closes its links.
    fn end_session(&mut self, run: &mut Run) {
        let Some(leader) = run.leader_host() else { return };
        self.dial(run, leader, Lane::Control, self.token.session());
        run.run_for(100 * MILLISECOND);
        self.send_request(run, leader, Request::EndSession);
        run.run_for(100 * MILLISECOND);
        for link in std::mem::take(&mut self.links).into_values() {
            run.world.raw_action(self.pid, LinkAction::Close { link });
        }
    }

    /// Makes false claims about chunks that others have uploaded and not committed yet.
    fn claim_uncommitted(&mut self, run: &mut Run) {
        let Some(leader) = run.leader_host() else { return };
        let node = run.world.node_on(leader);
        let is_committed = |hash: &ChunkHash| {
            node.is_some_and(|node| node.namespace().placed_chunk(hash).is_some())
        };
        let uploads = run.world.nodes().flat_map(|(_, node)| node.chunks().uploads());
        let fresh: BTreeSet<ChunkHash> = uploads
            .map(|(hash, _)| hash)
            .filter(|hash| !self.seen.contains(hash) && !is_committed(hash))
            .collect();
        for hash in fresh {
            self.seen.insert(hash);
            let length = 1 + self.random.below(40_000) as u32;
            let request = self.claim(run, hash, length);
            self.send_request(run, leader, request);
        }
    }

    /// Builds a false claim about a stored chunk.
    fn forge(&mut self, run: &Run) -> Option<Request> {
        let nodes: Vec<_> = run.world.nodes().map(|(_, node)| node).collect();
        let node = nodes[self.random.below(nodes.len() as u64) as usize];
        let stored: Vec<(ChunkHash, UploadId)> = node.chunks().uploads().collect();
        let (hash, upload_id) =
            *stored.get(self.random.below(stored.len().max(1) as u64) as usize)?;
        if self.random.chance(1, 4) {
            return Some(Request::PutExisting { epoch: node.map().epoch, hash, upload_id });
        }
        // With the correct length, the leader briefly accepts the claim.
        let length = node.chunks().length(&hash).filter(|_| self.random.chance(2, 3));
        Some(self.claim(run, hash, length.unwrap_or(limits::CHUNK_BYTES_MAX as u32)))
    }

    /// Builds a write to its own file that falsely claims to have uploaded the chunk.
    fn claim(&mut self, run: &Run, hash: ChunkHash, length: u32) -> Request {
        let upload_id = UploadId { session: self.token.session(), counter: self.random.below(50) };
        let mut receipts: Vec<NodeId> = run.world.nodes().map(|(_, node)| node.id()).collect();
        while receipts.len() > 2 {
            receipts.swap_remove(self.random.below(receipts.len() as u64) as usize);
        }
        let source = Source::Chunk { hash, offset: 0 };
        let op = Op::Write {
            ino: self.own[1],
            patches: vec![Patch { at: WriteAt::Offset(0), length: length.into(), source }],
            chunks: vec![ChunkClaim { hash, length, upload_id, receipts }],
            kill_privileges: false,
        };
        let number = RequestNumber(0);
        Request::Namespace { number, answered_below: number, oldest_open_upload: 0, op }
    }

    /// Sends a request, if a client key permits it.
    fn send_request(&mut self, run: &mut Run, to: Host, mut request: Request) {
        // Skip requests that reserve space: any client may fill the cluster, and that does affect
        // others.
        let reserves_space = matches!(
            request,
            Request::Namespace { op: Op::SetReservation { .. } | Op::Allocate { .. }, .. }
        );
        if reserves_space || access::needed(&request) > Access::Client {
            return;
        }
        self.next += 1;
        match &mut request {
            Request::OpenSession { is_caching } => *is_caching = self.caches,
            // Replace the random `answered_below`. The leader refuses requests numbered below it,
            // so a large value would block all later requests.
            Request::Renew { answered_below, oldest_open_upload, .. }
            | Request::RenewAfter(RenewAfter { answered_below, oldest_open_upload, .. }) => {
                (*answered_below, *oldest_open_upload) = (RequestNumber(self.next), 0)
            }
            Request::Namespace { number, answered_below, oldest_open_upload, .. } => {
                (*number, *answered_below) = (RequestNumber(self.next), RequestNumber(self.next));
                *oldest_open_upload = 0;
            }
            _ => {}
        }
        let lane = request.lane();
        let body = Body::Request(request);
        if check::body(&body).is_err() {
            return;
        }
        let payload = Bytes::from(vec![self.next as u8; self.random.below(20_000) as usize]);
        let frame = Frame { request: self.next, body, payload };
        if self.sent.len() == SENT_MAX {
            self.sent.remove(0);
        }
        self.sent.push((to, lane, frame.clone()));
        self.send(run, to, lane, frame);
    }

    fn send(&mut self, run: &mut Run, to: Host, lane: Lane, frame: Frame) {
        let network = &run.world.network;
        let connected = self.links.get(&(to, lane)).and_then(|&link| {
            let (id, _) = network.links.get(&(self.pid, link))?;
            Some((link, network.connections.get(id)?.level))
        });
        let Some((link, level)) = connected else {
            // The frame is dropped because there is no connection yet. As with a crashed client,
            // nodes may keep this session's uploads until it ends.
            run.killed_sessions.insert(self.token.session());
            return self.dial(run, to, lane, self.token.session());
        };

        // An older node lacks some requests.
        let is_decodable = level.on_link(|| {
            let encoded = codec::encode(&frame.body, codec::body_bytes_max(lane));
            encoded.is_ok_and(|bytes| codec::decode_body(&bytes, lane).is_ok())
        });
        if is_decodable {
            run.world.raw_action(self.pid, LinkAction::Send { link, frame })
        }
    }

    /// Connects under an arbitrary session ID, replacing the previous connection to this node.
    fn dial(&mut self, run: &mut Run, to: Host, lane: Lane, session: SessionId) {
        self.next += 1;
        let link = LinkId(self.next);
        if let Some(link) = self.links.insert((to, lane), link) {
            run.world.raw_action(self.pid, LinkAction::Close { link });
        }
        let cluster =
            run.world.nodes().next().map_or(Default::default(), |(_, node)| node.map().cluster);
        let kind = ProcessKind::Client;
        let sender = session.0;
        let token = self.token;
        let hello = Hello { cluster, kind, sender, lane, expect: None, token, level: Level::OWN };
        run.world.raw_action(self.pid, LinkAction::Connect { link, address: address(to), hello });
    }
}

/// Whether this seed's Byzantine client ignores recalls, forcing others to wait for its lease to
/// expire.
pub fn ignores_recalls(seed: u64) -> bool {
    seed % 4 == 3
}

/// Runs one seed with a Byzantine client and no other faults.
pub fn run_byzantine_seed(seed: u64, bug: Option<InjectedBug>) -> Result<Report, String> {
    run_byzantine_plan(Plan::basic(seed), bug)
}

/// Runs a plan with a Byzantine client and no other faults.
pub fn run_byzantine_plan(plan: Plan, bug: Option<InjectedBug>) -> Result<Report, String> {
    let drawn = plan.without_faults();
    let nodes = vec![256 << 20; drawn.nodes.len()];
    let clients = 2;
    let actors_per_client = 1;
    let length = LENGTH;
    let plan = Plan { byzantine: true, nodes, clients, actors_per_client, length, ..drawn };
    catch_panic(|| Run::new(plan, bug).run_all_phases())
}
