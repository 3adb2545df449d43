//! Inputs and outputs of the namespace state machine: log entries with their commands, and the
//! effects that the node must act on after applying them.

use std::fmt;

use dfs_proto::cluster::map::Member;
use dfs_proto::level::{Level, Unsupported};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{
    Address, ChunkHash, ClusterId, Epoch, InodeId, NodeId, RequestNumber, SessionId, Timestamp,
    UploadId,
};
use dfs_proto::wire::codec;
use dfs_proto::wire::compressed::SizedReplica;
use dfs_proto::wire::membership::MemoryPressure;
use dfs_proto::wire::message::HeldReplica;
use dfs_proto::wire::mount_risks::{MountOrigin, RiskReport};
use dfs_proto::wire::namespace::Op;
use dfs_proto::wire::saves::SavesState;
use serde::{Deserialize, Serialize};

/// Byte offset of the protocol level in an encoded log entry. The level overwrites the two high
/// bytes of the timestamp's seconds.
const LEVEL_AT: usize = 6;

/// A leader of 0.8.0 logs a request for write delegations at this level, unless it knows that the
/// client keeps the rules of `open_paths.rs`. The encoding is that of [`Level::OLDEST`].
pub(super) const WITHOUT_OPEN_PATHS: Level = Level::new(30);
const _: () = assert!(Level::OLDEST.number() == 31, "no supported leader logs at level 30");

/// One entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Cluster time, set by the leader. A time earlier than the last applied time is normally
    /// ignored. See [`super::Namespace::may_set_time_back`] for the exception.
    pub time: Timestamp,
    pub command: Command,
    /// The protocol level of the entry's encoding. An entry proposed during a level change may
    /// follow that change in the log and still use the old level.
    #[serde(skip)]
    pub level: Level,
}

impl LogEntry {
    /// Encodes the entry for the log. Errors: `TooLong`, or `NotSupported` if the command does not
    /// exist at the entry's level.
    pub fn encode(&self) -> Result<Vec<u8>, Status> {
        let max = limits::CONTROL_BODY_BYTES_MAX;
        let mut bytes = self.level.in_cluster(|| codec::encode(self, max))?;
        if self.time.seconds < 0 {
            // Clamp to 1970. The level overwrites the sign, which would move the time millions of
            // years ahead.
            bytes[..LEVEL_AT].fill(0);
        }
        bytes[LEVEL_AT..][..2].copy_from_slice(&self.level.number().to_le_bytes());
        Ok(bytes)
    }

    /// Decodes a log entry. `max_level` is the highest level that this node supports.
    pub fn decode(data: &[u8], max_level: Level) -> Result<LogEntry, Undecodable> {
        // The Raft library begins each term with such an entry.
        if data.is_empty() {
            return Ok(LogEntry::empty());
        }

        let head =
            data.get(LEVEL_AT..).and_then(<[u8]>::first_chunk).ok_or(Undecodable::Malformed)?;
        let level = Level::new(u16::from_le_bytes(*head));
        if !(WITHOUT_OPEN_PATHS..=max_level).contains(&level) {
            return Err(Undecodable::Level(level));
        }

        let decode = || codec::decode::<LogEntry>(data, limits::CONTROL_BODY_BYTES_MAX);
        let mut entry = level.in_cluster(decode).map_err(|_| Undecodable::Malformed)?;
        entry.time.seconds &= (1 << (8 * LEVEL_AT)) - 1;
        Ok(LogEntry { level, ..entry })
    }

    /// Whether the encoding can represent the entry's time: from 1970 to several million years
    /// later.
    pub fn has_plain_time(&self) -> bool {
        (0..1 << (8 * LEVEL_AT)).contains(&self.time.seconds)
    }

    /// A no-op entry.
    pub fn empty() -> LogEntry {
        LogEntry { time: Timestamp::default(), command: Command::Noop, level: Level::OLDEST }
    }
}

/// Why a log entry cannot be decoded. Skipping it would lose a change that other nodes may apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Undecodable {
    Level(Level),
    Malformed,
}

impl fmt::Display for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Undecodable::Level(level) => Unsupported(*level).fmt(f),
            Undecodable::Malformed => f.write_str("is malformed"),
        }
    }
}

/// Memory limits for the namespace. Replicated, because every voter must reject the same requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceLimits {
    /// Memory limit for all metadata records. Above this limit, operations that add records are
    /// rejected.
    ///
    /// There are two exceptions. An operation may always use space that its session reserved. Up to
    /// `Namespace::change_limit`, an operation may also fill preallocated space, or overwrite
    /// existing data with a chunk or a hole.
    pub namespace_bytes_max: u64,
    /// Limit for inline data (file data stored in the metadata itself). Above it, clients must
    /// store data as chunks.
    pub inline_bytes_max: u64,
}

impl Default for SpaceLimits {
    fn default() -> Self {
        SpaceLimits { namespace_bytes_max: 1 << 30, inline_bytes_max: 1 << 29 }
    }
}

/// A replicated change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Creates the cluster, or fails if it exists. `replicas` is the default replication factor.
    /// `awaited` lists the nodes that must join before the cluster serves clients.
    CreateCluster { cluster: ClusterId, replicas: u8, awaited: Vec<Address> },
    /// Sets the memory limits, which the leader derives from the members' memory.
    SetLimits(SpaceLimits),
    /// Adds or updates a member. A restarted node has a new ID, and replaces the member at its
    /// address.
    SetMember(Member),
    /// Declares a member dead.
    MarkDead { node: NodeId },
    /// Opens a session, or revives an expired one. `is_caching`: the client acquires delegations
    /// and responds to recalls.
    OpenSession { session: SessionId, is_caching: bool },
    /// Ends a session at the request of its client.
    EndSession { session: SessionId },
    /// Marks a session's lease as expired. The session keeps its state until it is evicted.
    ExpireSession { session: SessionId },
    /// Ends an expired session; `Conflict` if it has been revived meanwhile.
    EvictSession { session: SessionId },
    /// A client operation, executed exactly once. The client has received the replies to all
    /// requests below `answered_below`, and will not refer to uploads below `oldest_open_upload`
    /// again.
    Request {
        session: SessionId,
        number: RequestNumber,
        answered_below: RequestNumber,
        oldest_open_upload: u64,
        op: Op,
    },
    /// Raises `answered_below` and `oldest_open_upload` of the session without an operation.
    Progress { session: SessionId, answered_below: RequestNumber, oldest_open_upload: u64 },
    /// Frees unlinked inodes that no client has open, doing a bounded amount of work.
    Reap { inos: Vec<InodeId> },
    /// Frees truncated file data, doing a bounded amount of work.
    Trim { inos: Vec<InodeId> },
    /// Records that the node lost its replicas of these chunks.
    LostCopies { node: NodeId, items: Vec<(ChunkHash, UploadId)> },
    /// Records that the node created replicas of these chunks, or found that it still has them.
    Copied { node: NodeId, copies: Vec<HeldReplica> },
    /// The first entry of a new leader.
    Noop,
    /// Removes a bounded number of the locks that an ended session left behind.
    DropLocks { session: SessionId },
    /// Raises the cluster's protocol level.
    Raise(Raise),
    /// Stops expecting a dead member back: it no longer counts toward the capacity or appears in
    /// `dfs status`.
    Retire(NodeId),
    /// Counts unlinked files against their quotas again, because they are still open.
    ChargeOrphans(Vec<InodeId>),
    /// Revokes an unresponsive session's write delegations and locks on these inodes, and suspends
    /// the session.
    Revoke { session: SessionId, inos: Vec<InodeId> },
    /// Resumes a suspended session whose client knows of the revocations up to this log index.
    Resume { session: SessionId, index: u64 },
    /// Like `Copied`, with the size of each replica.
    Stored { node: NodeId, copies: Vec<SizedReplica> },
    /// Takes the next step in shutting the cluster down.
    Shutdown(Shutdown),
    /// Lets a draining member take chunks and votes again, because no other member can.
    PauseDrain(NodeId),
    /// Records how far a metadata node is over its memory budget.
    SetPressure { node: NodeId, pressure: MemoryPressure },
    /// Replaces the state of automatic saves with its next version.
    SetSaves(SavesState),
    /// See `Request::SetRevokeDelay`.
    SetRevokeDelay { session: SessionId, delay_ms: u32 },
    /// See `Request::SetReconnecting`.
    SetReconnecting(SessionId),
    /// Records what a mount has said about itself.
    DescribeMount { session: SessionId, origin: MountOrigin, report: RiskReport },
    /// Like `EndSession`, but its client has not asked for it, and may not have flushed.
    AbortSession(SessionId),
}

impl Command {
    /// The node and its replicas, if this is an announcement.
    pub(crate) fn announced(&self) -> Option<(NodeId, Vec<HeldReplica>)> {
        match self {
            Command::Copied { node, copies } => Some((*node, copies.clone())),
            Command::Stored { node, copies } => {
                Some((*node, copies.iter().map(|&copy| copy.into()).collect()))
            }
            _ => None,
        }
    }
}

/// Arguments of [`Command::Raise`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raise {
    pub level: Level,
    /// Epoch of the cluster map whose members all support this level. The command has no effect if
    /// the map has changed, because a new member may run an older release.
    pub epoch: Epoch,
}

/// How far a shutdown has got. It never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ShutdownStep {
    /// Clients can no longer start changes.
    Closed,
    /// All nodes may exit.
    Released,
}

/// A shutdown in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    pub step: ShutdownStep,
    /// Whether `dfs shutdown` asked for it, which also ends the clients. Otherwise all nodes were
    /// signalled.
    pub is_requested: bool,
}

/// A side effect of applying an entry. Most effects matter only to the leader. Followers also act
/// on [`Effect::MapChanged`] and [`Effect::WrongReplicas`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// These holders may delete this upload: the chunk is unreferenced or has enough other
    /// replicas.
    Deleted { hash: ChunkHash, upload_id: UploadId, holders: Vec<NodeId> },
    /// A chunk was committed with too few replicas (`is_weak`) or too many, because the client did
    /// not know the directory's replication factor or found nodes full. Both the leader and the
    /// followers start repair in response.
    WrongReplicas { is_weak: bool },
    /// The cluster map has a new epoch.
    MapChanged,
    /// The session was opened or revived.
    SessionOpened(SessionId),
    /// The session ended or was evicted.
    SessionEnded(SessionId),
    /// The inode lost its last link.
    Orphaned(InodeId),
    /// A truncation left file data for [`Command::Trim`] to free.
    Truncated(InodeId),
    /// Locks of the inode were released.
    Unlocked(InodeId),
    /// This directory's quota is nearly exhausted, so the write delegations under it must be
    /// recalled.
    Crowded(InodeId),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_preserves_protocol_level() {
        let time = Timestamp { seconds: 1_800_000_000, nanos: 7 };
        let raise = Raise { level: Level::OWN, epoch: Epoch(5) };
        let raise = Command::Raise(raise);
        let entry = LogEntry { time, command: raise, level: Level::OWN };
        assert_eq!(LogEntry::decode(&entry.encode().unwrap(), Level::OWN), Ok(entry.clone()));
        let before = LogEntry { time: Timestamp { seconds: -5, nanos: 7 }, ..entry };
        let decoded = LogEntry::decode(&before.encode().unwrap(), Level::OWN).unwrap();
        assert_eq!(decoded.time, Timestamp { seconds: 0, nanos: 7 });
    }

    #[test]
    fn only_an_empty_entry_becomes_a_no_op() {
        let at_level = |level: Level| LogEntry { level, ..LogEntry::empty() }.encode().unwrap();
        let decode = |bytes: &[u8]| LogEntry::decode(bytes, Level::OWN).map(|entry| entry.level);

        for level in [WITHOUT_OPEN_PATHS, Level::OLDEST, Level::OWN] {
            assert_eq!(decode(&at_level(level)), Ok(level));
        }
        for level in [0, 12, 29, Level::OWN.number() + 1, u16::MAX].map(Level::new) {
            assert_eq!(decode(&at_level(level)), Err(Undecodable::Level(level)));
        }

        let valid = at_level(Level::OWN);
        for bytes in [b"bad", &valid[..valid.len() - 1], &[&valid[..], b"x"].concat()] {
            assert_eq!(decode(bytes), Err(Undecodable::Malformed));
        }
        assert_eq!(LogEntry::decode(&[], Level::OWN), Ok(LogEntry::empty()));
    }
}
