//! Decides whether there is space for a change to a file's data. Only *permanent* growth is
//! refused: new blocks, and overwrites of shared or compressed data.
//!
//! Chunks are immutable, so other overwrites take space too, as does filling preallocated space in
//! small pieces. That growth is *temporary*, because rewriting the slot undoes it. It may use the
//! overwrite headroom. Once half of that is in use, the client gets `Full` and rewrites the slot
//! together with its change, which takes no space; see `src/client/calls/rewrites/`.
//!
//! [`Namespace::admit`] accepts a change that fits into the free space, adds no data, or is a
//! rewrite or split that frees as much as it adds. Any other gets an [`Allowance`], by its
//! [`Purpose`] and [`Growth`]; the test below has the whole table. New records must also fit the
//! metadata limit. Buffered writes have reserved their space, and go to `admit_by_kind`. Old logs
//! replay through these rules, so changing a result needs a new protocol level.

use std::collections::BTreeMap;

use dfs_proto::cluster::capacity::overwrite_headroom;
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

/// Rewrites may exceed the capacity by half the repair reserve plus 1/32. The latter is half of
/// what nodes keep for granted uploads.
const OVERCOMMIT_SHARE: u64 = 32;

/// Whether the space that a change takes will return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Growth {
    /// Rewriting the slot undoes it.
    Temporary,
    /// Temporary, and within space that `fallocate` has promised.
    FillsPreallocated,
    /// Holes within pages count as allocated, but filling them takes space for good.
    FillsHoles,
    Permanent,
    /// The search for a chunk's references took too long. A client that splits it will find out.
    Unknown,
}

/// What a change needs space for. The first that applies.
#[derive(Clone, Copy)]
enum Adds {
    Chunks,
    Preallocation,
    /// Extents and inline data.
    Metadata,
}

/// How much space a change may take. Each includes the previous ones, unless a restore is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Allowance {
    /// What new files may use. `admit` has already accepted any change that fits there.
    Free,
    /// Half of the overwrite headroom. The rest is for clients that have no other way.
    HalfHeadroom,
    Headroom,
    /// More than the capacity, because a chunk that is split in several steps is freed by the last.
    Overdraft,
    /// Unlimited here, because metadata and inline data have limits of their own.
    MetadataOnly,
    /// Unlimited, because the space was promised by `fallocate` or by a session's reservation.
    Promised,
}

impl Allowance {
    /// No two arms overlap, so their order does not matter.
    fn of(purpose: Purpose, growth: Growth, adds: Adds) -> Self {
        use Growth::{FillsHoles, FillsPreallocated, Permanent, Temporary, Unknown};
        use Purpose::{Compaction, FirstAttempt, Other, Rewrite, Split, Write};
        match (purpose, growth) {
            (_, Permanent | Unknown) | (Rewrite, FillsHoles) => Self::Free,
            (FirstAttempt, Temporary | FillsPreallocated | FillsHoles) => Self::HalfHeadroom,
            (Rewrite, Temporary | FillsPreallocated) => Self::Overdraft,
            (Split, Temporary | FillsPreallocated | FillsHoles) => Self::Overdraft,
            (Write | Compaction | Other, FillsPreallocated) => Self::Promised,
            (Write, FillsHoles) => Self::Headroom,
            (Write, Temporary) => match adds {
                Adds::Chunks => Self::Headroom,
                Adds::Preallocation | Adds::Metadata => Self::MetadataOnly,
            },
            (Compaction | Other, Temporary | FillsHoles) => match adds {
                Adds::Chunks | Adds::Preallocation => Self::Headroom,
                Adds::Metadata => Self::MetadataOnly,
            },
        }
    }
}

/// The error for a change that exceeds its allowance. `Full` tells the client to try another way.
fn refusal(purpose: Purpose, growth: Growth) -> Status {
    match purpose {
        Purpose::FirstAttempt if growth != Growth::Permanent => Status::Full,
        Purpose::Rewrite | Purpose::Split => Status::Full,
        _ => Status::NoSpace,
    }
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
        if plan.is_acknowledged || plan.waiting_reservation > 0 {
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
        let kind = match self.classify(plan, change, cost) {
            Growth::Temporary if self.fills_holes(plan) => Growth::FillsHoles,
            kind => kind,
        };
        let adds = match cost.claimed_bytes {
            0 if change.adds_reservation => Adds::Preallocation,
            0 => Adds::Metadata,
            _ => Adds::Chunks,
        };
        let fits = growth <= self.allowed_bytes(Allowance::of(plan.purpose, kind, adds));
        if records_fit && fits { Ok(growth) } else { Err(refusal(plan.purpose, kind)) }
    }

    fn allowed_bytes(&self, allowance: Allowance) -> u64 {
        match allowance {
            Allowance::Free => self.spare_for_new(),
            Allowance::HalfHeadroom => {
                self.spare().saturating_sub(overwrite_headroom(self.capacity()) / 2)
            }
            Allowance::Headroom => self.spare(),
            Allowance::Overdraft => self.spare_with_overdraft(self.capacity() / OVERCOMMIT_SHARE),
            Allowance::MetadataOnly | Allowance::Promised => u64::MAX,
        }
    }

    fn classify(&self, plan: &Plan, change: ChargeChange, cost: Cost) -> Growth {
        // A mapping writes whole pages, and those at the ends may have older data.
        if change.unreserved > 0 && cost.claimed_bytes < change.unreserved + 2 * PAGE_BYTES {
            return Growth::FillsPreallocated;
        }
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

    /// The rule for buffered writes and for the compactions that they wait for.
    fn admit_by_kind(&self, plan: &Plan, change: ChargeChange, cost: Cost) -> Result<u64, Status> {
        if cost.record_growth > 0 && !plan.reserved_by_session && plan.waiting_reservation == 0 {
            self.check_change_limit()?;
        }
        let growth = cost.growth;
        if cost.is_preallocated {
            return Ok(growth.max(cost.record_growth.max(0) as u64));
        }
        let available = if plan.reserved_by_session {
            self.allowed_bytes(Allowance::Promised)
        } else if plan.waiting_reservation > 0 {
            // The saving returns once the holders have compressed the new chunk.
            cost.freed_saving + self.spare_with_overdraft(plan.waiting_reservation)
        } else if plan.adds_blocks() {
            self.allowed_bytes(Allowance::Free)
        } else if self.changes_compressed_data(plan) {
            self.allowed_bytes(Allowance::HalfHeadroom)
        } else if cost.claimed_bytes == 0 && !change.adds_reservation {
            self.allowed_bytes(Allowance::MetadataOnly)
        } else {
            self.allowed_bytes(Allowance::Headroom)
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

#[cfg(test)]
mod tests {
    use super::Allowance::{Free, HalfHeadroom, Headroom, MetadataOnly, Overdraft, Promised};
    use super::Purpose::{Compaction, FirstAttempt, Other, Rewrite, Split, Write};
    use super::*;

    /// The columns of both tables.
    const GROWTHS: [Growth; 5] = [
        Growth::Temporary,
        Growth::FillsPreallocated,
        Growth::FillsHoles,
        Growth::Permanent,
        Growth::Unknown,
    ];

    #[test]
    fn allowance_by_purpose_and_growth() {
        use Adds::{Chunks, Metadata, Preallocation};
        let anything = &[Chunks, Preallocation, Metadata][..];
        let table = [
            (FirstAttempt, anything, [HalfHeadroom, HalfHeadroom, HalfHeadroom, Free, Free]),
            (Rewrite, anything, [Overdraft, Overdraft, Free, Free, Free]),
            (Split, anything, [Overdraft, Overdraft, Overdraft, Free, Free]),
            (Write, &[Chunks], [Headroom, Promised, Headroom, Free, Free]),
            (Write, &[Preallocation, Metadata], [MetadataOnly, Promised, Headroom, Free, Free]),
            (Compaction, &[Chunks, Preallocation], [Headroom, Promised, Headroom, Free, Free]),
            (Compaction, &[Metadata], [MetadataOnly, Promised, MetadataOnly, Free, Free]),
            (Other, &[Chunks, Preallocation], [Headroom, Promised, Headroom, Free, Free]),
            (Other, &[Metadata], [MetadataOnly, Promised, MetadataOnly, Free, Free]),
        ];
        for (row, (purpose, additions, expected)) in table.into_iter().enumerate() {
            for adds in additions {
                let allowances = GROWTHS.map(|growth| Allowance::of(purpose, growth, *adds));
                assert_eq!(allowances, expected, "row {row}");
            }
        }
    }

    #[test]
    fn refusal_by_purpose_and_growth() {
        use Status::{Full, NoSpace};
        let table = [
            (FirstAttempt, [Full, Full, Full, NoSpace, Full]),
            (Rewrite, [Full; 5]),
            (Split, [Full; 5]),
            (Write, [NoSpace; 5]),
            (Compaction, [NoSpace; 5]),
            (Other, [NoSpace; 5]),
        ];
        for (row, (purpose, expected)) in table.into_iter().enumerate() {
            assert_eq!(GROWTHS.map(|growth| refusal(purpose, growth)), expected, "row {row}");
        }
    }
}
