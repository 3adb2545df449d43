//! Followers pass entries on, so that eight nodes with the tree cost the leader little more than
//! three. The bytes of small files are in the log, and copying them into seven sockets would be a
//! third of what such a file costs.
//!
//! Large messages go to two voters, which pass them on to the others. Their two answers make a
//! majority of five. The second one also gathers the bundles. Each member answers the leader
//! itself, and gets its heartbeats from there.
//!
//! To Raft this is only a network that may lose and reorder messages. A member whose answer is late
//! gets everything from the leader for a while, and passes nothing on. The price: a large entry may
//! wait for the slower of the two voters, and up to 0.3 s if the first has just died.

use std::time::Duration;

use ::raft::{ProgressState, StateRole};

use dfs::level::{Level, Needs, Since};
use dfs::limits;
use dfs::status::Status;
use dfs::time::Time;
use dfs::types::NodeId;
use dfs::wire::message::{RaftKind, RaftMessage, Relay};

use super::convert::{bytes_of, last_of};
use super::{Output, RaftGroup, bundles};

const RELAYS_SINCE: Level = Level::new(20);
const GATHERING_SINCE: Level = Level::new(21);
/// Voters get less than this from the leader itself. Their answers then come at about the same
/// time and wake it once, which saves more than two short messages cost.
const BYTES_MIN: usize = 8 << 10;
/// An answer is late after this time.
const LATE_AFTER: Duration = Duration::from_millis(100);
const LATE_FOR: Duration = Duration::from_secs(10);

/// Receivers, and the message that is the same for all of them.
type Shared = (Vec<NodeId>, RaftMessage);

/// The sender's side.
impl RaftGroup {
    /// Called with the level of the cluster. Below a certain one, the leader sends all by itself.
    pub fn set_level(&mut self, cluster: Level) {
        self.level = cluster;
    }

    /// Leaves out the messages that other members will pass on, and tells these to do so.
    pub(super) fn route(
        &mut self,
        messages: Vec<(NodeId, RaftMessage)>,
    ) -> Vec<(NodeId, RaftMessage)> {
        if self.level < RELAYS_SINCE || !self.is_leader() || messages.is_empty() {
            return messages;
        }
        let (mut routed, mut shared) = (Vec::new(), Vec::<Shared>::new());
        for (to, message) in messages {
            let is_direct = message.kind != RaftKind::Append
                || !self.is_prompt(to, last_of(&message))
                || self.is_bundled(to)
                || self.awaits_gathered(to);
            if is_direct {
                if self.is_bundled(to) && !message.entries.is_empty() {
                    self.expect_confirmation(to, last_of(&message));
                }
                routed.push((to, message));
            } else if message.entries.is_empty() {
                // The library asks whether entries have arrived whose answer is not even late. That
                // might overtake them, and the member would ask for them again.
                routed.extend(self.has_entry(to, message.index).then_some((to, message)));
            } else {
                match shared.iter_mut().find(|(_, other)| span(other) == span(&message)) {
                    Some((others, _)) => others.push(to),
                    None => shared.push((vec![to], message)),
                }
            }
        }
        shared.into_iter().for_each(|shared| self.share_out(shared, &mut routed));
        routed
    }

    fn share_out(&mut self, (mut all, message): Shared, routed: &mut Vec<(NodeId, RaftMessage)>) {
        // The same members always take the same way, so their messages stay in order.
        all.sort_unstable();
        let is_relayed =
            bytes_of(&message) >= BYTES_MIN || all.iter().any(|node| self.awaits_relayed(*node));
        let direct = if is_relayed { all.len().min(limits::VOTERS_MAX / 2) } else { all.len() };
        let (first, others) = all.split_at(direct);
        for node in others {
            self.expect_confirmation(*node, last_of(&message));
        }
        for (place, to) in first.iter().enumerate() {
            let own: Vec<NodeId> = others.iter().copied().skip(place).step_by(direct).collect();
            let relay = match place {
                _ if !own.is_empty() => Relay::To(own),
                1 if self.level >= GATHERING_SINCE => self.leave_to_bundle(&message),
                _ => Relay::None,
            };
            routed.push((*to, RaftMessage { relay: Since(relay), ..message.clone() }));
        }
    }

    /// Counts the entries as sent to the members that get bundles and need these next.
    fn leave_to_bundle(&mut self, message: &RaftMessage) -> Relay {
        let last = last_of(message);
        let mut members: Vec<NodeId> = self.bundled().take(limits::TREES_MAX).collect();
        members.retain(|&member| {
            let next = self.node.raft.prs().get(member.0).map(|progress| progress.next_idx);
            next == Some(message.index + 1) && self.is_prompt(member, last)
        });
        for &member in &members {
            self.expect_confirmation(member, last);
            self.receivers.entry(member).or_default().gathered = last;
            let progress = self.node.raft.mut_prs().get_mut(member.0);
            progress.expect("it is prompt").optimistic_update(last);
        }
        if members.is_empty() { Relay::None } else { Relay::Later(Needs(members)) }
    }

    /// Called when the entries up to `last` are sent. Returns whether the member follows the log
    /// without delay.
    fn is_prompt(&mut self, node: NodeId, last: u64) -> bool {
        let Some(progress) = self.node.raft.prs().get(node.0) else { return false };
        // Before there are few trees, all nodes get the log: too many for a message to name.
        let is_known = self.receivers.contains_key(&node);
        if !is_known && self.receivers.len() >= limits::TREES_MAX {
            return false;
        }
        let (is_overdue, late_at) = (self.is_overdue(node), self.late_at(node));
        let receiver = self.receivers.entry(node).or_default();
        if is_overdue {
            receiver.late_until = self.now + LATE_FOR;
        }
        if progress.matched >= receiver.awaited.0 {
            receiver.awaited = (last, late_at);
        }
        progress.state == ProgressState::Replicate && self.now >= receiver.late_until
    }

    /// Called when the entries up to `last` take a way on which the library would not notice their
    /// loss in time.
    fn expect_confirmation(&mut self, node: NodeId, last: u64) {
        let relayed = (last, self.late_at(node));
        self.receivers.entry(node).and_modify(|receiver| receiver.relayed = relayed);
    }

    /// When the member's confirmation of entries that are sent now is late.
    fn late_at(&self, node: NodeId) -> Time {
        let held = bundles::INTERVAL + self.settings.heartbeat;
        self.now + LATE_AFTER + held * self.is_bundled(node).into()
    }

    /// Whether a confirmation of the member is missing and late.
    pub(super) fn is_overdue(&self, node: NodeId) -> bool {
        let is_late = |(index, late_at)| self.now > late_at && !self.has_entry(node, index);
        self.receivers.get(&node).is_some_and(|of| is_late(of.awaited) || is_late(of.relayed))
    }

    /// Whether the member answers heartbeats, and has confirmed entries in time lately.
    pub(super) fn answers_promptly(&self, node: NodeId) -> bool {
        let is_recent = |at| self.now.since(at) < self.settings.heartbeat + LATE_AFTER;
        self.heard_at(node).is_some_and(is_recent)
            && self.receivers.get(&node).is_some_and(|receiver| self.now >= receiver.late_until)
            && !self.is_overdue(node)
    }

    /// Whether entries are on their way to the member in a bundle, or through another one.
    pub(super) fn awaits_relayed(&self, node: NodeId) -> bool {
        self.receivers.get(&node).is_some_and(|of| !self.has_entry(node, of.relayed.0))
    }

    /// Whether the member has not confirmed all that a voter was to gather for it.
    pub(super) fn awaits_gathered(&self, node: NodeId) -> bool {
        self.receivers.get(&node).is_some_and(|of| !self.has_entry(node, of.gathered))
    }

    /// Whether the member lacks only what a voter gathers, or holds back its confirmation.
    pub(super) fn follows_bundles(&self, node: NodeId) -> bool {
        self.awaits_gathered(node) && self.answers_promptly(node)
    }
}

/// The receiver's side.
impl RaftGroup {
    /// Returns whose message this is. Errors: `Conflict` if it was passed on, but is no `Append` of
    /// the leader that this node follows.
    pub(super) fn origin(&self, sender: NodeId, message: &RaftMessage) -> Result<NodeId, Status> {
        if !matches!(message.relay.0, Relay::Passed | Relay::Gathered(_)) {
            return Ok(sender);
        }
        let raft = &self.node.raft;
        let is_followed = raft.state == StateRole::Follower && raft.term == message.term;
        let leader = self.leader().filter(|_| is_followed && message.kind == RaftKind::Append);
        leader.ok_or(Status::Conflict)
    }

    /// Passes a message of the leader on. It keeps the leader's send time.
    pub(super) fn pass_on(&mut self, others: &[NodeId], message: &RaftMessage) {
        for &to in others.iter().filter(|to| **to != self.me) {
            let message = RaftMessage { relay: Since(Relay::Passed), ..message.clone() };
            self.outputs.push_back(Output::Send { to, message });
        }
    }
}

/// What tells the `Append` messages of one term apart.
fn span(message: &RaftMessage) -> (u64, u64, usize, u64) {
    (message.term, message.index, message.entries.len(), message.commit)
}
