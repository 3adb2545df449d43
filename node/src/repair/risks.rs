//! Identifies at-risk chunks, for `dfs status` and `/readyz`.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::types::NodeId;

use crate::namespace::PlacedChunk;

/// Counts of at-risk chunks. A chunk is `unavailable` if all its holders are down but one may
/// return, `blocked` if no node has space for its missing replica, `colocated` if all its
/// replicas are on one host, and `spreading` if repair is about to give it a second zone. It is
/// `endangered` if only draining nodes have it, and `stranded` if it is also blocked.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Risks {
    pub unavailable: u64,
    pub blocked: u64,
    pub colocated: u64,
    pub spreading: u64,
    pub endangered: u64,
    pub stranded: u64,
}

/// Maps each member that shares a host to the first member on that host. Empty for a single-host
/// cluster, where replicas cannot be separated.
#[derive(Debug, Default)]
pub(super) struct SharedHosts(BTreeMap<NodeId, NodeId>);

impl SharedHosts {
    pub fn of(map: &ClusterMap) -> Self {
        let mut hosts = BTreeMap::<String, Vec<NodeId>>::new();
        for member in map.members.iter().filter(|member| member.state != MemberState::Dead) {
            hosts.entry(member.host()).or_default().push(member.id);
        }
        let shared = hosts.values().filter(|nodes| nodes.len() > 1 && hosts.len() > 1);
        SharedHosts(shared.flat_map(|nodes| nodes.iter().map(|&node| (node, nodes[0]))).collect())
    }

    /// Whether the chunk has and needs several replicas, and all are on one host. Dead and draining
    /// holders do not count.
    pub fn is_colocated(&self, map: &ClusterMap, chunk: &PlacedChunk) -> bool {
        if self.0.is_empty() || chunk.replicas.wanted(map) < 2 {
            return false;
        }
        let stays = |holder: &&NodeId| map.member(**holder).is_some_and(Member::takes_chunks);
        let mut hosts = chunk.holders.iter().filter(stays).map(|holder| self.0.get(holder));
        let first = hosts.next().flatten();
        first.is_some() && hosts.next() == Some(first) && hosts.all(|host| host == first)
    }
}

/// Whether all holders are declared dead, but at least one may rejoin with its data. `gone` lists
/// the members that will never rejoin.
pub(super) fn is_unavailable(
    map: &ClusterMap,
    gone: &BTreeSet<NodeId>,
    holders: &[NodeId],
) -> bool {
    !holders.iter().any(|holder| map.is_live(*holder))
        && holders.iter().any(|holder| map.member(*holder).is_some() && !gone.contains(holder))
}
