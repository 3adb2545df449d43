//! Reads /proc/TID/syscall to find out why an application thread sent a FUSE request. The request
//! alone does not distinguish open file description (OFD) locks from other fcntl locks, or page
//! faults from read(2).
//!
//! If the thread is blocked in a system call, the file shows the call's number and arguments. If
//! the thread is blocked elsewhere, as in a page fault, the number is `-1`. Until the thread blocks
//! to wait for its reply, the file shows only `running`, so it may have to be polled.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::io;
use std::time::Duration;

use crossbeam_channel::{Sender, unbounded};

/// Maximum number of polls while waiting for the sender of a lock request to block. Together they
/// take about 20 ms, which is enough on a busy machine.
const LOCK_POLLS_MAX: usize = 200;
const POLL_INTERVAL: Duration = Duration::from_micros(50);

/// Whether the requesting thread is in fcntl(F_OFD_SETLKW). OFD locks are exempt from deadlock
/// detection, because they belong to an open file that other threads can still unlock. Returns
/// `false` if /proc does not show the system call. Sleeps until the thread has blocked.
pub fn waits_for_ofd_lock(thread: u32) -> bool {
    poll_for_ofd_lock(|| read(thread))
}

/// Like [`waits_for_ofd_lock`], but returns `None` instead of sleeping.
pub(crate) fn try_waits_for_ofd_lock(thread: u32) -> Option<bool> {
    let line = read(thread).unwrap_or_default();
    (!line.starts_with("running")).then(|| is_ofd_lock(&line))
}

fn read(thread: u32) -> Option<String> {
    std::fs::read_to_string(format!("/proc/{thread}/syscall")).ok()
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
    let command =
        words.nth(1).and_then(|word| i64::from_str_radix(word.trim_start_matches("0x"), 16).ok());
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
pub fn uses_mapping(thread: u32, assume_fault_if_running: bool) -> bool {
    read(thread).is_some_and(|line| {
        line.starts_with("-1") || assume_fault_if_running && line.starts_with("running")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
