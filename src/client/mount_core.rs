//! The methods of [`Core`] that only a mount needs, because it has a kernel's caches in front.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, ByteRange, InodeId, Name};
use dfs_proto::wire::mount_risks::RiskReport;
use dfs_proto::wire::namespace::Query;
use dfs_proto::wire::patience::Freshness;

use crate::core::Core;
use crate::ids::{InvalidationId, Token};
use crate::interface::{Call, Reply};
use crate::io::Phase;
use crate::metadata::delegations::PAGES;
use crate::metadata::revocations::SurvivingData;

/// A call, and how [`Core::submit`] starts it.
#[derive(Debug)]
pub enum Submission {
    Plain(Call),
    /// Another submission must follow at once. Small writes then share a request.
    WithNext(Call),
    /// A write within one slot that changes only the bytes in which it differs from `twin`. See
    /// `calls/write/page_merges.rs` for its errors.
    Merge {
        call: Call,
        twin: Bytes,
    },
    /// A query for the file's attributes that revokes nothing. If the reply leaves out another
    /// session's buffered changes, it comes without a delegation. See also
    /// [`QueryReply::Incomplete`](dfs_proto::wire::namespace::QueryReply::Incomplete).
    Inspect {
        ino: InodeId,
        freshness: Freshness,
    },
    /// Like `Inspect`, for a lookup. It does not wait for a silent holder of the directory.
    InspectEntry {
        parent: InodeId,
        name: Name,
    },
    /// Like [`Call::Flush`], but only for the calls that have returned. Those in progress may be
    /// waiting for another session.
    FlushBuffers,
}

impl From<Call> for Submission {
    fn from(call: Call) -> Self {
        Submission::Plain(call)
    }
}

impl Core {
    // --- the session

    /// For how long the leader has not replied.
    pub fn outage(&self) -> Duration {
        self.cluster.io.leader_silence()
    }

    /// Whether another cluster has responded at the addresses of most voters.
    pub fn has_foreign_majority(&self) -> bool {
        self.cluster.requests.has_foreign_majority(&self.cluster.io)
    }

    /// Shortens all waits, so that an outage does not delay an unmount or a machine's shutdown.
    pub fn begin_exit(&mut self, now: Time) {
        self.set_time(now);
        self.cluster.io.begin_exit();
    }

    /// Reports all open files to the leader with a reclaim, for a mount that has inherited them
    /// from another process. Unlike single reports, that does not wait for the write delegations of
    /// other sessions.
    pub fn report_open_files(&mut self, now: Time) {
        self.set_time(now);
        self.cluster.reclaim_again();
        self.pump();
    }

    /// Whether the leader has acknowledged [`Self::report_open_files`].
    pub fn are_open_files_reported(&self) -> bool {
        self.cluster.has_reclaimed()
    }

    // --- calls

    /// Starts a call. Exactly one `Output::Done` with the caller's `token` follows. A malformed
    /// call fails with `InvalidArgument`.
    pub fn submit(&mut self, now: Time, token: u64, submission: impl Into<Submission>) {
        self.set_time(now);
        let token = Token(token);

        let Core { calls, cluster, .. } = self;
        match (submission.into(), cluster.io.phase) {
            (Submission::Plain(call), _) => self.start(token, call),
            // The next submission pumps for both.
            (Submission::WithNext(call), _) => return self.start(token, call),
            (_, Phase::Terminated(status)) => cluster.complete_call(token, Err(status)),
            (Submission::Merge { call, twin }, _) => calls.submit_merge(cluster, token, call, twin),
            (Submission::Inspect { ino, freshness }, _) => {
                calls.inspect(cluster, token, ino, Query::Attributes { ino }, freshness)
            }
            (Submission::InspectEntry { parent, name }, _) => {
                let query = Query::Lookup { parent, name };
                calls.inspect(cluster, token, parent, query, Freshness::Current)
            }
            (Submission::FlushBuffers, _) => calls.flush_buffers(cluster, token),
        }
        self.pump();
    }

    /// The short path for the queries that the kernel sends most often: returns the result if it is
    /// cached. Otherwise this has no effect, and the caller submits the query.
    pub fn query_cache(&mut self, now: Time, query: &Query) -> Option<Result<Reply, Status>> {
        // The result must not overtake a recall or the loss of the session.
        if self.cluster.io.has_outputs() {
            return None;
        }
        self.set_time(now);
        self.calls.query_cache(&mut self.cluster, query)
    }

    /// Like [`Self::query_cache`], for a kernel's lookup or request for attributes. If it finds a
    /// directory that other sessions keep changing, only its owner and mode are current.
    pub fn query_busy_directory(&mut self, now: Time, query: &Query) -> Option<Attributes> {
        let cluster = &self.cluster;
        if cluster.cache.delegations.search.is_empty() || cluster.io.has_outputs() {
            return None;
        }
        self.set_time(now);
        self.cluster.searched_attributes(query)
    }

    /// Counts a query that was answered with a result of [`Self::query_busy_directory`].
    pub fn count_hit(&mut self) {
        self.cluster.io.counters.metadata_hits += 1;
    }

    /// Stops waiting for the calls with this token. As after any timeout, a change may or may not
    /// take effect. A call whose work is shared with others continues, so the caller should repeat
    /// this.
    pub fn time_out(&mut self, now: Time, token: u64) {
        self.set_time(now);
        self.time_out_calls(self.calls.select(|other| other == Token(token)));
    }

    /// Increases when an upload, the journal or an awaited recall advances.
    pub fn progress_count(&self) -> u64 {
        self.calls.data.progress_count
    }

    // --- what applications do
    //
    // The kernel's caches hide these events from the client.

    /// Announces a read whose result the kernel will cache, so that the client need not.
    pub fn on_paged_read(&mut self, ino: InodeId, range: ByteRange) {
        self.calls.data.drop_behind(&self.cluster, ino, range);
    }

    /// Notes that an application reads the open file. If its access time is outdated and `counts`
    /// agrees, the time is updated within seconds.
    pub fn note_read(&mut self, now: Time, ino: InodeId, counts: impl FnOnce() -> bool) {
        self.set_time(now);
        self.cluster.note_read(ino, counts);
    }

    // --- what the kernel may cache

    /// Whether the session's lease is valid. If not, delegations may have ended without a recall.
    pub fn has_lease(&self, now: Time) -> bool {
        self.cluster.io.is_ready() && self.cluster.cache.delegations.has_lease(now)
    }

    /// `None` without a lease. Between two equal results, no delegation has ended without a recall.
    pub fn lease_epoch(&self, now: Time) -> Option<u64> {
        self.has_lease(now).then(|| self.cluster.cache.delegations.lease_breaks())
    }

    /// Like [`Core::lifetime`], for the file's data alone.
    pub fn data_lifetime(&self, ino: InodeId) -> Option<Time> {
        let until = self.cluster.cache.lifetime_under(ino, PAGES);
        until.filter(|_| self.cluster.io.is_ready())
    }

    /// Whether the unacknowledged `Output::Invalidate` with this ID may spare the file's data.
    pub fn surviving_data(&self, id: u64) -> Option<SurvivingData> {
        self.cluster.revocations.surviving_data.get(&InvalidationId(id)).copied()
    }

    /// Reports progress on the unacknowledged `Output::Invalidate` with this ID.
    pub fn note_invalidation_progress(&mut self, id: u64) {
        self.cluster.revocations.on_progress(InvalidationId(id));
    }

    /// Counts the operations by which a lock may have passed from another session to this one.
    pub fn acquisitions(&self) -> u64 {
        self.acquisitions
    }

    // --- write delegations and space for mapped pages

    /// Requests the file's write delegation, unless another session has the file open.
    pub fn request_write_if_unshared(&mut self, now: Time, ino: InodeId) {
        self.set_time(now);
        self.cluster.request_write_if_unshared(ino);
        self.pump();
    }

    /// Whether a request for the file's write delegation has yet to be answered.
    pub fn is_write_requested(&self, ino: InodeId) -> bool {
        self.cluster.write_state(ino).is_requested
    }

    /// Whether the session holds the file's write delegation, even if that has been recalled.
    pub fn holds_write_delegation(&self, ino: InodeId) -> bool {
        self.cluster.cache.delegations.holds_write(ino)
    }

    /// Whether the file's write delegation can end only with a recall, or with the session. See
    /// [`Core::keep_exclusive_write`].
    pub fn is_write_pinned(&self, ino: InodeId) -> bool {
        self.holds_write_delegation(ino)
            && self.cluster.is_pinned(ino)
            && !self.cluster.write_state(ino).is_ending()
    }

    // --- what the mount has lost, and what it would lose in a crash

    /// Whether the inode has buffered changes that would be lost with this process.
    pub fn is_unflushed(&self, ino: InodeId) -> bool {
        self.calls.data.writeback.dirty.is_wanted(ino)
            || self.cluster.requests.journal.last_entry_of(ino).is_some()
    }

    /// Whether a writer's close must [sync](Call::Sync) the file. Nobody can miss an unlinked one.
    pub fn syncs_at_close(&self, ino: InodeId) -> bool {
        let attributes = self.cluster.cache.delegations.cached_attributes(ino);
        self.cluster.io.is_safe() && attributes.is_none_or(|it| it.links > 0)
    }

    /// Whether the inode itself would be lost with this process.
    pub fn is_creation_unflushed(&self, ino: InodeId) -> bool {
        self.cluster.requests.journal.creates(ino)
    }

    /// The inodes of each buffered metadata change since the last call. `seen` starts at 0 in each
    /// session.
    pub fn new_changes<'a>(
        &'a self,
        seen: &mut u64,
    ) -> impl Iterator<Item = &'a [InodeId]> + use<'a> {
        let journal = &self.cluster.requests.journal;
        journal.changes_after(std::mem::replace(seen, journal.newest()))
    }

    /// Returns the inodes and causes of the `Event::DataLost` events since the last call. The
    /// caller takes over reporting them, so a later `Call::Sync` does not.
    pub fn take_lost_inodes(&mut self) -> BTreeMap<InodeId, Status> {
        let lost = std::mem::take(&mut self.cluster.lost_inodes);
        for ino in lost.keys() {
            self.calls.data.writeback.take_lost(*ino);
        }
        lost
    }

    /// Sends the description again with this report, without waiting for the next renewal.
    pub fn report_risk(&mut self, now: Time, report: RiskReport) {
        let io = &mut self.cluster.io;
        io.environment.risk_report = report;
        if !io.is_ready() || io.environment.description.is_none() {
            return;
        }

        self.set_time(now);
        self.cluster.requests.describe_again();
        self.cluster.requests.describe(&mut self.cluster.io);
        self.pump();
    }
}
