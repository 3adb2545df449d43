//! Authorizes the messages that arrive over incoming links, and routes them to the node's
//! components.
//!
//! The handshake identifies the sender. Requests from another cluster's nodes are rejected, as are
//! node-only requests from clients.
//!
//! A process that merely claims to be a node could send a forged map or request votes. Notices,
//! votes and orders are therefore accepted only from members in the map. A message from an unknown
//! node makes this node ask the members for a newer map. Non-members may only query the map and
//! status, ask to join or leave, and take part in cluster formation. As an exception, a node that
//! has been leaderless for three seconds accepts Raft messages from unknown nodes, because all
//! members it knows may have been replaced.
//!
//! The leader admits a joining node only after reaching it at its advertised address, which costs
//! one round trip. Otherwise a node that advertises a member's address, as easily happens with
//! containers, would replace that member.

use bytes::Bytes;
use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{Frame, Lane, LinkId, ProcessKind};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, Epoch, NodeId, SessionId};
use dfs_proto::wire::access_times::RenewAfter;
use dfs_proto::wire::activity::Operation;
use dfs_proto::wire::compressed::CompressedUpload;
use dfs_proto::wire::fsck::Check;
use dfs_proto::wire::message::{Body, Notice, RaftKind, Request, Response};
use dfs_proto::wire::namespace::Query;

use super::fsck::check_chunks;
use crate::namespace::{Command, Shutdown, ShutdownStep};
use crate::node::activity::{inline_bytes_of_request, operation_of};
use crate::node::config::{HEARTBEAT_LATE, HEARTBEAT_LATE_DATA_NODE};
use crate::node::core::Node;
use crate::node::data::repair::free_bytes;
use crate::node::data::repair::propose_pressure;
use crate::node::io::{Purpose, ReplyTo, Stage};
use crate::node::leader::{self, IfDelegated, Read};
use crate::node::replication::snapshots::Slice;
use crate::repair::crowded_among;

impl Node {
    pub(crate) fn on_frame(&mut self, link: LinkId, frame: Frame) {
        let (operation, data_bytes) = match &frame.body {
            Body::Request(request) => (operation_of(request), inline_bytes_of_request(request)),
            _ => (Operation::Other, 0),
        };
        let data_bytes = data_bytes + frame.payload.len() as u64;
        let Some(peer) = self.io.on_message(link, data_bytes) else { return };
        let operation = match peer.kind {
            ProcessKind::Client => operation,
            ProcessKind::Node if operation == Operation::Fetch => Operation::Copy,
            ProcessKind::Node => Operation::Other,
        };
        let reply_to = ReplyTo { link, request: frame.request, operation, received: self.io.now };
        match frame.body {
            Body::Request(request) => match peer.kind {
                ProcessKind::Client => {
                    let session = SessionId(peer.sender);
                    self.on_client_request(reply_to, session, peer.cluster, request, frame.payload)
                }
                ProcessKind::Node => {
                    if let Request::Claim(claim) = request {
                        return self.on_claim(reply_to, claim);
                    }
                    if let Request::ClaimFormer { claim, addresses: known } = request {
                        return self.on_former_claim(reply_to, claim, &known);
                    }
                    let is_public = matches!(
                        request,
                        Request::Identify
                            | Request::Survey
                            | Request::Map { .. }
                            | Request::Status
                            | Request::Join { .. }
                    );
                    if !is_public && peer.cluster != self.io.cluster {
                        return self.fail(reply_to, Status::WrongCluster);
                    }
                    self.on_node_request(reply_to, NodeId(peer.sender), request, frame.payload);
                }
            },
            Body::Notice(notice) if peer.kind == ProcessKind::Node => {
                // Ignore notices that reach a joining node before it knows its cluster.
                if peer.cluster == self.io.cluster && self.io.cluster.0 != 0 {
                    self.on_notice(NodeId(peer.sender), Some(link), notice, frame.payload);
                }
            }
            Body::Notice(_) | Body::Response(_) => {
                // This node sends no requests over incoming links, so it expects no responses
                // there.
                let sender = format!("{:x}", peer.sender);
                tracing::warn!(%sender, kind = ?peer.kind, "closing a link: unexpected message");
                self.io.close_incoming(link);
            }
        }
    }

    pub(super) fn fail(&mut self, reply_to: ReplyTo, status: Status) {
        self.metadata.fail(&mut self.io, reply_to, status);
    }

    pub(super) fn propose_for(&mut self, reply_to: ReplyTo, command: Command) {
        _ = self.metadata.propose_for(&mut self.io, reply_to, command);
    }

    /// Requests that any peer may send at any time.
    fn on_public_request(&mut self, reply_to: ReplyTo, request: Request) {
        let response = match request {
            Request::Map { known } => {
                Response::Map((self.io.map.epoch > known).then(|| self.io.map.clone()))
            }
            Request::Status => Response::Status(Box::new(self.report())),
            Request::Survey => {
                let cluster = self.io.cluster;
                let state = self.formation.cluster_state(cluster);
                match self.saver.is_some() {
                    true => Response::SurveyedSaver { cluster, state },
                    false => Response::Surveyed { cluster, state },
                }
            }
            _ => Response::Identity {
                cluster: self.io.cluster,
                node: self.io.id,
                address: self.io.config.address.clone(),
            },
        };
        self.io.reply(reply_to, Ok(response), Bytes::new());
    }

    fn on_bulk_request(&mut self, reply_to: ReplyTo, request: Request, payload: Bytes) {
        self.storage.on_bulk_request(&mut self.io, &self.metadata, reply_to, request, payload);
    }

    /// Handles a read that only the leader may answer, after a quorum confirms its leadership.
    fn on_read(&mut self, reply_to: ReplyTo, read: Read) {
        match &mut self.leading {
            Some(leader) => leader.on_read(&mut self.io, &self.metadata, reply_to, read),
            None => self.fail(reply_to, Status::NotLeader),
        }
    }
}

/// Requests from clients.
impl Node {
    fn on_client_request(
        &mut self,
        reply_to: ReplyTo,
        session: SessionId,
        cluster: ClusterId,
        request: Request,
        payload: Bytes,
    ) {
        match request {
            // Rate-limit these two requests. Their replies describe every node, and are hundreds of
            // times larger than the request.
            Request::Status | Request::Activity if !self.storage.admit_costly() => {
                self.fail(reply_to, Status::Busy)
            }
            Request::Identify | Request::Status => self.on_public_request(reply_to, request),
            Request::Activity => {
                let response = Response::ClusterActivity(Box::new(self.overview()));
                self.io.reply(reply_to, Ok(response), Bytes::new());
            }
            Request::Recover { old_cluster } => self.on_recover(reply_to, old_cluster),
            Request::Rejoin { old_cluster, join_at } => {
                self.on_rejoin(reply_to, old_cluster, join_at)
            }
            // While the cluster is being formed, clients do not even get its map: a client that has
            // the map would stay with this cluster, which may still be abandoned.
            _ if self.io.map.is_forming() => self.fail(reply_to, Status::NotMember),
            Request::Map { .. } => self.on_public_request(reply_to, request),
            _ if self.io.stage == Stage::Joining => self.fail(reply_to, Status::NotMember),
            // The handshake lets any client in while this node is in no cluster.
            _ if cluster.0 != 0 && cluster != self.io.cluster => {
                self.fail(reply_to, Status::WrongCluster)
            }
            Request::Debug(action) => {
                self.storage.on_debug(&mut self.io, &self.metadata, reply_to, action)
            }
            Request::Fsck(check) => self.on_check(reply_to, check),
            Request::SlowNode(node) => {
                self.probes.on_report(self.io.now, node);
                self.io.reply_done(reply_to);
            }
            request if request.lane() == Lane::Control => {
                self.on_session_request(reply_to, session, request)
            }
            Request::Put { upload_id, .. }
            | Request::PutExisting { upload_id, .. }
            | Request::PutCompressed(CompressedUpload { upload_id, .. })
            | Request::PutGranted(CompressedUpload { upload_id, .. })
                if upload_id.session != session =>
            {
                self.fail(reply_to, Status::InvalidArgument);
            }
            request => {
                self.storage.repair.budget.on_client_transfer(self.io.now);
                self.storage.repair.pacing.on_client_transfer(self.io.now);
                self.on_bulk_request(reply_to, request, payload);
            }
        }
    }

    /// Records the link that carries the session's requests. Recalls use the same link, so that
    /// they cannot overtake the reply that granted the delegation. `request` is the ID of the
    /// request that arrived on `link`, or 0 if the link has only just opened.
    pub(crate) fn on_session_link(&mut self, session: SessionId, link: LinkId, request: u64) {
        if self.io.set_session_link(session, link, request)
            && let Some(leader) = &mut self.leading
        {
            leader.on_session_link(session);
        }
    }

    /// Requests for the leader.
    fn on_session_request(&mut self, reply_to: ReplyTo, session: SessionId, request: Request) {
        // An overtaken request may come from an abandoned link. If the session moved back to that
        // link, its end would look like the exit of the client's process.
        if self.io.is_newest_request(session, reply_to.request) {
            self.on_session_link(session, reply_to.link, reply_to.request);
        } else if matches!(request, Request::ReturnDelegations { .. }) {
            // Ignore a request to return delegations if a newer request has overtaken it: the same
            // delegations may have been granted again since. At worst, the leader later recalls
            // delegations that the session no longer has, which is harmless.
            return self.io.reply_done(reply_to);
        } else if self.io.absent_clients.has_hung_up(session) {
            // A kernel retransmits for a process that has exited, which must not revive its
            // session. A running client repeats the request.
            return self.fail(reply_to, Status::Busy);
        }

        match request {
            Request::OpenSession { .. }
            | Request::OpenEarlySession
            | Request::OpenLibrarySession(_) => self.on_open_session(reply_to, session, request),
            Request::SetReconnecting => self.on_set_reconnecting(reply_to, session),
            Request::Evict(client) => self.on_evict(reply_to, client),
            Request::EndSession => self.propose_for(reply_to, Command::EndSession { session }),
            Request::Resume(index) => {
                self.propose_for(reply_to, Command::Resume { session, index })
            }
            Request::Renew { answered_below, oldest_open_upload, term, committing_recalls } => {
                let renewal = RenewAfter {
                    answered_below,
                    oldest_open_upload,
                    term,
                    committing_recalls,
                    known_updates: 0,
                };
                self.on_read(reply_to, Read::Renew(session, renewal));
            }
            Request::RenewAfter(renewal) => self.on_read(reply_to, Read::Renew(session, renewal)),
            Request::WriteRefused => {
                let Some(leader) = &mut self.leading else {
                    return self.fail(reply_to, Status::NotLeader);
                };
                leader.refusals.record(self.io.now, &self.metadata.namespace);
                self.io.reply_done(reply_to);
            }
            Request::Namespace { number, answered_below, oldest_open_upload, op } => {
                let Some(leader) = &mut self.leading else {
                    return self.fail(reply_to, Status::NotLeader);
                };
                let command =
                    Command::Request { session, number, answered_below, oldest_open_upload, op };
                leader.on_op(&mut self.io, &mut self.metadata, reply_to, command);
            }
            // Unlike other queries, this one does not wait until leadership is confirmed. The
            // waiter must be gone from the lock queue before the client's next request is handled.
            Request::Query(query @ Query::LeaveLockQueue { .. }) => {
                if let Some(leader) = &mut self.leading {
                    leader.on_lock_wait_ended(session, &query);
                }
                self.io.reply_done(reply_to);
            }
            Request::Query(Query::SaveNow(index)) => self.on_save_request(reply_to, index),
            Request::Query(query) => self.on_read(reply_to, Read::query(session, query)),
            Request::Inspect { query, freshness } => {
                let if_delegated = IfDelegated::Recall(freshness);
                self.on_read(reply_to, Read::Query { session, query, if_delegated })
            }
            Request::SetRevokeDelay(millis) => {
                self.propose_for(reply_to, Command::SetRevokeDelay { session, delay_ms: millis })
            }
            Request::RecallProgress { term, numbers } => {
                if let Some(leader) = &mut self.leading {
                    leader.caching().on_recall_progress(self.io.now, session, term, &numbers);
                }
                self.io.reply_done(reply_to);
            }
            Request::Recalled { term, number } => {
                if let Some(leader) = &mut self.leading {
                    let namespace = &self.metadata.namespace;
                    leader.caching().on_recall_acknowledged(
                        self.io.now,
                        namespace,
                        session,
                        term,
                        number,
                    );
                }
                self.io.reply_done(reply_to);
            }
            Request::ReturnDelegations { delegations } => {
                if let Some(leader) = &mut self.leading {
                    leader.caching().on_delegations_returned(session, &delegations);
                }
                self.io.reply_done(reply_to);
            }
            Request::Describe(description) => {
                let Some(leader) = &mut self.leading else {
                    return self.fail(reply_to, Status::NotLeader);
                };
                let roster = &mut leader.roster;
                match roster.on_described(&self.io, &mut self.metadata, session, *description) {
                    Ok(()) => self.io.reply_done(reply_to),
                    Err(status) => self.fail(reply_to, status),
                }
            }
            Request::Sessions(ino) => self.on_read(reply_to, Read::Sessions { session, ino }),
            Request::Crowded(_) if self.leading.is_none() => self.fail(reply_to, Status::NotLeader),
            Request::Crowded(nodes) => {
                let crowded = crowded_among(&self.metadata.namespace, nodes);
                self.io.reply(reply_to, Ok(Response::Crowded(crowded)), Bytes::new());
            }
            Request::Shutdown => self.on_shutdown(reply_to),
            Request::ShutdownUnsaved => {
                self.leading.iter_mut().for_each(|leader| leader.saves.final_save.is_waived = true);
                self.on_shutdown(reply_to)
            }
            Request::Drain { node } => leader::on_drain(
                &mut self.io,
                &mut self.metadata,
                &self.storage.repair,
                reply_to,
                node,
            ),
            _ => self.fail(reply_to, Status::NotPermitted),
        }
    }

    /// Serves `dfs fsck`. The leader checks the namespace, and every node checks its own chunks.
    fn on_check(&mut self, reply_to: ReplyTo, check: Check) {
        if check.is_for_leader() {
            return self.on_read(reply_to, Read::Fsck(check));
        }
        if !self.storage.admit_costly() {
            return self.fail(reply_to, Status::Busy);
        }
        if !self.metadata.has_namespace(&self.io) && self.check_on_data_node(reply_to, &check) {
            return;
        }
        match check_chunks(&self.io, &mut self.metadata.namespace, &mut self.storage, check) {
            Ok(checked) => self.io.reply(reply_to, Ok(Response::Fsck(checked)), Bytes::new()),
            Err(status) => self.fail(reply_to, status),
        }
    }

    /// Shuts down the whole cluster at the request of a client, which gets its reply once all nodes
    /// have been released. If that may take long, as a save does, it gets `Busy` until then.
    fn on_shutdown(&mut self, reply_to: ReplyTo) {
        if self.leaving.is_shut_down() {
            return self.io.reply_done(reply_to);
        }
        let Some(leader) = &mut self.leading else { return self.fail(reply_to, Status::NotLeader) };
        if leader.saves.blocks_shutdown(&self.metadata.namespace) {
            return self.fail(reply_to, Status::Unsaved);
        }
        leader.departures.request_shutdown(&self.io, &mut self.metadata);
        let namespace = &self.metadata.namespace;
        if namespace.shutdown().is_some() || leader.saves.saver(namespace).is_some() {
            self.fail(reply_to, Status::Busy);
        } else if let Some(earlier) = self.shutdown_reply.replace(reply_to) {
            self.fail(earlier, Status::Busy);
        }
    }
}

/// Requests and notices from other nodes.
impl Node {
    fn on_node_request(
        &mut self,
        reply_to: ReplyTo,
        node: NodeId,
        request: Request,
        payload: Bytes,
    ) {
        let now = self.io.now;
        if let Some(leader) = &mut self.leading {
            leader.members.on_message(now, node);
            // Other nodes poll this for their status pages.
            if matches!(request, Request::Status) {
                leader.space_holders().refresh(now, &self.metadata.namespace);
            }
        }
        match request {
            Request::Identify | Request::Survey | Request::Map { .. } | Request::Status => {
                self.on_public_request(reply_to, request)
            }
            _ if self.io.stage == Stage::Joining => self.fail(reply_to, Status::NotMember),
            Request::Join { member } => self.on_join(reply_to, node, member),
            // Reject requests from non-members. `Leave` is exempt, because a node that was already
            // removed still needs the reply to finish leaving.
            _ if !self.is_peer(node) && !matches!(request, Request::Leave) => {
                self.joining.saw_unknown_node = true;
                self.fail(reply_to, Status::NotMember);
            }
            Request::Ping { term, epoch, sent, low_on_space, directive, membership } => {
                if term >= self.metadata.term(&self.io) {
                    (self.watch.last_contact, self.watch.pinged) = (now, now);
                    if self.is_ready() {
                        let is_data_node = self.metadata.data_node.is_some();
                        let late =
                            if is_data_node { HEARTBEAT_LATE_DATA_NODE } else { HEARTBEAT_LATE };
                        self.joining.on_heartbeat(now, late);
                    }
                    self.metadata.on_divergence_order(node, directive);
                    self.on_role_assigned(node, term, membership);
                }
                self.storage.repair.low_on_space = low_on_space.into_iter().collect();
                self.fetch_newer_map(node, epoch);
                let pong = self.pong(sent);
                self.io.reply(reply_to, Ok(pong), Bytes::new());
            }
            Request::Activity => {
                let response = Response::Activity(Box::new(self.activity()));
                self.io.reply(reply_to, Ok(response), Bytes::new());
            }
            Request::Probe => self.io.reply(reply_to, Ok(Response::Done), payload),
            Request::SlowNode(slow) => {
                if let Some(leader) = &mut self.leading {
                    leader.members.on_slow(&self.io, slow);
                }
                self.io.reply_done(reply_to);
            }
            Request::PaceRebalancing => {
                self.storage.repair.pacing.on_notice(now);
                self.io.reply_done(reply_to);
            }
            Request::Pressure(pressure) => {
                propose_pressure(&self.io, &mut self.metadata, node, pressure);
                self.io.reply_done(reply_to);
            }
            Request::Saver(report) => self.on_saver_report(reply_to, node, *report),
            Request::Rival(claim) => {
                self.io.reply_done(reply_to);
                self.on_relayed_claim(node, claim);
            }
            Request::DeleteUploads { items } => {
                // Without a current namespace, confirm the deletion with the leader first. Check
                // the map too, because a node that was removed from the Raft group may still have a
                // stale namespace.
                if !self.metadata.has_namespace(&self.io)
                    || !self.io.map.is_metadata_node(self.io.id)
                {
                    self.storage.audit_before_deletion(&self.io, &items);
                } else {
                    self.storage.delete_uploads(&self.io, &self.metadata.namespace, &items);
                }
                self.io.reply_done(reply_to);
            }
            Request::Keep(copies) => {
                self.storage.on_recorded(&self.io, &copies);
                self.io.reply_done(reply_to);
            }
            Request::Compress(copies) => {
                copies.iter().for_each(|copy| self.storage.compress(copy.hash, copy.upload_id));
                self.io.reply_done(reply_to);
            }
            Request::Copy(orders) => {
                self.storage.repair.on_orders(&self.io, &self.metadata, orders);
                self.io.reply_done(reply_to);
            }
            Request::Fsck(check) if check.is_for_leader() => {
                self.on_read(reply_to, Read::Fsck(check))
            }
            Request::Audit { items } => self.on_read(reply_to, Read::Audit { node, items }),
            Request::LostCopies { items } => {
                self.propose_for(reply_to, Command::LostCopies { node, items })
            }
            Request::Copied { copies } => {
                self.propose_for(reply_to, Command::Copied { node, copies })
            }
            Request::Stored(mut copies) => {
                // Data nodes repeat their sizes after every audit. Keep those out of the log.
                copies.retain(|copy| !self.metadata.namespace.is_repeated_size(node, copy));
                if copies.is_empty() && self.leading.is_some() {
                    let response = Response::Copied { index: self.metadata.last_index() };
                    return self.io.reply(reply_to, Ok(response), Bytes::new());
                }
                self.propose_for(reply_to, Command::Stored { node, copies })
            }
            Request::Leave if self.leaving.is_shut_down() => self.io.reply_done(reply_to),
            Request::Leave => {
                let Node { io, metadata, storage, leaving, leading, .. } = self;
                leaving.on_peer_stopping(io, node);
                let Some(leader) = leading else { return self.fail(reply_to, Status::NotLeader) };
                leader.departures.on_leave(
                    io,
                    metadata,
                    &storage.repair,
                    &mut leader.saves,
                    reply_to,
                    node,
                );
            }
            // Another node is pulling a chunk for repair. Reject the pull if it exceeds the repair
            // budget, because clients have priority unless this node is about to go.
            Request::Get { range, .. }
                if !self.leaving.is_leaving()
                    && !self.storage.repair.admit_pull(&mut self.io, node, range.length) =>
            {
                self.fail(reply_to, Status::Busy)
            }
            request => self.on_bulk_request(reply_to, request, payload),
        }
    }

    fn fetch_newer_map(&mut self, from: NodeId, epoch: Epoch) {
        let known = self.io.map.epoch;
        if epoch > known {
            let request = Request::Map { known };
            self.io.request(from, request, Purpose::FetchMap, limits::ATTEMPT_TIMEOUT);
        }
    }

    /// The heartbeat response, with this node's usage and free space.
    fn pong(&self, sent: Time) -> Response {
        let chunks = &self.storage.chunks;
        let usage = chunks.usage();
        Response::Pong {
            sent,
            epoch: self.io.map.epoch,
            stored: usage.stored,
            chunks: usage.chunks,
            memory: self.io.config.memory,
            resident: self.resident,
            free_bytes: free_bytes(&self.io, chunks, &self.metadata.namespace),
            scrubbed: chunks.scrubbed(),
            metadata: self.metadata.namespace_report(&self.io),
            wall: self.io.wall,
            has_left_group: self.metadata.group.is_none(),
        }
    }

    /// Whether the node belongs to the cluster. This includes members declared dead, which may be
    /// alive and needed for a quorum, and a Raft leader that the map does not list yet.
    fn is_peer(&self, node: NodeId) -> bool {
        self.io.map.member(node).is_some()
            || self.metadata.group.as_ref().is_some_and(|group| {
                group.leader() == Some(node) || group.configuration().contains(node)
            })
    }

    /// Handles a join request. The joining node chooses its address and ID, but its state must be
    /// `Live`. The leader first checks that the node responds at that address, because an existing
    /// member with the same address will be replaced and lose its vote and replicas.
    fn on_join(&mut self, reply_to: ReplyTo, node: NodeId, member: Member) {
        if member.id != node || member.state != MemberState::Live {
            return self.fail(reply_to, Status::InvalidArgument);
        }
        let may_join = self.may_join(&member.address);
        let Some(leader) = &mut self.leading else {
            return self.fail(reply_to, Status::NotLeader);
        };
        let map: &ClusterMap = self.metadata.namespace.map();
        let listed = member.clone().with_default_zone();
        let is_member = map.member(node).is_some_and(|known| {
            known.state != MemberState::Dead && *known == (Member { state: known.state, ..listed })
        });
        if is_member {
            let response = Response::Joined { map: map.clone() };
            return self.io.reply(reply_to, Ok(response), Bytes::new());
        }
        if !may_join || !leader.members.begin_address_check(node) {
            return self.fail(reply_to, Status::Busy);
        }
        let address = member.address.clone();
        let member = Box::new(member);
        self.io.request_at(address, Request::Identify, Purpose::CheckAddress { reply_to, member });
    }

    /// Whether a node at this address may join now. During cluster formation, only the nodes listed
    /// in `--peers` may, because they jointly determine whether formation completed. No node may
    /// join while:
    ///
    /// - the cluster is shutting down, because the node would exit with it, unless the final save
    ///   needs that node;
    /// - it may belong to a conflicting cluster;
    /// - a new cluster has yet to record its savers;
    /// - a new cluster's first clients are waiting for its protocol level to be raised.
    fn may_join(&self, address: &Address) -> bool {
        let map = self.metadata.namespace.map();
        let is_raising =
            self.leading.as_ref().is_some_and(|leader| leader.first_clients.are_held());
        let namespace = &self.metadata.namespace;
        let shutdown =
            self.leading.as_ref().and_then(|leader| leader.departures.shutdown(namespace));
        map.cluster.0 != 0
            && map.admits(address)
            && shutdown.is_none_or(|shutdown| {
                shutdown.step == ShutdownStep::Closed && namespace.saves().savers.contains(address)
            })
            && !self.may_belong_to_rival(address)
            && !is_raising
            && !self.is_recording_savers()
    }

    /// Completes a join request after the address check. `responder` is the node that responded.
    pub(crate) fn on_address_checked(
        &mut self,
        reply_to: ReplyTo,
        member: Member,
        responder: Result<NodeId, Status>,
    ) {
        let may_join = self.may_join(&member.address);
        let Some(leader) = &mut self.leading else {
            return self.fail(reply_to, Status::NotLeader);
        };
        leader.members.end_address_check(member.id);
        let node = member.id;
        let address = &member.address;
        match responder {
            Err(status) => {
                tracing::info!(%node, %address, %status, "a joining node cannot be reached");
                self.fail(reply_to, Status::Unavailable);
            }
            Ok(other) if other != node => {
                tracing::warn!(%node, %address, %other, "a joining node advertises another \
                    node's address");
                self.fail(reply_to, Status::Exists);
            }
            Ok(_) if !may_join || !self.io.is_link_open(reply_to.link) => {
                self.fail(reply_to, Status::Busy)
            }
            Ok(_) if leader.departures.is_released(node) => self.fail(reply_to, Status::Busy),
            // The joining node's protocol level is too low to decode the cluster's log entries.
            Ok(_) if self.io.level_of(reply_to.link) < self.metadata.namespace.level() => {
                let levels = [self.io.level_of(reply_to.link), self.metadata.namespace.level()];
                let [level, needed] = levels.map(Level::number);
                tracing::warn!(%node, %address, level, needed, "a node cannot join because its \
                    release is too old for this cluster; upgrade it");
                leader.members.too_old = Some(address.clone());
                self.fail(reply_to, Status::WrongVersion);
            }
            Ok(_) => {
                leader.members.too_old.take_if(|old| old == address);
                leader.members.on_proof_of_life(node);
                tracing::info!(%node, %address, "a node joins the cluster");
                self.propose_for(reply_to, Command::SetMember(member));
            }
        }
    }

    /// Handles a node's notice. `link` is set if it arrived over an incoming link.
    pub(crate) fn on_notice(
        &mut self,
        from: NodeId,
        link: Option<LinkId>,
        notice: Notice,
        payload: Bytes,
    ) {
        let now = self.io.now;
        // A leaderless node accepts Raft messages from unknown nodes. All members it knows may have
        // been replaced, in which case only unknown nodes will contact it.
        let may_be_new_voter =
            matches!(notice, Notice::Raft(_)) && self.leaderless() >= limits::LEADERLESS_MIN;
        if !self.is_peer(from) && !may_be_new_voter {
            self.joining.saw_unknown_node = true;
            return tracing::debug!(%from, "ignored a notice from a non-member");
        }
        if let Some(leader) = &mut self.leading {
            leader.members.on_message(now, from);
        }
        match notice {
            Notice::Raft(message) => {
                let Some(group) = &mut self.metadata.group else { return };
                let is_from_leader = matches!(message.kind, RaftKind::Append | RaftKind::Heartbeat);
                match group.receive(now, from, message) {
                    Ok(()) if is_from_leader && group.leader() == Some(from) => {
                        group.on_leader_heard();
                        self.watch.last_contact = now;
                        if std::mem::replace(&mut self.io.leader_link, link) != link {
                            self.io.leader_level = link.map(|link| (from, self.io.level_of(link)));
                        }
                    }
                    Ok(()) => {}
                    Err(status) => tracing::debug!(%from, %status, "raft message refused"),
                }
            }
            Notice::Snapshot { id, index, term, sequence, last, level } => {
                let slice = Slice { id, index, term, sequence, last, level };
                self.on_snapshot_slice(from, slice, &payload);
            }
            Notice::SnapshotProgress { id, next } => {
                self.snapshots.on_progress(now, from, id, next)
            }
            Notice::Map(map) => self.on_map_received(&map),
            Notice::Stop if self.io.map.is_live(from) => {
                let shutdown = Shutdown { step: ShutdownStep::Released, is_requested: true };
                self.leaving.on_shutdown(&mut self.io, &self.metadata, shutdown)
            }
            Notice::Stop
            | Notice::Recall { .. }
            | Notice::SpaceShort
            | Notice::LockFree { .. }
            | Notice::Leader { .. } => {}
        }
    }

    fn on_snapshot_slice(&mut self, from: NodeId, slice: Slice, payload: &[u8]) {
        if self.leading.is_some() || self.metadata.group.is_none() || !self.io.map.is_live(from) {
            return;
        }
        // The leader tries again, and may have raised the level by then.
        if slice.level < Level::OLDEST {
            return;
        }
        let Node { io, metadata, storage, snapshots, .. } = self;
        let free = free_bytes(io, &storage.chunks, &metadata.namespace);
        let received = snapshots.make_room(io, metadata, slice, free);
        match received.and_then(|()| snapshots.receive(io, metadata, from, slice, payload)) {
            Ok(received) => {
                if received.installed {
                    let map = self.metadata.namespace.map().clone();
                    self.adopt_map(&map);
                    self.storage.repair.on_snapshot(self.io.now);
                    // The skipped entries may have revived or ended any session.
                    self.io.absent_clients = Default::default();
                }
                let progress = Notice::SnapshotProgress { id: slice.id, next: received.next };
                self.io.notify(from, progress, Bytes::new());
            }
            Err(status) => tracing::warn!(%from, %status, "snapshot refused"),
        }
    }
}
