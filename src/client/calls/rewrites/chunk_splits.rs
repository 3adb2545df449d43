//! Splits chunks that hold data of several slots, so that a [rewrite](super) can free the
//! part that its own slots use. Such chunks come from scattered buffered writes, from appends, and
//! from copies whose source is gone.
//!
//! For each chunk, the client asks the leader for the extents that use it, reads it, and replaces
//! all those extents in one commit. That changes no data, and frees as much space as it takes. If
//! they do not fit into a commit, only the slots' own extents move, into borrowed space.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::limits::{SLOT_BYTES, SLOT_EXTENTS_MAX};
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId};
use dfs_proto::wire::conditional_write::{extents_digest, scattered_digest};
use dfs_proto::wire::namespace::{
    ChunkExtents, Extent, Query, QueryReply, Source, WriteAt, WriteCondition,
};

use super::plan::plan_runs;
use crate::calls::write::machine::Failure;
use crate::calls::write::patches::Piece;
use crate::interface::Reply;

/// A chunk's other extents are usually near, so the first search begins only this far back.
const NEAR_SLOTS: u64 = 64;
/// A chunk with more references than this counts as shared.
const REFERENCES_MAX: u64 = 1 << 16;

/// What has to be done next. The result goes to [`Splits::on_result`].
pub(crate) enum SplitStep {
    Query(Query),
    /// Read the chunk that holds the byte at this offset.
    Read(u64),
    Write(WriteCondition, Vec<Piece>),
    /// The rewrite has failed with `Conflict` if a chunk has been replaced, by whichever client,
    /// and with `NeedsSmallerScope` if none could be.
    Done(Failure),
}

/// The search for a chunk's extents.
struct Search {
    hash: ChunkHash,
    first_slot: u64,
    /// The chunk's reference count in the first reply.
    references: Option<u64>,
    extents: Vec<Extent>,
}

/// The chunks to split if a rewrite is refused.
#[derive(Default)]
pub(crate) struct Splits {
    ino: InodeId,
    /// The bytes of the slots that are being rewritten.
    slots: Range<u64>,
    waiting: BTreeSet<ChunkHash>,
    current: Option<Search>,
    has_changed: bool,
}

impl Splits {
    pub(crate) fn new(ino: InodeId, slots: Range<u64>, chunks: BTreeSet<ChunkHash>) -> Self {
        Splits { ino, slots, waiting: chunks, ..Splits::default() }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.current.is_some()
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub(crate) fn next_chunk(&mut self) -> SplitStep {
        let first_slot = (self.slots.start / SLOT_BYTES).saturating_sub(NEAR_SLOTS);
        match self.waiting.pop_first() {
            Some(hash) => self.search(hash, first_slot),
            None => self.stop(),
        }
    }

    pub(crate) fn on_result(&mut self, result: Result<Reply, Failure>) -> SplitStep {
        let search = self.current.as_ref().expect("a split is running");
        match result {
            Ok(Reply::Query(QueryReply::ChunkExtents(page))) => self.on_page(page),
            Ok(Reply::Bytes(chunk)) if ChunkHash::of(&chunk) == search.hash => {
                plan_split(&search.extents, &chunk, &self.slots).unwrap_or_else(|| self.stop())
            }
            Ok(_) | Err(Failure::Other(Status::Conflict)) => self.on_changed(),
            Err(Failure::NeedsSmallerScope | Failure::Other(Status::Unavailable)) => self.stop(),
            Err(failure) => SplitStep::Done(failure),
        }
    }

    fn search(&mut self, hash: ChunkHash, first_slot: u64) -> SplitStep {
        self.current = Some(Search { hash, first_slot, references: None, extents: Vec::new() });
        SplitStep::Query(Query::ChunkExtents { ino: self.ino, hash, from_slot: first_slot })
    }

    fn on_page(&mut self, page: ChunkExtents) -> SplitStep {
        let search = self.current.as_mut().expect("a split is running");
        let ChunkExtents { references, extents, next_slot } = page;
        if references == 0 || *search.references.get_or_insert(references) != references {
            return self.on_changed();
        }
        if references > REFERENCES_MAX {
            return self.stop();
        }
        search.extents.extend(extents);
        if search.extents.len() as u64 >= references {
            let is_inside = |extent: &&Extent| self.slots.contains(&extent.offset);
            return match search.extents.iter().filter(is_inside).count() {
                0 => self.on_changed(),
                inside if inside == search.extents.len() => self.next_chunk(),
                _ => SplitStep::Read(search.extents[0].offset),
            };
        }
        let hash = search.hash;
        match next_slot {
            Some(slot) => {
                SplitStep::Query(Query::ChunkExtents { ino: self.ino, hash, from_slot: slot })
            }
            None if search.first_slot > 0 => self.search(hash, 0),
            // Another file shares the chunk.
            None => self.stop(),
        }
    }

    fn on_changed(&mut self) -> SplitStep {
        self.has_changed = true;
        self.next_chunk()
    }

    fn stop(&self) -> SplitStep {
        let conflict = Failure::Other(Status::Conflict);
        SplitStep::Done(if self.has_changed { conflict } else { Failure::NeedsSmallerScope })
    }
}

/// Puts the data of the extents in `slots` and that of the others into separate chunks. `None` if
/// the file repeats the chunk's data.
fn plan_split(extents: &[Extent], chunk: &Bytes, slots: &Range<u64>) -> Option<SplitStep> {
    let mut runs = Vec::new();
    for extent in extents {
        let Source::Chunk { offset, .. } = extent.source else { return None };
        runs.push((extent.offset, chunk.get(offset as usize..)?.get(..extent.length as usize)?));
    }
    if runs.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > chunk.len() {
        return None;
    }
    let (inside, outside) = runs.into_iter().partition(|(offset, _)| slots.contains(offset));
    let mut pieces = plan_runs(inside);
    let others = plan_runs(outside);
    if pieces.len() + others.len() <= SLOT_EXTENTS_MAX {
        pieces.extend(others);
    }
    let digest = scattered_digest(pieces.iter().filter_map(|piece| {
        let WriteAt::Offset(offset) = piece.at else { return None };
        Some(extents_digest(extents, ByteRange { offset, length: piece.length }))
    }));
    Some(SplitStep::Write(WriteCondition::Split(digest), pieces))
}
