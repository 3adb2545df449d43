//! Executes the steps of [writes](crate::calls::write). A commit that is ready may wait in
//! [`super::held_commits`] or [`super::streams`], and [`super::group_commit`] sends those of many
//! buffered files together. An overwrite that finds the cluster full goes to [`super::rewrite`].

use std::time::Duration;

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{Op, OpReply, Query, QueryReply, WriteAt};

use crate::calls::data_path::{DataPath, Finished};
use crate::calls::read::machine::Read;
use crate::calls::rewrites::plan::avoid_padding;
use crate::calls::table::{Changed, Submitted, Work};
use crate::calls::write::machine::{
    Original, Reorganize, Scope, Space, Write, WritePurpose, WriteStep, with_condition,
};
use crate::calls::write::patches::{Piece, plan, plan_segments};
use crate::calls::write::stream_queue::Stage;
use crate::chunks::{NewChunk, Uploaded};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller};
use crate::interface::{Call, Reply};
use crate::io::Timer;
use crate::requests::RequestPurpose;
use crate::writeback::Commit;
use crate::writeback::dirty::DirtySnapshot;

/// How often a commit that waits for compaction checks whether it may proceed.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(2);

impl DataPath {
    /// Starts a write-through, which completes once the data is committed.
    pub(crate) fn write_through(&mut self, cluster: &mut Cluster, new: Submitted) -> Finished {
        let Submitted { id, token, call } = new;
        let Call::Write { ino, at, bytes, kill_privileges } = call else { return None };
        let original = Original {
            at,
            bytes: bytes.clone(),
            kill_privileges,
            committed: 0,
            failures: 0,
            refused_at: None,
            scope: Scope::All,
        };
        let bytes = self.merges.merged(id, &bytes, &DirtySnapshot::default()).unwrap_or(bytes);
        let length = bytes.len();
        let beyond = matches!(at, WriteAt::Offset(offset)
            if offset.saturating_add(length as u64) > limits::FILE_BYTES_MAX);
        let refusal = match length {
            _ if beyond => Some(Status::FileTooLarge),
            0 => Some(Status::InvalidArgument),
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
        let inline_max = self.within_budget(cluster, inline_max);
        let mut write = Write::new(ino, WritePurpose::WriteThrough { kill_privileges });
        write.bytes_counted = length;
        write.reorganize = Reorganize::CompactOrRewrite(original);
        self.start_write(cluster, caller, write, plan(at, &bytes, inline_max))
    }

    /// Starts the rest of a write-through again instead of [rewriting](super::rewrite) its slots.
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
        let write = self.table.write_mut(id)?;
        if may_rewrite {
            write.reorganize = Reorganize::CompactOrRewrite(original);
        }
        let pieces = write.hashing.push(&mut cluster.io.jobs, id, pieces)?;
        self.add_pieces(cluster, id, pieces)
    }

    /// If a slot has many short dirty ranges, starts reading its committed data to fill the gaps
    /// between them, so that the commit creates fewer extents. Returns whether a read was started.
    /// See [`crate::writeback::dirty::DirtyFiles::begin_fill`].
    pub(crate) fn start_gap_fill(&mut self, cluster: &mut Cluster, ino: InodeId) -> bool {
        // Committing the bytes that were read would undo a write-through into one of the gaps.
        if self.table.write_bytes > 0 && self.table.is_changing(ino) {
            return false;
        }
        let Some(slot) = self.writeback.begin_fill(cluster, ino) else { return false };
        let id = cluster.io.next_id();
        self.read_current(cluster, Caller::internal(id), Read::whole_slot(ino, slot));
        true
    }

    /// Commits buffered writes.
    pub(crate) fn commit(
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
        let caller = Caller::internal(cluster.io.next_id());
        self.write(cluster, caller, ino, WritePurpose::Writeback(commit.options), pieces)
    }

    /// Lowers a limit on inline data while the leader is congested, provided that chunks fit.
    pub(crate) fn within_budget(&self, cluster: &Cluster, inline_max: usize) -> usize {
        let now = cluster.now();
        let may_inline =
            cluster.requests.inline_budget.allows(now, cluster.requests.journal.inline_bytes)
                || cluster.io.shortage.are_nodes_full(now)
                || cluster.io.shortage.limits_reservations(now);
        if may_inline { inline_max } else { limits::INLINE_KEPT_BYTES_MAX }
    }

    /// Uploads and commits pieces of a file.
    pub(crate) fn write(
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
    pub(crate) fn extend_commit(&mut self, cluster: &mut Cluster, ino: InodeId) -> Finished {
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
    pub(crate) fn add_pieces(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        pieces: Vec<Piece>,
    ) -> Finished {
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
    /// Writeback commits are only marked as ready; [`super::group_commit`] batches them. See
    /// also [`super::held_commits`].
    pub(crate) fn store(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        chunks: Vec<NewChunk>,
    ) -> Finished {
        let write = self.table.write_mut(id)?;
        if !chunks.is_empty() {
            self.chunks.upload(&mut cluster.io, id, chunks, cluster.cache.replicas(write.ino));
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
        if self.hold_deadline(cluster, id).is_some() {
            self.held.sequential.insert(id);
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
    pub(crate) fn release_commits(&mut self, cluster: &mut Cluster) {
        let journal = &cluster.requests.journal;
        for commit in self.writeback.commit_queue.take_released(|step| journal.is_sent(step)) {
            self.note_ready(cluster, commit);
        }
    }

    /// Builds the write's next commit, if it is ready. The last writeback commit also gives up the
    /// write delegation unless the session still needs it.
    pub(crate) fn next_commit(&mut self, cluster: &mut Cluster, id: CallId) -> Option<Op> {
        let write = self.table.write_mut(id)?;
        let ino = write.ino;
        let returns_delegation = write.is_last_part()
            && matches!(write.purpose, WritePurpose::Writeback(it) if it.returns_delegation)
            && self.writeback.may_return_with_commit(cluster, ino, self.locks.has_any(ino))
            && !self.locks.has_unpublished(ino);
        let mut op = write.next_commit(returns_delegation)?;
        if let Op::Commit(commits) = &mut op {
            let step = cluster.requests.commit_dependency(&cluster.io, ino).unwrap_or(0);
            commits.iter_mut().for_each(|commit| commit.after_step = step);
        }
        if returns_delegation {
            cluster.update_write_state(ino, |state| state.is_return_in_commit = true);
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

    pub(crate) fn on_uploaded(&mut self, cluster: &mut Cluster, uploaded: Uploaded) -> Finished {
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
            staged.result = uploaded.result;
            return Some((id, Ok(Reply::Done)));
        }
        let Work::Write(write) = &mut running.work else { return None };
        let step = write.on_uploaded(uploaded);
        self.on_write_step(cluster, id, step)
    }

    /// Handles the result of a write's request.
    pub(crate) fn on_write_reply(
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
        let replied = match result {
            Ok(replied) => replied,
            Err(status) => return self.on_commit_refused(cluster, id, status),
        };

        let now = cluster.now();
        let write = self.table.write_mut(id)?;
        let Write { ino, purpose, .. } = *write;
        let part = write.on_committed(replied, &mut cluster.requests.session)?;
        if let Some((offset, attributes)) = &part.written
            && !matches!(write.reorganize, Reorganize::Never)
        {
            let is_delegated = matches!(purpose, WritePurpose::Writeback(_));
            self.planner.note_version(&mut cluster.io, attributes, is_delegated);
            self.planner.note_overwritten(now, attributes, &part.patches);
            if !is_delegated && cluster.io.shortage.limits_reservations(now) {
                self.planner.note_borrowed(now, ino, &part.patches);
            }
            self.planner.note_written(now, ino, *offset, &part.patches, attributes.size);
        }
        match purpose {
            WritePurpose::Writeback(_) => self.on_part_committed(cluster, ino, part.end),
            WritePurpose::WriteThrough { .. } if matches!(part.reply, Some(Ok(_))) => {
                cluster.on_written_through(ino)
            }
            _ => {}
        }
        match part.reply {
            Some(result) => Some((id, result.map(Reply::Op))),
            None => self.store(cluster, id, Vec::new()),
        }
    }

    fn on_commit_refused(&mut self, cluster: &mut Cluster, id: CallId, status: Status) -> Finished {
        let Write { ino, purpose, .. } = *self.table.write(id)?;
        if status == Status::Conflict && self.merges.contains(id) {
            // A compaction changes the extents without outdating the cached layout.
            cluster.on_stale_layout(ino);
            return Some((id, Err(status)));
        }

        let now = cluster.now();
        let may_wait =
            cluster.io.shortage.may_wait(now, ino, || self.table.changes(Some(ino)).len());
        let is_freeing = match (purpose, status) {
            (WritePurpose::Compaction { .. }, _) => status == Status::FreeingSpace,
            (_, Status::NoSpace | Status::FreeingSpace) if may_wait => {
                // Space may be short only because of what this client has overwritten.
                let frees_own = self.planner.overwrites.reclaim();
                frees_own || status == Status::FreeingSpace
            }
            _ => false,
        };
        let space = Space { is_freeing, are_nodes_full: cluster.io.shortage.are_nodes_full(now) };

        let write = self.table.write_mut(id)?;
        let refusal = write.classify(status, space);
        let session = &mut cluster.requests.session;
        let step = write.on_refused(&cluster.io, refusal, &mut self.planner, session);

        // A refused commit did not return the delegation. Clear the flag so that other calls on
        // the file need not wait through the retries.
        if matches!(purpose, WritePurpose::Writeback(_)) && !write.returned {
            cluster.update_write_state(ino, |state| state.is_return_in_commit = false);
        }
        self.on_write_step(cluster, id, step)
    }

    pub(super) fn on_write_step(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        step: WriteStep,
    ) -> Finished {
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
    pub(crate) fn on_part_committed(&mut self, cluster: &Cluster, ino: InodeId, end: u64) {
        self.writeback.on_part_committed(ino, end);
        self.extend_waits_for(cluster, ino);
    }
}
