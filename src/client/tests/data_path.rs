//! Tests of the data path against fake nodes: chunk placement, the cost of reads, prefetching,
//! compaction, and recovery from failed nodes and refused commits.

use dfs_proto::types::UploadId;

use super::*;
use crate::chunks::cache::ChunkCache;

fn is_compaction(request: &Request) -> bool {
    matches!(request, Request::Namespace { op: Op::Compact { .. }, .. })
}

#[test]
fn writes_are_replicated_and_read_back() {
    let mut world = World::new();
    let bytes = random_bytes(5 << 20, 1);
    let Ok(Reply::Op(OpReply::Written { offset: 1000, attributes })) =
        world.write(WriteAt::Offset(1000), &bytes)
    else {
        panic!("the write failed");
    };
    assert_eq!(attributes.size, 1000 + bytes.len() as u64);
    for location in world.locations.values() {
        let holders: BTreeSet<_> = location.holders.iter().collect();
        assert_eq!(holders.len(), 2);
        let has_it =
            |node: &NodeId| world.nodes[node.0 as usize - 100].chunks.contains_key(&location.hash);
        assert!(location.holders.iter().all(has_it));
    }
    let mut expected = vec![0; 1000];
    expected.extend_from_slice(&bytes);
    assert!(world.read(0, 10 << 20).unwrap() == expected);
    assert!(world.read(70_001, 5000).unwrap() == expected[70_001..75_001]);
    assert!(world.read(9 << 20, 10).unwrap().is_empty());
    world.write(WriteAt::End, b"tail").unwrap();
    world.write(WriteAt::Offset(500), b"head").unwrap();
    expected[500..504].copy_from_slice(b"head");
    expected.extend_from_slice(b"tail");
    assert!(world.read(0, 10 << 20).unwrap() == expected);
}

#[test]
fn small_writes_that_are_submitted_together_share_requests() {
    const WRITES: u64 = 100;
    let mut world = World::new();
    let write = |index: u64| write_to(INO, WriteAt::Offset(2 * index), [index as u8 + 1]);
    world.core.set_time(world.now);
    for index in 1..WRITES {
        world.core.start(crate::ids::Token(1000 + index), write(index));
    }
    world.call(write(0)).unwrap();
    for index in 1..WRITES {
        let reply = world.wait(1000 + index);
        assert!(matches!(reply, Ok(Reply::Op(OpReply::Written { offset, .. }))
            if offset == 2 * index));
    }
    let requests = WRITES.div_ceil(limits::WRITE_PATCHES_MAX as u64);
    let writes = world.count(super::writeback::is_write_through);
    assert_eq!(writes as u64, requests);
    let stored = world.read(0, 2 * WRITES).unwrap();
    assert!(stored.iter().step_by(2).copied().eq(1..=WRITES as u8));
}

#[test]
fn repeated_read_costs_one_control_request() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(3 << 20, 1)).unwrap();
    world.read(0, 2 << 20).unwrap();
    let before = world.core.counters();
    world.read(0, 2 << 20).unwrap();
    let after = world.core.counters();
    assert_eq!(after.control_requests - before.control_requests, 1);
    assert_eq!(after.bulk_requests, before.bulk_requests);
}

#[test]
fn cold_page_read_transfers_little_data() {
    let mut world = World::new();
    let bytes = random_bytes(3 << 20, 1);
    world.write(WriteAt::Offset(0), &bytes).unwrap();
    let at: usize = (1 << 20) + 4096 * 7;
    let before = world.core.counters();
    assert!(world.read(at as u64, 4096).unwrap() == bytes[at..at + 4096]);
    let after = world.core.counters();
    assert_eq!(after.bulk_requests - before.bulk_requests, 1);
    assert!(after.bulk_bytes_received - before.bulk_bytes_received <= 32 << 10);
}

/// A caching client and a file of `slots` identical 1 MiB sections, stored as one chunk on the
/// first two nodes. Also returns the chunk's data.
fn with_large_file(slots: u64) -> (World, Bytes) {
    let mut world = World::start(true, false);
    world.run_for(Duration::from_millis(10));
    let bytes = Bytes::from(random_bytes(limits::CHUNK_BYTES_MAX, 1));
    let hash = ChunkHash::of(&bytes);
    let length = bytes.len() as u32;
    for node in &mut world.nodes[..2] {
        node.chunks.insert(hash, bytes.clone());
    }
    let upload_id = UploadId { session: SessionId(1), counter: 1 };
    let holders = vec![NodeId(100), NodeId(101)];
    world.locations.insert(hash, ChunkLocation { hash, length, upload_id, holders });
    let extent = |slot: u64| Extent {
        offset: slot * limits::SLOT_BYTES,
        length: limits::SLOT_BYTES,
        source: Source::Chunk { hash, offset: 0 },
    };
    let size = slots * limits::SLOT_BYTES;
    let extents = (0..slots).map(extent).collect();
    world.files.insert(INO, File { size, extents, ..File::default() });
    (world, bytes)
}

/// Reads and checks random pages of the file from `with_large_file`.
fn read_pages(world: &mut World, slot: &Bytes, random: &mut Random, pages: usize) {
    let page = 4096;
    let size = world.files[&INO].size;
    for _ in 0..pages {
        let offset = random.below(size / page) * page;
        let at = (offset % limits::SLOT_BYTES) as usize;
        assert!(world.read(offset, page).unwrap() == slot[at..at + page as usize]);
    }
}

/// The ranges of all extent queries sent so far.
fn extent_queries(world: &World) -> Vec<ByteRange> {
    let asked = world.log.iter().filter_map(|(_, request)| match request {
        Request::Query(Query::Extents { range, .. }) => Some(*range),
        _ => None,
    });
    asked.collect()
}

#[test]
fn random_reads_need_few_layout_queries() {
    // The second file's layout does not fit into one reply.
    for (slots, queries_max) in [(512, 40), (4 * limits::EXTENTS_ANSWER_MAX as u64, 80)] {
        let (mut world, slot) = with_large_file(slots);
        read_pages(&mut world, &slot, &mut Random::new(1), 1000);
        let asked = extent_queries(&world).len();
        assert!(asked <= queries_max, "{asked} queries for {slots} slots");
    }
}

#[test]
fn layout_queries_stay_small_for_changing_file() {
    let (mut world, slot) = with_large_file(512);
    let mut random = Random::new(1);
    for number in 1..=50 {
        read_pages(&mut world, &slot, &mut random, 1);
        world.files.get_mut(&INO).unwrap().version.data += 1;
        world.recall_inode(number, INO);
        world.confirm_invalidations();
    }
    let asked = extent_queries(&world);
    assert_eq!(asked.len(), 50);
    assert!(asked.iter().all(|range| range.length == 4096), "{asked:?}");
}

#[test]
fn layout_queries_stay_small_for_strides_in_changing_file() {
    let (mut world, _) = with_large_file(512);
    for number in 1..=50 {
        world.read(number * 20_000, 8000).unwrap();
        world.files.get_mut(&INO).unwrap().version.data += 1;
        world.recall_inode(number, INO);
        world.confirm_invalidations();
    }

    // It takes two replies to notice a change.
    let asked = extent_queries(&world);
    assert!(asked[2..].iter().all(|range| range.length == 8000), "{asked:?}");
}

#[test]
fn moved_chunk_causes_only_one_failed_fetch() {
    let (mut world, slot) = with_large_file(4 * limits::EXTENTS_ANSWER_MAX as u64);
    let mut random = Random::new(1);
    read_pages(&mut world, &slot, &mut random, 1000);
    world.core.calls.data.chunks.cache = ChunkCache::new(0);
    let moved = std::mem::take(&mut world.nodes[0].chunks);
    world.nodes[1].chunks.clear();
    world.nodes[2].chunks = moved;
    world.locations.values_mut().for_each(|location| location.holders = vec![NodeId(102)]);
    let started = world.now;
    let before = world.core.counters().bulk_requests;
    read_pages(&mut world, &slot, &mut random, 20);
    assert_eq!(world.core.counters().bulk_requests - before, 20 + 2);
    assert_eq!(world.now, started, "the layout is reloaded without backoff");
}

/// A caching client that has listed a directory of `count` small files. Each file has its own chunk
/// on the first two nodes.
fn with_small_files(count: u64) -> World {
    let mut world = World::start(true, false);
    world.run_for(Duration::from_millis(10));
    for number in 0..count {
        let ino = InodeId(2000 + number);
        let bytes = Bytes::from(random_bytes(8000, number));
        let hash = ChunkHash::of(&bytes);
        let length = bytes.len() as u32;
        for node in &mut world.nodes[..2] {
            node.chunks.insert(hash, bytes.clone());
        }
        let upload_id = UploadId { session: SessionId(1), counter: number };
        let holders = vec![NodeId(100), NodeId(101)];
        world.locations.insert(hash, ChunkLocation { hash, length, upload_id, holders });
        let source = Source::Chunk { hash, offset: 0 };
        let extents = vec![Extent { offset: 0, length: 8000, source }];
        world.files.insert(ino, File { size: 8000, extents, ..File::default() });
        world.names.insert(Name::new(format!("{number:04}").as_bytes()).unwrap(), ino);
    }
    let after = Cookie(0);
    world.call(Call::Query(Query::ReadDirectory { ino: DIRECTORY, after, limit: 512 })).unwrap();
    world
}

/// Reads a whole small file.
fn read_small(world: &mut World, number: u64) {
    let range = ByteRange { offset: 0, length: 64 << 10 };
    let Ok(Reply::Bytes(bytes)) = world.call(Call::Read { ino: InodeId(2000 + number), range })
    else {
        panic!("the read of file {number} failed");
    };
    assert!(bytes == random_bytes(8000, number));
}

#[test]
fn small_files_are_prefetched_in_listing_order() {
    let mut world = with_small_files(400);
    let before = world.core.counters();
    (0..400).for_each(|number| read_small(&mut world, number));
    let after = world.core.counters();
    let asked = after.control_requests - before.control_requests;
    assert!(asked <= 2 * 11, "{asked} queries for 400 files");
    assert_eq!(after.bulk_requests - before.bulk_requests, 400);
    assert!(after.content_misses - before.content_misses <= 11);
}

#[test]
fn prefetched_layout_is_not_used_after_change() {
    let mut world = with_small_files(3);
    read_small(&mut world, 0);
    let changed = InodeId(2001);
    let extent =
        Extent { offset: 0, length: 3, source: Source::Inline(Bytes::from_static(b"new")) };
    let version = LayoutVersion { data: 1, layout: 1 };
    world.files.insert(changed, File { size: 3, extents: vec![extent], version });
    world.recall_inode(1, changed);
    world.confirm_invalidations();
    let range = ByteRange { offset: 0, length: 4096 };
    let Ok(Reply::Bytes(bytes)) = world.call(Call::Read { ino: changed, range }) else { panic!() };
    assert_eq!(&bytes[..], b"new");
    read_small(&mut world, 2);
}

#[test]
fn prefetched_file_is_compacted_only_after_read() {
    let mut world = with_small_files(3);
    let read = InodeId(2001);
    let unread = InodeId(2002);
    for (number, ino) in [(1, read), (2, unread)] {
        let source = Source::Inline(Bytes::from_static(b"x"));
        let extents = (0..9).map(|offset| Extent { offset, length: 1, source: source.clone() });
        let version = LayoutVersion { data: 1, layout: 1 };
        world.files.insert(ino, File { size: 9, extents: extents.collect(), version });
        world.recall_inode(number, ino);
        world.confirm_invalidations();
    }
    read_small(&mut world, 0);
    // The leader only confirms the cached layout, without repeating its compaction hint.
    let range = ByteRange { offset: 0, length: 9 };
    world.call(Call::Read { ino: read, range }).unwrap();
    world.run_for(Duration::from_secs(10));
    let compacted = world.log.iter().filter_map(|(_, request)| match request {
        Request::Namespace { op: Op::Compact { ino, .. }, .. } => Some(*ino),
        _ => None,
    });
    assert_eq!(compacted.collect::<Vec<_>>(), [read]);
}

/// For each node, returns a world in which `bytes` are stored and another node is the leader. The
/// client picks a replica at random, so tests inject their fault into each node in turn.
fn each_node_with(bytes: &[u8]) -> impl Iterator<Item = (usize, World)> {
    assert!(
        bytes.len() as u64 > limits::SLOT_BYTES,
        "the data must exceed one slot, or reads would hit the client's cache"
    );
    (0..3).map(move |node| {
        let mut world = World::new();
        world.leader = (node + 1) % 3;
        world.write(WriteAt::Offset(0), bytes).unwrap();
        (node, world)
    })
}

#[test]
fn read_skips_corrupt_or_dead_holder() {
    let bytes = random_bytes(4 << 20, 1);
    for (node, mut world) in each_node_with(&bytes) {
        for chunk in world.nodes[node].chunks.values_mut() {
            let mut corrupt = chunk.to_vec();
            corrupt[77] ^= 1;
            *chunk = corrupt.into();
        }
        assert!(world.read(0, 4 << 20).unwrap() == bytes, "node {node} is corrupt");
    }
    for (node, mut world) in each_node_with(&bytes) {
        world.kill(node);
        assert!(world.read(0, 4 << 20).unwrap() == bytes, "node {node} is dead");
    }
}

#[test]
fn read_of_lost_data_fails_fast() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(2 << 20, 1)).unwrap();
    world.nodes.iter_mut().for_each(|node| node.chunks.clear());
    let started = world.now;
    assert_eq!(world.read(0, 4096), Err(Status::Unavailable));
    assert!(world.now.since(started) < Duration::from_secs(1));
}

#[test]
fn unresponsive_holder_costs_one_attempt() {
    let bytes = random_bytes(4 << 20, 1);
    let others = random_bytes(4 << 20, 2);
    for (node, mut world) in each_node_with(&bytes) {
        world.nodes[node].unresponsive = true;
        let started = world.now;
        assert!(world.read(0, 4 << 20).unwrap() == bytes);
        let took = world.now.since(started);
        assert!(took <= 2 * limits::ATTEMPT_TIMEOUT, "node {node}: {took:?}");
        // Wait until the client stops avoiding the node.
        world.run_for(3 * limits::ATTEMPT_TIMEOUT);
        let started = world.now;
        world.write(WriteAt::Offset(0), &others[..]).unwrap();
        let took = world.now.since(started);
        assert!(took <= 2 * limits::ATTEMPT_TIMEOUT, "node {node}: {took:?}");
    }
}

/// One chunk's holder is unresponsive, and the other chunk does not fit into the cache.
#[test]
fn refetching_evicted_chunk_does_not_extend_deadline() {
    let mut world = World::new();
    let bytes = random_bytes(2 << 20, 1);
    world.write(WriteAt::Offset(0), &bytes).unwrap();
    for chunk in bytes.chunks(limits::CHUNK_BYTES_MAX) {
        world.nodes[0].chunks.insert(ChunkHash::of(chunk), Bytes::copy_from_slice(chunk));
    }
    assert_eq!(world.locations.len(), 2);
    world
        .locations
        .values_mut()
        .zip(100..)
        .for_each(|(location, id)| location.holders = vec![NodeId(id)]);
    world.nodes[1].unresponsive = true;
    world.core.calls.data.chunks.cache = ChunkCache::new(0);
    let started = world.now;
    let range = ByteRange { offset: 0, length: 2 << 20 };
    world.held_replies = Some(Vec::new());
    let read = world.submit(Call::Read { ino: INO, range });
    world.drain();
    while world.now.since(started) < 3 * limits::OP_TIMEOUT {
        world.run_for(Duration::from_millis(100));
        world.deliver_held_replies();
    }
    assert!(matches!(world.done.get(&read), Some(Err(Status::Unavailable))));
}

#[test]
fn queued_uploads_time_out_together() {
    let mut world = World::new();
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    let started = world.now;
    // Exceed the limit on upload bytes in flight.
    let chunks = (limits::CLIENT_UPLOAD_BYTES_MAX / limits::CHUNK_BYTES_MAX) as u8 + 4;
    let write = |n: u8| {
        let at = WriteAt::Offset(u64::from(n) * limits::SLOT_BYTES);
        write_to(INO, at, vec![n + 1; limits::CHUNK_BYTES_MAX])
    };
    let tokens: Vec<u64> = (0..chunks).map(|n| world.submit(write(n))).collect();
    for token in tokens {
        assert_eq!(world.wait(token).err(), Some(Status::Unavailable));
    }
    let took = world.now.since(started);
    assert!(took <= limits::OP_TIMEOUT + Duration::from_secs(1), "{took:?}");
}

/// Waits for the calls on a slow link that delivers one chunk or upload acknowledgment per
/// `interval`, round-robin across connections. `world.held_replies` must be set.
pub(super) fn wait_slowly(
    world: &mut World,
    interval: Duration,
    tokens: &[u64],
) -> Vec<Result<Reply, Status>> {
    // The other replies must arrive before their attempts time out.
    let steps = interval.div_duration_f32(limits::ATTEMPT_TIMEOUT) as u32 + 1;
    let mut chunks = Vec::new();
    world.drain();
    while !tokens.iter().all(|token| world.done.contains_key(token)) {
        for _ in 0..steps {
            world.run_for(interval / steps);
            for (link, frame) in world.held_replies.replace(Vec::new()).unwrap() {
                let is_chunk = matches!(
                    frame.body,
                    Body::Response(Ok(Response::Receipt { .. } | Response::Bytes { .. }))
                );
                if is_chunk { chunks.push((link, frame)) } else { world.deliver(link, frame) }
            }
        }
        if !chunks.is_empty() {
            let (link, frame) = chunks.remove(0);
            world.deliver(link, frame);
            chunks.sort_by_key(|(other, _)| *other == link);
        }
    }
    tokens.iter().map(|token| world.done.remove(token).unwrap()).collect()
}

#[test]
fn transfers_do_not_time_out_on_slow_link() {
    let mut world = World::new();
    let interval = Duration::from_millis(800);
    world.held_replies = Some(Vec::new());
    let bytes = random_bytes(16 << 20, 1);
    let started = world.now;
    let write = world.submit(write_to(INO, WriteAt::Offset(0), &bytes));
    wait_slowly(&mut world, interval, &[write]).remove(0).unwrap();
    assert!(world.now.since(started) > limits::OP_TIMEOUT);
    // Concurrent reads of one chunk each.
    let started = world.now;
    let read = |slot: u64| {
        let range = ByteRange { offset: slot * limits::SLOT_BYTES, length: limits::SLOT_BYTES };
        Call::Read { ino: INO, range }
    };
    let reads: Vec<u64> = (0..16).map(|slot| world.submit(read(slot))).collect();
    for (slot, result) in wait_slowly(&mut world, interval, &reads).into_iter().enumerate() {
        let expected = &bytes[slot << 20..(slot + 1) << 20];
        assert!(matches!(&result, Ok(Reply::Bytes(read)) if read == expected), "slot {slot}");
    }
    assert!(world.now.since(started) > limits::OP_TIMEOUT);
}

#[test]
fn uploads_do_not_time_out_on_slow_link_while_a_node_is_down() {
    let mut world = World::new();
    world.kill(2);
    world.held_replies = Some(Vec::new());
    let started = world.now;

    let write = world.submit(write_to(INO, WriteAt::Offset(0), random_bytes(16 << 20, 1)));
    wait_slowly(&mut world, 3 * limits::ATTEMPT_TIMEOUT, &[write]).remove(0).unwrap();

    assert!(world.now.since(started) > limits::OP_TIMEOUT);
}

#[test]
fn read_returns_to_disconnected_holder_while_the_other_is_silent() {
    let mut world = World::new();
    world.nodes[0].full = true;
    let bytes = random_bytes(1 << 20, 1);
    world.write(WriteAt::Offset(0), &bytes).unwrap();
    world.core.calls.data.chunks.cache = ChunkCache::new(0);
    let replicas = world.nodes[1].chunks.clone();
    world.kill(1);
    world.nodes[2].unresponsive = true;
    let started = world.now;

    let range = ByteRange { offset: 0, length: 1 << 20 };
    let read = world.submit(Call::Read { ino: INO, range });
    world.drain();
    world.run_for(2 * limits::ATTEMPT_TIMEOUT);
    world.nodes[1] = Node { chunks: replicas, ..Node::default() };

    assert!(matches!(world.wait(read), Ok(Reply::Bytes(read)) if read == bytes));
    assert!(world.now.since(started) < 5 * limits::ATTEMPT_TIMEOUT);
}

#[test]
fn write_skips_full_nodes_until_too_few_remain() {
    let mut world = World::new();
    world.nodes[0].full = true;
    world.write(WriteAt::Offset(0), random_bytes(6 << 20, 1)).unwrap();
    assert!(world.nodes[0].chunks.is_empty());
    world.nodes[1].full = true;
    assert_eq!(
        world.write(WriteAt::Offset(0), random_bytes(1 << 20, 2)).err(),
        Some(Status::NoSpace)
    );
    world.nodes[0].full = false;
    world.write(WriteAt::Offset(0), random_bytes(1 << 20, 2)).unwrap();
}

#[test]
fn failed_upload_waits_for_commit_in_flight() {
    let mut world = World::new();
    // One chunk more than fits into a commit. The full nodes already have all the others.
    let bytes = random_bytes((limits::WRITE_CHUNKS_MAX + 1) * limits::CHUNK_BYTES_MAX, 1);
    let known = bytes.chunks(limits::CHUNK_BYTES_MAX).take(limits::WRITE_CHUNKS_MAX);
    let known: BTreeMap<ChunkHash, Bytes> =
        known.map(|chunk| (ChunkHash::of(chunk), Bytes::copy_from_slice(chunk))).collect();
    for node in &mut world.nodes {
        (node.full, node.chunks) = (true, known.clone());
    }
    world.replies_to_drop = u32::MAX;
    let write = world.submit(write_to(INO, WriteAt::Offset(0), bytes));
    world.drain();
    world.run_for(limits::FULL_WAIT_MAX + Duration::from_secs(2));
    // If the write failed now, a delayed commit could overwrite the application's next write.
    assert!(!world.done.contains_key(&write), "the write must wait for its commit's reply");
    world.replies_to_drop = 0;
    assert_eq!(world.wait(write).err(), Some(Status::NoSpace));
    assert_eq!(world.locations.len(), known.len());
}

#[test]
fn missing_replicas_are_uploaded_under_new_map() {
    let mut world = World::new();
    let bytes = random_bytes(3 << 20, 1);
    world.kill(1);
    world.map.members[1].state = MemberState::Dead;
    world.map.epoch = Epoch(2);
    world.refusals.push(Status::MissingReceipts);
    world.write(WriteAt::Offset(0), &bytes).unwrap();
    assert!(world.read(0, 3 << 20).unwrap() == bytes);
    assert_eq!(world.core.map().unwrap().epoch, Epoch(2));
    assert!(world.locations.values().all(|location| !location.holders.contains(&NodeId(101))));
}

#[test]
fn duplicate_chunks_are_sent_by_hash() {
    let mut world = World::new();
    let bytes = random_bytes(4 << 20, 1);
    world.write(WriteAt::Offset(0), &bytes).unwrap();
    let before = world.core.counters();
    world.write(WriteAt::Offset(4 << 20), &bytes).unwrap();
    assert_eq!(world.core.counters().bulk_bytes_sent, before.bulk_bytes_sent);
    assert_eq!(world.count(|request| matches!(request, Request::PutExisting { .. })), 8);
}

#[test]
fn fragmented_slot_is_compacted_in_background_or_on_demand() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(1 << 20, 1)).unwrap();
    for n in 0..limits::COMPACTION_AFTER_WRITES as u64 + 2 {
        world.write(WriteAt::Offset(n * 8192 + 5), b"small").unwrap();
    }
    world.run_for(Duration::from_millis(900));
    assert_eq!(world.count(is_compaction), 1);
    assert!(world.files[&INO].extents.len() < 8);
    assert_eq!(&world.read(8192 * 20 + 5, 5).unwrap()[..], b"small");
    // A write to a slot with too many extents triggers a compaction first.
    for n in 0..20 {
        world.write(WriteAt::Offset(n * 8192 + 50), b"other").unwrap();
    }
    world.refusals.push(Status::Busy);
    world.write(WriteAt::Offset(3), b"busy").unwrap();
    assert_eq!(world.count(is_compaction), 2);
    assert_eq!(&world.read(3, 4).unwrap()[..], b"busy");
}

#[test]
fn full_slot_is_compacted_after_timed_out_attempt() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(1 << 20, 1)).unwrap();
    // Too few writes to trigger a background compaction.
    for n in 0..6 {
        world.write(WriteAt::Offset(n * 8192 + 50), b"small").unwrap();
    }
    (world.is_slot_full, world.nodes[0].unresponsive) = (true, true);
    let write = world.submit(write_to(INO, WriteAt::Offset(3), b"late"));
    world.drain();
    world.nodes[0].unresponsive = false;
    world.wait(write).unwrap();
    assert_eq!(&world.read(3, 4).unwrap()[..], b"late");
}

/// Data is lost if all its holders die together. The rest of the slot must stay writable.
#[test]
fn full_slot_is_compacted_around_lost_data() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(2 << 20, 1)).unwrap();
    world.nodes.iter_mut().for_each(|node| node.chunks.clear());
    // Create as many extents as a slot would have if every other page were lost.
    for n in 0..128 {
        world.write(WriteAt::Offset(n * 100 + 50), b"small").unwrap();
    }
    world.is_slot_full = true;
    world.write(WriteAt::Offset(3), b"late").unwrap();
    assert_eq!(&world.read(3, 4).unwrap()[..], b"late");
    assert_eq!(&world.read(250, 5).unwrap()[..], b"small");
    assert_eq!(world.read(200, 50), Err(Status::Unavailable), "lost bytes do not become zeros");
    // The leader refuses a compaction that frees too few extents.
    world.refusals = vec![Status::Damaged, Status::Busy];
    assert_eq!(world.write(WriteAt::Offset(3), b"last").err(), Some(Status::Damaged));
    assert_eq!(world.refusals, []);
}

/// To a client, reserved space looks like a hole, but it can still have too many extents.
#[test]
fn slot_without_data_is_compacted_on_demand() {
    let mut world = World::new();
    for n in 0..20 {
        world.write(WriteAt::Offset(n * 8192), vec![0_u8; 100]).unwrap();
    }
    world.refusals.push(Status::Busy);
    world.write(WriteAt::Offset(3), b"busy").unwrap();
    assert_eq!(world.count(is_compaction), 1);
    assert_eq!(&world.read(3, 4).unwrap()[..], b"busy");
}

#[test]
fn write_fails_if_compaction_stays_out_of_space() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(1 << 20, 1)).unwrap();
    for n in 0..20 {
        world.write(WriteAt::Offset(n * 8192 + 50), b"small").unwrap();
    }
    let write = |world: &mut World, refusals: &[Status]| {
        world.refusals = refusals.iter().rev().copied().collect();
        let result = world.write(WriteAt::Offset(3), b"busy").map(|_| ());
        assert_eq!(world.refusals, []);
        result
    };
    // The client tries a compaction, a rewrite of the slot, an inline write and a chunk.
    let refusals = [&[Status::Busy][..], &[Status::NoSpace; 4]].concat();
    assert_eq!(write(&mut world, &refusals), Err(Status::NoSpace));
    assert_eq!(write(&mut world, &[Status::Busy, Status::FreeingSpace]), Ok(()));
    let forever =
        [Status::Busy, Status::FreeingSpace].repeat(crate::requests::RETRIES_MAX as usize);
    let refusals = [&forever[..], &[Status::Busy], &[Status::NoSpace; 3]].concat();
    assert_eq!(write(&mut world, &refusals), Err(Status::NoSpace));
}

#[test]
fn read_only_client_stops_compacting() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(1 << 20, 1)).unwrap();
    for n in 0..20 {
        world.write(WriteAt::Offset(n * 8192 + 50), b"small").unwrap();
    }
    world.is_read_only = true;
    let started = world.now;
    let refused = world.write(WriteAt::Offset(0), random_bytes(1 << 20, 2)).err();
    assert_eq!(refused, Some(Status::RoleTooLow));
    assert!(world.now.since(started) < Duration::from_secs(1));
    let sent = |world: &World| world.count(|request| matches!(request, Request::Put { .. }));
    // The first failed compaction tells the client that it is read-only.
    let before = sent(&world);
    world.run_for(Duration::from_secs(5));
    let after = sent(&world);
    assert!((before + 1..=before + 2).contains(&after), "{} chunks were sent", after - before);
    // The layout reply contains a compaction hint, which must be ignored.
    world.read(0, 1 << 20).unwrap();
    world.run_for(Duration::from_secs(5));
    assert_eq!(sent(&world), after);
}

#[test]
fn renewal_reports_oldest_open_upload() {
    let mut world = World::new();
    world.write(WriteAt::Offset(0), random_bytes(3 << 20, 1)).unwrap();
    world.run_for(Duration::from_millis(1100));
    let needed_from = world.log.iter().filter_map(|(_, request)| {
        if let Request::Renew { oldest_open_upload, .. } = request {
            Some(*oldest_open_upload)
        } else {
            None
        }
    });
    assert_eq!(needed_from.max(), Some(4), "uploads 1 to 3 must be reported as closed");
}

#[test]
fn sequential_reads_trigger_read_ahead() {
    let mut world = World::new();
    let part = 128 << 10;
    let bytes = random_bytes(6 << 20, 1);
    world.write(WriteAt::Offset(0), &bytes).unwrap();
    for n in 0..(3 << 20) / part {
        world.read(n * part, part).unwrap();
    }
    let before = world.core.counters().bulk_requests;
    for n in (3 << 20) / part..(6 << 20) / part {
        let expected = &bytes[(n * part) as usize..][..part as usize];
        assert!(world.read(n * part, part).unwrap() == expected);
    }
    assert_eq!(world.core.counters().bulk_requests, before, "the next chunks were prefetched");
}

#[test]
fn locate_returns_cluster_members() {
    let mut world = World::new();
    world.write(WriteAt::End, b"x").unwrap();
    let range = ByteRange { offset: 0, length: 100 };
    let Ok(Reply::Located(located)) = world.call(Call::Locate { ino: INO, range }) else {
        panic!("not located")
    };
    assert_eq!((located.extents.len(), located.members.len()), (1, 3));
}

#[test]
fn abandoned_upload_is_repeated_under_new_id() {
    let mut world = World::new();
    let bytes = random_bytes(1 << 20, 1);
    // This is how the leader refuses a commit that references an abandoned upload.
    world.refusals.push(Status::Conflict);
    world.write(WriteAt::Offset(0), &bytes).unwrap();
    assert!(world.read(0, 1 << 20).unwrap() == bytes);
    assert!(world.locations.values().all(|location| location.upload_id.counter == 2));
}
