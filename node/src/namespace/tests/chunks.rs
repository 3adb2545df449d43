//! Tests chunk records: reference counts, upload IDs, replica holders and placement.

use dfs_proto::cluster::placement;

use super::*;
use crate::repair::{LocalNode, Planner};

#[test]
fn chunk_is_deleted_with_last_reference() {
    let mut world = World::new();
    let a = world.file("a");
    let b = world.file("b");
    world.write_chunk(a, 0, claim(1, 1, &[1, 2])).unwrap();
    world.write_chunk(b, SLOT - 500, claim(1, 2, &[1, 2])).unwrap();
    let location = world.layout(a).1.remove(0);
    assert_eq!(
        (location.upload_id.counter, location.holders),
        (1, vec![NodeId(1), NodeId(2)]),
        "the chunk stays recorded under its first upload"
    );
    assert_eq!(world.namespace.usage().referenced_bytes, 1000, "the shared chunk counts once");
    // Writing the same chunk again at the same place must not delete it.
    world.write_chunk(a, 0, claim(1, 3, &[1, 2])).unwrap();
    world.unlink("a").unwrap();
    world.apply(Command::Reap { inos: vec![a] }).unwrap();
    assert_eq!(world.deleted(), []);
    world.truncate(b, SLOT - 100).unwrap();
    assert_eq!(world.deleted(), []);
    world.apply(Command::MarkDead { node: NodeId(1) }).unwrap();
    world.truncate(b, 0).unwrap();
    let (hash, upload_id) = upload(1, 1);
    assert_eq!(world.deleted(), [(hash, upload_id, vec![NodeId(2)])]);
    world.namespace.check_invariants();
}

/// If a layout listed a replaced node, the client would wait for that node, and each read of lost
/// data would take ten seconds.
#[test]
fn layout_omits_replaced_nodes() {
    let mut world = World::new();
    let ino = world.file("a");
    world.write_chunk(ino, 0, claim(1, 1, &[1, 2])).unwrap();
    let holders = |world: &World| world.layout(ino).1.remove(0).holders;
    world.apply(Command::MarkDead { node: NodeId(1) }).unwrap();
    assert_eq!(holders(&world), [NodeId(1), NodeId(2)], "a dead node may rejoin");
    world.apply(Command::SetMember(member(6, 1))).unwrap();
    assert_eq!(holders(&world), [NodeId(2)]);
    world.apply(Command::SetMember(member(7, 2))).unwrap();
    assert_eq!(holders(&world), []);
    world.namespace.check_invariants();
}

#[test]
fn deleted_upload_cannot_be_committed_again() {
    let mut world = World::new();
    let ino = world.file("a");
    world.write_chunk(ino, 0, claim(1, 1, &[1, 2])).unwrap();
    world.truncate(ino, 0).unwrap();
    assert_eq!(world.deleted().len(), 1);
    // The holders are about to delete the upload, so their acknowledgments are no longer valid.
    assert_eq!(world.namespace.verdicts(NodeId(1), &[upload(1, 1)]), [Verdict::Garbage]);
    assert_eq!(world.write_chunk(ino, 0, claim(1, 1, &[1, 2])), Err(Status::Conflict));
    world.write_chunk(ino, 0, claim(1, 2, &[1, 2])).unwrap();
    world.namespace.check_invariants();
    // Each session remembers a bounded number of deleted uploads. On overflow, the oldest is
    // dropped and `oldest_open_upload` moves past it, so it still cannot be committed.
    for counter in 3..limits::DELETED_UPLOADS_MAX as u64 + 10 {
        world.truncate(ino, 0).unwrap();
        world.write_chunk(ino, 0, claim(1, counter, &[1, 2])).unwrap();
    }
    let session = world.namespace.session(SESSION).unwrap();
    assert_eq!(
        (session.deleted_uploads.len(), session.oldest_open_upload),
        (limits::DELETED_UPLOADS_MAX, 9)
    );
    world.progress(1, u64::MAX);
    assert!(world.namespace.session(SESSION).unwrap().deleted_uploads.is_empty());
    world.namespace.check_invariants();
}

#[test]
fn write_rejects_invalid_chunk_claims() {
    let mut world = World::new();
    let ino = world.file("a");
    let before = world.attributes(ino);
    assert_eq!(
        world.write_chunk(ino, 0, claim(1, 1, &[1, 1])),
        Err(Status::MissingReceipts),
        "duplicate acknowledgments count once"
    );
    assert_eq!(
        world.write_chunk(ino, 0, claim(1, 1, &[1, 9])),
        Err(Status::MissingReceipts),
        "an acknowledgment from a non-member does not count"
    );
    let mut foreign = claim(1, 1, &[1, 2]);
    foreign.upload_id.session = OTHER;
    assert_eq!(world.write_chunk(ino, 0, foreign), Err(Status::InvalidArgument));
    let stored = claim(1, 1, &[1, 2]);
    let patch = chunk_patch(WriteAt::Offset(0), &stored);
    assert_eq!(
        world.patch(ino, vec![patch.clone()], Vec::new()),
        Err(Status::InvalidArgument),
        "the chunk has neither a record nor a claim"
    );
    for offset in [1, u32::MAX] {
        let source = Source::Chunk { hash: stored.hash, offset };
        let beyond = Patch { source, ..patch.clone() };
        assert_eq!(
            world.patch(ino, vec![beyond], vec![stored.clone()]),
            Err(Status::InvalidArgument),
            "the patch extends past the end of the chunk"
        );
    }
    world.progress(1, 5);
    assert_eq!(
        world.write_chunk(ino, 0, claim(1, 4, &[1, 2])),
        Err(Status::Conflict),
        "the session abandoned all uploads below 5"
    );
    assert_eq!(world.attributes(ino), before);
    world.write_chunk(ino, 0, claim(1, 5, &[1, 2])).unwrap();
    for node in [1, 2] {
        world.apply(Command::MarkDead { node: NodeId(node) }).unwrap();
    }
    assert_eq!(
        world.write_chunk(ino, 0, claim(2, 6, &[1, 2])),
        Err(Status::NoSpace),
        "there are no storage nodes"
    );
    world.namespace.check_invariants();
}

#[test]
fn commit_ignores_acknowledgment_from_draining_node() {
    let mut world = World::new();
    let ino = world.file("a");
    // This chunk is committed before node 1 starts draining, so node 1 remains a holder until the
    // chunk is replicated elsewhere.
    world.write_chunk(ino, 0, claim(1, 1, &[1, 2])).unwrap();
    world.join(3);
    world.leave(1);
    assert_eq!(world.namespace.chunks_on(NodeId(1)), 1);
    // Node 1's acknowledgment of this second upload does not count, because a draining node may
    // have exited by the time the commit is applied.
    assert_eq!(world.write_chunk(ino, 5000, claim(2, 2, &[1, 2])), Err(Status::MissingReceipts));
    world.write_chunk(ino, 5000, claim(2, 2, &[1, 2, 3])).unwrap();
    let holders = world.namespace.placed_chunk(&upload(2, 2).0).unwrap().holders;
    assert_eq!(holders, [NodeId(2), NodeId(3)]);
    assert_eq!(world.namespace.chunks_on(NodeId(1)), 1, "a draining node gets no new chunks");
    world.namespace.check_invariants();
}

#[test]
fn shedding_node_does_not_keep_a_replica_for_its_placement() {
    use dfs_proto::wire::membership::MemoryPressure;

    let mut world = World::new();
    world.join(3);
    let ino = world.file("a");
    let owners =
        |fill| placement::owners(world.namespace.map(), placement::group_of(&upload(fill, 1).0));
    let fill = (1..=255).find(|&fill| owners(fill).contains(&NodeId(3))).unwrap();
    world.write_chunk(ino, 0, claim(fill, 1, &[1, 2])).unwrap();
    world.progress(1, 3);
    assert_eq!(world.namespace.verdicts(NodeId(3), &[upload(fill, 1)]), [Verdict::Pending]);

    let pressure = MemoryPressure::Shedding;
    world.apply(Command::SetPressure { node: NodeId(3), pressure }).unwrap();

    assert_eq!(world.namespace.verdicts(NodeId(3), &[upload(fill, 1)]), [Verdict::Garbage]);
}

#[test]
fn audit_verdicts_keep_needed_replicas() {
    let mut world = World::new();
    world.join(3);
    let ino = world.file("a");
    // Pick a chunk for which node 3 is not a placement target (a node that should hold a replica).
    let owners = |fill| {
        let group = placement::group_of(&upload(fill, 1).0);
        placement::owners(world.namespace.map(), group)
    };
    let fill = (1..=255).find(|&fill| !owners(fill).contains(&NodeId(3))).unwrap();
    world.write_chunk(ino, 0, claim(fill, 1, &[1, 2])).unwrap();
    let verdict = |world: &mut World, node, counter| {
        world.namespace.verdicts(NodeId(node), &[upload(fill, counter)])[0]
    };
    let live = Verdict::Live(upload(fill, 1).1);
    let pending = Verdict::Pending;
    let garbage = Verdict::Garbage;
    assert_eq!((verdict(&mut world, 1, 1), verdict(&mut world, 3, 1)), (live, pending));
    assert_eq!((verdict(&mut world, 1, 2), verdict(&mut world, 3, 2)), (pending, pending));
    world.progress(1, 3);
    assert_eq!((verdict(&mut world, 1, 2), verdict(&mut world, 1, 3)), (live, pending));
    assert_eq!(
        (verdict(&mut world, 3, 1), verdict(&mut world, 3, 2)),
        (garbage, garbage),
        "a replica that is neither recorded nor needed is garbage"
    );
    // Acknowledging an upload makes node 3 a recorded holder, even though the chunk stays recorded
    // under its first upload ID.
    world.write_chunk(ino, 5000, claim(fill, 3, &[3, 1])).unwrap();
    world.apply(Command::EndSession { session: SESSION }).unwrap();
    assert_eq!((verdict(&mut world, 3, 3), verdict(&mut world, 3, 99)), (live, live));
    world.report_loss(3, upload(fill, 1));
    assert_eq!(verdict(&mut world, 3, 3), garbage);
    // A node keeps an unrecorded replica if the chunk is under-replicated, if the node is a
    // placement target, or if it was declared dead and may rejoin.
    world.apply(Command::MarkDead { node: NodeId(3) }).unwrap();
    assert_eq!(verdict(&mut world, 3, 3), pending);
    world.join(3);
    assert_eq!(verdict(&mut world, 3, 3), garbage);
    world.report_loss(1, upload(fill, 1));
    assert_eq!((verdict(&mut world, 3, 3), verdict(&mut world, 1, 1)), (pending, pending));
    world.namespace.check_invariants();
}

/// A client that misreports a chunk's length must not prevent others from writing the same chunk.
#[test]
fn holder_corrects_misreported_length() {
    let mut world = World::new();
    let byzantine = world.file("a");
    let honest = world.file("b");
    for (number, length) in [(1, 1), (2, 999), (3, limits::CHUNK_BYTES_MAX as u32)] {
        let first = u64::from(number) * 2;
        let second = u64::from(number) * 2 + 1;
        let chunk = claim(number, first, &[1, 2]);
        world.write_chunk(byzantine, 0, ChunkClaim { length, ..chunk.clone() }).unwrap();
        let again = claim(number, second, &[1, 2]);
        assert_eq!(world.write_chunk(honest, 0, again.clone()), Err(Status::MissingReceipts));
        world.announce_replica(1, &chunk);
        world.write_chunk(honest, 0, again).unwrap();
        world.namespace.check_invariants();
    }
}

#[test]
fn announcements_record_needed_replicas_and_release_surplus() {
    let mut world = World::new();
    (3..=4).for_each(|node| world.join(node));
    let ino = world.file("a");
    let hash = upload(1, 1).0;
    let order = placement::order(world.namespace.map(), placement::group_of(&hash));
    let ids: Vec<u64> = order.iter().map(|node| node.0).collect();
    // Announces a replica. Returns the recorded holders in placement order, and the nodes that may
    // delete their replicas.
    let announce = |world: &mut World, node, counter| {
        world.deleted();
        world.announce_replica(node, &claim(1, counter, &[]));
        let surplus_holders: Vec<u64> =
            world.deleted().iter().flat_map(|deleted| &deleted.2).map(|node| node.0).collect();
        let recorded = world.namespace.placed_chunk(&hash).unwrap().holders;
        let holders: Vec<u64> =
            ids.iter().copied().filter(|&id| recorded.contains(&NodeId(id))).collect();
        (holders, surplus_holders)
    };
    // Neither holder is a placement target. The targets replace them one at a time.
    world.write_chunk(ino, 0, claim(1, 1, &[ids[2], ids[3]])).unwrap();
    assert_eq!(
        announce(&mut world, ids[0], 7),
        (vec![ids[2], ids[3]], vec![]),
        "an announcement with the wrong upload ID is ignored"
    );
    assert_eq!(
        announce(&mut world, 99, 1),
        (vec![ids[2], ids[3]], vec![]),
        "an announcement from a non-member is ignored"
    );
    assert_eq!(announce(&mut world, ids[0], 1), (vec![ids[0], ids[2]], vec![ids[3]]));
    assert_eq!(
        announce(&mut world, ids[3], 1),
        (vec![ids[0], ids[2]], vec![]),
        "a replica that is not needed is not recorded"
    );
    assert_eq!(announce(&mut world, ids[1], 1), (vec![ids[0], ids[1]], vec![ids[2]]));
    assert_eq!(
        announce(&mut world, ids[1], 1),
        (vec![ids[0], ids[1]], vec![]),
        "a repeated announcement changes nothing"
    );
    // A target dies. While the chunk is under-replicated, a replica on any node is recorded.
    world.apply(Command::MarkDead { node: order[1] }).unwrap();
    assert_eq!(announce(&mut world, ids[3], 1), (vec![ids[0], ids[3]], vec![]));
    assert_eq!(
        announce(&mut world, ids[2], 1),
        (vec![ids[0], ids[2]], vec![ids[3]]),
        "this node replaces the dead placement target"
    );
    // The dead target rejoins, and its replica replaces the substitute.
    world.join(ids[1]);
    assert_eq!(announce(&mut world, ids[1], 1), (vec![ids[0], ids[1]], vec![ids[2]]));
    // A draining node's replica does not count, and is deleted once it has been replaced.
    world.leave(ids[0]);
    assert_eq!(announce(&mut world, ids[2], 1), (vec![ids[1], ids[2]], vec![ids[0]]));
    world.namespace.check_invariants();
}

#[test]
fn only_replica_in_zone_is_not_surplus() {
    let mut world = World::new();
    let zone = |node: u64| if node <= 2 { "east" } else { "west" };
    for node in 1..=4 {
        let member = Member { zone: zone(node).into(), ..member(node, node as u16) };
        world.apply(Command::SetMember(member)).unwrap();
    }
    let ino = world.file("a");
    let group = placement::group_of(&upload(1, 1).0);
    let order = placement::order(world.namespace.map(), group);
    let [first, second, third, fourth] = order[..] else { panic!("{order:?}") };
    // Both placement targets were full at write time. One later gains space and fetches the chunk.
    let chunk = claim(1, 1, &[third.0, fourth.0]);
    world.write_chunk(ino, 0, chunk.clone()).unwrap();
    let target = if zone(first.0) == zone(third.0) { first } else { second };
    world.announce_replica(target.0, &chunk);
    let mut apart = [target, fourth];
    apart.sort();
    assert_eq!(world.namespace.placed_chunk(&chunk.hash).unwrap().holders, apart);
    world.namespace.check_invariants();
}

#[test]
fn draining_works_with_full_holder_list() {
    let mut world = World::new();
    world.namespace.header.map.replicas = limits::HOLDERS_MAX as u8;
    (3..=10).for_each(|node| world.join(node));
    let ino = world.file("a");
    let chunk = claim(1, 1, &[1, 2, 3, 4, 5, 6, 7, 8]);
    world.write_chunk(ino, 0, chunk.clone()).unwrap();
    [1, 2].into_iter().for_each(|node| world.leave(node));
    [9, 10].into_iter().for_each(|node| world.announce_replica(node, &chunk));
    let holders = world.namespace.placed_chunk(&chunk.hash).unwrap().holders;
    assert_eq!(holders, (3..=10).map(NodeId).collect::<Vec<_>>());
    world.namespace.check_invariants();
}

/// Creates a file of `count` chunks, each stored on its placement targets.
fn store_on_targets(world: &mut World, count: u64, length: u32) -> InodeId {
    let ino = world.file("placed");
    let mut table = placement::PlacementTable::new();
    for first in (0..count).step_by(16) {
        let map = world.namespace.map();
        let claim = |number: u64| {
            let hash = ChunkHash::of(&number.to_le_bytes());
            let receipts = table.owners(map, placement::group_in(map, &hash)).to_vec();
            let upload_id = UploadId { session: SESSION, counter: number + 1 };
            ChunkClaim { hash, length, upload_id, receipts }
        };
        let claims: Vec<ChunkClaim> = (first..first + 16).map(claim).collect();
        let patch = |(at, claim)| chunk_patch(WriteAt::Offset(at * SLOT), claim);
        world.patch(ino, (first..).zip(&claims).map(patch).collect(), claims).unwrap();
    }
    ino
}

#[test]
fn placement_groups_grow_only_in_nearly_empty_cluster() {
    let has_many = |world: &World| world.namespace.map().has_many_groups;
    let mut empty = World::new();
    (3..=17).for_each(|node| empty.join(node));
    empty.leave(17);
    assert!(has_many(&empty), "the additional groups remain when the cluster shrinks");

    let mut world = World::new();
    (3..=16).for_each(|node| world.join(node));
    assert!(!has_many(&world));
    let ino = store_on_targets(&mut world, 640, 1 << 20);
    world.join(17);
    assert!(
        !has_many(&world),
        "with 640 MiB of 8 GiB used, adding groups would move too much data"
    );
    world.truncate(ino, 0).unwrap();
    while world.namespace.truncations_pending().next().is_some() {
        world.apply(Command::Trim { inos: vec![ino] }).unwrap();
    }
    world.apply(Command::MarkDead { node: NodeId(17) }).unwrap();
    world.join(17);
    assert!(!has_many(&world), "a rejoining node does not add placement groups");
    world.join(18);
    assert!(has_many(&world));
}

#[test]
fn only_first_scan_after_node_failure_is_unpaced() {
    let mut world = World::new();
    (3..=20).for_each(|node| world.join(node));
    store_on_targets(&mut world, 2 * limits::REPAIR_WALK_VISITS as u64, 1000);
    let mut planner = Planner::default();
    let here = LocalNode {
        id: NodeId(1),
        is_leader: true,
        room: 1 << 30,
        low_on_space: &Default::default(),
        contains: &|_| false,
        without_tree: &Default::default(),
    };
    // Runs a three-step scan. Returns its duration in milliseconds, and the numbers of
    // under-replicated and misplaced chunks.
    let mut walk = |world: &World| {
        let steps = [(); 3].map(|()| {
            let now = planner.next_deadline();
            planner.walk(now, &world.namespace, &here);
            now
        });
        let found = planner.backlog().expect("the scan finished");
        (steps[2].since(steps[0]).as_millis(), found.weak, found.misplaced)
    };
    assert_eq!(walk(&world), (2, 0, 0));
    world.apply(Command::MarkDead { node: NodeId(9) }).unwrap();
    let weak = world.namespace.chunks_on(NodeId(9));
    assert_eq!([walk(&world), walk(&world)], [(0, weak, 0), (2, weak, 0)]);
}

#[test]
fn partly_freed_file_is_recorded_until_it_is_gone() {
    let mut world = World::new();
    let ino = world.file("large");
    // A slot and its extent take one visit each.
    for slot in 0..=limits::COMMAND_VISITS_MAX as u64 / 2 {
        world.write(ino, WriteAt::Offset(slot * SLOT), b"x").unwrap();
    }
    world.unlink("large").unwrap();
    assert!(!world.namespace.is_partly_freed(ino));
    world.apply(Command::Reap { inos: vec![ino] }).unwrap();
    assert!(world.namespace.exists(ino));
    assert!(world.namespace.is_partly_freed(ino));
    world.apply(Command::Reap { inos: vec![ino] }).unwrap();
    assert!(!world.namespace.exists(ino) && !world.namespace.is_partly_freed(ino));
}
