//! Chunk placement by weighted rendezvous hashing. A chunk's hash selects its placement group, and
//! each group ranks the storage nodes in the cluster map. The top-ranked nodes are the chunk's
//! placement targets.
//!
//! Repair time is bounded by the survivor that shares the most groups with the failed node. With
//! 4,096 groups and 100 nodes, each node has only about 80, too few to spread evenly. Clusters of
//! more than 16 nodes therefore use 65,536 groups. Switching moves most chunks, so it happens only
//! when a node joins or the protocol level is raised, and only while at most 1/16 of the capacity
//! is in use. A fuller cluster stays at 4,096 groups. After the switch, chunks written by older
//! clients have to be moved once.
//!
//! Nodes are hashed by address, not by ID, because the ID changes with every restart. A node that
//! restarts at the same address gets its previous groups back. This helps only if addresses are
//! stable.
//!
//! All arithmetic is on integers, because floating-point results could differ between machines.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use crate::cluster::map::{ClusterMap, Member};
use crate::random::Random;
use crate::types::{Address, ChunkHash, ClusterId, Epoch, NodeId};

/// Default number of placement groups. A cluster with [`ClusterMap::has_many_groups`] uses
/// [`MANY_GROUPS`] instead.
pub const PLACEMENT_GROUPS: u32 = 4096;
/// Number of placement groups in a large cluster. [`PlacementTable`] need not cache them all,
/// because a scan in hash order visits the groups one at a time.
pub const MANY_GROUPS: u32 = 1 << 16;
/// Maximum number of storage nodes over which [`PLACEMENT_GROUPS`] spread evenly enough.
pub const FEW_GROUPS_NODES_MAX: usize = 16;

/// Number of nodes whose ranking scores ([`costs`]) are computed together. Each is a long
/// dependency chain of multiplications, and the CPU can overlap several chains.
const LANES: usize = 4;

/// The index of a placement group: less than [`PLACEMENT_GROUPS`], or than [`MANY_GROUPS`] in a
/// large cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlacementGroup(pub u32);

/// The group of a chunk in this cluster.
pub fn group_in(map: &ClusterMap, hash: &ChunkHash) -> PlacementGroup {
    let word = u32::from_le_bytes([hash.0[0], hash.0[1], hash.0[2], hash.0[3]]);
    PlacementGroup(word % if map.has_many_groups { MANY_GROUPS } else { PLACEMENT_GROUPS })
}

/// The group of a chunk in a cluster with [`PLACEMENT_GROUPS`].
pub fn group_of(hash: &ChunkHash) -> PlacementGroup {
    group_in(&ClusterMap::default(), hash)
}

/// Whether the cluster is large enough for [`MANY_GROUPS`] but has not switched yet.
pub fn lacks_groups(map: &ClusterMap) -> bool {
    !map.has_many_groups && map.storage_nodes().count() > FEW_GROUPS_NODES_MAX
}

/// Ranks all storage nodes for a group. With R replicas, the first R are its placement targets. The
/// best node of every zone comes before the second node of any zone, which spreads the targets
/// across zones. A node without a zone counts as its own zone.
pub fn order(map: &ClusterMap, group: PlacementGroup) -> Vec<NodeId> {
    let keyed: Vec<(u64, &Member)> =
        map.storage_nodes().map(|member| (key_of(&member.address), member)).collect();
    order_of(&keyed, group)
}

/// Like [`order`], for storage nodes whose keys are already computed.
fn order_of(keyed: &[(u64, &Member)], group: PlacementGroup) -> Vec<NodeId> {
    let mut ranked: Vec<(u64, &Member)> = Vec::with_capacity(keyed.len());
    for batch in keyed.chunks(LANES) {
        let keys = std::array::from_fn(|lane| batch.get(lane).map_or(0, |(key, _)| *key));
        ranked.extend(costs(keys, group).into_iter().zip(batch.iter().map(|(_, member)| *member)));
    }
    ranked.sort_unstable_by(|a, b| compare(*a, *b));
    let mut zones = BTreeSet::new();
    let (first, rest): (Vec<_>, Vec<_>) = ranked
        .into_iter()
        .map(|(_, member)| member)
        .partition(|member| member.zone.is_empty() || zones.insert(member.zone.as_str()));
    first.into_iter().chain(rest).map(|member| member.id).collect()
}

/// Returns the first `count` nodes of [`order_of`], much faster than ranking all of them. `zones`
/// is the number of distinct zones.
fn first_of<'a>(
    keyed: impl Iterator<Item = (u64, &'a Member)> + Clone,
    group: PlacementGroup,
    count: usize,
    zones: usize,
) -> Vec<NodeId> {
    let same_zone = |a: &Member, b: &Member| !a.zone.is_empty() && a.zone == b.zone;
    let mut first = best_of(keyed.clone(), group, count.min(zones), same_zone);
    if count > zones {
        let rest = keyed.filter(|(_, member)| !first.contains(&member.id));
        first.extend(best_of(rest, group, count - zones, |_, _| false));
    }
    first
}

/// Returns the `count` best-ranked nodes in order. A node is skipped if `same_zone` returns true
/// for it and a better-ranked node.
fn best_of<'a>(
    keyed: impl Iterator<Item = (u64, &'a Member)>,
    group: PlacementGroup,
    count: usize,
    same_zone: impl Fn(&Member, &Member) -> bool,
) -> Vec<NodeId> {
    let mut best: Vec<(u64, &Member)> = Vec::with_capacity(count + 1);
    for (key, member) in keyed {
        let word = node_hash(key, group);
        let last = best.last().filter(|_| best.len() == count);
        if last.is_some_and(|last| compare((cost_lower_bound(word), member), *last).is_gt()) {
            continue;
        }
        let [cost] = negative_log2([word]);
        let index = best.partition_point(|other| compare(*other, (cost, member)).is_lt());
        if !best[..index].iter().any(|(_, other)| same_zone(other, member)) {
            best.retain(|(_, other)| !same_zone(other, member));
            best.insert(index, (cost, member));
            best.truncate(count);
        }
    }
    best.iter().map(|(_, member)| member.id).collect()
}

/// Returns the group's placement targets: the first `map.replicas` nodes of its [`order`].
pub fn owners(map: &ClusterMap, group: PlacementGroup) -> Vec<NodeId> {
    let mut nodes = order(map, group);
    nodes.truncate(map.replicas as usize);
    nodes
}

/// Picks up to `count` of `nodes` to hold a chunk in addition to `existing`. Prefers zones that
/// have no replica yet, then earlier nodes. [`order`] already starts with distinct zones, but this
/// keeps replicas apart when full or unresponsive nodes have been filtered out.
pub fn choose_holders(
    map: &ClusterMap,
    existing: &[NodeId],
    nodes: impl Iterator<Item = NodeId> + Clone,
    count: usize,
) -> Vec<NodeId> {
    // Replicas on dead or draining nodes do not count.
    let zone = |node: &NodeId| {
        let member = map.member(*node).filter(|member| member.takes_chunks())?;
        (!member.zone.is_empty()).then_some(member.zone.as_str())
    };
    let mut covered: BTreeSet<&str> = existing.iter().filter_map(zone).collect();
    let mut chosen = Vec::new();
    while chosen.len() < count {
        let is_available = |node: &NodeId| !chosen.contains(node);
        let in_new_zone = |node: &NodeId| zone(node).is_none_or(|zone| !covered.contains(zone));
        let preferred = nodes.clone().find(|node| is_available(node) && in_new_zone(node));
        let Some(node) = preferred.or_else(|| nodes.clone().find(is_available)) else { break };
        covered.extend(zone(&node));
        chosen.push(node);
    }
    chosen
}

/// Returns a node's hash key. It depends only on the address, so a restarted node gets the same
/// groups and little data has to move.
fn key_of(address: &Address) -> u64 {
    let hash = ChunkHash::of(address.to_string().as_bytes());
    u64::from_le_bytes(*hash.0.first_chunk().expect("a hash has 32 bytes"))
}

/// Caches the node ranking of each group for one cluster map. Only the requested prefix of a
/// ranking is computed.
#[derive(Debug, Default)]
pub struct PlacementTable {
    /// The map that `keys` and `orders` belong to.
    version: (ClusterId, Epoch),
    /// The map's storage nodes. The cache stays valid as long as these do not change.
    nodes: Vec<Member>,
    /// The hash key of each entry in `nodes`.
    keys: Vec<u64>,
    /// Number of distinct zones in `nodes`.
    zones: usize,
    /// A direct-mapped cache with [`PLACEMENT_GROUPS`] entries.
    orders: Vec<(PlacementGroup, Box<[NodeId]>)>,
}

impl PlacementTable {
    /// An empty table.
    pub fn new() -> Self {
        PlacementTable::default()
    }

    /// Like [`order`], but cached until the map changes.
    pub fn order(&mut self, map: &ClusterMap, group: PlacementGroup) -> &[NodeId] {
        self.first(map, group, usize::MAX)
    }

    /// Like [`owners`], but cached until the map changes.
    pub fn owners(&mut self, map: &ClusterMap, group: PlacementGroup) -> &[NodeId] {
        self.first(map, group, map.replicas.into())
    }

    /// The first `count` nodes of the order, or all if there are fewer.
    pub fn first(&mut self, map: &ClusterMap, group: PlacementGroup, count: usize) -> &[NodeId] {
        let version = (map.cluster, map.epoch);
        if self.version != version || self.orders.is_empty() {
            self.version = version;
            if self.orders.is_empty() || !map.storage_nodes().eq(&self.nodes) {
                self.orders.clear();
                self.orders.resize(PLACEMENT_GROUPS as usize, (PlacementGroup(0), Box::default()));
                self.nodes = map.storage_nodes().cloned().collect();
                self.keys = self.nodes.iter().map(|member| key_of(&member.address)).collect();
                let mut zones = BTreeSet::new();
                let is_first =
                    |one: &&Member| one.zone.is_empty() || zones.insert(one.zone.clone());
                self.zones = self.nodes.iter().filter(is_first).count();
            }
        }
        let count = count.min(self.nodes.len());
        let (cached, order) = &mut self.orders[(group.0 % PLACEMENT_GROUPS) as usize];
        if *cached != group || order.len() < count {
            let keyed = self.keys.iter().copied().zip(&self.nodes);
            let nodes = if count < self.nodes.len() {
                first_of(keyed, group, count, self.zones)
            } else {
                order_of(&keyed.collect::<Vec<_>>(), group)
            };
            (*cached, *order) = (group, nodes.into());
        }
        &order[..count]
    }
}

/// Compares `cost / weight` without dividing, where the weight is the node's memory. Ties go to the
/// lower ID.
fn compare(a: (u64, &Member), b: (u64, &Member)) -> Ordering {
    let left = a.0 as u128 * b.1.memory as u128;
    let right = b.0 as u128 * a.1.memory as u128;
    left.cmp(&right).then(a.1.id.cmp(&b.1.id))
}

/// Returns each node's cost: -log2 of a uniform hash in (0, 1). The costs are exponentially
/// distributed, so a node has the smallest `cost / weight` with a probability proportional to its
/// weight.
fn costs(keys: [u64; LANES], group: PlacementGroup) -> [u64; LANES] {
    negative_log2(keys.map(|key| node_hash(key, group)))
}

/// Hashes a node's key with a group.
fn node_hash(key: u64, group: PlacementGroup) -> u64 {
    mix(key ^ mix(group.0 as u64 + 1))
}

/// A cheap lower bound on the cost, tight for low costs: -log2(x) >= 23/16 * (1 - x).
fn cost_lower_bound(word: u64) -> u64 {
    (!word >> 32) * 23 / 16
}

/// One round of SplitMix64. It is a bijection, so different keys never collide within a group.
fn mix(seed: u64) -> u64 {
    Random::new(seed).next()
}

/// Returns `-log2(word / 2^64)` of each word, with 32 fractional bits. Never 0.
fn negative_log2<const N: usize>(words: [u64; N]) -> [u64; N] {
    const FRACTION_BITS: u32 = 32;
    let words = words.map(|word| word.max(1));
    // word / 2^64 = mantissa * 2^(-zeros - 1), mantissa in [1, 2) with 63 fractional bits.
    let mut mantissas = words.map(|word| word << word.leading_zeros());
    let mut fractions = [0_u64; N];
    // Squaring the mantissa doubles its logarithm, which shifts the logarithm's next fractional bit
    // into the integer part.
    for _ in 0..FRACTION_BITS {
        for (mantissa, fraction) in mantissas.iter_mut().zip(&mut fractions) {
            let square = u128::from(*mantissa) * u128::from(*mantissa);
            let carry = (square >> 127) as u64;
            let halved = (square >> 64) as u64;
            // No branch: it would be mispredicted half of the time.
            let whole = (square >> 63) as u64;
            *mantissa = std::hint::select_unpredictable(carry == 1, halved, whole);
            *fraction = *fraction << 1 | carry;
        }
    }
    std::array::from_fn(|lane| {
        (u64::from(words[lane].leading_zeros() + 1) << FRACTION_BITS) - fractions[lane]
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::map::MemberState;

    fn map(nodes: &[(u64, u64, &str)]) -> ClusterMap {
        let mut members: Vec<Member> = nodes
            .iter()
            .map(|&(id, memory, zone)| Member {
                id: NodeId(id),
                address: Address::Tcp { host: "h".into(), port: id as u16 },
                memory,
                zone: zone.into(),
                state: MemberState::Live,
            })
            .collect();
        members.sort_by_key(|member| member.id);
        ClusterMap { replicas: 2, epoch: Epoch(1), members, ..ClusterMap::default() }
    }

    fn log_of(word: u64) -> u64 {
        let [log] = negative_log2([word]);
        log
    }

    fn equal(count: u64) -> Vec<(u64, u64, &'static str)> {
        (1..=count).map(|index| (mix(index), 1 << 30, "")).collect()
    }

    fn first_counts(map: &ClusterMap) -> std::collections::BTreeMap<NodeId, u32> {
        let mut counts = std::collections::BTreeMap::new();
        (0..PLACEMENT_GROUPS).for_each(|group| {
            *counts.entry(order(map, PlacementGroup(group))[0]).or_default() += 1
        });
        counts
    }

    #[test]
    fn fixed_point_log2_is_accurate() {
        assert_eq!(log_of(1 << 63), 1 << 32);
        assert_eq!(log_of(1), 64 << 32);
        assert_eq!(log_of(0), 64 << 32);
        assert_eq!(log_of(u64::MAX), 1);
        for word in [
            3u64,
            12345,
            0x1234_5678_9abc_def0,
            1 << 40,
            (1 << 63) + 12345678912345,
            u64::MAX - (1 << 50),
        ] {
            let exact = 64.0 - (word as f64).log2();
            let ours = log_of(word) as f64 / 4294967296.0;
            assert!((exact - ours).abs() < 1e-8, "{word}: {exact} {ours}");
        }
    }

    #[test]
    fn golden_values() {
        // These values must be the same on every machine and in every release, or clients and nodes
        // would disagree about placement.
        let cost = |key, group| costs([7, 0, key, u64::MAX], group)[2];
        assert_eq!(cost(1, PlacementGroup(0)), GOLDEN_COSTS[0]);
        assert_eq!(cost(0xdead_beef, PlacementGroup(4095)), GOLDEN_COSTS[1]);
        let map = map(&[(1, 100, ""), (2, 200, ""), (3, 300, ""), (4, 0, "")]);
        let orders: Vec<Vec<u64>> = (0..4)
            .map(|group| order(&map, PlacementGroup(group)).iter().map(|node| node.0).collect())
            .collect();
        assert_eq!(orders, GOLDEN_ORDERS);
        let hash = ChunkHash::of(b"dfs");
        assert_eq!(
            group_of(&hash),
            PlacementGroup(u32::from_le_bytes(hash.0[..4].try_into().unwrap()) % 4096)
        );
    }
    const GOLDEN_COSTS: [u64; 2] = [557050703, 5611003453];
    const GOLDEN_ORDERS: [[u64; 3]; 4] = [[3, 2, 1], [3, 2, 1], [2, 1, 3], [3, 2, 1]];

    #[test]
    fn groups_spread_evenly_over_equal_nodes() {
        for nodes in [2, 3, 5, 8] {
            let map = map(&equal(nodes));
            let share = PLACEMENT_GROUPS as f64 / nodes as f64;
            for (node, count) in first_counts(&map) {
                assert!(
                    (count as f64 / share - 1.0).abs() < 0.12,
                    "{nodes} nodes: {node} ranks first in {count} groups, expected {share}"
                );
            }
        }
    }

    #[test]
    fn share_is_proportional_to_weight() {
        let map =
            map(&[(11, 1 << 30, ""), (22, 2 << 30, ""), (33, 4 << 30, ""), (44, 1 << 30, "")]);
        let counts = first_counts(&map);
        for (id, parts) in [(11, 1.0), (22, 2.0), (33, 4.0), (44, 1.0)] {
            let expected = PLACEMENT_GROUPS as f64 * parts / 8.0;
            let count = counts[&NodeId(id)] as f64;
            assert!(
                (count / expected - 1.0).abs() < 0.12,
                "node {id} ranks first in {count} groups, expected {expected}"
            );
        }
    }

    #[test]
    fn join_moves_minimal_data() {
        let small = map(&equal(5));
        let large = map(&equal(6));
        let joined = NodeId(mix(6));
        let mut moved = 0;
        for group in (0..PLACEMENT_GROUPS).map(PlacementGroup) {
            let before = order(&small, group);
            let mut after = order(&large, group);
            moved += u32::from(after[..2].contains(&joined));
            // The other nodes keep their order when a node joins or leaves.
            after.retain(|node| *node != joined);
            assert_eq!(before, after);
        }
        let expected = PLACEMENT_GROUPS as f64 * 2.0 / 6.0;
        assert!(
            (moved as f64 / expected - 1.0).abs() < 0.12,
            "{moved} groups moved, expected {expected}"
        );
    }

    #[test]
    fn targets_span_zones() {
        let map = map(&[(1, 900, "a"), (2, 900, "a"), (3, 900, "a"), (4, 10, "b")]);
        for group in (0..PLACEMENT_GROUPS).map(PlacementGroup) {
            let owners = owners(&map, group);
            assert!(owners.contains(&NodeId(4)), "{group:?}: {owners:?}");
            assert_eq!(order(&map, group).len(), 4);
        }
    }

    #[test]
    fn holders_span_zones_when_nodes_are_skipped() {
        let map = map(&[(1, 5, "a"), (2, 5, "b"), (3, 5, "b"), (4, 5, "a"), (5, 5, "")]);
        let choose = |existing: &[u64], nodes: &[u64], count| {
            let existing: Vec<NodeId> = existing.iter().copied().map(NodeId).collect();
            let nodes = nodes.iter().copied().map(NodeId);
            let chosen = choose_holders(&map, &existing, nodes, count);
            chosen.into_iter().map(|node| node.0).collect::<Vec<u64>>()
        };
        assert_eq!(choose(&[], &[1, 2, 3, 4], 2), [1, 2]);
        assert_eq!(choose(&[], &[2, 3, 4], 2), [2, 4]);
        assert_eq!(choose(&[2], &[3, 4], 1), [4]);
        assert_eq!(
            choose(&[2], &[3, 5, 4], 9),
            [5, 4, 3],
            "a node without a zone counts as its own zone"
        );
        assert_eq!(choose(&[2], &[3], 2), [3], "a zone is reused if no other is available");
        for group in (0..64).map(PlacementGroup) {
            let order = order(&map, group);
            assert_eq!(choose_holders(&map, &[], order.iter().copied(), order.len()), order);
        }
    }

    #[test]
    fn only_storage_nodes_are_targets() {
        let mut map = map(&[(1, 5, ""), (2, 5, ""), (3, 0, ""), (4, 5, "")]);
        map.members[0].state = MemberState::Dead;
        map.members[1].state = MemberState::Leaving;
        assert_eq!(owners(&map, PlacementGroup(7)), vec![NodeId(4)]);
        assert!(owners(&ClusterMap::default(), PlacementGroup(7)).is_empty());
    }

    #[test]
    fn prefix_matches_full_order() {
        let mut random = Random::new(1);
        for _ in 0..300 {
            let zones = &["a", "b", "c", "", "d", "e"][..1 + random.below(6) as usize];
            let nodes = random.below(40);
            let is_equal = random.chance(1, 2);
            let node = |id| {
                let memory = if is_equal { 1 << 30 } else { 1 << random.below(40) };
                (id, memory, zones[random.below(zones.len() as u64) as usize])
            };
            let map = map(&(1..=nodes).map(node).collect::<Vec<_>>());
            let mut table = PlacementTable::new();
            for _ in 0..100 {
                // These groups collide in the cache.
                let group = PlacementGroup(random.below(32) as u32 * PLACEMENT_GROUPS / 2);
                let all = order(&map, group);
                let count = random.below(6) as usize;
                assert_eq!(table.first(&map, group, count), &all[..count.min(all.len())]);
            }
        }
    }

    #[test]
    fn many_groups_spread_repair_traffic() {
        let map = map(&equal(100));
        let mut table = PlacementTable::new();
        // Repair traffic (in and out) of the busiest survivor, relative to the mean.
        let mut imbalance = |groups: u32| {
            let mut traffic = std::collections::BTreeMap::<NodeId, f64>::new();
            for group in (0..groups).map(PlacementGroup) {
                let nodes = table.first(&map, group, 3);
                let dead = map.members[0].id;
                for node in nodes.iter().filter(|node| nodes[..2].contains(&dead) && **node != dead)
                {
                    *traffic.entry(*node).or_default() += 1.0;
                }
            }
            traffic.values().copied().fold(0.0, f64::max) * 99.0 / traffic.values().sum::<f64>()
        };
        let few = imbalance(PLACEMENT_GROUPS);
        let many = imbalance(MANY_GROUPS);
        println!("{few:.2}, then {many:.2}");
        assert!(
            few > 2.5 && many < 1.7,
            "imbalance: {few:.2} with few groups, {many:.2} with many"
        );
    }

    #[test]
    fn new_epoch_invalidates_cache() {
        let mut table = PlacementTable::new();
        let mut map = map(&equal(4));
        for group in (0..64).map(PlacementGroup) {
            assert_eq!(table.order(&map, group), order(&map, group));
            assert_eq!(table.owners(&map, group), owners(&map, group));
        }
        map.members[0].state = MemberState::Dead;
        map.epoch = Epoch(2);
        assert_eq!(table.order(&map, PlacementGroup(3)), order(&map, PlacementGroup(3)));
        assert_eq!(table.order(&map, PlacementGroup(3)).len(), 3);
    }
}
