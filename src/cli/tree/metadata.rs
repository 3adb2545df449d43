//! File metadata in a form common to the cluster, local file systems, saves and tar archives.

use bytes::Bytes;
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::types::{Attributes, FileKind, Timestamp};
use dfs_proto::wire::namespace::NewKind;
use dfs_runtime::clock;

use super::read::Details;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryMetadata {
    pub kind: NewKind,
    pub mode: u16,
    /// User and group.
    pub owner: (u32, u32),
    pub mtime: Timestamp,
    /// Zero for anything but a regular file.
    pub size: u64,
    /// Sorted by name. Includes ACLs.
    pub xattrs: Vec<(XattrName, Bytes)>,
}

impl EntryMetadata {
    /// Defaults for a directory that the source implies but does not describe.
    pub(crate) fn default_directory() -> Self {
        let kind = NewKind::Directory;
        let mtime = clock::wall();
        EntryMetadata { kind, mode: 0o755, owner: (0, 0), mtime, size: 0, xattrs: Vec::new() }
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.kind == NewKind::Directory
    }
}

impl From<&Details> for EntryMetadata {
    fn from(details: &Details) -> EntryMetadata {
        let Attributes { kind, mode, uid, gid, mtime, size, rdev, .. } = details.attributes;
        let names = details.xattrs.iter();
        let xattrs = names
            .filter_map(|(name, value)| Some((XattrName::new(&name[..]).ok()?, value.clone())));
        let mut xattrs: Vec<_> = xattrs.collect();
        xattrs.sort();
        let kind = match kind {
            FileKind::File => NewKind::File,
            FileKind::Directory => NewKind::Directory,
            FileKind::Symlink => NewKind::Symlink { target: details.target.clone() },
            FileKind::Fifo => NewKind::Fifo,
            FileKind::Socket => NewKind::Socket,
            FileKind::CharDevice => NewKind::CharDevice { rdev },
            FileKind::BlockDevice => NewKind::BlockDevice { rdev },
        };
        let size = if kind == NewKind::File { size } else { 0 };
        EntryMetadata { kind, mode, owner: (uid, gid), mtime, size, xattrs }
    }
}
