//! Operations on file data: write, writeback commit, compaction and setattr. The submodules
//! implement fallocate, `copy_file_range`, seek and truncate.
//!
//! Each change is first planned on copies of the slots (1 MiB file ranges) that it touches, and is
//! stored only if the whole plan passes validation.

mod admission;
mod allocate;
mod conditional;
mod copy;
mod plan;
mod sealed_slots;
mod seek;
mod truncate;

pub(in crate::namespace) use copy::CopyRange;
pub(in crate::namespace) use plan::Purpose;

use dfs_proto::cluster::capacity::writeback_charge;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, SessionId, Timestamp};
use dfs_proto::wire::namespace::{
    ChunkClaim, CompactedFile, OpReply, Patch, SetAttributes, Source, WriteAt, WritebackCommit,
};

use super::chunks::collect_claims;
use crate::namespace::SUSPENDED;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{ChunkRecord, Slot, check_set_attributes};
use plan::Plan;

/// The slot that a compaction rewrites, and the version that it must still have.
#[derive(Clone, Copy)]
pub(in crate::namespace) struct SlotVersion {
    pub ino: InodeId,
    pub index: u64,
    pub version: u64,
}

/// Parameters of a write other than its data.
#[derive(Clone, Copy)]
pub(in crate::namespace) struct WriteContext<'a> {
    pub purpose: Purpose,
    pub kill_privileges: bool,
    /// The commit if this is writeback, or `None` for a synchronous write.
    pub writeback: Option<&'a WritebackCommit>,
    /// Whether the data comes from the client's journal of operations that it performed locally.
    /// The application has already seen such an operation succeed.
    pub is_journaled: bool,
    /// The time of the log entry.
    pub now: Timestamp,
}

impl Namespace {
    /// Commits buffered writes. Each file succeeds or fails independently.
    pub(in crate::namespace) fn commit(
        &mut self,
        session: SessionId,
        commits: &[WritebackCommit],
        now: Timestamp,
    ) -> OpReply {
        let last_step =
            self.store.session(session).map_or(0, |session_record| session_record.last_step);
        let mut outcomes = Vec::new();
        let mut attributes = Vec::new();
        for commit in commits {
            let WritebackCommit { ino, after_step, patches, chunks, kill_privileges, .. } = commit;
            let kill_privileges = *kill_privileges;
            let writeback = Some(commit);
            let context = WriteContext {
                purpose: Purpose::Write,
                kill_privileges,
                writeback,
                is_journaled: false,
                now,
            };
            // The commit depends on the client's journal up to entry `after_step`. Check that
            // before looking up the file: an unapplied entry may be the one that creates it, and
            // `Stale` would make the client treat the file as deleted.
            let committed = if *after_step > last_step {
                Err(Status::TooEarly)
            } else if self.store.is_revoked(session, *ino) {
                Err(SUSPENDED)
            } else {
                let begun = self.begin_part();
                begun.and_then(|()| self.write(session, *ino, patches, chunks, context))
            };
            outcomes.push(committed.map(|(_, committed)| attributes.push(committed)));
        }
        OpReply::Committed { outcomes, attributes }
    }

    /// Returns the offset of the first patch, and the attributes after the write.
    pub(in crate::namespace) fn write(
        &mut self,
        session: SessionId,
        ino: InodeId,
        patches: &[Patch],
        claims: &[ChunkClaim],
        context: WriteContext,
    ) -> Result<(u64, Attributes), Status> {
        let mut plan = Plan::new(ino, &self.file(ino)?);
        plan.purpose = context.purpose;
        let is_rewrite = matches!(plan.purpose, Purpose::Rewrite | Purpose::Split);
        let patches_max =
            if is_rewrite { limits::SLOT_EXTENTS_MAX } else { limits::WRITE_PATCHES_MAX };
        if patches.is_empty() || patches.len() > patches_max {
            return Err(Status::InvalidArgument);
        }
        if context.writeback.is_some() && self.store.writer(ino) != Some(session) {
            return Err(Status::RightLost);
        }

        let claims = collect_claims(claims, session)?;
        let old_size = plan.file.size;
        let mut first = None;
        for patch in patches {
            let offset = self.plan_patch(&mut plan, patch, &claims)?;
            first.get_or_insert(offset);
        }
        // A rewrite takes the place of a compaction, and a journal entry cannot wait for one.
        if !is_rewrite && !context.is_journaled {
            self.check_seals(&plan, patches, old_size)?;
        }

        // Writeback uses the space that the client reserved when it buffered the write. If the
        // reservation is too small, the commit is checked like any other write. A commit that
        // writes only holes counts as one byte, so that an empty reservation does not cover it.
        let written = patches.iter().filter(|patch| patch.source != Source::Hole);
        let bytes = written.fold(0_u64, |sum, patch| sum.saturating_add(patch.length));
        plan.reserved_by_session =
            context.writeback.is_some() && bytes.max(1) <= self.reserved(session);
        plan.is_acknowledged = context.writeback.is_some();
        // Journaled data is exempt from the inline data limit, but only if the session's
        // reservation covers it. The excess is bounded, because no reservation grows once the
        // metadata limit is reached.
        plan.is_journaled = context.is_journaled && plan.reserved_by_session;
        let added = self.check_plan(&plan, &claims)?;
        // Two kinds of write may add extents even at the metadata limit: writes into preallocated
        // space, and overwrites whose new data is in chunks. Applications do not expect these
        // writes to fail, especially through mmap.
        let charge_change = plan.charge_change(|bytes| bytes);
        let keeps_zeroed_space = charge_change.adds_reservation;
        let is_new = plan.adds_blocks() || charge_change.adds_bytes && !keeps_zeroed_space;
        if is_new && charge_change.unreserved == 0 && !plan.reserved_by_session {
            self.check_namespace_limit()?;
        }
        let changes_data = plan.purpose != Purpose::Split;
        plan.file.data_version += 1;
        let file = self.store_plan(plan, &claims);
        let written_at = context.writeback.and_then(|commit| commit.written_at);
        let written_at = written_at.map(|at| self.clamp_client_time(at));
        self.store.update_inode(ino, |inode| {
            inode.version += 1;
            match context.writeback {
                // The application set the timestamps explicitly after its last write, so keep those
                // timestamps.
                Some(WritebackCommit { written_at: None, .. }) => {}
                _ if !changes_data => {}
                _ => inode.set_write_times(written_at, context.now),
            }
            if context.kill_privileges {
                inode.kill_privileges();
            }
            inode.set_file(file);
        });
        // Deduct no more than the client had to reserve for this write, even if the per-chunk
        // overhead made the write use more space. The rest of the reservation is for the client's
        // other dirty data.
        let bytes =
            if keeps_zeroed_space { patches.iter().map(|it| it.length).sum() } else { bytes };
        let charge = added.min(writeback_charge(bytes, patches.len() as u64));
        self.settle_writeback(session, ino, context.writeback, charge);
        if changes_data {
            self.remove_capability_xattr(ino);
        }
        Ok((first.unwrap_or(0), self.attributes(ino)?))
    }

    pub(in crate::namespace) fn compact(
        &mut self,
        session: SessionId,
        at: SlotVersion,
        patches: &[Patch],
        claims: &[ChunkClaim],
    ) -> Result<OpReply, Status> {
        let file = self.file(at.ino)?;
        let mut plan = Plan::new(at.ino, &file);
        plan.purpose = Purpose::Compaction;
        // A truncated slot may still be stored. Treat such a slot as missing.
        let visible = self
            .store
            .slot(at.ino, at.index)
            .filter(|slot| !file.is_slot_truncated(at.index, slot.created_layout));
        let old = visible.ok_or(Status::Conflict)?;
        let is_full = old.extents().len() > limits::COMPACTED_EXTENTS_MAX;
        let is_sealed = self.is_sealed(&plan, at.index);

        // Another session with the write delegation would have to reload its cached layout, and
        // will probably change the slot anyway. Only a sealed slot cannot wait for it.
        let is_delegated = self.store.writer(at.ino).is_some_and(|writer| writer != session);
        let must_yield = is_delegated && !is_sealed;
        if must_yield || old.version != at.version {
            // A client takes `Conflict` for progress, which a full slot makes only if it is sealed.
            let may_starve = is_full && !is_sealed;
            return Err(if may_starve { Status::Busy } else { Status::Conflict });
        }
        if patches.len() > limits::SLOT_EXTENTS_MAX || !covers(patches, &old, at.index, file.size) {
            return Err(Status::InvalidArgument);
        }

        let claims = collect_claims(claims, session)?;
        self.plan_slot(&mut plan, at.index);
        plan.change_slot(at.index, |slot, references| {
            slot.splice(0, limits::SLOT_BYTES as u32, None, references)
        });
        for patch in patches {
            self.plan_patch(&mut plan, patch, &claims)?;
        }
        let (blocks, extents) = plan.change_slot(at.index, |slot, references| {
            for (start, end) in old.reserved_after_compaction() {
                slot.reserve(start, end, references);
            }
            (slot.blocks(), slot.extents().len())
        });
        // Holes must be preserved: copy tools look for them, and `st_blocks` excludes them.
        if blocks > old.blocks() {
            return Err(Status::InvalidArgument);
        }
        // Compaction normally merges extents. More than `COMPACTED_EXTENTS_MAX` extents remain only
        // if the client could not read their data: either the data is lost (`Damaged`), or a retry
        // may succeed (`Busy`).
        if extents > limits::COMPACTED_EXTENTS_MAX {
            let is_lost = old.extents().iter().any(|extent| self.is_unreadable(&extent.content));
            return Err(if is_lost { Status::Damaged } else { Status::Busy });
        }
        // A full slot takes no more writes, so a session with a reservation may have buffered
        // writes that wait for this compaction.
        if is_full {
            plan.waiting_reservation = self.reserved(session);
        }
        let was_compressed = old.chunks().any(|hash| self.should_be_compressed(&hash));
        self.check_plan(&plan, &claims)?;
        let file = self.store_plan(plan, &claims);
        for hash in claims.keys().filter(|_| was_compressed) {
            self.change_chunk(hash, ChunkRecord::request_compression);
        }
        self.store.update_inode(at.ino, |inode| {
            inode.set_file(file);
        });
        Ok(OpReply::Done)
    }

    /// Compacts small files. Each succeeds or fails independently.
    pub(in crate::namespace) fn compact_files(
        &mut self,
        session: SessionId,
        files: &[CompactedFile],
    ) -> OpReply {
        let mut unshared = 0;
        let compact = |&CompactedFile { ino, version, ref patches, ref chunks }| {
            self.begin_part()?;
            // A file that a fork shares is not worth a copy.
            if self.file(ino)?.layout_version() != version
                || self.store.shared(ino).is_some()
                || !self.unshare_for_delegation(ino, &mut unshared)
            {
                return Err(Status::Conflict);
            }
            let version = self.store.slot(ino, 0).ok_or(Status::Conflict)?.version;
            self.compact(session, SlotVersion { ino, index: 0, version }, patches, chunks).map(drop)
        };
        OpReply::Committed { outcomes: files.iter().map(compact).collect(), attributes: Vec::new() }
    }

    pub(in crate::namespace) fn set_attributes(
        &mut self,
        ino: InodeId,
        set: &SetAttributes,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        check_set_attributes(set, inode.kind())?;
        if let Some(size) = set.size {
            self.truncate(ino, size)?;
        }
        if *set != SetAttributes::default() {
            self.store.update_inode(ino, |inode| inode.set_attributes(set, now));
            if set.mode.is_some() {
                self.change_acl_mode(ino);
            }
            if set.size.is_some() || set.uid.is_some() || set.gid.is_some() {
                self.remove_capability_xattr(ino);
            }
        }
        Ok(OpReply::Attributes(self.attributes(ino)?))
    }
}

/// Whether the patches of a compaction stay within the slot and the file, and cover all data of the
/// slot. The client is responsible for keeping the bytes the same.
fn covers(patches: &[Patch], slot: &Slot, index: u64, size: u64) -> bool {
    let base = index * limits::SLOT_BYTES;
    let limit = size.min(base + limits::SLOT_BYTES);
    let mut ranges = Vec::with_capacity(patches.len());
    for patch in patches {
        let WriteAt::Offset(offset) = patch.at else { return false };
        let Some(end) =
            offset.checked_add(patch.length).filter(|&end| offset >= base && end <= limit)
        else {
            return false;
        };
        ranges.push((offset, end));
    }
    ranges.sort_unstable();
    let mut ranges = ranges.into_iter().peekable();
    // The last contiguous range that the patches seen so far cover.
    let mut covered = (base, base);
    for extent in slot.extents().iter().filter(|extent| !extent.is_reserved()) {
        let start = base + u64::from(extent.start);
        let end = base + u64::from(extent.end());
        while covered.1 < end {
            match ranges.next_if(|range| range.0 <= covered.1.max(start)) {
                Some(range) if range.0 <= covered.1 => covered.1 = covered.1.max(range.1),
                Some(range) => covered = range,
                None => return false,
            }
        }
        if covered.0 > start {
            return false;
        }
    }
    true
}
