//! fallocate: preallocates, zeroes or punches a byte range. Each command handles a bounded part of
//! the range.
//!
//! Preallocated space must stay writable when the cluster is full. It is stored as a *reserved*
//! extent, which reads as zeros and is charged like a chunk of the same length; a write into it
//! takes over that charge. Odd-sized pieces take up to 25% more, which is temporary growth (see
//! [`super::admission`]).

use std::collections::BTreeMap;

use dfs_proto::limits;
use dfs_proto::posix::pages;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId, Timestamp};
use dfs_proto::wire::namespace::{AllocateMode, OpReply};

use super::plan::{Plan, by_slot};
use crate::namespace::ops::chunks::{ChargeChange, Claims};
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Content, File, References, Slot};

/// Approximate record size of a fully preallocated slot (a 1 MiB section of a file).
const RESERVED_SLOT_BYTES: u64 = 208;

impl Namespace {
    /// Processes a prefix of the range and returns its length. Only the command that reaches the
    /// end extends the file, so an interrupted call leaves preallocated space but the old size.
    /// Errors: `NoSpace`, or `Busy` if the first slot has too many extents and the client must
    /// compact it.
    pub(in crate::namespace) fn allocate(
        &mut self,
        ino: InodeId,
        range: ByteRange,
        mode: AllocateMode,
        kill_privileges: bool,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let file = self.file(ino)?;
        let end = range
            .offset
            .checked_add(range.length)
            .filter(|&end| end <= limits::FILE_BYTES_MAX)
            .ok_or(Status::FileTooLarge)?;
        if range.length == 0 {
            return Err(Status::InvalidArgument);
        }
        let mut plan = Plan::new(ino, &file);
        let reached = match mode {
            AllocateMode::Punch => self.plan_punch(&mut plan, range.offset, end)?,
            AllocateMode::Reserve { .. } | AllocateMode::Zero { .. } => {
                // A lower bound for the bytes still to allocate: it assumes that all of the file's
                // existing blocks are inside the range.
                let missing = range.length.saturating_sub(file.blocks.saturating_mul(512));
                self.check_reservable(ino, missing)?;
                self.check_growth(ino, missing / 512)?;
                self.plan_reservation(
                    &mut plan,
                    range.offset,
                    end,
                    matches!(mode, AllocateMode::Zero { .. }),
                )?
            }
        };
        let size = file.size;
        if reached == end
            && matches!(
                mode,
                AllocateMode::Reserve { keep_size: false }
                    | AllocateMode::Zero { keep_size: false }
            )
        {
            plan.file.size = size.max(end);
        }
        // Preallocation alone does not change the data.
        if !matches!(mode, AllocateMode::Reserve { .. }) || plan.file.size != size {
            plan.file.data_version += 1;
        }
        self.check_plan(&plan, &Claims::new())?;
        let file = self.store_plan(plan, &Claims::new());
        self.finish_change(ino, file, kill_privileges, now);
        Ok(OpReply::AllocatedOrCopied {
            done: reached - range.offset,
            inline: 0,
            attributes: self.attributes(ino)?,
        })
    }

    /// Updates the inode, including its timestamps and version, after its plan was stored.
    pub(super) fn finish_change(
        &mut self,
        ino: InodeId,
        file: File,
        kill_privileges: bool,
        now: Timestamp,
    ) {
        self.store.update_inode(ino, |inode| {
            inode.version += 1;
            (inode.mtime, inode.ctime) = (now.into(), now.into());
            if kill_privileges {
                inode.kill_privileges();
            }
            inode.set_file(file);
        });
        self.remove_capability_xattr(ino);
    }

    /// The space that preallocated slots keep for their deduplicated data.
    pub(in crate::namespace) fn repeated_charge(&self) -> u64 {
        self.store.preallocated().repeated_bytes
    }

    /// Adds the plan's effect on [`Self::repeated_charge`], which acts like reserved extents.
    pub(super) fn add_repeated(&self, plan: &Plan, claims: &Claims, change: &mut ChargeChange) {
        let mut growths: BTreeMap<ChunkHash, i64> = BTreeMap::new();
        for (index, new) in &plan.slots {
            if new.is_preallocated {
                let old = self.store.slot(plan.ino, *index).unwrap_or_default();
                let old = old.preallocated_chunk_bytes().map(|(hash, bytes)| (hash, -bytes));
                for (hash, bytes) in old.chain(new.preallocated_chunk_bytes()) {
                    *growths.entry(hash).or_default() += bytes;
                }
            }
        }
        for (hash, growth) in growths.into_iter().filter(|(_, growth)| *growth != 0) {
            let Ok(length) = self.chunk_length(&hash, claims) else { continue };
            let used = self.store.preallocated().used(&hash);
            let [before, after] = [used, used.saturating_add_signed(growth)]
                .map(|used| used.saturating_sub(length.into()));
            change.added += after;
            change.freed += before;
            change.data_growth += after as i64 - before as i64;
            if after > before {
                (change.adds_bytes, change.adds_reservation) = (true, true);
            } else if after < before {
                change.unreserved += growth.unsigned_abs();
            }
        }
    }

    /// Checks that `missing` more bytes can fit at all, so that an oversized request fails
    /// immediately instead of after filling the cluster.
    fn check_reservable(&self, ino: InodeId, missing: u64) -> Result<(), Status> {
        self.check_namespace_limit()?;
        let usage = self.usage();
        let limits = self.header.limits;
        let records = missing / limits::SLOT_BYTES * RESERVED_SLOT_BYTES;
        let charge = self.capacity.namespace_charge(records);
        let content = self.replicas_of(ino).charge(missing, self.nominal_map());
        let fits = content.saturating_add(charge) <= self.spare_for_new()
            && usage.namespace_bytes.saturating_add(records) <= limits.namespace_bytes_max;
        if fits || missing == 0 { Ok(()) } else { Err(Status::NoSpace) }
    }

    /// Plans holes in all existing slots of the range. Returns the offset reached.
    fn plan_punch(&self, plan: &mut Plan, offset: u64, end: u64) -> Result<u64, Status> {
        let mut visits = 0;
        for (index, stored) in self.store.slots_from(plan.ino, offset / limits::SLOT_BYTES) {
            let base = index * limits::SLOT_BYTES;
            if base >= end {
                break;
            }
            let from = offset.max(base) - base;
            let until = (end - base).min(limits::SLOT_BYTES);
            let extents = stored.extents_after_splice(from as u32, until as u32);
            let too_full = !self.allows_extents(plan, index, extents);
            visits += 1 + stored.extents().len();
            // A slot with too many extents needs compaction, but on `Busy` the client compacts only
            // the first slot of its range. If this is a later slot, report progress up to the slot
            // instead. That slot is then the first slot of the client's next request.
            if base > offset && (too_full || visits > limits::COMMAND_VISITS_MAX) {
                return Ok(base);
            }
            if too_full {
                return Err(Status::Busy);
            }
            self.plan_slot(plan, index);
            plan.change_slot(index, |slot, references| {
                slot.splice(from as u32, until as u32, None, references)
            });
        }
        Ok(end)
    }

    /// Plans to turn the holes in the range, or the whole range if `zero`, into reserved extents.
    /// Returns the offset reached.
    fn plan_reservation(
        &self,
        plan: &mut Plan,
        offset: u64,
        end: u64,
        zero: bool,
    ) -> Result<u64, Status> {
        let mut visits = 0;
        for (index, from, until) in by_slot(offset, end) {
            visits +=
                1 + self.store.slot(plan.ino, index).map_or(0, |stored| stored.extents().len());
            if !plan.slots.is_empty() && visits > limits::COMMAND_VISITS_MAX {
                return Ok(index * limits::SLOT_BYTES);
            }

            let is_first = plan.slots.is_empty();
            let first_page = from - from % pages::PAGE_BYTES as u32;
            // Reserve whole pages, because `st_blocks` counts whole pages.
            let end_page = until.next_multiple_of(pages::PAGE_BYTES as u32);
            let fits = self.try_preallocate(plan, index, |slot, references| {
                if zero {
                    slot.splice(from, until, Some(Content::Reserved), references);
                }
                slot.reserve(first_page, end_page, references);
            });
            if fits {
                continue;
            }

            let base = index * limits::SLOT_BYTES;
            if !is_first {
                return Ok(base);
            }
            if zero {
                return Err(Status::Busy);
            }
            let reached = self.reserve_some_holes(plan, index, from, until).ok_or(Status::Busy)?;
            return Ok(base + u64::from(reached));
        }
        Ok(end)
    }

    /// Each hole takes an extent, so a range may not fit although its slot is not yet sealed, and
    /// other writers could defeat its compaction. This reserves no more holes than a write has
    /// patches, and returns the offset reached within the slot.
    fn reserve_some_holes(
        &self,
        plan: &mut Plan,
        index: u64,
        from: u32,
        until: u32,
    ) -> Option<u32> {
        let starts = plan.slots[&index].extents().iter().map(|extent| extent.start);
        let within = starts.filter(|start| from < *start && *start < until);
        let reached = within.take(limits::WRITE_PATCHES_MAX).last()?;

        let first_page = from - from % pages::PAGE_BYTES as u32;
        self.try_preallocate(plan, index, |slot, references| {
            slot.reserve(first_page, reached, references)
        })
        .then_some(reached)
    }

    /// Plans a preallocation in one slot. Returns false if it would leave too many extents.
    fn try_preallocate(
        &self,
        plan: &mut Plan,
        index: u64,
        change: impl FnOnce(&mut Slot, &mut References),
    ) -> bool {
        let mut slot = self.plan_slot(plan, index).clone();
        let mut references = References::new();
        change(&mut slot, &mut references);
        if !self.allows_extents(plan, index, slot.extents().len()) {
            return false;
        }

        plan.slots.insert(index, slot);
        for (hash, change) in references {
            *plan.references.entry(hash).or_default() += change;
        }
        self.plan_preallocated(plan, index);
        true
    }
}
