//! The write buffer: dirty data that this session accepted under a write delegation and has not yet
//! committed.
//!
//! [`DirtyFiles`] holds each file's dirty byte ranges (segments), including those being committed,
//! and computes the cluster space that they need. It holds no clean data; a read overlays the
//! segments on the committed data. It sends no messages, and [`crate::writeback`] decides when to
//! commit.

mod dirty_pages;
mod gap_fill;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use dfs_proto::cluster::capacity::writeback_charge;
use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::posix::pages;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, ByteRange, InodeId, Timestamp};
use dfs_proto::wire::namespace::WriteAt;

use self::dirty_pages::DirtyPages;

/// A buffer taken for a commit may have up to 1/8 of spare capacity.
const SPARE_SHARE: usize = 8;

/// This many segments can fill a slot to its extent limit, even if it is compacted regularly. Each
/// adds up to two extents.
const SEGMENTS_PER_COMPACTION: usize = limits::COMPACTED_EXTENTS_MAX / 2;

/// A contiguous byte range of a file: its offset and data.
pub(crate) type Segment = (u64, Bytes);

/// Which dirty bytes of a file to take for a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitScope {
    All,
    /// Only slots (1 MiB sections of the file) that are completely dirty. Later writes may still
    /// fill the other slots.
    WholeSlots,
}

/// Dirty data taken from the buffer for a commit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CommitData {
    /// Sorted by offset. No segment crosses a slot boundary.
    pub(crate) segments: Vec<Segment>,
    /// The time of the last write. `None` if the application has set the timestamps since.
    pub(crate) written_at: Option<Timestamp>,
    pub(crate) kill_privileges: bool,
}

/// A file's dirty data at the start of a read. Writeback may commit this data at any point during
/// the read.
#[derive(Clone, Debug, Default)]
pub(crate) struct DirtySnapshot {
    /// Oldest first.
    pub(crate) segments: Vec<Segment>,
    /// The end of the last dirty byte, or 0.
    pub(crate) end: u64,
    /// The value of [`DirtyFiles::last_commit`]. If that changes, some of this data may have been
    /// committed.
    pub(crate) last_commit: Option<u64>,
}

/// The dirty bytes of one file.
#[derive(Debug, Default)]
struct DirtyFile {
    /// Segments not yet being committed, by offset. They neither overlap nor cross slot boundaries.
    segments: BTreeMap<u64, BytesMut>,
    segment_bytes: usize,
    /// Segments being committed, sorted by offset. They are older than `segments`.
    in_flight: Vec<Segment>,
    in_flight_bytes: usize,
    /// The ranges of `in_flight` that were taken early, in order, and when each is due.
    taken_early: Vec<(Range<u64>, Time)>,
    /// The pages that `segments` and `in_flight` touch.
    pages: DirtyPages,
    committing: bool,
    /// Gap filling for the next commit has reached this offset; see [`DirtyFiles::begin_fill`].
    filled_to: u64,
    /// Number of the newest write to the file.
    newest: u64,
    /// The commit in flight completes all writes up to this number.
    in_flight_to: u64,
    /// All writes up to this number are committed.
    committed: u64,
    /// The deadline for starting the next commit. Set by the first write into empty `segments`.
    /// Later writes do not postpone the deadline.
    due: Time,
    last_write: Time,
    /// The time of the last write. `None` if the application has set the timestamps since.
    written_at: Option<Timestamp>,
    /// Whether the next commit must remove setuid and setgid.
    kill_privileges: bool,
    /// The end of the last dirty byte.
    end: u64,
    /// How many slots are completely dirty and not being committed yet.
    whole_slots: usize,
    /// The error of the last commit, if it failed.
    failed: Option<Status>,
    /// A change counter that lets a read detect a concurrent commit. It gets a new sequence number
    /// when the file becomes dirty and whenever a part is committed. A value is never reused, even
    /// if the file becomes clean in between.
    last_commit: u64,
    /// The file is unlinked and closed. Unless it is reopened, its data is dropped when it becomes
    /// due, and flushes do not wait for it.
    is_abandoned: bool,
}

/// The total length and number of a file's segments, and how many compactions their commits may
/// need.
#[derive(Clone, Copy, Debug, Default)]
struct DirtySize {
    bytes: usize,
    segments: usize,
    compactions: usize,
}

/// The dirty bytes of all files.
#[derive(Debug, Default)]
pub(crate) struct DirtyFiles {
    /// Boxed, because a hash table has many empty slots.
    files: IdMap<InodeId, Box<DirtyFile>>,
    /// Index of `due`, for files that are not being committed.
    due: BTreeSet<(Time, InodeId)>,
    /// The last sequence number assigned to a write or a committed part of any file.
    last_number: u64,
    /// Total size and number of all segments.
    bytes: usize,
    segments: usize,
    /// The sum of [`DirtySize::compactions`].
    compactions: usize,
    bytes_max: usize,
}

/// Upper bound on the space charged for a write until it is committed. Assumes that the write adds
/// one segment to each slot that it touches.
pub(crate) fn charge(at: WriteAt, length: usize) -> u64 {
    let start = match at {
        WriteAt::Offset(offset) => offset % limits::SLOT_BYTES,
        WriteAt::End => limits::SLOT_BYTES - 1,
    };
    writeback_charge(length as u64, (start + length as u64).div_ceil(limits::SLOT_BYTES))
}

/// When to commit data written at `now`. The time is rounded up to `FLUSH_ALIGNMENT`, so that files
/// written together share packets, wakeups and log writes.
fn due_after_write(now: Time) -> Time {
    (now + limits::WRITEBACK_AGE).next_multiple_of(limits::FLUSH_ALIGNMENT)
}

impl DirtyFiles {
    pub(crate) fn new(bytes_max: usize) -> Self {
        DirtyFiles { bytes_max, ..DirtyFiles::default() }
    }

    /// Whether the buffer can take `length` more bytes.
    pub(crate) fn has_space(&self, length: usize) -> bool {
        self.bytes + self.segments * size_of::<(u64, BytesMut)>() + length <= self.bytes_max
    }

    /// Whether so many bytes are dirty that files should be committed before they are due.
    pub(crate) fn is_half_full(&self) -> bool {
        !self.has_space(self.bytes_max / 2)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Upper bound on the cluster space that all dirty data needs.
    pub(crate) fn charge(&self) -> u64 {
        writeback_charge(self.bytes as u64, self.segments as u64)
    }

    /// The space for the compactions that commits may have to wait for. A compaction frees nothing
    /// if the old data is shared, for example with a snapshot.
    pub(crate) fn compaction_charge(&self) -> u64 {
        self.compactions as u64 * limits::SLOT_BYTES
    }

    /// The 512-byte blocks of each file's dirty pages.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = (InodeId, u64)> {
        self.files.iter().map(|(ino, dirty)| (*ino, pages::as_blocks(dirty.pages.count_from(0))))
    }

    /// How much a write would add to [`Self::blocks`].
    pub(crate) fn new_blocks(&self, ino: InodeId, offset: u64, length: usize) -> u64 {
        let (first, end) = pages::touched(offset, offset + length as u64);
        let dirty = self.files.get(&ino).map_or(0, |dirty| dirty.pages.count_between(first, end));
        pages::as_blocks(end - first - dirty)
    }

    /// Whether the file has uncommitted bytes.
    pub(crate) fn is_dirty(&self, ino: InodeId) -> bool {
        self.files.contains_key(&ino)
    }

    /// The dirty files, except abandoned ones.
    pub(crate) fn files(&self) -> impl Iterator<Item = InodeId> {
        self.files.iter().filter(|(_, dirty)| !dirty.is_abandoned).map(|(&ino, _)| ino)
    }

    /// Whether the file is one of [`Self::files`].
    pub(crate) fn is_wanted(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|dirty| !dirty.is_abandoned)
    }

    /// The first of [`Self::files`] whose last commit has not failed.
    pub(crate) fn first_committable(&self) -> Option<InodeId> {
        // A minimum needs no sorting.
        let mut first = None;
        for (&ino, dirty) in &*self.files {
            if first.is_none_or(|first| ino < first)
                && !dirty.is_abandoned
                && dirty.failed.is_none()
            {
                first = Some(ino);
            }
        }
        first
    }

    /// The number of the newest write to each dirty file, for callers that wait until those writes
    /// are committed. Abandoned files are omitted.
    pub(crate) fn newest_writes(&self) -> BTreeMap<InodeId, u64> {
        let wanted = self.files.iter().filter(|(_, dirty)| !dirty.is_abandoned);
        wanted.map(|(&ino, dirty)| (ino, dirty.newest)).collect()
    }

    /// The number of the newest write of the file, for callers that wait until it is committed;
    /// `None` if the file is clean.
    pub(crate) fn newest_write(&self, ino: InodeId) -> Option<u64> {
        self.files.get(&ino).map(|dirty| dirty.newest)
    }

    /// Whether all writes up to number `last` are committed, or need not be.
    pub(crate) fn is_committed(&self, ino: InodeId, last: u64) -> bool {
        self.files.get(&ino).is_none_or(|dirty| dirty.committed >= last || dirty.is_abandoned)
    }

    /// A number that changes whenever some dirty bytes of the file are committed; `None` if it is
    /// clean.
    pub(crate) fn last_commit(&self, ino: InodeId) -> Option<u64> {
        self.files.get(&ino).map(|dirty| dirty.last_commit)
    }

    /// Whether a part of the file is being committed.
    pub(crate) fn is_committing(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|dirty| dirty.committing)
    }

    /// Whether [`DirtyFiles::take`] has taken all dirty bytes, and nothing was written since.
    pub(crate) fn is_all_taken(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_none_or(|dirty| dirty.segments.is_empty())
    }

    /// Whether the file was not written for `WRITEBACK_IDLE`.
    pub(crate) fn is_idle(&self, now: Time, ino: InodeId) -> bool {
        self.files
            .get(&ino)
            .is_none_or(|dirty| now.since(dirty.last_write) >= limits::WRITEBACK_IDLE)
    }

    /// How many completely dirty slots are not being committed yet.
    pub(crate) fn whole_slots(&self, ino: InodeId) -> usize {
        self.files.get(&ino).map_or(0, |dirty| dirty.whole_slots)
    }

    /// Buffers a write.
    pub(crate) fn write(
        &mut self,
        now: Time,
        ino: InodeId,
        offset: u64,
        bytes: Bytes,
        written_at: Timestamp,
        kill_privileges: bool,
    ) {
        self.last_number += 1;
        let number = self.last_number;
        let dirty = self.files.entry(ino).or_insert_with(|| {
            Box::new(DirtyFile {
                last_commit: number,
                committed: number - 1,
                due: due_after_write(now),
                ..DirtyFile::default()
            })
        });
        if dirty.segments.is_empty() {
            self.due.remove(&(dirty.due, ino));
            dirty.due = due_after_write(now);
            if !dirty.committing {
                self.due.insert((dirty.due, ino));
            }
        }
        dirty.newest = number;
        dirty.last_write = now;
        dirty.written_at = dirty.written_at.max(Some(written_at));
        dirty.kill_privileges |= kill_privileges;
        let before = dirty.size();
        dirty.end = dirty.end.max(offset + bytes.len() as u64);
        dirty.pages.add(offset, bytes.len());
        dirty.insert(offset, bytes);
        let after = dirty.size();
        self.update_totals(before, after);
    }

    /// Takes dirty data for a commit. Returns `None` if the file is already being committed or
    /// there is nothing to take.
    pub(crate) fn take(&mut self, ino: InodeId, scope: CommitScope) -> Option<CommitData> {
        let dirty = self.files.get_mut(&ino).filter(|dirty| !dirty.committing)?;
        let before = dirty.size();
        dirty.taken_early.clear();
        match scope {
            CommitScope::All => {
                dirty.in_flight_to = dirty.newest;
                dirty.segment_bytes = 0;
                for (offset, bytes) in std::mem::take(&mut dirty.segments) {
                    dirty.add_to_commit(offset, bytes);
                }
            }
            CommitScope::WholeSlots => {
                let whole: Vec<u64> = dirty
                    .segments
                    .iter()
                    .filter(|(_, bytes)| is_whole(bytes))
                    .map(|(&offset, _)| offset)
                    .collect();
                for offset in whole {
                    let bytes = dirty.remove(offset);
                    dirty.add_to_commit(offset, bytes);
                }
                // Any data left behind may belong to older writes, so `committed` can advance only
                // if this commit takes everything.
                let takes_all = dirty.segments.is_empty();
                dirty.in_flight_to = if takes_all { dirty.newest } else { dirty.committed };
                dirty.note_taken_early(0);
            }
        }
        dirty.whole_slots = 0;
        if dirty.in_flight.is_empty() {
            return None;
        }
        dirty.committing = true;
        dirty.filled_to = 0;
        // Even if the file was abandoned, its data is being committed, so `is_committed` must stay
        // false until the commit finishes.
        dirty.is_abandoned = false;
        self.due.remove(&(dirty.due, ino));
        let after = dirty.size();
        let DirtyFile { written_at, kill_privileges, .. } = **dirty;
        let taken = CommitData { segments: dirty.in_flight.clone(), written_at, kill_privileges };
        self.update_totals(before, after);
        Some(taken)
    }

    /// Whether a sequential writer's next segment can join the commit in flight; see
    /// [`DirtyFile::next_in_stream`]. False once the file's next commit is due. Otherwise an
    /// endless writer could extend the commit forever and starve the file's other segments.
    pub(crate) fn can_extend_commit(&self, now: Time, ino: InodeId) -> bool {
        let Some(dirty) = self.files.get(&ino) else { return false };
        now < dirty.due && dirty.failed.is_none() && dirty.next_in_stream().is_some()
    }

    /// Moves a sequential writer's next segments into the commit in flight, and returns them.
    pub(crate) fn extend_commit(&mut self, ino: InodeId) -> Option<CommitData> {
        let dirty = self.files.get_mut(&ino)?;
        let known = dirty.in_flight.len();
        while let Some(offset) = dirty.next_in_stream() {
            let bytes = dirty.remove(offset);
            dirty.whole_slots -= usize::from(is_whole(&bytes));
            dirty.in_flight_bytes += bytes.len();
            dirty.in_flight.push((offset, freeze_trimmed(bytes)));
        }
        if dirty.segments.is_empty() {
            dirty.in_flight_to = dirty.newest;
        }
        dirty.note_taken_early(known);
        let DirtyFile { written_at, kill_privileges, .. } = **dirty;
        let segments = dirty.in_flight[known..].to_vec();
        Some(CommitData { segments, written_at, kill_privileges })
    }

    /// When the first in-flight bytes are due, if they were taken before that time.
    pub(crate) fn sequential_due(&self, ino: InodeId) -> Option<Time> {
        let dirty = self.files.get(&ino)?;
        let (range, due) = dirty.taken_early.first()?;
        range.contains(&dirty.in_flight.first()?.0).then_some(*due)
    }

    /// Records that the in-flight data is committed up to offset `end`, which may be inside a
    /// segment. Drops that data and returns the space that was charged for it. If a later part of
    /// the commit fails, only the remaining data is retried.
    pub(crate) fn on_part_committed(&mut self, ino: InodeId, end: u64) -> u64 {
        self.last_number += 1;
        let Some(dirty) = self.files.get_mut(&ino) else { return 0 };
        let before = dirty.size();
        dirty.last_commit = self.last_number;
        let from = dirty.in_flight.first().map_or(end, |(offset, _)| *offset);
        dirty.taken_early.retain(|(range, _)| range.end > end);
        dirty.in_flight.retain(|(offset, bytes)| offset + bytes.len() as u64 > end);
        for (offset, bytes) in dirty.in_flight.iter_mut().filter(|(offset, _)| *offset < end) {
            *bytes = bytes.slice((end - *offset) as usize..);
            *offset = end;
        }
        dirty.in_flight_bytes = dirty.in_flight.iter().map(|(_, bytes)| bytes.len()).sum();
        dirty.recount_pages(from, end);
        let after = dirty.size();
        self.update_totals(before, after);
        writeback_charge(
            (before.bytes - after.bytes) as u64,
            (before.segments - after.segments) as u64,
        )
    }

    /// Called when all in-flight data is committed or permanently lost.
    pub(crate) fn on_done(&mut self, ino: InodeId) {
        let Some(dirty) = self.files.get_mut(&ino) else { return };
        let before = dirty.size();
        let left = dirty.in_flight.first().map(|(offset, _)| *offset);
        dirty.committing = false;
        dirty.in_flight = Vec::new();
        dirty.in_flight_bytes = 0;
        left.into_iter().for_each(|from| dirty.recount_pages(from, u64::MAX));
        dirty.failed = None;
        dirty.committed = dirty.committed.max(dirty.in_flight_to);
        let after = dirty.size();
        self.update_totals(before, after);
        self.reschedule(ino);
    }

    /// Marks the in-flight data as dirty again after a failed commit. Returns the space charged for
    /// it.
    pub(crate) fn on_failed(&mut self, now: Time, ino: InodeId, status: Status) -> u64 {
        let Some(dirty) = self.files.get_mut(&ino) else { return 0 };
        let before = dirty.size();
        let in_flight =
            writeback_charge(dirty.in_flight_bytes as u64, dirty.in_flight.len() as u64);
        dirty.committing = false;
        dirty.failed = Some(status);
        dirty.in_flight_to = dirty.committed;
        dirty.due = now + limits::WRITEBACK_RETRY;
        let newer = std::mem::take(&mut dirty.segments);
        let older = std::mem::take(&mut dirty.in_flight);
        dirty.segment_bytes = 0;
        dirty.in_flight_bytes = 0;
        dirty.whole_slots = 0;
        older.into_iter().for_each(|(offset, bytes)| dirty.insert(offset, bytes));
        newer.into_iter().for_each(|(offset, bytes)| dirty.insert(offset, bytes.freeze()));
        let after = dirty.size();
        self.update_totals(before, after);
        self.reschedule(ino);
        in_flight
    }

    /// The error of the last commit of any of these files, if one failed.
    pub(crate) fn failure(&self, mut inos: impl Iterator<Item = InodeId>) -> Option<Status> {
        inos.find_map(|ino| self.files.get(&ino)?.failed)
    }

    /// Drops all dirty data of the file.
    pub(crate) fn forget(&mut self, ino: InodeId) {
        if let Some(dirty) = self.files.remove(&ino) {
            self.due.remove(&(dirty.due, ino));
            self.update_totals(dirty.size(), DirtySize::default());
        }
    }

    /// The file that is due first, and when.
    pub(crate) fn first_due(&self) -> Option<(Time, InodeId)> {
        self.due.first().copied()
    }

    /// Whether the file's next commit is due.
    pub(crate) fn is_due(&self, now: Time, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|dirty| dirty.due <= now)
    }

    /// Makes the file due now, or as soon as its current commit finishes.
    pub(crate) fn commit_soon(&mut self, now: Time, ino: InodeId) {
        let Some(dirty) = self.files.get_mut(&ino).filter(|dirty| now < dirty.due) else { return };
        // A file that is being committed is not in the index.
        if self.due.remove(&(dirty.due, ino)) {
            self.due.insert((now, ino));
        }
        dirty.due = now;
    }

    /// Makes all files due now. Every write calls this under memory pressure, so it skips files
    /// that are already due.
    pub(crate) fn commit_all_soon(&mut self, now: Time) {
        while let Some(&(_, ino)) = self.due.last().filter(|(at, _)| *at > now) {
            self.commit_soon(now, ino);
        }
    }

    /// Makes the file due in `WRITEBACK_RETRY`.
    pub(crate) fn postpone(&mut self, now: Time, ino: InodeId) {
        if let Some(dirty) = self.files.get_mut(&ino).filter(|dirty| !dirty.committing) {
            self.due.remove(&(dirty.due, ino));
            dirty.due = now + limits::WRITEBACK_RETRY;
            self.due.insert((dirty.due, ino));
        }
    }

    /// Marks the data of an unlinked, closed file for dropping. The data is kept briefly, because a
    /// process that has already looked up the name may still open the file. If memory or space runs
    /// short, [`DirtyFiles::commit_all_soon`] ends that delay.
    pub(crate) fn abandon(&mut self, now: Time, ino: InodeId) {
        if let Some(dirty) = self.files.get_mut(&ino) {
            dirty.is_abandoned = true;
            self.postpone(now, ino);
        }
    }

    pub(crate) fn is_abandoned(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|dirty| dirty.is_abandoned)
    }

    /// Undoes [`DirtyFiles::abandon`] when the file is opened.
    pub(crate) fn on_open(&mut self, now: Time, ino: InodeId) {
        if let Some(dirty) = self.files.get_mut(&ino).filter(|dirty| dirty.is_abandoned) {
            dirty.is_abandoned = false;
            self.commit_soon(now, ino);
        }
    }

    /// Applies the effect of dirty data to the committed attributes.
    pub(crate) fn overlay(&self, attributes: &mut Attributes) {
        let Some(dirty) = self.files.get(&attributes.ino) else { return };
        let size = attributes.size;
        let blocks = attributes.blocks;
        attributes.size = size.max(dirty.end);
        if let Some(written_at) = dirty.written_at {
            // The cluster will set the same time when it applies the commit.
            let time = written_at.max(attributes.ctime);
            attributes.mtime = time;
            attributes.ctime = time;
        }
        // Count only dirty pages beyond the committed size. Earlier pages may either fill holes or
        // overwrite data, and this table cannot tell which. If the file has no blocks at all,
        // nothing can be overwritten, so every dirty page counts.
        let more = dirty.pages.count_from(if blocks == 0 { 0 } else { size });
        // Cap the estimate at the file size. Never lower `blocks`, though, which may include space
        // preallocated beyond the end of the file.
        let limit = pages::blocks_of(attributes.size);
        attributes.blocks = blocks.max(limit.min(blocks + pages::as_blocks(more)));
        if dirty.kill_privileges {
            attributes.kill_privileges();
        }
    }

    /// Called after a local attribute change. That change already includes the effect of the
    /// buffered writes on mode and timestamps, so the commit must not apply the effect again.
    pub(crate) fn on_attributes_set(&mut self, ino: InodeId) {
        if let Some(dirty) = self.files.get_mut(&ino) {
            dirty.written_at = None;
            dirty.kill_privileges = false;
        }
    }

    /// Whether the attributes that [`DirtyFiles::overlay`] computes may be wrong. In a sparse file,
    /// dirty pages may fill holes, so the commit may raise the block count above the estimate.
    pub(crate) fn is_overlay_uncertain(&self, committed: &Attributes) -> bool {
        let sparse = (1..pages::blocks_of(committed.size)).contains(&committed.blocks);
        sparse && self.is_dirty(committed.ino)
    }

    /// The dirty segments within the range, oldest first.
    pub(crate) fn within(&self, ino: InodeId, range: ByteRange) -> Vec<Segment> {
        let Some(dirty) = self.files.get(&ino) else { return Vec::new() };
        let first = dirty
            .in_flight
            .partition_point(|(offset, bytes)| offset + bytes.len() as u64 <= range.offset);
        let in_flight =
            dirty.in_flight[first..].iter().take_while(|(offset, _)| *offset < range.end());
        let in_flight = in_flight.filter_map(|(offset, bytes)| {
            clip(*offset, bytes.len(), range).map(|(at, part)| (at, bytes.slice(part)))
        });
        let from = range.offset / limits::SLOT_BYTES * limits::SLOT_BYTES;
        let segments = dirty.segments.range(from..range.end().max(from));
        let segments = segments.filter_map(|(&offset, bytes)| {
            clip(offset, bytes.len(), range)
                .map(|(at, part)| (at, Bytes::copy_from_slice(&bytes[part])))
        });
        in_flight.chain(segments).collect()
    }

    /// Returns the file's dirty data if it is a single segment at offset 0, at most `bytes_max`
    /// long, and not being committed. All-zero data is excluded, because it becomes a hole.
    pub(crate) fn single_segment(&self, ino: InodeId, bytes_max: usize) -> Option<&[u8]> {
        let dirty = self.files.get(&ino).filter(|dirty| !dirty.committing)?;
        let segment = dirty.segments.get(&0).filter(|_| dirty.segments.len() == 1)?;
        (segment.len() <= bytes_max && segment.iter().any(|&byte| byte != 0)).then_some(segment)
    }

    /// The dirty bytes that a read of the range needs.
    pub(crate) fn snapshot(&self, ino: InodeId, range: ByteRange) -> DirtySnapshot {
        DirtySnapshot {
            segments: self.within(ino, range),
            end: self.end(ino),
            last_commit: self.last_commit(ino),
        }
    }

    /// The end of the last dirty byte of the file; 0 if the file is clean.
    pub(crate) fn end(&self, ino: InodeId) -> u64 {
        self.files.get(&ino).map_or(0, |dirty| dirty.end)
    }

    /// Schedules the file's next commit, or removes the file if it is clean.
    fn reschedule(&mut self, ino: InodeId) {
        let Some(dirty) = self.files.get(&ino) else { return };
        if dirty.segments.is_empty() {
            self.files.remove(&ino);
            return;
        }
        self.due.insert((dirty.due, ino));
    }

    /// Updates the totals after the [`DirtyFile::size`] of a file has changed.
    fn update_totals(&mut self, before: DirtySize, after: DirtySize) {
        self.bytes = self.bytes + after.bytes - before.bytes;
        self.segments = self.segments + after.segments - before.segments;
        self.compactions = self.compactions + after.compactions - before.compactions;
    }

    /// Asserts that totals and indexes are correct, and that segments do not overlap.
    pub(crate) fn check_invariants(&self) {
        let mut bytes = 0;
        let mut segments = 0;
        let mut compactions = 0;
        let mut due = 0;
        for (ino, dirty) in self.files.iter() {
            let size = dirty.size();
            bytes += size.bytes;
            segments += size.segments;
            compactions += size.compactions;
            assert!(
                !dirty.segments.is_empty() || dirty.committing,
                "a clean file is still in the table"
            );
            assert_eq!(
                !dirty.committing,
                self.due.contains(&(dirty.due, *ino)),
                "`due` must list exactly the files that are not being committed"
            );
            due += usize::from(!dirty.committing);
            let mut last = 0;
            let sum = |segment: &Segment| segment.1.len();
            assert_eq!(dirty.in_flight_bytes, dirty.in_flight.iter().map(sum).sum::<usize>());
            assert_eq!(
                dirty.segment_bytes,
                dirty.segments.values().map(BytesMut::len).sum::<usize>()
            );
            for (&offset, bytes) in &dirty.segments {
                let end = offset + bytes.len() as u64;
                assert!(
                    offset >= last
                        && !bytes.is_empty()
                        && offset / limits::SLOT_BYTES == (end - 1) / limits::SLOT_BYTES
                );
                last = end;
            }
            assert!(last <= dirty.end);
            let mut pages = DirtyPages::default();
            dirty.in_flight.iter().for_each(|(offset, bytes)| pages.add(*offset, bytes.len()));
            dirty.segments.iter().for_each(|(offset, bytes)| pages.add(*offset, bytes.len()));
            assert_eq!(pages, dirty.pages);
        }
        assert_eq!((bytes, segments, due), (self.bytes, self.segments, self.due.len()));
        assert_eq!(compactions, self.compactions);
    }
}

impl DirtyFile {
    fn size(&self) -> DirtySize {
        let segments = self.in_flight.len() + self.segments.len();
        let slots = self.end.div_ceil(limits::SLOT_BYTES) as usize;
        DirtySize {
            bytes: self.in_flight_bytes + self.segment_bytes,
            segments,
            compactions: slots.min(segments / SEGMENTS_PER_COMPACTION),
        }
    }

    /// Records the due time of the in-flight segments from this index on.
    fn note_taken_early(&mut self, first: usize) {
        if let (Some((start, _)), Some((last, bytes))) =
            (self.in_flight.get(first), self.in_flight.last())
        {
            self.taken_early.push((*start..last + bytes.len() as u64, self.due));
        }
    }

    /// The offset of the first segment beyond the in-flight data, if it looks like a sequential
    /// write: it ends at a slot boundary. Earlier segments, such as a header, stay behind.
    fn next_in_stream(&self) -> Option<u64> {
        let (last_offset, last) = self.in_flight.last()?;
        let (&offset, bytes) = self.segments.range(last_offset + last.len() as u64..).next()?;
        (offset + bytes.len() as u64).is_multiple_of(limits::SLOT_BYTES).then_some(offset)
    }

    /// Recomputes the dirty pages of all slots from offset `from` to `until`, after some of their
    /// bytes became clean.
    fn recount_pages(&mut self, from: u64, until: u64) {
        self.pages.forget(from, until);
        let start = from / limits::SLOT_BYTES * limits::SLOT_BYTES;
        let end = (until / limits::SLOT_BYTES).saturating_add(1).saturating_mul(limits::SLOT_BYTES);
        let in_flight = self.in_flight.iter().take_while(|(offset, _)| *offset < end);
        in_flight.for_each(|(offset, bytes)| self.pages.add(*offset, bytes.len()));
        let segments = self.segments.range(start..end);
        segments.for_each(|(offset, bytes)| self.pages.add(*offset, bytes.len()));
    }

    fn remove(&mut self, offset: u64) -> BytesMut {
        let bytes = self.segments.remove(&offset).expect("the segment exists");
        self.segment_bytes -= bytes.len();
        bytes
    }

    fn insert(&mut self, offset: u64, mut bytes: Bytes) {
        let mut at = offset;
        while !bytes.is_empty() {
            let remaining = (limits::SLOT_BYTES - at % limits::SLOT_BYTES) as usize;
            let part = bytes.split_to(remaining.min(bytes.len()));
            let next = at + part.len() as u64;
            self.insert_part(at, part);
            at = next;
        }
    }

    /// Inserts data within one slot, merging it with overlapping segments and with an adjacent
    /// preceding one. An adjacent following segment stays separate, so that writing backward does
    /// not copy it each time.
    fn insert_part(&mut self, at: u64, part: Bytes) {
        let end = at + part.len() as u64;
        let slot = at / limits::SLOT_BYTES * limits::SLOT_BYTES;
        let before = self
            .segments
            .range(slot..=at)
            .next_back()
            .map(|(&start, bytes)| (start, start + bytes.len() as u64));
        let (start, mut segment) = match before.filter(|&(_, until)| until >= at) {
            Some((start, until)) => {
                let from = (at - start) as usize;
                let segment = self.segments.get_mut(&start).expect("the segment was found above");
                if end <= until {
                    segment[from..from + part.len()].copy_from_slice(&part);
                    return;
                }
                let mut segment = self.remove(start);
                segment.truncate(from);
                // A sequential writer will probably fill this slot too. Allocate the whole slot now
                // to avoid copying the segment as it grows.
                if from + part.len() > segment.capacity() && self.follows_whole_slot(start) {
                    segment = with_slot_capacity(segment);
                }
                segment.extend_from_slice(&part);
                (start, segment)
            }
            None => (at, BytesMut::from(part)),
        };
        while let Some((&next, _)) = self.segments.range(at..end).next() {
            let old = self.remove(next);
            let covered = (end - next) as usize;
            if old.len() > covered {
                segment.extend_from_slice(&old[covered..]);
            }
        }
        self.put(start, segment);
    }

    /// Whether a completely dirty slot ends at this offset.
    fn follows_whole_slot(&self, offset: u64) -> bool {
        let Some(previous) = offset.checked_sub(limits::SLOT_BYTES) else { return false };
        self.segments.get(&previous).is_some_and(|bytes| is_whole(bytes))
            || self.in_flight.last().is_some_and(|(at, bytes)| *at == previous && is_whole(bytes))
    }

    fn put(&mut self, start: u64, segment: BytesMut) {
        self.whole_slots += usize::from(is_whole(&segment));
        self.segment_bytes += segment.len();
        self.segments.insert(start, segment);
    }

    /// Adds a segment to the commit, merging it with the previous one if they are adjacent within a
    /// slot.
    fn add_to_commit(&mut self, offset: u64, bytes: BytesMut) {
        self.in_flight_bytes += bytes.len();
        if let Some((start, last)) = self.in_flight.last_mut()
            && *start + last.len() as u64 == offset
            && !offset.is_multiple_of(limits::SLOT_BYTES)
        {
            let mut joined = BytesMut::from(std::mem::take(last));
            joined.extend_from_slice(&bytes);
            *last = freeze_trimmed(joined);
        } else {
            self.in_flight.push((offset, freeze_trimmed(bytes)));
        }
    }
}

/// Freezes the buffer, trimming excess capacity. A segment that grew incrementally may have twice
/// the capacity it needs, and the chunk cache would pin all of it.
pub(crate) fn freeze_trimmed(bytes: BytesMut) -> Bytes {
    let mut vec = Vec::from(bytes);
    if vec.capacity() > vec.len() + vec.len() / SPARE_SHARE {
        vec.shrink_to_fit();
    }
    Bytes::from(vec)
}

/// Grows the buffer to exactly one slot, in place if the allocator can.
fn with_slot_capacity(bytes: BytesMut) -> BytesMut {
    let mut vec = Vec::from(bytes);
    vec.reserve_exact(limits::SLOT_BYTES as usize - vec.len());
    Bytes::from(vec).into()
}

fn is_whole(bytes: &[u8]) -> bool {
    bytes.len() as u64 == limits::SLOT_BYTES
}

/// Intersects a segment with `range`. Returns the file offset and the index range within the
/// segment.
fn clip(offset: u64, length: usize, range: ByteRange) -> Option<(u64, Range<usize>)> {
    let from = offset.max(range.offset);
    let until = (offset + length as u64).min(range.end());
    (from < until).then(|| (from, (from - offset) as usize..(until - offset) as usize))
}

/// Copies the overlapping parts of the segments into `bytes`, which starts at file offset `offset`.
pub(crate) fn copy_over(bytes: &mut [u8], offset: u64, segments: &[Segment]) {
    let range = ByteRange { offset, length: bytes.len() as u64 };
    for (start, segment) in segments {
        if let Some((at, part)) = clip(*start, segment.len(), range) {
            let from = (at - offset) as usize;
            bytes[from..from + part.len()].copy_from_slice(&segment[part]);
        }
    }
}

/// Whether the segments cover the whole range.
pub(crate) fn covers(range: ByteRange, segments: &[Segment]) -> bool {
    let mut spans: Vec<(u64, u64)> =
        segments.iter().map(|(offset, bytes)| (*offset, *offset + bytes.len() as u64)).collect();
    spans.sort_unstable();
    let mut at = range.offset;
    for (from, until) in spans {
        if from > at {
            break;
        }
        at = at.max(until);
    }
    at >= range.end()
}

#[cfg(test)]
mod tests;
