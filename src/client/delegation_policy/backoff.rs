//! Decides when to request a write delegation on a file: after repeated writes, with exponential
//! backoff under contention.
//!
//! A `stat` or `read` on another client makes the writer commit and return its delegation. The
//! writer then writes through for a short time before it asks again. If several clients keep
//! accessing the file, each delegation costs more than it saves. The delay therefore doubles
//! whenever a delegation is held for less time than the delay before it. There is no delay if a
//! reader recalls a delegation that has already saved many round trips.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::WINDOW;

/// Minimum and maximum delay before a lost or refused delegation is requested again.
const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(10);
/// This many buffered writes save far more than a recall and the next request cost.
const PAID_OFF_WRITES: u64 = 64;
/// How many locks do not count toward a request, after a delegation that locks have not used.
const IGNORED_LOCKS: u32 = 32;
/// Maximum number of files in the table.
const FILES_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, Default)]
struct History {
    /// Consecutive writes, each within `WINDOW` of the last, since the previous request.
    writes: u32,
    /// When the file was last written.
    last: Time,
    /// Earliest time for the next request.
    not_before: Time,
    /// The last backoff delay, or 0.
    delay: Duration,
    /// When the current delegation was granted.
    granted: Option<Time>,
    /// Number of writes that were buffered under it.
    buffered: u64,
    /// Whether a lock went to the leader, and none has been granted locally since.
    locks_remotely: bool,
    /// How many more locks do not count toward a request.
    ignored_locks: u32,
}

/// Write history and backoff state of files that were written without a delegation.
#[derive(Debug, Default)]
pub(super) struct AcquisitionBackoff(BTreeMap<InodeId, History>);

impl AcquisitionBackoff {
    /// Records a write without a delegation. Returns whether to request one now.
    pub(super) fn on_written(&mut self, now: Time, ino: InodeId) -> bool {
        let history = self.history(now, ino);
        history.writes = if now.since(history.last) <= WINDOW { history.writes + 1 } else { 1 };
        history.last = now;
        let request_now = history.writes >= 2 && now >= history.not_before;
        if request_now {
            history.writes = 0;
        }
        request_now
    }

    /// Records an exclusive lock that goes to the leader. Returns whether it counts like a write.
    pub(super) fn on_remote_lock(&mut self, now: Time, ino: InodeId) -> bool {
        let history = self.history(now, ino);
        history.locks_remotely = true;
        history.ignored_locks = history.ignored_locks.saturating_sub(1);
        history.ignored_locks == 0
    }

    pub(super) fn on_local_lock(&mut self, ino: InodeId) {
        self.0.entry(ino).and_modify(|history| history.locks_remotely = false);
    }

    /// Whether the backoff delay has passed.
    pub(super) fn may_request(&self, now: Time, ino: InodeId) -> bool {
        self.0.get(&ino).is_none_or(|history| now >= history.not_before)
    }

    /// Backs off after the delegation was recalled or refused.
    pub(super) fn on_lost(&mut self, now: Time, ino: InodeId) {
        let history = self.history(now, ino);
        // Clients that take turns locking a file may do so more slowly than any delay.
        if history.granted.is_some() && history.locks_remotely && history.buffered == 0 {
            history.ignored_locks = IGNORED_LOCKS;
        }
        let held = history.granted.take().map_or(Duration::ZERO, |since| now.since(since));
        let is_contended = held < history.delay;
        let delay = if is_contended { DELAY_MAX.min(2 * history.delay) } else { DELAY_MIN };
        history.delay = delay;
        history.not_before = now + delay;
        history.buffered = 0;
    }

    pub(super) fn on_buffered(&mut self, ino: InodeId) {
        self.0.entry(ino).and_modify(|history| history.buffered += 1);
    }

    /// Like [`Self::on_lost`], for a recall on behalf of a reader.
    pub(super) fn on_lost_to_reader(&mut self, now: Time, ino: InodeId) {
        match self.0.get_mut(&ino).filter(|history| history.buffered >= PAID_OFF_WRITES) {
            Some(history) => *history = History { delay: DELAY_MIN / 2, ..History::default() },
            None => self.on_lost(now, ino),
        }
    }

    /// Allows the next request at once.
    pub(super) fn forget(&mut self, ino: InodeId) {
        self.0.remove(&ino);
    }

    /// Records the outcome of a delegation request.
    pub(super) fn on_reply(&mut self, now: Time, ino: InodeId, granted: bool) {
        if !granted {
            return self.on_lost(now, ino);
        }
        match self.0.get_mut(&ino) {
            Some(history) if history.delay > Duration::ZERO || history.locks_remotely => {
                history.granted = Some(now)
            }
            _ => _ = self.0.remove(&ino),
        }
    }

    fn history(&mut self, now: Time, ino: InodeId) -> &mut History {
        if self.0.len() >= FILES_MAX && !self.0.contains_key(&ino) {
            self.0.clear();
        }
        self.0.entry(ino).or_insert(History { last: now, ..History::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(3);

    fn at(millis: u64) -> Time {
        Time((100_000 + millis) * 1_000_000)
    }

    /// Writes every millisecond, and returns the time at which a delegation is requested.
    fn requested(files: &mut AcquisitionBackoff, from: u64) -> u64 {
        (from..)
            .find(|millis| files.on_written(at(*millis), FILE))
            .expect("a delegation is requested eventually")
    }

    #[test]
    fn second_consecutive_write_requests_delegation() {
        let mut files = AcquisitionBackoff::default();
        assert!(!files.on_written(at(0), FILE));
        assert!(!files.on_written(at(5000), FILE), "the previous write is older than `WINDOW`");
        assert!(files.on_written(at(5001), FILE));
    }

    #[test]
    fn occasional_recall_causes_minimum_backoff() {
        let mut files = AcquisitionBackoff::default();
        let mut now = 0;
        for _ in 0..5 {
            files.on_lost(at(now), FILE);
            assert_eq!(requested(&mut files, now), now + 100);
            files.on_reply(at(now + 101), FILE, true);
            now += 1000;
        }
    }

    #[test]
    fn backoff_doubles_under_contention() {
        let mut files = AcquisitionBackoff::default();
        let mut now = 0;
        files.on_lost(at(now), FILE);
        for (round, delay) in [100, 200, 400, 800, 1600, 3200, 6400, 10_000].into_iter().enumerate()
        {
            assert_eq!(requested(&mut files, now), now + delay);
            now += delay + 5;
            let granted = round % 2 == 0;
            files.on_reply(at(now), FILE, granted);
            if granted {
                files.on_lost(at(now), FILE);
            }
        }
        assert_eq!(requested(&mut files, now), now + 10_000);
        files.on_reply(at(now + 10_001), FILE, true);
        files.on_lost(at(now + 20_001), FILE);
        assert_eq!(requested(&mut files, now + 20_001), now + 20_101, "backoff is reset");
    }
}
