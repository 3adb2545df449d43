//! Adaptive read-ahead. A reader never gets more read-ahead than it has read sequentially so far,
//! so formats that read a few adjacent pages and then seek (Parquet, zip, SQLite) waste little.
//!
//! A file can have several sequential *streams*, because data loaders read it from many threads.
//! A short stream only enlarges the fetches for its own cache misses. After
//! [`STREAMING_BYTES_MIN`], whole chunks are prefetched in the background.
//!
//! A stream that begins inside a large file is probably one reader's *share* of it, such as a block
//! of an MPI rank or a column of a table. What surrounds it belongs to others, so its fetches are
//! not rounded to whole chunks. It is also expected to be as long as the previous share: read-ahead
//! stops there, and grows again only with what is read beyond that point.
//!
//! Applications such as image decoders read whole files through a small buffer. If recent files
//! between 64 KiB and 1 MiB were read from start to end, the first read of the next such file
//! fetches all of it.
//!
//! A long stream into the kernel's page cache evicts the chunks that it has passed (*drop-behind*).
//! Their buffers are then reused, which is much cheaper than faulting in new memory.

use std::hash::RandomState;
use std::ops::RangeInclusive;
use std::time::Duration;

use dfs_proto::limits::{self, SLOT_BYTES};
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId};
use dfs_proto::wire::namespace::Source;

use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::lru::Lru;
use crate::metadata::layouts::Layout;

/// Minimum stream length for background prefetching.
pub(super) const STREAMING_BYTES_MIN: u64 = 512 << 10;
/// Minimum stream length for enlarging fetches. A shorter stream may be just the kernel's own
/// read-ahead, triggered by a read of two adjacent pages.
const ENLARGING_BYTES_MIN: u64 = 32 << 10;
/// Minimum stream length for drop-behind.
const DROP_BEHIND_BYTES_MIN: u64 = 16 << 20;
/// Further chunks of a fragmented slot stay cached.
const DROPPED_CHUNKS_PER_SLOT_MAX: usize = 4;
/// Maximum number of evicted chunks that drop-behind remembers.
const REMEMBERED_DROPS_MAX: usize = 4096;
/// Maximum number of files still fetched whole after applications stop reading files to the end.
const WHOLE_FILES_MAX: u32 = 4;
/// Maximum read-ahead per stream. It fills 100 Gbit/s at a round-trip time of 2.5 ms.
const WINDOW_BYTES_MAX: u64 = 32 << 20;
/// How many reads may overtake another one without ending the stream. Concurrent requests from the
/// kernel arrive in any order.
const REORDERED_READS_MAX: u64 = 4;
/// A stream that is idle for this long loses its share of the prefetch budget.
const IDLE_AFTER: Duration = Duration::from_secs(2);
const FILES_MAX: usize = 256;
const STREAMS_PER_FILE_MAX: usize = 32;

#[derive(Debug)]
struct Stream {
    start: u64,
    end: u64,
    /// Bytes read minus bytes skipped, so that strided access does not count as sequential.
    length: u64,
    prefetched_until: u64,
    /// For drop-behind: the chunks of the slots before `passed_slots` that are still cached. The
    /// layout of those slots may be gone by the time they are evicted.
    passed: Vec<(u64, ChunkHash)>,
    passed_slots: u64,
    last_read: Time,
    /// The numbers of its first and latest read.
    reads: RangeInclusive<u64>,
    /// The expected length, if the stream is a share. It is 0 if no share came before.
    share_bytes: Option<u64>,
    /// The length of the share that was read in another file just before this stream began.
    inherited_bytes: u64,
}

impl Stream {
    /// For a share, the offset up to which data may be fetched.
    fn horizon(&self) -> Option<u64> {
        Some(self.end + self.share_bytes?.abs_diff(self.length))
    }

    /// Where a prefetch that should reach `until` ends. Only the expected end of a share is worth
    /// splitting a chunk for.
    fn window_end(&self, until: u64) -> u64 {
        let whole_chunks = until.next_multiple_of(SLOT_BYTES);
        match self.horizon() {
            None => whole_chunks,
            Some(horizon) if self.share_bytes >= Some(self.length) => whole_chunks.min(horizon),
            Some(horizon) => whole_chunks.min(horizon / SLOT_BYTES * SLOT_BYTES),
        }
    }

    fn contains(&self, read: ByteRange) -> bool {
        (self.start..self.end).contains(&read.offset)
    }

    fn is_continued_by(&self, read: ByteRange) -> bool {
        read.offset.abs_diff(self.end) <= (self.length / 2).min(REORDERED_READS_MAX * read.length)
    }
}

/// The streams of recently read files, each list ordered from least to most recently used.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    files: Lru<InodeId, Vec<Stream>>,
    /// How many more files are expected to be read from start to end.
    whole_files: u32,
    /// Numbers the reads.
    reads: u64,
    /// The file and length of the share that was read last.
    last_share: Option<(InodeId, u64)>,
    /// The chunks that drop-behind has evicted recently.
    dropped: Lru<ChunkHash, (), RandomState>,
}

impl ReadAhead {
    /// Records a read, with the file's size if it is known. Returns how many bytes were read
    /// sequentially before it. If the whole file is expected to be read, returns half its size
    /// instead, which makes [`choose_range`] fetch the whole chunk.
    pub(crate) fn on_read(
        &mut self,
        now: Time,
        ino: InodeId,
        read: ByteRange,
        size: Option<u64>,
    ) -> u64 {
        self.reads += 1;
        let streams = self.files.use_or_insert(ino, Vec::new);
        let mut stream = match streams.iter().rposition(|stream| stream.is_continued_by(read)) {
            Some(index) => streams.remove(index),
            None => {
                let inherited = self.last_share.filter(|(file, _)| *file != ino);
                Stream {
                    start: read.offset,
                    end: read.offset,
                    length: 0,
                    prefetched_until: 0,
                    passed: Vec::new(),
                    passed_slots: 0,
                    last_read: now,
                    reads: self.reads..=self.reads,
                    share_bytes: None,
                    inherited_bytes: inherited.map_or(0, |(_, length)| length),
                }
            }
        };
        let mut before = stream.length - read.offset.saturating_sub(stream.end);
        stream.end = stream.end.max(read.end());
        stream.length = (before + read.length).min(stream.end - stream.start);
        stream.last_read = now;
        stream.reads = *stream.reads.start()..=self.reads;
        if stream.start > 0 && size.is_none_or(|size| size > SLOT_BYTES) {
            // A stream that was read since this one began belongs to another thread, and may be
            // far from its end. A very short one is an index or a header.
            let previous = streams.iter().rfind(|other| {
                other.reads.end() < stream.reads.start() && other.length > ENLARGING_BYTES_MIN
            });
            let previous_bytes = previous.map_or(0, |previous| previous.length);
            stream.share_bytes = Some(previous_bytes.max(stream.inherited_bytes));
            if stream.length > ENLARGING_BYTES_MIN {
                self.last_share = Some((ino, stream.length));
            }
        }
        let medium = limits::SMALL_FILE_BYTES_MAX + 1..=SLOT_BYTES;
        if let Some(size) = size.filter(|size| medium.contains(size)) {
            if read.offset == 0 && self.whole_files > 0 {
                self.whole_files -= 1;
                before = size / 2; // Enough for `choose_range` to take the whole chunk.
            }
            if stream.length >= size {
                self.whole_files = (self.whole_files + 2).min(WHOLE_FILES_MAX);
            }
        }
        if streams.len() == STREAMS_PER_FILE_MAX {
            streams.remove(0);
        }
        streams.push(stream);
        if self.files.len() > FILES_MAX {
            self.files.pop_oldest();
        }
        before
    }

    /// If `read` is part of a share, returns how many bytes may be fetched beyond it.
    pub(crate) fn ahead_max(&self, ino: InodeId, read: ByteRange) -> Option<u64> {
        let stream = self.files.get(&ino)?.iter().rfind(|stream| stream.contains(read))?;
        Some(stream.horizon()?.saturating_sub(read.end()))
    }

    /// Fills the window of the stream that contains `read`, as far as the file's layout is cached.
    pub(super) fn prefetch(
        &mut self,
        cluster: &mut Cluster,
        chunks: &mut Chunks,
        ino: InodeId,
        read: ByteRange,
    ) {
        let budget = chunks.prefetch_budget() / self.active_streams(cluster.now()).max(1);
        let mut streams = self.files.get_mut(&ino).into_iter().flatten();
        let Some(stream) = streams.rfind(|stream| stream.contains(read)) else { return };
        let offset = stream.prefetched_until.max(stream.end);
        let until = stream.end + stream.length.min(budget.clamp(SLOT_BYTES, WINDOW_BYTES_MAX));
        let end = stream.window_end(until);
        if offset < until.min(end)
            && let Some(layout) = cluster.layouts.find(ino, ByteRange { offset, length: 1 })
        {
            let window = ByteRange { offset, length: end.min(layout.covered.end()) - offset };
            let ahead_max = stream.share_bytes.and(Some(0));
            stream.prefetched_until =
                prefetch_chunks(cluster, chunks, &layout, window, SLOT_BYTES, ahead_max);
        }
    }

    /// Evicts the chunks that a long stream has passed. `read` is about to continue it.
    pub(crate) fn drop_behind(
        &mut self,
        cluster: &Cluster,
        chunks: &mut Chunks,
        ino: InodeId,
        read: ByteRange,
    ) {
        let chunks_of = |slot: u64| {
            let range = ByteRange { offset: slot * SLOT_BYTES, length: SLOT_BYTES };
            let layout = cluster.layouts.find(ino, ByteRange { length: 1, ..range });
            let extents = layout.iter().flat_map(|layout| layout.within(range));
            let hashes = extents.filter_map(|extent| match extent.source {
                Source::Chunk { hash, .. } => Some(hash),
                _ => None,
            });
            hashes.take(DROPPED_CHUNKS_PER_SLOT_MAX).collect()
        };
        let passed = self.take_passed(cluster.now(), ino, read, chunks_of);
        passed.into_iter().flatten().for_each(|hash| chunks.cache.remove(&hash));
    }

    /// The chunks that the stream of `read` no longer needs.
    fn take_passed(
        &mut self,
        now: Time,
        ino: InodeId,
        read: ByteRange,
        chunks_of: impl Fn(u64) -> Vec<ChunkHash>,
    ) -> Option<Vec<ChunkHash>> {
        let streams = self.files.get_mut(&ino)?;
        let index = streams.iter().rposition(|stream| stream.is_continued_by(read))?;
        let stream = &mut streams[index];
        let (first, end) = (stream.start.div_ceil(SLOT_BYTES), stream.end / SLOT_BYTES);
        let skipped = end.saturating_sub(WINDOW_BYTES_MAX / SLOT_BYTES);
        for slot in std::mem::replace(&mut stream.passed_slots, end).max(first).max(skipped)..end {
            stream.passed.extend(chunks_of(slot).into_iter().map(|hash| (slot, hash)));
        }
        stream.passed.retain(|(slot, _)| *slot >= skipped);
        let kept = read.offset.saturating_sub(REORDERED_READS_MAX * read.length) / SLOT_BYTES;
        let first = stream.passed.first()?.0;
        if stream.length < DROP_BEHIND_BYTES_MIN || first >= kept {
            return None;
        }
        let passed = stream.passed.extract_if(.., |(slot, _)| *slot < kept);
        let mut passed = Vec::from_iter(passed.map(|(_, hash)| hash));
        // A chunk may recur in the window, and would not be prefetched again.
        let window = kept..stream.prefetched_until.max(read.end()).div_ceil(SLOT_BYTES);
        window.flat_map(chunks_of).for_each(|needed| passed.retain(|hash| *hash != needed));
        // Another stream may be about to read these slots. If it has read them already, the page
        // cache evidently does not keep them.
        let needs_them = |other: &Stream| {
            other.length >= STREAMING_BYTES_MIN
                && other.start < kept * SLOT_BYTES
                && (other.end > first * SLOT_BYTES || now.since(other.last_read) < IDLE_AFTER)
        };
        let mut others = streams[..index].iter().chain(&streams[index + 1..]);
        if others.any(needs_them) {
            return None;
        }
        // Forks and copies share chunks but not pages, so keep a chunk that was needed again.
        passed.retain(|hash| self.dropped.get(hash).is_none());
        for hash in &passed {
            self.dropped.use_or_insert(*hash, || ());
            if self.dropped.len() > REMEMBERED_DROPS_MAX {
                self.dropped.pop_oldest();
            }
        }
        Some(passed)
    }

    /// The number of streams that have prefetched data left to read.
    fn active_streams(&self, now: Time) -> u64 {
        let streams = self.files.values().flatten();
        let is_active = |stream: &&Stream| {
            stream.prefetched_until > stream.end && now.since(stream.last_read) < IDLE_AFTER
        };
        streams.filter(is_active).count() as u64
    }
}

/// Prefetches the chunks of the range into the cache. Returns the file offset reached, which is
/// before the range's end if too much data is in flight or the allowance is exhausted. See
/// [`choose_range`] for `stream_bytes` and `ahead_max`.
pub(crate) fn prefetch_chunks(
    cluster: &mut Cluster,
    chunks: &mut Chunks,
    layout: &Layout,
    range: ByteRange,
    stream_bytes: u64,
    ahead_max: Option<u64>,
) -> u64 {
    for extent in layout.within(range) {
        let Source::Chunk { hash, offset } = &extent.source else { continue };
        let Some(location) = layout.location(hash) else { continue };
        let before = chunks.fetching_bytes();
        if before >= chunks.prefetch_budget() || !cluster.data_allowance.is_available() {
            return extent.offset;
        }
        let from = range.offset.saturating_sub(extent.offset).min(extent.length);
        let until = range.end().saturating_sub(extent.offset).min(extent.length);
        let part = ByteRange { offset: *offset as u64 + from, length: until.saturating_sub(from) };
        if part.length > 0
            && part.end() <= location.length as u64
            && chunks.cache.find(hash, part).is_none()
        {
            let part = choose_range(part, location.length as u64, stream_bytes, ahead_max);
            chunks.fetch(&mut cluster.io, None, location, part);
            cluster.data_allowance.spend(chunks.fetching_bytes().saturating_sub(before));
        }
    }
    range.end()
}

/// Returns the range of a chunk to fetch. This is normally `range`, extended by the `stream_bytes`
/// that were read sequentially before it, and aligned so that it can be verified against the chunk
/// hash. Except early in a stream, the whole chunk is fetched in two cases:
///
/// - At least half of the chunk is needed.
/// - The chunk is small and at least a quarter of it is needed.
///
/// In a share, the range is only extended, by at most `ahead_max`.
pub(super) fn choose_range(
    range: ByteRange,
    total: u64,
    stream_bytes: u64,
    ahead_max: Option<u64>,
) -> ByteRange {
    if (1..ENLARGING_BYTES_MIN).contains(&stream_bytes) {
        return dfs_proto::chunk_tree::widen(range, total);
    }
    if let Some(ahead_max) = ahead_max {
        // Take all that the background prefetch will, so that it does not fetch a part again.
        let ahead = if stream_bytes >= STREAMING_BYTES_MIN { total } else { stream_bytes };
        let range = ByteRange { length: range.length + ahead.min(ahead_max), ..range };
        return dfs_proto::chunk_tree::widen(range, total);
    }
    let range = ByteRange { length: range.length + stream_bytes, ..range };
    if total <= limits::SMALL_FILE_BYTES_MAX && range.length >= total / 4
        || range.length >= total / 2
    {
        return ByteRange { offset: 0, length: total };
    }
    dfs_proto::chunk_tree::widen(range, total)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the blocks of one file, and returns the stream length before the last, in blocks.
    fn stream_length(blocks: impl IntoIterator<Item = u64>) -> u64 {
        let mut read_ahead = ReadAhead::default();
        blocks.into_iter().fold(0, |_, block| {
            let read = ByteRange { offset: block * 4096, length: 4096 };
            read_ahead.on_read(Time(0), InodeId(1), read, None) / 4096
        })
    }

    #[test]
    fn streams_survive_reordering_but_not_seeks_or_strides() {
        assert_eq!(stream_length(0..=10), 10);
        assert_eq!(stream_length((0..10).chain([11, 10, 12])), 11);
        assert_eq!(stream_length((0..10).chain([50])), 0);
        assert_eq!(stream_length((0..10).chain((10..100).step_by(4))), 0);
        assert_eq!(stream_length([0, 1].into_iter().chain([1; 100])), 2);
    }

    /// For two pages at the start of a file, Linux requests 16 KiB and then up to 64 KiB.
    #[test]
    fn first_kernel_read_ahead_is_not_enlarged() {
        let second = ByteRange { offset: 16 << 10, length: 64 << 10 };
        for total in [100_000, 150_000, SLOT_BYTES] {
            assert_eq!(choose_range(second, total, second.offset, None), second);
        }
    }

    #[test]
    fn files_are_fetched_whole_only_while_they_are_read_whole() {
        const SIZE: u64 = 150_000;
        let mut read_ahead = ReadAhead::default();
        let mut fetches_all = |file, length| {
            let read = ByteRange { offset: 0, length };
            let stream_bytes = read_ahead.on_read(Time(0), InodeId(file), read, Some(SIZE));
            choose_range(read, SIZE, stream_bytes, None).length == SIZE
        };
        assert!(!fetches_all(0, 4096));
        assert!((1..10).all(|file| fetches_all(file, SIZE)));
        let wasted = (10..20).filter(|file| fetches_all(*file, 4096)).count();
        assert_eq!(wasted, WHOLE_FILES_MAX as usize);
    }

    #[test]
    fn only_the_first_long_stream_drops_behind() {
        const PIECE: u64 = SLOT_BYTES / 4;
        let dropped = |read_ahead: &mut ReadAhead, slots: std::ops::Range<u64>| {
            let chunks_of = |slot: u64| vec![ChunkHash([slot as u8; 32])];
            let mut dropped = Vec::new();
            for piece in slots.start * 4..slots.end * 4 {
                let read = ByteRange { offset: piece * PIECE, length: PIECE };
                let passed = read_ahead.take_passed(Time(0), InodeId(1), read, chunks_of);
                dropped.extend(passed.into_iter().flatten().map(|hash| hash.0[0]));
                read_ahead.on_read(Time(0), InodeId(1), read, None);
            }
            dropped
        };
        let read_ahead = &mut ReadAhead::default();
        let short = DROP_BEHIND_BYTES_MIN / SLOT_BYTES;
        assert!(dropped(read_ahead, 0..short).is_empty());
        assert_eq!(dropped(read_ahead, short..40), Vec::from_iter(0..38));
        assert!(dropped(read_ahead, 0..30).is_empty(), "the file is read again");
        assert!(dropped(read_ahead, 100..140).is_empty(), "other streams may follow");
        read_ahead.files.remove(&InodeId(1));
        assert!(dropped(read_ahead, 0..40).is_empty(), "a fork has the same chunks");
    }

    #[test]
    fn interleaved_streams_are_tracked_up_to_the_limit() {
        for (streams, length) in [(STREAMS_PER_FILE_MAX, 4), (STREAMS_PER_FILE_MAX + 1, 0)] {
            let round = |block| (0..streams as u64).map(move |stream| stream * 1000 + block);
            assert_eq!(stream_length((0..5).flat_map(round)), length);
        }
    }
}
