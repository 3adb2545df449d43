//! Defines [`Namespace`], the replicated state: the record tables, a header with the cluster map,
//! and derived caches. Also provides the accessors and space checks that all operations share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::cluster::placement::PlacementTable;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{
    Attributes, ChunkHash, ClusterId, FileKind, InodeId, Name, NodeId, ROOT, SessionId, Timestamp,
};
use dfs_proto::wire::codec;
use dfs_proto::wire::membership::MemoryPressure;
use dfs_proto::wire::namespace::{NewKind, Space};
use dfs_proto::wire::saves::SavesState;
use serde::{Deserialize, Serialize};

use super::access_updates::RecentUpdates;
use super::capacity::Capacity;
use super::command::{Command, Effect, Shutdown, SpaceLimits};
use super::quarantine::Quarantine;
use super::tables::{Digest, DigestKind, File, Inode, MountRisks, NamedEntry, Store, Usage};
use crate::dense_map::Pass;

/// Maximum number of changed chunks tracked during `dfs fsck`. On overflow, the list is dropped and
/// fsck has to recount the references.
const CHANGED_REFERENCES_MAX: usize = 1 << 16;

/// Metadata bytes that one more inode typically needs. Used to estimate how many more inodes fit.
const INODE_BYTES_TYPICAL: u64 = 384;

/// Maximum lead of a client's timestamp over cluster time. A client that synchronized its clock in
/// a recent lease renewal is never this far ahead.
const AHEAD_MAX: Duration = Duration::from_secs(60);

/// The replicated state outside the tables. It is small, and forms one row of a Raft snapshot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Header {
    /// Index of the last entry applied.
    pub(super) applied: u64,
    /// Cluster time: the latest time in an applied log entry. It decreases only when
    /// [`Namespace::may_set_time_back`] allows.
    pub(super) time: Timestamp,
    /// The last inode number that the cluster allocated. Inode numbers are never reused.
    pub(super) last_inode: u64,
    /// The upper 32 bits of the newest inode number range. The cluster starts with range 0 and
    /// takes a new range when its current range is exhausted. See `ops/inode_allocator.rs`.
    pub(super) last_range: u32,
    pub(super) limits: SpaceLimits,
    pub(super) map: ClusterMap,
    /// Sessions that ended recently, oldest first.
    pub(super) ended_sessions: VecDeque<SessionId>,
    /// IDs of the nodes that were removed from the cluster map, oldest first.
    pub(super) removed_nodes: VecDeque<NodeId>,
    /// Members declared dead while draining. They resume draining if they rejoin.
    pub(super) died_while_leaving: BTreeSet<NodeId>,
    /// The clusters that this one was recovered from, oldest first.
    pub(super) lineage: VecDeque<ClusterId>,
    /// Counter for frozen inodes (the immutable inodes that copy-on-write forks share), which have
    /// their own number space.
    pub(super) last_frozen: u64,
    /// The highest replication factor that any directory has ever set.
    pub(super) replicas_max: Replicas,
    /// Dead members that the cluster no longer expects back, oldest first.
    pub(super) retired: VecDeque<NodeId>,
    /// See [`Namespace::nominal_capacity`].
    pub(super) nominal_capacity: u64,
    pub(super) shutdown: Option<Shutdown>,
    /// The nodes that have reported being over their memory budget.
    pub(super) pressure: BTreeMap<NodeId, MemoryPressure>,
    pub(super) saves: SavesState,
    /// See [`Namespace::last_change`].
    pub(super) last_change: u64,
    /// See [`Namespace::revoke_delay`]. In milliseconds.
    pub(super) revoke_delays: BTreeMap<SessionId, u32>,
    /// See [`Namespace::save_snapshots`].
    pub(super) save_snapshots: BTreeSet<(SessionId, InodeId)>,
    /// See [`Namespace::is_reconnecting`].
    pub(super) reconnecting: BTreeSet<SessionId>,
    /// The index of the last log entry that updated access times for readers.
    pub(super) last_access_update: u64,
    /// See [`Namespace::is_partly_freed`].
    pub(super) partly_freed: BTreeSet<InodeId>,
    /// See [`Namespace::staged_by`].
    pub(super) staged: BTreeMap<InodeId, SessionId>,
    /// The number of each store claim; see `ops/store_claims.rs`.
    pub(super) store_claims: BTreeMap<(InodeId, SessionId), u64>,
    pub(super) mount_risks: MountRisks,
    /// The files whose only store claim is exclusive.
    pub(super) exclusive_claims: BTreeSet<InodeId>,
}

impl Header {
    pub(super) fn capacity(&self) -> Capacity {
        Capacity::new(&self.map, &self.retired, self.nominal_capacity)
    }
}

/// A name in a directory, whether it exists or not.
#[derive(Clone, Copy)]
pub(super) struct DirName<'a> {
    pub parent: InodeId,
    pub name: &'a Name,
}

/// A Raft snapshot that is being sent.
#[derive(Debug)]
pub(super) struct OutgoingSnapshot {
    /// The rows that are being sent.
    pub(super) pending: Vec<u8>,
    /// How many of these bytes have been sent. Removing each slice would keep moving a long row.
    pub(super) sent: usize,
    pub(super) level: Level,
    pub(super) state_hash: u64,
    pub(super) ended: bool,
}

/// Chunks whose references changed since `dfs fsck` began to check the tables. Not replicated. The
/// list is dropped when it has too many chunks.
#[derive(Debug, Default)]
pub(super) struct TouchedChunks {
    /// The list contains all changes after this log index. `None` before the first check, and after
    /// the list was dropped.
    since: Option<u64>,
    /// The log index of the latest change of each chunk.
    chunks: BTreeMap<ChunkHash, u64>,
}

impl TouchedChunks {
    /// Records that references to the chunk changed at this log index.
    pub(super) fn note(&mut self, hash: ChunkHash, index: u64) {
        if self.since.is_some() {
            self.chunks.insert(hash, index);
            if self.chunks.len() > CHANGED_REFERENCES_MAX {
                *self = TouchedChunks::default();
            }
        }
    }

    /// Called when a check begins. `applied`: the index of the last applied entry.
    pub(super) fn begin(&mut self, applied: u64) {
        self.since.get_or_insert(applied);
    }

    /// Whether the list proves that no reference to the chunk changed after the log index `since`.
    pub(super) fn is_untouched(&self, hash: &ChunkHash, since: u64) -> bool {
        self.since.is_some_and(|begun| begun <= since)
            && self.chunks.get(hash).is_none_or(|&index| index <= since)
    }
}

/// Tracks the parts of the current log entry, so that a part that panics can be skipped. A part is
/// one journal entry of a batch, one file of a commit, or otherwise the whole command.
#[derive(Debug, Default)]
pub(super) struct EntryParts {
    /// The current part, counted from 1; 0 before the first.
    pub(super) begun: u32,
    /// Parts that panicked and are skipped.
    pub(super) failing: Vec<u32>,
    /// Fault injection: enables `maybe_inject_panic`.
    pub(super) permits_faults: bool,
    /// Fault injection: selects commands that panic.
    pub(super) injected: Option<fn(&Command) -> bool>,
    /// For tests: forks make deep copies instead of sharing records.
    #[cfg(test)]
    pub(super) forks_eagerly: bool,
}

/// What a node must remember of its namespace until a Raft snapshot has replaced it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Discarded {
    /// Its size, which stays set aside for the replacement.
    pub bytes: u64,
    /// The number of chunks that it recorded on this node.
    pub chunks_here: u64,
}

/// All file system and cluster metadata, as a deterministic state machine.
#[derive(Debug)]
pub struct Namespace {
    pub(super) header: Header,
    pub(super) store: Store,
    /// Effects of the applied entries, until [`Namespace::drain_effects`] is called.
    pub(super) effects: Vec<Effect>,
    /// The Raft snapshot that is being sent, if any.
    pub(super) outgoing: Option<OutgoingSnapshot>,
    pub(super) touched_chunks: TouchedChunks,
    pub(super) access_updates: RecentUpdates,
    /// See [`Namespace::take_overcharged`]. Not replicated.
    pub(super) overcharged: Vec<ChunkHash>,
    pub(super) capacity: Capacity,
    /// Derived from the map: which nodes should hold which chunks.
    pub(super) placement: PlacementTable,
    /// Bytes of new replicas recorded since this process started. Not replicated.
    pub(super) copied_bytes: u64,
    pub(super) parts: EntryParts,
    /// Background work that panics. Not replicated.
    pub(crate) quarantine: Quarantine,
    /// Time of the last fork. Not replicated.
    pub(super) last_fork_at: Timestamp,
    /// Set only while a request is applied. See [`Namespace::is_part_of_healing`].
    pub(super) is_healing: bool,
    /// On a node that has discarded its namespace to make room for a Raft snapshot: what is left of
    /// the old one. Not replicated.
    pub(crate) discarded: Discarded,
    /// Divides the work that one log entry may spend on a subtree. Always 1 in production, because
    /// all nodes must agree on it. Tests raise it, so that small subtrees take several entries.
    pub(super) budget_divisor: usize,
}

impl Namespace {
    /// Creates a namespace with an empty root and no cluster. `limits` must be the same on every
    /// node until a `SetLimits` is applied.
    pub fn new(limits: SpaceLimits) -> Self {
        let header = Header { last_inode: ROOT.0, limits, ..Header::default() };
        let mut namespace = Namespace::from_header(header);
        // As on /dev/shm: everybody may create files, and only their owner may remove them.
        let root = Inode::new(NewKind::Directory, ROOT, 0o1777, 0, 0, Timestamp::default());
        namespace.store.put_inode(ROOT, root);
        namespace
    }

    /// A namespace with empty tables. The caller adds the records.
    pub(super) fn from_header(header: Header) -> Self {
        Namespace {
            capacity: header.capacity(),
            header,
            store: Store::default(),
            effects: Vec::new(),
            outgoing: None,
            touched_chunks: TouchedChunks::default(),
            access_updates: RecentUpdates::default(),
            placement: PlacementTable::new(),
            copied_bytes: 0,
            overcharged: Vec::new(),
            parts: EntryParts::default(),
            quarantine: Quarantine::default(),
            last_fork_at: Timestamp::default(),
            is_healing: false,
            discarded: Discarded::default(),
            budget_divisor: 1,
        }
    }

    /// The work budget of one log entry, for an operation whose limit is `max`.
    pub(super) fn work_budget(&self, max: usize) -> usize {
        max / self.budget_divisor
    }

    /// Total bytes available to metadata and chunks, counting one replica of each chunk. Operations
    /// that add data beyond it are rejected.
    pub fn capacity(&self) -> u64 {
        self.capacity.usable
    }

    /// The capacity once draining and dead members have rejoined.
    pub(crate) fn nominal_capacity(&self) -> u64 {
        self.capacity.nominal
    }

    /// The membership with draining and dead members counted as live. Replicas are charged against
    /// this map, so that usage does not jump when a node stalls.
    pub(crate) fn nominal_map(&self) -> &ClusterMap {
        &self.capacity.nominal_map
    }

    /// Called when the cluster map has changed.
    pub(super) fn update_capacity(&mut self) {
        self.capacity = self.header.capacity();
        self.header.nominal_capacity = self.capacity.nominal;
    }

    /// Used capacity. Includes metadata, which shares the nodes' memory with chunks.
    fn used(&self) -> u64 {
        self.content_charge(self.nominal_map())
            + self.capacity.namespace_charge(self.usage().namespace_bytes)
    }

    /// Free capacity: neither used nor reserved by a session.
    pub fn spare(&self) -> u64 {
        self.capacity().saturating_sub(self.used() + self.reserved_charge())
    }

    /// Like [`Self::spare`], plus half of the repair reserve and a session's own `reserved` bytes.
    pub(super) fn spare_with_overdraft(&self, reserved: u64) -> u64 {
        let overdraft = self.capacity.repair_reserve(self.usage().namespace_bytes) / 2;
        (self.capacity() + overdraft + reserved)
            .saturating_sub(self.used() + self.reserved_charge())
    }

    /// Free capacity available to new data. The rest is held back for overwrites.
    pub fn spare_for_new(&self) -> u64 {
        let headroom = dfs_proto::cluster::capacity::overwrite_headroom(self.capacity());
        self.spare_for_restore().unwrap_or_else(|| self.spare().saturating_sub(headroom))
    }

    /// The space that `df` shows.
    pub fn space(&self) -> Space {
        self.space_within(self.capacity())
    }

    /// The space that `df` would show at the given capacity.
    pub(crate) fn space_within(&self, capacity: u64) -> Space {
        let usage = self.usage();
        let namespace_free = self.reported_metadata_limit().saturating_sub(usage.namespace_bytes);
        // The space of deleted files counts as free immediately, because a write that needs it
        // waits until the nodes have freed it. Unused reservations also count as free, because
        // sessions return them before any client gets `ENOSPC`.
        let used = self.used();
        let headroom = dfs_proto::cluster::capacity::overwrite_headroom(capacity);
        // At the metadata limit, no new data can be written.
        let free = if namespace_free == 0 { 0 } else { capacity.saturating_sub(used + headroom) };
        Space {
            capacity: capacity.max(used),
            used,
            available: dfs_proto::cluster::capacity::file_space(free),
            inodes: usage.inodes,
            inodes_available: namespace_free / INODE_BYTES_TYPICAL,
        }
    }

    /// The cluster map.
    pub fn map(&self) -> &ClusterMap {
        &self.header.map
    }

    /// Index of the last entry applied.
    pub fn applied(&self) -> u64 {
        self.header.applied
    }

    /// The latest cluster time applied.
    pub fn time(&self) -> Timestamp {
        self.header.time
    }

    /// Whether an entry may set cluster time back, to correct a wrong clock on the first leader.
    /// Allowed only while the file system is empty.
    pub fn may_set_time_back(&self) -> bool {
        self.usage().inodes <= 1
    }

    /// Returns the client's timestamp, or cluster time if the timestamp is more than `AHEAD_MAX`
    /// ahead. That happens when cluster time was set back and the client does not know yet.
    ///
    /// A future timestamp would stick to the file, because writeback never moves timestamps
    /// backwards. Later writes would then leave the mtime unchanged, and tools that compare times
    /// would miss those writes.
    pub(super) fn clamp_client_time(&self, at: Timestamp) -> Timestamp {
        let is_ahead = at > self.header.time.after(AHEAD_MAX);
        if is_ahead { self.header.time } else { at }
    }

    /// How much memory the namespace may use.
    pub fn limits(&self) -> SpaceLimits {
        self.header.limits
    }

    /// How much memory the namespace and its chunks use.
    pub fn usage(&self) -> Usage {
        let mut usage = self.store.undiscounted_usage();
        usage.namespace_bytes -= self.store.discount();
        usage
    }

    /// See `Store::defragment`.
    pub(crate) fn defragment(&mut self, pass: Pass) -> bool {
        self.store.defragment(pass)
    }

    /// Returns the effects of the entries applied since the last call. Must be called after every
    /// entry, on followers too.
    pub fn drain_effects(&mut self) -> Vec<Effect> {
        let grown = self.store.take_grown_quotas().into_iter();
        let nearly_full = grown.filter(|quota| self.lacks_headroom(*quota)).map(Effect::Crowded);
        let nearly_full: Vec<Effect> = nearly_full.collect();
        self.effects.extend(nearly_full);
        std::mem::take(&mut self.effects)
    }

    /// Unlinked inodes. The leader frees them when no client has them open.
    pub fn orphans(&self) -> impl Iterator<Item = InodeId> {
        self.store.orphans_after(None)
    }

    /// Unlinked inodes in ascending order, starting after `after`.
    pub fn orphans_after(&self, after: Option<InodeId>) -> impl Iterator<Item = InodeId> {
        self.store.orphans_after(after)
    }

    /// Work for `Command::Trim`: files with truncated slots, and cached directory images that no
    /// fork has needed recently.
    pub fn truncations_pending(&self) -> impl Iterator<Item = InodeId> {
        self.store.truncations().chain(self.expired_images())
    }

    /// A hash of the whole state. It is equal on all nodes that have applied the same entries.
    pub fn state_hash(&self) -> u64 {
        let encode = || codec::encode(&self.header, limits::SNAPSHOT_RECORD_BYTES_MAX);
        let header = self.level().in_cluster(encode).expect("the header fits in one snapshot row");
        Digest::new(DigestKind::State).bytes(&header).word(self.store.hash()).end()
    }

    /// The part of an inode that only regular files have. Errors: `Stale`, `IsDirectory`, and
    /// `InvalidArgument` for other kinds of inodes.
    pub(super) fn file(&self, ino: InodeId) -> Result<File, Status> {
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        inode.file().cloned().ok_or(if inode.is_directory() {
            Status::IsDirectory
        } else {
            Status::InvalidArgument
        })
    }

    /// Attributes of an inode; `Stale` if it is gone.
    pub fn attributes(&self, ino: InodeId) -> Result<Attributes, Status> {
        let (inode, shared) = self.store.find(ino).ok_or(Status::Stale)?;
        let fork_parent = shared.map(|shared| shared.parent);
        let attributes = self.with_quota(visible_attributes(&inode, ino, fork_parent));
        Ok(self.with_snapshot_flag(attributes, fork_parent))
    }

    /// Attributes of the inode behind a directory entry; `Stale` if it is gone.
    pub(super) fn attributes_of(
        &self,
        directory: InodeId,
        dirent: &NamedEntry,
    ) -> Result<Attributes, Status> {
        let inode = self.store.inode(dirent.backing_ino).ok_or(Status::Stale)?;
        let is_shared = dirent.backing_ino != dirent.entry.ino;
        let fork_parent = is_shared.then_some(directory);
        let attributes = self.with_quota(visible_attributes(&inode, dirent.entry.ino, fork_parent));
        Ok(self.with_snapshot_flag(attributes, fork_parent))
    }

    /// Adds the inode's quota to its attributes.
    fn with_quota(&self, mut attributes: Attributes) -> Attributes {
        let pending = self.quota_after_unsharing(attributes.ino);
        if attributes.kind == FileKind::Directory
            && (pending.is_some() || self.store.quota_of(attributes.ino).is_some())
        {
            attributes.xattrs = attributes.xattrs.with(XattrFlags::LIMITED);
        }
        attributes.set_quota(self.reported_quota(attributes.ino).or(pending));
        attributes
    }

    /// The parent of a directory, or `None` for other inodes. The root is its own parent.
    pub(super) fn parent(&self, directory: InodeId) -> Option<InodeId> {
        let (inode, shared) = self.store.find(directory)?;
        let parent = inode.directory()?.parent;
        Some(shared.map_or(parent, |shared| shared.parent))
    }

    /// Checks that `user`, if given, owns the inode. Errors: `Stale`, `NotPermitted`.
    pub(super) fn check_owner(&self, ino: InodeId, user: Option<u32>) -> Result<(), Status> {
        let owner = self.store.inode(ino).ok_or(Status::Stale)?.uid;
        if user.is_none_or(|user| user == owner) { Ok(()) } else { Err(Status::NotPermitted) }
    }

    /// Whether the inode exists, possibly as an orphan.
    pub fn exists(&self, ino: InodeId) -> bool {
        self.store.inode(ino).is_some()
    }

    /// Whether the inode exists and is a directory.
    pub fn is_directory(&self, ino: InodeId) -> bool {
        self.store.directory(ino).is_some()
    }

    /// Whether the inode is a directory with entries or snapshots.
    pub fn has_entries(&self, ino: InodeId) -> bool {
        let directory = self.store.directory(ino).and_then(Inode::directory);
        directory.is_some_and(|directory| directory.entries > 0) || self.has_snapshots(ino)
    }

    /// Whether the inode exists but has no links.
    pub fn is_orphan(&self, ino: InodeId) -> bool {
        self.store.inode(ino).is_some_and(|inode| inode.links == 0)
    }

    /// Looks up a name in a directory.
    pub fn child(&self, parent: InodeId, name: &Name) -> Option<InodeId> {
        self.store.entry(parent, name.as_bytes()).map(|entry| entry.ino)
    }

    /// Checks that metadata may grow by `growth` bytes, against both its own limit and the free
    /// capacity that it shares with chunks and reservations. Errors: `NoSpace`.
    pub(super) fn check_space(&self, growth: u64) -> Result<(), Status> {
        if growth == 0 {
            return Ok(());
        }
        self.check_namespace_limit()?;
        if growth > self.spare_for_new() { Err(Status::NoSpace) } else { Ok(()) }
    }

    /// Checks the metadata limit. Errors: `NoSpace`.
    pub(super) fn check_namespace_limit(&self) -> Result<(), Status> {
        let full = self.usage().namespace_bytes >= self.metadata_limit();
        if full { Err(Status::NoSpace) } else { Ok(()) }
    }

    /// The limit for changes to existing files. Such changes need a bound too: a few hundred
    /// one-byte holes take more memory than a small file, so one client could otherwise exhaust the
    /// memory of every metadata node. It is three quarters of a node, since the metadata limit is
    /// half of one.
    pub(super) fn change_limit(&self) -> u64 {
        let limit = self.header.limits.namespace_bytes_max;
        limit.saturating_add(limit / 2)
    }

    /// Checks [`Self::change_limit`]. Errors: `NoSpace`.
    pub(super) fn check_change_limit(&self) -> Result<(), Status> {
        let full = self.usage().namespace_bytes >= self.change_limit();
        if full { Err(Status::NoSpace) } else { Ok(()) }
    }
}

/// The attributes that clients see. For an inode that a fork shares, `fork_parent` is its parent
/// within the fork.
fn visible_attributes(inode: &Inode, ino: InodeId, fork_parent: Option<InodeId>) -> Attributes {
    let mut attributes = inode.attributes(ino);
    match fork_parent {
        Some(directory) if inode.is_directory() => attributes.parent = directory,
        // A frozen file's link count is an internal reference count, so report one link instead.
        Some(_) => attributes.links = 1,
        None => {}
    }
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_marks_all_chunks_touched_until_next_check() {
        let mut touched = TouchedChunks::default();
        let other = ChunkHash([0; 32]);
        touched.begin(1);
        for number in 0..=CHANGED_REFERENCES_MAX {
            assert!(touched.is_untouched(&other, 1));
            touched.note(ChunkHash::of(&number.to_le_bytes()), 2);
        }
        assert!(touched.chunks.is_empty() && !touched.is_untouched(&other, 1));
        touched.begin(2);
        assert!(touched.is_untouched(&other, 2) && !touched.is_untouched(&other, 1));
    }
}
