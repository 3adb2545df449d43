//! Limits the space that a quota's counters do not include. The leader enforces these limits before
//! it proposes an operation, so they need no replicated state.

mod removed_trees;
mod waste;

use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::Op;

use crate::namespace::Namespace;
use removed_trees::RemovedTrees;
use waste::WasteLimits;

/// How often the limits on uncounted space are checked for whether they still apply.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The limits on space that quotas do not count.
#[derive(Default)]
pub(crate) struct UncountedSpace {
    removed_trees: RemovedTrees,
    pub waste: WasteLimits,
    next_refresh: Time,
}

impl UncountedSpace {
    /// Checks an operation that is about to be proposed.
    pub(crate) fn admit(&mut self, namespace: &Namespace, op: &Op) -> Result<(), Status> {
        self.waste.check(namespace, op)?;
        self.removed_trees.admit(namespace, op)
    }

    /// Whether all changes to the inode must pass through [`Self::admit`].
    pub(crate) fn denies_delegation(&self, namespace: &Namespace, ino: InodeId) -> bool {
        self.waste.denies_delegation(namespace, ino) || namespace.former_quota(ino).is_some()
    }

    /// Updates the limits. Returns the quotas whose write delegations must be recalled.
    pub(crate) fn advance(
        &mut self,
        now: Time,
        namespace: &Namespace,
        is_open: impl Fn(InodeId) -> bool,
    ) -> Vec<InodeId> {
        if now >= self.next_refresh {
            self.next_refresh = now + REFRESH_INTERVAL;
            self.removed_trees.refresh(namespace);
            self.waste.refresh(namespace);
        }
        self.waste.advance(now, namespace, is_open)
    }
}
