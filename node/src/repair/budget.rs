//! Throttles repair traffic in favor of clients.
//!
//! While clients transfer data through a node, its repair traffic is limited to 64 MiB/s or a
//! quarter of `--rate`, whichever is lower. Without client traffic, repair is not throttled. With a
//! busy client, repairing 1 GiB therefore takes 21 s instead of 3 s.

use std::time::Duration;

use dfs_proto::limits::{REPAIR_CLIENT_QUIET, REPAIR_RATE_BUSY};
use dfs_proto::time::Time;

/// A token bucket that is used only while clients are active.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Bytes per second while clients are active.
    rate: u64,
    /// Bytes that may be sent now. Negative after a chunk overdrew the bucket.
    tokens: i64,
    /// When `tokens` was last updated.
    refilled_at: Time,
    /// When a client last moved bulk data here.
    last_client_transfer: Option<Time>,
}

impl Budget {
    /// `cap`: the general limit for the node's bulk traffic, in bytes per second. Repair gets at
    /// most a quarter of it while clients are active.
    pub(crate) fn new(cap: Option<u64>) -> Self {
        let rate = cap.map_or(REPAIR_RATE_BUSY, |cap| (cap / 4).clamp(1, REPAIR_RATE_BUSY));
        Budget { rate, tokens: 0, refilled_at: Time(0), last_client_transfer: None }
    }

    /// Called when a client transfers bulk data.
    pub(crate) fn on_client_transfer(&mut self, now: Time) {
        self.last_client_transfer = Some(now);
    }

    /// Returns whether a chunk of that length may be sent now. If so, its bytes are charged to the
    /// bucket while clients are active.
    pub(crate) fn admit(&mut self, now: Time, length: u64) -> bool {
        if self.last_client_transfer.is_none_or(|at| now.since(at) > REPAIR_CLIENT_QUIET) {
            return true;
        }
        let earned = u128::from(self.rate) * now.since(self.refilled_at).as_nanos()
            / Duration::from_secs(1).as_nanos();
        // Cap the bucket at 100 ms of traffic, so that no burst follows a pause.
        self.tokens = self
            .tokens
            .saturating_add(earned.min(u128::from(self.rate)) as i64)
            .min(self.rate as i64 / 10);
        self.refilled_at = now;
        if self.tokens < 0 {
            return false;
        }
        self.tokens -= length as i64;
        true
    }

    /// Returns the tokens for an admitted chunk that the other node rejected.
    pub(crate) fn refund(&mut self, length: u64) {
        self.tokens = (self.tokens + length as i64).min(self.rate as i64 / 10);
    }

    /// How long to wait after [`Self::admit`] has refused a chunk.
    pub(crate) fn wait_after_refusal(&self) -> Duration {
        let nanos = u128::from(self.tokens.unsigned_abs()) * Duration::from_secs(1).as_nanos()
            / u128::from(self.rate);
        Duration::from_nanos(nanos as u64).clamp(Duration::from_millis(1), REPAIR_CLIENT_QUIET)
    }
}
