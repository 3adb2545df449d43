//! Brings a restarted bootstrap node back into its previous cluster.
//!
//! With `--bootstrap`, a node creates a cluster at every start. If its machine reboots while the
//! others keep running, there would be two clusters. Nodes restarted with `--join` and the
//! bootstrap node's address would join the new, empty one, until the old cluster lost its quorum
//! and its data.
//!
//! The old cluster's map still lists that address as a dead member. The leader sends an
//! *invitation* (a `Rejoin` request) to one such address per round. If the leader itself goes
//! silent, the other members send invitations to the leader's address, because the leader may
//! restart before the next election. Only bootstrap nodes accept, and only if their new cluster is
//! unused. A bootstrap node whose new cluster is in use keeps that cluster. If it is the only
//! member, it rejects join requests for as long as invitations keep arriving.
//!
//! Older releases send no invitations, but keep dialing a dead voter for a while. A waiting
//! bootstrap node that receives such a dial tries to join at the dialing host, assuming the same
//! port.
//!
//! On a non-loopback address, a bootstrap node waits one second for an invitation before it creates
//! a cluster, so that no client sees a temporary, empty cluster. To start a different cluster at a
//! dead member's address, shut down the old cluster first.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::map::MemberState;
use dfs_proto::limits;
use dfs_proto::link::{LinkAction, LinkEvent, LinkId, ProcessKind};
use dfs_proto::peers::{Peer, Peers};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, NodeId};
use dfs_proto::wire::message::Request;

use super::leader_watch::LeaderWatch;
use crate::node::config::Start;
use crate::node::io::{Io, NodeOutput, Stage};
use crate::node::replication::store::MetadataStore;

/// How long a bootstrap node waits for the first invitation.
const INVITATION_WAIT: Duration = Duration::from_secs(1);
/// How long an invitation stays in effect. A bootstrap node that accepted it tries to join the old
/// cluster for this long. A node that declined the invitation admits no members to its new cluster
/// for this long.
const INVITATION_VALID: Duration = Duration::from_secs(5);
/// A leader that is silent for this long may have been restarted.
const LEADER_SILENCE: Duration = limits::HEARTBEAT_INTERVAL.saturating_mul(2);
/// Minimum interval between log messages about invitations.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The bit in a link ID that distinguishes invitation links from the links of [`Io`].
const INVITATION_LINK: u64 = LinkId::INCOMING >> 1;

/// The state for sending invitations and, on a bootstrap node, for receiving them.
pub(crate) struct RejoinState {
    /// Separate connections for invitations. Their handshakes omit the cluster ID, because an
    /// invited node that has formed a new cluster would reject the old ID.
    links: Peers,
    /// The member that was invited last.
    last_invited: NodeId,
    /// When this node bootstraps a cluster, unless it has joined one by then. `None` if it is not
    /// waiting.
    bootstrap_at: Option<Time>,
    /// Whether a member of an old cluster has tried to reach an earlier incarnation (a previous
    /// node ID) at this address.
    was_dialed: bool,
    /// When this node last declined an invitation.
    refused: Option<Time>,
    /// When this node last logged an invitation.
    logged: Option<Time>,
}

impl RejoinState {
    pub fn new(id: NodeId) -> Self {
        RejoinState {
            links: Peers::new(ProcessKind::Node, id.0, Random::new(id.0)),
            last_invited: NodeId(0),
            bootstrap_at: None,
            was_dialed: false,
            refused: None,
            logged: None,
        }
    }

    /// Delays bootstrapping, to wait for an invitation.
    pub fn wait_for_invitation(&mut self, now: Time) {
        self.bootstrap_at = Some(now + INVITATION_WAIT);
    }

    fn is_waiting(&self, io: &Io) -> bool {
        io.stage == Stage::Joining && self.bootstrap_at.is_some()
    }

    /// Whether the wait for an invitation has timed out. Called in every round.
    pub fn is_bootstrap_due(&mut self, io: &Io) -> bool {
        if io.stage != Stage::Joining {
            self.bootstrap_at = None;
        }
        self.bootstrap_at.take_if(|at| *at <= io.now).is_some()
    }

    /// Whether this node recently declined an invitation.
    pub fn has_declined_recently(&self, now: Time) -> bool {
        self.refused.is_some_and(|at| now.since(at) < INVITATION_VALID)
    }

    /// Returns why there is no cluster yet, for `dfs status`.
    pub fn explain(&self, io: &Io) -> Option<String> {
        let reason = "no cluster yet: looking for this node's previous cluster";
        self.is_waiting(io).then(|| reason.to_string())
    }

    /// Decides whether to accept an invitation from `cluster`. `join_at` is one of its members.
    pub fn check_invitation(
        &mut self,
        io: &Io,
        metadata: &MetadataStore,
        cluster: ClusterId,
        join_at: &Address,
    ) -> Result<(), Status> {
        let is_bootstrap_node = matches!(io.config.start, Start::Bootstrap { .. });
        if !is_bootstrap_node || [ClusterId(0), io.cluster].contains(&cluster) {
            return Err(Status::Conflict);
        }
        let is_waiting = self.is_waiting(io);
        if !is_waiting && metadata.leader_term().is_none() {
            return Err(Status::NotLeader);
        }
        let is_log_due = self.logged.is_none_or(|at| io.now.since(at) >= LOG_INTERVAL);
        if is_log_due {
            self.logged = Some(io.now);
        }
        if !is_waiting && !is_unused(io, metadata) {
            self.refused = Some(io.now);
            if is_log_due {
                tracing::warn!(old = %cluster, own = %io.cluster, "this node has formed a new \
                    cluster, but its previous cluster is still running; to rejoin it, restart \
                    this node with --join {join_at}");
            }
            return Err(Status::Conflict);
        }
        if is_log_due {
            tracing::info!(%cluster, at = %join_at, "rejoining this node's previous cluster");
        }
        // If the old cluster disappears before this node has joined, bootstrap a new one after all.
        self.bootstrap_at = Some(io.now + INVITATION_VALID);
        Ok(())
    }
}

/// Older releases, which send no invitations.
impl RejoinState {
    /// Called when a node on `host` dialed an earlier incarnation of this one. If this node is
    /// waiting, returns an address to join at. Most clusters use the same port on all hosts.
    pub fn on_stale_dial(&mut self, io: &Io, host: String) -> Option<Address> {
        let Address::Tcp { port, .. } = io.config.address else { return None };
        if !self.is_waiting(io) {
            return None;
        }
        // Extend the wait only once, so that a replayed handshake cannot delay bootstrapping
        // forever.
        if !std::mem::replace(&mut self.was_dialed, true) {
            tracing::info!(%host, "contacted by a member of a previous cluster: asking to join");
            self.bootstrap_at = Some(io.now + INVITATION_VALID);
        }
        Some(Address::Tcp { host, port })
    }
}

/// Whether this node's cluster has no other members, sessions or files.
fn is_unused(io: &Io, metadata: &MetadataStore) -> bool {
    let namespace = &metadata.namespace;
    io.map.members.iter().all(|member| member.id == io.id)
        && namespace.sessions().len() == 0
        // An empty namespace has one inode, the root directory.
        && namespace.usage().inodes <= 1
        // A cluster created by `dfs recover` continues an older namespace, so it never counts as
        // unused.
        && namespace.lineage().next().is_none()
}

/// Sending invitations.
impl RejoinState {
    /// Called in every round. Sends an invitation to the address of a member that may have
    /// restarted.
    pub fn invite_lost_member(&mut self, io: &Io, metadata: &MetadataStore, watch: &LeaderWatch) {
        let lost = match metadata.leader_term() {
            Some(_) => self.next_dead(io, metadata),
            None => silent_leader(io, metadata, watch),
        };
        let Some(member) = lost.and_then(|node| io.map.member(node)) else {
            return self.close_links(io.id);
        };
        self.last_invited = member.id;
        // Also invite the lowest address on the member's host, because that is the bootstrap node
        // if the host runs several nodes (`--count`). With only one invitation per round, that node
        // could time out and form a new cluster before its turn came.
        let host = member.host();
        let siblings = io.map.members.iter().filter(|other| {
            other.id != io.id && other.state == member.state && other.host() == host
        });
        let first = siblings.map(|other| &other.address).min().filter(|at| **at < member.address);
        for address in first.into_iter().chain([&member.address]) {
            let peer = Peer { address: address.clone(), node: None };
            let invitation =
                Request::Rejoin { old_cluster: io.cluster, join_at: io.config.address.clone() };
            self.links.request(io.now, &peer, invitation, Bytes::new(), limits::ATTEMPT_TIMEOUT);
        }
    }

    /// On the leader: the next dead member to invite, round-robin.
    fn next_dead(&self, io: &Io, metadata: &MetadataStore) -> Option<NodeId> {
        // Invite nobody without contact with a quorum, because a partitioned leader does not know
        // which members are dead.
        if !metadata.group.as_ref()?.is_followed(io.now) {
            return None;
        }
        let members = io.map.members.iter().filter(|member| member.state == MemberState::Dead);
        let mut dead = members.clone().map(|member| member.id);
        dead.find(|&node| node > self.last_invited).or_else(|| Some(members.clone().next()?.id))
    }

    /// Closes the invitation links. New ones identify this node as `id`.
    pub fn close_links(&mut self, id: NodeId) {
        self.links.restart(id.0);
    }
}

/// This node's last leader, if it is silent and the other voters can replace it.
fn silent_leader(io: &Io, metadata: &MetadataStore, watch: &LeaderWatch) -> Option<NodeId> {
    let silence = watch.silence(io.now);
    let is_replaceable = io.map.voters.len() > 2 && silence < limits::LEADERLESS_MIN;
    let leader = metadata.leader().or(watch.last);
    // Data nodes get heartbeats at half the rate. Without a longer timeout, they would all send
    // invitations.
    let usual = LEADER_SILENCE * if metadata.data_node.is_some() { 2 } else { 1 };
    leader.filter(|_| silence > usual && is_replaceable)
}

/// The invitation links.
impl RejoinState {
    pub fn owns(link: LinkId) -> bool {
        !link.is_incoming() && link.0 & INVITATION_LINK != 0
    }

    pub fn on_link_event(&mut self, now: Time, mut event: LinkEvent) {
        let (LinkEvent::Up { link, .. }
        | LinkEvent::Received { link, .. }
        | LinkEvent::Down { link, .. }) = &mut event;
        link.0 &= !INVITATION_LINK;
        self.links.on_event(now, event);
    }

    pub fn on_deadline(&mut self, now: Time) {
        self.links.on_deadline(now);
    }

    pub fn next_deadline(&self) -> Time {
        self.links.next_deadline()
    }

    /// Queues pending link actions for the driver.
    pub fn flush_links(&mut self, io: &mut Io) {
        // Ignore replies: a node that accepts sends a join request.
        while self.links.poll_output().is_some() {}
        while let Some(mut action) = self.links.poll_action() {
            let (LinkAction::Connect { link, .. }
            | LinkAction::Send { link, .. }
            | LinkAction::Close { link }) = &mut action;
            link.0 |= INVITATION_LINK;
            io.push_output(NodeOutput::Link(action));
        }
    }
}
