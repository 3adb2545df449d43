//! Truncates files, and incrementally frees the data of truncated and unlinked files.
//!
//! Truncation must be atomic, but freeing all slots (1 MiB sections) of a large file takes too long
//! for one log entry. The entry therefore records only a range tombstone, which hides the existing
//! slots past the new end of the file. Later commands free those slots, so the space becomes
//! available shortly after the call returns.

use std::borrow::Cow;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::OpReply;

use super::plan::Plan;
use crate::namespace::command::Effect;
use crate::namespace::ops::chunks::Claims;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{File, Key, PendingTruncation, References, Slot};

/// Maximum number of slots and extents that a truncation frees immediately. Above this, it hides
/// the slots and leaves them to `Command::Trim`.
const TRUNCATE_VISITS_MAX: usize = limits::COMMAND_VISITS_MAX / 4;

impl Namespace {
    /// Truncates a file of any size atomically. If there are too many slots to free immediately,
    /// hides them, and the leader proposes `Command::Trim` until all are freed.
    pub(super) fn truncate(&mut self, ino: InodeId, size: u64) -> Result<(), Status> {
        let file = self.file(ino)?;
        // Preallocated space beyond the end is freed even if the size stays the same, as on other
        // file systems.
        let extends_past_end = |(index, slot): (u64, Cow<Slot>)| {
            slot.extents()
                .last()
                .is_some_and(|last| index * limits::SLOT_BYTES + u64::from(last.end()) > size)
        };
        if size == file.size
            && !self.store.slots_from(ino, size / limits::SLOT_BYTES).take(2).any(extends_past_end)
        {
            return Ok(());
        }
        let shrinks = size <= file.size;
        let mut plan = Plan::new(ino, &file);
        plan.file.size = size;
        plan.file.data_version += 1;
        let end_slot = size / limits::SLOT_BYTES;
        let end = (size % limits::SLOT_BYTES) as u32;
        let from = size.div_ceil(limits::SLOT_BYTES);
        // Whether some slots are only hidden here, and freed later.
        let mut is_pending = false;
        if shrinks {
            if end > 0 && self.store.slot(ino, end_slot).is_some() {
                self.plan_slot(&mut plan, end_slot);
                // The truncated tail must read as zeros if the file grows again.
                plan.change_slot(end_slot, |slot, references| {
                    slot.splice(end, limits::SLOT_BYTES as u32, None, references)
                });
            }
            is_pending = !self.plan_removal(&mut plan, from);
            plan.file.truncations = truncations_after(&plan.file, from, is_pending)?;
        }
        let file = self.store_plan(plan, &Claims::new());
        self.store.update_inode(ino, |inode| {
            inode.set_file(file);
        });
        if is_pending {
            self.effects.push(Effect::Truncated(ino));
        }
        Ok(())
    }

    /// Plans to free all slots starting at `from`. If there are too many, plans nothing and returns
    /// false.
    fn plan_removal(&self, plan: &mut Plan, from: u64) -> bool {
        let mut visits = 0;
        for (_, slot) in self.store.slots_from(plan.ino, from) {
            visits += 1 + slot.extents().len();
            if visits > TRUNCATE_VISITS_MAX {
                return false;
            }
        }
        for (index, slot) in self.store.slots_from(plan.ino, from) {
            plan.old_blocks += slot.blocks();
            slot.unreference(&mut plan.references);
            plan.slots.insert(index, Slot::default());
        }
        true
    }

    /// Whether freeing the inode has begun, so that parts of it would read as zeros. This is
    /// replicated, because an evicted client may try to reopen the file under a later leader.
    pub(crate) fn is_partly_freed(&self, ino: InodeId) -> bool {
        self.header.partly_freed.contains(&ino)
    }

    /// Frees unlinked inodes, doing a bounded amount of work. The leader has checked that no client
    /// has them open, and repeats the command until they are gone.
    pub(in crate::namespace) fn reap(&mut self, inos: &[InodeId]) -> Result<OpReply, Status> {
        let mut visits = 0;
        for &ino in inos.iter().take(limits::COMMAND_VISITS_MAX) {
            let orphan = self.store.inode(ino).filter(|inode| inode.links == 0);
            let Some(is_directory) = orphan.map(|inode| inode.is_directory()) else { continue };
            self.header.save_snapshots.retain(|(_, root)| *root != ino);
            if is_directory && !self.free_directory_in_quota(ino, &mut visits) {
                break;
            }
            let (blocks, next) = self.free_slots(ino, 0, &mut visits, |_| true);
            if next.is_some() || !self.free_xattrs(ino, &mut visits) {
                self.header.partly_freed.insert(ino);
                self.store.update_inode(ino, |inode| {
                    if let Some(file) = inode.file_mut() {
                        file.blocks -= blocks;
                    }
                });
                break;
            }
            self.store.put(Key::Inode(ino), None);
            self.header.partly_freed.remove(&ino);
            self.header.staged.remove(&ino);
            self.store.put_writer(ino, None);
            self.store.put_locks(ino, None);
            visits += 1;
            if visits >= limits::COMMAND_VISITS_MAX {
                break;
            }
        }
        Ok(OpReply::Done)
    }

    /// Frees a bounded number of truncated slots. Also releases frozen images (the immutable
    /// directory copies behind copy-on-write forks) that no fork uses.
    pub(in crate::namespace) fn trim(&mut self, inos: &[InodeId]) -> Result<OpReply, Status> {
        let mut visits = 0;
        for &ino in inos.iter().take(limits::COMMAND_VISITS_MAX) {
            self.drop_unused_image(ino, &mut visits);
            while let Some(truncation) =
                self.file(ino).ok().and_then(|file| file.truncations.first().copied())
            {
                let hidden = |slot: &Slot| slot.created_layout <= truncation.layout;
                let (blocks, next) = self.free_slots(ino, truncation.next, &mut visits, hidden);
                self.store.update_inode(ino, |inode| {
                    let Some(file) = inode.file_mut() else { return };
                    file.blocks -= blocks;
                    match next {
                        Some(next) => file.truncations[0].next = next,
                        None => file.truncations = file.truncations[1..].into(),
                    }
                });
                if next.is_some() {
                    return Ok(OpReply::Done);
                }
            }
        }
        Ok(OpReply::Done)
    }

    /// Frees the slots starting at `from` that match `should_free`, until `visits` reaches the
    /// command's limit. Returns the number of freed blocks, and the slot at which to resume.
    fn free_slots(
        &mut self,
        ino: InodeId,
        from: u64,
        visits: &mut usize,
        should_free: impl Fn(&Slot) -> bool,
    ) -> (u64, Option<u64>) {
        let mut references = References::new();
        let mut freed = Vec::new();
        let mut blocks = 0;
        let mut next = None;
        for (index, slot) in self.store.slots_from(ino, from) {
            if *visits >= limits::COMMAND_VISITS_MAX {
                next = Some(index);
                break;
            }
            *visits += 1;
            if should_free(&slot) {
                *visits += slot.extents().len();
                blocks += slot.blocks();
                slot.unreference(&mut references);
                freed.push(index);
            }
        }
        for index in freed {
            self.store.put_slot(ino, index, None);
        }
        self.drop_references(references);
        (blocks, next)
    }
}

/// Returns a file's pending truncations after a new truncation at slot `from`. The new truncation
/// supersedes pending truncations that start at or after `from`, and is itself added if
/// `is_pending`. Errors: `Busy` while too many are pending.
fn truncations_after(
    file: &File,
    from: u64,
    is_pending: bool,
) -> Result<Box<[PendingTruncation]>, Status> {
    let mut truncations: Vec<PendingTruncation> =
        file.truncations.iter().copied().filter(|earlier| earlier.from < from).collect();
    if is_pending {
        if truncations.len() >= limits::PENDING_TRUNCATIONS_MAX {
            return Err(Status::Busy);
        }
        truncations.push(PendingTruncation { from, layout: file.layout, next: from });
    }
    Ok(truncations.into())
}
