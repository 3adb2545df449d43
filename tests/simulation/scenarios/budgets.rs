//! Workloads that exceed the state machines' batch sizes and work budgets. Work that spans several
//! batches must give the same result as a single batch, and must finish: the tests delete
//! everything and check that the cluster is empty.
//!
//! Each test's doc comment names the limits that it exceeds, and `tests/tidy/budgets.rs` reads
//! those names. A slot is a 1 MiB section of a file, and a fork is a copy-on-write clone of a
//! directory.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_node::namespace::Command;
use dfs_proto::level::Level;
use dfs_proto::limits::{self, COMMAND_VISITS_MAX, SLOT_BYTES};
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId, ROOT, SessionId, UploadId};
use dfs_proto::wire::namespace::{
    AllocateMode, LockWait, NewKind, Op, OpReply, Query, QueryReply, RenameMode, SeekTarget,
    SetAttributes, SetLock, WriteAt,
};
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use crate::calls::{create, create_delegated, fork, name, remove_tree, unlink};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::run::checks::why_not_converged;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

struct Cluster {
    run: Run,
    /// A client with caching and writeback.
    caching: Pid,
    /// A client without caching.
    plain: Pid,
}

impl Cluster {
    /// One node suffices for most budgets, and applies each entry only once.
    fn single() -> Self {
        Cluster::new(vec![4 << 30])
    }

    /// The first three nodes are metadata nodes, and the rest are data nodes.
    fn new(nodes: Vec<u64>) -> Self {
        let speed = Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 };
        let replicas = nodes.len().min(2) as u8;
        let drawn = Plan::basic(0).without_faults();
        let plan =
            Plan { nodes, replicas, speed, metadata_nodes: 3, clients: 0, batches: true, ..drawn };
        let mut run = Run::new(plan, None);
        run.form();
        let plain = run.start_client(0);
        (run.world.caches, run.world.writeback) = (true, true);
        let caching = run.start_client(1);
        run.run_until(30 * SECOND, "raising the level", |run| {
            (run.level() < Level::OWN).then(String::new)
        });
        run.run_for(2 * SECOND);
        Cluster { run, caching, plain }
    }

    fn call(&mut self, call: Call) -> Reply {
        self.run.call_ok(self.plain, call)
    }

    fn directory(&mut self, parent: InodeId, text: &str) -> InodeId {
        create_delegated(&mut self.run, self.caching, parent, text, NewKind::Directory)
    }

    /// Creates inodes named 0, 1, 2, ... through the caching client.
    fn populate(&mut self, parent: InodeId, count: usize, kind: NewKind) -> Vec<InodeId> {
        let Cluster { run, caching, .. } = self;
        let make = |index: usize| {
            create_delegated(run, *caching, parent, &index.to_string(), kind.clone())
        };
        (0..count).map(make).collect()
    }

    fn flush(&mut self) {
        self.run.call(self.caching, Call::Flush).expect("a flush");
    }

    fn fork(&mut self, source: InodeId) -> InodeId {
        ino_of(self.call(fork(source, ROOT, name("fork"))))
    }

    fn lookup(&mut self, parent: InodeId, text: &str) -> InodeId {
        ino_of(self.call(Call::Query(Query::Lookup { parent, name: name(text) })))
    }

    fn count_entries(&mut self, ino: InodeId) -> usize {
        match self.call(Call::Op(Op::Measure(ino))) {
            Reply::Op(OpReply::Totals(totals)) => totals.names as usize,
            other => panic!("no totals in {other:?}"),
        }
    }

    fn assert_content(&mut self, client: Pid, ino: InodeId, offset: u64, expected: &[u8]) {
        let range = ByteRange { offset, length: expected.len() as u64 };
        let read = self.run.call(client, Call::Read { ino, range }).expect("a read");
        assert!(matches!(read, Reply::Bytes(bytes) if bytes == expected), "{ino} at {offset}");
    }

    fn kill_leader(&mut self) {
        self.run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
    }

    fn wait_for_convergence(&mut self) {
        for _ in 0..150 {
            self.run.run_for(SECOND);
            if why_not_converged(&self.run.world, &self.run.expected()).is_none() {
                return;
            }
        }
        panic!("{:?}", why_not_converged(&self.run.world, &self.run.expected()));
    }

    fn assert_all_is_freed(mut self) {
        self.run.fsck(self.plain);
        self.run.delete_everything(self.plain);
    }
}

fn ino_of(reply: Reply) -> InodeId {
    match reply {
        Reply::Op(OpReply::Entry { attributes, .. })
        | Reply::Query(QueryReply::Attributes(attributes)) => attributes.ino,
        other => panic!("no inode in {other:?}"),
    }
}

/// Bytes that differ for each `key`.
fn content(key: u64, length: usize) -> Bytes {
    Bytes::from((!key).to_le_bytes().repeat(length.div_ceil(8))).slice(..length)
}

fn write(ino: InodeId, offset: u64, bytes: Bytes) -> Call {
    Call::Write { ino, at: WriteAt::Offset(offset), bytes, kill_privileges: false }
}

fn truncate(ino: InodeId, size: u64) -> Call {
    let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
    Call::Op(Op::SetAttributes { ino, set, required_owner: None })
}

fn lock(ino: InodeId, key: u64, mode: Option<LockMode>, wait: LockWait) -> Call {
    let kind = LockKind::Fcntl;
    let range = LockRange::WHOLE;
    Call::Lock { ino, lock: SetLock { kind, key, range, mode, wait, pid: 1 } }
}

/// Exceeds `READDIR_ENTRIES_MAX`, `GRANTS_MAX`, `unshare::UNSHARED_MAX`, `freeze::FROZEN_MAX`,
/// `usage::COUNTED_MAX`, `orphans::VISITS_MAX` and `orphans::FREED_MAX`.
#[test]
fn directories_at_each_budget_are_listed_counted_forked_and_freed() {
    let budgets = [64, limits::READDIR_ENTRIES_MAX, COMMAND_VISITS_MAX, 4 * COMMAND_VISITS_MAX];
    for count in budgets.into_iter().flat_map(|budget| budget - 1..=budget + 1) {
        let mut cluster = Cluster::single();
        let top = cluster.directory(ROOT, "top");
        cluster.populate(top, count, NewKind::File);
        assert_eq!(cluster.count_entries(top), count);
        let copy = cluster.fork(top);
        assert_eq!(cluster.run.list(cluster.caching, copy).unwrap().len(), count);
        cluster.call(Call::Op(Op::Unlink { parent: copy, name: name("0") }));
        assert_eq!(cluster.count_entries(copy), count - 1);
        assert_eq!(cluster.run.list(cluster.plain, top).unwrap().len(), count);
        cluster.assert_all_is_freed();
    }
}

/// Exceeds `JOURNAL_ENTRIES_MAX`, `DELEGATED_DIRECTORIES_MAX` and `subtrees::VISITS_PER_ITERATION`.
#[test]
fn directories_exceed_delegation_limit() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let count = limits::DELEGATED_DIRECTORIES_MAX + 100;
    for directory in cluster.populate(top, count, NewKind::Directory) {
        cluster.populate(directory, 1, NewKind::File);
    }
    let copy = cluster.fork(top);
    assert_eq!(cluster.count_entries(copy), 2 * count);
    cluster.assert_all_is_freed();
}

/// Exceeds `CLIENT_DELEGATIONS_MAX`, `CLIENT_GIVE_UP_MAX` and `inode_allocator::BLOCK_MAX`.
#[test]
fn files_exceed_client_cache() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let count = limits::CLIENT_DELEGATIONS_MAX + 2 * limits::CLIENT_GIVE_UP_MAX;
    let files = cluster.populate(top, count, NewKind::File);
    assert_eq!(cluster.count_entries(top), count);
    assert_eq!(cluster.run.list(cluster.caching, top).unwrap().len(), count);
    for ino in [files[0], files[count - 1]] {
        cluster.call(write(ino, 0, content(1, 8)));
        cluster.assert_content(cluster.caching, ino, 0, &content(1, 8));
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `ancestry::VISITS_MAX`, `fsck::PARENTS_MAX` and `directory::DEPTH_MAX`.
#[test]
fn deep_trees_are_forked_or_refused_and_freed() {
    for depth in [520, 4100] {
        let mut cluster = Cluster::single();
        let top = cluster.directory(ROOT, "top");
        let bottom = (0..depth).fold(top, |parent, _| cluster.directory(parent, "d"));
        cluster.populate(bottom, 1, NewKind::File);
        match cluster.run.call(cluster.plain, fork(top, ROOT, name("fork"))) {
            Ok(copy) => assert_eq!(cluster.count_entries(ino_of(copy)), depth + 1),
            Err(status) => assert_eq!((status, depth), (Status::Loop, 4100)),
        }
        let from_name = name("top");
        let to_name = name("circle");
        let mode = RenameMode::Replace;
        let cycle = Op::Rename { from_parent: ROOT, from_name, to_parent: bottom, to_name, mode };
        assert!(cluster.run.call(cluster.plain, Call::Op(cycle)).is_err());
        if depth > 1000 {
            // End the caching client's session. Otherwise deleting the tree would recall its
            // delegations one level at a time, at 0.2 s per level.
            cluster.run.call(cluster.caching, Call::EndSession).unwrap();
        }
        cluster.assert_all_is_freed();
    }
}

/// Exceeds `snap_dir::WITH_SNAPSHOTS_MAX` and `snap_dir::PATH_VISITS_MAX`.
#[test]
fn all_directories_with_snapshots_are_listed_with_their_paths() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let directories = cluster.populate(top, 400, NewKind::Directory);
    cluster.flush();
    for &ino in &directories {
        let parent = ino_of(cluster.call(Call::Op(Op::OpenSnapshots(ino))));
        cluster.call(fork(ino, parent, name("snapshot")));
    }
    let mut listed = 0;
    let mut after = InodeId(0);
    while let Reply::Query(QueryReply::Snapshots(found)) =
        cluster.call(Call::Query(Query::Snapshots(after)))
        && !found.is_empty()
    {
        for one in found {
            assert_eq!(one.path, format!("/top/{listed}"));
            (listed, after) = (listed + 1, one.snapshots);
        }
    }
    assert_eq!(listed, directories.len());
    cluster.assert_all_is_freed();
}

/// Exceeds `truncate::TRUNCATE_VISITS_MAX`, `PENDING_TRUNCATIONS_MAX`, `query::SLOTS_VISITED_MAX`
/// and `seek::VISITS_MAX`, and the budgets of copying, freezing, unsharing and punching slots.
#[test]
fn a_file_with_many_slots_is_copied_forked_punched_and_truncated() {
    const SLOTS: u64 = 4 * COMMAND_VISITS_MAX as u64 + 10;
    let mut cluster = Cluster::single();
    let plain = cluster.plain;
    let length = SLOTS * SLOT_BYTES;
    let kill_privileges = false;
    let top = cluster.run.create(plain, ROOT, "top", NewKind::Directory);
    let [from, to] = ["from", "to"].map(|text| cluster.run.create(plain, top, text, NewKind::File));
    let writes = (0..SLOTS).map(|slot| write(from, slot * SLOT_BYTES, content(slot, 8)));
    cluster.run.call_all(plain, writes);
    cluster.call(Call::Copy { from, from_offset: 0, to, to_offset: 0, length, kill_privileges });
    let copy = cluster.fork(top);
    let forked = cluster.lookup(copy, "to");
    cluster.call(write(forked, length, content(SLOTS, 8)));
    for slot in 0..=SLOTS {
        cluster.assert_content(plain, forked, slot * SLOT_BYTES, &content(slot, 8));
    }
    let range = ByteRange { offset: 0, length };
    let mode = AllocateMode::Punch;
    cluster.call(Call::Allocate { ino: forked, range, mode, kill_privileges });
    // Each truncation is at a higher offset than the last, so it does not replace a pending one.
    let mut calls = vec![truncate(to, 0)];
    calls.extend(
        (0..2 * limits::PENDING_TRUNCATIONS_MAX as u64)
            .flat_map(|slot| [truncate(from, slot * SLOT_BYTES), truncate(from, length)]),
    );
    calls.extend([from, to].map(|ino| write(ino, length, content(SLOTS, 8))));
    calls.into_iter().for_each(|call| _ = cluster.call(call));
    for ino in [to, from, forked] {
        let seek_reply = cluster.call(Call::Seek { ino, offset: 0, what: SeekTarget::Data });
        let expected = QueryReply::Sought { offset: length, found: true };
        assert!(matches!(&seek_reply, Reply::Query(reply) if *reply == expected), "{seek_reply:?}");
        let located = cluster.call(Call::Locate { ino, range });
        let Reply::Located(located) = located else { panic!("{located:?}") };
        let is_hole = |source: &_| matches!(source, dfs_proto::wire::namespace::Source::Hole);
        assert!(located.extents.iter().all(|extent| is_hole(&extent.source)));
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `WRITEBACK_COMMITS_MAX`, `COMMIT_PATCHES_MAX`, `COMMIT_BYTES_MAX`, `BATCH_BYTES_MAX`,
/// `ACQUIRED_INODES_MAX`, `LAYOUTS_ANSWER_MAX` and the size thresholds between the write paths.
#[test]
fn many_files_are_written_back_and_read_ahead() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let sizes = [
        limits::INLINE_KEPT_BYTES_MAX,
        limits::INLINE_WRITE_BYTES_MAX,
        limits::WRITEBACK_PACK_BYTES_MAX,
        limits::WRITEBACK_WRITE_BYTES_MAX,
    ];
    let sizes = sizes.into_iter().flat_map(|size| size - 1..=size + 1);
    let mut files = Vec::new();
    for (index, size) in sizes.chain([1000; 2 * limits::WRITEBACK_COMMITS_MAX]).enumerate() {
        let Cluster { run, caching, .. } = &mut cluster;
        let ino = create_delegated(run, *caching, top, &index.to_string(), NewKind::File);
        run.call(*caching, write(ino, 0, content(ino.0, size))).unwrap();
        files.push((ino, content(ino.0, size).to_vec()));
    }
    // Other clients read all files and patch them: first one long range, then many short ones.
    for (client, runs, length) in [(2, 1, 12_000), (3, 20, 8), (4, 0, 0)] {
        cluster.run.run_for(3 * SECOND);
        let client = cluster.run.start_client(client);
        cluster.run.list(client, top).unwrap();
        files.iter().for_each(|(ino, bytes)| cluster.assert_content(client, *ino, 0, bytes));
        for (ino, bytes) in &mut files {
            bytes.resize(bytes.len().max(length), 0);
            for offset in (0..runs).map(|run| 500 * run) {
                let patch = content(ino.0 + runs as u64, length);
                bytes[offset..][..length].copy_from_slice(&patch);
                cluster.run.call(client, write(*ino, offset as u64, patch)).unwrap();
            }
        }
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `EXTENTS_INLINE_BYTES_MAX`.
#[test]
fn inline_data_exceeds_one_reply() {
    let mut cluster = Cluster::single();
    let plain = cluster.plain;
    let size = limits::INLINE_WRITE_BYTES_MAX;
    let kill_privileges = false;
    let [from, to] =
        ["from", "to"].map(|text| cluster.run.create(plain, ROOT, text, NewKind::File));
    let slots = (2 * limits::EXTENTS_INLINE_BYTES_MAX / size) as u64 + 1;
    let writes = (0..slots).map(|slot| write(from, slot * SLOT_BYTES, content(slot, size)));
    cluster.run.call_all(plain, writes);
    assert!(cluster.run.namespace().usage().inline_bytes > limits::EXTENTS_INLINE_BYTES_MAX as u64);
    let length = slots * SLOT_BYTES;
    cluster.call(Call::Copy { from, from_offset: 0, to, to_offset: 0, length, kill_privileges });
    for slot in 0..slots {
        cluster.assert_content(cluster.caching, to, slot * SLOT_BYTES, &content(slot, size));
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `CHUNK_ITEMS_MAX`, `repair::PULLS_MAX`, `storage::MISSING_MAX` and
/// `storage::READ_MISSES_MAX`.
#[test]
fn lost_chunks_exceed_one_message() {
    const SIZE: usize = limits::INLINE_WRITE_BYTES_MAX + 1;
    // One metadata node and one data node store all chunks.
    let mut cluster = Cluster::new(vec![1 << 30, 0, 0, 1 << 30]);
    let plain = cluster.plain;
    let count = limits::CHUNK_ITEMS_MAX as u64 + 100;
    let ino = cluster.run.create(plain, ROOT, "file", NewKind::File);
    let writes = (0..count).map(|slot| write(ino, slot * SLOT_BYTES, content(slot, SIZE)));
    cluster.run.call_all(plain, writes);
    for host in [0, 3] {
        let chunks = cluster.run.world.node_on_mut(host).unwrap().chunks_mut();
        assert_eq!(chunks.usage().chunks, count);
        for (hash, _) in chunks.uploads().collect::<Vec<_>>() {
            assert!(chunks.flip_bit(&hash, 0) && chunks.drop_if_corrupt(&hash));
        }
        let range = |slot| ByteRange { offset: slot * SLOT_BYTES, length: 8 };
        cluster.run.call_all(plain, (0..256).map(|slot| Call::Read { ino, range: range(slot) }));
        cluster.wait_for_convergence();
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `RECLAIM_ITEMS_MAX`, `open_files::CLOSED_MAX` and `open_files::JUST_CLOSED_MAX`.
#[test]
fn open_orphans_survive_failover_without_blocking_gc() {
    let mut cluster = Cluster::new(vec![32 << 20; 3]);
    let caching = cluster.caching;
    let plain = cluster.plain;
    let top = cluster.directory(ROOT, "top");
    let files = cluster.populate(top, 2 * COMMAND_VISITS_MAX + 1, NewKind::File);
    cluster.run.call_all(caching, files.iter().map(|&ino| write(ino, 0, content(ino.0, 8))));
    cluster.run.call_all(caching, files.iter().map(|&ino| Call::Open { ino }));
    cluster.call(remove_tree(ROOT, name("top")));
    cluster.kill_leader();
    cluster.run.run_for(10 * SECOND);
    // Each large file fits only once the previous one is freed. That unlinked file is queued for
    // freeing behind all the unlinked files that are still open.
    for round in 0..4 {
        let ino = cluster.run.create(plain, ROOT, "large", NewKind::File);
        let range = ByteRange { offset: round, length: 20 << 20 };
        let mode = AllocateMode::Reserve { keep_size: false };
        cluster.call(Call::Allocate { ino, range, mode, kill_privileges: false });
        cluster.call(unlink("large"));
    }
    files.iter().for_each(|&ino| cluster.assert_content(plain, ino, 0, &content(ino.0, 8)));
    cluster.run.call_all(caching, files.iter().map(|&ino| Call::Close { ino }));
    cluster.assert_all_is_freed();
}

/// Exceeds `CLIENT_LOCK_WAITS_MAX` and `locks::QUEUE_MAX`, and the budget of `DropLocks`.
#[test]
fn all_waiters_get_their_locks_when_a_session_with_many_locks_ends() {
    let mut cluster = Cluster::single();
    let holder = cluster.run.start_client(2);
    let plain = cluster.plain;
    let top = cluster.directory(ROOT, "top");
    let files = cluster.populate(top, 2 * COMMAND_VISITS_MAX + 1, NewKind::File);
    cluster.flush();
    let exclusive = |ino: &InodeId| lock(*ino, 1, Some(LockMode::Exclusive), LockWait::Never);
    cluster.run.call_all(holder, files.iter().map(exclusive));
    // Each file gets one waiter. The remaining waiters queue on the first two files.
    let mut waiters: Vec<u64> = (0..=limits::CLIENT_LOCK_WAITS_MAX)
        .map(|key| {
            let ino = *files.get(key).unwrap_or(&files[key % 2]);
            let call = lock(ino, key as u64, Some(LockMode::Shared), LockWait::UnlessDeadlock);
            cluster.run.send(plain, call)
        })
        .collect();
    assert_eq!(cluster.run.wait(waiters.pop().unwrap()).err(), Some(Status::NoLocks));
    cluster.run.run_for(500 * MILLISECOND);
    assert!(!waiters.iter().any(|token| cluster.run.is_complete(*token)));
    cluster.run.call(holder, Call::EndSession).unwrap();
    waiters.into_iter().for_each(|token| _ = cluster.run.wait(token).expect("the lock"));
    cluster.assert_all_is_freed();
}

/// Exceeds `quotas::DIRECTORIES_MAX`, and the budget for freeing extended attributes.
#[test]
fn file_with_many_links_and_xattrs() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let set = SetQuota { ino: top, limits: Some(QuotaLimits::default()), user: None };
    cluster.call(Call::Op(Op::SetQuota(set)));
    let directories = cluster.populate(top, 600, NewKind::Directory);
    let ino = ino_of(cluster.call(create(top, "file", NewKind::File, 0)));
    let link = |&parent: &InodeId| Call::Op(Op::Link { ino, parent, name: name("link") });
    cluster.run.call_all(cluster.plain, directories.iter().map(link));
    cluster.run.call(cluster.caching, write(ino, 0, content(0, 4096))).unwrap();
    cluster.flush();
    let quota = cluster.call(Call::Query(Query::Quota(top)));
    let Reply::Query(QueryReply::Quota(Some(quota))) = quota else { panic!("{quota:?}") };
    assert_eq!((quota.counted.names, quota.counted.blocks), (1201, 601 * 8));
    for index in 0..=COMMAND_VISITS_MAX {
        let name = XattrName::new(format!("user.{index}").as_bytes()).unwrap();
        let value = content(0, 1);
        let condition = Default::default();
        let required_owner = None;
        let set = Op::SetXattr { ino, name, value, condition, kill_setgid: false, required_owner };
        cluster.call(Call::Op(set));
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `MAP_CLIENTS_PER_TURN`, `ACTIVITY_CLIENTS_MAX` and `ENDED_IDS_MAX`.
#[test]
fn many_clients_get_a_new_map_and_end_their_sessions() {
    let mut cluster = Cluster::new(vec![256 << 20; 3]);
    let run = &mut cluster.run;
    let count = 2 * limits::MAP_CLIENTS_PER_TURN + 1;
    let clients: Vec<Pid> = (2..2 + count).map(|client| run.start_client(client)).collect();
    run.run_for(2 * SECOND);
    let leader = run.leader_host().unwrap();
    let key = (run.world.pid_on(leader).unwrap(), "map notice");
    run.world.traffic.clear();
    run.begin(Fault::Pause { host: (leader + 1) % 3, length: 4 * SECOND });
    run.run_for(3 * SECOND);
    assert!(run.world.traffic[&key].frames >= count as u64);
    run.run_for(3 * SECOND);
    run.call(clients[0], Call::Activity).expect("the activity report must fit in one message");
    for _ in 0..=limits::ENDED_IDS_MAX {
        let client = run.start_client(2 + count);
        run.call(client, Call::Query(Query::Attributes { ino: ROOT })).unwrap();
        run.call(client, Call::EndSession).unwrap();
        assert!(run.namespace().has_ended(run.world.session_of(client).unwrap()));
        run.world.kill(client, Death::Killed);
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `subtrees::SHORT_ROUND_MAX`, `subtrees::ROUND_MAX` and `ancestry::SEARCHED_MAX`.
#[test]
fn a_huge_directory_that_keeps_changing_is_forked_and_gets_a_quota() {
    const COUNT: usize = 65 * COMMAND_VISITS_MAX;
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let ino = cluster.populate(top, COUNT, NewKind::File)[0];
    cluster.flush();
    let forking = cluster.run.send(cluster.caching, fork(top, ROOT, name("fork")));
    while !cluster.run.is_complete(forking) {
        cluster.run.send(cluster.plain, truncate(ino, cluster.run.world.now));
        cluster.run.run_for(MILLISECOND / 10);
    }
    let copy = ino_of(cluster.run.wait(forking).expect("a fork"));
    assert_eq!(cluster.count_entries(copy), COUNT);
    for ino in [copy, top] {
        let set = SetQuota { ino, limits: Some(QuotaLimits::default()), user: None };
        cluster.call(Call::Op(Op::SetQuota(set)));
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `sharing::INVALIDATED_MAX`.
#[test]
fn changes_of_many_files_with_hard_links_reach_the_next_fork_only() {
    let mut cluster = Cluster::single();
    let [top, parent, other] = ["top", "links", "other"].map(|text| cluster.directory(ROOT, text));
    let files = cluster.populate(top, 4200, NewKind::File);
    let link = |&ino: &InodeId| Call::Op(Op::Link { ino, parent, name: name(&ino.to_string()) });
    cluster.run.call_all(cluster.caching, files.iter().map(link));
    cluster.flush();
    cluster.fork(other);
    let copies = [1, 2, 3].map(|size| {
        cluster.run.call_all(cluster.plain, files.iter().map(|&ino| truncate(ino, size)));
        (size, ino_of(cluster.call(fork(parent, ROOT, name(&format!("fork{size}"))))))
    });
    for (size, copy) in copies {
        let entries = cluster.run.list(cluster.plain, copy).unwrap();
        assert_eq!(entries.iter().filter(|one| one.attributes.size == size).count(), files.len());
    }
    cluster.assert_all_is_freed();
}

/// Exceeds `CLIENT_RECALLS_MAX`, `orphans::GRACES_MAX`, and half of `ADMISSION_OPS_MAX`, at which
/// point the leader lowers its per-session limit.
#[test]
fn changes_exceed_recall_and_admission_limits() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let files = cluster.populate(top, limits::ADMISSION_OPS_MAX / 2 + 1000, NewKind::File);
    cluster.count_entries(top);
    let Cluster { run, caching, .. } = &mut cluster;
    run.world.caches = false;
    let clients: Vec<Pid> = (2..42).map(|client| run.start_client(client)).collect();
    run.run_for(3 * SECOND);
    run.list(*caching, top).unwrap();
    let call_concurrently = |run: &mut Run, count: usize, call: &dyn Fn(usize) -> Call| {
        let send = |index: usize| run.send(clients[index % clients.len()], call(index));
        let tokens: Vec<u64> = (0..count).map(send).collect();
        tokens.into_iter().for_each(|token| _ = run.wait(token).expect("a change"));
    };
    run.begin(Fault::Pause { host: run.plan.client_host(1), length: 50 * MILLISECOND });
    let count = limits::CLIENT_RECALLS_MAX + 100;
    call_concurrently(run, count, &|index| truncate(files[index], 7));
    let entries = run.list(*caching, top).unwrap();
    assert_eq!(entries.iter().filter(|entry| entry.attributes.size == 7).count(), count);
    run.call(*caching, Call::EndSession).unwrap();
    call_concurrently(run, files.len(), &|index| {
        Call::Op(Op::Unlink { parent: top, name: name(&index.to_string()) })
    });
    cluster.assert_all_is_freed();
}

/// Exceeds `settings::LOG_ENTRIES_MAX`, `settings::INFLIGHT_APPENDS_MAX` and `log::DROPPED_MAX`.
#[test]
fn a_follower_catches_up_after_more_entries_than_the_log_keeps() {
    let mut cluster = Cluster::new(vec![4 << 30; 3]);
    let Cluster { run, plain, .. } = &mut cluster;
    let ino = run.create(*plain, ROOT, "file", NewKind::File);
    let follower = run.world.pid_on((run.leader_host().unwrap() + 1) % 3).unwrap();
    run.world.pause(follower);
    (0..300).for_each(|size| _ = run.call(*plain, truncate(ino, size)).unwrap());
    run.call_all(*plain, (0..66_000).map(|size| truncate(ino, size)));
    run.world.traffic.clear();
    run.world.resume(follower);
    cluster.wait_for_convergence();
    assert!(cluster.run.world.traffic.keys().any(|(_, kind)| *kind == "Snapshot"));
    cluster.assert_all_is_freed();
}

/// Exceeds `locks::DEADLOCK_VISITS_MAX`.
#[test]
fn long_lock_chain_is_not_a_deadlock() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let files = cluster.populate(top, COMMAND_VISITS_MAX + 10, NewKind::File);
    cluster.flush();
    let Cluster { run, plain, .. } = &mut cluster;
    let set = |file: usize, key: usize, mode| {
        lock(files[file], key as u64, mode, LockWait::UnlessDeadlock)
    };
    let exclusive = Some(LockMode::Exclusive);
    run.call_all(*plain, (0..files.len()).map(|key| set(key, key, exclusive)));
    let waiters: Vec<u64> =
        (1..files.len()).map(|key| run.send(*plain, set(key - 1, key, exclusive))).collect();
    run.run_for(100 * MILLISECOND);
    run.call_all(*plain, (0..files.len()).map(|key| set(key, key, None)));
    waiters.into_iter().for_each(|token| _ = run.wait(token).expect("the lock"));
    cluster.assert_all_is_freed();
}

/// Exceeds `QUOTA_JOURNAL_BYTES_MAX`.
#[test]
fn unflushed_hard_links_respect_quota() {
    const SIZE: u64 = limits::QUOTA_JOURNAL_BYTES_MAX / 8;
    let mut cluster = Cluster::single();
    let top = ino_of(cluster.call(create(ROOT, "top", NewKind::Directory, 0)));
    let limits = Some(QuotaLimits { bytes: Some(200 * SIZE), files: None });
    cluster.call(Call::Op(Op::SetQuota(SetQuota { ino: top, limits, user: None })));
    let parent = cluster.directory(top, "owned");
    let ino = cluster.populate(parent, 1, NewKind::File)[0];
    cluster.run.call(cluster.caching, write(ino, 0, content(0, SIZE as usize))).unwrap();
    cluster.flush();
    let refused = (1..1000).find_map(|index: u64| {
        let link = Op::Link { ino, parent, name: name(&index.to_string()) };
        Some((index, cluster.run.call(cluster.caching, Call::Op(link)).err()?))
    });
    assert_eq!(refused, Some((200, Status::QuotaExceeded)));
    cluster.assert_all_is_freed();
}

/// Exceeds `store::LOST_REPORTS_MAX`.
#[test]
fn overflowed_loss_report_can_be_repeated() {
    let mut store = dfs_node::chunk::ChunkStore::new(0);
    let hash = ChunkHash::of(b"lost");
    let upload = |counter| UploadId { session: SessionId(1), counter };
    assert!((0..=1 << 16).all(|counter| store.report_if_missing(&hash, upload(counter))));
    let listed = store.lost(usize::MAX);
    assert_eq!(listed.len(), 1 << 16);
    store.acknowledge_lost(&listed);
    store.report_if_missing(&hash, upload(1 << 16));
    assert_eq!(store.lost(usize::MAX), [(hash, upload(1 << 16))]);
}

/// Exceeds `repair::PULL_BYTES_MAX` and `WRITEBACK_BYTES_MAX`.
#[test]
fn a_file_larger_than_all_windows_is_written_and_repaired() {
    let mut cluster = Cluster::new(vec![128 << 20; 3]);
    let ino = cluster.populate(ROOT, 1, NewKind::File)[0];
    let slots = limits::WRITEBACK_BYTES_MAX as u64 / SLOT_BYTES + 2;
    let bytes = |slot| content(slot, SLOT_BYTES as usize);
    cluster
        .run
        .call_all(cluster.caching, (0..slots).map(|at| write(ino, at * SLOT_BYTES, bytes(at))));
    cluster.flush();
    cluster.kill_leader();
    cluster.wait_for_convergence();
    (0..slots)
        .for_each(|at| cluster.assert_content(cluster.plain, ino, at * SLOT_BYTES, &bytes(at)));
    cluster.assert_all_is_freed();
}

/// Exceeds `locks::WAITERS_MAX`.
#[test]
fn lock_waiters_that_the_leader_cannot_queue_get_their_locks_too() {
    let mut cluster = Cluster::single();
    let top = cluster.directory(ROOT, "top");
    let files = cluster.populate(top, 3500, NewKind::File);
    cluster.count_entries(top);
    let Cluster { run, plain, .. } = &mut cluster;
    let all = |mode| files.iter().map(move |&ino| lock(ino, 1, mode, LockWait::UnlessDeadlock));
    run.call_all(*plain, all(Some(LockMode::Exclusive)));
    run.world.caches = false;
    let mut waiters = Vec::new();
    for client in 2..7 {
        let client = run.start_client(client);
        let keyed =
            |&ino: &InodeId| lock(ino, ino.0, Some(LockMode::Shared), LockWait::UnlessDeadlock);
        waiters.extend(files.iter().map(keyed).map(|call| run.send(client, call)));
    }
    run.run_for(500 * MILLISECOND);
    assert!(!waiters.iter().any(|token| run.is_complete(*token)));
    run.call_all(*plain, all(None));
    waiters.into_iter().for_each(|token| _ = run.wait(token).expect("the lock"));
    cluster.assert_all_is_freed();
}

/// Exceeds `CLIENT_WRITE_BYTES_MAX`.
#[test]
fn writes_exceed_client_memory() {
    let mut cluster = Cluster::single();
    let Cluster { run, plain, .. } = &mut cluster;
    let ino = run.create(*plain, ROOT, "file", NewKind::File);
    let call = write(ino, 0, content(0, limits::CHUNK_BYTES_MAX));
    let count = limits::CLIENT_WRITE_BYTES_MAX / limits::CHUNK_BYTES_MAX;
    let accepted: Vec<u64> = (0..count).map(|_| run.send(*plain, call.clone())).collect();
    assert_eq!(run.call(*plain, call.clone()).err(), Some(Status::Busy));
    accepted.into_iter().for_each(|token| _ = run.wait(token).expect("a write"));
    cluster.call(call);
    cluster.assert_all_is_freed();
}

/// Exceeds `leak_check::SAMPLE_MAX`.
#[test]
fn a_leak_behind_many_open_files_is_reported() {
    let mut cluster = Cluster::single();
    let Cluster { run, plain, .. } = &mut cluster;
    run.checks.may_halt = true;
    let is_reap = |command: &Command| matches!(command, Command::Reap { .. });
    run.world.node_on_mut(0).unwrap().inject_panic(Some(is_reap));
    let names = (0..=COMMAND_VISITS_MAX).map(|index| index.to_string());
    let files: Vec<InodeId> =
        names.clone().map(|text| run.create(*plain, ROOT, &text, NewKind::File)).collect();
    let open = &files[..COMMAND_VISITS_MAX];
    run.call_all(*plain, open.iter().map(|&ino| Call::Open { ino }));
    run.call_all(*plain, names.map(|text| unlink(&text)));
    run.run_until(300 * SECOND, "finding the leak", |run| {
        let leaked = run.world.node_on(0)?.report().findings.leaked_inodes;
        (leaked != 1).then(|| format!("{leaked} leaked"))
    });
    run.world.node_on_mut(0).unwrap().inject_panic(None);
    run.call_all(*plain, open.iter().map(|&ino| Call::Close { ino }));
    run.delete_everything(*plain);
}
