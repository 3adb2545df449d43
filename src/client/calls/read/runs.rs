//! The recent reads of a file, grouped into *runs* of adjacent reads. A run may be a record, a
//! tensor or the whole file. Several can grow at once, because data loaders use many threads.
//!
//! Reads are rounded out to hash groups, the smallest unit that can be fetched. A reader that takes
//! a few bytes from every group is therefore sequential.

use std::ops::Range;
use std::time::Duration;

use dfs_proto::limits::{self, SLOT_BYTES};
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, ChunkHash};

pub(super) const GROUP_BYTES: u64 = limits::VERIFY_GROUP_BYTES as u64;
/// How many reads may overtake another one without ending the run. Concurrent requests from the
/// kernel arrive in any order.
pub(super) const REORDERED_READS_MAX: u64 = 4;
/// A run of this length is a stream: it will probably go on.
pub(super) const STREAM_BYTES_MIN: u64 = 512 << 10;
/// A run of this length may [evict](super::drop_behind) the chunks that it has passed.
pub(super) const DROP_BEHIND_BYTES_MIN: u64 = 16 << 20;
pub(super) const RUNS_MAX: usize = 32;
/// In a sweep, a gap of this size counts as read, because it is cheaper to transfer than to skip.
/// That does not hold for a file that exceeds the cache, where the gaps displace useful data.
const SWEEP_GAP_BYTES_MAX: u64 = 40 << 10;
/// A shorter range may be just a header and an index.
const SWEEP_BYTES_MIN: u64 = 256 << 10;
const IDLE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) start: u64,
    pub(super) end: u64,
    /// Where its latest read ended, without rounding.
    pub(super) next_offset: u64,
    /// Bytes read minus bytes skipped, so that wide strides do not count as sequential.
    pub(super) length: u64,
    /// Bytes read. Other runs may have read what this one skipped.
    covered: u64,
    /// How many reads have moved its end.
    pub(super) steps: u64,
    /// The numbers of its first and latest read, counted over all files.
    pub(super) first_read: u64,
    pub(super) last_read: u64,
    read_at: Time,
    /// Whether its reader is waiting for data.
    pub(super) is_waiting: bool,
    pub(super) prefetched_until: u64,
    pub(super) trail: Trail,
}

impl Run {
    pub(super) fn is_idle(&self, now: Time) -> bool {
        now.since(self.read_at) >= IDLE_AFTER
    }

    /// Whether this run was over when `other` began. If not, it belongs to another thread, and may
    /// be far from its end.
    pub(super) fn precedes(&self, other: &Run) -> bool {
        self.last_read < other.first_read && !self.is_waiting
    }

    fn is_continued_by(&self, groups: &Range<u64>) -> bool {
        let tolerance = (self.length / 2).min(REORDERED_READS_MAX * (groups.end - groups.start));
        groups.start + GROUP_BYTES == self.end || groups.start.abs_diff(self.end) <= tolerance
    }
}

/// The chunks that a run has passed and not evicted yet. The layout of their slots may be gone by
/// the time they are evicted.
#[derive(Debug, Default)]
pub(super) struct Trail {
    pub(super) chunks: Vec<(u64, ChunkHash)>,
    pub(super) next_slot: u64,
}

/// Runs that cover most of a range and move up the file, in whatever order they came. Tensors that
/// are loaded by layer form a sweep, as do the columns of a narrow matrix.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sweep {
    pub(super) start: u64,
    pub(super) end: u64,
    /// The length of the file's previous sweep.
    pub(super) previous_bytes: u64,
    pub(super) prefetched_until: u64,
}

/// What a read adds to a file's history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// The bytes that the read would fetch without read-ahead.
    pub(super) demand: u64,
    /// Whether the read has reached the end of a slot.
    pub(super) ends_slot: bool,
}

/// What is remembered about one file.
#[derive(Debug, Default)]
pub(super) struct History {
    /// From the least to the most recently read.
    pub(super) runs: Vec<Run>,
    pub(super) size: u64,
    /// The latest sweep that was prefetched for.
    pub(super) sweep: Sweep,
}

impl History {
    /// The index of the run that `read` would continue.
    pub(super) fn position(&self, read: ByteRange) -> Option<usize> {
        let groups = groups_of(read);
        self.runs.iter().rposition(|run| run.is_continued_by(&groups))
    }

    /// Adds a read to its run, which becomes the last.
    pub(super) fn record(&mut self, now: Time, number: u64, read: ByteRange) -> Progress {
        let Range { mut start, end } = groups_of(read);
        let mut run = match self.position(read) {
            Some(index) => self.runs.remove(index),
            None => Run { start, end: start, first_read: number, ..Run::default() },
        };
        if start + GROUP_BYTES == run.end {
            start = run.end;
        }

        let skipped = start.saturating_sub(run.end);
        run.steps += u64::from(end > run.end);
        run.end = run.end.max(end);
        run.length = (run.length - skipped + (end - start)).min(run.end - run.start);
        run.covered = (run.covered + (end - start)).min(run.end - run.start);
        run.next_offset = read.end();
        run.last_read = number;
        run.read_at = now;

        if self.runs.len() == RUNS_MAX {
            self.runs.remove(0);
        }
        self.runs.push(run);
        Progress { demand: end - start, ends_slot: start / SLOT_BYTES < end / SLOT_BYTES }
    }

    /// The sweep that the latest read is part of.
    pub(super) fn current_sweep(&self, cache_bytes: u64) -> Option<Sweep> {
        let gap_bytes = if self.size <= cache_bytes { SWEEP_GAP_BYTES_MAX } else { 0 };
        let (members, Range { start, end }) = self.dense_runs(gap_bytes)?;

        let (oldest, others) = members.split_first()?;
        let moves_down =
            oldest.end == end && others.iter().all(|run| oldest.last_read < run.first_read);
        // Any reads look dense beside an earlier scan.
        let has_scan = members.iter().any(|run| run.length > (end - start) / 3 * 2);
        if moves_down || has_scan || end - start < SWEEP_BYTES_MIN {
            return None;
        }

        let last = self.sweep;
        let is_continued = start < last.prefetched_until && end + (end - start) >= last.end;
        let mut sweep = if is_continued {
            Sweep { start: start.min(last.start), end: end.max(last.end), ..last }
        } else {
            Sweep { start, end, previous_bytes: last.end - last.start, prefetched_until: 0 }
        };
        sweep.prefetched_until = sweep.prefetched_until.max(sweep.end);
        Some(sweep)
    }

    /// The longest series of latest runs that cover over three quarters of their range, and that
    /// range. They must be the majority, because a few random reads are often close by chance.
    fn dense_runs(&self, gap_bytes: u64) -> Option<(&[Run], Range<u64>)> {
        let (mut start, mut end, mut covered) = (u64::MAX, 0, 0);
        let mut dense = None;
        for (index, run) in self.runs.iter().enumerate().rev() {
            start = start.min(run.start);
            end = end.max(run.end);
            covered += run.covered;
            if 2 * index < self.runs.len() && covered > (end - start) / 4 * 3 {
                dense = Some((&self.runs[index..], start..end));
            }
            covered += gap_bytes;
        }
        dense
    }
}

fn groups_of(read: ByteRange) -> Range<u64> {
    read.offset / GROUP_BYTES * GROUP_BYTES..read.end().next_multiple_of(GROUP_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a page from each of these groups, and returns the last run's length in groups.
    fn run_length(groups: impl IntoIterator<Item = u64>) -> u64 {
        let mut history = History::default();
        for group in groups {
            history.record(Time(0), 0, ByteRange { offset: group * GROUP_BYTES, length: 4096 });
        }
        history.runs.last().unwrap().length / GROUP_BYTES
    }

    #[test]
    fn runs_survive_reordering_but_not_seeks_or_strides() {
        assert_eq!(run_length(0..10), 10);
        assert_eq!(run_length((0..10).chain([11, 10, 12])), 12);
        assert_eq!(run_length((0..10).chain([50])), 1);
        assert_eq!(run_length((0..10).chain((10..100).step_by(4))), 1);
        assert_eq!(run_length([0, 1].into_iter().chain([1; 100])), 2);
    }

    #[test]
    fn interleaved_runs_are_tracked_up_to_the_limit() {
        for (runs, length) in [(RUNS_MAX, 5), (RUNS_MAX + 1, 1)] {
            let round = |group| (0..runs as u64).map(move |run| run * 1000 + group);
            assert_eq!(run_length((0..5).flat_map(round)), length);
        }
    }
}
