//! The leader's view of the other members: heartbeats, load reports and failure detection.
//!
//! Repair should start soon after a failure, but a false alarm copies data needlessly. A node is
//! declared dead after two seconds of silence, and only by a leader that is in contact with a
//! quorum. A new leader gives its predecessor 1.5 s to respond. Calls that need a dead node wait
//! for these two seconds.
//!
//! A node that was merely unreachable has lost no state, so it rejoins under the same node ID. It
//! keeps voting meanwhile, because the others may need it for a quorum.
//!
//! This state is not replicated. The leader proposes the resulting membership and voter changes to
//! the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::cluster::map::{Member, MemberState, NAMESPACE_BYTES_MIN};
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ChunkHash, Epoch, NodeId, Term};
use dfs_proto::wire::message::{
    Checkpoint, MembershipInfo, MetadataDirective, MetadataReport, NodeRole, Request, ScrubStats,
};

use super::departures::Departures;
use super::voters::{MemberStatus, TargetSize, plan_configuration};
use crate::namespace::Command;
use crate::node::data::repair::free_bytes;
use crate::node::data::storage::Storage;
use crate::node::io::{Io, Purpose};
use crate::node::leader::clients::evictions::ChunkMemory;
use crate::node::membership::probes::VERDICT_VALID_FOR;
use crate::node::replication::clock::WallClock;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;
use crate::raft::RaftGroup;

/// A heartbeat times out after this long, and the next one is sent.
const PING_TIMEOUT: Duration = Duration::from_millis(600);

/// For this long after declaring a member dead, the leader assumes that the member may return, as
/// after a network outage.
const RETURNS_WITHIN: Duration = Duration::from_secs(60);

/// Maximum number of concurrent address checks for joining nodes.
const ADDRESS_CHECKS_MAX: usize = 64;

/// The status that a node reports in every heartbeat response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// Bytes of the chunks that the node stores.
    pub stored: u64,
    /// Number of these chunks.
    pub chunks: u64,
    /// Resident memory of its process, in bytes.
    pub resident: u64,
    /// Free bytes for chunks; `None` until the node has reported them.
    pub free_bytes: Option<u64>,
    pub scrubbed: ScrubStats,
    pub metadata_report: MetadataReport,
    /// Its machine's wall clock, if reported.
    pub wall: Option<WallClock>,
    /// Whether the node has discarded its Raft log, and can rejoin the Raft group only under a new
    /// ID.
    pub has_left_group: bool,
}

/// The heartbeat state of one member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contact {
    /// When the last message from the member arrived. Until the first message, this holds the time
    /// at which this node began to lead, so that each member has time to answer a new leader.
    last_contact: Time,
    /// Send time of the last acknowledged heartbeat, when the member was certainly alive. `None`
    /// until it responds to this leader.
    pub alive_at: Option<Time>,
    pub load: Load,
    /// When the next heartbeat is due.
    ping_at: Time,
    /// Whether a heartbeat is unanswered.
    is_pinging: bool,
    /// Extra delay before the next heartbeat; see `HEARTBEAT_LATE_DATA_NODE`. The failure timeout
    /// is extended by the same amount.
    extra_delay: Duration,
}

/// The leader's state for all other members.
#[derive(Default)]
pub(crate) struct Members {
    contacts: BTreeMap<NodeId, Contact>,
    /// The previous leader and the time of its last message, so that its silence before this term
    /// counts too.
    predecessor: Option<(NodeId, Time)>,
    /// Members known to be dead, because another incarnation (a node with a different ID) responded
    /// at their address.
    proven_dead: BTreeSet<NodeId>,
    /// When this leader first saw that a member had been declared dead.
    dead_since: BTreeMap<NodeId, Time>,
    /// The members that probes have shown to be slow, and when that was last reported.
    slow: BTreeMap<NodeId, Time>,
    /// Joining nodes whose advertised address the leader is verifying by connecting to it.
    address_checks: BTreeSet<NodeId>,
    /// The last node that could not join because of its release, until it has been upgraded.
    pub too_old: Option<Address>,
    /// The live members that are designated data nodes.
    data_nodes: BTreeSet<NodeId>,
    /// Members whose namespace has diverged from the majority's, with the checkpoint that shows it.
    pub diverged: BTreeMap<NodeId, Checkpoint>,
    /// The current map epoch, and when this leader first saw it.
    pub unchanged_since: (Epoch, Time),
}

/// The inputs for deciding whether a member has enough memory to be a metadata node.
struct NamespaceSize {
    /// The namespace's current and maximum size, in bytes.
    bytes: u64,
    bytes_max: u64,
    /// Whether there are fewer than three live, non-draining metadata nodes.
    is_scarce: bool,
}

impl NamespaceSize {
    /// Whether the namespace fits on `member`. `has_log` means that the member is already a
    /// metadata node. Any other member also needs enough `free` memory to fetch the namespace, and
    /// the result is `None` while that amount is unknown.
    ///
    /// A member's *share* is the part of its memory that is budgeted for the namespace. The share
    /// is large enough in these cases:
    ///
    /// - It covers the namespace's size limit. This applies even if writes to existing files have
    ///   pushed the namespace beyond the limit.
    /// - It covers the current size, and either the member is already a metadata node or metadata
    ///   nodes are scarce.
    /// - It covers twice the current size. The margin keeps members from flapping between roles.
    ///
    /// The share has a fixed minimum, which may exceed a very small member's memory. In the last
    /// two cases the share is therefore capped at three quarters of the memory. The cap does not
    /// apply while metadata nodes are scarce.
    fn fits(&self, member: &Member, has_log: bool, free: Option<u64>) -> Option<bool> {
        // Tolerate the small memory differences between machines of the same model.
        let with_tolerance = |bytes: u64| bytes + bytes / 8;
        let share = share_of(member);
        let usable = member.memory / 4 * 3;
        let fits_share = if has_log || self.is_scarce {
            with_tolerance(share) >= self.bytes && (self.is_scarce || usable >= self.bytes)
        } else {
            share.min(usable) / 2 >= self.bytes
        };
        if member.memory > 0 && with_tolerance(share) < self.bytes_max && !fits_share {
            return Some(false);
        }
        if member.memory == 0 || has_log || self.bytes <= NAMESPACE_BYTES_MIN {
            return Some(true);
        }
        free.map(|free| with_tolerance(free) >= self.bytes)
    }
}

/// The voter to which a small or slow leader should transfer leadership. Excludes draining and
/// halted voters, which would only pass leadership on.
fn better_leader(
    me: NodeId,
    voters: &BTreeSet<NodeId>,
    members: &[MemberStatus],
) -> Option<NodeId> {
    if members.iter().any(|peer| peer.node == me && peer.large && !peer.slow) {
        return None;
    }
    let leads_well = |peer: &&MemberStatus| {
        peer.large && peer.caught_up && !(peer.leaving || peer.halted || peer.slow)
    };
    let mut voting = members.iter().filter(|peer| voters.contains(&peer.node));
    voting.find(leads_well).map(|peer| peer.node)
}

/// A hash that breaks ties when choosing metadata nodes. Ordering by ID or address would be worse,
/// because consecutive nodes are often in the same rack.
fn tiebreak_of(member: &Member) -> u64 {
    let hash = ChunkHash::of(member.address.to_string().as_bytes());
    u64::from_le_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes"))
}

/// Observations.
impl Members {
    pub(crate) fn new(predecessor: Option<(NodeId, Time)>) -> Self {
        Members { predecessor, ..Members::default() }
    }

    /// The wall clocks of all responding members.
    pub(crate) fn wall_clocks(&self) -> impl Iterator<Item = WallClock> {
        let answering = self.contacts.values().filter(|contact| contact.alive_at.is_some());
        answering.filter_map(|contact| contact.load.wall)
    }

    pub(crate) fn contact(&self, node: NodeId) -> Option<&Contact> {
        self.contacts.get(&node)
    }

    /// Called for every message from the node, because any message shows that it is alive.
    pub(crate) fn on_message(&mut self, now: Time, node: NodeId) {
        if let Some(contact) = self.contacts.get_mut(&node) {
            contact.last_contact = now;
        }
    }

    /// Called when the node has answered the heartbeat that was sent at `sent`.
    pub(crate) fn on_pong(&mut self, now: Time, sent: Time, node: NodeId, load: Load) {
        if let Some(contact) = self.contacts.get_mut(&node) {
            (contact.last_contact, contact.load, contact.is_pinging) = (now, load, false);
            contact.alive_at = Some(sent);
        }
    }

    pub(crate) fn on_ping_failed(&mut self, node: NodeId) {
        if let Some(contact) = self.contacts.get_mut(&node) {
            contact.is_pinging = false;
        }
    }

    /// Called when another incarnation responds at the node's address, which proves that the node
    /// is dead. Returns whether that is new information.
    pub(crate) fn on_proof_of_death(&mut self, node: NodeId) -> bool {
        self.proven_dead.insert(node)
    }

    /// Called when the node itself responds at its address. If a different node responded there
    /// earlier, the host name temporarily resolved to the wrong machine.
    pub(crate) fn on_proof_of_life(&mut self, node: NodeId) {
        self.proven_dead.remove(&node);
    }

    /// Whether another incarnation has answered at the node's address.
    pub(crate) fn is_proven_dead(&self, node: NodeId) -> bool {
        self.proven_dead.contains(&node)
    }

    /// Called when probes have shown that the node is slow.
    pub(crate) fn on_slow(&mut self, io: &Io, node: NodeId) {
        if io.map.is_live(node) && self.slow.insert(node, io.now).is_none() {
            tracing::warn!(%node, "a node transfers data slowly or not at all");
        }
    }

    pub(crate) fn slow_nodes(&self, io: &Io) -> impl Iterator<Item = NodeId> {
        self.slow.keys().copied().filter(|node| io.map.is_live(*node))
    }

    /// Registers an address check. Returns false if a check is already running for this node, or if
    /// too many checks are running.
    pub(crate) fn begin_address_check(&mut self, node: NodeId) -> bool {
        self.address_checks.len() < ADDRESS_CHECKS_MAX && self.address_checks.insert(node)
    }

    pub(crate) fn end_address_check(&mut self, node: NodeId) {
        self.address_checks.remove(&node);
    }

    /// Called after this process was paused. The other nodes only seemed silent, so all timeouts
    /// start again.
    pub(crate) fn restart_timeouts(&mut self, now: Time) {
        for contact in self.contacts.values_mut() {
            contact.last_contact = now;
        }
        self.predecessor = None;
        for since in self.dead_since.values_mut() {
            *since = now;
        }
    }

    /// The latest namespace report of each responsive member that matches `wanted`, or `None` if it
    /// has not replied to this leader yet. Uses heartbeats instead of the cluster map, which cannot
    /// change during a halt.
    pub(crate) fn namespace_reports(
        &self,
        now: Time,
        wanted: impl Fn(NodeId) -> bool,
    ) -> BTreeMap<NodeId, Option<MetadataReport>> {
        let live = self.contacts.iter().filter(|(node, contact)| {
            wanted(**node) && now.since(contact.last_contact) < limits::NODE_DEAD_AFTER
        });
        let report = |contact: &Contact| contact.alive_at.map(|_| contact.load.metadata_report);
        live.map(|(&node, contact)| (node, report(contact))).collect()
    }

    /// Whether a member was declared dead so recently that it may return with its state intact.
    pub(crate) fn may_return(&self, now: Time) -> bool {
        self.dead_since.values().any(|since| now.since(*since) < RETURNS_WITHIN)
    }

    /// Bytes of chunks on a node, as far as the leader knows.
    pub(crate) fn stored_on(&self, io: &Io, storage: &Storage, node: NodeId) -> u64 {
        if node == io.id {
            return storage.chunks.usage().stored;
        }
        self.contact(node).map_or(0, |contact| contact.load.stored)
    }

    /// How full the nodes are, including uploads that are not committed.
    pub(crate) fn chunk_memory(
        &self,
        io: &Io,
        metadata: &MetadataStore,
        storage: &Storage,
    ) -> ChunkMemory {
        let namespace = &metadata.namespace;
        let memory: u64 = namespace.nominal_map().storage_nodes().map(|member| member.memory).sum();
        let nodes = io.map.storage_nodes();
        let stored: u64 = nodes.map(|member| self.stored_on(io, storage, member.id)).sum();
        let low = self.low_on_space(io, metadata, storage);
        let with_room = io.map.storage_nodes().filter(|member| !low.contains(&(member.id, 0)));
        if !low.is_empty() && with_room.count() < io.map.replicas_needed() {
            ChunkMemory::Exhausted
        } else if stored > memory / 10 * 9 {
            ChunkMemory::NearlyFull
        } else {
            ChunkMemory::Ample
        }
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.contacts.len() <= limits::NODES_MAX);
    }
}

/// Decisions.
impl Members {
    /// Called periodically. Sends heartbeats, and declares members dead that have been silent for
    /// too long.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        storage: &mut Storage,
        term: Term,
    ) {
        self.slow.retain(|_, reported| io.now.since(*reported) < VERDICT_VALID_FOR);
        let (to_ping, dead) = self.check_silence(io, metadata, storage.repair.is_complete());
        let low_on_space = self.low_on_space(io, metadata, storage);
        storage.repair.low_on_space = low_on_space.iter().copied().collect();
        for node in to_ping {
            let epoch = io.map.epoch;
            let sent = io.now;
            let low_on_space = low_on_space.clone();
            let wrong = self.diverged.get(&node).copied().unwrap_or_default();
            let directive = MetadataDirective { skipped: metadata.checkpoints.skipped, wrong };
            let membership = self.membership_info(io, metadata, storage, node);
            let request = Request::Ping { term, epoch, sent, low_on_space, directive, membership };
            io.request(node, request, Purpose::Ping(node), PING_TIMEOUT);
        }
        // Declare members dead only while in contact with a quorum. A partitioned leader sees all
        // members as silent. If it proposed their deaths and later won an election with that log,
        // the entries would commit and drop all other members.
        if !metadata.group.as_ref().is_some_and(|group| group.is_followed(io.now)) {
            return;
        }
        for node in dead {
            tracing::warn!(%node, "declaring a node dead");
            metadata.propose_task(io, LeaderTask::MarkDead(node), Command::MarkDead { node });
        }
    }

    /// A member's role and replica counts, sent with its heartbeat.
    fn membership_info(
        &self,
        io: &Io,
        metadata: &MetadataStore,
        storage: &Storage,
        node: NodeId,
    ) -> MembershipInfo {
        // Recent proof suffices. After a failed leadership transfer, there is no lease to extend it
        // to the present.
        let recently = io.now - limits::HEARTBEAT_INTERVAL * 3 / 2;
        let role = match &metadata.group {
            // Assign no role without proof of leadership. A leader that is deposed, or has
            // unapplied entries, may have a stale Raft configuration.
            Some(group) if !group.can_read(io.now, recently) => NodeRole::Undecided,
            Some(group) if group.configuration().contains(node) => NodeRole::Metadata,
            Some(_) if self.data_nodes.contains(&node) => NodeRole::Data,
            _ => NodeRole::Undecided,
        };
        MembershipInfo {
            role,
            index: metadata.namespace.applied(),
            copies: metadata.namespace.chunks_on(node),
            only_there: storage.repair.only_on(node),
            is_whole: storage.repair.is_complete() && !metadata.namespace.saves().is_closed,
        }
    }

    /// Returns the members that are due a heartbeat, and the members that have timed out.
    fn check_silence(
        &mut self,
        io: &Io,
        metadata: &MetadataStore,
        is_fully_replicated: bool,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let now = io.now;
        let others = io.map.members.iter().filter(|member| member.id != io.id);
        let others: BTreeMap<NodeId, MemberState> =
            others.map(|member| (member.id, member.state)).collect();
        let is_live =
            |node: &NodeId| others.get(node).is_some_and(|state| *state != MemberState::Dead);
        self.contacts.retain(|node, _| is_live(node));
        self.proven_dead.retain(|node| others.contains_key(node));
        let mut to_ping = Vec::new();
        let mut dead = Vec::new();
        let next_heartbeat = metadata.group.as_ref().map_or(now, RaftGroup::next_heartbeat);
        for &node in others.keys().filter(|node| is_live(node)) {
            // Count only part of the predecessor's silence before this term: if it was briefly
            // partitioned, it needs time to respond to the new leader.
            let earliest = now - (limits::NODE_DEAD_AFTER - limits::PREDECESSOR_WAIT_MIN);
            let last_contact = self
                .predecessor
                .filter(|&(leader, _)| leader == node)
                .map_or(now, |(_, at)| at.max(earliest));
            let load = Load::default();
            let new = Contact {
                last_contact,
                alive_at: None,
                load,
                ping_at: now,
                is_pinging: false,
                extra_delay: Duration::ZERO,
            };
            let contact = self.contacts.entry(node).or_insert(new);
            if let Some(at) = metadata.group.as_ref().and_then(|group| group.heard_at(node)) {
                contact.last_contact = contact.last_contact.max(at);
            }
            if self.proven_dead.contains(&node)
                || now.since(contact.last_contact) >= limits::NODE_DEAD_AFTER + contact.extra_delay
            {
                dead.push(node);
            } else if !contact.is_pinging && now >= contact.ping_at {
                let skips_heartbeat = is_fully_replicated
                    && self.data_nodes.contains(&node)
                    && others[&node] == MemberState::Live;
                contact.extra_delay = limits::HEARTBEAT_INTERVAL * skips_heartbeat.into();
                // Align with Raft's heartbeat, so that both share a packet and a wakeup.
                contact.ping_at = next_heartbeat + contact.extra_delay;
                contact.is_pinging = true;
                to_ping.push(node);
            }
        }
        (to_ping, dead)
    }

    /// The members that may lack the space for another chunk, with their free bytes, as far as the
    /// leader knows.
    fn low_on_space(
        &self,
        io: &Io,
        metadata: &MetadataStore,
        storage: &Storage,
    ) -> Vec<(NodeId, u64)> {
        let free_on = |node: NodeId| {
            if node == io.id {
                Some(free_bytes(io, &storage.chunks, &metadata.namespace))
            } else {
                self.contact(node)?.load.free_bytes
            }
        };
        let live = io.map.members.iter().filter(|member| member.state == MemberState::Live);
        let low = live.filter_map(|member| {
            let enough = chunk_charge(limits::CHUNK_BYTES_MAX as u64)
                + member.memory / limits::REPAIR_MARGIN_SHARE;
            Some((member.id, free_on(member.id).filter(|&free| free < enough)?))
        });
        low.collect()
    }

    /// Called periodically. Proposes a Raft configuration change if one is needed. `formed_index`
    /// is the entry that completed cluster formation; members that lack this entry may not vote
    /// yet.
    pub(crate) fn propose_voters(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        storage: &Storage,
        departures: &Departures,
        formed_index: u64,
    ) {
        // Wait for pending membership changes. Otherwise the plan could rely on the vote of a
        // member that is about to be removed.
        if metadata.is_member_changing() {
            return;
        }
        let Some(group) = &mut metadata.group else { return };
        if group.is_changing()
            || io.map.epoch != metadata.namespace.map().epoch
            || !io.map.is_live(io.id)
        {
            return;
        }
        let current = group.configuration().clone();
        let in_group = io.map.members.iter().filter(|peer| current.contains(peer.id));
        let size = NamespaceSize {
            bytes: metadata.namespace.usage().namespace_bytes,
            bytes_max: metadata.namespace.limits().namespace_bytes_max,
            is_scarce: in_group.filter(|peer| peer.state == MemberState::Live).count()
                < limits::VOTERS,
        };
        let preferred_voter_share = io.map.preferred_voter_share();
        let mut members = Vec::new();
        for member in &io.map.members {
            let live = member.state != MemberState::Dead;
            if live {
                self.dead_since.remove(&member.id);
            }
            let dead_since = *self.dead_since.entry(member.id).or_insert(io.now);
            let awaited = !live
                && io.now.since(dead_since) < limits::VOTER_REPLACE_AFTER - limits::NODE_DEAD_AFTER;
            // Wait before replacing a silent voter, because it may come back with its log. There is
            // no need to wait if a new incarnation has responded at its address.
            let replaceable = !live && (self.proven_dead.contains(&member.id) || !awaited);
            let caught_up =
                live && group.caught_up(member.id) && group.has_entry(member.id, formed_index);
            // Members that have already left also count as leaving, so that they lose their votes.
            // If two of five voters kept their votes after leaving, one more failure would lose the
            // quorum.
            let leaving = member.state == MemberState::Leaving && !departures.is_stalled(member.id)
                || metadata.namespace.died_while_leaving(member.id);
            let answered =
                self.contacts.get(&member.id).filter(|contact| contact.alive_at.is_some());
            let free = answered.and_then(|contact| contact.load.free_bytes);
            let fits = size.fits(member, current.contains(member.id), free);
            let has_space = fits != Some(false);
            let has_chunks = metadata.namespace.chunks_on(member.id) > 0;
            members.push(MemberStatus {
                node: member.id,
                zone: &member.zone,
                live,
                leaving,
                waits_to_leave: live && !leaving && departures.is_signalled(member.id),
                caught_up,
                is_blank: !caught_up
                    && answered.is_some_and(|contact| contact.load.metadata_report.applied == 0),
                replaceable,
                awaited,
                has_space,
                is_space_unknown: fits.is_none(),
                large: has_space && member.is_preferred_voter(preferred_voter_share),
                halted: answered.is_none_or(|contact| contact.load.metadata_report.is_halted),
                // Until the member has responded to this leader, assume that it has discarded its
                // log.
                needs_new_id: (has_chunks || departures.is_signalled(member.id))
                    && answered.is_none_or(|contact| contact.load.has_left_group),
                has_sole_replicas: metadata.namespace.unreplicated_on(member.id) > 0,
                slow: self.slow.contains_key(&member.id),
                tiebreak: tiebreak_of(member),
            });
        }
        let is_dead = |node: &NodeId| {
            io.map.member(*node).is_some_and(|member| member.state == MemberState::Dead)
        };
        self.dead_since.retain(|node, _| is_dead(node));
        // During cluster formation, only the bootstrap node votes, so the cluster cannot outlive
        // it. If that node dies, the others can safely start over.
        let wanted = TargetSize {
            voters: if io.map.is_forming() { 1 } else { io.map.voters_max() },
            metadata_nodes: io.config.metadata_nodes,
            may_change_id: storage.repair.is_complete() && io.map.replicas_needed() > 1,
        };
        let (voters, learners) = plan_configuration(io.id, &current, &members, wanted);
        let decided = members.iter().filter(|status| status.live && !status.is_space_unknown);
        let decided = decided.map(|status| status.node);
        let has_log = |node: &NodeId| {
            current.contains(*node) || voters.contains(node) || learners.contains(node)
        };
        self.data_nodes = decided.filter(|node| !has_log(node)).collect();
        if voters == current.voters && learners == current.learners {
            if let Some(to) = better_leader(io.id, &voters, &members) {
                _ = group.transfer_leadership(io.now, to);
            }
            return;
        }
        if !metadata.tasks.begin(io.now, LeaderTask::ChangeVoters) {
            return;
        }
        match group.propose_voters(io.now, &voters, &learners) {
            Ok(()) => tracing::info!(?voters, ?learners, "changing the voters or learners"),
            Err(status) => tracing::debug!(%status, "could not change the voters or learners"),
        }
    }
}

/// A member's *share*: the memory that it budgets for the namespace. That is half of its memory,
/// because it can discard the namespace to make room for a Raft snapshot.
pub(super) fn share_of(member: &Member) -> u64 {
    member.namespace_share().max(member.memory / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_fit_has_hysteresis() {
        let gib = |tenths: u64| (tenths << 30) / 10;
        let fits = |memory: u64, bytes: u64, has_log: bool, free: Option<u64>| {
            let size = NamespaceSize { bytes: gib(bytes), bytes_max: 16 << 30, is_scarce: false };
            size.fits(&member(memory << 30), has_log, free.map(|free| free << 30))
        };
        let may_fetch = |bytes: u64, free: u64| fits(8, bytes, false, Some(free)).unwrap();
        assert!(may_fetch(19, 8) && !may_fetch(21, 8));
        assert!(!may_fetch(9, 0), "a node without free memory cannot fetch the namespace");
        assert_eq!(fits(8, 9, false, None), None, "free memory is unknown");
        assert_eq!(fits(8, 40, true, None), Some(true));
        assert_eq!(fits(8, 46, true, None), Some(false), "too large for an 8 GiB node");
        assert_eq!(
            fits(64, 150, false, Some(64)),
            Some(true),
            "a 64 GiB node's share covers the namespace's size limit"
        );
        assert_eq!(
            fits(0, 150, false, Some(0)),
            Some(true),
            "a vote-only node (memory 0) always qualifies"
        );
    }

    #[test]
    fn tiny_node_is_limited_by_its_memory() {
        let fits = |mib: u64, has_log: bool| {
            let size = NamespaceSize { bytes: mib << 20, bytes_max: 1 << 30, is_scarce: false };
            size.fits(&member(40 << 20), has_log, Some(40 << 20)).unwrap()
        };
        assert!(fits(30, true) && !fits(31, true) && fits(15, false) && !fits(16, false));
    }

    #[test]
    fn tolerates_small_memory_differences() {
        let memory = (64 << 30) - 4096;
        let free = Some(60 << 30);
        let mut size = NamespaceSize { bytes: 9 << 30, bytes_max: 16 << 30, is_scarce: false };
        assert_eq!(size.fits(&member(memory), false, free), Some(true));
        // Writes to existing files can grow the namespace to twice its limit.
        size.bytes = 31 << 30;
        assert_eq!(size.fits(&member(memory), true, None), Some(true));
    }

    #[test]
    fn small_node_qualifies_if_metadata_nodes_are_scarce() {
        let mut size = NamespaceSize { bytes: 3 << 30, bytes_max: 16 << 30, is_scarce: false };
        let fits =
            |size: &NamespaceSize, free: u64| size.fits(&member(8 << 30), false, Some(free << 30));
        assert_eq!(fits(&size, 8), Some(false));
        size.is_scarce = true;
        assert_eq!((fits(&size, 8), fits(&size, 1)), (Some(true), Some(false)));
    }

    #[test]
    fn small_or_slow_leader_transfers_leadership() {
        let large = |id| MemberStatus {
            node: NodeId(id),
            large: true,
            caught_up: true,
            ..MemberStatus::default()
        };
        let mut members: Vec<MemberStatus> = [1, 2, 3, 4].map(large).into();
        let voters = [1, 2, 3].map(NodeId).into();
        let next = |members: &[MemberStatus]| better_leader(NodeId(1), &voters, members);
        assert_eq!(next(&members), None);
        (members[0].slow, members[1].slow) = (true, true);
        assert_eq!(next(&members), Some(NodeId(3)));
        (members[0].slow, members[1].slow) = (false, false);
        members[0].large = false;
        assert_eq!(next(&members), Some(NodeId(2)));
        members[1].leaving = true;
        assert_eq!(next(&members), Some(NodeId(3)));
        members[2].halted = true;
        assert_eq!(next(&members), None);
    }

    fn member(memory: u64) -> Member {
        Member {
            id: NodeId(1),
            address: Address::Tcp { host: "n".into(), port: 1 },
            memory,
            zone: String::new(),
            state: MemberState::Live,
        }
    }
}
