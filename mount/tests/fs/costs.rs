//! Performance regression test: counts the network thread wake-ups, allocations and copied bytes of
//! common operations.
//!
//! The test stands in for the kernel and sends the FUSE requests that Linux would send for each
//! operation. Other tests measure other costs: `tests/real/mount/caches.rs` counts the FUSE
//! requests on a real mount, and `tests/costs/` counts network messages and Raft log entries.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::Config;
use dfs_client::environment::{Durability, Environment};
use dfs_mount::fs::requests::{Context, Handle, OpenMode, Reply, Request, WriteKind};
use dfs_proto::types::{ByteRange, InodeId, ROOT, SessionId, Timestamp};
use dfs_proto::wire::namespace::{NewKind, RenameMode, SetAttributes, SetTime};

use crate::world::World;

const USER: Context = Context { uid: 0, gid: 0, pid: 1 };
/// Repetitions per operation, to amortize shared costs.
const REPETITIONS: usize = 100;
const SMALL: usize = 4096;
const MIB: usize = 1 << 20;
/// Written bytes are committed within this time.
const COMMITTED_AFTER: Duration = Duration::from_secs(4);

/// The cost of an operation. Allocations and bytes are averages per repetition.
#[derive(Clone, Copy, Debug)]
struct Cost {
    /// Total, not average, wake-ups of the network thread over [`REPETITIONS`] operations.
    wake_ups: u64,
    allocations: usize,
    /// Bytes allocated, as a proxy for bytes copied.
    bytes: usize,
}

/// A cluster with two mounts.
struct Mounts {
    world: World,
    directory: InodeId,
}

impl Mounts {
    fn new(durability: Durability) -> Self {
        let config = |session| {
            let nodes = vec!["node:1".parse().expect("a valid address")];
            Config { caches: true, writeback: true, ..Config::new(nodes, SessionId(session)) }
        };
        let mut mounts =
            Mounts { world: World::new(vec![config(42), config(43)], 7), directory: ROOT };
        mounts.world.mounts[0]
            .set_environment(Environment { durability, ..Environment::default() });
        mounts.wait();
        mounts.directory = match mounts.call(0, mkdir("directory")) {
            Reply::Entry(attributes) => attributes.ino,
            other => panic!("{other:?}"),
        };
        // Create one file before measuring, because the first file has the extra cost of reserving
        // space.
        mounts.create_file("first", SMALL);
        mounts.wait();
        mounts
    }

    /// Runs until the mounts have committed their dirty data and renewed their leases.
    fn wait(&mut self) {
        let end = self.world.now + COMMITTED_AFTER;
        while self.world.now < end {
            if !self.world.deliver() {
                self.world.advance(end + COMMITTED_AFTER, "the next deadline");
            }
        }
    }

    fn call(&mut self, mount: usize, request: Request) -> Reply {
        let end = self.world.now + Duration::from_secs(10);
        let what = format!("{request:?}");
        let token = self.world.submit(mount, USER, request);
        loop {
            let delivered = self.world.deliver();
            match self.world.replies.remove(&token) {
                Some(reply) => return reply,
                None if delivered => {}
                None => self.world.advance(end, &what),
            }
        }
    }

    /// Repeats an operation. Returns its foreground cost, up to the reply, and its background cost,
    /// up to the commit.
    fn costs(&mut self, mut operation: impl FnMut(&mut Self, usize)) -> [Cost; 2] {
        let mut last = (self.world.wake_ups, self.world.allocated);
        let mut cost = |world: &World| {
            let (wake_ups, allocated) = last;
            last = (world.wake_ups, world.allocated);
            Cost {
                wake_ups: last.0 - wake_ups,
                allocations: (last.1.count - allocated.count) / REPETITIONS,
                bytes: (last.1.bytes - allocated.bytes) / REPETITIONS,
            }
        };
        (0..REPETITIONS).for_each(|number| operation(self, number));
        let foreground = cost(&self.world);
        self.wait();
        [foreground, cost(&self.world)]
    }

    fn look_up(&mut self, mount: usize, name: &str) -> Option<InodeId> {
        let request = Request::Lookup { parent: self.directory, name: name.into() };
        match self.call(mount, request) {
            Reply::Entry(attributes) => Some(attributes.ino),
            Reply::Absent => None,
            other => panic!("{other:?}"),
        }
    }

    /// Creates a file and writes to it. It stays open.
    fn create_and_write(&mut self, name: &str, length: usize) -> (InodeId, Handle) {
        let parent = self.directory;
        self.call(0, Request::GetAttributes { ino: parent });
        assert_eq!(self.look_up(0, name), None);
        let mode = OpenMode { exclusive: true, write: true, direct: true, ..OpenMode::default() };
        let create =
            Request::Create { parent, name: name.into(), permissions: 0o644, umask: 0, mode };
        let Reply::Created(handle, attributes) = self.call(0, create) else { panic!("{name}") };
        let ino = attributes.ino;
        // Use unique data to defeat deduplication.
        let bytes: Vec<u8> = ino.0.to_le_bytes().into_iter().cycle().take(length).collect();
        let bytes = Bytes::from(bytes);
        let kind = WriteKind::At;
        self.call(0, Request::Write { ino, handle, offset: 0, bytes, kind, sync: false });
        (ino, handle)
    }

    fn close(&mut self, mount: usize, ino: InodeId, handle: Handle) {
        self.call(mount, Request::Flush { ino, handle, key: 1 });
        self.call(mount, Request::Release { handle });
    }

    /// Creates a file the way `tar` does when run as root.
    fn unpack_file(&mut self, name: &str) {
        let (ino, handle) = self.create_and_write(name, SMALL);
        let nothing = SetAttributes::default();
        let old = Some(SetTime::At(Timestamp { seconds: 1_600_000_000, nanos: 0 }));
        let times = SetAttributes { atime: old, mtime: old, ..nothing };
        self.call(0, Request::SetAttributes { ino, set: times });
        let name = b"security.capability".to_vec();
        self.call(0, Request::Xattr { ino, name });
        self.call(0, Request::GetAttributes { ino });
        let owner = SetAttributes { uid: Some(0), gid: Some(0), ..nothing };
        self.call(0, Request::SetAttributes { ino, set: owner });
        let mode = SetAttributes { mode: Some(0o640), ..nothing };
        self.call(0, Request::SetAttributes { ino, set: mode });
        self.close(0, ino, handle);
    }

    fn create_file(&mut self, name: &str, length: usize) {
        let (ino, handle) = self.create_and_write(name, length);
        self.close(0, ino, handle);
    }
}

fn mkdir(name: &str) -> Request {
    let kind = NewKind::Directory;
    let mode = 0o755;
    let umask = 0;
    Request::MakeNode { parent: ROOT, name: name.into(), kind, mode, umask }
}

#[track_caller]
fn expect(what: &str, cost: Cost, wake_ups: u64, allocations: usize, bytes: usize) {
    println!("{what:36} {cost:?}");
    assert!(
        cost.wake_ups <= wake_ups && cost.allocations <= allocations && cost.bytes <= bytes,
        "{what} costs {cost:?}, more than {wake_ups}, {allocations}, {bytes}"
    );
}

#[test]
fn cost_of_a_safe_close_stays_within_limits() {
    let mut mounts = Mounts::new(Durability::Safe);
    let [now, _] = mounts.costs(|mounts, at| mounts.create_file(&format!("a{at}"), SMALL));
    expect("create, write, close", now, 215, 62, 10_000);
}

/// The limits are measured values, plus a small margin for other versions of the standard library.
#[test]
fn operation_costs_stay_within_limits() {
    let mut mounts = Mounts::new(Durability::Buffered);
    let parent = mounts.directory;

    let [now, later] = mounts.costs(|mounts, at| mounts.create_file(&format!("a{at}"), SMALL));
    expect("create, write, close", now, 5, 17, 4200);
    expect("its commit", later, 30, 60, 15_000);

    let [now, later] = mounts.costs(|mounts, at| mounts.unpack_file(&format!("b{at}")));
    expect("unpack a file", now, 10, 27, 6500);
    expect("its commit", later, 30, 60, 15_000);

    let [now, later] = mounts.costs(|mounts, at| {
        let from_name = format!("a{at}");
        let to_name = format!("c{at}");
        mounts.call(0, Request::GetAttributes { ino: parent });
        assert_eq!(mounts.look_up(0, &to_name), None);
        let from_name = from_name.into_bytes();
        let to_name = to_name.into_bytes();
        let from_parent = parent;
        let to_parent = parent;
        let mode = RenameMode::Replace;
        let rename = Request::Rename {
            from_parent,
            from_name,
            to_parent,
            to_name,
            mode,
            leaves_whiteout: false,
        };
        assert_eq!(mounts.call(0, rename), Reply::Done);
    });
    expect("rename", now, 5, 10, 800);
    expect("its journal flush", later, 25, 6, 1000);

    let (ino, handle) = mounts.create_and_write("large", SMALL);
    let mut large = vec![1; MIB];
    let [now, later] = mounts.costs(|mounts, at| {
        large[0] = at as u8;
        let bytes = Bytes::copy_from_slice(&large);
        let offset = (at * MIB % (32 * MIB)) as u64;
        let write = Request::Write { ino, handle, offset, bytes, kind: WriteKind::At, sync: false };
        assert_eq!(mounts.call(0, write), Reply::Written(MIB as u32));
    });
    expect("write 1 MiB", now, 125, 30, 16_000);
    expect("its commit", later, 25, 4, 1000);

    let [now, _] = mounts.costs(|mounts, _| _ = mounts.call(0, Request::GetAttributes { ino }));
    expect("stat", now, 0, 0, 0);

    let [now, _] = mounts.costs(|mounts, at| {
        let ino = mounts.look_up(1, &format!("c{at}")).expect("the renamed file exists");
        let mode = OpenMode { read: true, ..OpenMode::default() };
        let Reply::Opened(handle) = mounts.call(1, Request::Open { ino, mode }) else { panic!() };
        let range = ByteRange { offset: 0, length: SMALL as u64 };
        match mounts.call(1, Request::Read { ino, handle, range, paged: true }) {
            Reply::Bytes(bytes) => assert_eq!(bytes.len(), SMALL),
            other => panic!("{other:?}"),
        }
        mounts.close(1, ino, handle);
    });
    expect("open, read, close on another mount", now, 50, 48, 11_000);
}
