//! Identifies at-risk chunks, for `dfs status` and `/readyz`.

use std::collections::BTreeSet;

use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::types::NodeId;

use crate::namespace::{PlacedChunk, count_replicas};

/// Counts of at-risk chunks. A chunk is `unavailable` if all its holders are down but one may
/// return, `blocked` if no node has space for its missing replica, `colocated` if all its
/// replicas are in one zone, and `spreading` if repair is about to give it a second zone. It is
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

/// Whether a chunk could have all its replicas in one failure domain although there are others.
pub(super) fn may_colocate(map: &ClusterMap) -> bool {
    let live = || map.members.iter().filter(|member| member.state != MemberState::Dead);
    let zones: BTreeSet<&str> = live().map(|member| member.zone.as_str()).collect();
    (2..live().count()).contains(&zones.len())
}

/// Whether the chunk has and needs several replicas, and all are in one failure domain. Dead and
/// draining holders do not count.
pub(super) fn is_colocated(map: &ClusterMap, chunk: &PlacedChunk) -> bool {
    chunk.sole_zone(map).is_some() && count_replicas(map, chunk.holders) > 1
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
