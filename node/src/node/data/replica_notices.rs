//! Notifies each data node of the replicas that the log has recorded on it.
//!
//! Those records can be wrong. A client's *chunk claim* (the length and holders that it reports for
//! an uploaded chunk) may be false, and a node's announcement of a new replica may arrive after the
//! replica is gone. Metadata nodes see such errors in the log and correct them. Data nodes have no
//! log, so the leader sends them the relevant records in batches, four times a second.
//!
//! Every metadata node queues these notices, but only the leader sends them. A new leader thus
//! sends any notices that its predecessor left unsent.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dfs_proto::cluster::locality::split_receipts;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, NodeId};
use dfs_proto::wire::message::{HeldReplica, ReplicationOrder, Request};
use dfs_proto::wire::namespace::ChunkClaim;

use crate::namespace::Namespace;
use crate::node::io::{Io, Purpose};
use crate::node::replication::store::MetadataStore;

/// Time between two messages to the same node.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long a follower retains notices. It is long enough to span an election.
const RETENTION: Duration = Duration::from_secs(10);
/// Maximum number of queued notices. After an overflow, the errors are found later, when the data
/// node checks its chunks with the leader or the leader's repair scan asks it to verify them.
const NOTICES_MAX: usize = 1 << 16;

/// A chunk, and the data nodes that a log entry names as its holders.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaNotice {
    hash: ChunkHash,
    nodes: Vec<NodeId>,
    /// Whether this comes from a client's chunk claim.
    is_claim: bool,
}

/// The queue of unsent notices.
#[derive(Debug, Default)]
pub(crate) struct ReplicaNotices {
    /// Oldest first.
    queue: VecDeque<(Time, ReplicaNotice)>,
    /// Whether to send the notices without the usual delay. Set when a claim was rejected because
    /// the log records a different length for the chunk. The client retries only a few times, so
    /// the length must be corrected promptly.
    is_urgent: bool,
}

impl ReplicaNotices {
    /// Called when a claim was applied, whether it was accepted or refused.
    pub(crate) fn add_claim(&mut self, now: Time, namespace: &Namespace, claim: &ChunkClaim) {
        let map = namespace.map();
        let (receipts, _) = split_receipts(&claim.receipts);
        let nodes = receipts.iter().copied().filter(|&node| !map.is_metadata_node(node));
        let nodes: Vec<NodeId> = nodes.collect();
        if !nodes.is_empty() {
            let placed = namespace.placed_chunk(&claim.hash);
            self.is_urgent |= placed.is_some_and(|placed| placed.length != claim.length);
            self.add(now, ReplicaNotice { hash: claim.hash, nodes, is_claim: true });
        }
    }

    /// Called when `node`'s announcement was applied, or when `node` failed to acknowledge a
    /// notice. Notices are thus retried as long as the node is live.
    pub(crate) fn add_replicas(&mut self, now: Time, node: NodeId, copies: &[HeldReplica]) {
        for HeldReplica { hash, .. } in copies {
            self.add(now, ReplicaNotice { hash: *hash, nodes: vec![node], is_claim: false });
        }
    }

    fn add(&mut self, now: Time, notice: ReplicaNotice) {
        let is_old = |(added, _): &(Time, ReplicaNotice)| now.since(*added) > RETENTION;
        while self.queue.len() >= NOTICES_MAX || self.queue.front().is_some_and(is_old) {
            self.queue.pop_front();
        }
        self.queue.push_back((now, notice));
    }

    pub(crate) fn next_deadline(&self, metadata: &MetadataStore) -> Time {
        let first = self.queue.front().filter(|_| metadata.leader_term().is_some());
        let pause = if self.is_urgent { Duration::ZERO } else { INTERVAL };
        first.map_or(Time::NEVER, |(added, _)| *added + pause)
    }

    /// On the leader, sends the due notices, based on the current state of the namespace.
    pub(crate) fn advance(&mut self, io: &mut Io, metadata: &MetadataStore) {
        if io.has_injected_bug(InjectedBug::OldErrandsForgotten) && metadata.leader_term().is_none()
        {
            self.queue.clear();
        }
        if io.now < self.next_deadline(metadata) {
            return;
        }
        self.is_urgent = false;
        let mut keeps: BTreeMap<NodeId, Vec<HeldReplica>> = BTreeMap::new();
        let mut to_compress: BTreeMap<NodeId, Vec<HeldReplica>> = BTreeMap::new();
        let mut orders: BTreeMap<NodeId, Vec<ReplicationOrder>> = BTreeMap::new();
        for (_, ReplicaNotice { hash, nodes, is_claim }) in self.queue.drain(..) {
            let Some(placed) = metadata.namespace.placed_chunk(&hash) else { continue };
            let copy = HeldReplica { hash, upload_id: placed.upload_id, length: placed.length };
            for node in nodes.into_iter().filter(|&node| io.map.is_live(node)) {
                if placed.holders.contains(&node) {
                    keeps.entry(node).or_default().push(copy);
                    let namespace = &metadata.namespace;
                    if namespace.should_be_compressed(&hash)
                        && !namespace.knows_size_on(node, &hash)
                    {
                        to_compress.entry(node).or_default().push(copy);
                    }
                } else if is_claim {
                    // The claim names this node, but the log does not record it as a holder. The
                    // claim may have been rejected because an earlier claim recorded a false
                    // length. Send an order without sources: if the node has the chunk, it
                    // announces the true length. A node without the chunk must not fetch it,
                    // because this claim may be fabricated.
                    let order = ReplicationOrder {
                        copy,
                        holders: Vec::new(),
                        rank: 0,
                        replicas: Default::default(),
                    };
                    orders.entry(node).or_default().push(order);
                }
            }
        }
        for (node, copies) in keeps {
            for copies in copies.chunks(limits::CHUNK_ITEMS_MAX) {
                let purpose = Purpose::Keep { node, copies: copies.to_vec() };
                let request = Request::Keep(copies.to_vec());
                io.request(node, request, purpose, limits::ATTEMPT_TIMEOUT);
            }
        }
        for (node, copies) in to_compress {
            for copies in copies.chunks(limits::CHUNK_ITEMS_MAX) {
                let purpose = Purpose::Keep { node, copies: copies.to_vec() };
                let request = Request::Compress(copies.to_vec());
                io.request(node, request, purpose, limits::ATTEMPT_TIMEOUT);
            }
        }
        for (node, orders) in orders {
            for orders in orders.chunks(limits::CHUNK_ITEMS_MAX) {
                let request = Request::Copy(orders.to_vec());
                io.request(node, request, Purpose::Ignored, limits::ATTEMPT_TIMEOUT);
            }
        }
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.queue.len() <= NOTICES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_its_oldest_entry() {
        let mut notices = ReplicaNotices::default();
        let hash = ChunkHash([0; 32]);
        let max = NOTICES_MAX as u64;
        for node in 0..=max {
            notices
                .add(Time(0), ReplicaNotice { hash, nodes: vec![NodeId(node)], is_claim: false });
        }
        assert!(notices.queue.iter().map(|(_, notice)| notice.nodes[0].0).eq(1..=max));
    }
}
