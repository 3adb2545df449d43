//! The writer's side of a [stream](crate::calls::steps::streams), which numbers its pieces.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

/// Belongs to the writer, because a stream may continue in another session.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The number of pieces that are committed.
    pub(crate) committed: u64,
    pub(crate) failure: Option<Status>,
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
    pub(crate) index: u64,
}

impl Position {
    pub(crate) fn follows(&self, other: &Position) -> bool {
        self.progress.ptr_eq(&other.progress) && self.index == other.index + 1
    }

    pub(crate) fn is_canceled(&self) -> bool {
        self.progress.strong_count() == 0
    }

    pub(crate) fn with_progress<T>(&self, work: impl FnOnce(&mut Progress) -> T) -> Option<T> {
        Some(work(&mut self.progress.upgrade()?.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}
