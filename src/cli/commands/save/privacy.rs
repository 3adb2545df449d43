//! Keeps `dfs restore --to` from exposing files that only a directory above them has protected.
//!
//! The permissions of several directories cannot be combined into one mode. What leaves a private
//! directory therefore becomes accessible only to its owner.

use dfs_client::Call;
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrFlags};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::namespace::{Op, SetAttributes};

use super::format::{Entry, Kind, Xattr};
use crate::pipelined::{CtrlC, pipelined};
use crate::store::{Store, TreePath};

/// The permissions of the group and of others.
const NOT_OWNER: u16 = 0o077;
/// Those of them that it takes to list and enter a directory.
const LIST_AND_ENTER: u16 = 0o055;

/// Who may use a directory.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Access {
    mode: u16,
    uid: u32,
    gid: u32,
    has_acl: bool,
}

impl Access {
    /// Stands for a private directory of which nothing else is known.
    pub(crate) const ONLY_ROOT: Self = Access { mode: 0o700, uid: 0, gid: 0, has_acl: false };

    pub(crate) fn saved(entry: &Entry) -> Self {
        let has_acl = entry.attributes.iter().any(is_access_acl);
        Access { mode: entry.mode.0, uid: entry.uid, gid: entry.gid, has_acl }
    }

    pub(crate) fn current(directory: &Attributes) -> Self {
        let has_acl = directory.xattrs.has(XattrFlags::ACCESS_ACL);
        Access { mode: directory.mode, uid: directory.uid, gid: directory.gid, has_acl }
    }

    fn is_private(self) -> bool {
        self.mode & LIST_AND_ENTER != LIST_AND_ENTER || self.has_acl
    }

    /// Whether this is sure to keep out everyone whom `other` does.
    fn is_as_strict_as(self, other: Access) -> bool {
        let admits_only_owner = self.mode & NOT_OWNER == 0 && [0, other.uid].contains(&self.uid);
        let is_identical = self == other && !self.has_acl;
        admits_only_owner || is_identical
    }
}

/// A directory that one has to pass to reach the files.
pub(crate) struct Guard {
    pub path: TreePath,
    pub access: Access,
}

/// The directories above `path` that the cluster has now.
pub(crate) fn guards_above(store: &Store, path: &TreePath) -> Result<Vec<Guard>, Status> {
    let mut guards = Vec::new();
    for path in ancestors(path) {
        match store.lookup(&path) {
            Ok(found) if found.kind == FileKind::Directory => {
                guards.push(Guard { path, access: Access::current(&found) });
            }
            Ok(_) | Err(Status::NotFound) => break,
            Err(status) => return Err(status),
        }
    }
    Ok(guards)
}

/// Whether a directory above `path` is private, or cannot be examined.
pub(crate) fn may_be_guarded(store: &Store, path: &TreePath) -> bool {
    // Unlike a lookup, this takes nothing from a silent mount.
    let is_public =
        |it: &TreePath| store.find_source(it).is_ok_and(|it| !Access::current(&it).is_private());
    !ancestors(path).iter().all(is_public)
}

/// Whether both paths are in one directory, and the cluster still has it.
pub(crate) fn are_siblings(store: &Store, one: &TreePath, other: &TreePath) -> bool {
    let parents = ancestors(one).pop().zip(ancestors(other).pop());
    parents.is_some_and(|(one, other)| one.bytes() == other.bytes() && store.lookup(&one).is_ok())
}

fn ancestors(path: &TreePath) -> Vec<TreePath> {
    let mut paths = Vec::from_iter([TreePath::root()].into_iter().chain(path.with_parents()));
    paths.pop();
    paths
}

/// A private directory among the `old` ones for which none of the `new` ones stands in.
pub(crate) fn lost_guard(old: Vec<Guard>, new: &[Guard]) -> Option<TreePath> {
    let is_replaced = |old: &Guard| {
        new.iter().any(|new| {
            let is_same = new.path.bytes() == old.path.bytes() && new.access == old.access;
            is_same || new.access.is_as_strict_as(old.access)
        })
    };
    let lost = old.into_iter().find(|old| old.access.is_private() && !is_replaced(old))?;
    Some(lost.path)
}

/// Restricts a saved entry to its owner.
pub(crate) fn restrict(entry: &mut Entry) {
    if entry.kind != Kind::Symlink {
        entry.mode.0 &= !NOT_OWNER;
        entry.attributes.retain(|xattr| !is_access_acl(xattr));
    }
}

/// Restricts each entry of a directory to its owner. The new mode also masks an ACL.
pub(crate) fn restrict_entries(store: &Store, directory: InodeId) -> Result<(), Status> {
    let entries = store.entries(directory)?.into_iter().map(|entry| entry.attributes);
    let calls = entries.filter(|entry| entry.kind != FileKind::Symlink).map(|entry| {
        let set = SetAttributes { mode: Some(entry.mode & !NOT_OWNER), ..SetAttributes::default() };
        ((), 0, Call::Op(Op::SetAttributes { ino: entry.ino, set, required_owner: None }))
    });
    pipelined(store.client(), CtrlC::Cancels, calls).try_for_each(|((), reply)| reply.map(drop))
}

fn is_access_acl(xattr: &Xattr) -> bool {
    xattr.bytes().is_ok_and(|(name, _)| name == ACCESS_ACL)
}
