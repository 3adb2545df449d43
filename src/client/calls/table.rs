//! The state of every call in progress. Besides application calls, the table holds internal ones
//! such as writeback commits and compactions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, UploadId};
use dfs_proto::wire::message::{Response, StatusReport};
use dfs_proto::wire::namespace::{ChunkClaim, Op, OpReply, QueryReply};

use super::range::RangeWork;
use super::read::extents::ExtentMap;
use super::read::machine::Read;
use super::refusals::Stall;
use super::write::held_queue::Group;
use super::write::machine::{Write, WritePurpose};
use crate::ids::{CallId, Token};
use crate::interface::{Call, Reply};

/// An application call that has not started yet.
pub(crate) struct Submitted {
    pub(crate) id: CallId,
    pub(crate) token: Token,
    pub(crate) call: Call,
}

/// The kind of a call, with its progress.
pub(crate) enum Work {
    /// A single request and its reply.
    Request,
    /// Requests a status report. `first` holds a non-leader's report while the leader is queried.
    Status {
        first: Option<Box<StatusReport>>,
    },
    Read(Box<Read>),
    /// Finds the nodes that store a range.
    Locate(Box<ExtentMap>),
    Compaction(Box<Compaction>),
    /// Queries the layouts of these files, to compact them together.
    SmallFiles(Vec<InodeId>),
    Write(Box<Write>),
    /// Uploads the data of a file that is about to be renamed or linked.
    StageChunk(Box<StagedChunk>),
    /// Repeats the upload of a journal entry's chunk, whose holders have left.
    RestoreChunk(UploadId),
    /// Allocates, copies or searches a range of a file, with as many requests as necessary.
    Range(Box<RangeWork>),
    /// Takes or releases a lock. `Locks` tracks the request under this call's ID.
    Lock,
    /// Waits for earlier calls to finish and for dirty data to be committed.
    Flush(FlushScope),
    /// A call that is waiting to start.
    Deferred(Box<Call>, Resume),
    /// A rename that was [sent early](super::pipelined_renames).
    PipelinedRename(Box<Op>),
    EndSession,
}

/// What a flush waits for.
pub(crate) enum FlushScope {
    File,
    Session,
    /// The journal entry of the call itself.
    Entry(Box<LocalChange>),
}

/// A rename or link that has run locally.
pub(crate) struct LocalChange {
    pub(crate) op: Op,
    pub(crate) replied: OpReply,
    /// The inodes that it has changed.
    pub(crate) inos: Vec<InodeId>,
}

/// How a deferred call continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resume {
    /// As if the call had arrived now.
    Begin,
    /// As a write-through. All dirty data that must precede the write is committed.
    WriteThrough,
    /// As a write that was waiting for the file's attributes. If the attributes are still not
    /// cached and no other call is changing the file, the write bypasses the write buffer.
    /// A create that was waiting for the default ACL begins again.
    WithAttributes,
}

/// The read phase of a compaction, which stores a slot (a 1 MiB section of a file) with fewer
/// extents.
pub(crate) struct Compaction {
    pub(crate) slot: u64,
    /// The call that waits for the compaction.
    pub(crate) waiting_call: Option<CallId>,
    pub(crate) read: Read,
}

/// A chunk holding all data of a file that is about to be renamed or linked.
#[derive(Debug)]
pub(crate) struct StagedChunk {
    pub(super) ino: InodeId,
    /// Sequence number of the last buffered write that the chunk contains.
    pub(super) newest: Option<u64>,
    pub(super) upload_id: UploadId,
    pub(super) result: Result<ChunkClaim, Status>,
}

/// The scope of a call's changes. A flush waits for the calls in its scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Changed {
    Nothing,
    /// The data or attributes of this inode.
    Inode(InodeId),
    Names,
}

impl Changed {
    pub(crate) fn of(call: &Call) -> Changed {
        match call {
            Call::Op(op) => Changed::by_op(op),
            Call::Write { ino, .. } | Call::Allocate { ino, .. } | Call::Copy { to: ino, .. } => {
                Changed::Inode(*ino)
            }
            _ => Changed::Nothing,
        }
    }

    pub(crate) fn by_op(op: &Op) -> Changed {
        if let Op::ClaimStores(_) | Op::ReleaseStores(_) = op {
            return Changed::Nothing;
        }

        let footprint = op.footprint();
        let changes_entries = footprint.has_tree || footprint.names().next().is_some();
        footprint.changed.filter(|_| !changes_entries).map_or(Changed::Names, Changed::Inode)
    }
}

/// A call in progress.
pub(crate) struct Running {
    /// `None` for internal calls.
    pub(crate) token: Option<Token>,
    /// For reads, and for calls that wait for others. Changes to data have a [`Stall`] instead.
    pub(crate) deadline: Time,
    pub(crate) changed: Changed,
    pub(crate) work: Work,
}

/// All calls in progress.
#[derive(Default)]
pub(crate) struct CallTable {
    running: IdMap<CallId, Running>,
    /// For each blocked call, the calls that it is still waiting for.
    awaited: BTreeMap<CallId, BTreeSet<CallId>>,
    /// Number of calls that are [`Work::Lock`].
    lock_calls: usize,
    /// Total size of the write-throughs in progress.
    pub(crate) write_bytes: usize,
}

impl CallTable {
    pub(crate) fn insert(&mut self, id: CallId, running: Running) {
        self.lock_calls += usize::from(matches!(running.work, Work::Lock));
        self.running.insert(id, running);
    }

    pub(crate) fn remove(&mut self, id: CallId) -> Option<Running> {
        self.awaited.remove(&id);
        let running = self.running.remove(&id)?;
        self.lock_calls -= usize::from(matches!(running.work, Work::Lock));
        Some(running)
    }

    /// Removes and returns a call that has not begun yet. Any other call stays in the table.
    pub(crate) fn take_deferred(&mut self, id: CallId) -> Option<(Submitted, Resume)> {
        let Work::Deferred(..) = self.running.get(&id)?.work else { return None };
        match self.running.remove(&id)? {
            Running { token: Some(token), work: Work::Deferred(call, then), .. } => {
                Some((Submitted { id, token, call: *call }, then))
            }
            _ => None,
        }
    }

    /// Extends all deadlines by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.running.values_mut().for_each(|running| running.deadline = running.deadline + pause);
    }

    pub(super) fn extend_deadlines(&mut self, deadline: Time) {
        self.running.values_mut().for_each(|it| it.deadline = it.deadline.max(deadline));
    }

    pub(crate) fn get_mut(&mut self, id: CallId) -> Option<&mut Running> {
        self.running.get_mut(&id)
    }

    pub(crate) fn contains(&self, id: CallId) -> bool {
        self.running.contains_key(&id)
    }

    /// Number of calls in progress.
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// Number of calls that take or release a lock.
    pub(crate) fn lock_calls(&self) -> usize {
        self.lock_calls
    }

    pub(crate) fn ids(&self) -> Vec<CallId> {
        self.running.keys().copied().collect()
    }

    /// The application calls in progress, in any order.
    pub(crate) fn application_calls(&self) -> impl Iterator<Item = Token> {
        self.running.values().filter_map(|running| running.token)
    }

    pub(super) fn select(&self, matches: impl Fn(Token) -> bool) -> BTreeSet<CallId> {
        let calls = self.running.select(|_, running| running.token.is_some_and(&matches));
        calls.map(|(id, _)| *id).collect()
    }

    /// The oldest application call with this token.
    pub(crate) fn find(&self, token: Token) -> Option<CallId> {
        self.running.select(|_, running| running.token == Some(token)).next().map(|(id, _)| *id)
    }

    /// The calls that a flush starting now must wait for. A flush of one file ignores changes
    /// elsewhere, which may be blocked for seconds, for example by a dead machine.
    pub(crate) fn changes(&self, file: Option<InodeId>) -> BTreeSet<CallId> {
        let counts = |running: &Running| match file {
            Some(ino) => running.changed == Changed::Inode(ino),
            None => running.changed != Changed::Nothing,
        };
        self.running.select(|_, running| counts(running)).map(|(id, _)| *id).collect()
    }

    pub(crate) fn write(&self, id: CallId) -> Option<&Write> {
        match &self.running.get(&id)?.work {
            Work::Write(write) => Some(write),
            _ => None,
        }
    }

    /// Whether a member of the group is still hashing or uploading.
    pub(super) fn is_uploading(&self, group: Group) -> bool {
        self.running.values().any(|running| {
            matches!(&running.work, Work::Write(write)
                if write.group == Some(group) && !write.is_ready())
        })
    }

    pub(crate) fn write_mut(&mut self, id: CallId) -> Option<&mut Write> {
        match &mut self.running.get_mut(&id)?.work {
            Work::Write(write) => Some(write),
            _ => None,
        }
    }

    /// The refusals of a write or range operation.
    pub(crate) fn stall_mut(&mut self, id: CallId) -> Option<&mut Stall> {
        match &mut self.running.get_mut(&id)?.work {
            Work::Write(write) => Some(&mut write.stall),
            Work::Range(work) => Some(&mut work.stall),
            _ => None,
        }
    }

    /// The call that is committing the file's buffered writes.
    pub(crate) fn writeback_of(&self, ino: InodeId) -> Option<CallId> {
        let is_writeback = |running: &Running| {
            matches!(&running.work, Work::Write(write)
                if write.ino == ino && matches!(write.purpose, WritePurpose::Writeback(_)))
        };
        self.running.select(|_, running| is_writeback(running)).next().map(|(id, _)| *id)
    }

    /// The read state of a read or compaction.
    pub(crate) fn read_mut(&mut self, id: CallId) -> Option<&mut Read> {
        match &mut self.running.get_mut(&id)?.work {
            Work::Read(read) => Some(read),
            Work::Compaction(compaction) => Some(&mut compaction.read),
            _ => None,
        }
    }

    /// The calls changing this inode that a write can wait for without deadlock. Directory changes
    /// and `copy_file_range` are excluded: they may be queued at the leader behind another session,
    /// which in turn waits for this session to give up the file.
    pub(crate) fn calls_changing(&self, ino: InodeId) -> BTreeSet<CallId> {
        let is_changing = |running: &Running| match &running.work {
            Work::Request => running.changed == Changed::Inode(ino),
            Work::Range(work) => running.changed == Changed::Inode(ino) && !work.is_copy(),
            Work::Write(write) => write.ino == ino && write.is_committing(),
            _ => false,
        };
        self.running.select(|_, running| is_changing(running)).map(|(id, _)| *id).collect()
    }

    /// Whether a call that changes this inode has begun, and not finished.
    pub(super) fn is_changing(&self, ino: InodeId) -> bool {
        self.running.values().any(|running| {
            running.changed == Changed::Inode(ino)
                && !matches!(
                    running.work,
                    Work::Deferred(_, Resume::Begin | Resume::WithAttributes)
                )
        })
    }

    /// Blocks a call until all of `calls` have finished.
    pub(crate) fn await_calls(&mut self, id: CallId, calls: BTreeSet<CallId>) {
        if !calls.is_empty() {
            self.awaited.insert(id, calls);
        }
    }

    /// Unblocks and returns the flushes that wait for no other calls than these.
    pub(super) fn release_flushes(&mut self, calls: &BTreeSet<CallId>) -> Vec<CallId> {
        let is_flush =
            |id| self.running.get(id).is_some_and(|it| matches!(it.work, Work::Flush(_)));
        let flushes =
            self.awaited.iter().filter(|(id, rest)| is_flush(*id) && rest.is_subset(calls));
        let released = Vec::from_iter(flushes.map(|(id, _)| *id));

        released.iter().for_each(|id| _ = self.awaited.remove(id));
        released
    }

    /// Called when the session ends, which ends all calls.
    pub(crate) fn clear_waits(&mut self) {
        self.awaited.clear();
    }

    pub(crate) fn awaits_calls(&self, id: CallId) -> bool {
        self.awaited.contains_key(&id)
    }

    /// Handles a finished call. Returns the calls that it unblocks.
    pub(crate) fn on_finished(&mut self, id: CallId) -> Vec<CallId> {
        let mut ready = Vec::new();
        self.awaited.retain(|waiting, calls| {
            let is_over = calls.remove(&id) && calls.is_empty();
            ready.extend(is_over.then_some(*waiting));
            !is_over
        });
        ready
    }

    pub(crate) fn check_invariants(&self) {
        let counted = self.running.values().map(|running| match &running.work {
            Work::Write(write) => write.bytes_counted,
            _ => 0,
        });
        assert_eq!(counted.sum::<usize>(), self.write_bytes);
        let locks = self.running.values().filter(|running| matches!(running.work, Work::Lock));
        assert_eq!(locks.count(), self.lock_calls);
    }
}

/// Converts a response into the reply to the caller.
pub(crate) fn reply_of(response: Response) -> Result<Reply, Status> {
    Ok(match response {
        Response::Done => Reply::Done,
        Response::Map(Some(map)) => Reply::Map(map),
        Response::Status(report) => Reply::Status(report),
        Response::ClusterActivity(activity) => Reply::Activity(activity),
        Response::Sessions(sessions) => Reply::Sessions(sessions),
        Response::Fsck(checked) => Reply::Fsck(checked),
        Response::OpReply { replied, .. } => Reply::Op(replied),
        Response::QueryReply { answer: QueryReply::Absent, .. } => return Err(Status::NotFound),
        Response::QueryReply { answer, .. } => Reply::Query(answer),
        _ => return Err(Status::Malformed),
    })
}
