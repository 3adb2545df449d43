//! Decides whether a write that the leader has refused may wait for space.
//!
//! The kernel queues reads behind the writebacks of mapped pages. If thousands of those waited in
//! turn for each file that someone deletes, other processes could not read for minutes. So once a
//! write has failed, the file's next writes wait only if they are few.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// A refusal within this time of a failure belongs to the same shortage.
const SHORTAGE_GAP: Duration = Duration::from_secs(1);
/// Well below the 64 requests that the kernel runs in the background.
const WAITING_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct SpaceWaits {
    failed_at: BTreeMap<InodeId, Time>,
}

impl SpaceWaits {
    /// Called when a write has failed for lack of space.
    pub(crate) fn on_failed(&mut self, now: Time, ino: InodeId) {
        self.failed_at.retain(|_, at| now < *at + SHORTAGE_GAP);
        self.failed_at.insert(ino, now);
    }

    /// `writes` counts the file's writes in progress.
    pub(crate) fn may_wait(&self, now: Time, ino: InodeId, writes: impl FnOnce() -> usize) -> bool {
        self.failed_at.get(&ino).is_none_or(|at| now >= *at + SHORTAGE_GAP)
            || writes() <= WAITING_MAX
    }
}
