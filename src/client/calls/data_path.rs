//! The data path: drives reads, writes, commits of buffered data, and compactions to completion. A
//! compaction rewrites a slot (a 1 MiB section of a file) with fewer extents.
//!
//! This module feeds replies and finished chunk transfers into each call's state machine, and
//! executes the next step that the state machine returns. Finished calls are returned to
//! [`super::Calls`], which delivers their results.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::internal::{REWRITES_SINCE, WRITE_IF_SINCE};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, Delegation, FileKind, InodeId, UploadId};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{Op, OpReply, Query, QueryReply, WriteAt};

use super::compaction::planner::CompactionPlanner;
use super::range::RangeStep;
use super::read::extents::ExtentMap;
use super::read::machine::{Read, ReadStep};
use super::read::read_ahead::{ReadAhead, prefetch_chunks};
use super::rewrites::plan::{Scope, avoid_padding};
use super::rewrites::queue::Rewrites;
use super::table::{CallTable, Changed, Compaction, Running, StagedChunk, Submitted, Work};
use super::write::held_queue::HeldCommits;
use super::write::machine::{Original, Write, WritePurpose, WriteStep, with_condition};
use super::write::page_merges::Merges;
use super::write::patches::{Piece, plan, plan_compaction, plan_segments};
use super::write::space_waits::SpaceWaits;
use super::write::stream_queue::{Stage, Streams};
use crate::calls::read::prefetch::{prefetch_on_miss, prefetch_on_read};
use crate::chunks::{Chunks, Fetched, NewChunk, Transfer, Uploaded};
use crate::cluster::Cluster;
use crate::config::InjectedBug;
use crate::ids::{CallId, Caller, Token};
use crate::interface::{Call, Located, Reply};
use crate::io::Timer;
use crate::jobs::{JobKind, JobOutcome, join};
use crate::locks::Locks;
use crate::requests::{RequestPurpose, Target};
use crate::writeback::dirty::{DirtySnapshot, copy_over, covers};
use crate::writeback::{Commit, Writeback};

/// Maximum length of one read.
const READ_BYTES_MAX: u64 = 64 << 20;
/// How often a commit that waits for compaction checks whether it may proceed.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(2);
/// A client counts as busy for this long after a call.
const BUSY_AFTER_CALL: Duration = Duration::from_millis(100);
/// Time budget for compactions at the end of a session. An unmount waits for them.
const FINAL_COMPACTION_TIME: Duration = Duration::from_millis(500);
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
    pub(super) table: CallTable,
    pub(super) held: HeldCommits,
    pub(super) streams: Streams,
    pub(super) merges: Merges,
    pub(super) rewrites: Rewrites,
    pub(super) space_waits: SpaceWaits,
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
    /// See [`crate::core::progress_count`].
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

    pub(super) fn on_transfer(&mut self, cluster: &mut Cluster, transfer: Transfer) -> Finished {
        match transfer {
            Transfer::Fetched(fetched) => self.on_fetched(cluster, fetched),
            Transfer::Uploaded(uploaded) => self.on_uploaded(cluster, uploaded),
        }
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
        let Some(running) = self.table.get_mut(id) else { return };
        let attempt = match &running.work {
            Work::Write(write) => write.retries,
            Work::Range(work) => work.retries,
            _ => return,
        };
        schedule_retry(cluster, id, attempt, running.deadline);
    }

    /// Extends all deadlines by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.table.on_pause(pause);
        self.chunks.on_pause(pause);
    }

    // --- reads

    /// Starts an application's read.
    pub(super) fn read(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        token: Token,
        ino: InodeId,
        range: ByteRange,
    ) -> Finished {
        if range.length > READ_BYTES_MAX || range.end() > limits::FILE_BYTES_MAX {
            cluster.complete_call(token, Err(Status::InvalidArgument));
            return None;
        }
        let now = cluster.now();
        let mut dirty = DirtySnapshot::default();
        if self.writeback.dirty.is_dirty(ino) {
            dirty = self.writeback.dirty.snapshot(ino, range);
            // Without the write delegation, another session may have changed the file, so the
            // leader must be consulted even if the whole range is dirty.
            if cluster.cache.delegations.is_valid(now, ino, Delegation::WRITE)
                && covers(range, &dirty.segments)
            {
                let mut bytes = vec![0; range.length as usize];
                copy_over(&mut bytes, range.offset, &dirty.segments);
                cluster.complete_call(token, Ok(Reply::Bytes(bytes.into())));
                return None;
            }
        }
        prefetch_on_read(cluster, ino, range);
        self.begin_read(cluster, Caller::application(id, token), ino, range, dirty)
    }

    /// Reads committed data, and overlays `dirty`.
    pub(super) fn begin_read(
        &mut self,
        cluster: &mut Cluster,
        caller: Caller,
        ino: InodeId,
        range: ByteRange,
        dirty: DirtySnapshot,
    ) -> Finished {
        let (id, now) = (caller.id, cluster.now());
        if cluster.layouts.take_compactable(ino) {
            self.planner.on_hint(&mut cluster.io, ino, &[0]);
        }
        let cached_layout = cluster.layouts.find(ino, range);
        cluster.layouts.mark_used(ino);
        let attributes = cluster.attributes(ino);
        let size = attributes.map(|attrs| attrs.size);
        let stream_bytes = self.read_ahead.on_read(now, ino, range, size);
        let mut read = Box::new(Read::new(ino, range, dirty, stream_bytes));
        // Skip the leader if the attributes are valid and the cached layout matches their version.
        if let Some(attributes) = attributes.filter(|attrs| attrs.kind == FileKind::File) {
            let length = range.end().min(attributes.size).saturating_sub(range.offset);
            let wanted = ByteRange { offset: range.offset, length };
            let layout = cached_layout.clone().or_else(|| cluster.layouts.find(ino, wanted));
            let layout = layout.filter(|layout| layout.version.data == attributes.data_version);
            if layout.is_some() || length == 0 {
                cluster.on_layout_hit(ino);
                read.map.fill_from(layout.as_deref(), attributes);
                let step = read.fetch(cluster, &mut self.chunks, &mut self.read_ahead, id);
                self.register_call(cluster, caller, Work::Read(read));
                return self.on_read_step(cluster, id, step);
            }
        }
        if let Some(layout) = &cached_layout {
            // The layout is probably still valid and chunks are immutable, so fetch them while it
            // is revalidated.
            let ahead_max = self.read_ahead.ahead_max(ino, range);
            prefetch_chunks(cluster, &mut self.chunks, layout, range, stream_bytes, ahead_max);
        }
        let is_cold = cached_layout.is_none();
        read.query_extents(cluster, id, cached_layout);
        self.register_call(cluster, caller, Work::Read(read));
        if is_cold {
            prefetch_on_miss(cluster, ino);
        }
        None
    }

    /// See [`ReadAhead::drop_behind`].
    pub(crate) fn drop_behind(&mut self, cluster: &Cluster, ino: InodeId, read: ByteRange) {
        self.read_ahead.drop_behind(cluster, &mut self.chunks, ino, read);
    }

    /// Handles the reply to an extent query.
    pub(super) fn on_extents_reply(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<Response, Status>,
    ) -> Finished {
        let answer = match result {
            Ok(Response::QueryReply { answer, .. }) => answer,
            Ok(_) => return Some((id, Err(Status::Malformed))),
            Err(status) => return Some((id, Err(status))),
        };
        let running = self.table.get_mut(id)?;
        let (read, compacted_slot) = match &mut running.work {
            Work::Locate(map) => {
                // A one-off query, so nothing is cached or prefetched.
                return match map.on_reply(answer, false) {
                    // The whole range is located.
                    Ok((true, _)) => Some((id, located(cluster, map).map(Reply::Located))),
                    Ok((false, _)) => {
                        let query = map.next_query(None, 0);
                        cluster.query(query, RequestPurpose::Call(id));
                        None
                    }
                    Err(status) => Some((id, Err(status))),
                };
            }
            Work::Read(read) => (&mut **read, None),
            Work::Compaction(compaction) => {
                let Compaction { slot, waiting_call, read } = &mut **compaction;
                // An unlinked file that is still being overwritten must not grow without bound.
                let is_overwritten = self.planner.overwrites.is_running(read.map.ino, *slot);
                (read, Some((*slot, waiting_call.is_some() || is_overwritten)))
            }
            _ => return None,
        };
        let step = match read.on_reply(cluster, &mut self.planner, id, answer) {
            Ok(false) => return None,
            Ok(true)
                if compacted_slot
                    .is_some_and(|(slot, awaited)| !read.map.should_compact(slot, awaited)) =>
            {
                return Some((id, Ok(Reply::Done)));
            }
            Ok(true) => read.fetch(cluster, &mut self.chunks, &mut self.read_ahead, id),
            Err(status) => ReadStep::Done(Err(status)),
        };
        self.on_read_step(cluster, id, step)
    }

    fn on_fetched(&mut self, cluster: &mut Cluster, fetched: Fetched) -> Finished {
        let id = fetched.call;
        let now = cluster.now();
        let is_progress =
            fetched.result.is_ok() && self.table.read_mut(id)?.is_missing(&fetched.hash);
        let running = self.table.get_mut(id)?;
        if is_progress {
            running.deadline = cluster.io.op_deadline();
        }
        let late = now >= running.deadline;
        let step = self.table.read_mut(id)?.on_fetched(fetched, late);
        self.on_read_step(cluster, id, step)
    }

    fn on_read_step(&mut self, cluster: &mut Cluster, id: CallId, step: ReadStep) -> Finished {
        let running = self.table.get_mut(id)?;
        let (bytes, missing) = match (step, &running.work) {
            (ReadStep::Wait | ReadStep::Fetch(_), _) => return None,
            (ReadStep::Retry(0), _) => {
                let now = cluster.now();
                cluster.io.arm(now, Timer::Call(id));
                return None;
            }
            (ReadStep::Retry(attempt), _) => {
                schedule_retry(cluster, id, attempt, running.deadline);
                return None;
            }
            // Part of the slot is lost or unreachable. Compact the readable part anyway: a call is
            // waiting for this compaction, and it does not need the missing bytes.
            (ReadStep::Done(Err(Status::Unavailable)), Work::Compaction(compaction))
                if compaction.waiting_call.is_some() =>
            {
                compaction.read.partial_result()
            }
            (ReadStep::Join(parts), _) => {
                if cluster.io.jobs.accepts(parts.iter().map(|(length, _)| length).sum()) {
                    cluster.io.jobs.push(JobKind::Join { call: id, parts });
                    return None;
                }
                (join(&parts), BTreeSet::new())
            }
            (ReadStep::Done(Err(status)), _) => return Some((id, Err(status))),
            (ReadStep::Done(Ok(bytes)), _) => (bytes, BTreeSet::new()),
        };
        match &mut running.work {
            Work::Read(read) => {
                if read.restart_if_committed(&self.writeback.dirty) {
                    read.reload_extents(cluster, id);
                    return None;
                }
                Some((id, Ok(Reply::Bytes(read.add_dirty(bytes)))))
            }
            Work::Compaction(compaction) => {
                let Compaction { slot, waiting_call, read } = &**compaction;
                let ino = read.map.ino;
                let slot = *slot;
                let waiting_call = *waiting_call;
                let start = slot * limits::SLOT_BYTES;
                // There are no pieces if the slot contains only space preallocated by fallocate.
                // The leader then merges the preallocated extents.
                let pieces = plan_compaction(start, &bytes, &read.map.extents, &missing);
                // `on_extents_reply` has checked that there is a version.
                let version = read.map.compactable_version(slot).unwrap_or(0);
                let purpose = WritePurpose::Compaction { slot, version, waiting_call };
                self.write(cluster, Caller::internal(id), ino, purpose, pieces)
            }
            _ => None,
        }
    }

    // --- writes

    /// Starts a write-through, which completes once the data is committed.
    pub(super) fn write_through(&mut self, cluster: &mut Cluster, new: Submitted) -> Finished {
        let Submitted { id, token, call } = new;
        let Call::Write { ino, at, bytes, kill_privileges } = call else { return None };
        let original = Original {
            at,
            bytes: bytes.clone(),
            kill_privileges,
            committed: 0,
            failures: 0,
            scope: Scope::All,
        };
        let bytes = self.merges.merged(id, &bytes, &DirtySnapshot::default()).unwrap_or(bytes);
        let length = bytes.len();
        let beyond = matches!(at, WriteAt::Offset(offset)
            if offset.saturating_add(length as u64) > limits::FILE_BYTES_MAX);
        let refusal = match length {
            _ if beyond => Some(Status::FileTooLarge),
            0 => Some(Status::InvalidArgument),
            _ if self.merges.contains(id) && cluster.level() < WRITE_IF_SINCE => {
                Some(Status::Conflict)
            }
            _ if self.table.write_bytes + length > limits::CLIENT_WRITE_BYTES_MAX => {
                Some(Status::Busy)
            }
            _ => None,
        };
        if let Some(status) = refusal {
            self.streams.on_finished(id, Err(status));
            cluster.complete_call(token, Err(status));
            return None;
        }
        self.table.write_bytes += length;
        let now = cluster.now();
        let caller = Caller::application(id, token);
        let inline_max = match at {
            WriteAt::Offset(0) => self.planner.new_file_inline_max(now),
            _ => self.planner.inline_max(now),
        };
        // Without rewrites, a full cluster may accept an overwrite only inline.
        let can_rewrite = cluster.level() >= REWRITES_SINCE;
        let inline_max =
            if can_rewrite { self.within_budget(cluster, inline_max) } else { inline_max };
        let mut write = Write::new(ino, WritePurpose::WriteThrough { kill_privileges });
        write.bytes_counted = length;
        write.original = can_rewrite.then_some(original);
        self.start_write(cluster, caller, write, plan(at, &bytes, inline_max))
    }

    /// Starts the rest of a write-through again instead of [rewriting](super::rewrites) its slots.
    /// Unless it `may_rewrite` later, this is its last attempt.
    pub(super) fn repeat_write(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        original: Original,
        may_rewrite: bool,
    ) -> Finished {
        let merged = self.merges.merged(id, &original.bytes, &DirtySnapshot::default());
        let rest = merged.as_ref().unwrap_or(&original.bytes).slice(original.committed..);
        let at = match original.at {
            WriteAt::Offset(offset) => WriteAt::Offset(offset + original.committed as u64),
            WriteAt::End => WriteAt::End,
        };
        let pieces = avoid_padding(plan(at, &rest, self.planner.inline_max(cluster.now())));
        self.table.get_mut(id)?.deadline = cluster.io.op_deadline();
        let write = self.table.write_mut(id)?;
        write.original = may_rewrite.then_some(original);
        let pieces = write.hashing.push(&mut cluster.io.jobs, id, pieces)?;
        self.add_pieces(cluster, id, pieces)
    }

    /// If a slot has many short dirty ranges, starts reading its committed data to fill the gaps
    /// between them, so that the commit creates fewer extents. Returns whether a read was started.
    /// See [`crate::writeback::dirty::DirtyFiles::begin_fill`].
    pub(super) fn start_gap_fill(&mut self, cluster: &mut Cluster, ino: InodeId) -> bool {
        // Committing the bytes that were read would undo a write-through into one of the gaps.
        if self.table.write_bytes > 0 && self.table.is_changing(ino) {
            return false;
        }
        let Some(slot) = self.writeback.begin_fill(cluster, ino) else { return false };
        let id = cluster.io.next_id();
        let mut read = Box::new(Read::whole_slot(ino, slot));
        read.query_extents(cluster, id, None);
        self.register_call(cluster, Caller::internal(id), Work::Read(read));
        true
    }

    /// Commits buffered writes.
    pub(super) fn commit(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        commit: Commit,
    ) -> Finished {
        let total: usize = commit.segments.iter().map(|(_, bytes)| bytes.len()).sum();
        // Inline data (stored in the metadata instead of a chunk) is faster to commit, but beyond
        // `INLINE_KEPT_BYTES_MAX` it must be moved into chunks later. Accept that cost only if
        // something is waiting for this commit.
        let inline_max = if self.writeback.waits.blocks_writes(ino) {
            self.planner.new_file_inline_max(cluster.now())
        } else if commit.awaited {
            self.planner.inline_max(cluster.now())
        } else {
            limits::INLINE_KEPT_BYTES_MAX
        };
        let inline_max = self.within_budget(cluster, inline_max);
        let pieces = plan_segments(&commit.segments, total <= inline_max);
        let id = cluster.io.next_id();
        self.write(
            cluster,
            Caller::internal(id),
            ino,
            WritePurpose::Writeback(commit.options),
            pieces,
        )
    }

    /// Lowers a limit on inline data while the leader is congested, provided that chunks fit.
    pub(super) fn within_budget(&self, cluster: &Cluster, inline_max: usize) -> usize {
        let now = cluster.now();
        let may_inline =
            cluster.requests.inline_budget.allows(now, cluster.requests.journal.inline_bytes)
                || self.planner.are_nodes_full(now)
                || self.writeback.is_short(now);
        if may_inline { inline_max } else { limits::INLINE_KEPT_BYTES_MAX }
    }

    /// Uploads and commits pieces of a file.
    pub(super) fn write(
        &mut self,
        cluster: &mut Cluster,
        caller: Caller,
        ino: InodeId,
        purpose: WritePurpose,
        pieces: Vec<Piece>,
    ) -> Finished {
        self.start_write(cluster, caller, Write::new(ino, purpose), pieces)
    }

    fn start_write(
        &mut self,
        cluster: &mut Cluster,
        caller: Caller,
        mut write: Write,
        pieces: Vec<Piece>,
    ) -> Finished {
        if !self.merges.contains(caller.id) && self.streams.get_mut(caller.id).is_none() {
            write.join_group(&pieces);
        }
        let pieces = write.hashing.push(&mut cluster.io.jobs, caller.id, pieces);
        let changed = match write.purpose {
            WritePurpose::WriteThrough { .. } => Changed::Inode(write.ino),
            _ => Changed::Nothing,
        };
        self.register_change(cluster, caller, changed, Work::Write(Box::new(write)));
        self.add_pieces(cluster, caller.id, pieces?)
    }

    /// Adds a sequential writer's next slots to the file's running writeback, so that they are
    /// uploaded while earlier ones are committed. Does nothing if something waits for the writeback
    /// to finish.
    pub(super) fn extend_commit(&mut self, cluster: &mut Cluster, ino: InodeId) -> Finished {
        if !self.writeback.dirty.can_extend_commit(cluster.now(), ino)
            || self.writeback.must_become_clean(cluster, ino)
        {
            return None;
        }
        let id = self.table.writeback_of(ino)?;
        let write = self.table.write_mut(id)?;
        let options = write.extensible_options()?;
        let data = self.writeback.dirty.extend_commit(ino)?;
        options.written_at = data.written_at;
        options.kill_privileges |= data.kill_privileges;
        let pieces = plan_segments(&data.segments, false);
        let pieces = write.hashing.push(&mut cluster.io.jobs, id, pieces)?;
        self.add_pieces(cluster, id, pieces)
    }

    /// Adds pieces to a write once its hash queue has released them, and starts their uploads.
    fn add_pieces(&mut self, cluster: &mut Cluster, id: CallId, pieces: Vec<Piece>) -> Finished {
        let total: u64 = pieces.iter().map(|piece| piece.length).sum();
        let write = self.table.write_mut(id)?;
        let chunks = write.add(pieces, &mut cluster.requests.session);
        // A compaction or rewrite must be a single commit. The first of two would change the slot,
        // and the second would then conflict with that change.
        match write.purpose {
            _ if write.is_last_part() => {}
            WritePurpose::Compaction { .. } => return Some((id, Err(Status::NotSupported))),
            WritePurpose::Rewrite { .. } => return Some((id, Err(Status::Full))),
            _ => {}
        }
        // Cache the chunks of small writes only. A large write would evict too much.
        if total <= limits::SLOT_BYTES {
            for chunk in &chunks {
                self.chunks.cache.insert(chunk.hash, 0, chunk.bytes.clone());
            }
        }
        self.store(cluster, id, chunks)
    }

    /// Uploads chunks of a write, and sends the next commit once all its chunks are acknowledged.
    /// Writeback commits are only marked as ready; [`super::Calls::send_commits`] batches them. See
    /// also [`super::write::held_commits`].
    pub(super) fn store(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        chunks: Vec<NewChunk>,
    ) -> Finished {
        let write = self.table.write_mut(id)?;
        if !chunks.is_empty() {
            self.chunks.upload_all(&mut cluster.io, id, chunks, cluster.cache.replicas(write.ino));
        }
        let now = cluster.now();
        if write.is_throttled(now, &self.planner) {
            cluster.io.arm(now + THROTTLE_INTERVAL, Timer::Call(id));
            return None;
        }
        if let Some(piece) = self.streams.get_mut(id) {
            piece.stage = if write.is_ready() { Stage::Ready(now) } else { Stage::Running };
            return None;
        }
        if let Some(group) = write.group {
            if write.is_ready() {
                self.held.add_to_group(now, group, id);
            }
            return None;
        }
        let is_writeback = matches!(write.purpose, WritePurpose::Writeback(_));
        // `CommitsOvertake` is an injected bug that reorders commits by ignoring their replies. Do
        // not inject it if the commit depends on an entry in the journal (the client's buffered
        // metadata changes). The cluster may refuse such a commit, and ignoring the refusal would
        // lose the data.
        let overtakes = cluster.io.has_injected_bug(InjectedBug::CommitsOvertake)
            && cluster.requests.commit_dependency(&cluster.io, write.ino).is_none();
        if is_writeback && !overtakes {
            self.note_ready(cluster, id);
            return None;
        }
        let op = self.next_commit(cluster, id)?;
        if is_writeback {
            return self.commit_without_waiting(cluster, id, op);
        }
        cluster.send_op(op, RequestPurpose::Call(id));
        None
    }

    /// Queues the write's next commit if its chunks are stored.
    ///
    /// A commit that depends on a journal entry normally waits until the entry is sent. In two
    /// cases the commit waits longer, until the entry is applied: [`Write::may_follow_batch`] is
    /// false, or a pending entry sets the file's size.
    pub(super) fn note_ready(&mut self, cluster: &mut Cluster, id: CallId) {
        if self.stream_deadline(cluster, id).is_some() {
            self.held.streams.insert(id);
            return;
        }
        let Some(write) = self.table.write_mut(id).filter(|write| write.is_ready()) else { return };
        let Cluster { io, requests, .. } = cluster;
        match requests.commit_dependency(io, write.ino) {
            Some(step) if !requests.journal.is_sent(step) => {
                requests.journal.flush_now(io.now);
                self.writeback.commit_queue.add_behind(step, id);
            }
            Some(step) if !write.may_follow_batch() || requests.journal.sets_size_of(write.ino) => {
                self.writeback.commit_queue.add_behind(step, id)
            }
            _ => self.writeback.commit_queue.add(id, write.ino),
        }
    }

    /// Releases the commits that were waiting for journal entries to be sent or applied.
    pub(super) fn release_commits(&mut self, cluster: &mut Cluster) {
        let journal = &cluster.requests.journal;
        for commit in self.writeback.commit_queue.take_released(|step| journal.is_sent(step)) {
            self.note_ready(cluster, commit);
        }
    }

    /// Builds the write's next commit, if it is ready. The last writeback commit also gives up the
    /// write delegation unless the session still needs it.
    pub(super) fn next_commit(&mut self, cluster: &mut Cluster, id: CallId) -> Option<Op> {
        let write = self.table.write_mut(id)?;
        let ino = write.ino;
        let returns_right = write.is_last_part()
            && matches!(write.purpose, WritePurpose::Writeback(options) if options.returns_right)
            && self.writeback.may_return_with_commit(cluster, ino, self.locks.has_any(ino))
            && !self.locks.has_unpublished(ino);
        let mut op = write.next_commit(returns_right)?;
        if let Op::Commit(commits) = &mut op {
            let step = cluster.requests.commit_dependency(&cluster.io, ino).unwrap_or(0);
            commits.iter_mut().for_each(|commit| commit.after_step = step);
        }
        if returns_right {
            cluster
                .cache
                .delegations
                .update_write_state(ino, |state| state.is_return_in_commit = true);
        }
        let Op::Write { patches, .. } = &op else { return Some(op) };
        let condition = self.merges.condition(id, patches);
        Some(with_condition(op, condition, write.can_rewrite()))
    }

    /// Injected bug: sends the commit and continues as if it had been acknowledged.
    fn commit_without_waiting(&mut self, cluster: &mut Cluster, id: CallId, op: Op) -> Finished {
        cluster.send_op(op, RequestPurpose::Ignored);
        let (ino, end, was_last) = self.table.write_mut(id)?.pretend_committed();
        self.on_part_committed(cluster, ino, end);
        if was_last { Some((id, Ok(Reply::Done))) } else { self.store(cluster, id, Vec::new()) }
    }

    fn on_uploaded(&mut self, cluster: &mut Cluster, uploaded: Uploaded) -> Finished {
        if uploaded.result.is_ok() {
            self.extend_waits(cluster);
        }
        let id = uploaded.call;
        let running = self.table.get_mut(id)?;
        if let Work::RestoreChunk(_) = running.work {
            let restored =
                uploaded.result.map(|claim| cluster.requests.journal.replace_claim(claim));
            return Some((id, restored.map(|()| Reply::Done)));
        }
        if let Work::StageChunk(staged) = &mut running.work {
            if let Err(Status::NoSpace) = uploaded.result {
                self.planner.on_no_space(cluster.now());
            }
            staged.result = uploaded.result;
            return Some((id, Ok(Reply::Done)));
        }
        let Work::Write(write) = &mut running.work else { return None };
        match uploaded.result {
            Ok(_) => running.deadline = cluster.io.op_deadline(),
            Err(Status::NoSpace) => self.planner.on_no_space(cluster.now()),
            Err(_) => {}
        }
        let step = write.on_uploaded(uploaded);
        self.on_write_step(cluster, id, step)
    }

    /// Handles the result of a write's request.
    pub(super) fn on_write_reply(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<Response, Status>,
    ) -> Finished {
        match result {
            Ok(Response::OpReply { replied, .. }) => {
                self.on_commit_outcome(cluster, id, Ok(replied))
            }
            // `on_write_step` queried the file size to find the slot to compact.
            Ok(Response::QueryReply { answer: QueryReply::Attributes(attributes), .. }) => {
                let step = WriteStep::Compact(Some(attributes.size / limits::SLOT_BYTES));
                self.on_write_step(cluster, id, step)
            }
            Ok(_) => Some((id, Err(Status::Malformed))),
            Err(status) => self.on_commit_outcome(cluster, id, Err(status)),
        }
    }

    /// Handles the success, refusal or timeout of a commit.
    pub(super) fn on_commit_outcome(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<OpReply, Status>,
    ) -> Finished {
        let Write { ino, purpose, .. } = *self.table.write(id)?;
        let now = cluster.now();
        let may_wait = self.space_waits.may_wait(now, ino, || self.table.changes(Some(ino)).len());
        let running = self.table.get_mut(id)?;
        let Work::Write(write) = &mut running.work else { return None };
        let replied = match result {
            Ok(replied) => replied,
            Err(Status::Conflict) if self.merges.contains(id) => {
                // A compaction changes the extents without outdating the cached layout.
                cluster.on_stale_layout(ino);
                return Some((id, Err(Status::Conflict)));
            }
            Err(status) => {
                let planner = &mut self.planner;
                let session = &mut cluster.requests.session;
                let status = match status {
                    _ if matches!(purpose, WritePurpose::Compaction { .. }) => status,
                    Status::NoSpace | Status::FreeingSpace if !may_wait => Status::NoSpace,
                    // Space may be short only because of what this client has overwritten.
                    Status::NoSpace | Status::FreeingSpace if planner.overwrites.reclaim() => {
                        Status::FreeingSpace
                    }
                    _ => status,
                };
                if matches!(status, Status::Busy | Status::FreeingSpace)
                    && (running.token.is_some() || matches!(purpose, WritePurpose::Rewrite { .. }))
                    && now < running.deadline
                {
                    write.allow_retry(status);
                }
                if status == Status::TooEarly {
                    running.deadline = cluster.io.op_deadline();
                }
                let step = write.on_refused(now, status, planner, session);
                // A refused commit did not return the delegation. Clear the flag so that other
                // calls on the file need not wait through the retries.
                if matches!(purpose, WritePurpose::Writeback(_)) && !write.returned {
                    cluster
                        .cache
                        .delegations
                        .update_write_state(ino, |state| state.is_return_in_commit = false);
                }
                return self.on_write_step(cluster, id, step);
            }
        };
        running.deadline = cluster.io.op_deadline();
        let part = write.on_committed(replied, &mut cluster.requests.session)?;
        if let Some((offset, attributes)) = &part.written
            && !write.keeps_layout
        {
            let is_delegated = matches!(purpose, WritePurpose::Writeback(_));
            self.planner.note_version(&mut cluster.io, attributes, is_delegated);
            self.planner.note_overwritten(now, attributes, &part.patches);
            if !is_delegated && self.writeback.is_short(now) {
                self.planner.note_borrowed(now, ino, &part.patches);
            }
            self.planner.note_written(now, ino, *offset, &part.patches, attributes.size);
        }
        match purpose {
            WritePurpose::Writeback(_) => self.on_part_committed(cluster, ino, part.end),
            WritePurpose::WriteThrough { .. } if matches!(part.reply, Some(Ok(_))) => {
                cluster.on_written_through(ino, FileKind::File)
            }
            _ => {}
        }
        match part.reply {
            Some(result) => Some((id, result.map(Reply::Op))),
            None => self.store(cluster, id, Vec::new()),
        }
    }

    fn on_write_step(&mut self, cluster: &mut Cluster, id: CallId, step: WriteStep) -> Finished {
        // A write without commits waits for a rewrite, and ignores late results.
        let ino = self.table.write(id).filter(|write| !write.is_complete())?.ino;
        match step {
            WriteStep::Store(chunks) => return self.store(cluster, id, chunks),
            WriteStep::AwaitMap => cluster.requests.await_cluster_map(&mut cluster.io, id),
            WriteStep::Retry => self.retry_later(cluster, id),
            WriteStep::Compact(None) => {
                cluster.query(Query::Attributes { ino }, RequestPurpose::Call(id))
            }
            WriteStep::Compact(Some(slot)) if self.planner.demand(ino, slot, id) => {}
            WriteStep::Compact(_) => return Some((id, Err(Status::Busy))),
            WriteStep::Fail(status) => return self.on_write_failed(cluster, id, status),
        }
        None
    }

    /// Records that buffered data was committed up to offset `end`. This counts as progress for the
    /// calls waiting on the file.
    pub(super) fn on_part_committed(&mut self, cluster: &Cluster, ino: InodeId, end: u64) {
        self.writeback.on_part_committed(ino, end);
        self.extend_waits_for(cluster, ino);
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
        let timeout = cluster.io.config.op_timeout;
        for call in self.writeback.waits.calls() {
            // `is_committing_for` may scan thousands of files, so run it only for calls that have
            // used up half of their timeout.
            if let Some(running) = self.table.get_mut(call)
                && running.deadline < now + timeout / 2
                && self.writeback.is_committing_for(call)
            {
                running.deadline = now + timeout;
            }
        }
    }

    // --- range operations and compaction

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

    /// Ends the session. A mount first spends up to [`FINAL_COMPACTION_TIME`] moving its inline
    /// data into chunks, because other clients would do so only when they read those files.
    pub(super) fn end_session(&mut self, cluster: &mut Cluster, id: CallId, token: Token) {
        self.register_call(cluster, Caller::application(id, token), Work::EndSession);
        let is_mount = cluster.io.config.writeback;
        let until = cluster.now() + if is_mount { FINAL_COMPACTION_TIME } else { Duration::ZERO };
        cluster.report_reads();
        self.planner.begin_shutdown();
        self.session_end = Some((id, until));
        cluster.io.arm(until, Timer::Call(id));
    }

    /// Starts the next due compaction, or ends the session after the last one. Returns whether it
    /// did either.
    pub(crate) fn start_compaction(&mut self, cluster: &mut Cluster) -> bool {
        let now = cluster.now();
        let is_over = |(_, until): &mut (CallId, Time)| now >= *until || self.planner.is_done();
        if let Some((id, _)) = self.session_end.take_if(is_over) {
            cluster.send_request(Request::EndSession, Target::Leader, RequestPurpose::Call(id));
            return true;
        }
        if !cluster.io.is_ready() {
            return false;
        }
        let busy = now.since(self.last_call) < BUSY_AFTER_CALL
            || self.table.application_calls().next().is_some();
        // This runs after every input, and usually nothing is due.
        if !self.planner.has_jobs() {
            let next = self.planner.next_start(busy);
            if next.is_none_or(|at| now < at) {
                cluster.io.set_timer(next, Timer::Compaction);
                return false;
            }
        }
        if self.start_small_files(cluster, busy) {
            return true;
        }
        let Some((ino, slot, waiting_call)) = self.planner.next(now, busy) else {
            cluster.io.set_timer(self.planner.next_start(busy), Timer::Compaction);
            return false;
        };
        let id = cluster.io.next_id();
        let mut read = Read::whole_slot(ino, slot);
        read.query_extents(cluster, id, None);
        let compaction = Box::new(Compaction { slot, waiting_call, read });
        self.register_call(cluster, Caller::internal(id), Work::Compaction(compaction));
        true
    }

    /// Resumes a call after the compaction that blocked it has succeeded or failed.
    pub(super) fn on_compacted(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        result: Result<(), Status>,
    ) -> Finished {
        match (&mut self.table.get_mut(id)?.work, result) {
            (Work::Write(write), _) => {
                let step = write.on_compacted(result);
                self.on_write_step(cluster, id, step)
            }
            (
                Work::Range(work),
                Err(status @ (Status::NoSpace | Status::FreeingSpace | Status::Damaged)),
            ) => {
                let step = work.on_refused(status);
                self.on_range_step(cluster, id, step)
            }
            _ => {
                self.retry_later(cluster, id);
                None
            }
        }
    }
}

/// Schedules a retry after a backoff delay, but no later than the call's deadline.
fn schedule_retry(cluster: &mut Cluster, id: CallId, attempt: u32, deadline: Time) {
    let at = cluster.now() + cluster.io.backoff(attempt);
    cluster.io.arm(at.min(deadline), Timer::Call(id));
}

fn located(cluster: &Cluster, map: &mut ExtentMap) -> Result<Located, Status> {
    let attributes = map.attributes.ok_or(Status::Malformed)?;
    let chunks = std::mem::take(&mut map.locations).into_values().collect();
    let members = cluster.io.map.as_ref().map(|map| map.members.clone()).unwrap_or_default();
    Ok(Located { attributes, extents: std::mem::take(&mut map.extents), chunks, members })
}
