//! Decides for how long others wait for what a silent session holds: its write delegations, locks,
//! staged files and reserved space.
//!
//! Read delegations end with the lease, because a cache can be refilled. Taking anything else away
//! loses data or breaks mutual exclusion, so the session gets a *grace period*. There is none if
//! its process [has exited](crate::node::absent_clients), or if it has nothing to lose.
//!
//! The default period is longer than the timeout of commands and libraries, so the leader asks
//! waiting clients to keep waiting.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::SessionId;
use dfs_proto::wire::patience::REVOKE_AFTER;

use super::leases::{LEASE_EXPIRES_AFTER, Leases, Wait};
use crate::namespace::Namespace;
use crate::node::io::Io;

/// Waiting clients repeat their requests more often than this.
pub(crate) const RETRY_GAP: Duration = limits::ATTEMPT_TIMEOUT.saturating_mul(3);

/// Why a request cannot be answered while another session is silent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Need {
    /// An inode on which that session has a write delegation or a lock delegation.
    Inode,
    Space,
    /// A lock. Its client either waits without a timeout, or accepts a refusal.
    Lock,
}

/// For how long the session may be silent before it loses what others need.
pub(crate) fn grace_period(io: &Io, namespace: &Namespace, session: SessionId) -> Duration {
    if let Some(chosen) = namespace.revoke_delay(session) {
        return chosen;
    }
    if io.absent_clients.has_exited(io.now, session) {
        return Duration::ZERO;
    }

    let has_state = namespace.session(session).is_some_and(|record| record.is_caching)
        || namespace.lock_count(session) > 0
        || namespace.has_staged(session);
    if has_state { REVOKE_AFTER } else { Duration::ZERO }
}

impl Leases {
    /// Like [`Self::silence`], but includes the time under earlier leaders.
    pub(crate) fn total_silence(&self, io: &Io, session: SessionId) -> Duration {
        let expired_at = io.absent_clients.expired_at(session);
        let logged = expired_at.map(|at| io.now.since(at) + LEASE_EXPIRES_AFTER);
        self.silence(io.now, session).max(logged.unwrap_or_default())
    }

    /// How much longer others wait for a silent session.
    pub(crate) fn grace_left(
        &self,
        io: &Io,
        namespace: &Namespace,
        session: SessionId,
    ) -> Duration {
        grace_period(io, namespace, session).saturating_sub(self.total_silence(io, session))
    }

    /// Whether the session's lease and its grace period are over.
    pub(crate) fn may_revoke(&self, io: &Io, namespace: &Namespace, session: SessionId) -> bool {
        self.is_expired(io.now, session)
            && self.total_silence(io, session) > grace_period(io, namespace, session)
    }

    /// Returns whether `holder` must now give up what `waiter` needs. If not, `waiter` is asked to
    /// keep waiting.
    pub(crate) fn arbitrate(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        holder: SessionId,
        waiter: SessionId,
        need: Need,
    ) -> bool {
        if !self.is_expired(io.now, holder) {
            return false;
        }
        let grace = grace_period(io, namespace, holder);
        let Some(left) = grace.checked_sub(self.total_silence(io, holder)) else { return true };

        // A period that the user has chosen holds even if the calls of others time out meanwhile.
        let is_default = namespace.revoke_delay(holder).is_none();
        if is_default && !matches!(need, Need::Lock) {
            io.ask_to_wait(waiter);
        }

        self.record_wait(io.now, holder, left);
        false
    }

    /// Like [`Self::arbitrate`], for a request that never takes anything away. It waits until the
    /// holder returns or its session ends.
    pub(crate) fn await_return(
        &mut self,
        io: &mut Io,
        namespace: &Namespace,
        holder: SessionId,
        waiter: SessionId,
    ) {
        if namespace.revoke_delay(holder).is_none() {
            io.ask_to_wait(waiter);
        }
        let left = limits::SESSION_EXPIRY_DELAY.saturating_sub(self.silence(io.now, holder));
        self.record_wait(io.now, holder, left);
    }

    /// Has `dfs status` show the wait, for as long as this call is repeated.
    pub(crate) fn record_wait(&mut self, now: Time, holder: SessionId, left: Duration) {
        let earlier = self.waits.insert(holder, Wait { last_request: now, until: now + left });
        if earlier.is_none_or(|wait| now.since(wait.last_request) > RETRY_GAP) {
            let seconds_left = left.as_secs();
            tracing::info!(session = %holder, seconds_left, "others wait for a silent session");
        }
    }

    /// The silent sessions that others are waiting for, and the time left.
    pub(crate) fn awaited(&self, now: Time) -> impl Iterator<Item = (SessionId, Duration)> {
        self.waits.iter().filter_map(move |(&holder, wait)| {
            let is_current = now.since(wait.last_request) <= RETRY_GAP && now < wait.until;
            (is_current && self.is_expired(now, holder)).then(|| (holder, wait.until.since(now)))
        })
    }
}
