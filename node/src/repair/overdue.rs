//! Lets the leader detect repairs that are stuck behind a partial network partition.
//!
//! A node counts as live if it reaches the leader, even if it cannot reach a chunk's only holder.
//! If repair assigns that chunk to the node, the node retries the fetch forever. The leader reaches
//! every live node, so it creates the replica itself if it has space. The stuck node can later
//! fetch the chunk from the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, NodeId};

/// A replica is overdue if the node that should fetch it has made no progress for this long.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);
/// Maximum number of node pairs tracked at a time. Further pairs are tracked once earlier pairs
/// finish.
const PAIRS_MAX: usize = 4096;

/// The node that should fetch a chunk, and the chunk's only live holder.
type Pair = (NodeId, NodeId);

/// The progress of each pair. Repairs and scans both proceed in hash order, so a pair is stuck
/// while its first outstanding chunk stays the same.
#[derive(Debug, Default)]
pub(super) struct Overdue {
    /// Each pair's first outstanding chunk in the previous scan, and when it became the first.
    previous_scan: BTreeMap<Pair, (ChunkHash, Time)>,
    /// Each pair's first outstanding chunk in the current scan.
    current_scan: BTreeMap<Pair, ChunkHash>,
}

impl Overdue {
    pub(super) fn begin_scan(&mut self, now: Time) {
        let current_scan = std::mem::take(&mut self.current_scan);
        let previous_scan = current_scan.into_iter().map(|(pair, first)| {
            let before = self.previous_scan.get(&pair).filter(|(hash, _)| *hash == first);
            (pair, (first, before.map_or(now, |(_, since)| *since)))
        });
        self.previous_scan = previous_scan.collect();
    }

    /// Records an outstanding replica found by the scan. Returns whether it is overdue.
    pub(super) fn record(&mut self, now: Time, pair: Pair, hash: ChunkHash) -> bool {
        if self.current_scan.len() < PAIRS_MAX {
            self.current_scan.entry(pair).or_insert(hash);
        }
        self.previous_scan.get(&pair).is_some_and(|(_, since)| now.since(*since) >= OVERDUE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_overdue_without_progress() {
        let stuck = (NodeId(1), NodeId(2));
        let slow = (NodeId(3), NodeId(2));
        let hashes = [1, 2, 3].map(|byte| ChunkHash([byte; 32]));
        let mut overdue = Overdue::default();
        let start = Time(1 << 40);
        let mut scan = |seconds: u64, done: usize| {
            let now = start + Duration::from_secs(seconds);
            overdue.begin_scan(now);
            let of_stuck = hashes.map(|hash| overdue.record(now, stuck, hash));
            let of_slow = hashes[done..].iter().any(|hash| overdue.record(now, slow, *hash));
            (of_stuck, of_slow)
        };
        assert_eq!(scan(0, 0), ([false; 3], false));
        assert_eq!(scan(1, 0), ([false; 3], false));
        assert_eq!(scan(10, 1), ([false; 3], false));
        assert_eq!(scan(11, 1), ([true; 3], false), "only the stuck pair's chunks must be overdue");
        assert_eq!(scan(19, 2), ([true; 3], false));
    }

    #[test]
    fn excess_pair_is_tracked_after_another_finishes() {
        let mut overdue = Overdue::default();
        let mut now = Time(0);
        let hash = ChunkHash([0; 32]);
        let scan = |done: u64| {
            now = now + OVERDUE_AFTER;
            overdue.begin_scan(now);
            let pairs = (done..=PAIRS_MAX as u64).map(|node| (NodeId(node + 2), NodeId(1)));
            pairs.filter(|pair| overdue.record(now, *pair, hash)).count()
        };
        let counts = [0, 0, 0, 1, 1, 1].map(scan);
        assert_eq!(counts, [0, 0, PAIRS_MAX, PAIRS_MAX - 1, PAIRS_MAX - 1, PAIRS_MAX]);
    }
}
