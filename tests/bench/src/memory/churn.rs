//! Measures memory overhead while files of all sizes are created and deleted. The cluster stays
//! about 90% full, and is periodically filled until `ENOSPC`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dfs_proto::random::Random;
use dfs_test_support::TempDir;

use super::checked_file::{self, CheckedFile, Outcome};
use super::sampler::{Sample, Sampler};
use crate::harness::{Result, median, start_mount, start_nodes, unmount};

/// The maximum size of new files cycles through these values, each for `SIZE_LIMIT_TIME`. Small
/// files thus reuse the memory of large ones, and vice versa.
const SIZE_LIMITS: [u64; 4] =
    [checked_file::WRITE_BYTES_MAX, 64 << 10, checked_file::WRITE_BYTES_MAX, 1 << 20];
const SIZE_LIMIT_TIME: Duration = Duration::from_secs(75);
/// Above this space usage, workers delete more than they write.
const FULL_PERCENT: u64 = 90;
/// How often the cluster is filled completely.
const FILL_EVERY: Duration = Duration::from_secs(60);
/// The space of deleted files must be free again within this time.
const FREED_WITHIN: Duration = Duration::from_secs(10);
const COUNTERS: &[&str] = &["used %", "stored MiB", "operations", "refused"];
/// Indexes into [`COUNTERS`].
const USED_PERCENT: usize = 0;
const STORED_MIB: usize = 1;

#[derive(clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 30.0)]
    minutes: f64,
    #[arg(long, default_value = "512MiB")]
    memory: String,
    #[arg(long, default_value = "256MiB")]
    cache: String,
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Threads that change files, each in its own directory.
    #[arg(long, default_value_t = 2)]
    workers: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// State shared by the workers and the sampler.
struct Shared {
    root: PathBuf,
    started: Instant,
    end: Instant,
    /// Set while a worker fills the cluster. Suspends deletions.
    filling: AtomicBool,
    failed: AtomicBool,
    /// Bytes in all files.
    stored: AtomicU64,
    operations: AtomicU64,
    /// Number of operations that failed with `ENOSPC`.
    refused: AtomicU64,
    /// Number of times the cluster was filled.
    fills: AtomicU64,
    /// Bytes that were read and compared.
    verified: AtomicU64,
}

struct Worker {
    shared: Arc<Shared>,
    random: Random,
    directory: PathBuf,
    files: Vec<CheckedFile>,
    /// Counter for file names.
    names: u64,
    used_percent: u64,
    /// When this worker last filled the cluster.
    filled: Instant,
}

impl Worker {
    fn new(shared: &Arc<Shared>, number: u64, seed: u64) -> Result<Worker> {
        let directory = shared.root.join(number.to_string());
        std::fs::create_dir(&directory)?;
        let random = Random::new(seed + number);
        Ok(Worker {
            shared: shared.clone(),
            random,
            directory,
            files: Vec::new(),
            names: 0,
            used_percent: 0,
            filled: shared.started,
        })
    }

    /// Runs until the deadline and returns the remaining files. If `fills` is set, also fills the
    /// cluster every [`FILL_EVERY`].
    fn run(mut self, fills: bool) -> Result<Vec<CheckedFile>> {
        while Instant::now() < self.shared.end && !self.shared.failed.load(Ordering::Relaxed) {
            let done = if fills && self.filled.elapsed() >= FILL_EVERY {
                self.fill()
            } else {
                self.step()
            };
            done.inspect_err(|_| self.shared.failed.store(true, Ordering::Relaxed))?;
        }
        Ok(self.files)
    }

    /// Draws a log-uniform file size: 1 to 2 KiB is as likely as 1 to 2 MiB.
    fn size(&mut self, largest: u64) -> u64 {
        let share = self.random.below(1 << 32) as f64 / (1u64 << 32) as f64;
        (largest as f64).powf(share) as u64
    }

    /// The current maximum size of new files.
    fn largest(&self) -> u64 {
        let index = self.shared.started.elapsed().as_secs() / SIZE_LIMIT_TIME.as_secs();
        SIZE_LIMITS[index as usize % SIZE_LIMITS.len()]
    }

    /// A random index into `files`, or `None` if it is empty.
    fn random_file(&mut self) -> Option<usize> {
        let count = self.files.len() as u64;
        (count > 0).then(|| self.random.below(count) as usize)
    }

    /// Creates, changes, deletes or reads a file.
    fn step(&mut self) -> Result<()> {
        let count = self.shared.operations.fetch_add(1, Ordering::Relaxed);
        if count.is_multiple_of(16) || self.used_percent >= FULL_PERCENT {
            let (total, free) = checked_file::space(&self.shared.root)?;
            self.used_percent = (total - free) * 100 / total;
        }
        let filling = self.shared.filling.load(Ordering::Relaxed);
        let deletes = match (filling, self.used_percent >= FULL_PERCENT) {
            (true, _) => 0,
            (false, true) => 60,
            (false, false) => 15,
        };
        let largest = self.largest();
        match self.random.below(100) {
            choice if choice < deletes => self.delete(),
            choice if choice < 70 => {
                let size = self.size(largest);
                self.create(size).map(drop)
            }
            choice if choice < 82 => self.change(largest),
            _ => self.verify_some(),
        }
    }

    /// Updates the counters after a file's size changed from `before` to `after`.
    fn account(&self, before: u64, after: u64, done: Outcome) {
        self.shared.stored.fetch_add(after, Ordering::Relaxed);
        self.shared.stored.fetch_sub(before, Ordering::Relaxed);
        self.shared.refused.fetch_add(u64::from(done == Outcome::NoSpace), Ordering::Relaxed);
    }

    /// Creates a file, or occasionally rewrites an existing one.
    fn create(&mut self, size: u64) -> Result<Outcome> {
        let old = self.random_file().filter(|_| self.random.chance(1, 8));
        let index = old.unwrap_or_else(|| {
            self.names += 1;
            self.files.push(CheckedFile::new(self.directory.join(format!("f{}", self.names))));
            self.files.len() - 1
        });
        let file = &mut self.files[index];
        let before = file.length;
        let done = file.rewrite(&mut self.random, size)?;
        let after = file.length;
        // The create itself may have failed.
        if done == Outcome::NoSpace && after == 0 && !file.path.exists() {
            self.files.swap_remove(index);
        }
        self.account(before, after, done);
        Ok(done)
    }

    fn change(&mut self, largest: u64) -> Result<()> {
        let Some(index) = self.random_file() else { return Ok(()) };
        let size = self.size(largest.min(1 << 20));
        let file = &mut self.files[index];
        let before = file.length;
        let done = match self.random.below(4) {
            0 => {
                let length = self.random.below(before + before / 4 + 2);
                file.truncate(length)?
            }
            1 => file.append(&mut self.random, size)?,
            _ => {
                let at = self.random.below(before + 1);
                file.write_at(&mut self.random, at, size)?
            }
        };
        let after = file.length;
        self.account(before, after, done);
        Ok(())
    }

    fn delete(&mut self) -> Result<()> {
        let Some(index) = self.random_file() else { return Ok(()) };
        let file = self.files.swap_remove(index);
        std::fs::remove_file(&file.path)
            .map_err(|error| format!("unlink of {}: {error}", file.path.display()))?;
        self.account(file.length, 0, Outcome::Complete);
        Ok(())
    }

    fn verify_some(&mut self) -> Result<()> {
        let Some(index) = self.random_file() else { return Ok(()) };
        let read = self.files[index].verify(Some(&mut self.random))?;
        self.shared.verified.fetch_add(read, Ordering::Relaxed);
        Ok(())
    }

    /// Writes until `ENOSPC`, then checks that existing data is intact and that deleting frees
    /// space.
    fn fill(&mut self) -> Result<()> {
        self.shared.filling.store(true, Ordering::Relaxed);
        loop {
            let size = self.size(4 << 20).max(4 << 10);
            if self.create(size)? == Outcome::NoSpace {
                break;
            }
        }
        for _ in 0..50 {
            self.verify_some()?;
        }
        let full = self.shared.stored.load(Ordering::Relaxed);
        self.shared.filling.store(false, Ordering::Relaxed);
        for _ in 0..self.files.len() / 2 {
            self.delete()?;
        }
        let deleted = Instant::now();
        while self.create(1 << 20)? == Outcome::NoSpace {
            // This worker may have had little to delete, or another may have used the space.
            if self.shared.stored.load(Ordering::Relaxed) > full - full / 10 {
                break;
            }
            if deleted.elapsed() > FREED_WITHIN {
                return Err("still out of space after deleting half of the files".into());
            }
        }
        self.shared.fills.fetch_add(1, Ordering::Relaxed);
        self.filled = Instant::now();
        Ok(())
    }
}

pub fn run(options: &Options) -> Result<()> {
    let temp = TempDir::new();
    let nodes = start_nodes(&options.memory, options.nodes, &[]);
    let first = &nodes[0].address;
    let cache = ["--cache", options.cache.as_str()];
    let mount = start_mount(first, &cache, &temp.path().join("mount"));
    let started = Instant::now();
    let shared = Arc::new(Shared {
        root: mount.path().to_path_buf(),
        started,
        end: started + Duration::from_secs_f64(options.minutes * 60.0),
        filling: AtomicBool::new(false),
        failed: AtomicBool::new(false),
        stored: AtomicU64::new(0),
        operations: AtomicU64::new(0),
        refused: AtomicU64::new(0),
        fills: AtomicU64::new(0),
        verified: AtomicU64::new(0),
    });
    let counted = shared.clone();
    let sampler = Sampler::start(&nodes, &mount, COUNTERS, move || {
        let (total, free) = checked_file::space(&counted.root).unwrap_or((1, 1));
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed) as f64;
        let stored = load(&counted.stored) / f64::from(1 << 20);
        vec![
            (total - free) as f64 * 100.0 / total as f64,
            stored,
            load(&counted.operations),
            load(&counted.refused),
        ]
    });
    let workers: Vec<_> = (0..options.workers)
        .map(|number| {
            Worker::new(&shared, number, options.seed)
                .map(|worker| std::thread::spawn(move || worker.run(number == 0)))
        })
        .collect::<Result<_>>()?;
    let mut files = Vec::new();
    for worker in workers {
        files.append(&mut worker.join().map_err(|_| "a worker panicked")??);
    }
    let samples = sampler.stop()?;
    report(&shared, &samples, options.nodes);
    unmount(mount)?;
    let mount = start_mount(first, &cache, &temp.path().join("mount"));
    verify_and_delete_all(mount.path(), &files)
}

fn report(shared: &Shared, samples: &[Sample], nodes: usize) {
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let operations = load(&shared.operations);
    let refused = load(&shared.refused);
    let fills = load(&shared.fills);
    println!(
        "{operations} operations, {refused} failed with ENOSPC, filled {fills} times, {} \
        MiB compared",
        load(&shared.verified) >> 20
    );
    let full = samples
        .iter()
        .filter(|sample| sample.counted[USED_PERCENT] >= 80.0 && sample.counted[STORED_MIB] > 0.0);
    let replicas = nodes.min(2) as f64;
    let ratios = full.map(|sample| {
        let resident: f64 = sample.resident_mib[..nodes].iter().sum();
        resident / (replicas * sample.counted[STORED_MIB])
    });
    println!(
        "nodes have {:.2} bytes resident per byte stored on them: median of all samples with 80 % \
        used",
        median(ratios)
    );
}

/// Verifies all files on a fresh mount, then checks that deleting them frees all space.
fn verify_and_delete_all(root: &Path, files: &[CheckedFile]) -> Result<()> {
    let mut bytes = 0;
    for file in files {
        bytes += file.verify(None)?;
    }
    for file in files {
        std::fs::remove_file(&file.path)?;
    }
    println!("{} files with {} MiB intact on a fresh mount", files.len(), bytes >> 20);
    let deleted = Instant::now();
    loop {
        // Not all free space counts as available, even in an empty cluster.
        let space = dfs_test_support::posix::statvfs(root)?;
        let used = (space.f_blocks - space.f_bfree) * space.f_frsize;
        if used < 1 << 20 {
            println!(
                "all space is free {:.1} s after the last deletion",
                deleted.elapsed().as_secs_f64()
            );
            return Ok(());
        }
        if deleted.elapsed() > FREED_WITHIN {
            return Err(format!("{} MiB are still used", used >> 20).into());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
