//! The read-ahead policy. It predicts from recent [runs](super::runs) of adjacent reads, and only
//! names ranges of files; [`super::chunk_prefetch`] fetches them.
//!
//! - **A run is expected to end where earlier runs did that got as far.** A record, a tensor or a
//!   whole file then takes about one round trip, and little of what follows it is fetched. The
//!   kernel's own read-ahead is part of every run, so nothing is added to it.
//! - **What has no precedent is expected to double.** This holds for a run that outgrows the
//!   earlier ones, and for a [`Sweep`] of many runs.

use std::ops::Range;

use dfs_proto::limits::{SLOT_BYTES, SMALL_FILE_BYTES_MAX};
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, InodeId};

use super::runs::{DROP_BEHIND_BYTES_MIN, History, Progress, RUNS_MAX, Run, Sweep};
use crate::lru::Lru;

/// Maximum read-ahead per run. It fills 100 Gbit/s at a round-trip time of 2.5 ms.
pub(super) const WINDOW_BYTES_MAX: u64 = 32 << 20;
/// Read-ahead is at most this many times the run's length, which limits the cost of a wrong guess.
const GROWTH_MAX: u64 = 64;
/// A run doubles only if it was this long before its latest read. A shorter one may be just the
/// kernel's read-ahead for two adjacent pages.
const DOUBLING_BYTES_MIN: u64 = 32 << 10;
/// Which of the precedents' lengths is expected if the file fits into the cache, where an excess
/// may be read later.
const GENEROUS_PERCENTILE: usize = 60;
/// In a larger file, an excess is lost. Read-ahead then goes up to the median, but exceeds what the
/// run has read only as far as nearly all precedents went.
const CAUTIOUS_PERCENTILE: usize = 10;
/// It takes this many runs after seeks to make a pattern.
const PRECEDENTS_MIN: usize = 2;
/// A run from the start of a file is compared with this many others.
const FILE_PRECEDENTS_MAX: usize = 6;
/// A file that was read whole is a precedent for files of up to this many times its size.
const SIZE_RATIO_MAX: u64 = 8;
const FILES_MAX: usize = 256;

/// The memory that read-ahead can count on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) cache_bytes: u64,
    /// How much all readers together may prefetch.
    pub(super) budget: u64,
}

/// The ranges of a file that are worth fetching. Each may be empty.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Where the read-ahead of the latest run ends.
    pub(super) until: u64,
    /// The part of that read-ahead that was not prefetched before.
    pub(super) beyond_run: Range<u64>,
    /// Likewise, for the sweep that the run is part of.
    pub(super) beyond_sweep: Range<u64>,
    sweep: Option<Sweep>,
}

/// The histories of recently read files.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    files: Lru<InodeId, History>,
    /// Numbers the reads.
    reads: u64,
}

impl ReadAhead {
    /// Records a read that lies within a file of `size` bytes. Returns `None` if there is nothing
    /// to read ahead.
    pub(super) fn on_read(
        &mut self,
        now: Time,
        ino: InodeId,
        read: ByteRange,
        size: u64,
    ) -> Option<Progress> {
        if read.length == 0 || size <= SMALL_FILE_BYTES_MAX {
            return None;
        }

        self.reads += 1;
        let file = self.files.use_or_insert(ino, History::default);
        file.size = size;
        let progress = file.record(now, self.reads, read);
        if self.files.len() > FILES_MAX {
            self.files.pop_oldest();
        }
        Some(progress)
    }

    /// Records that a read has begun or ceased to wait for its data.
    pub(crate) fn set_waiting(&mut self, ino: InodeId, read: ByteRange, is_waiting: bool) {
        let runs = self.files.get_mut(&ino).into_iter().flat_map(|file| &mut file.runs);
        for run in runs.filter(|run| (run.start..run.end).contains(&read.offset)) {
            run.is_waiting = is_waiting;
        }
    }

    /// The length of the run that `read` would continue, or 0.
    pub(crate) fn run_bytes(&self, ino: InodeId, read: ByteRange, allows_gap: bool) -> u64 {
        let run = self.files.get(&ino).and_then(|file| file.runs.get(file.position(read)?));
        run.filter(|run| allows_gap || run.next_offset == read.offset).map_or(0, |run| run.length)
    }

    pub(super) fn history_mut(&mut self, ino: InodeId) -> Option<&mut History> {
        self.files.get_mut(&ino)
    }

    /// Decides what to fetch after `read`, which was recorded last.
    pub(super) fn plan(&self, now: Time, ino: InodeId, read: ByteRange, room: Room) -> Plan {
        let Some(file) = self.files.get(&ino) else { return Plan::default() };
        let Some(run) = file.runs.last() else { return Plan::default() };
        let limit = |from: u64, until: u64| {
            let mut until = until.min(next_barrier(file, from));
            if until > from + SLOT_BYTES {
                let share = room.budget / (1 + self.competitors(now, run));
                let window = share.clamp(SLOT_BYTES, WINDOW_BYTES_MAX);
                until = until.min((from + window).next_multiple_of(SLOT_BYTES));
            }
            until
        };

        let until = limit(run.end, self.expected_end(file, run, read, room));
        let sweep = file.current_sweep(room.cache_bytes);
        let beyond_sweep = sweep.map_or(0..0, |sweep| {
            let expected_end = double(sweep.end, sweep.end - sweep.start, sweep.previous_bytes);
            sweep.prefetched_until..limit(sweep.end, expected_end)
        });

        Plan { until, beyond_run: run.end.max(run.prefetched_until)..until, beyond_sweep, sweep }
    }

    /// Records the part of the latest plan that was carried out.
    pub(super) fn on_prefetched(&mut self, ino: InodeId, done: Plan) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        if let Some(run) = file.runs.last_mut() {
            run.prefetched_until = run.prefetched_until.max(done.beyond_run.end);
        }
        if let Some(sweep) = done.sweep {
            let prefetched_until = sweep.prefetched_until.max(done.beyond_sweep.end);
            file.sweep = Sweep { prefetched_until, ..sweep };
        }
    }

    /// Where `run` will probably end. `read` is its latest read.
    fn expected_end(&self, file: &History, run: &Run, read: ByteRange, room: Room) -> u64 {
        let mut remainders = Vec::with_capacity(RUNS_MAX);
        let mut longest = 0;
        for (size, earlier) in self.precedents(file, run) {
            let is_whole_file = earlier.start == 0 && earlier.end >= size;
            if is_whole_file {
                if file.size / SIZE_RATIO_MAX <= size {
                    remainders.push(file.size);
                }
                continue;
            }

            longest = longest.max(earlier.length);
            // A reader that takes each record with one call is done, however long others were.
            if earlier.steps == run.steps {
                remainders.push(0);
            } else if earlier.steps > run.steps && earlier.length >= run.length {
                remainders.push(earlier.length - run.length);
            }
        }

        let precedents_min = if run.start == 0 { 1 } else { PRECEDENTS_MIN };
        if remainders.len() < precedents_min {
            let is_sequential = run.steps > 1 && run.length >= read.length + DOUBLING_BYTES_MIN;
            return if is_sequential { double(run.end, run.length, longest) } else { run.end };
        }

        remainders.sort_unstable();
        let percentile = |percent: usize| remainders[(remainders.len() * percent - 1) / 100];
        let remainder = if file.size <= room.cache_bytes {
            percentile(GENEROUS_PERCENTILE)
        } else {
            let proven = run.length.saturating_sub(read.length.max(DOUBLING_BYTES_MIN));
            proven.clamp(percentile(CAUTIOUS_PERCENTILE), percentile(50))
        };
        (run.end + remainder).min(extend(run.end, GROWTH_MAX * run.length.min(WINDOW_BYTES_MAX)))
    }

    /// The latest finished runs that are comparable to `run`, each with the size of its file.
    /// Reading from the start of a file says little about reading after a seek, and other files
    /// count only until this one has a pattern of its own.
    fn precedents<'a>(
        &'a self,
        file: &'a History,
        run: &'a Run,
    ) -> impl Iterator<Item = (u64, &'a Run)> {
        let comparable = move |file: &'a History| {
            let runs = file.runs.iter().rev().filter(move |other| other.precedes(run));
            let runs = runs.filter(move |other| (other.start == 0) == (run.start == 0));
            runs.map(move |other| (file.size, other))
        };

        let (files_max, runs_max) = if run.start == 0 {
            (FILES_MAX, FILE_PRECEDENTS_MAX)
        } else if comparable(file).count() > PRECEDENTS_MIN {
            (1, RUNS_MAX)
        } else {
            (RUNS_MAX, RUNS_MAX)
        };
        self.files.newest_first().take(files_max).flat_map(comparable).take(runs_max)
    }

    /// The number of concurrent runs that have prefetched data left to read.
    fn competitors(&self, now: Time, run: &Run) -> u64 {
        let runs = self.files.values().flat_map(|file| &file.runs);
        let others = runs.filter(|other| other.first_read != run.first_read);
        let active = others.filter(|other| !other.precedes(run) && !other.is_idle(now));
        active.filter(|other| other.prefetched_until > other.end).count() as u64
    }
}

/// Where read-ahead from `offset` has to stop: at the end of the file, or at a long run, whose data
/// is probably in the kernel's page cache and no longer in ours.
fn next_barrier(file: &History, offset: u64) -> u64 {
    let long = file.runs.iter().filter(|run| run.length >= DROP_BEHIND_BYTES_MIN);
    long.map(|run| run.start).filter(|start| *start >= offset).fold(file.size, u64::min)
}

/// The expected end of a run or sweep that has reached `end` and `length`. What lies beyond the
/// length of an earlier one may belong to another rank, so read-ahead stops there, and grows again
/// only with what is read past that point.
fn double(end: u64, length: u64, earlier_length: u64) -> u64 {
    match earlier_length.checked_sub(length) {
        Some(remainder) => extend(end, length).min(end + remainder),
        None => extend(end, length - earlier_length),
    }
}

/// An offset about `bytes` after `offset`. It is aligned, so that long runs fetch whole chunks, and
/// few reads have to be copied together from two fetches.
fn extend(offset: u64, bytes: u64) -> u64 {
    let alignment = (bytes.next_power_of_two() / 2).clamp(1, SLOT_BYTES);
    (offset + bytes + alignment / 2) / alignment * alignment
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: Room = Room { cache_bytes: 256 << 20, budget: 85 << 20 };
    const IMAGE: u64 = 150_000;
    const HEADER: Range<u64> = 0..4096;

    /// Records a read, and returns where its read-ahead ends.
    fn read(policy: &mut ReadAhead, file: u64, size: u64, range: Range<u64>) -> u64 {
        let read = ByteRange { offset: range.start, length: range.end - range.start };
        policy.on_read(Time(0), InodeId(file), read, size);
        policy.plan(Time(0), InodeId(file), read, ROOM).until
    }

    /// For two pages at the start of a file, Linux requests 16 KiB and then up to 64 KiB.
    #[test]
    fn first_kernel_read_ahead_is_not_enlarged() {
        for size in [100_000, IMAGE, SLOT_BYTES] {
            let policy = &mut ReadAhead::default();
            assert_eq!(read(policy, 1, size, 0..16 << 10), 16 << 10);
            assert_eq!(read(policy, 1, size, 16 << 10..80 << 10), 80 << 10);
        }
    }

    #[test]
    fn files_are_fetched_whole_only_while_they_are_read_whole() {
        let policy = &mut ReadAhead::default();
        assert!(read(policy, 0, IMAGE, HEADER) < IMAGE);
        (1..10).for_each(|file| _ = read(policy, file, IMAGE, 0..IMAGE));

        let wasted = (10..20).filter(|file| read(policy, *file, IMAGE, HEADER) == IMAGE);
        assert_eq!(wasted.count(), 4);
    }

    #[test]
    fn waiting_readers_are_no_precedents() {
        let policy = &mut ReadAhead::default();
        read(policy, 0, IMAGE, 0..IMAGE);

        for file in 1..FILES_MAX as u64 / 2 {
            assert_eq!(read(policy, file, IMAGE, HEADER), IMAGE);
            policy.set_waiting(InodeId(file), ByteRange { offset: 0, length: HEADER.end }, true);
        }
    }

    #[test]
    fn read_ahead_is_limited_by_growth_window_and_earlier_scans() {
        const SIZE: u64 = 200 << 20;
        let policy = &mut ReadAhead::default();
        read(policy, 0, SIZE, 0..SIZE);

        assert_eq!(read(policy, 1, SIZE, HEADER), GROWTH_MAX * (16 << 10));
        assert_eq!(read(policy, 1, SIZE, HEADER.end..8 << 20), (8 << 20) + WINDOW_BYTES_MAX);

        read(policy, 1, SIZE, 20 << 20..(20 << 20) + DROP_BEHIND_BYTES_MIN);
        assert_eq!(read(policy, 1, SIZE, 8 << 20..9 << 20), 20 << 20);
    }
}
