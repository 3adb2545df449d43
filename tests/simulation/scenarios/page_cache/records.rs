//! A growing file of records, each of which is used only under its lock. The processes of both
//! mounts work concurrently in the same pages, and also count their turns in a mapped header.

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use dfs_client::Call;
use dfs_proto::level::Level;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId, ROOT};
use dfs_proto::wire::namespace::{LockWait, Query, SetAttributes, SetLock, WriteAt};
use libc::{O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::verdict::{Verdict, Violation};
use super::{cache_bytes, for_seeds, start_with};
use crate::calls::{create_file, name, write};
use crate::kernel::{Kernel, Linux, Load, Mapping, OpenFile, Race};
use crate::world::SECOND;

/// The data file, and the lock files.
const NAMES: [&str; 4] = ["records", "lock0", "lock1", "lock2"];
/// Record 0 is the header, in which each process has a counter.
const RECORD_BYTES: u64 = 300;
const COUNTER_BYTES: u64 = 8;
const TURNS: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Locking {
    /// fcntl(2) on the record itself.
    Ranges,
    /// flock(2) on one of this many lock files.
    Files(usize),
    /// Like `Files`, but the lock ends with its descriptor.
    ClosedFiles(usize),
    /// link(2) to one of this many names, with msync(2) before the unlink.
    Names(usize),
}

#[derive(Default)]
struct Shared {
    /// The value of all bytes of each record after the header. `None` until it is written.
    records: RefCell<Vec<Option<u8>>>,
    running: Cell<usize>,
    failure: Cell<Option<Status>>,
    violation: OnceCell<Violation>,
}

struct Process {
    kernel: Kernel,
    number: usize,
    inodes: [InodeId; 4],
    locking: Locking,
    shared: Rc<Shared>,
    random: Random,
}

fn bytes_of(record: usize) -> Range<u64> {
    (record as u64 + 1) * RECORD_BYTES..(record as u64 + 2) * RECORD_BYTES
}

impl Process {
    async fn open(&self, index: usize, flags: i32) -> Result<OpenFile, Status> {
        self.kernel.stat(ROOT, &name(NAMES[index])).await?;
        self.kernel.open(self.inodes[index], flags).await
    }

    async fn pause(&mut self) {
        let longest = if self.random.chance(1, 3) { 300_000 } else { 3000 };
        self.kernel.sleep(Duration::from_micros(self.random.below(longest))).await;
    }

    fn check(&self, what: &str, offset: u64, found: &[u8], expected: u8) {
        let bytes = Vec::from_iter((offset..).zip(found.to_vec()).filter(|it| it.1 != expected));
        if let Some((at, value)) = bytes.first() {
            self.kernel.trace(format_args!("gets a wrong result"));
            let why = format!("{what} has {value} at {at}, instead of {expected}");
            self.shared.violation.get_or_init(|| Violation { why, bytes });
        }
    }

    async fn take_turns(&mut self) -> Result<(), Status> {
        let file = self.open(0, O_RDWR).await?;
        let mapping = self.kernel.map(file).await.expect("O_RDWR files can be mapped");
        // Descriptors that are opened after the first write may bypass the page cache.
        self.kernel.sleep(Duration::from_millis(50)).await;
        let counter = self.number as u64 * COUNTER_BYTES..(self.number as u64 + 1) * COUNTER_BYTES;
        // With one lock for all records, new ones are added in order.
        let is_serial = matches!(self.locking, Locking::Files(1) | Locking::Names(1));
        for turn in 0..TURNS {
            let count = self.shared.records.borrow().len();
            let is_new = count == 0 || self.random.chance(2, 3);
            let mut record = if is_new { count } else { self.random.below(count as u64) as usize };
            self.shared.records.borrow_mut().extend((is_new && !is_serial).then_some(None));
            let lock = self.lock(file, record).await?;
            if is_new && is_serial {
                record = self.shared.records.borrow().len();
                self.shared.records.borrow_mut().push(None);
            }
            for _ in 0..=self.random.below(2) {
                self.pause().await;
                let found = self.kernel.load(mapping, counter.clone()).await?;
                self.check("a counter", counter.start, &found, turn);
            }
            self.update(file, mapping, record, is_serial).await?;
            self.kernel.store(mapping, counter.start, &[turn + 1; COUNTER_BYTES as usize]).await?;
            self.unlock(file, lock, record).await?;
            self.pause().await;
        }
        self.kernel.unmap(mapping).await;
        self.kernel.close(file).await
    }

    /// Checks the record, and gives it a new value, which is often zero.
    async fn update(
        &mut self,
        file: OpenFile,
        mapping: Mapping,
        record: usize,
        is_serial: bool,
    ) -> Result<(), Status> {
        let (range, old) = (bytes_of(record), self.shared.records.borrow()[record]);
        let is_zero = old.is_some() && self.random.chance(1, 2);
        let value = if is_zero { 0 } else { 1 + self.random.below(255) as u8 };
        let bytes = vec![value; RECORD_BYTES as usize];
        self.kernel.trace(format_args!("changes {range:?} from {old:?} to {value}"));
        if let Some(old) = old {
            self.check(
                "a record",
                range.start,
                &self.kernel.load(mapping, range.clone()).await?,
                old,
            );
        }
        match self.random.below(if is_serial && old.is_none() { 6 } else { 4 }) {
            0 | 1 => self.kernel.write(file, WriteAt::Offset(range.start), bytes.into()).await?,
            2 if old.is_none() => self.write_direct(O_WRONLY, range.start, bytes).await?,
            4 => self.write_direct(O_WRONLY | O_APPEND, range.start, bytes).await?,
            way => {
                if way == 5 {
                    let set = SetAttributes { size: Some(range.end), ..SetAttributes::default() };
                    self.kernel.setattr(file.ino, set).await?;
                } else if old.is_none() {
                    let range = ByteRange { offset: range.start, length: RECORD_BYTES };
                    self.kernel.allocate(file, range).await?;
                }
                self.kernel.store(mapping, range.start, &bytes).await?;
            }
        }
        self.shared.records.borrow_mut()[record] = Some(value);
        Ok(())
    }

    async fn write_direct(&self, flags: i32, offset: u64, bytes: Vec<u8>) -> Result<(), Status> {
        let file = self.open(0, flags).await?;
        let at = if flags & O_APPEND == 0 { WriteAt::Offset(offset) } else { WriteAt::End };
        self.kernel.write(file, at, bytes.into()).await?;
        self.kernel.close(file).await
    }

    /// Returns the descriptor that holds the lock.
    async fn lock(&mut self, data: OpenFile, record: usize) -> Result<OpenFile, Status> {
        let file = match self.locking {
            Locking::Ranges => data,
            Locking::Files(count) | Locking::ClosedFiles(count) => {
                self.open(1 + record % count, O_RDONLY).await?
            }
            Locking::Names(count) => loop {
                self.kernel.stat(ROOT, &name(NAMES[1])).await?;
                let name = name(&format!("held{}", record % count));
                match self.kernel.link(self.inodes[1], ROOT, &name).await {
                    Err(Status::Exists) => self.pause().await,
                    result => return result.map(|_| data),
                }
            },
        };
        self.set_lock(file, record, Some(LockMode::Exclusive)).await.map(|()| file)
    }

    async fn unlock(&self, data: OpenFile, file: OpenFile, record: usize) -> Result<(), Status> {
        match self.locking {
            Locking::Ranges => self.set_lock(file, record, None).await,
            Locking::Files(_) => {
                self.set_lock(file, record, None).await?;
                self.kernel.close(file).await
            }
            Locking::ClosedFiles(_) => self.kernel.close(file).await,
            Locking::Names(count) => {
                self.kernel.sync(data).await?;
                self.kernel.unlink(ROOT, &name(&format!("held{}", record % count))).await.map(drop)
            }
        }
    }

    async fn set_lock(
        &self,
        file: OpenFile,
        record: usize,
        mode: Option<LockMode>,
    ) -> Result<(), Status> {
        let Range { start: first, end } = bytes_of(record);
        let (kind, range) = match self.locking {
            Locking::Ranges => (LockKind::Fcntl, LockRange { first, last: end - 1 }),
            _ => (LockKind::Flock, LockRange::WHOLE),
        };
        let wait = if mode.is_some() { LockWait::Always } else { LockWait::Never };
        // Unlike the keys that the model's close(2) sends, which are thread numbers.
        let key = u64::MAX - file.handle.0;
        self.kernel.set_lock(file, SetLock { kind, key, range, mode, wait, pid: 1 }).await
    }

    /// Checks the stored file after all turns.
    async fn audit(&self, processes: usize) -> Result<(), Status> {
        let file = self.open(0, O_RDONLY | O_DIRECT).await?;
        let records = self.shared.records.borrow().clone();
        let size = bytes_of(records.len()).start;
        let content = self.kernel.read(file, 0..size + 1).await?.bytes;
        assert_eq!(content.len() as u64, size, "the final size");
        self.check("the header", 0, &content[..processes * COUNTER_BYTES as usize], TURNS);
        for (index, found) in content.chunks(RECORD_BYTES as usize).skip(1).enumerate() {
            let expected = records[index].expect("the record was written");
            self.check("a stored record", bytes_of(index).start, found, expected);
        }
        self.kernel.close(file).await
    }
}

fn share_records(seed: u64, linux: Linux, load: Load, locking: Locking) -> Verdict {
    let (mut run, mounts) = start_with(seed, linux, Level::OWN, cache_bytes(seed));
    let inodes = NAMES.map(|name| create_file(&mut run, mounts[0], name));
    let header = vec![0; RECORD_BYTES as usize];
    run.call(mounts[0], write(inodes[0], &header.into())).expect("a write");
    run.call(mounts[1], Call::Query(Query::Attributes { ino: inodes[0] })).expect("a stat");
    run.run_for(3 * SECOND);
    let (shared, mut random) = (Rc::new(Shared::default()), Random::new(seed));
    // A third process would often refresh the file for the other one on its mount.
    let processes = if random.chance(2, 3) { 2 } else { 4 };
    for (count, audits) in [(processes, false), (1, true)] {
        shared.running.set(count);
        for number in 0..count {
            let (pid, shared, random) = (mounts[number % 2], shared.clone(), random.fork());
            run.world.mount(pid).set_load(load);
            run.world.mount(pid).start_process(async move |kernel| {
                let mut process = Process { kernel, number, inodes, locking, shared, random };
                let result = if audits {
                    process.audit(processes).await
                } else {
                    process.take_turns().await
                };
                process.shared.failure.update(|first| first.or(result.err()));
                process.shared.running.update(|count| count - 1);
            });
            run.call(pid, Call::Map).expect("a call that wakes the mount");
        }
        run.run_until(3600 * SECOND, "sharing the records", |_| {
            let has_failed = shared.failure.get().is_some() || shared.violation.get().is_some();
            (shared.running.get() > 0 && !has_failed).then(|| "a process is blocked".into())
        });
        if let Some(violation) = shared.violation.get() {
            let mut races = mounts.map(|pid| run.world.mount(pid).kernel().races()).concat();
            // Nothing truncates this file.
            races.retain(|record| record.race != Race::LateTruncation);
            return violation.excuse(&races, inodes[0], true);
        }
        if let Some(status) = shared.failure.get() {
            assert!(load == Load::Stalling, "a call failed with {status:?}");
            break;
        }
    }
    Verdict::Correct
}

fn check(count: u64, lockings: &[Locking]) {
    for_seeds(count, |seed, linux, load| {
        share_records(seed, linux, load, lockings[(seed + seed / 4) as usize % lockings.len()])
    });
}

#[test]
fn range_locks_protect_records() {
    check(6, &[Locking::Ranges]);
    // Only recent kernels zero the bytes beyond their size.
    for_seeds(12, |seed, _, load| share_records(seed, Linux::V6_18, load, Locking::Ranges));
}

#[test]
fn lock_files_protect_records() {
    check(16, &[Locking::Files(3), Locking::Files(1), Locking::ClosedFiles(3)]);
}

#[test]
fn exclusive_names_protect_records() {
    check(12, &[Locking::Names(3), Locking::Names(1)]);
}
