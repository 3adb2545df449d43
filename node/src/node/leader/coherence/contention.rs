//! Decides whether a delegation on a frequently changed file is worth its recall.
//!
//! A file is *contended* once several changes have had to recall it. The leader then grants no
//! delegation on it, until one is *earned*: a session's queries about the file add up to the
//! delegation's [price](delegation_costs). Queries count only until another session changes the
//! file, and one more recall makes it contended again. For directories, see
//! [`super::busy_directories`].
//!
//! The counts are only hints. They are not replicated, and are dropped when the changes stop.
//! Conflicts are also counted for `dfs top`.

use std::collections::BTreeMap;

use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::activity::DirectoryActivity;
use dfs_proto::{delegation_costs, limits};

use crate::namespace::Namespace;
use crate::node::leader::hot_inodes::HotInodes;

/// Maximum number of inodes whose recalls are counted. Others never become contended.
const CONTENDED_INODES_MAX: usize = 1 << 14;
/// Maximum number of query counts. A query that cannot be counted earns its delegation.
const QUERY_COUNTS_MAX: usize = 1 << 16;
/// Fewer conflicts per minute are not reported: handing a file to another mount causes one or two.
const REPORTED_RATE_MIN: u64 = 30;

#[derive(Debug, Default)]
struct History {
    /// Number of changes that have recalled the inode.
    recalls: u32,
    changed: Time,
}

impl History {
    fn is_contended(&self) -> bool {
        self.recalls >= limits::CONTENDED_RECALLS
    }
}

/// The recently recalled inodes, and the demand for the contended ones.
#[derive(Debug, Default)]
pub(crate) struct Contention {
    inodes: BTreeMap<InodeId, History>,
    queries: BTreeMap<(InodeId, SessionId), usize>,
    conflicts: HotInodes,
}

impl Contention {
    /// Called once for a change that recalls the inode, from however many sessions.
    pub(crate) fn on_recall(&mut self, now: Time, ino: InodeId) {
        if self.inodes.len() < CONTENDED_INODES_MAX || self.inodes.contains_key(&ino) {
            let history = self.inodes.entry(ino).or_default();
            (history.recalls, history.changed) = (history.recalls.saturating_add(1), now);
        }
    }

    /// Called when an operation of `session` begins to change the file. Queries count from here,
    /// because they show as much demand while the change waits for its recalls as afterwards.
    pub(crate) fn on_change(&mut self, now: Time, session: SessionId, ino: InodeId) {
        let Some(history) = self.inodes.get_mut(&ino) else { return };
        history.changed = now;
        if history.is_contended() {
            self.conflicts.count(now, ino);
        }

        let all = (ino, SessionId(0))..=(ino, SessionId(u64::MAX));
        let others = self.queries.range(all).map(|(key, _)| *key).filter(|key| key.1 != session);
        for key in Vec::from_iter(others) {
            self.queries.remove(&key);
        }
    }

    /// Counts a query about a file. Nothing is earned while a pending operation `is_changing` it.
    pub(crate) fn on_query(&mut self, session: SessionId, ino: InodeId, is_changing: bool) {
        let Some(history) = self.inodes.get_mut(&ino).filter(|it| it.is_contended()) else {
            return;
        };

        let queries = self.queries.remove(&(ino, session)).unwrap_or_default() + 1;
        let has_space = self.queries.len() < QUERY_COUNTS_MAX;
        if !is_changing && (queries >= delegation_costs::BUSY_FILE || !has_space) {
            history.recalls = limits::CONTENDED_RECALLS - 1;
        } else if has_space {
            self.queries.insert((ino, session), queries);
        }
    }

    pub(crate) fn is_contended(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(History::is_contended)
    }

    /// Counts a recall, a blocked lock request or a change in a busy directory, for the report.
    pub(crate) fn on_conflict(&mut self, now: Time, ino: InodeId) {
        self.conflicts.count(now, ino);
    }

    /// The paths with the most conflicts. Changes to a contended inode count too, because they go
    /// without a delegation instead of recalling one.
    pub(crate) fn report(&self, now: Time, namespace: &Namespace) -> Vec<DirectoryActivity> {
        let rates = self.conflicts.rates(now);
        let rates = rates.filter(|&(ino, rate)| rate >= REPORTED_RATE_MIN && namespace.exists(ino));
        let report = rates.take(limits::BUSY_DIRECTORIES_MAX).map(|(ino, per_minute)| {
            let mut visits = limits::COMMAND_VISITS_MAX;
            let path = namespace.path_of(ino, &mut visits, limits::BUSY_PATH_BYTES_MAX);
            let path = if path == "..." { format!("... (inode {})", ino.0) } else { path };
            DirectoryActivity { path, per_minute }
        });
        report.collect()
    }

    /// Drops the counts of the inodes that have stopped changing.
    pub(crate) fn expire(&mut self, now: Time) {
        self.inodes.retain(|_, history| now.since(history.changed) < limits::CONTENDED_TIME);
        self.queries.retain(|(ino, _), _| self.inodes.contains_key(ino));
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.inodes.len() <= CONTENDED_INODES_MAX);
        assert!(self.queries.len() <= QUERY_COUNTS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const INO: InodeId = InodeId(7);
    const NOW: Time = Time(1_000_000_000);

    fn contend(contention: &mut Contention, ino: InodeId) -> bool {
        (0..limits::CONTENDED_RECALLS).for_each(|_| contention.on_recall(NOW, ino));
        contention.is_contended(ino)
    }

    #[test]
    fn only_changes_by_others_reset_the_count() {
        for (writer, is_earned) in [(A, true), (B, false)] {
            let mut contention = Contention::default();
            contend(&mut contention, INO);
            for _ in 0..delegation_costs::BUSY_FILE {
                assert!(contention.is_contended(INO));
                contention.on_change(NOW, writer, INO);
                contention.on_query(A, INO, false);
            }
            assert_eq!(!contention.is_contended(INO), is_earned);
        }
    }

    #[test]
    fn tables_are_bounded() {
        let mut contention = Contention::default();
        let excess = InodeId(CONTENDED_INODES_MAX as u64 + 1);
        assert!((1..excess.0).all(|ino| contend(&mut contention, InodeId(ino))));
        assert!(!contend(&mut contention, excess));
        for session in 0..=QUERY_COUNTS_MAX as u64 {
            assert!(contention.is_contended(INO));
            contention.on_query(SessionId(session), INO, false);
        }
        assert!(!contention.is_contended(INO));
        contention.check_invariants();
        contention.expire(NOW + limits::CONTENDED_TIME);
        assert!(contention.inodes.is_empty() && contention.queries.is_empty());
    }
}
