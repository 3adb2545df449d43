//! Support for commands that use subtree operations (fork, snapshot, measure, recursive remove).

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::Totals;

use super::{Store, TreePath};
use crate::failure::Failure;

/// Measures a subtree. As a side effect, mounts flush their pending changes in it. Returns `None`
/// if the cluster has no memory left to cache the totals.
pub(crate) fn totals(
    store: &Store,
    path: &TreePath,
    ino: InodeId,
) -> Result<Option<Totals>, Failure> {
    match store.client().totals_at(ino) {
        Ok(totals) => Ok(Some(totals)),
        Err(Status::NoSpace) => Ok(None),
        Err(status) => Err(explain(format!("cannot measure {}", path.display()), status)),
    }
}

/// Builds the error message for a failed subtree operation, with advice.
pub(crate) fn explain(what: String, status: Status) -> Failure {
    match status {
        Status::TimedOut => Failure::new(format!(
            "{what}: {status}; a mount may still be flushing writes to this directory"
        )),
        Status::NotPermitted => Failure::new(format!(
            "{what}: {status}; you must own the directory and all its contents"
        )),
        // `Loop` can come from the subtree's depth or from path resolution, so mention both.
        Status::Loop => {
            Failure::new(format!("{what}: directories are nested too deeply, or {status}"))
        }
        status => Failure::status(what, status),
    }
}
