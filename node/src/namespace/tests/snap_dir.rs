//! Tests the rules of the `.snap` directory.

use dfs_proto::posix::xattr::{ACCESS_ACL, XattrCondition, XattrFlags, XattrName};
use dfs_test_support::posix::acl_with_user;

use super::*;

fn open_snap_dir(world: &mut World, directory: InodeId) -> InodeId {
    world.op(Op::OpenSnapshots(directory)).unwrap().attributes().unwrap().ino
}

fn is_delegated(world: &mut World, ino: InodeId) -> bool {
    matches!(world.op(Op::AcquireWrite { ino }), Ok(OpReply::WriteDelegation { granted: true, .. }))
}

#[test]
fn unused_snap_dir_is_protected_but_dropped_for_a_delegation() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    world.directory(ROOT, "other");
    world.create(source, "file", NewKind::File).unwrap();
    let opened = world.op(Op::OpenSnapshots(source));
    let Ok(OpReply::Entry { attributes: Attributes { ino, .. }, .. }) = opened else { panic!() };
    for mode in [RenameMode::Replace, RenameMode::Exchange] {
        let replaced = world.rename((ROOT, "other"), (source, ".snap"), mode);
        assert_eq!(replaced, Err(Status::NotPermitted));
    }
    let moved = world.rename((source, "file"), (ino, "file"), RenameMode::Replace);
    assert_eq!(moved, Err(Status::NotPermitted));
    let granted = world.op(Op::AcquireWrite { ino });
    assert!(matches!(granted, Ok(OpReply::WriteDelegation { granted: false, .. })));
    let remove = Op::Rmdir { parent: source, name: name(".snap") };
    let acquire = Op::AcquireWrite { ino: source };
    let granted = world.op(acquire);
    assert!(matches!(granted, Ok(OpReply::WriteDelegation { granted: true, .. })));
    assert_eq!(world.namespace.child(source, &name(".snap")), None);
    world.namespace.check_invariants();
    world.op(Op::OpenSnapshots(source)).unwrap();
    assert_eq!(world.op(remove), Ok(OpReply::Done));
    world.namespace.check_invariants();
    assert_eq!(world.op(Op::Rmdir { parent: ROOT, name: name("source") }), Err(Status::NotEmpty));
}

#[test]
fn only_snapshots_can_be_moved_into_snap_dir() {
    let mut world = World::new();
    let [source, other] = ["source", "other"].map(|name| world.directory(ROOT, name));
    let [first, second] = [source, other].map(|ino| open_snap_dir(&mut world, ino));
    world.fork(source, first, "s").unwrap();
    for (from, to, mode) in [
        ((ROOT, "other"), (first, "new"), RenameMode::NoReplace),
        ((ROOT, "other"), (first, "s"), RenameMode::Replace),
        ((ROOT, "other"), (first, "s"), RenameMode::Exchange),
        ((first, "s"), (ROOT, "other"), RenameMode::Exchange),
        ((ROOT, "other"), (source, ".snap"), RenameMode::Exchange),
    ] {
        assert_eq!(world.rename(from, to, mode), Err(Status::NotPermitted), "{from:?} {to:?}");
    }
    world.rename((first, "s"), (first, "t"), RenameMode::Replace).unwrap();
    world.rename((first, "t"), (second, "t"), RenameMode::Replace).unwrap();
}

#[test]
fn snap_dir_outlives_its_last_snapshot() {
    let mut world = World::new();
    let [used, unused] = ["used", "unused"].map(|name| world.directory(ROOT, name));
    let [snap_dir, _] = [used, unused].map(|ino| open_snap_dir(&mut world, ino));
    world.fork(used, snap_dir, "s").unwrap();
    world.remove_tree(snap_dir, "s").unwrap();
    assert!(is_delegated(&mut world, unused) && !is_delegated(&mut world, used));
    assert_eq!([used, unused].map(|ino| world.namespace.snap_dir(ino)), [Some(snap_dir), None]);
    world.op(Op::Rmdir { parent: used, name: name(".snap") }).unwrap();
    assert!(is_delegated(&mut world, used));
}

#[test]
fn inodes_are_flagged_until_promotion() {
    let mut world = World::new();
    let source = world.directory(ROOT, "source");
    let below = world.directory(source, "below");
    world.create(below, "file", NewKind::File).unwrap();
    let snap_dir = open_snap_dir(&mut world, source);
    let root = world.fork(source, snap_dir, "s").unwrap();
    let below = world.namespace.child(root, &name("below")).unwrap();
    let file = world.namespace.child(below, &name("file")).unwrap();
    let flags = |world: &World| {
        [snap_dir, root, below, file]
            .map(|ino| world.attributes(ino).xattrs.has(XattrFlags::IN_SNAPSHOT))
    };
    assert_eq!(flags(&world), [false, true, true, true]);
    world.rename((snap_dir, "s"), (ROOT, "promoted"), RenameMode::Replace).unwrap();
    assert_eq!(flags(&world), [false; 4]);
}

#[test]
fn snap_dir_follows_the_acl_without_granting_writes() {
    let mut world = World::new();
    let ino = world.directory(ROOT, "source");
    let name = XattrName::new(ACCESS_ACL).unwrap();
    let grant = |user| Op::SetXattr {
        ino,
        name: name.clone(),
        value: acl_with_user(7, user, 7, 0, 7, 0).into(),
        condition: XattrCondition::default(),
        kill_setgid: false,
        required_owner: None,
    };
    world.op(grant(11)).unwrap();
    let snap_dir = open_snap_dir(&mut world, ino);
    let acl = |world: &World| world.namespace.store.xattr(snap_dir, ACCESS_ACL).map(<[u8]>::to_vec);
    assert_eq!(acl(&world), Some(acl_with_user(7, 11, 7, 0, 5, 0)));
    world.op(grant(12)).unwrap();
    assert_eq!(acl(&world), Some(acl_with_user(7, 12, 7, 0, 5, 0)));
    world.set_attributes(ino, SetAttributes { mode: Some(0o510), ..Default::default() }).unwrap();
    assert_eq!(acl(&world), Some(acl_with_user(7, 12, 7, 0, 1, 0)));
    world.op(Op::RemoveXattr { ino, name, required_owner: None }).unwrap();
    assert_eq!(acl(&world), None);
}
