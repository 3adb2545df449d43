//! Tests which calls report lost changes.

use dfs_proto::wire::namespace::RenameMode;

use super::*;

pub fn make(world: &mut World, parent: InodeId, name: &str, kind: NewKind) -> InodeId {
    match world.call(Request::MakeNode { parent, name: name.into(), kind, mode: 0o755, umask: 0 }) {
        Reply::Entry(attributes) => attributes.ino,
        other => panic!("{other:?}"),
    }
}

pub fn make_quota(world: &mut World, name: &str) -> InodeId {
    let ino = make(world, ROOT, name, NewKind::Directory);
    let new = NewXattr {
        name: b"trusted.dfs.quota".into(),
        value: "bytes=100000000".into(),
        condition: XattrCondition::default(),
    };
    let root = Context { uid: 0, ..USER };
    assert_eq!(world.call_as(0, root, Request::SetXattr { ino, new }), Reply::Done);
    // Like the kernel, refresh the attributes. Then wait until delegations are granted again.
    world.call(Request::Lookup { parent: ROOT, name: name.into() });
    world.run_for(Duration::from_secs(30));
    ino
}

/// Leaves a buffered write in a new file, and nothing else unflushed.
pub fn buffer_write(world: &mut World, parent: InodeId) -> InodeId {
    let mode = OpenMode { write: true, ..OpenMode::default() };
    let create = Request::Create { parent, name: "f".into(), permissions: 0o644, umask: 0, mode };
    let Reply::Created(handle, file) = world.call(create) else { panic!("cannot create") };
    assert!(!sync_fails(world, parent));
    world.write(file.ino, handle, 0, b"lost", WriteKind::At);
    assert_eq!(world.mounts[0].dirty_files(), 1);
    file.ino
}

pub fn sync_fails(world: &mut World, ino: InodeId) -> bool {
    world.call(Request::Sync { ino, handle: None, directory: true }) != Reply::Done
}

pub fn create_fails(world: &mut World, parent: InodeId) -> bool {
    let (name, kind) = (world.last_token.to_string().into(), NewKind::File);
    let reply = world.call(Request::MakeNode { parent, name, kind, mode: 0o644, umask: 0 });
    !matches!(reply, Reply::Entry(_))
}

pub fn move_entry(
    world: &mut World,
    from_parent: InodeId,
    name: &str,
    to_parent: InodeId,
) -> Reply {
    world.call(rename_with((from_parent, name), (to_parent, name), RenameMode::Replace))
}

fn rename_with(from: (InodeId, &str), to: (InodeId, &str), mode: RenameMode) -> Request {
    Request::Rename {
        from_parent: from.0,
        from_name: from.1.into(),
        to_parent: to.0,
        to_name: to.1.into(),
        mode,
        leaves_whiteout: false,
    }
}

pub fn read_fails(world: &mut World, ino: InodeId) -> bool {
    let mode = OpenMode { read: true, ..OpenMode::default() };
    match world.call(Request::Open { ino, mode }) {
        Reply::Opened(handle) => world.call(Request::Release { handle }) != Reply::Done,
        _ => true,
    }
}

fn fail_commit(world: &mut World) {
    world.commit_error = Some(Status::RightLost);
    world.run_for(Duration::from_secs(3));
    world.commit_error = None;
}

#[test]
fn session_loss_is_reported_once_in_each_directory_above() {
    let world = &mut caching_world(1);
    let [data, names, clean] = ["data", "names", "clean"].map(|name| make_quota(world, name));
    let below_data = make(world, data, "below", NewKind::Directory);
    let below_names = make(world, names, "below", NewKind::Directory);
    make(world, below_names, "kept", NewKind::Directory);
    buffer_write(world, data);
    make(world, below_names, "lost", NewKind::Directory);
    world.lose_session();
    let lookup = Request::Lookup { parent: below_names, name: "lost".into() };
    assert!(
        !matches!(world.call(lookup), Reply::Entry(_)),
        "the unflushed mkdir is lost with the session"
    );
    assert!(!sync_fails(world, clean));
    for ino in [ROOT, data, names, below_names] {
        assert_eq!([sync_fails(world, ino), sync_fails(world, ino)], [true, false], "{ino}");
    }
    assert!(!sync_fails(world, below_data));
}

#[test]
fn other_quotas_do_not_consume_a_failed_commit() {
    for is_under_quota in [true, false] {
        let world = &mut caching_world(1);
        let [affected, clean] = ["affected", "clean"].map(|name| make_quota(world, name));
        let directory = if is_under_quota { affected } else { ROOT };
        buffer_write(world, directory);
        world.commit_error = Some(Status::RightLost);
        world.run_for(Duration::from_secs(3));
        world.commit_error = None;
        assert!(!sync_fails(world, clean));
        assert_eq!(world.mounts[0].lost_changes(), Some(Status::RightLost));
        assert!(sync_fails(world, directory));
        assert_eq!(sync_fails(world, ROOT), is_under_quota);
        assert_eq!(world.mounts[0].lost_changes(), None);
    }
}

#[test]
fn loss_during_a_flush_fails_only_the_directories_above_it() {
    let world = &mut caching_world(1);
    let [job, clean] = ["job", "clean"].map(|name| make(world, ROOT, name, NewKind::Directory));
    buffer_write(world, job);
    world.commit_error = Some(Status::RightLost);

    assert_eq!([clean, job, job].map(|ino| sync_fails(world, ino)), [false, true, false]);
}

#[test]
fn failed_commit_is_reported_once_to_each_open_descriptor() {
    let world = &mut caching_world(1);
    let (first, Attributes { ino, .. }) = world.create("f");
    let second = world.open(ino, true);
    world.write(ino, first, 0, b"lost", WriteKind::At);
    world.commit_error = Some(Status::RightLost);

    assert!(!world.sync(ino, second));
    let later = world.open(ino, true);
    let synced = [later, second, first, first].map(|handle| world.sync(ino, handle));
    assert_eq!(synced, [true, true, false, true]);
}

#[test]
fn each_place_fails_once() {
    for lose in [World::lose_session, World::crash, fail_commit] {
        let world = &mut caching_world(1);
        let [app, clean] = ["app", "clean"].map(|name| make(world, ROOT, name, NewKind::Directory));
        let logs = make(world, app, "logs", NewKind::Directory);
        let log = buffer_write(world, logs);
        lose(world);

        assert!(!create_fails(world, ROOT) && !create_fails(world, clean));
        let handle = world.open(log, true);
        for is_first in [true, false] {
            assert_eq!([app, logs].map(|ino| create_fails(world, ino)), [is_first; 2]);
            assert_eq!([ROOT, app, logs].map(|ino| sync_fails(world, ino)), [is_first; 3]);
            assert_eq!([read_fails(world, log), !world.sync(log, handle)], [is_first; 2]);
        }
    }
}

#[test]
fn the_root_fails_a_create_only_for_its_own_files() {
    let world = &mut caching_world(1);
    buffer_write(world, ROOT);
    world.lose_session();

    assert_eq!([ROOT; 2].map(|ino| create_fails(world, ino)), [true, false]);
}

#[test]
fn a_rename_reports_for_both_parents_and_the_directories_that_it_moves() {
    for mode in [RenameMode::Replace, RenameMode::Exchange] {
        let world = &mut caching_world(1);
        let [old, new] = ["old", "new"].map(|name| make(world, ROOT, name, NewKind::Directory));
        let [moved, other] = [old, new].map(|parent| make(world, parent, "d", NewKind::Directory));
        assert!(!sync_fails(world, ROOT));
        make(world, moved, "f", NewKind::File);
        make(world, other, "f", NewKind::File);
        world.lose_session();

        let request = rename_with((old, "d"), (new, "d"), mode);
        assert_eq!(world.call(request), Reply::Error(Status::SessionGone));

        let failures = [old, new, moved, other].map(|ino| create_fails(world, ino));
        assert_eq!(failures, [false, false, false, mode == RenameMode::Replace]);
    }
}

#[test]
fn calls_that_discover_the_loss_are_the_ones_that_report_it() {
    for is_open_first in [true, false] {
        let world = &mut caching_world(1);
        let out = make(world, ROOT, "out", NewKind::Directory);
        let (handle, Attributes { ino, .. }) = world.create("f");
        assert_eq!(move_entry(world, ROOT, "f", out), Reply::Done);
        assert!(!sync_fails(world, ROOT));
        while world.mounts[0].dirty_files() == 0 {
            world.run_for(Duration::from_millis(100));
            world.write(ino, handle, 0, b"lost", WriteKind::At);
        }
        world.call(Request::Release { handle });

        // The mount is paused until its lease has expired.
        world.end_session();
        world.deliver();
        world.now = world.now + 2 * limits::SESSION_LEASE;

        if is_open_first {
            assert_eq!([ino; 2].map(|ino| read_fails(world, ino)), [true, false]);
        }
        assert_eq!([out; 2].map(|ino| create_fails(world, ino)), [true, false]);
    }
}

#[test]
fn close_fails_only_for_descriptors_that_were_open_at_the_loss() {
    for lose in [World::lose_session, fail_commit] {
        let world = &mut caching_world(1);
        let (old, Attributes { ino, .. }) = world.create("f");
        world.write(ino, old, 0, b"lost", WriteKind::At);
        lose(world);

        let new = world.open(ino, true);
        world.write(ino, new, 0, b"again", WriteKind::At);
        let closes = [old, new].map(|handle| world.call(Request::Flush { ino, handle, key: 1 }));

        assert_eq!(closes.map(|reply| reply == Reply::Done), [false, true]);
    }
}

#[test]
fn fsync_error_follows_a_rename_into_new_directories() {
    for moves_directory in [true, false] {
        let world = &mut caching_world(1);
        let [job, done] = ["job", "done"].map(|name| make(world, ROOT, name, NewKind::Directory));
        buffer_write(world, job);
        world.lose_session();
        assert_eq!([done, ROOT].map(|ino| sync_fails(world, ino)), [false, true]);

        let (parent, name) = if moves_directory { (ROOT, "job") } else { (job, "f") };
        assert_eq!(move_entry(world, parent, name, done), Reply::Error(Status::SessionGone));
        assert_eq!(move_entry(world, parent, name, done), Reply::Done);

        assert_eq!([done, done, ROOT].map(|ino| sync_fails(world, ino)), [true, false, false]);
        assert!(!create_fails(world, done));
    }
}

/// As in backups with `cp -al`, which never sync the file itself.
#[test]
fn fsync_error_follows_links_until_a_directory_has_reported_it() {
    let world = &mut caching_world(1);
    let [job, a, b, c] =
        ["job", "a", "b", "c"].map(|name| make(world, ROOT, name, NewKind::Directory));
    let ino = buffer_write(world, job);
    world.lose_session();
    let link = |world: &mut World, parent| {
        let reply = world.call(Request::Link { ino, parent, name: "f".into() });
        assert!(matches!(reply, Reply::Entry(_)), "{reply:?}");
    };

    // Its writer has yet to close it, so the first attempt fails.
    let first = world.call(Request::Link { ino, parent: a, name: "f".into() });
    assert_eq!(first, Reply::Error(Status::SessionGone));
    link(world, a);
    link(world, b);
    assert_eq!([b, b].map(|ino| sync_fails(world, ino)), [true, false]);

    link(world, c);
    assert_eq!([c, a, job].map(|ino| sync_fails(world, ino)), [false, true, true]);
}

#[test]
fn fsync_error_follows_a_directory_that_another_mount_has_moved() {
    let world = &mut caching_world(2);
    let [job, done] = ["job", "done"].map(|name| make(world, ROOT, name, NewKind::Directory));
    buffer_write(world, job);
    world.lose_session();
    assert!(!sync_fails(world, done));

    let rename = rename_with((ROOT, "job"), (done, "job"), RenameMode::Replace);
    assert_eq!(world.call_as(1, USER, rename), Reply::Done);

    for is_first in [true, false] {
        world.call(Request::Lookup { parent: done, name: "job".into() });
        assert_eq!(sync_fails(world, done), is_first);
    }
}
