//! Chooses the files to prefetch for applications that read listed files in random order, as data
//! loaders do. The next file cannot be predicted, but a loader eventually reads all of them. So a
//! *miss* (a read without a cached layout) also *sweeps* a batch of unread files: it prefetches
//! their layouts. The batch comes from the missed file's listing page and the pages after it.
//!
//! - Files from 64 KiB to 1 MiB are always swept, without their data. A batch of layouts is smaller
//!   than one such file.
//! - Smaller files are swept only when the misses keep returning to the same pages, and amount to a
//!   few percent of the files in them. Up to 16 KiB, their data is fetched too if it fits into the
//!   cache.
//!
//! A file is swept at most once per listing, and sweeping stops when the misses do.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// Maximum size of a file whose data is swept. A transfer of this size is cheaper than a miss.
pub(crate) const SWEPT_DATA_BYTES_MAX: u64 = 16 << 10;
/// Maximum number of unread files per size class. The client cannot cache the attributes of more.
const FILES_MAX: usize = limits::CLIENT_DELEGATIONS_MAX;
/// Bounds of the number of files swept per miss.
const BATCH_MIN: usize = 8;
const BATCH_MAX: usize = 2 * limits::LAYOUTS_ANSWER_MAX;
/// After this time without a miss, the next one is attributed to another application.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Small files are swept after this many misses, of which `REVISITS_MIN` must be revisits.
const MISSES_MIN: usize = 32;
const REVISITS_MIN: usize = 8;
/// A miss is a *revisit* if its page has had a miss before and the previous miss was on another
/// page, or if its page has already had this many misses. A tree walk that reads a few files per
/// directory causes no revisits.
const PAGE_MISSES_MIN: usize = 4;
/// Beyond the first `FILES_WITHOUT_REVISITS` files in the pages with misses, a sweep requires one
/// revisit per `FILES_PER_REVISIT` files.
const FILES_WITHOUT_REVISITS: usize = 1024;
const FILES_PER_REVISIT: usize = 32;
/// A sweep covers this many times as many files as the pages with misses contain, because the
/// application is likely to read other pages too.
const SWEEP_FACTOR: usize = 4;
/// Minimum `read_score` at which a lookup is expected to be followed by a read.
const READ_SCORE_MIN: u32 = 32;

/// A listed file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListedFile {
    pub(crate) ino: InodeId,
    pub(crate) size: u64,
}

impl ListedFile {
    fn swept_bytes(&self) -> u64 {
        if self.size <= SWEPT_DATA_BYTES_MAX { self.size } else { 0 }
    }
}

/// The files to prefetch after one miss.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) files: Vec<InodeId>,
    pub(crate) with_data: bool,
}

/// Unread files of one size class, by the page of the listing that contained them.
#[derive(Debug, Default)]
struct Unread {
    /// Nonempty pages, numbered in order of arrival. An entry is stale unless `page_of` maps the
    /// file to that page.
    pages: BTreeMap<u64, Vec<ListedFile>>,
    page_of: BTreeMap<InodeId, u64>,
    last_page: u64,
    /// Total length of the pages.
    length: usize,
}

impl Unread {
    fn add(&mut self, files: Vec<ListedFile>) {
        if files.is_empty() {
            return;
        }
        self.last_page += 1;
        self.length += files.len();
        self.page_of.extend(files.iter().map(|file| (file.ino, self.last_page)));
        self.pages.insert(self.last_page, files);
        self.take(0, self.length.saturating_sub(FILES_MAX));
    }

    /// Removes up to `count` files, starting at page `first` and wrapping around.
    fn take(&mut self, first: u64, mut count: usize) -> Vec<ListedFile> {
        let mut taken = Vec::new();
        while count > 0
            && let Some((&page, _)) = self.pages.range(first..).chain(&self.pages).next()
        {
            let mut files = self.pages.remove(&page).unwrap_or_default();
            if files.len() > count {
                self.pages.insert(page, files.split_off(count));
            }
            count -= files.len();
            self.length -= files.len();
            for file in files {
                if self.page_of.get(&file.ino) == Some(&page) {
                    self.page_of.remove(&file.ino);
                    taken.push(file);
                }
            }
        }
        taken
    }
}

/// The misses on small files since the last sweep began.
#[derive(Debug, Default)]
struct Misses {
    by_page: BTreeMap<u64, usize>,
    last_page: u64,
    count: usize,
    revisits: usize,
    /// Totals of the pages in `by_page`.
    files: usize,
    bytes: u64,
}

impl Misses {
    /// Records a miss. Returns whether the misses justify a sweep.
    fn add(&mut self, page: u64, files: &[ListedFile]) -> bool {
        if self.files > FILES_MAX {
            *self = Misses::default();
        }
        let earlier = self.by_page.entry(page).or_default();
        if *earlier == 0 {
            self.files += files.len();
            self.bytes += files.iter().map(ListedFile::swept_bytes).sum::<u64>();
        } else if page != self.last_page || *earlier >= PAGE_MISSES_MIN {
            self.revisits += 1;
        }
        *earlier += 1;
        self.count += 1;
        self.last_page = page;
        self.count >= MISSES_MIN
            && self.revisits >= REVISITS_MIN
            && self.files <= FILES_WITHOUT_REVISITS + FILES_PER_REVISIT * self.revisits
    }
}

/// The miss history and remaining prefetch budget of the current application.
#[derive(Debug, Default)]
struct Sweep {
    misses: Misses,
    /// How many more small files, and bytes of their data, may be swept.
    files_left: usize,
    bytes_left: u64,
    /// Size of the last batch of medium files (64 KiB to 1 MiB).
    medium_batch: usize,
}

/// The listed files that have not been read, and the state of the sweep over them.
#[derive(Debug, Default)]
pub(crate) struct ShufflePrefetch {
    small: Unread,
    medium: Unread,
    sweep: Sweep,
    last_miss: Time,
    /// Rises with each file that is read, and falls with each lookup miss.
    read_score: u32,
    pub(crate) requests_in_flight: usize,
}

impl ShufflePrefetch {
    /// Adds the regular files in one page of a listing.
    pub(crate) fn on_listed(&mut self, files: impl Iterator<Item = ListedFile>) {
        let (small, medium) = files
            .filter(|file| (1..=limits::SLOT_BYTES).contains(&file.size))
            .partition(|file| file.size <= limits::SMALL_FILE_BYTES_MAX);
        self.small.add(small);
        self.medium.add(medium);
    }

    /// Excludes small files that are being prefetched in listing order.
    pub(crate) fn exclude(&mut self, files: &[InodeId]) {
        files.iter().for_each(|ino| _ = self.small.page_of.remove(ino));
    }

    /// Records a read that found no cached layout. A sweep fetches at most `bytes_max` of data.
    pub(crate) fn on_miss(&mut self, now: Time, ino: InodeId, bytes_max: u64) -> Batch {
        if now.since(std::mem::replace(&mut self.last_miss, now)) > IDLE_AFTER {
            self.sweep = Sweep::default();
        }
        let sweep = &mut self.sweep;
        let inos = |files: &[ListedFile]| files.iter().map(|file| file.ino).collect();
        if let Some(page) = self.medium.page_of.remove(&ino) {
            sweep.medium_batch = (4 * sweep.medium_batch).clamp(BATCH_MIN, BATCH_MAX);
            let files = self.medium.take(page, sweep.medium_batch);
            return Batch { files: inos(&files), with_data: false };
        }
        let Some(page) = self.small.page_of.remove(&ino) else { return Batch::default() };
        if sweep.files_left == 0 && sweep.misses.add(page, &self.small.pages[&page]) {
            let Misses { files, bytes, .. } = std::mem::take(&mut sweep.misses);
            sweep.files_left = SWEEP_FACTOR * files;
            // Prefetch no data if the files exceed `bytes_max`, because most of it would be evicted
            // before it is read.
            sweep.bytes_left = if bytes <= bytes_max { bytes_max } else { 0 };
        }
        let count = sweep.files_left.min(BATCH_MAX);
        let files = self.small.take(page, count);
        let bytes = files.iter().map(ListedFile::swept_bytes).sum();
        let with_data = bytes <= sweep.bytes_left;
        sweep.files_left -= count;
        sweep.bytes_left = sweep.bytes_left.saturating_sub(bytes);
        Batch { files: inos(&files), with_data }
    }

    /// Records a read at the start of a file.
    pub(crate) fn on_file_read(&mut self) {
        self.read_score = (self.read_score + 2).min(2 * READ_SCORE_MIN);
    }

    /// Records a lookup miss. Returns whether the file is likely to be read next.
    pub(crate) fn on_lookup_miss(&mut self) -> bool {
        self.read_score = self.read_score.saturating_sub(1);
        self.read_score >= READ_SCORE_MIN
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use dfs_proto::random::Random;

    use super::*;

    const BYTES_MAX: u64 = 80 << 20;

    fn listed(files: u64, per_page: u64, size: u64) -> ShufflePrefetch {
        let mut prefetch = ShufflePrefetch::default();
        for first in (0..files).step_by(per_page as usize) {
            let page = first..files.min(first + per_page);
            prefetch.on_listed(page.map(|number| ListedFile { ino: InodeId(number), size }));
        }
        prefetch
    }

    fn shuffled(files: u64) -> impl Iterator<Item = u64> {
        let mut random = Random::new(files);
        let mut order = Vec::from_iter(0..files);
        order.sort_by_cached_key(|_| random.next());
        order.into_iter()
    }

    #[derive(Debug, Default)]
    struct Outcome {
        misses: u64,
        layouts: usize,
        with_data: usize,
    }

    fn read(prefetch: &mut ShufflePrefetch, order: impl Iterator<Item = u64>) -> Outcome {
        let mut outcome = Outcome::default();
        let mut cached = BTreeSet::new();
        for ino in order.map(InodeId) {
            if cached.insert(ino) {
                let Batch { files, with_data } = prefetch.on_miss(Time(0), ino, BYTES_MAX);
                outcome.misses += 1;
                outcome.layouts += files.len();
                outcome.with_data += if with_data { files.len() } else { 0 };
                assert!(files.len() <= BATCH_MAX);
                assert!(files.into_iter().all(|file| cached.insert(file)), "fetched twice");
            }
        }
        outcome
    }

    #[test]
    fn loaders_rarely_miss() {
        for (files, per_page, percent_max) in
            [(1500, 30, 4), (1500, 512, 4), (1500, 2, 16), (15_000, 15, 8), (15_000, 512, 4)]
        {
            let small = read(&mut listed(files, per_page, 4096), shuffled(files));
            assert!(100 * small.misses <= percent_max * files, "{files}/{per_page}: {small:?}");
            assert_eq!(small.with_data, small.layouts);
            let medium = read(&mut listed(files, per_page, 150_000), shuffled(files));
            assert!(100 * medium.misses <= files && medium.with_data == 0, "{medium:?}");
        }
    }

    #[test]
    fn sparse_readers_sweep_no_small_files() {
        for (files, per_page, reads) in [(1500, 30, 30), (15_000, 15, 300), (15_000, 512, 300)] {
            let sample = shuffled(files).take(reads);
            assert_eq!(read(&mut listed(files, per_page, 4096), sample).layouts, 0);
        }
        assert_eq!(read(&mut listed(15_000, 30, 4096), (0..15_000).step_by(10)).layouts, 0);
    }

    #[test]
    fn sweep_stays_near_the_files_that_are_read() {
        let mut prefetch = listed(30_000, 30, 4096);
        let outcome = read(&mut prefetch, shuffled(1500).map(|file| 9000 + file));
        assert!(outcome.misses <= 75 && outcome.layouts <= 3000, "{outcome:?}");
        let later = Time(0) + 2 * IDLE_AFTER;
        assert_eq!(prefetch.on_miss(later, InodeId(1), BYTES_MAX).files, []);
    }

    #[test]
    fn data_that_exceeds_the_cache_is_not_swept() {
        let outcome = read(&mut listed(15_000, 512, SWEPT_DATA_BYTES_MAX), shuffled(15_000));
        assert!(outcome.layouts > 14_000 && outcome.with_data == 0, "{outcome:?}");
    }

    #[test]
    fn oldest_listings_are_forgotten() {
        let unread = listed(FILES_MAX as u64 + 1, 500, 1).small;
        assert_eq!((unread.length, unread.page_of.len()), (FILES_MAX, FILES_MAX));
        assert!(!unread.page_of.contains_key(&InodeId(0)));
    }

    #[test]
    fn lookups_predict_reads_only_while_files_are_read() {
        let mut prefetch = ShufflePrefetch::default();
        assert!(!prefetch.on_lookup_miss());
        (0..1000).for_each(|_| prefetch.on_file_read());
        let predicted = (0..1000).filter(|_| prefetch.on_lookup_miss()).count();
        assert_eq!(predicted, READ_SCORE_MIN as usize);
    }
}
