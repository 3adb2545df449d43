//! Several or all nodes stop at once: preemption, `--linger` and `dfs shutdown`.

use dfs_node::node::Linger;

use super::drain::{leave, replica_count};
use super::shrinking::{LONG, assert_nothing_lost, start, store};
use super::*;

const LINGER: Duration = Duration::from_secs(60);

fn signal_all(world: &mut World, linger: Duration) {
    for port in Vec::from_iter(world.nodes.keys().copied()) {
        world.node_mut(port).set_linger(Linger { time: Some(linger), group_size: 0 });
        leave(world, port);
    }
}

fn chunks_on(world: &World, port: u16) -> u64 {
    world.node(port).chunks().usage().chunks
}

#[test]
fn last_holders_serve_until_a_replacement_arrives() {
    let mut world = start(World::new(1), 3, 2);
    let mut hashes = store(&mut world, 12);
    signal_all(&mut world, LINGER);
    world.run(LINGER - Duration::from_secs(5));
    let holders = Vec::from_iter(world.nodes.keys().copied());
    assert_eq!(holders.len(), 2, "one node goes first, in case this is a restart");
    assert!(holders.iter().all(|&port| chunks_on(&world, port) < 12), "no needless copies");
    let ino = world.create("late", false);
    let claim = upload(&mut world, &holders, 100, &random_chunk(100)).unwrap();
    hashes.push(claim.hash);
    commit(&mut world, ino, claim);
    world.join(4, &holders);
    world.run_until("the handover", |world| world.nodes.keys().eq(&[4]));
    world.run(LONG);
    assert_nothing_lost(&mut world, &hashes);
}

#[test]
fn cluster_shuts_down_after_lingering() {
    for (nodes, metadata_nodes) in [(1, 8), (3, 8), (7, 4)] {
        let mut world = start(World { metadata_nodes, ..World::new(2) }, nodes, 1);
        store(&mut world, 12);
        signal_all(&mut world, LINGER);
        world.run(LINGER - Duration::from_secs(1));
        assert!(world.lookup("file1").is_ok());
        let before = world.now;
        world.run_until("all have left", |world| world.nodes.is_empty());
        assert!(world.now.since(before) < Duration::from_secs(6));
    }
}

/// The data fits on no single node, and no node can go first without passing on chunks.
#[test]
fn simultaneous_restart_keeps_single_replicas() {
    let mut world = start(World { memory: 4 << 20, ..World::new(3) }, 4, 1);
    let hashes = store(&mut world, 120);
    let mut stopping = vec![1, 2, 3, 4];
    signal_all(&mut world, Duration::from_secs(8));
    while !stopping.is_empty() {
        world.run_until("an exit", |world| world.nodes.len() < 4);
        for port in 1..=4 {
            if !world.nodes.contains_key(&port) {
                stopping.retain(|other| *other != port);
                world.join(port, &[1, 2, 3, 4]);
            }
        }
    }
    assert_nothing_lost(&mut world, &hashes);
}

/// There is time to copy the chunks that only the two nodes have, but not their other ones.
#[test]
fn preempted_nodes_hand_over_votes_and_endangered_chunks_first() {
    for (nodes, metadata_nodes) in [(3, 8), (7, 8), (7, 4)] {
        let mut world = start(World { metadata_nodes, ..World::new(4) }, nodes, 2);
        let hashes = store(&mut world, 210);
        world.run(Duration::from_secs(10));
        let doomed = [1, 2];
        let is_safe = |world: &World, hash: &ChunkHash| {
            (3..=nodes).any(|port| world.node(port).chunks().contains(hash))
        };
        let endangered = hashes.iter().filter(|hash| !is_safe(&world, hash)).count() as u64;
        let before = doomed.map(|port| chunks_on(&world, port));
        world.rate = Some(endangered * (64 << 10) / 2);
        doomed.into_iter().for_each(|port| leave(&mut world, port));
        world.run(Duration::from_secs(4));
        for (port, before) in doomed.into_iter().zip(before) {
            if world.nodes.contains_key(&port) {
                assert!(chunks_on(&world, port) <= before);
                world.kill(port);
            }
        }
        assert_nothing_lost(&mut world, &hashes);
    }
}

/// A data node takes a new ID to replace a draining voter, and is signalled at that moment.
#[test]
fn rejoining_node_records_its_replicas_before_it_drains() {
    let mut world = start(World::new(9), 4, 1);
    world.limit_metadata_nodes(3);
    world.run(Duration::from_secs(15));
    let hashes = store(&mut world, 18);
    let ids = Vec::from_iter((1..=4).map(|port| (port, world.node(port).id())));
    let voter = followers(&world).into_iter().find(|&port| {
        let node = world.node(port);
        node.map().voters.contains(&node.id())
    });
    leave(&mut world, voter.unwrap());
    let rejoining = |world: &World| {
        let has_new_id = |(port, id): &&(u16, NodeId)| {
            world.nodes.get(port).is_some_and(|(node, _)| node.id() != *id)
        };
        ids.iter().find(has_new_id).map(|(port, _)| *port)
    };
    world.run_until("a promotion", |world| rejoining(world).is_some());
    let port = rejoining(&world).unwrap();
    leave(&mut world, port);
    world.run_until("both have left", |world| world.nodes.len() == 2);
    assert_nothing_lost(&mut world, &hashes);
}

#[test]
fn no_timer_gives_up_on_an_unreachable_member() {
    // With three nodes the others keep a leader. With two, there is none without node 1.
    for nodes in [2, 3] {
        let mut world = start(World::new(5), nodes, 2);
        let hashes = store(&mut world, 6);
        world.cut_off(&[1]);
        (2..=nodes).for_each(|port| leave(&mut world, port));
        world.run(Duration::from_secs(700));
        assert!(world.nodes.len() > 1);
        world.cut_off(&[]);
        world.run_until("the nodes exit", |world| world.nodes.keys().eq(&[1]));
        // The first session has expired.
        world.current_client = OTHER;
        world.call(Request::OpenSession { is_caching: false }).unwrap();
        assert_nothing_lost(&mut world, &hashes);
    }
}

#[test]
fn leaderless_nodes_exit_only_once_all_are_signalled() {
    let mut world = start(World::new(6), 5, 2);
    let hashes = store(&mut world, 20);
    (1..=3).for_each(|port| world.kill(port));
    leave(&mut world, 4);
    world.run(LONG);
    assert!(world.nodes.keys().eq(&[4, 5]), "`dfs recover` on node 5 needs node 4's chunks");
    world.cut_off(&[5]);
    leave(&mut world, 5);
    world.run(LONG);
    assert!(world.nodes.keys().eq(&[4, 5]), "neither knows that the other was signalled");
    assert!(hashes.iter().any(|hash| replica_count(&world, hash) > 0));
    world.cut_off(&[]);
    world.run_until("all have left", |world| world.nodes.is_empty());
}

#[test]
fn shutdown_reaches_a_node_that_was_declared_dead() {
    let mut world = start(World::new(7), 3, 2);
    let missed = followers(&world)[0];
    world.cut_off(&[missed]);
    world.run(Duration::from_secs(3));
    world.call(Request::Shutdown).unwrap();
    world.run(Duration::from_secs(1));
    world.cut_off(&[]);
    world.run_until("all have stopped", |world| world.nodes.is_empty());
}

#[test]
fn shutdown_needs_a_quorum() {
    let mut world = World::three_nodes(8);
    world.run_until("the newest level", |world| world.node(1).map().level == Level::OWN);
    let leader = world.leader().unwrap();
    followers(&world).into_iter().for_each(|port| world.kill(port));
    world.send(CLIENT, leader, Request::Shutdown, Bytes::new());
    world.run(Duration::from_secs(10));
    assert_eq!(world.nodes.len(), 1);
}
