//! Recursive usage totals of a subtree, as `du` computes them.
//!
//! Each directory caches its totals until something below it changes. The first request scans the
//! subtree, a bounded part per log entry. Later requests visit only the changed directories.

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::Totals;
use dfs_proto::wire::owner_access::OwnerAccess;

use crate::namespace::headroom::Purpose;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Inode, NameBytes, Sums, is_frozen};

/// Maximum number of directory entries counted per log entry.
const COUNTED_MAX: usize = 4096;
/// Maximum depth of a subtree that can be measured or forked. Both recurse, and a node embedded in
/// a mount has a 2 MiB stack, so helpers with large stack frames must not be inlined into the
/// recursion.
pub(in crate::namespace) const SUBTREE_DEPTH_MAX: u32 = 1000;
/// Number of directory entries fetched at a time.
const ENTRIES_PER_BATCH: usize = 64;

/// Adds one directory entry, plus the totals of the inode behind it.
pub(in crate::namespace) fn add_entry(totals: &mut Totals, child: Totals) {
    totals.names += child.names + 1;
    totals.directories += child.directories;
    totals.bytes = totals.bytes.saturating_add(child.bytes);
    totals.blocks = totals.blocks.saturating_add(child.blocks);
    totals.owner = totals.owner.filter(|owner| child.owner == Some(*owner));
}

/// The totals of a non-directory inode, excluding its directory entry.
pub(in crate::namespace) fn totals_of_file(inode: &Inode) -> Totals {
    let bytes = inode.file().map_or(0, |file| file.size);
    Totals { bytes, blocks: inode.counted_blocks(), owner: Some(inode.uid), ..Totals::default() }
}

/// The totals of a directory inode and its contents, excluding its directory entry.
pub(in crate::namespace) fn totals_of_directory(inode: &Inode, contents: Totals) -> Totals {
    let blocks = contents.blocks.saturating_add(inode.counted_blocks());
    Totals { directories: contents.directories + 1, blocks, ..contents }
}

impl Namespace {
    /// Computes the totals of a subtree. Errors: `NotFound`, `NotDirectory`, `Unfinished`,
    /// `NoSpace`, `Loop` if it is too deep.
    pub(in crate::namespace) fn measure(&mut self, ino: InodeId) -> Result<Totals, Status> {
        if !(self.is_save_snapshot(ino) && self.is_directory(ino)) {
            self.live_directory(ino)?;
        }
        // Cached totals use memory in every directory.
        if self.cached_totals(ino).is_none() {
            self.check_headroom(Purpose::Totals, 0)?;
        }
        self.measure_for_removal(ino)
    }

    /// Like [`Namespace::measure`], but works however full the cluster is. The cached totals are
    /// about to be freed with their directories.
    pub(in crate::namespace) fn measure_for_removal(
        &mut self,
        ino: InodeId,
    ) -> Result<Totals, Status> {
        self.measure_directory(ino, 0, &mut self.work_budget(COUNTED_MAX))
    }

    /// The totals of a subtree, if they are cached.
    pub(in crate::namespace) fn cached_totals(&self, ino: InodeId) -> Option<Totals> {
        self.cached_summary(ino).map(|(totals, _)| totals)
    }

    /// What the modes in a subtree allow their owners. Promises nothing unless it is measured.
    pub(in crate::namespace) fn cached_owner_access(&self, ino: InodeId) -> OwnerAccess {
        self.cached_summary(ino).map(|(_, access)| access).unwrap_or_default()
    }

    fn cached_summary(&self, ino: InodeId) -> Option<(Totals, OwnerAccess)> {
        let inode = self.store.directory(ino)?;
        if let Some(frozen) = inode.frozen() {
            return frozen.is_finished.then_some((frozen.totals, frozen.owner_access));
        }
        let directory = inode.directory()?;
        let sharing = inode.sharing()?;
        if let Some(sums) = &sharing.sums {
            return sums.is_finished.then_some((sums.totals, sums.owner_access));
        }
        // An unchanged directory in a fork (copy-on-write clone) has the same totals as the
        // immutable image that backs it. This shortcut does not work for the fork's source, which
        // may contain preallocated space that the image omits.
        let frozen = self.store.directory(sharing.base).and_then(Inode::frozen)?;
        let is_unchanged =
            sharing.subtree_id == frozen.subtree_id && sharing.shared_entries == directory.entries;
        is_unchanged.then_some((frozen.totals, frozen.owner_access))
    }

    fn measure_directory(
        &mut self,
        ino: InodeId,
        depth: u32,
        budget: &mut usize,
    ) -> Result<Totals, Status> {
        if let Some(totals) = self.cached_totals(ino) {
            return Ok(totals);
        }
        if is_frozen(ino) {
            return Err(Status::Stale);
        }
        if depth >= SUBTREE_DEPTH_MAX {
            return Err(Status::Loop);
        }
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        let begun = inode.sharing().and_then(|sharing| sharing.sums.as_deref());
        let mut sums = begun.cloned().unwrap_or_else(|| {
            let totals = Totals { owner: Some(inode.uid), ..Totals::default() };
            let owner_access = inode.owner_access();
            Sums { totals, owner_access, ..Sums::default() }
        });
        let outcome = self.count_entries(ino, &mut sums, depth, budget);
        if outcome.is_ok() {
            (sums.is_finished, sums.last) = (true, Vec::new());
        }
        let totals = sums.totals;
        self.store.change_sharing(ino, |sharing| sharing.sums = Some(Box::new(sums)));
        outcome.map(|()| totals)
    }

    /// The next batch of directory entries after the name `after`, each with its backing inode. For
    /// an entry that a fork shares, that is the frozen inode.
    #[inline(never)] // Keeps the recursion's stack frames small.
    pub(in crate::namespace) fn next_entries(
        &self,
        directory: InodeId,
        after: &[u8],
    ) -> Vec<(NameBytes, InodeId)> {
        let names = self.store.entries_after(directory, after).take(ENTRIES_PER_BATCH);
        let mut next = Vec::with_capacity(ENTRIES_PER_BATCH);
        next.extend(names.map(|dirent| (dirent.name, dirent.backing_ino)));
        // Load each name's `Arc` counter into the CPU cache before cloning. The CPU can overlap the
        // cache misses of plain reads, whereas each atomic increment in `clone` would stall on its
        // own miss.
        next.iter().for_each(|(name, _)| _ = std::hint::black_box(NameBytes::strong_count(name)));
        next.into_iter().map(|(name, backing_ino)| (name.clone(), backing_ino)).collect()
    }

    /// Adds the entries that `sums` does not cover yet.
    fn count_entries(
        &mut self,
        directory: InodeId,
        sums: &mut Sums,
        depth: u32,
        budget: &mut usize,
    ) -> Result<(), Status> {
        loop {
            let names = self.next_entries(directory, &sums.last);
            if names.is_empty() {
                return Ok(());
            }
            for (name, backing_ino) in names {
                if *budget == 0 {
                    return Err(Status::Unfinished);
                }
                let Some(inode) = self.store.inode(backing_ino) else { continue };
                if !inode.is_snap_dir() {
                    let mut access = inode.owner_access();
                    let mut added = match inode.is_directory() {
                        true if is_frozen(backing_ino) => {
                            self.cached_totals(backing_ino).unwrap_or_default()
                        }
                        true => self.measure_directory(backing_ino, depth + 1, budget)?,
                        false => totals_of_file(&inode),
                    };
                    if let Some(inode) = self.store.directory(backing_ino) {
                        added = totals_of_directory(inode, added);
                        access = self.cached_owner_access(backing_ino);
                    }
                    add_entry(&mut sums.totals, added);
                    sums.owner_access = sums.owner_access & access;
                    *budget = budget.saturating_sub(1);
                }
                sums.last = name.to_vec();
            }
        }
    }
}
