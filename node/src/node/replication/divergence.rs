//! Applies log entries, and halts this node if it would diverge from the others.
//!
//! All metadata nodes must reach the same state from the same entries. They can diverge if an entry
//! causes a panic, or if a different release or faulty hardware applies it differently. In both
//! cases the node *halts*: it stops applying entries, but still votes and serves chunks. It resumes
//! when the leader orders all nodes to skip the entry, or sends it a Raft snapshot. The leader's
//! `divergence` module makes that decision.

use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{Checkpoint, MetadataDirective, MetadataReport};
use dfs_proto::wire::namespace::OpReply;

use super::store::MetadataStore;
use crate::namespace::LogEntry;
use crate::node::io::Io;
use crate::raft::Output;

impl MetadataStore {
    /// Applies an entry. Returns `None` if it caused a panic and was rolled back.
    pub(crate) fn apply(
        &mut self,
        index: u64,
        entry: &LogEntry,
        permits_faults: bool,
    ) -> Option<Result<OpReply, Status>> {
        let second = self.namespace.time().seconds;
        // A node without a Raft group is recovering alone, so it may skip an entry without an order
        // from a leader.
        let may_skip = self.group.is_none() || self.checkpoints.skipped == index;
        self.checkpoints.unskipped_since.get_or_insert(index);
        let result = match self.namespace.try_apply(index, entry, permits_faults) {
            Ok(result) => result,
            Err(_) => {
                self.namespace.quarantine.on_panic(&entry.command);
                self.checkpoints.unskipped_since = Some(index + 1);
                if !may_skip {
                    return None;
                }
                self.namespace.apply_rest(index, entry, permits_faults)
            }
        };
        // Cluster time is replicated state, so all nodes take checkpoints at the same entries.
        if self.namespace.time().seconds != second {
            self.checkpoints.push(Checkpoint { index, hash: self.namespace.state_hash() });
        }
        Some(result)
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.is_halted())
    }

    /// Stops applying entries. `next` is the entry that could not be applied, if any.
    pub(crate) fn halt(&mut self, next: Option<Output>) {
        if let Some(group) = &mut self.group {
            group.halt(next);
        }
    }

    /// Explains the halt, if this node cannot decode its next entry.
    pub(crate) fn why_undecodable(&self) -> Option<String> {
        let (index, reason) = self.checkpoints.undecodable.as_ref()?;
        (*index == self.namespace.applied() + 1).then(|| format!("log entry {index} {reason}"))
    }

    /// Skips the entry that could not be applied, once the leader has ordered the skip. One that
    /// cannot be decoded is never skipped, because another release may have applied it.
    pub(crate) fn skip(&mut self, index: u64) {
        if self.why_undecodable().is_some() {
            return;
        }
        self.checkpoints.skipped = self.checkpoints.skipped.max(index);
        if self.is_halted()
            && self.namespace.applied() + 1 == index
            && let Some(group) = &mut self.group
        {
            tracing::error!(index, "skipping a log entry that no node can apply");
            group.resume();
        }
    }

    /// The state that the leader needs to detect divergence.
    pub(crate) fn namespace_report(&self, io: &Io) -> MetadataReport {
        MetadataReport {
            level: io.config.level,
            applied: self.namespace.applied(),
            is_halted: self.is_halted(),
            checkpoint: self.checkpoints.last(),
        }
    }

    /// Executes the leader's order to skip an entry, or to halt because this node has diverged.
    pub(crate) fn on_divergence_order(&mut self, leader: NodeId, order: MetadataDirective) {
        self.skip(order.skipped);
        // Halt if this node applied an entry that the others skipped, as a learner or an absent
        // voter may have done. Otherwise this node could become the leader before a checkpoint
        // shows the difference.
        let has_applied_skipped = order.skipped <= self.namespace.applied()
            && self.checkpoints.unskipped_since.is_some_and(|since| since <= order.skipped);
        let is_wrong =
            has_applied_skipped || order.wrong.index > 0 && self.checkpoints.contains(order.wrong);
        if is_wrong && !self.is_halted() && self.leader() == Some(leader) {
            let index = if has_applied_skipped { order.skipped } else { order.wrong.index };
            tracing::error!(index, %leader, "this node's namespace differs from the majority's \
                because of a bug or faulty RAM; resynchronizing");
            self.halt(None);
        }
    }
}
