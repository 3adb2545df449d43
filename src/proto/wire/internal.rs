//! Parts of messages that only the dfs crates handle. They are not offered to users, and their Rust
//! names may change in any release.

pub mod access_times;
pub mod breakdown;
pub mod journal;
pub mod library;
pub mod mount_risks;
pub mod open_paths;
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

use crate::level::Level;
use crate::types::{
    Address, ByteRange, ChunkHash, ClusterId, Cookie, Delegation, Epoch, InodeId, NodeId, UploadId,
};

/// The part of a read delegation that covers an open file's data, but not its attributes. A recall
/// whose `keep` has this bit offers it. The session accepts by sending `Query::Open` before its
/// acknowledgment, and the reply grants it.
pub const DATA_DELEGATION: Delegation = Delegation::DATA;
/// First protocol level with [`DATA_DELEGATION`].
pub const DATA_DELEGATION_SINCE: Level = Level::new(26);

/// As the `required_owner` of a snapshot, stands for a root user who is subject to quotas, as in a
/// container. It is no valid user ID. Earlier levels therefore refuse it with `NotPermitted`.
pub const CONFINED_ROOT: u32 = u32::MAX;
pub const CONFINED_ROOT_SINCE: Level = Level::new(28);

/// First protocol level with [`AddressClaim`].
pub const CLAIMS_SINCE: Level = Level::new(25);
/// First protocol level with [`LOCK_DELEGATION_KEY`].
pub const LOCK_DELEGATIONS_SINCE: Level = Level::new(26);
/// The owner key of a *lock delegation*: a shared lock on a whole file, under which the session
/// grants shared locks of that kind locally. `Notice::LockFree` with this key recalls it. The value
/// is arbitrary, but unlike any that an application would choose.
pub const LOCK_DELEGATION_KEY: u64 = 0xd1f5_9c3a_7e41_b86d;
/// Under a lock delegation, a session grants locks only while it has at most this many on the file.
/// The log accepts that many from it even if the file's table is full.
pub const DELEGATED_LOCKS_MAX: usize = 64;
/// First protocol level with `Request::ClaimFormer`.
pub const FORMER_CLAIMS_SINCE: Level = Level::new(26);
/// First protocol level with `Query::LookupFile` and `Query::Files`.
pub const FILE_QUERIES_SINCE: Level = Level::new(25);
/// First protocol level with [`MemoryPressure`].
pub const PRESSURE_SINCE: Level = Level::new(26);
/// First protocol level with `Op::CompactFiles`.
pub const COMPACT_FILES_SINCE: Level = Level::new(26);
/// First protocol level with `Request::Inspect`.
pub const INSPECTIONS_SINCE: Level = Level::new(27);

/// First protocol level with `Request::RecallProgress` and [`PROGRESS_NOTICE`].
pub const RECALL_PROGRESS_SINCE: Level = Level::new(28);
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
/// First protocol level with `Query::XattrSets`.
pub const XATTR_SETS_SINCE: Level = Level::new(28);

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
    /// False if the member runs an older release, or cannot tell whether `contents` is complete.
    pub can_yield: bool,
    /// Set only at level 25, if the address is merely that of a retired member. Such a claim is
    /// ignored.
    pub is_retired: bool,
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
