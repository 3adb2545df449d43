//! For this project's other crates and tests. Not offered to users: it may change in any release.

use dfs_proto::types::SessionId;

use crate::namespace::Namespace;

/// Whether the session has lost delegations or locks, and its client has yet to confirm that.
pub fn is_suspended(namespace: &Namespace, session: SessionId) -> bool {
    namespace.is_suspended(session)
}
