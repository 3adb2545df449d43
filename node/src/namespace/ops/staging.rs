//! Atomic writes. As with `O_TMPFILE`, their data is staged in an orphan that the writer has open,
//! so no listing shows it, and garbage collection frees it if the writer disappears.

use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId, ROOT, SessionId, Timestamp};
use dfs_proto::wire::library::{Publish, StageFile, staged_tree_name};
use dfs_proto::wire::names::{check_removed, renamed_cookie};
use dfs_proto::wire::namespace::{NewKind, OpReply};
use dfs_proto::wire::quota::QuotaUsage;

use super::directory::{DirectoryChange, NAME_CHARGE, NewInode};
use super::quota_charges::metadata_blocks;
use crate::namespace::state::{DirName, Namespace};
use crate::namespace::tables::{Entry, Inode};

/// The parent of a staged tree, which distinguishes it from a removed one.
const NO_PARENT: InodeId = InodeId(0);
/// The writers of this many staged inodes are recorded. Further ones count as ordinary orphans.
const STAGED_MAX: usize = 4096;

impl Namespace {
    /// The session that staged the inode, unless that has been published. This is in the log,
    /// because a silent client cannot tell a new leader.
    pub(crate) fn staged_by(&self, ino: InodeId) -> Option<SessionId> {
        self.header.staged.get(&ino).copied()
    }

    pub(crate) fn has_staged(&self, session: SessionId) -> bool {
        self.header.staged.values().any(|writer| *writer == session)
    }

    /// The entry that a staged file would replace.
    fn replaced_entry(&self, at: DirName) -> Result<Option<Entry>, Status> {
        at.name.check()?;
        if self.live_directory(at.parent)?.is_snap_dir() {
            return Err(Status::NotPermitted);
        }
        Ok(self.store.entry(at.parent, at.name.as_bytes()))
    }

    pub(in crate::namespace) fn stage_file(
        &mut self,
        session: SessionId,
        new: &StageFile,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let old = self.replaced_entry(DirName { parent: new.parent, name: &new.name })?;
        let old = old.map(|entry| self.attributes(entry.ino)).transpose()?;
        let parent = self.live_directory(new.parent)?;
        let (inherited, uid, gid) = match old.map(|old| (old.kind, old)) {
            Some((FileKind::File, old)) => (self.inherit_from_replaced(&old), old.uid, old.gid),
            Some((FileKind::Directory, _)) => return Err(Status::IsDirectory),
            Some((FileKind::Symlink, _)) => return Err(Status::Loop),
            _ => {
                let (kind, mode) = (NewKind::File, new.mode & 0o777);
                let (_, gid) = kind.mode_and_group((mode, new.gid), (parent.mode, parent.gid));
                (self.inherit(new.parent, &kind, mode, new.umask), new.uid, gid)
            }
        };
        // This includes the entry, so that publishing cannot fail for lack of space.
        let name_bytes = new.name.as_bytes().len() as u64;
        self.check_space(name_bytes + inherited.memory_bytes() + NAME_CHARGE)?;
        let blocks = metadata_blocks(inherited.record_bytes());
        self.check_quota(new.parent, QuotaUsage { names: 1, blocks: blocks.into() })?;
        let mut inode = Inode::new(NewKind::File, new.parent, inherited.mode, uid, gid, now);
        (inode.links, inode.replicas, inode.metadata_blocks) = (0, parent.replicas, blocks);
        let ino = self.header.assign_inode()?;
        self.store.put_inode(ino, inode);
        self.store_inherited(ino, &inherited);
        self.record_orphan_quota(new.parent, ino);
        self.charge_orphan(ino);
        self.finish_staging(session, ino)
    }

    fn finish_staging(&mut self, session: SessionId, ino: InodeId) -> Result<OpReply, Status> {
        if self.header.staged.len() < STAGED_MAX {
            self.header.staged.insert(ino, session);
        }

        Ok(OpReply::Entry {
            attributes: self.attributes(ino)?,
            created: true,
            write_granted: false,
        })
    }

    pub(in crate::namespace) fn publish(
        &mut self,
        &Publish { ino, parent, ref name, replaces }: &Publish,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        self.file(ino)?;
        if !self.is_orphan(ino) || self.is_partly_freed(ino) || self.is_save_snapshot(ino) {
            return Err(Status::Stale);
        }
        let old = self.replaced_entry(DirName { parent, name })?;
        if old.is_some() && !replaces {
            return Err(Status::Exists);
        }
        check_removed(old.is_some_and(|old| self.is_directory(old.ino)), false)?;
        // The directory may have moved, or got a quota, since the file was staged.
        if self.quota_of_removed(ino) != self.store.quota_of(parent) {
            let freed = old.map_or(QuotaUsage::ZERO, |old| self.usage_of_link(old.ino));
            self.check_quota(parent, self.usage_of_link(ino).saturating_sub(freed))?;
        }
        if let Some(old) = old {
            self.remove_entry(DirName { parent, name }, old, now);
        }
        self.store.change_inode(ino, |inode| {
            inode.version += 1;
            (inode.links, inode.ctime, inode.backref) = (1, now.into(), Default::default());
        });
        let added = DirectoryChange { entries: 1, subdirectories: 0 };
        let next = self.update_directory(parent, added, now);
        let cookie = renamed_cookie(old.map(|old| old.cookie), None, next);
        self.store.put_entry(parent, name.as_bytes(), Some(Entry { ino, cookie }));
        self.charge_link(parent, ino);
        self.header.staged.remove(&ino);
        self.store.update_delegation_quota(ino);
        Ok(OpReply::Done)
    }

    /// An orphan accepts no entries, so this one gets a subdirectory that does.
    pub(in crate::namespace) fn stage_tree(
        &mut self,
        session: SessionId,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        self.check_space(2 * NAME_CHARGE)?;
        let (kind, mode) = (&NewKind::Directory, 0o700);
        let mut inode = Inode::new(kind.clone(), NO_PARENT, mode, 0, 0, now);
        inode.replicas = self.live_directory(ROOT)?.replicas;
        let root = self.header.assign_inode()?;
        self.store.put_inode(root, inode);
        let (exclusive, reserved) = (true, u64::MAX);
        let new = NewInode { ino: None, kind, mode, umask: 0, uid: 0, gid: 0, exclusive, reserved };
        let created = self.create(DirName { parent: root, name: &staged_tree_name() }, new, now);
        self.store.change_inode(root, |inode| inode.links = 0);
        created.and_then(|_| self.finish_staging(session, root))
    }

    /// Whether the directory is in a staged tree, and has not been removed from it.
    pub(crate) fn is_in_staged_tree(&self, directory: InodeId) -> bool {
        let root = self.path_to_root(directory).find(|ino| self.is_orphan(*ino));
        root.is_some_and(|root| self.parent(root) == Some(NO_PARENT))
    }
}
