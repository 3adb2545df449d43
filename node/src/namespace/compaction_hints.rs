//! Decides which slots (1 MiB sections of a file) the leader suggests for compaction. Clients
//! compact no others. Applying the log does not depend on this module.

use dfs_proto::cluster::capacity::{chunk_charge, overwrite_headroom};
use dfs_proto::limits;
use dfs_proto::types::InodeId;

use super::state::Namespace;
use super::tables::{ChunkRecord, Content, References, Slot, SlotExtent};

/// Waste that `wastes_chunks` always tolerates. A slot may pin twice the chunk bytes that it uses,
/// plus this amount, before it needs compaction.
const UNUSED_BYTES_MIN: u64 = 64 << 10;
/// While overwrites are running out of headroom, a compaction is worthwhile if it frees this much.
const FREED_BYTES_MIN: i64 = 4000;

impl Namespace {
    pub(super) fn should_compact(&self, ino: InodeId, slot: &Slot) -> bool {
        // A call may be waiting for a slot with many extents, and must get the compaction's error.
        // fallocate adds the most: one for each hole.
        let is_full = 2 * slot.extents().len() >= limits::SLOT_EXTENTS_MAX;
        let is_useful =
            slot.needs_compaction() || self.has_waste(slot) || self.frees_headroom(slot);
        is_useful && (is_full || self.has_space_to_compact(ino, slot)) || self.wastes_chunks(slot)
    }

    /// Estimates whether the compaction would pass the capacity check. Its chunk is uploaded before
    /// that check, and would meanwhile take memory that is reserved for buffered writes.
    fn has_space_to_compact(&self, ino: InodeId, slot: &Slot) -> bool {
        let growth = self.growth_by_compaction(slot).max(0) as u64;
        self.replicas_of(ino).charge(growth, self.nominal_map()) <= self.spare()
    }

    fn frees_headroom(&self, slot: &Slot) -> bool {
        slot.extents().len() > 1
            && self.growth_by_compaction(slot) <= -FREED_BYTES_MIN
            && self.spare() < overwrite_headroom(self.capacity()) / 4 * 3
    }

    fn growth_by_compaction(&self, slot: &Slot) -> i64 {
        let data = slot.extents().iter().filter(|extent| !extent.is_reserved());
        let added = match data.map(|extent| u64::from(extent.length)).sum() {
            0 => return 0, // Preallocated extents are merged without an upload.
            length => chunk_charge(length) + ChunkRecord::memory_bytes_with(1),
        };
        let chunks = self.exclusive_chunks(slot).map(|chunk| chunk.charge() + chunk.memory_bytes());
        added as i64 - (slot.inline_bytes() + chunks.sum::<u64>()) as i64
    }

    /// Whether the slot uses so little of its chunks that compaction would free most of their
    /// space. A compacted slot uses its whole chunk, so this cannot trigger repeatedly.
    pub(super) fn wastes_chunks(&self, slot: &Slot) -> bool {
        let chunks = self.exclusive_chunks(slot);
        let allocated: u64 = chunks.map(|chunk| u64::from(chunk.length)).sum();
        let in_chunk = |extent: &&SlotExtent| matches!(extent.content, Content::Chunk { .. });
        let used = slot.extents().iter().filter(in_chunk).map(|extent| u64::from(extent.length));
        allocated > 2 * used.sum::<u64>() + UNUSED_BYTES_MIN
    }

    /// The chunks that compacting the slot would free, because nothing else refers to them.
    pub(super) fn exclusive_chunks(&self, slot: &Slot) -> impl Iterator<Item = &ChunkRecord> {
        let mut references = References::new();
        slot.unreference(&mut references);
        references.into_iter().filter_map(|(hash, change)| {
            self.store.chunk(&hash).filter(|chunk| chunk.references == change.unsigned_abs())
        })
    }
}

impl Slot {
    /// Whether the slot has enough inline bytes or extents to be worth a compaction.
    pub(super) fn needs_compaction(&self) -> bool {
        let end = u64::from(self.content_end());
        let inline_kept =
            (end / limits::COMPACTION_INLINE_SHARE).max(limits::INLINE_KEPT_BYTES_MAX as u64);
        let extents = self.extents().len();
        let may_be_sealed = extents > limits::COMPACTED_EXTENTS_MAX;
        if self.inline_bytes() > inline_kept || may_be_sealed {
            return true;
        }
        if extents <= limits::COMPACTION_EXTENTS_MIN || self.is_in_long_pieces() {
            return false;
        }

        // The extent count alone is not a reason, because extents separated by holes cannot be
        // merged.
        let merges_many =
            extents >= limits::COMPACTION_EXTENTS_MIN + self.extents_after_compaction();
        merges_many || self.chunk_runs() > limits::COMPACTION_EXTENTS_MIN
    }

    /// Whether nearly all extents come from writes that were too long to be inline. A slot has at
    /// most 64 of those, whose records cost far less than uploading them again.
    fn is_in_long_pieces(&self) -> bool {
        let is_short = |it: &&SlotExtent| it.length as usize <= limits::INLINE_WRITE_BYTES_MAX;
        let short = self.extents().iter().filter(is_short).count();
        // Without chunks, there is nothing to upload again.
        short < limits::COMPACTION_EXTENTS_MIN && self.chunks().next().is_some()
    }
}
