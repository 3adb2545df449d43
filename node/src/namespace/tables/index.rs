//! Secondary indexes over locks, chunks and extended attributes. The store updates them
//! whenever it adds or removes a record.

use std::collections::BTreeMap;

use dfs_proto::posix::locks::LockTable;
use dfs_proto::sparse_maps::decrement;
use dfs_proto::types::{ChunkHash, InodeId, NodeId, SessionId};

use super::chunk_record::ChunkRecord;
use super::inode_map::InodeMap;
use super::slot::Slot;
use crate::dense_map::Pass;

/// The number of locks of each session, by inode and in total.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LockIndex {
    by_inode: BTreeMap<(SessionId, InodeId), u64>,
    by_session: BTreeMap<SessionId, u64>,
}

impl LockIndex {
    pub(crate) fn add(&mut self, ino: InodeId, table: Option<&LockTable>) {
        for (session, count) in table.into_iter().flat_map(LockTable::sessions) {
            *self.by_inode.entry((session, ino)).or_default() += u64::from(count);
            *self.by_session.entry(session).or_default() += u64::from(count);
        }
    }

    pub(crate) fn subtract(&mut self, ino: InodeId, table: Option<&LockTable>) {
        for (session, count) in table.into_iter().flat_map(LockTable::sessions) {
            decrement(&mut self.by_inode, &(session, ino), count.into());
            decrement(&mut self.by_session, &session, count.into());
        }
    }

    /// The total number of locks of the session.
    pub(crate) fn count(&self, session: SessionId) -> u64 {
        self.by_session.get(&session).copied().unwrap_or(0)
    }

    /// The inodes on which the session has locks, and how many on each.
    pub(crate) fn inodes(&self, session: SessionId) -> impl Iterator<Item = (InodeId, u64)> {
        let range = (session, InodeId(0))..=(session, InodeId(u64::MAX));
        self.by_inode.range(range).map(|((_, ino), count)| (*ino, *count))
    }

    /// Sessions with locks.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.by_session.keys().copied()
    }
}

/// The number of chunk records that list each node as a holder.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct HolderIndex {
    by_node: BTreeMap<NodeId, HolderCounts>,
    /// The sum over all nodes.
    pub bytes: u64,
}

/// Chunk counts of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HolderCounts {
    pub chunks: u64,
    /// The memory charged for them.
    pub bytes: u64,
    /// Chunks whose directory sets a replication factor of 1.
    pub unreplicated: u64,
}

impl HolderIndex {
    pub(crate) fn add(&mut self, record: &ChunkRecord) {
        let charge = record.charge();
        for holder in &record.holders {
            let held = self.by_node.entry(*holder).or_default();
            held.chunks += 1;
            held.bytes += charge;
            self.bytes += charge;
            held.unreplicated += u64::from(record.replicas.chosen() == Some(1));
        }
    }

    pub(crate) fn subtract(&mut self, record: &ChunkRecord) {
        let charge = record.charge();
        for holder in &record.holders {
            let held =
                self.by_node.get_mut(holder).expect("`add` counted every holder of this record");
            held.chunks -= 1;
            held.bytes -= charge;
            self.bytes -= charge;
            held.unreplicated -= u64::from(record.replicas.chosen() == Some(1));
            if held.chunks == 0 {
                self.by_node.remove(holder);
            }
        }
    }

    pub(crate) fn of(&self, node: NodeId) -> HolderCounts {
        self.by_node.get(&node).copied().unwrap_or_default()
    }
}

/// How preallocated slots use chunks. Data that they *repeat* is stored once, but keeps its space,
/// so that an array can be overwritten after it was initialized with a constant.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PreallocatedIndex {
    /// The total length of their extents, by chunk.
    used: BTreeMap<ChunkHash, u64>,
    /// The sum of [`repeated`] over all chunks.
    pub repeated_bytes: u64,
}

/// By how much `used` exceeds the length of a chunk, if that has a record.
fn repeated(used: u64, length: Option<u32>) -> u64 {
    length.map_or(0, |length| used.saturating_sub(length.into()))
}

impl PreallocatedIndex {
    /// Adds or subtracts a slot, as `sign` is 1 or -1.
    pub(crate) fn count(
        &mut self,
        slot: &Slot,
        sign: i64,
        length_of: impl Fn(&ChunkHash) -> Option<u32>,
    ) {
        for (hash, bytes) in slot.preallocated_chunk_bytes() {
            let length = length_of(&hash);
            let before = self.used.remove(&hash).unwrap_or(0);
            let after = before.checked_add_signed(sign * bytes).expect("the slot was added");
            self.repeated_bytes += repeated(after, length);
            self.repeated_bytes -= repeated(before, length);
            if after > 0 {
                self.used.insert(hash, after);
            }
        }
    }

    /// Called when a chunk's record is added, changed or removed.
    pub(crate) fn on_length(&mut self, hash: &ChunkHash, before: Option<u32>, after: Option<u32>) {
        let used = self.used(hash);
        self.repeated_bytes = self.repeated_bytes + repeated(used, after) - repeated(used, before);
    }

    pub(crate) fn used(&self, hash: &ChunkHash) -> u64 {
        self.used.get(hash).copied().unwrap_or(0)
    }
}

/// Bytes of all extended attributes of one inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct XattrSums {
    /// Names, each with a terminating NUL.
    pub list: usize,
    /// Names and values.
    pub content: usize,
    /// Number of attributes.
    pub count: usize,
}

impl XattrSums {
    pub(crate) fn with(self, name: &[u8], value: &[u8]) -> Self {
        XattrSums {
            list: self.list + name.len() + 1,
            content: self.content + name.len() + value.len(),
            count: self.count + 1,
        }
    }

    pub(crate) fn without(self, name: &[u8], value: &[u8]) -> Self {
        XattrSums {
            list: self.list - name.len() - 1,
            content: self.content - name.len() - value.len(),
            count: self.count - 1,
        }
    }
}

/// The sums of each inode that has extended attributes.
#[derive(Debug, Default)]
pub(crate) struct XattrIndex(InodeMap<XattrSums>);

impl PartialEq for XattrIndex {
    fn eq(&self, other: &Self) -> bool {
        self.0.after(None).eq(other.0.after(None))
    }
}

impl XattrIndex {
    pub(crate) fn of(&self, ino: InodeId) -> XattrSums {
        self.0.get(ino).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, ino: InodeId, name: &[u8], value: &[u8]) {
        self.0.insert(ino, self.of(ino).with(name, value));
    }

    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        self.0.defragment(pass)
    }

    /// Subtracts an old value. `None`: the attribute did not exist.
    pub(crate) fn subtract(&mut self, ino: InodeId, name: &[u8], value: Option<&[u8]>) {
        let Some(value) = value else { return };
        let left = self.of(ino).without(name, value);
        if left == XattrSums::default() {
            self.0.remove(ino);
        } else {
            self.0.insert(ino, left);
        }
    }
}
