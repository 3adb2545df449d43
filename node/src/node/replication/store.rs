//! The replicated state machine on this node: its Raft group member, its copy of the namespace, and
//! the requests that wait for their command to be applied.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{NodeId, RequestNumber, SessionId, Term, Timestamp};
use dfs_proto::wire::codec;
use dfs_proto::wire::message::{Failure, MembershipInfo, Response};
use dfs_proto::wire::namespace::{Op, OpReply};

use super::checkpoints::Checkpoints;
use super::clock::ClusterClock;
use super::tasks::{LeaderTask, LeaderTasks};
use crate::namespace::{Command, LogEntry, Namespace, SpaceLimits, Undecodable};
use crate::node::io::{Io, NodeOutput, ReplyTo};
use crate::raft::RaftGroup;

/// A data node redirects clients to the leader for this long after the last heartbeat.
const LEADER_HINT_TTL: Duration = limits::HEARTBEAT_INTERVAL.saturating_mul(4);
/// Maximum number of requests that wait for a command to be applied.
const PROPOSALS_MAX: usize = 1 << 16;
/// Maximum number of proposed entries that the leader caches in decoded form.
const DECODED_CACHE_MAX: usize = 16;
/// The log has a backlog if this much has yet to reach the other voters, all copies counted. A link
/// of 1 Gbit/s needs 2 ms for that, which is more than an upload adds to a commit.
const BACKLOG_BYTES: usize = 256 << 10;
/// As in CoDel, a queue that drains within this time is a burst, and not congestion.
const BURST_TIME: Duration = Duration::from_millis(20);

/// Identifies a command whose result a peer is waiting for. A retry over another link has the same
/// key, and replaces the first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProposalKey {
    Request(SessionId, RequestNumber),
    OpenSession(SessionId),
    EndSession(SessionId),
    Resume(SessionId),
    SetRevokeDelay(SessionId),
    SetReconnecting(SessionId),
    SetMember(NodeId),
    MarkDead(NodeId),
    Retire(NodeId),
    /// The node reports lost replicas.
    Lost(NodeId),
    /// The node announces new replicas.
    Copied(NodeId),
}

impl ProposalKey {
    fn of(command: &Command) -> Option<Self> {
        match command {
            Command::Request { session, number, .. } => Some(Self::Request(*session, *number)),
            Command::OpenSession { session, .. } => Some(Self::OpenSession(*session)),
            Command::EndSession { session } => Some(Self::EndSession(*session)),
            Command::SetReconnecting(session) => Some(Self::SetReconnecting(*session)),
            Command::SetRevokeDelay { session, .. } => Some(Self::SetRevokeDelay(*session)),
            Command::Resume { session, .. } => Some(Self::Resume(*session)),
            Command::SetMember(member) => Some(Self::SetMember(member.id)),
            Command::MarkDead { node } => Some(Self::MarkDead(*node)),
            Command::Retire(node) => Some(Self::Retire(*node)),
            Command::LostCopies { node, .. } => Some(Self::Lost(*node)),
            Command::Copied { node, .. } => Some(Self::Copied(*node)),
            Command::Stored { node, .. } => Some(Self::Copied(*node)),
            _ => None,
        }
    }

    /// Whether two commands with this key are always duplicates. A node's successive reports share
    /// a key, but list different replicas.
    fn is_unique(&self) -> bool {
        matches!(
            self,
            Self::Request(..)
                | Self::OpenSession(_)
                | Self::EndSession(_)
                | Self::Resume(_)
                | Self::SetRevokeDelay(_)
                | Self::SetReconnecting(_)
        )
    }
}

/// A data node's view of the cluster, from the leader's last heartbeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataNodeView {
    /// The heartbeat's sender, term and arrival time.
    pub leader: NodeId,
    pub term: Term,
    pub last_contact: Time,
    pub membership: MembershipInfo,
}

/// The Raft log and the namespace that results from applying it. Both are empty on a data node.
pub(crate) struct MetadataStore {
    /// `None` until the node is a member, and after it has discarded its log.
    pub group: Option<RaftGroup>,
    /// `Some` if the leader has designated this node a data node.
    pub data_node: Option<DataNodeView>,
    pub namespace: Namespace,
    /// Term of the entry last applied.
    pub applied_term: Term,
    pub clock: ClusterClock,
    /// Used while this node leads.
    pub tasks: LeaderTasks,
    pub checkpoints: Checkpoints,
    /// Reply destinations for commands in the log.
    replies: BTreeMap<ProposalKey, ReplyTo>,
    /// Some of the entries that this leader proposed but has not applied, in order, with their
    /// encoding. Decoding them again would copy all their inline data.
    proposed: VecDeque<(Bytes, LogEntry)>,
    /// The size of the entries that this leader has proposed and not yet applied.
    unapplied_bytes: usize,
    /// How much of that has been in a queue of [`BACKLOG_BYTES`], and since when there is any.
    queued_bytes: usize,
    queued_since: Time,
}

impl MetadataStore {
    pub(crate) fn new(now: Time) -> Self {
        MetadataStore {
            group: None,
            data_node: None,
            namespace: Namespace::new(SpaceLimits::default()),
            applied_term: Term(0),
            clock: ClusterClock::new(now),
            tasks: LeaderTasks::default(),
            checkpoints: Checkpoints::default(),
            replies: BTreeMap::new(),
            proposed: VecDeque::new(),
            unapplied_bytes: 0,
            queued_bytes: 0,
            queued_since: now,
        }
    }

    /// Returns the term in which this node leads, if it believes that it is the leader.
    pub(crate) fn leader_term(&self) -> Option<Term> {
        self.group.as_ref().filter(|group| group.is_leader()).map(|group| group.term())
    }

    /// Heartbeats with a term lower than this are stale. A data node ignores its own Raft term: if
    /// it campaigned without the other nodes noticing, that term may be higher than any leader's.
    pub(crate) fn term(&self, io: &Io) -> Term {
        let group = self.group.as_ref().filter(|_| io.map.is_metadata_node(io.id));
        let raft_term = group.map(|group| group.term()).unwrap_or_default();
        self.data_node.map_or(raft_term, |data_node| data_node.term.max(raft_term))
    }

    /// How many chunks the metadata lists as stored on this node. A data node takes the count from
    /// the leader's last heartbeat.
    pub(crate) fn chunks_here(&self, io: &Io) -> u64 {
        match self.data_node {
            Some(data_node) => data_node.membership.copies,
            None => self.namespace.chunks_on(io.id) + self.namespace.discarded.chunks_here,
        }
    }

    /// The Raft leader or, on a data node, the sender of the last heartbeat.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        match self.data_node {
            Some(data_node) => Some(data_node.leader),
            None => self.group.as_ref().and_then(|group| group.leader()),
        }
    }

    /// Whether this node has a copy of its cluster's namespace.
    pub(crate) fn has_namespace(&self, io: &Io) -> bool {
        io.cluster.0 != 0 && self.namespace.map().cluster == io.cluster
    }

    /// Frees the old namespace on another thread. That may take seconds, and blocking the event
    /// loop for so long would get this node declared dead.
    pub(crate) fn replace_namespace(&mut self, io: &mut Io, namespace: Namespace) {
        let old = std::mem::replace(&mut self.namespace, namespace);
        if old.applied() > 0 {
            io.push_output(NodeOutput::Discard(Arc::new(old)));
        }
        self.checkpoints.clear();
    }

    /// Frees the Raft log and the namespace.
    pub(crate) fn reset(&mut self, io: &mut Io) {
        self.replace_namespace(io, Namespace::new(SpaceLimits::default()));
        *self = MetadataStore::new(io.now);
    }

    /// Index of the last entry in this node's log, whether it is committed or not.
    pub(crate) fn last_index(&self) -> u64 {
        self.group.as_ref().map_or(0, |group| group.last_index())
    }

    pub(crate) fn cluster_time(&self, io: &Io) -> Timestamp {
        self.clock.time(io.now)
    }

    /// Proposes a command. Fails with `NotLeader`, or with `Busy` if too much is uncommitted. Omits
    /// any parts of the command that were quarantined after causing a panic, and fails with
    /// `Internal` if nothing remains.
    pub(crate) fn propose(&mut self, io: &Io, command: Command) -> Result<(), Status> {
        let level = match &command {
            Command::Raise(raise) => raise.level,
            _ => self.namespace.level(),
        };
        let mut entry = LogEntry { time: self.cluster_time(io), command, level };
        let group = self.group.as_mut().ok_or(Status::NotMember)?;
        if group.is_leader() && !group.is_halted() {
            entry = self.namespace.without_panics(entry)?;
        }
        let data = Bytes::from(entry.encode().map_err(|status| encoding_error(group, status))?);
        group.propose(io.now, data.clone())?;
        self.on_proposed(io.now, data.len());
        // Cache only the large commands. They were decoded from a client's request, so the cached
        // value equals what the followers will decode from the log.
        let is_worth_caching = matches!(
            entry.command,
            Command::Request { op: Op::Batch(_) | Op::XattrBatch { .. } | Op::Commit(_), .. }
        );
        if is_worth_caching && self.proposed.len() < DECODED_CACHE_MAX && entry.has_plain_time() {
            self.proposed.push_back((data, entry));
        }
        Ok(())
    }

    /// Decodes a committed entry, or takes it from the cache. Fails like [`LogEntry::decode`].
    pub(crate) fn decode(
        &mut self,
        data: &[u8],
        own_level: Level,
    ) -> Result<LogEntry, Undecodable> {
        self.unapplied_bytes = self.unapplied_bytes.saturating_sub(data.len());
        self.queued_bytes = self.queued_bytes.saturating_sub(data.len());
        // Comparing addresses is safe, because the cache keeps its buffers alive.
        let cached = self.proposed.pop_front_if(|(cached, _)| std::ptr::eq(&**cached, data));
        let Some((_, entry)) = cached else {
            return LogEntry::decode(data, own_level);
        };
        debug_assert_eq!(LogEntry::decode(data, own_level).as_ref(), Ok(&entry));
        Ok(entry)
    }

    /// Whether so much is queued behind the last applied entry that inline data delays others.
    pub(crate) fn has_backlog(&self, now: Time) -> bool {
        self.queued_bytes > 0 && now.since(self.queued_since) >= BURST_TIME
    }

    fn on_proposed(&mut self, now: Time, bytes: usize) {
        if self.queued_bytes == 0 {
            self.queued_since = now;
        }
        self.unapplied_bytes += bytes;
        let followers = self.namespace.map().voters.len().saturating_sub(1);
        if self.unapplied_bytes * followers >= BACKLOG_BYTES {
            self.queued_bytes = self.unapplied_bytes;
        }
    }

    /// The encoded size of a command. Fails if `propose` could not encode it.
    pub(crate) fn length(&self, command: &Command) -> Result<usize, Status> {
        let length = || codec::length(command, limits::RAFT_MESSAGE_BYTES_MAX);
        self.namespace.level().in_cluster(length).map_err(|status| match &self.group {
            Some(group) => encoding_error(group, status),
            None => status,
        })
    }

    /// Proposes a leader task's command. Does nothing if a command for the same task is pending.
    pub(crate) fn propose_task(&mut self, io: &Io, task: LeaderTask, command: Command) {
        if self.tasks.begin(io.now, task)
            && let Err(status) = self.propose(io, command)
        {
            tracing::debug!(?task, %status, "could not propose a command of the leader");
        }
    }

    /// Proposes a command for a peer, which gets its reply when the command is applied or
    /// leadership ends. Returns whether the command is in the log; if not, the request has already
    /// failed.
    ///
    /// Clients retry when the log is slow. A retry adds no entry, because duplicate entries would
    /// overload a slow log further and let a client add entries without limit.
    pub(crate) fn propose_for(&mut self, io: &mut Io, reply_to: ReplyTo, command: Command) -> bool {
        let key = ProposalKey::of(&command);
        if let Some(key) = key.filter(ProposalKey::is_unique)
            && let Some(waiting) = self.replies.get_mut(&key)
        {
            *waiting = reply_to;
            return true;
        }
        let is_full = matches!(&command, Command::Request { session, .. }
            if self.is_window_full(*session));
        if is_full || self.replies.len() >= PROPOSALS_MAX {
            self.fail(io, reply_to, Status::Busy);
            return false;
        }
        let is_answered_early =
            io.has_injected_bug(InjectedBug::AckBeforeCommit) && is_removal(&command);
        match self.propose(io, command) {
            Ok(()) if is_answered_early => self.reply_to_op(io, reply_to, OpReply::Done),
            Ok(()) => _ = key.map(|key| self.replies.insert(key, reply_to)),
            Err(status) => {
                self.fail(io, reply_to, status);
                return false;
            }
        }
        true
    }

    /// Whether the session already has `limits::SESSION_WINDOW` requests waiting to be applied.
    fn is_window_full(&self, session: SessionId) -> bool {
        let all = ProposalKey::Request(session, RequestNumber(0))
            ..=ProposalKey::Request(session, RequestNumber(u64::MAX));
        self.replies.range(all).nth(limits::SESSION_WINDOW as usize - 1).is_some()
    }

    /// Number of requests whose command is not applied yet.
    pub(crate) fn waiting(&self) -> usize {
        self.replies.len()
    }

    /// Whether a client's request to open this session is in the log but not yet applied.
    pub(crate) fn is_opening(&self, session: SessionId) -> bool {
        self.replies.contains_key(&ProposalKey::OpenSession(session))
    }

    /// The number of sessions, including those that are proposed.
    pub(crate) fn session_count(&self) -> usize {
        let key = |id| ProposalKey::OpenSession(SessionId(id));
        self.namespace.sessions().len() + self.replies.range(key(0)..=key(u64::MAX)).count()
    }

    /// Whether a requested membership change is in the log but not yet applied.
    pub(crate) fn is_member_changing(&self) -> bool {
        let all = ProposalKey::SetMember(NodeId(0))..=ProposalKey::MarkDead(NodeId(u64::MAX));
        self.replies.range(all).next().is_some()
    }

    /// Redirects the reply for a request in the log to its latest retry.
    pub(crate) fn redirect_reply(
        &mut self,
        session: SessionId,
        number: RequestNumber,
        reply_to: ReplyTo,
    ) {
        if let Some(waiting) = self.replies.get_mut(&ProposalKey::Request(session, number)) {
            *waiting = reply_to;
        }
    }

    /// Whether a peer waits for the outcome of the command.
    pub(crate) fn is_awaited(&self, command: &Command) -> bool {
        ProposalKey::of(command).is_some_and(|key| self.replies.contains_key(&key))
    }

    /// Called when a command was applied. Returns where to send its outcome, if a peer waits for
    /// it.
    pub(crate) fn take_reply(&mut self, command: &Command) -> Option<ReplyTo> {
        self.replies.remove(&ProposalKey::of(command)?)
    }

    /// Removes and returns all waiting requests, at the end of the term.
    pub(crate) fn take_replies(&mut self) -> Vec<ReplyTo> {
        self.proposed.clear();
        self.unapplied_bytes = 0;
        self.queued_bytes = 0;
        std::mem::take(&mut self.replies).into_values().collect()
    }

    /// Answers an operation whose outcome needs no entry in the log.
    pub(crate) fn reply_to_op(&self, io: &mut Io, reply_to: ReplyTo, replied: OpReply) {
        let term = self.leader_term().unwrap_or_default();
        let epoch = io.map.epoch;
        let response =
            Response::OpReply { replied, directories: Vec::new(), grants: Vec::new(), term, epoch };
        io.reply(reply_to, Ok(response), Bytes::new());
    }

    pub(crate) fn fail(&self, io: &mut Io, reply_to: ReplyTo, status: Status) {
        let failure = if status == Status::NotLeader {
            self.not_leader(io)
        } else {
            Failure { epoch: io.map.epoch, ..status.into() }
        };
        io.reply(reply_to, Err(failure), Bytes::new());
    }

    /// Builds a `NotLeader` error. It includes a leader hint only after recent contact, because
    /// trying a dead leader costs the client a second.
    fn not_leader(&self, io: &Io) -> Failure {
        let is_present =
            |data_node: &DataNodeView| io.now.since(data_node.last_contact) < LEADER_HINT_TTL;
        let leader = match self.data_node {
            Some(data_node) => Some(data_node).filter(is_present).map(|data_node| data_node.leader),
            None => self.group.as_ref().and_then(|group| group.reachable_leader(io.now)),
        };
        let leader = leader
            .filter(|&leader| leader != io.id)
            .and_then(|leader| io.map.member(leader))
            .map(|member| (member.id, member.address.clone()));
        Failure { status: Status::NotLeader, leader, epoch: io.map.epoch }
    }

    /// Called when an entry, or a change of the configuration, was applied.
    pub(crate) fn on_applied(&mut self, now: Time, index: u64, term: Term) {
        self.applied_term = term;
        let is_unused = self.namespace.may_set_time_back();
        self.clock.on_applied(now, self.namespace.time(), is_unused);
        if let Some(group) = &mut self.group {
            group.applied_to(index);
            // After skipping a log entry that no voter could apply, compact the log past it. An
            // absent member may run a release that can apply the entry. If that member replayed the
            // entry, its namespace would diverge and could later replace the other members'
            // namespaces. Compaction makes the member fetch a Raft snapshot instead.
            if index == self.checkpoints.skipped {
                group.discard_applied();
            }
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.namespace.check_invariants();
        assert!(self.replies.len() <= PROPOSALS_MAX);
    }
}

/// Maps an encoding error to the reply status. A command that needs a higher protocol level is
/// retryable while an unapplied entry might raise the level.
fn encoding_error(group: &RaftGroup, status: Status) -> Status {
    let is_behind = group.applied_index() < group.last_index();
    if status == Status::NotSupported && is_behind { Status::Busy } else { status }
}

fn is_removal(command: &Command) -> bool {
    matches!(
        command,
        Command::Request { op: Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. }, .. }
    )
}
