//! Splits writes into patches (new data for one byte range), chunks and commits that fit the limits
//! of an operation.
//!
//! Short ranges are stored inline in the commit, long ranges of zeros become holes, and the rest
//! becomes chunks that end at slot boundaries. A slot is a 1 MiB section of a file, and a
//! compaction stores a slot with fewer extents.
//!
//! Compaction preserves sparseness. It fills a hole between two data ranges with zeros only if the
//! hole contains no whole page. The resulting ranges share one chunk. No empty page gains data, so
//! compaction never increases `st_blocks`. The cost is that a sparse slot keeps up to 384 extents.
//!
//! A slot with 512 extents must be compacted before the next write, even if some of its chunks have
//! no live replica. That data must not become zeros, because a partitioned node may bring it back.
//! Compaction therefore leaves those extents in place, and they read as `EIO` until they are
//! overwritten. After about 190 separate small writes between the lost ranges of one slot, the
//! cluster refuses further ones with `Status::Damaged`.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use dfs_proto::limits;
use dfs_proto::posix::pages;
use dfs_proto::types::{ChunkHash, UploadId};
use dfs_proto::wire::namespace::{ChunkClaim, Extent, Patch, Source, WriteAt};

use crate::requests::session::Session;
use crate::writeback::dirty::{Segment, freeze_trimmed};

/// Shortest run of zeros that becomes a hole in a large write.
const HOLE_BYTES_MIN: usize = 64 << 10;

/// Granularity of zero detection.
const ZERO_BLOCK_BYTES: usize = 4 << 10;
static ZEROS: [u8; ZERO_BLOCK_BYTES] = [0; ZERO_BLOCK_BYTES];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Hole,
    Inline(Bytes),
    Chunk(Bytes),
    /// Like `Chunk`, with the hash already computed by a [job](crate::jobs).
    Hashed(ChunkHash, Bytes),
    /// Data that is packed into a shared chunk with other small pieces.
    Pack(Bytes),
    /// Data that stays in this existing chunk, at this offset.
    Kept(ChunkHash, u32),
    /// Like `Kept`, for a chunk that has yet to be uploaded.
    Part(ChunkHash, Bytes, u32),
}

/// A byte range of a write that becomes one patch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) at: WriteAt,
    pub(crate) length: u64,
    pub(crate) content: Content,
}

/// A chunk that a commit refers to.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) hash: ChunkHash,
    pub(crate) bytes: Bytes,
    pub(crate) upload_id: UploadId,
    /// The chunk's length and holders, as the commit reports them to the leader. `None` until
    /// enough nodes have stored the chunk.
    pub(crate) claim: Option<ChunkClaim>,
    /// Whether `claim` lacks receipts because the nodes were full.
    pub(crate) needs_grant: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CommitState {
    /// It may still take more patches.
    #[default]
    Unsent,
    InFlight,
    /// It was refused or has timed out, and may be sent again.
    Refused,
}

/// The part of a write that one commit contains.
#[derive(Debug, Default)]
pub(crate) struct WritePart {
    pub(crate) patches: Vec<Patch>,
    pub(crate) chunks: Vec<Chunk>,
    pub(crate) state: CommitState,
    /// Whether the commit also returns the write delegation.
    pub(crate) returns_delegation: bool,
}

impl WritePart {
    /// The file offset where the last patch ends; 0 if it appends, because its offset is not known
    /// yet.
    pub(crate) fn end(&self) -> u64 {
        self.patches.last().map_or(0, |patch| {
            if let WriteAt::Offset(offset) = patch.at { offset + patch.length } else { 0 }
        })
    }

    /// The slots that the commit changes only in part, in order. These may have too many extents.
    /// Empty for an append, whose offset is not known yet.
    pub(crate) fn changed_slots(&self) -> Vec<u64> {
        let mut slots = Vec::new();
        // Skip slot-sized patches. Only short patches cross slot boundaries, so a slot-sized patch
        // replaces a whole slot.
        for patch in self.patches.iter().filter(|patch| patch.length < limits::SLOT_BYTES) {
            if let WriteAt::Offset(offset) = patch.at {
                let last = offset + patch.length.max(1) - 1;
                slots.extend(offset / limits::SLOT_BYTES..=last / limits::SLOT_BYTES);
            }
        }
        slots.dedup();
        slots
    }

    /// Adds a chunk with these bytes, unless the commit already has the same one. Returns its hash.
    pub(crate) fn add_chunk(&mut self, bytes: Bytes, session: &mut Session) -> ChunkHash {
        self.add_hashed(ChunkHash::of(&bytes), bytes, session)
    }

    fn add_hashed(&mut self, hash: ChunkHash, bytes: Bytes, session: &mut Session) -> ChunkHash {
        if !self.chunks.iter().any(|chunk| chunk.hash == hash) {
            self.chunks.push(Chunk {
                hash,
                bytes,
                upload_id: session.open_upload(),
                claim: None,
                needs_grant: false,
            });
        }
        hash
    }
}

/// Groups the pieces of a write into parts that fit into one commit each. Allocates an upload ID
/// for every distinct chunk of a part.
///
/// The last of the existing `parts` is filled up first, unless it has been sent.
pub(crate) fn extend_parts(
    parts: &mut VecDeque<WritePart>,
    pieces: Vec<Piece>,
    patches_max: usize,
    session: &mut Session,
) {
    let last = parts.pop_back_if(|last| last.state == CommitState::Unsent);
    let mut part = last.unwrap_or_default();
    let mut pack = Pack::default();
    let mut inline_bytes = 0;
    for piece in pieces {
        if let Content::Pack(bytes) = &piece.content
            && pack.bytes.len() + bytes.len() > limits::CHUNK_BYTES_MAX
        {
            pack.finish(&mut part, session);
        }
        let full = part.patches.len() >= patches_max
            || part.chunks.len() + usize::from(!pack.patches.is_empty())
                >= limits::WRITE_CHUNKS_MAX
            || inline_bytes >= limits::INLINE_WRITE_BYTES_MAX;
        if full {
            pack.finish(&mut part, session);
            parts.push_back(std::mem::take(&mut part));
            inline_bytes = 0;
        }
        let source = match piece.content {
            Content::Hole => Source::Hole,
            Content::Inline(bytes) => {
                inline_bytes += bytes.len();
                Source::Inline(bytes)
            }
            Content::Chunk(bytes) => {
                Source::Chunk { hash: part.add_chunk(bytes, session), offset: 0 }
            }
            Content::Hashed(hash, bytes) => {
                Source::Chunk { hash: part.add_hashed(hash, bytes, session), offset: 0 }
            }
            Content::Pack(bytes) => pack.add(part.patches.len(), &bytes),
            Content::Kept(hash, offset) => Source::Chunk { hash, offset },
            Content::Part(hash, bytes, offset) => {
                Source::Chunk { hash: part.add_hashed(hash, bytes, session), offset }
            }
        };
        part.patches.push(Patch { at: piece.at, length: piece.length, source });
    }
    pack.finish(&mut part, session);
    parts.push_back(part);
}

/// A chunk being filled with small pieces, and the patches that need its hash.
#[derive(Default)]
struct Pack {
    bytes: BytesMut,
    patches: Vec<usize>,
}

impl Pack {
    /// Adds the bytes of the patch with this index. The hash in the returned source is filled in
    /// by [`Pack::finish`].
    fn add(&mut self, patch: usize, bytes: &[u8]) -> Source {
        let offset = self.bytes.len() as u32;
        self.bytes.extend_from_slice(bytes);
        self.patches.push(patch);
        Source::Chunk { hash: ChunkHash([0; 32]), offset }
    }

    /// Adds the chunk to the commit, and its hash to the patches that refer to it. The pack is then
    /// empty.
    fn finish(&mut self, part: &mut WritePart, session: &mut Session) {
        if self.patches.is_empty() {
            return;
        }
        let finished = part.add_chunk(freeze_trimmed(std::mem::take(&mut self.bytes)), session);
        for patch in self.patches.drain(..) {
            if let Source::Chunk { hash, .. } = &mut part.patches[patch].source {
                *hash = finished;
            }
        }
    }
}

/// Splits the segments (dirty byte ranges) of a commit into pieces. The segments must be sorted and
/// must not cross slot boundaries. If `inline` is set, all data goes into the commit instead of
/// chunks.
pub(crate) fn plan_segments(segments: &[Segment], inline: bool) -> Vec<Piece> {
    let mut pieces = Vec::new();
    for (offset, bytes) in segments {
        for (part, hole) in split_at_holes(*offset, bytes) {
            let at = WriteAt::Offset(offset + part.start as u64);
            let length = part.len() as u64;
            let part = bytes.slice(part);
            let content = match part.len() {
                _ if hole => Content::Hole,
                _ if inline => Content::Inline(part),
                0..=limits::WRITEBACK_PACK_BYTES_MAX => Content::Pack(part),
                _ => Content::Chunk(chunk_bytes(bytes, part)),
            };
            pieces.push(Piece { at, length, content });
        }
    }
    pieces
}

/// Plans the compaction of the slot at `offset`. Its data goes into one chunk, or inline if it is
/// short, and holes of at least one page are preserved. `missing` holds the offsets of unreadable
/// extents, which stay in their chunks.
pub(crate) fn plan_compaction(
    offset: u64,
    bytes: &Bytes,
    extents: &[Extent],
    missing: &BTreeSet<u64>,
) -> Vec<Piece> {
    // Each data range, with its existing location if it is not rewritten.
    let mut segments: Vec<(Range<u64>, Option<Content>)> = Vec::new();
    for extent in extents.iter().filter(|extent| extent.source != Source::Hole) {
        let start = extent.offset.max(offset);
        let end = (extent.offset + extent.length).min(offset + bytes.len() as u64);
        let kept = match extent.source {
            Source::Chunk { hash, offset: first } if missing.contains(&start) => {
                Some(Content::Kept(hash, first + (start - extent.offset) as u32))
            }
            _ => None,
        };
        match segments.last_mut() {
            _ if start >= end => {}
            Some((last, None))
                if kept.is_none() && !pages::contains_whole_page(last.end, start) =>
            {
                last.end = end
            }
            _ => segments.push((start..end, kept)),
        }
    }
    let rewritten = || segments.iter().filter(|(_, kept)| kept.is_none());
    let total: u64 = rewritten().map(|(range, _)| range.end - range.start).sum();
    let content = match rewritten().count() {
        _ if total <= limits::INLINE_KEPT_BYTES_MAX as u64 => Content::Inline,
        1 => Content::Chunk,
        _ => Content::Pack,
    };
    let piece = |(range, kept): (Range<u64>, Option<Content>)| {
        let part = (range.start - offset) as usize..(range.end - offset) as usize;
        let content = kept.unwrap_or_else(|| content(chunk_bytes(bytes, bytes.slice(part))));
        Piece { at: WriteAt::Offset(range.start), length: range.end - range.start, content }
    };
    segments.into_iter().map(piece).collect()
}

/// Returns `part` of the `written` buffer for use as a chunk. A short part is copied, because a
/// slice would pin the whole buffer while the chunk cache accounts only for the part. Writes larger
/// than a slot need no copy, because their chunks are not cached.
pub(crate) fn chunk_bytes(written: &Bytes, part: Bytes) -> Bytes {
    let is_cached = written.len() as u64 <= limits::SLOT_BYTES;
    let is_short = part.len() < written.len() / 2;
    if is_cached && is_short { Bytes::copy_from_slice(&part) } else { part }
}

/// Splits a write into inline data, holes, and chunks that end at slot boundaries. An append of up
/// to one slot fits into a single commit.
pub(crate) fn plan(at: WriteAt, bytes: &Bytes, inline_max: usize) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut from = 0;
    while from < bytes.len() {
        let position = match at {
            WriteAt::Offset(offset) => offset + from as u64,
            WriteAt::End => 0,
        };
        // A small write may cross a slot boundary. The namespace splits it when it applies the
        // commit.
        let small = bytes.len() <= inline_max;
        let remaining = if small {
            bytes.len()
        } else {
            (limits::SLOT_BYTES - position % limits::SLOT_BYTES) as usize
        };
        let until = bytes.len().min(from + remaining);
        for (range, hole) in split_at_holes(position, &bytes[from..until]) {
            let part = bytes.slice(from + range.start..from + range.end);
            let length = part.len() as u64;
            let at = match at {
                WriteAt::Offset(_) => WriteAt::Offset(position + range.start as u64),
                WriteAt::End => WriteAt::End,
            };
            let content = match (hole, part.len() <= inline_max) {
                (true, _) => Content::Hole,
                // Pack the short pieces of a large append into a chunk. As inline data they could
                // overflow one commit, and another client's append could then land between the
                // commits.
                (false, true) if at == WriteAt::End && !small => Content::Pack(part),
                (false, true) => Content::Inline(part),
                (false, false) => Content::Chunk(chunk_bytes(bytes, part)),
            };
            pieces.push(Piece { at, length, content });
        }
        from = until;
    }
    pieces
}

/// Splits data at long runs of zeros. Returns each range and whether it is a hole. An all-zero
/// buffer is one hole regardless of its length.
fn split_at_holes(position: u64, bytes: &[u8]) -> Vec<(Range<usize>, bool)> {
    // Fast path for data without holes, because testing every block costs a CPU cache miss each.
    // Any hole fully covers one span of `HOLE_BYTES_MIN / 2` bytes, so it is enough to test the
    // start of each span.
    let may_be_hole = |span: &[u8]| is_zero(&span[..span.len().min(ZERO_BLOCK_BYTES)]);
    if !bytes.is_empty() && !bytes.chunks(HOLE_BYTES_MIN / 2).any(may_be_hole) {
        return vec![(0..bytes.len(), false)];
    }
    let mut segments: Vec<(Range<usize>, bool)> = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let to_boundary = ZERO_BLOCK_BYTES - (position + at as u64) as usize % ZERO_BLOCK_BYTES;
        let end = bytes.len().min(at + to_boundary);
        let zero = is_zero(&bytes[at..end]);
        match segments.last_mut() {
            Some((range, hole)) if *hole == zero => range.end = end,
            _ => segments.push((at..end, zero)),
        }
        at = end;
    }
    if segments.len() == 1 {
        return segments;
    }
    let mut merged: Vec<(Range<usize>, bool)> = Vec::new();
    for (range, zero) in segments {
        let hole = zero && range.len() >= HOLE_BYTES_MIN;
        match merged.last_mut() {
            Some((last, false)) if !hole => last.end = range.end,
            _ => merged.push((range, hole)),
        }
    }
    merged
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    bytes.first() == Some(&0)
        && bytes.chunks(ZERO_BLOCK_BYTES).all(|block| *block == ZEROS[..block.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn into_parts(
        pieces: Vec<Piece>,
        patches_max: usize,
        session: &mut Session,
    ) -> VecDeque<WritePart> {
        let mut parts = VecDeque::new();
        extend_parts(&mut parts, pieces, patches_max, session);
        parts
    }

    fn lengths(pieces: &[Piece]) -> Vec<(u64, char)> {
        let letter = |content: &Content| match content {
            Content::Hole => 'h',
            Content::Inline(_) => 'i',
            Content::Chunk(_) | Content::Hashed(..) => 'c',
            Content::Pack(_) => 'p',
            Content::Kept(..) | Content::Part(..) => 'k',
        };
        pieces.iter().map(|piece| (piece.length, letter(&piece.content))).collect()
    }

    #[test]
    fn small_writes_are_inline_and_large_ones_split_at_slots() {
        let inline = limits::INLINE_WRITE_BYTES_MAX;
        let bytes = Bytes::from(vec![1u8; 3 << 20]);
        assert_eq!(
            lengths(&plan(WriteAt::Offset(5), &bytes.slice(..inline), inline)),
            [(inline as u64, 'i')]
        );
        let pieces = plan(WriteAt::Offset(1000), &bytes, inline);
        assert_eq!(
            lengths(&pieces),
            [((1 << 20) - 1000, 'c'), (1 << 20, 'c'), (1 << 20, 'c'), (1000, 'i')]
        );
        assert_eq!(pieces[2].at, WriteAt::Offset(2 << 20));
        let pieces = plan(WriteAt::End, &bytes.slice(..(1 << 20) + inline + 1), inline);
        assert_eq!(lengths(&pieces), [(1 << 20, 'c'), (inline as u64 + 1, 'c')]);
        assert!(pieces.iter().all(|piece| piece.at == WriteAt::End));
    }

    #[test]
    fn long_zero_runs_become_holes() {
        let inline = limits::INLINE_WRITE_BYTES_MAX;
        assert_eq!(
            lengths(&plan(WriteAt::Offset(3), &Bytes::from(vec![0; 10]), inline)),
            [(10, 'h')]
        );
        let mut bytes = vec![0u8; 1 << 20];
        bytes[200 << 10..300 << 10].fill(1);
        bytes[320 << 10] = 1;
        let pieces = plan(WriteAt::Offset(0), &bytes.into(), inline);
        assert_eq!(lengths(&pieces), [(200 << 10, 'h'), (124 << 10, 'c'), (700 << 10, 'h')]);
        assert_eq!(pieces[2].at, WriteAt::Offset(324 << 10));
    }

    #[test]
    fn append_with_holes_is_one_commit() {
        let mut bytes = vec![0u8; 1 << 20];
        (0..bytes.len()).step_by(80 << 10).for_each(|at| bytes[at..at + 10_000].fill(1));
        let mut session = Session::new(dfs_proto::types::SessionId(1));
        let pieces = plan(WriteAt::End, &bytes.into(), limits::INLINE_WRITE_BYTES_MAX);
        assert!(pieces.len() > 20);
        let limit = limits::WRITE_PATCHES_MAX;
        let parts = into_parts(pieces, limit, &mut session);
        assert_eq!(parts.len(), 1);
    }

    #[test]
    fn short_chunk_does_not_pin_write_buffer() {
        let mut bytes = vec![0u8; 1 << 20];
        bytes[..100_000].fill(7);
        let bytes = Bytes::from(bytes);
        let source = Source::Chunk { hash: ChunkHash([1; 32]), offset: 0 };
        let extents = [Extent { offset: 0, length: 100_000, source }];
        for pieces in [
            plan(WriteAt::Offset(0), &bytes, 0),
            plan_segments(&[(0, bytes.clone())], false),
            plan_compaction(0, &bytes, &extents, &BTreeSet::new()),
        ] {
            let Content::Chunk(chunk) = &pieces[0].content else { panic!("not a chunk") };
            assert!(!bytes.as_ptr_range().contains(&chunk.as_ptr()));
        }
    }

    #[test]
    fn parts_respect_limits_and_deduplicate_chunks() {
        let mut session = Session::new(dfs_proto::types::SessionId(1));
        let bytes = Bytes::from(vec![7u8; 40 << 20]);
        let pieces = plan(WriteAt::Offset(0), &bytes, 0);
        let limit = limits::WRITE_PATCHES_MAX;
        let parts = into_parts(pieces, limit, &mut session);
        assert!(
            parts
                .iter()
                .all(|part| part.chunks.len() == 1
                    && part.patches.len() <= limits::WRITE_PATCHES_MAX)
        );
        assert_eq!(
            parts.iter().flat_map(|part| &part.patches).map(|patch| patch.length).sum::<u64>(),
            40 << 20
        );
    }

    #[test]
    fn compaction_preserves_holes() {
        let extent = |offset, length, hole| {
            let source = if hole {
                Source::Hole
            } else {
                Source::Inline(Bytes::from(vec![1; length as usize]))
            };
            Extent { offset, length, source }
        };
        let slot = 3 * limits::SLOT_BYTES;
        let lengths = |extents: &[Extent], size: usize| {
            let bytes = Bytes::from(vec![1; size]);
            let pieces = plan_compaction(slot, &bytes, extents, &BTreeSet::new());
            let location = |piece: &Piece| match piece.at {
                WriteAt::Offset(at) => (at - slot, piece.length),
                WriteAt::End => panic!("a compaction appends nothing"),
            };
            let inline = pieces.iter().any(|piece| matches!(piece.content, Content::Inline(_)));
            (pieces.iter().map(location).collect::<Vec<_>>(), inline)
        };
        let every_other: Vec<Extent> =
            (0..256).map(|page| extent(slot + page * 4096, 4096, page % 2 == 1)).collect();
        let (segments, _) = lengths(&every_other, 1 << 20);
        assert_eq!(segments.len(), 128);
        assert!(segments.iter().enumerate().all(|(n, range)| *range == (n as u64 * 8192, 4096)));
        // Only holes without a complete page are filled.
        let narrow = [(0, 100, false), (100, 8000, true), (8100, 100, false), (8200, 8184, true)];
        let mut extents = narrow.map(|(at, length, hole)| extent(slot + at, length, hole)).to_vec();
        extents.push(extent(slot + 16384, 50, false));
        assert_eq!(lengths(&extents, 16434), (vec![(0, 8200), (16384, 50)], false));
        assert_eq!(lengths(&extents[2..], 16400), (vec![(8100, 100), (16384, 16)], true));
    }
}
