//! Minimum hold times for the readers of a busy directory, as GFS2 has for its locks.
//!
//! Linux needs a directory's attributes for every path through it, and each change recalls them. A
//! delegation that is recalled at once saves nothing, so `ls -l` would take a round trip per file.
//! Two kinds of reader therefore get some time in which changes wait:
//!
//! - A session that has [earned](super::contention) the delegation keeps it for [`EARNED_HOLD`].
//!   The writers then get as much time as they have waited, so readers that never stop can take at
//!   most half of it.
//! - A session that has had to recall the write delegation gets as much time as the return took,
//!   which is enough for the other queries of its system call. Only requests for the write
//!   delegation wait for that.
//!
//! A hold only delays admission, at most once per operation. Nothing relies on it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};

use super::lock_set::LockSet;
use super::recalls::OpId;

/// Enough for several hundred system calls from the cache.
const EARNED_HOLD: Duration = Duration::from_millis(30);
/// A delayed request must be answered before its client repeats it.
const HOLD_MAX: Duration = limits::ATTEMPT_TIMEOUT.checked_div(4).unwrap();
/// Further directories get no holds.
const HOLDS_MAX: usize = 1 << 14;

#[derive(Debug, Default)]
struct Hold {
    /// The session that has earned the hold. `None` after the recall of a writer.
    earner: Option<SessionId>,
    until: Time,
    /// When the writers' turn ends.
    turn_until: Time,
}

#[derive(Debug, Default)]
pub struct Holds {
    directories: BTreeMap<InodeId, Hold>,
    /// The delayed operations, by the end of their hold. Some may have been canceled since.
    waiting: BTreeSet<(Time, InodeId, OpId)>,
}

impl Holds {
    pub fn on_earned(&mut self, now: Time, session: SessionId, directory: InodeId) {
        if self.directories.get(&directory).is_none_or(|hold| hold.turn_until <= now) {
            let until = now + EARNED_HOLD;
            self.begin(directory, Hold { earner: Some(session), until, turn_until: until });
        }
    }

    /// Called when a writer has returned the directory for a reader, which `took` this long after
    /// its last commit.
    pub fn on_writer_recalled(&mut self, now: Time, directory: InodeId, took: Duration) {
        let turn_until = self.directories.get(&directory).map_or(now, |hold| hold.turn_until);
        self.begin(directory, Hold { earner: None, until: now + took.min(HOLD_MAX), turn_until });
    }

    fn begin(&mut self, directory: InodeId, hold: Hold) {
        if self.directories.len() < HOLDS_MAX || self.directories.contains_key(&directory) {
            self.directories.insert(directory, hold);
        }
    }

    /// Returns whether the operation must wait until [`Self::pop_due`] returns it.
    pub fn delay(&mut self, now: Time, id: OpId, lock_set: &LockSet) -> bool {
        for &(ino, _) in &lock_set.changes {
            let Some(hold) = self.directories.get_mut(&ino).filter(|hold| now < hold.until) else {
                continue;
            };
            match hold.earner {
                Some(earner) if earner == id.session => self.end(now, ino),
                None if !lock_set.acquires.contains(&ino) => {}
                earner => {
                    tracing::debug!(session = %id.session, %ino, "delaying a change for a reader");
                    if earner.is_some() {
                        hold.turn_until = hold.turn_until.max(hold.until + hold.until.since(now));
                    }
                    self.waiting.insert((hold.until, ino, id));
                    return true;
                }
            }
        }
        false
    }

    /// Ends a hold early, because its reader has turned into a writer.
    fn end(&mut self, now: Time, directory: InodeId) {
        let Some(hold) = self.directories.get_mut(&directory) else { return };
        let until = std::mem::replace(&mut hold.until, now);
        hold.turn_until = hold.turn_until - until.since(now);

        let all = (until, directory, OpId::MIN)..=(until, directory, OpId::MAX);
        for (_, _, id) in Vec::from_iter(self.waiting.range(all).copied()) {
            self.waiting.remove(&(until, directory, id));
            self.waiting.insert((now, directory, id));
        }
    }

    pub fn next_deadline(&self) -> Time {
        self.waiting.first().map_or(Time::NEVER, |(until, ..)| *until)
    }

    /// Returns an operation whose wait is over.
    pub fn pop_due(&mut self, now: Time) -> Option<OpId> {
        if now < self.next_deadline() {
            return None;
        }
        self.waiting.pop_first().map(|(.., id)| id)
    }

    pub fn expire(&mut self, now: Time) {
        self.directories.retain(|_, hold| now < hold.until.max(hold.turn_until));
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{Delegation, RequestNumber};

    use super::*;

    const READER: OpId = OpId::new(SessionId(1), RequestNumber(1));
    const WRITER: OpId = OpId::new(SessionId(2), RequestNumber(1));
    const DIRECTORY: InodeId = InodeId(7);
    const NOW: Time = Time(1_000_000_000);

    fn change() -> LockSet {
        LockSet { changes: vec![(DIRECTORY, Delegation::NAMES)], ..LockSet::default() }
    }

    #[test]
    fn writers_get_as_much_time_as_they_have_waited() {
        let mut holds = Holds::default();
        holds.on_earned(NOW, READER.session, DIRECTORY);
        assert!(holds.delay(NOW, WRITER, &change()));
        assert_eq!(holds.pop_due(NOW + EARNED_HOLD / 2), None);
        assert_eq!(holds.pop_due(NOW + EARNED_HOLD), Some(WRITER));

        for (now, is_delayed) in [(NOW + EARNED_HOLD * 3 / 2, false), (NOW + 2 * EARNED_HOLD, true)]
        {
            holds.expire(now);
            holds.on_earned(now, READER.session, DIRECTORY);
            assert_eq!(holds.delay(now, WRITER, &change()), is_delayed);
        }
    }

    #[test]
    fn own_change_ends_a_hold() {
        let mut holds = Holds::default();
        holds.on_earned(NOW, READER.session, DIRECTORY);
        assert!(holds.delay(NOW, WRITER, &change()));
        assert!(!holds.delay(NOW, READER, &change()));
        assert_eq!(holds.pop_due(NOW), Some(WRITER));
    }

    #[test]
    fn slow_recall_delays_only_the_next_write_delegation_and_not_for_long() {
        let mut holds = Holds::default();
        holds.on_writer_recalled(NOW, DIRECTORY, 100 * HOLD_MAX);
        assert!(!holds.delay(NOW, WRITER, &change()));
        assert!(holds.delay(NOW, WRITER, &LockSet { acquires: vec![DIRECTORY], ..change() }));
        assert_eq!(holds.next_deadline(), NOW + HOLD_MAX);
    }

    #[test]
    fn table_is_bounded() {
        let mut holds = Holds::default();
        (0..=HOLDS_MAX as u64).for_each(|ino| holds.on_earned(NOW, READER.session, InodeId(ino)));
        assert_eq!(holds.directories.len(), HOLDS_MAX);
        holds.expire(NOW + EARNED_HOLD);
        assert!(holds.directories.is_empty());
    }
}
