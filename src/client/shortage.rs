//! The client's one record of the cluster being short of space. Reservations, uploads and commits
//! report their refusals here. Nobody announces the end of a shortage, so each sign of it expires.
//!
//! All writes share the time that they wait for space. The kernel queues reads behind the
//! writebacks of mapped pages, and if thousands of those waited in turn, other processes could not
//! read for minutes.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// Nodes count as full for this long, which is enough to free deleted files.
const NODES_FULL_TIME: Duration = Duration::from_secs(10);
/// Refusals of granted uploads that are further apart belong to different shortages.
const REFUSAL_GAP: Duration = limits::FULL_WAIT_MAX.saturating_mul(2);
/// For this long after a write has failed, the file's next writes wait only if they are few.
const FAILURE_GAP: Duration = Duration::from_secs(1);
/// Well below the 64 background requests of a FUSE connection that an old release has set up.
const WAITING_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Shortage {
    reservations_short_until: Time,
    nodes_full_until: Time,
    /// When nodes last refused an upload that the leader had granted.
    refused_at: Time,
    /// The first of those refusals since a chunk was stored, and since a rewrite succeeded.
    no_chunk_since: Option<Time>,
    no_rewrite_since: Option<Time>,
    /// The files in which a write has just failed for lack of space.
    failed_at: BTreeMap<InodeId, Time>,
}

impl Shortage {
    /// Called when the leader has reserved less than was requested, or wants space back.
    pub(crate) fn on_reservation_cut(&mut self, now: Time) {
        self.reservations_short_until = now + limits::RESERVE_PAUSE;
    }

    /// Whether this client must do without a larger reservation for now.
    pub(crate) fn limits_reservations(&self, now: Time) -> bool {
        now < self.reservations_short_until
    }

    /// Called when an upload has ended for lack of space.
    pub(crate) fn on_nodes_full(&mut self, now: Time) {
        self.nodes_full_until = now + NODES_FULL_TIME;
    }

    pub(crate) fn are_nodes_full(&self, now: Time) -> bool {
        now < self.nodes_full_until
    }

    /// Called when all nodes have refused a granted upload. Returns since when they have done so.
    pub(crate) fn on_upload_refused(&mut self, now: Time) -> Time {
        self.on_refused(now);
        *self.no_chunk_since.get_or_insert(now)
    }

    pub(crate) fn on_chunk_stored(&mut self) {
        self.no_chunk_since = None;
    }

    /// Called when a rewrite has failed because nodes are full. Returns since when all have.
    pub(crate) fn on_rewrite_refused(&mut self, now: Time) -> Time {
        self.on_refused(now);
        *self.no_rewrite_since.get_or_insert(now)
    }

    pub(crate) fn on_rewritten(&mut self) {
        self.no_rewrite_since = None;
    }

    fn on_refused(&mut self, now: Time) {
        if now.since(self.refused_at) > REFUSAL_GAP {
            (self.no_chunk_since, self.no_rewrite_since) = (None, None);
        }
        self.refused_at = now;
    }

    /// Called when an application's write has failed for lack of space.
    pub(crate) fn on_write_failed(&mut self, now: Time, ino: InodeId) {
        self.failed_at.retain(|_, at| now < *at + FAILURE_GAP);
        self.failed_at.insert(ino, now);
    }

    /// Whether a refused write may wait for space. `writes` counts the file's writes in progress.
    pub(crate) fn may_wait(&self, now: Time, ino: InodeId, writes: impl FnOnce() -> usize) -> bool {
        let has_just_failed = self.failed_at.get(&ino).is_some_and(|at| now < *at + FAILURE_GAP);
        !has_just_failed || writes() <= WAITING_MAX
    }
}
