//! Parts of messages that only the dfs crates handle. They are not offered to users, and their Rust
//! names may change in any release.

pub mod access_times;
pub mod breakdown;
pub mod journal;
pub mod library;
pub mod mount_risks;
pub mod own_entries;
pub mod owner_access;
pub mod patience;
pub mod pipelining;
pub mod relinks;
pub mod saves;
pub mod search;
pub mod sessions;
pub mod store_claims;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{
    Address, ByteRange, ChunkHash, ClusterId, Cookie, Delegation, Epoch, InodeId, NodeId, UploadId,
};

/// The part of a read delegation that covers an open file's data, but not its attributes. A recall
/// whose `keep` has this bit offers it. The session accepts by sending `Query::Open` before its
/// acknowledgment, and the reply grants it.
pub const DATA_DELEGATION: Delegation = Delegation::DATA;

/// As the `required_owner` of a snapshot, stands for a root user who is subject to quotas, as in a
/// container. It is no valid user ID.
pub const CONFINED_ROOT: u32 = u32::MAX;

/// A `Notice::Recall` with this number recalls nothing. It tells a client that a recall for which
/// its requests wait is making progress. `Notice` was released without room for more variants.
pub const PROGRESS_NOTICE: u64 = 0;

/// Which of a responsive session's buffered changes a `Request::Inspect` must show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// All of them.
    Current,
    /// Those that it made before it last released a lock, or a name that may serve as one.
    Released,
    /// For a lookup: all of them. It also waits for a silent session that holds the directory, so
    /// only the attributes can be outdated.
    Entry,
}

/// Clients cache ACLs of up to this size, which is 63 entries.
pub const CACHED_ACL_BYTES_MAX: usize = 512;

/// All extended attributes that an inode has at this version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrSet {
    pub ino: InodeId,
    pub version: u64,
    /// Names and values.
    pub values: Vec<(Bytes, Bytes)>,
}

/// A member's description of its cluster, for a node that the cluster expects to be a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressClaim {
    pub cluster: ClusterId,
    /// The member's own address.
    pub join_at: Address,
    pub epoch: Epoch,
    pub contents: ClusterContents,
    /// Whether the cluster has formed and has a leader.
    pub is_serving: bool,
    /// False if the member cannot tell whether `contents` is complete.
    pub can_yield: bool,
    /// Always false. It remains in the encoding.
    pub unused: bool,
}

/// What would be lost with a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClusterContents {
    Nothing,
    Sessions,
    Files,
}

/// How far the metadata has pushed a node over its memory budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemoryPressure {
    #[default]
    None,
    /// The node moves chunks to other nodes.
    Shedding,
    /// It has fallen behind with that, so operations that add metadata wait.
    Critical,
    /// It has no chunk that fits elsewhere, so those operations fail.
    Stuck,
}

/// What a session lost to other sessions while it was unresponsive. Until the client resumes or
/// ends the session, it can only flush changes under its remaining write delegations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The log index of the latest revocation.
    pub index: u64,
    /// The inodes on which the session lost its write delegation and its locks, or only its lock
    /// delegations.
    pub revoked: Vec<InodeId>,
    /// Whether the log had any such locks.
    pub has_lost_locks: bool,
}

/// Like the fields of `Request::Put`. The payload decodes to `length` bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressedUpload {
    pub epoch: Epoch,
    pub hash: ChunkHash,
    pub upload_id: UploadId,
    pub length: u32,
}

/// Like the fields of `Response::Bytes`. The payload decodes to the bytes of `range`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressedPart {
    pub range: ByteRange,
    pub total: u32,
    pub proof: Vec<[u8; 32]>,
}

/// A `HeldReplica` that takes `size` bytes, which is `length` unless it is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizedReplica {
    pub hash: ChunkHash,
    pub upload_id: UploadId,
    pub length: u32,
    pub size: u32,
}

/// The files among some consecutive entries of a directory; see [`super::file_page`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePage {
    /// The cookie of the last entry.
    pub last: Cookie,
    /// Whether that is the directory's last entry.
    pub end: bool,
    /// The number of entries, including those without a row.
    pub entries: u32,
    pub(super) base: [u64; 18],
    /// The replica holders, to which rows refer by index.
    pub(super) nodes: Vec<NodeId>,
    pub(super) rows: Bytes,
    /// Each distinct access ACL, with the ascending offsets of the rows that have it.
    pub(super) acls: Vec<(Bytes, Vec<u16>)>,
}

/// The access ACL of the row at this offset, if the page has it.
pub fn acl_of_row(page: &FilePage, offset: u16) -> Option<&Bytes> {
    let mut acls = page.acls.iter();
    acls.find(|(_, rows)| rows.binary_search(&offset).is_ok()).map(|(acl, _)| acl)
}
