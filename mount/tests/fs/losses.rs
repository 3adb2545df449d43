//! Tests which calls report lost changes.

use dfs_client::internal::Environment;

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
    world.call(rename((from_parent, name), (to_parent, name)))
}

fn rename(from: (InodeId, &str), to: (InodeId, &str)) -> Request {
    Request::Rename {
        from_parent: from.0,
        from_name: from.1.into(),
        to_parent: to.0,
        to_name: to.1.into(),
        mode: dfs_proto::wire::namespace::RenameMode::Replace,
        leaves_whiteout: false,
    }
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
fn recreating_a_lost_directory_does_not_hide_its_files() {
    let world = &mut caching_world(1);
    let table = make(world, ROOT, "table", NewKind::Directory);
    let part = make(world, table, "part", NewKind::Directory);
    make(world, part, "data", NewKind::File);
    world.lose_session();

    // Another of the job's tasks gets the error. This one has noticed nothing.
    let sync = Request::Sync { ino: table, handle: None, directory: true };
    assert_ne!(world.call_as(0, Context { pid: USER.pid + 1, ..USER }, sync), Reply::Done);
    world.call(Request::Lookup { parent: table, name: "part".into() });
    let part = make(world, table, "part", NewKind::Directory);
    assert!(create_fails(world, table) && create_fails(world, table));
    make(world, part, "data", NewKind::File);
    assert!(!create_fails(world, table));
}

#[test]
fn a_job_can_remove_a_file_that_is_missing_but_still_gets_an_error() {
    for removes_first in [true, false] {
        let world = &mut caching_world(1);
        let out = make(world, ROOT, "out", NewKind::Directory);
        make(world, out, "data", NewKind::File);
        world.lose_session();

        if !removes_first {
            assert!(create_fails(world, out) && create_fails(world, out));
        }
        assert_eq!(world.call(Request::Lookup { parent: out, name: "data".into() }), Reply::Absent);

        assert_eq!([create_fails(world, out), create_fails(world, out)], [removes_first, false]);
    }
}

#[test]
fn a_job_can_replace_a_damaged_file_by_a_rename() {
    for (name, permissions) in [("f.tmp", 0o644), (".f.Xa93Bq", 0o600)] {
        let world = &mut caching_world(1);
        let out = make(world, ROOT, "out", NewKind::Directory);
        buffer_write(world, out);
        world.lose_session();

        let mode = OpenMode { write: true, exclusive: true, ..OpenMode::default() };
        let create =
            Request::Create { parent: out, name: name.into(), permissions, umask: 0, mode };
        let rename_to = |target| rename((out, name), (out, target));
        let requests = [create.clone(), create, rename_to("_SUCCESS"), rename_to("f")];
        let failures = requests.map(|request| matches!(world.call(request), Reply::Error(_)));

        assert_eq!(failures, [true, false, true, false]);
        assert!(!create_fails(world, out));
    }
}

#[test]
fn a_service_that_keeps_appending_to_its_log_is_refused_once() {
    for (kind, ends_damage) in [(WriteKind::Append, true), (WriteKind::At, false)] {
        let world = &mut caching_world(1);
        let app = make(world, ROOT, "app", NewKind::Directory);
        let logs = make(world, app, "logs", NewKind::Directory);
        let log = buffer_write(world, logs);
        world.lose_session();

        let handle = world.open(log, true);
        world.write(log, handle, 0, b"line", kind);
        assert!(create_fails(world, app) && create_fails(world, app), "it had noticed nothing");

        world.write(log, handle, 4, b"line", kind);
        assert_eq!(create_fails(world, app), !ends_damage);
        let rotation = world.call(rename((logs, "f"), (logs, "f.1")));
        assert_eq!(rotation == Reply::Done, ends_damage);
    }
}

#[test]
fn missing_files_stop_other_jobs_only_until_their_own_has_failed() {
    let world = &mut caching_world(1);
    let [out, done] = ["out", "done"].map(|name| make(world, ROOT, name, NewKind::Directory));
    assert!(!sync_fails(world, ROOT));
    make(world, out, "missing", NewKind::File);
    world.lose_session();

    let move_fails = |world: &mut World, uid| {
        world.call_as(0, Context { uid, ..USER }, rename((ROOT, "out"), (done, "out")))
            != Reply::Done
    };
    let failures = [1, 1, 2, USER.uid, USER.uid, 3].map(|uid| move_fails(world, uid));

    assert_eq!(failures, [true, true, true, true, true, false]);
}

#[test]
fn listing_ends_the_damage_of_a_missing_file_only_after_an_error() {
    let world = &mut caching_world(1);
    let out = make(world, ROOT, "out", NewKind::Directory);
    make(world, out, "data", NewKind::File);
    world.lose_session();

    world.call(Request::OpenDirectory { ino: out });
    assert!(create_fails(world, out));
    world.call(Request::OpenDirectory { ino: out });
    assert!(sync_fails(world, out) && create_fails(world, out));

    world.call(Request::OpenDirectory { ino: out });
    assert!(!create_fails(world, out));
}

#[test]
fn a_job_can_start_again_after_a_failed_sync() {
    // A script has a process for each step, and a program may have a single thread.
    for [rm, mkdir] in [[2, 3], [USER.pid; 2]].map(|it| it.map(|pid| Context { pid, ..USER })) {
        let world = &mut caching_world(1);
        let job = make(world, ROOT, "job", NewKind::Directory);
        let out = make(world, job, "out", NewKind::Directory);
        make(world, out, "data", NewKind::File);
        world.lose_session();

        assert!(sync_fails(world, job));
        world.call_as(0, rm, Request::Lookup { parent: job, name: "out".into() });
        let (name, kind) = ("out".into(), NewKind::Directory);
        let request = Request::MakeNode { parent: job, name, kind, mode: 0o755, umask: 0 };
        let Reply::Entry(out) = world.call_as(0, mkdir, request) else { panic!("cannot mkdir") };

        assert!(!create_fails(world, out.ino) && !create_fails(world, job));
    }
}

#[test]
fn a_job_can_start_again_after_another_machine_has_removed_its_output() {
    for lose in [World::lose_session, World::crash] {
        let world = &mut caching_world(2);
        let job = make(world, ROOT, "job", NewKind::Directory);
        let out = make(world, job, "out", NewKind::Directory);
        assert!(!sync_fails(world, out));
        make(world, out, "data", NewKind::File);
        lose(world);

        let rmdir = Request::RemoveDirectory { parent: job, name: "out".into() };
        assert_eq!(world.call_as(1, USER, rmdir), Reply::Done);
        let out = make(world, job, "out", NewKind::Directory);

        assert!(!create_fails(world, out) && !create_fails(world, job));
    }
}

#[test]
fn a_failed_write_repairs_nothing() {
    let world = &mut caching_world(1);
    let (handle, Attributes { ino, .. }) = world.create("f");
    world.write(ino, handle, 0, b"lost", WriteKind::At);
    world.lose_session();

    let (bytes, kind) = (Bytes::from("more"), WriteKind::At);
    let write = Request::Write { ino, handle, offset: 4, bytes, kind, sync: false };
    assert_eq!(world.call(write), Reply::Error(Status::SessionGone));
    let later = world.open(ino, false);
    assert_eq!([world.sync(ino, later), world.sync(ino, later)], [false, true]);

    assert!(create_fails(world, ROOT) && create_fails(world, ROOT));
}

#[test]
fn durable_close_fails_only_for_descriptors_that_were_open_at_the_loss() {
    let fail_commit = |world: &mut World| {
        world.commit_error = Some(Status::RightLost);
        world.run_for(Duration::from_secs(3));
        world.commit_error = None;
    };
    for lose in [World::lose_session, fail_commit] {
        let world = &mut caching_world(1);
        let durable = Environment { is_durable: true, ..Environment::default() };
        dfs_mount::internal::set_environment(&mut world.mounts[0], durable);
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
fn removing_temporary_files_hides_no_loss() {
    for is_rename_lost in [true, false] {
        let world = &mut caching_world(1);
        let out = make(world, ROOT, "out", NewKind::Directory);
        let staging = make(world, out, "staging", NewKind::Directory);
        make(world, staging, "temporary", NewKind::File);
        assert!(!sync_fails(world, out));
        if is_rename_lost {
            assert_eq!(move_entry(world, staging, "temporary", out), Reply::Done);
        } else {
            make(world, staging, "data", NewKind::File);
        }
        world.lose_session();

        world.call(Request::Lookup { parent: staging, name: "temporary".into() });
        let unlink = Request::Unlink { parent: staging, name: "temporary".into() };
        assert_eq!(world.call(unlink), Reply::Done);
        assert!(create_fails(world, out) && create_fails(world, out));
    }
}

#[test]
fn writing_and_syncing_repairs_a_file() {
    let world = &mut caching_world(1);
    let ino = buffer_write(world, ROOT);
    world.lose_session();

    let handle = world.open(ino, true);
    assert_eq!([world.sync(ino, handle), world.sync(ino, handle)], [false, true]);
    world.write(ino, handle, 0, b"again", WriteKind::At);
    assert!(create_fails(world, ROOT) && create_fails(world, ROOT));
    assert!(world.sync(ino, handle) && !create_fails(world, ROOT));
}

#[test]
fn loss_follows_a_rename() {
    for moves_directory in [true, false] {
        let world = &mut caching_world(1);
        let [job, done] = ["job", "done"].map(|name| make(world, ROOT, name, NewKind::Directory));
        let ino = buffer_write(world, job);
        world.lose_session();
        assert!(!sync_fails(world, done));

        let (parent, name) = if moves_directory { (ROOT, "job") } else { (job, "f") };
        for _ in 0..2 {
            assert_eq!(move_entry(world, parent, name, done), Reply::Error(Status::SessionGone));
        }
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        world.call(Request::SetAttributes { ino, set });
        assert_eq!(move_entry(world, parent, name, done), Reply::Done);
        assert_eq!([done, done].map(|ino| sync_fails(world, ino)), [true, false]);
    }
}
