//! Memory limits for metadata that grows as a side effect: copy-on-write in forks, locks, and
//! cached subtree totals.
//!
//! Users of a full cluster must be able to measure directories and delete files, although both can
//! add metadata. Each [`Purpose`] therefore has a higher limit than the one before it.

use dfs_proto::cluster::capacity::overwrite_headroom;
use dfs_proto::status::Status;

use super::state::Namespace;

/// Why metadata has to grow.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    /// Modifying a fork. Stays within the metadata limit and the space for new data.
    Change,
    /// Deleting from a fork. May reach the limit for changes, and use half of the repair reserve
    /// (the space kept free for re-replication after a node fails).
    Deletion,
    /// Caching subtree totals. Exempt from the metadata limit; the cost per directory is fixed.
    Totals,
}

impl Namespace {
    /// The size of the metadata up to which locks are granted. It is above the limits for files,
    /// because reading a database or starting a cleanup takes a lock.
    pub(super) fn lock_limit(&self) -> u64 {
        self.change_limit().saturating_add(self.limits().namespace_bytes_max / 8)
    }

    /// Checks that metadata may grow by `growth` bytes. Errors: `NoSpace`.
    pub(super) fn check_headroom(&self, purpose: Purpose, growth: u64) -> Result<(), Status> {
        let bytes = self.usage().namespace_bytes + growth;
        let limit = self.metadata_limit();
        // Allow a margin even if the cluster has no repair reserve. It is at most 1/256 of the
        // capacity, and comes out of the memory that nodes set aside for their own overhead.
        let margin = overwrite_headroom(self.capacity()) / 4;
        let reserve = || self.capacity.repair_reserve(bytes) / 2;
        let capacity = self.capacity();
        let headroom = overwrite_headroom(capacity);
        let beyond = |overdraft| capacity.saturating_add(overdraft);
        let (bytes_max, needed_max) = match purpose {
            Purpose::Change if !self.is_restoring() => (limit, capacity - headroom),
            Purpose::Change | Purpose::Deletion => {
                (self.change_limit(), beyond(reserve() + margin))
            }
            Purpose::Totals => (u64::MAX, beyond(reserve() + 2 * margin)),
        };
        let needed = self.content_charge(self.nominal_map())
            + self.reserved_charge()
            + self.capacity.namespace_charge(bytes);
        let fits = bytes <= bytes_max && needed <= needed_max;
        if fits { Ok(()) } else { Err(Status::NoSpace) }
    }
}
