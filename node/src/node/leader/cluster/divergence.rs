//! Detects and resolves divergence between the metadata nodes' namespaces.
//!
//! A node *halts* (stops applying the Raft log) at an entry that it cannot apply. If any voter did
//! apply that entry, its namespace is authoritative, because a client may have received the result.
//! That voter becomes the leader and sends the halted nodes a Raft snapshot.
//!
//! If all live voters have halted at the same entry, they all skip it. But if a former leader may
//! have acknowledged the entry to a client, they first wait for unreachable voters to return.
//!
//! Nodes also compare *checkpoints*, periodic hashes of the namespace. If the hashes differ, the
//! namespace shared by a majority of the voters is authoritative.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{Checkpoint, MetadataReport};

use super::members::Members;
use crate::node::io::Io;
use crate::node::replication::checkpoints::Checkpoints;
use crate::node::replication::store::MetadataStore;
use crate::raft::RaftGroup;

/// How long halted voters wait for a silent voter before they skip an entry that the silent voter
/// may have acknowledged. The cluster is unavailable meanwhile, and that machine may never return.
const SILENT_VOTER_WAIT: Duration = Duration::from_secs(300);

/// The next action of a halted leader.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait,
    /// Transfer leadership to this voter, which has applied more.
    TransferTo(NodeId),
    /// No live voter can apply the next entry.
    Skip,
}

/// Decides the next action of a halted leader. `own` is the leader's report. `voters` has the
/// reports of the other live voters, or `None` for a voter whose report has not arrived.
fn plan(own: MetadataReport, voters: &BTreeMap<NodeId, Option<MetadataReport>>) -> Step {
    let Some(reports) = voters.values().copied().collect::<Option<Vec<MetadataReport>>>() else {
        return Step::Wait;
    };
    let ahead = voters.iter().filter_map(|(&node, report)| Some((report.as_ref()?.applied, node)));
    match ahead.max().filter(|&(applied, _)| applied > own.applied) {
        Some((_, node)) => Step::TransferTo(node),
        // Skip only if all halted at this entry: a lagging voter may be able to apply it.
        None if reports.iter().all(|other| other.is_halted && other.applied == own.applied) => {
            Step::Skip
        }
        None => Step::Wait,
    }
}

/// Called when all reporting voters have halted at the same entry. Decides whether to skip that
/// entry without a report from the `unreported` voters.
fn plan_without(io: &Io, group: &RaftGroup, halted: &[NodeId], unreported: &[NodeId]) -> Step {
    if unreported.is_empty()
        || group.halted_for() >= SILENT_VOTER_WAIT
        || !group.may_be_acknowledged(|leader| halted.contains(&leader))
    {
        return Step::Skip;
    }
    // A voter that was declared dead may be reachable again. The leader does not ask it for
    // reports, and cannot readmit it during the halt. Transfer leadership to that voter: it knows
    // its own state and receives the others' reports, so it can decide.
    let is_recent = |at| io.now.since(at) < limits::ELECTION_TIMEOUT;
    let is_back = |node: &&NodeId| group.heard_at(**node).is_some_and(is_recent);
    unreported.iter().find(is_back).map_or(Step::Wait, |&node| Step::TransferTo(node))
}

/// Which namespace the majority of the voters agrees with.
#[derive(Debug, PartialEq, Eq)]
enum Majority {
    /// This node's namespace.
    Own,
    /// The given voter's namespace.
    Other(NodeId),
    /// No majority agrees, as far as this node knows.
    None,
}

/// Compares this node's checkpoints (`own`) with the other voters'.
fn find_majority(
    own: &Checkpoints,
    voters: &BTreeMap<NodeId, Option<MetadataReport>>,
    quorum: usize,
) -> Majority {
    let checkpoints = voters.iter().map(|(&node, report)| match report {
        Some(report) => (report.checkpoint, node),
        None => (Checkpoint::default(), node),
    });
    let checkpoints: Vec<(Checkpoint, NodeId)> = checkpoints.collect();
    let count_equal = |checkpoint: Checkpoint| {
        checkpoints.iter().filter(|(other, _)| *other == checkpoint).count()
    };
    if 1 + checkpoints.iter().filter(|(other, _)| own.contains(*other)).count() >= quorum {
        return Majority::Own;
    }
    let majority = checkpoints
        .iter()
        .find(|(checkpoint, _)| checkpoint.index > 0 && count_equal(*checkpoint) >= quorum);
    majority.map_or(Majority::None, |&(_, node)| Majority::Other(node))
}

/// Called periodically. Skips an entry, flags diverged members or transfers leadership as needed.
pub(crate) fn advance(io: &Io, metadata: &mut MetadataStore, members: &mut Members) {
    let Some(group) = &metadata.group else { return };
    let others: BTreeSet<NodeId> =
        group.configuration().voters.iter().copied().filter(|&node| node != io.id).collect();
    let voters = members.namespace_reports(io.now, |node| others.contains(&node));
    let voter_count = others.len() + 1;
    let quorum = voter_count / 2 + 1;
    let target = if metadata.is_halted() {
        // A voter known to have diverged from the majority must not become the leader, because the
        // others would copy its namespace.
        let mut intact = voters.clone();
        if find_majority(&metadata.checkpoints, &voters, quorum) == Majority::Own {
            intact.retain(|_, report| {
                !report.is_some_and(|report| metadata.checkpoints.contradicts(report.checkpoint))
            });
        }
        let mut step = plan(metadata.namespace_report(io), &intact);
        if step == Step::Skip {
            let may_return =
                |node: &NodeId| io.map.member(*node).is_some() && !members.is_proven_dead(*node);
            let unreported = others.into_iter().filter(|node| !voters.contains_key(node));
            let unreported: Vec<NodeId> = unreported.filter(may_return).collect();
            let halted: Vec<NodeId> = intact.into_keys().chain([io.id]).collect();
            step = plan_without(io, group, &halted, &unreported);
            let index = metadata.namespace.applied() + 1;
            if step == Step::Wait
                && std::mem::replace(&mut metadata.checkpoints.skip_warned_index, index) != index
            {
                tracing::error!(index, ?unreported, wait = ?SILENT_VOTER_WAIT, "no reachable \
                    voter can apply a log entry that a silent voter may have acknowledged; bring \
                    that node back, or restart it to skip the entry");
            }
        }
        match step {
            Step::Wait => return,
            Step::Skip => return metadata.skip(metadata.namespace.applied() + 1),
            Step::TransferTo(to) => to,
        }
    } else {
        let all = members.namespace_reports(io.now, |_| true).into_iter();
        let wrong = all.filter_map(|(node, report)| Some((node, report?.checkpoint)));
        members.diverged =
            wrong.filter(|(_, checkpoint)| metadata.checkpoints.contradicts(*checkpoint)).collect();
        metadata.checkpoints.has_no_majority = false;
        if members.diverged.is_empty() {
            return;
        }
        match find_majority(&metadata.checkpoints, &voters, quorum) {
            Majority::Own => return,
            Majority::None => {
                members.diverged.clear();
                metadata.checkpoints.has_no_majority = true;
                return;
            }
            Majority::Other(to) => {
                members.diverged.clear();
                to
            }
        }
    };
    if let Some(group) = &mut metadata.group
        && group.transfer_leadership(io.now, target).is_ok()
    {
        tracing::error!(to = %target, "transferring leadership to a node with an intact namespace");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(applied: u64, is_halted: bool) -> Option<MetadataReport> {
        Some(MetadataReport { applied, is_halted, ..MetadataReport::default() })
    }

    fn voters<const N: usize>(
        reports: [Option<MetadataReport>; N],
    ) -> BTreeMap<NodeId, Option<MetadataReport>> {
        (2..).map(NodeId).zip(reports).collect()
    }

    #[test]
    fn skips_entry_only_if_all_live_voters_halted() {
        let own = report(7, true).unwrap();
        for (others, step) in [
            ([report(7, true), report(7, true)], Step::Skip),
            ([report(7, true), report(8, false)], Step::TransferTo(NodeId(3))),
            ([report(8, true), report(9, true)], Step::TransferTo(NodeId(3))),
            ([report(7, true), report(7, false)], Step::Wait),
            ([report(7, true), report(6, true)], Step::Wait),
            ([report(7, true), None], Step::Wait),
        ] {
            assert_eq!(plan(own, &voters(others)), step);
        }
        assert_eq!(plan(own, &voters([])), Step::Skip);
    }

    #[test]
    fn majority_checkpoint_wins() {
        let checkpoint = |hash: u64| Checkpoint { index: 5, hash };
        let report = |hash: u64| {
            Some(MetadataReport { checkpoint: checkpoint(hash), ..MetadataReport::default() })
        };
        let own = Checkpoints::with(checkpoint(1));
        for (others, majority) in [
            ([report(1), report(2)], Majority::Own),
            ([report(2), report(2)], Majority::Other(NodeId(2))),
            ([report(2), report(3)], Majority::None),
            ([report(2), None], Majority::None),
        ] {
            assert_eq!(find_majority(&own, &voters(others), 2), majority);
        }
    }
}
