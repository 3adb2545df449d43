//! Fault injection for the soak test: crashes, suspensions, partitions, packet loss and delays.
//! Faults are drawn from the seed and applied one at a time; the cluster must tolerate each.

use std::ops::Range;
use std::time::Duration;

use dfs_proto::random::Random;

use crate::cluster::{Cluster, MOUNTS, NODES};
use crate::monitor::{Run, Window};
use crate::network::Host;

/// How long a mount, or the whole network, is away. Outages take these lengths in turn.
const OUTAGE_SECONDS: [u64; 3] = [5, 15, 60];
/// Duration range of other faults, in milliseconds. The maximum exceeds the lease, the election
/// timeout and the failure detection timeout.
const FAULT_MS: Range<u64> = 200..8_000;
/// Downtime range of a killed node, in milliseconds.
const DOWNTIME_MS: Range<u64> = 500..8_000;
const LOSS_PERCENT: u32 = 20;
/// Range of the pause between faults, in milliseconds.
const PAUSE_MS: Range<u64> = 300..2_000;

/// Faults are drawn like cards from a shuffled deck. This lists each kind and its number of cards.
/// "stop" is a suspension, and "cut" is a network partition. Both hit a node, unless they name
/// something else.
const DECK: [(&str, usize); 11] = [
    ("kill", 3),
    ("stop", 2),
    ("cut", 2),
    ("cut one way", 2),
    ("cut from some", 2),
    ("loss", 1),
    ("slow", 1),
    ("stall", 1),
    ("stop mount", 1),
    ("cut mount", 1),
    ("cut all", 1),
];

const NONE: &str = "none";

/// Which packets between a node and its peers are dropped.
#[derive(Clone, Copy, PartialEq)]
enum Dropped {
    ToNode,
    FromNode,
    Both,
}

/// Selects and injects faults.
pub struct Faults {
    random: Random,
    deck: Vec<&'static str>,
    /// Restricts the kinds of fault. Empty allows all.
    only: Vec<String>,
    /// Selects the next of [`OUTAGE_SECONDS`].
    outage_turn: usize,
    pub windows: Vec<Window>,
}

impl Faults {
    pub fn new(seed: u64, only: Vec<String>) -> Self {
        for kind in &only {
            assert!(
                *kind == NONE || DECK.iter().any(|(known, _)| known == kind),
                "there is no fault {kind:?}; there are {DECK:?} and {NONE:?}"
            );
        }
        let outage_turn = seed as usize % OUTAGE_SECONDS.len();
        let random = Random::new(seed);
        Faults { random, deck: Vec::new(), only, outage_turn, windows: Vec::new() }
    }

    fn is_allowed(&self, kind: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == kind)
    }

    /// The allowed kinds of fault that have not been injected yet.
    pub fn missing_kinds(&self) -> Vec<&'static str> {
        let has_run = |kind| self.windows.iter().any(|window| window.kind == kind);
        let kinds = DECK.iter().map(|&(kind, _)| kind);
        kinds.filter(|&kind| self.is_allowed(kind) && !has_run(kind)).collect()
    }

    /// Draws the next kind of fault. The first deck has one card of each kind.
    fn draw(&mut self) -> &'static str {
        if self.deck.is_empty() {
            let mut deck = self.missing_kinds();
            if deck.is_empty() {
                let cards = DECK.iter().flat_map(|&(kind, count)| std::iter::repeat_n(kind, count));
                deck.extend(cards.filter(|kind| self.is_allowed(kind)));
            }
            for at in (1..deck.len()).rev() {
                deck.swap(at, self.random.below(at as u64 + 1) as usize);
            }
            self.deck = deck;
        }
        self.deck.pop().unwrap_or(NONE)
    }

    fn between(&mut self, millis: Range<u64>) -> Duration {
        Duration::from_millis(millis.start + self.random.below(millis.end - millis.start))
    }

    /// Picks the leader half of the time, otherwise a random node.
    fn victim(&mut self, cluster: &Cluster) -> usize {
        let any = self.random.below(NODES as u64) as usize;
        if self.random.chance(1, 2) { cluster.leader().unwrap_or(any) } else { any }
    }

    /// Injects one fault, heals it, and waits for the cluster to recover.
    pub fn inject_one(&mut self, run: &Run, cluster: &mut Cluster) {
        let kind = self.draw();
        let started = run.now();
        match kind {
            "kill" => self.kill(run, cluster),
            "stop" => self.stop(run, cluster),
            "loss" => self.lose_packets(run, cluster),
            "stop mount" | "cut mount" | "cut all" => self.outage(run, cluster, kind),
            NONE => {}
            "slow" | "stall" => self.slow(run, cluster, kind),
            cut => self.partition(run, cluster, cut),
        }
        if let Err(error) = cluster.wait_until_recovered() {
            run.fail(error);
        }
        self.windows.push(Window { kind, started, ended: run.now() });
        report_crashes(run, cluster);
        let rest = self.between(PAUSE_MS);
        pause(run, rest);
    }

    fn kill(&mut self, run: &Run, cluster: &mut Cluster) {
        let victim = self.victim(cluster);
        let down = self.between(DOWNTIME_MS);
        run.log(&format!("node {victim} is killed, and started again after {down:?}"));
        cluster.machines[victim].node.take().expect("all nodes run between faults").kill();
        pause(run, down);
        cluster.start_node(victim);
    }

    fn stop(&mut self, run: &Run, cluster: &mut Cluster) {
        let victim = self.victim(cluster);
        let duration = self.between(FAULT_MS);
        run.log(&format!("node {victim} is stopped for {duration:?}"));
        let node = cluster.machines[victim].node.as_ref().expect("all nodes run between faults");
        node.pause();
        pause(run, duration);
        node.resume();
    }

    /// Blocks the traffic between a node and all other machines, or some of them, in one or both
    /// directions.
    fn partition(&mut self, run: &Run, cluster: &mut Cluster, kind: &str) {
        let victim = self.victim(cluster);
        let mut peers: Vec<(String, &Host)> = (0..NODES)
            .filter(|&node| node != victim)
            .map(|node| (format!("node {node}"), &cluster.machines[node].host))
            .chain((0..MOUNTS).map(|mount| (format!("mount {mount}"), cluster.mount_host(mount))))
            .collect();
        let duration = self.between(FAULT_MS);
        if kind == "cut from some" {
            let is_mount = |(name, _): &(String, &Host)| name.starts_with("mount");
            if self.random.chance(1, 3) {
                // Partition a single mount.
                peers.retain(is_mount);
                peers.remove(self.random.below(MOUNTS as u64) as usize);
            } else {
                let one = peers.swap_remove(self.random.below(peers.len() as u64) as usize);
                peers.retain(|_| self.random.chance(1, 2));
                peers.push(one);
            }
        }
        let names = peers.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ");
        let (dropped, between) = match kind {
            "cut one way" if self.random.chance(1, 2) => {
                (Dropped::ToNode, format!("from {names} to node {victim}"))
            }
            "cut one way" => (Dropped::FromNode, format!("from node {victim} to {names}")),
            _ => (Dropped::Both, format!("between node {victim} and {names}")),
        };
        run.log(&format!("all packets {between} are dropped for {duration:?}"));
        let peers: Vec<&Host> = peers.iter().map(|(_, host)| *host).collect();
        drop_packets(cluster, victim, &peers, dropped, 100);
        pause(run, duration);
        cluster.network.heal();
    }

    /// Stops a mount, or cuts off its machine, or cuts off all machines from one another.
    fn outage(&mut self, run: &Run, cluster: &mut Cluster, kind: &str) {
        let duration = Duration::from_secs(OUTAGE_SECONDS[self.outage_turn]);
        self.outage_turn = (self.outage_turn + 1) % OUTAGE_SECONDS.len();
        let mount = self.random.below(MOUNTS as u64) as usize;
        run.begin_outage(duration);

        match kind {
            "stop mount" => {
                run.log(&format!("mount {mount} is stopped for {duration:?}"));
                cluster.mounts[mount].signal(libc::SIGSTOP);
            }
            "cut mount" => {
                run.log(&format!("mount {mount} is cut off for {duration:?}"));
                let host = cluster.mount_host(mount);
                (0..NODES)
                    .for_each(|node| drop_packets(cluster, node, &[host], Dropped::Both, 100));
            }
            _ => {
                run.log(&format!("the whole network is down for {duration:?}"));
                let hosts = &cluster.network.hosts;
                for host in hosts {
                    host.drop_packets(&Vec::from_iter(hosts.iter().filter(|it| *it != host)), 100);
                }
            }
        }

        pause(run, duration);
        cluster.mounts[mount].signal(libc::SIGCONT);
        cluster.network.heal();
    }

    fn lose_packets(&mut self, run: &Run, cluster: &mut Cluster) {
        let victim = self.victim(cluster);
        let duration = self.between(FAULT_MS);
        run.log(&format!(
            "1 in {} packets to and from node {victim} is dropped for {duration:?}",
            100 / LOSS_PERCENT
        ));
        let own = &cluster.machines[victim].host;
        let peers: Vec<&Host> = cluster.network.hosts.iter().filter(|host| *host != own).collect();
        drop_packets(cluster, victim, &peers, Dropped::Both, LOSS_PERCENT);
        pause(run, duration);
        cluster.network.heal();
    }

    /// Delays or stalls the connections to a node that is behind a proxy.
    fn slow(&mut self, run: &Run, cluster: &mut Cluster, kind: &str) {
        let with_proxy: Vec<usize> =
            (0..NODES).filter(|&node| cluster.machines[node].proxy.is_some()).collect();
        let any = with_proxy[self.random.below(with_proxy.len() as u64) as usize];
        let leader = cluster.leader().filter(|leader| with_proxy.contains(leader));
        let victim = leader.filter(|_| self.random.chance(1, 2)).unwrap_or(any);
        let duration = self.between(FAULT_MS);
        let delay = self.between(5..50);
        let proxy = cluster.machines[victim].proxy.as_ref().expect("the victim has a proxy");
        if kind == "slow" {
            run.log(&format!(
                "connections to node {victim} are delayed by {delay:?} for {duration:?}"
            ));
            proxy.delay(delay);
        } else {
            run.log(&format!("connections to node {victim} are stalled for {duration:?}"));
            proxy.stall(true);
        }
        pause(run, duration);
        proxy.heal();
    }
}

/// Drops this share of the packets between the victim and its peers.
fn drop_packets(cluster: &Cluster, victim: usize, peers: &[&Host], dropped: Dropped, percent: u32) {
    let own = &cluster.machines[victim].host;
    if dropped != Dropped::FromNode {
        own.drop_packets(peers, percent);
    }
    if dropped != Dropped::ToNode {
        peers.iter().for_each(|peer| peer.drop_packets(&[own], percent));
    }
}

/// Waits, but not beyond the end of the soak.
fn pause(run: &Run, duration: Duration) {
    let end = run.now() + duration.as_nanos() as u64;
    while run.now() < end && !run.is_over() {
        std::thread::sleep(
            Duration::from_millis(20).min(Duration::from_nanos(end.saturating_sub(run.now()))),
        );
    }
}

/// Fails the run if a process exited unexpectedly or panicked.
pub fn report_crashes(run: &Run, cluster: &mut Cluster) {
    cluster.crashes().into_iter().for_each(|what| run.fail(what));
}
