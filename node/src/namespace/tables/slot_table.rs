//! The table of all slots (1 MiB file ranges). Most files have only slot 0, so that slot is keyed
//! by inode number alone.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use dfs_proto::types::InodeId;

use super::inode_map::merged;
use super::packed::PackedSlot;
use super::packed_map::PackedMap;
use super::slot::Slot;

/// The slots of all files.
#[derive(Debug, Default)]
pub(crate) struct SlotTable {
    /// The slots with index 0.
    pub(super) first: PackedMap<PackedSlot>,
    later: BTreeMap<(InodeId, u64), Box<Slot>>,
}

impl SlotTable {
    pub(crate) fn get(&self, ino: InodeId, index: u64) -> Option<Cow<'_, Slot>> {
        match index {
            0 => self.first.get(ino),
            _ => self.later.get(&(ino, index)).map(|slot| Cow::Borrowed(&**slot)),
        }
    }

    /// Sets or removes a slot. Returns the old one.
    pub(crate) fn replace(
        &mut self,
        ino: InodeId,
        index: u64,
        slot: Option<Box<Slot>>,
    ) -> Option<Box<Slot>> {
        match slot {
            _ if index == 0 => self.first.replace(ino, slot),
            Some(slot) => self.later.insert((ino, index), slot),
            None => self.later.remove(&(ino, index)),
        }
    }

    /// A file's slots, starting at `index`.
    pub(crate) fn of(
        &self,
        ino: InodeId,
        index: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, Cow<'_, Slot>)> {
        let first = (index == 0).then(|| self.get(ino, 0)).flatten().map(|slot| (0, slot));
        let later = self.later.range((ino, index)..=(ino, u64::MAX));
        first.into_iter().chain(later.map(|((_, index), slot)| (*index, Cow::Borrowed(&**slot))))
    }

    /// Slots of all files, after the given one.
    pub(crate) fn all_after(
        &self,
        after: Option<(InodeId, u64)>,
    ) -> impl Iterator<Item = (InodeId, u64, Cow<'_, Slot>)> {
        let first = self.first.after(after.map(|(ino, _)| ino)).map(|(ino, slot)| (ino, 0, slot));
        let later = self.later.range((after.map_or(Unbounded, Excluded), Unbounded));
        let later = later.map(|(&(ino, index), slot)| (ino, index, Cow::Borrowed(&**slot)));
        merged(first, later, |&(ino, index, _)| (ino, index))
    }
}
