//! Conditional writes, with which clients merge mapped pages, rewrite slots and split chunks.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, InodeId, SessionId, Timestamp};
use dfs_proto::wire::conditional_write::{extents_digest, replaced_range, scattered_digest};
use dfs_proto::wire::namespace::{
    ChunkExtents, Extent, OpReply, Patch, Source, WriteAt, WriteCondition, WriteIf,
};

use super::WriteContext;
use super::admission::SEARCH_VISITS_MAX;
use super::plan::{Purpose, by_slot};
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Content, File, Slot};

/// The extents of a slot that use chunks. A truncated slot has none.
fn extents_in_chunks(file: &File, index: u64, slot: &Slot) -> impl Iterator<Item = Extent> {
    let is_truncated = file.is_slot_truncated(index, slot.created_layout);
    slot.extents().iter().filter_map(move |extent| match extent.content {
        Content::Chunk { hash, offset } if !is_truncated => Some(Extent {
            offset: index * limits::SLOT_BYTES + u64::from(extent.start),
            length: extent.length.into(),
            source: Source::Chunk { hash, offset },
        }),
        _ => None,
    })
}

impl Namespace {
    /// Answers `Query::ChunkExtents`.
    pub(in crate::namespace) fn chunk_extents(
        &self,
        ino: InodeId,
        chunk: &ChunkHash,
        first_slot: u64,
    ) -> Result<ChunkExtents, Status> {
        let file = self.file(ino)?;
        let references = self.store.chunk(chunk).map_or(0, |record| record.references);
        let wanted = limits::SLOT_EXTENTS_MAX.min(references as usize);
        let uses_chunk =
            |it: &Extent| matches!(&it.source, Source::Chunk { hash, .. } if hash == chunk);
        let mut extents = Vec::new();
        let mut visits = 0;
        for (index, slot) in self.store.slots_from(ino, first_slot) {
            if visits > SEARCH_VISITS_MAX || extents.len() >= wanted {
                return Ok(ChunkExtents { references, extents, next_slot: Some(index) });
            }
            visits += 1 + slot.extents().len();
            extents.extend(extents_in_chunks(&file, index, &slot).filter(uses_chunk));
        }
        Ok(ChunkExtents { references, extents, next_slot: None })
    }

    pub(in crate::namespace) fn write_if(
        &mut self,
        session: SessionId,
        write: &WriteIf,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let WriteIf { ino, ref patches, ref chunks, kill_privileges, .. } = *write;
        let written = self.check_condition(write).and_then(|purpose| {
            let context = WriteContext {
                purpose,
                kill_privileges,
                writeback: None,
                is_journaled: false,
                now,
            };
            self.write(session, ino, patches, chunks, context)
        });
        // The client's next attempt has other chunks, which may need the memory of these.
        if let Err(Status::Conflict | Status::Full) = written {
            self.discard_uploads(session, chunks);
        }
        written.map(|(offset, attributes)| OpReply::Written { offset, attributes })
    }

    /// Checks the condition of a write, and returns its purpose. Errors: `Conflict`.
    fn check_condition(&self, write: &WriteIf) -> Result<Purpose, Status> {
        let WriteIf { ino, patches, .. } = write;
        match write.condition {
            WriteCondition::Digest(digest) if self.replaced_digest(*ino, patches)? != digest => {
                Err(Status::Conflict)
            }
            WriteCondition::Rewrite(layout) => {
                let file = self.file(*ino)?;
                // A missing slot may have had data that the patches would bring back.
                let is_unchanged = |index| {
                    self.store.slot(*ino, index).is_some_and(|slot| {
                        slot.version <= layout
                            && !file.is_slot_truncated(index, slot.created_layout)
                    })
                };
                let is_current = |patch: &Patch| match patch.at {
                    WriteAt::Offset(at) if patch.length <= limits::SLOT_BYTES => {
                        by_slot(at, at.saturating_add(patch.length))
                            .all(|part| is_unchanged(part.0))
                    }
                    _ => false,
                };
                let holds = file.layout == layout || patches.iter().all(is_current);
                if holds { Ok(Purpose::Rewrite) } else { Err(Status::Conflict) }
            }
            WriteCondition::Split(digest) => {
                let file = self.file(*ino)?;
                let mut digests = Vec::new();
                for patch in patches.chunks(1) {
                    let range = replaced_range(patch).ok_or(Status::InvalidArgument)?;
                    let index = range.offset / limits::SLOT_BYTES;
                    let slot = self.store.slot(*ino, index).ok_or(Status::Conflict)?;
                    let extents = Vec::from_iter(extents_in_chunks(&file, index, &slot));
                    digests.push(extents_digest(&extents, range));
                }
                let holds = scattered_digest(digests.into_iter()) == digest;
                if holds { Ok(Purpose::Split) } else { Err(Status::Conflict) }
            }
            _ if write.can_rewrite => Ok(Purpose::FirstAttempt),
            _ => Ok(Purpose::Write),
        }
    }
}
