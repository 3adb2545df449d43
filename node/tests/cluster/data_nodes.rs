//! Data nodes: they store chunks but not the Raft log or the namespace, so they depend on the
//! leader's notices to know which replicas they should hold.
//!
//! When a client commits a chunk, it reports the chunk's length and replica holders in a chunk
//! claim. A false claim lists a node that does not have the chunk.

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::types::Term;
use dfs_proto::wire::message::{MembershipInfo, MetadataDirective, NodeRole};

use super::*;

/// Three voters and two data nodes (ports 4 and 5).
fn with_data_nodes(seed: u64) -> World {
    with_injected_bug(seed, None)
}

/// Like [`with_data_nodes`], with an injected bug.
fn with_injected_bug(seed: u64, injected_bug: Option<InjectedBug>) -> World {
    let mut world = World::new(seed);
    world.injected_bug = injected_bug;
    world.metadata_nodes = 3;
    world.start(1, Start::Bootstrap { replicas: 2 });
    [2, 3].into_iter().for_each(|port| world.join(port, &[1]));
    world.run_until("the latest protocol level", |world| {
        world.nodes.values().all(|(node, _)| node.map().level == Level::OWN)
    });
    [4, 5].into_iter().for_each(|port| world.join(port, &[1, 2]));
    world.run_until("all ready", World::all_ready);
    assert!([4, 5].iter().all(|&port| is_data_node(&world, port)));
    let is_data_node = |port| world.node(port).report().metadata.is_data_node;
    assert!((1..=5).filter(|&port| is_data_node(port)).eq([4, 5]));
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    world
}

/// Whether the node has neither a log nor a namespace.
fn is_data_node(world: &World, port: u16) -> bool {
    let node = world.node(port);
    let has_log = node.group().is_some_and(|group| group.last_index() > 0);
    !has_log && node.namespace().applied() == 0 && !node.map().is_metadata_node(node.id())
}

/// Creates `count` single-chunk files with replicas on the given nodes.
fn store_many(world: &mut World, count: u64, ports: &[u16]) -> Vec<ChunkClaim> {
    let store = |number| {
        let claim = upload(world, ports, number, &random_chunk(number)).unwrap();
        let ino = world.create(&format!("file-{number}"), false);
        commit(world, ino, claim.clone());
        claim
    };
    (1..=count).map(store).collect()
}

/// Creates a single-chunk file with replicas on the given nodes.
fn store(world: &mut World, ports: &[u16]) -> ChunkClaim {
    let claim = upload(world, ports, 1, &random_chunk(1)).unwrap();
    let ino = world.create("data", false);
    commit(world, ino, claim.clone());
    claim
}

/// Seeds for [`random_chunk`] whose chunks the placement algorithm assigns to nodes 4 and 5.
/// Rebalancing does not move replicas of these chunks off those nodes.
fn seeds_placed_on_data_nodes(world: &World) -> Vec<u64> {
    let is_theirs = |number: &u64| {
        let (at, _) = owners(world, &ChunkHash::of(&random_chunk(*number)));
        at.contains(&4) && at.contains(&5)
    };
    (1..).filter(is_theirs).take(20).collect()
}

fn holds(world: &World, port: u16, claim: &ChunkClaim) -> bool {
    world.nodes.contains_key(&port) && world.node(port).chunks().contains(&claim.hash)
}

/// Whether at least two holders are recorded for the chunk, and all of them really have it.
fn is_replicated(world: &World, claim: &ChunkClaim) -> bool {
    let Some(leader) = world.leader() else { return false };
    let placed = world.node(leader).namespace().placed_chunk(&claim.hash);
    let has = |holder: &NodeId| {
        let mut nodes = world.nodes.values().map(|(node, _)| node);
        nodes.any(|node| node.id() == *holder && node.chunks().contains(&claim.hash))
    };
    placed.is_some_and(|placed| placed.holders.len() >= 2 && placed.holders.iter().all(has))
}

#[test]
fn data_nodes_store_and_free_chunks() {
    let mut world = with_data_nodes(400);
    let claim = store(&mut world, &[4, 5]);
    let charged =
        |world: &World| world.node(4).chunks().uncommitted(SessionId(SESSION), 0..u64::MAX).len();
    let since = world.now;
    world.run_until("the session is no longer charged", |world| charged(world) == 0);
    assert!(world.now.since(since) < Duration::from_secs(1));
    world.run(Duration::from_secs(3));
    assert!(is_replicated(&world, &claim));
    world.op(Op::Unlink { parent: ROOT, name: name("data") }).unwrap();
    let since = world.now;
    world.run_until("the space is freed", |world| {
        world.nodes.values().all(|(node, _)| node.chunks().usage().stored == 0)
    });
    assert!(world.now.since(since) < Duration::from_secs(2), "{:?}", world.now.since(since));
    assert!([4, 5].iter().all(|&port| is_data_node(&world, port)));
}

/// A delete request may be delayed in the network and arrive when the replica is needed again.
#[test]
fn stale_delete_request_is_harmless() {
    for injected_bug in [None, Some(InjectedBug::DeletionsObeyed)] {
        let mut world = with_injected_bug(401, injected_bug);
        let claim = store(&mut world, &[4, 5]);
        world.run(Duration::from_secs(3));
        let leader = world.leader().unwrap();
        let order = Request::DeleteUploads { items: vec![(claim.hash, claim.upload_id)] };
        receive(&mut world, 4, leader, order);
        world.drain(4);
        let mut was_there = true;
        for _ in 0..60 {
            was_there &= holds(&world, 4, &claim);
            world.run(Duration::from_millis(50));
        }
        assert_eq!(was_there, injected_bug.is_none());
    }
}

#[test]
fn missing_replica_is_repaired() {
    for (seed, how) in [(402, "claimed falsely"), (403, "missed by a reader"), (404, "corrupt")] {
        let mut world = with_data_nodes(seed);
        let mut claim = upload(&mut world, &[5], 1, &random_chunk(1)).unwrap();
        if how == "claimed falsely" {
            claim.receipts.push(world.node(4).id());
        } else {
            claim = upload(&mut world, &[4, 5], 1, &random_chunk(1)).unwrap();
        }
        let ino = world.create("data", false);
        commit(&mut world, ino, claim.clone());
        if how != "claimed falsely" {
            world.run(Duration::from_secs(3));
            assert!(is_replicated(&world, &claim));
        }
        let chunks = world.node_mut(4).chunks_mut();
        if how == "corrupt" {
            assert!(chunks.flip_bit(&claim.hash, 5) && chunks.drop_if_corrupt(&claim.hash));
        } else if how == "missed by a reader" {
            assert!(chunks.forget(&claim.hash));
            let range = ByteRange { offset: 0, length: 1 };
            let request = Request::Get { hash: claim.hash, range };
            assert!(world.call_node(4, request, Bytes::new()).is_err());
        }
        assert!(!is_replicated(&world, &claim), "{how}");
        world.run_until("two replicas", |world| is_replicated(world, &claim));
    }
}

#[test]
fn false_claim_is_corrected_after_failover() {
    for injected_bug in [None, Some(InjectedBug::OldErrandsForgotten)] {
        let mut world = with_injected_bug(411, injected_bug);
        let number = seeds_placed_on_data_nodes(&world)[0];
        let mut claim = upload(&mut world, &[5], number, &random_chunk(number)).unwrap();
        claim.receipts.push(world.node(4).id());
        let ino = world.create("data", false);
        commit(&mut world, ino, claim.clone());
        // Replicating another log entry tells the followers that the write is committed.
        world.create("next", false);
        world.kill(world.leader().unwrap());
        world.run(Duration::from_secs(5));
        assert_eq!(is_replicated(&world, &claim), injected_bug.is_none());
    }
}

#[test]
fn data_nodes_repair_and_drain() {
    let mut world = with_data_nodes(405);
    world.join(6, &[1]);
    world.run_until("a third data node", World::all_ready);
    let claims = store_many(&mut world, 20, &[4, 5]);
    let all_replicated = |world: &World| claims.iter().all(|claim| is_replicated(world, claim));
    world.kill(5);
    world.run_until("re-replication", all_replicated);
    assert!(claims.iter().any(|claim| holds(&world, 6, claim)), "the new node gets a share");
    // Now drain the other original holder.
    let now = world.now;
    world.node_mut(4).leave(now);
    world.drain(4);
    world.run_until("the node exits", |world| !world.nodes.contains_key(&4));
    assert!(claims.iter().all(|claim| [1, 2, 3, 6].iter().any(|&at| holds(&world, at, claim))));
    world.run_until("re-replication", all_replicated);
}

#[test]
fn repair_completion_is_reported_immediately() {
    let mut world = with_data_nodes(413);
    let claims = store_many(&mut world, 20, &[4, 5]);
    world.run(Duration::from_secs(1));
    world.kill(5);
    world.run_until("re-replication", |world| {
        claims.iter().all(|claim| is_replicated(world, claim))
    });
    world.run(Duration::from_millis(10));
    let repair = world.node(world.leader().unwrap()).report().repair;
    assert!(repair.known && repair.weak_chunks == 0, "{repair:?}");
}

/// Raft assumes that a member never loses log entries that it has acknowledged. A node discards its
/// log when it becomes a data node, so it may return to the Raft group only as a new member, under
/// a new ID.
#[test]
fn demoted_node_needs_new_id_to_vote() {
    let mut world = World::new(406);
    world.start(1, Start::Bootstrap { replicas: 2 });
    (2..=4).for_each(|port| world.join(port, &[1]));
    world.run_until("all ready", |world| world.all_ready() && has_voters(world, 3));
    let standby = |world: &World| {
        let voters = &world.node(1).map().voters;
        (1..=4).find(|&port| !voters.contains(&world.node(port).id())).unwrap()
    };
    let standby = standby(&world);
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let old = world.node(standby).id();
    let other = 1 + standby % 4;
    let claim = store(&mut world, &[standby, other]);
    world.limit_metadata_nodes(3);
    world.run_until("the standby is demoted", |world| is_data_node(world, standby));
    assert_eq!(world.node(standby).id(), old, "a demoted node must keep its ID");
    world.run(Duration::from_secs(5));
    assert!(is_replicated(&world, &claim));
    let victim = followers(&world).into_iter().find(|&port| port != standby).unwrap();
    world.kill(victim);
    world.run_until("the fourth node votes", |world| {
        let id = world.node(standby).id();
        has_voters(world, 3) && world.node(standby).map().voters.contains(&id)
    });
    assert_ne!(world.node(standby).id(), old);
    world.run_until("two replicas", |world| is_replicated(world, &claim));
    world.create("after", false);
}

/// After a node changes its ID, its replicas do not count until it has announced them again. If all
/// holders of a chunk changed IDs together, the chunk would have no live holder.
#[test]
fn data_nodes_change_id_one_at_a_time() {
    let mut world = World::new(407);
    world.metadata_nodes = 9;
    world.start(1, Start::Bootstrap { replicas: 2 });
    (2..=9).for_each(|port| world.join(port, &[1]));
    let data_nodes = |world: &World| {
        let ports = world.nodes.keys().copied();
        ports.filter(|&port| is_data_node(world, port)).collect::<Vec<u16>>()
    };
    world.run_until("all ready", World::all_ready);
    world.limit_metadata_nodes(6);
    world.run_until("three data nodes", |world| world.all_ready() && data_nodes(world).len() == 3);
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let at = data_nodes(&world);
    let claims = store_many(&mut world, 12, &at);
    world.run(Duration::from_secs(5));
    let ids = |world: &World| {
        let ids = world.nodes.iter().map(|(&port, (node, _))| (port, node.id()));
        ids.collect::<Vec<(u16, NodeId)>>()
    };
    let has_no_vote = |port: &u16| !world.node(1).map().voters.contains(&world.node(*port).id());
    let standby = (1..=9).filter(|port| !at.contains(port)).find(has_no_vote).unwrap();
    world.kill(standby);
    let before = ids(&world);
    for _ in 0..300 {
        world.run(Duration::from_millis(100));
        let Some(leader) = world.leader() else { continue };
        let map = world.node(leader).map();
        let namespace = world.node(leader).namespace();
        for claim in &claims {
            let placed = namespace.placed_chunk(&claim.hash).unwrap();
            assert!(placed.holders.iter().any(|&holder| map.is_live(holder)), "{placed:?}");
        }
    }
    let after = ids(&world);
    assert_eq!(after.iter().filter(|one| !before.contains(one)).count(), 1);
    assert_eq!(data_nodes(&world).len(), 2);
    assert!(claims.iter().all(|claim| is_replicated(&world, claim)));
}

#[test]
fn returning_node_reports_lost_replicas() {
    let mut world = with_data_nodes(408);
    let claims = store_many(&mut world, 20, &[4, 5]);
    world.run(Duration::from_secs(3));
    let id = world.node(5).id();
    world.paused = Some(5);
    world.run_until("node 5 is declared dead", |world| !world.node(1).map().is_live(id));
    claims.iter().for_each(|claim| assert!(world.node_mut(5).chunks_mut().forget(&claim.hash)));
    world.paused = None;
    world.run_until("the node rejoins", |world| world.node(1).map().is_live(id));
    world.run_until("two replicas", |world| claims.iter().all(|claim| is_replicated(world, claim)));
}

#[test]
fn extra_replica_stays_until_returning_node_confirms() {
    let mut world = with_data_nodes(412);
    let numbers = seeds_placed_on_data_nodes(&world);
    let store = |number: u64| {
        // Put an extra replica on node 1. For some chunks, node 1 is where repair would recreate
        // node 5's replica. Those chunks need no repair when node 5 is declared dead, so node 5
        // stays recorded as their holder.
        let claim = upload(&mut world, &[1, 4, 5], number, &random_chunk(number)).unwrap();
        let ino = world.create(&format!("file-{number}"), false);
        commit(&mut world, ino, claim.clone());
        claim
    };
    let claims: Vec<ChunkClaim> = numbers.into_iter().map(store).collect();
    world.run(Duration::from_millis(500));
    let others_have_two = |world: &World| {
        let replica_count = |claim: &ChunkClaim| {
            let placed = world.node(1).namespace().placed_chunk(&claim.hash).unwrap();
            let is_recorded = |port: &u16| placed.holders.contains(&world.node(*port).id());
            (1..=4).filter(is_recorded).filter(|&port| holds(world, port, claim)).count()
        };
        claims.iter().all(|claim| replica_count(claim) == 2)
    };
    world.paused = Some(5);
    let id = world.node(5).id();
    world.run_until("node 5 is declared dead", |world| !world.node(1).map().is_live(id));
    world.run(Duration::from_secs(2));
    assert!(others_have_two(&world));
    claims.iter().for_each(|claim| assert!(world.node_mut(5).chunks_mut().forget(&claim.hash)));
    world.paused = None;
    world.run_until("the node rejoins", |world| world.node(1).map().is_live(id));
    // Delay node 5's report of the lost replicas.
    world.paused = Some(5);
    for _ in 0..30 {
        world.run(Duration::from_millis(50));
        assert!(others_have_two(&world));
    }
    world.paused = None;
    world.run_until("node 5 is repaired", |world| claims.iter().all(|of| holds(world, 5, of)));
}

#[test]
fn false_claim_triggers_no_fetch() {
    let mut world = with_data_nodes(409);
    let is_elsewhere = |number: &u64| {
        let (_, others) = owners(&world, &ChunkHash::of(&random_chunk(*number)));
        others.contains(&4)
    };
    let number = (1..).find(is_elsewhere).unwrap();
    let (at, _) = owners(&world, &ChunkHash::of(&random_chunk(number)));
    let claim = upload(&mut world, &at, number, &random_chunk(number)).unwrap();
    let ino = world.create("data", false);
    commit(&mut world, ino, claim.clone());
    world.run(Duration::from_secs(1));
    let length = 1000;
    let receipts = vec![world.node(4).id()];
    let upload_id = UploadId { counter: number + 1, ..claim.upload_id };
    let patch = Patch {
        at: WriteAt::Offset(0),
        length: u64::from(length),
        source: Source::Chunk { hash: claim.hash, offset: 0 },
    };
    let chunks = vec![ChunkClaim { hash: claim.hash, length, upload_id, receipts }];
    let op = Op::Write { ino, patches: vec![patch], chunks, kill_privileges: false };
    let request = world.request(op);
    _ = world.call(request);
    for _ in 0..100 {
        world.run(Duration::from_millis(20));
        assert!(!holds(&world, 4, &claim));
    }
}

/// A delayed heartbeat, sent before the node became a voter, tells it to be a data node
/// (`NodeRole::Data`). The node must keep its namespace.
#[test]
fn stale_heartbeat_does_not_demote_voter() {
    let mut world = World::three_nodes(410);
    let leader = world.leader().unwrap();
    let others = followers(&world);
    world.kill(others[0]);
    world.paused = Some(leader);
    world.run(Duration::from_secs(3));
    let epoch = world.node(others[1]).map().epoch;
    let membership = MembershipInfo { role: NodeRole::Data, ..MembershipInfo::default() };
    let term = Term(u64::MAX);
    let directive = MetadataDirective::default();
    let sent = world.now;
    let low_on_space = Vec::new();
    let ping = Request::Ping { term, epoch, sent, low_on_space, directive, membership };
    receive(&mut world, others[1], leader, ping);
    assert!(world.node(others[1]).namespace().applied() > 0);
}
