//! Switches this node between the metadata and data roles, as the leader's heartbeats direct.
//!
//! A *metadata node* is a member of the Raft group. Each one costs the leader a message per batch
//! of log entries and needs memory for the whole namespace, so there are at most eight. The other
//! nodes are *data nodes*. They only store chunks, and depend on the leader to tell them which
//! replicas to keep, create and delete (see `data::storage`).
//!
//! A metadata node that is demoted to a data node discards its Raft log and its namespace. It must
//! never return to the Raft group under the same node ID. Raft assumes that a member still has
//! every log entry that it has acknowledged, so a returning member with an empty log could be
//! counted toward a quorum for entries that it no longer has. If the leader promotes the node
//! again, the node therefore rejoins the cluster under a new ID, like a restarted node. To Raft,
//! the old ID is a member that crashed, and the new ID has acknowledged nothing yet.

use dfs_proto::cluster::map::MemberState;
use dfs_proto::limits;
use dfs_proto::types::{NodeId, Term};
use dfs_proto::wire::message::{MembershipInfo, NodeRole};

use crate::node::core::Node;
use crate::node::io::Stage;
use crate::node::replication::snapshots::SnapshotTransfers;
use crate::node::replication::store::DataNodeView;
use crate::raft::RaftGroup;

impl Node {
    /// Handles the role that the current leader assigns to this node in a heartbeat:
    /// `NodeRole::Metadata` for a metadata node, or `NodeRole::Data` for a data node.
    pub(crate) fn on_role_assigned(
        &mut self,
        leader: NodeId,
        term: Term,
        membership: MembershipInfo,
    ) {
        match membership.role {
            NodeRole::Metadata if self.metadata.group.is_some() => self.metadata.data_node = None,
            // A node that has discarded its log needs a new ID to become a metadata node again.
            NodeRole::Metadata if self.may_return_to_group() => self.restart_as_new_member(),
            // Otherwise it stays a data node, which must know the leader in order to leave.
            NodeRole::Undecided | NodeRole::Metadata => {
                if let Some(data_node) = self.metadata.data_node {
                    // A stopping node must not rely on a count from before it began to drain.
                    let only_there = membership.only_there;
                    let known = MembershipInfo { only_there, ..data_node.membership };
                    self.follow_as_data_node(leader, term, known);
                }
            }
            NodeRole::Data => {
                let group = self.metadata.group.as_ref();
                // A delayed heartbeat must not make a current member of the Raft group discard its
                // log. The demotion is stale if this node has applied more log entries than the
                // leader had when sending the heartbeat, or if this node is still a voter. The
                // local Raft configuration alone does not prove that this node is a voter, because
                // a voter can be removed without being notified. The node therefore counts as a
                // voter only if it also still receives Raft messages from a leader.
                let is_active_voter = |group: &RaftGroup| {
                    group.configuration().is_voter(self.io.id)
                        && group.silence(self.io.now) < limits::NODE_DEAD_AFTER
                };
                let is_stale = membership.index < group.map_or(0, RaftGroup::applied_index);
                if is_stale || self.leading.is_some() || group.is_some_and(is_active_voter) {
                    return;
                }
                if group.is_some_and(|group| group.last_index() > 0) {
                    self.discard_namespace();
                }
                self.snapshots.on_demoted(self.io.now);
                self.follow_as_data_node(leader, term, membership);
            }
        }
    }

    fn follow_as_data_node(&mut self, leader: NodeId, term: Term, membership: MembershipInfo) {
        let last_contact = self.io.now;
        let previous_view = self.metadata.data_node.replace(DataNodeView {
            term,
            leader,
            last_contact,
            membership,
        });
        let is_unchanged = |previous_view: DataNodeView| {
            // Treat a long gap between heartbeats like a leader change. This node may have been
            // declared dead and its chunks re-replicated elsewhere, so it must ask the leader again
            // which of its chunks are still needed.
            (previous_view.term, previous_view.leader) == (term, leader)
                && last_contact.since(previous_view.last_contact) < limits::NODE_DEAD_AFTER
        };
        if !previous_view.is_some_and(is_unchanged) {
            self.watch.last = Some(leader);
            self.storage.on_new_leader(last_contact);
            self.io.announce_leader(leader, term);
        }
    }

    /// Frees the Raft log and the namespace. The caller skips this if the log is empty: such a node
    /// has acknowledged no entries, so it can still join the Raft group under its current ID.
    fn discard_namespace(&mut self) {
        tracing::info!("becoming a data node: discarding the local namespace");
        self.metadata.reset(&mut self.io);
        self.snapshots = SnapshotTransfers::default();
        self.storage.reset(self.io.config.rate);
    }

    fn may_return_to_group(&self) -> bool {
        let state = self.io.map.member(self.io.id).map(|member| member.state);
        !self.leaving.is_leaving() && state == Some(MemberState::Live)
    }

    /// Whether this is a data node that is ready to start serving.
    pub(crate) fn is_ready_as_data_node(&self) -> bool {
        let Some(data_node) = &self.metadata.data_node else { return false };
        matches!(self.io.stage, Stage::CatchingUp { .. })
            && data_node.membership.role == NodeRole::Data
            && self.io.map.is_live(self.io.id)
    }
}
