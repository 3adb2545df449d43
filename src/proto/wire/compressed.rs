//! Transfers and records of compressed chunks.

use serde::{Deserialize, Serialize};

use crate::types::{ByteRange, ChunkHash, Epoch, UploadId};

/// Like the fields of `Request::Put`. The payload decodes to `length` bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressedUpload {
    pub epoch: Epoch,
    pub hash: ChunkHash,
    pub upload_id: UploadId,
    pub length: u32,
}

/// Like the fields of `Response::Bytes`. The payload decodes to the bytes of `range`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressedPart {
    pub range: ByteRange,
    pub total: u32,
    pub proof: Vec<[u8; 32]>,
}

/// A `HeldReplica` that takes `size` bytes, which is `length` unless it is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SizedReplica {
    pub hash: ChunkHash,
    pub upload_id: UploadId,
    pub length: u32,
    pub size: u32,
}
