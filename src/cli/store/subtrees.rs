//! Support for commands that use subtree operations (fork, snapshot, measure, recursive remove),
//! which older clusters lack.

use dfs_client::Totals;
use dfs_proto::level::Level;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::{Store, TreePath};
use crate::failure::Failure;

/// The protocol level (the feature version that all nodes support) that introduced subtree
/// operations.
const SUBTREE_OPS_LEVEL: Level = Level::new(16);

/// Whether all nodes support subtree operations. Check this first, because an older cluster returns
/// `Busy` rather than `NotSupported` while its Raft log has unapplied entries.
pub fn are_supported(store: &Store) -> Result<bool, Failure> {
    store.map().map(|map| map.level >= SUBTREE_OPS_LEVEL)
}

/// Measures a subtree. As a side effect, mounts flush their pending changes in it. Returns `None`
/// if the cluster has no memory left to cache the totals.
pub fn totals(store: &Store, path: &TreePath, ino: InodeId) -> Result<Option<Totals>, Failure> {
    let measured = match are_supported(store)? {
        true => store.client().totals_at(ino),
        false => Err(Status::NotSupported),
    };
    match measured {
        Ok(totals) => Ok(Some(totals)),
        Err(Status::NoSpace) => Ok(None),
        Err(status) => Err(explain(format!("cannot measure {}", path.display()), status)),
    }
}

/// Builds the error message for a failed subtree operation, with advice.
pub fn explain(what: String, status: Status) -> Failure {
    match status {
        Status::NotSupported => Failure::new(format!(
            "{what}: all nodes must run a newer release; `dfs status` shows upgrade progress"
        )),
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
