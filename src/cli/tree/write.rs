//! Helpers that modify the namespace, including recursive removal. Those that return a [`Call`]
//! only build it, so that the caller can pipeline it.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use dfs_client::blocking::queries::{attributes, snapshot_directory};
use dfs_client::blocking::removal::{Removal, Snapshots, Target};
use dfs_client::{Call, Client, ReadDir, Reply, Walk, WalkEntry};
use dfs_proto::cluster::replicas::{REPLICAS_ATTRIBUTE, Replicas};
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrCondition, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId, Name, Timestamp};
use dfs_proto::wire::namespace::{Fork, NewKind, Op, OpReply, RenameMode, SetAttributes, SetTime};

use crate::pipelined::{CtrlC, pipelined};

/// Creates an entry with exactly this mode, ignoring the umask.
pub(crate) fn create(
    parent: InodeId,
    name: Name,
    kind: NewKind,
    mode: u16,
    owner: (u32, u32),
) -> Call {
    Call::Op(Op::create((parent, name), kind, (mode, 0), owner))
}

/// Forks a directory, whoever owns its files.
pub(crate) fn fork(source: InodeId, parent: InodeId, name: Name) -> Call {
    Call::Op(Op::Fork(Fork::new(source, (parent, name), None)))
}

/// The inode in the reply to [`create`] or [`fork`].
pub(crate) fn created(reply: Result<Reply, Status>) -> Result<InodeId, Status> {
    match reply? {
        Reply::Op(OpReply::Entry { attributes, .. }) => Ok(attributes.ino),
        _ => Err(Status::Malformed),
    }
}

/// Takes a snapshot of `source` that appears in the `.snap` of `directory`.
pub(crate) fn snapshot_into(
    client: &Client,
    source: InodeId,
    directory: InodeId,
    name: Name,
) -> Result<InodeId, Status> {
    let snapshots = created(client.call(Call::Op(Op::OpenSnapshots(directory))))?;
    created(client.call(fork(source, snapshots, name)))
}

/// Sets mode, owner and mtime. Pass `size` to extend a file that ends with a hole.
pub(crate) fn set_attributes(
    ino: InodeId,
    mode: u16,
    uid: u32,
    gid: u32,
    mtime: Timestamp,
    size: Option<u64>,
) -> Call {
    let set = SetAttributes {
        mode: Some(mode),
        uid: Some(uid),
        gid: Some(gid),
        mtime: Some(SetTime::At(mtime)),
        size,
        ..SetAttributes::default()
    };
    Call::Op(Op::SetAttributes { ino, set, required_owner: None })
}

pub(crate) fn remove_xattr(ino: InodeId, name: XattrName) -> Call {
    Call::Op(Op::RemoveXattr { ino, name, required_owner: None })
}

/// Removes the ACLs that a new directory inherited, so that its children do not inherit them.
pub(crate) fn remove_acls(client: &Client, ino: InodeId) -> Result<(), Status> {
    for name in [DEFAULT_ACL, ACCESS_ACL] {
        match client.call(remove_xattr(ino, XattrName::new(name)?)) {
            Err(Status::NoData) => {}
            removed => drop(removed?),
        }
    }
    Ok(())
}

pub(crate) fn set_xattr(ino: InodeId, name: XattrName, value: Bytes) -> Call {
    let condition = XattrCondition::default();
    Call::Op(Op::SetXattr { ino, name, value, condition, kill_setgid: false, required_owner: None })
}

/// Returns the replica count that new files in this directory get.
pub(crate) fn replicas_of(client: &Client, ino: InodeId) -> Result<Replicas, Status> {
    Ok(attributes(client, ino)?.replicas)
}

/// Sets the replica count of a directory, unless it already matches.
pub(crate) fn set_replicas(
    client: &Client,
    ino: InodeId,
    replicas: Replicas,
) -> Result<(), Status> {
    if replicas_of(client, ino)? == replicas {
        return Ok(());
    }
    let name = XattrName::new(REPLICAS_ATTRIBUTE)?;
    let call = match replicas.chosen() {
        Some(count) => set_xattr(ino, name, count.to_string().into()),
        None => remove_xattr(ino, name),
    };
    client.call(call).map(drop)
}

pub(crate) fn rename(
    from_parent: InodeId,
    from_name: Name,
    to_parent: InodeId,
    to_name: Name,
    mode: RenameMode,
) -> Call {
    Call::Op(Op::Rename { from_parent, from_name, to_parent, to_name, mode })
}

/// Like [`remove_all`], but also removes snapshots, and needs no space to remove forks.
pub(crate) fn remove_tree(
    client: &Client,
    parent: InodeId,
    name: Name,
    ino: InodeId,
) -> Result<(), Status> {
    let root = Target { parent, name, ino, path: PathBuf::new() };
    Ok(Removal::new(client, Snapshots::RemoveAll).tree(root)?)
}

/// Removes a directory recursively. Ignores Ctrl-C, so that it can be used for cleanup.
pub(crate) fn remove_all(
    client: &Client,
    parent: InodeId,
    name: Name,
    ino: InodeId,
) -> Result<(), Status> {
    remove_all_except(client, parent, name, ino, Path::new(""), &|_, _| false)
}

/// Removes a directory recursively, but keeps the entries that match `is_protected` and the
/// directories that lead to them. `is_protected` receives each entry's path, prefixed with `path`,
/// and whether the entry is a directory.
pub(crate) fn remove_all_except(
    client: &Client,
    parent: InodeId,
    name: Name,
    ino: InodeId,
    path: &Path,
    is_protected: &dyn Fn(&Path, bool) -> bool,
) -> Result<(), Status> {
    let root = Target { parent, name, ino, path: path.into() };
    Ok(Removal::new(client, Snapshots::Keep).tree_except(root, is_protected)?)
}

/// Whether any descendant of the directory matches `is_protected`; see [`remove_all_except`].
pub(crate) fn contains_protected(
    client: &Client,
    ino: InodeId,
    path: &Path,
    is_protected: &dyn Fn(&Path, bool) -> bool,
) -> Result<bool, Status> {
    for next in Walk::new(client, ino) {
        let WalkEntry { path: relative, entry, .. } = next?;
        if is_protected(&path.join(relative), entry.attributes.kind == FileKind::Directory) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the directory or a descendant has snapshots, which make [`remove_all`] fail.
pub(crate) fn contains_snapshots(client: &Client, ino: InodeId) -> Result<bool, Status> {
    let has_snapshots = |directory| match snapshot_directory(client, directory)? {
        Some(snapdir) => ReadDir::new(client, snapdir).next().transpose().map(|it| it.is_some()),
        None => Ok(false),
    };
    for next in Walk::new(client, ino) {
        let found = next?.entry.attributes;
        if found.kind == FileKind::Directory && has_snapshots(found.ino)? {
            return Ok(true);
        }
    }
    has_snapshots(ino)
}

/// Runs the removals. Ignores missing entries.
pub(crate) fn remove(client: &Client, ops: impl IntoIterator<Item = Op>) -> Result<(), Status> {
    let calls = ops.into_iter().map(|op| ((), 0, Call::Op(op)));
    pipelined(client, CtrlC::Ignored, calls).try_for_each(|((), removed)| match removed {
        Ok(_) | Err(Status::NotFound | Status::Stale) => Ok(()),
        Err(status) => Err(status),
    })
}
