//! Client sessions, with a replicated reply cache for exactly-once execution, as in NFSv4.1.
//!
//! A client that loses a reply retries its request, possibly with another leader, and a retried
//! `mkdir` must not fail because the first attempt succeeded. Clients therefore number their
//! requests, and the namespace caches up to 1,024 outcomes per session. Once 65,536 outcomes are
//! cached in total, each session is limited to 16. An outcome costs 256 bytes until the client
//! acknowledges it.
//!
//! The client advances two watermarks: it has received all outcomes below `answered_below`, and no
//! longer needs uploads below `oldest_open_upload`.

use std::collections::BTreeSet;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, RequestNumber, SessionId, UploadId};
use dfs_proto::wire::namespace::OpReply;
use dfs_proto::wire::pipelining::{Dependency, SentCommit};

use crate::namespace::command::Effect;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{Session, SessionState};

/// Who has ended a session.
#[derive(Clone, Copy)]
pub(in crate::namespace) enum Ending {
    ByClient,
    ByLeader,
}

impl Namespace {
    pub(in crate::namespace) fn open_session(
        &mut self,
        id: SessionId,
        is_caching: bool,
    ) -> Result<OpReply, Status> {
        let session = match self.store.session(id) {
            Some(session) if session.state == SessionState::Open => return Ok(OpReply::Done),
            Some(session) => Session { state: SessionState::Open, ..session.clone() },
            // A late message must not revive a session whose outcomes were already dropped.
            None if id == SessionId(0) || self.header.ended_sessions.contains(&id) => {
                return Err(Status::SessionGone);
            }
            None if self.store.sessions().len() >= limits::SESSIONS_MAX => {
                return Err(Status::Busy);
            }
            None => Session {
                state: SessionState::Open,
                answered_below: 1,
                oldest_open_upload: 1,
                outcomes: 0,
                deleted_uploads: Box::default(),
                is_caching,
                reserved: 0,
                last_inode: InodeId(0),
                last_step: 0,
                blocks: Default::default(),
            },
        };
        self.store.put_session(id, Some(session));
        self.effects.push(Effect::SessionOpened(id));
        Ok(OpReply::Done)
    }

    /// Returns whether the session was ended or evicted. Only the last `limits::ENDED_IDS_MAX` such
    /// sessions are remembered.
    pub fn has_ended(&self, id: SessionId) -> bool {
        self.header.ended_sessions.contains(&id)
    }

    /// Whether the client opens a new session if it loses this one. That is in the log, because a
    /// client that has exited cannot tell a new leader.
    pub(crate) fn is_reconnecting(&self, id: SessionId) -> bool {
        self.header.reconnecting.contains(&id)
    }

    pub(in crate::namespace) fn set_reconnecting(
        &mut self,
        id: SessionId,
    ) -> Result<OpReply, Status> {
        self.store.session(id).ok_or(Status::SessionGone)?;
        self.header.reconnecting.insert(id);
        Ok(OpReply::Done)
    }

    /// Whether a client has ever opened a session.
    pub(crate) fn has_had_sessions(&self) -> bool {
        self.sessions().len() > 0 || !self.header.ended_sessions.is_empty()
    }

    /// Marks the session's lease as expired. The session keeps its state until it is evicted, and
    /// any request from its client revives it.
    pub(in crate::namespace) fn expire_session(
        &mut self,
        id: SessionId,
    ) -> Result<OpReply, Status> {
        let session = self.store.session(id).ok_or(Status::SessionGone)?.clone();
        self.store.put_session(id, Some(Session { state: SessionState::Expired, ..session }));
        Ok(OpReply::Done)
    }

    /// Ends an expired session. Errors: `Conflict` if its client has revived it, `SessionGone`.
    pub(in crate::namespace) fn evict_session(&mut self, id: SessionId) -> Result<OpReply, Status> {
        match self.store.session(id) {
            Some(session) if session.state == SessionState::Open => Err(Status::Conflict),
            _ => self.end_session(id, Ending::ByLeader),
        }
    }

    /// Ends a session permanently. Drops its outcomes, its delegations and a first batch of its
    /// locks.
    pub(in crate::namespace) fn end_session(
        &mut self,
        id: SessionId,
        ending: Ending,
    ) -> Result<OpReply, Status> {
        self.store.session(id).ok_or(Status::SessionGone)?;
        self.record_ending(id, ending);

        for number in self.store.outcomes_below(id, u64::MAX) {
            self.store.put_outcome(id, number, None);
        }
        self.release_delegations(id);
        self.release_credit(id);
        self.drop_store_claims(id);
        self.clear_revocations(id);
        self.header.revoke_delays.remove(&id);
        self.header.reconnecting.remove(&id);
        self.store.put_session(id, None);
        self.drop_locks(id);

        if self.header.ended_sessions.len() >= limits::ENDED_IDS_MAX {
            self.header.ended_sessions.pop_front();
        }
        self.header.ended_sessions.push_back(id);
        self.effects.push(Effect::SessionEnded(id));
        Ok(OpReply::Done)
    }

    /// Advances the session's watermarks, drops acknowledged outcomes, and revives an expired
    /// session.
    pub(in crate::namespace) fn record_progress(
        &mut self,
        id: SessionId,
        answered_below: u64,
        oldest_open_upload: u64,
    ) -> Result<OpReply, Status> {
        let old = self.store.session(id).ok_or(Status::SessionGone)?.clone();
        let mut session = old.clone();
        session.answered_below = old.answered_below.max(answered_below);
        session.oldest_open_upload = old.oldest_open_upload.max(oldest_open_upload);
        session.state = SessionState::Open;
        if session.oldest_open_upload > old.oldest_open_upload && !old.deleted_uploads.is_empty() {
            session.deleted_uploads = old
                .deleted_uploads
                .iter()
                .copied()
                .filter(|&counter| counter >= session.oldest_open_upload)
                .collect();
        }
        if session.answered_below > old.answered_below && old.outcomes > 0 {
            for number in self.store.outcomes_below(id, session.answered_below) {
                self.store.put_outcome(id, number, None);
                session.outcomes -= 1;
            }
        }
        if session != old {
            self.store.put_session(id, Some(session));
        }
        if old.state == SessionState::Expired {
            self.effects.push(Effect::SessionOpened(id));
        }
        Ok(OpReply::Done)
    }

    pub(in crate::namespace) fn change_session(
        &mut self,
        id: SessionId,
        change: impl FnOnce(&mut Session),
    ) {
        let Some(mut session) = self.store.session(id).cloned() else { return };
        change(&mut session);
        self.store.put_session(id, Some(session));
    }

    /// Whether the uploading session may still commit this upload.
    pub(super) fn may_commit_upload(&self, UploadId { session, counter }: UploadId) -> bool {
        self.store.session(session).is_some_and(|session| session.may_commit_upload(counter))
    }

    /// Called when a chunk loses its last reference. Remembers the upload under which the chunk was
    /// recorded, so that the session cannot commit that upload again. The holders are about to
    /// delete the data.
    pub(super) fn record_deleted_upload(&mut self, upload_id: UploadId) {
        if !self.may_commit_upload(upload_id) {
            return;
        }
        let counter = upload_id.counter;
        self.change_session(upload_id.session, |session| {
            let mut deleted = session.deleted_uploads.to_vec();
            deleted.insert(deleted.partition_point(|&other| other < counter), counter);
            if deleted.len() > limits::DELETED_UPLOADS_MAX {
                // The client is not advancing its upload watermark, so force it forward. The client
                // must then repeat older uploads.
                session.oldest_open_upload = deleted.remove(0) + 1;
            }
            session.deleted_uploads = deleted.into();
        });
    }

    /// The outcome of a request, if it is still cached.
    pub fn outcome(
        &self,
        session: SessionId,
        number: RequestNumber,
    ) -> Option<&Result<OpReply, Status>> {
        self.store.outcome(session, number.0).map(|outcome| &outcome.0)
    }

    /// Whether the session's earlier changes are known to have succeeded. That is false for a
    /// commit whose outcome the client has already acknowledged.
    pub(in crate::namespace) fn has_applied(&self, id: SessionId, dependency: Dependency) -> bool {
        let has_succeeded = |commit: SentCommit| {
            matches!(self.outcome(id, commit.request), Some(Ok(OpReply::Committed { outcomes, .. }))
                if outcomes.get(commit.index as usize) == Some(&Ok(())))
        };
        self.session(id).is_some_and(|session| dependency.journal_entry <= session.last_step)
            && dependency.commit.is_none_or(has_succeeded)
    }

    /// The inodes returned by cached `OpReply::Entry` outcomes, each with its request.
    pub fn remembered_entries(&self) -> BTreeSet<(InodeId, (SessionId, RequestNumber))> {
        let mut entries = BTreeSet::new();
        for (id, _) in self.store.sessions() {
            for number in self.store.outcomes_below(id, u64::MAX) {
                let outcome = self.store.outcome(id, number).map(|outcome| &outcome.0);
                if let Some(Ok(OpReply::Entry { attributes, .. })) = outcome {
                    entries.insert((attributes.ino, (id, RequestNumber(number))));
                }
            }
        }
        entries
    }

    /// Injected bug: changes the state outside the log, which divergence detection must notice.
    pub fn corrupt_for_test(&mut self) {
        self.store.update_inode(dfs_proto::types::ROOT, |root| root.uid += 1);
    }

    /// Injected bug: clears the reply cache. Tests must notice that requests execute twice.
    pub fn forget_outcomes_for_test(&mut self) {
        let sessions: Vec<SessionId> = self.store.sessions().map(|(id, _)| id).collect();
        for id in sessions {
            for number in self.store.outcomes_below(id, u64::MAX) {
                self.store.put_outcome(id, number, None);
            }
            if let Some(session) = self.store.session(id).cloned() {
                self.store.put_session(id, Some(Session { outcomes: 0, ..session }));
            }
        }
    }

    /// The session with this ID, if it exists.
    pub fn session(&self, id: SessionId) -> Option<&Session> {
        self.store.session(id)
    }

    /// All sessions, sorted by ID.
    pub fn sessions(&self) -> impl ExactSizeIterator<Item = (SessionId, &Session)> {
        self.store.sessions()
    }
}
