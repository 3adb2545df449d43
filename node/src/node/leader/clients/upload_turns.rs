//! Makes sessions take turns at the memory that full nodes keep for granted uploads. If too many
//! used it at once, each could store some of its replicas, and none all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::cluster::locality::split_receipts;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{SessionId, UploadId};
use dfs_proto::wire::namespace::{ChunkClaim, WriteIf};

use crate::chunk::ChunkStore;
use crate::namespace::Namespace;

/// What one session may have uploaded and not committed: a rewrite, and the start of the next.
const SESSION_BYTES: u64 = 3 * limits::SLOT_BYTES;

struct Turn {
    until: Time,
    /// Whether the uploads are over, and their commit has arrived.
    is_committing: bool,
}

#[derive(Default)]
pub(crate) struct UploadTurns {
    /// By the first upload of the commit.
    granted: BTreeMap<UploadId, Turn>,
    /// The sessions that wait for a turn, and when each loses its place unless it asks again.
    waiting: VecDeque<(SessionId, Time)>,
}

impl UploadTurns {
    /// Called when a write arrives.
    pub(crate) fn on_commit(&mut self, write: &WriteIf) {
        let first = write.chunks.first();
        if let Some(turn) = first.and_then(|first| self.granted.get_mut(&first.upload_id)) {
            turn.is_committing = true;
        }
    }

    /// Called for a write that has had any other result than `MissingReceipts`.
    pub(crate) fn release(&mut self, write: &WriteIf) {
        if let Some(first) = write.chunks.first() {
            self.granted.remove(&first.upload_id);
        }
    }

    /// Whether the client of a write that lacks only receipts may upload again now. `recalled` are
    /// the sessions that have yet to answer a recall.
    pub(crate) fn acquire(
        &mut self,
        now: Time,
        namespace: &Namespace,
        write: &WriteIf,
        recalled: &BTreeSet<SessionId>,
    ) -> bool {
        let map = namespace.map();
        let required = namespace.replicas_of(write.ino).required(map);
        let was_refused = |claim: &ChunkClaim| split_receipts(&claim.receipts).0.len() < required;
        if !write.chunks.iter().any(was_refused) {
            return true; // A holder has left, which says nothing about memory.
        }
        let upload = write.chunks[0].upload_id;
        self.granted.retain(|_, turn| now < turn.until);
        self.waiting.retain(|(_, until)| now < *until);
        let memory = map.storage_nodes().map(|node| node.memory).min().unwrap_or(0);
        let sessions_max = (ChunkStore::granted_limit(memory) - memory) / SESSION_BYTES;
        let mut others = self.granted.iter().filter(|(it, _)| it.session != upload.session);
        let holders = BTreeSet::from_iter(others.clone().map(|(it, _)| it.session));
        let has_room = (holders.len() as u64) < sessions_max.max(1);
        // The holders' commits may wait for this session's recall, and that for this write.
        let is_awaited = !has_room
            && recalled.contains(&upload.session)
            && others.all(|(_, turn)| turn.is_committing);
        let place = self.waiting.iter().position(|(session, _)| *session == upload.session);
        if is_awaited || has_room && (self.waiting.is_empty() || place == Some(0)) {
            self.waiting.retain(|(session, _)| *session != upload.session);
            let turn = Turn { until: now + limits::FULL_WAIT_MAX, is_committing: false };
            self.granted.insert(upload, turn);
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
