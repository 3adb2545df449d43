//! Detects a *scan*: an application looks up files in listing order, in a directory that is too
//! large for the cache. The attributes from an earlier listing are evicted before the scan needs
//! them, so the client prefetches each listing page again.
//!
//! Listing order is mostly creation order, and so is inode number order. Lookup misses that return
//! ascending inode numbers therefore reveal a scan, and a sparse index of the pages seen so far
//! tells where in the listing the scan is.

use std::collections::BTreeMap;

use dfs_proto::types::{Cookie, InodeId};

use crate::lru::Lru;

/// Consecutive misses before a page is fetched. Doubles after each page that does not help.
const MISSES_MIN: u32 = 8;
/// Misses are consecutive if the inode number grows by at most this much.
const STEP_MAX: u64 = 16;
/// Maximum number of directories tracked, and of pages indexed in each.
const DIRECTORIES_MAX: usize = 16;
const PAGES_MAX: usize = 1 << 12;

#[derive(Debug, Default)]
struct Scan {
    /// The inode and cookie of the last entry on each page.
    page_ends: BTreeMap<InodeId, Cookie>,
    last_miss: InodeId,
    consecutive_misses: u32,
}

/// The directories with recent lookup misses or long listings.
#[derive(Debug, Default)]
pub(crate) struct Scans(Lru<InodeId, Scan>);

impl Scans {
    fn scan(&mut self, directory: InodeId) -> &mut Scan {
        if self.0.len() >= DIRECTORIES_MAX && self.0.get(&directory).is_none() {
            self.0.pop_oldest();
        }
        self.0.use_or_insert(directory, Scan::default)
    }

    pub(crate) fn on_page(&mut self, directory: InodeId, last: InodeId, cookie: Cookie) {
        let page_ends = &mut self.scan(directory).page_ends;
        if page_ends.len() >= PAGES_MAX {
            // Evict the last page, because scans begin at the first one. A scan adds the later
            // pages to the index again as it reaches them.
            page_ends.pop_last();
        }
        page_ends.insert(last, cookie);
    }

    /// Records a lookup that the leader answered. If a page should be prefetched, returns the
    /// cookie to list from.
    pub(crate) fn on_miss(&mut self, directory: InodeId, found: InodeId) -> Option<Cookie> {
        let scan = self.scan(directory);
        let step = found.0.wrapping_sub(std::mem::replace(&mut scan.last_miss, found).0);
        let earlier = if (1..=STEP_MAX).contains(&step) { scan.consecutive_misses } else { 0 };
        let misses = earlier.saturating_add(1);
        scan.consecutive_misses = misses;
        (misses >= MISSES_MIN && misses.is_power_of_two()).then(|| {
            scan.page_ends.range(..=found).next_back().map_or(Cookie(0), |(_, cookie)| *cookie)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(1);

    #[test]
    fn scan_misses_a_few_times_per_page() {
        let mut scans = Scans::default();
        for _pass in 0..2 {
            let mut cached = 0..=0;
            let mut misses = 0;
            for number in 1..=100 * 512 {
                if cached.contains(&number) {
                    continue;
                }
                misses += 1;
                if let Some(Cookie(after)) = scans.on_miss(DIRECTORY, InodeId(number)) {
                    cached = after + 1..=after + 512;
                    scans.on_page(DIRECTORY, InodeId(after + 512), Cookie(after + 512));
                }
            }
            assert_eq!(misses, 100 * MISSES_MIN);
        }
    }

    #[test]
    fn useless_pages_are_rare() {
        let pages = |stride: u64| {
            let mut scans = Scans::default();
            (1..=1024).filter_map(|n| scans.on_miss(DIRECTORY, InodeId(n * stride))).count()
        };
        assert_eq!((pages(STEP_MAX), pages(STEP_MAX + 1)), (8, 0));
    }
}
