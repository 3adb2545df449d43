//! Guarantees that the compaction of a fragmented slot can finish.
//!
//! A compaction fails if its slot has changed since it was read. If the limit on extents stopped
//! only the changes that exceed it, those that add no extent could defeat every compaction, and
//! starve the others. So once a write might not fit, the slot is *sealed*: it refuses all changes
//! with `Busy`. Each refused client compacts it, and the first to commit wins. A seal follows from
//! the slot's state, so it needs no owner and no timeout.

use dfs_proto::limits::{COMPACTED_EXTENTS_MAX, SLOT_BYTES, SLOT_EXTENTS_MAX};
use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{Patch, WriteAt};

use super::plan::{Plan, by_slot};
use crate::namespace::state::Namespace;

impl Namespace {
    /// Whether a stored slot of the plan's file is sealed. One whose compaction may be impossible
    /// never is, and takes changes for as long as they fit.
    pub(super) fn is_sealed(&self, plan: &Plan, index: u64) -> bool {
        let Some(slot) = self.store.slot(plan.ino, index) else { return false };
        if slot.extents().len() <= COMPACTED_EXTENTS_MAX
            || plan.file.is_slot_truncated(index, slot.created_layout)
        {
            return false;
        }

        // Twice the data is a generous bound for a chunk with its records.
        let needed = self.replicas_of(plan.ino).charge(2 * SLOT_BYTES, self.map());
        let is_damaged = slot.extents().iter().any(|extent| self.is_unreadable(&extent.content));
        needed <= self.spare_for_new() && !is_damaged
    }

    /// Whether a change may leave the slot with this many extents. A sealed slot accepts only a
    /// change that makes its compaction unnecessary.
    pub(super) fn allows_extents(&self, plan: &Plan, index: u64, extents: usize) -> bool {
        if extents <= COMPACTED_EXTENTS_MAX {
            return true;
        }
        extents <= SLOT_EXTENTS_MAX && !self.is_sealed(plan, index)
    }

    /// Checks the slots that the client of a planned write would compact after `Busy`: those that
    /// it changes in part, or for an append, the one at the file's `old_size`.
    pub(super) fn check_seals(
        &self,
        plan: &Plan,
        patches: &[Patch],
        old_size: u64,
    ) -> Result<(), Status> {
        for patch in patches {
            let (start, length) = match patch.at {
                WriteAt::Offset(_) if patch.length >= SLOT_BYTES => continue,
                WriteAt::Offset(offset) => (offset, patch.length),
                WriteAt::End => (old_size, 1),
            };
            for (index, ..) in by_slot(start, start + length) {
                let extents = plan.slots.get(&index).map_or(0, |slot| slot.extents().len());
                if !self.allows_extents(plan, index, extents) {
                    return Err(Status::Busy);
                }
            }
        }
        Ok(())
    }
}
