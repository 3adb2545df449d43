//! Replaces or kills the mount process under a build, two verifying writers and a log follower.
//! `DFS_ROUNDS` sets how often.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::{Duration, Instant};

use dfs_proto::random::Random;
use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::{Mount, TempDir, env_number, random_bytes, require, wait_until};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::{Supervised, TIMEOUT, bind, kill, open, read};

const FILE_BYTES: usize = 1 << 20;
/// The delay between two calls, which leaves CPU time for the mount processes.
const PACE: Duration = Duration::from_millis(2);

/// A name, and a function whose second argument is whether errors are expected.
type Application = (&'static str, fn(&Worker, bool));

/// One application. It starts over after an error.
#[derive(Default)]
struct Worker {
    steps: AtomicU64,
    errors: AtomicU64,
    longest_step_ms: AtomicU64,
    stops: AtomicBool,
}

impl Worker {
    /// Repeats `step` until it fails or the test ends.
    fn repeat(&self, mut step: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        while !self.stops.load(SeqCst) {
            let started = Instant::now();
            let result = step();
            self.longest_step_ms.fetch_max(started.elapsed().as_millis() as u64, SeqCst);
            result?;
            self.steps.fetch_add(1, SeqCst);
            thread::sleep(PACE);
        }
        Ok(())
    }

    fn run(&self, may_fail: bool, mut attempt: impl FnMut() -> io::Result<()>) {
        while let Err(error) = attempt() {
            assert!(may_fail, "{error}");
            self.errors.fetch_add(1, SeqCst);
            if self.stops.load(SeqCst) {
                return;
            }
            thread::sleep(PACE);
        }
    }
}

/// Compiles and runs a program. Its files are unsynced, so only a directory fsync shows a loss.
fn build(worker: &Worker, may_fail: bool) {
    let mut number = 0;
    let mut step = || {
        number += 1;
        let script = format!(
            "rm -rf build; mkdir build; cd build; echo 'int f(void) {{ return {number}; }}' >f.c
            echo 'int f(void), printf(const char *, ...); int main() {{
                printf(\"%d\", f()); }}' >m.c
            cc -c f.c m.c; cc -o program f.o m.o; ./program; cd -P .; sync ."
        );
        let output = Command::new("sh").args(["-ec", &script]).env("TMPDIR", ".").output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
        }
        assert_eq!(String::from_utf8_lossy(&output.stdout), number.to_string());
        Ok(())
    };
    worker.run(may_fail, || worker.repeat(&mut step));
}

/// Overwrites random ranges of a file. Each byte must have its last value or, after an error, one
/// that it has had since the last sync.
fn overwrite(worker: &Worker, may_fail: bool, is_mapped: bool) {
    let name = if is_mapped { "mapped" } else { "written" };
    let mut random = Random::new(is_mapped.into());
    let mut synced = vec![0; FILE_BYTES];
    let mut unsynced: Vec<(usize, Vec<u8>)> = Vec::new();
    worker.run(may_fail, || {
        let file = open(name)?;
        file.sync_all()?;
        let found = read(&file, FILE_BYTES)?;
        for (at, byte) in found.iter().enumerate().filter(|(at, byte)| **byte != synced[*at]) {
            let wrote = |(start, bytes): &(usize, Vec<u8>)| {
                bytes.get(at.wrapping_sub(*start)) == Some(byte)
            };
            assert!(unsynced.iter().any(wrote), "{name}: byte {at} is wrong after an error");
        }
        let mut expected = found.clone();
        (synced, unsynced) = (found, Vec::new());
        let mapping = is_mapped.then(|| Mapping::new(&file, FILE_BYTES, MapMode::SharedWrite));
        let mapping = mapping.transpose()?;
        worker.repeat(|| {
            let bytes = random_bytes(random.next(), 1 + random.next() as usize % 20_000);
            let start = random.next() as usize % (FILE_BYTES - bytes.len());
            unsynced.push((start, bytes.clone()));
            expected[start..][..bytes.len()].copy_from_slice(&bytes);
            match &mapping {
                Some(mapping) => mapping.store(start, &bytes)?,
                None => file.write_all_at(&bytes, start as u64)?,
            }
            if unsynced.len() == 50 {
                file.sync_all()?;
                (synced, unsynced) = (expected.clone(), Vec::new());
                assert!(read(&file, FILE_BYTES)? == expected, "{name} differs after fsync");
            }
            Ok(())
        })
    });
}

/// The log's contents, which depend only on the offset. A silently lost append would shift them.
fn log_bytes(start: u64, length: u64) -> Vec<u8> {
    Vec::from_iter((start..start + length).map(|offset| 1 + (offset % 251) as u8))
}

fn append(worker: &Worker, may_fail: bool) {
    let mut synced = 0;
    worker.run(may_fail, || {
        let mut log = File::options().append(true).open("log")?;
        let mut size = log.metadata()?.len();
        assert!(size >= synced, "the log has lost synced data");
        worker.repeat(|| {
            log.write_all(&log_bytes(size, 100))?;
            size += 100;
            if size % 20_000 == 0 {
                log.sync_all()?;
                synced = size;
            }
            Ok(())
        })
    });
}

fn follow(worker: &Worker, may_fail: bool) {
    let mut offset = 0;
    worker.run(may_fail, || {
        let log = File::open("log")?;
        offset = offset.min(log.metadata()?.len());
        worker.repeat(|| {
            let mut bytes = [0; 8192];
            let length = log.read_at(&mut bytes, offset)?;
            assert!(bytes[..length] == log_bytes(offset, length as u64), "wrong data at {offset}");
            offset += length as u64;
            Ok(())
        })
    });
}

/// Gives this thread its own descriptors, and a working directory in a bind mount of `volume`.
fn enter_container(volume: &Path, target: &Path, has_namespace: bool) {
    unshare(CloneFlags::CLONE_FILES | CloneFlags::CLONE_FS).unwrap();
    if has_namespace {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).unwrap();
        bind(volume, target);
    }
    std::env::set_current_dir(target).unwrap();
}

fn run_under_load(default_rounds: u64, kills: bool) {
    let rounds = env_number("DFS_ROUNDS");
    let setup = Supervised::new();
    let mut mounts = vec![setup.start_mount()];
    let volume = setup.point.path().join("volume");
    fs::create_dir(&volume).unwrap();
    for (name, length) in [("written", FILE_BYTES), ("mapped", FILE_BYTES), ("log", 0)] {
        fs::write(volume.join(name), vec![0; length]).unwrap();
    }
    File::open(&volume).unwrap().sync_all().unwrap();
    let target = TempDir::new();
    bind(&volume, target.path());
    let applications: [Application; 5] = [
        ("build", build),
        ("writer", |worker, may_fail| overwrite(worker, may_fail, false)),
        ("mapped writer", |worker, may_fail| overwrite(worker, may_fail, true)),
        ("appender", append),
        ("follower", follow),
    ];
    let workers: [Worker; 5] = Default::default();
    thread::scope(|scope| {
        let _stop = Stop(&workers);
        let start = |((_, application), worker): (&Application, _)| {
            let (application, volume, target) = (*application, &volume, target.path());
            scope.spawn(move || {
                // A mount namespace would keep the mounts of concurrent tests alive.
                enter_container(volume, target, rounds.is_some());
                application(worker, kills)
            })
        };
        let threads = Vec::from_iter(applications.iter().zip(&workers).map(start));
        let await_progress = || {
            let before = workers.each_ref().map(|worker| worker.steps.load(SeqCst));
            wait_until(TIMEOUT, "every application makes progress", || {
                assert!(!threads.iter().any(|thread| thread.is_finished()));
                workers.iter().zip(before).all(|(worker, steps)| worker.steps.load(SeqCst) > steps)
            });
        };
        let mut random = Random::new(7);
        for _ in 0..rounds.unwrap_or(default_rounds) {
            await_progress();
            thread::sleep(Duration::from_millis(random.next() % 500));
            if kills {
                kill(mounts.last_mut().unwrap());
            }
            mounts.push(setup.start_mount());
        }
        await_progress();
    });
    for ((name, _), Worker { steps, errors, longest_step_ms, .. }) in
        applications.iter().zip(workers)
    {
        println!("{name}: {steps:?} steps, {errors:?} errors, longest {longest_step_ms:?} ms");
    }
    let other = Mount::new(&setup.cluster);
    for name in ["written", "mapped", "log"] {
        let remote = fs::read(other.path().join("volume").join(name)).unwrap();
        // A read-only open would report the losses that the writers have recovered from.
        let mut local = Vec::new();
        open(volume.join(name)).unwrap().read_to_end(&mut local).unwrap();
        assert!(remote == local, "the mounts disagree on {name}");
        assert!(name != "log" || remote == log_bytes(0, remote.len() as u64));
    }
}

/// Stops the workers, even if the test fails.
struct Stop<'a>(&'a [Worker]);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|worker| worker.stops.store(true, SeqCst));
    }
}

#[test]
fn applications_see_no_error_in_replacements() {
    require!(Fuse, Compiler);
    dfs_test_support::with_private_descriptors(|| run_under_load(3, false));
}

#[test]
fn applications_see_no_wrong_data_after_kills() {
    require!(Fuse, Compiler);
    dfs_test_support::with_private_descriptors(|| run_under_load(1, true));
}
