//! Tests the compact ("packed") representation of files, and the memory that nodes charge for it.

use super::*;

const FILES: u64 = 100;

/// Creates a directory of 100-byte files.
fn small_files(world: &mut World) -> InodeId {
    let source = world.directory(ROOT, "source");
    for number in 0..FILES {
        let file = world.create(source, &format!("file-{number}"), NewKind::File).unwrap().ino;
        world.write(file, WriteAt::Offset(0), &[number as u8; 100]).unwrap();
    }
    source
}

fn assert_same_files(world: &World, source: InodeId, fork: InodeId) {
    let files = |directory| {
        let names = world.namespace.store.entries_after(directory, b"");
        let file = |ino| {
            let attributes = Attributes { ino: InodeId(0), ..world.attributes(ino) };
            (attributes, world.layout(ino).0)
        };
        names.map(|dirent| (dirent.name.clone(), file(dirent.entry.ino))).collect::<Vec<_>>()
    };
    assert_eq!(files(fork), files(source));
    world.namespace.check_invariants();
}

#[test]
fn packed_files_are_charged_little_memory() {
    let mut world = World::new();
    let empty = world.namespace.usage().namespace_bytes;
    let per_file = |world: &World| (world.namespace.usage().namespace_bytes - empty) / FILES - 100;

    let source = small_files(&mut world);
    let ordinary = per_file(&world);
    assert!(ordinary <= 300, "{ordinary}");

    world.fork(source, ROOT, "copy").unwrap();
    world.remove_tree(ROOT, "source").unwrap();
    world.reap_all();
    assert!(per_file(&world) <= ordinary, "{}", per_file(&world));
    world.namespace.check_invariants();
}

#[test]
fn file_is_unpacked_and_packed_again_as_its_fields_change() {
    let mut world = World::new();
    let file = world.file("file");
    world.op(Op::Link { ino: file, parent: ROOT, name: name("link") }).unwrap();
    let mut discount_at = |seconds| {
        let mtime = Timestamp { seconds, nanos: 7 };
        let set = SetAttributes { mtime: Some(SetTime::At(mtime)), ..Default::default() };
        world.set_attributes(file, set).unwrap();
        assert_eq!(world.attributes(file).mtime, mtime);
        world.namespace.check_invariants();
        world.namespace.store.discount()
    };
    let [packed, before_1970, packed_again] = [1, -1, 2].map(&mut discount_at);
    assert!(before_1970 < packed && packed_again == packed);
}

#[test]
fn defragmenting_changes_nothing() {
    let mut world = World::new();
    let source = small_files(&mut world);
    let fork = world.fork(source, ROOT, "copy").unwrap();
    let records = |world: &World| world.namespace.store.records().collect::<Vec<_>>();
    let before = records(&world);
    while world.namespace.defragment(crate::dense_map::Pass::default().next()) {}
    assert_eq!(records(&world), before);
    assert_same_files(&world, source, fork);
}

#[test]
fn fork_resumes_across_level_change() {
    let mut world = World::at_oldest_level();
    let source = small_files(&mut world);
    let fork = Op::Fork(Fork::new(source, (ROOT, name("copy")), None));
    assert_eq!(world.op_once(fork), Err(Status::Unfinished));
    world.raise_level();
    let fork = world.fork(source, ROOT, "copy").unwrap();
    assert_same_files(&world, source, fork);
    world.remove_tree(ROOT, "source").unwrap();
    world.remove_tree(ROOT, "copy").unwrap();
    world.reap_all();
    assert_eq!(world.namespace.usage().inodes, 1);
}

#[test]
fn unpackable_files_are_forked_intact() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    for seconds in [-1, 0, u32::MAX.into(), 1 << 32] {
        let file = world.create(source, &format!("at {seconds}"), NewKind::File).unwrap().ino;
        let mtime = Some(SetTime::At(Timestamp { seconds, nanos: 999_999_999 }));
        world.set_attributes(file, SetAttributes { mtime, ..Default::default() }).unwrap();
    }
    for offsets in [&[0][..], &[1], &[0, 9], &[SLOT], &[0, SLOT], &[1 << 32]] {
        let file = world.create(source, &format!("{offsets:?}"), NewKind::File).unwrap().ino;
        for offset in offsets {
            world.write(file, WriteAt::Offset(*offset), b"abc").unwrap();
        }
    }
    let often = world.create(source, "often", NewKind::File).unwrap().ino;
    world.namespace.store.change_inode(often, |inode| {
        inode.version += 1 << 16;
        inode.file_mut().unwrap().layout += 1 << 16;
    });
    world.write(often, WriteAt::Offset(0), b"abc").unwrap();
    let fork = world.fork(source, ROOT, "copy").unwrap();
    assert_same_files(&world, source, fork);
}
