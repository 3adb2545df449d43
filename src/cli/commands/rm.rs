//! `dfs rm`: removes files and directories. With `-r`, a subtree is removed in a single operation
//! where possible, and otherwise entry by entry.

use std::mem;
use std::path::Path;

use dfs_client::blocking::queries::attributes;
use dfs_client::blocking::removal::{Removal, RemovalError, Snapshots, Target};
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::ROOT;

use super::operands::Operand;
use crate::failure::Failure;
use crate::interrupt;
use crate::store::{Store, TreePath};

/// Removes each operand. Like rm(1), it continues after a local path has failed, so that a pattern
/// may also match other users' files.
pub(crate) fn each(
    operands: &[Operand],
    remove: impl Fn(&Operand) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut result = Ok(());
    for operand in operands {
        let Err(failure) = remove(operand) else { continue };
        if let Err(earlier) = mem::replace(&mut result, Err(failure)) {
            earlier.report();
        }
        if operand.local().is_none() || interrupt::check().is_err() {
            break;
        }
    }
    result
}

/// Removes a file or directory, whatever its permissions.
pub(crate) fn run(
    store: &Store,
    path: &TreePath,
    recursive: bool,
    force: bool,
) -> Result<(), Failure> {
    let removed = remove(store, path, recursive);
    // Another client may have removed the path at the same time.
    let is_gone = || matches!(store.lookup(path), Err(Status::NotFound));
    if removed.is_err() && force && is_gone() { Ok(()) } else { removed }
}

fn remove(store: &Store, path: &TreePath, recursive: bool) -> Result<(), Failure> {
    let failed = |status| explain(RemovalError { path: path.display().into(), status });
    let found = store.find(path)?;
    if !recursive || !found.is_dir() {
        return store.remove(path, found.kind).map_err(|error| match error {
            Failure::NoSpace(_) => failed(Status::NoSpace),
            error => error,
        });
    }

    let client = store.client();
    let removal = Removal { client, snapshots: Snapshots::RemoveOwn, check: interrupt::check };
    if path.name().is_none() {
        return empty_root(store, removal).map_err(explain);
    }

    let (parent, name) = store.parent_and_name(path)?;
    if found.xattrs.has(XattrFlags::SNAPSHOTS) {
        return removal.snapshots_of(parent, path.parent().display().as_ref()).map_err(explain);
    }
    // A snapshot is read-only, so it cannot be emptied entry by entry.
    if attributes(client, parent).is_ok_and(|it| it.xattrs.has(XattrFlags::SNAPSHOTS)) {
        return match client.remove_tree_at(parent, name.clone()) {
            Err(Status::NotFound | Status::Stale) => Ok(()),
            removed => removed.map_err(failed),
        };
    }

    let root = Target { parent, name: name.clone(), ino: found.ino, path: path.display().into() };
    removal.tree(root).map_err(explain)
}

/// The root itself cannot be removed, but each of its subdirectories takes only one operation.
fn empty_root(store: &Store, removal: Removal) -> Result<(), RemovalError> {
    let entries =
        store.entries(ROOT).map_err(|status| RemovalError { path: "/".into(), status })?;

    let mut files = Vec::new();
    for entry in entries {
        let path = format!("/{}", entry.name).into();
        let target = Target { parent: ROOT, name: entry.name, ino: entry.attributes.ino, path };
        if entry.attributes.is_dir() { removal.tree(target)? } else { files.push(target) }
    }
    removal.files(&files)?;
    removal.snapshots_of(ROOT, Path::new("/"))
}

fn explain(RemovalError { path, status }: RemovalError) -> Failure {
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
