//! Halting: a Raft member that cannot apply the next log entry, for example because the entry
//! causes a panic, stops applying the log. It buffers committed entries until it resumes or
//! installs a Raft snapshot. Meanwhile it still votes and stores the log.
//!
//! The cluster can safely skip such an entry only if no leader has acknowledged it to a client. A
//! halted leader therefore announces the entry's index in the otherwise unused `index` field of its
//! heartbeats. Later leaders then know that this leader never applied the entry.

use std::time::Duration;

use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{RaftKind, RaftMessage};

use super::{Output, RaftGroup};

/// Maximum number of announced halts, and of past leaders, that a member remembers. Forgetting one
/// only delays recovery.
const LEADER_HALTS_MAX: usize = 64;

impl RaftGroup {
    /// Stops delivering committed entries. `next` is the entry that could not be applied, if any.
    pub fn halt(&mut self, next: Option<Output>) {
        assert!(self.halted.is_none(), "this member has already halted");
        self.halted = Some(next.into_iter().collect());
        self.halted_for = Duration::ZERO;
        self.node.ping();
    }

    /// Halts and takes no more entries until a snapshot is installed, so that the caller can
    /// discard its state. The log must lack an entry that is known to be committed. This member
    /// then cannot win an election, while its log and term still decide its votes as before.
    pub(crate) fn await_snapshot(&mut self) {
        if !self.is_halted() {
            self.halt(None);
        }
        self.awaits_snapshot = true;
    }

    /// How long this member has been halted, not counting pauses of this process.
    pub(crate) fn halted_for(&self) -> Duration {
        if self.is_halted() { self.halted_for } else { Duration::ZERO }
    }

    /// On a halted leader: whether an earlier leader may have applied the next log entry and
    /// acknowledged it to a client.
    ///
    /// A leader commits an entry of its own term before it serves clients, so only the leaders of
    /// the terms in the unapplied entries need checking. Such a leader cannot have applied the
    /// entry if it announced a halt there, or if it is halted there now (`is_halted_here`).
    pub(crate) fn may_be_acknowledged(&self, is_halted_here: impl Fn(NodeId) -> bool) -> bool {
        let mut terms = self.node.store().after(self.applied).map(|entry| entry.term);
        terms.any(|term| {
            term != self.term().0
                && !self.leader_halts.contains(&(self.applied + 1, term))
                && !self.term_leaders.get(&term).is_some_and(|&leader| is_halted_here(leader))
        })
    }

    /// Records the halt that a message announces, if any.
    pub(super) fn note_leader_halt(&mut self, message: &RaftMessage) {
        if message.kind == RaftKind::Heartbeat && message.index > self.applied {
            self.leader_halts.insert((message.index, message.term));
            if self.leader_halts.len() > LEADER_HALTS_MAX {
                self.leader_halts.pop_first();
            }
        }
    }

    /// Records which member leads the current term, if that is known.
    pub(super) fn note_term_leader(&mut self) {
        let raft = &self.node.raft;
        if raft.leader_id != raft::INVALID_ID {
            self.term_leaders.insert(raft.term, NodeId(raft.leader_id));
            if self.term_leaders.len() > LEADER_HALTS_MAX {
                self.term_leaders.pop_first();
            }
        }
    }

    /// Whether this member has halted.
    pub fn is_halted(&self) -> bool {
        self.halted.is_some()
    }

    /// Resumes delivering committed entries, starting with the buffered ones.
    pub fn resume(&mut self) {
        if let Some(mut buffered) = self.halted.take() {
            buffered.append(&mut self.outputs);
            self.outputs = buffered;
        }
    }

    /// Resumes after installing a snapshot at `index`, when this member's log already contains that
    /// index. Drops the buffered entries that the snapshot covers.
    pub(super) fn resume_after(&mut self, index: u64) {
        self.awaits_snapshot = false;
        self.resume();
        self.outputs.retain(|output| !output.is_entry_up_to(index));
        self.applied_to(index);
    }

    /// The next output of a halted member.
    pub(super) fn poll_halted(&mut self) -> Option<Output> {
        while let Some(mut output) = self.outputs.pop_front() {
            if let Output::Send { message, .. } = &mut output
                && message.kind == RaftKind::Heartbeat
            {
                message.index = self.applied + 1;
                self.note_leader_halt(message);
            }
            let (Output::Commit { index, .. } | Output::Configured { index, .. }) = output else {
                return Some(output);
            };
            self.halted.as_mut()?.push_back(output);
            // Report the entry to raft-rs as applied. Otherwise raft-rs would refuse to campaign
            // while a committed configuration change is buffered, and only a leader can end a halt.
            // This is safe because configuration changes take effect when they are committed.
            self.advance_library_to(index);
        }
        None
    }

    /// Whether this member has halted and takes no more entries, for example because its log is too
    /// large. The leader will send it a snapshot, as to any member that is too far behind.
    pub(super) fn is_stuck(&self) -> bool {
        let bytes_max = self.settings.catch_up_factor * self.settings.log_bytes;
        self.awaits_snapshot || self.is_halted() && self.node.store().bytes() > bytes_max
    }
}

impl Output {
    /// Whether this is a committed entry with an index of at most `last`.
    fn is_entry_up_to(&self, last: u64) -> bool {
        matches!(self, Output::Commit { index, .. } | Output::Configured { index, .. }
            if *index <= last)
    }
}
