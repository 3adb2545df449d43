//! Makes system calls in a snapshot fail as they would on a read-only mount.
//!
//! The cluster rejects every change in a snapshot, which leaves two cases to the mount:
//!
//! - Opening a file for writing must fail. Otherwise, stores through a shared mapping would change
//!   what this machine reads from the snapshot.
//! - A link or rename across the boundary of a snapshot fails with `EXDEV`, so that applications
//!   fall back to copying.
//!
//! An inode never moves into a snapshot, but promoting a snapshot makes its inodes writable without
//! recalling their leases. Before an open is refused, the cluster therefore confirms that the file
//! is still read-only.

use std::collections::BTreeSet;

use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::types::{Attributes, InodeId};

use super::replies::ReplyKind;

/// The inodes that the kernel knows, and that were in a snapshot when last seen.
#[derive(Debug, Default)]
pub(super) struct SnapshotInodes(BTreeSet<InodeId>);

impl SnapshotInodes {
    pub fn record(&mut self, found: &Attributes) {
        if found.xattrs.has(XattrFlags::IN_SNAPSHOT) {
            self.0.insert(found.ino);
        } else {
            self.forget(found.ino);
        }
    }

    pub fn forget(&mut self, ino: InodeId) {
        self.0.remove(&ino);
    }

    pub fn may_contain(&self, ino: InodeId) -> bool {
        self.0.contains(&ino)
    }

    /// How to reply to a rename between these directories.
    pub fn rename_reply(&self, from: InodeId, to: InodeId) -> ReplyKind {
        let crosses = self.may_contain(from) != self.may_contain(to);
        if crosses { ReplyKind::CrossSnapshotRename } else { ReplyKind::Done }
    }

    /// How to reply to a link. Linux reports a read-only destination before it compares mounts.
    pub fn link_reply(&self, ino: InodeId, directory: InodeId) -> ReplyKind {
        let crosses = self.may_contain(ino) && !self.may_contain(directory);
        if crosses { ReplyKind::CrossSnapshotLink } else { ReplyKind::Entry }
    }
}
