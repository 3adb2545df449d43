//! Sends the log to members without a vote in bundles. Nobody waits for them, and with a hundred
//! nodes the leader would otherwise spend nearly all of its time on their messages and answers.
//!
//! The library sends each entry at once to every member whose *window* is open. Those of learners
//! are closed but for the moments in which a bundle is sent.

use std::time::Duration;

use ::raft::{ProgressState, StateRole};

use dfs::types::NodeId;

use super::settings::INFLIGHT_APPENDS_MAX;
use super::{Bundle, RaftGroup};

/// Time between two bundles.
pub(super) const INTERVAL: Duration = Duration::from_millis(50);
/// A bundle is sent earlier once it has so many bytes.
const BYTES_MAX: usize = 256 << 10;

impl RaftGroup {
    /// As leader: closes the windows of learners, and opens those of voters. Called when the leader
    /// or the configuration has changed.
    pub(super) fn set_windows(&mut self) {
        let configuration = &self.configuration;
        let voting = configuration.voters.union(&configuration.outgoing);
        let voting: Vec<NodeId> = voting.copied().collect();
        for node in voting {
            self.node.raft.adjust_max_inflight_msgs(node.0, INFLIGHT_APPENDS_MAX);
        }
        for learner in self.learners() {
            self.node.raft.adjust_max_inflight_msgs(learner.0, 0);
        }
    }

    /// As leader: sends a bundle if one is due.
    pub(super) fn send_bundle(&mut self) {
        let last = self.last_index();
        if self.node.raft.state != StateRole::Leader || self.configuration.learners.is_empty() {
            self.bundle = Bundle { sent_to: last, ..Bundle::default() };
            return;
        }
        let is_behind = |group: &RaftGroup, learner: NodeId| {
            let progress = group.node.raft.prs().get(learner.0);
            progress.is_some_and(|progress| progress.next_idx <= last)
        };
        if !self.learners().into_iter().any(|learner| is_behind(self, learner)) {
            self.bundle = Bundle { sent_to: last, ..Bundle::default() };
            return;
        }
        let due = *self.bundle.due.get_or_insert(self.now + INTERVAL);
        if self.now < due && self.bundle.bytes < BYTES_MAX {
            return;
        }
        for learner in self.learners() {
            self.node.raft.adjust_max_inflight_msgs(learner.0, INFLIGHT_APPENDS_MAX);
            // The library sends nothing if the log no longer has the next entry.
            let mut tried = 0;
            while let Some(progress) = self.node.raft.prs().get(learner.0)
                && progress.state == ProgressState::Replicate
                && !progress.is_paused()
                && (tried + 1..=last).contains(&progress.next_idx)
            {
                tried = progress.next_idx;
                self.node.raft.send_append(learner.0);
            }
            self.node.raft.adjust_max_inflight_msgs(learner.0, 0);
        }
        self.bundle = Bundle { sent_to: last, ..Bundle::default() };
    }

    fn learners(&self) -> Vec<NodeId> {
        self.configuration.learners.iter().copied().collect()
    }
}
