//! Decides whether a delegation on a frequently changed inode is worth its recall.
//!
//! An inode is *contended* once several changes have had to recall it. The leader then grants no
//! delegation on it, until one is *earned*: a session asks about the inode repeatedly, and no other
//! session changes it in between. The recall then costs less than the queries did, as in the ski
//! rental problem. One more recall makes the inode contended again.
//!
//! A directory takes four queries. A create makes three, so sessions that take turns creating files
//! earn nothing. A session that only looks paths up through the directory has its delegation back
//! right after each change. One that takes turns in changing it must first make up for its own
//! change, because its recalls are slow: they find the directory locked in its kernel. For the
//! same reason, recalling a single entry counts only if its holder made the previous change.
//!
//! If such writers make several changes per turn and do not overlap, they may still cache the
//! directory's attributes, which Linux asks for at every permission check. That recall needs no
//! lock. It starts at the next writer's first query, and so ends before that writer's change.
//!
//! A file takes two, such as a lookup and an open. A mount decides at the open whether a descriptor
//! ever uses the page cache.
//!
//! The counts are only hints. They are not replicated, and are dropped when the changes stop.
//! Conflicts are also counted for `dfs top`.

use std::collections::BTreeMap;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::activity::DirectoryActivity;

use crate::namespace::Namespace;
use crate::node::leader::hot_inodes::HotInodes;

/// The number of queries that earn a delegation on a contended directory or file.
const DIRECTORY_QUERIES: i8 = 4;
const FILE_QUERIES: i8 = 2;
/// The further queries that an alternating writer needs after its own change.
const WRITER_QUERIES: i8 = 64;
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

/// The recently recalled inodes, and the demand for the contended ones.
#[derive(Debug, Default)]
pub struct Contention {
    inodes: BTreeMap<InodeId, History>,
    /// Each session's queries since another session last changed the inode. Negative while
    /// the session makes up for its own change.
    queries: BTreeMap<(InodeId, SessionId), i8>,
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
    pub fn on_change(&mut self, now: Time, session: SessionId, ino: InodeId) {
        let Some(history) = self.inodes.get_mut(&ino) else { return };
        history.changed = now;
        if history.is_contended() {
            self.conflicts.count(now, ino);
        }
        let all = (ino, SessionId(0))..=(ino, SessionId(u64::MAX));
        let others = self.queries.range(all).filter(|(key, count)| key.1 != session && **count > 0);
        for key in Vec::from_iter(others.map(|(key, _)| *key)) {
            self.queries.remove(&key);
        }
    }

    /// Counts a query whose reply could grant a delegation on the inode. Nothing is earned while
    /// the inode `is_changing`.
    pub fn on_query(
        &mut self,
        session: SessionId,
        ino: InodeId,
        is_directory: bool,
        is_changing: bool,
    ) {
        let Some(history) = self.inodes.get_mut(&ino).filter(|it| it.is_contended()) else {
            return;
        };
        let price = if is_directory { DIRECTORY_QUERIES } else { FILE_QUERIES };
        let count = self.queries.remove(&(ino, session)).unwrap_or(0).saturating_add(1);
        if is_changing && count <= 0 {
            history.overlap = UNDISTURBED_CHANGES;
        }
        let has_space = self.queries.len() < QUERY_COUNTS_MAX;
        if !is_changing && (count >= price || !has_space) {
            history.recalls = limits::CONTENDED_RECALLS - 1;
        } else if has_space {
            self.queries.insert((ino, session), count);
        }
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
            self.queries.insert((directory, session), -WRITER_QUERIES);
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
        let is_writer = self.queries.get(&(directory, session)).is_some_and(|count| *count < 0);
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

    #[test]
    fn own_changes_do_not_reset_the_count() {
        let mut contention = Contention::default();
        contend(&mut contention, INO);
        for _ in 0..DIRECTORY_QUERIES {
            assert!(contention.is_contended(INO));
            contention.on_change(NOW, A, INO);
            contention.on_query(A, INO, true, false);
        }
        assert!(!contention.is_contended(INO));
    }

    #[test]
    fn alternating_writer_needs_more_queries() {
        let mut contention = Contention::default();
        contend(&mut contention, INO);
        for session in [A, B, A] {
            contention.on_change(NOW, session, INO);
            contention.on_entries_changed(session, INO);
        }
        for _ in 0..WRITER_QUERIES + DIRECTORY_QUERIES {
            assert!(contention.is_contended(INO));
            contention.on_query(B, INO, true, false);
        }
        assert!(!contention.is_contended(INO));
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
            contention.on_query(SessionId(session), INO, true, false);
        }
        assert!(!contention.is_contended(INO));
        contention.check_invariants();
        contention.expire(NOW + limits::CONTENDED_TIME);
        assert!(contention.inodes.is_empty() && contention.queries.is_empty());
    }
}
