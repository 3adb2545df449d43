//! Makes system calls in a snapshot fail as they would on a read-only mount.
//!
//! The cluster rejects every change in a snapshot, which leaves two cases to the mount:
//!
//! - Opening a file for writing must fail. Otherwise, stores through a shared mapping would change
//!   what this machine reads from the snapshot.
//! - A link or rename across the boundary of a snapshot fails with `EXDEV`, so that applications
//!   fall back to copying.
//!
//! An inode never moves into a snapshot, but it can leave one: renaming a snapshot out of `.snap`
//! makes its inodes writable, and mounts are not notified. Before the mount refuses an open, it
//! therefore asks the cluster whether the file is still read-only.

use std::collections::BTreeSet;

use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::types::{Attributes, InodeId};

use super::replies::ReplyKind;

/// The inodes that the kernel knows, and that were in a snapshot when last seen.
#[derive(Debug, Default)]
pub(super) struct SnapshotInodes(BTreeSet<InodeId>);

impl SnapshotInodes {
    pub(crate) fn record(&mut self, found: &Attributes) {
        if found.xattrs.has(XattrFlags::IN_SNAPSHOT) {
            self.0.insert(found.ino);
        } else {
            self.forget(found.ino);
        }
    }

    pub(crate) fn forget(&mut self, ino: InodeId) {
        self.0.remove(&ino);
    }

    pub(crate) fn may_contain(&self, ino: InodeId) -> bool {
        self.0.contains(&ino)
    }

    /// How to reply to a rename between these directories.
    pub(crate) fn rename_reply(&self, from: InodeId, to: InodeId) -> ReplyKind {
        let crosses = self.may_contain(from) != self.may_contain(to);
        if crosses { ReplyKind::CrossSnapshotRename } else { ReplyKind::Done }
    }

    /// How to reply to a link. Only a link out of a snapshot gets `EXDEV`. A link into a snapshot
    /// gets `EROFS`, because Linux checks for a read-only destination first.
    pub(crate) fn link_reply(&self, ino: InodeId, directory: InodeId) -> ReplyKind {
        let crosses = self.may_contain(ino) && !self.may_contain(directory);
        if crosses { ReplyKind::CrossSnapshotLink } else { ReplyKind::Entry }
    }
}
