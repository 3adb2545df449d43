//! Commands that change the cluster map: cluster creation, membership, voters and protocol level.

use std::collections::BTreeSet;

use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::cluster::placement;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ClusterId, Epoch, NodeId, SessionId};
use dfs_proto::wire::namespace::{OpReply, Space};

use super::session::Ending;
use crate::namespace::command::{Effect, Raise};
use crate::namespace::state::Namespace;

/// Chunks are assigned to nodes by placement group, so switching to more groups moves data. To
/// bound the amount, the cluster switches only while it is at most 1/16 full.
const REGROUP_CAPACITY_DIVISOR: u64 = 16;
/// Maximum number of retired members (dead, and no longer expected back) kept in the cluster map.
/// The leader keeps dialing their addresses. This lets a node that restarts with `--bootstrap` find
/// the existing cluster, and lets a node that was only partitioned rejoin with its vote and its
/// chunks.
pub(in crate::namespace) const RETIRED_MAX: usize = 16;

impl Namespace {
    /// Creates the cluster. It serves clients once nodes at all `awaited` addresses have joined.
    pub(in crate::namespace) fn create_cluster(
        &mut self,
        cluster: ClusterId,
        replicas: u8,
        awaited: &[Address],
    ) -> Result<OpReply, Status> {
        if self.header.map.cluster != ClusterId::default() {
            return Err(Status::Conflict);
        }
        if cluster == ClusterId::default()
            || awaited.len() > limits::NODES_MAX
            || !(1..=limits::HOLDERS_MAX).contains(&(replicas as usize))
        {
            return Err(Status::InvalidArgument);
        }
        (self.header.map.cluster, self.header.map.replicas) = (cluster, replicas);
        self.header.map.awaited = awaited.to_vec();
        self.header.map.awaited.sort_unstable();
        self.header.map.awaited.dedup();
        self.advance_epoch();
        Ok(OpReply::Done)
    }

    /// Recovers from quorum loss: turns the current namespace into a new cluster with `survivor` as
    /// its only member and voter.
    ///
    /// This is not a log entry, but it consumes a log index so that the states before and after
    /// never share an index. All sessions end because their clients belong to the old cluster, and
    /// their uncommitted uploads become garbage. Chunk records still list nodes of the old cluster
    /// until the nodes that have the data announce their replicas again.
    pub fn continue_as_new_cluster(&mut self, cluster: ClusterId, survivor: Member, epoch: Epoch) {
        assert!(epoch > self.header.map.epoch, "epochs only grow");
        let sessions: Vec<SessionId> = self.sessions().map(|(session, _)| session).collect();
        for session in sessions {
            self.end_session(session, Ending::ByLeader).expect("the session was just listed");
        }
        let members: Vec<NodeId> = self.header.map.members.iter().map(|member| member.id).collect();
        members.into_iter().for_each(|member| self.drop_member(member));
        if self.header.lineage.len() >= limits::LINEAGE_MAX {
            self.header.lineage.pop_front();
        }
        self.header.lineage.push_back(self.header.map.cluster);
        self.header.applied += 1;
        self.header.shutdown = None;
        let survivor = survivor.with_default_zone();
        let map = &mut self.header.map;
        (map.cluster, map.epoch, map.voters, map.members) =
            (cluster, epoch, vec![survivor.id], vec![survivor]);
        map.awaited.clear();
        map.metadata_nodes = map.voters.clone();
        self.update_capacity();
        // The pending effects were meant for a leader of the old cluster.
        self.effects.clear();
    }

    /// The clusters that this one was recovered from, oldest first.
    pub fn lineage(&self) -> impl Iterator<Item = ClusterId> {
        self.header.lineage.iter().copied()
    }

    /// Records the voters and the metadata nodes after a Raft configuration change. Must be called
    /// in log order with [`Namespace::apply`].
    pub fn set_voters(
        &mut self,
        index: u64,
        mut voters: Vec<NodeId>,
        metadata_nodes: BTreeSet<NodeId>,
    ) {
        assert!(index > self.header.applied, "the log is applied in order");
        self.header.applied = index;
        voters.sort_unstable();
        voters.dedup();
        let metadata_nodes = Vec::from_iter(metadata_nodes);
        if voters != self.header.map.voters || metadata_nodes != self.header.map.metadata_nodes {
            self.header.map.voters = voters;
            self.header.map.metadata_nodes = metadata_nodes;
            self.advance_epoch();
        }
    }

    /// The cluster's protocol level. It selects the encoding of the log and of Raft snapshots, and
    /// the rules for applying entries.
    pub fn level(&self) -> Level {
        self.header.map.level
    }

    /// Raises the protocol level. Errors: `Conflict` if the membership changed after the leader
    /// checked that all members support the level.
    pub(in crate::namespace) fn raise_level(&mut self, raise: &Raise) -> Result<OpReply, Status> {
        if raise.epoch != self.header.map.epoch || raise.level <= self.level() {
            return Err(Status::Conflict);
        }
        self.header.map.level = raise.level;
        self.advance_epoch();
        self.grow_placement_groups();
        Ok(OpReply::Done)
    }

    /// Switches to more placement groups if little data would move. Must directly follow an epoch
    /// change.
    fn grow_placement_groups(&mut self) {
        if placement::lacks_groups(&self.header.map) {
            let Space { used, capacity, .. } = self.space();
            self.header.map.has_many_groups = used <= capacity / REGROUP_CAPACITY_DIVISOR;
        }
    }

    /// Adds or updates a member, replacing any other member at the same address. If the cluster map
    /// is full, evicts a dead member.
    ///
    /// `admitted_at` is the protocol level at which the leader admitted the node. Errors: `Busy` if
    /// the level has since been raised, so that the leader checks again whether the node supports
    /// it.
    pub(in crate::namespace) fn set_member(
        &mut self,
        member: &Member,
        admitted_at: Level,
    ) -> Result<OpReply, Status> {
        check_member(member)?;
        if admitted_at < self.level() && !self.header.map.is_live(member.id) {
            return Err(Status::Busy);
        }
        if self.header.removed_nodes.contains(&member.id) {
            return Err(Status::Conflict);
        }
        // A node that was declared dead may rejoin: it still has its chunks and Raft state, and
        // will ask the leader which chunks to keep. A node that was draining resumes draining. A
        // node that has been replaced cannot rejoin.
        let old = self.header.map.member(member.id);
        let is_draining = old.is_some_and(|old| old.state == MemberState::Leaving)
            || self.header.died_while_leaving.contains(&member.id);
        let member = &Member {
            state: if is_draining { MemberState::Leaving } else { member.state },
            ..member.clone().with_default_zone()
        };
        if old == Some(member) {
            return Ok(OpReply::Done);
        }
        let replaced: Vec<NodeId> = self
            .header
            .map
            .members
            .iter()
            .filter(|other| other.address == member.address)
            .map(|m| m.id)
            .collect();
        let is_new = replaced.is_empty();
        for node in replaced.into_iter().filter(|&node| node != member.id) {
            self.drop_member(node);
        }
        if self.header.map.members.len() >= limits::NODES_MAX
            && self.header.map.member(member.id).is_none()
        {
            let dead = self
                .header
                .map
                .members
                .iter()
                .find(|other| other.state == MemberState::Dead)
                .map(|other| other.id);
            self.drop_member(dead.ok_or(Status::Busy)?);
        }
        let members = &mut self.header.map.members;
        match members.binary_search_by_key(&member.id, |other| other.id) {
            Ok(index) => members[index] = member.clone(),
            Err(index) => members.insert(index, member.clone()),
        }
        self.header.died_while_leaving.remove(&member.id);
        self.header.retired.retain(|node| *node != member.id);
        self.header.map.awaited.retain(|address| *address != member.address);
        self.advance_epoch();
        // Do not rebalance after a mere restart, when repair has more urgent work.
        if is_new {
            self.grow_placement_groups();
        }
        Ok(OpReply::Done)
    }

    /// Marks a member as dead. Chunk records continue to list it, because rewriting them all in one
    /// entry would stall the cluster. Readers skip dead holders.
    pub(in crate::namespace) fn mark_dead(&mut self, node: NodeId) -> Result<OpReply, Status> {
        let members = &mut self.header.map.members;
        let index = members
            .binary_search_by_key(&node, |member| member.id)
            .map_err(|_| Status::NotMember)?;
        if members[index].state != MemberState::Dead {
            if members[index].state == MemberState::Leaving {
                self.header.died_while_leaving.insert(node);
            }
            members[index].state = MemberState::Dead;
            let address = members[index].address.clone();
            self.await_again(address);
            self.advance_epoch();
        }
        Ok(OpReply::Done)
    }

    /// Makes a draining member live again. Errors: `Conflict` if it is not draining.
    pub(in crate::namespace) fn pause_drain(&mut self, node: NodeId) -> Result<OpReply, Status> {
        let mut members = self.header.map.members.iter_mut();
        let member = members.find(|one| one.id == node && one.state == MemberState::Leaving);
        member.ok_or(Status::Conflict)?.state = MemberState::Live;
        self.advance_epoch();
        Ok(OpReply::Done)
    }

    /// Retires a dead member. Errors: `Conflict` if it has rejoined.
    pub(in crate::namespace) fn retire(&mut self, node: NodeId) -> Result<OpReply, Status> {
        if self.map().is_live(node) {
            return Err(Status::Conflict);
        }
        if self.map().member(node).is_some() && !self.is_retired(node) {
            self.header.retired.push_back(node);
            if self.header.retired.len() > RETIRED_MAX {
                self.drop_member(self.header.retired[0]);
            }
            self.advance_epoch();
        }
        Ok(OpReply::Done)
    }

    pub(crate) fn is_retired(&self, node: NodeId) -> bool {
        self.header.retired.contains(&node)
    }

    /// Whether this node ID was recently removed from the cluster map.
    pub(crate) fn was_removed(&self, node: NodeId) -> bool {
        self.header.removed_nodes.contains(&node)
    }

    /// Whether this dead member finished draining, or was declared dead while draining.
    pub fn died_while_leaving(&self, node: NodeId) -> bool {
        self.header.died_while_leaving.contains(&node)
    }

    /// Whether a node has left or died, even if another one has replaced it.
    pub fn has_lost_members(&self) -> bool {
        let is_dead = |member: &Member| member.state == MemberState::Dead;
        !self.header.removed_nodes.is_empty() || self.header.map.members.iter().any(is_dead)
    }

    /// Called when the node at `address` leaves or dies. During cluster formation, this puts the
    /// address back on the list of awaited nodes.
    fn await_again(&mut self, address: Address) {
        let awaited = &mut self.header.map.awaited;
        if !awaited.is_empty()
            && awaited.len() < limits::NODES_MAX
            && let Err(index) = awaited.binary_search(&address)
        {
            awaited.insert(index, address);
        }
    }

    /// Removes a member permanently. Its ID is remembered so that a delayed message cannot add it
    /// again.
    fn drop_member(&mut self, node: NodeId) {
        self.header.map.members.retain(|member| member.id != node);
        self.header.died_while_leaving.remove(&node);
        self.header.retired.retain(|retired| *retired != node);
        if self.header.removed_nodes.len() >= limits::ENDED_IDS_MAX {
            self.header.removed_nodes.pop_front();
        }
        self.header.removed_nodes.push_back(node);
    }

    fn advance_epoch(&mut self) {
        self.header.map.epoch = Epoch(self.header.map.epoch.0 + 1);
        self.update_capacity();
        if self.effects.last() != Some(&Effect::MapChanged) {
            self.effects.push(Effect::MapChanged);
        }
    }
}

fn check_member(member: &Member) -> Result<(), Status> {
    if member.id == NodeId(0)
        || member.state == MemberState::Dead
        || member.zone.len() > limits::ZONE_BYTES_MAX
        || member.memory > limits::NODE_MEMORY_MAX
        || !member.address.is_well_formed()
    {
        return Err(Status::InvalidArgument);
    }
    Ok(())
}
