//! Decides when to compact the slots (1 MiB sections) of files that this client overwrites.
//!
//! A chunk stays allocated while any byte of it is in use, and a commit packs the pieces of many
//! slots into one chunk. The space of overwritten data therefore returns only once *all* slots that
//! were written at that time are compacted. As in a log-structured file system, slots are cleaned
//! oldest first, and their age is measured in bytes written to the file since. The age of the
//! oldest slot bounds the file's wasted space.
//!
//! The leader knows how much a slot really wastes, and declines a compaction that would free
//! little.
//!
//! The writers of a shared file all track the same slots. When the file is idle, each waits for a
//! random delay and then takes them in a random order, so that few are compacted twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, ByteRange, InodeId};

/// A file's slots are compacted regardless of their age after this long without a write.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// With more slots than this, all are due, and writes wait for them.
const SLOTS_MAX: usize = 1 << 18;
/// Upper limit on the estimate of how many clients write to one file.
const WRITERS_MAX: u64 = 16;

/// How an attempt to compact a slot ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    Compacted,
    /// The leader found too little waste.
    Declined,
    /// A write changed the slot meanwhile.
    Conflict,
    Failed,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    index: u64,
    /// The value of [`File::clock`] before the slot was overwritten, or when it was last checked.
    stamp: u64,
    /// Whether the last attempt conflicted with a write. Writes wait for the next one.
    is_contended: bool,
}

#[derive(Debug, Default)]
struct File {
    /// Advances by the bytes overwritten, and by one for any other change.
    clock: u64,
    /// The allocated size, at least one slot.
    size: u64,
    data_version: u64,
    /// Where the last overwrite ended, and when.
    end: u64,
    written_at: Time,
    /// The value of `clock` after the last overwrite.
    written_clock: u64,
    /// How much longer the file must be idle, if other clients write to it too.
    shared_delay: Option<Duration>,
    /// Slots with a lower stamp are due, because the cluster is short of space.
    due_below: u64,
    /// Oldest first.
    queue: VecDeque<Slot>,
    queued: BTreeSet<u64>,
    running: Vec<Slot>,
}

impl File {
    /// When the oldest slot is due. `Time(0)` means that it is urgent.
    fn due(&self) -> Option<Time> {
        let slot = self.queue.front()?;
        let is_old = self.clock - slot.stamp >= self.size / 2 || slot.stamp < self.due_below;
        let idle_at = self.written_at + IDLE_AFTER + self.shared_delay.unwrap_or_default();
        Some(if is_old || slot.is_contended { Time(0) } else { idle_at })
    }

    /// The position in `queue` of the slot to take. Slots that await a second check go last.
    fn next_position(&self) -> usize {
        let unchecked = self.queue.partition_point(|slot| slot.stamp < self.written_clock) as u64;
        match self.shared_delay {
            Some(delay) if unchecked > 0 && self.due() != Some(Time(0)) => {
                Random::new(delay.as_nanos() as u64 ^ unchecked).below(unchecked) as usize
            }
            _ => 0,
        }
    }

    fn len(&self) -> usize {
        self.queue.len() + self.running.len()
    }

    fn push(&mut self, index: u64) {
        if self.queued.insert(index) {
            self.queue.push_back(Slot { index, stamp: self.clock, is_contended: false });
        }
    }
}

/// The overwritten slots that may waste space.
#[derive(Debug, Default)]
pub(crate) struct Overwrites {
    files: BTreeMap<InodeId, File>,
    /// Index of `files` by [`File::due`].
    by_due: BTreeSet<(Time, InodeId)>,
    slots: usize,
}

impl Overwrites {
    /// Records that a commit put chunks into these ranges, which may have held data. Each is within
    /// one slot. `attributes` are those after the commit.
    pub(crate) fn on_committed(
        &mut self,
        now: Time,
        attributes: &Attributes,
        parts: &[ByteRange],
        shared_delay: Option<Duration>,
    ) {
        if parts.is_empty() || self.slots >= 2 * SLOTS_MAX {
            return;
        }
        let is_full = self.slots >= SLOTS_MAX;
        let version = attributes.data_version;
        let new = || File { data_version: version, ..File::default() };
        self.files.entry(attributes.ino).or_insert_with(new);
        self.change(attributes.ino, |file| {
            // Assume that the commits of other clients in between were like this one.
            let writers = version.saturating_sub(file.data_version).clamp(1, WRITERS_MAX);
            // The writers of a shared file also fill each other's holes, which wastes nothing.
            let size = attributes.blocks.saturating_mul(512).max(SLOT_BYTES);
            let mut growth = shared_delay.map_or(0, |_| size.saturating_sub(file.size));
            for part in parts {
                file.push(part.offset / SLOT_BYTES);
                let overwritten = (part.length * writers).saturating_sub(growth);
                growth = growth.saturating_sub(part.length * writers);
                // A sequential writer frees the old chunks as it goes.
                file.clock += if part.offset == file.end { 1 } else { overwritten.max(1) };
                file.end = part.end();
            }
            (file.size, file.data_version, file.shared_delay) = (size, version, shared_delay);
            (file.written_at, file.written_clock) = (now, file.clock);
            if is_full {
                file.due_below = file.clock;
            }
        });
    }

    /// Whether the file's next commit should wait until compaction has caught up.
    pub(crate) fn is_behind(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| {
            let is_late =
                |slot: &Slot| slot.is_contended || file.clock - slot.stamp >= file.size / 4 * 3;
            self.slots > SLOTS_MAX
                || file.queue.front().into_iter().chain(&file.running).any(is_late)
        })
    }

    /// Makes all slots due, because the cluster is short of space. Returns whether compacting them
    /// may free some.
    pub(crate) fn reclaim(&mut self) -> bool {
        let mut may_free = false;
        for ino in Vec::from_iter(self.files.keys().copied()) {
            self.change(ino, |file| {
                file.due_below = file.clock;
                may_free |= !file.running.is_empty() || file.due() == Some(Time(0));
            });
        }
        may_free
    }

    /// When the next slot is due. `Time(0)` means that it is urgent.
    pub(crate) fn next_due(&self) -> Option<Time> {
        self.by_due.first().map(|(due, _)| *due)
    }

    /// Takes the next slot. Returns it unless it has not changed since the leader declined it.
    pub(crate) fn take(&mut self) -> Option<(InodeId, u64)> {
        let &(_, ino) = self.by_due.first()?;
        self.change(ino, |file| {
            let slot = file.queue.remove(file.next_position())?;
            file.queued.remove(&slot.index);
            (slot.stamp < file.clock).then(|| {
                file.running.push(slot);
                (ino, slot.index)
            })
        })?
    }

    /// Whether [`Self::take`] has returned the slot, and its attempt has not ended.
    pub(crate) fn is_running(&self, ino: InodeId, index: u64) -> bool {
        let file = self.files.get(&ino);
        file.is_some_and(|file| file.running.iter().any(|slot| slot.index == index))
    }

    pub(crate) fn on_finished(&mut self, ino: InodeId, index: u64, attempt: Attempt) {
        self.change(ino, |file| {
            let running = file.running.extract_if(.., |slot| slot.index == index);
            let Some(slot) = running.last() else { return };
            match attempt {
                Attempt::Compacted => file.clock += 1,
                // Check again later: the slot may be left as the last user of a packed chunk.
                Attempt::Declined => file.push(index),
                Attempt::Conflict if !slot.is_contended => {
                    if !file.queued.insert(index) {
                        file.queue.retain(|other| other.index != index);
                    }
                    file.queue.push_front(Slot { is_contended: true, ..slot });
                }
                // Only another client can cause a second conflict, and it tracks the slot too.
                Attempt::Conflict | Attempt::Failed => {}
            }
        });
    }

    /// Forgets a deleted or emptied file.
    pub(crate) fn cancel(&mut self, ino: InodeId) {
        self.change(ino, |file| *file = File::default());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Changes a file's state if it has any, and updates the index and the count.
    fn change<R>(&mut self, ino: InodeId, change: impl FnOnce(&mut File) -> R) -> Option<R> {
        let file = self.files.get_mut(&ino)?;
        if let Some(due) = file.due() {
            self.by_due.remove(&(due, ino));
        }
        self.slots -= file.len();
        let result = change(file);
        self.slots += file.len();
        self.by_due.extend(file.due().map(|due| (due, ino)));
        if file.len() == 0 {
            self.files.remove(&ino);
        }
        Some(result)
    }

    pub(crate) fn check_invariants(&self) {
        let due = self.files.iter().filter_map(|(ino, file)| Some((file.due()?, *ino)));
        assert_eq!(self.by_due, due.collect());
        assert_eq!(self.slots, self.files.values().map(File::len).sum::<usize>());
        assert!(self.files.values().all(|file| file.queue.len() == file.queued.len()));
    }
}
