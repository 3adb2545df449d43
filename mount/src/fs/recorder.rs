//! Notes which records of the [`Ledger`] an input may have changed, so that `handover.rs` need not
//! check them all.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::link::SessionToken;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::ledger::{Key, Ledger, Record, StoredToken};
use super::requests::{Reply, Request};

/// How long after a reply the kernel may use it without asking again.
pub(crate) const CACHE_TIME_MAX: Duration =
    limits::SESSION_LEASE.saturating_add(limits::REPLY_PROCESSING_MAX);

/// The ledger, and the parts of it that may be out of date.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    pub ledger: Ledger,
    /// The token of this process's session.
    pub session: Option<StoredToken>,
    cached_until: Time,
    pub outdated: Vec<Key>,
    /// The record that the reply to each request may change.
    by_token: IdMap<u64, Key>,
    /// The requests that flush the whole mount.
    flushes: BTreeSet<u64>,
    /// Files that were written or opened during the current input.
    pub touched: Vec<InodeId>,
    /// See [`dfs_client::Core::new_changes`].
    pub journal_seen: u64,
    pub next_sweep: Time,
}

impl Recorder {
    pub(crate) fn new(ledger: Ledger) -> Self {
        Recorder { ledger, ..Recorder::default() }
    }

    pub(crate) fn on_request(&mut self, token: u64, request: &Request) {
        match *request {
            Request::ReleaseDirectory { handle } => self.outdated.push(Key::Handle(handle)),
            // These may have to wait for writebacks.
            Request::Release { handle } | Request::SetLock { handle, .. } => {
                self.by_token.insert(token, Key::Handle(handle));
            }
            // The client no longer discards the data of an unlinked file once it is open again.
            Request::Open { ino, .. } => self.touched.push(ino),
            Request::Sync { ino, directory, .. } => {
                self.by_token.insert(token, Key::Inode(ino));
                self.flushes.extend(directory.then_some(token));
            }
            Request::Write { ino, sync: true, .. } | Request::Flush { ino, .. } => {
                self.by_token.insert(token, Key::Inode(ino));
            }
            _ => {}
        }
    }

    pub(crate) fn on_reply(&mut self, now: Time, token: u64, reply: &Reply) {
        if self.cached_until < now + CACHE_TIME_MAX {
            // Round up, so that few replies cost a write.
            self.cached_until = now + CACHE_TIME_MAX + limits::REPLY_PROCESSING_MAX;
            self.record_session();
        }
        if let Reply::Opened(handle) | Reply::Created(handle, _) = reply {
            self.outdated.push(Key::Handle(*handle));
        }
        self.outdated.extend(self.by_token.remove(&token));
        if self.flushes.remove(&token) {
            self.sweep_now();
        }
    }

    /// Makes the next update check all records of links, buffered changes and locks.
    pub(crate) fn sweep_now(&mut self) {
        self.next_sweep = Time::default();
    }

    /// Called when a new session has inherited the handles, and may have fenced some.
    pub(crate) fn on_new_session(&mut self, token: SessionToken) {
        // A process begins another session only after the cluster has ended the last one.
        if let Some(ended) = self.session.replace(token.into()) {
            self.ledger.remove(Key::Session(SessionToken::from(ended).session()));
        }
        self.record_session();
        self.journal_seen = 0;
        let handles = self.ledger.records().filter(|record| matches!(record, Record::Handle(_)));
        self.outdated.extend(handles.map(|record| record.key()));
        self.sweep_now();
    }

    fn record_session(&mut self) {
        if let Some(token) = self.session {
            self.ledger.insert(Record::Session { token, cached_until: self.cached_until });
        }
    }
}
