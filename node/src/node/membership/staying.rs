//! Tells a stopping node whether the cluster goes on without it, and still needs its data or vote.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::cluster::map::MemberState;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

use crate::node::data::repair::ABSENCE_MAX;
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;

/// How long a member that has crashed is awaited. Its supervisor may restart it.
const RESTART_WAIT: Duration = Duration::from_secs(8);

/// The cluster conditions that draining depends on.
pub(crate) struct DrainConditions {
    /// Time since this node last was the leader or received a message from a leader.
    pub leaderless: Duration,
    /// Number of chunks whose only replica is on this node, if known.
    pub only_here: Option<u64>,
    /// Whether all surviving chunks are fully replicated, as far as this node knows.
    pub is_fully_replicated: bool,
    /// On the leader, whether it may start draining. Other nodes ask the leader.
    pub may_leave: bool,
}

/// The members that are not stopping, each with the time until which it is awaited if it becomes
/// unreachable. The map alone would make their outage look like a shutdown of the whole cluster.
#[derive(Debug, Default)]
pub(crate) struct StayingPeers(BTreeMap<NodeId, Time>);

impl StayingPeers {
    /// `since` is when this node began to leave.
    pub fn update(&mut self, io: &mut Io, metadata: &MetadataStore, since: Time) {
        // Early on, a member that falls silent may have been switched off with the whole cluster.
        let is_early = io.now.since(since) < limits::LEAVE_TIME_MAX;
        let until = io.now + if is_early { limits::LEAVE_TIME_MAX } else { ABSENCE_MAX };
        self.0.extend(remaining_peers(io).into_iter().map(|node| (node, until)));
        self.0.retain(|&node, until| match io.map.member(node).map(|member| member.state) {
            Some(MemberState::Live) => true,
            Some(MemberState::Dead) => {
                if io.has_exited(node) {
                    *until = (*until).min(io.now + RESTART_WAIT);
                }
                io.now < *until && !metadata.namespace.died_while_leaving(node)
            }
            Some(MemberState::Leaving) | None => false,
        });
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn on_pause(&mut self, pause: Duration) {
        self.0.values_mut().for_each(|until| *until = *until + pause);
    }
}

/// The other members that are neither dead nor draining.
pub(super) fn remaining_peers(io: &Io) -> Vec<NodeId> {
    let others = io.map.members.iter().filter(|member| member.id != io.id);
    others.filter(|member| member.state == MemberState::Live).map(|member| member.id).collect()
}

/// Explains why this node must keep running although its drain has timed out.
pub(super) fn reason_to_stay(
    io: &mut Io,
    metadata: &MetadataStore,
    staying: &StayingPeers,
    conditions: &DrainConditions,
) -> Option<&'static str> {
    let is_draining = io.map.member(io.id).is_some_and(|own| own.state != MemberState::Live);
    // Repair counts a node's sole replicas only while it drains to other storage nodes.
    let may_have_sole_replicas = if is_draining && io.map.replicas_needed() > 0 {
        conditions.only_here != Some(0)
    } else {
        io.map.replicas_needed() < 2
            || !conditions.is_fully_replicated
            || !metadata.has_namespace(io)
            || metadata.namespace.unreplicated_on(io.id) > 0
    };
    let is_data_needed = may_have_sole_replicas && metadata.chunks_here(io) > 0;
    let is_needed = is_data_needed || is_draining && completes_quorum(io);
    if !is_needed || staying.is_empty() {
        None
    } else if conditions.leaderless >= limits::LEADERLESS_MIN {
        may_cluster_resume(io, staying).then_some(
            "no leader is reachable, and the cluster may need this node's data or vote; restore \
             the network, or send a second signal to discard them",
        )
    } else if is_data_needed {
        Some(
            "no other node has taken the chunks whose only replica is here; add a node or remove \
             files, or send a second signal to discard them",
        )
    } else {
        Some(
            "the remaining nodes need this node's vote; add a node, or send a second signal to \
             leave them without a quorum",
        )
    }
}

/// Whether this node votes, and the voters that stay are no quorum. Other draining voters do not
/// count, because they may time out at the same moment.
fn completes_quorum(io: &Io) -> bool {
    let voters = &io.map.voters;
    let staying = remaining_peers(io).into_iter().filter(|node| voters.contains(node));
    voters.contains(&io.id) && 2 * staying.count() <= voters.len()
}

/// Whether a leaderless cluster may be merely partitioned or stalled: a quorum of voters, and a
/// node that was not draining, are not known to have exited.
fn may_cluster_resume(io: &mut Io, staying: &StayingPeers) -> bool {
    let voters = io.map.voters.clone();
    let mut may_run = |node: NodeId| node == io.id || !io.has_exited(node);
    // Check all nodes, because each call also dials for the next check.
    2 * voters.iter().filter(|&&voter| may_run(voter)).count() > voters.len()
        && staying.0.keys().filter(|&&node| may_run(node)).count() > 0
}

#[cfg(test)]
mod tests {
    use dfs_proto::cluster::map::Member;
    use dfs_proto::types::{Address, Timestamp};

    use super::*;
    use crate::node::config::{NodeConfig, Start};

    #[test]
    fn dead_and_draining_voters_do_not_count_toward_quorum() {
        let config = NodeConfig {
            id: Some(NodeId(1)),
            ..NodeConfig::new(
                Address::Tcp { host: "n".into(), port: 1 },
                1 << 30,
                Start::Join(Vec::new()),
            )
        };
        let mut io = Io::new(config, Time(0), Timestamp::default(), 1);
        let member = |id| Member { id: NodeId(id), ..io.member() };
        let members: Vec<Member> = (1..=4).map(member).collect();
        (io.map.members, io.map.voters) = (members, [1, 2, 3].map(NodeId).into());
        assert!(!completes_quorum(&io), "the other two voters form a quorum");
        for state in [MemberState::Dead, MemberState::Leaving] {
            io.map.members[2].state = state;
            assert!(completes_quorum(&io));
        }
        io.map.voters = [2, 3, 4].map(NodeId).into();
        assert!(!completes_quorum(&io), "this node has been replaced");
    }
}
