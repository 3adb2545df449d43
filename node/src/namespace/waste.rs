//! Measures a quota's *waste*: the bytes of chunks that its files keep allocated but do not use.
//! Truncation, partial overwrites and `copy_file_range` leave such bytes behind. Applying the log
//! does not depend on this module.
//!
//! Each reference to a chunk accounts for an equal share of its length, so a scan needs no set of
//! visited chunks. A scan is incremental and not atomic: it may miss a file that is moved
//! meanwhile, or count it twice.

use dfs_proto::limits;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Patch, WriteAt};

use super::state::Namespace;
use super::tables::{Content, Inode, NameBytes, Slot};

/// A slot is worth compacting if its waste exceeds 1/8 of its size, and this many bytes.
const WASTE_SHARE: u64 = 8;
const WASTE_BYTES_MIN: u64 = 16 << 10;

/// An inode that is not scanned completely, and where to continue.
enum Cursor {
    Directory { ino: InodeId, after: NameBytes },
    File { ino: InodeId, slot: u64 },
}

/// A depth-first scan of everything that counts against one quota.
pub(crate) struct WasteScan {
    quota: InodeId,
    stack: Vec<Cursor>,
    /// Snapshots and removed inodes come last, so that a removal during the scan hides nothing.
    has_reached_hidden: bool,
    waste: u64,
}

impl WasteScan {
    pub(crate) fn new(namespace: &Namespace, quota: InodeId) -> Self {
        let mut scan = WasteScan { quota, stack: Vec::new(), has_reached_hidden: false, waste: 0 };
        scan.push(namespace, quota);
        scan
    }

    /// Visits about `budget` entries and extents, and deducts them. Returns the waste in bytes once
    /// the scan is complete.
    pub(crate) fn advance(
        &mut self,
        namespace: &Namespace,
        budget: &mut usize,
        is_open: impl Fn(InodeId) -> bool,
    ) -> Option<u64> {
        let store = &namespace.store;
        while *budget > 0 {
            *budget -= 1;
            match self.stack.pop() {
                Some(Cursor::Directory { ino, after }) => {
                    let Some(next) = store.entries_after(ino, &after).next() else { continue };
                    self.stack.push(Cursor::Directory { ino, after: next.name.clone() });
                    self.push(namespace, next.backing_ino);
                }
                Some(Cursor::File { ino, slot }) => {
                    let Some((index, slot)) = store.slots_from(ino, slot).next() else { continue };
                    self.stack.push(Cursor::File { ino, slot: index + 1 });
                    self.waste = self.waste.saturating_add(namespace.waste_in(&slot));
                    *budget = budget.saturating_sub(slot.extents().len());
                }
                None if self.has_reached_hidden => return Some(self.waste),
                None => {
                    self.has_reached_hidden = true;
                    let pinned = namespace.pinned_trees(self.quota, &is_open);
                    for ino in store.hidden_inodes(self.quota).chain(pinned) {
                        self.push(namespace, ino);
                    }
                    // Finding them may have visited thousands of other quotas' inodes.
                    *budget = 0;
                }
            }
        }
        None
    }

    fn push(&mut self, namespace: &Namespace, ino: InodeId) {
        // The snapshots that count against the quota are among its hidden inodes.
        let is_skipped = |directory: &Inode| {
            directory.is_snap_dir()
                || directory.frozen().is_some_and(|frozen| frozen.totals.blocks == 0)
        };
        match namespace.store.directory(ino) {
            Some(directory) if is_skipped(directory) => {}
            Some(_) => self.stack.push(Cursor::Directory { ino, after: NameBytes::default() }),
            None => self.stack.push(Cursor::File { ino, slot: 0 }),
        }
    }
}

impl Namespace {
    /// Whether the slot's share of the waste is worth a compaction.
    pub(super) fn has_waste(&self, slot: &Slot) -> bool {
        self.waste_in(slot) > (slot.blocks() * 512 / WASTE_SHARE).max(WASTE_BYTES_MIN)
    }

    fn waste_in(&self, slot: &Slot) -> u64 {
        let mut allocated = 0;
        let mut used = 0;
        for extent in slot.extents() {
            if let Content::Chunk { hash, .. } = &extent.content
                && let Some(chunk) = self.store.chunk(hash)
            {
                allocated += u64::from(chunk.length) / chunk.references.max(1);
                used += u64::from(extent.length);
            }
        }
        allocated.saturating_sub(used)
    }

    /// The quota's byte limit, or its usage if that is higher. `None` if it has no byte limit.
    pub(crate) fn quota_size(&self, quota: InodeId) -> Option<u64> {
        let state = self.store.own_quota(quota)?;
        Some(state.limits.bytes?.max(state.counted.blocks.saturating_mul(512)))
    }

    /// Whether the patch overwrites part of a slot whose compaction would free most of its space.
    pub(crate) fn overwrites_wasteful_slot(&self, ino: InodeId, patch: &Patch) -> bool {
        let (WriteAt::Offset(offset), Ok(file)) = (patch.at, self.file(ino)) else { return false };
        let index = offset / limits::SLOT_BYTES;
        patch.length < limits::SLOT_BYTES
            && self.store.shared(ino).is_none()
            && self.store.slot(ino, index).is_some_and(|slot| {
                !file.is_slot_truncated(index, slot.created_layout) && self.wastes_chunks(&slot)
            })
    }
}
