//! Detects an outgoing connection that has died silently, as when a firewall forgets it or an
//! address changes, early enough for a call to succeed on a new one.
//!
//! A missing response proves nothing, because the peer or the network may only be slow. But the
//! peer's kernel answers retransmissions and keepalive probes even then. `TCP_USER_TIMEOUT` is no
//! substitute: it also disconnects a peer that has only stopped reading.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::wire::message::Body;

/// How often a connection is checked and probed while its response is late.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is dead after this long without an acknowledgment, if TCP has tried this often.
/// The count adapts the time to paths with long round trips.
const SILENCE_MAX: Duration = Duration::from_secs(3);
pub(super) const UNANSWERED_MIN: u8 = 2;

/// What the kernel knows about a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpState {
    /// Time since the last acknowledgment.
    pub silence: Duration,
    /// Consecutive retransmissions or probes without an acknowledgment.
    pub unanswered: u8,
    pub has_data_in_flight: bool,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    Alive,
    /// TCP gets no answer. Connections tend to die together, and finding that out one by one would
    /// outlast a call, so call [`Liveness::suspect`] on all the others.
    Silent,
    Dead,
}

/// Watches one connection, while it waits for a response or an acknowledgment.
#[derive(Debug, Default)]
pub struct Liveness {
    awaited_responses: u64,
    wait: Option<Wait>,
}

#[derive(Debug)]
struct Wait {
    since: Time,
    check_at: Time,
    is_late: bool,
}

impl Wait {
    fn new(now: Time) -> Wait {
        Wait { since: now, check_at: now + CHECK_INTERVAL, is_late: false }
    }
}

impl Liveness {
    pub fn on_sent(&mut self, now: Time, is_request: bool) {
        self.awaited_responses += u64::from(is_request);
        self.wait.get_or_insert(Wait::new(now));
    }

    pub fn on_received(&mut self, now: Time, body: &Body) {
        if matches!(body, Body::Response(_)) {
            self.awaited_responses = self.awaited_responses.saturating_sub(1);
        }
        self.wait = (self.awaited_responses > 0).then(|| Wait::new(now));
    }

    /// Treats an idle connection as if it had sent something along with the silent one.
    pub fn suspect(&mut self, now: Time) {
        self.wait.get_or_insert(Wait {
            since: now - CHECK_INTERVAL,
            is_late: true,
            ..Wait::new(now)
        });
    }

    /// When to call [`Liveness::check`].
    pub fn next_deadline(&self) -> Time {
        self.wait.as_ref().map_or(Time::NEVER, |wait| wait.check_at)
    }

    /// Whether TCP should send a keepalive probe every second. Once a request is acknowledged,
    /// nothing else would test the connection.
    pub fn needs_probes(&self) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.is_late)
    }

    /// Checks the connection if that is due.
    pub fn check(&mut self, now: Time, tcp: impl FnOnce() -> TcpState) -> Verdict {
        let Some(wait) = self.wait.as_mut().filter(|wait| now >= wait.check_at) else {
            return Verdict::Alive;
        };
        let tcp = tcp();
        if self.awaited_responses == 0 && !tcp.has_data_in_flight && tcp.unanswered == 0 {
            self.wait = None;
            return Verdict::Alive;
        }
        wait.check_at = now + CHECK_INTERVAL;
        wait.is_late = true;
        match tcp.silence.min(now.since(wait.since)) {
            _ if tcp.unanswered < UNANSWERED_MIN => Verdict::Alive,
            silence if silence < SILENCE_MAX => Verdict::Silent,
            _ => Verdict::Dead,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of checks after which a connection in this state is given up.
    fn checks_until_dead(is_request: bool, silent_seconds: u64, unanswered: u8) -> Option<u32> {
        let silence = Duration::from_secs(silent_seconds);
        let tcp = TcpState { silence, unanswered, has_data_in_flight: false };
        let mut liveness = Liveness::default();
        liveness.on_sent(Time(0), is_request);
        (1..60).find(|&check| {
            liveness.check(Time(0) + check * CHECK_INTERVAL, || tcp) == Verdict::Dead
        })
    }

    #[test]
    fn only_a_silent_kernel_ends_a_connection() {
        assert_eq!(checks_until_dead(true, 3, 2), Some(3));
        assert_eq!(checks_until_dead(false, 600, 2), Some(3), "idle time does not count");
        assert_eq!(checks_until_dead(true, 2, 2), None, "a lossy path");
        assert_eq!(checks_until_dead(true, 9, 1), None, "a stopped peer, with a full window");
    }

    #[test]
    fn probes_only_while_a_response_is_late() {
        let mut liveness = Liveness::default();
        for is_request in [false, true] {
            liveness.on_sent(Time(0), is_request);
            assert!(!liveness.needs_probes());
            assert_eq!(liveness.check(liveness.next_deadline(), TcpState::default), Verdict::Alive);
            assert_eq!(liveness.needs_probes(), is_request);
        }
        let response = Body::Response(Ok(dfs_proto::wire::message::Response::Done));
        liveness.on_received(liveness.next_deadline(), &response);
        assert_eq!((liveness.needs_probes(), liveness.next_deadline()), (false, Time::NEVER));
    }
}
