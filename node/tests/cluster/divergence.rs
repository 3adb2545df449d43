//! Keeping the nodes' namespaces identical despite mixed releases, log entries that panic, and
//! corrupted state.

use super::*;
use dfs_proto::injected_bug::InjectedBug;

/// Creating a file with this name panics on nodes that permit fault injection.
pub(super) const POISON: &str = "dfs-test-panic";

fn level(world: &World, port: u16) -> Level {
    world.node(port).map().level
}

/// Whether all nodes have applied the same entries and are in the same state.
pub(super) fn states_match(world: &World) -> bool {
    let state = |port: u16| {
        let namespace = world.node(port).namespace();
        (namespace.applied(), namespace.state_hash())
    };
    let mut ports = world.nodes.keys();
    let first = ports.next().map(|&port| state(port));
    ports.all(|&port| Some(state(port)) == first)
}

/// A three-node cluster at the latest protocol level.
pub(super) fn upgraded_world(seed: u64) -> World {
    let mut world = World::three_nodes(seed);
    world.run_until("the latest protocol level", |world| {
        (1..=3).all(|port| level(world, port) == Level::OWN)
    });
    world
}

#[test]
fn level_rises_after_last_old_node_leaves() {
    let mut world = World::new(300);
    world.level = Level::OLDEST;
    world.start(1, Start::Bootstrap { replicas: 2 });
    [2, 3].into_iter().for_each(|port| world.join(port, &[1]));
    world.run_until("three old nodes", |world| world.all_ready() && has_voters(world, 3));
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let ino = world.create("kept", false);
    world.level = Level::OWN;
    for port in [2, 3, 1] {
        assert_eq!(level(&world, port), Level::OLDEST);
        world.kill(port);
        world.join(port, &[1, 2, 3]);
        world.run_until("the node rejoins", |world| world.all_ready() && has_voters(world, 3));
    }
    world.run_until("a higher level", |world| (1..=3).all(|port| level(world, port) == Level::OWN));
    assert_eq!(world.lookup("kept"), Ok(ino));
    // An old release can no longer join, and its attempts do no harm.
    world.level = Level::OLDEST;
    world.join(4, &[1]);
    world.run(Duration::from_secs(5));
    assert!(!world.node(4).is_ready());
    assert_eq!(world.node(1).map().members.len(), 3);
    assert!(world.lookup("kept").is_ok());
}

#[test]
fn undecodable_entry_is_never_skipped() {
    let mut world = World::new(310);
    world.injected_bug = Some(InjectedBug::RaiseUnasked);
    world.start(1, Start::Bootstrap { replicas: 2 });
    (world.level, world.injected_bug) = (Level::OLDEST, None);
    [2, 3].into_iter().for_each(|port| world.join(port, &[1]));
    let is_halted = |world: &World, port| world.node(port).group().is_some_and(|it| it.is_halted());
    world.run_until("the old nodes halt", |world| is_halted(world, 2) && is_halted(world, 3));
    let applied = world.node(2).namespace().applied();

    world.kill(1);
    world.join(1, &[2, 3]); // This proves that the node which applied the entry is gone.
    world.run(Duration::from_secs(90));

    for port in [2, 3] {
        let report = world.node(port).report();
        assert_eq!((report.applied, report.metadata.skipped), (applied, 0));
        assert!(report.why_degraded.unwrap().contains("has protocol level"));
    }
}

/// With `--peers`, a new cluster raises its protocol level immediately. That must not lock out a
/// node of an old release that is only restarting.
#[test]
fn old_node_can_restart_during_upgrade() {
    let start = |world: &mut World, port: u16, level: Level| {
        world.level = level;
        world.start(port, Start::Peers { peers: [1, 2, 3].map(address).into(), replicas: 2 });
    };
    for old in 1..=3 {
        let mut world = World::new(310 + u64::from(old));
        for port in 1..=3 {
            start(&mut world, port, if port == old { Level::OLDEST } else { Level::OWN });
        }
        world.run_until("three nodes", |world| world.all_ready() && has_voters(world, 3));
        world.call(Request::OpenSession { is_caching: false }).unwrap();
        let now = world.now;
        world.nodes.get_mut(&old).unwrap().0.leave(now);
        world.drain(old);
        world.run_until("the node exits", |world| !world.nodes.contains_key(&old));
        world.run(Duration::from_secs(50));
        start(&mut world, old, Level::OLDEST);
        world.run_until("the node rejoins", |world| world.all_ready() && has_voters(world, 3));
    }
}

#[test]
fn panic_on_all_nodes_fails_one_operation() {
    let mut world = upgraded_world(301);
    (1..=3).for_each(|port| world.node_mut(port).permit_faults());
    let ids: Vec<NodeId> = world.nodes.values().map(|(node, _)| node.id()).collect();
    let before = world.now;
    assert_eq!(world.op(create(POISON, false)), Err(Status::Internal));
    assert!(world.now.since(before) < Duration::from_secs(2), "{:?}", world.now.since(before));
    world.create("next", false);
    world.run_until("equal states", states_match);
    assert_eq!(world.lookup(POISON), Err(Status::NotFound));
    assert_eq!(ids, world.nodes.values().map(|(node, _)| node.id()).collect::<Vec<_>>());
    let report = world.node(world.leader().unwrap()).report();
    assert!(report.metadata.skipped > 0);
}

#[test]
fn node_resyncs_after_local_panic() {
    for (seed, panicking) in [(302, 1), (303, 2), (304, 2)] {
        let mut world = upgraded_world(seed);
        // The seed selects the nodes that panic: the leader (302), one follower (303), or both
        // (304).
        let leader = world.leader().unwrap();
        let others = followers(&world);
        let ports = if seed == 303 { vec![others[0]] } else { [vec![leader], others].concat() };
        let ports = &ports[..if seed == 304 { panicking } else { 1 }];
        ports.iter().for_each(|&port| world.node_mut(port).permit_faults());
        let ino = world.create(POISON, false);
        world.run_until("equal states", states_match);
        world.run_until("no node has halted", |world| {
            let report = world.node(world.leader().unwrap_or(1)).report();
            report.from_leader && report.members.iter().all(|one| !one.metadata.is_halted)
        });
        assert_eq!(world.lookup(POISON), Ok(ino));
        assert_eq!(world.node(1).map().members.len(), 3, "no node had to rejoin");
        assert!(world.nodes.values().all(|(node, _)| node.report().metadata.skipped == 0));
    }
}

#[test]
fn diverged_node_resyncs() {
    for seed in dfs_test_support::seeds(305..309) {
        let mut world = upgraded_world(seed);
        let corrupted = if seed % 2 == 0 { world.leader().unwrap() } else { followers(&world)[0] };
        world.node_mut(corrupted).corrupt_namespace_for_test();
        assert!(!states_match(&world));
        for number in 0..5 {
            world.create(&format!("file-{number}"), false);
            world.run(Duration::from_secs(1));
        }
        world.run_until("equal states", states_match);
        assert_eq!(world.node(1).map().members.len(), 3, "no node had to rejoin");
    }
}

#[test]
fn recovery_skips_panicking_entry() {
    let mut world = upgraded_world(309);
    let ino = world.create("kept", false);
    let [first, second] = followers(&world)[..] else { unreachable!() };
    let leader = world.leader().unwrap();
    // The entry reaches a follower, which never learns that it is committed.
    world.node_mut(first).permit_faults();
    let request = world.request(create(POISON, false));
    world.send(CLIENT, leader, request, Bytes::new());
    world.run_until("the follower has the entry", |world| {
        let last = |port: u16| world.node(port).group().map(|group| group.last_index());
        last(first) > Some(world.node(first).namespace().applied())
    });
    [leader, second].into_iter().for_each(|port| world.kill(port));
    world.run(limits::LEADERLESS_MIN);
    let old_cluster = world.node(first).map().cluster;
    world.call_node(first, Request::Recover { old_cluster }, Bytes::new()).unwrap();
    world.run_until("the node is the leader", |world| world.leader() == Some(first));
    world.add_client(CLIENT, 1);
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    assert_eq!((world.lookup("kept"), world.lookup(POISON)), (Ok(ino), Err(Status::NotFound)));
}
