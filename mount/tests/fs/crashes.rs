//! Tests what a successor reports after a crash.

use dfs_proto::random::Random;

use super::losses::{
    buffer_write, create_fails, make, make_quota, move_entry, read_fails, sync_fails,
};
use super::*;

impl World {
    /// Replaces mount 0 without telling the node.
    pub fn crash(&mut self) {
        self.close_links(0);
        let session = self.mounts[0].session().0 + 100;
        let config = Config { caches: true, writeback: true, ..config(session) };
        self.mounts[0] = Fs::new(config, Options::default(), self.now, session);
        self.run_until("the new session", |world| world.mounts[0].cluster().is_some());
        self.mounts[0].recover_from(self.now, &self.ledgers[0]);
    }

    pub fn sync(&mut self, ino: InodeId, handle: Handle) -> bool {
        self.call(Request::Sync { ino, handle: Some(handle), directory: false }) == Reply::Done
    }
}

struct File {
    ino: InodeId,
    handle: Option<Handle>,
    contents: Vec<u8>,
    is_synced: bool,
}

#[test]
fn successful_fsync_after_a_crash_means_that_nothing_was_lost() {
    let (mut losses, mut survivors) = (0, 0);
    for seed in dfs_test_support::seeds(0..100) {
        let mut random = Random::new(seed);
        let world = &mut caching_world(1);
        let parent = make(world, ROOT, "d", NewKind::Directory);
        let mut files: Vec<File> = Vec::new();
        for step in 0..random.below(40) {
            let index = random.below(files.len() as u64 + 1) as usize;
            let Some(file) = files.get_mut(index) else {
                let mode = OpenMode { write: true, ..OpenMode::default() };
                let name = step.to_string().into();
                let create = Request::Create { parent, name, permissions: 0o644, umask: 0, mode };
                let Reply::Created(handle, new) = world.call(create) else { panic!("no file") };
                let handle = Some(handle);
                files.push(File { ino: new.ino, handle, contents: Vec::new(), is_synced: false });
                continue;
            };
            let ino = file.ino;
            let handle = *file.handle.get_or_insert_with(|| world.open(ino, true));
            match random.below(8) {
                0 => file.is_synced = world.sync(ino, handle),
                1 => world.run_for(Duration::from_millis(random.below(1500))),
                2 => _ = world.call(Request::Release { handle: file.handle.take().unwrap() }),
                3 => {
                    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
                    world.call(Request::SetAttributes { ino, set });
                    (file.contents, file.is_synced) = (Vec::new(), false);
                }
                _ => {
                    world.write(ino, handle, 0, &[step as u8], WriteKind::Append);
                    file.contents.push(step as u8);
                    file.is_synced = false;
                }
            }
        }
        (0..=random.below(2)).for_each(|_| world.crash());
        let losses_before = losses;
        for File { ino, handle, contents, is_synced } in files {
            let mode = OpenMode { read: true, ..OpenMode::default() };
            let handle = handle.or_else(|| match world.call(Request::Open { ino, mode }) {
                Reply::Opened(handle) => Some(handle),
                _ => None,
            });
            if let Some(handle) = handle.filter(|handle| world.sync(ino, *handle)) {
                let found = world.read(ino, handle, 0, 100);
                assert_eq!(found, Reply::Bytes(contents.into()), "seed {seed}");
                survivors += 1;
            } else {
                assert!(!is_synced, "seed {seed}: a synced file has failed");
                losses += 1;
            }
        }
        let reports =
            [sync_fails(world, ROOT), sync_fails(world, parent), create_fails(world, parent)];
        assert!(reports == [true; 3] || losses == losses_before, "seed {seed}");
    }
    assert!(losses > 50 && survivors > 50, "{losses} losses, {survivors} survivors");
}

#[test]
fn crash_is_reported_only_in_the_quota_that_lost_changes() {
    let world = &mut caching_world(1);
    let [affected, clean] = ["affected", "clean"].map(|name| make_quota(world, name));
    buffer_write(world, affected);
    world.crash();
    assert!(!sync_fails(world, clean));
    assert!(sync_fails(world, ROOT));
    world.crash();
    let failures = [ROOT, affected, affected].map(|ino| sync_fails(world, ino));
    assert_eq!(failures, [false, true, false]);
}

#[test]
fn kernel_cannot_truncate_after_a_write_that_the_crash_failed() {
    let world = &mut caching_world(1);
    let (handle, Attributes { ino, .. }) = world.create("f");
    assert!(!sync_fails(world, ROOT));
    world.crash();
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    let truncate = Request::Truncate { ino, handle, set };
    assert_eq!(world.call(truncate.clone()), Reply::Error(Status::SessionGone));
    world.call(Request::Xattr { ino, name: b"security.capability".to_vec() });
    assert!(matches!(world.call(truncate), Reply::Attributes(_)));
}

#[test]
fn forget_of_inherited_lookups_does_not_end_invalidations() {
    let world = &mut caching_world(2);
    let ino = make(world, ROOT, "f", NewKind::File);
    world.run_for(Duration::from_secs(30));
    world.crash();
    world.run_for(Duration::from_secs(30));
    // The kernel has evicted the inode, but a new lookup overtakes the FORGET.
    world.call(Request::Lookup { parent: ROOT, name: "f".into() });
    world.mounts[0].on_forget(ino, 1);
    world.invalidations.clear();
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    world.call_as(1, USER, Request::SetAttributes { ino, set });
    assert!(world.invalidations.contains(&KernelInvalidation::Inode { ino }));
}

#[test]
fn loss_stays_until_an_fsync_has_returned_it() {
    for (crashes, syncs_before_close) in [(0, false), (0, true), (1, false), (1, true), (2, false)]
    {
        let world = &mut caching_world(1);
        let (handle, Attributes { ino, .. }) = world.create("f");
        assert!(world.sync(ino, handle));
        world.write(ino, handle, 0, b"lost", WriteKind::At);
        match crashes {
            0 => world.lose_session(),
            _ => (0..crashes).for_each(|_| world.crash()),
        }
        assert!(!syncs_before_close || !world.sync(ino, handle));
        let closed = world.call(Request::Flush { ino, handle, key: 1 });
        assert_eq!(closed, Reply::Error(Status::SessionGone));
        world.call(Request::Release { handle });
        world.crash();
        let handle = world.open(ino, true);
        assert_eq!([world.sync(ino, handle), world.sync(ino, handle)], [syncs_before_close, true]);
        assert_eq!(world.call(Request::Flush { ino, handle, key: 1 }), Reply::Done);
    }
}

#[test]
fn rejected_write_is_still_reported_in_the_next_session() {
    let world = &mut caching_world(1);
    let (handle, Attributes { ino, .. }) = world.create("f");
    world.write(ino, handle, 0, b"lost", WriteKind::At);
    world.commit_error = Some(Status::RightLost);
    world.run_until("the loss", |world| world.mounts[0].lost_changes().is_some());
    world.commit_error = None;
    world.lose_session();
    assert_eq!([world.sync(ino, handle), world.sync(ino, handle)], [false, true]);
}

#[test]
fn every_report_survives_a_crash() {
    let world = &mut caching_world(1);
    let [top, clean] = ["top", "clean"].map(|name| make(world, ROOT, name, NewKind::Directory));
    let job = make(world, top, "job", NewKind::Directory);
    let Reply::Opened(open) = world.call(Request::OpenDirectory { ino: job }) else { panic!() };
    let (handle, Attributes { ino, .. }) = world.create("f");
    assert_eq!(move_entry(world, ROOT, "f", job), Reply::Done);
    assert!(!sync_fails(world, ROOT));

    // This process has never looked the file up.
    world.crash();
    while world.mounts[0].dirty_files() == 0 {
        world.run_for(Duration::from_millis(100));
        world.write(ino, handle, 0, b"lost", WriteKind::At);
    }
    world.crash();

    for is_first in [true, false] {
        for directory in [clean, ROOT, job, top] {
            world.crash();
            assert_eq!(sync_fails(world, directory), is_first && directory != clean);
        }
        let sync = Request::Sync { ino: job, handle: Some(open), directory: true };
        assert_eq!(world.call(sync) != Reply::Done, is_first);
        assert_eq!([job, top].map(|ino| create_fails(world, ino)), [is_first; 2]);
        world.crash();
        assert_eq!(read_fails(world, ino), is_first);
    }
}

#[test]
fn loss_in_an_unknown_directory_is_reported_in_all() {
    let world = &mut caching_world(1);
    let [a, b, c] = ["a", "b", "c"].map(|name| make(world, ROOT, name, NewKind::Directory));
    let file = make(world, c, "f", NewKind::File);
    assert!(!sync_fails(world, ROOT));
    // All that 0.5.0 records for a buffered write.
    world.ledgers[0] = [2, file.0, 0, 0].map(u64::to_le_bytes).concat();
    world.crash();
    world.crash();

    let new = make(world, ROOT, "new", NewKind::Directory);
    world.call(Request::Lookup { parent: ROOT, name: "c".into() });
    assert!(!sync_fails(world, new));
    for ino in [a, b, ROOT, c] {
        assert_eq!([ino, ino].map(|ino| sync_fails(world, ino)), [true, false], "{ino}");
    }
}

#[test]
fn directories_above_an_inherited_working_directory_report_each_loss() {
    let world = &mut caching_world(1);
    let jobs = make(world, ROOT, "jobs", NewKind::Directory);
    let out = make(world, jobs, "out", NewKind::Directory);
    let part = make(world, out, "part", NewKind::Directory);
    assert!(!sync_fails(world, ROOT));
    world.crash();

    for round in 0..2 {
        let deep = make(world, part, &format!("deep-{round}"), NewKind::Directory);
        buffer_write(world, deep);
        world.crash();

        for is_first in [true, false] {
            assert_eq!([jobs, out, part].map(|ino| create_fails(world, ino)), [is_first; 3]);
        }
        assert!(!create_fails(world, ROOT));
    }
}

#[test]
fn close_reports_a_loss_after_a_crash() {
    for (is_writable, is_lost_earlier) in [(true, true), (false, true), (false, false)] {
        let world = &mut caching_world(1);
        let parent = make(world, ROOT, "d", NewKind::Directory);
        make(world, parent, "first", NewKind::Directory);
        let mode = OpenMode { write: is_writable, read: !is_writable, ..OpenMode::default() };
        let name = "empty".into();
        let create = Request::Create { parent, name, permissions: 0o644, umask: 0, mode };
        let Reply::Created(handle, new) = world.call(create) else { panic!("no file") };
        if is_lost_earlier {
            world.lose_session();
            world.run_for(Duration::from_secs(1));
        }

        world.crash();
        let closed = world.call(Request::Flush { ino: new.ino, handle, key: 1 });
        assert_ne!(closed, Reply::Done, "{is_writable}, {is_lost_earlier}");
    }
}

#[test]
fn crash_right_after_a_close_does_not_fail_the_file() {
    let world = &mut caching_world(1);
    let (handle, Attributes { ino, .. }) = world.create("f");
    world.write(ino, handle, 0, b"data", WriteKind::At);
    assert_eq!(world.call(Request::Flush { ino, handle, key: 1 }), Reply::Done);

    world.crash();
    assert!(!read_fails(world, ino));
}
