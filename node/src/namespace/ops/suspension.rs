//! Revokes individual write delegations and locks of an unresponsive session, like the partial
//! state revocation of NFSv4.1. Evicting the session would lose all its buffered changes.
//!
//! The client still believes that it holds them, so the session is *suspended*: it gets no lease,
//! and may only flush changes under the delegations that it has left. Its next renewal tells the
//! client what was revoked. If nothing depended on that, the client resumes the session. Otherwise
//! it flushes what it can and ends the session.

use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::{Op, OpReply, Query};
use dfs_proto::wire::patience::Suspension;

use crate::namespace::state::Namespace;
use crate::namespace::tables::Revocation;

/// The error for what a suspended session may not do. Clients of all releases retry after it.
/// `RightLost` would not do, because a client may infer from it that an earlier commit succeeded.
pub(crate) const SUSPENDED: Status = Status::SilentWriter;

impl Namespace {
    /// The session's `revoke_after`, if its user has set one. It is in the log, because a silent
    /// client cannot tell a new leader.
    pub(crate) fn revoke_delay(&self, session: SessionId) -> Option<Duration> {
        let millis = self.header.revoke_delays.get(&session)?;
        Some(Duration::from_millis((*millis).into()))
    }

    pub(in crate::namespace) fn set_revoke_delay(
        &mut self,
        session: SessionId,
        millis: u32,
    ) -> Result<OpReply, Status> {
        self.store.session(session).ok_or(Status::SessionGone)?;
        self.header.revoke_delays.insert(session, millis);
        Ok(OpReply::Done)
    }

    pub(in crate::namespace) fn revoke(
        &mut self,
        session: SessionId,
        inos: &[InodeId],
    ) -> Result<OpReply, Status> {
        self.store.session(session).ok_or(Status::SessionGone)?;
        for &ino in inos {
            let is_writer = self.writer(ino) == Some(session);
            let had_delegations = self.drop_lock_delegations(session, ino);
            // Lock delegations go first, and alone. The session's locks may be in nobody's way.
            let had_locks = (is_writer || !had_delegations) && self.drop_locks_on(session, ino);
            // As after the loss of a lock, the client must not write its stores any more.
            let had_claim = self.drop_store_claim(session, ino);
            let had_locks = had_locks || had_claim;

            if is_writer || had_claim {
                self.header.mount_risks.on_writes_revoked(session);
            }
            if had_locks || is_writer || had_delegations {
                self.return_delegation(session, ino)?;
                let revocation = Revocation { index: self.applied(), had_locks };
                self.store.put_revocation(session, ino, Some(revocation));
            }
        }
        Ok(OpReply::Done)
    }

    /// Errors: `Conflict` if something was revoked after the log index `known`, `SessionGone`.
    pub(in crate::namespace) fn resume_session(
        &mut self,
        session: SessionId,
        known: u64,
    ) -> Result<OpReply, Status> {
        self.store.session(session).ok_or(Status::SessionGone)?;
        if self.store.revocations(session).any(|(_, revocation)| revocation.index > known) {
            return Err(Status::Conflict);
        }
        self.clear_revocations(session);
        self.header.mount_risks.on_resumed(session);
        Ok(OpReply::Done)
    }

    pub(super) fn clear_revocations(&mut self, session: SessionId) {
        let inos: Vec<InodeId> = self.store.revocations(session).map(|(ino, _)| ino).collect();
        inos.into_iter().for_each(|ino| self.store.put_revocation(session, ino, None));
    }

    pub fn is_suspended(&self, session: SessionId) -> bool {
        self.store.revocations(session).next().is_some()
    }

    /// What the session has lost, if it is suspended.
    pub(crate) fn suspension(&self, session: SessionId) -> Option<Suspension> {
        let all = || self.store.revocations(session);
        Some(Suspension {
            index: all().map(|(_, revocation)| revocation.index).max()?,
            revoked: all().map(|(ino, _)| ino).collect(),
            has_lost_locks: all().any(|(_, revocation)| revocation.had_locks),
        })
    }

    /// Whether the operation must wait until the session is resumed.
    pub(in crate::namespace) fn suspension_blocks_op(&self, session: SessionId, op: &Op) -> bool {
        match op {
            // These are checked for each file and journal entry.
            Op::Commit(_) | Op::Batch(_) | Op::XattrBatch { .. } => false,
            Op::Compact { ino, .. } | Op::ReturnWrite { ino } => {
                self.store.is_revoked(session, *ino)
            }
            _ => self.is_suspended(session),
        }
    }

    /// Whether the query must wait until the session is resumed. The client would combine the reply
    /// with stale state, and its application may rely on a revoked lock.
    pub(crate) fn suspension_blocks_query(&self, session: SessionId, query: &Query) -> bool {
        self.is_suspended(session)
            && match query {
                // A commit may have to read or compact the file first.
                Query::Attributes { ino } | Query::Extents { ino, .. } => {
                    self.writer(*ino) != Some(session)
                }
                Query::Reclaim { .. } => false,
                _ => true,
            }
    }
}
