//! Rate-limited logging of rejected and failed connections, so that a misbehaving client cannot
//! flood the log. Repeats with the same host and reason, such as a wrong secret, are logged once a
//! minute. Only the most recent lines are remembered, so a repeat is logged sooner if many other
//! rejections come in between.

use std::collections::VecDeque;
use std::fmt::Display;
use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::time::Time;

/// Maximum number of lines per `WINDOW`. The rest are only counted.
const LINES_PER_WINDOW_MAX: u32 = 10;

const WINDOW: Duration = Duration::from_secs(1);

/// The same refusal is logged again after this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Number of recent lines remembered for deduplication.
const REMEMBERED_MAX: usize = 16;

/// Rate limiting and deduplication state.
#[derive(Debug, Default)]
pub(crate) struct RefusalLog {
    window_start: Time,
    /// Lines that were written in this window.
    lines: u32,
    /// Lines that were suppressed since the last written one.
    suppressed: u64,
    /// Host, reason and time of the most recent lines, newest first.
    remembered: VecDeque<(String, Status, Time)>,
}

impl RefusalLog {
    /// Logs that a connection was closed, and why.
    pub(crate) fn log(&mut self, now: Time, peer: &str, reason: Status) {
        self.log_with(now, peer, reason, &reason);
    }

    /// Like [`Self::log`], with a better explanation than that of the status.
    pub(crate) fn log_with(&mut self, now: Time, peer: &str, reason: Status, detail: &dyn Display) {
        if self.is_repeated(now, peer, reason) {
            self.suppressed += 1;
            return;
        }
        let Some(suppressed) = self.admit(now) else { return };
        self.remembered.truncate(REMEMBERED_MAX - 1);
        self.remembered.push_front((host(peer).to_string(), reason, now));
        tracing::warn!(peer, reason = ?reason, %detail, suppressed, "closed a connection");
    }

    fn is_repeated(&self, now: Time, peer: &str, reason: Status) -> bool {
        self.remembered.iter().any(|(known_host, known_reason, at)| {
            known_host == host(peer) && *known_reason == reason && now.since(*at) < REPEAT_INTERVAL
        })
    }

    /// Applies the rate limit. If a line may be written, returns the number suppressed before it.
    fn admit(&mut self, now: Time) -> Option<u64> {
        if now.since(self.window_start) >= WINDOW {
            self.window_start = now;
            self.lines = 0;
        }
        if self.lines >= LINES_PER_WINDOW_MAX {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Strips the ephemeral port from a peer address.
fn host(peer: &str) -> &str {
    peer.rsplit_once(':').map_or(peer, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_refusal_is_logged_once_a_minute() {
        let mut refusals = RefusalLog::default();
        let now = Time(7_000_000_000);
        refusals.log(now, "10.0.0.1:5", Status::WrongSecret);
        let repeated = |now, peer, reason| refusals.is_repeated(now, peer, reason);
        assert!(repeated(now + WINDOW, "10.0.0.1:6", Status::WrongSecret));
        assert!(!repeated(now + WINDOW, "10.0.0.2:6", Status::WrongSecret));
        assert!(!repeated(now + WINDOW, "10.0.0.1:6", Status::Malformed));
        assert!(!repeated(now + REPEAT_INTERVAL, "10.0.0.1:6", Status::WrongSecret));
    }

    #[test]
    fn deduplicates_interleaved_hosts() {
        let mut refusals = RefusalLog::default();
        let mut now = Time(7_000_000_000);
        let peers: Vec<String> =
            (0..REMEMBERED_MAX).map(|host| format!("10.0.0.{host}:5")).collect();
        for peer in &peers {
            now = now + WINDOW;
            refusals.log(now, peer, Status::WrongSecret);
        }
        assert!(peers.iter().all(|peer| refusals.is_repeated(now, peer, Status::WrongSecret)));
    }

    #[test]
    fn refusals_beyond_the_limit_are_counted_and_not_logged() {
        let mut refusals = RefusalLog::default();
        let now = Time(7_000_000_000);
        let written = (0..1000).filter(|_| refusals.admit(now).is_some()).count();
        assert_eq!(written, LINES_PER_WINDOW_MAX as usize);
        assert_eq!(refusals.admit(now + WINDOW), Some(1000 - written as u64));
    }
}
