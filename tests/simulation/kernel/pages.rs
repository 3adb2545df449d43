//! Locking, invalidation and truncation of the kernel model's cached pages (mm/truncate.c).

use std::ops::Range;
use std::rc::Rc;

use dfs_proto::types::InodeId;

use super::Kernel;
use super::races::Race;
use super::state::{PAGE, Page, State};

pub const ALL_PAGES: Range<u64> = 0..u64::MAX;

/// The indexes of the pages that contain these bytes.
pub fn pages_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PAGE..bytes.end.div_ceil(PAGE)
}

impl State {
    pub fn pages(&self, ino: InodeId, range: Range<u64>) -> Vec<Rc<Page>> {
        self.inodes[&ino].pages.range(range).map(|(_, page)| page.clone()).collect()
    }

    /// Returns a cached page, or adds an unfilled one.
    pub fn page(&mut self, ino: InodeId, index: u64) -> Rc<Page> {
        let session = self.session;
        self.inode(ino).pages.entry(index).or_insert_with(|| Page::new(ino, index, session)).clone()
    }

    /// Removes a locked page from the cache, and unlocks it.
    fn remove_page(&mut self, page: &Page) {
        let Page { ino, index, .. } = *page;
        self.trace(format_args!("drops page {index} of {ino}, dirty: {}", page.is_dirty.get()));
        self.inode(ino).pages.remove(&index);
        page.dropped_at_size.set(Some(self.size(ino)));
        page.unlock();
    }
}

impl Kernel {
    /// Locks a page. Returns `false`, without the lock, if the page has left the cache.
    pub(super) async fn lock_page(&self, page: &Page) -> bool {
        while page.is_locked.get() {
            self.wait_for_page(page).await;
        }
        let is_cached = page.dropped_at_size.get().is_none();
        page.is_locked.set(is_cached);
        is_cached
    }

    /// `folio_wait_locked`.
    pub(super) async fn wait_for_page(&self, page: &Page) {
        self.wait_until(|_| !page.is_locked.get()).await;
        self.preempt().await;
    }

    /// `find_or_create_page`. Returns the page locked.
    pub(super) async fn grab_page(&self, ino: InodeId, index: u64) -> Rc<Page> {
        loop {
            let page = self.state(|state| state.page(ino, index));
            if self.lock_page(&page).await {
                return page;
            }
        }
    }

    /// `invalidate_inode_pages2_range`. It makes one pass, so it misses pages that are added behind
    /// it. A dirty page is dropped even if its writeback fails.
    pub(super) async fn drop_pages(&self, ino: InodeId, mut range: Range<u64>) {
        loop {
            self.preempt().await;
            let batch = self.state(|state| state.pages(ino, range.clone()));
            let Some(last) = batch.last() else { return };
            range.start = last.index + 1;
            for page in batch {
                if self.lock_page(&page).await {
                    self.wait_for_writeback_flag(ino, page.indexes()).await;
                    self.launder(&page).await;
                    self.state(|state| state.remove_page(&page));
                }
            }
        }
    }

    /// `truncate_pagecache_range` of the gap between the old size and the new end. It discards
    /// whole pages, even dirty ones, and zeroes the others in place.
    pub(super) async fn zero_gap(&self, ino: InodeId, gap: Range<u64>) {
        if gap.is_empty() || !self.linux().zeroes_beyond_size() {
            return;
        }
        self.preempt().await;
        for page in self.state(|state| state.pages(ino, pages_of(&gap))) {
            if !self.lock_page(&page).await {
                continue;
            }
            self.wait_for_writeback_flag(ino, page.indexes()).await;
            let part = page.clamp(&gap);
            self.trace(format_args!("zeroes {part:?} of {ino}"));
            if part.end - part.start == PAGE {
                self.state(|state| state.remove_page(&page));
            } else {
                page.copy_from(part.start, &vec![0; part.count()]);
                page.unlock();
            }
        }
    }

    /// `truncate_pagecache`. It discards dirty data and zeroes the end of the last page in place,
    /// even if the file has grown since its caller set the size.
    pub(super) async fn truncate_pages(&self, ino: InodeId, old_size: u64, size: u64) {
        self.preempt().await;
        let mut first = size / PAGE;
        while let Some(page) = self.state(|state| state.pages(ino, first..u64::MAX).pop()) {
            if !self.lock_page(&page).await {
                continue;
            }
            self.wait_for_writeback_flag(ino, page.indexes()).await;
            self.trace(format_args!("truncates page {} of {ino} at {size}", page.index));
            self.state(|state| {
                let has_grown = state.size(ino) > size || state.inodes[&ino].has_cached_write;
                if size < old_size && has_grown {
                    state.record_race(Race::LateTruncation, ino, page.clamp(&(size..u64::MAX)));
                }
            });
            if size <= page.index * PAGE {
                self.state(|state| state.remove_page(&page));
            } else {
                page.bytes.borrow_mut()[(size % PAGE) as usize..].fill(0);
                page.unlock();
                first += 1;
            }
        }
    }
}
