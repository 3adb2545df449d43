//! Freezes a subtree into an immutable *image*, which forks and snapshots then share.
//!
//! Each directory caches its image until something below it changes, so a later fork freezes only
//! the changed directories. The first image of a subtree takes about a third as much memory as the
//! subtree. See `tables/sharing.rs` for the data structures.
//!
//! The work is spread over several log entries. Each has a budget, counted in directory entries,
//! and returns `Unfinished` when the budget is spent.

use std::borrow::Cow;

use dfs_proto::limits;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, Cookie, InodeId, Timestamp};
use dfs_proto::wire::namespace::Totals;
use dfs_proto::wire::owner_access::OwnerAccess;

use crate::namespace::headroom::Purpose;
use crate::namespace::ops::usage::{
    SUBTREE_DEPTH_MAX, add_entry, totals_of_directory, totals_of_file,
};
use crate::namespace::state::Namespace;
use crate::namespace::tables::{
    Backref, Body, Directory, Entry, File, Frozen, HardLinks, Inode, NameBytes, PACKED_AFTER,
    frozen_inode, is_frozen,
};

/// Maximum number of directory entries frozen per log entry.
const FROZEN_MAX: usize = 1024;
/// Maximum number of inode numbers in a fork.
const FORK_INODES_MAX: u64 = 1 << 31;
/// Estimated memory for freezing one directory entry. Freezing proceeds only if there is space for
/// `FROZEN_MAX` such entries.
const NAME_CHARGE: u64 = 1 << 10;
/// The number of extents, or of extended attribute bytes, that cost as much budget as one directory
/// entry.
const EXTENTS_PER_NAME: usize = 4;
const XATTR_BYTES_PER_NAME: usize = 16 << 10;
/// Cached images that no fork uses are freed after this many seconds without a new fork.
const IMAGES_KEPT_SECONDS: i64 = 10;

impl Namespace {
    /// Returns the directory's frozen image, building it if needed. Errors: `Unfinished`,
    /// `NoSpace`, `Loop` if the subtree is too deep, `TooLong` if it has too many entries.
    pub(in crate::namespace) fn freeze(&mut self, directory: InodeId) -> Result<InodeId, Status> {
        let outcome = self.freeze_directory(directory, 0, &mut self.work_budget(FROZEN_MAX));
        // If space ran out, reset the time of the last fork. Unused images then count as expired
        // and are freed immediately.
        let is_refused = outcome == Err(Status::NoSpace);
        self.last_fork_at = if is_refused { Timestamp::default() } else { self.header.time };
        outcome
    }

    fn freeze_directory(
        &mut self,
        directory: InodeId,
        depth: u32,
        budget: &mut usize,
    ) -> Result<InodeId, Status> {
        if let Some(shared) = self.store.shared(directory) {
            return Ok(shared.frozen);
        }
        if is_frozen(directory) {
            return Err(Status::Stale); // Only a client that forges inode numbers gets here.
        }
        let is_finished = |inode: &Inode| inode.frozen().is_some_and(|frozen| frozen.is_finished);
        let partial = self.store.image(directory);
        if let Some(image) =
            partial.filter(|image| self.store.directory(*image).is_some_and(is_finished))
        {
            return Ok(image);
        }
        // Checked in every log entry, so that a single large directory cannot exhaust memory.
        self.check_space(FROZEN_MAX as u64 * NAME_CHARGE)?;
        // Leave the last eighth of the metadata limit to other operations.
        if self.usage().namespace_bytes / 7 >= self.header.limits.namespace_bytes_max / 8
            && !self.is_restoring()
        {
            return Err(Status::NoSpace);
        }
        let image = match partial {
            Some(image) => image,
            None => {
                self.break_hard_links(directory, budget)?;
                self.begin_image(directory, budget)?
            }
        };
        if depth >= SUBTREE_DEPTH_MAX {
            return Err(Status::Loop);
        }
        let mut image_inode = self.load_image(image)?;
        let outcome = self.freeze_entries(directory, image, &mut image_inode, depth, budget);
        self.store_image(directory, image, image_inode, outcome.is_ok());
        outcome.map(|()| image)
    }

    #[inline(never)] // Keeps the recursion's stack frames small.
    fn store_image(
        &mut self,
        directory: InodeId,
        image: InodeId,
        mut image_inode: Box<Inode>,
        is_finished: bool,
    ) {
        if is_finished && let Some(frozen) = image_inode.frozen_mut() {
            // Equal subtree IDs mean equal contents. If the previous image was freed but nothing
            // has changed since, the new image therefore reuses its ID.
            let last = self.store.directory(directory).and_then(Inode::sharing);
            let last = last.map(|sharing| sharing.subtree_id).filter(|subtree_id| *subtree_id > 0);
            (frozen.is_finished, frozen.subtree_id) = (true, last.unwrap_or(image.0));
            let subtree_id = frozen.subtree_id;
            self.store.change_sharing(directory, |sharing| sharing.subtree_id = subtree_id);
        }
        self.store.change_inode(image, |inode| *inode = *image_inode);
    }

    #[inline(never)] // Keeps the recursion's stack frames small.
    fn load_image(&self, image: InodeId) -> Result<Box<Inode>, Status> {
        self.store.directory(image).cloned().map(Box::new).ok_or(Status::Stale)
    }

    /// The directory's frozen image, which may be unfinished. Any change in the subtree drops it.
    pub fn image(&self, directory: InodeId) -> Option<InodeId> {
        self.store.image(directory)
    }

    /// Whether the directory's own entries take more than one log entry to freeze.
    pub(crate) fn is_slow_to_freeze(&self, directory: InodeId) -> bool {
        self.entry_count(directory) > FROZEN_MAX as u64
    }

    /// The number of entries in each discarded image that has yet to be freed.
    pub(crate) fn discarded_images(&self) -> impl Iterator<Item = u64> {
        self.orphans_after(Some(frozen_inode(0))).map(|image| self.entry_count(image))
    }

    fn entry_count(&self, directory: InodeId) -> u64 {
        self.store.directory(directory).and_then(Inode::directory).map_or(0, |it| it.entries)
    }

    /// Unshares all entries of the directory `fork` if two conditions hold: the directory has both
    /// shared and private entries, and the frozen subtree that it shares had hard links.
    ///
    /// Forking turns each hard link into a separate file. Hard links recorded in the shared entries
    /// are therefore obsolete, whereas those among the private entries are real. The directory's
    /// new image has a single `hard_links` flag, which could not describe both.
    #[inline(never)] // Keeps the recursion's stack frames small.
    fn break_hard_links(&mut self, fork: InodeId, budget: &mut usize) -> Result<(), Status> {
        let inode = self.store.directory(fork).ok_or(Status::Stale)?;
        let (Some(directory), Some(sharing)) = (inode.directory(), inode.sharing()) else {
            return Ok(());
        };
        let frozen = self.store.directory(sharing.base).and_then(Inode::frozen);
        let has_links = frozen.is_some_and(|frozen| frozen.hard_links != HardLinks::None);
        let has_private_entries = sharing.shared_entries < directory.entries;
        if has_links && has_private_entries {
            self.unshare_entries(fork, Purpose::Change, budget)
        } else {
            Ok(())
        }
    }

    /// Creates the directory's frozen inode, without entries.
    #[inline(never)] // Keeps the recursion's stack frames small.
    fn begin_image(&mut self, directory: InodeId, budget: &mut usize) -> Result<InodeId, Status> {
        let mut inode = self.store.inode(directory).map(Cow::into_owned).ok_or(Status::Stale)?;
        let mut frozen = Frozen { images: 1, ..Frozen::default() };
        frozen.totals.owner = Some(inode.uid);
        frozen.owner_access = inode.owner_access();
        (inode.links, inode.backref) = (2, Backref::frozen_from(directory, false));
        if let Some(quota) = self.quota_policy(directory) {
            frozen.extra.get_or_insert_default().quota = Some(quota);
        }
        let frozen = Some(Box::new(frozen));
        inode.body = Body::Directory(Directory { frozen, ..Directory::default() });
        let image = self.next_frozen();
        self.store.put_inode(image, inode);
        *budget = budget.saturating_sub(self.copy_xattrs(directory, image));
        self.store.change_sharing(directory, |sharing| sharing.image = image);
        Ok(image)
    }

    fn next_frozen(&mut self) -> InodeId {
        self.header.last_frozen = self.last_frozen() + 1;
        frozen_inode(self.header.last_frozen)
    }

    /// The last sequence number assigned to a frozen inode. It is at least `PACKED_AFTER`; see
    /// `tables/packed.rs`.
    fn last_frozen(&self) -> u64 {
        self.header.last_frozen.max(PACKED_AFTER)
    }

    /// Adds the entries that the image still lacks. `image_inode` is the image's inode, which the
    /// caller stores afterwards.
    fn freeze_entries(
        &mut self,
        directory: InodeId,
        image: InodeId,
        image_inode: &mut Inode,
        depth: u32,
        budget: &mut usize,
    ) -> Result<(), Status> {
        let mut last = self.store.last_name(image).cloned().unwrap_or_default();
        loop {
            let mut names = self.next_entries(directory, &last);
            let Some((newest, _)) = names.last() else { return Ok(()) };
            last = newest.clone();
            self.reuse_frozen_files(directory, image_inode, &mut names);
            let mut rest = &names[..];
            loop {
                rest = &rest[self.freeze_small_files(image, image_inode, rest, budget)..];
                let Some((name, backing_ino)) = rest.split_off_first().cloned() else { break };
                if *budget == 0 {
                    return Err(Status::Unfinished);
                }
                let subdirectory = self.store.directory(backing_ino);
                if subdirectory.is_some_and(Inode::is_snap_dir) {
                    continue;
                }
                if image_inode
                    .directory()
                    .is_some_and(|directory| directory.cookie >= FORK_INODES_MAX)
                {
                    return Err(Status::TooLong);
                }
                let (ino, mut contribution) = if subdirectory.is_some() {
                    let ino = match is_frozen(backing_ino) {
                        true => backing_ino,
                        false => self.freeze_directory(backing_ino, depth + 1, budget)?,
                    };
                    (
                        ino,
                        self.store
                            .directory(ino)
                            .map(Contribution::of_directory)
                            .unwrap_or_default(),
                    )
                } else {
                    self.freeze_non_directory(image_inode, backing_ino, budget)?
                };
                if is_frozen(backing_ino) {
                    // An already frozen entry with hard links comes from a fork, and forking broke
                    // those links.
                    contribution.hard_links = contribution.hard_links.min(HardLinks::Elsewhere);
                }
                contribution.add_to(image_inode, |cookie| {
                    if contribution.is_directory {
                        self.store.change_refcounts(ino, |frozen| frozen.references += 1);
                    }
                    self.store.put_entry_sharing_name(image, name, Entry { ino, cookie });
                })?;
                // Charge for a subdirectory only after it is frozen. Charging on the way down could
                // spend the whole budget in a deep subtree before anything is frozen.
                *budget = budget.saturating_sub(1);
            }
        }
    }

    /// Fast path: freezes entries from the start of `names` for as long as their files fit the
    /// compact form of `tables/packed.rs`. Returns how many it froze.
    #[inline(never)] // Keeps the recursion's stack frames small.
    fn freeze_small_files(
        &mut self,
        image: InodeId,
        image_inode: &mut Inode,
        names: &[(NameBytes, InodeId)],
        budget: &mut usize,
    ) -> usize {
        let is_between_files =
            image_inode.frozen().is_some_and(|frozen| frozen.pending == InodeId(0));
        let Some(directory) = image_inode.directory().filter(|_| is_between_files) else {
            return 0;
        };
        let max =
            names.len().min(*budget).min(FORK_INODES_MAX.saturating_sub(directory.cookie) as usize);
        let last = self.last_frozen();
        let mut chunks = Vec::new();
        let first = Entry { ino: frozen_inode(last + 1), cookie: Cookie(directory.cookie + 1) };
        let count = self.store.put_packed(image, first, &names[..max], |inode, chunk| {
            let blocks = inode.file().map_or(0, |file| file.blocks);
            Contribution::of_file(inode, blocks)
                .add_to(image_inode, |_| {})
                .expect("the batch fits into the remaining inode numbers");
            chunks.extend(chunk);
        });
        self.store.prefetch_chunks(&chunks);
        chunks.into_iter().for_each(|hash| self.add_reference(hash));
        if count > 0 {
            self.header.last_frozen = last + count as u64;
        }
        *budget -= count;
        count
    }

    #[inline(never)] // Keeps the recursion's stack frames small.
    fn freeze_non_directory(
        &mut self,
        directory: &mut Inode,
        backing_ino: InodeId,
        budget: &mut usize,
    ) -> Result<(InodeId, Contribution), Status> {
        let inode = self.store.inode(backing_ino).ok_or(Status::Stale)?.into_owned();
        let mut contribution = Contribution::of_file(&inode, 0);
        let (ino, blocks) = self.freeze_file(directory, inode, backing_ino, budget)?;
        contribution.totals.blocks += blocks;
        Ok((ino, contribution))
    }

    /// Freezes a non-directory inode. Returns the frozen inode and its block count. Errors:
    /// `Unfinished` if the budget does not cover all of the file's slots (1 MiB sections). The
    /// frozen `directory` then records where to resume.
    fn freeze_file(
        &mut self,
        directory: &mut Inode,
        mut inode: Inode,
        backing_ino: InodeId,
        budget: &mut usize,
    ) -> Result<(InodeId, u64), Status> {
        if is_frozen(backing_ino) {
            self.store.change_inode(backing_ino, |inode| inode.links += 1);
            return Ok((backing_ino, inode.file().map_or(0, |file| file.blocks)));
        }
        let Some(frozen) = directory.frozen_mut() else { return Err(Status::Stale) };
        let partial = frozen.pending;
        let first = frozen.pending_slot;
        let ino = if partial == InodeId(0) { self.next_frozen() } else { partial };
        inode.backref = Backref::frozen_from(backing_ino, inode.links > 1);
        inode.links = 1;
        let has_xattrs = inode.xattrs != XattrFlags::default();
        let mut blocks = 0;
        let mut next = None;
        if let Some(file) = inode.file() {
            (blocks, next) = self.copy_slots(file, backing_ino, ino, first, budget);
        }
        if partial == InodeId(0) {
            if let Some(file) = inode.file_mut() {
                (file.truncations, file.blocks) = (Box::default(), blocks);
            }
            self.store.put_inode(ino, inode);
            if has_xattrs {
                *budget = budget.saturating_sub(self.copy_xattrs(backing_ino, ino));
            }
        } else {
            self.store.change_inode(ino, |inode| {
                let Some(file) = inode.file_mut() else { return };
                file.blocks += blocks;
                blocks = file.blocks;
            });
        }
        (frozen.pending, frozen.pending_slot) = next.map_or((InodeId(0), 0), |next| (ino, next));
        if next.is_some() { Err(Status::Unfinished) } else { Ok((ino, blocks)) }
    }

    /// Cached images that no fork uses, once `IMAGES_KEPT_SECONDS` have passed since the last fork.
    pub(in crate::namespace) fn expired_images(&self) -> impl Iterator<Item = InodeId> {
        let idle = self.header.time.seconds - self.last_fork_at.seconds;
        self.store.unused_images().take_while(move |_| idle >= IMAGES_KEPT_SECONDS)
    }

    /// Detaches an unused image from the directories that cache it, within the command's visit
    /// limit.
    pub(in crate::namespace) fn drop_unused_image(&mut self, image: InodeId, visits: &mut usize) {
        if !self.store.is_unused_image(image) {
            return;
        }
        let budget = limits::COMMAND_VISITS_MAX.saturating_sub(*visits);
        let directories: Vec<InodeId> =
            self.store.directories_with_image(image).take(budget).collect();
        *visits += directories.len();
        directories.into_iter().for_each(|directory| self.store.release_image(directory));
    }
}

/// Copying records.
impl Namespace {
    /// Copies a file's slots, starting at index `first`. Charges one unit of budget per slot after
    /// the first, plus one per `EXTENTS_PER_NAME` extents. Returns the number of copied blocks, and
    /// the slot at which to resume.
    pub(super) fn copy_slots(
        &mut self,
        file: &File,
        from: InodeId,
        to: InodeId,
        first: u64,
        budget: &mut usize,
    ) -> (u64, Option<u64>) {
        let mut slots = Vec::new();
        let mut blocks = 0;
        let mut next = None;
        for (visited, (index, slot)) in self.store.own_slots_from(from, first).enumerate() {
            if visited > 0 && *budget == 0 {
                next = Some(index);
                break;
            }
            let cost = usize::from(visited > 0) + slot.extents().len() / EXTENTS_PER_NAME;
            *budget = budget.saturating_sub(cost);
            if !file.is_slot_truncated(index, slot.created_layout) {
                slots.extend(slot.without_reservations().map(|slot| (index, slot)));
            }
        }
        for (index, slot) in slots {
            blocks += slot.blocks();
            slot.chunks().for_each(|hash| self.add_reference(hash));
            self.store.put_slot(to, index, Some(slot));
        }
        (blocks, next)
    }

    fn add_reference(&mut self, hash: ChunkHash) {
        self.touched_chunks.note(hash, self.header.applied);
        self.store.add_reference(hash);
    }

    /// Copies extended attributes. Returns the budget used.
    pub(in crate::namespace) fn copy_xattrs(&mut self, from: InodeId, to: InodeId) -> usize {
        let xattrs: Vec<(Vec<u8>, Vec<u8>)> =
            self.store.xattrs(from).map(|(name, value)| (name.into(), value.into())).collect();
        xattrs.iter().for_each(|(name, value)| self.store.put_xattr(to, name, Some(value)));
        xattrs.iter().map(|(_, value)| 1 + value.len() / XATTR_BYTES_PER_NAME).sum()
    }
}

/// An inode's contribution to the totals of its frozen parent, excluding the directory entry
/// itself.
#[derive(Clone, Copy, Default)]
struct Contribution {
    totals: Totals,
    is_directory: bool,
    levels: u32,
    /// Inode numbers needed by its descendants.
    numbers: u64,
    hard_links: HardLinks,
    has_quotas: bool,
    owner_access: OwnerAccess,
}

impl Contribution {
    fn of_file(inode: &Inode, blocks: u64) -> Contribution {
        let has_links = inode.backref.source().map_or(inode.links > 1, |(_, had_links)| had_links);
        let hard_links = if has_links { HardLinks::Here } else { HardLinks::None };
        Contribution {
            totals: Totals {
                blocks: blocks + u64::from(inode.metadata_blocks),
                ..totals_of_file(inode)
            },
            hard_links,
            owner_access: inode.owner_access(),
            ..Contribution::default()
        }
    }

    fn of_directory(inode: &Inode) -> Contribution {
        let (Some(directory), Some(frozen)) = (inode.directory(), inode.frozen()) else {
            return Contribution::default();
        };
        let totals = totals_of_directory(inode, frozen.totals);
        let levels = frozen.levels + 1;
        let numbers = directory.cookie;
        Contribution {
            totals,
            is_directory: true,
            levels,
            numbers,
            hard_links: frozen.hard_links,
            has_quotas: inode.quota_policy().is_some() || frozen.has_quotas_below,
            owner_access: frozen.owner_access,
        }
    }

    /// Accounts for the entry in the frozen directory's inode, and calls `put` to store the entry
    /// under its new cookie.
    fn add_to(self, directory: &mut Inode, put: impl FnOnce(Cookie)) -> Result<(), Status> {
        if self.levels >= SUBTREE_DEPTH_MAX {
            return Err(Status::Loop);
        }
        let cookie = directory.directory().map_or(0, |directory| directory.cookie) + 1;
        if cookie + self.numbers > FORK_INODES_MAX {
            return Err(Status::TooLong);
        }
        directory.links = directory.links.saturating_add(u32::from(self.is_directory));
        let Some(directory) = directory.directory_mut() else { return Ok(()) };
        (directory.cookie, directory.entries) = (cookie + self.numbers, directory.entries + 1);
        if let Some(frozen) = &mut directory.frozen {
            frozen.levels = frozen.levels.max(self.levels);
            frozen.hard_links = frozen.hard_links.max(self.hard_links);
            frozen.has_quotas_below |= self.has_quotas;
            frozen.owner_access = frozen.owner_access & self.owner_access;
            add_entry(&mut frozen.totals, self.totals);
        }
        put(Cookie(cookie));
        Ok(())
    }
}
