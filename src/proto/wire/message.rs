//! All messages exchanged between clients and nodes. [`super::codec`] encodes them.
//!
//! A request gets exactly one response on the same connection, and a notice gets none. After a lost
//! connection, the requester cannot tell whether its request was executed, and resends it.
//! Namespace operations carry a request number for deduplication; all other requests are
//! idempotent.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cluster::map::{ClusterMap, Member};
use crate::cluster::replicas::Replicas;
use crate::level::Level;
use crate::posix::locks::LockKind;
use crate::status::Status;
use crate::time::Time;
use crate::types::{
    Address, Attributes, ByteRange, ChunkHash, ClusterId, Delegation, Epoch, InodeId, Lane, Name,
    NodeId, RequestNumber, Term, Timestamp, UploadId,
};
use crate::wire::access_times::{AccessUpdates, RenewAfter, RenewedLease};
use crate::wire::activity::{DirectoryActivity, NodeActivity};
use crate::wire::breakdown::Breakdown;
use crate::wire::compressed::{CompressedPart, CompressedUpload, SizedReplica};
use crate::wire::fsck::{Check, Checked};
use crate::wire::membership::{AddressClaim, MemoryPressure};
use crate::wire::namespace::{Op, OpReply, Query, QueryReply, Space};
use crate::wire::patience::{AwaitedClient, Freshness, Suspension};
use crate::wire::relinks::Relinks;
use crate::wire::saves::{Order, SaverReport, SavesReport};
use crate::wire::sessions::{ClientDescription, SessionReport};

/// The structured part of a frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    Request(Request),
    Response(Result<Response, Failure>),
    Notice(Notice),
}

impl Body {
    /// Whether the payload is chunk data that the receiver verifies against its BLAKE3 hash. Only
    /// such payloads may be sent in plaintext on an encrypted connection.
    pub fn payload_is_hashed(&self) -> bool {
        matches!(
            self,
            Body::Request(Request::Put { .. } | Request::PutCompressed(_) | Request::PutGranted(_))
                | Body::Response(Ok(Response::Bytes { .. } | Response::Compressed(_)))
        )
    }
}

/// An error response, with hints for the retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub status: Status,
    /// With `NotLeader`, the current leader, if known.
    pub leader: Option<(NodeId, Address)>,
    /// The responder's map epoch. With `StaleMap`, it is newer than the request's.
    pub epoch: Epoch,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Failure { status, leader: None, epoch: Epoch(0) }
    }
}

/// A request. Chunk transfers use a separate connection, the bulk lane, so that they do not delay
/// the small messages on the control lane. See [`Request::lane`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    // --- clients to any node
    /// Returns the cluster map if it is newer than `known`.
    Map { known: Epoch },
    /// Returns the node's view of itself and the cluster.
    Status,

    // --- clients to the leader
    /// Opens the sender's session. Idempotent. If `is_caching` is set, the client wants delegations
    /// and will respond to recalls.
    OpenSession { is_caching: bool },
    /// Renews the session lease.
    ///
    /// - `oldest_open_upload`: the lowest `UploadId` counter that an outstanding or future
    ///   operation may reference.
    /// - `committing_recalls`: recalls from `term` that the client will acknowledge once it has
    ///   flushed its writes.
    Renew {
        answered_below: RequestNumber,
        oldest_open_upload: u64,
        term: Term,
        committing_recalls: Vec<u64>,
    },
    /// Ends the session and releases its locks, delegations and open files.
    EndSession,
    /// Modifies the namespace, exactly once per session and `number`. The client has received all
    /// replies below `answered_below`, so they can be dropped from the reply cache.
    Namespace {
        number: RequestNumber,
        answered_below: RequestNumber,
        oldest_open_upload: u64,
        op: Op,
    },
    /// Reads the namespace.
    Query(Query),
    /// Acknowledges a completed recall. Idempotent.
    Recalled { term: Term, number: u64 },
    /// Voluntarily returns `READ` and `NAMES` delegations (`WRITE` uses `Op::ReturnWrite`). Until
    /// the reply arrives, the client ignores new grants on these inodes, since they may have
    /// crossed with this request.
    ReturnDelegations { delegations: Vec<(InodeId, Delegation)> },
    /// Stops the whole cluster.
    Shutdown,
    /// Moves a node's data to the other nodes and then removes it. Fails with `NoSpace` if the data
    /// does not fit, and with `Degraded` if too few nodes would remain. A dead node is retired
    /// instead; `Degraded` then means that it may hold the only replicas of some chunks.
    Drain { node: NodeId },

    // --- bulk lane: clients and nodes to storage nodes
    /// Stores the payload as a chunk. `epoch` identifies the cluster map that the sender used for
    /// placement.
    Put { epoch: Epoch, hash: ChunkHash, upload_id: UploadId },
    /// Like `Put`, without the data, for a chunk that the node already has. Fails with
    /// `UnknownChunk` otherwise.
    PutExisting { epoch: Epoch, hash: ChunkHash, upload_id: UploadId },
    /// Reads part of a chunk. The returned range is widened to multiples of `VERIFY_GROUP_BYTES`.
    Get { hash: ChunkHash, range: ByteRange },
    /// Reports a hash mismatch on a read. The receiver verifies its replica and drops it if it is
    /// corrupt.
    Suspect { hash: ChunkHash },

    // --- control lane: nodes to nodes
    /// Returns the node's cluster, ID and address. A node gets a new ID on every start, so this
    /// also reveals a restart.
    Identify,
    /// Node to leader: adds the sender as a member. Idempotent. Other nodes return `NotLeader`.
    Join { member: Member },
    /// The leader's heartbeat to each member. `epoch` is the latest map epoch, and `low_on_space`
    /// lists the nearly full nodes with their free bytes.
    Ping {
        term: Term,
        epoch: Epoch,
        sent: Time,
        low_on_space: Vec<(NodeId, u64)>,
        directive: MetadataDirective,
        membership: MembershipInfo,
    },
    /// Leader to storage node: deletes these uploads. Idempotent.
    DeleteUploads { items: Vec<(ChunkHash, UploadId)> },
    /// Storage node to leader: asks whether these uploads on the sender are still needed.
    Audit { items: Vec<(ChunkHash, UploadId)> },
    /// Storage node to leader: these replicas on the sender are corrupt or missing.
    LostCopies { items: Vec<(ChunkHash, UploadId)> },
    /// Storage node to leader: announces new replicas on the sender. Idempotent.
    Copied { copies: Vec<HeldReplica> },
    /// Node to leader: the sender is draining and must be replaced.
    Leave,
    /// Node to node: asks whether the receiver belongs to a cluster. Used during cluster formation
    /// with `--peers`.
    Survey,

    // --- clients to any node
    /// Injects a fault or starts a scrub. Fails with `NotPermitted` unless the node was started
    /// with `--debug-faults`.
    Debug(DebugAction),
    /// Runs one step of `dfs fsck`.
    Fsck(Check),
    /// After a permanent loss of quorum, makes the receiver bootstrap a new cluster from its
    /// namespace replica. Fails with `Conflict` if it has no replica or recently heard from a
    /// leader. Idempotent.
    Recover { old_cluster: ClusterId },
    /// After a `Recover` on another node, makes the receiver discard its namespace replica and join
    /// the new cluster through `join_at`. It keeps its chunks. Fails with `Conflict` like
    /// `Recover`.
    Rejoin { old_cluster: ClusterId, join_at: Address },
    /// Returns activity counters. A node gets only the receiver's (`Response::Activity`), and a
    /// client gets the whole cluster's (`Response::ClusterActivity`). Other nodes are polled on
    /// demand, so the first reply may omit them.
    Activity,

    // --- control lane: leader to data nodes
    /// Lists replicas that the receiver should hold according to the log. The receiver reports any
    /// that it lacks.
    Keep(Vec<HeldReplica>),
    /// Tells the receiver to fetch and announce these replicas. It may already have them.
    Copy(Vec<ReplicationOrder>),

    // --- detection of slow nodes
    /// Node to node, on the bulk lane: echoes the payload.
    Probe,
    /// Reports a slow node. From a client, this is a suspicion that the receiver should check by
    /// probing the node. From a node to the leader, it means that probes have confirmed the
    /// problem.
    SlowNode(NodeId),

    // --- clusters that expect members at the same address
    /// Node to a node outside its cluster: the sender's cluster expects a member at this address.
    Claim(AddressClaim),
    /// Member to leader, and leader to members: relays the claim of another cluster.
    Rival(AddressClaim),

    // --- clients to the leader
    /// Confirms that the client has dropped the delegations listed in the [`Suspension`] with this
    /// index. Fails with `Conflict` if more have been revoked since. Idempotent.
    Resume(u64),

    // --- compressed chunks
    /// Like `Put`, with a compressed payload.
    PutCompressed(CompressedUpload),
    /// Like `Copied`, if a replica is compressed. Recorded holders also send this, to report the
    /// size of their replica.
    Stored(Vec<SizedReplica>),
    /// Leader to data node: these replicas replace compressed data, so compress them too.
    Compress(Vec<HeldReplica>),
    /// Metadata node to leader: record this as the sender's memory pressure.
    Pressure(MemoryPressure),
    /// Like `Claim`, for the address of a retired member, which another cluster may have reused.
    /// It applies only if the receiver lists no addresses other than these.
    ClaimFormer { claim: AddressClaim, addresses: Vec<Address> },

    // --- automatic saves
    /// Saver to leader: reports its state, and asks for an order.
    Saver(Box<SaverReport>),
    /// Like `OpenSession` without caching, even if the cluster has not been restored yet.
    OpenEarlySession,
    /// Like `Shutdown`, without a final save. If that save fails, `Shutdown` fails with `Unsaved`.
    ShutdownUnsaved,

    // --- clients to the leader
    /// Describes the sender for `Sessions`. Clients repeat this in each term.
    Describe(Box<ClientDescription>),
    /// Lists the other sessions, or only those that may have locks on the given inode. That
    /// includes all unresponsive sessions with write delegations.
    Sessions(Option<InodeId>),
    /// Like `Query`, but revokes nothing. What an unresponsive session has buffered is left out.
    Inspect { query: Query, freshness: Freshness },
    /// Sets for how many milliseconds the sender may be silent before it loses locks or write
    /// delegations. Idempotent.
    SetRevokeDelay(u32),
    /// Like `OpenSession` without caching, but leaves room for mounts and commands. If the argument
    /// is true, `SetReconnecting` will follow.
    OpenLibrarySession(bool),
    /// Declares that the sender replaces a lost session, which may therefore be evicted early.
    SetReconnecting,
    /// Like `Renew`, from a client that has received updates of access times.
    RenewAfter(RenewAfter),
    /// Reports that an application's write has failed with `NoSpace`. If storage nodes refused its
    /// chunks, the leader has not seen it.
    WriteRefused,
    /// Asks which of these nodes are too full to keep replicas for writers on their machine.
    Crowded(Vec<NodeId>),
    /// Node to a node that pulls chunks from it: the sender also serves clients.
    PaceRebalancing,
    /// Client to node: like `Put` or `PutCompressed`, for a commit that the leader has found to
    /// lack nothing but receipts. A full node keeps some memory for these.
    PutGranted(CompressedUpload),
    /// Reports that the sender has come closer to completing these recalls of a term.
    RecallProgress { term: Term, numbers: Vec<u64> },
    /// Ends the session with this client ID, as in `SessionReport`. The reply is `Busy` until its
    /// lease has run out and it has ended.
    Evict(u32),
}

/// An instruction to a data node to create a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationOrder {
    pub copy: HeldReplica,
    /// The nodes that have the chunk, according to the log.
    pub holders: Vec<NodeId>,
    /// Orders with a lower rank are more urgent.
    pub rank: u8,
    /// How many replicas the chunk should have.
    pub replicas: Replicas,
}

/// A verified replica on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldReplica {
    pub hash: ChunkHash,
    /// The upload that the namespace records for the chunk.
    pub upload_id: UploadId,
    /// Length of the chunk.
    pub length: u32,
}

/// A fault or an action that a test triggers on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DebugAction {
    /// Flips a bit in the node's replica of a chunk. `bit` is taken modulo the chunk's size in
    /// bits. Fails with `UnknownChunk` if there is no replica.
    Flip { hash: ChunkHash, bit: u64 },
    /// Rehashes every chunk now.
    Scrub,
    /// Silently drops the node's replica of a chunk, as a bug might. Fails with `UnknownChunk` if
    /// there is no replica.
    Drop { hash: ChunkHash },
}

impl From<HeldReplica> for SizedReplica {
    fn from(HeldReplica { hash, upload_id, length }: HeldReplica) -> Self {
        SizedReplica { hash, upload_id, length, size: length }
    }
}

impl From<SizedReplica> for HeldReplica {
    fn from(SizedReplica { hash, upload_id, length, .. }: SizedReplica) -> Self {
        HeldReplica { hash, upload_id, length }
    }
}

impl Request {
    /// The lane on which this request is sent.
    pub fn lane(&self) -> Lane {
        match self {
            Request::Put { .. }
            | Request::PutExisting { .. }
            | Request::PutCompressed(_)
            | Request::PutGranted(_)
            | Request::Get { .. }
            | Request::Probe
            | Request::Suspect { .. } => Lane::Bulk,
            _ => Lane::Control,
        }
    }
}

impl Notice {
    /// The lane on which this notice is sent.
    pub fn lane(&self) -> Lane {
        match self {
            Notice::Snapshot { .. } => Lane::Bulk,
            _ => Lane::Control,
        }
    }
}

/// A successful response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    Done,
    /// `None` if the requester's map is current.
    Map(Option<ClusterMap>),
    Status(Box<StatusReport>),
    /// The reply to `OpenSession` and `Renew`.
    Renewed {
        term: Term,
        epoch: Epoch,
        /// The current cluster time.
        time: Timestamp,
        /// The generation of the session's `READ` and `NAMES` delegations. It restarts at 1 in each
        /// term, and delegations reclaimed after a leader change belong to generation 1. An
        /// increase invalidates all earlier delegations.
        ///
        /// 0 means that the client must not extend its lease: the leader is still waiting for a
        /// `Query::Reclaim` or an overdue recall, or the lease had already expired.
        era: u64,
        /// Maximum number of inodes on which the session may keep `READ` or `NAMES`. It must return
        /// the excess.
        delegations_max: u32,
    },
    /// The reply to `Request::Namespace`. `directories` has the new attributes of the affected
    /// parent directories, if the client may cache them. The kernel requests these after every
    /// create, rename and unlink.
    OpReply {
        replied: OpReply,
        directories: Vec<Attributes>,
        grants: Vec<Grant>,
        term: Term,
        epoch: Epoch,
    },
    /// The reply to `Request::Query`.
    QueryReply {
        answer: QueryReply,
        grants: Vec<Grant>,
        term: Term,
        epoch: Epoch,
    },
    /// Acknowledges `Put` or `PutExisting`. The node stores the chunk until the upload is deleted.
    Receipt {
        node: NodeId,
    },
    /// The reply to `Get`. The payload is `range` of a chunk that is `total` bytes long. `proof` is
    /// its Merkle proof ([`crate::chunk_tree`]), empty for a whole chunk.
    Bytes {
        range: ByteRange,
        total: u32,
        proof: Vec<[u8; 32]>,
    },
    Identity {
        cluster: ClusterId,
        node: NodeId,
        address: Address,
    },
    Joined {
        map: ClusterMap,
    },
    /// The reply to `Ping`. `stored` is the bytes of chunk data, `memory` the node's budget for
    /// chunks, and `resident` the RSS of its process.
    Pong {
        sent: Time,
        epoch: Epoch,
        stored: u64,
        chunks: u64,
        memory: u64,
        resident: u64,
        /// Free bytes, which must cover both chunk data and the overhead of storing it.
        free_bytes: u64,
        scrubbed: ScrubStats,
        metadata: MetadataReport,
        /// The node's wall-clock time.
        wall: Timestamp,
        /// The node has discarded its log and needs a new ID to rejoin the Raft group.
        has_left_group: bool,
    },
    /// The leader has logged the announced replicas at or before `index`.
    Copied {
        index: u64,
    },
    /// The reply to `Audit`, with one verdict per item in request order. `index` is the leader's
    /// applied index.
    Audited {
        verdicts: Vec<Verdict>,
        index: u64,
    },
    /// The reply to `Survey`. `cluster` is 0 if the node belongs to none.
    Surveyed {
        cluster: ClusterId,
        state: ClusterState,
    },
    Fsck(Checked),
    Activity(Box<NodeActivity>),
    ClusterActivity(Box<ClusterActivity>),
    /// The reply to `Claim` from a member of another cluster.
    Counterclaim(AddressClaim),
    /// The reply to `Renew` for a suspended session. It does not extend the lease.
    Suspended(Suspension),
    /// The reply to `Get` for a compressed chunk.
    Compressed(CompressedPart),
    /// Like `Surveyed`, from a node with `--saves`.
    SurveyedSaver {
        cluster: ClusterId,
        state: ClusterState,
    },
    /// The reply to `Saver`.
    SaverOrder(Option<Order>),
    Sessions(Vec<SessionReport>),
    /// Replaces `Renewed` for a caching session, if access times have changed.
    RenewedWith {
        lease: RenewedLease,
        updates: AccessUpdates,
    },
    Crowded(Vec<NodeId>),
    /// Replaces `OpReply` if the client should send less inline data. Such operations list no
    /// directories.
    Backlogged {
        replied: OpReply,
        grants: Vec<Grant>,
        term: Term,
        epoch: Epoch,
    },
    /// Replaces `OpReply` for a rename or removal, if the leader knows which inodes it has changed.
    Relinked {
        replied: OpReply,
        grants: Vec<Grant>,
        relinks: Relinks,
    },
}

/// The state of a member's namespace replica, as reported to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataReport {
    /// The highest protocol level that the member supports.
    pub level: Level,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// The member has stopped applying entries, because the next one panics or the leader found
    /// that its namespace has diverged.
    pub is_halted: bool,
    pub checkpoint: Checkpoint,
}

/// The namespace checksum after the log entry at `index`. All nodes take checkpoints at the same
/// indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub index: u64,
    pub hash: u64,
}

/// The leader's instructions for a member's namespace replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataDirective {
    /// Index of the last entry that all nodes must skip because none could apply it, or 0.
    pub skipped: u64,
    /// The member's checkpoint if it disagrees with the majority, otherwise all zeros. A diverged
    /// member must halt until it receives a Raft snapshot.
    pub wrong: Checkpoint,
}

/// The leader's view of a member's role and replicas, sent to that member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipInfo {
    /// Whether the member should be a metadata node or a data node.
    pub role: NodeRole,
    /// The leader's applied index at the time.
    pub index: u64,
    /// Number of replicas that the log records on the member.
    pub copies: u64,
    /// For a draining member, the number of chunks that exist nowhere else. `None` if they have not
    /// been counted since the last membership change.
    pub only_there: Option<u64>,
    /// Whether all chunks, except lost ones, are fully replicated.
    pub is_whole: bool,
}

/// Whether a member is a metadata node or a data node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRole {
    /// The leader has not decided yet, and the member keeps its current role.
    #[default]
    Undecided,
    /// The member replicates the log and the namespace.
    Metadata,
    /// The member stores only chunks.
    Data,
}

/// A node's progress in cluster formation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterState {
    /// Not in a cluster. `peers` is the node's sorted `--peers` list, which may be empty.
    None { peers: Vec<Address> },
    /// In a cluster that, as far as the node knows, is still forming. `founder` is the bootstrap
    /// node.
    Forming { founder: NodeId },
    /// In a fully formed cluster.
    Formed,
}

/// Delegations granted with a reply, in addition to those already held. A client that has seen a
/// higher term ignores the grant.
///
/// A client may cache a reply only if that same reply grants the matching delegation, even if the
/// session already holds it. Attributes need `READ` on the inode, and a positive or negative lookup
/// needs `NAMES` on the directory. A reply without the grant may be stale, because it raced with a
/// change or came from the reply cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub ino: InodeId,
    pub delegation: Delegation,
}

/// A delegation recall: cached state that a session must give up before another session's request
/// can proceed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Recall {
    /// Reduces the session's delegations on the inode to at most `keep`. The session returns
    /// `WRITE` with an `Op` after committing all its writes.
    Inode { ino: InodeId, keep: Delegation },
    /// A directory entry is about to change. The session drops the entry, the cached listing and
    /// the directory's attributes (its `READ` delegation), but keeps `NAMES`.
    Name { directory: InodeId, name: Name },
}

/// The leader's audit result for one upload on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The chunk is referenced, and the namespace records it under this upload ID. The node adopts
    /// that ID for its replica.
    Live(UploadId),
    /// The upload may still be needed. The node keeps it and audits it again later.
    Pending,
    /// Nothing can refer to the upload any more. The node deletes it.
    Garbage,
    /// The chunk is referenced and belongs on this node, which is not recorded as a holder. The
    /// node announces its replica under this upload ID. Only data nodes get this verdict.
    Wanted(UploadId),
}

/// A message that gets no response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Notice {
    /// Leader to client: process `items`, then send `Request::Recalled`. The recall is resent until
    /// acknowledged, so duplicates are possible. It uses the same connection as grants, so it
    /// cannot overtake the grant that it recalls.
    Recall { term: Term, number: u64, items: Vec<Recall> },
    /// Leader to client: space is low, so return unused reservations.
    SpaceShort,
    /// A Raft message.
    Raft(RaftMessage),
    /// Slice `sequence` of the Raft snapshot transfer `id`, with the data in the payload. The
    /// snapshot covers the log up to `index` and `term`.
    Snapshot {
        id: u64,
        index: u64,
        term: Term,
        sequence: u32,
        last: bool,
        /// The level at which the snapshot is encoded.
        level: Level,
    },
    /// Acknowledges all snapshot slices below `next`, for flow control.
    SnapshotProgress { id: u64, next: u32 },
    /// The newest cluster map. Leader to members and to clients with sessions.
    Map(ClusterMap),
    /// The cluster is shutting down.
    Stop,
    /// Leader to client: a contended lock may be free, so retry. `kind` and `key` identify the
    /// waiting `LockOwner`. This may be lost, so clients also poll.
    LockFree { ino: InodeId, kind: LockKind, key: u64 },
    /// Any node to its clients: announces the leader of a term. May be lost or delayed.
    Leader { leader: NodeId, term: Term },
}

/// Kinds of Raft messages. Snapshots travel as [`Notice::Snapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftKind {
    Append,
    AppendResponse,
    Vote,
    VoteResponse,
    PreVote,
    PreVoteResponse,
    Heartbeat,
    HeartbeatResponse,
    TimeoutNow,
}

/// Wire format of a Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftEntry {
    pub term: u64,
    pub index: u64,
    /// Whether `data` is a Raft configuration change instead of a command.
    pub configuration: bool,
    pub data: Bytes,
}

/// Wire format of a Raft message. The sender and receiver are the two ends of the connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMessage {
    pub kind: RaftKind,
    pub term: u64,
    pub log_term: u64,
    pub index: u64,
    pub commit: u64,
    pub commit_term: u64,
    pub reject: bool,
    pub reject_hint: u64,
    pub entries: Vec<RaftEntry>,
    /// Marks an election as a leadership transfer. Otherwise unused.
    pub context: Bytes,
    /// The send time on the sender's clock, for the leader lease. Followers return the latest value
    /// from the current leader in `echo`. Echoes from a quorum prove that the sender was still the
    /// leader at that time, even if a process was suspended in between.
    pub sent: Time,
    /// The newest `sent` that a follower has received from the leader; 0 if none.
    pub echo: Time,
    /// In a vote response, a lower bound on the time since the voter last heard from a leader.
    pub silent_ms: u64,
    pub relay: Relay,
}

/// Unused since 0.2.0, and always `None`. It remains in the encoding of [`RaftMessage`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relay {
    #[default]
    None,
    To(Vec<NodeId>),
    Passed,
    Later(Vec<NodeId>),
    Gathered,
}

/// Scrubber counters since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStats {
    /// Chunks and bytes verified. A chunk counts each time it is hashed.
    pub chunks: u64,
    pub bytes: u64,
    /// Number of completed passes.
    pub cycles: u64,
    /// Corrupt replicas dropped, including those reported by readers.
    pub corrupt: u64,
}

/// The status of one member, as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberReport {
    pub member: Member,
    pub voter: bool,
    pub leader: bool,
    /// Bytes and number of the chunks that the member stores, as last reported.
    pub stored: u64,
    pub chunks: u64,
    /// Number of chunks that the member holds according to the namespace.
    pub recorded_chunks: u64,
    /// RSS of the process, in bytes.
    pub resident: u64,
    pub scrubbed: ScrubStats,
    /// Age in milliseconds of the last heartbeat that the member acknowledged. `None` if the report
    /// is not from the leader, or if the member has not responded yet, is dead, or is a voter that
    /// lags far behind.
    pub silent_ms: Option<u64>,
    /// The last reported state of the member's namespace replica. Set only in the leader's report.
    pub metadata: MetadataReport,
    /// Whether the member is a data node.
    pub is_data_node: bool,
    /// Recorded chunks that belong to single-replica directories.
    pub unreplicated_chunks: u64,
}

/// The reply to `Request::Status`, shown by `dfs status`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StatusReport {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub epoch: Epoch,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// Whether the report comes from the leader. Otherwise the numbers below are incomplete.
    pub from_leader: bool,
    pub members: Vec<MemberReport>,
    /// An explanation, if the cluster has not formed yet or tolerates fewer failures than it
    /// should.
    pub why_degraded: Option<String>,
    /// Index of the last log entry that the node has applied.
    pub applied: u64,
    pub inodes: u64,
    /// Number of sessions.
    pub sessions: u64,
    /// Total size of all referenced chunks, counting one replica of each.
    pub referenced_bytes: u64,
    pub referenced_chunks: u64,
    /// Memory used by the namespace.
    pub namespace_bytes: u64,
    /// The numbers that `df` shows.
    pub space: Space,
    pub replicas: u8,
    /// Number of configured voters, including dead ones.
    pub voters: usize,
    pub repair: RepairReport,
    pub recovery: RecoveryState,
    pub metadata: ClusterMetadataReport,
    pub findings: Findings,
}

/// Problems found by background monitoring. Nodes other than the leader fill in only the chunk
/// counts and the fields from the metadata limit on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Findings {
    /// Members that respond to heartbeats but transfer data much more slowly than the others.
    pub slow_nodes: Vec<NodeId>,
    /// How many of `RepairReport::lost_chunks` have a holder that is only unresponsive and may
    /// return.
    pub unavailable_chunks: u64,
    /// Under-replicated chunks for which no node has space.
    pub blocked_chunks: u64,
    /// Chunks with all their replicas in one failure domain, in a cluster that has several.
    pub colocated_chunks: u64,
    /// A lower bound on the number of unlinked inodes that should have been freed long ago.
    pub leaked_inodes: u64,
    /// Descriptions of the first few background tasks that were quarantined because they panic.
    pub quarantined: Vec<String>,
    /// Total number of quarantined tasks.
    pub quarantined_count: u64,
    /// The limit on `StatusReport::namespace_bytes`.
    pub namespace_bytes_max: u64,
    /// Another cluster that claims some of this cluster's addresses, and one of its members.
    pub conflicting_cluster: Option<(ClusterId, Address)>,
    /// By how many bytes compression reduces `Space::used`.
    pub compression_saving: u64,
    /// The dead members that were draining, and so have stopped or will stop by themselves.
    pub departed: Vec<NodeId>,
    /// The state of automatic saves, if the cluster has a saver. Data nodes do not know.
    pub saves: Option<Box<SavesReport>>,
    /// The number of mounts below level 25, which can overwrite data. Only a leader of 0.8.0 has
    /// any.
    pub old_mounts: u64,
    /// The files and directories with the most conflicts between sessions, highest first. Only the
    /// leader knows them.
    pub contended: Vec<DirectoryActivity>,
    /// Whether a write has just failed for lack of space, and none has been freed since. Only the
    /// leader knows it.
    pub refuses_writes: bool,
    /// The leader's last breakdown of the used space, which is old unless someone is watching.
    pub breakdown: Option<Breakdown>,
    /// The first few silent clients that others are waiting for. Only the leader knows them.
    pub awaited: Vec<AwaitedClient>,
    /// The last node that the leader has refused because of its release, until it has joined.
    pub too_old: Option<Address>,
}

/// The cluster-wide state of namespace replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMetadataReport {
    /// The cluster's protocol level.
    pub level: Level,
    /// Index of the last entry that all nodes skipped because applying it panicked, or 0.
    pub skipped: u64,
    /// The voters' namespaces have diverged, and no quorum agrees.
    pub differ: bool,
    /// Whether the reporting node is a data node.
    pub is_data_node: bool,
}

/// The cluster's status together with each node's activity.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClusterActivity {
    /// The leader's report, or the responder's own if the leader is unreachable.
    pub status: StatusReport,
    /// The nodes' recent reports, sorted by ID.
    pub nodes: Vec<NodeActivity>,
}

/// The Raft state that `dfs recover` uses to decide whether to recover, and from which node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryState {
    /// The voter set, or both sets during joint consensus. A quorum needs a majority of each.
    pub voter_sets: Vec<Vec<NodeId>>,
    /// Term and index of the node's last log entry, or (0, 0) if it has no namespace replica.
    pub log: (Term, u64),
    /// Milliseconds since the node last heard from a leader; 0 if it is the leader.
    pub leaderless_ms: u64,
    /// The clusters from which this one was recovered, oldest first.
    pub lineage: Vec<ClusterId>,
}

/// The repair and rebalancing backlog, from the reporting node's last scan of all chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairReport {
    /// Whether a scan has completed since the last cluster map change. If not, the other fields are
    /// meaningless.
    pub known: bool,
    /// Under-replicated chunks, and the bytes needed to repair them.
    pub weak_chunks: u64,
    pub weak_bytes: u64,
    /// Chunks waiting to be rebalanced, and the bytes to move.
    pub misplaced_chunks: u64,
    pub misplaced_bytes: u64,
    /// Chunks with no live replica.
    pub lost_chunks: u64,
    /// Estimated from the current rate; `None` if nothing is left to do, or nothing is being
    /// copied.
    pub seconds_left: Option<u64>,
}

/// A `Notice::Recall` with this number recalls nothing. It tells a client that a recall for which
/// its requests wait is making progress.
pub const PROGRESS_NOTICE: u64 = 0;
