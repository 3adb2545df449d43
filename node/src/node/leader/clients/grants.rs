//! Makes sessions take turns at the memory that full nodes keep for granted uploads. If too many
//! used it at once, each could store some of its replicas, and none all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::internal::split_receipts;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{SessionId, UploadId};
use dfs_proto::wire::namespace::{ChunkClaim, WriteIf};

use crate::chunk::ChunkStore;
use crate::namespace::Namespace;

/// What one session may have uploaded and not committed: a rewrite, and the start of the next.
const SESSION_BYTES: u64 = 3 * limits::SLOT_BYTES;

#[derive(Default)]
pub struct Grants {
    /// When each grant expires, by the first upload of its commit.
    granted: BTreeMap<UploadId, Time>,
    /// The sessions that wait for a turn, and when each loses its place unless it asks again.
    waiting: VecDeque<(SessionId, Time)>,
}

impl Grants {
    /// Called for a write that has had any other result than `MissingReceipts`.
    pub fn release(&mut self, write: &WriteIf) {
        if let Some(first) = write.chunks.first() {
            self.granted.remove(&first.upload_id);
        }
    }

    /// Whether the client of a write that lacks only receipts may upload again now.
    pub fn acquire(&mut self, now: Time, namespace: &Namespace, write: &WriteIf) -> bool {
        let map = namespace.map();
        let required = namespace.replicas_of(write.ino).required(map);
        let was_refused = |claim: &ChunkClaim| split_receipts(&claim.receipts).0.len() < required;
        if !write.chunks.iter().any(was_refused) {
            return true; // A holder has left, which says nothing about memory.
        }
        let upload = write.chunks[0].upload_id;
        self.granted.retain(|_, until| now < *until);
        self.waiting.retain(|(_, until)| now < *until);
        let memory = map.storage_nodes().map(|node| node.memory).min().unwrap_or(0);
        let sessions_max = (ChunkStore::granted_limit(memory) - memory) / SESSION_BYTES;
        let others = self.granted.keys().map(|it| it.session).filter(|it| *it != upload.session);
        let has_room = (BTreeSet::from_iter(others).len() as u64) < sessions_max.max(1);
        let place = self.waiting.iter().position(|(session, _)| *session == upload.session);
        if has_room && (self.waiting.is_empty() || place == Some(0)) {
            self.waiting.pop_front();
            self.granted.insert(upload, now + limits::FULL_WAIT_MAX);
            return true;
        }
        let waiter = (upload.session, now + limits::CLIENT_BACKOFF_MAX);
        match place {
            Some(place) => self.waiting[place] = waiter,
            None => self.waiting.push_back(waiter),
        }
        false
    }
}
