//! The record types of the namespace's tables, with their keys, their digests for the state hash,
//! and their memory accounting.

use std::sync::Arc;

use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::posix::locks::{Lock, LockTable};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ChunkHash, Cookie, InodeId, SessionId};
use dfs_proto::wire::namespace::{InodeBlock, OpReply, Totals};
use dfs_proto::wire::quota::QuotaUsage;
use serde::{Deserialize, Serialize};

use super::chunk_record::ChunkRecord;
use super::digest::{Digest, DigestKind};
use super::inode::Inode;
use super::packed::{self, PackedFile, PackedSlot, is_packed};
use super::packed_map::Packed;
use super::slot::Slot;

pub(crate) use dfs_proto::posix::xattr_rules::XATTR_RECORD_BYTES;

/// Memory charged for a lock. A constant, because all builds must agree on whether an operation
/// fits.
const LOCK_BYTES: u64 = 48;

/// Memory charged for a directory entry in addition to its name, before any discount.
const ENTRY_BYTES: u64 = 168;
/// The discounts on a directory entry and on a chunk record. See [`Record::discount`].
const ENTRY_DISCOUNT: u64 = 48;
const CHUNK_DISCOUNT: u64 = 64;

const _: () = assert!(size_of::<Lock>() <= LOCK_BYTES as usize);

/// A name, shared between the entry table and the cookie index.
pub(crate) type NameBytes = Arc<[u8]>;

/// The key of a record. Its derived `Ord` defines the order of records in a Raft snapshot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Inode(InodeId),
    Entry(InodeId, NameBytes),
    /// The file, and the index of the slot (a 1 MiB section of the file).
    Slot(InodeId, u64),
    Chunk(ChunkHash),
    Session(SessionId),
    /// The session, and the number of the request.
    Outcome(SessionId, u64),
    Writer(InodeId),
    Locks(InodeId),
    Xattr(InodeId, NameBytes),
    /// The session, and a directory with a quota. Credit is the part of that quota reserved for the
    /// session's buffered changes. See `ops/quota_credit.rs`.
    Credit(SessionId, InodeId),
    Revocation(SessionId, InodeId),
}

/// A record of any table.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Record {
    Inode(Box<Inode>),
    Entry(Entry),
    Slot(Box<Slot>),
    Chunk(ChunkRecord),
    Session(Session),
    Outcome(Box<Outcome>),
    Writer(Writer),
    /// Never an empty table.
    Locks(Box<LockTable>),
    Xattr(Box<[u8]>),
    Credit(QuotaUsage),
    Revocation(Revocation),
}

/// A write delegation or locks that a suspended session has lost. See `ops/suspension.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revocation {
    /// The log index of the revocation.
    pub index: u64,
    pub had_locks: bool,
}

/// A write delegation on a file or directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Writer {
    /// The holder.
    pub session: SessionId,
    /// The directory whose quota must leave room for the holder's buffered changes; 0 for none.
    pub quota: InodeId,
    /// See `ops/open_paths.rs`.
    pub keeps_paths_open: bool,
}

/// A directory entry. Its parent and name are in the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub ino: InodeId,
    pub cookie: Cookie,
}

/// Totals over all records of the namespace. The store updates them with every record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub inodes: u64,
    /// Bytes of all referenced chunks; each chunk counts once.
    pub referenced_bytes: u64,
    pub referenced_chunks: u64,
    /// Memory charged for one replica of each referenced chunk, and for preallocated space.
    pub charged_bytes: u64,
    /// The part of `charged_bytes` that has a per-directory replication factor, and the same bytes
    /// multiplied by that factor.
    pub chosen_bytes: u64,
    pub chosen_replica_bytes: u64,
    /// Approximate memory of all records, including inline data.
    pub namespace_bytes: u64,
    /// File data stored in the namespace itself.
    pub inline_bytes: u64,
    /// Bytes that sessions have reserved for writeback.
    pub reserved_bytes: u64,
}

/// Whether the lease of the session is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionState {
    Open,
    /// The lease has expired. Any request of the client revives the session until it is evicted.
    Expired,
}

/// The replicated state of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub state: SessionState,
    /// Outcomes of requests below this number are dropped, because the client has received them.
    pub answered_below: u64,
    /// No operation will refer to uploads below this number.
    pub oldest_open_upload: u64,
    /// Number of stored outcomes.
    pub outcomes: u32,
    /// Uploads at or above `oldest_open_upload` that lost their last reference, sorted. The holders
    /// may be about to delete them, so they must not be committed again. Usually empty, because
    /// every request advances `oldest_open_upload`.
    pub deleted_uploads: Box<[u64]>,
    /// Whether the client caches, and therefore acquires delegations and responds to recalls. After
    /// a failover, the new leader delays changes until such a session has reported which
    /// delegations it holds.
    pub is_caching: bool,
    /// Bytes reserved for writeback. They count as used for all other sessions.
    pub reserved: u64,
    /// The highest inode number that the session has used, or 0 if none. See
    /// `ops/inode_allocator.rs`.
    pub last_inode: InodeId,
    /// Number of the last applied journal entry. Entries up to this number are skipped as
    /// duplicates.
    pub last_step: u64,
    /// Blocks of inode numbers granted to the session; numbers up to `last_inode` are used up.
    /// Empty if the session has a legacy 32-bit range instead.
    pub blocks: Vec<InodeBlock>,
}

/// A reply cache entry. It is kept until the client acknowledges it, so that a retry gets the same
/// reply and is not applied twice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outcome(pub Result<OpReply, Status>);

impl Session {
    pub fn digest(&self, id: SessionId) -> u64 {
        let digest = Digest::new(DigestKind::Session)
            .word(id.0)
            .word(self.state as u64)
            .word(self.answered_below);
        let digest = digest
            .word(self.oldest_open_upload)
            .word(u64::from(self.outcomes))
            .word(u64::from(self.is_caching))
            .word(self.reserved)
            .word(self.last_inode.0)
            .word(self.last_step);
        let digest =
            self.deleted_uploads.iter().fold(digest, |digest, counter| digest.word(*counter));
        let add =
            |digest: Digest, block: &InodeBlock| digest.word(block.after.0).word(block.last.0);
        self.blocks.iter().fold(digest, add).end()
    }

    pub fn memory_bytes(&self) -> u64 {
        128 + 8 * self.deleted_uploads.len() as u64
    }

    /// Whether an operation may still refer to this upload of the session.
    pub fn may_commit_upload(&self, counter: u64) -> bool {
        counter >= self.oldest_open_upload && self.deleted_uploads.binary_search(&counter).is_err()
    }
}

impl Outcome {
    /// Builds the cache entry, omitting the attributes of committed files. A commit may cover many
    /// files, and clients do not cache attributes from the reply to a retry.
    pub(crate) fn of(outcome: &Result<OpReply, Status>) -> Outcome {
        Outcome(match outcome {
            Ok(OpReply::Committed { outcomes, .. }) => {
                Ok(OpReply::Committed { outcomes: outcomes.clone(), attributes: Vec::new() })
            }
            outcome => outcome.clone(),
        })
    }

    fn memory_bytes(&self) -> u64 {
        let files =
            if let Ok(OpReply::Committed { outcomes, .. }) = &self.0 { outcomes.len() } else { 0 };
        256 + files as u64
    }

    pub(crate) fn digest(&self, session: SessionId, number: u64) -> u64 {
        let digest = Digest::new(DigestKind::Outcome).word(session.0).word(number);
        match &self.0 {
            Err(status) => digest.word(0).word(u64::from(status.number())).end(),
            Ok(OpReply::Done) => digest.word(1).end(),
            Ok(OpReply::Entry { attributes, created, write_granted }) => end_with_attributes(
                digest.word(2).word(u64::from(*created)).word(u64::from(*write_granted)),
                attributes,
            ),
            Ok(OpReply::Attributes(attributes)) => end_with_attributes(digest.word(3), attributes),
            Ok(OpReply::Written { offset, attributes }) => {
                end_with_attributes(digest.word(4).word(*offset), attributes)
            }
            // The attributes are not kept, see `Outcome::of`.
            Ok(OpReply::Committed { outcomes, attributes: _ }) => {
                let status = |outcome: &Result<(), Status>| {
                    outcome.err().map_or(0, |status| u64::from(status.number()))
                };
                let digest = digest.word(10).word(outcomes.len() as u64);
                outcomes.iter().fold(digest, |digest, one| digest.word(status(one))).end()
            }
            Ok(OpReply::WriteDelegation { granted, attributes }) => {
                end_with_attributes(digest.word(5).word(u64::from(*granted)), attributes)
            }
            Ok(OpReply::Reserved { bytes, last_inode, block }) => {
                let digest = digest.word(6).word(*bytes).word(last_inode.0);
                match *block == InodeBlock::default() {
                    true => digest.end(),
                    false => digest.word(block.after.0).word(block.last.0).end(),
                }
            }
            Ok(OpReply::Batch { last_applied, refused }) => digest
                .word(9)
                .word(*last_applied)
                .word(refused.map_or(0, |status| u64::from(status.number())))
                .end(),
            Ok(OpReply::Lock(grant)) => digest.word(7).word(*grant as u64).end(),
            Ok(OpReply::AllocatedOrCopied { done, inline, attributes }) => {
                end_with_attributes(digest.word(8).word(*done).word(*inline), attributes)
            }
            Ok(OpReply::Credit(credit)) => {
                digest.word(12).word(credit.names).word(credit.blocks).end()
            }
            Ok(OpReply::Totals(totals)) => {
                let Totals { names, directories, bytes, blocks, owner } = *totals;
                let owner = owner.map_or(u64::MAX, u64::from);
                let digest = digest.word(11).word(names).word(directories).word(bytes);
                digest.word(blocks).word(owner).end()
            }
        }
    }
}

fn end_with_attributes(digest: Digest, attributes: &Attributes) -> u64 {
    // Destructured, so that the compiler complains if a field is added later and not handled here.
    let Attributes {
        ino,
        kind,
        mode,
        uid,
        gid,
        links,
        size,
        blocks,
        atime,
        mtime,
        ctime,
        rdev,
        version,
        data_version,
        parent,
        xattrs,
        replicas,
    } = *attributes;
    let mut digest =
        digest.word(ino.0).word((kind as u64) << 48 | u64::from(mode) << 32 | u64::from(links));
    digest = digest.word(u64::from(uid) << 32 | u64::from(gid)).word(size).word(blocks);
    for time in [atime, mtime, ctime] {
        digest = digest.word(time.seconds as u64).word(u64::from(time.nanos));
    }
    digest
        .word(u64::from(xattrs.bits()) << 32 | u64::from(rdev))
        .word(version)
        .word(data_version)
        .word(parent.0)
        .replicas(replicas)
        .end()
}

impl Record {
    /// The record's contribution to the state hash.
    pub(crate) fn digest(&self, key: &Key) -> u64 {
        match (key, self) {
            (Key::Inode(ino), Record::Inode(inode)) => inode.digest(*ino),
            (Key::Entry(directory, name), Record::Entry(entry)) => Digest::new(DigestKind::Entry)
                .word(directory.0)
                .bytes(name)
                .word(entry.ino.0)
                .word(entry.cookie.0)
                .end(),
            (Key::Slot(ino, index), Record::Slot(slot)) => digest_of_slot(*ino, *index, slot),
            (Key::Chunk(hash), Record::Chunk(chunk)) => chunk.digest(hash),
            (Key::Session(id), Record::Session(session)) => session.digest(*id),
            (Key::Outcome(session, number), Record::Outcome(outcome)) => {
                outcome.digest(*session, *number)
            }
            (Key::Writer(ino), Record::Writer(Writer { session, quota, keeps_paths_open })) => {
                let digest = Digest::new(DigestKind::Writer).word(ino.0).word(session.0);
                let digest = if *keeps_paths_open { digest.word(0) } else { digest };
                if *quota == InodeId(0) { digest.end() } else { digest.word(quota.0).end() }
            }
            (Key::Credit(session, quota), Record::Credit(credit)) => {
                let digest = Digest::new(DigestKind::Credit).word(session.0).word(quota.0);
                digest.word(credit.names).word(credit.blocks).end()
            }
            (
                Key::Revocation(session, ino),
                Record::Revocation(Revocation { index, had_locks }),
            ) => {
                let digest = Digest::new(DigestKind::Revocation).word(session.0).word(ino.0);
                digest.word(*index).word(u64::from(*had_locks)).end()
            }
            (Key::Locks(ino), Record::Locks(table)) => digest_of_locks(*ino, table),
            (Key::Xattr(ino, name), Record::Xattr(value)) => {
                Digest::new(DigestKind::Xattr).word(ino.0).bytes(name).bytes(value).end()
            }
            _ => unreachable!("record type does not match its key"),
        }
    }

    /// Approximate memory of the record, including table overhead.
    fn memory_bytes(&self, key: &Key) -> u64 {
        match (key, self) {
            (Key::Entry(directory, name), _) if is_packed(*directory) => {
                packed::NAME_BYTES + name.len() as u64
            }
            (Key::Inode(ino), Record::Inode(inode)) => inode_charge(*ino, inode),
            (Key::Slot(ino, index), Record::Slot(slot))
                if is_packed(*ino) && PackedSlot::fits(*ino, *index, slot) =>
            {
                packed::slot_charge(slot)
            }
            (Key::Entry(_, name), _) => ENTRY_BYTES + name.len() as u64,
            (Key::Xattr(_, name), Record::Xattr(value)) => {
                (XATTR_RECORD_BYTES + name.len() + value.len()) as u64
            }
            (_, Record::Slot(slot)) => slot.memory_bytes(),
            (_, Record::Chunk(chunk)) => chunk.memory_bytes(),
            (_, Record::Session(session)) => session.memory_bytes(),
            (_, Record::Outcome(outcome)) => outcome.memory_bytes(),
            (_, Record::Writer(_) | Record::Credit(_) | Record::Revocation(_)) => 96,
            (_, Record::Locks(table)) => memory_of_locks(table),
            (_, Record::Inode(_) | Record::Entry(_) | Record::Xattr(_)) => {
                unreachable!("record type does not match its key")
            }
        }
    }

    /// How much less memory the record is charged because nodes store it compactly.
    pub(super) fn discount(&self, key: &Key) -> u64 {
        match (key, self) {
            (Key::Inode(ino), Record::Inode(inode)) => inode_discount(*ino, inode),
            (Key::Entry(directory, _), _) if !is_packed(*directory) => ENTRY_DISCOUNT,
            (Key::Slot(ino, index), Record::Slot(slot))
                if !is_packed(*ino) && PackedSlot::fits(*ino, *index, slot) =>
            {
                slot.memory_bytes().saturating_sub(packed::discounted_slot_charge(slot))
            }
            (_, Record::Chunk(_)) => CHUNK_DISCOUNT,
            _ => 0,
        }
    }

    /// The record's contribution to the usage totals, before its discount.
    pub(crate) fn usage(&self, key: &Key) -> Usage {
        let mut usage = Usage { namespace_bytes: self.memory_bytes(key), ..Usage::default() };
        match self {
            Record::Inode(_) => usage.inodes = 1,
            Record::Slot(slot) => {
                usage.inline_bytes = slot.inline_bytes();
                usage.charge(slot.reserved().charge, slot.replicas);
            }
            Record::Chunk(chunk) => {
                (usage.referenced_chunks, usage.referenced_bytes) = (1, chunk.length.into());
                usage.charge(chunk.charge(), chunk.replicas);
            }
            Record::Session(session) => usage.reserved_bytes = session.reserved,
            _ => {}
        }
        usage
    }
}

impl Usage {
    fn charge(&mut self, bytes: u64, replicas: Replicas) {
        self.charged_bytes = bytes;
        if let Some(count) = replicas.chosen() {
            (self.chosen_bytes, self.chosen_replica_bytes) = (bytes, bytes * u64::from(count));
        }
    }

    pub fn add(&mut self, other: Usage) {
        self.inodes += other.inodes;
        self.referenced_bytes += other.referenced_bytes;
        self.referenced_chunks += other.referenced_chunks;
        self.charged_bytes += other.charged_bytes;
        self.chosen_bytes += other.chosen_bytes;
        self.chosen_replica_bytes += other.chosen_replica_bytes;
        self.namespace_bytes += other.namespace_bytes;
        self.inline_bytes += other.inline_bytes;
        self.reserved_bytes += other.reserved_bytes;
    }

    pub fn subtract(&mut self, other: Usage) {
        self.inodes -= other.inodes;
        self.referenced_bytes -= other.referenced_bytes;
        self.referenced_chunks -= other.referenced_chunks;
        self.charged_bytes -= other.charged_bytes;
        self.chosen_bytes -= other.chosen_bytes;
        self.chosen_replica_bytes -= other.chosen_replica_bytes;
        self.namespace_bytes -= other.namespace_bytes;
        self.inline_bytes -= other.inline_bytes;
        self.reserved_bytes -= other.reserved_bytes;
    }
}

/// Memory charged for an inode, before its discount.
pub(super) fn inode_charge(ino: InodeId, inode: &Inode) -> u64 {
    if !is_packed(ino) {
        return inode.memory_bytes();
    }
    let unpacked = inode.memory_bytes() + u64::from(inode.is_directory()) * packed::LIST_BYTES;
    PackedFile::of(ino, inode).map_or(unpacked, |_| packed::FILE_BYTES)
}

/// See [`Record::discount`].
pub(super) fn inode_discount(ino: InodeId, inode: &Inode) -> u64 {
    let is_discounted = !is_packed(ino) && PackedFile::of(ino, inode).is_some();
    if is_discounted { inode.memory_bytes() - packed::FILE_BYTES } else { 0 }
}

pub(super) fn digest_of_slot(ino: InodeId, index: u64, slot: &Slot) -> u64 {
    let digest = Digest::new(DigestKind::Slot).word(ino.0).word(index).word(slot.version);
    let digest = digest.word(slot.created_layout).word(slot.digest()).replicas(slot.replicas);
    if slot.is_preallocated { digest.word(u64::MAX).end() } else { digest.end() }
}

fn digest_of_locks(ino: InodeId, table: &LockTable) -> u64 {
    let mut digest = Digest::new(DigestKind::Locks).word(ino.0);
    for Lock { owner, range, mode, pid } in table.iter() {
        digest = digest.word(owner.session.0).word(owner.key).word(range.first).word(range.last);
        digest = digest.word((owner.kind as u64) << 40 | (*mode as u64) << 32 | u64::from(*pid));
    }
    digest.end()
}

fn memory_of_locks(table: &LockTable) -> u64 {
    96 + LOCK_BYTES * table.len() as u64
}
