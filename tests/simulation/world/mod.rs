//! The discrete-event simulator: all processes, the network, and one event queue ordered by virtual
//! time and sequence number.

mod dead_connections;
pub mod links;
pub mod network;
mod open_requests;
mod pipelined;
pub mod process;
pub mod workers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use dfs_client::environment::{Durability, Environment, Placement};
use dfs_client::{Call, Config, Event as ClientEvent, Reply};
use dfs_mount::fs::translate::Options;
use dfs_node::node::{Linger, Node, NodeConfig};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{Frame, Hello, LinkAction, LinkEvent, LinkId, NO_LISTENER, SessionToken};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, InodeId, NodeId, SessionId, Timestamp};
use dfs_proto::wire::frame::HEADER_BYTES;
use dfs_proto::wire::message::{Body, Notice, Request, Response};
use dfs_proto::wire::namespace::Query;
use dfs_proto::wire::patience::MOUNT_OP_TIMEOUT;
use dfs_proto::wire::{codec, handshake};

use super::kernel::Mount;
use crate::workloads::trees;
use network::{Arrival, ConnectionId, EndState, Host, Network, Pid, Speed};
use open_requests::OpenRequests;
use pipelined::Pipelined;
use process::{Clock, Process, ProcessOutput, Program};
use workers::WorkerOptions;

pub const MILLISECOND: u64 = 1_000_000;
pub const SECOND: u64 = 1_000_000_000;
/// A process that runs more often than this within a virtual second is in a busy loop.
const ITERATIONS_MAX: u32 = 200_000;

/// Request IDs from here on mark late duplicates, whose replies are discarded.
const DUPLICATE_IDS: u64 = 1 << 60;

/// A scheduled event.
enum Event {
    /// A deadline of the process may have passed.
    Wake(Pid),
    /// The dialer's Hello reaches the acceptor.
    Dial(ConnectionId),
    /// TCP retries a connection attempt that a partition blocked.
    DialAgain(ConnectionId),
    /// The dialer gives up if it has no response yet.
    DialTimeout(ConnectionId),
    /// A message reaches this end of the connection.
    Arrive(ConnectionId, usize, Arrival),
    /// A long frame has crossed a fair link to this end.
    NextTurn(ConnectionId, usize),
    /// If a partition still delays messages to this end, the connection is lost.
    StallCheck(ConnectionId, usize),
    /// The dialer may notice that the connection is dead.
    LivenessCheck(ConnectionId),
    /// A request arrives out of order, possibly as a duplicate.
    Duplicate(ConnectionId, usize, Frame),
    /// A timer set by [`World::set_timer`] fires.
    Timer(u64),
}

/// A notification for the caller of [`World::step`].
#[allow(clippy::large_enum_variant)] // Nearly all are results of calls.
pub enum Notification {
    Done { client: Pid, token: u64, result: Result<Reply, Status> },
    Client { client: Pid, event: ClientEvent },
    NodeStopped { pid: Pid, reason: String },
    Timer(u64),
}

/// How a process dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Death {
    /// The kernel closes its connections.
    Killed,
    /// Peers are not notified.
    PowerLoss,
}

/// Which clients compress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    Half,
    All,
}

pub struct World {
    pub now: u64,
    sequence: u64,
    queue: BTreeMap<(u64, u64), Box<Event>>,
    pub random: Random,
    pub network: Network,
    pub processes: BTreeMap<Pid, Process>,
    next_pid: Pid,
    pub hosts: BTreeMap<Address, Host>,
    /// The process on each host.
    on_host: BTreeMap<Host, Pid>,
    /// Paused processes, and the events queued until they resume.
    paused: BTreeMap<Pid, VecDeque<Event>>,
    /// Whether events wait up to a millisecond for their process to wake up. As in a real event
    /// loop, it then handles the whole batch before its outputs are sent.
    pub batches: bool,
    /// Events queued until each process wakes up.
    arrived: BTreeMap<Pid, Vec<Event>>,
    /// Whether a batch of events is being delivered.
    in_batch: bool,
    pub notifications: VecDeque<Notification>,
    /// Processes that may have changed since the checks last cleared this set.
    pub changed: BTreeSet<Pid>,
    /// A hash of everything that has happened. The same seed must give the same hash.
    pub trace: u64,
    /// Number of frames sent.
    pub frames: u64,
    /// Each chunk deletion request is duplicated with probability `duplicate_rate` / 4.
    pub duplicate_rate: u64,
    /// Whether new clients use caching.
    pub caches: bool,
    /// Whether clients that cache, and mounts, use writeback.
    pub writeback: bool,
    /// Which of the new clients and mounts compress.
    pub compression: Compression,
    /// That of new clients, unless their host is in `durability_on`.
    pub durability: Durability,
    pub durability_on: BTreeMap<Host, Durability>,
    /// The [`Mount::kill_after`] of all mounts while the workloads run.
    pub kill_after: Option<std::time::Duration>,
    /// How often each client was told that its chunks lack replicas, since its last call ended.
    pub refused_chunks: BTreeMap<Pid, u32>,
    /// The `-o op_timeout` of new clients.
    pub op_timeout: Option<std::time::Duration>,
    /// The `-o revoke_after` of new clients.
    pub revoke_after: Option<std::time::Duration>,
    /// The `-o placement` of new clients.
    pub placement: Option<Placement>,
    /// For hosts of clients, the address of a node on the same machine.
    pub local_nodes: BTreeMap<Host, Address>,
    /// The cache size of new clients, instead of the default.
    pub cache_bytes: Option<usize>,
    /// Lowers the delegation limit that lease renewals announce, so that few files exceed it.
    pub delegations_max: u32,
    /// The worker threads of new clients and mounts, if they have any.
    pub workers: Option<WorkerOptions>,
    /// A bug to inject into new processes.
    pub injected_bug: Option<InjectedBug>,
    /// Hosts whose clients emulate an older release.
    pub older_clients: BTreeMap<Host, Level>,
    /// CPU-starved hosts, each with a period in nanoseconds. The host's process runs only once per
    /// period.
    pub busy: BTreeMap<Host, u64>,
    /// Maximum clock drift of new processes.
    pub drift_ppm: u64,
    /// The two hosts that exchanged the latest Raft snapshot slice.
    pub snapshot_between: Option<[Host; 2]>,
    /// Whether to print all events. The variable `DFS_SIM_LOG` sets this.
    pub log: bool,
    /// Messages that each process has sent so far, by kind.
    pub traffic: BTreeMap<(Pid, &'static str), Sent>,
    /// All messages of this kind are lost.
    pub dropped_kind: Option<&'static str>,
    /// This share of the requests for changes is lost, or overtaken by later requests.
    pub stray_changes_percent: u64,
    pub pipelined: Pipelined,
    pub open_requests: OpenRequests,
    /// Inodes that each process asked the leader to change on behalf of an application. Any other
    /// change was made locally.
    pub requested_inodes: BTreeMap<Pid, BTreeSet<InodeId>>,
    /// Number of times that a running node took a new ID.
    pub id_changes: usize,
    /// The time from which wall clocks jump periodically.
    clocks_step_from: u64,
}

/// Messages of one kind from one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sent {
    pub frames: u64,
    /// Headers, bodies and payloads.
    pub bytes: u64,
}

/// The kind of a message, for [`World::traffic`].
fn kind(body: &Body) -> &'static str {
    match body {
        Body::Request(Request::Map { .. }) => "Map",
        Body::Request(Request::Renew { .. } | Request::RenewAfter(_)) => "Renew",
        Body::Request(Request::Namespace { .. }) => "Namespace",
        Body::Request(Request::Query(Query::Files { .. })) => "Files",
        Body::Request(Request::Query(_) | Request::Inspect { .. }) => "Query",
        Body::Request(Request::Put { .. } | Request::PutCompressed(_) | Request::PutGranted(_)) => {
            "Put"
        }
        Body::Request(Request::PutExisting { .. }) => "PutExisting",
        Body::Request(Request::Get { .. }) => "Get",
        Body::Request(Request::Suspect { .. }) => "Suspect",
        Body::Request(Request::DeleteUploads { .. }) => "DeleteUploads",
        Body::Request(Request::Compress(_)) => "Compress",
        Body::Request(Request::Crowded(_)) => "Crowded",
        Body::Request(Request::Identify) => "Identify",
        Body::Request(Request::Ping { .. }) => "Ping",
        Body::Request(_) => "other request",
        Body::Response(Ok(Response::Bytes { .. } | Response::Compressed(_))) => "Bytes",
        Body::Response(_) => "other response",
        Body::Notice(Notice::Map(_)) => "map notice",
        Body::Notice(Notice::Recall { .. }) => "recall notice",
        Body::Notice(Notice::Snapshot { .. }) => "Snapshot",
        Body::Notice(_) => "other notice",
    }
}

impl World {
    pub fn new(seed: u64, speed: Speed) -> Self {
        let mut random = Random::new(seed);
        let network = Network::new(speed, random.fork());
        World {
            now: 0,
            sequence: 0,
            queue: BTreeMap::new(),
            random,
            network,
            processes: BTreeMap::new(),
            next_pid: 1,
            hosts: BTreeMap::new(),
            on_host: BTreeMap::new(),
            paused: BTreeMap::new(),
            batches: false,
            arrived: BTreeMap::new(),
            in_batch: false,
            notifications: VecDeque::new(),
            changed: BTreeSet::new(),
            trace: seed,
            frames: 0,
            duplicate_rate: 1,
            caches: false,
            writeback: false,
            compression: Compression::None,
            durability: Durability::Safe,
            durability_on: BTreeMap::new(),
            cache_bytes: None,
            delegations_max: u32::MAX,
            workers: None,
            kill_after: None,
            refused_chunks: BTreeMap::new(),
            op_timeout: None,
            revoke_after: None,
            placement: None,
            local_nodes: BTreeMap::new(),
            injected_bug: None,
            older_clients: BTreeMap::new(),
            busy: BTreeMap::new(),
            drift_ppm: 100,
            snapshot_between: None,
            log: std::env::var_os("DFS_SIM_LOG").is_some(),
            traffic: BTreeMap::new(),
            dropped_kind: None,
            stray_changes_percent: 0,
            pipelined: Pipelined::default(),
            open_requests: OpenRequests::default(),
            requested_inodes: BTreeMap::new(),
            id_changes: 0,
            clocks_step_from: u64::MAX,
        }
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.queue.insert((at.max(self.now), self.sequence), Box::new(event));
    }

    /// Reports [`Notification::Timer`] with this token after `after` nanoseconds.
    pub fn set_timer(&mut self, after: u64, token: u64) {
        self.schedule(self.now + after, Event::Timer(token));
    }

    fn clock(&mut self) -> Clock {
        Clock {
            base: SECOND + self.random.below(1_000_000 * SECOND),
            drift_ppm: self.random.below(2 * self.drift_ppm) as i64 - self.drift_ppm as i64,
            wall_seconds: self.random.below(3) as i64 - 1,
            steps_from: self.clocks_step_from,
        }
    }

    /// Enables wall clock jumps from `time` on, including in processes started later.
    pub fn step_clocks_from(&mut self, time: u64) {
        self.clocks_step_from = time;
        self.processes.values_mut().for_each(|process| process.clock.steps_from = time);
    }

    pub fn start_node(&mut self, host: Host, address: Address, config: NodeConfig) -> Pid {
        self.start_node_with(Node::new, host, address, config)
    }

    /// Starts a node as `dfs-node` does on a network address, where an old cluster may be running.
    pub fn start_rejoining_node(
        &mut self,
        host: Host,
        config: NodeConfig,
        linger: Linger,
        save_every: Option<Duration>,
    ) -> Pid {
        let create = |config, now, wall, seed| {
            let mut node = Node::new_or_rejoining(config, now, wall, seed);
            node.set_linger(linger);
            if let Some(every) = save_every {
                node.enable_saves("/saves".into(), every);
            }
            node
        };
        self.start_node_with(create, host, config.address.clone(), config)
    }

    fn start_node_with(
        &mut self,
        create: impl FnOnce(NodeConfig, Time, Timestamp, u64) -> Node,
        host: Host,
        address: Address,
        config: NodeConfig,
    ) -> Pid {
        let pid = self.take_pid();
        let clock = self.clock();
        let seed = self.random.next();
        self.hosts.insert(address, host);
        let node = create(config, clock.local(self.now), clock.wall(self.now), seed);
        self.start(Process::new(pid, host, clock, Program::Node(Box::new(node))))
    }

    pub fn start_client(&mut self, host: Host, nodes: Vec<Address>) -> Pid {
        self.start_with(Process::client, host, nodes, self.caches)
    }

    /// Starts a mount, with a model of the kernel above it.
    pub fn start_mount(&mut self, host: Host, nodes: Vec<Address>) -> Pid {
        self.start_with(Process::mount, host, nodes, true)
    }

    pub fn start_mount_without_delegations(&mut self, host: Host, nodes: Vec<Address>) -> Pid {
        self.start_with(Process::mount, host, nodes, false)
    }

    /// Starts a mount with `-o relaxed=1`.
    pub fn start_relaxed_mount(&mut self, host: Host, nodes: Vec<Address>) -> Pid {
        let options = Options { relaxed: std::time::Duration::from_secs(1), ..Options::default() };
        let process = |pid, host, clock: Clock, now, config, seed| {
            let mount = Mount::new(config, options, clock.local(now), seed);
            Process::new(pid, host, clock, Program::Mount(Box::new(mount)))
        };
        self.start_with(process, host, nodes, true)
    }

    fn start_with(
        &mut self,
        process: impl FnOnce(Pid, Host, Clock, u64, Config, u64) -> Process,
        host: Host,
        nodes: Vec<Address>,
        caches: bool,
    ) -> Pid {
        let pid = self.take_pid();
        let clock = self.clock();
        let seed = self.random.next();
        let session = SessionId(self.random.next_id());
        let defaults = Config::new(nodes, session);
        let default_timeout = if caches { MOUNT_OP_TIMEOUT } else { defaults.op_timeout };
        let config = Config {
            caches,
            writeback: caches && self.writeback,
            op_timeout: self.op_timeout.unwrap_or(default_timeout),
            injected_bug: self.injected_bug,
            cache_bytes: self.cache_bytes.unwrap_or(defaults.cache_bytes),
            ..defaults
        };
        let mut process = process(pid, host, clock, self.now, config, seed);
        // The low bits of the seed select the kernel.
        let compresses = self.compression == Compression::All
            || self.compression == Compression::Half && seed >> 63 == 1;
        let hosts = match self.local_nodes.get(&host) {
            Some(Address::Tcp { host, .. }) => vec![host.clone()],
            _ => Vec::new(),
        };
        let World { revoke_after, placement, .. } = *self;
        process.set_environment(Environment {
            hosts,
            placement,
            compresses,
            timeouts: caches.then(|| dfs_client::timeouts::Timeouts::of_mount(self.op_timeout)),
            durability: self.durability_on.get(&host).copied().unwrap_or(self.durability),
            revoke_after,
            ..Environment::default()
        });
        if let Some(options) = self.workers {
            process.start_workers(options, seed);
        }
        self.start(process)
    }

    pub fn set_killing(&mut self, is_killing: bool) {
        for process in self.processes.values_mut() {
            if let Program::Mount(mount) = &mut process.program {
                mount.kill_after = self.kill_after.filter(|_| is_killing);
            }
        }
    }

    /// Gives new clients the shortest times that a mount accepts. Faults of a few seconds then
    /// cause timeouts and revocations.
    pub fn use_short_times(&mut self) {
        self.op_timeout = Some(limits::OP_TIMEOUT);
        self.revoke_after = Some(limits::SESSION_LEASE);
    }

    /// Starts a process that sends only the frames passed to [`World::raw_action`].
    pub fn start_raw_client(&mut self, host: Host) -> Pid {
        let pid = self.take_pid();
        let clock = self.clock();
        self.start(Process::new(pid, host, clock, Program::RawClient))
    }

    /// Makes a raw client open or close a connection, or send a frame.
    pub fn raw_action(&mut self, client: Pid, action: LinkAction) {
        self.execute(client, ProcessOutput::Link(action));
    }

    /// Makes applications on this mount keep their files open.
    pub fn keep_open(&mut self, mount: Pid) {
        self.mount(mount).keep_open();
    }

    /// Makes this mount emulate Linux before 6.6.
    pub fn emulate_old_kernel(&mut self, mount: Pid) {
        self.mount(mount).emulate_old_kernel();
    }

    pub fn mount(&mut self, pid: Pid) -> &mut Mount {
        match self.processes.get_mut(&pid).map(|process| &mut process.program) {
            Some(Program::Mount(mount)) => mount,
            _ => panic!("{pid} is not a mount"),
        }
    }

    fn take_pid(&mut self) -> Pid {
        self.next_pid += 1;
        self.next_pid
    }

    fn start(&mut self, process: Process) -> Pid {
        let pid = process.pid;
        let host = process.host;
        assert!(self.on_host.insert(host, pid).is_none(), "the host already runs a process");
        self.processes.insert(pid, process);
        self.record("start", pid as u64, host as u64);
        self.drain(pid);
        pid
    }

    /// Kills a process, losing its RAM.
    pub fn kill(&mut self, pid: Pid, death: Death) {
        let Some(process) = self.processes.remove(&pid) else { return };
        self.record("kill", pid as u64, death as u64);
        self.on_host.remove(&process.host);
        self.paused.remove(&pid);
        self.arrived.remove(&pid);
        for (id, end) in self.network.ends_of(pid) {
            if death == Death::Killed {
                self.send(id, 1 - end, Arrival::Down(Status::Disconnected, None), 0);
            }
            self.network.close(id, end);
        }
    }

    /// Sends a node SIGTERM.
    pub fn leave(&mut self, pid: Pid) {
        self.record("leave", pid as u64, 0);
        self.run_process(pid, |process, now| process.leave(now));
    }

    pub fn session_of(&self, pid: Pid) -> Option<SessionId> {
        self.processes.get(&pid)?.session()
    }

    pub fn pid_on(&self, host: Host) -> Option<Pid> {
        self.on_host.get(&host).copied()
    }

    pub fn node_on(&self, host: Host) -> Option<&Node> {
        self.processes.get(&self.pid_on(host)?)?.as_node()
    }

    pub fn node_on_mut(&mut self, host: Host) -> Option<&mut Node> {
        self.processes.get_mut(&self.pid_on(host)?)?.as_node_mut()
    }

    pub fn nodes(&self) -> impl Iterator<Item = (Pid, &Node)> {
        self.processes.iter().filter_map(|(pid, process)| Some((*pid, process.as_node()?)))
    }

    /// Enables injected panics on this host's node.
    pub fn permit_faults(&mut self, host: Host) {
        if let Some(node) = self.node_on_mut(host) {
            node.permit_faults();
        }
    }

    pub fn is_any_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    pub fn is_paused(&self, pid: Pid) -> bool {
        self.paused.contains_key(&pid)
    }

    /// Stops a process, like SIGSTOP. Its clock keeps running.
    pub fn pause(&mut self, pid: Pid) {
        if self.processes.contains_key(&pid) && !self.is_paused(pid) {
            self.record("pause", pid as u64, 0);
            self.paused.insert(pid, VecDeque::new());
            self.run_process(pid, |process, now| process.set_stopped(now, true));
        }
    }

    pub fn resume(&mut self, pid: Pid) {
        let Some(events) = self.paused.remove(&pid) else { return };
        self.record("resume", pid as u64, events.len() as u64);
        self.run_process(pid, |process, now| process.set_stopped(now, false));
        self.changed.remove(&pid); // A node has not read its clock yet.
        // The process may handle its deadlines before or after the queued events.
        if self.random.chance(1, 2) {
            self.run_process(pid, |process, now| process.on_deadline(now));
        }
        for event in events {
            self.dispatch(event);
        }
        self.schedule(self.now, Event::Wake(pid));
        if let Some(process) = self.processes.get_mut(&pid) {
            process.wake_at = self.now;
        }
    }

    /// Blocks messages from one host to another. The other direction still works.
    pub fn block(&mut self, from: Host, to: Host) {
        self.record("block", from as u64, to as u64);
        self.network.block(from, to);
    }

    /// Ends a [`World::block`]. The delayed messages arrive, or their connections are lost.
    pub fn unblock(&mut self, from: Host, to: Host) {
        self.record("unblock", from as u64, to as u64);
        if !self.network.unblock(from, to) {
            return;
        }
        for (id, end) in self.network.stalled_between(from, to) {
            if self.random.chance(1, 3) {
                self.reset(id);
                continue;
            }
            let Some(connection) = self.network.connections.get_mut(&id) else { continue };
            for arrival in std::mem::take(&mut connection.ends[end].stalled) {
                self.send(id, end, arrival, 0);
            }
        }
    }

    /// Resets the connections with stalled messages from `from` to `to`, dropping those messages.
    pub fn drop_stalled(&mut self, from: Host, to: Host) {
        for (id, end) in self.network.stalled_between(from, to) {
            if let Some(connection) = self.network.connections.get_mut(&id) {
                connection.ends[end].stalled.clear();
            }
            self.reset(id);
        }
    }

    /// Drops this host's in-flight frames and breaks their connections.
    pub fn drop_frames_from(&mut self, host: Host) {
        let connections = &self.network.connections;
        for event in self.queue.values_mut() {
            if let Event::Arrive(id, to, arrival @ Arrival::Frame(_)) = &mut **event
                && connections.get(id).is_some_and(|one| one.ends[1 - *to].host == host)
            {
                *arrival = Arrival::Down(Status::Disconnected, None);
            }
        }
    }

    /// Resets a connection. In-flight messages may or may not arrive before the ends notice.
    pub fn reset(&mut self, id: ConnectionId) {
        self.record("reset", id, 0);
        for end in 0..2 {
            let at = self.now + self.random.below(5 * MILLISECOND);
            self.schedule(at, Event::Arrive(id, end, Arrival::Down(Status::Disconnected, None)));
        }
    }

    /// Submits a call to a client. The reply arrives as [`Notification::Done`].
    pub fn submit(&mut self, client: Pid, token: u64, call: Call) {
        self.run_process(client, |process, now| process.submit(now, token, call));
    }

    /// When the next event is due.
    pub fn next_event_at(&self) -> Option<u64> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    /// Processes the next event, unless it is later than `until`. Returns whether it did.
    pub fn step(&mut self, until: u64) -> bool {
        let Some((&(at, _), _)) = self.queue.first_key_value() else {
            self.now = until;
            return false;
        };
        if at > until {
            self.now = until;
            return false;
        }
        let (_, event) = self.queue.pop_first().expect("the queue is not empty");
        self.now = at;
        self.dispatch(*event);
        true
    }

    fn dispatch(&mut self, event: Event) {
        let Some(pid) = self.recipient(&event) else { return self.handle(event) };
        if let Some(missed) = self.paused.get_mut(&pid) {
            missed.push_back(event);
        } else if self.defers_events(pid) {
            self.arrived.entry(pid).or_default().push(event);
            let at = self.now + self.random.below(MILLISECOND);
            self.wake_by(pid, at);
        } else {
            self.handle(event);
        }
    }

    /// Whether events for the process wait until it wakes up.
    fn defers_events(&self, pid: Pid) -> bool {
        self.processes.get(&pid).is_some_and(|process| {
            self.batches || self.busy.contains_key(&process.host) || self.arrived.contains_key(&pid)
        })
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Wake(pid) => self.on_wake(pid),
            Event::Dial(id) => self.on_dial(id),
            Event::DialAgain(id) => {
                let Some(connection) = self.network.connections.get(&id) else { return };
                if !self.network.is_blocked(connection.ends[0].host, connection.ends[1].host) {
                    let latency = self.network.latency(id, 0);
                    self.schedule(self.now + latency, Event::Dial(id));
                }
            }
            Event::DialTimeout(id) => {
                let opening = self
                    .network
                    .connections
                    .get(&id)
                    .is_some_and(|one| one.ends[0].state == EndState::Opening);
                if opening {
                    self.deliver(id, 0, Arrival::Down(Status::TimedOut, None));
                }
            }
            Event::Arrive(id, end, arrival) => self.deliver(id, end, arrival),
            Event::NextTurn(id, to) => {
                let Some(connection) = self.network.connections.get_mut(&id) else { return };
                for (arrival, size) in connection.ends[to].backlog.take().unwrap_or_default() {
                    self.transmit(id, to, arrival, size);
                }
            }
            Event::StallCheck(id, end) => {
                let stalled = self
                    .network
                    .connections
                    .get(&id)
                    .is_some_and(|one| !one.ends[end].stalled.is_empty());
                if stalled {
                    self.deliver(id, 1 - end, Arrival::Down(Status::TimedOut, None));
                }
            }
            Event::LivenessCheck(id) => self.check_liveness(id),
            Event::Duplicate(id, end, frame) => self.deliver(id, end, Arrival::Frame(frame)),
            Event::Timer(token) => self.notifications.push_back(Notification::Timer(token)),
        }
    }

    /// The process that gets the event. While it is stopped, the event waits.
    fn recipient(&self, event: &Event) -> Option<Pid> {
        let end = |id: &ConnectionId, end: usize| {
            self.network.connections.get(id).map(|one| one.ends[end].pid)
        };
        match event {
            Event::Wake(_) | Event::Timer(_) | Event::DialAgain(_) | Event::NextTurn(..) => None,
            Event::Dial(id) => end(id, 1),
            Event::DialTimeout(id) | Event::LivenessCheck(id) => end(id, 0),
            Event::Arrive(id, to, _) | Event::Duplicate(id, to, _) => end(id, *to),
            Event::StallCheck(id, to) => end(id, 1 - to),
        }
    }

    fn on_wake(&mut self, pid: Pid) {
        let now = self.now;
        let paused = self.is_paused(pid);
        let Some(process) = self.processes.get_mut(&pid) else { return };
        // The kernel of a stopped mount keeps running.
        let has_kernel = matches!(process.program, Program::Mount(_));
        if process.wake_at != now || (paused && !has_kernel) {
            return;
        }
        process.wake_at = u64::MAX;
        // Same order as a real event loop: input, then the deadline, then all outputs.
        let arrived = if paused { None } else { self.arrived.remove(&pid) };
        self.in_batch = true;
        arrived.into_iter().flatten().for_each(|event| self.handle(event));
        self.in_batch = false;
        self.run_process(pid, |process, now| {
            if process.next_deadline() <= now {
                process.on_deadline(now);
            }
        });
    }

    /// Runs `work` on a process, then executes its outputs unless a batch is in progress.
    fn run_process(&mut self, pid: Pid, work: impl FnOnce(&mut Process, u64)) {
        let now = self.now;
        let Some(process) = self.processes.get_mut(&pid) else { return };
        if process.iterations.0 != now / SECOND {
            process.iterations = (now / SECOND, 0);
        }
        process.iterations.1 += 1;
        assert!(process.iterations.1 < ITERATIONS_MAX, "process {pid} is in a busy loop at {now}");
        work(process, now);
        if !self.in_batch {
            self.drain(pid);
        }
    }

    /// Executes all outputs of a process and schedules its next wake-up.
    fn drain(&mut self, pid: Pid) {
        let now = self.now;
        while let Some(output) = self.processes.get_mut(&pid).and_then(|process| process.poll(now))
        {
            self.execute(pid, output);
        }
        self.changed.insert(pid);
        let Some(process) = self.processes.get(&pid) else { return };
        // Delay an overdue deadline slightly, so that time advances.
        let at = process.next_deadline().max(now + 1000);
        self.wake_by(pid, at);
    }

    /// Ensures that the process wakes up by `at`.
    fn wake_by(&mut self, pid: Pid, at: u64) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let period = self.busy.get(&process.host);
        let at = period.and_then(|period| at.checked_next_multiple_of(*period)).unwrap_or(at);
        if at < process.wake_at {
            process.wake_at = at;
            self.schedule(at, Event::Wake(pid));
        }
    }

    fn execute(&mut self, pid: Pid, output: ProcessOutput) {
        match output {
            ProcessOutput::Link(LinkAction::Connect { link, address, hello }) => {
                self.connect(pid, link, &address, hello)
            }
            ProcessOutput::Link(LinkAction::Send { link, frame }) => {
                self.send_frame(pid, link, frame)
            }
            ProcessOutput::Link(LinkAction::Close { link }) => {
                if let Some(&(id, end)) = self.network.links.get(&(pid, link)) {
                    self.send(id, 1 - end, Arrival::Down(Status::Disconnected, None), 0);
                    self.network.close(id, end);
                }
            }
            ProcessOutput::Identity(hello) => {
                self.record("identity", pid as u64, hello.sender);
                let before = self.process(pid).identity.replace(hello);
                self.id_changes +=
                    usize::from(before.is_some_and(|old| old.sender != hello.sender));
            }
            ProcessOutput::NodeReady => self.process(pid).ready = true,
            ProcessOutput::NodeStopped(reason) => {
                self.notifications.push_back(Notification::NodeStopped { pid, reason })
            }
            ProcessOutput::Done { token, result } => {
                self.notifications.push_back(Notification::Done { client: pid, token, result })
            }
            ProcessOutput::Client(event) => {
                self.notifications.push_back(Notification::Client { client: pid, event })
            }
        }
    }

    fn process(&mut self, pid: Pid) -> &mut Process {
        self.processes.get_mut(&pid).expect("only a running process has outputs")
    }

    fn connect(&mut self, pid: Pid, link: LinkId, address: &Address, mut hello: Hello) {
        let host = self.process(pid).host;
        if let Some(&level) = self.older_clients.get(&host) {
            hello.level = level;
        }
        let to = self.hosts.get(address).copied();
        let acceptor = to.and_then(|to| self.on_host.get(&to).copied());
        // Pid 0 stands for no process: the kernel refuses the connection, or the machine is off.
        let id = self.network.open(
            (pid, host, link),
            (acceptor.unwrap_or(0), to.unwrap_or(usize::MAX)),
            hello,
        );
        let latency = self.network.latency(id, 0);
        self.schedule(
            self.now + limits::HANDSHAKE_TIMEOUT.as_nanos() as u64,
            Event::DialTimeout(id),
        );
        let Some(to) = to else { return self.schedule(self.now + latency, refuse(id)) };
        if self.network.is_blocked(host, to) {
            // TCP repeats the attempt after a second.
            return self.schedule(self.now + SECOND, Event::DialAgain(id));
        }
        match acceptor {
            Some(_) => self.schedule(self.now + latency, Event::Dial(id)),
            None if self.random.chance(1, 2) => self.schedule(self.now + latency, refuse(id)),
            None => {}
        }
    }

    fn on_dial(&mut self, id: ConnectionId) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        let hello = connection.hello;
        let pid = connection.ends[1].pid;
        let link = connection.ends[1].link;
        if connection.ends[0].state == EndState::Closed {
            return self.network.close(id, 1);
        }
        let Some(identity) = self.processes.get(&pid).and_then(|process| process.identity) else {
            self.send(id, 0, Arrival::Down(Status::Disconnected, None), 0);
            return self.network.close(id, 1);
        };
        let answer = handshake::answer(&identity, hello.lane);
        // The real transport also checks that the token matches the session ID. In the simulation,
        // honest clients send the default token and are exempt.
        let is_own = hello.token == SessionToken::default() || hello.owns_session();
        let accepted = is_own && handshake::check_dialer(&identity, &hello).is_ok();
        self.send(id, 0, Arrival::Up(answer), 0);
        if !accepted {
            self.send(id, 0, Arrival::Down(Status::Disconnected, None), 0);
            return self.network.close(id, 1);
        }
        if let Some(connection) = self.network.connections.get_mut(&id) {
            connection.ends[1].state = EndState::Up;
            connection.level = handshake::link_level(&answer, &hello);
        }
        self.run_process(pid, |process, now| {
            process.feed(now, LinkEvent::Up { link, peer: hello })
        });
    }

    fn send_frame(&mut self, pid: Pid, link: LinkId, frame: Frame) {
        self.open_requests.on_sent(self.now, pid, link, &frame);
        let Some(&(id, end)) = self.network.links.get(&(pid, link)) else { return };
        let Some(connection) = self.network.connections.get(&id) else { return };
        let replies_to_duplicate =
            matches!(frame.body, Body::Response(_)) && frame.request >= DUPLICATE_IDS;
        if connection.ends[end].state != EndState::Up || replies_to_duplicate {
            return;
        }
        // Each frame passes through the codec, so a message that cannot be encoded or decoded fails
        // here too.
        let lane = connection.lane();
        let level = connection.level;
        if matches!(frame.body, Body::Notice(Notice::Snapshot { .. })) {
            self.snapshot_between = Some(connection.ends.each_ref().map(|end| end.host));
        }
        if let Body::Response(Err(failure)) = &frame.body
            && failure.status == Status::MissingReceipts
        {
            *self.refused_chunks.entry(connection.ends[1 - end].pid).or_default() += 1;
        }
        let bytes = level
            .on_link(|| codec::encode(&frame.body, codec::body_bytes_max(lane)))
            .unwrap_or_else(|status| panic!("cannot be sent ({status}): {:?}", frame.body));
        let mut body =
            level.on_link(|| codec::decode_body(&bytes, lane)).unwrap_or_else(|status| {
                panic!("refused by its receiver ({status}): {:?}", frame.body)
            });
        let survives = body == frame.body || level < Level::OWN;
        assert!(survives, "the body changed in a codec round trip: {:?}", frame.body);
        assert!(frame.payload.len() <= limits::PAYLOAD_BYTES_MAX, "the payload is too large");
        // An older client is emulated by the current code, so hide the newer protocol level from
        // it.
        if let Some(&older) = self.older_clients.get(&connection.ends[1 - end].host)
            && let Body::Notice(Notice::Map(map)) | Body::Response(Ok(Response::Map(Some(map)))) =
                &mut body
        {
            map.level = map.level.min(older);
        }
        if let Body::Response(Ok(Response::Renewed { delegations_max, .. })) = &mut body {
            *delegations_max = self.delegations_max.min(*delegations_max);
        }
        let mut digest = DefaultHasher::new();
        digest.write(&bytes);
        self.record("send", id, digest.finish());
        self.frames += 1;
        if self.log {
            let text = format!("{:?}", frame.body);
            eprintln!(
                "{:>13} {pid} -> {} {:.200}",
                self.now,
                self.network.connections[&id].ends[1 - end].pid,
                text
            );
        }
        if let Body::Request(Request::Namespace { op, .. }) = &body {
            self.requested_inodes.entry(pid).or_default().extend(trees::inodes_of(op));
        }
        let size = bytes.len() + frame.payload.len();
        let kind = kind(&body);
        let sent = self.traffic.entry((pid, kind)).or_default();
        (sent.frames, sent.bytes) = (sent.frames + 1, sent.bytes + (size + HEADER_BYTES) as u64);
        if end == 0 {
            self.on_dialer_sent(id, matches!(body, Body::Request(_)));
        }
        self.pipelined.on_sent(id, frame.request, &body);
        if self.dropped_kind == Some(kind) {
            return;
        }
        let may_stray = kind == "Namespace" && self.stray_changes_percent > 0;
        if may_stray && self.random.chance(self.stray_changes_percent, 100) {
            if self.random.chance(3, 4) {
                let after = self.random.below(2 * SECOND) >> self.random.below(12);
                let late = Event::Duplicate(id, 1 - end, Frame { body, ..frame });
                self.schedule(self.now + after, late);
            }
            return;
        }
        if matches!(body, Body::Request(Request::DeleteUploads { .. }))
            && self.random.chance(self.duplicate_rate, 4)
        {
            let after = self.random.below(3 * SECOND);
            let duplicate = Frame { request: DUPLICATE_IDS + self.sequence, ..frame.clone() };
            self.schedule(self.now + after, Event::Duplicate(id, 1 - end, duplicate));
        }
        self.send(id, 1 - end, Arrival::Frame(Frame { body, ..frame }), size);
    }

    /// Sends a message to one end of a connection. Messages arrive in order. They stall while a
    /// partition blocks them, or the machine there is off.
    fn send(&mut self, id: ConnectionId, to: usize, arrival: Arrival, size: usize) {
        let Some(connection) = self.network.connections.get(&id) else { return };
        let there = &connection.ends[to];
        let here = &connection.ends[1 - to];
        let runs = self.processes.contains_key(&there.pid);
        if !runs && self.on_host.contains_key(&there.host) {
            // Another process runs on that host by now, and its kernel does not know the
            // connection.
            let at = self.now + MILLISECOND;
            return self.schedule(
                at,
                Event::Arrive(id, 1 - to, Arrival::Down(Status::Disconnected, None)),
            );
        }
        if to == 0
            && let Some(path) = &connection.dead
            && let Some(reason) = path.reset_reason(self.now, size)
        {
            let reset = Event::Arrive(id, 1, Arrival::Down(reason, None));
            return self.schedule(self.now + MILLISECOND, reset);
        }

        let is_first = there.stalled.is_empty();
        let passes = connection.dead.is_none() && self.network.passes(here.host, there.host, size);
        if runs && is_first && passes {
            return self.transmit(id, to, arrival, size);
        }
        if let Some(connection) = self.network.connections.get_mut(&id) {
            connection.ends[to].stalled.push_back(arrival);
        }
        if is_first {
            self.schedule(
                self.now + limits::SEND_STALL_TIMEOUT.as_nanos() as u64,
                Event::StallCheck(id, to),
            );
        }
    }

    fn transmit(&mut self, id: ConnectionId, to: usize, arrival: Arrival, size: usize) {
        let is_fair = self.network.shared.as_ref().is_some_and(|links| links.is_fair);
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        if let Some(backlog) = &mut connection.ends[to].backlog {
            return backlog.push_back((arrival, size));
        }

        let ends_turn = is_fair && size as u64 > links::SHORT_BYTES;
        connection.ends[to].backlog = ends_turn.then(VecDeque::new);
        let at = self.network.arrival_time(self.now, id, to, size);
        self.schedule(at, Event::Arrive(id, to, arrival));
        if ends_turn {
            self.schedule(at, Event::NextTurn(id, to));
        }
    }

    fn deliver(&mut self, id: ConnectionId, end: usize, arrival: Arrival) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        let hello = connection.hello;
        let pid = connection.ends[end].pid;
        let link = connection.ends[end].link;
        let state = connection.ends[end].state;
        if state == EndState::Closed {
            return;
        }
        let event = match arrival {
            Arrival::Frame(frame) if state == EndState::Up && connection.dead.is_none() => {
                if end == 0 {
                    connection.liveness.on_received(Time(self.now), &frame.body);
                }
                let sender = connection.ends[1 - end].pid;
                self.open_requests.on_received(self.now, (pid, link), sender, &frame);
                LinkEvent::Received { link, frame }
            }
            Arrival::Frame(_) => return,
            Arrival::Up(answer) => match handshake::check_acceptor(&hello, &answer) {
                Ok(()) => {
                    connection.ends[end].state = EndState::Up;
                    LinkEvent::Up { link, peer: answer }
                }
                Err(mismatch) => {
                    return self.disconnect(id, end, mismatch.reason, mismatch.wrong_node);
                }
            },
            Arrival::Down(reason, wrong_node) => {
                return self.disconnect(id, end, reason, wrong_node);
            }
        };
        self.run_process(pid, |process, now| process.feed(now, event));
    }

    /// Reports a lost connection to one end. The other end finds out later.
    fn disconnect(
        &mut self,
        id: ConnectionId,
        end: usize,
        reason: Status,
        wrong_node: Option<NodeId>,
    ) {
        let Some(connection) = self.network.connections.get(&id) else { return };
        let pid = connection.ends[end].pid;
        let link = connection.ends[end].link;
        let state = connection.ends[end].state;
        let other = connection.ends[1 - end].pid;
        // The acceptor's TCP shows whether its segments were getting through.
        let [dialer, acceptor] = &connection.ends;
        let was_unreachable = end == 1
            && !dialer.stalled.is_empty()
            && !self.network.passes(acceptor.host, dialer.host, 0);
        let reason = if was_unreachable { Status::TimedOut } else { reason };
        self.send(id, 1 - end, Arrival::Down(Status::Disconnected, None), 0);
        self.network.close(id, end);
        if !self.processes.contains_key(&other) {
            self.network.close(id, 1 - end);
        }
        self.record("down", id, end as u64);
        // The acceptor is not notified of connections whose handshake it refused.
        if end == 0 || state == EndState::Up {
            self.run_process(pid, |process, now| {
                process.feed(now, LinkEvent::Down { link, reason, wrong_node })
            });
        }
    }

    /// Adds an event to the trace, and prints it if `log` is set.
    fn record(&mut self, what: &str, a: u64, b: u64) {
        for word in [self.now, what.len() as u64 ^ what.as_bytes()[0] as u64, a, b] {
            self.trace = (self.trace.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        if self.log && what != "send" {
            eprintln!("{:>13} {what} {a} {b:x}", self.now);
        }
    }
}

fn refuse(id: ConnectionId) -> Event {
    Event::Arrive(id, 0, Arrival::Down(Status::Disconnected, Some(NO_LISTENER)))
}
