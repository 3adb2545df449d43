//! Scripted cases of replica placement on machines with several nodes.

use bytes::Bytes;
use dfs_client::environment::Durability;
use dfs_client::{Call, Reply};
use dfs_node::node::Start;
use dfs_proto::health::{self, Code};
use dfs_proto::level::Level;
use dfs_proto::types::{ChunkHash, InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, OpReply};

use super::machine::{Machine, Settings, address};
use super::properties::{AMPLE_MEMORY, machines_with};
use super::site::{Outage, Site};
use super::writer::File;
use crate::calls::{create, delegated_create, name, rename, unlink, write};
use crate::with_seeds;
use crate::world::network::Speed;
use crate::world::{MILLISECOND, SECOND, World};

/// A healthy cluster with two nodes of the given memory on each machine.
fn cluster(seed: u64, memories: &[u64]) -> Site {
    cluster_in_zones(seed, memories, &[])
}

/// Like [`cluster`], with a `--zone` for the first machines.
fn cluster_in_zones(seed: u64, memories: &[u64], zones: &[&str]) -> Site {
    let speed = Speed { latency_ns: 200_000, jitter_ns: 200_000, ns_per_byte: 8 };
    let mut site = Site::new(World::new(seed, speed), false);
    (site.world.caches, site.world.writeback) = (true, true);
    for (number, &memory) in memories.iter().enumerate() {
        let peers = (0..memories.len()).map(|listed| address(listed, 0)).collect();
        let start = Start::Peers { peers, replicas: 2 };
        let zone = zones.get(number).copied().unwrap_or_default().into();
        let settings = Settings { start, count: 2, memory, zone, level: Level::OWN, linger: None };
        let mut machine = Machine::new(number, settings);
        machine.restart_after = Some(0);
        site.machines.insert(number, machine);
    }
    site.expect("the cluster", Site::is_ready);
    site.properties.cluster = site.leader().map(|leader| leader.map().cluster);
    site.expect("a healthy status", Site::may_lose_host);
    site
}

fn created(site: &mut Site, call: Call) -> InodeId {
    match site.call(call) {
        Ok(Reply::Op(OpReply::Entry { attributes, .. })) => attributes.ino,
        other => panic!("create returned {other:?}"),
    }
}

fn has_host_risk(site: &Site) -> bool {
    let problems = health::problems(&site.leader().expect("a leader").report(), None);
    problems.iter().any(|problem| problem.code == Code::HostRisk)
}

/// During the outage, only the nodes on the writer's own machine respond to it.
#[test]
fn fsync_waits_for_a_second_machine() {
    with_seeds(3, |seed| {
        let mut site = cluster(seed, &[AMPLE_MEMORY; 3]);
        site.files_left = u64::MAX;
        site.start_writers();
        for machine in 0..3 {
            let from = site.world.now + 2 * SECOND;
            site.planned_outages.push(Outage { machine, from, until: from + 1200 * MILLISECOND });
            site.run_for(4 * SECOND);
        }
        assert!(site.properties.synced.len() > 10);
        assert_eq!(site.coverage.percent("files", "synced"), 100.0);
    });
}

/// The node that gets space is usually not one of the chunk's placement targets.
#[test]
fn colocated_chunk_is_reported_at_once_and_moved_when_there_is_space() {
    with_seeds(6, |seed| {
        // Each small node has space for one chunk.
        let mut site = cluster(seed, &[AMPLE_MEMORY, 400 << 10, 400 << 10]);
        site.open_console();
        let hashes = ["a", "b", "c", "d", "e"].map(|text| {
            assert!(!has_host_risk(&site));
            let ino = created(&mut site, create(ROOT, text, NewKind::File, 0));
            let bytes = Bytes::from(site.world.random.bytes(256 << 10));
            site.call(write(ino, &bytes)).expect("the large machine has space");
            ChunkHash::of(&bytes)
        });
        let machines =
            |site: &Site| hashes.map(|hash| machines_with(&site.world, &site.machines, &hash));
        assert_eq!(machines(&site), [2, 2, 2, 2, 1]);
        assert!(has_host_risk(&site));
        site.call(unlink("a")).expect("the file exists");
        site.expect("the deletion", |site| machines(site)[0] == 0);
        assert!(site.wait(3, |site| !has_host_risk(site)), "no repair{}", site.describe());
        assert_eq!(machines(&site), [0, 2, 2, 2, 2]);
    });
}

/// Two addresses share a zone, like two containers on one machine.
#[test]
fn chunk_on_two_hosts_of_one_zone_is_reported() {
    let memories = [AMPLE_MEMORY, AMPLE_MEMORY, 400 << 10, 400 << 10];
    for zones in [&["a", "a"][..], &["a", "a", "b", "c"]] {
        with_seeds(3, |seed| {
            let mut site = cluster_in_zones(seed, &memories, zones);
            site.open_console();
            // Each of the four small nodes has space for one chunk.
            for text in ["a", "b", "c", "d", "e"] {
                assert!(!has_host_risk(&site));
                let ino = created(&mut site, create(ROOT, text, NewKind::File, 0));
                let bytes = Bytes::from(site.world.random.bytes(256 << 10));
                site.call(write(ino, &bytes)).expect("the large zone has space");
            }
            assert!(has_host_risk(&site));
            site.call(unlink("a")).expect("the file exists");
            site.expect("a replica in another zone", |site| !has_host_risk(site));
        });
    }
}

#[test]
fn journaled_rename_survives_the_departure_of_all_holders() {
    with_seeds(3, |seed| {
        let mut site = cluster(seed, &[AMPLE_MEMORY; 4]);
        site.world.durability = Durability::Buffered;
        site.open_caching_console();
        site.call(Call::Map).expect("the client learns the cluster's level");
        let parent = created(&mut site, delegated_create(ROOT, "work", NewKind::Directory));
        site.run_for(SECOND);
        let ino = created(&mut site, delegated_create(parent, "old", NewKind::File));
        let bytes = Bytes::from(site.world.random.bytes(100_000));
        let hash = ChunkHash::of(&bytes);
        site.call(write(ino, &bytes)).expect("a buffered write");
        site.world.dropped_kind = Some("Namespace");
        site.call(rename(parent, name("old"), name("new"))).expect("a journaled rename");
        let holders = site.world.nodes().filter(|(_, node)| node.chunks().contains(&hash));
        let holders: Vec<_> = holders.map(|(pid, _)| pid).collect();
        assert_eq!(holders.len(), 2);
        holders.into_iter().for_each(|pid| site.world.leave(pid));
        site.expect("the holders to leave", |site| site.world.nodes().count() == 6);
        site.world.dropped_kind = None;
        site.call(Call::Flush).expect("no change is lost");
        assert_eq!(machines_with(&site.world, &site.machines, &hash), 2);
        site.read_back(vec![File { parent, name: name("new"), bytes, begun: 0 }]);
    });
}
