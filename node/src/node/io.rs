//! The context shared by all components of a node: identity, time, random numbers, the cluster map
//! and the links (connections).
//!
//! Each component borrows it for the duration of a call. It queues outputs for the driver and does
//! no I/O itself. It knows nothing about the log, chunks or leadership.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{
    Frame, Hello, Lane, LinkAction, LinkEvent, LinkId, ProcessKind, SessionToken,
};
use dfs_proto::peers::{Peer, Peers, PeersOutput, Ticket};
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::types::{
    Address, ChunkHash, ClusterId, NodeId, SessionId, Term, Timestamp, UploadId,
};
use dfs_proto::wire::activity::{ClientActivity, Operation};
use dfs_proto::wire::fsck::Upload;
use dfs_proto::wire::message::{
    Body, Failure, HeldReplica, Notice, PROGRESS_NOTICE, RaftKind, RaftMessage, Request, Response,
};
use dfs_proto::wire::patience::WAIT_NOTICE;

use super::absent_clients::AbsentClients;
use super::activity::{Activity, failure_of, inline_bytes_of_response};
use super::config::{Linger, NodeConfig};

/// A node that has more incoming links than this closes all idle ones.
const IDLE_LINKS_CLOSED_ABOVE: usize = 512;
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// An action for the driver.
// The large variant is not boxed: nearly all outputs use it, so a box would cost an allocation per
// frame.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, Debug)]
pub enum NodeOutput {
    Link(LinkAction),
    /// Send this in handshakes from now on.
    Identity(Hello),
    /// The node is a member and has caught up with the log. If the cluster had too few voters, the
    /// node has also become a voter, or timed out waiting for the promotion.
    Ready {
        cluster: ClusterId,
        node: NodeId,
    },
    /// The last output. Flush queued frames, then exit.
    Stopped {
        reason: String,
    },
    /// Drop this on another thread, because freeing it may take seconds.
    Discard(Arc<dyn Any + Send + Sync>),
}

/// This node's progress in joining the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Not a member yet.
    Joining,
    /// A member whose log is behind, or that should be a voter and is not yet.
    CatchingUp {
        /// Start of the wait for promotion to voter. Reset as long as the log is behind.
        since: Time,
    },
    Serving,
    Stopped,
}

/// Why this node sent a request. Determines how the response is handled.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    /// Fetches the map of the cluster that this node is about to join.
    CheckLevel {
        candidate: Address,
    },
    Join {
        candidate: Address,
    },
    /// Asks a `--peers` node whether it is in a cluster, during cluster formation.
    Survey {
        round: u64,
        address: Address,
    },
    Ping(NodeId),
    /// Verifies that a joining node listens at its advertised address.
    CheckAddress {
        reply_to: ReplyTo,
        member: Box<Member>,
    },
    FetchMap,
    Leave,
    Delete {
        holder: NodeId,
        items: Vec<(ChunkHash, UploadId)>,
        attempts: u32,
    },
    AuditUploads {
        items: Vec<(ChunkHash, UploadId)>,
    },
    /// Reports corrupt or missing replicas to the leader.
    ReportLost,
    PullReplica {
        hash: ChunkHash,
    },
    /// Notifies a data node of the replicas that the log records on it.
    Keep {
        node: NodeId,
        copies: Vec<HeldReplica>,
    },
    /// Fetches the metadata that a data node needs for `dfs fsck`.
    Check {
        reply_to: ReplyTo,
        query: FsckQuery,
    },
    /// Announces new replicas to the leader.
    AnnounceReplicas,
    /// Measures the speed of `to`: either the `watched` member, or another node to compare it with.
    Probe {
        to: NodeId,
        watched: NodeId,
    },
    SaverReport,
    /// Asks whether a member still has `--saves`.
    IsSaver,
    /// Collects reports for the status page.
    Overview,
    /// The response is ignored.
    Ignored,
}

/// A data node's query to the leader on behalf of `dfs fsck`.
#[derive(Clone, Debug)]
pub(crate) enum FsckQuery {
    /// Which replicas the log records on this node.
    Recorded,
    /// Whether these uploads are needed. `next` is the cursor for `Checked::Unreferenced`, or
    /// `None` if `dfs fsck` is verifying earlier findings.
    Uploads { items: Vec<Upload>, next: Option<Option<Upload>> },
}

/// The destination of a reply: the link on which the request arrived, and the request's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplyTo {
    pub link: LinkId,
    pub request: u64,
    /// The request's kind and arrival time, for statistics.
    pub operation: Operation,
    pub received: Time,
}

/// A link that another process has opened.
#[derive(Debug)]
struct Incoming {
    peer: Hello,
    /// When the last message arrived; initially, when the link was opened.
    last_contact: Time,
    /// Whether any message has arrived.
    is_used: bool,
    /// The host at the other end.
    host: String,
    /// Messages received, and bytes of file data that a client wrote and read over this link.
    requests: u64,
    written: u64,
    read: u64,
}

/// A session's control links to this node, which carry everything except chunk data.
#[derive(Debug, Default)]
struct SessionLink {
    /// The link used for notices: the one that carried the session's newest request to the leader.
    /// `None` if that link is closed.
    link: Option<LinkId>,
    /// The highest request number received from the session, counting only requests meant for the
    /// leader. A client numbers its requests in one sequence across all its links.
    newest_request: u64,
    /// Number of open control links. While any is open, a delayed request may still arrive.
    links: usize,
    /// See [`Io::ask_to_wait`].
    next_wait_notice: Time,
}

/// The context shared by a node's components.
pub(crate) struct Io {
    pub config: NodeConfig,
    /// The ID of this incarnation. A node takes a new ID whenever it restarts or joins again as a
    /// new member.
    pub id: NodeId,
    pub random: Random,
    pub now: Time,
    pub wall: Timestamp,
    /// The cluster that this node belongs to; 0 for none.
    pub cluster: ClusterId,
    /// The newest map seen, from the log or from the leader.
    pub map: ClusterMap,
    pub stage: Stage,
    /// Whether the process has received a stop signal.
    pub is_signalled: bool,
    /// Whether the node has taken a new ID, and has yet to announce its replicas under that ID.
    pub has_unrecorded_replicas: bool,
    pub linger: Linger,
    pub activity: Activity,
    pub absent_clients: AbsentClients,
    links: Peers,
    /// Why each unanswered request was sent.
    purposes: BTreeMap<Ticket, Purpose>,
    /// Links that other nodes and clients have opened to this node.
    incoming: BTreeMap<LinkId, Incoming>,
    /// When to check for idle links.
    sweep_at: Time,
    session_links: BTreeMap<SessionId, SessionLink>,
    /// The link on which the leader's latest Raft message arrived.
    pub leader_link: Option<LinkId>,
    /// The last leader that this node followed, and its protocol level.
    pub leader_level: Option<(NodeId, Level)>,
    /// The latest term whose leader was announced to clients.
    announced: Term,
    outputs: VecDeque<NodeOutput>,
}

/// Identity and time.
impl Io {
    pub(crate) fn new(config: NodeConfig, now: Time, wall: Timestamp, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let id = config.id.unwrap_or(NodeId(random.next_id()));
        let mut links = Peers::new(ProcessKind::Node, id.0, random.fork());
        links.set_level(config.level);
        let mut io = Io {
            config,
            id,
            random,
            now,
            wall,
            cluster: ClusterId(0),
            map: ClusterMap::default(),
            stage: Stage::Joining,
            is_signalled: false,
            has_unrecorded_replicas: false,
            linger: Linger::default(),
            activity: Activity::new(now),
            absent_clients: AbsentClients::default(),
            links,
            purposes: BTreeMap::new(),
            incoming: BTreeMap::new(),
            sweep_at: now + limits::LINK_IDLE_MAX,
            session_links: BTreeMap::new(),
            leader_link: None,
            leader_level: None,
            announced: Term(0),
            outputs: VecDeque::new(),
        };
        io.announce_identity();
        io
    }

    /// This node as a member.
    pub(crate) fn member(&self) -> Member {
        Member {
            id: self.id,
            address: self.config.address.clone(),
            memory: self.config.memory,
            zone: self.config.zone.clone(),
            state: MemberState::Live,
        }
    }

    pub(crate) fn has_injected_bug(&self, bug: InjectedBug) -> bool {
        self.config.injected_bug == Some(bug)
    }

    /// Returns a new random cluster ID.
    pub(crate) fn random_cluster_id(&mut self) -> ClusterId {
        let high = self.random.next_id();
        let low = self.random.next();
        ClusterId(u128::from(high) << 64 | u128::from(low))
    }

    pub(crate) fn enter_cluster(&mut self, cluster: ClusterId) {
        (self.cluster, self.announced) = (cluster, Term(0));
        self.links.set_cluster(cluster);
        self.announce_identity();
    }

    /// Called when this node becomes a new incarnation, with a new `id`. Closes the old
    /// incarnation's links, and ignores responses to its requests.
    pub(crate) fn on_new_id(&mut self) {
        for &link in self.incoming.keys() {
            self.outputs.push_back(NodeOutput::Link(LinkAction::Close { link }));
        }
        self.incoming.clear();
        self.session_links.clear();
        self.absent_clients = AbsentClients::default();
        self.links.restart(self.id.0);
        self.links.set_cluster(self.cluster);
        self.purposes.clear();
        self.announce_identity();
    }

    /// Tells the driver what to send in handshakes.
    fn announce_identity(&mut self) {
        let hello = Hello {
            cluster: self.cluster,
            kind: ProcessKind::Node,
            sender: self.id.0,
            lane: Lane::Control,
            expect: None,
            token: SessionToken::default(),
            level: self.config.level,
        };
        self.outputs.push_back(NodeOutput::Identity(hello));
    }

    pub(crate) fn push_output(&mut self, output: NodeOutput) {
        self.outputs.push_back(output);
    }

    /// Returns the next output for the driver.
    pub(crate) fn pop_output(&mut self) -> Option<NodeOutput> {
        self.outputs.pop_front()
    }

    pub(crate) fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }
}

/// Outgoing links.
impl Io {
    pub(crate) fn on_link_event(&mut self, event: LinkEvent) {
        self.links.on_event(self.now, event);
    }

    pub(crate) fn on_deadline(&mut self) {
        self.links.on_deadline(self.now);
        if self.now >= self.sweep_at {
            self.sweep_at = self.now + limits::LINK_IDLE_MAX;
            self.close_idle();
        }
    }

    pub(crate) fn next_deadline(&self) -> Time {
        let sweep_at = if self.incoming.is_empty() { Time::NEVER } else { self.sweep_at };
        self.links.next_deadline().min(sweep_at)
    }

    /// The next response, notice or failure from a peer.
    pub(crate) fn poll_links(&mut self) -> Option<PeersOutput> {
        self.links.poll_output()
    }

    /// Returns why the request was sent, or `None` if an earlier incarnation sent it.
    pub(crate) fn take_purpose(&mut self, ticket: Ticket) -> Option<Purpose> {
        self.purposes.remove(&ticket)
    }

    /// Queues pending link actions for the driver.
    pub(crate) fn flush_links(&mut self) {
        while let Some(action) = self.links.poll_action() {
            self.outputs.push_back(NodeOutput::Link(action));
        }
    }

    /// Members other than this node that have not been declared dead.
    pub(crate) fn live_peers(&self) -> Vec<NodeId> {
        let others = self
            .map
            .members
            .iter()
            .filter(|member| member.id != self.id && member.state != MemberState::Dead);
        others.map(|member| member.id).collect()
    }

    /// Looks up a member's address.
    fn peer(&self, node: NodeId) -> Option<Peer> {
        self.map
            .member(node)
            .map(|member| Peer { address: member.address.clone(), node: Some(node) })
    }

    /// Sends a best-effort notice to a node.
    pub(crate) fn notify(&mut self, to: NodeId, notice: Notice, payload: Bytes) {
        if let Some(peer) = self.peer(to) {
            self.links.notify(self.now, &peer, notice, payload);
        }
    }

    /// See [`Peers::is_down`].
    pub(crate) fn is_link_down(&self, to: NodeId, lane: Lane) -> bool {
        self.peer(to).is_none_or(|peer| self.links.is_down(&peer, lane))
    }

    /// Sends a request to a member; the response is dispatched by `purpose`. Returns false if the
    /// member's address is unknown.
    pub(crate) fn request(
        &mut self,
        to: NodeId,
        request: Request,
        purpose: Purpose,
        timeout: Duration,
    ) -> bool {
        let Some(peer) = self.peer(to) else { return false };
        let ticket = self.links.request(self.now, &peer, request, Bytes::new(), timeout);
        self.purposes.insert(ticket, purpose);
        true
    }

    /// Asks a member to echo the payload.
    pub(crate) fn probe(&mut self, to: NodeId, watched: NodeId, payload: Bytes) {
        let Some(peer) = self.peer(to) else { return };
        let request = Request::Probe;
        let ticket = self.links.request(self.now, &peer, request, payload, PROBE_TIMEOUT);
        self.purposes.insert(ticket, Purpose::Probe { to, watched });
    }

    /// See [`Peers::has_exited`].
    pub(crate) fn has_exited(&mut self, node: NodeId) -> bool {
        self.peer(node).is_none_or(|peer| self.links.has_exited(self.now, &peer))
    }

    /// Extends all timeouts by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.links.on_pause(pause);
        if let Stage::CatchingUp { since } = &mut self.stage {
            *since = *since + pause;
        }
        self.incoming
            .values_mut()
            .for_each(|incoming| incoming.last_contact = incoming.last_contact + pause);
    }

    /// Sends a request to whichever node listens at the address.
    pub(crate) fn request_at(&mut self, address: Address, request: Request, purpose: Purpose) {
        let peer = Peer { address, node: None };
        let timeout = limits::ATTEMPT_TIMEOUT;
        let ticket = self.links.request(self.now, &peer, request, Bytes::new(), timeout);
        self.purposes.insert(ticket, purpose);
    }

    pub(crate) fn check_invariants(&self) {
        self.links.check_invariants();
    }
}

/// Incoming links.
impl Io {
    /// Records the arrival of a message with `data_bytes` bytes of file data. Returns the sender's
    /// handshake.
    pub(crate) fn on_message(&mut self, link: LinkId, data_bytes: u64) -> Option<Hello> {
        let incoming = self.incoming.get_mut(&link)?;
        (incoming.last_contact, incoming.is_used) = (self.now, true);
        incoming.requests += 1;
        if incoming.peer.kind == ProcessKind::Client {
            incoming.written += data_bytes;
            self.activity.written += data_bytes;
        }
        Some(incoming.peer)
    }

    pub(crate) fn is_link_open(&self, link: LinkId) -> bool {
        self.incoming.contains_key(&link)
    }

    /// The protocol level of the peer that opened the link, or the oldest once it is closed.
    pub(crate) fn level_of(&self, link: LinkId) -> Level {
        self.incoming.get(&link).map_or(Level::OLDEST, |incoming| incoming.peer.level)
    }

    /// The host that has opened the link, or `None` once the link is closed.
    pub(crate) fn host_of(&self, link: LinkId) -> Option<&str> {
        self.incoming.get(&link).map(|incoming| incoming.host.as_str())
    }

    /// Records the name of the host that has opened the link.
    pub(crate) fn set_host(&mut self, link: LinkId, host: &str) {
        if let Some(incoming) = self.incoming.get_mut(&link) {
            let letters = host.chars().filter(char::is_ascii);
            incoming.host = letters.take(limits::ACTIVITY_HOST_BYTES_MAX).collect();
        }
    }

    /// Traffic statistics of the connected clients with the most requests.
    pub(crate) fn clients(&self) -> Vec<ClientActivity> {
        let mut clients: BTreeMap<u64, ClientActivity> = BTreeMap::new();
        for incoming in self.incoming.values().filter(|link| link.peer.kind == ProcessKind::Client)
        {
            let session = incoming.peer.sender;
            let client = clients.entry(session).or_default();
            client.client = (session >> 32) as u32;
            client.host.clone_from(&incoming.host);
            client.requests += incoming.requests;
            client.written += incoming.written;
            client.read += incoming.read;
        }
        let mut clients: Vec<ClientActivity> = clients.into_values().collect();
        clients.sort_by_key(|client| std::cmp::Reverse(client.requests));
        clients.truncate(limits::ACTIVITY_CLIENTS_MAX);
        clients
    }

    /// Frees file descriptors: closes idle links that were never used. If there are many links,
    /// closes all idle links. Peers reconnect on demand.
    fn close_idle(&mut self) {
        let closes_all = self.incoming.len() > IDLE_LINKS_CLOSED_ABOVE;
        let idle = self.incoming.iter().filter(|(_, incoming)| {
            self.now.since(incoming.last_contact) >= limits::LINK_IDLE_MAX
                && (closes_all || !incoming.is_used)
        });
        let idle: Vec<LinkId> = idle.map(|(&link, _)| link).collect();
        idle.into_iter().for_each(|link| self.close_incoming(link));
    }

    /// Registers an incoming link. If it is a client's control link and the session has no link for
    /// notices, returns the session.
    pub(crate) fn on_incoming_up(&mut self, link: LinkId, peer: Hello) -> Option<SessionId> {
        let incoming = Incoming {
            peer,
            last_contact: self.now,
            is_used: false,
            host: String::new(),
            requests: 0,
            written: 0,
            read: 0,
        };
        self.incoming.insert(link, incoming);
        if !is_client_control_link(&peer) {
            return None;
        }
        let session = SessionId(peer.sender);
        let session_link = self.session_links.entry(session).or_default();
        session_link.links += 1;
        session_link.link.is_none().then_some(session)
    }

    pub(crate) fn on_incoming_down(&mut self, link: LinkId) {
        let Some(Incoming { peer, .. }) = self.incoming.remove(&link) else { return };
        let session = SessionId(peer.sender);
        let Some(session_link) = self.session_links.get_mut(&session) else { return };
        session_link.link = session_link.link.filter(|used| *used != link);
        session_link.links -= usize::from(is_client_control_link(&peer));
        if session_link.links == 0 {
            self.session_links.remove(&session);
        }
    }

    pub(crate) fn close_incoming(&mut self, link: LinkId) {
        self.on_incoming_down(link);
        self.outputs.push_back(NodeOutput::Link(LinkAction::Close { link }));
    }

    /// Routes the session's notices over `link`. `request` is the number of the request that
    /// arrived on it, or 0. Returns whether the link changed.
    pub(crate) fn set_session_link(
        &mut self,
        session: SessionId,
        link: LinkId,
        request: u64,
    ) -> bool {
        let Some(session_link) = self.session_links.get_mut(&session) else { return false };
        session_link.newest_request = session_link.newest_request.max(request);
        self.absent_clients.on_contact(session);
        session_link.link.replace(link) != Some(link)
    }

    /// The session whose requests and notices the link carries. A link on which nothing has arrived
    /// does not count, because the client may have abandoned its handshake.
    pub(crate) fn session_using(&self, link: LinkId) -> Option<SessionId> {
        let incoming = self.incoming.get(&link).filter(|incoming| incoming.is_used)?;
        let session = SessionId(incoming.peer.sender);
        self.is_session_link(session, link).then_some(session)
    }

    pub(crate) fn is_session_link(&self, session: SessionId, link: LinkId) -> bool {
        self.session_links.get(&session).is_some_and(|session_link| session_link.link == Some(link))
    }

    /// Whether `request` is newer than all requests that have arrived from the session. TCP may
    /// deliver a request long after the session has switched links. Call this before
    /// [`Io::set_session_link`] records the request.
    pub(crate) fn is_newest_request(&self, session: SessionId, request: u64) -> bool {
        self.session_links
            .get(&session)
            .is_some_and(|session_link| session_link.newest_request < request)
    }

    /// Sends a reply, unless the link is closed.
    pub(crate) fn reply(&mut self, to: ReplyTo, result: Result<Response, Failure>, payload: Bytes) {
        let Some(incoming) = self.incoming.get_mut(&to.link) else { return };
        if incoming.peer.kind == ProcessKind::Client {
            let data_bytes =
                payload.len() as u64 + result.as_ref().map_or(0, inline_bytes_of_response);
            incoming.read += data_bytes;
            self.activity.read += data_bytes;
        }
        self.activity.on_reply(self.now, to.operation, to.received, failure_of(&result));
        let frame = Frame { request: to.request, body: Body::Response(result), payload };
        self.outputs.push_back(NodeOutput::Link(LinkAction::Send { link: to.link, frame }));
    }

    pub(crate) fn reply_done(&mut self, to: ReplyTo) {
        self.reply(to, Ok(Response::Done), Bytes::new());
    }

    /// Sends a best-effort Raft message. Responses to the leader use the link on which the leader's
    /// message arrived, so that TCP ACKs piggyback on them.
    pub(crate) fn send_raft(&mut self, to: NodeId, message: RaftMessage) {
        let is_response =
            matches!(message.kind, RaftKind::AppendResponse | RaftKind::HeartbeatResponse);
        let is_from = |link: &LinkId| {
            self.incoming.get(link).is_some_and(|incoming| incoming.peer.sender == to.0)
        };
        let reply_link = self.leader_link.filter(|link| is_response && is_from(link));
        let notice = Notice::Raft(message);
        match reply_link {
            Some(link) => self.send_notice(link, notice),
            None => self.notify(to, notice, Bytes::new()),
        }
    }

    /// Notifies a session over the link that carries its requests.
    pub(crate) fn notify_session(&mut self, session: SessionId, notice: Notice) {
        if let Some(link) =
            self.session_links.get(&session).and_then(|session_link| session_link.link)
        {
            self.send_notice(link, notice);
        }
    }

    /// Sends a [`PROGRESS_NOTICE`].
    pub(crate) fn report_recall_progress(&mut self, session: SessionId, term: Term) {
        let notice = Notice::Recall { term, number: PROGRESS_NOTICE, items: Vec::new() };
        self.notify_session(session, notice);
    }

    /// Keeps the session's calls from timing out while they wait for a silent client.
    pub(crate) fn ask_to_wait(&mut self, session: SessionId) {
        let Some(session_link) = self.session_links.get_mut(&session) else { return };
        if self.now < session_link.next_wait_notice {
            return;
        }
        session_link.next_wait_notice = self.now + limits::ATTEMPT_TIMEOUT;

        let term = self.announced;
        let notice = Notice::Recall { term, number: WAIT_NOTICE, items: Vec::new() };
        self.notify_session(session, notice);
    }

    /// Sends a best-effort notice over all control links of a session.
    pub(crate) fn notify_session_everywhere(&mut self, session: SessionId, notice: &Notice) {
        let links = self.client_links(None, |peer| peer.sender == session.0).collect::<Vec<_>>();
        links.into_iter().for_each(|link| self.send_notice(link, notice.clone()));
    }

    /// Announces the leader to clients, once per term. If the previous leader lost power, clients
    /// would otherwise notice only after a timeout.
    pub(crate) fn announce_leader(&mut self, leader: NodeId, term: Term) {
        if term > self.announced {
            self.announced = term;
            let notice = Notice::Leader { leader, term };
            let links = self.client_links(None, |_| true);
            for link in links.collect::<Vec<_>>() {
                self.send_notice(link, notice.clone());
            }
        }
    }

    pub(crate) fn notify_all_clients(&mut self, notice: &Notice) {
        self.notify_clients_after(None, usize::MAX, notice);
    }

    /// Notifies up to `count` clients, starting after the link `after`. Returns a cursor if there
    /// may be more.
    pub(crate) fn notify_clients_after(
        &mut self,
        after: Option<LinkId>,
        count: usize,
        notice: &Notice,
    ) -> Option<LinkId> {
        let links = self.client_links(after, |_| true).take(count).collect::<Vec<_>>();
        let last = links.last().copied().filter(|_| links.len() == count);
        links.into_iter().for_each(|link| self.send_notice(link, notice.clone()));
        last
    }

    /// The control links of clients, in order.
    fn client_links(
        &self,
        after: Option<LinkId>,
        is_wanted: impl Fn(&Hello) -> bool,
    ) -> impl Iterator<Item = LinkId> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let links = self.incoming.range((from, Bound::Unbounded));
        links
            .filter(move |(_, Incoming { peer, .. })| {
                is_client_control_link(peer) && is_wanted(peer)
            })
            .map(|(&link, _)| link)
    }

    fn send_notice(&mut self, link: LinkId, notice: Notice) {
        let frame = Frame { request: 0, body: Body::Notice(notice), payload: Bytes::new() };
        self.outputs.push_back(NodeOutput::Link(LinkAction::Send { link, frame }));
    }
}

fn is_client_control_link(peer: &Hello) -> bool {
    peer.kind == ProcessKind::Client && peer.lane == Lane::Control
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::config::Start;

    #[test]
    fn detects_stale_request_after_link_closes() {
        let config = NodeConfig {
            id: Some(NodeId(1)),
            ..NodeConfig::new(
                Address::Tcp { host: "n".into(), port: 1 },
                1 << 20,
                Start::Join(Vec::new()),
            )
        };
        let mut io = Io::new(config, Time(0), Timestamp::default(), 1);
        let session = SessionId(7);
        let peer = Hello {
            cluster: ClusterId(0),
            kind: ProcessKind::Client,
            sender: session.0,
            lane: Lane::Control,
            expect: None,
            token: SessionToken::default(),
            level: Level::OLDEST,
        };
        let [slow, broken, new] = [1, 2, 3].map(LinkId);
        assert_eq!(io.on_incoming_up(slow, peer), Some(session));
        assert!(io.set_session_link(session, slow, 0));
        assert_eq!(io.on_incoming_up(broken, peer), None);
        assert!(io.set_session_link(session, broken, 5));
        io.on_incoming_down(broken);
        assert_eq!(io.on_incoming_up(new, peer), Some(session));
        assert!(!io.is_newest_request(session, 4) && io.is_newest_request(session, 6));
        io.on_incoming_down(slow);
        io.on_incoming_down(new);
        assert!(io.session_links.is_empty());
    }
}
