//! Queues the notifications of refreshes and drains for the driver.

use std::collections::VecDeque;

use dfs_proto::types::InodeId;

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

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Notification {
    Invalidate(KernelInvalidation),
    Extend {
        ino: InodeId,
        size: u64,
    },
    /// Completes once the mount has received all requests that are now in the kernel's queue.
    QueueMarker,
    /// Completes once these threads have run; see [`super::stragglers`].
    AwaitThreads {
        ino: InodeId,
        threads: Vec<u32>,
    },
}

impl Notification {
    /// Invalidates the attributes, and writes back and drops the pages in `span`.
    pub fn drop_pages(ino: InodeId, span: Span) -> Self {
        Notification::Invalidate(match span {
            Span::ALL => KernelInvalidation::Inode { ino },
            _ if span.is_empty() => KernelInvalidation::Attributes { ino },
            Span { first, end } => KernelInvalidation::Pages { ino, first, end },
        })
    }

    /// Waits for the current holder of a file's inode lock. To invalidate a dentry, Linux locks the
    /// parent before it checks that this is a directory (`fuse_reverse_inval_entry`).
    pub fn wait_for_inode_lock(ino: InodeId) -> Self {
        Notification::Invalidate(KernelInvalidation::Entry { parent: ino, name: b"-".to_vec() })
    }

    /// The inode whose requests this may supersede, and the pages that an invalidation drops.
    pub fn target(&self) -> Option<(InodeId, Option<Span>)> {
        use KernelInvalidation::{Attributes, Inode, Pages};
        match *self {
            Self::Invalidate(Inode { ino }) => Some((ino, Some(Span::ALL))),
            Self::Invalidate(Pages { ino, first, end }) => Some((ino, Some(Span { first, end }))),
            Self::Invalidate(Attributes { ino }) => Some((ino, Some(Span::default()))),
            Self::Extend { ino, .. } => Some((ino, None)),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Notifications {
    count: u64,
    unsent: VecDeque<(u64, Notification)>,
}

impl Notifications {
    pub fn owns(id: u64) -> bool {
        id & ID_BIT != 0
    }

    /// Queues a notification and returns its ID.
    pub fn send(&mut self, notification: Notification) -> u64 {
        self.count += 1;
        let id = ID_BIT | self.count;
        self.unsent.push_back((id, notification));
        id
    }

    pub fn poll(&mut self) -> Option<(u64, Notification)> {
        self.unsent.pop_front()
    }
}
