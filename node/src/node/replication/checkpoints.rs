//! Checkpoints: periodic hashes of the namespace, which metadata nodes compare to detect
//! divergence.

use std::collections::VecDeque;

use dfs_proto::wire::message::Checkpoint;

/// Number of checkpoints retained. A busy node takes about one checkpoint per second, so this lets
/// the leader compare members that lag by a few seconds.
const CHECKPOINTS_MAX: usize = 16;

/// A node's recent checkpoints, and its record of the last Raft log entry that was skipped because
/// no voter could apply it.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    checkpoints: VecDeque<Checkpoint>,
    /// Index of the last log entry that the leader ordered all nodes to skip, or 0.
    pub skipped: u64,
    /// From this index on, this node has applied every entry without a panic or a Raft snapshot.
    pub unskipped_since: Option<u64>,
    /// On the leader: the last log index for which the leader warned that skipping must wait for an
    /// unreachable voter. Prevents repeated warnings.
    pub skip_warned_index: u64,
    /// The index of the last entry that this node could not decode, and the reason.
    pub undecodable: Option<(u64, String)>,
    /// On the leader: whether the voters have diverged with no majority.
    pub has_no_majority: bool,
}

impl Checkpoints {
    /// Whether this node has a checkpoint at the same index with a different hash.
    pub(crate) fn contradicts(&self, other: Checkpoint) -> bool {
        self.checkpoints.iter().any(|own| own.index == other.index && own.hash != other.hash)
    }

    /// Whether this node had the same state at the same entry.
    pub(crate) fn contains(&self, other: Checkpoint) -> bool {
        self.checkpoints.contains(&other)
    }

    /// The newest checkpoint.
    pub(crate) fn last(&self) -> Checkpoint {
        self.checkpoints.back().copied().unwrap_or_default()
    }

    /// Adds the newest checkpoint.
    pub(crate) fn push(&mut self, checkpoint: Checkpoint) {
        if self.checkpoints.len() >= CHECKPOINTS_MAX {
            self.checkpoints.pop_front();
        }
        self.checkpoints.push_back(checkpoint);
    }

    /// Called when a Raft snapshot has replaced the namespace.
    pub(crate) fn clear(&mut self) {
        self.checkpoints.clear();
        self.unskipped_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Checkpoints {
        pub(crate) fn with(checkpoint: Checkpoint) -> Checkpoints {
            Checkpoints { checkpoints: [checkpoint].into(), ..Checkpoints::default() }
        }
    }
}
