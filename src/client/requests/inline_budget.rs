//! Congestion control for inline data.
//!
//! Sending a small write in its commit saves a round trip, but the leader must pass it on to every
//! metadata node. So when the leader reports a backlog, the client uploads chunks for a while.
//! Renames do not wait for their commit, so their data also has a window, which grows as in TCP's
//! slow start.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;

/// The pause is this many times as long as the commit took that met the backlog.
const PAUSE_FACTOR: u32 = 32;
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The window for inline data in the journal, and by how much it can grow.
const WINDOW_BYTES_MIN: usize = limits::BATCH_BYTES_MAX;
const GROWTH_BYTES_MAX: usize = 7 * WINDOW_BYTES_MIN;

#[derive(Debug, Default)]
pub(crate) struct InlineBudget {
    paused_until: Time,
    growth: usize,
}

impl InlineBudget {
    /// Whether more data may be inlined, if the journal holds `journaled` bytes of it.
    pub(crate) fn allows(&self, now: Time, journaled: usize) -> bool {
        now >= self.paused_until && journaled < self.window()
    }

    pub(crate) fn window(&self) -> usize {
        WINDOW_BYTES_MIN + self.growth
    }

    /// Called when inline data was committed without a backlog.
    pub(super) fn on_committed(&mut self, bytes: usize) {
        self.growth = (self.growth + bytes).min(GROWTH_BYTES_MAX);
    }

    pub(super) fn on_backlog(&mut self, now: Time, sent: Time) {
        let pause = (PAUSE_FACTOR * now.since(sent)).min(PAUSE_MAX);
        tracing::debug!(?pause, "the leader has a backlog; uploading small writes as chunks");
        self.paused_until = self.paused_until.max(now + pause);
        self.growth = 0;
    }
}
