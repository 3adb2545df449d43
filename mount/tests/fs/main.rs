//! Tests the mount's state machine, [`Fs`], against a node in the same process, in virtual time.
//! The tests act as the kernel.

mod costs;
mod crashes;
mod losses;
mod model;
mod page_faults;
mod preallocated;
mod world;

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Config, Event};
use dfs_mount::fs::Fs;
use dfs_mount::fs::mmap::reservations::UsesMapping;
use dfs_mount::fs::requests::{
    Context, Handle, KernelInvalidation, NewXattr, OpenMode, Reply, Request, WriteKind,
};
use dfs_mount::fs::translate::Options;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{Frame, Hello, Lane, LinkEvent, LinkId, ProcessKind, SessionToken};
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrCondition};
use dfs_proto::status::Status;
use dfs_proto::types::{Address, Attributes, ByteRange, InodeId, ROOT, SessionId};
use dfs_proto::wire::message::{Body, Request as Wire};
use dfs_proto::wire::namespace::{
    AllocateMode, LockWait, NewKind, SetAttributes, SetLock, SetTime,
};
use dfs_test_support::allocator;

use world::World;

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

const USER: Context = Context { uid: 1000, gid: 1000, pid: 1 };

fn config(session: u64) -> Config {
    Config::new(vec!["node:1".parse().unwrap()], SessionId(session))
}

/// A world with one mount, which caches nothing.
fn world() -> World {
    World::new(vec![config(42)], 7)
}

/// A world whose mounts have caching and writeback enabled, and hold their leases.
fn caching_world(mounts: u64) -> World {
    let caching = |session| Config { caches: true, writeback: true, ..config(session) };
    let mut world = World::new((42..42 + mounts).map(caching).collect(), 7);
    world.run_for(Duration::from_secs(2));
    world
}

impl World {
    /// Delivers messages and advances time until `done` holds. Panics after one virtual minute.
    fn run_until(&mut self, what: impl Debug, mut done: impl FnMut(&Self) -> bool) {
        let end = self.now + Duration::from_secs(60);
        loop {
            if self.deliver() {
                continue;
            }
            if done(self) {
                return;
            }
            self.advance(end, &what);
        }
    }

    fn call(&mut self, request: Request) -> Reply {
        self.call_as(0, USER, request)
    }

    fn call_as(&mut self, mount: usize, context: Context, request: Request) -> Reply {
        let token = self.submit(mount, context, request.clone());
        self.run_until(&request, |world| world.replies.contains_key(&token));
        self.replies.remove(&token).unwrap()
    }

    fn create(&mut self, name: &str) -> (Handle, Attributes) {
        let mode =
            OpenMode { truncate: false, exclusive: true, write: true, ..OpenMode::default() };
        match self.call(Request::Create {
            parent: ROOT,
            name: name.into(),
            permissions: 0o644,
            umask: 0,
            mode,
        }) {
            Reply::Created(handle, attributes) => (handle, attributes),
            other => panic!("{other:?}"),
        }
    }

    fn open(&mut self, ino: InodeId, write: bool) -> Handle {
        self.open_on(0, ino, write)
    }

    fn open_on(&mut self, mount: usize, ino: InodeId, write: bool) -> Handle {
        let mode = OpenMode { read: true, write, ..OpenMode::default() };
        match self.call_as(mount, USER, Request::Open { ino, mode }) {
            Reply::Opened(handle) => handle,
            other => panic!("{other:?}"),
        }
    }

    fn write(&mut self, ino: InodeId, handle: Handle, offset: u64, bytes: &[u8], kind: WriteKind) {
        let reply = self.call(Request::Write {
            ino,
            handle,
            offset,
            bytes: Bytes::copy_from_slice(bytes),
            kind,
            sync: false,
        });
        assert_eq!(reply, Reply::Written(bytes.len() as u32));
    }

    fn read(&mut self, ino: InodeId, handle: Handle, offset: u64, length: u64) -> Reply {
        self.call(Request::Read { ino, handle, range: ByteRange { offset, length }, paged: false })
    }

    /// Simulates an eviction by ending the session from another connection, so that the mount only
    /// finds out later.
    fn end_session(&mut self) {
        self.end_session_of(0);
    }

    fn end_session_of(&mut self, mount: usize) {
        // A link ID that no mount uses.
        let link = LinkId(LinkId::INCOMING | 1 << 62);
        let peer = Hello {
            cluster: self.identity.unwrap().cluster,
            kind: ProcessKind::Client,
            sender: self.mounts[mount].session().0,
            lane: Lane::Control,
            expect: None,
            token: SessionToken::default(),
            level: Level::OWN,
        };
        self.to_node.push_back(LinkEvent::Up { link, peer });
        let body = Body::Request(Wire::EndSession);
        let frame = Frame { request: 1, body, payload: Bytes::new() };
        self.to_node.push_back(LinkEvent::Received { link, frame });
    }

    fn lose_session(&mut self) {
        self.end_session();
        self.run_until("the loss", |world| world.events.contains(&Event::SessionLost));
    }

    fn run_for(&mut self, duration: Duration) {
        let until = self.now + duration;
        self.run_until("a pause", |world| world.now >= until);
    }
}

#[test]
fn unlinked_file_lives_until_last_close() {
    let mut world = world();
    let (handle, created) = world.create("f");
    world.write(created.ino, handle, 0, b"hello", WriteKind::At);
    world.write(created.ino, handle, 0, b" world", WriteKind::Append);
    assert_eq!(world.call(Request::Unlink { parent: ROOT, name: b"f".to_vec() }), Reply::Done);
    assert_eq!(world.call(Request::Lookup { parent: ROOT, name: b"f".to_vec() }), Reply::Absent);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.read(created.ino, handle, 0, 100),
        Reply::Bytes(Bytes::from_static(b"hello world"))
    );
    assert!(
        matches!(world.call(Request::GetAttributes { ino: created.ino }), Reply::Attributes(found)
            if found.links == 0)
    );
    assert_eq!(world.call(Request::Release { handle }), Reply::Done);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.call(Request::GetAttributes { ino: created.ino }),
        Reply::Error(Status::Stale)
    );
    assert_eq!(
        world.call(Request::Open { ino: created.ino, mode: OpenMode::default() }),
        Reply::Error(Status::Stale)
    );
}

#[test]
fn open_files_survive_session_loss() {
    let mut world = world();
    let (handle, created) = world.create("f");
    world.write(created.ino, handle, 0, b"kept", WriteKind::At);
    world.lose_session();
    let ready = |world: &World| {
        world.events.iter().filter(|event| matches!(event, Event::Ready { .. })).count()
    };
    world.run_until("the new session", |world| ready(world) == 2);
    assert_eq!(world.read(created.ino, handle, 0, 10), Reply::Bytes(Bytes::from_static(b"kept")));
    assert_eq!(world.call(Request::Unlink { parent: ROOT, name: b"f".to_vec() }), Reply::Done);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.read(created.ino, handle, 0, 10),
        Reply::Bytes(Bytes::from_static(b"kept")),
        "the new session keeps the unlinked file open"
    );
    assert_eq!(world.call(Request::Release { handle }), Reply::Done);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.call(Request::GetAttributes { ino: created.ino }),
        Reply::Error(Status::Stale)
    );
}

/// If the open reference leaked, the removed directory would not be freed until the mount exits.
#[test]
fn directory_closed_during_session_loss_is_released() {
    let mut world = world();
    let parent = ROOT;
    let name = b"d".to_vec();
    let kind = NewKind::Directory;
    let make = Request::MakeNode { parent, name: name.clone(), kind, mode: 0o755, umask: 0 };
    let Reply::Entry(created) = world.call(make) else { panic!() };
    world.end_session();
    // The mount replies without waiting for the leader, which has ended the session.
    let opened = world.submit(0, USER, Request::OpenDirectory { ino: created.ino });
    world.deliver();
    let Some(Reply::Opened(handle)) = world.replies.remove(&opened) else { panic!() };
    assert_eq!(world.call(Request::ReleaseDirectory { handle }), Reply::Done);
    assert_eq!(world.call(Request::RemoveDirectory { parent, name }), Reply::Done);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.call(Request::GetAttributes { ino: created.ino }),
        Reply::Error(Status::Stale)
    );
}

#[test]
fn new_session_works_without_configured_node() {
    let first: Address = "first:1".parse().unwrap();
    let config = Config { nodes: vec![first.clone()], ..config(42) };
    let mut world = World::new(vec![config], 7);
    let (_, created) = world.create("f");
    world.unreachable_address = Some(first);
    world.lose_session();
    let found = world.call(Request::GetAttributes { ino: created.ino });
    assert!(matches!(found, Reply::Attributes(_)), "{found:?}");
}

/// An exclusive whole-file fcntl lock request by the lock owner `key`.
fn set_lock(ino: InodeId, handle: Handle, key: u64, wait: LockWait) -> Request {
    let kind = LockKind::Fcntl;
    let range = LockRange::WHOLE;
    let mode = Some(LockMode::Exclusive);
    let lock = SetLock { kind, key, range, mode, wait, pid: 1 };
    Request::SetLock { ino, handle, lock }
}

/// The read must fail because another client may now hold the lock and be halfway through an
/// update.
#[test]
fn read_fails_after_lock_loss() {
    let mut world = world();
    let (handle, created) = world.create("f");
    world.write(created.ino, handle, 0, b"whole", WriteKind::At);
    assert_eq!(world.call(set_lock(created.ino, handle, 1, LockWait::Never)), Reply::Done);
    world.end_session();
    assert_eq!(world.read(created.ino, handle, 0, 10), Reply::Error(Status::SessionGone));
}

#[test]
fn lock_wait_continues_in_new_session() {
    let mut world = world();
    let (holder, created) = world.create("f");
    let waiter = world.open(created.ino, true);
    assert_eq!(world.call(set_lock(created.ino, holder, 1, LockWait::Never)), Reply::Done);
    let waits = world.submit(0, USER, set_lock(created.ino, waiter, 2, LockWait::UnlessDeadlock));
    world.run_for(Duration::from_secs(2));
    assert!(!world.replies.contains_key(&waits));
    world.lose_session();
    world.run_until("the lock", |world| world.replies.contains_key(&waits));
    assert_eq!(world.replies.remove(&waits), Some(Reply::Done));
}

/// An application may lock through one descriptor and write through another, so all writable
/// descriptors of the file must fail. A read-only descriptor keeps working, because it may belong
/// to an unrelated process such as `tail -f`.
#[test]
fn lock_loss_fails_only_writable_descriptors() {
    let mut world = world();
    let (handle, created) = world.create("f");
    world.write(created.ino, handle, 0, b"whole", WriteKind::At);
    let writer = world.open(created.ino, true);
    let reader = world.open(created.ino, false);
    assert_eq!(world.call(set_lock(created.ino, handle, 1, LockWait::Never)), Reply::Done);
    world.lose_session();
    assert_eq!(world.read(created.ino, writer, 0, 10), Reply::Error(Status::SessionGone));
    let range = ByteRange { offset: 0, length: 3 };
    let punch =
        Request::Allocate { ino: created.ino, handle: writer, range, mode: AllocateMode::Punch };
    assert_eq!(world.call(punch), Reply::Error(Status::SessionGone));
    let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
    let truncate = Request::Truncate { ino: created.ino, handle: writer, set };
    assert_eq!(world.call(truncate), Reply::Error(Status::SessionGone));
    let whole = || Reply::Bytes(Bytes::from_static(b"whole"));
    assert_eq!(world.read(created.ino, reader, 0, 10), whole());
    let new = world.open(created.ino, true);
    assert_eq!(world.read(created.ino, new, 0, 10), whole());
}

#[test]
fn fsync_reports_session_loss_once() {
    let mut world = caching_world(1);
    let (handle, created) = world.create("f");
    world.write(created.ino, handle, 0, b"lost", WriteKind::At);
    assert_eq!(world.mounts[0].dirty_files(), 1);
    world.lose_session();
    let sync = || Request::Sync { ino: ROOT, handle: None, directory: true };
    assert_eq!(world.call(sync()), Reply::Error(Status::SessionGone));
    assert_eq!(world.call(sync()), Reply::Done);
}

/// A commit can fail after its file was closed. That file may never be fsynced again, so a
/// directory fsync must report the error.
#[test]
fn directory_fsync_reports_failed_commit_once() {
    let mut world = caching_world(1);
    let (handle, created) = world.create("f");
    world.write(created.ino, handle, 0, b"lost", WriteKind::At);
    assert_eq!(world.mounts[0].dirty_files(), 1);
    world.commit_error = Some(Status::RightLost);
    let (_, other) = world.create("other");
    assert_eq!(world.call(Request::Release { handle }), Reply::Done);
    world.run_for(Duration::from_secs(3));
    world.commit_error = None;
    assert_eq!(world.mounts[0].dirty_files(), 0);
    // This is what `dfs umount` would report.
    assert_eq!(world.mounts[0].lost_changes(), Some(Status::RightLost));
    let sync = |ino, directory| Request::Sync { ino, handle: None, directory };
    assert_eq!(world.call(sync(other.ino, false)), Reply::Done);
    assert_eq!(world.call(sync(ROOT, true)), Reply::Error(Status::RightLost));
    assert_eq!(world.call(sync(ROOT, true)), Reply::Done);
    assert_eq!(world.mounts[0].lost_changes(), None);
}

/// A reader such as `tail -f` must not consume the error that is meant for the writer.
#[test]
fn reader_does_not_consume_writeback_error() {
    let mut world = caching_world(1);
    let (handle, created) = world.create("f");
    let ino = created.ino;
    let _reader = world.open(ino, false);
    world.write(ino, handle, 0, b"lost", WriteKind::At);
    assert_eq!(world.call(Request::Release { handle }), Reply::Done);
    assert_eq!(world.mounts[0].dirty_files(), 1);
    world.lose_session();
    let handle = Some(world.open(ino, true));
    let sync = || Request::Sync { ino, handle, directory: false };
    assert_eq!(world.call(sync()), Reply::Error(Status::SessionGone));
    assert_eq!(world.call(sync()), Reply::Done);
}

/// Linux truncates a file on its own when an asynchronous extending write fails. That could discard
/// data that other mounts have appended.
#[test]
fn truncate_after_failed_write_is_ignored() {
    let mut world = world();
    let (handle, created) = world.create("f");
    let ino = created.ino;
    world.write(ino, handle, 0, b"kept", WriteKind::At);
    let offset = limits::FILE_BYTES_MAX;
    let bytes = Bytes::from_static(b"x");
    let kind = WriteKind::At;
    let write = Request::Write { ino, handle, offset, bytes, kind, sync: false };
    assert_eq!(world.call(write), Reply::Error(Status::FileTooLarge));
    // The first truncation directly follows the failed write and is ignored. The second one takes
    // effect.
    for size in [4, 1] {
        let set = SetAttributes { size: Some(1), ..SetAttributes::default() };
        let reply = world.call(Request::Truncate { ino, handle, set });
        assert!(matches!(reply, Reply::Attributes(found) if found.size == size), "{reply:?}");
    }
}

/// The kernel may have cached the page before the file was opened for writing. The mount has no
/// clean copy of that page to diff against, so it could not tell which bytes were modified. The
/// mount must therefore make the kernel drop the page before it answers the open.
#[test]
fn disjoint_writes_to_precached_page_are_merged() {
    const PAGE: usize = 4096;
    let mut world = caching_world(2);
    let (neighbor, created) = world.create("f");
    let ino = created.ino;
    world.write(ino, neighbor, 0, &[0; PAGE], WriteKind::At);
    let read = |world: &mut World, handle: Handle| {
        let range = ByteRange { offset: 0, length: PAGE as u64 };
        match world.call_as(1, USER, Request::Read { ino, handle, range, paged: true }) {
            Reply::Bytes(bytes) => bytes.to_vec(),
            other => panic!("{other:?}"),
        }
    };
    world.call_as(1, USER, Request::Lookup { parent: ROOT, name: b"f".to_vec() });
    let reader = world.open_on(1, ino, false);
    world.invalidations.clear();
    read(&mut world, reader);
    let handle = world.open_on(1, ino, true);
    assert!(world.invalidations.contains(&KernelInvalidation::Pages { ino, first: 0, end: 1 }));
    let mut page = read(&mut world, handle);
    // Each application locks only its own eight bytes.
    let kind = LockKind::Fcntl;
    let range = LockRange { first: 0, last: 7 };
    let mode = Some(LockMode::Exclusive);
    let wait = LockWait::Never;
    let lock = SetLock { kind, key: 1, range, mode, wait, pid: 1 };
    assert_eq!(world.call_as(1, USER, Request::SetLock { ino, handle, lock }), Reply::Done);
    page[0] = 1;
    world.write(ino, neighbor, 8, &[2], WriteKind::At);
    let bytes = Bytes::from(page);
    let kind = WriteKind::Mapped;
    let write_back = Request::Write { ino, handle, offset: 0, bytes, kind, sync: false };
    assert_eq!(world.call_as(1, USER, write_back), Reply::Written(PAGE as u32));
    let both = Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 0, 2]);
    assert_eq!(world.read(ino, neighbor, 0, 9), Reply::Bytes(both));
}

/// The mount normally finds the modified bytes of a page by comparing it with a clean copy. It
/// keeps no clean copies under a write delegation, so those pages are written back in full. The
/// other mount's write must wait for that writeback, or the writeback would overwrite it.
#[test]
fn disjoint_writes_to_locked_page_are_merged() {
    const PAGE: usize = 4096;
    for (has_write_delegation, is_written_whole) in [(true, false), (true, true), (false, true)] {
        let mut world = caching_world(2);
        let (_, created) = world.create("f");
        let ino = created.ino;
        // Access the file from the other mount, so that locks go to the leader.
        world.call_as(1, USER, Request::Lookup { parent: ROOT, name: b"f".to_vec() });
        let handle = world.open(ino, true);
        let lock = |handle, first, mode| {
            let kind = LockKind::Fcntl;
            let range = LockRange { first, last: first + 7 };
            let lock = SetLock { kind, key: 1, range, mode, wait: LockWait::Never, pid: 1 };
            Request::SetLock { ino, handle, lock }
        };
        let exclusive = Some(LockMode::Exclusive);
        assert_eq!(world.call(lock(handle, 0, exclusive)), Reply::Done);
        if has_write_delegation {
            world.run_for(limits::CONTENDED_TIME * 3);
            for _ in 0..3 {
                world.write(ino, handle, 2 * PAGE as u64, b"more", WriteKind::At);
            }
        }
        assert_eq!(world.mounts[0].dirty_files(), usize::from(has_write_delegation));
        let mut page = vec![0; PAGE];
        if is_written_whole {
            world.write(ino, handle, 0, &page, WriteKind::At);
        } else {
            let range = ByteRange { offset: 0, length: PAGE as u64 };
            world.call(Request::Read { ino, handle, range, paged: true });
        }
        page[0] = 1;
        let bytes = Bytes::from(page);
        let kind = WriteKind::Mapped;
        let write_back = Request::Write { ino, handle, offset: 0, bytes, kind, sync: false };
        world.dirty_page = Some((0, USER, write_back));
        world.run_for(Duration::from_secs(5));
        let neighbor = world.open_on(1, ino, true);
        assert_eq!(world.call_as(1, USER, lock(neighbor, 8, exclusive)), Reply::Done);
        let bytes = Bytes::from_static(&[2]);
        let kind = WriteKind::At;
        let write = Request::Write { ino, handle: neighbor, offset: 8, bytes, kind, sync: false };
        assert_eq!(world.call_as(1, USER, write), Reply::Written(1));
        assert_eq!(world.call(lock(handle, 0, None)), Reply::Done);
        assert!(world.dirty_page.is_none(), "the kernel has written the page back");
        let both = Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(
            world.read(ino, handle, 0, 9),
            Reply::Bytes(both),
            "{has_write_delegation} {is_written_whole}"
        );
    }
}

/// Writeback may happen after the process has exited, too late to report `ENOSPC`. The page fault
/// fails instead, which kills the process as on tmpfs.
#[test]
fn page_fault_fails_without_space() {
    const READ: u64 = 128 << 10;
    let caching = Config { caches: true, writeback: true, ..config(42) };
    let mut world = World::new(vec![caching.clone()], 7);
    world.stalls_ranges = true;
    let uses_mapping = UsesMapping(|thread, _| thread == USER.pid);
    let options = Options { uses_mapping, ..Options::default() };
    world.mounts[0] = Fs::new(caching, options, world.now, 7);
    world.run_for(Duration::from_secs(2));
    let (filler, full) = world.create("filler");
    let Reply::Space(space) = world.call(Request::Space { ino: ROOT }) else {
        panic!("statfs failed")
    };
    let range = ByteRange { offset: 0, length: space.available - (24 << 20) };
    let mode = AllocateMode::Reserve { keep_size: false };
    assert_eq!(
        world.call(Request::Allocate { ino: full.ino, handle: filler, range, mode }),
        Reply::Done
    );
    let (_, created) = world.create("f");
    let ino = created.ino;
    let handle = world.open(created.ino, true);
    let set = SetAttributes { size: Some(64 << 20), ..SetAttributes::default() };
    world.call(Request::Truncate { ino, handle, set });
    let read = |part: u64| {
        let range = ByteRange { offset: part * READ, length: READ };
        Request::Read { ino, handle, range, paged: true }
    };
    let refused = (0..).find(|part| match world.call(read(*part)) {
        Reply::Bytes(bytes) if bytes.len() as u64 == READ => false,
        Reply::Error(Status::NoSpace) => true,
        other => panic!("{other:?}"),
    });
    let pages = refused.unwrap();
    assert!((12 << 20..=24 << 20).contains(&(pages * READ)), "{pages}");
    let reader = Context { pid: 2, ..USER };
    assert!(
        matches!(world.call_as(0, reader, read(pages)), Reply::Bytes(_)),
        "read(2) still works"
    );
    for part in 0..pages {
        let bytes = dfs_proto::random::Random::new(part).bytes(READ as usize);
        world.write(ino, handle, part * READ, &bytes, WriteKind::Mapped);
    }
    assert_eq!(
        world.call(Request::Sync { ino, handle: Some(handle), directory: false }),
        Reply::Done
    );
    assert_eq!(world.mounts[0].lost_write_backs(), 0);
}

/// A mount loses its session while it has a dirty mapped page, as after a long suspend. Linux then
/// writes back the whole page, including stale bytes around the modified byte. The stale bytes must
/// not replace data that another mount has written since.
#[test]
fn stale_mapped_page_does_not_overwrite_newer_data() {
    const PAGE: usize = 4096;
    let mut world = caching_world(2);
    let (creator, created) = world.create("f");
    let ino = created.ino;
    world.write(ino, creator, 0, &[0; PAGE], WriteKind::At);
    let sync = Request::Sync { ino, handle: Some(creator), directory: false };
    assert_eq!(world.call(sync), Reply::Done);
    let handle = world.open(ino, true);
    let mut page = vec![0; PAGE];
    page[0] = 1;
    let bytes = Bytes::from(page);
    let kind = WriteKind::Mapped;
    let write_back = Request::Write { ino, handle, offset: 0, bytes, kind, sync: false };
    world.dirty_page = Some((0, USER, write_back));
    world.end_session();
    let other = world.open_on(1, ino, true);
    let bytes = Bytes::from_static(&[2]);
    let kind = WriteKind::At;
    let newer = Request::Write { ino, handle: other, offset: 8, bytes, kind, sync: false };
    assert_eq!(world.call_as(1, USER, newer), Reply::Written(1));
    world.run_until("the write-back", |world| world.dirty_page.is_none());
    world.run_for(Duration::from_secs(2));
    let range = ByteRange { offset: 0, length: 9 };
    let read = Request::Read { ino, handle: other, range, paged: false };
    let newest = Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 0, 2]);
    assert_eq!(world.call_as(1, USER, read), Reply::Bytes(newest));
}

/// Clearing the setuid bit must not undo a chmod that the owner concurrently runs on another mount.
/// There are two cases: for a chown, Linux reads the mode and sends it back without the bit; for a
/// truncate, it does not read the mode.
#[test]
fn clearing_setuid_preserves_concurrent_chmod() {
    let mut world = caching_world(2);
    let (_, created) = world.create("f");
    let ino = created.ino;
    let root = Context { uid: 0, ..USER };
    let other = Context { uid: 1001, ..USER };
    let none = SetAttributes::default();
    let chown = SetAttributes { uid: Some(USER.uid), ..none };
    let truncate = SetAttributes { size: Some(0), ..none };
    // Caller, request, mode cached by the kernel, concurrently set mode, expected final mode.
    for (context, set, known, new, last) in [
        (root, chown, 0o755, 0o4755, 0o755),
        (root, SetAttributes { mode: Some(0o755), ..chown }, 0o4755, 0o700, 0o700),
        (other, truncate, 0o777, 0o4777, 0o777),
    ] {
        for mode in [known, new] {
            let set = SetAttributes { mode: Some(mode), ..none };
            let changed = world.call(Request::SetAttributes { ino, set });
            assert!(matches!(changed, Reply::Attributes(seen) if seen.mode == mode), "{changed:?}");
            if mode == known {
                world.call_as(1, context, Request::GetAttributes { ino });
            }
        }
        let changed = world.call_as(1, context, Request::SetAttributes { ino, set });
        assert!(matches!(changed, Reply::Attributes(seen) if seen.mode == last), "{changed:?}");
    }
}

/// Either kernel may have cached the previous owner and let these requests through.
#[test]
fn ownership_is_checked_against_current_owner() {
    let mut world = caching_world(2);
    let (_, created) = world.create("f");
    let ino = created.ino;
    let root = Context { uid: 0, ..USER };
    let other = Context { uid: 1001, ..USER };
    let none = SetAttributes::default();
    let chown = SetAttributes { uid: Some(other.uid), ..none };
    let given = world.call_as(0, root, Request::SetAttributes { ino, set: chown });
    assert!(matches!(given, Reply::Attributes(given) if given.uid == other.uid), "{given:?}");
    // An access ACL without entries.
    let name = ACCESS_ACL.to_vec();
    let value = Bytes::from_static(&[2, 0, 0, 0]);
    let new = NewXattr { name: name.clone(), value, condition: XattrCondition::default() };
    let mtime = Some(SetTime::At(Default::default()));
    // The first mount has the write delegation and checks mode and time changes locally. Use a new
    // mode each time, because a request for the current mode is allowed for non-owners: it looks
    // like a write clearing setuid.
    for (mount, mode) in [(0, 0o600), (1, 0o640)] {
        for request in [
            Request::SetAttributes { ino, set: SetAttributes { mode: Some(mode), ..none } },
            Request::SetAttributes { ino, set: SetAttributes { mtime, ..none } },
            Request::SetXattr { ino, new: new.clone() },
            Request::RemoveXattr { ino, name: name.clone() },
        ] {
            let refused = world.call_as(mount, USER, request.clone());
            assert_eq!(refused, Reply::Error(Status::NotPermitted), "{request:?}");
            let allowed = world.call_as(mount, other, request.clone());
            assert!(matches!(allowed, Reply::Attributes(_) | Reply::Done), "{request:?}");
        }
    }
}
