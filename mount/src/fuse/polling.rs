//! Polls the FUSE device for a moment before the reader blocks on it.
//!
//! Most programs make one call at a time. If the reader blocks after each reply, its CPU goes to
//! sleep, and so does the program's while it waits for the next reply. In a virtual machine, waking
//! them takes longer than serving the request.
//!
//! Polling must use only CPU time that nobody else could:
//!
//! - It ends as soon as the machine has more runnable threads than the reader has CPUs. Linux does
//!   not count them per CPU, so this errs on the safe side for a reader that is confined to a few.
//! - It yields to any thread that Linux has queued on the reader's CPU nevertheless.
//! - It is off with a single CPU, and under a cgroup's CPU quota, which would pay for it.
//!
//! Like the kernel's halt polling, it also adapts: failed polls make the next ones rarer.

use std::fs::File;
use std::os::fd::RawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_runtime::clock;
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

/// Enough for a program's CPU to wake up, and for the program to make its next call.
const POLL_TIME: Duration = Duration::from_micros(60);
/// The most requests that follow a failed poll without another one.
const SKIPS_MAX: u32 = 255;
/// The affinity and the quota can change while the mount runs.
const CPU_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The polls of this process that found a request, and those that did not.
pub(super) static HITS: AtomicU64 = AtomicU64::new(0);
pub(super) static MISSES: AtomicU64 = AtomicU64::new(0);

pub(crate) struct Poller {
    device: RawFd,
    loadavg: File,
    /// 0 under a quota.
    cpus: usize,
    next_cpu_check: Time,
    backoff: Backoff,
}

impl Poller {
    /// `None` if the runnable threads cannot be counted, as when LXCFS emulates `/proc/loadavg`.
    pub(crate) fn new(device: RawFd) -> Option<Self> {
        let loadavg = File::open("/proc/loadavg").ok()?;
        let is_from_kernel = fstatfs(&loadavg).ok()?.filesystem_type() == PROC_SUPER_MAGIC;
        let (next_cpu_check, backoff) = (Time(0), Backoff::default());
        is_from_kernel.then_some(Poller { device, loadavg, cpus: 0, next_cpu_check, backoff })
    }

    /// Returns once a request is ready, or the reader should block for it.
    pub(crate) fn poll(&mut self) {
        let began = clock::now();
        if self.backoff.skips() || self.usable_cpus(began) < 2 || is_readable(self.device) {
            return;
        }

        let mut has_request = false;
        while !has_request && clock::now().since(began) < POLL_TIME && self.has_spare_cpu() {
            thread::yield_now();
            has_request = is_readable(self.device);
        }

        self.backoff.record(has_request);
        let counter = if has_request { &HITS } else { &MISSES };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    fn usable_cpus(&mut self, now: Time) -> usize {
        if now >= self.next_cpu_check {
            self.next_cpu_check = now + CPU_CHECK_INTERVAL;
            self.cpus = match dfs_runtime::cgroup::has_cpu_quota() {
                true => 0,
                false => thread::available_parallelism().map_or(0, usize::from),
            };
        }
        self.cpus
    }

    /// Whether every runnable thread can have a CPU, including this one.
    fn has_spare_cpu(&self) -> bool {
        let mut text = [0; 128];
        let length = self.loadavg.read_at(&mut text, 0).unwrap_or(0);
        runnable_threads(&text[..length]).is_some_and(|threads| threads <= self.cpus)
    }
}

/// An error counts too, so that the reader sees it at once.
fn is_readable(device: RawFd) -> bool {
    let mut watched = libc::pollfd { fd: device, events: libc::POLLIN, revents: 0 };
    // SAFETY: the pointer refers to one `pollfd`, which outlives the call.
    unsafe { libc::poll(&mut watched, 1, 0) != 0 }
}

/// Parses `/proc/loadavg`. The reader itself is runnable, so 0 means that nobody counts.
fn runnable_threads(loadavg: &[u8]) -> Option<usize> {
    let (runnable, _) = str::from_utf8(loadavg).ok()?.split(' ').nth(3)?.split_once('/')?;
    runnable.parse().ok().filter(|threads| *threads > 0)
}

/// A failed poll doubles the number of requests that follow the next failure without a poll. A
/// successful one halves it.
#[derive(Default)]
struct Backoff {
    penalty: u32,
    skips_left: u32,
}

impl Backoff {
    /// Whether to go without a poll this time.
    fn skips(&mut self) -> bool {
        let skips = self.skips_left > 0;
        self.skips_left -= u32::from(skips);
        skips
    }

    fn record(&mut self, has_found_request: bool) {
        if has_found_request {
            self.penalty /= 2;
        } else {
            self.skips_left = self.penalty;
            self.penalty = (2 * self.penalty + 1).min(SKIPS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of polls for `requests` requests, of which `is_prompt` says if a poll finds them.
    fn polls(backoff: &mut Backoff, requests: u32, is_prompt: impl Fn(u32) -> bool) -> u32 {
        let mut polls = 0;
        for request in 0..requests {
            if !backoff.skips() {
                backoff.record(is_prompt(request));
                polls += 1;
            }
        }
        polls
    }

    #[test]
    fn failing_polls_become_rare_and_resume_when_they_succeed() {
        let mut backoff = Backoff::default();
        assert!(polls(&mut backoff, 100 * SKIPS_MAX, |_| false) < 110);
        assert!(polls(&mut backoff, SKIPS_MAX + 1000, |_| true) >= 1000);
    }

    #[test]
    fn pauses_between_bursts_cost_no_polls() {
        assert_eq!(polls(&mut Backoff::default(), 1000, |request| request % 5 != 0), 1000);
    }

    #[test]
    fn runnable_threads_are_counted_or_unknown() {
        assert_eq!(runnable_threads(b"0.03 0.02 0.00 12/345 6789\n"), Some(12));
        for text in ["0.00 0.00 0.00 0/0 0\n", "", "0.03 0.02 0.00"] {
            assert_eq!(runnable_threads(text.as_bytes()), None, "{text}");
        }
    }
}
