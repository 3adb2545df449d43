//! The cache of [packed pages](dfs_proto::wire::file_page) of small files, which holds data sets
//! that exceed the delegation table. The caller ensures that a directory has pages only while the
//! session holds its `FILES` delegation.
//!
//! Pages stay encoded, and are indexed by a hash of directory and name. A recall names only the
//! inode, so it is recorded beside the pages, and *voids* the inode's rows in all pages that
//! arrived before it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_proto::types::{Cookie, InodeId, Name, Timestamp};
use dfs_proto::wire::file_page::Row;
use dfs_proto::wire::namespace::FilePage;

use super::allowance::{Allowance, QUERY_BYTES};
use super::hashed_entry::hash_of;
use super::read_times::{FileTimes, ReadTimes};
use crate::config::{CACHE_BYTES_DEFAULT, TABLE_SHARE};
use crate::lru::Lru;

/// Pages may take this many times the memory of the layout cache. They borrow it from the chunk
/// cache.
pub(crate) const TABLES: usize = 3;

/// Memory per row in the index, per voided inode, and per page or directory in the maps.
const INDEX_BYTES: usize = 24;
const VOIDED_BYTES: usize = 32;
const OVERHEAD_BYTES: usize = 256;
/// Voided inodes and access times may each take a quarter of the cache, after which it starts over.
const VOIDED_SHARE: usize = 4;
/// Access times are kept only for inodes near those of a row, so that other users' data sets do not
/// evict this one.
const BLOCK_INODES: u64 = 1024;
/// A directory is fetched again after one miss per this many entries, which costs about the same.
const ENTRIES_PER_MISS: usize = 4;
const REFETCH_MISSES_MIN: usize = 8;
/// A row with outdated replica holders counts as this many misses. Its neighbors are probably
/// outdated too, as after a rolling restart.
const MISSES_PER_STALE_ROW: usize = 64;
/// A directory's pages are worth keeping through this many changes of the session, plus one per
/// `ENTRIES_PER_OWN_CHANGE` entries. Until they are returned, each change needs the leader.
const OWN_CHANGES_MIN: usize = 4;
const ENTRIES_PER_OWN_CHANGE: usize = 64;

/// Numbers the pages in order of arrival.
type PageId = u32;

struct Page {
    directory: InodeId,
    page: FilePage,
    bytes: usize,
}

#[derive(Default)]
struct Directory {
    /// By the cookie of their last entry.
    pages: BTreeMap<Cookie, PageId>,
    /// Number of entries that the pages span.
    entries: usize,
    /// Where fetching continues. `None` once it has reached the end.
    next: Option<Cookie>,
    /// Misses since then.
    misses: usize,
    /// The session's changes to the entries.
    own_changes: usize,
}

/// The cached pages, bounded by memory use.
#[derive(Default)]
pub(crate) struct FilePages {
    pages: Lru<PageId, Page>,
    last_id: PageId,
    directories: BTreeMap<InodeId, Directory>,
    /// (hash, page, offset) of each row.
    index: BTreeSet<(u32, PageId, u16)>,
    /// The newest page in which each inode's row is void.
    voided: BTreeMap<InodeId, PageId>,
    /// Access times that may be newer than the rows.
    reads: ReadTimes,
    /// The number of rows in each block of [`BLOCK_INODES`] inode numbers.
    blocks: BTreeMap<u64, u32>,
    page_bytes: usize,
    bytes_max: usize,
    has_evicted: bool,
    pub(crate) allowance: Allowance,
}

impl FilePages {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let allowance = Allowance::for_pages(bytes_max, CACHE_BYTES_DEFAULT / TABLE_SHARE * TABLES);
        FilePages { bytes_max, allowance, ..FilePages::default() }
    }

    /// Current memory use.
    pub(crate) fn bytes(&self) -> usize {
        self.page_bytes + self.voided.len() * VOIDED_BYTES + self.reads.bytes()
    }

    /// The valid row with this name.
    pub(crate) fn find(&mut self, directory: InodeId, name: &Name) -> Option<Row> {
        self.find_with_acl(directory, name).map(|(row, _)| row)
    }

    /// Like [`Self::find`], with the file's access ACL if the page has it.
    pub(crate) fn find_with_acl(
        &mut self,
        directory: InodeId,
        name: &Name,
    ) -> Option<(Row, Option<Bytes>)> {
        let hash = hash_of(directory, name);
        let candidates = self.index.range((hash, 0, 0)..=(hash, PageId::MAX, u16::MAX));
        let (id, found) = candidates.rev().find_map(|&(_, id, offset)| {
            let page = self.pages.get(&id).filter(|page| page.directory == directory)?;
            let mut row = page.page.row(offset).filter(|row| row.name == *name)?;
            let file = &mut row.attributes;
            file.atime = self.reads.atime(file.ino, FileTimes::of(file));
            let is_valid = self.voided.get(&row.attributes.ino).is_none_or(|last| id > *last);
            is_valid.then(|| (id, (row, page.page.acl_of_row(offset).cloned())))
        })?;
        self.pages.use_mut(&id);
        Some(found)
    }

    /// Called when the inode may change.
    pub(crate) fn void(&mut self, ino: InodeId) {
        if self.index.is_empty() {
            return self.voided.clear();
        }
        self.voided.insert(ino, self.last_id);
        if self.voided.len() * VOIDED_BYTES > self.bytes_max / VOIDED_SHARE {
            self.clear();
        }
        self.shrink();
    }

    /// Called when the inode's access time has been updated.
    pub(crate) fn on_read(&mut self, ino: InodeId, time: Timestamp) {
        if self.blocks.contains_key(&(ino.0 / BLOCK_INODES)) {
            self.reads.insert(ino, time);
            if self.reads.bytes() > self.bytes_max / VOIDED_SHARE {
                self.clear();
            }
            self.shrink();
        }
    }

    /// Records a lookup of a small file that had no valid row.
    pub(crate) fn on_miss(&mut self, directory: InodeId) {
        self.allowance.on_miss(QUERY_BYTES);
        self.count_misses(directory, 1);
    }

    /// Records that a row's chunks were not where it said.
    pub(crate) fn on_stale_row(&mut self, directory: InodeId, ino: InodeId) {
        self.void(ino);
        self.count_misses(directory, MISSES_PER_STALE_ROW);
    }

    fn count_misses(&mut self, directory: InodeId, misses: usize) {
        let Some(cached) = self.directories.get_mut(&directory) else { return };
        cached.misses = cached.misses.saturating_add(misses);
        if cached.misses >= REFETCH_MISSES_MIN.max(cached.entries / ENTRIES_PER_MISS) {
            cached.next.get_or_insert(Cookie(0));
        }
    }

    /// Records that the session has changed an entry of the directory.
    pub(crate) fn on_own_change(&mut self, directory: InodeId) {
        if let Some(cached) = self.directories.get_mut(&directory) {
            cached.own_changes += 1;
        }
    }

    /// Whether the directory's pages are worth more than a write delegation on it.
    pub(crate) fn is_worth_keeping(&self, directory: InodeId) -> bool {
        self.directories.get(&directory).is_some_and(|cached| {
            cached.own_changes < OWN_CHANGES_MIN + cached.entries / ENTRIES_PER_OWN_CHANGE
        })
    }

    /// The cookie after which the directory's next page begins, if one is worth fetching.
    pub(crate) fn next_page(&self, directory: InodeId) -> Option<Cookie> {
        self.directories.get(&directory).map_or(Some(Cookie(0)), |cached| cached.next)
    }

    /// Caches the page that follows `after`, in place of the pages that end within it.
    pub(crate) fn insert(&mut self, directory: InodeId, after: Cookie, page: FilePage) {
        if self.last_id == PageId::MAX {
            self.clear();
        }
        let last = if page.end { Cookie(u64::MAX) } else { page.last };
        if let Some(cached) = self.directories.get(&directory) {
            let later = cached.pages.range(after..).skip_while(|(end, _)| **end == after);
            let replaced = later.take_while(|(end, _)| **end <= last).map(|(_, id)| *id);
            Vec::from_iter(replaced).into_iter().for_each(|id| self.remove(id));
        }
        self.last_id += 1;
        let id = self.last_id;
        let mut bytes = page.bytes() + OVERHEAD_BYTES;
        for (offset, row) in page.rows() {
            self.index.insert((hash_of(directory, &row.name), id, offset));
            *self.blocks.entry(row.attributes.ino.0 / BLOCK_INODES).or_default() += 1;
            bytes += INDEX_BYTES;
        }
        let cached = self.directories.entry(directory).or_default();
        cached.next = (!page.end && page.last > after).then_some(page.last);
        cached.misses = 0;
        cached.entries += page.entries as usize;
        // Only an empty page can end where another does.
        let replaced = cached.pages.insert(page.last, id);
        self.page_bytes += bytes;
        self.pages.use_or_insert(id, || Page { directory, page, bytes });
        replaced.into_iter().for_each(|id| self.remove(id));
        self.shrink();
    }

    pub(crate) fn remove_directory(&mut self, directory: InodeId) {
        let pages = self.directories.remove(&directory).unwrap_or_default().pages;
        pages.into_values().for_each(|id| self.remove(id));
    }

    pub(crate) fn clear(&mut self) {
        let allowance = std::mem::take(&mut self.allowance);
        *self = FilePages { allowance, ..FilePages::new(self.bytes_max) };
    }

    fn remove(&mut self, id: PageId) {
        let Some(Page { directory, page, bytes }) = self.pages.remove(&id) else { return };
        self.page_bytes -= bytes;
        for (offset, row) in page.rows() {
            self.index.remove(&(hash_of(directory, &row.name), id, offset));
            let block = row.attributes.ino.0 / BLOCK_INODES;
            if let Some(rows @ 2..) = self.blocks.remove(&block) {
                self.blocks.insert(block, rows - 1);
            }
        }
        let Some(cached) = self.directories.get_mut(&directory) else { return };
        cached.entries -= page.entries as usize;
        if cached.pages.get(&page.last) == Some(&id) {
            cached.pages.remove(&page.last);
        }
        if cached.pages.is_empty() {
            self.directories.remove(&directory);
        }
    }

    fn shrink(&mut self) {
        while self.bytes() > self.bytes_max {
            let Some((oldest, _)) = self.pages.oldest_first().next() else { break };
            self.remove(oldest);
            if !std::mem::replace(&mut self.has_evicted, true) {
                tracing::warn!(
                    cached_files = self.index.len(),
                    "the metadata of the files being read does not fit in the cache; a larger \
                     cache would take load off the leader"
                );
            }
        }
    }

    /// Asserts that memory is accounted correctly, and that all directories are `covered`.
    pub(crate) fn check_invariants(&self, is_covered: impl Fn(InodeId) -> bool) {
        self.pages.check_invariants();
        assert!(self.bytes() <= self.bytes_max);
        assert_eq!(self.page_bytes, self.pages.iter().map(|(_, page)| page.bytes).sum::<usize>());
        assert!(self.index.iter().all(|(_, id, _)| self.pages.get(id).is_some()));
        for (id, Page { directory, page, .. }) in self.pages.iter() {
            assert!(is_covered(*directory) && self.directories[directory].pages[&page.last] == id);
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::wire::file_page::PageBuilder;
    use dfs_proto::wire::namespace::FileLayout;

    use super::*;
    use crate::tests::blank_for_test;

    const DIRECTORY: InodeId = InodeId(1);

    fn name(number: u64) -> Name {
        Name::new(number.to_string()).unwrap()
    }

    /// Inserts a page of 100 empty files, whose numbers are also their cookies.
    fn insert(pages: &mut FilePages, directory: InodeId, after: u64, end: bool) {
        let mut page = PageBuilder::default();
        for number in after + 1..=after + 100 {
            let ino = InodeId(number);
            let (version, extents, chunks) = Default::default();
            let layout = FileLayout { ino, version, extents, chunks, is_compactable: false };
            page.visit(Cookie(number));
            page.push(Row { name: name(number), attributes: blank_for_test(ino), layout });
        }
        pages.insert(directory, Cookie(after), page.finish(end));
        pages.check_invariants(|_| true);
    }

    #[test]
    fn voided_row_stays_void_when_the_file_reappears_elsewhere() {
        let mut pages = FilePages::new(1 << 20);
        insert(&mut pages, DIRECTORY, 0, true);
        pages.void(InodeId(7));
        insert(&mut pages, InodeId(2), 0, true);
        assert!(pages.find(DIRECTORY, &name(7)).is_none());
        assert!(pages.find(DIRECTORY, &name(8)).is_some());
        assert!(pages.find(InodeId(2), &name(7)).is_some());
    }

    #[test]
    fn misses_refetch_a_directory_in_place() {
        let mut pages = FilePages::new(1 << 20);
        insert(&mut pages, DIRECTORY, 0, false);
        assert_eq!(pages.next_page(DIRECTORY), Some(Cookie(100)));
        insert(&mut pages, DIRECTORY, 100, true);
        let bytes = pages.bytes();
        for _ in 0..200 / ENTRIES_PER_MISS {
            assert_eq!(pages.next_page(DIRECTORY), None);
            pages.on_miss(DIRECTORY);
        }
        assert_eq!(pages.next_page(DIRECTORY), Some(Cookie(0)));
        insert(&mut pages, DIRECTORY, 0, false);
        assert!(pages.bytes() == bytes && pages.find(DIRECTORY, &name(200)).is_some());
    }

    #[test]
    fn reads_of_other_files_evict_nothing() {
        let mut pages = FilePages::new(32 << 10);
        insert(&mut pages, DIRECTORY, 0, true);
        let time = Timestamp { seconds: 1, nanos: 0 };
        (10_000..20_000).chain([1]).for_each(|ino| pages.on_read(InodeId(ino), time));
        assert_eq!(pages.find(DIRECTORY, &name(1)).map(|row| row.attributes.atime), Some(time));
    }

    #[test]
    fn memory_is_bounded() {
        let mut pages = FilePages::new(32 << 10);
        (0..20).for_each(|page| insert(&mut pages, DIRECTORY, 100 * page, false));
        assert!(pages.find(DIRECTORY, &name(1)).is_none());
        assert!(pages.find(DIRECTORY, &name(2000)).is_some());
        (5000..9000).for_each(|ino| pages.void(InodeId(ino)));
        assert_eq!(pages.bytes(), 0);
    }
}
