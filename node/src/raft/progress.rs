//! A leader steps down if its heartbeats reach a quorum but its entries do not.
//!
//! Raft's CheckQuorum counts any response, so a leader whose link drops large packets would remain
//! the leader without committing anything. Such a leader also has the longest log and would win the
//! next election, so it lets the others campaign first.

use std::time::Duration;

use super::RaftGroup;

/// A leader steps down after this many election timeouts without progress.
const STALL_TIMEOUTS: u32 = 2;
/// After stepping down, the node does not campaign for this many election timeouts. That is enough
/// for the others to elect a leader, even after a split vote.
const ABSTAIN_TIMEOUTS: u32 = 4;

impl RaftGroup {
    /// Makes the leader step down if replication has stalled. The stall is measured in ticks, so
    /// pauses of this process do not count.
    pub(super) fn check_progress(&mut self) {
        if !self.is_leader() {
            (self.progress.stalled_for, self.progress.snapshot_to) = (Duration::ZERO, None);
            return;
        }
        let (replicated, _) = self.node.raft.mut_prs().maximal_committed_index();
        let before = std::mem::replace(&mut self.progress.replicated, replicated);
        if replicated != before || replicated >= self.last_index() {
            self.progress.stalled_for = Duration::ZERO;
        } else if self.could_others_lead() {
            self.progress.stalled_for += self.settings.tick;
        }
        if self.progress.stalled_for >= self.settings.election * STALL_TIMEOUTS {
            tracing::warn!(
                "stepping down: the voters answer heartbeats, but do not receive log \
                entries; check the network link and the MTU of this node"
            );
            self.progress.abstains_until = self.now + self.settings.election * ABSTAIN_TIMEOUTS;
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, 0);
        }
    }

    /// Whether the responding voters form a quorum without this node. Always false during a
    /// snapshot transfer: the voters may be waiting for the snapshot, and an election would abort
    /// the transfer.
    fn could_others_lead(&self) -> bool {
        let voters = &self.configuration.voters;
        let is_recent = |at| self.now.since(at) <= self.settings.election;
        let answering = voters.iter().filter(|&&voter| self.heard_at(voter).is_some_and(is_recent));
        answering.count() > voters.len() / 2 && self.progress.snapshot_to.is_none()
    }
}
