//! Metadata grows in a cluster whose metadata nodes are already full of chunks.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_node::node::Node;
use dfs_proto::health::{self, Code};
use dfs_proto::level::Level;
use dfs_proto::limits::METADATA_NODES_MAX;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Query, WriteAt};

use crate::calls::{create, create_delegated, create_file, unlink};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

const MIB: u64 = 1 << 20;
const CHUNK_BYTES: u64 = 128 << 10;
/// Symbolic links that are created together. They take about 130 KiB of metadata.
const LINKS: u64 = 32;

struct Cluster {
    run: Run,
    client: Pid,
    /// A large file.
    file: InodeId,
    chunks: Vec<ChunkHash>,
    links: u64,
}

fn content(index: usize) -> Bytes {
    Random::new(index as u64).bytes(CHUNK_BYTES as usize).into()
}

impl Cluster {
    /// A cluster with nodes of the given sizes in MiB, and a file that takes `percent` of it.
    fn filled(sizes: &[u64], zones: &[&'static str], replicas: u8, percent: u64) -> Cluster {
        let plan = Plan {
            nodes: sizes.iter().map(|size| size * MIB).collect(),
            zones: zones.to_vec(),
            replicas,
            speed: Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 },
            metadata_nodes: METADATA_NODES_MAX,
            older_nodes: 0,
            clients: 0,
            batches: true,
            ..Plan::basic(0).without_faults()
        };
        let mut run = Run::new(plan, None);
        run.form();
        run.run_until(30 * SECOND, "raising the level", |run| {
            (run.level() < Level::OWN).then(String::new)
        });
        let client = run.start_client(0);
        let file = create_file(&mut run, client, "file");
        let mut chunks = Vec::new();
        while run.namespace().space().used * 100 < run.namespace().capacity() * percent {
            let bytes = content(chunks.len());
            chunks.push(ChunkHash::of(&bytes));
            let write = Call::Write { ino: file, at: WriteAt::End, bytes, kill_privileges: false };
            run.call(client, write).expect("the file fits");
        }
        Cluster { run, client, file, chunks, links: 0 }
    }

    fn leader(&self) -> &Node {
        let mut nodes = self.run.world.nodes().map(|(_, node)| node);
        nodes.find(|node| node.leader_term().is_some()).expect("a leader")
    }

    /// Creates links until the metadata has this size, and checks the nodes' memory all along.
    fn grow_metadata_to(&mut self, bytes: u64) -> Result<(), Status> {
        while self.run.namespace().usage().namespace_bytes < bytes {
            let link = |number| {
                let target = format!("{number:04000}").into_bytes();
                create(ROOT, &format!("link{number}"), NewKind::Symlink { target }, 0)
            };
            let calls = (self.links..self.links + LINKS).map(link);
            let tokens: Vec<u64> = calls.map(|call| self.run.send(self.client, call)).collect();
            self.links += LINKS;
            let results: Vec<_> = tokens.into_iter().map(|token| self.run.wait(token)).collect();
            self.run.run_for(20 * MILLISECOND);
            self.assert_within(|memory| memory + memory / 16 + 3 * MIB / 2);
            results.into_iter().try_for_each(|result| result.map(drop))?;
        }
        Ok(())
    }

    fn assert_within(&self, limit: impl Fn(u64) -> u64) {
        for (_, node) in self.run.world.nodes() {
            let Some(member) = node.map().member(node.id()) else { continue };
            let (used, memory) = (node.used_bytes(), member.memory);
            assert!(used <= limit(memory), "a node with {memory} bytes uses {used}");
        }
    }

    /// Checks that chunks stop moving, and that each has all its replicas, in distinct zones.
    fn assert_settles(&mut self) {
        self.run.run_for(10 * SECOND);
        let copied = self.run.namespace().copied_bytes();
        // Long enough for an idle scan.
        self.run.run_for(35 * SECOND);
        assert_eq!(self.run.namespace().copied_bytes(), copied, "chunks keep moving");
        let map = self.leader().map();
        for hash in &self.chunks {
            let holders = self.run.world.nodes().filter(|(_, node)| node.chunks().contains(hash));
            let zones = holders.filter_map(|(_, node)| Some(&map.member(node.id())?.zone));
            assert_eq!(BTreeSet::from_iter(zones).len(), usize::from(map.replicas), "{hash}");
        }
    }

    fn assert_file_is_intact(&mut self) {
        for index in 0..self.chunks.len() {
            let range = ByteRange { offset: index as u64 * CHUNK_BYTES, length: CHUNK_BYTES };
            let read = self.run.call(self.client, Call::Read { ino: self.file, range });
            assert!(matches!(read, Ok(Reply::Bytes(bytes)) if bytes == content(index)), "{index}");
        }
    }

    fn is_reported_full(&self) -> bool {
        let problems = health::problems(&self.leader().report(), None);
        problems.iter().any(|problem| problem.code == Code::Full)
    }
}

#[test]
fn small_node_sheds_chunks_and_takes_them_back() {
    for (replicas, sizes) in [(1, &[24, 24, 24, 24, 8][..]), (2, &[24, 24, 8])] {
        let mut cluster = Cluster::filled(sizes, &[], replicas, 64);
        assert_eq!(cluster.grow_metadata_to(6 * MIB), Ok(()));
        cluster.assert_settles();
        cluster.assert_within(|memory| memory + memory / 64);
        let shed = cluster.run.namespace().copied_bytes();
        assert!((MIB..7 * MIB).contains(&shed), "{shed} bytes were moved");
        let unlinks = (0..cluster.links).map(|number| unlink(&format!("link{number}")));
        cluster.run.call_all(cluster.client, unlinks);
        cluster.run.run_for(35 * SECOND);
        cluster.assert_settles();
        assert!(cluster.run.namespace().copied_bytes() > shed + MIB / 2, "no rebalancing");
        cluster.assert_file_is_intact();
    }
}

/// The capacity is nearly unaffected by metadata, because so few of the nodes hold it.
#[test]
fn metadata_nodes_of_a_large_cluster_stay_within_budget() {
    let mut cluster = Cluster::filled(&[4; 40], &[], 2, 75);
    assert_eq!(cluster.grow_metadata_to(3 * MIB), Ok(()));
    cluster.assert_settles();
    cluster.assert_within(|memory| memory + memory / 64);
    assert!(!cluster.is_reported_full());
    cluster.assert_file_is_intact();
}

/// Changes that a mount has acknowledged must not be refused later.
#[test]
fn journaled_creates_wait_for_shedding() {
    let mut cluster = Cluster::filled(&[24, 24, 8], &[], 2, 60);
    let run = &mut cluster.run;
    (run.world.caches, run.world.writeback) = (true, true);
    let mount = run.start_client(1);
    let directory = create_delegated(run, mount, ROOT, "work", NewKind::Directory);
    for number in 0..1500 {
        let link = NewKind::Symlink { target: vec![b'x'; 4000] };
        create_delegated(run, mount, directory, &number.to_string(), link);
    }
    run.call(mount, Call::Flush).expect("no change is lost");
    assert_eq!(run.list(cluster.client, directory).map(|entries| entries.len()), Ok(1500));
    cluster.assert_settles();
    cluster.assert_within(|memory| memory + memory / 64);
}

#[test]
fn shedding_continues_after_a_failover() {
    let mut cluster = Cluster::filled(&[24, 24, 24, 8, 8], &[], 2, 48);
    assert_eq!(cluster.grow_metadata_to(6 * MIB), Ok(()));
    let crash = Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND };
    cluster.run.begin(crash);
    cluster.run.run_for(10 * SECOND);
    assert_eq!(cluster.grow_metadata_to(7 * MIB), Ok(()));
    cluster.run.run_for(30 * SECOND);
    cluster.assert_settles();
    cluster.assert_within(|memory| memory + memory / 64);
    cluster.assert_file_is_intact();
}

/// The small node has the only replicas outside the large zone.
#[test]
fn metadata_is_refused_until_a_deletion_if_no_chunk_can_move() {
    let mut cluster = Cluster::filled(&[24, 24, 8], &["a", "a", "b"], 2, 25);
    assert_eq!(cluster.grow_metadata_to(6 * MIB), Err(Status::NoSpace));
    cluster.assert_settles();
    assert!(cluster.is_reported_full());
    cluster.assert_file_is_intact();
    let close = Call::Query(Query::Release { ino: cluster.file, sequence: 1 << 40 });
    cluster.run.call(cluster.client, close).expect("a close");
    cluster.run.call(cluster.client, unlink("file")).expect("deletions work");
    assert_eq!(cluster.grow_metadata_to(6 * MIB), Ok(()));
    assert!(!cluster.is_reported_full());
}

#[test]
fn metadata_alone_does_not_overfill_a_tiny_node() {
    let mut cluster = Cluster::filled(&[24, 24, 4], &[], 2, 10);
    assert_eq!(cluster.grow_metadata_to(8 * MIB), Err(Status::NoSpace));
    assert!(cluster.run.namespace().usage().namespace_bytes > 4 * MIB);
    cluster.run.call(cluster.client, unlink("link0")).expect("deletions work");
}
