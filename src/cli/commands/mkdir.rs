//! `dfs mkdir -p`: creates a directory and its missing parents.

use dfs_proto::status::Status;
use dfs_proto::types::FileKind;

use crate::failure::Failure;
use crate::store::{Store, TreePath};

/// Succeeds if the directory already exists.
pub(crate) fn with_parents(store: &Store, path: &TreePath) -> Result<(), Failure> {
    // Only the deepest existing directory is examined. A vanished machine may block those above it.
    let is_missing =
        |part| matches!(store.lookup(part), Err(Status::NotFound | Status::NotDirectory));
    let parts = Vec::from_iter(path.with_parents());
    for part in &parts[parts.iter().rposition(|part| !is_missing(part)).unwrap_or(0)..] {
        match store.lookup(part) {
            Ok(found) if found.kind == FileKind::Directory => continue,
            Ok(_) => return Err(Failure::status(part.display(), Status::NotDirectory)),
            Err(Status::NotFound) => {}
            Err(status) => return Err(Failure::status(part.display(), status)),
        }
        let created = store.make_directory(part);
        // Another client may have created the directory meanwhile.
        if created.is_err() && !store.lookup(part).is_ok_and(|now| now.kind == FileKind::Directory)
        {
            return created;
        }
    }
    Ok(())
}

/// The error for a destination that ends with a slash but is not a directory.
pub(super) fn missing_directory(path: &TreePath) -> Failure {
    Failure::new(format!(
        "{}: not a directory; create it with `dfs mkdir`, or omit the trailing slash",
        path.display()
    ))
}
