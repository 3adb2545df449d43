//! Untrusted peers: impostors that pose as cluster members, and Byzantine clients that claim
//! nonexistent replicas or exhaust resources.

use dfs_proto::cluster::map::{ClusterMap, Member};
use dfs_proto::level::Level;
use dfs_proto::link::{
    Frame, Hello, Lane, LinkAction, LinkEvent, LinkId, ProcessKind, SessionToken,
};
use dfs_proto::peers::Peers;
use dfs_proto::time::Time;
use dfs_proto::wire::message::{Body, HeldReplica, Notice, RaftKind, RaftMessage};

use super::*;

/// The impostor's port.
const IMPOSTOR: u16 = 200;
/// The ID of a node that is not a member.
const IMPOSTOR_ID: NodeId = NodeId(4711);

/// Adds an impostor that knows the cluster ID and claims to be node `id`.
fn add_impostor(world: &mut World, id: NodeId) {
    let mut impostor = Peers::new(ProcessKind::Node, id.0, Random::new(world.seed));
    impostor.set_cluster(world.node(1).map().cluster);
    world.clients.insert(IMPOSTOR, impostor);
}

/// Three nodes and an impostor with a non-member ID.
fn with_impostor(seed: u64) -> World {
    let mut world = World::three_nodes(seed);
    add_impostor(&mut world, IMPOSTOR_ID);
    world
}

#[test]
fn client_of_another_cluster_is_refused_on_a_link_from_before_the_join() {
    let mut world = World::three_nodes(1);
    world.cut_off(&[1, 2, 3]);
    world.join(4, &[1]);
    world.add_client(IMPOSTOR, 77);
    world.clients.get_mut(&IMPOSTOR).unwrap().set_cluster(dfs_proto::types::ClusterId(5));
    let open = |world: &mut World| {
        let request = Request::OpenSession { is_caching: false };
        let ticket = world.send(IMPOSTOR, 4, request, Bytes::new());
        world.response(IMPOSTOR, ticket).unwrap_err().status
    };
    assert_eq!(open(&mut world), Status::NotMember);
    world.cut_off(&[]);
    world.run_until("the node has joined", World::all_ready);
    assert_eq!(open(&mut world), Status::WrongCluster);
}

fn broadcast(world: &mut World, notice: &Notice) {
    for port in 1..=3 {
        let peer = Peer { address: address(port), node: None };
        let now = world.now;
        let impostor = world.clients.get_mut(&IMPOSTOR).unwrap();
        impostor.notify(now, &peer, notice.clone(), Bytes::new());
        world.drain(IMPOSTOR);
    }
}

fn raft(kind: RaftKind, term: u64) -> Notice {
    Notice::Raft(RaftMessage {
        kind,
        term,
        log_term: term - 1,
        index: 1 << 20,
        commit: 0,
        commit_term: 0,
        reject: false,
        reject_hint: 0,
        entries: Vec::new(),
        context: Bytes::from_static(b"CampaignTransfer"),
        sent: Time(0),
        echo: Time(0),
        silent_ms: 0,
        relay: Default::default(),
    })
}

#[test]
fn impostor_map_is_ignored() {
    let mut world = with_impostor(70);
    let ino = world.create("kept", false);
    let ids: Vec<NodeId> = world.nodes.values().map(|(node, _)| node.id()).collect();
    let known = world.node(1).map().clone();
    let member = Member { id: IMPOSTOR_ID, ..known.members[0].clone() };
    for ahead in [1, 1000, u64::MAX / 2] {
        let epoch = Epoch(known.epoch.0 + ahead);
        let members = vec![member.clone()];
        let map = ClusterMap { epoch, members, voters: vec![member.id], ..known.clone() };
        broadcast(&mut world, &Notice::Map(map));
        world.run(Duration::from_millis(500));
    }
    let after: Vec<NodeId> = world.nodes.values().map(|(node, _)| node.id()).collect();
    assert_eq!(after, ids, "no node had to join again");
    assert_eq!(world.lookup("kept"), Ok(ino));
}

#[test]
fn impostor_raft_messages_are_ignored() {
    let mut world = with_impostor(71);
    let leader = world.leader().unwrap();
    let term = world.node(leader).leader_term().unwrap();
    for kind in [RaftKind::Vote, RaftKind::Heartbeat, RaftKind::Append, RaftKind::TimeoutNow] {
        broadcast(&mut world, &raft(kind, term.0 + 5));
        world.run(Duration::from_millis(300));
    }
    assert_eq!(world.node(leader).leader_term(), Some(term));
}

#[test]
fn impostor_cannot_read_or_delete_chunks() {
    let mut world = with_impostor(72);
    let claim = upload(&mut world, &[1, 2], 1, &random_chunk(1)).unwrap();
    let hash = claim.hash;
    let items = vec![(claim.hash, claim.upload_id)];
    let ino = world.create("data", false);
    commit(&mut world, ino, claim);
    world.current_client = IMPOSTOR;
    let range = ByteRange { offset: 0, length: 1 };
    for request in [
        Request::DeleteUploads { items: items.clone() },
        Request::LostCopies { items: items.clone() },
        Request::Audit { items },
        Request::Get { hash, range },
    ] {
        let refused = world.call_node(1, request, Bytes::new()).unwrap_err();
        assert_eq!(refused.status, Status::NotMember);
    }
}

#[test]
fn spoofed_address_does_not_replace_member() {
    let mut world = World::three_nodes(73);
    let ids: Vec<NodeId> = world.nodes.values().map(|(node, _)| node.id()).collect();
    for victim in [1, 2, 3] {
        let to = [1, 2, 3].map(address).into();
        world.start_as(10 + victim, address(victim), Start::Join(to));
    }
    world.run(Duration::from_secs(5));
    let map = world.node(world.leader().unwrap()).map();
    assert!(ids.iter().all(|&id| map.is_live(id)), "all members stay");
    assert_eq!(map.members.len(), 3);
    assert!((11..=13).all(|port| !world.node(port).is_ready()));
}

#[test]
fn false_claims_do_not_block_real_upload() {
    let mut world = World::three_nodes(74);
    // A client predicts the hash of a chunk that another client will upload. It commits that hash
    // first, reporting a wrong length and two holders that do not have the chunk.
    let bytes = random_chunk(1);
    let ids = [1, 2].map(|port| world.node(port).id());
    let upload_id = UploadId { session: SessionId(SESSION), counter: 1 };
    let hash = ChunkHash::of(&bytes);
    let forged = ChunkClaim { hash, length: 1000, upload_id, receipts: ids.to_vec() };
    let ino = world.create("forged", false);
    commit(&mut world, ino, forged.clone());
    let holders = |world: &World| {
        let leader = world.leader().unwrap();
        world.node(leader).namespace().placed_chunk(&hash).unwrap().holders.to_vec()
    };
    world.run_until("the false replicas are dropped", |world| holders(world).is_empty());
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let ino = world.create("true", false);
    let claim = upload(&mut world, &[2, 3], 1, &bytes).unwrap();
    commit(&mut world, ino, claim);
    // The first client reports another false holder. Repair would count that nonexistent replica,
    // and could leave the chunk under-replicated.
    world.current_client = CLIENT;
    let receipts = vec![world.node(1).id()];
    let length = bytes.len() as u32;
    let upload_id = UploadId { counter: 2, ..upload_id };
    let ino = world.create("again", false);
    commit(&mut world, ino, ChunkClaim { hash, length, upload_id, receipts });
    world.run_until("only real replicas are recorded", |world| {
        let holders = holders(world);
        let has = |port: u16| world.node(port).chunks().contains(&hash);
        let true_ones = (1..=3).filter(|&port| has(port)).map(|port| world.node(port).id());
        holders.len() >= 2 && holders.iter().all(|holder| true_ones.clone().any(|id| id == *holder))
    });
}

#[test]
fn false_claims_are_corrected_across_log_entries() {
    // Each node reports the first write's missing replicas immediately, and the rest in one batch.
    // Use enough false claims that this batch exceeds what one log entry can process.
    const CLAIMS: u64 = (limits::COMMAND_VISITS_MAX + 2 * limits::WRITE_PATCHES_MAX) as u64;
    let mut world = World::three_nodes(77);
    let receipts: Vec<NodeId> = world.nodes.values().map(|(node, _)| node.id()).collect();
    let ino = world.create("forged", false);
    let hash = |number: u64| ChunkHash::of(&number.to_le_bytes());
    let patch = |number: u64| Patch {
        at: WriteAt::Offset(number * 4096),
        length: 1,
        source: Source::Chunk { hash: hash(number), offset: 0 },
    };
    let claim = |number: u64| {
        let upload_id = UploadId { session: SessionId(SESSION), counter: number + 1 };
        ChunkClaim { hash: hash(number), length: 1, upload_id, receipts: receipts.clone() }
    };
    for first in (0..CLAIMS).step_by(limits::WRITE_PATCHES_MAX) {
        let numbers = first..first + limits::WRITE_PATCHES_MAX as u64;
        let patches = numbers.clone().map(patch).collect();
        let chunks = numbers.map(claim).collect();
        world.op(Op::Write { ino, patches, chunks, kill_privileges: false }).unwrap();
    }
    world.run_until("all false replicas are dropped", |world| {
        let namespace = world.node(world.leader().unwrap()).namespace();
        (0..CLAIMS).all(|number| namespace.placed_chunk(&hash(number)).unwrap().holders.is_empty())
    });
}

#[test]
fn activity_reports_are_rate_limited() {
    let mut world = World::three_nodes(78);
    world.call_node(1, Request::Activity, Bytes::new()).unwrap();
    // Amplification: a 64-byte request gets a response of several kilobytes.
    (0..1000).for_each(|_| receive(&mut world, 1, CLIENT, Request::Activity));
    world.drain(1);
    let is_report = |event: &&(u16, LinkEvent)| match &event.1 {
        LinkEvent::Received { frame, .. } => {
            matches!(frame.body, Body::Response(Ok(Response::ClusterActivity(_))))
        }
        _ => false,
    };
    let reports = world.queue.values().filter(is_report).count();
    assert!((1..100).contains(&reports), "{reports}");
    // The next event loop iteration serves reports again.
    world.call_node(1, Request::Activity, Bytes::new()).unwrap();
}

/// A client's handshake message.
fn hello(world: &World, sender: u64, lane: Lane) -> Hello {
    let cluster = world.node(1).map().cluster;
    let kind = ProcessKind::Client;
    Hello {
        cluster,
        kind,
        sender,
        lane,
        expect: None,
        token: SessionToken::default(),
        level: Level::OWN,
    }
}

#[test]
fn idle_connections_are_closed() {
    let mut world = World::three_nodes(75);
    for number in 0..100 {
        let hello = hello(&world, 1000 + number, Lane::Bulk);
        world.connect(IMPOSTOR, LinkId(number), 1, hello);
    }
    world.run_until("idle links are closed", |world| {
        world.pairs.keys().all(|(port, _)| *port != IMPOSTOR)
    });
    world.lookup("anything").unwrap_err();
}

/// Sends the request from each of these new clients.
fn open_sessions(world: &mut World, clients: std::ops::Range<usize>, request: &Request) {
    let leader = world.leader().unwrap();
    for number in clients.map(|number| number as u64) {
        let link = LinkId(number);
        let hello = hello(world, 1_000_000 + number, Lane::Control);
        world.connect(IMPOSTOR, link, leader, hello);
        let body = Body::Request(request.clone());
        let frame = Frame { request: 1, body, payload: Bytes::new() };
        world.execute(IMPOSTOR, LinkAction::Send { link, frame });
        if number % 100 == 0 {
            world.run(Duration::from_millis(10));
        }
    }
    world.run(Duration::from_millis(100));
}

/// Nor can the library take the sessions that mounts and commands need.
#[test]
fn dead_sessions_do_not_block_new_ones() {
    use dfs_proto::wire::library::{LIBRARY_SESSIONS_MAX, TOO_MANY_SESSIONS};
    let mut world = World::three_nodes(76);
    let leader = world.leader().unwrap();
    let open = Request::OpenLibrarySession(false);
    let workers = LIBRARY_SESSIONS_MAX + 20;
    open_sessions(&mut world, 0..workers, &open);
    assert_eq!(world.node(leader).namespace().sessions().len(), LIBRARY_SESSIONS_MAX);
    world.call(open.clone()).expect("a duplicate for an existing session");
    world.current_client = OTHER;
    assert_eq!(world.call(open), Err(TOO_MANY_SESSIONS));

    let commands = workers..limits::SESSIONS_MAX + 21;
    open_sessions(&mut world, commands, &Request::OpenSession { is_caching: false });
    world.run_until("no more sessions fit", |world| {
        world.node(leader).namespace().sessions().len() == limits::SESSIONS_MAX
    });
    // `call` retries until the leader has made space by evicting a dead session.
    world.call(Request::OpenSession { is_caching: false }).unwrap();
}

/// A member resends its report of new replicas after a timeout.
#[test]
fn duplicate_replica_report_gets_its_own_index() {
    let mut world = World::three_nodes(78);
    let leader = world.leader().unwrap();
    let before = world.node(leader).namespace().applied();
    let member = world.node(leader % 3 + 1).id();
    add_impostor(&mut world, member);
    let [_, repetition] = [(); 2].map(|()| {
        let report = Request::Copied { copies: Vec::new() };
        world.send(IMPOSTOR, leader, report, Bytes::new())
    });
    let (response, _) = world.response(IMPOSTOR, repetition).unwrap();
    assert!(matches!(response, Response::Copied { index } if index >= before + 2), "{response:?}");
}

/// A duplicate replica report may arrive long after it was sent.
#[test]
fn stale_replica_report_is_corrected() {
    let mut world = World::three_nodes(79);
    let leader = world.leader().unwrap();
    let bytes = random_chunk(1);
    let hash = ChunkHash::of(&bytes);
    let owner = owners(&world, &hash).0.into_iter().find(|&port| port != leader).unwrap();
    let others: Vec<u16> = (1..=3).filter(|&port| port != owner).collect();
    let claim = upload(&mut world, &others, 1, &bytes).unwrap();
    let copies = vec![HeldReplica { hash, upload_id: claim.upload_id, length: claim.length }];
    let ino = world.create("data", false);
    commit(&mut world, ino, claim);
    let id = world.node(owner).id();
    add_impostor(&mut world, id);
    world.send(IMPOSTOR, leader, Request::Copied { copies }, Bytes::new());
    let is_recorded = |world: &World| {
        let placed = world.node(leader).namespace().placed_chunk(&hash);
        placed.is_some_and(|placed| placed.holders.contains(&id))
    };
    world.run_until("the late report is recorded", is_recorded);
    world.run_until("a real replica", |world| world.node(owner).chunks().contains(&hash));
}

/// A client falsely reports a joining node as a replica holder. The node catches up from a Raft
/// snapshot, so it never applies that log entry, but must still notice that it lacks the replica.
#[test]
fn false_claim_during_join_is_corrected() {
    let mut world = World::three_nodes(80);
    let ino = world.create("data", false);
    world.join(4, &[1, 2, 3]);
    let leader = world.leader().unwrap();
    let joining = world.node(4).id();
    world.run_until("node 4 is a member", |world| world.node(leader).map().is_live(joining));
    world.paused = Some(4);
    world.run_until("node 1 knows of node 4", |world| world.node(1).map().is_live(joining));
    // Pick a chunk that is placed on the new node, so that repair does not use another node.
    let is_owner = |bytes: &Bytes| owners(&world, &ChunkHash::of(bytes)).0.contains(&4);
    let bytes = (1..).map(random_chunk).find(is_owner).unwrap();
    let hash = ChunkHash::of(&bytes);
    let other = owners(&world, &hash).0.into_iter().find(|&port| port != 4).unwrap();
    let mut claim = upload(&mut world, &[other], 1, &bytes).unwrap();
    claim.receipts.push(joining);
    commit(&mut world, ino, claim);
    world.paused = None;
    world.run_until("a real replica", |world| world.node(4).chunks().contains(&hash));
}
