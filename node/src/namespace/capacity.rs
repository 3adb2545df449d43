//! Computes the cluster's capacity, and keeps it stable across node restarts.
//!
//! The capacity normally excludes a *repair reserve*: free memory for re-replicating the chunks of
//! a failed node. A draining or dead member is *absent*, and is probably just restarting or
//! stalled. Until the member returns or is retired (no longer expected back), the cluster draws on
//! that reserve to keep the *nominal* capacity that it had with the member. Writes that clients
//! have already buffered therefore still fit. The *usable* capacity falls below the nominal one
//! only if the remaining nodes cannot physically hold that much.

use std::collections::VecDeque;

use dfs_proto::cluster::capacity::{NodeCapacities, capacity};
use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::types::NodeId;

/// Capacity derived from the cluster map. Cached, because most operations check for free space and
/// there may be a thousand nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    pub usable: u64,
    pub nominal: u64,
    /// The membership with all absent members counted as live.
    pub nominal_map: ClusterMap,
    /// Capacity of the live storage nodes, with a full repair reserve.
    with_reserve: u64,
    node_capacities: NodeCapacities,
}

impl Capacity {
    /// `previous`: the nominal capacity before the last change of the map.
    pub(crate) fn new(map: &ClusterMap, retired: &VecDeque<NodeId>, previous: u64) -> Capacity {
        let replicas = map.replicas;
        let mut members = map.members.clone();
        members.retain(|member| !retired.contains(&member.id));
        members.iter_mut().for_each(|member| member.state = MemberState::Live);
        let nominal_map = ClusterMap { replicas, members, ..ClusterMap::default() };
        let with_reserve = capacity(map);
        let node_capacities = NodeCapacities::of(map);
        // `nominal_map` counts both an absent member and any node that joined to replace it, which
        // would inflate the capacity. Cap it at the previous nominal capacity, unless the live
        // nodes alone provide more.
        let nominal = previous.min(capacity(&nominal_map)).max(with_reserve);
        let usable = nominal.min(node_capacities.physical_capacity(replicas, 0)).max(with_reserve);
        Capacity { usable, nominal, nominal_map, with_reserve, node_capacities }
    }

    /// The size of the repair reserve when the metadata occupies `bytes` bytes.
    pub(crate) fn repair_reserve(&self, bytes: u64) -> u64 {
        let physical = self.node_capacities.physical_capacity(self.nominal_map.replicas, bytes);
        physical.saturating_sub(self.usable.saturating_sub(self.namespace_charge(bytes)))
    }

    /// The usable capacity consumed by `bytes` of metadata.
    pub(crate) fn namespace_charge(&self, bytes: u64) -> u64 {
        let replicas = self.nominal_map.replicas;
        let charge = self.node_capacities.namespace_charge(replicas, bytes);
        if self.usable == self.with_reserve {
            return charge;
        }
        charge.max(
            self.usable.saturating_sub(self.node_capacities.physical_capacity(replicas, bytes)),
        )
    }
}
