//! Hosts with several nodes that start and stop together, as with `dfs-node --count`.

use std::ops::Range;

use dfs_proto::cluster::placement;

use super::*;

/// The cluster shapes to test, as (hosts, nodes per host).
const SHAPES: [(u16, u16); 6] = [(2, 2), (2, 8), (3, 2), (3, 4), (3, 8), (4, 3)];

struct Hosts {
    world: World,
    hosts: u16,
    count: u16,
    /// Whether hosts restart with `--bootstrap` instead of `--peers`.
    bootstraps: bool,
    hashes: Vec<ChunkHash>,
}

impl Hosts {
    fn start(world: World, (hosts, count): (u16, u16), chunks: u64) -> Self {
        println!("seed {}: {hosts} hosts of {count} nodes, zone {:?}", world.seed, world.zone);
        let mut this = Hosts { world, hosts, count, bootstraps: false, hashes: Vec::new() };
        (0..hosts).for_each(|host| this.start_host(host));
        let world = &mut this.world;
        world.checks_invariants = false;
        world.run_until("ready", World::all_ready);
        world.call(Request::OpenSession { is_caching: false }).unwrap();
        world.run(Duration::from_secs(1));
        for number in 1..=chunks {
            let bytes = Bytes::from(Random::new(number).bytes(64 << 10));
            let hash = ChunkHash::of(&bytes);
            let ino = world.create(&format!("file{number}"), false);
            let map = world.node(world.leader().unwrap()).map();
            let targets = placement::owners(map, placement::group_in(map, &hash));
            let mut ports: Vec<u16> = world.nodes.keys().copied().collect();
            ports.retain(|&port| targets.contains(&world.node(port).id()));
            let claim = upload(world, &ports, number, &bytes).unwrap();
            commit(world, ino, claim);
            this.hashes.push(hash);
        }
        this
    }

    fn ports(&self, host: u16) -> Range<u16> {
        let first = (host + 1) * world::PORTS_PER_HOST;
        first..first + self.count
    }

    fn start_host(&mut self, host: u16) {
        let listed: Vec<u16> = (0..self.hosts).map(|host| self.ports(host).start).collect();
        let first = self.ports(host).start;
        if self.bootstraps {
            self.world.start_rejoining(first);
            self.world.run_until("the first node", |world| world.node(first).is_ready());
        } else {
            let peers = listed.iter().copied().map(address).collect();
            self.world.start(first, Start::Peers { peers, replicas: 2 });
        }
        self.ports(host).skip(1).for_each(|port| self.world.join(port, &listed));
    }

    fn signal(&mut self, host: u16) {
        for port in self.ports(host) {
            if self.world.nodes.contains_key(&port) {
                drain::leave(&mut self.world, port);
            }
        }
    }

    /// Simulates `dfs drain` on the host's last node.
    fn drain_last_node(&mut self, host: u16) {
        let port = self.ports(host).end - 1;
        let node = self.world.node(port).id();
        self.world.call(Request::Drain { node }).unwrap();
        self.world.run_until("the node exits", |world| !world.nodes.contains_key(&port));
    }

    fn is_down(&self, host: u16) -> bool {
        self.ports(host).all(|port| !self.world.nodes.contains_key(&port))
    }

    /// Simulates `systemctl restart` on these hosts at the same time.
    fn restart(&mut self, hosts: Range<u16>) {
        let mut stopping: Vec<u16> = hosts.collect();
        stopping.iter().for_each(|&host| self.signal(host));
        let end = self.world.now + Duration::from_secs(300);
        while !stopping.is_empty() {
            assert!(self.world.now < end, "hosts {stopping:?} do not stop");
            self.world.run(Duration::from_millis(100));
            if let Some(index) = stopping.iter().position(|&host| self.is_down(host)) {
                self.start_host(stopping.remove(index));
            }
        }
        self.check();
    }

    fn crash_and_restart(&mut self, host: u16) {
        self.ports(host).for_each(|port| self.world.kill(port));
        self.start_host(host);
        self.check();
    }

    /// Waits until all nodes have settled, and asserts that nothing is lost.
    fn check(&mut self) {
        let world = &mut self.world;
        world.run_until("settled", |world| world.nodes.values().all(|(node, _)| node.is_settled()));
        world.nodes.values().for_each(|(node, _)| node.check_invariants());
        let clusters: BTreeSet<_> =
            world.nodes.values().map(|(node, _)| node.map().cluster).collect();
        assert_eq!(clusters.len(), 1);
        for hash in &self.hashes {
            assert!(drain::replica_count(world, hash) > 0, "{hash} is lost");
        }
        assert!(world.lookup("file1").is_ok());
    }
}

/// Runs `test` on a new cluster of each shape with at least `hosts_min` hosts.
fn for_each_shape(hosts_min: u16, zone: &'static str, test: impl Fn(&mut Hosts)) {
    for (seed, shape) in (1..).zip(SHAPES).filter(|(_, shape)| shape.0 >= hosts_min) {
        test(&mut Hosts::start(World { zone, ..World::new(seed) }, shape, 30));
    }
}

fn rolling_restart(cluster: &mut Hosts) {
    (0..cluster.hosts).for_each(|host| cluster.restart(host..host + 1));
}

#[test]
fn rolling_restart_loses_nothing() {
    for_each_shape(2, "", rolling_restart);
}

/// With all nodes in one zone, a single host may hold all replicas of a chunk and all voters.
#[test]
fn rolling_restart_within_one_zone_loses_nothing() {
    for_each_shape(2, "rack", rolling_restart);
}

#[test]
fn simultaneous_restart_loses_nothing() {
    for_each_shape(2, "", |cluster| cluster.restart(0..cluster.hosts));
}

/// After `dfs drain`, a node stays in the cluster map for minutes. The leader must not take that
/// entry as a sign that the node's whole host is stopping.
#[test]
fn simultaneous_restart_after_drain_loses_nothing() {
    for (seed, shape) in (1..).zip([(2, 2), (2, 4), (3, 3)]) {
        for drained in [0..1, 1..2, 0..shape.0] {
            let mut cluster = Hosts::start(World::new(seed), shape, 10);
            drained.for_each(|host| cluster.drain_last_node(host));
            cluster.restart(0..cluster.hosts);
        }
    }
}

/// The removed host does not return, which must not be taken as a shutdown of the cluster.
#[test]
fn simultaneous_restart_after_removing_a_host_loses_nothing() {
    for (seed, shape) in (1..).zip([(3, 1), (3, 1), (3, 2), (4, 1)]) {
        let mut cluster = Hosts::start(World::new(seed), shape, 10);
        cluster.hosts -= 1;
        cluster.signal(cluster.hosts);
        cluster.world.run(Duration::from_secs(5));
        cluster.restart(0..cluster.hosts);
    }
}

#[test]
fn simultaneous_restart_during_drains_loses_nothing() {
    for (seed, shape) in (1..).zip([(2, 3), (2, 4), (3, 3)]) {
        let mut cluster = Hosts::start(World::new(seed), shape, 60);
        for host in 0..cluster.hosts {
            let node = cluster.world.node(cluster.ports(host).end - 1).id();
            cluster.world.call(Request::Drain { node }).unwrap();
        }
        let members = &cluster.world.node(cluster.world.leader().unwrap()).map().members;
        assert!(members.iter().filter(|member| member.state == MemberState::Leaving).count() >= 2);
        cluster.restart(0..cluster.hosts);
    }
}

#[test]
fn simultaneous_restart_with_lowered_count_loses_nothing() {
    for (seed, shape) in (1..).zip([(2, 2), (2, 4), (3, 3)]) {
        let mut cluster = Hosts::start(World::new(seed), shape, 10);
        (0..cluster.hosts).for_each(|host| cluster.drain_last_node(host));
        cluster.count -= 1;
        (0..2).for_each(|_| cluster.restart(0..cluster.hosts));
    }
}

#[test]
fn restart_loses_nothing_if_other_hosts_lack_space_for_repair() {
    for (hosts, chunks) in [(2, 120), (3, 200)] {
        let world = World { memory: 4 << 20, ..World::new(7) };
        let mut cluster = Hosts::start(world, (hosts, 3), chunks);
        rolling_restart(&mut cluster);
        cluster.restart(0..hosts);
    }
}

#[test]
fn host_may_crash_as_soon_as_another_has_restarted() {
    for_each_shape(3, "", |cluster| {
        for host in 0..cluster.hosts {
            cluster.crash_and_restart(host);
            cluster.restart(host..host + 1);
        }
    });
}

#[test]
fn bootstrap_host_rejoins() {
    for_each_shape(3, "", |cluster| {
        cluster.bootstraps = true;
        cluster.crash_and_restart(0);
        cluster.restart(0..1);
    });
}

/// A draining node receives no new replicas and is not promoted to voter, so the nodes of a
/// stopping host do not hand off to each other.
#[test]
fn nodes_of_a_host_drain_together() {
    for_each_shape(2, "", |cluster| {
        for host in 0..2 {
            let ids: Vec<_> =
                cluster.ports(host).map(|port| cluster.world.node(port).id()).collect();
            cluster.signal(host);
            cluster.world.run(20 * world::DELAY);
            let map = cluster.world.node(cluster.world.leader().unwrap()).map();
            assert!(map.storage_nodes().all(|member| !ids.contains(&member.id)));
            cluster.world.run(Duration::from_secs(5));
            assert!(cluster.is_down(host), "the host's nodes did not all exit within 5 s");
            cluster.start_host(host);
            cluster.check();
        }
    });
}

#[test]
fn stopping_all_hosts_ends() {
    for_each_shape(2, "", |cluster| {
        (0..cluster.hosts).for_each(|host| cluster.signal(host));
        cluster.world.run_until("all have left", |world| world.nodes.is_empty());
    });
}
