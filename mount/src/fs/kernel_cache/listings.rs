//! Tracks the directory listings in the kernel's readdir cache. A listing has no version, so it is
//! valid only as long as the lease under which its directory was opened.
//!
//! The cached listing outlives the dentries and attributes that came with it. `du` would then look
//! up every entry, so a valid listing is dropped too once they have expired, and READDIRPLUS renews
//! them in bulk. That would be wasted on `git status`, which lists after it has looked up.
//!
//! The cost is two more requests for a plain `ls` after a pause. Linux fetches attributes only with
//! the first buffer, about 25 entries on older kernels and 200 on recent ones. Without
//! `READDIRPLUS_AUTO`, listing a data set would load all its inodes.

use std::collections::BTreeMap;
use std::ops::Range;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::fs::requests::{ContentCache, Handle};

/// The lengths of listings that are read again for their attributes. A shorter one saves no
/// request. Of a longer one, Linux would fetch only the first buffer with READDIRPLUS.
const RENEWED_ENTRIES: Range<usize> = 4..limits::READDIR_ENTRIES_MAX;

#[derive(Debug, Default)]
struct CachedListing {
    /// The number of entries, as far as the first batch shows.
    entries: usize,
    filled: Time,
    opened: Time,
    /// The lookups since then that were too late to be a result of that open.
    lookups: usize,
}

impl CachedListing {
    /// `expiry` is when the directory's last dentry expires. If it is older than the listing, the
    /// entries are not cacheable.
    fn needs_renewal(&self, now: Time, expiry: Option<Time>) -> bool {
        RENEWED_ENTRIES.contains(&self.entries)
            && expiry.is_some_and(|expiry| self.filled < expiry && expiry <= now)
            && self.lookups <= self.entries / 4
    }
}

#[derive(Debug, Default)]
pub(super) struct Listings {
    /// The directories whose cached entries, if any, are current.
    valid: BTreeMap<InodeId, CachedListing>,
    /// The one handle per directory that uses the cache. A listing includes only entries that
    /// existed when it began. If two handles filled the cache alternately, the older one would mark
    /// it complete too early, hiding newer entries from later readers.
    handles: BTreeMap<InodeId, Handle>,
}

impl Listings {
    /// Chooses the cache mode for a directory being opened. `expiry` is when its last dentry
    /// expires.
    pub(crate) fn open(
        &mut self,
        now: Time,
        ino: InodeId,
        handle: Handle,
        is_leased: bool,
        expiry: Option<Time>,
    ) -> ContentCache {
        if !is_leased || self.handles.contains_key(&ino) {
            return ContentCache::Bypass;
        }
        self.handles.insert(ino, handle);
        if let Some(listing) = self.valid.get_mut(&ino).filter(|it| !it.needs_renewal(now, expiry))
        {
            (listing.opened, listing.lookups) = (now, 0);
            return ContentCache::Keep;
        }
        self.valid.insert(ino, CachedListing { filled: now, opened: now, ..Default::default() });
        ContentCache::Refill
    }

    /// Records the length of a directory's first batch.
    pub(crate) fn on_listed(&mut self, ino: InodeId, entries: usize) {
        self.valid.entry(ino).and_modify(|listing| listing.entries = entries);
    }

    pub(crate) fn on_lookup(&mut self, now: Time, parent: InodeId) {
        if let Some(listing) = self.valid.get_mut(&parent) {
            listing.lookups += usize::from(listing.opened + limits::SESSION_LEASE <= now);
        }
    }

    pub(crate) fn close(&mut self, ino: InodeId, handle: Handle) {
        if self.is_cached(ino, handle) {
            self.handles.remove(&ino);
        }
    }

    pub(crate) fn is_cached(&self, ino: InodeId, handle: Handle) -> bool {
        self.handles.get(&ino) == Some(&handle)
    }

    pub(crate) fn is_valid(&self, ino: InodeId) -> bool {
        self.valid.contains_key(&ino)
    }

    /// Makes the next open drop the listing. Returns whether it was valid.
    pub(crate) fn invalidate(&mut self, ino: InodeId) -> bool {
        self.valid.remove(&ino).is_some()
    }

    /// Invalidates all listings, and returns those that an open handle can still use.
    pub(crate) fn invalidate_all(&mut self) -> impl Iterator<Item = InodeId> {
        self.valid.clear();
        self.handles.keys().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.valid.len()
    }
}
