//! Sends this cluster's claims (see [`super::claims`]) to the addresses at which it misses a
//! member: those in the cluster map, and the *seeds* from each member's `--peers` or `--join`.
//!
//! Claims have their own connections, whose handshakes omit the cluster ID, because a node of
//! another cluster would reject it. Each exchange starts with `Identify`, since the node may be a
//! member after all.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::limits;
use dfs_proto::link::{Lane, LinkAction, LinkEvent, LinkId, ProcessKind};
use dfs_proto::peers::{Peer, Peers, PeersOutput, Ticket};
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, NodeId};
use dfs_proto::wire::membership::AddressClaim;
use dfs_proto::wire::message::{Request, Response};

use super::leader_watch::LeaderWatch;
use crate::node::io::{Io, NodeOutput};
use crate::node::replication::store::MetadataStore;

/// A leader that is silent for this long may have been restarted.
const LEADER_SILENCE: Duration = limits::HEARTBEAT_INTERVAL.saturating_mul(2);
/// How often a follower claims its seeds. The leader claims most of them in every round.
const SEED_INTERVAL: Duration = Duration::from_secs(2);
/// The leader may not list a retired seed, and a node that starts there waits only a second.
const RETIRED_SEED_INTERVAL: Duration = Duration::from_millis(300);
/// Up to this many members, each node claims addresses at the full rate. Beyond it, the nodes that
/// grow in number with the cluster share that load.
const SMALL_CLUSTER: usize = 16;
/// The bit in a link ID that distinguishes these links from the links of [`Io`].
const CLAIM_LINK: u64 = LinkId::INCOMING >> 1;

#[derive(Clone)]
struct Target {
    address: Address,
    /// Whether the address is a seed whose member has been retired.
    is_retired: bool,
}

pub(crate) struct ClaimSender {
    links: Peers,
    pending: BTreeMap<Ticket, Target>,
    /// The member that last responded at each seed, which may advertise a different address.
    seed_members: BTreeMap<Address, NodeId>,
    /// When a follower next claims its seeds.
    seeds_due: Time,
    rounds: usize,
}

/// Choosing addresses.
impl ClaimSender {
    pub(crate) fn new(io: &Io) -> Self {
        let mut links = Peers::new(ProcessKind::Node, io.id.0, Random::new(io.id.0));
        links.set_level(io.config.level);
        ClaimSender {
            links,
            pending: BTreeMap::new(),
            seed_members: BTreeMap::new(),
            seeds_due: io.now + SEED_INTERVAL,
            rounds: 0,
        }
    }

    /// Called in every round. Contacts a batch of addresses, round-robin.
    pub(crate) fn advance(&mut self, io: &Io, metadata: &MetadataStore, watch: &LeaderWatch) {
        let has_small_share = has_small_share(io, metadata);
        let mut missing = missing_members(io, metadata, watch, has_small_share);
        missing.retain(|member| !is_retired(io, metadata, member));
        if missing.is_empty() && io.now < self.seeds_due {
            return;
        }
        let mut seeds = self.vacant_seeds(io);
        let (mut width, mut offset) = (limits::SEARCH_ADDRESSES_MAX, 0);
        if has_small_share {
            // The leader claims the addresses in the map, and `missing` has them if there is none.
            for address in
                io.map.members.iter().map(|member| &member.address).chain(&io.map.awaited)
            {
                seeds.remove(address);
            }
            width = (width * SMALL_CLUSTER / io.map.members.len()).max(1);
            offset = io.id.0 as u16 as usize;
        }
        let mut all = seeds.clone();
        // A seed may be another name for a member's address.
        let is_released = |seed: &Address| {
            let by_address = io.map.members.iter().find(|member| member.address == *seed);
            let by_response = || io.map.member(*self.seed_members.get(seed)?);
            by_address.or_else(by_response).is_some_and(|member| is_retired(io, metadata, member))
        };
        let retired: BTreeSet<&Address> =
            seeds.iter().copied().filter(|seed| is_released(seed)).collect();
        self.seeds_due =
            io.now + if retired.is_empty() { SEED_INTERVAL } else { RETIRED_SEED_INTERVAL };
        // Only the first node of a `--count` group forms clusters, so it gets its turn sooner.
        let mut first_on_host = BTreeMap::<String, &Address>::new();
        for member in missing {
            all.insert(&member.address);
            let first = first_on_host.entry(member.host()).or_insert(&member.address);
            *first = (*first).min(&member.address);
        }
        if all.is_empty() && self.pending.is_empty() {
            return self.close_links(io.id);
        }
        self.rounds += 1;
        let mut batch = BTreeSet::new();
        for pool in [seeds, first_on_host.into_values().collect(), all] {
            let start = (offset + self.rounds * width) % pool.len().max(1);
            batch.extend(pool.iter().copied().cycle().skip(start).take(width));
        }
        for address in batch {
            let target = Target { address: address.clone(), is_retired: retired.contains(address) };
            self.request(io.now, target, Request::Identify);
        }
    }

    /// The seeds at which the cluster has no live member.
    fn vacant_seeds<'a>(&self, io: &'a Io) -> BTreeSet<&'a Address> {
        let mut seeds: BTreeSet<&Address> = io.config.seeds().collect();
        seeds.retain(|seed| self.seed_members.get(seed).is_none_or(|&node| !io.map.is_live(node)));
        for member in io.map.members.iter().filter(|member| member.state != MemberState::Dead) {
            seeds.remove(&member.address);
        }
        seeds
    }
}

/// Whether the member is no longer expected back. A node without the namespace cannot tell, and
/// leaves unconditional claims to the addresses of dead members to the others.
fn is_retired(io: &Io, metadata: &MetadataStore, member: &Member) -> bool {
    member.state == MemberState::Dead
        && (!metadata.has_namespace(io) || metadata.namespace.is_retired(member.id))
}

/// The addresses that a returning node may list without finding the cluster there.
fn known_addresses(io: &Io) -> Vec<Address> {
    let dead = io.map.members.iter().filter(|member| member.state == MemberState::Dead);
    let known = dead.map(|member| &member.address).chain(io.config.seeds());
    known.take(limits::NODES_MAX).cloned().collect()
}

/// Whether this node leaves most claims to the few that hold the metadata. Otherwise the number of
/// connections would grow with the square of the cluster size. Until a new cluster has chosen its
/// metadata nodes, the voters stand for them.
fn has_small_share(io: &Io, metadata: &MetadataStore) -> bool {
    let is_voter =
        || metadata.group.as_ref().is_some_and(|group| group.configuration().is_voter(io.id));
    io.map.members.len() > SMALL_CLUSTER
        && (metadata.data_node.is_some() || io.map.metadata_nodes.is_empty() && !is_voter())
}

/// The members that may have restarted, as far as it is this node's job to find out. Followers
/// leave that to the leader while they can, because each connection costs a handshake.
fn missing_members<'a>(
    io: &'a Io,
    metadata: &MetadataStore,
    watch: &LeaderWatch,
    has_small_share: bool,
) -> Vec<&'a Member> {
    let others = io.map.members.iter().filter(|member| member.id != io.id);
    if metadata.leader_term().is_some() {
        // Without a quorum, no member can be declared dead.
        let is_missing = |member: &&Member| {
            member.state == MemberState::Dead || io.is_link_down(member.id, Lane::Control)
        };
        return others.filter(is_missing).collect();
    }
    let is_data_node = metadata.data_node.is_some();
    // Data nodes get heartbeats at half the rate.
    if watch.silence(io.now) <= LEADER_SILENCE * if is_data_node { 2 } else { 1 } {
        return Vec::new();
    }
    if watch.leaderless(io.now) >= limits::LEADERLESS_MIN {
        return others.collect();
    }
    let leader = metadata.leader().or(watch.last);
    let seeds = || io.config.seeds().take(limits::SEARCH_ADDRESSES_MAX);
    let is_seed = |member: &Member| seeds().any(|seed| *seed == member.address);
    let claims_seeds = !is_data_node && !has_small_share;
    others.filter(|member| Some(member.id) == leader || claims_seeds && is_seed(member)).collect()
}

/// Exchanging claims.
impl ClaimSender {
    fn request(&mut self, now: Time, target: Target, request: Request) {
        if self.pending.len() >= limits::NODES_MAX {
            return;
        }
        let peer = Peer { address: target.address.clone(), node: None };
        let ticket = self.links.request(now, &peer, request, Bytes::new(), limits::ATTEMPT_TIMEOUT);
        self.pending.insert(ticket, target);
    }

    /// Handles an event on one of these links. Returns the counterclaim, if it carried one.
    pub(crate) fn on_link_event(
        &mut self,
        io: &Io,
        own: AddressClaim,
        mut event: LinkEvent,
    ) -> Option<AddressClaim> {
        let (LinkEvent::Up { link, .. }
        | LinkEvent::Received { link, .. }
        | LinkEvent::Down { link, .. }) = &mut event;
        link.0 &= !CLAIM_LINK;
        self.links.on_event(io.now, event);
        let (target, response) = self.poll_response()?;
        match response {
            Response::Identity { cluster, node, .. } if cluster == io.cluster => {
                let is_seed = io.config.seeds().any(|seed| *seed == target.address);
                self.seed_members.extend(is_seed.then_some((target.address, node)));
            }
            Response::Identity { .. } if target.is_retired => {
                let request = Request::ClaimFormer { claim: own, addresses: known_addresses(io) };
                self.request(io.now, target, request);
            }
            Response::Identity { .. } => {
                self.request(io.now, target, Request::Claim(own));
            }
            Response::Counterclaim(claim) => return Some(claim),
            _ => {}
        }
        None
    }

    /// Returns the next response, and forgets failed requests. A later round repeats them.
    fn poll_response(&mut self) -> Option<(Target, Response)> {
        loop {
            match self.links.poll_output()? {
                PeersOutput::Answered { ticket, response, .. } => {
                    return Some((self.pending.remove(&ticket)?, response));
                }
                PeersOutput::Failed { ticket, .. } => _ = self.pending.remove(&ticket),
                PeersOutput::NoticeReceived { .. } | PeersOutput::NodeFound { .. } => {}
            }
        }
    }
}

/// The links.
impl ClaimSender {
    pub(crate) fn owns(link: LinkId) -> bool {
        !link.is_incoming() && link.0 & CLAIM_LINK != 0
    }

    /// Closes the links. New ones identify this node as `id`.
    pub(crate) fn close_links(&mut self, id: NodeId) {
        self.links.restart(id.0);
    }

    pub(crate) fn on_deadline(&mut self, now: Time) {
        self.links.on_deadline(now);
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.links.next_deadline()
    }

    /// Queues pending link actions for the driver.
    pub(crate) fn flush_links(&mut self, io: &mut Io) {
        let response = self.poll_response();
        debug_assert!(response.is_none(), "responses are handled as they arrive");
        while let Some(mut action) = self.links.poll_action() {
            let (LinkAction::Connect { link, .. }
            | LinkAction::Send { link, .. }
            | LinkAction::Close { link }) = &mut action;
            link.0 |= CLAIM_LINK;
            io.push_output(NodeOutput::Link(action));
        }
    }
}
