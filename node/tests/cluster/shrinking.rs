//! Nodes get a stop signal while no other node can take their data.

use super::drain::{leave, replica_count};
use super::*;

/// Much longer than the default `--linger`.
pub(super) const LONG: Duration = Duration::from_secs(150);

pub(super) fn start(mut world: World, nodes: u16, replicas: u8) -> World {
    world.checks_invariants = false;
    world.start(1, Start::Bootstrap { replicas });
    (2..=nodes).for_each(|port| world.join(port, &[1]));
    world.run_until("ready", World::all_ready);
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    world
}

/// Stores chunks of 64 KiB, spread evenly over the nodes.
pub(super) fn store(world: &mut World, count: u16) -> Vec<ChunkHash> {
    let nodes = world.nodes.len() as u16;
    let replicas = u16::from(world.node(1).map().replicas);
    let store = |number: u16| {
        let ino = world.create(&format!("file{number}"), false);
        let ports: Vec<u16> = (number..number + replicas).map(|at| 1 + at % nodes).collect();
        let bytes = Bytes::from(Random::new(number.into()).bytes(64 << 10));
        let claim = upload(world, &ports, number.into(), &bytes).unwrap();
        commit(world, ino, claim);
        ChunkHash::of(&bytes)
    };
    (1..=count).map(store).collect()
}

pub(super) fn assert_nothing_lost(world: &mut World, hashes: &[ChunkHash]) {
    assert!(hashes.iter().all(|hash| replica_count(world, hash) > 0), "chunks are lost");
    assert!(world.lookup("file1").is_ok());
}

/// All nodes but `stays` have been trying to stop for a long time.
fn overfull(nodes: u16, metadata_nodes: usize, stays: u16) -> (World, Vec<ChunkHash>) {
    let mut world = start(World { memory: 4 << 20, metadata_nodes, ..World::new(1) }, nodes, 2);
    let hashes = store(&mut world, 70);
    (1..=nodes).filter(|&port| port != stays).for_each(|port| leave(&mut world, port));
    world.run(LONG);
    assert_nothing_lost(&mut world, &hashes);
    (world, hashes)
}

#[test]
fn stopping_nodes_serve_until_a_node_is_added() {
    for (nodes, metadata_nodes, stays) in [(4, 8, 1), (4, 8, 4), (6, 8, 2), (7, 4, 1), (7, 4, 7)] {
        let (mut world, hashes) = overfull(nodes, metadata_nodes, stays);
        let extends_timeout = |port: &u16| world.node(*port).leaves_by() >= Some(world.now);
        assert!(world.nodes.keys().filter(|&&port| port != stays).all(extends_timeout));
        world.memory = world::MEMORY;
        world.join(9, &[stays]);
        world.run(Duration::from_secs(60));
        assert!(world.nodes.keys().eq(&[stays, 9]), "{:?}", world.nodes.keys());
        assert_nothing_lost(&mut world, &hashes);
    }
}

#[test]
fn stopping_nodes_outlast_an_outage_and_exit_with_the_last_node() {
    let (mut world, hashes) = overfull(4, 8, 1);
    for port in 1..=4 {
        world.cut_off(&[port]);
        world.run(Duration::from_secs(10));
        world.cut_off(&[]);
        world.run(Duration::from_secs(5));
        assert_nothing_lost(&mut world, &hashes);
    }
    leave(&mut world, 1);
    world.run_until("all have left", |world| world.nodes.is_empty());
}

#[test]
fn stopping_nodes_wait_for_a_crashed_node_to_restart() {
    let (mut world, mut hashes) = overfull(4, 8, 1);
    world.kill(1);
    hashes.retain(|hash| replica_count(&world, hash) > 0);
    assert!(!hashes.is_empty());
    world.run(Duration::from_secs(6));
    world.join(1, &[2, 3, 4]);
    world.run(LONG);
    assert_nothing_lost(&mut world, &hashes);
}

#[test]
fn stopping_nodes_wait_for_a_node_that_was_already_unreachable() {
    for outage_before in [200, 3500, 20_000].map(Duration::from_millis) {
        let mut world = start(World::new(6), 3, 2);
        let hashes = store(&mut world, 12);
        world.cut_off(&[3]);
        world.run(outage_before);
        [1, 2].into_iter().for_each(|port| leave(&mut world, port));
        world.run(LONG);
        world.cut_off(&[]);
        world.run_until("the nodes exit", |world| world.nodes.keys().eq(&[3]));
        assert_nothing_lost(&mut world, &hashes);
    }
}

#[test]
fn stopping_nodes_do_not_wait_for_a_node_that_had_exited() {
    let mut world = start(World::new(7), 3, 2);
    store(&mut world, 12);
    world.kill(3);
    world.run(Duration::from_secs(5));
    [1, 2].into_iter().for_each(|port| leave(&mut world, port));
    world.run_until("all have left", |world| world.nodes.is_empty());
}

#[test]
fn small_host_restarts_first() {
    let mut world = start(World::new(5), 1, 1);
    let hashes = store(&mut world, 70);
    let small = world::PORTS_PER_HOST;
    world.memory = 4 << 20;
    world.join(small, &[1]);
    world.run_until("ready", World::all_ready);
    [1, small].into_iter().for_each(|port| leave(&mut world, port));
    world.run_until("the small node exits", |world| !world.nodes.contains_key(&small));
    world.join(small, &[1]);
    world.run(LONG);
    assert_nothing_lost(&mut world, &hashes);
}

#[test]
fn last_storage_node_stays_with_vote_only_nodes() {
    let mut world = start(World::new(2), 1, 1);
    let hashes = store(&mut world, 3);
    world.memory = 0;
    [2, 3].into_iter().for_each(|port| world.join(port, &[1]));
    world.run_until("ready", World::all_ready);
    leave(&mut world, 1);
    world.run(LONG);
    assert_nothing_lost(&mut world, &hashes);
    world.memory = world::MEMORY;
    world.join(4, &[2]);
    world.run_until("the node exits", |world| !world.nodes.contains_key(&1));
    assert_nothing_lost(&mut world, &hashes);
}

#[test]
fn partitioned_node_stays_until_it_is_released() {
    for replicas in [1, 2] {
        let mut world = start(World::new(3), 3, replicas);
        let hashes = store(&mut world, 12);
        world.cut_off(&[3]);
        leave(&mut world, 3);
        world.run(LONG);
        assert!(world.nodes.contains_key(&3));
        world.cut_off(&[]);
        world.run_until("the node exits", |world| !world.nodes.contains_key(&3));
        assert_nothing_lost(&mut world, &hashes);
    }
}

#[test]
fn survivors_of_a_lost_quorum_can_stop() {
    let mut world = start(World::new(4), 5, 1);
    store(&mut world, 20);
    (1..=3).for_each(|port| world.kill(port));
    (4..=5).for_each(|port| leave(&mut world, port));
    world.run_until("all have left", |world| world.nodes.is_empty());
}
