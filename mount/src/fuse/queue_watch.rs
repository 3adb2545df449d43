//! Finds out when the requests that were in the kernel's queue at some point have been received.
//!
//! FUSE_NOTIFY_RETRIEVE would put a marker into the queue, but fuser discards it. Instead, a thread
//! waits until the queue is empty and no request is on its way from there to the server. A busy
//! mount may never be in that state, so it is also enough if more requests have arrived than the
//! queue could have held.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::cell::Cell;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::fs::kernel_cache::{BACKGROUND_MAX, TRANSFERS_IN_A_ROW};
use crate::fs::requests::WriteKind;

const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// Assumed if /proc does not show the number of threads on the machine.
const THREADS_DEFAULT: u64 = 1 << 15;

thread_local! {
    static IS_REGISTERED: Cell<bool> = const { Cell::new(false) };
}

#[derive(Debug, Default)]
pub(crate) struct QueueWatch {
    /// /proc/TID/stat of the threads that read requests.
    readers: Mutex<Vec<File>>,
    received: AtomicU64,
    /// How many of those were writebacks.
    writebacks: AtomicU64,
    /// Number of writes that a reader is passing to the server, which may block.
    writes: AtomicU64,
}

impl QueueWatch {
    /// Called by the reading thread after it has passed a request to the server.
    pub(crate) fn on_received(&self) {
        if !IS_REGISTERED.replace(true) {
            let stat = File::open("/proc/thread-self/stat");
            self.readers.lock().unwrap_or_else(PoisonError::into_inner).extend(stat);
        }
        self.received.fetch_add(1, SeqCst);
    }

    pub(crate) fn begin_write(&self, kind: WriteKind) {
        self.writebacks.fetch_add(u64::from(kind == WriteKind::Mapped), SeqCst);
        self.writes.fetch_add(1, SeqCst);
    }

    pub(crate) fn end_write(&self) {
        self.writes.fetch_sub(1, SeqCst);
    }

    /// Blocks until all writes that are now in the queue have been passed to the server.
    pub(crate) fn wait(&self, device: &File) {
        let start = self.received.load(SeqCst);
        let writebacks_before = self.writebacks.load(SeqCst);
        let mut capacity = None;
        while !self.is_idle(device) {
            // Apart from background requests, each thread has at most one in the queue. Of the
            // background requests, only writebacks come in large numbers.
            let capacity = capacity.get_or_insert_with(|| threads() + TRANSFERS_IN_A_ROW as u64);
            let received = self.received.load(SeqCst) - start;
            let writebacks = self.writebacks.load(SeqCst) - writebacks_before;
            if received > *capacity + writebacks.min(BACKGROUND_MAX.into()) {
                return tracing::debug!(received, "more requests have arrived than were queued");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        tracing::debug!("the request queue is empty, and its readers are asleep");
    }

    /// Checks the stages in the order in which a write passes them. A reader does not sleep between
    /// taking a write from the queue and [`QueueWatch::begin_write`].
    fn is_idle(&self, device: &File) -> bool {
        let mut queue = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
        poll(&mut queue, PollTimeout::ZERO).is_ok()
            && queue[0].revents().is_some_and(|events| !events.contains(PollFlags::POLLIN))
            && self.readers.lock().unwrap_or_else(PoisonError::into_inner).iter().all(is_asleep)
            && self.writes.load(SeqCst) == 0
    }
}

/// Whether the thread is in an interruptible sleep, or has exited.
fn is_asleep(stat: &File) -> bool {
    is_in_state(stat, b'S')
}

/// Whether the thread's /proc/TID/stat shows this state, or the thread has exited.
pub(super) fn is_in_state(stat: &File, state: u8) -> bool {
    // The line begins with "TID (NAME) STATE", and only numbers follow.
    let mut line = [0; 64];
    stat.read_at(&mut line, 0).is_err()
        || line.rsplit(|byte| *byte == b')').next().is_some_and(|rest| rest.get(1) == Some(&state))
}

/// The number of threads on this machine.
fn threads() -> u64 {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let count = load.split(['/', ' ']).nth(4).and_then(|count| count.parse().ok());
    count.filter(|count| *count > 0).unwrap_or(THREADS_DEFAULT)
}
