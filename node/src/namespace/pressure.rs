//! Records which metadata nodes exceed their memory budget, and limits metadata accordingly.
//!
//! Space is checked for the whole cluster, but placement ignores that only a few nodes hold the
//! metadata. Such a node can refuse chunks but not log entries, so it must move chunks away as the
//! metadata grows (see [`crate::repair`]). It publishes its [`MemoryPressure`] through the log,
//! because that changes which replicas are recorded and which operations are refused.

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_proto::wire::membership::MemoryPressure;
use dfs_proto::wire::namespace::OpReply;

use super::state::Namespace;

impl Namespace {
    pub(super) fn set_pressure(
        &mut self,
        node: NodeId,
        pressure: MemoryPressure,
    ) -> Result<OpReply, Status> {
        let (map, nodes) = (&self.header.map, &mut self.header.pressure);
        nodes.insert(node, pressure);
        nodes.retain(|node, it| *it != MemoryPressure::None && map.member(*node).is_some());
        Ok(OpReply::Done)
    }

    /// The pressure that the node has reported, if it still counts.
    pub(crate) fn pressure_on(&self, node: NodeId) -> MemoryPressure {
        let reported = self.header.pressure.get(&node).copied();
        reported.filter(|_| can_be_under_pressure(self.map(), node)).unwrap_or_default()
    }

    /// The highest pressure on any node.
    pub(crate) fn pressure(&self) -> MemoryPressure {
        let nodes = self.header.pressure.keys();
        nodes.map(|&node| self.pressure_on(node)).max().unwrap_or_default()
    }

    /// The size beyond which metadata cannot grow now.
    pub(crate) fn metadata_limit(&self) -> u64 {
        self.limit_under(MemoryPressure::Critical)
    }

    /// The limit that users see. It ignores pressure that only makes operations wait.
    pub(crate) fn reported_metadata_limit(&self) -> u64 {
        self.limit_under(MemoryPressure::Stuck)
    }

    fn limit_under(&self, threshold: MemoryPressure) -> u64 {
        let limit = if self.is_restoring() {
            self.change_limit()
        } else {
            self.limits().namespace_bytes_max
        };
        if self.pressure() < threshold { limit } else { limit.min(self.usage().namespace_bytes) }
    }
}

/// Whether the node stores both metadata and chunks, and is staying.
pub(crate) fn can_be_under_pressure(map: &ClusterMap, node: NodeId) -> bool {
    map.is_metadata_node(node) && map.member(node).is_some_and(|member| member.takes_chunks())
}
