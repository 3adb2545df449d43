//! What [`crate::fs::Fs`] must know of a request when its reply is ready. Most need no state.

use dfs_proto::id_map::IdMap;
use dfs_proto::types::InodeId;

use super::requests::{Context, Request};

/// The state of in-flight requests, by token.
pub(crate) type TrackedRequests = IdMap<u64, TrackedRequest>;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct TrackedRequest {
    /// The requesting thread.
    pub thread: u32,
    /// The file being written. The kernel may truncate it if the write fails; see
    /// `failed_writes.rs`.
    pub written: Option<InodeId>,
    /// The file being locked, or the directory of a new name; see `grants.rs`.
    pub locked: Option<InodeId>,
    pub reread: Option<Box<Reread>>,
}

/// A read into pages that may be mapped; see `grants.rs`.
#[derive(Debug, PartialEq)]
pub(crate) struct Reread {
    pub ino: InodeId,
    pub context: Context,
    pub request: Request,
    /// What the pages held before.
    pub old: Vec<u8>,
}
