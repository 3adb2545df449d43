//! The hidden `.snap` directory that holds a directory's snapshots, as in CephFS. It is created on
//! demand, and is excluded from listings, forks and quotas.

use dfs_proto::posix::xattr::{ACCESS_ACL, XattrFlags, XattrName};
use dfs_proto::posix::xattr_rules::XattrRequest;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, Cookie, FileKind, InodeId, SNAPSHOTS, Timestamp};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, SetAttributes, WithSnapshots};

use crate::namespace::ops::directory::NAME_CHARGE;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Entry, Inode, Sharing};

/// Limits for one reply that lists directories with snapshots: the number of directories, the
/// number of entries searched to find their paths, and the length of a path.
const WITH_SNAPSHOTS_MAX: usize = 64;
const PATH_VISITS_MAX: usize = 1 << 14;
const PATH_BYTES_MAX: usize = 4096;

impl Namespace {
    /// The directory's `.snap`, if it has one.
    pub(in crate::namespace) fn snap_dir(&self, ino: InodeId) -> Option<InodeId> {
        let entry = self.is_directory(ino).then(|| self.store.entry(ino, SNAPSHOTS)).flatten()?;
        Some(entry.ino).filter(|ino| self.is_snap_dir(*ino))
    }

    /// Whether this is a `.snap` directory.
    pub(crate) fn is_snap_dir(&self, ino: InodeId) -> bool {
        self.store.directory(ino).is_some_and(Inode::is_snap_dir)
    }

    pub(in crate::namespace) fn has_snapshots(&self, ino: InodeId) -> bool {
        self.snap_dir(ino).is_some_and(|snapshots| self.has_entries(snapshots))
    }

    /// Whether the directory has a `.snap` that has ever held a snapshot. Such a `.snap` stays
    /// until an explicit `rmdir`. If it vanished with its last snapshot, the next
    /// `mkdir -p .snap/NAME` would silently create ordinary directories.
    pub(in crate::namespace) fn keeps_snap_dir(&self, ino: InodeId) -> bool {
        let snap_dir = self.snap_dir(ino).and_then(|ino| self.store.directory(ino)?.directory());
        snap_dir.is_some_and(|snap_dir| snap_dir.cookie > 0)
    }

    /// Whether a rename may move the inode into a `.snap`. An ordinary directory would look like a
    /// snapshot there, but stay writable through open files, delegations and hard links.
    pub(in crate::namespace) fn may_enter_snap_dir(&self, inode: &Inode) -> bool {
        let Some(directory) = inode.directory() else { return false };
        self.is_snap_dir(directory.parent)
    }

    /// Sets `IN_SNAPSHOT` in the attributes if the inode belongs to a snapshot. `fork_parent` is
    /// the parent directory of a shared inode (one without its own record), and `None` for other
    /// inodes. Every inode below a snapshot's root is shared.
    pub(in crate::namespace) fn with_snapshot_flag(
        &self,
        mut attributes: Attributes,
        fork_parent: Option<InodeId>,
    ) -> Attributes {
        let is_in_snapshot = match fork_parent {
            Some(parent) => self.is_snapshot(self.enclosing_fork(parent)),
            None => attributes.kind == FileKind::Directory && self.is_snap_dir(attributes.parent),
        };
        if is_in_snapshot {
            attributes.xattrs = attributes.xattrs.with(XattrFlags::IN_SNAPSHOT);
        }
        attributes
    }

    /// Returns the directory's `.snap`, creating it if needed. Errors: `Exists` if an ordinary
    /// entry has that name.
    pub(in crate::namespace) fn open_snap_dir(
        &mut self,
        ino: InodeId,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let directory = self.live_directory(ino)?;
        if directory.is_snap_dir() {
            return Err(Status::NotFound);
        }
        let uid = directory.uid;
        let gid = directory.gid;
        let mode = snap_dir_mode(directory.mode);
        let (snap_ino, created) = match self.store.entry(ino, SNAPSHOTS) {
            Some(entry) if self.is_snap_dir(entry.ino) => (entry.ino, false),
            Some(_) => return Err(Status::Exists),
            None => {
                self.check_space(NAME_CHARGE)?;
                let new = self.header.assign_inode()?;
                let mut inode = Inode::new(NewKind::Directory, ino, mode, uid, gid, now);
                if let Some(directory) = inode.directory_mut() {
                    let sharing = Sharing { is_snap_dir: true, ..Sharing::default() };
                    directory.sharing = Some(Box::new(sharing));
                }
                self.store.put_inode(new, inode);
                let mut cookie = Cookie(0);
                // Do not update the parent's timestamps or invalidate the image that it caches for
                // forks: `.snap` is hidden from listings and excluded from forks.
                self.store.change_inode(ino, |inode| {
                    inode.version += 1;
                    if let Some(directory) = inode.directory_mut() {
                        directory.cookie += 1;
                        cookie = Cookie(directory.cookie);
                    }
                });
                self.store.put_entry(ino, SNAPSHOTS, Some(Entry { ino: new, cookie }));
                (new, true)
            }
        };
        // Copy the ACL to an existing `.snap` too, since an old release may have created it.
        if self.store.xattr(snap_ino, ACCESS_ACL).is_none() {
            self.copy_access_acl(ino, snap_ino, now);
        }
        let attributes = self.attributes(snap_ino)?;
        Ok(OpReply::Entry { attributes, created, write_granted: false })
    }

    /// Removes the directory's `.snap`, if any. The `.snap` must be empty.
    pub(in crate::namespace) fn remove_snap_dir(&mut self, directory: InodeId, now: Timestamp) {
        let Some(snapshots) = self.snap_dir(directory) else { return };
        self.store.put_entry(directory, SNAPSHOTS, None);
        // `.snap` is not included in its parent's entry and link counts, so only the parent's
        // version changes.
        self.store.change_inode(directory, |inode| inode.version += 1);
        self.remove_link(snapshots, now);
    }

    /// Propagates a change of a directory's owner, mode or ACL to its `.snap`, so that the owner
    /// controls the snapshots, and the directory's readers can reach them.
    pub(in crate::namespace) fn sync_snap_dir(&mut self, op: &Op, now: Timestamp) {
        let Some(directory) = op.updates_snap_dir_of() else { return };
        let Some(snapshots) = self.snap_dir(directory) else { return };
        let Some(&Inode { uid, gid, mode, .. }) = self.store.directory(directory) else { return };
        let new = (uid, gid, snap_dir_mode(mode));
        self.store.change_inode(snapshots, |inode| {
            if (inode.uid, inode.gid, inode.mode) != new {
                (inode.uid, inode.gid, inode.mode) = new;
                (inode.version, inode.ctime) = (inode.version + 1, now.into());
            }
        });
        self.copy_access_acl(directory, snapshots, now);
    }

    /// Gives `.snap` the access ACL of its parent, masked by the mode of `.snap`. If there is no
    /// space for the ACL, `.snap` has none until the next snapshot. Until then, the parent's ACL
    /// still restricts who can reach `.snap`.
    fn copy_access_acl(&mut self, directory: InodeId, snapshots: InodeId, now: Timestamp) {
        let name = &XattrName::new(ACCESS_ACL).expect("a valid name");
        let _ = self.change_xattr(snapshots, XattrRequest::new(name, None), None, now);
        let Some(value) = &self.store.xattr(directory, ACCESS_ACL).map(<[u8]>::to_vec) else {
            return;
        };
        let mode = self.store.directory(snapshots).map(|inode| inode.mode);
        let mask = SetAttributes { mode, ..SetAttributes::default() };
        let acl = XattrRequest::new(name, Some(value));
        let _ = self
            .change_xattr(snapshots, acl, None, now)
            .and_then(|_| self.set_attributes(snapshots, &mask, now));
    }

    /// Returns one page of the directories that have a `.snap`, even an empty one. `after` is the
    /// `.snap` inode at which the previous page ended.
    pub(in crate::namespace) fn list_snap_dirs(&self, after: InodeId) -> Vec<WithSnapshots> {
        let mut visits = PATH_VISITS_MAX;
        let mut page = Vec::new();
        let is_reachable = |ino: &InodeId| !self.is_in_removed_directory(*ino);
        for snapshots in self.store.snap_dirs_after(after).filter(is_reachable) {
            let directory = self.parent(snapshots).unwrap_or(snapshots);
            let path = self.path_of(directory, &mut visits, PATH_BYTES_MAX);
            // The search budget ran out, so this path may be incomplete. Leave the directory to the
            // next page, which starts with a full budget.
            if visits == 0 && !page.is_empty() {
                break;
            }
            page.push(WithSnapshots { directory, snapshots, path });
            if page.len() == WITH_SNAPSHOTS_MAX {
                break;
            }
        }
        page
    }
}

/// The mode of `.snap`: full access for the owner, and the parent's read and search permissions for
/// everyone else.
fn snap_dir_mode(mode: u16) -> u16 {
    mode & 0o755 | 0o700
}
