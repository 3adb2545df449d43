//! Server side of `dfs fsck`: checks the rules of `invariants.rs` incrementally on a live cluster,
//! and reports violations instead of panicking.
//!
//! Each reply covers one *slice*: a bounded number of records, read from one consistent state. The
//! records may be corrupt, so this code must not panic.

use std::collections::BTreeMap;

use dfs_proto::limits::{self, COMMAND_VISITS_MAX};
use dfs_proto::posix::xattr::{XattrFlags, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, InodeId, Name, NodeId, ROOT, SessionId, UploadId};
use dfs_proto::wire::fsck::{
    Check, Checked, Flaw, InodeCounts, Position, Rule, Sums, TablesSlice, Upload,
};

use crate::namespace::ops::holders::count_replicas;
use crate::namespace::state::Namespace;
use crate::namespace::tables::{
    Body, ChunkRecord, Content, Entry, Inode, Key, NameBytes, PendingTruncation, Record, Slot,
    Usage, Writer, is_frozen,
};

/// Work is measured in *visits*; one visit is the cost of checking a small record. Hashing or
/// comparing this many bytes counts as one more visit.
const BYTES_PER_VISIT: usize = 16 << 10;
/// Checking this many extents, locks or ancestor directories counts as one visit.
const ITEMS_PER_VISIT: usize = 4;
/// Maximum number of ancestors followed. Longer cycles go undetected.
const PARENTS_MAX: usize = COMMAND_VISITS_MAX;

/// The results of a slice while it is being checked.
#[derive(Default)]
struct Slice {
    reply: TablesSlice,
    inode_counts: BTreeMap<InodeId, InodeCounts>,
    references: BTreeMap<ChunkHash, i64>,
}

impl Slice {
    fn require(&mut self, holds: bool, key: &Key, rule: Rule) {
        if !holds {
            self.reply.flaws.push(Flaw { at: position_of(key), rule });
        }
    }

    /// The *balances* for one inode. A balance is a count found by the scan minus the count stored
    /// in the inode, for example the entries that refer to a file minus its link count. In a
    /// consistent namespace, every balance sums to 0 over all slices.
    fn counts_of(&mut self, ino: InodeId) -> &mut InodeCounts {
        self.inode_counts.entry(ino).or_insert(InodeCounts { ino, ..InodeCounts::default() })
    }
}

impl Namespace {
    /// Runs one metadata check. Returns `InvalidArgument` for checks that only storage nodes
    /// handle.
    pub fn check(&mut self, check: &Check) -> Result<Checked, Status> {
        if let Check::Tables { after: None } = check {
            self.record_touched_chunks();
        }
        Ok(match check {
            Check::Untouched { since, hashes } => Checked::Untouched(
                hashes
                    .iter()
                    .filter(|hash| self.touched_chunks.is_untouched(hash, *since))
                    .copied()
                    .collect(),
            ),
            Check::Tables { after } => {
                Checked::Tables(Box::new(self.check_tables(after.as_ref(), COMMAND_VISITS_MAX)))
            }
            Check::Stamps { inos } => Checked::Stamps(self.inode_fingerprints(inos)),
            Check::Weak { hashes } => {
                let (weak, unreadable) = self.under_replicated_chunks(hashes);
                Checked::Weak { weak, unreadable }
            }
            Check::Unreadable { after } => {
                let (inos, next) = self.unreadable_files(*after);
                Checked::Unreadable { inos, next }
            }
            Check::VisibleNames { after, wanted } => self.visible_names(after.as_ref(), wanted),
            Check::Recorded { node, items } => Checked::Items(self.recorded(*node, items)),
            Check::RecordedOn { node, after } => {
                let (missing, next) = self.replicas_recorded_on(*node, *after);
                Checked::Missing { visited: missing.len() as u64, missing, next }
            }
            _ => return Err(Status::InvalidArgument),
        })
    }

    /// Starts tracking the chunks whose references change.
    pub(in crate::namespace) fn record_touched_chunks(&mut self) {
        self.touched_chunks.begin(self.header.applied);
    }

    /// Checks and counts the next records, about `visits_max` of them.
    pub(in crate::namespace) fn check_tables(
        &self,
        after: Option<&Position>,
        visits_max: usize,
    ) -> TablesSlice {
        let mut slice = Slice::default();
        let mut last = after.map(key_of);
        let mut visits = 0;
        let mut ended = false;
        while visits < visits_max {
            let Some((key, record)) = self.store.first_after(last.as_ref()) else {
                ended = true;
                break;
            };
            add_sums(&mut slice.reply.sums, record.usage(&key), record.digest(&key));
            visits += self.check_record(&mut slice, &key, &record);
            last = Some(key);
        }
        let Slice { mut reply, inode_counts, references } = slice;
        reply.applied = self.applied();
        reply.inode_counts = inode_counts.into_values().collect();
        reply.references = references.into_iter().collect();
        // The store's running totals must equal the sum over all slices.
        add_sums(&mut reply.expected_sums, self.store.undiscounted_usage(), self.store.hash());
        reply.next = last.filter(|_| !ended).as_ref().map(position_of);
        reply
    }

    /// Checks one record and returns its cost in visits.
    fn check_record(&self, slice: &mut Slice, key: &Key, record: &Record) -> usize {
        match (key, record) {
            (Key::Inode(ino), Record::Inode(inode)) => {
                return self.check_inode(slice, key, *ino, inode);
            }
            (Key::Entry(directory, name), Record::Entry(entry)) => {
                self.check_entry(slice, key, *directory, name, *entry)
            }
            (Key::Slot(ino, index), Record::Slot(slot)) => {
                return self.check_slot(slice, key, *ino, *index, slot);
            }
            (Key::Chunk(hash), Record::Chunk(chunk)) => {
                slice.reply.chunks += 1;
                *slice.references.entry(*hash).or_default() -= chunk.references as i64;
                slice.require(chunk.references > 0, key, Rule::ReferencesAreLeft);
                let sorted = chunk.holders.windows(2).all(|pair| pair[0] < pair[1]);
                slice.require(
                    sorted && chunk.holders.len() <= limits::HOLDERS_MAX,
                    key,
                    Rule::HoldersAreSorted,
                );
                let TablesSlice { weak, unreadable, .. } = &mut slice.reply;
                self.classify_chunk(hash, chunk, weak, unreadable);
            }
            (Key::Session(_), Record::Session(_))
            | (Key::Credit(..), Record::Credit(_))
            | (Key::Revocation(..), Record::Revocation(_)) => {}
            (Key::Outcome(id, number), Record::Outcome(_)) => {
                let window = self.store.session(*id).map(|session| {
                    let first = session.answered_below;
                    first..first.saturating_add(limits::SESSION_WINDOW)
                });
                slice.require(
                    window.is_some_and(|window| window.contains(number)),
                    key,
                    Rule::OutcomeInWindow,
                );
            }
            (Key::Writer(ino), Record::Writer(Writer { session, .. })) => {
                let is_caching =
                    self.store.session(*session).is_some_and(|session| session.is_caching);
                slice.require(self.exists(*ino) && is_caching, key, Rule::WriterIsSession);
            }
            (Key::Locks(ino), Record::Locks(table)) => {
                slice.require(
                    self.exists(*ino) && table.is_well_formed(),
                    key,
                    Rule::LocksHaveInode,
                );
                return 1 + table.len() / ITEMS_PER_VISIT;
            }
            (Key::Xattr(ino, name), Record::Xattr(value)) => {
                slice.require(self.exists(*ino), key, Rule::XattrHasInode);
                let legal = XattrName::new(name.to_vec()).is_ok_and(|name| name.class().is_ok());
                slice.require(
                    legal && value.len() <= limits::XATTR_VALUE_BYTES_MAX,
                    key,
                    Rule::XattrIsLegal,
                );
                return 1 + value.len() / BYTES_PER_VISIT;
            }
            _ => unreachable!("record type does not match its key"),
        }
        1
    }

    fn check_inode(&self, slice: &mut Slice, key: &Key, ino: InodeId, inode: &Inode) -> usize {
        slice.reply.inodes += 1;
        slice.reply.orphans += u64::from(inode.links == 0);
        slice.require(ino.0 > 0 && self.header.has_assigned(ino), key, Rule::NumberWasAssigned);
        slice.require(self.store.indexes_agree(ino, inode), key, Rule::OrphanIsListed);
        let (flags, attributes) =
            self.store.xattrs(ino).fold((XattrFlags::default(), 0), |(flags, count), (name, _)| {
                (flags.with(XattrFlags::of_name(name)), count + 1)
            });
        slice.require(flags == inode.xattrs, key, Rule::AttributesAreFlagged);
        let mut visits = 1 + attributes;
        let counts = slice.counts_of(ino);
        // A frozen inode gets no stamp, so its counts are judged only if nothing changed. The forks
        // that refer to it are scanned first, and may be gone by the time its stamp is taken.
        counts.stamp = (!is_frozen(ino)).then(|| inode.digest(ino));
        match &inode.body {
            Body::Directory(directory) => {
                let sharing = inode.sharing().cloned().unwrap_or_default();
                counts.names -= match inode.frozen() {
                    Some(frozen) => (frozen.references + frozen.images) as i64,
                    None => i64::from(inode.links > 0 && ino != ROOT),
                };
                counts.entries -= directory.entries as i64 - sharing.shared_entries as i64;
                // A removed directory's link count is 0, so it does not reflect its subdirectories.
                if inode.links > 0 {
                    counts.subdirectories -= i64::from(inode.links.saturating_sub(2))
                        - i64::from(sharing.shared_directories);
                }
                visits += self.check_quota_of(slice, ino, inode);
                // Count this directory's references to frozen inodes, the immutable copies that
                // forks share.
                if sharing.shared_up_to > 0 {
                    slice.counts_of(sharing.base).names += 1;
                }
                let pending = inode.frozen().map_or(InodeId(0), |frozen| frozen.pending);
                for frozen in [sharing.image, pending] {
                    if frozen != InodeId(0) {
                        slice.counts_of(frozen).names += 1;
                    }
                }
                let parent =
                    inode.links == 0 || is_frozen(ino) || self.is_directory(directory.parent);
                slice.require(parent, key, Rule::ParentIsKnown);
                slice.require(inode.links != 1, key, Rule::LinksArePossible);
                let (parents, is_cycle) = self.follow_parents(ino);
                slice.require(!is_cycle, key, Rule::ParentsEndAtRoot);
                visits += parents / ITEMS_PER_VISIT;
            }
            Body::File(file) => {
                counts.names -= i64::from(inode.links);
                counts.blocks -= file.blocks as i64;
                let ordered = |pair: &[PendingTruncation]| {
                    pair[0].from < pair[1].from && pair[0].layout < pair[1].layout
                };
                slice.require(
                    file.truncations.len() <= limits::PENDING_TRUNCATIONS_MAX
                        && file.truncations.windows(2).all(ordered),
                    key,
                    Rule::TruncationsAreOrdered,
                );
            }
            _ => counts.names -= i64::from(inode.links),
        }
        visits
    }

    /// Updates the quota balances (see [`Slice::counts_of`]) for a directory. If the directory has
    /// a quota, subtracts the quota's recorded usage. If the directory is part of a fork, adds the
    /// usage of its shared entries, which have no records for the scan to find. Returns the cost in
    /// visits.
    fn check_quota_of(&self, slice: &mut Slice, ino: InodeId, inode: &Inode) -> usize {
        if let Some(own_quota) = inode.quota().filter(|_| inode.links > 0) {
            let counts = slice.counts_of(ino);
            add(&mut counts.quota_names, own_quota.counted.names.wrapping_neg());
            add(&mut counts.quota_blocks, own_quota.counted.blocks.wrapping_neg());
        }
        let shared = inode.sharing().map_or(0, |sharing| sharing.shared_up_to);
        let Some(quota) = self.store.quota_of(ino).filter(|_| shared > 0) else { return 0 };
        let (added, visits) = self.usage_of_shared_entries(ino);
        let counts = slice.counts_of(quota);
        add(&mut counts.quota_names, added.names);
        add(&mut counts.quota_blocks, added.blocks);
        visits
    }

    /// Follows parent pointers toward the root. Returns the number followed, and whether they form
    /// a cycle. A cycle is unreachable even though all its counts may be correct.
    fn follow_parents(&self, ino: InodeId) -> (usize, bool) {
        let mut at = ino;
        let mut count = 0;
        while at != ROOT
            && count < PARENTS_MAX
            && let Some(parent) = self.parent(at)
        {
            (at, count) = (parent, count + 1);
            if at == ino {
                return (count, true);
            }
        }
        (count, false)
    }

    fn check_entry(
        &self,
        slice: &mut Slice,
        key: &Key,
        directory: InodeId,
        name: &NameBytes,
        entry: Entry,
    ) {
        slice.reply.names += 1;
        slice.require(Name::new(name.to_vec()).is_ok(), key, Rule::NameIsLegal);
        let inode = self.store.inode(entry.ino);
        let body = inode.as_ref().map(|inode| &inode.body);
        slice.require(body.is_some(), key, Rule::NameHasInode);
        let parent = self.store.directory(directory).and_then(Inode::directory);
        slice.require(parent.is_some(), key, Rule::NameInDirectory);
        slice.require(
            parent.is_none_or(|parent| (1..=parent.cookie).contains(&entry.cookie.0)),
            key,
            Rule::CookieWasAssigned,
        );
        slice.counts_of(entry.ino).names += 1;
        let is_counted = !self.is_snap_dir(entry.ino);
        if let Some(quota) = self.store.quota_of(directory).filter(|_| is_counted) {
            let counts = slice.counts_of(quota);
            add(&mut counts.quota_names, 1);
            add(&mut counts.quota_blocks, self.counted_blocks(entry.ino));
        }
        // A removed directory has no links, but keeps its entries until it is reaped.
        let adds_link = is_counted && !self.is_orphan(directory);
        let counts = slice.counts_of(directory);
        counts.entries += i64::from(is_counted);
        if let Some(Body::Directory(child)) = body {
            counts.subdirectories += i64::from(adds_link);
            let has_correct_parent = is_frozen(directory) || child.parent == directory;
            slice.require(has_correct_parent, key, Rule::ParentIsKnown);
        }
    }

    fn check_slot(
        &self,
        slice: &mut Slice,
        key: &Key,
        ino: InodeId,
        index: u64,
        slot: &Slot,
    ) -> usize {
        let well_formed = !slot.extents().is_empty() && slot.is_well_formed();
        slice.require(well_formed, key, Rule::SlotIsWellFormed);
        if !well_formed {
            // The checks below assume sorted extents.
            return 1;
        }
        let Ok(file) = self.file(ino) else {
            slice.require(false, key, Rule::SlotInFile);
            return 1;
        };
        slice.require(
            slot.version <= file.layout && slot.created_layout <= slot.version,
            key,
            Rule::SlotVersionWasAssigned,
        );
        let end =
            index.saturating_mul(limits::SLOT_BYTES).saturating_add(u64::from(slot.content_end()));
        let is_within_file = slot.content_end() == 0
            || end <= file.size
            || file.is_slot_truncated(index, slot.created_layout)
            || self.is_orphan(ino);
        slice.require(is_within_file, key, Rule::ContentEndsInFile);
        let mut recomputed = slot.clone();
        recomputed.recompute_sums();
        slice.require(recomputed == *slot, key, Rule::SlotSumsAreRight);
        if !self.is_being_unshared(ino) {
            slice.counts_of(ino).blocks += slot.blocks() as i64;
        }
        let mut bytes = 0;
        for extent in slot.extents() {
            match &extent.content {
                Content::Chunk { hash, offset } => {
                    *slice.references.entry(*hash).or_default() += 1;
                    let end = u64::from(*offset) + u64::from(extent.length);
                    let is_within_chunk =
                        self.store.chunk(hash).is_some_and(|chunk| end <= u64::from(chunk.length));
                    slice.require(is_within_chunk, key, Rule::ExtentHasChunk);
                }
                Content::Inline(inline) => bytes += inline.len(),
                Content::Reserved => {}
            }
        }
        1 + slot.extents().len() / ITEMS_PER_VISIT + bytes / BYTES_PER_VISIT
    }

    fn classify_chunk(
        &self,
        hash: &ChunkHash,
        chunk: &ChunkRecord,
        weak: &mut Vec<ChunkHash>,
        unreadable: &mut Vec<ChunkHash>,
    ) {
        let map = &self.header.map;
        if !chunk.holders.iter().any(|&holder| map.is_live(holder)) {
            unreadable.push(*hash);
        } else if count_replicas(map, &chunk.holders) < chunk.replicas.needed(map) {
            weak.push(*hash);
        }
    }

    /// Returns a fingerprint for each inode, or `None` if it does not exist. The fingerprint
    /// changes whenever the inode, its directory entries or its extents change.
    fn inode_fingerprints(&self, inos: &[InodeId]) -> Vec<Option<u64>> {
        inos.iter().map(|&ino| self.store.inode(ino).map(|inode| inode.digest(ino))).collect()
    }

    /// Returns the under-replicated chunks, and the chunks without a live holder.
    fn under_replicated_chunks(&self, hashes: &[ChunkHash]) -> (Vec<ChunkHash>, Vec<ChunkHash>) {
        let mut weak = Vec::new();
        let mut unreadable = Vec::new();
        for hash in hashes {
            if let Some(chunk) = self.store.chunk(hash) {
                self.classify_chunk(hash, chunk, &mut weak, &mut unreadable);
            }
        }
        (weak, unreadable)
    }

    /// Finds files whose data is in a chunk without a live replica. Scans a bounded number of slots
    /// (1 MiB sections of a file), and also returns the slot after which to resume.
    fn unreadable_files(
        &self,
        after: Option<(InodeId, u64)>,
    ) -> (Vec<InodeId>, Option<(InodeId, u64)>) {
        let (mut inos, mut last, mut visits): (Vec<InodeId>, _, _) = (Vec::new(), after, 0);
        for (ino, index, slot) in self.store.all_slots_after(after) {
            if visits >= COMMAND_VISITS_MAX {
                return (inos, last);
            }
            visits += 1 + slot.extents().len() / ITEMS_PER_VISIT;
            last = Some((ino, index));
            let hidden = self
                .file(ino)
                .ok()
                .is_none_or(|file| file.is_slot_truncated(index, slot.created_layout));
            if !hidden
                && inos.last() != Some(&ino)
                && slot.extents().iter().any(|extent| self.is_unreadable(&extent.content))
            {
                inos.push(ino);
            }
        }
        (inos, None)
    }

    /// Whether the data is in a chunk without a live holder.
    pub(in crate::namespace) fn is_unreadable(&self, content: &Content) -> bool {
        let Content::Chunk { hash, .. } = content else { return false };
        self.store.chunk(hash).is_none_or(|chunk| {
            !chunk.holders.iter().any(|&holder| self.header.map.is_live(holder))
        })
    }

    /// Filters `items` to the uploads for which the node is a recorded holder.
    fn recorded(&self, node: NodeId, items: &[Upload]) -> Vec<Upload> {
        let holds = |(hash, upload_id): &&Upload| {
            self.store.chunk(hash).is_some_and(|chunk| {
                chunk.upload_id == *upload_id && chunk.holders.binary_search(&node).is_ok()
            })
        };
        items.iter().filter(holds).copied().collect()
    }

    /// Returns the next chunks for which the node is a recorded holder, and the hash after which to
    /// resume.
    pub fn replicas_recorded_on(
        &self,
        node: NodeId,
        after: Option<ChunkHash>,
    ) -> (Vec<(ChunkHash, UploadId)>, Option<ChunkHash>) {
        let mut items = Vec::new();
        for (visits, (hash, chunk)) in self.store.chunks_after(after).enumerate() {
            if chunk.holders.binary_search(&node).is_ok() {
                items.push((hash, chunk.upload_id));
            }
            if visits + 1 >= COMMAND_VISITS_MAX {
                return (items, Some(hash));
            }
        }
        (items, None)
    }
}

/// Adds with wraparound. Forks of forks can overflow the block count, but the final balance is
/// still 0.
fn add(sum: &mut i64, more: u64) {
    *sum = sum.wrapping_add(more as i64);
}

fn add_sums(sums: &mut Sums, usage: Usage, digest: u64) {
    let Usage {
        inodes,
        referenced_bytes,
        referenced_chunks,
        charged_bytes,
        // Already included in `charged_bytes`.
        chosen_bytes: _,
        chosen_replica_bytes: _,
        namespace_bytes,
        inline_bytes,
        reserved_bytes,
    } = usage;
    sums.add(&Sums {
        inodes,
        referenced_bytes,
        referenced_chunks,
        charged_bytes,
        namespace_bytes,
        inline_bytes,
        reserved_bytes,
        digest,
    });
}

/// A nonexistent inode, used to encode scan positions in the quota credit table. Older releases of
/// `dfs fsck` could not decode a new `Position` variant, so each credit is presented as an extended
/// attribute of this inode.
const CREDITS: InodeId = InodeId(u64::MAX);
/// Revocations are presented in the same way, with this prefix, which sorts after all credits.
const REVOCATIONS: [u64; 2] = [u64::MAX, u64::MAX];

fn position_of(key: &Key) -> Position {
    match key {
        Key::Inode(ino) => Position::Inode(*ino),
        Key::Entry(directory, name) => Position::Entry(*directory, name.to_vec()),
        Key::Slot(ino, index) => Position::Slot(*ino, *index),
        Key::Chunk(hash) => Position::Chunk(*hash),
        Key::Session(id) => Position::Session(*id),
        Key::Outcome(id, number) => Position::Outcome(*id, *number),
        Key::Writer(ino) => Position::Writer(*ino),
        Key::Locks(ino) => Position::Locks(*ino),
        Key::Xattr(ino, name) => Position::Xattr(*ino, name.to_vec()),
        Key::Revocation(id, ino) => Position::Xattr(
            CREDITS,
            [REVOCATIONS, [id.0, ino.0]].into_iter().flatten().flat_map(u64::to_be_bytes).collect(),
        ),
        Key::Credit(id, quota) => {
            Position::Xattr(CREDITS, [id.0, quota.0].map(u64::to_be_bytes).concat())
        }
    }
}

fn key_of(position: &Position) -> Key {
    match position {
        Position::Inode(ino) => Key::Inode(*ino),
        Position::Entry(directory, name) => Key::Entry(*directory, name.as_slice().into()),
        Position::Slot(ino, index) => Key::Slot(*ino, *index),
        Position::Chunk(hash) => Key::Chunk(*hash),
        Position::Session(id) => Key::Session(*id),
        Position::Outcome(id, number) => Key::Outcome(*id, *number),
        Position::Writer(ino) => Key::Writer(*ino),
        Position::Locks(ino) => Key::Locks(*ino),
        Position::Xattr(CREDITS, key) => {
            let revocation = key.strip_prefix(REVOCATIONS.map(u64::to_be_bytes).as_flattened());
            let table = if revocation.is_some() { Key::Revocation } else { Key::Credit };
            let key = revocation.unwrap_or(key).try_into().map_or(u128::MAX, u128::from_be_bytes);
            table(SessionId((key >> 64) as u64), InodeId(key as u64))
        }
        Position::Xattr(ino, name) => Key::Xattr(*ino, name.as_slice().into()),
    }
}
