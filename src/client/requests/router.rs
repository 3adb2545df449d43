//! Leader discovery: routes requests to the leader if it is known, and otherwise tries each
//! candidate in turn.
//!
//! In a large cluster, thousands of clients lose the leader at the same moment. If they all went
//! from node to node, their handshakes would keep the voters from holding an election. Each client
//! therefore starts with the two voters to which it has standby connections, for up to a second
//! each. A client without standby connections starts with two random members and then tries the
//! voters. The cost is one more second of failover for each of these nodes that is partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::limits;
use dfs_proto::peers::Peer;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, NodeId};

/// How long a peer is skipped after a timeout. If it was the leader and has died, a successor is
/// usually elected by then.
const UNRESPONSIVE_SKIP_TIME: Duration = limits::ELECTION_TIMEOUT.saturating_mul(2);

/// In a large cluster, how long to stay with a candidate that responds but knows no working leader.
const CANDIDATE_RETRY_TIME: Duration = limits::ELECTION_TIMEOUT;

/// Number of random members tried before the voters of a large cluster.
const RANDOM_MEMBERS: usize = 2;
/// Number of idle connections that a client keeps to non-leader voters, for fast failover. At least
/// one remains if the leader and another voter fail.
const STANDBYS: usize = limits::VOTERS_MAX / 2;
/// Maximum number of nodes probed in one round.
const PROBES_MAX: usize = 64;

/// Maps `Disconnected` to `TimedOut` if the request had waited for at least a heartbeat interval.
/// When one request times out, the connection is closed, so the other requests to the same
/// unresponsive peer fail with `Disconnected`.
pub(super) fn disconnect_as_timeout(waited: Duration, status: Status) -> Status {
    match status {
        Status::Disconnected if waited >= limits::HEARTBEAT_INTERVAL => Status::TimedOut,
        status => status,
    }
}

/// The client's guess at the leader. A wrong guess only costs time.
#[derive(Debug, Default)]
pub(super) struct Router {
    configured: Vec<Address>,
    leader: Option<Peer>,
    /// The voters to which this client keeps standby connections.
    standbys: Vec<NodeId>,
    /// Index of the candidate to try while the leader is unknown.
    next_candidate: usize,
    /// Randomizes the order in which this client tries the nodes of a large cluster.
    seed: u64,
    /// Number of probes sent so far.
    probes: usize,
    /// When the current candidate first failed to point to a leader.
    candidate_since: Option<Time>,
    /// When the last request was sent.
    now: Time,
    /// Addresses at which a different cluster has responded since the last cluster map arrived.
    foreign: BTreeSet<Address>,
    /// The address and time of the last reply from a leader.
    last_leader_reply: Option<(Address, Time)>,
    /// Addresses that timed out, and until when they are skipped.
    unresponsive: BTreeMap<Address, Time>,
    /// The peer to which the last request for the leader was sent.
    last_target: Option<Peer>,
    /// How often `last_target` has changed.
    routes: u64,
}

impl Router {
    pub(super) fn new(configured: Vec<Address>, seed: u64) -> Self {
        Router { configured, seed, ..Router::default() }
    }

    /// Records that a leader request is sent to `peer`. Returns the current *route*, a counter that
    /// increases whenever the peer changes.
    ///
    /// Replies and recalls are ordered only within one connection, so a reply from an earlier route
    /// must not be cached. Even one node has two connections if it is addressed both with and
    /// without its ID.
    pub(super) fn route_to(&mut self, peer: &Peer) -> u64 {
        if self.last_target.as_ref() != Some(peer) {
            self.last_target = Some(peer.clone());
            self.routes += 1;
        }
        self.routes
    }

    /// Whether requests for the leader still use this route.
    pub(super) fn is_current(&self, route: u64) -> bool {
        route == self.routes
    }

    /// Returns the peer for the next request to the leader. `None` if there is no candidate.
    pub(super) fn target(&self, map: Option<&ClusterMap>) -> Option<Peer> {
        if let Some(leader) = &self.leader {
            return Some(leader.clone());
        }
        // Fast path that avoids building the full candidate list. One of the first members nearly
        // always works, and all clients may be searching concurrently.
        let members = map.map(|map| self.members_in_order(map)).unwrap_or_default();
        let mut responsive =
            members.into_iter().filter(|member| !self.unresponsive.contains_key(&member.address));
        if let Some(member) = responsive.nth(self.next_candidate) {
            return Some(peer_of(member));
        }
        let mut candidates = self.candidates(map);
        let is_unresponsive = |peer: &Peer| self.unresponsive.contains_key(&peer.address);
        if !candidates.iter().all(is_unresponsive) {
            candidates.retain(|peer| !is_unresponsive(peer));
        }
        match candidates.len() {
            0 => None,
            count => Some(candidates.swap_remove(self.next_candidate % count)),
        }
    }

    /// Configured addresses that may still belong to the cluster.
    pub(super) fn configured(&self) -> impl Iterator<Item = &Address> {
        self.configured.iter().filter(|address| !self.foreign.contains(address))
    }

    /// The seed nodes to probe in the next round. With a long list, the client starts with two
    /// random nodes and doubles the number each round. All mounts of a job start simultaneously,
    /// and would flood the nodes if each probed the whole list.
    pub(super) fn next_probes(&mut self) -> Vec<Address> {
        let mut nodes: Vec<Address> = self.configured().cloned().collect();
        if nodes.len() > limits::SEARCH_ADDRESSES_MAX {
            let begin = (self.seed as usize).wrapping_add(self.probes) % nodes.len();
            nodes.rotate_left(begin);
            nodes.truncate((self.probes + 2).min(PROBES_MAX));
            self.probes += nodes.len();
        }
        nodes
    }

    /// Called when `peer` has answered a request that only a leader can answer.
    pub(super) fn on_leader(&mut self, now: Time, peer: &Peer) {
        self.unresponsive.remove(&peer.address);
        self.last_leader_reply = Some((peer.address.clone(), now));
        self.candidate_since = None;
        if self.leader.as_ref() != Some(peer) {
            self.leader = Some(peer.clone());
        }
    }

    /// Called when another node announces `peer` as the new leader.
    pub(super) fn on_announced(&mut self, peer: Peer) {
        self.unresponsive.remove(&peer.address);
        // Keep an existing connection to that address, to avoid a needless route change.
        if self.leader.as_ref().is_none_or(|leader| leader.address != peer.address) {
            self.leader = Some(peer);
            self.candidate_since = None;
        }
    }

    /// Returns the voters that would stand for election first, which are those with the lowest IDs.
    /// The choice does not change while the leader is unknown.
    pub(super) fn choose_standbys(&mut self, map: &ClusterMap) -> &[NodeId] {
        if let Some(leader) = &self.leader {
            let may_follow = |voter: &NodeId| {
                map.is_live(*voter)
                    && map.member(*voter).is_some_and(|member| member.address != leader.address)
            };
            self.standbys = map.voters.iter().copied().filter(may_follow).take(STANDBYS).collect();
            if is_large(map) {
                self.next_candidate = 0; // The next leader search begins with the standbys.
            }
        }
        &self.standbys
    }

    /// Handles a `NotLeader` reply. Returns whether it redirects to another node, which should be
    /// tried immediately.
    pub(super) fn on_not_leader(
        &mut self,
        from: &Peer,
        hint: Option<(NodeId, Address)>,
        map: Option<&ClusterMap>,
    ) -> bool {
        match hint {
            Some((node, address))
                if from.node != Some(node) && (from.node.is_some() || from.address != address) =>
            {
                self.leader = Some(Peer { address, node: Some(node) });
                true
            }
            _ => {
                if self.leader.as_ref() == Some(from) || !self.should_retry_candidate(map) {
                    self.on_failure(from, map);
                }
                false
            }
        }
    }

    /// Handles a request, sent at `sent`, that got no reply. If the peer has replied to other
    /// requests since, the peer is still the leader and only this request is slow. Otherwise the
    /// router moves on: the peer may have lost power, and another attempt would cost another
    /// timeout.
    pub(super) fn on_no_reply(
        &mut self,
        now: Time,
        from: &Peer,
        sent: Time,
        status: Status,
        map: Option<&ClusterMap>,
    ) {
        if status == Status::TimedOut {
            // Ignore replies received just after the request was sent. They may already have been
            // in flight, so they do not prove that the peer is alive.
            let since = sent + limits::HEARTBEAT_INTERVAL;
            if self
                .last_leader_reply
                .as_ref()
                .is_some_and(|(address, at)| *address == from.address && *at > since)
            {
                return;
            }
            self.unresponsive.insert(from.address.clone(), now + UNRESPONSIVE_SKIP_TIME);
        }
        self.on_failure(from, map);
    }

    /// Advances the clock and expires old timeouts. Called before each request.
    pub(super) fn set_time(&mut self, now: Time) {
        self.now = now;
        self.unresponsive.retain(|_, until| now < *until);
    }

    /// Moves on to the next candidate if `from` is the current one. Concurrent failures on one peer
    /// must advance only once. Otherwise N failures with N candidates would select the same peer
    /// again and again until the requests time out.
    pub(super) fn on_failure(&mut self, from: &Peer, map: Option<&ClusterMap>) {
        if self.leader.as_ref() == Some(from) && self.should_retry_candidate(map) {
            self.leader = None;
            if self.target(map).as_ref() != Some(from) {
                return;
            }
        }
        // Loop twice: after `from` is dropped as the presumed leader, it may come up again as the
        // next candidate.
        for _ in 0..2 {
            if self.target(map).as_ref() == Some(from) {
                self.leader = None;
                self.next_candidate = self.next_candidate.wrapping_add(1);
                self.candidate_since = None;
            }
        }
    }

    /// Whether to retry the current candidate although it has not pointed to a leader.
    fn should_retry_candidate(&mut self, map: Option<&ClusterMap>) -> bool {
        let since = *self.candidate_since.get_or_insert(self.now);
        map.is_some_and(is_large) && self.now.since(since) < CANDIDATE_RETRY_TIME
    }

    /// Records that a different cluster responded at `peer`. Returns whether that is true of all
    /// known addresses.
    pub(super) fn on_foreign(&mut self, peer: &Peer, map: Option<&ClusterMap>) -> bool {
        self.foreign.insert(peer.address.clone());
        self.on_failure(peer, map);
        // `candidates` contains the members, which have node IDs, and the non-foreign addresses,
        // which have none. So if every candidate has an ID, no non-foreign address is left.
        self.candidates(map).iter().all(|candidate| candidate.node.is_some())
    }

    /// Whether a different cluster has responded at the addresses of most voters.
    pub(super) fn has_foreign_majority(&self, map: &ClusterMap) -> bool {
        let voters = map.voters.iter().filter_map(|&voter| map.member(voter));
        2 * voters.filter(|voter| self.foreign.contains(&voter.address)).count() > map.voters.len()
    }

    /// Handles a new cluster map. Forgets a dead leader, and clears the foreign mark on the
    /// addresses of live members. A stale mark could make the client conclude that its cluster is
    /// gone when part of it is merely unreachable.
    pub(super) fn on_map(&mut self, map: &ClusterMap) {
        for member in live(map) {
            self.foreign.remove(&member.address);
        }
        if self
            .leader
            .as_ref()
            .and_then(|leader| leader.node)
            .is_some_and(|node| !map.is_live(node))
        {
            self.leader = None;
        }
        if self.leader.is_some() && is_large(map) {
            self.next_candidate = 0; // Otherwise the next search might skip the voters.
        }
    }

    /// Returns the peers to try, in order: the members (voters first in a small cluster), then
    /// whichever nodes run at the seed and member addresses. The second group is needed if all
    /// known members restarted under new IDs while the client was suspended.
    fn candidates(&self, map: Option<&ClusterMap>) -> Vec<Peer> {
        let members = map.map(|map| self.members_in_order(map)).unwrap_or_default();
        let mut peers: Vec<Peer> = members.into_iter().map(peer_of).collect();
        let member_addresses: Vec<Address> =
            peers.iter().map(|peer: &Peer| peer.address.clone()).collect();
        let mut listed = BTreeSet::new();
        for address in self
            .configured()
            .chain(member_addresses.iter().filter(|address| !self.foreign.contains(address)))
        {
            if listed.insert(address) {
                peers.push(Peer { address: address.clone(), node: None });
            }
        }
        peers
    }

    /// The live members, in the order in which they are tried.
    fn members_in_order<'a>(&self, map: &'a ClusterMap) -> Vec<&'a Member> {
        let mut members: Vec<&Member> = live(map).collect();
        let is_not_voter = |member: &Member| !map.voters.contains(&member.id);
        if !is_large(map) {
            members.sort_by_key(|member| is_not_voter(member));
            return members;
        }
        // Shuffle per client, so that consecutive attempts are unlikely to hit the same rack.
        members.sort_by_cached_key(|member| Random::new(self.seed ^ member.id.0).next());
        // Try the voters early: if there is a leader, most voters are alive, no matter how many
        // other nodes are down.
        let random_count = if self.standbys.is_empty() { RANDOM_MEMBERS } else { 0 };
        members[random_count..].sort_by_cached_key(|member| {
            (!self.standbys.contains(&member.id), is_not_voter(member))
        });
        members
    }
}

fn peer_of(member: &Member) -> Peer {
    Peer { address: member.address.clone(), node: Some(member.id) }
}

fn live(map: &ClusterMap) -> impl Iterator<Item = &Member> {
    map.members.iter().filter(|member| member.state != MemberState::Dead)
}

/// Whether the cluster has more live nodes than the maximum number of metadata nodes.
fn is_large(map: &ClusterMap) -> bool {
    live(map).nth(limits::METADATA_NODES_MAX).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(port: u16) -> Address {
        Address::Tcp { host: "n".into(), port }
    }

    #[test]
    fn restarted_members_are_found_by_address() {
        let member = |id: u64| Member {
            id: NodeId(id),
            address: address(id as u16),
            memory: 1,
            zone: String::new(),
            state: MemberState::Live,
        };
        let map = ClusterMap {
            members: vec![member(1), member(2)],
            voters: vec![NodeId(2)],
            ..ClusterMap::default()
        };
        let mut router = Router::new(vec![address(1), address(3)], 0);
        let mut asked = Vec::new();
        for _ in 0..5 {
            let peer = router.target(Some(&map)).unwrap();
            router.on_failure(&peer, Some(&map));
            asked.push((peer.address, peer.node));
        }
        let expected =
            [(2, Some(NodeId(2))), (1, Some(NodeId(1))), (1, None), (3, None), (2, None)];
        assert_eq!(asked, expected.map(|(port, node)| (address(port), node)));
    }

    #[test]
    fn large_cluster_tries_standbys_or_random_members_before_voters() {
        let member = |id: u16| Member {
            id: NodeId(id.into()),
            address: address(id),
            memory: 1,
            zone: String::new(),
            state: MemberState::Live,
        };
        let members = (1..=100).map(member).collect();
        let voters = (1..=5).map(NodeId).collect();
        let map = ClusterMap { members, voters, ..ClusterMap::default() };
        let first = |seed: u64| {
            let asked = Router::new(Vec::new(), seed).candidates(Some(&map));
            let early: Vec<NodeId> = asked[..7].iter().filter_map(|peer| peer.node).collect();
            assert!(map.voters.iter().all(|voter| early.contains(voter)));
            early[0]
        };
        assert!((0..100).map(|seed| first(seed << 32)).collect::<BTreeSet<_>>().len() > 50);

        let mut router = Router::new(Vec::new(), 9);
        (0..3).for_each(|_| router.on_failure(&router.target(Some(&map)).unwrap(), Some(&map)));
        let leader = Peer { address: address(2), node: None };
        router.on_leader(Time(0), &leader);
        assert_eq!(router.choose_standbys(&map), [1, 3].map(NodeId));
        router.on_failure(&leader, Some(&map));
        assert_eq!(router.choose_standbys(&map), [1, 3].map(NodeId));
        let asked = router.candidates(Some(&map));
        let first: BTreeSet<NodeId> = asked[..2].iter().filter_map(|peer| peer.node).collect();
        assert_eq!(first, [1, 3].map(NodeId).into());
        assert_eq!(router.target(Some(&map)).as_ref(), asked.first());
    }

    #[test]
    fn probe_rounds_double_in_size() {
        let mut router = Router::new((1..=100).map(address).collect(), 77);
        let rounds: Vec<Vec<Address>> = (0..6).map(|_| router.next_probes()).collect();
        assert_eq!(rounds.iter().map(Vec::len).collect::<Vec<_>>(), [2, 4, 8, 16, 32, 64]);
        assert_eq!(rounds.iter().flatten().collect::<BTreeSet<_>>().len(), 100);
    }

    #[test]
    fn concurrent_failures_advance_one_candidate() {
        for requests in 1..=4 {
            let mut router = Router::new((1..=3).map(address).collect(), 0);
            let unresponsive = router.target(None).unwrap();
            (0..requests).for_each(|_| router.on_failure(&unresponsive, None));
            assert_eq!(router.target(None).unwrap().address, address(2), "{requests} requests");
        }
    }

    #[test]
    fn unresponsive_node_is_skipped_unless_redirected_to() {
        let mut router = Router::new((1..=3).map(address).collect(), 0);
        let sent = Time(1_000_000_000);
        let now = Time(1_000_000_000) + limits::ATTEMPT_TIMEOUT;
        let first = router.target(None).unwrap();
        let next = |router: &mut Router| {
            let peer = router.target(None).unwrap();
            router.on_failure(&peer, None);
            peer
        };
        let asked_next = |router: &mut Router| (0..6).any(|_| next(router) == first);
        router.on_leader(now, &first);
        router.on_no_reply(now, &first, sent, Status::TimedOut, None);
        assert_eq!(
            router.target(None).unwrap(),
            first,
            "a timeout does not unseat a leader that has replied to another request"
        );
        let sent = now + limits::HEARTBEAT_INTERVAL;
        let now = now + UNRESPONSIVE_SKIP_TIME;
        router.on_no_reply(now, &first, sent, Status::TimedOut, None);
        assert!(!asked_next(&mut router));
        let other = router.target(None).unwrap();
        assert!(router.on_not_leader(&other, Some((NodeId(1), address(1))), None));
        assert_eq!(router.target(None).unwrap().address, first.address);
        router.on_failure(&router.target(None).unwrap(), None);
        router.set_time(now + UNRESPONSIVE_SKIP_TIME);
        assert!(asked_next(&mut router));
    }

    #[test]
    fn all_nodes_are_tried_if_all_are_unresponsive() {
        let mut router = Router::new((1..=3).map(address).collect(), 0);
        let mut asked = BTreeSet::new();
        for _ in 0..6 {
            let peer = router.target(None).unwrap();
            router.on_no_reply(Time(0), &peer, Time(0), Status::TimedOut, None);
            asked.insert(peer.address);
        }
        assert_eq!(asked.len(), 3);
    }

    #[test]
    fn route_changes_when_node_is_addressed_differently() {
        let mut router = Router::new(vec![address(1)], 0);
        let anyone = Peer { address: address(1), node: None };
        let member = Peer { address: address(1), node: Some(NodeId(1)) };
        let first = router.route_to(&anyone);
        assert!(router.route_to(&anyone) == first && router.is_current(first));
        let second = router.route_to(&member);
        assert!(router.is_current(second) && !router.is_current(first));
        let third = router.route_to(&anyone);
        assert!(
            router.is_current(third) && !router.is_current(first),
            "returning to a peer starts a new route"
        );
    }

    #[test]
    fn follows_redirect_and_fails_over() {
        let mut router = Router::new(vec![address(1), address(2)], 0);
        let first = router.target(None).unwrap();
        assert_eq!(first, Peer { address: address(1), node: None });
        assert!(router.on_not_leader(&first, Some((NodeId(7), address(7))), None));
        let leader = router.target(None).unwrap();
        assert_eq!(leader, Peer { address: address(7), node: Some(NodeId(7)) });
        router.on_failure(&first, None);
        assert_eq!(
            router.target(None).unwrap(),
            leader,
            "another node's failure does not unseat the leader"
        );
        router.on_failure(&leader, None);
        assert_eq!(router.target(None).unwrap().address, address(2));
        let second = router.target(None).unwrap();
        assert!(!router.on_foreign(&second, None));
        assert_eq!(router.target(None).unwrap().address, address(1));
        assert!(router.on_foreign(&first, None));
        assert!(router.target(None).is_none());
    }
}
