//! Scripted tests of small clusters, on a simulated network with virtual time (see [`world`]). This
//! file covers formation, membership, sessions and cluster time.

mod activity;
mod bootstrap;
mod claims;
mod consensus;
mod data_nodes;
mod delegations;
mod divergence;
mod drain;
mod failover;
mod garbage;
mod hosts;
mod isolation;
mod lagging;
mod levels;
mod memory;
mod quarantine;
mod repair;
mod roster;
mod shrinking;
mod stack;
mod stopping;
mod untrusted_peers;
mod uploads;
mod world;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_node::node::Start;
use dfs_proto::cluster::map::{MemberState, voters_wanted};
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{Frame, LinkEvent};
use dfs_proto::peers::Peer;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{
    ByteRange, ChunkHash, ClusterId, Delegation, Epoch, InodeId, NodeId, ROOT, SessionId, UploadId,
};
use dfs_proto::wire::message::{Body, Notice, RaftKind, Request, Response};
use dfs_proto::wire::namespace::{ChunkClaim, Op, OpReply, Patch, Query, Source, WriteAt};

use uploads::{commit, owners, random_chunk, upload};
use world::{CLIENT, OTHER, SESSION, World, address, create, name, renewal};

#[test]
fn single_node_cluster() {
    let mut world = world_with_nodes(1, 1);
    let ino = world.create("a", false);
    assert_eq!(world.lookup("a"), Ok(ino));
    assert_eq!(world.lookup("b"), Err(Status::NotFound));
}

#[test]
fn nodes_join_in_any_order_past_dead_addresses() {
    let mut world = World::new(2);
    world.join(3, &[9, 3, 2]);
    world.join(2, &[8, 1]);
    world.run(Duration::from_secs(3));
    assert!(world.nodes.values().all(|(node, _)| !node.is_ready()), "formed without bootstrap");
    world.start(1, Start::Bootstrap { replicas: 2 });
    world.run_until("three ready nodes", World::all_ready);
    world.run_until("three voters", |world| {
        world.nodes.values().all(|(node, _)| node.map().voters.len() == 3)
    });
}

#[test]
fn namespace_survives_leader_failure() {
    let mut world = world_with_learner(3);
    let ino = world.create("kept", false);
    let dead = world.leader().unwrap();
    world.kill(dead);
    let since = world.now;
    let more = world.create("more", false);
    assert_eq!((world.lookup("kept"), world.lookup("more")), (Ok(ino), Ok(more)));
    world.run_until("the death is noticed", |world| {
        world
            .node(4)
            .map()
            .members
            .iter()
            .any(|member| member.address == address(dead) && member.state == MemberState::Dead)
    });
    // The time limit covers an election of up to 2.1 s, plus the grace period before the new leader
    // declares the old one dead.
    assert!(world.now.since(since) < Duration::from_millis(3700), "{:?}", world.now.since(since));
    world.run_until("the standby is promoted", |world| {
        world.node(4).map().voters.iter().all(|&voter| world.node(4).map().is_live(voter))
    });
    assert_eq!(world.node(4).map().voters.len(), 3);
    // Restart the dead node at its old address. It joins with a new node ID.
    world.join(dead, &[1, 2, 3, 4]);
    world.run_until("the node rejoins", |world| world.node(dead).is_ready());
    world.run(Duration::from_secs(1));
    let hashes: Vec<u64> =
        world.nodes.values().map(|(node, _)| node.namespace().state_hash()).collect();
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "the nodes' namespaces differ");
}

/// A cluster of `nodes` ready nodes, with an open session for `CLIENT`.
fn world_with_nodes(seed: u64, nodes: u16) -> World {
    let mut world = World::new(seed);
    world.start(1, Start::Bootstrap { replicas: 2 });
    (2..=nodes).for_each(|port| world.join(port, &[1]));
    world.run_until("all ready", World::all_ready);
    assert!(
        has_voters(&world, voters_wanted(nodes.into())),
        "the nodes reported ready before there were enough voters"
    );
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    world
}

/// Three voters and one learner, all ready.
fn world_with_learner(seed: u64) -> World {
    let mut world = World::three_nodes(seed);
    world.join(4, &[1]);
    world.run_until("a fourth node", World::all_ready);
    world
}

/// Whether the leader's map has `count` voters, all running, with no membership change in progress.
fn has_voters(world: &World, count: usize) -> bool {
    let Some(leader) = world.leader().map(|port| world.node(port)) else { return false };
    let runs = |voter: &NodeId| world.nodes.values().any(|(node, _)| node.id() == *voter);
    leader.group().is_some_and(|group| !group.configuration().is_joint())
        && leader.map().voters.len() == count
        && leader.map().voters.iter().all(runs)
}

/// All nodes but the leader.
fn followers(world: &World) -> Vec<u16> {
    let leader = world.leader().unwrap();
    world.nodes.keys().copied().filter(|&port| port != leader).collect()
}

#[test]
fn five_voters_survive_two_failures_then_a_third() {
    for seed in dfs_test_support::seeds(0..6) {
        let mut world = world_with_nodes(40 + seed, 5);
        let ino = world.create("kept", false);
        let leader = world.leader().unwrap();
        // Even seeds kill the leader.
        let first = if seed % 2 == 0 { leader } else { leader % 5 + 1 };
        let second = (leader + 1) % 5 + 1;
        world.kill(first);
        world.kill(second);
        assert_eq!(world.lookup("kept"), Ok(ino));
        let report = |world: &World| world.node(world.leader().unwrap()).map().why_degraded();
        world.run_until("the deaths are noticed", |world| {
            world.leader().is_some()
                && report(world).is_some_and(|text| text.starts_with("3 nodes are up"))
        });
        world.run_until("the voter set shrinks to three", |world| has_voters(world, 3));
        assert_eq!(report(&world), None);
        let third = world.leader().unwrap();
        world.kill(third);
        assert_eq!(world.lookup("kept"), Ok(ino));
        for port in [first, second, third] {
            world.join(port, &[1, 2, 3, 4, 5]);
        }
        world.run_until("all are back", |world| world.nodes.len() == 5 && world.all_ready());
        world.run_until("five vote again", |world| has_voters(world, 5));
    }
}

#[test]
fn standby_replaces_dead_voter() {
    let mut world = world_with_nodes(50, 6);
    let voting =
        |world: &World, port: u16| world.node(1).map().voters.contains(&world.node(port).id());
    let standby = (1..=6).find(|&port| !voting(&world, port)).unwrap();
    let victim = (2..=6).find(|&port| port != standby && Some(port) != world.leader()).unwrap();
    world.kill(victim);
    world.run_until("the standby is promoted", |world| has_voters(world, 5));
    assert!(world.node(world.leader().unwrap()).map().voters.contains(&world.node(standby).id()));
    // No standby is left for the second failure, but four of five voters are enough.
    let another = (2..=6)
        .find(|&port| world.nodes.contains_key(&port) && Some(port) != world.leader())
        .unwrap();
    let gone = world.node(another).id();
    world.kill(another);
    world.run_until("the death is noticed", |world| {
        world.leader().is_some_and(|leader| !world.node(leader).map().is_live(gone))
    });
    world.run(limits::VOTER_REPLACE_AFTER);
    let map = world.node(world.leader().unwrap()).map();
    assert_eq!((map.voters.len(), map.why_degraded()), (5, None));
    world.create("more", false);
}

#[test]
fn retry_after_failover_executes_once() {
    let mut world = World::three_nodes(4);
    let request = world.request(create("once", false));
    let first = world.call(request.clone()).unwrap();
    world.replace_leader();
    let again = world.call(request).unwrap();
    let replied = |response| match response {
        Response::OpReply { replied, .. } => replied,
        other => panic!("{other:?}"),
    };
    assert_eq!(replied(first), replied(again));
}

#[test]
fn restarted_voter_replaces_old_incarnation() {
    let mut world = World::three_nodes(5);
    let leader = world.leader().unwrap();
    let victim = followers(&world)[0];
    let old = world.node(victim).id();
    world.kill(victim);
    world.join(victim, &[1, 2, 3]);
    let since = world.now;
    world.run_until("the restarted node becomes a voter", |world| {
        world.node(victim).is_ready()
            && world.node(leader).map().voters.contains(&world.node(victim).id())
    });
    assert!(world.now.since(since) < Duration::from_secs(2));
    assert!(world.node(leader).map().member(old).is_none());
}

/// Simulates stale DNS: for a while, a host name resolves to a different node.
#[test]
fn node_recovers_from_address_mixup() {
    let mut world = World::three_nodes(17);
    let leader = world.leader().unwrap();
    let others = followers(&world);
    let [old, other] = [0, 1].map(|at| world.node(others[at]).id());
    let dialed = world
        .pairs
        .iter()
        .find(|(end, to)| end.0 == leader && !end.1.is_incoming() && to.0 == others[0]);
    let link = dialed.expect("the leader sends heartbeats").0.1;
    world.schedule(
        leader,
        LinkEvent::Down { link, reason: Status::WrongNode, wrong_node: Some(other) },
    );
    let lives = |world: &World| world.node(leader).map().is_live(old);
    world.run_until("declared dead", |world| !lives(world));
    world.run_until("the node is live again", lives);
    world.run(Duration::from_secs(1));
    let epoch = world.node(leader).map().epoch;
    world.run(Duration::from_secs(3));
    assert!(lives(&world) && world.node(leader).map().epoch == epoch);
}

#[test]
fn a_voter_that_was_wrongly_declared_dead_still_votes() {
    let mut world = World::three_nodes(16);
    let leader = world.leader().unwrap();
    let others = followers(&world);
    let old = world.node(others[0]).id();
    world.paused = Some(others[0]);
    world.run_until("declared dead", |world| !world.node(leader).map().is_live(old));
    // Kill the other follower. The follower that was wrongly declared dead must still vote, or the
    // quorum is lost forever.
    world.kill(others[1]);
    world.paused = None;
    world.run_until("the node is live again", |world| {
        world.leader().is_some_and(|leader| world.node(leader).map().is_live(old))
    });
    world.create("after", false);
}

#[test]
fn paused_leader_marks_no_peer_dead() {
    let mut world = world_with_nodes(7, 2);
    let members = world.node(1).map().members.clone();
    world.paused = Some(1);
    world.run(Duration::from_secs(10));
    world.paused = None;
    world.run(Duration::from_secs(5));
    assert_eq!(world.node(1).map().members, members);
}

#[test]
fn an_unlinked_file_lives_until_it_is_released() {
    let mut world = World::three_nodes(8);
    let ino = world.create("open", true);
    world.op(Op::Unlink { parent: ROOT, name: name("open") }).unwrap();
    world.run(Duration::from_secs(2));
    assert!(world.exists(ino), "an open file must survive its unlink");
    world.replace_leader();
    world.run(Duration::from_secs(1));
    assert!(world.exists(ino), "the new leader waits for the session's reclaim");
    world.reclaim(0, &[ino], &[]);
    world.run(Duration::from_secs(1));
    assert!(world.exists(ino));
    world.query(Query::Release { ino, sequence: 1 }).unwrap();
    world.run_until("the inode is freed", |world| !world.exists(ino));
    assert_eq!(world.query(Query::Open { ino, sequence: 2 }), Err(Status::Stale));
}

#[test]
fn open_succeeds_during_reap_grace_period() {
    let mut world = World::three_nodes(18);
    let opened = world.create("opened", false);
    let left = world.create("left", false);
    for text in ["opened", "left"] {
        world.op(Op::Unlink { parent: ROOT, name: name(text) }).unwrap();
    }
    world.run(limits::REAP_GRACE / 2);
    world.query(Query::Open { ino: opened, sequence: 1 }).unwrap();
    world.run_until("the inode is freed", |world| !world.exists(left));
    assert!(world.exists(opened));
    world.query(Query::Release { ino: opened, sequence: 2 }).unwrap();
    world.run_until("the inode is freed", |world| !world.exists(opened));
}

#[test]
fn a_silent_session_expires_and_a_renewal_revives_it() {
    let mut world = World::three_nodes(9);
    world.run(Duration::from_secs(6));
    let state = |world: &World| {
        world.node(world.leader().unwrap()).namespace().session(SessionId(SESSION)).unwrap().state
    };
    assert_eq!(state(&world), dfs_node::namespace::SessionState::Expired);
    world.call(renewal(1)).unwrap();
    world.run_until("revived", |world| state(world) == dfs_node::namespace::SessionState::Open);
    world.call(Request::EndSession).unwrap();
    assert_eq!(world.call(renewal(1)), Err(Status::SessionGone));
}

#[test]
fn stale_map_error_carries_current_epoch() {
    let mut world = World::three_nodes(11);
    let epoch = world.node(1).map().epoch;
    let bytes = Bytes::from_static(b"somewhere");
    let hash = ChunkHash::of(&bytes);
    let upload_id = UploadId { session: SessionId(SESSION), counter: 1 };
    let (_, others) = owners(&world, &hash);
    let put = |epoch| Request::Put { epoch, hash, upload_id };
    let old = Epoch(epoch.0 - 1);
    let failure = world.call_node(others[0], put(old), bytes.clone()).unwrap_err();
    assert_eq!((failure.status, failure.epoch), (Status::StaleMap, epoch));
    assert!(
        world.call_node(others[0], put(epoch), bytes).is_ok(),
        "with the current map, a client may upload to any node"
    );
}

#[test]
fn clock_jumps_do_not_affect_file_times() {
    const HOUR: i64 = 3600;
    let mut world = World::three_nodes(41);
    let mut last = 0;
    let mut step = 0;
    let mut check_mtime = |world: &mut World| {
        step += 1;
        match world.op(create(&format!("f{step}"), false)).unwrap() {
            OpReply::Entry { attributes, .. } => {
                let off = attributes.mtime.seconds - world.true_wall();
                assert!(off.abs() <= 2, "{off} s off at step {step}");
                assert!(
                    attributes.mtime.seconds >= last,
                    "mtime went back by {} s at step {step}",
                    last - attributes.mtime.seconds
                );
                last = attributes.mtime.seconds;
            }
            other => panic!("{other:?}"),
        }
    };
    check_mtime(&mut world);
    for hours in [5, -5, -30, 1] {
        (1..=5).for_each(|port| _ = world.clock_error.insert(port, hours * HOUR));
        check_mtime(&mut world);
        world.run(Duration::from_secs(3));
        check_mtime(&mut world);
    }
    assert!(world.nodes.values().all(|(node, _)| {
        node.map().members.iter().all(|member| member.state == MemberState::Live)
    }));
    // Cluster time stays continuous across leaders with different clock errors, even after an idle
    // minute.
    for joins in [4, 5] {
        (1..=5)
            .for_each(|port| _ = world.clock_error.insert(port, (i64::from(port) * 7 - 20) * HOUR));
        world.join(joins, &[1, 2, 3]);
        world.run_until("the new node is ready", |world| world.node(joins).is_ready());
        world.run(Duration::from_secs(60));
        world.replace_leader();
        check_mtime(&mut world);
        world.run(Duration::from_secs(10));
        check_mtime(&mut world);
    }
}

#[test]
fn file_times_converge_to_corrected_clocks() {
    let mut world = World::three_nodes(42);
    let mut last = 0;
    let mut files = 0;
    // Creates a file and returns how many seconds its mtime is ahead of the wall clocks.
    let mut ahead = |world: &mut World, clock_error: i64| {
        files += 1;
        match world.op(create(&format!("f{files}"), false)).unwrap() {
            OpReply::Entry { attributes, .. } => {
                let time = attributes.mtime.seconds;
                assert!(time >= last, "mtime went back by {} s", last - time);
                last = time;
                time - world.true_wall() - clock_error
            }
            other => panic!("{other:?}"),
        }
    };
    let set_clocks = |world: &mut World, clock_error: i64| {
        (1..=3).for_each(|port| _ = world.clock_error.insert(port, clock_error));
    };
    set_clocks(&mut world, -100);
    assert!((98..=102).contains(&ahead(&mut world, -100)));
    // A leader observes its clock for five minutes before adjusting cluster time.
    world.run(Duration::from_secs(500));
    let left = ahead(&mut world, -100);
    assert!((45..=55).contains(&left), "{left} s");
    world.replace_leader();
    world.run(Duration::from_secs(10));
    let after = ahead(&mut world, -100);
    assert!((left - 2..=left + 2).contains(&after), "{left} s, then {after} s");
    for _ in 0..3 {
        world.run(Duration::from_secs(200));
        ahead(&mut world, -100); // Keeps the session alive.
    }
    assert!(ahead(&mut world, -100).abs() <= 1);
    set_clocks(&mut world, 10_000);
    world.run(Duration::from_secs(310));
    assert!(ahead(&mut world, 10_000).abs() <= 1);
}

#[test]
fn clock_error_before_first_file_has_no_effect() {
    let mut world = World::three_nodes(43);
    let set_clocks = |world: &mut World, clock_error: i64| {
        (1..=3).for_each(|port| _ = world.clock_error.insert(port, clock_error));
    };
    // Wait for the protocol level upgrade.
    world.run(Duration::from_secs(15));
    for clock_error in [7200, 0] {
        set_clocks(&mut world, clock_error);
        world.run(Duration::from_secs(3));
    }
    world.replace_leader();
    world.run(Duration::from_secs(3));
    match world.op(create("first", false)).unwrap() {
        OpReply::Entry { attributes, .. } => {
            assert!((attributes.mtime.seconds - world.true_wall()).abs() <= 2);
        }
        other => panic!("{other:?}"),
    }
}

/// Delivers a request immediately, over the sender's newest connection to the node.
fn receive(world: &mut World, port: u16, sender: u16, request: Request) {
    let mut links = world.pairs.iter();
    let newest =
        links.rfind(|(end, other)| end.0 == sender && other.0 == port && other.1.is_incoming());
    let link = newest.expect("the sender is connected to the node").1.1;
    let frame = Frame { request: 1_000_000, body: Body::Request(request), payload: Bytes::new() };
    world.deliver(port, LinkEvent::Received { link, frame });
}

/// A node receives all pending events before it acts on them, so a client request can arrive in the
/// same event loop iteration as the winning vote. Cluster time (the clock for file timestamps) must
/// not jump to the new leader's incorrect wall clock.
#[test]
fn request_during_election_keeps_cluster_time() {
    let mut world = World::three_nodes(61);
    // In an empty cluster, cluster time would follow the wall clocks immediately.
    world.create("file", false);
    for port in 1..=3 {
        world.call_node(port, Request::Identify, Bytes::new()).unwrap();
        world.clock_error.insert(port, 3600);
    }
    world.kill(world.leader().unwrap());
    let is_vote = |event: &LinkEvent| {
        let LinkEvent::Received { frame, .. } = event else { return false };
        matches!(&frame.body, Body::Notice(Notice::Raft(message))
            if message.kind == RaftKind::VoteResponse && !message.reject)
    };
    world.run_until("the last vote is on its way", |world| {
        world.queue.first_key_value().is_some_and(|(_, (_, event))| is_vote(event))
    });
    let (_, (elected, vote)) = world.queue.pop_first().unwrap();
    world.deliver(elected, vote);
    assert!(world.node(elected).leader_term().is_some());
    receive(&mut world, elected, CLIENT, Request::OpenSession { is_caching: false });
    world.drain(elected);
    world.run(Duration::from_secs(1));
    let off = world.node(elected).cluster_time().seconds - world.true_wall();
    assert!(off.abs() <= 2, "{off} s off");
}

#[test]
fn deposed_leader_reports_unknown_outcome() {
    let mut world = World::three_nodes(62);
    let leader = world.leader().unwrap();
    followers(&world).into_iter().for_each(|port| world.kill(port));
    // The leader appends this to its log, then steps down for lack of a quorum.
    let request = world.request(create("a", false));
    let now = world.now;
    let peer = Peer { address: address(leader), node: None };
    let client = world.clients.get_mut(&CLIENT).unwrap();
    let ticket = client.request(now, &peer, request, Bytes::new(), limits::OP_TIMEOUT);
    world.drain(CLIENT);
    // `NotLeader` would wrongly promise that the operation will never be executed.
    assert_eq!(world.response(CLIENT, ticket).unwrap_err().status, Status::Unavailable);
}

#[test]
fn drain_resumes_after_being_marked_dead() {
    for notified in [false, true] {
        let mut world = world_with_learner(40);
        let ino = world.create("data", false);
        let claim = upload(&mut world, &[3, 4], 1, &random_chunk(1)).unwrap();
        let hash = claim.hash;
        commit(&mut world, ino, claim);
        let drained = world.node(4).id();
        let state = |world: &World, port: u16| {
            world.node(port).map().member(drained).map(|member| member.state)
        };
        if !notified {
            world.paused = Some(4);
        }
        world.call(Request::Drain { node: drained }).unwrap();
        if notified {
            world.run_until("the node is draining", |world| {
                state(world, 4) == Some(MemberState::Leaving)
            });
            world.paused = Some(4);
        }
        // Kill the other holder, so that the draining node has the only replica.
        world.kill(3);
        world.run_until("both are declared dead", |world| {
            let map = world.node(1).map();
            map.members.iter().filter(|member| member.state == MemberState::Dead).count() == 2
        });
        world.paused = None;
        world.run_until("the node exits", |world| !world.nodes.contains_key(&4));
        assert!(
            [1, 2].iter().all(|port| world.node(*port).chunks().contains(&hash)),
            "replicas were not handed off; notified: {notified}"
        );
        assert_eq!(state(&world, 1), Some(MemberState::Dead));
    }
}

#[test]
fn ready_cluster_tolerates_immediate_failure() {
    for seed in dfs_test_support::seeds(0..20) {
        let mut world = world_with_nodes(100 + seed, 2);
        world.join(3, &[1, 2]);
        world.run_until("node 3 is ready", World::all_ready);
        world.kill(1 + (seed % 3) as u16);
        world.create("still here", false);
    }
}

#[test]
fn slow_joiner_is_voter_when_ready() {
    let mut world = world_with_nodes(14, 2);
    world.join(3, &[1]);
    world.run_until("node 3 is a member", |world| world.node(3).group().is_some());
    world.paused = Some(3);
    world.run(Duration::from_secs(9));
    world.paused = None;
    world.run_until("node 3 is ready", |world| world.node(3).is_ready());
    assert_eq!(world.node(3).map().voters.len(), 3);
}

/// A client may have two connections to the leader: one dialed by address and one by node ID.
#[test]
fn delegation_return_on_old_connection_is_ignored() {
    let mut world = World::three_nodes(60);
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: true }).unwrap();
    let leader = world.leader().unwrap();
    let send = |world: &mut World, node: Option<NodeId>, request: Request| {
        let now = world.now;
        let peer = Peer { address: address(leader), node };
        let client = world.clients.get_mut(&OTHER).unwrap();
        client.request(now, &peer, request, Bytes::new(), limits::ATTEMPT_TIMEOUT);
        world.drain(OTHER);
    };
    let lookup = Request::Query(Query::Lookup { parent: ROOT, name: name("x") });
    let id = world.node(leader).id();
    send(&mut world, None, lookup.clone());
    world.run(Duration::from_millis(50));
    send(
        &mut world,
        None,
        Request::ReturnDelegations { delegations: vec![(ROOT, Delegation::NAMES)] },
    );
    let (_, (_, late)) = world.queue.pop_last().unwrap();
    // The client switches to the connection dialed by node ID and gets the delegation again. The
    // delayed return arrives afterward.
    send(&mut world, Some(id), lookup);
    world.run(Duration::from_millis(50));
    world.deliver(leader, late);
    world.drain(leader);
    world.current_client = CLIENT;
    world.create("x", false);
    assert!(
        world.recalls.iter().any(|(port, ..)| *port == OTHER),
        "the stale return must be ignored, so the create must send a recall"
    );
}
