//! Computes the cluster's capacity from the memory that its nodes contribute, and the space charged
//! for chunks and metadata.
//!
//! `df`, the `ENOSPC` check and the nodes' own budgets all use these formulas. If they disagreed,
//! the cluster could accept a write that no node can store. A write that exceeds the capacity is
//! rejected when its log entry is applied, so the decision is made once, before any node fills up.
//! Metadata and inline data are charged on every metadata node. The space of deleted files becomes
//! available only once it is reclaimed; a write that needs it earlier is told to retry.
//!
//! The capacity is the amount of data that still fits after losing the largest node, so one node's
//! worth of space is reserved for repair. The reserve is smaller if a joining node would otherwise
//! shrink the capacity. For example, two 64 GiB nodes store 64 GiB with two replicas, and still do
//! after a 16 GiB node joins. If a large node then fails with more than 16 GiB in use, no data is
//! lost, but chunks stay under-replicated and writes fail until the node returns.
//!
//! While a node is down, the cluster draws on the reserve and keeps its capacity, up to what the
//! remaining nodes can hold ([`NodeCapacities::physical_capacity`]).
//!
//! A chunk is charged by its allocator size class, which adds up to 25% to its length and nothing
//! at powers of two. Charging only the length would let a node exceed its budget (by 22% when
//! measured). Each node also sets aside 24 MiB plus 1/32 of `--memory`, but at most half, for its
//! code, log and tables. A 64 MiB node therefore contributes only 38 MiB.

use crate::cluster::map::ClusterMap;
use crate::limits;

/// A node's own overhead (code, Raft log, allocator tables, inner hashes, requests in flight): a
/// fixed amount plus 1/32 of `--memory`.
const NODE_OVERHEAD_BYTES: u64 = 24 << 20;
const NODE_OVERHEAD_DIVISOR: u64 = 32;
/// Fraction (1/256) of the space taken by metadata if all file data is in full-size chunks. `df`
/// does not report it as available.
const RECORDS_SHARE: u64 = 256;
/// Headroom for modifying existing files, which takes extra space until compaction: 1/64 of the
/// capacity, up to a maximum. Clients cannot reserve this headroom for their buffered writes. A
/// second amount of the same size is also withheld from reservations, for the directory entries of
/// new files.
const OVERWRITE_HEADROOM_DIVISOR: u64 = 64;
const OVERWRITE_HEADROOM_MAX: u64 = 16 << 20;
/// Fraction (1/4) of a node's memory that one session may fill with uncommitted uploads.
const UNCOMMITTED_SHARE: u64 = 4;

/// Smallest spacing between allocator size classes.
const ALLOCATION_STEP_MIN: u64 = 16;

/// Returns how much of a node's memory is available for chunks after subtracting the node's
/// overhead. At most half of `memory` is subtracted.
pub fn usable_memory(memory: u64) -> u64 {
    memory - (NODE_OVERHEAD_BYTES + memory / NODE_OVERHEAD_DIVISOR).min(memory / 2)
}

/// Bytes charged for one upload of a chunk: its [`allocation`], its [`group_hashes`], and the
/// node's chunk and upload records.
pub fn chunk_charge(length: u64) -> u64 {
    allocation(length)
        + group_hashes(length)
        + limits::CHUNK_OVERHEAD_BYTES
        + limits::UPLOAD_OVERHEAD_BYTES
}

/// Rounds `length` up to its size class, which adds at most 25%: jemalloc has four classes per
/// doubling (see jemalloc(3)). The full size is charged because memory stays resident once it has
/// been used.
pub fn allocation(length: u64) -> u64 {
    let step = (length.max(1).next_power_of_two() / 8).max(ALLOCATION_STEP_MIN);
    length.next_multiple_of(step)
}

/// Size of the hashes that a node stores to prove partial reads of a chunk ([`crate::chunk_tree`]).
pub fn group_hashes(length: u64) -> u64 {
    length.div_ceil(limits::VERIFY_GROUP_BYTES as u64) * limits::GROUP_HASH_BYTES
}

/// Bytes charged for a preallocated file range: a chunk of that length plus its namespace record.
/// The length is not rounded up to a size class, or splitting a range would increase its charge.
pub fn reservation_charge(length: u64) -> u64 {
    let overhead = limits::CHUNK_OVERHEAD_BYTES
        + limits::UPLOAD_OVERHEAD_BYTES
        + limits::RESERVATION_OVERHEAD_BYTES;
    length + group_hashes(length) + overhead
}

/// Upper bound on the space needed to commit `bytes` bytes in `runs` contiguous ranges. A client
/// reserves this before it buffers a write, so the commit cannot fail for lack of space.
pub fn writeback_charge(bytes: u64, runs: u64) -> u64 {
    // The extra quarter covers size class rounding.
    bytes + bytes / 4 + group_hashes(bytes) + runs * limits::WRITEBACK_RUN_CHARGE
}

/// Maximum bytes of uncommitted uploads per session on a node that contributes `memory` bytes.
pub fn uncommitted_max(memory: u64) -> u64 {
    (memory / UNCOMMITTED_SHARE).clamp(limits::UNCOMMITTED_BYTES_MIN, limits::UNCOMMITTED_BYTES_MAX)
}

/// Returns the headroom reserved for modifying existing files.
pub fn overwrite_headroom(capacity: u64) -> u64 {
    (capacity / OVERWRITE_HEADROOM_DIVISOR).min(OVERWRITE_HEADROOM_MAX)
}

/// Returns how much file data fits in `size` bytes of free space after subtracting the chunk
/// records, assuming full-size chunks.
pub fn file_space(size: u64) -> u64 {
    size - size.div_ceil(RECORDS_SHARE)
}

/// Returns how much data the cluster can store fully replicated, even after losing its largest
/// node.
///
/// Nothing is reserved for repair if there are no more nodes than replicas. A small node that joins
/// such a cluster must not reduce its capacity, so the result is at least what the largest nodes
/// can store on their own. In that case, losing a large node loses no data but may leave too little
/// space for full repair.
pub fn capacity(map: &ClusterMap) -> u64 {
    capacity_of(&NodeCapacities::of(map).all, map.replicas)
}

/// See [`NodeCapacities::namespace_charge`].
pub fn namespace_charge(map: &ClusterMap, bytes: u64) -> u64 {
    NodeCapacities::of(map).namespace_charge(map.replicas, bytes)
}

/// The capacity of each storage node, in ascending order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NodeCapacities {
    all: Vec<u64>,
    /// `all`, split into metadata nodes and data nodes.
    metadata_nodes: Vec<u64>,
    data_nodes: Vec<u64>,
}

impl NodeCapacities {
    pub fn of(map: &ClusterMap) -> NodeCapacities {
        let mut sizes = NodeCapacities::default();
        for member in map.storage_nodes() {
            sizes.all.push(member.memory);
            let group = if map.is_metadata_node(member.id) {
                &mut sizes.metadata_nodes
            } else {
                &mut sizes.data_nodes
            };
            group.push(member.memory);
        }
        let NodeCapacities { all, metadata_nodes, data_nodes } = &mut sizes;
        [all, metadata_nodes, data_nodes].into_iter().for_each(|sizes| sizes.sort_unstable());
        sizes
    }

    /// Returns how much [`capacity`] is lost if every metadata node stores a namespace of `bytes`.
    /// The namespace has more replicas than a chunk, so a byte of metadata displaces several bytes
    /// of file data.
    pub fn namespace_charge(&self, replicas: u8, bytes: u64) -> u64 {
        let remaining = self.minus_namespace(bytes);
        let taken = capacity_of(&self.all, replicas) - capacity_of(&remaining, replicas);
        // The namespace must fit on at least `replicas` nodes. If it does not, add the shortfall,
        // so that the charge exceeds the whole capacity.
        taken.saturating_add(bytes.saturating_sub(capacity_of_largest(&self.all, replicas)))
    }

    /// Returns how much data fits next to a namespace of the given size, with no reserve for
    /// repair.
    pub fn physical_capacity(&self, replicas: u8, namespace_bytes: u64) -> u64 {
        replicated_capacity(
            &self.minus_namespace(namespace_bytes),
            usize::from(replicas).min(self.all.len()),
        )
    }

    /// Returns each node's capacity after subtracting the namespace, in ascending order.
    fn minus_namespace(&self, namespace_bytes: u64) -> Vec<u64> {
        let remaining = self.metadata_nodes.iter().map(|size| size.saturating_sub(namespace_bytes));
        let mut remaining: Vec<u64> = remaining.chain(self.data_nodes.iter().copied()).collect();
        // The stable sort merges the two sorted runs in one pass.
        remaining.sort();
        remaining
    }
}

/// See [`capacity`]. `sizes` must be in ascending order.
fn capacity_of(sizes: &[u64], replicas: u8) -> u64 {
    let replica_count = usize::from(replicas).min(sizes.len());
    // With more nodes than replicas, leave out the largest node as the repair reserve.
    let reserved = usize::from(sizes.len() > replica_count);
    replicated_capacity(&sizes[..sizes.len() - reserved], replica_count)
        .max(capacity_of_largest(sizes, replicas))
}

/// Returns the capacity if only the `replicas` largest nodes are used, each holding all data.
fn capacity_of_largest(sizes: &[u64], replicas: u8) -> u64 {
    let replica_count = usize::from(replicas).min(sizes.len());
    sizes.get(sizes.len() - replica_count).copied().unwrap_or(0)
}

/// Returns how much data fits with `replica_count` replicas on distinct nodes. `sizes` must be in
/// ascending order.
fn replicated_capacity(sizes: &[u64], replica_count: usize) -> u64 {
    // However large a node is, it holds at most one replica of a chunk. If the k largest nodes hold
    // one replica each, the other nodes must hold the remaining replicas. Each k (`largest` below)
    // thus gives an upper bound, and the lowest bound is the capacity.
    let bound_excluding = |largest: usize| {
        let others = &sizes[..sizes.len().saturating_sub(largest)];
        let sum: u128 = others.iter().map(|&size| u128::from(size)).sum();
        sum / (replica_count - largest) as u128
    };
    let amount = (0..replica_count).map(bound_excluding).min().unwrap_or(0);
    u64::try_from(amount).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overhead_is_subtracted_from_memory() {
        assert_eq!([0, 1, 32 << 20, 512 << 20].map(usable_memory), [0, 1, 16 << 20, 472 << 20]);
    }

    #[test]
    fn replicas_need_distinct_nodes() {
        assert_eq!(replicated_capacity(&[10, 10], 2), 10);
        assert_eq!(replicated_capacity(&[10, 30], 2), 10);
        assert_eq!(replicated_capacity(&[10, 10, 10], 2), 15);
        assert_eq!(replicated_capacity(&[10, 20, 100], 2), 30);
        assert_eq!(replicated_capacity(&[10], 2), 0);
        assert_eq!(replicated_capacity(&[], 0), 0);
        assert_eq!(replicated_capacity(&[u64::MAX, u64::MAX], 1), u64::MAX);
    }

    #[test]
    fn allocation_rounds_to_size_class() {
        let sizes = [
            (0, 0),
            (1, 16),
            (100, 112),
            (128, 128),
            (129, 160),
            (161, 192),
            (4096, 4096),
            (4097, 5120),
            (65_537, 80 << 10),
        ];
        sizes
            .into_iter()
            .for_each(|(length, taken)| assert_eq!(allocation(length), taken, "{length}"));
        assert_eq!(
            (allocation(1 << 20), allocation((1 << 20) - 1), allocation(700 << 10)),
            (1 << 20, 1 << 20, 768 << 10)
        );
        assert!((1..100_000).all(|length| writeback_charge(length, 1) >= chunk_charge(length)));
    }

    #[test]
    fn largest_node_is_reserved_for_repair() {
        assert_eq!(capacity_of(&[10, 10], 2), 10);
        assert_eq!(capacity_of(&[10, 10, 10], 2), 10);
        assert_eq!(capacity_of(&[10, 10, 10, 10], 2), 15);
        assert_eq!(capacity_of(&[10], 2), 10);
        assert_eq!(capacity_of(&[], 2), 0);
        assert_eq!(capacity_of(&[10], 1), 10);
        assert_eq!(capacity_of(&[10, 10, 10], 1), 20);
        assert_eq!(capacity_of(&[10, 10, 10], 3), 10);
        assert_eq!(capacity_of(&[10, 10, 10, 10], 3), 10);
        assert_eq!(capacity_of(&[10, 10], 3), 10);
    }

    #[test]
    fn joining_node_never_reduces_capacity() {
        assert_eq!(capacity_of(&[64, 64], 2), 64);
        assert_eq!(capacity_of(&[1, 64, 64], 2), 64);
        assert_eq!(capacity_of(&[1, 1, 1, 64, 64], 2), 64);
        for replicas in 1..=3 {
            let mut nodes = vec![40, 60, 90];
            for joining in [1, 70, 5, 300, 20, 2, 100] {
                let before = nodes.clone();
                nodes.push(joining);
                nodes.sort_unstable();
                for namespace in [0, 1, 4, 16, 40] {
                    let remaining = |sizes: &[u64]| {
                        let used = all_metadata_nodes(sizes).namespace_charge(replicas, namespace);
                        capacity_of(sizes, replicas) - used
                    };
                    let before = remaining(&before);
                    let after = remaining(&nodes);
                    assert!(
                        after >= before,
                        "{replicas} replicas, {nodes:?}, metadata {namespace}: {before} > {after}"
                    );
                }
            }
        }
    }

    /// A cluster that consists only of metadata nodes.
    fn all_metadata_nodes(sizes: &[u64]) -> NodeCapacities {
        NodeCapacities { all: sizes.into(), metadata_nodes: sizes.into(), data_nodes: Vec::new() }
    }

    #[test]
    fn namespace_is_charged_per_metadata_node() {
        let charge = |sizes: &[u64]| all_metadata_nodes(sizes).namespace_charge(2, 8);
        assert_eq!(charge(&[100; 3]), 8);
        assert_eq!(charge(&[100; 4]), 12);
        assert_eq!(charge(&[100; 9]), 32);
        assert_eq!(
            charge(&[1, 1, 100, 100]),
            8,
            "nodes too small to add capacity must not add to the charge"
        );
        let sizes = [6; 4];
        assert!(
            charge(&sizes) > capacity_of(&sizes, 2),
            "a namespace that fits on no node must cost more than the whole capacity"
        );
        assert_eq!(charge(&[]), 8);
        let sizes = NodeCapacities {
            all: vec![100; 9],
            metadata_nodes: vec![100; 3],
            data_nodes: vec![100; 6],
        };
        assert_eq!(sizes.namespace_charge(2, 8), 12);
    }
}
