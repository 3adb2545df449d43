//! Plans disaster recovery after a permanent loss of quorum, using the status reports of the
//! surviving nodes.
//!
//! Dead voters are indistinguishable from partitioned ones, so a minority continues only when an
//! operator runs `dfs recover`. It continues under a new cluster ID, which every handshake checks.
//! If the other voters turn out to be alive, they declare the survivors dead and carry on, and the
//! two clusters never mix. The cost is that all clients must remount.
//!
//! The metadata node with the most up-to-date log (by term, then index, as in a Raft election)
//! starts the new cluster from its namespace replica, and the others join it. The new cluster
//! records the IDs of its predecessors, called its lineage. A node is told to discard its namespace
//! replica only if its cluster is in that lineage. The plan depends only on the reports, so two
//! operators running the command concurrently get the same plan. Recovery is refused if there is a
//! leader or one could be elected.

use std::collections::BTreeSet;

use crate::limits;
use crate::types::{Address, ClusterId, NodeId, Term};
use crate::wire::message::StatusReport;

/// A reachable node: its advertised address and its status report.
pub type Seen = (Address, StatusReport);

/// A node that must discard its namespace replica of `cluster` and join the recovered cluster.
/// `cluster` is 0 if the node belongs to none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joiner {
    pub address: Address,
    pub cluster: ClusterId,
    /// Whether this node must receive the recovered namespace before the next joiner discards its
    /// old replica. Set while fewer than three nodes have the recovered namespace.
    pub copies_tree: bool,
}

/// The actions that `dfs recover` takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The cluster that lost its quorum, which the node at `address` must recover before the others
    /// join. `None` if that step is already done.
    pub lost: Option<ClusterId>,
    /// The current or future leader of the recovered cluster.
    pub address: Address,
    pub joiners: Vec<Joiner>,
    /// Index of the last entry in the log of the node at `address`.
    pub entry: u64,
}

/// The number of reachable voters in one voter set. There are two sets during joint consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct VoterCount {
    reachable: usize,
    voters: usize,
}

impl VoterCount {
    fn is_quorum(self) -> bool {
        self.reachable > self.voters / 2
    }
}

/// Adds status replies to `seen`, each paired with the address that was queried. A node that
/// replied at several addresses is added once.
pub fn add_answers(seen: &mut Vec<Seen>, replies: Vec<Seen>) {
    for (queried, report) in replies {
        if seen.iter().any(|(_, other)| other.node == report.node) {
            continue;
        }
        // Prefer the advertised address. Other nodes may be told to join this one, and `queried`
        // could be a loopback address.
        let own_entry = report.members.iter().find(|node| node.member.id == report.node);
        let address = own_entry.map_or(queried, |own_entry| own_entry.member.address.clone());
        seen.push((address, report));
    }
}

/// Returns the recovery plan, or the reason why recovery is refused.
pub fn plan(seen: &[Seen]) -> Result<Plan, String> {
    let is_leader = |node: &&Seen| node.1.from_leader && node.1.cluster.0 != 0;
    let clusters: BTreeSet<ClusterId> =
        seen.iter().filter(is_leader).map(|node| node.1.cluster).collect();
    if clusters.len() > 1 {
        let list = seen
            .iter()
            .filter(is_leader)
            .map(|(address, report)| format!("{} at {address}", report.cluster))
            .collect::<Vec<_>>();
        return Err(format!(
            "several clusters have a leader: {}; select one with --nodes",
            list.join(", ")
        ));
    }
    if let Some(leader) = seen.iter().find(is_leader) {
        return plan_resume(seen, leader);
    }
    let Some(best) = most_up_to_date(seen.iter()) else {
        return Err(format!(
            "no reachable node has a metadata replica{}",
            metadata_nodes_hint(seen)
        ));
    };
    let related = |cluster: ClusterId| {
        cluster == best.1.cluster || best.1.recovery.lineage.contains(&cluster)
    };
    if let Some((address, report)) =
        seen.iter().find(|(_, report)| report.cluster.0 != 0 && !related(report.cluster))
    {
        return Err(format!(
            "{} belongs to cluster {}, {address} to {}, and neither was recovered from the other; \
            select one with --nodes",
            best.0, best.1.cluster, report.cluster
        ));
    }
    for cluster in seen.iter().map(|(_, report)| report.cluster).collect::<BTreeSet<_>>() {
        if let Some(VoterCount { reachable, voters }) = reachable_quorum(seen, cluster) {
            return Err(format!(
                "{reachable} of {voters} voters are reachable, which is a quorum; wait for them to \
                 elect a leader"
            ));
        }
    }
    let joiners = joiners(seen, &best.0, related);
    Ok(Plan {
        lost: Some(best.1.cluster),
        address: best.0.clone(),
        joiners,
        entry: best.1.recovery.log.1,
    })
}

/// Returns an error message suffix that lists the metadata nodes, if the survivors know them.
fn metadata_nodes_hint(seen: &[Seen]) -> String {
    let members = || seen.iter().flat_map(|(_, report)| &report.members);
    let metadata_nodes = members().filter(|node| !node.is_data_node);
    let metadata_nodes: BTreeSet<String> =
        metadata_nodes.map(|node| node.member.address.to_string()).collect();
    if metadata_nodes.is_empty() || !members().any(|node| node.is_data_node) {
        return String::new();
    }
    let metadata_nodes: Vec<String> = metadata_nodes.into_iter().collect();
    format!("; if possible, reconnect one of these metadata nodes: {}", metadata_nodes.join(" "))
}

/// Plans the rest of an interrupted recovery: the new cluster has a leader, but some nodes of its
/// predecessor may not have joined yet.
fn plan_resume(seen: &[Seen], leader: &Seen) -> Result<Plan, String> {
    let (address, report) = leader;
    let joiners = joiners(seen, address, |cluster| report.recovery.lineage.contains(&cluster));
    if joiners.iter().all(|joiner| joiner.cluster.0 == 0) {
        let present = report.cluster;
        let mut refusal =
            format!("cluster {present} has a leader, at {address}: there is nothing to recover");
        // A node restarted with `--bootstrap` leads a new, empty cluster at an address that the
        // lost cluster still lists.
        let lost = most_up_to_date(seen.iter().filter(|(_, other)| other.cluster != present));
        if let Some((survivor, other)) = lost {
            refusal += &format!(
                " in it; {survivor} has the metadata of another cluster, {}: to recover that one \
                instead, first stop the nodes of {present}",
                other.cluster
            );
        }
        return Err(refusal);
    }
    Ok(Plan { lost: None, address: address.clone(), joiners, entry: report.recovery.log.1 })
}

/// Returns the nodes that must join the node at `address`, in order.
fn joiners(seen: &[Seen], address: &Address, related: impl Fn(ClusterId) -> bool) -> Vec<Joiner> {
    let others = seen.iter().filter(|(node_address, report)| {
        node_address != address && (report.cluster.0 == 0 || related(report.cluster))
    });
    let mut joiners: Vec<Joiner> = others
        .map(|(address, report)| Joiner {
            address: address.clone(),
            cluster: report.cluster,
            copies_tree: false,
        })
        .collect();
    // Nodes without a cluster go first, then metadata nodes, which are known to have space for the
    // namespace.
    let has_log = |address: &Address| {
        seen.iter().any(|(node_address, report)| {
            node_address == address && report.recovery.log != (Term(0), 0)
        })
    };
    joiners.sort_by_cached_key(|node| {
        (node.cluster.0 != 0, !has_log(&node.address), node.address.clone())
    });
    let recovered = seen
        .iter()
        .find(|(node_address, _)| node_address == address)
        .map(|(_, report)| report.cluster);
    let has_joined = |(node_address, report): &&Seen| {
        Some(report.cluster) == recovered
            && joiners.iter().all(|joiner| joiner.address != *node_address)
    };
    let trees =
        seen.iter().filter(has_joined).filter(|(node_address, _)| has_log(node_address)).count();
    let metadata_nodes = joiners.iter_mut().filter(|joiner| has_log(&joiner.address));
    metadata_nodes
        .take(limits::VOTERS.saturating_sub(trees))
        .for_each(|node| node.copies_tree = true);
    joiners
}

/// Whether the reporting node has joined the recovered cluster and received the namespace. Unless
/// `copies_tree` is set, joining as a data node is enough.
pub fn has_joined(report: &StatusReport, cluster: ClusterId, copies_tree: bool) -> bool {
    let is_data_node = report.metadata.is_data_node && !copies_tree;
    report.cluster == cluster && (report.recovery.log.1 > 0 || is_data_node)
}

/// Returns the node with the most up-to-date log, which contains every committed entry that any of
/// these nodes has. Ties go to the higher ID.
fn most_up_to_date<'a>(seen: impl Iterator<Item = &'a Seen>) -> Option<&'a Seen> {
    seen.filter(|(_, report)| report.recovery.log != (Term(0), 0))
        .max_by_key(|(_, report)| (report.recovery.log, report.node))
}

/// Counts the reachable voters in each voter set, using the configuration of the node with the most
/// up-to-date log.
fn voter_counts(seen: &[Seen], cluster: ClusterId) -> Vec<VoterCount> {
    let members = || seen.iter().filter(|(_, report)| report.cluster == cluster);
    let present: BTreeSet<NodeId> = members().map(|(_, report)| report.node).collect();
    let voter_sets = most_up_to_date(members())
        .map(|(_, report)| &report.recovery.voter_sets[..])
        .unwrap_or_default();
    let count =
        |voters: &Vec<NodeId>| voters.iter().filter(|voter| present.contains(voter)).count();
    voter_sets
        .iter()
        .map(|voters| VoterCount { reachable: count(voters), voters: voters.len() })
        .collect()
}

/// Returns the voter count if a quorum is reachable.
fn reachable_quorum(seen: &[Seen], cluster: ClusterId) -> Option<VoterCount> {
    let voter_counts = voter_counts(seen, cluster);
    let can_elect = voter_counts.iter().all(|count| count.is_quorum());
    voter_counts.first().copied().filter(|_| can_elect)
}

/// Explains in one sentence why a cluster has no leader and what can be recovered. Returns `None`
/// if no node has the namespace.
pub fn explain(seen: &[Seen], cluster: ClusterId) -> Option<String> {
    let members = || seen.iter().filter(|(_, report)| report.cluster == cluster);
    let seconds =
        members().map(|(_, report)| report.recovery.leaderless_ms).min().unwrap_or_default() / 1000;
    let voter_counts = voter_counts(seen, cluster);
    let lacking = voter_counts.iter().find(|count| !count.is_quorum());
    let Some(&VoterCount { reachable, voters }) = lacking else {
        let is_unseen = |leader| members().all(|(_, report)| report.node != leader);
        if seconds == 0 && members().any(|(_, report)| report.leader.is_some_and(is_unseen)) {
            let text = "no leader responds to this machine, but other nodes have just heard from \
                        one; if this persists, run `dfs doctor`";
            return Some(text.into());
        }
        return (!voter_counts.is_empty())
            .then(|| format!("no leader for {seconds} s: an election is in progress"));
    };
    let (replicas, entry) =
        members().fold((0, 0), |(replicas, entry), (_, report)| match report.recovery.log.1 {
            0 => (replicas, entry),
            index => (replicas + 1, entry.max(index)),
        });
    let hold = if replicas == 1 { "node holds" } else { "nodes hold" };
    Some(format!(
        "no quorum: {reachable} of {voters} voters reachable, no leader for {seconds} s; \
         {replicas} {hold} the metadata up to entry {entry}; reconnect the other voters if they \
         are still running, or run `dfs recover` to continue without them"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::healthy;
    use crate::wire::message::RecoveryState;

    const OLD: ClusterId = ClusterId(7);
    const NEW: ClusterId = ClusterId(8);

    fn address(port: u16) -> Address {
        Address::Tcp { host: "n".into(), port }
    }

    /// Node `id` of a cluster of three voters, 1 to 3.
    fn seen(id: u64, cluster: ClusterId, log: (u64, u64)) -> Seen {
        let recovery = RecoveryState {
            voter_sets: vec![vec![NodeId(1), NodeId(2), NodeId(3)]],
            log: (Term(log.0), log.1),
            leaderless_ms: 5000 + id,
            lineage: if cluster == NEW { vec![OLD] } else { Vec::new() },
        };
        let report = StatusReport {
            cluster,
            node: NodeId(id),
            leader: None,
            from_leader: false,
            members: Vec::new(),
            recovery,
            ..healthy()
        };
        (address(id as u16), report)
    }

    fn leading(id: u64, cluster: ClusterId) -> Seen {
        let mut node = seen(id, cluster, (9, 90));
        node.1.from_leader = true;
        node
    }

    fn joiner(id: u16, cluster: ClusterId) -> Joiner {
        Joiner { address: address(id), cluster, copies_tree: false }
    }

    /// A joiner that must receive the namespace.
    fn metadata_joiner(id: u16, cluster: ClusterId) -> Joiner {
        Joiner { copies_tree: true, ..joiner(id, cluster) }
    }

    #[test]
    fn unreachable_leader_is_not_called_an_election() {
        let mut nodes = [1, 2].map(|id| seen(id, OLD, (2, 30)));
        nodes[0].1.leader = Some(NodeId(3));
        assert!(explain(&nodes, OLD).unwrap().contains("an election"));
        nodes[0].1.recovery.leaderless_ms = 200;
        assert!(explain(&nodes, OLD).unwrap().contains("dfs doctor"));
    }

    #[test]
    fn recovers_from_most_recent_log() {
        let nodes = [
            seen(1, OLD, (2, 30)),
            seen(4, OLD, (3, 20)),
            seen(5, OLD, (3, 20)),
            seen(6, OLD, (0, 0)),
        ];
        let done = plan(&nodes).unwrap();
        assert_eq!((done.lost, done.address, done.entry), (Some(OLD), address(5), 20));
        assert_eq!(
            done.joiners,
            [metadata_joiner(1, OLD), metadata_joiner(4, OLD), joiner(6, OLD)]
        );
        let other_order: Vec<Seen> = nodes.into_iter().rev().collect();
        assert_eq!(plan(&other_order).unwrap().address, address(5));
    }

    #[test]
    fn metadata_nodes_join_first() {
        let nodes = [seen(1, OLD, (2, 30)), seen(4, OLD, (0, 0)), seen(5, OLD, (2, 20))];
        assert_eq!(plan(&nodes).unwrap().joiners, [metadata_joiner(5, OLD), joiner(4, OLD)]);
        let (_, mut report) = seen(2, NEW, (0, 0));
        assert!(
            !has_joined(&report, NEW, false),
            "a metadata node has not joined until it has the namespace"
        );
        report.metadata.is_data_node = true;
        assert!(has_joined(&report, NEW, false) && !has_joined(&report, OLD, false));
        assert!(
            !has_joined(&report, NEW, true),
            "with `copies_tree`, joining as a data node is not enough"
        );
        assert!(has_joined(&seen(2, NEW, (9, 1)).1, NEW, true));
    }

    #[test]
    fn new_namespace_is_replicated_before_old_is_discarded() {
        let mut nodes: Vec<Seen> = (4..=8).map(|id| seen(id, OLD, (2, 30))).collect();
        let copying = |nodes: &[Seen]| {
            let joiners = plan(nodes).unwrap().joiners.into_iter();
            joiners.map(|joiner| joiner.copies_tree).collect::<Vec<bool>>()
        };
        assert_eq!(copying(&nodes), [true, true, false, false]);
        // Resume a recovery that was interrupted after two nodes got the new namespace.
        (nodes[0], nodes[1]) = (leading(4, NEW), seen(5, NEW, (9, 90)));
        assert_eq!(copying(&nodes), [true, false, false]);
    }

    #[test]
    fn nodes_are_deduplicated_and_use_advertised_address() {
        let (_, mut report) = seen(1, OLD, (2, 30));
        report.members = healthy().members;
        let loopback: Address = "127.0.0.1:7400".parse().unwrap();
        let mut nodes = Vec::new();
        let newcomer = seen(4, ClusterId(0), (0, 0));
        add_answers(&mut nodes, vec![(loopback, report.clone()), newcomer]);
        add_answers(&mut nodes, vec![(address(1), report)]);
        let addresses: Vec<&Address> = nodes.iter().map(|(address, _)| address).collect();
        assert_eq!(addresses, [&address(1), &address(4)]);
    }

    #[test]
    fn refuses_with_leader_or_quorum() {
        assert!(
            plan(&[leading(1, OLD), seen(2, OLD, (1, 1))]).unwrap_err().contains("has a leader")
        );
        assert!(
            plan(&[seen(1, OLD, (1, 9)), seen(3, OLD, (1, 1))])
                .unwrap_err()
                .contains("2 of 3 voters")
        );
        assert!(plan(&[seen(6, OLD, (0, 0))]).unwrap_err().contains("metadata replica"));
        assert!(plan(&[]).is_err());
        let mut store = seen(6, OLD, (0, 0));
        store.1.members = healthy().members;
        store.1.members[2].is_data_node = true;
        assert!(plan(&[store]).unwrap_err().ends_with("metadata nodes: n:1 n:2"));
        assert!(
            plan(&[leading(1, OLD), leading(2, ClusterId(9))])
                .unwrap_err()
                .contains("several clusters")
        );
        // A restarted voter has lost its log and its votes, so it counts as another node.
        assert!(plan(&[seen(1, OLD, (1, 9)), seen(9, ClusterId(0), (0, 0))]).is_ok());
        // Joint consensus needs a quorum in both sets.
        let mut joint = [seen(4, OLD, (1, 9)), seen(5, OLD, (1, 9)), seen(1, OLD, (1, 9))];
        joint.iter_mut().for_each(|(_, report)| {
            report.recovery.voter_sets.push(vec![NodeId(1), NodeId(4), NodeId(5)])
        });
        assert!(plan(&joint).is_ok(), "the first voter set has no quorum, so recovery is allowed");
        joint[1].1.node = NodeId(2);
        assert!(plan(&joint).is_err());
    }

    #[test]
    fn resumes_interrupted_recovery_within_lineage() {
        let nodes = [leading(9, NEW), seen(2, OLD, (3, 20)), seen(4, ClusterId(0), (0, 0))];
        let rest = plan(&nodes).unwrap();
        assert_eq!((rest.lost, rest.address), (None, address(9)));
        assert_eq!(rest.joiners, [joiner(4, ClusterId(0)), metadata_joiner(2, OLD)]);
        // A fresh cluster at the same addresses is not a successor of the lost one, so the last
        // namespace replica must not be discarded to join it.
        let refusal = plan(&[leading(9, ClusterId(5)), seen(2, OLD, (3, 20))]).unwrap_err();
        assert!(refusal.contains("n:2 has the metadata of another cluster"), "{refusal}");
        assert!(
            plan(&[seen(9, ClusterId(5), (9, 9)), seen(2, OLD, (3, 20))])
                .unwrap_err()
                .contains("neither")
        );
        // The survivor also failed, after replicating the namespace to another node. Recovery
        // continues from that node.
        let again = plan(&[seen(8, NEW, (5, 40)), seen(2, OLD, (3, 20))]).unwrap();
        assert_eq!((again.lost, again.address), (Some(NEW), address(8)));
        assert_eq!(again.joiners, [metadata_joiner(2, OLD)]);
    }

    #[test]
    fn explains_quorum_loss() {
        let line = explain(
            &[seen(1, OLD, (2, 30)), seen(4, OLD, (3, 20)), seen(6, ClusterId(0), (0, 0))],
            OLD,
        )
        .unwrap();
        assert!(
            line.starts_with(
                "no quorum: 1 of 3 voters reachable, no leader for 5 s; 2 nodes \
                hold the metadata up to entry 30; "
            ),
            "{line}"
        );
        assert!(line.contains("`dfs recover`") && !line.contains('\n'));
        assert!(
            explain(&[seen(1, OLD, (2, 30)), seen(2, OLD, (3, 20))], OLD)
                .unwrap()
                .starts_with("no leader for 5 s")
        );
        assert_eq!(
            explain(&[seen(1, OLD, (0, 0))], OLD),
            None,
            "a forming cluster has nothing to recover"
        );
    }
}
