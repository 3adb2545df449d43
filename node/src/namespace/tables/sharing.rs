//! The copy-on-write data structures behind forks (writable clones of a subtree) and directory
//! snapshots.
//!
//! A *frozen* inode is immutable. Frozen directories and their entries are stored like other
//! records (more compactly: see `packed.rs` and `entries.rs`), but no path leads to them. They are
//! visible only through forks, under each fork's own inode numbers.
//!
//! A new fork of any size takes one record: a root directory that shares the entries of a frozen
//! directory (`Sharing::base`). The inodes below that root are *shared* and have no records. A
//! shared inode's number is its parent's number plus its own readdir cookie, and cookies are spaced
//! so that a subtree is numbered in preorder. Resolving a number to its frozen inode therefore
//! takes one search per directory level.
//!
//! Before an entry changes, it is *unshared*: it gets its own, *private* records. Entries are
//! unshared from last to first, so a partly unshared directory still shares its first entries. When
//! a subdirectory gets a record, the entries inside it remain shared with the frozen directory. In
//! the code, `fork` names any directory that shares entries this way, not only the root.
//!
//! The frozen copy of a subtree is its *image*. A source directory caches its image
//! (`Sharing::image`) until something below it changes. If the image is freed to save memory, only
//! its ID remains (`Sharing::subtree_id`).
//!
//! Forking breaks hard links: each name becomes a separate file. Frozen files still record their
//! links, so that a backup (`dfs save`) can preserve them. When a fork with broken links is itself
//! frozen, the links must not reappear. Instead of reusing the source's image as is, freezing
//! therefore creates a new top-level frozen directory, whose `Frozen::hard_links` marks the links
//! as broken.

use std::borrow::Cow;

use dfs_proto::sparse_maps::decrement;
use dfs_proto::types::{ChunkHash, Cookie, InodeId};

use super::inode::{Frozen, HardLinks, Inode, Sharing, is_frozen};
use super::inode_map::merged;
use super::record::{Entry, Key, NameBytes, Record};
use super::store::Store;

/// In `Inode::backref`: the inode has no links.
pub(super) const NOWHERE: InodeId = InodeId(0);
/// In `Inode::backref`: the inode has several links, which are listed in `Store::hard_links`.
pub(super) const SEVERAL: InodeId = InodeId(u64::MAX);
/// Maximum size of `Store::invalidated`.
const INVALIDATED_MAX: usize = 4096;

/// A resolved shared inode: one that is visible in a fork but has no record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shared {
    /// The frozen inode that backs it.
    pub frozen: InodeId,
    /// Its parent directory within the fork.
    pub parent: InodeId,
    /// Its nearest ancestor that has a record.
    pub fork: InodeId,
}

/// A directory entry with its name and backing inode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NamedEntry<'a> {
    pub name: &'a NameBytes,
    pub entry: Entry,
    /// The inode that holds the record. It is frozen if the entry is shared.
    pub backing_ino: InodeId,
}

impl<'a> NamedEntry<'a> {
    fn private((name, entry): (&'a NameBytes, Entry)) -> Self {
        NamedEntry { name, entry, backing_ino: entry.ino }
    }

    /// Gives a frozen entry the inode number that it has in `directory`, which shares the entry.
    fn in_fork(self, directory: InodeId) -> Self {
        let ino = InodeId(directory.0 + self.entry.cookie.0);
        NamedEntry { entry: Entry { ino, ..self.entry }, ..self }
    }
}

/// Reading.
impl Store {
    /// Whether no fork shares entries, so that every inode has a record.
    pub(crate) fn shares_nothing(&self) -> bool {
        self.forks.is_empty()
    }

    /// Whether any file has several hard links.
    pub(crate) fn has_hard_links(&self) -> bool {
        !self.hard_links.is_empty()
    }

    /// The directories that have their own record and share entries with a frozen directory.
    pub(crate) fn forks(&self) -> impl Iterator<Item = InodeId> {
        self.forks.iter().copied()
    }

    /// The next directory that has a record and any private or shared entries.
    pub(crate) fn next_directory(&self, after: InodeId) -> Option<InodeId> {
        let first = InodeId(after.0.checked_add(1)?);
        let entry = self.all_entries_after(Some((first, NameBytes::default()))).next();
        let fork = self.forks.range(first..).next().copied();
        entry.map(|(directory, ..)| directory).into_iter().chain(fork).min()
    }

    pub(crate) fn has_record(&self, ino: InodeId) -> bool {
        self.inodes.contains(ino)
    }

    /// Resolves a shared inode. Returns `None` if the inode has a record or does not exist.
    pub(crate) fn shared(&self, ino: InodeId) -> Option<Shared> {
        self.search(ino, |_| {})
    }

    /// Resolves a shared inode, calling `visit` with each frozen directory on the way.
    fn search(&self, ino: InodeId, mut visit: impl FnMut(InodeId)) -> Option<Shared> {
        let fork = *self.forks.range(..ino).next_back()?;
        let sharing = self.own_directory(fork)?.sharing()?;
        if ino.0 - fork.0 > sharing.shared_up_to || self.has_record(ino) {
            return None;
        }
        let mut directory_ino = sharing.base;
        let mut parent = fork;
        loop {
            visit(directory_ino);
            let mut before =
                self.entries.in_cookie_range(directory_ino, Cookie(0), Cookie(ino.0 - parent.0));
            let (_, Entry { ino: frozen, cookie }) = before.next_back()?;
            let child = InodeId(parent.0 + cookie.0);
            if child == ino {
                return Some(Shared { frozen, parent, fork });
            }
            (directory_ino, parent) = (frozen, child);
        }
    }

    /// Whether the hard links recorded for this shared file or subtree still existed in the
    /// directory that was forked. If that directory was itself a fork, the earlier forking had
    /// already broken the links. Returns false for an inode that shares nothing, whose own link
    /// count is authoritative.
    pub(crate) fn has_intact_hard_links(&self, ino: InodeId) -> bool {
        let has_intact_links = |frozen: InodeId| {
            let frozen = self.own_directory(frozen).and_then(Inode::frozen);
            frozen.is_some_and(|frozen| frozen.hard_links == HardLinks::Here)
        };
        let mut all_intact = true;
        match self.search(ino, |directory_ino| all_intact &= has_intact_links(directory_ino)) {
            Some(Shared { frozen, .. }) => {
                let is_file = self.inodes.get(frozen).is_some_and(|inode| !inode.is_directory());
                all_intact && (is_file || has_intact_links(frozen))
            }
            None => self
                .shared_entries(ino)
                .is_some_and(|(directory_ino, _)| has_intact_links(directory_ino)),
        }
    }

    /// The number under which the inode's slots and extended attributes are stored.
    pub(super) fn backing_ino(&self, ino: InodeId) -> InodeId {
        if self.shares_nothing() {
            return ino;
        }
        self.shared(ino).map_or(ino, |shared| shared.frozen)
    }

    /// The frozen directory whose entries `directory` shares, and the last shared cookie.
    pub(super) fn shared_entries(&self, directory: InodeId) -> Option<(InodeId, Cookie)> {
        if self.shares_nothing() {
            return None;
        }
        match self.own_directory(directory) {
            Some(inode) => {
                let sharing = inode.sharing().filter(|sharing| sharing.shared_up_to > 0)?;
                Some((sharing.base, Cookie(sharing.shared_up_to)))
            }
            None => Some((self.shared(directory)?.frozen, Cookie(u64::MAX))),
        }
    }

    fn private_entries_after(
        &self,
        directory: InodeId,
        after: &[u8],
    ) -> impl Iterator<Item = NamedEntry<'_>> {
        self.entries.after(directory, after).map(NamedEntry::private)
    }

    /// A directory's private and shared entries in name order, starting after `after`.
    pub(crate) fn entries_after(
        &self,
        directory: InodeId,
        after: &[u8],
    ) -> impl Iterator<Item = NamedEntry<'_>> {
        let (directory_ino, last) = self.shared_entries(directory).unwrap_or_default();
        // In a frozen directory, cookie order equals name order.
        let shared = self
            .private_entries_after(directory_ino, after)
            .take_while(move |dirent| dirent.entry.cookie <= last);
        let shared = shared.map(move |dirent| dirent.in_fork(directory));
        merged(shared, self.private_entries_after(directory, after), |dirent| dirent.name)
    }

    /// A directory's private and shared entries in cookie order, starting after `after`.
    pub(crate) fn entries_after_cookie(
        &self,
        directory: InodeId,
        after: Cookie,
    ) -> impl Iterator<Item = NamedEntry<'_>> {
        let in_cookie_range = |directory_ino, last| {
            self.entries.in_cookie_range(directory_ino, after, last).map(NamedEntry::private)
        };
        // Shared entries have lower cookies than private ones.
        let (directory_ino, last) = self.shared_entries(directory).unwrap_or_default();
        let shared =
            in_cookie_range(directory_ino, last).map(move |dirent| dirent.in_fork(directory));
        shared.chain(in_cookie_range(directory, Cookie(u64::MAX)))
    }

    /// Returns the inode's backing record and, if the inode is shared, how it was resolved.
    pub(crate) fn find(&self, ino: InodeId) -> Option<(Cow<'_, Inode>, Option<Shared>)> {
        match self.inodes.get(ino) {
            Some(inode) => Some((inode, None)),
            None => {
                let shared = self.shared(ino)?;
                Some((self.inodes.get(shared.frozen)?, Some(shared)))
            }
        }
    }

    /// The cookie, name and frozen inode of the directory's last shared entry.
    pub(crate) fn last_shared_entry(
        &self,
        directory: InodeId,
    ) -> Option<(Cookie, NameBytes, InodeId)> {
        let (directory_ino, last) = self.shared_entries(directory)?;
        let (name, entry) =
            self.entries.in_cookie_range(directory_ino, Cookie(0), last).next_back()?;
        Some((entry.cookie, name.clone(), entry.ino))
    }

    /// The name of the private entry with the highest cookie.
    pub(crate) fn last_name(&self, directory: InodeId) -> Option<&NameBytes> {
        self.entries
            .in_cookie_range(directory, Cookie(0), Cookie(u64::MAX))
            .next_back()
            .map(|(name, _)| name)
    }

    /// The distinct directories that link to the inode.
    pub(crate) fn directories_of(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        let linked_in = match self.inodes.get(ino) {
            Some(inode) => inode.linked_in(),
            None => self.shared(ino).map_or(NOWHERE, |shared| shared.parent),
        };
        let one = Some(linked_in).filter(|linked_in| !matches!(*linked_in, NOWHERE | SEVERAL));
        let hard_links = match linked_in {
            SEVERAL => (ino, NOWHERE)..=(ino, SEVERAL),
            _ => (SEVERAL, SEVERAL)..=(SEVERAL, SEVERAL),
        };
        one.into_iter()
            .chain(self.hard_links.range(hard_links).map(|((_, directory), _)| *directory))
    }

    /// The directory's frozen image, which may be unfinished.
    pub(crate) fn image(&self, directory: InodeId) -> Option<InodeId> {
        let sharing = self.own_directory(directory)?.sharing()?;
        Some(sharing.image).filter(|image| *image != NOWHERE)
    }

    /// The directory's newest finished image, even if the directory has changed since.
    pub(crate) fn newest_image(&self, directory: InodeId) -> Option<InodeId> {
        let all = (directory, NOWHERE)..=(directory, SEVERAL);
        self.images_by_source.range(all).next_back().map(|(_, image)| *image)
    }

    /// The directories that have this frozen one as their `image`.
    pub(crate) fn directories_with_image(&self, image: InodeId) -> impl Iterator<Item = InodeId> {
        let all = (image, NOWHERE)..=(image, SEVERAL);
        self.images.range(all).map(|(_, directory)| *directory)
    }

    /// Whether a frozen directory is only cached as an image, and no fork or frozen parent uses it.
    pub(crate) fn is_unused_image(&self, frozen: InodeId) -> bool {
        self.unused_images.contains(&frozen)
    }

    /// Whether any of these inodes has a record.
    pub(crate) fn has_records_between(&self, first: InodeId, last: InodeId) -> bool {
        let before = first.0.checked_sub(1).map(InodeId);
        self.inodes.after(before).next().is_some_and(|(ino, _)| ino <= last)
    }

    /// The directory's private (unshared) entries in name order.
    pub(crate) fn private_entries(
        &self,
        directory: InodeId,
    ) -> impl Iterator<Item = (NameBytes, InodeId)> {
        self.private_entries_after(directory, b"")
            .map(|dirent| (dirent.name.clone(), dirent.backing_ino))
    }
}

/// Whether the directory caches an image, totals or a subtree ID.
pub(super) fn has_subtree_cache(directory: &Inode) -> bool {
    let is_cached = |sharing: &Sharing| {
        sharing.image != NOWHERE || sharing.sums.is_some() || sharing.subtree_id > 0
    };
    directory.sharing().is_some_and(is_cached)
}

/// Changes.
impl Store {
    /// Updates the inode's back pointer for a new link.
    pub(super) fn index_link(&mut self, directory: InodeId, ino: InodeId) {
        if is_frozen(directory) {
            return;
        }
        self.inodes.update(ino, |inode| {
            inode.invalidate_quota();
            let first = inode.linked_in();
            inode.set_linked_in(SEVERAL);
            match first {
                NOWHERE => inode.set_linked_in(directory),
                SEVERAL => *self.hard_links.entry((ino, directory)).or_default() += 1,
                first => {
                    self.hard_links.insert((ino, first), 1);
                    *self.hard_links.entry((ino, directory)).or_default() += 1;
                }
            }
        });
    }

    /// Updates the inode's back pointer for a removed link.
    pub(super) fn unindex_link(&mut self, directory: InodeId, ino: InodeId) {
        if is_frozen(directory) {
            return;
        }
        self.inodes.update(ino, |inode| {
            inode.invalidate_quota();
            if inode.linked_in() != SEVERAL {
                inode.set_linked_in(NOWHERE);
                return;
            }
            decrement(&mut self.hard_links, &(ino, directory), 1);
            let mut left = self.hard_links.range((ino, NOWHERE)..=(ino, SEVERAL));
            if let (Some((&(_, last), 1)), None) = (left.next(), left.next()) {
                inode.set_linked_in(last);
                self.hard_links.remove(&(ino, last));
            }
        });
    }

    /// Changes an inode in place, and invalidates the cached images and totals that cover it. Does
    /// nothing if the inode has no record.
    pub(crate) fn update_inode(&mut self, ino: InodeId, change: impl FnOnce(&mut Inode)) {
        self.invalidate_caches_with(ino);
        let is_changed = self.change_inode(ino, change);
        assert!(
            is_changed || self.backing_ino(ino) == ino,
            "an inode must be unshared before it changes"
        );
    }

    /// Drops the cached images and totals that include the inode.
    fn invalidate_caches_with(&mut self, ino: InodeId) {
        if !self.images.is_empty()
            && let Some(inode) = self.inodes.get(ino)
        {
            match inode.linked_in() {
                _ if inode.is_directory() => self.invalidate_caches(ino),
                SEVERAL if self.invalidated.contains(&ino) => {}
                SEVERAL => {
                    let directories: Vec<InodeId> = self.directories_of(ino).collect();
                    directories.into_iter().for_each(|directory| self.invalidate_caches(directory));
                    if self.invalidated.len() >= INVALIDATED_MAX {
                        self.invalidated.clear();
                    }
                    self.invalidated.insert(ino);
                }
                directory => self.invalidate_caches(directory),
            }
        }
    }

    /// Drops the cached images and totals of the directory and its ancestors.
    pub(crate) fn invalidate_caches(&mut self, mut directory: InodeId) {
        // A directory's cache is built from the caches of its subdirectories. The loop can
        // therefore stop at the first directory without a cache: no ancestor's cache includes that
        // directory.
        while let Some(inode) =
            self.own_directory(directory).filter(|inode| has_subtree_cache(inode))
        {
            let parent = inode.linked_in();
            self.release_image(directory);
            self.change_sharing(directory, |sharing| {
                (sharing.sums, sharing.subtree_id) = (None, 0)
            });
            directory = parent;
        }
    }

    /// Drops a directory's cached image, but keeps its subtree ID and totals.
    pub(crate) fn release_image(&mut self, directory: InodeId) {
        if let Some(image) = self.image(directory) {
            self.change_sharing(directory, |sharing| sharing.image = NOWHERE);
            self.change_refcounts(image, |frozen| frozen.images -= 1);
        }
    }

    /// Updates a directory's [`Sharing`], allocating or freeing it as needed.
    pub(crate) fn change_sharing(&mut self, directory: InodeId, change: impl FnOnce(&mut Sharing)) {
        self.change_inode(directory, |inode| {
            let Some(directory) = inode.directory_mut() else { return };
            let mut sharing = directory.sharing.take().unwrap_or_default();
            change(&mut sharing);
            directory.sharing = Some(sharing).filter(|sharing| **sharing != Sharing::default());
        });
    }

    /// Updates a frozen directory's reference counts. At zero it becomes an orphan and is reaped.
    pub(crate) fn change_refcounts(&mut self, frozen: InodeId, change: impl FnOnce(&mut Frozen)) {
        self.change_inode(frozen, |inode| {
            let Some(frozen) = inode.frozen_mut() else { return };
            change(frozen);
            if frozen.references == 0 && frozen.images == 0 {
                inode.links = 0;
            }
        });
    }

    /// Adds a reference to an existing chunk.
    pub(crate) fn add_reference(&mut self, hash: ChunkHash) {
        let key = Key::Chunk(hash);
        let Some(chunk) = self.chunks.get_mut(&hash) else { return };
        if self.undo.needs_old(&key) {
            self.undo.push(key.clone(), Some(Record::Chunk(chunk.clone())));
        }
        if let Some(capture) = self.capture.as_mut().filter(|capture| capture.needs_old(&key)) {
            capture.keep(key, Some(Record::Chunk(chunk.clone())));
        }
        self.hash = self.hash.wrapping_sub(chunk.digest(&hash));
        chunk.references += 1;
        self.hash = self.hash.wrapping_add(chunk.digest(&hash));
    }
}
