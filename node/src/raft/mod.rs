//! The namespace's replicated log: a sans-I/O wrapper around raft-rs ("the library").
//!
//! [`RaftGroup`] keeps the log in RAM, converts messages, maintains the leader lease, and decides
//! when to compact and when a follower needs a snapshot. Entries are opaque bytes, returned in
//! order once committed. The node transfers the snapshot data; this module handles only a
//! snapshot's index, term and configuration.
//!
//! The library panics on some invalid messages, so `check` rejects them first. Proposals from other
//! nodes are not accepted.
//!
//! The wrapper relies on internals of raft-rs 0.7.0, so that version is pinned: it writes
//! `election_elapsed`, pushes to `msgs`, and closes inflight windows. `tests/library.rs` checks
//! these assumptions.

mod batching;
mod check;
mod convert;
mod fast_election;
mod halt;
mod leader_lease;
mod log;
mod progress;
mod retention;
mod settings;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ::raft::eraftpb::{Entry, EntryType, Message, MessageType, Snapshot};
use ::raft::{Error, ProgressState, RawNode, StateRole};
use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{NodeId, Term};
use dfs_proto::wire::message::{RaftKind, RaftMessage};

pub use convert::Configuration;
use leader_lease::LeaderLease;
use log::Log;
pub use settings::Settings;
use state::{Batch, FailureDetector, Progress, Transfer};

/// A follower that lacks at most this many entries counts as caught up.
const CAUGHT_UP_ENTRIES: u64 = 256;

/// The initial state of a member's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The bootstrap node of a new cluster, and its only voter.
    Founder,
    /// A node that joins a cluster. It knows no other member until a leader sends it a snapshot.
    Joiner,
    /// The only voter of a cluster recovered after quorum loss. Its log starts after `index`. It
    /// elects itself immediately, in the term after `term`.
    Survivor { index: u64, term: Term },
}

/// An action or event for the node. Each committed index is reported exactly once and in order, as
/// `Commit` or `Configured`. The node applies the entry and then calls [`RaftGroup::applied_to`].
#[derive(Debug)]
pub enum Output {
    /// Send the message. It may be lost.
    Send { to: NodeId, message: RaftMessage },
    /// An entry is committed. `data` is empty for a leader's first entry.
    Commit { index: u64, term: Term, data: Bytes },
    /// The configuration changed at this index, or a snapshot of the state at this index was
    /// installed.
    Configured { index: u64, term: Term, configuration: Configuration },
    /// The follower needs compacted entries. Call [`RaftGroup::snapshot_begun`] when the snapshot
    /// transfer starts, and [`RaftGroup::snapshot_ended`] when it succeeds or fails.
    NeedSnapshot { to: NodeId },
    /// The leader or its term has changed. A new term is not reported while no leader is known.
    LeaderChanged { leader: Option<NodeId>, term: Term },
}

/// This node's member of the Raft group.
pub struct RaftGroup {
    me: NodeId,
    node: RawNode<Log>,
    settings: Settings,
    random: Random,
    /// The latest time passed in by the node. Used as the send time of outgoing messages.
    now: Time,
    next_tick: Time,
    /// Election timeout in ticks. The library draws a timeout from the thread's random generator.
    /// To keep simulations deterministic, this value comes from the seeded generator and replaces
    /// the library's timeout after every call.
    timeout_ticks: usize,
    /// Term, role and leader at the last check. If one of them changes, `timeout_ticks` is drawn
    /// again.
    observed_state: (u64, StateRole, u64),
    leader_lease: LeaderLease,
    progress: Progress,
    /// When the last message of a leader arrived, or when this node last led.
    leader_contact: Time,
    /// An upper bound on `leader_contact` among the nodes that voted for this one.
    voters_leader_contact: Time,
    detector: FailureDetector,
    /// The library's configuration, converted. A change takes effect when its entry is committed,
    /// before the node applies that entry.
    configuration: Configuration,
    /// On the leader: the snapshot transfer to each follower.
    transfers: BTreeMap<NodeId, Transfer>,
    /// Outputs that the node has not polled yet. The queue needs no limit, because the node drains
    /// it within two event loop iterations.
    outputs: VecDeque<Output>,
    /// On the leader: the next batch for the learners.
    batch: Batch,
    /// `Some` while this member has stopped applying entries (see `halt`). Holds the committed
    /// entries that were not delivered.
    halted: Option<VecDeque<Output>>,
    /// Whether this member has halted until it installs a snapshot. See `await_snapshot`.
    awaits_snapshot: bool,
    /// See `set_catch_up_room`.
    catch_up_room: usize,
    /// How long this member has been halted, not counting pauses of this process.
    halted_for: Duration,
    /// Entries at which a leader has announced a halt: the index, and the term of that leader.
    leader_halts: BTreeSet<(u64, u64)>,
    /// The leader of each recent term.
    term_leaders: BTreeMap<u64, NodeId>,
    /// The last entry that the node has applied. During a halt, the library's applied index runs
    /// ahead of this one.
    applied: u64,
    /// For each configuration change that is committed but not yet applied: its log index, and the
    /// configuration that preceded it.
    replaced: BTreeMap<u64, Configuration>,
}

impl RaftGroup {
    /// Creates a group in the given initial state.
    pub fn new(
        me: NodeId,
        start: Start,
        mut random: Random,
        now: Time,
        settings: Settings,
    ) -> Self {
        assert!(me.0 != 0, "0 is not a valid node ID");
        let alone = Configuration::founder(me);
        let (log, configuration) = match start {
            // A founder or survivor starts with a log that is already compacted. Every joining node
            // therefore first gets a snapshot, which also tells it who the voters are.
            Start::Founder => (Log::new(1, 1, alone.to_library()), alone),
            Start::Survivor { index, term } => (Log::new(index, term.0, alone.to_library()), alone),
            Start::Joiner => (Log::new(0, 0, Default::default()), Configuration::default()),
        };
        let applied = log.last();
        let config = settings.to_library(me, applied);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node =
            RawNode::new(&config, log, &logger).expect("the configuration is constant and valid");
        // The first tick is random, so that nodes which start together do not hold elections at the
        // same time.
        let next_tick =
            now + Duration::from_nanos(random.below(settings.tick.as_nanos().max(1) as u64) + 1);
        let mut group = RaftGroup {
            me,
            node,
            settings,
            random,
            now,
            next_tick,
            timeout_ticks: config.election_tick,
            observed_state: (0, StateRole::Follower, 0),
            leader_lease: LeaderLease::default(),
            progress: Progress::default(),
            leader_contact: now,
            voters_leader_contact: Time(0),
            detector: FailureDetector::default(),
            configuration,
            transfers: BTreeMap::new(),
            outputs: VecDeque::new(),
            batch: Batch::default(),
            halted: None,
            awaits_snapshot: false,
            catch_up_room: usize::MAX,
            halted_for: Duration::ZERO,
            leader_halts: BTreeSet::new(),
            term_leaders: BTreeMap::new(),
            applied,
            replaced: BTreeMap::new(),
        };
        group.draw_timeout();
        if start != Start::Joiner {
            let campaign = group.node.campaign();
            assert!(campaign.is_ok(), "a single voter elects itself");
        }
        if start == Start::Founder {
            let configuration = group.configuration.clone();
            group.outputs.push_back(Output::Configured {
                index: applied,
                term: Term(1),
                configuration,
            });
        }
        group.drain_library();
        group
    }

    /// Appends an entry to the log. Errors: `NotLeader`; `TooLong`; `Busy` if too much is
    /// uncommitted, if this member has halted, or if the leadership is being transferred.
    pub fn propose(&mut self, now: Time, data: Bytes) -> Result<(), Status> {
        self.now = self.now.max(now);
        if !self.is_leader() {
            return Err(Status::NotLeader);
        }
        if data.len() > limits::RAFT_MESSAGE_BYTES_MAX {
            return Err(Status::TooLong);
        }
        if self.is_halted() {
            return Err(Status::Busy);
        }
        self.batch.bytes += data.len();
        let mut message = Message { from: self.me.0, ..Default::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(vec![Entry { data, ..Default::default() }].into());
        // Leave the library's output to `poll_output`, so that all proposals of one event loop
        // iteration are sent together.
        self.node.raft.step(message).map_err(|_| Status::Busy)
    }

    /// Proposes a change of the configuration to these voters and learners. Does nothing if the
    /// configuration is already the same. Errors: `NotLeader`; `Busy` while another change is in
    /// progress, or if this member has halted; `InvalidArgument` if there are no voters, if a node
    /// is in both sets, or if this node is not a voter (it must transfer the leadership first).
    pub fn propose_voters(
        &mut self,
        now: Time,
        voters: &BTreeSet<NodeId>,
        learners: &BTreeSet<NodeId>,
    ) -> Result<(), Status> {
        self.now = self.now.max(now);
        if !self.is_leader() {
            return Err(Status::NotLeader);
        }
        let wanted = Configuration {
            voters: voters.clone(),
            learners: learners.clone(),
            ..Default::default()
        };
        if wanted.check().is_err() || !voters.contains(&self.me) {
            return Err(Status::InvalidArgument);
        }
        if self.is_changing() || self.is_halted() {
            return Err(Status::Busy);
        }
        let changes = self.configuration.plan_changes(voters, learners);
        if changes.is_empty() {
            return Ok(());
        }
        let context = convert::encode_changes(&changes);
        let proposed =
            self.node.propose_conf_change(context, convert::changes_to_library(&changes));
        proposed.map_err(|_| Status::Busy)
    }

    /// Transfers the leadership to a voter. The transfer is abandoned if it takes longer than an
    /// election timeout. Until it ends, proposals fail with `Busy`.
    pub fn transfer_leadership(&mut self, now: Time, to: NodeId) -> Result<(), Status> {
        self.now = self.now.max(now);
        if !self.is_leader() {
            return Err(Status::NotLeader);
        }
        if to == self.me || !self.configuration.voters.contains(&to) {
            return Err(Status::InvalidArgument);
        }
        self.leader_lease.drop_lease();
        self.detector.gap_extends_hold_off = false;
        self.node.transfer_leader(to.0);
        Ok(())
    }

    /// Processes a peer's message. An error gives the reason for rejecting it, and needs no
    /// handling.
    pub fn receive(&mut self, now: Time, from: NodeId, message: RaftMessage) -> Result<(), Status> {
        // Deliver overdue ticks first. A leader's message restarts the election timer, and the
        // leader lease relies on that timer running in full. Ticks delivered after the message
        // would shorten the timeout.
        self.advance(now);
        check::check(&self.node.raft, &self.configuration, from, &message)?;
        if message.kind == RaftKind::Append && self.is_stuck() {
            return Err(Status::Busy);
        }
        let RaftMessage { kind, term, sent, echo, reject: rejected, .. } = message;
        self.note_term_leader();
        self.note_leader_halt(&message);
        if kind == RaftKind::VoteResponse && !rejected {
            let heard = now - Duration::from_millis(message.silent_ms);
            self.voters_leader_contact = self.voters_leader_contact.max(heard);
        }
        let stepped = self.step(kind, convert::message_from_wire(self.me, from, message));
        let raft = &self.node.raft;
        let is_from_leader = matches!(kind, RaftKind::Append | RaftKind::Heartbeat)
            && (raft.leader_id, raft.term) == (from.0, term);
        if is_from_leader {
            // Record the send time before `drain_library` creates the answer, which echoes it.
            self.leader_lease.on_leader(term, from, sent);
            self.leader_contact = self.now;
            self.detector.end_silence();
        }
        self.drain_library();
        if self.is_leader() && self.node.raft.term == term && self.configuration.contains(from) {
            self.leader_lease.on_follower(now, from, echo);
            if kind == RaftKind::AppendResponse && rejected {
                self.request_snapshots();
            }
        }
        match stepped {
            Ok(()) => Ok(()),
            Err(Error::StepPeerNotFound) => Err(Status::NotMember),
            Err(_) => Err(Status::Conflict),
        }
    }

    /// Delivers the ticks that are due.
    pub fn on_deadline(&mut self, now: Time) {
        self.advance(now);
    }

    /// When to call [`RaftGroup::on_deadline`].
    pub fn next_deadline(&self) -> Time {
        if self.last_index() == 0 {
            // No timer matters without a log, and most nodes of a large cluster never receive a
            // log.
            return Time::NEVER;
        }
        self.next_heartbeat().min(self.batch.due.unwrap_or(Time::NEVER)).min(self.next_watch())
    }

    /// The next tick at which a heartbeat or, on a follower, an election may be due. Earlier ticks
    /// are deferred until then, so that an idle node does not wake for each tick.
    pub fn next_heartbeat(&self) -> Time {
        let raft = &self.node.raft;
        let (elapsed, timeout) = match raft.state {
            StateRole::Leader => (raft.heartbeat_elapsed(), raft.heartbeat_timeout()),
            _ => (raft.election_elapsed, raft.randomized_election_timeout()),
        };
        // Stay well below the cap in `advance`, so that a slightly late call loses no ticks.
        let ticks = timeout.saturating_sub(elapsed).clamp(1, raft.election_timeout() / 2);
        self.next_tick + self.settings.tick * (ticks as u32 - 1)
    }

    /// Returns the next output, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.drain_library();
            self.send_batch();
        }
        if self.is_halted() { self.poll_halted() } else { self.outputs.pop_front() }
    }

    /// Returns the next output if it is a message.
    pub fn poll_message(&mut self) -> Option<(NodeId, RaftMessage)> {
        match self.poll_output()? {
            Output::Send { to, message } => Some((to, message)),
            other => {
                self.outputs.push_front(other);
                None
            }
        }
    }

    /// Whether outputs are pending and all of them are committed entries.
    pub fn has_only_entries(&self) -> bool {
        !self.is_halted()
            && !self.outputs.is_empty()
            && self.outputs.iter().all(|output| matches!(output, Output::Commit { .. }))
    }

    /// The leader that this node follows, or this node if it leads.
    pub fn leader(&self) -> Option<NodeId> {
        let leader = self.node.raft.leader_id;
        (leader != 0).then_some(NodeId(leader))
    }

    /// Like [`RaftGroup::leader`], but `None` if the leader has missed some heartbeats or its link
    /// has closed. Such a leader has probably died, and only the next election will end its term.
    pub fn reachable_leader(&self, now: Time) -> Option<NodeId> {
        let is_silent = now.since(self.leader_contact) > self.settings.election / 2;
        self.leader()
            .filter(|leader| *leader == self.me || !is_silent && !self.detector.is_link_closed)
    }

    /// Time since the last message from a leader.
    pub fn silence(&self, now: Time) -> Duration {
        now.since(self.leader_contact)
    }

    /// Whether this node is the leader as far as it knows. Another leader may have been elected, so
    /// reads need [`RaftGroup::can_read`].
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// The current term.
    pub fn term(&self) -> Term {
        Term(self.node.raft.term)
    }

    /// Index of the last entry that is known to be committed.
    pub fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Index of the last entry that the node has applied, see [`RaftGroup::applied_to`].
    pub fn applied_index(&self) -> u64 {
        self.applied
    }

    /// Index of the last entry of the log.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Term and index of the last log entry. When two logs are compared, the one with the greater
    /// position has all the committed entries of the other.
    pub fn position(&self) -> (Term, u64) {
        (Term(self.node.raft.raft_log.last_term()), self.last_index())
    }

    /// Returns the entries after the last applied one: index, term, and the data, or `None` for a
    /// change of the configuration.
    pub fn tail(&self) -> Vec<(u64, Term, Option<Bytes>)> {
        let entry = |entry: &Entry| {
            let command = entry.get_entry_type() == EntryType::EntryNormal;
            (entry.index, Term(entry.term), command.then(|| entry.data.clone()))
        };
        self.node.store().after(self.applied_index()).map(entry).collect()
    }

    /// The configuration as of the last committed change.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// The configuration as of the last applied entry, for use in a snapshot.
    pub(crate) fn applied_configuration(&self) -> &Configuration {
        self.replaced.values().next().unwrap_or(&self.configuration)
    }

    /// Whether a change of the configuration is in progress. Also true while a new leader has not
    /// yet committed the entries of its predecessors, which may contain such a change.
    pub fn is_changing(&self) -> bool {
        self.configuration.is_joint() || self.node.raft.has_pending_conf()
    }

    /// Records that the node has applied all entries up to `index`. They may now be removed from
    /// the log.
    pub fn applied_to(&mut self, index: u64) {
        if index <= self.applied_index() {
            return;
        }
        assert!(index <= self.commit_index(), "applied {index}, committed {}", self.commit_index());
        self.applied = index;
        self.replaced.retain(|&at, _| at > index);
        self.advance_library_to(index);
        self.compact();
    }

    fn advance_library_to(&mut self, applied: u64) {
        if applied > self.node.raft.raft_log.applied {
            self.node.advance_apply_to(applied);
        }
    }

    /// On the leader: whether a read or a session's renewal that arrived at `received` may be
    /// answered from the applied state. If not, call [`RaftGroup::confirm`] and try again later.
    /// Regular heartbeats usually keep the leader lease valid, so reads rarely wait.
    pub fn can_read(&self, now: Time, received: Time) -> bool {
        // After a quorum has echoed a timestamp, no other node can be elected for two heartbeat
        // intervals. The lease is shorter than that, to allow for clock drift.
        self.is_confirmed(
            now,
            received,
            self.settings.heartbeat * leader_lease::LEASE_PERCENT / 100,
        )
    }

    /// On the leader: whether a quorum has responded recently. This is not proof of leadership, but
    /// it also holds when round trips take longer than the lease, and after a failed transfer.
    pub fn is_followed(&self, now: Time) -> bool {
        let window = self.settings.election * 9 / 10;
        self.is_confirmed(now, now - window, window)
    }

    fn is_confirmed(&self, now: Time, received: Time, lease: Duration) -> bool {
        let raft = &self.node.raft;
        raft.state == StateRole::Leader
            && raft.apply_to_current_term()
            && self.applied >= raft.raft_log.committed
            && self.leader_lease.covers(now, received, self.me, &self.configuration, lease)
    }

    /// On a new leader: the latest time at which a quorum could have confirmed an earlier leader.
    ///
    /// Each vote reports the voter's last contact with a leader, and this is the latest of those
    /// times. It is an upper bound because any quorum that confirmed an earlier leader overlaps the
    /// quorum that elected this one. An earlier leader may have kept renewing client leases until
    /// its leader lease expired, at most 1.5 heartbeat intervals after the returned time.
    pub fn others_led_until(&self) -> Time {
        self.leader_contact.max(self.voters_leader_contact)
    }

    /// On the leader: sends a heartbeat now, so that the followers' echoes confirm the leadership
    /// earlier. Call this once per batch of waiting reads.
    pub fn confirm(&mut self, now: Time) {
        self.now = self.now.max(now);
        self.node.ping();
    }

    /// On the leader: when the last message of the peer arrived in this term.
    pub fn heard_at(&self, node: NodeId) -> Option<Time> {
        self.leader_lease.heard_at(node).filter(|_| self.is_leader())
    }

    /// On the leader: whether the peer has responded recently and lacks only a few entries. Such a
    /// peer can become a voter without delaying commits.
    pub fn caught_up(&self, node: NodeId) -> bool {
        if !self.is_leader() || node == self.me {
            return self.is_leader();
        }
        let Some(progress) = self.node.raft.prs().get(node.0) else { return false };
        let is_voter = self.configuration.is_voter(node);
        let sent = if is_voter { self.last_index() } else { self.batch.sent_to };
        progress.state == ProgressState::Replicate
            && progress.matched + CAUGHT_UP_ENTRIES >= sent
            && self.heard_at(node).is_some_and(|at| self.now.since(at) <= self.settings.election)
    }

    /// On the leader: whether the peer is known to have the entry `index`, and all before it.
    pub fn has_entry(&self, node: NodeId, index: u64) -> bool {
        node == self.me
            || self.node.raft.prs().get(node.0).is_some_and(|progress| progress.matched >= index)
    }

    /// On the leader: records that the transfer of a snapshot of the state at `index` has begun.
    /// Later entries are kept for the follower, unless the log grows too large.
    pub fn snapshot_begun(&mut self, to: NodeId, index: u64) {
        self.progress.snapshot_to = Some(to);
        if let Some(transfer) = self.transfers.get_mut(&to) {
            *transfer = Transfer { index: Some(index), retry_at: None };
        }
    }

    /// On the leader: records that the transfer of a snapshot has ended. If the follower is still
    /// behind after a while, `NeedSnapshot` is reported again. The delay is longer if the whole
    /// snapshot was `delivered`.
    pub fn snapshot_ended(&mut self, to: NodeId, delivered: bool) {
        self.progress.snapshot_to = None;
        let wait = if delivered { self.settings.election } else { self.settings.heartbeat };
        if let Some(transfer) = self.transfers.get_mut(&to) {
            transfer.retry_at = Some(self.now + wait);
        }
    }

    /// Called when a complete snapshot of the state at (`index`, `term`) has arrived.
    ///
    /// - `Ok(true)`: the caller must replace its state with the snapshot. Unpolled commits are
    ///   discarded and `Configured` follows. The exception is a halted member whose log already
    ///   contains these entries: it resumes with the commits after the snapshot.
    /// - `Ok(false)`: the log already contains these entries, and the caller keeps its state.
    /// - `Err(Conflict)`: this node is the leader.
    pub fn install_snapshot(
        &mut self,
        now: Time,
        index: u64,
        term: Term,
        configuration: Configuration,
    ) -> Result<bool, Status> {
        self.advance(now);
        configuration.check()?;
        check::check_position(&self.node.raft, index, term.0)?;
        if !configuration.contains(self.me) {
            return Err(Status::Malformed);
        }
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Leader {
            return Err(Status::Conflict);
        }
        // The library installs snapshots only in followers, and requires that a node's term is not
        // below the term of any entry in its log.
        if raft.state != StateRole::Follower || raft.term < term.0 {
            let term = raft.term.max(term.0);
            raft.become_follower(term, 0);
        }
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = index;
        snapshot.mut_metadata().term = term.0;
        snapshot.mut_metadata().set_conf_state(configuration.to_library());
        let installed = raft.restore(snapshot);
        if raft.leader_id != 0 {
            // Acknowledge the snapshot, so that the leader continues with the entry after it.
            let mut message = Message {
                from: self.me.0,
                to: raft.leader_id,
                term: raft.term,
                ..Default::default()
            };
            message.set_msg_type(MessageType::MsgAppendResponse);
            message.index = if installed { index } else { raft.raft_log.committed };
            raft.msgs.push(message);
        }
        if installed {
            self.outputs.retain(|output| {
                !matches!(output, Output::Commit { .. } | Output::Configured { .. })
            });
            self.configuration = configuration.clone();
            self.outputs.push_back(Output::Configured { index, term, configuration });
        }
        self.drain_library();
        if installed {
            (self.halted, self.awaits_snapshot) = (None, false);
            self.applied_to(index);
        } else if self.is_halted() && index >= self.applied_index() {
            self.resume_after(index);
            return Ok(true);
        }
        Ok(installed)
    }

    // --- time

    /// Delivers the due ticks, up to a cap. A large backlog means that this process was paused, not
    /// that its peers were silent.
    fn advance(&mut self, now: Time) {
        self.now = self.now.max(now);
        // Choose the cap so that the backlog cannot trigger an election, even if the election timer
        // had already run for one heartbeat interval before the pause.
        let ticks_max = self.node.raft.election_timeout() - self.node.raft.heartbeat_timeout() - 1;
        let mut ticks = 0;
        while self.next_tick <= now {
            if ticks == ticks_max {
                self.next_tick = now + self.settings.tick;
                break;
            }
            ticks += 1;
            self.halted_for += self.settings.tick;
            self.next_tick = self.next_tick + self.settings.tick;
            if self.node.tick() && !self.is_leader() {
                // The election timeout has passed, and this node has asked for votes.
                self.draw_timeout();
            }
            self.check_progress();
            self.drain_library();
        }
        if ticks > 0 {
            self.leave_joint();
            self.request_snapshots();
        }
        self.watch_leader();
    }

    /// Draws a new election timeout from the seeded generator.
    fn draw_timeout(&mut self) {
        let shortest = self.node.raft.election_timeout();
        self.timeout_ticks = shortest + self.random.below(shortest as u64) as usize;
    }

    // --- the library's outputs

    /// Processes all output of the library. Entries count as persisted immediately, because the log
    /// is kept in RAM.
    fn drain_library(&mut self) {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            self.send(ready.take_messages());
            if !ready.snapshot().is_empty() {
                let metadata = ready.snapshot().get_metadata();
                let index = metadata.index;
                let term = metadata.term;
                self.node.mut_store().restart_at(index, term);
            }
            self.node.mut_store().append(ready.take_entries());
            let persisted = ready.take_persisted_messages();
            let committed = ready.take_committed_entries();
            let mut light = self.node.advance_append(ready);
            self.send(persisted);
            self.send(light.take_messages());
            committed.into_iter().for_each(|entry| self.commit(entry));
            light.take_committed_entries().into_iter().for_each(|entry| self.commit(entry));
        }
        let raft = &self.node.raft;
        let term = raft.term;
        let leader = raft.leader_id;
        let observed_state = (term, raft.state, leader);
        if observed_state != self.observed_state {
            let (old_term, old_role, old_leader) =
                std::mem::replace(&mut self.observed_state, observed_state);
            if old_role == StateRole::Leader {
                self.leader_contact = self.now;
            }
            self.draw_timeout();
            self.detector.gap_extends_hold_off |= self.is_leader();
            self.leader_lease.set_leading(if self.is_leader() { term } else { 0 });
            self.set_windows();
            if !self.is_leader() {
                self.transfers.clear();
            }
            if (old_term, old_leader) != (term, leader) && (old_leader, leader) != (0, 0) {
                self.outputs
                    .push_back(Output::LeaderChanged { leader: self.leader(), term: self.term() });
            }
        }
        self.node.raft.set_randomized_election_timeout(self.timeout_ticks);
        self.shorten_election_timeout();
    }

    /// Reports a committed entry. A change of the configuration takes effect here, immediately and
    /// in log order.
    fn commit(&mut self, entry: Entry) {
        let index = entry.index;
        let term = Term(entry.term);
        if entry.get_entry_type() == EntryType::EntryNormal {
            self.outputs.push_back(Output::Commit { index, term, data: entry.data });
            return;
        }
        let changes = convert::decode_changes(&entry.context)
            .expect("the change was validated when the entry arrived");
        let Ok(state) = self.node.apply_conf_change(&convert::changes_to_library(&changes)) else {
            // Deliver a rejected change as an empty entry. Every member rejects the same changes,
            // because the result depends only on the configuration.
            self.outputs.push_back(Output::Commit { index, term, data: Bytes::new() });
            return;
        };
        let old = std::mem::replace(&mut self.configuration, Configuration::from_library(&state));
        self.replaced.insert(index, old);
        self.set_windows();
        self.leader_lease.retain(&self.configuration);
        // The node drops a removed member's pending snapshot, so a member that is added again must
        // request a new one.
        self.transfers.retain(|to, _| self.configuration.contains(*to));
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower && !self.configuration.is_voter(self.me) {
            // Step down explicitly. The library keeps a removed leader in its role, and panics when
            // that leader commits another entry.
            let term = raft.term;
            raft.become_follower(term, 0);
        }
        self.outputs.push_back(Output::Configured {
            index,
            term,
            configuration: self.configuration.clone(),
        });
    }

    fn send(&mut self, messages: Vec<Message>) {
        for (to, message) in messages.into_iter().filter_map(convert::message_to_wire) {
            for message in convert::split(message) {
                self.push_send(to, message);
            }
        }
    }

    fn push_send(&mut self, to: NodeId, mut message: RaftMessage) {
        if message.kind == RaftKind::PreVote && self.now < self.progress.abstains_until {
            return;
        }
        message.sent = self.now;
        message.echo = self.leader_lease.echo_for(message.term, to);
        if message.kind == RaftKind::VoteResponse && self.observed_state.1 != StateRole::Leader {
            message.silent_ms = self.now.since(self.leader_contact).as_millis() as u64;
        }
        self.outputs.push_back(Output::Send { to, message });
    }

    // --- housekeeping of a leader

    /// Ends a joint configuration. The library normally ends the joint configuration when applying
    /// the change, but can miss that step during a leader change.
    fn leave_joint(&mut self) {
        if self.is_leader() && self.configuration.is_joint() && !self.node.raft.has_pending_conf() {
            let proposed =
                self.node.propose_conf_change(Vec::new(), convert::changes_to_library(&[]));
            if proposed.is_ok() {
                self.drain_library();
            }
        }
    }
}
