//! Tests space accounting: preallocation, writeback reservations, holes, compaction and
//! `copy_file_range`.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};

use super::*;

/// Describes an uploaded chunk that fills a whole slot (a 1 MiB section of a file). Only its hash
/// and its length matter here.
fn large(counter: u64) -> ChunkClaim {
    let upload_id = UploadId { session: SESSION, counter };
    let hash = ChunkHash::of(&counter.to_le_bytes());
    ChunkClaim { hash, length: SLOT as u32, upload_id, receipts: vec![NodeId(1), NodeId(2)] }
}

impl World {
    fn allocate(
        &mut self,
        ino: InodeId,
        offset: u64,
        length: u64,
        mode: AllocateMode,
    ) -> Result<u64, Status> {
        let range = ByteRange { offset, length };
        match self.op(Op::Allocate { ino, range, mode, kill_privileges: false })? {
            OpReply::AllocatedOrCopied { done, .. } => Ok(done),
            other => panic!("{other:?}"),
        }
    }

    fn reserve(&mut self, ino: InodeId, offset: u64, length: u64) -> Result<u64, Status> {
        self.allocate(ino, offset, length, AllocateMode::Reserve { keep_size: true })
    }

    fn copy(
        &mut self,
        from: (InodeId, u64),
        to: (InodeId, u64),
        length: u64,
    ) -> Result<u64, Status> {
        let ((from, from_offset), (to, to_offset), kill_privileges) = (from, to, false);
        match self.op(Op::Copy { from, from_offset, to, to_offset, length, kill_privileges })? {
            OpReply::AllocatedOrCopied { done, .. } => Ok(done),
            other => panic!("{other:?}"),
        }
    }

    fn seek(&self, ino: InodeId, offset: u64, what: SeekTarget) -> Result<u64, Status> {
        match self.namespace.query(&Query::Seek { ino, offset, what })? {
            QueryReply::Sought { offset, found: true } => Ok(offset),
            QueryReply::Sought { offset: further, found: false } if further > offset => {
                self.seek(ino, further, what)
            }
            other => panic!("{other:?}"),
        }
    }

    /// Requests a writeback reservation. Returns the bytes granted.
    fn reserve_for_session(&mut self, bytes: u64) -> u64 {
        match self.op(Op::SetReservation { bytes, numbers: 0 }) {
            Ok(OpReply::Reserved { bytes, .. }) => bytes,
            other => panic!("{other:?}"),
        }
    }

    /// Creates symbolic links of this length until one is refused.
    fn fill_with_links(&mut self, length: usize) {
        let kind = NewKind::Symlink { target: vec![b'x'; length] };
        let refused = loop {
            if let Err(status) = self.create(ROOT, &format!("s{}", self.number), kind.clone()) {
                break status;
            }
        };
        assert_eq!(refused, Status::NoSpace);
    }

    /// Preallocates space for the file until the cluster is full. Returns the bytes allocated.
    fn fill(&mut self, ino: InodeId) -> u64 {
        let mut at = 0;
        let mut length = 256 * SLOT;
        while length >= 512 {
            match self.reserve(ino, at, length) {
                Ok(done) => at += done,
                Err(status) => {
                    assert_eq!(status, Status::NoSpace);
                    length /= 2;
                }
            }
        }
        at
    }
}

#[test]
fn preallocated_space_is_writable_in_full_cluster() {
    let mut world = World::new();
    let reserved = world.file("reserved");
    let other = world.file("other");
    let length = world.fill(reserved);
    // Two nodes contribute 1 GiB each, and everything is stored twice.
    assert!(length > 1000 * SLOT && length < 1024 * SLOT, "{} slots", length / SLOT);
    assert_eq!(
        (world.attributes(reserved).size, world.attributes(reserved).blocks),
        (0, length.div_ceil(512))
    );
    let full = world.namespace.usage();
    // Usage may slightly exceed capacity, because a command's new metadata records are counted only
    // after it has passed the space check.
    assert!(full.charged_bytes + full.namespace_bytes <= world.namespace.capacity() + 300 * 256);
    assert_eq!(world.write_chunk(other, 0, large(1)), Err(Status::NoSpace));
    // A write across the end of the reserved space is refused as a whole.
    assert_eq!(world.write_chunk(reserved, length - SLOT / 2, large(2)), Err(Status::NoSpace));
    for slot in 0..4 {
        world.write_chunk(reserved, slot * SLOT, large(3 + slot)).unwrap();
    }
    // Many small writes into one reserved slot: each is charged more than the reserved space that
    // it replaces, but none may be refused.
    for index in 0..200 {
        let at = 10 * SLOT + index * 5000;
        match index % 2 {
            0 => world.write(reserved, WriteAt::Offset(at), &[1; 100]).unwrap(),
            _ => world.write_chunk(reserved, at, claim(index as u8, 100 + index, &[1, 2])).unwrap(),
        };
    }
    let after = world.namespace.usage();
    assert!(
        after.charged_bytes < full.charged_bytes + SLOT / 4,
        "writes into preallocated space are not charged again"
    );
    assert_eq!(
        world.attributes(reserved).blocks,
        length.div_ceil(512),
        "writes into preallocated space add no blocks"
    );
    assert_eq!(world.write_chunk(other, 0, large(1000)), Err(Status::NoSpace));
    // Punching and truncation free reserved space.
    world.allocate(reserved, 20 * SLOT, 8 * SLOT, AllocateMode::Punch).unwrap();
    world.write_chunk(other, 0, large(1001)).unwrap();
    world.truncate(reserved, 0).unwrap();
    let truncations: Vec<InodeId> = world.namespace.truncations_pending().collect();
    while world.namespace.truncations_pending().next().is_some() {
        world.apply(Command::Trim { inos: truncations.clone() }).unwrap();
    }
    assert_eq!(world.attributes(reserved).blocks, 0);
    assert!(world.namespace.usage().charged_bytes < 2 * SLOT);
    world.namespace.check_invariants();
}

/// The available space in `df` already allows for the metadata of new files.
#[test]
fn all_available_space_is_usable() {
    let available = |world: &World| {
        dfs_proto::cluster::capacity::file_space(world.namespace.spare_for_new()) / SLOT * SLOT
    };
    let assert_full = |world: &World| assert!(world.namespace.spare_for_new() < 3 * SLOT);
    let mut world = World::new();
    let ino = world.file("reserved");
    let length = available(&world);
    assert!(length > 1000 * SLOT);
    assert_eq!(world.reserve(ino, 0, length), Ok(length));
    assert_full(&world);
    let mut world = World::new();
    let ino = world.file("written");
    for slot in 0..available(&world) / SLOT {
        world.write_chunk(ino, slot * SLOT, large(1 + slot)).unwrap();
    }
    assert_full(&world);
    let mut world = World::new();
    for number in 0..available(&world) / SLOT {
        let ino = world.file(&format!("a name of some length {number}"));
        world.write_chunk(ino, 0, large(1 + number)).unwrap();
    }
    assert_full(&world);
}

/// Each metadata node stores the whole namespace, so small files use space on all of them.
#[test]
fn capacity_allows_for_metadata_and_one_node_failure() {
    let mut world = World::new();
    let memory: u64 = 4 << 20;
    for node in 1..=9 {
        let member = Member { memory, ..member(node, node as u16) };
        world.apply(Command::SetMember(member)).unwrap();
    }
    let kind = NewKind::Symlink { target: vec![b'x'; 3000] };
    for number in 0..200 {
        world.create(ROOT, &format!("s{number}"), kind.clone()).unwrap();
    }
    let usage = world.namespace.usage();
    let spare = world.namespace.spare();
    let left = 8 * (memory - usage.namespace_bytes);
    assert!(
        spare > 0 && 2 * (usage.charged_bytes + spare) <= left,
        "two replicas of {spare} free bytes must fit in the {left} bytes on 8 nodes"
    );
}

/// A client reserves space before it buffers writes. The reservation must cover their commit,
/// however fragmented they are, even if the cluster has filled up since.
#[test]
fn reserved_writeback_always_commits() {
    let mut world = World::new();
    let files = ["a", "b", "c", "d"].map(|text| world.file(text));
    for ino in files {
        world.op(Op::AcquireWrite { ino }).unwrap();
    }
    let bytes = world.reserve_for_session(u64::MAX);
    let kept = dfs_proto::cluster::capacity::overwrite_headroom(world.namespace.capacity());
    assert!(
        bytes > world.namespace.capacity() / 64 * 61 && world.namespace.spare() + 1000 > 2 * kept,
        "the reservation takes nearly all space, but leaves some for metadata"
    );
    let link = format!("s{}", world.number);
    world.fill_with_links(3000);
    assert!(world.namespace.spare() < kept + 4000);
    assert_eq!(
        world.write(files[0], WriteAt::Offset(0), &[1; 4000]),
        Err(Status::NoSpace),
        "a write without reserved space is refused too"
    );
    // Commits of chunks and inline bytes that overlap, so that they split each other's extents.
    let mut charge_max = 0;
    let mut left = bytes;
    for round in 0..400_u64 {
        let mut patches = Vec::new();
        let mut chunks = Vec::new();
        for run in 0..1 + round % 7 {
            let at = WriteAt::Offset((round * 7919 + run * 104_729) % (3 * SLOT));
            if (round + run) % 2 == 0 {
                let claim = claim((round * 7 + run) as u8, 1 + round * 7 + run, &[1, 2]);
                patches.push(chunk_patch(at, &claim));
                if chunks.iter().all(|other: &ChunkClaim| other.hash != claim.hash) {
                    chunks.push(claim);
                }
            } else {
                patches.push(inline_patch(at, &[round as u8 | 1; 100]));
            }
        }
        let bytes = patches.iter().map(|patch| patch.length).sum();
        charge_max += dfs_proto::cluster::capacity::writeback_charge(bytes, patches.len() as u64);
        let ino = files[(round % 4) as usize];
        assert_eq!(world.commit(vec![commit_of(ino, patches, chunks)]), [Ok(())]);
        let now = world.namespace.reserved(SESSION);
        assert!(
            left - now <= dfs_proto::cluster::capacity::writeback_charge(bytes, 1 + round % 7),
            "the commit took more than was reserved for it, round {round}"
        );
        left = now;
    }
    assert!(bytes - left <= charge_max && bytes - left > 100_000);
    assert!(world.namespace.spare() > 0, "the rest of the reservation can still be used");
    world.unlink(&link).unwrap();
    world.op(Op::SetReservation { bytes: 0, numbers: 0 }).unwrap();
    world.write(files[0], WriteAt::Offset(0), &[1; 4000]).unwrap();
    world.namespace.check_invariants();
}

#[test]
fn commit_cannot_use_other_sessions_reservations() {
    let mut world = World::new();
    let ino = world.file("a");
    world.op(Op::AcquireWrite { ino }).unwrap();
    // Another session has reserved all that is left.
    world.open(OTHER);
    world.op_of(OTHER, Op::SetReservation { bytes: u64::MAX, numbers: 0 }).unwrap();
    let mut commit = |slot: u64| {
        let claim = large(1 + slot);
        let patches = vec![chunk_patch(WriteAt::Offset(slot * SLOT), &claim)];
        world.commit(vec![commit_of(ino, patches, vec![claim])])[0]
    };
    // The first commits succeed by using the headroom set aside for modifying existing files.
    let refused = (0..100).find(|&slot| commit(slot).is_err());
    assert!(refused.is_some_and(|slot| slot <= 32), "{refused:?}");
    assert!(
        world.namespace.spare() > 0,
        "the commits must not use the other session's reservation"
    );
}

/// Applications have already seen journaled changes succeed. Rejecting one would block all later
/// ones, including unlinks.
#[test]
fn reserved_journal_entries_always_apply() {
    let mut world =
        World::with_limits(SpaceLimits { namespace_bytes_max: 20_000, ..SpaceLimits::default() });
    let first = world.next_inode(SESSION);
    let parent = world.directory(ROOT, "d");
    world.op(Op::AcquireWrite { ino: parent }).unwrap();
    assert_eq!(world.reserve_for_session(10_000), 10_000);
    while world.create(ROOT, &format!("f{}", world.number), NewKind::File).is_ok() {}
    assert_eq!(
        world.reserve_for_session(20_000),
        10_000,
        "a reservation cannot grow at the metadata limit"
    );
    // Now a node has less memory, so there is no space for chunks either.
    world.apply(Command::SetMember(Member { memory: 1, ..member(2, 2) })).unwrap();
    let create = |number: u64| Change::Create {
        ino: InodeId(first.0 + number),
        parent,
        name: name(&number.to_string()),
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    let changes = vec![create(1), create(2), Change::Unlink { parent, name: name("1") }];
    assert_eq!(world.batch(1, changes), (3, None));
    assert!(world.namespace.reserved(SESSION) < 10_000, "the entries used the reservation");
    world.namespace.check_invariants();
}

/// A full cluster must still allow hole punching, because that frees space. It must also record
/// locks, because a client may already have granted them locally under a delegation.
#[test]
fn full_cluster_allows_hole_punching_and_locks() {
    let mut world = World::new();
    let file = world.file("a");
    let other = world.file("b");
    world.op(Op::AcquireWrite { ino: file }).unwrap();
    world.write_chunk(file, 0, large(1)).unwrap();
    world.reserve_for_session(u64::MAX);
    [3000, 10].into_iter().for_each(|length| world.fill_with_links(length));
    let long = "x".repeat(200);
    while world
        .op(Op::Link { ino: file, parent: ROOT, name: name(&format!("{}{long}", world.number)) })
        .is_ok()
    {}
    assert!(world.namespace.spare_for_new() < 1000);
    let lock = |key| SetLock {
        kind: LockKind::Fcntl,
        key,
        range: LockRange::WHOLE,
        mode: Some(LockMode::Shared),
        wait: LockWait::Never,
        pid: 1,
    };
    for key in 0..50 {
        assert_eq!(
            world.op(Op::SetLock { ino: file, lock: lock(key) }),
            Ok(OpReply::Lock(LockOutcome::Granted))
        );
        assert_eq!(world.allocate(file, key * 8192, 4096, AllocateMode::Punch), Ok(4096));
        world.write(file, WriteAt::Offset(500_000 + key * 8192), &[0; 4096]).unwrap();
    }
    assert_eq!(
        world.op(Op::SetLock { ino: other, lock: lock(1) }),
        Ok(OpReply::Lock(LockOutcome::Granted))
    );
    assert_eq!(world.copy((file, 0), (other, 0), SLOT), Err(Status::NoSpace));
    assert_eq!(world.write(other, WriteAt::Offset(0), b"x"), Err(Status::NoSpace));
    world.unlink("a").unwrap();
    world.namespace.check_invariants();
}

/// An inline overwrite is rejected at the limit, but the client then resends the data as a chunk,
/// which must succeed.
#[test]
fn overwrite_succeeds_at_metadata_limit() {
    let mut world = World::new();
    let ino = world.file("a");
    world.write_chunk(ino, 0, large(1)).unwrap();
    let namespace_bytes_max = world.namespace.usage().namespace_bytes;
    let limits = SpaceLimits { namespace_bytes_max, ..SpaceLimits::default() };
    world.apply(Command::SetLimits(limits)).unwrap();
    assert_eq!(world.write(ino, WriteAt::Offset(5000), b"inline"), Err(Status::NoSpace));
    world.write_chunk(ino, 5000, claim(1, 2, &[1, 2])).unwrap();
    assert_eq!(world.write_chunk(ino, SLOT, claim(2, 3, &[1, 2])), Err(Status::NoSpace));
    world.namespace.check_invariants();
}

/// Changes to existing files may exceed the metadata limit. But every one-byte hole or write adds
/// an extent, so without a second limit one client could exhaust the memory of all nodes.
#[test]
fn fragmentation_exceeds_metadata_limit_by_at_most_half() {
    let limits = SpaceLimits { namespace_bytes_max: 10_000, ..SpaceLimits::default() };
    let mut world = World::with_limits(limits);
    let ino = world.file("a");
    let assert_bounded = |world: &World| {
        let used = world.namespace.usage().namespace_bytes;
        assert!((14_000..16_000).contains(&used), "{used} bytes");
    };
    world.write_chunk(ino, 0, large(1)).unwrap();
    let punch = |world: &mut World, at: u64, length| {
        world.allocate(ino, at * 100, length, AllocateMode::Punch)
    };
    let refused =
        (0..limits::SLOT_EXTENTS_MAX as u64).find_map(|at| punch(&mut world, at, 1).err());
    assert_eq!(refused, Some(Status::NoSpace));
    assert_bounded(&world);
    assert_eq!(
        punch(&mut world, 0, SLOT),
        Ok(SLOT),
        "punching the whole slot is allowed because it frees metadata"
    );
    world.reserve(ino, 0, SLOT).unwrap();
    // A writeback commit succeeds even if it needs more than the session has reserved. The
    // reservation then drops to zero.
    world.op(Op::AcquireWrite { ino }).unwrap();
    assert_eq!(world.reserve_for_session(1), 1);
    let patches = vec![inline_patch(WriteAt::Offset(50), b"x")];
    assert_eq!(world.commit(vec![commit_of(ino, patches, Vec::new())]), [Ok(())]);
    assert_eq!(world.namespace.reserved(SESSION), 0);
    let mut write = |at: u64| world.write(ino, WriteAt::Offset(at * 100), b"x");
    let refused = (0..limits::SLOT_EXTENTS_MAX as u64).find_map(|at| write(at).err());
    assert_eq!(refused, Some(Status::NoSpace));
    assert_bounded(&world);
    world.namespace.check_invariants();
}

#[test]
fn large_fallocate_fails_early_or_runs_in_parts() {
    let mut world = World::new();
    let ino = world.file("a");
    assert_eq!(world.reserve(ino, 0, 1 << 40), Err(Status::NoSpace));
    assert_eq!(world.attributes(ino).blocks, 0);
    assert_eq!(world.reserve(ino, 0, 1000 * SLOT), Ok(1000 * SLOT));
    // Only the command that reaches the end of the range changes the size.
    let grow = AllocateMode::Reserve { keep_size: false };
    let first = world.allocate(ino, 0, 1000 * SLOT, grow).unwrap();
    assert!(first < 1000 * SLOT && world.attributes(ino).size == 0);
    world.allocate(ino, first, 1000 * SLOT - first, grow).unwrap();
    assert_eq!(world.attributes(ino).size, 1000 * SLOT);
    assert_eq!(world.attributes(ino).blocks, 1000 * SLOT / 512);
    for (range, status) in
        [((0, 0), Status::InvalidArgument), ((limits::FILE_BYTES_MAX, 1), Status::FileTooLarge)]
    {
        assert_eq!(world.reserve(ino, range.0, range.1), Err(status));
    }
    assert_eq!(world.reserve(ROOT, 0, 1), Err(Status::IsDirectory));
    world.namespace.check_invariants();
}

/// On `Busy`, a client compacts the first slot of the range and retries. If a later slot is the
/// fragmented one, the punch must report partial progress instead, or the client would retry
/// forever.
#[test]
fn punch_stops_before_fragmented_slot() {
    let mut world = World::new();
    let ino = world.file("a");
    world.fragment(ino, 5 * SLOT + 100, 100);
    assert_eq!(world.allocate(ino, 10, 5 * SLOT + 50, AllocateMode::Punch), Ok(5 * SLOT - 10));
    assert_eq!(world.allocate(ino, 5 * SLOT, 60, AllocateMode::Punch), Err(Status::Busy));
    world.namespace.check_invariants();
}

#[test]
fn writing_zeros_keeps_preallocation() {
    let mut world = World::new();
    let ino = world.file("a");
    world.allocate(ino, 1000, 5000, AllocateMode::Reserve { keep_size: false }).unwrap();
    let before = world.namespace.usage().charged_bytes;
    let hole = Patch { at: WriteAt::Offset(2000), length: 1000, source: Source::Hole };
    world.patch(ino, vec![hole], Vec::new()).unwrap();
    world.write(ino, WriteAt::Offset(4000), &[0; 100]).unwrap();
    assert_eq!(world.namespace.usage().charged_bytes, before);
    assert_eq!(
        (world.seek(ino, 0, SeekTarget::Data), world.seek(ino, 0, SeekTarget::Hole)),
        (Err(Status::NoSuchDeviceAddress), Ok(0))
    );
    world.write(ino, WriteAt::Offset(4000), b"x").unwrap();
    assert_eq!(
        (world.seek(ino, 0, SeekTarget::Data), world.seek(ino, 4000, SeekTarget::Hole)),
        (Ok(0), Ok(4096))
    );
    world.allocate(ino, 3900, 200, AllocateMode::Zero { keep_size: true }).unwrap();
    assert_eq!((world.namespace.usage().charged_bytes, world.attributes(ino).blocks), (before, 16));
    assert_eq!(world.seek(ino, 6000, SeekTarget::Hole), Err(Status::NoSuchDeviceAddress));
    assert_eq!(world.seek(ino, 5999, SeekTarget::Hole), Ok(5999));
    world.namespace.check_invariants();
}

#[test]
fn truncate_frees_preallocation_past_eof() {
    let mut world = World::new();
    let ino = world.file("a");
    world.write(ino, WriteAt::Offset(0), b"abc").unwrap();
    for (size, offset) in [(3, 3), (3, 7 * SLOT), (2, 100)] {
        world.reserve(ino, offset, 3 * SLOT).unwrap();
        assert!(world.attributes(ino).blocks > 6000 && world.attributes(ino).size == 3);
        world.namespace.check_invariants();
        world.truncate(ino, size).unwrap();
        assert_eq!((world.attributes(ino).size, world.attributes(ino).blocks), (size, 8));
    }
    assert_eq!(world.namespace.usage().charged_bytes, 0);
    world.namespace.check_invariants();
}

impl World {
    /// Compacts the first slot as clients do: moves its data into one chunk, and joins extents that
    /// have no whole page between them.
    fn compact(&mut self, ino: InodeId, chunk: ChunkClaim) -> Result<(), Status> {
        let mut runs: Vec<(u64, u64)> = Vec::new();
        let data = self.layout(ino).0;
        for extent in data.iter().filter(|extent| extent.source != Source::Hole) {
            let end = extent.offset + extent.length;
            match runs.last_mut() {
                Some(last)
                    if !dfs_proto::posix::pages::contains_whole_page(last.1, extent.offset) =>
                {
                    last.1 = end
                }
                _ => runs.push((extent.offset, end)),
            }
        }
        self.compact_into(ino, &runs, chunk)
    }

    /// Compacts these byte ranges into one chunk, back to back.
    fn compact_into(
        &mut self,
        ino: InodeId,
        runs: &[(u64, u64)],
        chunk: ChunkClaim,
    ) -> Result<(), Status> {
        let slot_version = self.namespace.store.slot(ino, 0).unwrap().version;
        let mut packed = 0;
        let patch = |&(start, end): &(u64, u64)| {
            let source = Source::Chunk { hash: chunk.hash, offset: packed };
            packed += (end - start) as u32;
            Patch { at: WriteAt::Offset(start), length: end - start, source }
        };
        let patches = runs.iter().map(patch).collect();
        let chunks = vec![ChunkClaim { length: packed, ..chunk }];
        self.op(Op::Compact { ino, slot: 0, slot_version, patches, chunks }).map(|_| ())
    }
}

#[test]
fn compaction_preserves_preallocation() {
    let mut world = World::new();
    let ino = world.file("a");
    world.allocate(ino, 0, SLOT, AllocateMode::Reserve { keep_size: false }).unwrap();
    for at in 0..20 {
        world.write(ino, WriteAt::Offset(at * 40_000), &[1; 100]).unwrap();
    }
    let reserved = |world: &World| world.namespace.store.slot(ino, 0).unwrap().reserved();
    let (before, (_, _, compactable)) = (reserved(&world), world.layout(ino));
    assert_eq!((before.bytes, before.extents), (SLOT - 2000, 20));
    assert_eq!(compactable, [], "compaction would not leave fewer extents");
    world.compact(ino, large(1)).unwrap();
    assert_eq!(reserved(&world), before);
    // Reserved space between data in one page becomes data. Otherwise the slot would remain
    // fragmented, and would be compacted again and again.
    for at in 0..150 {
        world.write(ino, WriteAt::Offset(500_000 + at * 200), &[1; 100]).unwrap();
    }
    let version = world.namespace.store.slot(ino, 0).unwrap().version;
    assert_eq!(world.layout(ino).2, [(0, version)]);
    world.compact(ino, large(2)).unwrap();
    let after = reserved(&world);
    assert!(after.extents <= 21 && after.bytes > SLOT - 40_000, "{after:?}");
    assert_eq!((world.layout(ino).2, world.attributes(ino).blocks), (vec![], SLOT / 512));
    world.namespace.check_invariants();
}

/// Preallocated extents merge both within the file and past its end.
#[test]
fn compaction_merges_fragmented_preallocation() {
    for keep_size in [false, true] {
        let mut world = World::new();
        let ino = world.file("a");
        world.allocate(ino, 0, SLOT, AllocateMode::Reserve { keep_size }).unwrap();
        let punch = |world: &mut World, hole: u64| {
            world.allocate(ino, 2000 * hole + 100, 1, AllocateMode::Punch)
        };
        let full = (0..SLOT / 2000).find(|hole| punch(&mut world, *hole) == Err(Status::Busy));
        let full = full.expect("the slot reaches its extent limit");
        let (slot, slot_version) = world.layout(ino).2[0];
        let compacted = world.op(Op::Compact {
            ino,
            slot,
            slot_version,
            patches: Vec::new(),
            chunks: Vec::new(),
        });
        assert_eq!(compacted, Ok(OpReply::Done));
        let reserved = world.namespace.store.slot(ino, 0).unwrap().reserved();
        assert_eq!((reserved.bytes, reserved.extents), (SLOT, 1));
        assert_eq!(punch(&mut world, full), Ok(1));
        world.namespace.check_invariants();
    }
}

/// A client that cannot read a chunk keeps the reference to it, and compacts the rest of the slot.
#[test]
fn compaction_may_reuse_existing_chunk() {
    let mut world = World::new();
    let ino = world.file("a");
    let kept = claim(1, 1, &[1, 2]);
    let start = chunk_patch(WriteAt::Offset(0), &kept);
    world.write_chunk(ino, 0, kept).unwrap();
    for at in 0..20 {
        world.write(ino, WriteAt::Offset(1000 + 10 * at), b"x").unwrap();
    }
    let (slot, slot_version) = world.layout(ino).2[0];
    let patches = vec![start, inline_patch(WriteAt::Offset(1000), &[b'x'; 191])];
    let compacted = world.op(Op::Compact { ino, slot, slot_version, patches, chunks: Vec::new() });
    assert_eq!(compacted, Ok(OpReply::Done));
    let (extents, chunks, _) = world.layout(ino);
    assert_eq!((extents.len(), chunks.len()), (2, 1));
    world.namespace.check_invariants();
}

/// A client cannot merge extents of a chunk that it cannot read. If small writes have split such a
/// chunk into many extents, compaction cannot reduce their number.
#[test]
fn compaction_fails_if_too_many_extents_remain() {
    let mut world = World::new();
    let ino = world.file("a");
    world.write_chunk(ino, 0, large(1)).unwrap();
    // Leaves all bytes where they are, like a client that cannot read the chunk.
    let compact = |world: &mut World| {
        let (extents, _, compactable) = world.layout(ino);
        let (slot, slot_version) = compactable[0];
        let patch = |Extent { offset, length, source }| Patch {
            at: WriteAt::Offset(offset),
            length,
            source,
        };
        let patches = extents.into_iter().map(patch).collect();
        world.op(Op::Compact { ino, slot, slot_version, patches, chunks: Vec::new() })
    };
    let writes = limits::COMPACTED_EXTENTS_MAX as u64 / 2;
    for at in 1..writes {
        world.write(ino, WriteAt::Offset(2000 * at), b"x").unwrap();
    }
    assert_eq!(compact(&mut world), Ok(OpReply::Done));
    world.write(ino, WriteAt::Offset(2000 * writes), b"x").unwrap();
    assert_eq!(
        compact(&mut world),
        Err(Status::Busy),
        "the chunk has live holders, so a retry may succeed"
    );
    for node in [1, 2] {
        world.apply(Command::MarkDead { node: NodeId(node) }).unwrap();
    }
    assert_eq!(compact(&mut world), Err(Status::Damaged));
    world.namespace.check_invariants();
}

#[test]
fn fragmented_slot_is_sealed_while_it_can_be_compacted() {
    let overwrite = |world: &mut World, ino| world.write(ino, WriteAt::Offset(2000), b"y").err();
    let sealed = || {
        let mut world = World::new();
        let ino = world.file("a");
        world.write_chunk(ino, 0, large(1)).unwrap();
        for at in 1..=limits::COMPACTED_EXTENTS_MAX as u64 / 2 {
            world.write(ino, WriteAt::Offset(2000 * at), b"x").unwrap();
        }
        assert_eq!(overwrite(&mut world, ino), Some(Status::Busy));
        (world, ino)
    };

    let (mut world, ino) = sealed();
    assert_eq!(world.allocate(ino, 2000, 1, AllocateMode::Punch), Err(Status::Busy));
    assert_eq!(world.copy((ino, 0), (ino, 2000), 1), Err(Status::Busy));
    world.compact(ino, large(2)).unwrap();
    assert_eq!(overwrite(&mut world, ino), None);

    let (mut world, ino) = sealed();
    world.write(ino, WriteAt::Offset(2000), &[1; 2001]).expect("it removes enough extents");

    let (mut world, ino) = sealed();
    for node in [1, 2] {
        world.report_loss(node, (large(1).hash, large(1).upload_id));
    }
    assert_eq!(overwrite(&mut world, ino), None, "lost data cannot be compacted");

    let (mut world, ino) = sealed();
    let ballast = world.file("ballast");
    (0..).find(|slot| world.reserve(ballast, slot * SLOT, SLOT).is_err());
    assert_eq!(overwrite(&mut world, ino), None, "a compaction may not fit");
}

#[test]
fn compaction_preserves_holes() {
    let mut world = World::new();
    let ino = world.file("a");
    // Every other page, each in a chunk of its own.
    for page in 0..128 {
        world.write_chunk(ino, page * 8192, claim(page as u8, 1 + page, &[1, 2])).unwrap();
    }
    let (extents, _, compactable) = world.layout(ino);
    assert_eq!(
        (world.attributes(ino).blocks, compactable.len()),
        (128 * 8, 1),
        "a slot of many chunks needs compaction"
    );
    let refused = world.compact_into(ino, &[(0, world.attributes(ino).size)], large(1000));
    assert_eq!(refused, Err(Status::InvalidArgument), "compaction must not fill holes");
    world.compact(ino, large(1000)).unwrap();
    let (compacted, chunks, compactable) = world.layout(ino);
    assert_eq!((world.attributes(ino).blocks, chunks.len(), compactable), (128 * 8, 1, vec![]));
    let places = |extents: &[Extent]| {
        extents.iter().map(|extent| (extent.offset, extent.source == Source::Hole)).collect()
    };
    let (before, after): (Vec<_>, Vec<_>) = (places(&extents), places(&compacted));
    assert_eq!(before, after);
    // After each change, `blocks` counts the pages that contain data or reserved space.
    let blocks = |world: &World| world.attributes(ino).blocks;
    world.write(ino, WriteAt::Offset(4096), b"x").unwrap();
    assert_eq!(blocks(&world), 129 * 8);
    world.write(ino, WriteAt::Offset(10), b"x").unwrap();
    world.allocate(ino, 8192, 8192, AllocateMode::Punch).unwrap();
    assert_eq!(blocks(&world), 128 * 8);
    world.allocate(ino, 4000, 200, AllocateMode::Reserve { keep_size: true }).unwrap();
    assert_eq!(blocks(&world), 128 * 8);
    world.allocate(ino, 12_200, 200, AllocateMode::Reserve { keep_size: true }).unwrap();
    assert_eq!(blocks(&world), 130 * 8, "the range spans two pages");
    world.write(ino, WriteAt::Offset(12_200), &[1; 200]).unwrap();
    assert_eq!(blocks(&world), 130 * 8, "writing the preallocated range adds no blocks");
    assert_eq!(world.truncate(ino, 5000).unwrap().blocks, 16);
    world.namespace.check_invariants();
}

#[test]
fn copy_shares_source_chunks() {
    let mut world = World::new();
    let from = world.file("from");
    let to = world.file("to");
    for slot in 0..900 {
        world.write_chunk(from, slot * SLOT, large(1 + slot % 300)).unwrap();
    }
    world.write(from, WriteAt::Offset(10), b"inline").unwrap();
    world.write_chunk(to, 5 * SLOT, claim(1, 5000, &[1, 2])).unwrap();
    world.deleted();
    let before = world.namespace.usage();
    let mut done = 0;
    let mut commands = 0;
    while done < 900 * SLOT {
        let more = world.copy((from, done), (to, done), 1 << 40).unwrap();
        assert!(more > 0);
        (done, commands) = (done + more, commands + 1);
    }
    assert!((2..=3).contains(&commands), "{commands} commands");
    assert_eq!(world.copy((from, done), (to, done), 1 << 40), Ok(0), "nothing is left to copy");
    let after = world.namespace.usage();
    let freed = dfs_proto::cluster::capacity::chunk_charge(1000);
    assert_eq!(
        (after.charged_bytes, after.inline_bytes),
        (before.charged_bytes - freed, before.inline_bytes + 6)
    );
    assert_eq!(world.deleted().len(), 1, "the target's overwritten chunk is deleted");
    assert_eq!(world.layout(from).1.len(), 300);
    assert_eq!(world.layout(from).0, world.layout(to).0);
    assert_eq!(world.attributes(from).blocks, world.attributes(to).blocks);
    world.namespace.check_invariants();
    // When the source is deleted, the chunks stay, because the copy refers to them.
    world.unlink("from").unwrap();
    while world.namespace.exists(from) {
        world.apply(Command::Reap { inos: vec![from] }).unwrap();
    }
    assert_eq!(world.deleted(), []);
    world.namespace.check_invariants();
}

#[test]
fn copy_rejects_overlap_and_respects_limits() {
    let mut world = World::new();
    let from = world.file("from");
    let to = world.file("to");
    world.write_chunk(from, 0, large(1)).unwrap();
    assert_eq!(world.copy((from, 0), (from, 100), 101), Err(Status::InvalidArgument));
    assert_eq!(world.copy((from, 0), (from, 100), 100), Ok(100));
    assert_eq!(world.copy((from, 0), (to, limits::FILE_BYTES_MAX), 1), Err(Status::FileTooLarge));
    // The target's slot has too many extents. It must be compacted first, unless the copy
    // replaces all extents.
    world.fragment(to, 0, 100);
    assert_eq!(world.copy((from, 5000), (to, 50), 10), Err(Status::Busy));
    assert_eq!(world.copy((from, 200), (to, 0), SLOT - 200), Ok(SLOT - 200));
    assert_eq!(world.namespace.store.slot(to, 0).unwrap().extents().len(), 1);
    // Many extents into one slot: the copy stops when the slot is full and must be compacted.
    let scattered = world.file("scattered");
    for index in 0..380 {
        world.write(scattered, WriteAt::Offset(index * 260), b"x").unwrap();
        world.write(scattered, WriteAt::Offset(SLOT + index * 260), b"x").unwrap();
    }
    world.truncate(scattered, 2 * SLOT).unwrap();
    let squeezed = world.file("squeezed");
    assert_eq!(world.copy((scattered, 0), (squeezed, 0), 100_000), Ok(100_000));
    let done = world.copy((scattered, SLOT), (squeezed, 100_000), 100_000).unwrap();
    assert!(done > 0 && done < 100_000);
    assert_eq!(
        world.copy((scattered, SLOT + done), (squeezed, 100_000 + done), 100_000 - done),
        Err(Status::Busy)
    );
    world.namespace.check_invariants();
    // No space for more inline bytes: the client must copy them by reading and writing.
    let mut world =
        World::with_limits(SpaceLimits { inline_bytes_max: 100, ..SpaceLimits::default() });
    let from = world.file("from");
    let to = world.file("to");
    world.write_chunk(from, 0, claim(1, 1, &[1, 2])).unwrap();
    world.write(from, WriteAt::End, &[1; 60]).unwrap();
    assert_eq!(world.copy((from, 0), (to, 0), 1 << 40), Ok(1000));
    assert_eq!(world.copy((from, 1000), (to, 1000), 1 << 40), Err(Status::NotSupported));
    world.namespace.check_invariants();
}

#[test]
fn seek_finds_data_and_holes_in_large_sparse_files() {
    let mut world = World::new();
    let ino = world.file("a");
    world.truncate(ino, 1 << 40).unwrap();
    world.write(ino, WriteAt::Offset(1 << 39), b"x").unwrap();
    assert_eq!(world.seek(ino, 5, SeekTarget::Data), Ok(1 << 39));
    assert_eq!(world.seek(ino, 5, SeekTarget::Hole), Ok(5));
    assert_eq!(world.seek(ino, 1 << 39, SeekTarget::Hole), Ok((1 << 39) + 4096));
    assert_eq!(world.seek(ino, (1 << 39) + 4095, SeekTarget::Data), Ok((1 << 39) + 4095));
    assert_eq!(
        world.seek(ino, (1 << 39) + 4096, SeekTarget::Data),
        Err(Status::NoSuchDeviceAddress)
    );
    for what in [SeekTarget::Data, SeekTarget::Hole] {
        assert_eq!(world.seek(ino, 1 << 40, what), Err(Status::NoSuchDeviceAddress));
    }
    // After the last byte of every file there is an implicit hole.
    world.write(ino, WriteAt::Offset((1 << 40) - 1), b"y").unwrap();
    assert_eq!(world.seek(ino, (1 << 40) - 1, SeekTarget::Hole), Ok(1 << 40));
    // One query visits a bounded number of slots, and its reply says where to resume.
    let many = world.file("many");
    for group in 0..100 {
        let patch =
            |index: u64| chunk_patch(WriteAt::Offset((group * 50 + index) * SLOT), &large(1));
        world.patch(many, (0..50).map(patch).collect(), vec![large(1)]).unwrap();
    }
    match world
        .namespace
        .query(&Query::Seek { ino: many, offset: 0, what: SeekTarget::Hole })
        .unwrap()
    {
        QueryReply::Sought { offset, found: false } => {
            assert_eq!(world.seek(many, offset, SeekTarget::Hole), Ok(5000 * SLOT))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn compactable_slots_per_reply_are_bounded() {
    let mut world = World::new();
    let ino = world.file("a");
    let slots = limits::EXTENTS_ANSWER_MAX as u64 + 1;
    world.truncate(ino, slots * SLOT).unwrap();
    // Make the slot compactable by punching one-byte holes in preallocated space. Compaction would
    // merge the extents across holes this small.
    world.reserve(ino, 0, SLOT).unwrap();
    for hole in 1..=limits::COMPACTION_EXTENTS_MIN as u64 {
        world.allocate(ino, hole * 100_000, 1, AllocateMode::Punch).unwrap();
    }
    let slot = world.namespace.store.slot(ino, 0).unwrap().into_owned();
    (1..slots).for_each(|index| world.namespace.store.put_slot(ino, index, Some(slot.clone())));
    let range = ByteRange { offset: 0, length: u64::MAX };
    match world.namespace.query(&Query::Extents { ino, range, known_version: None }).unwrap() {
        QueryReply::Extents { truncated, compactable, .. } => {
            assert_eq!((truncated, compactable.len()), (true, limits::EXTENTS_ANSWER_MAX))
        }
        other => panic!("{other:?}"),
    }
}
