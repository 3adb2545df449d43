//! The simulated network: TCP-like ordered connections with latency, packet loss and partitions.
//!
//! This module tracks connections and reachability. `World` advances time and delivers messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::level::Level;
use dfs_proto::link::{Frame, Hello, Lane, LinkId};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_runtime::net::liveness::Liveness;

use super::dead_connections::DeadPath;
use super::links::Links;

/// A machine. Its number stays the same across process restarts.
pub type Host = usize;
/// A process. A restarted process gets a new number.
pub type Pid = usize;
/// The number of a connection. Never reused.
pub type ConnectionId = u64;

/// An event delivered to one end of a connection.
#[allow(clippy::large_enum_variant)] // Nearly all are frames.
#[derive(Clone, Debug)]
pub enum Arrival {
    /// The handshake response.
    Up(Hello),
    Frame(Frame),
    /// The connection is lost. The fields are those of `LinkEvent::Down`.
    Down(Status, Option<NodeId>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndState {
    /// Waits for the handshake.
    Opening,
    Up,
    /// Nothing is delivered any more.
    Closed,
}

/// One side of a connection.
#[derive(Debug)]
pub struct End {
    pub pid: Pid,
    pub host: Host,
    pub link: LinkId,
    pub state: EndState,
    /// When the last message sent to this end arrives. Later messages arrive after it.
    pub last_arrival: u64,
    /// Messages to this end that TCP keeps retransmitting, because of a partition or because the
    /// machine is off.
    pub stalled: VecDeque<Arrival>,
    /// While a long frame crosses a fair link to this end: the messages behind it, and their sizes.
    pub backlog: Option<VecDeque<(Arrival, usize)>>,
}

/// A connection from `ends[0]` (the dialer) to `ends[1]` (the acceptor).
#[derive(Debug)]
pub struct Connection {
    pub ends: [End; 2],
    /// The dialer's handshake message.
    pub hello: Hello,
    /// The negotiated protocol level, set when the acceptor responds.
    pub level: Level,
    /// The dialer's view of the connection.
    pub liveness: Liveness,
    /// Set once all its packets are dropped.
    pub dead: Option<DeadPath>,
}

impl Connection {
    pub fn lane(&self) -> Lane {
        self.hello.lane
    }
}

/// Network latency and bandwidth.
#[derive(Clone, Debug)]
pub struct Speed {
    pub latency_ns: u64,
    pub jitter_ns: u64,
    pub ns_per_byte: u64,
}

/// Connections and partitions.
pub struct Network {
    pub connections: BTreeMap<ConnectionId, Connection>,
    /// Maps a process's handle for a connection (`LinkId`) to the connection and to the index of
    /// that process's end.
    pub links: BTreeMap<(Pid, LinkId), (ConnectionId, usize)>,
    next_connection: ConnectionId,
    next_incoming_link: u64,
    /// Number of faults that block messages from the first host to the second.
    blocked: BTreeMap<(Host, Host), u32>,
    /// Extra latency of messages from and to a host, in nanoseconds.
    pub slow: BTreeMap<Host, u64>,
    /// Hosts whose links pass only frames that fit into one small packet.
    pub small_frames_only: BTreeSet<Host>,
    pub speed: Speed,
    /// Set if the connections of a machine share its bandwidth.
    pub shared: Option<Links>,
    random: Random,
}

impl Network {
    pub fn new(speed: Speed, random: Random) -> Self {
        Network {
            connections: BTreeMap::new(),
            links: BTreeMap::new(),
            next_connection: 1,
            next_incoming_link: 1,
            blocked: BTreeMap::new(),
            slow: BTreeMap::new(),
            small_frames_only: BTreeSet::new(),
            speed,
            shared: None,
            random,
        }
    }

    pub fn open(
        &mut self,
        dialer: (Pid, Host, LinkId),
        acceptor: (Pid, Host),
        hello: Hello,
    ) -> ConnectionId {
        let id = self.next_connection;
        self.next_connection += 1;
        let incoming = LinkId(LinkId::INCOMING | self.next_incoming_link);
        self.next_incoming_link += 1;
        let end = |pid, host, link| End {
            pid,
            host,
            link,
            state: EndState::Opening,
            last_arrival: 0,
            stalled: VecDeque::new(),
            backlog: None,
        };
        let ends = [end(dialer.0, dialer.1, dialer.2), end(acceptor.0, acceptor.1, incoming)];
        self.links.insert((dialer.0, dialer.2), (id, 0));
        self.links.insert((acceptor.0, incoming), (id, 1));
        self.connections.insert(
            id,
            Connection {
                ends,
                hello,
                level: Level::OLDEST,
                liveness: Liveness::new(&hello),
                dead: None,
            },
        );
        id
    }

    /// Closes one end: nothing is delivered to it any more. When both ends are closed, removes the
    /// connection.
    pub fn close(&mut self, id: ConnectionId, end: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.ends[end].state = EndState::Closed;
        connection.ends[end].stalled.clear();
        self.links.remove(&(connection.ends[end].pid, connection.ends[end].link));
        if connection.ends.iter().all(|end| end.state == EndState::Closed) {
            self.connections.remove(&id);
        }
    }

    /// Computes the arrival time at end `to` for a message of `size` bytes sent now. The message
    /// never overtakes an earlier one.
    pub fn arrival_time(&mut self, now: u64, id: ConnectionId, to: usize, size: usize) -> u64 {
        let base = self.latency(id, size);
        let Some(connection) = self.connections.get_mut(&id) else { return now };
        let hosts = [1 - to, to].map(|end| connection.ends[end].host);
        let sent = self.shared.as_mut().map_or(now, |links| links.carry(now, hosts, size as u64));
        let at = (sent + base).max(connection.ends[to].last_arrival + 1);
        connection.ends[to].last_arrival = at;
        at
    }

    pub fn latency(&mut self, id: ConnectionId, size: usize) -> u64 {
        let jitter = self.random.below(self.speed.jitter_ns.max(1));
        // Occasional packet loss causes a retransmission delay.
        let spike = if self.random.chance(1, 400) { self.random.below(40_000_000) } else { 0 };
        let hosts = self
            .connections
            .get(&id)
            .map(|connection| [connection.ends[0].host, connection.ends[1].host]);
        let slow: u64 = hosts.iter().flatten().filter_map(|host| self.slow.get(host)).sum();
        self.speed.latency_ns + jitter + spike + slow + size as u64 * self.speed.ns_per_byte
    }

    pub fn is_blocked(&self, from: Host, to: Host) -> bool {
        self.blocked.contains_key(&(from, to))
    }

    /// Whether a message of this size gets through now.
    pub fn passes(&self, from: Host, to: Host, size: usize) -> bool {
        let is_limited = |host| self.small_frames_only.contains(&host);
        !(self.is_blocked(from, to) || size > 1400 && (is_limited(from) || is_limited(to)))
    }

    pub fn blocked_routes(&self) -> impl Iterator<Item = [Host; 2]> {
        self.blocked.keys().map(|&(from, to)| [from, to])
    }

    pub fn block(&mut self, from: Host, to: Host) {
        *self.blocked.entry((from, to)).or_default() += 1;
    }

    /// Removes one block from `from` to `to`. Returns whether it was the last.
    pub fn unblock(&mut self, from: Host, to: Host) -> bool {
        let Some(count) = self.blocked.get_mut(&(from, to)) else { return false };
        *count -= 1;
        if *count > 0 {
            return false;
        }
        self.blocked.remove(&(from, to));
        true
    }

    /// Returns the ends on the host `to` that have stalled messages from the host `from`.
    pub fn stalled_between(&self, from: Host, to: Host) -> Vec<(ConnectionId, usize)> {
        self.find_ends(|here, there| {
            here.host == to && there.host == from && !here.stalled.is_empty()
        })
    }

    /// Returns the ends that belong to the process, each with its connection.
    pub fn ends_of(&self, pid: Pid) -> Vec<(ConnectionId, usize)> {
        self.find_ends(|here, _| here.pid == pid)
    }

    /// Returns the ends for which `is_wanted(end, peer)` is true.
    fn find_ends(&self, is_wanted: impl Fn(&End, &End) -> bool) -> Vec<(ConnectionId, usize)> {
        let ends =
            self.connections.iter().flat_map(|(id, one)| [(*id, 0_usize, one), (*id, 1, one)]);
        ends.filter(|&(_, end, one)| is_wanted(&one.ends[end], &one.ends[1 - end]))
            .map(|(id, end, _)| (id, end))
            .collect()
    }
}
