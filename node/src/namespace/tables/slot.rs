//! The extent map of one slot (a 1 MiB range of a file). Extents are sorted and disjoint, and gaps
//! are holes. Reserved (preallocated) extents also read as zeros, but their space is charged.
//!
//! A slot's totals (inline bytes, blocks, digest) are updated incrementally, so the cost of a
//! change depends on the extents that it touches and not on the size of the slot.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use dfs_proto::cluster::capacity::reservation_charge;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::posix::pages;
use dfs_proto::types::ChunkHash;
use dfs_proto::wire::namespace::Source;
use serde::{Deserialize, Serialize};

use super::digest::{Digest, DigestKind};

/// Adjacent inline extents are merged up to this size, which bounds the bytes that an append
/// copies.
const INLINE_RUN_BYTES_MAX: usize = 16 << 10;

/// Memory charged for an extent. A constant, because all builds must agree on whether an operation
/// fits.
const EXTENT_BYTES: u64 = 64;
// The size of an extent, and a margin of 8 bytes.
const _: () = assert!(size_of::<SlotExtent>() + 8 <= EXTENT_BYTES as usize);

/// Reference count deltas per chunk. A command collects them and applies them together, so a chunk
/// that loses its last reference and gains another is not deleted in between.
pub(crate) type References = BTreeMap<ChunkHash, i64>;

/// The content of an extent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    Inline(Bytes),
    Chunk {
        hash: ChunkHash,
        offset: u32,
    },
    /// Preallocated space. It reads as zeros but is charged like data, so a later write cannot run
    /// out of space.
    Reserved,
}

/// A byte range within a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotExtent {
    pub start: u32,
    pub length: u32,
    /// Digest of the extent, including its position. Recomputed when a Raft snapshot is loaded.
    #[serde(skip)]
    digest: u64,
    pub content: Content,
}

/// The extents of a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slot {
    /// The file's layout counter (`File::layout`) when the slot last changed. Never repeats for a
    /// slot, not even after the slot was freed and created again.
    pub version: u64,
    /// The layout counter when the slot was created. A truncation hides older slots past the new
    /// end of the file; see `File::is_slot_truncated`.
    pub created_layout: u64,
    extents: Vec<SlotExtent>,
    #[serde(skip)]
    inline_bytes: u64,
    /// Number of pages that contain a part of any extent.
    #[serde(skip)]
    pages: u64,
    #[serde(skip)]
    reserved: Reservations,
    #[serde(skip)]
    digest: u64,
    /// The replication factor at which reserved extents are charged; the default if there are none.
    pub replicas: Replicas,
    /// Whether fallocate has covered a part of the slot. Its chunks are then charged in full even
    /// if they are compressed, so that overwriting them needs no more space.
    pub is_preallocated: bool,
}

/// Totals of the reserved extents of a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reservations {
    pub bytes: u64,
    /// Chunk space that is charged for the reserved extents.
    pub charge: u64,
    pub extents: usize,
}

impl Content {
    /// Returns a subrange. Copies inline data, so that a small remainder does not pin a large
    /// buffer.
    pub(crate) fn part(&self, skip: u32, length: u32) -> Content {
        match self {
            Content::Inline(bytes) if skip == 0 && length as usize == bytes.len() => {
                Content::Inline(bytes.clone())
            }
            Content::Inline(bytes) => Content::Inline(Bytes::copy_from_slice(
                &bytes[skip as usize..(skip + length) as usize],
            )),
            Content::Chunk { hash, offset } => {
                Content::Chunk { hash: *hash, offset: offset + skip }
            }
            Content::Reserved => Content::Reserved,
        }
    }

    /// Returns the content for a part of a patch's range; `None` is a hole.
    pub(crate) fn of_source(source: &Source, skip: u32, length: u32) -> Option<Content> {
        match source {
            Source::Hole => None,
            Source::Inline(bytes) => Some(Content::Inline(bytes.clone()).part(skip, length)),
            Source::Chunk { hash, offset } => {
                Some(Content::Chunk { hash: *hash, offset: offset + skip })
            }
        }
    }
}

impl SlotExtent {
    /// The digest is computed only if the extent enters a slot, since many are joined first.
    fn new(start: u32, length: u32, content: Content) -> SlotExtent {
        SlotExtent { start, length, digest: 0, content }
    }

    fn computed_digest(&self) -> u64 {
        let digest = Digest::new(DigestKind::Extent)
            .word(u64::from(self.start) << 32 | u64::from(self.length));
        match &self.content {
            Content::Inline(bytes) => digest.bytes(bytes).end(),
            Content::Chunk { hash, offset } => digest.word(u64::from(*offset)).bytes(&hash.0).end(),
            Content::Reserved => digest.word(u64::MAX).end(),
        }
    }

    pub(crate) fn end(&self) -> u32 {
        self.start + self.length
    }

    /// Whether the extent is only reserved space, which reads as zeros.
    pub(crate) fn is_reserved(&self) -> bool {
        self.content == Content::Reserved
    }

    /// Returns the part of the extent within `start..end`, which must overlap the extent.
    fn clipped(&self, start: u32, end: u32) -> SlotExtent {
        if start <= self.start && end >= self.end() {
            return self.clone();
        }
        let start = start.max(self.start);
        let end = end.min(self.end());
        SlotExtent::new(start, end - start, self.content.part(start - self.start, end - start))
    }

    fn inline_bytes(&self) -> u64 {
        if matches!(self.content, Content::Inline(_)) { u64::from(self.length) } else { 0 }
    }

    /// Returns both extents as one, if `next` continues this one.
    fn joined(&self, next: &SlotExtent) -> Option<SlotExtent> {
        if self.end() != next.start {
            return None;
        }
        let length = self.length + next.length;
        match (&self.content, &next.content) {
            (Content::Inline(a), Content::Inline(b)) if length as usize <= INLINE_RUN_BYTES_MAX => {
                let mut bytes = BytesMut::with_capacity(length as usize);
                bytes.extend_from_slice(a);
                bytes.extend_from_slice(b);
                Some(SlotExtent::new(self.start, length, Content::Inline(bytes.freeze())))
            }
            (
                Content::Chunk { hash, offset },
                Content::Chunk { hash: next_hash, offset: next_offset },
            ) if hash == next_hash && offset + self.length == *next_offset => {
                Some(SlotExtent::new(self.start, length, self.content.clone()))
            }
            (Content::Reserved, Content::Reserved) => {
                Some(SlotExtent::new(self.start, length, Content::Reserved))
            }
            _ => None,
        }
    }
}

impl Slot {
    /// Creates an empty slot for the change that raises the layout counter to `layout`.
    pub(crate) fn new(layout: u64) -> Slot {
        Slot { version: layout, created_layout: layout, ..Slot::default() }
    }

    /// Creates a slot with one extent at its start.
    pub(crate) fn of_extent(length: u32, content: Content) -> Slot {
        let extents = vec![SlotExtent::new(0, length, content)];
        let mut slot = Slot { extents, ..Slot::default() };
        slot.recompute_sums();
        slot
    }

    pub(crate) fn extents(&self) -> &[SlotExtent] {
        &self.extents
    }

    pub(crate) fn inline_bytes(&self) -> u64 {
        self.inline_bytes
    }

    /// Units of 512 bytes that the slot occupies, in whole pages.
    pub(crate) fn blocks(&self) -> u64 {
        pages::as_blocks(self.pages)
    }

    /// Totals of the reserved extents.
    pub(crate) fn reserved(&self) -> Reservations {
        self.reserved
    }

    /// Returns the end of the last extent that is not just reserved space; 0 if there is none.
    pub(crate) fn content_end(&self) -> u32 {
        self.extents.iter().rev().find(|extent| !extent.is_reserved()).map_or(0, SlotExtent::end)
    }

    /// Replaces `start..end` by the content, or by a hole.
    pub(crate) fn splice(
        &mut self,
        start: u32,
        end: u32,
        content: Option<Content>,
        references: &mut References,
    ) {
        assert!(
            start < end && u64::from(end) <= limits::SLOT_BYTES,
            "the range must be non-empty and inside the slot"
        );
        // Include adjacent extents, which may merge with the new one.
        let first = self.extents.partition_point(|extent| extent.end() < start);
        let last = self.extents.partition_point(|extent| extent.start <= end);
        let old = &self.extents[first..last];
        let mut new: Vec<SlotExtent> = Vec::with_capacity(3);
        let before =
            old.iter().filter(|extent| extent.start < start).map(|extent| extent.clipped(0, start));
        let after = old
            .iter()
            .filter(|extent| extent.end() > end)
            .map(|extent| extent.clipped(end, u32::MAX));
        let middle = content.map(|content| SlotExtent::new(start, end - start, content));
        for extent in before.chain(middle).chain(after) {
            match new.last().and_then(|last| last.joined(&extent)) {
                Some(joined) => {
                    *new.last_mut().expect("`joined` was built from the last extent") = joined
                }
                None => new.push(extent),
            }
        }
        for extent in &mut new {
            if extent.digest == 0 {
                extent.digest = extent.computed_digest();
            }
            self.update_sums(extent, true, references);
        }
        // Count one more neighbor on each side, because it may share a page with the changed
        // extents.
        let from = first.saturating_sub(1);
        let count = new.len();
        self.pages -= pages_of(&self.extents[from..self.extents.len().min(last + 1)]);
        // Reserve the exact capacity. Most slots have one extent, but the first insertion into a
        // `Vec` would allocate space for four.
        self.extents.reserve_exact(if self.extents.is_empty() { count } else { 0 });
        for extent in self.extents.splice(first..last, new).collect::<Vec<_>>() {
            self.update_sums(&extent, false, references);
        }
        self.pages += pages_of(&self.extents[from..self.extents.len().min(first + count + 1)]);
        if self.extents.capacity() > 2 * self.extents.len() {
            self.extents.shrink_to_fit();
        }
    }

    /// An upper bound for the number of extents after splicing this range.
    pub(crate) fn extents_after_splice(&self, start: u32, end: u32) -> usize {
        let first = self.extents.partition_point(|extent| extent.end() <= start);
        let last = self.extents.partition_point(|extent| extent.start < end);
        let within = &self.extents[first..last];
        let before = within.first().is_some_and(|extent| extent.start < start);
        let after = within.last().is_some_and(|extent| extent.end() > end);
        self.extents.len() - within.len() + usize::from(before) + 1 + usize::from(after)
    }

    /// Returns the parts of `start..end` outside the extents for which `kept` returns true.
    fn outside(&self, start: u32, end: u32, kept: impl Fn(&SlotExtent) -> bool) -> Vec<(u32, u32)> {
        let mut parts = Vec::new();
        let mut at = start;
        let first = self.extents.partition_point(|extent| extent.end() <= start);
        for extent in self.extents[first..]
            .iter()
            .take_while(|extent| extent.start < end)
            .filter(|extent| kept(extent))
        {
            if extent.start > at {
                parts.push((at, extent.start));
            }
            at = extent.end();
        }
        if at < end {
            parts.push((at, end));
        }
        parts
    }

    /// A copy without the reserved extents; `None` if it would be empty.
    pub(crate) fn without_reservations(&self) -> Option<Slot> {
        if self.reserved.extents == 0 {
            // The totals stay valid.
            return Some(Slot { is_preallocated: false, ..self.clone() });
        }
        let kept = self.extents.iter().filter(|extent| !extent.is_reserved());
        let extents: Vec<SlotExtent> = kept.cloned().collect();
        if extents.is_empty() {
            return None;
        }
        let version = self.version;
        let created_layout = self.created_layout;
        let mut slot = Slot { version, created_layout, extents, ..Slot::default() };
        slot.recompute_sums();
        Some(slot)
    }

    /// The chunks to which the slot refers, one for each extent.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = ChunkHash> {
        self.extents.iter().filter_map(|extent| match extent.content {
            Content::Chunk { hash, .. } => Some(hash),
            _ => None,
        })
    }

    /// The chunk and length of each extent that has one, if the slot is preallocated.
    pub(crate) fn preallocated_chunk_bytes(&self) -> impl Iterator<Item = (ChunkHash, i64)> {
        let extents = if self.is_preallocated { &self.extents[..] } else { &[] };
        extents.iter().filter_map(|extent| match extent.content {
            Content::Chunk { hash, .. } => Some((hash, extent.length.into())),
            _ => None,
        })
    }

    /// Makes `start..end` read as zeros: reserved space stays reserved, and the rest becomes a
    /// hole.
    pub(crate) fn zero(&mut self, start: u32, end: u32, references: &mut References) {
        for (start, end) in self.outside(start, end, SlotExtent::is_reserved) {
            self.splice(start, end, None, references);
        }
    }

    /// Like [`Self::zero`], but data becomes reserved space.
    pub(crate) fn zero_keeping_space(&mut self, start: u32, end: u32, references: &mut References) {
        let holes = self.outside(start, end, |_| true);
        self.splice(start, end, Some(Content::Reserved), references);
        holes.into_iter().for_each(|(start, end)| self.splice(start, end, None, references));
    }

    /// Reserves the holes in `start..end`.
    pub(crate) fn reserve(&mut self, start: u32, end: u32, references: &mut References) {
        for (start, end) in self.outside(start, end, |_| true) {
            self.splice(start, end, Some(Content::Reserved), references);
        }
    }

    /// Returns the reserved ranges that remain after a compaction. Ranges merge unless a whole page
    /// separates them, which bounds their number.
    pub(crate) fn reserved_after_compaction(&self) -> Vec<(u32, u32)> {
        let mut runs: Vec<(u32, u32)> = Vec::new();
        for extent in self.extents.iter().filter(|extent| extent.is_reserved()) {
            match runs.last_mut() {
                Some((_, end)) if !is_apart(*end, extent.start) => *end = extent.end(),
                _ => runs.push((extent.start, extent.end())),
            }
        }
        runs
    }

    /// Returns the number of extents that remain after a compaction. Data extents merge unless a
    /// whole page separates them. Reserved space outside the merged data remains.
    pub(crate) fn extents_after_compaction(&self) -> usize {
        // `runs` counts the merged extents up to and including the latest data extent.
        // `reserved_runs` counts the merged reserved extents after it.
        let mut runs = 0;
        let mut reserved_runs = 0;
        let mut data_end = None;
        let mut reserved_end = None;
        for extent in &self.extents {
            let apart = |end: Option<u32>| end.is_none_or(|end| is_apart(end, extent.start));
            if extent.is_reserved() {
                reserved_runs += usize::from(reserved_runs == 0 || apart(reserved_end));
                reserved_end = Some(extent.end());
            } else {
                // Merged data absorbs the reserved space in between.
                runs += if apart(data_end) { reserved_runs + 1 } else { 0 };
                (data_end, reserved_runs) = (Some(extent.end()), 0);
            }
        }
        runs + reserved_runs
    }

    /// The number of chunk requests needed to read the slot sequentially.
    pub(crate) fn chunk_runs(&self) -> usize {
        let mut last = None;
        self.chunks().filter(|hash| last.replace(*hash) != Some(*hash)).count()
    }

    /// Subtracts all references of the slot, before it is removed.
    pub(crate) fn unreference(&self, references: &mut References) {
        for hash in self.chunks() {
            *references.entry(hash).or_default() -= 1;
        }
    }

    /// Adds the extent to the sums of the slot and to the references, or subtracts it from them.
    fn update_sums(&mut self, extent: &SlotExtent, is_added: bool, references: &mut References) {
        let sign = if is_added { 1 } else { -1 };
        if is_added {
            self.inline_bytes += extent.inline_bytes();
            self.reserved.add(extent);
            self.digest = self.digest.wrapping_add(extent.digest);
        } else {
            self.inline_bytes -= extent.inline_bytes();
            self.reserved.subtract(extent);
            self.digest = self.digest.wrapping_sub(extent.digest);
        }
        if let Content::Chunk { hash, .. } = extent.content {
            *references.entry(hash).or_default() += sign;
        }
    }

    /// Recomputes the totals, which Raft snapshots omit.
    pub(crate) fn recompute_sums(&mut self) {
        self.pages = pages_of(&self.extents);
        (self.inline_bytes, self.reserved, self.digest) = (0, Reservations::default(), 0);
        for extent in &mut self.extents {
            extent.digest = extent.computed_digest();
            self.inline_bytes += extent.inline_bytes();
            self.reserved.add(extent);
            self.digest = self.digest.wrapping_add(extent.digest);
        }
    }

    /// Whether a decoded slot satisfies the invariants on which the arithmetic here relies.
    pub(crate) fn is_well_formed(&self) -> bool {
        let fits = |extent: &SlotExtent| {
            extent.length > 0
                && u64::from(extent.start) + u64::from(extent.length) <= limits::SLOT_BYTES
                && match &extent.content {
                    Content::Inline(bytes) => bytes.len() == extent.length as usize,
                    Content::Chunk { offset, .. } => {
                        u64::from(*offset) + u64::from(extent.length)
                            <= limits::CHUNK_BYTES_MAX as u64
                    }
                    Content::Reserved => true,
                }
        };
        self.extents.len() <= limits::SLOT_EXTENTS_MAX
            && self.extents.iter().all(fits)
            && self.extents.windows(2).all(|pair| pair[0].end() <= pair[1].start)
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Approximate memory that the slot takes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        // The slot without its extents.
        const RECORD_BYTES: u64 = 128;
        RECORD_BYTES + EXTENT_BYTES * self.extents.len() as u64 + self.inline_bytes
    }
}

impl Reservations {
    fn add(&mut self, extent: &SlotExtent) {
        if extent.is_reserved() {
            self.bytes += u64::from(extent.length);
            self.charge += reservation_charge(u64::from(extent.length));
            self.extents += 1;
        }
    }

    fn subtract(&mut self, extent: &SlotExtent) {
        if extent.is_reserved() {
            self.bytes -= u64::from(extent.length);
            self.charge -= reservation_charge(u64::from(extent.length));
            self.extents -= 1;
        }
    }
}

/// Whether the gap between `end` and `start` contains a whole page, so that it counts as a hole.
fn is_apart(end: u32, start: u32) -> bool {
    pages::contains_whole_page(u64::from(end), u64::from(start))
}

/// Returns the number of pages that these consecutive extents touch.
fn pages_of(extents: &[SlotExtent]) -> u64 {
    let mut count = 0;
    let mut counted = 0;
    for extent in extents {
        let (first, end) = pages::touched(u64::from(extent.start), u64::from(extent.end()));
        count += end - first.max(counted);
        counted = end;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::random::Random;

    #[test]
    fn single_extent_slot_does_not_overallocate() {
        let mut slot = Slot::new(1);
        slot.splice(0, 100, Some(Content::Inline(vec![7; 100].into())), &mut References::new());
        assert!(slot.extents.capacity() <= 2, "capacity of {} extents", slot.extents.capacity());
    }

    /// Compares a slot after many changes with an array of (chunk, offset) per byte.
    #[test]
    fn matches_byte_array_model() {
        for seed in dfs_test_support::seeds(0..200) {
            let mut random = Random::new(seed);
            let mut slot = Slot::new(1);
            let mut model: Vec<Option<(u8, u32)>> = vec![None; 600];
            let mut references = References::new();
            for _ in 0..60 {
                let start = random.below(599) as u32;
                let end = start + 1 + random.below(u64::from((600 - start).min(100))) as u32;
                let fill = random.below(7) as u8;
                let content = match fill {
                    0 => None,
                    4 => Some(Content::Reserved),
                    5 => {
                        slot.zero(start, end, &mut references);
                        let range = &mut model[start as usize..end as usize];
                        range
                            .iter_mut()
                            .filter(|byte| **byte != Some((4, 0)))
                            .for_each(|byte| *byte = None);
                        assert!(slot.is_well_formed());
                        continue;
                    }
                    6 => {
                        slot.reserve(start, end, &mut references);
                        model[start as usize..end as usize]
                            .iter_mut()
                            .for_each(|byte| *byte = byte.or(Some((4, 0))));
                        assert!(slot.is_well_formed());
                        continue;
                    }
                    1 => Some(Content::Inline(
                        (start..end).map(|at| at as u8).collect::<Vec<_>>().into(),
                    )),
                    _ => Some(Content::Chunk { hash: ChunkHash([fill; 32]), offset: start }),
                };
                let max = slot.extents_after_splice(start, end);
                slot.splice(start, end, content, &mut references);
                assert!(slot.extents().len() <= max);
                for at in start..end {
                    model[at as usize] =
                        (fill > 0).then_some((fill, if fill == 4 { 0 } else { at }));
                }
                assert!(slot.is_well_formed());
            }
            let mut seen = vec![None; 600];
            let mut counted = References::new();
            for extent in slot.extents() {
                for index in 0..extent.length {
                    let at = extent.start + index;
                    seen[at as usize] = Some(match &extent.content {
                        Content::Inline(bytes) => {
                            assert_eq!(bytes[index as usize], at as u8);
                            (1, at)
                        }
                        Content::Chunk { hash, offset } => (hash.0[0], offset + index),
                        Content::Reserved => (4, 0),
                    });
                }
                if let Content::Chunk { hash, .. } = extent.content {
                    *counted.entry(hash).or_default() += 1;
                }
            }
            assert_eq!(seen, model, "seed {seed}");
            references.retain(|_, count| *count != 0);
            assert_eq!(counted, references, "seed {seed}");
            let mut fresh = slot.clone();
            fresh.recompute_sums();
            assert_eq!(fresh, slot, "seed {seed}");
        }
    }

    #[test]
    fn blocks_count_occupied_pages() {
        let mut random = Random::new(7);
        for _ in 0..50 {
            let mut slot = Slot::new(1);
            let mut bytes = vec![false; 6 * 4096];
            for round in 0..40_u8 {
                let start = random.below(bytes.len() as u64 - 1) as usize;
                let end = bytes.len().min(start + 1 + random.below(5000) as usize);
                let content = [None, Some(Content::Reserved), chunk(round), chunk(round)]
                    [random.below(4) as usize]
                    .clone();
                bytes[start..end].fill(content.is_some());
                slot.splice(start as u32, end as u32, content, &mut References::new());
                let pages = bytes.chunks(4096).filter(|page| page.contains(&true)).count();
                assert_eq!(slot.blocks(), 8 * pages as u64);
            }
        }
    }

    fn chunk(n: u8) -> Option<Content> {
        Some(Content::Chunk { hash: ChunkHash([n; 32]), offset: 0 })
    }

    #[test]
    fn appends_merge_into_one_extent() {
        let mut slot = Slot::new(1);
        for at in 0..1000 {
            slot.splice(
                at,
                at + 1,
                Some(Content::Inline(Bytes::from_static(b"x"))),
                &mut References::new(),
            );
        }
        assert_eq!(slot.extents().len(), 1);
        assert_eq!((slot.inline_bytes(), slot.blocks()), (1000, 8));
    }
}
