//! Inputs and outputs of the client state machine: calls, replies, events and cache invalidations.

use bytes::Bytes;
use dfs_proto::cluster::map::{ClusterMap, Member};
use dfs_proto::link::LinkAction;
use dfs_proto::status::Status;
use dfs_proto::types::{
    Address, Attributes, ByteRange, ClusterId, InodeId, Name, NodeId, Timestamp,
};
use dfs_proto::wire::fsck::{Check, Checked};
use dfs_proto::wire::message::{ClusterActivity, DebugAction, StatusReport};
use dfs_proto::wire::namespace::{
    AllocateMode, ChunkLocation, Extent, Op, OpReply, Patch, Query, QueryReply, SeekTarget,
    SetLock, WriteAt,
};
use dfs_proto::wire::sessions::SessionReport;

use crate::write_stream::StreamPiece;

/// An application's request to the client.
#[derive(Clone, Debug)]
pub enum Call {
    /// Mutates the namespace.
    Op(Op),
    /// Reads the namespace. `Query::Open` and `Query::Release` act like `Open` and `Close`.
    /// However, a release is ignored if an open of the inode has a higher sequence number.
    Query(Query),
    /// Opens an inode and returns its attributes. An open inode survives unlinking until it is
    /// closed.
    ///
    /// The inode counts as open even if this call fails, so `Close` must always follow. A file
    /// opened by `Op::Create` must be closed too.
    Open { ino: InodeId },
    /// Closes an inode, however many times it was opened. Completes immediately; the leader is
    /// notified in the background.
    Close { ino: InodeId },
    /// Takes an open reference on an inode that is already in use. Unlike `Open`, it completes
    /// immediately.
    Hold { ino: InodeId },
    /// Reads checksum-verified data. The read is short only at the end of the file.
    Read { ino: InodeId, range: ByteRange },
    /// Writes data, and completes once it is replicated and committed. Under a write delegation,
    /// the client may instead buffer the data and complete immediately.
    ///
    /// Here and below, `kill_privileges` also clears the file's setuid and setgid bits.
    Write { ino: InodeId, at: WriteAt, bytes: Bytes, kill_privileges: bool },
    /// fallocate(2), split into as many operations as needed. Returns `OpReply::AllocatedOrCopied`.
    /// If the call fails partway, a prefix of the range has been reserved, zeroed or punched, and
    /// the size is unchanged.
    Allocate { ino: InodeId, range: ByteRange, mode: AllocateMode, kill_privileges: bool },
    /// copy_file_range(2), split into as many operations as needed. Returns
    /// `OpReply::AllocatedOrCopied` with the number of bytes copied before end of file or an error.
    /// Fails with `NotSupported` if reading and writing is faster or is the only option.
    Copy {
        from: InodeId,
        from_offset: u64,
        to: InodeId,
        to_offset: u64,
        length: u64,
        kill_privileges: bool,
    },
    /// Reserves `bytes` more space for stores through memory mappings. The caller releases the
    /// space with [`crate::Core::free_mapped`] just before writing the mapped data.
    ///
    /// Fails with `NoSpace` if too little is free. A retry may succeed, because other sessions
    /// release their excess reservations within [`dfs_proto::limits::RESERVE_PAUSE`].
    ReserveMapped { bytes: u64 },
    /// lseek(2) with `SEEK_DATA` or `SEEK_HOLE`. Returns the resulting offset in
    /// `QueryReply::Sought`, whose `found` field is always true.
    Seek { ino: InodeId, offset: u64, what: SeekTarget },
    /// Finds the nodes that store the bytes of the range. Returns [`Located`].
    Locate { ino: InodeId, range: ByteRange },
    /// The cluster map, from the leader if it is known, otherwise from any node.
    Map,
    /// Requests the status report of the node at the given address. Without an address, the report
    /// comes from the leader, or from any node if the leader cannot be reached.
    Status(Option<Address>),
    /// Activity statistics of all nodes, collected by any one of them. The first reply may lack
    /// some nodes.
    Activity,
    /// Cluster time, based on the leader's reply to the last session renewal.
    ClusterTime,
    /// Sends one `dfs fsck` check to `node`, or to the leader if `node` is `None`.
    Fsck { node: Option<NodeId>, check: Check },
    /// Injects a fault or starts a scrub on a node that was started with `--debug-faults`.
    Debug { node: NodeId, action: DebugAction },
    /// Completes when all earlier changes are committed, including buffered writes. If some data is
    /// lost meanwhile, the call still waits for the remaining commits and then fails.
    Flush,
    /// fsync(2). Completes when all earlier changes to the file's data and attributes are
    /// committed, and so are all acknowledged changes of names and attributes. With
    /// [`Buffered`](crate::environment::Durability::Buffered), only those of this file count.
    Sync { ino: InodeId },
    /// Ends the session. The client cannot be used afterwards.
    EndSession,
    /// Stops the whole cluster.
    Shutdown,
    /// Like `Shutdown`, even if the cluster cannot save its files.
    ShutdownUnsaved,
    /// Moves a node's data to other nodes. Completes when draining has started.
    Drain(NodeId),
    /// Bootstraps a new cluster on the node at `address`, from the namespace of an old cluster that
    /// has lost quorum. Needs a fresh client: one that has connected to the old cluster cannot talk
    /// to the new one.
    Recover { address: Address, old_cluster: ClusterId },
    /// Makes the node at `address` discard the old cluster's namespace and join the cluster of the
    /// node at `join_at`.
    Rejoin { address: Address, old_cluster: ClusterId, join_at: Address },
    /// Takes, converts or releases a lock. If the lock is not free, the call fails with
    /// `WouldBlock` or waits without a deadline, depending on `lock.wait`.
    Lock { ino: InodeId, lock: SetLock },
    /// Lists the other sessions, or only those with locks on the given inode.
    Sessions(Option<InodeId>),
    /// See `Request::Evict`.
    Evict(u32),
    /// Writes a piece of a stream. The offset in the reply may be that of an earlier piece.
    WritePiece(StreamPiece),
    /// Reads a file that is not open. Fails with `Stale` if it is unlinked, because parts of it may
    /// then have been freed, and would read as zeros.
    ReadLinked { ino: InodeId, range: ByteRange },
    /// Reads all of the chunk that holds the file's byte at `offset`. The caller must check the
    /// hash of the result, because the file may have changed.
    ReadChunk { ino: InodeId, offset: u64 },
    /// Writes exactly these extents, and does not compact them. They refer either to `chunk`, which
    /// is uploaded, or to chunks that the cluster has.
    WriteExtents { ino: InodeId, patches: Vec<Patch>, chunk: Option<Bytes> },
}

/// The result of a successful call.
#[derive(Clone, Debug)]
pub enum Reply {
    Op(OpReply),
    Query(QueryReply),
    Bytes(Bytes),
    Located(Located),
    Map(ClusterMap),
    Status(Box<StatusReport>),
    Activity(Box<ClusterActivity>),
    ClusterTime(Timestamp),
    Fsck(Checked),
    Done,
    Sessions(Vec<SessionReport>),
}

/// The location of a file's data.
#[derive(Clone, Debug)]
pub struct Located {
    pub attributes: Attributes,
    pub extents: Vec<Extent>,
    /// The distinct chunks that the extents reference, sorted by hash.
    pub chunks: Vec<ChunkLocation>,
    /// The cluster members, for looking up the addresses of replica holders.
    pub members: Vec<Member>,
}

/// An event that is not tied to one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The session is open.
    Ready { cluster: ClusterId },
    /// The session was ended or evicted, and all further calls fail. Create a new client to open a
    /// new session.
    SessionLost,
    /// All known addresses belong to other clusters, so this client's cluster no longer exists. All
    /// further calls fail.
    WrongCluster,
    /// No configured node accepts this client, because of the secret or a protocol level. That
    /// includes the cluster's level. The client keeps retrying.
    Refused(Status),
    /// Buffered writes were lost for the given reason; the session continues. The error is also
    /// returned by the file's next `Call::Sync`, and by any `Call::Flush` that was waiting for the
    /// data.
    DataLost(Status),
    /// The cluster is being shut down. All further calls fail.
    Stopping,
}

/// Data that an external cache (in a mount, the kernel) must drop before its lifetime expires; see
/// [`crate::Core::lifetime`]. An invalidation applies to data that was returned before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalidation {
    /// The inode's attributes and data, and its listing if it is a directory.
    Inode { ino: InodeId },
    /// One positive or negative directory entry, plus the directory's listing and attributes.
    Name { directory: InodeId, name: Name },
    /// All entries of the directory, and its listing.
    Names { directory: InodeId },
}

/// An output of the client state machine.
#[derive(Debug)]
pub enum Output {
    /// An action for the network.
    Link(LinkAction),
    /// The caller must drop this data from its external cache and then call
    /// [`crate::Core::on_invalidated`]; another session is blocked until it does. The data must not
    /// be cached again until the client grants a new lifetime.
    Invalidate {
        id: u64,
        what: Invalidation,
    },
    /// The call submitted with this token has completed.
    Done {
        token: u64,
        result: Result<Reply, Status>,
    },
    Event(Event),
}

/// Traffic and cache statistics of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Requests other than chunk transfers and lease renewals.
    pub control_requests: u64,
    /// Renewals of the session's lease.
    pub renewals: u64,
    /// Chunk requests, which use separate connections (the bulk lane).
    pub bulk_requests: u64,
    pub bulk_bytes_sent: u64,
    pub bulk_bytes_received: u64,
    /// Lookups and attribute queries served from the cache. Misses go to the leader.
    pub metadata_hits: u64,
    pub metadata_misses: u64,
    /// Reads served without fetching data from a node. All other reads are misses.
    pub content_hits: u64,
    pub content_misses: u64,
    /// Recalls received from the leader.
    pub recalls: u64,
}
