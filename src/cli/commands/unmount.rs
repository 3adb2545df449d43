//! `dfs umount DIR`: unmounts, then waits for the mount's FUSE server process to flush and exit.
//!
//! Plain `umount` can return before the final flush, because FUSE has no hook for it. The outcome
//! of the flush is only known once the process has exited.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dfs_runtime::discovery::fuse_server::{resolve_parent, serves};
use dfs_runtime::mountinfo::{self, MountEntry};
use dfs_runtime::timeout::Timeout;
use dfs_runtime::unmounting::as_umount;
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};

use crate::failure::{Failure, error_text};
use crate::host::process::{pids, program_name, start_time, user_of};

/// The `/proc/PID/fd` link target of the memfd in which a mount process records why data may have
/// been lost. The file is empty if everything was flushed.
const FLUSH_RECORD: &str = "/memfd:dfs-unflushed (deleted)";
/// How often to check whether the process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A FUSE server process. The start time guards against PID reuse.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Server {
    pid: u32,
    /// The process name, from `/proc/PID/comm`.
    name: String,
    /// See [`start_time`].
    started: String,
}

/// Unmounts `directory` and waits for its server process to exit. Gives up after `timeout` without
/// progress.
pub(crate) fn run(directory: &Path, timeout: Duration) -> Result<(), Failure> {
    as_umount(|| flush_and_unmount(directory, timeout))
        .map_err(|error| Failure::local("cannot start a thread", &error))?
}

fn flush_and_unmount(directory: &Path, timeout: Duration) -> Result<(), Failure> {
    let display_path = directory.display();
    let mounted = find(directory)?;
    let servers = servers(&mounted);
    if !is_dfs_mount(&mounted, &servers) {
        return Err(Failure::new(format!(
            "{display_path} is a {} mount, not a dfs mount; use umount",
            mounted.fs_type
        )));
    }
    let records: Vec<fs::File> =
        servers.iter().filter_map(|server| open_record(server.pid, FLUSH_RECORD)).collect();
    let lost = format!("{display_path} is unmounted, but recent writes may be lost");
    // We cannot wait for a server that is invisible (from inside a container, for example) or that
    // keeps serving a bind mount. Use fsync instead: on any directory of a dfs mount, it flushes
    // the whole mount.
    if servers.is_empty() || is_bind_mounted(&mounted) {
        let flushed = fs::File::open(&mounted.point).and_then(|open| open.sync_all());
        unmount(&mounted.point, MntFlags::empty())?;
        return flushed.map_err(|error| Failure::local(lost, &error));
    }
    unmount(&mounted.point, MntFlags::empty())?;
    wait_for_exit(&servers, &records, timeout).map_err(|pid| {
        Failure::new(format!(
            "{display_path} is unmounted, but its process {pid} is still running, with no \
             progress for {timeout:?}; see its log, or raise --op-timeout to wait longer"
        ))
    })?;
    let mut reasons = records.into_iter().filter_map(|record| dfs_runtime::text::read(record).ok());
    match reasons.find(|reason| !reason.is_empty()) {
        None => Ok(()),
        Some(reason) => Err(Failure::new(format!("{lost}: {reason}"))),
    }
}

/// Returns the topmost mount at `directory`. Tries first without accessing the directory itself,
/// because a dead mount would return an error or hang.
fn find(directory: &Path) -> Result<MountEntry, Failure> {
    let display_path = directory.display();
    let mounts = mountinfo::read().map_err(|error| Failure::local(mountinfo::PATH, &error))?;
    let mount_at =
        |point: &Path| mounts.iter().rev().find(|mounted| mounted.point == point).cloned();
    if let Some(mounted) = resolve_parent(directory).and_then(|point| mount_at(&point)) {
        return Ok(mounted);
    }
    let point = fs::canonicalize(directory)
        .map_err(|error| Failure::local(format!("cannot unmount {display_path}"), &error))?;
    mount_at(&point).ok_or_else(|| {
        Failure::new(format!("{display_path} is not a mount point; `findmnt` lists the mounts"))
    })
}

/// Whether the file system, or part of it, is also bind-mounted elsewhere.
fn is_bind_mounted(mounted: &MountEntry) -> bool {
    let same =
        |other: &&MountEntry| (other.minor, &other.fs_type) == (mounted.minor, &mounted.fs_type);
    mountinfo::read().is_ok_and(|mounts| mounts.iter().filter(same).count() > 1)
}

/// Whether this is a dfs mount. Mount options can override the type and source, so the server's
/// process name is checked too.
fn is_dfs_mount(mounted: &MountEntry, servers: &[Server]) -> bool {
    let named = mounted.fs_type == "fuse.dfs-mount" || mounted.source == "dfs";
    mounted.is_fuse()
        && (named
            || servers
                .iter()
                .any(|server| ["dfs-mount", "mount.dfs"].contains(&server.name.as_str())))
}

/// Returns the processes that have `/dev/fuse` open for this mount's FUSE connection, whose ID is
/// the mount's minor device number. If a process does not expose its connection ID, it matches when
/// the mount point is on its command line.
fn servers(mounted: &MountEntry) -> Vec<Server> {
    pids()
        .filter(|&pid| pid != std::process::id())
        .filter(|&pid| may_serve(user_of(pid), mounted) && serves(pid, mounted))
        .filter_map(|pid| Some(Server { pid, name: program_name(pid)?, started: start_time(pid)? }))
        // A guard only keeps the connection open in case the server dies.
        .filter(|server| server.name != "dfs-guard")
        .collect()
}

/// Whether `user` is the mount's owner or root. Another user's process could pose as the server and
/// make us wait indefinitely.
fn may_serve(user: Option<u32>, mounted: &MountEntry) -> bool {
    mounted.user().is_none_or(|owner| user.is_some_and(|user| user == owner || user == 0))
}

/// Opens a memfd of a mount process, such as [`FLUSH_RECORD`]. Returns `None` if it has no such
/// file or access is denied.
pub(super) fn open_record(pid: u32, name: &str) -> Option<fs::File> {
    let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let record = descriptors
        .find(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == Path::new(name)))?;
    fs::File::open(record.path()).ok()
}

/// Lazily unmounts `point` if it is a dfs mount whose server has died, even if it is in use. Does
/// not probe the mount itself, because the request could hang or be served from the kernel's cache.
pub(crate) fn detach_dead(point: &Path) -> Result<(), Failure> {
    let mounts = mountinfo::read().map_err(|error| Failure::local(mountinfo::PATH, &error))?;
    let topmost_mount = mounts.iter().rev().find(|mounted| mounted.point == point);
    match topmost_mount.filter(|mounted| is_dfs_mount(mounted, &[]) && servers(mounted).is_empty())
    {
        Some(_) => unmount(point, MntFlags::MNT_DETACH),
        None => Ok(()),
    }
}

/// Calls umount2(2), and falls back to `fusermount3` if that is not permitted.
fn unmount(point: &Path, flags: MntFlags) -> Result<(), Failure> {
    let display_path = point.display();
    match umount2(point, flags | MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) => Ok(()),
        Err(Errno::EPERM) => unmount_as_user(point, flags),
        Err(Errno::EBUSY) => Err(busy(point)),
        Err(errno) => Err(Failure::local(format!("cannot unmount {display_path}"), &errno.into())),
    }
}

fn busy(point: &Path) -> Failure {
    let display_path = point.display();
    Failure::new(format!(
        "cannot unmount {display_path}: it is in use; leave it and close its files \
         (`fuser -vm {display_path}` lists the processes)"
    ))
}

/// Unmounts with the setuid helper from fuse3, which lets users unmount their own mounts.
fn unmount_as_user(point: &Path, flags: MntFlags) -> Result<(), Failure> {
    let display_path = point.display();
    let how = if flags.contains(MntFlags::MNT_DETACH) { "-uz" } else { "-u" };
    let output =
        Command::new("fusermount3").arg(how).arg("--").arg(point).output().map_err(|error| {
            Failure::new(format!(
                "cannot unmount {display_path}: not root, and fusermount3 did not run ({}); \
                 install fuse3",
                error_text(&error)
            ))
        })?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    if message.contains("busy") {
        return Err(busy(point));
    }
    Err(Failure::new(format!(
        "cannot unmount {display_path}: {}",
        message.lines().next().unwrap_or("fusermount3 failed")
    )))
}

/// Waits for all servers to exit. A flushing server periodically writes to its flush record. If no
/// record changes for `timeout`, returns the PID of a server that is still running.
#[allow(clippy::disallowed_methods)] // Sleeps in real time.
fn wait_for_exit(servers: &[Server], records: &[fs::File], timeout: Duration) -> Result<(), u32> {
    let changed = |record: &fs::File| record.metadata().and_then(|found| found.modified()).ok();
    let mut last_mtime = None;
    let mut deadline = Timeout::new(timeout);
    loop {
        let running =
            servers.iter().find(|server| start_time(server.pid).as_ref() == Some(&server.started));
        let Some(running) = running else { return Ok(()) };
        let newest = records.iter().filter_map(changed).max();
        if newest != last_mtime {
            (last_mtime, deadline) = (newest, Timeout::new(timeout));
        }
        if deadline.is_over() {
            return Err(running.pid);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_dfs_mounts() {
        let entry = |type_and_source: &str| {
            let line = format!("2 1 0:42 / /mnt rw - {type_and_source} rw,user_id=1000");
            mountinfo::parse(line.as_bytes()).remove(0)
        };
        let mounted = entry("fuse.dfs-mount dfs");
        assert!(is_dfs_mount(&mounted, &[]));
        let may = |user| may_serve(Some(user), &mounted);
        assert!(may(1000) && may(0) && !may(1001), "only the owner or root can be the server");
        assert!(user_of(std::process::id()).is_some());
        let other = entry("ext4 /dev/sda1");
        assert!(!is_dfs_mount(&other, &[]));
        let renamed = entry("fuse.s f");
        let server = Server { pid: 1, name: "dfs-mount".into(), started: String::new() };
        assert!(is_dfs_mount(&renamed, &[server]) && !is_dfs_mount(&renamed, &[]));
    }

    #[test]
    fn rejects_paths_that_are_not_dfs_mounts() {
        let message =
            run(Path::new("/proc/self"), Duration::ZERO).expect_err("not a mount").to_string();
        assert!(message.contains("not a mount point"), "{message}");
        let message =
            run(Path::new("/proc"), Duration::ZERO).expect_err("not a dfs mount").to_string();
        assert!(message.contains("not a dfs mount"), "{message}");
        let message = run(Path::new("/no/such/place"), Duration::ZERO)
            .expect_err("the path does not exist")
            .to_string();
        assert!(message.contains("no such file"), "{message}");
    }

    #[test]
    fn start_time_detects_pid_reuse() {
        let own = start_time(std::process::id()).expect("this process is running");
        let gone = Server { pid: std::process::id(), name: String::new(), started: "0".into() };
        assert_ne!(own, gone.started);
        assert_eq!(wait_for_exit(&[gone], &[], Duration::ZERO), Ok(()));
        let here = Server { pid: std::process::id(), name: String::new(), started: own };
        assert_eq!(wait_for_exit(&[here], &[], Duration::ZERO), Err(std::process::id()));
    }
}
