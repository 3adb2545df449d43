//! Sends Raft snapshots of the namespace to nodes that are too far behind, and receives them. A
//! snapshot is streamed in slices, with a sliding window.
//!
//! The leader sends one snapshot at a time, because the namespace can capture only one state at a
//! time. The first slice is the Raft configuration, and the rest are the namespace.
//!
//! The leader keeps the old state of records that change before they are sent. If those outgrow its
//! free memory, it starts over. That cannot starve a voter that the quorum needs, because nothing
//! changes without a quorum.
//!
//! The receiver keeps its old namespace for as long as both fit into its memory. Raft has no use
//! for that stale copy, but `dfs recover` does if all other voters are lost meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::Lane;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{NodeId, Term};
use dfs_proto::wire::codec;
use dfs_proto::wire::message::Notice;

use super::store::MetadataStore;
use crate::namespace::{Discarded, Namespace, SnapshotLoader, SpaceLimits};
use crate::node::io::Io;
use crate::raft::Configuration;

/// If the receiver acknowledges nothing for this long, the transfer is abandoned.
const STALL_MAX: Duration = Duration::from_secs(3);
/// A second namespace of this size fits into the memory that a node sets aside for its overhead.
const ALWAYS_FITS_BYTES: u64 = 1 << 20;

/// The old records and log entries that the leader keeps for a receiver may take its free memory,
/// and in addition 1/64 of its memory or this many bytes.
const RETAINED_SHARE: u64 = 64;
const RETAINED_BYTES_MIN: u64 = 5 << 20;

/// The header of one slice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slice {
    /// Identifies the transfer.
    pub id: u64,
    /// Index and term of the last log entry that the snapshot includes.
    pub index: u64,
    pub term: Term,
    /// Number of the slice, from 0.
    pub sequence: u32,
    pub last: bool,
    pub level: Level,
}

/// The result of receiving a slice.
pub(crate) struct Received {
    /// The number of the slice that is expected next.
    pub next: u32,
    /// Whether this was the last slice, and the snapshot has replaced the state of this node.
    pub installed: bool,
}

#[derive(Debug)]
struct Outgoing {
    to: NodeId,
    id: u64,
    index: u64,
    term: Term,
    level: Level,
    /// Number of the slice that is sent next.
    next: u32,
    /// The receiver has acknowledged all slices below this number.
    arrived: u32,
    /// The last slice has been sent.
    ended: bool,
    /// The log of the receiver did not reach `index` when the transfer began.
    was_behind: bool,
    /// When the receiver last acknowledged a slice; initially, when the transfer began.
    last_contact: Time,
}

#[derive(Debug)]
struct Incoming {
    from: NodeId,
    id: u64,
    /// Number of the slice that is expected next.
    next: u32,
    configuration: Configuration,
    loader: SnapshotLoader,
    /// When the last slice arrived.
    last_contact: Time,
}

/// The snapshot transfers of this node, in both directions.
#[derive(Debug, Default)]
pub(crate) struct SnapshotTransfers {
    /// Nodes that need a snapshot.
    waiting: BTreeSet<NodeId>,
    outgoing: Option<Outgoing>,
    incoming: Option<Incoming>,
}

/// Sending.
impl SnapshotTransfers {
    /// Called when a node is too far behind the log, or has halted. Queues a snapshot for the node.
    /// Does nothing if a transfer to the node is already running.
    pub(crate) fn request(&mut self, to: NodeId) {
        if self.outgoing.as_ref().is_none_or(|outgoing| outgoing.to != to) {
            self.waiting.insert(to);
        }
    }

    /// Called when the receiver has acknowledged the slices below `next`.
    pub(crate) fn on_progress(&mut self, now: Time, from: NodeId, id: u64, next: u32) {
        if let Some(outgoing) =
            self.outgoing.as_mut().filter(|outgoing| outgoing.to == from && outgoing.id == id)
        {
            outgoing.arrived = outgoing.arrived.max(next.min(outgoing.next));
            outgoing.last_contact = now;
        }
    }

    /// Extends the send and receive timeouts by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.last_contact = outgoing.last_contact + pause;
        }
        if let Some(incoming) = &mut self.incoming {
            incoming.last_contact = incoming.last_contact + pause;
        }
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.outgoing.as_ref().map_or(Time::NEVER, |outgoing| outgoing.last_contact + STALL_MAX)
    }

    /// Sends as many slices as the window allows. Begins and ends transfers. `free` is the node's
    /// free memory.
    pub(crate) fn advance(&mut self, io: &mut Io, metadata: &mut MetadataStore, free: u64) {
        let room = match io.config.memory {
            0 => u64::MAX, // A vote-only node has no memory limit.
            memory => free + (memory / RETAINED_SHARE).max(RETAINED_BYTES_MIN),
        };
        let room_left = room.checked_sub(metadata.namespace.bytes_kept_for_snapshot());
        if let Some(group) = &mut metadata.group {
            group.set_catch_up_room(room_left.unwrap_or(0));
        }
        // Skip nodes that have become data nodes, as most do after a large cluster forms. They
        // ignore snapshots, so each would block the queue until its transfer timed out.
        let group = metadata.group.as_ref();
        let is_in_group = |node| group.is_some_and(|group| group.configuration().contains(node));
        self.waiting.retain(|&node| is_in_group(node));
        if let Some(outgoing) = &self.outgoing {
            // The last acknowledgment may be lost, but the follower's match index also shows
            // success.
            let is_installed = outgoing.was_behind
                && group.is_some_and(|group| group.has_entry(outgoing.to, outgoing.index));
            let delivered = outgoing.ended && (outgoing.arrived == outgoing.next || is_installed);
            // Keep sending to a voter that was declared dead: without it, there may be no quorum
            // even to record its return.
            let was_removed = !is_in_group(outgoing.to);
            // End the transfer as soon as its link is down. Lost slices are not retransmitted, and
            // other nodes may be waiting for a snapshot.
            let is_lost = io.is_link_down(outgoing.to, Lane::Bulk);
            let is_stalled = io.now >= outgoing.last_contact + STALL_MAX;
            if delivered || was_removed || is_lost || is_stalled || room_left.is_none() {
                self.end(metadata, delivered);
            }
        }
        if self.outgoing.is_none() {
            self.begin(io, metadata);
        }
        self.send_slices(io, metadata);
    }

    /// Called when this node is not the leader. Stops sending snapshots.
    pub(crate) fn stop_sending(&mut self, metadata: &mut MetadataStore) {
        self.waiting.clear();
        if self.outgoing.take().is_some() {
            metadata.namespace.end_snapshot();
        }
    }

    fn begin(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        let Some(to) = self.waiting.pop_first() else { return };
        let Some(group) = &mut metadata.group else { return };
        let configuration = group.applied_configuration();
        if !configuration.contains(to) {
            // Give up for now. The snapshot's configuration would not include the receiver, because
            // this node stopped applying the log (halted) before the entry that adds the receiver.
            return group.snapshot_ended(to, false);
        }
        let Ok(configuration) = codec::encode(configuration, limits::CONTROL_BODY_BYTES_MAX) else {
            return;
        };
        let index = metadata.namespace.begin_snapshot();
        group.snapshot_begun(to, index);
        let id = io.random.next_id();
        let term = metadata.applied_term;
        let level = metadata.namespace.level();
        tracing::info!(%to, index, "sending a snapshot");
        self.outgoing = Some(Outgoing {
            to,
            id,
            index,
            term,
            level,
            next: 1,
            arrived: 0,
            ended: false,
            was_behind: !group.has_entry(to, index),
            last_contact: io.now,
        });
        let notice = Notice::Snapshot { id, index, term, sequence: 0, last: false, level };
        io.notify(to, notice, Bytes::from(configuration));
    }

    fn end(&mut self, metadata: &mut MetadataStore, delivered: bool) {
        let Some(outgoing) = self.outgoing.take() else { return };
        let to = outgoing.to;
        let slices = outgoing.next;
        tracing::info!(%to, slices, delivered, "snapshot transfer ended");
        metadata.namespace.end_snapshot();
        if let Some(group) = &mut metadata.group {
            group.snapshot_ended(outgoing.to, delivered);
        }
    }

    fn send_slices(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        let Some(outgoing) = &mut self.outgoing else { return };
        while !outgoing.ended && outgoing.next < outgoing.arrived + limits::SNAPSHOT_WINDOW {
            let Some((slice, last)) =
                metadata.namespace.next_snapshot_slice(limits::SNAPSHOT_SLICE_BYTES)
            else {
                outgoing.ended = true;
                return;
            };
            let notice = Notice::Snapshot {
                id: outgoing.id,
                index: outgoing.index,
                term: outgoing.term,
                sequence: outgoing.next,
                last,
                level: outgoing.level,
            };
            outgoing.next += 1;
            outgoing.ended = last;
            io.notify(outgoing.to, notice, Bytes::from(slice));
        }
    }
}

/// Receiving.
impl SnapshotTransfers {
    /// Drops a partial snapshot from an earlier leader, which will never be completed.
    pub(crate) fn on_new_leader(&mut self, leader: NodeId) {
        self.incoming = self.incoming.take().filter(|incoming| incoming.from == leader);
    }

    /// Called when the leader designates this node a data node. That message may predate the
    /// transfer, so a partial snapshot is dropped only once it has stalled.
    pub(crate) fn on_demoted(&mut self, now: Time) {
        self.incoming.take_if(|incoming| now >= incoming.last_contact + STALL_MAX);
    }

    /// Called before each slice. Discards the old namespace if the snapshot has outgrown the node's
    /// `free` memory. Fails with `Conflict`, and ends the transfer, if the node has caught up from
    /// the log instead.
    pub(crate) fn make_room(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        slice: Slice,
        free: u64,
    ) -> Result<(), Status> {
        let is_too_large = |incoming: &Incoming| {
            incoming.id == slice.id && incoming.loader.bytes() > free.max(ALWAYS_FITS_BYTES)
        };
        // A vote-only node has no memory limit.
        let has_limit = io.config.memory > 0;
        if !has_limit
            || !metadata.has_namespace(io)
            || !self.incoming.as_ref().is_some_and(is_too_large)
        {
            return Ok(());
        }
        let Some(group) = &mut metadata.group else { return Ok(()) };
        if group.last_index() < slice.index {
            tracing::info!("discarding the outdated namespace to make room for a snapshot");
            group.await_snapshot();
            let bytes = metadata.namespace.usage().namespace_bytes;
            let mut blank = Namespace::new(SpaceLimits::default());
            blank.discarded = Discarded { bytes, chunks_here: metadata.chunks_here(io) };
            metadata.replace_namespace(io, blank);
        } else if !group.is_halted() && group.commit_index() >= slice.index {
            self.incoming = None;
            return Err(Status::Conflict);
        }
        // A halted member with a complete log may have to lead, so it keeps both namespaces.
        Ok(())
    }

    /// Processes a slice. Slices of one transfer arrive in order. After a gap this returns an
    /// error, and the sender must begin a new transfer.
    pub(crate) fn receive(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        from: NodeId,
        slice: Slice,
        payload: &[u8],
    ) -> Result<Received, Status> {
        let received = self.receive_in_order(io, metadata, from, slice, payload);
        if received.is_err() {
            // A late slice of a deposed leader must not end the transfer from the new leader.
            self.incoming.take_if(|incoming| incoming.id == slice.id);
        }
        received
    }

    fn receive_in_order(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        from: NodeId,
        slice: Slice,
        payload: &[u8],
    ) -> Result<Received, Status> {
        if slice.sequence == 0 {
            let configuration = codec::decode(payload, limits::CONTROL_BODY_BYTES_MAX)?;
            self.incoming = Some(Incoming {
                from,
                id: slice.id,
                next: 1,
                configuration,
                loader: SnapshotLoader::new(slice.level),
                last_contact: io.now,
            });
            return Ok(Received { next: 1, installed: false });
        }
        let is_next = |incoming: &&mut Incoming| {
            incoming.from == from && incoming.id == slice.id && incoming.next == slice.sequence
        };
        let incoming = self.incoming.as_mut().filter(is_next).ok_or(Status::Conflict)?;
        incoming.loader.push(payload)?;
        (incoming.next, incoming.last_contact) = (incoming.next + 1, io.now);
        let next = incoming.next;
        let complete = self.incoming.take_if(|_| slice.last);
        let installed = match complete {
            Some(incoming) => install(io, metadata, slice, incoming)?,
            None => false,
        };
        Ok(Received { next, installed })
    }
}

/// Replaces this node's state with the snapshot. A node that has not halted keeps its state if its
/// log already contains the snapshot's entries. Returns whether the state was replaced.
fn install(
    io: &mut Io,
    metadata: &mut MetadataStore,
    slice: Slice,
    incoming: Incoming,
) -> Result<bool, Status> {
    let namespace = incoming.loader.finish()?;
    let map = namespace.map();
    // Reject a cluster map whose epoch is implausibly far ahead, as `Node::adopt_map` does. The
    // epoch could overflow at the next membership change.
    let is_forged = map.epoch.0.saturating_sub(io.map.epoch.0) > limits::EPOCH_JUMP_MAX;
    if is_forged || map.cluster != io.cluster || namespace.applied() != slice.index {
        return Err(Status::Malformed);
    }
    let group = metadata.group.as_mut().ok_or(Status::NotMember)?;
    if !group.install_snapshot(io.now, slice.index, slice.term, incoming.configuration)? {
        return Ok(false);
    }
    tracing::info!(index = slice.index, "snapshot installed");
    metadata.replace_namespace(io, namespace);
    metadata.applied_term = slice.term;
    let is_unused = metadata.namespace.may_set_time_back();
    metadata.clock.on_applied(io.now, metadata.namespace.time(), is_unused);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use dfs_proto::cluster::map::{Member, MemberState};
    use dfs_proto::types::{Address, Epoch, Timestamp};

    use super::*;
    use crate::node::config::{NodeConfig, Start};
    use crate::raft::{self, RaftGroup, Settings};

    fn io() -> Io {
        let config = NodeConfig {
            id: Some(NodeId(1)),
            ..NodeConfig::new(
                Address::Tcp { host: "n".into(), port: 1 },
                1 << 20,
                Start::Join(Vec::new()),
            )
        };
        Io::new(config, Time(0), Timestamp::default(), 1)
    }

    fn incoming(loader: SnapshotLoader) -> Incoming {
        let configuration = Configuration::default();
        Incoming { from: NodeId(1), id: 5, next: 1, configuration, loader, last_contact: Time(0) }
    }

    /// A leader that has begun to send a snapshot to the other voter, which was declared dead.
    fn sending() -> (Io, MetadataStore, SnapshotTransfers) {
        let mut io = io();
        io.map.members = vec![Member { id: NodeId(2), state: MemberState::Dead, ..io.member() }];
        let random = io.random.fork();
        let start = raft::Start::Joiner;
        let mut group = RaftGroup::new(io.id, start, random, io.now, Settings::default());
        let both = Configuration { voters: [io.id, NodeId(2)].into(), ..Configuration::default() };
        assert_eq!(group.install_snapshot(io.now, 5, Term(1), both), Ok(true));
        let mut metadata = MetadataStore::new(io.now);
        metadata.group = Some(group);
        let mut transfers = SnapshotTransfers::default();
        transfers.request(NodeId(2));
        transfers.advance(&mut io, &mut metadata, 0);
        (io, metadata, transfers)
    }

    #[test]
    fn sender_pause_is_not_a_stall() {
        let (mut io, mut metadata, mut transfers) = sending();
        transfers.on_pause(STALL_MAX);
        for is_running in [true, false] {
            io.now = io.now + STALL_MAX;
            transfers.advance(&mut io, &mut metadata, 0);
            assert_eq!(transfers.outgoing.is_some(), is_running);
        }
    }

    #[test]
    fn transfer_ends_when_old_records_outgrow_free_memory() {
        let (mut io, mut metadata, mut transfers) = sending();
        transfers.stop_sending(&mut metadata);
        metadata.namespace.put_xattrs_for_test(512, 1);
        transfers.request(NodeId(2));
        transfers.advance(&mut io, &mut metadata, 0);
        metadata.namespace.put_xattrs_for_test(512, 2);
        transfers.advance(&mut io, &mut metadata, 32 << 20);
        assert!(metadata.namespace.bytes_kept_for_snapshot() > 16 << 20);
        transfers.advance(&mut io, &mut metadata, 8 << 20);
        assert!(transfers.outgoing.is_none());
        assert_eq!(metadata.namespace.bytes_kept_for_snapshot(), 0);
    }

    #[test]
    fn transfer_ends_with_its_link() {
        let (mut io, mut metadata, mut transfers) = sending();
        io.now = io.now + limits::DIAL_TIMEOUT;
        io.on_deadline();
        transfers.advance(&mut io, &mut metadata, 0);
        assert!(transfers.outgoing.is_none(), "the slices were dropped when the dial failed");
    }

    #[test]
    fn transfer_to_dead_voter_completes() {
        let (mut io, mut metadata, mut transfers) = sending();
        let id = transfers.outgoing.as_ref().expect("the transfer has begun").id;
        transfers.on_progress(io.now, NodeId(2), id, 1);
        transfers.advance(&mut io, &mut metadata, 0);
        assert!(
            transfers.outgoing.is_some(),
            "the transfer must continue while the voter acknowledges slices"
        );
        transfers.on_progress(io.now, NodeId(2), id, 2);
        transfers.advance(&mut io, &mut metadata, 0);
        assert!(transfers.outgoing.is_none(), "all slices have arrived");
    }

    #[test]
    fn leader_change_drops_partial_snapshot() {
        let incoming = Some(incoming(SnapshotLoader::new(Level::OLDEST)));
        let mut transfers = SnapshotTransfers { incoming, ..SnapshotTransfers::default() };
        transfers.on_new_leader(NodeId(1));
        assert!(transfers.incoming.is_some(), "a snapshot from the new leader must be kept");
        transfers.on_new_leader(NodeId(2));
        assert!(transfers.incoming.is_none());
    }

    #[test]
    fn data_node_drops_stalled_snapshot() {
        let incoming = Some(incoming(SnapshotLoader::new(Level::OLDEST)));
        let mut transfers = SnapshotTransfers { incoming, ..SnapshotTransfers::default() };
        transfers.on_demoted(Time(1));
        assert!(transfers.incoming.is_some());
        transfers.on_demoted(Time(0) + STALL_MAX);
        assert!(transfers.incoming.is_none());
    }

    #[test]
    fn stale_slice_does_not_abort_transfer() {
        let mut io = io();
        let mut metadata = MetadataStore::new(io.now);
        let incoming = Some(incoming(SnapshotLoader::new(Level::OLDEST)));
        let mut transfers = SnapshotTransfers { incoming, ..SnapshotTransfers::default() };
        let late = Slice {
            id: 4,
            index: 1,
            term: Term(1),
            sequence: 7,
            last: false,
            level: Level::OLDEST,
        };
        let received = transfers.receive(&mut io, &mut metadata, NodeId(2), late, &[]);
        assert_eq!(received.err(), Some(Status::Conflict));
        assert!(transfers.incoming.is_some());
        let after_gap = Slice { id: 5, ..late };
        let received = transfers.receive(&mut io, &mut metadata, NodeId(1), after_gap, &[]);
        assert_eq!(received.err(), Some(Status::Conflict));
        assert!(transfers.incoming.is_none(), "a gap in the slices must abort the transfer");
    }

    #[test]
    fn rejects_implausible_epoch() {
        let mut io = io();
        let mut metadata = MetadataStore::new(io.now);
        // This node has no Raft group, so it only validates the snapshot.
        for (epoch, status) in [(1, Status::NotMember), (u64::MAX, Status::Malformed)] {
            let mut namespace = Namespace::new(SpaceLimits::default());
            namespace.continue_as_new_cluster(io.cluster, io.member(), Epoch(epoch));
            namespace.begin_snapshot();
            let (bytes, last) = namespace.next_snapshot_slice(1 << 20).unwrap();
            let mut loader = SnapshotLoader::new(Level::OLDEST);
            loader.push(&bytes).unwrap();
            let index = namespace.applied();
            let term = Term(1);
            let slice = Slice { id: 5, index, term, sequence: 1, last, level: Level::OLDEST };
            assert_eq!(install(&mut io, &mut metadata, slice, incoming(loader)), Err(status));
        }
    }
}
