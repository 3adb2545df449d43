//! The timing harness of `dfs bench`: repeats one workload in one directory for a set duration, and
//! records the elapsed time and CPU time.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_runtime::clock;

use super::cpu;
use super::source_tree::SourceTree;
use crate::interrupt;

/// Duration and data sizes of the workloads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// A workload is repeated for this long.
    pub time: Duration,
    /// Number of files used by `read-small`, `stat` and `list`.
    pub files: u64,
    /// Maximum number of files that `create` creates, however fast the file system is.
    pub created_max: u64,
    /// Blocks of 1 MiB in each of the four large files.
    pub blocks: u64,
    /// Files in the source tree.
    pub tree_files: usize,
}

impl Sizes {
    pub(crate) const FULL: Sizes = Sizes {
        time: Duration::from_millis(500),
        files: 1000,
        created_max: 20_000,
        blocks: 64,
        tree_files: 1500,
    };
    pub(crate) const QUICK: Sizes = Sizes {
        time: Duration::from_millis(100),
        files: 200,
        created_max: 2000,
        blocks: 8,
        tree_files: 300,
    };
}

/// Settings shared by all measurements.
pub(crate) struct Plan {
    pub sizes: Sizes,
    pub tree: SourceTree,
    /// The `--tar` archive, which replaces the built-in tree.
    pub archive: Option<PathBuf>,
    /// Whether to drop the kernel's caches before reading.
    pub cold: bool,
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Sample {
    pub operations: u64,
    pub seconds: f64,
    /// System-wide CPU time.
    pub cpu_seconds: f64,
}

/// A measurement in progress.
pub(crate) struct Run<'a> {
    pub plan: &'a Plan,
    /// Working directory, initially empty and private to this measurement.
    pub directory: PathBuf,
    /// Directory for input files that are reused across rounds.
    pub fixtures: PathBuf,
    /// `directory` on another mount, if there is one.
    pub remote: Option<PathBuf>,
    /// Unique per measurement, so that each writes different data.
    pub seed: u64,
    pub sample: Sample,
    /// When [`Run::should_continue`] was first called.
    started: Option<Time>,
}

impl<'a> Run<'a> {
    pub(crate) fn new(plan: &'a Plan, directory: PathBuf, fixtures: PathBuf, seed: u64) -> Self {
        let sample = Sample::default();
        Run { plan, directory, fixtures, remote: None, seed, sample, started: None }
    }

    /// [`Run::directory`] on another mount.
    pub(crate) fn remote(&self) -> io::Result<PathBuf> {
        self.remote.clone().ok_or_else(|| io::Error::other("there is no other mount"))
    }

    /// Whether the workload should run another iteration. Always true on the first call. Stops when
    /// the timed work reaches [`Sizes::time`], or when the total time, including untimed setup,
    /// reaches three times that.
    pub(crate) fn should_continue(&mut self) -> bool {
        let time = self.plan.sizes.time;
        let now = clock::now();
        let started = *self.started.get_or_insert(now);
        self.sample.seconds < time.as_secs_f64() && now.since(started) < 3 * time
    }

    /// Times `work`, which returns the number of operations it performed. Dirty data from earlier
    /// work is flushed first. The CPU time, but not the elapsed time, includes flushing the data
    /// that `work` left buffered.
    pub(crate) fn timed(&mut self, work: impl FnOnce() -> io::Result<u64>) -> io::Result<()> {
        interrupt::check_io()?;
        write_back(&self.directory)?;
        let cpu = cpu::busy_seconds()?;
        let started = clock::now();
        self.sample.operations += work()?;
        self.sample.seconds += clock::now().since(started).as_secs_f64();
        write_back(&self.directory)?;
        self.sample.cpu_seconds += cpu::busy_seconds()? - cpu;
        Ok(())
    }

    /// Times an operation that each of `threads` threads repeats until the time is up, at most
    /// `max_operations` times. `start` sets up a thread and returns its operation, which is called
    /// with the index 0, 1, 2 and so on.
    pub(crate) fn repeat<F: FnMut(u64) -> io::Result<()>>(
        &mut self,
        threads: u64,
        max_operations: u64,
        start: impl Fn(u64) -> io::Result<F> + Sync,
    ) -> io::Result<()> {
        let time = self.plan.sizes.time;
        self.timed(|| in_threads(threads, max_operations, clock::now() + time, start))
    }

    /// Like [`Run::repeat`], for reads. The indexes `0..count` make one pass over the data. A warm
    /// run makes an untimed pass first. A cold run drops the caches and makes at most one pass.
    pub(crate) fn repeat_reads<F: FnMut(u64) -> io::Result<()>>(
        &mut self,
        threads: u64,
        count: u64,
        start: impl Fn(u64) -> io::Result<F> + Sync,
    ) -> io::Result<()> {
        if self.plan.cold {
            write_back(&self.fixtures)?;
            drop_caches()?;
            return self.repeat(threads, count, start);
        }
        in_threads(threads, count, Time::NEVER, &start)?;
        self.repeat(threads, u64::MAX, |thread| {
            let mut operation = start(thread)?;
            Ok(move |index| operation(index % count))
        })
    }
}

/// Runs an operation in several threads as described at [`Run::repeat`], without timing it. Returns
/// the total number of operations.
pub(crate) fn in_threads<F: FnMut(u64) -> io::Result<()>>(
    threads: u64,
    max_operations: u64,
    end: Time,
    start: impl Fn(u64) -> io::Result<F> + Sync,
) -> io::Result<u64> {
    sum_over_threads(threads, &|thread| {
        let mut operation = start(thread)?;
        let mut done = 0;
        while done < max_operations && (done == 0 || clock::now() < end) {
            interrupt::check_io()?;
            operation(done)?;
            done += 1;
        }
        Ok(done)
    })
}

/// Runs `worker` on each thread and sums the results. Takes a trait object, so that the thread
/// spawning code is not compiled again for every workload.
fn sum_over_threads(
    threads: u64,
    worker: &(dyn Fn(u64) -> io::Result<u64> + Sync),
) -> io::Result<u64> {
    if threads == 1 {
        return worker(0);
    }
    std::thread::scope(|scope| {
        let running: Vec<_> =
            (0..threads).map(|thread| scope.spawn(move || worker(thread))).collect();
        running.into_iter().map(|thread| thread.join().expect("workload panicked")).sum()
    })
}

/// Flushes the file system's dirty data. `syncfs` never reaches a FUSE server, and not every file
/// system supports `fsync` on a directory, so this tries both and ignores their errors.
pub(crate) fn write_back(directory: &Path) -> io::Result<()> {
    let directory = File::open(directory)?;
    let _ = directory.sync_all();
    let _ = nix::unistd::syncfs(&directory);
    Ok(())
}

/// Drops the kernel's page, dentry and inode caches.
pub(crate) fn drop_caches() -> io::Result<()> {
    fs::write("/proc/sys/vm/drop_caches", "3")
}
