//! Range operations: fallocate, copy_file_range, SEEK_DATA and SEEK_HOLE. The leader does a bounded
//! amount of work per request, so the client repeats the request until the range is done.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, ByteRange, InodeId};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{AllocateMode, Op, OpReply, Query, QueryReply};

use super::compaction::planner::CompactionPlanner;
use super::refusals::{Decision, Purpose, Refusal, Stall};
use crate::interface::{Call, Reply};
use crate::io::Io;

/// A range operation in progress.
#[derive(Debug)]
pub(crate) struct RangeWork {
    call: Call,
    /// Bytes processed so far. The next request starts there.
    done: u64,
    /// Bytes that `copy_file_range` has stored inline, that is, in the metadata instead of in
    /// chunks.
    inline: u64,
    /// The target file's attributes from the last reply.
    attributes: Option<Attributes>,
    /// The refusals of the next request.
    pub(crate) stall: Stall,
    /// Whether the last compaction that this call waited for ran out of space.
    no_space_to_compact: bool,
}

/// The next step of a range operation.
#[derive(Debug)]
pub(crate) enum RangeStep {
    /// Send this operation.
    Change(Op),
    /// Send this query.
    Query(Query),
    /// Send the same request again after a pause.
    Retry,
    /// This slot (a 1 MiB section of the file) has too many extents and must be compacted first.
    Compact(InodeId, u64),
    Done(Result<Reply, Status>),
}

impl RangeWork {
    /// Fails with `FileTooLarge` if a range ends beyond the largest possible offset.
    pub(crate) fn new(call: Call) -> Result<Self, Status> {
        let is_valid = match call {
            Call::Allocate { range, .. } => range.offset.checked_add(range.length).is_some(),
            Call::Copy { from_offset, to_offset, length, .. } => {
                from_offset.max(to_offset).checked_add(length).is_some()
            }
            _ => true,
        };
        let work = RangeWork {
            call,
            done: 0,
            inline: 0,
            attributes: None,
            stall: Stall::default(),
            no_space_to_compact: false,
        };
        if is_valid { Ok(work) } else { Err(Status::FileTooLarge) }
    }

    /// Returns the request for the rest of the range.
    pub(crate) fn next(&self) -> RangeStep {
        let done = self.done;
        match self.call {
            Call::Allocate { ino, range, mode, kill_privileges } => {
                let range = ByteRange { offset: range.offset + done, length: range.length - done };
                RangeStep::Change(Op::Allocate { ino, range, mode, kill_privileges })
            }
            Call::Copy { from, from_offset, to, to_offset, length, kill_privileges } => {
                RangeStep::Change(Op::Copy {
                    from,
                    from_offset: from_offset + done,
                    to,
                    to_offset: to_offset + done,
                    length: length - done,
                    kill_privileges,
                })
            }
            Call::Seek { ino, offset, what } => {
                RangeStep::Query(Query::Seek { ino, offset: offset + done, what })
            }
            _ => RangeStep::Done(Err(Status::Internal)),
        }
    }

    /// The total number of bytes to process.
    fn length(&self) -> u64 {
        match &self.call {
            Call::Allocate { range, .. } => range.length,
            Call::Copy { length, .. } => *length,
            _ => 0,
        }
    }

    /// The file that the next request changes, and the offset at which it begins.
    fn changed(&self) -> Option<(InodeId, u64)> {
        match self.call {
            Call::Allocate { ino, range, .. } => Some((ino, range.offset + self.done)),
            Call::Copy { to, to_offset, .. } => Some((to, to_offset + self.done)),
            _ => None,
        }
    }

    pub(super) fn is_copy(&self) -> bool {
        matches!(self.call, Call::Copy { .. })
    }

    fn creates_holes(&self) -> bool {
        let Call::Allocate { mode, .. } = &self.call else { return false };
        matches!(mode, AllocateMode::Punch | AllocateMode::Zero { .. })
    }

    /// The result so far, or `None` before the first reply.
    fn reply(&self) -> Option<Reply> {
        let RangeWork { done, inline, .. } = *self;
        self.attributes
            .map(|attributes| Reply::Op(OpReply::AllocatedOrCopied { done, inline, attributes }))
    }

    /// Handles the leader's reply.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        response: Response,
        planner: &mut CompactionPlanner,
    ) -> RangeStep {
        match response {
            Response::OpReply {
                replied: OpReply::AllocatedOrCopied { done, inline, attributes },
                ..
            } if done <= self.length().saturating_sub(self.done) => {
                if let Some((ino, offset)) = self.changed() {
                    let range = ByteRange { offset, length: done };
                    if inline > limits::INLINE_KEPT_BYTES_MAX as u64 {
                        planner.note_copied(now, ino, range);
                    } else if self.creates_holes() {
                        planner.note_hole(now, ino, range);
                    }
                }
                self.done += done;
                self.inline += inline;
                self.attributes = Some(attributes);
                self.stall = Stall::default();
                match self.reply() {
                    // An allocation must make progress with each request. Only a copy may end
                    // early, at the end of its source.
                    _ if done == 0 && !self.is_copy() => RangeStep::Done(Err(Status::Malformed)),
                    Some(reply) if done == 0 || self.done == self.length() => {
                        RangeStep::Done(Ok(reply))
                    }
                    _ => self.next(),
                }
            }
            Response::QueryReply { answer: QueryReply::Sought { offset, found }, .. } => {
                match self.call {
                    Call::Seek { .. } if found => {
                        RangeStep::Done(Ok(Reply::Query(QueryReply::Sought { offset, found })))
                    }
                    Call::Seek { offset: from, .. } if offset > from + self.done => {
                        self.done = offset - from;
                        self.next()
                    }
                    _ => RangeStep::Done(Err(Status::Malformed)),
                }
            }
            _ => RangeStep::Done(Err(Status::Malformed)),
        }
    }

    /// Called when the request was refused.
    pub(crate) fn on_refused(
        &mut self,
        io: &Io,
        status: Status,
        planner: &mut CompactionPlanner,
    ) -> RangeStep {
        // Space may be short only because of what this client has overwritten.
        let frees_own = status == Status::NoSpace && planner.overwrites.reclaim();
        let refusal = match status {
            Status::Busy if self.no_space_to_compact => Refusal::NoSpaceToCompact,
            Status::Busy => Refusal::Busy,
            Status::FreeingSpace => Refusal::FreeingSpace,
            _ if frees_own => Refusal::FreeingSpace,
            _ => Refusal::Final(status),
        };

        let Some((ino, offset)) = self.changed() else { return RangeStep::Done(Err(status)) };
        match self.stall.on_refused(io, ino, Purpose::Application, refusal) {
            // Without uploads, a compaction is the only remedy.
            Decision::Retry(_) => RangeStep::Compact(ino, offset / limits::SLOT_BYTES),
            Decision::Wait => RangeStep::Retry,
            Decision::Fail(status) => RangeStep::Done(self.give_up(status)),
        }
    }

    /// Handles the result of the compaction that a refused request was waiting for.
    pub(crate) fn on_compacted(&mut self, result: Result<(), Status>) -> RangeStep {
        self.no_space_to_compact = result == Err(Status::FreeingSpace);
        match result {
            Err(status @ (Status::NoSpace | Status::Damaged)) => {
                RangeStep::Done(self.give_up(status))
            }
            _ => RangeStep::Retry,
        }
    }

    /// The result of a call that cannot be completed. A copy that made progress returns a short
    /// count, and the application gets the error when it continues.
    pub(crate) fn give_up(&self, status: Status) -> Result<Reply, Status> {
        self.reply().filter(|_| self.is_copy() && self.done > 0).ok_or(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::blank_for_test;
    use dfs_proto::types::{Epoch, Term};
    use dfs_proto::wire::namespace::SeekTarget;

    #[test]
    fn seek_rejects_mismatched_reply() {
        let ino = InodeId(4);
        let term = Term(1);
        let epoch = Epoch(1);
        let now = Time(1);
        let mut planner = CompactionPlanner::default();
        let mut work =
            RangeWork::new(Call::Seek { ino, offset: 0, what: SeekTarget::Data }).unwrap();
        let answer = QueryReply::Sought { offset: 4096, found: false };
        let response = Response::QueryReply { answer, grants: Vec::new(), term, epoch };
        assert!(matches!(work.on_reply(now, response, &mut planner), RangeStep::Query(_)));
        let attributes = blank_for_test(ino);
        let replied = OpReply::AllocatedOrCopied { done: 1, inline: 0, attributes };
        let directories = Vec::new();
        let grants = Vec::new();
        let response = Response::OpReply { replied, directories, grants, term, epoch };
        let step = work.on_reply(now, response, &mut planner);
        assert!(matches!(step, RangeStep::Done(Err(Status::Malformed))));
    }
}
