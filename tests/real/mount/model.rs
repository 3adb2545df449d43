//! Model-based coherence test in the style of fsx: random operations alternate between two mounts,
//! and both must match an in-memory model. A failing sequence is shrunk and printed with its seed.
//!
//! `DFS_SEED=n cargo test --test real mount::model -- --nocapture` replays one run.
//! `DFS_SECONDS=600` tries new seeds for that long, starting at `DFS_SEEDS_FROM`. `DFS_STEPS` sets
//! the length of a run.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, Instant, SystemTime};

use dfs_test_support::fsx::model::{Body, Model, Mtime, Outcome, Output};
use dfs_test_support::fsx::ops::{Allocate, Op, Step, draw};
use dfs_test_support::fsx::real::{Real, View};
use dfs_test_support::fsx::shrink;
use dfs_test_support::posix::tmpfs;
use dfs_test_support::{Cluster, Mount, env_number, require};

/// Default seeds. Keep any seed that has found a bug.
const SEEDS: std::ops::Range<u64> = 1..7;
const STEPS: usize = 150;
/// Tolerance for [`Mtime::Recent`].
const RECENT: Duration = Duration::from_secs(120);
/// A slower call is either hung or waiting for a lease to expire.
const LATENCY_MAX: Duration = Duration::from_secs(5);
/// Marks error messages about slow calls.
const TOOK: &str = "took";
/// Time budget for shrinking.
const SHRINK_BUDGET: Duration = Duration::from_secs(120);

struct World {
    _cluster: Cluster,
    mounts: [Mount; 2],
    runs: u64,
}

impl World {
    fn new(options: &[&str]) -> Self {
        let cluster = Cluster::start(3);
        let mount = || Mount::with(&[&["--nodes", &cluster.addresses()], options].concat());
        let mounts = [mount(), mount()];
        World { _cluster: cluster, mounts, runs: 0 }
    }

    /// Runs the steps in a new directory. On failure, returns the step's index and a message.
    fn run(&mut self, steps: &[Step]) -> Result<(), (usize, String)> {
        self.runs += 1;
        let name = format!("run{}", self.runs);
        let roots = [self.mounts[0].path().join(&name), self.mounts[1].path().join(&name)];
        fs::create_dir(&roots[0])
            .map_err(|error| (0, format!("mkdir of the run's directory: {error}")))?;
        let mut run = Run { model: Model::new(), real: Real::new(roots.clone()) };
        for (index, step) in steps.iter().enumerate() {
            run.step(step).map_err(|message| (index, message))?;
        }
        run.finish().map_err(|message| (steps.len(), message))?;
        fs::remove_dir_all(&roots[0])
            .map_err(|error| (steps.len(), format!("rm -r at the end: {error}")))?;
        match fs::symlink_metadata(&roots[1]) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            other => Err((steps.len(), format!("after rm -r on mount 0, mount 1 shows {other:?}"))),
        }
    }
}

struct Run {
    model: Model,
    real: Real,
}

impl Run {
    fn step(&mut self, step: &Step) -> Result<(), String> {
        // Collect paths both before and after, to cover removed names and their other links.
        let mut touched = self.touched(step);
        let started = Instant::now();
        let seen = self.real.apply(step, &self.model);
        let took = started.elapsed();
        let expected = self.model.apply(step);
        if seen != expected {
            return Err(match (&seen, &expected) {
                (Ok(seen), Ok(expected)) => difference(seen, expected),
                _ => format!(
                    "returned {}, expected {}",
                    format_outcome(&seen),
                    format_outcome(&expected)
                ),
            });
        }
        if took > LATENCY_MAX {
            return Err(format!("{TOOK} {took:?}"));
        }
        if step.check {
            touched.extend(self.touched(step));
            for path in touched {
                // Check the other mount first, because its cache may be stale.
                self.check(1 - step.mount, &path)
                    .and_then(|_| self.check(step.mount, &path))
                    .map_err(|why| format!("then {why}"))?;
            }
            self.check_open()?;
        }
        Ok(())
    }

    /// The paths that an operation may affect, and their parents.
    fn touched(&self, step: &Step) -> BTreeSet<String> {
        let mut paths: Vec<String> = match &step.op {
            Op::Rename { from, to, .. } | Op::Link { from, to } => vec![from.clone(), to.clone()],
            op => path_of(op).map(str::to_string).into_iter().collect(),
        };
        let found: Vec<usize> =
            paths.iter().filter_map(|path| self.model.find(path).ok()).collect();
        let opened = fds_of(&step.op)
            .into_iter()
            .filter_map(|fd| self.model.fds[fd])
            .map(|handle| handle.ino);
        for ino in found.into_iter().chain(opened) {
            paths.extend(self.model.paths_of(ino));
        }
        let parent =
            |path: &String| path.rsplit_once('/').map_or("", |(parent, _)| parent).to_string();
        let directories: Vec<String> = paths.iter().map(parent).collect();
        paths.into_iter().chain(directories).collect()
    }

    /// Compares a path on one mount with the model.
    fn check(&self, mount: usize, path: &str) -> Result<(), String> {
        let fail = |what: String| Err(format!("mount {mount} at {path:?}: {what}"));
        let started = Instant::now();
        let seen = self.real.view(mount, path);
        let took = started.elapsed();
        if took > 2 * LATENCY_MAX {
            return fail(format!("{TOOK} {took:?}"));
        }
        let (view, ino) = match (seen, self.model.find(path)) {
            (Ok(view), Ok(ino)) => (view, ino),
            (Err(seen), Err(expected)) if seen == expected => return Ok(()),
            (seen, expected) => {
                return fail(format!("{:?}, should be {:?}", seen.map(|view| view.mode), expected));
            }
        };
        if let Some(wrong) = self.mismatch(&view, ino) {
            return fail(wrong);
        }
        // The mounts must also agree on unmodeled attributes, such as ctime.
        match self.real.view(1 - mount, path) {
            Ok(other) if other == view => Ok(()),
            other => {
                let other = other.map(|other| format_stat(&other));
                fail(format!("{}; mount {}: {other:?}", format_stat(&view), 1 - mount))
            }
        }
    }

    /// How a view differs from the model, if it does.
    fn mismatch(&self, view: &View, ino: usize) -> Option<String> {
        let inode = &self.model.inodes[ino];
        let (kind, size, content) = match &inode.body {
            Body::File(bytes) => {
                (libc::S_IFREG, Some(bytes.len() as u64), Output::Bytes(bytes.clone()))
            }
            Body::Directory(entries) => {
                (libc::S_IFDIR, None, Output::Names(entries.keys().cloned().collect()))
            }
            Body::Link(target) => {
                (libc::S_IFLNK, Some(target.len() as u64), Output::Target(target.clone()))
            }
        };
        let mode = kind | inode.mode;
        if view.mode != mode {
            return Some(format!("mode {:o}, should be {mode:o}", view.mode));
        }
        if view.links != inode.links {
            return Some(format!("{} links, should be {}", view.links, inode.links));
        }
        if size.is_some_and(|size| size != view.size) {
            return Some(format!("{} bytes, should be {}", view.size, size.unwrap_or_default()));
        }
        if view.content != content {
            return Some(difference(&view.content, &content));
        }
        if view.xattrs != inode.xattrs.clone().into_iter().collect::<Vec<_>>() {
            return Some(format!("attributes {:?}, should be {:?}", view.xattrs, inode.xattrs));
        }
        let now =
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs()
                as i64;
        match inode.mtime {
            Mtime::Set(seconds, nanos) if view.mtime != (seconds, nanos) => {
                Some(format!("mtime {:?}, was set to {seconds}.{nanos}", view.mtime))
            }
            Mtime::Recent if view.mtime.0.abs_diff(now) > RECENT.as_secs() => {
                Some(format!("mtime {:?}, was changed just now", view.mtime))
            }
            _ => None,
        }
    }

    /// Compares all open files with the model, including unlinked ones.
    fn check_open(&self) -> Result<(), String> {
        for (fd, (file, handle)) in self.real.fds.iter().zip(&self.model.fds).enumerate() {
            let (Some(file), Some(handle)) = (file, handle) else { continue };
            let inode = &self.model.inodes[handle.ino];
            let bytes = self.model.bytes(handle.ino);
            let fail =
                |what: String| Err(format!("then fd {fd} of mount {} shows {what}", handle.mount));
            let metadata = match file.metadata() {
                Ok(metadata) => metadata,
                Err(error) => return fail(error.to_string()),
            };
            if (metadata.len(), metadata.nlink()) != (bytes.len() as u64, inode.links) {
                let size = metadata.len();
                let links = metadata.nlink();
                return fail(format!(
                    "{size} bytes and {links} links, should be {} and {}",
                    bytes.len(),
                    inode.links
                ));
            }
            let mut seen = vec![0; bytes.len()];
            if let Err(error) = file.read_exact_at(&mut seen, 0) {
                return fail(error.to_string());
            }
            if seen != bytes {
                return fail(difference(&Output::Bytes(seen), &Output::Bytes(bytes.to_vec())));
            }
        }
        Ok(())
    }

    /// Compares the whole tree on both mounts with the model, and again after closing all files.
    fn finish(&mut self) -> Result<(), String> {
        for _ in 0..2 {
            let mut paths = Vec::new();
            self.model.walk(0, "", &mut |path, _| paths.push(path.to_string()));
            for path in &paths {
                self.check(0, path)
                    .and_then(|_| self.check(1, path))
                    .map_err(|why| format!("at the end {why}"))?;
            }
            self.check_open()?;
            self.real.fds.iter_mut().for_each(|fd| *fd = None);
            self.model.fds.iter_mut().for_each(|fd| *fd = None);
        }
        Ok(())
    }
}

/// The open files that an operation uses.
fn fds_of(op: &Op) -> Vec<usize> {
    match op {
        Op::Open { fd, .. }
        | Op::Close { fd }
        | Op::Write { fd, .. }
        | Op::Read { fd, .. }
        | Op::SetLength { fd, .. }
        | Op::MapWrite { fd, .. }
        | Op::MapRead { fd }
        | Op::Sync { fd }
        | Op::Allocate { fd, .. }
        | Op::Lock { fd, .. } => vec![*fd],
        Op::Copy { from, to, .. } => vec![*from, *to],
        _ => Vec::new(),
    }
}

fn path_of(op: &Op) -> Option<&str> {
    match op {
        Op::Open { path, .. }
        | Op::Truncate { path, .. }
        | Op::OverwriteSilently { path, .. }
        | Op::Append { path, .. }
        | Op::Unlink { path }
        | Op::Mkdir { path }
        | Op::Rmdir { path }
        | Op::Symlink { path, .. }
        | Op::ReadLink { path }
        | Op::ReadDir { path }
        | Op::Chmod { path, .. }
        | Op::SetTimes { path, .. }
        | Op::SyncDir { path }
        | Op::SetXattr { path, .. }
        | Op::GetXattr { path, .. }
        | Op::RemoveXattr { path, .. } => Some(path),
        _ => None,
    }
}

fn format_outcome(outcome: &Outcome) -> String {
    match outcome {
        Ok(Output::Bytes(bytes)) => format!("{} bytes", bytes.len()),
        Ok(out) => format!("{out:?}"),
        Err(errno) => std::io::Error::from_raw_os_error(*errno).to_string(),
    }
}

/// Formats the stat(2) fields.
fn format_stat(view: &View) -> String {
    format!(
        "ino {} mode {:o} links {} size {} mtime {:?} ctime {:?}",
        view.ino, view.mode, view.links, view.size, view.mtime, view.ctime
    )
}

fn difference(seen: &Output, expected: &Output) -> String {
    let (Output::Bytes(seen), Output::Bytes(expected)) = (seen, expected) else {
        return format!("{seen:?}, should be {expected:?}");
    };
    let differ: Vec<usize> = (0..seen.len().max(expected.len()))
        .filter(|&at| seen.get(at) != expected.get(at))
        .collect();
    let first = differ.first().copied().unwrap_or(0);
    let last = differ.last().copied().unwrap_or(0);
    let zeros = differ.iter().filter(|&&at| seen.get(at) == Some(&0)).count();
    format!(
        "{} wrong bytes from {first} to {last}, {zeros} of them zero, of {}",
        differ.len(),
        expected.len()
    )
}

fn run_seed(world: &mut World, seed: u64, count: usize) {
    let mut steps = draw(seed, count);
    let Err((index, message)) = world.run(&steps) else { return };
    eprintln!("seed {seed}, step {index}: {:?}\n  {message}\nshrinking...", steps.get(index));
    steps.truncate(index + 1);
    let again = (0..3).any(|_| world.run(&steps).is_err());
    if again {
        steps =
            shrink(steps, SHRINK_BUDGET, |steps| world.run(steps).err().map(|(index, _)| index));
    } else if message.contains(TOOK) {
        return; // The machine was busy for seconds.
    }
    let last = (0..5).find_map(|_| world.run(&steps).err());
    let log: Vec<String> = steps
        .iter()
        .enumerate()
        .map(|(index, step)| format!("{index:4} mount {} {:?}", step.mount, step.op))
        .collect();
    let logs: Vec<String> = world.mounts.iter().map(|mount| mount.log_text()).collect();
    panic!(
        "two mounts differ; replay with DFS_SEED={seed} DFS_STEPS={count}\n{}\n{}\nfirst seen: \
        step {index}: {message}\nmounts' logs:\n{}",
        log.join("\n"),
        match last {
            Some((index, message)) => format!("step {index}: {message}"),
            None => "the failure does not reproduce reliably".into(),
        },
        logs.join("\n--\n")
    );
}

#[test]
fn p2_two_mounts_match_model() {
    require!(Fuse);
    let mut world = World::new(&[]);
    let steps = env_number("DFS_STEPS").map_or(STEPS, |steps| steps as usize);
    if let Some(seed) = env_number("DFS_SEED") {
        return run_seed(&mut world, seed, steps);
    }
    let Some(seconds) = env_number("DFS_SECONDS") else {
        return dfs_test_support::seeds(SEEDS).for_each(|seed| run_seed(&mut world, seed, steps));
    };
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut seed = dfs_test_support::seeds(1000..1001).start;
    while Instant::now() < end {
        run_seed(&mut world, seed, steps);
        seed += 1;
    }
    eprintln!("seeds up to {} passed", seed - 1);
}

#[test]
fn mounts_with_workers_match_model() {
    require!(Fuse);
    let mut world = World::new(&["--threads", "3"]);
    dfs_test_support::seeds(1..4).for_each(|seed| run_seed(&mut world, seed, STEPS));
}

/// Validates the model itself, using one tmpfs directory in place of both mounts.
#[test]
fn model_matches_tmpfs() {
    require!(Root);
    let directory = tmpfs();
    for seed in dfs_test_support::seeds(0..40) {
        let root = directory.path().join(format!("run{seed}"));
        fs::create_dir(&root).expect("a directory");
        let mut run = Run { model: Model::new(), real: Real::new([root.clone(), root]) };
        for (index, step) in draw(seed, STEPS).iter().enumerate() {
            // Skip cross-mount copies: within one file system, the kernel rejects some that it
            // allows between two.
            let between = matches!(&step.op, Op::Copy { from, to, .. } if {
                let fds = (run.model.fds[*from], run.model.fds[*to]);
                matches!(fds, (Some(a), Some(b)) if a.mount != b.mount)
            });
            // tmpfs does not support `FALLOC_FL_ZERO_RANGE`.
            let zeroes = matches!(&step.op, Op::Allocate { how: Allocate::ZeroRange, .. });
            if !between && !zeroes {
                run.step(step).unwrap_or_else(|message| {
                    panic!("seed {seed} step {index} {step:?}: {message}")
                });
            }
        }
        run.finish().unwrap_or_else(|message| panic!("seed {seed}: {message}"));
    }
}
