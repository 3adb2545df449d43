//! Races between elections, membership changes, and nodes that halt because applying a log entry
//! panicked.

use dfs_node::node::Node;
use dfs_node::raft::RaftGroup;

use super::divergence::{POISON, states_match, upgraded_world};
use super::*;

fn group(world: &World, port: u16) -> &RaftGroup {
    world.node(port).group().unwrap()
}

#[test]
fn halted_voters_elect_leader_during_membership_change() {
    for seed in dfs_test_support::seeds(330..333) {
        let mut world = upgraded_world(seed);
        (1..=3).for_each(|port| world.node_mut(port).permit_faults());
        let leader = world.leader().unwrap();
        let others = followers(&world);
        world.create("first", false);
        world.run(Duration::from_secs(1));
        world.join(4, &[leader]);
        let last = group(&world, leader).last_index();
        world.run_until("the join is in the log", |world| group(world, leader).last_index() > last);
        let request = world.request(create(POISON, false));
        world.send(CLIENT, leader, request, Bytes::new());
        world.run_until("the followers halt with a new learner", |world| {
            let mut groups = others.iter().map(|&port| group(world, port));
            groups.all(|group| group.is_halted() && group.configuration().learners.len() == 1)
        });
        world.isolate(leader);
        world.create("next", false);
        world.run_until("equal states", states_match);
    }
}

#[test]
fn a_removed_voter_with_a_higher_term_becomes_a_data_node() {
    let mut world = world_with_nodes(336, 8);
    world.run_until("the newest level", |world| world.node(1).map().level == Level::OWN);
    (9..=10).for_each(|port| world.join(port, &[1]));
    world.run(Duration::from_secs(8));
    let leader = world.leader().unwrap();
    let term = group(&world, leader).term();
    let is_ahead = |node: &Node| node.group().is_some_and(|group| group.term() > term);
    let candidate = |world: &World| (1..=10).find(|&port| is_ahead(world.node(port)));
    world.paused = Some(leader);
    world.run_until("a candidate", |world| candidate(world).is_some());
    let port = candidate(&world).unwrap();
    let away = world.isolate(port);
    world.paused = None;
    world.run(Duration::from_secs(15));
    world.reconnect(away);
    world.run_until("the removed voter discards its log", |world| {
        world.node(port).group().is_none()
    });
    assert_eq!(world.node(leader).leader_term(), Some(term), "no election was needed");
    assert_eq!(world.node(port).report().leader, Some(world.node(leader).id()));
}

#[test]
fn repeated_short_stalls_of_the_leader_cost_one_election() {
    for nodes in [3, 5] {
        let mut world = world_with_nodes(337, nodes);
        world.run(Duration::from_secs(20));
        let first = group(&world, 1).term().0;
        for round in 0..20 {
            world.paused = world.leader();
            world.run(Duration::from_millis(600));
            world.paused = None;
            world.run(Duration::from_millis(6000 + 37 * round));
        }
        assert_eq!(group(&world, 1).term().0 - first, 1, "{nodes} nodes");
    }
}

/// Returns a cluster, and its leader's port, in which the leader has applied and acknowledged a
/// create that panics on both followers.
fn applied_by_the_leader_alone(seed: u64) -> (World, u16) {
    let mut world = upgraded_world(seed);
    followers(&world).into_iter().for_each(|port| world.node_mut(port).permit_faults());
    world.create(POISON, false);
    let leader = world.leader().unwrap();
    (world, leader)
}

#[test]
fn acknowledged_change_survives_isolated_leader() {
    for seconds in [3, 20, 280] {
        let (mut world, leader) = applied_by_the_leader_alone(333 + seconds);
        let ino = world.lookup(POISON).unwrap();
        let away = world.isolate(leader);
        world.run(Duration::from_secs(seconds));
        world.reconnect(away);
        world.create("next", false);
        assert_eq!(world.lookup(POISON), Ok(ino), "after {seconds} s");
        world.run_until("equal states", states_match);
    }
}

#[test]
fn halted_voters_give_up_on_former_leader() {
    for is_restarted in [true, false] {
        let (mut world, leader) = applied_by_the_leader_alone(334);
        world.kill(leader);
        if is_restarted {
            world.join(leader, &[1, 2, 3]);
        } else {
            world.run(Duration::from_secs(300));
        }
        world.create("next", false);
    }
}

#[test]
fn halted_voters_do_not_wait_for_a_dead_follower() {
    let mut world = upgraded_world(335);
    (1..=3).for_each(|port| world.node_mut(port).permit_faults());
    world.kill(followers(&world)[0]);
    assert_eq!(world.op(create(POISON, false)), Err(Status::Internal));
}
