//! Graceful shutdown and draining: a node hands off its leadership, vote and replicas before it
//! exits.

use dfs_proto::health::{self, Code};

use super::*;

/// Simulates SIGTERM.
pub(super) fn leave(world: &mut World, port: u16) {
    let now = world.now;
    world.nodes.get_mut(&port).unwrap().0.leave(now);
    world.drain(port);
}

#[test]
fn leader_hands_off_and_shutdown_stops_all() {
    let mut world = world_with_learner(12);
    let leader = world.leader().unwrap();
    let left: NodeId = world.node(leader).id();
    let since = world.now;
    leave(&mut world, leader);
    world.run_until("the node exits", |world| !world.nodes.contains_key(&leader));
    assert!(world.now.since(since) < Duration::from_secs(5));
    world.run_until("marked dead", |world| {
        world.nodes.values().all(|(node, _)| {
            node.map().member(left).is_none_or(|member| member.state == MemberState::Dead)
        })
    });
    world.run_until("three voters", |world| {
        let map = world.nodes.values().next().unwrap().0.map();
        map.voters.len() == 3 && map.voters.iter().all(|&voter| map.is_live(voter))
    });
    world.create("after", false);
    world.call(Request::Shutdown).unwrap();
    world.run_until("all stopped", |world| world.nodes.is_empty());
}

#[test]
fn drained_node_is_not_reported_down() {
    let mut world = world_with_learner(14);
    let drained = world.node(4).id();
    world.call(Request::Drain { node: drained }).unwrap();
    world.run_until("the node exits", |world| !world.nodes.contains_key(&4));
    world.run_until("all voters are live", |world| {
        let map = world.node(world.leader().unwrap()).map();
        map.voters.iter().all(|&voter| map.is_live(voter))
    });
    let report = world.node(world.leader().unwrap()).report();
    assert_eq!(health::problems(&report, None), []);
    assert_eq!(report.members.len(), 3);
    // A crashed node is still reported, even after the others have taken over its work.
    world.join(5, &[1]);
    world.run_until("a new node", |world| world.node(5).is_ready());
    world.kill(5);
    world.run_until("node 5 is reported down", |world| {
        let report = world.node(world.leader().unwrap()).report();
        health::problems(&report, None).iter().any(|problem| problem.code == Code::NodeDown)
    });
    world.run(2 * limits::VOTER_REPLACE_AFTER);
    assert_eq!(world.node(world.leader().unwrap()).report().members.len(), 4);
}

#[test]
fn sole_voter_hands_off_before_exit() {
    let mut world = world_with_nodes(13, 2);
    let ino = world.create("kept", false);
    let since = world.now;
    leave(&mut world, 1);
    world.run_until("the node exits", |world| !world.nodes.contains_key(&1));
    assert!(world.now.since(since) < Duration::from_secs(5));
    assert_eq!(world.lookup("kept"), Ok(ino));
}

#[test]
fn four_of_five_leave_in_sequence() {
    let mut world = world_with_nodes(70, 5);
    let ino = world.create("kept", false);
    for port in 1..=4 {
        leave(&mut world, port);
        world.run_until("the node exits", |world| !world.nodes.contains_key(&port));
        assert_eq!(world.lookup("kept"), Ok(ino), "still available without node {port}");
    }
    world.join(1, &[5]);
    world.run_until("a new node", |world| world.node(1).is_ready());
}

/// Two of five voters leave and a third crashes. The cluster keeps its quorum only if the first two
/// were removed from the voter set.
#[test]
fn voter_set_shrinks_as_nodes_leave() {
    for seed in dfs_test_support::seeds(97..100) {
        let mut world = world_with_nodes(seed, 5);
        for port in [4, 5] {
            leave(&mut world, port);
            world.run_until("the node exits", |world| !world.nodes.contains_key(&port));
        }
        world.kill(3);
        world.create("after", false);
    }
}

#[test]
fn draining_nodes_do_not_trade_leadership() {
    // Leadership goes to the voter with the lowest ID. Find a seed where the two draining nodes
    // would pick each other.
    let find = |seed| {
        let world = world_with_nodes(seed, 5);
        let mut ports: Vec<u16> = world.nodes.keys().copied().collect();
        ports.sort_by_key(|port| world.node(*port).id());
        let leader = world.leader()?;
        let place = ports[..2].iter().position(|&port| port == leader)?;
        Some((world, leader, ports[1 - place]))
    };
    let (mut world, leader, other) = (80..).find_map(find).unwrap();
    let started = world.now;
    leave(&mut world, leader);
    world.run(Duration::from_millis(100));
    leave(&mut world, other);
    world.run_until("both have left", |world| world.nodes.len() == 3);
    assert!(world.now.since(started) < Duration::from_secs(5), "{:?}", world.now.since(started));
    world.create("after", false);
}

#[test]
fn two_of_three_voters_leave_concurrently() {
    for seed in dfs_test_support::seeds(73..77) {
        let mut world = world_with_nodes(seed, 1);
        [0, 1].into_iter().for_each(|index| world.join(world::PORTS_PER_HOST + index, &[1]));
        world.run_until("three voters", |world| world.all_ready() && has_voters(world, 3));
        let leader = world.leader().unwrap();
        let others = followers(&world);
        let ids: Vec<NodeId> = others.iter().map(|port| world.node(*port).id()).collect();
        // Both followers must stay until the leader has a replica of this chunk. The leader then
        // becomes the only voter.
        let ino = world.create("kept", false);
        let claim = upload(&mut world, &others, 1, &random_chunk(seed)).unwrap();
        commit(&mut world, ino, claim);
        others.iter().for_each(|&port| leave(&mut world, port));
        world.run_until("the chunk is copied", |world| {
            let namespace = world.node(leader).namespace();
            ids.iter().all(|&id| namespace.chunks_on(id) == 0)
        });
        // Both followers resend their leave request before the leader has changed the voter set.
        others.iter().for_each(|&port| receive(&mut world, leader, port, Request::Leave));
        world.drain(leader);
        world.run_until("both have left", |world| world.nodes.len() == 1);
        assert_eq!(world.lookup("kept"), Ok(ino), "with seed {seed}");
        world.create("after", false);
    }
}

/// One follower leaves just after the other has crashed. Failure detection takes two seconds, so
/// the cluster map still shows the crashed node as live.
#[test]
fn leaving_after_undetected_failure_keeps_quorum() {
    let mut world = World::three_nodes(77);
    let others = followers(&world);
    world.kill(others[0]);
    world.run(Duration::from_millis(500));
    leave(&mut world, others[1]);
    world.run_until("the node exits", |world| world.nodes.len() == 1);
    world.create("after", false);
}

#[test]
fn concurrent_drains_keep_enough_nodes() {
    let mut world = World::three_nodes(78);
    let leader = world.leader().unwrap();
    let others = followers(&world);
    for port in others {
        let request = Request::Drain { node: world.node(port).id() };
        world.send(CLIENT, leader, request, Bytes::new());
    }
    world.run(Duration::from_secs(1));
    let map = world.node(leader).map();
    let staying = map.members.iter().filter(|member| member.state == MemberState::Live).count();
    assert_eq!(staying, 2, "two replicas need two nodes");
}

#[test]
fn drained_node_stays_if_peer_dies() {
    let mut world = World::new(79);
    world.start(1, Start::Bootstrap { replicas: 1 });
    world.join(2, &[1]);
    world.run_until("ready", World::all_ready);
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let ino = world.create("kept", false);
    let drained = world.node(1).id();
    let other = world.node(2).id();
    world.kill(2);
    // The failure is not detected yet, but node 2 has been silent for too long to become a voter.
    world.run(Duration::from_millis(1500));
    world.call(Request::Drain { node: drained }).unwrap();
    world.run_until("the death is noticed", |world| !world.node(1).map().is_live(other));
    world.run(Duration::from_secs(5));
    assert!(world.nodes.contains_key(&1), "exited with the only copy of the data");
    assert_eq!(world.lookup("kept"), Ok(ino));
}

/// The signalled leader is the last holder, and the drained node does not count as staying.
#[test]
fn drained_node_does_not_keep_the_cluster_running() {
    let mut world = World::three_nodes(81);
    store_and_throttle(&mut world, &[1, 2, 3], 2);
    let leader = world.leader().unwrap();
    let others = followers(&world);
    world.kill(others[0]);
    world.run(Duration::from_millis(500));
    let drained = world.node(others[1]).id();
    world.call(Request::Drain { node: drained }).unwrap();
    leave(&mut world, leader);
    world.run(Duration::from_secs(7));
    assert!(world.lookup("file1").is_ok());
    world.run_until("all have left", |world| world.nodes.is_empty());
}

#[test]
fn leader_detects_failures_after_failed_transfer() {
    let mut world = World::three_nodes(81);
    let others = followers(&world);
    let [successor, drained] = [0, 1].map(|index| world.node(others[index]).id());
    world.kill(others[0]);
    world.run(Duration::from_millis(500));
    world.call(Request::Drain { node: drained }).unwrap();
    leave(&mut world, 1);
    world
        .run_until("the death is noticed", |world| !world.node(others[1]).map().is_live(successor));
}

#[test]
fn draining_node_can_recover_cluster() {
    let mut world = world_with_learner(80);
    let ino = world.create("kept", false);
    world.run_until("node 4 has the file", |world| world.node(4).namespace().exists(ino));
    let drained = world.node(4).id();
    world.call(Request::Drain { node: drained }).unwrap();
    world.run_until("the node is draining", |world| {
        let map = world.node(4).map();
        map.member(drained).is_some_and(|member| member.state == MemberState::Leaving)
    });
    (1..=3).for_each(|port| world.kill(port));
    world.run(limits::LEADERLESS_MIN + Duration::from_secs(1));
    let old_cluster = world.node(4).map().cluster;
    world.call_node(4, Request::Recover { old_cluster }, Bytes::new()).unwrap();
    // The sessions of the old cluster have ended.
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    assert_eq!(world.lookup("kept"), Ok(ino));
    world.run(Duration::from_secs(5));
    assert!(world.nodes.contains_key(&4), "recovery cancels the drain");
}

/// Simulates `systemctl stop` on all machines. The last nodes lose the quorum. If there are files,
/// they wait a while in case the others return.
#[test]
fn stopping_all_nodes_is_fast() {
    for seed in dfs_test_support::seeds(90..96) {
        let mut world = World::three_nodes(seed);
        if seed % 2 == 0 {
            world.create("lost", false);
        }
        let started = world.now;
        for port in 1..=3 {
            leave(&mut world, port);
            world.run(Duration::from_millis(50));
        }
        world.run_until("all have left", |world| world.nodes.is_empty());
        let limit = if seed % 2 == 0 { 15 } else { 5 };
        assert!(world.now.since(started) < Duration::from_secs(limit), "with seed {seed}");
    }
}

/// Simulates `systemctl restart` on all machines.
#[test]
fn restarting_all_nodes_loses_nothing() {
    for seed in dfs_test_support::seeds(96..102) {
        let mut world = World::three_nodes(seed);
        // Odd seeds make the handoff slow.
        let count = if seed % 2 == 0 { 1 } else { 12 };
        let hashes = store_and_throttle(&mut world, &[1, 2], count);
        let old: Vec<NodeId> = (1..=3).map(|port| world.node(port).id()).collect();
        for port in 1..=3 {
            leave(&mut world, port);
            world.run(Duration::from_millis(seed % 3 * 20));
        }
        let started = world.now;
        let is_new = |world: &World| {
            world.all_ready() && world.nodes.values().all(|(node, _)| !old.contains(&node.id()))
        };
        while !is_new(&world) {
            assert!(world.now.since(started) < Duration::from_secs(200), "with seed {seed}");
            for port in 1..=3 {
                if !world.nodes.contains_key(&port) {
                    let peers = [1, 2, 3].map(address).into();
                    world.start(port, Start::Peers { peers, replicas: 2 });
                }
            }
            world.step();
        }
        assert!(world.lookup("file1").is_ok(), "with seed {seed}");
        for hash in &hashes {
            assert!(replica_count(&world, hash) >= 1, "{hash} is lost with seed {seed}");
        }
    }
}

/// Until all listed peers have joined, the bootstrap node is the only voter and hands nothing off.
#[test]
fn stopping_bootstrap_node_does_not_complete_formation() {
    let mut world = World::new(82);
    let start = |world: &mut World, port: u16| {
        world.start(port, Start::Peers { peers: [1, 2].map(address).into(), replicas: 2 });
    };
    start(&mut world, 2);
    start(&mut world, 1);
    world.run_until("formation starts", |world| world.node(1).map().is_forming());
    // Delay the other node. It sends a join request as soon as it resumes.
    world.paused = Some(2);
    world.run(2 * limits::LEADER_RETRY);
    leave(&mut world, 1);
    world.paused = None;
    world.run_until("the bootstrap node exits", |world| !world.nodes.contains_key(&1));
    start(&mut world, 1);
    world.run_until("both are ready", World::all_ready);
}

/// A suspended leader receives no messages. If SIGTERM is the first event after it resumes, it must
/// not conclude that its peers have timed out.
#[test]
fn leaving_after_pause_marks_no_peer_dead() {
    let mut world = world_with_nodes(72, 2);
    let other = world.node(2).id();
    world.paused = Some(1);
    world.run(Duration::from_secs(10));
    world.paused = None;
    leave(&mut world, 1);
    world.run(Duration::from_millis(100));
    let node = world.node(1);
    assert!(node.map().is_live(other));
    let session = node.namespace().session(SessionId(SESSION)).unwrap();
    assert_eq!(session.state, dfs_node::namespace::SessionState::Open);
}

#[test]
fn hands_off_chunks_in_nearly_full_cluster() {
    let mut world = world_with_learner(71);
    let leader = world.leader().unwrap();
    let mut hashes = Vec::new();
    for number in 1..=40u8 {
        let ino = world.create(&format!("file{number}"), false);
        let bytes = Bytes::from(vec![number; 50_000]);
        let claim = upload(&mut world, &[leader, 4], u64::from(number), &bytes).unwrap();
        hashes.push(claim.hash);
        commit(&mut world, ino, claim);
    }
    // Reserve enough space that the cluster is nearly full without node 4. The three remaining
    // nodes can still hold this many bytes, although they would not grant a new reservation this
    // large.
    let bytes = world::MEMORY + (16 << 20);
    world.op(Op::SetReservation { bytes, numbers: 0 }).unwrap();
    // Briefly suspend one of the nodes that must take replicas.
    world.paused = (1..=3).find(|&port| port != leader);
    leave(&mut world, 4);
    world.run(Duration::from_secs(1));
    world.paused = None;
    world.run_until("the node exits", |world| !world.nodes.contains_key(&4));
    for hash in &hashes {
        let replica_count =
            world.nodes.values().filter(|(node, _)| node.chunks().contains(hash)).count();
        assert!(replica_count >= 2, "{hash} has {replica_count} replicas");
    }
}

/// Stores `count` chunks of 1 MiB on the given nodes, then throttles the network to 1.5 MiB/s.
fn store_and_throttle(world: &mut World, ports: &[u16], count: u64) -> Vec<ChunkHash> {
    let store = |number: u64| {
        let ino = world.create(&format!("file{number}"), false);
        let claim = upload(world, ports, number, &random_chunk(number)).unwrap();
        let hash = claim.hash;
        commit(world, ino, claim);
        hash
    };
    let hashes = (1..=count).map(store).collect();
    world.rate = Some(limits::CHUNK_BYTES_MAX as u64 * 3 / 2);
    hashes
}

pub(super) fn replica_count(world: &World, hash: &ChunkHash) -> usize {
    world.nodes.values().filter(|(node, _)| node.chunks().contains(hash)).count()
}

#[test]
fn stays_until_sole_replicas_are_moved() {
    let mut world = World::new(83);
    world.start(1, Start::Bootstrap { replicas: 1 });
    [2, 3].into_iter().for_each(|port| world.join(port, &[1]));
    world.run_until("ready", World::all_ready);
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let hashes = store_and_throttle(&mut world, &[3], 50);
    let started = world.now;
    leave(&mut world, 3);
    while world.nodes.contains_key(&3) {
        assert!(world.now.since(started) < Duration::from_secs(300), "node 3 did not exit");
        world.step();
    }
    assert!(world.now.since(started) > Duration::from_secs(30), "the test needs a long handoff");
    assert!(hashes.iter().all(|hash| replica_count(&world, hash) > 0), "chunks are lost");
}

/// A restarted node reports itself as settled only once all chunks are fully replicated again. A
/// rolling restart waits for this before it stops the next node.
#[test]
fn node_settles_after_repair() {
    let mut world = World::three_nodes(84);
    let hashes = store_and_throttle(&mut world, &[1, 2], 20);
    world.kill(2);
    world.join(2, &[1, 3]);
    world.run_until("the node is ready", |world| world.node(2).is_ready());
    assert!(!world.node(2).is_settled() && world.node(3).is_settled());
    let started = world.now;
    while !world.node(2).is_settled() {
        assert!(world.now.since(started) < Duration::from_secs(300), "node 2 did not settle");
        world.step();
    }
    assert!(hashes.iter().all(|hash| replica_count(&world, hash) > 1));
    // A settled node stays settled when chunks become under-replicated again. Otherwise one failure
    // would make a load balancer drop every node.
    world.kill(3);
    world.run(Duration::from_secs(3));
    assert!(world.node(2).is_settled());
}
