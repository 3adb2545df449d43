//! Tests the updates of access times, and the list of them that clients get.

use dfs_proto::wire::access_times::MARKED_FILES_MAX;
use dfs_proto::wire::saves::SavesState;

use super::*;

const OLD: Timestamp = Timestamp { seconds: -200_000, nanos: 0 };

fn set_atime(world: &mut World, ino: InodeId, time: Timestamp) {
    let set = SetAttributes { atime: Some(SetTime::At(time)), ..SetAttributes::default() };
    world.set_attributes(ino, set).unwrap();
}

#[test]
fn a_read_changes_nothing_that_forks_or_saves_notice() {
    let mut world = World::new();
    let top = world.directory(ROOT, "top");
    let ino = world.create(top, "file", NewKind::File).unwrap().ino;
    set_atime(&mut world, ino, OLD);
    let copies = [world.fork(top, ROOT, "fork").unwrap(), world.take_snapshot(top, "first")];
    let [forked, snapped] = copies.map(|copy| world.at(copy, "file"));
    let saves =
        SavesState { version: 1, savers: [member(1, 1).address].into(), ..Default::default() };
    world.apply(Command::SetSaves(saves)).unwrap();
    let state = |World { namespace, .. }: &World| {
        (namespace.usage().inodes, namespace.last_change(), namespace.origin(top))
    };
    let (before, file) = (state(&world), world.attributes(ino));

    let reads = [ino, forked, snapped, top, InodeId(1 << 40)].map(|ino| (ino, OLD));
    world.op(Op::MarkRead(reads.into())).unwrap();
    assert_eq!(world.attributes(ino), Attributes { atime: world.namespace.time(), ..file });
    assert_eq!([forked, snapped].map(|ino| world.attributes(ino).atime), [OLD; 2]);
    assert_eq!(state(&world), before);
    let batches = world.namespace.access_updates(0).unwrap().batches.unwrap();
    assert_eq!(Vec::from_iter(batches.into_iter().flat_map(|batch| batch.files)), [ino]);

    world.create(top, "other", NewKind::File).unwrap();
    let second = world.take_snapshot(top, "second");
    let frozen = |ino| world.namespace.store.shared(ino).unwrap().frozen;
    assert_eq!(frozen(world.at(second, "file")), frozen(snapped));
}

/// Exceeds `access_updates::KEPT_BYTES_MAX` and `access_times::SENT_BYTES_MAX`.
#[test]
fn too_many_updates_are_announced_without_a_list() {
    let mut world = World::new();
    let reads = Vec::from_iter((0..MARKED_FILES_MAX).map(|n| (world.file(&n.to_string()), OLD)));
    // This copy is changed without log entries, which `World` would notice.
    let mut namespace = Namespace::new(world.namespace.limits());
    world.log.iter().for_each(|(index, entry)| _ = namespace.apply(*index, entry));
    for day in 1..=260 {
        namespace.header.applied += 1;
        namespace.mark_read(&reads, Timestamp { seconds: day * 100_000, nanos: 0 });
    }
    let last = namespace.applied();
    let listed = |namespace: &Namespace, behind: u64| {
        namespace.access_updates(last - behind).unwrap().batches.map(|batches| batches.len())
    };
    assert_eq!(namespace.access_updates(last), None);
    assert_eq!([250, 260].map(|behind| listed(&namespace, behind)), [Some(250), None]);
    (100..200).for_each(|id| _ = namespace.open_session(SessionId(id), true).unwrap());
    assert_eq!([100, 250].map(|behind| listed(&namespace, behind)), [Some(100), None]);
}
