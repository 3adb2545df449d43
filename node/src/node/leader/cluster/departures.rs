//! Stopping, as the leader sees it: which members drain, and when they are released.
//!
//! Every signalled member drains at once. It is released, by a log entry that marks it dead, once
//! the others have its data and a quorum without it.
//!
//! If the members that stay cannot take the data, the signalled ones take [turns](super::turns):
//! some go first, so that they can restart. The drain of the others is paused, and these *last
//! holders* keep serving. If no member stays and none arrives within `--linger`, the leader shuts
//! the cluster down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::countdown::Countdown;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

use super::saves::Saves;
use super::turns::choose_turn;
use crate::namespace::{Command, Namespace, Shutdown, ShutdownStep};
use crate::node::config::Linger;
use crate::node::data::repair::Repair;
use crate::node::io::{Io, ReplyTo};
use crate::node::membership::leave::running_peers;
use crate::node::replication::store::MetadataStore;
use crate::raft::Configuration;

/// A voter that has not answered the leader for this long may have died.
const VOTER_SILENCE_MAX: Duration = limits::HEARTBEAT_INTERVAL.saturating_mul(2);
/// How long the signalled members take to repeat their requests to a new leader.
const REQUESTS_ARRIVE_WITHIN: Duration = limits::LEADER_RETRY.saturating_mul(3);
/// `dfs shutdown` keeps repeating its request. Once it has given up, the request must lapse.
const SHUTDOWN_REQUEST_LEASE: Duration = limits::ATTEMPT_TIMEOUT.saturating_mul(3);
/// Members that were signalled this long ago go first only if no others can.
const OVERDUE_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Departures {
    /// The live members that have asked to leave, and when they first did.
    signalled: BTreeMap<NodeId, Time>,
    /// The members that were told to exit. A late join request must not readmit them.
    released: BTreeSet<NodeId>,
    /// The members that are neither signalled nor draining.
    staying: BTreeSet<NodeId>,
    /// The members that go first, which may be gone already. Empty if none can.
    turn: Option<BTreeSet<NodeId>>,
    /// Earlier choices for `turn`, whose data did not fit elsewhere after all.
    failed_turns: Vec<BTreeSet<NodeId>>,
    /// The draining members that wait for space, possibly for a long time.
    stalled: BTreeSet<NodeId>,
    /// Runs while no member stays. It restarts when `progress` changes.
    linger: Option<Countdown>,
    /// The number of live members, and the bytes that repair has copied during drains.
    progress: (usize, u64),
    shutdown_requested_until: Time,
    /// The latest shutdown step that this leader has decided on.
    shutdown: Option<Shutdown>,
    /// Each decision waits until the previous one, at this log index, has been applied.
    proposed: u64,
    /// Decisions also wait for this time.
    decide_after: Time,
}

impl Departures {
    pub(crate) fn new(now: Time) -> Self {
        Departures { decide_after: now + REQUESTS_ARRIVE_WITHIN, ..Departures::default() }
    }

    pub(crate) fn is_signalled(&self, node: NodeId) -> bool {
        self.signalled.contains_key(&node)
    }

    pub(crate) fn is_released(&self, node: NodeId) -> bool {
        self.released.contains(&node)
    }

    /// Whether this draining member may vote. Otherwise the few members that stay would have to do
    /// without its vote for as long as it waits.
    pub(crate) fn is_stalled(&self, node: NodeId) -> bool {
        self.stalled.contains(&node)
    }

    pub(crate) fn request_shutdown(&mut self, io: &Io, metadata: &mut MetadataStore) {
        self.shutdown_requested_until = io.now + SHUTDOWN_REQUEST_LEASE;
        metadata.tasks.run_round_at(io.now);
    }

    /// The shutdown, if one has been proposed.
    pub(crate) fn shutdown(&self, namespace: &Namespace) -> Option<Shutdown> {
        namespace.shutdown().or(self.shutdown)
    }

    /// Handles a member's leave request. The reply is `Busy` until the member has been released.
    pub(crate) fn on_leave(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        repair: &Repair,
        saves: &mut Saves,
        reply_to: ReplyTo,
        node: NodeId,
    ) {
        if io.map.is_live(node) && !self.is_signalled(node) {
            self.signalled.insert(node, io.now);
            self.start_over();
            metadata.tasks.run_round_at(io.now);
        }
        if metadata.namespace.was_removed(node) {
            return io.reply_done(reply_to);
        }
        let may_decide = self.is_current(metadata) && self.shutdown(&metadata.namespace).is_none();
        if let Some(member) = io.map.member(node).cloned().filter(|_| may_decide) {
            if self.may_release(io, metadata, repair, &member)
                && saves.may_release(&metadata.namespace, node)
            {
                self.signalled.remove(&node);
                self.released.insert(node);
                metadata.propose_for(io, reply_to, Command::MarkDead { node });
                return;
            }
            // Nobody copies chunks from a member that was declared dead, so readmit it.
            if member.state == MemberState::Dead {
                let member = Member { state: MemberState::Live, ..member };
                self.propose(io, metadata, Command::SetMember(member));
            }
        }
        metadata.fail(io, reply_to, Status::Busy);
    }

    /// Called once per round.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        repair: &Repair,
        saves: &mut Saves,
    ) {
        let asks_to_leave = io.is_signalled && !io.has_unrecorded_replicas;
        if asks_to_leave && io.map.is_live(io.id) && !self.is_signalled(io.id) {
            self.signalled.insert(io.id, io.now);
            self.start_over();
        }
        let has_failed = self.signalled.keys().any(|&node| !io.map.is_live(node));
        self.signalled.retain(|&node, _| io.map.is_live(node));
        self.released.retain(|&node| io.map.member(node).is_some());
        let live = io.map.members.iter().filter(|member| member.state == MemberState::Live);
        let staying = live.map(|member| member.id).filter(|&node| !self.is_signalled(node));
        let staying = BTreeSet::from_iter(staying);
        if staying != self.staying || has_failed {
            self.staying = staying;
            self.start_over();
        }
        if !self.is_current(metadata) {
            return;
        }
        self.advance_shutdown(io, metadata, repair, saves);
        if io.now >= self.decide_after && self.shutdown(&metadata.namespace).is_none() {
            self.advance_drains(io, metadata, repair, saves);
            self.hand_over_leadership(io, metadata);
        }
    }

    /// Called when a member has arrived, failed or been signalled.
    fn start_over(&mut self) {
        (self.turn, self.linger) = (None, None);
        self.failed_turns.clear();
    }

    /// Whether the namespace reflects all membership changes in the log. Otherwise two nodes could
    /// each be released on the assumption that the other stays.
    fn is_current(&self, metadata: &MetadataStore) -> bool {
        metadata.leader_term() == Some(metadata.applied_term)
            && metadata.namespace.applied() >= self.proposed
            && !metadata.is_member_changing()
    }

    fn propose(&mut self, io: &Io, metadata: &mut MetadataStore, command: Command) -> bool {
        metadata.propose(io, command).inspect(|()| self.proposed = metadata.last_index()).is_ok()
    }

    /// Starts and pauses the drains of the signalled members.
    fn advance_drains(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        repair: &Repair,
        saves: &Saves,
    ) {
        let signalled = self.signalled.keys().filter_map(|&node| io.map.member(node));
        let signalled = Vec::from_iter(signalled);
        let drain = |member: &Member| {
            Command::SetMember(Member { state: MemberState::Leaving, ..member.clone() })
        };
        let namespace = &metadata.namespace;
        let usage = namespace.usage();
        let staying = || self.staying.iter().filter_map(|&node| io.map.member(node));
        let has_successors = (usage.referenced_chunks == 0 || staying().any(Member::takes_chunks))
            && staying().any(|member| {
                io.map.is_metadata_node(member.id)
                    || member.can_hold_namespace(usage.namespace_bytes)
            });
        let is_stranded = repair.has_stranded_chunks(io.map.epoch);
        if is_stranded && self.running_turn(io).is_some() {
            self.failed_turns.extend(self.turn.take());
        }
        if self.turn.is_none() && (!has_successors || is_stranded) {
            let overdue = |node| io.now.since(self.signalled[&node]) > OVERDUE_AFTER;
            // If the cluster may end, its saver has to be there.
            let saver = saves.saver(namespace).filter(|_| self.staying.is_empty());
            self.turn =
                Some(choose_turn(namespace, &signalled, &self.failed_turns, overdue, saver));
        }
        let turn = self.running_turn(io).cloned();
        let is_stalled = |node: &NodeId| match repair.only_on(*node) {
            Some(endangered) => endangered > 0 && is_stranded,
            None => self.is_stalled(*node),
        };
        self.stalled = self.signalled.keys().copied().filter(is_stalled).collect();
        for member in signalled {
            let drains = turn.as_ref().map_or(has_successors, |turn| turn.contains(&member.id));
            if drains != (member.state == MemberState::Leaving) {
                let pause = Command::PauseDrain(member.id);
                self.propose(io, metadata, if drains { drain(member) } else { pause });
            }
        }
    }

    fn running_turn(&self, io: &Io) -> Option<&BTreeSet<NodeId>> {
        self.turn.as_ref().filter(|turn| turn.iter().any(|&node| io.map.is_live(node)))
    }

    /// Whether the member may exit. It normally waits until its chunks are fully replicated
    /// elsewhere. If there is no space for that, or others wait for it to restart, one replica on a
    /// node that is not draining suffices.
    fn may_release(
        &self,
        io: &Io,
        metadata: &MetadataStore,
        repair: &Repair,
        member: &Member,
    ) -> bool {
        let node = member.id;
        let has_turn = self.turn.as_ref().is_some_and(|turn| turn.contains(&node));
        let has_handed_over = metadata.namespace.chunks_on(node) == 0
            || member.state == MemberState::Leaving
                && (has_turn || repair.is_out_of_space())
                && io.map.replicas_needed() > 0
                && repair.only_on(node) == Some(0)
            || io.has_injected_bug(InjectedBug::DrainLeavesEarly);
        // A member that was declared dead before it began to drain is readmitted first. Otherwise
        // its pending join request could make it a voter just as it exits.
        let has_drained =
            member.state == MemberState::Leaving || metadata.namespace.died_while_leaving(node);
        has_drained && has_handed_over && !is_vote_needed(io, metadata, node)
    }

    /// Begins the shutdown after `dfs shutdown` or at the end of the linger, and completes it.
    fn advance_shutdown(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        repair: &Repair,
        saves: &mut Saves,
    ) {
        let is_requested = io.now < self.shutdown_requested_until;
        let step = match self.shutdown(&metadata.namespace).map(|shutdown| shutdown.step) {
            None if !is_requested && !self.has_lingered(io, metadata, repair) => return,
            None => ShutdownStep::Closed,
            Some(ShutdownStep::Closed) => ShutdownStep::Released,
            Some(ShutdownStep::Released) => return,
        };
        let namespace = &metadata.namespace;
        // A flush that is in the log but not applied would be missing from the final save.
        let may_miss_flush = step == ShutdownStep::Released
            && !namespace.saves().savers.is_empty()
            && metadata.waiting() > 0;
        let was_requested = namespace.shutdown().is_some_and(|begun| begun.is_requested);
        let shutdown = Shutdown { step, is_requested: is_requested || was_requested };
        if !saves.may_take(io, namespace, shutdown) || may_miss_flush {
            // The command fails in that case, and must not take effect later.
            if saves.blocks_shutdown(namespace) {
                self.shutdown_requested_until = io.now;
            }
            return;
        }
        tracing::info!(?step, "shutting the cluster down");
        if self.propose(io, metadata, Command::Shutdown(shutdown)) {
            self.shutdown = Some(shutdown);
        }
    }

    /// Whether all members have been signalled, and none has arrived within `--linger`.
    fn has_lingered(&mut self, io: &mut Io, metadata: &MetadataStore, repair: &Repair) -> bool {
        if !io.is_signalled || !self.staying.is_empty() {
            return false;
        }
        // A member that was declared dead may only be cut off.
        let running = running_peers(io, &metadata.namespace);
        let awaits_member = running.iter().any(|member| member.state == MemberState::Dead);
        // Nodes that are still handing over cannot have restarted yet.
        let is_draining = io.map.members.iter().any(|one| one.state == MemberState::Leaving);
        let copied = if is_draining { metadata.namespace.copied_bytes() } else { self.progress.1 };
        let progress = (io.live_peers().len(), copied);
        let has_progressed = std::mem::replace(&mut self.progress, progress) != progress;
        if has_progressed || is_draining && repair.only_on(io.id).is_none() || awaits_member {
            self.linger = None;
        }
        !awaits_member
            && self.linger.get_or_insert_with(|| Linger::start(io, metadata)).is_over(io.now)
    }

    /// Passes on the leadership if this node is draining. Waits briefly after its signal, because
    /// an election would delay the requests of other nodes that were signalled with it.
    fn hand_over_leadership(&self, io: &Io, metadata: &mut MetadataStore) {
        let is_recent = |at: &Time| io.now.since(*at) < limits::LEADER_RETRY;
        let is_due =
            !self.signalled.get(&io.id).is_some_and(is_recent) && self.is_current(metadata);
        let own = io.map.member(io.id).filter(|own| own.state == MemberState::Leaving && is_due);
        let (Some(own), Some(group)) = (own, &mut metadata.group) else { return };
        let Configuration { mut voters, mut learners, .. } = group.configuration().clone();
        let others = io.map.members.iter().filter(|other| other.state == MemberState::Live);
        let successor = others.filter(|other| group.caught_up(other.id)).min_by_key(|other| {
            (!voters.contains(&other.id), self.is_signalled(other.id), other.zone == own.zone)
        });
        let Some(successor) = successor.map(|member| member.id) else { return };
        if voters.contains(&successor) {
            _ = group.transfer_leadership(io.now, successor);
        } else if learners.remove(&successor) {
            voters.insert(successor);
            _ = group.propose_voters(io.now, &voters, &learners);
        }
    }
}

/// Whether `node` must stay until the Raft configuration has changed: the other voters need it for
/// a quorum, or a standby is about to replace it. Counts only voters that responded recently,
/// because the map still lists a node that has just died.
fn is_vote_needed(io: &Io, metadata: &MetadataStore, node: NodeId) -> bool {
    let Some(group) = &metadata.group else { return false };
    let configuration = group.configuration();
    let stays = |voter: &&NodeId| {
        let silence = io.now.since(group.heard_at(**voter).unwrap_or(io.now));
        let has_answered = group.caught_up(**voter) && silence <= VOTER_SILENCE_MAX;
        **voter != node && io.map.is_live(**voter) && has_answered
    };
    let has_quorum =
        2 * configuration.voters.iter().filter(stays).count() > configuration.voters.len();
    let is_standby = |other: &Member| {
        other.state == MemberState::Live
            && group.caught_up(other.id)
            && !configuration.is_voter(other.id)
    };
    configuration.is_voter(node)
        && (group.is_changing() || !has_quorum || io.map.members.iter().any(is_standby))
}
