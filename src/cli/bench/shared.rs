//! Benchmark workloads for two mounts of the same directory (`--also`). Either one mount modifies,
//! copies or removes files created through the other, or both use the same file.
//!
//! Results are verified only after an `open`, because some network file systems guarantee no more
//! than close-to-open consistency.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use dfs_runtime::clock;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

use super::content::{PAGE, Pages, ensure, verify};
use super::run::{Run, write_back};
use super::trees::{copy_tree, count, expect_files, unpack};
use crate::interrupt;

/// The mode that `chmod` sets.
const MODE: u32 = 0o640;
const LINE: &[u8] = &[b'x'; 100];
/// The log workloads run this many times longer than the others.
const LOG_DURATION_FACTOR: u32 = 5;
/// The interval at which the second mount polls the log, as a multiple of the normal workload
/// duration. This gives one second, or less with `--quick`.
const POLL_FACTOR: u32 = 2;
/// Size of the records that the two mounts interleave in one file.
const RECORD_BYTES: u64 = 16;

pub(crate) fn remove(run: &mut Run) -> io::Result<()> {
    let is_gone = |remote: &Path| {
        ensure(File::open(remote).is_err(), || "removed tree still exists".to_string())
    };
    on_trees(run, |local| fs::remove_dir_all(local), is_gone)
}

pub(crate) fn touch(run: &mut Run) -> io::Result<()> {
    let touch = |path: &Path| {
        let now = TimeSpec::UTIME_NOW;
        Ok(utimensat(AT_FDCWD, path, &now, &now, UtimensatFlags::FollowSymlink)?)
    };
    let earlier = (POLL_FACTOR * run.plan.sizes.time).as_secs() as i64;
    let started = clock::wall().seconds - earlier;
    let is_touched = |path: &Path| {
        let is_new = File::open(path)?.metadata()?.mtime() >= started;
        ensure(is_new, || "modification time was not updated".to_string())
    };
    on_trees(run, |local| for_each_file(local, &touch), |remote| for_each_file(remote, &is_touched))
}

pub(crate) fn chmod(run: &mut Run) -> io::Result<()> {
    let chmod = |path: &Path| fs::set_permissions(path, Permissions::from_mode(MODE));
    let is_set = |path: &Path| {
        let mode = File::open(path)?.metadata()?.permissions().mode() & 0o777;
        ensure(mode == MODE, || format!("wrong file mode: {mode:o}"))
    };
    on_trees(run, |local| for_each_file(local, &chmod), |remote| for_each_file(remote, &is_set))
}

pub(crate) fn copy(run: &mut Run) -> io::Result<()> {
    let into = run.directory.join("copy");
    let copy = |local: &Path| copy_tree(local, &into).map(|_| ());
    on_trees(run, copy, |remote| {
        expect_files(&into, count(remote)?)?;
        fs::remove_dir_all(&into)
    })
}

/// Times `work` on source trees that were just created through the other mount. `check` then
/// verifies the result through that mount.
fn on_trees(
    run: &mut Run,
    work: impl Fn(&Path) -> io::Result<()>,
    check: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    while run.should_continue() {
        let salt = run.seed + run.sample.operations;
        let name = format!("tree{salt}");
        let local = run.directory.join(&name);
        let remote = run.remote()?.join(&name);
        fs::create_dir(&remote)?;
        unpack(run.plan, &remote, salt)?;
        write_back(&remote)?;
        let files = count(&remote)?;
        run.timed(|| work(&local).map(|()| files))?;
        check(&remote)?;
        if local.exists() {
            fs::remove_dir_all(local)?;
        }
    }
    Ok(())
}

/// Calls `work` for every regular file below `directory`.
pub(crate) fn for_each_file(
    directory: &Path,
    work: &impl Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        interrupt::check_io()?;
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            for_each_file(&entry.path(), work)?;
        } else if kind.is_file() {
            work(&entry.path())?;
        }
    }
    Ok(())
}

pub(crate) fn open(run: &mut Run) -> io::Result<()> {
    let local = run.directory.clone();
    let remote = run.remote()?;
    let seed = run.seed;
    run.repeat(1, run.plan.sizes.created_max, |_| {
        let mut page = Pages::new(PAGE, seed);
        let local = &local;
        let remote = &remote;
        Ok(move |index| {
            let name = format!("f{index}");
            fs::write(local.join(&name), page.stamped(index))?;
            let content = fs::read(remote.join(&name))?;
            ensure(content.len() == PAGE, || format!("wrong file size: {} bytes", content.len()))?;
            verify(&content, seed, index)
        })
    })
}

/// Appends to a log while the other mount polls its size, like `ls -l`.
pub(crate) fn log(run: &mut Run) -> io::Result<()> {
    write_log(run, |path| {
        let path = path.to_path_buf();
        Ok(move || fs::metadata(&path).map(|found| found.len()))
    })
}

/// Appends to a log while the other mount follows it, like `tail -f`.
pub(crate) fn tail(run: &mut Run) -> io::Result<()> {
    write_log(run, |path| {
        let mut log = File::open(path)?;
        let mut new = Vec::new();
        let mut length = 0;
        Ok(move || {
            new.clear();
            length += log.read_to_end(&mut new)? as u64;
            Ok(length)
        })
    })
}

/// Appends lines to a log while the other mount polls it. `open` returns the poll function, which
/// returns the current length of the log.
fn write_log<F: FnMut() -> io::Result<u64>>(
    run: &mut Run,
    open: impl Fn(&Path) -> io::Result<F> + Sync,
) -> io::Result<()> {
    let local = run.directory.join("log");
    let remote = run.remote()?.join("log");
    let mut log = OpenOptions::new().append(true).create_new(true).open(local)?;
    let time = run.plan.sizes.time;
    let is_over = AtomicBool::new(false);
    let poll = || {
        let mut poll = open(&remote)?;
        let mut length = 0;
        while !is_over.load(Ordering::Relaxed) {
            let before = std::mem::replace(&mut length, poll()?);
            ensure(length >= before, || format!("log shrank from {before} to {length} bytes"))?;
            std::thread::park_timeout(POLL_FACTOR * time);
        }
        Ok(())
    };
    let mut write = || -> io::Result<u64> {
        let end = clock::now() + LOG_DURATION_FACTOR * time;
        let mut lines = 0;
        while lines == 0 || clock::now() < end {
            interrupt::check_io()?;
            log.write_all(LINE)?;
            lines += 1;
        }
        Ok(lines)
    };
    run.timed(|| {
        std::thread::scope(|scope| {
            let poller = scope.spawn(poll);
            let written = write();
            is_over.store(true, Ordering::Relaxed);
            poller.thread().unpark();
            let polled: io::Result<()> = poller.join().expect("workload panicked");
            polled.and(written)
        })
    })?;
    let length = File::open(remote)?.metadata()?.len();
    let lines = run.sample.operations;
    ensure(length == lines * LINE.len() as u64, || {
        format!("wrong log size: {length} bytes for {lines} lines")
    })
}

/// Both mounts write interleaved, non-overlapping records to one file.
pub(crate) fn interleaved_writes(run: &mut Run) -> io::Result<()> {
    let paths = [run.directory.join("records"), run.remote()?.join("records")];
    File::create(&paths[0])?;
    run.repeat(2, u64::MAX, |thread| {
        let file = OpenOptions::new().write(true).open(&paths[thread as usize])?;
        Ok(move |index| {
            let record = [b'0' + thread as u8; RECORD_BYTES as usize];
            file.write_all_at(&record, (2 * index + thread) * RECORD_BYTES)
        })
    })?;
    let first = fs::read(&paths[0])?;
    let (one, other) = first.split_at(RECORD_BYTES as usize);
    ensure(one.iter().all(|byte| *byte == b'0') && other.starts_with(b"1"), || {
        "a record was lost".to_string()
    })
}
