//! The kernel's caches across a change of the mount process.
//!
//! A successor does not know the kernel's lookup counts. It therefore invalidates every recalled
//! inode, and does not trust a FORGET: one that includes earlier lookups can cancel a new lookup
//! that has overtaken it.
//!
//! A retired process does not see the requests in flight. It answers recalls only by expiring
//! attributes and waiting for dentries to expire, which needs no kernel lock, and leaves the pages
//! to its successor.

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::KernelCache;
use super::files::Files;
use super::listings::Listings;
use crate::fs::ledger::OpenHandle;
use crate::fs::requests::{ContentCache, Handle};

impl KernelCache {
    /// Whether the handle of this file or directory uses the page cache.
    pub(crate) fn is_cached(&self, ino: InodeId, handle: Handle) -> bool {
        self.files.is_cached(handle) || self.listings.is_cached(ino, handle)
    }

    /// Adds the handles of the previous process, and drops their pages. Other inodes lose theirs
    /// when they are opened.
    pub(crate) fn inherit(&mut self, now: Time, handles: &[OpenHandle]) {
        self.is_inherited = true;
        for &OpenHandle { handle, ino, is_directory, is_cached, mode, .. } in handles {
            if !is_directory {
                let how = if is_cached { ContentCache::Refill } else { ContentCache::Bypass };
                self.files.inherit(ino, handle, mode.unwrap_or_default(), how);
            } else if is_cached {
                self.listings.open(now, ino, handle, true, None);
            }
        }
        self.listings.invalidate_all().for_each(|ino| self.invalidations.drop_pages(ino));
        self.advance(now);
    }

    /// Stops tracking the dentries of evicted directories once they have expired.
    pub(super) fn forget_evicted_directories(
        &mut self,
        now: Time,
        lookups: impl Fn(InodeId) -> u64,
    ) {
        let has_expired = |ino: &&InodeId| {
            self.ttls.expiry(**ino).is_none_or(|expiry| expiry <= now) || lookups(**ino) > 0
        };
        let count = self.evicted_directories.iter().take_while(has_expired).count();
        let evicted = self.evicted_directories.drain(..count).filter(|ino| lookups(*ino) == 0);
        for ino in evicted {
            self.ttls.forget(ino);
            self.names.forget(ino);
        }
    }

    pub(crate) fn has_drains(&self) -> bool {
        !self.drains.is_empty()
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.has_drains()
            && self.unsent_replies.is_empty()
            && !self.files.is_refreshing()
            && self.names.is_idle()
    }

    pub(crate) fn retire(&mut self) {
        self.has_epochs = false;
        self.names.is_retired = true;
        self.acls.drop_all(&mut self.invalidations);
        self.is_retired = true;
        self.files = Files::default();
        self.listings = Listings::default();
    }
}
