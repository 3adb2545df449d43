//! State of the kernel model: the dentry, attribute and page caches, and their locks.
//! All times use the daemon's clock.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Arguments;
use std::ops::Range;
use std::panic::Location;
use std::rc::Rc;

use dfs_mount::fs::requests::{Handle, OpenMode};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId, SessionId, Timestamp};

use super::connection::Connection;
use super::proc::Proc;
use super::races::{Race, RaceRecord};
use super::threads::Load;
use super::version::Linux;

/// Unit of the page cache.
pub const PAGE: u64 = 4096;

/// The key of `s_vfs_rename_mutex` among the inode locks. The model's renames share it, so that it
/// only keeps dentries from being moved.
pub const RENAME_LOCK: InodeId = InodeId(u64::MAX);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Shared,
    Exclusive,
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

#[derive(Clone, PartialEq)]
pub enum CachedAcl {
    /// The sentinel of the one request whose reply will be cached.
    Fetching(u64),
    Known(bytes::Bytes),
}

/// A page of a file. Threads may keep using it after it has left the cache.
pub struct Page {
    pub ino: InodeId,
    pub index: u64,
    pub bytes: RefCell<Vec<u8>>,
    pub is_up_to_date: Cell<bool>,
    pub is_locked: Cell<bool>,
    pub is_dirty: Cell<bool>,
    /// The daemon's session when the page entered the cache.
    pub session: SessionId,
    /// Whether a write has added the page, and has no reply yet.
    pub is_being_added: Cell<bool>,
    /// The file's size when a writeback zeroed the rest of the page, since the last write into it.
    pub zeroed_at_size: Cell<Option<u64>>,
    /// The file's size when the page left the cache.
    pub dropped_at_size: Cell<Option<u64>>,
}

impl Page {
    pub fn new(ino: InodeId, index: u64, session: SessionId) -> Rc<Page> {
        Rc::new(Page {
            ino,
            index,
            bytes: RefCell::new(vec![0; PAGE as usize]),
            is_up_to_date: Cell::new(false),
            is_locked: Cell::new(false),
            is_dirty: Cell::new(false),
            session,
            is_being_added: Cell::new(false),
            zeroed_at_size: Cell::new(None),
            dropped_at_size: Cell::new(None),
        })
    }

    pub fn unlock(&self) {
        assert!(self.is_locked.replace(false), "unlocked a page that was not locked");
    }

    pub fn indexes(&self) -> Range<u64> {
        self.index..self.index + 1
    }

    /// The part of a file range that is in this page.
    pub fn clamp(&self, range: &Range<u64>) -> Range<u64> {
        range.start.max(self.index * PAGE)..range.end.min((self.index + 1) * PAGE)
    }

    /// Appends this page's part of a file range to `buffer`.
    pub fn copy_to(&self, range: &Range<u64>, buffer: &mut Vec<u8>) {
        let part = self.clamp(range);
        let start = (part.start % PAGE) as usize;
        buffer.extend_from_slice(&self.bytes.borrow()[start..][..part.count()]);
    }

    /// Stores this page's part of `bytes`, which belong at `offset` in the file.
    pub fn copy_from(&self, offset: u64, bytes: &[u8]) {
        let part = self.clamp(&(offset..offset + bytes.len() as u64));
        if !part.is_empty() {
            let bytes = &bytes[(part.start - offset) as usize..(part.end - offset) as usize];
            let start = (part.start % PAGE) as usize;
            self.bytes.borrow_mut()[start..][..bytes.len()].copy_from_slice(bytes);
        }
    }
}

/// A set of attributes. Each includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fields {
    None,
    Permissions,
    Size,
    All,
}

/// The writeback state of a file.
#[derive(Default)]
pub struct Writeback {
    /// The pages that are queued, or whose request has no reply yet.
    pub pages: BTreeSet<u64>,
    /// Copies of the pages that have no request yet.
    pub queued: BTreeMap<u64, Vec<u8>>,
    /// `FUSE_NOWRITE`.
    pub is_blocked: bool,
    /// The open files that have been mapped. Requests may use any of them.
    pub handles: BTreeSet<Handle>,
    /// The error for the next fsync or close.
    pub error: Option<Status>,
}

/// A cached inode.
pub struct Inode {
    /// The size is `i_size`, which reads use even if it is not valid.
    pub attributes: Attributes,
    /// The complement of `inval_mask`.
    pub valid: Fields,
    pub valid_until: Time,
    /// `attr_version`, which increases with every attribute change.
    pub version: u64,
    /// `FUSE_I_SIZE_UNSTABLE`: a truncation or an extending cached write is in progress.
    pub is_size_unstable: bool,
    pub pages: BTreeMap<u64, Rc<Page>>,
    pub writeback: Writeback,
    pub lookups: u64,
    /// Whether a cached write is in progress.
    pub has_cached_write: bool,
    /// Number of direct writes that share the inode lock.
    pub parallel_writes: u32,
    /// Number of cached writes that failed.
    pub failed_writes: u64,
}

impl Inode {
    /// Creates an inode with a lookup count of one.
    pub fn new(attributes: Attributes) -> Self {
        Inode {
            attributes,
            valid: Fields::None,
            valid_until: Time(0),
            version: 0,
            is_size_unstable: false,
            pages: BTreeMap::new(),
            writeback: Writeback::default(),
            lookups: 1,
            has_cached_write: false,
            parallel_writes: 0,
            failed_writes: 0,
        }
    }

    /// Invalidates all other attributes. This does not affect replies in flight.
    pub fn keep_only(&mut self, fields: Fields) {
        self.valid = self.valid.min(fields);
    }

    /// Whether the kernel ignores the reply to a request that began at this attribute version.
    pub fn ignores_reply(&self, version: u64) -> bool {
        self.version > version || self.is_size_unstable
    }
}

/// An open file.
#[derive(Clone, Copy, Debug)]
pub struct OpenFile {
    pub handle: Handle,
    pub ino: InodeId,
    pub mode: OpenMode,
    /// `FOPEN_DIRECT_IO`.
    pub direct: bool,
}

/// The kernel state of one mount.
pub struct State {
    pub linux: Linux,
    pub load: Load,
    /// Whether a thread tends to pause at a preemption point.
    pub slow_points: BTreeMap<(u32, &'static Location<'static>), bool>,
    pub random: Random,
    pub now: Time,
    /// The running task. Each task represents a thread, and 0 the daemon.
    pub thread: u32,
    pub hides_threads: bool,
    pub proc: Proc,
    /// Whether a cached write first asks for the file's capabilities, as it does in Linux.
    pub asks_for_capabilities: bool,
    /// Whether all files are opened with `FOPEN_PARALLEL_DIRECT_WRITES`.
    pub has_parallel_writes: bool,
    /// The threads that are removing dentries, their directory, and whether they await its lock.
    pub removals: BTreeMap<u32, (InodeId, bool)>,
    /// How long those threads may lack a CPU, whatever the load.
    pub removal_delay: std::time::Duration,
    pub acls: BTreeMap<InodeId, CachedAcl>,
    pub dentries: BTreeMap<(InodeId, Vec<u8>), Dentry>,
    pub inodes: BTreeMap<InodeId, Inode>,
    /// The FUSE dentry epoch. Dentries from an earlier epoch must be looked up again.
    pub epoch: u64,
    /// The newest [`Inode::version`].
    pub attribute_version: u64,
    /// Descriptors that applications left open for reuse.
    pub open: Vec<OpenFile>,
    /// Whether applications keep their descriptors open and reuse them.
    pub keeps_open: bool,
    locks: BTreeMap<InodeId, Lock>,
    next: u64,
    pub connection: Connection,
    pub races: Vec<RaceRecord>,
    /// The daemon's current session.
    pub session: SessionId,
    /// The pages that the running thread has just stored into.
    pub stores: Vec<Rc<Page>>,
    pub forgets: Vec<(InodeId, u64)>,
    /// Inodes that the workload accessed by number, without a lookup. The daemon must increment
    /// their lookup counts.
    pub uncounted_lookups: Vec<InodeId>,
    /// The sleeping threads, by wake-up time.
    pub timers: BTreeSet<(Time, u32)>,
    /// The kernel's name in the log, if `DFS_SIM_LOG` is set.
    log_name: Option<u16>,
    /// Counts the state changes that may unblock a task.
    pub changes: u64,
}

impl State {
    pub fn new(now: Time, linux: Linux, seed: u64) -> Self {
        State {
            linux,
            load: Load::Light,
            slow_points: BTreeMap::new(),
            random: Random::new(seed),
            now,
            thread: 0,
            hides_threads: false,
            proc: Proc::new(!seed),
            asks_for_capabilities: false,
            has_parallel_writes: false,
            removals: BTreeMap::new(),
            removal_delay: Default::default(),
            acls: BTreeMap::new(),
            dentries: BTreeMap::new(),
            inodes: BTreeMap::new(),
            epoch: 0,
            attribute_version: 0,
            open: Vec::new(),
            keeps_open: false,
            locks: BTreeMap::new(),
            next: 0,
            connection: Connection::default(),
            races: Vec::new(),
            session: SessionId(0),
            stores: Vec::new(),
            forgets: Vec::new(),
            uncounted_lookups: Vec::new(),
            timers: BTreeSet::new(),
            log_name: std::env::var_os("DFS_SIM_LOG").map(|_| seed as u16),
            changes: 0,
        }
    }

    /// Logs a step of the running thread.
    pub fn trace(&self, step: Arguments) {
        if let Some(name) = self.log_name {
            eprintln!("K{name:04x} {} T{} {:.900}", self.now.0, self.thread, step.to_string());
        }
    }

    pub fn record_race(&mut self, race: Race, ino: InodeId, bytes: Range<u64>) {
        self.trace(format_args!("has the race {race:?} in {bytes:?} of {ino}"));
        self.races.push(RaceRecord { race, ino, bytes });
    }

    pub fn inode(&mut self, ino: InodeId) -> &mut Inode {
        self.inodes.get_mut(&ino).expect("an inode in use is cached")
    }

    /// `i_size_read`.
    pub fn size(&self, ino: InodeId) -> u64 {
        self.inodes[&ino].attributes.size
    }

    pub fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Queues for a lock. Returns a ticket for [`State::try_lock`].
    pub fn queue_lock(&mut self, ino: InodeId, mode: Mode) -> u64 {
        let number = self.next_id();
        self.locks.entry(ino).or_default().waiting.push_back((number, mode));
        number
    }

    /// Acquires the lock if it is available and this ticket is first in the queue.
    pub fn try_lock(&mut self, ino: InodeId, number: u64) -> bool {
        let lock = self.locks.get_mut(&ino).expect("a queued lock request");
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

    pub fn is_locked(&self, ino: InodeId) -> bool {
        self.locks.get(&ino).is_some_and(|lock| !lock.holders.is_empty())
    }

    pub fn unlock(&mut self, ino: InodeId, number: u64) {
        let lock = self.locks.get_mut(&ino).expect("held");
        let before = lock.holders.len();
        lock.holders.retain(|(held, _)| *held != number);
        assert_eq!(before, lock.holders.len() + 1, "released a lock that was not held");
        if lock.holders.is_empty() && lock.waiting.is_empty() {
            self.locks.remove(&ino);
        }
        self.changes += 1;
    }

    /// Caches a placeholder for an inode that is accessed by number.
    pub fn adopt(&mut self, ino: InodeId) {
        if self.inodes.contains_key(&ino) {
            return;
        }
        self.inodes.insert(ino, Inode::new(placeholder_attributes(ino)));
        self.uncounted_lookups.push(ino);
        self.changes += 1;
    }

    /// Evicts an unused inode, as under memory pressure. No system call may be in progress.
    pub fn evict(&mut self, ino: InodeId) {
        if ino == dfs_proto::types::ROOT || self.open.iter().any(|open| open.ino == ino) {
            return;
        }
        if let Some(inode) = self.inodes.remove(&ino) {
            // Dentries pin their parent, so they are evicted before it.
            self.dentries.retain(|(parent, _), dentry| *parent != ino && dentry.ino != Some(ino));
            self.acls.remove(&ino);
            self.forgets.push((ino, inode.lookups));
            self.changes += 1;
        }
    }

    /// Returns the dentry if it is cached and still valid.
    pub fn dentry(&self, parent: InodeId, name: &[u8]) -> Option<&Dentry> {
        let dentry = self.dentries.get(&(parent, name.to_vec()))?;
        (dentry.epoch == self.epoch && self.now < dentry.valid_until).then_some(dentry)
    }

    /// `d_splice_alias`: a directory has only one dentry, which moves to where it is found. Returns
    /// `false` if the locks for that are busy, because `__d_unalias` only tries them.
    pub fn take_alias(&mut self, parent: InodeId, name: &[u8], found: &Attributes) -> bool {
        if found.kind != FileKind::Directory {
            return true;
        }
        let Some((old, _)) = self.dentries.iter().find(|((directory, text), dentry)| {
            dentry.ino == Some(found.ino) && (*directory, &text[..]) != (parent, name)
        }) else {
            return true;
        };

        let has_writer = self.locks.get(&old.0).is_some_and(|lock| {
            lock.holders.iter().chain(&lock.waiting).any(|(_, mode)| *mode == Mode::Exclusive)
        });
        let is_busy = has_writer || self.is_locked(RENAME_LOCK);
        if old.0 != parent && is_busy {
            self.trace(format_args!("cannot move the dentry of {}", found.ino));
            // Linux has already invalidated any dentry that this name had for another inode.
            self.drop_dentry(parent, name);
            return false;
        }

        let (old_parent, old_name) = old.clone();
        self.drop_dentry(old_parent, &old_name);
        true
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
        // Parallel lookups and listings share a dentry.
        let same = self
            .dentries
            .get(&(parent, name.to_vec()))
            .filter(|old| (old.ino, old.epoch) == (ino, epoch));
        let serial = same.map(|old| old.serial).unwrap_or_else(|| self.next_id());
        self.dentries.insert((parent, name.to_vec()), Dentry { serial, ino, valid_until, epoch });
        self.changes += 1;
    }

    pub fn drop_dentry(&mut self, parent: InodeId, name: &[u8]) {
        self.dentries.remove(&(parent, name.to_vec()));
        self.changes += 1;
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
