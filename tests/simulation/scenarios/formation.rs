//! Cluster formation from a static peer list (`--peers`) while nodes start late, die, pause or are
//! partitioned. Two formed clusters must never coexist, and one must exist once the faults end.
//! Also covers nodes without a peer list that restart with their original command lines.

use std::collections::BTreeSet;

use dfs_client::Event as ClientEvent;
use dfs_node::node::{Node, NodeConfig, Start};
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::types::{Address, ClusterId, NodeId, ROOT};
use dfs_proto::wire::namespace::NewKind;
use dfs_test_support::env_number;

use crate::calls::create;
use crate::run::address;
use crate::with_seeds;
use crate::world::network::{Host, Pid, Speed};
use crate::world::{Death, MILLISECOND, Notification, SECOND, World};

/// Nodes that form a cluster, each with its own peer list.
struct Formation {
    world: World,
    lists: Vec<Vec<Address>>,
    /// Clusters that were formed, in order.
    formed: Vec<ClusterId>,
    clients_ready: BTreeSet<Pid>,
    /// Maximum number of formed clusters allowed to coexist.
    live_max: usize,
    /// Nodes that have received a stop signal.
    signaled: BTreeSet<Pid>,
}

impl Formation {
    /// Prepares nodes that all have the same list. Starts none of them.
    fn new(seed: u64, nodes: usize) -> Self {
        let speed = match seed % 3 {
            0 => Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 },
            1 => Speed { latency_ns: MILLISECOND, jitter_ns: 8 * MILLISECOND, ns_per_byte: 8 },
            _ => {
                Speed { latency_ns: 20 * MILLISECOND, jitter_ns: 150 * MILLISECOND, ns_per_byte: 8 }
            }
        };
        let lists = vec![(0..nodes).map(address).collect(); nodes];
        Formation {
            world: World::new(seed, speed),
            lists,
            formed: Vec::new(),
            clients_ready: BTreeSet::new(),
            live_max: 1,
            signaled: BTreeSet::new(),
        }
    }

    fn start(&mut self, host: Host) {
        let peers = self.lists[host].clone();
        self.start_as(host, Start::Peers { peers, replicas: limits::REPLICAS_DEFAULT });
    }

    /// Starts host 0 as the bootstrap node. Any other host joins it.
    fn start_without_list(&mut self, host: Host) {
        let start = match host {
            0 => Start::Bootstrap { replicas: limits::REPLICAS_DEFAULT },
            _ => Start::Join(vec![address(0)]),
        };
        self.start_as(host, start);
    }

    fn start_as(&mut self, host: Host, start: Start) {
        let config = NodeConfig::new(address(host), 64 << 20, start);
        self.world.start_node(host, address(host), config);
    }

    fn start_all(&mut self) {
        (0..self.lists.len()).for_each(|host| self.start(host));
    }

    fn kill(&mut self, host: Host, death: Death) {
        if let Some(pid) = self.world.pid_on(host) {
            self.world.kill(pid, death);
        }
    }

    fn signal(&mut self, host: Host) {
        let pid = self.world.pid_on(host).expect("a running node");
        self.signaled.insert(pid);
        self.world.leave(pid);
    }

    fn node(&self, host: Host) -> Option<&Node> {
        self.world.node_on(host)
    }

    fn is_forming(&self, host: Host) -> bool {
        self.node(host).is_some_and(|node| node.map().is_forming())
    }

    /// The formed clusters to which running nodes belong.
    fn live(&self) -> BTreeSet<ClusterId> {
        let maps = self.world.nodes().map(|(_, node)| node.map());
        maps.filter(|map| map.cluster.0 != 0 && !map.is_forming()).map(|map| map.cluster).collect()
    }

    /// Processes one event and checks the invariants. Returns whether there was an event before
    /// `until`.
    fn step(&mut self, until: u64) -> bool {
        let moved = self.world.step(until);
        if self.world.changed.is_empty() {
            return moved;
        }
        for pid in std::mem::take(&mut self.world.changed) {
            if let Some(node) = self.world.processes.get(&pid).and_then(|process| process.as_node())
            {
                node.check_invariants();
                let map = node.map();
                assert!(
                    !map.is_forming() || (map.voters.len() == 1 && !node.is_ready()),
                    "a forming cluster must have one voter and no ready node"
                );
                assert!(
                    !map.is_forming() || node.namespace().sessions().next().is_none(),
                    "a client was served during formation"
                );
            }
        }
        let live = self.live();
        assert!(live.len() <= self.live_max, "split brain: {live:?}");
        for cluster in live {
            if !self.formed.contains(&cluster) {
                self.formed.push(cluster);
            }
        }
        while let Some(notification) = self.world.notifications.pop_front() {
            match notification {
                Notification::Client { client, event: ClientEvent::Ready { .. } } => {
                    _ = self.clients_ready.insert(client)
                }
                Notification::NodeStopped { pid, reason } => {
                    assert!(self.signaled.remove(&pid), "node {pid} stopped: {reason}");
                    self.world.kill(pid, Death::Killed);
                }
                _ => {}
            }
        }
        moved
    }

    fn run_for(&mut self, length: u64) {
        let until = self.world.now + length;
        while self.step(until) {}
    }

    fn until(&mut self, what: &str, done: impl Fn(&Formation) -> bool) {
        let until = self.world.now + 90 * SECOND;
        while !done(self) {
            assert!(self.step(until), "timed out waiting for {what}; {}", self.describe());
        }
    }

    fn describe(&self) -> String {
        let describe = |node: &Node| {
            let map = node.map();
            let awaited = map.awaited.len();
            format!(
                "{} at epoch {} of {} awaits {awaited}, voters {:?}",
                node.id(),
                map.epoch,
                map.cluster,
                map.voters
            )
        };
        self.world.nodes().map(|(_, node)| describe(node)).collect::<Vec<_>>().join("; ")
    }

    /// Waits until all nodes are ready and are members of the same cluster.
    fn until_formed(&mut self) -> ClusterId {
        self.until("a single complete cluster", |formation| {
            let ids: BTreeSet<NodeId> =
                formation.world.nodes().map(|(_, node)| node.id()).collect();
            let has_full_map =
                |node: &Node| node.is_ready() && ids.iter().all(|&id| node.map().is_live(id));
            ids.len() == formation.lists.len()
                && formation.world.nodes().all(|(_, node)| has_full_map(node))
        });
        let clusters = self.live();
        assert_eq!(clusters.len(), 1);
        clusters.into_iter().next().expect("there is exactly one cluster")
    }

    /// Partitions two groups of hosts from each other.
    fn partition(&mut self, one: &[Host], other: &[Host]) {
        both_ways(one, other).for_each(|(from, to)| self.world.block(from, to));
    }

    /// Ends [`Formation::partition`].
    fn reconnect(&mut self, one: &[Host], other: &[Host]) {
        both_ways(one, other).for_each(|(from, to)| self.world.unblock(from, to));
    }
}

/// All pairs of a host of one group and a host of the other, in both directions.
fn both_ways(one: &[Host], other: &[Host]) -> impl Iterator<Item = (Host, Host)> {
    one.iter().flat_map(move |&a| other.iter().flat_map(move |&b| [(a, b), (b, a)]))
}

/// The nodes start in random order, with pauses. No cluster may form before the last one is up. An
/// extra node with a longer peer list then joins.
fn in_any_order(seed: u64) {
    let mut random = Random::new(seed);
    let nodes = 1 + (seed % 6) as usize;
    let mut formation = Formation::new(seed, nodes);
    let mut hosts: Vec<Host> = (0..nodes).collect();
    while !hosts.is_empty() {
        assert!(
            formation.world.nodes().all(|(_, node)| node.map().cluster.0 == 0),
            "formation began before all peers started"
        );
        let host = hosts.swap_remove(random.below(hosts.len() as u64) as usize);
        formation.start(host);
        formation.run_for(random.below(3 * SECOND));
    }
    let cluster = formation.until_formed();
    formation.lists.push((0..=nodes).map(address).collect());
    formation.start(nodes);
    assert_eq!(formation.until_formed(), cluster, "a late node must join");
}

/// Each node must find the bootstrap node without first contacting all others. Data nodes must stop
/// receiving Raft snapshots once their role is decided.
fn hundred_concurrent_peers() {
    let mut formation = Formation::new(1, 100);
    let begun = formation.world.now;
    formation.start_all();
    formation.until("formation", |formation| !formation.formed.is_empty());
    let took = formation.world.now - begun;
    assert!(took < 1500 * MILLISECOND, "{} ms", took / MILLISECOND);
    let slices = |formation: &Formation| {
        let sent = formation.world.traffic.iter().filter(|((_, kind), _)| *kind == "Snapshot");
        sent.map(|(_, sent)| sent.frames).sum::<u64>()
    };
    formation.run_for(3 * SECOND);
    let before = slices(&formation);
    formation.run_for(7 * SECOND);
    assert!(before > 0 && slices(&formation) == before, "{before}, {}", slices(&formation));
}

/// The bootstrap node restarts after `joined` other nodes have joined. Its partly formed cluster
/// must be abandoned.
fn bootstrap_node_dies(seed: u64, joined: usize, death: Death) {
    let mut formation = Formation::new(seed, 4);
    formation.start_all();
    formation.until("bootstrap", |formation| {
        let joined_by_now = formation.node(0).map_or(0, |node| node.map().members.len());
        assert!(formation.formed.is_empty(), "the cluster was formed too early for this test");
        formation.is_forming(0) && joined_by_now > joined
    });
    let lost = formation.node(0).expect("the bootstrap node").map().cluster;
    formation.kill(0, death);
    formation.run_for(seed % 4 * SECOND);
    assert!(formation.formed.is_empty());
    formation.start(0);
    assert_ne!(formation.until_formed(), lost, "the partly formed cluster was not abandoned");
}

/// A node dies after joining a forming cluster. The cluster must not serve clients until that node
/// is back, however long it takes.
fn peer_restarts_during_formation(seed: u64, downtime: u64) {
    let mut formation = Formation::new(seed, 4);
    formation.start_all();
    formation.until("the first join", |formation| (1..4).any(|host| formation.is_forming(host)));
    let cluster = formation.node(0).expect("the bootstrap node").map().cluster;
    let host = (1..4).find(|&host| formation.is_forming(host)).expect("a node has joined");
    formation.kill(host, if seed.is_multiple_of(2) { Death::Killed } else { Death::PowerLoss });
    let client = formation.world.start_client(10, (0..4).map(address).collect());
    formation.run_for(downtime);
    // With a fast network the cluster may have formed before the death.
    if formation.formed.is_empty() {
        assert!(!formation.clients_ready.contains(&client), "a client was served during formation");
    }
    formation.start(host);
    assert_eq!(formation.until_formed(), cluster);
    formation.until("the client's session", |formation| formation.clients_ready.contains(&client));
}

/// One node has a different list. No cluster forms until this node restarts with the right list.
fn lists_differ(seed: u64) {
    let mut formation = Formation::new(seed, 3);
    let odd = (seed % 3) as usize;
    let right = std::mem::replace(&mut formation.lists[odd], [0, 1, 2, 3].map(address).into());
    formation.start_all();
    formation.run_for(15 * SECOND);
    assert!(formation.world.nodes().all(|(_, node)| node.map().cluster.0 == 0));
    formation.kill(odd, Death::Killed);
    formation.lists[odd] = right;
    formation.start(odd);
    formation.until_formed();
}

/// One node of a formed cluster is partitioned while all others restart. They must not form a
/// second cluster, even after the partition heals. If only the bootstrap node restarts, it rejoins.
fn restarts_during_partition(seed: u64) {
    let mut formation = Formation::new(seed, 3);
    formation.start_all();
    let cluster = formation.until_formed();
    formation.partition(&[2], &[0, 1]);
    formation.kill(0, Death::Killed);
    formation.start(0);
    formation.run_for(10 * SECOND);
    if seed.is_multiple_of(2) {
        formation.reconnect(&[2], &[0, 1]);
        assert_eq!(formation.until_formed(), cluster);
        return;
    }
    formation.kill(1, Death::Killed);
    formation.start(1);
    formation.run_for(20 * SECOND);
    formation.reconnect(&[2], &[0, 1]);
    formation.run_for(20 * SECOND);
    assert_eq!(formation.formed, [cluster], "a second cluster was formed");
    assert!([0, 1].iter().all(|&host| formation.node(host).is_some_and(|node| !node.is_ready())));
    // The quorum is permanently lost. A new cluster may form only after the last node that
    // remembers the old one has restarted.
    formation.kill(2, Death::Killed);
    formation.start(2);
    assert_ne!(formation.until_formed(), cluster);
}

/// A member is partitioned before it learns that formation is complete, and the bootstrap node
/// restarts. The member must not abandon the cluster, whether it reconnects to the other members or
/// only to the restarted node, which belongs to no cluster. Returns whether the seed reached this
/// situation.
fn member_misses_completion(seed: u64) -> bool {
    let mut formation = Formation::new(seed, 4);
    // This makes host 2 the last to join.
    formation.world.network.slow.insert(2, 150 * MILLISECOND);
    formation.start_all();
    formation.until("host 3 to join", |formation| {
        formation.is_forming(3) || !formation.formed.is_empty()
    });
    if !formation.formed.is_empty() {
        return false;
    }
    formation.partition(&[3], &[0, 1, 2]);
    formation.until("the other hosts to become voters", |formation| {
        let settled = |node: &Node| {
            node.group().is_some_and(|group| !group.configuration().is_joint())
                && node.map().voters.len() == 3
        };
        [0, 1, 2]
            .iter()
            .all(|&host| formation.node(host).is_some_and(|node| node.is_ready() && settled(node)))
    });
    assert!(formation.is_forming(3), "host 3 must still be forming");
    let cluster = formation.formed[0];
    let id = formation.node(3).expect("a running node").id();
    if formation.node(1).is_some_and(|node| node.map().voters.contains(&id)) {
        return false;
    }
    formation.kill(0, Death::Killed);
    formation.partition(&[0], &[1, 2]);
    formation.start(0);
    formation.reconnect(&[3], &[0]);
    if seed.is_multiple_of(2) {
        formation.reconnect(&[3], &[1, 2]);
    }
    formation.run_for(10 * SECOND);
    assert_eq!(
        formation.node(3).expect("a running node").id(),
        id,
        "the node abandoned a live cluster"
    );
    if !seed.is_multiple_of(2) {
        formation.reconnect(&[3], &[1, 2]);
    }
    formation.reconnect(&[0], &[1, 2]);
    assert_eq!(formation.until_formed(), cluster);
    assert_eq!(formation.node(3).expect("a running node").id(), id);
    true
}

/// Nodes die one after another and restart with their original command lines. The bootstrap node
/// may briefly start a new cluster, but must rejoin the old one.
fn restart_with_original_arguments(seed: u64) {
    let mut random = Random::new(seed ^ 0xb0);
    let nodes = 3 + (seed % 2) as usize;
    let mut formation = Formation::new(seed, nodes);
    formation.live_max = 2;
    (0..nodes).for_each(|host| formation.start_without_list(host));
    let cluster = formation.until_formed();
    for round in 0..6 {
        formation.until("three voters", |formation| {
            let settled = |node: &Node| {
                node.map().voters.len() == 3
                    && node.map().voters.iter().all(|&voter| node.map().is_live(voter))
                    && node.group().is_some_and(|group| !group.configuration().is_joint())
            };
            formation.world.nodes().all(|(_, node)| settled(node))
        });
        // Even rounds restart the bootstrap node.
        let host = if round % 2 == 0 { 0 } else { random.below(nodes as u64) as usize };
        formation.kill(host, if random.below(2) == 0 { Death::Killed } else { Death::PowerLoss });
        formation.run_for(random.below(8 * SECOND));
        formation.start_without_list(host);
        assert_eq!(formation.until_formed(), cluster, "host {host} did not rejoin");
    }
}

/// A cluster with a file grows with `--join`. Its first nodes then restart together, with any mix
/// of options. Either the other nodes restart too, or the network between them comes up late.
fn grown_cluster_restarts(seed: u64) {
    let mut random = Random::new(seed ^ 0xc1);
    let listed = 1 + random.below(3) as usize;
    let nodes = listed + 2 + random.below(3) as usize;
    let (first, later): (Vec<Host>, Vec<Host>) = (0..nodes).partition(|&host| host < listed);
    let replicas = limits::REPLICAS_DEFAULT;
    let peers = |count| Start::Peers { peers: (0..count).map(address).collect(), replicas };
    let join = || Start::Join((0..listed).map(address).collect());
    let mut formation = Formation::new(seed, nodes);
    formation.live_max = nodes;
    first.iter().for_each(|&host| formation.start_as(host, peers(listed)));
    later.iter().for_each(|&host| formation.start_as(host, join()));
    let cluster = formation.until_formed();
    let client = formation.world.start_client(10, (0..nodes).map(address).collect());
    formation.until("a session", |formation| formation.clients_ready.contains(&client));
    formation.world.submit(client, 1, create(ROOT, "kept", NewKind::File, 0));
    let all_have_file = |formation: &Formation| {
        formation.world.nodes().all(|(_, node)| node.is_settled() && node.report().inodes == 2)
    };
    formation.until("the file", all_have_file);

    let is_network_late = random.chance(1, 2);
    let mut stopping: Vec<Host> = (0..if is_network_late { listed } else { nodes }).collect();
    stopping.iter().for_each(|&host| formation.signal(host));
    if is_network_late {
        formation.until("the first nodes to exit", |formation| formation.signaled.is_empty());
        formation.partition(&first, &later);
    }
    while !stopping.is_empty() {
        let exited = |it: &Formation| stopping.iter().position(|&host| it.node(host).is_none());
        formation.until("a node to exit", |formation| exited(formation).is_some());
        let host = stopping.remove(exited(&formation).expect("a node has exited"));
        let start = match random.below(6) {
            0 => Start::Bootstrap { replicas },
            1 => peers(host + 1),
            2.. if host < listed => peers(listed),
            _ => join(),
        };
        formation.start_as(host, start);
    }
    if is_network_late {
        formation.run_for(random.below(20 * SECOND));
        formation.reconnect(&first, &later);
    }
    assert_eq!(formation.until_formed(), cluster);
    formation.until("all nodes to settle", all_have_file);
}

/// Injects random faults while nodes start, and returns the number of clusters formed. That must be
/// exactly one, unless `kill_after_formation` is set. In that case a cluster may be lost and
/// replaced, but two must never coexist.
fn random_faults(seed: u64, kill_after_formation: bool) -> usize {
    let mut random = Random::new(seed ^ 0xf0);
    let nodes = 2 + random.below(4) as usize;
    let mut formation = Formation::new(seed, nodes);
    let mut starts: Vec<(u64, Host)> =
        (0..nodes).map(|host| (random.below(2 * SECOND), host)).collect();
    let mut heals: Vec<(u64, Host, Host)> = Vec::new();
    let mut wakes: Vec<(u64, Pid)> = Vec::new();
    let end = 15 * SECOND;
    let mut next_fault = random.below(3 * SECOND);
    loop {
        let now = formation.world.now;
        for (_, host) in starts.extract_if(.., |(at, _)| *at <= now) {
            if formation.world.pid_on(host).is_none() {
                formation.start(host);
            }
        }
        for (_, from, to) in heals.extract_if(.., |(at, ..)| *at <= now) {
            formation.world.unblock(from, to);
        }
        for (_, pid) in wakes.extract_if(.., |(at, _)| *at <= now) {
            formation.world.resume(pid);
        }
        if now >= end && starts.is_empty() && heals.is_empty() && wakes.is_empty() {
            break;
        }
        if now >= next_fault && now < end {
            // Faults come in quick succession, because formation takes only a few round trips.
            next_fault = now + random.below(700 * MILLISECOND);
            let host = random.below(nodes as u64) as usize;
            let other = random.below(nodes as u64) as usize;
            match random.below(5) {
                0..=2 if kill_after_formation || formation.live().is_empty() => {
                    let death = if random.chance(1, 2) { Death::Killed } else { Death::PowerLoss };
                    formation.kill(host, death);
                    starts.push((now + random.below(1500 * MILLISECOND), host));
                }
                3 if host != other => {
                    formation.world.block(host, other);
                    heals.push((now + random.below(3 * SECOND), host, other));
                }
                4 => {
                    if let Some(pid) =
                        formation.world.pid_on(host).filter(|pid| !formation.world.is_paused(*pid))
                    {
                        formation.world.pause(pid);
                        wakes.push((now + random.below(1500 * MILLISECOND), pid));
                    }
                }
                _ => {}
            }
        }
        formation.run_for(20 * MILLISECOND);
    }
    if kill_after_formation {
        formation.run_for(20 * SECOND);
    } else {
        formation.until_formed();
        assert_eq!(formation.formed.len(), 1, "{:?}", formation.formed);
    }
    formation.formed.len()
}

#[test]
fn hundred_peers_form_quickly() {
    hundred_concurrent_peers();
}

#[test]
fn peers_can_start_in_any_order() {
    with_seeds(12, in_any_order);
}

#[test]
fn formation_restarts_if_bootstrap_node_dies() {
    with_seeds(24, |seed| {
        let death = if seed % 2 == 0 { Death::Killed } else { Death::PowerLoss };
        bootstrap_node_dies(seed, (seed / 2 % 3) as usize, death);
    });
}

#[test]
fn clients_wait_for_formation() {
    with_seeds(12, |seed| peer_restarts_during_formation(seed, (1 + seed % 20) * SECOND));
}

#[test]
fn mismatched_peer_lists_block_formation() {
    with_seeds(6, lists_differ);
}

#[test]
fn partition_does_not_create_second_cluster() {
    with_seeds(12, restarts_during_partition);
}

#[test]
fn member_that_missed_completion_stays() {
    // About one seed in four reaches this situation. In the others, the node is already a voter or
    // knows that formation is complete.
    let mut reached = Vec::new();
    with_seeds(40, |seed| {
        reached.push(member_misses_completion(seed));
    });
    assert!(
        reached.contains(&true) || reached.len() < 16,
        "none of {} seeds made a member miss the end of formation",
        reached.len()
    );
}

#[test]
fn restarted_nodes_rejoin_their_cluster() {
    with_seeds(24, restart_with_original_arguments);
}

#[test]
fn empty_cluster_never_replaces_grown_cluster() {
    with_seeds(40, grown_cluster_restarts);
}

#[test]
fn one_cluster_forms_despite_faults() {
    with_seeds(80, |seed| _ = random_faults(seed, false));
}

/// Nodes also die after formation, so the cluster may be lost and another one may form.
#[test]
fn two_clusters_never_coexist() {
    let mut formed = 0;
    with_seeds(80, |seed| formed += random_faults(seed, true));
    assert!(formed > 0, "no cluster was formed");
}

/// `DFS_SEED=n` repeats a seed of `one_cluster_forms_despite_faults`.
#[test]
fn one_formation() {
    if let Some(seed) = env_number("DFS_SEED") {
        random_faults(seed, false);
    }
}
