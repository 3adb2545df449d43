//! Wire format of the client journal. A session that holds the write delegation (exclusive access)
//! on a directory applies metadata changes there locally, and later flushes the changes to the
//! leader in batches.
//!
//! Other sessions never see an outdated directory. Before they can access the directory, the leader
//! recalls the delegation, which makes the holder flush its journal.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::posix::xattr::XattrName;
use crate::types::{InodeId, Name, Timestamp};

use super::inode::{ChunkClaim, NewKind, RenameMode, SetAttributes};

/// A journaled change. The session must hold write delegations on all inodes involved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates an inode with a number allocated by the session, and grants the session its write
    /// delegation. The umask has already been applied to `mode`.
    Create {
        ino: InodeId,
        parent: InodeId,
        name: Name,
        kind: NewKind,
        mode: u16,
        uid: u32,
        gid: u32,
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
    /// Changes the inode's attributes. The size may only grow, or become 0.
    SetAttributes {
        ino: InodeId,
        set: SetAttributes,
    },
    /// Returns the inode's write delegation.
    ReturnWrite {
        ino: InodeId,
    },
    /// Links or renames a file, optionally with its data inline.
    Name(NewName),
    /// Like `Name`, with the file's data in an uploaded chunk.
    StoredName(StoredName),
    /// Stands in for journal entries that cancel each other out.
    Undone(Coalesced),
}

/// Replaces consecutive journal entries that only affect inodes created and removed within the same
/// batch. Those inodes never reach the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coalesced {
    /// Number of journal entries replaced. Their sequence numbers are all consumed.
    pub steps: u32,
    /// The last inode number that the replaced journal entries allocated, or 0 if none.
    pub last_inode: InodeId,
    /// The directories that the replaced journal entries modified. Directories that are themselves
    /// created and removed within the batch are not listed.
    pub directories: Vec<CoalescedDirectory>,
}

/// The net effect of coalesced journal entries on one directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoalescedDirectory {
    pub ino: InodeId,
    /// Number of directory entries added or removed. The cluster advances the directory's version
    /// and readdir cookie counter by this number, to match the values that applications have
    /// already seen.
    pub changes: u32,
    /// Time of the last change.
    pub at: Timestamp,
}

/// A hard link or rename of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewName {
    pub ino: InodeId,
    pub parent: InodeId,
    pub name: Name,
    /// The source directory and name of a rename, or `None` for link(2).
    pub from: Option<(InodeId, Name)>,
    /// The file's data, if the file is still empty in the cluster. The data is sent along so that
    /// the new name never becomes visible without it.
    pub content: Option<NewContent>,
}

/// A [`NewName`] for a previously empty file whose data is in `chunk` instead of inline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredName {
    pub name: NewName,
    pub chunk: ChunkClaim,
}

/// The complete data of a previously empty file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewContent {
    pub bytes: Bytes,
    /// Time of the last write, or `None` to keep timestamps that the application has set since.
    pub written_at: Option<Timestamp>,
    pub kill_privileges: bool,
}

/// A journal entry: a change and the cluster time at which the session applied it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalEntry {
    pub at: Timestamp,
    pub change: Change,
}

/// Consecutive entries from a session's journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// Sequence number of the first entry. Entries that were already applied are skipped, so a
    /// batch can be resent, even with later entries appended.
    pub first: u64,
    pub steps: Vec<JournalEntry>,
    /// Inodes that lose their last link in this batch while the session has them open. Opens and
    /// closes can be reordered, so each inode comes with the sequence number of its last open (see
    /// `Query::Open`).
    pub open_orphans: Vec<(InodeId, u64)>,
}

impl Change {
    /// The directories whose entries this change modifies.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> {
        let (one, other) = match self {
            Change::Create { parent, .. }
            | Change::Unlink { parent, .. }
            | Change::Rmdir { parent, .. } => (Some(*parent), None),
            Change::Rename { from_parent, to_parent, .. } => {
                (Some(*from_parent), Some(*to_parent).filter(|to| to != from_parent))
            }
            Change::Name(NewName { parent, from, .. })
            | Change::StoredName(StoredName { name: NewName { parent, from, .. }, .. }) => {
                let from = from.as_ref().map(|(directory, _)| *directory);
                (Some(*parent), from.filter(|from| from != parent))
            }
            Change::SetAttributes { .. } | Change::ReturnWrite { .. } | Change::Undone(_) => {
                (None, None)
            }
        };
        one.into_iter()
            .chain(other)
            .chain(self.coalesced_directories().iter().map(|directory| directory.ino))
    }

    fn coalesced_directories(&self) -> &[CoalescedDirectory] {
        let Change::Undone(coalesced) = self else { return &[] };
        &coalesced.directories
    }

    /// Number of journal sequence numbers that the change consumes.
    pub fn numbers(&self) -> u64 {
        let Change::Undone(coalesced) = self else { return 1 };
        coalesced.steps.into()
    }

    /// How much the change counts toward `BATCH_ENTRIES_MAX`.
    pub fn places(&self) -> usize {
        self.coalesced_directories().len().max(1)
    }

    /// The inode that the change refers to by number, if any.
    pub fn inode(&self) -> Option<InodeId> {
        match self {
            Change::Create { ino, .. }
            | Change::SetAttributes { ino, .. }
            | Change::ReturnWrite { ino }
            | Change::Name(NewName { ino, .. })
            | Change::StoredName(StoredName { name: NewName { ino, .. }, .. }) => Some(*ino),
            Change::Unlink { .. }
            | Change::Rmdir { .. }
            | Change::Rename { .. }
            | Change::Undone(_) => None,
        }
    }

    /// The chunk that the change adds to a file, if any.
    pub fn chunk(&self) -> Option<&ChunkClaim> {
        let Change::StoredName(StoredName { chunk, .. }) = self else { return None };
        Some(chunk)
    }
}

/// The new state of an extended attribute. It travels beside the `Change::SetAttributes` that sets
/// the inode's mode and change time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrChange {
    pub name: XattrName,
    /// `None` removes the attribute.
    pub value: Option<Bytes>,
}
