//! Chooses the files to prefetch for applications that read listed files in random order, as data
//! loaders do. The next file cannot be predicted, but a loader eventually reads all of them. So a
//! *miss* (a read without a cached layout) also *sweeps* a batch of unread files: it prefetches
//! their layouts. The batch comes from the missed file's listing page and the pages after it.
//!
//! Files from 64 KiB to 1 MiB are swept from the first miss, because a batch of layouts is smaller
//! than one such file. Smaller files are swept after a few dozen misses.
//!
//! A reader that skips through the files in order, or that knows its names in a single directory,
//! is probably one rank of a job and reads only its share. It gets three small files for every two
//! that it has read.
//!
//! A file is swept at most once per listing, and sweeping stops when the misses do.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// Maximum number of unread files per size class. The client cannot cache the attributes of more.
const FILES_MAX: usize = limits::CLIENT_DELEGATIONS_MAX;
/// Bounds of the number of files swept per miss.
const BATCH_MIN: usize = 8;
const BATCH_MAX: usize = 2 * limits::LAYOUTS_ANSWER_MAX;
/// After this time without a miss, the next one is attributed to another application.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Small files are swept after this many misses.
const MISSES_MIN: usize = 32;
/// A loader starts to read within this time after it has traversed its directories.
const TRAVERSAL_VALID_FOR: Duration = Duration::from_secs(60);
/// Minimum `read_score` at which a lookup is expected to be followed by a read.
const READ_SCORE_MIN: u32 = 32;

/// A listed file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListedFile {
    pub(crate) ino: InodeId,
    pub(crate) size: u64,
}

/// Unread files of one size class, by the page of the listing that contained them.
#[derive(Debug, Default)]
struct Unread {
    /// Nonempty pages, numbered in order of arrival. An entry is stale unless `page_of` maps the
    /// file to that page.
    pages: BTreeMap<u64, Vec<InodeId>>,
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
        self.pages.insert(self.last_page, files.iter().map(|file| file.ino).collect());
        self.take(0, self.length.saturating_sub(FILES_MAX));
    }

    /// Removes up to `count` files, starting at page `first` and wrapping around.
    fn take(&mut self, first: u64, mut count: usize) -> Vec<InodeId> {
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
                if self.page_of.get(&file) == Some(&page) {
                    self.page_of.remove(&file);
                    taken.push(file);
                }
            }
        }
        taken
    }
}

/// The misses of the current application.
#[derive(Debug, Default)]
struct Sweep {
    small_misses: usize,
    /// The last small file that was missed, and how often one was older than the one before.
    last_small: InodeId,
    descents: usize,
    follows_traversal: bool,
    /// The numbers of files read, and of small files prefetched.
    reads: usize,
    prefetched: usize,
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
    traversal_valid_until: Time,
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

    /// Called when an application lists a directory, or looks into many.
    pub(crate) fn on_traversal(&mut self, now: Time) {
        self.traversal_valid_until = now + TRAVERSAL_VALID_FOR;
    }

    /// Excludes small files that are being prefetched in listing order.
    pub(crate) fn exclude(&mut self, files: &[InodeId]) {
        self.sweep.prefetched += files.len();
        files.iter().for_each(|ino| _ = self.small.page_of.remove(ino));
    }

    /// Records a read that found no cached layout. Returns the files to prefetch.
    pub(crate) fn on_miss(&mut self, now: Time, ino: InodeId) -> Vec<InodeId> {
        if now.since(std::mem::replace(&mut self.last_miss, now)) > IDLE_AFTER {
            self.sweep = Sweep::default();
        }
        let sweep = &mut self.sweep;
        if let Some(page) = self.medium.page_of.remove(&ino) {
            sweep.medium_batch = (4 * sweep.medium_batch).clamp(BATCH_MIN, BATCH_MAX);
            return self.medium.take(page, sweep.medium_batch);
        }
        let Some(page) = self.small.page_of.remove(&ino) else { return Vec::new() };
        sweep.small_misses += 1;
        sweep.descents += usize::from(ino < std::mem::replace(&mut sweep.last_small, ino));
        sweep.follows_traversal |= now < self.traversal_valid_until;
        let is_loader = sweep.follows_traversal && sweep.descents >= sweep.small_misses / 4;
        let earned = (sweep.reads * 3 / 2).saturating_sub(sweep.prefetched);
        let count = if is_loader { BATCH_MAX } else { earned.min(BATCH_MAX) };
        if sweep.small_misses < MISSES_MIN || count < BATCH_MIN {
            return Vec::new();
        }
        let files = self.small.take(page, count);
        sweep.prefetched += files.len();
        files
    }

    /// Records a read at the start of a file.
    pub(crate) fn on_file_read(&mut self) {
        self.sweep.reads += 1;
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

    fn listed(files: u64, per_page: u64, size: u64) -> ShufflePrefetch {
        let mut prefetch = ShufflePrefetch::default();
        prefetch.on_traversal(Time(0));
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
    }

    fn read(prefetch: &mut ShufflePrefetch, order: impl Iterator<Item = u64>) -> Outcome {
        let mut outcome = Outcome::default();
        let mut cached = BTreeSet::new();
        for ino in order.map(InodeId) {
            if cached.insert(ino) {
                let files = prefetch.on_miss(Time(0), ino);
                outcome.misses += 1;
                outcome.layouts += files.len();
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
            let medium = read(&mut listed(files, per_page, 150_000), shuffled(files));
            assert!(100 * medium.misses <= files, "{medium:?}");
        }
    }

    #[test]
    fn few_misses_sweep_no_small_files() {
        let mut prefetch = listed(1500, 30, 4096);
        assert_eq!(read(&mut prefetch, shuffled(1500).take(MISSES_MIN - 1)).layouts, 0);
        let next = InodeId(shuffled(1500).last().unwrap());
        assert_eq!(prefetch.on_miss(Time(0) + 2 * IDLE_AFTER, next), []);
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
