//! Removes a subtree, fork or snapshot. One log entry unlinks it atomically. `Command::Reap` then
//! frees its contents incrementally, including its references to frozen inodes (the immutable
//! inodes that forks share; see `tables/sharing.rs`).
//!
//! The `visits` parameters count the records that the current command has processed. Work stops at
//! `COMMAND_VISITS_MAX` and resumes in the next command.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Timestamp};
use dfs_proto::wire::namespace::{OpReply, RemoveTree};

use crate::namespace::state::{DirName, Namespace};
use crate::namespace::tables::{Inode, NameBytes, References, Sharing, is_frozen};

/// Maximum number of entries of a removed subtree that are searched for hard links.
const SEARCHED_MAX: usize = 1 << 14;

impl Namespace {
    /// Unlinks a subtree atomically. Its contents are freed in the background.
    pub(in crate::namespace) fn remove_tree(
        &mut self,
        removed: &RemoveTree,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let RemoveTree { parent, name, required_owner } = removed;
        let at = DirName { parent: *parent, name };
        let (entry, inode) = self.entry_inode(at)?;
        let directory = inode.directory().ok_or(Status::NotDirectory)?;
        if inode.is_snap_dir() {
            return Err(Status::NotPermitted);
        }
        // A directory's owner may remove its snapshots, no matter who owns the files in them.
        let shared = inode.sharing().map_or(0, |sharing| sharing.shared_entries);
        let is_snapshot = self.is_snap_dir(*parent) && shared == directory.entries;
        if is_snapshot {
            let original = self.parent(*parent).ok_or(Status::Stale)?;
            self.check_owner(original, *required_owner)
                .or_else(|_| self.check_owner(entry.ino, *required_owner))?;
        } else if required_owner.is_some() {
            let owner = match self.measure_for_removal(entry.ino) {
                // Ownership cannot be determined, so the client must remove the entries one by one.
                Err(Status::NoSpace | Status::Loop) => None,
                totals => totals?.owner,
            };
            if owner != *required_owner {
                return Err(Status::NotPermitted);
            }
        }
        self.prepare_removal(*parent, entry.ino)?;
        self.remove_entry(at, entry, now);
        Ok(OpReply::Done)
    }

    /// The file's link count, if it is greater than 1. `None` for directories and frozen inodes.
    pub(crate) fn hard_link_count(&self, ino: InodeId) -> Option<u32> {
        let file =
            self.store.inode(ino).filter(|inode| !is_frozen(ino) && !inode.is_directory())?;
        Some(file.links).filter(|links| *links > 1)
    }

    /// Finds the files that have hard links both inside and outside the subtree at `root`, and
    /// returns their parent directories inside it. The search stops after `SEARCHED_MAX` entries;
    /// links that it did not reach are assumed to be outside.
    pub(crate) fn directories_with_outside_links(&self, root: InodeId) -> Vec<InodeId> {
        let mut parents: BTreeMap<InodeId, Vec<InodeId>> = BTreeMap::new();
        let mut unvisited = Vec::from_iter(self.store.has_hard_links().then_some(root));
        let mut budget = SEARCHED_MAX;
        while let Some(directory) = unvisited.pop() {
            for ino in self.first_children(directory, budget) {
                budget -= 1;
                if self.is_directory(ino) {
                    unvisited.push(ino);
                } else if self.hard_link_count(ino).is_some() {
                    parents.entry(ino).or_default().push(directory);
                }
            }
        }
        parents.retain(|ino, inside| self.hard_link_count(*ino) != Some(inside.len() as u32));
        Vec::from_iter(parents.into_values().flatten().collect::<BTreeSet<_>>())
    }

    /// Frees the contents of a removed directory, within the command's visit limit. Returns whether
    /// the directory is empty.
    pub(in crate::namespace) fn free_directory(
        &mut self,
        directory: InodeId,
        visits: &mut usize,
    ) -> bool {
        let is_empty =
            self.free_entries(directory, visits) && self.free_unshared_slots(directory, visits);
        if is_empty {
            self.release_frozen(directory);
        }
        is_empty
    }

    /// Removes entries of a removed directory. Returns whether all are gone.
    fn free_entries(&mut self, directory: InodeId, visits: &mut usize) -> bool {
        let budget = limits::COMMAND_VISITS_MAX.saturating_sub(*visits);
        let names: Vec<(NameBytes, InodeId)> =
            self.store.private_entries(directory).take(budget + 1).collect();
        let is_last = names.len() <= budget;
        let mut counted = 0;
        let now = self.header.time;
        let pending = self.store.directory(directory).and_then(Inode::frozen);
        if let Some(pending) = pending.map(|frozen| frozen.pending).filter(|ino| ino.0 > 0) {
            self.store.change_refcounts(directory, |frozen| frozen.pending = InodeId(0));
            self.store.change_inode(pending, |inode| inode.links -= 1);
        }
        for (name, ino) in names.into_iter().take(budget) {
            *visits += 1;
            counted += u64::from(!self.is_snap_dir(ino));
            self.store.put_entry(directory, &name, None);
            self.release_entry(ino, now);
        }
        if counted > 0 {
            self.store.change_inode(directory, |inode| {
                if let Some(directory) = inode.directory_mut() {
                    directory.entries -= counted;
                }
            });
        }
        is_last
    }

    /// Drops the reference that a freed directory entry held on its inode.
    fn release_entry(&mut self, ino: InodeId, now: Timestamp) {
        if !is_frozen(ino) {
            self.remove_link(ino, now);
        } else if self.is_directory(ino) {
            self.store.change_refcounts(ino, |frozen| frozen.references -= 1);
        } else {
            self.store.change_inode(ino, |inode| inode.links -= 1);
        }
    }

    /// Cleans up an interrupted copy-on-write in the removed directory `fork`. Entries are unshared
    /// from last to first, so only the last shared entry can be a partly copied file. Frees the
    /// slots (1 MiB sections) copied so far, and returns whether all are freed.
    fn free_unshared_slots(&mut self, fork: InodeId, visits: &mut usize) -> bool {
        let Some((cookie, ..)) = self.store.last_shared_entry(fork) else { return true };
        let ino = InodeId(fork.0 + cookie.0);
        let mut indexes = Vec::new();
        let mut references = References::new();
        for (index, slot) in self.store.own_slots_from(ino, 0) {
            if *visits >= limits::COMMAND_VISITS_MAX {
                break;
            }
            *visits += 1 + slot.extents().len();
            slot.unreference(&mut references);
            indexes.push(index);
        }
        indexes.into_iter().for_each(|index| self.store.put_slot(ino, index, None));
        self.drop_references(references);
        self.store.last_own_slot(ino).is_none()
    }

    /// Drops an emptied directory's references to frozen directories.
    fn release_frozen(&mut self, directory: InodeId) {
        let Some(sharing) = self.store.directory(directory).and_then(Inode::sharing).cloned()
        else {
            return;
        };
        if sharing.shared_up_to > 0 {
            // No client has the shared files open any more, so drop their locks.
            let last = InodeId(directory.0 + sharing.shared_up_to);
            for ino in self.store.locked_between(directory, last) {
                self.store.put_locks(ino, None);
            }
            self.store.change_refcounts(sharing.base, |frozen| frozen.references -= 1);
        }
        if sharing.image != InodeId(0) {
            self.store.change_refcounts(sharing.image, |frozen| frozen.images -= 1);
        }
        self.store.change_sharing(directory, |sharing| *sharing = Sharing::default());
    }
}
