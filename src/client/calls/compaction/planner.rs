//! Schedules compaction, which stores a slot (1 MiB of a file) with fewer extents. Candidates are
//! slots that got many small writes from this client, slots that the leader suggests, and slots
//! with too many extents to accept another write. This module only plans; `DataPath` runs a few
//! compactions at a time in the background.
//!
//! **Inline data.** A chunk costs two uploads and a metadata record, and most small files live only
//! for seconds. Writes of up to 16 KiB are therefore stored inline in their log entry. After two
//! idle seconds, inline data beyond 1 KiB (or 1/16 of the slot) moves into chunks. If inline space
//! runs out, clients write chunks directly. Small files are moved in batches
//! (`steps/small_files.rs`), so the main cost is that their data passes through the leader.
//!
//! **Timing.** A concurrent write makes a compaction fail, so each attempt waits for writes to
//! stop. A slot with many small writes is compacted as soon as its writer pauses. Other slots must
//! be idle for a few seconds. If the writer never pauses, the whole slot may stay inline until it
//! has too many extents, and then all writes to it wait for the compaction.
//!
//! **Shared files.** All writers of a slot would compact it at the same time, and all but one in
//! vain. Gaps in the file's data version show a client that others write too. The append that fills
//! a slot then compacts it, and everyone else waits for a [`random_delay`], as readers do.
//!
//! **Partly used chunks.** A chunk occupies its full size while any part of it is referenced. A
//! slot is compacted if the unused parts exceed an eighth of its size. The client that punched the
//! hole, truncated the file or overwrote the data (see `overwritten_slots.rs`) does this, or else a
//! later reader. Until then, `df` counts the whole chunk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, ByteRange, InodeId};
use dfs_proto::wire::namespace::{Patch, Source, WriteAt};

use super::overwritten_slots::Overwrites;
use crate::ids::CallId;
use crate::io::Io;

/// Maximum number of slots with write counts. Twice as many may block calls.
const SLOTS_MAX: usize = 4096;
/// After this many inline bytes, a slot is compacted as soon as its writer pauses.
const COMPACTION_AFTER_BYTES: u64 = 256 << 10;
/// Time without a write that counts as a pause. Most compactions take less, so the next write
/// rarely conflicts.
const WRITER_PAUSE: Duration = Duration::from_millis(20);
/// Time without a write after which a slot is idle.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// A client that shares a slot waits up to this many steps longer. See [`random_delay`].
const DELAY_STEPS: u32 = 9;
const DELAY_STEP: Duration = Duration::from_millis(400);
/// A file stops counting as shared after this many commits without another client's in between.
const SHARED_COMMITS: u8 = 4;
/// Maximum number of slots scheduled for idle compaction. Further slots are compacted only when a
/// client reads them.
const SCHEDULED_MAX: usize = 1 << 16;
/// Backpressure: with this many slots scheduled, new small files are uploaded as chunks instead of
/// being inlined.
const INLINE_BACKLOG_MAX: usize = 1024;
/// Minimum interval between idle compactions, without and with application activity.
const PACE_IDLE: Duration = Duration::from_millis(1);
const PACE_BUSY: Duration = Duration::from_millis(20);
/// Maximum number of slots that one `copy_file_range` request schedules for compaction. The rest
/// are compacted by the clients that read them.
const SLOTS_PER_COPY_MAX: usize = 16;
/// Maximum number of concurrent compactions. The second limit applies at the end of the session,
/// when up to `INLINE_BACKLOG_MAX` slots must be compacted in a short time.
const RUNNING_MAX: usize = 4;
const RUNNING_AT_END_MAX: usize = 16;
/// After the cluster runs out of inline space, all but the smallest writes use chunks for this
/// long.
const INLINE_FULL_PAUSE: Duration = Duration::from_secs(5);

/// A batch of small files also takes those that are due this much later than its first.
const BATCH_WINDOW: Duration = Duration::from_secs(1);
/// Number of scheduled slots that `next_batch` searches for small files.
const BATCH_SCAN_MAX: usize = 4 * limits::LAYOUTS_ANSWER_MAX;

/// Number of queue entries that `next` searches for a slot that is not being compacted already.
const QUEUE_SCAN_MAX: usize = 64;

/// The small writes of this client into one slot since its last compaction.
#[derive(Clone, Copy, Debug)]
struct WriteStats {
    writes: u32,
    bytes: u64,
    /// Where the last write ended. A write that starts at this offset is not counted in `writes`.
    end: u64,
}

/// What this client's commits have shown about a file's other writers.
#[derive(Clone, Copy, Debug, Default)]
struct Sharing {
    data_version: u64,
    /// Counts down from [`SHARED_COMMITS`].
    commits_left: u8,
    /// The extra delay of compactions, while the file counts as shared.
    delay: Option<Duration>,
}

/// Priority of an idle compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// Many small writes went to the slot.
    High,
    /// Any other slot. There may be thousands of these.
    Low,
}

/// A slot to compact, and the call that waits for it, if any.
type DueSlot = (InodeId, u64, Option<CallId>);

/// A file, and the index of a slot in it.
type SlotKey = (InodeId, u64);

/// The slots that may need compaction.
#[derive(Default)]
pub(crate) struct CompactionPlanner {
    pub(crate) overwrites: Overwrites,
    counts: BTreeMap<SlotKey, WriteStats>,
    /// File sizes as of the last write.
    sizes: BTreeMap<InodeId, u64>,
    sharing: BTreeMap<InodeId, Sharing>,
    /// The compactions that calls wait for.
    queue: VecDeque<DueSlot>,
    running: BTreeSet<SlotKey>,
    /// The unfinished files of the running batch. No slot of low priority starts meanwhile.
    batch: BTreeSet<InodeId>,
    /// Slots scheduled for idle compaction, with the earliest start time of each.
    scheduled: BTreeMap<SlotKey, (Priority, Time)>,
    /// Index of `scheduled` by priority and time.
    scheduled_by_time: BTreeSet<(Priority, Time, InodeId, u64)>,
    /// Whether to compact without delay, because the session is ending.
    is_shutting_down: bool,
    /// When the last idle compaction started.
    last_idle_start: Time,
    /// Until when all but the smallest writes use chunks.
    inline_paused_until: Time,
    /// Whether the cluster has refused a compaction because of this client's key.
    has_read_only_key: bool,
}

impl CompactionPlanner {
    /// Records the data version after a commit. Call this before the other `note_` methods.
    pub(crate) fn note_version(&mut self, io: &mut Io, file: &Attributes, is_delegated: bool) {
        evict_if_full(&mut self.sharing, &file.ino);
        let sharing = self.sharing.entry(file.ino).or_default();
        sharing.commits_left = match sharing.data_version {
            _ if is_delegated => 0,
            last if file.data_version <= last + 1 => sharing.commits_left.saturating_sub(1),
            // The earlier writers may be long gone.
            0 => 1,
            _ => SHARED_COMMITS,
        };
        sharing.data_version = sharing.data_version.max(file.data_version);
        sharing.delay = (sharing.commits_left > 0).then(|| random_delay(&mut io.random));
    }

    /// How much longer the file's compactions wait, if other clients write to it too.
    fn shared_delay(&self, ino: InodeId) -> Option<Duration> {
        self.sharing.get(&ino)?.delay
    }

    /// Records the chunk patches of a commit that may leave older chunks partly unused. Call this
    /// before [`Self::note_written`], which updates the size.
    pub(crate) fn note_overwritten(&mut self, now: Time, file: &Attributes, patches: &[Patch]) {
        let old_size = self.size(file.ino);
        let overwritten = |patch: &Patch| {
            let (WriteAt::Offset(offset), Source::Chunk { .. }) = (patch.at, &patch.source) else {
                return None;
            };
            let range = ByteRange { offset, length: patch.length };
            let is_append = old_size.map_or(range.end() == file.size, |size| offset >= size);
            let replaces_slot = offset.is_multiple_of(limits::SLOT_BYTES)
                && (range.length == limits::SLOT_BYTES || range.end() == file.size);
            (!is_append && !replaces_slot).then_some(range)
        };
        let parts: Vec<ByteRange> = patches.iter().filter_map(overwritten).collect();
        self.overwrites.on_committed(now, file, &parts, self.shared_delay(file.ino));
    }

    /// Has the leader check the slots of a commit's inline patches later, however small these are.
    /// In a full cluster, they use up the headroom for overwrites.
    pub(crate) fn note_borrowed(&mut self, now: Time, ino: InodeId, patches: &[Patch]) {
        for patch in patches {
            if let (WriteAt::Offset(at), Source::Inline(_)) = (patch.at, &patch.source) {
                self.schedule_idle((ino, at / limits::SLOT_BYTES), Priority::Low, now + IDLE_AFTER);
            }
        }
    }

    /// Counts the inline patches of a commit whose first patch went to `offset`. `size` is the new
    /// size of the file.
    pub(crate) fn note_written(
        &mut self,
        now: Time,
        ino: InodeId,
        offset: u64,
        patches: &[Patch],
        size: u64,
    ) {
        evict_if_full(&mut self.sizes, &ino);
        self.sizes.insert(ino, size);
        let mut at = offset;
        for patch in patches {
            if let WriteAt::Offset(offset) = patch.at {
                at = offset;
            }
            if matches!(patch.source, Source::Inline(_)) {
                self.count(now, ino, at, patch.length, size);
                let slot = at / limits::SLOT_BYTES;
                let fills_slot =
                    patch.at == WriteAt::End && slot < (at + patch.length) / limits::SLOT_BYTES;
                if fills_slot && self.shared_delay(ino).is_some() {
                    self.schedule_idle((ino, slot), Priority::High, now);
                }
            }
            at += patch.length;
        }
    }

    /// Records inline data created by a server-side copy, which bypasses `note_written`.
    pub(crate) fn note_copied(&mut self, now: Time, ino: InodeId, range: ByteRange) {
        let slots = range.offset / limits::SLOT_BYTES..range.end().div_ceil(limits::SLOT_BYTES);
        for slot in slots.take(SLOTS_PER_COPY_MAX) {
            self.schedule_idle((ino, slot), Priority::Low, now + IDLE_AFTER);
        }
    }

    /// Records a new hole. The slots at its ends may be left using only a small part of their
    /// chunks, so they are scheduled. The leader's layout reply later shows whether compacting them
    /// is worthwhile.
    pub(crate) fn note_hole(&mut self, now: Time, ino: InodeId, range: ByteRange) {
        for end in [range.offset, range.end()] {
            if !end.is_multiple_of(limits::SLOT_BYTES) {
                let key = (ino, end / limits::SLOT_BYTES);
                self.schedule_idle(key, Priority::Low, now + IDLE_AFTER);
            }
        }
    }

    fn count(&mut self, now: Time, ino: InodeId, at: u64, length: u64, size: u64) {
        let key = (ino, at / limits::SLOT_BYTES);
        evict_if_full(&mut self.counts, &key);
        let count =
            self.counts.entry(key).or_insert(WriteStats { writes: 0, bytes: 0, end: u64::MAX });
        count.writes = count.writes.saturating_add(u32::from(count.end != at));
        count.bytes += length;
        count.end = at + length;
        let writes = count.writes;
        let bytes = count.bytes;
        let in_slot = size.saturating_sub(key.1 * limits::SLOT_BYTES).min(limits::SLOT_BYTES);
        // No other client has anything to compact after a write of the slot's whole content.
        let delay = self.shared_delay(ino).filter(|_| length < in_slot);
        let is_heavy = writes > limits::COMPACTION_AFTER_WRITES || bytes > COMPACTION_AFTER_BYTES;
        if is_heavy && delay.is_none() {
            return self.schedule_idle(key, Priority::High, now + WRITER_PAUSE);
        }
        // Schedule the slot if it has much inline data or many extents, as the leader's hints
        // would. `writes` approximates the extent count, because each non-contiguous write adds an
        // extent.
        let much_inline = bytes
            > (in_slot / limits::COMPACTION_INLINE_SHARE).max(limits::INLINE_KEPT_BYTES_MAX as u64);
        if much_inline || writes as usize > limits::COMPACTION_EXTENTS_MIN {
            self.schedule_idle(key, Priority::Low, now + IDLE_AFTER + delay.unwrap_or_default());
        }
    }

    /// Handles the leader's hint to compact `slots`. The delay lets the client that wrote a slot
    /// compact it first. Reads bring the same hint again, so it never moves a scheduled time.
    pub(crate) fn on_hint(&mut self, io: &mut Io, ino: InodeId, slots: &[u64]) {
        // In a full cluster, these compactions would compete with buffered writes for freed space.
        let is_read_only = self.has_read_only_key || io.environment.is_read_only;
        if is_read_only || io.shortage.are_nodes_full(io.now) {
            return; // The next layout reply repeats the hint.
        }
        for key in slots.iter().map(|slot| (ino, *slot)) {
            if !self.scheduled.contains_key(&key) && !self.running.contains(&key) {
                let due = io.now + IDLE_AFTER + random_delay(&mut io.random);
                self.schedule_idle(key, Priority::Low, due);
            }
        }
    }

    /// Requests a compaction that `call` is blocked on. Returns false if the queue is full.
    pub(crate) fn demand(&mut self, ino: InodeId, slot: u64, call: CallId) -> bool {
        let has_capacity = self.queue.len() < 2 * SLOTS_MAX;
        if has_capacity {
            self.queue.push_front((ino, slot, Some(call)));
        }
        has_capacity
    }

    /// Removes the calls that wait for this slot, oldest first. They share one compaction, since
    /// each of their own would upload the slot again, and could fail for the same reason.
    pub(crate) fn take_waiting(&mut self, ino: InodeId, slot: u64) -> Vec<CallId> {
        let is_same = |job: &DueSlot| (job.0, job.1) == (ino, slot);
        let calls =
            self.queue.iter().rev().filter(|job| is_same(job)).filter_map(|job| job.2).collect();
        self.queue.retain(|job| !is_same(job));
        calls
    }

    /// The file's size as a write last reported it.
    fn size(&self, ino: InodeId) -> Option<u64> {
        self.sizes.get(&ino).copied()
    }

    /// Handles a finished compaction. If it failed because this client's key is read-only, drops
    /// all background compactions and ignores future hints.
    pub(crate) fn on_finished(&mut self, ino: InodeId, slot: u64, result: Result<(), Status>) {
        self.running.remove(&(ino, slot));
        if result == Err(Status::RoleTooLow) {
            self.scheduled.clear();
            self.scheduled_by_time.clear();
            self.has_read_only_key = true;
        }
    }

    /// Handles the end of one file's part in the batch. After a failure, it is compacted alone.
    pub(crate) fn on_small_file_finished(
        &mut self,
        now: Time,
        ino: InodeId,
        result: Result<(), Status>,
    ) {
        self.batch.remove(&ino);
        if result.is_err_and(|status| status != Status::NoSpace) {
            self.on_conflict(now, ino, 0);
        }
    }

    /// Reschedules a compaction that conflicted with a write.
    pub(crate) fn on_conflict(&mut self, now: Time, ino: InodeId, slot: u64) {
        if !self.is_shutting_down {
            let delay = self.shared_delay(ino).unwrap_or_default();
            self.schedule_idle((ino, slot), Priority::Low, now + IDLE_AFTER + delay);
        }
    }

    /// Temporarily limits inline writes to `INLINE_KEPT_BYTES_MAX`, the size up to which data may
    /// stay inline without a later compaction. Called, for example, when the cluster refuses inline
    /// data for lack of space.
    pub(crate) fn pause_inlining(&mut self, now: Time) {
        self.inline_paused_until = self.inline_paused_until.max(now + INLINE_FULL_PAUSE);
    }

    /// Like [`Self::pause_inlining`], for the rest of a session that is too short to compact.
    pub(crate) fn stop_inlining(&mut self) {
        self.inline_paused_until = Time::NEVER;
    }

    /// Maximum size of a write that is sent inline in its commit.
    pub(crate) fn inline_max(&self, now: Time) -> usize {
        if now < self.inline_paused_until {
            limits::INLINE_KEPT_BYTES_MAX
        } else {
            limits::INLINE_WRITE_BYTES_MAX
        }
    }

    /// Maximum size of a new file that is sent inline. Anything above `INLINE_KEPT_BYTES_MAX` must
    /// be compacted later, so the limit drops when the backlog is long.
    pub(crate) fn new_file_inline_max(&self, now: Time) -> usize {
        let has_capacity = self.scheduled.len() < INLINE_BACKLOG_MAX;
        if has_capacity { self.inline_max(now) } else { limits::INLINE_KEPT_BYTES_MAX }
    }

    /// Stops waiting for slots to become idle, because the session is ending. Slots that this
    /// client has only read are left to other clients.
    pub(crate) fn begin_shutdown(&mut self) {
        self.is_shutting_down = true;
        let is_read = |key: &&SlotKey| !self.counts.contains_key(key);
        let read: Vec<SlotKey> = self.scheduled.keys().filter(is_read).copied().collect();
        read.into_iter().for_each(|key| self.unschedule(key));
    }

    /// Whether any slot is being compacted, or awaited by a call. If not, nothing can start before
    /// [`Self::next_start`].
    pub(crate) fn has_jobs(&self) -> bool {
        !self.queue.is_empty() || !self.running.is_empty()
    }

    /// Whether nothing is left to compact.
    pub(crate) fn is_done(&self) -> bool {
        self.queue.is_empty()
            && self.scheduled.is_empty()
            && self.running.is_empty()
            && self.batch.is_empty()
            && self.overwrites.is_empty()
    }

    /// Asserts that the indexes agree and the bounds hold.
    pub(crate) fn check_invariants(&self) {
        assert!(self.running.len() <= self.running_max());
        assert!(self.scheduled.len() <= SCHEDULED_MAX);
        assert_eq!(self.scheduled.len(), self.scheduled_by_time.len());
        self.overwrites.check_invariants();
    }

    fn running_max(&self) -> usize {
        if self.is_shutting_down { RUNNING_AT_END_MAX } else { RUNNING_MAX }
    }

    fn schedule_idle(&mut self, key: SlotKey, priority: Priority, due: Time) {
        if self.scheduled.len() >= SCHEDULED_MAX && !self.scheduled.contains_key(&key) {
            return;
        }
        if let Some((old, before)) = self.scheduled.insert(key, (priority, due)) {
            self.scheduled_by_time.remove(&(old, before, key.0, key.1));
        }
        self.scheduled_by_time.insert((priority, due, key.0, key.1));
    }

    /// Cancels the scheduled compactions of a deleted or emptied file.
    pub(crate) fn cancel_file(&mut self, ino: InodeId) {
        self.overwrites.cancel(ino);
        let slots = self.scheduled.range((ino, 0)..=(ino, u64::MAX)).map(|(slot, _)| *slot);
        slots.collect::<Vec<_>>().into_iter().for_each(|slot| self.unschedule(slot));
    }

    /// Forgets the write counts and scheduled time of a slot that is about to be compacted or no
    /// longer needs to be.
    fn unschedule(&mut self, key: SlotKey) {
        self.counts.remove(&key);
        if let Some((priority, due)) = self.scheduled.remove(&key) {
            self.scheduled_by_time.remove(&(priority, due, key.0, key.1));
        }
    }

    /// Returns the slot to compact now, if any. Idle compactions are paced more slowly while
    /// applications keep the client `busy`.
    pub(crate) fn next(&mut self, now: Time, busy: bool) -> Option<DueSlot> {
        if self.running.len() >= self.running_max() {
            return None;
        }
        let free = self
            .queue
            .iter()
            .take(QUEUE_SCAN_MAX)
            .position(|(ino, slot, _)| !self.running.contains(&(*ino, *slot)));
        if let Some(job) = free.and_then(|index| self.queue.remove(index)) {
            let key = (job.0, job.1);
            self.unschedule(key);
            self.running.insert(key);
            return Some(job);
        }
        let mut overwritten = None;
        while overwritten.is_none() && self.overwrite_start(busy).is_some_and(|at| at <= now) {
            overwritten = self.overwrites.take();
        }
        let (ino, slot) = overwritten.or_else(|| {
            let (_, ino, slot) = self.first_scheduled(busy).find(|(at, ..)| *at <= now)?;
            Some((ino, slot))
        })?;
        self.unschedule((ino, slot));
        self.last_idle_start = now;
        // Skip the slot if it is being compacted already. If that compaction conflicts with a
        // write, `on_conflict` schedules the slot again.
        self.running.insert((ino, slot)).then_some((ino, slot, None))
    }

    /// Returns the files to compact together now, if the next slot of low priority is one of
    /// several small files that only this client has written, and that `may_batch` accepts.
    pub(crate) fn next_batch(
        &mut self,
        now: Time,
        busy: bool,
        may_batch: impl Fn(InodeId) -> bool,
    ) -> Option<Vec<InodeId>> {
        self.first_of(Priority::Low, busy).filter(|(at, ..)| *at <= now)?;
        let mut files = Vec::new();
        let mut bytes = 0;
        let low = self.scheduled_by_time.range((Priority::Low, Time(0), InodeId(0), 0)..);
        for &(_, due, ino, slot) in low.take(BATCH_SCAN_MAX) {
            let size = self.size(ino).filter(|size| {
                *size <= limits::SMALL_FILE_BYTES_MAX
                    && slot == 0
                    && self.counts.contains_key(&(ino, 0))
                    && !self.running.contains(&(ino, 0))
                    && self.shared_delay(ino).is_none()
                    && may_batch(ino)
            });
            bytes += size.unwrap_or(0);
            // The reply to the query must have space for all of the data.
            if due > now + BATCH_WINDOW && !self.is_shutting_down
                || files.len() == limits::LAYOUTS_ANSWER_MAX
                || bytes > limits::EXTENTS_INLINE_BYTES_MAX as u64
            {
                break;
            }
            files.extend(size.map(|_| ino));
            if files.is_empty() {
                break;
            }
        }
        if files.len() < 2 {
            return None;
        }
        files.iter().for_each(|ino| self.unschedule((*ino, 0)));
        self.batch.extend(&files);
        self.last_idle_start = now;
        Some(files)
    }

    /// When the next idle compaction may start. `None` if there is none or too many are running.
    pub(crate) fn next_start(&self, busy: bool) -> Option<Time> {
        let at =
            self.first_scheduled(busy).map(|(at, ..)| at).chain(self.overwrite_start(busy)).min();
        at.filter(|_| self.running.len() < self.running_max())
    }

    fn next_idle_start(&self, busy: bool) -> Time {
        let is_urgent = !busy || self.scheduled.len() > SCHEDULED_MAX / 2;
        self.last_idle_start + if is_urgent { PACE_IDLE } else { PACE_BUSY }
    }

    /// When the next overwritten slot may start. Urgent ones are not paced.
    fn overwrite_start(&self, busy: bool) -> Option<Time> {
        let due = self.overwrites.next_due()?;
        let is_urgent = due == Time(0) || self.is_shutting_down;
        Some(if is_urgent { Time(0) } else { due.max(self.next_idle_start(busy)) })
    }

    /// The first scheduled slot of each priority, with its earliest start time.
    fn first_scheduled(&self, busy: bool) -> impl Iterator<Item = (Time, InodeId, u64)> {
        let priorities = [Priority::High, Priority::Low].into_iter();
        priorities.filter_map(move |priority| self.first_of(priority, busy))
    }

    fn first_of(&self, priority: Priority, busy: bool) -> Option<(Time, InodeId, u64)> {
        let first = (priority, Time(0), InodeId(0), 0u64);
        // This runs several times per call, and a search is rarely needed.
        self.scheduled_by_time.last().filter(|last| last.0 >= priority)?;
        let head = self.scheduled_by_time.first().filter(|head| head.0 >= priority);
        let &(found, due, ino, slot) =
            head.or_else(|| self.scheduled_by_time.range(first..).next())?;
        let at = if self.is_shutting_down { Time(0) } else { due.max(self.next_idle_start(busy)) };
        (found == Priority::High || self.batch.is_empty()).then_some((at, ino, slot))
    }
}

/// A random delay that usually leaves a slot's compaction to one of its many users: the others
/// query its layout later, and find nothing to do. Each step is half as likely as the next, so
/// about one client is early whatever their number (Nonnenmacher and Biersack, "Scalable feedback
/// for large groups", 1999).
fn random_delay(random: &mut Random) -> Duration {
    let steps = (DELAY_STEPS - 1).saturating_sub(random.next().trailing_zeros());
    DELAY_STEP * steps + Duration::from_nanos(random.below(DELAY_STEP.as_nanos() as u64))
}

/// Evicts an entry from a full table, unless `key` is already present.
fn evict_if_full<K: Ord, V>(table: &mut BTreeMap<K, V>, key: &K) {
    if table.len() >= SLOTS_MAX && !table.contains_key(key) {
        table.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use dfs_proto::types::SessionId;

    use crate::config::Config;

    const NOW: Time = Time(1 << 40);

    fn patch(at: u64, length: usize) -> Patch {
        let bytes = Bytes::from(vec![1; length]);
        Patch { at: WriteAt::Offset(at), length: length as u64, source: Source::Inline(bytes) }
    }

    fn hint(planner: &mut CompactionPlanner, ino: u64) {
        let mut io = Io::new(Config::new(Vec::new(), SessionId(1)), NOW, 1);
        planner.on_hint(&mut io, InodeId(ino), &[0]);
    }

    #[test]
    fn heavily_written_slot_is_compacted_when_writer_pauses() {
        let mut planner = CompactionPlanner::default();
        let mut now = NOW;
        for n in 0..=COMPACTION_AFTER_BYTES / 1000 {
            now = now + WRITER_PAUSE / 2;
            planner.note_written(now, InodeId(1), n * 100, &[patch(n * 100, 10)], 1 << 20);
            planner.note_written(now, InodeId(2), n * 1000, &[patch(n * 1000, 1000)], 1 << 20);
            assert_eq!(planner.next(now, true), None, "compaction must wait for a pause");
        }
        let paused = now + WRITER_PAUSE;
        assert_eq!(planner.next(paused, false), Some((InodeId(1), 0, None)));
        assert_eq!(planner.next(paused + PACE_IDLE, false), Some((InodeId(2), 0, None)));
        planner.check_invariants();
    }

    #[test]
    fn hint_does_not_move_a_scheduled_compaction() {
        let mut planner = CompactionPlanner::default();
        planner.on_conflict(NOW, InodeId(1), 0);
        hint(&mut planner, 1);
        assert_eq!(planner.next_start(true), Some(NOW + IDLE_AFTER));
    }

    #[test]
    fn few_readers_start_while_the_first_one_compacts() {
        const COMPACTION_TIME: Duration = Duration::from_millis(100);
        let mut random = Random::new(1);
        for readers in [2, 10, 100, 500] {
            let mut starts = 0;
            for _ in 0..200 {
                let delays = Vec::from_iter((0..readers).map(|_| random_delay(&mut random)));
                let done = *delays.iter().min().unwrap() + COMPACTION_TIME;
                starts += delays.iter().filter(|delay| **delay < done).count();
            }
            assert!(starts < 300, "{readers} readers start {starts} compactions of 200 slots");
        }
    }

    #[test]
    fn ending_session_compacts_only_its_own_writes() {
        let mut planner = CompactionPlanner::default();
        for ino in [1, 2] {
            hint(&mut planner, ino);
        }
        planner.note_written(NOW, InodeId(2), 0, &[patch(0, 10)], 1 << 20);
        planner.begin_shutdown();
        assert_eq!(planner.next(NOW, true), Some((InodeId(2), 0, None)));
        planner.on_conflict(NOW, InodeId(2), 0);
        planner.on_finished(InodeId(2), 0, Ok(()));
        assert!(planner.is_done());
    }

    #[test]
    fn blocking_compactions_run_first() {
        let mut planner = CompactionPlanner::default();
        hint(&mut planner, 2);
        assert!(
            planner.demand(InodeId(2), 5, CallId(9)) && planner.demand(InodeId(2), 5, CallId(10))
        );
        assert_eq!(
            planner.next(NOW, true),
            Some((InodeId(2), 5, Some(CallId(10)))),
            "slots for which a call waits go first"
        );
        assert_eq!(planner.next(NOW, true), None, "slot 5 is being compacted already");
        planner.on_finished(InodeId(2), 5, Ok(()));
        assert_eq!(planner.next(NOW, true), Some((InodeId(2), 5, Some(CallId(9)))));
        planner.check_invariants();
    }

    #[test]
    fn write_counts_survive_full_table() {
        let mut planner = CompactionPlanner::default();
        for n in 0..SLOTS_MAX as u64 {
            planner.note_written(NOW, InodeId(100 + n), 0, &[patch(0, 10)], 10);
        }
        for n in 0..=limits::COMPACTION_AFTER_WRITES as u64 {
            planner.note_written(NOW, InodeId(1), n * 100, &[patch(n * 100, 10)], 1 << 20);
        }
        assert_eq!(planner.next(NOW + WRITER_PAUSE, true), Some((InodeId(1), 0, None)));
        assert_eq!(planner.size(InodeId(1)), Some(1 << 20));
    }

    #[test]
    fn idle_compactions_are_rate_limited() {
        let mut planner = CompactionPlanner::default();
        planner.note_written(NOW, InodeId(1), 0, &[patch(0, 1024)], 1024);
        assert_eq!(planner.next_start(false), None, "1 KiB may stay inline");
        for n in 2..10 {
            planner.note_written(NOW, InodeId(n), 0, &[patch(0, 4096)], 4096);
        }
        planner.note_written(NOW, InodeId(10), 0, &[patch(0, 4096)], 1 << 20);
        let idle_at = NOW + IDLE_AFTER;
        assert_eq!(planner.next_start(false), Some(idle_at));
        assert_eq!(planner.next(NOW, false), None);
        // A write postpones the compaction of its slot. A hint from the leader does not.
        planner.note_written(NOW + PACE_BUSY, InodeId(2), 0, &[patch(4096, 10)], 4106);
        hint(&mut planner, 3);
        assert_eq!(planner.next(idle_at, true), Some((InodeId(3), 0, None)));
        assert_eq!(planner.next(idle_at, false), None, "compactions are paced");
        assert_eq!(
            planner.next(idle_at + PACE_IDLE, true),
            None,
            "compactions are paced more slowly while the client is busy"
        );
        let mut at = idle_at;
        let mut begun = 1;
        while planner.next_start(false).is_some() {
            at = at + PACE_IDLE;
            begun += usize::from(planner.next(at, false).is_some());
            planner.check_invariants();
        }
        assert_eq!(begun, RUNNING_MAX);
        for n in 2..10 {
            planner.on_finished(InodeId(n), 0, Ok(()));
        }
        while begun < 8 {
            at = at + PACE_BUSY;
            if let Some((ino, slot, _)) = planner.next(at, true) {
                assert_ne!(ino, InodeId(10), "a small part of a large slot may stay inline");
                planner.on_finished(ino, slot, Ok(()));
                begun += 1;
            }
        }
        assert_eq!(planner.next_start(false), None);
    }

    #[test]
    fn heavily_written_slots_take_priority_over_small_files() {
        let mut planner = CompactionPlanner::default();
        for n in 1..4 {
            planner.note_written(NOW, InodeId(n), 0, &[patch(0, 4096)], 4096);
        }
        let later = NOW + 2 * IDLE_AFTER;
        for n in 0..=limits::COMPACTION_AFTER_WRITES as u64 {
            planner.note_written(later, InodeId(9), n * 100, &[patch(n * 100, 10)], 1 << 20);
        }
        assert_eq!(
            planner.next(later, true),
            Some((InodeId(1), 0, None)),
            "inode 9 must wait because it is still being written"
        );
        let paused = later + WRITER_PAUSE + PACE_BUSY;
        assert_eq!(planner.next(paused, true), Some((InodeId(9), 0, None)));
        planner.check_invariants();
    }

    #[test]
    fn removed_file_is_not_compacted() {
        let mut planner = CompactionPlanner::default();
        for n in 1..4 {
            planner.note_written(NOW, InodeId(n), 0, &[patch(0, 4096)], 4096);
        }
        planner.cancel_file(InodeId(2));
        planner.check_invariants();
        let idle_at = NOW + IDLE_AFTER;
        assert_eq!(planner.next(idle_at, false), Some((InodeId(1), 0, None)));
        assert_eq!(planner.next(idle_at + PACE_IDLE, false), Some((InodeId(3), 0, None)));
        assert_eq!(planner.next_start(false), None);
    }

    #[test]
    fn hints_are_ignored_while_nodes_are_full() {
        let mut planner = CompactionPlanner::default();
        let mut io = Io::new(Config::new(Vec::new(), SessionId(1)), NOW, 1);
        io.shortage.on_nodes_full(NOW);
        planner.on_hint(&mut io, InodeId(1), &[0]);
        assert!(planner.is_done());

        // A writer's own compactions may be what frees the space, for example after a truncation.
        planner.note_written(NOW, InodeId(1), 0, &[patch(0, 4096)], 4096);
        assert_eq!(planner.next(NOW + IDLE_AFTER, false), Some((InodeId(1), 0, None)));
    }
}
