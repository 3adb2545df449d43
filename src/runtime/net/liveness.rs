//! Detects an outgoing connection that has died silently, as when a firewall forgets it or an
//! address changes, early enough for a call to succeed on a new one.
//!
//! A missing response proves nothing, because the peer or the network may only be slow. But the
//! peer's kernel answers retransmissions and keepalive probes even then. `TCP_USER_TIMEOUT` is no
//! substitute: it also disconnects a peer that has only stopped reading.
//!
//! A proxy's kernel answers too, even if the proxy no longer forwards anything. Most requests time
//! out soon enough to replace such a connection, but a client's chunk transfers may take minutes
//! on a slow link. Their connections are therefore also replaced if no data moves at all.

use std::time::Duration;

use dfs_proto::link::{Hello, Lane, ProcessKind};
use dfs_proto::time::Time;
use dfs_proto::wire::message::Body;

/// How often a connection is checked and probed while its response is late.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is dead after this long without an acknowledgment, if TCP has tried this often.
/// The count adapts the time to paths with long round trips.
const SILENCE_MAX: Duration = Duration::from_secs(3);
const UNANSWERED_MIN: u8 = 2;
/// A chunk connection has stalled after this many checks in a row without progress. A proxy's
/// buffers can hide the progress on a slow link, so the limit is also at least a multiple of the
/// longest such pause that has ended. Counting checks leaves out the pauses of this process.
const STALLED_CHECKS_MIN: u32 = 10;
const STALLED_CHECKS_FACTOR: u32 = 3;

/// What the kernel knows about a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpState {
    /// Time since the last acknowledgment.
    pub silence: Duration,
    /// Consecutive retransmissions or probes without an acknowledgment.
    pub unanswered: u8,
    /// The bytes that the peer has not acknowledged, whether they were sent or not.
    pub queued_bytes: usize,
    /// Those among them that were not sent, for example because the peer's window is full.
    pub unsent_bytes: usize,
    /// Whether data has arrived within the last `CHECK_INTERVAL`.
    pub is_receiving: bool,
}

impl TcpState {
    /// Whether the peer was out of reach when the connection ended.
    ///
    /// A kernel that cannot send gives up after `tcp_retries2` attempts, whatever the socket's
    /// timeout. It later answers our next segment with a reset, although its process still runs. An
    /// exit differs in that the peer's kernel reports it unasked, or was answering until then.
    pub fn was_unreachable(&self) -> bool {
        let awaits_reply = self.queued_bytes > self.unsent_bytes || self.unanswered > 0;
        let is_reply_after_silence = awaits_reply && self.silence >= SILENCE_MAX;
        is_reply_after_silence || self.unanswered >= UNANSWERED_MIN
    }
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    carries_chunks: bool,
    awaited_responses: u64,
    /// The highest `idle_checks` of a wait that a frame has ended.
    longest_pause: u32,
    wait: Option<Wait>,
}

#[derive(Debug)]
struct Wait {
    since: Time,
    check_at: Time,
    is_late: bool,
    /// The checks in a row at which no data had moved, and the queue at the last one.
    idle_checks: u32,
    queued_bytes: usize,
}

impl Wait {
    fn new(now: Time) -> Wait {
        let check_at = now + CHECK_INTERVAL;
        Wait { since: now, check_at, is_late: false, idle_checks: 0, queued_bytes: 0 }
    }
}

impl Liveness {
    /// For a connection that was dialed with this handshake.
    pub fn new(hello: &Hello) -> Liveness {
        let carries_chunks = hello.kind == ProcessKind::Client && hello.lane == Lane::Bulk;
        Liveness { carries_chunks, ..Liveness::default() }
    }

    pub fn on_sent(&mut self, now: Time, is_request: bool) {
        self.awaited_responses += u64::from(is_request);
        self.wait.get_or_insert(Wait::new(now));
    }

    pub fn on_received(&mut self, now: Time, body: &Body) {
        if matches!(body, Body::Response(_)) {
            self.awaited_responses = self.awaited_responses.saturating_sub(1);
        }
        if let Some(wait) = &self.wait {
            self.longest_pause = self.longest_pause.max(wait.idle_checks);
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
        if self.awaited_responses == 0 && tcp.queued_bytes == 0 && tcp.unanswered == 0 {
            self.wait = None;
            return Verdict::Alive;
        }
        wait.check_at = now + CHECK_INTERVAL;
        wait.is_late = true;

        // A further request that the proxy swallows at once is no progress.
        let queued_before = std::mem::replace(&mut wait.queued_bytes, tcp.queued_bytes);
        let has_progressed = tcp.is_receiving || tcp.queued_bytes != queued_before;
        wait.idle_checks = if has_progressed { 0 } else { wait.idle_checks + 1 };
        let idle_checks_max = STALLED_CHECKS_MIN.max(STALLED_CHECKS_FACTOR * self.longest_pause);
        if self.carries_chunks && wait.idle_checks >= idle_checks_max {
            return Verdict::Dead;
        }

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
        let tcp = TcpState { silence, unanswered, ..TcpState::default() };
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
    fn only_a_reset_that_answers_us_after_a_silence_is_no_exit() {
        let was_unreachable = |silence, queued_bytes| {
            TcpState { silence, queued_bytes, ..TcpState::default() }.was_unreachable()
        };

        assert!(was_unreachable(SILENCE_MAX, 1));
        assert!(!was_unreachable(SILENCE_MAX - Duration::from_millis(1), 1), "killed while busy");
        assert!(!was_unreachable(10 * SILENCE_MAX, 0), "killed while stopped");

        let full = TcpState { queued_bytes: 9, unsent_bytes: 9, ..TcpState::default() };
        let full = TcpState { silence: SILENCE_MAX, ..full };
        assert!(!full.was_unreachable(), "killed with a full window");
        assert!(TcpState { unanswered: 1, ..full }.was_unreachable(), "a probe of that window");
    }

    #[test]
    fn a_chunk_connection_ends_once_no_data_moves() {
        let checks_until_stalled = |earlier_pause: u32, tcp: fn(usize) -> TcpState| {
            let mut liveness = Liveness { carries_chunks: true, ..Liveness::default() };
            (0..2).for_each(|_| liveness.on_sent(Time(0), true));
            for _ in 0..earlier_pause {
                liveness.check(liveness.next_deadline(), TcpState::default);
            }
            let response = Body::Response(Ok(dfs_proto::wire::message::Response::Done));
            liveness.on_received(liveness.next_deadline(), &response);

            (1..60).find(|&n| liveness.check(liveness.next_deadline(), || tcp(n)) == Verdict::Dead)
        };
        let idle = |_| TcpState::default();
        let full = |_| TcpState { queued_bytes: 9, ..TcpState::default() };
        let sending = |n| TcpState { queued_bytes: 99 - n, ..TcpState::default() };
        let receiving = |n| TcpState { is_receiving: n % 5 == 0, ..TcpState::default() };

        assert_eq!(checks_until_stalled(0, idle), Some(10));
        assert_eq!(checks_until_stalled(0, full), Some(11), "a proxy that does not read");
        assert_eq!(checks_until_stalled(8, idle), Some(24), "a slow link behind a proxy");
        assert_eq!(checks_until_stalled(0, sending), None);
        assert_eq!(checks_until_stalled(0, receiving), None);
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
