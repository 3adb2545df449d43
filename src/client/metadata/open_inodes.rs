//! The inodes that are open on this client, and what the leader knows about them.
//!
//! The leader does not free an unlinked inode while it knows that a session has the inode open. But
//! a report of each open and close would double the messages for a new file. So while this session
//! has a right on a file, it does not report that it has the file open: before the leader unlinks
//! the file, it recalls the right, and the client then reports the open. If the client is cut off
//! just then, the leader keeps the file for up to a minute. If the leader knows of an open, the
//! client reports the last close only when it gives up the right, so that the next open needs no
//! message.

use std::collections::{BTreeMap, BTreeSet};

use crate::limits;
use crate::types::InodeId;
use crate::wire::namespace::Op;

use super::names::Entry;

/// Stands for the sequence number of an open that comes with `Op::Create`. The caller does not
/// number those.
pub(crate) const UNNUMBERED: u64 = 0;

/// Whether the leader knows that an inode is open here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReportedToLeader {
    No,
    /// Perhaps: the report is on its way, or its answer was lost. The client must report the open
    /// again if the inode may be unlinked, and must report the close in any case.
    Maybe,
    Yes,
}

#[derive(Debug)]
struct Open {
    /// The caller numbers all its opens and closes, because they can overtake each other. This is
    /// the number of the newest one.
    sequence: u64,
    /// False after the last close, until the client reports the close.
    is_open: bool,
    reported: ReportedToLeader,
}

/// The inodes that are open here, or that the leader may believe to be open here.
#[derive(Debug, Default)]
pub(crate) struct OpenInodes {
    inodes: BTreeMap<InodeId, Open>,
}

impl OpenInodes {
    /// Records that the inode was opened. If the leader already knew that it is open, it still
    /// does.
    pub(crate) fn open(&mut self, ino: InodeId, sequence: u64, reported: ReportedToLeader) {
        let open = self.inodes.entry(ino).or_insert(Open { sequence, is_open: true, reported });
        // At the leader, an older close that arrives late ends an open without a number. So the
        // leader must hear of this one, even if it knew of the other.
        if open.sequence == UNNUMBERED && sequence != UNNUMBERED {
            open.reported = open.reported.min(ReportedToLeader::Maybe);
        }
        open.is_open = true;
        open.sequence = open.sequence.max(sequence);
        open.reported = open.reported.max(reported);
    }

    /// Records that the inode was closed. The leader does not know of the open, or the client
    /// reports the close now.
    pub(crate) fn close(&mut self, ino: InodeId) {
        self.inodes.remove(&ino);
    }

    /// Records that the inode was closed. The client reports the close later. It does so even if it
    /// knows of no open: the leader may, if the answer to an open or to a close was lost.
    pub(crate) fn close_later(&mut self, ino: InodeId, sequence: u64) {
        let closed = Open { sequence, is_open: false, reported: ReportedToLeader::Maybe };
        let open = self.inodes.entry(ino).or_insert(closed);
        (open.is_open, open.sequence) = (false, sequence);
    }

    pub(crate) fn reported(&self, ino: InodeId) -> ReportedToLeader {
        self.inodes.get(&ino).map_or(ReportedToLeader::No, |open| open.reported)
    }

    pub(crate) fn is_open(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|open| open.is_open)
    }

    /// If the inode is open, returns the sequence number of its last open.
    pub(crate) fn last_open(&self, ino: InodeId) -> Option<u64> {
        self.inodes.get(&ino).filter(|open| open.is_open).map(|open| open.sequence)
    }

    /// If the inode is open and the leader does not know it for certain, returns the sequence
    /// number with which the client must report the open.
    pub(crate) fn unreported(&self, ino: InodeId) -> Option<u64> {
        self.inodes
            .get(&ino)
            .filter(|open| open.is_open && open.reported != ReportedToLeader::Yes)
            .map(|open| open.sequence)
    }

    /// The open inodes that may have this name, except those that the leader certainly knows to be
    /// open. Each comes with the sequence number with which the client must report the open. If the
    /// client does not know which inode has the name, it may be any open one. Then this returns
    /// only some of them, and the caller asks again after it has reported these.
    pub(crate) fn unreported_with_name(&self, name: Entry) -> Vec<(InodeId, u64)> {
        let unreported = |ino| Some((ino, self.unreported(ino)?));
        match name {
            Entry::There(ino) => unreported(ino).into_iter().collect(),
            Entry::Absent => Vec::new(),
            Entry::Unknown => {
                let all = self.inodes.keys().copied().filter_map(unreported);
                all.take(limits::RECLAIM_ITEMS_MAX).collect()
            }
        }
    }

    /// Whether the inode was opened or closed again after the close with this sequence number.
    pub(crate) fn was_opened_after(&self, ino: InodeId, sequence: u64) -> bool {
        self.inodes.get(&ino).is_some_and(|open| open.sequence > sequence)
    }

    /// Records that the client is reporting the open to the leader, or has done so.
    pub(crate) fn note_reported(&mut self, ino: InodeId, reported: ReportedToLeader) {
        if let Some(open) = self.inodes.get_mut(&ino) {
            open.reported = open.reported.max(reported);
        }
    }

    /// Removes a closed inode that the leader may still believe to be open. Returns the sequence
    /// number with which the client must report the close.
    pub(crate) fn take_closed(&mut self, ino: InodeId) -> Option<u64> {
        let closed = self.inodes.get(&ino).filter(|open| !open.is_open)?;
        let sequence = closed.sequence;
        self.inodes.remove(&ino);
        Some(sequence)
    }

    /// Returns all open inodes with the sequence numbers of their last opens, for a report to a new
    /// leader. From now on the leader counts as knowing them. It does not know the closed ones, as
    /// the old leader may have. If one is opened again, the new one has to be told.
    pub(crate) fn report_all(&mut self) -> Vec<(InodeId, u64)> {
        let mut all = Vec::new();
        for (ino, open) in &mut self.inodes {
            if open.is_open {
                open.reported = ReportedToLeader::Yes;
                all.push((*ino, open.sequence));
            } else {
                open.reported = ReportedToLeader::Maybe;
            }
        }
        all
    }

    /// Returns the closed inodes that the leader may still believe to be open.
    pub(crate) fn closed(&self) -> Vec<InodeId> {
        self.inodes.iter().filter(|(_, open)| !open.is_open).map(|(ino, _)| *ino).collect()
    }

    /// Returns whether any inode is open that the leader may not know about.
    pub(crate) fn has_unreported(&self) -> bool {
        self.inodes.values().any(|open| open.is_open && open.reported != ReportedToLeader::Yes)
    }

    /// Asserts that each inode is open, or that the leader may believe so.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.inodes.values().all(|open| open.is_open || open.reported != ReportedToLeader::No)
        );
    }
}

/// An operation of a call that waits until the leader knows that these inodes are open.
pub(crate) struct AwaitingReports {
    pub(crate) inos: BTreeSet<InodeId>,
    /// Whether there may be others, which are reported next: there were too many for one time.
    pub(crate) has_more: bool,
    pub(crate) call: u64,
    pub(crate) op: Op,
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    #[test]
    fn opens_and_closes_are_reported_late() {
        let mut open_inodes = OpenInodes::default();
        open_inodes.open(FILE, 1, ReportedToLeader::No);
        assert_eq!(open_inodes.unreported(FILE), Some(1));
        open_inodes.note_reported(FILE, ReportedToLeader::Maybe);
        assert_eq!(open_inodes.unreported(FILE), Some(1), "the answer is missing");
        open_inodes.note_reported(FILE, ReportedToLeader::Yes);
        assert_eq!(open_inodes.unreported(FILE), None);
        assert_eq!(open_inodes.take_closed(FILE), None);
        open_inodes.close_later(FILE, 2);
        open_inodes.open(FILE, 3, ReportedToLeader::No);
        assert_eq!(
            (open_inodes.reported(FILE), open_inodes.unreported(FILE)),
            (ReportedToLeader::Yes, None)
        );
        open_inodes.close_later(FILE, 4);
        open_inodes.check_invariants();
        assert_eq!(open_inodes.take_closed(FILE), Some(4));
        assert_eq!(open_inodes.reported(FILE), ReportedToLeader::No);
        open_inodes.close_later(FILE, 5);
        open_inodes.check_invariants();
        assert_eq!(open_inodes.take_closed(FILE), Some(5), "the answer to an open was lost");
    }

    #[test]
    fn a_new_leader_is_told_what_is_open() {
        let mut open_inodes = OpenInodes::default();
        open_inodes.open(FILE, 1, ReportedToLeader::No);
        open_inodes.open(InodeId(8), 2, ReportedToLeader::Yes);
        open_inodes.close_later(InodeId(8), 3);
        assert_eq!(open_inodes.report_all(), [(FILE, 1)]);
        assert_eq!(open_inodes.reported(FILE), ReportedToLeader::Yes);
    }

    /// A creation has found an existing file. The caller then opens that file with a number.
    #[test]
    fn a_leader_that_knows_an_open_without_its_number_is_told_the_number() {
        let mut open_inodes = OpenInodes::default();
        open_inodes.open(FILE, UNNUMBERED, ReportedToLeader::Maybe);
        assert_eq!(open_inodes.report_all(), [(FILE, UNNUMBERED)]);
        assert_eq!(open_inodes.unreported(FILE), None);
        open_inodes.open(FILE, 3, ReportedToLeader::No);
        assert_eq!(open_inodes.unreported(FILE), Some(3));
    }

    #[test]
    fn a_new_leader_is_told_of_a_file_that_was_closed_and_is_opened_again() {
        let mut open_inodes = OpenInodes::default();
        open_inodes.open(FILE, 1, ReportedToLeader::Yes);
        open_inodes.close_later(FILE, 2);
        assert_eq!(open_inodes.report_all(), []);
        open_inodes.open(FILE, 3, ReportedToLeader::No);
        assert_eq!(open_inodes.unreported(FILE), Some(3));
        open_inodes.check_invariants();
    }
}
