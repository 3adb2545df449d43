//! Chunk reference counting, the cost of writes, and garbage collection verdicts.
//!
//! The same chunk may be uploaded several times, each time under a new upload ID. Its record lists
//! the nodes that hold a replica, the one upload ID under which they keep it (the *live* upload),
//! and the number of extents that refer to it. A client introduces a new chunk with a *claim*: its
//! hash, its length and the nodes that acknowledged the upload.
//!
//! When a chunk is deleted, only the holders in its record are notified. A node that is not in the
//! record therefore never gets the verdict `Live`, so that it keeps asking whether its replica is
//! still needed.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::cluster::locality::split_receipts;
use dfs_proto::cluster::map::{ClusterMap, Member};
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, NodeId, SessionId, UploadId};
use dfs_proto::wire::message::Verdict;
use dfs_proto::wire::namespace::{ChunkClaim, ChunkLocation};

use super::holders::count_replicas;
use crate::namespace::command::Effect;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{ChunkRecord, References};

/// The chunk claims of one operation, by hash.
pub(super) type Claims<'a> = BTreeMap<ChunkHash, &'a ChunkClaim>;

/// The space that an operation takes, including its chunks.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    /// Growth of the charged capacity.
    pub growth: u64,
    /// Growth of the metadata.
    pub record_growth: i64,
    /// Growth of the stored and preallocated bytes, without records and padding.
    pub data_growth: i64,
    /// Length of the chunks that are new, or that are charged more than before.
    pub claimed_bytes: u64,
    /// What compression saved on the freed chunks.
    pub freed_saving: u64,
    /// Whether the operation fills preallocated space, which covers its chunks.
    pub is_preallocated: bool,
}

/// The change in charged capacity that an operation causes, excluding chunks. "Reserved" here means
/// preallocated by `fallocate`, not reserved by a session for writeback.
#[derive(Clone, Copy, Default)]
pub(super) struct ChargeChange {
    /// The space charged after the operation for the slots (1 MiB file sections) that it changes.
    pub added: u64,
    /// The charges of the same slots before the operation.
    pub freed: u64,
    /// Growth of these slots' records, including inline data.
    pub record_growth: i64,
    /// Growth of the inline and reserved bytes.
    pub data_growth: i64,
    /// Reserved bytes that the operation fills or frees.
    pub unreserved: u64,
    /// Whether the operation adds inline bytes, reserved bytes, or references to chunks of another
    /// file.
    pub adds_bytes: bool,
    /// Whether the operation adds reserved bytes.
    pub adds_reservation: bool,
}

/// Merges the live recorded holders with the nodes that acknowledged an upload. The result is
/// sorted, deduplicated and capped at `HOLDERS_MAX`.
///
/// An acknowledgment from a draining node is ignored. Such a node may exit as soon as no chunk
/// record lists it, so the leader may have let it go while this commit was waiting in the log. The
/// replica would then disappear before the next repair scan, up to half a minute later, could copy
/// it elsewhere.
fn live_holders(map: &ClusterMap, recorded: &[NodeId], receipts: &[NodeId]) -> Vec<NodeId> {
    let mut holders: Vec<NodeId> = Vec::with_capacity(recorded.len() + receipts.len());
    let recorded = recorded.iter().copied().filter(|&node| map.is_live(node));
    let takes_chunks = |&node: &NodeId| map.member(node).is_some_and(Member::takes_chunks);
    for node in recorded.chain(receipts.iter().copied().filter(takes_chunks)) {
        // Recorded holders come first. A recorded holder that was pushed off the list would never
        // be told to delete its replica.
        if holders.len() < limits::HOLDERS_MAX && !holders.contains(&node) {
            holders.push(node);
        }
    }
    holders.sort_unstable();
    holders
}

/// Collects the claims by chunk. Errors: `InvalidArgument` if there are too many, if one is
/// malformed or is for an upload of another session, or if two are for the same chunk.
pub(super) fn collect_claims(
    claims: &[ChunkClaim],
    session: SessionId,
) -> Result<Claims<'_>, Status> {
    if claims.len() > limits::WRITE_PATCHES_MAX {
        return Err(Status::InvalidArgument);
    }
    let mut by_hash = Claims::new();
    for claim in claims {
        let is_valid = (1..=limits::CHUNK_BYTES_MAX).contains(&(claim.length as usize))
            && claim.upload_id.session == session
            && claim.receipts.len() <= limits::HOLDERS_MAX;
        if !is_valid || by_hash.insert(claim.hash, claim).is_some() {
            return Err(Status::InvalidArgument);
        }
    }
    Ok(by_hash)
}

impl Namespace {
    /// All referenced chunks with their recorded holders.
    pub fn chunk_locations(&self) -> impl Iterator<Item = ChunkLocation> {
        self.store.chunks_after(None).map(|(hash, record)| ChunkLocation {
            hash,
            length: record.length,
            upload_id: record.upload_id,
            holders: record.holders.to_vec(),
        })
    }

    /// Returns the length of a chunk that is either already recorded or claimed by the operation.
    ///
    /// Errors: `MissingReceipts` if the claim and the record disagree, which means that this client
    /// or an earlier one reported a wrong length. The holders report the true length and the leader
    /// corrects the record, so a correct claim succeeds on retry.
    pub(super) fn chunk_length(&self, hash: &ChunkHash, claims: &Claims) -> Result<u32, Status> {
        match (self.store.chunk(hash), claims.get(hash)) {
            (Some(chunk), Some(claim)) if chunk.length != claim.length => {
                Err(Status::MissingReceipts)
            }
            (Some(chunk), _) => Ok(chunk.length),
            (None, Some(claim)) => Ok(claim.length),
            (None, None) => Err(Status::InvalidArgument),
        }
    }

    /// Checks the claims for chunks that gain references. Errors: `NoSpace` if there are no storage
    /// nodes, `Conflict` if the upload was abandoned or deleted (the client must upload again),
    /// `MissingReceipts` if there are too few holders.
    ///
    /// `is_journaled`: the chunk is committed by a journal entry, up to 0.2 seconds after its
    /// upload. Holders may have died in between, just as they can after any commit, so one holder
    /// is enough and repair restores the rest.
    pub(super) fn check_claims(
        &self,
        claims: &Claims,
        references: &References,
        replicas: Replicas,
        is_journaled: bool,
    ) -> Result<(), Status> {
        for (hash, claim) in claims {
            if !references.contains_key(hash) {
                continue;
            }
            let needed = replicas.required(&self.header.map);
            if needed == 0 {
                return Err(Status::NoSpace);
            }
            let needed = if is_journaled { 1 } else { needed };
            let live = self.store.chunk(hash);
            // Nodes may have dropped an abandoned or deleted upload. Accept a claim for one only if
            // the chunk's record has the same upload ID, which shows that the holders still keep
            // it.
            if !self.may_commit_upload(claim.upload_id)
                && live.is_none_or(|chunk| chunk.upload_id != claim.upload_id)
            {
                return Err(Status::Conflict);
            }
            let recorded = live.map_or(&[][..], |chunk| &chunk.holders);
            if live_holders(&self.header.map, recorded, &claim.receipts).len() < needed {
                return Err(Status::MissingReceipts);
            }
        }
        Ok(())
    }

    /// The `preallocated` chunks are charged in full.
    pub(super) fn cost(
        &self,
        claims: &Claims,
        references: &References,
        preallocated: &BTreeSet<ChunkHash>,
        replicas: Replicas,
        charge_change: ChargeChange,
    ) -> Cost {
        let mut added = charge_change.added;
        let mut freed = charge_change.freed;
        let mut freed_saving = 0;
        let mut freed_bytes = 0;
        let mut claimed_bytes = 0;
        let mut record_growth = charge_change.record_growth;
        let charge = |bytes: u64, replicas: Replicas| replicas.charge(bytes, self.nominal_map());
        for (hash, &change) in references {
            match (self.store.chunk(hash), claims.get(hash)) {
                (None, Some(claim)) if change > 0 => {
                    let (holders, _) = split_receipts(&claim.receipts);
                    let record = ChunkRecord::memory_bytes_with(holders.len());
                    added += charge(chunk_charge(claim.length.into()), replicas) + record;
                    record_growth += record as i64;
                    claimed_bytes += u64::from(claim.length);
                }
                (Some(chunk), _) if chunk.references as i64 + change == 0 => {
                    freed += charge(chunk.charge(), chunk.replicas) + chunk.memory_bytes();
                    freed_saving += charge(chunk.saving(), chunk.replicas);
                    freed_bytes += u64::from(chunk.length).saturating_sub(chunk.saving());
                    record_growth -= chunk.memory_bytes() as i64;
                }
                (Some(chunk), claim) => {
                    // A new holder's replica may not be compressed.
                    let receipts = claim.map_or(&[][..], |claim| &claim.receipts);
                    let loses_saving = preallocated.contains(hash)
                        || receipts.iter().any(|node| !chunk.holders.contains(node));
                    let bytes = chunk.charge() + if loses_saving { chunk.saving() } else { 0 };
                    let mut after = charge(bytes, chunk.replicas);
                    if claim.is_some() && change > 0 {
                        after = after.max(charge(bytes, replicas));
                    }
                    let more = after - charge(chunk.charge(), chunk.replicas);
                    added += more;
                    claimed_bytes += if more > 0 { u64::from(chunk.length) } else { 0 };
                }
                _ => {}
            }
        }
        let ChargeChange { data_growth, unreserved, .. } = charge_change;
        Cost {
            growth: added.saturating_sub(freed),
            record_growth,
            data_growth: data_growth + claimed_bytes as i64 - freed_bytes as i64,
            claimed_bytes,
            freed_saving,
            is_preallocated: unreserved > 0 && claimed_bytes <= unreserved,
        }
    }

    pub(in crate::namespace) fn drop_references(&mut self, references: References) {
        self.apply_references(references, &Claims::new(), Replicas::default());
    }

    /// Applies reference count changes on behalf of a file whose replication factor is `wanted`.
    /// The claims must already have been checked.
    pub(super) fn apply_references(
        &mut self,
        references: References,
        claims: &Claims,
        wanted: Replicas,
    ) {
        for (hash, change) in references {
            // `dfs fsck` must see this change even if the count stays the same, because a different
            // extent may hold the reference.
            self.touched_chunks.note(hash, self.header.applied);
            let claim = claims.get(&hash);
            let old = self.store.chunk(&hash);
            if change == 0 && (claim.is_none() || old.is_none()) {
                continue;
            }
            let count = old.map_or(0, |chunk| chunk.references as i64) + change;
            let recorded = old.map_or(&[][..], |chunk| &chunk.holders);
            let holders = match claim {
                Some(claim) => live_holders(&self.header.map, recorded, &claim.receipts),
                None => recorded.to_vec(),
            };
            let mut record = match (old, claim) {
                (Some(chunk), _) => chunk.clone(),
                (None, Some(claim)) => ChunkRecord::new(claim.upload_id, claim.length, wanted),
                (None, None) => {
                    unreachable!("a reference to a chunk that has neither record nor claim")
                }
            };
            assert!(count >= 0, "chunk reference count underflow");
            if count > 0 {
                let map = &self.header.map;
                let before = old.map(|chunk| chunk.replicas);
                let replicas = match before {
                    Some(before) if change > 0 => before.or_more(wanted, map),
                    before => before.unwrap_or(wanted),
                };
                let has_custom_factor =
                    replicas.chosen().is_some() || before.is_some_and(|old| old != replicas);
                if change > 0 && has_custom_factor {
                    let present = count_replicas(map, &holders);
                    let needed = replicas.needed(map);
                    if present != needed {
                        self.effects.push(Effect::WrongReplicas { is_weak: present < needed });
                    }
                }
                (record.references, record.replicas) = (count as u64, replicas);
                record.set_holders(holders);
                if old.is_none() {
                    record.set_local_holder(claim.and_then(|it| split_receipts(&it.receipts).1));
                }
                self.store.put_chunk(hash, Some(record));
                if change < 0 && self.is_overcharged(&hash) {
                    self.overcharged.push(hash);
                }
            } else {
                let upload_id = record.upload_id;
                self.store.put_chunk(hash, None);
                self.record_deleted_upload(upload_id);
                let holders = live_holders(&self.header.map, &holders, &[]);
                self.effects.push(Effect::Deleted { hash, upload_id, holders });
            }
        }
    }

    /// Deletes the uploads of a refused operation, without waiting for their audit.
    pub(in crate::namespace) fn discard_uploads(
        &mut self,
        session: SessionId,
        claims: &[ChunkClaim],
    ) {
        for &ChunkClaim { hash, upload_id, ref receipts, .. } in claims {
            if upload_id.session == session && self.store.chunk(&hash).is_none() {
                self.record_deleted_upload(upload_id);
                let holders = live_holders(&self.header.map, receipts, &[]);
                self.effects.push(Effect::Deleted { hash, upload_id, holders });
            }
        }
    }

    /// Gives up the saving of a chunk that a preallocated slot refers to.
    pub(super) fn charge_in_full(&mut self, hash: ChunkHash) {
        self.change_chunk(&hash, ChunkRecord::charge_in_full);
    }

    /// Whether a chunk is still charged in full for preallocated slots that no longer refer to it.
    /// Its compressed size is unknown by then, so the saving returns when the holders report it.
    pub(super) fn is_overcharged(&self, hash: &ChunkHash) -> bool {
        self.store.chunk(hash).is_some_and(ChunkRecord::is_charged_in_full)
            && !self.store.is_preallocated(hash)
    }

    /// Returns the chunks that have become overcharged since the last call. This only saves their
    /// holders the wait for the next audit.
    pub(crate) fn take_overcharged(&mut self) -> Vec<ChunkHash> {
        std::mem::take(&mut self.overcharged)
    }

    /// Changes a chunk's record, if there is one.
    pub(super) fn change_chunk(&mut self, hash: &ChunkHash, change: impl FnOnce(&mut ChunkRecord)) {
        let Some(old) = self.store.chunk(hash) else { return };
        let mut record = old.clone();
        change(&mut record);
        if record != *old {
            self.store.put_chunk(*hash, Some(record));
        }
    }

    /// Removes the node from the holder lists of chunks that it reported as lost.
    pub(in crate::namespace) fn remove_lost_replicas(
        &mut self,
        node: NodeId,
        items: &[(ChunkHash, UploadId)],
    ) {
        for (hash, upload_id) in items.iter().take(limits::COMMAND_VISITS_MAX) {
            let Some(chunk) = self.store.chunk(hash) else { continue };
            // The upload IDs must match. A node that lost an earlier upload of this chunk may still
            // hold the current one.
            if chunk.upload_id == *upload_id && chunk.holders.contains(&node) {
                let mut chunk = chunk.clone();
                let others = chunk.holders.iter().copied().filter(|&holder| holder != node);
                chunk.set_holders(others.collect());
                self.store.put_chunk(*hash, Some(chunk));
            }
        }
    }

    /// Decides for each of `node`'s uploads whether it is live, pending or garbage.
    pub fn verdicts(&mut self, node: NodeId, items: &[(ChunkHash, UploadId)]) -> Vec<Verdict> {
        items.iter().map(|(hash, upload_id)| self.verdict(node, hash, upload_id)).collect()
    }

    fn verdict(&mut self, node: NodeId, hash: &ChunkHash, upload_id: &UploadId) -> Verdict {
        let recorded = self
            .store
            .chunk(hash)
            .filter(|chunk| chunk.holders.binary_search(&node).is_ok())
            .map(|chunk| chunk.upload_id);
        match recorded {
            Some(live) if live == *upload_id => Verdict::Live(live),
            // The session may still commit this upload with this node's acknowledgment, even if
            // another upload of the same chunk was recorded first.
            _ if self.may_commit_upload(*upload_id) => Verdict::Pending,
            Some(live) => Verdict::Live(live),
            None if self.is_replica_wanted(node, hash) => Verdict::Pending,
            None => Verdict::Garbage,
        }
    }
}
