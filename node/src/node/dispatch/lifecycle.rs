//! Drives the node's membership: forming or joining a cluster, rejoining as a new incarnation
//! (under a new node ID) after being removed, and recovering from quorum loss.
//!
//! The work runs in periodic rounds. Each round reconciles from the current state, so a lost
//! message only causes a delay.

use std::time::Duration;

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ClusterId, Epoch, NodeId};
use dfs_proto::wire::message::Failure;

use crate::namespace::{Command, ShutdownStep};
use crate::node::core::Node;
use crate::node::io::{NodeOutput, ReplyTo, Stage};
use crate::node::membership::claims::Rival;
use crate::node::membership::formation::FormationStep;
use crate::node::membership::join::{self, OwnStatus};
use crate::node::membership::leave::Leaving;
use crate::node::membership::recovery::can_recover;
use crate::node::replication::snapshots::SnapshotTransfers;
use crate::node::replication::tasks::LeaderTask;
use crate::raft::{self, RaftGroup};

/// If the cluster has too few voters, a caught-up node waits this long to become one before it
/// reports readiness anyway.
const VOTE_WAIT_MAX: Duration = Duration::from_secs(8);

/// Entering a cluster.
impl Node {
    /// Forms a new cluster with this node as the only voter.
    pub(crate) fn form_cluster(&mut self) {
        let cluster = self.io.random_cluster_id();
        self.io.enter_cluster(cluster);
        // A bootstrap node's log starts after index 1, which represents the initial configuration.
        self.metadata.namespace.set_voters(1, vec![self.io.id], [self.io.id].into());
        self.start_group(raft::Start::Founder);
    }

    /// Called when the leader has made this node a member, or answers that it is already a member.
    pub(crate) fn on_joined(&mut self, map: &ClusterMap) {
        let is_foreign = self.io.cluster != ClusterId(0) && self.io.cluster != map.cluster;
        if !map.is_well_formed()
            || is_foreign
            || map.cluster == ClusterId(0)
            || !map.is_live(self.io.id)
        {
            return;
        }
        if self.io.stage != Stage::Joining {
            return self.adopt_map(map);
        }
        tracing::info!(cluster = %map.cluster, node = %self.io.id, epoch = map.epoch.0, "joined");
        self.io.enter_cluster(map.cluster);
        self.adopt_map(map);
        self.start_group(raft::Start::Joiner);
        (self.watch.last_contact, self.watch.pinged) = (self.io.now, self.io.now);
    }

    pub(crate) fn on_join_failed(&mut self, candidate: Address, failure: Failure) {
        if self.io.stage == Stage::Joining {
            self.joining.on_failure(candidate, failure.status);
        }
        if let Some((_, address)) = failure.leader {
            self.joining.on_leader_hint(self.io.now, &self.io.config.address, address);
        }
        match failure.status {
            // This incarnation was removed from the map while it tried to join.
            Status::Conflict => self.restart_as_new_member(),
            Status::Exists => self.joining.on_address_taken(self.io.now, &self.io.config.address),
            _ => {}
        }
    }

    /// Makes this node part of the Raft group. From here on it catches up with the log.
    fn start_group(&mut self, start: raft::Start) {
        let io = &mut self.io;
        let random = io.random.fork();
        let settings = raft::Settings::for_memory(io.config.memory);
        self.metadata.group = Some(RaftGroup::new(io.id, start, random, io.now, settings));
        io.stage = Stage::CatchingUp { since: io.now };
    }
}

/// Stage transitions.
impl Node {
    /// Time since this node last was the leader or received a message from one.
    pub(crate) fn leaderless(&self) -> Duration {
        match self.leading {
            Some(_) => Duration::ZERO,
            None => self.watch.leaderless(self.io.now),
        }
    }

    /// Advances the membership state machine: joining, readiness, readmission and draining.
    pub(crate) fn advance_stage(&mut self) {
        self.advance_rival();
        let status = OwnStatus::of(&self.io);
        let is_leaving = self.leaving.is_leaving();
        if self.io.stage != Stage::Joining && !is_leaving && status == OwnStatus::Removed {
            return self.restart_as_new_member();
        }
        if status == OwnStatus::Dead && self.leading.is_some() {
            // This node was elected leader despite being declared dead, so it must readmit itself.
            let command = Command::SetMember(self.io.member());
            self.metadata.propose_task(&self.io, LeaderTask::AddSelf, command);
        }
        self.check_ready();
        self.check_shutdown();
        if self.is_ready()
            && (self.metadata.data_node.is_some() || self.storage.repair.has_announced_all())
        {
            self.io.has_unrecorded_replicas = false;
        }
        let leaderless = self.leaderless();
        self.leaving.advance(&mut self.io, &self.metadata, leaderless);
        if self.io.stage == Stage::Stopped || !self.joining.begin_round(self.io.now) {
            return;
        }
        self.advance_formation();
        self.joining.warn_if_outdated(&self.io);
        self.contact_cluster(status);
        // A draining node sends claims too: it may be waiting for the others to restart.
        if self.io.cluster.0 != 0 && !self.leaving.is_stopping() {
            self.claim_sender.advance(&self.io, &self.metadata, &self.watch);
        }
    }

    /// Stops this node if the whole cluster has been released.
    fn check_shutdown(&mut self) {
        let shutdown = self.metadata.namespace.shutdown();
        if let Some(shutdown) = shutdown.filter(|one| one.step == ShutdownStep::Released) {
            // This node has restarted and joined at the last moment. The next cluster needs it.
            if !shutdown.is_requested && !self.leaving.is_leaving() && self.leading.is_none() {
                self.abandon_cluster();
                return self.formation.forget();
            }
            self.shutdown_reply.take().into_iter().for_each(|to| self.io.reply_done(to));
            self.leaving.on_shutdown(&mut self.io, &self.metadata, shutdown);
        }
    }

    fn advance_formation(&mut self) {
        if self.leaving.is_leaving() {
            return;
        }
        let leader_is_silent =
            self.watch.silence(self.io.now) > limits::ELECTION_TIMEOUT && self.leading.is_none();
        match self.formation.advance(&mut self.io, leader_is_silent) {
            FormationStep::Wait => {}
            FormationStep::FormCluster => self.form_cluster(),
            FormationStep::Forget => {
                tracing::warn!(cluster = %self.io.cluster, "the bootstrap node died during \
                    cluster formation; forgetting that cluster");
                self.formation.forget();
                self.io.cluster = ClusterId(0);
                self.restart_as_new_member();
            }
        }
    }

    /// Sends a join request if this node has not joined yet or may have been dropped from the
    /// cluster. Otherwise requests the latest cluster map if the local copy may be stale.
    fn contact_cluster(&mut self, status: OwnStatus) {
        let now = self.io.now;
        let silence = self.watch.silence(now);
        let may_have_old_map = std::mem::take(&mut self.joining.saw_unknown_node)
            || now.since(self.watch.pinged) > limits::NODE_DEAD_AFTER;
        let must_ask = match self.io.stage {
            Stage::Joining => true,
            _ if self.leading.is_some() => return,
            // This node was declared dead, so it asks to rejoin. It keeps voting meanwhile, because
            // the log entry that readmits it may need its vote. A draining node is readmitted
            // through its leave request instead, so it sends join requests only to find a new
            // leader when the old one is silent.
            Stage::CatchingUp { .. } | Stage::Serving if status == OwnStatus::Dead => {
                let asks_to_leave = self.leaving.asks_to_leave(&self.io, &self.metadata);
                !self.leaving.is_stopping() && (!asks_to_leave || silence > limits::NODE_DEAD_AFTER)
            }
            _ => false,
        };
        let is_catching_up = matches!(self.io.stage, Stage::CatchingUp { .. });
        if must_ask || is_catching_up && silence > limits::ELECTION_TIMEOUT {
            self.joining.request_join(&mut self.io);
        } else if may_have_old_map {
            self.joining.request_map(&mut self.io);
        }
    }

    /// Reports `Ready` once this node is a member whose log has caught up. If the cluster has too
    /// few voters, it first waits up to `VOTE_WAIT_MAX` to become a voter.
    fn check_ready(&mut self) {
        let Stage::CatchingUp { since } = self.io.stage else { return };
        let io = &mut self.io;
        // Clients are served only after all nodes listed in `--peers` have joined.
        if io.map.is_forming() || io.map.level < Level::OLDEST {
            io.stage = Stage::CatchingUp { since: io.now };
            return;
        }
        if self.is_ready_as_data_node() {
            return self.serve();
        }
        let io = &mut self.io;
        let namespace = &self.metadata.namespace;
        let Some(group) =
            self.metadata.group.as_ref().filter(|_| self.metadata.data_node.is_none())
        else {
            return;
        };
        let has_leader = group.leader().is_some()
            && (group.is_leader() || self.watch.silence(io.now) < limits::ELECTION_TIMEOUT);
        let has_caught_up = has_leader && group.applied_index() >= group.commit_index();
        let is_member = namespace.map().is_live(io.id) && namespace.map().epoch == io.map.epoch;
        if !has_caught_up || !is_member {
            // Start the `VOTE_WAIT_MAX` timer only after catching up, because fetching a large
            // namespace may take longer than that.
            io.stage = Stage::CatchingUp { since: io.now };
            return;
        }
        // Wait until Raft has left joint consensus, during which commits also need a quorum of the
        // old voters. If this node reported readiness earlier, a script might stop the only old
        // voter and stall the cluster.
        let is_settled = !group.configuration().is_joint() && !join::may_become_voter(io);
        if is_settled || io.now.since(since) >= VOTE_WAIT_MAX {
            self.serve();
        }
    }

    fn serve(&mut self) {
        let io = &mut self.io;
        io.stage = Stage::Serving;
        tracing::info!(cluster = %io.cluster, node = %io.id, "ready");
        io.push_output(NodeOutput::Ready { cluster: io.cluster, node: io.id });
    }
}

/// Abandoning a cluster or an incarnation.
impl Node {
    /// Joins again under a new ID, because other nodes have declared the old ID dead and assume
    /// that it never returns. The node keeps its chunks, and the leader decides which of them are
    /// still needed.
    pub(crate) fn restart_as_new_member(&mut self) {
        self.joining.keep_members_as_candidates(&self.io);
        self.take_new_id();
        self.metadata.reset(&mut self.io);
        self.io.map = ClusterMap::default();
        self.io.stage = Stage::Joining;
        self.io.has_unrecorded_replicas =
            self.io.cluster.0 != 0 && self.storage.chunks.usage().chunks > 0;
    }

    /// Abandons the cluster without notifying it, in order to join another one.
    pub(crate) fn abandon_cluster(&mut self) {
        self.leaving = Leaving::No;
        self.io.cluster = ClusterId(0);
        // Clear the map first, so that the old cluster's members are not kept as join candidates.
        self.io.map = ClusterMap::default();
        self.restart_as_new_member();
    }

    /// Continues under another ID. Drops the links of the old ID, and all requests that were sent
    /// over them.
    fn take_new_id(&mut self) {
        let old = self.io.id;
        let random = self.io.random.next_id();
        self.io.id = self.machine.map_or(NodeId(random), |machine| machine.node_id(random));
        tracing::warn!(%old, new = %self.io.id, "this node continues as a new incarnation");
        self.stop_leading();
        self.io.on_new_id();
        self.claim_sender.close_links(self.io.id);
        self.rival = Rival::default();
        self.snapshots = SnapshotTransfers::default();
        self.storage.reset(self.io.config.rate);
    }
}

/// Recovery from quorum loss (`dfs recover`).
///
/// One survivor starts a new cluster from its namespace. The others discard their namespaces and
/// join the new cluster. Every handshake carries the new cluster ID, which fences off the old
/// cluster's nodes, clients and messages. If the old cluster has a quorum after all, it finds a new
/// incarnation at the survivor's address, declares the old incarnation dead, and keeps running
/// alongside the new cluster.
impl Node {
    /// Whether this node may switch clusters: its cluster must be leaderless, and the node must not
    /// be stopping. A node under `dfs drain` does not count as stopping: without a leader it cannot
    /// hand off its data, so it keeps running.
    fn may_abandon_cluster(&self) -> bool {
        let is_stopping = self.io.is_signalled || self.leaving.is_stopping();
        self.leaderless() >= limits::LEADERLESS_MIN
            && !is_stopping
            && self.io.stage != Stage::Stopped
    }

    /// Handles the request to start a new cluster from this node's namespace.
    pub(crate) fn on_recover(&mut self, reply_to: ReplyTo, old_cluster: ClusterId) {
        let can_recover = can_recover(&self.io, &self.metadata);
        let is_own = old_cluster == self.io.cluster;
        if !is_own && can_recover && self.was_recovered_from(old_cluster) {
            // Already done: the reply was lost, or two operators ran the same command.
            return self.io.reply_done(reply_to);
        }
        if !is_own || old_cluster.0 == 0 {
            return self.metadata.fail(&mut self.io, reply_to, Status::WrongCluster);
        }
        if !can_recover || !self.may_abandon_cluster() {
            return self.metadata.fail(&mut self.io, reply_to, Status::Conflict);
        }
        // Reply before the links are closed, including the operator's.
        self.io.reply_done(reply_to);
        self.recover_alone();
    }

    /// Forms a new cluster from this node's namespace. Also applies entries that are not known to
    /// be committed: they may have been acknowledged to clients, and an election among the
    /// survivors would have kept them too.
    fn recover_alone(&mut self) {
        let Some(group) = &self.metadata.group else { return };
        let tail = group.tail();
        let term = group.term();
        let old = self.io.cluster;
        self.leaving = Leaving::No;
        // From here on nothing is sent to the old cluster, and entries are applied without a Raft
        // group.
        self.stop_leading();
        self.metadata.group = None;
        self.metadata.namespace.end_snapshot();
        for (index, term, data) in tail {
            match data {
                // Without a Raft group, an entry that panics is skipped. One that cannot be decoded
                // ends the log instead.
                Some(data) if self.on_committed(index, term, &data) => {}
                Some(_) => break,
                // A configuration change of the old cluster. Only advance the index.
                None => {
                    let map = self.metadata.namespace.map();
                    let voters = map.voters.clone();
                    let metadata_nodes = map.metadata_nodes.clone();
                    let metadata_nodes = metadata_nodes.into_iter().collect();
                    self.metadata.namespace.set_voters(index, voters, metadata_nodes);
                }
            }
        }
        self.io.cluster = self.io.random_cluster_id();
        self.take_new_id();
        let namespace = &mut self.metadata.namespace;
        let epoch = Epoch(self.io.map.epoch.max(namespace.map().epoch).0 + 1);
        namespace.continue_as_new_cluster(self.io.cluster, self.io.member(), epoch);
        self.io.map = namespace.map().clone();
        let index = namespace.applied();
        self.metadata.applied_term = term;
        self.start_group(raft::Start::Survivor { index, term });
        self.watch.last_contact = self.io.now;
        tracing::warn!(%old, new = %self.io.cluster, applied = index, "recovered as a new cluster");
    }

    /// Handles the request to join the cluster that another survivor has recovered.
    pub(crate) fn on_rejoin(
        &mut self,
        reply_to: ReplyTo,
        old_cluster: ClusterId,
        join_at: Address,
    ) {
        if old_cluster != self.io.cluster {
            return self.metadata.fail(&mut self.io, reply_to, Status::WrongCluster);
        }
        if join_at == self.io.config.address {
            return self.metadata.fail(&mut self.io, reply_to, Status::InvalidArgument);
        }
        if self.io.cluster.0 == 0 {
            // This node has already left the old cluster, or was restarted. Just add the join
            // candidate.
            self.joining.add_candidate(self.io.now, join_at);
            return self.io.reply_done(reply_to);
        }
        if !self.may_abandon_cluster() {
            return self.metadata.fail(&mut self.io, reply_to, Status::Conflict);
        }
        tracing::warn!(cluster = %old_cluster, to = %join_at, "discarding the local namespace to \
            join the recovered cluster");
        self.io.reply_done(reply_to);
        self.abandon_cluster();
        self.joining.set_only_candidate(self.io.now, join_at);
    }
}
