//! Restarts of the bootstrap node with an unchanged command line. It should rejoin its old cluster
//! if that still exists, and form a new one otherwise.

use dfs_proto::peers::Peers;
use dfs_proto::wire::handshake::ProcessKind;

use dfs_proto::wire::membership::{AddressClaim, ClusterContents};

use super::*;

/// Whether all running nodes are ready, in the same cluster.
fn in_same_cluster(world: &World) -> bool {
    let clusters: BTreeSet<ClusterId> =
        world.nodes.values().map(|(node, _)| node.map().cluster).collect();
    clusters.len() == 1 && world.all_ready()
}

#[test]
fn rolling_restart_loses_nothing() {
    for seed in dfs_test_support::seeds(80..84) {
        let mut world = World::three_nodes(seed);
        let ino = world.create("kept", false);
        for port in [1, 2, 3, 1] {
            world.kill(port);
            // Restart either before the failure is detected or long after.
            world.run(Duration::from_secs(8 * (seed % 2)));
            match port {
                1 if seed < 82 => world.start(1, Start::Bootstrap { replicas: 2 }),
                1 => world.start_rejoining(1),
                _ => world.join(port, &[1]),
            }
            world.run_until("the node rejoins", |world| {
                in_same_cluster(world) && has_voters(world, 3)
            });
        }
        assert_eq!(world.lookup("kept"), Ok(ino));
    }
}

#[test]
fn rejoins_before_election_completes() {
    for pause in [10, 100, 300, 700, 1500, 2500] {
        let mut world = World::three_nodes(90 + pause);
        let cluster = world.node(2).map().cluster;
        assert_eq!(world.leader(), Some(1));
        world.kill(1);
        world.run(Duration::from_millis(pause));
        world.start_rejoining(1);
        while !world.node(1).is_ready() {
            let own = world.node(1).map().cluster;
            assert!(own.0 == 0 || own == cluster, "formed a new cluster after {pause} ms");
            world.step();
        }
    }
}

#[test]
fn rejoins_after_being_replaced_as_voter() {
    let mut world = world_with_learner(84);
    let cluster = world.node(2).map().cluster;
    world.kill(1);
    world.run_until("the standby is promoted", |world| has_voters(world, 3));
    world.start_rejoining(1);
    while !world.node(1).is_ready() {
        let own = world.node(1).map().cluster;
        assert!(own.0 == 0 || own == cluster, "the node formed a new cluster instead of rejoining");
        world.step();
    }
}

#[test]
fn forms_new_cluster_after_total_failure() {
    let mut world = World::three_nodes(85);
    let old = world.node(1).map().cluster;
    [1, 2, 3].into_iter().for_each(|port| world.kill(port));
    let since = world.now;
    world.start_rejoining(1);
    world.run_until("the node is ready", World::all_ready);
    assert!(world.now.since(since) < Duration::from_millis(1300), "{:?}", world.now.since(since));
    [2, 3].into_iter().for_each(|port| world.join(port, &[1]));
    world.run_until("three nodes", |world| in_same_cluster(world) && has_voters(world, 3));
    assert_ne!(world.node(1).map().cluster, old);
}

#[test]
fn keeps_new_cluster_once_it_has_clients() {
    let mut world = World::three_nodes(86);
    let old = world.node(2).map().cluster;
    world.kill(1);
    world.run_until("another leader", |world| world.leader().is_some());
    world.start(1, Start::Bootstrap { replicas: 2 });
    world.run_until("the node is the leader", |world| world.node(1).leader_term().is_some());
    world.current_client = OTHER;
    world.call_node(1, Request::OpenSession { is_caching: false }, Bytes::new()).unwrap();
    world.run(Duration::from_secs(4));
    world.join(4, &[1]);
    world.run(Duration::from_secs(5));
    let own = world.node(1).map().cluster;
    assert!(own.0 != 0 && own != old, "node 1 must keep its new cluster, which has a client");
    assert_eq!(
        world.node(4).map().cluster.0,
        0,
        "the new cluster must admit no nodes while the old one is running"
    );
    [2, 3].into_iter().for_each(|port| world.kill(port));
    world.run_until("the rejoin invitations stop", in_same_cluster);
    assert_eq!(world.node(4).map().cluster, own);
}

#[test]
fn joining_node_ignores_rejoin_invitation() {
    let mut world = World::three_nodes(87);
    world.kill(3);
    world.join(3, &[9]);
    world.run(Duration::from_secs(5));
    assert_eq!(world.node(3).map().cluster.0, 0);
}

#[test]
fn forms_new_cluster_if_rejoin_fails() {
    let mut world = World::new(88);
    let caller = Peers::new(ProcessKind::Node, 4711, Random::new(88));
    world.current_client = 200;
    world.clients.insert(world.current_client, caller);
    world.start_rejoining(1);
    let call = Request::Claim(AddressClaim {
        cluster: ClusterId(7),
        join_at: address(9),
        epoch: Epoch(1),
        contents: ClusterContents::Files,
        is_serving: true,
        can_yield: true,
        unused: false,
    });
    world.call_node(1, call, Bytes::new()).unwrap();
    world.run(Duration::from_secs(3));
    assert!(!world.node(1).is_ready(), "the node must first try to join the old cluster");
    world.run_until("the node is ready", World::all_ready);
}
