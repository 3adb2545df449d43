//! Tracks dead members, and *retires* those that stay dead. Until it is retired, a dead member
//! still counts toward the cluster's nominal capacity, which assumes that all absent members
//! return.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::cluster::capacity::capacity;
use dfs_proto::cluster::map::MemberState;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::namespace::Space;

use crate::namespace::{Command, Namespace};
use crate::node::data::repair::{ABSENCE_MAX, Repair};
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

#[derive(Default)]
pub(crate) struct Absences {
    /// The dead members that are not retired, and when this leader first saw them dead.
    since: BTreeMap<NodeId, Time>,
}

/// The dead members that are not retired.
fn absent(namespace: &Namespace) -> impl Iterator<Item = NodeId> {
    let dead = namespace.map().members.iter().filter(|member| member.state == MemberState::Dead);
    dead.map(|member| member.id).filter(|&node| !namespace.is_retired(node))
}

impl Absences {
    pub(crate) fn advance(&mut self, io: &Io, metadata: &mut MetadataStore, repair: &Repair) {
        let now = io.now;
        let namespace = &metadata.namespace;
        let since = |node| self.since.get(&node).copied().unwrap_or(now);
        self.since = absent(namespace).map(|node| (node, since(node))).collect();
        let overdue = self.since.iter().filter(|(_, since)| now.since(**since) >= ABSENCE_MAX);
        let retirable = overdue
            .map(|(node, _)| *node)
            .find(|&node| !repair.may_need(namespace, node) && has_space_without(namespace, node));
        // A signalled leader may be waiting for this member, or it would shut the cluster down.
        let may_retire = !io.is_signalled;
        if let Some(node) = retirable.filter(|_| may_retire) {
            metadata.propose_task(io, LeaderTask::Retire, Command::Retire(node));
        }
    }

    /// Whether capacity is missing because of members that may only be stalled. Writes that do not
    /// fit should then wait for those members to return.
    pub(crate) fn expects_space(&self, now: Time, namespace: &Namespace) -> bool {
        // A member that was declared dead since the last round is not in `since` yet, and counts as
        // recently dead.
        let is_recent =
            |node| self.since.get(&node).is_none_or(|since| now.since(*since) < limits::OP_TIMEOUT);
        namespace.capacity() < namespace.nominal_capacity() && absent(namespace).any(is_recent)
    }

    /// The space reported to clients. While writes wait for stalled members, it includes their
    /// capacity; otherwise applications that check for free space would give up.
    pub(crate) fn space(&self, now: Time, namespace: &Namespace) -> Space {
        if self.expects_space(now, namespace) {
            namespace.space_within(namespace.nominal_capacity())
        } else {
            namespace.space()
        }
    }

    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.since.values_mut().for_each(|since| *since = *since + pause);
    }
}

/// Whether retiring `node` would leave the cluster with the same capacity, or at most 90% full.
/// Retirement is triggered by a timer, and must not make writes fail.
pub(crate) fn has_space_without(namespace: &Namespace, node: NodeId) -> bool {
    let mut map = namespace.nominal_map().clone();
    map.members.retain(|member| member.id != node);
    let extra_charge = namespace
        .content_charge(&map)
        .saturating_sub(namespace.content_charge(namespace.nominal_map()));
    let remaining_capacity = capacity(&map);
    extra_charge == 0 && remaining_capacity >= namespace.capacity()
        || namespace.space().used + extra_charge <= remaining_capacity / 10 * 9
}
