//! The record store: all tables of the namespace, with their accessors and mutators.
//!
//! Changes go through [`Store::put`], [`Store::update_inode`] or [`Store::put_packed`]. These
//! maintain the state hash, the usage totals and the derived indexes, and save the old record for
//! rollback and for a Raft snapshot in progress.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use dfs_proto::posix::locks::LockTable;
use dfs_proto::posix::xattr::{ACCESS_ACL, CAPABILITY, DEFAULT_ACL, XattrFlags};
use dfs_proto::sparse_maps::remove_member;
use dfs_proto::types::{ChunkHash, InodeId, NodeId, SessionId};
use dfs_proto::wire::quota::QuotaUsage;

use super::capture::Capture;
use super::chunk_map::ChunkMap;
use super::chunk_record::ChunkRecord;
use super::entries::EntryTable;
use super::index::{
    HolderCounts, HolderIndex, LockIndex, PreallocatedIndex, XattrIndex, XattrSums,
};
use super::inode::{Backref, Inode};
use super::packed::PackedFile;
use super::packed_map::PackedMap;
use super::record::{
    Entry, Key, NameBytes, Outcome, Record, Revocation, Session, Usage, Writer, inode_charge,
    inode_discount,
};
use super::slot::Slot;
use super::slot_table::SlotTable;
use super::undo::{self, Undo};
use crate::dense_map::{DenseMap, Pass};

/// A slot (a 1 MiB section of a file) with its index in the file.
type IndexedSlot<'a> = (u64, Cow<'a, Slot>);

/// All tables, with their indexes and totals. Fields marked "Derived" are indexes that can be
/// rebuilt from the records. `sharing.rs` explains forks, frozen inodes and images.
#[derive(Debug, Default)]
pub(crate) struct Store {
    pub(super) inodes: PackedMap<PackedFile>,
    pub(super) entries: EntryTable,
    pub(super) slots: SlotTable,
    pub(super) chunks: ChunkMap<ChunkRecord>,
    /// Derived: the number of chunks on each node.
    pub(super) holders: HolderIndex,
    /// Derived: the chunks that preallocated slots refer to.
    pub(super) preallocated: PreallocatedIndex,
    /// Derived: the sum of `ChunkRecord::saving`.
    pub(super) compression_saving: u64,
    pub(super) sessions: BTreeMap<SessionId, Session>,
    pub(super) outcomes: BTreeMap<(SessionId, u64), Box<Outcome>>,
    pub(super) writers: BTreeMap<InodeId, Writer>,
    pub(super) revocations: BTreeMap<(SessionId, InodeId), Revocation>,
    pub(super) locks: BTreeMap<InodeId, Box<LockTable>>,
    pub(super) xattrs: DenseMap<(InodeId, NameBytes), Box<[u8]>>,
    /// Derived: the total sizes of the extended attributes of each inode.
    pub(super) xattr_sums: XattrIndex,
    /// Derived: unlinked inodes.
    pub(super) orphans: BTreeSet<InodeId>,
    /// Derived: files with truncated slots that are not freed yet.
    pub(super) truncations: BTreeSet<InodeId>,
    /// Derived: directories that share entries with a frozen directory.
    pub(super) forks: BTreeSet<InodeId>,
    /// Derived: `(image, directory)` pairs. The image is `UNCHANGED` if the directory caches only
    /// totals or a subtree ID.
    pub(super) images: BTreeSet<(InodeId, InodeId)>,
    /// Derived: `(directory, image)` pairs of all finished images, including outdated ones.
    pub(super) images_by_source: BTreeSet<(InodeId, InodeId)>,
    /// Derived: cached images that no fork or frozen parent uses.
    pub(super) unused_images: BTreeSet<InodeId>,
    /// Derived: the `.snap` directories.
    pub(super) snap_dirs: BTreeSet<InodeId>,
    /// Derived: directories with a quota. Adding or removing one increments `quota_epoch`.
    pub(super) quotas: BTreeSet<InodeId>,
    pub(super) quota_epoch: u32,
    /// Derived: the number of write delegations per quota and session.
    pub(super) quota_writers: BTreeMap<(InodeId, SessionId), u32>,
    pub(super) credits: BTreeMap<(SessionId, InodeId), QuotaUsage>,
    /// Derived: each quota's usage by unlinked files and snapshots. Zero usage has no entry.
    pub(super) hidden_usage: BTreeMap<InodeId, QuotaUsage>,
    /// Derived: each inode's part of `hidden_usage`. A rollback cannot recompute this from the
    /// inode, because a panic may have occurred between changing the inode and updating the
    /// indexes.
    pub(super) hidden_inodes: BTreeMap<InodeId, (InodeId, QuotaUsage)>,
    /// While a session's buffered changes are applied: the earlier usage of each changed quota.
    pub(super) usage_before: Option<BTreeMap<InodeId, QuotaUsage>>,
    /// Quotas whose usage or number of delegations has grown. Not replicated.
    pub(super) grown_quotas: BTreeSet<InodeId>,
    /// Derived: link counts by `(file, directory)`, for files with several hard links.
    pub(super) hard_links: BTreeMap<(InodeId, InodeId), u32>,
    /// Hard-linked files whose parent directories have already dropped their cached images and
    /// totals. Without this set, every write to such a file would visit all of its parents. Cleared
    /// when any directory caches an image or totals.
    pub(super) invalidated: BTreeSet<InodeId>,
    /// Derived: the inodes on which each session holds a write delegation.
    pub(super) delegated_inodes: BTreeMap<SessionId, BTreeSet<InodeId>>,
    /// Derived: the number of locks of each session, by inode and in total.
    pub(super) lock_index: LockIndex,
    pub(super) usage: Usage,
    /// Sum of `Record::discount` over all records.
    pub(super) discount: u64,
    /// Sum of the digests of all records.
    pub(super) hash: u64,
    pub(super) capture: Option<Capture>,
    pub undo: Undo,
}

/// Changes.
impl Store {
    /// Sets or removes one record.
    pub(crate) fn put(&mut self, key: Key, record: Option<Record>) {
        let exists = record.is_some();
        if let Some(record) = &record {
            self.hash = self.hash.wrapping_add(record.digest(&key));
            self.usage.add(record.usage(&key));
            self.discount += record.discount(&key);
        }
        self.undo.maybe_inject_panic();
        self.undo.is_changing = true;
        let old = self.replace(key.clone(), record);
        self.undo.is_changing = false;
        if let Some(old) = &old {
            self.hash = self.hash.wrapping_sub(old.digest(&key));
            self.usage.subtract(old.usage(&key));
            self.discount -= old.discount(&key);
        }
        if let Some(capture) = &mut self.capture {
            capture.on_put(key.clone(), old.clone(), exists);
        }
        self.undo.push(key, old);
    }

    /// Does the bookkeeping of [`Store::put`] for a record added by [`Store::put_packed`].
    pub(super) fn account_packed(&mut self, key: Key, digest: u64, memory_bytes: u64) {
        self.hash = self.hash.wrapping_add(digest);
        self.usage.namespace_bytes += memory_bytes;
        if let Some(capture) = &mut self.capture {
            capture.on_put(key.clone(), None, true);
        }
        self.undo.push(key, None);
        self.undo.maybe_inject_panic();
    }

    /// Changes an inode in place, without invalidating cached images and totals. Returns whether it
    /// has a record.
    pub(crate) fn change_inode(&mut self, ino: InodeId, change: impl FnOnce(&mut Inode)) -> bool {
        let mut change = Some(change);
        self.change_inode_dyn(ino, &mut |inode| change.take().expect("called once")(inode))
    }

    /// Not generic, so that the bookkeeping is compiled once instead of for each caller.
    fn change_inode_dyn(&mut self, ino: InodeId, change: &mut dyn FnMut(&mut Inode)) -> bool {
        let key = Key::Inode(ino);
        let changed = self.inodes.update(ino, |inode| {
            let saved = || Some(Record::Inode(Box::new(inode.clone())));
            if self.undo.needs_old(&key) {
                self.undo.push(key.clone(), saved());
            }
            if let Some(capture) = self.capture.as_mut().filter(|capture| capture.needs_old(&key)) {
                capture.keep(key, saved());
            }
            self.hash = self.hash.wrapping_sub(inode.digest(ino));
            self.usage.namespace_bytes -= inode_charge(ino, inode);
            self.discount -= inode_discount(ino, inode);
            let before = IndexState::of(inode);
            let blocks = inode.counted_blocks();
            change(inode);
            if let Some((quota, false)) = inode.backref.removal()
                && inode.counted_blocks() > blocks
            {
                inode.backref = Backref::removed_in(quota, true);
            }
            self.undo.maybe_inject_panic();
            self.hash = self.hash.wrapping_add(inode.digest(ino));
            self.usage.namespace_bytes += inode_charge(ino, inode);
            self.discount += inode_discount(ino, inode);
            (before, IndexState::of(inode), blocks)
        });
        let Some((before, after, blocks)) = changed else { return false };
        self.index_inode(ino, before, after);
        self.count_blocks(ino, blocks);
        true
    }

    /// Reallocates a few records, without changing them. Returns false once the pass has covered
    /// the tables that grow with the number of small files.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        self.inodes.defragment(pass)
            || self.entries.defragment(pass)
            || self.slots.first.defragment(pass)
            || self.chunks.defragment(pass)
            || self.xattr_sums.defragment(pass)
            || self.xattrs.defragment(pass, |(_, name), value| {
                (*name, *value) = (name[..].into(), value.clone())
            })
    }

    /// Sets or removes one record and updates the indexes. Returns the old record.
    fn replace(&mut self, key: Key, record: Option<Record>) -> Option<Record> {
        match (key, record) {
            (Key::Inode(ino), Some(Record::Inode(inode))) => self.replace_inode(ino, Some(inode)),
            (Key::Inode(ino), None) => self.replace_inode(ino, None),
            (Key::Entry(directory, name), Some(Record::Entry(entry))) => {
                let old = self.entries.insert(directory, name, entry);
                old.iter().for_each(|old| self.unindex_link(directory, old.ino));
                self.index_link(directory, entry.ino);
                old.map(Record::Entry)
            }
            (Key::Entry(directory, name), None) => {
                let old = self.entries.remove(directory, name)?;
                self.unindex_link(directory, old.ino);
                Some(Record::Entry(old))
            }
            (Key::Slot(ino, index), Some(Record::Slot(slot))) => {
                self.replace_slot(ino, index, Some(slot))
            }
            (Key::Slot(ino, index), None) => self.replace_slot(ino, index, None),
            (Key::Chunk(hash), record) => {
                let chunk = record.map(|record| {
                    if let Record::Chunk(chunk) = record {
                        chunk
                    } else {
                        unreachable!("expected a chunk record")
                    }
                });
                chunk.iter().for_each(|chunk| self.holders.add(chunk));
                if self.is_preallocated(&hash) {
                    let [before, after] =
                        [self.chunk(&hash), chunk.as_ref()].map(|it| Some(it?.length));
                    self.preallocated.on_length(&hash, before, after);
                }
                self.compression_saving += chunk.as_ref().map_or(0, ChunkRecord::saving);
                let old = if let Some(chunk) = chunk {
                    self.chunks.insert(hash, chunk)
                } else {
                    self.chunks.remove(&hash)
                };
                old.iter().for_each(|old| self.holders.subtract(old));
                self.compression_saving -= old.as_ref().map_or(0, ChunkRecord::saving);
                old.map(Record::Chunk)
            }
            (Key::Session(id), Some(Record::Session(session))) => {
                self.sessions.insert(id, session).map(Record::Session)
            }
            (Key::Session(id), None) => self.sessions.remove(&id).map(Record::Session),
            (Key::Outcome(id, number), Some(Record::Outcome(outcome))) => {
                self.outcomes.insert((id, number), outcome).map(Record::Outcome)
            }
            (Key::Outcome(id, number), None) => {
                self.outcomes.remove(&(id, number)).map(Record::Outcome)
            }
            (Key::Writer(ino), Some(Record::Writer(writer))) => {
                let old = self.writers.insert(ino, writer);
                self.unindex_writer(ino, old);
                self.delegated_inodes.entry(writer.session).or_default().insert(ino);
                self.add_quota_writer(writer);
                old.map(Record::Writer)
            }
            (Key::Writer(ino), None) => {
                let old = self.writers.remove(&ino);
                self.unindex_writer(ino, old);
                old.map(Record::Writer)
            }
            (Key::Revocation(id, ino), Some(Record::Revocation(revocation))) => {
                self.revocations.insert((id, ino), revocation).map(Record::Revocation)
            }
            (Key::Revocation(id, ino), None) => {
                self.revocations.remove(&(id, ino)).map(Record::Revocation)
            }
            (Key::Credit(id, quota), Some(Record::Credit(credit))) => {
                self.credits.insert((id, quota), credit).map(Record::Credit)
            }
            (Key::Credit(id, quota), None) => self.credits.remove(&(id, quota)).map(Record::Credit),
            (Key::Locks(ino), record) => {
                let table = record.map(|record| {
                    if let Record::Locks(table) = record {
                        table
                    } else {
                        unreachable!("expected a lock record")
                    }
                });
                self.lock_index.add(ino, table.as_deref());
                let old = if let Some(table) = table {
                    self.locks.insert(ino, table)
                } else {
                    self.locks.remove(&ino)
                };
                self.lock_index.subtract(ino, old.as_deref());
                old.map(Record::Locks)
            }
            (Key::Xattr(ino, name), Some(Record::Xattr(value))) => {
                self.xattr_sums.add(ino, &name, &value);
                let old = self.xattrs.insert((ino, name.clone()), value);
                self.xattr_sums.subtract(ino, &name, old.as_deref());
                old.map(Record::Xattr)
            }
            (Key::Xattr(ino, name), None) => {
                let old = self.xattrs.remove(&(ino, name.clone()));
                self.xattr_sums.subtract(ino, &name, old.as_deref());
                old.map(Record::Xattr)
            }
            _ => unreachable!("record type does not match its key"),
        }
    }

    fn replace_inode(&mut self, ino: InodeId, inode: Option<Box<Inode>>) -> Option<Record> {
        let indexed = inode.as_deref().map(IndexState::of).unwrap_or_default();
        let old = self.inodes.replace(ino, inode);
        self.index_inode(ino, old.as_deref().map(IndexState::of).unwrap_or_default(), indexed);
        old.map(Record::Inode)
    }

    fn replace_slot(
        &mut self,
        ino: InodeId,
        index: u64,
        slot: Option<Box<Slot>>,
    ) -> Option<Record> {
        let length_of = |hash: &ChunkHash| Some(self.chunks.get(hash)?.length);
        slot.iter().for_each(|slot| self.preallocated.count(slot, 1, length_of));
        let old = self.slots.replace(ino, index, slot)?;
        self.preallocated.count(&old, -1, length_of);
        Some(Record::Slot(old))
    }

    fn unindex_writer(&mut self, ino: InodeId, old: Option<Writer>) {
        let Some(old) = old else { return };
        self.remove_quota_writer(old);
        remove_member(&mut self.delegated_inodes, &old.session, &ino);
    }

    /// Updates the indexes after a change of the inode.
    fn index_inode(&mut self, ino: InodeId, before: IndexState, after: IndexState) {
        if before == after {
            return;
        }
        for (set, was_member, is_member) in [
            (&mut self.orphans, before.is_orphan, after.is_orphan),
            (&mut self.truncations, before.is_truncated, after.is_truncated),
            (&mut self.forks, before.is_fork, after.is_fork),
            (&mut self.unused_images, before.is_unused_image, after.is_unused_image),
            (&mut self.snap_dirs, before.is_snap_dir, after.is_snap_dir),
            (&mut self.quotas, before.has_quota, after.has_quota),
        ] {
            match (was_member, is_member) {
                (false, true) => _ = set.insert(ino),
                (true, false) => _ = set.remove(&ino),
                _ => {}
            }
        }
        if before.hidden != after.hidden {
            self.count_hidden(ino, after.hidden);
        }
        if before.has_quota != after.has_quota {
            self.invalidate_quota_cache();
        }
        if before.source != after.source {
            if let Some(source) = before.source {
                self.images_by_source.remove(&(source, ino));
            }
            self.images_by_source.extend(after.source.map(|source| (source, ino)));
        }
        if before.image != after.image {
            self.images.remove(&(before.image, ino));
            if after.image != InodeId(0) {
                self.images.insert((after.image, ino));
                self.invalidated.clear();
            }
        }
    }
}

/// Placeholder in `Store::images` for a directory that caches totals or a subtree ID, but no image.
const UNCHANGED: InodeId = InodeId(u64::MAX);

/// The properties of an inode that determine its index entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexState {
    pub is_orphan: bool,
    pub is_truncated: bool,
    pub is_fork: bool,
    pub is_unused_image: bool,
    pub is_snap_dir: bool,
    pub has_quota: bool,
    pub image: InodeId,
    /// For a finished image that is not being freed: the directory that was frozen.
    pub source: Option<InodeId>,
    /// For an unlinked file or a snapshot that counts against a quota: the quota and the usage.
    pub hidden: Option<(InodeId, QuotaUsage)>,
}

impl IndexState {
    pub(crate) fn of(inode: &Inode) -> IndexState {
        let sharing = inode.sharing();
        let is_image = inode.links > 0 && inode.frozen().is_some_and(|frozen| frozen.is_finished);
        IndexState {
            source: inode.backref.source().filter(|_| is_image).map(|(source, _)| source),
            is_orphan: inode.links == 0,
            is_truncated: inode.has_pending_truncations(),
            is_fork: sharing.is_some_and(|sharing| sharing.shared_up_to > 0),
            is_unused_image: inode
                .frozen()
                .is_some_and(|frozen| frozen.references == 0 && frozen.images > 0),
            is_snap_dir: inode.is_snap_dir(),
            has_quota: inode.links > 0 && inode.quota().is_some(),
            image: sharing.map_or(InodeId(0), |sharing| match sharing.image {
                InodeId(0) if sharing.sums.is_some() || sharing.subtree_id > 0 => UNCHANGED,
                image => image,
            }),
            hidden: match inode.backref.removal() {
                Some((quota, true)) => {
                    Some((quota, QuotaUsage { names: 1, blocks: inode.counted_blocks() }))
                }
                _ => inode.snapshot_charge().filter(|_| inode.links > 0),
            },
        }
    }
}

/// Rollback.
impl Store {
    /// Starts the undo log for a log entry.
    pub(crate) fn begin_entry(&mut self) {
        (self.undo.is_active, self.undo.usage, self.undo.hash) = (true, self.usage, self.hash);
        self.undo.discount = self.discount;
    }

    /// Keeps the log entry's changes and clears the undo log.
    pub(crate) fn end_entry(&mut self) {
        self.undo.is_active = false;
        self.undo.changed.clear();
        self.undo.changed.shrink_to(undo::RETAINED_CAPACITY);
    }

    /// Restores the state from before the log entry. Returns false if that is impossible because a
    /// panic interrupted a table update.
    pub(crate) fn undo_entry(&mut self) -> bool {
        if self.undo.is_changing {
            return false;
        }
        self.undo.is_active = false;
        for (key, old) in std::mem::take(&mut self.undo.changed).into_iter().rev() {
            let exists = old.is_some();
            let undone = self.replace(key.clone(), old);
            if let Some(capture) = &mut self.capture {
                capture.on_put(key, undone, exists);
            }
        }
        (self.usage, self.hash) = (self.undo.usage, self.undo.hash);
        self.discount = self.undo.discount;
        self.invalidate_quota_cache();
        true
    }
}

/// Shorthands for changes.
impl Store {
    pub(crate) fn put_inode(&mut self, ino: InodeId, inode: Inode) {
        self.put(Key::Inode(ino), Some(Record::Inode(Box::new(inode))));
    }

    pub(crate) fn put_entry(&mut self, directory: InodeId, name: &[u8], entry: Option<Entry>) {
        self.put(Key::Entry(directory, name.into()), entry.map(Record::Entry));
    }

    /// Adds an entry that shares the allocation of its name with another directory.
    pub(crate) fn put_entry_sharing_name(
        &mut self,
        directory: InodeId,
        name: NameBytes,
        entry: Entry,
    ) {
        self.put(Key::Entry(directory, name), Some(Record::Entry(entry)));
    }

    pub(crate) fn put_slot(&mut self, ino: InodeId, index: u64, slot: Option<Slot>) {
        self.put(Key::Slot(ino, index), slot.map(|slot| Record::Slot(Box::new(slot))));
    }

    pub(crate) fn put_chunk(&mut self, hash: ChunkHash, chunk: Option<ChunkRecord>) {
        self.put(Key::Chunk(hash), chunk.map(Record::Chunk));
    }

    pub(crate) fn put_session(&mut self, id: SessionId, session: Option<Session>) {
        self.put(Key::Session(id), session.map(Record::Session));
    }

    pub(crate) fn put_outcome(&mut self, id: SessionId, number: u64, outcome: Option<Outcome>) {
        self.put(
            Key::Outcome(id, number),
            outcome.map(|outcome| Record::Outcome(Box::new(outcome))),
        );
    }

    pub(crate) fn put_writer(&mut self, ino: InodeId, session: Option<SessionId>) {
        let quota = || if self.has_quotas() { self.quota_of_writer(ino) } else { InodeId(0) };
        let writer = |session| Writer { session, quota: quota(), keeps_paths_open: false };
        self.put(Key::Writer(ino), session.map(writer).map(Record::Writer));
    }

    pub(crate) fn keep_paths_open(&mut self, directory: InodeId) {
        let Some(&writer) = self.writers.get(&directory) else { return };
        let writer = Writer { keeps_paths_open: true, ..writer };
        self.put(Key::Writer(directory), Some(Record::Writer(writer)));
    }

    pub(crate) fn put_revocation(
        &mut self,
        session: SessionId,
        ino: InodeId,
        record: Option<Revocation>,
    ) {
        self.put(Key::Revocation(session, ino), record.map(Record::Revocation));
    }

    /// Sets or removes the locks of an inode. An empty table is not stored.
    pub(crate) fn put_locks(&mut self, ino: InodeId, table: Option<LockTable>) {
        let table = table.filter(|table| !table.is_empty());
        if table.is_some() || self.locks.contains_key(&ino) {
            self.put(Key::Locks(ino), table.map(|table| Record::Locks(Box::new(table))));
        }
    }
}

/// Extended attributes.
impl Store {
    pub(crate) fn put_xattr(&mut self, ino: InodeId, name: &[u8], value: Option<&[u8]>) {
        self.put(Key::Xattr(ino, name.into()), value.map(|value| Record::Xattr(value.into())));
    }

    pub(crate) fn xattr(&self, ino: InodeId, name: &[u8]) -> Option<&[u8]> {
        self.xattrs.get(&(self.backing_ino(ino), NameBytes::from(name))).map(|value| &**value)
    }

    /// The extended attributes of one inode, sorted by name.
    pub(crate) fn xattrs(&self, ino: InodeId) -> impl Iterator<Item = (&[u8], &[u8])> {
        let ino = self.backing_ino(ino);
        // No attribute has an empty name.
        self.xattrs
            .after(Some((ino, NameBytes::default())))
            .take_while(move |((owner, _), _)| *owner == ino)
            .map(|((_, name), value)| (&**name, &**value))
    }

    /// The total sizes of the inode's extended attributes.
    pub(crate) fn xattr_sums(&self, ino: InodeId) -> XattrSums {
        self.xattr_sums.of(self.backing_ino(ino))
    }

    /// The flags that the inode must have according to its extended attributes.
    pub(crate) fn xattr_flags(&self, ino: InodeId) -> XattrFlags {
        if self.xattr_sums(ino) == XattrSums::default() {
            return XattrFlags::default();
        }
        [CAPABILITY, ACCESS_ACL, DEFAULT_ACL]
            .into_iter()
            .filter(|name| self.xattr(ino, name).is_some())
            .fold(XattrFlags::ANY, |flags, name| flags.with(XattrFlags::of_name(name)))
    }
}

/// Reading.
impl Store {
    /// The totals before [`Self::discount`]. `Namespace::usage` gives those that count.
    pub(crate) fn undiscounted_usage(&self) -> Usage {
        self.usage
    }

    /// See `Record::discount`.
    pub(crate) fn discount(&self) -> u64 {
        self.discount
    }

    pub(crate) fn compression_saving(&self) -> u64 {
        self.compression_saving
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the inode. For a fork's shared inode this is the frozen record, whose parent and
    /// link count differ; use `Namespace::attributes` and `Namespace::parent` for those.
    pub(crate) fn inode(&self, ino: InodeId) -> Option<Cow<'_, Inode>> {
        self.find(ino).map(|(inode, _)| inode)
    }

    /// Like [`Store::inode`], for directories only. They are never packed, so they can be borrowed.
    pub(crate) fn directory(&self, ino: InodeId) -> Option<&Inode> {
        self.own_directory(ino).or_else(|| self.own_directory(self.shared(ino)?.frozen))
    }

    /// Like [`Store::directory`], but returns `None` for a fork's shared inode.
    pub(super) fn own_directory(&self, ino: InodeId) -> Option<&Inode> {
        self.inodes.get_unpacked(ino).filter(|inode| inode.is_directory())
    }

    pub(crate) fn entry(&self, directory: InodeId, name: &[u8]) -> Option<Entry> {
        self.entries.get(directory, name).or_else(|| {
            let (base, last) = self.shared_entries(directory)?;
            let entry = self.entries.get(base, name).filter(|entry| entry.cookie <= last)?;
            Some(Entry { ino: InodeId(directory.0 + entry.cookie.0), cookie: entry.cookie })
        })
    }

    pub(crate) fn slot(&self, ino: InodeId, index: u64) -> Option<Cow<'_, Slot>> {
        self.slots.get(self.backing_ino(ino), index)
    }

    /// The inode's slots, starting at `index`.
    pub(crate) fn slots_from(
        &self,
        ino: InodeId,
        index: u64,
    ) -> impl Iterator<Item = IndexedSlot<'_>> {
        self.own_slots_from(self.backing_ino(ino), index)
    }

    /// Like [`Store::slots_from`], but does not resolve a shared inode to its frozen record.
    pub(crate) fn own_slots_from(
        &self,
        ino: InodeId,
        index: u64,
    ) -> impl Iterator<Item = IndexedSlot<'_>> {
        self.slots.of(ino, index)
    }

    pub(crate) fn last_own_slot(&self, ino: InodeId) -> Option<u64> {
        self.slots.of(ino, 0).next_back().map(|(index, _)| index)
    }

    pub(crate) fn chunk(&self, hash: &ChunkHash) -> Option<&ChunkRecord> {
        self.chunks.get(hash)
    }

    /// Whether a preallocated slot refers to the chunk.
    pub(crate) fn is_preallocated(&self, hash: &ChunkHash) -> bool {
        self.preallocated.used(hash) > 0
    }

    pub(crate) fn preallocated(&self) -> &PreallocatedIndex {
        &self.preallocated
    }

    /// Chunks after the given one, sorted by hash.
    pub(crate) fn chunks_after(
        &self,
        after: Option<ChunkHash>,
    ) -> impl Iterator<Item = (ChunkHash, &ChunkRecord)> {
        self.chunks.after(after)
    }

    /// Counts of the chunks that list this node as a holder.
    pub(crate) fn held_by(&self, node: NodeId) -> HolderCounts {
        self.holders.of(node)
    }

    /// The memory charged for all recorded replicas.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.holders.bytes
    }

    /// Slots of all files, after the given one.
    pub(crate) fn all_slots_after(
        &self,
        after: Option<(InodeId, u64)>,
    ) -> impl Iterator<Item = (InodeId, u64, Cow<'_, Slot>)> {
        self.slots.all_after(after)
    }

    /// Entries of all directories, after the given one.
    pub(crate) fn all_entries_after(
        &self,
        after: Option<(InodeId, NameBytes)>,
    ) -> impl Iterator<Item = (InodeId, &NameBytes, Entry)> {
        self.entries.all_after(after)
    }

    /// Whether the indexes of orphans and of truncated files agree with the inode.
    pub(crate) fn indexes_agree(&self, ino: InodeId, inode: &Inode) -> bool {
        let IndexState { is_orphan, is_truncated, .. } = IndexState::of(inode);
        self.orphans.contains(&ino) == is_orphan && self.truncations.contains(&ino) == is_truncated
    }

    pub(crate) fn session(&self, id: SessionId) -> Option<&Session> {
        self.sessions.get(&id)
    }

    pub(crate) fn sessions(&self) -> impl ExactSizeIterator<Item = (SessionId, &Session)> {
        self.sessions.iter().map(|(id, session)| (*id, session))
    }

    pub(crate) fn outcome(&self, id: SessionId, number: u64) -> Option<&Outcome> {
        self.outcomes.get(&(id, number)).map(|outcome| &**outcome)
    }

    /// The number of outcomes that are stored for all sessions.
    pub(crate) fn outcomes_total(&self) -> usize {
        self.outcomes.len()
    }

    /// The request numbers below `below` whose outcomes are stored.
    pub(crate) fn outcomes_below(&self, id: SessionId, below: u64) -> Vec<u64> {
        self.outcomes.range((id, 0)..(id, below)).map(|((_, number), _)| *number).collect()
    }

    pub(crate) fn writer(&self, ino: InodeId) -> Option<SessionId> {
        self.writers.get(&ino).map(|writer| writer.session)
    }

    pub(crate) fn keeps_paths_open(&self, directory: InodeId) -> bool {
        self.writers.get(&directory).is_some_and(|writer| writer.keeps_paths_open)
    }

    /// All write delegations.
    pub(crate) fn writers(&self) -> impl Iterator<Item = (InodeId, SessionId)> {
        self.writers.iter().map(|(&ino, writer)| (ino, writer.session))
    }

    pub(crate) fn revocations(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (InodeId, Revocation)> {
        let all = (session, InodeId(0))..=(session, InodeId(u64::MAX));
        self.revocations.range(all).map(|((_, ino), revocation)| (*ino, *revocation))
    }

    pub(crate) fn is_revoked(&self, session: SessionId, ino: InodeId) -> bool {
        self.revocations.contains_key(&(session, ino))
    }

    /// Sessions that hold at least one write delegation.
    pub(crate) fn writing_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.delegated_inodes.keys().copied()
    }

    /// The inodes on which the session holds a write delegation.
    pub(crate) fn written_by(&self, session: SessionId) -> Option<&BTreeSet<InodeId>> {
        self.delegated_inodes.get(&session)
    }

    pub(crate) fn locks(&self, ino: InodeId) -> Option<&LockTable> {
        self.locks.get(&ino).map(|table| &**table)
    }

    pub(crate) fn lock_index(&self) -> &LockIndex {
        &self.lock_index
    }

    pub(crate) fn orphans_after(&self, after: Option<InodeId>) -> impl Iterator<Item = InodeId> {
        self.orphans.range((after.map_or(Unbounded, Excluded), Unbounded)).copied()
    }

    pub(crate) fn truncations(&self) -> impl Iterator<Item = InodeId> {
        self.truncations.iter().copied()
    }

    /// Cached images that no fork or frozen parent uses.
    pub(crate) fn unused_images(&self) -> impl Iterator<Item = InodeId> {
        self.unused_images.iter().copied()
    }

    /// The `.snap` directories with an inode number above `after`.
    pub(crate) fn snap_dirs_after(&self, after: InodeId) -> impl Iterator<Item = InodeId> {
        self.snap_dirs.range((Excluded(after), Unbounded)).copied()
    }

    /// The inodes in `first..=last` that have locks.
    pub(crate) fn locked_between(&self, first: InodeId, last: InodeId) -> Vec<InodeId> {
        self.locks.range(first..=last).map(|(ino, _)| *ino).collect()
    }
}
