//! Directory operations: create, link, unlink, rmdir and rename, with the semantics and error codes
//! of a local Linux file system.
//!
//! Every operation finishes validating before it changes anything. The checks run in the same order
//! as in Linux, so applications see the same errors.

use std::borrow::Cow;

use dfs_proto::status::Status;
use dfs_proto::types::{Cookie, InodeId, Timestamp};
use dfs_proto::wire::names::{LINKS_MAX, check_removed, renamed_cookie};
use dfs_proto::wire::namespace::{NewKind, OpReply, RenameMode};
use dfs_proto::wire::quota::QuotaUsage;

use super::quota_charges::metadata_blocks;
use crate::namespace::command::Effect;
use crate::namespace::state::{DirName, Namespace};
use crate::namespace::tables::{Entry, Inode};

/// Maximum depth of the source and target of a directory rename. No absolute path reaches this
/// depth, because Linux limits paths to 4,096 bytes.
pub(super) const DEPTH_MAX: usize = 4096;

/// Memory charged for a new directory entry, excluding its name. Covers the entry, inode and write
/// delegation records.
pub(in crate::namespace) const NAME_CHARGE: u64 = 512;

/// Parameters of an inode to create.
pub(in crate::namespace) struct NewInode<'a> {
    /// The inode number chosen by the client, or `None` to allocate one.
    pub ino: Option<InodeId>,
    pub kind: &'a NewKind,
    pub mode: u16,
    /// Bits that are removed from the mode, unless the directory has a default ACL.
    pub umask: u16,
    pub uid: u32,
    pub gid: u32,
    pub exclusive: bool,
    /// If the create comes from a client's journal (see `journal.rs`), the bytes left in the
    /// session's space reservation; otherwise 0. An inode that fits into the reservation skips the
    /// space check.
    pub reserved: u64,
}

/// How adding or removing an entry changes its directory.
pub(in crate::namespace) struct DirectoryChange {
    pub entries: i64,
    pub subdirectories: i64,
}

impl Namespace {
    /// Returns the directory, unless it was removed.
    pub(in crate::namespace) fn live_directory(&self, ino: InodeId) -> Result<&Inode, Status> {
        match self.store.directory(ino) {
            Some(inode) if inode.links > 0 => Ok(inode),
            None if self.exists(ino) => Err(Status::NotDirectory),
            _ => Err(Status::NotFound),
        }
    }

    pub(in crate::namespace) fn entry_inode(
        &self,
        at: DirName,
    ) -> Result<(Entry, Cow<'_, Inode>), Status> {
        at.name.check()?;
        self.live_directory(at.parent)?;
        let entry = self.store.entry(at.parent, at.name.as_bytes()).ok_or(Status::NotFound)?;
        let inode = self.store.inode(entry.ino).expect("an entry refers to an existing inode");
        Ok((entry, inode))
    }

    fn set_entry(&mut self, at: DirName, entry: Entry) {
        self.store.put_entry(at.parent, at.name.as_bytes(), Some(entry));
    }

    /// Removes the entry for `ino` from its directory. The inode keeps its link count.
    fn clear_entry(&mut self, at: DirName, ino: InodeId, now: Timestamp) {
        let subdirectories = -i64::from(self.is_directory(ino));
        self.store.put_entry(at.parent, at.name.as_bytes(), None);
        self.update_directory(at.parent, DirectoryChange { entries: -1, subdirectories }, now);
    }

    /// Adds an entry for `ino` to a directory, and charges it to the quota.
    fn add_name(&mut self, at: DirName, ino: InodeId, subdirectories: i64, now: Timestamp) {
        let change = DirectoryChange { entries: 1, subdirectories };
        let cookie = self.update_directory(at.parent, change, now);
        self.set_entry(at, Entry { ino, cookie });
        self.charge_link(at.parent, ino);
    }

    /// Updates a directory after its entries changed. Returns the readdir cookie for a new entry.
    pub(in crate::namespace) fn update_directory(
        &mut self,
        directory: InodeId,
        change: DirectoryChange,
        now: Timestamp,
    ) -> Cookie {
        let mut cookie = Cookie(0);
        self.store.update_inode(directory, |inode| {
            inode.version += 1;
            (inode.mtime, inode.ctime) = (now.into(), now.into());
            inode.links = inode.links.saturating_add_signed(change.subdirectories as i32);
            if let Some(directory) = inode.directory_mut() {
                directory.entries = directory.entries.saturating_add_signed(change.entries);
                directory.cookie += 1;
                cookie = Cookie(directory.cookie);
            }
        });
        cookie
    }

    /// Decrements the link count. A directory has a single name, so its count drops to 0.
    pub(in crate::namespace) fn remove_link(&mut self, ino: InodeId, now: Timestamp) {
        let mut orphan = false;
        // For copy-on-write forks, a directory caches an immutable copy of itself, called an image.
        // Removing this link does not affect the images of other directories that link to the file.
        // So use `change_inode`, which does not invalidate them.
        self.store.change_inode(ino, |inode| {
            inode.version += 1;
            inode.ctime = now.into();
            inode.links = if inode.is_directory() { 0 } else { inode.links - 1 };
            orphan = inode.links == 0;
        });
        if orphan {
            self.effects.push(Effect::Orphaned(ino));
        }
    }

    pub(in crate::namespace) fn create(
        &mut self,
        at: DirName,
        new: NewInode,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        at.name.check()?;
        let parent = self.live_directory(at.parent)?;
        if parent.is_snap_dir() {
            return Err(Status::NotPermitted);
        }
        let is_directory = matches!(new.kind, NewKind::Directory);
        if let Some(entry) = self.store.entry(at.parent, at.name.as_bytes()) {
            if new.exclusive || !matches!(new.kind, NewKind::File) {
                return Err(Status::Exists);
            }
            return Ok(OpReply::Entry {
                attributes: self.attributes(entry.ino)?,
                created: false,
                write_granted: false,
            });
        }
        new.kind.check()?;
        let text_bytes = at.name.as_bytes().len() + new.kind.target().len();
        if is_directory && parent.links >= LINKS_MAX {
            return Err(Status::TooManyLinks);
        }
        let inherited = self.inherit(at.parent, new.kind, new.mode, new.umask);
        let growth = text_bytes as u64 + inherited.memory_bytes() + NAME_CHARGE;
        if growth > new.reserved {
            self.check_space(growth)?;
        }
        let blocks = metadata_blocks(new.kind.target().len() + inherited.record_bytes());
        // A client chooses the inode number only for a journaled create. The application has
        // already seen that create succeed, so a quota must not reject it.
        if new.ino.is_none() {
            self.check_quota(at.parent, QuotaUsage { names: 1, blocks: blocks.into() })?;
        }
        let (mode, gid) =
            new.kind.mode_and_group((inherited.mode, new.gid), (parent.mode, parent.gid));
        let mut inode = Inode::new(new.kind.clone(), at.parent, mode, new.uid, gid, now);
        inode.replicas = parent.replicas;
        inode.metadata_blocks = blocks;
        let ino = match new.ino {
            Some(ino) => ino,
            None => self.header.assign_inode()?,
        };
        self.store.put_inode(ino, inode);
        self.store_inherited(ino, &inherited);
        self.add_name(at, ino, i64::from(is_directory), now);
        self.maybe_inject_panic(at.name);
        // Read the attributes last: the quota flag depends on where the inode is linked.
        let attributes = self.attributes(ino)?;
        Ok(OpReply::Entry { attributes, created: true, write_granted: false })
    }

    /// Creates a hard link. See [`NewInode::reserved`] for `reserved`.
    pub(in crate::namespace) fn link(
        &mut self,
        ino: InodeId,
        at: DirName,
        reserved: u64,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        at.name.check()?;
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        if self.live_directory(at.parent)?.is_snap_dir() {
            return Err(Status::NotPermitted);
        }
        if self.store.entry(at.parent, at.name.as_bytes()).is_some() {
            return Err(Status::Exists);
        }
        if inode.is_directory() {
            return Err(Status::NotPermitted);
        }
        if inode.links == 0 {
            return Err(Status::NotFound);
        }
        if inode.links >= LINKS_MAX {
            return Err(Status::TooManyLinks);
        }
        let growth = at.name.as_bytes().len() as u64 + NAME_CHARGE;
        if growth > reserved {
            self.check_space(growth)?;
        }
        let change = |inode: &mut Inode| {
            inode.version += 1;
            inode.links += 1;
            inode.ctime = now.into();
        };
        match inode.links {
            // The file becomes hard-linked, which the images cached for forks must record.
            // `update_inode` invalidates the images that contain the existing link.
            1 => self.store.update_inode(ino, change),
            _ => _ = self.store.change_inode(ino, change),
        }
        self.add_name(at, ino, 0, now);
        let attributes = self.attributes(ino)?;
        Ok(OpReply::Entry { attributes, created: true, write_granted: false })
    }

    pub(in crate::namespace) fn unlink(
        &mut self,
        at: DirName,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let (entry, inode) = self.entry_inode(at)?;
        check_removed(inode.is_directory(), false)?;
        self.remove_entry(at, entry, now);
        Ok(OpReply::Done)
    }

    pub(in crate::namespace) fn rmdir(
        &mut self,
        at: DirName,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let (entry, inode) = self.entry_inode(at)?;
        check_removed(inode.is_directory(), true)?;
        let is_snap_dir = inode.is_snap_dir();
        if self.has_entries(entry.ino) {
            return Err(Status::NotEmpty);
        }
        if is_snap_dir {
            self.remove_snap_dir(at.parent, now);
            return Ok(OpReply::Done);
        }
        self.remove_entry(at, entry, now);
        Ok(OpReply::Done)
    }

    pub(in crate::namespace) fn remove_entry(&mut self, at: DirName, entry: Entry, now: Timestamp) {
        self.uncharge_link(at.parent, entry.ino);
        self.clear_entry(at, entry.ino, now);
        self.remove_link(entry.ino, now);
        self.record_orphan_quota(at.parent, entry.ino);
    }

    /// Whether `ino` is `directory` or one of its ancestors. Errors: `Loop` if `directory` is
    /// deeper than `DEPTH_MAX`, because a longer search would delay all other requests.
    fn is_ancestor(&self, ino: InodeId, mut directory: InodeId) -> Result<bool, Status> {
        for _ in 0..DEPTH_MAX {
            if directory == ino {
                return Ok(true);
            }
            match self.parent(directory) {
                Some(parent) if parent != directory => directory = parent,
                _ => return Ok(false),
            }
        }
        Err(Status::Loop)
    }

    pub(in crate::namespace) fn rename(
        &mut self,
        from: DirName,
        to: DirName,
        mode: RenameMode,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        to.name.check()?;
        let (source, source_inode) = self.entry_inode(from)?;
        if source_inode.is_snap_dir() {
            return Err(Status::NotPermitted);
        }
        let target_parent = self.live_directory(to.parent)?;
        let target = self.store.entry(to.parent, to.name.as_bytes());
        let changes_parent = from.parent != to.parent;
        let source_is_directory = source_inode.is_directory();
        match (mode, target) {
            (RenameMode::NoReplace, Some(_)) => return Err(Status::Exists),
            (RenameMode::Exchange, None) => return Err(Status::NotFound),
            _ => {}
        }
        if changes_parent && source_is_directory && self.is_ancestor(source.ino, to.parent)? {
            return Err(Status::InvalidArgument);
        }
        let target_inode = target.and_then(|target| self.store.inode(target.ino));
        let target_inode = target_inode.as_deref();
        let target_is_directory = target_inode.is_some_and(Inode::is_directory);
        let exchanged = target_inode.filter(|_| mode == RenameMode::Exchange);
        if target_inode.is_some_and(Inode::is_snap_dir)
            || target_parent.is_snap_dir() && !self.may_enter_snap_dir(&source_inode)
            || self.is_snap_dir(from.parent)
                && exchanged.is_some_and(|inode| !self.may_enter_snap_dir(inode))
        {
            return Err(Status::NotPermitted);
        }
        if let Some(target) = target.filter(|_| changes_parent && target_is_directory)
            && self.is_ancestor(target.ino, from.parent)?
        {
            return Err(if mode == RenameMode::Exchange {
                Status::InvalidArgument
            } else {
                Status::NotEmpty
            });
        }
        if target.is_some_and(|target| target.ino == source.ino) {
            return Ok(OpReply::Done); // Two links to the same inode: POSIX requires both to remain.
        }
        let exchange = mode == RenameMode::Exchange;
        if let Some(target) = target_inode.filter(|_| !exchange) {
            check_removed(target.is_directory(), source_is_directory)?;
        }
        if !exchange && target.is_some_and(|target| self.has_entries(target.ino)) {
            return Err(Status::NotEmpty);
        }
        // Whether a parent gets one more subdirectory. Each one adds a link to its parent.
        let gains = |new_is_directory: bool, old_is_directory: bool| {
            changes_parent && new_is_directory && !old_is_directory
        };
        if gains(source_is_directory, target_is_directory) && target_parent.links >= LINKS_MAX {
            return Err(Status::TooManyLinks);
        }
        if exchange
            && gains(target_is_directory, source_is_directory)
            && self.live_directory(from.parent)?.links >= LINKS_MAX
        {
            return Err(Status::TooManyLinks);
        }
        self.check_quota_boundary(source.ino, from.parent, to.parent)?;
        if let Some(target) = target.filter(|_| exchange) {
            self.check_quota_boundary(target.ino, to.parent, from.parent)?;
        }
        let crosses_quota = self.store.quota_of(from.parent) != self.store.quota_of(to.parent);
        match target.filter(|_| exchange) {
            Some(target) => self.exchange(from, source, to, target, now),
            None => self.move_entry(from, source, to, target, now),
        }
        if crosses_quota {
            self.on_quota_crossed(source.ino);
            if let Some(target) = target.filter(|_| exchange) {
                self.on_quota_crossed(target.ino);
            }
        }
        Ok(OpReply::Done)
    }

    fn move_entry(
        &mut self,
        from: DirName,
        source: Entry,
        to: DirName,
        target: Option<Entry>,
        now: Timestamp,
    ) {
        let replaced = target.map(|target| target.ino);
        self.transfer_usage(source.ino, replaced, from.parent, to.parent);
        let subdirectories = i64::from(self.is_directory(source.ino));
        self.clear_entry(from, source.ino, now);
        // If a directory replaces another, the parent loses one link and gains one.
        let replaced = target.is_some();
        let change = DirectoryChange {
            entries: i64::from(!replaced),
            subdirectories: if replaced { 0 } else { subdirectories },
        };
        let new_cookie = self.update_directory(to.parent, change, now);
        let moved = (from.parent == to.parent).then_some(source.cookie);
        let cookie = renamed_cookie(target.map(|target| target.cookie), moved, new_cookie);
        self.set_entry(to, Entry { ino: source.ino, cookie });
        self.update_moved_inode(source.ino, to.parent, now);
        if let Some(target) = target {
            self.remove_link(target.ino, now);
            self.record_orphan_quota(to.parent, target.ino);
        }
    }

    fn exchange(
        &mut self,
        from: DirName,
        source: Entry,
        to: DirName,
        target: Entry,
        now: Timestamp,
    ) {
        self.transfer_usage(source.ino, None, from.parent, to.parent);
        self.transfer_usage(target.ino, None, to.parent, from.parent);
        // Net number of subdirectories that move from `from.parent` to `to.parent`.
        let gain = if from.parent == to.parent {
            0
        } else {
            i64::from(self.is_directory(source.ino)) - i64::from(self.is_directory(target.ino))
        };
        for (parent, subdirectories) in [(from.parent, -gain), (to.parent, gain)] {
            self.update_directory(parent, DirectoryChange { entries: 0, subdirectories }, now);
        }
        self.set_entry(from, Entry { ino: target.ino, cookie: source.cookie });
        self.set_entry(to, Entry { ino: source.ino, cookie: target.cookie });
        self.update_moved_inode(source.ino, to.parent, now);
        self.update_moved_inode(target.ino, from.parent, now);
    }

    /// Updates an inode after it was moved or renamed.
    fn update_moved_inode(&mut self, ino: InodeId, parent: InodeId, now: Timestamp) {
        self.release_snapshot_charge(ino, parent);
        self.store.change_inode(ino, |inode| {
            inode.version += 1;
            inode.ctime = now.into();
            if let Some(directory) = inode.directory_mut() {
                directory.parent = parent;
            }
        });
    }
}
