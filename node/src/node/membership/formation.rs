//! Cluster formation from a fixed list of nodes (`--peers`). All machines start with the same list,
//! in any order, and must form exactly one cluster. This module decides which node bootstraps the
//! cluster and when, and when a failed attempt is abandoned.
//!
//! There is no agreement protocol. Each node decides only from what it observes, so lost, late and
//! duplicate messages are harmless. The node with the lowest address surveys the others in rounds.
//! It bootstraps after two complete, consecutive rounds in which the same incarnations (node IDs,
//! which change at every restart) reported that they belong to no cluster. At some instant between
//! those rounds, every listed node was therefore up and in no cluster. None can have joined a
//! cluster since, because these nodes join only through each other.
//!
//! Until every listed address has joined (`ClusterMap::awaited` is empty), only the bootstrap node
//! votes and no client is served. If the bootstrap node dies before then, the cluster is certainly
//! dead and no data is lost. A node that had joined then forgets the cluster, but only after every
//! listed node has replied and none reports the cluster as formed. This check is needed because the
//! node's own map may predate the end of formation, in which case the cluster survives on other
//! nodes.
//!
//! The listed nodes may all have restarted while their cluster runs on unlisted ones. Formation
//! therefore waits briefly for that cluster's claims (see [`super::claims`]), and does not start
//! while any listed node is claimed. The wait only keeps clients from seeing an empty cluster,
//! which would yield to a later claim too. `--bootstrap` works like a list of one node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::level::{Level, OLDEST_RELEASE, Unsupported};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, NodeId};
use dfs_proto::wire::message::{ClusterState, Request};

use super::claims::CLAIM_VALID;
use crate::node::config::Start;
use crate::node::io::{Io, Purpose};

/// How long a node that could form a cluster first waits for claims.
const CLAIM_WAIT: Duration = Duration::from_secs(1);
/// How often a waiting node logs the reason again.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long a non-bootstrap node waits before logging. Most nodes find a cluster within this time.
const LOG_DELAY: Duration = Duration::from_secs(2);

/// The cluster that this process has joined. Only [`Formation::forget`] sets it back to `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum OwnCluster {
    #[default]
    None,
    /// A cluster that is still forming. `listed` has the addresses of all possible members.
    Forming {
        cluster: ClusterId,
        founder: NodeId,
        bootstrap_address: Address,
        listed: BTreeSet<Address>,
    },
    Formed,
}

/// A listed node's reply to a survey.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SurveyReply {
    State {
        node: NodeId,
        cluster: ClusterId,
        state: ClusterState,
    },
    /// The node belongs to a different cluster. The failed handshake reveals nothing more.
    OtherCluster,
    /// The node's release is too old or too new.
    OtherRelease,
    Unreachable,
}

impl From<Status> for SurveyReply {
    fn from(failure: Status) -> Self {
        match failure {
            Status::WrongCluster => Self::OtherCluster,
            Status::WrongVersion => Self::OtherRelease,
            _ => Self::Unreachable,
        }
    }
}

/// The outcome of a survey round.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// Nothing can be done yet. Holds the reason, for the log and `dfs status`.
    Wait(String),
    /// Survey the same nodes again immediately.
    SurveyAgain,
    FormCluster,
    Forget,
}

/// The node's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FormationStep {
    Wait,
    FormCluster,
    /// Leave the cluster, which was never completely formed.
    Forget,
}

/// One survey of all listed nodes.
#[derive(Debug)]
struct Round {
    number: u64,
    began: Time,
    asked: BTreeSet<Address>,
    replies: BTreeMap<Address, SurveyReply>,
}

/// This node's formation state and survey results. Its size is bounded by the peer list.
#[derive(Debug)]
pub(crate) struct Formation {
    own_address: Address,
    /// The listed addresses, including this node's; empty with `--join`.
    peers: BTreeSet<Address>,
    /// The protocol levels of the other listed nodes, from their latest handshakes.
    levels: BTreeMap<Address, Level>,
    own_cluster: OwnCluster,
    /// Whether this incarnation bootstrapped its cluster.
    pub has_bootstrapped: bool,
    /// The log index at which this node first saw that all listed nodes had joined, or 0 until
    /// then. A member is not made a voter until its log reaches this index, which shows that the
    /// member was still alive when formation ended. If two dead members became voters, nothing
    /// could ever be committed again.
    pub formed_index: u64,
    round: Option<Round>,
    /// Number of rounds so far.
    rounds: u64,
    /// The incarnations that replied in the previous round, if none of them was in a cluster.
    free_before: Option<BTreeMap<Address, NodeId>>,
    /// How long to wait for claims; zero unless a previous cluster may be running.
    claim_wait: Duration,
    /// Since when the same nodes have been in no cluster. The wait for claims starts then, because
    /// the network may have been down before.
    free_since: Time,
    /// When the latest claim to this node's address expires. `None` once it has.
    claimed_until: Option<Time>,
    /// Why there is no cluster yet.
    reason: String,
    logged_at: Time,
}

impl Formation {
    pub(crate) fn new(start: &Start, own_address: &Address, now: Time) -> Self {
        let peers = match start {
            Start::Peers { peers, .. } => peers.iter().cloned().collect(),
            Start::Bootstrap { .. } => BTreeSet::from([own_address.clone()]),
            Start::Join(_) => BTreeSet::new(),
        };
        Formation {
            own_address: own_address.clone(),
            peers,
            levels: BTreeMap::new(),
            own_cluster: OwnCluster::None,
            has_bootstrapped: false,
            formed_index: 0,
            round: None,
            rounds: 0,
            free_before: None,
            claim_wait: Duration::ZERO,
            free_since: now,
            claimed_until: None,
            reason: String::new(),
            logged_at: now,
        }
    }

    pub(crate) fn wait_for_claims(&mut self) {
        self.claim_wait = CLAIM_WAIT;
    }

    /// Whether this node was started with `--peers` or `--bootstrap`.
    pub(crate) fn forms_clusters(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Called when the cluster of the node at `member` claims this node's address.
    pub(crate) fn on_claim(&mut self, now: Time, member: &Address) {
        let reason = format!(
            "rejoining this node's previous cluster, which still runs at {member}; if this \
             persists, run `dfs status` there"
        );
        self.stand_back(now, reason);
    }

    /// Called when a node has connected whose release is too old to be understood. It may have come
    /// to claim this node's address.
    pub(crate) fn on_outdated_node(&mut self, now: Time, peer: &str, level: Level) {
        let reason = format!(
            "a node at {peer} keeps connecting, so its cluster may still be running; it {}, or \
             stop it",
            Unsupported(level)
        );
        self.stand_back(now, reason);
    }

    /// Forms no cluster for a while, because another one may be running.
    fn stand_back(&mut self, now: Time, reason: String) {
        let is_first = self.claimed_until.replace(now + CLAIM_VALID).is_none();
        (self.round, self.free_before) = (None, None);
        if is_first || now.since(self.logged_at) >= LOG_INTERVAL {
            self.log_reason(now, reason);
        }
    }

    /// Called after a handshake with the node at `address`.
    pub(crate) fn on_node_found(&mut self, address: &Address, level: Level) {
        if self.peers.contains(address) {
            self.levels.insert(address.clone(), level);
        }
    }

    /// The level for a cluster that this node has founded: the lowest among the listed nodes, which
    /// have all answered its survey. Without a list, any supported release may come to join.
    pub(crate) fn founding_level(&self, own: Level) -> Level {
        self.levels.values().min().map_or(Level::OLDEST, |lowest| own.min(*lowest))
    }

    /// Extends the timeouts by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.free_since = self.free_since + pause;
        self.claimed_until = self.claimed_until.map(|until| until + pause);
        if let Some(round) = &mut self.round {
            round.began = round.began + pause;
        }
    }

    /// The listed addresses, including this node's.
    pub(crate) fn peers(&self) -> &BTreeSet<Address> {
        &self.peers
    }

    /// Returns this node's reply to a survey. `cluster` is the ID that it sends in handshakes, or 0
    /// if it has not joined a cluster.
    pub(crate) fn cluster_state(&self, cluster: ClusterId) -> ClusterState {
        match &self.own_cluster {
            OwnCluster::None if cluster.0 == 0 && self.claimed_until.is_none() => {
                ClusterState::None { peers: self.peers.iter().cloned().collect() }
            }
            OwnCluster::Forming { founder, .. } => ClusterState::Forming { founder: *founder },
            // A node that is claimed, or has joined a cluster whose map has not arrived yet, must
            // not appear available for forming another cluster.
            OwnCluster::None | OwnCluster::Formed => ClusterState::Formed,
        }
    }

    /// Updates the state from a map of this node's cluster. `applied`: the log index that the map
    /// reflects. Once a cluster has been formed it stays formed, even if an older map arrives.
    pub(crate) fn on_map(&mut self, map: &ClusterMap, applied: u64) {
        if map.cluster.0 == 0 || self.own_cluster == OwnCluster::Formed {
            return;
        }
        let mut own_cluster = OwnCluster::Formed;
        if map.is_forming() {
            // The bootstrap node is the only voter and the first member.
            let [founder] = map.voters[..] else { return };
            let Some(member) = map.member(founder) else { return };
            let listed = map
                .awaited
                .iter()
                .chain(map.members.iter().map(|member| &member.address))
                .cloned()
                .collect();
            own_cluster = OwnCluster::Forming {
                cluster: map.cluster,
                founder,
                bootstrap_address: member.address.clone(),
                listed,
            };
        }
        if own_cluster == OwnCluster::Formed {
            self.formed_index = applied;
        }
        if own_cluster != self.own_cluster {
            // Earlier survey replies refer to the old state, so discard them.
            (self.round, self.free_before, self.own_cluster) = (None, None, own_cluster);
        }
    }

    /// Forgets this node's cluster, which had no files.
    pub(crate) fn forget(&mut self) {
        self.claimed_until = None;
        (self.own_cluster, self.has_bootstrapped) = (OwnCluster::None, false);
        (self.round, self.free_before) = (None, None);
        self.reason.clear();
    }

    /// Returns why there is no cluster yet, for `dfs status`. Returns `None` if this node is in a
    /// cluster.
    pub(crate) fn explain(&self, cluster: ClusterId) -> Option<String> {
        if cluster.0 != 0 {
            return None;
        }
        if !self.reason.is_empty() {
            return Some(format!("no cluster yet: {}", self.reason));
        }
        Some(match self.peers.first() {
            Some(first) if *first == self.own_address => {
                "no cluster yet: looking for this node's previous cluster".to_string()
            }
            Some(first) => format!("no cluster yet: {}", waiting_for(first)),
            None => "no cluster yet: waiting for the nodes given with --join".to_string(),
        })
    }
}

/// Survey rounds.
impl Formation {
    /// Called periodically. Surveys the other nodes, or decides the next action from their replies.
    /// `leader_is_silent` means that the leader has not contacted this node recently.
    pub(crate) fn advance(&mut self, io: &mut Io, leader_is_silent: bool) -> FormationStep {
        let is_free = io.cluster.0 == 0 && self.own_cluster == OwnCluster::None;
        if self.claimed_until.take_if(|until| *until <= io.now).is_some() {
            self.reason.clear();
        }
        if is_free && self.claimed_until.is_some() {
            return FormationStep::Wait;
        }
        if self.peers.len() == 1 && is_free {
            return self.bootstrap(io.now);
        }
        let founder = self.peers.first().filter(|first| **first != self.own_address);
        if let Some(founder) =
            founder.filter(|_| is_free && io.now.since(self.logged_at) > LOG_DELAY)
        {
            let reason = waiting_for(founder);
            self.log_reason(io.now, reason);
        }
        let targets = self.targets(io.id, io.cluster, leader_is_silent);
        if self.round.is_none() {
            self.begin_survey(io, targets);
        } else if self.is_round_over(io.now) {
            match self.conclude_round() {
                // Start the next round after the usual interval. Otherwise, nodes that wait for
                // each other would send surveys in a tight loop.
                Verdict::Wait(reason) => self.log_reason(io.now, reason),
                Verdict::SurveyAgain => {
                    self.free_since = io.now;
                    self.begin_survey(io, targets);
                }
                Verdict::FormCluster if io.cluster.0 == 0 => return self.bootstrap(io.now),
                Verdict::FormCluster => {}
                Verdict::Forget => return FormationStep::Forget,
            }
        }
        FormationStep::Wait
    }

    fn bootstrap(&mut self, now: Time) -> FormationStep {
        if now.since(self.free_since) < self.claim_wait {
            return FormationStep::Wait;
        }
        if let peers @ 2.. = self.peers.len() {
            tracing::info!(peers, "all listed peers are up and in no cluster: forming one");
        }
        self.has_bootstrapped = true;
        FormationStep::FormCluster
    }

    /// Returns the nodes to survey; none if this node has nothing to find out.
    fn targets(&self, me: NodeId, cluster: ClusterId, leader_is_silent: bool) -> BTreeSet<Address> {
        let mut targets = match &self.own_cluster {
            OwnCluster::None if cluster.0 == 0 && self.peers.first() == Some(&self.own_address) => {
                self.peers.clone()
            }
            OwnCluster::Forming { founder, listed, .. } if *founder != me && leader_is_silent => {
                listed.clone()
            }
            _ => return BTreeSet::new(),
        };
        targets.remove(&self.own_address);
        targets
    }

    fn begin_survey(&mut self, io: &mut Io, targets: BTreeSet<Address>) {
        if targets.is_empty() {
            return;
        }
        let round = self.begin_round(io.now, targets.clone());
        for address in targets {
            let purpose = Purpose::Survey { round, address: address.clone() };
            io.request_at(address, Request::Survey, purpose);
        }
    }

    /// Starts a survey round and returns its number.
    fn begin_round(&mut self, now: Time, asked: BTreeSet<Address>) -> u64 {
        self.rounds += 1;
        self.round =
            Some(Round { number: self.rounds, began: now, asked, replies: BTreeMap::new() });
        self.rounds
    }

    /// Whether the round is over. A round needs its own timeout: if this node takes a new ID during
    /// the round, the results of its outstanding requests are discarded.
    fn is_round_over(&self, now: Time) -> bool {
        self.round.as_ref().is_none_or(|round| {
            round.replies.len() == round.asked.len()
                || now.since(round.began) > 2 * limits::ATTEMPT_TIMEOUT
        })
    }

    /// Records a reply for round `number`, ignoring replies to earlier rounds. Returns whether the
    /// round is complete.
    pub(crate) fn on_reply(&mut self, number: u64, address: &Address, reply: SurveyReply) -> bool {
        let Some(round) = self
            .round
            .as_mut()
            .filter(|round| round.number == number && round.asked.contains(address))
        else {
            return false;
        };
        round.replies.insert(address.clone(), reply);
        round.replies.len() == round.asked.len()
    }

    /// Ends the round and evaluates its replies.
    fn conclude_round(&mut self) -> Verdict {
        let Some(round) = self.round.take() else { return Verdict::Wait(String::new()) };
        let has_answered = |at: &Address| {
            matches!(
                round.replies.get(at),
                Some(SurveyReply::State { .. } | SurveyReply::OtherCluster)
            )
        };
        let silent: Vec<&Address> = round.asked.iter().filter(|at| !has_answered(at)).collect();
        match &self.own_cluster {
            OwnCluster::None => self.decide_bootstrap(&round, &silent),
            OwnCluster::Forming { cluster, founder, bootstrap_address, .. } => {
                let is_formed_there = |reply: &SurveyReply| {
                    matches!(
                        reply,
                        SurveyReply::State { cluster: theirs, state: ClusterState::Formed, .. }
                            if theirs == cluster
                    )
                };
                let is_bootstrap_node_alive = matches!(
                    round.replies.get(bootstrap_address),
                    Some(SurveyReply::State { node, .. }) if node == founder
                );
                if is_bootstrap_node_alive || round.replies.values().any(is_formed_there) {
                    return Verdict::Wait(
                        "the cluster is forming or already formed: looking for its leader"
                            .to_string(),
                    );
                }
                if silent.is_empty() {
                    Verdict::Forget
                } else {
                    Verdict::Wait(format!(
                        "the bootstrap node is gone; waiting for {}",
                        list(&silent)
                    ))
                }
            }
            OwnCluster::Formed => Verdict::Wait(String::new()),
        }
    }

    /// Decides whether this node, which has the lowest address, may bootstrap the cluster.
    fn decide_bootstrap(&mut self, round: &Round, silent: &[&Address]) -> Verdict {
        let before = self.free_before.take();
        let mut free = BTreeMap::new();
        for (address, reply) in &round.replies {
            if *reply == SurveyReply::OtherRelease {
                return Verdict::Wait(format!(
                    "{address} speaks none of this release's protocol levels, {} to {}; if it is \
                     older, upgrade it to {OLDEST_RELEASE} first",
                    Level::OLDEST.number(),
                    Level::OWN.number()
                ));
            }
            let SurveyReply::State { node, state, .. } = reply else { continue };
            match state {
                ClusterState::None { peers } if peers.iter().eq(&self.peers) => {
                    _ = free.insert(address.clone(), *node)
                }
                ClusterState::None { peers } if peers.is_empty() => {
                    return Verdict::Wait(format!("{address} was started without --peers"));
                }
                ClusterState::None { peers } => {
                    let theirs = list(&peers.iter().collect::<Vec<_>>());
                    return Verdict::Wait(format!(
                        "{address} has a different list: --peers {theirs}"
                    ));
                }
                ClusterState::Forming { .. } => {
                    return Verdict::Wait(format!(
                        "{address} is still waiting for a bootstrap node that is gone"
                    ));
                }
                ClusterState::Formed => {
                    return Verdict::Wait(format!("{address} belongs to a cluster: joining it"));
                }
            }
        }
        if !silent.is_empty() || free.len() < round.asked.len() {
            return Verdict::Wait(format!(
                "waiting for {}; to do without a machine and any saves on its disk, remove it from \
                 --peers on the others and restart them",
                list(silent)
            ));
        }
        self.free_before = Some(free);
        if self.free_before == before { Verdict::FormCluster } else { Verdict::SurveyAgain }
    }

    /// Logs what this node is waiting for, whenever that changes and again at intervals.
    fn log_reason(&mut self, now: Time, reason: String) {
        if reason.is_empty() {
            return;
        }
        if reason != self.reason || now.since(self.logged_at) >= LOG_INTERVAL {
            tracing::info!("no cluster yet: {reason}");
            self.logged_at = now;
            self.reason = reason;
        }
    }
}

/// The wait reason of a non-bootstrap node.
fn waiting_for(founder: &Address) -> String {
    format!("waiting for {founder} to form or find one; see its log or run `dfs status` there")
}

fn list(addresses: &[&Address]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::config::NodeConfig;
    use dfs_proto::cluster::map::{Member, MemberState};
    use dfs_proto::types::{Epoch, Timestamp};

    const CLUSTER: ClusterId = ClusterId(9);

    fn address(port: u16) -> Address {
        Address::Tcp { host: "n".into(), port }
    }

    fn addresses(ports: &[u16]) -> Vec<Address> {
        ports.iter().map(|&port| address(port)).collect()
    }

    /// The node at port 1 in a list of three. It has the lowest address, so it bootstraps.
    fn lowest_node() -> Formation {
        let start = Start::Peers { peers: addresses(&[3, 1, 2]), replicas: 2 };
        Formation::new(&start, &address(1), Time(0))
    }

    fn state(node: u64, cluster: u128, state: ClusterState) -> SurveyReply {
        SurveyReply::State { node: NodeId(node), cluster: ClusterId(cluster), state }
    }

    fn free(node: u64) -> SurveyReply {
        state(node, 0, ClusterState::None { peers: addresses(&[1, 2, 3]) })
    }

    /// Runs one complete round with the given replies from ports 2 and 3.
    fn round(formation: &mut Formation, replies: [SurveyReply; 2]) -> Verdict {
        let targets: BTreeSet<Address> = [2, 3].map(address).into();
        let number = formation.begin_round(Time(0), targets);
        for (port, reply) in [2, 3].into_iter().zip(replies) {
            assert!(!formation.is_round_over(Time(0)));
            formation.on_reply(number, &address(port), reply);
        }
        assert!(formation.is_round_over(Time(0)));
        formation.conclude_round()
    }

    /// The map of a cluster that node 100 (port 1) bootstrapped and node 20 (port 2) joined.
    fn map(awaited: &[u16]) -> ClusterMap {
        let member = |id, port| Member {
            id: NodeId(id),
            address: address(port),
            memory: 1,
            zone: String::new(),
            state: MemberState::Live,
        };
        let members = vec![member(20, 2), member(100, 1)];
        let voters = vec![NodeId(100)];
        ClusterMap {
            cluster: CLUSTER,
            epoch: Epoch(3),
            replicas: 2,
            members,
            voters,
            awaited: addresses(awaited),
            ..ClusterMap::default()
        }
    }

    /// The node at port 2, in a cluster that is still being formed according to its map.
    fn joined() -> Formation {
        let start = Start::Peers { peers: addresses(&[1, 2, 3]), replicas: 2 };
        let mut formation = Formation::new(&start, &address(2), Time(0));
        formation.on_map(&map(&[3]), 7);
        formation
    }

    #[test]
    fn waiting_node_names_bootstrap_node() {
        let start = Start::Peers { peers: addresses(&[1, 2, 3]), replicas: 2 };
        let mut formation = Formation::new(&start, &address(2), Time(0));
        let config = NodeConfig::new(address(2), 1 << 30, start);
        let mut io = Io::new(config, Time(0), Timestamp::default(), 1);
        formation.advance(&mut io, false);
        assert_eq!(formation.reason, "", "nothing may be logged before LOG_DELAY");
        io.now = Time(0) + 2 * LOG_DELAY;
        formation.advance(&mut io, false);
        assert!(formation.reason.starts_with("waiting for n:1 "), "{}", formation.reason);
    }

    #[test]
    fn forms_after_two_equal_rounds() {
        let mut formation = lowest_node();
        assert_eq!(formation.targets(NodeId(1), ClusterId(0), false), [2, 3].map(address).into());
        assert_eq!(round(&mut formation, [free(20), free(30)]), Verdict::SurveyAgain);
        assert_eq!(round(&mut formation, [free(20), free(30)]), Verdict::FormCluster);
    }

    #[test]
    fn restart_between_rounds_needs_another_round() {
        let mut formation = lowest_node();
        assert_eq!(round(&mut formation, [free(20), free(30)]), Verdict::SurveyAgain);
        assert_eq!(round(&mut formation, [free(21), free(30)]), Verdict::SurveyAgain);
        assert_eq!(round(&mut formation, [free(21), free(30)]), Verdict::FormCluster);
    }

    #[test]
    fn incomplete_round_restarts_count() {
        let mut formation = lowest_node();
        assert_eq!(round(&mut formation, [free(20), free(30)]), Verdict::SurveyAgain);
        assert!(
            matches!(round(&mut formation, [free(20), SurveyReply::Unreachable]), Verdict::Wait(why)
                if why.contains("n:3"))
        );
        assert_eq!(round(&mut formation, [free(20), free(30)]), Verdict::SurveyAgain);
        // A request that never completes counts as unanswered.
        formation.begin_round(Time(0), [2, 3].map(address).into());
        let late = Time(0) + 3 * limits::ATTEMPT_TIMEOUT;
        assert!(!formation.is_round_over(Time(0)) && formation.is_round_over(late));
        assert!(matches!(formation.conclude_round(), Verdict::Wait(_)));
    }

    #[test]
    fn existing_cluster_or_different_list_blocks_bootstrap() {
        let others = [
            (state(30, 9, ClusterState::Formed), "belongs to a cluster"),
            (state(30, 9, ClusterState::Forming { founder: NodeId(5) }), "node that is gone"),
            (
                state(30, 0, ClusterState::None { peers: addresses(&[1, 2, 3, 4]) }),
                "n:1,n:2,n:3,n:4",
            ),
            (state(30, 0, ClusterState::None { peers: Vec::new() }), "without --peers"),
            (SurveyReply::OtherCluster, "waiting"),
            (SurveyReply::OtherRelease, "n:3 speaks none of this release"),
        ];
        for (other, why) in others {
            let mut formation = lowest_node();
            for _ in 0..3 {
                let verdict = round(&mut formation, [free(20), other.clone()]);
                assert!(
                    matches!(&verdict, Verdict::Wait(reason) if reason.contains(why)),
                    "{other:?}: {verdict:?}"
                );
            }
        }
    }

    #[test]
    fn ignores_late_and_duplicate_replies() {
        let mut formation = lowest_node();
        let old = formation.begin_round(Time(0), [2, 3].map(address).into());
        formation.conclude_round();
        let number = formation.begin_round(Time(0), [2, 3].map(address).into());
        assert!(!formation.on_reply(old, &address(2), free(20)));
        assert!(
            !formation.on_reply(number, &address(4), free(40)),
            "a reply from a node outside the survey must be ignored"
        );
        assert!(!formation.on_reply(number, &address(2), free(20)));
        assert!(!formation.on_reply(number, &address(2), free(20)), "a duplicate counts once");
        assert!(!formation.is_round_over(Time(0)));
        assert!(formation.on_reply(number, &address(3), free(30)));
    }

    #[test]
    fn only_lowest_address_surveys() {
        let start = Start::Peers { peers: addresses(&[1, 2]), replicas: 2 };
        let formation = Formation::new(&start, &address(2), Time(0));
        assert!(formation.targets(NodeId(2), ClusterId(0), true).is_empty());
        assert_eq!(
            formation.cluster_state(ClusterId(0)),
            ClusterState::None { peers: addresses(&[1, 2]) }
        );
        assert_eq!(
            formation.cluster_state(CLUSTER),
            ClusterState::Formed,
            "a node that has joined must report `Formed` even before the map arrives"
        );
    }

    #[test]
    fn forgets_unformed_cluster_without_bootstrap_node() {
        let mut formation = joined();
        assert_eq!(
            formation.cluster_state(CLUSTER),
            ClusterState::Forming { founder: NodeId(100) }
        );
        assert!(
            formation.targets(NodeId(20), CLUSTER, false).is_empty(),
            "no survey is needed while the leader is in contact"
        );
        assert_eq!(formation.targets(NodeId(20), CLUSTER, true), [1, 3].map(address).into());
        let ask = |formation: &mut Formation, founder: SurveyReply, third: SurveyReply| {
            let number = formation.begin_round(Time(0), [1, 3].map(address).into());
            formation.on_reply(number, &address(1), founder);
            formation.on_reply(number, &address(3), third);
            formation.conclude_round()
        };
        let waits = |verdict: Verdict| matches!(verdict, Verdict::Wait(_));
        // The node waits if the bootstrap node may be alive, a node is unreachable, or a node
        // reports the cluster as formed.
        assert!(waits(ask(
            &mut formation,
            state(100, 9, ClusterState::Forming { founder: NodeId(100) }),
            free(30)
        )));
        assert!(waits(ask(&mut formation, SurveyReply::Unreachable, free(30))));
        assert!(waits(ask(&mut formation, free(101), SurveyReply::Unreachable)));
        assert!(waits(ask(&mut formation, free(101), state(30, 9, ClusterState::Formed))));
        // Members of another cluster do not keep this one alive.
        assert_eq!(
            ask(&mut formation, free(101), state(30, 8, ClusterState::Formed)),
            Verdict::Forget
        );
        assert_eq!(
            ask(&mut formation, SurveyReply::OtherCluster, SurveyReply::OtherCluster),
            Verdict::Forget
        );
        let third = state(30, 9, ClusterState::Forming { founder: NodeId(100) });
        assert_eq!(ask(&mut formation, free(101), third), Verdict::Forget);
        formation.log_reason(Time(0), "the bootstrap node is gone".to_string());
        formation.forget();
        let why = formation.explain(ClusterId(0)).unwrap();
        assert!(why.contains("waiting for n:1"), "{why}");
        assert_eq!(
            formation.cluster_state(ClusterId(0)),
            ClusterState::None { peers: addresses(&[1, 2, 3]) }
        );
    }

    #[test]
    fn formed_cluster_is_never_forgotten() {
        let mut formation = joined();
        formation.on_map(&map(&[]), 7);
        assert_eq!(formation.cluster_state(CLUSTER), ClusterState::Formed);
        formation.on_map(&map(&[3]), 7);
        assert_eq!(
            formation.cluster_state(CLUSTER),
            ClusterState::Formed,
            "an older map changes nothing"
        );
        assert!(formation.targets(NodeId(20), CLUSTER, true).is_empty());
    }

    #[test]
    fn joining_discards_survey() {
        let mut formation = lowest_node();
        round(&mut formation, [free(20), free(30)]);
        let number = formation.begin_round(Time(0), [2, 3].map(address).into());
        formation.on_map(&map(&[]), 7);
        assert!(
            !formation.on_reply(number, &address(2), free(20))
                && !formation.on_reply(number, &address(3), free(30))
        );
        assert_eq!(formation.conclude_round(), Verdict::Wait(String::new()));
    }
}
