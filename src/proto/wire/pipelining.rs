//! Renames and removals of directories that are sent right behind the changes that they depend on.
//!
//! Waiting for the earlier reply would cost two round trips. The earlier request can be lost or
//! refused, however, so each node checks its outcome when it applies the later one.

use serde::{Deserialize, Serialize};

use crate::types::{InodeId, Name, RequestNumber};
use crate::wire::inode::RenameMode;

/// The session's earlier changes that must have been applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// A journal entry, or 0.
    pub journal_entry: u64,
    pub commit: Option<SentCommit>,
}

/// One file's part of an `Op::Commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentCommit {
    pub request: RequestNumber,
    pub index: u32,
}

/// An `Op::Rename` or `Op::Rmdir` with its dependency. It does not contain an `Op`, because a
/// peer could nest those until the decoder's stack overflows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pipelined {
    pub dependency: Dependency,
    pub(crate) parent: InodeId,
    pub(crate) name: Name,
    /// `None` for a removal.
    pub(crate) target: Option<(InodeId, Name, RenameMode)>,
}
