//! Deadlock stress test: processes run mixed operations in one directory on two mounts, while a
//! random mount or node is suspended and resumed.
//!
//! Every system call must finish within the operation timeout, not counting the time its own mount
//! was suspended. Afterwards both mounts must show the same files. The workers are subprocesses of
//! this executable, so a hung call blocks nothing else. `DFS_SEED` selects other operations. For a
//! longer run:
//!
//!     DFS_SECONDS=300 cargo test --release --test real deadlock -- --nocapture

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_test_support::{Cluster, Mount, env_number, require, wait_until};

const DEFAULT_DURATION: Duration = Duration::from_secs(15);
/// On a slow machine, the run continues for up to [`OVERTIME_MAX`] to exceed this many calls.
const CALLS_MIN: u64 = 1000;
const OVERTIME_MAX: Duration = Duration::from_secs(120);
const WORKERS_PER_MOUNT: usize = 8;
/// Extra latency allowed on a loaded machine.
const SLACK: Duration = Duration::from_secs(5);
/// Maximum suspension of a mount. Exceeds the 4 s lease.
const STOP_MAX: Duration = Duration::from_secs(8);
/// Environment variable that passes the working directory to a worker.
const WORKER_ENV: &str = "DFS_HUNT_WORKER";

/// A worker's progress, parsed from the lines it prints before and after each operation.
#[derive(Default)]
struct Progress {
    /// The most recently started operation.
    what: String,
    /// Start time of the operation in flight, if any.
    since: Option<Instant>,
    calls: u64,
    /// Time that the worker's mount was stopped during this call.
    stopped: Duration,
    longest: (Duration, String),
    errors: BTreeMap<String, u64>,
    unexpected_errors: Vec<String>,
}

struct Worker {
    child: Child,
    mount: usize,
    progress: Arc<Mutex<Progress>>,
}

impl Worker {
    fn start(mount: usize, root: &Path, seed: u64) -> Self {
        let program = std::env::current_exe().expect("this program");
        let mut command = Command::new(program);
        command
            .args(["mount::deadlock::worker_process", "--exact", "--ignored"])
            .args(["--nocapture", "--test-threads=1"])
            .env(WORKER_ENV, root);
        command.env("DFS_SEED", seed.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("a worker starts");
        let progress = Arc::new(Mutex::new(Progress::default()));
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let shared = progress.clone();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                shared.lock().expect("not poisoned").parse_line(&line);
            }
        });
        Worker { child, mount, progress }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // Do not wait for it to exit: it may be stuck in a system call.
        let _ = self.child.kill();
    }
}

impl Progress {
    fn parse_line(&mut self, line: &str) {
        let Some((kind, rest)) = line.split_once(' ') else { return };
        match kind {
            "begin" => {
                (self.what, self.since, self.stopped) =
                    (rest.to_string(), Some(Instant::now()), Duration::ZERO);
            }
            "end" => {
                let Some(since) = self.since.take() else { return };
                let took = since.elapsed().saturating_sub(self.stopped);
                self.calls += 1;
                if took > self.longest.0 {
                    self.longest = (took, format!("{} ({rest})", self.what));
                }
                if rest != "ok" {
                    *self.errors.entry(rest.to_string()).or_default() += 1;
                }
            }
            "wrong" => self.unexpected_errors.push(rest.to_string()),
            _ => {}
        }
    }
}

/// Entry point of a worker process: runs random operations on a few names until stdin is closed.
#[test]
#[ignore = "subprocess of the deadlock test"]
fn worker_process() {
    let Some(root) = std::env::var_os(WORKER_ENV).map(PathBuf::from) else { return };
    let mut random = Random::new(dfs_test_support::seeds(0..1).start);
    let done = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let stop = done.clone();
    std::thread::spawn(move || {
        let _ = io::stdin().read(&mut [0]);
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    println!();
    let mut open: Vec<File> = Vec::new();
    while !done.load(std::sync::atomic::Ordering::Relaxed) {
        call(&mut random, &root, &mut open);
    }
}

/// Errors caused by races on the same names, or by a brief loss of the leader.
const EXPECTED_ERRNOS: [i32; 10] = [
    libc::ENOENT,
    libc::EEXIST,
    libc::ENOTDIR,
    libc::EISDIR,
    libc::ENOTEMPTY,
    libc::EINVAL,
    libc::ESTALE,
    libc::EAGAIN,
    libc::ELOOP,
    libc::EMLINK,
];

fn call(random: &mut Random, root: &Path, open: &mut Vec<File>) {
    let name = |random: &mut Random| {
        let directory =
            if random.chance(1, 2) { format!("d{}/", random.below(3)) } else { String::new() };
        root.join(format!("{directory}f{}", random.below(6)))
    };
    let one = name(random);
    let two = name(random);
    let directory = root.join(format!("d{}", random.below(3)));
    let length = [10u64, 3000, 20_000, 200_000][random.below(4) as usize];
    let bytes = vec![random.next() as u8; 1 + random.below(length) as usize];
    let offset = random.below(100_000);
    let file = (!open.is_empty()).then(|| random.below(open.len() as u64) as usize);
    let draw = random.below(22);
    // In the output, `draw` identifies the operation; see the match below.
    let what = format!("{draw} {}", one.strip_prefix(root).expect("below").display());
    println!("begin {what}");
    let result: io::Result<()> = match (draw, file) {
        (0..=2, _) => {
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&one).map(
                |file| {
                    open.push(file);
                    if open.len() > 4 {
                        open.remove(0);
                    }
                },
            )
        }
        (3..=5, Some(index)) => open[index].write_all_at(&bytes, offset),
        (6..=7, Some(index)) => open[index].read_at(&mut vec![0; bytes.len()], offset).map(drop),
        (8, Some(index)) => open[index].sync_all(),
        (9, Some(index)) => open[index].set_len(offset),
        (10, Some(index)) => map(&open[index], bytes[0]),
        (11, Some(index)) => {
            drop(open.remove(index));
            Ok(())
        }
        (12, Some(index)) => lock(&open[index]),
        (13, _) => fs::write(&one, &bytes),
        (14, _) => fs::read(&one).map(drop),
        (15, _) => fs::rename(&one, &two),
        (16, _) => fs::hard_link(&one, &two),
        (17, _) => fs::remove_file(&one),
        (18, _) => fs::create_dir(&directory).or_else(|_| fs::remove_dir(&directory)),
        (19, _) => fs::read_dir(&directory)
            .map(|entries| entries.flatten().for_each(|entry| drop(entry.metadata()))),
        (20, _) => fs::metadata(&one).map(drop),
        _ => fs::remove_file(root.join("link"))
            .or(Ok(()))
            .and_then(|()| symlink(&two, root.join("link"))),
    };
    match result {
        Ok(()) => println!("end ok"),
        Err(error) => {
            println!("end {error}");
            // If the session expired with dirty data, descriptors return EIO until they are
            // reopened.
            open.clear();
            if !error.raw_os_error().is_some_and(|errno| {
                EXPECTED_ERRNOS.contains(&errno) || errno == libc::EIO || errno == libc::ETIMEDOUT
            }) {
                println!("wrong {what}: {error}");
            }
        }
    }
}

/// Modifies the first byte through a shared mapping. Uses read(2), which returns EFAULT where a
/// plain store would raise SIGBUS.
fn map(file: &File, byte: u8) -> io::Result<()> {
    let length = file.metadata()?.len().min(4096) as usize;
    if length == 0 {
        return Ok(());
    }
    // SAFETY: the mapping is used by a system call only and unmapped below; the pipe's ends are
    // closed.
    unsafe {
        let mut pipe = [0; 2];
        let map = libc::mmap(
            std::ptr::null_mut(),
            length,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            0,
        );
        if map == libc::MAP_FAILED || libc::pipe(pipe.as_mut_ptr()) != 0 {
            return Err(io::Error::last_os_error());
        }
        libc::write(pipe[1], (&raw const byte).cast(), 1);
        // Fails harmlessly with EFAULT if the file was truncated in the meantime.
        libc::read(pipe[0], map, 1);
        let synced = libc::msync(map, length, libc::MS_SYNC);
        let error = io::Error::last_os_error();
        libc::munmap(map, length);
        libc::close(pipe[0]);
        libc::close(pipe[1]);
        if synced == 0 { Ok(()) } else { Err(error) }
    }
}

/// Takes a non-blocking flock and releases it.
fn lock(file: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open, and no pointers are passed.
    unsafe {
        if libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) != 0 {
            return Err(io::Error::last_os_error());
        }
        libc::flock(file.as_raw_fd(), libc::LOCK_UN);
    }
    Ok(())
}

/// Watches the workers for hung operations.
struct Watchdog {
    mounts: [Mount; 2],
    workers: Vec<Worker>,
    stopped_mount: Option<usize>,
    last_check: Instant,
}

impl Watchdog {
    /// Asserts that no operation is overdue, not counting the time its mount was suspended.
    fn check(&mut self) {
        let passed = self.last_check.elapsed();
        self.last_check = Instant::now();
        for worker in &self.workers {
            let mut progress = worker.progress.lock().expect("not poisoned");
            if self.stopped_mount == Some(worker.mount) {
                progress.stopped += passed;
            }
            let Some(since) = progress.since else { continue };
            let elapsed = since.elapsed().saturating_sub(progress.stopped);
            let within = limits::OP_TIMEOUT + SLACK;
            // An operation may consist of several system calls (open, truncate, write, close), each
            // of which can block.
            assert!(
                elapsed < 3 * within,
                "mount {}: a call has been blocked for {elapsed:?}: {}",
                worker.mount,
                progress.what
            );
            assert!(
                progress.unexpected_errors.is_empty(),
                "mount {}: {:?}",
                worker.mount,
                progress.unexpected_errors
            );
        }
    }

    fn calls(&self) -> u64 {
        self.workers.iter().map(|worker| worker.progress.lock().expect("not poisoned").calls).sum()
    }

    fn watch(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        wait_until(duration + 10 * SLACK, "the watch period ends", || {
            self.check();
            Instant::now() >= end
        });
    }
}

/// Recursively collects each path's attributes and content hash.
fn collect_files(root: &Path, below: &Path, found: &mut BTreeMap<PathBuf, String>) {
    for entry in
        fs::read_dir(root.join(below)).expect("readable").map(|entry| entry.expect("an entry"))
    {
        let path = below.join(entry.file_name());
        let metadata = fs::symlink_metadata(root.join(&path)).expect("an entry");
        let content = if metadata.is_dir() {
            collect_files(root, &path, found);
            String::new()
        } else if metadata.is_symlink() {
            format!("{:?}", fs::read_link(root.join(&path)).expect("a link").file_name())
        } else {
            blake3::hash(&fs::read(root.join(&path)).expect("a file")).to_string()
        };
        let mtime = (metadata.mtime(), metadata.mtime_nsec());
        let size = metadata.len();
        found.insert(
            path,
            format!(
                "{} {:o} {} {size} {mtime:?} {content}",
                metadata.ino(),
                metadata.mode(),
                metadata.nlink()
            ),
        );
    }
}

#[test]
fn p4_no_deadlock_under_random_suspensions() {
    require!(Fuse);
    let duration = env_number("DFS_SECONDS").map_or(DEFAULT_DURATION, Duration::from_secs);
    let seed = dfs_test_support::seeds(1..2).start;
    let mut random = Random::new(seed);
    let cluster = Cluster::start(3);
    let mounts = [Mount::new(&cluster), Mount::new(&cluster)];
    fs::create_dir(mounts[0].path().join("hunt")).unwrap();
    let roots = [mounts[0].path().join("hunt"), mounts[1].path().join("hunt")];
    let workers = (0..2 * WORKERS_PER_MOUNT)
        .map(|index| Worker::start(index % 2, &roots[index % 2], random.next()))
        .collect();
    let mut watchdog =
        Watchdog { mounts, workers, stopped_mount: None, last_check: Instant::now() };
    let end = Instant::now() + duration;
    let mut stops = 0;
    while Instant::now() < end || watchdog.calls() <= CALLS_MIN {
        assert!(Instant::now() < end + OVERTIME_MAX, "only {} calls were made", watchdog.calls());
        watchdog.watch(Duration::from_millis(random.below(3000)));
        let longest = [300, 2000, STOP_MAX.as_millis() as u64][random.below(3) as usize];
        let pause = Duration::from_millis(1 + random.below(longest));
        if random.chance(1, 2) {
            let mount = random.below(2) as usize;
            watchdog.mounts[mount].signal(libc::SIGSTOP);
            watchdog.check();
            watchdog.stopped_mount = Some(mount);
            watchdog.watch(pause);
            watchdog.mounts[mount].signal(libc::SIGCONT);
            watchdog.check();
            watchdog.stopped_mount = None;
        } else {
            // Stay below the failure detection timeout. Removing a voter would leave only two for
            // the rest of the run.
            let node = &cluster.nodes[random.below(3) as usize];
            node.pause();
            watchdog.watch(pause.min(Duration::from_millis(1500)));
            node.resume();
        }
        stops += 1;
    }
    watchdog.workers.iter_mut().for_each(|worker| drop(worker.child.stdin.take()));
    let within = 4 * (limits::OP_TIMEOUT + SLACK);
    wait_until(within, "all workers have ended", || {
        watchdog.check();
        watchdog.workers.iter_mut().all(|worker| matches!(worker.child.try_wait(), Ok(Some(_))))
    });
    report(&watchdog, stops, seed);
    let mut trees = [BTreeMap::new(), BTreeMap::new()];
    for (root, found) in roots.iter().zip(&mut trees) {
        collect_files(root, Path::new(""), found);
    }
    assert_eq!(trees[0], trees[1], "both mounts show the same tree");
}

/// Prints statistics, and checks the error rate and the maximum latency.
fn report(watchdog: &Watchdog, stops: u32, seed: u64) {
    let mut errors: BTreeMap<String, u64> = BTreeMap::new();
    let calls = watchdog.calls();
    let mut longest = (Duration::ZERO, String::new());
    for worker in &watchdog.workers {
        let progress = worker.progress.lock().expect("not poisoned");
        if progress.longest.0 > longest.0 {
            longest = progress.longest.clone();
        }
        for (error, count) in &progress.errors {
            *errors.entry(error.clone()).or_default() += count;
        }
    }
    eprintln!(
        "seed {seed}: {calls} calls, {stops} stops; longest on a running mount {:?}: {}; errors \
        {errors:?}",
        longest.0, longest.1
    );
    let unexpected: u64 =
        ["Input/output error (os error 5)", "Connection timed out (os error 110)"]
            .iter()
            .filter_map(|name| errors.get(*name))
            .sum();
    assert!(unexpected * 100 <= calls, "{unexpected} of {calls} calls failed");
    assert!(longest.0 < 3 * (limits::OP_TIMEOUT + SLACK), "{longest:?}");
}
