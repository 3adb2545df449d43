//! The state directory of a job (a temporary cluster started by `dfs up`) on one host. It is
//! private to the user, and holds the job record, the secret, the logs, and the binaries if they
//! had to be copied.
//!
//! Its name is derived from the mount point, so the mount point is enough to find the job on any
//! host. The job's processes are recognized by the path of the secret file on their command lines.
//! `dfs_runtime::job_secret` parses that path too.
//! There are no PID files, which would be stale after a reboot.
#![allow(clippy::disallowed_methods)] // Waits for processes.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_client::blocking::Opening;
use dfs_client::{Client, Options};
use dfs_proto::types::Address;
use dfs_runtime::discovery::published::published_by;
use dfs_runtime::mountinfo;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::timeout::Timeout;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, geteuid};
use serde::{Deserialize, Serialize};

use super::hosts::Host;
use super::protocol::JobSpec;
use crate::failure::error_text;
use crate::host::identity;
use crate::host::process::{pids, program_name, shares_namespaces, start_time, user_of};

/// Candidate parents of the state directory. The first that allows executing files is used, with
/// the user's home directory as the fallback.
pub(crate) const BASES: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// File system types that no other machine writes to.
const LOCAL_TYPES: [&str; 7] = ["btrfs", "ext3", "ext4", "overlay", "tmpfs", "xfs", "zfs"];
/// Process names of a job's node and mount.
pub(crate) const NODE: &str = "dfs-node";
pub(crate) const MOUNT: &str = "dfs-mount";
/// The files in the state directory. Cleanup removes only these names, and is never recursive.
const RECORD: &str = "job";
const SECRET: &str = "secret";
const NODE_LOG: &str = "node.log";
const MOUNT_LOG: &str = "mount.log";
const FILES: [&str; 8] = [RECORD, SECRET, NODE_LOG, MOUNT_LOG, "dfs", NODE, MOUNT, "try"];

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for another `dfs` process to unlock the directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The description of a job that each host stores, as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub job: JobSpec,
    /// This machine's index in `job.hosts`, if it is one of the hosts.
    pub own: Option<usize>,
    /// The mount point on this host: the job's directory with symlinks resolved. Empty if the job
    /// is not mounted here.
    pub point: PathBuf,
    /// Directories that were created for the mount point, outermost first.
    pub made: Vec<PathBuf>,
    /// See [`host_id`].
    #[serde(default)]
    pub host_id: String,
    /// How to reach the cluster, once it is up.
    #[serde(default)]
    pub nodes: Vec<Address>,
    #[serde(default)]
    pub secret_file: PathBuf,
    /// Whether the end of the mount has been reported, so that only the cleanup is left.
    #[serde(default)]
    pub is_unmounted: bool,
}

impl Record {
    /// The job's hosts except the local one, which needs no ssh.
    pub(crate) fn remote_hosts(&self) -> Vec<Host> {
        let hosts = self.job.hosts.iter().enumerate();
        hosts.filter(|(index, _)| Some(*index) != self.own).map(|(_, host)| host.clone()).collect()
    }

    /// Connects to the job's cluster.
    pub(crate) fn connect(&self) -> Result<Client, String> {
        let secret = Some(SecretFile::open(&self.secret_file)?);
        let options = Options { secret, ..Options::default() };
        Client::connect_as(&self.nodes, options, Opening::Command)
            .map_err(|error| error.status.to_string())
    }
}

/// An open state directory, locked with flock(2).
#[derive(Debug)]
pub(crate) struct StateDir {
    path: PathBuf,
    lock: File,
}

/// Returns the ID of the job mounted at `directory`. It is the suffix of the state directory's
/// name.
pub(crate) fn job_id(directory: &Path) -> String {
    let hash = blake3::hash(directory.as_os_str().as_bytes()).to_hex();
    hash[..16].to_string()
}

/// Identifies this host until it reboots, even if it is renamed. In a shared home directory, this
/// ID tells whether a state directory belongs to this host or another.
pub(crate) fn host_id() -> String {
    identity::namespace_id("uts")
}

/// Returns the host name and the job ID in the name of one of this user's state directories.
fn parse_name(path: &Path) -> Option<(String, String)> {
    let name = path.file_name()?.to_string_lossy();
    let (host, job_id) = name.strip_prefix(&format!("dfs-job-{}-", geteuid()))?.rsplit_once('-')?;
    Some((host.into(), job_id.into()))
}

/// Returns the records of this user's jobs on this machine, including any from before a reboot.
pub(crate) fn records() -> Vec<Record> {
    let mut bases = Vec::from_iter(BASES.iter().map(PathBuf::from));
    // Containers often have HOME=/tmp, which must not list each job twice.
    let home = std::env::var_os("HOME").map(PathBuf::from).filter(|home| !bases.contains(home));
    bases.extend(home);
    let own_record = |path: PathBuf| {
        let (host, _) = parse_name(&path)?;
        read_record(&path)
            .filter(|record| host == identity::host_name() || record.host_id == host_id())
    };
    let mut records: Vec<Record> = list(bases).filter_map(own_record).collect();
    for stale in list(BASES).filter_map(|path| record_of_earlier_boot(&path)) {
        if records.iter().all(|record| record.job.directory != stale.job.directory) {
            records.push(stale);
        }
    }
    records
}

/// Lists this user's state directories in `bases`, whichever host created them.
fn list(bases: impl IntoIterator<Item: AsRef<Path>>) -> impl Iterator<Item = PathBuf> {
    let entries = bases.into_iter().filter_map(|base| fs::read_dir(base).ok()).flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.filter(|path| parse_name(path).is_some() && check(path).is_ok())
}

/// Returns the record in `path` if this machine wrote it before a reboot, under any host name.
/// `path` must not be in a home directory, which other hosts may write to over the network.
fn record_of_earlier_boot(path: &Path) -> Option<Record> {
    let record = read_record(path)?;
    let (boot_id, _) = record.host_id.split_once(' ')?;
    let mounts = mountinfo::read().ok()?;
    let fs_type = &mountinfo::containing(&mounts, &path.canonicalize().ok()?)?.fs_type;
    (boot_id != identity::boot_id() && LOCAL_TYPES.contains(&fs_type.as_str())).then_some(record)
}

/// Returns the job ID of each node and mount that this user runs here, with or without a record.
pub(crate) fn running_job_ids() -> impl Iterator<Item = String> {
    pids()
        .filter(|&pid| shares_namespaces(pid) == Some(true))
        .filter_map(|pid| state_dir_of(pid, NODE).or_else(|| state_dir_of(pid, MOUNT)))
        .filter_map(|path| Some(parse_name(&path)?.1))
}

/// Returns the PIDs of the `program` processes of the job at `directory`.
pub(crate) fn processes_of(directory: &Path, program: &str) -> Vec<u32> {
    let wanted = job_id(directory);
    let job_of = |pid| Some(parse_name(&state_dir_of(pid, program)?)?.1);
    pids().filter(|&pid| job_of(pid).as_ref() == Some(&wanted)).collect()
}

/// If `pid` runs `program`, returns the directory of the secret file that it uses. Other
/// users' processes never match, because they could spoof the name and command line.
fn state_dir_of(pid: u32, program: &str) -> Option<PathBuf> {
    if program_name(pid)? != program || user_of(pid)? != geteuid().as_raw() {
        return None;
    }
    let words = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let mut paths = words.split(|&byte| byte == 0).map(|word| Path::new(OsStr::from_bytes(word)));
    // After `dfs-mount --replace`, the mount may have found the secret by discovery.
    let published =
        || published_by(pid).map(|(_, path)| path).filter(|path| path.ends_with(SECRET));
    let secret = paths.find(|path| path.ends_with(SECRET)).map(PathBuf::from).or_else(published)?;
    Some(secret.parent()?.into())
}

fn read_record(state_dir: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(state_dir.join(RECORD)).ok()?).ok()
}

/// Checks that the directory is owned by this user and inaccessible to others. Its parent may be
/// world-writable, so another user could have created it first.
fn check(path: &Path) -> Result<(), String> {
    let display_path = path.display();
    let found = fs::symlink_metadata(path)
        .map_err(|error| format!("cannot use {display_path}: {}", error_text(&error)))?;
    let user = geteuid().as_raw();
    if found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0 {
        return Ok(());
    }
    Err(format!("{display_path}: not a private directory owned by you; remove it"))
}

impl StateDir {
    /// Creates or opens the directory and takes a shared lock. Retries if the holder of an
    /// exclusive lock removed the directory in the meantime.
    pub(crate) fn open(path: &Path) -> Result<StateDir, String> {
        loop {
            let _ = fs::DirBuilder::new().mode(0o700).create(path);
            check(path)?;
            let failed = |error| format!("cannot open {}: {}", path.display(), error_text(&error));
            let state_dir =
                StateDir { path: path.to_path_buf(), lock: File::open(path).map_err(failed)? };
            state_dir.lock(File::try_lock_shared, LOCK_TIMEOUT)?;
            let locked = state_dir.lock.metadata().map_err(failed)?;
            let is_same =
                |found: fs::Metadata| (found.dev(), found.ino()) == (locked.dev(), locked.ino());
            if fs::symlink_metadata(path).is_ok_and(is_same) {
                return Ok(state_dir);
            }
        }
    }

    /// Upgrades to an exclusive lock, waiting for other processes to release theirs.
    pub(crate) fn lock_exclusive(&self) -> Result<(), String> {
        self.lock(File::try_lock, LOCK_TIMEOUT)
    }

    fn lock(
        &self,
        try_lock: fn(&File) -> Result<(), TryLockError>,
        timeout: Duration,
    ) -> Result<(), String> {
        let mut timeout = Timeout::new(timeout);
        loop {
            let Err(error) = try_lock(&self.lock) else { return Ok(()) };
            if let TryLockError::Error(error) = error {
                return Err(format!("cannot lock {}: {error}", self.path.display()));
            }
            if timeout.is_over() {
                return Err("another `dfs up` or `dfs down` is in progress; try again".into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn secret(&self) -> PathBuf {
        self.path.join(SECRET)
    }

    pub(crate) fn node_log(&self) -> PathBuf {
        self.path.join(NODE_LOG)
    }

    pub(crate) fn mount_log(&self) -> PathBuf {
        self.path.join(MOUNT_LOG)
    }

    pub(crate) fn record(&self) -> Option<Record> {
        read_record(&self.path)
    }

    /// Writes the record and the secret.
    pub(crate) fn write(&self, record: &Record, secret: &str) -> io::Result<()> {
        let write = |path: PathBuf, content: &[u8]| {
            // The sticky bit keeps systemd-tmpfiles(8) from deleting the file when it gets old.
            let open = OpenOptions::new().write(true).create_new(true).mode(0o1600).open(path);
            open.and_then(|mut file| file.write_all(content))
        };
        write(self.secret(), secret.as_bytes())?;
        write(self.path.join(RECORD), &serde_json::to_vec(record)?)
    }

    pub(crate) fn update_record(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = self.record().ok_or(io::ErrorKind::NotFound)?;
        change(&mut record);
        fs::write(self.path.join(RECORD), serde_json::to_vec(&record)?)
    }

    pub(crate) fn display(&self) -> impl fmt::Display {
        self.path.display()
    }

    /// Whether the job's node or mount is running on this host.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.all_processes().is_empty()
    }

    /// Returns the PIDs of the job's node and mount.
    pub(crate) fn all_processes(&self) -> Vec<u32> {
        [self.processes(NODE), self.processes(MOUNT)].concat()
    }

    pub(crate) fn mount_processes(&self) -> Vec<u32> {
        self.processes(MOUNT)
    }

    /// Returns the PIDs of the `program` processes that have this job's secret file as an argument.
    fn processes(&self, program: &str) -> Vec<u32> {
        pids().filter(|&pid| self.is_ours(pid, program)).collect()
    }

    /// Whether `pid` runs `program` for this job.
    fn is_ours(&self, pid: u32, program: &str) -> bool {
        let Some(path) = state_dir_of(pid, program) else { return false };
        match shares_namespaces(pid) {
            // The directory may have been deleted, and recreated under a new host name.
            Some(true) => path == self.path || self.is_same_job(&path),
            // An unrelated job can have the same path in a private `/tmp`.
            Some(false) => path == self.path && !self.differs_for(pid),
            None => path == self.path,
        }
    }

    /// Whether `path` names a state directory of this job, with any host name.
    fn is_same_job(&self, path: &Path) -> bool {
        let job_id = |path| parse_name(path).map(|(_, job_id)| job_id);
        job_id(path).is_some_and(|id| Some(id) == job_id(&self.path))
    }

    /// Whether process `pid` sees a different directory at our path.
    fn differs_for(&self, pid: u32) -> bool {
        let theirs = fs::metadata(format!("/proc/{pid}/root{}", self.path.display()));
        let both = theirs.ok().zip(self.lock.metadata().ok());
        both.is_some_and(|(theirs, ours)| (theirs.dev(), theirs.ino()) != (ours.dev(), ours.ino()))
    }

    /// Sends `signal` to the job's `program` processes. Returns whether they all exited in time.
    fn signal_and_wait(&self, program: &str, signal: Signal, timeout: Duration) -> bool {
        let mut timeout = Timeout::new(timeout);
        let running = self.processes(program).into_iter();
        let mut running: Vec<(u32, String)> =
            running.filter_map(|pid| Some((pid, start_time(pid)?))).collect();
        for (pid, _) in &running {
            let _ = nix::sys::signal::kill(Pid::from_raw(*pid as i32), signal);
        }
        loop {
            // Check the start time instead of the command line: an exiting process loses its
            // command line before it releases its memory and port.
            running.retain(|(pid, started)| start_time(*pid).as_ref() == Some(started));
            if running.is_empty() || timeout.is_over() {
                return running.is_empty();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Asks the mount to flush and exit. Returns whether it exited in time.
    pub(crate) fn stop_mount(&self, timeout: Duration) -> bool {
        self.signal_and_wait(MOUNT, Signal::SIGTERM, timeout)
    }

    /// Kills the remaining processes. Uses SIGKILL, because on SIGTERM a node would first drain its
    /// data, which is no longer needed.
    pub(crate) fn kill(&self, timeout: Duration) -> bool {
        self.signal_and_wait(MOUNT, Signal::SIGKILL, timeout)
            & self.signal_and_wait(NODE, Signal::SIGKILL, timeout)
    }

    /// Removes all of the job's files except the binaries.
    pub(crate) fn clear(&self) {
        for name in [RECORD, SECRET, NODE_LOG, MOUNT_LOG] {
            let _ = fs::remove_file(self.path.join(name));
        }
    }

    /// Removes this directory, and any that the job left before a reboot under another host name.
    pub(crate) fn remove(&self) -> Result<(), String> {
        self.remove_own()?;
        let is_stale =
            |path: &Path| self.is_same_job(path) && record_of_earlier_boot(path).is_some();
        for path in list(BASES).filter(|path| is_stale(path)) {
            let stale = StateDir::open(&path)?;
            // Check again under the lock: a container that shares `/tmp` may be reusing the
            // directory.
            if stale.try_lock_exclusive()
                && let Some(record) = record_of_earlier_boot(&path)
            {
                record.made.iter().rev().for_each(|path| _ = fs::remove_dir(path));
                stale.remove_own()?;
            }
        }
        Ok(())
    }

    /// Removes the job's files and the directory.
    fn remove_own(&self) -> Result<(), String> {
        for name in FILES {
            let _ = fs::remove_file(self.path.join(name));
        }
        match fs::remove_dir(&self.path) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error)
                if error.kind() == io::ErrorKind::DirectoryNotEmpty
                    && self.has_only_nfs_files() =>
            {
                Ok(())
            }
            Err(error) => {
                Err(format!("cannot remove {}: {}", self.path.display(), error_text(&error)))
            }
        }
    }

    /// Whether only `.nfs*` files remain. NFS "silly-renames" the helper's deleted binary while it
    /// is running. The shell that started the helper removes the directory afterwards.
    fn has_only_nfs_files(&self) -> bool {
        let mut names = fs::read_dir(&self.path).into_iter().flatten().flatten();
        names.all(|entry| entry.file_name().as_bytes().starts_with(b".nfs"))
    }

    /// Tries to take the exclusive lock without waiting. Returns whether it succeeded.
    pub(crate) fn try_lock_exclusive(&self) -> bool {
        self.lock(File::try_lock, Duration::ZERO).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{DirBuilderExt, symlink};
    use std::process::Command;

    use super::*;

    #[test]
    fn kills_job_processes_and_spares_foreign_files() {
        let temp = tempfile::tempdir().unwrap();
        let above = temp.path();
        let path = above.join("place");
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).unwrap();
        let state_dir = StateDir::open(&path).unwrap();
        assert!(!state_dir.is_in_use());
        // A fake node: `cat` renamed to `dfs-node`, blocked on stdin. Running a copy could fail
        // with ETXTBSY, if another test forks while the copy is open for writing.
        let program = path.join(NODE);
        symlink("/bin/cat", &program).unwrap();
        let mut command = Command::new(&program);
        command.arg("-").arg(state_dir.secret()).stdin(std::process::Stdio::piped());
        fs::write(state_dir.secret(), "").unwrap();
        let mut node = command.spawn().unwrap();
        let _input = node.stdin.take();
        while !state_dir.is_in_use() {
            std::thread::yield_now();
        }
        let collected = std::thread::spawn(move || node.wait());
        assert!(state_dir.kill(Duration::from_secs(20)) && !state_dir.is_in_use());
        assert!(!collected.join().unwrap().unwrap().success());
        fs::write(path.join("foreign"), "").unwrap();
        assert!(state_dir.remove().is_err() && path.join("foreign").exists());
        fs::remove_file(path.join("foreign")).unwrap();
        symlink(&path, above.join("link")).unwrap();
        assert!(StateDir::open(&above.join("link")).is_err(), "symlinks must be rejected");
        assert!(state_dir.remove().is_ok() && !path.exists());
    }
}
