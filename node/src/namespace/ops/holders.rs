//! Tracks which nodes hold a replica of each chunk. Repair reads the holder lists, and nodes update
//! them by announcing the replicas that they create.
//!
//! If nodes dropped surplus replicas on their own, two could do so concurrently, each relying on
//! the other's replica. Holder lists therefore change only through the log. A log entry declares a
//! replica surplus only if enough other holders are recorded, and removes the replica's holder from
//! the list in the same step, so no later decision can rely on that replica.

use dfs_proto::cluster::locality::{displaced_target, order_with_local};
use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::cluster::placement::{self, PlacementTable};
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::types::{ChunkHash, NodeId, UploadId};
use dfs_proto::wire::compressed::SizedReplica;
use dfs_proto::wire::membership::MemoryPressure;
use dfs_proto::wire::message::Verdict;

use crate::namespace::command::Effect;
use crate::namespace::state::Namespace;
use crate::namespace::tables::ChunkRecord;

/// The view of a chunk record that repair uses.
#[derive(Clone, Copy, Debug)]
pub struct PlacedChunk<'a> {
    pub hash: ChunkHash,
    pub length: u32,
    /// The upload ID under which the holders store the chunk.
    pub upload_id: UploadId,
    /// Recorded holders, including dead ones.
    pub holders: &'a [NodeId],
    pub replicas: Replicas,
}

impl PlacedChunk<'_> {
    /// The zone that has all replicas, if the chunk should have several and they are in one zone.
    pub(crate) fn sole_zone<'a>(&self, map: &'a ClusterMap) -> Option<&'a str> {
        let members = self.holders.iter().filter_map(|&holder| map.member(holder));
        let mut zones = members.filter(|member| member.takes_chunks()).map(|member| &member.zone);
        let zone = zones.next().filter(|zone| !zone.is_empty() && self.replicas.wanted(map) > 1)?;
        zones.all(|other| other == zone).then_some(zone)
    }

    /// Whether a replica on `node` would give the chunk its second zone.
    pub(crate) fn gains_zone_on(&self, map: &ClusterMap, node: NodeId) -> bool {
        self.sole_zone(map)
            .is_some_and(|zone| map.member(node).is_some_and(|member| member.zone != zone))
    }

    /// Whether a replica on `to` can replace the one on `from` without the loss of a zone.
    pub(crate) fn can_move(&self, map: &ClusterMap, from: NodeId, to: NodeId) -> bool {
        let zone =
            |node: NodeId| map.member(node).filter(|it| it.takes_chunks()).map(|it| &it.zone);
        let others = || self.holders.iter().filter(|holder| **holder != from);
        let is_covered = |node| others().any(|other| zone(*other) == zone(node));
        !self.holders.contains(&to) && (is_covered(from) || !is_covered(to))
    }

    /// Whether a new replica on `node` is worth recording. `local` has the local replica, which
    /// displaces a target that is not among the `kept` ones, if possible.
    fn wants_replica_on(
        &self,
        map: &ClusterMap,
        placement: &mut PlacementTable,
        node: NodeId,
        local: Option<NodeId>,
        kept: &[NodeId],
    ) -> bool {
        let needed = self.replicas.needed(map);
        let mut is_target = || {
            let targets = placement.first(map, placement::group_in(map, &self.hash), needed);
            let displaced = local.and_then(|local| displaced_target(map, targets, local, kept));
            targets.contains(&node) && displaced != Some(node)
        };
        count_replicas(map, self.holders) < needed || is_target() || self.gains_zone_on(map, node)
    }
}

/// Counts the holders that are live and not draining.
pub fn count_replicas(map: &ClusterMap, holders: &[NodeId]) -> usize {
    holders
        .iter()
        .filter(|&&holder| {
            map.member(holder).is_some_and(|member| member.state == MemberState::Live)
        })
        .count()
}

/// Returns the holders that may delete their replicas because enough better-placed ones remain.
///
/// `order` lists the storage nodes from most to least preferred for this chunk. Replicas on the
/// most preferred nodes (the placement targets) are kept first, then replicas that are alone in
/// their zone. While the chunk is under-replicated, up to `HOLDERS_MAX` holders are kept.
fn surplus(map: &ClusterMap, order: &[NodeId], holders: &[NodeId], needed: usize) -> Vec<NodeId> {
    let has_enough = needed > 0 && count_replicas(map, holders) >= needed;
    let keep_count = if has_enough { needed } else { limits::HOLDERS_MAX };
    let storing: Vec<NodeId> =
        order.iter().copied().filter(|node| holders.contains(node)).collect();
    let mut best_first =
        placement::choose_holders(map, &[], storing.iter().copied(), storing.len());
    // The remaining holders are draining or are vote-only nodes.
    best_first.extend(holders.iter().copied().filter(|node| !order.contains(node)));
    best_first.split_off(keep_count.min(best_first.len()))
}

impl Namespace {
    /// The chunks after `after`, sorted by hash.
    pub fn placed_chunks_after(
        &self,
        after: Option<ChunkHash>,
    ) -> impl Iterator<Item = PlacedChunk<'_>> {
        self.store.chunks_after(after).map(|(hash, record)| placed(hash, record))
    }

    /// The chunk's record, if it is referenced.
    pub fn placed_chunk(&self, hash: &ChunkHash) -> Option<PlacedChunk<'_>> {
        self.store.chunk(hash).map(|record| placed(*hash, record))
    }

    /// The node that keeps the chunk in place of a placement target, because it was written there.
    pub(crate) fn local_holder(&self, hash: &ChunkHash) -> Option<NodeId> {
        let takes_chunks =
            |node: &NodeId| self.map().member(*node).is_some_and(|it| it.takes_chunks());
        self.store.chunk(hash)?.local_holder().filter(takes_chunks)
    }

    /// Number of chunks for which the node is a recorded holder.
    pub fn chunks_on(&self, node: NodeId) -> u64 {
        self.store.held_by(node).chunks
    }

    /// The memory charged for those chunks.
    pub(crate) fn bytes_on(&self, node: NodeId) -> u64 {
        self.store.held_by(node).bytes
    }

    /// The sum of [`Self::bytes_on`] over all nodes.
    pub(crate) fn replica_bytes(&self) -> u64 {
        self.store.held_bytes()
    }

    /// Number of the node's chunks whose directory sets a replication factor of 1.
    pub fn unreplicated_on(&self, node: NodeId) -> u64 {
        self.store.held_by(node).unreplicated
    }

    /// Bytes of new replicas recorded since this process started. Not replicated.
    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// Handles a node's replica announcement: records the replicas that are needed, and releases
    /// any that become surplus. Also records their sizes, and corrects chunk lengths, which clients
    /// may have misreported; the node has verified the data against its hash.
    pub(in crate::namespace) fn record_replicas(
        &mut self,
        node: NodeId,
        copies: impl Iterator<Item = SizedReplica>,
    ) {
        let takes_chunks = self.header.map.member(node).is_some_and(|member| member.takes_chunks());
        for copy in copies.take(limits::COMMAND_VISITS_MAX) {
            let SizedReplica { hash, upload_id, length, size } = copy;
            if takes_chunks {
                if (1..=limits::CHUNK_BYTES_MAX).contains(&(length as usize)) {
                    self.change_chunk(&hash, |chunk| chunk.length = length);
                }
                self.record_replica(node, &hash, upload_id);
            }
            if self.is_overcharged(&hash) {
                self.change_chunk(&hash, ChunkRecord::forget_sizes);
            }
            self.change_chunk(&hash, |chunk| chunk.set_replica_size(node, size));
        }
    }

    /// Whether the record of a chunk already reflects that this node's replica is compressed.
    pub(crate) fn knows_size_on(&self, node: NodeId, hash: &ChunkHash) -> bool {
        self.store.chunk(hash).is_some_and(|chunk| chunk.knows_size_on(node))
            && !self.is_overcharged(hash)
    }

    /// Whether the announcement only repeats the size of a compressed replica.
    pub(crate) fn is_repeated_size(&self, node: NodeId, copy: &SizedReplica) -> bool {
        self.store.chunk(&copy.hash).is_some_and(|chunk| {
            let may_have_surplus = chunk.holders.len() > chunk.replicas.needed(self.map());
            copy.size < copy.length
                && copy.length == chunk.length
                && self.knows_size_on(node, &copy.hash)
                && !may_have_surplus
        })
    }

    /// Whether holders should compress a plain replica of the chunk.
    pub(crate) fn should_be_compressed(&self, hash: &ChunkHash) -> bool {
        self.store.chunk(hash).is_some_and(ChunkRecord::should_be_compressed)
    }

    /// By how much compression reduces the memory of one replica of the chunk.
    pub fn saving_of(&self, hash: &ChunkHash) -> u64 {
        self.store.chunk(hash).map_or(0, ChunkRecord::saving)
    }

    /// The sum of [`Self::saving_of`] over all chunks.
    pub(crate) fn compression_saving(&self) -> u64 {
        self.store.compression_saving()
    }

    fn record_replica(&mut self, node: NodeId, hash: &ChunkHash, upload_id: UploadId) {
        let map = &self.header.map;
        let Some(chunk) = self.store.chunk(hash).filter(|chunk| chunk.upload_id == upload_id)
        else {
            return;
        };
        let group = placement::group_in(map, hash);
        let mut holders: Vec<NodeId> =
            chunk.holders.iter().copied().filter(|&holder| map.is_live(holder)).collect();
        let is_recorded = holders.contains(&node);
        let needed = chunk.replicas.needed(map);
        let local = self.local_holder(hash);
        let mut shed = None;
        if !is_recorded {
            let placed = placed(*hash, chunk);
            if !placed.wants_replica_on(map, &mut self.placement, node, local, &[]) {
                // The replica is of use only in place of one on a node that is over its budget, or
                // of the local replica that had displaced it.
                let can_move = |from: &NodeId| placed.can_move(map, *from, node);
                let movable = holders.iter().copied().filter(can_move);
                let pressed = movable.map(|from| (self.pressure_on(from), from)).max();
                let pressed = pressed.filter(|it| it.0 != MemoryPressure::None).map(|it| it.1);
                let is_displaced = self.placement.first(map, group, needed).contains(&node);
                let Some(from) = pressed.or(local.filter(|it| is_displaced && can_move(it))) else {
                    return;
                };
                holders.retain(|holder| *holder != from);
                shed = Some(from);
            }
            holders.push(node);
        }
        // Compute the full placement order only if there are too many holders. It is expensive in a
        // large cluster, and replacing a lost replica does not need it.
        let mut surplus = if holders.len() > needed.min(limits::HOLDERS_MAX) {
            let local = local.filter(|local| holders.contains(local));
            let order = order_with_local(map, self.placement.order(map, group), needed, local, &[]);
            surplus(map, &order, &holders, needed)
        } else {
            Vec::new()
        };
        surplus.extend(shed);
        holders.retain(|holder| !surplus.contains(holder));
        holders.sort_unstable();
        if holders[..] == chunk.holders[..] {
            return;
        }
        let mut chunk = chunk.clone();
        if !is_recorded {
            self.copied_bytes += u64::from(chunk.length);
        }
        chunk.set_holders(holders);
        self.store.put_chunk(*hash, Some(chunk));
        if !surplus.is_empty() {
            self.effects.push(Effect::Deleted { hash: *hash, upload_id, holders: surplus });
        }
    }

    /// Like [`Namespace::verdicts`], for a remote node. If the node has an unrecorded replica that
    /// is needed, the verdict is `Wanted`. The verdict carries the upload ID under which the node
    /// must announce the replica. A data node, or a metadata node that is still catching up, cannot
    /// look that ID up locally.
    pub fn verdicts_for(&mut self, node: NodeId, items: &[(ChunkHash, UploadId)]) -> Vec<Verdict> {
        let mut verdicts = self.verdicts(node, items);
        let map = &self.header.map;
        let takes_chunks = map.member(node).is_some_and(|member| member.takes_chunks());
        if takes_chunks {
            for ((hash, _), verdict) in items.iter().zip(&mut verdicts) {
                if *verdict == Verdict::Pending
                    && self.is_replica_wanted(node, hash)
                    && let Some(chunk) = self.store.chunk(hash)
                    && !chunk.holders.contains(&node)
                {
                    *verdict = Verdict::Wanted(chunk.upload_id);
                }
            }
        }
        verdicts
    }

    /// Whether an unrecorded replica on this node may still be needed and must be kept.
    pub(super) fn is_replica_wanted(&mut self, node: NodeId, hash: &ChunkHash) -> bool {
        let map = &self.header.map;
        let Some(chunk) = self.store.chunk(hash) else { return false };
        // A node that is shedding chunks must not keep them just because it is their placement
        // target.
        if self.pressure_on(node) != MemoryPressure::None {
            let is_weak = count_replicas(map, &chunk.holders) < chunk.replicas.needed(map);
            return is_weak || placed(*hash, chunk).gains_zone_on(map, node);
        }

        let local = self.local_holder(hash);
        // A node that was declared dead may ask before it has rejoined, and its replicas may be
        // needed afterwards.
        !map.member(node).is_some_and(|member| member.takes_chunks())
            || placed(*hash, chunk).wants_replica_on(
                map,
                &mut self.placement,
                node,
                local,
                &chunk.holders,
            )
    }
}

fn placed(hash: ChunkHash, record: &ChunkRecord) -> PlacedChunk<'_> {
    PlacedChunk {
        hash,
        length: record.length,
        upload_id: record.upload_id,
        holders: &record.holders,
        replicas: record.replicas,
    }
}
