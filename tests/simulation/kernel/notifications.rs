//! The kernel model's handling of notifications from the daemon (fs/fuse/dev.c).

use std::ops::Range;

use dfs_mount::fs::kernel_cache::Permissions;
use dfs_mount::fs::kernel_cache::notifications::{Visit, Visited};
use dfs_mount::fs::requests::{KernelInvalidation, Request};
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, Name, ROOT};

use super::Kernel;
use super::connection::user;
use super::pages::ALL_PAGES;
use super::replies::entry;
use super::state::{Fields, Mode, PAGE};
use super::threads::Guard;

impl Kernel {
    /// Executes a cache invalidation. Returns `false` if the inode is not cached.
    pub(super) async fn invalidate(&self, invalidation: KernelInvalidation) -> bool {
        match invalidation {
            KernelInvalidation::Entry { parent, name } => {
                if let Some(_lock) = self.lock_dentry(parent, &name).await {
                    self.state(|state| state.drop_dentry(parent, &name));
                }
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

    /// FUSE_EXPIRE_ONLY.
    pub(super) async fn expire(&self, parent: InodeId, name: &[u8]) {
        if let Some(_lock) = self.lock_dentry(parent, name).await {
            self.state(|state| {
                state
                    .dentries
                    .entry((parent, name.to_vec()))
                    .and_modify(|it| it.valid_until = Time(0));
            });
        }
    }

    /// Blocks until each of the directory's dentry removals has been reported or is blocked.
    pub(super) async fn wait_for_removals(&self, directory: InodeId) {
        let marker = self.state(|state| state.thread);
        self.wait_until(|state| {
            let mut earlier = state.removals.range(..marker);
            earlier.all(|(_, &(ino, waits))| ino != directory || (waits && state.is_locked(ino)))
        })
        .await
    }

    /// The first part of `fuse_reverse_inval_entry`. Returns `None` if it finds no dentry.
    async fn lock_dentry(&self, parent: InodeId, name: &[u8]) -> Option<Guard> {
        let find = || self.state(|state| Some(state.dentries.get(&(parent, name.to_vec()))?.ino));
        if !self.linux().locks_any_parent() {
            find().flatten()?;
        }
        // Lookups and directory changes hold the lock until they have applied their reply.
        self.state(|state| state.removals.insert(state.thread, (parent, true)));
        let lock = self.lock(parent, Mode::Exclusive).await;
        self.state(|state| state.removals.insert(state.thread, (parent, false)));
        find()?;
        self.state(|state| state.on_directory_changed(parent));
        Some(lock)
    }

    /// A thread of the daemon looks a file up in the root directory. Returns `None` if that
    /// fails.
    pub(super) async fn visit(&self, ino: InodeId, visit: Visit) -> Option<Visited> {
        self.preempt().await;
        if visit == Visit::WriteBack {
            // The other files would be written back too.
            self.state(|state| state.inodes.contains_key(&ino)).then_some(())?;
            self.write_back(ino, ALL_PAGES).await;
            return None;
        }
        self.state(|state| state.adopt(ROOT));
        if visit == Visit::Permissions && self.has_handle(ino) {
            self.fetch_attributes(ino, Fields::All).await.ok()?;
            return self.read_cache(ino).await;
        }

        let root_lock = self.lock(ROOT, Mode::Shared).await;
        let version = self.request_version().await;
        let found =
            entry(self.send_request(user(0), Request::LookupNumber { ino }).await.0).ok()?;
        self.count_lookup(&found.attributes);
        self.update_attributes(found.attributes?, found.attributes_lifetime, version).await;
        drop(root_lock);
        match visit {
            Visit::Size | Visit::Permissions | Visit::WriteBack => {}
            Visit::Lock => drop(self.lock(ino, Mode::Exclusive).await),
            Visit::Flush => self.close(self.open(ino, libc::O_RDONLY).await.ok()?).await.ok()?,
        }
        let cached = self.read_cache(ino).await?;
        Some(if visit == Visit::Flush { Visited::Flushed } else { cached })
    }

    /// A daemon that cannot see the threads stands for one that may not use file handles either.
    fn has_handle(&self, ino: InodeId) -> bool {
        self.state(|state| !state.hides_threads && state.inodes.contains_key(&ino))
    }

    /// A thread of the daemon opens the directory, and calls statx(2) with `AT_STATX_FORCE_SYNC`.
    pub(super) async fn visit_directory(
        &self,
        ino: InodeId,
        path: Option<Vec<Vec<u8>>>,
    ) -> Option<Visited> {
        self.preempt().await;
        self.state(|state| state.adopt(ROOT));
        if !self.has_handle(ino) {
            let names = path?.into_iter().map(|name| Name::new(name).expect("a name"));
            self.walk(ROOT, &Vec::from_iter(names)).await.ok().filter(|found| *found == ino)?;
        }
        self.fetch_attributes(ino, Fields::All).await.ok()?;
        self.read_cache(ino).await
    }

    /// statx(2) with `AT_STATX_DONT_SYNC`.
    async fn read_cache(&self, ino: InodeId) -> Option<Visited> {
        self.preempt().await;
        let cached = self.state(|state| Some(state.inodes.get(&ino)?.attributes))?;
        Some(Visited::Applied { size: cached.size, permissions: Permissions::of(&cached) })
    }

    /// `fuse_reverse_inval_inode`.
    async fn invalidate_inode(&self, ino: InodeId, pages: Range<u64>) -> bool {
        if !self.state(|state| state.inodes.contains_key(&ino)) {
            return false;
        }
        self.trace(format_args!("invalidates the attributes of {ino}"));
        self.state(|state| state.invalidate_attributes(ino));
        self.state(|state| state.acls.remove(&ino));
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
