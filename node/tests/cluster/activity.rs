//! Activity and status reports, which any node can serve for the whole cluster.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::health::{self, Code};
use dfs_proto::limits;
use dfs_proto::wire::activity::Operation;
use dfs_proto::wire::message::{ClusterActivity, Request, Response};

use super::world::{CLIENT, World, create};
use super::{followers, world_with_learner};

/// Returns the node's cluster-wide report, after giving it time to poll the other nodes.
fn overview(world: &mut World, port: u16) -> ClusterActivity {
    let [_, _, last] = [(); 3].map(|()| {
        let (answer, _) = world.call_node(port, Request::Activity, Bytes::new()).unwrap();
        world.run(limits::OVERVIEW_INTERVAL);
        answer
    });
    let Response::ClusterActivity(activity) = last else { panic!("{last:?}") };
    *activity
}

#[test]
fn follower_reports_cluster_activity() {
    let mut world = World::three_nodes(31);
    let others = followers(&world);
    let [follower, dead] = others[..] else { panic!("{others:?}") };
    // Hot directories are reported for the last complete sampling period.
    for _ in 0..12 {
        (0..10).for_each(|_| _ = world.lookup("nothing"));
        world.run(Duration::from_millis(900));
    }
    let seen = overview(&mut world, follower);
    assert!(seen.status.from_leader, "a follower relays the leader's report");
    assert_eq!(seen.nodes.len(), 3);
    let leader_activity =
        seen.nodes.iter().find(|node| Some(node.node) == seen.status.leader).unwrap();
    let lookup =
        leader_activity.operations.iter().find(|(operation, _)| *operation == Operation::Lookup);
    assert_eq!(lookup.map(|(_, tally)| tally.latency.count()), Some(120));
    assert!(leader_activity.clients.iter().any(|client| client.requests >= 120));
    let busiest = &leader_activity.directories[0];
    assert!(busiest.path == "/" && busiest.per_minute >= 300, "{busiest:?}");
    assert!(!leader_activity.history.is_empty());
    // A dead node soon drops out of the report.
    world.kill(dead);
    world.run(limits::OVERVIEW_TIME);
    assert_eq!(overview(&mut world, follower).nodes.len(), 2);
}

#[test]
fn last_learner_reports_no_leader() {
    let mut world = world_with_learner(32);
    (1..=3).for_each(|port| world.kill(port));
    world.run(2 * limits::LEADERLESS_MIN);
    let problems = health::problems(&world.node(4).report(), None);
    assert_eq!(problems.first().map(|worst| worst.code), Some(Code::NoLeader));
}

/// `dfs can-stop` relies on this: it refuses to stop a voter while another one is unresponsive.
#[test]
fn lagging_voter_counts_as_unresponsive() {
    let mut world = World::three_nodes(33);
    let leader = world.leader().unwrap();
    let late = followers(&world)[0];
    let id = world.node(late).id();
    let silent_ms = |world: &World| {
        let members = world.node(leader).report().members;
        members.iter().find(|one| one.member.id == id).unwrap().silent_ms
    };
    world.run_until("the follower responds", |world| silent_ms(world).is_some());
    world.paused = Some(late);
    for number in 0..300 {
        let request = world.request(create(&format!("file{number}"), false));
        world.send(CLIENT, leader, request, Bytes::new());
    }
    world.run(Duration::from_millis(100));
    assert_eq!(silent_ms(&world), None);
    world.paused = None;
    world.run_until("the follower catches up", |world| silent_ms(world).is_some());
}
