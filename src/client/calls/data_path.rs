//! The state that the folders of [`super`] share, and their common deadlines and retries. Also
//! executes the steps of [range operations](super::range).
//!
//! A method of [`DataPath`] feeds a reply or a finished transfer into a call's state machine, and
//! executes the next step. It returns a finished call to [`super::Calls`], which delivers the
//! result.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, InodeId, UploadId};
use dfs_proto::wire::namespace::Op;

use super::compaction::planner::CompactionPlanner;
use super::range::RangeStep;
use super::read::drop_behind::DropBehind;
use super::read::machine::ReadStep;
use super::read::read_ahead::ReadAhead;
use super::rewrites::queue::Rewrites;
use super::table::{CallTable, Changed, Running, StagedChunk, Work};
use super::write::held_queue::HeldCommits;
use super::write::page_merges::Merges;
use super::write::stream_queue::Streams;
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller};
use crate::interface::{Call, Reply};
use crate::io::Timer;
use crate::jobs::JobOutcome;
use crate::locks::Locks;
use crate::requests::RequestPurpose;
use crate::writeback::Writeback;

/// Files up to this size are copied by reading and writing if the target is write-delegated.
/// Sharing their chunks would cost a Raft round per file, whereas the write is just buffered.
const COPY_BY_WRITING_MAX: u64 = 64 << 10;

/// The call that finished, if any, and its result.
pub(super) type Finished = Option<(CallId, Result<Reply, Status>)>;

/// The components that transfer data, and the calls that use them.
pub(crate) struct DataPath {
    pub(crate) chunks: Chunks,
    pub(crate) writeback: Writeback,
    /// File locks. The client grants them locally while it holds a write delegation, and must send
    /// them to the cluster before a commit returns that delegation.
    pub(crate) locks: Locks,
    pub(crate) planner: CompactionPlanner,
    pub(super) read_ahead: ReadAhead,
    pub(super) drop_behind: DropBehind,
    pub(super) table: CallTable,
    pub(super) held: HeldCommits,
    pub(super) streams: Streams,
    pub(super) merges: Merges,
    pub(super) rewrites: Rewrites,
    /// The just-uploaded data of a file that is about to be renamed or linked. Set only while the
    /// rename or link call is being resumed.
    pub(super) staged: Option<StagedChunk>,
    /// The uploads that [`Work::RestoreChunk`] calls are repeating.
    pub(super) restoring: BTreeSet<UploadId>,
    /// The call that ends the session, and until when it waits for compactions.
    pub(super) session_end: Option<(CallId, Time)>,
    /// Time of the last application call. `table` does not show whether the client is busy, because
    /// most calls of a mount complete immediately and are never added to it.
    pub(super) last_call: Time,
    /// Whether a chunk was stored or the journal has advanced since the last renewal.
    pub(super) has_flushed: bool,
    /// See [`crate::Core::progress_count`].
    pub(crate) progress_count: u64,
}

impl DataPath {
    /// Like `register_change`, for a call that modifies no file or directory.
    pub(super) fn register_call(&mut self, cluster: &Cluster, caller: Caller, work: Work) {
        self.register_change(cluster, caller, Changed::Nothing, work);
    }

    /// Adds a call to the table, with a new deadline.
    pub(super) fn register_change(
        &mut self,
        cluster: &Cluster,
        Caller { id, token }: Caller,
        changed: Changed,
        work: Work,
    ) {
        let deadline = cluster.io.op_deadline();
        self.table.insert(id, Running { token, deadline, changed, work });
    }

    pub(super) fn on_job_done(&mut self, cluster: &mut Cluster, outcome: JobOutcome) -> Finished {
        match outcome {
            JobOutcome::Hashed { call, piece, hash } => {
                let pieces = self.table.write_mut(call)?.hashing.on_hashed(piece, hash)?;
                self.add_pieces(cluster, call, pieces)
            }
            JobOutcome::Compressed { upload, bytes } => {
                self.chunks.on_compressed(&mut cluster.io, upload, bytes);
                None
            }
            JobOutcome::Verified(verdict) => {
                self.chunks.on_verdict(&mut cluster.io, verdict);
                None
            }
            JobOutcome::Joined { call, bytes } => {
                self.on_read_step(cluster, call, ReadStep::Done(Ok(bytes)))
            }
        }
    }

    /// Schedules a retry of the call, with exponential backoff.
    pub(crate) fn retry_later(&mut self, cluster: &mut Cluster, id: CallId) {
        if let Some(stall) = self.table.stall_mut(id) {
            schedule_retry(cluster, id, stall.refusals, Time::NEVER);
        }
    }

    /// Extends all deadlines by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.table.on_pause(pause);
        self.chunks.on_pause(pause);
    }

    /// Extends the deadlines of calls that wait for the file, or for the journal.
    pub(super) fn extend_waits_for(&mut self, cluster: &Cluster, ino: InodeId) {
        for call in self.writeback.waits.calls_waiting_for(ino) {
            if let Some(running) = self.table.get_mut(call) {
                running.deadline = cluster.io.op_deadline();
            }
        }
    }

    /// Extends the deadlines of calls waiting for commits. Called when a chunk is stored or the
    /// journal advances, since all commits queue behind that work.
    ///
    /// A call whose commit has failed gets no extension. That commit may keep failing while other
    /// uploads succeed, and the call must then time out.
    pub(super) fn extend_waits(&mut self, cluster: &mut Cluster) {
        self.has_flushed = true;
        self.progress_count += 1;
        let now = cluster.now();
        let timeout = cluster.io.timeouts.call;
        for call in self.writeback.waits.calls() {
            // `is_committing_for` may scan thousands of files, so run it only for calls that have
            // waited for a while.
            if let Some(running) = self.table.get_mut(call)
                && running.deadline < now + timeout - cluster.io.timeouts.background / 2
                && self.writeback.is_committing_for(call)
            {
                running.deadline = now + timeout;
            }
        }
    }

    // --- range operations

    /// Called before an operation is sent. If it truncates a file, the slot at the new end may be
    /// worth a compaction afterwards.
    pub(super) fn note_truncation(&mut self, cluster: &mut Cluster, op: &Op) {
        let Op::SetAttributes { ino, set, .. } = op else { return };
        let (Some(size), now) = (set.size, cluster.now()) else { return };
        let attrs = cluster.attributes(*ino);
        if attrs.is_none_or(|attrs| attrs.size > size) {
            self.planner.note_hole(now, *ino, ByteRange { offset: size, length: 0 });
        }
    }

    /// Whether the caller should fall back to reading and writing for this copy.
    pub(super) fn is_copied_by_writing(&self, cluster: &mut Cluster, call: &Call) -> bool {
        let Call::Copy { from, to, .. } = call else { return false };
        if !cluster.has_write_delegation(*to) {
            return false;
        }
        cluster.attributes(*from).is_some_and(|mut source| {
            self.writeback.dirty.overlay(&mut source);
            source.size <= COPY_BY_WRITING_MAX
        })
    }

    /// Executes the next step of a range operation such as fallocate or copy_file_range.
    pub(super) fn on_range_step(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        step: RangeStep,
    ) -> Finished {
        match step {
            RangeStep::Change(op) => cluster.send_op(op, RequestPurpose::Call(id)),
            RangeStep::Query(query) => cluster.query(query, RequestPurpose::Call(id)),
            RangeStep::Retry => self.retry_later(cluster, id),
            RangeStep::Compact(ino, slot) if self.planner.demand(ino, slot, id) => {}
            RangeStep::Compact(..) => {
                let Work::Range(work) = &self.table.get_mut(id)?.work else { return None };
                return Some((id, work.give_up(Status::Busy)));
            }
            RangeStep::Done(result) => return Some((id, result)),
        }
        None
    }
}

/// Schedules a retry after a backoff delay, but no later than the call's deadline.
pub(super) fn schedule_retry(cluster: &mut Cluster, id: CallId, attempt: u32, deadline: Time) {
    let at = cluster.now() + cluster.io.backoff(attempt);
    cluster.io.arm(at.min(deadline), Timer::Call(id));
}
