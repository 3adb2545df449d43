//! How the kernel model's threads wait: for conditions, for inode locks and for a CPU.

use std::future::poll_fn;
use std::panic::Location;
use std::task::Poll;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::types::InodeId;

use super::Kernel;
use super::state::{Mode, State};

/// The CPU load of a machine, which determines how long runnable threads pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Pauses stay within the time that the mount allows for caching a dentry.
    Light,
    /// Pauses outlast many round trips, and the mount's short waits.
    Heavy,
    /// Some pauses outlast every timeout of the mount, so calls may fail.
    Stalling,
}

impl Load {
    /// Draws the length of a pause, which is usually zero.
    pub(super) fn pause(self, random: &mut Random, is_slow_point: bool) -> Duration {
        let longest = match (self, random.below(1000)) {
            (Load::Light, 0..5) => limits::REPLY_PROCESSING_MAX / 2,
            (Load::Stalling, 0) if is_slow_point => 3 * limits::OP_TIMEOUT,
            (Load::Stalling, 1..5) if is_slow_point => Duration::from_secs(3),
            (_, 0..100) if is_slow_point => Duration::from_millis(100),
            (_, 100..700) if is_slow_point => Duration::from_millis(10),
            (_, 0..200) => Duration::from_micros(200),
            _ => return Duration::ZERO,
        };
        Duration::from_nanos(random.below(longest.as_nanos() as u64))
    }
}

/// An inode lock that is held until this is dropped.
pub(super) struct Guard {
    kernel: Kernel,
    ino: InodeId,
    number: u64,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.kernel.state(|state| state.unlock(self.ino, self.number));
    }
}

impl Kernel {
    /// Blocks until the condition holds.
    pub(super) async fn wait_until(&self, mut condition: impl FnMut(&mut State) -> bool) {
        poll_fn(|_| if self.state(&mut condition) { Poll::Ready(()) } else { Poll::Pending }).await;
        self.state(|state| state.changes += 1);
    }

    pub async fn sleep(&self, length: Duration) {
        if length.is_zero() {
            return;
        }
        let timer = self.state(|state| (state.now + length, state.thread));
        self.state(|state| state.timers.insert(timer));
        self.wait_until(|state| timer.0 <= state.now && state.timers.remove(&timer)).await;
    }

    /// Marks a point at which the thread may lose its CPU. A race needs one thread to pause while
    /// the others run, so each thread pauses mostly at a few random points (swarm testing).
    #[track_caller]
    pub(super) fn preempt(&self) -> impl Future<Output = ()> {
        let point = Location::caller();
        self.sleep(self.state(|State { load, random, slow_points, thread, .. }| {
            let is_slow = *load != Load::Light
                && *slow_points.entry((*thread, point)).or_insert_with(|| random.chance(1, 8));
            load.pause(random, is_slow)
        }))
    }

    /// Whether the thread lacks only a CPU.
    pub(super) fn is_preempted(&self, thread: u32) -> bool {
        self.state(|state| state.timers.iter().any(|(_, sleeper)| *sleeper == thread))
    }

    /// See [`Mount::delay_removals`](super::Mount::delay_removals).
    pub(super) async fn delay_removal(&self) {
        let delay = self.state(|state| match state.removal_delay.as_nanos() as u64 {
            0 => 0,
            longest => state.random.below(longest) >> state.random.below(8),
        });
        self.sleep(Duration::from_nanos(delay)).await
    }

    /// Holds an inode's lock, like a call that waits for an unresponsive mount or other storage.
    pub async fn block_inode(&self, ino: InodeId, length: Duration) {
        let _lock = self.lock(ino, Mode::Exclusive).await;
        self.sleep(length).await;
    }

    /// Takes `i_rwsem`. Lookups and entry changes take it on a directory, and writes on a file.
    pub(super) async fn lock(&self, ino: InodeId, mode: Mode) -> Guard {
        let number = self.state(|state| state.queue_lock(ino, mode));
        self.wait_until(|state| state.try_lock(ino, number)).await;
        Guard { kernel: self.clone(), ino, number }
    }
}
