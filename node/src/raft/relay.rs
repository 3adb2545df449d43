//! Followers pass entries on, so that eight nodes with the tree cost the leader little more than
//! three. The bytes of small files are in the log, and copying them into seven sockets would be a
//! third of what such a file costs.
//!
//! Large messages go to two voters, which pass them on to the others. Their two answers make a
//! majority of five. Bundles go to one of their receivers. Each member answers the leader itself,
//! and gets its heartbeats from there.
//!
//! To Raft this is only a network that may lose and reorder messages. A member whose answer is late
//! gets everything from the leader for a while, and passes nothing on. The price: a large entry may
//! wait for the slower of the two voters, and up to 0.3 s if they have just died.

use std::time::Duration;

use ::raft::{ProgressState, StateRole};

use dfs::level::{Level, Since};
use dfs::limits;
use dfs::status::Status;
use dfs::types::NodeId;
use dfs::wire::message::{RaftKind, RaftMessage, Relay};

use super::RaftGroup;

const RELAYS_SINCE: Level = Level::new(20);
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
        self.has_relays = cluster >= RELAYS_SINCE;
    }

    /// Leaves out the messages that other members will pass on, and tells these to do so.
    pub(super) fn route(
        &mut self,
        messages: Vec<(NodeId, RaftMessage)>,
    ) -> Vec<(NodeId, RaftMessage)> {
        if !self.has_relays || !self.is_leader() || messages.is_empty() {
            return messages;
        }
        let (mut routed, mut shared) = (Vec::new(), Vec::<Shared>::new());
        for (to, message) in messages {
            if message.kind != RaftKind::Append || !self.is_prompt(to, &message) {
                routed.push((to, message));
            } else if message.entries.is_empty() {
                // The library asks whether entries have arrived whose answer is not even late. That
                // might overtake them, and the member would ask for them again.
                routed.extend(self.has_entry(to, message.index).then_some((to, message)));
            } else {
                let is_same = |(others, other): &&mut Shared| {
                    self.is_bundled(others[0]) == self.is_bundled(to)
                        && span(other) == span(&message)
                };
                match shared.iter_mut().find(is_same) {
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
        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        let direct = if self.is_bundled(all[0]) {
            1
        } else if bytes >= BYTES_MIN || all.iter().any(|node| self.awaits_relayed(*node)) {
            all.len().min(limits::VOTERS_MAX / 2)
        } else {
            all.len()
        };
        let (first, others) = all.split_at(direct);
        for node in others {
            self.receivers.entry(*node).or_default().relayed = (last_of(&message), self.now);
        }
        for (place, to) in first.iter().enumerate() {
            let own: Vec<NodeId> = others.iter().copied().skip(place).step_by(direct).collect();
            let relay = if own.is_empty() { Relay::None } else { Relay::To(own) };
            routed.push((*to, RaftMessage { relay: Since(relay), ..message.clone() }));
        }
    }

    /// Called for each `Append`. Returns whether the member follows the log without delay.
    fn is_prompt(&mut self, node: NodeId, message: &RaftMessage) -> bool {
        let Some(progress) = self.node.raft.prs().get(node.0) else { return false };
        // Before there are few trees, all nodes get the log: too many for a message to name.
        let is_known = self.receivers.contains_key(&node);
        if !is_known && self.receivers.len() >= limits::TREES_MAX {
            return false;
        }
        let receiver = self.receivers.entry(node).or_default();
        let is_late = |(index, sent)| progress.matched < index && self.now.since(sent) > LATE_AFTER;
        if is_late(receiver.awaited) || is_late(receiver.relayed) {
            receiver.late_until = self.now + LATE_FOR;
        }
        if progress.matched >= receiver.awaited.0 {
            receiver.awaited = (last_of(message), self.now);
        }
        progress.state == ProgressState::Replicate && self.now >= receiver.late_until
    }

    /// Whether the member answers heartbeats, and has confirmed entries in time lately.
    pub(super) fn answers_promptly(&self, node: NodeId) -> bool {
        let is_recent = |at| self.now.since(at) < self.settings.heartbeat + LATE_AFTER;
        self.heard_at(node).is_some_and(is_recent)
            && self.receivers.get(&node).is_some_and(|receiver| self.now >= receiver.late_until)
    }

    /// Whether entries are on their way to the member through another one.
    pub(super) fn awaits_relayed(&self, node: NodeId) -> bool {
        self.receivers.get(&node).is_some_and(|of| !self.has_entry(node, of.relayed.0))
    }
}

/// The receiver's side.
impl RaftGroup {
    /// Returns whose message this is. Errors: `Conflict` if it was passed on, but is no `Append` of
    /// the leader that this node follows.
    pub(super) fn origin(&self, sender: NodeId, message: &RaftMessage) -> Result<NodeId, Status> {
        if message.relay.0 != Relay::Passed {
            return Ok(sender);
        }
        let raft = &self.node.raft;
        let is_followed = raft.state == StateRole::Follower && raft.term == message.term;
        let leader = self.leader().filter(|_| is_followed && message.kind == RaftKind::Append);
        leader.ok_or(Status::Conflict)
    }

    /// Returns the messages that this node shall pass on. They keep the leader's send time.
    pub(super) fn to_pass_on(&self, message: &RaftMessage) -> Vec<(NodeId, RaftMessage)> {
        let Relay::To(others) = &message.relay.0 else { return Vec::new() };
        let passed =
            |to: &NodeId| (*to, RaftMessage { relay: Since(Relay::Passed), ..message.clone() });
        others.iter().filter(|to| **to != self.me).map(passed).collect()
    }
}

/// What tells the `Append` messages of one term apart.
fn span(message: &RaftMessage) -> (u64, u64, usize, u64) {
    (message.term, message.index, message.entries.len(), message.commit)
}

fn last_of(message: &RaftMessage) -> u64 {
    message.index + message.entries.len() as u64
}
