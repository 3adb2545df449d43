//! Unit tests of the namespace. This file has their shared fixture, [`World`], which applies
//! commands directly, without Raft or a network.

use bytes::Bytes;
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::*;
use dfs_proto::wire::batch::{Batch, Change, JournalEntry};
use dfs_proto::wire::message::{HeldReplica, Verdict};
use dfs_proto::wire::namespace::*;

use super::*;

mod access_times;
mod arbitrary_commands;
mod capacity;
mod chunks;
mod cluster;
mod conditional_writes;
mod copied_quotas;
mod directories;
mod files;
mod fork;
mod fork_cost;
mod fork_differential;
mod fsck;
mod inode_allocator;
mod journal;
mod locks;
mod model;
mod packed;
mod preallocated_chunks;
mod pressure;
mod quota_charges;
mod quotas;
mod replay;
mod replication_factor;
mod restoring;
mod sessions;
mod snap_dir;
mod snapshot_usage;
mod space;
mod staging;
mod upgrades;
mod xattrs;

pub(crate) const SESSION: SessionId = SessionId(7);
/// Another session, for tests that open one.
const OTHER: SessionId = SessionId(8);
const SLOT: u64 = limits::SLOT_BYTES;

/// Reduces the work allowed per log entry, so that operations span several entries and tests see
/// the intermediate states. The recordings in `tests/frozen/` depend on this divisor.
fn with_small_budget(namespace: Namespace) -> Namespace {
    Namespace { budget_divisor: 40, ..namespace }
}

fn take_snapshot(namespace: &mut Namespace) -> Vec<u8> {
    namespace.begin_snapshot();
    let slices = std::iter::from_fn(|| namespace.next_snapshot_slice(1 << 16));
    let bytes = slices.flat_map(|(slice, _)| slice).collect();
    namespace.end_snapshot();
    bytes
}

fn load_snapshot(level: Level, bytes: &[u8]) -> Namespace {
    let mut loader = SnapshotLoader::new(level);
    loader.push(bytes).expect("valid rows");
    with_small_budget(loader.finish().expect("a whole snapshot"))
}

impl Namespace {
    /// Sets `count` extended attributes of 64 KiB, on inodes that need not exist.
    pub(crate) fn put_xattrs_for_test(&mut self, count: u64, byte: u8) {
        for ino in (0..count).map(InodeId) {
            self.store.put_xattr(ino, b"user.test", Some(&[byte; 64 << 10]));
        }
    }

    /// The state hash of the tables alone, without the map and the index of the last entry.
    fn tables_hash(&self) -> u64 {
        self.store.hash()
    }
}

/// A namespace with two storage nodes and a session, and the log that produced it.
pub(crate) struct World {
    pub namespace: Namespace,
    pub log: Vec<(u64, LogEntry)>,
    /// The initial limits.
    limits: SpaceLimits,
    /// The number of the last request.
    number: u64,
    last_request: Option<Command>,
}

impl Drop for World {
    fn drop(&mut self) {
        replay::offer(self.limits, &self.log);
    }
}

fn member(id: u64, port: u16) -> Member {
    let address = Address::Tcp { host: "node".into(), port };
    Member {
        id: NodeId(id),
        address,
        memory: 1 << 30,
        zone: String::new(),
        state: MemberState::Live,
    }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

impl World {
    /// A cluster at the newest protocol level.
    pub(crate) fn new() -> World {
        World::with_limits(SpaceLimits::default())
    }

    fn with_limits(limits: SpaceLimits) -> World {
        World::start(limits, Level::OWN)
    }

    /// A cluster that still has a node of the previous release.
    pub(crate) fn at_oldest_level() -> World {
        World::start(SpaceLimits::default(), Level::OLDEST)
    }

    fn start(limits: SpaceLimits, level: Level) -> World {
        let namespace = with_small_budget(Namespace::new(limits));
        let mut world = World { namespace, log: Vec::new(), limits, number: 0, last_request: None };
        let cluster = ClusterId(9);
        let replicas = 2;
        world.apply(Command::CreateCluster { cluster, replicas, awaited: Vec::new() }).unwrap();
        if level > Level::OLDEST {
            world.raise_level();
        }

        (1..=2).for_each(|node| world.join(node));
        world.open(SESSION);
        world
    }

    pub(crate) fn apply(&mut self, command: Command) -> Result<OpReply, Status> {
        self.apply_at(self.namespace.level(), command)
    }

    /// Applies an entry that has this level, which may be below the cluster's.
    fn apply_at(&mut self, level: Level, command: Command) -> Result<OpReply, Status> {
        let index = self.namespace.applied() + 1;
        let entry =
            LogEntry { time: Timestamp { seconds: index as i64, nanos: 5 }, command, level };
        let outcome = self.apply_after_panic(index, &entry);
        self.log.push((index, entry));
        outcome
    }

    /// Applies an entry and tests rollback on the way. The first attempt has a panic injected and
    /// must leave no trace; the second runs normally. An entry with few changes may finish before
    /// the panic triggers, and then needs no second attempt.
    fn apply_after_panic(&mut self, index: u64, entry: &LogEntry) -> Result<OpReply, Status> {
        let namespace = &mut self.namespace;
        let state = |namespace: &Namespace| {
            (namespace.state_hash(), namespace.usage(), namespace.effects.clone())
        };
        let before = state(namespace);
        namespace.store.undo.panics_after = Some((index % 5) as u32);
        let attempt = namespace.try_apply(index, entry, false);
        namespace.store.undo.panics_after = None;
        attempt.unwrap_or_else(|_| {
            assert_eq!(state(namespace), before);
            namespace.apply(index, entry)
        })
    }

    pub(crate) fn op(&mut self, op: Op) -> Result<OpReply, Status> {
        self.op_of(SESSION, op)
    }

    /// Runs an operation for `session`, retrying while it returns `Unfinished`.
    pub(crate) fn op_of(&mut self, session: SessionId, op: Op) -> Result<OpReply, Status> {
        let mut outcome = self.op_once_of(session, op);
        while outcome == Err(Status::Unfinished) {
            outcome = self.repeat();
        }
        outcome
    }

    pub(super) fn op_once(&mut self, op: Op) -> Result<OpReply, Status> {
        self.op_once_of(SESSION, op)
    }

    fn op_once_of(&mut self, session: SessionId, op: Op) -> Result<OpReply, Status> {
        self.number += 1;
        let number = RequestNumber(self.number);
        let answered_below = RequestNumber(self.number.saturating_sub(10).max(1));
        let command =
            Command::Request { session, number, answered_below, oldest_open_upload: 1, op };
        self.last_request = Some(command.clone());
        self.apply(command)
    }

    /// Resends the last request.
    pub(crate) fn repeat(&mut self) -> Result<OpReply, Status> {
        self.apply(self.last_request.clone().unwrap())
    }

    /// Reports the session's oldest unanswered request and oldest unfinished upload.
    fn progress(&mut self, answered_below: u64, oldest_open_upload: u64) {
        let answered_below = RequestNumber(answered_below);
        self.apply(Command::Progress { session: SESSION, answered_below, oldest_open_upload })
            .unwrap();
    }
}

/// Nodes and sessions.
impl World {
    /// Adds the node, or lets it rejoin after it was declared dead.
    fn join(&mut self, node: u64) {
        self.apply(Command::SetMember(member(node, node as u16))).unwrap();
    }

    /// Starts draining the node.
    fn leave(&mut self, node: u64) {
        let leaving = Member { state: MemberState::Leaving, ..member(node, node as u16) };
        self.apply(Command::SetMember(leaving)).unwrap();
    }

    /// Raises the cluster to the newest protocol level.
    pub(crate) fn raise_level(&mut self) {
        let raise = Raise { level: Level::OWN, epoch: self.namespace.map().epoch };
        self.apply(Command::Raise(raise)).unwrap();
    }

    fn open(&mut self, session: SessionId) {
        self.apply(Command::OpenSession { session, is_caching: true }).unwrap();
    }

    /// The next inode number that the session may use. It takes a block of them if necessary.
    pub(crate) fn next_inode(&mut self, session: SessionId) -> InodeId {
        let state = self.namespace.session(session).unwrap();
        let (last, bytes) = (state.last_inode, state.reserved);
        if let Some(block) = state.blocks.iter().find(|block| block.last > last) {
            return InodeId(block.after.max(last).0 + 1);
        }

        match self.op_of(session, Op::SetReservation { bytes, numbers: 10 }) {
            Ok(OpReply::Reserved { block, .. }) => InodeId(block.after.max(last).0 + 1),
            other => panic!("{other:?}"),
        }
    }

    /// Writes single bytes, `stride` apart from `offset` on, until the slot must be compacted.
    /// Returns their number.
    fn fragment(&mut self, ino: InodeId, offset: u64, stride: u64) -> u64 {
        let count = limits::COMPACTED_EXTENTS_MAX as u64 + 1;
        for index in 0..count {
            self.write(ino, WriteAt::Offset(offset + index * stride), b"x").unwrap();
        }
        count
    }

    /// Announces a replica of the chunk on the node.
    fn announce_replica(&mut self, node: u64, claim: &ChunkClaim) {
        let ChunkClaim { hash, length, upload_id, .. } = *claim;
        let copies = vec![HeldReplica { hash, upload_id, length }];
        self.apply(Command::Copied { node: NodeId(node), copies }).unwrap();
    }

    /// Reports that the node lost its replica.
    fn report_loss(&mut self, node: u64, upload: (ChunkHash, UploadId)) {
        self.apply(Command::LostCopies { node: NodeId(node), items: vec![upload] }).unwrap();
    }

    /// The chunks that were deleted since the last call, and the nodes that may delete them.
    fn deleted(&mut self) -> Vec<(ChunkHash, UploadId, Vec<NodeId>)> {
        let deleted = |effect| {
            if let Effect::Deleted { hash, upload_id, holders } = effect {
                Some((hash, upload_id, holders))
            } else {
                None
            }
        };
        self.namespace.drain_effects().into_iter().filter_map(deleted).collect()
    }
}

/// Directory entries and attributes.
impl World {
    fn create(&mut self, parent: InodeId, text: &str, kind: NewKind) -> Result<Attributes, Status> {
        self.create_with(parent, text, kind, 0o644, 0)
    }

    /// Creates an inode with this mode and umask.
    pub(crate) fn create_with(
        &mut self,
        parent: InodeId,
        text: &str,
        kind: NewKind,
        mode: u16,
        umask: u16,
    ) -> Result<Attributes, Status> {
        let op = Op::Create {
            parent,
            name: name(text),
            kind,
            mode,
            uid: 10,
            gid: 20,
            exclusive: true,
            keep_open: false,
            acquire_write: false,
            umask,
        };
        match self.op(op)? {
            OpReply::Entry { attributes, created: true, .. } => Ok(attributes),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn file(&mut self, text: &str) -> InodeId {
        self.create(ROOT, text, NewKind::File).unwrap().ino
    }

    pub(crate) fn directory(&mut self, parent: InodeId, text: &str) -> InodeId {
        self.create(parent, text, NewKind::Directory).unwrap().ino
    }

    fn unlink(&mut self, text: &str) -> Result<OpReply, Status> {
        self.op(Op::Unlink { parent: ROOT, name: name(text) })
    }

    fn rename(
        &mut self,
        (from_parent, from_name): (InodeId, &str),
        (to_parent, to_name): (InodeId, &str),
        mode: RenameMode,
    ) -> Result<OpReply, Status> {
        let from_name = name(from_name);
        let to_name = name(to_name);
        self.op(Op::Rename { from_parent, from_name, to_parent, to_name, mode })
    }

    /// Sends a journal batch whose entries are numbered from `first`. Returns the last applied
    /// number, and the error that stopped the batch, if any.
    fn batch(&mut self, first: u64, changes: Vec<Change>) -> (u64, Option<Status>) {
        let step = |change| JournalEntry { at: Timestamp::default(), change };
        let steps = changes.into_iter().map(step).collect();
        match self.op(Op::Batch(Batch { first, steps, open_orphans: Vec::new() })) {
            Ok(OpReply::Batch { last_applied, refused }) => (last_applied, refused),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn attributes(&self, ino: InodeId) -> Attributes {
        self.namespace.attributes(ino).unwrap()
    }

    pub(crate) fn set_attributes(
        &mut self,
        ino: InodeId,
        set: SetAttributes,
    ) -> Result<Attributes, Status> {
        match self.op(Op::SetAttributes { ino, set, required_owner: None })? {
            OpReply::Attributes(attributes) => Ok(attributes),
            other => panic!("{other:?}"),
        }
    }

    fn truncate(&mut self, ino: InodeId, size: u64) -> Result<Attributes, Status> {
        self.set_attributes(ino, SetAttributes { size: Some(size), ..SetAttributes::default() })
    }
}

/// File data.
impl World {
    pub(crate) fn write(
        &mut self,
        ino: InodeId,
        at: WriteAt,
        bytes: &[u8],
    ) -> Result<Attributes, Status> {
        self.patch(ino, vec![inline_patch(at, bytes)], Vec::new())
    }

    fn write_chunk(
        &mut self,
        ino: InodeId,
        offset: u64,
        claim: ChunkClaim,
    ) -> Result<Attributes, Status> {
        self.patch(ino, vec![chunk_patch(WriteAt::Offset(offset), &claim)], vec![claim])
    }

    fn patch(
        &mut self,
        ino: InodeId,
        patches: Vec<Patch>,
        chunks: Vec<ChunkClaim>,
    ) -> Result<Attributes, Status> {
        match self.op(Op::Write { ino, patches, chunks, kill_privileges: false })? {
            OpReply::Written { attributes, .. } => Ok(attributes),
            other => panic!("{other:?}"),
        }
    }

    /// Commits files in one request. Returns the outcome for each.
    fn commit(&mut self, commits: Vec<WritebackCommit>) -> Vec<Result<(), Status>> {
        match self.op(Op::Commit(commits)) {
            Ok(OpReply::Committed { outcomes, .. }) => outcomes,
            other => panic!("{other:?}"),
        }
    }

    /// The extents and chunks of the file, and the slots that should be compacted, each with its
    /// version.
    fn layout(&self, ino: InodeId) -> (Vec<Extent>, Vec<ChunkLocation>, Vec<(u64, u64)>) {
        let range = ByteRange { offset: 0, length: u64::MAX };
        match self.namespace.query(&Query::Extents { ino, range, known_version: None }).unwrap() {
            QueryReply::Extents { extents, chunks, truncated: false, compactable, .. } => {
                (extents, chunks, compactable)
            }
            other => panic!("{other:?}"),
        }
    }
}

/// A patch whose bytes travel inside the log entry.
fn inline_patch(at: WriteAt, bytes: &[u8]) -> Patch {
    let source = Source::Inline(Bytes::copy_from_slice(bytes));
    Patch { at, length: bytes.len() as u64, source }
}

/// A patch of the whole chunk.
fn chunk_patch(at: WriteAt, claim: &ChunkClaim) -> Patch {
    let source = Source::Chunk { hash: claim.hash, offset: 0 };
    Patch { at, length: u64::from(claim.length), source }
}

/// A claim (a client's report of an upload) for a chunk of 1,000 bytes with the value `fill`.
/// `counter` is the upload number, and `receipts` lists the nodes that acknowledged it.
fn claim(fill: u8, counter: u64, receipts: &[u64]) -> ChunkClaim {
    ChunkClaim {
        hash: ChunkHash::of(&[fill; 1000]),
        length: 1000,
        upload_id: UploadId { session: SESSION, counter },
        receipts: receipts.iter().map(|&id| NodeId(id)).collect(),
    }
}

/// The hash and upload ID of the corresponding [`claim`].
fn upload(fill: u8, counter: u64) -> (ChunkHash, UploadId) {
    let claim = claim(fill, counter, &[]);
    (claim.hash, claim.upload_id)
}

/// A writeback commit that keeps the write delegation.
fn commit_of(ino: InodeId, patches: Vec<Patch>, chunks: Vec<ChunkClaim>) -> WritebackCommit {
    WritebackCommit {
        ino,
        after_step: 0,
        patches,
        chunks,
        kill_privileges: false,
        written_at: Some(Timestamp::default()),
        returns_delegation: false,
    }
}
