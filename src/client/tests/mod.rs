//! Test harness that runs the client state machine against three fake nodes on a virtual clock. The
//! tests in the submodules check which requests it sends, retries and abandons.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::chunk_tree::{self, GroupHashes};
use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::link::{Frame, Hello, LinkAction, LinkEvent, LinkId, ProcessKind, SessionToken};
use dfs_proto::posix::xattr::{CAPABILITY, XattrFlags};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{
    Address, Attributes, ByteRange, ChunkHash, ClusterId, Cookie, Delegation, Epoch, FileKind,
    InodeId, Name, NodeId, RequestNumber, SessionId, Term, Timestamp,
};
use dfs_proto::wire::access::{self, Access};
use dfs_proto::wire::batch::{Change, NewName, StoredName};
use dfs_proto::wire::compressed::CompressedUpload;
use dfs_proto::wire::message::{Body, Failure, Grant, Notice, Request, Response};
use dfs_proto::wire::namespace::{
    ChunkClaim, ChunkLocation, DirectoryEntry, Extent, FileLayout, InodeBlock, LayoutVersion,
    LockOutcome, Op, OpReply, Patch, Query, QueryReply, SetAttributes, Source, WriteAt, WriteIf,
    WritebackCommit,
};
use dfs_proto::wire::pipelining::Pipelined;
use dfs_proto::wire::relinks::Relinks;

use crate::*;

mod acquisition;
mod control;
mod data_path;
mod fake_file;
mod flush;
mod journal;
mod locks;
mod metadata;
mod mmap;
mod refusals;
mod writeback;
mod zones;

pub(crate) use fake_file::blank_for_test;
use fake_file::{File, attributes};

#[derive(Default)]
struct Node {
    dead: bool,
    /// Accepts requests but never replies.
    unresponsive: bool,
    /// Has no space for new chunks.
    full: bool,
    /// Refuses uploads, and releases of inodes, with `Busy`.
    busy: bool,
    /// Belongs to a different cluster.
    foreign: bool,
    chunks: BTreeMap<ChunkHash, Bytes>,
}

/// A client, three fake nodes (the first is the initial leader), and a flat namespace.
struct World {
    core: Core,
    now: Time,
    nodes: Vec<Node>,
    leader: usize,
    term: u64,
    map: ClusterMap,
    links: BTreeMap<LinkId, usize>,
    files: BTreeMap<InodeId, File>,
    /// Chunk locations, as claimed in the client's commits.
    locations: BTreeMap<ChunkHash, ChunkLocation>,
    outcomes: BTreeMap<RequestNumber, Result<Response, Failure>>,
    /// Every request with the node that got it.
    log: Vec<(usize, Request)>,
    /// A stack of errors for the next operations. Each file of a commit consumes one.
    refusals: Vec<Status>,
    /// Simulates a slot (a 1 MiB section of a file) with too many extents: writes fail with `Busy`
    /// until the client compacts it.
    is_slot_full: bool,
    /// Number of upcoming operations that are applied but get no reply.
    replies_to_drop: u32,
    /// How many of the next operations the leader refuses with `Busy`, even if it has applied them.
    overloaded: u32,
    /// Number of `Reclaim` queries so far.
    reclaims: u32,
    /// How many of the next lock requests find the lock taken.
    locked: u32,
    /// Whether a mount that may have dirty data is unresponsive.
    silent_writer: bool,
    /// Whether the client's key is read-only.
    is_read_only: bool,
    done: BTreeMap<u64, Result<Reply, Status>>,
    events: Vec<Event>,
    next_token: u64,
    // --- caching clients
    names: BTreeMap<Name, InodeId>,
    /// The delegations that each reply grants.
    grants: Delegation,
    /// The delegation generation that each renewal reports.
    era: u64,
    /// The client's delegation limit.
    delegations_max: u32,
    /// If set, replies are collected here instead of being delivered.
    held_replies: Option<Vec<(LinkId, Frame)>>,
    invalidated: Vec<(u64, Invalidation)>,
    // --- writeback clients
    /// Files on which the client holds a write delegation.
    write_delegations: BTreeSet<InodeId>,
    /// How many bytes the client may reserve. If 0, writes fail with `NoSpace`, too.
    space_available: u64,
    /// Bytes currently reserved.
    reserved: u64,
    /// The last journal entry applied.
    last_entry: u64,
    /// Refuses the first entry of the next batch with this status.
    refused_entry: Option<Status>,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (node, request) in &self.log[self.log.len().saturating_sub(20)..] {
                eprintln!("to node {node}: {:.200}", format!("{request:?}"));
            }
        }
    }
}

const INO: InodeId = InodeId(5);
const DIRECTORY: InodeId = InodeId(1);

impl World {
    fn new() -> Self {
        World::start(false, false)
    }

    /// Starts a client, and waits until its session is open. See [`Config`] for the options.
    fn start(caches: bool, writeback: bool) -> Self {
        let members = (0..3).map(|n| Member {
            id: NodeId(n + 100),
            address: address(n as u16),
            memory: 1 << 30,
            zone: String::new(),
            state: MemberState::Live,
        });
        let map = ClusterMap {
            cluster: ClusterId(9),
            epoch: Epoch(1),
            replicas: 2,
            members: members.collect(),
            voters: (100..103).map(NodeId).collect(),
            ..ClusterMap::default()
        };
        let config = Config {
            caches,
            writeback,
            ..Config::new((0..3).map(address).collect(), SessionId(77))
        };
        let now = Time(1_000_000_000);
        let mut world = World {
            core: Core::new(config, now, 1),
            now,
            nodes: (0..3).map(|_| Node::default()).collect(),
            leader: 0,
            term: 1,
            map,
            links: BTreeMap::new(),
            files: [(INO, File::default())].into(),
            locations: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            log: Vec::new(),
            refusals: Vec::new(),
            is_slot_full: false,
            replies_to_drop: 0,
            overloaded: 0,
            reclaims: 0,
            locked: 0,
            silent_writer: false,
            is_read_only: false,
            done: BTreeMap::new(),
            events: Vec::new(),
            next_token: 1,
            names: BTreeMap::new(),
            grants: if caches {
                Delegation::READ.with(Delegation::NAMES)
            } else {
                Delegation::NONE
            },
            era: 1,
            delegations_max: u32::MAX,
            held_replies: None,
            invalidated: Vec::new(),
            write_delegations: BTreeSet::new(),
            space_available: 1 << 40,
            reserved: 0,
            last_entry: 0,
            refused_entry: None,
        };
        world.run_until(|world| !world.events.is_empty());
        assert_eq!(world.events, [Event::Ready { cluster: ClusterId(9) }]);
        world
    }

    fn submit(&mut self, call: Call) -> u64 {
        let token = self.next_token;
        self.next_token += 1;
        self.core.submit(self.now, token, call);
        token
    }

    fn call(&mut self, call: Call) -> Result<Reply, Status> {
        let token = self.submit(call);
        self.wait(token)
    }

    fn wait(&mut self, token: u64) -> Result<Reply, Status> {
        self.run_until(|world| world.done.contains_key(&token));
        self.done.remove(&token).unwrap()
    }

    fn write(&mut self, at: WriteAt, bytes: impl AsRef<[u8]>) -> Result<Reply, Status> {
        self.call(write_to(INO, at, bytes))
    }

    fn read(&mut self, offset: u64, length: u64) -> Result<Bytes, Status> {
        match self.call(Call::Read { ino: INO, range: ByteRange { offset, length } })? {
            Reply::Bytes(bytes) => Ok(bytes),
            other => panic!("{other:?}"),
        }
    }

    fn run_until(&mut self, done: impl Fn(&World) -> bool) {
        for _ in 0..200_000 {
            self.drain();
            self.core.check_invariants();
            if done(self) {
                return;
            }
            let next = self.core.next_deadline();
            assert_ne!(next, Time::NEVER, "the client is stuck without a deadline");
            self.now = self.now.max(next);
            self.core.on_deadline(self.now);
        }
        panic!("the condition was never reached");
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.core.next_deadline() <= end {
            self.now = self.now.max(self.core.next_deadline());
            self.core.on_deadline(self.now);
            self.drain();
        }
        self.now = end;
    }

    fn deliver(&mut self, link: LinkId, frame: Frame) {
        self.core.on_link(self.now, LinkEvent::Received { link, frame });
        self.drain();
    }

    /// Delivers a notice from the leader.
    fn notice(&mut self, notice: Notice) {
        let is_to_leader = |link: &&LinkId| self.links[*link] == self.leader;
        let link =
            *self.links.keys().find(is_to_leader).expect("the client is connected to the leader");
        self.deliver(link, Frame { request: 0, body: Body::Notice(notice), payload: Bytes::new() });
    }

    fn drain(&mut self) {
        while let Some(output) = self.core.poll_output() {
            match output {
                Output::Done { token, result } => {
                    assert!(self.done.insert(token, result).is_none())
                }
                Output::Event(event) => self.events.push(event),
                Output::Invalidate { id, what } => {
                    assert!(
                        self.core.cluster.io.config.caches,
                        "invalidation from a non-caching client"
                    );
                    self.invalidated.push((id, what));
                }
                Output::Link(action) => self.act(action),
            }
        }
    }

    fn act(&mut self, action: LinkAction) {
        match action {
            LinkAction::Connect { link, address, hello } => {
                let Address::Tcp { port, .. } = address else { panic!() };
                let index = port as usize;
                if self.nodes[index].dead {
                    let down =
                        LinkEvent::Down { link, reason: Status::Disconnected, wrong_node: None };
                    return self.core.on_link(self.now, down);
                }
                self.links.insert(link, index);
                let sender = index as u64 + 100;
                let peer = Hello {
                    cluster: self.cluster_of(index),
                    kind: ProcessKind::Node,
                    sender,
                    lane: hello.lane,
                    expect: None,
                    token: SessionToken::default(),
                    level: Level::OWN,
                };
                self.core.on_link(self.now, LinkEvent::Up { link, peer });
            }
            LinkAction::Close { link } => drop(self.links.remove(&link)),
            LinkAction::Send { link, frame } => {
                let Some(&index) = self.links.get(&link) else { return };
                let Body::Request(request) = frame.body else { panic!("expected a request") };
                let request = unwrapped(request);
                self.log.push((index, request.clone()));
                if self.nodes[index].unresponsive {
                    return;
                }
                let Some((result, payload)) = self.serve(index, request, frame.payload) else {
                    return;
                };
                let frame = Frame { request: frame.request, body: Body::Response(result), payload };
                if let Some(held_replies) = &mut self.held_replies {
                    return held_replies.push((link, frame));
                }
                self.core.on_link(self.now, LinkEvent::Received { link, frame });
            }
        }
    }

    fn cluster_of(&self, index: usize) -> ClusterId {
        ClusterId(self.map.cluster.0 + u128::from(self.nodes[index].foreign))
    }

    fn kill(&mut self, index: usize) {
        self.nodes[index].dead = true;
        self.nodes[index].chunks.clear();
        let links: Vec<LinkId> =
            self.links.iter().filter(|(_, at)| **at == index).map(|(link, _)| *link).collect();
        for link in links {
            self.links.remove(&link);
            self.core.on_link(
                self.now,
                LinkEvent::Down { link, reason: Status::Disconnected, wrong_node: None },
            );
        }
    }

    fn serve(
        &mut self,
        index: usize,
        request: Request,
        payload: Bytes,
    ) -> Option<(Result<Response, Failure>, Bytes)> {
        let epoch = self.map.epoch;
        let cluster = self.cluster_of(index);
        let fail = |status: Status| Some((Err(status.into()), Bytes::new()));
        if self.is_read_only && access::needed(&request) > Access::Reader {
            return fail(Status::RoleTooLow);
        }
        let node = &mut self.nodes[index];
        let response = match request {
            Request::Map { known } => {
                Response::Map((known < epoch).then(|| ClusterMap { cluster, ..self.map.clone() }))
            }
            Request::Put { .. } | Request::PutGranted(_) if node.busy => return fail(Status::Busy),
            Request::Put { hash, .. } | Request::PutGranted(CompressedUpload { hash, .. })
                if node.full && !node.chunks.contains_key(&hash) =>
            {
                return fail(Status::Full);
            }
            Request::Put { hash, .. } | Request::PutGranted(CompressedUpload { hash, .. }) => {
                assert_eq!(ChunkHash::of(&payload), hash);
                node.chunks.insert(hash, payload);
                Response::Receipt { node: NodeId(index as u64 + 100) }
            }
            Request::PutExisting { hash, .. } if !node.chunks.contains_key(&hash) => {
                return fail(Status::UnknownChunk);
            }
            Request::PutExisting { .. } => Response::Receipt { node: NodeId(index as u64 + 100) },
            Request::Suspect { .. } => Response::Done,
            Request::Get { hash, range } => {
                let Some(bytes) = node.chunks.get(&hash) else { return fail(Status::UnknownChunk) };
                let range = chunk_tree::widen(range, bytes.len() as u64);
                let part = bytes.slice(range.offset as usize..range.end() as usize);
                let whole = part.len() == bytes.len();
                let proof = GroupHashes::of(bytes)
                    .filter(|_| !whole)
                    .map(|hashes| hashes.proof(range))
                    .unwrap_or_default();
                return Some((
                    Ok(Response::Bytes { range, total: bytes.len() as u32, proof }),
                    part,
                ));
            }
            _ if index != self.leader => {
                let leader = Some((NodeId(self.leader as u64 + 100), address(self.leader as u16)));
                return Some((
                    Err(Failure { status: Status::NotLeader, leader, epoch }),
                    Bytes::new(),
                ));
            }
            Request::Query(Query::Release { .. }) if self.nodes[index].busy => {
                return fail(Status::Busy);
            }
            Request::OpenSession { .. }
            | Request::EndSession
            | Request::Recalled { .. }
            | Request::RecallProgress { .. }
            | Request::WriteRefused
            | Request::ReturnDelegations { .. } => Response::Done,
            Request::Renew { .. } => Response::Renewed {
                term: Term(self.term),
                epoch,
                time: Timestamp::default(),
                era: self.era,
                delegations_max: self.delegations_max,
            },
            Request::Namespace { .. } if self.overloaded > 0 => {
                self.overloaded -= 1;
                return fail(Status::Busy);
            }
            Request::Namespace { number, op, answered_below, .. } => {
                assert!(number >= answered_below);
                let relinked =
                    self.renamed_inodes(&op).filter(|_| !self.outcomes.contains_key(&number));
                let mut result = match self.outcomes.get(&number) {
                    Some(outcome) => outcome.clone(),
                    None => self
                        .apply(op)
                        .map(|replied| {
                            let grants = self.grants_with(inodes_in_op_reply(&replied));
                            let term = Term(self.term);
                            let directories = Vec::new();
                            Response::OpReply { replied, directories, grants, term, epoch }
                        })
                        .map_err(Failure::from),
                };
                if let Ok(Response::OpReply { term, .. }) = &mut result {
                    *term = Term(self.term); // An earlier leader may have applied it.
                }
                // The cluster does not cache temporary refusals.
                if !matches!(&result, Err(failure) if failure.status == Status::Busy) {
                    self.outcomes.insert(number, without_attributes(result.clone()));
                }
                if self.replies_to_drop > 0 {
                    self.replies_to_drop -= 1;
                    return None;
                }
                if let Some(inodes) = relinked
                    && let Ok(Response::OpReply { replied, directories, grants, term, epoch }) =
                        result
                {
                    let relinks = Relinks { inodes, directories, term, epoch };
                    result = Ok(Response::Relinked { replied, grants, relinks });
                }
                return Some((result, Bytes::new()));
            }
            Request::Query(Query::Sync(_)) if self.silent_writer => {
                return fail(Status::SilentWriter);
            }
            Request::Query(query) => {
                let answer = self.answer(query);
                let grants = self.grants_with(inodes_in_query_reply(&answer));
                Response::QueryReply { answer, grants, term: Term(self.term), epoch }
            }
            _ => return fail(Status::NotSupported),
        };
        Some((Ok(response), Bytes::new()))
    }

    fn renamed_inodes(&self, op: &Op) -> Option<Vec<InodeId>> {
        let Op::Rename { from_name, to_name, .. } = op else { return None };
        Some([from_name, to_name].iter().filter_map(|it| self.names.get(*it)).copied().collect())
    }

    fn apply(&mut self, op: Op) -> Result<OpReply, Status> {
        if let Op::Commit(commits) = op {
            let mut outcomes = Vec::new();
            let mut attributes = Vec::new();
            for commit in commits {
                outcomes.push(self.commit(commit).map(|committed| attributes.push(committed)));
            }
            return Ok(OpReply::Committed { outcomes, attributes });
        }
        if let Some(status) = self.refusals.pop() {
            return Err(status);
        }
        match op {
            Op::Write { .. } | Op::WriteIf(_) if self.space_available == 0 => Err(Status::NoSpace),
            Op::Write { .. } | Op::WriteIf(_) if self.is_slot_full => Err(Status::Busy),
            Op::Write { ino, patches, chunks, .. }
            | Op::WriteIf(WriteIf { ino, patches, chunks, .. }) => {
                self.take_chunks(&chunks)?;
                let (offset, attributes) = self.write_patches(ino, patches);
                Ok(OpReply::Written { offset, attributes })
            }
            Op::Compact { ino, slot_version, patches, chunks, .. } => {
                self.take_chunks(&chunks)?;
                let file = self.files.get_mut(&ino).unwrap();
                if slot_version != file.version.data {
                    return Err(Status::Conflict);
                }
                patches
                    .into_iter()
                    .for_each(|patch| assert!(file.patch(patch) < limits::FILE_BYTES_MAX));
                file.version.layout += 1;
                self.is_slot_full = false;
                Ok(OpReply::Done)
            }
            Op::Create { name, acquire_write, .. } => {
                let ino = InodeId(1000 + self.names.len() as u64);
                self.names.insert(name, ino);
                self.files.insert(ino, File::default());
                if acquire_write {
                    self.write_delegations.insert(ino);
                }
                Ok(OpReply::Entry {
                    attributes: attributes(ino, &self.files[&ino]),
                    created: true,
                    write_granted: acquire_write,
                })
            }
            Op::AcquireWrite { ino } => {
                self.write_delegations.insert(ino);
                Ok(OpReply::WriteDelegation {
                    granted: true,
                    attributes: attributes(ino, &self.files[&ino]),
                })
            }
            Op::ReturnWrite { ino } => {
                self.write_delegations.remove(&ino);
                Ok(OpReply::Done)
            }
            Op::SetLock { .. } => {
                let refused = self.locked > 0;
                self.locked -= u32::from(refused);
                Ok(OpReply::Lock(if refused { LockOutcome::Refused } else { LockOutcome::Granted }))
            }
            Op::SetReservation { bytes, numbers } => {
                self.reserved = bytes.min(self.space_available.max(self.reserved));
                let bytes = self.reserved;
                let last_inode = InodeId(1 << 32);
                // Each request gets a distinct block.
                let after = (2 << 32) + ((self.log.len() as u64) << 20);
                let new = InodeBlock { after: InodeId(after), last: InodeId(after + 1000) };
                let block = if numbers > 0 { new } else { InodeBlock::default() };
                Ok(OpReply::Reserved { bytes, last_inode, block })
            }
            Op::Unlink { name, .. } => {
                self.names.remove(&name).map(|_| OpReply::Done).ok_or(Status::NotFound)
            }
            Op::Rename { from_name, to_name, .. } => {
                let moved = self.names.remove(&from_name).ok_or(Status::NotFound)?;
                self.names.insert(to_name, moved);
                Ok(OpReply::Done)
            }
            Op::SetAttributes { ino, .. } => {
                Ok(OpReply::Attributes(attributes(ino, &self.files[&ino])))
            }
            Op::Batch(batch) => {
                self.last_entry = batch.first - 1;
                if let Some(status) = self.refused_entry.take() {
                    let last_applied = self.last_entry;
                    let refused = Some(status);
                    return Ok(OpReply::Batch { last_applied, refused });
                }
                for step in &batch.steps {
                    match &step.change {
                        Change::Unlink { name, .. } => _ = self.names.remove(name),
                        Change::ReturnWrite { ino } => _ = self.write_delegations.remove(ino),
                        Change::Create { ino, .. } => {
                            self.files.insert(*ino, File::default());
                            self.write_delegations.insert(*ino);
                        }
                        Change::Name(NewName { ino, content: Some(content), .. }) => {
                            let source = Source::Inline(content.bytes.clone());
                            let length = content.bytes.len() as u64;
                            let patch = Patch { at: WriteAt::Offset(0), length, source };
                            self.write_patches(*ino, vec![patch]);
                        }
                        Change::StoredName(StoredName { name, chunk }) => {
                            self.take_chunks(std::slice::from_ref(chunk))?;
                            let source = Source::Chunk { hash: chunk.hash, offset: 0 };
                            let at = WriteAt::Offset(0);
                            let length = u64::from(chunk.length);
                            self.write_patches(name.ino, vec![Patch { at, length, source }]);
                        }
                        Change::SetAttributes { ino, set } if set.size == Some(0) => {
                            let file = self.files.get_mut(ino).unwrap();
                            let version = LayoutVersion { data: file.version.data + 1, layout: 0 };
                            *file = File { version, ..File::default() };
                        }
                        _ => {}
                    }
                }
                self.last_entry +=
                    batch.steps.iter().map(|step| step.change.numbers()).sum::<u64>();
                Ok(OpReply::Batch { last_applied: self.last_entry, refused: None })
            }
            _ => Ok(OpReply::Done),
        }
    }

    fn commit(&mut self, commit: WritebackCommit) -> Result<Attributes, Status> {
        let WritebackCommit { ino, after_step, patches, chunks, returns_delegation, .. } = commit;
        if let Some(status) = self.refusals.pop() {
            return Err(status);
        }
        if after_step > self.last_entry {
            return Err(Status::TooEarly);
        }
        if !self.write_delegations.contains(&ino) {
            return Err(Status::RightLost);
        }
        self.take_chunks(&chunks)?;
        if returns_delegation {
            self.write_delegations.remove(&ino);
        }
        Ok(self.write_patches(ino, patches).1)
    }

    fn write_patches(&mut self, ino: InodeId, patches: Vec<Patch>) -> (u64, Attributes) {
        let file = self.files.get_mut(&ino).unwrap();
        let offsets: Vec<u64> = patches.into_iter().map(|patch| file.patch(patch)).collect();
        file.version.data += 1;
        (offsets[0], attributes(ino, file))
    }

    /// Validates a commit's chunk claims and records the locations.
    fn take_chunks(&mut self, claims: &[ChunkClaim]) -> Result<(), Status> {
        for claim in claims {
            let live = claim.receipts.iter().filter(|node| self.map.is_live(**node)).count();
            if live < self.map.replicas_needed() {
                return Err(Status::MissingReceipts);
            }
            let holders = claim.receipts.clone();
            let location = ChunkLocation {
                hash: claim.hash,
                length: claim.length,
                upload_id: claim.upload_id,
                holders,
            };
            self.locations.insert(claim.hash, location);
        }
        Ok(())
    }

    fn answer(&mut self, query: Query) -> QueryReply {
        match query {
            Query::Extents { ino, range, known_version } => {
                let file = &self.files[&ino];
                if known_version == Some(file.version) {
                    return QueryReply::Unchanged { attributes: attributes(ino, file) };
                }
                let within = file.within(range);
                let chunks = self.locations_in(&within);
                let slot = range.offset / limits::SLOT_BYTES;
                let compactable =
                    if within.len() > 8 { vec![(slot, file.version.data)] } else { Vec::new() };
                let version = file.version;
                QueryReply::Extents {
                    attributes: attributes(ino, file),
                    version,
                    truncated: within.len() == limits::EXTENTS_ANSWER_MAX,
                    extents: within,
                    chunks,
                    compactable,
                }
            }
            Query::Layouts { files } => {
                let layout = |ino: InodeId| {
                    let File { size, version, .. } = self.files[&ino];
                    let extents = self.files[&ino].within(ByteRange { offset: 0, length: size });
                    let chunks = self.locations_in(&extents);
                    let is_compactable = extents.len() > 8;
                    FileLayout { ino, version, extents, chunks, is_compactable }
                };
                QueryReply::Layouts(files.into_iter().map(layout).collect())
            }
            Query::Reclaim { .. } => {
                self.reclaims += 1;
                QueryReply::Done
            }
            Query::Attributes { ino } | Query::Open { ino, .. } => {
                QueryReply::Attributes(attributes(ino, &self.files[&ino]))
            }
            Query::Lookup { name, .. } => self.names.get(&name).map_or(QueryReply::Absent, |ino| {
                QueryReply::Attributes(attributes(*ino, &self.files[ino]))
            }),
            Query::ReadDirectory { ino, after, limit } => {
                let entry = |(name, ino): (&Name, &InodeId)| DirectoryEntry {
                    name: name.clone(),
                    cookie: Cookie(ino.0),
                    attributes: attributes(*ino, &self.files[ino]),
                    attributes_valid: true,
                };
                let mut entries: Vec<_> =
                    self.names.iter().map(entry).filter(|entry| entry.cookie > after).collect();
                entries.sort_by_key(|entry| entry.cookie);
                let newest_cookie = entries.last().map_or(after, |entry| entry.cookie);
                let end = entries.len() <= limit as usize;
                entries.truncate(limit as usize);
                let directory =
                    Attributes { kind: FileKind::Directory, ..attributes(ino, &File::default()) };
                QueryReply::Directory { entries, newest_cookie, end, attributes: directory }
            }
            Query::ReadLink { .. } => QueryReply::LinkTarget(b"target".to_vec()),
            Query::Xattr { .. } => QueryReply::Xattr(Bytes::from_static(b"value")),
            _ => QueryReply::Done,
        }
    }

    /// The locations of the extents' chunks, sorted by hash.
    fn locations_in(&self, extents: &[Extent]) -> Vec<ChunkLocation> {
        let hashes: BTreeSet<ChunkHash> = extents
            .iter()
            .filter_map(|extent| match extent.source {
                Source::Chunk { hash, .. } => Some(hash),
                _ => None,
            })
            .collect();
        hashes.iter().map(|hash| self.locations[hash].clone()).collect()
    }

    /// The grants for a reply: one per inode in it, plus the directory.
    fn grants_with(&self, answered: Vec<InodeId>) -> Vec<Grant> {
        let directory = (!answered.contains(&DIRECTORY)).then_some(DIRECTORY);
        let all =
            answered.into_iter().chain(directory).map(|ino| Grant { ino, delegation: self.grants });
        all.filter(|grant| !grant.delegation.is_empty()).collect()
    }

    fn count(&self, wanted: impl Fn(&Request) -> bool) -> usize {
        self.log.iter().filter(|(_, request)| wanted(request)).count()
    }
}

/// The fake leader has one client and receives in order, so freshness and dependencies always hold.
fn unwrapped(mut request: Request) -> Request {
    match &mut request {
        Request::Inspect { query, .. } => return Request::Query(query.clone()),
        Request::Namespace { op, .. } => _ = Pipelined::unwrap(op),
        _ => {}
    }
    request
}

fn inodes_in_query_reply(answer: &QueryReply) -> Vec<InodeId> {
    match answer {
        QueryReply::Attributes(attributes)
        | QueryReply::Extents { attributes, .. }
        | QueryReply::Unchanged { attributes } => vec![attributes.ino],
        QueryReply::Directory { entries, attributes, .. } => {
            entries.iter().map(|entry| entry.attributes.ino).chain([attributes.ino]).collect()
        }
        QueryReply::LinkTarget(_) => vec![INO],
        _ => Vec::new(),
    }
}

fn inodes_in_op_reply(replied: &OpReply) -> Vec<InodeId> {
    match replied {
        OpReply::Entry { attributes, .. }
        | OpReply::Attributes(attributes)
        | OpReply::Written { attributes, .. }
        | OpReply::WriteDelegation { attributes, .. } => vec![attributes.ino],
        OpReply::Committed { attributes, .. } => attributes.iter().map(|known| known.ino).collect(),
        _ => Vec::new(),
    }
}

/// The outcome as the namespace caches it for retries: without file attributes, which may have
/// changed by then.
fn without_attributes(mut outcome: Result<Response, Failure>) -> Result<Response, Failure> {
    if let Ok(Response::OpReply { replied: OpReply::Committed { attributes, .. }, .. }) =
        &mut outcome
    {
        attributes.clear();
    }
    outcome
}

fn address(port: u16) -> Address {
    Address::Tcp { host: "n".into(), port }
}

fn random_bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    (0..length).map(|_| random.next() as u8).collect()
}

fn write_to(ino: InodeId, at: WriteAt, bytes: impl AsRef<[u8]>) -> Call {
    let bytes = Bytes::copy_from_slice(bytes.as_ref());
    Call::Write { ino, at, bytes, kill_privileges: false }
}

/// An operation that changes nothing but still goes to the leader.
fn touch(ino: InodeId) -> Call {
    Call::Op(Op::SetAttributes { ino, set: SetAttributes::default(), required_owner: None })
}

fn is_operation(request: &Request) -> bool {
    matches!(request, Request::Namespace { .. })
}
