//! Shares unchanged files between successive images of a directory, as `rsync --link-dest` does.
//!
//! An image is the frozen (immutable) copy of a directory that forks share. A change to one file
//! invalidates its directory's image. The next image needs its own entries, but they can refer to
//! the frozen files of an earlier image that is still in use.

use dfs_proto::types::InodeId;

use crate::namespace::state::Namespace;
use crate::namespace::tables::{Inode, NameBytes};

impl Namespace {
    /// Replaces each unchanged file in `entries`, which are about to be added to `image`, with its
    /// frozen copy from the directory's newest finished image.
    #[inline(never)] // Keeps the stack frames of the recursive caller small.
    pub(super) fn reuse_frozen_files(
        &self,
        directory: InodeId,
        image: &Inode,
        entries: &mut [(NameBytes, InodeId)],
    ) {
        let Some(previous) = self.store.newest_image(directory) else { return };
        // If an earlier log entry froze part of a file, finish that copy instead of reusing one.
        let pending = image.frozen().and_then(|frozen| self.store.inode(frozen.pending));
        let pending = pending.and_then(|inode| inode.backref.source()).map(|(ino, _)| ino);
        for (name, ino) in entries {
            if let Some(entry) = self.store.entry(previous, name)
                && pending != Some(*ino)
                && self.is_current_copy(entry.ino, *ino)
            {
                *ino = entry.ino;
            }
        }
    }

    /// Whether freezing the file `ino` would duplicate `frozen`. Comparing the inodes is enough,
    /// because every change to data or extended attributes increments a version in the inode.
    /// A read changes only the access time, which is not worth a copy.
    ///
    /// Returns false for hard-linked files. `freeze_entries` assumes that an already frozen file
    /// comes from a fork, where each link has become a separate file. It would therefore lose the
    /// links of a reused file.
    fn is_current_copy(&self, frozen: InodeId, ino: InodeId) -> bool {
        let (Some(copy), Some(inode)) = (self.store.inode(frozen), self.store.inode(ino)) else {
            return false;
        };
        !inode.is_directory()
            && copy.backref.source() == Some((ino, false))
            && *inode
                == Inode {
                    links: 1,
                    backref: inode.backref,
                    atime: inode.atime,
                    ..copy.into_owned()
                }
    }
}
