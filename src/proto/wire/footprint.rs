//! The footprint of an operation: the directory entries and inodes that it touches. Clients and the
//! leader share this definition. The match is exhaustive, so every new operation must declare its
//! footprint.

use std::borrow::Cow;

use crate::posix::xattr::ACCESS_ACL;
use crate::types::{InodeId, Name};

use super::namespace::{Fork, Op, RemoveTree, RenameMode, WriteIf};
use super::quota::SetQuota;

/// How an operation affects a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameUse {
    Added,
    Removed,
    RenamedFrom,
    RenamedTo(RenameMode),
}

/// A directory entry that an operation adds, removes or renames.
#[derive(Clone, Debug)]
pub struct AffectedEntry<'a> {
    pub directory: InodeId,
    pub name: Cow<'a, Name>,
    pub usage: NameUse,
}

impl AffectedEntry<'_> {
    /// Whether the operation may also modify the inode that the entry currently points to.
    pub fn changes_inode(&self) -> bool {
        self.usage != NameUse::Added
    }

    /// Whether the entry's current inode may lose its last link.
    pub fn unlinks_inode(&self) -> bool {
        matches!(self.usage, NameUse::Removed | NameUse::RenamedTo(RenameMode::Replace))
    }

    /// Whether the entry is being created or is the destination of a rename.
    pub fn is_target(&self) -> bool {
        matches!(self.usage, NameUse::Added | NameUse::RenamedTo(_))
    }
}

/// The directory entries and inodes that an operation refers to directly, without any lookups.
#[derive(Clone, Debug, Default)]
pub struct Footprint<'a> {
    names: [Option<AffectedEntry<'a>>; 2],
    /// The inode that is modified, or whose delegation is returned.
    pub changed: Option<InodeId>,
    /// An inode that is only read or locked.
    pub read: Option<InodeId>,
    /// The inodes for which write delegations are requested.
    pub acquired: &'a [InodeId],
    /// Whether the operation covers a whole subtree, to fork, measure or remove it.
    pub has_tree: bool,
}

impl<'a> Footprint<'a> {
    /// The affected entries. For a rename, the source comes first.
    pub fn names(&self) -> impl Iterator<Item = &AffectedEntry<'a>> {
        self.names.iter().flatten()
    }

    /// The distinct parent directories of the affected entries.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> + use<> {
        let [one, other] = self.names.each_ref().map(|entry| Some(entry.as_ref()?.directory));
        one.into_iter().chain(other.filter(|_| other != one))
    }
}

impl Op {
    /// The inode whose owner and permissions this operation also copies to its `.snap`
    /// subdirectory, if there is one.
    pub fn updates_snap_dir_of(&self) -> Option<InodeId> {
        match self {
            Op::SetAttributes { ino, set, .. } => {
                (set.mode.is_some() || set.uid.is_some() || set.gid.is_some()).then_some(*ino)
            }
            Op::SetXattr { ino, name, .. } | Op::RemoveXattr { ino, name, .. } => {
                (name.as_bytes() == ACCESS_ACL).then_some(*ino)
            }
            Op::OpenSnapshots(ino) => Some(*ino),
            _ => None,
        }
    }

    /// Returns the entries and inodes that the operation touches.
    pub fn footprint(&self) -> Footprint<'_> {
        let entry =
            |directory: &InodeId, name, usage| AffectedEntry { directory: *directory, name, usage };
        let one = |directory, name, usage| Footprint {
            names: [Some(entry(directory, name, usage)), None],
            ..Footprint::default()
        };
        let added = |directory, name| one(directory, Cow::Borrowed(name), NameUse::Added);
        let removed = |directory, name| one(directory, Cow::Borrowed(name), NameUse::Removed);
        let empty = Footprint::default();
        match self {
            Op::Create { parent, name, .. } => added(parent, name),
            Op::StageFile(new) => added(&new.parent, &new.name),
            Op::Publish(file) => {
                let mode = if file.replaces { RenameMode::Replace } else { RenameMode::NoReplace };
                let target = one(&file.parent, Cow::Borrowed(&file.name), NameUse::RenamedTo(mode));
                Footprint { changed: Some(file.ino), ..target }
            }
            Op::StageTree => empty,
            Op::Link { ino, parent, name } => {
                Footprint { changed: Some(*ino), ..added(parent, name) }
            }
            Op::Fork(Fork { parent, name, .. }) => {
                Footprint { has_tree: true, ..added(parent, name) }
            }
            Op::OpenSnapshots(parent) => one(parent, Cow::Owned(Name::snapshots()), NameUse::Added),
            Op::Unlink { parent, name } | Op::Rmdir { parent, name } => removed(parent, name),
            Op::RemoveTree(RemoveTree { parent, name, .. }) => {
                Footprint { has_tree: true, ..removed(parent, name) }
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                let from = entry(from_parent, Cow::Borrowed(from_name), NameUse::RenamedFrom);
                let to = entry(to_parent, Cow::Borrowed(to_name), NameUse::RenamedTo(*mode));
                Footprint { names: [Some(from), Some(to)], ..empty }
            }
            Op::SetAttributes { ino, .. }
            | Op::SetXattr { ino, .. }
            | Op::RemoveXattr { ino, .. }
            | Op::Write { ino, .. }
            | Op::WriteIf(WriteIf { ino, .. })
            | Op::Compact { ino, .. }
            | Op::Allocate { ino, .. }
            | Op::ReturnWrite { ino } => Footprint { changed: Some(*ino), ..empty },
            Op::Copy { from, to, .. } => {
                Footprint { changed: Some(*to), read: Some(*from), ..empty }
            }
            Op::SetQuota(SetQuota { ino, .. }) => {
                Footprint { changed: Some(*ino), has_tree: true, ..empty }
            }
            Op::Measure(_) => Footprint { has_tree: true, ..empty },
            Op::SetLock { ino, .. } => Footprint { read: Some(*ino), ..empty },
            Op::AcquireWrite { ino } => Footprint { acquired: std::slice::from_ref(ino), ..empty },
            Op::AcquireWrites(inos) => Footprint { acquired: inos, ..empty },
            // Nothing that a session has cached becomes invalid.
            Op::CompactFiles(_) | Op::BeginSave | Op::MarkRead(_) => empty,
            Op::ClaimStores(_) | Op::ReleaseStores(_) => empty,
            // Clients and the leader work with the unwrapped operation.
            Op::Pipelined(_) => empty,
            // `Commit` and `Batch` need no footprint, because they flush changes made under write
            // delegations. The session already knows the result, and no other session has those
            // inodes cached.
            Op::Commit(_)
            | Op::Batch(_)
            | Op::XattrBatch { .. }
            | Op::SetReservation { .. }
            | Op::AdjustCredit(_) => empty,
        }
    }
}
