//! State of the kernel model: the dentry, attribute and page caches, and their locks.
//!
//! Cache lifetimes, the locks taken by invalidations, and the handling of stale replies follow
//! Linux 6.18 (fs/fuse). All times use the daemon's clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_mount::fs::requests::{CachePolicy, Context, Handle, Reply, Request};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId, Timestamp};

/// Unit of the page cache.
pub const PAGE: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Shared,
    Exclusive,
}

/// The object that a lock protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lockable {
    /// `i_rwsem`. Lookups and entry changes take it on a directory, and writes on a file.
    Inode(InodeId),
    /// The lock of one folio.
    Page(InodeId, u64),
}

/// A FIFO reader-writer lock.
#[derive(Debug, Default)]
struct Lock {
    holders: Vec<(u64, Mode)>,
    waiting: VecDeque<(u64, Mode)>,
}

/// A cached directory entry.
#[derive(Clone, Debug)]
pub struct Dentry {
    /// Distinguishes this dentry from a later one with the same name.
    pub serial: u64,
    /// `None` for a negative dentry.
    pub ino: Option<InodeId>,
    pub valid_until: Time,
    pub epoch: u64,
}

/// A cached inode.
#[derive(Clone, Debug)]
pub struct Inode {
    pub attributes: Attributes,
    pub valid_until: Time,
    /// Increases with every attribute change. The kernel ignores replies to requests sent before
    /// the last change.
    pub version: u64,
    /// `i_size`. An extending write updates it without waiting for new attributes.
    pub size: u64,
    /// The largest size in any reply, even an ignored one, or after any write.
    pub largest_size: u64,
    pub pages: BTreeMap<u64, Vec<u8>>,
    /// Pages modified through a shared mapping and not yet written back.
    pub dirty: BTreeSet<u64>,
    pub lookups: u64,
}

impl Inode {
    /// Creates an inode with a lookup count of one.
    fn new(attributes: Attributes, valid_until: Time, version: u64) -> Self {
        Inode {
            attributes,
            valid_until,
            version,
            size: attributes.size,
            largest_size: attributes.size,
            pages: BTreeMap::new(),
            dirty: BTreeSet::new(),
            lookups: 1,
        }
    }
}

/// An open file.
#[derive(Clone, Copy, Debug)]
pub struct OpenFile {
    pub handle: Handle,
    pub ino: InodeId,
    pub direct: bool,
}

/// The kernel state of one mount.
#[derive(Debug, Default)]
pub struct State {
    pub now: Time,
    /// The running task. Each task represents a thread.
    pub thread: u32,
    pub dentries: BTreeMap<(InodeId, Vec<u8>), Dentry>,
    pub inodes: BTreeMap<InodeId, Inode>,
    /// The FUSE dentry epoch. Dentries from an earlier epoch must be looked up again.
    pub epoch: u64,
    /// Whether the daemon can begin a new epoch.
    pub has_epochs: bool,
    /// The newest [`Inode::version`].
    pub attribute_version: u64,
    pub open: Vec<OpenFile>,
    /// Whether applications keep their descriptors open and reuse them.
    pub keeps_open: bool,
    locks: BTreeMap<Lockable, Lock>,
    next: u64,
    /// Requests that the daemon has not read yet.
    pub requests: VecDeque<(u64, Context, Request)>,
    pub forgets: Vec<(InodeId, u64)>,
    /// Inodes that the workload accessed by number, without a lookup. The daemon must increment
    /// their lookup counts.
    pub uncounted_lookups: Vec<InodeId>,
    /// Replies, and when the daemon wrote them.
    pub replies: BTreeMap<u64, ((Reply, CachePolicy), Time)>,
    /// Wake-up times of threads that are delayed after their reply, by request ID.
    pub scheduled: BTreeMap<u64, Time>,
    /// Files that are mapped, with the descriptor that keeps them open.
    pub mapped: BTreeMap<InodeId, Handle>,
    /// Files whose dirty pages could not be written back when they were dropped. The next msync
    /// reports the error.
    pub write_back_errors: BTreeMap<InodeId, Status>,
    /// Counts the state changes that may unblock a task.
    pub changes: u64,
}

impl State {
    pub fn new(now: Time, has_epochs: bool) -> Self {
        State { now, has_epochs, ..State::default() }
    }

    pub fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Queues for a lock. Returns a ticket for [`State::try_lock`].
    pub fn queue_lock(&mut self, what: Lockable, mode: Mode) -> u64 {
        let number = self.next_id();
        self.locks.entry(what).or_default().waiting.push_back((number, mode));
        number
    }

    /// Acquires the lock if it is available and this ticket is first in the queue.
    pub fn try_lock(&mut self, what: Lockable, number: u64) -> bool {
        let lock = self.locks.get_mut(&what).expect("a queued lock request");
        let Some(&(first, mode)) = lock.waiting.front() else { return false };
        let free = lock.holders.is_empty()
            || (mode == Mode::Shared && lock.holders.iter().all(|(_, held)| *held == Mode::Shared));
        if first != number || !free {
            return false;
        }
        lock.waiting.pop_front();
        lock.holders.push((number, mode));
        self.changes += 1;
        true
    }

    pub fn unlock(&mut self, what: Lockable, number: u64) {
        let lock = self.locks.get_mut(&what).expect("held");
        let before = lock.holders.len();
        lock.holders.retain(|(held, _)| *held != number);
        assert_eq!(before, lock.holders.len() + 1, "released a lock that was not held");
        if lock.holders.is_empty() && lock.waiting.is_empty() {
            self.locks.remove(&what);
        }
        self.changes += 1;
    }

    pub fn is_locked(&self, what: Lockable) -> bool {
        self.locks.get(&what).is_some_and(|lock| !lock.holders.is_empty())
    }

    /// Pages whose lock has holders or waiters.
    pub fn locked_pages(&self, ino: InodeId) -> Vec<u64> {
        let of = |what: &Lockable| match what {
            Lockable::Page(of, page) if *of == ino => Some(*page),
            _ => None,
        };
        self.locks.keys().filter_map(of).collect()
    }

    /// Queues a request for the daemon and returns its ID.
    pub fn send_request(&mut self, context: Context, request: Request) -> u64 {
        // No request may refer to an inode after its FORGET. The daemon relies on this: it drops
        // its state for a forgotten directory and assumes that the kernel has no dentries in it.
        let unknown =
            inodes_of(&request).into_iter().flatten().find(|ino| !self.inodes.contains_key(ino));
        assert_eq!(unknown, None, "request for an uncached inode: {request:?}");
        let number = self.next_id();
        self.requests.push_back((number, Context { pid: self.thread, ..context }, request));
        self.changes += 1;
        number
    }

    /// Returns the reply once it has arrived and the waiting thread has been scheduled.
    pub fn take_reply(&mut self, number: u64) -> Option<((Reply, CachePolicy), Time)> {
        if self.scheduled.get(&number).is_some_and(|at| *at > self.now) {
            return None;
        }
        self.scheduled.remove(&number);
        self.replies.remove(&number)
    }

    /// Caches a placeholder for an inode that is accessed by number.
    pub fn adopt(&mut self, ino: InodeId) {
        if self.inodes.contains_key(&ino) {
            return;
        }
        self.inodes.insert(ino, Inode::new(placeholder_attributes(ino), Time(0), 0));
        self.uncounted_lookups.push(ino);
        self.changes += 1;
    }

    /// Evicts an unused inode, as under memory pressure. No system call may be in progress.
    pub fn evict(&mut self, ino: InodeId) {
        let is_locked = self.locks.keys().any(|what| {
            let (Lockable::Inode(of) | Lockable::Page(of, _)) = what;
            *of == ino
        });
        let busy = is_locked || self.open.iter().any(|open| open.ino == ino);
        if busy || ino == dfs_proto::types::ROOT || self.mapped.contains_key(&ino) {
            return;
        }
        if let Some(inode) = self.inodes.remove(&ino) {
            // Dentries pin their parent, so they are evicted before it.
            self.dentries.retain(|(parent, _), dentry| *parent != ino && dentry.ino != Some(ino));
            self.forgets.push((ino, inode.lookups));
            self.changes += 1;
        }
    }

    /// Returns the dentry if it is cached and still valid.
    pub fn dentry(&self, parent: InodeId, name: &[u8]) -> Option<&Dentry> {
        let dentry = self.dentries.get(&(parent, name.to_vec()))?;
        (dentry.epoch == self.epoch && self.now < dentry.valid_until).then_some(dentry)
    }

    /// Inserts or replaces a dentry.
    pub fn instantiate(
        &mut self,
        parent: InodeId,
        name: &[u8],
        ino: Option<InodeId>,
        valid_until: Time,
        epoch: u64,
    ) {
        let serial = self.next_id();
        self.dentries.insert((parent, name.to_vec()), Dentry { serial, ino, valid_until, epoch });
        self.changes += 1;
    }

    pub fn drop_dentry(&mut self, parent: InodeId, name: &[u8]) {
        self.dentries.remove(&(parent, name.to_vec()));
        self.changes += 1;
    }

    /// Stores attributes from a reply. `version_before` is `attribute_version` when the request was
    /// sent. After [`Freshness::Changed`] the caller must drop the pages.
    pub fn update_attributes(
        &mut self,
        attributes: Attributes,
        valid_until: Time,
        version_before: u64,
    ) -> Freshness {
        self.attribute_version += 1;
        let version = self.attribute_version;
        self.changes += 1;
        let Some(inode) = self.inodes.get_mut(&attributes.ino) else {
            // Only lookups add inodes.
            self.inodes.insert(attributes.ino, Inode::new(attributes, valid_until, version));
            return Freshness::New;
        };
        inode.largest_size = inode.largest_size.max(inode.size).max(attributes.size);
        if inode.version > version_before {
            return Freshness::Stale;
        }
        // AUTO_INVAL_DATA: a different size or mtime means that the data changed.
        let changed = inode.size != attributes.size || inode.attributes.mtime != attributes.mtime;
        inode.version = version;
        (inode.attributes, inode.valid_until, inode.size) =
            (attributes, valid_until, attributes.size);
        if changed { Freshness::Changed } else { Freshness::Same }
    }

    /// The size update of a FUSE_NOTIFY_STORE that ends at `size`.
    pub fn extend_size(&mut self, ino: InodeId, size: u64) {
        let inode = self.inodes.get_mut(&ino).expect("an open file is cached");
        if size > inode.size {
            inode.size = size;
            self.invalidate_attributes(ino);
        }
    }

    /// Invalidates the cached attributes, and any that are in flight.
    pub fn invalidate_attributes(&mut self, ino: InodeId) {
        self.attribute_version += 1;
        let version = self.attribute_version;
        self.changes += 1;
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.version = version;
            inode.valid_until = Time(0);
        }
    }

    /// Returns the attributes if they are cached and still valid.
    pub fn attributes(&self, ino: InodeId) -> Option<Attributes> {
        let inode = self.inodes.get(&ino)?;
        (self.now < inode.valid_until)
            .then_some(Attributes { size: inode.size, ..inode.attributes })
    }
}

/// Placeholder attributes for [`State::adopt`].
fn placeholder_attributes(ino: InodeId) -> Attributes {
    let time = Timestamp::default();
    Attributes {
        ino,
        kind: FileKind::File,
        mode: 0,
        uid: 0,
        gid: 0,
        links: 1,
        size: 0,
        blocks: 0,
        atime: time,
        mtime: time,
        ctime: time,
        rdev: 0,
        version: 0,
        data_version: 0,
        parent: InodeId(0),
        xattrs: Default::default(),
        replicas: Default::default(),
    }
}

/// The inodes that a request refers to. Omits requests with a handle, because open inodes are
/// always cached.
fn inodes_of(request: &Request) -> [Option<InodeId>; 2] {
    match *request {
        Request::Lookup { parent, .. }
        | Request::MakeNode { parent, .. }
        | Request::Create { parent, .. }
        | Request::Unlink { parent, .. }
        | Request::RemoveDirectory { parent, .. } => [Some(parent), None],
        Request::Rename { from_parent, to_parent, .. } => [Some(from_parent), Some(to_parent)],
        Request::Link { ino, parent, .. } => [Some(ino), Some(parent)],
        Request::GetAttributes { ino }
        | Request::Revalidate { ino }
        | Request::SetAttributes { ino, .. }
        | Request::ReadLink { ino }
        | Request::Open { ino, .. }
        | Request::OpenDirectory { ino }
        | Request::Sync { ino, .. } => [Some(ino), None],
        _ => [None, None],
    }
}

/// How attributes from a reply compare with the cached ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    New,
    Same,
    Changed,
    Stale,
}
