//! A simulated cluster for tests: nodes and clients that exchange messages under virtual time.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dfs_node::node::{Node, NodeConfig, NodeOutput, Start};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{
    Hello, Lane, LinkAction, LinkEvent, LinkId, NO_LISTENER, ProcessKind, SessionToken,
};
use dfs_proto::peers::{Peer, Peers, PeersOutput, Ticket};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, Delegation, InodeId, Name, ROOT, RequestNumber, Term, Timestamp};
use dfs_proto::wire::handshake;
use dfs_proto::wire::message::{Failure, Notice, Request, Response};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Query, QueryReply};

/// One-way network latency.
pub const DELAY: Duration = Duration::from_millis(1);
/// Default memory per node.
pub const MEMORY: u64 = 64 << 20;
/// Each range of this many ports is on a different host.
pub const PORTS_PER_HOST: u16 = 1000;

pub fn address(port: u16) -> Address {
    let host = match port / PORTS_PER_HOST {
        0 => "n".into(),
        number => format!("n{number}"),
    };
    Address::Tcp { host, port }
}

/// One end of a connection: the process's port and its local link ID.
pub type Endpoint = (u16, LinkId);

/// The running nodes, the clients, and the messages in flight. Ports identify the processes.
pub struct World {
    pub now: Time,
    /// Tie-breaker for events with the same arrival time.
    pub sequence: u64,
    /// Events in flight: when each arrives, and at which process.
    pub queue: BTreeMap<(Time, u64), (u16, LinkEvent)>,
    /// Each node and its handshake message.
    pub nodes: BTreeMap<u16, (Node, Hello)>,
    /// Shared bandwidth for payloads in bytes per second, or `None` for unlimited.
    pub rate: Option<u64>,
    /// When the payloads already sent finish transmitting.
    pub busy_until: Time,
    /// The node that is suspended, if any.
    pub paused: Option<u16>,
    /// Two nodes that cannot connect to each other.
    pub partition: Option<(u16, u16)>,
    /// Nodes that can reach each other and the clients, but no other nodes. See [`World::cut_off`].
    pub island: Vec<u16>,
    pub clients: BTreeMap<u16, Peers>,
    /// The client that [`World::call`] and similar methods use.
    pub current_client: u16,
    /// Recalls that clients have received, as (client port, term, recall number).
    pub recalls: Vec<(u16, Term, u64)>,
    /// Responses that the test has not consumed yet.
    pub responses: BTreeMap<(u16, Ticket), Result<(Response, Bytes), Failure>>,
    /// Maps each end of a connection to the opposite end.
    pub pairs: BTreeMap<Endpoint, Endpoint>,
    pub next_incoming: u64,
    /// The request number of the last operation.
    pub number: u64,
    pub seed: u64,
    /// Each node's wall clock error in seconds.
    pub clock_error: BTreeMap<u16, i64>,
    /// Protocol level of newly started nodes.
    pub level: Level,
    /// Maximum number of metadata nodes.
    pub metadata_nodes: usize,
    /// Memory of newly started nodes.
    pub memory: u64,
    /// Zone of newly started nodes.
    pub zone: &'static str,
    /// Whether to check a node's invariants after each event, which is slow with many files.
    pub checks_invariants: bool,
    /// A bug to inject into newly started nodes.
    pub injected_bug: Option<InjectedBug>,
}

/// The ports of the two clients that every world has.
pub const CLIENT: u16 = 0;
pub const OTHER: u16 = 100;
/// The session ID of `CLIENT`. Any other client's ID is this value plus its port.
pub const SESSION: u64 = 77;

impl World {
    /// A world with two clients and no node.
    pub fn new(seed: u64) -> Self {
        let mut world = World {
            now: Time(1_000_000_000),
            sequence: 0,
            queue: BTreeMap::new(),
            nodes: BTreeMap::new(),
            rate: None,
            busy_until: Time(0),
            paused: None,
            partition: None,
            island: Vec::new(),
            clients: BTreeMap::new(),
            current_client: CLIENT,
            recalls: Vec::new(),
            responses: BTreeMap::new(),
            pairs: BTreeMap::new(),
            next_incoming: LinkId::INCOMING,
            number: 0,
            seed,
            clock_error: BTreeMap::new(),
            level: Level::OWN,
            metadata_nodes: limits::METADATA_NODES_MAX,
            memory: MEMORY,
            zone: "",
            checks_invariants: true,
            injected_bug: None,
        };
        [CLIENT, OTHER].into_iter().for_each(|port| world.add_client(port, 0));
        world
    }

    /// Adds or replaces the client at `port`. Pass a different `session` offset to get a new
    /// session ID.
    pub fn add_client(&mut self, port: u16, session: u64) {
        let session = SESSION + session + u64::from(port);
        let random = Random::new(self.seed + u64::from(port));
        self.clients.insert(port, Peers::new(ProcessKind::Client, session, random));
    }

    /// The correct wall clock time in seconds.
    pub fn true_wall(&self) -> i64 {
        1_000_000 + (self.now.0 / 1_000_000_000) as i64
    }

    fn wall(&self, port: u16) -> Timestamp {
        Timestamp {
            seconds: self.true_wall() + self.clock_error.get(&port).copied().unwrap_or(0),
            nanos: 0,
        }
    }

    pub fn start(&mut self, port: u16, start: Start) {
        self.start_as(port, address(port), start);
    }

    /// Starts a node that advertises the given address, which may belong to another node.
    pub fn start_as(&mut self, port: u16, advertised: Address, start: Start) {
        self.start_with(port, advertised, start, Node::new);
    }

    /// Starts a bootstrap node that first waits for its old cluster to invite it back.
    pub fn start_rejoining(&mut self, port: u16) {
        let start = Start::Bootstrap { replicas: 2 };
        self.start_with(port, address(port), start, Node::new_or_rejoining);
    }

    pub fn start_with(
        &mut self,
        port: u16,
        advertised: Address,
        start: Start,
        create: fn(NodeConfig, Time, Timestamp, u64) -> Node,
    ) {
        self.seed += 1;
        let config = NodeConfig {
            level: self.level,
            metadata_nodes: self.metadata_nodes,
            zone: self.zone.into(),
            injected_bug: self.injected_bug,
            ..NodeConfig::new(advertised, self.memory, start)
        };
        let node = create(config, self.now, self.wall(port), self.seed * 7919);
        let hello = Hello {
            cluster: Default::default(),
            kind: ProcessKind::Node,
            sender: node.id().0,
            lane: Lane::Control,
            expect: None,
            token: SessionToken::default(),
            level: Level::OLDEST,
        };
        self.nodes.insert(port, (node, hello));
        self.drain(port);
    }

    /// Makes the leader demote the metadata nodes beyond this number.
    pub fn limit_metadata_nodes(&mut self, count: usize) {
        self.metadata_nodes = count;
        self.nodes.values_mut().for_each(|(node, _)| node.set_metadata_nodes(count));
    }

    pub fn join(&mut self, port: u16, to: &[u16]) {
        self.start(port, Start::Join(to.iter().map(|&port| address(port)).collect()));
    }

    /// A cluster of three ready voters, with an open session for `CLIENT`.
    pub fn three_nodes(seed: u64) -> Self {
        let mut world = World::new(seed);
        world.start(1, Start::Bootstrap { replicas: 2 });
        world.join(2, &[1]);
        world.join(3, &[2, 1]);
        world.run_until("three ready nodes", World::all_ready);
        assert!(world.nodes.values().all(|(node, _)| node.map().voters.len() == 3));
        world.call(Request::OpenSession { is_caching: false }).unwrap();
        world
    }

    pub fn node(&self, port: u16) -> &Node {
        &self.nodes[&port].0
    }

    pub fn node_mut(&mut self, port: u16) -> &mut Node {
        &mut self.nodes.get_mut(&port).expect("the node is running").0
    }

    /// Whether all running nodes are ready.
    pub fn all_ready(&self) -> bool {
        self.nodes.values().all(|(node, _)| node.is_ready())
    }

    pub fn kill(&mut self, port: u16) {
        self.nodes.remove(&port);
        let ends: Vec<(Endpoint, Endpoint)> = self
            .pairs
            .iter()
            .filter(|(end, _)| end.0 == port)
            .map(|(end, other)| (*end, *other))
            .collect();
        for (end, other) in ends {
            self.disconnect(end, other);
        }
    }

    /// Separates these nodes from the others. An empty list restores the network.
    pub fn cut_off(&mut self, ports: &[u16]) {
        self.island = ports.to_vec();
        for (end, other) in self.pairs.clone() {
            if self.is_cut(end.0, other.0) {
                self.disconnect(end, other);
            }
        }
    }

    fn is_cut(&self, one: u16, other: u16) -> bool {
        self.island.contains(&one) != self.island.contains(&other)
            && [one, other].iter().all(|port| !self.clients.contains_key(port))
    }

    /// Kills the leader, and waits for the next one.
    pub fn replace_leader(&mut self) {
        self.kill(self.leader().unwrap());
        self.run_until("another leader", |world| world.leader().is_some());
    }

    pub fn disconnect(&mut self, end: Endpoint, other: Endpoint) {
        self.pairs.remove(&end);
        self.pairs.remove(&other);
        self.schedule(
            other.0,
            LinkEvent::Down { link: other.1, reason: Status::Disconnected, wrong_node: None },
        );
    }

    /// Delivers the event after `DELAY`.
    pub fn schedule(&mut self, to: u16, event: LinkEvent) {
        self.sequence += 1;
        self.queue.insert((self.now + DELAY, self.sequence), (to, event));
    }

    /// Executes a process's network action.
    pub fn execute(&mut self, from: u16, action: LinkAction) {
        match action {
            LinkAction::Connect { link, address: Address::Tcp { port, .. }, hello } => {
                self.connect(from, link, port, hello)
            }
            LinkAction::Connect { .. } => unreachable!("the test uses ports only"),
            LinkAction::Send { link, frame } => {
                if let Some(&(to, link)) = self.pairs.get(&(from, link)) {
                    let length = frame.payload.len() as u64;
                    let event = LinkEvent::Received { link, frame };
                    let Some(rate) = self.rate.filter(|_| length > 0) else {
                        return self.schedule(to, event);
                    };
                    let time = Duration::from_nanos(length * 1_000_000_000 / rate);
                    self.busy_until = self.busy_until.max(self.now) + time;
                    self.sequence += 1;
                    self.queue.insert((self.busy_until + DELAY, self.sequence), (to, event));
                }
            }
            LinkAction::Close { link } => {
                if let Some(&other) = self.pairs.get(&(from, link)) {
                    self.disconnect((from, link), other);
                }
            }
        }
    }

    pub fn connect(&mut self, from: u16, link: LinkId, port: u16, hello: Hello) {
        let down = |reason, wrong_node| LinkEvent::Down { link, reason, wrong_node };
        let is_partitioned = [Some((from, port)), Some((port, from))].contains(&self.partition);
        if is_partitioned || self.is_cut(from, port) {
            return self.schedule(from, down(Status::Disconnected, None));
        }
        let Some((_, identity)) = self.nodes.get(&port) else {
            return self.schedule(from, down(Status::Disconnected, Some(NO_LISTENER)));
        };
        let answer = handshake::answer(identity, hello.lane);
        let accepted = handshake::check_dialer(identity, &hello);
        if let Err(mismatch) = handshake::check_acceptor(&hello, &answer) {
            return self.schedule(from, down(mismatch.reason, mismatch.wrong_node));
        }
        if accepted.is_err() {
            return self.schedule(from, down(Status::Disconnected, None));
        }
        self.next_incoming += 1;
        let incoming = LinkId(self.next_incoming);
        self.pairs.insert((from, link), (port, incoming));
        self.pairs.insert((port, incoming), (from, link));
        self.schedule(port, LinkEvent::Up { link: incoming, peer: hello });
        self.schedule(from, LinkEvent::Up { link, peer: answer });
    }

    /// Processes all pending outputs of a node or client.
    pub fn drain(&mut self, port: u16) {
        if let Some(client) = self.clients.get_mut(&port) {
            let actions: Vec<LinkAction> = std::iter::from_fn(|| client.poll_action()).collect();
            while let Some(output) = client.poll_output() {
                match output {
                    PeersOutput::Answered { ticket, response, payload, .. } => {
                        self.responses.insert((port, ticket), Ok((response, payload)));
                    }
                    PeersOutput::Failed { ticket, failure } => {
                        _ = self.responses.insert((port, ticket), Err(failure))
                    }
                    PeersOutput::NoticeReceived {
                        notice: Notice::Recall { term, number, .. },
                        ..
                    } => self.recalls.push((port, term, number)),
                    _ => {}
                }
            }
            return actions.into_iter().for_each(|action| self.execute(port, action));
        }
        let mut actions = Vec::new();
        let Some((node, identity)) = self.nodes.get_mut(&port) else { return };
        let mut stopped = false;
        while let Some(output) = node.poll_output() {
            match output {
                NodeOutput::Link(action) => actions.push(action),
                NodeOutput::Identity(hello) => *identity = hello,
                NodeOutput::Ready { .. } | NodeOutput::Discard(_) => {}
                NodeOutput::Stopped { .. } => stopped = true,
            }
        }
        node.end_iteration(self.now);
        if self.checks_invariants {
            node.check_invariants();
        }
        actions.into_iter().for_each(|action| self.execute(port, action));
        if stopped {
            self.kill(port);
        }
    }

    /// Handles the next event or deadline, whichever is first.
    pub fn step(&mut self) {
        let wake = |world: &World, port: u16, node: &Node| {
            if world.paused == Some(port) { Time::NEVER } else { node.next_deadline() }
        };
        let deadline = self
            .nodes
            .iter()
            .map(|(&port, (node, _))| (wake(self, port, node), port))
            .min()
            .unwrap_or((Time::NEVER, 1));
        let clients =
            self.clients.iter().map(|(&port, client)| (client.next_deadline(), port)).min();
        let deadline = clients.map_or(deadline, |client| deadline.min(client));
        let arrival = self.queue.first_key_value().map_or(Time::NEVER, |(&(at, _), _)| at);
        if arrival <= deadline.0 {
            let (_, (to, event)) = self.queue.pop_first().expect("an event is queued");
            self.now = self.now.max(arrival);
            if self.paused == Some(to) {
                return self.schedule(to, event);
            }
            self.deliver(to, event);
            return self.drain(to);
        }
        self.now = self.now.max(deadline.0);
        let wall = self.wall(deadline.1);
        if let Some(client) = self.clients.get_mut(&deadline.1) {
            client.on_deadline(self.now);
        } else if let Some((node, _)) = self.nodes.get_mut(&deadline.1) {
            node.on_deadline(self.now, wall);
        }
        self.drain(deadline.1);
    }

    pub fn deliver(&mut self, to: u16, event: LinkEvent) {
        let wall = self.wall(to);
        if let Some(client) = self.clients.get_mut(&to) {
            client.on_event(self.now, event);
        } else if let Some((node, _)) = self.nodes.get_mut(&to) {
            node.handle(self.now, wall, event);
        }
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.step();
        }
    }

    /// Runs until `done` holds. Panics with `what` if that takes more than 30 s.
    pub fn run_until(&mut self, what: &str, done: impl Fn(&World) -> bool) {
        let end = self.now + Duration::from_secs(30);
        while !done(self) {
            assert!(self.now < end, "timed out waiting for: {what}");
            self.step();
        }
    }

    pub fn leader(&self) -> Option<u16> {
        self.nodes
            .iter()
            .filter(|(_, (node, _))| node.leader_term().is_some())
            .max_by_key(|(_, (node, _))| node.leader_term())
            .map(|(&port, _)| port)
    }

    /// Sends a request from client `from` to the node at `port`. Use [`Self::response`] to wait for
    /// the response.
    pub fn send(&mut self, from: u16, port: u16, request: Request, payload: Bytes) -> Ticket {
        let peer = Peer { address: address(port), node: None };
        let client = self.clients.get_mut(&from).expect("the client exists");
        let ticket = client.request(self.now, &peer, request, payload, limits::ATTEMPT_TIMEOUT);
        self.drain(from);
        ticket
    }

    /// Runs until the request completes or fails.
    pub fn response(&mut self, from: u16, ticket: Ticket) -> Result<(Response, Bytes), Failure> {
        loop {
            if let Some(answer) = self.responses.remove(&(from, ticket)) {
                return answer;
            }
            self.step();
        }
    }

    /// Sends a request from the current client to the node at `port`, and waits for the response.
    pub fn call_node(
        &mut self,
        port: u16,
        request: Request,
        payload: Bytes,
    ) -> Result<(Response, Bytes), Failure> {
        let ticket = self.send(self.current_client, port, request, payload);
        self.response(self.current_client, ticket)
    }

    /// Sends a request from the current client to the leader, retrying transient failures.
    pub fn call(&mut self, request: Request) -> Result<Response, Status> {
        let end = self.now + limits::OP_TIMEOUT;
        loop {
            assert!(self.now < end, "operation timed out: {request:?}");
            let Some(port) = self.leader() else {
                self.run(Duration::from_millis(50));
                continue;
            };
            match self.call_node(port, request.clone(), Bytes::new()) {
                Ok((response, _)) => return Ok(response),
                Err(failure) if is_transient(failure.status) => self.run(Duration::from_millis(50)),
                Err(failure) => return Err(failure.status),
            }
        }
    }

    /// Wraps the operation in a request with the next request number.
    pub fn request(&mut self, op: Op) -> Request {
        self.number += 1;
        let number = RequestNumber(self.number);
        Request::Namespace { number, answered_below: number, oldest_open_upload: 1, op }
    }

    /// Executes an operation. Retries `MissingReceipts` under a new request number, because the
    /// cluster caches that result.
    pub fn op(&mut self, op: Op) -> Result<OpReply, Status> {
        let end = self.now + limits::OP_TIMEOUT;
        loop {
            let request = self.request(op.clone());
            match self.call(request) {
                Ok(Response::OpReply { replied, .. }) => return Ok(replied),
                Ok(Response::Relinked { replied, .. }) => return Ok(replied),
                Ok(other) => panic!("{other:?}"),
                Err(Status::MissingReceipts) if self.now < end => {
                    self.run(Duration::from_millis(50))
                }
                Err(status) => return Err(status),
            }
        }
    }

    pub fn query(&mut self, query: Query) -> Result<QueryReply, Status> {
        match self.call(Request::Query(query))? {
            Response::QueryReply { answer, .. } => Ok(answer),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a reclaim, which reports the current client's open files and delegations to the
    /// leader. It is addressed to the current Raft term minus `back`. Each open has sequence number
    /// 0, as if the file had been opened by its create.
    pub fn reclaim(&mut self, back: u64, open: &[InodeId], delegations: &[(InodeId, Delegation)]) {
        let term = Term(self.node(self.leader().unwrap()).leader_term().unwrap().0 - back);
        self.query(Query::Reclaim {
            term,
            open: open.iter().map(|ino| (*ino, 0)).collect(),
            delegations: delegations.to_vec(),
            last: true,
        })
        .unwrap();
    }

    /// Creates a file. With `keep_open`, the session also opens it.
    pub fn create(&mut self, text: &str, keep_open: bool) -> InodeId {
        match self.op(create(text, keep_open)).unwrap() {
            OpReply::Entry { attributes, created: true, .. } => attributes.ino,
            other => panic!("{other:?}"),
        }
    }

    pub fn lookup(&mut self, text: &str) -> Result<InodeId, Status> {
        match self.query(Query::Lookup { parent: ROOT, name: name(text) })? {
            QueryReply::Attributes(attributes) => Ok(attributes.ino),
            QueryReply::Absent => Err(Status::NotFound),
            other => panic!("{other:?}"),
        }
    }

    pub fn exists(&self, ino: InodeId) -> bool {
        self.leader().is_some_and(|leader| self.node(leader).namespace().exists(ino))
    }
}

pub fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

pub fn create(text: &str, keep_open: bool) -> Op {
    Op::Create {
        parent: ROOT,
        name: name(text),
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        exclusive: true,
        keep_open,
        acquire_write: false,
        umask: 0,
    }
}

/// A renewal with no pending recalls, which marks all uploads below `oldest_open_upload` as
/// finished.
pub fn renewal(oldest_open_upload: u64) -> Request {
    Request::Renew {
        answered_below: RequestNumber(1),
        oldest_open_upload,
        term: Term(0),
        committing_recalls: Vec::new(),
    }
}

/// Whether the same request may succeed later or at another node.
fn is_transient(status: Status) -> bool {
    matches!(
        status,
        Status::Busy
            | Status::TimedOut
            | Status::Disconnected
            | Status::NotLeader
            | Status::StaleMap
            | Status::WrongNode
            | Status::Unavailable
            | Status::NotMember
            | Status::ShuttingDown
    )
}
