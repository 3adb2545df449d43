//! The state that the wrapper keeps in addition to raft-rs: snapshot transfers, learner batches,
//! leader failure detection and replication progress.

use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::NodeId;

/// A snapshot transfer, tracked from its request until the follower has caught up.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// Index of the snapshot, once the transfer has begun. Later entries are kept for the follower.
    pub index: Option<u64>,
    /// When to request another snapshot if the follower is still behind. `None` until the transfer
    /// has ended.
    pub retry_at: Option<Time>,
}

/// The next batch of entries for the learners; see `batching`.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// When the batch has to be sent; `None` if there is nothing to send.
    pub due: Option<Time>,
    /// Size of the entries that were proposed since the previous batch.
    pub bytes: usize,
    /// The last entry of the previous batch.
    pub sent_to: u64,
    /// When the previous batch was sent.
    pub sent_at: Time,
}

/// A follower's failure detector for the leader; see `fast_election`.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    /// The leader's term, and when its last message arrived.
    pub heard: (u64, Time),
    /// Until this time, silence alone does not trigger an early campaign.
    pub hold_off_until: Time,
    /// Whether to treat a long silence during a leader change as a sign of overload, and extend
    /// `hold_off_until`. True if the previous leader (possibly this node) simply went silent. False
    /// if there was no previous leader, or if that leader closed its connection or transferred
    /// leadership.
    pub gap_extends_hold_off: bool,
    /// Whether the leader's link has closed, with no direct leader message since.
    pub is_link_closed: bool,
    /// The time from which the leader is suspected to have failed. After a stall of this process,
    /// it is set in the future, to allow time for reading the leader's queued messages.
    pub suspected_at: Option<Time>,
    /// When this node will campaign.
    pub campaign_at: Option<Time>,
}

/// The leader's state for detecting that replication has stalled; see `progress`.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last entry that a quorum has. Unlike the commit index, it advances while the followers
    /// of a new leader catch up.
    pub replicated: u64,
    pub stalled_for: Duration,
    /// The member to which a snapshot is being sent.
    pub snapshot_to: Option<NodeId>,
    /// This node sends no pre-vote requests before this time.
    pub abstains_until: Time,
}
