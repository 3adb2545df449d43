//! The processes that share the file. Each checks the result of every call against the history.

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{LockWait, SetAttributes, SetLock, SetTime, WriteAt};
use libc::{O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::history::{History, Observer};
use super::verdict::Violation;
use crate::calls::name;
use crate::kernel::{Data, Kernel, Mapping, OpenFile, PAGE, Race};

pub const FILE_NAME: &str = "file";
/// Size of each mount's slot at the start of the file, for [`Role::SlotWriter`].
const SLOT_BYTES: u64 = 8;
/// A range that covers the file at any size.
const WHOLE_FILE: Range<u64> = 0..1 << 22;
/// Delays the first write, because descriptors opened after it may bypass the page cache.
const OPENING_TIME: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Takes turns with the other writers, and makes a few [`Step`]s in each.
    Writer,
    /// Overwrites bytes that nobody else changes, at any time.
    SlotWriter,
    /// Reads without locks, mostly near the end.
    Follower,
    /// Calls stat(2) and lists the directory.
    Watcher,
    /// Also sets the file's mtime, and adds and removes a hard link.
    Toucher,
    /// Checks the cached and the stored content once.
    Auditor,
}

/// How writers take turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// With flock(2), keeping their descriptors and mappings.
    Lock,
    /// With messages outside the file system, keeping their descriptors and mappings.
    Message,
    /// With messages, opening the file for each turn.
    Reopen,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Read,
    /// Reads the last two pages.
    ReadEnd,
    SendFile,
    SeekEnd,
    Append,
    /// Writes at an offset, which may extend the file.
    Write,
    /// Truncates the file and writes a new end.
    Rewrite,
    Touch,
    Sync,
    Load,
    Store,
    /// Stores into every other page, so that each needs its own writeback request, and unmaps.
    Scatter,
    Unmap,
}

#[derive(Clone, Copy)]
pub struct Workload {
    /// The processes on each mount.
    pub roles: [&'static [Role]; 2],
    pub handover: Handover,
    pub steps: &'static [Step],
    pub initial_size: u64,
    /// Number of turns of all writers together.
    pub turns: u64,
    /// `false` for the `nocache` option.
    pub uses_caches: bool,
}

/// What the processes know about each other.
#[derive(Default)]
pub struct Shared {
    pub history: RefCell<History>,
    /// Number of processes that have not ended.
    pub running: Cell<usize>,
    /// The first failed call, which ends the run.
    pub failure: Cell<Option<(Role, Status)>>,
    /// The first wrong result, which also ends the run.
    pub violation: OnceCell<Violation>,
    /// The stores of the latest turn that the other mount need not see yet.
    stores: RefCell<Vec<usize>>,
    turns: Cell<u64>,
    pauses_since_step: Cell<u64>,
    is_turn_taken: Cell<bool>,
}

pub struct Process {
    pub kernel: Kernel,
    pub mount: usize,
    pub ino: InodeId,
    pub role: Role,
    pub workload: Workload,
    pub shared: Rc<Shared>,
    pub random: Random,
}

/// A writer's descriptors.
struct Files {
    read_write: OpenFile,
    read_only: OpenFile,
    /// An `O_WRONLY` and an `O_APPEND` descriptor, which are opened on first use.
    direct: [Option<OpenFile>; 2],
    mapping: Option<Mapping>,
}

impl Process {
    pub async fn run(mut self) {
        let found = self.kernel.stat(ROOT, &name(FILE_NAME)).await;
        let result = match self.role {
            _ if found.is_err() => found.map(drop),
            Role::Writer => self.take_turns().await,
            Role::SlotWriter => self.write_slot().await,
            Role::Follower => self.follow().await,
            Role::Watcher | Role::Toucher => self.use_attributes().await,
            Role::Auditor => self.audit().await,
        };
        let failure = result.err().map(|status| (self.role, status));
        self.shared.failure.update(|first| first.or(failure));
        self.shared.running.update(|count| count - 1);
    }

    /// Sleeps between calls, and returns whether to go on. Processes slow down while no writer
    /// makes progress, which keeps long pauses cheap.
    async fn pause(&mut self) -> bool {
        self.shared.pauses_since_step.update(|count| count + 1);
        let longest = 1000 + 300 * self.shared.pauses_since_step.get();
        self.kernel.sleep(Duration::from_micros(self.random.below(longest))).await;
        self.shared.turns.get() < self.workload.turns
    }

    fn observe(&self, call: &str) -> Observer {
        self.kernel.trace(format_args!("{:?} begins {call}", self.role));
        self.shared.history.borrow().observe(self.mount)
    }

    fn check(&self, call: &str, check: impl FnOnce(&History) -> Result<(), Violation>) {
        if let Err(Violation { why, bytes }) = check(&self.shared.history.borrow()) {
            self.kernel.trace(format_args!("gets a wrong result"));
            let why = format!("{call} of a {:?} {why}", self.role);
            self.shared.violation.get_or_init(|| Violation { why, bytes });
        }
    }

    /// Zeros that nobody wrote are permitted only where `caches.md` says so: in a cached
    /// read that races with a change of the size.
    fn check_read(&self, call: &str, by: Observer, file: OpenFile, range: Range<u64>, data: &Data) {
        assert!(file.direct || self.workload.uses_caches, "nocache left a descriptor cached");
        let call = format!("{} {call}", if file.direct { "direct" } else { "cached" });
        self.check(&call, |history| {
            let is_exposed = !file.direct && self.role == Role::Follower;
            let is_racing = history.races_with_truncation(by);
            let is_padding = |at| data.padding.iter().any(|range| range.contains(&at));
            let may_be_zero = |at| is_exposed && (is_racing || is_padding(at));
            let end = range.start + data.bytes.len() as u64;
            history.check_end(by, &range, end)?;
            history.check_bytes(by, range.start, &data.bytes, may_be_zero)
        });
    }

    /// Returns where the read ended.
    async fn read(&self, file: OpenFile, range: Range<u64>) -> Result<u64, Status> {
        let by = self.observe("read");
        let races_before = self.kernel.races().len();
        let mut data = self.kernel.read(file, range.clone()).await?;
        let (end, mut checked) = (range.start + data.bytes.len() as u64, range);
        for record in &self.kernel.races()[races_before..] {
            // An unlocked read may stop at a reverted size, or find zeros beyond it.
            if record.race == Race::RevertedSize && !file.direct && self.role == Role::Follower {
                if end >= record.bytes.start {
                    checked.end = end;
                }
                data.padding.push(record.bytes.start..record.bytes.start.next_multiple_of(PAGE));
            }
        }
        self.check_read("read", by, file, checked, &data);
        Ok(end)
    }

    async fn write(&self, file: OpenFile, at: WriteAt, length: u64) -> Result<(), Status> {
        let offset = match at {
            WriteAt::Offset(offset) => offset,
            WriteAt::End => self.shared.history.borrow().size(),
        };
        let (change, bytes) = self.shared.history.borrow_mut().begin_write(offset..offset + length);
        self.kernel.trace(format_args!("writes {length} times {} at {offset}", bytes[0]));
        self.kernel.write(file, at, bytes.into()).await?;
        self.shared.history.borrow_mut().complete(change);
        Ok(())
    }

    async fn touch(&self) -> Result<(), Status> {
        let set = SetAttributes { mtime: Some(SetTime::Now), ..SetAttributes::default() };
        self.kernel.setattr(self.ino, set).await.map(drop)
    }

    async fn follow(&mut self) -> Result<(), Status> {
        let mut file = self.kernel.open(self.ino, O_RDONLY).await?;
        let mut offset = 0;
        while self.pause().await {
            offset = self.read(file, offset..offset + 4 * PAGE).await?;
            if self.random.chance(1, 4) {
                offset = 0;
            }
            if self.random.chance(1, 100) {
                self.kernel.close(file).await?;
                file = self.kernel.open(self.ino, O_RDONLY).await?;
            }
        }
        self.kernel.close(file).await
    }

    async fn use_attributes(&mut self) -> Result<(), Status> {
        while self.pause().await {
            match self.random.below(4) {
                0 if self.role == Role::Toucher => self.touch().await?,
                1 if self.role == Role::Toucher => {
                    let name = name(&format!("link{}", self.mount));
                    self.kernel.link(self.ino, ROOT, &name).await?;
                    self.kernel.unlink(ROOT, &name).await?;
                }
                0 => _ = self.kernel.list(ROOT).await?,
                1 => _ = self.kernel.stat(ROOT, &name(FILE_NAME)).await?,
                _ => {
                    let by = self.observe("fstat");
                    let size = self.kernel.getattr(self.ino).await?.size;
                    self.check("fstat", |history| history.check_end(by, &WHOLE_FILE, size));
                }
            }
        }
        Ok(())
    }

    async fn write_slot(&mut self) -> Result<(), Status> {
        let flags = if self.random.chance(1, 2) { O_WRONLY } else { O_RDWR };
        let file = self.kernel.open(self.ino, flags).await?;
        self.kernel.sleep(OPENING_TIME).await;
        while self.pause().await {
            self.write(file, WriteAt::Offset(self.mount as u64 * SLOT_BYTES), SLOT_BYTES).await?;
        }
        self.kernel.close(file).await
    }

    async fn audit(&self) -> Result<(), Status> {
        for flags in [O_RDONLY, O_RDONLY | O_DIRECT] {
            let file = self.kernel.open(self.ino, flags).await?;
            self.read(file, WHOLE_FILE).await?;
            self.kernel.close(file).await?;
        }
        Ok(())
    }

    async fn take_turns(&mut self) -> Result<(), Status> {
        let Workload { handover, steps, .. } = self.workload;
        let mut kept = if handover == Handover::Reopen { None } else { Some(self.open().await?) };
        self.kernel.sleep(OPENING_TIME).await;
        while self.pause().await {
            if let (Handover::Lock, Some(files)) = (handover, &kept) {
                self.flock(files, Some(LockMode::Exclusive)).await?;
                assert!(!self.shared.is_turn_taken.get(), "two processes hold the lock");
                // The previous holder may not have returned from its unlock yet.
                self.complete(self.shared.stores.take());
            }
            if self.shared.is_turn_taken.replace(true) {
                continue;
            }
            let mut files = match kept.take() {
                Some(files) => files,
                None => self.open().await?,
            };
            for _ in 0..=self.random.below(5) {
                let step = steps[self.random.below(steps.len() as u64) as usize];
                self.shared.pauses_since_step.set(0);
                self.step(&mut files, step).await?;
                // Let the mounts get delegations again.
                if self.random.chance(1, 60) {
                    self.kernel.sleep(Duration::from_millis(self.random.below(500))).await;
                }
            }
            match handover {
                Handover::Reopen => self.close(files).await?,
                Handover::Lock | Handover::Message => kept = Some(files),
            }
            self.shared.turns.update(|turns| turns + 1);
            self.shared.is_turn_taken.set(false);
            if let (Handover::Lock, Some(files)) = (handover, &kept) {
                let stores = self.shared.stores.borrow().clone();
                self.flock(files, None).await?;
                self.complete(stores);
            }
        }
        match kept {
            Some(files) => self.close(files).await,
            None => Ok(()),
        }
    }

    async fn open(&self) -> Result<Files, Status> {
        let read_write = self.kernel.open(self.ino, O_RDWR).await?;
        let read_only = self.kernel.open(self.ino, O_RDONLY).await?;
        Ok(Files { read_write, read_only, direct: [None; 2], mapping: None })
    }

    async fn open_once(&self, file: &mut Option<OpenFile>, flags: i32) -> Result<OpenFile, Status> {
        match *file {
            Some(file) => Ok(file),
            None => Ok(*file.insert(self.kernel.open(self.ino, flags).await?)),
        }
    }

    async fn close(&self, mut files: Files) -> Result<(), Status> {
        self.unmap(&mut files).await;
        for file in files.direct.into_iter().flatten().chain([files.read_only, files.read_write]) {
            self.kernel.close(file).await?;
        }
        if self.workload.handover != Handover::Lock {
            self.complete(self.shared.stores.take());
        }
        Ok(())
    }

    async fn flock(&self, files: &Files, mode: Option<LockMode>) -> Result<(), Status> {
        let file = files.read_write;
        let range = LockRange { first: 0, last: i64::MAX as u64 };
        let wait = if mode.is_some() { LockWait::Always } else { LockWait::Never };
        let lock = SetLock { kind: LockKind::Flock, key: file.handle.0, range, mode, wait, pid: 1 };
        self.kernel.set_lock(file, lock).await
    }

    fn complete(&self, changes: Vec<usize>) {
        changes.into_iter().for_each(|change| self.shared.history.borrow_mut().complete(change));
    }

    async fn mapping(&self, files: &mut Files) -> Mapping {
        if files.mapping.is_none() {
            files.mapping = self.kernel.map(files.read_write).await;
        }
        files.mapping.expect("O_RDWR files can be mapped")
    }

    async fn unmap(&self, files: &mut Files) {
        if let Some(mapping) = files.mapping.take() {
            self.kernel.unmap(mapping).await;
        }
    }

    async fn store(&self, files: &mut Files, range: Range<u64>) -> Result<(), Status> {
        let mapping = self.mapping(files).await;
        let (change, bytes) = self.shared.history.borrow_mut().begin_write(range.clone());
        self.kernel.trace(format_args!("stores {} at {range:?}", bytes[0]));
        self.kernel.store(mapping, range.start, &bytes).await?;
        self.shared.history.borrow_mut().complete_on(change, self.mount);
        self.shared.stores.borrow_mut().push(change);
        Ok(())
    }

    async fn step(&mut self, files: &mut Files, step: Step) -> Result<(), Status> {
        let size = self.shared.history.borrow().size();
        let offset = 2 * SLOT_BYTES + self.random.below(size - 2 * SLOT_BYTES);
        let longest = if self.random.chance(1, 6) { 2 * PAGE } else { 300 };
        let length = 1 + self.random.below(longest);
        let reader = if self.random.chance(1, 2) { files.read_write } else { files.read_only };
        let by = self.observe(&format!("{step:?}"));
        match step {
            Step::Read => _ = self.read(reader, WHOLE_FILE).await?,
            Step::ReadEnd => _ = self.read(reader, size.saturating_sub(2 * PAGE)..size).await?,
            Step::SendFile => {
                let data = self.kernel.send_file(reader, WHOLE_FILE).await?;
                self.check_read("sendfile", by, reader, WHOLE_FILE, &data);
            }
            Step::SeekEnd => {
                let end = self.kernel.seek_end(reader).await?;
                self.check("lseek", |history| history.check_end(by, &WHOLE_FILE, end));
            }
            Step::Append => {
                let file = self.open_once(&mut files.direct[1], O_WRONLY | O_APPEND).await?;
                self.write(file, WriteAt::End, length).await?;
            }
            Step::Write => {
                let file = match self.random.chance(1, 3) {
                    true => self.open_once(&mut files.direct[0], O_WRONLY).await?,
                    false => files.read_write,
                };
                let offset = if self.random.chance(1, 3) { size } else { offset };
                self.write(file, WriteAt::Offset(offset), length).await?;
            }
            Step::Rewrite => {
                let change = self.shared.history.borrow_mut().begin_truncation(offset);
                let set = SetAttributes { size: Some(offset), ..SetAttributes::default() };
                self.kernel.setattr(self.ino, set).await?;
                self.shared.history.borrow_mut().complete(change);
                self.write(files.read_write, WriteAt::Offset(offset), length).await?;
            }
            Step::Touch => self.touch().await?,
            Step::Sync => {
                self.kernel.sync(files.read_write).await?;
                self.complete(self.shared.stores.take());
            }
            Step::Load => {
                // A mapping may lag behind the slots, which the turn does not cover.
                let start = 2 * SLOT_BYTES;
                let bytes = self.kernel.load(self.mapping(files).await, start..size).await?;
                self.check("load", |history| history.check_bytes(by, start, &bytes, |_| false));
            }
            Step::Store => self.store(files, offset..size.min(offset + length)).await?,
            Step::Scatter => {
                for offset in (2 * SLOT_BYTES..size).step_by(2 * PAGE as usize) {
                    self.store(files, offset..offset + 1).await?;
                }
                self.unmap(files).await;
            }
            Step::Unmap => self.unmap(files).await,
        }
        Ok(())
    }
}
