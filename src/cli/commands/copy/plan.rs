//! Decides what a recursive copy does with each entry, by comparing the source's metadata with the
//! destination's. `dfs put -r` and `dfs get -r` share these rules but execute the actions
//! separately, because the cluster and a local file system need different precautions.

use std::collections::{HashMap, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use dfs_proto::types::Attributes;
use dfs_proto::wire::namespace::NewKind;

use super::destination::is_marker;
use super::local::{Credentials, FileId, file_id};
use crate::tree::metadata::EntryMetadata;

/// What it takes to make a destination entry match its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Create,
    /// Replace a non-directory with another.
    Overwrite,
    /// Replace a directory with a non-directory, or vice versa.
    ChangeType,
    /// Set only the mode, owner, mtime and extended attributes.
    UpdateMetadata,
    Keep,
}

/// Chooses the action for one entry. As in rsync, files of equal size and mtime are presumed to
/// have equal contents.
pub(crate) fn action(source: &EntryMetadata, existing: Option<&EntryMetadata>) -> Action {
    let Some(old) = existing else { return Action::Create };
    // A directory's mtime changes with its contents and is always set at the end of the copy.
    let mtime_differs = !source.is_directory() && source.mtime != old.mtime;
    let data_differs = source.kind == NewKind::File && (source.size != old.size || mtime_differs);
    let old_xattrs = old.xattrs.iter().filter(|(name, _)| !is_marker(name.as_bytes()));
    if source.is_directory() != old.is_directory() {
        Action::ChangeType
    } else if source.kind != old.kind || data_differs {
        Action::Overwrite
    } else if source.mode != old.mode
        || source.owner != old.owner
        || mtime_differs
        || old_xattrs.ne(&source.xattrs)
    {
        Action::UpdateMetadata
    } else {
        Action::Keep
    }
}

/// Whether copying `SRC/.` gives an existing target the owner, mode and mtime of `SRC`, as in
/// rsync. False if either is a shared directory, such as `/tmp` or the cluster's root: the copy
/// would make a shared target private, or a private target world-writable.
pub(crate) fn adopts_metadata(
    source: &EntryMetadata,
    target: &EntryMetadata,
    user: &Credentials,
) -> bool {
    const STICKY_AND_WORLD_WRITABLE: u16 = 0o1002;
    let is_shared = |mode| mode & STICKY_AND_WORLD_WRITABLE == STICKY_AND_WORLD_WRITABLE;
    user.may_change(target) && !is_shared(source.mode) && !is_shared(target.mode)
}

/// The identity of a local or cluster file.
#[derive(Clone, Copy)]
pub(crate) struct Inode {
    id: FileId,
    has_links: bool,
}

impl From<&Metadata> for Inode {
    fn from(stat: &Metadata) -> Self {
        Inode { id: file_id(stat), has_links: stat.nlink() > 1 }
    }
}

impl From<&Attributes> for Inode {
    fn from(attributes: &Attributes) -> Self {
        Inode { id: (0, attributes.ino.0), has_links: attributes.links > 1 }
    }
}

/// Pairs source and destination inodes one to one, so that the copy has the same hard link
/// structure as the source. Only tracks inodes with several names.
#[derive(Default)]
pub(crate) struct HardLinks {
    /// For each source inode, the destination inode to reuse, or `None` if a new one is needed.
    copies: HashMap<FileId, Option<FileId>>,
    /// Destination inodes that are already paired.
    taken: HashSet<FileId>,
}

impl HardLinks {
    /// Changes the [`action`] for a non-directory to `Overwrite` if reusing the existing inode
    /// would break the one-to-one pairing.
    pub(crate) fn adjust(
        &mut self,
        action: Action,
        source: Inode,
        existing: Option<Inode>,
    ) -> Action {
        // Type changes run last and may be skipped, so do not record a pairing for this name. The
        // source's other hard links determine its destination inode.
        if action == Action::ChangeType {
            return action;
        }
        let reusable = existing.filter(|_| matches!(action, Action::Keep | Action::UpdateMetadata));
        let mut claim =
            || reusable.filter(|old| !old.has_links || self.taken.insert(old.id)).map(|old| old.id);
        let kept = match source.has_links {
            true => *self.copies.entry(source.id).or_insert_with(claim),
            false => claim(),
        };
        if reusable.is_some_and(|old| Some(old.id) != kept) { Action::Overwrite } else { action }
    }
}

/// Returns the reason, if any, why this user cannot copy entries of this type.
pub(crate) fn skip_reason(kind: &NewKind, is_root: bool) -> Option<&'static str> {
    let is_device = matches!(kind, NewKind::CharDevice { .. } | NewKind::BlockDevice { .. });
    (is_device && !is_root).then_some("a device, which only root can copy")
}

#[cfg(test)]
mod tests {
    use dfs_proto::posix::xattr::XattrName;
    use dfs_proto::types::Timestamp;

    use super::super::destination::MARKER_XATTR;
    use super::*;

    fn entry(kind: NewKind) -> EntryMetadata {
        EntryMetadata { kind, mtime: Timestamp::default(), ..EntryMetadata::default_directory() }
    }

    #[test]
    fn action_depends_on_what_differs() {
        let file = || entry(NewKind::File);
        let directory = || entry(NewKind::Directory);
        let symlink = |target: &str| entry(NewKind::Symlink { target: target.into() });
        let xattr = |name: &[u8]| vec![(XattrName::new(name).unwrap(), "value".into())];
        let mtime = Timestamp { seconds: 0, nanos: 1 };
        assert_eq!(action(&file(), None), Action::Create);
        for (source, old, expected) in [
            (file(), file(), Action::Keep),
            (file(), EntryMetadata { size: 1, ..file() }, Action::Overwrite),
            (file(), EntryMetadata { mtime, ..file() }, Action::Overwrite),
            (file(), symlink("a"), Action::Overwrite),
            (file(), EntryMetadata { mode: 0o600, ..file() }, Action::UpdateMetadata),
            (file(), EntryMetadata { owner: (0, 1), ..file() }, Action::UpdateMetadata),
            (file(), EntryMetadata { xattrs: xattr(b"user.a"), ..file() }, Action::UpdateMetadata),
            (file(), directory(), Action::ChangeType),
            (directory(), file(), Action::ChangeType),
            (directory(), EntryMetadata { mtime, ..directory() }, Action::Keep),
            (
                directory(),
                EntryMetadata { xattrs: xattr(MARKER_XATTR), ..directory() },
                Action::Keep,
            ),
            (symlink("a"), symlink("b"), Action::Overwrite),
            (symlink("a"), EntryMetadata { mtime, ..symlink("a") }, Action::UpdateMetadata),
        ] {
            assert_eq!(action(&source, Some(&old)), expected, "{source:?} over {old:?}");
        }
    }

    #[test]
    fn inodes_are_paired_one_to_one() {
        let inode = |number| Inode { id: (0, number), has_links: true };
        let mut links = HardLinks::default();
        assert_eq!(links.adjust(Action::ChangeType, inode(1), None), Action::ChangeType);
        assert_eq!(links.adjust(Action::Create, inode(3), None), Action::Create);
        let mut keep = |source, old| links.adjust(Action::Keep, inode(source), Some(inode(old)));
        assert_eq!([keep(1, 10), keep(1, 10)], [Action::Keep; 2]);
        assert_eq!(keep(1, 11), Action::Overwrite, "source 1 is already paired with inode 10");
        assert_eq!(keep(2, 10), Action::Overwrite, "inode 10 is already paired with source 1");
        assert_eq!(keep(3, 12), Action::Overwrite, "source 3 is already getting a new inode");
    }

    #[test]
    fn only_devices_need_root() {
        let device = NewKind::CharDevice { rdev: 1 };
        assert!(skip_reason(&NewKind::Socket, false).is_none());
        assert!(skip_reason(&device, false).is_some());
        assert!(skip_reason(&device, true).is_none());
        assert!(skip_reason(&NewKind::Fifo, false).is_none());
    }
}
