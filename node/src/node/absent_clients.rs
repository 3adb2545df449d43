//! Tells clients that have exited from those that are only silent.
//!
//! When a process exits, its kernel closes its connections. A running client keeps a failing
//! connection open until its replacement works. If something else closes it, the client dials again
//! at once. A paused client closes nothing, and nothing arrives from one that is cut off.
//!
//! Every metadata node keeps this record, so that an election does not restart the wait.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::SessionId;

/// A running client reconnects within this time, even if its first attempt is lost.
const RECONNECT_TIME: Duration = Duration::from_millis(3500);
/// The session of a process expires within this time after its exit, including an election. If it
/// stays open for longer, its client has only left this node.
const EXPIRY_TIME: Duration = Duration::from_secs(10);

/// Has entries only for sessions that exist.
#[derive(Debug, Default)]
pub(crate) struct AbsentClients {
    hung_up_at: BTreeMap<SessionId, Time>,
    expired_at: BTreeMap<SessionId, Time>,
}

impl AbsentClients {
    /// Called when the client's machine closes the link that the client was using.
    pub(crate) fn on_hang_up(&mut self, now: Time, session: SessionId) {
        self.hung_up_at.insert(session, now);
    }

    pub(crate) fn has_hung_up(&self, session: SessionId) -> bool {
        self.hung_up_at.contains_key(&session)
    }

    pub(crate) fn on_contact(&mut self, session: SessionId) {
        self.hung_up_at.remove(&session);
    }

    /// Called when the log marks the session as expired.
    pub(crate) fn on_expired(&mut self, now: Time, session: SessionId) {
        self.expired_at.entry(session).or_insert(now);
    }

    /// Called when the log revives or ends the session.
    pub(crate) fn forget(&mut self, session: SessionId) {
        self.hung_up_at.remove(&session);
        self.expired_at.remove(&session);
    }

    pub(crate) fn expired_at(&self, session: SessionId) -> Option<Time> {
        self.expired_at.get(&session).copied()
    }

    pub(crate) fn has_exited(&self, now: Time, session: SessionId) -> bool {
        let Some(&hung_up_at) = self.hung_up_at.get(&session) else { return false };
        let open_until = self.expired_at(session).unwrap_or(now);

        now.since(hung_up_at) > RECONNECT_TIME && open_until.since(hung_up_at) <= EXPIRY_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: SessionId = SessionId(1);

    fn at(seconds: u64) -> Time {
        Time(0) + Duration::from_secs(seconds)
    }

    #[test]
    fn client_has_exited_if_it_hangs_up_and_stays_away() {
        let mut clients = AbsentClients::default();
        clients.on_expired(at(5), SESSION);
        assert!(!clients.has_exited(at(20), SESSION));

        clients.on_hang_up(at(20), SESSION);
        assert!(!clients.has_exited(at(23), SESSION));
        assert!(clients.has_exited(at(24), SESSION) && clients.has_exited(at(80), SESSION));

        clients.on_contact(SESSION);
        assert!(!clients.has_exited(at(80), SESSION));
    }

    #[test]
    fn hang_up_long_before_the_expiry_proves_nothing() {
        let mut clients = AbsentClients::default();
        clients.on_hang_up(at(1), SESSION);
        assert!(!clients.has_exited(at(30), SESSION));

        clients.on_expired(at(30), SESSION);
        assert!(!clients.has_exited(at(31), SESSION));
    }
}
