//! Minimum hold times for the readers of a delegated directory, as GFS2 has for its locks.
//!
//! A session that has had to recall the write delegation gets as much time as the return took,
//! which is enough for the other queries of its system call. Otherwise the writer would acquire the
//! directory again between any two of them.
//!
//! A hold only delays a request for the write delegation, at most once. Nothing relies on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::recalls::OpId;

/// A delayed request must be answered before its client repeats it.
const HOLD_MAX: Duration = limits::ATTEMPT_TIMEOUT.checked_div(4).unwrap();
/// Further directories get no holds.
const HOLDS_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// When the hold on each directory ends.
    directories: BTreeMap<InodeId, Time>,
    /// The delayed operations, by the end of their hold. Some may have been canceled since.
    waiting: BTreeSet<(Time, OpId)>,
}

impl Holds {
    /// Called when a writer has returned the directory for a reader, which `took` this long after
    /// its last commit.
    pub(crate) fn on_writer_recalled(&mut self, now: Time, directory: InodeId, took: Duration) {
        if self.directories.len() < HOLDS_MAX || self.directories.contains_key(&directory) {
            self.directories.insert(directory, now + took.min(HOLD_MAX));
        }
    }

    /// Returns whether a request for these write delegations must wait until [`Self::pop_due`]
    /// returns it.
    pub(crate) fn delay(&mut self, now: Time, id: OpId, acquired: &[InodeId]) -> bool {
        let mut holds = acquired.iter().filter_map(|ino| self.directories.get(ino));
        let Some(&until) = holds.find(|until| now < **until) else { return false };

        tracing::debug!(session = %id.session, "delaying a write delegation for a reader");
        self.waiting.insert((until, id));
        true
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.waiting.first().map_or(Time::NEVER, |(until, _)| *until)
    }

    /// Returns an operation whose wait is over.
    pub(crate) fn pop_due(&mut self, now: Time) -> Option<OpId> {
        if now < self.next_deadline() {
            return None;
        }
        self.waiting.pop_first().map(|(_, id)| id)
    }

    pub(crate) fn expire(&mut self, now: Time) {
        self.directories.retain(|_, until| now < *until);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{RequestNumber, SessionId};

    use super::*;

    const WRITER: OpId = OpId::new(SessionId(2), RequestNumber(1));
    const DIRECTORY: InodeId = InodeId(7);
    const NOW: Time = Time(1_000_000_000);

    #[test]
    fn slow_recall_delays_only_the_next_write_delegation_and_not_for_long() {
        let mut holds = Holds::default();
        holds.on_writer_recalled(NOW, DIRECTORY, 100 * HOLD_MAX);
        assert!(!holds.delay(NOW, WRITER, &[]));
        assert!(holds.delay(NOW, WRITER, &[DIRECTORY]));
        assert_eq!(holds.pop_due(NOW + HOLD_MAX / 2), None);
        assert_eq!(holds.pop_due(NOW + HOLD_MAX), Some(WRITER));
    }

    #[test]
    fn table_is_bounded() {
        let mut holds = Holds::default();
        (0..=HOLDS_MAX as u64)
            .for_each(|ino| holds.on_writer_recalled(NOW, InodeId(ino), HOLD_MAX));
        assert_eq!(holds.directories.len(), HOLDS_MAX);
        holds.expire(NOW + HOLD_MAX);
        assert!(holds.directories.is_empty());
    }
}
