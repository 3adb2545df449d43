//! Tests the allocation of inode numbers to sessions that create files locally. A session gets
//! small *blocks* of numbers or, if it asks for none, a *range* of 2^32 numbers.

use super::*;
use crate::namespace::ops::inode_allocator::SessionInodeNumbers;

/// A cluster in which sessions take blocks of numbers.
fn world_with_blocks() -> World {
    let mut world = World::new();
    world.open(OTHER);
    world
}

/// Requests inode numbers. Returns the block and the session's last used number.
fn request_numbers(world: &mut World, session: SessionId, numbers: u32) -> (InodeBlock, InodeId) {
    match world.op_of(session, Op::SetReservation { bytes: 0, numbers }) {
        Ok(OpReply::Reserved { last_inode, block, .. }) => (block, last_inode),
        other => panic!("{other:?}"),
    }
}

/// Creates a file with this inode number through the journal of `OTHER`.
fn create_journaled(world: &mut World, directory: InodeId, ino: u64) -> Result<(), Status> {
    let step = world.namespace.session(OTHER).unwrap().last_step + 1;
    let change = Change::Create {
        ino: InodeId(ino),
        parent: directory,
        name: name(&format!("file-{ino}")),
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    let steps = vec![JournalEntry { at: Timestamp::default(), change }];
    match world.op_of(OTHER, Op::Batch(Batch { first: step, steps, open_orphans: Vec::new() })) {
        Ok(OpReply::Batch { refused, .. }) => refused.map_or(Ok(()), Err),
        other => panic!("{other:?}"),
    }
}

#[test]
fn sessions_get_exclusive_blocks_of_small_numbers() {
    let mut world = world_with_blocks();
    let directory = world.directory(ROOT, "own");
    world.op_of(OTHER, Op::AcquireWrite { ino: directory }).unwrap();
    let range = world.namespace.header.last_range;
    assert_eq!(
        create_journaled(&mut world, directory, directory.0 + 1),
        Err(Status::InvalidArgument)
    );
    let (first, last) = request_numbers(&mut world, OTHER, 10);
    assert_eq!((first.after, first.last, last), (directory, InodeId(directory.0 + 10), InodeId(0)));
    let by_cluster = world.file("by the cluster");
    assert_eq!(by_cluster.0, first.last.0 + 1);
    let (second, _) = request_numbers(&mut world, OTHER, 10);
    assert_eq!(second.after, by_cluster);
    for (ino, result) in [
        (first.after.0 + 2, Ok(())),
        (first.after.0 + 1, Err(Status::InvalidArgument)), // Below the last used number.
        (by_cluster.0, Err(Status::InvalidArgument)),
        (second.last.0, Ok(())),
        (second.last.0 + 1, Err(Status::InvalidArgument)),
    ] {
        assert_eq!(create_journaled(&mut world, directory, ino), result, "{ino}");
    }
    assert_eq!(world.namespace.header.last_range, range, "no range was taken");
    world.namespace.check_invariants();
}

#[test]
fn legacy_client_gets_range_with_reservation() {
    let mut world = world_with_blocks();
    assert_eq!(world.namespace.session(OTHER).unwrap().last_inode, InodeId(0));
    let (block, last) = request_numbers(&mut world, OTHER, 0);
    assert_eq!((block, last.0 as u32), (InodeBlock::default(), 0));
    assert!(last.0 >> 32 > 0);
    assert_eq!(request_numbers(&mut world, OTHER, 0), (block, last));
}

#[test]
fn session_switches_from_range_to_blocks() {
    let mut world = World::new();
    let (_, range) = request_numbers(&mut world, SESSION, 0);
    assert!(range.0 >> 32 > 0);
    let (block, last) = request_numbers(&mut world, SESSION, 10);
    assert_eq!((block.last.0 - block.after.0, last), (10, InodeId(0)));
    let session = world.namespace.session(SESSION).unwrap();
    let numbers = SessionInodeNumbers { last: session.last_inode, blocks: session.blocks.clone() };
    assert!(numbers.may_choose(block.last) && !numbers.may_choose(InodeId(range.0 + 1)));
    assert_eq!(request_numbers(&mut world, SESSION, 0).0, InodeBlock::default());
    world.namespace.check_invariants();
}

#[test]
fn high_water_marks_identify_new_inodes_in_blocks() {
    let mut world = world_with_blocks();
    let directory = world.directory(ROOT, "own");
    world.op_of(OTHER, Op::AcquireWrite { ino: directory }).unwrap();
    let (block, _) = request_numbers(&mut world, OTHER, 10);
    create_journaled(&mut world, directory, block.after.0 + 3).unwrap();
    let last = world.namespace.last_inodes();
    let new = world.file("new");
    for (ino, is_new) in [(new, true), (directory, false)] {
        assert_eq!(last.precede(ino), is_new);
    }
    for number in 1..=10 {
        assert_eq!(last.precede(InodeId(block.after.0 + number)), number > 3, "{number}");
    }
}

/// Tests the limit `inode_allocator::BLOCKS_MAX`.
#[test]
fn blocks_per_session_are_limited() {
    let mut world = world_with_blocks();
    let directory = world.directory(ROOT, "own");
    world.op_of(OTHER, Op::AcquireWrite { ino: directory }).unwrap();
    let blocks = [(); 9].map(|()| request_numbers(&mut world, OTHER, 10).0);
    assert_eq!(blocks.iter().position(|block| *block == InodeBlock::default()), Some(8));
    create_journaled(&mut world, directory, blocks[0].last.0).unwrap();
    assert_eq!(request_numbers(&mut world, OTHER, 10).0.after, blocks[7].last);
}

#[test]
fn high_water_marks_identify_new_inodes_in_ranges() {
    let mut world = World::new();
    let old = world.file("old");
    world.open(OTHER);
    [SESSION, OTHER].into_iter().for_each(|id| _ = request_numbers(&mut world, id, 0));
    let of_ended = world.next_inode(OTHER);
    world.apply(Command::EndSession { session: OTHER }).unwrap();
    let last = world.namespace.last_inodes();
    let new = world.file("new");
    let later = SessionId(9);
    world.open(later);
    request_numbers(&mut world, later, 0);
    for ino in [new, world.next_inode(SESSION), world.next_inode(later)] {
        assert!(last.precede(ino), "{ino:?}");
    }
    assert!(!last.precede(old) && !last.precede(of_ended));
}
