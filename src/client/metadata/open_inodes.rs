//! Tracks the inodes that are open on this client, and whether the leader knows about each open.
//!
//! The leader keeps an unlinked inode while a session has it open, but reporting every open and
//! close would double the messages for a new file. Both are therefore reported lazily while the
//! session holds a delegation on the file:
//!
//! - An open is reported when the delegation is recalled, which happens before any unlink. If the
//!   client is unreachable at that moment, the leader keeps the file for up to a minute.
//! - The close of a reported open is sent when the delegation is returned, so reopening needs no
//!   message.

use std::collections::BTreeSet;

use dfs_proto::id_map::IdMap;
use dfs_proto::types::{Attributes, InodeId};
use dfs_proto::wire::namespace::{Op, Query};
use dfs_proto::wire::pipelining::SentCommit;

use crate::ids::CallId;
use crate::metadata::read_times::FileTimes;

/// Whether the leader knows that an inode is open here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReportedToLeader {
    #[default]
    No,
    /// The report is in flight, or its reply was lost. The client must repeat the report if the
    /// inode may be unlinked. The close must always be reported.
    Maybe,
    Yes,
}

#[derive(Debug, Default)]
struct Open {
    /// Sequence number of the last open.
    sequence: u64,
    /// The highest sequence number that a caller has passed in `Query::Open`.
    caller_sequence: u64,
    /// False after the last close, until the client reports the close.
    is_open: bool,
    reported: ReportedToLeader,
    /// As last seen, with or without a delegation.
    times: Option<FileTimes>,
}

/// The inodes that are open here, or that the leader may believe to be open here.
#[derive(Debug, Default)]
pub(crate) struct OpenInodes {
    inodes: IdMap<InodeId, Open>,
    /// Opens and closes are numbered, because their reports can overtake each other.
    last_sequence: u64,
    /// Inodes whose state still has to be reported in the background.
    pub(crate) due: BTreeSet<InodeId>,
    /// Number of background reports in flight.
    pub(crate) reporting: usize,
}

impl OpenInodes {
    /// Records an open and returns its sequence number. Never downgrades the `reported` state.
    pub(crate) fn open(&mut self, ino: InodeId, reported: ReportedToLeader) -> u64 {
        self.last_sequence += 1;
        let open = self.inodes.entry(ino).or_default();
        open.sequence = self.last_sequence;
        open.is_open = true;
        open.reported = open.reported.max(reported);
        self.last_sequence
    }

    /// Records a sequence number that the caller supplied in `Query::Open` or `Query::Release`.
    /// Returns false if the caller has already used a higher one for this inode.
    pub(crate) fn record_caller_sequence(&mut self, ino: InodeId, number: u64) -> bool {
        let Some(open) = self.inodes.get_mut(&ino) else { return true };
        open.caller_sequence = open.caller_sequence.max(number);
        open.caller_sequence == number
    }

    /// Records a close that needs no report, or is being reported now.
    pub(crate) fn close(&mut self, ino: InodeId) {
        self.inodes.remove(&ino);
    }

    /// Records a close that will be reported later.
    pub(crate) fn close_later(&mut self, ino: InodeId) {
        self.inodes.entry(ino).and_modify(|open| open.is_open = false);
    }

    /// Returns the query that tells the leader whether the inode is open.
    pub(crate) fn report(&mut self, ino: InodeId) -> Query {
        if let Some(sequence) = self.last_open(ino) {
            self.note_reported(ino, ReportedToLeader::Maybe);
            return Query::Open { ino, sequence };
        }
        self.close(ino);
        self.last_sequence += 1;
        Query::Release { ino, sequence: self.last_sequence }
    }

    /// Called when the leader acknowledges this open.
    pub(crate) fn on_reported(&mut self, ino: InodeId, sequence: u64) {
        // If the inode was closed and opened again since, the leader may know only of the close.
        if self.inodes.get(&ino).is_some_and(|open| open.sequence == sequence) {
            self.note_reported(ino, ReportedToLeader::Yes);
        }
    }

    pub(crate) fn reported(&self, ino: InodeId) -> ReportedToLeader {
        self.inodes.get(&ino).map_or(ReportedToLeader::No, |open| open.reported)
    }

    pub(crate) fn observe(&mut self, file: &Attributes) {
        if let Some(open) = self.inodes.get_mut(&file.ino) {
            open.times = Some(FileTimes::of(file));
        }
    }

    pub(crate) fn times(&self, ino: InodeId) -> Option<FileTimes> {
        self.inodes.get(&ino)?.times
    }

    pub(crate) fn is_open(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|open| open.is_open)
    }

    /// If the inode is open, returns the sequence number of its last open.
    pub(crate) fn last_open(&self, ino: InodeId) -> Option<u64> {
        self.inodes.get(&ino).filter(|open| open.is_open).map(|open| open.sequence)
    }

    /// Whether the inode is open and the leader may not know of the open.
    pub(crate) fn is_unreported(&self, ino: InodeId) -> bool {
        self.is_open(ino) && self.reported(ino) != ReportedToLeader::Yes
    }

    /// All open inodes that the leader may not know about.
    pub(crate) fn unreported(&self) -> impl Iterator<Item = InodeId> {
        self.inodes.keys().copied().filter(|ino| self.is_unreported(*ino))
    }

    /// Records that the client is reporting the open to the leader, or has done so.
    pub(crate) fn note_reported(&mut self, ino: InodeId, reported: ReportedToLeader) {
        if let Some(open) = self.inodes.get_mut(&ino) {
            open.reported = open.reported.max(reported);
        }
    }

    /// Whether the inode is closed, and the leader may still believe it to be open.
    pub(crate) fn is_closed(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|open| !open.is_open)
    }

    /// Returns all open inodes with their sequence numbers, to be sent to a new leader, and marks
    /// them as reported. Closed inodes are not sent, so reopening one needs a new report.
    pub(crate) fn report_all(&mut self) -> Vec<(InodeId, u64)> {
        let mut all = Vec::new();
        for (ino, open) in self.inodes.iter_mut() {
            if open.is_open {
                open.reported = ReportedToLeader::Yes;
                all.push((*ino, open.sequence));
            } else {
                open.reported = ReportedToLeader::Maybe;
            }
        }
        all.sort_unstable();
        all
    }

    /// Returns the closed inodes that the leader may still believe to be open.
    pub(crate) fn closed(&self) -> Vec<InodeId> {
        self.inodes.iter().filter(|(_, open)| !open.is_open).map(|(ino, _)| *ino).collect()
    }

    /// Asserts that each inode is open, or that the leader may believe so.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.inodes.values().all(|open| open.is_open || open.reported != ReportedToLeader::No)
        );
    }
}

/// An operation that is held back until the opens of `inos` have been reported to the leader.
pub(crate) struct AwaitingReports {
    pub(crate) inos: BTreeSet<InodeId>,
    /// Whether another round of reports may follow, because there were too many for one.
    pub(crate) has_more: bool,
    pub(crate) call: CallId,
    pub(crate) op: Op,
    /// The commit that the operation follows.
    pub(crate) after: Option<SentCommit>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    #[test]
    fn opens_and_closes_are_reported_lazily() {
        let mut open_inodes = OpenInodes::default();
        let sequence = open_inodes.open(FILE, ReportedToLeader::No);
        assert_eq!(open_inodes.report(FILE), Query::Open { ino: FILE, sequence });
        assert!(open_inodes.is_unreported(FILE), "the report is not acknowledged yet");
        open_inodes.on_reported(FILE, sequence);
        open_inodes.close_later(FILE);
        open_inodes.open(FILE, ReportedToLeader::No);
        assert!(
            !open_inodes.is_unreported(FILE),
            "reopening needs no report, because the leader never saw the close"
        );
        open_inodes.close_later(FILE);
        open_inodes.check_invariants();
        assert_eq!(open_inodes.report(FILE), Query::Release { ino: FILE, sequence: 3 });
        open_inodes.open(FILE, ReportedToLeader::No);
        open_inodes.on_reported(FILE, sequence);
        assert!(
            open_inodes.is_unreported(FILE),
            "a late reply to the first open must not mark the new open as reported"
        );
    }

    #[test]
    fn reclaim_lists_open_inodes_and_reopen_needs_report() {
        let mut open_inodes = OpenInodes::default();
        let closed = InodeId(8);
        open_inodes.open(FILE, ReportedToLeader::No);
        open_inodes.open(closed, ReportedToLeader::Yes);
        open_inodes.close_later(closed);
        assert_eq!(open_inodes.report_all(), [(FILE, 1)]);
        open_inodes.open(closed, ReportedToLeader::No);
        assert_eq!(open_inodes.unreported().collect::<Vec<_>>(), [closed]);
        open_inodes.check_invariants();
    }
}
