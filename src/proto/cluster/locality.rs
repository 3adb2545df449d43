//! Local replicas: as in HDFS, a writer keeps one replica on its own machine, so that one copy less
//! crosses its link. That node takes the place of one hashed target.

use crate::cluster::map::ClusterMap;
use crate::types::NodeId;

/// The one of a chunk's hashed `targets` that a replica on `local` replaces: that node itself, one
/// in its zone, or else the last that is not among the `holders`. The replicas therefore span as
/// many zones as the targets do.
pub fn displaced_target(
    map: &ClusterMap,
    targets: &[NodeId],
    local: NodeId,
    holders: &[NodeId],
) -> Option<NodeId> {
    let zone = |node: NodeId| map.member(node).map(|it| &it.zone).filter(|zone| !zone.is_empty());
    let own_zone = zone(local);
    let closeness = |node: &NodeId| {
        (*node == local, own_zone.is_some() && zone(*node) == own_zone, !holders.contains(node))
    };
    targets.iter().copied().max_by_key(closeness)
}

/// Adapts a placement order, or its start, to a chunk with `needed` replicas. The `local` node
/// comes first, and the target that it displaces becomes the first substitute.
pub fn order_with_local(
    map: &ClusterMap,
    order: &[NodeId],
    needed: usize,
    local: Option<NodeId>,
    holders: &[NodeId],
) -> Vec<NodeId> {
    let Some(local) = local else { return order.to_vec() };
    let (targets, substitutes) = order.split_at(needed.min(order.len()));
    let displaced = displaced_target(map, targets, local, holders);
    let kept = targets.iter().filter(|node| Some(**node) != displaced);
    let others = kept.chain(&displaced).chain(substitutes).filter(|node| **node != local);
    std::iter::once(local).chain(others.copied()).collect()
}

/// Splits the receipts of a claim into the distinct nodes, and the one with the local replica. A
/// claim names that node by repeating it at the end.
pub fn split_receipts(receipts: &[NodeId]) -> (&[NodeId], Option<NodeId>) {
    match receipts.split_last() {
        Some((last, others)) if others.contains(last) => (others, Some(*last)),
        _ => (receipts, None),
    }
}
