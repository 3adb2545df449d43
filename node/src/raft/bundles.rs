//! Sends the log to members without a vote in bundles. Nobody waits for them, and with a hundred
//! nodes the leader would otherwise spend nearly all of its time on their messages and answers.
//!
//! One of five voters *rests* and gets bundles, too, as long as all of them answer. Two of the
//! other three followers are a majority with the leader, so one of these may still be slow. The
//! price: if two are, an entry waits for up to 0.3 s.
//!
//! Usually a voter gathers the bundles from the entries that it gets, see [`super::gathering`]. The
//! leader sends them only to members that are behind or late, if it has no two prompt voters, and
//! below level 21.
//!
//! The library sends each entry at once to every member whose *window* is open. Those of the others
//! are closed but for the moments in which the leader sends a bundle.

use std::time::Duration;

use ::raft::{ProgressState, StateRole};

use dfs::limits;
use dfs::types::NodeId;

use super::RaftGroup;
use super::settings::INFLIGHT_APPENDS_MAX;
use super::state::Bundle;

/// Time between two bundles.
pub(super) const INTERVAL: Duration = Duration::from_millis(50);
/// A bundle is sent earlier once it has so many bytes.
pub(super) const BYTES_MAX: usize = 256 << 10;

impl RaftGroup {
    /// As leader: closes the windows of learners, and opens those of all voters. Called when the
    /// leader or the configuration has changed.
    pub(super) fn set_windows(&mut self) {
        self.resting = None;
        let configuration = &self.configuration;
        let voting = configuration.voters.union(&configuration.outgoing);
        let voting: Vec<NodeId> = voting.copied().collect();
        for node in voting {
            self.node.raft.adjust_max_inflight_msgs(node.0, INFLIGHT_APPENDS_MAX);
        }
        for learner in self.bundled().collect::<Vec<_>>() {
            self.node.raft.adjust_max_inflight_msgs(learner.0, 0);
        }
    }

    /// Called at each tick. The voter with the highest id rests: it would ask for votes last.
    pub(super) fn choose_resting(&mut self) {
        let voters = &self.configuration.voters;
        let mut others = voters.iter().copied().filter(|voter| *voter != self.me);
        let may_rest = self.is_leader()
            && voters.len() == limits::VOTERS_MAX
            && !self.configuration.is_joint()
            && self.node.raft.lead_transferee.is_none()
            && others.clone().all(|voter| self.answers_promptly(voter));
        let resting = others.next_back().filter(|_| may_rest);
        if resting == self.resting {
            return;
        }
        let woken = self.resting;
        self.set_windows();
        woken.into_iter().for_each(|voter| self.node.raft.send_append(voter.0));
        resting.into_iter().for_each(|voter| self.node.raft.adjust_max_inflight_msgs(voter.0, 0));
        self.resting = resting;
    }

    /// Whether the member gets the log in bundles.
    pub(super) fn is_bundled(&self, node: NodeId) -> bool {
        !self.configuration.is_voter(node) || self.resting == Some(node)
    }

    /// As leader: sends a bundle if one is due.
    pub(super) fn send_bundle(&mut self) {
        let last = self.last_index();
        if self.node.raft.state != StateRole::Leader {
            self.bundle = Bundle { sent_to: last, ..Bundle::default() };
            return;
        }
        if self.bundle.due.is_some_and(|due| self.now < due) && self.bundle.bytes < BYTES_MAX {
            return;
        }
        let is_behind = |group: &RaftGroup, member: NodeId| {
            let progress = group.node.raft.prs().get(member.0);
            progress.is_some_and(|progress| progress.next_idx <= last)
                || group.may_have_lost_bundle(member)
        };
        if !self.bundled().any(|member| is_behind(self, member)) {
            self.bundle = Bundle { sent_to: last, ..Bundle::default() };
            return;
        }
        let due = *self.bundle.due.get_or_insert(self.now + INTERVAL);
        if self.now < due && self.bundle.bytes < BYTES_MAX {
            return;
        }
        for member in self.bundled().collect::<Vec<_>>() {
            self.node.raft.adjust_max_inflight_msgs(member.0, INFLIGHT_APPENDS_MAX);
            // The library sends nothing if the log no longer has the next entry.
            let mut tried = 0;
            while let Some(progress) = self.node.raft.prs().get(member.0)
                && progress.state == ProgressState::Replicate
                && !progress.is_paused()
                && (tried + 1..=last).contains(&progress.next_idx)
            {
                tried = progress.next_idx;
                self.node.raft.send_append(member.0);
            }
            if tried == 0 && self.may_have_lost_bundle(member) {
                // If it has, it rejects this message.
                self.node.raft.send_append(member.0);
            }
            self.node.raft.adjust_max_inflight_msgs(member.0, 0);
        }
        self.bundle = Bundle { sent_to: last, ..Bundle::default() };
        self.drain_library();
    }

    fn may_have_lost_bundle(&self, member: NodeId) -> bool {
        self.awaits_relayed(member) && self.is_overdue(member)
    }

    pub(super) fn bundled(&self) -> impl Iterator<Item = NodeId> {
        self.configuration.learners.iter().copied().chain(self.resting)
    }
}
