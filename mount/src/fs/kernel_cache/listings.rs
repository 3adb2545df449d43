//! Tracks the directory listings in the kernel's readdir cache. A listing has no version, so it is
//! valid only as long as the lease under which its directory was opened.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::types::InodeId;

use crate::fs::requests::{ContentCache, Handle};

#[derive(Debug, Default)]
pub(super) struct Listings {
    /// The directories whose cached entries, if any, are current.
    valid: BTreeSet<InodeId>,
    /// The one handle per directory that uses the cache. A listing includes only entries that
    /// existed when it began. If two handles filled the cache alternately, the older one would mark
    /// it complete too early, hiding newer entries from later readers.
    handles: BTreeMap<InodeId, Handle>,
}

impl Listings {
    /// Chooses the cache mode for a directory being opened.
    pub fn open(&mut self, ino: InodeId, handle: Handle, is_leased: bool) -> ContentCache {
        if !is_leased || self.handles.contains_key(&ino) {
            return ContentCache::Bypass;
        }
        self.handles.insert(ino, handle);
        if self.valid.insert(ino) { ContentCache::Refill } else { ContentCache::Keep }
    }

    pub fn close(&mut self, ino: InodeId, handle: Handle) {
        if self.is_cached(ino, handle) {
            self.handles.remove(&ino);
        }
    }

    pub fn is_cached(&self, ino: InodeId, handle: Handle) -> bool {
        self.handles.get(&ino) == Some(&handle)
    }

    pub fn is_valid(&self, ino: InodeId) -> bool {
        self.valid.contains(&ino)
    }

    /// Makes the next open drop the listing. Returns whether it was valid.
    pub fn invalidate(&mut self, ino: InodeId) -> bool {
        self.valid.remove(&ino)
    }

    /// Invalidates all listings, and returns those that an open handle can still use.
    pub fn invalidate_all(&mut self) -> impl Iterator<Item = InodeId> {
        self.valid.clear();
        self.handles.keys().copied()
    }

    pub fn len(&self) -> usize {
        self.valid.len()
    }
}
