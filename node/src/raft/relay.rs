//! Forwards Raft log entries on behalf of a leader that runs an older release.
//!
//! Leaders of protocol levels 20 to 22 may send an `Append` message to one follower and ask it to
//! relay the message to other members. Newer leaders send all entries directly, but followers must
//! still relay during a rolling upgrade.
//!
//! The message's `relay` field identifies the hop:
//!
//! - Leader to relaying follower: `Relay::To` or `Relay::Later`, with the final recipients. `Later`
//!   permits a delay for batching, but this release forwards both immediately.
//! - Relaying follower to final recipient: `Relay::Passed`, or `Relay::Gathered` if a follower of
//!   an older release has batched several messages.

use ::raft::StateRole;
use dfs_proto::level::Level;
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{RaftKind, RaftMessage, Relay};

use super::{Output, RaftGroup};

impl RaftGroup {
    /// Does nothing, because replication does not depend on the cluster's protocol level. It exists
    /// only to keep the public API stable.
    #[doc(hidden)]
    pub fn set_level(&mut self, _cluster: Level) {}

    /// Returns the node that created the message, which is `sender` unless the message was relayed.
    ///
    /// A relayed message does not name the leader that created it. Each term has at most one
    /// leader, so an `Append` of the current term must come from the leader that this node follows.
    /// Any other relayed message cannot be attributed, and fails with `Conflict`.
    pub(super) fn origin(&self, sender: NodeId, message: &RaftMessage) -> Result<NodeId, Status> {
        if !matches!(message.relay, Relay::Passed | Relay::Gathered) {
            return Ok(sender);
        }
        let raft = &self.node.raft;
        let is_follower_in_term = raft.state == StateRole::Follower && raft.term == message.term;
        let leader =
            self.leader().filter(|_| is_follower_in_term && message.kind == RaftKind::Append);
        leader.ok_or(Status::Conflict)
    }

    /// If the leader asks this node to relay `message`, returns one outgoing message per recipient.
    /// Each keeps the leader's send time, because the recipient echoes that time to renew the
    /// leader lease.
    pub(super) fn messages_to_relay(&self, message: &RaftMessage) -> Vec<Output> {
        let (RaftKind::Append, Relay::To(recipients) | Relay::Later(recipients)) =
            (message.kind, &message.relay)
        else {
            return Vec::new();
        };
        let relayed = RaftMessage { relay: Relay::Passed, ..message.clone() };
        let recipients = recipients.iter().filter(|to| **to != self.me);
        recipients.map(|&to| Output::Send { to, message: relayed.clone() }).collect()
    }
}
