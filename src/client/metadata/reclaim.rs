//! Reclaim after a leader change, as in NFSv4. The session resends the state that the old leader
//! did not replicate: its open inodes and its read delegations ([`super::delegations::VOLATILE`]).
//!
//! The state is sent in slices, one per query. If the Raft term changes before the last slice is
//! acknowledged, the reclaim restarts. This module only builds the queries.

use std::collections::BTreeSet;

use dfs_proto::limits;
use dfs_proto::types::{Delegation, InodeId, Term};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::Query;

/// The open inodes and delegations still to be sent to the leader of `term`.
#[derive(Debug)]
struct Remaining {
    term: Term,
    /// The open inodes, each with the sequence number of its last open.
    open: Vec<(InodeId, u64)>,
    delegations: Vec<(InodeId, Delegation)>,
}

/// Progress of the reclaim.
#[derive(Debug, Default)]
pub(crate) struct Reclaim {
    remaining: Option<Remaining>,
    /// The reclaim in progress is out of date and must be repeated.
    stale: bool,
    /// The term of the last completed reclaim.
    done: Term,
    /// Inodes closed during the reclaim. A slice that arrives after the close may still list them
    /// as open, so the closes are reported again afterwards.
    pub(crate) released: BTreeSet<InodeId>,
}

impl Reclaim {
    pub(crate) fn is_in_progress(&self) -> bool {
        self.remaining.is_some()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.done > Term(0)
    }

    /// Whether a reclaim for `term` needs to be started.
    pub(crate) fn is_due(&self, term: Term) -> bool {
        self.remaining.is_none() && self.done < term
    }

    pub(crate) fn begin(
        &mut self,
        term: Term,
        open: Vec<(InodeId, u64)>,
        delegations: Vec<(InodeId, Delegation)>,
    ) {
        self.released.clear();
        self.remaining = Some(Remaining { term, open, delegations });
    }

    /// Returns the query that reports the next slice.
    pub(crate) fn next_slice(&mut self) -> Option<Query> {
        let Remaining { term, open, delegations } = self.remaining.as_mut()?;
        let open_slice = take(open);
        let delegations_slice = take(delegations);
        let last = open.is_empty() && delegations.is_empty();
        Some(Query::Reclaim { term: *term, open: open_slice, delegations: delegations_slice, last })
    }

    /// Schedules a new reclaim, because the last or current one is out of date.
    pub(crate) fn restart(&mut self) {
        self.stale = self.is_in_progress();
        self.done = Term(0);
    }

    /// Records that the inode was closed, if a reclaim is in progress; see `released`.
    pub(crate) fn note_released(&mut self, ino: InodeId) {
        self.released.extend(self.remaining.as_ref().map(|_| ino));
    }

    /// Handles the reply to a slice. Returns whether there is another to send.
    pub(crate) fn on_reply(&mut self, response: Option<&Response>) -> bool {
        let Some(remaining) = &self.remaining else { return false };
        let is_acknowledged =
            matches!(response, Some(Response::QueryReply { term, .. }) if *term == remaining.term);
        if is_acknowledged && !(remaining.open.is_empty() && remaining.delegations.is_empty()) {
            return true;
        }
        if is_acknowledged && !self.stale {
            self.done = remaining.term;
        }
        self.remaining = None;
        self.stale = false;
        false
    }
}

/// Removes and returns the first items, as many as fit into one query.
fn take<T>(all: &mut Vec<T>) -> Vec<T> {
    let remaining = all.split_off(all.len().min(limits::RECLAIM_ITEMS_MAX));
    std::mem::replace(all, remaining)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::types::Epoch;
    use dfs_proto::wire::namespace::QueryReply;

    fn reply_in_term(term: u64) -> Response {
        let answer = QueryReply::Done;
        let grants = Vec::new();
        let epoch = Epoch(1);
        Response::QueryReply { answer, grants, term: Term(term), epoch }
    }

    #[test]
    fn all_slices_must_reach_same_term() {
        let mut reclaim = Reclaim::default();
        let all = (0..limits::RECLAIM_ITEMS_MAX as u64 + 1).map(|n| (InodeId(n), 1));
        let all: Vec<(InodeId, u64)> = all.collect();
        for (last_term, is_due) in [(5, true), (4, false)] {
            assert!(reclaim.is_due(Term(4)));
            reclaim.begin(Term(4), all.clone(), Vec::new());
            assert!(matches!(reclaim.next_slice(), Some(Query::Reclaim { last: false, .. })));
            assert!(reclaim.on_reply(Some(&reply_in_term(4))), "another slice follows");
            assert!(matches!(reclaim.next_slice(), Some(Query::Reclaim { last: true, open, .. })
                if open.len() == 1));
            assert!(!reclaim.on_reply(Some(&reply_in_term(last_term))));
            assert_eq!(reclaim.is_due(Term(4)), is_due);
        }
    }

    #[test]
    fn changes_during_reclaim_are_resent() {
        let mut reclaim = Reclaim::default();
        reclaim.note_released(InodeId(1));
        reclaim.begin(Term(1), vec![(InodeId(2), 1)], Vec::new());
        reclaim.next_slice();
        reclaim.note_released(InodeId(2));
        reclaim.restart();
        assert!(!reclaim.on_reply(Some(&reply_in_term(1))) && reclaim.is_due(Term(1)));
        assert_eq!(reclaim.released, [InodeId(2)].into());
    }
}
