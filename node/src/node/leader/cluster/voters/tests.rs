//! Tests of how the leader chooses Raft voters and learners. Node 1 is the leader. A standby is a
//! learner that can replace a voter.

use dfs_proto::random::Random;

use super::*;

fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().map(|&id| NodeId(id)).collect()
}

fn current(voters: &[u64], learners: &[u64]) -> Configuration {
    Configuration { voters: ids(voters), learners: ids(learners), ..Default::default() }
}

fn healthy(node: u64) -> MemberStatus<'static> {
    MemberStatus {
        node: NodeId(node),
        zone: "",
        live: true,
        leaving: false,
        waits_to_leave: false,
        caught_up: true,
        is_blank: false,
        replaceable: false,
        awaited: false,
        has_space: true,
        is_space_unknown: false,
        large: true,
        halted: false,
        needs_new_id: false,
        has_sole_replicas: false,
        slow: false,
        tiebreak: node,
    }
}

fn dead(node: u64) -> MemberStatus<'static> {
    MemberStatus { live: false, caught_up: false, replaceable: true, ..healthy(node) }
}

const UNLIMITED: TargetSize =
    TargetSize { voters: limits::VOTERS_MAX, metadata_nodes: usize::MAX, may_change_id: true };
const EIGHT: TargetSize = TargetSize { metadata_nodes: limits::METADATA_NODES_MAX, ..UNLIMITED };

fn plan(current: &Configuration, members: &[MemberStatus]) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    plan_configuration(NodeId(1), current, members, UNLIMITED)
}

#[test]
fn grows_to_three_voters_at_three_nodes() {
    assert_eq!(plan(&current(&[1], &[]), &[healthy(1), healthy(2)]), (ids(&[1]), ids(&[2])));
    let late = MemberStatus { caught_up: false, ..healthy(3) };
    assert_eq!(
        plan(&current(&[1], &[2]), &[healthy(1), healthy(2), late]),
        (ids(&[1]), ids(&[2, 3]))
    );
    assert_eq!(
        plan(&current(&[1], &[2, 3]), &[healthy(1), healthy(2), healthy(3), healthy(4)]),
        (ids(&[1, 2, 3]), ids(&[4]))
    );
}

#[test]
fn growing_to_five_voters_gives_no_zone_a_majority() {
    let in_zone = |(node, zone)| MemberStatus { zone, ..healthy(node) };
    let mut members = [(1, "a"), (2, "b"), (3, "c"), (4, "c"), (5, "c"), (6, "d")].map(in_zone);
    let three = current(&[1, 2, 3], &[4, 5, 6]);
    assert_eq!(plan(&three, &members).0, ids(&[1, 2, 3, 4, 6]));
    members[5].caught_up = false;
    assert_eq!(plan(&three, &members).0, ids(&[1, 2, 3]));
}

#[test]
fn replaces_dead_voter_only_with_standby() {
    let three = current(&[1, 2, 3], &[]);
    assert_eq!(plan(&three, &[healthy(1), dead(2), healthy(3)]), (ids(&[1, 2, 3]), ids(&[])));
    let standby = current(&[1, 2, 3], &[4]);
    assert_eq!(
        plan(&standby, &[healthy(1), dead(2), healthy(3), healthy(4)]),
        (ids(&[1, 3, 4]), ids(&[]))
    );
    let recently_dead = MemberStatus { replaceable: false, ..dead(2) };
    assert_eq!(
        plan(&standby, &[healthy(1), recently_dead, healthy(3), healthy(4)]),
        (ids(&[1, 2, 3]), ids(&[4]))
    );
    // Voter 2 is no longer a member, as happens when a node restarts under a new ID.
    assert_eq!(plan(&standby, &[healthy(1), healthy(3), healthy(4)]), (ids(&[1, 3, 4]), ids(&[])));
}

#[test]
fn does_not_rebalance_while_a_voter_is_down() {
    let in_zone = |node, zone| MemberStatus { zone, ..healthy(node) };
    let mut members = [in_zone(1, "a"), in_zone(2, "a"), in_zone(3, "b"), in_zone(4, "c")];
    assert_eq!(plan(&current(&[1, 2, 3], &[4]), &members).0, ids(&[1, 3, 4]));
    members[2].live = false;
    assert_eq!(plan(&current(&[1, 2, 3], &[4]), &members).0, ids(&[1, 2, 3]));
}

#[test]
fn replaces_draining_voter() {
    let leaving = MemberStatus { leaving: true, ..healthy(2) };
    let (voters, _) =
        plan(&current(&[1, 2, 3], &[4]), &[healthy(1), leaving, healthy(3), healthy(4)]);
    assert_eq!(voters, ids(&[1, 3, 4]));
    assert_eq!(plan(&current(&[1, 2], &[]), &[healthy(1), leaving]).0, ids(&[1]));
    assert_eq!(
        plan(&current(&[1, 2, 3], &[]), &[healthy(1), leaving, healthy(3)]).0,
        ids(&[1, 2, 3])
    );
    // Voter 2 may be preempted at any time, and voter 3 is dead.
    assert_eq!(
        plan(&current(&[1, 2, 3], &[]), &[healthy(1), leaving, dead(3)]),
        (ids(&[1]), ids(&[2]))
    );
}

#[test]
fn last_draining_voter_does_not_wait_for_nodes_that_have_left() {
    let last = MemberStatus { leaving: true, ..healthy(2) };
    let voters = |leaving| {
        let third = MemberStatus { leaving, replaceable: false, ..dead(3) };
        plan(&current(&[1, 2, 3], &[]), &[healthy(1), last, third]).0
    };
    assert_eq!(voters(true), ids(&[1]));
    assert_eq!(voters(false), ids(&[1, 2, 3]), "a silent voter may come back with its log");
}

#[test]
fn last_draining_voter_does_not_wait_for_stopping_data_nodes() {
    let last = MemberStatus { leaving: true, ..healthy(2) };
    let voters = |waits_to_leave, caught_up| {
        let fourth = MemberStatus { waits_to_leave, caught_up, ..healthy(4) };
        plan(&current(&[1, 2, 3], &[4]), &[healthy(1), last, dead(3), fourth]).0
    };
    assert_eq!(voters(true, false), ids(&[1]));
    assert_eq!(voters(true, true), ids(&[1, 2, 4]));
    assert_eq!(voters(false, false), ids(&[1, 2, 3]), "the learner will catch up");
}

#[test]
fn grows_to_five_voters_at_five_nodes() {
    let five: Vec<MemberStatus> = (1..=5).map(healthy).collect();
    assert_eq!(plan(&current(&[1, 2, 3], &[4, 5]), &five).0, ids(&[1, 2, 3, 4, 5]));
    assert_eq!(plan(&current(&[1], &[2, 3, 4, 5]), &five).0, ids(&[1, 2, 3, 4, 5]));
    // There are never four voters, however many nodes there are.
    let late = MemberStatus { caught_up: false, ..healthy(5) };
    assert_eq!(
        plan(
            &current(&[1, 2, 3], &[4, 5]),
            &[healthy(1), healthy(2), healthy(3), healthy(4), late]
        )
        .0,
        ids(&[1, 2, 3])
    );
    assert_eq!(
        plan(
            &current(&[1], &[2, 3, 4, 5]),
            &[healthy(1), healthy(2), healthy(3), healthy(4), late]
        )
        .0,
        ids(&[1, 2, 3])
    );
    let leaving = MemberStatus { leaving: true, ..healthy(5) };
    assert_eq!(
        plan(
            &current(&[1, 2, 3], &[4, 5]),
            &[healthy(1), healthy(2), healthy(3), healthy(4), leaving]
        )
        .0,
        ids(&[1, 2, 3])
    );
    let seven: Vec<MemberStatus> = (1..=7).map(healthy).collect();
    assert_eq!(
        plan(&current(&[1, 2, 3, 4, 5], &[6, 7]), &seven),
        (ids(&[1, 2, 3, 4, 5]), ids(&[6, 7]))
    );
    let single = TargetSize { voters: 1, ..UNLIMITED };
    assert_eq!(
        plan_configuration(NodeId(1), &current(&[1], &[2, 3]), &seven, single).0,
        ids(&[1]),
        "a limit of one voter, as during cluster formation, must be respected"
    );
}

#[test]
fn quorum_survives_zone_loss() {
    let zone = |node: u64| ["a", "b", "c"][(node as usize - 1) / 3];
    let mut nine: Vec<MemberStatus> =
        (1..=9).map(|node| MemberStatus { zone: zone(node), ..healthy(node) }).collect();
    let all_at_once = current(&[1], &[2, 3, 4, 5, 6, 7, 8, 9]);
    assert_eq!(plan(&all_at_once, &nine).0, ids(&[1, 2, 4, 5, 7]));
    // The nodes of the third zone came last, when there were five voters already.
    let zone_by_zone = current(&[1, 2, 3, 4, 5], &[6, 7, 8, 9]);
    assert_eq!(plan(&zone_by_zone, &nine).0, ids(&[1, 2, 4, 5, 7]));
    let balanced = current(&[1, 2, 4, 5, 7], &[3, 6, 8, 9]);
    assert_eq!(plan(&balanced, &nine).0, balanced.voters, "planning again must change nothing");
    nine[6] = MemberStatus { zone: "c", ..dead(7) };
    assert_eq!(plan(&balanced, &nine).0, ids(&[1, 2, 4, 5, 8]));
    let alone = current(&[1], &[]);
    let three = TargetSize { voters: limits::VOTERS, ..UNLIMITED };
    let three = plan_configuration(NodeId(1), &alone, &nine, three).0;
    assert_eq!(three, ids(&[1, 4, 8]));
}

/// Plans with at most eight metadata nodes.
fn plan_eight(
    current: &Configuration,
    members: &[MemberStatus],
) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    plan_configuration(NodeId(1), current, members, EIGHT)
}

#[test]
fn limits_metadata_nodes_to_eight() {
    let mut twenty: Vec<MemberStatus> = (1..=20).map(healthy).collect();
    let everywhere = current(&[1, 2, 3, 4, 5], &(6..=20).collect::<Vec<u64>>());
    let eight = current(&[1, 2, 3, 4, 5], &[6, 7, 8]);
    let planned = (eight.voters.clone(), eight.learners.clone());
    assert_eq!(plan_eight(&everywhere, &twenty), planned);
    assert_eq!(plan_eight(&eight, &twenty), planned, "planning again must change nothing");
    twenty.insert(0, MemberStatus { tiebreak: 0, ..healthy(0) });
    assert_eq!(plan_eight(&eight, &twenty), planned, "a new node displaces no learner");
    twenty.remove(0);
    // A standby replaces a dead voter. Another node becomes a learner, and no learner is dropped
    // until the new one has caught up.
    twenty[1] = dead(2);
    twenty[8].caught_up = false;
    let after = (ids(&[1, 3, 4, 5, 6]), ids(&[7, 8, 9]));
    assert_eq!(plan_eight(&eight, &twenty), after);
    let (_, learners) = plan_eight(&everywhere, &twenty);
    assert!(learners.len() > 3);
    // A draining learner keeps the log until it leaves.
    twenty[6].leaving = true;
    twenty[8].caught_up = true;
    assert_eq!(plan_eight(&eight, &twenty).1, ids(&[7, 8, 9, 10]));
}

#[test]
fn drops_surplus_blank_learners() {
    let blank = |node| MemberStatus { caught_up: false, is_blank: true, ..healthy(node) };
    let mut twenty: Vec<MemberStatus> = (1..=20).map(blank).collect();
    (twenty[0], twenty[19]) = (healthy(1), healthy(20));
    let formed = current(&[1], &(2..=20).collect::<Vec<u64>>());
    assert_eq!(plan_eight(&formed, &twenty).1, ids(&[2, 3, 4, 5, 6, 7, 8, 20]));
}

/// Applies the plan until it converges. Members in the group catch up between steps.
fn converge(current: Configuration, members: &mut [MemberStatus]) -> Configuration {
    let mut current = current;
    for _ in 0..100 {
        members.iter_mut().for_each(|member| member.caught_up = current.contains(member.node));
        let (voters, learners) = plan_eight(&current, members);
        if (&voters, &learners) == (&current.voters, &current.learners) {
            return current;
        }
        (current.voters, current.learners) = (voters, learners);
    }
    panic!("the plan does not converge: {current:?}");
}

#[test]
fn rebalances_metadata_nodes_across_zones() {
    let zone = |node| if node <= 9 { "a" } else { "b" };
    let member = |node| MemberStatus { zone: zone(node), ..healthy(node) };
    let mut members: Vec<MemberStatus> = (1..=18).map(member).collect();
    let first = converge(current(&[1, 2, 3, 4, 5], &[6, 7, 8, 9]), &mut members[..9]);
    assert_eq!(first.members().len(), limits::METADATA_NODES_MAX);
    let both = converge(first, &mut members);
    let there = |nodes: &BTreeSet<NodeId>| nodes.iter().filter(|node| node.0 > 9).count();
    assert_eq!((both.members().len(), there(&both.members())), (8, 4));
    assert_eq!(there(&both.voters), 2);
}

#[test]
fn data_nodes_change_id_one_at_a_time() {
    let mut members: Vec<MemberStatus> = (1..=20).map(healthy).collect();
    members[8..]
        .iter_mut()
        .for_each(|member| (member.needs_new_id, member.caught_up) = (true, false));
    let before = current(&[1, 2, 3, 4, 5], &[6, 7, 8]);
    let plan = |current: &Configuration, members: &[MemberStatus], may_change_id| {
        let wanted = TargetSize { may_change_id, ..EIGHT };
        plan_configuration(NodeId(1), current, members, wanted).1
    };
    // Two standbys die, but may restart shortly.
    let silent = |node| MemberStatus { awaited: true, ..dead(node) };
    (members[6], members[7]) = (silent(7), silent(8));
    assert_eq!(plan(&before, &members, true), ids(&[6, 7, 8]));
    (members[6], members[7]) = (dead(7), dead(8));
    assert_eq!(
        plan(&before, &members, false),
        ids(&[6]),
        "no data node may be promoted while replicas are missing"
    );
    let next = current(&[1, 2, 3, 4, 5], &[6, 9]);
    assert_eq!(plan(&before, &members, true), next.learners);
    members[8].has_sole_replicas = true;
    assert_eq!(plan(&before, &members, true), ids(&[6, 10]));
    assert_eq!(
        plan(&next, &members, true),
        next.learners,
        "the next promotion must wait until node 9 has its new ID"
    );
    // Node 9 restarts as node 21, which is preferred over all other data nodes.
    members[8] = MemberStatus { needs_new_id: true, ..silent(9) };
    assert_eq!(plan(&next, &members, true), next.learners);
    members.remove(8);
    members.push(MemberStatus { caught_up: false, tiebreak: 9, ..healthy(21) });
    assert_eq!(plan(&next, &members, false), ids(&[6, 21]));
    // A draining standby may merely be restarting, so no data node is promoted to replace it.
    let next = current(&[1, 2, 3, 4, 5], &[6, 21]);
    members[5].leaving = true;
    assert_eq!(plan(&next, &members, true), next.learners);
    // A dead voter without a standby forces a promotion, even while replicas are missing.
    members.retain(|member| member.node != NodeId(6) && member.node != NodeId(21));
    assert_eq!(
        plan(&next, &members, false),
        ids(&[]),
        "no promotion is urgent while all voters are alive"
    );
    members[1] = dead(2);
    assert_eq!(plan(&next, &members, false), ids(&[10]));
}

#[test]
fn full_voter_stays_unless_others_have_space() {
    let full = |node| MemberStatus { large: false, has_space: false, ..healthy(node) };
    let mut members: Vec<MemberStatus> = (1..=8).map(full).collect();
    let before = current(&[1, 2, 3, 4, 5], &[6, 7, 8]);
    assert_eq!(plan_eight(&before, &members).0, before.voters);
    (1..=3).for_each(|node| members[node as usize - 1] = healthy(node));
    members[2].live = false;
    assert_eq!(plan_eight(&before, &members).0, before.voters, "node 3 has space but is down");
    members[2].live = true;
    assert_eq!(plan_eight(&before, &members), (ids(&[1, 2, 3]), ids(&[])));
    let two = current(&[1], &[2]);
    assert_eq!(
        plan_eight(&two, &[healthy(1), full(2)]).1,
        ids(&[2]),
        "a full learner must stay if only it and the leader have the namespace"
    );
}

#[test]
fn promotion_waits_for_free_memory_report() {
    let mut members: Vec<MemberStatus> = (1..=12).map(healthy).collect();
    members[7] = dead(8);
    members[8].is_space_unknown = true;
    let before = current(&[1, 2, 3, 4, 5], &[6, 7, 8]);
    assert_eq!(plan_eight(&before, &members).1, ids(&[6, 7]), "node 9 has not reported yet");
    members[8].is_space_unknown = false;
    assert_eq!(plan_eight(&before, &members).1, ids(&[6, 7, 9]));
}

#[test]
fn small_nodes_vote_only_as_fallback() {
    let small = |node| MemberStatus { large: false, ..healthy(node) };
    let mut members: Vec<MemberStatus> = (1..=3).map(healthy).collect();
    members.extend((4..=20).map(small));
    let before = current(&[1, 2, 3], &[4, 5, 6, 7, 8]);
    assert_eq!(plan_eight(&before, &members).0, before.voters);
    members[2] = dead(3);
    let (voters, learners) = plan_eight(&before, &members);
    assert_eq!(voters, ids(&[1, 2, 4]));
    // The large node returns.
    members[2] = healthy(3);
    let meanwhile = Configuration { voters, learners, ..Default::default() };
    assert_eq!(plan_eight(&meanwhile, &members).0, before.voters);
}

#[test]
fn small_nodes_become_learners_only_with_space() {
    let small = |node| MemberStatus { large: false, has_space: false, ..healthy(node) };
    let mut members: Vec<MemberStatus> = (1..=20).map(small).collect();
    (1..=3).for_each(|node| members[node as usize - 1] = healthy(node));
    let mixed = current(&[1, 2, 3, 4, 5], &[6, 7, 8]);
    assert_eq!(plan_eight(&mixed, &members), (ids(&[1, 2, 3]), ids(&[])));
    members.iter_mut().for_each(|status| status.has_space = true);
    assert_eq!(plan_eight(&mixed, &members), (ids(&[1, 2, 3]), ids(&[4, 5, 6, 7, 8])));
    // The large nodes joined last.
    (18..=20).for_each(|node| members[node as usize - 1] = healthy(node));
    (1..=3).for_each(|node| members[node as usize - 1] = small(node));
    let before = current(&[1, 2, 3], &[4, 5, 6, 7, 8]);
    let (voters, learners) = plan_eight(&before, &members);
    assert_eq!(voters, ids(&[1, 18, 19]), "node 1 keeps its vote while it is the leader");
    let before = Configuration { voters, learners, ..Default::default() };
    let (voters, _) = plan_configuration(NodeId(18), &before, &members, EIGHT);
    assert_eq!(voters, ids(&[18, 19, 20]));
}

#[test]
fn shrinks_to_three_voters_without_standbys() {
    let five = current(&[1, 2, 3, 4, 5], &[]);
    // Five voters with one dead tolerate one more failure. Shrinking to three would gain nothing.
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
        "node 3 may come back"
    );
    let standby = current(&[1, 2, 3, 4, 5], &[6]);
    assert_eq!(
        plan(&standby, &[healthy(1), dead(2), healthy(3), healthy(4), healthy(5), healthy(6)]).0,
        ids(&[1, 3, 4, 5, 6])
    );
    assert_eq!(
        plan(&standby, &[healthy(1), dead(2), dead(3), healthy(4), healthy(5), healthy(6)]).0,
        ids(&[1, 3, 4, 5, 6]),
        "one dead voter is replaced, and the other stays to keep the count odd"
    );
    // A draining voter is alive, so dead ones are replaced first.
    let leaving = MemberStatus { leaving: true, ..healthy(2) };
    assert_eq!(
        plan(&five, &[healthy(1), leaving, healthy(3), healthy(4), healthy(5)]).0,
        five.voters
    );
    assert_eq!(
        plan(&standby, &[healthy(1), leaving, dead(3), healthy(4), healthy(5), healthy(6)]).0,
        ids(&[1, 2, 4, 5, 6])
    );
    assert_eq!(
        plan(&five, &[healthy(1), leaving, dead(3), dead(4), healthy(5)]).0,
        ids(&[1, 2, 5])
    );
    assert_eq!(
        plan(&current(&[1, 2, 3, 4], &[]), &[healthy(1), dead(2), healthy(3), healthy(4)]).0,
        ids(&[1, 3, 4])
    );
}

/// Generates nodes in random states, some of them voters. A majority of the voters is alive,
/// because otherwise there would be no leader to call `plan_configuration`.
fn draw(random: &mut Random) -> (Configuration, Vec<MemberStatus<'static>>) {
    loop {
        let count = 1 + random.below(8);
        let mut members: Vec<MemberStatus> = vec![healthy(1)];
        for node in 2..=count {
            let mut status = if random.chance(1, 3) { dead(node) } else { healthy(node) };
            status.replaceable &= random.chance(2, 3);
            status.caught_up &= random.chance(3, 4);
            status.leaving = status.live && random.chance(1, 6);
            members.push(status);
        }
        let mut voters = ids(&[1]);
        let size = [1, 3, 3, 5, 5, 2, 4][random.below(7) as usize];
        (0..20).for_each(|_| {
            if voters.len() < size {
                // The ID `count + 1` stands for a voter that is no longer a member.
                voters.insert(NodeId(1 + random.below(count + 1)));
            }
        });
        let live = voters.iter().filter(|&&voter| is_alive(&members, voter)).count();
        if 2 * live > voters.len() {
            return (Configuration { voters, ..Default::default() }, members);
        }
    }
}

fn is_alive(members: &[MemberStatus], node: NodeId) -> bool {
    members.iter().any(|status| status.node == node && status.live)
}

#[test]
fn random_plans_keep_quorum_and_converge() {
    let mut random = Random::new(7);
    for round in 0..20_000 {
        let (mut current, mut members) = draw(&mut random);
        let mut steps = 0;
        loop {
            let (voters, learners) = plan(&current, &members);
            let context = format!("round {round}: {current:?} became {voters:?} of {members:?}");
            let live = voters.iter().filter(|&&voter| is_alive(&members, voter)).count();
            assert!(2 * live > voters.len(), "the new voters lack a live quorum: {context}");
            assert!(voters.contains(&NodeId(1)) && voters.is_disjoint(&learners), "{context}");
            assert!(
                !voters.len().is_multiple_of(2) || current.voters.len().is_multiple_of(2),
                "{context}"
            );
            assert!(
                voters.len() >= current.voters.len().min(limits::VOTERS)
                    || current.voters.len() == 2
                    || is_last(NodeId(1), &members),
                "{context}"
            );
            let find = |node: &NodeId| members.iter().find(|status| status.node == *node);
            let may_remove = |node: &NodeId| {
                find(node).is_none_or(|status| status.replaceable || status.leaving)
            };
            assert!(
                current.voters.difference(&voters).all(may_remove),
                "removed a voter that is neither gone nor draining: {context}"
            );
            let may_add = |node: &NodeId| {
                find(node).is_some_and(|member| member.live && !member.leaving && member.caught_up)
            };
            assert!(voters.difference(&current.voters).all(may_add), "{context}");
            if voters == current.voters {
                break;
            }
            (current.voters, current.learners) = (voters, learners);
            steps += 1;
            assert!(steps <= 2, "{context}");
        }
        // Once all live members have caught up and all others are replaceable, there are enough
        // voters.
        members.iter_mut().for_each(|status| {
            (status.caught_up, status.replaceable) = (status.live, !status.live)
        });
        let eligible = members.iter().filter(|status| status.live && !status.leaving).count();
        (0..3).for_each(|_| (current.voters, current.learners) = plan(&current, &members));
        assert_eq!(
            plan(&current, &members).0,
            current.voters,
            "planning again must change nothing"
        );
        assert!(
            current.voters.len() >= voters_wanted_of(eligible, eligible),
            "{current:?} of {members:?}"
        );
        let unfit = |voter: &&NodeId| {
            !members.iter().any(|member| member.node == **voter && member.live && !member.leaving)
        };
        let others =
            current.voters.iter().filter(|&&voter| voter != NodeId(1)).filter(unfit).count();
        let standby = members
            .iter()
            .any(|member| member.live && !member.leaving && !current.voters.contains(&member.node));
        assert!(
            others == 0 || !standby,
            "an unfit voter was kept despite a standby: {current:?} of {members:?}"
        );
    }
}

#[test]
fn three_vote_once_a_lost_voter_leaves_quorum_in_one_zone() {
    let five = current(&[1, 2, 3, 4, 5], &[]);
    let voters = |zones: [&'static str; 4], last| {
        let live = (1..).zip(zones).map(|(node, zone)| MemberStatus { zone, ..healthy(node) });
        let members: Vec<MemberStatus> = live.chain([last]).collect();
        plan_configuration(NodeId(1), &five, &members, TargetSize { voters: 3, ..EIGHT }).0
    };
    assert_eq!(voters(["a", "a", "b", "c"], dead(5)), ids(&[1, 3, 4]));
    assert_eq!(voters(["a", "b", "c", "d"], dead(5)), five.voters);
    let may_return = MemberStatus { replaceable: false, ..dead(5) };
    assert_eq!(voters(["a", "a", "b", "c"], may_return), five.voters);
}

#[test]
fn replacement_does_not_give_one_zone_the_majority() {
    let zones = (1..).zip(["a", "a", "b", "c", "d", "a"]);
    let mut members =
        Vec::from_iter(zones.map(|(node, zone)| MemberStatus { zone, ..healthy(node) }));
    members[4].leaving = true;
    let five = current(&[1, 2, 3, 4, 5], &[6]);
    assert_eq!(plan_eight(&five, &members).0, ids(&[1, 3, 4]));
}
