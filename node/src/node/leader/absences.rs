//! Retires members that have been dead for a long time.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs::capacity::capacity;
use dfs::cluster_map::{MemberState, RETIREMENT_SINCE};
use dfs::level::Needs;
use dfs::limits;
use dfs::time::Time;
use dfs::types::NodeId;

use crate::namespace::{Command, Namespace};
use crate::node::io::Io;
use crate::node::repair::{ABSENCE_MAX, Repair};
use crate::node::replica::Replica;
use crate::node::tasks::LeaderTask;

#[derive(Default)]
pub struct Absences {
    /// The dead members that are not retired, and when this leader first saw them dead.
    since: BTreeMap<NodeId, Time>,
}

impl Absences {
    pub fn advance(&mut self, io: &Io, replica: &mut Replica, repair: &Repair) {
        let (now, namespace) = (io.now, &replica.namespace);
        let dead =
            namespace.map().members.iter().filter(|member| {
                member.state == MemberState::Dead && !namespace.is_retired(member.id)
            });
        let since = |node| self.since.get(&node).copied().unwrap_or(now);
        self.since = dead.map(|member| (member.id, since(member.id))).collect();
        let overdue = self.since.iter().filter(|(_, since)| now.since(**since) >= ABSENCE_MAX);
        let retirable = overdue
            .map(|(node, _)| *node)
            .find(|&node| !repair.may_need(namespace, node) && has_room_without(namespace, node));
        if let Some(node) = retirable.filter(|_| namespace.level() >= RETIREMENT_SINCE) {
            replica.propose_task(io, LeaderTask::Retire, Command::Retire(Needs(node)));
        }
    }

    /// Whether capacity is missing because of members that may only be stalled. Writes that do not
    /// fit should then wait for them.
    pub fn is_space_coming(&self, now: Time, namespace: &Namespace) -> bool {
        namespace.capacity() < namespace.nominal_capacity()
            && self.since.values().any(|since| now.since(*since) < limits::OP_TIMEOUT)
    }

    pub fn on_pause(&mut self, pause: Duration) {
        self.since.values_mut().for_each(|since| *since = *since + pause);
    }
}

/// Whether the cluster keeps its capacity without the member, or is at most 90 % full then. The
/// mere passing of time must not make writes fail.
fn has_room_without(namespace: &Namespace, node: NodeId) -> bool {
    let mut map = namespace.nominal_map().clone();
    map.members.retain(|member| member.id != node);
    let more = namespace
        .content_charge(&map)
        .saturating_sub(namespace.content_charge(namespace.nominal_map()));
    let left = capacity(&map);
    more == 0 && left >= namespace.capacity() || namespace.space().used + more <= left / 10 * 9
}
