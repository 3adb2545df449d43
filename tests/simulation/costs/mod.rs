//! Exact costs of operations in a simulated cluster: messages, bytes on the wire, Raft log entries
//! and stored bytes.
//!
//! Bulk requests transfer chunks; all others are control requests. Small writes are stored inline
//! in the metadata, until a client compacts them into a chunk.

mod access_times;
mod batching;
mod compression;
mod contention;
mod data_sets;
mod degraded;
mod delegated;
mod foreign_files;
mod links;
mod local_replicas;
mod locks;
mod overwrites;
mod prefetch;
mod quotas;
mod ranges;
mod read_ahead;
mod reserved_space;
mod rewrites;
mod round_trips;
mod scale;
mod scattered_changes;
mod seeks;
mod shared_files;
mod shared_reads;
mod short_lived;
mod shuffled;
mod space_holders;
mod speculation;
mod unlinked;
mod watched;
mod writeback;

use bytes::Bytes;
use dfs_client::environment::Durability;
use dfs_client::{Call, Counters, Located, Reply};
use dfs_node::node::{Node, Start};
use dfs_proto::cluster::placement;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, Cookie, InodeId, NodeId, ROOT};
use dfs_proto::wire::namespace::{
    AllocateMode, ChunkLocation, NewKind, Op, OpReply, Query, QueryReply, SeekTarget,
    SetAttributes, Source, WriteAt,
};

use crate::calls::name;
use crate::plan::Plan;
use crate::run::{Run, address};
use crate::world::network::{Pid, Speed};
use crate::world::process::Program;
use crate::world::{Compression, Death, MILLISECOND, SECOND, Sent};

const MIB: usize = 1 << 20;

/// A cluster without scheduled faults.
struct Cluster {
    run: Run,
    names: u32,
    /// The last client number used. Clients and nodes share one range of simulated hosts, so this
    /// starts high to leave room for nodes that join later.
    clients: usize,
}

/// Builds a create operation. A new file stays open. `write` also requests a write delegation.
fn create_op(parent: InodeId, text: &str, kind: NewKind, write: bool) -> Op {
    Op::Create {
        parent,
        name: name(text),
        mode: if kind == NewKind::Directory { 0o755 } else { 0o644 },
        keep_open: kind == NewKind::File,
        kind,
        uid: 0,
        gid: 0,
        exclusive: true,
        acquire_write: write,
        umask: 0,
    }
}

impl Cluster {
    fn new(seed: u64, nodes: usize) -> Cluster {
        Cluster::in_zones(seed, vec![""; nodes])
    }

    /// A cluster with one node per element of `zones`.
    fn in_zones(seed: u64, zones: Vec<&'static str>) -> Cluster {
        Cluster::with_memory(seed, zones, 256 << 20)
    }

    /// Like `in_zones`, with `memory` bytes per node.
    fn with_memory(seed: u64, zones: Vec<&'static str>, memory: u64) -> Cluster {
        Cluster::form(seed, zones, memory, false)
    }

    /// Like `with_memory`. With `uses_peer_list`, every node lists all others, as with `--peers`.
    fn form(seed: u64, zones: Vec<&'static str>, memory: u64, uses_peer_list: bool) -> Cluster {
        let speed = Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 };
        let plan = Plan {
            seed,
            nodes: vec![memory; zones.len()],
            uses_peer_list,
            replicas: 2,
            zones,
            clients: 1,
            speed,
            ..Plan::basic(0).without_faults()
        };
        let mut run = Run::new(plan, None);
        run.world.duplicate_rate = 0; // Duplicates would distort the counts.
        run.world.caches = false;
        run.form();
        // Raising the protocol level sends a new map to all nodes and clients, so wait for it.
        while run.world.nodes().any(|(_, node)| node.map().level < Level::OWN) {
            run.run_for(SECOND);
        }
        Cluster { run, names: 0, clients: 8 }
    }

    /// Starts a client, and lets it open its session and find the leader.
    fn client(&mut self) -> Pid {
        self.clients += 1;
        let client = self.run.start_client(self.clients);
        self.run.run_for(3 * SECOND);
        client
    }

    /// Like `client`, with caching enabled.
    fn caching_client(&mut self) -> Pid {
        self.run.world.caches = true;
        let client = self.client();
        self.run.world.caches = false;
        client
    }

    /// Makes the calls and returns the number of (control, bulk) requests that they caused. The
    /// calls may fail only with `NotFound`.
    fn requests_for(&mut self, client: Pid, calls: &[Call]) -> (u64, u64) {
        let before = self.counters(client);
        for call in calls {
            if let Err(status) = self.run.call(client, call.clone()) {
                assert_eq!(status, Status::NotFound, "{call:?}");
            }
        }
        self.requests_since(client, before)
    }

    /// Returns the number of control requests, bulk requests and log entries that `work` causes.
    fn costs(&mut self, client: Pid, work: impl FnOnce(&mut Cluster)) -> (u64, u64, u64) {
        let before = self.counters(client);
        let entries = self.entries();
        work(self);
        let (control, bulk) = self.requests_since(client, before);
        (control, bulk, self.entries() - entries)
    }

    /// Makes a call that must succeed.
    fn call(&mut self, client: Pid, call: Call) -> Reply {
        self.run.call_ok(client, call)
    }

    /// Executes a [`create_op`].
    fn add_inode(&mut self, client: Pid, create_op: Op) -> InodeId {
        match self.call(client, Call::Op(create_op)) {
            Reply::Op(OpReply::Entry { attributes, .. }) => attributes.ino,
            other => panic!("create returned {other:?}"),
        }
    }

    /// Creates a file in the root directory and leaves it open. Returns its inode and name.
    fn create(&mut self, client: Pid) -> (InodeId, String) {
        self.names += 1;
        let text = format!("file{}", self.names);
        (self.add_inode(client, create_op(ROOT, &text, NewKind::File, false)), text)
    }

    fn write(&mut self, client: Pid, ino: InodeId, offset: u64, bytes: &Bytes) {
        let call = Call::Write {
            ino,
            at: WriteAt::Offset(offset),
            bytes: bytes.clone(),
            kill_privileges: false,
        };
        self.call(client, call);
    }

    /// Closes a file and unlinks it from the root directory.
    fn unlink(&mut self, client: Pid, ino: InodeId, text: &str) {
        self.close(client, ino);
        self.call(client, Call::Op(Op::Unlink { parent: ROOT, name: name(text) }));
    }

    fn close(&mut self, client: Pid, ino: InodeId) {
        self.call(client, Call::Query(Query::Release { ino, sequence: 1 << 40 }));
    }

    fn read(&mut self, client: Pid, ino: InodeId, offset: u64, length: usize) -> Bytes {
        match self
            .call(client, Call::Read { ino, range: ByteRange { offset, length: length as u64 } })
        {
            Reply::Bytes(bytes) => bytes,
            other => panic!("read returned {other:?}"),
        }
    }

    fn locate(&mut self, client: Pid, ino: InodeId) -> Located {
        match self
            .call(client, Call::Locate { ino, range: ByteRange { offset: 0, length: 1 << 40 } })
        {
            Reply::Located(located) => located,
            other => panic!("locate returned {other:?}"),
        }
    }

    fn counters(&self, client: Pid) -> Counters {
        match &self.run.world.processes[&client].program {
            Program::Client(core) => core.counters(),
            Program::Mount(mount) => mount.client().counters(),
            _ => panic!("only clients have counters"),
        }
    }

    /// Number of (control, bulk) requests since `before`.
    fn requests_since(&self, client: Pid, before: Counters) -> (u64, u64) {
        let now = self.counters(client);
        (now.control_requests - before.control_requests, now.bulk_requests - before.bulk_requests)
    }

    fn sent(&self, pid: Pid, kind: &'static str) -> Sent {
        self.run.world.traffic.get(&(pid, kind)).copied().unwrap_or_default()
    }

    fn sent_by_all(&self, kind: &'static str) -> Sent {
        let of_kind = self.run.world.traffic.iter().filter(|((_, sent), _)| *sent == kind);
        of_kind.fold(Sent::default(), |sum, (_, sent)| Sent {
            frames: sum.frames + sent.frames,
            bytes: sum.bytes + sent.bytes,
        })
    }

    fn leader(&self) -> &Node {
        let (_, leader) = self
            .run
            .world
            .nodes()
            .find(|(_, node)| node.leader_term().is_some())
            .expect("a leader");
        leader
    }

    /// Number of Raft log entries, excluding the one that raises the protocol level. Some entries
    /// come from lease renewals and only record a session's watermarks: the numbers below which all
    /// its requests and uploads are complete.
    fn entries(&self) -> u64 {
        let namespace = self.leader().namespace();
        namespace.applied() - u64::from(namespace.level() > Level::OLDEST)
    }

    fn inline_bytes(&self) -> u64 {
        self.leader().namespace().usage().inline_bytes
    }

    /// Bytes of chunks on all nodes.
    fn stored(&self) -> u64 {
        self.run.world.nodes().map(|(_, node)| node.chunks().usage().stored).sum()
    }

    fn place(&self, hash: ChunkHash) -> Option<ChunkLocation> {
        self.leader().namespace().chunk_locations().find(|place| place.hash == hash)
    }

    fn pid_of(&self, node: NodeId) -> Pid {
        self.run.world.nodes().find(|(_, one)| one.id() == node).expect("a running node").0
    }

    fn node(&self, id: NodeId) -> &Node {
        self.run.world.processes[&self.pid_of(id)].as_node().expect("a node")
    }

    /// Runs until no chunks are stored, and returns the elapsed time.
    fn until_empty(&mut self, timeout: u64) -> u64 {
        let began = self.run.world.now;
        while self.stored() > 0 {
            assert!(
                self.run.world.now - began < timeout,
                "{} bytes are still stored",
                self.stored()
            );
            self.run.run_for(20 * MILLISECOND);
        }
        self.run.world.now - began
    }
}

fn content(seed: u64, length: usize) -> Bytes {
    Random::new(seed ^ 0xc057).bytes(length).into()
}

#[test]
fn reading_again_costs_one_control_request() {
    let mut cluster = Cluster::new(1, 3);
    let writer = cluster.client();
    let reader = cluster.client();
    let (ino, _) = cluster.create(writer);
    let bytes = content(1, MIB);
    cluster.write(writer, ino, 0, &bytes);
    assert_eq!(cluster.read(reader, ino, 0, MIB), bytes);
    cluster.run.run_for(3 * SECOND);
    let before = cluster.counters(reader);
    let sent = cluster.sent(reader, "Query");
    let answers = cluster.sent_by_all("Bytes");
    assert_eq!(cluster.read(reader, ino, 0, MIB), bytes);
    assert_eq!(cluster.requests_since(reader, before), (1, 0));
    let query = Sent { frames: sent.frames + 1, ..cluster.sent(reader, "Query") };
    assert_eq!(cluster.sent(reader, "Query"), query);
    assert!(query.bytes - sent.bytes < 128, "a query of {} bytes", query.bytes - sent.bytes);
    assert_eq!(cluster.sent_by_all("Bytes"), answers);
}

/// The calls made by `ls -l`, `stat`, `open`, `read` and `close`.
fn read_calls(ino: InodeId, text: &str) -> Vec<Call> {
    let query = |query| Call::Query(query);
    vec![
        query(Query::ReadDirectory { ino: ROOT, after: Cookie(0), limit: 512 }),
        query(Query::Attributes { ino: ROOT }),
        query(Query::Lookup { parent: ROOT, name: name(text) }),
        query(Query::Lookup { parent: ROOT, name: name("absent") }),
        query(Query::Attributes { ino }),
        query(Query::Open { ino, sequence: 1 }),
        Call::Read { ino, range: ByteRange { offset: 0, length: 128 << 10 } },
        Call::Read { ino, range: ByteRange { offset: 128 << 10, length: 2 << 20 } },
        query(Query::Release { ino, sequence: 2 }),
    ]
}

#[test]
fn cached_reads_cost_no_requests() {
    let mut cluster = Cluster::new(11, 3);
    let writer = cluster.client();
    let reader = cluster.caching_client();
    let (ino, text) = cluster.create(writer);
    cluster.write(writer, ino, 0, &content(1, MIB));
    cluster.close(writer, ino);
    let read_calls = read_calls(ino, &text);
    let first = cluster.requests_for(reader, &read_calls);
    println!("first: {first:?}");
    assert!(first.0 <= 4 && first.1 <= 2, "{first:?}");
    for _ in 0..5 {
        cluster.run.run_for(2 * SECOND);
        assert_eq!(cluster.requests_for(reader, &read_calls), (0, 0));
    }
}

#[test]
fn recall_costs_one_ack_and_keeps_other_entries_cached() {
    let mut cluster = Cluster::new(12, 3);
    let writer = cluster.client();
    let reader = cluster.caching_client();
    let (ino, text) = cluster.create(writer);
    cluster.write(writer, ino, 0, &content(1, MIB));
    let (other, _) = cluster.create(writer);
    cluster.close(writer, ino);
    let read_calls = read_calls(ino, &text);
    cluster.requests_for(reader, &read_calls);
    cluster.requests_for(reader, &[Call::Query(Query::Attributes { ino: other })]);
    let before = cluster.counters(reader);
    cluster.write(writer, ino, 0, &content(2, 4096));
    assert_eq!(
        cluster.requests_since(reader, before),
        (1, 0),
        "the reader only acknowledges the recall"
    );
    assert_eq!(cluster.read(reader, ino, 0, 4096), content(2, 4096));
    assert_eq!(
        cluster.requests_for(reader, &read_calls).0,
        1,
        "the read regained the delegation, so only the rest of the layout is fetched"
    );
    assert_eq!(cluster.requests_for(reader, &read_calls), (0, 0));
    assert_eq!(
        cluster.requests_for(reader, &[Call::Query(Query::Attributes { ino: other })]),
        (0, 0),
        "nothing else was recalled"
    );
    // An unlink invalidates that entry and the listing. Other entries stay cached.
    let before = cluster.counters(reader);
    cluster.call(writer, Call::Op(Op::Unlink { parent: ROOT, name: name(&text) }));
    assert_eq!(
        cluster.requests_since(reader, before).0,
        1,
        "one acknowledgment for the directory and the file"
    );
    let absent = |text: &str| Call::Query(Query::Lookup { parent: ROOT, name: name(text) });
    assert_eq!(cluster.requests_for(reader, &[absent("absent"), absent("never")]), (0, 0));
    assert_eq!(cluster.requests_for(reader, &[absent(&text), absent(&text)]), (1, 0));
}

#[test]
fn create_and_unlink_cost_two_requests_each_with_caching() {
    let mut cluster = Cluster::new(13, 3);
    let client = cluster.caching_client();
    let directory = create_op(ROOT, "directory", NewKind::Directory, false);
    let directory = cluster.add_inode(client, directory);
    let lookup = Call::Query(Query::Lookup { parent: directory, name: name("file") });
    assert_eq!(
        cluster.requests_for(client, std::slice::from_ref(&lookup)),
        (0, 0),
        "a lookup needs no request, because the new directory is known to be empty"
    );
    let before = cluster.counters(client);
    let ino = cluster.add_inode(client, create_op(directory, "file", NewKind::File, false));
    cluster.write(client, ino, 0, &content(1, 4096));
    cluster.close(client, ino);
    assert_eq!(
        cluster.requests_since(client, before),
        (2, 0),
        "create and write; the close is reported lazily"
    );
    assert_eq!(
        cluster.requests_for(client, &[lookup, Call::Query(Query::Attributes { ino })]),
        (0, 0)
    );
    let before = cluster.counters(client);
    cluster.call(client, Call::Op(Op::Unlink { parent: directory, name: name("file") }));
    cluster.run.run_for(SECOND);
    assert_eq!(
        cluster.requests_since(client, before),
        (2, 0),
        "one request unlinks, and one reports the earlier close"
    );
    assert_eq!(cluster.leader().namespace().usage().inodes, 2);
}

#[test]
fn reading_one_page_transfers_at_most_32_kib() {
    let mut cluster = Cluster::new(2, 3);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let bytes = content(2, MIB);
    cluster.write(writer, ino, 0, &bytes);
    for offset in [0, 4096, MIB / 2, MIB - 4096] {
        let reader = cluster.client();
        let before = cluster.counters(reader);
        let wire = cluster.sent_by_all("Bytes").bytes + cluster.sent(reader, "Get").bytes;
        assert_eq!(
            cluster.read(reader, ino, offset as u64, 4096),
            bytes.slice(offset..offset + 4096)
        );
        assert_eq!(cluster.requests_since(reader, before), (1, 1));
        let moved = cluster.sent_by_all("Bytes").bytes + cluster.sent(reader, "Get").bytes - wire;
        assert!(moved <= 32 << 10, "{moved} bytes for a page at {offset}");
    }
}

#[test]
fn equal_content_is_stored_once_per_replica() {
    let mut cluster = Cluster::new(3, 3);
    let one = cluster.client();
    let other = cluster.client();
    let total = 8 * MIB;
    let bytes = content(3, total);
    let files: Vec<_> =
        [one, one, other].into_iter().map(|client| (client, cluster.create(client).0)).collect();
    for (round, (client, ino)) in files.into_iter().enumerate() {
        let before = cluster.counters(client);
        cluster.write(client, ino, 0, &bytes);
        cluster.run.run_for(2 * SECOND);
        assert_eq!(cluster.stored(), 2 * total as u64, "after write {round}");
        let sent = cluster.counters(client).bulk_bytes_sent - before.bulk_bytes_sent;
        // A client skips chunks that it uploaded before, but does not know about other clients'
        // uploads.
        assert_eq!(
            sent,
            if round == 1 { 0 } else { 2 * total as u64 },
            "bytes sent by write {round}"
        );
    }
    assert_eq!(cluster.leader().namespace().usage().referenced_bytes, total as u64);
}

#[test]
fn a_small_write_costs_one_request_and_a_chunk_three() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let costs = |cluster: &mut Cluster, work: &dyn Fn(&mut Cluster)| {
        // Wait until earlier writes are compacted and the session's watermarks are logged.
        cluster.run.run_for(8 * SECOND);
        cluster.costs(client, work)
    };
    // (control requests, bulk requests, log entries)
    let small = costs(&mut cluster, &|cluster| cluster.write(client, ino, 0, &content(1, 4096)));
    assert_eq!(small, (1, 0, 1), "a small write is sent inline with its commit");
    let chunk = costs(&mut cluster, &|cluster| cluster.write(client, ino, 0, &content(2, MIB)));
    assert_eq!(chunk, (1, 2, 1), "a chunk goes to two nodes, then one commit");
    let brief = costs(&mut cluster, &|cluster| {
        let (ino, text) = cluster.create(client);
        cluster.write(client, ino, 0, &content(3, 4096));
        cluster.unlink(client, ino, &text);
    });
    assert_eq!(brief, (4, 0, 3), "create, write, close, unlink; closing is not logged");
    // Freeing the file takes one more entry, and the session's watermarks another.
    let after = costs(&mut cluster, &|cluster| {
        let (ino, text) = cluster.create(client);
        cluster.write(client, ino, 0, &content(3, 4096));
        cluster.unlink(client, ino, &text);
        cluster.run.run_for(8 * SECOND);
    });
    assert_eq!(
        after,
        (5, 0, 5),
        "the fifth request is a query by compaction, which finds the file deleted"
    );
}

#[test]
fn long_lived_small_files_are_compacted_in_batches() {
    let mut cluster = Cluster::new(5, 3);
    let client = cluster.client();
    let count = 200u64;
    let entries = cluster.entries();
    let before = cluster.counters(client);
    let inos: Vec<InodeId> = (0..count)
        .map(|index| {
            let (ino, _) = cluster.create(client);
            cluster.write(client, ino, 0, &content(100 + index, 4096));
            cluster.close(client, ino);
            ino
        })
        .collect();
    let written = cluster.entries() - entries;
    println!(
        "{count} files of 4 KiB: {written} entries while they were written, {} bytes inline",
        cluster.inline_bytes()
    );
    assert_eq!(cluster.inline_bytes(), count * 4096);
    assert!(written <= 2 * count + 3, "{written} entries");
    cluster.run.run_for(10 * SECOND);
    let (control, bulk) = cluster.requests_since(client, before);
    let all = cluster.entries() - entries;
    println!(
        "at rest: {all} entries, {control} control and {bulk} bulk requests, {} bytes inline",
        cluster.inline_bytes()
    );
    assert_eq!(cluster.inline_bytes(), 0);
    assert!(all <= 2 * count + 15, "{all} entries");
    assert!(
        control <= 3 * count + 10 && bulk <= 2 * count,
        "{control} control and {bulk} bulk requests"
    );
    assert_eq!(cluster.stored(), 2 * count * 4096);
    // The writer still has the data cached.
    let before = cluster.counters(client);
    assert_eq!(cluster.read(client, inos[7], 0, 4096), content(107, 4096));
    assert_eq!(cluster.requests_since(client, before).1, 0);
}

#[test]
fn content_of_ended_sessions_is_compacted_by_its_readers() {
    let mut cluster = Cluster::new(6, 3);
    let writer = cluster.client();
    let reader = cluster.client();
    let (ino, _) = cluster.create(writer);
    cluster.write(writer, ino, 0, &content(1, 4096));
    cluster.close(writer, ino);
    cluster.call(writer, Call::EndSession);
    cluster.run.run_for(8 * SECOND);
    assert_eq!(cluster.inline_bytes(), 4096);
    assert_eq!(cluster.read(reader, ino, 0, 4096), content(1, 4096));
    cluster.run.run_for(8 * SECOND);
    assert_eq!(cluster.inline_bytes(), 0);
    assert_eq!(cluster.read(reader, ino, 0, 4096), content(1, 4096));
}

#[test]
fn many_small_overwrites_are_compacted() {
    let mut cluster = Cluster::new(7, 3);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let mut expected = content(1, 256 << 10).to_vec();
    cluster.write(client, ino, 0, &Bytes::from(expected.clone()));
    for round in 0..700usize {
        let at = round * 7919 % (255 << 10);
        let patch = content(1000 + round as u64, 100);
        expected[at..at + 100].copy_from_slice(&patch);
        cluster.write(client, ino, at as u64, &patch);
        // Compaction does not start while the application writes, unless the slot (a 1 MiB section
        // of the file) has reached its extent limit. The next write then waits for the compaction.
        let pieces = cluster.locate(client, ino).extents.len();
        assert!(pieces <= limits::SLOT_EXTENTS_MAX, "{pieces} extents after {round} writes");
    }
    cluster.run.run_for(10 * SECOND);
    let located = cluster.locate(client, ino);
    let inline =
        located.extents.iter().filter(|extent| matches!(extent.source, Source::Inline(_))).count();
    println!(
        "{} extents at rest, {inline} inline, {} bytes inline",
        located.extents.len(),
        cluster.inline_bytes()
    );
    assert!(located.extents.len() <= limits::COMPACTION_EXTENTS_MIN);
    assert!(cluster.inline_bytes() <= (256 << 10) / limits::COMPACTION_INLINE_SHARE);
    let reader = cluster.client();
    assert_eq!(cluster.read(reader, ino, 0, 256 << 10), expected);
}

/// Finds data for a chunk whose placement changes when a fourth node joins.
fn content_that_moves(cluster: &Cluster, client: Pid) -> Option<Bytes> {
    let Program::Client(core) = &cluster.run.world.processes[&client].program else { return None };
    let old = core.map()?;
    let new = cluster.leader().map();
    if old.epoch == new.epoch
        || old.members.iter().any(|member| cluster.node(member.id).map().epoch != new.epoch)
    {
        return None;
    }
    (0..30).map(|seed| content(seed, 20_000)).find(|bytes| {
        let group = placement::group_of(&ChunkHash::of(bytes));
        placement::owners(old, group)
            .iter()
            .any(|owner| !placement::owners(new, group).contains(owner))
    })
}

#[test]
fn a_stale_map_costs_one_request() {
    let mut tried = 0;
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed, 3);
        let client = cluster.client();
        let (ino, _) = cluster.create(client);
        cluster.run.world.dropped_kind = Some("map notice");
        cluster.run.plan.nodes.push(256 << 20);
        cluster.run.start_node(3, Start::Join((0..3).map(address).collect()));
        let joined = |cluster: &Cluster| cluster.leader().map().members.len() == 4;
        let until = cluster.run.world.now + 5 * SECOND;
        while cluster.run.world.now < until
            && !(joined(&cluster) && content_that_moves(&cluster, client).is_some())
        {
            cluster.run.run_for(MILLISECOND / 5);
        }
        let Some(bytes) = content_that_moves(&cluster, client) else {
            continue;
        };
        let count = |cluster: &Cluster, kind| cluster.sent(client, kind).frames;
        let before = ["Map", "Put", "Namespace"].map(|kind| count(&cluster, kind));
        let epoch = cluster.leader().map().epoch;
        let began = cluster.run.world.now;
        cluster.write(client, ino, 0, &bytes);
        let took = (cluster.run.world.now - began) / 1000;
        let after = ["Map", "Put", "Namespace"].map(|kind| count(&cluster, kind));
        if cluster.leader().map().epoch != epoch {
            continue; // Two map changes cost two requests.
        }
        if after[0] == before[0] {
            continue; // The client had just requested the map.
        }
        println!("seed {seed}: maps, puts, commits {before:?} -> {after:?}, {took} us");
        assert_eq!(after[0] - before[0], 1, "one request for the map");
        assert!(
            (3..=4).contains(&(after[1] - before[1])),
            "two puts, plus retries of those refused"
        );
        assert_eq!(after[2] - before[2], 1, "one commit");
        tried += 1;
        if tried == 3 {
            return;
        }
    }
    panic!("only {tried} seeds had a client with a stale map");
}

#[test]
fn corrupt_replica_is_skipped_and_repaired() {
    let mut cluster = Cluster::new(8, 3);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let bytes = content(8, MIB);
    cluster.write(writer, ino, 0, &bytes);
    let hash = ChunkHash::of(&bytes);
    let holders = cluster.place(hash).expect("the chunk is referenced").holders;
    assert_eq!(holders.len(), 2);
    let bad = holders[0];
    let pid = cluster.pid_of(bad);
    let node = cluster
        .run
        .world
        .processes
        .get_mut(&pid)
        .and_then(|process| process.as_node_mut())
        .expect("a node");
    assert!(node.chunks_mut().flip_bit(&hash, 12345));
    // Readers choose among the holders, so one will eventually hit the corrupt replica.
    for round in 0.. {
        let reader = cluster.client();
        assert_eq!(cluster.read(reader, ino, 0, MIB), bytes);
        cluster.run.run_for(10 * MILLISECOND);
        if cluster.sent(reader, "Suspect").frames > 0 {
            assert_eq!(
                (cluster.sent(reader, "Suspect").frames, cluster.sent(reader, "Get").frames),
                (1, 2)
            );
            break;
        }
        assert!(round < 30, "no reader hit the corrupt replica");
    }
    // The replica is dropped immediately and rebuilt on a placement target, here the same node.
    cluster.run.run_for(2 * SECOND);
    for holder in cluster.place(hash).expect("the chunk is referenced").holders {
        let range = ByteRange { offset: 0, length: MIB as u64 };
        assert_eq!(
            cluster.node(holder).chunks().get(&hash, range).expect("a replica").bytes,
            bytes
        );
    }
    assert_eq!(cluster.place(hash).expect("the chunk is referenced").holders.len(), 2);
    let reader = cluster.client();
    assert_eq!(cluster.read(reader, ino, 0, MIB), bytes);
    assert_eq!(cluster.sent(reader, "Get").frames, 1);
}

#[test]
fn either_holder_may_die_right_after_a_write() {
    for (seed, which) in [(1, 0), (1, 1), (2, 0), (2, 1), (3, 0), (3, 1)] {
        let mut cluster = Cluster::new(seed, 3);
        let writer = cluster.client();
        let (ino, _) = cluster.create(writer);
        let large = content(seed, MIB);
        let small = content(seed + 1, 4096);
        cluster.write(writer, ino, MIB as u64, &small);
        cluster.write(writer, ino, 0, &large);
        let holders =
            cluster.place(ChunkHash::of(&large)).expect("the chunk is referenced").holders;
        let pid = cluster.pid_of(holders[which]);
        cluster.run.world.kill(pid, if seed == 3 { Death::PowerLoss } else { Death::Killed });
        // Read immediately; `Cluster::client` would wait a few seconds.
        cluster.clients += 1;
        let reader = cluster.run.start_client(cluster.clients);
        assert_eq!(cluster.read(reader, ino, 0, MIB), large, "seed {seed}, holder {which}");
        assert_eq!(
            cluster.read(reader, ino, MIB as u64, MIB),
            small,
            "seed {seed}, holder {which}"
        );
    }
}

#[test]
fn deleted_space_is_free_within_a_second() {
    let mut cluster = Cluster::new(9, 3);
    let client = cluster.client();
    let (ino, text) = cluster.create(client);
    cluster.write(client, ino, 0, &content(9, 4 * MIB));
    cluster.run.run_for(3 * SECOND);
    assert_eq!(cluster.stored(), 8 * MIB as u64);
    cluster.unlink(client, ino, &text);
    let took = cluster.until_empty(SECOND);
    println!("free after {} ms", took / MILLISECOND);
}

#[test]
fn audit_frees_space_after_lost_deletion() {
    let mut cluster = Cluster::new(10, 3);
    let client = cluster.client();
    let (ino, text) = cluster.create(client);
    cluster.write(client, ino, 0, &content(10, 4 * MIB));
    cluster.run.run_for(3 * SECOND);
    cluster.run.world.dropped_kind = Some("DeleteUploads");
    cluster.unlink(client, ino, &text);
    // The audit is each node's periodic scan for unreferenced chunks. Allow two cycles: the current
    // scan may have just passed a chunk, and the next scan may reach it last.
    let took = cluster.until_empty(2 * limits::AUDIT_CYCLE.as_nanos() as u64);
    println!("free after {} s", took / SECOND);
    let lost = cluster.sent_by_all("DeleteUploads").frames;
    assert!(lost > 0, "the test must drop at least one deletion request");
}
