//! Forks (copy-on-write clones of a subtree), directory snapshots, and subtree removal.
//!
//! Forking first freezes the source into an immutable image (`freeze`). The fork itself is a single
//! directory record that shares the image's entries. Before anything in a fork changes, it gets
//! records of its own (`unshare`). A snapshot is a read-only fork in a `.snap` directory
//! (`snap_dir`). `tables/sharing.rs` describes the data structures.
//!
//! A directory may have a million entries, so freezing and unsharing are incremental. When a log
//! entry exhausts its work budget, the operation returns `Unfinished` and the leader proposes it
//! again. Partial work is kept, but is invisible to clients.

mod freeze;
mod own_entries;
mod quotas;
mod remove;
mod reuse;
mod snap_dir;
mod unshare;
mod usage;

use std::borrow::Cow;
use std::ops::RangeInclusive;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Timestamp};
use dfs_proto::wire::names::LINKS_MAX;
use dfs_proto::wire::namespace::{Fork, OpReply, Origin};
use dfs_proto::wire::quota::CONFINED_ROOT;

use crate::namespace::ops::directory::{DirectoryChange, NAME_CHARGE};
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Entry, HardLinks, Inode, Sharing};

impl Namespace {
    /// Freezes the source and links a fork of it into the parent directory.
    pub(super) fn fork(&mut self, fork: &Fork, now: Timestamp) -> Result<OpReply, Status> {
        let Fork { source, parent, name, required_owner, .. } = fork;
        name.check()?;
        let parent_inode = self.live_directory(*parent)?;
        let is_snapshot = parent_inode.is_snap_dir();
        if self.store.entry(*parent, name.as_bytes()).is_some() {
            return Err(Status::Exists);
        }
        if parent_inode.links >= LINKS_MAX {
            return Err(Status::TooManyLinks);
        }
        if self.live_directory(*source)?.is_snap_dir() {
            return Err(Status::InvalidArgument);
        }
        let is_root = *required_owner == Some(CONFINED_ROOT);
        if is_snapshot && !is_root {
            self.check_owner(*source, *required_owner)?;
        }
        #[cfg(test)]
        if self.parts.forks_eagerly {
            if self.has_quotas_below_eagerly(*source) && self.store.quota_of(*parent).is_some() {
                return Err(Status::OtherQuota);
            }
            let last = self.header.last_inode;
            let numbers = self.copy_eagerly(*source, InodeId(last + 1), *parent);
            self.header.last_inode += numbers + 1;
            while self.measure(InodeId(last + 1)) == Err(Status::Unfinished) {}
            return self.link_fork(fork, InodeId(last + 1), now);
        }
        let image = self.freeze_and_record_cost(*source)?;
        let owner = self.cached_totals(image).and_then(|totals| totals.owner);
        if !is_snapshot && required_owner.is_some() && *required_owner != owner {
            return Err(Status::NotPermitted);
        }
        self.check_space(name.as_bytes().len() as u64 + NAME_CHARGE)?;
        self.check_fork_quota(image, fork)?;
        if self.has_quotas_below(image) && self.store.quota_of(*parent).is_some() {
            return Err(Status::OtherQuota);
        }
        let frozen = self.store.directory(image).and_then(Inode::directory).ok_or(Status::Stale)?;
        let numbers = u32::try_from(frozen.cookie + 1).map_err(|_| Status::TooLong)?;
        let ino = InodeId(self.header.take_block(numbers)?.after.0 + 1);
        self.put_fork(image, ino, *parent);
        self.link_fork(fork, ino, now)
    }

    fn link_fork(&mut self, fork: &Fork, ino: InodeId, now: Timestamp) -> Result<OpReply, Status> {
        let change = DirectoryChange { entries: 1, subdirectories: 1 };
        let cookie = self.update_directory(fork.parent, change, now);
        // The ctime records when the fork was created.
        self.store.change_inode(ino, |inode| inode.ctime = now.into());
        if fork.is_partial {
            self.store.change_sharing(ino, |sharing| sharing.is_partial = true);
        }
        self.store.put_entry(fork.parent, fork.name.as_bytes(), Some(Entry { ino, cookie }));
        self.charge_link(fork.parent, ino);
        self.charge_snapshot(fork, ino);
        self.activate_quota(ino);
        let attributes = self.attributes(ino)?;
        Ok(OpReply::Entry { attributes, created: true, write_granted: false })
    }

    /// Creates one directory of a fork: either the root, or a subdirectory that is being unshared.
    /// The new directory copies the attributes of `frozen` and shares the entries of `frozen`.
    /// Returns the budget used for extended attributes.
    fn put_fork(&mut self, frozen: InodeId, ino: InodeId, parent: InodeId) -> usize {
        let Some(mut inode) = self.store.inode(frozen).map(Cow::into_owned) else { return 0 };
        inode.backref = Default::default();
        let shared_directories = inode.links.saturating_sub(2);
        let mut shares_entries = false;
        let mut image = frozen;
        if let Some(directory) = inode.directory_mut() {
            let state = directory.frozen.as_deref().cloned().unwrap_or_default();
            // The new directory is identical to `frozen`, so cache `frozen` as its image in case it
            // is forked in turn. The exception is an image with hard links, which does not match
            // because forking turns those links into separate files.
            image = if state.hard_links == HardLinks::Here { InodeId(0) } else { frozen };
            let mut sharing = Sharing { image, subtree_id: state.subtree_id, ..Sharing::default() };
            sharing.copy_quota(self.quota_policy(frozen));
            shares_entries = directory.entries > 0;
            if shares_entries {
                (sharing.base, sharing.shared_up_to) = (frozen, directory.cookie);
                (sharing.shared_entries, sharing.shared_directories) =
                    (directory.entries, shared_directories);
            }
            (directory.parent, directory.frozen) = (parent, None);
            directory.sharing = Some(Box::new(sharing));
        }
        self.store.put_inode(ino, inode);
        self.store.change_refcounts(frozen, |frozen| {
            frozen.references += u64::from(shares_entries);
            frozen.images += u64::from(image != InodeId(0));
        });
        self.copy_xattrs(frozen, ino)
    }

    /// The inode numbers of the directory `fork` and of the shared inodes below it. `fork` may be
    /// any directory in a fork. Shared inodes have no records, so they disappear when that
    /// directory is freed. Returns `None` unless the directory has its own record and still shares
    /// entries.
    pub fn shared_inode_range(&self, fork: InodeId) -> Option<RangeInclusive<InodeId>> {
        let sharing =
            self.store.directory(fork)?.sharing().filter(|sharing| sharing.shared_up_to > 0)?;
        Some(fork..=InodeId(fork.0 + sharing.shared_up_to))
    }

    /// Whether freeing the inode may free others: its entries, or a frozen directory that it uses.
    pub(crate) fn refers_to_inodes(&self, ino: InodeId) -> bool {
        let sharing = self.store.directory(ino).and_then(|directory| directory.sharing());
        self.has_entries(ino)
            || sharing.is_some_and(|sharing| sharing.shared_up_to > 0 || sharing.image.0 > 0)
    }

    /// For a shared inode, returns the nearest ancestor directory that has its own record, which
    /// need not be the fork's root. For any other inode, returns `ino`.
    pub fn enclosing_fork(&self, ino: InodeId) -> InodeId {
        self.store.shared(ino).map_or(ino, |shared| shared.fork)
    }

    /// Identifies the inode's content across forks and snapshots. See [`Origin`].
    pub(super) fn origin(&self, ino: InodeId) -> Origin {
        let Some(inode) = self.store.inode(ino) else { return Origin::default() };
        if inode.is_directory() {
            let cached_id = inode.sharing().map_or(0, |sharing| sharing.subtree_id);
            let number = inode.frozen().map_or(cached_id, |frozen| frozen.subtree_id);
            return Origin { number, had_links: self.store.has_intact_hard_links(ino) };
        }
        match inode.backref.source() {
            Some((InodeId(number), had_links)) => {
                Origin { number, had_links: had_links && self.store.has_intact_hard_links(ino) }
            }
            None => Origin { number: ino.0, had_links: inode.links > 1 },
        }
    }
}
