//! Builds the status and activity reports for `dfs status`, `dfs top` and the status page.

use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::limits;
use dfs_proto::types::NodeId;
use dfs_proto::wire::activity::{NodeActivity, Waiting};
use dfs_proto::wire::message::{
    ClusterActivity, ClusterMetadataReport, MemberReport, ScrubStats, StatusReport,
};

use crate::node::config::HEARTBEAT_LATE;
use crate::node::core::Node;
use crate::node::leader::{Load, has_space_without};
use crate::node::membership::recovery::recovery_report;

impl Node {
    /// This node's view of itself and the cluster.
    pub fn report(&self) -> StatusReport {
        let io = &self.io;
        let namespace = &self.metadata.namespace;
        let group = &self.metadata.group;
        // Report no leader after a long silence. A learner never campaigns, so Raft would keep
        // reporting its last leader forever.
        let leader = self.metadata.leader().filter(|_| self.leaderless() < limits::LEADERLESS_MIN);
        let usage = namespace.usage();
        let findings =
            self.leading.as_ref().map(|leader| leader.findings(io, &self.metadata, &self.storage));
        let mut findings = findings.unwrap_or_else(|| self.storage.repair.findings());
        findings.namespace_bytes_max = namespace.reported_metadata_limit();
        findings.compression_saving = namespace.compression_saving();
        let members = io.map.members.iter().map(|member| member.id);
        findings.departed = members.filter(|&id| namespace.died_while_leaving(id)).collect();
        findings.saves = self.saves_status().map(Box::new);
        let conflict = self.rival.conflict(io.now);
        findings.conflicting_cluster = conflict.map(|claim| (claim.cluster, claim.join_at.clone()));
        StatusReport {
            cluster: io.cluster,
            node: io.id,
            epoch: io.map.epoch,
            term: group.as_ref().map(|group| group.term()).unwrap_or_default(),
            leader,
            from_leader: self.leading.is_some(),
            members: io
                .map
                .members
                .iter()
                // Hide retired members (dead nodes that no longer count toward capacity) only while
                // there is a leader. Without a leader, `dfs recover` needs all addresses.
                .filter(|member| leader.is_none() || !namespace.is_retired(member.id))
                // `dfs drain` ends a conflict over the address of a member that has left.
                .filter(|member| conflict.is_some() || !self.has_left_cleanly(member))
                .map(|member| self.member_report(member, leader))
                .collect(),
            why_degraded: self
                .formation
                .explain(io.cluster)
                .or_else(|| self.joining.why_outdated(io))
                .or_else(|| self.why_degraded()),
            applied: namespace.applied(),
            inodes: usage.inodes,
            sessions: namespace.sessions().len() as u64,
            referenced_bytes: usage.referenced_bytes,
            referenced_chunks: usage.referenced_chunks,
            namespace_bytes: usage.namespace_bytes,
            space: match &self.leading {
                Some(leader) => leader.space(io.now, namespace),
                None => namespace.space(),
            },
            replicas: io.map.replicas,
            voters: io.map.voters.len(),
            repair: self.storage.repair.report(),
            recovery: recovery_report(io, &self.metadata, self.leaderless()),
            metadata: ClusterMetadataReport {
                level: io.map.level,
                skipped: self.metadata.checkpoints.skipped,
                differ: self.metadata.checkpoints.has_no_majority,
                is_data_node: self.is_ready() && self.metadata.data_node.is_some(),
            },
            findings,
        }
    }

    /// Explains a lack of nodes, and names one that the leader has had to refuse.
    fn why_degraded(&self) -> Option<String> {
        if let Some(reason) = self.metadata.why_undecodable() {
            return Some(reason);
        }
        let lack = self.io.map.why_degraded()?;
        Some(match self.leading.as_ref().and_then(|leader| leader.members.too_old.as_ref()) {
            Some(node) => {
                format!("{lack}; {node} cannot join because its release is too old, so upgrade it")
            }
            None => lack,
        })
    }

    /// Whether the member left cleanly, and the cluster no longer needs its data, vote or capacity.
    /// The report omits such members. Always false unless this node is the leader, because `dfs
    /// recover` needs every member's address to look for survivors.
    fn has_left_cleanly(&self, member: &Member) -> bool {
        let namespace = &self.metadata.namespace;
        self.leading.is_some()
            && member.state == MemberState::Dead
            && namespace.died_while_leaving(member.id)
            && namespace.chunks_on(member.id) == 0
            && !self.io.map.voters.contains(&member.id)
            && has_space_without(namespace, member.id)
    }

    fn member_report(&self, member: &Member, leader: Option<NodeId>) -> MemberReport {
        let node = member.id;
        let base = MemberReport {
            voter: self.io.map.voters.binary_search(&node).is_ok(),
            leader: leader == Some(node),
            stored: 0,
            chunks: 0,
            recorded_chunks: self.metadata.namespace.chunks_on(node),
            resident: 0,
            scrubbed: ScrubStats::default(),
            silent_ms: None,
            metadata: Default::default(),
            is_data_node: !self.io.map.is_metadata_node(node),
            unreplicated_chunks: self.metadata.namespace.unreplicated_on(node),
            member: Member { zone: member.given_zone().into(), ..member.clone() },
        };
        if node == self.io.id {
            let usage = self.storage.chunks.usage();
            return MemberReport {
                stored: usage.stored,
                chunks: usage.chunks,
                resident: self.resident,
                scrubbed: self.storage.chunks.scrubbed(),
                silent_ms: Some(0),
                metadata: self.metadata.namespace_report(&self.io),
                ..base
            };
        }
        if member.state == MemberState::Dead {
            return base;
        }
        match self.leading.as_ref().and_then(|leader| leader.members.contact(node)) {
            Some(contact) => {
                let alive_at = contact.alive_at.filter(|_| !self.is_catching_up(node));
                let silence = alive_at.map(|at| self.io.now.since(at));
                let silent_ms = silence.map(|silence| silence.as_millis() as u64);
                let Load { stored, chunks, resident, scrubbed, metadata_report, .. } = contact.load;
                MemberReport {
                    stored,
                    chunks,
                    resident,
                    scrubbed,
                    silent_ms,
                    metadata: metadata_report,
                    ..base
                }
            }
            None => base,
        }
    }

    /// On the leader: whether the node is a responsive voter that is far behind, for example after
    /// a partition. If another voter died, commits would stall until this voter has caught up.
    fn is_catching_up(&self, node: NodeId) -> bool {
        let Some(group) = &self.metadata.group else { return false };
        let is_recent = |last_contact| self.io.now.since(last_contact) <= HEARTBEAT_LATE;
        group.configuration().is_voter(node)
            && group.heard_at(node).is_some_and(is_recent)
            && !group.caught_up(node)
    }
}

/// Activity.
impl Node {
    /// This node's request statistics since startup, and its current queue lengths.
    pub fn activity(&self) -> NodeActivity {
        let io = &self.io;
        let metadata = &self.metadata;
        let log = metadata.waiting() as u64;
        NodeActivity {
            node: io.id,
            measured_at: io.now,
            operations: io.activity.operations(),
            written: io.activity.written,
            read: io.activity.read,
            waiting: match &self.leading {
                Some(leader) => Waiting { log, ..leader.waiting() },
                None => Waiting { log, ..Waiting::default() },
            },
            clients: io.clients(),
            directories: self
                .leading
                .as_ref()
                .map(|leader| leader.hot_directories.report(io.now, &metadata.namespace))
                .unwrap_or_default(),
            history: io.activity.history(),
        }
    }

    /// The cluster's status and the activity of all nodes, as last polled. This node polls the
    /// others for a limited time after each call.
    pub fn overview(&mut self) -> ClusterActivity {
        let now = self.io.now;
        self.overview.on_request(now);
        if let Some(leader) = &mut self.leading {
            leader.space_holders().refresh(now, &self.metadata.namespace);
        }
        let others = self.overview.nodes(now);
        let others = others
            .filter(|activity| activity.node != self.io.id && self.io.map.is_live(activity.node));
        let mut nodes: Vec<NodeActivity> = others.cloned().collect();
        nodes.push(self.activity());
        nodes.sort_by_key(|activity| activity.node);
        let leader_report = self.overview.leaders_report(now).filter(|_| self.leading.is_none());
        let status = leader_report.cloned().unwrap_or_else(|| self.report());
        ClusterActivity { status, nodes }
    }
}
