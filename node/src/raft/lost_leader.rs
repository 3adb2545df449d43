//! An early election when the leader falls silent or its link closes.
//!
//! The library lets followers wait for a whole election timeout, and a random part of another. But
//! a leader relies on them only until its lease has ended, see [`super::proof`]. So after half a
//! second they support candidates, and ask for votes one after the other. One that alone does not
//! hear the leader does no harm: the others refuse its pre-vote.
//!
//! A new leader is busy with all clients at once. If it were replaced for that, so would the next
//! one be. So at first only a closed link counts, which shows that its process has probably died.
//! The same holds for a minute after a leader was late, as on a slow link or an overloaded machine.
//! Such a patient voter still supports others: after the loss of a rack, all votes may be needed.

use std::time::Duration;

use ::raft::StateRole;
use ::raft::eraftpb::Message;

use dfs::level::Level;
use dfs::time::Time;
use dfs::types::NodeId;
use dfs::wire::message::RaftKind;

use super::RaftGroup;

/// Leaders of older programs rely on their followers for a whole election timeout.
const EARLY_ELECTIONS_SINCE: Level = Level::new(18);
/// Followers of older programs would refuse the pre-vote.
const SILENCE_COUNTS_SINCE: Level = Level::new(19);
/// A leader counts as new for this long.
const NEW_FOR: Duration = Duration::from_secs(5);
/// A leader was late if it was silent for longer than one lost packet explains.
const LATE_AFTER: Duration = Duration::from_millis(450);
const LATE_FOR: Duration = Duration::from_secs(60);

impl RaftGroup {
    /// Called when the link has closed over which the leader's messages came.
    pub fn on_leader_link_closed(&mut self, now: Time, cluster: Level) {
        self.advance(now);
        if cluster >= EARLY_ELECTIONS_SINCE {
            self.followed.is_lost |= self.shorten_timeout();
        }
    }

    /// Called after a message of the leader was received.
    pub fn on_leader_heard(&mut self, cluster: Level) {
        let (now, term, followed) = (self.now, self.node.raft.term, &mut self.followed);
        let (last_term, last) = std::mem::replace(&mut followed.heard, (term, now));
        if last_term != term {
            followed.patient_until = followed.patient_until.max(now + NEW_FOR);
        } else if now.since(last) > LATE_AFTER {
            tracing::debug!(silence = ?now.since(last), "the leader was late");
            followed.patient_until = now + LATE_FOR;
        }
        followed.silence_counts = cluster >= SILENCE_COUNTS_SINCE;
        if followed.silence_counts && now >= followed.patient_until || followed.is_lost {
            self.shorten_timeout();
        }
    }

    /// Passes a message to the library. That ignores candidates for a whole election timeout after
    /// a message of the leader, so for this moment it is told that the timeout has passed.
    pub(super) fn step(&mut self, kind: RaftKind, message: Message) -> ::raft::Result<()> {
        let raft = &self.node.raft;
        let (term, elapsed) = (raft.term, raft.election_elapsed);
        let is_silent = matches!(kind, RaftKind::PreVote | RaftKind::Vote)
            && raft.state == StateRole::Follower
            && self.followed.silence_counts
            && self.followed.heard.0 == term
            && self.now.since(self.leader_heard) > 2 * self.settings.heartbeat;
        if is_silent && self.followed.asked <= self.leader_heard {
            self.followed.asked = self.now;
        }
        // Not at the first request: this process may have stalled, and the leader's messages wait.
        let is_free = is_silent && self.now.since(self.followed.asked) > self.settings.tick / 2;
        if is_free {
            self.node.raft.election_elapsed = elapsed.max(raft.election_timeout());
        }
        let stepped = self.node.step(message);
        if is_free && self.node.raft.term == term {
            self.node.raft.election_elapsed = elapsed;
        }
        stepped
    }

    /// Called after each call of the library. If this node has just lost its leader, and a pre-vote
    /// has had no result, it soon asks again: the others may have heard the leader a little longer.
    /// Candidates that have split the first votes ask again one after the other. After that, the
    /// usual timeouts keep them apart.
    pub(super) fn ask_again_soon(&mut self) {
        let raft = &mut self.node.raft;
        if raft.leader_id != 0 || self.now.since(self.leader_heard) >= 2 * self.settings.election {
            return;
        }
        let heartbeats = match raft.term.checked_sub(self.followed.heard.0) {
            Some(0) => 1,
            Some(1) if raft.state == StateRole::Candidate => {
                2 + self.configuration.voters.range(..self.me).count()
            }
            _ => return,
        };
        let skipped = self.timeout_ticks.saturating_sub(heartbeats * raft.heartbeat_timeout());
        raft.election_elapsed = raft.election_elapsed.max(skipped);
    }

    /// Returns whether this node follows a leader.
    fn shorten_timeout(&mut self) -> bool {
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower || raft.leader_id == 0 {
            return false;
        }
        // Two heartbeats, and a tick more, because the first one may follow immediately.
        let ticks_left = 2 * raft.heartbeat_timeout() + 1;
        let skipped = raft.election_timeout().saturating_sub(ticks_left);
        raft.election_elapsed = raft.election_elapsed.max(skipped);
        // The voters all see this at the same moment. They ask one after the other, and the first
        // only when the others may support it.
        let leader = NodeId(raft.leader_id);
        let before = self.configuration.voters.range(..self.me).filter(|voter| **voter != leader);
        // The library allows no more than twice the shortest timeout.
        let shortest = raft.election_timeout();
        self.timeout_ticks = (shortest + 1 + before.count()).min(2 * shortest - 1);
        raft.set_randomized_election_timeout(self.timeout_ticks);
        self.followed.is_impatient = true;
        true
    }

    /// How many ticks may be delivered at once without ending an election timeout, even after
    /// those of a heartbeat interval.
    pub(super) fn ticks_max(&self) -> usize {
        let raft = &self.node.raft;
        match self.followed.is_impatient {
            true => raft.heartbeat_timeout() + 1,
            false => raft.election_timeout() - raft.heartbeat_timeout() - 1,
        }
    }
}
