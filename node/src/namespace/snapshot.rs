//! Raft snapshots: serializes the namespace for a node that is too far behind to catch up from the
//! log.
//!
//! The stream consists of length-prefixed rows: the header, all records, and the state hash, which
//! the receiver verifies. It may be split into slices at any byte. Commands continue to be applied
//! during the transfer; the store preserves the old version of any record that changes before it is
//! sent.

use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::posix::locks::LockTable;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, Cookie, InodeId, SessionId};
use dfs_proto::wire::codec;
use dfs_proto::wire::quota::QuotaUsage;
use serde::{Deserialize, Serialize};

use super::state::{Header, Namespace, OutgoingSnapshot};
use super::tables::{
    ChunkRecord, Entry, Inode, Key, Outcome, Record, Revocation, Session, Slot, Writer,
};

/// Upper bound for the sum of all writeback reservations: the memory of the largest possible
/// cluster.
const RESERVED_BYTES_MAX: u64 = limits::NODE_MEMORY_MAX * limits::NODES_MAX as u64;

/// One part of the stream: the header, a record with its key, or the state hash at the end.
#[derive(Debug, Serialize, Deserialize)]
enum Row {
    Header(Box<Header>),
    Inode(InodeId, Box<Inode>),
    Entry {
        directory: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        ino: InodeId,
        cookie: Cookie,
    },
    Slot(InodeId, u64, Box<Slot>),
    Chunk(ChunkHash, ChunkRecord),
    Session(SessionId, Session),
    Outcome(SessionId, u64, Box<Outcome>),
    Writer(InodeId, SessionId, InodeId, bool),
    /// The state hash of the namespace that the other rows describe. Always the last row of the
    /// stream, although not the last variant here.
    End(u64),
    Locks(InodeId, Box<LockTable>),
    Xattr {
        ino: InodeId,
        #[serde(with = "serde_bytes")]
        name: Vec<u8>,
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
    },
    Credit {
        session: SessionId,
        quota: InodeId,
        credit: QuotaUsage,
    },
    Revocation {
        session: SessionId,
        ino: InodeId,
        revocation: Revocation,
    },
}

impl OutgoingSnapshot {
    /// Appends a length-prefixed row.
    fn add(&mut self, row: &Row) {
        let into = &mut self.pending;
        let start = into.len();
        into.extend_from_slice(&[0; 4]);
        self.level
            .in_cluster(|| codec::append(into, row, limits::SNAPSHOT_RECORD_BYTES_MAX))
            .expect("every row fits in SNAPSHOT_RECORD_BYTES_MAX");
        let length = (into.len() - start - 4) as u32;
        into[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }
}

fn row_of(key: Key, record: Record) -> Row {
    match (key, record) {
        (Key::Inode(ino), Record::Inode(inode)) => Row::Inode(ino, inode),
        (Key::Entry(directory, name), Record::Entry(entry)) => {
            Row::Entry { directory, name: name.to_vec(), ino: entry.ino, cookie: entry.cookie }
        }
        (Key::Slot(ino, index), Record::Slot(slot)) => Row::Slot(ino, index, slot),
        (Key::Chunk(hash), Record::Chunk(chunk)) => Row::Chunk(hash, chunk),
        (Key::Session(id), Record::Session(session)) => Row::Session(id, session),
        (Key::Outcome(id, number), Record::Outcome(outcome)) => Row::Outcome(id, number, outcome),
        (Key::Writer(ino), Record::Writer(Writer { session, quota, keeps_paths_open })) => {
            Row::Writer(ino, session, quota, keeps_paths_open)
        }
        (Key::Credit(id, quota), Record::Credit(credit)) => {
            Row::Credit { session: id, quota, credit }
        }
        (Key::Revocation(id, ino), Record::Revocation(record)) => {
            Row::Revocation { session: id, ino, revocation: record }
        }
        (Key::Locks(ino), Record::Locks(table)) => Row::Locks(ino, table),
        (Key::Xattr(ino, name), Record::Xattr(value)) => {
            Row::Xattr { ino, name: name.to_vec(), value: value.into() }
        }
        _ => unreachable!("record type does not match its key"),
    }
}

impl Namespace {
    /// Starts a Raft snapshot of the current state and returns its log index. Discards any
    /// unfinished snapshot.
    pub fn begin_snapshot(&mut self) -> u64 {
        let mut outgoing = OutgoingSnapshot {
            pending: Vec::new(),
            sent: 0,
            level: self.level(),
            state_hash: self.state_hash(),
            ended: false,
        };
        outgoing.add(&Row::Header(Box::new(self.header.clone())));
        self.store.begin_capture();
        self.outgoing = Some(outgoing);
        self.header.applied
    }

    /// The next slice, of at most `bytes_max` bytes, and whether it is the last; `None` if there is
    /// no snapshot, or after the last slice.
    pub fn next_snapshot_slice(&mut self, bytes_max: usize) -> Option<(Vec<u8>, bool)> {
        let bytes_max = bytes_max.max(1);
        let outgoing = self.outgoing.as_mut()?;
        if outgoing.pending.len() - outgoing.sent <= bytes_max {
            outgoing.pending.drain(..std::mem::take(&mut outgoing.sent));
        }
        while outgoing.pending.len() <= bytes_max && !outgoing.ended {
            match self.store.next_captured() {
                Some((key, record)) => outgoing.add(&row_of(key, record)),
                None => {
                    outgoing.add(&Row::End(outgoing.state_hash));
                    outgoing.ended = true;
                }
            }
        }

        let slice = outgoing.pending[outgoing.sent..].chunks(bytes_max).next()?.to_vec();
        outgoing.sent += slice.len();
        Some((slice, outgoing.ended && outgoing.sent == outgoing.pending.len()))
    }

    /// The memory of the old records that are kept for the snapshot.
    pub(crate) fn bytes_kept_for_snapshot(&self) -> u64 {
        self.store.captured_bytes()
    }

    /// Ends the snapshot, and frees the old records that were kept for it.
    pub fn end_snapshot(&mut self) {
        self.store.end_capture();
        self.outgoing = None;
    }
}

/// Rebuilds a namespace from the slices of a Raft snapshot, which must arrive in order.
#[derive(Debug, Default)]
pub struct SnapshotLoader {
    /// The level at which the rows are encoded.
    level: Level,
    /// A partly received row.
    pending: Vec<u8>,
    namespace: Option<Box<Namespace>>,
    /// The state hash from the last row, once that row has arrived.
    state_hash: Option<u64>,
}

impl SnapshotLoader {
    /// An empty loader for a snapshot that is encoded at this level.
    pub fn new(level: Level) -> Self {
        SnapshotLoader { level, ..SnapshotLoader::default() }
    }

    /// The memory of the records that have arrived.
    pub(crate) fn bytes(&self) -> u64 {
        self.namespace.as_ref().map_or(0, |namespace| namespace.usage().namespace_bytes)
    }

    /// Adds the next slice. After an error (`Malformed`) the loader cannot be used any more.
    pub fn push(&mut self, slice: &[u8]) -> Result<(), Status> {
        self.pending.extend_from_slice(slice);
        let mut pending = std::mem::take(&mut self.pending);
        let mut rest = &pending[..];
        while let Some((head, tail)) = rest.split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*head) as usize;
            if length > limits::SNAPSHOT_RECORD_BYTES_MAX {
                return Err(Status::Malformed);
            }
            let Some((row, tail)) = tail.split_at_checked(length) else { break };
            let max = limits::SNAPSHOT_RECORD_BYTES_MAX;
            self.add(self.level.in_cluster(|| codec::decode(row, max))?)?;
            rest = tail;
        }
        pending.drain(..pending.len() - rest.len());
        self.pending = pending;
        Ok(())
    }

    fn add(&mut self, row: Row) -> Result<(), Status> {
        if self.state_hash.is_some() {
            return Err(Status::Malformed);
        }
        if let Row::Header(header) = row {
            // Before the cluster is created, the map is empty and has 0 replicas.
            let is_map_valid = header.map.is_well_formed() || header.map.replicas == 0;
            // The state hash encodes the header at its own level, which must have all its fields.
            if self.namespace.is_some() || !is_map_valid || header.map.level < self.level {
                return Err(Status::Malformed);
            }
            self.namespace = Some(Box::new(Namespace::from_header(*header)));
            return Ok(());
        }
        let store = &mut self.namespace.as_mut().ok_or(Status::Malformed)?.store;
        match row {
            Row::Header(_) => return Err(Status::Malformed),
            Row::Inode(ino, inode) => store.put(Key::Inode(ino), Some(Record::Inode(inode))),
            Row::Entry { directory, name, ino, cookie } => {
                store.put_entry(directory, &name, Some(Entry { ino, cookie }))
            }
            Row::Slot(ino, index, mut slot) => {
                if !slot.is_well_formed() {
                    return Err(Status::Malformed);
                }
                slot.recompute_sums();
                store.put(Key::Slot(ino, index), Some(Record::Slot(slot)));
            }
            Row::Chunk(hash, chunk) => store.put_chunk(hash, Some(chunk)),
            Row::Session(id, session) => {
                let reserved =
                    store.undiscounted_usage().reserved_bytes.saturating_add(session.reserved);
                if reserved > RESERVED_BYTES_MAX {
                    return Err(Status::Malformed);
                }
                store.put_session(id, Some(session))
            }
            Row::Outcome(id, number, outcome) => {
                store.put(Key::Outcome(id, number), Some(Record::Outcome(outcome)))
            }
            Row::Writer(ino, session, quota, keeps_paths_open) => {
                let writer = Writer { session, quota, keeps_paths_open };
                store.put(Key::Writer(ino), Some(Record::Writer(writer)))
            }
            Row::Xattr { ino, name, value } => store.put_xattr(ino, &name, Some(&value)),
            Row::Credit { session: id, quota, credit } => store.put_credit(id, quota, Some(credit)),
            Row::Revocation { session: id, ino, revocation: record } => {
                store.put_revocation(id, ino, Some(record))
            }
            Row::End(hash) => self.state_hash = Some(hash),
            Row::Locks(_, table) if !table.is_well_formed() => return Err(Status::Malformed),
            Row::Locks(ino, table) => store.put(Key::Locks(ino), Some(Record::Locks(table))),
        }
        Ok(())
    }

    /// Returns the loaded namespace. Errors: `Malformed` if the stream is incomplete, `Corrupt` if
    /// the state hash differs.
    pub fn finish(self) -> Result<Namespace, Status> {
        let (Some(namespace), Some(state_hash), true) =
            (self.namespace, self.state_hash, self.pending.is_empty())
        else {
            return Err(Status::Malformed);
        };
        if namespace.state_hash() != state_hash {
            return Err(Status::Corrupt);
        }
        Ok(*namespace)
    }
}
