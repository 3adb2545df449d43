//! Polling, timeouts and latency assertions for tests that run in real time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sets a stop flag on drop, even during a panic.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Polls until the condition holds. Panics with `what` on timeout.
pub fn wait_until(timeout: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < end, "timed out after {timeout:?} waiting until: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Asserts that one of up to three measurements is below `limit`. A busy machine may delay one
/// attempt, but a bug delays all of them.
pub fn assert_fast(limit: Duration, what: &str, mut measure: impl FnMut() -> Duration) {
    let mut took: Vec<Duration> = Vec::new();
    while took.last().is_none_or(|last| *last >= limit) {
        assert!(took.len() < 3, "{what} took {took:?}; the limit is {limit:?}");
        took.push(measure());
    }
}

/// Runs `calls` on another thread and returns the result and the elapsed time. Panics on timeout,
/// so that a hang fails only this test.
pub fn run_with_timeout<T: Send + 'static>(
    timeout: Duration,
    what: &str,
    calls: impl FnOnce() -> T + Send + 'static,
) -> (T, Duration) {
    let started = Instant::now();
    let (sender, result) = mpsc::channel();
    std::thread::spawn(move || {
        let _ = sender.send(calls());
    });
    match result.recv_timeout(timeout) {
        Ok(value) => (value, started.elapsed()),
        Err(mpsc::RecvTimeoutError::Timeout) => panic!("timed out after {timeout:?}: {what}"),
        Err(mpsc::RecvTimeoutError::Disconnected) => panic!("failed: {what}"),
    }
}
