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
//! While the turns are *paused*, no thread gets another one. They start that way, because fuser
//! lets all threads read at once until each has received a request.

use std::cell::OnceCell;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// Number of threads that take turns if there are workers. Reading a write takes about as long as
/// handling it, so more would only wait.
pub(crate) const THREADS: usize = 2;

thread_local! {
    static EXIT_GUARD: OnceCell<ExitGuard> = const { OnceCell::new() };
}

pub(crate) struct ReadTurns {
    state: Mutex<State>,
    changed: Condvar,
    threads: usize,
}

struct State {
    /// Number of threads that have the turn. At most one, except at startup.
    readers: usize,
    waiting: usize,
    is_paused: bool,
    is_closed: bool,
}

impl ReadTurns {
    pub(crate) fn new(threads: usize) -> Arc<Self> {
        let state = State { readers: threads, waiting: 0, is_paused: true, is_closed: false };
        Arc::new(ReadTurns { state: Mutex::new(state), changed: Condvar::new(), threads })
    }

    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.lock().is_paused = is_paused;
        self.changed.notify_all();
    }

    /// Whether a pause has taken effect.
    pub(crate) fn are_all_waiting(&self) -> bool {
        let state = self.lock();
        state.is_paused && state.waiting == self.threads
    }

    /// Keeps this thread's turn after it has submitted a request. Blocks only for a pause.
    pub(crate) fn keep(self: &Arc<Self>) {
        let mut state = self.lock();
        state.readers -= 1;
        self.acquire(state);
    }

    /// Lets another thread read during `work`, and then waits for the next turn.
    pub(crate) fn pass(self: &Arc<Self>, work: impl FnOnce()) {
        self.lock().readers -= 1;
        self.changed.notify_one();
        work();
        self.acquire(self.lock());
    }

    fn acquire(self: &Arc<Self>, mut state: MutexGuard<State>) {
        EXIT_GUARD.with(|guard| _ = guard.get_or_init(|| ExitGuard(self.clone())));
        state.waiting += 1;
        while (state.readers > 0 || state.is_paused) && !state.is_closed {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.waiting -= 1;
        state.readers += 1;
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
        let turns = ReadTurns::new(THREADS);
        turns.set_paused(false);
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
    fn no_thread_reads_during_a_pause() {
        let turns = ReadTurns::new(THREADS);
        let requests = Mutex::new(0);
        let serve = || {
            turns.keep();
            while !turns.lock().is_closed {
                *requests.lock().unwrap() += 1;
                turns.pass(std::thread::yield_now);
            }
        };
        std::thread::scope(|scope| {
            (0..THREADS).for_each(|_| _ = scope.spawn(serve));
            for _ in 0..100 {
                turns.set_paused(true);
                while !turns.are_all_waiting() {
                    std::thread::yield_now();
                }
                let count = *requests.lock().unwrap();
                std::thread::yield_now();
                assert_eq!(*requests.lock().unwrap(), count);
                turns.set_paused(false);
                while *requests.lock().unwrap() == count {
                    std::thread::yield_now();
                }
            }
            drop(ExitGuard(turns.clone()));
        });
    }
}
