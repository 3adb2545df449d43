//! Joining a cluster: chooses the nodes to send join requests to, and determines this node's status
//! in the cluster map.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::level::{Level, Unsupported};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, Epoch};
use dfs_proto::wire::message::Request;

use super::claims::CLAIM_VALID;
use crate::node::config::{NodeConfig, Start};
use crate::node::io::{Io, Purpose};

/// How often a node logs an address conflict or its join failures.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// Initial period in which failures are not logged, because the other nodes may still be starting.
const STARTUP_GRACE: Duration = Duration::from_secs(2);
/// In a large cluster, a node contacts one member per round, or several if none has replied for
/// this long.
const SINGLE_TARGET_PERIOD: Duration = Duration::from_secs(3);
/// A new node tries only the addresses on its command line for this long. The operator may be
/// moving it to another cluster, while the previous one still claims its address.
const SEEDS_FIRST: Duration = Duration::from_millis(500);

/// Sends join requests in rounds until the map contains this node. Each round contacts some of the
/// nodes that may know the leader.
#[derive(Debug)]
pub(crate) struct Joining {
    /// Addresses from the command line, from leader hints, and from the cluster maps that this node
    /// had under earlier IDs (incarnations).
    candidates: BTreeSet<Address>,
    /// A member of the cluster that last claimed this node.
    claimant: Option<Address>,
    /// When this node starts to follow claims.
    claims_from: Time,
    /// Until when this node asks only the claimant and its leader.
    claimant_only_until: Time,
    /// The presumed leader's address. With `--peers`, it starts as the lowest listed address,
    /// because that node forms the cluster and the others cannot redirect requests until they have
    /// joined.
    leader: Option<Address>,
    /// The last address of the previous round. The next round continues after this address.
    cursor: Option<Address>,
    /// The start of the current series of rounds without a reply, and the time of the latest one.
    series: Option<(Time, Time)>,
    next_round: Time,
    /// If a heartbeat triggered the next round: the time within which another heartbeat is
    /// expected.
    heartbeat_late: Option<Duration>,
    /// Whether a node that is not in the map has sent a message since the last round. The map may
    /// be outdated.
    pub saw_unknown_node: bool,
    /// Whether the cluster's level lets this node join.
    may_join: bool,
    /// The cluster's level, while that keeps this node out.
    unsupported: Option<Level>,
    /// When this node last logged that its address belongs to another node.
    warned: Option<Time>,
    /// Each candidate's latest failure that has not been logged yet.
    failures: BTreeMap<Address, Status>,
    log_failures_at: Time,
}

impl Joining {
    pub(crate) fn new(config: &NodeConfig, now: Time) -> Self {
        let candidates: BTreeSet<Address> = config.seeds().cloned().collect();
        let leader = match &config.start {
            Start::Peers { peers, .. } => peers.iter().min().filter(|&at| *at != config.address),
            Start::Bootstrap { .. } | Start::Join(_) => None,
        };
        Joining {
            claims_from: if candidates.is_empty() { now } else { now + SEEDS_FIRST },
            claimant: None,
            claimant_only_until: now,
            candidates,
            leader: leader.cloned(),
            cursor: None,
            series: None,
            next_round: now,
            heartbeat_late: None,
            saw_unknown_node: false,
            may_join: false,
            unsupported: None,
            warned: None,
            failures: BTreeMap::new(),
            log_failures_at: now + STARTUP_GRACE,
        }
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.next_round
    }

    /// Returns whether a round is due, and if so schedules the next one.
    pub(crate) fn begin_round(&mut self, now: Time) -> bool {
        let is_due = now >= self.next_round;
        if is_due {
            self.next_round = now + self.heartbeat_late.take().unwrap_or(limits::LEADER_RETRY);
        }
        is_due
    }

    /// Triggers a round on a leader heartbeat, while this node is serving. The next heartbeat is
    /// expected within `late`.
    pub(crate) fn on_heartbeat(&mut self, now: Time, late: Duration) {
        (self.next_round, self.heartbeat_late) = (now, Some(late));
    }

    /// Triggers a round when a cluster formation survey completes.
    pub(crate) fn run_round_at(&mut self, now: Time) {
        self.next_round = now;
    }

    /// Adds a node that knows the leader, such as the one named by `dfs recover`.
    pub(crate) fn add_candidate(&mut self, now: Time, address: Address) {
        self.leader = Some(address.clone());
        if self.candidates.len() < limits::NODES_MAX {
            self.candidates.insert(address);
        }
        self.next_round = now;
    }

    /// Called when `dfs recover` moves this node to the cluster at `address`. Discards the old
    /// cluster's members as candidates.
    pub(crate) fn set_only_candidate(&mut self, now: Time, address: Address) {
        self.candidates.clear();
        self.claimant = None;
        self.add_candidate(now, address);
    }

    /// Records the leader's address as reported by another node. Later rounds always include it. A
    /// new address triggers a round immediately.
    pub(crate) fn on_leader_hint(&mut self, now: Time, own: &Address, leader: Address) {
        if leader == *own || self.candidates.len() >= limits::NODES_MAX {
            return;
        }
        self.leader = Some(leader.clone());
        if self.candidates.insert(leader) {
            self.next_round = now;
        }
    }

    /// Called when the cluster of the node at `member` claims this node's address.
    pub(crate) fn on_claim(&mut self, io: &Io, member: Address) {
        let is_decided = self.claimant.is_some() && io.now < self.claimant_only_until;
        if !is_decided && member != io.config.address {
            self.claimant = Some(member);
        }
    }

    /// Called when this node leaves an empty cluster for a claimant. That cluster may keep running,
    /// and the other candidates would lead back to it.
    pub(crate) fn on_yield(&mut self, now: Time) {
        (self.leader, self.claimant) = (None, None);
        self.claims_from = now;
        self.claimant_only_until = now + CLAIM_VALID;
    }

    /// Called when the leader has found another node at the address of this one.
    pub(crate) fn on_address_taken(&mut self, now: Time, own: &Address) {
        if self.warned.is_none_or(|warned| now.since(warned) >= WARN_INTERVAL) {
            self.warned = Some(now);
            tracing::warn!(address = %own, "another node responds at this node's address; \
                use --advertise to set an address that reaches this node");
        }
    }

    /// Called with the map of a candidate's cluster, before this node joins it. Returns whether it
    /// may.
    ///
    /// A cluster of the previous release may be below that release's level. Its older members and
    /// mounts could not reach the replicas on this node, so it stays out. But a cluster that is
    /// forming rises only once all listed nodes have joined.
    pub(crate) fn on_candidate_map(&mut self, io: &Io, map: &ClusterMap) -> bool {
        let is_acceptable = map.level >= Level::OLDEST || map.awaited.contains(&io.config.address);
        self.unsupported = (!is_acceptable).then_some(map.level);
        self.may_join = is_acceptable;
        is_acceptable
    }

    /// Explains why this node cannot join or serve, if the cluster's level is too low.
    pub(crate) fn why_outdated(&self, io: &Io) -> Option<String> {
        if io.map.level < Level::OLDEST {
            return Some(format!(
                "the new cluster is still at protocol level {}, and this release needs {}; start \
                 all nodes in --peers, or upgrade the first of them, which has founded it",
                io.map.level.number(),
                Level::OLDEST.number()
            ));
        }
        let level = self.unsupported.filter(|_| io.cluster.0 == 0)?;
        Some(format!("cannot join: the cluster {}", Unsupported(level)))
    }

    /// Called periodically.
    pub(crate) fn warn_if_outdated(&mut self, io: &Io) {
        if let Some(reason) = self.why_outdated(io).filter(|_| io.now >= self.log_failures_at) {
            self.log_failures_at = io.now + WARN_INTERVAL;
            tracing::warn!("{reason}");
        }
    }

    /// Called when a node replies to a search, even if it cannot help.
    pub(crate) fn on_reply(&mut self) {
        self.series = None;
    }

    /// Called when a candidate rejects the join request or is unreachable.
    pub(crate) fn on_failure(&mut self, candidate: Address, status: Status) {
        self.failures.insert(candidate, status);
    }

    /// Returns each candidate's failure, if a log message is due.
    pub(crate) fn take_failures(&mut self, now: Time) -> Option<BTreeMap<Address, Status>> {
        if now < self.log_failures_at || self.failures.is_empty() {
            return None;
        }
        self.log_failures_at = now + WARN_INTERVAL;
        Some(std::mem::take(&mut self.failures))
    }

    /// Called before this node continues as a new incarnation. Keeps the members of the current map
    /// as candidates.
    pub(crate) fn keep_members_as_candidates(&mut self, io: &Io) {
        let pool = io.map.members.iter().filter(|member| {
            member.state != MemberState::Dead && member.address != io.config.address
        });
        self.candidates.extend(pool.map(|member| member.address.clone()));
        self.next_round = io.now;
        self.failures.clear();
        self.log_failures_at = io.now + STARTUP_GRACE;
    }

    pub(crate) fn request_join(&mut self, io: &mut Io) {
        let pool = &self.candidates | &members(io);
        let mut addresses = match self.leader {
            _ if io.now < self.claimant_only_until => BTreeSet::new(),
            Some(_) => self.choose_addresses(pool, io),
            None => self.next_addresses(pool),
        };
        addresses.extend(self.leader.clone());
        addresses.extend(self.claimant.clone().filter(|_| io.now >= self.claims_from));
        addresses.into_iter().for_each(|address| self.ask(io, address));
    }

    /// Sends a join request, or first asks for the cluster's level.
    pub(crate) fn ask(&self, io: &mut Io, candidate: Address) {
        let address = candidate.clone();
        if self.may_join || io.cluster.0 != 0 {
            io.request_at(
                address,
                Request::Join { member: io.member() },
                Purpose::Join { candidate },
            );
        } else {
            io.request_at(
                address,
                Request::Map { known: Epoch(0) },
                Purpose::CheckLevel { candidate },
            );
        }
    }

    /// Requests a newer map from the other members. Called when an unknown node sends a message or
    /// the leader's heartbeats stop, because this node may have been declared dead or replaced
    /// without knowing. The node cannot rely on Raft to find out: a voter that was declared dead
    /// still receives Raft messages, and the log entry with the change may have been compacted
    /// before reaching it.
    pub(crate) fn request_map(&mut self, io: &mut Io) {
        for address in self.choose_addresses(members(io), io) {
            io.request_at(address, Request::Map { known: io.map.epoch }, Purpose::FetchMap);
        }
    }

    /// Chooses targets for a request that almost any member can serve. In a large cluster, it picks
    /// one member at random, because all nodes may be asking at the same time and each new
    /// connection costs a handshake. If nobody replies, most members may be gone, so it picks
    /// several.
    fn choose_addresses(&mut self, pool: BTreeSet<Address>, io: &mut Io) -> BTreeSet<Address> {
        let is_continuing =
            |(_, last): &(Time, Time)| io.now.since(*last) < limits::ATTEMPT_TIMEOUT;
        let since = self.series.filter(is_continuing).map_or(io.now, |(since, _)| since);
        self.series = Some((since, io.now));
        if pool.len() <= limits::SEARCH_ADDRESSES_MAX || io.now.since(since) >= SINGLE_TARGET_PERIOD
        {
            return self.next_addresses(pool);
        }
        let drawn = io.random.below(pool.len() as u64) as usize;
        pool.into_iter().skip(drawn).take(1).collect()
    }

    /// Chooses the next batch of addresses, round-robin.
    fn next_addresses(&mut self, pool: BTreeSet<Address>) -> BTreeSet<Address> {
        let from = self.cursor.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let round_robin = pool.range((from, Bound::Unbounded)).chain(&pool);
        let next: Vec<&Address> = round_robin.take(limits::SEARCH_ADDRESSES_MAX).collect();
        self.cursor = next.last().copied().cloned();
        next.into_iter().cloned().collect()
    }
}

/// The addresses of the other members.
fn members(io: &Io) -> BTreeSet<Address> {
    let others = io.map.members.iter().filter(|other| other.id != io.id);
    others.map(|other| other.address.clone()).collect()
}

/// The status of this incarnation in the cluster map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnStatus {
    Live,
    /// Declared dead. It still has its data and may return, until another incarnation replaces it.
    Dead,
    /// No longer a member.
    Removed,
}

impl OwnStatus {
    /// Returns the status in the newest map. This node counts as live if it has no map of its
    /// cluster yet, or if it is the only voter, in which case it leads and adds itself to the map.
    pub(crate) fn of(io: &Io) -> Self {
        let map = &io.map;
        if map.epoch == Epoch(0) || map.cluster != io.cluster || map.voters == [io.id] {
            return OwnStatus::Live;
        }
        match map.member(io.id).map(|member| member.state) {
            Some(MemberState::Dead) => OwnStatus::Dead,
            Some(_) => OwnStatus::Live,
            None => OwnStatus::Removed,
        }
    }
}

/// Whether the leader may soon make this node a voter: it is not a voter yet, and either the
/// cluster or this node's zone has too few live voters.
pub(crate) fn may_become_voter(io: &Io) -> bool {
    let voting = io.map.voters.iter().filter(|&&voter| io.map.is_live(voter)).count();
    (voting < io.map.voters_wanted() || zone_lacks_voters(io)) && !io.map.voters.contains(&io.id)
}

/// Whether the leader will move a vote to this node's zone. Until it has, the quorum may depend on
/// a single host.
fn zone_lacks_voters(io: &Io) -> bool {
    let Some(own) = io.map.member(io.id) else { return false };
    let voters = io.map.voters.iter().filter_map(|&voter| io.map.member(voter));
    let zones = voters.map(|voter| &voter.zone).filter(|zone| !zone.is_empty());
    let votes = |zone: &String| zones.clone().filter(|other| *other == zone).count();
    own.is_preferred_voter(io.map.preferred_voter_share())
        && zones.clone().any(|zone| votes(zone) >= votes(&own.zone) + 2)
}

/// Rounds must be further apart than the first reconnect delay.
const _: () = assert!(limits::LEADER_RETRY.as_millis() > limits::REDIAL_DELAY_MIN.as_millis());

#[cfg(test)]
mod tests {
    use dfs_proto::types::Timestamp;

    use super::*;

    fn address(port: u16) -> Address {
        Address::Tcp { host: "node".into(), port }
    }

    #[test]
    fn joins_a_cluster_below_the_oldest_level_only_if_it_is_awaited() {
        let config = NodeConfig::new(address(1), 1 << 30, Start::Join(vec![address(2)]));
        let mut joining = Joining::new(&config, Time(0));
        let io = Io::new(config, Time(0), Timestamp::default(), 1);
        let old =
            ClusterMap { level: Level::new(Level::OLDEST.number() - 1), ..Default::default() };
        let awaiting = |port| ClusterMap { awaited: vec![address(port)], ..old.clone() };

        for map in [old.clone(), awaiting(3)] {
            assert!(!joining.on_candidate_map(&io, &map));
            assert!(joining.why_outdated(&io).unwrap().contains("cannot join"));
        }
        for map in [awaiting(1), ClusterMap::default()] {
            assert!(joining.on_candidate_map(&io, &map));
            assert_eq!(joining.why_outdated(&io), None);
        }
    }

    #[test]
    fn starts_with_one_target_then_widens() {
        let pool: BTreeSet<Address> = (2..=100).map(address).collect();
        let config = NodeConfig::new(address(1), 1 << 30, Start::Join(Vec::new()));
        let mut joining = Joining::new(&config, Time(0));
        let mut io = Io::new(config, Time(0), Timestamp::default(), 1);
        let mut round = |after: Duration| {
            io.now = io.now + after;
            joining.choose_addresses(pool.clone(), &mut io)
        };
        let rounds: Vec<_> = (0..28).map(|_| round(limits::LEADER_RETRY)).collect();
        assert!(rounds[..15].iter().all(|cursor| cursor.len() == 1));
        assert_eq!(rounds[15..].iter().flatten().cloned().collect::<BTreeSet<_>>(), pool);
        assert_eq!(
            round(Duration::from_secs(60)).len(),
            1,
            "after a long gap, the search starts over with one target"
        );
    }

    /// Otherwise a slow start or election would make all nodes connect to each other.
    #[test]
    fn keeps_to_one_target_while_nodes_reply() {
        let pool: BTreeSet<Address> = (2..=100).map(address).collect();
        let config = NodeConfig::new(address(1), 1 << 30, Start::Join(Vec::new()));
        let mut joining = Joining::new(&config, Time(0));
        let mut io = Io::new(config, Time(0), Timestamp::default(), 1);
        for round in 0..100 {
            io.now = io.now + limits::LEADER_RETRY;
            assert_eq!(joining.choose_addresses(pool.clone(), &mut io).len(), 1);
            if round % 10 == 0 {
                joining.on_reply();
            }
        }
    }

    #[test]
    fn contacts_all_candidates_in_batches() {
        let peers: Vec<Address> = (1..=100).map(address).collect();
        let config = NodeConfig::new(address(1), 1 << 30, Start::Join(peers));
        let mut joining = Joining::new(&config, Time(0));
        let mut cursor = BTreeSet::new();
        for _ in 0..99_usize.div_ceil(limits::SEARCH_ADDRESSES_MAX) {
            let round = joining.next_addresses(joining.candidates.clone());
            assert_eq!(round.len(), limits::SEARCH_ADDRESSES_MAX);
            cursor.extend(round);
        }
        assert_eq!(cursor, joining.candidates);
        joining.candidates.retain(|candidate| *candidate < address(7));
        let round = joining.next_addresses(joining.candidates.clone());
        assert_eq!(
            round, joining.candidates,
            "a short candidate list must be covered in a single round"
        );
    }
}
