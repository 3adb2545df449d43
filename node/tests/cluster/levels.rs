//! Protocol level upgrades: a new cluster upgrades before its first client, and no upgrade locks
//! out nodes that hold the only replicas of a chunk.

use dfs_proto::types::Timestamp;

use super::*;

fn level(world: &World) -> Level {
    world.node(world.leader().unwrap()).namespace().level()
}

/// Opens a session and returns the cluster time from the reply.
fn open_session(world: &mut World) -> Timestamp {
    match world.call(Request::OpenSession { is_caching: false }) {
        Ok(Response::Renewed { time, .. }) => time,
        other => panic!("{other:?}"),
    }
}

#[test]
fn first_client_sees_latest_level_and_majority_clock() {
    for (nodes, is_listed) in [(1, false), (3, false), (10, false), (1, true), (3, true)] {
        for error in [-3600, 3600] {
            let mut world = World::new(320);
            world.clock_error.insert(1, if nodes > 1 { error } else { 0 });
            for port in 1..=nodes {
                let peers = (1..=nodes).map(address).collect();
                match port {
                    _ if is_listed => world.start(port, Start::Peers { peers, replicas: 2 }),
                    1 => world.start(1, Start::Bootstrap { replicas: 2 }),
                    _ => world.join(port, &[1]),
                }
            }
            world.run_until("all ready", World::all_ready);
            let since = world.now;
            let time = open_session(&mut world);
            assert_eq!(level(&world), Level::OWN, "{nodes} nodes");
            assert!(time.seconds.abs_diff(world.true_wall()) <= 1, "{nodes} nodes: {time:?}");
            assert!(world.now.since(since) < limits::ATTEMPT_TIMEOUT);
        }
    }
}

#[test]
fn oldest_member_limits_level_even_if_dead() {
    for oldest in [Level::OLDEST, Level::OWN] {
        for is_dead in [false, true] {
            let mut world = World::new(321);
            world.start(1, Start::Bootstrap { replicas: 2 });
            world.join(2, &[1]);
            world.run(Duration::from_secs(5));
            world.level = oldest;
            world.join(3, &[1]);
            world.run_until("three voters", |world| world.all_ready() && has_voters(world, 3));
            if is_dead {
                world.run(Duration::from_secs(1));
                world.kill(3);
                world.run(2 * limits::NODE_DEAD_AFTER);
            }
            open_session(&mut world);
            assert_eq!(level(&world), oldest);
        }
    }
}

/// Five nodes, of which `holders` run an old release and hold all replicas of a chunk.
fn with_old_holders(holders: &[u16]) -> (World, ChunkHash) {
    let mut world = World::new(322);
    world.start(1, Start::Bootstrap { replicas: holders.len() as u8 });
    for port in 2..=5 {
        world.level = if holders.contains(&port) { Level::OLDEST } else { Level::OWN };
        world.join(port, &[1]);
    }
    world.run_until("five voters", |world| world.all_ready() && has_voters(world, 5));
    open_session(&mut world);
    let mut chunks = (1..).map(|seed| Bytes::from(Random::new(seed).bytes(5000)));
    let bytes = chunks.find(|bytes| owners(&world, &ChunkHash::of(bytes)).0 == holders).unwrap();
    let claim = upload(&mut world, holders, 1, &bytes).unwrap();
    let ino = world.create("data", false);
    commit(&mut world, ino, claim);
    world.run(Duration::from_secs(15));
    (world, ChunkHash::of(&bytes))
}

#[test]
fn old_nodes_with_the_only_replicas_can_return_after_minutes() {
    for holders in [&[4, 5][..], &[5]] {
        let (mut world, hash) = with_old_holders(holders);
        let away: Vec<_> = holders.iter().map(|&port| world.isolate(port)).collect();
        world.run(Duration::from_secs(120));
        assert_eq!(level(&world), Level::OLDEST);
        away.into_iter().for_each(|node| world.reconnect(node));
        world.run_until("the chunk is available", |world| {
            let namespace = world.node(1).namespace();
            let holders = namespace.placed_chunk(&hash).unwrap().holders;
            holders.iter().any(|&node| namespace.map().is_live(node))
        });
    }
}

#[test]
fn lost_data_does_not_block_the_upgrade_once_its_holders_are_replaced() {
    let (mut world, _) = with_old_holders(&[4, 5]);
    world.level = Level::OWN;
    for port in [4, 5] {
        world.kill(port);
        world.join(port, &[1]);
    }
    world.run_until("the newest level", |world| level(world) == Level::OWN);
}

#[test]
fn upgrades_after_early_bootstrap_node_failure() {
    let mut world = World::new(7);
    world.start(1, Start::Bootstrap { replicas: 2 });
    (2..=3).for_each(|port| world.join(port, &[1]));
    world.run_until("three ready nodes", World::all_ready);
    world.replace_leader();
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    assert_eq!(world.node(world.leader().unwrap()).namespace().level(), Level::OWN);
}

/// The next release may no longer be able to join a cluster at this one's oldest level.
#[test]
fn founder_starts_at_the_lowest_level_of_its_peers() {
    for old in [None, Some(1), Some(3)] {
        let mut world = World::new(323);
        for port in 1..=3 {
            world.level = if old == Some(port) { Level::OLDEST } else { Level::OWN };
            world.start(port, Start::Peers { peers: (1..=3).map(address).collect(), replicas: 2 });
        }

        world.run_until("a cluster", |world| world.node(1).namespace().map().cluster.0 != 0);
        assert_eq!(level(&world), old.map_or(Level::OWN, |_| Level::OLDEST));
        world.run_until("all ready", World::all_ready);
    }
}
