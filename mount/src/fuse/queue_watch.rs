//! Finds out when the requests that were in the kernel's queue at some point have been received.
//!
//! FUSE_NOTIFY_RETRIEVE would put a marker into the queue, but fuser discards it. Instead, a thread
//! waits until the queue is empty and no request is on its way from there to the server. A busy
//! mount may never be in that state, so it is also enough if more requests have arrived than the
//! queue could have held.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::cell::OnceCell;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::fs::kernel_cache::{BACKGROUND_MAX, TRANSFERS_IN_A_ROW};
use crate::fs::requests::WriteKind;

const POLL_INTERVAL: Duration = Duration::from_micros(50);
/// Assumed if /proc does not show the number of threads on the machine.
const THREADS_DEFAULT: u64 = 1 << 15;

thread_local! {
    static READER: OnceCell<Arc<Reader>> = const { OnceCell::new() };
}

/// A thread that reads requests.
#[derive(Debug)]
struct Reader {
    /// Its files in /proc.
    stat: Option<File>,
    syscall: Option<File>,
    /// Whether it is in the adapter, and not in fuser.
    is_handling: AtomicBool,
}

impl Reader {
    /// Whether it holds no write that [`QueueWatch::begin_write`] has yet to count. In that span,
    /// it sleeps only on the lock of fuser's table of requests.
    fn is_idle(&self) -> bool {
        self.stat.iter().all(|stat| is_in_state(stat, b'S'))
            && (!self.syscall.iter().any(may_wait_for_lock) || self.is_handling.load(SeqCst))
    }
}

/// Lasts while the adapter handles a request.
pub(crate) struct Handling;

impl Drop for Handling {
    fn drop(&mut self) {
        READER.with(|own| own.get().map(|it| it.is_handling.store(false, SeqCst)));
    }
}

#[derive(Debug, Default)]
pub(crate) struct QueueWatch {
    readers: Mutex<Vec<Arc<Reader>>>,
    received: AtomicU64,
    /// How many of those were writebacks.
    writebacks: AtomicU64,
    /// Number of writes that a reader is passing to the server, which may block.
    writes: AtomicU64,
}

impl QueueWatch {
    /// Called by a reading thread before it may block. For a write, call [`Self::begin_write`]
    /// first.
    pub(crate) fn enter(&self) -> Handling {
        let register = || {
            let [stat, syscall] = ["stat", "syscall"]
                .map(|name| File::open(format!("/proc/thread-self/{name}")).ok());
            let reader = Arc::new(Reader { stat, syscall, is_handling: AtomicBool::new(false) });
            self.readers.lock().unwrap_or_else(PoisonError::into_inner).push(reader.clone());
            reader
        };
        READER.with(|own| own.get_or_init(register).is_handling.store(true, SeqCst));
        Handling
    }

    /// Called by the reading thread after it has passed a request to the server.
    pub(crate) fn on_received(&self) {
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

    /// Checks the stages in the order in which a write passes them.
    fn is_idle(&self, device: &File) -> bool {
        let mut queue = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
        poll(&mut queue, PollTimeout::ZERO).is_ok()
            && queue[0].revents().is_some_and(|events| !events.contains(PollFlags::POLLIN))
            && self
                .readers
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .iter()
                .all(|it| it.is_idle())
            && self.writes.load(SeqCst) == 0
    }
}

/// Whether the thread's /proc/TID/syscall shows a wait on a futex, or that it has woken up.
fn may_wait_for_lock(syscall: &File) -> bool {
    let mut line = [0; 16];
    let futex = format!("{} ", libc::SYS_futex);
    syscall.read_at(&mut line, 0).is_ok()
        && (line.starts_with(futex.as_bytes()) || line.starts_with(b"running"))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_that_waits_for_a_lock_is_idle_only_in_the_adapter() {
        for is_in_adapter in [false, true] {
            let (watch, lock) = (QueueWatch::default(), Mutex::new(()));
            let held = lock.lock().unwrap();
            let is_idle = std::thread::scope(|scope| {
                scope.spawn(|| {
                    let _handling = is_in_adapter.then_some(watch.enter());
                    watch.on_received();
                    drop(lock.lock());
                });
                while watch.received.load(SeqCst) == 0 {
                    std::thread::yield_now();
                }
                let reader = watch.readers.lock().unwrap()[0].clone();
                while !is_in_state(reader.stat.as_ref().unwrap(), b'S') {
                    std::thread::yield_now();
                }

                let is_idle = reader.is_idle();
                drop(held);
                is_idle
            });
            assert_eq!(is_idle, is_in_adapter);
        }
    }
}
