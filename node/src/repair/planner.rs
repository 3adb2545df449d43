//! Scans all chunk records incrementally, counts the cluster's missing replicas, and queues those
//! that this node must create.
//!
//! A chunk's *placement order* ranks the storage nodes for that chunk. The first few, one per
//! required replica, are its *placement targets*. A replica on any live node is *readable*, but a
//! replica on a draining node does not count toward the replication factor. Three kinds of chunks
//! need work, in this order:
//! - An *under-replicated* chunk is fetched by the first nodes in its placement order that have
//!   space, preferring zones without a replica. Chunks with the fewest readable replicas go first.
//!   The leader takes over stuck repairs; see [`super::overdue`]. While any chunk in the cluster is
//!   *endangered*, because only draining nodes have it, all less urgent work waits. That work would
//!   compete for the bandwidth of those nodes, and for the free space of the others.
//! - A chunk with all replicas *in one zone* is fetched by the first node of another zone that has
//!   space. It counts as misplaced.
//! - A *misplaced* chunk has enough replicas, but a placement target has no replica. That target
//!   fetches the chunk, and the log entry that records the new replica releases a surplus one.
//!
//! A *local replica*, on the machine that wrote the chunk, takes the place of one placement target
//! until its node is much fuller than that target.
//!
//! Data nodes have no chunk records, so the leader plans for them and sends them *replication
//! orders*. The leader does not track the orders, because the next scan finds whatever is still
//! missing. It also sends *reminders*, which list replicas that a data node should have. A data
//! node that rejoins after being declared dead is reminded of all its replicas, and gets time to
//! report missing ones before any other replica is released as surplus.

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::time::Duration;

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::cluster::locality::{displaced_target, order_with_local};
use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::cluster::placement::{self, PlacementTable};
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits::{REPAIR_MARGIN_SHARE, REPAIR_WALK_VISITS};
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, Epoch, NodeId, UploadId};
use dfs_proto::wire::message::{HeldReplica, ReplicationOrder};

use super::balance::PlannedMoves;
use super::overdue::Overdue;
use super::risks::{Risks, is_colocated, is_unavailable, may_colocate};
use super::shedding::Shedding;
use crate::namespace::{Namespace, PlacedChunk, count_replicas};

/// Pause after each scan step, to limit CPU use. The first scan after a cluster map change stops
/// pausing once it finds an under-replicated chunk. Other work still runs between steps.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// Pause between scans while chunks are under-replicated or misplaced.
const RESCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Pause between scans while chunks wait for space on other nodes. This can last indefinitely.
const COLOCATED_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between scans while there is nothing to repair.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// A data node would not notice a replica lost to a bug. Each scan therefore sends reminders for
/// 1/128 of all replicas, which covers them all in about an hour.
const REMINDED_SHARE: u64 = 128;
/// For this long after a data node rejoins, its replicas are unverified, so other replicas of the
/// same chunks are not released as surplus.
const REJOIN_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of queued tasks. The next scan finds the rest.
pub(super) const TASKS_MAX: usize = 1 << 16;

/// Outstanding repair work in the whole cluster, as counted by a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// Number of under-replicated chunks, and the bytes of their missing replicas.
    pub weak: u64,
    pub weak_bytes: u64,
    /// Number and total size of chunks that have enough replicas, but lack a replica on a placement
    /// target or have a surplus replica.
    pub misplaced: u64,
    pub misplaced_bytes: u64,
    /// Chunks without a known live holder. Included in `weak`.
    pub lost: u64,
    /// If this node is draining: the number of its chunks that have no replica on a live,
    /// non-draining node. Included in `weak`.
    pub only_here: u64,
}

/// A replica that this node must create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Task {
    pub hash: ChunkHash,
    pub upload_id: UploadId,
    pub length: u32,
    /// The chunk's holders, if the leader ordered this task. Otherwise empty, and the holders come
    /// from the local namespace.
    pub holders: Box<[NodeId]>,
    /// The chunk's replication factor, for tasks that the leader ordered.
    pub replicas: Replicas,
}

/// Task priority, lowest first: the number of readable replicas of an under-replicated chunk,
/// `ONE_ZONE` or `MISPLACED`.
type Rank = u8;
const ONE_ZONE: Rank = MISPLACED - 1;
const MISPLACED: Rank = u8::MAX;
/// An endangered chunk, or one with a single readable replica.
const URGENT: Rank = 1;
/// Requeued tasks come first, like chunks without a readable replica.
const REQUEUED: Rank = 0;

/// The results of a scan, other than this node's own tasks.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub backlog: Backlog,
    pub risks: Risks,
    /// The leader's tasks for data nodes, and the copies that let this node shed chunks.
    pub orders: BTreeMap<NodeId, Vec<ReplicationOrder>>,
    /// Leader only: recorded replicas whose presence each data node should verify.
    pub reminders: BTreeMap<NodeId, Vec<HeldReplica>>,
    /// Leader only: for each draining node, the number of its endangered chunks.
    pub only_on: BTreeMap<NodeId, u64>,
    overdue: Overdue,
}

/// The state of the repair scan, and this node's task queue.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    placement: PlacementTable,
    /// Epoch of the cluster map that the current scan uses.
    epoch: Epoch,
    /// The last chunk visited. `None` between scans.
    position: Option<ChunkHash>,
    /// Results of the current scan so far.
    findings: Findings,
    /// Result of the last complete scan. `None` if the map has changed since.
    last_backlog: Option<Backlog>,
    last_risks: Risks,
    may_colocate: bool,
    pub(crate) shedding: Shedding,
    moves: PlannedMoves,
    /// Dead members whose data is known to be gone.
    pub(crate) gone: BTreeSet<NodeId>,
    /// `Findings::only_on` of the last complete scan. `None` unless this node was leader
    /// throughout.
    last_only_on: Option<BTreeMap<NodeId, u64>>,
    /// Start time of the current scan.
    scan_started: Time,
    scans: u64,
    /// Whether this node has been leader throughout the current scan.
    was_leader_throughout: bool,
    /// Start time of the last scan that this node completed as leader.
    last_leader_scan: Time,
    /// The members that are declared dead.
    dead: BTreeSet<NodeId>,
    /// Members that rejoined after being declared dead, and when.
    rejoined: BTreeMap<NodeId, Time>,
    /// Rejoined members that the current scan reminds of all their replicas.
    to_remind: BTreeSet<NodeId>,
    /// When the next step or scan is due.
    next: Time,
    /// The earliest time at which [`Self::on_copied`] may start a scan ahead of schedule. Such an
    /// early scan cannot trigger another one, because each scan resends all replication orders.
    cooldown_until: Time,
    /// Whether [`Self::on_copied`] triggered the current or next scan.
    is_early: bool,
    /// `Namespace::copied_bytes` at the start of the last scan.
    copied_before: u64,
    tasks: BTreeMap<(Rank, ChunkHash), Task>,
    /// A task failed or a replica was lost, so rescan soon.
    retry: bool,
    /// The queue overflowed, so rescan when it is mostly drained. Cleared when a scan starts.
    overflowed: bool,
}

/// The node that runs the planner.
pub(crate) struct LocalNode<'a> {
    pub id: NodeId,
    pub is_leader: bool,
    /// Free space for chunks and their overhead. Fetches in flight are not deducted.
    pub room: u64,
    /// The free space of other nodes, but only of those that are low on space.
    pub low_on_space: &'a BTreeMap<NodeId, u64>,
    /// Returns whether this node stores the bytes of the chunk.
    pub contains: &'a dyn Fn(&ChunkHash) -> bool,
    /// The data nodes to plan for. Empty except on the leader.
    pub without_tree: &'a BTreeSet<NodeId>,
}

impl LocalNode<'_> {
    fn has_space(&self, node: NodeId, bytes: u64) -> bool {
        let room = if node == self.id { Some(&self.room) } else { self.low_on_space.get(&node) };
        room.is_none_or(|&room| room >= bytes)
    }
}

impl Planner {
    /// The time at which [`Self::walk`] must be called next.
    pub(crate) fn next_deadline(&self) -> Time {
        self.next
    }

    /// The epoch of the map that the latest scan uses.
    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether [`Self::walk`] has work to do, which is always true after a map change.
    pub(crate) fn is_due(&self, now: Time, epoch: Epoch) -> bool {
        now >= self.next || epoch != self.epoch
    }

    /// Result of the last complete scan. `None` until a scan with the current map has finished.
    pub(crate) fn backlog(&self) -> Option<Backlog> {
        self.last_backlog
    }

    /// The risks found by the last complete scan. Colocated chunks stay reported during the first
    /// scan of a new map, because a map change moves no data.
    pub(crate) fn risks(&self) -> Risks {
        let colocated = self.last_risks.colocated.max(self.findings.risks.colocated);
        Risks { colocated, ..self.last_backlog.map(|_| self.last_risks).unwrap_or_default() }
    }

    /// The under-replicated chunks that the current scan has found so far.
    pub(crate) fn weak_so_far(&self) -> u64 {
        self.findings.backlog.weak
    }

    /// Number of this node's chunks that only draining nodes have. `None` until a scan has counted
    /// them.
    pub(crate) fn only_on(&self, node: NodeId) -> Option<u64> {
        let counted = self.last_only_on.as_ref().filter(|_| self.last_backlog.is_some())?;
        Some(counted.get(&node).copied().unwrap_or(0))
    }

    /// Removes and returns the replication orders to send, by node. During a scan, a node's orders
    /// are held back until there are at least `count`.
    pub(crate) fn take_orders(&mut self, count: usize) -> BTreeMap<NodeId, Vec<ReplicationOrder>> {
        let rank_max = self.rank_max();
        let count = if self.position.is_some() { count } else { 0 };
        let mut batches = take_batches(&mut self.findings.orders, count);
        batches.values_mut().for_each(|orders| orders.retain(|order| order.rank <= rank_max));
        batches
    }

    /// The least urgent work that may run now.
    fn rank_max(&self) -> Rank {
        let can_rescue = |risks: Risks| risks.endangered > risks.stranded;
        if can_rescue(self.risks()) || can_rescue(self.findings.risks) { URGENT } else { MISPLACED }
    }

    /// Like [`Self::take_orders`], for reminders.
    pub(crate) fn take_reminders(&mut self, count: usize) -> BTreeMap<NodeId, Vec<HeldReplica>> {
        take_batches(&mut self.findings.reminders, if self.position.is_some() { count } else { 0 })
    }

    /// Queues a task ordered by the leader.
    pub(crate) fn add_order(&mut self, order: ReplicationOrder) {
        let HeldReplica { hash, upload_id, length } = order.copy;
        let task = Task {
            hash,
            upload_id,
            length,
            holders: order.holders.into(),
            replicas: order.replicas,
        };
        self.add_task(order.rank, task);
    }

    /// On a data node, drops queued orders if the cluster map has changed. They may be stale, and
    /// the leader's next scan resends those that still apply.
    pub(crate) fn forget_old_orders(&mut self, epoch: Epoch) {
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            self.drop_planned_tasks();
        }
    }

    /// Drops all tasks except requeued ones. Those must stay because a scan cannot rediscover all
    /// of them: some exist only to correct a chunk's recorded length. They are revalidated before
    /// they run.
    fn drop_planned_tasks(&mut self) {
        self.tasks.retain(|(rank, _), _| *rank == REQUEUED);
    }

    /// Whether this node has replicas to create now.
    pub(crate) fn has_tasks(&self) -> bool {
        self.tasks.first_key_value().is_some_and(|((rank, _), _)| *rank <= self.rank_max())
    }

    /// Whether even the most urgent task only moves a replica.
    pub(crate) fn is_only_rebalancing(&self) -> bool {
        self.tasks.first_key_value().is_some_and(|((rank, _), _)| *rank == MISPLACED)
    }

    /// Removes and returns the most urgent task.
    pub(crate) fn pop(&mut self, now: Time) -> Option<Task> {
        if self.overflowed && self.tasks.len() < TASKS_MAX / 4 && self.position.is_none() {
            self.next = self.next.min(now);
        }
        self.has_tasks().then(|| self.tasks.pop_first()).flatten().map(|(_, task)| task)
    }

    /// Requeues a task that must wait, at the highest priority.
    pub(crate) fn put_back(&mut self, task: Task) {
        self.add_task(REQUEUED, task);
    }

    /// Adds `count` lost replicas to the under-replicated count without waiting for a scan.
    /// Otherwise the cluster would still look healthy, and an operator might stop a chunk's last
    /// holder.
    pub(crate) fn on_replicas_lost(&mut self, now: Time, count: u64) {
        if let Some(last_backlog) = &mut self.last_backlog {
            last_backlog.weak += count;
        }
        if count > 0 {
            (self.last_only_on, self.was_leader_throughout) = (None, false);
        }
        if self.position.is_some() {
            // The current scan may already have passed these chunks.
            self.findings.backlog.weak += count;
        }
        self.schedule_rescan(now);
    }

    /// Checks a chunk that a client has just committed, because the next scan may be half a minute
    /// away. A holder may have left since the upload, or the client may have found only one zone.
    pub(crate) fn on_committed(&mut self, now: Time, map: &ClusterMap, chunk: &PlacedChunk) {
        // `Effect::WrongReplicas` covers chunks with their own replica count.
        if chunk.replicas.chosen().is_none()
            && count_replicas(map, chunk.holders) < map.replicas_needed()
        {
            return self.on_replicas_lost(now, 1);
        }
        let is_colocated = self.may_colocate && is_colocated(map, chunk);
        let has_other_zone = |zone| map.storage_nodes().any(|member| member.zone != zone);
        // Scans are already frequent while chunks are colocated.
        if self.last_risks.colocated == 0
            && (is_colocated || chunk.sole_zone(map).is_some_and(has_other_zone))
        {
            self.schedule_rescan(now);
        }
        self.last_risks.colocated += u64::from(is_colocated);
        // The current scan may already have passed this chunk.
        self.findings.risks.colocated += u64::from(is_colocated && self.position.is_some());
    }

    /// Schedules an early scan, after a task failed or a replica was lost.
    pub(crate) fn schedule_rescan(&mut self, now: Time) {
        self.retry = true;
        if self.position.is_none() {
            self.next = self.next.min(now + RESCAN_INTERVAL);
        }
    }

    /// Like [`Self::schedule_rescan`], but keeps the pause between scans. Writers can add surplus
    /// replicas all the time.
    pub(crate) fn on_surplus(&mut self, now: Time) {
        self.retry = true;
        if self.position.is_none() {
            self.next = self.next.min(self.cooldown_until.max(now + RESCAN_INTERVAL));
        }
    }

    /// Called with the current value of `Namespace::copied_bytes`. Once as many bytes have been
    /// replicated as the last scan found missing, repair is probably complete. An early scan then
    /// confirms that, because operators and scripts wait for the result.
    pub(crate) fn on_copied(&mut self, bytes: u64) {
        let missing = self.last_backlog.map_or(0, |findings| findings.weak_bytes);
        let copied = bytes.saturating_sub(self.copied_before);
        if self.position.is_none()
            && (1..=copied).contains(&missing)
            && self.cooldown_until < self.next
        {
            self.next = self.cooldown_until;
            self.is_early = true;
        }
    }

    /// Ends or aborts the current scan, and schedules the next for `next`.
    fn end_scan(&mut self, next: Time) {
        (self.position, self.findings.backlog, self.next) = (None, Backlog::default(), next);
        self.findings.only_on.clear();
        self.findings.risks = Risks::default();
        self.retry = false;
    }

    /// Runs one step of the scan, if it is due.
    pub(crate) fn walk(&mut self, now: Time, namespace: &Namespace, local: &LocalNode) {
        let map = namespace.map();
        if map.epoch != self.epoch {
            self.epoch = map.epoch;
            self.last_backlog = None;
            self.may_colocate = may_colocate(map);
            self.drop_planned_tasks();
            self.record_rejoins(now, map);
            self.end_scan(now);
        }
        if now < self.next {
            return;
        }
        if self.position.is_none() {
            // Start a new scan. Clear `overflowed`, because this scan rediscovers the tasks that
            // overflowed the queue.
            (self.scan_started, self.overflowed) = (now, false);
            self.scans += 1;
            self.copied_before = namespace.copied_bytes();
            self.was_leader_throughout = true;
            let rejoined = self.rejoined.iter().filter(|(_, at)| **at > self.last_leader_scan);
            self.to_remind = rejoined.map(|(node, _)| *node).collect();
            self.findings.overdue.begin_scan(now);
            self.shedding.begin_scan();
            self.moves = PlannedMoves::default();
        }
        self.was_leader_throughout &= local.is_leader;
        let step: Vec<PlacedChunk> =
            namespace.placed_chunks_after(self.position).take(REPAIR_WALK_VISITS).collect();
        // Load the holder lists into the CPU cache. In a tight loop, the cache misses overlap.
        step.iter().for_each(|chunk| _ = black_box(chunk.holders.first().copied()));
        for &chunk in &step {
            let number = u64::from(chunk.hash.0[31]);
            let is_sampled = number % REMINDED_SHARE == self.scans % REMINDED_SHARE;
            if is_sampled || !self.to_remind.is_empty() {
                let nodes = |node: &NodeId| {
                    local.without_tree.contains(node)
                        && (is_sampled || self.to_remind.contains(node))
                };
                remind(&chunk, nodes, &mut self.findings.reminders);
            }
            self.findings.risks.colocated +=
                u64::from(self.may_colocate && is_colocated(map, &chunk));
            if !self.rejoined.is_empty() && self.is_surplus_uncertain(now, map, &chunk) {
                self.findings.backlog.misplaced += 1;
                self.findings.backlog.misplaced_bytes += u64::from(chunk.length);
                continue;
            }
            if self.shedding.wants(namespace, &chunk, local.id) {
                self.shed(namespace, &chunk, local);
            }
            // Fast path: nearly all chunks are on their placement targets, and checking that does
            // not need the full placement order.
            let group = placement::group_in(map, &chunk.hash);
            let needed = chunk.replicas.needed(map);
            let targets = self.placement.first(map, group, needed);
            let is_complete = (targets.len(), chunk.holders.len()) == (needed, needed);
            let lacking = || targets.iter().filter(|target| !chunk.holders.contains(target));
            if is_complete && lacking().next().is_none() {
                continue;
            }
            let mut local_holder = namespace.local_holder(&chunk.hash);
            if let Some(holder) = local_holder.filter(|_| is_complete)
                && let Some(displaced) = displaced_target(map, targets, holder, chunk.holders)
                && lacking().eq([&displaced])
            {
                // The writer may have skipped a busy target, and used the spare one instead.
                let spare = displaced_target(map, targets, holder, &[]).unwrap_or(displaced);
                if self.moves.try_local(namespace, &chunk, holder, displaced) {
                    local_holder = None;
                } else if !self.moves.try_hashed(namespace, &chunk, spare, displaced) {
                    continue;
                }
            }
            self.findings.risks.unavailable +=
                u64::from(is_unavailable(map, &self.gone, chunk.holders));
            let order = self.placement.order(map, group);
            let order = &order_with_local(map, order, needed, local_holder, &[]);
            let saving = namespace.saving_of(&chunk.hash);
            if let Some((rank, task)) =
                plan_chunk(now, map, order, &chunk, saving, local, &mut self.findings)
            {
                self.add_task(rank, task);
            }
        }
        self.position = step.last().map(|chunk| chunk.hash).or(self.position);
        if step.len() == REPAIR_WALK_VISITS {
            let is_urgent = self.last_backlog.is_none() && self.findings.backlog.weak > 0;
            self.next = if is_urgent { now } else { now + STEP_PAUSE };
            return;
        }
        let findings = self.findings.backlog;
        (self.last_backlog, self.last_risks) = (Some(findings), self.findings.risks);
        let only_on = std::mem::take(&mut self.findings.only_on);
        self.last_only_on = self.was_leader_throughout.then_some(only_on);
        if self.was_leader_throughout {
            self.last_leader_scan = self.scan_started;
        }
        self.retry |= self.shedding.end_scan();
        let unsettled =
            self.retry || self.overflowed || findings.weak > 0 || findings.misplaced > 0;
        // Limit back-to-back scans of a large namespace to a fifth of the time.
        let cooldown = now.since(self.scan_started) * 4;
        let pause = if unsettled {
            RESCAN_INTERVAL.max(cooldown)
        } else if self.last_risks.colocated > 0 || self.shedding.is_active() {
            (cooldown * 4).clamp(COLOCATED_SCAN_INTERVAL, IDLE_SCAN_INTERVAL)
        } else {
            IDLE_SCAN_INTERVAL
        };
        self.cooldown_until =
            now + if std::mem::take(&mut self.is_early) { pause } else { cooldown };
        self.end_scan(now + pause);
    }

    /// Orders a copy of the chunk on the best node that can take over this node's replica.
    fn shed(&mut self, namespace: &Namespace, chunk: &PlacedChunk, local: &LocalNode) {
        let map = namespace.map();
        let saving = namespace.saving_of(&chunk.hash);
        let can_take = |node: &&NodeId| {
            chunk.can_move(map, local.id, **node)
                && local.has_space(**node, space_needed(map, **node, chunk) - saving)
        };
        let group = placement::group_in(map, &chunk.hash);
        if let Some(node) = self.placement.order(map, group).iter().find(can_take) {
            let PlacedChunk { hash, upload_id, length, replicas, holders } = *chunk;
            let copy = HeldReplica { hash, upload_id, length };
            let order =
                ReplicationOrder { copy, holders: holders.into(), rank: ONE_ZONE, replicas };
            self.findings.orders.entry(*node).or_default().push(order);
            self.shedding.on_ordered(chunk, saving);
        }
    }

    /// Records which members rejoined after being declared dead.
    fn record_rejoins(&mut self, now: Time, map: &ClusterMap) {
        let dead = map.members.iter().filter(|member| member.state == MemberState::Dead);
        let before = std::mem::replace(&mut self.dead, dead.map(|member| member.id).collect());
        let rejoined = before.into_iter().filter(|&node| map.is_live(node));
        self.rejoined.extend(rejoined.map(|node| (node, now)));
        self.rejoined.retain(|&node, _| map.is_live(node));
    }

    /// Whether the chunk appears to have surplus replicas, but one holder is a data node that just
    /// rejoined and may have lost its replica.
    fn is_surplus_uncertain(&self, now: Time, map: &ClusterMap, chunk: &PlacedChunk) -> bool {
        let is_new = |at: &Time| now.since(*at) < REJOIN_GRACE;
        let is_unverified = |node: &NodeId| {
            !map.is_metadata_node(*node) && self.rejoined.get(node).is_some_and(is_new)
        };
        chunk.holders.iter().any(is_unverified)
            && count_replicas(map, chunk.holders) > chunk.replicas.needed(map)
    }

    fn add_task(&mut self, rank: Rank, task: Task) {
        if self.tasks.len() >= TASKS_MAX {
            self.overflowed = true;
            match self.tasks.last_key_value() {
                Some((&last, _)) if last > (rank, task.hash) => _ = self.tasks.remove(&last),
                _ => return,
            }
        }
        self.tasks.insert((rank, task.hash), task);
    }

    /// Panics if the task queue exceeds its limit.
    pub(crate) fn check_invariants(&self) {
        assert!(self.tasks.len() <= TASKS_MAX);
    }
}

/// Removes and returns the lists with at least `count` items.
fn take_batches<T>(lists: &mut BTreeMap<NodeId, Vec<T>>, count: usize) -> BTreeMap<NodeId, Vec<T>> {
    lists.extract_if(.., |_, items| items.len() >= count).collect()
}

/// Queues a reminder for each holder that matches `nodes`.
fn remind(
    chunk: &PlacedChunk,
    nodes: impl Fn(&NodeId) -> bool,
    reminders: &mut BTreeMap<NodeId, Vec<HeldReplica>>,
) {
    let PlacedChunk { hash, upload_id, length, .. } = *chunk;
    for holder in chunk.holders.iter().filter(|holder| nodes(holder)) {
        reminders.entry(*holder).or_default().push(HeldReplica { hash, upload_id, length });
    }
}

/// Free space that a node needs to take a replica. Rebalancing must leave a margin of free space.
/// Repairing an under-replicated chunk, or giving a chunk its second zone, may use that margin.
pub(crate) fn space_needed(map: &ClusterMap, node: NodeId, chunk: &PlacedChunk) -> u64 {
    let memory = map.member(node).map_or(0, |member| member.memory);
    let is_under_replicated = count_replicas(map, chunk.holders) < chunk.replicas.needed(map);
    chunk_charge(u64::from(chunk.length))
        + if is_under_replicated || chunk.gains_zone_on(map, node) {
            0
        } else {
            memory / REPAIR_MARGIN_SHARE
        }
}

/// Adds an under-replicated or misplaced chunk to the backlog, and queues orders for data nodes.
/// Returns a task if this node must act. `saving` is the memory that compression saves per replica.
pub(super) fn plan_chunk(
    now: Time,
    map: &ClusterMap,
    order: &[NodeId],
    chunk: &PlacedChunk,
    saving: u64,
    local: &LocalNode,
    findings: &mut Findings,
) -> Option<(Rank, Task)> {
    let Findings { backlog, risks, orders, only_on, overdue, .. } = findings;
    let fits = |node: NodeId| local.has_space(node, space_needed(map, node, chunk) - saving);
    let needed = chunk.replicas.needed(map);
    let present = count_replicas(map, chunk.holders);
    let is_holder = chunk.holders.contains(&local.id);
    let PlacedChunk { hash, upload_id, length, replicas, .. } = *chunk;
    let task = Task { hash, upload_id, length, holders: Box::default(), replicas };
    let mut give_order = |node: &NodeId, rank: Rank| {
        if local.without_tree.contains(node) {
            let copy = HeldReplica { hash, upload_id, length };
            let order = ReplicationOrder { copy, holders: chunk.holders.into(), rank, replicas };
            orders.entry(*node).or_default().push(order);
        }
    };
    let length = u64::from(length);
    // The second condition covers a cluster without storage nodes, where `needed` is 0 but a chunk
    // without a live holder must still be reported.
    if present < needed || !chunk.holders.iter().any(|&holder| map.is_live(holder)) {
        let readable = chunk.holders.iter().filter(|&&holder| map.is_live(holder)).count();
        backlog.weak += 1;
        backlog.weak_bytes += (needed - present) as u64 * length;
        backlog.lost += u64::from(readable == 0);
        backlog.only_here += u64::from(present == 0 && is_holder);
        // If all holders are draining, they may exit together. Rank the chunk as if it had at most
        // one replica.
        let rank_max = if present == 0 { URGENT } else { MISPLACED - 1 };
        let rank = readable.min(rank_max.into()) as Rank;
        let can_store = |node: &NodeId| !chunk.holders.contains(node) && fits(*node);
        let is_blocked = readable > 0 && !order.iter().any(can_store);
        risks.blocked += u64::from(is_blocked);
        if present == 0 && readable > 0 {
            chunk.holders.iter().for_each(|&holder| *only_on.entry(holder).or_default() += 1);
            risks.endangered += 1;
            risks.stranded += u64::from(is_blocked);
        }
        let may_copy = !is_holder && order.contains(&local.id);
        if !may_copy && local.without_tree.is_empty() {
            return None;
        }
        if may_copy && (local.contains)(&chunk.hash) {
            // This node has an unrecorded replica, so the task only announces it.
            return Some((rank, task));
        }
        let nodes = order.iter().copied().filter(can_store);
        let chosen = placement::choose_holders(map, chunk.holders, nodes, needed - present);
        let is_chosen = chosen.contains(&local.id);
        let source = chunk.holders.iter().copied().find(|&holder| map.is_live(holder))?;
        // Every chunk gets its first new replica before any gets a second, because the remaining
        // nodes may have space for only one of each, unless the first is stuck.
        let first = chosen.first().copied().filter(|_| present == 0);
        let first = first.filter(|&first| !overdue.record(now, (first, source), chunk.hash));
        let rank_on = |node| rank + Rank::from(first.is_some_and(|first| first != node));
        chosen.iter().for_each(|node| give_order(node, rank_on(*node)));
        let rank = if is_chosen { rank_on(local.id) } else { rank };
        let is_overdue = !is_chosen
            && may_copy
            && local.is_leader
            && can_store(&local.id)
            && readable == 1
            && chosen.into_iter().any(|node| overdue.record(now, (node, source), chunk.hash));
        return (is_chosen || is_overdue).then_some((rank, task));
    }
    let mut targets = order.iter().take(needed);
    let surplus = chunk.holders.iter().filter(|&&holder| map.is_live(holder)).count() > needed;
    if chunk.sole_zone(map).is_some() {
        let mut candidates = order.iter();
        if let Some(node) = candidates.find(|&&node| chunk.gains_zone_on(map, node) && fits(node)) {
            backlog.misplaced += 1;
            backlog.misplaced_bytes += length;
            risks.spreading += 1;
            give_order(node, ONE_ZONE);
            return (*node == local.id).then_some((ONE_ZONE, task));
        }
    }
    let target_needs_replica =
        targets.clone().any(|&target| !chunk.holders.contains(&target) && fits(target));
    if target_needs_replica || surplus {
        backlog.misplaced += 1;
        backlog.misplaced_bytes += length;
    }
    let lacking = targets.clone().filter(|target| !chunk.holders.contains(target));
    lacking.filter(|&&target| fits(target)).for_each(|target| give_order(target, MISPLACED));
    if !is_holder
        && targets.any(|&target| target == local.id)
        && ((local.contains)(&chunk.hash) || fits(local.id))
    {
        return Some((MISPLACED, task));
    }
    // Surplus replicas are released only when an announcement is applied. To trigger that, the
    // holder that ranks first in placement order announces its replica again.
    let first = order.iter().find(|node| chunk.holders.contains(node));
    if surplus && !target_needs_replica {
        first.into_iter().for_each(|node| give_order(node, MISPLACED));
    }
    (surplus && !target_needs_replica && first == Some(&local.id)).then_some((MISPLACED, task))
}
