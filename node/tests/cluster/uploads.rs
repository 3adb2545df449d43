//! The life cycle of uploaded chunks: charged to their session until committed, stored while
//! referenced, and then garbage collected.

use dfs_proto::cluster::placement;

use super::*;

#[test]
fn only_unreferenced_chunks_are_collected() {
    let mut world = World::three_nodes(10);
    let bytes = Bytes::from(vec![7; 100_000]);
    let claim = upload(&mut world, &[1, 2, 3], 1, &bytes).unwrap();
    let hash = claim.hash;
    let ino = world.create("data", false);
    commit(&mut world, ino, claim);
    // An upload that its session abandons without committing it.
    let garbage = upload(&mut world, &[2], 2, &Bytes::from(vec![8; 5000])).unwrap().hash;
    assert!(world.node(2).chunks().contains(&garbage));
    world.call(renewal(3)).unwrap();
    world.run_until("garbage is gone", |world| !world.node(2).chunks().contains(&garbage));
    assert!(world.nodes.values().all(|(node, _)| node.chunks().contains(&hash)));
    let range = ByteRange { offset: 20_000, length: 10 };
    let (response, payload) =
        world.call_node(3, Request::Get { hash, range }, Bytes::new()).unwrap();
    let Response::Bytes { range, total, proof } = response else { panic!("{response:?}") };
    dfs_proto::chunk_tree::verify(&hash, u64::from(total), range, &payload, &proof).unwrap();
    world.op(Op::Unlink { parent: ROOT, name: name("data") }).unwrap();
    let since = world.now;
    world.run_until("the space is freed", |world| {
        world.nodes.values().all(|(node, _)| node.chunks().usage().stored == 0)
    });
    assert!(world.now.since(since) < Duration::from_secs(2));
}

#[test]
fn read_miss_triggers_repair() {
    let mut world = World::three_nodes(33);
    let ino = world.create("data", false);
    let bytes = random_chunk(1);
    let hash = ChunkHash::of(&bytes);
    let (owners, _) = owners(&world, &hash);
    let claim = upload(&mut world, &owners, 1, &bytes).unwrap();
    commit(&mut world, ino, claim);
    world.run(2 * limits::HEARTBEAT_INTERVAL);
    let holder = owners[0];
    assert!(world.nodes.get_mut(&holder).unwrap().0.chunks_mut().forget(&hash));
    let request = Request::Get { hash, range: ByteRange { offset: 0, length: 1 } };
    let failure = world.call_node(holder, request, Bytes::new()).unwrap_err();
    assert_eq!(failure.status, Status::UnknownChunk);
    world.run_until("a new replica", |world| world.node(holder).chunks().contains(&hash));
}

#[test]
fn corrupt_replica_of_duplicate_upload_is_repaired() {
    let mut world = World::three_nodes(36);
    let files = [world.create("one", false), world.create("two", false)];
    let bytes = random_chunk(1);
    let hash = ChunkHash::of(&bytes);
    let (owners, others) = owners(&world, &hash);
    // Upload the same chunk twice. The namespace keeps one upload ID per chunk: the first.
    // `owners[0]` receives only the second upload, so its replica arrives under a different ID.
    let first = upload(&mut world, &[owners[1], others[0]], 1, &bytes).unwrap();
    let second = upload(&mut world, &owners, 2, &bytes).unwrap();
    commit(&mut world, files[0], first);
    commit(&mut world, files[1], second);
    world.run(limits::HEARTBEAT_INTERVAL);
    let holder = world.nodes.get_mut(&owners[0]).unwrap().0.chunks_mut();
    assert!(holder.flip_bit(&hash, 5) && holder.drop_if_corrupt(&hash) && !holder.contains(&hash));
    world.run_until("a new replica", |world| world.node(owners[0]).chunks().contains(&hash));
}

#[test]
fn dead_client_pins_no_orphans_when_space_is_low() {
    let mut world = World::three_nodes(34);
    // `CLIENT` stays silent from here on.
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let ino = world.create("data", false);
    // More than 90% of the capacity.
    let range = ByteRange { offset: 0, length: 59 << 20 };
    let mode = dfs_proto::wire::namespace::AllocateMode::Reserve { keep_size: false };
    world.op(Op::Allocate { ino, range, mode, kill_privileges: false }).unwrap();
    world.replace_leader();
    world.reclaim(0, &[], &[]);
    world.op(Op::Unlink { parent: ROOT, name: name("data") }).unwrap();
    world.run_until("the space is freed", |world| !world.exists(ino));
}

/// When a mount creates and unlinks a file, it holds the write delegation until the file is freed.
/// The number of delegations is limited, so if freeing waited for a dead client, the mount would
/// soon be unable to create files.
#[test]
fn dead_client_pins_no_files_created_after_failover() {
    let mut world = World::three_nodes(37);
    // `CLIENT` stays silent from here on.
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let old = world.create("old", false);
    world.replace_leader();
    world.reclaim(0, &[], &[]);
    let new = world.create("new", false);
    for text in ["old", "new"] {
        world.op(Op::Unlink { parent: ROOT, name: name(text) }).unwrap();
    }
    world.run_until("the inode is freed", |world| !world.exists(new));
    assert!(world.exists(old), "the dead client may have the old file open");
}

/// 1 MiB of random bytes, different for each number.
pub(super) fn random_chunk(number: u64) -> Bytes {
    Random::new(number).bytes(limits::CHUNK_BYTES_MAX).into()
}

/// The ports of the chunk's placement targets, and the ports of the other nodes.
pub(super) fn owners(world: &World, hash: &ChunkHash) -> (Vec<u16>, Vec<u16>) {
    let owners = placement::owners(world.node(1).map(), placement::group_of(hash));
    world.nodes.keys().copied().partition(|&port| owners.contains(&world.node(port).id()))
}

/// Uploads a chunk from the current client to the given nodes. Returns the chunk claim (the hash,
/// length and replica holders) to pass to [`commit`].
pub(super) fn upload(
    world: &mut World,
    ports: &[u16],
    counter: u64,
    bytes: &Bytes,
) -> Result<ChunkClaim, Status> {
    let hash = ChunkHash::of(bytes);
    let epoch = world.nodes.values().next().unwrap().0.map().epoch;
    let upload_id =
        UploadId { session: SessionId(SESSION + u64::from(world.current_client)), counter };
    let mut receipts = Vec::new();
    for &port in ports {
        match world
            .call_node(port, Request::Put { epoch, hash, upload_id }, bytes.clone())
            .map_err(|failure| failure.status)?
        {
            (Response::Receipt { node }, _) => receipts.push(node),
            (other, _) => panic!("{other:?}"),
        }
    }
    Ok(ChunkClaim { hash, length: bytes.len() as u32, upload_id, receipts })
}

/// Commits the chunk at offset 0 of the file.
pub(super) fn commit(world: &mut World, ino: InodeId, claim: ChunkClaim) {
    let patch = Patch {
        at: WriteAt::Offset(0),
        length: u64::from(claim.length),
        source: Source::Chunk { hash: claim.hash, offset: 0 },
    };
    world
        .op(Op::Write { ino, patches: vec![patch], chunks: vec![claim], kill_privileges: false })
        .unwrap();
}

/// Uploads chunks to node 2 until it returns `Busy`. Returns how many it accepted.
fn fill(world: &mut World, from: u64) -> u64 {
    let refused = (from..).find_map(|counter| {
        Some((counter, upload(world, &[2], counter, &random_chunk(counter)).err()?))
    });
    let (counter, status) = refused.expect("infinite iterator");
    assert_eq!(status, Status::Busy, "after {} uploads", counter - from);
    counter - from
}

fn stored(world: &World, port: u16) -> u64 {
    world.node(port).chunks().usage().stored
}

#[test]
fn uncommitted_uploads_of_one_session_are_limited() {
    let mut world = World::three_nodes(30);
    let ino = world.create("data", false);
    let taken = fill(&mut world, 1);
    assert_eq!(
        taken,
        limits::UNCOMMITTED_BYTES_MIN / limits::CHUNK_BYTES_MAX as u64 - 1,
        "a 64 MiB node must apply the minimum per-session upload limit"
    );
    // Retrying an accepted upload still works.
    upload(&mut world, &[2], 1, &random_chunk(1)).expect("a retry is accepted");
    // Other sessions are not affected.
    world.current_client = OTHER;
    world.call(Request::OpenSession { is_caching: false }).unwrap();
    let other = upload(&mut world, &[2, 3], 1, &random_chunk(1000))
        .expect("other sessions can still upload");
    world.current_client = CLIENT;
    // A committed upload is no longer charged, which makes space for another.
    let claim =
        upload(&mut world, &[1, 2], taken, &random_chunk(taken)).expect("a retry is accepted");
    commit(&mut world, ino, claim);
    world.run(limits::HEARTBEAT_INTERVAL);
    assert_eq!(fill(&mut world, 100), 1);
    // Abandoned uploads are deleted and no longer charged.
    let since = world.now;
    world.call(renewal(200)).unwrap();
    world.run_until("garbage is gone", |world| stored(world, 2) == 2 << 20);
    assert!(world.now.since(since) < Duration::from_secs(4), "{:?}", world.now.since(since));
    assert_eq!(fill(&mut world, 200), taken);
    // The same happens to the uploads of a session that has ended.
    let since = world.now;
    world.call(Request::EndSession).unwrap();
    world.run_until("the session's uploads are gone", |world| stored(world, 2) == 2 << 20);
    assert!(world.now.since(since) < Duration::from_secs(4), "{:?}", world.now.since(since));
    assert!(
        world.node(3).chunks().contains(&other.hash)
            && world.node(2).chunks().contains(&other.hash)
    );
}

#[test]
fn dead_client_uploads_are_freed() {
    for short in [false, true] {
        let mut world = World::three_nodes(31);
        let limit = fill(&mut world, 1);
        if short {
            // Other sessions use up nearly all the space.
            for session in [OTHER, OTHER + 1, OTHER + 2] {
                let ports = [1, 2, 3].into_iter().filter(|&port| port != 2 || session == OTHER);
                world.add_client(session, 0);
                world.current_client = session;
                world.call(Request::OpenSession { is_caching: false }).unwrap();
                for port in ports {
                    (1..=limit).for_each(|counter| {
                        _ = upload(
                            &mut world,
                            &[port],
                            counter,
                            &random_chunk(u64::from(session) << 32 | counter),
                        )
                    });
                }
            }
        }
        let since = world.now;
        // `within` is the time limit for freeing the dead client's uploads. `others` is how many
        // bytes remain on node 2 afterward, because they belong to live sessions.
        let (within, others) = if short {
            (3 * limits::SESSION_LEASE, limit << 20)
        } else {
            (limits::SESSION_EXPIRY_DELAY + 3 * limits::SESSION_LEASE, 0)
        };
        while world
            .nodes
            .values()
            .any(|(node, _)| node.namespace().session(SessionId(SESSION)).is_some())
            || stored(&world, 2) > others
        {
            assert!(world.now.since(since) < within, "short: {short}");
            world.run(Duration::from_millis(500));
            if short {
                for session in [OTHER, OTHER + 1, OTHER + 2] {
                    world.current_client = session;
                    world.call(renewal(1)).unwrap();
                }
            }
        }
    }
}

#[test]
fn duplicate_uploads_are_charged_until_finished() {
    let mut world = World::three_nodes(32);
    let ino = world.create("data", false);
    let bytes = random_chunk(1);
    let charged =
        |world: &World| world.node(2).chunks().uncommitted(SessionId(SESSION), 0..u64::MAX).len();
    for counter in 1..=3 {
        let claim = upload(&mut world, &[2, 3], counter, &bytes).unwrap();
        commit(&mut world, ino, claim);
        world.run(limits::HEARTBEAT_INTERVAL);
    }
    assert_eq!(
        charged(&world),
        2,
        "the namespace records only the first upload, so both duplicates stay charged"
    );
    world.call(renewal(3)).unwrap();
    world.run(limits::HEARTBEAT_INTERVAL);
    assert_eq!(charged(&world), 1, "the client has not marked upload 3 as finished yet");
    world.call(renewal(4)).unwrap();
    world.run(limits::HEARTBEAT_INTERVAL);
    assert_eq!(charged(&world), 0);
}
