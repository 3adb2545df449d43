//! Leaving the cluster gracefully, on both the leaving node and the leader.
//!
//! After a stop signal or `dfs drain`, a node first hands over its leadership, vote and data. After
//! a signal, draining times out in 30 s without progress. The timeout gives up only what repair can
//! restore: while other nodes stay, a node does not exit with the only replica of a chunk, or with
//! a vote that their quorum needs. A node skips draining if it has not joined yet, or if the whole
//! cluster is shutting down.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::cluster::capacity::{capacity, namespace_charge};
use dfs_proto::cluster::map::{Member, MemberState, RETIREMENT_SINCE};
use dfs_proto::level::Needs;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::Request;

use super::staying::{
    DrainConditions, StayingPeers, is_leader_gone, reason_to_stay, remaining_peers,
};
use crate::namespace::Command;
use crate::node::config::InjectedBug;
use crate::node::data::repair::Repair;
use crate::node::io::{Io, NodeOutput, Purpose, ReplyTo, Stage};
use crate::node::replication::store::MetadataStore;
use crate::raft::RaftGroup;

/// How long a stopping node waits, so that its last messages arrive.
const STOP_GRACE: Duration = Duration::from_millis(200);

/// A voter that has not answered the leader for this long may have died.
const VOTER_SILENCE_MAX: Duration = limits::HEARTBEAT_INTERVAL.saturating_mul(2);

/// How often a node that outstays its timeout checks whether it is still needed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How often a draining node logs its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(2);

/// The timeout for draining. It restarts whenever draining makes progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DrainTimeout {
    /// When the node stops unless it makes progress. `Time::NEVER` for `dfs drain` without a stop
    /// signal.
    until: Time,
    /// Number of chunks whose only replica is on this node, if known.
    only_here: Option<u64>,
    /// Why the node did not stop when the timeout last expired.
    reason_to_stay: Option<&'static str>,
}

impl DrainTimeout {
    fn new(until: Time) -> Self {
        DrainTimeout { until, only_here: None, reason_to_stay: None }
    }

    /// Extends the timeout if fewer chunks than before have their only replica on this node.
    fn on_counted(&mut self, now: Time, only_here: Option<u64>) {
        let Some(count) = only_here else { return };
        if self.only_here.replace(count).is_some_and(|before| count < before) {
            self.renew(now);
        }
    }

    fn renew(&mut self, now: Time) {
        self.until = self.until.max(now + limits::LEAVE_TIME_MAX);
        self.reason_to_stay = None;
    }
}

/// This node's progress in leaving the cluster.
#[derive(Debug, Default)]
pub(crate) enum Leaving {
    #[default]
    No,
    /// The node hands over leadership, its vote and its data.
    HandingOver {
        timeout: DrainTimeout,
        staying: StayingPeers,
        next_try: Time,
        /// When to log progress next.
        report_at: Time,
        /// Whether a leave request is in flight.
        is_requesting: bool,
    },
    Stopping {
        at: Time,
        reason: String,
    },
}

/// The leaving node's side.
impl Leaving {
    pub fn next_deadline(&self) -> Time {
        match self {
            Leaving::No => Time::NEVER,
            Leaving::HandingOver { timeout, is_requesting: true, .. } => timeout.until,
            Leaving::HandingOver { timeout, next_try, .. } => timeout.until.min(*next_try),
            Leaving::Stopping { at, .. } => *at,
        }
    }

    pub fn is_leaving(&self) -> bool {
        !matches!(self, Leaving::No)
    }

    /// Whether the node has finished draining, and is about to exit.
    pub fn is_stopping(&self) -> bool {
        matches!(self, Leaving::Stopping { .. })
    }

    /// Whether any member stays, as far as this node knows.
    fn does_cluster_go_on(&self) -> bool {
        match self {
            Leaving::No => true,
            Leaving::HandingOver { staying, .. } => !staying.is_empty(),
            Leaving::Stopping { .. } => false,
        }
    }

    /// Extends the drain timeout by the time for which this process was paused.
    pub fn on_pause(&mut self, pause: Duration) {
        if let Leaving::HandingOver { timeout, staying, .. } = self {
            staying.on_pause(pause);
            timeout.until = timeout.until + pause;
        }
    }

    /// Whether this node is leaving because of `dfs drain`, without a stop signal. It then has no
    /// timeout, and keeps its data if no other node can take it.
    pub fn is_operator_drain(&self) -> bool {
        matches!(self, Leaving::HandingOver { timeout, .. } if timeout.until == Time::NEVER)
    }

    /// When this node stops unless it makes progress. `None` if it has no timeout.
    pub fn ends(&self) -> Option<Time> {
        match self {
            Leaving::HandingOver { timeout, .. } => Some(timeout.until),
            Leaving::Stopping { at, .. } => Some(*at),
            Leaving::No => None,
        }
        .filter(|&at| at != Time::NEVER)
    }

    /// Starts draining. The node stops at `until`, but progress extends that deadline.
    pub fn begin(&mut self, io: &Io, until: Time) {
        if let Leaving::HandingOver { timeout, .. } = self {
            timeout.until = until.min(timeout.until);
            return;
        }
        if self.is_leaving() || io.stage == Stage::Stopped {
            return;
        }
        // A cluster that is being formed has no data to hand over.
        if io.stage == Stage::Joining || io.map.is_forming() {
            return self.stop_soon(io, "stopped before it joined");
        }
        if until == Time::NEVER || io.live_peers().is_empty() {
            tracing::info!("leaving the cluster");
        } else {
            tracing::info!("leaving the cluster: handing over; Ctrl-C again stops immediately");
        }
        *self = Leaving::HandingOver {
            timeout: DrainTimeout::new(until),
            staying: StayingPeers::new(io),
            next_try: io.now,
            report_at: io.now + FIRST_REPORT_AFTER,
            is_requesting: false,
        };
    }

    /// Stops the node after a short delay, in which its last messages are sent.
    pub fn stop_soon(&mut self, io: &Io, reason: &str) {
        if !self.is_stopping() && io.stage != Stage::Stopped {
            *self = Leaving::Stopping { at: io.now + STOP_GRACE, reason: reason.to_string() };
        }
    }

    pub fn advance(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        conditions: DrainConditions,
    ) {
        let DrainConditions { leaderless, only_here, may_leave, .. } = conditions;
        let now = io.now;
        // If the map shows this node as draining without a stop signal, `dfs drain` was used. Start
        // draining with no timeout.
        let state = io.map.member(io.id).map(|member| member.state);
        let is_operator_drain = state == Some(MemberState::Leaving) && io.stage == Stage::Serving;
        if is_operator_drain && !self.is_leaving() {
            self.begin(io, Time::NEVER);
        }
        if let Leaving::HandingOver { timeout, staying, report_at, .. } = self {
            staying.update(io, metadata);
            timeout.on_counted(now, only_here);
            // A node that is still `Live` is waiting for the leader's permission to drain. If other
            // nodes are leaving too, the leader may make it wait so that they can restart and
            // rejoin first. That wait does not count toward the timeout.
            let is_waiting =
                state == Some(MemberState::Live) && leaderless < limits::LEADERLESS_MIN;
            if is_waiting {
                timeout.renew(now);
            }
            if now >= timeout.until {
                timeout.reason_to_stay = reason_to_stay(io, metadata, staying, &conditions);
                if timeout.reason_to_stay.is_some() {
                    timeout.until = now + RECHECK_INTERVAL;
                }
            }
            if now >= *report_at {
                *report_at = now + REPORT_INTERVAL;
                let chunks = metadata.chunks_here(io);
                let only_here = timeout.only_here.unwrap_or(0);
                if let Some(reason) = timeout.reason_to_stay {
                    tracing::warn!(chunks, only_here, "cannot stop yet: {reason}");
                } else if is_waiting {
                    tracing::info!(
                        "other nodes are leaving too; waiting briefly for them to return"
                    );
                } else {
                    tracing::info!(chunks, only_here, "still handing over");
                }
            }
        }
        match self {
            Leaving::Stopping { at, reason } if now >= *at => {
                let reason = reason.clone();
                tracing::info!(reason, "stopped");
                io.stage = Stage::Stopped;
                io.push_output(NodeOutput::Stopped { reason });
            }
            Leaving::HandingOver { timeout, .. } if now >= timeout.until => {
                let lost = timeout.only_here.unwrap_or(0);
                let under_replicated = metadata.chunks_here(io).saturating_sub(lost);
                if under_replicated > 0 {
                    tracing::warn!(
                        chunks = under_replicated,
                        "leaving before these chunks were copied elsewhere; repair will restore \
                         them from the remaining replicas"
                    );
                }
                if lost > 0 {
                    tracing::error!(
                        chunks = lost,
                        "these chunks are lost, because no other node has taken them; `dfs fsck` \
                        lists the files"
                    );
                }
                self.stop_soon(io, "left before it had handed over everything");
            }
            // All nodes were stopped together, and too few remain to elect a leader. Nothing can be
            // handed over without a leader, and no node is staying.
            Leaving::HandingOver { timeout, staying, .. }
                if timeout.until != Time::NEVER
                    && staying.is_empty()
                    && is_leader_gone(io, leaderless) =>
            {
                self.stop_soon(io, "left as one of the last nodes");
            }
            Leaving::HandingOver { next_try, is_requesting: false, .. } if now >= *next_try => {
                *next_try = now + limits::LEADER_RETRY;
                self.hand_over(io, metadata, may_leave);
            }
            _ => {}
        }
    }

    /// Asks the leader to remove this node. If this node leads, transfers leadership first.
    fn hand_over(&mut self, io: &mut Io, metadata: &mut MetadataStore, may_leave: bool) {
        // If no other node can take the data, the leader would let this node leave, and the data
        // would be lost. For `dfs drain`, stay instead.
        if self.is_operator_drain() && io.map.storage_nodes().next().is_none() {
            return;
        }
        if metadata.data_node.is_some() && io.has_injected_bug(InjectedBug::StoreLeavesAtOnce) {
            return self.stop_soon(io, "left");
        }
        if metadata.leader_term().is_none() {
            let was_sent = metadata.leader().is_some_and(|leader| {
                io.request(leader, Request::Leave, Purpose::Leave, limits::ATTEMPT_TIMEOUT)
            });
            if let Leaving::HandingOver { is_requesting, .. } = self {
                *is_requesting = was_sent;
            }
            return;
        }
        if !may_leave {
            return;
        }
        // Prefer a successor on another host, because this whole host may be stopping.
        let mut others = remaining_peers(io);
        let host = Some(io.member().host());
        others.sort_by_cached_key(|&other| io.map.member(other).map(Member::host) == host);
        let has_siblings =
            others.last().and_then(|&last| io.map.member(last)).map(Member::host) == host;
        // Mark this node as draining first, because the others may be draining too. Otherwise two
        // nodes would pass leadership back and forth, and the last ones would wait for this node to
        // take their data.
        let own = io.map.member(io.id).filter(|own| own.state == MemberState::Live);
        if let Some(member) = own.filter(|_| !io.live_peers().is_empty()) {
            let member = Member { state: MemberState::Leaving, ..member.clone() };
            let _ = metadata.propose(io, Command::SetMember(member));
            // Stay the leader until the next attempt. Other nodes on this host may be stopping too.
            // A leadership transfer would delay their leave requests, and this node's data would be
            // copied to them meanwhile.
            if has_siblings {
                return;
            }
        } else if !self.does_cluster_go_on() && !metadata.is_member_changing() {
            return self.stop_soon(io, "left as the last node");
        }
        if let Some(group) = &mut metadata.group {
            hand_over_leadership(io.now, group, &others);
        }
    }

    /// Called when the leader has removed this node from the cluster.
    pub fn on_left(&mut self, io: &Io, metadata: &MetadataStore) {
        let chunks = metadata.chunks_here(io);
        if chunks > 0 && remaining_peers(io).is_empty() {
            tracing::warn!(chunks, "no other node remains to take these chunks");
        }
        self.stop_soon(io, "left");
    }

    /// Called when the leader has not removed this node yet. The request is retried later.
    pub fn on_refused(&mut self) {
        if let Leaving::HandingOver { is_requesting, .. } = self {
            *is_requesting = false;
        }
    }
}

/// Transfers leadership to another voter that has caught up. If there is no such voter, makes a
/// learner a voter first.
fn hand_over_leadership(now: Time, group: &mut RaftGroup, others: &[NodeId]) {
    let caught_up: Vec<NodeId> =
        others.iter().copied().filter(|&node| group.caught_up(node)).collect();
    let configuration = group.configuration();
    if let Some(&voter) = caught_up.iter().find(|node| configuration.voters.contains(node)) {
        _ = group.transfer_leadership(now, voter);
        return;
    }
    let Some(learner) = caught_up.iter().find(|node| configuration.learners.contains(node)) else {
        return;
    };
    let mut voters = configuration.voters.clone();
    let mut learners = configuration.learners.clone();
    learners.remove(learner);
    voters.insert(*learner);
    let _ = group.propose_voters(now, &voters, &learners);
}

/// Called when a client asks to drain a node, or to retire a dead one. Only the leader does this.
pub(crate) fn on_drain(
    io: &mut Io,
    metadata: &mut MetadataStore,
    repair: &Repair,
    reply_to: ReplyTo,
    node: NodeId,
) {
    if metadata.leader_term().is_none() {
        return metadata.fail(io, reply_to, Status::NotLeader);
    }
    if metadata.namespace.was_removed(node) {
        return io.reply_done(reply_to);
    }
    let can_retire = metadata.namespace.level() >= RETIREMENT_SINCE;
    let member = io.map.member(node).filter(|_| can_retire || io.map.is_live(node));
    let Some(member) = member.cloned() else {
        return metadata.fail(io, reply_to, Status::NotMember);
    };
    if member.state == MemberState::Dead {
        if repair.may_need(&metadata.namespace, node) {
            return metadata.fail(io, reply_to, Status::Degraded);
        }
        metadata.propose_for(io, reply_to, Command::Retire(Needs(node)));
        return;
    }
    if member.state == MemberState::Leaving {
        return io.reply_done(reply_to);
    }
    // Wait for the pending membership change. Otherwise two nodes could each be drained on the
    // assumption that the other stays.
    if metadata.is_member_changing() {
        return metadata.fail(io, reply_to, Status::Busy);
    }
    match check_removable(metadata, |member| member.id == node) {
        Err(status) => metadata.fail(io, reply_to, status),
        Ok(()) => {
            tracing::info!(%node, "draining a node");
            let command = Command::SetMember(Member { state: MemberState::Leaving, ..member });
            _ = metadata.propose_for(io, reply_to, command);
        }
    }
}

/// Handles a member's leave request on the leader. Marks the member as draining, if `may_leave`
/// permits, so that its vote and data move to other nodes. Replies `Busy` to retries until the vote
/// and data have moved, and then marks the member dead.
pub(crate) fn on_leave(
    io: &mut Io,
    metadata: &mut MetadataStore,
    leader: &Leaving,
    reply_to: ReplyTo,
    node: NodeId,
    may_leave: bool,
) {
    if metadata.leader_term().is_none() {
        return metadata.fail(io, reply_to, Status::NotLeader);
    }
    let Some(member) = io.map.member(node).cloned() else { return io.reply_done(reply_to) };
    let goes_on = leader.does_cluster_go_on()
        || io.map.members.iter().any(|member| member.state == MemberState::Live);
    let is_needed =
        goes_on && (is_data_moving(io, metadata, node) || is_vote_needed(io, metadata, node));
    if member.state == MemberState::Dead && !is_needed {
        return io.reply_done(reply_to);
    }
    // Mark the node as draining, even if it was declared dead while leaving and has come back.
    // Other nodes do not copy chunks from a member that is marked dead.
    if member.state != MemberState::Leaving {
        if !may_leave {
            return metadata.fail(io, reply_to, Status::Busy);
        }
        let command = Command::SetMember(Member { state: MemberState::Leaving, ..member });
        let _ = metadata.propose(io, command);
        return metadata.fail(io, reply_to, Status::Busy);
    }
    if is_needed || is_vote_moving(io, metadata, node) {
        return metadata.fail(io, reply_to, Status::Busy);
    }
    metadata.propose_for(io, reply_to, Command::MarkDead { node });
}

/// Whether the other voters need `node` for a quorum. If so, `node` must stay until the
/// configuration changes, or the cluster would stop permanently. Counts only voters that responded
/// recently, because the map still lists a node that has just died.
fn is_vote_needed(io: &Io, metadata: &MetadataStore, node: NodeId) -> bool {
    let Some(group) = &metadata.group else { return false };
    let has_answered = |voter: NodeId| {
        let last_contact = group.heard_at(voter).unwrap_or(io.now);
        group.caught_up(voter) && io.now.since(last_contact) <= VOTER_SILENCE_MAX
    };
    let has_quorum = |voters: &BTreeSet<NodeId>| {
        let stays =
            |voter: &&NodeId| **voter != node && io.map.is_live(**voter) && has_answered(**voter);
        voters.is_empty() || 2 * voters.iter().filter(stays).count() > voters.len()
    };
    let configuration = group.configuration();
    configuration.is_voter(node)
        && !(has_quorum(&configuration.voters) && has_quorum(&configuration.outgoing))
}

/// Whether to wait for a standby to take over the node's vote. Without a standby, the node keeps
/// its vote (see `plan_configuration`). Also waits for pending membership and configuration
/// changes, because two voters leaving concurrently could each rely on the other's vote.
fn is_vote_moving(io: &Io, metadata: &MetadataStore, node: NodeId) -> bool {
    let Some(group) = &metadata.group else { return false };
    let configuration = group.configuration();
    let is_standby = |other: &Member| {
        other.state == MemberState::Live
            && group.caught_up(other.id)
            && !configuration.is_voter(other.id)
            && other.id != node
    };
    configuration.is_voter(node)
        && (group.is_changing()
            || metadata.is_member_changing()
            || io.map.members.iter().any(is_standby))
}

/// Checks whether the cluster has enough storage nodes and enough space without some members.
pub(crate) fn check_removable(
    metadata: &MetadataStore,
    is_removed: impl Fn(&Member) -> bool,
) -> Result<(), Status> {
    let current_map = metadata.namespace.map();
    let mut map = current_map.clone();
    map.members.retain(|member| !is_removed(member));
    let storage_nodes = map.storage_nodes().count();
    if storage_nodes < usize::from(map.replicas)
        && current_map.storage_nodes().count() > storage_nodes
    {
        return Err(Status::Degraded);
    }
    let usage = metadata.namespace.usage();
    let namespace = namespace_charge(&map, usage.namespace_bytes);
    let used =
        metadata.namespace.content_charge(&map) + namespace + metadata.namespace.reserved_charge();
    if used > capacity(&map) { Err(Status::NoSpace) } else { Ok(()) }
}

/// Whether other nodes still have to copy chunks from `node`. They may have space even in a full
/// cluster, because one node's worth of memory is reserved for repair. If they have no space,
/// `node` stays until space is freed or its drain times out.
fn is_data_moving(io: &Io, metadata: &MetadataStore, node: NodeId) -> bool {
    !io.has_injected_bug(InjectedBug::DrainLeavesEarly) && metadata.namespace.chunks_on(node) > 0
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{Address, ClusterId, Timestamp};

    use super::*;
    use crate::namespace::LogEntry;

    #[test]
    fn progress_extends_drain_timeout() {
        let second = |seconds| Time(0) + Duration::from_secs(seconds);
        let mut timeout = DrainTimeout::new(second(30));
        let mut until = |now, only_here| {
            timeout.on_counted(second(now), only_here);
            timeout.until
        };
        assert_eq!(until(1, Some(9)), second(30), "the first count is not progress");
        assert_eq!(until(20, Some(8)), second(50));
        assert_eq!(until(21, None), second(50));
        assert_eq!(until(40, Some(8)), second(50));
        assert_eq!(until(45, Some(9)), second(50), "a rising count is not progress");
        assert_eq!(until(49, Some(0)), second(79));
    }

    #[test]
    fn not_removable_without_space_for_namespace() {
        let mut metadata = MetadataStore::new(Time(0));
        let bytes = metadata.namespace.usage().namespace_bytes;
        let cluster = ClusterId(9);
        let awaited = Vec::new();
        let mut commands = vec![Command::CreateCluster { cluster, replicas: 2, awaited }];
        commands.extend((1..=5).map(|id| {
            Command::SetMember(Member {
                id: NodeId(id),
                address: Address::Tcp { host: "n".into(), port: id as u16 },
                // Less than the namespace, of which every node keeps a copy.
                memory: bytes / 4 * 3,
                zone: String::new(),
                state: MemberState::Live,
            })
        }));
        for (index, command) in (1..).zip(commands) {
            let entry = LogEntry { time: Timestamp::default(), command, ..LogEntry::empty() };
            metadata.namespace.apply(index, &entry).unwrap();
        }
        let is_first = |member: &Member| member.id == NodeId(1);
        assert_eq!(check_removable(&metadata, is_first), Err(Status::NoSpace));
    }
}
