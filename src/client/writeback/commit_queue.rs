//! The group commit queue. A commit adds buffered writes to a file's metadata, and is queued here
//! once its chunks have been uploaded.
//!
//! Each request costs a round trip and a Raft log entry, and `tar` or `git` write thousands of
//! small files. Commits are therefore batched as in Nagle's algorithm: while a request is in
//! flight, new commits accumulate until its reply arrives or they fill a request. A commit that
//! blocks a call or a delegation recall is sent immediately, along with any others that are ready.
//! Commits for a flush of many files are still batched, because only their total time matters.
//!
//! There is no timer, so a lone commit never waits, and a background commit waits at most one round
//! trip. Each file succeeds or fails independently.

use std::collections::BTreeMap;

use dfs_proto::limits;
use dfs_proto::types::InodeId;

use crate::ids::CallId;

/// The commits that can be sent, and those that wait for an entry of the journal (the client's log
/// of local metadata changes), such as the file's creation.
#[derive(Debug, Default)]
pub(crate) struct CommitQueue {
    /// The file of each ready commit.
    files: BTreeMap<CallId, InodeId>,
    /// For each blocked commit, the journal entry that must first be sent or applied.
    behind_journal: BTreeMap<CallId, u64>,
    /// Number of commit requests in flight.
    in_progress: usize,
}

impl CommitQueue {
    pub(crate) fn add(&mut self, call: CallId, ino: InodeId) {
        self.files.insert(call, ino);
    }

    /// Like [`Self::add`], for a commit that waits for a journal entry.
    pub(crate) fn add_behind(&mut self, entry_number: u64, call: CallId) {
        self.behind_journal.insert(call, entry_number);
    }

    /// Removes and returns the blocked commits whose journal entry satisfies `is_sent`.
    pub(crate) fn take_released(&mut self, is_sent: impl Fn(u64) -> bool) -> Vec<CallId> {
        let mut released = Vec::new();
        self.behind_journal.retain(|call, entry_number| {
            let is_released = is_sent(*entry_number);
            released.extend(is_released.then_some(*call));
            !is_released
        });
        released
    }

    /// Removes a commit that is being sent. The call stays in `behind_journal` if it is listed
    /// there, because a large write has further commits.
    pub(crate) fn remove(&mut self, call: CallId) {
        self.files.remove(&call);
    }

    /// Called when the call has finished.
    pub(crate) fn forget(&mut self, call: CallId) {
        self.remove(call);
        self.behind_journal.remove(&call);
    }

    /// Called when a request with commits is sent.
    pub(crate) fn on_sent(&mut self) {
        self.in_progress += 1;
    }

    /// Called when a commit request completes or times out.
    pub(crate) fn on_finished(&mut self) {
        self.in_progress -= 1;
    }

    /// Whether the commits wait for the reply to an earlier request, unless one is awaited.
    pub(super) fn may_wait(&self) -> bool {
        self.in_progress > 0 && self.files.len() < limits::COMMIT_FILES_MAX
    }

    /// The commits to send now, oldest first, up to the limit for one request. `is_awaited` tells
    /// whether anything is blocked on a file.
    pub(super) fn due(&self, is_awaited: impl Fn(InodeId) -> bool) -> Vec<CallId> {
        if self.may_wait() && !self.files.values().any(|ino| is_awaited(*ino)) {
            return Vec::new();
        }
        self.files.keys().copied().take(limits::COMMIT_FILES_MAX).collect()
    }

    /// `commits` is the number of commits in progress.
    pub(super) fn check_invariants(&self, commits: usize) {
        let limit = self.files.len().max(self.behind_journal.len());
        assert!(limit <= commits, "a finished commit is still queued");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_are_batched_unless_awaited_or_batch_is_full() {
        let mut ready = CommitQueue::default();
        (1..=3).for_each(|call| ready.add(CallId(call), InodeId(10 + call)));
        let nobody = |_: InodeId| false;
        let third = |ino: InodeId| ino == InodeId(13);
        assert_eq!(ready.due(nobody), [1, 2, 3].map(CallId));
        ready.on_sent();
        ready.remove(CallId(1));
        assert_eq!(ready.due(nobody), []);
        assert_eq!(ready.due(third), [2, 3].map(CallId));
        let last = limits::COMMIT_FILES_MAX as u64 + 1;
        (4..=last + 1).for_each(|call| ready.add(CallId(call), InodeId(10 + call)));
        assert!(
            ready.due(nobody).into_iter().eq((2..=last).map(CallId)),
            "a full batch is due at once, and the extra commit stays queued"
        );
        (4..=last + 1).for_each(|call| ready.remove(CallId(call)));
        assert_eq!(ready.due(nobody), []);
        ready.on_finished();
        assert_eq!(ready.due(nobody), [2, 3].map(CallId));
    }

    #[test]
    fn commits_are_released_when_journal_entry_is_sent() {
        let mut ready = CommitQueue::default();
        ready.add_behind(7, CallId(3));
        ready.forget(CallId(3));
        [(7, 1), (5, 2), (7, 1)]
            .into_iter()
            .for_each(|(entry_number, call)| ready.add_behind(entry_number, CallId(call)));
        assert_eq!(ready.take_released(|entry_number| entry_number < 5), []);
        assert_eq!(ready.take_released(|entry_number| entry_number < 7), [CallId(2)]);
        assert_eq!(ready.take_released(|_| true), [CallId(1)]);
        assert_eq!(ready.take_released(|_| true), []);
    }
}
