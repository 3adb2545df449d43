//! Proposes the commands that initialize a new cluster, and keeps the namespace size limits
//! current.

use dfs_proto::cluster::map::{ClusterMap, Member, NAMESPACE_BYTES_MIN};
use dfs_proto::injected_bug::InjectedBug;

use super::level;
use super::members::share_of;
use crate::namespace::{Command, SpaceLimits};
use crate::node::config::Start;
use crate::node::io::Io;
use crate::node::membership::formation::Formation;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// Gives a new cluster its level, its ID, its first member and its metadata limits, one command at
/// a time.
pub(crate) fn set_up_cluster(io: &Io, metadata: &mut MetadataStore, formation: &Formation) {
    // The ID is 0 until `CreateCluster` is applied.
    if io.map.cluster.0 == 0 || metadata.namespace.map().cluster.0 == 0 {
        let (replicas, awaited) = match &io.config.start {
            Start::Bootstrap { replicas } => (*replicas, Vec::new()),
            Start::Peers { replicas, .. } if formation.has_bootstrapped => {
                (*replicas, formation.peers().iter().cloned().collect())
            }
            Start::Peers { .. } | Start::Join(_) => return,
        };
        let level = formation.founding_level(io.config.level);
        if level > metadata.namespace.level() {
            return level::propose(io, metadata, level);
        }
        let replicas = if io.has_injected_bug(InjectedBug::OneCopy) { 1 } else { replicas };
        let command = Command::CreateCluster { cluster: io.cluster, replicas, awaited };
        return metadata.propose_task(io, LeaderTask::FormCluster, command);
    }
    let is_bootstrap_node =
        matches!(io.config.start, Start::Bootstrap { .. }) || formation.has_bootstrapped;
    if metadata.namespace.map().member(io.id).is_none() && is_bootstrap_node {
        return metadata.propose_task(io, LeaderTask::AddSelf, Command::SetMember(io.member()));
    }
    let limits = choose_limits(&io.map);
    if limits != metadata.namespace.limits() {
        metadata.propose_task(io, LeaderTask::SetLimits, Command::SetLimits(limits));
    }
}

/// Inline data may take an eighth of a node. Beyond that, clients write chunks.
fn choose_limits(map: &ClusterMap) -> SpaceLimits {
    SpaceLimits {
        namespace_bytes_max: limit_from(map, share_of),
        inline_bytes_max: limit_from(map, Member::namespace_share) / 2,
    }
}

/// Derives a limit from the members' shares.
///
/// The limit is computed as if the largest members were the voters. It thus stays unchanged while a
/// small node stands in for a restarting large voter; otherwise all writes could suddenly fail.
///
/// The limit must also fit a majority of the actual voters. Otherwise the small voters would run
/// out of memory at about the same time, and the cluster would lose its quorum.
fn limit_from(map: &ClusterMap, share: impl Fn(&Member) -> u64) -> u64 {
    let voters = map.voters.iter().filter_map(|&voter| map.member(voter));
    let all = sorted(map.members.iter().map(&share));
    let voting = sorted(voters.map(&share));
    // The smallest share among the N largest members, where N is the number of voters.
    let of_largest = all.get(all.len().saturating_sub(map.voters.len()));
    // The median share: at least half of the voters have this much or more.
    let of_most_voters = voting.get(voting.len() / 2);
    of_largest.min(of_most_voters).copied().unwrap_or(NAMESPACE_BYTES_MIN)
}

fn sorted(shares: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut shares = Vec::from_iter(shares);
    shares.sort_unstable();
    shares
}

#[cfg(test)]
mod tests {
    use dfs_proto::cluster::map::MemberState;
    use dfs_proto::types::{Address, NodeId};

    use super::*;

    #[test]
    fn temporary_small_voter_keeps_namespace_limit() {
        let member = |(id, gib): (u64, u64)| Member {
            id: NodeId(id),
            address: Address::Tcp { host: "n".into(), port: id as u16 },
            memory: gib << 30,
            zone: String::new(),
            state: MemberState::Live,
        };
        let mut map = ClusterMap {
            members: [(1, 64), (2, 64), (3, 64), (4, 8)].map(member).into(),
            voters: [1, 2, 3].map(NodeId).into(),
            ..ClusterMap::default()
        };
        let before = choose_limits(&map);
        assert_eq!(before.namespace_bytes_max, 32 << 30);
        map.members[0].state = MemberState::Dead;
        map.voters = [2, 3, 4].map(NodeId).into();
        assert_eq!(choose_limits(&map), before);
        map.members.remove(0);
        assert_eq!(
            choose_limits(&map).namespace_bytes_max,
            4 << 30,
            "with only three members, the small one sets the limit"
        );
        map.members = [(1, 8), (2, 8), (3, 64), (4, 64), (5, 64)].map(member).into();
        map.voters = [1, 2, 3].map(NodeId).into();
        assert_eq!(
            choose_limits(&map),
            SpaceLimits { namespace_bytes_max: 4 << 30, inline_bytes_max: 1 << 30 },
            "the limit must fit the two small voters, which are a majority"
        );
    }
}
