//! Kernel requests, replies and invalidations, independent of fuser.
//!
//! These types are the interface between the FUSE adapter and [`crate::fs::Fs`]. File names are raw
//! bytes here; [`crate::fs::Fs`] validates them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::posix::locks::{LockMode, LockRange};
use dfs_proto::posix::xattr::XattrCondition;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, InodeId};
use dfs_proto::wire::namespace::{
    AllocateMode, DirectoryEntry, NewKind, RenameMode, SeekTarget, SetAttributes, SetLock, Space,
};

/// The caller's credentials from the FUSE request header. `fuse/caller.rs` adds checks of groups
/// and capabilities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Context {
    pub uid: u32,
    pub gid: u32,
    /// The thread ID, not the process ID.
    pub pid: u32,
}

impl Context {
    /// The UID and GID of an unknown caller. With the `idmap` option, the kernel sends real IDs
    /// only for requests that create an inode.
    pub const UNKNOWN_ID: u32 = u32::MAX;
}

/// A privilege needed to change an inode's attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Privilege {
    /// CAP_CHOWN: to change the owner and the group.
    ChangeOwner,
    /// CAP_FOWNER: to change owner-only attributes such as the mode, times and ACLs.
    ActAsOwner,
    /// CAP_FSETID or membership in the inode's group: to set the setgid bit.
    SetSetgid,
}

/// Identifies an in-flight kernel request. Public methods take the bare `u64`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Token(pub u64);

impl Token {
    pub(crate) const MIN: Token = Token(0);
    pub(crate) const MAX: Token = Token(u64::MAX);
}

/// The FUSE file handle of an open file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(pub u64);

/// Flags of open(2) that the file system needs. The kernel has already checked the access mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenMode {
    pub truncate: bool,
    /// `O_EXCL`. Only used by `Create`.
    pub exclusive: bool,
    pub read: bool,
    pub write: bool,
    /// Whether `execve` opens the file. That needs the permission to execute it, not to read it.
    pub execute: bool,
    /// Whether the handle bypasses the page cache. Data written through such a handle is not
    /// cached, so the first read of that data goes to the mount process. Set for:
    ///
    /// - `O_DIRECT`;
    /// - `O_APPEND`, because the kernel might cache the data at the wrong offset, and would drop
    ///   all pages on the next mtime change;
    /// - `O_WRONLY`, where caching is useless.
    pub direct: bool,
}

impl OpenMode {
    /// A flag that only the kernel can set.
    const FMODE_EXEC: i32 = 0x20;

    /// Decodes open(2) flags.
    pub fn from_flags(flags: i32) -> Self {
        OpenMode {
            truncate: flags & libc::O_TRUNC != 0,
            exclusive: flags & libc::O_EXCL != 0,
            read: flags & libc::O_ACCMODE != libc::O_WRONLY,
            write: flags & libc::O_ACCMODE != libc::O_RDONLY,
            execute: flags & Self::FMODE_EXEC != 0,
            direct: flags & (libc::O_APPEND | libc::O_DIRECT) != 0
                || flags & libc::O_ACCMODE == libc::O_WRONLY,
        }
    }
}

/// The origin of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// write(2) at an offset.
    At,
    /// write(2) with `O_APPEND`. The offset is the kernel's cached file size, which may be stale.
    Append,
    /// Writeback of pages of a shared mapping. The process that modified them is unknown.
    Mapped,
}

/// A kernel request.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    Lookup {
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Looks up an inode by number, to resolve an NFS file handle, or for a thread of the mount.
    LookupNumber {
        ino: InodeId,
    },
    /// Looks up the parent of a directory that was found by its number.
    LookupParent {
        ino: InodeId,
    },
    GetAttributes {
        ino: InodeId,
    },
    /// The GETATTR that the kernel sends before it uses cached pages. Applications never see the
    /// reply.
    Revalidate {
        ino: InodeId,
    },
    SetAttributes {
        ino: InodeId,
        set: SetAttributes,
    },
    /// ftruncate(2): `set` has the new size.
    Truncate {
        ino: InodeId,
        handle: Handle,
        set: SetAttributes,
    },
    ReadLink {
        ino: InodeId,
    },
    MakeNode {
        parent: InodeId,
        name: Vec<u8>,
        kind: NewKind,
        mode: u16,
        umask: u16,
    },
    Unlink {
        parent: InodeId,
        name: Vec<u8>,
    },
    RemoveDirectory {
        parent: InodeId,
        name: Vec<u8>,
    },
    Rename {
        from_parent: InodeId,
        from_name: Vec<u8>,
        to_parent: InodeId,
        to_name: Vec<u8>,
        mode: RenameMode,
        /// `RENAME_WHITEOUT`; see `translate/whiteout.rs`.
        leaves_whiteout: bool,
    },
    Link {
        ino: InodeId,
        parent: InodeId,
        name: Vec<u8>,
    },
    Open {
        ino: InodeId,
        mode: OpenMode,
    },
    Create {
        parent: InodeId,
        name: Vec<u8>,
        permissions: u16,
        umask: u16,
        mode: OpenMode,
    },
    Read {
        ino: InodeId,
        handle: Handle,
        range: ByteRange,
        /// Whether the read fills the page cache.
        paged: bool,
    },
    Write {
        ino: InodeId,
        handle: Handle,
        offset: u64,
        bytes: Bytes,
        kind: WriteKind,
        /// Commit the data before replying (`O_SYNC` or `O_DSYNC`, per descriptor or per call).
        sync: bool,
    },
    /// fsync(2) of a file or a directory.
    Sync {
        ino: InodeId,
        /// The handle, if the inode is a file.
        handle: Option<Handle>,
        directory: bool,
    },
    Release {
        handle: Handle,
    },
    /// close(2) of a descriptor. `key` is the process's lock owner ID.
    Flush {
        ino: InodeId,
        handle: Handle,
        key: u64,
    },
    SetLock {
        ino: InodeId,
        handle: Handle,
        lock: SetLock,
    },
    /// F_GETLK. `key` is the lock owner ID. If `mode` is `None` (F_UNLCK), looks for a lock held by
    /// this owner instead of a conflicting one.
    TestLock {
        ino: InodeId,
        key: u64,
        range: LockRange,
        mode: Option<LockMode>,
    },
    OpenDirectory {
        ino: InodeId,
    },
    /// Lists the entries after `offset`, which is 0 or an earlier entry's [`ListingEntry::next`].
    ReadDirectory {
        handle: Handle,
        offset: u64,
        /// Whether to include attributes (READDIRPLUS).
        plus: bool,
    },
    ReleaseDirectory {
        handle: Handle,
    },
    /// statfs(2).
    Space {
        ino: InodeId,
    },
    /// fallocate(2).
    Allocate {
        ino: InodeId,
        handle: Handle,
        range: ByteRange,
        mode: AllocateMode,
    },
    /// SEEK_DATA and SEEK_HOLE.
    Seek {
        ino: InodeId,
        handle: Handle,
        offset: u64,
        what: SeekTarget,
    },
    /// copy_file_range(2). May copy fewer bytes than requested.
    Copy {
        from: (InodeId, Handle),
        from_offset: u64,
        to: (InodeId, Handle),
        to_offset: u64,
        length: u64,
    },
    /// getxattr(2).
    Xattr {
        ino: InodeId,
        name: Vec<u8>,
    },
    /// listxattr(2).
    Xattrs {
        ino: InodeId,
    },
    SetXattr {
        ino: InodeId,
        new: NewXattr,
    },
    RemoveXattr {
        ino: InodeId,
        name: Vec<u8>,
    },
}

impl Request {
    pub(crate) fn is_close(&self) -> bool {
        matches!(self, Request::Flush { .. } | Request::Release { .. })
    }

    /// The files whose data the request reads or changes.
    pub(crate) fn accessed_files(&self) -> impl Iterator<Item = InodeId> {
        let files = match *self {
            Request::Copy { from, to, .. } => [Some(from.0), Some(to.0)],
            Request::Read { ino, .. }
            | Request::Write { ino, .. }
            | Request::SetAttributes { ino, .. }
            | Request::Truncate { ino, .. }
            | Request::Allocate { ino, .. }
            | Request::Seek { ino, .. } => [Some(ino), None],
            _ => [None, None],
        };
        files.into_iter().flatten()
    }

    /// Whether the thread may have gone on without waiting for this request.
    pub(crate) fn may_be_background(&self) -> bool {
        matches!(
            self,
            Request::Read { .. }
                | Request::Write { .. }
                | Request::Release { .. }
                | Request::ReleaseDirectory { .. }
        )
    }

    /// Whether Linux sends such requests while it resolves a path.
    pub(crate) fn may_resolve_path(&self) -> bool {
        matches!(
            self,
            Request::Lookup { .. }
                | Request::GetAttributes { .. }
                | Request::ReadLink { .. }
                | Request::Xattr { .. }
        )
    }
}

/// An extended attribute to set.
#[derive(Clone, Debug, PartialEq)]
pub struct NewXattr {
    pub name: Vec<u8>,
    pub value: Bytes,
    pub condition: XattrCondition,
}

/// The reply to a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Error(Status),
    Done,
    Entry(Attributes),
    /// A negative lookup result.
    Absent,
    Attributes(Attributes),
    /// The target of a symbolic link.
    Target(Vec<u8>),
    Opened(Handle),
    Created(Handle, Attributes),
    Bytes(Bytes),
    Written(u32),
    Listing(Listing),
    Space(Space),
    /// The result of `TestLock`: the range, mode and PID of the lock, if one was found.
    Lock(Option<(LockRange, LockMode, u32)>),
    /// The result of `Seek`: the offset of the data or hole.
    Sought(u64),
    Xattr(Bytes),
    /// NUL-terminated xattr names.
    Xattrs(Bytes),
}

impl Reply {
    /// The attributes in a reply that describes one inode.
    pub(crate) fn attributes(&mut self) -> Option<&mut Attributes> {
        match self {
            Reply::Entry(found) | Reply::Attributes(found) | Reply::Created(_, found) => {
                Some(found)
            }
            _ => None,
        }
    }
}

/// What the kernel may cache from a reply, and for how long. The default caches nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CachePolicy {
    /// TTL of the dentry, positive or negative.
    pub entry: Duration,
    pub attributes: Duration,
    /// Only for replies that open a file or directory.
    pub content: ContentCache,
    /// For READDIRPLUS: the dentry and attribute TTL of each entry, excluding `.` and `..`.
    pub entries: Vec<Duration>,
}

/// How an open file or directory uses the page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContentCache {
    /// No caching: every read and write becomes a request.
    #[default]
    Bypass,
    /// Drop the cached pages on open, then cache normally.
    Refill,
    /// Keep the cached pages.
    Keep,
}

/// A kernel cache invalidation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KernelInvalidation {
    /// One dentry, positive or negative. May block on the directory lock. If `parent` is a file,
    /// this only waits for its inode lock, and not on every kernel.
    Entry { parent: InodeId, name: Vec<u8> },
    /// An inode's attributes and pages. Dirty pages are written back first. May block on page
    /// locks.
    Inode { ino: InodeId },
    /// Like `Inode`, but only for the pages `first..end`.
    Pages { ino: InodeId, first: u64, end: u64 },
    /// Only the attributes of the inode. Never blocks.
    Attributes { ino: InodeId },
    /// All of the mount's dentries (FUSE_NOTIFY_INC_EPOCH). Never blocks.
    AllNames,
}

/// Directory entries after a given position. The kernel takes as many as fit into its buffer and
/// requests the rest later.
#[derive(Clone, Debug, PartialEq)]
pub struct Listing {
    /// Whether attributes were requested (READDIRPLUS).
    pub plus: bool,
    /// The position from the request.
    pub offset: u64,
    /// Attributes of the directory.
    pub directory: Attributes,
    /// Ordered by cookie. May begin with entries that the kernel already has.
    pub entries: Arc<Vec<DirectoryEntry>>,
    /// Index of the first entry after the position.
    pub start: usize,
}

/// One entry of a listing, as the kernel receives it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ListingEntry<'a> {
    pub name: &'a [u8],
    /// Inode number and kind are always valid, the other attributes only if `attributes_valid`.
    pub attributes: Attributes,
    pub attributes_valid: bool,
    /// The position after this entry.
    pub next: u64,
    /// Whether this is `.` or `..`. The kernel does not count these as lookups.
    pub dot: bool,
}

/// The number of synthetic entries that start a listing. The position after `.` is 1, and the
/// position after `..` is 2. The position after a real entry is the entry's cookie plus this value.
pub const DOT_ENTRIES: u64 = 2;

impl Listing {
    /// All entries in order. A listing from the beginning starts with `.` and `..`.
    pub fn iter(&self) -> impl Iterator<Item = ListingEntry<'_>> {
        let here = ListingEntry {
            name: b".",
            attributes: self.directory,
            attributes_valid: true,
            next: 1,
            dot: true,
        };
        let parent = Attributes { ino: self.directory.parent, ..self.directory };
        let above = ListingEntry {
            name: b"..",
            attributes: parent,
            attributes_valid: true,
            next: DOT_ENTRIES,
            dot: true,
        };
        let dots = [here, above].into_iter().skip(self.offset.min(DOT_ENTRIES) as usize);
        dots.chain(self.entries[self.start..].iter().map(|entry| ListingEntry {
            name: entry.name.as_bytes(),
            attributes: entry.attributes,
            attributes_valid: entry.attributes_valid,
            next: entry.cookie.0.saturating_add(DOT_ENTRIES),
            dot: false,
        }))
    }
}
