//! The cluster map: the members with their addresses, weights and states. It is replicated through
//! the Raft log and pushed to all nodes and clients. Its version number is called the epoch.
//!
//! Placement depends only on this map, so every process with the same epoch computes the same
//! placement targets for a chunk.
//!
//! Metadata nodes (the Raft voters and standby learners) replicate the namespace. All other members
//! are data nodes, which store only chunks. A node gets a new ID on every start, and each such run
//! is called an incarnation.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::limits;
use crate::types::{Address, ChunkHash, ClusterId, Epoch, NodeId};

/// How a status report begins to explain that listed nodes have yet to join.
pub(crate) const STILL_FORMING: &str = "the cluster is still forming";

/// Minimum memory budget of a node for the namespace.
pub const NAMESPACE_BYTES_MIN: u64 = 64 << 20;

/// Prefix of per-host default zones. `--zone` rejects spaces, so user-defined zones cannot collide
/// with them.
const HOST_ZONE_PREFIX: &str = "host ";

/// How many live successors in the ID ring are considered when choosing a member's monitor.
const MONITOR_DISTANCE_MAX: usize = 16;

/// The state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberState {
    /// Serves its chunks and accepts new ones.
    Live,
    /// Draining: serves its chunks but accepts no new ones.
    Leaving,
    /// Declared dead. The node can still return if no new incarnation has replaced it.
    Dead,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    /// Where clients and other nodes reach this node.
    pub address: Address,
    /// Bytes of RAM that the node contributes for chunks, which is also its placement weight. 0 for
    /// a vote-only node.
    pub memory: u64,
    /// Failure domain: nodes of one zone may fail together. See [`Member::with_default_zone`].
    pub zone: String,
    pub state: MemberState,
}

impl Member {
    /// Whether new chunks may be placed on this node.
    pub fn takes_chunks(&self) -> bool {
        self.state == MemberState::Live && self.memory > 0
    }

    /// Returns the canonical form of the node's host. Applying log entries depends on the result,
    /// so it must never change between releases.
    pub fn host(&self) -> String {
        let Address::Tcp { host, .. } = &self.address else { return "127.0.0.1".into() };
        let name = host.trim_end_matches('.').to_ascii_lowercase();
        let ip = name.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        if name == "localhost" || ip == Some(Ipv6Addr::LOCALHOST.into()) {
            return Ipv4Addr::LOCALHOST.to_string();
        }
        ip.map_or(name, |ip| ip.to_string())
    }

    /// Assigns a per-host zone if the member has none.
    pub fn with_default_zone(mut self) -> Member {
        if self.zone.is_empty() {
            // Hash the host name, since it may exceed the length limit for zones.
            let hash = ChunkHash::of(self.host().as_bytes());
            let key = u64::from_le_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes"));
            self.zone = format!("{HOST_ZONE_PREFIX}{key:016x}");
        }
        self
    }

    /// The zone that the node was started with; empty if none.
    pub fn given_zone(&self) -> &str {
        if self.zone.starts_with(HOST_ZONE_PREFIX) { "" } else { &self.zone }
    }

    /// The unit of the node's memory budgets for the namespace: a quarter of its contributed
    /// memory, with a minimum that keeps small test clusters usable. A vote-only node contributes
    /// no memory, and gets eight times the minimum.
    pub fn namespace_share(&self) -> u64 {
        match self.memory {
            0 => 8 * NAMESPACE_BYTES_MIN,
            memory => (memory / 4).max(NAMESPACE_BYTES_MIN),
        }
    }

    /// Whether this node can hold a namespace of the given size. The budget may be exceeded
    /// slightly, because locks and leases take memory that no client reserves. A vote-only node is
    /// assumed to have been sized by its operator.
    pub fn can_hold_namespace(&self, namespace_bytes: u64) -> bool {
        let share = self.namespace_share();
        self.memory == 0 || namespace_bytes <= share + share / 8
    }

    /// Whether this node is large enough to be preferred as a voter. `min_share` is the threshold
    /// from [`ClusterMap::preferred_voter_share`].
    pub fn is_preferred_voter(&self, min_share: u64) -> bool {
        self.memory == 0 || self.namespace_share() >= min_share
    }

    /// Whether `name` is this node's ID or its address, with or without the default port.
    pub fn is_named(&self, name: &str) -> bool {
        self.id.to_string() == name || name.parse().as_ref() == Ok(&self.address)
    }
}

/// Returns the target number of voters for a cluster size: one, three or five. An even number would
/// tolerate no more failures than the odd number below it.
pub fn voters_wanted(nodes: usize) -> usize {
    match nodes {
        limits::VOTERS_MAX.. => limits::VOTERS_MAX,
        limits::VOTERS.. => limits::VOTERS,
        _ => 1,
    }
}

/// Like [`voters_wanted`], for `eligible` nodes of which `large` are preferred voters. Smaller
/// nodes are used only to reach three voters, because the namespace must fit on a quorum.
pub fn voters_wanted_of(eligible: usize, large: usize) -> usize {
    voters_wanted(eligible).min(voters_wanted(large).max(limits::VOTERS))
}

/// The cluster map. Members are sorted by ID. A dead member stays listed until a new incarnation
/// takes its address, or until some time after its retirement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    pub cluster: ClusterId,
    pub epoch: Epoch,
    /// Default number of replicas per chunk.
    pub replicas: u8,
    pub members: Vec<Member>,
    /// The voters in the latest Raft configuration.
    pub voters: Vec<NodeId>,
    /// Sorted addresses from `--peers` that have not joined yet. While any remain, the cluster is
    /// still forming: it serves no clients, and only the bootstrap node votes. Once empty, the list
    /// stays empty.
    pub awaited: Vec<Address>,
    /// Protocol level of the log and of Raft snapshots. All members support it, and it never
    /// decreases.
    pub level: Level,
    /// The metadata nodes, including the voters. Empty means all members.
    pub metadata_nodes: Vec<NodeId>,
    /// Whether the cluster uses 65,536 placement groups (see [`crate::cluster::placement`]).
    /// Never cleared.
    pub has_many_groups: bool,
}

impl ClusterMap {
    /// Looks up a member by ID.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members
            .binary_search_by_key(&id, |member| member.id)
            .ok()
            .map(|index| &self.members[index])
    }

    /// Whether `id` is a member that has not been declared dead. Draining members count as live.
    pub fn is_live(&self, id: NodeId) -> bool {
        self.member(id).is_some_and(|member| member.state != MemberState::Dead)
    }

    /// Whether the member is a metadata node, that is, replicates the namespace.
    pub fn is_metadata_node(&self, id: NodeId) -> bool {
        self.metadata_nodes.is_empty() || self.metadata_nodes.contains(&id)
    }

    /// Returns the minimum [`Member::namespace_share`] of a preferred voter: half that of the
    /// third-largest node. Dead members are included, so that restarting a large node does not
    /// lower the threshold.
    pub fn preferred_voter_share(&self) -> u64 {
        let mut shares: Vec<u64> = self.members.iter().map(Member::namespace_share).collect();
        shares.sort_unstable();
        shares.iter().rev().take(limits::VOTERS).next_back().map_or(0, |share| share / 2)
    }

    /// Returns the target number of voters, assuming that the namespace fits on every live,
    /// non-draining member.
    pub fn voters_wanted(&self) -> usize {
        let min_share = self.preferred_voter_share();
        let active = || self.members.iter().filter(|member| member.state == MemberState::Live);
        let large = active().filter(|member| member.is_preferred_voter(min_share)).count();
        voters_wanted_of(active().count(), large).min(self.voters_max())
    }

    /// Returns the maximum number of voters, which is normally five.
    ///
    /// The maximum is three if three voters can survive the loss of any zone and five cannot. For
    /// example, if the zones have 1, 1 and 3 nodes and all five vote, losing the largest zone loses
    /// the quorum.
    pub fn voters_max(&self) -> usize {
        let min_share = self.preferred_voter_share();
        let mut zones = BTreeMap::<&str, usize>::new();
        for member in self.members.iter().filter(|member| member.state == MemberState::Live) {
            *zones.entry(&member.zone).or_default() +=
                usize::from(member.is_preferred_voter(min_share));
        }
        let seats = |per_zone| zones.values().map(|&nodes| nodes.min(per_zone)).sum::<usize>();
        let survives_zone_loss = |voters: usize| seats(voters / 2) >= voters;
        let prefers_three =
            survives_zone_loss(limits::VOTERS) && !survives_zone_loss(limits::VOTERS_MAX);
        if prefers_three { limits::VOTERS } else { limits::VOTERS_MAX }
    }

    /// Returns the member that probes `node` for slowness. With the members arranged in a ring by
    /// ID, this is the nearest live successor in another zone, so that probes cross the network.
    /// Falls back to the next live member.
    pub fn monitor_of(&self, node: NodeId) -> Option<NodeId> {
        let index = self.members.binary_search_by_key(&node, |member| member.id).ok()?;
        let ring = self.members[index + 1..].iter().chain(&self.members[..index]);
        let mut ring = ring.filter(|member| member.state != MemberState::Dead);
        let other_zone = ring
            .clone()
            .take(MONITOR_DISTANCE_MAX)
            .find(|member| member.zone != self.members[index].zone);
        Some(other_zone.or_else(|| ring.next())?.id)
    }

    /// Returns the members that `monitor` probes.
    pub fn monitored_by(&self, monitor: NodeId) -> impl Iterator<Item = NodeId> {
        let index = self.members.partition_point(|member| member.id < monitor);
        let mut distance = 0;
        let nearby = self.members[index..].iter().chain(&self.members[..index]).rev();
        let nearby = nearby.take_while(move |member| {
            distance += usize::from(member.state != MemberState::Dead);
            distance <= MONITOR_DISTANCE_MAX
        });
        nearby.map(|member| member.id).filter(move |&node| self.monitor_of(node) == Some(monitor))
    }

    /// Nodes on which new chunks may be placed.
    pub fn storage_nodes(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.takes_chunks())
    }

    /// Whether the cluster is still waiting for nodes listed in `--peers`.
    pub fn is_forming(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Whether a node at `address` may join. During cluster formation, only listed nodes may.
    pub fn admits(&self, address: &Address) -> bool {
        !self.is_forming()
            || self.awaited.contains(address)
            || self.members.iter().any(|member| member.address == *address)
    }

    /// Returns `replicas`, capped at the number of storage nodes. This many nodes must acknowledge
    /// an upload before a commit may reference it.
    pub fn replicas_needed(&self) -> usize {
        self.storage_nodes().take(self.replicas.into()).count()
    }

    /// Returns a one-sentence explanation if the cluster tolerates fewer failures than it should.
    pub fn why_degraded(&self) -> Option<String> {
        if self.is_forming() {
            let missing =
                self.awaited.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            return Some(format!("{STILL_FORMING} and is waiting for {missing}"));
        }
        let storage_count = self.storage_nodes().count();
        let live_nodes =
            self.members.iter().filter(|member| member.state != MemberState::Dead).count();
        let live_voters = self.voters.iter().filter(|&&voter| self.is_live(voter)).count();
        // Advise starting enough nodes to tolerate one failure.
        let advice = |missing: usize| {
            let missing = missing.max(limits::VOTERS.saturating_sub(live_nodes)).max(1);
            format!("start {missing} more {}", if missing == 1 { "node" } else { "nodes" })
        };
        let replicas = self.replicas as usize;
        if storage_count < replicas {
            let store = if storage_count == 1 {
                "1 node stores"
            } else {
                &format!("{storage_count} nodes store")
            };
            return Some(format!(
                "{store} data, but each chunk needs {replicas} replicas; {}",
                advice(replicas - storage_count)
            ));
        }
        // Surviving the loss of a voter takes more than a bare quorum.
        let voters = self.voters.len().max(limits::VOTERS);
        if live_voters <= voters / 2 + 1 && live_voters < voters {
            let live = if live_nodes == 1 {
                "1 node is up"
            } else {
                &format!("{live_nodes} nodes are up")
            };
            // Check whether the problem will resolve itself: the leader promotes a node if there
            // are too few voters or one is dead. A small node can be promoted only if the namespace
            // fits on it, in which case it is already a metadata node.
            let min_share = self.preferred_voter_share();
            let may_vote = |one: &&Member| {
                self.is_live(one.id)
                    && (self.is_metadata_node(one.id) || one.is_preferred_voter(min_share))
            };
            let eligible = self.members.iter().filter(may_vote).count();
            let expected_voters = self.voters.len().max(voters_wanted(eligible)).min(eligible);
            let next = if expected_voters > live_voters {
                "more voters will be added in a moment"
            } else {
                &advice(0)
            };
            return Some(format!("{live}, and a single failure may stop the cluster; {next}"));
        }
        None
    }

    /// Validates the ordering and size limits of a map received from a peer.
    pub fn is_well_formed(&self) -> bool {
        self.members.len() <= limits::NODES_MAX
            && self.voters.len() <= limits::NODES_MAX
            && self.awaited.len() <= limits::NODES_MAX
            && self.metadata_nodes.len() <= limits::NODES_MAX
            && self.members.windows(2).all(|pair| pair[0].id < pair[1].id)
            && self.members.iter().all(|member| member.memory <= limits::NODE_MEMORY_MAX)
            && (1..=limits::HOLDERS_MAX as u8).contains(&self.replicas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A map of `nodes` nodes, the first `voters` of which vote.
    fn map(replicas: u8, nodes: u64, voters: u64) -> ClusterMap {
        let member = |id| Member {
            id: NodeId(id),
            address: Address::Tcp { host: "n".into(), port: id as u16 },
            memory: 1 << 20,
            zone: String::new(),
            state: MemberState::Live,
        };
        let members = (1..=nodes).map(member).collect();
        ClusterMap {
            replicas,
            members,
            voters: (1..=voters).map(NodeId).collect(),
            ..ClusterMap::default()
        }
    }

    #[test]
    fn spellings_of_one_host_share_a_zone() {
        let zone = |address: &str| {
            let member = map(2, 1, 1).members.remove(0);
            Member { address: address.parse().unwrap(), ..member }.with_default_zone().zone
        };
        let hosts = [
            &["a.example:1", "A.Example.:2"][..],
            &["10.0.0.1:1", "[::ffff:10.0.0.1]:2"],
            &["[fd00::a]:1", "[FD00:0::000A]:2"],
            &["127.0.0.1:1", "localhost:2", "[::1]:3", "unix:/run/dfs"],
            &["127.0.0.2:1"],
        ];
        for (one, other) in hosts.iter().flat_map(|one| hosts.map(|other| (one, other))) {
            for address in *one {
                assert_eq!(zone(address) == zone(other[0]), *one == other);
            }
        }
    }

    #[test]
    fn each_member_has_one_monitor() {
        let around = [MONITOR_DISTANCE_MAX - 1, MONITOR_DISTANCE_MAX, MONITOR_DISTANCE_MAX + 1];
        for zone_size in [1, 2, 60].into_iter().chain(around) {
            let mut map = map(2, 60, 3);
            for (index, member) in map.members.iter_mut().enumerate() {
                member.zone = (index / zone_size).to_string();
            }
            let ids = || map.members.iter().map(|member| member.id);
            let mut monitored: Vec<NodeId> = ids().flat_map(|id| map.monitored_by(id)).collect();
            monitored.sort();
            assert!(ids().eq(monitored), "with {zone_size} nodes per zone");
        }
    }

    #[test]
    fn replica_count_is_capped_by_nodes() {
        for (replicas, nodes, needed) in
            [(1, 0, 0), (1, 3, 1), (2, 1, 1), (2, 3, 2), (3, 2, 2), (3, 4, 3), (8, 9, 8)]
        {
            assert_eq!(
                map(replicas, nodes, 3).replicas_needed(),
                needed,
                "{replicas} copies, {nodes} nodes"
            );
        }
    }

    #[test]
    fn degraded_without_a_spare_voter() {
        let health = |nodes: u64, voters: u64, dead: &[usize]| {
            let mut map = map(1, nodes, voters);
            dead.iter().for_each(|&at| map.members[at].state = MemberState::Dead);
            map.why_degraded().map(|text| text.split(',').next().unwrap_or_default().to_string())
        };
        assert_eq!(health(3, 3, &[]), None);
        assert_eq!(health(3, 3, &[0]).unwrap(), "2 nodes are up");
        assert_eq!(health(1, 1, &[]).unwrap(), "1 node is up");
        assert_eq!(health(5, 3, &[]), None, "two more voters are about to be added");
        assert_eq!(health(5, 5, &[4]), None);
        assert_eq!(health(5, 5, &[3, 4]).unwrap(), "3 nodes are up");
        assert_eq!(health(5, 3, &[3, 4]), None, "the dead nodes are not voters");
    }

    #[test]
    fn advises_waiting_only_if_promotion_is_possible() {
        let waits = |map: &ClusterMap| map.why_degraded().unwrap().ends_with("in a moment");
        let two = map(2, 2, 1);
        assert!(two.why_degraded().unwrap().ends_with("start 1 more node"));
        assert!(waits(&map(2, 3, 1)));
        let mut six = map(2, 6, 5);
        six.members[..2].iter_mut().for_each(|member| member.state = MemberState::Dead);
        assert!(waits(&six), "the sixth node replaces a dead voter");
    }

    /// Small nodes must not become preferred voters while a large node restarts.
    #[test]
    fn small_nodes_are_not_voter_candidates() {
        let mut map = map(2, 20, 3);
        map.metadata_nodes = map.voters.clone();
        let memory = |id: NodeId| if id.0 <= 3 { 256 << 30 } else { 8 << 30 };
        map.members.iter_mut().for_each(|member| member.memory = memory(member.id));
        let large = |map: &ClusterMap| {
            let min_share = map.preferred_voter_share();
            map.members.iter().filter(|member| member.is_preferred_voter(min_share)).count()
        };
        assert_eq!((large(&map), map.voters_wanted(), map.why_degraded()), (3, 3, None));
        for state in [MemberState::Leaving, MemberState::Dead] {
            map.members[2].state = state;
            assert_eq!((large(&map), map.voters_wanted()), (3, 3));
        }
        assert!(map.why_degraded().unwrap().ends_with("start 1 more node"));
        map.members[19].memory = 0;
        assert_eq!(large(&map), 4, "a vote-only node is a preferred voter");
    }

    #[test]
    fn degraded_with_fewer_nodes_than_replicas() {
        assert_eq!(map(1, 3, 3).why_degraded(), None);
        assert_eq!(map(3, 3, 3).why_degraded(), None);
        assert!(map(3, 2, 1).why_degraded().unwrap().starts_with("2 nodes store data"));
        let mut three = map(3, 4, 3);
        three.members[3].memory = 0;
        assert_eq!(three.why_degraded(), None);
        three.members[2].state = MemberState::Dead;
        assert!(three.why_degraded().unwrap().starts_with("2 nodes store data"));
    }
}
