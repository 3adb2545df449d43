//! The write state machine: uploads chunks to nodes, then sends the leader one or more commits that
//! reference them. [`Write`] does no I/O; it is fed results and returns the next step.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, ChunkHash, InodeId, UploadId};
use dfs_proto::wire::namespace::{
    CompactedFile, LayoutVersion, Op, OpReply, Patch, Source, WriteAt, WriteCondition, WriteIf,
    WritebackCommit,
};

use super::hashing::HashQueue;
use super::held_queue::Group;
use super::patches::{CommitState, Content, Piece, WritePart, extend_parts};
use crate::calls::compaction::planner::CompactionPlanner;
use crate::calls::refusals::{Decision, Purpose, Refusal, Remedy, Stall};
use crate::chunks::{NewChunk, Uploaded};
use crate::ids::CallId;
use crate::io::Io;
use crate::requests::session::Session;
use crate::writeback::CommitOptions;

/// The longest that one commit waits for compaction to catch up. A recall may be waiting for it.
const THROTTLE_MAX: Duration = Duration::from_millis(250);

/// The kind of write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WritePurpose {
    /// The application waits for the commit.
    WriteThrough { kill_privileges: bool },
    /// Replaces chunks in a full cluster. See [`crate::calls::rewrites`].
    Rewrite { condition: WriteCondition, kill_privileges: bool },
    /// Commits buffered writes.
    Writeback(CommitOptions),
    /// Stores a slot (a 1 MiB section of the file) with fewer extents, possibly to unblock
    /// `waiting_call`.
    Compaction { slot: u64, version: u64, waiting_call: Option<CallId> },
    /// Compacts a file of this version as part of a batch, and is never retried. See
    /// [`crate::calls::steps::small_files`].
    SmallFile(LayoutVersion),
}

impl From<WritePurpose> for Purpose {
    fn from(purpose: WritePurpose) -> Self {
        match purpose {
            WritePurpose::WriteThrough { .. } | WritePurpose::Rewrite { .. } => Self::Application,
            WritePurpose::Writeback(_) => Self::Writeback,
            WritePurpose::Compaction { .. } | WritePurpose::SmallFile(_) => Self::Compaction,
        }
    }
}

/// What the client knows about the cluster's space when a commit is refused.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Space {
    /// Whether space is being freed, and this write may wait for it.
    pub(crate) is_freeing: bool,
    pub(crate) are_nodes_full: bool,
}

/// The next step of a write.
#[derive(Debug)]
pub(crate) enum WriteStep {
    /// Upload these chunks, if any, then send the next commit if it is ready.
    Store(Vec<NewChunk>),
    /// Wait for a newer cluster map, then try again.
    AwaitMap,
    /// Try again after a pause.
    Retry,
    /// Compact this slot first, because it may have too many extents. `None` means the file's last
    /// slot, whose index is not known here.
    Compact(Option<u64>),
    Fail(Status),
}

/// Why a write has failed. `Status::Full` has a different meaning for each kind of commit, whether
/// the leader sends it or the client foresees it. In reply to an upload, it means that one node is
/// full; [`crate::chunks`] handles that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// An overwrite does not fit beside the old data.
    NeedsRewrite,
    /// A rewrite does not free enough, perhaps because other slots use its chunks.
    NeedsSplit,
    /// Those chunks cannot be split, so the rewrite must replace fewer; see [`Scope`].
    NeedsSmallerScope,
    /// The nodes have no memory for a rewrite now, but may have soon.
    NodesFull,
    Other(Status),
}

/// How much to redo after a refused commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    /// Only the commit.
    Commit,
    /// A chunk has too few live holders. Upload the missing replicas first.
    MissingReplicas,
    /// The leader considers the uploads abandoned. Upload all chunks again under new upload IDs.
    NewUploads,
}

/// A part of a write that has been committed.
#[derive(Debug)]
pub(crate) struct Committed {
    pub(crate) patches: Vec<Patch>,
    /// The offset at which the last patch ends; 0 if it appends.
    pub(crate) end: u64,
    /// The offset of the first part, and the file's current attributes. `None` for a compaction or
    /// if the reply omits them.
    pub(crate) written: Option<(u64, Attributes)>,
    /// The call's result, set once the last part is committed or a later part's upload has failed.
    pub(crate) reply: Option<Result<OpReply, Status>>,
}

/// Maximum number of slots in one rewrite. Nodes hold them twice until the commit.
pub(crate) const REWRITE_SLOTS_MAX: u64 = 2;

/// Which chunks of its slots a rewrite replaces. Replacing more leaves fewer records, but is
/// refused if one of them stays in use elsewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// Also fills the holes within pages, as a compaction does.
    #[default]
    All,
    /// Those that are overwritten, and those of which the slots use every byte.
    WholeChunks,
    Overwritten,
    /// Likewise, and without other writes, one of which may overwrite shared data.
    Alone,
}

/// What is needed to start a write-through again.
#[derive(Clone, Debug)]
pub(crate) struct Original {
    pub(crate) at: WriteAt,
    pub(crate) bytes: Bytes,
    pub(crate) kill_privileges: bool,
    /// Length of the prefix of `bytes` that has been committed.
    pub(crate) committed: usize,
    /// Number of rewrites that have failed.
    pub(crate) failures: u32,
    /// When full nodes first refused its rewrite, or one ahead of it.
    pub(crate) refused_at: Option<Time>,
    pub(crate) scope: Scope,
}

/// How this client may reorganize the slots that a write changes.
#[derive(Debug)]
pub(crate) enum Reorganize {
    /// The extents stay as they are written.
    Never,
    /// It may compact them after the commit.
    Compact,
    /// If the cluster is full, the write may also turn into a [rewrite](crate::calls::rewrites).
    CompactOrRewrite(Original),
}

/// A write in progress.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) ino: InodeId,
    pub(crate) purpose: WritePurpose,
    /// Set until the first attempt is sent, if that may share a request.
    pub(crate) group: Option<Group>,
    /// Pieces that are waiting for their chunks to be hashed. They are then appended to `parts`.
    pub(crate) hashing: HashQueue,
    parts: VecDeque<WritePart>,
    retry: Retry,
    /// The refusals of the next commit.
    pub(crate) stall: Stall,
    pub(crate) reorganize: Reorganize,
    /// Whether an upload has failed for lack of space, even with a grant.
    pub(crate) found_nodes_full: bool,
    /// The offset of the first patch.
    offset: Option<u64>,
    /// The bytes that this write counts toward the client's limit on write-throughs in progress.
    pub(crate) bytes_counted: usize,
    /// Whether a commit returned the write delegation, or may have.
    pub(crate) returned: bool,
    /// Whether the last compaction that this write waited for ran out of space.
    no_space_to_compact: bool,
    /// Slots to compact before the next attempt, after the one that is being compacted.
    slots_to_compact: Vec<u64>,
    /// Set if a later part's upload failed while a commit was in flight. The write fails only after
    /// that commit's reply. Otherwise the commit could be applied after the next write and
    /// overwrite newer data.
    failed: Option<Status>,
    /// Since when the next commit has been waiting for compaction to catch up.
    throttled_since: Option<Time>,
}

impl Write {
    /// Creates a write without data.
    pub(crate) fn new(ino: InodeId, purpose: WritePurpose) -> Self {
        Write {
            ino,
            purpose,
            group: None,
            hashing: HashQueue::default(),
            parts: VecDeque::new(),
            retry: Retry::Commit,
            stall: Stall::default(),
            reorganize: match purpose {
                WritePurpose::Rewrite { .. } => Reorganize::Never,
                _ => Reorganize::Compact,
            },
            found_nodes_full: false,
            offset: None,
            bytes_counted: 0,
            returned: false,
            no_space_to_compact: false,
            slots_to_compact: Vec::new(),
            failed: None,
            throttled_since: None,
        }
    }

    /// Whether the leader should ask for a rewrite instead of using its last headroom.
    pub(crate) fn can_rewrite(&self) -> bool {
        matches!(self.reorganize, Reorganize::CompactOrRewrite(Original { failures: 0, .. }))
    }

    /// Translates the status with which this write has failed.
    pub(crate) fn failure(&self, status: Status) -> Failure {
        // The leader would have answered `Full` if a rewrite could help.
        let is_growth = self.can_rewrite() && !self.found_nodes_full && !self.no_space_to_compact;
        match (status, self.purpose) {
            (Status::Full, WritePurpose::Rewrite { condition, .. }) => match condition {
                WriteCondition::Split(_) => Failure::NeedsSmallerScope,
                _ => Failure::NeedsSplit,
            },
            (Status::Full, _) => Failure::NeedsRewrite,
            (Status::NoSpace, WritePurpose::WriteThrough { .. }) if !is_growth => {
                Failure::NeedsRewrite
            }
            _ => Failure::Other(status),
        }
    }

    /// Abandons the remaining commits if the write may turn into a rewrite. It is then idle until
    /// it is finished or gets new pieces.
    pub(crate) fn take_for_rewrite(&mut self, session: &mut Session) -> Option<Original> {
        let Reorganize::CompactOrRewrite(original) = &self.reorganize else { return None };
        let original = original.clone();
        self.uploads().for_each(|upload| session.close_upload(upload));
        let offset = if let WriteAt::Offset(at) = original.at { Some(at) } else { self.offset };
        *self = Write {
            offset,
            bytes_counted: self.bytes_counted,
            ..Write::new(self.ino, self.purpose)
        };
        Some(original)
    }

    /// Joins the [`Group`] that suits a write of just these pieces, if any.
    pub(crate) fn join_group(&mut self, pieces: &[Piece]) {
        if let WritePurpose::WriteThrough { .. } = self.purpose
            && let [Piece { at: WriteAt::Offset(offset), length, content }] = pieces
        {
            self.group = match (*length, content) {
                (limits::SLOT_BYTES, Content::Chunk(_) | Content::Part(..)) => {
                    Some(Group::Slots(self.ino))
                }
                (_, Content::Inline(_)) => Some(Group::Inline(self.ino)),
                _ => None,
            };
            // The reply has only the offset of the group's first write.
            self.offset = Some(*offset);
        } else if let WritePurpose::SmallFile(_) = self.purpose {
            self.group = Some(Group::SmallFiles);
        }
    }

    /// Groups more pieces into commits. Returns the chunks to be stored.
    pub(crate) fn add(&mut self, pieces: Vec<Piece>, session: &mut Session) -> Vec<NewChunk> {
        let patches_max = match self.purpose {
            WritePurpose::WriteThrough { .. } | WritePurpose::Writeback(_) => {
                limits::WRITE_PATCHES_MAX
            }
            _ => limits::SLOT_EXTENTS_MAX,
        };
        let known = self.uploads().count();
        extend_parts(&mut self.parts, pieces, patches_max, session);
        let chunks = self.parts.iter().flat_map(|part| &part.chunks).skip(known);
        let chunks =
            chunks.map(|chunk| NewChunk::new(chunk.hash, chunk.bytes.clone(), chunk.upload_id));
        chunks.collect()
    }

    /// Returns the commit options if more data may be added to this write. It must be a writeback
    /// that is not retrying, has not failed, and will not return the write delegation.
    pub(crate) fn extensible_options(&mut self) -> Option<&mut CommitOptions> {
        let WritePurpose::Writeback(options) = &mut self.purpose else { return None };
        (self.stall.refusals == 0 && self.failed.is_none() && !options.returns_delegation)
            .then_some(options)
    }

    /// Whether the next commit is a writeback's last so far, and could take more chunks.
    pub(crate) fn has_room(&self) -> bool {
        matches!(self.purpose, WritePurpose::Writeback(_))
            && self.failed.is_none()
            && self.parts.len() == 1
            && self.parts.iter().all(|part| {
                part.state == CommitState::Unsent
                    && part.chunks.len() < limits::WRITE_CHUNKS_MAX
                    && part.patches.len() < limits::WRITE_PATCHES_MAX
            })
    }

    /// Whether all that is left is the first attempt of one commit, which needs no grant.
    pub(crate) fn can_share_commit(&self) -> bool {
        let is_plain = |part: &WritePart| {
            part.state == CommitState::Unsent && part.chunks.iter().all(|it| !it.needs_grant)
        };
        self.is_ready() && self.is_last_part() && self.parts.iter().all(is_plain)
    }

    /// Makes the commit ready again, after its request was refused.
    pub(crate) fn withdraw_commit(&mut self) {
        if self.is_committing() {
            self.parts[0].state = CommitState::Refused;
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.parts.is_empty() && self.hashing.is_empty()
    }

    /// Whether exactly one commit is left.
    pub(crate) fn is_last_part(&self) -> bool {
        self.parts.len() == 1 && self.hashing.is_empty()
    }

    /// Handles the result of a chunk upload.
    pub(crate) fn on_uploaded(&mut self, uploaded: Uploaded) -> WriteStep {
        let needs_grant = uploaded.incomplete.is_some();
        match uploaded.incomplete.map_or(uploaded.result, Ok) {
            Ok(claim) => {
                let chunks = self.parts.iter_mut().flat_map(|part| &mut part.chunks);
                for chunk in chunks.filter(|chunk| chunk.upload_id == claim.upload_id) {
                    chunk.claim = Some(claim.clone());
                    chunk.needs_grant = needs_grant;
                }
                WriteStep::Store(Vec::new())
            }
            Err(status) => {
                tracing::debug!(hash = ?uploaded.hash, %status, "cannot upload a chunk");
                self.found_nodes_full |= status == Status::NoSpace;
                if self.is_committing() {
                    self.failed = Some(status);
                    return WriteStep::Store(Vec::new());
                }
                WriteStep::Fail(status)
            }
        }
    }

    /// Whether a commit is in flight.
    pub(crate) fn is_committing(&self) -> bool {
        self.parts.front().is_some_and(|part| part.state == CommitState::InFlight)
    }

    /// Whether the next commit can be sent, because all its uploads are acknowledged.
    pub(crate) fn is_ready(&self) -> bool {
        let is_uploaded = |part: &WritePart| part.chunks.iter().all(|chunk| chunk.claim.is_some());
        !self.is_committing() && self.parts.front().is_some_and(is_uploaded)
    }

    /// Whether the next commit may be pipelined behind the journal batch that it depends on. In two
    /// cases the commit must wait for the batch's reply instead:
    ///
    /// - The commit was refused before, for example because the batch was lost.
    /// - The commit may return the write delegation. The batch's reply may require a kernel
    ///   invalidation, which must finish before other sessions change the file.
    pub(crate) fn may_follow_batch(&self) -> bool {
        self.stall.refusals == 0
            && matches!(self.purpose, WritePurpose::Writeback(it) if !it.returns_delegation)
    }

    /// Backpressure: whether the next commit is ready but should wait, so that the file's wasted
    /// space is reclaimed as fast as overwrites add to it.
    pub(crate) fn is_throttled(&mut self, now: Time, planner: &CompactionPlanner) -> bool {
        matches!(self.purpose, WritePurpose::WriteThrough { .. } | WritePurpose::Writeback(_))
            && self.stall.refusals == 0
            && self.is_ready()
            && planner.overwrites.is_behind(self.ino)
            && now < *self.throttled_since.get_or_insert(now) + THROTTLE_MAX
    }

    /// Builds the next commit if it is ready. With `returns_delegation`, it also gives up the write
    /// delegation.
    pub(crate) fn next_commit(&mut self, returns_delegation: bool) -> Option<Op> {
        let op = self.peek_commit(returns_delegation)?;
        let part = self.parts.front_mut()?;
        part.state = CommitState::InFlight;
        part.returns_delegation = returns_delegation;
        Some(op)
    }

    /// Like [`Self::next_commit`], but does not record the commit as sent.
    pub(crate) fn peek_commit(&self, returns_delegation: bool) -> Option<Op> {
        let ino = self.ino;
        let part = self.parts.front().filter(|_| self.is_ready())?;
        let patches = part.patches.clone();
        let chunks = part.chunks.iter().filter_map(|chunk| chunk.claim.clone()).collect();
        Some(match self.purpose {
            WritePurpose::WriteThrough { kill_privileges } => {
                Op::Write { ino, patches, chunks, kill_privileges }
            }
            WritePurpose::Rewrite { condition, kill_privileges } => {
                let op = Op::Write { ino, patches, chunks, kill_privileges };
                with_condition(op, condition, false)
            }
            WritePurpose::Writeback(CommitOptions { written_at, kill_privileges, .. }) => {
                Op::Commit(vec![WritebackCommit {
                    ino,
                    after_step: 0, // Filled in by the caller.
                    patches,
                    chunks,
                    kill_privileges,
                    written_at,
                    returns_delegation,
                }])
            }
            WritePurpose::Compaction { slot, version, .. } => {
                Op::Compact { ino, slot, slot_version: version, patches, chunks }
            }
            WritePurpose::SmallFile(version) => {
                Op::CompactFiles(vec![CompactedFile { ino, version, patches, chunks }])
            }
        })
    }

    /// Handles a successful commit.
    pub(crate) fn on_committed(
        &mut self,
        replied: OpReply,
        session: &mut Session,
    ) -> Option<Committed> {
        let part = self.parts.pop_front()?;
        for chunk in &part.chunks {
            session.close_upload(chunk.upload_id);
        }
        (self.stall, self.retry, self.throttled_since) = (Stall::default(), Retry::Commit, None);
        if let Reorganize::CompactOrRewrite(original) = &mut self.reorganize {
            original.committed += part.patches.iter().map(|it| it.length as usize).sum::<usize>();
        }
        // Success supersedes the uncertain outcomes of earlier attempts.
        self.returned = part.returns_delegation;
        let (written, replied) = match replied {
            OpReply::Written { offset, attributes } => {
                let offset = *self.offset.get_or_insert(offset);
                (Some((offset, attributes)), OpReply::Written { offset, attributes })
            }
            other => (None, other),
        };
        let end = part.end();
        let reply = if self.is_complete() { Some(Ok(replied)) } else { self.failed.map(Err) };
        Some(Committed { patches: part.patches, end, written, reply })
    }

    /// Injected bug: treats the commit in flight as acknowledged. Returns the file, the end of the
    /// part, and whether it was the last.
    pub(crate) fn pretend_committed(&mut self) -> (InodeId, u64, bool) {
        let part = self.parts.pop_front().unwrap_or_default();
        self.returned = part.returns_delegation;
        (self.ino, part.end(), self.is_complete())
    }

    /// Interprets the status with which the next commit was refused.
    pub(crate) fn classify(&self, status: Status, space: Space) -> Refusal {
        let Some(part) = self.parts.front() else { return Refusal::Final(status) };
        let may_rewrite = matches!(self.reorganize, Reorganize::CompactOrRewrite(_));
        let is_rewrite = matches!(self.purpose, WritePurpose::Rewrite { .. });
        let is_writeback = matches!(self.purpose, WritePurpose::Writeback(_));
        let has_inline = part.patches.iter().any(|patch| matches!(patch.source, Source::Inline(_)));
        let needs_grant = part.chunks.iter().any(|chunk| chunk.needs_grant);
        let bytes: u64 = part.chunks.iter().map(|chunk| chunk.bytes.len() as u64).sum();
        let is_large = bytes > REWRITE_SLOTS_MAX * limits::SLOT_BYTES;

        match status {
            // Full nodes cannot hold a large overwrite beside the old data.
            Status::MissingReceipts if needs_grant && is_large && may_rewrite => {
                Refusal::Final(Status::Full)
            }
            Status::MissingReceipts if needs_grant => Refusal::Granted,
            Status::MissingReceipts | Status::StaleMap => Refusal::MissingReplicas,
            Status::Conflict if !is_rewrite && !part.chunks.is_empty() => Refusal::AbandonedUploads,
            Status::TooEarly if is_writeback => Refusal::AheadOfJournal,
            Status::TooEarly => Refusal::GrantsTaken,
            Status::NoSpace | Status::FreeingSpace => match space.is_freeing {
                is_freeing if has_inline => Refusal::InlineFull { is_freeing },
                true => Refusal::FreeingSpace,
                false => Refusal::Final(Status::NoSpace),
            },
            // One rewrite serves all writes that wait for the slot, and they drop their uploads.
            Status::Busy if may_rewrite && space.are_nodes_full => Refusal::Final(Status::Full),
            Status::Busy if self.no_space_to_compact => Refusal::NoSpaceToCompact,
            Status::Busy => Refusal::Busy,
            _ => Refusal::Final(status),
        }
    }

    /// Handles a refused or timed-out commit.
    pub(crate) fn on_refused(
        &mut self,
        io: &Io,
        refusal: Refusal,
        planner: &mut CompactionPlanner,
        session: &mut Session,
    ) -> WriteStep {
        self.withdraw_commit();
        // Any other error guarantees that the commit was not applied, and has returned nothing.
        let may_be_applied = matches!(
            refusal,
            Refusal::Final(Status::TimedOut | Status::Unavailable | Status::Disconnected)
        );
        self.returned |=
            may_be_applied && self.parts.front().is_some_and(|it| it.returns_delegation);
        if let Some(status) = self.failed {
            return WriteStep::Fail(status);
        }

        match self.stall.on_refused(io, self.ino, self.purpose.into(), refusal) {
            Decision::Retry(remedy) => self.apply(io.now, remedy, planner, session),
            Decision::Wait => {
                self.retry = Retry::Commit;
                WriteStep::Retry
            }
            Decision::Fail(status) => {
                if let WritePurpose::Compaction { slot, .. } = self.purpose
                    && status == Status::Conflict
                {
                    planner.on_conflict(io.now, self.ino, slot);
                }
                WriteStep::Fail(status)
            }
        }
    }

    fn apply(
        &mut self,
        now: Time,
        remedy: Remedy,
        planner: &mut CompactionPlanner,
        session: &mut Session,
    ) -> WriteStep {
        let part = self.parts.front_mut().expect("without a commit, every refusal is final");
        match remedy {
            Remedy::Compact => {
                self.retry = Retry::Commit;
                // The leader does not say which slot has too many extents, so compact each in turn.
                // A slot that does not need it costs one query.
                self.slots_to_compact = part.changed_slots();
                WriteStep::Compact(self.slots_to_compact.pop())
            }
            Remedy::UseChunks => {
                planner.pause_inlining(now);
                WriteStep::Store(inline_to_chunks(part, session))
            }
            Remedy::UseGrant => {
                self.retry = Retry::MissingReplicas;
                WriteStep::Store(self.retry(session))
            }
            Remedy::AddReplicas => {
                self.retry = Retry::MissingReplicas;
                WriteStep::AwaitMap
            }
            Remedy::UploadAgain => {
                self.retry = Retry::NewUploads;
                WriteStep::Retry
            }
            // A commit that was refused before is queued until its journal entry is applied.
            Remedy::AwaitJournal => WriteStep::Store(Vec::new()),
        }
    }

    /// Handles the result of the compaction that a refused commit was waiting for. The commit fails
    /// too if the compaction ran out of space or could not reduce the extent count enough.
    pub(crate) fn on_compacted(&mut self, result: Result<(), Status>) -> WriteStep {
        self.no_space_to_compact = matches!(result, Err(Status::NoSpace | Status::FreeingSpace));
        // The commit may be in flight again, because any finished upload of this write resends it.
        // In that case, do not fail the write or compact further before the reply arrives.
        let committing = self.is_committing();
        match result {
            Err(status @ (Status::NoSpace | Status::Damaged)) if !committing => {
                WriteStep::Fail(status)
            }
            Ok(()) if !committing && !self.slots_to_compact.is_empty() => {
                WriteStep::Compact(self.slots_to_compact.pop())
            }
            _ => WriteStep::Retry,
        }
    }

    /// Prepares another attempt. Returns the chunks that have to be stored before it.
    pub(crate) fn retry(&mut self, session: &mut Session) -> Vec<NewChunk> {
        let from_scratch = self.stall.refusals > 2 || self.retry == Retry::NewUploads;
        let Some(part) = self.parts.front_mut().filter(|_| self.retry != Retry::Commit) else {
            return Vec::new();
        };
        let mut chunks = Vec::new();
        for chunk in &mut part.chunks {
            // `claim` is the result of the upload. Without it, the chunk is still uploading and
            // must keep its upload ID.
            let Some(claim) = chunk.claim.take() else { continue };
            if self.retry == Retry::NewUploads {
                let new = session.open_upload();
                session.close_upload(std::mem::replace(&mut chunk.upload_id, new));
            }
            // Early retries reuse the acknowledgments. A node may be wrong about what it holds, so
            // later ones upload all replicas again.
            let receipts = if from_scratch { Vec::new() } else { claim.receipts };
            let new = NewChunk::new(chunk.hash, chunk.bytes.clone(), chunk.upload_id);
            let is_granted = chunk.needs_grant && self.retry == Retry::MissingReplicas;
            chunks.push(NewChunk { receipts, is_granted, ..new });
        }
        chunks
    }

    /// The upload IDs of the remaining commits. The caller closes them when the write finishes.
    pub(crate) fn uploads(&self) -> impl Iterator<Item = UploadId> {
        self.parts.iter().flat_map(|part| &part.chunks).map(|chunk| chunk.upload_id)
    }
}

/// Turns an `Op::Write` into an `Op::WriteIf`, if that makes a difference.
pub(crate) fn with_condition(op: Op, condition: WriteCondition, can_rewrite: bool) -> Op {
    match op {
        Op::Write { ino, patches, chunks, kill_privileges }
            if can_rewrite || condition != WriteCondition::None =>
        {
            let write = WriteIf { ino, condition, patches, chunks, kill_privileges, can_rewrite };
            Op::WriteIf(write)
        }
        op => op,
    }
}

/// Converts inline data to chunks, and returns the chunks to upload.
fn inline_to_chunks(part: &mut WritePart, session: &mut Session) -> Vec<NewChunk> {
    let mut chunks = Vec::new();
    for index in 0..part.patches.len() {
        let Source::Inline(bytes) = &part.patches[index].source else { continue };
        let bytes = bytes.clone();
        let count = part.chunks.len();
        let hash: ChunkHash = part.add_chunk(bytes.clone(), session);
        part.patches[index].source = Source::Chunk { hash, offset: 0 };
        if let Some(new) = part.chunks.get(count) {
            chunks.push(NewChunk::new(hash, bytes, new.upload_id));
        }
    }
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::write::patches::plan;
    use crate::config::Config;
    use crate::tests::blank_for_test;
    use dfs_proto::types::{NodeId, SessionId};
    use dfs_proto::wire::namespace::ChunkClaim;

    const NOW: Time = Time(1 << 40);
    const FILE: InodeId = InodeId(4);

    fn write(length: usize, session: &mut Session) -> (Write, Vec<NewChunk>) {
        let bytes = Bytes::from(vec![1; length]);
        let pieces = plan(WriteAt::Offset(0), &bytes, limits::INLINE_WRITE_BYTES_MAX);
        let purpose = WritePurpose::WriteThrough { kill_privileges: false };
        let mut write = Write::new(FILE, purpose);
        let chunks = write.add(pieces, session);
        (write, chunks)
    }

    fn refuse(
        write: &mut Write,
        status: Status,
        planner: &mut CompactionPlanner,
        session: &mut Session,
    ) -> WriteStep {
        let refusal = write.classify(status, Space::default());
        let io = Io::new(Config::new(Vec::new(), SessionId(1)), NOW, 1);
        write.on_refused(&io, refusal, planner, session)
    }

    fn stored(chunk: &NewChunk) -> Uploaded {
        let hash = chunk.hash;
        let length = chunk.bytes.len() as u32;
        let upload_id = chunk.upload_id;
        let receipts = vec![NodeId(1), NodeId(2)];
        let claim = ChunkClaim { hash, length, upload_id, receipts };
        Uploaded { call: CallId(1), hash, result: Ok(claim), incomplete: None }
    }

    #[test]
    fn commit_waits_for_uploads_and_is_sent_once() {
        let mut session = Session::new(SessionId(1));
        let (mut write, chunks) = write(100_000, &mut session);
        assert!(chunks.len() == 1 && write.next_commit(false).is_none());
        write.on_uploaded(stored(&chunks[0]));
        assert!(matches!(write.next_commit(false), Some(Op::Write { chunks, .. })
            if chunks.len() == 1));
        assert!(write.next_commit(false).is_none(), "the commit was sent already");
        let replied = OpReply::Written { offset: 0, attributes: blank_for_test(FILE) };
        let committed = write.on_committed(replied, &mut session).unwrap();
        assert!(committed.end == 100_000 && committed.reply.is_some());
        assert_eq!(session.oldest_open_upload(), 2, "the commit must close upload 1");
    }

    #[test]
    fn refused_commit_adds_replicas_or_restarts_uploads() {
        let mut session = Session::new(SessionId(1));
        let mut planner = CompactionPlanner::default();
        let (mut write, chunks) = write(100_000, &mut session);
        for (status, receipts, same) in
            [(Status::MissingReceipts, 2, true), (Status::Conflict, 0, false)]
        {
            let sent = chunks[0].upload_id;
            write.on_uploaded(stored(&chunks[0]));
            write.next_commit(false).unwrap();
            let step = refuse(&mut write, status, &mut planner, &mut session);
            assert!(matches!(step, WriteStep::AwaitMap | WriteStep::Retry), "{step:?}");
            let again = write.retry(&mut session);
            assert_eq!((again.len(), again[0].receipts.len()), (1, receipts));
            assert_eq!(again[0].upload_id == sent, same);
        }
    }

    #[test]
    fn chunk_in_flight_keeps_upload_id() {
        let mut session = Session::new(SessionId(1));
        let mut planner = CompactionPlanner::default();
        let (mut write, chunks) = write(100_000, &mut session);
        write.on_uploaded(stored(&chunks[0]));
        write.next_commit(false).unwrap();
        refuse(&mut write, Status::Conflict, &mut planner, &mut session);
        // Resend the commit during the retry delay, as happens when another upload finishes.
        write.next_commit(false).unwrap();
        let again = write.retry(&mut session);
        refuse(&mut write, Status::Conflict, &mut planner, &mut session);
        assert!(write.retry(&mut session).is_empty());
        write.on_uploaded(stored(&again[0]));
        assert!(write.next_commit(false).is_some());
    }

    #[test]
    fn busy_commit_compacts_all_its_slots() {
        let mut session = Session::new(SessionId(1));
        let mut planner = CompactionPlanner::default();
        let at = WriteAt::Offset(limits::SLOT_BYTES - 5);
        let bytes = Bytes::from(vec![1; 10]);
        let pieces = plan(at, &bytes, limits::INLINE_WRITE_BYTES_MAX);
        let purpose = WritePurpose::WriteThrough { kill_privileges: false };
        let mut write = Write::new(FILE, purpose);
        write.add(pieces, &mut session);
        write.next_commit(false).unwrap();
        let step = refuse(&mut write, Status::Busy, &mut planner, &mut session);
        assert!(matches!(step, WriteStep::Compact(Some(1))));
        assert!(matches!(write.on_compacted(Ok(())), WriteStep::Compact(Some(0))));
        assert!(matches!(write.on_compacted(Ok(())), WriteStep::Retry));
    }

    #[test]
    fn inline_data_becomes_chunk_when_inline_space_is_full() {
        let mut session = Session::new(SessionId(1));
        let mut planner = CompactionPlanner::default();
        let (mut write, chunks) = write(100, &mut session);
        assert!(chunks.is_empty() && write.next_commit(false).is_some());
        let step = refuse(&mut write, Status::NoSpace, &mut planner, &mut session);
        assert!(matches!(step, WriteStep::Store(chunks) if chunks.len() == 1));
        assert!(planner.inline_max(NOW) < limits::INLINE_WRITE_BYTES_MAX);
    }
}
