//! Tracks this node's contact with the leader, to detect that the leader is gone or has dropped
//! this node.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

/// The times of this node's latest contact with a leader.
#[derive(Debug)]
pub(crate) struct LeaderWatch {
    /// When the last message from the current term's leader arrived.
    pub last_contact: Time,
    /// When a leader last sent a heartbeat to this node, which shows that the leader considers this
    /// node alive.
    pub pinged: Time,
    /// When this node was last the leader.
    pub led_until: Time,
    /// The last leader that this node knew; `None` if it was this node.
    pub last: Option<NodeId>,
}

impl LeaderWatch {
    pub(crate) fn new(now: Time) -> Self {
        LeaderWatch { last_contact: now, pinged: now, led_until: now, last: None }
    }

    /// Time since the last message from a leader. Keeps growing while this node leads.
    pub(crate) fn silence(&self, now: Time) -> Duration {
        now.since(self.last_contact)
    }

    /// Time since this node last was the leader or received a message from a leader.
    pub(crate) fn leaderless(&self, now: Time) -> Duration {
        now.since(self.last_contact.max(self.led_until))
    }

    /// The leader before this node, and the time of its last message.
    pub(crate) fn predecessor(&self) -> Option<(NodeId, Time)> {
        self.last.map(|leader| (leader, self.last_contact))
    }
}
