//! Jobs: hashing, compression, verification and copies that the state machine hands to its driver,
//! so that they can run on other threads.
//!
//! A job is a pure function of immutable data. The state machine emits the job as an output and
//! receives the result as an input, so it stays deterministic. Results are opaque, so a driver
//! cannot declare data verified. Each job belongs to a call or fetch, whose limits also bound the
//! memory of jobs.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use dfs_proto::types::{ByteRange, ChunkHash, NodeId, SessionId};
use dfs_proto::{chunk_tree, compression};

use crate::ids::{CallId, TransferId};

/// Work for any thread; see [`crate::Core::enable_jobs`].
#[derive(Debug)]
pub struct Job {
    session: SessionId,
    kind: JobKind,
}

/// The result of [`Job::run`], for [`crate::Core::on_job_done`].
#[derive(Debug)]
pub struct JobResult {
    pub(crate) session: SessionId,
    pub(crate) outcome: JobOutcome,
}

#[derive(Debug)]
pub(crate) enum JobKind {
    /// Hashes the piece with this index in a write.
    Hash {
        call: CallId,
        piece: usize,
        bytes: Bytes,
    },
    Compress {
        upload: TransferId,
        bytes: Bytes,
    },
    Verify(Unverified),
    /// Concatenates the parts of a read; see [`join`].
    Join {
        call: CallId,
        parts: Vec<(usize, Bytes)>,
    },
}

#[derive(Debug)]
pub(crate) enum JobOutcome {
    Hashed { call: CallId, piece: usize, hash: ChunkHash },
    Compressed { upload: TransferId, bytes: Option<Bytes> },
    Verified(Verdict),
    Joined { call: CallId, bytes: Bytes },
}

/// Part of a chunk as a node sent it, with the hash and length that the namespace records.
#[derive(Debug)]
pub(crate) struct Unverified {
    pub(crate) fetch: TransferId,
    pub(crate) node: NodeId,
    pub(crate) hash: ChunkHash,
    pub(crate) total: u64,
    pub(crate) range: ByteRange,
    pub(crate) payload: Bytes,
    pub(crate) is_compressed: bool,
    pub(crate) proof: Vec<[u8; 32]>,
}

/// The result of verifying a node's reply.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) fetch: TransferId,
    pub(crate) node: NodeId,
    /// The offset in the chunk and the data, or `None` if the reply is corrupt.
    pub(crate) data: Option<(u64, Bytes)>,
}

impl Unverified {
    pub(crate) fn verify(self) -> Verdict {
        let Unverified { fetch, node, hash, total, range, payload, is_compressed, proof } = self;
        let bytes = match is_compressed {
            true => compression::decompress(&payload, range.length as usize).ok(),
            false => Some(payload),
        };
        let is_intact =
            |bytes: &Bytes| chunk_tree::verify(&hash, total, range, bytes, &proof).is_ok();
        let data = bytes.filter(is_intact).map(|bytes| (range.offset, bytes));
        Verdict { fetch, node, data }
    }
}

impl Job {
    /// Below this size, waking another thread costs about as much as doing the work.
    pub const BYTES_MIN: usize = 128 << 10;

    pub fn run(self) -> JobResult {
        let outcome = match self.kind {
            JobKind::Hash { call, piece, bytes } => {
                JobOutcome::Hashed { call, piece, hash: ChunkHash::of(&bytes) }
            }
            JobKind::Compress { upload, bytes } => {
                JobOutcome::Compressed { upload, bytes: compression::compress(&bytes) }
            }
            JobKind::Verify(reply) => JobOutcome::Verified(reply.verify()),
            JobKind::Join { call, parts } => JobOutcome::Joined { call, bytes: join(&parts) },
        };
        JobResult { session: self.session, outcome }
    }

    /// Injects a bug for tests: if both jobs hash a chunk, each reports the other's hash.
    pub fn swap_hashes(&mut self, other: &mut Job) {
        if let (JobKind::Hash { bytes, .. }, JobKind::Hash { bytes: others, .. }) =
            (&mut self.kind, &mut other.kind)
        {
            std::mem::swap(bytes, others);
        }
    }
}

/// Concatenates buffers, each padded with zeros to the given length.
pub(crate) fn join(parts: &[(usize, Bytes)]) -> Bytes {
    let mut whole = BytesMut::with_capacity(parts.iter().map(|(length, _)| length).sum());
    for (length, bytes) in parts {
        whole.extend_from_slice(bytes);
        whole.resize(whole.len() + length - bytes.len(), 0);
    }
    whole.freeze()
}

/// The jobs that the driver has not taken yet.
#[derive(Default)]
pub(crate) struct Jobs {
    /// `None` if the driver does not run jobs.
    pub(crate) bytes_min: Option<usize>,
    queue: VecDeque<JobKind>,
}

impl Jobs {
    /// Whether work on this many bytes should be a job.
    pub(crate) fn accepts(&self, length: usize) -> bool {
        self.bytes_min.is_some_and(|min| length >= min)
    }

    pub(crate) fn push(&mut self, kind: JobKind) {
        self.queue.push_back(kind);
    }

    pub(crate) fn pop(&mut self, session: SessionId) -> Option<Job> {
        self.queue.pop_front().map(|kind| Job { session, kind })
    }
}
