//! Lets one thread abandon its call, for interpreters that handle signals only when they are asked.

use std::cell::Cell;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_runtime::clock;
use dfs_runtime::timeout::Timeout;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Hook {
    should_stop: Box<dyn FnMut() -> bool>,
    due: Time,
    has_stopped: bool,
}

thread_local! {
    static HOOK: Cell<Option<Hook>> = const { Cell::new(None) };
}

/// Puts a hook back, even after a panic.
struct Restore(Option<Hook>);

impl Drop for Restore {
    fn drop(&mut self) {
        _ = HOOK.try_with(|hook| hook.set(self.0.take()));
    }
}

/// Runs `work`, whose waits call `should_stop` every 100 ms. Once that has returned true, they all
/// fail with `Interrupted`. An abandoned change may still take effect.
pub fn interruptible<T>(
    should_stop: impl FnMut() -> bool + 'static,
    work: impl FnOnce() -> T,
) -> T {
    let due = clock::now() + POLL_INTERVAL;
    let hook = Hook { should_stop: Box::new(should_stop), due, has_stopped: false };
    let _outer = Restore(HOOK.replace(Some(hook)));
    work()
}

/// Returns for how long the thread may block before it calls this again.
pub(super) fn check() -> Result<Duration, Status> {
    // The hook is taken out, because a signal handler may make calls of its own.
    let mut taken = Restore(HOOK.try_with(Cell::take).ok().flatten());
    let Some(hook) = &mut taken.0 else { return Ok(Duration::MAX) };
    if !hook.has_stopped && clock::now() >= hook.due {
        hook.has_stopped = (hook.should_stop)();
        hook.due = clock::now() + POLL_INTERVAL;
    }
    if hook.has_stopped { Err(Status::Interrupted) } else { Ok(hook.due.since(clock::now())) }
}

/// Waits for a message. Fails with `Unavailable` after the time limit.
pub(super) fn receive<T>(channel: &Receiver<T>, limit: Option<Duration>) -> Result<T, Status> {
    let mut timeout = limit.map(Timeout::new);
    while !timeout.as_mut().is_some_and(Timeout::is_over) {
        let wait = check()?.min(timeout.as_ref().map_or(Duration::MAX, Timeout::next_wait));
        match channel.recv_timeout(wait) {
            Err(RecvTimeoutError::Timeout) => {}
            received => return received.map_err(|_| Status::ShuttingDown),
        }
    }
    Err(Status::Unavailable)
}
