//! Tracks when each client session's lease was last renewed.
//!
//! This state is not replicated, yet a new leader must not expire a lease that a client still
//! relies on. It therefore assumes that all leases were renewed when the nodes that elected it last
//! had contact with the previous leader. Renewing a lease needs recent confirmation from a quorum,
//! so the previous leader can have renewed leases only briefly after that contact, and
//! [`limits::SESSION_MARGIN`] covers the difference.
//!
//! A leader also renews all leases after its own process was paused. [`limits::SESSION_LEASE`]
//! explains why leases are not shorter.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::SessionId;

/// The leader considers a lease expired this long after its last renewal. The client has stopped
/// relying on the lease by then; see [`limits::SESSION_MARGIN`].
pub(crate) const LEASE_EXPIRES_AFTER: Duration =
    limits::SESSION_LEASE.checked_add(limits::SESSION_MARGIN).expect("no overflow");
/// Minimum grace period in which a new leader expires no lease, however long the election took.
/// Clients need up to two seconds to notice that the old leader is gone, and may try another node
/// first.
const GRACE_PERIOD_MIN: Duration = Duration::from_millis(2500);

/// When others last asked for something that a silent session holds, and when they will get it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    pub last_request: Time,
    pub until: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// Every lease counts as renewed at this time, either after a pause or by an earlier leader.
    all_renewed: Time,
    renewed: BTreeMap<SessionId, Time>,
    /// Sessions whose end or suspension was proposed, and the last log index at that time.
    ending: BTreeMap<SessionId, u64>,
    /// When each session last asked for a renewal, whether or not it got one.
    asked: BTreeMap<SessionId, Time>,
    /// See [`Leases::cancel`].
    canceled: BTreeSet<SessionId>,
    /// The latest wait for each session while it was silent.
    pub(super) waits: BTreeMap<SessionId, Wait>,
}

impl Leases {
    /// `others_led_until` is the latest time at which an earlier leader may have renewed a lease.
    pub(crate) fn new(now: Time, others_led_until: Time) -> Self {
        let all_renewed = others_led_until.max(now + GRACE_PERIOD_MIN - LEASE_EXPIRES_AFTER);
        Leases { all_renewed, ..Leases::default() }
    }

    /// Whether all leases granted by earlier leaders have expired.
    pub(crate) fn are_earlier_expired(&self, now: Time) -> bool {
        now.since(self.all_renewed) > LEASE_EXPIRES_AFTER
    }

    /// Renews the lease as of `received`. Never shortens it: a newer renewal on another link may
    /// have been answered first, and the client relies on that reply.
    pub(crate) fn renew(&mut self, received: Time, session: SessionId) {
        if self.is_canceled(session) {
            return;
        }
        let renewed = self.renewed.entry(session).or_default();
        *renewed = received.max(*renewed);
    }

    pub(crate) fn on_renewal_request(&mut self, now: Time, session: SessionId) {
        self.asked.insert(session, now);
    }

    /// Whether the session's requests for a renewal arrive on time.
    pub(crate) fn is_in_contact(&self, now: Time, session: SessionId) -> bool {
        let asked = self.asked.get(&session);
        asked.is_some_and(|at| now.since(*at) <= 2 * limits::SESSION_RENEW_INTERVAL)
    }

    /// Renews the lease implicitly, because the session sent an operation. Does nothing if no
    /// renewal is recorded for the session, since the session may not exist. Also does nothing if
    /// the lease has expired, since the leader may be about to end the session.
    pub(crate) fn renew_if_known(&mut self, now: Time, session: SessionId) {
        if self.is_expired(now, session) || self.is_canceled(session) {
            return;
        }
        if let Some(renewed) = self.renewed.get_mut(&session) {
            *renewed = now;
        }
    }

    /// Records that an entry at or before `last_index` ends or suspends the session.
    pub(crate) fn on_end_proposed(&mut self, session: SessionId, last_index: u64) {
        self.ending.insert(session, last_index);
    }

    /// Whether an entry after `applied` may end or suspend the session. If so, the client must not
    /// get a lease, because others may change its cached data once that entry is applied.
    pub(crate) fn is_ending(&self, session: SessionId, applied: u64) -> bool {
        self.is_canceled(session) || self.ending.get(&session).is_some_and(|&index| applied < index)
    }

    /// Stops renewing the lease, for `dfs evict`. The session ends only once the lease has expired,
    /// because its client may use its cache until then.
    pub(crate) fn cancel(&mut self, session: SessionId) {
        if self.canceled.insert(session) {
            tracing::warn!(%session, "evicting a session at an operator's request");
        }
    }

    pub(crate) fn is_canceled(&self, session: SessionId) -> bool {
        self.canceled.contains(&session)
    }

    pub(crate) fn end(&mut self, session: SessionId) {
        self.renewed.remove(&session);
        self.ending.remove(&session);
        self.asked.remove(&session);
        self.canceled.remove(&session);
        self.waits.remove(&session);
    }

    /// Renews all leases. Called after this process was paused, because it received no renewals
    /// meanwhile.
    pub(crate) fn restart(&mut self, now: Time) {
        self.all_renewed = now;
    }

    /// Time since the lease was last renewed.
    pub(crate) fn silence(&self, now: Time, session: SessionId) -> Duration {
        let renewed = self.renewed.get(&session).copied().unwrap_or(self.all_renewed);
        now.since(renewed.max(self.all_renewed))
    }

    pub(crate) fn is_expired(&self, now: Time, session: SessionId) -> bool {
        self.silence(now, session) > LEASE_EXPIRES_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_does_not_renew_expired_lease() {
        let session = SessionId(1);
        let begun = Time(1_000_000_000);
        let mut leases = Leases::new(begun, begun);
        leases.renew(begun, session);
        let in_time = begun + LEASE_EXPIRES_AFTER;
        leases.renew_if_known(in_time, session);
        assert!(!leases.is_expired(in_time + LEASE_EXPIRES_AFTER, session));
        let late = in_time + 2 * LEASE_EXPIRES_AFTER;
        leases.renew_if_known(late, session);
        assert!(leases.is_expired(late, session));
        leases.renew(late, session);
        assert!(!leases.is_expired(late, session));
    }

    #[test]
    fn reordered_renewal_does_not_shorten_lease() {
        let session = SessionId(1);
        let older = Time(1_000_000_000);
        let newer = older + limits::ATTEMPT_TIMEOUT;
        let mut leases = Leases::new(older, older);
        leases.renew(newer, session);
        leases.renew(older, session);
        assert!(!leases.is_expired(newer + LEASE_EXPIRES_AFTER, session));
    }
}
