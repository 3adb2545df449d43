//! Timeouts for threads that block or poll: a [`Countdown`] on the system clock.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use dfs_proto::countdown::Countdown;

use crate::clock;

/// A timeout that does not count stalls, during which this process is stopped or swapped out.
#[derive(Debug)]
pub struct Timeout(Countdown);

impl Timeout {
    pub fn new(length: Duration) -> Self {
        Timeout(Countdown::new(clock::now(), length))
    }

    /// Allows the caller to block for up to `step` between checks without that counting as a stall.
    pub fn with_step(self, step: Duration) -> Self {
        Timeout(self.0.with_step(step))
    }

    /// How long the caller may block before it calls [`Self::is_over`] again.
    pub fn next_wait(&self) -> Duration {
        self.0.next_check().since(clock::now())
    }

    pub fn is_over(&mut self) -> bool {
        self.0.is_over(clock::now())
    }

    /// Waits for a message. Returns `None` at the timeout, or if all senders are gone.
    pub fn receive<T>(&mut self, channel: &Receiver<T>) -> Option<T> {
        loop {
            match channel.recv_timeout(self.next_wait()) {
                Err(RecvTimeoutError::Timeout) if !self.is_over() => {}
                received => return received.ok(),
            }
        }
    }
}
