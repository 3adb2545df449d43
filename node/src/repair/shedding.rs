//! Moves chunks off a metadata node that the growing namespace has pushed over its memory budget.
//!
//! The node orders others to copy some of its chunks. The log entry that records such a copy also
//! releases this node's replica, so no chunk ever has fewer replicas or spans fewer zones.
//!
//! The thresholds keep chunks from moving back and forth. Shedding starts above the point at which
//! the node refuses uploads and ends there, and rebalancing needs free space below the budget.

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::types::NodeId;
use dfs_proto::wire::membership::MemoryPressure;

use crate::chunk::ChunkStore;
use crate::namespace::{Namespace, PlacedChunk, count_replicas};

/// A node accepts uploads until it exceeds its memory by 1/128. It must honor space reservations
/// even if the namespace has grown meanwhile: locks, leases and cached request results use memory
/// that no client reserves.
const OVERCOMMIT_SHARE: u64 = 128;
/// It starts to shed chunks once it exceeds its memory by 1/64.
const SHEDDING_SHARE: u64 = 64;
/// Metadata stops growing once a node exceeds its memory by 1/16 plus a fixed amount. The overhead
/// that nodes set aside absorbs most of that.
const CRITICAL_SHARE: u64 = 16;
const CRITICAL_BYTES: u64 = 1 << 20;

/// The usage up to which a node that contributes `memory` bytes accepts uploads.
pub(crate) fn upload_limit(memory: u64) -> u64 {
    memory + memory / OVERCOMMIT_SHARE
}

/// How much this node has to shed, and how the repair scan is getting on with it.
#[derive(Debug, Default)]
pub(crate) struct Shedding {
    /// Bytes to shed. Zero until the log has recorded the pressure.
    excess: u64,
    /// Bytes that the current scan has found a place for.
    planned: u64,
    /// Whether there was an excess when the current scan began.
    was_active: bool,
    /// Whether the last scan found a place for nothing.
    is_blocked: bool,
}

impl Shedding {
    /// Takes note of the node's usage. Returns the pressure that should replace `recorded`.
    pub(crate) fn measure(
        &mut self,
        used: u64,
        memory: u64,
        recorded: MemoryPressure,
    ) -> MemoryPressure {
        let is_recorded = recorded != MemoryPressure::None;
        self.excess = if is_recorded { used.saturating_sub(upload_limit(memory)) } else { 0 };
        self.is_blocked &= self.is_active();
        let critical = memory + memory / CRITICAL_SHARE + CRITICAL_BYTES;
        if used > critical.max(ChunkStore::granted_limit(memory)) {
            if self.is_blocked { MemoryPressure::Stuck } else { MemoryPressure::Critical }
        } else if used > memory + memory / SHEDDING_SHARE || self.is_active() {
            MemoryPressure::Shedding
        } else {
            MemoryPressure::None
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.excess > 0
    }

    pub(super) fn begin_scan(&mut self) {
        (self.planned, self.was_active) = (0, self.is_active());
    }

    /// Returns whether the scan has ordered any copies.
    pub(super) fn end_scan(&mut self) -> bool {
        self.is_blocked = self.was_active && self.planned == 0;
        self.planned > 0
    }

    /// Whether the node `me` should try to move this chunk. Each scan starts with the same chunks,
    /// so it repeats the orders that are still pending instead of adding to them.
    pub(super) fn wants(&self, namespace: &Namespace, chunk: &PlacedChunk, me: NodeId) -> bool {
        let map = namespace.map();
        self.planned < self.excess
            && chunk.holders.contains(&me)
            && count_replicas(map, chunk.holders) >= chunk.replicas.needed(map)
    }

    /// Called when a copy of the chunk was ordered. `saving` is what compression saves.
    pub(super) fn on_ordered(&mut self, chunk: &PlacedChunk, saving: u64) {
        self.planned += chunk_charge(u64::from(chunk.length)) - saving;
    }
}

#[cfg(test)]
mod tests {
    use MemoryPressure::{Critical, None, Shedding as Sheds, Stuck};

    use super::*;

    const MEMORY: u64 = 1 << 30;

    #[test]
    fn shedding_starts_above_the_upload_limit_and_ends_at_it() {
        let mut shedding = Shedding::default();
        let start = MEMORY + MEMORY / SHEDDING_SHARE;
        for (used, recorded, expected, excess) in [
            (start, None, None, 0),
            (start + 1, None, Sheds, 0),
            (upload_limit(MEMORY) + 1, Sheds, Sheds, 1),
            (upload_limit(MEMORY), Sheds, None, 0),
        ] {
            assert_eq!(shedding.measure(used, MEMORY, recorded), expected);
            assert_eq!(shedding.excess, excess);
        }
    }

    #[test]
    fn node_is_stuck_only_after_a_fruitless_scan() {
        let mut shedding = Shedding::default();
        let limit = MEMORY + MEMORY / CRITICAL_SHARE + CRITICAL_BYTES;
        shedding.begin_scan();
        assert_eq!(shedding.measure(limit + 1, MEMORY, Sheds), Critical);
        shedding.end_scan();
        assert_eq!(shedding.measure(limit + 1, MEMORY, Critical), Critical, "a partial scan");
        shedding.begin_scan();
        shedding.end_scan();
        assert_eq!(shedding.measure(limit + 1, MEMORY, Critical), Stuck);
        assert_eq!(shedding.measure(limit, MEMORY, Stuck), Sheds);
        shedding.planned = 1;
        shedding.end_scan();
        assert_eq!(shedding.measure(limit + 1, MEMORY, Sheds), Critical);
    }
}
