//! A mount's interface to the client: [`MountCore`].

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, ByteRange, InodeId, Name};
use dfs_proto::wire::mount_risks::RiskReport;
use dfs_proto::wire::namespace::Query;
use dfs_proto::wire::patience::Freshness;

use crate::config::Config;
use crate::core::Core;
use crate::environment::Environment;
use crate::ids::{InvalidationId, Token};
use crate::interface::{Call, Reply};
use crate::io::Phase;
use crate::metadata::delegations::PAGES;
use crate::metadata::revocations::SurvivingData;

/// A call, and how [`MountCore::submit`] starts it.
#[derive(Debug)]
pub enum Submission {
    /// As [`Core::submit`] does.
    Plain(Call),
    /// Another submission must follow at once. Small writes then share a request.
    WithNext(Call),
    /// A write within one slot that changes only the bytes in which it differs from `twin`. See
    /// `calls/write/page_merges.rs` for its errors.
    Merge { call: Call, twin: Bytes },
    /// A query for the file's attributes that revokes nothing. If the reply leaves out another
    /// session's buffered changes, it comes without a delegation. See also
    /// [`QueryReply::Incomplete`](dfs_proto::wire::namespace::QueryReply::Incomplete).
    Inspect { ino: InodeId, freshness: Freshness },
    /// Like `Inspect`, for a lookup. It does not wait for a silent holder of the directory.
    InspectEntry { parent: InodeId, name: Name },
    /// Like [`Call::Flush`], but only for the calls that have returned. Those in progress may be
    /// waiting for another session.
    FlushBuffers,
}

/// The client of one of a mount's sessions: a [`Core`] with a kernel's caches in front of it.
///
/// The methods are grouped by purpose. Those that `Core` has released cannot move here, so this
/// type dereferences to it, and each group names the ones that the mount uses.
pub struct MountCore {
    core: Core,
}

impl MountCore {
    // --- the session
    //
    // The mount drives it with `Core::on_link`, `Core::on_deadline`, `Core::next_deadline`,
    // `Core::poll_output`, `Core::enable_jobs`, `Core::poll_job` and `Core::on_job_done`. It also
    // reads `Core::map` and `Core::counters`.

    /// Like [`Core::new`].
    pub fn new(config: Config, environment: Environment, now: Time, seed: u64) -> Self {
        let mut core = Core::new(config, now, seed);
        core.set_environment(environment);
        MountCore { core }
    }

    /// Replaces the environment that the client was created with.
    pub fn set_environment(&mut self, environment: Environment) {
        self.core.set_environment(environment);
    }

    /// For how long the leader has not replied.
    pub fn outage(&self) -> Duration {
        self.core.cluster.io.leader_silence()
    }

    /// Whether another cluster has responded at the addresses of most voters.
    pub fn has_foreign_majority(&self) -> bool {
        self.core.cluster.requests.has_foreign_majority(&self.core.cluster.io)
    }

    /// Shortens all waits, so that an outage does not delay an unmount or a machine's shutdown.
    pub fn begin_exit(&mut self, now: Time) {
        self.core.set_time(now);
        self.core.cluster.io.begin_exit();
    }

    /// Reports all open files to the leader with a reclaim, for a mount that has inherited them
    /// from another process. Unlike single reports, that does not wait for the write delegations of
    /// other sessions.
    pub fn report_open_files(&mut self, now: Time) {
        self.core.set_time(now);
        self.core.cluster.reclaim_again();
        self.core.pump();
    }

    /// Whether the leader has acknowledged [`Self::report_open_files`].
    pub fn are_open_files_reported(&self) -> bool {
        self.core.cluster.has_reclaimed()
    }

    // --- calls
    //
    // See also `Core::interrupt` and `Core::prepare_final_flush`.

    /// Starts a call. Exactly one `Output::Done` with the caller's `token` follows.
    pub fn submit(&mut self, now: Time, token: u64, submission: Submission) {
        self.core.set_time(now);
        let token = Token(token);

        let Core { calls, cluster, .. } = &mut self.core;
        match (submission, cluster.io.phase) {
            (Submission::Plain(call), _) => self.core.start(token, call),
            // The next submission pumps for both.
            (Submission::WithNext(call), _) => return self.core.start(token, call),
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
        self.core.pump();
    }

    /// The short path for the queries that the kernel sends most often: returns the result if it is
    /// cached. Otherwise this has no effect, and the caller submits the query.
    pub fn query_cache(&mut self, now: Time, query: &Query) -> Option<Result<Reply, Status>> {
        // The result must not overtake a recall or the loss of the session.
        if self.core.cluster.io.has_outputs() {
            return None;
        }
        self.core.set_time(now);
        self.core.calls.query_cache(&mut self.core.cluster, query)
    }

    /// Like [`Self::query_cache`], for a kernel's lookup or request for attributes. If it finds a
    /// directory that other sessions keep changing, only its owner and mode are current.
    pub fn query_busy_directory(&mut self, now: Time, query: &Query) -> Option<Attributes> {
        let cluster = &self.core.cluster;
        if cluster.cache.delegations.search.is_empty() || cluster.io.has_outputs() {
            return None;
        }
        self.core.set_time(now);
        self.core.cluster.searched_attributes(query)
    }

    /// Counts a query that was answered with a result of [`Self::query_busy_directory`].
    pub fn count_hit(&mut self) {
        self.core.cluster.io.counters.metadata_hits += 1;
    }

    /// Stops waiting for the calls with this token. As after any timeout, a change may or may not
    /// take effect. A call whose work is shared with others continues, so the caller should repeat
    /// this.
    pub fn time_out(&mut self, now: Time, token: u64) {
        self.core.set_time(now);
        self.core.time_out(self.core.calls.select(|other| other == Token(token)));
    }

    /// Increases when an upload, the journal or an awaited recall advances.
    pub fn progress_count(&self) -> u64 {
        self.core.calls.data.progress_count
    }

    // --- what applications do
    //
    // The kernel's caches hide these events from the client.

    /// Announces a read whose result the kernel will cache, so that the client need not.
    pub fn on_paged_read(&mut self, ino: InodeId, range: ByteRange) {
        self.core.calls.data.drop_behind(&self.core.cluster, ino, range);
    }

    /// Notes that an application reads the open file. If its access time is outdated and `counts`
    /// agrees, the time is updated within seconds.
    pub fn note_read(&mut self, now: Time, ino: InodeId, counts: impl FnOnce() -> bool) {
        self.core.set_time(now);
        self.core.cluster.note_read(ino, counts);
    }

    // --- what the kernel may cache
    //
    // The other lifetimes are `Core::lifetime`, `Core::attributes_lifetime`, `Core::name_lifetime`,
    // `Core::names_lifetime` and `Core::listing_lifetime`. `Core::on_invalidated` acknowledges a
    // recall.

    /// Whether the session's lease is valid. If not, delegations may have ended without a recall.
    pub fn has_lease(&self, now: Time) -> bool {
        self.core.cluster.io.is_ready() && self.core.cluster.cache.delegations.has_lease(now)
    }

    /// `None` without a lease. Between two equal results, no delegation has ended without a recall.
    pub fn lease_epoch(&self, now: Time) -> Option<u64> {
        self.has_lease(now).then(|| self.core.cluster.cache.delegations.lease_breaks())
    }

    /// Like [`Core::lifetime`], for the file's data alone.
    pub fn data_lifetime(&self, ino: InodeId) -> Option<Time> {
        let until = self.core.cluster.cache.lifetime_under(ino, PAGES);
        until.filter(|_| self.core.cluster.io.is_ready())
    }

    /// Whether the unacknowledged `Output::Invalidate` with this ID may spare the file's data.
    pub fn surviving_data(&self, id: u64) -> Option<SurvivingData> {
        self.core.cluster.revocations.surviving_data.get(&InvalidationId(id)).copied()
    }

    /// Reports progress on the unacknowledged `Output::Invalidate` with this ID.
    pub fn note_invalidation_progress(&mut self, id: u64) {
        self.core.cluster.revocations.on_progress(InvalidationId(id));
    }

    /// Counts the operations by which a lock may have passed from another session to this one.
    pub fn acquisitions(&self) -> u64 {
        self.core.acquisitions
    }

    // --- write delegations and space for mapped pages
    //
    // See also `Core::has_exclusive_write`, `Core::keep_exclusive_write`,
    // `Core::is_write_recalled`, `Core::may_have_holes` and `Core::free_mapped`.

    /// Requests the file's write delegation, unless another session has the file open.
    pub fn request_write_if_unshared(&mut self, now: Time, ino: InodeId) {
        self.core.set_time(now);
        self.core.cluster.request_write_if_unshared(ino);
        self.core.pump();
    }

    /// Whether a request for the file's write delegation has yet to be answered.
    pub fn is_write_requested(&self, ino: InodeId) -> bool {
        self.core.cluster.write_state(ino).is_requested
    }

    /// Whether the session holds the file's write delegation, even if that has been recalled.
    pub fn holds_write_delegation(&self, ino: InodeId) -> bool {
        self.core.cluster.cache.delegations.holds_write(ino)
    }

    /// Whether the file's write delegation can end only with a recall, or with the session. See
    /// [`Core::keep_exclusive_write`].
    pub fn is_write_pinned(&self, ino: InodeId) -> bool {
        self.holds_write_delegation(ino)
            && self.core.cluster.is_pinned(ino)
            && !self.core.cluster.write_state(ino).is_ending()
    }

    // --- what the mount has lost, and what it would lose in a crash
    //
    // See also `Core::dirty_files`, `Core::dirty_bytes`, `Core::unflushed_inodes` and
    // `Core::holds_lock`.

    /// Whether the inode has buffered changes that would be lost with this process.
    pub fn is_unflushed(&self, ino: InodeId) -> bool {
        self.core.calls.data.writeback.dirty.is_wanted(ino)
            || self.core.cluster.requests.journal.last_entry_of(ino).is_some()
    }

    /// Whether the inode itself would be lost with this process.
    pub fn is_creation_unflushed(&self, ino: InodeId) -> bool {
        self.core.cluster.requests.journal.creates(ino)
    }

    /// The inodes of each buffered metadata change since the last call. `seen` starts at 0 in each
    /// session.
    pub fn new_changes<'a>(
        &'a self,
        seen: &mut u64,
    ) -> impl Iterator<Item = &'a [InodeId]> + use<'a> {
        let journal = &self.core.cluster.requests.journal;
        journal.changes_after(std::mem::replace(seen, journal.newest()))
    }

    /// Returns the inodes and causes of the `Event::DataLost` events since the last call. The
    /// caller takes over reporting them, so a later `Call::Sync` does not.
    pub fn take_lost_inodes(&mut self) -> BTreeMap<InodeId, Status> {
        let lost = std::mem::take(&mut self.core.cluster.lost_inodes);
        for ino in lost.keys() {
            self.core.calls.data.writeback.take_lost(*ino);
        }
        lost
    }

    /// Sends the description again with this report, without waiting for the next renewal.
    pub fn report_risk(&mut self, now: Time, report: RiskReport) {
        let io = &mut self.core.cluster.io;
        io.environment.risk_report = report;
        if !io.is_ready() || io.environment.description.is_none() {
            return;
        }

        self.core.set_time(now);
        self.core.cluster.requests.describe_again();
        self.core.cluster.requests.describe(&mut self.core.cluster.io);
        self.core.pump();
    }
}

impl Deref for MountCore {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

impl DerefMut for MountCore {
    fn deref_mut(&mut self) -> &mut Core {
        &mut self.core
    }
}
