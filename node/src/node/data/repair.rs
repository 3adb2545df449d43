//! Re-replication on one node: finds the replicas that this node should create, pulls and stores
//! them, and *announces* them to the leader, which records them in the Raft log.
//!
//! Each chunk is pulled whole from any live node that holds it, over the connection for bulk data.
//! The store verifies the chunk's hash before accepting it.
//!
//! A metadata node finds its repair tasks by scanning the namespace. A data node has no namespace,
//! so it receives its tasks as *orders* from the leader. It cannot check whether an order is still
//! needed, so it drops all orders when the membership changes, and the leader's next scan reissues
//! the necessary ones. Surplus replicas are deleted after the next *audit*, in which a node asks
//! the leader which of its chunks are still needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::cluster::locality::split_receipts;
use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::cluster::placement;
use dfs_proto::compression::{RATIO_MAX, StoredChunk};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, ChunkHash, Epoch, NodeId, UploadId};
use dfs_proto::wire::compressed::SizedReplica;
use dfs_proto::wire::membership::MemoryPressure;
use dfs_proto::wire::message::{Failure, Findings, RepairReport, ReplicationOrder, Request};
use dfs_proto::wire::namespace::ChunkClaim;

use crate::chunk::ChunkStore;
use crate::namespace::{Command, Namespace, PlacedChunk, can_be_under_pressure, count_replicas};
use crate::node::io::{Io, Purpose, Stage};
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;
use crate::repair::{
    Announcements, Backlog, Budget, LocalNode, Pacing, Planner, Task, space_needed,
};

/// Limits on the number and total size of concurrent pulls. The last pull may exceed the size
/// limit.
const PULLS_MAX: usize = 64;
const PULL_BYTES_MAX: u64 = 8 << 20;
/// After this time, the chunk is requested from another holder.
const PULL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pull window (the limit on bytes in flight) is sized to what the network delivers in this
/// time. The window starts at `PULL_BYTES_FIRST`.
const PULL_TIME: Duration = Duration::from_secs(1);
const PULL_BYTES_FIRST: u64 = 256 << 10;
/// Backoff after a source replies `Busy`.
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// Minimum batch size for the orders (replicas to create) and reminders (replicas to verify) that
/// the leader sends a data node during a scan. Scanning millions of chunks takes a second, and
/// nodes can start copying meanwhile.
const ORDERS_MIN: usize = 64;
const REMINDERS_MIN: usize = 1024;
/// How long the cluster waits for a dead member to return. This is long enough for a reboot.
pub(crate) const ABSENCE_MAX: Duration = Duration::from_secs(600);
/// The interval over which the repair rate is measured.
const RATE_INTERVAL: Duration = Duration::from_millis(500);

/// This node's repair state: planned tasks, pulls in flight and pending announcements.
#[derive(Debug)]
pub(crate) struct Repair {
    planner: Planner,
    announcements: Announcements,
    pub budget: Budget,
    pub pacing: Pacing,
    /// Pulls in flight.
    pulls: BTreeMap<ChunkHash, Pull>,
    /// Memory that the chunks in `pulls` will take.
    bytes_in_flight: u64,
    /// The limit on `bytes_in_flight`, like a congestion window. It shrinks from `PULL_BYTES_MAX`
    /// on a slow network, because a chunk that arrives after its timeout is dropped.
    window: u64,
    /// No pull starts before this time.
    pull_after: Time,
    /// Free bytes of the nodes that are low on space, as the leader last reported.
    pub low_on_space: BTreeMap<NodeId, u64>,
    /// Where to resume the check for missing replicas after a Raft snapshot. `None` means that no
    /// check is running, and `Some(None)` that it starts at the first chunk. See
    /// [`Self::on_snapshot`].
    snapshot_check_cursor: Option<Option<ChunkHash>>,
    progress: RepairRate,
    /// When this node may next report its memory pressure.
    pressure_report_after: Time,
    /// Dead members that may hold the only replica of a chunk, each with the time when this node
    /// first noticed that.
    needed_since: BTreeMap<NodeId, Time>,
    /// The nodes that have received orders. Used only by an injected bug.
    ordered: BTreeSet<NodeId>,
}

/// The cluster-wide repair rate, for estimating the time to completion.
#[derive(Clone, Copy, Debug, Default)]
struct RepairRate {
    /// When `rate` was last updated, and the total bytes repaired by then.
    since: Time,
    copied: u64,
    /// Bytes per second.
    rate: u64,
}

/// A chunk transfer in flight.
#[derive(Clone, Copy, Debug)]
struct Pull {
    upload_id: UploadId,
    length: u32,
    source: NodeId,
    requested_at: Time,
}

/// Memory that this node uses for chunks and the namespace.
pub(crate) fn used_bytes(chunks: &ChunkStore, namespace: &Namespace) -> u64 {
    let metadata = namespace.usage().namespace_bytes + namespace.discarded.bytes;
    chunks.usage().charged.saturating_add(metadata)
}

/// Free bytes for chunks, including their overhead. Space for pulls in flight counts as free;
/// otherwise repair might reassign those replicas to another node before they arrive.
pub(crate) fn free_bytes(io: &Io, chunks: &ChunkStore, namespace: &Namespace) -> u64 {
    io.config.memory.saturating_sub(used_bytes(chunks, namespace))
}

impl Repair {
    pub(crate) fn new(rate: Option<u64>) -> Self {
        Repair {
            planner: Planner::default(),
            announcements: Announcements::default(),
            budget: Budget::new(rate),
            pacing: Pacing::default(),
            pulls: BTreeMap::new(),
            bytes_in_flight: 0,
            window: PULL_BYTES_FIRST,
            pull_after: Time(0),
            low_on_space: BTreeMap::new(),
            snapshot_check_cursor: None,
            progress: RepairRate::default(),
            pressure_report_after: Time(0),
            needed_since: BTreeMap::new(),
            ordered: BTreeSet::new(),
        }
    }

    /// When [`Self::advance`] has something to do.
    pub(crate) fn next_deadline(&self, io: &Io, metadata: &MetadataStore) -> Time {
        if !may_repair(io, metadata) {
            return Time::NEVER;
        }
        if self.snapshot_check_cursor.is_some() {
            return Time(0);
        }
        let pull = if self.planner.has_tasks() && self.may_pull() {
            self.next_pull()
        } else {
            Time::NEVER
        };
        let walk =
            if metadata.has_namespace(io) { self.planner.next_deadline() } else { Time::NEVER };
        walk.min(self.announcements.next_deadline()).min(pull)
    }

    /// Starts no pull before `until`.
    pub(crate) fn delay_pulls(&mut self, until: Time) {
        self.pull_after = self.pull_after.max(until);
    }

    /// When the most urgent task may start.
    fn next_pull(&self) -> Time {
        match self.planner.is_only_rebalancing() {
            true => self.pull_after.max(self.pacing.next_pull(self.bytes_in_flight)),
            false => self.pull_after,
        }
    }

    /// Whether another node may pull `length` bytes now. Also tells it of client traffic here.
    pub(crate) fn admit_pull(&mut self, io: &mut Io, puller: NodeId, length: u64) -> bool {
        if self.pacing.should_notify(io.now, puller) {
            let request = Request::PaceRebalancing;
            io.request(puller, request, Purpose::Ignored, limits::ATTEMPT_TIMEOUT);
        }
        self.budget.admit(io.now, length)
    }

    fn may_pull(&self) -> bool {
        self.pulls.len() < PULLS_MAX && self.bytes_in_flight < self.window
    }

    /// Cancels pulls from nodes that were declared dead. After a rack failure, such pulls would
    /// fill the window until they time out. The next scan plans their replicas again.
    fn end_pulls_from_dead(&mut self, map: &ClusterMap) {
        let stuck = self.pulls.iter().filter(|(_, pull)| !map.is_live(pull.source));
        for hash in stuck.map(|(hash, _)| *hash).collect::<Vec<_>>() {
            self.end_pull(&hash);
        }
    }

    /// Whether this node has announced a replica that the log does not record yet.
    pub(crate) fn is_announced(&self, hash: ChunkHash, upload_id: UploadId) -> bool {
        self.announcements.contains(&(hash, upload_id))
    }

    /// Does one event loop iteration's worth of scanning, pulling and announcing.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        chunks: &mut ChunkStore,
    ) {
        if !may_repair(io, metadata) {
            return;
        }
        self.report_pressure(io, metadata, chunks);
        let now = io.now;
        let namespace = &metadata.namespace;
        let has_namespace = metadata.has_namespace(io);
        self.announcements.on_applied(namespace.applied());
        self.announcements.nodes = io.map.members.len() as u32;
        self.report_missing_replicas(io.id, namespace, chunks);
        if !has_namespace {
            self.planner.forget_old_orders(io.map.epoch);
        }
        self.planner.on_copied(namespace.copied_bytes());
        if has_namespace && self.planner.is_due(now, namespace.map().epoch) {
            self.classify_dead_holders(io, namespace);
            let room = free_bytes(io, chunks, namespace);
            let contains = |hash: &ChunkHash| chunks.contains(hash);
            let is_leader = metadata.leader() == Some(io.id);
            let here = LocalNode {
                id: io.id,
                is_leader,
                room,
                low_on_space: &self.low_on_space,
                contains: &contains,
                without_tree: &data_nodes_to_plan(namespace.map(), is_leader),
            };
            self.planner.walk(now, namespace, &here);
            self.send_orders(io);
        }
        self.end_pulls_from_dead(&io.map);
        // Limit the tasks per iteration. Obsolete tasks cost little each, but there may be very
        // many.
        for _ in 0..limits::REPAIR_WALK_VISITS {
            if now < self.next_pull() || !self.may_pull() {
                break;
            }
            let Some(task) = self.planner.pop(now) else { break };
            self.create_replica(io, namespace, chunks, task, has_namespace);
        }
        self.announce_replicas(io, metadata, chunks);
        self.measure_rate(now, metadata.namespace.copied_bytes());
    }

    /// Has the log record this node's memory pressure, and starts shedding chunks once it does.
    fn report_pressure(&mut self, io: &mut Io, metadata: &mut MetadataStore, chunks: &ChunkStore) {
        let namespace = &metadata.namespace;
        if !metadata.has_namespace(io) {
            return;
        }
        let recorded = namespace.pressure_on(io.id);
        let shedding = &mut self.planner.shedding;
        let was_active = shedding.is_active();
        let pressure = shedding.measure(used_bytes(chunks, namespace), io.config.memory, recorded);
        if shedding.is_active() && !was_active {
            self.planner.schedule_rescan(io.now);
        }
        let is_news = pressure != recorded && can_be_under_pressure(namespace.map(), io.id);
        if !is_news || io.now < self.pressure_report_after {
            return;
        }
        self.pressure_report_after = io.now + limits::LEADER_RETRY;
        propose_pressure(io, metadata, io.id, pressure);
        if let Some(leader) = metadata.leader().filter(|&leader| leader != io.id) {
            let request = Request::Pressure(pressure);
            io.request(leader, request, Purpose::Ignored, limits::ATTEMPT_TIMEOUT);
        }
    }

    /// Called when a Raft snapshot has replaced the namespace. This node never applied the log
    /// entries that the snapshot covers. Those entries may have recorded replicas that this node
    /// does not have, so it checks its store. They may also have reported lost replicas, so it
    /// schedules a repair scan.
    pub(crate) fn on_snapshot(&mut self, now: Time) {
        self.snapshot_check_cursor = Some(None);
        self.planner.schedule_rescan(now);
    }

    /// After a Raft snapshot, checks the next batch of replicas recorded on this node, and reports
    /// missing ones. Otherwise their chunks would appear fully replicated and never be repaired.
    fn report_missing_replicas(
        &mut self,
        me: NodeId,
        namespace: &Namespace,
        chunks: &mut ChunkStore,
    ) {
        let Some(after) = self.snapshot_check_cursor.take() else { return };
        let (items, next) = namespace.replicas_recorded_on(me, after);
        for (hash, upload_id) in items {
            chunks.report_if_missing(&hash, upload_id);
        }
        self.snapshot_check_cursor = next.map(Some);
    }

    /// Sends other nodes the tasks that the scan found for them. The next scan makes up for lost
    /// messages.
    fn send_orders(&mut self, io: &mut Io) {
        for (node, orders) in self.planner.take_orders(ORDERS_MIN) {
            if io.has_injected_bug(InjectedBug::OrdersSentOnce) && !self.ordered.insert(node) {
                continue;
            }
            for orders in orders.chunks(limits::CHUNK_ITEMS_MAX) {
                let request = Request::Copy(orders.to_vec());
                io.request(node, request, Purpose::Ignored, limits::ATTEMPT_TIMEOUT);
            }
        }
        for (node, copies) in self.planner.take_reminders(REMINDERS_MIN) {
            for copies in copies.chunks(limits::CHUNK_ITEMS_MAX) {
                let request = Request::Keep(copies.to_vec());
                let purpose = Purpose::Keep { node, copies: copies.to_vec() };
                io.request(node, request, purpose, limits::ATTEMPT_TIMEOUT);
            }
        }
    }

    /// Queues replication orders: the leader's for a data node, or those of a shedding node.
    pub(crate) fn on_orders(
        &mut self,
        io: &Io,
        metadata: &MetadataStore,
        orders: Vec<ReplicationOrder>,
    ) {
        if !metadata.has_namespace(io) {
            // If the cluster map has just changed, drop the old orders now. Otherwise `advance`
            // would notice the change later and drop these new orders along with them.
            self.planner.forget_old_orders(io.map.epoch);
        }
        orders.into_iter().for_each(|order| self.planner.add_order(order));
    }

    /// Creates one replica, from local data if possible and otherwise by pulling it from a holder.
    fn create_replica(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        chunks: &mut ChunkStore,
        task: Task,
        has_namespace: bool,
    ) {
        let Task { hash, upload_id, length, replicas, .. } = task;
        if io.has_injected_bug(InjectedBug::RepairSkipsPlacementGroups)
            && placement::group_in(&io.map, &hash).0 % 4 == 1
        {
            return;
        }
        // The chunk may have changed or been deleted since the task was planned.
        let placed = if has_namespace {
            namespace.placed_chunk(&hash).filter(|placed| placed.upload_id == upload_id)
        } else {
            Some(PlacedChunk { hash, length, upload_id, holders: &task.holders, replicas })
        };
        let Some(placed) = placed else { return };
        if !has_namespace
            && chunks.length(&hash).is_some_and(|stored_length| stored_length != length)
        {
            // The order has the wrong chunk length, so the log has not recorded this node's
            // correction. Announce the replica again.
            self.announcements.repeat(io.now, (hash, upload_id));
        }
        if self.pulls.contains_key(&hash) || self.is_announced(hash, upload_id) {
            return;
        }
        if chunks.contains(&hash) {
            // The chunk is already stored, perhaps under another upload ID. Add this upload ID to
            // it.
            let stored = chunks.put_existing(io.now, hash, upload_id);
            return self.on_stored(io.now, hash, upload_id, stored);
        }
        let sources: Vec<NodeId> = placed
            .holders
            .iter()
            .copied()
            .filter(|&holder| holder != io.id && io.map.is_live(holder))
            .collect();
        if placed.holders.contains(&io.id) && !has_namespace {
            // The log records a replica on this node, but the store does not have it.
            _ = chunks.report_if_missing(&hash, upload_id);
        }
        if sources.is_empty() || placed.holders.contains(&io.id) {
            return;
        }
        // A signalled node would have to pass the replica on, so it takes only what would otherwise
        // be lost.
        let is_endangered = count_replicas(&io.map, placed.holders) == 0;
        if io.is_signalled && !is_endangered {
            return;
        }
        // If the replica does not fit alongside the pulls in flight, the next scan plans it again
        // or assigns it to another node. A data node does not know how well a chunk is compressed,
        // so with no other pull in flight it relies on the leader's order.
        let saving = match has_namespace {
            true => namespace.saving_of(&hash),
            false if self.pulls.is_empty() => u64::from(length - length / RATIO_MAX as u32),
            false => 0,
        };
        if space_needed(&io.map, io.id, &placed) - saving
            > free_bytes(io, chunks, namespace).saturating_sub(self.bytes_in_flight)
        {
            return;
        }
        if !is_endangered && !self.budget.admit(io.now, u64::from(length)) {
            self.pull_after = io.now + self.budget.wait_after_refusal();
            return self.planner.put_back(task);
        }
        let source = sources[io.random.below(sources.len() as u64) as usize];
        let request =
            Request::Get { hash, range: ByteRange { offset: 0, length: u64::from(length) } };
        if io.request(source, request, Purpose::PullReplica { hash }, PULL_TIMEOUT) {
            self.pulls.insert(hash, Pull { upload_id, length, source, requested_at: io.now });
            self.bytes_in_flight += chunk_charge(u64::from(length));
            if io.has_injected_bug(InjectedBug::CopyAnnouncedEarly) {
                self.announcements.add(io.now, (hash, upload_id));
            }
        }
    }

    /// Stores and announces a pulled chunk.
    pub(crate) fn on_pulled(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        chunks: &mut ChunkStore,
        hash: ChunkHash,
        pulled: StoredChunk,
    ) {
        let in_flight = self.bytes_in_flight;
        let Some(Pull { upload_id, length, source, requested_at }) = self.end_pull(&hash) else {
            return;
        };
        let took = io.now.since(requested_at);
        self.pacing.on_pulled(io.now, took);
        self.window = if took < PULL_TIME / 2 {
            // A small chunk may have overtaken the others, so grow the window only by its size.
            (self.window + chunk_charge(u64::from(length))).min(PULL_BYTES_MAX)
        } else {
            // Set the window to what can arrive within `PULL_TIME`, assuming that all pulls in
            // flight shared the bandwidth.
            let in_time = in_flight * PULL_TIME.as_micros() as u64 / took.as_micros() as u64;
            in_time.clamp(1, PULL_BYTES_MAX)
        };
        // Do not store a chunk that was deleted in the meantime.
        let is_live = |placed: PlacedChunk| placed.upload_id == upload_id;
        if namespace.map().cluster == io.cluster
            && !namespace.placed_chunk(&hash).is_some_and(is_live)
        {
            return;
        }
        let stored = if pulled.charge() <= free_bytes(io, chunks, namespace) {
            chunks.put_stored(io.now, hash, upload_id, pulled, io.config.memory)
        } else {
            Err(Status::Full)
        };
        if stored == Err(Status::Corrupt) {
            tracing::warn!(%hash, %source, "a replica did not match its hash");
            // Have the source verify its replica.
            let request = Request::Suspect { hash };
            io.request(source, request, Purpose::Ignored, limits::ATTEMPT_TIMEOUT);
        }
        self.on_stored(io.now, hash, upload_id, stored);
        if self.pulls.is_empty() && !self.planner.has_tasks() {
            self.announcements.hurry(io.now);
        }
    }

    /// Announces a replica that the store accepted. On failure, schedules another scan, which plans
    /// the replica again.
    fn on_stored(
        &mut self,
        now: Time,
        hash: ChunkHash,
        upload_id: UploadId,
        stored: Result<(), Status>,
    ) {
        if stored.is_err() || !self.announcements.add(now, (hash, upload_id)) {
            self.planner.schedule_rescan(now);
        }
    }

    pub(crate) fn on_pull_failed(&mut self, now: Time, hash: ChunkHash, failure: &Failure) {
        let Some(pull) = self.end_pull(&hash) else { return };
        self.planner.schedule_rescan(now);
        match failure.status {
            Status::Busy => {
                // The source is busy with clients: try again after a pause.
                let Pull { upload_id, length, source, .. } = pull;
                self.budget.refund(u64::from(length));
                let holders = [source].into();
                let replicas = Default::default();
                self.planner.put_back(Task { hash, upload_id, length, holders, replicas });
                self.pull_after = now + BUSY_PAUSE;
            }
            // Halve the window, or all pulls might keep timing out.
            Status::TimedOut => self.window = (self.window / 2).max(1),
            _ => {}
        }
    }

    fn end_pull(&mut self, hash: &ChunkHash) -> Option<Pull> {
        let pull = self.pulls.remove(hash)?;
        self.bytes_in_flight -= chunk_charge(u64::from(pull.length));
        Some(pull)
    }

    /// Corrects a false chunk length in the namespace, by announcing the local replica again. The
    /// resulting log entry carries the true length.
    pub(crate) fn correct_length(&mut self, placed: &PlacedChunk) {
        self.announce_held(placed.hash, placed.upload_id, placed.length);
    }

    /// Queues a task that announces a locally stored chunk under the upload ID that the log
    /// records.
    pub(crate) fn announce_held(&mut self, hash: ChunkHash, upload_id: UploadId, length: u32) {
        let (holders, replicas) = Default::default();
        self.planner.put_back(Task { hash, upload_id, length, holders, replicas });
    }

    /// Announces a recorded replica again, to report its size. Half of the queue is left to repair;
    /// the next audit makes up for a report that does not fit.
    pub(crate) fn announce_size(&mut self, now: Time, hash: ChunkHash, upload_id: UploadId) {
        if self.announcements.len() < limits::REPAIR_ANNOUNCED_MAX / 2 {
            self.announcements.add(now, (hash, upload_id));
        }
    }

    /// Called on a data node after an audit reply that reflects the log up to `index`. An announced
    /// replica is protected from deletion until the leader knows of it. This call ends the
    /// protection for the announcements logged up to `index`.
    pub(crate) fn on_audited(&mut self, index: u64) {
        self.announcements.on_applied(index);
    }

    /// On the leader: the number of this node's chunks that only draining nodes have.
    pub(crate) fn only_on(&self, node: NodeId) -> Option<u64> {
        self.planner.only_on(node)
    }

    fn announce_replicas(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        chunks: &ChunkStore,
    ) {
        let Some(leader) = metadata.leader() else { return };
        let items = self.announcements.take(io.now);
        if items.is_empty() {
            return;
        }
        let has_injected_bug = io.has_injected_bug(InjectedBug::CopyAnnouncedEarly);
        let namespace = &metadata.namespace;
        let to_replica = |&(hash, upload_id): &(ChunkHash, UploadId)| {
            let claimed = || namespace.placed_chunk(&hash).filter(|_| has_injected_bug);
            let length = chunks.length(&hash).or_else(|| Some(claimed()?.length))?;
            let size = chunks.stored(&hash).map_or(length, |stored| stored.bytes.len() as u32);
            Some(SizedReplica { hash, upload_id, length, size })
        };
        let sized: Vec<SizedReplica> = items.iter().filter_map(to_replica).collect();
        let has_sizes = sized.iter().any(|copy| copy.size < copy.length);
        let copies = sized.iter().map(|&copy| copy.into()).collect();
        if leader == io.id {
            let command = match has_sizes {
                true => Command::Stored { node: io.id, copies: sized },
                false => Command::Copied { node: io.id, copies },
            };
            // The proposed entry is in this node's log, at the last index or before.
            match metadata.propose(io, command) {
                Ok(()) => self.on_announced(metadata.last_index()),
                Err(_) => self.on_announcing_failed(io.now),
            }
            return;
        }
        let request = if has_sizes { Request::Stored(sized) } else { Request::Copied { copies } };
        let timeout = limits::ATTEMPT_TIMEOUT;
        if !io.request(leader, request, Purpose::AnnounceReplicas, timeout) {
            self.on_announcing_failed(io.now);
        }
    }

    /// Called when the leader has logged the announced replicas, at or before `index`.
    pub(crate) fn on_announced(&mut self, index: u64) {
        self.announcements.on_answer(index);
    }

    /// Repeats pending announcements after an election. If this node was the leader, the log entry
    /// that it proposed for them may have been lost.
    pub(crate) fn on_new_leader(&mut self, now: Time) {
        self.announcements.on_new_leader(now);
    }

    pub(crate) fn on_announcing_failed(&mut self, now: Time) {
        self.announcements.on_failure(now + limits::LEADER_RETRY);
    }

    /// Called when `count` replicas were lost. Starts a scan to find out whether this node should
    /// replace them.
    pub(crate) fn on_replicas_lost(&mut self, now: Time, count: u64) {
        self.planner.on_replicas_lost(now, count);
    }

    /// Called for each chunk in a client's commit.
    pub(crate) fn on_committed(&mut self, now: Time, namespace: &Namespace, claim: &ChunkClaim) {
        let Some(chunk) = namespace.placed_chunk(&claim.hash) else { return };
        self.planner.on_committed(now, namespace.map(), &chunk);
        // Each machine that writes the same data adds a replica, for which no space is charged.
        if chunk.holders.len() > chunk.replicas.needed(namespace.map())
            && split_receipts(&claim.receipts).1.or(namespace.local_holder(&claim.hash)).is_some()
        {
            self.planner.on_surplus(now);
        }
    }

    /// Extends the wait for dead members by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.needed_since.values_mut().for_each(|since| *since = *since + pause);
    }

    /// Updates the repair rate. `copied` is the total of repaired bytes that the log has recorded.
    fn measure_rate(&mut self, now: Time, copied: u64) {
        let elapsed = now.since(self.progress.since);
        if elapsed < RATE_INTERVAL {
            return;
        }
        let before = self.progress.rate;
        let bytes = u128::from(copied.saturating_sub(self.progress.copied));
        let newest = (bytes * 1_000_000_000 / elapsed.as_nanos()) as u64;
        // Use a moving average to smooth the estimate.
        let rate = if before == 0 { newest } else { (before + newest) / 2 };
        self.progress = RepairRate { since: now, copied, rate };
    }

    /// Whether some chunks that only draining nodes have fit on no other node, under the map
    /// of this epoch.
    pub(crate) fn has_stranded_chunks(&self, epoch: Epoch) -> bool {
        self.planner.epoch() == epoch && self.planner.risks().stranded > 0
    }

    /// Whether a scan has looked for needed replicas in the store, and the log records them all.
    pub(crate) fn has_announced_all(&self) -> bool {
        self.planner.backlog().is_some()
            && !self.planner.has_tasks()
            && self.announcements.len() == 0
    }

    /// Whether replicas are missing, and no node has space for any of them.
    pub(crate) fn is_out_of_space(&self) -> bool {
        let blocked = self.planner.risks().blocked;
        let is_stuck = |backlog: Backlog| backlog.weak <= backlog.lost + blocked;
        blocked > 0 && self.planner.backlog().is_some_and(is_stuck)
    }

    /// Whether all chunks are fully replicated, in two zones where possible. Chunks with no live
    /// replica are ignored, because repair cannot restore them.
    pub(crate) fn is_complete(&self) -> bool {
        self.planner.backlog().is_some_and(|backlog| backlog.weak <= backlog.lost)
            && self.planner.risks().spreading == 0
    }

    /// Whether the dead member `node` may hold the only replica of a chunk.
    pub(crate) fn may_need(&self, namespace: &Namespace, node: NodeId) -> bool {
        namespace.chunks_on(node) > 0
            && self.planner.backlog().is_none_or(|backlog| backlog.lost > 0)
    }

    /// Tells the planner which dead nodes are gone for good, because their process has exited or
    /// they have been absent too long. A chunk that only such nodes hold counts as lost. If one of
    /// its holders may still return, the chunk counts as unavailable.
    fn classify_dead_holders(&mut self, io: &mut Io, namespace: &Namespace) {
        let now = io.now;
        let members = namespace.map().members.iter();
        let dead = members.filter(|member| member.state == MemberState::Dead);
        let needed = dead.map(|member| member.id).filter(|&node| self.may_need(namespace, node));
        let since = |node| self.needed_since.get(&node).copied().unwrap_or(now);
        self.needed_since = needed.map(|node| (node, since(node))).collect();
        let gone = self
            .needed_since
            .iter()
            .filter(|(node, since)| now.since(**since) >= ABSENCE_MAX || io.has_exited(**node));
        self.planner.gone = gone.map(|(node, _)| *node).collect();
    }

    /// Problems from the last scan that repair cannot fix.
    pub(crate) fn findings(&self) -> Findings {
        let risks = self.planner.risks();
        let mut findings = Findings::default();
        findings.unavailable_chunks = risks.unavailable;
        findings.blocked_chunks = risks.blocked;
        findings.colocated_chunks = risks.colocated;
        findings
    }

    /// The cluster's repair backlog, as of this node's last scan.
    pub(crate) fn report(&self) -> RepairReport {
        let Some(backlog) = self.planner.backlog() else {
            return RepairReport {
                weak_chunks: self.planner.weak_so_far(),
                ..RepairReport::default()
            };
        };
        let rate = self.progress.rate;
        let left = backlog.weak_bytes + backlog.misplaced_bytes;
        RepairReport {
            known: true,
            weak_chunks: backlog.weak,
            weak_bytes: backlog.weak_bytes,
            misplaced_chunks: backlog.misplaced,
            misplaced_bytes: backlog.misplaced_bytes,
            lost_chunks: backlog.lost,
            seconds_left: (left > 0 && rate > 0 && self.planner.risks().blocked == 0)
                .then(|| left.div_ceil(rate)),
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.planner.check_invariants();
        self.announcements.check_invariants();
        assert_eq!(
            self.bytes_in_flight,
            self.pulls.values().map(|pull| chunk_charge(u64::from(pull.length))).sum::<u64>()
        );
        assert!(self.pulls.len() <= PULLS_MAX);
    }
}

/// Logs a node's memory pressure, if this node leads. The node repeats it until it is recorded.
pub(crate) fn propose_pressure(
    io: &Io,
    metadata: &mut MetadataStore,
    node: NodeId,
    pressure: MemoryPressure,
) {
    if metadata.leader_term().is_some() {
        let command = Command::SetPressure { node, pressure };
        metadata.propose_task(io, LeaderTask::SetPressure(node), command);
    }
}

/// Whether this node can create and announce replicas.
fn may_repair(io: &Io, metadata: &MetadataStore) -> bool {
    let is_member = matches!(io.stage, Stage::CatchingUp { .. } | Stage::Serving);
    is_member && metadata.leader().is_some()
}

/// The live data nodes, for which the leader plans repair. Empty on other nodes.
fn data_nodes_to_plan(map: &ClusterMap, is_leader: bool) -> BTreeSet<NodeId> {
    let data_nodes =
        map.members.iter().filter(|member| is_leader && !map.is_metadata_node(member.id));
    data_nodes.map(|member| member.id).filter(|&node| map.is_live(node)).collect()
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{Address, SessionId, Timestamp};

    use super::*;
    use crate::namespace::SpaceLimits;
    use crate::node::config::{NodeConfig, Start};
    use crate::node::data::storage::Storage;

    fn config() -> NodeConfig {
        NodeConfig::new(
            Address::Tcp { host: "n".into(), port: 1 },
            1 << 30,
            Start::Join(Vec::new()),
        )
    }

    #[test]
    fn reannounces_replicas_to_new_leader() {
        let mut storage = Storage::new(&config());
        let copy = (ChunkHash::of(b"chunk"), UploadId { session: SessionId(1), counter: 1 });
        let now = Time(0) + limits::REPAIR_ANNOUNCE_AFTER;
        assert!(storage.repair.announcements.add(Time(0), copy));
        assert_eq!(storage.repair.announcements.take(now), [copy]);
        // This node leads and has proposed entry 70. Another leader is elected before the entry is
        // committed.
        storage.repair.on_announced(70);
        storage.on_new_leader(now);
        assert_eq!(storage.repair.announcements.take(now), [copy]);
        storage.repair.check_invariants();
    }

    #[test]
    fn refused_pull_refunds_budget() {
        let mut repair = Repair::new(None);
        let now = Time(0);
        repair.budget.on_client_transfer(now);
        let hash = ChunkHash::of(b"chunk");
        let length = limits::CHUNK_BYTES_MAX as u32;
        for counter in 0..10 {
            assert!(
                repair.budget.admit(now, u64::from(length)),
                "the budget ran out after {counter} refused pulls"
            );
            let upload_id = UploadId { session: SessionId(1), counter };
            repair
                .pulls
                .insert(hash, Pull { upload_id, length, source: NodeId(2), requested_at: now });
            repair.bytes_in_flight += chunk_charge(u64::from(length));
            repair.on_pull_failed(now, hash, &Status::Busy.into());
        }
    }

    #[test]
    fn cancels_pulls_from_dead_nodes() {
        let mut repair = Repair::new(None);
        let length = limits::CHUNK_BYTES_MAX as u32;
        let upload_id = UploadId { session: SessionId(1), counter: 1 };
        let pull = Pull { upload_id, length, source: NodeId(2), requested_at: Time(0) };
        repair.pulls.insert(ChunkHash::of(b"chunk"), pull);
        repair.bytes_in_flight += chunk_charge(u64::from(length));
        assert!(!repair.may_pull());
        repair.end_pulls_from_dead(&ClusterMap::default());
        assert!(repair.may_pull());
    }

    #[test]
    fn pull_window_adapts_to_bandwidth() {
        let mut io = Io::new(config(), Time(0), Timestamp::default(), 1);
        let namespace = Namespace::new(SpaceLimits::default());
        let mut chunks = ChunkStore::new(0);
        let mut repair = Repair::new(None);
        let mut counter = 0_u64;
        // Fills the window and completes the first pull, with the bandwidth shared by all. Returns
        // the number in flight, and whether that pull beat its timeout.
        let mut step = |mib_per_second: f64| {
            while repair.may_pull() {
                counter += 1;
                let upload_id = UploadId { session: SessionId(1), counter };
                let length = limits::CHUNK_BYTES_MAX as u32;
                let requested_at = io.now;
                let pull = Pull { upload_id, length, source: NodeId(2), requested_at };
                repair.pulls.insert(ChunkHash::of(&counter.to_le_bytes()), pull);
                repair.bytes_in_flight += chunk_charge(u64::from(length));
            }
            let count = repair.pulls.len();
            let first = repair.pulls.iter().min_by_key(|(_, pull)| pull.upload_id.counter);
            let (&hash, &pull) = first.expect("the window always allows at least one pull");
            let took = Duration::from_secs_f64(count as f64 / mib_per_second);
            io.now = io.now.max(pull.requested_at + took.min(PULL_TIMEOUT));
            match took < PULL_TIMEOUT {
                true => repair.on_pulled(
                    &mut io,
                    &namespace,
                    &mut chunks,
                    hash,
                    StoredChunk::uncompressed(Default::default()),
                ),
                false => repair.on_pull_failed(io.now, hash, &Status::TimedOut.into()),
            }
            repair.check_invariants();
            (count, took < PULL_TIMEOUT)
        };
        assert!((0..20).all(|_| step(1.0).1), "no pull times out, even initially");
        assert_eq!((0..14).map(|_| step(100.0)).last(), Some((8, true)));
        assert_eq!(step(0.5), (8, false), "a pull times out when the bandwidth suddenly drops");
        assert_eq!((0..20).map(|_| step(0.5)).last(), Some((1, true)));

        let hash = ChunkHash::of(b"small");
        let upload_id = UploadId { session: SessionId(1), counter: 0 };
        let small = Pull { upload_id, length: 5000, source: NodeId(3), requested_at: io.now };
        repair.pulls.insert(hash, small);
        repair.bytes_in_flight += chunk_charge(5000);
        repair.on_pulled(
            &mut io,
            &namespace,
            &mut chunks,
            hash,
            StoredChunk::uncompressed(Default::default()),
        );
        assert!(repair.window < 1 << 20, "a small chunk barely grows the window");
    }
}
