//! Queues the notifications of refreshes, drains and dentry removals for the driver.

use std::collections::VecDeque;

use dfs_proto::types::{Attributes, InodeId, Name};

use super::span::Span;
use crate::fs::requests::KernelInvalidation;

/// Distinguishes these IDs from those in [`super::invalidations`].
const ID_BIT: u64 = 1 << 63;

/// Raises the kernel's size of a file, if it is smaller. May block on the last page's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SizeExtension {
    pub id: u64,
    pub ino: InodeId,
    pub size: u64,
}

/// A system call on a file by a thread of the mount, which normally finds it with a
/// [`Request::LookupNumber`](crate::fs::requests::Request::LookupNumber).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visit {
    /// Applies the reply to that lookup, and reports what the kernel then has.
    Size,
    /// Like `Size`, but by file handle if the mount has the privilege. The lookup needs the root
    /// directory's lock, which a `link` may hold while it checks the file's permissions.
    Permissions,
    /// Waits for the current holder of the inode lock.
    Lock,
    /// Opens and closes the file, which writes its dirty pages back without dropping them.
    Flush,
    /// Starts writing back all dirty pages of the mount in large requests. Needs no lookup.
    WriteBack,
}

/// What a permission check reads from the inode. The ACL is fetched separately; see `acls`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permissions {
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
}

impl Permissions {
    /// Stands for an ID that the mount's user namespace cannot show.
    pub(crate) const UNMAPPED: u32 = u32::MAX;

    pub fn of(&Attributes { mode, uid, gid, .. }: &Attributes) -> Self {
        Permissions { mode, uid, gid }
    }

    pub(super) fn shows(self, sent: Permissions) -> bool {
        let shows = |id, sent| id == sent || id == Self::UNMAPPED;
        self.mode == sent.mode && shows(self.uid, sent.uid) && shows(self.gid, sent.gid)
    }
}

/// The result of a successful visit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visited {
    /// The attributes in the kernel's cache.
    Applied {
        size: u64,
        permissions: Permissions,
    },
    Flushed,
}

/// Work for a thread of the driver that the released [`KernelInvalidation`] cannot describe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KernelTask {
    /// Completes once the mount has received all requests that are now in the kernel's queue.
    QueueMarker,
    /// Completes once each earlier removal or expiry of a dentry in this directory has completed,
    /// or is blocked.
    RemovalMarker(InodeId),
    Visit(InodeId, Visit),
    /// Like [`Visit::Permissions`], for a directory. A process without the privilege to use file
    /// handles needs its last known path from the root.
    VisitDirectory {
        ino: InodeId,
        path: Option<Vec<Vec<u8>>>,
    },
    /// Completes once this thread is asleep, or after about a millisecond.
    AwaitSleep(u32),
    /// Makes the kernel revalidate these dentries before their next use. May block on the
    /// directory's lock.
    Expire {
        parent: InodeId,
        names: Vec<Name>,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Notification {
    Invalidate(KernelInvalidation),
    Extend { ino: InodeId, size: u64 },
    QueueMarker,
    RemovalMarker(InodeId),
    Visit(InodeId, Visit),
    Expire { parent: InodeId, names: Vec<Name> },
}

impl Notification {
    /// Invalidates the attributes, and writes back and drops the pages in `span`.
    pub(super) fn drop_pages(ino: InodeId, span: Span) -> Self {
        Notification::Invalidate(match span {
            Span::ALL => KernelInvalidation::Inode { ino },
            _ if span.is_empty() => KernelInvalidation::Attributes { ino },
            Span { first, end } => KernelInvalidation::Pages { ino, first, end },
        })
    }

    /// Like [`Visit::Lock`], before Linux 6.19. To invalidate a dentry, those versions lock the
    /// parent before they check that it is a directory (`fuse_reverse_inval_entry`).
    pub(crate) fn wait_for_inode_lock(ino: InodeId) -> Self {
        Notification::Invalidate(KernelInvalidation::Entry { parent: ino, name: b"-".to_vec() })
    }

    /// Invalidates a name that no dentry has, which still takes the lock.
    pub(crate) fn wait_for_directory_lock(parent: InodeId) -> Self {
        Notification::Invalidate(KernelInvalidation::Entry { parent, name: b".".to_vec() })
    }

    /// The inode that this concerns, and the pages that an invalidation drops.
    pub(super) fn target(&self) -> Option<(InodeId, Option<Span>)> {
        use KernelInvalidation::{Attributes, Inode, Pages};
        match *self {
            Self::Invalidate(Inode { ino }) => Some((ino, Some(Span::ALL))),
            Self::Invalidate(Pages { ino, first, end }) => Some((ino, Some(Span { first, end }))),
            Self::Invalidate(Attributes { ino }) => Some((ino, Some(Span::default()))),
            Self::Extend { ino, .. } | Self::Visit(ino, _) => Some((ino, None)),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Notifications {
    count: u64,
    unsent: VecDeque<(u64, Notification)>,
}

impl Notifications {
    pub(crate) fn owns(id: u64) -> bool {
        id & ID_BIT != 0
    }

    pub(crate) fn new_id(&mut self) -> u64 {
        self.count += 1;
        ID_BIT | self.count
    }

    /// Queues a notification and returns its ID.
    pub(crate) fn send(&mut self, notification: Notification) -> u64 {
        let id = self.new_id();
        self.unsent.push_back((id, notification));
        id
    }

    /// Whether [`Notifications::poll`] has a notification.
    pub(crate) fn has_work(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(crate) fn poll(&mut self) -> Option<(u64, Notification)> {
        self.unsent.pop_front()
    }
}
