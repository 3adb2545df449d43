//! A node's content-addressed chunk store.
//!
//! A chunk is immutable, at most 1 MiB, and named by its BLAKE3 hash, which deduplicates equal
//! data. Placement is a pure function of the hash and the cluster map
//! ([`dfs_proto::cluster::placement`]), so it needs no lookup service. Readers use the holders
//! recorded in the namespace, so they do not need the map that was current at write time. The cost
//! of content addressing is that the writer and each holder hash every byte, and that a chunk
//! cannot be updated in place.
//!
//! The same chunk may be uploaded several times, each time under a new upload ID, and stays until
//! its last upload is deleted. An upload is deleted only when the leader orders it, or when an
//! *audit* (a garbage collection query to the leader) finds it unreferenced. The store rejects data
//! that does not match its hash or exceeds the memory budget, and drops replicas that become
//! corrupt.
//!
//! A chunk is kept as it was uploaded, plain or compressed ([`dfs_proto::compression`]). Of two
//! forms, the smaller one stays.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::chunk_tree::{GroupHashes, widen};
use dfs_proto::cluster::capacity::{allocation, group_hashes};
use dfs_proto::compression::{StoredChunk, compress, decompress};
use dfs_proto::limits::{CHUNK_OVERHEAD_BYTES, UPLOAD_OVERHEAD_BYTES, UPLOADS_PER_CHUNK_MAX};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, ChunkHash, SessionId, UploadId};
use dfs_proto::wire::message::{ScrubStats, Verdict};

use super::audit::{Audit, Upload};
use super::scrub::{self, Scrub};
use super::uncommitted::Uncommitted;
use super::upload_ids::UploadIds;
use crate::dense_map::{DenseMap, Pass};

/// Maximum number of lost replicas waiting for the leader's acknowledgment.
const LOST_REPORTS_MAX: usize = 65_536;
/// jemalloc gives an allocation of four pages or more pages of its own. Smaller ones share slabs.
/// On arm64, its pages have 64 KiB, so that one build runs on all kernels.
const LARGE_ALLOCATION_BYTES: usize =
    if cfg!(target_arch = "aarch64") { 256 << 10 } else { 16 << 10 };

/// Uploads that the leader has granted may exceed the budget by 1/16, or on a small node by up to
/// 3/16, to fit a rewrite of two slots. They replace data that is freed by their commit, or wait
/// for memory that refused uploads occupy.
const GRANTED_SHARE: u64 = 16;
const GRANTED_BYTES_MIN: u64 = 3 << 20;

/// What happens to a chunk's other uploads when one upload is deleted. `Kept` is the correct
/// behavior. `Ignored` is an injected bug that deletes the whole chunk, to verify that tests detect
/// the data loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherUploads {
    Kept,
    Ignored,
}

/// A byte range of a chunk, with its Merkle proof.
#[derive(Clone, Debug)]
pub struct Part {
    /// The requested range, widened to whole groups. A group is the smallest part of a chunk that
    /// can be verified, see [`dfs_proto::chunk_tree`].
    pub range: ByteRange,
    /// Length of the chunk.
    pub total: u32,
    /// The hashes with which [`dfs_proto::chunk_tree::verify`] checks the bytes.
    pub proof: Vec<[u8; 32]>,
    /// The bytes, shared with the store.
    pub bytes: Bytes,
}

/// Memory usage of a chunk store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of chunks, after compression.
    pub stored: u64,
    /// Memory that the chunks take, with their hashes and table entries. Only granted uploads take
    /// it beyond `budget`.
    pub charged: u64,
    pub chunks: u64,
    pub uploads: u64,
    /// Memory that the store may use, in bytes.
    pub budget: u64,
}

/// All chunks of one node.
#[derive(Debug)]
pub struct ChunkStore {
    chunks: DenseMap<ChunkHash, Chunk>,
    audit: Audit,
    /// Uploads that are not committed, by session.
    uncommitted: Uncommitted,
    scrub: Scrub,
    /// Corrupt or missing replicas, until the leader acknowledges the report.
    lost: BTreeSet<(ChunkHash, UploadId)>,
    usage: Usage,
}

#[derive(Debug)]
struct Chunk {
    /// The chunk's data, in an allocation of its own; see [`owned`].
    stored: StoredChunk,
    /// Hashes for range proofs. `None` for a single-group chunk, which is only verified as a whole.
    groups: Option<GroupHashes>,
    /// The uploads that pin this chunk. Never empty.
    uploads: UploadIds,
}

impl Chunk {
    fn size(&self) -> u64 {
        self.stored.bytes.len() as u64
    }

    /// Memory that the chunk takes, with its hashes and table entries.
    fn charge(&self) -> u64 {
        // This must match the namespace's charge, so the hashes of larger subtrees count as the
        // node's overhead. They take up to 512 bytes per MiB.
        let groups = self.groups.as_ref().map_or(0, |_| group_hashes(self.stored.length.into()));
        allocation(self.size())
            + groups
            + CHUNK_OVERHEAD_BYTES
            + self.uploads.len() as u64 * UPLOAD_OVERHEAD_BYTES
    }

    /// Returns whether the data still matches its hash. If so, also refreshes the group hashes,
    /// because a bit flip there would make readers reject good data forever.
    fn verify(&mut self, hash: &ChunkHash) -> bool {
        verify(hash, &self.stored).map(|groups| self.groups = groups).is_ok()
    }
}

impl ChunkStore {
    /// An empty store that charges at most `budget` bytes.
    pub fn new(budget: u64) -> Self {
        ChunkStore {
            chunks: DenseMap::default(),
            audit: Audit::new(),
            uncommitted: Uncommitted::new(budget),
            scrub: Scrub::default(),
            lost: BTreeSet::new(),
            usage: Usage { budget, ..Usage::default() },
        }
    }

    /// Adds a client's upload through [`Self::put`], or through [`Self::put_existing`] if `bytes`
    /// is `None`. The session is charged until the upload is committed or deleted. Passes on the
    /// errors of both functions. Also fails with `Busy` if the session has too much uncommitted
    /// data on this node.
    pub fn upload(
        &mut self,
        now: Time,
        hash: ChunkHash,
        upload_id: UploadId,
        bytes: Option<Bytes>,
    ) -> Result<(), Status> {
        let stored = bytes.map(StoredChunk::uncompressed);
        self.upload_stored(now, hash, upload_id, stored, self.usage.budget)
    }

    /// The usage up to which granted uploads are accepted.
    pub(crate) fn granted_limit(budget: u64) -> u64 {
        let share = budget / GRANTED_SHARE;
        budget.saturating_add(GRANTED_BYTES_MIN.clamp(share, 3 * share))
    }

    /// Like [`Self::upload`], for a chunk that may be compressed. `limit` replaces the budget.
    pub(crate) fn upload_stored(
        &mut self,
        now: Time,
        hash: ChunkHash,
        upload_id: UploadId,
        stored: Option<StoredChunk>,
        limit: u64,
    ) -> Result<(), Status> {
        // Charge a duplicate upload in full, because it pins the chunk even after the other uploads
        // are deleted.
        let charge = stored.as_ref().or(self.stored(&hash)).ok_or(Status::UnknownChunk)?.charge();
        let is_duplicate = self.holds(&hash, upload_id);
        if !is_duplicate {
            self.uncommitted.check(upload_id.session, charge)?;
        }
        match stored {
            Some(stored) => self.put_stored(now, hash, upload_id, stored, limit)?,
            None => self.put_existing(now, hash, upload_id)?,
        }
        if !is_duplicate {
            self.uncommitted.add(hash, upload_id, charge);
        }
        Ok(())
    }

    /// Stops charging the session for an upload, once a file refers to the chunk.
    pub fn end_charge(&mut self, hash: &ChunkHash, upload_id: UploadId) {
        self.uncommitted.end_charge(hash, upload_id);
    }

    /// The session's uncommitted uploads whose `UploadId::counter` is in `counters`.
    pub fn uncommitted(
        &self,
        session: SessionId,
        counters: Range<u64>,
    ) -> Vec<(ChunkHash, UploadId)> {
        self.uncommitted.between(session, counters)
    }

    /// Stores a chunk and records the upload. Idempotent. Errors: `Corrupt` if the data does not
    /// match the hash, `Full`, `InvalidArgument` for an invalid length, `Conflict` if the chunk has
    /// too many uploads.
    pub fn put(
        &mut self,
        now: Time,
        hash: ChunkHash,
        upload_id: UploadId,
        bytes: Bytes,
    ) -> Result<(), Status> {
        self.put_stored(now, hash, upload_id, StoredChunk::uncompressed(bytes), self.usage.budget)
    }

    /// Like [`Self::put`], for a chunk that may be compressed. `limit` replaces the budget.
    pub(crate) fn put_stored(
        &mut self,
        now: Time,
        hash: ChunkHash,
        upload_id: UploadId,
        stored: StoredChunk,
        limit: u64,
    ) -> Result<(), Status> {
        if !stored.is_well_formed() {
            return Err(Status::InvalidArgument);
        }
        // Comparing with the stored replica is cheaper than hashing. If they differ, the hash shows
        // which one is corrupt.
        if self.stored(&hash) == Some(&stored) {
            return self.add_upload(now, hash, upload_id, limit);
        }
        let groups = verify(&hash, &stored)?;
        if let Some(chunk) = self.chunks.get_mut(&hash) {
            let (size, old_size) = (stored.bytes.len() as u64, chunk.size());
            if size < old_size || !chunk.verify(&hash) {
                let charged = self.usage.charged + allocation(size) - allocation(old_size);
                if charged > limit {
                    return Err(Status::Full);
                }
                self.usage.charged = charged;
                self.usage.stored = self.usage.stored + size - old_size;
                chunk.stored = StoredChunk { bytes: owned(stored.bytes), ..stored };
            }
            return self.add_upload(now, hash, upload_id, limit);
        }
        let mut chunk = Chunk { stored, groups, uploads: UploadIds::of(upload_id) };
        if self.usage.charged + chunk.charge() > limit {
            return Err(Status::Full);
        }
        chunk.stored.bytes = owned(std::mem::take(&mut chunk.stored.bytes));
        self.usage.charged += chunk.charge();
        self.usage.stored += chunk.size();
        self.usage.chunks += 1;
        self.usage.uploads += 1;
        self.chunks.insert(hash, chunk);
        self.audit.insert(now, (hash, upload_id));
        self.cancel_loss_reports(&hash);
        Ok(())
    }

    /// Records another upload of a stored chunk. Idempotent. Errors: `UnknownChunk`, `Full`,
    /// `Conflict` if the chunk has too many uploads.
    pub fn put_existing(
        &mut self,
        now: Time,
        hash: ChunkHash,
        upload_id: UploadId,
    ) -> Result<(), Status> {
        self.add_upload(now, hash, upload_id, self.usage.budget)
    }

    fn add_upload(
        &mut self,
        now: Time,
        hash: ChunkHash,
        upload_id: UploadId,
        limit: u64,
    ) -> Result<(), Status> {
        let chunk = self.chunks.get_mut(&hash).ok_or(Status::UnknownChunk)?;
        if chunk.uploads.contains(&upload_id) {
            return Ok(());
        }
        if chunk.uploads.len() >= UPLOADS_PER_CHUNK_MAX {
            // Return `Conflict`, because `Busy` would make the client hold back all its other
            // uploads too.
            return Err(Status::Conflict);
        }
        if self.usage.charged + UPLOAD_OVERHEAD_BYTES > limit {
            return Err(Status::Full);
        }
        chunk.uploads.insert(upload_id);
        self.usage.charged += UPLOAD_OVERHEAD_BYTES;
        self.usage.uploads += 1;
        self.audit.insert(now, (hash, upload_id));
        Ok(())
    }

    /// Replaces a plain replica with its compressed form, if that saves memory.
    pub(crate) fn compress(&mut self, hash: &ChunkHash) {
        let plain = self.chunks.get_mut(hash).filter(|chunk| !chunk.stored.is_compressed());
        let Some(chunk) = plain else { return };
        let Some(bytes) = compress(&chunk.stored.bytes) else { return };
        self.usage.charged -= allocation(chunk.size()) - allocation(bytes.len() as u64);
        self.usage.stored -= chunk.size() - bytes.len() as u64;
        chunk.stored.bytes = owned(bytes);
    }

    /// Returns a part of a chunk, widened to whole groups. Errors: `UnknownChunk`,
    /// `InvalidArgument` if no byte of the chunk is in the range, `Corrupt` if decoding fails.
    pub fn get(&self, hash: &ChunkHash, range: ByteRange) -> Result<Part, Status> {
        let (mut part, is_compressed) = self.get_stored(hash, range)?;
        if is_compressed {
            part.bytes = decompress(&part.bytes, part.range.length as usize)?;
        }
        Ok(part)
    }

    /// Like [`Self::get`], but does not decode the bytes. Also returns whether they are compressed.
    pub(crate) fn get_stored(
        &self,
        hash: &ChunkHash,
        range: ByteRange,
    ) -> Result<(Part, bool), Status> {
        let chunk = self.chunks.get(hash).ok_or(Status::UnknownChunk)?;
        let range = widen(range, chunk.stored.length.into());
        if range.length == 0 {
            return Err(Status::InvalidArgument);
        }
        let proof = chunk.groups.as_ref().map(|groups| groups.proof(range)).unwrap_or_default();
        let bytes = chunk.stored.slice(range)?;
        Ok((Part { range, total: chunk.stored.length, proof, bytes }, chunk.stored.is_compressed()))
    }

    /// Deletes an upload. Also deletes the chunk if no other upload of it remains. Idempotent.
    /// Returns whether the upload existed.
    pub fn delete(&mut self, hash: &ChunkHash, upload_id: UploadId, others: OtherUploads) -> bool {
        if others == OtherUploads::Ignored {
            return self.drop_chunk(hash).is_some();
        }
        let Some(chunk) = self.chunks.get_mut(hash) else { return false };
        if !chunk.uploads.contains(&upload_id) {
            return false;
        }
        if chunk.uploads.len() == 1 {
            self.drop_chunk(hash);
            return true;
        }
        chunk.uploads.remove(&upload_id);
        self.usage.charged -= UPLOAD_OVERHEAD_BYTES;
        self.usage.uploads -= 1;
        self.forget_upload((*hash, upload_id));
        true
    }

    /// Replaces the upload ID `surplus` with `live`, the ID under which the namespace records the
    /// chunk.
    pub fn replace_upload(&mut self, hash: &ChunkHash, surplus: UploadId, live: UploadId) {
        let Some(chunk) = self.chunks.get_mut(hash) else { return };
        if surplus == live || !chunk.uploads.remove(&surplus) {
            return;
        }
        if !chunk.uploads.insert(live) {
            self.usage.charged -= UPLOAD_OVERHEAD_BYTES;
            self.usage.uploads -= 1;
        }
        self.forget_upload((*hash, surplus));
        self.confirm((*hash, live));
    }

    /// Verifies a replica, for example after a reader reported a mismatch. If the replica is
    /// corrupt, drops it, queues a loss report and returns true.
    pub fn drop_if_corrupt(&mut self, hash: &ChunkHash) -> bool {
        if self.chunks.get_mut(hash).is_none_or(|chunk| chunk.verify(hash)) {
            return false;
        }
        let Some(chunk) = self.drop_chunk(hash) else { return false };
        self.scrub.found_corrupt();
        for &upload_id in chunk.uploads.iter() {
            // If the list is full, the next reader will discover the loss.
            if self.lost.len() < LOST_REPORTS_MAX {
                self.lost.insert((*hash, upload_id));
            }
        }
        true
    }

    /// Verifies at most one chunk, if one is due. If it is corrupt, drops it, queues a loss report
    /// and returns its hash.
    pub fn scrub(&mut self, now: Time) -> Option<ChunkHash> {
        if now < self.next_scrub() {
            return None;
        }
        let mut next = self.chunks.after(self.scrub.position).next();
        if next.is_none() {
            self.scrub.wrap();
            next = self.chunks.iter().next();
        }
        let (hash, length) = next.map(|(hash, chunk)| (*hash, chunk.stored.length.into()))?;
        self.scrub.visited(now, hash, length, scrub::cost(self.usage.chunks, self.usage.stored));
        self.drop_if_corrupt(&hash).then_some(hash)
    }

    /// When [`Self::scrub`] next has something to do.
    pub fn next_scrub(&self) -> Time {
        self.scrub.next(self.usage.chunks)
    }

    /// Scrub statistics since the node started.
    pub fn scrubbed(&self) -> ScrubStats {
        self.scrub.totals()
    }

    /// Starts an unpaced scrub of all chunks. Each call of [`Self::scrub`] still hashes only one.
    pub fn scrub_all(&mut self) {
        self.scrub.visit_all_now(self.usage.chunks);
    }

    /// Up to `max` replicas to report as lost. Returns the same ones until
    /// [`Self::acknowledge_lost`] removes them.
    pub fn lost(&self, max: usize) -> Vec<(ChunkHash, UploadId)> {
        self.lost.iter().take(max).copied().collect()
    }

    /// Called when the leader has recorded these losses.
    pub fn acknowledge_lost(&mut self, items: &[(ChunkHash, UploadId)]) {
        items.iter().for_each(|item| _ = self.lost.remove(item));
    }

    /// Up to `max` uploads that are due for an audit. Each is returned again later, unless
    /// [`Self::on_verdicts`] settles it first.
    pub fn audit_batch(&mut self, now: Time, max: usize) -> Vec<(ChunkHash, UploadId)> {
        self.audit.batch(now, max)
    }

    /// Sets the number of nodes that share the leader's audit rate.
    pub fn pace_audit(&mut self, nodes: usize) {
        self.audit.nodes = nodes.max(1) as u64;
    }

    /// When [`Self::audit_batch`] must be called next.
    pub fn next_audit(&self, now: Time) -> Time {
        self.audit.next(now)
    }

    /// Audits all uploads soon. Called after an election, because the old leader's unsent deletions
    /// are lost.
    pub fn restart_audit(&mut self, now: Time) {
        self.audit.restart(now);
    }

    /// Applies the leader's verdicts, which correspond to `items` by position. Items without a
    /// verdict are audited again.
    pub fn on_verdicts(
        &mut self,
        now: Time,
        items: &[(ChunkHash, UploadId)],
        verdicts: &[Verdict],
        others: OtherUploads,
    ) {
        for (&(hash, upload_id), verdict) in items.iter().zip(verdicts) {
            // The upload was deleted after the audit was sent, and must not be rescheduled.
            if !self.holds(&hash, upload_id) {
                continue;
            }
            match *verdict {
                Verdict::Live(live) if live == upload_id => self.confirm((hash, upload_id)),
                Verdict::Live(live) => self.replace_upload(&hash, upload_id, live),
                Verdict::Pending | Verdict::Wanted(_) => {
                    self.audit.schedule_retry(now, (hash, upload_id))
                }
                Verdict::Garbage => _ = self.delete(&hash, upload_id, others),
            }
        }
    }

    /// Schedules an audit of this upload after a short delay.
    pub fn audit_soon(&mut self, now: Time, hash: &ChunkHash, upload_id: UploadId) {
        if self.holds(hash, upload_id) {
            self.audit.schedule_retry(now, (*hash, upload_id));
        }
    }

    /// Schedules an immediate audit of this upload.
    pub fn audit_now(&mut self, now: Time, hash: &ChunkHash, upload_id: UploadId) {
        if self.holds(hash, upload_id) {
            self.audit.audit_now(now, (*hash, upload_id));
        }
    }

    /// Schedules an immediate audit of up to `max` uncommitted uploads.
    pub(crate) fn audit_uncommitted(&mut self, now: Time, max: usize) {
        self.uncommitted.all().take(max).for_each(|upload| self.audit.audit_now(now, upload));
    }

    /// Marks the upload as referenced, because the Raft log lists this node as a holder of the
    /// chunk under `upload_id`. Audits clean up any other upload IDs of the chunk.
    pub fn keep(&mut self, now: Time, hash: &ChunkHash, upload_id: UploadId) {
        if self.put_existing(now, *hash, upload_id).is_ok() {
            self.confirm((*hash, upload_id));
        }
    }

    /// Whether the chunk is stored under this upload ID.
    pub fn holds(&self, hash: &ChunkHash, upload_id: UploadId) -> bool {
        self.chunks.get(hash).is_some_and(|chunk| chunk.uploads.contains(&upload_id))
    }

    /// The length of a stored chunk.
    pub fn length(&self, hash: &ChunkHash) -> Option<u32> {
        self.stored(hash).map(|stored| stored.length)
    }

    pub fn stored(&self, hash: &ChunkHash) -> Option<&StoredChunk> {
        self.chunks.get(hash).map(|chunk| &chunk.stored)
    }

    pub(crate) fn is_compressed(&self, hash: &ChunkHash) -> bool {
        self.stored(hash).is_some_and(StoredChunk::is_compressed)
    }

    /// Whether the chunk is stored, under any upload ID.
    pub fn contains(&self, hash: &ChunkHash) -> bool {
        self.chunks.contains_key(hash)
    }

    /// Current memory usage.
    pub fn usage(&self) -> Usage {
        self.usage
    }

    /// Queues a loss report if a chunk that the namespace expects on this node is missing. Returns
    /// whether it was missing.
    pub fn report_if_missing(&mut self, hash: &ChunkHash, upload_id: UploadId) -> bool {
        if self.contains(hash) {
            return false;
        }
        if self.lost.len() < LOST_REPORTS_MAX {
            self.lost.insert((*hash, upload_id));
        }
        true
    }

    /// The uploads after `after`, sorted by chunk; all of them if it is `None`.
    pub fn uploads_after(
        &self,
        after: Option<(ChunkHash, UploadId)>,
    ) -> impl Iterator<Item = (ChunkHash, UploadId)> {
        let rest = after.and_then(|(hash, upload_id)| {
            let uploads = self.chunks.get(&hash)?.uploads.after(Some(upload_id));
            Some(uploads.map(move |upload_id| (hash, *upload_id)))
        });
        let later = self
            .chunks
            .after(after.map(|(hash, _)| hash))
            .flat_map(|(hash, chunk)| chunk.uploads.iter().map(|upload_id| (*hash, *upload_id)));
        rest.into_iter().flatten().chain(later)
    }

    /// Reallocates a few small chunks and their records. Returns false once the pass has covered
    /// all.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        let relocate = |_: &mut ChunkHash, chunk: &mut Chunk| {
            if chunk.stored.bytes.len() < LARGE_ALLOCATION_BYTES {
                chunk.stored.bytes = Bytes::copy_from_slice(&chunk.stored.bytes);
            }
            (chunk.groups, chunk.uploads) = (chunk.groups.clone(), chunk.uploads.clone());
        };
        self.chunks.defragment(pass, relocate) || self.audit.defragment(pass)
    }

    /// Every upload of every chunk, sorted by chunk.
    pub fn uploads(&self) -> impl Iterator<Item = (ChunkHash, UploadId)> {
        self.uploads_after(None)
    }

    /// Flips one bit to simulate bad memory, for tests and `dfs debug flip`. Returns whether the
    /// chunk exists.
    pub fn flip_bit(&mut self, hash: &ChunkHash, bit: u64) -> bool {
        let Some(chunk) = self.chunks.get_mut(hash) else { return false };
        let mut bytes = chunk.stored.bytes.to_vec();
        let at = (bit / 8 % bytes.len() as u64) as usize;
        bytes[at] ^= 1 << (bit % 8);
        chunk.stored.bytes = Bytes::from(bytes);
        true
    }

    /// Drops a chunk without reporting it, to simulate a bug for `dfs debug drop`. Returns whether
    /// the chunk existed.
    pub fn forget(&mut self, hash: &ChunkHash) -> bool {
        self.drop_chunk(hash).is_some()
    }

    /// Panics if the accounting or the audit schedule disagrees with the stored chunks.
    pub fn check_invariants(&self) {
        let sum =
            |of: fn(&Chunk) -> u64| self.chunks.iter().map(|(_, chunk)| of(chunk)).sum::<u64>();
        assert_eq!(self.usage.stored, sum(Chunk::size), "stored bytes equal the sum of chunks");
        assert_eq!(
            self.usage.charged,
            sum(Chunk::charge),
            "charged bytes equal the sum of charges"
        );
        assert_eq!(
            self.usage.uploads,
            sum(|chunk| chunk.uploads.len() as u64),
            "uploads are counted"
        );
        assert_eq!(self.usage.chunks, self.chunks.len() as u64, "chunks are counted");
        assert!(
            self.usage.charged <= Self::granted_limit(self.usage.budget),
            "usage is within the limit"
        );
        assert!(
            self.chunks.iter().all(|(_, chunk)| !chunk.uploads.is_empty()),
            "every chunk has at least one upload"
        );
        assert!(self.lost.len() <= LOST_REPORTS_MAX, "reports of losses are bounded");
        self.audit.check_invariants(self.uploads());
        self.uncommitted.check_invariants(|hash, upload_id| self.holds(hash, upload_id));
    }

    /// Removes a chunk with all its uploads.
    fn drop_chunk(&mut self, hash: &ChunkHash) -> Option<Chunk> {
        let chunk = self.chunks.remove(hash)?;
        self.usage.charged -= chunk.charge();
        self.usage.stored -= chunk.size();
        self.usage.chunks -= 1;
        self.usage.uploads -= chunk.uploads.len() as u64;
        chunk.uploads.iter().for_each(|upload_id| self.forget_upload((*hash, *upload_id)));
        Some(chunk)
    }

    /// Marks the upload as referenced by a file.
    fn confirm(&mut self, upload: Upload) {
        self.audit.confirm(upload);
        self.uncommitted.end_charge(&upload.0, upload.1);
    }

    /// Clears the bookkeeping of a removed upload.
    fn forget_upload(&mut self, upload: Upload) {
        self.audit.remove(&upload);
        self.uncommitted.end_charge(&upload.0, upload.1);
    }

    /// Cancels pending loss reports after a good replica arrived. The reports would otherwise
    /// remove this node from the chunk's holders.
    fn cancel_loss_reports(&mut self, hash: &ChunkHash) {
        let lowest = UploadId { session: SessionId(0), counter: 0 };
        let highest = UploadId { session: SessionId(u64::MAX), counter: u64::MAX };
        let reported: Vec<_> =
            self.lost.range((*hash, lowest)..=(*hash, highest)).copied().collect();
        reported.iter().for_each(|item| _ = self.lost.remove(item));
    }
}

/// Returns the hashes of a chunk's groups if it has more than one. Errors: `Corrupt`.
fn verify(hash: &ChunkHash, stored: &StoredChunk) -> Result<Option<GroupHashes>, Status> {
    let bytes = stored.plain()?;
    let groups = GroupHashes::of(&bytes);
    let actual = groups.as_ref().map_or_else(|| ChunkHash::of(&bytes), GroupHashes::root);
    if actual == *hash { Ok(groups) } else { Err(Status::Corrupt) }
}

/// Returns the bytes in an allocation of their own, which takes no more memory than is charged for
/// it. A slice of a receive buffer would keep the whole buffer alive. Shrinking a large allocation
/// usually copies nothing: the allocator frees the pages at its end.
fn owned(bytes: Bytes) -> Bytes {
    let mut vec = Vec::from(bytes); // Reuses the allocation if it is unshared, otherwise copies.
    if allocation(vec.capacity() as u64) > allocation(vec.len() as u64) {
        vec.shrink_to_fit();
    }
    Bytes::from(vec)
}

#[cfg(test)]
mod tests;
