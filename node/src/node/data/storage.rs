//! The node's chunk service: serves uploads and reads, and reconciles the stored chunks with the
//! Raft log, which records the replicas that each node should have.
//!
//! **Audits.** The node periodically sends the leader a list of stored uploads, and the leader
//! replies with a *verdict* on whether each is still needed. The node also reports lost replicas,
//! such as those that the scrubber found corrupt, and *announces* the replicas that repair has
//! created, so that the leader records them in the log.
//!
//! **Chunk claims.** When a client commits a write, it reports each chunk's length and the nodes
//! that hold it. This *claim* may be false, so each node checks applied claims against its store.
//! It reports a missing chunk as lost, and corrects a wrong length by announcing its replica again.
//! After a Raft snapshot, it checks all replicas that the namespace records on this node. Only a
//! false claim costs an extra log entry.
//!
//! **Compressed replicas** are charged in full until their holders have announced their size. A
//! holder does so whenever it learns that a replica is recorded, unless its namespace has the size.
//! If a client commits a plain chunk in place of compressed data, the holders compress it.
//!
//! **Data nodes** have no log. The leader sends them `Request::Keep` for the replicas that the log
//! records on them, and `Request::Copy` for the replicas that they should create. Stale requests of
//! both kinds are harmless: the node checks its store before it reports a replica as lost, and an
//! unnecessary copy only adds a surplus replica.
//!
//! A stale delete request is dangerous, because by the time it arrives, its target may be the
//! chunk's last replica. A data node therefore responds to a delete request by auditing the upload,
//! and deletes it only on a `Garbage` verdict. The leader confirms its leadership before replying,
//! so the verdict reflects everything committed before the audit was sent. A later log entry can
//! record the replica only if this node has announced it or acknowledged its upload to a client.
//! The node remembers both events and keeps such replicas. The cost is one extra round trip per
//! batch of deletions.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::placement::{self, PlacementTable};
use dfs_proto::compression::StoredChunk;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, ChunkHash, Epoch, NodeId, SessionId, UploadId};
use dfs_proto::wire::compressed::{CompressedPart, CompressedUpload};
use dfs_proto::wire::message::{DebugAction, HeldReplica, Request, Response, Verdict};
use dfs_proto::wire::namespace::{ChunkClaim, Op, WriteIf};

use super::repair::{Repair, used_bytes};
use super::replica_notices::ReplicaNotices;
use crate::chunk::{ChunkStore, OtherUploads, Part};
use crate::namespace::{Command, Namespace};
use crate::node::config::NodeConfig;
use crate::node::io::{Io, Purpose, ReplyTo, Stage};
use crate::node::replication::store::MetadataStore;
use crate::repair::upload_limit;

/// Interval between audit requests. Each wakes this node and the leader, so uploads are audited in
/// batches.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between audit requests while more uploads are due than fit into one request, or
/// while the node refuses uploads for lack of space.
const AUDIT_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// When a read asks a data node for a chunk that it lacks, the node audits the chunk to learn
/// whether it should have a replica. This limits the number of such chunks per audit.
const READ_MISSES_MAX: usize = 64;
/// A data node pauses its loss reports while this many await confirmation by an audit.
const MISSING_MAX: usize = 2 * limits::COMMAND_VISITS_MAX;
const _: () =
    assert!(MISSING_MAX + limits::COMMAND_VISITS_MAX + READ_MISSES_MAX < limits::CHUNK_ITEMS_MAX);
/// Placeholder upload ID for auditing a read miss.
const NO_UPLOAD: UploadId = UploadId { session: SessionId(0), counter: 0 };

/// Limit per event loop iteration on requests that take up to a millisecond: rehashing a suspect
/// chunk, a batch of `dfs fsck`, or a report on all nodes.
const COSTLY_PER_ITERATION: u32 = 16;

/// Maximum number of replicas that wait to be compressed. Further ones stay plain.
const TO_COMPRESS_MAX: usize = 1 << 14;

/// This node's chunk store, with its repair and audit state.
pub(crate) struct Storage {
    pub chunks: ChunkStore,
    pub repair: Repair,
    pub notices: ReplicaNotices,
    placement: PlacementTable,
    reports: Reports,
    to_compress: VecDeque<(ChunkHash, UploadId)>,
    /// Whether clients may corrupt chunks on this node, for end-to-end tests.
    pub faults_permitted: bool,
    /// Number of costly requests in this event loop iteration.
    costly_requests: u32,
}

/// Scheduling of audits and loss reports. `*_running` means that a request is in flight, and
/// `*_after` is the earliest time for the next request.
#[derive(Debug, Default)]
struct Reports {
    audit_running: bool,
    audit_after: Time,
    reclaim_after: Time,
    lost_running: bool,
    lost_after: Time,
    /// On a data node: the uploads in the pending audit, except those that the leader has since
    /// confirmed as recorded.
    auditing: BTreeSet<(ChunkHash, UploadId)>,
    /// On a data node: missing replicas, most already reported as lost. The next audit checks
    /// whether the log still records them here.
    missing: BTreeSet<(ChunkHash, UploadId)>,
    /// Delete requests that may have overtaken their log entry.
    early_deletions: BTreeSet<(ChunkHash, UploadId)>,
}

/// Chunk requests.
impl Storage {
    pub(crate) fn new(config: &NodeConfig) -> Self {
        Storage {
            chunks: ChunkStore::new(config.memory),
            repair: Repair::new(config.rate),
            notices: ReplicaNotices::default(),
            placement: PlacementTable::new(),
            reports: Reports::default(),
            to_compress: VecDeque::new(),
            faults_permitted: false,
            costly_requests: 0,
        }
    }

    /// Resets the repair and audit state, after a change of ID or role. Keeps the chunks.
    pub(crate) fn reset(&mut self, rate: Option<u64>) {
        self.reports = Reports::default();
        self.repair = Repair::new(rate);
        self.notices = ReplicaNotices::default();
    }

    /// Handles a chunk upload, a read, or a reader's report of a corrupt replica.
    pub(crate) fn on_bulk_request(
        &mut self,
        io: &mut Io,
        metadata: &MetadataStore,
        reply_to: ReplyTo,
        request: Request,
        payload: Bytes,
    ) {
        let namespace = &metadata.namespace;
        let uploaded = match request {
            Request::Put { epoch, hash, upload_id } => {
                let upload =
                    CompressedUpload { epoch, hash, upload_id, length: payload.len() as u32 };
                self.put(io, namespace, &upload, payload, false)
            }
            Request::PutCompressed(upload) => self.put(io, namespace, &upload, payload, false),
            Request::PutGranted(upload) => self.put(io, namespace, &upload, payload, true),
            Request::PutExisting { epoch, hash, upload_id } => self
                .check_placement(io, epoch, &hash)
                .and_then(|()| self.chunks.upload(io.now, hash, upload_id, None))
                .map(|()| hash),
            Request::Get { hash, range } => return self.read(io, metadata, reply_to, hash, range),
            Request::Suspect { .. } if !self.admit_costly() => Err(Status::Busy),
            Request::Suspect { hash } => {
                self.drop_if_corrupt(&hash);
                return io.reply_done(reply_to);
            }
            _ => Err(Status::NotPermitted),
        };
        match uploaded {
            Ok(hash) => {
                self.check_claim(io, &metadata.namespace, &hash);
                io.reply(reply_to, Ok(Response::Receipt { node: io.id }), Bytes::new())
            }
            Err(status) => {
                if status == Status::Full {
                    self.reclaim_abandoned(io.now);
                }
                metadata.fail(io, reply_to, status)
            }
        }
    }

    /// Audits the uncommitted uploads early. In a full cluster, many belong to operations that the
    /// leader has refused, and they take the space that is reserved for buffered writes.
    fn reclaim_abandoned(&mut self, now: Time) {
        if now >= self.reports.reclaim_after {
            self.reports.reclaim_after = now + AUDIT_INTERVAL_MIN;
            self.reports.audit_after = now;
            self.chunks.audit_uncommitted(now, limits::CHUNK_ITEMS_MAX);
        }
    }

    fn read(
        &mut self,
        io: &mut Io,
        metadata: &MetadataStore,
        reply_to: ReplyTo,
        hash: ChunkHash,
        range: ByteRange,
    ) {
        match self.chunks.get_stored(&hash, range) {
            Ok((Part { range, total, proof, bytes }, is_compressed)) => {
                let response = match is_compressed {
                    true => Response::Compressed(CompressedPart { range, total, proof }),
                    false => Response::Bytes { range, total, proof },
                };
                io.reply(reply_to, Ok(response), bytes);
            }
            Err(status) => {
                if status == Status::Corrupt {
                    self.drop_if_corrupt(&hash);
                }
                // If the log records the missing replica on this node, report the loss so that it
                // is repaired.
                self.check_claim(io, &metadata.namespace, &hash);
                if !metadata.has_namespace(io) && self.reports.missing.len() < READ_MISSES_MAX {
                    self.reports.missing.insert((hash, NO_UPLOAD));
                }
                metadata.fail(io, reply_to, status);
            }
        }
    }

    fn drop_if_corrupt(&mut self, hash: &ChunkHash) {
        if self.chunks.drop_if_corrupt(hash) {
            tracing::warn!(%hash, "dropped a replica that did not match its hash");
        }
    }

    /// Queues a recorded replica for compression, unless it is compressed.
    pub(crate) fn compress(&mut self, hash: ChunkHash, upload_id: UploadId) {
        if !self.chunks.is_compressed(&hash) && self.to_compress.len() < TO_COMPRESS_MAX {
            self.to_compress.push_back((hash, upload_id));
        }
    }

    /// Announces the size of a recorded replica, if it is compressed.
    fn announce_size(&mut self, io: &Io, hash: ChunkHash, upload_id: UploadId) {
        if self.chunks.is_compressed(&hash) {
            self.repair.announce_size(io.now, hash, upload_id);
        }
    }

    /// Checks the namespace's record of a chunk, which may stem from a false claim, against the
    /// store. Reports a missing replica as lost, and corrects a false length.
    fn check_claim(&mut self, io: &Io, namespace: &Namespace, hash: &ChunkHash) {
        let is_trusted = io.has_injected_bug(InjectedBug::ClaimsBelieved);
        let Some(placed) = namespace.placed_chunk(hash).filter(|_| !is_trusted) else { return };
        match self.chunks.stored(hash) {
            Some(stored) if stored.length == placed.length => {
                let is_news = match stored.is_compressed() {
                    true => !namespace.knows_size_on(io.id, hash),
                    // A plain upload may have replaced a corrupt replica.
                    false => namespace.saving_of(hash) > 0,
                };
                let is_recorded = placed.holders.contains(&io.id);
                if is_news && is_recorded {
                    self.repair.announce_size(io.now, *hash, placed.upload_id);
                }
            }
            Some(&StoredChunk { length, .. }) => {
                tracing::warn!(%hash, length, claimed = placed.length, "wrong length in claim");
                self.repair.correct_length(&placed);
            }
            None if placed.holders.contains(&io.id) => {
                tracing::warn!(%hash, "a replica recorded on this node is missing");
                self.chunks.report_if_missing(hash, placed.upload_id);
            }
            None => {}
        }
    }

    /// Stores an upload. Granted ones have a higher limit, so clients that keep writing to a full
    /// cluster cannot take their space.
    fn put(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        &CompressedUpload { epoch, hash, upload_id, length }: &CompressedUpload,
        bytes: Bytes,
        is_granted: bool,
    ) -> Result<ChunkHash, Status> {
        self.check_placement(io, epoch, &hash)?;
        let stored = StoredChunk { bytes, length };
        let memory = io.config.memory;
        let limit = if is_granted { ChunkStore::granted_limit(memory) } else { memory };
        // The namespace shares this memory. Allow some overcommit, because the client may have
        // reserved space for the chunk.
        let needed = used_bytes(&self.chunks, namespace).saturating_add(stored.charge());
        if needed > limit.max(upload_limit(memory)) && !self.chunks.contains(&hash) {
            return Err(Status::Full);
        }
        self.chunks.upload_stored(io.now, hash, upload_id, Some(stored), limit).map(|()| hash)
    }

    /// Rejects an upload if the client's cluster map is stale and this node is not among the
    /// chunk's current placement targets. A client with the current map is always accepted, because
    /// it may have skipped full or dead targets.
    fn check_placement(&mut self, io: &Io, epoch: Epoch, hash: &ChunkHash) -> Result<(), Status> {
        let group = placement::group_in(&io.map, hash);
        if epoch >= io.map.epoch || self.placement.owners(&io.map, group).contains(&io.id) {
            return Ok(());
        }
        Err(Status::StaleMap)
    }

    /// Whether another costly request fits into this iteration without delaying others too much.
    pub(crate) fn admit_costly(&mut self) -> bool {
        self.costly_requests += 1;
        self.costly_requests <= COSTLY_PER_ITERATION
    }

    /// Injects a fault on request, to test how the cluster repairs it.
    pub(crate) fn on_debug(
        &mut self,
        io: &mut Io,
        metadata: &MetadataStore,
        reply_to: ReplyTo,
        action: DebugAction,
    ) {
        if !self.faults_permitted {
            return metadata.fail(io, reply_to, Status::NotPermitted);
        }
        match action {
            DebugAction::Flip { hash, bit } => {
                if !self.chunks.flip_bit(&hash, bit) {
                    return metadata.fail(io, reply_to, Status::UnknownChunk);
                }
                tracing::warn!(%hash, bit, "flipped a bit on request");
            }
            DebugAction::Drop { hash } => {
                if !self.chunks.forget(&hash) {
                    return metadata.fail(io, reply_to, Status::UnknownChunk);
                }
                tracing::warn!(%hash, "dropped a replica on request");
            }
            DebugAction::Scrub => self.chunks.scrub_all(),
        }
        io.reply_done(reply_to);
    }
}

/// Reports to the leader.
impl Storage {
    /// When the next report, repair or scrub is due.
    pub(crate) fn next_deadline(&self, io: &Io, metadata: &MetadataStore) -> Time {
        self.next_report(io, metadata)
            .min(self.repair.next_deadline(io, metadata))
            .min(self.notices.next_deadline(metadata))
            .min(self.chunks.next_scrub())
            .min(if self.to_compress.is_empty() { Time::NEVER } else { Time(0) })
    }

    /// When the next report is due. `Time::NEVER` without a leader: `on_new_leader` plans the
    /// reports again.
    fn next_report(&self, io: &Io, metadata: &MetadataStore) -> Time {
        if report_target(io, metadata).is_none() {
            return Time::NEVER;
        }
        let audit = if self.reports.audit_running {
            Time::NEVER
        } else if self.reports.missing.is_empty() {
            self.chunks.next_audit(io.now).max(self.reports.audit_after)
        } else {
            self.reports.audit_after
        };
        let lost = if self.reports.lost_running || self.unreported(1).is_empty() {
            Time::NEVER
        } else {
            self.reports.lost_after
        };
        audit.min(lost)
    }

    /// Called when a leader was elected. All reports are sent again, because the new leader may not
    /// know the reports that its predecessor received.
    pub(crate) fn on_new_leader(&mut self, now: Time) {
        self.reports = Reports { audit_after: now, lost_after: now, ..Reports::default() };
        self.chunks.restart_audit(now);
        self.repair.on_new_leader(now);
    }

    /// Sends the leader the audits and loss reports that are due.
    pub(crate) fn report_to_leader(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        let Some(leader) = report_target(io, metadata) else { return };
        let now = io.now;
        if !self.reports.lost_running && now >= self.reports.lost_after {
            self.report_lost(io, metadata, leader);
        }
        if self.reports.audit_running || now < self.reports.audit_after {
            return;
        }
        // The leader must confirm its leadership with a quorum even to answer its own audit.
        let can_read = metadata.group.as_ref().is_some_and(|group| group.can_read(now, now));
        if leader == io.id && !can_read {
            return self.on_audit_failed(now);
        }
        self.chunks.pace_audit(io.map.members.len());
        let limit = limits::CHUNK_ITEMS_MAX - self.reports.missing.len();
        let mut items = self.chunks.audit_batch(now, limit);
        self.reports.auditing = items.iter().copied().collect();
        items.extend(&self.reports.missing);
        let is_full = items.len() == limits::CHUNK_ITEMS_MAX;
        let interval = if is_full { AUDIT_INTERVAL_MIN } else { AUDIT_INTERVAL };
        self.reports.audit_after = now + interval;
        if items.is_empty() {
            return;
        }
        if leader == io.id {
            let verdicts = metadata.namespace.verdicts(io.id, &items);
            return self.on_verdicts(io, &metadata.namespace, &items, verdicts);
        }
        let request = Request::Audit { items: items.clone() };
        let purpose = Purpose::AuditUploads { items };
        self.reports.audit_running = io.request(leader, request, purpose, limits::ATTEMPT_TIMEOUT);
    }

    pub(crate) fn on_audit_reply(&mut self) {
        self.reports.audit_running = false;
    }

    pub(crate) fn on_audit_failed(&mut self, now: Time) {
        (self.reports.audit_running, self.reports.audit_after) =
            (false, now + limits::LEADER_RETRY);
    }

    /// Applies the leader's audit verdicts. They may be stale, if the leader replied before it
    /// received this node's announcement of a replica.
    pub(crate) fn on_verdicts(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        items: &[(ChunkHash, UploadId)],
        mut verdicts: Vec<Verdict>,
    ) {
        for ((hash, upload_id), verdict) in items.iter().zip(&mut verdicts) {
            if *verdict == Verdict::Garbage && self.must_keep(io.id, namespace, hash, *upload_id) {
                *verdict = Verdict::Pending;
            }
            if let Verdict::Live(live) = *verdict
                && !namespace.knows_size_on(io.id, hash)
            {
                self.announce_size(io, *hash, live);
            }
        }
        self.chunks.on_verdicts(io.now, items, &verdicts, other_uploads(io));
    }

    fn report_lost(&mut self, io: &mut Io, metadata: &mut MetadataStore, leader: NodeId) {
        // Limit the report to the number of replicas that one log entry can remove.
        let items = self.unreported(limits::COMMAND_VISITS_MAX);
        if items.is_empty() {
            return;
        }
        if leader == io.id {
            // If this node loses the leadership, the entry may never be applied. Then the next
            // leader gets the report again.
            match metadata.propose(io, Command::LostCopies { node: io.id, items }) {
                Ok(()) => self.reports.lost_running = true,
                Err(_) => self.on_loss_report_failed(io.now),
            }
            return;
        }
        let request = Request::LostCopies { items };
        let purpose = Purpose::ReportLost;
        self.reports.lost_after = io.now + limits::LEADER_RETRY;
        self.reports.lost_running = io.request(leader, request, purpose, limits::ATTEMPT_TIMEOUT);
    }

    /// Up to `max` lost replicas to report. A data node omits replicas whose report awaits
    /// confirmation.
    fn unreported(&self, max: usize) -> Vec<(ChunkHash, UploadId)> {
        if self.reports.missing.len() >= MISSING_MAX {
            return Vec::new();
        }
        let lost = self.chunks.lost(max + self.reports.missing.len()).into_iter();
        lost.filter(|item| !self.reports.missing.contains(item)).take(max).collect()
    }

    /// Called when this node applies the log entry with its own loss report. The entry has no
    /// effect on a chunk that is recorded under another upload ID, so the node reports the loss
    /// again with that ID. Otherwise the namespace would list the lost replica forever, and an
    /// intact replica might be deleted as surplus.
    pub(crate) fn on_loss_recorded(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        items: &[(ChunkHash, UploadId)],
    ) {
        self.chunks.acknowledge_lost(items);
        items.iter().for_each(|(hash, _)| self.check_claim(io, namespace, hash));
        self.on_loss_reply();
    }

    /// Called on the reply to a loss report. The replicas stay on the lost list until this node
    /// applies the report's log entry, because the reply may belong to an earlier, shorter report.
    pub(crate) fn on_loss_reply(&mut self) {
        self.reports.lost_running = false;
    }

    /// Like [`Self::on_loss_reply`], for a data node. It never applies the entry, so it confirms
    /// the result with an audit.
    pub(crate) fn on_data_node_loss_reply(&mut self) {
        self.reports.missing.extend(self.unreported(limits::COMMAND_VISITS_MAX));
        self.on_loss_reply();
    }

    pub(crate) fn on_loss_report_failed(&mut self, now: Time) {
        (self.reports.lost_running, self.reports.lost_after) = (false, now + limits::LEADER_RETRY);
    }
}

/// Data nodes.
impl Storage {
    /// Checks the replicas that, according to the leader, the log records on this node.
    pub(crate) fn on_recorded(&mut self, io: &Io, copies: &[HeldReplica]) {
        for &HeldReplica { hash, upload_id, length } in copies {
            self.reports.auditing.remove(&(hash, upload_id));
            match self.chunks.length(&hash) {
                _ if io.has_injected_bug(InjectedBug::ClaimsBelieved) => {}
                None => _ = self.chunks.report_if_missing(&hash, upload_id),
                Some(held) if held == length => {
                    self.chunks.keep(io.now, &hash, upload_id);
                    self.announce_size(io, hash, upload_id);
                }
                Some(held) => {
                    tracing::warn!(%hash, held, claimed = length, "wrong length in claim");
                    self.repair.announce_held(hash, upload_id, length);
                }
            }
        }
    }

    /// Handles a delete request by auditing the uploads first, because the request may be stale.
    pub(crate) fn audit_before_deletion(&mut self, io: &Io, items: &[(ChunkHash, UploadId)]) {
        if io.has_injected_bug(InjectedBug::DeletionsObeyed) {
            let delete = |(hash, upload_id): &(ChunkHash, UploadId)| {
                self.chunks.delete(hash, *upload_id, other_uploads(io));
            };
            return items.iter().for_each(delete);
        }
        items.iter().for_each(|(hash, upload_id)| self.chunks.audit_now(io.now, hash, *upload_id));
        self.reports.audit_after = self.reports.audit_after.min(io.now + AUDIT_INTERVAL_MIN);
    }

    /// Applies audit verdicts that reflect the log up to `index`.
    pub(crate) fn on_data_node_verdicts(
        &mut self,
        io: &Io,
        index: u64,
        items: &[(ChunkHash, UploadId)],
        mut verdicts: Vec<Verdict>,
    ) {
        self.repair.on_audited(index);
        for (item, verdict) in items.iter().zip(&mut verdicts) {
            let (hash, upload_id) = *item;
            if self.reports.missing.remove(item) {
                self.on_missing_verdict(hash, upload_id, verdict);
            }
            match *verdict {
                Verdict::Garbage => {
                    let is_recorded = !self.reports.auditing.contains(item);
                    if is_recorded || self.repair.is_announced(hash, upload_id) {
                        *verdict = Verdict::Pending;
                    }
                }
                Verdict::Wanted(live) => {
                    if let Some(length) = self.chunks.length(&hash) {
                        self.repair.announce_held(hash, live, length);
                    }
                }
                Verdict::Live(live) => self.announce_size(io, hash, live),
                Verdict::Pending => {}
            }
        }
        self.chunks.on_verdicts(io.now, items, &verdicts, other_uploads(io));
    }

    /// Handles the verdict on whether the log still records a missing replica here.
    fn on_missing_verdict(&mut self, hash: ChunkHash, upload_id: UploadId, verdict: &Verdict) {
        match verdict {
            Verdict::Live(live) if *live == upload_id => {}
            Verdict::Live(live) => {
                self.chunks.acknowledge_lost(&[(hash, upload_id)]);
                self.chunks.report_if_missing(&hash, *live);
            }
            _ => self.chunks.acknowledge_lost(&[(hash, upload_id)]),
        }
    }
}

/// Effects of applied log entries on chunks.
impl Storage {
    /// Whether to keep a replica that the leader considers garbage, because this node has announced
    /// it or its own namespace records it. The leader may not have known of the replica when it
    /// replied.
    pub(crate) fn must_keep(
        &self,
        me: NodeId,
        namespace: &Namespace,
        hash: &ChunkHash,
        upload_id: UploadId,
    ) -> bool {
        self.repair.is_announced(*hash, upload_id)
            || namespace
                .placed_chunk(hash)
                .is_some_and(|placed| placed.upload_id == upload_id && placed.holders.contains(&me))
    }

    /// Deletes uploads that the leader reports as unreferenced. Any that must be kept are audited
    /// again instead.
    pub(crate) fn delete_uploads(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        items: &[(ChunkHash, UploadId)],
    ) {
        for (hash, upload_id) in items {
            if self.must_keep(io.id, namespace, hash, *upload_id) {
                self.chunks.audit_soon(io.now, hash, *upload_id);
                let early = &mut self.reports.early_deletions;
                if early.len() >= limits::CHUNK_ITEMS_MAX {
                    early.clear();
                }
                early.insert((*hash, *upload_id));
            } else {
                self.chunks.delete(hash, *upload_id, other_uploads(io));
            }
        }
    }

    /// Called when the log has freed an upload. If its delete request came first, overwrites in a
    /// full cluster would otherwise wait for the audit.
    pub(crate) fn on_freed(&mut self, io: &Io, namespace: &Namespace, item: (ChunkHash, UploadId)) {
        if self.reports.early_deletions.remove(&item) {
            self.delete_uploads(io, namespace, &[item]);
        }
    }

    /// Reconciles the store with an applied command. Verifies its chunk claims, and reports missing
    /// replicas that the command records on this node.
    ///
    /// An upload's memory is charged to its session until the upload is committed. A duplicate
    /// upload of the same data stays charged as long as an operation may refer to it, because the
    /// duplicate pins the data even if the file is deleted.
    ///
    /// `before` is the result of [`oldest_open_upload`] before the command was applied.
    pub(crate) fn on_applied(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        command: &Command,
        before: Option<(SessionId, u64)>,
    ) {
        let held_here = |hash: &ChunkHash| {
            namespace.placed_chunk(hash).filter(|placed| placed.holders.contains(&io.id))
        };
        for claim in claims_of(command) {
            self.notices.add_claim(io.now, namespace, claim);
            self.check_claim(io, namespace, &claim.hash);
            self.repair.on_committed(io.now, namespace, claim);
            let Some(placed) = held_here(&claim.hash) else { continue };
            if placed.upload_id == claim.upload_id {
                self.chunks.end_charge(&claim.hash, claim.upload_id);
            }
            if namespace.should_be_compressed(&claim.hash) {
                self.compress(claim.hash, placed.upload_id);
            }
        }
        let announced = command.announced();
        if let Some((node, copies)) = &announced
            && *node == io.id
            && !io.has_injected_bug(InjectedBug::CopyAnnouncedEarly)
        {
            // Check that the announced replicas still exist. A delayed duplicate of an announcement
            // may arrive long after the replica was deleted.
            for copy in copies {
                if let Some(placed) = held_here(&copy.hash) {
                    self.chunks.report_if_missing(&copy.hash, placed.upload_id);
                }
            }
        }
        if let Some((node, copies)) = &announced
            && !namespace.map().is_metadata_node(*node)
        {
            self.notices.add_replicas(io.now, *node, copies);
        }
        let Some((session, below)) = before else { return };
        let raised = namespace.session(session).map_or(below, |record| record.oldest_open_upload);
        for (hash, upload_id) in self.chunks.uncommitted(session, below..raised) {
            if held_here(&hash).is_some() {
                self.chunks.end_charge(&hash, upload_id);
            }
        }
    }

    /// Has the holders of a chunk report the size of their replicas, if these are compressed.
    pub(crate) fn request_sizes(&mut self, io: &Io, namespace: &Namespace, hash: &ChunkHash) {
        let Some(placed) = namespace.placed_chunk(hash) else { return };
        let copy = HeldReplica { hash: *hash, upload_id: placed.upload_id, length: placed.length };
        for &node in placed.holders {
            if node == io.id {
                self.announce_size(io, *hash, placed.upload_id);
            } else if !namespace.map().is_metadata_node(node) {
                self.notices.add_replicas(io.now, node, &[copy]);
            }
        }
    }

    /// Called once per event loop iteration. Compresses and scrubs at most one chunk each, because
    /// that blocks the event loop.
    pub(crate) fn finish_iteration(&mut self, io: &mut Io) {
        self.costly_requests = 0;
        if let Some((hash, upload_id)) = self.to_compress.pop_front() {
            self.chunks.compress(&hash);
            self.announce_size(io, hash, upload_id);
        }
        if let Some(hash) = self.chunks.scrub(io.now) {
            tracing::warn!(%hash, "the scrubber dropped a replica that did not match its hash");
        }
    }

    pub(crate) fn check_invariants(&self) {
        self.chunks.check_invariants();
        self.repair.check_invariants();
        self.notices.check_invariants();
    }
}

/// The client's chunk claims in the command.
pub(crate) fn claims_of(command: &Command) -> Vec<&ChunkClaim> {
    let Command::Request { op, .. } = command else { return Vec::new() };
    match op {
        Op::Write { chunks, .. }
        | Op::WriteIf(WriteIf { chunks, .. })
        | Op::Compact { chunks, .. } => chunks.iter().collect(),
        Op::Commit(commits) => commits.iter().flat_map(|commit| &commit.chunks).collect(),
        Op::CompactFiles(files) => files.iter().flat_map(|file| &file.chunks).collect(),
        Op::Batch(batch) | Op::XattrBatch { batch, .. } => {
            batch.steps.iter().filter_map(|step| step.change.chunk()).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the command's session and the number of that session's oldest open upload. No future
/// operation can refer to an upload with a lower number.
pub(crate) fn oldest_open_upload(
    namespace: &Namespace,
    command: &Command,
) -> Option<(SessionId, u64)> {
    let (Command::Request { session, .. } | Command::Progress { session, .. }) = command else {
        return None;
    };
    namespace.session(*session).map(|record| (*session, record.oldest_open_upload))
}

fn report_target(io: &Io, metadata: &MetadataStore) -> Option<NodeId> {
    let is_member = matches!(io.stage, Stage::CatchingUp { .. } | Stage::Serving);
    metadata.leader().filter(|_| is_member)
}

fn other_uploads(io: &Io) -> OtherUploads {
    if io.has_injected_bug(InjectedBug::OtherUploadsIgnored) {
        OtherUploads::Ignored
    } else {
        OtherUploads::Kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::config::Start;

    #[test]
    fn the_queue_of_replicas_to_compress_is_bounded() {
        let address = "127.0.0.1:7400".parse().unwrap();
        let mut storage = Storage::new(&NodeConfig::new(address, 1 << 30, Start::Join(Vec::new())));
        for number in 0..=TO_COMPRESS_MAX {
            storage.compress(ChunkHash::of(&number.to_le_bytes()), NO_UPLOAD);
        }
        assert_eq!(storage.to_compress.len(), TO_COMPRESS_MAX);
    }
}
