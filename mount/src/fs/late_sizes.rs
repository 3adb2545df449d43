//! Schedules the queries for file sizes that a lock grant could not learn.
//!
//! A grant leaves out what an unresponsive writer has buffered, because revoking that would not
//! show it either. If the writer returns, a mapping or sendfile(2) must see the new size, but Linux
//! sends no request for an access beyond the old one. So the mount polls, one file at a time.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct LateSizes {
    files: BTreeSet<InodeId>,
    /// The file of the latest query.
    polled: InodeId,
    /// [`Time::NEVER`] while that query is in flight.
    poll_at: Time,
}

impl LateSizes {
    pub(crate) fn add(&mut self, ino: InodeId) {
        tracing::debug!(%ino, "the size may lack the writes of an unresponsive mount");
        self.files.insert(ino);
    }

    pub(crate) fn next_deadline(&self) -> Time {
        if self.files.is_empty() { Time::NEVER } else { self.poll_at }
    }

    /// The file to query now, if any.
    pub(crate) fn take_due(&mut self, now: Time) -> Option<InodeId> {
        let mut in_turn = self.files.range((Excluded(self.polled), Unbounded)).chain(&self.files);
        let ino = *in_turn.next().filter(|_| self.poll_at <= now)?;
        (self.polled, self.poll_at) = (ino, Time::NEVER);
        self.files.take(&ino)
    }

    /// Ends the query. It is repeated later if its file `is_still_late`.
    pub(crate) fn on_reply(&mut self, now: Time, is_still_late: impl FnOnce(InodeId) -> bool) {
        self.poll_at = now;
        if is_still_late(self.polled) {
            self.files.insert(self.polled);
            self.poll_at = now + POLL_INTERVAL;
        }
    }
}
