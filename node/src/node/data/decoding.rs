//! Paces the reads of compressed chunks by older releases, for which the node has to decode the
//! data. A few kilobytes of such requests could otherwise block the event loop for seconds.

use std::collections::VecDeque;

use dfs_proto::types::{ByteRange, ChunkHash};

use crate::node::io::ReplyTo;

/// Reads are postponed once this many bytes were decoded in an event loop iteration.
const BYTES_PER_ITERATION: u64 = 4 << 20;
/// Maximum number of postponed reads.
const QUEUED_MAX: usize = 1 << 14;

pub(super) struct Read {
    pub reply_to: ReplyTo,
    pub hash: ChunkHash,
    pub range: ByteRange,
}

#[derive(Default)]
pub(super) struct DecodeQueue {
    queue: VecDeque<Read>,
    decoded_bytes: u64,
}

impl DecodeQueue {
    /// Returns false if the queue is full.
    pub fn push(&mut self, read: Read) -> bool {
        let has_room = self.queue.len() < QUEUED_MAX;
        self.queue.extend(has_room.then_some(read));
        has_room
    }

    /// The next read to serve in this iteration.
    pub fn pop(&mut self) -> Option<Read> {
        if self.decoded_bytes >= BYTES_PER_ITERATION {
            return None;
        }
        let read = self.queue.pop_front()?;
        // The range is widened to whole groups at both ends.
        let widening = 2 * dfs_proto::limits::VERIFY_GROUP_BYTES as u64;
        self.decoded_bytes += read.range.length.min(BYTES_PER_ITERATION) + widening;
        Some(read)
    }

    pub fn end_iteration(&mut self) {
        self.decoded_bytes = 0;
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::link::LinkId;
    use dfs_proto::time::Time;
    use dfs_proto::wire::activity::Operation;

    use super::*;

    fn read(request: usize) -> Read {
        let (link, operation) = (LinkId(1), Operation::Fetch);
        let reply_to = ReplyTo { link, request: request as u64, operation, received: Time(0) };
        Read { reply_to, hash: ChunkHash([0; 32]), range: ByteRange { offset: 0, length: 1 << 20 } }
    }

    #[test]
    fn a_flood_is_served_in_order_and_in_bounded_steps() {
        let mut queue = DecodeQueue::default();
        assert!((0..QUEUED_MAX).all(|request| queue.push(read(request))) && !queue.push(read(0)));
        let mut served = Vec::new();
        while !queue.is_empty() {
            let before = served.len();
            served.extend(std::iter::from_fn(|| queue.pop()).map(|read| read.reply_to.request));
            assert_eq!((served.len() - before) as u64, BYTES_PER_ITERATION >> 20);
            queue.end_iteration();
        }
        assert!(served.into_iter().eq(0..QUEUED_MAX as u64));
    }
}
