//! `Op::WriteIf`.

use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::types::ByteRange;
use dfs_proto::wire::check;
use dfs_proto::wire::conditional_write::{extents_digest, scattered_digest};
use dfs_proto::wire::namespace::{Query, QueryReply, WriteCondition, WriteIf};

use super::*;

/// Reads the whole layout, and builds a write of 100 bytes that depends on it.
fn write_if(world: &World, ino: InodeId, offset: u64) -> Op {
    let range = ByteRange { offset: 0, length: SLOT_BYTES };
    let found = world.namespace.query(&Query::Extents { ino, range, known_version: None });
    let Ok(QueryReply::Extents { extents, .. }) = found else { panic!("{found:?}") };
    let digest = extents_digest(&extents, ByteRange { offset, length: 100 });
    let patches = vec![inline_patch(WriteAt::Offset(offset), &[9; 100])];
    let condition = WriteCondition::Digest(digest);
    Op::WriteIf(WriteIf {
        condition,
        ino,
        patches,
        chunks: Vec::new(),
        kill_privileges: false,
        can_rewrite: false,
    })
}

#[test]
fn only_changes_in_the_range_conflict() {
    // The file has a chunk, a hole and inline data, of 1,000 bytes each.
    for start in [100, 950, 1100, 1950, 2100] {
        for changed in [start - 1, start, start + 99, start + 100] {
            for truncates in [false, true] {
                let mut world = World::new();
                let ino = world.file("a");
                world.write_chunk(ino, 0, claim(1, 1, &[1, 2])).unwrap();
                world.write(ino, WriteAt::Offset(2000), &[1; 1000]).unwrap();
                let op = write_if(&world, ino, start);
                let before = match truncates {
                    true => world.truncate(ino, changed).unwrap(),
                    false => world.write(ino, WriteAt::Offset(changed), &[2]).unwrap(),
                };
                let conflicts = changed < start + 100 && (truncates || changed >= start);
                let expected = conflicts.then_some(Status::Conflict);
                assert_eq!(world.op(op).err(), expected, "{start} {changed} {truncates}");
                assert_eq!(world.repeat().err(), expected, "a duplicate has the same result");
                assert_eq!(world.attributes(ino) == before, conflicts);
                world.namespace.check_invariants();
            }
        }
    }
}

#[test]
fn range_must_lie_within_a_slot() {
    let mut world = World::new();
    let ino = world.file("a");
    for (end, is_valid) in [(SLOT_BYTES - 1, true), (SLOT_BYTES, true), (SLOT_BYTES + 1, false)] {
        let op = write_if(&world, ino, end - 100);
        assert_eq!(check::op(&op).is_ok(), is_valid);
    }
}

#[test]
fn rewrite_conflicts_with_any_change_to_its_slot() {
    for (changed, truncates) in [(0, true), (999, true), (5000, false), (SLOT_BYTES, false)] {
        let mut world = World::new();
        let ino = world.file("a");
        world.write_chunk(ino, 0, claim(1, 1, &[1, 2])).unwrap();
        let condition = WriteCondition::Rewrite(world.namespace.file(ino).unwrap().layout);
        match truncates {
            true => world.truncate(ino, changed).unwrap(),
            false => world.write(ino, WriteAt::Offset(changed), &[2]).unwrap(),
        };
        let new = claim(2, 2, &[1, 2]);
        let source = Source::Chunk { hash: new.hash, offset: 0 };
        let patches = vec![Patch { at: WriteAt::Offset(0), length: 1000, source }];
        let chunks = vec![new.clone()];
        let write =
            WriteIf { ino, condition, patches, chunks, kill_privileges: false, can_rewrite: false };
        let expected = (changed < SLOT_BYTES).then_some(Status::Conflict);
        assert_eq!(world.op(Op::WriteIf(write)).err(), expected, "{changed}");
        // The holders delete the refused upload, so it must not be committed later.
        assert_eq!(world.write_chunk(ino, 0, new).err(), expected);
        world.namespace.check_invariants();
    }
}

#[test]
fn split_conflicts_only_with_changes_to_its_ranges() {
    for (changed, truncates) in [(0, true), (999, true), (999, false), (1000, false)] {
        let mut world = World::new();
        let ino = world.file("a");
        let old = claim(1, 1, &[1, 2]);
        world.write_chunk(ino, 0, old.clone()).unwrap();
        let found = world.namespace.chunk_extents(ino, &old.hash, 0).unwrap();
        assert_eq!((found.references, found.extents.len(), found.next_slot), (1, 1, None));
        let digest = extents_digest(&found.extents, ByteRange { offset: 0, length: 1000 });
        let condition = WriteCondition::Split(scattered_digest([digest].into_iter()));
        match truncates {
            true => world.truncate(ino, changed).unwrap(),
            false => world.write(ino, WriteAt::Offset(changed), &[2]).unwrap(),
        };
        let chunks = vec![claim(2, 2, &[1, 2])];
        let source = Source::Chunk { hash: chunks[0].hash, offset: 0 };
        let patches = vec![Patch { at: WriteAt::Offset(0), length: 1000, source }];
        let write =
            WriteIf { ino, condition, patches, chunks, kill_privileges: false, can_rewrite: false };
        let expected = (changed < 1000).then_some(Status::Conflict);
        assert_eq!(world.op(Op::WriteIf(write)).err(), expected, "{changed}");
        world.namespace.check_invariants();
    }
}
