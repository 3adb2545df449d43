//! Tests file data and attributes: truncation, timestamps, layouts (extent lists), and the
//! compaction of fragmented slots (1 MiB sections of a file).

use std::time::Duration;

use dfs_proto::posix::xattr::{ACCESS_ACL, XattrCondition, XattrName};

use super::*;

#[test]
fn truncate_is_atomic_and_frees_incrementally() {
    let mut world = World::new();
    let ino = world.file("a");
    let slots = 3000;
    let chunk = claim(1, 1, &[1, 2]);
    for base in (0..slots).step_by(60) {
        let patch = |index: u64| chunk_patch(WriteAt::Offset((base + index) * SLOT), &chunk);
        world.patch(ino, (0..60).map(patch).collect(), vec![chunk.clone()]).unwrap();
    }
    assert_eq!(world.attributes(ino).blocks, 8 * slots);
    assert_eq!(world.truncate(ino, 500).unwrap().blocks, 8);
    assert_eq!(world.truncate(ino, slots * SLOT).unwrap().size, slots * SLOT);
    world.write(ino, WriteAt::Offset(2000 * SLOT + 5), b"new").unwrap();
    let read = |world: &World, slot: u64| {
        let range = ByteRange { offset: slot * SLOT, length: SLOT };
        match world.namespace.query(&Query::Extents { ino, range, known_version: None }) {
            Ok(QueryReply::Extents { extents, .. }) => extents,
            other => panic!("{other:?}"),
        }
    };
    let mut trims = 0;
    while world.namespace.truncations_pending().count() > 0 {
        let hole = Extent { offset: 7 * SLOT, length: SLOT, source: Source::Hole };
        assert_eq!(read(&world, 7), [hole]);
        let source = Source::Inline(Bytes::from_static(b"new"));
        assert_eq!(read(&world, 2000)[1], Extent { offset: 2000 * SLOT + 5, length: 3, source });
        world.namespace.check_invariants();
        world.apply(Command::Trim { inos: vec![ino] }).unwrap();
        trims += 1;
    }
    assert_eq!(trims, 6, "3000 slots plus 3000 extents are freed at 1024 per command");
    assert_eq!(world.attributes(ino).blocks, 16);
    world.namespace.check_invariants();
}

#[test]
fn setattr_applies_changes_and_time_is_monotonic() {
    let mut world = World::new();
    let ino = world.file("a");
    let new_inode = world.attributes(ino);
    let old = Timestamp { seconds: -5, nanos: 999_999_999 };
    let set = SetAttributes {
        mode: Some(0o6755),
        mtime: Some(SetTime::At(old)),
        atime: Some(SetTime::Now),
        ..Default::default()
    };
    let changed = world.set_attributes(ino, set).unwrap();
    assert_eq!((changed.mode, changed.mtime), (0o6755, old));
    assert!(changed.ctime > new_inode.ctime && changed.atime == changed.ctime);
    let set = SetAttributes { uid: Some(3), kill_privileges: true, ..Default::default() };
    let changed = world.set_attributes(ino, set).unwrap();
    assert_eq!((changed.mode, changed.uid), (0o755, 3));
    let invalid = SetTime::At(Timestamp { seconds: 0, nanos: 1_000_000_000 });
    let set = SetAttributes { mtime: Some(invalid), ..Default::default() };
    assert_eq!(world.set_attributes(ino, set), Err(Status::InvalidArgument));
    let index = world.namespace.applied() + 1;
    let entry = LogEntry::empty();
    world.namespace.apply(index, &entry).unwrap();
    assert!(world.namespace.time() > Timestamp::default());
}

#[test]
fn size_is_limited_and_settable_only_on_files() {
    let mut world = World::new();
    let ino = world.file("a");
    let large = Err(Status::FileTooLarge);
    let largest = limits::FILE_BYTES_MAX;
    assert_eq!(world.truncate(ino, largest).unwrap().size, largest);
    assert_eq!(world.truncate(ino, largest + 1), large);
    assert_eq!(world.write(ino, WriteAt::Offset(largest), b"x"), large);
    assert_eq!(world.write(ino, WriteAt::Offset(u64::MAX), b"x"), large);
    assert_eq!(world.write(ino, WriteAt::End, b"x"), large);
    assert_eq!(world.truncate(ROOT, 0), Err(Status::IsDirectory));
}

#[test]
fn required_owner_is_enforced() {
    let mut world = World::new();
    let ino = world.file("a");
    let before = world.attributes(ino);
    let owner = before.uid;
    let name = XattrName::new(ACCESS_ACL).unwrap();
    let value = Bytes::from_static(&[2, 0, 0, 0]);
    let changes = |required_owner| {
        let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
        let name = name.clone();
        let value = value.clone();
        let condition = XattrCondition::default();
        [
            Op::SetAttributes { ino, set, required_owner },
            Op::RemoveXattr { ino, name: name.clone(), required_owner },
            Op::SetXattr { ino, name, value, condition, kill_setgid: false, required_owner },
        ]
    };
    for change in changes(Some(owner + 1)) {
        assert_eq!(world.op(change), Err(Status::NotPermitted));
    }
    assert_eq!(world.attributes(ino), before);
    for change in changes(Some(owner)).into_iter().chain(changes(None)) {
        assert!(matches!(world.op(change), Ok(OpReply::Attributes(_))));
    }
    let set = SetAttributes::default();
    let gone = Op::SetAttributes { ino: InodeId(999), set, required_owner: Some(owner) };
    assert_eq!(world.op(gone), Err(Status::Stale));
}

#[test]
fn setgid_requires_matching_group() {
    let mut world = World::new();
    let ino = world.file("a");
    let group = world.attributes(ino).gid;
    for (setgid_group, mode) in [(None, 0o2755), (Some(group), 0o2755), (Some(group + 1), 0o755)] {
        let set = SetAttributes { mode: Some(0o2755), setgid_group, ..SetAttributes::default() };
        assert_eq!(world.set_attributes(ino, set).unwrap().mode, mode);
    }
}

#[test]
fn holes_and_zeros_use_no_space() {
    let mut world = World::new();
    let ino = world.file("a");
    assert_eq!(world.write(ino, WriteAt::Offset(5 << 30), b"end").unwrap().blocks, 8);
    assert_eq!(world.write(ino, WriteAt::End, &[0; 5000]).unwrap().size, (5 << 30) + 5003);
    let (extents, _, _) = world.layout(ino);
    let lengths: Vec<u64> = extents.iter().map(|extent| extent.length).collect();
    assert_eq!(lengths, [5 << 30, 3, 5000]);
    assert_eq!(world.namespace.usage().inline_bytes, 3);
}

#[test]
fn unchanged_layout_is_not_resent() {
    let mut world = World::new();
    let ino = world.file("a");
    let query_layout = |world: &World, known_version| {
        let range = ByteRange { offset: 0, length: 1 };
        world.namespace.query(&Query::Extents { ino, range, known_version }).unwrap()
    };
    let QueryReply::Extents { version, .. } = query_layout(&world, None) else { panic!() };
    assert!(matches!(query_layout(&world, Some(version)), QueryReply::Unchanged { .. }));
    world.write(ino, WriteAt::End, b"x").unwrap();
    assert!(matches!(query_layout(&world, Some(version)), QueryReply::Extents { .. }));
}

#[test]
fn fragmented_slot_requires_compaction() {
    let mut world = World::new();
    let ino = world.file("a");
    let extents = world.fragment(ino, 0, 10);
    let before = world.attributes(ino);
    assert_eq!(world.write(ino, WriteAt::Offset(extents * 10), b"x"), Err(Status::Busy));
    assert_eq!(world.attributes(ino), before);
    let (slot, slot_version) = world.layout(ino).2[0];
    let bytes: Vec<u8> = (0..before.size).map(|at| if at % 10 == 0 { b'x' } else { 0 }).collect();
    let compact = |bytes: &[u8]| {
        let patches = vec![inline_patch(WriteAt::Offset(0), bytes)];
        Op::Compact { ino, slot, slot_version, patches, chunks: vec![] }
    };
    let too_short = compact(&bytes[..bytes.len() - 1]);
    assert_eq!(world.op(too_short), Err(Status::InvalidArgument), "the last byte would be lost");
    assert_eq!(world.op(compact(&bytes)), Ok(OpReply::Done));
    assert_eq!(world.op(compact(&bytes)), Err(Status::Conflict), "the slot has a new version");
    assert_eq!(world.layout(ino).0.len(), 1);
    world.namespace.check_invariants();
}

#[test]
fn batched_layouts_skip_large_files_and_flag_compaction() {
    let mut world = World::new();
    let [small, inline, large] = ["small", "inline", "large"].map(|text| world.file(text));
    world.write(small, WriteAt::Offset(0), &[b'x'; 100]).unwrap();
    world.write(inline, WriteAt::Offset(0), &[b'x'; 10_000]).unwrap();
    world.truncate(large, limits::SLOT_BYTES + 1).unwrap();
    let [medium, medium_inline] = ["medium", "medium inline"].map(|text| world.file(text));
    world.truncate(medium, limits::SLOT_BYTES).unwrap();
    for _ in 0..=limits::SMALL_FILE_BYTES_MAX / 10_000 {
        world.write(medium_inline, WriteAt::End, &[b'x'; 10_000]).unwrap();
    }
    let files = vec![small, inline, medium, medium_inline, large, InodeId(999)];
    let reply = world.namespace.query(&Query::Layouts { files }).unwrap();
    let QueryReply::Layouts(layouts) = reply else { panic!("{reply:?}") };
    let reported: Vec<_> =
        layouts.iter().map(|layout| (layout.ino, layout.is_compactable)).collect();
    assert_eq!(reported, [(small, false), (inline, true), (medium, false)]);
}

/// A layout query skips files with too much inline data. Their extents count only toward
/// `EXTENTS_SKIPPED_MAX`, which is reached after the fragmented file has been skipped 32 times.
#[test]
fn skipped_files_leave_room_for_other_layouts() {
    let mut world = World::new();
    let [small, fragmented] = ["small", "fragmented"].map(|text| world.file(text));
    // Each write adds a hole and an inline extent.
    for index in 1..=64 {
        world.write(fragmented, WriteAt::Offset(index * 8192), &[b'x'; 2048]).unwrap();
    }
    for (skipped, returned) in [(31, 1), (32, 1), (33, 0)] {
        let files = [vec![fragmented; skipped], vec![small]].concat();
        let reply = world.namespace.query(&Query::Layouts { files }).unwrap();
        let QueryReply::Layouts(layouts) = reply else { panic!("{reply:?}") };
        assert_eq!(layouts.len(), returned, "after {skipped} skipped files");
    }
}

/// If the cluster's clock is set back, a client sends future timestamps until it learns of the
/// change.
#[test]
fn future_client_timestamps_are_clamped() {
    let ahead = Timestamp { seconds: 3600, nanos: 0 };
    let chosen = Timestamp { seconds: 9999, nanos: 0 };
    let mut world = World::new();
    let parent = world.directory(ROOT, "own");
    world.op(Op::AcquireWrite { ino: parent }).unwrap();
    let ino = world.next_inode(SESSION);
    let create = Change::Create {
        ino,
        parent,
        name: name("file"),
        kind: NewKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
    };
    let set = SetAttributes {
        atime: Some(SetTime::At(chosen)),
        mtime: Some(SetTime::At(ahead)),
        ctime: Some(SetTime::At(ahead)),
        ..SetAttributes::default()
    };
    let steps = [create, Change::SetAttributes { ino, set }];
    let steps = steps.map(|change| JournalEntry { at: ahead, change }).into();
    let first = world.namespace.session(SESSION).unwrap().last_step + 1;
    let outcome = world.op(Op::Batch(Batch { first, steps, open_orphans: Vec::new() }));
    assert!(matches!(outcome, Ok(OpReply::Batch { refused: None, .. })), "{outcome:?}");
    let new_inode = world.attributes(ino);
    let time = world.namespace.time();
    assert_eq!((new_inode.atime, new_inode.mtime, new_inode.ctime), (chosen, time, time));
    let written_at = Some(ahead.after(Duration::from_secs(5)));
    let patches = vec![inline_patch(WriteAt::Offset(0), b"new")];
    let commit = WritebackCommit { written_at, ..commit_of(ino, patches, Vec::new()) };
    assert_eq!(world.commit(vec![commit]), [Ok(())]);
    assert_eq!(world.attributes(ino).mtime, world.namespace.time());
}
