//! Remembers the flushes of the whole session, as in `sync DIR`.
//!
//! If this machine vanishes, others must wait for whatever it holds, because the leader cannot know
//! that nothing was buffered. A flush shows that the application has finished its work so far, so
//! the session then returns all that it has not used since.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::Timestamp;

/// A program that syncs in a loop keeps its delegations if it uses them again within this time.
/// With the wait for the next renewal, they are returned well within two seconds.
const DELAY: Duration = Duration::from_millis(400);
/// Flushes within such an interval count as one.
const RESOLUTION: Duration = Duration::from_millis(100);

/// The end of a flush, on both of the session's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncPoint {
    pub(super) time: Time,
    pub(super) timestamp: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct SyncPoints {
    /// By the time at which they take effect.
    pending: BTreeMap<Time, SyncPoint>,
    /// Whatever was last used before this is no longer needed.
    pub(super) current: SyncPoint,
}

impl SyncPoints {
    pub(super) fn add(&mut self, point: SyncPoint) {
        self.pending.insert((point.time + DELAY).next_multiple_of(RESOLUTION), point);
    }

    /// Returns whether another point has taken effect.
    pub(super) fn advance(&mut self, now: Time) -> bool {
        let later = self.pending.split_off(&now);
        let due = std::mem::replace(&mut self.pending, later).pop_last();
        let Some((_, point)) = due else { return false };
        self.current = point;
        true
    }
}
