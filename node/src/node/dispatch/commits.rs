//! Handles the Raft group's output: applies committed entries, notifies the node's components, and
//! starts or stops the leader role after an election.

use bytes::Bytes;
use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, NodeId, SessionId, Term};
use dfs_proto::wire::backlog::avoidable_bytes;
use dfs_proto::wire::message::{Failure, Response};
use dfs_proto::wire::namespace::{Op, OpReply};
use dfs_proto::wire::pipelining::Pipelined;
use dfs_proto::wire::relinks::Relinks;

use crate::namespace::{Command, Effect};
use crate::node::core::Node;
use crate::node::data::storage::oldest_open_upload;
use crate::node::io::ReplyTo;
use crate::node::leader::{Applied, Leader};
use crate::node::replication::tasks::LeaderTask;
use crate::raft::{Configuration, Output};

/// Bytes per log line when dumping an entry that caused a panic. Log systems truncate long lines.
const LOGGED_BYTES_MAX: usize = 4096;

impl Node {
    /// Queues outgoing Raft messages before applying committed entries, because other nodes are
    /// waiting for those messages. Returns whether to end this event loop iteration early, so that
    /// the I/O driver can transmit the messages first.
    pub(crate) fn send_before_applying(&mut self) -> bool {
        let Some(group) = &mut self.metadata.group else { return false };
        let mut any = false;
        while let Some((to, message)) = group.poll_message() {
            self.io.send_raft(to, message);
            any = true;
        }
        any && group.has_only_entries()
    }

    /// Processes the output of the Raft group. Returns whether there was any.
    pub(crate) fn drain_group(&mut self) -> bool {
        let mut any = false;
        while let Some(output) = self.metadata.group.as_mut().and_then(|group| group.poll_output())
        {
            any = true;
            match output {
                Output::Send { to, message } => self.io.send_raft(to, message),
                Output::Commit { index, term, data } => {
                    if !self.on_committed(index, term, &data) {
                        self.metadata.halt(Some(Output::Commit { index, term, data }));
                    }
                }
                Output::Configured { index, term, configuration } => {
                    self.on_configured(index, term, &configuration)
                }
                Output::NeedSnapshot { to } => self.snapshots.request(to),
                Output::LeaderChanged { leader, term } => self.on_leader_changed(leader, term),
            }
        }
        any
    }

    /// Applies an entry, dispatches its effects and replies to the peer waiting for it. Returns
    /// false, without changing anything, if the entry cannot be applied.
    pub(crate) fn on_committed(&mut self, index: u64, term: Term, data: &[u8]) -> bool {
        let mut entry = match self.metadata.decode(data, self.io.config.level) {
            Ok(entry) => entry,
            Err(reason) => {
                tracing::error!(index, "this node applies no more changes: a log entry {reason}");
                self.metadata.checkpoints.undecodable = Some((index, reason.to_string()));
                return false;
            }
        };
        let command = &entry.command;
        let namespace = &mut self.metadata.namespace;
        namespace.inject_panic(self.injected_panic);
        let opened = match command {
            Command::OpenSession { session, .. } if namespace.session(*session).is_none() => {
                Some(*session)
            }
            _ => None,
        };
        let is_duplicate = matches!(command, Command::Request { session, number, .. }
            if namespace.outcome(*session, *number).is_some());
        // Read this before applying the command, which may raise the session's oldest open upload
        // number. Uploads below that number can no longer be committed.
        let committable_before = oldest_open_upload(namespace, command);
        let Some(result) = self.metadata.apply(index, &entry, self.storage.faults_permitted) else {
            log_panic(index, data);
            return false;
        };

        // The dependency has been checked, and plays no further part.
        if let Command::Request { op, .. } = &mut entry.command {
            Pipelined::unwrap(op);
        }
        let command = &entry.command;
        if self.io.config.level > self.metadata.namespace.level() {
            self.inject_divergence(command);
        }
        self.metadata.on_applied(self.io.now, index, term);
        self.storage.on_applied(&self.io, &self.metadata.namespace, command, committable_before);
        if let Command::LostCopies { node, items } = command {
            if *node == self.io.id {
                self.storage.on_loss_recorded(&self.io, &self.metadata.namespace, items);
            }
            self.storage.repair.on_replicas_lost(self.io.now, items.len() as u64);
        }
        if let (Command::ExpireSession { session }, Ok(_)) = (command, &result) {
            self.io.absent_clients.on_expired(self.io.now, *session);
        }
        let applied = Applied { term, command, result: &result, opened, is_duplicate };
        if let Some(leader) = &mut self.leading {
            leader.on_applied(&self.io, &mut self.metadata, &applied);
        }
        let by = match command {
            Command::Request { session, .. } => Some(*session),
            _ => None,
        };
        self.handle_effects(by);
        if let Some(leader) = &mut self.leading
            && result == Err(Status::QuotaInUse)
        {
            leader.on_quota_in_use(&mut self.io, &mut self.metadata, command);
            return true;
        }
        if let (Some(leader), Err(Status::Unfinished)) = (&mut self.leading, &result) {
            leader.on_part_done(&mut self.io, &mut self.metadata, command);
            return true;
        }
        let relinked = self.leading.as_ref().and_then(|leader| leader.relinked_inodes(&applied));
        let leader = self.leading.as_mut();
        let retry_reply_to = leader
            .and_then(|leader| leader.on_op_finished(&self.io, &self.metadata.namespace, &applied));
        if let Some(reply_to) = self.metadata.take_reply(command).or(retry_reply_to) {
            self.reply_to_applied(reply_to, &applied, relinked);
        }
        true
    }

    /// Injected bug: this newer release applies an entry differently from older ones.
    fn inject_divergence(&mut self, command: &Command) {
        let namespace = &mut self.metadata.namespace;
        match (self.io.config.injected_bug, command) {
            (Some(InjectedBug::RuleWithoutLevel), Command::Reap { .. }) => {
                namespace.corrupt_for_test()
            }
            (
                Some(InjectedBug::LimitWithoutLevel),
                Command::Request { op: Op::Commit(commits), .. },
            ) if commits.len() > 1 => namespace.corrupt_for_test(),
            _ => {}
        }
    }

    fn reply_to_applied(
        &mut self,
        reply_to: ReplyTo,
        applied: &Applied,
        relinked: Option<Vec<InodeId>>,
    ) {
        let mut result = applied.result.clone();
        let namespace = &self.metadata.namespace;
        if let Some(leader) = &mut self.leading {
            // If space will soon be freed, have the client retry.
            result = leader.check_space(&mut self.io, namespace, applied.command, result);
        }
        let mut response = self.response(applied.command, result);
        if let Ok(Response::OpReply { replied, directories, grants, .. }) = &mut response
            && let Some(leader) = &mut self.leading
        {
            let namespace = &self.metadata.namespace;
            if leader.removals.delay_reply(namespace.applied(), reply_to) {
                return;
            }
            *grants = leader.grant(&self.io, namespace, reply_to, applied, replied);
            *directories = leader.changed_directories(namespace, applied, grants);
        }
        let reports_backlog = self.metadata.has_backlog(self.io.now)
            && matches!(applied.command, Command::Request { op, .. } if avoidable_bytes(op) > 0);
        if reports_backlog
            && let Ok(Response::OpReply { replied, grants, term, epoch, .. }) = response
        {
            response = Ok(Response::Backlogged { replied, grants, term, epoch });
        } else if let Some(inodes) = relinked
            && let Ok(Response::OpReply { replied, directories, grants, term, epoch }) = response
        {
            let relinks = Relinks { inodes, directories, term, epoch };
            response = Ok(Response::Relinked { replied, grants, relinks });
        }
        self.io.reply(reply_to, response, Bytes::new());
    }

    fn response(
        &self,
        command: &Command,
        result: Result<OpReply, Status>,
    ) -> Result<Response, Failure> {
        let epoch = self.io.map.epoch;
        let replied = result.map_err(|status| Failure { epoch, ..status.into() })?;
        let term = self.leader_term().unwrap_or_default();
        Ok(match command {
            Command::Request { .. } => {
                let directories = Vec::new();
                let grants = Vec::new();
                Response::OpReply { replied, directories, grants, term, epoch }
            }
            Command::OpenSession { session, is_caching } => {
                let era = match &self.leading {
                    // `era` is the delegation generation, which advances whenever the session loses
                    // all its delegations. A non-caching session has no delegations, so its
                    // generation is constant.
                    _ if !*is_caching => 1,
                    Some(leader) => leader.generation(*session),
                    None => 0,
                };
                let delegations_max = self.leading.as_ref().map_or(0, Leader::delegations_max);
                Response::Renewed { term, epoch, time: self.cluster_time(), era, delegations_max }
            }
            // `Copied` records a node's new replicas, and the reply promises that they are logged
            // at or before `index`. Use the last log index, not this entry's: the request being
            // answered may be a retry that lists more replicas and is in a later entry.
            Command::Copied { .. } | Command::Stored { .. } => {
                Response::Copied { index: self.metadata.last_index() }
            }
            Command::SetMember(member) if member.state == MemberState::Live => {
                Response::Joined { map: self.io.map.clone() }
            }
            _ => Response::Done,
        })
    }

    /// Handles an applied entry's effects outside the namespace. For a client operation, `by` is
    /// the session that sent it.
    fn handle_effects(&mut self, by: Option<SessionId>) {
        for hash in self.metadata.namespace.take_overcharged() {
            self.storage.request_sizes(&self.io, &self.metadata.namespace, &hash);
        }
        for effect in self.metadata.namespace.drain_effects() {
            if effect == Effect::MapChanged {
                let map = self.metadata.namespace.map().clone();
                self.adopt_map(&map);
                // Propagate the commit promptly: the other metadata nodes start repair when they
                // apply the new map.
                let now = self.io.now;
                let group = self.metadata.group.as_mut().filter(|group| group.is_leader());
                group.into_iter().for_each(|group| group.confirm(now));
            }
            if let Effect::Deleted { hash, upload_id, .. } = effect {
                self.storage.on_freed(&self.io, &self.metadata.namespace, (hash, upload_id));
            }
            if let Effect::SessionOpened(session) | Effect::SessionEnded(session) = effect {
                self.io.absent_clients.forget(session);
            }
            if let Effect::WrongReplicas { is_weak } = effect {
                self.storage.repair.on_replicas_lost(self.io.now, u64::from(is_weak));
            }
            if let Some(leader) = &mut self.leading {
                leader.on_effect(&self.io, &mut self.metadata, effect, by);
            }
        }
    }

    /// Called when a Raft configuration change is committed.
    fn on_configured(&mut self, index: u64, term: Term, configuration: &Configuration) {
        let namespace = &mut self.metadata.namespace;
        if index > namespace.applied() {
            let voters = configuration.voters.iter().copied().collect();
            namespace.set_voters(index, voters, configuration.members());
            self.metadata.on_applied(self.io.now, index, term);
        }
        self.handle_effects(None);
        if self.leading.is_some() {
            self.metadata.tasks.complete(LeaderTask::ChangeVoters);
            self.metadata.tasks.run_round_at(self.io.now);
        }
    }

    /// Handles a cluster map from another node. A leader ignores such maps, because its own log is
    /// authoritative. If it has been deposed, it learns that from Raft.
    pub(crate) fn on_map_received(&mut self, map: &ClusterMap) {
        if self.leading.is_none() {
            self.adopt_map(map);
        }
    }

    /// Replaces the cluster map if `map` is newer. If it shows that this node was declared dead or
    /// removed, [`Node::advance_stage`] reacts.
    pub(crate) fn adopt_map(&mut self, map: &ClusterMap) {
        let is_foreign = self.io.cluster.0 != 0 && map.cluster != self.io.cluster;
        let current_epoch = self.io.map.epoch;
        let is_plausibly_newer =
            map.epoch > current_epoch && map.epoch.0 - current_epoch.0 <= limits::EPOCH_JUMP_MAX;
        if !is_plausibly_newer || !map.is_well_formed() || is_foreign {
            return;
        }
        if map.level > self.io.map.level && current_epoch.0 > 0 {
            let level = map.level.number();
            tracing::info!(level, "the protocol level has risen; older nodes can no longer join");
        }
        self.io.map = map.clone();
        self.formation.on_map(map, self.metadata.namespace.applied());
    }
}

/// Elections.
impl Node {
    fn on_leader_changed(&mut self, leader: Option<NodeId>, term: Term) {
        let leader_name = leader.map_or("none".to_string(), |node| node.to_string());
        tracing::info!(leader = %leader_name, term = term.0, "leader changed");
        let leader_term = self.leader_term();
        if self.leading.as_ref().map(|leader| leader.term()) != leader_term {
            if self.leading.is_some() {
                self.stop_leading();
            }
            if let Some(term) = leader_term {
                // A leader is always a metadata node. This node may still consider itself a data
                // node, if the previous leader died before notifying it of its promotion.
                self.metadata.data_node = None;
                let predecessor = self.watch.predecessor();
                let leader = Leader::new(&self.io, &mut self.metadata, term, predecessor);
                self.leading = Some(leader);
            }
        }
        if let Some(leader) = leader {
            self.watch.last = (leader != self.io.id).then_some(leader);
            self.watch.last_contact = self.io.now;
            self.storage.on_new_leader(self.io.now);
            self.snapshots.on_new_leader(leader);
            self.io.announce_leader(leader, term);
        }
    }

    /// Ends the leader role. Fails all waiting requests, so that their senders retry at the next
    /// leader.
    ///
    /// Commands already in the log fail with `Unavailable` (outcome unknown), because the next
    /// leader may still commit them. `NotLeader` would promise that they were not executed. If the
    /// retry then got `Busy`, the client would resend the operation under a new request number.
    /// That bypasses duplicate detection, so an append could happen twice.
    pub(crate) fn stop_leading(&mut self) {
        let mut waiting = Vec::new();
        if let Some(mut leader) = self.leading.take() {
            self.watch.led_until = self.io.now;
            self.metadata.clock.end_term();
            waiting = leader.take_waiting();
        }
        for reply_to in self.metadata.take_replies() {
            self.metadata.fail(&mut self.io, reply_to, Status::Unavailable);
        }
        for reply_to in waiting {
            self.metadata.fail(&mut self.io, reply_to, Status::NotLeader);
        }
    }
}

/// Dumps an entry that caused a panic, so that the panic can be reproduced.
fn log_panic(index: u64, data: &[u8]) {
    let hex = |part: &[u8]| part.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut parts = data.chunks(LOGGED_BYTES_MAX).map(hex);
    let entry = parts.next().unwrap_or_default();
    tracing::error!(
        index,
        bytes = data.len(),
        entry,
        "this node has halted at a log entry that causes a panic; please report this line and \
         the previous one"
    );
    parts.for_each(|entry| tracing::error!(index, entry, "log entry, continued"));
}
