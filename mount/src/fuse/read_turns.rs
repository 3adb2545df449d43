//! Lets several threads take turns reading FUSE requests (the leader/followers pattern).
//!
//! Threads that read concurrently would reorder requests. Order matters because the kernel does not
//! wait for the reply to RELEASE or to read-ahead. An flock(2) right after close(2) could then
//! overtake the RELEASE and conflict with the closed file's lock.
//!
//! Therefore only one thread reads, and it keeps its turn until it gets a large uncached write at a
//! fixed offset. The next thread then reads while this one copies and submits the data. Overtaking
//! such a write is harmless, because whatever depends on it waits for its reply. The cost is that
//! written data is still copied out of the kernel by one thread at a time.
//!
//! Other writes must not be overtaken:
//!
//! - After an append or the writeback of mapped pages, the kernel may send the next write without
//!   waiting for the reply.
//! - The kernel may drop and reread a page while a cached write to it is in flight. The mount must
//!   see the write first, or it would answer the read with the old data.
//!
//! At startup, fuser lets all threads read at once, so they take turns only after each has received
//! one request. Reordering those first requests is harmless, because they are too few to open, use
//! and close a file.

use std::cell::OnceCell;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Number of threads that take turns. Reading a write takes about as long as handling it, so more
/// would only wait.
pub(crate) const THREADS: usize = 2;
/// How often to check for an unmount while a thread has no [`ExitGuard`] yet.
const UNMOUNT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    static EXIT_GUARD: OnceCell<ExitGuard> = const { OnceCell::new() };
}

pub(crate) struct ReadTurns {
    state: Mutex<State>,
    changed: Condvar,
    device: OwnedFd,
}

struct State {
    /// Number of threads that have the turn. At most one, except at startup.
    readers: usize,
    /// Number of threads with an [`ExitGuard`].
    guarded: usize,
    is_closed: bool,
}

impl ReadTurns {
    /// `device` is the connection from which [`THREADS`] threads will read.
    pub fn new(device: OwnedFd) -> Arc<Self> {
        let state = Mutex::new(State { readers: THREADS, guarded: 0, is_closed: false });
        Arc::new(ReadTurns { state, changed: Condvar::new(), device })
    }

    /// Keeps this thread's turn after it has submitted a request. Blocks only at startup.
    pub fn keep(self: &Arc<Self>) {
        let mut state = self.lock();
        state.readers -= 1;
        self.acquire(state);
    }

    /// Lets another thread read during `work`, and then waits for the next turn.
    pub fn pass(self: &Arc<Self>, work: impl FnOnce()) {
        self.lock().readers -= 1;
        self.changed.notify_one();
        work();
        self.acquire(self.lock());
    }

    fn acquire(self: &Arc<Self>, mut state: MutexGuard<State>) {
        EXIT_GUARD.with(|guard| {
            guard.get_or_init(|| {
                state.guarded += 1;
                ExitGuard(self.clone())
            });
        });
        while state.readers > 0 && !state.is_closed {
            if state.guarded == THREADS {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            } else {
                let waited = self.changed.wait_timeout(state, UNMOUNT_CHECK_INTERVAL);
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
                state.is_closed |= self.is_disconnected();
            }
        }
        state.readers += 1;
    }

    fn is_disconnected(&self) -> bool {
        // With no requested events, poll(2) reports only errors and hangups.
        let device = PollFd::new(self.device.as_fd(), PollFlags::empty());
        poll(&mut [device], PollTimeout::ZERO) == Ok(1)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Releases the waiting threads when a thread exits. fuser has no callback for that, and its
/// session ends only after every thread has failed to read.
struct ExitGuard(Arc<ReadTurns>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_thread_reads_and_its_exit_releases_the_others() {
        let (device, _kernel) = std::io::pipe().unwrap();
        let turns = ReadTurns::new(device.into());
        let requests = Mutex::new(0..2000);
        let serve = || {
            turns.keep();
            loop {
                let mut queue = requests.try_lock().expect("no other thread is reading");
                let Some(request) = queue.next() else { return };
                drop(queue);
                if request % 3 == 0 { turns.pass(std::thread::yield_now) } else { turns.keep() }
            }
        };
        std::thread::scope(|scope| (0..THREADS).for_each(|_| _ = scope.spawn(serve)));
    }

    #[test]
    fn unmount_is_noticed_before_all_threads_had_a_request() {
        let (device, _) = std::io::pipe().unwrap();
        ReadTurns::new(device.into()).keep();
    }
}
