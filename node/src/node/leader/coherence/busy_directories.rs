//! Finds the directories whose entries keep changing while several sessions use them.
//!
//! A change is *shared* if another session has used the directory since the previous change, or had
//! to be recalled for it. After a few of those the directory is *busy*, until there has been none
//! for [`limits::CONTENDED_TIME`]. Sessions then get a
//! [search delegation](dfs_proto::wire::search) on it.
//!
//! Only *readers* keep their cached entries, which are then recalled one by one. A writer loses all
//! of them to the next change by another, because its recalls are slow: they find the directory
//! locked in its kernel.
//!
//! The leader does not see a session that only searches. So the state ends even if one writer goes
//! on, which then gets its caches back unless the others return.
//!
//! The table is not replicated. Sessions drop their search delegations when the leader changes.

use std::collections::BTreeMap;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};

/// Sessions alternate in a directory until one has made this many further changes in a row.
const UNDISTURBED_CHANGES: u8 = 4;
/// A change needs only a few queries. This many per writer without one show that others read.
const READS_PER_WRITER: usize = 4;
/// Further directories do not become busy.
const CHANGED_DIRECTORIES_MAX: usize = 1 << 14;
/// With more writers than this, every session counts as one.
const WRITERS_MAX: usize = 32;

#[derive(Debug)]
struct Directory {
    shared_changes: u32,
    /// When the last shared change was applied, or else the first change.
    changed: Time,
    writers: Vec<SessionId>,
    last_writer: SessionId,
    /// Whether another session has asked about it since the last change.
    has_reader: bool,
    /// The queries of all sessions since the last change.
    queries: usize,
    /// How many more changes the last writer must make before the sessions no longer alternate.
    alternation: u8,
}

impl Directory {
    fn is_busy(&self) -> bool {
        self.shared_changes >= limits::CONTENDED_RECALLS
    }
}

/// The directories whose entries the leader has changed recently.
#[derive(Debug, Default)]
pub(crate) struct BusyDirectories(BTreeMap<InodeId, Directory>);

impl BusyDirectories {
    pub(crate) fn is_busy(&self, directory: InodeId) -> bool {
        self.0.get(&directory).is_some_and(Directory::is_busy)
    }

    /// Whether the directory is busy, and the session is one of those that have changed it.
    pub(crate) fn is_writer(&self, session: SessionId, directory: InodeId) -> bool {
        let busy = self.0.get(&directory).filter(|it| it.is_busy());
        busy.is_some_and(|it| it.writers.len() > WRITERS_MAX || it.writers.contains(&session))
    }

    /// Whether sessions take turns changing the directory. One that got the write delegation would
    /// list thousands of entries, only to lose it immediately.
    pub(crate) fn has_alternating_writers(&self, directory: InodeId) -> bool {
        self.0.get(&directory).is_some_and(|it| it.alternation > 0)
    }

    /// Whether the queries since the last change have paid for recalling cached entries.
    pub(crate) fn is_mostly_read(&self, directory: InodeId) -> bool {
        self.0.get(&directory).is_some_and(|it| it.queries > READS_PER_WRITER * it.writers.len())
    }

    pub(crate) fn on_query(&mut self, session: SessionId, directory: InodeId) {
        let Some(directory) = self.0.get_mut(&directory) else { return };
        directory.has_reader |= directory.last_writer != session;
        directory.queries += 1;
    }

    /// Called when an operation of the session has changed entries in the directory.
    pub(crate) fn on_entries_changed(
        &mut self,
        now: Time,
        session: SessionId,
        ino: InodeId,
        was_recalled: bool,
    ) {
        if self.0.len() >= CHANGED_DIRECTORIES_MAX && !self.0.contains_key(&ino) {
            return;
        }
        let directory = self.0.entry(ino).or_insert(Directory {
            shared_changes: 0,
            changed: now,
            writers: Vec::new(),
            last_writer: session,
            has_reader: false,
            queries: 0,
            alternation: 0,
        });
        if directory.writers.len() <= WRITERS_MAX && !directory.writers.contains(&session) {
            directory.writers.push(session);
        }

        directory.queries = 0;
        let had_reader = std::mem::take(&mut directory.has_reader);
        let is_new_writer = std::mem::replace(&mut directory.last_writer, session) != session;
        if was_recalled || had_reader || is_new_writer {
            directory.shared_changes = directory.shared_changes.saturating_add(1);
            directory.changed = now;
        }
        directory.alternation = match directory.is_busy() && is_new_writer {
            true => UNDISTURBED_CHANGES,
            false => directory.alternation.saturating_sub(1),
        };
    }

    pub(crate) fn forget_other_writers(&mut self, session: SessionId, directory: InodeId) {
        self.0.entry(directory).and_modify(|it| it.writers.retain(|writer| *writer == session));
    }

    /// Forgets the directories without recent shared changes. Returns those that were busy.
    pub(crate) fn take_quiet(&mut self, now: Time) -> Vec<InodeId> {
        let mut were_busy = Vec::new();
        self.0.retain(|ino, directory| {
            let is_quiet = now.since(directory.changed) >= limits::CONTENDED_TIME;
            were_busy.extend((is_quiet && directory.is_busy()).then_some(*ino));
            !is_quiet
        });
        were_busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const INO: InodeId = InodeId(7);
    const NOW: Time = Time(1_000_000_000);

    fn make_busy(directories: &mut BusyDirectories, ino: InodeId) -> bool {
        (0..limits::CONTENDED_RECALLS)
            .for_each(|_| directories.on_entries_changed(NOW, A, ino, true));
        directories.is_busy(ino)
    }

    #[test]
    fn only_other_sessions_make_a_directory_busy() {
        for (reader, is_busy) in [(A, false), (B, true)] {
            let mut directories = BusyDirectories::default();
            for _ in 0..=limits::CONTENDED_RECALLS {
                directories.on_query(reader, INO);
                directories.on_entries_changed(NOW, A, INO, false);
            }
            assert_eq!(directories.is_busy(INO), is_busy);
        }
    }

    #[test]
    fn lone_writer_does_not_keep_a_directory_busy() {
        let mut directories = BusyDirectories::default();
        assert!(make_busy(&mut directories, INO));

        let half = limits::CONTENDED_TIME / 2;
        directories.on_entries_changed(NOW + half, A, INO, false);
        assert_eq!(directories.take_quiet(NOW + half), []);
        assert_eq!(directories.take_quiet(NOW + limits::CONTENDED_TIME), [INO]);
        assert!(!directories.is_busy(INO));
    }

    #[test]
    fn a_directory_is_mostly_read_until_the_next_change() {
        let mut directories = BusyDirectories::default();
        make_busy(&mut directories, INO);
        for _ in 0..=READS_PER_WRITER {
            assert!(!directories.is_mostly_read(INO));
            directories.on_query(A, INO);
        }
        assert!(directories.is_mostly_read(INO));

        directories.on_entries_changed(NOW, A, INO, false);
        assert!(!directories.is_mostly_read(INO));
    }

    #[test]
    fn alternation_ends_with_undisturbed_changes() {
        let mut directories = BusyDirectories::default();
        make_busy(&mut directories, INO);
        assert!(!directories.has_alternating_writers(INO));

        directories.on_entries_changed(NOW, B, INO, false);
        for _ in 0..UNDISTURBED_CHANGES {
            assert!(directories.has_alternating_writers(INO));
            directories.on_entries_changed(NOW, B, INO, false);
        }
        assert!(!directories.has_alternating_writers(INO));
    }

    #[test]
    fn every_session_counts_as_one_of_too_many_writers() {
        let mut directories = BusyDirectories::default();
        make_busy(&mut directories, INO);
        assert!(directories.is_writer(A, INO));

        for other in 0..WRITERS_MAX as u64 {
            assert!(!directories.is_writer(B, INO));
            directories.on_entries_changed(NOW, SessionId(100 + other), INO, false);
        }
        assert!(directories.is_writer(B, INO));
    }

    #[test]
    fn table_is_bounded() {
        let mut directories = BusyDirectories::default();
        let excess = CHANGED_DIRECTORIES_MAX as u64;
        assert!((0..excess).all(|ino| make_busy(&mut directories, InodeId(ino))));
        assert!(!make_busy(&mut directories, InodeId(excess)));

        let quiet = directories.take_quiet(NOW + limits::CONTENDED_TIME);
        assert_eq!(quiet.len(), CHANGED_DIRECTORIES_MAX);
    }
}
