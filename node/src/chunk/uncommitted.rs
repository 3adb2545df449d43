//! Per-session backpressure on uncommitted uploads.
//!
//! A client that uploads without committing could fill a node with chunks that no file uses. Each
//! session is therefore limited to a quarter of the node's memory, clamped to between 40 and 256
//! MiB, and gets `Busy` beyond that. As a result, a very fast writer waits for its own commits.
//! Abandoned uploads and uploads of ended sessions are freed within four seconds.
//!
//! This module only tracks the charges. The store knows which uploads exist, and the namespace
//! knows which are committed.

use std::collections::BTreeMap;
use std::ops::Range;

use dfs_proto::cluster::capacity::uncommitted_max;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, SessionId, UploadId};

#[derive(Debug)]
pub(super) struct Uncommitted {
    /// Bytes charged per upload, sorted by session and counter.
    uploads: BTreeMap<(UploadId, ChunkHash), u64>,
    /// Total charge per session. Sessions without uploads are omitted.
    sessions: BTreeMap<SessionId, u64>,
    /// Limit per session.
    bytes_max: u64,
}

impl Uncommitted {
    /// Creates the table for a chunk store that may use `budget` bytes.
    pub(super) fn new(budget: u64) -> Self {
        let bytes_max = uncommitted_max(budget);
        Uncommitted { uploads: BTreeMap::new(), sessions: BTreeMap::new(), bytes_max }
    }

    /// Checks that the session may upload `charge` more bytes. Errors: `Busy` until some of the
    /// session's uploads on this node are committed or deleted.
    pub(super) fn check(&self, session: SessionId, charge: u64) -> Result<(), Status> {
        if self.of(session).saturating_add(charge) > self.bytes_max {
            Err(Status::Busy)
        } else {
            Ok(())
        }
    }

    /// Charges a new upload to its session.
    pub(super) fn add(&mut self, hash: ChunkHash, upload_id: UploadId, charge: u64) {
        self.uploads.insert((upload_id, hash), charge);
        *self.sessions.entry(upload_id.session).or_default() += charge;
    }

    /// Ends the charge for an upload that is committed or deleted. Does nothing if the upload is
    /// not charged.
    pub(super) fn end_charge(&mut self, hash: &ChunkHash, upload_id: UploadId) {
        let Some(charge) = self.uploads.remove(&(upload_id, *hash)) else { return };
        let session = upload_id.session;
        let left = self.of(session) - charge;
        if left == 0 {
            self.sessions.remove(&session)
        } else {
            self.sessions.insert(session, left)
        };
    }

    /// The sum of the charges of the session.
    fn of(&self, session: SessionId) -> u64 {
        self.sessions.get(&session).copied().unwrap_or(0)
    }

    /// The uploads of all sessions.
    pub(super) fn all(&self) -> impl Iterator<Item = (ChunkHash, UploadId)> {
        self.uploads.keys().map(|(upload_id, hash)| (*hash, *upload_id))
    }

    /// The session's uploads whose `UploadId::counter` is in `counters`.
    pub(super) fn between(
        &self,
        session: SessionId,
        counters: Range<u64>,
    ) -> Vec<(ChunkHash, UploadId)> {
        let first = |counter| (UploadId { session, counter }, ChunkHash([0; 32]));
        if counters.is_empty() {
            return Vec::new();
        }
        self.uploads
            .range(first(counters.start)..first(counters.end))
            .map(|((upload_id, hash), _)| (*hash, *upload_id))
            .collect()
    }

    /// Panics if the charges are inconsistent. `holds` returns whether the store has an upload.
    pub(super) fn check_invariants(&self, holds: impl Fn(&ChunkHash, UploadId) -> bool) {
        let mut sums: BTreeMap<SessionId, u64> = BTreeMap::new();
        for ((upload_id, hash), charge) in &self.uploads {
            assert!(holds(hash, *upload_id), "only stored uploads are charged");
            *sums.entry(upload_id.session).or_default() += charge;
        }
        assert_eq!(self.sessions, sums, "sessions are charged the sum of their uploads");
        assert!(sums.values().all(|sum| *sum <= self.bytes_max), "sessions are within their limit");
    }
}
