//! Identifies at-risk chunks that repair cannot fix without an operator, for `dfs status`.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::types::NodeId;

/// Counts of at-risk chunks. A chunk is `unavailable` if all its holders are down but one may
/// return, `blocked` if no node has space for its missing replica, and `colocated` if all its
/// replicas are on one host.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Risks {
    pub unavailable: u64,
    pub blocked: u64,
    pub colocated: u64,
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

    /// Whether there are several holders, all on one host.
    pub fn are_colocated(&self, holders: &[NodeId]) -> bool {
        let host = holders.get(1).and_then(|holder| self.0.get(holder));
        host.is_some() && holders.iter().all(|holder| self.0.get(holder) == host)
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
