//! The journal: an ordered queue of metadata changes that this session has executed locally under a
//! delegation and that the cluster has not yet acknowledged.
//!
//! Entries are flushed to the leader in batches, with one batch in flight at a time. Entries are
//! numbered, so a retransmitted one is applied only once.
//!
//! No request may overtake an entry that it depends on. The journal tracks the last entry for each
//! inode, and requests on that inode are held back until that entry is applied. Only commits of
//! buffered writes are pipelined behind an unacknowledged batch. Each carries the number of the
//! entry that it depends on, and the cluster checks that the entry has been applied.

mod coalesce;

use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::posix::pages;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::posix::xattr_rules::{record_bytes, replace_presence};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId, Timestamp};
use dfs_proto::wire::backlog::avoidable_bytes_in;
use dfs_proto::wire::batch::{
    Batch, Change, JournalEntry, NewContent, NewName, StoredName, XattrChange,
};
use dfs_proto::wire::message::{Grant, Request};
use dfs_proto::wire::namespace::{
    ChunkClaim, InodeBlock, Op, Query, SetAttributes, SetTime, WriteIf,
};

use self::coalesce::{Candidate, Disposition};
use super::write_set::WriteSet;

/// If the journal's clock is this far ahead of the estimated cluster time, cluster time must have
/// been set back. The estimate itself never lags this much while local changes are allowed.
const CLOCK_LEAD_MAX: Duration = Duration::from_secs(60);
/// Initial and maximum size of an inode number block. Each block is four times the size of the
/// last, so most sessions use few numbers and busy ones rarely ask for more.
const BLOCK_MIN: u64 = 1 << 8;
const BLOCK_MAX: u64 = 1 << 16;
/// Delay before new entries are flushed, unless a request is waiting for them. If a batch was sent
/// recently, the flush time is also rounded up to a multiple of [`limits::FLUSH_ALIGNMENT`].
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// A file removed at less than this age counts as short-lived. More such files are then likely, so
/// new journal entries are held back for this long in case they cancel out.
///
/// The value is just below the writeback delay, because a file's creation must reach the cluster
/// before its data can be committed.
pub(crate) const SHORT_LIVED_AGE: Duration = limits::WRITEBACK_AGE.saturating_sub(BATCH_DELAY);
/// Maximum number of entries held back before a flush is forced. Back-to-back batches are cheaper,
/// because the leader is awake and its tables are in the CPU cache.
const HELD_ENTRIES_MAX: usize = 4 * limits::BATCH_ENTRIES_MAX;
/// A batch that the cluster could not apply is sent again after this time.
const BATCH_RETRY: Duration = Duration::from_millis(200);
/// How long an entry is retried while its chunk is unavailable. Briefly partitioned nodes return
/// within about four seconds, and calls queued behind the journal time out after ten.
const CHUNK_WAIT: Duration = Duration::from_secs(7);

/// Upper bound on the space that the namespace charges for a new directory entry and its inode,
/// excluding the name itself.
const NEW_DENTRY_CHARGE: u64 = 1024;

/// Approximate encoded size of an entry, excluding file names.
const ENTRY_BYTES: usize = 128;

/// An unacknowledged journal entry.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) step: JournalEntry,
    /// The extended attribute that a `Change::SetAttributes` also changes.
    xattr: Option<Box<XattrChange>>,
    /// All inodes that the entry changes.
    pub(crate) inos: Vec<InodeId>,
    /// The space that the cluster may need to apply the entry, excluding file data.
    charge: u64,
    pub(crate) removed: Option<Removed>,
    disposition: Disposition,
}

impl Entry {
    /// The file whose data the entry carries.
    pub(crate) fn file_with_data(&self) -> Option<InodeId> {
        data_of(&self.step.change).map(|(ino, ..)| ino)
    }

    /// Whether the entry was coalesced away, so that the cluster never sees its inode.
    pub(crate) fn is_coalesced(&self) -> bool {
        self.disposition != Disposition::Sent
    }

    /// Whether the entry does more than return a delegation.
    fn is_change(&self) -> bool {
        !matches!(self.step.change, Change::ReturnWrite { .. })
    }

    fn candidate(&self) -> Candidate<'_> {
        let removes = self.removed.filter(|removed| removed.open.is_none());
        Candidate {
            change: &self.step.change,
            inos: &self.inos,
            removes: removes.map(|removed| removed.ino),
        }
    }
}

/// The inode, description and length of the file data that the change carries.
fn data_of(change: &Change) -> Option<(InodeId, &NewContent, u64)> {
    let name = match change {
        Change::Name(name) | Change::StoredName(StoredName { name, .. }) => name,
        _ => return None,
    };
    let content = name.content.as_ref()?;
    let inline = content.bytes.len() as u64;
    Some((name.ino, content, change.chunk().map_or(inline, |chunk| u64::from(chunk.length))))
}

/// An inode that loses its last link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Removed {
    pub(crate) ino: InodeId,
    /// If this session has it open: the sequence number of the last open.
    pub(crate) open: Option<u64>,
    /// Whether it is younger than [`SHORT_LIVED_AGE`] and has no committed data.
    pub(crate) is_short_lived: bool,
}

/// Summary of the pending entries for one inode.
#[derive(Clone, Copy, Debug, Default)]
struct InodeEntries {
    /// Number of the last entry.
    last_entry: u64,
    /// The last entry that a write must not overtake. Otherwise the write would not find the inode,
    /// or would overwrite timestamps that the application has set since.
    before_write: u64,
    /// The entry that creates the inode, or 0.
    creation: u64,
    unflushed: UnflushedAttributes,
}

/// The effect of pending entries on an inode's attributes. The values are absolute, so they can
/// safely be applied to a reply that already reflects some of the entries.
#[derive(Clone, Copy, Debug, Default)]
struct UnflushedAttributes {
    /// Explicitly set attributes, and the timestamps of a directory whose contents changed.
    set: SetAttributes,
    /// The file size set by an entry. Later writes are not committed until that entry is applied.
    size: Option<u64>,
    /// The block count that goes with `size`.
    blocks: u64,
    /// Which extended attributes the inode has, if an entry changes one.
    xattrs: Option<XattrFlags>,
    /// The last entry reflected in the fields above. They are obsolete once that entry is
    /// applied, because a later write may have changed the attributes.
    set_by: u64,
    /// When the inode was last linked, renamed or unlinked.
    ctime: Timestamp,
    /// The link count, if it has changed.
    links: Option<u32>,
}

/// The queue of unacknowledged entries.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    entries: VecDeque<Entry>,
    /// Number of the first entry.
    first: u64,
    /// Number of entries in the batch in flight.
    in_flight: usize,
    by_inode: IdMap<InodeId, InodeEntries>,
    charge: u64,
    /// The sum of [`avoidable_bytes_in`] over all entries.
    pub(crate) inline_bytes: usize,
    /// When the next batch has to be sent at the latest. `None` if there is nothing to send.
    due: Option<Time>,
    /// Whether enough entries are queued to send a batch before `due`. A partial last batch still
    /// waits for more entries, because each batch costs a Raft round.
    has_full_batch: bool,
    /// Entries up to this one can no longer be coalesced: they were sent, or a request that may
    /// need their inodes has waited for them.
    sealed_until: u64,
    /// Until this time, new entries are held in case later ones cancel them out.
    holds_until: Time,
    /// When the last batch was sent.
    sent_at: Time,
    /// The entry being refused because of its chunk, and the time of the first refusal.
    refused: Option<(u64, Time)>,
    /// The latest timestamp that this session has assigned or seen in a reply.
    clock: Timestamp,
    /// Numbers for new inodes, lowest first.
    inode_blocks: VecDeque<InodeBlock>,
    /// Size of the last block received.
    last_block_size: u64,
}

impl Journal {
    pub(super) fn new() -> Self {
        Journal { first: 1, ..Journal::default() }
    }

    // --- appending

    /// Records the inode numbers in a reservation reply. The block is empty if none was granted.
    pub(crate) fn add_inode_numbers(&mut self, block: InodeBlock) {
        if block != InodeBlock::default() {
            self.last_block_size = block.last.0 - block.after.0;
            self.inode_blocks.push_back(block);
        }
    }

    /// How many inode numbers to request now.
    pub(crate) fn inode_numbers_needed(&self) -> u32 {
        let left: u64 = self.inode_blocks.iter().map(|block| block.last.0 - block.after.0).sum();
        if left > self.last_block_size / 2 {
            return 0;
        }
        (4 * self.last_block_size).clamp(BLOCK_MIN, BLOCK_MAX) as u32
    }

    /// Whether this session has a number for a new inode.
    pub(crate) fn has_inode_numbers(&self) -> bool {
        !self.inode_blocks.is_empty()
    }

    /// Allocates an inode number.
    pub(crate) fn next_inode(&mut self) -> Option<InodeId> {
        let block = self.inode_blocks.front_mut()?;
        block.after.0 += 1;
        let next = block.after;
        if block.after == block.last {
            self.inode_blocks.pop_front();
        }
        Some(next)
    }

    /// Returns a strictly increasing timestamp, normally `now`, for a new entry or buffered write.
    /// Both `make` and the kernel detect changes by file times.
    pub(crate) fn next_timestamp(&mut self, now: Timestamp) -> Timestamp {
        let next = self.clock.after(Duration::from_nanos(1));
        self.clock = if next > now.after(CLOCK_LEAD_MAX) { now } else { next.max(now) };
        self.clock
    }

    /// Ensures that future timestamps are later than `seen`.
    pub(super) fn note_time(&mut self, seen: Timestamp) {
        self.clock = self.clock.max(seen);
    }

    /// The space that the cluster may need to apply the change.
    pub(crate) fn charge_of(change: &Change) -> u64 {
        match change {
            Change::Create { name, kind, .. } => {
                NEW_DENTRY_CHARGE + (name.as_bytes().len() + kind.target().len()) as u64
            }
            Change::Rename { to_name, .. } => to_name.as_bytes().len() as u64,
            Change::Name(NewName { name, from, .. })
            | Change::StoredName(StoredName { name: NewName { name, from, .. }, .. }) => {
                let record = if from.is_none() { NEW_DENTRY_CHARGE } else { 0 };
                record + name.as_bytes().len() as u64
            }
            _ => 0,
        }
    }

    /// Appends an entry. `link_changes` lists the inodes that are linked, renamed or unlinked, each
    /// with its new link count if that changes. `removed` is the inode that loses its last link.
    pub(crate) fn push(
        &mut self,
        now: Time,
        step: JournalEntry,
        link_changes: &[(InodeId, Option<u32>)],
        removed: Option<Removed>,
    ) {
        let number = self.newest() + 1;
        let charge = Self::charge_of(&step.change);
        let relinked = link_changes.iter().map(|(ino, _)| *ino);
        let inos: Vec<InodeId> =
            step.change.directories().chain(step.change.inode()).chain(relinked).collect();
        for ino in &inos {
            self.by_inode.entry(*ino).or_default().last_entry = number;
        }
        let before_write = match &step.change {
            Change::Create { ino, .. } | Change::SetAttributes { ino, .. } => Some(*ino),
            change => data_of(change).map(|(ino, ..)| ino),
        };
        if let Some(last) = before_write.and_then(|ino| self.by_inode.get_mut(&ino)) {
            last.before_write = number;
            if matches!(step.change, Change::Create { .. }) {
                last.creation = number;
            }
        }
        self.record_unflushed(&step, number, link_changes);
        self.charge += charge;
        self.inline_bytes += avoidable_bytes_in(&step.change);
        let is_holding = now < self.holds_until;
        // Some entries must not be held for coalescing. A removal or truncation frees space that
        // other sessions may need. If an entry references a chunk, the cluster does not replace
        // lost replicas of that chunk until the entry is applied.
        let is_urgent = step.change.chunk().is_some()
            || removed.is_some_and(|removed| !removed.is_short_lived)
            || matches!(step.change, Change::SetAttributes { set, .. } if set.size.is_some());
        self.has_full_batch |= self.entries.len() - self.in_flight >= HELD_ENTRIES_MAX;
        let due = if is_holding && !is_urgent {
            now + SHORT_LIVED_AGE
        } else if now.since(self.sent_at) >= limits::FLUSH_ALIGNMENT {
            now + BATCH_DELAY
        } else {
            (now + BATCH_DELAY).next_multiple_of(limits::FLUSH_ALIGNMENT)
        };
        self.send_by(due);
        self.entries.push_back(Entry {
            step,
            xattr: None,
            inos,
            charge,
            removed,
            disposition: Disposition::Sent,
        });
    }

    /// Adds the space for extended attributes to the entry just appended.
    pub(crate) fn add_charge(&mut self, bytes: u64) {
        self.entries.back_mut().expect("an entry was appended").charge += bytes;
        self.charge += bytes;
    }

    /// Attaches an extended attribute to the `Change::SetAttributes` just appended, which results
    /// in the attributes `after`.
    pub(crate) fn attach_xattr(&mut self, xattr: XattrChange, after: &Attributes) {
        self.entries.back_mut().expect("an entry was appended").xattr = Some(Box::new(xattr));
        self.by_inode.entry(after.ino).and_modify(|it| it.unflushed.xattrs = Some(after.xattrs));
    }

    /// Records a directory's link count after an entry that changes the directory was appended.
    pub(crate) fn note_links(&mut self, directory: InodeId, links: Option<u32>) {
        self.by_inode.entry(directory).and_modify(|last| last.unflushed.links = links);
    }

    /// Starts holding entries for coalescing. Called before a short-lived inode is removed.
    pub(crate) fn hold_for_coalescing(&mut self, now: Time) {
        self.holds_until = now + 2 * SHORT_LIVED_AGE;
    }

    /// Called on close. If the inode was unlinked while open and its creation has not been flushed,
    /// the cluster need not learn of the open either. Returns true in that case.
    pub(crate) fn forget_open(&mut self, ino: InodeId) -> bool {
        let last = self.by_inode.get(&ino).filter(|last| last.creation > self.sealed_until);
        let entry = last.map(|last| &mut self.entries[(last.last_entry - self.first) as usize]);
        let removed = entry.and_then(|entry| entry.removed.as_mut());
        removed.is_some_and(|removed| removed.ino == ino && removed.open.take().is_some())
    }

    fn record_unflushed(
        &mut self,
        JournalEntry { at, change }: &JournalEntry,
        number: u64,
        link_changes: &[(InodeId, Option<u32>)],
    ) {
        let time = Some(SetTime::At(*at));
        let new_times = SetAttributes { mtime: time, ctime: time, ..SetAttributes::default() };
        let set = match change {
            Change::SetAttributes { ino, set } => Some((*ino, *set)),
            change => data_of(change).map(|(ino, content, length)| {
                let set = SetAttributes {
                    size: Some(length),
                    mtime: content.written_at.map(SetTime::At),
                    kill_privileges: content.kill_privileges,
                    ..SetAttributes::default()
                };
                (ino, set)
            }),
        };
        for (ino, set) in change.directories().map(|directory| (directory, new_times)).chain(set) {
            let Some(InodeEntries { unflushed, .. }) = self.by_inode.get_mut(&ino) else {
                continue;
            };
            if unflushed.set_by < self.first {
                unflushed.set = SetAttributes::default();
                unflushed.size = None;
                unflushed.xattrs = None;
            }
            if set.size.is_some() {
                // An entry without data truncates the file to zero, or extends one without blocks.
                unflushed.blocks =
                    data_of(change).map_or(0, |(.., length)| pages::blocks_of(length));
            }
            unflushed.size = set.size.or(unflushed.size);
            unflushed.set = unflushed.set.then(&SetAttributes { size: None, ..set });
            unflushed.set_by = number;
        }
        for (ino, links) in link_changes {
            let Some(InodeEntries { unflushed, .. }) = self.by_inode.get_mut(ino) else { continue };
            unflushed.ctime = *at;
            unflushed.links = links.or(unflushed.links);
        }
    }

    /// Overlays pending entries on attributes from the leader. Returns whether the inode has
    /// pending entries.
    pub(crate) fn overlay_unflushed(&self, attributes: &mut Attributes) -> bool {
        let Some(InodeEntries { unflushed, .. }) = self.by_inode.get(&attributes.ino) else {
            return false;
        };
        if unflushed.set_by >= self.first {
            unflushed.set.apply_to(attributes, attributes.ctime);
            if let Some(size) = unflushed.size {
                attributes.size = size;
                attributes.blocks = unflushed.blocks;
            }
            if let Some(present) = unflushed.xattrs {
                attributes.xattrs = replace_presence(attributes.xattrs, present);
            }
        }
        attributes.ctime = attributes.ctime.max(unflushed.ctime);
        attributes.links = unflushed.links.unwrap_or(attributes.links);
        true
    }

    /// Whether a pending entry sets the file's size. Until it is acknowledged,
    /// [`Self::overlay_unflushed`] cannot tell whether a reply shows the old size or the new one,
    /// so no commit may change the size.
    pub(crate) fn sets_size_of(&self, ino: InodeId) -> bool {
        let last = self.by_inode.get(&ino).map(|last| last.unflushed);
        last.is_some_and(|unflushed| unflushed.size.is_some() && unflushed.set_by >= self.first)
    }

    /// Removes from a query reply the delegations on inodes that have pending journal entries.
    ///
    /// The reply does not reflect those entries, and with a delegation the client would cache the
    /// stale reply. For example, a late lookup reply could restore a name that this session has
    /// since unlinked, and no recall would ever remove that name.
    ///
    /// A locally created directory has a further constraint: only the reply to the batch that
    /// creates it may decide whether the kernel keeps its contents cached.
    pub(super) fn withhold_grants(&self, grants: &mut Vec<Grant>) {
        grants.retain(|grant| !self.by_inode.contains_key(&grant.ino));
    }

    /// Whether the journal is too long to accept new entries.
    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= limits::JOURNAL_ENTRIES_MAX
    }

    /// The space that the cluster may need to apply all pending entries.
    pub(crate) fn charge(&self) -> u64 {
        self.charge
    }

    // --- ordering

    /// Number of the last entry appended.
    pub(crate) fn newest(&self) -> u64 {
        self.first + self.entries.len() as u64 - 1
    }

    /// The last pending entry for the inode.
    pub(crate) fn last_entry_of(&self, ino: InodeId) -> Option<u64> {
        self.by_inode.get(&ino).map(|last| last.last_entry)
    }

    /// The first pending entry that changes a matching inode.
    pub(crate) fn first_change_to(&self, matches: impl Fn(&InodeId) -> bool) -> Option<u64> {
        let position = self
            .entries
            .iter()
            .position(|entry| entry.is_change() && entry.inos.iter().any(&matches));
        Some(self.first + position? as u64)
    }

    /// Whether a pending entry creates the inode.
    pub(crate) fn creates(&self, ino: InodeId) -> bool {
        self.by_inode.get(&ino).is_some_and(|last| last.creation >= self.first)
    }

    /// Whether a pending entry renames or removes the inode.
    pub(crate) fn changes_name_of(&self, ino: InodeId) -> bool {
        self.by_inode.get(&ino).is_some_and(|last| last.last_entry > last.before_write)
    }

    /// The last pending entry.
    pub(crate) fn last_entry(&self) -> Option<u64> {
        (!self.entries.is_empty()).then(|| self.newest())
    }

    /// The last pending entry that does more than return a delegation.
    pub(crate) fn last_change(&self) -> Option<u64> {
        Some(self.first + self.entries.iter().rposition(Entry::is_change)? as u64)
    }

    pub(crate) fn is_applied(&self, number: u64) -> bool {
        number < self.first
    }

    /// Whether the entry is applied or in flight.
    pub(crate) fn is_sent(&self, number: u64) -> bool {
        number < self.first + self.in_flight as u64
    }

    /// Whether this is the last entry of the batch in flight.
    pub(crate) fn is_last_in_flight(&self, number: u64) -> bool {
        number + 1 == self.first + self.in_flight as u64
    }

    /// The last pending entry that a write to the file must not overtake.
    pub(crate) fn last_before_write(&self, ino: InodeId) -> Option<u64> {
        let last = self.by_inode.get(&ino).map(|last| last.before_write);
        last.filter(|number| *number >= self.first)
    }

    /// The last entry that the operation must not overtake. `write_set` is its write set, if known.
    pub(super) fn last_before_op(&self, op: &Op, write_set: Option<&WriteSet>) -> Option<u64> {
        let footprint = op.footprint();
        if let Op::Write { ino, .. } | Op::WriteIf(WriteIf { ino, .. }) | Op::Compact { ino, .. } =
            op
        {
            return self.last_before_write(*ino);
        }
        if let Op::MarkRead(reads) = op {
            return reads.iter().filter_map(|(ino, _)| self.last_entry_of(*ino)).max();
        }
        // A commit need not wait here. It carries the number of the entry that it depends on, and
        // the cluster refuses the commit if that entry has not been applied.
        if let Op::Commit(_) = op {
            return None;
        }
        let write_set =
            write_set.map_or_else(|| Cow::Owned(WriteSet::of(op, |_, _| None)), Cow::Borrowed);
        // Returning a delegation exposes the inode to other sessions, which must then also see
        // every earlier change of this session.
        if footprint.has_tree || write_set.has_unknown_inode || matches!(op, Op::ReturnWrite { .. })
        {
            return self.last_entry();
        }
        let inos = write_set.inodes.iter().chain(&footprint.read).chain(footprint.acquired);
        inos.filter_map(|ino| self.last_entry_of(*ino)).max()
    }

    /// The last entry that the request must not overtake.
    pub(super) fn last_before_request(&self, request: &Request) -> Option<u64> {
        match request {
            Request::Query(query) => match query {
                Query::Lookup { parent: ino, .. }
                | Query::LookupFile { parent: ino, .. }
                | Query::Files { directory: ino, .. }
                | Query::Attributes { ino }
                | Query::ReadLink { ino }
                | Query::ReadDirectory { ino, .. }
                | Query::Extents { ino, .. }
                | Query::Open { ino, .. }
                | Query::Release { ino, .. }
                | Query::TestLock { ino, .. }
                | Query::Seek { ino, .. }
                | Query::ChunkExtents { ino, .. }
                | Query::Xattr { ino, .. }
                | Query::Xattrs { ino } => self.last_entry_of(*ino),
                Query::Resolve { .. }
                | Query::Find(_)
                | Query::Origins(_)
                | Query::OwnEntries(_)
                | Query::OwnerAccess(_)
                | Query::AwaitSilentWriters(_)
                | Query::QuotaPolicies(_)
                | Query::SnapshotSizes(_)
                | Query::Compare(_)
                | Query::Quota(_)
                | Query::Sync(_) => self.last_entry(),
                Query::Reclaim { .. }
                | Query::Snapshots(_)
                | Query::Space
                | Query::SpaceIn(_)
                | Query::LeaveLockQueue { .. }
                | Query::SaveNow(_)
                | Query::Breakdown(_)
                | Query::MountsAtRisk
                | Query::XattrSets(_)
                | Query::Layouts { .. } => None,
            },
            Request::EndSession => self.last_entry(),
            _ => None,
        }
    }

    // --- flushing

    /// Makes the next batch due immediately.
    pub(crate) fn flush_now(&mut self, now: Time) {
        self.sealed_until = self.newest();
        if self.entries.len() > self.in_flight {
            self.send_by(now);
        }
    }

    /// Sends the next batch early if its inline data would otherwise soon fill `window`.
    pub(crate) fn keep_within(&mut self, window: usize) {
        self.has_full_batch |= self.in_flight == 0 && self.inline_bytes >= window / 2;
    }

    fn send_by(&mut self, at: Time) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    /// When [`Journal::take`] may return the next batch. `None` while a batch is in flight or if
    /// there is nothing to send.
    pub(crate) fn due(&self) -> Option<Time> {
        let due = self.due.filter(|_| self.in_flight == 0)?;
        Some(if self.has_full_batch { self.sent_at } else { due })
    }

    /// Returns the next batch if it is due.
    pub(crate) fn take(&mut self, now: Time) -> Option<Op> {
        self.due().filter(|due| *due <= now)?;
        if self.sealed_until < self.first {
            self.coalesce();
        }
        let (batch, count) = self.next_batch();
        self.in_flight = count;
        self.sent_at = now;
        self.has_full_batch = self.entries.len() - count >= limits::BATCH_ENTRIES_MAX;
        self.sealed_until = self.sealed_until.max(self.first + count as u64 - 1);
        if self.in_flight == self.entries.len() {
            // The next entry starts a new batching delay.
            self.due = None;
        }
        (self.in_flight > 0).then_some(batch)
    }

    /// Coalesces the head of the queue. Tries all held entries first, and falls back to fewer if
    /// the result does not fit into one batch.
    fn coalesce(&mut self) {
        if self.entries.iter().take(2 * HELD_ENTRIES_MAX).all(|entry| entry.removed.is_none()) {
            return;
        }
        for limit in [2 * HELD_ENTRIES_MAX, limits::BATCH_ENTRIES_MAX] {
            let steps: Vec<Candidate> =
                self.entries.iter().take(limit).map(Entry::candidate).collect();
            let dispositions = coalesce::choose_dispositions(&steps);
            let end = dispositions
                .iter()
                .rposition(|disposition| *disposition != Disposition::Sent)
                .map_or(0, |last| last + 1);
            self.entries
                .iter_mut()
                .zip(dispositions)
                .for_each(|(entry, disposition)| entry.disposition = disposition);
            if end == 0 || self.next_batch().1 >= end {
                return;
            }
            self.entries
                .iter_mut()
                .take(end)
                .for_each(|entry| entry.disposition = Disposition::Sent);
        }
    }

    /// Builds a batch from the head of the queue. Also returns the number of entries it covers.
    fn next_batch(&self) -> (Op, usize) {
        let mut xattrs = Vec::new();
        let mut batch = Batch { first: self.first, ..Batch::default() };
        let mut count = 0;
        let mut places = 0;
        let mut bytes = 0;
        for entry in &self.entries {
            if places >= limits::BATCH_ENTRIES_MAX || bytes >= limits::BATCH_BYTES_MAX {
                break;
            }
            let added = coalesce::append_entry(&mut batch.steps, &entry.step, entry.disposition);
            count += 1;
            places += added;
            bytes += added * ENTRY_BYTES;
            if entry.disposition == Disposition::Sent {
                bytes += entry.charge.saturating_sub(NEW_DENTRY_CHARGE) as usize;
                bytes += data_of(&entry.step.change).map_or(0, |(_, data, _)| data.bytes.len());
                let open = |removed: Removed| Some((removed.ino, removed.open?));
                batch.open_orphans.extend(entry.removed.and_then(open));
                if let Some(xattr) = entry.xattr.as_deref() {
                    bytes += record_bytes(
                        xattr.name.as_bytes(),
                        xattr.value.as_deref().unwrap_or_default(),
                    );
                    xattrs.resize(batch.steps.len() - 1, None);
                    xattrs.push(Some(xattr.clone()));
                }
            }
        }
        match xattrs.is_empty() {
            true => (Op::Batch(batch), count),
            false => (Op::XattrBatch { batch, xattrs }, count),
        }
    }

    /// The inodes created by the entries up to `number`.
    pub(crate) fn created_until(&self, number: u64) -> Vec<(InodeId, FileKind)> {
        let steps = (number + 1).saturating_sub(self.first) as usize;
        let created = |entry: &Entry| match &entry.step.change {
            Change::Create { ino, kind, .. } => Some((*ino, kind.file_kind())),
            _ => None,
        };
        self.entries.iter().take(steps).filter_map(created).collect()
    }

    /// The inodes that pending entries change.
    pub(crate) fn changed_inodes(&self) -> BTreeSet<InodeId> {
        self.changes_after(0).flatten().copied().collect()
    }

    /// The inodes of each unapplied change after entry `number`.
    pub(crate) fn changes_after(&self, number: u64) -> impl Iterator<Item = &[InodeId]> {
        let entries = self.entries.iter().skip((number + 1).saturating_sub(self.first) as usize);
        entries.filter(|entry| entry.is_change()).map(|entry| entry.inos.as_slice())
    }

    /// The chunks that pending entries reference, each with its file.
    pub(crate) fn claims(&self) -> impl Iterator<Item = (InodeId, &ChunkClaim)> {
        self.entries
            .iter()
            .filter_map(|entry| entry.file_with_data().zip(entry.step.change.chunk()))
    }

    /// Records the new holders of a pending entry's chunk.
    pub(crate) fn replace_claim(&mut self, claim: ChunkClaim) {
        for entry in &mut self.entries {
            if let Change::StoredName(StoredName { chunk, .. }) = &mut entry.step.change
                && chunk.upload_id == claim.upload_id
            {
                *chunk = claim;
                return;
            }
        }
    }

    /// Handles the reply to a batch, and returns the newly applied entries. `result` holds the
    /// number of the last applied entry, and the error if the next one was refused.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        result: Result<(u64, Option<Status>), Status>,
    ) -> Vec<Entry> {
        let sent = std::mem::take(&mut self.in_flight);
        let (applied, refused) = match result {
            Ok((applied, refused)) => (applied, refused),
            Err(status) => (self.first - 1, Some(status)),
        };
        let count = (applied + 1).saturating_sub(self.first).min(sent as u64);
        let changes = (0..count).filter_map(|_| self.drop_first()).collect();
        self.has_full_batch &= refused.is_none();
        self.due = (!self.entries.is_empty()).then(|| match refused {
            Some(_) => now + BATCH_RETRY,
            None => self.due.unwrap_or(now),
        });
        changes
    }

    /// Whether to retry the first entry after it was refused with `status`.
    ///
    /// An entry that references a chunk is retried for up to `CHUNK_WAIT` after two errors that may
    /// be temporary:
    ///
    /// - `MissingReceipts`: the chunk's holders may return, or the chunk is uploaded again.
    /// - `Conflict`: another client may have reported a wrong length for the same chunk, which the
    ///   holders will correct.
    pub(crate) fn should_retry(&mut self, now: Time, status: Status) -> bool {
        let has_chunk =
            self.entries.front().is_some_and(|first| first.step.change.chunk().is_some());
        match status {
            Status::NoSpace | Status::FreeingSpace | Status::Busy => true,
            Status::MissingReceipts | Status::Conflict if has_chunk => {
                let refused = self.refused.filter(|(step, _)| *step == self.first);
                let (_, since) = *self.refused.insert(refused.unwrap_or((self.first, now)));
                now.since(since) < CHUNK_WAIT
            }
            _ => false,
        }
    }

    /// Called while a chunk is being uploaded again. That may have to wait for space, for which no
    /// entry is ever given up.
    pub(crate) fn restart_chunk_wait(&mut self) {
        self.refused = None;
    }

    /// Excludes a pause of this process from `CHUNK_WAIT`. No retry was possible meanwhile.
    pub(super) fn on_pause(&mut self, pause: Duration) {
        self.refused = self.refused.map(|(entry, since)| (entry, since + pause));
    }

    /// Drops the permanently refused first entry, and any that were coalesced with it.
    pub(crate) fn drop_refused(&mut self) -> Option<Entry> {
        let refused = self.drop_first()?;
        while refused.is_coalesced() && self.entries.front().is_some_and(Entry::is_coalesced) {
            self.drop_first();
        }
        Some(refused)
    }

    fn drop_first(&mut self) -> Option<Entry> {
        let entry = self.entries.pop_front()?;
        for ino in &entry.inos {
            if self.by_inode.get(ino).is_some_and(|last| last.last_entry == self.first) {
                self.by_inode.remove(ino);
            }
        }
        self.first += 1;
        self.charge -= entry.charge;
        self.inline_bytes -= avoidable_bytes_in(&entry.step.change);
        Some(entry)
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.in_flight <= self.entries.len());
        assert_eq!(self.charge, self.entries.iter().map(|entry| entry.charge).sum::<u64>());
        assert!(self.entries.is_empty() == self.due.is_none() || self.in_flight > 0);
        assert!(self.by_inode.values().all(|last| last.last_entry >= self.first));
    }
}

#[cfg(test)]
mod tests;
