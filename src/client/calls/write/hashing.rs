//! Holds the pieces of a write while [jobs](crate::jobs) hash its chunks on other threads. Jobs
//! finish in any order, but each batch of pieces is released as a unit and in submission order, so
//! the write produces the same commits as with inline hashing.

use std::collections::VecDeque;

use dfs_proto::types::ChunkHash;

use super::patches::{Content, Piece};
use crate::ids::CallId;
use crate::jobs::{JobKind, Jobs};

#[derive(Debug, Default)]
pub(crate) struct HashQueue {
    batches: VecDeque<Batch>,
    /// Index of the next piece in the write.
    next_index: usize,
}

#[derive(Debug)]
struct Batch {
    first_index: usize,
    pieces: Vec<Piece>,
    running_jobs: usize,
}

impl HashQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Starts jobs for the large chunks of a batch. Returns the batch if it does not have to wait.
    pub(crate) fn push(
        &mut self,
        jobs: &mut Jobs,
        call: CallId,
        pieces: Vec<Piece>,
    ) -> Option<Vec<Piece>> {
        let first_index = self.next_index;
        self.next_index += pieces.len();
        let mut running_jobs = 0;
        for (index, piece) in (first_index..).zip(&pieces) {
            if let Content::Chunk(bytes) = &piece.content
                && jobs.accepts(bytes.len())
            {
                jobs.push(JobKind::Hash { call, piece: index, bytes: bytes.clone() });
                running_jobs += 1;
            }
        }
        if running_jobs == 0 && self.is_empty() {
            return Some(pieces);
        }
        self.batches.push_back(Batch { first_index, pieces, running_jobs });
        None
    }

    /// Records the hash of the piece with this index. Returns the pieces of all fully hashed
    /// batches at the front of the queue.
    pub(crate) fn on_hashed(&mut self, index: usize, hash: ChunkHash) -> Option<Vec<Piece>> {
        let batch = self.batches.iter_mut().rfind(|batch| batch.first_index <= index);
        let batch = batch.expect("a batch stays queued until all its hash jobs finish");
        let content = &mut batch.pieces[index - batch.first_index].content;
        let Content::Chunk(bytes) = content else { unreachable!("each chunk is hashed once") };
        *content = Content::Hashed(hash, std::mem::take(bytes));
        batch.running_jobs -= 1;
        let ready = self.batches.iter().take_while(|batch| batch.running_jobs == 0).count();
        (ready > 0).then(|| self.batches.drain(..ready).flat_map(|batch| batch.pieces).collect())
    }
}
