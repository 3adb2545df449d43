//! The kernel model's handling of notifications from the daemon (fs/fuse/dev.c).

use std::ops::Range;

use dfs_mount::fs::requests::KernelInvalidation;
use dfs_proto::types::InodeId;

use super::Kernel;
use super::pages::ALL_PAGES;
use super::state::{Mode, PAGE};

impl Kernel {
    /// Executes a cache invalidation. Returns `false` if the inode is not cached.
    pub(super) async fn invalidate(&self, invalidation: KernelInvalidation) -> bool {
        match invalidation {
            KernelInvalidation::Entry { parent, name } => {
                // `fuse_reverse_inval_entry` takes the lock even if the parent is a file. Lookups
                // and directory changes hold it until they have applied their reply.
                let _lock = self.lock(parent, Mode::Exclusive).await;
                self.state(|state| {
                    if state.dentries.remove(&(parent, name)).is_some() {
                        state.invalidate_attributes(parent);
                    }
                });
                true
            }
            KernelInvalidation::Inode { ino } => self.invalidate_inode(ino, ALL_PAGES).await,
            KernelInvalidation::Pages { ino, first, end } => {
                self.invalidate_inode(ino, first..end).await
            }
            KernelInvalidation::Attributes { ino } => self.invalidate_inode(ino, 0..0).await,
            KernelInvalidation::AllNames => {
                self.state(|state| state.epoch += 1);
                true
            }
        }
    }

    /// `fuse_reverse_inval_inode`.
    async fn invalidate_inode(&self, ino: InodeId, pages: Range<u64>) -> bool {
        if !self.state(|state| state.inodes.contains_key(&ino)) {
            return false;
        }
        self.trace(format_args!("invalidates the attributes of {ino}"));
        self.state(|state| state.invalidate_attributes(ino));
        self.drop_pages(ino, pages).await;
        true
    }

    /// `fuse_notify_store` of the byte before `size`, whose copy fails. That may leave an unfilled
    /// page. Returns `false` if the inode is not cached.
    pub(super) async fn extend_size(&self, ino: InodeId, size: u64) -> bool {
        if !self.state(|state| state.inodes.contains_key(&ino)) {
            return false;
        }
        if size > self.state(|state| state.size(ino)) {
            self.state(|state| state.on_written(ino, size));
        }
        self.preempt().await;
        self.grab_page(ino, (size - 1) / PAGE).await.unlock();
        true
    }
}
