//! Chooses which signalled nodes go first if the nodes that stay cannot take all their data.
//!
//! Some have to exit, or no machine could restart. A machine restarts only once all its nodes have
//! exited, so a whole zone or host goes first where possible.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::types::NodeId;

use crate::namespace::Namespace;

/// Returns some but not all of the `signalled` nodes, or none if the others could not stand in
/// for any. Nodes that are `overdue` have been stopping for so long that they may not come back.
/// The `saver` is never chosen.
pub(super) fn choose_turn(
    namespace: &Namespace,
    signalled: &[&Member],
    failed: &[BTreeSet<NodeId>],
    overdue: impl Fn(NodeId) -> bool,
    saver: Option<NodeId>,
) -> BTreeSet<NodeId> {
    let units: [fn(&Member) -> String; 3] =
        [|member| member.zone.clone(), Member::host, |member| member.address.to_string()];
    let mut candidates: Vec<BTreeSet<NodeId>> = Vec::new();
    for unit_of in units {
        let mut groups = BTreeMap::<String, Vec<&Member>>::new();
        signalled.iter().for_each(|member| groups.entry(unit_of(member)).or_default().push(member));
        let mut groups = Vec::from_iter(groups.into_values());
        // Prefer nodes that are draining already, so that a new leader makes the same choice.
        groups.sort_by_cached_key(|group| {
            (
                group.iter().any(|member| overdue(member.id)),
                group.iter().any(|member| member.state == MemberState::Live),
                group.iter().map(|member| namespace.chunks_on(member.id)).sum::<u64>(),
            )
        });
        let groups = groups.into_iter().filter(|group| group.len() < signalled.len());
        candidates.extend(groups.map(|group| BTreeSet::from_iter(group.iter().map(|one| one.id))));
    }
    candidates.retain(|first| saver.is_none_or(|saver| !first.contains(&saver)));
    let stays = |member: &Member| member.state == MemberState::Live || signalled.contains(&member);
    let others = Vec::from_iter(namespace.map().members.iter().filter(|member| stays(member)));
    let can_go = |first: &BTreeSet<NodeId>| {
        has_room(namespace, others.iter().copied().filter(|other| !first.contains(&other.id)))
    };
    candidates.into_iter().filter(|first| !failed.contains(first)).find(can_go).unwrap_or_default()
}

/// Whether these nodes can hold the namespace and one replica of every chunk.
fn has_room<'a>(namespace: &Namespace, nodes: impl Iterator<Item = &'a Member>) -> bool {
    let usage = namespace.usage();
    let (mut has_namespace, mut space) = (false, 0);
    for member in nodes {
        let is_metadata_node = namespace.map().is_metadata_node(member.id);
        has_namespace |= is_metadata_node;
        space += member.memory.saturating_sub(usage.namespace_bytes * u64::from(is_metadata_node));
    }
    has_namespace && space >= usage.charged_bytes
}
