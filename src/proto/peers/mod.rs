//! Sans-I/O RPC client: connects to nodes on demand, matches responses to requests, and completes
//! every request with a response or an error.
//!
//! It owns the outgoing links (connections). There is one for each combination of address, expected
//! incarnation (a node gets a new ID on every start) and [`Lane`] (control or bulk traffic).
//! Incoming links need no state here, because a response goes back over the link that carried the
//! request. During the backoff after a failed dial, requests fail immediately so that the caller
//! can try another node.

pub mod channel;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use self::channel::Channel;
use crate::id_map::IdMap;
use crate::level::Level;
use crate::limits;
use crate::link::{
    Frame, Hello, Lane, LinkAction, LinkEvent, LinkId, NO_LISTENER, ProcessKind, SessionToken,
};
use crate::random::Random;
use crate::status::Status;
use crate::time::Time;
use crate::types::{Address, ClusterId, NodeId};
use crate::wire::message::{Body, Failure, Notice, Request, Response};

/// Maximum number of outstanding requests per link. Also limits the send queue, which may still
/// contain canceled requests.
const REQUESTS_PER_LINK_MAX: usize = 8192;
/// Size of the connection table at which disconnected entries are pruned.
const PEERS_MAX: usize = 4 * limits::NODES_MAX;
/// Flow control: sending pauses while this much requested chunk data is outstanding on a link. The
/// peer would close the link if its send queue exceeded twice `SEND_QUEUE_BYTES_MAX`.
const FETCH_BYTES_MAX: u64 = limits::SEND_QUEUE_BYTES_MAX as u64;
/// When a request times out, its link is closed if nothing was received on it for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Responses that arrive at least this often are a queue that is draining. It is shorter than
/// `ATTEMPT_TIMEOUT`, so that a dead leader's last responses do not delay the failover.
const RESPONSE_GAP_MAX: Duration = Duration::from_millis(750);

/// The destination of a message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    pub address: Address,
    /// The node that the handshake must report, or `None` to accept any node.
    pub node: Option<NodeId>,
}

/// Identifies a request. At most one `Answered` or `Failed` carries the same ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Results of requests, and messages from peers.
#[derive(Clone, Debug)]
pub enum PeersOutput {
    Answered {
        ticket: Ticket,
        from: NodeId,
        response: Response,
        payload: Bytes,
    },
    /// The request failed with `TimedOut`, `Disconnected`, `WrongNode`, `WrongCluster`, `Busy`, or
    /// an error returned by the peer.
    Failed {
        ticket: Ticket,
        failure: Failure,
    },
    NoticeReceived {
        from: NodeId,
        notice: Notice,
        payload: Bytes,
    },
    /// A handshake identified the node at `address`. If a different incarnation was expected, that
    /// incarnation has exited and requests to it fail with `WrongNode`.
    NodeFound {
        address: Address,
        node: NodeId,
        /// Unknown if the handshake has failed.
        level: Option<Level>,
    },
}

/// Identifies a [`Connection`]. Unlike a [`LinkId`], it stays the same across reconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionId(u64);

/// A pending timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The request with this ticket times out.
    Request(Ticket),
    /// The dial of this link is aborted, if it is still in progress.
    Dial(LinkId),
}

#[derive(Debug)]
enum State {
    /// Disconnected. The next attempt may start at `redial_at`.
    Down {
        redial_at: Time,
    },
    Dialing {
        link: LinkId,
    },
    Up {
        link: LinkId,
        node: NodeId,
        /// Time of the last received frame, or of the handshake.
        last_received: Time,
        /// Whether a frame has arrived since the handshake. Until then the peer may still reject
        /// us, so losing the link counts as a failed dial.
        has_received: bool,
    },
}

/// A message waiting to be sent.
enum Queued {
    Request { ticket: Ticket, request: Request, payload: Bytes },
    Notice { notice: Notice, payload: Bytes },
}

/// The connection to one peer for one lane, whether it is established or not.
struct Connection {
    peer: Peer,
    lane: Lane,
    channel: Channel,
    state: State,
    /// Dials that have failed since the last frame from the peer.
    failures: u32,
    /// Whether the last dial was refused or reached a different incarnation.
    has_exited: bool,
    /// Messages waiting for the handshake, or for `fetch_bytes` to drop below `FETCH_BYTES_MAX`.
    queue: VecDeque<Queued>,
    notices_queued: usize,
    /// Sizes of the chunk reads in flight. Includes canceled reads, since the peer still responds
    /// to them.
    fetches: BTreeMap<Ticket, u64>,
    /// Sum of the bytes in `fetches`.
    fetch_bytes: u64,
    /// Outstanding requests to this peer, sent or queued.
    waiting: BTreeSet<Ticket>,
    /// The request that was answered last, even if too late, and when.
    last_answered: Option<(Ticket, Time)>,
}

/// An outstanding request.
struct Pending {
    connection: ConnectionId,
    requested_at: Time,
    deadline: Time,
}

/// The outgoing links of one node or client.
pub struct Peers {
    kind: ProcessKind,
    sender: u64,
    /// Authenticates a client's session. Unused by nodes.
    token: SessionToken,
    /// The protocol level announced in handshakes.
    level: Level,
    cluster: ClusterId,
    random: Random,
    connections: BTreeMap<ConnectionId, Connection>,
    by_address: BTreeMap<Address, Vec<(Option<NodeId>, Lane, ConnectionId)>>,
    by_link: BTreeMap<LinkId, ConnectionId>,
    pending: IdMap<Ticket, Pending>,
    timers: BTreeSet<(Time, Timer)>,
    next_ticket: u64,
    next_link: u64,
    next_connection: u64,
    actions: VecDeque<LinkAction>,
    outputs: VecDeque<PeersOutput>,
}

impl Peers {
    /// `sender` identifies this side in handshakes: a node's incarnation or a client's session.
    pub fn new(kind: ProcessKind, sender: u64, random: Random) -> Self {
        Peers {
            kind,
            sender,
            token: SessionToken::default(),
            level: Level::OWN,
            cluster: ClusterId(0),
            random,
            connections: BTreeMap::new(),
            by_address: BTreeMap::new(),
            by_link: BTreeMap::new(),
            pending: IdMap::default(),
            timers: BTreeSet::new(),
            next_ticket: 1,
            next_link: 1,
            next_connection: 1,
            actions: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Sets the session token for future handshakes.
    pub fn set_token(&mut self, token: SessionToken) {
        self.token = token;
    }

    /// Sets the protocol level for future handshakes, so that tests can emulate an older release.
    pub fn set_level(&mut self, level: Level) {
        self.level = level;
    }

    /// Sets the cluster ID for future handshakes. Existing links are unaffected.
    pub fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
    }

    /// Sends a request to `to`. Exactly one output follows within `timeout`, unless the request is
    /// canceled or postponed. A client's control request is postponed while the responses to
    /// earlier ones keep arriving.
    pub fn request(
        &mut self,
        now: Time,
        to: &Peer,
        request: Request,
        payload: Bytes,
        timeout: Duration,
    ) -> Ticket {
        self.request_on(Channel::Main, now, to, request, payload, timeout)
    }

    pub fn request_on(
        &mut self,
        channel: Channel,
        now: Time,
        to: &Peer,
        request: Request,
        payload: Bytes,
        timeout: Duration,
    ) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let id = self.connection_to(to, request.lane(), channel);
        let connection = self.connections.get_mut(&id).expect("`connection_to` returns a valid ID");
        if connection.waiting.len().max(connection.queue.len()) >= REQUESTS_PER_LINK_MAX {
            return self.reject(ticket, Status::Busy);
        }
        if matches!(connection.state, State::Down { redial_at } if now < redial_at) {
            return self.reject(ticket, Status::Disconnected);
        }
        connection.queue.push_back(Queued::Request { ticket, request, payload });
        connection.waiting.insert(ticket);
        let deadline = now + timeout;
        self.pending.insert(ticket, Pending { connection: id, requested_at: now, deadline });
        self.timers.insert((deadline, Timer::Request(ticket)));
        self.dial(now, id);
        self.send_queued(id);
        ticket
    }

    /// Sends a best-effort notice. It is dropped if the peer is unreachable or the queue overflows
    /// before the handshake completes.
    pub fn notify(&mut self, now: Time, to: &Peer, notice: Notice, payload: Bytes) {
        let id = self.connection_to(to, notice.lane(), Channel::Main);
        let connection = self.connections.get_mut(&id).expect("`connection_to` returns a valid ID");
        match connection.state {
            State::Down { redial_at } if now < redial_at => return,
            State::Down { .. } | State::Dialing { .. } => connection.queue_notice(notice, payload),
            State::Up { link, .. } => {
                let frame = Frame { request: 0, body: Body::Notice(notice), payload };
                self.actions.push_back(LinkAction::Send { link, frame });
            }
        }
        self.dial(now, id);
    }

    /// Extends a request's deadline to at least `timeout` after the last response on its link, and
    /// returns that time. Returns `None` if the link has been silent since the request was made.
    ///
    /// Responses to canceled requests count too: they show that the peer is still working through
    /// earlier requests.
    pub fn postpone(&mut self, ticket: Ticket, timeout: Duration) -> Option<Time> {
        let pending = self.pending.get_mut(&ticket)?;
        let State::Up { last_received, has_received: true, .. } =
            self.connections[&pending.connection].state
        else {
            return None;
        };
        if last_received <= pending.requested_at {
            return None;
        }
        let deadline = last_received + timeout;
        if deadline > pending.deadline {
            let before = std::mem::replace(&mut pending.deadline, deadline);
            self.timers.remove(&(before, Timer::Request(ticket)));
            self.timers.insert((deadline, Timer::Request(ticket)));
        }
        Some(deadline)
    }

    /// Cancels a request. No output follows, and a late response is ignored.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.remove_pending(ticket);
    }

    /// Handles an event on an outgoing link. Events for closed links are ignored.
    pub fn on_event(&mut self, now: Time, event: LinkEvent) {
        match event {
            LinkEvent::Up { link, peer } => self.on_up(now, link, peer),
            LinkEvent::Received { link, frame } => self.on_frame(now, link, frame),
            LinkEvent::Down { link, reason, wrong_node } => {
                let Some(id) = self.by_link.remove(&link) else { return };
                if let Some(node) = wrong_node.filter(|node| *node != NO_LISTENER) {
                    let address = self.connections[&id].peer.address.clone();
                    self.outputs.push_back(PeersOutput::NodeFound { address, node, level: None });
                }
                self.drop_link(now, id, reason);
                self.connections.get_mut(&id).expect("indexed connections exist").has_exited =
                    wrong_node.is_some();
            }
        }
    }

    /// Fails the requests and aborts the dials whose deadline has passed.
    pub fn on_deadline(&mut self, now: Time) {
        while let Some(&(at, timer)) = self.timers.first() {
            if at > now {
                break;
            }
            self.timers.pop_first();
            match timer {
                Timer::Request(ticket) => self.on_timeout(now, ticket),
                Timer::Dial(link) => self.on_dial_timeout(now, link),
            }
        }
    }

    /// When to call [`Peers::on_deadline`].
    pub fn next_deadline(&self) -> Time {
        self.timers.first().map_or(Time::NEVER, |&(at, _)| at)
    }

    /// Returns the next action for the network, if any.
    #[inline]
    pub fn poll_action(&mut self) -> Option<LinkAction> {
        self.actions.pop_front()
    }

    /// Returns the next output, if any.
    #[inline]
    pub fn poll_output(&mut self) -> Option<PeersOutput> {
        self.outputs.pop_front()
    }

    /// Closes all links to `address` and fails their requests with `Disconnected`.
    pub fn forget(&mut self, address: &Address) {
        for (_, _, id) in self.by_address.remove(address).unwrap_or_default() {
            let connection = self.connections.remove(&id).expect("indexed connections exist");
            if let State::Dialing { link } | State::Up { link, .. } = connection.state {
                self.by_link.remove(&link);
                self.actions.push_back(LinkAction::Close { link });
            }
            for ticket in connection.waiting {
                self.fail(ticket, Status::Disconnected.into());
            }
        }
    }

    /// Switches to a new identity with no cluster, closing all links and failing all requests. Link
    /// IDs are not reused.
    pub fn restart(&mut self, sender: u64) {
        let addresses: Vec<Address> = self.by_address.keys().cloned().collect();
        addresses.iter().for_each(|address| self.forget(address));
        self.sender = sender;
        self.cluster = ClusterId(0);
    }

    /// Whether the peer is neither connected nor being dialed. If so, recent notices may have been
    /// lost.
    pub fn is_down(&self, to: &Peer, lane: Lane) -> bool {
        let state =
            self.find_connection(to, lane, Channel::Main).map(|id| &self.connections[&id].state);
        state.is_none_or(|state| matches!(state, State::Down { .. }))
    }

    /// Whether the peer's process is known to have exited, as opposed to being stalled or
    /// partitioned. Dials a disconnected peer to refresh the result for later calls.
    pub fn has_exited(&mut self, now: Time, peer: &Peer) -> bool {
        let id = self.connection_to(peer, Lane::Bulk, Channel::Main);
        if matches!(self.connections[&id].state, State::Down { redial_at } if now >= redial_at) {
            self.dial(now, id);
        }
        self.connections[&id].has_exited
    }

    /// Extends all timeouts after this process was paused.
    pub fn on_pause(&mut self, pause: Duration) {
        self.timers = self.timers.iter().map(|&(at, timer)| (at + pause, timer)).collect();
        for pending in self.pending.values_mut() {
            pending.requested_at = pending.requested_at + pause;
            pending.deadline = pending.deadline + pause;
        }
        for connection in self.connections.values_mut() {
            if let State::Up { last_received, .. } = &mut connection.state {
                *last_received = *last_received + pause;
            }
        }
    }

    /// Number of outstanding requests.
    pub fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// Panics if the indexes are inconsistent.
    pub fn check_invariants(&self) {
        for (link, id) in &self.by_link {
            let connection = &self.connections[id];
            assert!(
                matches!(connection.state, State::Dialing { link: at } | State::Up { link: at, .. }
                    if at == *link)
            );
        }
        for (id, connection) in &self.connections {
            assert!(connection.waiting.iter().all(|ticket| self.pending[ticket].connection == *id));
            assert!(
                connection.queue.is_empty()
                    || matches!(connection.state, State::Dialing { .. })
                    || connection.fetch_bytes >= FETCH_BYTES_MAX
            );
            assert_eq!(connection.fetches.values().sum::<u64>(), connection.fetch_bytes);
            assert!(self.by_address[&connection.peer.address].contains(&(
                connection.peer.node,
                connection.lane,
                *id
            )));
        }
        let waiting: usize =
            self.connections.values().map(|connection| connection.waiting.len()).sum();
        assert_eq!(waiting, self.pending.len());
    }

    fn find_connection(&self, to: &Peer, lane: Lane, channel: Channel) -> Option<ConnectionId> {
        let candidates = self.by_address.get(&to.address)?.iter();
        candidates
            .filter(|(node, other_lane, _)| *node == to.node && *other_lane == lane)
            .map(|&(_, _, id)| id)
            .find(|id| self.connections[id].channel == channel)
    }

    fn connection_to(&mut self, to: &Peer, lane: Lane, channel: Channel) -> ConnectionId {
        if let Some(id) = self.find_connection(to, lane, channel) {
            return id;
        }
        if self.connections.len() >= PEERS_MAX {
            self.prune();
        }
        let id = ConnectionId(self.next_connection);
        self.next_connection += 1;
        self.by_address.entry(to.address.clone()).or_default().push((to.node, lane, id));
        let state = State::Down { redial_at: Time(0) };
        let connection = Connection {
            peer: to.clone(),
            lane,
            channel,
            state,
            failures: 0,
            has_exited: false,
            queue: VecDeque::new(),
            notices_queued: 0,
            fetches: BTreeMap::new(),
            fetch_bytes: 0,
            last_answered: None,
            waiting: BTreeSet::new(),
        };
        self.connections.insert(id, connection);
        id
    }

    /// Removes disconnected peers, which have no outstanding requests.
    fn prune(&mut self) {
        let idle: Vec<ConnectionId> = self
            .connections
            .iter()
            .filter(|(_, connection)| matches!(connection.state, State::Down { .. }))
            .map(|(id, _)| *id)
            .collect();
        for id in idle {
            let connection = self.connections.remove(&id).expect("the ID came from this table");
            if let Some(connections) = self.by_address.get_mut(&connection.peer.address) {
                connections.retain(|(_, _, other)| *other != id);
            }
        }
        self.by_address.retain(|_, connections| !connections.is_empty());
    }

    /// Dials the peer, unless it has a link or a dial is in progress.
    fn dial(&mut self, now: Time, id: ConnectionId) {
        let connection = self.connections.get_mut(&id).expect("callers pass a valid ID");
        if !matches!(connection.state, State::Down { .. }) {
            return;
        }
        let link = LinkId(self.next_link);
        self.next_link += 1;
        connection.state = State::Dialing { link };
        self.by_link.insert(link, id);
        let hello = Hello {
            cluster: self.cluster,
            kind: self.kind,
            sender: self.sender,
            lane: connection.lane,
            expect: connection.peer.node,
            token: self.token,
            level: self.level,
        };
        self.actions.push_back(LinkAction::Connect {
            link,
            address: connection.peer.address.clone(),
            hello,
        });
        // TCP takes a second or more to retransmit a lost SYN. To reconnect quickly after an
        // outage, the first attempts use a short timeout. Later ones get more time in case the peer
        // is just slow.
        let timeout = if connection.failures < limits::SHORT_DIALS_MAX {
            limits::DIAL_TIMEOUT
        } else {
            2 * limits::HANDSHAKE_TIMEOUT
        };
        self.timers.insert((now + timeout, Timer::Dial(link)));
    }

    fn on_up(&mut self, now: Time, link: LinkId, hello: Hello) {
        let Some(&id) = self.by_link.get(&link) else { return };
        let connection = self.connections.get_mut(&id).expect("indexed connections exist");
        let node = NodeId(hello.sender);
        let wrong_cluster =
            self.cluster.0 != 0 && hello.cluster.0 != 0 && self.cluster != hello.cluster;
        let wrong_node = hello.kind != ProcessKind::Node
            || connection.peer.node.is_some_and(|expected| expected != node);
        if !wrong_cluster && hello.kind == ProcessKind::Node {
            let address = connection.peer.address.clone();
            self.outputs.push_back(PeersOutput::NodeFound {
                address,
                node,
                level: Some(hello.level),
            });
        }
        if wrong_cluster || wrong_node {
            return self.close(
                now,
                link,
                if wrong_cluster { Status::WrongCluster } else { Status::WrongNode },
            );
        }
        connection.has_exited = false;
        connection.state = State::Up { link, node, last_received: now, has_received: false };
        self.send_queued(id);
    }

    /// Sends queued messages while the link is up and flow control allows.
    fn send_queued(&mut self, id: ConnectionId) {
        let connection = self.connections.get_mut(&id).expect("callers pass a valid ID");
        let State::Up { link, .. } = connection.state else { return };
        while connection.fetch_bytes < FETCH_BYTES_MAX
            && let Some(queued) = connection.queue.pop_front()
        {
            let frame = match queued {
                // The request was canceled or timed out while queued.
                Queued::Request { ticket, .. } if !self.pending.contains_key(&ticket) => continue,
                Queued::Request { ticket, request, payload } => {
                    if let Request::Get { range, .. } = &request {
                        connection.fetches.insert(ticket, range.length);
                        connection.fetch_bytes += range.length;
                    }
                    Frame { request: ticket.0, body: Body::Request(request), payload }
                }
                Queued::Notice { notice, payload } => {
                    connection.notices_queued -= 1;
                    Frame { request: 0, body: Body::Notice(notice), payload }
                }
            };
            self.actions.push_back(LinkAction::Send { link, frame });
        }
    }

    fn on_frame(&mut self, now: Time, link: LinkId, frame: Frame) {
        let Some(&id) = self.by_link.get(&link) else { return };
        let connection = self.connections.get_mut(&id).expect("indexed connections exist");
        let State::Up { node: from, last_received, has_received, .. } = &mut connection.state
        else {
            return;
        };
        *last_received = now;
        *has_received = true;
        connection.failures = 0;
        let from = *from;
        match frame.body {
            Body::Response(result) => {
                let ticket = Ticket(frame.request);
                let is_awaited = connection.waiting.contains(&ticket);
                connection.last_answered = Some((ticket, now));
                if let Some(bytes) = connection.fetches.remove(&ticket) {
                    connection.fetch_bytes -= bytes;
                    self.send_queued(id);
                }
                // Accept only responses to requests that were sent to this peer.
                if !is_awaited {
                    return;
                }
                self.remove_pending(ticket);
                self.outputs.push_back(match result {
                    Ok(response) => {
                        PeersOutput::Answered { ticket, from, response, payload: frame.payload }
                    }
                    Err(failure) => PeersOutput::Failed { ticket, failure },
                });
            }
            Body::Notice(notice) => self.outputs.push_back(PeersOutput::NoticeReceived {
                from,
                notice,
                payload: frame.payload,
            }),
            // The accepting side never sends requests.
            Body::Request(_) => self.close(now, link, Status::Malformed),
        }
    }

    /// Whether a client's control link is still delivering the responses to earlier requests. A
    /// retry would queue behind those too, and if all time out, the link never recovers.
    fn is_behind_responses(&self, now: Time, ticket: Ticket) -> bool {
        let Some(pending) = self.pending.get(&ticket) else { return false };
        let connection = &self.connections[&pending.connection];
        let is_arriving = |(last, at)| last < ticket && now.since(at) < RESPONSE_GAP_MAX;
        self.kind != ProcessKind::Node
            && connection.lane == Lane::Control
            && connection.last_answered.is_some_and(is_arriving)
    }

    fn on_timeout(&mut self, now: Time, ticket: Ticket) {
        if self.is_behind_responses(now, ticket)
            && self.postpone(ticket, RESPONSE_GAP_MAX).is_some()
        {
            return;
        }
        let Some(pending) = self.remove_pending(ticket) else { return };
        self.outputs.push_back(PeersOutput::Failed { ticket, failure: Status::TimedOut.into() });
        // TCP can take minutes to detect a dead host or to resume after a partition, so close a
        // silent link ourselves.
        let Some(connection) = self.connections.get(&pending.connection) else { return };
        if let State::Up { link, last_received, .. } = connection.state
            && last_received <= pending.requested_at
            && now.since(last_received) >= SILENCE_MAX
        {
            self.close(now, link, Status::Disconnected);
        }
    }

    fn on_dial_timeout(&mut self, now: Time, link: LinkId) {
        let Some(id) = self.by_link.get(&link) else { return };
        if matches!(self.connections[id].state, State::Dialing { .. }) {
            self.close(now, link, Status::TimedOut);
        }
    }

    fn close(&mut self, now: Time, link: LinkId, reason: Status) {
        let Some(id) = self.by_link.remove(&link) else { return };
        self.actions.push_back(LinkAction::Close { link });
        self.drop_link(now, id, reason);
    }

    /// Handles a lost link: fails its requests and sets the reconnect backoff.
    fn drop_link(&mut self, now: Time, id: ConnectionId, reason: Status) {
        let connection = self.connections.get_mut(&id).expect("indexed connections exist");
        let has_received = matches!(connection.state, State::Up { has_received: true, .. });
        let delay = if has_received {
            Duration::ZERO
        } else {
            redial_delay(connection.failures, &mut self.random)
        };
        connection.failures = if has_received { 0 } else { connection.failures.saturating_add(1) };
        connection.state = State::Down { redial_at: now + delay };
        connection.queue.clear();
        connection.notices_queued = 0;
        connection.fetches.clear();
        connection.fetch_bytes = 0;
        let status = match reason {
            Status::WrongNode | Status::WrongCluster | Status::WrongVersion | Status::Busy => {
                reason
            }
            reason if reason.is_about_secret() => reason,
            _ => Status::Disconnected,
        };
        for ticket in std::mem::take(&mut connection.waiting) {
            self.fail(ticket, status.into());
        }
    }

    /// Fails a request that was neither sent nor queued.
    fn reject(&mut self, ticket: Ticket, status: Status) -> Ticket {
        self.outputs.push_back(PeersOutput::Failed { ticket, failure: status.into() });
        ticket
    }

    fn fail(&mut self, ticket: Ticket, failure: Failure) {
        if self.remove_pending(ticket).is_some() {
            self.outputs.push_back(PeersOutput::Failed { ticket, failure });
        }
    }

    /// Removes a completed request. Returns `None` if it was already removed.
    fn remove_pending(&mut self, ticket: Ticket) -> Option<Pending> {
        let pending = self.pending.remove(&ticket)?;
        self.timers.remove(&(pending.deadline, Timer::Request(ticket)));
        if let Some(connection) = self.connections.get_mut(&pending.connection) {
            connection.waiting.remove(&ticket);
        }
        Some(pending)
    }
}

impl Connection {
    fn queue_notice(&mut self, notice: Notice, payload: Bytes) {
        if self.notices_queued >= limits::LINK_NOTICES_QUEUED_MAX {
            let oldest =
                self.queue.iter().position(|queued| matches!(queued, Queued::Notice { .. }));
            self.queue.remove(oldest.expect("a notice is queued if `notices_queued` is nonzero"));
            self.notices_queued -= 1;
        }
        self.queue.push_back(Queued::Notice { notice, payload });
        self.notices_queued += 1;
    }
}

/// Exponential backoff, with jitter so that a node's clients do not all reconnect at the same time.
fn redial_delay(failures: u32, random: &mut Random) -> Duration {
    let full =
        limits::REDIAL_DELAY_MIN.saturating_mul(1 << failures.min(8)).min(limits::REDIAL_DELAY_MAX);
    full / 2 + Duration::from_nanos(random.below(full.as_nanos() as u64 / 2))
}

#[cfg(test)]
mod tests;
