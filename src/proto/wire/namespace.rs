//! Metadata requests from clients to the leader, and their replies. An [`Op`] modifies the
//! namespace: it goes through the Raft log and is applied exactly once. A [`Query`] bypasses the
//! log.
//!
//! Several of them acquire, use or return delegations; see [`Delegation`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batch::{Batch, XattrChange};
use super::breakdown::Breakdown;
use super::inode::XattrSet;
use super::library::{Publish, StageFile};
use super::pipelining::Dependency;
use super::quota::{AdjustCredit, Quota, QuotaPolicy, QuotaUsage, SetQuota};
use super::snapshots::{Compared, Comparison};
use crate::posix::locks::{LockKind, LockMode, LockRange};
use crate::posix::xattr::{XattrCondition, XattrName};
use crate::status::Status;
use crate::types::{
    Attributes, ByteRange, ChunkHash, Cookie, Delegation, InodeId, Name, NodeId, Term, Timestamp,
    UploadId,
};
use crate::wire::mount_risks::MountAtRisk;
use crate::wire::own_entries::OwnEntries;
use crate::wire::owner_access::OwnerAccess;
use crate::wire::pipelining::Pipelined;
use crate::wire::store_claims::StoreClaim;

pub use super::inode::{ChunkClaim, NewKind, RenameMode, SetAttributes, SetTime};

/// A range of inode numbers, from `after` (exclusive) to `last` (inclusive).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeBlock {
    pub after: InodeId,
    pub last: InodeId,
}

impl InodeBlock {
    pub fn contains(&self, ino: InodeId) -> bool {
        self.after < ino && ino <= self.last
    }
}

/// The position of a patch in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteAt {
    Offset(u64),
    /// The end of the file at the time the write is applied (O_APPEND).
    End,
}

/// Where the data of a file range is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Zeros that use no space.
    Hole,
    /// Inline data, stored in the namespace.
    Inline(Bytes),
    /// Part of a chunk, starting at `offset` within it.
    Chunk { hash: ChunkHash, offset: u32 },
}

/// New data for one byte range of a file. A patch may span several slots (1 MiB sections of the
/// file), and is split when it is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patch {
    pub at: WriteAt,
    /// Length of the range. For `Inline`, it must equal the length of the data.
    pub length: u64,
    pub source: Source,
}

/// An operation that modifies the namespace.
///
/// In operations on file data, `kill_privileges` also clears setuid and setgid, as in
/// [`SetAttributes`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Creates an inode and its directory entry.
    ///
    /// - `exclusive`: fail if the name exists. Otherwise, creating a `File` returns the existing
    ///   inode, with `created` false in [`OpReply::Entry`].
    /// - `keep_open`: also open the inode, like [`Query::Open`].
    /// - `acquire_write`: also grant a write delegation on a new file, unless the session has too
    ///   many (see `write_granted` in [`OpReply::Entry`]).
    /// - `umask`: applied to `mode` unless the parent has a default ACL.
    Create {
        parent: InodeId,
        name: Name,
        kind: NewKind,
        mode: u16,
        uid: u32,
        gid: u32,
        exclusive: bool,
        keep_open: bool,
        umask: u16,
        acquire_write: bool,
    },
    Link {
        ino: InodeId,
        parent: InodeId,
        name: Name,
    },
    Unlink {
        parent: InodeId,
        name: Name,
    },
    Rmdir {
        parent: InodeId,
        name: Name,
    },
    Rename {
        from_parent: InodeId,
        from_name: Name,
        to_parent: InodeId,
        to_name: Name,
        mode: RenameMode,
    },
    /// Changes attributes. For a change that only the owner may make, the client sets
    /// `required_owner`, because the kernel's check may have used a stale cached owner. The
    /// operation fails with `NotPermitted` if the inode has a different owner.
    SetAttributes {
        ino: InodeId,
        set: SetAttributes,
        required_owner: Option<u32>,
    },
    /// Writes data by applying the patches in order. Every chunk they use must either be listed in
    /// `chunks`, with its length and replica holders, or already be referenced by the file.
    Write {
        ino: InodeId,
        patches: Vec<Patch>,
        chunks: Vec<ChunkClaim>,
        kill_privileges: bool,
    },
    /// Commits writes that were buffered under write delegations. Each file succeeds or fails
    /// independently ([`OpReply::Committed`]). An empty list is [`Op::nothing`].
    Commit(Vec<WritebackCommit>),
    /// Rewrites one slot in fewer extents without changing its data or
    /// [`Attributes::data_version`]. Fails with `Conflict` if the slot has changed since
    /// `slot_version`.
    Compact {
        ino: InodeId,
        slot: u64,
        slot_version: u64,
        patches: Vec<Patch>,
        chunks: Vec<ChunkClaim>,
    },
    /// setxattr(2). `kill_setgid` also clears setgid, as Linux does when a process outside the
    /// file's group sets an access ACL. For `required_owner`, see `SetAttributes`.
    SetXattr {
        ino: InodeId,
        name: XattrName,
        value: Bytes,
        condition: XattrCondition,
        kill_setgid: bool,
        required_owner: Option<u32>,
    },
    /// removexattr(2). For `required_owner`, see `SetAttributes`.
    RemoveXattr {
        ino: InodeId,
        name: XattrName,
        required_owner: Option<u32>,
    },
    /// Acquires a write delegation, unless another session holds it (`OpReply::WriteDelegation`).
    AcquireWrite {
        ino: InodeId,
    },
    /// Returns a write delegation once all writes under it are committed. Has no effect if the
    /// session does not hold it.
    ReturnWrite {
        ino: InodeId,
    },
    /// Sets the session's space reservation for dirty data, which `Commit` draws on. Less is
    /// granted if space is short (`OpReply::Reserved`). Also requests a block of `numbers` inode
    /// numbers.
    SetReservation {
        bytes: u64,
        numbers: u32,
    },
    /// Sets, converts or releases a file lock. On a conflict, the reply is `Refused`
    /// ([`OpReply::Lock`]). A blocking request is refused without a log entry, and the leader sends
    /// `Notice::LockFree` when the client should retry.
    SetLock {
        ino: InodeId,
        lock: SetLock,
    },
    /// fallocate(2). To bound the work per log entry, this may process only a prefix of the range,
    /// and returns its length (`OpReply::AllocatedOrCopied`). Fails with `Busy` if the first slot
    /// has too many extents and needs compaction.
    Allocate {
        ino: InodeId,
        range: ByteRange,
        mode: AllocateMode,
        kill_privileges: bool,
    },
    /// copy_file_range(2), implemented by sharing the source's chunks. May process only a prefix of
    /// the range, and returns its length (`OpReply::AllocatedOrCopied`), which is 0 at EOF. Fails
    /// with `Busy` if the first target slot needs compaction. Fails with `NotSupported` if there is
    /// no space for more inline data; the client must then read and write instead.
    Copy {
        from: InodeId,
        from_offset: u64,
        to: InodeId,
        to_offset: u64,
        length: u64,
        kill_privileges: bool,
    },
    /// Applies entries from the session's journal in order, stopping at the first failure
    /// ([`OpReply::Batch`]).
    Batch(Batch),
    /// Acquires write delegations in bulk ([`OpReply::Committed`]). Before proposing the operation,
    /// the leader excludes inodes in use by other sessions by replacing their numbers with 0. Fails
    /// with `Conflict` if no inode remains.
    AcquireWrites(Vec<InodeId>),
    /// Forks a directory ([`OpReply::Entry`]).
    Fork(Fork),
    /// Removes a subtree ([`OpReply::Done`]).
    RemoveTree(RemoveTree),
    /// Computes the usage of a subtree ([`OpReply::Totals`]).
    Measure(InodeId),
    /// Returns the directory's `.snap` subdirectory, creating it if needed ([`OpReply::Entry`]). A
    /// fork created there is a snapshot, and is read-only until it is moved elsewhere. Listings and
    /// forks omit `.snap`. Fails with `Exists` if an ordinary entry has that name.
    OpenSnapshots(InodeId),
    /// Sets or removes the quota of a directory ([`OpReply::Done`]).
    SetQuota(SetQuota),
    /// Returns and requests quota credit ([`OpReply::Credit`]).
    AdjustCredit(AdjustCredit),
    /// Like `Compact`, for small files. Each succeeds or fails independently
    /// ([`OpReply::Committed`], without attributes).
    CompactFiles(Vec<CompactedFile>),
    /// Like `Write`, but fails with `Conflict` unless the condition holds.
    WriteIf(WriteIf),
    /// Marks the session as a save, which gives way to writers. Returns its *pin file*, an open,
    /// unlinked file in which it can hold references to chunks ([`OpReply::Entry`]).
    BeginSave,
    /// Updates the access times of files that were read. Each comes with the access time that the
    /// reader saw ([`OpReply::Done`]).
    MarkRead(Vec<(InodeId, Timestamp)>),
    /// Creates and opens a file without a name, for an atomic write ([`OpReply::Entry`]).
    StageFile(StageFile),
    /// Gives such a file its name ([`OpReply::Done`]). It stays open.
    Publish(Publish),
    /// Creates and opens a directory without a name ([`OpReply::Entry`]). Entries are built in its
    /// only subdirectory, and published by renaming them.
    StageTree,
    /// Like `Batch`, with the extended attribute that each entry changes, if any.
    XattrBatch {
        batch: Batch,
        xattrs: Vec<Option<XattrChange>>,
    },
    /// Makes other sessions wait for this one's stores into a mapped file ([`OpReply::Done`]).
    ClaimStores(StoreClaim),
    /// Ends such a claim, if the session has it ([`OpReply::Done`]).
    ReleaseStores(StoreClaim),
    /// Like `Rename` or `Rmdir`, but fails with `TooEarly` unless its dependency was applied.
    Pipelined(Pipelined),
}

/// The arguments of `Op::WriteIf`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteIf {
    pub ino: InodeId,
    pub condition: WriteCondition,
    pub patches: Vec<Patch>,
    pub chunks: Vec<ChunkClaim>,
    pub kill_privileges: bool,
    /// Asks for `Full` if space is short, and rewriting the slots would take none.
    pub can_rewrite: bool,
}

/// The condition of `Op::WriteIf`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteCondition {
    None,
    /// The extents in the `replaced_range` have this `extents_digest`.
    Digest(ChunkHash),
    /// The patches replace all data of their slots, which have not changed since the file had this
    /// `LayoutVersion::layout`. Fails with `Full` if that takes space which the cluster lacks.
    Rewrite(u64),
    /// Like `Rewrite`, for patches that move extents out of one chunk. Each lies within a slot,
    /// and their ranges have this `scattered_digest`.
    Split(ChunkHash),
}

/// One page of the reply to `Query::ChunkExtents`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkExtents {
    /// How many extents of all files use the chunk.
    pub references: u64,
    pub extents: Vec<Extent>,
    /// Where to continue, unless the file ends here.
    pub next_slot: Option<u64>,
}

/// One file's part of `Op::CompactFiles`: a compaction of its first slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactedFile {
    pub ino: InodeId,
    /// The compaction fails with `Conflict` unless the file still has this version.
    pub version: LayoutVersion,
    pub patches: Vec<Patch>,
    pub chunks: Vec<ChunkClaim>,
}

/// Creates a copy-on-write clone of the directory `source` as of this log entry. Names, owners,
/// modes, timestamps, extended attributes and holes are preserved. Inode numbers are new,
/// preallocated space stays with the source, and hard links become separate files.
///
/// If `required_owner` is set, that user must own everything in the source, or the operation fails
/// with `NotPermitted`. For a snapshot, owning the source directory is enough.
///
/// The leader sets `is_partial` if the fork is missing the unflushed changes of an unresponsive
/// session. The fork is then marked with [`XattrFlags::PARTIAL`](crate::posix::xattr::XattrFlags).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    pub source: InodeId,
    pub parent: InodeId,
    pub name: Name,
    pub required_owner: Option<u32>,
    pub is_partial: bool,
}

impl Fork {
    /// Builds a client request. `place` is the parent directory and name of the fork.
    pub fn new(source: InodeId, place: (InodeId, Name), required_owner: Option<u32>) -> Self {
        let (parent, name) = place;
        Fork { source, parent, name, required_owner, is_partial: false }
    }
}

/// Removes a directory recursively. For `required_owner`, see [`Fork`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveTree {
    pub parent: InodeId,
    pub name: Name,
    pub required_owner: Option<u32>,
}

/// The usage of a subtree. A file counts once per hard link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Directory entries of all types, including subdirectories.
    pub names: u64,
    pub directories: u64,
    /// Total apparent file size.
    pub bytes: u64,
    /// Allocated 512-byte blocks, as `du` counts them.
    pub blocks: u64,
    /// The owner, if a single user owns the whole subtree.
    pub owner: Option<u32>,
}

impl Op {
    /// Builds an exclusive create that neither opens the inode nor acquires a delegation.
    pub fn create(
        (parent, name): (InodeId, Name),
        kind: NewKind,
        (mode, umask): (u16, u16),
        (uid, gid): (u32, u32),
    ) -> Op {
        Op::Create {
            parent,
            name,
            kind,
            mode,
            uid,
            gid,
            exclusive: true,
            keep_open: false,
            umask,
            acquire_write: false,
        }
    }

    /// A no-op. A client cancels an operation by sending this with the same request number, since
    /// only one of the two is executed.
    pub fn nothing() -> Op {
        Op::Commit(Vec::new())
    }

    pub fn is_nothing(&self) -> bool {
        matches!(self, Op::Commit(commits) if commits.is_empty())
    }
}

/// One file's part of a `Commit`. Fails with `RightLost` if the session no longer holds the write
/// delegation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WritebackCommit {
    pub ino: InodeId,
    /// The journal entry that must be applied first, or 0. If it has not been, the commit fails
    /// with `TooEarly`. This lets a client pipeline a commit behind the batch that creates the
    /// file.
    pub after_step: u64,
    /// As in `Write`, but each patch is at most one slot long.
    pub patches: Vec<Patch>,
    pub chunks: Vec<ChunkClaim>,
    pub kill_privileges: bool,
    /// Time of the write, in the session's estimate of cluster time. The inode's mtime and ctime
    /// are set to the later of this time and the current ctime. `None` keeps timestamps that the
    /// application set after the write.
    pub written_at: Option<Timestamp>,
    /// Whether the commit also returns the write delegation.
    pub returns_delegation: bool,
}

/// A request to set or release a lock. `kind` and `key` identify the owner within the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetLock {
    pub kind: LockKind,
    pub key: u64,
    pub range: LockRange,
    /// `None` releases the range.
    pub mode: Option<LockMode>,
    pub wait: LockWait,
    /// The process that requests the lock, as F_GETLK reports it.
    pub pid: u32,
}

/// How to handle a lock conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockWait {
    /// Fail immediately.
    Never,
    /// Block, but fail with `Deadlock` if waiting would deadlock.
    UnlessDeadlock,
    /// Block without deadlock detection.
    Always,
}

/// Whether a lock was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockOutcome {
    Granted,
    Refused,
}

/// The mode of fallocate(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocateMode {
    /// Reserves space for the holes in the range, so that later writes there do not fail. With
    /// `keep_size`, the file is not extended.
    Reserve { keep_size: bool },
    /// The whole range reads as zeros, and its space is reserved.
    Zero { keep_size: bool },
    /// The whole range becomes a hole. The size of the file stays the same.
    Punch,
}

/// `SEEK_DATA` or `SEEK_HOLE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeekTarget {
    Data,
    Hole,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpReply {
    Done,
    /// Create and Link: the inode of the directory entry.
    Entry {
        attributes: Attributes,
        created: bool,
        /// Whether the session got a write delegation on the new file.
        write_granted: bool,
    },
    /// SetAttributes, SetXattr, RemoveXattr.
    Attributes(Attributes),
    /// Write: the offset of the first patch, and the attributes after the write.
    Written {
        offset: u64,
        attributes: Attributes,
    },
    /// Commit: the result for each file in request order, and the attributes of those that
    /// succeeded. The reply to a duplicate request has no attributes. AcquireWrites replies in the
    /// same way.
    Committed {
        outcomes: Vec<Result<(), Status>>,
        attributes: Vec<Attributes>,
    },
    /// AcquireWrite: whether the session now holds the write delegation.
    WriteDelegation {
        granted: bool,
        attributes: Attributes,
    },
    /// SetReservation: the bytes now reserved, and the highest inode number that the session has
    /// used.
    ///
    /// The session may allocate inode numbers from `block`. The block is empty if the session
    /// requested no numbers or has not used its previous block. Sessions at the earliest protocol
    /// levels instead count up from `last_inode`, within the same upper 32 bits.
    Reserved {
        bytes: u64,
        last_inode: InodeId,
        block: InodeBlock,
    },
    /// Batch: the last applied journal entry, and the error of the next one, if any. As a special
    /// case, `refused` may be `NoSpace` although all entries were applied. This tells the client to
    /// send further data in chunks instead of inline.
    Batch {
        last_applied: u64,
        refused: Option<Status>,
    },
    /// SetLock.
    Lock(LockOutcome),
    /// Allocate and Copy: how many bytes from the beginning of the range were processed, how many
    /// of them were copied as inline bytes, and the attributes afterwards.
    AllocatedOrCopied {
        done: u64,
        inline: u64,
        attributes: Attributes,
    },
    /// Measure.
    Totals(Totals),
    /// AdjustCredit: the additional credit granted.
    Credit(QuotaUsage),
}

impl OpReply {
    /// The attributes of the created or modified inode, for single-inode operations.
    pub fn attributes(&self) -> Option<&Attributes> {
        match self {
            OpReply::Entry { attributes, .. }
            | OpReply::Attributes(attributes)
            | OpReply::Written { attributes, .. }
            | OpReply::WriteDelegation { attributes, .. }
            | OpReply::AllocatedOrCopied { attributes, .. } => Some(attributes),
            _ => None,
        }
    }

    /// All attributes in the reply.
    pub fn attributes_mut(&mut self) -> &mut [Attributes] {
        match self {
            OpReply::Entry { attributes, .. }
            | OpReply::Attributes(attributes)
            | OpReply::Written { attributes, .. }
            | OpReply::WriteDelegation { attributes, .. }
            | OpReply::AllocatedOrCopied { attributes, .. } => std::slice::from_mut(attributes),
            OpReply::Committed { attributes, .. } => attributes,
            OpReply::Done
            | OpReply::Reserved { .. }
            | OpReply::Batch { .. }
            | OpReply::Totals(_)
            | OpReply::Credit(_)
            | OpReply::Lock(_) => &mut [],
        }
    }

    /// Whether this is the reply to [`Op::nothing`], which no other operation can produce.
    pub fn is_noop(&self) -> bool {
        matches!(self, OpReply::Committed { outcomes, .. } if outcomes.is_empty())
    }
}

/// A request that does not modify the namespace. The leader serves it after confirming its
/// leadership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    Lookup {
        parent: InodeId,
        name: Name,
    },
    /// Resolves an absolute path without following symlinks. Used by the CLI.
    Resolve {
        path: Vec<Name>,
    },
    Attributes {
        ino: InodeId,
    },
    ReadLink {
        ino: InodeId,
    },
    /// Returns at most `limit` entries after the cookie, in cookie order, with their attributes.
    ReadDirectory {
        ino: InodeId,
        after: Cookie,
        limit: u32,
    },
    /// Returns the layout of a byte range, or `Unchanged` if `known_version` is current.
    Extents {
        ino: InodeId,
        range: ByteRange,
        known_version: Option<LayoutVersion>,
    },
    /// Prefetches the layouts of files of up to 1 MiB, skipping any that have grown larger. This
    /// neither recalls nor grants delegations, so a layout may be stale if another session holds
    /// the write delegation.
    Layouts {
        files: Vec<InodeId>,
    },
    /// Takes an open reference, which keeps the inode alive after an unlink until `Release` or the
    /// end of the session. `sequence` orders the session's opens and releases, which can arrive out
    /// of order.
    Open {
        ino: InodeId,
        sequence: u64,
    },
    /// Drops the session's open reference.
    Release {
        ino: InodeId,
        sequence: u64,
    },
    /// Re-registers the session's open files and its `READ` and `NAMES` delegations with a new
    /// leader. `last` marks the final page. Each open inode comes with the sequence number of its
    /// last open, as in [`Batch::open_orphans`].
    ///
    /// The list is valid only in `term`. A retry could reach a later leader after the session has
    /// gained more delegations, so that leader ignores it and the session sends a new list.
    Reclaim {
        term: Term,
        open: Vec<(InodeId, u64)>,
        delegations: Vec<(InodeId, Delegation)>,
        last: bool,
    },
    /// Sizes for `statfs`.
    Space,
    /// Returns a lock that prevents the owner from locking the range in that mode. Without a mode,
    /// returns a lock that the owner itself has in the range.
    TestLock {
        ino: InodeId,
        kind: LockKind,
        key: u64,
        range: LockRange,
        mode: Option<LockMode>,
    },
    /// Removes the owner from the queue for that lock.
    LeaveLockQueue {
        ino: InodeId,
        kind: LockKind,
        key: u64,
        range: LockRange,
    },
    /// lseek(2): returns the offset of the next data or hole at or after `offset`. EOF counts as a
    /// hole. Fails with `NoSuchDeviceAddress` if there is none.
    Seek {
        ino: InodeId,
        offset: u64,
        what: SeekTarget,
    },
    /// Returns the value of an extended attribute.
    Xattr {
        ino: InodeId,
        name: XattrName,
    },
    /// Returns the names of all extended attributes.
    Xattrs {
        ino: InodeId,
    },
    /// Waits until other sessions have committed everything they have buffered so far.
    Sync(SyncStage),
    /// Like `Resolve`, for use before a fork. It never evicts a session: in directories delegated
    /// to an unresponsive session, it uses the last flushed state.
    Find(Vec<Name>),
    /// Returns the [`Origin`] of each of these inodes.
    Origins(Vec<InodeId>),
    /// Lists directories that have snapshots, resuming after the given `.snap` inode.
    Snapshots(InodeId),
    /// Returns the quota that applies to this directory.
    Quota(InodeId),
    /// Like `Space`, but limited by the quota that applies to this inode, if any.
    SpaceIn(InodeId),
    /// Returns the quotas that are set on any of these directories.
    QuotaPolicies(Vec<InodeId>),
    /// Returns the stored sizes of these snapshots.
    SnapshotSizes(Vec<InodeId>),
    /// Does a bounded amount of work on these snapshot comparisons, and returns the partial results
    /// and the remaining comparisons ([`QueryReply::Compared`]).
    Compare(Vec<Comparison>),
    /// Like `Lookup`, but returns [`QueryReply::File`] for a file that `Layouts` would not skip.
    LookupFile {
        parent: InodeId,
        name: Name,
    },
    /// Returns the small files among a directory's entries after the cookie, and grants
    /// `Delegation::FILES`. The reply is `Done` if that cannot be granted. Recalls nothing.
    Files {
        directory: InodeId,
        after: Cookie,
    },
    /// Asks the saver to save the changes up to this log index now. A new leader forgets that.
    SaveNow(u64),
    /// Asks what holds the space, as of this log index or later. The reply is `Done` until the
    /// leader has found out.
    Breakdown(u64),
    /// Finds the file's extents that use this chunk, from this slot on. Recalls nothing.
    ChunkExtents {
        ino: InodeId,
        hash: ChunkHash,
        from_slot: u64,
    },
    /// Prefetches the extended attributes of these inodes, skipping those with large ones. Like
    /// `Layouts`, this neither recalls nor grants delegations.
    XattrSets(Vec<InodeId>),
    /// Returns the summary of the modes in a subtree that `Op::Measure` has cached.
    OwnerAccess(InodeId),
    /// Waits for the silent sessions that may have buffered changes in a subtree, as its removal
    /// would ([`QueryReply::Done`]).
    AwaitSilentWriters(InodeId),
    /// Lists the mounts whose changes the cluster may lack. Recalls nothing.
    MountsAtRisk,
    /// Lists what these directories do not share, after their cookies. Recalls nothing.
    OwnEntries(Vec<(InodeId, Cookie)>),
}

/// An identity that allows comparing forks with each other and with their source without reading
/// their contents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// For a directory, equal numbers mean identical subtrees. A number is never reused after a
    /// change, and 0 means that the directory has not been forked since its last change. Unflushed
    /// changes under a write delegation are not reflected.
    ///
    /// For any other inode, this is the number of the inode from which it was forked, or its own
    /// number if it was not forked. The inode is unchanged as long as its
    /// [`Attributes::version`] is the same.
    pub number: u64,
    /// Whether the source inode had several hard links. For a directory in a fork, whether any file
    /// below it had several. In a fork, each link becomes a separate inode.
    pub had_links: bool,
}

/// A directory that has or once had snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithSnapshots {
    pub directory: InodeId,
    /// Its `.snap` subdirectory.
    pub snapshots: InodeId,
    /// Its path, for display only. It may be abbreviated with a leading `...`.
    pub path: String,
}

/// The sizes that are stored with a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSize {
    /// `None` if the snapshot has to be measured first.
    pub totals: Option<Totals>,
    /// The immutable copy of the directory that backs the snapshot. Snapshots of an unchanged
    /// directory share one.
    pub image: InodeId,
    /// Bytes of metadata added by creating the image. `None` if an older release created it.
    pub image_bytes: Option<u64>,
    /// Bytes of metadata in the snapshot's root, which is never shared.
    pub root_bytes: u64,
}

/// The leader's progress on a `Sync` query. Clients always send `Begin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncStage {
    Begin,
    /// Other sessions' directory delegations have been recalled. Directories go first, because only
    /// the recall tells the leader which files were created there.
    DirectoriesRecalled,
    /// All remaining write delegations have been recalled.
    AllRecalled,
}

/// Version of a file's layout. It does not change when the holders of a chunk change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutVersion {
    /// The file's [`Attributes::data_version`].
    pub data: u64,
    /// Increases with every change to the file's extents, including compaction.
    pub layout: u64,
}

/// One entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    pub name: Name,
    pub cookie: Cookie,
    pub attributes: Attributes,
    /// False if another session holds the write delegation and may have changed the attributes. In
    /// that case only the inode number and type may be used.
    pub attributes_valid: bool,
}

/// A contiguous byte range of a file, and where its data is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Position in the file.
    pub offset: u64,
    pub length: u64,
    pub source: Source,
}

/// The length and replica holders of a chunk referenced in a layout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkLocation {
    pub hash: ChunkHash,
    pub length: u32,
    pub upload_id: UploadId,
    pub holders: Vec<NodeId>,
}

/// The layout of a whole file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLayout {
    pub ino: InodeId,
    pub version: LayoutVersion,
    /// The extents, which cover the file without gaps.
    pub extents: Vec<Extent>,
    /// Sorted by hash.
    pub chunks: Vec<ChunkLocation>,
    /// Whether the first slot, which contains the whole file, would benefit from a compaction.
    pub is_compactable: bool,
}

/// The numbers for `statfs`. Sizes are in bytes and count one replica of each chunk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    pub capacity: u64,
    pub used: u64,
    pub available: u64,
    pub inodes: u64,
    pub inodes_available: u64,
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    Done,
    /// Lookup: the directory exists but has no such entry.
    Absent,
    Attributes(Attributes),
    LinkTarget(#[serde(with = "serde_bytes")] Vec<u8>),
    /// One readdir page. `newest_cookie` is the highest cookie assigned so far, and `attributes`
    /// are those of the directory itself.
    Directory {
        entries: Vec<DirectoryEntry>,
        newest_cookie: Cookie,
        end: bool,
        attributes: Attributes,
    },
    /// The extents cover the requested range up to the end of the file, without gaps. If
    /// `truncated`, they cover only its first part. `compactable`: slots in the range that should
    /// be compacted, with their versions.
    Extents {
        attributes: Attributes,
        version: LayoutVersion,
        extents: Vec<Extent>,
        chunks: Vec<ChunkLocation>,
        truncated: bool,
        compactable: Vec<(u64, u64)>,
    },
    Unchanged {
        attributes: Attributes,
    },
    Layouts(Vec<FileLayout>),
    Space(Space),
    /// TestLock: range, mode and process of the lock, if one was found.
    Lock(Option<(LockRange, LockMode, u32)>),
    /// Seek: the result, if `found`. Otherwise the search stopped at `offset`, and the client must
    /// resume from there.
    Sought {
        offset: u64,
        found: bool,
    },
    Xattr(Bytes),
    /// In the format of listxattr(2): each name ends with a NUL.
    Xattrs(Bytes),
    Origins(Vec<Origin>),
    /// Snapshots: the next page, in order. Empty at the end.
    Snapshots(Vec<WithSnapshots>),
    /// `None` if no quota applies.
    Quota(Option<Quota>),
    QuotaPolicies(Vec<(InodeId, QuotaPolicy)>),
    SnapshotSizes(Vec<SnapshotSize>),
    Compared(Compared),
    File {
        attributes: Attributes,
        layout: FileLayout,
    },
    Files(FilePage),
    /// Replaces `Attributes` for a mount's inspection, if the file's writer is unresponsive.
    Incomplete(Attributes),
    Breakdown(Breakdown),
    ChunkExtents(ChunkExtents),
    XattrSets(Vec<XattrSet>),
    OwnerAccess(OwnerAccess),
    MountsAtRisk(Vec<MountAtRisk>),
    /// A page for each of the first few directories, or `None` for one that is gone.
    OwnEntries(Vec<Option<OwnEntries>>),
}

impl Pipelined {
    pub fn is_possible(op: &Op) -> bool {
        matches!(op, Op::Rename { .. } | Op::Rmdir { .. })
    }

    /// Adds the dependency to an operation for which that [is possible](Self::is_possible).
    pub fn wrap(op: Op, dependency: Dependency) -> Op {
        let (parent, name, target) = match op {
            Op::Rmdir { parent, name } => (parent, name, None),
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                (from_parent, from_name, Some((to_parent, to_name, mode)))
            }
            _ => unreachable!("only renames and removals of directories are pipelined"),
        };
        Op::Pipelined(Pipelined { dependency, parent, name, target })
    }

    /// Undoes [`Self::wrap`]. Leaves other operations alone.
    pub fn unwrap(op: &mut Op) -> Option<Dependency> {
        let Op::Pipelined(pipelined) = op else { return None };
        let dependency = pipelined.dependency;
        *op = pipelined.op();
        Some(dependency)
    }

    /// The operation without its dependency.
    pub fn op(&self) -> Op {
        let Pipelined { parent, name, target, .. } = self.clone();
        match target {
            None => Op::Rmdir { parent, name },
            Some((to_parent, to_name, mode)) => {
                Op::Rename { from_parent: parent, from_name: name, to_parent, to_name, mode }
            }
        }
    }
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
