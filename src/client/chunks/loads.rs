//! Tracks each node's load and responsiveness for chunk transfers, and decides when to hedge a
//! request.
//!
//! It takes seconds to declare a node dead after a power loss. The client therefore also tries
//! another node once the first has been quiet for much longer than any recent reply took. It waits
//! longer if much data is in flight and no node replies, because its own connection may be the
//! bottleneck.
//!
//! While a node receives large uploads, reads and small uploads use a second connection to it. So
//! do small reads that would wait behind read-ahead.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::peers::channel::Channel;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

use super::outliers::{Outliers, REVIEW_INTERVAL};
use crate::environment::Distance;
use crate::io::{Io, Timer};

/// The hedging delay is this multiple of the slowest recent reply, and at least long enough for a
/// TCP retransmission.
const HEDGE_DELAY_FACTOR: u32 = 3;
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(300);
/// An amount of data that a 100 Mbit/s link transfers within `HEDGE_DELAY_MIN`.
const LIGHT_LOAD_BYTES: u64 = 2 * limits::CHUNK_BYTES_MAX as u64;
/// A reply signals congestion if its latency exceeds twice the node's minimum plus this delay.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(10);
/// A read overtakes others if they amount to a whole chunk, and it is at most this long.
const SMALL_FETCH_BYTES: u64 = 256 << 10;
/// How long a reply counts as recent.
const RECENT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransferKind {
    Fetch,
    SmallUpload,
    LargeUpload,
}

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    pub(super) node: NodeId,
    pub(super) channel: Channel,
    pub(super) at: Time,
    bytes: u64,
    kind: TransferKind,
}

#[derive(Clone, Copy, Debug, Default)]
struct NodeLoad {
    /// Bytes in flight to or from the node.
    outstanding: u64,
    large_uploads: u32,
    /// Time of the node's last reply on each channel. One may be stuck while the other works.
    last_reply: [Time; 2],
    /// Until this time the node counts as unresponsive, and other nodes are preferred.
    unresponsive_until: Time,
    latency_min: Option<Duration>,
}

/// The load of each node that this client has used.
#[derive(Debug, Default)]
pub(super) struct NodeLoads {
    nodes: BTreeMap<NodeId, NodeLoad>,
    /// The nodes on this machine or in its zone.
    near: BTreeMap<NodeId, Distance>,
    /// Those on this machine, unless all are. They reveal nothing about the network.
    off_network: Vec<NodeId>,
    /// The number of storage nodes on other machines.
    pub(super) remote_nodes: u64,
    /// The longest recent wait for a reply, and when that reply arrived.
    slowest: Option<(Duration, Time)>,
    /// Time of the last reply from any node.
    last_reply: Time,
    /// The sum of `outstanding`.
    total: u64,
    /// Whether the last reply signaled congestion.
    pub(super) is_congested: bool,
    pub(super) outliers: Outliers,
}

impl NodeLoads {
    /// Records a request, and chooses its channel.
    pub(super) fn add(
        &mut self,
        io: &mut Io,
        node: NodeId,
        bytes: u64,
        kind: TransferKind,
    ) -> Sent {
        self.outliers.on_request(io.now, node, bytes);
        io.arm_once(io.now + REVIEW_INTERVAL, Timer::Outliers);
        let load = self.nodes.entry(node).or_default();
        let is_behind_reads = bytes <= SMALL_FETCH_BYTES && load.outstanding >= limits::SLOT_BYTES;
        let overtakes = match kind {
            TransferKind::Fetch => load.large_uploads > 0 || is_behind_reads,
            TransferKind::SmallUpload => load.large_uploads > 0,
            TransferKind::LargeUpload => false,
        };
        let channel = if overtakes { Channel::Express } else { Channel::Main };
        load.large_uploads += u32::from(kind == TransferKind::LargeUpload);
        load.outstanding += bytes;
        self.total += bytes;
        Sent { node, channel, at: io.now, bytes, kind }
    }

    pub(super) fn remove(&mut self, now: Time, Sent { node, bytes, kind, .. }: Sent) {
        self.outliers.on_end(now, node);
        if let Some(load) = self.nodes.get_mut(&node) {
            assert!(load.outstanding >= bytes, "outstanding bytes of {node} underflow");
            load.outstanding -= bytes;
            load.large_uploads -= u32::from(kind == TransferKind::LargeUpload);
            self.total -= bytes;
        }
    }

    pub(super) fn outstanding(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |load| load.outstanding)
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Whether the node has recently left requests unanswered.
    pub(super) fn is_unresponsive(&self, now: Time, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|load| load.unresponsive_until > now)
    }

    /// Whether the node is a slow outlier, to be used only as a last resort.
    pub(super) fn is_slow(&self, now: Time, node: NodeId) -> bool {
        self.outliers.avoided_since(now, node).is_some()
    }

    pub(super) fn distance(&self, node: NodeId) -> Distance {
        self.near.get(&node).copied().unwrap_or_default()
    }

    /// Forgets nodes that are no longer members, and finds the near ones.
    pub(super) fn on_map(&mut self, io: &Io) {
        self.nodes.retain(|node, load| load.outstanding > 0 || io.is_cluster_member(*node));
        self.near = io.environment.near_members(io.map.as_ref().map_or(&[], |map| &map.members));
        let nodes = io.map.iter().flat_map(|map| map.storage_nodes()).map(|member| member.id);
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            nodes.partition(|node| self.distance(*node) == Distance::Host);
        self.remote_nodes = elsewhere.len() as u64;
        self.off_network = if elsewhere.is_empty() { Vec::new() } else { here };
    }

    /// Returns the nodes that have just turned out to be slow.
    pub(super) fn review(&mut self, now: Time) -> Vec<NodeId> {
        self.outliers.review(now, &self.off_network)
    }

    pub(super) fn on_reply(&mut self, now: Time, sent: Sent) {
        let load = self.nodes.entry(sent.node).or_default();
        let previous = std::mem::replace(&mut load.last_reply[sent.channel as usize], now);
        load.unresponsive_until = Time(0);
        if self.off_network.contains(&sent.node) {
            return;
        }
        let latency = now.since(sent.at);
        let latency_min =
            *load.latency_min.insert(load.latency_min.unwrap_or(latency).min(latency));
        self.is_congested = latency > 2 * latency_min + QUEUE_DELAY_MAX;
        // A request that overtook others does not show how long those take.
        if sent.channel == Channel::Express {
            return;
        }
        let waited = now.since(sent.at.max(previous));
        if self.slowest.is_none_or(|(longest, at)| waited >= longest || now.since(at) > RECENT) {
            self.slowest = Some((waited, now));
        }
        self.last_reply = now;
    }

    pub(super) fn mark_unresponsive(&mut self, io: &Io, node: NodeId) {
        if !self.is_unresponsive(io.now, node) {
            tracing::debug!(%node, "avoiding an unresponsive node");
        }
        let until = io.now + 2 * io.config.timing.attempt;
        self.nodes.entry(node).or_default().unresponsive_until = until;
    }

    /// Counts the requests whose nodes are still responsive, and marks the other nodes as
    /// unresponsive.
    ///
    /// A request is also left out of the count if its node became an outlier while the request was
    /// in flight. The caller then hedges that request.
    pub(super) fn count_progressing(
        &mut self,
        io: &Io,
        requests: impl Iterator<Item = Sent>,
    ) -> usize {
        let mut progressing = 0;
        let mut late = Vec::new();
        for sent @ Sent { node, at, .. } in requests {
            if io.now >= self.overdue_at(io, sent) {
                late.push(node);
            } else if self.outliers.avoided_since(io.now, node).is_none_or(|since| since <= at) {
                progressing += 1;
            }
        }
        late.into_iter().for_each(|node| self.mark_unresponsive(io, node));
        progressing
    }

    /// When to check the progress of these requests again.
    pub(super) fn next_check(&self, io: &Io, requests: impl Iterator<Item = Sent>) -> Time {
        let overdue_at = requests.map(|sent| self.overdue_at(io, sent));
        overdue_at.filter(|at| *at > io.now).fold(io.now + io.config.timing.attempt / 2, Time::min)
    }

    /// When a request becomes overdue if its node sends no reply at all.
    fn overdue_at(&self, io: &Io, Sent { node, channel, at: sent, .. }: Sent) -> Time {
        let last_reply =
            self.nodes.get(&node).map_or(Time(0), |load| load.last_reply[channel as usize]);
        // Transfers to many nodes share the link, and on a slow one they all finish late.
        let is_shared = self.total - self.outstanding(node) > LIGHT_LOAD_BYTES;
        let limit = io.config.timing.attempt * if is_shared { 2 } else { 1 };
        // If much data is in flight and no node has replied since the request was sent, this
        // client's own connection may be the bottleneck. Wait for the full `limit` in that case.
        let slowest =
            self.slowest.filter(|_| self.last_reply > sent || self.total <= LIGHT_LOAD_BYTES);
        let usual = slowest.map_or(limit, |(longest, _)| longest * HEDGE_DELAY_FACTOR);
        // TCP may starve one connection for seconds while the others keep a slow link busy.
        let silent_since = sent.max(last_reply);
        let starved = self.last_reply.since(silent_since).min(hedging_time(io) / 2);
        silent_since + usual.max(HEDGE_DELAY_MIN).min(limit + starved)
    }
}

/// The time after which a transfer tries every node. A long `op_timeout` must not delay that.
pub(super) fn hedging_time(io: &Io) -> Duration {
    io.timeouts.background / 2
}
