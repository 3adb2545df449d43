//! A table of one record per inode that stores each record in packed form if it fits. Its users see
//! only whole records.

use std::borrow::Cow;

use dfs_proto::types::InodeId;

use super::inode_map::{InodeMap, merged};
use crate::dense_map::Pass;

/// The compact form of a record. See `packed.rs`.
pub(crate) trait Packed: Clone {
    type Record: Clone;

    /// Returns `None` if the record does not fit.
    fn of(ino: InodeId, record: &Self::Record) -> Option<Self>;

    /// Returns exactly the record that was packed.
    fn unpack(&self) -> Self::Record;
}

/// Each record is in exactly one of the two maps.
#[derive(Debug)]
pub(crate) struct PackedMap<P: Packed> {
    packed: InodeMap<P>,
    unpacked: InodeMap<Box<P::Record>>,
}

impl<P: Packed> Default for PackedMap<P> {
    fn default() -> Self {
        PackedMap { packed: InodeMap::default(), unpacked: InodeMap::default() }
    }
}

impl<P: Packed> PackedMap<P> {
    pub(crate) fn contains(&self, ino: InodeId) -> bool {
        self.unpacked.get(ino).is_some() || self.packed.get(ino).is_some()
    }

    pub(crate) fn get(&self, ino: InodeId) -> Option<Cow<'_, P::Record>> {
        let packed = || self.packed.get(ino).map(|packed| Cow::Owned(packed.unpack()));
        self.get_unpacked(ino).map(Cow::Borrowed).or_else(packed)
    }

    /// Borrows a record of a kind that is never packed.
    pub(crate) fn get_unpacked(&self, ino: InodeId) -> Option<&P::Record> {
        self.unpacked.get(ino).map(|record| &**record)
    }

    /// Sets or removes a record. Returns the old one.
    pub(crate) fn replace(
        &mut self,
        ino: InodeId,
        record: Option<Box<P::Record>>,
    ) -> Option<Box<P::Record>> {
        let (packed, unpacked) = match (record.as_ref().and_then(|new| P::of(ino, new)), record) {
            (Some(new), _) => (self.packed.insert(ino, new), self.unpacked.remove(ino)),
            (None, Some(new)) => (self.packed.remove(ino), self.unpacked.insert(ino, new)),
            (None, None) => (self.packed.remove(ino), self.unpacked.remove(ino)),
        };
        unpacked.or_else(|| packed.map(|packed| Box::new(packed.unpack())))
    }

    /// Adds a record for an inode that has none.
    pub(crate) fn insert_packed(&mut self, ino: InodeId, packed: P) {
        debug_assert!(!self.contains(ino));
        self.packed.insert(ino, packed);
    }

    /// Changes a record, and packs or unpacks it as needed. Returns `None` if there is none.
    pub(crate) fn update<R>(
        &mut self,
        ino: InodeId,
        change: impl FnOnce(&mut P::Record) -> R,
    ) -> Option<R> {
        if let Some(record) = self.unpacked.get_mut(ino) {
            let result = change(record);
            if let Some(packed) = P::of(ino, record) {
                self.packed.insert(ino, packed);
                self.unpacked.remove(ino);
            }
            return Some(result);
        }
        let stored = self.packed.get_mut(ino)?;
        let mut record = stored.unpack();
        let result = change(&mut record);
        match P::of(ino, &record) {
            Some(packed) => *stored = packed,
            None => _ = self.replace(ino, Some(Box::new(record))),
        }
        Some(result)
    }

    /// Iterates in key order, starting after `after`.
    pub(crate) fn after(
        &self,
        after: Option<InodeId>,
    ) -> impl Iterator<Item = (InodeId, Cow<'_, P::Record>)> {
        let unpacked = self.unpacked.after(after);
        let packed = self.packed.after(after);
        merged(
            unpacked.map(|(ino, record)| (ino, Cow::Borrowed(&**record))),
            packed.map(|(ino, packed)| (ino, Cow::Owned(packed.unpack()))),
            |(ino, _)| *ino,
        )
    }

    /// Reallocates a few records. Returns false once the pass has covered all.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        self.packed.defragment(pass) || self.unpacked.defragment(pass)
    }
}
