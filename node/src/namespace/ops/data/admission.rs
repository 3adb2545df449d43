//! Decides whether there is space for a change to a file's data. Only *permanent* growth is
//! refused: new blocks, and overwrites of shared or compressed data.
//!
//! Chunks are immutable, so other overwrites take space too, as does filling preallocated space in
//! small pieces. That growth is *temporary*, because rewriting the slot undoes it. It may use the
//! overwrite headroom. Once half of that is in use, the client gets `Full` and rewrites the slot
//! together with its change, which takes no space.

use std::collections::BTreeMap;

use dfs_proto::cluster::capacity::overwrite_headroom;
use dfs_proto::internal::REWRITES_SINCE;
use dfs_proto::limits;
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::status::Status;
use dfs_proto::types::ChunkHash;

use super::plan::{Plan, Purpose};
use crate::namespace::ops::chunks::{ChargeChange, Cost};
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Content, Slot};

/// Small writes to several slots share a chunk. The search for its other references ends after this
/// many slots and extents.
pub(super) const SEARCH_VISITS_MAX: usize = 16 * limits::COMMAND_VISITS_MAX;

/// Rewrites may exceed the capacity by 1/32, which is half of what nodes keep for granted uploads.
const OVERCOMMIT_SHARE: u64 = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Growth {
    Temporary,
    Permanent,
    /// The search for a chunk's references took too long. A client that splits it will find out.
    Unknown,
}

/// How some slots use a chunk.
#[derive(Clone, Copy, Default)]
struct ChunkUse {
    references: u64,
    bytes: u64,
}

type ChunkUses = BTreeMap<ChunkHash, ChunkUse>;

fn add_uses(uses: &mut ChunkUses, slot: &Slot, is_wanted: impl Fn(&ChunkUses, &ChunkHash) -> bool) {
    for extent in slot.extents() {
        if let Content::Chunk { hash, .. } = extent.content
            && is_wanted(uses, &hash)
        {
            let chunk = uses.entry(hash).or_default();
            chunk.references += 1;
            chunk.bytes += u64::from(extent.length);
        }
    }
}

impl Namespace {
    /// Returns the space that the plan consumes. Errors: `NoSpace`, or `Full` if the client should
    /// try the other of write and rewrite.
    pub(super) fn admit(
        &self,
        plan: &Plan,
        change: ChargeChange,
        cost: Cost,
    ) -> Result<u64, Status> {
        if self.level() < REWRITES_SINCE || plan.is_acknowledged || plan.waiting_reservation > 0 {
            return self.admit_by_kind(plan, change, cost);
        }
        let growth = cost.growth;
        // Punching a hole adds a record, but its purpose is to free space.
        let adds_data = change.adds_bytes || cost.claimed_bytes > 0;
        let is_rewrite = matches!(plan.purpose, Purpose::Rewrite | Purpose::Split);
        let is_neutral = is_rewrite && cost.data_growth <= 0;
        let records_fit = cost.record_growth <= 0 || self.check_change_limit().is_ok();
        if records_fit && (!adds_data || is_neutral || growth <= self.spare_for_new()) {
            return Ok(growth);
        }
        // A mapping writes whole pages, and those at the ends may have older data.
        let is_fill =
            change.unreserved > 0 && cost.claimed_bytes < change.unreserved + 2 * PAGE_BYTES;
        let kind = if is_fill { Growth::Temporary } else { self.classify(plan, change, cost) };
        // Holes within pages count as allocated, but filling them takes space for good.
        let fills_holes = !is_fill && self.fills_holes(plan);
        let available = match plan.purpose {
            Purpose::FirstAttempt => {
                self.spare().saturating_sub(overwrite_headroom(self.capacity()) / 2)
            }
            Purpose::Rewrite if fills_holes => 0,
            Purpose::Write if fills_holes => self.spare(),
            // A chunk that is split in several steps is freed by the last.
            _ if is_rewrite => self.spare_with_overdraft(self.capacity() / OVERCOMMIT_SHARE),
            // The client has no other way. Inline data has its own limit, and so do the extents
            // that fill a slot.
            Purpose::Write if cost.claimed_bytes == 0 => u64::MAX,
            _ if is_fill => u64::MAX,
            _ if cost.claimed_bytes == 0 && !change.adds_reservation => u64::MAX,
            _ => self.spare(),
        };
        match plan.purpose {
            _ if kind == Growth::Temporary && records_fit && growth <= available => Ok(growth),
            Purpose::FirstAttempt if kind != Growth::Permanent => Err(Status::Full),
            _ if is_rewrite => Err(Status::Full),
            _ => Err(Status::NoSpace),
        }
    }

    fn classify(&self, plan: &Plan, change: ChargeChange, cost: Cost) -> Growth {
        let extends_file = self.file(plan.ino).is_ok_and(|old| old.size < plan.file.size);
        // fallocate uploads nothing, but ends the saving of compressed chunks.
        let loses_saving = plan.purpose == Purpose::Other && cost.claimed_bytes > 0;
        if extends_file && change.unreserved == 0 || loses_saving {
            return Growth::Permanent;
        }
        if plan.purpose != Purpose::Other && self.would_rewrite_free_enough(plan) {
            return Growth::Temporary;
        }
        if plan.adds_blocks() {
            return Growth::Permanent;
        }
        let mut uses = self.overwritten_chunks(plan);
        // Data that preallocated slots repeat has space of its own.
        if change.unreserved > 0 {
            let is_repeated = |hash: &ChunkHash| {
                let used = self.store.preallocated().used(hash);
                self.store.chunk(hash).is_some_and(|chunk| used > chunk.length.into())
            };
            uses.retain(|hash, _| !is_repeated(hash));
        }
        // The holders compress the result of a compaction again.
        if plan.purpose != Purpose::Compaction && uses.keys().any(|hash| self.saving_of(hash) > 0) {
            return Growth::Permanent;
        }
        self.search_references(plan, uses)
    }

    fn fills_holes(&self, plan: &Plan) -> bool {
        let bytes = |slot: &Slot| slot.extents().iter().map(|it| u64::from(it.length)).sum::<u64>();
        let old = plan.slots.keys().filter_map(|index| self.store.slot(plan.ino, *index));
        plan.slots.values().map(bytes).sum::<u64>() > old.map(|slot| bytes(&slot)).sum()
    }

    /// Whether the planned slots have no more data than rewriting the old ones would free.
    fn would_rewrite_free_enough(&self, plan: &Plan) -> bool {
        let mut freed = plan.old_inline + plan.old_reserved.bytes;
        for old in plan.slots.keys().filter_map(|index| self.store.slot(plan.ino, *index)) {
            let plain = self.exclusive_chunks(&old).filter(|chunk| chunk.saving() == 0);
            freed += plain.map(|chunk| u64::from(chunk.length)).sum::<u64>();
        }
        let extents = plan.slots.values().flat_map(Slot::extents);
        extents.map(|extent| u64::from(extent.length)).sum::<u64>() <= freed
    }

    /// Growth is temporary if only the plan's file uses these chunks, and none of their bytes
    /// twice. `uses` has the references of the planned slots. The nearest other slots are searched
    /// for the rest, except for a rewrite, whose client must split such chunks first.
    fn search_references(&self, plan: &Plan, mut uses: ChunkUses) -> Growth {
        let first = plan.slots.keys().next().copied().unwrap_or(0);
        let distances = 1..=plan.file.size / limits::SLOT_BYTES;
        let nearest =
            distances.flat_map(|distance| [first.checked_sub(distance), Some(first + distance)]);
        let mut others = nearest.flatten().filter(|index| !plan.slots.contains_key(index));
        let mut visits = 0;
        while visits <= SEARCH_VISITS_MAX {
            let mut is_shared = false;
            uses.retain(|hash, found| {
                let Some(chunk) = self.store.chunk(hash) else { return false };
                let missing = chunk.references.saturating_sub(found.references);
                is_shared |= found.bytes + missing > chunk.length.into();
                missing > 0
            });
            if is_shared || uses.is_empty() {
                return if is_shared { Growth::Permanent } else { Growth::Temporary };
            }
            let Some(index) = others.next().filter(|_| plan.purpose != Purpose::Rewrite) else {
                return Growth::Permanent;
            };
            visits += uses.len();
            if let Some(slot) = self.store.slot(plan.ino, index) {
                add_uses(&mut uses, &slot, ChunkUses::contains_key);
                visits += slot.extents().len();
            }
        }
        Growth::Unknown
    }

    /// The chunks of which the plan's slots use fewer bytes than before, and their use before.
    fn overwritten_chunks(&self, plan: &Plan) -> ChunkUses {
        let mut before = ChunkUses::new();
        let mut after = ChunkUses::new();
        for (index, slot) in &plan.slots {
            add_uses(&mut after, slot, |_, _| true);
            if let Some(old) = self.store.slot(plan.ino, *index) {
                add_uses(&mut before, &old, |_, _| true);
            }
        }
        before.retain(|hash, old| after.get(hash).is_none_or(|new| new.bytes < old.bytes));
        before
    }

    /// The rule for buffered writes and for the compactions that they wait for. Below
    /// [`REWRITES_SINCE`], it applies to all changes.
    fn admit_by_kind(&self, plan: &Plan, change: ChargeChange, cost: Cost) -> Result<u64, Status> {
        if cost.record_growth > 0 && !plan.reserved_by_session && plan.waiting_reservation == 0 {
            self.check_change_limit()?;
        }
        let growth = cost.growth;
        if cost.is_preallocated {
            let padded = if self.level() >= REWRITES_SINCE { growth } else { 0 };
            return Ok(padded.max(cost.record_growth.max(0) as u64));
        }
        let available = if plan.reserved_by_session {
            u64::MAX
        } else if plan.waiting_reservation > 0 {
            // The saving returns once the holders have compressed the new chunk.
            cost.freed_saving + self.spare_with_overdraft(plan.waiting_reservation)
        } else if plan.adds_blocks() {
            self.spare_for_new()
        } else if self.changes_compressed_data(plan) {
            self.spare().saturating_sub(overwrite_headroom(self.capacity()) / 2)
        } else if cost.claimed_bytes == 0 && !change.adds_reservation {
            u64::MAX
        } else {
            self.spare()
        };
        let fits = growth <= available || Some(growth) <= self.spare_for_restore();
        if (change.adds_bytes || cost.claimed_bytes > 0) && !fits {
            return Err(Status::NoSpace);
        }
        Ok(growth)
    }

    /// Whether the plan's slots have or had a chunk that is charged less than its length.
    fn changes_compressed_data(&self, plan: &Plan) -> bool {
        let kept = plan.slots.values().flat_map(Slot::chunks);
        let mut chunks = plan.references.keys().copied().chain(kept);
        self.compression_saving() > 0 && chunks.any(|hash| self.saving_of(&hash) > 0)
    }
}
