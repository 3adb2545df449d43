//! Bounds how unevenly local replicas may fill the nodes.
//!
//! A node's *tolerance* is a sixth of its free memory. Writers stop keeping replicas on a node that
//! is fuller than the mean by more than that. If it is fuller than another by twice as much, its
//! local replicas move there. The tolerance vanishes as the cluster fills up, so the capacity and
//! the repair reserve are those of hashed placement.

use std::collections::BTreeMap;

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::types::NodeId;

use crate::namespace::{Namespace, PlacedChunk};

const TOLERATED_SHARE: f64 = 1.0 / 6.0;

/// Shares of a node's memory.
struct Fill {
    chunks: f64,
    tolerance: f64,
}

/// How full a node is after gaining `change` bytes.
fn fill_of(namespace: &Namespace, node: NodeId, change: f64) -> Fill {
    let memory = namespace.map().member(node).map_or(0, |member| member.memory).max(1) as f64;
    let chunks = (namespace.bytes_on(node) as f64 + change) / memory;
    let metadata =
        if namespace.map().is_metadata_node(node) { namespace.usage().namespace_bytes } else { 0 };
    let free = 1.0 - chunks - metadata as f64 / memory;
    Fill { chunks, tolerance: free.max(0.0) * TOLERATED_SHARE }
}

/// Those of `nodes` that are too full for further local replicas.
pub(crate) fn crowded_among(namespace: &Namespace, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
    let memory: f64 = namespace.map().storage_nodes().map(|member| member.memory as f64).sum();
    let mean = namespace.replica_bytes() as f64 / memory.max(1.0);
    nodes.retain(|node| {
        let fill = fill_of(namespace, *node, 0.0);
        fill.chunks >= mean + fill.tolerance
    });
    nodes
}

/// The bytes that each node gains or loses by the optional moves that one scan has planned.
/// Each scan starts with the same chunks, so it repeats the pending moves.
#[derive(Debug, Default)]
pub(crate) struct PlannedMoves(BTreeMap<NodeId, f64>);

impl PlannedMoves {
    /// Plans to move a local replica if the nodes are out of balance. Returns whether it did.
    pub(crate) fn try_local(
        &mut self,
        namespace: &Namespace,
        chunk: &PlacedChunk,
        from: NodeId,
        to: NodeId,
    ) -> bool {
        let is_uneven = |from: Fill, to: Fill| from.chunks > to.chunks + 2.0 * from.tolerance;
        self.add_if(namespace, chunk, [from, to], is_uneven)
    }

    /// Likewise, between two placement targets. This fills a new or restarted node.
    pub(crate) fn try_hashed(
        &mut self,
        namespace: &Namespace,
        chunk: &PlacedChunk,
        from: NodeId,
        to: NodeId,
    ) -> bool {
        from != to
            && self.add_if(namespace, chunk, [from, to], |from, to| from.chunks > 2.0 * to.chunks)
    }

    fn add_if(
        &mut self,
        namespace: &Namespace,
        chunk: &PlacedChunk,
        [from, to]: [NodeId; 2],
        is_uneven: fn(Fill, Fill) -> bool,
    ) -> bool {
        let bytes = (chunk_charge(chunk.length.into()) - namespace.saving_of(&chunk.hash)) as f64;
        let planned = |node| self.0.get(&node).copied().unwrap_or(0.0);
        let source = fill_of(namespace, from, planned(from));
        if !is_uneven(source, fill_of(namespace, to, planned(to) + bytes)) {
            return false;
        }
        *self.0.entry(from).or_default() -= bytes;
        *self.0.entry(to).or_default() += bytes;
        true
    }
}
