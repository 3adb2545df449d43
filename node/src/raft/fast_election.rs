//! Fast failover: starts an election early when the leader falls silent or its link closes.
//!
//! In raft-rs, followers wait one to two election timeouts. But the leader needs them to reject
//! candidates only for the duration of its lease (see [`super::leader_lease`]), so followers
//! *suspect* the leader after two heartbeat intervals of silence. Shortly afterwards they grant
//! votes, and campaign at staggered times. A single partitioned follower does no harm, because the
//! others reject its pre-vote.
//!
//! A new leader is flooded by reconnecting clients. If it were replaced for being slow, its
//! successor would face the same load and be replaced too. Followers therefore start with a
//! *hold-off*, during which only a closed link, the sign of a dead process, makes them campaign
//! early. A one-minute hold-off also follows whenever a leader was late, as on a slow link or an
//! overloaded machine. The hold-off applies even if the late leader was replaced, since its
//! successor may stall just as often. A voter in hold-off still votes for others, because all votes
//! may be needed after the loss of a rack.

use std::time::Duration;

use ::raft::StateRole;
use ::raft::eraftpb::Message;
use dfs_proto::time::Time;
use dfs_proto::wire::message::RaftKind;

use super::RaftGroup;
use super::leader_lease::PROMISE_PERCENT;
use super::state::FailureDetector;

/// The hold-off after a leader change.
const NEW_LEADER_HOLD_OFF: Duration = Duration::from_secs(5);
/// A leader counts as late after this much silence, which is more than one lost packet explains.
/// The resulting hold-off lasts `LATE_LEADER_HOLD_OFF`.
const LATE_AFTER: Duration = Duration::from_millis(450);
const LATE_LEADER_HOLD_OFF: Duration = Duration::from_secs(60);
/// Once this node suspects the leader, the other followers usually do so too within this time.
const ALL_SUSPECT_AFTER: Duration = Duration::from_millis(20);

impl FailureDetector {
    /// Called for each message from the leader.
    pub(crate) fn end_silence(&mut self) {
        (self.suspected_at, self.campaign_at) = (None, None);
        self.is_link_closed = false;
    }
}

impl RaftGroup {
    /// Called when the link that carried the leader's messages closes.
    pub fn on_leader_link_closed(&mut self, now: Time) {
        self.advance(now);
        if self.follows() {
            (self.detector.is_link_closed, self.detector.gap_extends_hold_off) = (true, false);
            if self.detector.suspected_at.is_some() {
                self.schedule_campaign(self.now + ALL_SUSPECT_AFTER);
            }
        }
    }

    /// Called after a message from the leader was received.
    pub fn on_leader_heard(&mut self) {
        let now = self.now;
        let term = self.node.raft.term;
        let detector = &mut self.detector;
        let (last_term, last) = std::mem::replace(&mut detector.heard, (term, now));
        if last_term != term {
            detector.hold_off_until = detector.hold_off_until.max(now + NEW_LEADER_HOLD_OFF);
        }
        let gap_extends_hold_off =
            std::mem::replace(&mut detector.gap_extends_hold_off, true) || last_term == term;
        if gap_extends_hold_off && now.since(last) > LATE_AFTER {
            tracing::debug!(silence = ?now.since(last), "the leader was late");
            detector.hold_off_until = now + LATE_LEADER_HOLD_OFF;
        }
    }

    /// When to call [`RaftGroup::watch_leader`] next.
    pub(super) fn next_watch(&self) -> Time {
        match self.detector.suspected_at {
            _ if !self.follows() => Time::NEVER,
            None => self.promised_until(),
            Some(_) => self.detector.campaign_at.unwrap_or(Time::NEVER),
        }
    }

    /// Marks a silent leader as suspected, or starts the scheduled campaign if it is due.
    pub(super) fn watch_leader(&mut self) {
        if self.now < self.next_watch() {
            return;
        }
        if self.detector.campaign_at.take().is_some() {
            // Only voters may campaign. This node may be a learner, or may have been demoted since
            // it scheduled the campaign.
            if self.node.raft.promotable() {
                self.node.raft.election_elapsed = 0;
                let _ = self.node.campaign(); // On failure, the usual timeout applies.
            }
            return self.drain_library();
        }
        // If this check runs late, this process was stalled. The leader may have been stalled too,
        // or its messages may still be unread, so allow the leader up to one more heartbeat
        // interval.
        let stall = self.now.since(self.promised_until()).min(self.settings.heartbeat);
        let suspected_at = self.now + stall;
        self.detector.suspected_at = Some(suspected_at);
        if self.detector.is_link_closed {
            self.schedule_campaign(self.now + ALL_SUSPECT_AFTER);
        } else if self.detector.heard.1 >= self.detector.hold_off_until {
            self.schedule_campaign(suspected_at + self.settings.tick);
        }
    }

    /// Passes a message to raft-rs, which ignores candidates for a whole election timeout after a
    /// leader message. If the leader is suspected, pretends for this call that the timeout has
    /// elapsed.
    pub(super) fn step(&mut self, kind: RaftKind, message: Message) -> ::raft::Result<()> {
        let is_suspected = |suspected_at| {
            self.detector.is_link_closed || self.now >= suspected_at + self.settings.tick / 2
        };
        let may_vote_early = matches!(kind, RaftKind::PreVote | RaftKind::Vote)
            && self.follows()
            && self.detector.suspected_at.is_some_and(is_suspected);
        if !may_vote_early {
            return self.node.step(message);
        }
        if !self.node.raft.raft_log.is_up_to_date(message.index, message.log_term) {
            // The candidate's log is behind this node's, so this node must reject the candidate.
            // The candidate may then lack a quorum, so this node campaigns itself.
            self.schedule_campaign(self.now);
        }
        let raft = &mut self.node.raft;
        let term = raft.term;
        let elapsed = raft.election_elapsed;
        raft.election_elapsed = elapsed.max(raft.election_timeout());
        let stepped = self.node.step(message);
        if self.node.raft.term == term {
            self.node.raft.election_elapsed = elapsed;
        }
        stepped
    }

    /// Shortens the election timeout just after losing the leader. Called after each call into
    /// raft-rs. A failed pre-vote is retried soon, because the others may have had contact with the
    /// leader slightly longer. After a first split vote, candidates retry at staggered times. Later
    /// attempts use the usual randomized timeouts.
    pub(super) fn shorten_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        if raft.leader_id != 0 || self.now.since(self.leader_contact) >= 2 * self.settings.election
        {
            return;
        }
        let heartbeats = match raft.term.checked_sub(self.detector.heard.0) {
            Some(0) => 1,
            Some(1) if raft.state == StateRole::Candidate => {
                2 + self.configuration.voters.range(..self.me).count()
            }
            _ => return,
        };
        let skipped = self.timeout_ticks.saturating_sub(heartbeats * raft.heartbeat_timeout());
        raft.election_elapsed = raft.election_elapsed.max(skipped);
    }

    /// Schedules this node's campaign. All voters suspect the leader at about the same time, so
    /// they are staggered by ID, starting at `first`.
    fn schedule_campaign(&mut self, first: Time) {
        let voters = &self.configuration.voters;
        let leader = self.leader();
        let before = voters.range(..self.me).filter(|voter| Some(**voter) != leader).count();
        let staggered = first + self.settings.tick * before as u32;
        self.detector.campaign_at =
            Some(self.detector.campaign_at.map_or(staggered, |at| at.min(staggered)));
    }

    fn follows(&self) -> bool {
        self.node.raft.state == StateRole::Follower && self.leader().is_some()
    }

    /// The leader relies on this node to support no candidate before this time.
    fn promised_until(&self) -> Time {
        self.leader_contact + self.settings.heartbeat * PROMISE_PERCENT / 100
    }
}
