//! `dfs rm`: removes files and directories. With `-r`, a subtree is removed in a single operation
//! where possible, and otherwise entry by entry.

use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{Query, QueryReply};

use crate::failure::Failure;
use crate::interrupt;
use crate::store::{Store, TreePath, subtrees};

/// Removes a file or directory.
pub fn remove(store: &Store, path: &TreePath, recursive: bool) -> Result<(), Failure> {
    let attributes = store.find(path)?;
    if !recursive || attributes.kind != FileKind::Directory {
        return store.remove(path, attributes.kind).map_err(|error| match error {
            Failure::NoSpace(_) => failure(path, Status::NoSpace),
            error => error,
        });
    }
    if path.name().is_none() {
        remove_contents(store, path, ROOT)?;
        return remove_snapshots_of(store, path, ROOT); // The root itself stays.
    }
    let (parent, name) = store.parent_and_name(path)?;
    if attributes.xattrs.has(XattrFlags::SNAPSHOTS) {
        return remove_snap_dir(store, path, parent, attributes.ino);
    }
    if is_snapshot_directory(store, parent) {
        return remove_snapshot(store, path, parent, name);
    }
    if subtrees::are_supported(store)?
        && try_remove_subtree(store, parent, name).map_err(|status| failure(path, status))?
    {
        return Ok(());
    }
    remove_contents(store, path, attributes.ino)?;
    remove_emptied(store, path, parent, attributes.ino)
}

/// Describes a failure of a recursive removal.
fn failure(path: &TreePath, status: Status) -> Failure {
    let what = format!("cannot remove {}", path.display());
    match status {
        // Replace the default advice, which is to use `dfs rm -r`: the user is already doing that.
        Status::NotEmpty => {
            Failure::new(format!("{what}: {status}; another client is adding entries to it"))
        }
        // A removal needs space only inside a fork, where it triggers copy-on-write.
        Status::NoSpace => Failure::status(
            format!("{what} from its fork (`dfs rm -r` can remove the whole fork)"),
            status,
        ),
        status => Failure::status(what, status),
    }
}

/// Whether `parent` is a `.snap` directory.
fn is_snapshot_directory(store: &Store, parent: InodeId) -> bool {
    let found = store.client().query(Query::Attributes { ino: parent });
    matches!(found, Ok(QueryReply::Attributes(found)) if found.xattrs.has(XattrFlags::SNAPSHOTS))
}

/// Tries to remove a subtree with a single operation. Returns false if the caller should remove it
/// entry by entry instead: the cluster is too old, the subtree is too deep or partly owned by
/// another user, or a mount does not flush its writes there.
fn try_remove_subtree(store: &Store, parent: InodeId, name: &Name) -> Result<bool, Status> {
    interrupt::check()?;
    match store.client().remove_tree_at(parent, name.clone()) {
        Ok(()) => Ok(true),
        Err(
            Status::NotSupported
            | Status::NotPermitted
            | Status::TimedOut
            | Status::Busy
            | Status::Loop,
        ) => Ok(false),
        Err(status) => Err(status),
    }
}

/// Removes one snapshot. It is read-only, so it cannot be emptied entry by entry.
fn remove_snapshot(
    store: &Store,
    path: &TreePath,
    snap_dir: InodeId,
    name: &Name,
) -> Result<(), Failure> {
    let removed =
        interrupt::check().and_then(|()| store.client().remove_tree_at(snap_dir, name.clone()));
    ignore_gone(removed).map_err(|status| failure(path, status))
}

/// Removes the `.snap` at `path` with all its snapshots.
fn remove_snap_dir(
    store: &Store,
    path: &TreePath,
    parent: InodeId,
    ino: InodeId,
) -> Result<(), Failure> {
    for entry in store.entries(ino).map_err(|status| failure(path, status))? {
        remove_snapshot(store, &path.join(&entry.name), ino, &entry.name)?;
    }
    let removed = store.remove_entry(parent, &Name::snapshots(), FileKind::Directory);
    ignore_gone(removed).map_err(|status| failure(path, status))
}

/// Removes a directory's snapshots, which listings do not show.
fn remove_snapshots_of(store: &Store, path: &TreePath, parent: InodeId) -> Result<(), Failure> {
    match store.client().query(Query::Lookup { parent, name: Name::snapshots() }) {
        Ok(QueryReply::Attributes(found)) if found.xattrs.has(XattrFlags::SNAPSHOTS) => {
            remove_snap_dir(store, &path.join(&Name::snapshots()), parent, found.ino)
        }
        other => ignore_gone(other.map(drop)).map_err(|status| failure(path, status)),
    }
}

/// Removes a directory that is empty except for any snapshots, which are removed too.
fn remove_emptied(
    store: &Store,
    path: &TreePath,
    parent: InodeId,
    ino: InodeId,
) -> Result<(), Failure> {
    let Some(name) = path.name() else { return Ok(()) };
    let mut removed = store.remove_entry(parent, name, FileKind::Directory);
    if removed == Err(Status::NotEmpty) {
        remove_snapshots_of(store, path, ino)?;
        removed = store.remove_entry(parent, name, FileKind::Directory);
    }
    ignore_gone(removed).map_err(|status| failure(path, status))
}

/// Empties a directory in post-order, with an explicit stack because recursion could overflow on a
/// deep tree.
fn remove_contents(store: &Store, path: &TreePath, ino: InodeId) -> Result<(), Failure> {
    let mut stack = vec![(
        path.clone(),
        ino,
        store.entries(ino).map_err(|status| Failure::status(path.display(), status))?,
    )];
    // The root cannot be removed with a single operation, but each of its subdirectories can. For
    // any other path, the caller has already found that the operation is unavailable.
    let mut try_subtree_op = path.name().is_none() && subtrees::are_supported(store)?;
    while let Some((path, ino, entries)) = stack.last_mut() {
        let Some(entry) = entries.pop() else {
            if let (Some((path, ino, _)), Some((_, parent, _))) = (stack.pop(), stack.last()) {
                remove_emptied(store, &path, *parent, ino)?;
            }
            continue;
        };
        let child = path.join(&entry.name);
        let failed = |status| failure(&child, status);
        if entry.attributes.kind == FileKind::Directory {
            if try_subtree_op {
                match try_remove_subtree(store, *ino, &entry.name) {
                    // Removed, by us or by another client.
                    Ok(true) | Err(Status::NotFound | Status::Stale) => continue,
                    Ok(false) => try_subtree_op = false,
                    Err(status) => return Err(failed(status)),
                }
            }
            let inner = match store.entries(entry.attributes.ino) {
                // Another client removed the directory.
                Err(Status::NotFound | Status::Stale) => continue,
                inner => inner.map_err(failed)?,
            };
            stack.push((child, entry.attributes.ino, inner));
        } else {
            ignore_gone(store.remove_entry(*ino, &entry.name, entry.attributes.kind))
                .map_err(failed)?;
        }
    }
    Ok(())
}

/// Treats `NotFound` and `Stale` as success: another client already removed the entry or its
/// parent.
fn ignore_gone(result: Result<(), Status>) -> Result<(), Status> {
    if matches!(result, Err(Status::NotFound | Status::Stale)) { Ok(()) } else { result }
}
