//! Reads /proc/TID/syscall to find out why an application thread sent a FUSE request. The request
//! alone does not distinguish open file description (OFD) locks from other fcntl locks, page
//! faults from read(2), or permission checks from stat(2).
//!
//! If the thread is blocked in a system call, the file shows the call's number and arguments. If
//! the thread is blocked elsewhere, as in a page fault, the number is `-1`. Until the thread blocks
//! to wait for its reply, the file shows only `running`, so it may have to be polled.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::io;
use std::time::Duration;

use crossbeam_channel::{Sender, unbounded};
use dfs_proto::time::Time;

use crate::fs::threads::{Activity, Threads};
use crate::fuse::own_mount::is_own_thread;

/// Maximum number of polls while waiting for the sender of a lock request to block. Together they
/// take about 20 ms, which is enough on a busy machine.
const LOCK_POLLS_MAX: usize = 200;
/// Likewise for a permission check, which can ask the leader instead.
const PATH_POLLS_MAX: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// For how long permission checks are not examined after a security module has refused that. Yama
/// logs each refusal.
const REFUSAL_PAUSE: Duration = Duration::from_secs(60);

/// The system calls that resolve a path, and return no attributes.
const PATH_CALLS: &[libc::c_long] = &[
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
    libc::SYS_symlinkat,
    libc::SYS_linkat,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    libc::SYS_readlinkat,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_fchmodat,
    libc::SYS_fchownat,
    libc::SYS_utimensat,
    libc::SYS_truncate,
    libc::SYS_chdir,
    libc::SYS_fchdir,
    libc::SYS_execve,
    libc::SYS_getxattr,
    libc::SYS_lgetxattr,
    libc::SYS_listxattr,
    libc::SYS_llistxattr,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
];
/// Their predecessors, which newer architectures lack.
const OLD_PATH_CALLS: &[libc::c_long] = cfg_select! {
    target_arch = "x86_64" => &[
        libc::SYS_open,
        libc::SYS_creat,
        libc::SYS_mkdir,
        libc::SYS_mknod,
        libc::SYS_symlink,
        libc::SYS_link,
        libc::SYS_unlink,
        libc::SYS_rmdir,
        libc::SYS_rename,
        libc::SYS_renameat,
        libc::SYS_readlink,
        libc::SYS_access,
        libc::SYS_chmod,
        libc::SYS_chown,
        libc::SYS_lchown,
    ],
    target_arch = "aarch64" => &[libc::SYS_renameat],
    _ => &[],
};

/// Whether the requesting thread is in fcntl(F_OFD_SETLKW). OFD locks are exempt from deadlock
/// detection, because they belong to an open file that other threads can still unlock. Returns
/// `false` if /proc does not show the system call. Sleeps until the thread has blocked.
pub(crate) fn waits_for_ofd_lock(thread: u32) -> bool {
    poll_for_ofd_lock(|| read(thread))
}

/// Like [`waits_for_ofd_lock`], but returns `None` instead of sleeping.
pub(crate) fn try_waits_for_ofd_lock(thread: u32) -> Option<bool> {
    let line = read(thread).unwrap_or_default();
    (!line.starts_with("running")).then(|| is_ofd_lock(&line))
}

fn read(thread: u32) -> Option<String> {
    try_read(thread).ok()
}

fn try_read(thread: u32) -> io::Result<String> {
    std::fs::read_to_string(format!("/proc/{thread}/syscall"))
}

/// Whether /proc numbers threads as this process does, unlike after `unshare --pid`.
fn is_own_proc() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    ids.is_some_and(|ids| ids.split_whitespace().count() == 1)
}

#[derive(Debug)]
pub(crate) struct ProcThreads {
    paused_until: Time,
}

impl Default for ProcThreads {
    fn default() -> Self {
        ProcThreads { paused_until: if is_own_proc() { Time::default() } else { Time::NEVER } }
    }
}

impl Threads for ProcThreads {
    fn activity(&mut self, now: Time, thread: u32) -> Activity {
        if thread == 0 || now < self.paused_until {
            return Activity::Unknown;
        }
        match try_read(thread) {
            Ok(line) => activity_of(&line),
            Err(error) => {
                if error.raw_os_error() == Some(libc::EPERM) {
                    self.paused_until = now + REFUSAL_PAUSE;
                }
                Activity::Unknown
            }
        }
    }

    fn is_own(&self, thread: u32) -> bool {
        is_own_thread(thread)
    }
}

fn activity_of(line: &str) -> Activity {
    if line.starts_with("running") {
        return Activity::Running;
    }
    // The number is followed by six arguments, the stack pointer and the program counter.
    let mut words = line.split_whitespace();
    let call = words.next().and_then(|word| word.parse().ok());
    let stack = words.nth(6).and_then(hexadecimal);

    // The number means something else in a 32-bit program. A worker of io_uring has no stack, and
    // shows the system call of the thread that started it.
    let is_native = stack.is_some_and(|stack| stack > u32::MAX.into());
    let uses_path = call.is_some_and(|it| PATH_CALLS.contains(&it) || OLD_PATH_CALLS.contains(&it));
    if is_native && uses_path { Activity::UsesPath } else { Activity::Unknown }
}

fn hexadecimal(word: &str) -> Option<i64> {
    i64::from_str_radix(word.trim_start_matches("0x"), 16).ok()
}

/// Gives the sender of a request a moment to block. The mount may have preempted it.
pub(super) fn await_sleep(thread: u32) {
    for _ in 0..PATH_POLLS_MAX {
        if !read(thread).is_some_and(|line| line.starts_with("running")) {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A thread that runs the probes which have to sleep, so that they delay no other request. Each
/// queued probe belongs to a blocked application thread. Dropping this value ends the thread.
pub(crate) struct Prober(Sender<Box<dyn FnOnce() + Send>>);

impl Prober {
    pub(crate) fn start() -> io::Result<Prober> {
        let (sender, probes) = unbounded::<Box<dyn FnOnce() + Send>>();
        let run = move || probes.iter().for_each(|probe| probe());
        std::thread::Builder::new().name("dfs-probe".into()).spawn(run)?;
        Ok(Prober(sender))
    }

    pub(crate) fn run(&self, probe: impl FnOnce() + Send + 'static) {
        // The thread outlives the sender.
        let _ = self.0.send(Box::new(probe));
    }
}

/// Implements [`waits_for_ofd_lock`]. `read` returns the current contents of /proc/TID/syscall.
fn poll_for_ofd_lock(mut read: impl FnMut() -> Option<String>) -> bool {
    // The thread may take a moment to block, because the mount process may have preempted it when
    // its request arrived.
    for _ in 0..LOCK_POLLS_MAX {
        let line = read().unwrap_or_default();
        if !line.starts_with("running") {
            let is_ofd = is_ofd_lock(&line);
            tracing::debug!(is_ofd, is_visible = !line.is_empty(), "probed a lock's system call");
            return is_ofd;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    tracing::debug!("gave up waiting for a thread to block; assuming that it wants no OFD lock");
    false
}

fn is_ofd_lock(line: &str) -> bool {
    let mut words = line.split_whitespace();
    let call = words.next().and_then(|word| word.parse::<i64>().ok());
    let command = words.nth(1).and_then(hexadecimal);
    call == Some(libc::SYS_fcntl) && command == Some(i64::from(libc::F_OFD_SETLKW))
}

/// Whether the thread that sent a READ is in a page fault on a mapping, that is, blocked outside
/// any system call.
///
/// A thread that is still running cannot be classified: it may be about to block, or the READ may
/// be read-ahead. The result is then `assume_fault_if_running`.
///
/// Also returns `false` if the /proc file is unreadable. Reading it requires root or permission to
/// trace the thread.
pub(crate) fn uses_mapping(thread: u32, assume_fault_if_running: bool) -> bool {
    read(thread).is_some_and(|line| {
        line.starts_with("-1") || assume_fault_if_running && line.starts_with("running")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_native_path_calls_are_known_not_to_be_stat() {
        let of = |call: libc::c_long, stack: u64| {
            activity_of(&format!("{call} 0xffffff9c 0x1 0x0 0x0 0x0 0x0 {stack:#x} 0x7f12\n"))
        };
        assert_eq!(of(libc::SYS_openat, 0x7ffc_0000_0000), Activity::UsesPath);
        for call in [libc::SYS_statx, libc::SYS_fstat, libc::SYS_io_uring_enter, libc::SYS_read] {
            assert_eq!(of(call, 0x7ffc_0000_0000), Activity::Unknown);
        }
        assert_eq!(
            [0, 0xffff_d000].map(|stack| of(libc::SYS_openat, stack)),
            [Activity::Unknown; 2]
        );
        assert_eq!(activity_of("running\n"), Activity::Running);
        assert_eq!(["", "-1 0x7ffc00000000 0x7f12"].map(activity_of), [Activity::Unknown; 2]);
    }

    #[test]
    fn ofd_lock_probe_waits_for_thread_to_sleep() {
        let call = |command: i32| format!("{} 0x3 {command:#x} 0x7ffc 0x0", libc::SYS_fcntl);
        let detects_ofd_lock = |command| {
            let mut lines = ["running\n".to_string(), call(command)].into_iter();
            poll_for_ofd_lock(|| lines.next())
        };
        assert!(detects_ofd_lock(libc::F_OFD_SETLKW) && !detects_ofd_lock(libc::F_SETLKW));
        assert!(!poll_for_ofd_lock(|| Some("running\n".into())), "polling is bounded");
    }
}
