//! Plans the Raft configuration (voters and learners), as a pure function of the members' status.
//!
//! Each metadata node costs the leader messages and stores the whole namespace, so there are at
//! most eight: the voters and a few standby learners. Large nodes are preferred, and they are
//! spread across zones. If all metadata nodes fail together, the namespace is lost.
//!
//! More voters tolerate more failures, but add messages to every change. A cluster has one voter if
//! it has fewer than three nodes, three voters with three or four nodes, and five voters with more.
//! A caught-up standby replaces a dead voter in a single configuration change, and no change leaves
//! the new voters without a live quorum. Without a standby, dead voters keep their votes, and `dfs
//! status` reports `TOO_FEW_NODES` while only a bare quorum is left.
//!
//! Voters are spread across zones (`--zone`, by default the host), so with three or more zones a
//! quorum survives the loss of one zone. If five voters cannot be spread that well, only three
//! vote.
//!
//! A node that has discarded its log can become a metadata node again only under a new ID, and its
//! chunks appear under-replicated until it has announced them again. Such promotions therefore
//! happen one at a time, and normally only while no other replica is missing. The exception is a
//! voter that must be replaced when no standby is available. An unresponsive node keeps its place
//! for a few seconds, in case it returns or restarts.

use std::collections::{BTreeSet, VecDeque};

use dfs_proto::cluster::map::voters_wanted_of;
use dfs_proto::limits;
use dfs_proto::types::NodeId;

use crate::raft::Configuration;

/// The planner's view of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberStatus<'a> {
    pub node: NodeId,
    /// Its fault zone. A node with an empty zone counts as being in a zone of its own.
    pub zone: &'a str,
    /// The member has not been declared dead.
    pub live: bool,
    /// It is draining or has left.
    pub leaving: bool,
    /// It has asked to leave, and waits for its turn to drain.
    pub waits_to_leave: bool,
    /// Its copy of the log is almost up to date.
    pub caught_up: bool,
    /// It reports no applied entries, so it is still waiting for its first Raft snapshot.
    pub is_blank: bool,
    /// It was declared dead and will probably not come back, so another member may get its vote.
    pub replaceable: bool,
    /// It was declared dead only recently, and may still return or restart.
    pub awaited: bool,
    /// It has enough memory for the namespace.
    pub has_space: bool,
    /// `has_space` is only an assumption, because the member has not reported its free memory yet.
    pub is_space_unknown: bool,
    /// The namespace fits, and the member has at least half the memory of the third largest member.
    /// Small members vote only if there are too few large ones, because the voters' memory limits
    /// the namespace size.
    pub large: bool,
    /// It cannot apply the next log entry, or has not answered yet.
    pub halted: bool,
    /// It holds chunks and has discarded its log. Promoting it requires a new ID, which makes its
    /// replicas unreachable until it has announced them.
    pub needs_new_id: bool,
    /// It holds the only replica of some chunks, because their directories have a replication
    /// factor of 1.
    pub has_sole_replicas: bool,
    /// Probes have shown that it transfers data slowly or not at all.
    pub slow: bool,
    /// Breaks ties between otherwise equal members.
    pub tiebreak: u64,
}

/// The target size of the Raft group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TargetSize {
    /// The number of voters is never raised above this. If the limit is three, a group of five
    /// voters is reduced to three.
    pub voters: usize,
    /// Target number of metadata nodes. The group may be larger while members are draining or
    /// catching up.
    pub metadata_nodes: usize,
    /// Whether a member can safely take a new ID: the replication factor is above 1, and all
    /// surviving chunks are fully replicated.
    pub may_change_id: bool,
}

/// Returns the desired voters and learners. `members` is sorted by ID.
///
/// - A voter that is draining, `replaceable`, not `large` or no longer a member is replaced by a
///   caught-up standby. If the voter is merely small, the standby must be large.
/// - Without a standby, such a voter keeps its vote, so that the number of voters stays odd. But if
///   two of five voters cannot be replaced, both are removed in one change. The cluster then
///   tolerates the failure of one of the remaining three.
/// - A healthy voter is replaced only by a standby from a zone with fewer voters.
/// - The last remaining node becomes the only voter.
pub(crate) fn plan_configuration(
    me: NodeId,
    current: &Configuration,
    members: &[MemberStatus],
    wanted: TargetSize,
) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let voters = if is_last(me, members) {
        BTreeSet::from([me])
    } else {
        plan_voters(me, current, members, wanted.voters)
    };
    let learners = plan_learners(me, current, members, &voters, wanted);
    (voters, learners)
}

/// Chooses the learners, which receive the log but do not vote.
fn plan_learners(
    me: NodeId,
    current: &Configuration,
    members: &[MemberStatus],
    voters: &BTreeSet<NodeId>,
    wanted: TargetSize,
) -> BTreeSet<NodeId> {
    let has_log = |status: &&MemberStatus| current.contains(status.node);
    let is_limited = wanted.metadata_nodes < usize::MAX;
    let stays =
        |status: &&MemberStatus| status.live || is_limited && has_log(status) && status.awaited;
    let (voting, others): (Vec<&MemberStatus>, Vec<_>) =
        members.iter().filter(stays).partition(|status| voters.contains(&status.node));
    let others = others.into_iter().filter(|status| status.node != me);
    // Keep draining members of the Raft group as learners. They may recently have been voters, and
    // the leader still relies on their state.
    // A stopping node takes no new ID, so a pending promotion is withdrawn. Otherwise neither that
    // node nor the leader would plan its repairs, or count its sole replicas.
    let awaits_new_id = |member: &MemberStatus| member.needs_new_id && !member.halted;
    let (leaving, staying): (Vec<&MemberStatus>, Vec<_>) = others.partition(|member| {
        member.live && member.leaving || member.waits_to_leave && awaits_new_id(member)
    });
    let keeps_log = |member: &&MemberStatus| has_log(member) && !awaits_new_id(member);
    let leaving: Vec<_> =
        leaving.into_iter().filter(|member| keeps_log(member) || !is_limited).collect();
    let standbys = if is_limited {
        let count = wanted.metadata_nodes.saturating_sub(voting.len());
        // While a learner is draining, avoid promotions that require a new node ID. That learner
        // may only be restarting, and will then fill its place again.
        let is_stable = wanted.may_change_id && leaving.is_empty();
        let has_gone = |voter: &NodeId| {
            let status = members.iter().find(|status| status.node == *voter);
            status.is_none_or(|status| status.replaceable || status.leaving)
        };
        let is_standby =
            |member: &&MemberStatus| member.live && member.has_space && !member.needs_new_id;
        let is_urgent = voters.iter().any(has_gone) && !staying.iter().any(is_standby);
        let zones = zones_of(members, voters);
        // Avoid promoting a data node that holds the only replica of some chunks. Those chunks
        // would be unreadable while the node rejoins under a new ID.
        let must_keep_id = |member: &MemberStatus| member.needs_new_id && member.has_sole_replicas;
        let may_add =
            |member: &&MemberStatus| is_urgent || has_log(member) || !must_keep_id(member);
        let candidates: Vec<_> = staying.iter().copied().filter(may_add).collect();
        let mut standbys =
            choose_standbys(current, &candidates, zones, count, is_stable || is_urgent);
        // Keep the current learners if there are too few, or until the chosen ones have caught up.
        let with_log = staying.iter().copied().filter(has_log);
        if voting.len() + standbys.len() < limits::VOTERS {
            standbys.extend(with_log);
        } else if standbys.iter().any(|member| !member.caught_up) {
            // Do not keep learners that are still waiting for their first Raft snapshot. Snapshots
            // are sent one at a time, so in a large new cluster they would delay the chosen
            // standbys.
            standbys.extend(with_log.filter(|member| !member.is_blank));
        }
        // If a chosen member has not reported its free memory yet, leave its place open instead of
        // filling it with a worse choice.
        standbys.retain(|member| !member.is_space_unknown);
        standbys
    } else {
        staying
    };
    standbys.into_iter().chain(leaving).map(|status| status.node).collect()
}

/// Chooses `count` standby learners. `zones` are the voters' zones. If `may_change_id` is set, one
/// of the chosen members may need a new ID.
fn choose_standbys<'a, 'b>(
    current: &Configuration,
    members: &[&'b MemberStatus<'a>],
    mut zones: Vec<&'a str>,
    count: usize,
    mut may_change_id: bool,
) -> Vec<&'b MemberStatus<'a>> {
    let has_log = |status: &MemberStatus| current.contains(status.node);
    may_change_id &= !members.iter().any(|member| has_log(member) && member.needs_new_id);
    let mut remaining: Vec<&MemberStatus> =
        members.iter().copied().filter(|member| member.has_space).collect();
    let mut standbys = Vec::new();
    while standbys.len() < count {
        let nodes_in = |zone: &str| zones.iter().filter(|other| **other == zone).count();
        let may_add =
            |member: &&MemberStatus| has_log(member) || !member.needs_new_id || may_change_id;
        // Prefer current learners over equally good candidates.
        let best = remaining.iter().copied().filter(may_add).min_by_key(|member| {
            (
                !member.large,
                nodes_in(member.zone),
                !has_log(member),
                member.needs_new_id,
                member.tiebreak,
            )
        });
        let Some(best) = best else { break };
        may_change_id &= has_log(best) || !best.needs_new_id;
        zones.extend(Some(best.zone).filter(|zone| !zone.is_empty()));
        remaining.retain(|member| member.node != best.node);
        standbys.push(best);
    }
    standbys
}

/// Whether this node will soon be the only one that can vote, and at least one other is draining.
/// If the departing nodes kept their votes, this node would never have a quorum again. They lose
/// them at once, because a preempted machine may lose power before it has handed over its chunks.
fn is_last(me: NodeId, members: &[MemberStatus]) -> bool {
    // Do not wait for nodes that have left to return. `--count` restarts them only after their
    // siblings have exited, and this node may be waiting for that restart before it stops too.
    let is_gone = |status: &MemberStatus| status.replaceable || status.leaving;
    // A data node that is stopping takes no new ID, and so cannot take over a vote. It may itself
    // be waiting for the draining voter to restart.
    let cannot_vote = |status: &MemberStatus| status.waits_to_leave && !status.caught_up;
    let fits = |status: &MemberStatus| match status.node == me {
        true => !status.leaving,
        false => is_gone(status) || cannot_vote(status),
    };
    members.iter().any(|status| status.live && status.leaving) && members.iter().all(fits)
}

/// Chooses the voters. The caller handles the case in which this node is the last one left.
fn plan_voters(
    me: NodeId,
    current: &Configuration,
    members: &[MemberStatus],
    voters_max: usize,
) -> BTreeSet<NodeId> {
    let status = |node: NodeId| members.iter().find(|status| status.node == node);
    let mut voters = current.voters.clone();
    let eligible = |status: &&MemberStatus| status.live && !status.leaving && status.has_space;
    let is_standby = |status: &&MemberStatus| status.caught_up && !current.is_voter(status.node);
    let mut standbys: Vec<MemberStatus> =
        members.iter().filter(eligible).filter(is_standby).copied().collect();
    let must_replace = |node: NodeId| {
        let must_replace = |status: &MemberStatus| {
            status.replaceable || status.leaving || status.live && !status.large
        };
        node != me && status(node).is_none_or(must_replace)
    };
    let is_merely_small = |node: NodeId| status(node).is_some_and(|status| eligible(&status));
    let stays = |node: NodeId| status(node).is_some_and(|status| status.live && !status.leaving);
    let mut to_replace: Vec<NodeId> =
        current.voters.iter().copied().filter(|&voter| must_replace(voter)).collect();
    // Replace dead voters first, because draining and small ones can still vote.
    to_replace.sort_by_key(|&voter| {
        let is_live = status(voter).is_some_and(|status| status.live);
        (stays(voter), is_merely_small(voter), is_live)
    });
    let mut unreplaced = VecDeque::new();
    for voter in to_replace {
        if standbys.iter().any(|standby| standby.large || !is_merely_small(voter)) {
            voters.remove(&voter);
            voters.extend(take_standby(members, &voters, &mut standbys));
        } else {
            unreplaced.push_back(voter);
        }
    }
    // Reduce two voters to one, because losing either of two stops the cluster. There are two
    // voters only after a draining sole voter has promoted its successor.
    if voters.len() == 2
        && let Some(voter) = unreplaced.pop_front()
    {
        voters.remove(&voter);
    }
    while voters.len() > limits::VOTERS {
        // Leave an odd number of voters.
        let count = if voters.len().is_multiple_of(2) { 1 } else { 2 };
        if unreplaced.len() < count {
            break;
        }
        let mut remaining = voters.clone();
        let gone: Vec<NodeId> = unreplaced.drain(..count).collect();
        gone.iter().for_each(|voter| _ = remaining.remove(voter));
        // Check that the remaining voters have a live quorum. If some are down, the quorum may
        // depend on the draining voters.
        let live = remaining
            .iter()
            .filter(|&&voter| voter == me || status(voter).is_some_and(|status| status.live))
            .count();
        // A voter that is healthy but small is removed only if all remaining voters have enough
        // memory for the namespace.
        let voter_has_space =
            |&voter: &NodeId| status(voter).is_some_and(|member| member.live && member.has_space);
        if 2 * live <= remaining.len()
            || gone.into_iter().any(stays) && !remaining.iter().all(voter_has_space)
        {
            break;
        }
        voters = remaining;
    }
    let candidates = members.iter().filter(eligible);
    let large = candidates.clone().filter(|status| status.large).count();
    let wanted = voters_wanted_of(candidates.count(), large).min(voters_max);
    let large_standbys = standbys.iter().filter(|standby| standby.large).count();
    // The largest permitted number of voters for which there are enough standbys.
    let target = [(limits::VOTERS_MAX, large_standbys), (limits::VOTERS, standbys.len())]
        .into_iter()
        .find(|&(count, standbys)| count <= wanted && count <= voters.len() + standbys)
        .map(|(count, _)| count);
    if let Some(count) = target {
        let (mut grown, mut rest) = (voters.clone(), standbys.clone());
        while grown.len() < count {
            grown.extend(take_standby(members, &grown, &mut rest));
        }
        // Wait for the standbys of other zones rather than make the quorum depend on one zone. That
        // zone may have just failed.
        let survives_zone = voters.len() >= limits::VOTERS && !has_zone_majority(members, &voters);
        if !(survives_zone && has_zone_majority(members, &grown)) {
            (voters, standbys) = (grown, rest);
        }
    }
    // Rebalance across zones only while all voters are up. Otherwise the quorum would depend on the
    // newly promoted standby, which is better used to replace the dead voter.
    let is_up = |&voter: &NodeId| status(voter).is_some_and(|status| status.live);
    if voters == current.voters && voters.iter().all(is_up) {
        spread(me, members, &mut voters, &standbys);
    }
    let is_ready =
        |&voter: &NodeId| stays(voter) && status(voter).is_some_and(|member| member.caught_up);
    // If one of five voters is gone and two of the rest share a zone, losing that zone would stop
    // the cluster. Three voters survive it.
    let mut remaining = voters.clone();
    remaining.retain(|voter| is_up(voter) || !unreplaced.contains(voter));
    let zones = zones_of(members, &remaining);
    let distinct_zones = zones.iter().collect::<BTreeSet<_>>().len();
    // They also survive it if a replacement would give one zone the majority.
    let gains_majority = distinct_zones >= limits::VOTERS
        && has_zone_majority(members, &voters)
        && !has_zone_majority(members, &current.voters);
    if (voters == current.voters && voters_max == limits::VOTERS || gains_majority)
        && remaining.len() > limits::VOTERS
        && (remaining == voters || distinct_zones < zones.len())
        && remaining.iter().all(is_ready)
    {
        voters = remaining;
        while voters.len() > limits::VOTERS
            && let Some(voter) = most_crowded(me, members, &voters)
        {
            voters.remove(&voter.node);
        }
    }
    voters
}

/// The zone of each voter that has one.
fn zones_of<'a>(members: &[MemberStatus<'a>], voters: &BTreeSet<NodeId>) -> Vec<&'a str> {
    let voting = members.iter().filter(|status| voters.contains(&status.node));
    voting.map(|status| status.zone).filter(|zone| !zone.is_empty()).collect()
}

/// Whether most of the voters are in one zone.
fn has_zone_majority(members: &[MemberStatus], voters: &BTreeSet<NodeId>) -> bool {
    let zones = zones_of(members, voters);
    let votes = |zone: &&str| zones.iter().filter(|other| *other == zone).count();
    zones.iter().any(|zone| 2 * votes(zone) > voters.len())
}

/// Takes the best standby: preferably a large one, and then from the zone with the fewest voters.
fn take_standby(
    members: &[MemberStatus],
    voters: &BTreeSet<NodeId>,
    standbys: &mut Vec<MemberStatus>,
) -> Option<NodeId> {
    let zones = zones_of(members, voters);
    let votes = |at: usize| zones.iter().filter(|zone| **zone == standbys[at].zone).count();
    let best = (0..standbys.len()).min_by_key(|&at| (!standbys[at].large, votes(at)))?;
    Some(standbys.remove(best).node)
}

/// A voter other than this node, from a zone with the most voters.
fn most_crowded<'a, 'b>(
    me: NodeId,
    members: &'b [MemberStatus<'a>],
    voters: &BTreeSet<NodeId>,
) -> Option<&'b MemberStatus<'a>> {
    let zones = zones_of(members, voters);
    let others = members.iter().filter(|status| status.node != me && voters.contains(&status.node));
    others.max_by_key(|status| zones.iter().filter(|zone| **zone == status.zone).count())
}

/// Moves one vote to another zone if that improves the balance.
fn spread(
    me: NodeId,
    members: &[MemberStatus],
    voters: &mut BTreeSet<NodeId>,
    standbys: &[MemberStatus],
) {
    let zones = zones_of(members, voters);
    let votes = |status: &&MemberStatus| zones.iter().filter(|zone| **zone == status.zone).count();
    let large = standbys.iter().filter(|standby| standby.large);
    let (Some(voter), Some(standby)) = (most_crowded(me, members, voters), large.min_by_key(votes))
    else {
        return;
    };
    if votes(&voter) >= votes(&standby) + 2 {
        voters.remove(&voter.node);
        voters.insert(standby.node);
    }
}

#[cfg(test)]
mod tests;
