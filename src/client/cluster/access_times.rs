//! Reports reads of files with outdated access times, and applies the resulting updates to the
//! caches. See [`dfs_proto::wire::access_times`].
//!
//! Another mount shows a read after `BATCH_DELAY`, a renewal of each of the two sessions, and the
//! expiry of its kernel's attributes with the lease. Together that is 7.5 s at most.

use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Timestamp};
use dfs_proto::wire::access_times::{AccessUpdates, MARKED_FILES_MAX, MarkedFiles, is_outdated};
use dfs_proto::wire::namespace::Op;

use super::Cluster;
use crate::metadata::read_times::{FileTimes, ReadTimes};
use crate::requests::{Body, RequestPurpose};

/// Reads are reported with the first renewal after this delay, or once there are `PENDING_MAX`.
const BATCH_DELAY: Duration = Duration::from_secs(2);
const PENDING_MAX: usize = 16 * MARKED_FILES_MAX;
/// Maximum size of `Reads::noted`. Forgetting it only repeats reports.
const NOTED_BYTES_MAX: usize = 4 << 20;
/// How long a change can take from the journal to the log.
const JOURNAL_DELAY: Duration = Duration::from_millis(1500);

impl Cluster {
    /// Called when an application reads an open file. `counts` has the last word, and may be slow.
    pub(crate) fn note_read(&mut self, ino: InodeId, counts: impl FnOnce() -> bool) {
        if let Some(cached) = self.cache.delegations.cached_attributes(ino) {
            self.open_inodes.observe(cached);
        }
        if let Some(file) = self.open_inodes.times(ino) {
            self.note_read_with(ino, file, counts);
        }
    }

    /// Like [`Self::note_read`], for a file that need not be open.
    pub(crate) fn note_read_with(
        &mut self,
        ino: InodeId,
        file: FileTimes,
        counts: impl FnOnce() -> bool,
    ) {
        if let Some(now) = self.requests.cluster_now(self.io.now)
            && is_outdated(self.reads.noted.atime(ino, file), now)
            && !self.reads.is_forbidden
            && self.io.is_ready()
            && counts()
        {
            if self.reads.noted.bytes() >= NOTED_BYTES_MAX {
                self.reads.noted = ReadTimes::default();
            }
            if self.reads.pending.is_empty() {
                self.reads.due = self.io.now + BATCH_DELAY;
            }
            self.reads.noted.insert(ino, now);
            self.reads.pending.insert(ino, file.atime);
            if self.reads.pending.len() >= PENDING_MAX {
                self.report_reads();
            }
        }
    }

    /// Drops the report of a read if the operation sets the access time, as a backup tool does to
    /// hide its read. The cluster could not tell, because the time stays the same.
    pub(crate) fn cancel_read(&mut self, op: &Op) {
        if let Op::SetAttributes { ino, set, .. } = op
            && set.atime.is_some()
            && self.reads.pending.remove(ino).is_some()
        {
            self.reads.noted.insert(*ino, Timestamp::default());
        }
    }

    pub(super) fn report_due_reads(&mut self) {
        if self.io.now >= self.reads.due {
            self.report_reads();
        }
    }

    pub(crate) fn report_reads(&mut self) {
        let reads = Vec::from_iter(std::mem::take(&mut self.reads.pending));
        for batch in reads.chunks(MARKED_FILES_MAX) {
            // Without a write set, the caches stay in use even if the request times out.
            let op = Op::MarkRead(batch.to_vec());
            self.requests.send_op(&mut self.io, op, None, None, RequestPurpose::MarkRead);
        }
    }

    pub(crate) fn on_reads_reported(&mut self, body: Body, error: Option<Status>) {
        let (Body::Op(Op::MarkRead(files)), Some(status)) = (body, error) else { return };
        tracing::debug!(%status, files = files.len(), "cannot update access times");
        let reads = &mut self.reads;
        reads.is_forbidden |= status == Status::RoleTooLow;
        for (ino, seen) in files {
            if !reads.is_forbidden && reads.pending.len() < PENDING_MAX {
                reads.pending.entry(ino).or_insert(seen);
            } else {
                reads.noted.insert(ino, Timestamp::default());
            }
        }
    }

    /// Applies the updates that came with a renewal at the cluster time `now`.
    pub(super) fn apply_access_updates(&mut self, updates: AccessUpdates, now: Timestamp) {
        self.requests.session.known_updates = updates.through;
        let delegations = &mut self.cache.delegations;
        let Some(batches) = updates.batches else {
            delegations.invalidate_files_if(|file| is_outdated(file.atime, now));
            return self.file_pages.clear();
        };
        for MarkedFiles { time, files, .. } in batches {
            for ino in files {
                self.file_pages.on_read(ino, time);
                let cached = delegations.cached_attributes(ino);
                let Some(cached) = cached.filter(|cached| cached.atime < time) else { continue };
                // If a change may have followed the update, only the leader knows the result.
                let lag = if delegations.holds_write(ino) { JOURNAL_DELAY } else { Duration::ZERO };
                if cached.ctime.after(lag) >= time {
                    delegations.invalidate_attributes(ino);
                } else {
                    delegations.update_attributes(ino, |file| file.atime = time);
                }
            }
        }
    }
}
