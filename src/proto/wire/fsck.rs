//! Requests and replies of `dfs fsck`.
//!
//! The check is an incremental scan. Each request carries its resume position, so nodes keep no
//! cursor. A node visits a bounded number of records in its currently applied state and returns
//! them as one slice. The client ([`crate::fsck`]) combines the slices and rechecks anything that
//! changed during the scan.

use serde::{Deserialize, Serialize};

use crate::types::{ChunkHash, InodeId, Name, NodeId, SessionId, UploadId};

/// An upload of a chunk. Also identifies the resulting replica on a node.
pub type Upload = (ChunkHash, UploadId);

/// A directory and a name in it.
type EntryKey = (InodeId, Name);

/// The position of a record in the namespace. Records are visited in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Position {
    Inode(InodeId),
    Entry(InodeId, #[serde(with = "serde_bytes")] Vec<u8>),
    Slot(InodeId, u64),
    Chunk(ChunkHash),
    Session(SessionId),
    /// A reply cache entry, by session and request number.
    Outcome(SessionId, u64),
    /// The inode's write delegation.
    Writer(InodeId),
    Locks(InodeId),
    Xattr(InodeId, #[serde(with = "serde_bytes")] Vec<u8>),
}

/// An fsck request. It goes either to the leader or to the storage node being checked; see
/// [`Check::is_for_leader`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Check {
    /// Checks the next slice of the namespace tables.
    Tables { after: Option<Position> },
    /// Returns each inode's stamp, a number that changes whenever the inode, its links or its
    /// content change.
    Stamps { inos: Vec<InodeId> },
    /// Returns the chunks whose references are known to be unchanged since log index `since`. The
    /// node tracks this starting with the first `Tables` request.
    Untouched { since: u64, hashes: Vec<ChunkHash> },
    /// Returns which of these chunks are under-replicated.
    Weak { hashes: Vec<ChunkHash> },
    /// Scans for files with data that has no live replica.
    Unreadable { after: Option<(InodeId, u64)> },
    /// Scans for entries that point to directories or to the `wanted` inodes, which must be sorted.
    Names { after: Option<(InodeId, Name)>, wanted: Vec<InodeId> },
    /// Returns which of these uploads the namespace records on `node`.
    Recorded { node: NodeId, items: Vec<Upload> },

    /// Scans for replicas that are recorded on the receiver but absent from its store. Fails with
    /// `Busy` until the node has applied the log up to `applied_min`.
    Missing { applied_min: u64, after: Option<ChunkHash> },
    /// Rechecks these replicas, reports those still missing to the leader as lost, and returns
    /// them.
    ReportMissing { items: Vec<Upload> },
    /// Scans for stored uploads that are unreferenced and can no longer be committed. `applied_min`
    /// is as in `Missing`.
    Unreferenced { applied_min: u64, after: Option<Upload> },
    /// Returns which of these uploads are still unreferenced.
    StillUnreferenced { items: Vec<Upload> },
    /// Makes the receiver ask the leader immediately which of its uploads are still needed, and
    /// delete the others.
    Audit,

    /// Lists the chunks recorded on a node, after the given hash. Data nodes send this to the
    /// leader, which returns them as [`Checked::Missing`].
    RecordedOn { node: NodeId, after: Option<ChunkHash> },
    /// Like `Names`, with the same arguments and reply, but includes the directory entries that
    /// forks and snapshots share. Such an entry points to the shared, immutable inode.
    VisibleNames { after: Option<EntryKey>, wanted: Vec<InodeId> },
}

/// The reply to the [`Check`] variant of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Checked {
    Tables(Box<TablesSlice>),
    /// `None` for an inode that does not exist.
    Stamps(Vec<Option<u64>>),
    Untouched(Vec<ChunkHash>),
    /// `weak` lists under-replicated chunks, and `unreadable` those with no live replica. Chunks
    /// that are no longer referenced are in neither list.
    Weak {
        weak: Vec<ChunkHash>,
        unreadable: Vec<ChunkHash>,
    },
    Unreadable {
        inos: Vec<InodeId>,
        next: Option<(InodeId, u64)>,
    },
    Names {
        names: Vec<FoundName>,
        next: Option<(InodeId, Name)>,
    },
    /// The reply to `Recorded`, `ReportMissing` and `StillUnreferenced`.
    Items(Vec<Upload>),
    /// `visited` is the number of recorded replicas that were checked.
    Missing {
        visited: u64,
        missing: Vec<Upload>,
        next: Option<ChunkHash>,
    },
    /// `pending`: how many of the `visited` uploads may still be committed.
    Unreferenced {
        visited: u64,
        pending: u64,
        unreferenced: Vec<Upload>,
        next: Option<Upload>,
    },
    Done,
}

/// The result of checking one slice: invariant violations, and counts that must balance over the
/// whole scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TablesSlice {
    /// Index of the last applied log entry. If it is equal in two slices, nothing has changed
    /// between them.
    pub applied: u64,
    pub inodes: u64,
    /// Inodes with no links.
    pub orphans: u64,
    pub names: u64,
    pub chunks: u64,
    pub flaws: Vec<Flaw>,
    /// Per-inode counts. The values stored in the inode are subtracted and the references found in
    /// other records are added, so the sum over all slices must be 0.
    pub inode_counts: Vec<InodeCounts>,
    /// References to each chunk, counted in the same way.
    pub references: Vec<(ChunkHash, i64)>,
    /// Under-replicated chunks (`weak`), and chunks with no live replica (`unreadable`).
    pub weak: Vec<ChunkHash>,
    pub unreadable: Vec<ChunkHash>,
    /// Sums over the records in this slice.
    pub sums: Sums,
    /// The node's running totals, which `sums` must add up to over all slices.
    pub expected_sums: Sums,
    /// The position after which to continue; `None` at the end.
    pub next: Option<Position>,
}

/// Running totals over all namespace records. The node's `Usage` type documents the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sums {
    pub inodes: u64,
    pub referenced_bytes: u64,
    pub referenced_chunks: u64,
    pub charged_bytes: u64,
    pub namespace_bytes: u64,
    pub inline_bytes: u64,
    pub reserved_bytes: u64,
    /// Wrapping sum of the digests of the records.
    pub digest: u64,
}

/// The counts for one inode; see [`TablesSlice::inode_counts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeCounts {
    pub ino: InodeId,
    /// Directory entries that point to the inode.
    pub names: i64,
    /// Entries in the directory, and how many of them are subdirectories.
    pub entries: i64,
    pub subdirectories: i64,
    /// 512-byte blocks in the file's slots (its 1 MiB sections).
    pub blocks: i64,
    /// The inode's stamp, as in [`Check::Stamps`]. Set if the slice contains the inode's own
    /// record.
    pub stamp: Option<u64>,
    /// Usage charged to the directory's quota.
    pub quota_names: i64,
    pub quota_blocks: i64,
}

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundName {
    pub directory: InodeId,
    pub name: Name,
    pub ino: InodeId,
}

/// A record that violates an invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flaw {
    pub at: Position,
    pub rule: Rule,
}

/// Invariants of a record and the records that it refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    NameIsLegal,
    NameHasInode,
    NameInDirectory,
    CookieWasAssigned,
    ParentIsKnown,
    NumberWasAssigned,
    LinksArePossible,
    OrphanIsListed,
    /// A file's list of pending truncations is in order.
    TruncationsAreOrdered,
    AttributesAreFlagged,
    SlotInFile,
    SlotIsWellFormed,
    SlotVersionWasAssigned,
    SlotSumsAreRight,
    ContentEndsInFile,
    ExtentHasChunk,
    ReferencesAreLeft,
    HoldersAreSorted,
    /// A cached reply is within its session's `SESSION_WINDOW` of request numbers.
    OutcomeInWindow,
    WriterIsSession,
    LocksHaveInode,
    XattrHasInode,
    XattrIsLegal,
    ParentsEndAtRoot,
}

impl Sums {
    /// Adds other sums to these.
    pub fn add(&mut self, other: &Sums) {
        let Sums {
            inodes,
            referenced_bytes,
            referenced_chunks,
            charged_bytes,
            namespace_bytes,
            inline_bytes,
            reserved_bytes,
            digest,
        } = *other;
        // Wrapping, because the numbers come over the network and may be wrong.
        for (sum, part) in [
            (&mut self.inodes, inodes),
            (&mut self.referenced_bytes, referenced_bytes),
            (&mut self.referenced_chunks, referenced_chunks),
            (&mut self.charged_bytes, charged_bytes),
            (&mut self.namespace_bytes, namespace_bytes),
            (&mut self.inline_bytes, inline_bytes),
            (&mut self.reserved_bytes, reserved_bytes),
            (&mut self.digest, digest),
        ] {
            *sum = sum.wrapping_add(part);
        }
    }
}

impl Check {
    /// Whether the request must be sent to the leader.
    pub fn is_for_leader(&self) -> bool {
        match self {
            Check::Tables { .. }
            | Check::Stamps { .. }
            | Check::Untouched { .. }
            | Check::Weak { .. }
            | Check::Unreadable { .. }
            | Check::Names { .. }
            | Check::VisibleNames { .. }
            | Check::Recorded { .. }
            | Check::RecordedOn { .. } => true,
            Check::Missing { .. }
            | Check::ReportMissing { .. }
            | Check::Unreferenced { .. }
            | Check::StillUnreferenced { .. }
            | Check::Audit => false,
        }
    }
}

impl Rule {
    /// The error message for a record that violates this invariant.
    pub fn violation_message(self) -> &'static str {
        match self {
            Rule::NameIsLegal => "invalid file name",
            Rule::NameHasInode => "points to a missing inode",
            Rule::NameInDirectory => "parent is not a directory",
            Rule::CookieWasAssigned => "cookie was never assigned by the directory",
            Rule::ParentIsKnown => "directory has a wrong or missing parent",
            Rule::NumberWasAssigned => "number was never allocated",
            Rule::LinksArePossible => "invalid link count for this file type",
            Rule::OrphanIsListed => "wrongly included in or missing from a reclamation list",
            Rule::TruncationsAreOrdered => "pending truncations are out of order",
            Rule::AttributesAreFlagged => "flags do not match the extended attributes",
            Rule::SlotInFile => "does not belong to a file",
            Rule::SlotIsWellFormed => "extents are overlapping, empty or out of bounds",
            Rule::SlotVersionWasAssigned => "version was never assigned by the file",
            Rule::SlotSumsAreRight => "totals do not match the extents",
            Rule::ContentEndsInFile => "has data beyond the end of the file",
            Rule::ExtentHasChunk => "refers to a chunk that is unknown or too short",
            Rule::ReferencesAreLeft => "reference count is zero",
            Rule::HoldersAreSorted => "holder list is unsorted or too long",
            Rule::OutcomeInWindow => "has no session or is outside the session's request window",
            Rule::WriterIsSession => "write delegation refers to a missing inode or session",
            Rule::LocksHaveInode => "lock table is malformed or belongs to a missing inode",
            Rule::XattrHasInode => "extended attribute belongs to a missing inode",
            Rule::XattrIsLegal => "invalid extended attribute",
            Rule::ParentsEndAtRoot => "unreachable because its ancestors form a cycle",
        }
    }
}
