//! Stages a change to a file's data. A [`Plan`] holds modified copies of the slots (1 MiB file
//! ranges) that a command touches, so that the change can be validated before any of it is stored.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, InodeId};
use dfs_proto::wire::namespace::{Patch, Source, WriteAt};

use crate::namespace::ops::chunks::{ChargeChange, Claims};
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Content, File, References, Reservations, Slot};

/// Maximum number of slots that one command may touch.
const SLOTS_TOUCHED_MAX: usize = 2 * limits::WRITE_PATCHES_MAX;

/// The kind of change, which determines how much space it may take in a full cluster.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::namespace) enum Purpose {
    /// A write whose client cannot rewrite the slots, or has tried that in vain.
    Write,
    /// A write whose client can rewrite the slots instead.
    FirstAttempt,
    /// A write that frees the chunks that it overwrites.
    Rewrite,
    /// A write that moves the data of one chunk into smaller ones.
    Split,
    Compaction,
    #[default]
    Other,
}

/// The planned state of a file.
#[derive(Default)]
pub(super) struct Plan {
    pub ino: InodeId,
    pub purpose: Purpose,
    pub file: File,
    pub slots: BTreeMap<u64, Slot>,
    pub references: References,
    /// Totals of the stored slots that the plan replaces.
    pub old_blocks: u64,
    pub old_inline: u64,
    pub old_memory: u64,
    pub old_reserved: Reservations,
    /// Whether the plan refers to chunks of another file.
    pub shares_chunks: bool,
    /// Whether the session's writeback reservation covers the plan.
    pub reserved_by_session: bool,
    /// For a compaction, the space reserved for buffered writes that may be waiting for it.
    pub waiting_reservation: u64,
    /// Whether the data comes from the client's journal of operations that it performed locally.
    /// The application has already seen the operation succeed, so the inline data limit does not
    /// apply and one live replica per chunk is enough.
    pub is_journaled: bool,
    /// Whether the write was already acknowledged to the application, so that a quota must not
    /// reject it.
    pub is_acknowledged: bool,
}

impl Plan {
    pub(super) fn new(ino: InodeId, file: &File) -> Plan {
        let file = File { layout: file.layout + 1, ..file.clone() };
        Plan { ino, file, ..Plan::default() }
    }

    /// Changes a slot that is already in the plan.
    pub(super) fn change_slot<R>(
        &mut self,
        index: u64,
        change: impl FnOnce(&mut Slot, &mut References) -> R,
    ) -> R {
        change(self.slots.get_mut(&index).expect("the slot was planned"), &mut self.references)
    }

    /// Whether the file needs more blocks than before.
    pub(super) fn adds_blocks(&self) -> bool {
        self.slots.values().map(Slot::blocks).sum::<u64>() > self.old_blocks
    }

    /// Returns the change in charged capacity for preallocated space and slot records, including
    /// inline data. `charge` scales preallocated bytes by the file's replication factor.
    pub(super) fn charge_change(&self, charge: impl Fn(u64) -> u64) -> ChargeChange {
        let mut reserved = Reservations::default();
        let mut inline = 0;
        let mut memory = 0;
        for slot in self.slots.values().filter(|slot| !slot.extents().is_empty()) {
            reserved.bytes += slot.reserved().bytes;
            reserved.charge += slot.reserved().charge;
            inline += slot.inline_bytes();
            memory += slot.memory_bytes();
        }
        let adds_reservation = reserved.bytes > self.old_reserved.bytes;
        ChargeChange {
            added: charge(reserved.charge) + memory,
            freed: charge(self.old_reserved.charge) + self.old_memory,
            record_growth: memory as i64 - self.old_memory as i64,
            data_growth: (inline + reserved.bytes) as i64
                - (self.old_inline + self.old_reserved.bytes) as i64,
            unreserved: self.old_reserved.bytes.saturating_sub(reserved.bytes),
            adds_bytes: inline > self.old_inline || adds_reservation || self.shares_chunks,
            adds_reservation,
        }
    }

    /// The chunks among `references` that preallocated slots refer to.
    fn preallocated_chunks(&self) -> BTreeSet<ChunkHash> {
        let slots = self.slots.values().filter(|slot| slot.is_preallocated);
        slots.flat_map(Slot::chunks).filter(|hash| self.references.contains_key(hash)).collect()
    }
}

/// Splits `offset..end` by slots. Returns the index of each slot, and the start and end within it.
pub(super) fn by_slot(offset: u64, end: u64) -> impl Iterator<Item = (u64, u32, u32)> {
    let end_slot = if end > offset { end.div_ceil(limits::SLOT_BYTES) } else { 0 };
    (offset / limits::SLOT_BYTES..end_slot).map(move |index| {
        let base = index * limits::SLOT_BYTES;
        (index, (offset.max(base) - base) as u32, (end - base).min(limits::SLOT_BYTES) as u32)
    })
}

impl Namespace {
    /// Adds a slot to the plan. A slot that was truncated away but is not freed yet starts empty.
    pub(super) fn plan_slot<'a>(&self, plan: &'a mut Plan, index: u64) -> &'a mut Slot {
        plan.slots.entry(index).or_insert_with(|| {
            let Some(stored) = self.store.slot(plan.ino, index) else {
                return Slot::new(plan.file.layout);
            };
            plan.old_blocks += stored.blocks();
            plan.old_inline += stored.inline_bytes();
            plan.old_memory += stored.memory_bytes();
            plan.old_reserved.bytes += stored.reserved().bytes;
            plan.old_reserved.charge += stored.reserved().charge;
            if plan.file.is_slot_truncated(index, stored.created_layout) {
                stored.unreference(&mut plan.references);
                return Slot::new(plan.file.layout);
            }
            let mut slot = stored.into_owned();
            slot.version = plan.file.layout;
            // A slot that a release before 0.2.0 has preallocated lacks the flag.
            slot.is_preallocated |= slot.reserved().extents > 0;
            slot
        })
    }

    /// Marks a planned slot as preallocated, so that its chunks are charged in full.
    pub(super) fn plan_preallocated(&self, plan: &mut Plan, index: u64) {
        plan.change_slot(index, |slot, references| {
            slot.is_preallocated = true;
            slot.chunks().for_each(|hash| _ = references.entry(hash).or_default());
        });
    }

    /// Adds a write to the plan. Returns the offset at which it starts: for an append, the previous
    /// size of the file.
    pub(super) fn plan_patch(
        &self,
        plan: &mut Plan,
        patch: &Patch,
        claims: &Claims,
    ) -> Result<u64, Status> {
        let offset = if let WriteAt::Offset(offset) = patch.at { offset } else { plan.file.size };
        let end = offset
            .checked_add(patch.length)
            .filter(|&end| end <= limits::FILE_BYTES_MAX)
            .ok_or(Status::FileTooLarge)?;
        if patch.length == 0 {
            return Ok(offset);
        }
        self.check_source(patch, claims)?;
        let is_hole = match &patch.source {
            Source::Inline(bytes) => bytes.iter().all(|&byte| byte == 0),
            source => *source == Source::Hole,
        };
        for (index, start, end) in by_slot(offset, end) {
            if is_hole
                && !plan.slots.contains_key(&index)
                && self.store.slot(plan.ino, index).is_none()
            {
                continue;
            }
            let skip = (index * limits::SLOT_BYTES + u64::from(start) - offset) as u32;
            let content =
                if is_hole { None } else { Content::of_source(&patch.source, skip, end - start) };
            self.plan_slot(plan, index);
            plan.change_slot(index, |slot, references| match content {
                // Zeros written into preallocated space leave it preallocated, so that a later
                // write there cannot run out of space.
                None if slot.is_preallocated => slot.zero_keeping_space(start, end, references),
                None => slot.zero(start, end, references),
                content => slot.splice(start, end, content, references),
            });
            // A split has at most one slot per patch.
            if plan.slots.len() > SLOTS_TOUCHED_MAX && plan.purpose != Purpose::Split {
                return Err(Status::InvalidArgument);
            }
        }
        plan.file.size = plan.file.size.max(end);
        Ok(offset)
    }

    fn check_source(&self, patch: &Patch, claims: &Claims) -> Result<(), Status> {
        let is_valid = match &patch.source {
            Source::Hole => patch.length <= SLOTS_TOUCHED_MAX as u64 * limits::SLOT_BYTES,
            Source::Inline(bytes) => {
                bytes.len() as u64 == patch.length && bytes.len() <= limits::INLINE_WRITE_BYTES_MAX
            }
            Source::Chunk { hash, offset } => {
                u64::from(*offset).saturating_add(patch.length)
                    <= u64::from(self.chunk_length(hash, claims)?)
            }
        };
        if is_valid { Ok(()) } else { Err(Status::InvalidArgument) }
    }

    /// Validates the plan and returns the space that it consumes. `claims` describes the chunks
    /// that the client uploaded for this change.
    pub(super) fn check_plan(&self, plan: &Plan, claims: &Claims) -> Result<u64, Status> {
        if plan.slots.values().any(|slot| slot.extents().len() > limits::SLOT_EXTENTS_MAX) {
            return Err(Status::Busy);
        }
        let inline: u64 = plan.slots.values().map(Slot::inline_bytes).sum();
        let usage = self.usage();
        if inline > plan.old_inline
            && !plan.is_journaled
            && usage.inline_bytes + (inline - plan.old_inline) > self.header.limits.inline_bytes_max
        {
            return Err(Status::NoSpace);
        }
        if !plan.is_acknowledged {
            let blocks = plan.slots.values().map(Slot::blocks).sum::<u64>();
            let file =
                File { blocks: plan.file.blocks - plan.old_blocks + blocks, ..plan.file.clone() };
            let before = self.file(plan.ino)?.visible_blocks();
            self.check_growth(plan.ino, file.visible_blocks().saturating_sub(before))?;
            // While a truncation is pending, the block count that quotas use is capped at the file
            // size. Preallocation past the end would escape the quota, so have the client retry.
            if !file.truncations.is_empty()
                && plan.charge_change(|bytes| bytes).adds_reservation
                && self.reported_quota(plan.ino).is_some()
            {
                return Err(Status::FreeingSpace);
            }
        }
        let replicas = self.replicas_of(plan.ino);
        let claimed = self.check_claims(claims, &plan.references, replicas, plan.is_journaled);
        // A client that finds the nodes full commits without receipts. Checking those last tells it
        // whether the change fits, so `MissingReceipts` is its grant for `Request::PutGranted`.
        if claimed != Err(Status::MissingReceipts) {
            claimed?;
        }
        let mut change = plan.charge_change(|bytes| replicas.charge(bytes, self.map()));
        self.add_repeated(plan, claims, &mut change);
        let cost =
            self.cost(claims, &plan.references, &plan.preallocated_chunks(), replicas, change);
        let growth = self.admit(plan, change, cost)?;
        claimed.map(|()| growth)
    }

    /// Stores the slots and references of a plan. The caller stores the inode.
    pub(super) fn store_plan(&mut self, plan: Plan, claims: &Claims) -> File {
        let preallocated = plan.preallocated_chunks();
        let mut file = plan.file;
        file.blocks -= plan.old_blocks;
        let replicas = self.replicas_of(plan.ino);
        for (index, mut slot) in plan.slots {
            let has_reserved = slot.reserved().extents > 0;
            slot.replicas = if has_reserved { replicas } else { Replicas::default() };
            file.blocks += slot.blocks();
            self.store.put_slot(
                plan.ino,
                index,
                Some(slot).filter(|slot| !slot.extents().is_empty()),
            );
        }
        self.apply_references(plan.references, claims, replicas);
        preallocated.into_iter().for_each(|hash| self.charge_in_full(hash));
        file
    }
}
