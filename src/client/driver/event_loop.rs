//! The sockets of one driver thread, and the ways in which other threads hand it work.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_proto::link::{LinkAction, LinkEvent};
use dfs_runtime::net::Net;
use mio::Waker;

/// How long a thread may spend sending queued frames before it exits.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// Up to these limits, the calling thread writes frames itself, which is faster than waking the
/// thread that owns the sockets.
const DIRECT_FRAMES_MAX: usize = 4;
const DIRECT_PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// A set of links that one thread, the owner, polls.
pub(super) struct EventLoop {
    /// Unlocked while the owner sleeps. `None` once it has exited.
    net: Mutex<Option<Net>>,
    /// Actions are queued under the state machine's lock and executed under the `net` lock. Frames
    /// therefore stay in order, no matter which threads produce and write them.
    outbox: Mutex<VecDeque<LinkAction>>,
    waker: Arc<Waker>,
    /// See [`EventLoop::prepare_to_sleep`].
    asleep: AtomicBool,
}

impl EventLoop {
    pub(crate) fn new(net: Net) -> Self {
        EventLoop {
            waker: net.waker(),
            net: Mutex::new(Some(net)),
            outbox: Mutex::default(),
            asleep: AtomicBool::new(false),
        }
    }

    /// Queues an action. [`EventLoop::flush`] must follow.
    pub(crate) fn push(&self, action: LinkAction) {
        lock(&self.outbox).push_back(action);
    }

    /// Ensures that the queued actions are executed. If the owner is asleep, the calling thread
    /// writes a few small frames itself. A busy owner batches them with others.
    pub(crate) fn flush(&self) {
        if self.is_asleep() && !self.write_directly() {
            self.wake_if_asleep();
        }
    }

    /// Returns whether the owner can stay asleep.
    fn write_directly(&self) -> bool {
        let Ok(mut net) = self.net.try_lock() else { return false };
        let Some(net) = &mut *net else { return true };
        let is_small = |action: &LinkAction| match action {
            LinkAction::Send { frame, .. } => frame.payload.len() <= DIRECT_PAYLOAD_BYTES_MAX,
            _ => false,
        };
        let outbox = lock(&self.outbox);
        let count = outbox.len();
        if count > DIRECT_FRAMES_MAX || !outbox.iter().all(is_small) {
            return false;
        }
        drop(outbox);
        !net.act_now(self.actions().take(count))
    }

    /// Drains the outbox, without holding its lock while a frame is encoded.
    fn actions(&self) -> impl Iterator<Item = LinkAction> {
        std::iter::from_fn(|| lock(&self.outbox).pop_front())
    }

    /// Called by the owner before its final check for queued work. From here until the wait in
    /// [`EventLoop::poll`] ends, a thread that adds work wakes the owner.
    pub(crate) fn prepare_to_sleep(&self) {
        self.asleep.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.asleep.load(Ordering::SeqCst)
    }

    /// Wakes the owner, skipping the system call if it is awake. Returns whether it was asleep.
    pub(crate) fn wake_if_asleep(&self) -> bool {
        let was_asleep = self.asleep.swap(false, Ordering::SeqCst);
        if was_asleep {
            self.wake();
        }
        was_asleep
    }

    /// Ends the owner's current or next wait.
    pub(crate) fn wake(&self) {
        if let Err(error) = self.waker.wake() {
            tracing::error!(%error, "cannot wake a network thread");
        }
    }

    /// Executes the queued actions and waits for events. For the owner only.
    pub(crate) fn poll(
        &self,
        timeout: Option<Duration>,
        events: &mut Vec<LinkEvent>,
    ) -> io::Result<()> {
        let mut wait = self.with_net(|net| {
            self.actions().for_each(|action| net.act(action));
            net.begin_poll(timeout)
        });
        let result = wait.block();
        self.asleep.store(false, Ordering::SeqCst);
        self.with_net(|net| net.end_poll(wait, events));
        result
    }

    /// Sends the remaining frames. For the owner only.
    pub(crate) fn finish(&self) -> io::Result<()> {
        self.with_net(|net| {
            self.actions().for_each(|action| net.act(action));
            net.finish(FINISH_TIMEOUT)
        })
    }

    /// Closes all sockets. Called by the owner when it exits.
    pub(crate) fn close(&self) {
        lock(&self.net).take();
    }

    fn with_net<T>(&self, work: impl FnOnce(&mut Net) -> T) -> T {
        work(lock(&self.net).as_mut().expect("the event loop must not be used after `close`"))
    }
}

/// Locks a mutex even if it is poisoned, so that shutdown works after a panic.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
