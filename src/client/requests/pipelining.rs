//! Decides when a rename or `rmdir` is [sent right behind](dfs_proto::wire::pipelining)
//! the journal batch or commit that it depends on.

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::wire::namespace::Op;
use dfs_proto::wire::pipelining::{Dependency, Pipelined, SentCommit};

use super::journal::Journal;
use super::{Pending, RequestPurpose, Requests};
use crate::ids::{CallId, RequestId};
use crate::io::Io;

impl Requests {
    /// Whether the operation need not wait for the reply to a batch. The leader chooses its recalls
    /// before it has applied that batch, so no entry there may change which inodes the names have.
    pub(super) fn may_follow_batch(&self, op: &Op) -> bool {
        let is_unchanged = |directory| self.journal.last_entry_of(directory).is_none();
        Pipelined::is_possible(op) && op.footprint().directories().all(is_unchanged)
    }

    /// Sends the operations that have waited only for the batch to be on its way.
    pub(crate) fn on_batch_sent(&mut self, io: &mut Io) {
        let is_released = |(entry, id): &(u64, RequestId)| {
            self.journal.is_sent(*entry) && self.pending.get(id).is_some_and(|it| it.follows_batch)
        };
        for (entry, id) in Vec::from_iter(self.behind_journal.iter().copied().filter(is_released)) {
            self.behind_journal.remove(&(entry, id));
            self.send(io, id);
        }
    }

    /// The first attempt of this call's commit, if it is in flight.
    pub(crate) fn sent_commit(&self, call: CallId) -> Option<SentCommit> {
        self.pending.values().find_map(|pending| {
            let RequestPurpose::Commits(calls) = &pending.purpose else { return None };
            let index = calls.iter().position(|other| *other == call)? as u32;
            let is_in_flight = pending.sent.is_some() && pending.attempts == 0;
            Some(SentCommit { request: pending.number.filter(|_| is_in_flight)?, index })
        })
    }
}

impl Pending {
    /// The journal entry that keeps the request from being sent.
    pub(super) fn blocking_entry(&self, journal: &Journal) -> Option<u64> {
        self.after_entry.filter(|&entry| match self.follows_batch {
            true => !journal.is_sent(entry),
            false => !journal.is_applied(entry),
        })
    }

    /// Adds the earlier changes whose success is not known yet.
    pub(super) fn with_dependency(&self, io: &Io, journal: &Journal, op: Op) -> Op {
        let journal_entry = self.after_entry.filter(|entry| !journal.is_applied(*entry));
        let dependency =
            Dependency { journal_entry: journal_entry.unwrap_or(0), commit: self.after_commit };
        let is_omitted = io.has_injected_bug(InjectedBug::DependencyOmitted);
        match dependency == Dependency::default() || is_omitted {
            true => op,
            false => Pipelined::wrap(op, dependency),
        }
    }
}
