//! The record of a referenced chunk: its holders, and the memory that it is charged.
//!
//! A commit charges a chunk at its full length. Holders whose replica is compressed then report its
//! size, and the charge drops once all of them have. No replica is therefore larger than its
//! charge, whatever clients claim and whichever of them upload the same data, and the repair
//! reserve stays sufficient.

use dfs_proto::cluster::capacity::chunk_charge;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::compression::{is_compressed_size, saving};
use dfs_proto::limits;
use dfs_proto::types::{ChunkHash, NodeId, UploadId};
use serde::{Deserialize, Serialize};

use super::digest::{Digest, DigestKind};

/// The unit of `compressed_size`. It divides all allocator size classes.
const SIZE_UNIT: u32 = 16;
/// The `compressed_size` of a chunk that is charged in full, whatever its holders report.
const NEVER_DISCOUNTED: u16 = u16::MAX;
const _: () = assert!(size_of::<ChunkRecord>() <= 56 && limits::HOLDERS_MAX <= u8::BITS as usize);

/// A chunk that at least one extent refers to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkRecord {
    /// The upload ID under which the holders store the chunk. Deletions carry it, so that a delayed
    /// deletion cannot remove a newer upload of the same data.
    pub upload_id: UploadId,
    pub length: u32,
    /// Number of extents that refer to the chunk; never 0.
    pub references: u64,
    /// Nodes that store a replica, sorted. Dead nodes stay listed until the record changes. Use
    /// [`Self::set_holders`] to change the list.
    pub holders: Box<[NodeId]>,
    /// The highest replication factor of any file that has referred to the chunk. It never
    /// decreases.
    pub replicas: Replicas,
    /// The largest compressed replica that a holder has reported. Until one has, this is 0, or 1 if
    /// the holders should compress the chunk.
    compressed_size: u16,
    /// One bit for each of `holders`, set if it has reported a compressed replica.
    compressed_on: u8,
    /// Likewise, set for the holder on the machine that wrote the chunk, if it replaces a target.
    local_on: u8,
}

impl ChunkRecord {
    /// A record without references or holders.
    pub(crate) fn new(upload_id: UploadId, length: u32, replicas: Replicas) -> Self {
        ChunkRecord {
            upload_id,
            length,
            references: 0,
            holders: Box::default(),
            replicas,
            compressed_size: 0,
            compressed_on: 0,
            local_on: 0,
        }
    }

    pub(crate) fn set_holders(&mut self, holders: Vec<NodeId>) {
        let compressed_on = self.compressed_on;
        let kept = holders.iter().filter(|node| compressed_on & bit(&self.holders, **node) != 0);
        self.compressed_on = kept.map(|node| bit(&holders, *node)).fold(0, |all, bit| all | bit);
        let local = self.local_holder();
        self.holders = holders.into();
        self.set_local_holder(local);
    }

    pub(crate) fn local_holder(&self) -> Option<NodeId> {
        self.holders.get(self.local_on.checked_ilog2()? as usize).copied()
    }

    pub(crate) fn set_local_holder(&mut self, node: Option<NodeId>) {
        self.local_on = node.map_or(0, |node| bit(&self.holders, node));
    }

    /// Records the size of a holder's replica, which is the chunk's length if it is not compressed.
    pub(crate) fn set_replica_size(&mut self, node: NodeId, size: u32) {
        let bit = bit(&self.holders, node);
        if bit != 0 && is_compressed_size(size as usize, self.length as usize) {
            let units = size.div_ceil(SIZE_UNIT).try_into().unwrap_or(NEVER_DISCOUNTED);
            self.compressed_size = self.compressed_size.max(units);
            self.compressed_on |= bit;
        } else {
            self.compressed_on &= !bit;
        }
    }

    /// Whether a report of a compressed replica on this node would tell nothing new.
    pub(crate) fn knows_size_on(&self, node: NodeId) -> bool {
        let bit = bit(&self.holders, node);
        self.compressed_on & bit != 0 || bit != 0 && self.compressed_size == NEVER_DISCOUNTED
    }

    pub(crate) fn request_compression(&mut self) {
        self.compressed_size = self.compressed_size.max(1);
    }

    /// Whether a holder has compressed the chunk, or all were asked to.
    pub(crate) fn should_be_compressed(&self) -> bool {
        !matches!(self.compressed_size, 0 | NEVER_DISCOUNTED)
    }

    /// Charges the full length until [`Self::forget_sizes`], so that any data can replace it.
    pub(crate) fn charge_in_full(&mut self) {
        self.compressed_size = NEVER_DISCOUNTED;
    }

    pub(crate) fn is_charged_in_full(&self) -> bool {
        self.compressed_size == NEVER_DISCOUNTED
    }

    /// Waits for new reports from all holders, as after a commit.
    pub(crate) fn forget_sizes(&mut self) {
        (self.compressed_size, self.compressed_on) = (0, 0);
    }

    /// By how much compression reduces the charge for one replica.
    pub(crate) fn saving(&self) -> u64 {
        let is_known = self.compressed_on.count_ones() as usize >= self.holders.len();
        if !self.should_be_compressed() || !is_known {
            return 0;
        }
        saving(u64::from(self.compressed_size) * u64::from(SIZE_UNIT), self.length.into())
    }

    /// The memory charged for one replica.
    pub(crate) fn charge(&self) -> u64 {
        chunk_charge(self.length.into()) - self.saving()
    }

    pub(crate) fn digest(&self, hash: &ChunkHash) -> u64 {
        let digest = Digest::new(DigestKind::Chunk)
            .bytes(&hash.0)
            .word(self.upload_id.session.0)
            .word(self.upload_id.counter);
        // With the defaults of the other fields, this is the length, as in the oldest records.
        let sizes = u64::from(self.local_on) << 56
            | u64::from(self.compressed_on) << 48
            | u64::from(self.compressed_size) << 32
            | u64::from(self.length);
        let digest = digest.word(sizes).word(self.references).replicas(self.replicas);
        self.holders.iter().fold(digest, |digest, node| digest.word(node.0)).end()
    }

    pub(crate) fn memory_bytes(&self) -> u64 {
        Self::memory_bytes_with(self.holders.len())
    }

    /// Approximate memory of a record with that many holders.
    pub(crate) fn memory_bytes_with(holders: usize) -> u64 {
        176 + 8 * holders as u64
    }
}

/// The node's bit in a mask over `holders`, or 0 if it is not among them.
fn bit(holders: &[NodeId], node: NodeId) -> u8 {
    let index = holders.iter().take(limits::HOLDERS_MAX).position(|holder| *holder == node);
    index.map_or(0, |index| 1 << index)
}
