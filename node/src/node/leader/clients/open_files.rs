//! Tracks which sessions have which inodes open, so that unlinked files survive until the last
//! close.
//!
//! This state is not replicated. After an election, each session *reclaims* its open files by
//! reporting them to the new leader. Until all sessions have done so, the leader frees no unlinked
//! file that was created before its term.
//!
//! The table has the same size limit as the delegation table, but never rejects an open. A client
//! with a delegation opens the file locally and reports the open only when it loses the delegation,
//! when it is too late to refuse. Rejecting opens would also let one client fill the table and lock
//! out the others. A full table therefore records only the first session that opens an inode. If
//! more sessions open it, the inode is marked as having *unrecorded* opens. After deletion, such a
//! file keeps its space until all sessions with unrecorded opens have ended or the leader changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId};

/// Maximum number of closes remembered per session. An open that was sent before such a close, but
/// arrives after it, is ignored.
const CLOSED_MAX: usize = 1024;
/// Maximum number of recently closed inodes tracked for garbage collection.
const JUST_CLOSED_MAX: usize = 1024;

/// One session's open files. The client numbers its opens and closes, because requests can be
/// reordered.
#[derive(Default)]
struct SessionFiles {
    /// Open inodes, and the sequence number of the newest open of each.
    open: BTreeMap<InodeId, u64>,
    /// Inodes closed recently, and the sequence number of the last close received for each.
    closed: BTreeMap<InodeId, u64>,
    /// Whether the session has reclaimed all files that it opened under earlier leaders.
    has_reclaimed: bool,
    /// Whether the session has opened an inode without being recorded, see
    /// [`OpenFiles::unrecorded`].
    is_unrecorded: bool,
}

/// The open files of all sessions.
#[derive(Default)]
pub(crate) struct OpenFiles {
    /// The table is full when `by_inode` has this many entries.
    pub max: usize,
    sessions: BTreeMap<SessionId, SessionFiles>,
    /// Index of [`SessionFiles::open`] by inode.
    by_inode: BTreeSet<(InodeId, SessionId)>,
    /// Inodes that sessions have opened without being recorded, because the table was full and
    /// another session had the inode open. The leader does not notice when those sessions close the
    /// inodes, so these inodes count as open until all such sessions have ended, or another node
    /// leads.
    unrecorded: BTreeSet<InodeId>,
    /// Unlinked inodes that a proposed log entry will free, or has partly freed. They can no longer
    /// be opened, because the freed data would read as zeros.
    being_freed: BTreeSet<InodeId>,
    /// Whether a log entry that frees inodes is proposed but not yet applied.
    is_freeing: bool,
    /// Recently closed inodes, which are candidates for garbage collection.
    just_closed: BTreeSet<InodeId>,
}

impl OpenFiles {
    pub(crate) fn new(max: usize) -> Self {
        OpenFiles { max, ..OpenFiles::default() }
    }

    fn is_full(&self) -> bool {
        self.by_inode.len() >= self.max
    }

    /// Registers a session opened in this term, which has nothing to reclaim.
    pub(crate) fn begin(&mut self, session: SessionId) {
        self.sessions.entry(session).or_default().has_reclaimed = true;
    }

    /// Whether the session has reclaimed its open files.
    pub(crate) fn has_reclaimed(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|files| files.has_reclaimed)
    }

    /// Records that the session has opened the inode. Ignored if the session has closed it since.
    /// An open without a number (0) is older than any recorded close. Call [`Self::forget_close`]
    /// first if such an open is known to be newer.
    pub(crate) fn open(&mut self, session: SessionId, ino: InodeId, sequence: u64) {
        let overflows = self.is_full() && self.is_open_elsewhere(session, ino);
        let files = self.sessions.entry(session).or_default();
        if files.closed.get(&ino).is_some_and(|&closed| closed >= sequence) {
            return;
        }
        if overflows && !files.open.contains_key(&ino) {
            self.unrecorded.insert(ino);
            files.is_unrecorded = true;
            return;
        }
        let newest = files.open.entry(ino).or_default();
        *newest = (*newest).max(sequence);
        self.by_inode.insert((ino, session));
    }

    /// Called when a create finds an existing file. The resulting open has no sequence number, but
    /// is newer than all closes so far.
    pub(crate) fn forget_close(&mut self, session: SessionId, ino: InodeId) {
        if let Some(files) = self.sessions.get_mut(&session) {
            files.closed.remove(&ino);
        }
    }

    /// Records that the session has closed the inode. Ignored if the session has opened it again
    /// since.
    pub(crate) fn close(&mut self, session: SessionId, ino: InodeId, sequence: u64) {
        // After an election, a close can precede both the reclaim and the open that it cancels.
        let files = self.sessions.entry(session).or_default();
        if files.open.get(&ino).is_some_and(|&opened| opened > sequence) {
            return;
        }
        files.open.remove(&ino);
        self.by_inode.remove(&(ino, session));
        note_closed(&mut self.just_closed, ino);
        // Clients retry closes. A late duplicate must not hide a newer close.
        if files.closed.get(&ino).is_some_and(|&closed| closed >= sequence) {
            return;
        }
        if files.closed.len() >= CLOSED_MAX {
            // Forget the oldest close: an open from before it is the least likely to still arrive.
            let oldest =
                files.closed.iter().min_by_key(|&(_, &sequence)| sequence).map(|(&ino, _)| ino);
            oldest.map(|ino| files.closed.remove(&ino));
        }
        files.closed.insert(ino, sequence);
    }

    /// Records one part of the session's reclaim; `last` marks the final part. `open` pairs each
    /// inode with the sequence number of its latest open.
    ///
    /// Returns `Busy` if the table is full and an inode does not exist. A correct client has then
    /// created the inode locally and not flushed it yet, so a retry will soon succeed.
    pub(crate) fn reclaim(
        &mut self,
        session: SessionId,
        open: &[(InodeId, u64)],
        last: bool,
        exists: impl Fn(InodeId) -> bool,
    ) -> Result<(), Status> {
        for &(ino, sequence) in open {
            if self.is_full() && !exists(ino) {
                return Err(Status::Busy);
            }
            self.open(session, ino, sequence);
        }
        self.sessions.entry(session).or_default().has_reclaimed |= last;
        Ok(())
    }

    /// Called when the session has ended, which closes all its files.
    pub(crate) fn end(&mut self, session: SessionId) {
        let Some(files) = self.sessions.remove(&session) else { return };
        for ino in files.open.into_keys() {
            self.by_inode.remove(&(ino, session));
            note_closed(&mut self.just_closed, ino);
        }
        if files.is_unrecorded && !self.sessions.values().any(|other| other.is_unrecorded) {
            self.unrecorded.clear();
        }
    }

    /// Takes the inodes closed since the last call, up to `JUST_CLOSED_MAX`.
    pub(crate) fn take_closed(&mut self) -> BTreeSet<InodeId> {
        std::mem::take(&mut self.just_closed)
    }

    /// Called when a log entry that frees these inodes was proposed.
    pub(crate) fn begin_freeing(&mut self, inos: impl IntoIterator<Item = InodeId>) {
        self.being_freed.extend(inos);
        self.is_freeing = true;
    }

    /// Called when the log entry from [`Self::begin_freeing`] was applied. Inodes that still exist
    /// were only partly freed, and need another entry.
    pub(crate) fn end_freeing(&mut self, exists: impl Fn(InodeId) -> bool) {
        self.being_freed.retain(|ino| exists(*ino));
        self.is_freeing = false;
    }

    pub(crate) fn is_freeing_any(&self) -> bool {
        self.is_freeing
    }

    pub(crate) fn is_being_freed(&self, ino: InodeId) -> bool {
        self.being_freed.contains(&ino)
    }

    fn sessions_with(&self, ino: InodeId) -> impl Iterator<Item = SessionId> {
        self.openers(ino..=ino)
    }

    /// The sessions that are recorded to have these inodes open, once per inode.
    pub(crate) fn openers(&self, inos: RangeInclusive<InodeId>) -> impl Iterator<Item = SessionId> {
        self.by_inode
            .range((*inos.start(), SessionId(0))..=(*inos.end(), SessionId(u64::MAX)))
            .map(|&(_, session)| session)
    }

    /// The inodes that the session is recorded to have open.
    pub(crate) fn opened_by(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        self.sessions.get(&session).into_iter().flat_map(|files| files.open.keys().copied())
    }

    /// Whether any session has the inode open.
    pub(crate) fn is_open(&self, ino: InodeId) -> bool {
        self.unrecorded.contains(&ino) || self.sessions_with(ino).next().is_some()
    }

    /// Whether any session has any of these inodes open.
    pub(crate) fn is_any_open(&self, inos: RangeInclusive<InodeId>) -> bool {
        self.open_between(inos).next().is_some()
    }

    /// The open inodes in this range. An inode may appear once per session.
    pub(crate) fn open_between(
        &self,
        inos: RangeInclusive<InodeId>,
    ) -> impl Iterator<Item = InodeId> {
        let all = (*inos.start(), SessionId(0))..=(*inos.end(), SessionId(u64::MAX));
        self.by_inode.range(all).map(|(ino, _)| ino).chain(self.unrecorded.range(inos)).copied()
    }

    /// Whether another session has the inode open, as far as that is recorded.
    pub(crate) fn is_open_elsewhere(&self, session: SessionId, ino: InodeId) -> bool {
        self.sessions_with(ino).any(|other| other != session)
    }

    /// Asserts that `by_inode` matches the open files of all sessions.
    pub(crate) fn check_invariants(&self) {
        let mut by_inode = BTreeSet::new();
        for (&session, files) in &self.sessions {
            for &ino in files.open.keys() {
                by_inode.insert((ino, session));
            }
            assert!(files.closed.len() <= CLOSED_MAX);
        }
        assert!(self.just_closed.len() <= JUST_CLOSED_MAX);
        assert_eq!(by_inode, self.by_inode);
    }
}

fn note_closed(just_closed: &mut BTreeSet<InodeId>, ino: InodeId) {
    if just_closed.len() < JUST_CLOSED_MAX {
        just_closed.insert(ino);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const FILE: InodeId = InodeId(7);

    #[test]
    fn inode_is_open_until_the_last_session_closes_it() {
        let mut files = OpenFiles::new(100);
        files.open(A, FILE, 1);
        files.open(B, FILE, 1);
        files.close(A, FILE, 2);
        assert!(files.is_open(FILE));
        files.end(B);
        assert!(!files.is_open(FILE));
        files.check_invariants();
    }

    #[test]
    fn sequence_numbers_handle_reordering() {
        let mut files = OpenFiles::new(100);
        files.open(A, FILE, 1);
        files.open(A, FILE, 3);
        files.close(A, FILE, 2);
        assert!(files.is_open(FILE), "close 2 is older than open 3 and must be ignored");
        files.close(A, FILE, 4);
        files.open(A, FILE, 3);
        assert!(!files.is_open(FILE), "open 3 is older than close 4 and must be ignored");
        files.close(A, FILE, 2);
        files.open(A, FILE, 3);
        assert!(!files.is_open(FILE), "a duplicate of close 2 must not override close 4");
        files.check_invariants();
    }

    /// A client reports a file that it created as open, and retries because the leader was busy.
    /// Meanwhile the application closes the file, and no further close will follow.
    #[test]
    fn unnumbered_open_precedes_any_close() {
        let mut files = OpenFiles::new(100);
        files.begin(A);
        files.close(A, FILE, 1);
        files.open(A, FILE, 0);
        assert!(!files.is_open(FILE));
        files.forget_close(A, FILE);
        files.open(A, FILE, 0);
        assert!(files.is_open(FILE), "a create opened the existing file");
        files.check_invariants();
    }

    #[test]
    fn partly_freed_file_cannot_be_opened() {
        let mut files = OpenFiles::new(100);
        let large = FILE;
        let small = InodeId(8);
        files.begin_freeing([large, small]);
        assert!(files.is_freeing_any() && files.is_being_freed(small));
        files.end_freeing(|ino| ino == large);
        assert!(files.is_being_freed(large) && !files.is_being_freed(small));
        assert!(!files.is_freeing_any(), "a partly freed file must not block further freeing");
    }

    #[test]
    fn last_part_completes_reclaim() {
        let mut files = OpenFiles::new(100);
        files.reclaim(A, &[(FILE, 1)], false, |_| true).unwrap();
        assert!(!files.has_reclaimed(A));
        files.reclaim(A, &[], true, |_| true).unwrap();
        assert!(files.has_reclaimed(A) && files.is_open(FILE));
        files.begin(B);
        assert!(files.has_reclaimed(B));
        files.check_invariants();
    }

    #[test]
    fn reclaim_and_close_may_be_reordered() {
        let mut files = OpenFiles::new(100);
        let opened = InodeId(8);
        let created = InodeId(9);
        files.begin(A);
        files.close(A, opened, 4);
        files.close(A, created, 5);
        files.reclaim(A, &[(FILE, 3), (opened, 1), (created, 0)], true, |_| true).unwrap();
        assert!(
            !files.is_open(opened) && !files.is_open(created),
            "both closes are newer than the reclaimed opens"
        );
        files.close(A, FILE, 2);
        assert!(files.is_open(FILE), "the reclaimed open is newer than the close");
        files.check_invariants();
    }

    #[test]
    fn reclaim_of_unknown_inodes_is_bounded() {
        let mut files = OpenFiles::new(100);
        let open: Vec<(InodeId, u64)> = (0..1000).map(|ino| (InodeId(ino), 1)).collect();
        assert_eq!(files.reclaim(A, &open, true, |_| false), Err(Status::Busy));
        assert!(files.by_inode.len() == 100 && !files.has_reclaimed(A));
        assert_eq!(
            files.reclaim(A, &open, true, |_| true),
            Ok(()),
            "a full table must still accept inodes that exist"
        );
        files.check_invariants();
    }

    #[test]
    fn full_table_stays_bounded_and_keeps_files_open() {
        let mut files = OpenFiles::new(100);
        let all = 0..200;
        for session in (1..=50).map(SessionId) {
            all.clone().for_each(|ino| files.open(session, InodeId(ino), 1));
        }
        assert_eq!((files.by_inode.len(), files.unrecorded.len()), (200, 200));
        files.open(B, InodeId(200), 1);
        assert!(files.is_open(InodeId(200)));
        files.close(B, InodeId(200), 2);
        assert!(!files.is_open(InodeId(200)), "only one session had opened it");
        files.end(A);
        assert!(
            all.clone().map(InodeId).all(|ino| files.is_open(ino)),
            "unrecorded opens must keep the files open"
        );
        (2..=50).map(SessionId).for_each(|session| files.end(session));
        assert!(
            !all.map(InodeId).any(|ino| files.is_open(ino)),
            "all sessions have ended, so no file may be open"
        );
        files.check_invariants();
    }
}
