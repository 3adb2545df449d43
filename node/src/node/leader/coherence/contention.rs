//! Decides whether a delegation on a frequently changed inode is worth its recall.
//!
//! An inode is *contended* once several changes have had to recall it. The leader then grants no
//! delegation on it, until one is *earned*: a session's queries about the inode add up to the
//! delegation's [price](delegation_costs).
//!
//! Queries about a file count only until another session changes it, and one more recall makes the
//! file contended again.
//!
//! A directory is earned by a session that asks more often than others change it. That session also
//! gets a [hold](super::holds), whether or not the directory is contended. Sessions that take turns
//! in changing it start from zero after each of their own changes. A create makes three queries, so
//! they earn nothing by creating files. Their recalls are slow, because those find the directory
//! locked in the kernel. For the same reason, recalling a single entry counts only if its holder
//! made the previous change.
//!
//! If such writers make several changes per turn and do not overlap, they may still cache the
//! directory's attributes, which Linux asks for at every permission check. That recall needs no
//! lock. It starts at the next writer's first query, and so ends before that writer's change.
//!
//! The counts are only hints. They are not replicated, and are dropped when the changes stop.
//! Conflicts are also counted for `dfs top`.

use std::collections::BTreeMap;

use dfs_proto::internal::delegation_costs;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::activity::DirectoryActivity;

use crate::namespace::Namespace;
use crate::node::leader::hot_inodes::HotInodes;

/// Sessions alternate in a directory until one has made this many further changes in a row.
const UNDISTURBED_CHANGES: u8 = 4;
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
    /// The last session that changed the directory's entries.
    last_writer: Option<SessionId>,
    /// How many more changes that session must make before the sessions no longer alternate.
    alternation: u8,
    /// How many more changes must run undisturbed before the writers count as taking turns.
    overlap: u8,
    /// Whether the previous turn had several changes. A single one saves too few queries.
    has_long_turns: bool,
}

impl History {
    fn is_contended(&self) -> bool {
        self.recalls >= limits::CONTENDED_RECALLS
    }
}

/// One session's demand for a delegation.
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    queries: usize,
    /// Whether the session is one of several that alternate in changing the directory.
    is_writer: bool,
}

/// A query whose reply could grant a delegation.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub session: SessionId,
    pub ino: InodeId,
    pub is_directory: bool,
    /// Whether the session has that delegation already.
    pub is_held: bool,
    /// Whether a pending operation changes the inode.
    pub is_changing: bool,
}

/// The recently recalled inodes, and the demand for the contended ones.
#[derive(Debug, Default)]
pub struct Contention {
    inodes: BTreeMap<InodeId, History>,
    queries: BTreeMap<(InodeId, SessionId), Demand>,
    conflicts: HotInodes,
}

impl Contention {
    /// Called once for a change that recalls the inode, from however many sessions.
    pub fn on_recall(&mut self, now: Time, ino: InodeId) {
        if let Some(history) = self.track(now, ino) {
            history.recalls = history.recalls.saturating_add(1);
        }
    }

    /// Whether recalling one of the directory's entries from `holder` counts as a recall of the
    /// directory. Starts to track its writers, to know that the next time.
    pub fn counts_entry_recall(
        &mut self,
        now: Time,
        holder: SessionId,
        directory: InodeId,
    ) -> bool {
        self.track(now, directory).is_some_and(|history| history.last_writer == Some(holder))
    }

    /// The inode's history, unless the table is full.
    fn track(&mut self, now: Time, ino: InodeId) -> Option<&mut History> {
        if self.inodes.len() >= CONTENDED_INODES_MAX && !self.inodes.contains_key(&ino) {
            return None;
        }
        let history = self.inodes.entry(ino).or_default();
        history.changed = now;
        Some(history)
    }

    /// Called when an operation of `session` begins to change the inode. Queries count from here,
    /// because they show as much demand while the change waits for its recalls as afterwards.
    /// `is_single_change` holds for a directory, unless it is being write-delegated.
    pub fn on_change(
        &mut self,
        now: Time,
        session: SessionId,
        ino: InodeId,
        is_single_change: bool,
    ) {
        let Some(history) = self.inodes.get_mut(&ino) else { return };
        history.changed = now;
        if history.is_contended() {
            self.conflicts.count(now, ino);
        }

        // Even with a delegation, a session would have to ask once after each change.
        let mut unused = Vec::new();
        let all = (ino, SessionId(0))..=(ino, SessionId(u64::MAX));
        for (key, demand) in self.queries.range_mut(all).filter(|(key, _)| key.1 != session) {
            demand.queries = if is_single_change { demand.queries.saturating_sub(1) } else { 0 };
            if demand.queries == 0 && !demand.is_writer {
                unused.push(*key);
            }
        }
        for key in unused {
            self.queries.remove(&key);
        }
    }

    /// Counts a query. Returns whether it has earned the delegation on a directory.
    pub fn on_query(&mut self, query: Candidate) -> bool {
        let Candidate { session, ino, is_directory, is_held, is_changing } = query;
        let Some(history) = self.inodes.get_mut(&ino) else { return false };
        let lacks_directory = is_directory && (is_changing || !is_held);
        if !history.is_contended() && !lacks_directory {
            return false;
        }

        let mut demand = self.queries.remove(&(ino, session)).unwrap_or_default();
        demand.queries += 1;
        if is_changing && demand.is_writer {
            history.overlap = UNDISTURBED_CHANGES;
        }

        let price = match is_directory {
            true => delegation_costs::BUSY_DIRECTORY,
            false => delegation_costs::BUSY_FILE,
        };
        let has_space = self.queries.len() < QUERY_COUNTS_MAX;
        let is_earned = !is_changing && (demand.queries >= price || !has_space);
        if is_earned {
            history.recalls = if is_directory { 0 } else { limits::CONTENDED_RECALLS - 1 };
        } else if has_space {
            self.queries.insert((ino, session), demand);
        }
        is_earned && is_directory && has_space
    }

    /// Called when an operation of the session has changed entries in the directory.
    pub fn on_entries_changed(&mut self, session: SessionId, directory: InodeId) {
        let Some(history) = self.inodes.get_mut(&directory) else { return };
        history.alternation = history.alternation.saturating_sub(1);
        history.overlap = history.overlap.saturating_sub(1);
        let last_writer = history.last_writer.replace(session);
        if history.is_contended() && last_writer.is_some_and(|last| last != session) {
            history.has_long_turns = history.alternation < UNDISTURBED_CHANGES - 1;
            history.alternation = UNDISTURBED_CHANGES;
        }
        if history.alternation > 0 && self.queries.len() < QUERY_COUNTS_MAX {
            self.queries.insert((directory, session), Demand { queries: 0, is_writer: true });
        }
    }

    /// Whether sessions take turns changing the directory. One that got the write delegation would
    /// list thousands of entries, only to lose it immediately.
    pub fn has_alternating_writers(&self, directory: InodeId) -> bool {
        self.inodes.get(&directory).is_some_and(|history| history.alternation > 0)
    }

    /// If the session is one of several that change the directory one after another, returns the
    /// one that had the last turn.
    pub fn last_turn(&self, session: SessionId, directory: InodeId) -> Option<SessionId> {
        let history =
            self.inodes.get(&directory).filter(|it| it.is_contended() && it.overlap == 0)?;
        let is_writer = self.queries.get(&(directory, session)).is_some_and(|it| it.is_writer);
        history.last_writer.filter(|_| is_writer && history.has_long_turns)
    }

    pub fn is_contended(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(History::is_contended)
    }

    /// Counts a recall or a blocked lock request for [`Self::report`].
    pub fn on_conflict(&mut self, now: Time, ino: InodeId) {
        self.conflicts.count(now, ino);
    }

    /// The paths with the most conflicts. Changes to a contended inode count too, because they go
    /// without a delegation instead of recalling one.
    pub fn report(&self, now: Time, namespace: &Namespace) -> Vec<DirectoryActivity> {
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
    pub fn expire(&mut self, now: Time) {
        self.inodes.retain(|_, history| now.since(history.changed) < limits::CONTENDED_TIME);
        self.queries.retain(|(ino, _), _| self.inodes.contains_key(ino));
    }

    pub fn check_invariants(&self) {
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

    fn ask(contention: &mut Contention, session: SessionId) -> bool {
        let (is_directory, is_held, is_changing) = (true, false, false);
        contention.on_query(Candidate { session, ino: INO, is_directory, is_held, is_changing })
    }

    #[test]
    fn own_changes_do_not_reset_the_count() {
        let mut contention = Contention::default();
        contend(&mut contention, INO);
        for _ in 0..delegation_costs::BUSY_DIRECTORY {
            assert!(contention.is_contended(INO));
            contention.on_change(NOW, A, INO, true);
            ask(&mut contention, A);
        }
        assert!(!contention.is_contended(INO));
    }

    #[test]
    fn reader_must_ask_more_often_than_others_change() {
        for (queries, is_single_change, is_earned) in
            [(1, true, false), (2, true, true), (7, false, false), (8, false, true)]
        {
            let mut contention = Contention::default();
            contend(&mut contention, INO);
            for _ in 0..20 {
                contention.on_change(NOW, A, INO, is_single_change);
                (0..queries).for_each(|_| _ = ask(&mut contention, B));
            }
            assert_eq!(!contention.is_contended(INO), is_earned, "{queries} queries per change");
        }
    }

    #[test]
    fn alternating_writers_start_from_zero() {
        let mut contention = Contention::default();
        contend(&mut contention, INO);
        contention.on_entries_changed(B, INO);
        for session in [A, B].into_iter().cycle().take(20) {
            assert!((1..delegation_costs::BUSY_DIRECTORY).all(|_| !ask(&mut contention, session)));
            contention.on_change(NOW, session, INO, true);
            contention.on_entries_changed(session, INO);
        }
        assert!((0..delegation_costs::BUSY_DIRECTORY).any(|_| ask(&mut contention, A)));
    }

    #[test]
    fn alternation_ends_with_undisturbed_changes() {
        let mut contention = Contention::default();
        contend(&mut contention, INO);
        contention.on_entries_changed(A, INO);
        assert!(!contention.has_alternating_writers(INO));
        contention.on_entries_changed(B, INO);
        for _ in 0..UNDISTURBED_CHANGES {
            assert!(contention.has_alternating_writers(INO));
            contention.on_entries_changed(B, INO);
        }
        assert!(!contention.has_alternating_writers(INO));
    }

    #[test]
    fn tables_are_bounded() {
        let mut contention = Contention::default();
        let excess = InodeId(CONTENDED_INODES_MAX as u64 + 1);
        assert!((1..excess.0).all(|ino| contend(&mut contention, InodeId(ino))));
        assert!(!contend(&mut contention, excess));
        for session in 0..=QUERY_COUNTS_MAX as u64 {
            assert!(contention.is_contended(INO));
            ask(&mut contention, SessionId(session));
        }
        assert!(!contention.is_contended(INO));
        contention.check_invariants();
        contention.expire(NOW + limits::CONTENDED_TIME);
        assert!(contention.inodes.is_empty() && contention.queries.is_empty());
    }
}
