//! The directory entry cache: positive entries, negative entries, and listings with their readdir
//! cookies.
//!
//! A directory's entries may be used only while the session holds its `NAMES` delegation (see
//! [`super::delegations`]). An entry stores just the inode number, because attributes need a `READ`
//! delegation on the inode. Memory is bounded by evicting whole directories in LRU order.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits;
use dfs_proto::types::{Cookie, InodeId, Name, SNAPSHOTS};
use dfs_proto::wire::namespace::DirectoryEntry;

use crate::lru::Lru;

/// Maximum number of entries in a cached listing.
const LISTING_ENTRIES_MAX: usize = 1 << 14;

/// Lookup misses in one directory before its listing is prefetched.
const PREFETCH_MISSES_MIN: u32 = 2;
/// A prefetched listing counts as useful after this many hits.
const USEFUL_HITS_MIN: u32 = 128;
/// While a listing is being prefetched page by page, at most this many lookup misses trigger the
/// next page. That many misses cost about as much as fetching a page.
pub(super) const MISSES_PER_PAGE_MAX: u32 = 16;
/// A listing page is *unsettled* if at least this many of its entries had no valid attributes,
/// because other sessions were writing those files. Such a page is worth fetching again later.
const UNSETTLED_ENTRIES_MIN: usize = 4;
/// The listings of a directory's subdirectories are prefetched once at least `SIBLING_LISTINGS_MIN`
/// of them, and at least one in `SIBLINGS_PER_MISS`, had to be listed on demand. Each further
/// lookup miss then prefetches up to `SIBLINGS_PER_MISS` listings.
const SIBLING_LISTINGS_MIN: usize = 4;
const SIBLINGS_PER_MISS: usize = 8;

/// Memory per directory, entry or [`ListedEntry`], excluding the name itself.
const OVERHEAD_BYTES: usize = 96;

/// The cached state of one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Present(InodeId),
    Absent,
    Unknown,
}

/// One entry of a directory listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedEntry {
    pub(crate) cookie: Cookie,
    pub(crate) name: Name,
    pub(crate) ino: InodeId,
}

#[derive(Debug, Default)]
struct Directory {
    entries: BTreeMap<Name, Entry>,
    /// Whether names that are not in `entries` are known to be absent.
    entries_complete: bool,
    /// A prefix of the listing, read without an intervening change.
    listing: Vec<ListedEntry>,
    /// Whether `listing` reaches the end of the directory.
    listing_complete: bool,
    /// The last cookie that the directory had assigned when `listing` was read.
    newest_cookie: Cookie,
    /// Lookup hits and misses since the last prefetch.
    hits: u32,
    misses: u32,
    /// Number of misses that triggers the next prefetch.
    misses_max: u32,
    /// The cookie from which to refetch each unsettled page; see [`UNSETTLED_ENTRIES_MIN`].
    unsettled: BTreeSet<Cookie>,
    /// Number of subdirectories that were listed because of lookup misses or changes.
    listed_children: usize,
    /// Number of entries of `listing` that [`DentryCache::next_siblings`] has already returned.
    siblings_returned: usize,
    bytes: usize,
}

impl Directory {
    fn new() -> Self {
        Directory { misses_max: PREFETCH_MISSES_MIN, bytes: OVERHEAD_BYTES, ..Directory::default() }
    }

    fn entry(&self, name: &Name) -> Entry {
        // The snapshot directory is hidden from listings, so even a complete listing does not prove
        // its absence.
        let is_listed = name.as_bytes() != SNAPSHOTS;
        self.entries.get(name).copied().unwrap_or(if self.entries_complete && is_listed {
            Entry::Absent
        } else {
            Entry::Unknown
        })
    }
}

/// Cached entries and listings, by directory.
#[derive(Debug, Default)]
pub(crate) struct DentryCache {
    directories: Lru<InodeId, Directory>,
    bytes: usize,
    bytes_max: usize,
}

impl DentryCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        DentryCache { directories: Lru::default(), bytes: 0, bytes_max }
    }

    pub(crate) fn evictions(&self) -> u64 {
        self.directories.evictions
    }

    pub(crate) fn entry(&mut self, directory: InodeId, name: &Name) -> Entry {
        let Some(cached) = self.directories.use_mut(&directory) else { return Entry::Unknown };
        let entry = cached.entry(name);
        cached.hits = cached.hits.saturating_add(u32::from(entry != Entry::Unknown));
        entry
    }

    /// Like [`DentryCache::entry`], without marking the directory as used.
    pub(crate) fn peek(&self, directory: InodeId, name: &Name) -> Entry {
        self.directories.get(&directory).map_or(Entry::Unknown, |cached| cached.entry(name))
    }

    pub(crate) fn store(&mut self, directory: InodeId, name: &Name, entry: Entry) {
        let cached = self.directory(directory);
        if cached.entries.insert(name.clone(), entry).is_none() {
            cached.bytes += name.as_bytes().len() + OVERHEAD_BYTES;
            self.bytes += name.as_bytes().len() + OVERHEAD_BYTES;
        }
        self.shrink();
    }

    /// Whether the beginning of the listing is known.
    pub(crate) fn has_listing(&self, directory: InodeId) -> bool {
        let cached = self.directories.get(&directory);
        cached.is_some_and(|cached| cached.listing_complete || !cached.listing.is_empty())
    }

    /// Whether the complete listing is known.
    pub(crate) fn is_complete(&self, directory: InodeId) -> bool {
        self.directories.get(&directory).is_some_and(|cached| cached.listing_complete)
    }

    /// Records a lookup miss. After enough misses, returns the cookie from which to prefetch the
    /// listing.
    ///
    /// Prefetching is wasted on an application that looks up only a few names in a large directory,
    /// so the threshold doubles each time unless the last prefetch produced many hits. `may_cache`
    /// is false if the session cannot afford the listing or could not cache it, as in a directory
    /// that other sessions keep changing.
    pub(crate) fn on_miss(&mut self, directory: InodeId, may_cache: bool) -> Option<Cookie> {
        let cached = self.directory(directory);
        cached.misses = cached.misses.saturating_add(1);
        if cached.hits >= USEFUL_HITS_MIN && !cached.entries_complete {
            cached.misses_max = PREFETCH_MISSES_MIN;
        }
        // If the entries are complete, misses are due to other sessions' changes. Only the pages
        // that lacked attributes are then fetched again, since their writers may have finished.
        let next = if cached.entries_complete {
            cached.unsettled.first().copied()
        } else {
            let end = cached.listing.last().map_or(Cookie(0), |listed| listed.cookie);
            (cached.listing.len() + limits::READDIR_ENTRIES_MAX <= LISTING_ENTRIES_MAX)
                .then_some(end)
        };
        let due = next.filter(|_| cached.misses >= cached.misses_max && may_cache);
        if due.is_some() {
            cached.hits = 0;
            cached.misses = 0;
            cached.misses_max = cached.misses_max.saturating_mul(2);
        }
        self.shrink();
        due
    }

    /// Records a lookup miss in an unlisted subdirectory of `parent`, and whether it caused a
    /// listing. If the lookups are spread over many subdirectories, returns the next few children
    /// of `parent` to list.
    pub(crate) fn next_siblings(&mut self, parent: InodeId, caused_listing: bool) -> Vec<InodeId> {
        let Some(cached) = self.directories.get_mut(&parent) else { return Vec::new() };
        cached.listed_children += usize::from(caused_listing);
        let needed = SIBLING_LISTINGS_MIN.max(cached.listing.len() / SIBLINGS_PER_MISS);
        if cached.listed_children < needed {
            return Vec::new();
        }
        let next = cached.listing.iter().skip(cached.siblings_returned).take(SIBLINGS_PER_MISS);
        cached.siblings_returned += next.len();
        next.map(|listed| listed.ino).collect()
    }

    /// Records that a subdirectory of `parent` had to be listed for its write delegation.
    pub(crate) fn on_child_listed(&mut self, parent: InodeId) {
        if let Some(cached) = self.directories.get_mut(&parent) {
            cached.listed_children += 1;
        }
    }

    /// Records that the directory is new and empty.
    pub(crate) fn store_empty(&mut self, directory: InodeId) {
        self.invalidate_directory(directory);
        let cached = self.directory(directory);
        cached.entries_complete = true;
        cached.listing_complete = true;
        self.shrink();
    }

    /// Records the complete listing of the directory.
    pub(crate) fn store_complete(
        &mut self,
        directory: InodeId,
        listing: Vec<ListedEntry>,
        newest_cookie: Cookie,
    ) {
        self.store_empty(directory);
        let cached = self.directory(directory);
        cached.newest_cookie = newest_cookie;
        let bytes: usize =
            listing.iter().map(|listed| 2 * (listed.name.as_bytes().len() + OVERHEAD_BYTES)).sum();
        for listed in &listing {
            cached.entries.insert(listed.name.clone(), Entry::Present(listed.ino));
        }
        cached.listing = listing;
        cached.bytes += bytes;
        self.bytes += bytes;
        self.shrink();
    }

    /// Caches the page of a listing that follows the cookie `after`. `newest_cookie` is the last
    /// cookie that the directory has assigned, and `end` marks the last page.
    pub(crate) fn store_listing(
        &mut self,
        directory: InodeId,
        after: Cookie,
        entries: &[DirectoryEntry],
        newest_cookie: Cookie,
        end: bool,
    ) {
        if after == Cookie(0) {
            self.invalidate_listing(directory);
        }
        let cached = self.directory(directory);
        let being_written = entries.iter().filter(|entry| !entry.attributes_valid).count();
        if being_written >= UNSETTLED_ENTRIES_MIN {
            if cached.unsettled.len() < LISTING_ENTRIES_MAX / limits::READDIR_ENTRIES_MAX {
                cached.unsettled.insert(after);
            }
        } else if cached.unsettled.remove(&after) {
            cached.misses_max = PREFETCH_MISSES_MIN;
        }
        let reached = cached.listing.last().map_or(Cookie(0), |listed| listed.cookie);
        if cached.listing_complete
            || reached != after
            || cached.listing.len() + entries.len() > LISTING_ENTRIES_MAX
        {
            // The page does not continue the cached listing, or would make it too long. Cache its
            // entries for lookups only.
            entries.iter().for_each(|entry| {
                self.store(directory, &entry.name, Entry::Present(entry.attributes.ino))
            });
            return self.shrink();
        }
        cached.newest_cookie = newest_cookie;
        // The listing is making progress, so prefetch its next page soon. The first page is no sign
        // of progress, because each change to the directory restarts the listing.
        if after != Cookie(0) && being_written < UNSETTLED_ENTRIES_MIN {
            cached.misses_max = cached.misses_max.min(MISSES_PER_PAGE_MAX);
        }
        let mut bytes = 0;
        for entry in entries {
            bytes += entry.name.as_bytes().len() + OVERHEAD_BYTES;
            let cookie = entry.cookie;
            let name = entry.name.clone();
            let ino = entry.attributes.ino;
            if cached.entries.insert(name.clone(), Entry::Present(ino)).is_none() {
                bytes += name.as_bytes().len() + OVERHEAD_BYTES;
            }
            cached.listing.push(ListedEntry { cookie, name, ino });
        }
        if end {
            // The listing contains all names, so a name without an entry is absent.
            cached.listing_complete = true;
            cached.entries_complete = true;
        }
        cached.bytes += bytes;
        self.bytes += bytes;
        self.shrink();
    }

    /// Returns up to `limit` entries after the cookie, and whether they reach the end of the
    /// directory. `None` on a cache miss.
    pub(crate) fn list(
        &mut self,
        directory: InodeId,
        after: Cookie,
        limit: usize,
    ) -> Option<(Vec<ListedEntry>, bool)> {
        let cached = self.directories.use_mut(&directory)?;
        let first = cached.listing.partition_point(|listed| listed.cookie <= after);
        let rest = &cached.listing[first..];
        let (page, left) = rest.split_at(rest.len().min(limit.max(1)));
        if page.is_empty() && !cached.listing_complete {
            return None;
        }
        Some((page.to_vec(), left.is_empty() && cached.listing_complete))
    }

    /// The last cookie that the directory had assigned when its listing was read.
    pub(super) fn newest_cookie(&self, directory: InodeId) -> Cookie {
        self.directories.get(&directory).map_or(Cookie(0), |cached| cached.newest_cookie)
    }

    /// The cached entries that exist.
    pub(super) fn present(&self, directory: InodeId) -> impl Iterator<Item = (&Name, InodeId)> {
        let entries = self.directories.get(&directory).into_iter().flat_map(|it| &it.entries);
        entries.filter_map(|(name, entry)| match entry {
            Entry::Present(ino) => Some((name, *ino)),
            Entry::Absent | Entry::Unknown => None,
        })
    }

    /// Invalidates one entry.
    pub(crate) fn invalidate(&mut self, directory: InodeId, name: &Name) {
        let Some(cached) = self.directories.get_mut(&directory) else { return };
        if cached.entries_complete {
            return self.store(directory, name, Entry::Unknown);
        }
        if cached.entries.remove(name).is_some() {
            cached.bytes -= name.as_bytes().len() + OVERHEAD_BYTES;
            self.bytes -= name.as_bytes().len() + OVERHEAD_BYTES;
        }
    }

    /// Invalidates the listing but keeps the entries.
    pub(crate) fn invalidate_listing(&mut self, directory: InodeId) {
        let Some(cached) = self.directories.get_mut(&directory) else { return };
        let bytes: usize =
            cached.listing.iter().map(|listed| listed.name.as_bytes().len() + OVERHEAD_BYTES).sum();
        cached.listing = Vec::new();
        cached.listing_complete = false;
        cached.bytes -= bytes;
        self.bytes -= bytes;
    }

    pub(crate) fn invalidate_directory(&mut self, directory: InodeId) {
        if let Some(cached) = self.directories.remove(&directory) {
            self.bytes -= cached.bytes;
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = DentryCache::new(self.bytes_max);
    }

    /// Asserts that memory is accounted correctly and is within the limit.
    pub(crate) fn check_invariants(&self) {
        assert!(self.bytes <= self.bytes_max);
        self.directories.check_invariants();
        assert_eq!(
            self.bytes,
            self.directories.iter().map(|(_, cached)| cached.bytes).sum::<usize>()
        );
        for (_, cached) in self.directories.iter() {
            let names =
                cached.entries.keys().chain(cached.listing.iter().map(|listed| &listed.name));
            assert_eq!(
                cached.bytes,
                OVERHEAD_BYTES
                    + names.map(|name| name.as_bytes().len() + OVERHEAD_BYTES).sum::<usize>()
            );
            assert!(cached.listing.is_sorted_by_key(|listed| listed.cookie));
            assert!(
                cached.listing.last().is_none_or(|listed| listed.cookie <= cached.newest_cookie)
            );
        }
    }

    /// Returns the record of the directory. Creates it if there is none.
    fn directory(&mut self, directory: InodeId) -> &mut Directory {
        let bytes = &mut self.bytes;
        self.directories.use_or_insert(directory, || {
            *bytes += OVERHEAD_BYTES;
            Directory::new()
        })
    }

    fn shrink(&mut self) {
        while self.bytes > self.bytes_max {
            let Some((_, oldest)) = self.directories.pop_oldest() else { break };
            self.bytes -= oldest.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::types::Attributes;

    const DIRECTORY: InodeId = InodeId(1);

    fn name(text: &str) -> Name {
        Name::new(text.as_bytes()).unwrap()
    }

    fn entry(n: u64) -> DirectoryEntry {
        let attributes =
            Attributes { parent: DIRECTORY, ..crate::tests::blank_for_test(InodeId(100 + n)) };
        DirectoryEntry {
            name: name(&n.to_string()),
            cookie: Cookie(n),
            attributes,
            attributes_valid: true,
        }
    }

    #[test]
    fn complete_listing_implies_negative_entries() {
        let mut names = DentryCache::new(1 << 20);
        names.store_listing(DIRECTORY, Cookie(0), &[entry(1), entry(2)], Cookie(8), false);
        assert_eq!(names.entry(DIRECTORY, &name("1")), Entry::Present(InodeId(101)));
        assert_eq!(names.entry(DIRECTORY, &name("x")), Entry::Unknown);
        assert_eq!(names.list(DIRECTORY, Cookie(2), 9), None);
        names.store_listing(DIRECTORY, Cookie(7), &[entry(8)], Cookie(8), true);
        assert_eq!(names.entry(DIRECTORY, &name("x")), Entry::Unknown, "the listing has a gap");
        names.store_listing(DIRECTORY, Cookie(2), &[entry(3)], Cookie(8), true);
        assert_eq!(names.entry(DIRECTORY, &name("x")), Entry::Absent);
        assert_eq!(
            names.entry(DIRECTORY, &Name::snapshots()),
            Entry::Unknown,
            "listings omit the snapshot directory, so it may still exist"
        );
        let (listing, end) = names.list(DIRECTORY, Cookie(1), 1).unwrap();
        assert_eq!((listing.len(), listing[0].ino, end), (1, InodeId(102), false));
        let (listing, end) = names.list(DIRECTORY, Cookie(2), 1).unwrap();
        assert_eq!((listing[0].ino, end), (InodeId(103), true));
        assert_eq!(names.list(DIRECTORY, Cookie(3), 1), Some((Vec::new(), true)));
        names.check_invariants();
    }

    #[test]
    fn invalidating_one_entry_keeps_others() {
        let mut names = DentryCache::new(1 << 20);
        names.store_empty(DIRECTORY);
        assert_eq!(names.list(DIRECTORY, Cookie(0), 5), Some((Vec::new(), true)));
        names.store(DIRECTORY, &name("a"), Entry::Present(InodeId(5)));
        names.invalidate_listing(DIRECTORY);
        assert_eq!(names.list(DIRECTORY, Cookie(0), 5), None);
        names.invalidate(DIRECTORY, &name("b"));
        assert_eq!(names.entry(DIRECTORY, &name("b")), Entry::Unknown);
        assert_eq!(names.entry(DIRECTORY, &name("c")), Entry::Absent);
        assert_eq!(names.entry(DIRECTORY, &name("a")), Entry::Present(InodeId(5)));
        names.check_invariants();
        names.invalidate_directory(DIRECTORY);
        assert_eq!(names.entry(DIRECTORY, &name("a")), Entry::Unknown);
        names.check_invariants();
    }

    #[test]
    fn useless_prefetches_back_off() {
        let mut names = DentryCache::new(1 << 20);
        let mut listings = 0;
        for n in 0..10_000 {
            assert_eq!(names.entry(DIRECTORY, &name(&n.to_string())), Entry::Unknown);
            listings += usize::from(names.on_miss(DIRECTORY, true).is_some());
        }
        assert_eq!(listings, 12, "the number of misses between prefetches must double each time");
        // All names are known, except one that another session is changing.
        names.store_empty(DIRECTORY);
        names.invalidate(DIRECTORY, &name("new"));
        names.invalidate_listing(DIRECTORY);
        assert!((0..100).all(|_| names.on_miss(DIRECTORY, true).is_none()));
        // The cached listing has reached its maximum length.
        let mut names = DentryCache::new(1 << 24);
        let all: Vec<DirectoryEntry> = (1..=LISTING_ENTRIES_MAX as u64).map(entry).collect();
        names.store_listing(DIRECTORY, Cookie(0), &all, Cookie(1 << 20), false);
        assert!((0..100).all(|_| names.on_miss(DIRECTORY, true).is_none()));
    }

    #[test]
    fn page_is_refetched_until_its_writers_finish() {
        let mut names = DentryCache::new(1 << 20);
        let mut page: Vec<DirectoryEntry> = (1..=10).map(entry).collect();
        for (is_valid, listings) in [(false, 5), (true, 0)] {
            page.iter_mut().for_each(|entry| entry.attributes_valid = is_valid);
            names.store_listing(DIRECTORY, Cookie(0), &page, Cookie(10), true);
            assert_eq!((0..100).filter_map(|_| names.on_miss(DIRECTORY, true)).count(), listings);
        }
    }

    #[test]
    fn lru_directory_is_evicted_at_memory_limit() {
        let mut names = DentryCache::new(10 * (OVERHEAD_BYTES + 1));
        names.store(InodeId(1), &name("a"), Entry::Absent);
        names.store(InodeId(2), &name("a"), Entry::Absent);
        names.entry(InodeId(1), &name("a"));
        for n in 0..6 {
            names.store(InodeId(3), &name(&n.to_string()), Entry::Absent);
            names.check_invariants();
        }
        assert_eq!(names.entry(InodeId(2), &name("a")), Entry::Unknown);
        assert_eq!(names.entry(InodeId(1), &name("a")), Entry::Absent);
        for n in 0..9 {
            names.store(InodeId(3), &name(&n.to_string()), Entry::Absent);
            names.check_invariants();
        }
        assert_eq!(names.entry(InodeId(1), &name("a")), Entry::Unknown);
    }
}
