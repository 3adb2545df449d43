//! Schedules *audits*: garbage collection queries that ask the leader whether an upload is still
//! referenced.
//!
//! A node deletes an upload only on the leader's instruction, and messages can be lost. The node
//! therefore audits each new upload until the leader confirms that a file refers to it, and then
//! rechecks the upload in a slow cycle. If a deletion is lost, the memory stays in use until the
//! next audit.
//!
//! Deletions carry an upload ID as well as the hash. Otherwise a delayed deletion could remove a
//! newer upload of the same data.
//!
//! This module holds only the schedule. The store keeps the schedule in sync with its uploads
//! through `insert` and `remove`.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::limits::{
    AUDIT_CYCLE, AUDIT_CYCLE_AFTER_RESTART, AUDIT_FIRST_AFTER, AUDIT_RESTART_SPEEDUP,
    AUDIT_RETRY_AFTER, AUDITS_PER_SECOND,
};
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, UploadId};

use crate::dense_map::{DenseMap, Pass};

pub(super) type Upload = (ChunkHash, UploadId);

/// The schedule of one store.
#[derive(Debug)]
pub(super) struct Audit {
    /// The time of each upload's next audit. A confirmed upload has `NEVER` until the slow cycle
    /// reaches it.
    due: DenseMap<Upload, Time>,
    /// The same uploads in the order of their due times, without the confirmed ones.
    queue: BTreeSet<(Time, Upload)>,
    cycle: Cycle,
    /// Number of nodes that share the leader's audit rate.
    pub nodes: u64,
}

/// A scan of all confirmed uploads, paced to take [`Audit::cycle_length`].
#[derive(Debug)]
struct Cycle {
    started: Time,
    /// Whether deletions may recently have been lost, which calls for a faster pace.
    is_urgent: bool,
    /// The last upload visited.
    position: Option<Upload>,
    visited: u64,
    finished: bool,
}

impl Cycle {
    fn new(started: Time, is_urgent: bool) -> Self {
        Cycle { started, is_urgent, position: None, visited: 0, finished: false }
    }
}

impl Audit {
    pub(super) fn new() -> Self {
        let cycle = Cycle::new(Time(0), false);
        Audit { due: DenseMap::default(), queue: BTreeSet::new(), cycle, nodes: 1 }
    }

    /// Duration of a full cycle. It grows with the cluster, so that audits do not crowd out client
    /// requests at the leader.
    fn cycle_length(&self) -> Duration {
        let audits = self.due.len() as u64 * self.nodes;
        let (shortest, per_second) = if self.cycle.is_urgent {
            (AUDIT_CYCLE_AFTER_RESTART, AUDITS_PER_SECOND * AUDIT_RESTART_SPEEDUP)
        } else {
            (AUDIT_CYCLE, AUDITS_PER_SECOND)
        };
        shortest.max(Duration::from_millis(audits * 1000 / per_second))
    }

    /// Schedules a new upload. A known upload keeps its due time.
    pub(super) fn insert(&mut self, now: Time, upload: Upload) {
        if !self.due.contains_key(&upload) {
            self.schedule(upload, now + AUDIT_FIRST_AFTER);
        }
    }

    pub(super) fn remove(&mut self, upload: &Upload) {
        if let Some(due) = self.due.remove(upload) {
            self.queue.remove(&(due, *upload));
            // The scan is paced by comparing `visited` with the current number of uploads. If a
            // removed upload stayed in `visited`, the scan would appear to be ahead, slow down and
            // finish late.
            if self.cycle.position.is_some_and(|position| *upload <= position) {
                self.cycle.visited = self.cycle.visited.saturating_sub(1);
            }
        }
    }

    /// Marks the upload as referenced, which moves it to the slow cycle.
    pub(super) fn confirm(&mut self, upload: Upload) {
        self.schedule(upload, Time::NEVER);
    }

    /// Schedules a retry for an upload that may still be committed.
    pub(super) fn schedule_retry(&mut self, now: Time, upload: Upload) {
        self.schedule(upload, now + AUDIT_RETRY_AFTER);
    }

    /// Schedules an immediate audit of an upload that is probably unreferenced.
    pub(super) fn audit_now(&mut self, now: Time, upload: Upload) {
        self.schedule(upload, now);
    }

    /// Starts a new, faster cycle over all confirmed uploads.
    pub(super) fn restart(&mut self, now: Time) {
        self.cycle = Cycle::new(now, true);
    }

    /// Returns the uploads that are due. Each is returned again after `AUDIT_RETRY_AFTER`, unless
    /// it is confirmed or removed first.
    pub(super) fn batch(&mut self, now: Time, max: usize) -> Vec<Upload> {
        let mut batch = Vec::new();
        while batch.len() < max {
            match self.queue.first() {
                Some(&(due, upload)) if due <= now => {
                    self.schedule_retry(now, upload);
                    batch.push(upload);
                }
                _ => break,
            }
        }
        self.scan(now, max, &mut batch);
        batch
    }

    /// When `batch` must be called next. `NEVER` only if the store has no uploads.
    pub(super) fn next(&self, now: Time) -> Time {
        if self.due.is_empty() {
            return Time::NEVER;
        }
        let queued = self.queue.first().map_or(Time::NEVER, |(due, _)| *due);
        let all = self.due.len() as u64;
        let length = self.cycle_length();
        let share = length.as_nanos() as u64 / all;
        let step = Duration::from_nanos(share.saturating_mul(self.cycle.visited + 1));
        let scan = if self.cycle.finished {
            self.cycle.started + length
        } else {
            self.cycle.started + step
        };
        queued.min(scan.max(now))
    }

    /// Adds the confirmed uploads that the cycle has to visit by now.
    fn scan(&mut self, now: Time, max: usize, batch: &mut Vec<Upload>) {
        if self.cycle.finished {
            if now < self.cycle.started + self.cycle_length() {
                return;
            }
            self.cycle = Cycle::new(now, false);
        }
        let elapsed = now.since(self.cycle.started).as_nanos();
        let target = (self.due.len() as u128 * elapsed).div_ceil(self.cycle_length().as_nanos());
        while batch.len() < max && (self.cycle.visited as u128) < target {
            let Some((&upload, &due)) = self.due.after(self.cycle.position).next() else {
                self.cycle.finished = true;
                return;
            };
            self.cycle.position = Some(upload);
            self.cycle.visited += 1;
            if due == Time::NEVER {
                // Mark the upload as unconfirmed, so that it is retried if the request or reply is
                // lost.
                self.schedule_retry(now, upload);
                batch.push(upload);
            }
        }
    }

    /// Sets when the upload is due, and adds it if it is new.
    fn schedule(&mut self, upload: Upload, due: Time) {
        if let Some(before) = self.due.insert(upload, due) {
            self.queue.remove(&(before, upload));
        }
        if due != Time::NEVER {
            self.queue.insert((due, upload));
        }
    }

    pub(super) fn defragment(&mut self, pass: Pass) -> bool {
        self.due.defragment(pass, |_, _| {})
    }

    /// Panics unless `queue` matches `due`, and `due` lists exactly the store's `uploads`.
    pub(super) fn check_invariants(&self, uploads: impl Iterator<Item = Upload>) {
        let queued = self.due.iter().filter(|(_, due)| **due != Time::NEVER).count();
        assert_eq!(self.queue.len(), queued, "the audit queue lists every unconfirmed upload once");
        for (due, upload) in &self.queue {
            assert_eq!(self.due.get(upload), Some(due), "the audit queue agrees with the schedule");
        }
        assert!(
            self.due.iter().map(|(upload, _)| *upload).eq(uploads),
            "the audit knows exactly the uploads of the store"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::types::SessionId;

    /// A schedule with this many confirmed uploads.
    fn confirmed(start: Time, count: u64) -> Audit {
        let mut audit = Audit::new();
        for counter in 0..count {
            let hash = ChunkHash::of(&counter.to_le_bytes());
            let upload = (hash, UploadId { session: SessionId(1), counter });
            audit.insert(start, upload);
            audit.confirm(upload);
        }
        audit
    }

    #[test]
    fn cycle_finishes_on_time_while_removing_garbage() {
        let start = Time(0);
        let mut audit = confirmed(start, 100);
        let mut now = start;
        while !audit.due.is_empty() {
            assert!(
                now <= start + AUDIT_CYCLE + Duration::from_secs(1),
                "{} uploads were not audited within one cycle",
                audit.due.len()
            );
            now = now.max(audit.next(now)) + Duration::from_millis(1);
            for upload in audit.batch(now, 10) {
                audit.remove(&upload);
            }
        }
        audit.check_invariants(std::iter::empty());
    }

    #[test]
    fn audit_rate_is_shared_among_nodes() {
        let start = Time(0);
        let mut audit = confirmed(start, 10_000);
        audit.nodes = 200;
        for (restarts, per_second) in [(false, 100), (true, 500)] {
            if restarts {
                audit.restart(start);
            }
            let mut asked = 0;
            for second in 1..=10 {
                for upload in audit.batch(start + Duration::from_secs(second), usize::MAX) {
                    audit.confirm(upload);
                    asked += 1;
                }
            }
            assert!((9 * per_second..=11 * per_second).contains(&asked), "{asked}");
        }
    }
}
