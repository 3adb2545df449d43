//! The soak test's synthetic workload. Workers on both mounts access registers (files that hold one
//! number) and a few contended directory entries, and their histories are checked for
//! linearizability. Other workers append to a shared log and verify it.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::linearizability::{
    self, Directory, DirectoryCall, DirectoryResponse, Operation, Register, RegisterCall, Verdict,
};
use dfs_test_support::posix::rename2;

use crate::monitor::{Calls, Failed, Run};

const REGISTERS: usize = 8;
const DIRECTORIES: usize = 3;
/// Workers on each mount.
const REGISTER_WORKERS: u64 = 3;
const NAME_WORKERS: u64 = 2;
const LOG_WRITERS: usize = 2;
/// Maximum think time between calls. Leaves CPU time for the nodes and mounts on the same machine.
const THINK_MS_MAX: u64 = 8;
const APPEND_INTERVAL: Duration = Duration::from_millis(25);
/// An error shows this many nanoseconds of a register's history before the violation.
const SHOWN_NS: u64 = 150_000_000;
const VERIFY_INTERVAL: Duration = Duration::from_millis(700);

/// The operations on one register or directory, each with its mount.
type RegisterHistory = Vec<(u64, Operation<RegisterCall, u64>)>;
type DirectoryHistory = Vec<(u64, Operation<DirectoryCall, DirectoryResponse>)>;

/// A worker's mount index and its operations, each tagged with a register or directory index.
enum History {
    Registers(u64, Vec<(usize, Operation<RegisterCall, u64>)>),
    Directory(u64, Vec<(usize, Operation<DirectoryCall, DirectoryResponse>)>),
    Nothing,
}

/// The running workers.
pub struct Load {
    threads: Vec<std::thread::JoinHandle<History>>,
    /// Number of synced lines of each writer.
    appended: Vec<Arc<AtomicU64>>,
}

impl Load {
    /// Creates the files that the workers use, and starts the workers on all mounts.
    pub fn start(run: &Arc<Run>, mounts: &[PathBuf], random: &mut Random) -> Self {
        prepare(&mounts[0]).expect("the cluster is healthy");
        let mut load = Load { threads: Vec::new(), appended: Vec::new() };
        for (mount, root) in mounts.iter().enumerate() {
            for worker in 0..REGISTER_WORKERS {
                let number = mount as u64 * REGISTER_WORKERS + worker + 1;
                load.spawn(run, &format!("registers {number}"), root, random.fork(), move |work| {
                    work.registers(mount as u64, number)
                });
            }
            for worker in 0..NAME_WORKERS {
                load.spawn(
                    run,
                    &format!("names {mount}.{worker}"),
                    root,
                    random.fork(),
                    move |work| work.names(mount),
                );
            }
            for _ in 0..LOG_WRITERS {
                let writer = load.appended.len();
                let synced = Arc::new(AtomicU64::new(0));
                load.appended.push(synced.clone());
                load.spawn(run, &format!("append {writer}"), root, random.fork(), move |work| {
                    work.append(writer, &synced)
                });
            }
        }
        for (mount, root) in mounts.iter().enumerate() {
            let synced = load.appended.clone();
            load.spawn(run, &format!("log verifier {mount}"), root, random.fork(), move |work| {
                work.verify_log(&synced)
            });
        }
        load
    }

    fn spawn(
        &mut self,
        run: &Arc<Run>,
        worker_name: &str,
        root: &Path,
        random: Random,
        work: impl FnOnce(&mut Worker) -> Result<History, Failed> + Send + 'static,
    ) {
        let mut worker = Worker { calls: run.calls(worker_name), root: root.to_path_buf(), random };
        // A failed worker has already reported its error. Discard its incomplete history.
        self.threads
            .push(std::thread::spawn(move || work(&mut worker).unwrap_or(History::Nothing)));
    }

    pub fn is_finished(&self) -> bool {
        self.threads.iter().all(|thread| thread.is_finished())
    }

    /// Checks the histories and the final log under `root`. The workers must have finished.
    pub fn verify(self, run: &Run, root: &Path) {
        let mut registers: BTreeMap<usize, RegisterHistory> = BTreeMap::new();
        let mut names: BTreeMap<usize, DirectoryHistory> = BTreeMap::new();
        for thread in self.threads {
            match thread.join() {
                Ok(History::Registers(mount, seen)) => {
                    seen.into_iter().for_each(|(object, one)| {
                        registers.entry(object).or_default().push((mount, one))
                    });
                }
                Ok(History::Directory(mount, seen)) => {
                    seen.into_iter().for_each(|(object, one)| {
                        names.entry(object).or_default().push((mount, one))
                    });
                }
                Ok(History::Nothing) => {}
                Err(_) => run.fail("a worker panicked".to_string()),
            }
        }
        // The operations of a failed worker are missing, so no history is complete.
        if !run.failures().is_empty() {
            return;
        }
        let mut operations = 0;
        for (object, history) in registers {
            operations += history.len();
            let checked = if is_direct(object) {
                history.iter().map(|(_, one)| one.clone()).collect()
            } else {
                without_early_reads(&history)
            };
            match linearizability::check(&Register, 0, &checked) {
                Verdict::Linearizable => {}
                Verdict::GaveUp => run.fail(format!("register {object}: search limit exceeded")),
                Verdict::Violation => run.fail(format!(
                    "register {object}: not linearizable\n{}",
                    before_violation(&checked, &history)
                )),
            }
        }
        for (object, history) in names {
            operations += history.len();
            let checked = without_late_lookups(&history);
            match linearizability::check(&Directory, [None; 4], &checked) {
                Verdict::Linearizable => {}
                Verdict::GaveUp => run.fail(format!("directory {object}: search limit exceeded")),
                Verdict::Violation => {
                    let text = linearizability::violation_text(&Directory, [None; 4], &checked);
                    run.fail(format!("directory {object}: not linearizable\n{text}"));
                }
            }
        }
        println!("{operations} operations on registers and names were checked");
        let synced: Vec<u64> =
            self.appended.iter().map(|synced| synced.load(Ordering::Relaxed)).collect();
        match fs::read(log_path(root))
            .map_err(|error| error.to_string())
            .and_then(|bytes| last_lines(&bytes, synced.len()))
        {
            Ok(last) if last == synced => println!(
                "{} appended lines are present exactly once, in order",
                synced.iter().sum::<u64>()
            ),
            Ok(last) => run.fail(format!(
                "the log ends with lines {last:?} of its writers; {synced:?} were acknowledged"
            )),
            Err(wrong) => run.fail(wrong),
        }
    }
}

/// Odd-numbered registers bypass the page cache with `O_DIRECT`.
fn is_direct(register: usize) -> bool {
    register % 2 == 1
}

/// Removes reads that saw an in-flight write on their own mount. Linux updates its page cache
/// before it sends a write to the mount, so a local reader may see the write before it takes effect
/// in the cluster, where another mount's write may be ordered first. `differences.md` lists
/// this limitation.
fn without_early_reads(history: &RegisterHistory) -> Vec<Operation<RegisterCall, u64>> {
    let ended = |one: &Operation<RegisterCall, u64>| {
        one.response.as_ref().map_or(u64::MAX, |response| response.0)
    };
    let writes: BTreeMap<u64, (u64, u64, u64)> = history
        .iter()
        .filter_map(|(mount, one)| match one.call {
            RegisterCall::Write(value) => Some((value, (*mount, one.called, ended(one)))),
            RegisterCall::Read => None,
        })
        .collect();
    let is_early = |mount: u64, one: &Operation<RegisterCall, u64>| {
        let value = one
            .response
            .as_ref()
            .filter(|_| one.call == RegisterCall::Read)
            .map(|response| response.1);
        let write = value.and_then(|value| writes.get(&value));
        write.is_some_and(|&(writer, started, until)| {
            writer == mount && started < ended(one) && one.called < until
        })
    };
    history
        .iter()
        .filter(|(mount, one)| !is_early(*mount, one))
        .map(|(_, one)| one.clone())
        .collect()
}

/// Removes lookups that may have seen a stale dentry. The kernel that makes a change keeps the old
/// dentry until the reply arrives, while other mounts may already see the change. This affects only
/// lookups, which do not take the directory lock. `differences.md` lists this limit.
fn without_late_lookups(
    history: &DirectoryHistory,
) -> Vec<Operation<DirectoryCall, DirectoryResponse>> {
    let ended = |one: &Operation<DirectoryCall, DirectoryResponse>| {
        one.response.as_ref().map_or(u64::MAX, |response| response.0)
    };
    // The time span of each change, by mount and name.
    let mut changes: BTreeMap<(u64, usize), Vec<(u64, u64)>> = BTreeMap::new();
    for (mount, one) in history {
        let names = match one.call {
            DirectoryCall::Unlink(name) | DirectoryCall::Create(name, _) => vec![name],
            DirectoryCall::Rename(from, to)
            | DirectoryCall::RenameNoReplace(from, to)
            | DirectoryCall::Exchange(from, to) => vec![from, to],
            DirectoryCall::Lookup(_) | DirectoryCall::List => Vec::new(),
        };
        for name in names {
            changes.entry((*mount, name)).or_default().push((one.called, ended(one)));
        }
    }
    // Changes may finish out of order, but `is_late` checks only the last one that started before
    // the lookup finished. Replace each end time with the running maximum.
    for spans in changes.values_mut() {
        spans.sort_unstable();
        let mut latest = 0;
        for (_, until) in spans {
            latest = latest.max(*until);
            *until = latest;
        }
    }
    let is_late = |mount: u64, one: &Operation<DirectoryCall, DirectoryResponse>| {
        let DirectoryCall::Lookup(name) = one.call else { return false };
        let Some(spans) = changes.get(&(mount, name)) else { return false };
        let before = spans.partition_point(|&(started, _)| started < ended(one));
        spans[..before].last().is_some_and(|&(_, until)| one.called < until)
    };
    history
        .iter()
        .filter(|(mount, one)| !is_late(*mount, one))
        .map(|(_, one)| one.clone())
        .collect()
}

/// Formats the operations leading up to a linearizability violation.
fn before_violation(checked: &[Operation<RegisterCall, u64>], history: &RegisterHistory) -> String {
    let ended = |one: &Operation<RegisterCall, u64>| {
        one.response.as_ref().map_or(one.called, |response| response.0)
    };
    let end = linearizability::shortest_violation(&Register, 0, checked)
        .iter()
        .map(ended)
        .max()
        .unwrap_or(0);
    let mut recent: Vec<_> = history
        .iter()
        .filter(|(_, one)| one.called <= end && ended(one) + SHOWN_NS > end)
        .collect();
    recent.sort_by_key(|(_, one)| ended(one));
    let line = |(mount, one): &&(u64, Operation<RegisterCall, u64>)| {
        let from = one.called as f64 / 1e6;
        let to = ended(one) as f64 / 1e6;
        let mark = if ended(one) == end { "  <-- here" } else { "" };
        match one.call {
            RegisterCall::Write(value) => {
                format!("{from:.3}..{to:.3} ms: mount {mount} writes {value:x}{mark}")
            }
            RegisterCall::Read => {
                format!(
                    "{from:.3}..{to:.3} ms: mount {mount} reads  {:x}{mark}",
                    one.response.as_ref().map_or(0, |response| response.1)
                )
            }
        }
    };
    recent.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn register_path(root: &Path, index: usize) -> PathBuf {
    root.join(format!("registers/{index}"))
}

fn log_path(root: &Path) -> PathBuf {
    root.join("log")
}

fn prepare(root: &Path) -> io::Result<()> {
    fs::create_dir(root.join("registers"))?;
    for index in 0..REGISTERS {
        fs::write(register_path(root, index), record(0))?;
    }
    for index in 0..DIRECTORIES {
        fs::create_dir(root.join(format!("names-{index}")))?;
    }
    fs::write(log_path(root), b"")
}

/// A number and its complement, so that a torn record is noticed.
fn record(value: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes[8..].copy_from_slice(&(!value).to_le_bytes());
    bytes
}

fn line(writer: usize, number: u64) -> String {
    format!("{writer} {number} {:016x}\n", Random::new((writer as u64) << 48 | number).next())
}

/// Returns each writer's last line number. Fails if a line is torn, missing or duplicated.
fn last_lines(bytes: &[u8], writers: usize) -> Result<Vec<u64>, String> {
    let mut last = vec![0; writers];
    let mut at = 0;
    for found in bytes.split_inclusive(|&byte| byte == b'\n') {
        let text = String::from_utf8_lossy(found);
        let writer = text
            .split(' ')
            .next()
            .and_then(|word| word.parse::<usize>().ok())
            .filter(|&writer| writer < writers);
        let expected = writer.map(|writer| line(writer, last[writer] + 1));
        match writer
            .filter(|_| expected.as_ref().is_some_and(|expected| expected.as_bytes() == found))
        {
            Some(writer) => last[writer] += 1,
            None => {
                return Err(format!(
                    "the log has {text:?} at {at}, after the lines {last:?} of its writers; wanted \
                    is {expected:?}"
                ));
            }
        }
        at += found.len();
    }
    Ok(last)
}

/// One thread on one mount.
struct Worker {
    calls: Calls,
    root: PathBuf,
    random: Random,
}

impl Worker {
    fn think(&mut self) {
        std::thread::sleep(Duration::from_micros(self.random.below(THINK_MS_MAX * 1000)));
    }

    /// Reads and writes registers, mostly through descriptors that stay open, sometimes through a
    /// new one.
    fn registers(&mut self, mount: u64, number: u64) -> Result<History, Failed> {
        let open = |path: &Path, index: usize| {
            let flags = if is_direct(index) { libc::O_SYNC | libc::O_DIRECT } else { libc::O_SYNC };
            OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)
        };
        let mut kept: Vec<File> = Vec::new();
        for index in 0..REGISTERS {
            let path = register_path(&self.root, index);
            kept.push(self.calls.succeed("open", || open(&path, index))?);
        }
        let mut seen = Vec::new();
        let mut written = 0;
        while !self.calls.run.is_over() {
            let index = self.random.below(REGISTERS as u64) as usize;
            let fresh = if self.random.chance(1, 8) {
                let path = register_path(&self.root, index);
                Some(self.calls.succeed("open", || open(&path, index))?)
            } else {
                None
            };
            let file = fresh.as_ref().unwrap_or(&kept[index]);
            if self.random.chance(1, 3) {
                written += 1;
                let value = number << 40 | written;
                let (_, called, at) = self
                    .calls
                    .call("pwrite O_SYNC", &[], || file.write_all_at(&record(value), 0))?;
                seen.push((
                    index,
                    Operation { call: RegisterCall::Write(value), called, response: Some((at, 0)) },
                ));
            } else {
                let mut bytes = [0; 16];
                let (_, called, at) =
                    self.calls.call("pread", &[], || file.read_exact_at(&mut bytes, 0))?;
                let value = u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"));
                // Page cache reads are not atomic with respect to writes, so they can be torn, as
                // on ext4 and tmpfs.
                if bytes != record(value) && !is_direct(index) {
                    continue;
                }
                if bytes != record(value) {
                    return self
                        .calls
                        .fail(format!("register {index} reads {bytes:02x?}, which nobody wrote"));
                }
                seen.push((
                    index,
                    Operation { call: RegisterCall::Read, called, response: Some((at, value)) },
                ));
            }
            self.think();
        }
        Ok(History::Registers(mount, seen))
    }

    /// Creates, unlinks, renames and looks up a few contended names.
    fn names(&mut self, mount: usize) -> Result<History, Failed> {
        let mut seen = Vec::new();
        while !self.calls.run.is_over() {
            let directory = self.random.below(DIRECTORIES as u64) as usize;
            let root = self.root.join(format!("names-{directory}"));
            let path = |name: usize| root.join(["a", "b", "c", "d"][name]);
            let name = self.random.below(4) as usize;
            let operation = match self.random.below(10) {
                0..3 => self.create(name, &path(name))?,
                3 => self.names_operation("unlink", DirectoryCall::Unlink(name), || {
                    fs::remove_file(path(name)).map(|()| DirectoryResponse::Done)
                })?,
                4 | 5 => {
                    // Give each mount different source names, so that they never race on the same
                    // rename. Linux looks up the old name, then the new one. If the other mount
                    // renamed the file in between, Linux would find it under both names and report
                    // success without sending a request. `differences.md` lists this limit.
                    let from = 2 * self.random.below(2) as usize + mount % 2;
                    let to = (from + 1) % 4;
                    if self.random.chance(1, 2) {
                        let work =
                            || fs::rename(path(from), path(to)).map(|()| DirectoryResponse::Done);
                        self.names_operation("rename", DirectoryCall::Rename(from, to), work)?
                    } else {
                        let work = || {
                            rename2(&path(from), &path(to), libc::RENAME_NOREPLACE)
                                .map(|()| DirectoryResponse::Done)
                        };
                        self.names_operation(
                            "rename NOREPLACE",
                            DirectoryCall::RenameNoReplace(from, to),
                            work,
                        )?
                    }
                }
                _ => {
                    let work = || {
                        fs::symlink_metadata(path(name))
                            .map(|found| DirectoryResponse::Found(file_number(&found)))
                    };
                    self.names_operation("stat", DirectoryCall::Lookup(name), work)?
                }
            };
            seen.push((directory, operation));
            self.think();
        }
        Ok(History::Directory(mount as u64, seen))
    }

    /// Runs a directory operation and returns its history entry.
    fn names_operation(
        &mut self,
        what: &'static str,
        call: DirectoryCall,
        work: impl FnOnce() -> io::Result<DirectoryResponse>,
    ) -> Result<Operation<DirectoryCall, DirectoryResponse>, Failed> {
        let (result, called, at) = self.calls.call(what, &[libc::ENOENT, libc::EEXIST], work)?;
        let response = result.unwrap_or_else(|errno| {
            if errno == libc::EEXIST {
                DirectoryResponse::Exists
            } else {
                DirectoryResponse::NotFound
            }
        });
        Ok(Operation { call, called, response: Some((at, response)) })
    }

    /// Creates a file. Its number in the history is its inode number, which is known only
    /// afterwards.
    fn create(
        &mut self,
        name: usize,
        path: &Path,
    ) -> Result<Operation<DirectoryCall, DirectoryResponse>, Failed> {
        let open = || OpenOptions::new().write(true).create_new(true).open(path);
        let (result, called, at) = self.calls.call("open O_EXCL", &[libc::EEXIST], open)?;
        let (number, response) = match result {
            Ok(file) => (
                file_number(&self.calls.succeed("fstat", || file.metadata())?),
                DirectoryResponse::Done,
            ),
            Err(_) => (0, DirectoryResponse::Exists),
        };
        Ok(Operation {
            call: DirectoryCall::Create(name, number),
            called,
            response: Some((at, response)),
        })
    }

    /// Appends lines to the log, and syncs each before the next.
    fn append(&mut self, writer: usize, synced: &AtomicU64) -> Result<History, Failed> {
        let path = log_path(&self.root);
        let mut file =
            self.calls.succeed("open", || OpenOptions::new().append(true).open(&path))?;
        for number in 1.. {
            if self.calls.run.is_over() {
                break;
            }
            let line = line(writer, number);
            let written = self.calls.succeed("write O_APPEND", || file.write(line.as_bytes()))?;
            if written != line.len() {
                return self
                    .calls
                    .fail(format!("an append of {} bytes wrote {written}", line.len()));
            }
            self.calls.succeed("fsync", || file.sync_all())?;
            synced.store(number, Ordering::SeqCst);
            std::thread::sleep(APPEND_INTERVAL);
        }
        Ok(History::Nothing)
    }

    /// Periodically checks that the log contains every synced line, intact and in order.
    fn verify_log(&mut self, synced: &[Arc<AtomicU64>]) -> Result<History, Failed> {
        let path = log_path(&self.root);
        while !self.calls.run.is_over() {
            let before: Vec<u64> =
                synced.iter().map(|synced| synced.load(Ordering::SeqCst)).collect();
            let mut file = self.calls.succeed("open", || File::open(&path))?;
            let bytes = self.read_whole(&mut file)?;
            match last_lines(&bytes, synced.len()) {
                Ok(last) if last.iter().zip(&before).all(|(found, synced)| found >= synced) => {}
                Ok(last) => {
                    return self.calls.fail(format!(
                        "the log has lines up to {last:?}; {before:?} were acknowledged before"
                    ));
                }
                Err(wrong) => return self.calls.fail(wrong),
            }
            self.calls.run.count("log checks");
            std::thread::sleep(VERIFY_INTERVAL);
        }
        Ok(History::Nothing)
    }

    /// Reads a file to its end, and times each call.
    fn read_whole(&mut self, file: &mut File) -> Result<Vec<u8>, Failed> {
        let mut bytes = Vec::new();
        let mut piece = vec![0; 256 << 10];
        loop {
            let length = self.calls.succeed("read", || io::Read::read(file, &mut piece))?;
            if length == 0 {
                return Ok(bytes);
            }
            bytes.extend_from_slice(&piece[..length]);
        }
    }
}

/// Packs an inode number into 32 bits: 8 for its upper half, which identifies the allocating
/// session, and 24 for its lower half.
fn file_number(metadata: &fs::Metadata) -> u32 {
    let session = metadata.ino() >> 32;
    let file = metadata.ino() as u32;
    assert!(session < 1 << 8 && file < 1 << 24, "the inode number does not fit in 32 bits");
    (session as u32) << 24 | file
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_reads_are_allowed_only_on_writing_mount() {
        let write = |value, called, at| Operation {
            call: RegisterCall::Write(value),
            called,
            response: Some((at, 0)),
        };
        let read = |value, called, at| Operation {
            call: RegisterCall::Read,
            called,
            response: Some((at, value)),
        };
        let other = [(1, write(8, 3, 4)), (1, read(8, 5, 6))];
        let history = |early| {
            [&[(0, write(7, 1, 9)), early], other.as_slice(), &[(0, read(7, 10, 11))]].concat()
        };
        let check = |history| linearizability::check(&Register, 0, &without_early_reads(&history));
        assert_eq!(check(history((0, read(7, 1, 2)))), Verdict::Linearizable);
        assert_eq!(check(history((1, read(7, 1, 2)))), Verdict::Violation);
    }

    #[test]
    fn late_lookups_are_allowed_only_for_same_mount_and_name() {
        let one =
            |call, called, at, response| Operation { call, called, response: Some((at, response)) };
        let history = |mount, from, to, lookup, found| {
            vec![
                (0, one(DirectoryCall::Create(0, 7), 1, 2, DirectoryResponse::Done)),
                (0, one(DirectoryCall::Rename(0, 1), 3, 9, DirectoryResponse::Done)),
                (1, one(DirectoryCall::Lookup(1), 4, 5, DirectoryResponse::Found(7))),
                (mount, one(DirectoryCall::Lookup(lookup), from, to, found)),
            ]
        };
        let check = |history: DirectoryHistory| {
            linearizability::check(&Directory, [None; 4], &without_late_lookups(&history))
        };
        assert_eq!(check(history(0, 6, 7, 0, DirectoryResponse::Found(7))), Verdict::Linearizable);
        assert_eq!(
            check(history(0, 6, 7, 2, DirectoryResponse::Found(7))),
            Verdict::Violation,
            "a lookup of a name that the rename does not affect must be correct"
        );
        assert_eq!(
            check(history(1, 6, 7, 0, DirectoryResponse::Found(7))),
            Verdict::Violation,
            "a lookup on another mount must not be stale"
        );
        assert_eq!(
            check(history(0, 10, 11, 0, DirectoryResponse::Found(7))),
            Verdict::Violation,
            "a lookup after the rename has returned must not be stale"
        );
    }

    #[test]
    fn late_lookup_filter_handles_nested_changes() {
        let one = |call, called, at| {
            (0, Operation { call, called, response: Some((at, DirectoryResponse::Done)) })
        };
        let history = vec![
            one(DirectoryCall::Rename(0, 1), 1, 9),
            one(DirectoryCall::Create(0, 7), 2, 3),
            one(DirectoryCall::Unlink(0), 4, 5),
            one(DirectoryCall::Lookup(0), 6, 7),
        ];
        assert_eq!(without_late_lookups(&history).len(), 3);
    }

    #[test]
    fn detects_lost_duplicated_and_torn_lines() {
        let text = |lines: &[(usize, u64)]| {
            lines.iter().map(|&(writer, number)| line(writer, number)).collect::<String>()
        };
        assert_eq!(last_lines(text(&[(0, 1), (1, 1), (0, 2)]).as_bytes(), 2), Ok(vec![2, 1]));
        for wrong in
            [&[(0, 1), (0, 1)][..], &[(0, 1), (0, 3)], &[(0, 1), (2, 1)], &[(0, 2), (0, 1)]]
        {
            assert!(last_lines(text(wrong).as_bytes(), 2).is_err(), "{wrong:?}");
        }
        let torn = text(&[(0, 1), (0, 2)]);
        assert!(last_lines(&torn.as_bytes()[..torn.len() - 3], 2).is_err());
    }
}
