//! The kernel model's attribute cache, including the file size (fs/fuse/inode.c and dir.c).

use std::time::Duration;

use dfs_mount::fs::requests::Request;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId};
use dfs_proto::wire::namespace::SetAttributes;

use super::Kernel;
use super::connection::user;
use super::pages::ALL_PAGES;
use super::races::Race;
use super::replies::attributes;
use super::state::{Fields, Inode, Mode, OpenFile, State};

/// The request version for replies that the kernel applies even if they were overtaken.
pub const ANY_VERSION: u64 = u64::MAX;

impl State {
    /// Makes the kernel ignore the sizes and attributes in replies to earlier requests.
    fn supersede_replies(&mut self, ino: InodeId) {
        self.attribute_version += 1;
        self.inode(ino).version = self.attribute_version;
    }

    /// Invalidates the cached attributes, and any that are in flight.
    pub fn invalidate_attributes(&mut self, ino: InodeId) {
        if self.inodes.contains_key(&ino) {
            self.supersede_replies(ino);
            self.inode(ino).keep_only(Fields::None);
        }
    }

    /// `fuse_dir_changed`. It does not affect replies in flight.
    pub fn on_directory_changed(&mut self, ino: InodeId) {
        let kept = match self.linux.keeps_permissions_of_changed_directories() {
            true => Fields::Permissions,
            false => Fields::None,
        };
        self.inodes.entry(ino).and_modify(|inode| inode.keep_only(kept));
    }

    /// `fuse_write_update_attr`.
    pub fn on_written(&mut self, ino: InodeId, end: u64) {
        self.trace(format_args!("raises the size of {ino} from {} to {end}", self.size(ino)));
        self.supersede_replies(ino);
        let inode = self.inode(ino);
        inode.attributes.size = inode.attributes.size.max(end);
        inode.keep_only(Fields::Permissions);
    }

    /// `fuse_read_update_size`. It leaves the pages beyond the new size in the cache.
    pub fn on_short_read(&mut self, ino: InodeId, end: u64, version: u64) {
        let inode = &self.inodes[&ino];
        if end >= inode.attributes.size {
            return;
        }
        let is_ignored = inode.ignores_reply(version)
            || (self.linux.needs_equal_versions() && version != inode.version);
        self.trace(format_args!("short read of {ino} ends at {end}, ignored: {is_ignored}"));
        if !is_ignored {
            self.supersede_replies(ino);
            self.inode(ino).attributes.size = end;
        }
    }

    /// `fuse_change_attributes_common`. Returns the previous attributes.
    fn install(&mut self, new: Attributes, lifetime: Duration) -> Attributes {
        let Attributes { ino, size, .. } = new;
        self.trace(format_args!("sets the size of {ino} from {} to {size}", self.size(ino)));
        self.supersede_replies(ino);
        let valid_until = self.now + lifetime;
        let inode = self.inode(ino);
        (inode.valid, inode.valid_until) = (Fields::All, valid_until);
        std::mem::replace(&mut inode.attributes, new)
    }
}

impl Kernel {
    /// `fuse_get_attr_version`. The request that follows may be queued much later.
    pub(super) async fn request_version(&self) -> u64 {
        let version = self.state(|state| state.attribute_version);
        self.preempt().await;
        version
    }

    /// `fuse_change_attributes`. Other threads use the new attributes before the old pages are
    /// gone.
    pub(super) async fn update_attributes(&self, new: Attributes, ttl: Duration, version: u64) {
        let old = self.state(|state| {
            let inode = state.inodes.entry(new.ino).or_insert_with(|| Inode::new(new));
            if inode.ignores_reply(version) {
                state.trace(format_args!("ignores the size {} of {}", new.size, new.ino));
                return None;
            }
            Some(state.install(new, ttl))
        });
        let Some(old) = old else { return };
        if version == ANY_VERSION && new.size < old.size {
            self.state(|state| state.record_race(Race::RevertedSize, new.ino, new.size..old.size));
        }
        if old.size != new.size {
            self.truncate_pages(new.ino, old.size, new.size).await;
        }
        if old.size != new.size || old.mtime != new.mtime {
            self.drop_pages(new.ino, ALL_PAGES).await;
        }
    }

    /// `fuse_update_get_attr`: asks the daemon unless these fields are cached. Returns the daemon's
    /// attributes even if the kernel ignores them.
    pub(super) async fn revalidate(
        &self,
        ino: InodeId,
        fields: Fields,
    ) -> Result<Attributes, Status> {
        let cached = self.state(|state| {
            let inode = &state.inodes[&ino];
            (state.now < inode.valid_until && fields <= inode.valid).then_some(inode.attributes)
        });
        if let Some(cached) = cached {
            return Ok(cached);
        }
        self.fetch_attributes(ino, fields).await
    }

    /// `fuse_do_getattr`.
    pub(super) async fn fetch_attributes(
        &self,
        ino: InodeId,
        fields: Fields,
    ) -> Result<Attributes, Status> {
        self.state(|state| state.acls.remove(&ino));
        let request = match fields {
            Fields::Size => Request::Revalidate { ino },
            _ => Request::GetAttributes { ino },
        };
        let version = self.request_version().await;
        let (actual, lifetime) = attributes(self.send_request(user(0), request).await.0)?;
        self.update_attributes(actual, lifetime, version).await;
        Ok(actual)
    }

    /// fstat(2).
    pub async fn getattr(&self, ino: InodeId) -> Result<Attributes, Status> {
        self.in_stat(self.revalidate(ino, Fields::All)).await
    }

    /// Runs a part of stat(2), which /proc then shows.
    pub(super) async fn in_stat<T>(&self, part: impl Future<Output = T>) -> T {
        self.state(|state| state.proc.table().in_stat.insert(state.thread));
        let result = part.await;
        self.state(|state| state.proc.table().in_stat.remove(&state.thread));
        result
    }

    /// lseek(2) with `SEEK_END`.
    pub async fn seek_end(&self, file: OpenFile) -> Result<u64, Status> {
        let _lock = self.lock(file.ino, Mode::Exclusive).await;
        self.revalidate(file.ino, Fields::Size).await?;
        self.preempt().await;
        Ok(self.state(|state| state.size(file.ino)))
    }

    /// `fuse_do_setattr`. It applies even an outdated reply, and drops no pages for a new mtime.
    pub async fn setattr(&self, ino: InodeId, set: SetAttributes) -> Result<Attributes, Status> {
        let _lock = self.lock(ino, Mode::Exclusive).await;
        if set.size.is_some() {
            self.block_writeback(ino).await;
            self.state(|state| state.inode(ino).is_size_unstable = true);
        }
        self.preempt().await;
        let (reply, _) = self.send_request(user(0), Request::SetAttributes { ino, set }).await;
        let change =
            attributes(reply).map(|(new, ttl)| (self.state(|state| state.install(new, ttl)), new));
        self.state(|state| state.unblock_writeback(ino));
        if let Ok((old, new)) = change
            && old.size != new.size
        {
            if set.size.is_none() && new.size < old.size {
                self.state(|state| {
                    state.record_race(Race::RevertedSize, new.ino, new.size..old.size)
                });
            }
            self.zero_gap(ino, old.size..new.size).await;
            self.truncate_pages(ino, old.size, new.size).await;
            self.drop_pages(ino, ALL_PAGES).await;
        }
        self.state(|state| state.inode(ino).is_size_unstable = false);
        // `fuse_setattr` expects that the ACL has followed the mode.
        if change.is_ok() {
            self.state(|state| state.acls.remove(&ino));
        }
        change.map(|(_, new)| new)
    }
}
