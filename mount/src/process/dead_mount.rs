//! Detects dead mounts. After a FUSE daemon exits, its mount point returns `ENOTCONN` until it is
//! unmounted.
//!
//! A dead mount is safe to detach, because the kernel never reopens a closed FUSE connection. A
//! mount whose daemon might still be running must be left alone.
#![allow(clippy::disallowed_methods)] // Waits in real time.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use dfs_runtime::timeout::Timeout;
use nix::sys::signal::{SIGKILL, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// A mount that does not respond within this time has a stopped or hung daemon.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The result of probing a mount's root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MountState {
    /// The daemon has exited.
    Dead,
    /// The probe succeeded, or failed with an error other than `ENOTCONN`. Also returned if the
    /// probe could not run.
    Served,
    /// The probe timed out.
    Unresponsive,
}

/// Probes a mount with statfs(2). Uses a child process, because the call blocks unkillably if the
/// daemon is stopped. Must be called before any threads are started.
pub(crate) fn probe(point: &Path) -> MountState {
    let Ok(path) = CString::new(point.as_os_str().as_bytes()) else { return MountState::Served };
    // Use statfs(2), because stat(2) would be served from the attribute cache for seconds after the
    // daemon exits.
    let mut statistics = std::mem::MaybeUninit::<libc::statfs>::uninit();
    // SAFETY: between fork and _exit the child makes one system call, on memory that existed before
    // the fork.
    let child = unsafe {
        let child = libc::fork();
        if child == 0 {
            let failed = libc::statfs(path.as_ptr(), statistics.as_mut_ptr()) != 0;
            libc::_exit((failed && *libc::__errno_location() == libc::ENOTCONN).into());
        }
        child
    };
    if child < 0 {
        return MountState::Served;
    }
    let child = Pid::from_raw(child);
    let mut timeout = Timeout::new(PROBE_TIMEOUT);
    loop {
        match waitpid(child, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) if !timeout.is_over() => std::thread::sleep(POLL_INTERVAL),
            Ok(WaitStatus::StillAlive) => {
                // Don't reap the child: it cannot exit until the mount responds.
                let _ = kill(child, SIGKILL);
                return MountState::Unresponsive;
            }
            Ok(WaitStatus::Exited(_, 1)) => return MountState::Dead,
            _ => return MountState::Served,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_and_missing_paths_are_not_dead() {
        assert_eq!(probe(Path::new("/proc")), MountState::Served);
        assert_eq!(probe(Path::new("/nonexistent/dfs")), MountState::Served);
    }
}
