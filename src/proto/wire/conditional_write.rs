//! The condition of `Op::WriteIf`, a compare-and-swap on a range of a file.
//!
//! Chunks are content-addressed, so equal extents mean equal data. Comparing extents instead of a
//! version lets clients change different parts of one slot without conflicts.

use crate::limits::SLOT_BYTES;
use crate::types::{ByteRange, ChunkHash};
use crate::wire::namespace::{Extent, Patch, Source, WriteAt};

/// The range that the patches cover. `None` unless they are adjacent and within one slot.
pub fn replaced_range(patches: &[Patch]) -> Option<ByteRange> {
    let WriteAt::Offset(offset) = patches.first()?.at else { return None };
    let end = patches.iter().try_fold(offset, |end, patch| {
        end.checked_add(patch.length).filter(|_| patch.at == WriteAt::Offset(end))
    })?;
    let length = end - offset;
    (length <= SLOT_BYTES - offset % SLOT_BYTES).then_some(ByteRange { offset, length })
}

/// Combines the [`extents_digest`] of several ranges.
pub fn scattered_digest(digests: impl Iterator<Item = ChunkHash>) -> ChunkHash {
    ChunkHash::of(&Vec::from_iter(digests.flat_map(|digest| digest.0)))
}

/// Hashes the parts of a file's extents that lie in `range`. Nodes use this to apply log entries,
/// so the result must never change.
pub fn extents_digest(extents: &[Extent], range: ByteRange) -> ChunkHash {
    let mut encoded = Vec::new();
    for extent in extents {
        let start = extent.offset.max(range.offset);
        let end = (extent.offset + extent.length).min(range.end());
        if start >= end {
            continue;
        }
        let skipped = start - extent.offset;
        encoded.extend((end - start).to_le_bytes());
        match &extent.source {
            Source::Hole => encoded.push(0),
            Source::Inline(bytes) => {
                encoded.push(1);
                encoded.extend_from_slice(&bytes[skipped as usize..(end - extent.offset) as usize]);
            }
            Source::Chunk { hash, offset } => {
                encoded.push(2);
                encoded.extend(hash.0);
                encoded.extend((u64::from(*offset) + skipped).to_le_bytes());
            }
        }
    }
    ChunkHash::of(&encoded)
}
