//! Serializes the appends to each file.
//!
//! The kernel splits a long write into several requests, and with asynchronous I/O such as io_uring
//! it sends them concurrently. Each one appends at the then-current end of the file, so without
//! serialization the parts could land out of order.

use std::collections::{BTreeMap, VecDeque};

use dfs_client::Call;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::calls::{CallQueue, Continuation};
use crate::fs::requests::{Reply, Token};

/// A queued append.
#[derive(Debug)]
pub(super) struct Append {
    pub token: Token,
    pub continuation: Continuation,
    pub call: Call,
}

/// A queue for each file that has an append in flight.
#[derive(Debug, Default)]
pub(super) struct Appends(BTreeMap<InodeId, VecDeque<Append>>);

impl Appends {
    /// Submits an append, or queues it behind earlier ones.
    pub(crate) fn begin(&mut self, calls: &mut CallQueue, ino: InodeId, append: Append) {
        match self.0.get_mut(&ino) {
            Some(waiting) => waiting.push_back(append),
            None => {
                self.0.insert(ino, VecDeque::new());
                calls.call(append.continuation, append.call);
            }
        }
    }

    /// Starts the next append. After a failure, all queued appends fail too: the kernel holds the
    /// inode lock during an append, so the queued appends are the rest of the same write.
    pub(crate) fn on_done(&mut self, calls: &mut CallQueue, ino: InodeId, failure: Option<Status>) {
        let next = self.0.get_mut(&ino).and_then(VecDeque::pop_front);
        match (next, failure) {
            (None, _) => _ = self.0.remove(&ino),
            (Some(next), None) => _ = calls.call(next.continuation, next.call),
            (Some(next), Some(status)) => {
                let rest = self.0.remove(&ino).unwrap_or_default();
                for append in [next].into_iter().chain(rest) {
                    calls.reply(append.token, Reply::Error(status));
                }
            }
        }
    }
}
