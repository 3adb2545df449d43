//! Decides which members vote, and which are learners that only receive the log. A pure function of
//! the members' status.
//!
//! Each member that gets the log costs the leader messages, and keeps the whole tree. So the log
//! goes to the voters and some spares only, eight nodes in all. In a cluster of weak and strong
//! nodes these are the strong ones. They spread over the zones. The price: if all of them die at
//! once, the names are lost.
//!
//! More voters survive more deaths, but each one costs messages for every change. So there is one
//! voter below three nodes, three from three nodes on, five from five on. A spare, which is a
//! learner that has caught up, replaces a dead voter in the same change that removes it. No change
//! leaves fewer than a majority of the new voters alive. The price: without a spare the votes of
//! the dead remain, and `dfs status` says `TOO_FEW_NODES` while only a bare majority is left.
//!
//! The voters spread over the zones (`--zone`), so that a majority survives the death of one zone
//! if there are enough zones.
//!
//! A node that has given up its log gets one again only under a new id, and its chunks are recorded
//! anew. Until they are, they seem to lack a copy. So this happens to one node at a time, and only
//! while nothing else is missing. A silent node keeps its place for some seconds, in which it, or
//! the next incarnation at its address, may come.

use std::collections::{BTreeSet, VecDeque};

use dfs::cluster_map::voters_wanted_of;
use dfs::limits;
use dfs::types::NodeId;

use crate::raft::Configuration;

/// What the leader knows of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus<'a> {
    pub node: NodeId,
    /// Its fault zone. A node without a zone shares it with no other node.
    pub zone: &'a str,
    /// The member has not been declared dead.
    pub living: bool,
    /// It is leaving the cluster, or has left.
    pub leaving: bool,
    /// It is leaving, still lives, and holds no chunks any more.
    pub handed_over: bool,
    /// Its copy of the log is almost up to date.
    pub caught_up: bool,
    /// It was declared dead and will probably not come back, so another member may get its vote.
    pub replaceable: bool,
    /// It was declared dead a moment ago: it may come back, or another incarnation take its place.
    pub awaited: bool,
    /// It has room for the tree.
    pub able: bool,
    /// Or perhaps not: it has to say first how much memory is free.
    pub unsure: bool,
    /// It is able, and lends at least half as much memory as the third largest member. Others vote
    /// only if there are too few of these: the tree could grow no larger than what most voters have
    /// for it.
    pub strong: bool,
    /// It cannot apply the next log entry, or has not answered yet.
    pub halted: bool,
    /// It has given up its log, and has chunks. To get a log again, it has to join anew, and then
    /// nobody finds these chunks until it has announced them.
    pub loses_records: bool,
    /// Some of its chunks have no other copy, because their directories have asked for one.
    pub has_only_copies: bool,
    /// Decides between equal members.
    pub lot: u64,
}

/// How many members vote and get the log.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// The number of voters is never raised above this.
    pub voters: usize,
    /// How many members get the log. More do while some of them leave, or have not caught up.
    pub trees: usize,
    /// Every chunk has its copies, apart from those that are lost, and more than one.
    pub may_lose_records: bool,
}

/// Returns the voters and the learners that the cluster should have. `members` is sorted by id.
///
/// A voter must go if it is leaving, replaceable, weak, or no longer a member. A spare replaces it:
/// a learner that has caught up, and a strong one in place of a weak one. Without a spare the voter
/// keeps its vote, so that the number of voters stays odd. When two of five must go and cannot be
/// replaced, both are removed in one change; the cluster then survives the death of one of the
/// other three. Any other voter loses its vote only to a spare in a zone with fewer voters. The
/// last node votes alone.
pub fn plan_configuration(
    me: NodeId,
    present: &Configuration,
    members: &[MemberStatus],
    wanted: Wanted,
) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let voters = if is_last(me, members) {
        BTreeSet::from([me])
    } else {
        plan_voters(me, present, members, wanted.voters)
    };
    let learners = plan_learners(me, present, members, &voters, wanted);
    (voters, learners)
}

/// The members that get the log without a vote.
fn plan_learners(
    me: NodeId,
    present: &Configuration,
    members: &[MemberStatus],
    voters: &BTreeSet<NodeId>,
    wanted: Wanted,
) -> BTreeSet<NodeId> {
    let has_log = |status: &&MemberStatus| present.contains(status.node);
    let is_limited = wanted.trees < usize::MAX;
    let stays =
        |status: &&MemberStatus| status.living || is_limited && has_log(status) && status.awaited;
    let (voting, others): (Vec<&MemberStatus>, Vec<_>) =
        members.iter().filter(stays).partition(|status| voters.contains(&status.node));
    let others = others.into_iter().filter(|status| status.node != me);
    // Those that leave were voters a moment ago. The leader still counts on what they know.
    let (leaving, staying): (Vec<&MemberStatus>, Vec<_>) =
        others.partition(|one| one.living && one.leaving);
    let leaving: Vec<_> = leaving.into_iter().filter(|one| has_log(one) || !is_limited).collect();
    let spares = if is_limited {
        let count = wanted.trees.saturating_sub(voting.len());
        // One that is leaving may only restart.
        let is_calm = wanted.may_lose_records && leaving.is_empty();
        let has_gone = |voter: &NodeId| {
            let status = members.iter().find(|status| status.node == *voter);
            status.is_none_or(|status| status.replaceable || status.leaving)
        };
        let is_spare = |one: &&MemberStatus| one.living && one.able && !one.loses_records;
        let is_urgent = voters.iter().any(has_gone) && !staying.iter().any(is_spare);
        let zones = zones_of(members, voters);
        // Their files could not be read while they join anew.
        let must_stay = |one: &MemberStatus| one.loses_records && one.has_only_copies;
        let may_come = |one: &&MemberStatus| is_urgent || has_log(one) || !must_stay(one);
        let among: Vec<_> = staying.iter().copied().filter(may_come).collect();
        let mut spares = choose_spares(present, &among, zones, count, is_calm || is_urgent);
        // The others keep their log until these have caught up, or if there are too few.
        if voting.len() + spares.len() < limits::VOTERS || spares.iter().any(|one| !one.caught_up) {
            spares.extend(staying.iter().copied().filter(has_log));
        }
        // To choose another one in its place would be wrong, too.
        spares.retain(|one| !one.unsure);
        spares
    } else {
        staying
    };
    spares.into_iter().chain(leaving).map(|status| status.node).collect()
}

/// Chooses `count` of the members as spares. `zones`: those of the voters. `may_renew`: one of them
/// may lose the records of its chunks.
fn choose_spares<'a, 'b>(
    present: &Configuration,
    members: &[&'b MemberStatus<'a>],
    mut zones: Vec<&'a str>,
    count: usize,
    mut may_renew: bool,
) -> Vec<&'b MemberStatus<'a>> {
    let has_log = |status: &MemberStatus| present.contains(status.node);
    may_renew &= !members.iter().any(|one| has_log(one) && one.loses_records);
    let mut left: Vec<&MemberStatus> = members.iter().copied().filter(|one| one.able).collect();
    let mut spares = Vec::new();
    while spares.len() < count {
        let trees = |zone: &str| zones.iter().filter(|other| **other == zone).count();
        let may_come = |one: &&MemberStatus| has_log(one) || !one.loses_records || may_renew;
        // Who has the log already keeps it, if the others are no better.
        let best = left.iter().copied().filter(may_come).min_by_key(|one| {
            (!one.strong, trees(one.zone), !has_log(one), one.loses_records, one.lot)
        });
        let Some(best) = best else { break };
        may_renew &= has_log(best) || !best.loses_records;
        zones.extend(Some(best.zone).filter(|zone| !zone.is_empty()));
        left.retain(|one| one.node != best.node);
        spares.push(best);
    }
    spares
}

/// Whether this node will soon be the only one: another one has handed over everything and waits to
/// leave, and all the rest do so, too, or are gone. If they kept their votes, this node would never
/// have a majority again.
fn is_last(me: NodeId, members: &[MemberStatus]) -> bool {
    let fits = |status: &MemberStatus| {
        if status.node == me { !status.leaving } else { status.handed_over || status.replaceable }
    };
    members.iter().any(|status| status.handed_over) && members.iter().all(fits)
}

/// The voters as long as this node is not the last one.
fn plan_voters(
    me: NodeId,
    present: &Configuration,
    members: &[MemberStatus],
    most: usize,
) -> BTreeSet<NodeId> {
    let status = |node: NodeId| members.iter().find(|status| status.node == node);
    let mut voters = present.voters.clone();
    let eligible = |status: &&MemberStatus| status.living && !status.leaving && status.able;
    let is_spare = |status: &&MemberStatus| status.caught_up && !present.is_voter(status.node);
    let mut spares: Vec<MemberStatus> =
        members.iter().filter(eligible).filter(is_spare).copied().collect();
    let must_go = |node: NodeId| {
        let must_go = |status: &MemberStatus| {
            status.replaceable || status.leaving || status.living && !status.strong
        };
        node != me && status(node).is_none_or(must_go)
    };
    let is_only_weak = |node: NodeId| status(node).is_some_and(|status| eligible(&status));
    let stays = |node: NodeId| status(node).is_some_and(|status| status.living && !status.leaving);
    let mut to_replace: Vec<NodeId> =
        present.voters.iter().copied().filter(|&voter| must_go(voter)).collect();
    // Dead voters are replaced first: a leaving voter can still vote, and a weak one may go on.
    to_replace.sort_by_key(|&voter| {
        let is_living = status(voter).is_some_and(|status| status.living);
        (stays(voter), is_only_weak(voter), is_living)
    });
    let mut unreplaced = VecDeque::new();
    for voter in to_replace {
        if spares.iter().any(|spare| spare.strong || !is_only_weak(voter)) {
            voters.remove(&voter);
            voters.extend(take_spare(members, &voters, &mut spares));
        } else {
            unreplaced.push_back(voter);
        }
    }
    // With two voters, the loss of either one stops the cluster. There are two only after a single
    // voter that leaves has made another node a voter, to transfer the leadership to it.
    if voters.len() == 2
        && let Some(voter) = unreplaced.pop_front()
    {
        voters.remove(&voter);
    }
    while voters.len() > limits::VOTERS {
        // As many as leave an odd number of voters.
        let count = if voters.len().is_multiple_of(2) { 1 } else { 2 };
        if unreplaced.len() < count {
            break;
        }
        let mut left = voters.clone();
        let gone: Vec<NodeId> = unreplaced.drain(..count).collect();
        gone.iter().for_each(|voter| _ = left.remove(voter));
        // Voters that are leaving still vote, and others may be silent: without the leaving ones
        // there might be no majority.
        let living = left
            .iter()
            .filter(|&&voter| voter == me || status(voter).is_some_and(|status| status.living))
            .count();
        // Who only lacks room goes if those that are left have it.
        let is_able = |&voter: &NodeId| status(voter).is_some_and(|one| one.living && one.able);
        if 2 * living <= left.len() || gone.into_iter().any(stays) && !left.iter().all(is_able) {
            break;
        }
        voters = left;
    }
    let able = members.iter().filter(eligible);
    let strong = able.clone().filter(|status| status.strong).count();
    let wanted = voters_wanted_of(able.count(), strong).min(most);
    let strong_spares = spares.iter().filter(|spare| spare.strong).count();
    // The largest permitted number of voters for which there are enough spares.
    let target = [(limits::VOTERS_MAX, strong_spares), (limits::VOTERS, spares.len())]
        .into_iter()
        .find(|&(count, spares)| count <= wanted && count <= voters.len() + spares)
        .map(|(count, _)| count);
    if let Some(count) = target {
        while voters.len() < count {
            voters.extend(take_spare(members, &voters, &mut spares));
        }
    }
    if voters == present.voters {
        spread(me, members, &mut voters, &spares);
    }
    voters
}

/// The zones in which the voters stand, one for each voter that has a zone.
fn zones_of<'a>(members: &[MemberStatus<'a>], voters: &BTreeSet<NodeId>) -> Vec<&'a str> {
    let voting = members.iter().filter(|status| voters.contains(&status.node));
    voting.map(|status| status.zone).filter(|zone| !zone.is_empty()).collect()
}

/// Removes and returns a strong spare, or a weak one if there is no other: that in whose zone there
/// are the fewest voters.
fn take_spare(
    members: &[MemberStatus],
    voters: &BTreeSet<NodeId>,
    spares: &mut Vec<MemberStatus>,
) -> Option<NodeId> {
    let zones = zones_of(members, voters);
    let votes = |at: usize| zones.iter().filter(|zone| **zone == spares[at].zone).count();
    let best = (0..spares.len()).min_by_key(|&at| (!spares[at].strong, votes(at)))?;
    Some(spares.remove(best).node)
}

/// Moves one vote to another zone, if the zones then have more equal numbers of voters.
fn spread(
    me: NodeId,
    members: &[MemberStatus],
    voters: &mut BTreeSet<NodeId>,
    spares: &[MemberStatus],
) {
    let zones = zones_of(members, voters);
    let votes = |status: &&MemberStatus| zones.iter().filter(|zone| **zone == status.zone).count();
    let others = members.iter().filter(|status| status.node != me && voters.contains(&status.node));
    let strong = spares.iter().filter(|spare| spare.strong);
    let (Some(voter), Some(spare)) = (others.max_by_key(votes), strong.min_by_key(votes)) else {
        return;
    };
    if votes(&voter) >= votes(&spare) + 2 {
        voters.remove(&voter.node);
        voters.insert(spare.node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs::random::Random;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|&id| NodeId(id)).collect()
    }

    fn present(voters: &[u64], learners: &[u64]) -> Configuration {
        Configuration { voters: ids(voters), learners: ids(learners), ..Default::default() }
    }

    fn healthy(node: u64) -> MemberStatus<'static> {
        MemberStatus {
            node: NodeId(node),
            zone: "",
            living: true,
            leaving: false,
            handed_over: false,
            caught_up: true,
            replaceable: false,
            awaited: false,
            able: true,
            unsure: false,
            strong: true,
            halted: false,
            loses_records: false,
            has_only_copies: false,
            lot: node,
        }
    }

    fn dead(node: u64) -> MemberStatus<'static> {
        MemberStatus { living: false, caught_up: false, replaceable: true, ..healthy(node) }
    }

    const EVERYWHERE: Wanted =
        Wanted { voters: limits::VOTERS_MAX, trees: usize::MAX, may_lose_records: true };
    const EIGHT: Wanted = Wanted { trees: limits::TREES_MAX, ..EVERYWHERE };

    fn plan(
        present: &Configuration,
        members: &[MemberStatus],
    ) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        plan_configuration(NodeId(1), present, members, EVERYWHERE)
    }

    #[test]
    fn one_voter_below_three_nodes_three_from_then_on() {
        assert_eq!(plan(&present(&[1], &[]), &[healthy(1), healthy(2)]), (ids(&[1]), ids(&[2])));
        let late = MemberStatus { caught_up: false, ..healthy(3) };
        assert_eq!(
            plan(&present(&[1], &[2]), &[healthy(1), healthy(2), late]),
            (ids(&[1]), ids(&[2, 3]))
        );
        assert_eq!(
            plan(&present(&[1], &[2, 3]), &[healthy(1), healthy(2), healthy(3), healthy(4)]),
            (ids(&[1, 2, 3]), ids(&[4]))
        );
    }

    #[test]
    fn a_dead_voter_is_replaced_by_a_spare_and_kept_without_one() {
        let three = present(&[1, 2, 3], &[]);
        assert_eq!(plan(&three, &[healthy(1), dead(2), healthy(3)]), (ids(&[1, 2, 3]), ids(&[])));
        let spare = present(&[1, 2, 3], &[4]);
        assert_eq!(
            plan(&spare, &[healthy(1), dead(2), healthy(3), healthy(4)]),
            (ids(&[1, 3, 4]), ids(&[]))
        );
        let recently_dead = MemberStatus { replaceable: false, ..dead(2) };
        assert_eq!(
            plan(&spare, &[healthy(1), recently_dead, healthy(3), healthy(4)]),
            (ids(&[1, 2, 3]), ids(&[4]))
        );
        // A voter that is no longer a member: its address has a new incarnation.
        assert_eq!(
            plan(&spare, &[healthy(1), healthy(3), healthy(4)]),
            (ids(&[1, 3, 4]), ids(&[]))
        );
    }

    #[test]
    fn a_leaving_voter_is_replaced() {
        let leaving = MemberStatus { leaving: true, ..healthy(2) };
        let (voters, _) =
            plan(&present(&[1, 2, 3], &[4]), &[healthy(1), leaving, healthy(3), healthy(4)]);
        assert_eq!(voters, ids(&[1, 3, 4]));
        assert_eq!(plan(&present(&[1, 2], &[]), &[healthy(1), leaving]).0, ids(&[1]));
        assert_eq!(
            plan(&present(&[1, 2, 3], &[]), &[healthy(1), leaving, healthy(3)]).0,
            ids(&[1, 2, 3])
        );
        // Of three voters one is gone. When the second has handed over its chunks, it may go, too.
        assert_eq!(
            plan(&present(&[1, 2, 3], &[]), &[healthy(1), leaving, dead(3)]).0,
            ids(&[1, 2, 3])
        );
        let last = MemberStatus { handed_over: true, ..leaving };
        assert_eq!(
            plan(&present(&[1, 2, 3], &[]), &[healthy(1), last, dead(3)]),
            (ids(&[1]), ids(&[2]))
        );
    }

    #[test]
    fn five_vote_once_there_are_five() {
        let five: Vec<MemberStatus> = (1..=5).map(healthy).collect();
        assert_eq!(plan(&present(&[1, 2, 3], &[4, 5]), &five).0, ids(&[1, 2, 3, 4, 5]));
        assert_eq!(plan(&present(&[1], &[2, 3, 4, 5]), &five).0, ids(&[1, 2, 3, 4, 5]));
        // There are never four voters, however many nodes there are.
        let late = MemberStatus { caught_up: false, ..healthy(5) };
        assert_eq!(
            plan(
                &present(&[1, 2, 3], &[4, 5]),
                &[healthy(1), healthy(2), healthy(3), healthy(4), late]
            )
            .0,
            ids(&[1, 2, 3])
        );
        assert_eq!(
            plan(
                &present(&[1], &[2, 3, 4, 5]),
                &[healthy(1), healthy(2), healthy(3), healthy(4), late]
            )
            .0,
            ids(&[1, 2, 3])
        );
        let leaving = MemberStatus { leaving: true, ..healthy(5) };
        assert_eq!(
            plan(
                &present(&[1, 2, 3], &[4, 5]),
                &[healthy(1), healthy(2), healthy(3), healthy(4), leaving]
            )
            .0,
            ids(&[1, 2, 3])
        );
        let seven: Vec<MemberStatus> = (1..=7).map(healthy).collect();
        assert_eq!(
            plan(&present(&[1, 2, 3, 4, 5], &[6, 7]), &seven),
            (ids(&[1, 2, 3, 4, 5]), ids(&[6, 7]))
        );
        let one = Wanted { voters: 1, ..EVERYWHERE };
        assert_eq!(
            plan_configuration(NodeId(1), &present(&[1], &[2, 3]), &seven, one).0,
            ids(&[1]),
            "while the cluster is formed"
        );
    }

    #[test]
    fn a_majority_survives_the_death_of_one_zone() {
        let zone = |node: u64| ["a", "b", "c"][(node as usize - 1) / 3];
        let mut nine: Vec<MemberStatus> =
            (1..=9).map(|node| MemberStatus { zone: zone(node), ..healthy(node) }).collect();
        let all_at_once = present(&[1], &[2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(plan(&all_at_once, &nine).0, ids(&[1, 2, 4, 5, 7]));
        // The nodes of the third zone came last, when there were five voters already.
        let zone_by_zone = present(&[1, 2, 3, 4, 5], &[6, 7, 8, 9]);
        assert_eq!(plan(&zone_by_zone, &nine).0, ids(&[1, 2, 4, 5, 7]));
        let balanced = present(&[1, 2, 4, 5, 7], &[3, 6, 8, 9]);
        assert_eq!(plan(&balanced, &nine).0, balanced.voters, "at rest");
        nine[6] = MemberStatus { zone: "c", ..dead(7) };
        assert_eq!(plan(&balanced, &nine).0, ids(&[1, 2, 4, 5, 8]));
        let alone = present(&[1], &[]);
        let three = Wanted { voters: limits::VOTERS, ..EVERYWHERE };
        let three = plan_configuration(NodeId(1), &alone, &nine, three).0;
        assert_eq!(three, ids(&[1, 4, 8]));
    }

    /// The configuration with at most eight trees.
    fn plan_eight(
        present: &Configuration,
        members: &[MemberStatus],
    ) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        plan_configuration(NodeId(1), present, members, EIGHT)
    }

    #[test]
    fn eight_of_many_nodes_get_the_log() {
        let mut twenty: Vec<MemberStatus> = (1..=20).map(healthy).collect();
        let everywhere = present(&[1, 2, 3, 4, 5], &(6..=20).collect::<Vec<u64>>());
        let eight = present(&[1, 2, 3, 4, 5], &[6, 7, 8]);
        let planned = (eight.voters.clone(), eight.learners.clone());
        assert_eq!(plan_eight(&everywhere, &twenty), planned);
        assert_eq!(plan_eight(&eight, &twenty), planned, "at rest");
        twenty.insert(0, MemberStatus { lot: 0, ..healthy(0) });
        assert_eq!(plan_eight(&eight, &twenty), planned, "a new node has no better claim");
        twenty.remove(0);
        // A spare gets the vote of a dead voter. Another node gets the tree, and until it has that,
        // nobody gives one up.
        twenty[1] = dead(2);
        twenty[8].caught_up = false;
        let after = (ids(&[1, 3, 4, 5, 6]), ids(&[7, 8, 9]));
        assert_eq!(plan_eight(&eight, &twenty), after);
        let (_, learners) = plan_eight(&everywhere, &twenty);
        assert!(learners.len() > 3);
        // One that leaves keeps the log to its end.
        twenty[6].leaving = true;
        twenty[8].caught_up = true;
        assert_eq!(plan_eight(&eight, &twenty).1, ids(&[7, 8, 9, 10]));
    }

    /// Applies the plan until it changes nothing. Members with the log have caught up by then.
    fn settle(present: Configuration, members: &mut [MemberStatus]) -> Configuration {
        let mut present = present;
        for _ in 0..100 {
            members.iter_mut().for_each(|one| one.caught_up = present.contains(one.node));
            let (voters, learners) = plan_eight(&present, members);
            if (&voters, &learners) == (&present.voters, &present.learners) {
                return present;
            }
            (present.voters, present.learners) = (voters, learners);
        }
        panic!("it never comes to rest: {present:?}");
    }

    #[test]
    fn trees_spread_over_the_zones_although_others_have_the_log() {
        let zone = |node| if node <= 9 { "a" } else { "b" };
        let one = |node| MemberStatus { zone: zone(node), ..healthy(node) };
        let mut members: Vec<MemberStatus> = (1..=18).map(one).collect();
        let first = settle(present(&[1, 2, 3, 4, 5], &[6, 7, 8, 9]), &mut members[..9]);
        assert_eq!(first.members().len(), limits::TREES_MAX);
        let both = settle(first, &mut members);
        let there = |nodes: &BTreeSet<NodeId>| nodes.iter().filter(|node| node.0 > 9).count();
        assert_eq!((both.members().len(), there(&both.members())), (8, 4));
        assert_eq!(there(&both.voters), 2);
    }

    #[test]
    fn stores_take_new_ids_one_at_a_time() {
        let mut members: Vec<MemberStatus> = (1..=20).map(healthy).collect();
        members[8..].iter_mut().for_each(|one| (one.loses_records, one.caught_up) = (true, false));
        let before = present(&[1, 2, 3, 4, 5], &[6, 7, 8]);
        let plan = |present: &Configuration, members: &[MemberStatus], may_lose_records| {
            let wanted = Wanted { may_lose_records, ..EIGHT };
            plan_configuration(NodeId(1), present, members, wanted).1
        };
        // Two spares die. Their next incarnations may come in a moment.
        let silent = |node| MemberStatus { awaited: true, ..dead(node) };
        (members[6], members[7]) = (silent(7), silent(8));
        assert_eq!(plan(&before, &members, true), ids(&[6, 7, 8]));
        (members[6], members[7]) = (dead(7), dead(8));
        assert_eq!(plan(&before, &members, false), ids(&[6]), "copies are missing");
        let next = present(&[1, 2, 3, 4, 5], &[6, 9]);
        assert_eq!(plan(&before, &members, true), next.learners);
        members[8].has_only_copies = true;
        assert_eq!(plan(&before, &members, true), ids(&[6, 10]));
        assert_eq!(plan(&next, &members, true), next.learners, "it has not taken its new id yet");
        // It has: its old id is dead, and the new one is chosen before any other store.
        members[8] = MemberStatus { loses_records: true, ..silent(9) };
        assert_eq!(plan(&next, &members, true), next.learners);
        members.remove(8);
        members.push(MemberStatus { caught_up: false, lot: 9, ..healthy(21) });
        assert_eq!(plan(&next, &members, false), ids(&[6, 21]));
        // A leaving spare may only restart.
        let next = present(&[1, 2, 3, 4, 5], &[6, 21]);
        members[5].leaving = true;
        assert_eq!(plan(&next, &members, true), next.learners);
        // Without a spare, nobody can replace a dead voter.
        members.retain(|one| one.node != NodeId(6) && one.node != NodeId(21));
        assert_eq!(plan(&next, &members, false), ids(&[]), "all voters live");
        members[1] = dead(2);
        assert_eq!(plan(&next, &members, false), ids(&[10]));
    }

    #[test]
    fn lack_of_room_takes_no_vote_unless_others_have_room() {
        let full = |node| MemberStatus { strong: false, able: false, ..healthy(node) };
        let mut members: Vec<MemberStatus> = (1..=8).map(full).collect();
        let before = present(&[1, 2, 3, 4, 5], &[6, 7, 8]);
        assert_eq!(plan_eight(&before, &members).0, before.voters);
        (1..=3).for_each(|node| members[node as usize - 1] = healthy(node));
        members[2].living = false;
        assert_eq!(plan_eight(&before, &members).0, before.voters, "one of them is silent");
        members[2].living = true;
        assert_eq!(plan_eight(&before, &members), (ids(&[1, 2, 3]), ids(&[])));
        let two = present(&[1], &[2]);
        assert_eq!(plan_eight(&two, &[healthy(1), full(2)]).1, ids(&[2]), "the only other copy");
    }

    #[test]
    fn nobody_gets_the_tree_before_it_has_said_how_much_room_it_has() {
        let mut members: Vec<MemberStatus> = (1..=12).map(healthy).collect();
        members[7] = dead(8);
        members[8].unsure = true;
        let before = present(&[1, 2, 3, 4, 5], &[6, 7, 8]);
        assert_eq!(plan_eight(&before, &members).1, ids(&[6, 7]), "and no other in its place");
        members[8].unsure = false;
        assert_eq!(plan_eight(&before, &members).1, ids(&[6, 7, 9]));
    }

    #[test]
    fn weak_nodes_vote_only_if_there_are_too_few_strong_ones() {
        let weak = |node| MemberStatus { strong: false, ..healthy(node) };
        let mut members: Vec<MemberStatus> = (1..=3).map(healthy).collect();
        members.extend((4..=20).map(weak));
        let before = present(&[1, 2, 3], &[4, 5, 6, 7, 8]);
        assert_eq!(plan_eight(&before, &members).0, before.voters);
        members[2] = dead(3);
        let (voters, learners) = plan_eight(&before, &members);
        assert_eq!(voters, ids(&[1, 2, 4]));
        // The strong one returns under a new id.
        members[2] = healthy(3);
        let meanwhile = Configuration { voters, learners, ..Default::default() };
        assert_eq!(plan_eight(&meanwhile, &members).0, before.voters);
    }

    #[test]
    fn strong_nodes_vote_and_weak_ones_get_the_tree_only_if_they_have_room() {
        let weak = |node| MemberStatus { strong: false, able: false, ..healthy(node) };
        let mut members: Vec<MemberStatus> = (1..=20).map(weak).collect();
        (1..=3).for_each(|node| members[node as usize - 1] = healthy(node));
        let mixed = present(&[1, 2, 3, 4, 5], &[6, 7, 8]);
        assert_eq!(plan_eight(&mixed, &members), (ids(&[1, 2, 3]), ids(&[])));
        members.iter_mut().for_each(|status| status.able = true);
        assert_eq!(plan_eight(&mixed, &members), (ids(&[1, 2, 3]), ids(&[4, 5, 6, 7, 8])));
        // The strong ones came last.
        (18..=20).for_each(|node| members[node as usize - 1] = healthy(node));
        (1..=3).for_each(|node| members[node as usize - 1] = weak(node));
        let before = present(&[1, 2, 3], &[4, 5, 6, 7, 8]);
        let (voters, learners) = plan_eight(&before, &members);
        assert_eq!(voters, ids(&[1, 18, 19]), "the leader must first hand over");
        let before = Configuration { voters, learners, ..Default::default() };
        let (voters, _) = plan_configuration(NodeId(18), &before, &members, EIGHT);
        assert_eq!(voters, ids(&[18, 19, 20]));
    }

    #[test]
    fn five_become_three_when_two_are_gone_and_cannot_be_replaced() {
        let five = present(&[1, 2, 3, 4, 5], &[]);
        // With one dead voter, the other four of five may lose one more, just like three of three.
        assert_eq!(
            plan(&five, &[healthy(1), dead(2), healthy(3), healthy(4), healthy(5)]).0,
            five.voters
        );
        assert_eq!(
            plan(&five, &[healthy(1), dead(2), dead(3), healthy(4), healthy(5)]).0,
            ids(&[1, 4, 5])
        );
        let recently_dead = MemberStatus { replaceable: false, ..dead(3) };
        assert_eq!(
            plan(&five, &[healthy(1), dead(2), recently_dead, healthy(4), healthy(5)]).0,
            five.voters,
            "it may come back"
        );
        let spare = present(&[1, 2, 3, 4, 5], &[6]);
        assert_eq!(
            plan(&spare, &[healthy(1), dead(2), healthy(3), healthy(4), healthy(5), healthy(6)]).0,
            ids(&[1, 3, 4, 5, 6])
        );
        assert_eq!(
            plan(&spare, &[healthy(1), dead(2), dead(3), healthy(4), healthy(5), healthy(6)]).0,
            ids(&[1, 3, 4, 5, 6]),
            "still five"
        );
        // A leaving voter is alive: the dead are replaced before it.
        let leaving = MemberStatus { leaving: true, ..healthy(2) };
        assert_eq!(
            plan(&five, &[healthy(1), leaving, healthy(3), healthy(4), healthy(5)]).0,
            five.voters
        );
        assert_eq!(
            plan(&spare, &[healthy(1), leaving, dead(3), healthy(4), healthy(5), healthy(6)]).0,
            ids(&[1, 2, 4, 5, 6])
        );
        assert_eq!(
            plan(&five, &[healthy(1), leaving, dead(3), dead(4), healthy(5)]).0,
            ids(&[1, 2, 5])
        );
        assert_eq!(
            plan(&present(&[1, 2, 3, 4], &[]), &[healthy(1), dead(2), healthy(3), healthy(4)]).0,
            ids(&[1, 3, 4])
        );
    }

    /// Draws nodes in random states, some of them voters. A majority of the voters is alive,
    /// because otherwise there would be no leader to call the function.
    fn draw(random: &mut Random) -> (Configuration, Vec<MemberStatus<'static>>) {
        loop {
            let count = 1 + random.below(8);
            let mut members: Vec<MemberStatus> = vec![healthy(1)];
            for node in 2..=count {
                let mut status = if random.chance(1, 3) { dead(node) } else { healthy(node) };
                status.replaceable &= random.chance(2, 3);
                status.caught_up &= random.chance(3, 4);
                status.leaving = status.living && random.chance(1, 6);
                status.handed_over = status.leaving && random.chance(1, 2);
                members.push(status);
            }
            let mut voters = ids(&[1]);
            let size = [1, 3, 3, 5, 5, 2, 4][random.below(7) as usize];
            (0..20).for_each(|_| {
                if voters.len() < size {
                    // The id beyond the list stands for a voter that is no longer a member.
                    voters.insert(NodeId(1 + random.below(count + 1)));
                }
            });
            let living = voters.iter().filter(|&&voter| lives(&members, voter)).count();
            if 2 * living > voters.len() {
                return (Configuration { voters, ..Default::default() }, members);
            }
        }
    }

    fn lives(members: &[MemberStatus], node: NodeId) -> bool {
        members.iter().any(|status| status.node == node && status.living)
    }

    #[test]
    fn no_step_loses_the_majority_and_all_steps_end() {
        let mut random = Random::new(7);
        for round in 0..20_000 {
            let (mut present, mut members) = draw(&mut random);
            let mut steps = 0;
            loop {
                let (voters, learners) = plan(&present, &members);
                let context =
                    format!("round {round}: {present:?} became {voters:?} of {members:?}");
                let living = voters.iter().filter(|&&voter| lives(&members, voter)).count();
                assert!(2 * living > voters.len(), "a majority of the new voters lives: {context}");
                assert!(voters.contains(&NodeId(1)) && voters.is_disjoint(&learners), "{context}");
                assert!(
                    !voters.len().is_multiple_of(2) || present.voters.len().is_multiple_of(2),
                    "{context}"
                );
                assert!(
                    voters.len() >= present.voters.len().min(limits::VOTERS)
                        || present.voters.len() == 2
                        || is_last(NodeId(1), &members),
                    "{context}"
                );
                let find = |node: &NodeId| members.iter().find(|status| status.node == *node);
                let may_go = |node: &NodeId| {
                    find(node).is_none_or(|status| status.replaceable || status.leaving)
                };
                assert!(
                    present.voters.difference(&voters).all(may_go),
                    "only voters that are gone lose the vote: {context}"
                );
                let may_come = |node: &NodeId| {
                    find(node).is_some_and(|one| one.living && !one.leaving && one.caught_up)
                };
                assert!(voters.difference(&present.voters).all(may_come), "{context}");
                if voters == present.voters {
                    break;
                }
                (present.voters, present.learners) = (voters, learners);
                steps += 1;
                assert!(steps <= 2, "{context}");
            }
            // Once all living members have caught up, and all others are replaceable, there are
            // enough voters.
            members.iter_mut().for_each(|status| {
                (status.caught_up, status.replaceable) = (status.living, !status.living)
            });
            let eligible = members.iter().filter(|status| status.living && !status.leaving).count();
            (0..3).for_each(|_| (present.voters, present.learners) = plan(&present, &members));
            assert_eq!(plan(&present, &members).0, present.voters, "at rest");
            assert!(
                present.voters.len() >= voters_wanted_of(eligible, eligible),
                "{present:?} of {members:?}"
            );
            let unfit = |voter: &&NodeId| {
                !members.iter().any(|one| one.node == **voter && one.living && !one.leaving)
            };
            let others =
                present.voters.iter().filter(|&&voter| voter != NodeId(1)).filter(unfit).count();
            let spare = members
                .iter()
                .any(|one| one.living && !one.leaving && !present.voters.contains(&one.node));
            assert!(
                others == 0 || !spare,
                "a spare has every place that is free: {present:?} of {members:?}"
            );
        }
    }
}
