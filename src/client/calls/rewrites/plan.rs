//! Plans the commits of [rewrites](super), which should take no more space than they free.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::cluster::capacity::allocation;
use dfs_proto::limits;
use dfs_proto::posix::pages;
use dfs_proto::types::ChunkHash;
use dfs_proto::wire::namespace::{Extent, Source, WriteAt};

use crate::calls::read::extents::ExtentMap;
use crate::calls::write::machine::Scope;
use crate::calls::write::patches::{Content, Piece, chunk_bytes, is_zero};

/// Padding up to this size costs less than the records of another chunk.
const PADDING_BYTES_MAX: u64 = limits::WRITEBACK_RUN_CHARGE;

/// The chunks that a rewrite must treat specially.
#[derive(Default)]
pub(crate) struct Selection {
    /// They are not replaced.
    pub(crate) kept: BTreeSet<ChunkHash>,
    /// They must be replaced, but other slots may use a part of them.
    pub(crate) to_split: BTreeSet<ChunkHash>,
}

pub(crate) fn select_chunks(map: &ExtentMap, written: &[Range<u64>], scope: Scope) -> Selection {
    let mut used = BTreeMap::<ChunkHash, u64>::new();
    let mut overwritten = BTreeSet::new();
    for &Extent { offset, length, ref source } in &map.extents {
        if let Source::Chunk { hash, .. } = *source {
            *used.entry(hash).or_default() += length;
            if written.iter().any(|it| it.start < offset + length && offset < it.end) {
                overwritten.insert(hash);
            }
        }
    }
    // A slot with too many extents takes no more writes until all of it is rewritten.
    let slot_of = |extent: &Extent| extent.offset / limits::SLOT_BYTES;
    let mut slots = map.extents.chunk_by(|a, b| slot_of(a) == slot_of(b));
    let is_fragmented = slots.any(|extents| extents.len() > limits::COMPACTED_EXTENTS_MAX);
    let mut selection = Selection::default();
    for (hash, used) in used {
        let is_whole = used >= map.locations[&hash].length.into();
        let is_overwritten = overwritten.contains(&hash);
        if !is_whole && (is_overwritten || is_fragmented && scope == Scope::All) {
            selection.to_split.insert(hash);
        }
        let is_replaced = match scope {
            Scope::All => true,
            Scope::WholeChunks => is_overwritten || is_whole,
            Scope::Overwritten | Scope::Alone => is_overwritten,
        };
        if !is_replaced {
            selection.kept.insert(hash);
        }
    }
    selection
}

/// The ranges of `bytes` to commit: the old data that is not `kept`, and the `written` ranges.
/// Mappings write whole pages, so zeros that were written into holes are left out.
pub(crate) fn select_ranges(
    map: &ExtentMap,
    kept: &BTreeSet<ChunkHash>,
    bytes: &[u8],
    written: Vec<Range<usize>>,
) -> Vec<Range<usize>> {
    let mut ranges = Vec::new();
    let mut end = 0;
    for extent in &map.extents {
        let start = (extent.offset - map.range.offset) as usize;
        end = start + extent.length as usize;
        match &extent.source {
            Source::Hole => {
                let parts = written.iter().map(|it| it.start.max(start)..it.end.min(end));
                ranges.extend(parts.filter(|it| !it.is_empty() && !is_zero(&bytes[it.clone()])));
            }
            Source::Chunk { hash, .. } if kept.contains(hash) => {}
            _ => ranges.push(start..end),
        }
    }
    ranges.extend(written.iter().filter(|it| it.end > end).map(|it| it.start.max(end)..it.end));
    // A commit needs at least one patch.
    if ranges.is_empty() { written } else { ranges }
}

/// Plans the rewrite of the slots that begin at `offset`. Their new data is in these `ranges` of
/// `bytes`, which may overlap.
pub(crate) fn plan_rewrite(
    offset: u64,
    bytes: &[u8],
    mut ranges: Vec<Range<usize>>,
    scope: Scope,
) -> Vec<Piece> {
    const SLOT: usize = limits::SLOT_BYTES as usize;
    ranges.sort_unstable_by_key(|range| range.start);
    let may_fill = |gap: Range<usize>| {
        gap.is_empty()
            || !pages::contains_whole_page(gap.start as u64, gap.end as u64) && scope == Scope::All
    };
    let mut pieces = Vec::new();
    for base in (0..bytes.len()).step_by(SLOT) {
        let mut runs: Vec<Range<usize>> = Vec::new();
        for range in ranges.iter().map(|range| range.start.max(base)..range.end.min(base + SLOT)) {
            match runs.last_mut() {
                _ if range.is_empty() => {}
                Some(last) if may_fill(last.end..range.start) => last.end = last.end.max(range.end),
                _ => runs.push(range),
            }
        }
        let runs = runs.into_iter().map(|run| (offset + run.start as u64, &bytes[run]));
        pieces.extend(plan_runs(runs.collect()));
    }
    pieces
}

/// Packs data for these file offsets into chunks without padding.
pub(super) fn plan_runs(runs: Vec<(u64, &[u8])>) -> Vec<Piece> {
    let data = Bytes::from(Vec::from_iter(runs.iter().map(|(_, bytes)| *bytes)).concat());
    // At the limit for inline data, each run would become a chunk of its own.
    let is_inline =
        data.len() <= limits::INLINE_KEPT_BYTES_MAX && runs.len() <= limits::WRITE_CHUNKS_MAX;
    let mut runs = VecDeque::from(runs);
    let mut pieces = Vec::new();
    for chunk in split_at_size_classes(&data) {
        let hash = ChunkHash::of(&chunk);
        // A chunk of zeros would be shared with others, and so lose its preallocation.
        let is_hole = is_zero(&chunk);
        let mut used = 0;
        while used < chunk.len() {
            let (offset, run) = runs.pop_front().expect("the chunks consist of the runs");
            let length = run.len().min(chunk.len() - used);
            let content = if is_hole {
                Content::Hole
            } else if is_inline {
                Content::Inline(chunk.slice(used..used + length))
            } else {
                Content::Part(hash, chunk.clone(), used as u32)
            };
            pieces.push(Piece { at: WriteAt::Offset(offset), length: length as u64, content });
            used += length;
            if length < run.len() {
                runs.push_front((offset + length as u64, &run[length..]));
            }
        }
    }
    pieces
}

/// Applies [`split_at_size_classes`] to a write, unless it would then need more than one commit.
pub(crate) fn avoid_padding(pieces: Vec<Piece>) -> Vec<Piece> {
    let mut exact = Vec::new();
    for piece in &pieces {
        let Content::Chunk(bytes) = &piece.content else {
            exact.push(piece.clone());
            continue;
        };
        let mut at = piece.at;
        for chunk in split_at_size_classes(bytes) {
            let length = chunk.len() as u64;
            exact.push(Piece { at, length, content: Content::Chunk(chunk) });
            if let WriteAt::Offset(offset) = &mut at {
                *offset += length;
            }
        }
    }
    if exact.len() <= limits::WRITE_CHUNKS_MAX { exact } else { pieces }
}

/// Splits data into up to four chunks that fill the size classes of the nodes' allocator. Padding
/// would add up to 25%, which neither `fallocate` nor the replaced data provides.
fn split_at_size_classes(bytes: &Bytes) -> Vec<Bytes> {
    let mut chunks = Vec::new();
    let mut rest = bytes.clone();
    while !rest.is_empty() {
        let mut length = rest.len() as u64;
        if allocation(length) - length > PADDING_BYTES_MAX {
            // There are four size classes per doubling.
            length -= length % (length.next_power_of_two() / 8);
        }
        chunks.push(chunk_bytes(bytes, rest.split_to(length as usize)));
    }
    chunks
}

#[cfg(test)]
mod tests {
    use dfs_proto::wire::namespace::Patch;

    use super::*;
    use crate::calls::write::patches::{WritePart, extend_parts, plan};
    use crate::requests::session::Session;

    #[test]
    fn rewrite_keeps_data_and_holes_and_avoids_padding() {
        let mut random = dfs_proto::random::Random::new(1);
        let data = random.bytes(2 << 20);
        for count in [1, 2, 10, 100, 1000] {
            let mut expected = vec![0; data.len()];
            let mut ranges = Vec::new();
            for _ in 0..count {
                let start = random.below(data.len() as u64) as usize;
                let end = data.len().min(start + 1 + random.below((2 << 20) / count) as usize);
                expected[start..end].copy_from_slice(&data[start..end]);
                ranges.push(start..end);
            }
            let mut session = Session::new(dfs_proto::types::SessionId(1));
            let pieces = plan_rewrite(0, &expected, ranges, Scope::All);
            let mut parts = VecDeque::new();
            extend_parts(&mut parts, pieces, limits::SLOT_EXTENTS_MAX, &mut session);
            let WritePart { patches, chunks, .. } = parts.pop_front().unwrap();
            assert!(parts.is_empty(), "a rewrite is one commit");
            let mut written = vec![0; data.len()];
            for Patch { at, length, source } in patches {
                let WriteAt::Offset(at) = at else { panic!("an append") };
                let bytes = match source {
                    Source::Chunk { hash, offset } => {
                        let chunk = chunks.iter().find(|chunk| chunk.hash == hash).unwrap();
                        chunk.bytes.slice(offset as usize..).slice(..length as usize)
                    }
                    Source::Inline(bytes) => bytes,
                    Source::Hole => continue,
                };
                let skipped = (at.next_multiple_of(4096) - at).min(length) as usize;
                let (pages, _) = bytes[skipped..].as_chunks::<4096>();
                assert!(!pages.iter().any(|page| is_zero(page)), "a hole was filled");
                written[at as usize..][..bytes.len()].copy_from_slice(&bytes);
            }
            assert!(written == expected);
            for length in chunks.iter().map(|chunk| chunk.bytes.len() as u64) {
                assert!(allocation(length) - length <= PADDING_BYTES_MAX);
            }
        }
    }

    #[test]
    fn avoiding_padding_keeps_the_data() {
        let data: Bytes = (0..1 << 20).map(|at| (at % 251 + 1) as u8).collect();
        for length in (20_000..data.len()).step_by(9973) {
            let pieces = avoid_padding(plan(WriteAt::Offset(7), &data.slice(..length), 0));
            assert!(pieces.len() <= 4, "{length}");
            let (mut joined, mut allocated) = (Vec::new(), 0);
            for piece in pieces {
                let Content::Chunk(bytes) = piece.content else { panic!("not a chunk") };
                assert_eq!(piece.at, WriteAt::Offset(7 + joined.len() as u64));
                allocated += allocation(piece.length);
                joined.extend(bytes);
            }
            assert!(joined == data[..length] && allocated <= length as u64 + PADDING_BYTES_MAX);
        }
    }
}
