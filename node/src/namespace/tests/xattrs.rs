//! Tests extended attributes, ACLs and file capabilities.

use dfs_proto::posix::xattr::{XattrCondition, XattrFlags, XattrName};

use super::*;

/// Encodes an ACL from `(tag, permissions, id)` entries.
fn bytes_for_test(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let entries = entries.iter().flat_map(|(tag, permissions, id)| {
        [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
    });
    2u32.to_le_bytes().into_iter().chain(entries).collect()
}

fn xattr_name(text: &str) -> XattrName {
    XattrName::new(text).unwrap()
}

fn set_if(
    world: &mut World,
    ino: InodeId,
    name: &str,
    value: &[u8],
    condition: XattrCondition,
) -> Result<Attributes, Status> {
    let value = Bytes::copy_from_slice(value);
    let name = xattr_name(name);
    match world.op(Op::SetXattr {
        ino,
        name,
        value,
        condition,
        kill_setgid: false,
        required_owner: None,
    })? {
        OpReply::Attributes(attributes) => Ok(attributes),
        other => panic!("{other:?}"),
    }
}

fn set(world: &mut World, ino: InodeId, name: &str, value: &[u8]) -> Result<Attributes, Status> {
    set_if(world, ino, name, value, XattrCondition::default())
}

fn remove(world: &mut World, ino: InodeId, name: &str) -> Result<OpReply, Status> {
    world.op(Op::RemoveXattr { ino, name: xattr_name(name), required_owner: None })
}

fn value(world: &World, ino: InodeId, name: &str) -> Result<Vec<u8>, Status> {
    match world.namespace.query(&Query::Xattr { ino, name: xattr_name(name) })? {
        QueryReply::Xattr(value) => Ok(value.to_vec()),
        other => panic!("{other:?}"),
    }
}

fn list(world: &World, ino: InodeId) -> Vec<String> {
    let QueryReply::Xattrs(names) = world.namespace.query(&Query::Xattrs { ino }).unwrap() else {
        panic!()
    };
    let names = String::from_utf8(names.to_vec()).unwrap();
    names.split_terminator('\0').map(str::to_string).collect()
}

#[test]
fn set_honors_create_and_replace_flags() {
    let mut world = World::new();
    let ino = world.file("a");
    let before = world.attributes(ino);
    let after = set(&mut world, ino, "user.b", b"1").unwrap();
    assert!(
        after.ctime > before.ctime && after.mtime == before.mtime && after.version > before.version
    );
    assert!(after.data_version == before.data_version && after.xattrs == XattrFlags::ANY);
    let (create, replace) = (
        XattrCondition { create: true, replace: false },
        XattrCondition { create: false, replace: true },
    );
    let both = XattrCondition { create: true, replace: true };
    assert_eq!(set_if(&mut world, ino, "user.b", b"2", create), Err(Status::Exists));
    assert_eq!(set_if(&mut world, ino, "user.c", b"2", replace), Err(Status::NoData));
    assert_eq!(set_if(&mut world, ino, "user.b", b"2", both), Err(Status::Exists));
    assert_eq!(set_if(&mut world, ino, "user.c", b"2", both), Err(Status::NoData));
    assert_eq!(value(&world, ino, "user.b"), Ok(b"1".to_vec()));
    set_if(&mut world, ino, "user.b", b"22", replace).unwrap();
    set_if(&mut world, ino, "trusted.a", b"", create).unwrap();
    assert_eq!(value(&world, ino, "user.b"), Ok(b"22".to_vec()));
    assert_eq!(value(&world, ino, "trusted.a"), Ok(Vec::new()));
    assert_eq!(list(&world, ino), ["trusted.a", "user.b"]);
    assert_eq!(remove(&mut world, ino, "user.c"), Err(Status::NoData));
    remove(&mut world, ino, "user.b").unwrap();
    remove(&mut world, ino, "trusted.a").unwrap();
    assert_eq!(value(&world, ino, "user.b"), Err(Status::NoData));
    assert!(list(&world, ino).is_empty() && world.attributes(ino).xattrs == XattrFlags::default());
    assert_eq!(set(&mut world, ino, "other.a", b""), Err(Status::NotSupported));
    assert_eq!(value(&world, ino, "system.other"), Err(Status::NotSupported));
    assert_eq!(set(&mut world, InodeId(999), "user.a", b""), Err(Status::Stale));
    world.namespace.check_invariants();
}

#[test]
fn only_files_and_directories_have_user_attributes() {
    let mut world = World::new();
    let link = world
        .create_with(ROOT, "l", NewKind::Symlink { target: b"a".to_vec() }, 0o777, 0)
        .unwrap()
        .ino;
    let fifo = world.create_with(ROOT, "f", NewKind::Fifo, 0o644, 0).unwrap().ino;
    for ino in [link, fifo] {
        assert_eq!(set(&mut world, ino, "user.a", b"1"), Err(Status::NotPermitted));
        assert_eq!(remove(&mut world, ino, "user.a"), Err(Status::NotPermitted));
        assert_eq!(value(&world, ino, "user.a"), Err(Status::NoData));
        set(&mut world, ino, "trusted.a", b"1").unwrap();
        set(&mut world, ino, "security.a", b"1").unwrap();
    }
    set(&mut world, ROOT, "user.a", b"1").unwrap();
    assert_eq!(
        set(&mut world, link, "system.posix_acl_access", &minimal_acl(6, 6, 6)),
        Err(Status::NotSupported)
    );
}

#[test]
fn xattrs_per_inode_are_limited() {
    let mut world = World::new();
    let ino = world.file("a");
    let usage = world.namespace.usage();
    assert_eq!(
        set(&mut world, ino, "user.a", &vec![0; limits::XATTR_VALUE_BYTES_MAX + 1]),
        Err(Status::TooLong)
    );
    let largest = vec![7; limits::XATTR_VALUE_BYTES_MAX];
    // The names take space too, so one fewer value fits.
    let fit = limits::XATTR_INODE_BYTES_MAX / limits::XATTR_VALUE_BYTES_MAX - 1;
    (0..fit)
        .for_each(|index| _ = set(&mut world, ino, &format!("user.{index}"), &largest).unwrap());
    assert_eq!(set(&mut world, ino, "user.more", &largest), Err(Status::TooManyAttributes));
    // A value that replaces another one needs space only for the difference.
    set(&mut world, ino, "user.0", &largest).unwrap();
    assert!(world.namespace.usage().namespace_bytes > usage.namespace_bytes + 900_000);
    let many = world.file("b");
    // The number of attributes is limited by how many names listxattr(2) can return.
    let fit = limits::XATTR_LIST_BYTES_MAX / "user.0000\0".len();
    (0..fit).for_each(|index| _ = set(&mut world, many, &format!("user.{index:04}"), b"").unwrap());
    assert_eq!(set(&mut world, many, "user.more", b""), Err(Status::TooManyAttributes));
    set(&mut world, many, "user.0000", b"2").unwrap();
    assert_eq!(list(&world, many).len(), fit);
    remove(&mut world, many, "user.0000").unwrap();
    set(&mut world, many, "user.more", b"").unwrap();
    let long = world.file("c");
    let name = |index: usize| format!("user.{index:0250}");
    let fit = limits::XATTR_LIST_BYTES_MAX / 256;
    (0..fit).for_each(|index| _ = set(&mut world, long, &name(index), b"").unwrap());
    assert_eq!(set(&mut world, long, &name(fit), b""), Err(Status::TooManyAttributes));
    let QueryReply::Xattrs(names) = world.namespace.query(&Query::Xattrs { ino: long }).unwrap()
    else {
        panic!()
    };
    assert_eq!(names.len(), limits::XATTR_LIST_BYTES_MAX);
    world.namespace.check_invariants();
}

#[test]
fn xattrs_are_freed_incrementally() {
    let mut world = World::new();
    let usage = world.namespace.usage();
    for text in ["a", "b", "c"] {
        let ino = world.file(text);
        world.write(ino, WriteAt::End, b"content").unwrap();
        (0..700)
            .for_each(|index| _ = set(&mut world, ino, &format!("user.{index}"), b"v").unwrap());
        world.op(Op::Unlink { parent: ROOT, name: Name::new(text).unwrap() }).unwrap();
    }
    let orphans: Vec<InodeId> = world.namespace.orphans().collect();
    let mut commands = 0;
    while world.namespace.orphans().next().is_some() {
        world.apply(Command::Reap { inos: orphans.clone() }).unwrap();
        world.namespace.check_invariants();
        commands += 1;
    }
    assert!(commands >= 3, "freeing 2100 attributes must take several commands");
    let left = world.namespace.usage();
    assert_eq!(left.inodes, usage.inodes);
    // Only the reply cache may have grown.
    assert!(left.namespace_bytes < usage.namespace_bytes + 10_000);
}

#[test]
fn metadata_limit_blocks_only_xattr_growth() {
    let mut world = World::new();
    let ino = world.file("a");
    set(&mut world, ino, "user.a", b"1").unwrap();
    let limits = SpaceLimits { namespace_bytes_max: 100, inline_bytes_max: 100 };
    world.apply(Command::SetLimits(limits)).unwrap();
    assert_eq!(set(&mut world, ino, "user.b", b"1"), Err(Status::NoSpace));
    assert_eq!(set(&mut world, ino, "user.a", b"22"), Err(Status::NoSpace));
    set(&mut world, ino, "user.a", b"2").unwrap();
    remove(&mut world, ino, "user.a").unwrap();
}

/// An ACL that is equivalent to the permission bits of a mode.
fn minimal_acl(owner: u16, group: u16, other: u16) -> Vec<u8> {
    bytes_for_test(&[(1, owner, u32::MAX), (4, group, u32::MAX), (32, other, u32::MAX)])
}

/// An ACL with an entry for user 1000, and so with a mask.
fn acl_with_user(owner: u16, user: u16, group: u16, mask: u16, other: u16) -> Vec<u8> {
    let none = u32::MAX;
    bytes_for_test(&[
        (1, owner, none),
        (2, user, 1000),
        (4, group, none),
        (16, mask, none),
        (32, other, none),
    ])
}

fn chmod(world: &mut World, ino: InodeId, mode: u16) {
    let set = SetAttributes { mode: Some(mode), ..SetAttributes::default() };
    world.set_attributes(ino, set).unwrap();
}

#[test]
fn access_acl_and_mode_stay_in_sync() {
    let mut world = World::new();
    let ino = world.file("a");
    let name = "system.posix_acl_access";
    let changed = set(&mut world, ino, name, &minimal_acl(7, 5, 1)).unwrap();
    assert_eq!((changed.mode, changed.xattrs), (0o751, XattrFlags::default()));
    assert_eq!(value(&world, ino, name), Err(Status::NoData));
    let changed = set(&mut world, ino, name, &acl_with_user(6, 7, 4, 5, 0)).unwrap();
    assert_eq!(changed.mode, 0o650);
    assert!(changed.xattrs.has(XattrFlags::ACCESS_ACL));
    chmod(&mut world, ino, 0o1421);
    assert_eq!(value(&world, ino, name), Ok(acl_with_user(4, 7, 4, 2, 1)));
    assert_eq!(list(&world, ino), [name]);
    remove(&mut world, ino, name).unwrap();
    assert_eq!(world.attributes(ino).mode, 0o1421);
    remove(&mut world, ino, name).unwrap();
    set(&mut world, ino, name, &acl_with_user(6, 7, 4, 5, 0)).unwrap();
    set(&mut world, ino, name, &bytes_for_test(&[])).unwrap();
    assert_eq!(
        (world.attributes(ino).mode, value(&world, ino, name)),
        (0o1650, Err(Status::NoData))
    );
    assert_eq!(set(&mut world, ino, name, b"x"), Err(Status::InvalidArgument));
    world.namespace.check_invariants();
}

#[test]
fn access_acl_clears_setgid_if_requested() {
    let mut world = World::new();
    let ino = world.file("a");
    for (kill_setgid, mode) in [(false, 0o2654), (true, 0o654)] {
        chmod(&mut world, ino, 0o2755);
        let name = xattr_name("system.posix_acl_access");
        let condition = XattrCondition::default();
        let value = Bytes::from(acl_with_user(6, 7, 4, 5, 4));
        world
            .op(Op::SetXattr { ino, name, value, condition, kill_setgid, required_owner: None })
            .unwrap();
        assert_eq!(world.attributes(ino).mode, mode);
    }
}

#[test]
fn default_acl_overrides_umask() {
    let mut world = World::new();
    assert_eq!(world.create_with(ROOT, "masked", NewKind::File, 0o666, 0o027).unwrap().mode, 0o640);
    let directory = world.create_with(ROOT, "d", NewKind::Directory, 0o2777, 0o022).unwrap();
    assert_eq!(directory.mode, 0o2755);
    let access = "system.posix_acl_access";
    let default = "system.posix_acl_default";
    let parent = directory.ino;
    set(&mut world, parent, default, &acl_with_user(7, 7, 5, 7, 5)).unwrap();
    assert_eq!(world.attributes(parent).mode, 0o2755);
    let new_inode = world.create_with(parent, "f", NewKind::File, 0o666, 0o077).unwrap();
    assert_eq!((new_inode.mode, new_inode.xattrs), (0o664, XattrFlags::of_name(access.as_bytes())));
    assert_eq!(value(&world, new_inode.ino, access), Ok(acl_with_user(6, 7, 5, 6, 4)));
    assert_eq!(value(&world, new_inode.ino, default), Err(Status::NoData));
    let new_inode = world.create_with(parent, "e", NewKind::Directory, 0o777, 0o077).unwrap();
    assert_eq!(new_inode.mode, 0o2775);
    assert_eq!(value(&world, new_inode.ino, default), Ok(acl_with_user(7, 7, 5, 7, 5)));
    assert_eq!(value(&world, new_inode.ino, access), Ok(acl_with_user(7, 7, 5, 7, 5)));
    let new_inode = world
        .create_with(parent, "l", NewKind::Symlink { target: b"f".to_vec() }, 0o777, 0o077)
        .unwrap();
    assert_eq!((new_inode.mode, new_inode.xattrs), (0o777, XattrFlags::default()));
    set(&mut world, parent, default, &minimal_acl(7, 5, 0)).unwrap();
    let new_inode = world.create_with(parent, "g", NewKind::Fifo, 0o666, 0o077).unwrap();
    assert_eq!((new_inode.mode, new_inode.xattrs), (0o640, XattrFlags::default()));
    assert_eq!(
        set(&mut world, new_inode.ino, default, &minimal_acl(7, 5, 0)),
        Err(Status::AccessDenied)
    );
    world.namespace.check_invariants();
}

#[test]
fn data_change_drops_capabilities() {
    let mut world = World::new();
    let ino = world.file("a");
    let name = "security.capability";
    let set_again = |world: &mut World| {
        assert!(set(world, ino, name, b"caps").unwrap().xattrs.has(XattrFlags::CAPABILITY))
    };
    set_again(&mut world);
    world.write(ino, WriteAt::End, b"x").unwrap();
    assert_eq!(
        (value(&world, ino, name), world.attributes(ino).xattrs),
        (Err(Status::NoData), XattrFlags::default())
    );
    let size = SetAttributes { size: Some(0), ..SetAttributes::default() };
    let owner = SetAttributes { uid: Some(7), ..SetAttributes::default() };
    for change in [size, owner] {
        set_again(&mut world);
        world.set_attributes(ino, change).unwrap();
        assert_eq!(value(&world, ino, name), Err(Status::NoData));
    }
    let range = ByteRange { offset: 0, length: 10 };
    let kill_privileges = false;
    let mode = AllocateMode::Zero { keep_size: false };
    let copy =
        |from, to| Op::Copy { from, from_offset: 0, to, to_offset: 0, length: 10, kill_privileges };
    let other = world.file("b");
    let changes =
        [Op::Allocate { ino, range, mode, kill_privileges }, copy(ino, other), copy(other, ino)];
    for (change, keeps) in changes.into_iter().zip([false, true, false]) {
        set_again(&mut world);
        world.op(change).unwrap();
        assert_eq!(value(&world, ino, name).is_ok(), keeps);
    }
    set_again(&mut world);
    chmod(&mut world, ino, 0o755);
    assert_eq!(value(&world, ino, name), Ok(b"caps".to_vec()));
    // `kill_privileges` leaves setgid on a file that its group may not execute.
    let mut mode_after = |mode: u16, set: SetAttributes| {
        chmod(&mut world, ino, mode);
        world.set_attributes(ino, set).unwrap().mode
    };
    let privileges = SetAttributes { kill_privileges: true, ..SetAttributes::default() };
    let setgid = SetAttributes { kill_setgid: true, ..SetAttributes::default() };
    assert_eq!((mode_after(0o6755, privileges), mode_after(0o6745, privileges)), (0o755, 0o2745));
    assert_eq!((mode_after(0o6755, setgid), mode_after(0o6745, setgid)), (0o4755, 0o4745));
}
