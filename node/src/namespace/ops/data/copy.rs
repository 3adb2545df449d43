//! `copy_file_range` (used by `cp`) as a reflink: the target's extents refer to the source's
//! chunks.
//!
//! Copying 1 GiB takes four log entries instead of moving the data through the client twice. An
//! extent may refer to part of a chunk, so any alignment works. The trade-off is that a whole chunk
//! stays allocated while any part of it is referenced. Inline data (file data stored in the
//! metadata itself) is duplicated.
//!
//! Extents are stored per slot (a 1 MiB section of a file). A command stages its changes to the
//! target's slots in a [`Plan`], validates the plan, and then stores it.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Timestamp};
use dfs_proto::wire::namespace::OpReply;

use super::plan::{Plan, by_slot};
use crate::namespace::ops::chunks::Claims;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Content, SlotExtent};

/// The source, the target and the length of a copy.
#[derive(Clone, Copy)]
pub(in crate::namespace) struct CopyRange {
    pub from: InodeId,
    pub from_offset: u64,
    pub to: InodeId,
    pub to_offset: u64,
    pub length: u64,
}

/// Progress of planning one copy command.
struct CopyProgress<'a> {
    plan: &'a mut Plan,
    range: CopyRange,
    /// Position in the source: everything before it is planned.
    source_offset: u64,
    /// Number of extents and slots visited.
    visits: usize,
    /// Inline bytes planned. Reported to the client, which compacts slots with much inline data.
    inline: u64,
    /// Bytes left under the namespace's inline data limit.
    inline_available: u64,
}

/// Why planning stopped before the end of the requested range.
enum Stop {
    /// The plan reached the work limit of one command.
    WorkLimit,
    /// The next slot of the target has too many extents.
    Fragmented,
    /// The namespace has no space for the next inline bytes.
    InlineLimit,
}

impl CopyRange {
    /// The position in the target that corresponds to this position in the source.
    fn target(&self, source_offset: u64) -> u64 {
        self.to_offset + (source_offset - self.from_offset)
    }

    /// The position in the source that corresponds to this position in the target.
    fn source(&self, target_offset: u64) -> u64 {
        self.from_offset + (target_offset - self.to_offset)
    }

    fn check(&self) -> Result<(), Status> {
        let end = |offset: u64| {
            offset.checked_add(self.length).filter(|&end| end <= limits::FILE_BYTES_MAX)
        };
        let (Some(from_end), Some(to_end)) = (end(self.from_offset), end(self.to_offset)) else {
            return Err(Status::FileTooLarge);
        };
        let overlap =
            self.from == self.to && self.from_offset < to_end && self.to_offset < from_end;
        if overlap { Err(Status::InvalidArgument) } else { Ok(()) }
    }
}

impl Namespace {
    /// Copies a prefix of the range and returns its length, which is 0 at the end of the source.
    ///
    /// Errors: `Busy` if the target's first slot has too many extents and must be compacted.
    /// `NotSupported` if the inline data limit is reached or the target needs more replicas than
    /// the source has; the application then falls back to read and write.
    pub(in crate::namespace) fn copy(
        &mut self,
        range: CopyRange,
        kill_privileges: bool,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let source = self.file(range.from)?;
        let target = self.file(range.to)?;
        range.check()?;
        let end = source.size.min(range.from_offset + range.length);
        if range.from_offset >= end {
            return Ok(OpReply::AllocatedOrCopied {
                done: 0,
                inline: 0,
                attributes: self.attributes(range.to)?,
            });
        }
        let wanted = |ino| self.replicas_of(ino).wanted(self.map());
        if wanted(range.to) > wanted(range.from) {
            return Err(Status::NotSupported);
        }
        self.check_namespace_limit()?;
        let mut plan = Plan { shares_chunks: true, ..Plan::new(range.to, &target) };
        let inline_available =
            self.header.limits.inline_bytes_max.saturating_sub(self.usage().inline_bytes);
        let mut progress = CopyProgress {
            plan: &mut plan,
            range,
            source_offset: range.from_offset,
            visits: 0,
            inline: 0,
            inline_available,
        };
        let stop = self.plan_copy(&mut progress, end);
        let done = progress.source_offset - range.from_offset;
        let inline = progress.inline;
        match stop {
            Err(Stop::Fragmented) if done == 0 => return Err(Status::Busy),
            Err(Stop::InlineLimit) if done == 0 => return Err(Status::NotSupported),
            _ => {}
        }
        plan.file.size = plan.file.size.max(range.to_offset + done);
        plan.file.data_version += 1;
        // Claims describe newly uploaded chunks. A reflink refers only to existing ones.
        let no_claims = Claims::new();
        self.check_plan(&plan, &no_claims)?;
        let file = self.store_plan(plan, &no_claims);
        self.finish_change(range.to, file, kill_privileges, now);
        Ok(OpReply::AllocatedOrCopied { done, inline, attributes: self.attributes(range.to)? })
    }

    /// Plans the copy up to the source offset `end`. On error, the plan is still valid, but covers
    /// the source only up to `progress.source_offset`.
    fn plan_copy(&self, progress: &mut CopyProgress, end: u64) -> Result<(), Stop> {
        let range = progress.range;
        let Ok(source) = self.file(range.from) else { return Ok(()) };
        for (index, slot) in
            self.store.slots_from(range.from, range.from_offset / limits::SLOT_BYTES)
        {
            let base = index * limits::SLOT_BYTES;
            if base >= end {
                break;
            }
            if progress.visits > limits::COMMAND_VISITS_MAX && base > progress.source_offset {
                self.plan_zeros(progress, base)?;
                return Err(Stop::WorkLimit);
            }
            progress.visits += 1;
            // A truncated slot that is not freed yet counts as a hole.
            if source.is_slot_truncated(index, slot.created_layout) {
                continue;
            }
            let first = slot
                .extents()
                .partition_point(|extent| base + u64::from(extent.end()) <= progress.source_offset);
            for extent in slot.extents()[first..].iter().filter(|extent| !extent.is_reserved()) {
                let start = base + u64::from(extent.start);
                if start >= end {
                    break;
                }
                self.plan_zeros(progress, start)?;
                self.plan_extent(progress, extent, start, end)?;
            }
        }
        self.plan_zeros(progress, end)
    }

    /// Copies a hole: plans zeros in the target for the source range from `progress.source_offset`
    /// to `until`.
    fn plan_zeros(&self, progress: &mut CopyProgress, until: u64) -> Result<(), Stop> {
        if until <= progress.source_offset {
            return Ok(());
        }
        let start = progress.range.target(progress.source_offset);
        let end = progress.range.target(until);
        for (index, _) in self.store.slots_from(progress.range.to, start / limits::SLOT_BYTES) {
            let base = index * limits::SLOT_BYTES;
            if base >= end {
                break;
            }
            // Everything before this slot already reads as zeros.
            progress.source_offset =
                progress.source_offset.max(progress.range.source(base.max(start)));
            let from = (start.max(base) - base) as u32;
            let until = (end - base).min(limits::SLOT_BYTES) as u32;
            self.enter_slot(progress, index, from, until)?;
            progress.plan.change_slot(index, |slot, references| slot.zero(from, until, references));
        }
        progress.source_offset = until;
        Ok(())
    }

    /// Plans the copy of an extent of the source, from the current position on. The extent begins
    /// at `start` in the source, and the copy ends at `end`.
    fn plan_extent(
        &self,
        progress: &mut CopyProgress,
        extent: &SlotExtent,
        start: u64,
        end: u64,
    ) -> Result<(), Stop> {
        let end = end.min(start + u64::from(extent.length));
        let from = progress.range.target(progress.source_offset);
        let until = progress.range.target(end);
        for (index, from, until) in by_slot(from, until) {
            let length = u64::from(until - from);
            let inline = matches!(extent.content, Content::Inline(_));
            if inline && progress.inline + length > progress.inline_available {
                return Err(Stop::InlineLimit);
            }
            // Limit a command to about as much inline data as one layout reply can carry.
            if inline && progress.inline >= limits::EXTENTS_INLINE_BYTES_MAX as u64 {
                return Err(Stop::WorkLimit);
            }
            self.enter_slot(progress, index, from, until)?;
            let content =
                extent.content.part((progress.source_offset - start) as u32, length as u32);
            progress.plan.change_slot(index, |slot, references| {
                slot.splice(from, until, Some(content), references)
            });
            progress.source_offset += length;
            progress.inline += if inline { length } else { 0 };
        }
        Ok(())
    }

    /// Adds a slot of the target to the plan, unless the plan is full or the slot has too many
    /// extents.
    fn enter_slot(
        &self,
        progress: &mut CopyProgress,
        index: u64,
        from: u32,
        until: u32,
    ) -> Result<(), Stop> {
        let planned = progress.plan.slots.get(&index);
        let stored = self.store.slot(progress.range.to, index).filter(|_| planned.is_none());
        progress.visits += 1 + stored.map_or(0, |slot| slot.extents().len());
        if progress.visits > limits::COMMAND_VISITS_MAX
            && progress.source_offset > progress.range.from_offset
        {
            return Err(Stop::WorkLimit);
        }
        let extents = self.plan_slot(progress.plan, index).extents_after_splice(from, until);
        self.allows_extents(progress.plan, index, extents).ok_or(Stop::Fragmented)
    }
}
