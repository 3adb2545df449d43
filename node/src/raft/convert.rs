//! Converts Raft messages and configurations between the dfs wire types and the protobuf structs of
//! the library (raft-rs). Those structs are never serialized or parsed.
//!
//! A configuration entry carries its changes in the dfs encoding in `context`, which the library
//! ignores. The library needs `data` only while proposing the entry, so `data` is not transmitted.
//! An entry with an empty change list ends the joint configuration.

use std::collections::BTreeSet;

use ::raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, Message,
    MessageType,
};
use dfs_proto::limits::{self, NODES_MAX};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{RaftEntry, RaftKind, RaftMessage};
use serde::{Deserialize, Serialize};

/// Context of a vote request from a node to which the leader transfers its leadership. Voters then
/// do not wait until the leader's lease has expired.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

/// Upper bound on the per-entry overhead in a message.
const ENTRY_HEADER_BYTES: usize = 64;
/// Encoded length of one change: its kind and the node.
const CHANGE_BYTES: usize = 9;

/// The voters and learners of the Raft group. A snapshot of the namespace contains the
/// configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// Voters. In a joint configuration, those of the new configuration.
    pub voters: BTreeSet<NodeId>,
    /// Voters of the old configuration; empty unless the configuration is joint. Decisions then
    /// need a majority of these and a majority of `voters`.
    pub outgoing: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: BTreeSet<NodeId>,
}

impl Configuration {
    /// A configuration with a single voter.
    pub fn founder(node: NodeId) -> Self {
        Configuration { voters: BTreeSet::from([node]), ..Default::default() }
    }

    /// Whether this is a joint configuration: a transition in which the old and the new voters
    /// decide together.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the node's vote counts.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Whether the node is a voter or a learner.
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// All members, whether they vote or not.
    pub fn members(&self) -> BTreeSet<NodeId> {
        let sets = [&self.voters, &self.outgoing, &self.learners];
        sets.into_iter().flatten().copied().collect()
    }

    /// Checks a configuration that came over the network. The library panics if a configuration
    /// contradicts itself.
    pub fn check(&self) -> Result<(), Status> {
        let sets = [&self.voters, &self.outgoing, &self.learners, &self.learners_next];
        let sane = !self.voters.is_empty()
            && sets.iter().all(|set| set.len() <= NODES_MAX && !set.contains(&NodeId(0)))
            && self.learners.iter().all(|&node| !self.is_voter(node))
            && self
                .learners_next
                .iter()
                .all(|node| self.outgoing.contains(node) && !self.voters.contains(node));
        if sane { Ok(()) } else { Err(Status::Malformed) }
    }

    pub(super) fn from_library(state: &ConfState) -> Self {
        let set = |ids: &[u64]| ids.iter().map(|&id| NodeId(id)).collect();
        Configuration {
            voters: set(state.get_voters()),
            outgoing: set(state.get_voters_outgoing()),
            learners: set(state.get_learners()),
            learners_next: set(state.get_learners_next()),
        }
    }

    pub(super) fn to_library(&self) -> ConfState {
        let list = |set: &BTreeSet<NodeId>| set.iter().map(|node| node.0).collect::<Vec<_>>();
        let mut state = ConfState::default();
        state.set_voters(list(&self.voters));
        state.set_voters_outgoing(list(&self.outgoing));
        state.set_learners(list(&self.learners));
        state.set_learners_next(list(&self.learners_next));
        // `Configuration` does not store this flag, because dfs always lets the library end a joint
        // configuration automatically.
        state.auto_leave = self.is_joint();
        state
    }

    /// The changes that turn `self` into the given sets; empty if nothing has to change.
    pub(super) fn plan_changes(
        &self,
        voters: &BTreeSet<NodeId>,
        learners: &BTreeSet<NodeId>,
    ) -> Vec<Change> {
        let add_voters =
            voters.difference(&self.voters).map(|&node| Change { node, kind: ChangeKind::Voter });
        let add_learners = learners
            .difference(&self.learners)
            .map(|&node| Change { node, kind: ChangeKind::Learner });
        let known = self.voters.union(&self.learners);
        let gone = known.filter(|node| !voters.contains(node) && !learners.contains(node));
        add_voters
            .chain(add_learners)
            .chain(gone.map(|&node| Change { node, kind: ChangeKind::Gone }))
            .collect()
    }
}

/// The new role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeKind {
    Voter,
    Learner,
    Gone,
}

/// One part of a configuration change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) node: NodeId,
    pub(super) kind: ChangeKind,
}

/// Encodes changes as they are sent and stored.
pub(super) fn encode_changes(changes: &[Change]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(changes.len() * CHANGE_BYTES);
    for change in changes {
        encoded.push(match change.kind {
            ChangeKind::Voter => 1,
            ChangeKind::Learner => 2,
            ChangeKind::Gone => 3,
        });
        encoded.extend_from_slice(&change.node.0.to_le_bytes());
    }
    encoded
}

/// Decodes the output of [`encode_changes`].
pub(super) fn decode_changes(encoded: &[u8]) -> Result<Vec<Change>, Status> {
    if !encoded.len().is_multiple_of(CHANGE_BYTES) || encoded.len() / CHANGE_BYTES > 4 * NODES_MAX {
        return Err(Status::Malformed);
    }
    let decode = |part: &[u8; CHANGE_BYTES]| {
        let kind = match part[0] {
            1 => ChangeKind::Voter,
            2 => ChangeKind::Learner,
            3 => ChangeKind::Gone,
            _ => return Err(Status::Malformed),
        };
        let mut id = [0; 8];
        id.copy_from_slice(&part[1..]);
        let node = NodeId(u64::from_le_bytes(id));
        if node == NodeId(0) { Err(Status::Malformed) } else { Ok(Change { node, kind }) }
    };
    encoded.as_chunks().0.iter().map(decode).collect()
}

/// Converts changes for the library. The library applies a single change directly, and several
/// through a joint configuration, which it leaves automatically.
pub(super) fn changes_to_library(changes: &[Change]) -> ConfChangeV2 {
    let single = |change: &Change| {
        let mut single = ConfChangeSingle { node_id: change.node.0, ..Default::default() };
        single.set_change_type(match change.kind {
            ChangeKind::Voter => ConfChangeType::AddNode,
            ChangeKind::Learner => ConfChangeType::AddLearnerNode,
            ChangeKind::Gone => ConfChangeType::RemoveNode,
        });
        single
    };
    let mut library = ConfChangeV2::default();
    library.set_changes(changes.iter().map(single).collect::<Vec<_>>().into());
    library
}

fn entry_to_wire(entry: Entry) -> RaftEntry {
    let configuration = entry.get_entry_type() != EntryType::EntryNormal;
    let data = if configuration { entry.context } else { entry.data };
    RaftEntry { term: entry.term, index: entry.index, configuration, data }
}

fn entry_from_wire(entry: RaftEntry) -> Entry {
    let mut library = Entry { term: entry.term, index: entry.index, ..Default::default() };
    if entry.configuration {
        library.set_entry_type(EntryType::EntryConfChangeV2);
        library.context = entry.data;
    } else {
        library.data = entry.data;
    }
    library
}

/// Converts a message of the library for sending. Returns `None` for kinds that nodes do not send
/// to each other. The caller sets the times.
pub(super) fn message_to_wire(mut message: Message) -> Option<(NodeId, RaftMessage)> {
    let kind = match message.get_msg_type() {
        MessageType::MsgAppend => RaftKind::Append,
        MessageType::MsgAppendResponse => RaftKind::AppendResponse,
        MessageType::MsgRequestVote => RaftKind::Vote,
        MessageType::MsgRequestVoteResponse => RaftKind::VoteResponse,
        MessageType::MsgRequestPreVote => RaftKind::PreVote,
        MessageType::MsgRequestPreVoteResponse => RaftKind::PreVoteResponse,
        MessageType::MsgHeartbeat => RaftKind::Heartbeat,
        MessageType::MsgHeartbeatResponse => RaftKind::HeartbeatResponse,
        MessageType::MsgTimeoutNow => RaftKind::TimeoutNow,
        _ => return None,
    };
    let entries = message.take_entries().into_iter().map(entry_to_wire).collect();
    let wire = RaftMessage {
        kind,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        entries,
        context: message.context,
        sent: Time(0),
        echo: Time(0),
        silent_ms: 0,
        relay: Default::default(),
    };
    Some((NodeId(message.to), wire))
}

/// Splits an append message into several that fit into a frame, because the library does not limit
/// the size of a batch. Each part is a valid append message.
pub(super) fn split(mut message: RaftMessage) -> Vec<RaftMessage> {
    let cost = |entry: &RaftEntry| entry.data.len() + ENTRY_HEADER_BYTES;
    let mut parts = Vec::new();
    loop {
        let mut bytes = 0;
        let fits = |entry: &&RaftEntry| {
            bytes += cost(entry);
            bytes <= limits::RAFT_MESSAGE_BYTES_MAX + ENTRY_HEADER_BYTES
        };
        let count = message.entries.iter().take_while(fits).count().max(1);
        if count >= message.entries.len() {
            parts.push(message);
            return parts;
        }
        let rest = message.entries.split_off(count);
        let last = &message.entries[count - 1];
        let next = RaftMessage {
            index: last.index,
            log_term: last.term,
            entries: rest,
            ..message.clone()
        };
        parts.push(message);
        message = next;
    }
}

/// Converts a received and checked message for the library. Ignores fields that its kind does not
/// use.
pub(super) fn message_from_wire(me: NodeId, from: NodeId, wire: RaftMessage) -> Message {
    let mut message = Message { from: from.0, to: me.0, term: wire.term, ..Default::default() };
    let kind = match wire.kind {
        RaftKind::Append => {
            message.index = wire.index;
            message.log_term = wire.log_term;
            message.commit = wire.commit;
            message.set_entries(
                wire.entries.into_iter().map(entry_from_wire).collect::<Vec<_>>().into(),
            );
            MessageType::MsgAppend
        }
        RaftKind::AppendResponse => {
            message.index = wire.index;
            message.log_term = wire.log_term;
            message.reject = wire.reject;
            message.reject_hint = wire.reject_hint;
            MessageType::MsgAppendResponse
        }
        RaftKind::Vote | RaftKind::PreVote => {
            message.index = wire.index;
            message.log_term = wire.log_term;
            message.commit = wire.commit;
            message.commit_term = wire.commit_term;
            if wire.kind == RaftKind::PreVote {
                MessageType::MsgRequestPreVote
            } else {
                if wire.context == CAMPAIGN_TRANSFER {
                    message.context = wire.context;
                }
                MessageType::MsgRequestVote
            }
        }
        RaftKind::VoteResponse | RaftKind::PreVoteResponse => {
            message.reject = wire.reject;
            message.commit = wire.commit;
            message.commit_term = wire.commit_term;
            if wire.kind == RaftKind::PreVoteResponse {
                MessageType::MsgRequestPreVoteResponse
            } else {
                MessageType::MsgRequestVoteResponse
            }
        }
        RaftKind::Heartbeat => {
            message.commit = wire.commit;
            MessageType::MsgHeartbeat
        }
        RaftKind::HeartbeatResponse => MessageType::MsgHeartbeatResponse,
        RaftKind::TimeoutNow => MessageType::MsgTimeoutNow,
    };
    message.set_msg_type(kind);
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|&id| NodeId(id)).collect()
    }

    #[test]
    fn changes_round_trip_and_garbage_is_refused() {
        let from = Configuration {
            voters: nodes(&[1, 2, 3]),
            learners: nodes(&[4, 5]),
            ..Default::default()
        };
        let changes = from.plan_changes(&nodes(&[1, 2, 4]), &nodes(&[5, 6]));
        let voter = Change { node: NodeId(4), kind: ChangeKind::Voter };
        let learner = Change { node: NodeId(6), kind: ChangeKind::Learner };
        assert_eq!(changes, [voter, learner, Change { node: NodeId(3), kind: ChangeKind::Gone }]);
        // Nodes of all releases read these bytes in the log.
        let bytes = [(1, 4), (2, 6), (3, 3)].map(|(kind, node)| [kind, node, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(encode_changes(&changes), bytes.concat());
        assert_eq!(decode_changes(&encode_changes(&changes)), Ok(changes));
        assert_eq!(decode_changes(&[]), Ok(vec![]));
        for bad in [&[1, 2, 3][..], &[0; 9], &[4, 1, 0, 0, 0, 0, 0, 0, 0], &[1; 9 * 5000]] {
            assert_eq!(decode_changes(bad), Err(Status::Malformed));
        }
        assert!(from.plan_changes(&from.voters, &from.learners).is_empty());
    }

    #[test]
    fn contradictory_configurations_are_refused() {
        assert_eq!(Configuration::founder(NodeId(1)).check(), Ok(()));
        assert_eq!(Configuration::default().check(), Err(Status::Malformed));
        let both =
            Configuration { voters: nodes(&[1]), learners: nodes(&[1]), ..Default::default() };
        assert_eq!(both.check(), Err(Status::Malformed));
        let next =
            Configuration { voters: nodes(&[1]), learners_next: nodes(&[2]), ..Default::default() };
        assert_eq!(next.check(), Err(Status::Malformed));
        let joint = Configuration {
            voters: nodes(&[1]),
            outgoing: nodes(&[1, 2]),
            learners_next: nodes(&[2]),
            ..Default::default()
        };
        assert_eq!(joint.check(), Ok(()));
        assert_eq!(Configuration::from_library(&joint.to_library()), joint);
    }
}
