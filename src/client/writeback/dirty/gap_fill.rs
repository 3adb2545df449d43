//! Read-modify-write for a slot (a 1 MiB section of a file) with many short dirty byte ranges, or
//! segments. Filling the gaps between the segments with the file's committed data merges them, so
//! that they fit into one commit and do not fragment the file.

use bytes::BytesMut;
use dfs_proto::limits;
use dfs_proto::types::InodeId;

use super::{DirtyFile, DirtyFiles};

/// Largest gap that is filled. Space is reserved with a fixed overhead per segment. Merging two
/// segments saves that overhead once, which is enough to cover a gap of this size.
const FILLED_GAP_MAX: u64 = limits::WRITEBACK_RUN_CHARGE / 2;

impl DirtyFiles {
    /// Returns the next slot with too many short segments for one commit, and marks the file as
    /// being committed. The caller reads the slot and calls [`DirtyFiles::end_fill`].
    ///
    /// Each slot is returned only once per commit, so that continuous writing cannot postpone the
    /// commit forever.
    pub(crate) fn begin_fill(&mut self, ino: InodeId) -> Option<u64> {
        let has_space = self.has_space(limits::SLOT_BYTES as usize);
        let dirty = self.files.get_mut(&ino).filter(|_| has_space)?;
        if dirty.committing {
            return None;
        }
        let slot = dirty.slot_to_fill()?;
        dirty.filled_to = (slot + 1) * limits::SLOT_BYTES;
        dirty.committing = true;
        self.due.remove(&(dirty.due, ino));
        Some(slot)
    }

    /// Fills the gaps of the slot at offset `start`. `committed` is `None` if the read failed.
    pub(crate) fn end_fill(&mut self, ino: InodeId, start: u64, committed: Option<&[u8]>) {
        let Some(dirty) = self.files.get_mut(&ino) else { return };
        let before = dirty.size();
        dirty.committing = false;
        match committed {
            Some(bytes) => dirty.fill(start, bytes),
            None => dirty.filled_to = u64::MAX,
        }
        let after = dirty.size();
        self.update_totals(before, after);
        self.reschedule(ino);
    }
}

impl DirtyFile {
    /// The next slot with enough short gaps to need several commits.
    fn slot_to_fill(&self) -> Option<u64> {
        if self.segments.len() <= limits::WRITE_PATCHES_MAX {
            return None;
        }
        let mut gaps = 0;
        let mut last = (u64::MAX, 0);
        for (offset, bytes) in self.segments.range(self.filled_to..) {
            let slot = offset / limits::SLOT_BYTES;
            gaps = match last {
                (before, end) if before == slot => {
                    gaps + usize::from(offset - end <= FILLED_GAP_MAX)
                }
                _ => 0,
            };
            if gaps >= limits::WRITE_PATCHES_MAX {
                return Some(slot);
            }
            last = (slot, offset + bytes.len() as u64);
        }
        None
    }

    /// Merges segments across short gaps in the slot at offset `start`. `committed` is the slot's
    /// data, up to the end of the file.
    fn fill(&mut self, start: u64, committed: &[u8]) {
        let segments = self.segments.range(start..start + limits::SLOT_BYTES).map(|(at, _)| *at);
        let segments: Vec<u64> = segments.collect();
        if segments.len() < 2 {
            return;
        }
        let mut joined: Option<(u64, BytesMut)> = None;
        for at in segments {
            let segment = self.remove(at);
            match &mut joined {
                Some((from, before)) if at - (*from + before.len() as u64) <= FILLED_GAP_MAX => {
                    let end = *from + before.len() as u64;
                    let gap = committed.get((end - start) as usize..).unwrap_or_default();
                    let length = gap.len().min((at - end) as usize);
                    before.extend_from_slice(&gap[..length]);
                    before.resize((at - *from) as usize, 0);
                    before.extend_from_slice(&segment);
                }
                _ => {
                    if let Some((from, before)) = joined.replace((at, segment)) {
                        self.put(from, before);
                    }
                }
            }
        }
        joined.into_iter().for_each(|(from, segment)| self.put(from, segment));
    }
}
