//! The unfinished pieces of each [stream](crate::calls::steps::streams), in order.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::ids::CallId;

/// Belongs to the writer, because a stream may continue in another session.
#[derive(Debug, Default)]
struct Progress {
    /// The number of pieces that are committed.
    committed: u64,
    failure: Option<Status>,
}

/// Numbers the pieces of a file that is written sequentially. Dropping it cancels those whose
/// commit has not been sent.
#[derive(Debug, Default)]
pub struct WriteStream {
    progress: Arc<Mutex<Progress>>,
    pieces: u64,
}

impl WriteStream {
    /// Returns the next write, of at most one slot. It takes effect only after all earlier ones.
    pub fn piece(&mut self, ino: InodeId, offset: u64, bytes: Bytes) -> StreamPiece {
        let position = Position { progress: Arc::downgrade(&self.progress), index: self.pieces };
        self.pieces += 1;
        StreamPiece { position, ino, offset, bytes }
    }

    /// Whether a piece has failed since the last call.
    pub(crate) fn take_failure(&self) -> bool {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner).failure.take().is_some()
    }
}

/// See [`WriteStream::piece`].
#[derive(Clone, Debug)]
pub struct StreamPiece {
    pub(crate) position: Position,
    pub(crate) ino: InodeId,
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

#[derive(Clone, Debug)]
pub(crate) struct Position {
    progress: Weak<Mutex<Progress>>,
    index: u64,
}

impl Position {
    fn follows(&self, other: &Position) -> bool {
        self.progress.ptr_eq(&other.progress) && self.index == other.index + 1
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.progress.strong_count() == 0
    }

    fn with_progress<T>(&self, work: impl FnOnce(&mut Progress) -> T) -> Option<T> {
        Some(work(&mut self.progress.upgrade()?.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The upload has not begun.
    Waiting,
    /// Uploading, committing, or about to retry.
    Running,
    /// The commit has been ready since this time.
    Ready(Time),
}

pub(crate) struct Queued {
    pub(crate) call: CallId,
    pub(crate) position: Position,
    pub(crate) bytes: usize,
    pub(crate) stage: Stage,
}

#[derive(Default)]
pub(crate) struct Streams {
    /// None is empty, and everything before its first piece is committed.
    pub(crate) queues: Vec<VecDeque<Queued>>,
    /// The calls that must fail because an earlier piece has.
    pub(crate) failing: Vec<(CallId, Status)>,
}

impl Streams {
    /// Fails unless the previous piece is committed or queued.
    pub(crate) fn add(&mut self, piece: Queued) -> Result<(), Status> {
        let position = &piece.position;
        let precedes = |last: &Queued| position.follows(&last.position);
        if let Some(queue) = self.queues.iter_mut().find(|it| it.back().is_some_and(precedes)) {
            queue.push_back(piece);
            return Ok(());
        }
        // If nothing has failed, the previous piece went to an earlier session.
        let admit = |progress: &mut Progress| match progress.committed == position.index {
            true => Ok(()),
            false => Err(*progress.failure.get_or_insert(Status::SessionGone)),
        };
        position.with_progress(admit).ok_or(Status::Interrupted)??;
        self.queues.push([piece].into());
        Ok(())
    }

    /// The call's queue, and its place there.
    fn find(&self, call: CallId) -> Option<(usize, usize)> {
        let mut queues = self.queues.iter().enumerate();
        queues.find_map(|(index, it)| Some((index, it.iter().position(|it| it.call == call)?)))
    }

    pub(crate) fn get_mut(&mut self, call: CallId) -> Option<&mut Queued> {
        self.find(call).map(|(queue, place)| &mut self.queues[queue][place])
    }

    /// Whether the call is a piece whose predecessor is not committed yet.
    pub(crate) fn is_behind(&self, call: CallId) -> bool {
        self.find(call).is_some_and(|(_, place)| place > 0)
    }

    /// Removes a piece. If it has failed, the later ones of its queue must fail too.
    pub(crate) fn on_finished(&mut self, call: CallId, outcome: Result<(), Status>) {
        let Some((index, place)) = self.find(call) else { return };
        let queue = &mut self.queues[index];
        let position = queue.remove(place).expect("it was just found").position;

        if let Err(status) = outcome {
            position.with_progress(|progress| progress.failure = Some(status));
            self.failing.extend(queue.drain(place..).map(|later| (later.call, status)));
        } else {
            assert_eq!(place, 0, "pieces are committed in order");
            position.with_progress(|progress| progress.committed += 1);
        }
        self.queues.retain(|queue| !queue.is_empty());
    }
}
