//! Handles responses, failures and notices on outgoing links. Each response is routed to the
//! component that sent the request.

use bytes::Bytes;
use dfs_proto::compression::StoredChunk;
use dfs_proto::peers::PeersOutput;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, NodeId, Timestamp};
use dfs_proto::wire::compressed::CompressedPart;
use dfs_proto::wire::message::{Failure, Notice, Response};

use crate::node::core::Node;
use crate::node::io::Purpose;
use crate::node::leader::{DeletionRequest, Load};
use crate::node::membership::formation::SurveyReply;
use crate::node::replication::clock::WallClock;

impl Node {
    pub(crate) fn on_links_output(&mut self, output: PeersOutput) {
        match output {
            PeersOutput::Answered { ticket, from, response, payload } => {
                if let Some(purpose) = self.io.take_purpose(ticket) {
                    self.on_response(purpose, from, response, payload);
                }
            }
            PeersOutput::Failed { ticket, failure } => {
                if let Some(purpose) = self.io.take_purpose(ticket) {
                    self.on_failure(purpose, failure);
                }
            }
            PeersOutput::NoticeReceived { from, notice, payload } => {
                self.on_notice(from, None, notice, payload)
            }
            PeersOutput::NodeFound { address, node, level } => {
                if let Some(level) = level {
                    self.formation.on_node_found(&address, level);
                }
                self.on_node_found(&address, node)
            }
        }
    }

    fn on_response(&mut self, purpose: Purpose, from: NodeId, response: Response, payload: Bytes) {
        match (purpose, response) {
            (Purpose::CheckLevel { candidate }, Response::Map(Some(map))) => {
                self.joining.on_reply();
                if self.joining.on_candidate_map(&self.io, &map) {
                    self.joining.ask(&mut self.io, candidate);
                }
            }
            (purpose @ Purpose::CheckLevel { .. }, Response::Map(None)) => {
                self.on_failure(purpose, Status::NotMember.into())
            }
            (Purpose::Join { .. }, Response::Joined { map }) => self.on_joined(&map),
            (Purpose::Survey { round, address }, Response::Surveyed { cluster, state }) => {
                self.on_peer_surveyed(&address, false);
                let reply = SurveyReply::State { node: from, cluster, state };
                self.on_survey_reply(round, &address, reply);
            }
            (Purpose::Survey { round, address }, Response::SurveyedSaver { cluster, state }) => {
                self.on_peer_surveyed(&address, true);
                let reply = SurveyReply::State { node: from, cluster, state };
                self.on_survey_reply(round, &address, reply);
            }
            (Purpose::IsSaver, response) => {
                if let (Some(leader), Response::Surveyed { .. }) = (&mut self.leading, response) {
                    leader.saves.on_no_saver(from);
                }
            }
            (Purpose::SaverReport, Response::SaverOrder(order)) => {
                if let Some(saver) = &mut self.saver {
                    saver.on_order(order);
                }
            }
            (
                Purpose::Ping(node),
                Response::Pong {
                    sent,
                    epoch,
                    stored,
                    chunks,
                    resident,
                    free_bytes,
                    scrubbed,
                    metadata: metadata_report,
                    wall,
                    has_left_group,
                    ..
                },
            ) => {
                let Some(leader) = &mut self.leading else { return };
                let free_bytes = Some(free_bytes);
                let wall =
                    (wall != Timestamp::default()).then(|| WallClock::new(self.io.now, wall));
                let load = Load {
                    stored,
                    chunks,
                    resident,
                    free_bytes,
                    scrubbed,
                    metadata_report,
                    wall,
                    has_left_group,
                };
                let own_report = self.metadata.namespace_report(&self.io);
                // A node halts if it cannot apply a log entry or its namespace has diverged. Repair
                // a halted node with a Raft snapshot, with two exceptions. A snapshot would not
                // help if this leader has also halted and is not ahead of that node. If the cluster
                // has decided to skip the failing entry, the next heartbeat orders the node to skip
                // it too.
                let can_skip = metadata_report.applied + 1 == self.metadata.checkpoints.skipped;
                if metadata_report.is_halted
                    && !can_skip
                    && (!own_report.is_halted || metadata_report.applied < own_report.applied)
                {
                    self.snapshots.request(node);
                }
                leader.members.on_pong(self.io.now, sent, node, load);
                if epoch < self.io.map.epoch {
                    let notice = Notice::Map(self.io.map.clone());
                    self.io.notify(node, notice, Bytes::new());
                }
            }
            (Purpose::FetchMap, Response::Map(Some(map))) => self.on_map_received(&map),
            (Purpose::CheckAddress { reply_to, member }, _) => {
                self.on_address_checked(reply_to, *member, Ok(from))
            }
            (Purpose::Leave, _) => self.leaving.stop_soon(&self.io, "left"),
            (Purpose::AuditUploads { items }, response) => {
                if let Response::Audited { verdicts, index } = response {
                    let io = &self.io;
                    let namespace = &self.metadata.namespace;
                    if self.metadata.has_namespace(io) {
                        self.storage.on_verdicts(io, namespace, &items, verdicts);
                    } else {
                        self.storage.on_data_node_verdicts(io, index, &items, verdicts);
                    }
                }
                self.storage.on_audit_reply();
            }
            (Purpose::ReportLost, _) if !self.metadata.has_namespace(&self.io) => {
                self.storage.on_data_node_loss_reply()
            }
            (Purpose::ReportLost, _) => self.storage.on_loss_reply(),
            (Purpose::Check { reply_to, query }, response) => {
                self.on_check_response(reply_to, query, response)
            }
            (
                Purpose::PullReplica { hash },
                Response::Bytes { total, .. } | Response::Compressed(CompressedPart { total, .. }),
            ) => {
                let namespace = &self.metadata.namespace;
                let storage = &mut self.storage;
                let chunks = &mut storage.chunks;
                let pulled = StoredChunk { bytes: payload, length: total };
                storage.repair.on_pulled(&mut self.io, namespace, chunks, hash, pulled);
            }
            (Purpose::PullReplica { hash }, _) => {
                let failure = Status::Malformed.into();
                self.storage.repair.on_pull_failed(self.io.now, hash, &failure);
            }
            (Purpose::AnnounceReplicas, Response::Copied { index }) => {
                self.storage.repair.on_announced(index)
            }
            (Purpose::AnnounceReplicas, _) => self.storage.repair.on_announcing_failed(self.io.now),
            (Purpose::Probe { to, watched }, _) => {
                self.probes.on_end(to, watched, Some(self.io.now))
            }
            (Purpose::Overview, response) => self.overview.on_reply(self.io.now, response),
            // These responses only confirm the request or report that there is no newer map, so
            // they need no action.
            (Purpose::FetchMap, Response::Map(None)) => self.joining.on_reply(),
            (Purpose::Delete { .. } | Purpose::Keep { .. }, Response::Done) => {}
            (Purpose::Ignored, _) => {}
            (purpose, response) => {
                tracing::debug!(%from, ?purpose, ?response, "ignored an unexpected response")
            }
        }
    }

    fn on_failure(&mut self, purpose: Purpose, failure: Failure) {
        let now = self.io.now;
        match purpose {
            Purpose::CheckLevel { candidate } | Purpose::Join { candidate } => {
                if matches!(failure.status, Status::NotLeader | Status::NotMember | Status::Busy) {
                    self.joining.on_reply();
                }
                self.on_join_failed(candidate, failure)
            }
            Purpose::Survey { round, address } => {
                self.on_survey_reply(round, &address, failure.status.into())
            }
            Purpose::Ping(node) => {
                if let Some(leader) = &mut self.leading {
                    leader.members.on_ping_failed(node);
                }
            }
            Purpose::FetchMap | Purpose::Overview | Purpose::Ignored => {}
            Purpose::SaverReport | Purpose::IsSaver => {}
            Purpose::CheckAddress { reply_to, member } => {
                self.on_address_checked(reply_to, *member, Err(failure.status))
            }
            Purpose::PullReplica { hash } => {
                self.storage.repair.on_pull_failed(now, hash, &failure)
            }
            Purpose::AnnounceReplicas => self.storage.repair.on_announcing_failed(now),
            Purpose::Probe { to, watched } => self.probes.on_end(to, watched, None),
            Purpose::Leave => self.leaving.on_refused(),
            Purpose::Delete { holder, items, attempts } => {
                if let Some(leader) = &mut self.leading {
                    leader.on_deletion_failed(now, DeletionRequest { holder, attempts, items });
                }
            }
            Purpose::AuditUploads { .. } => self.storage.on_audit_failed(now),
            Purpose::ReportLost => self.storage.on_loss_report_failed(now),
            Purpose::Keep { node, copies } => self.storage.notices.add_replicas(now, node, &copies),
            Purpose::Check { reply_to, .. } => {
                self.metadata.fail(&mut self.io, reply_to, Status::Busy)
            }
        }
    }

    /// Called when a `--peers` node replies to a formation survey, or is unreachable.
    fn on_survey_reply(&mut self, round: u64, address: &Address, reply: SurveyReply) {
        let was_reached = reply != SurveyReply::Unreachable;
        if self.formation.on_reply(round, address, reply) && was_reached {
            self.joining.run_round_at(self.io.now);
        }
    }

    /// Called when a handshake reveals which node ID listens at an address. Any other member with
    /// that address must be dead, which the leader records the next time it runs its periodic
    /// tasks.
    fn on_node_found(&mut self, address: &Address, node: NodeId) {
        let mut members = self.io.map.members.iter();
        let replaced = members.find(|member| member.address == *address && member.id != node);
        if let (Some(replaced), Some(leader)) = (replaced, &mut self.leading)
            && leader.members.on_proof_of_death(replaced.id)
        {
            self.metadata.tasks.run_round_at(self.io.now);
        }
    }
}
