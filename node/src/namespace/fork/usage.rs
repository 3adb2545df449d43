//! Measures snapshots for `dfs snapshot`. A snapshot *retains* the blocks that it does not share
//! with the live directory. [`dfs_proto::wire::snapshots`] describes how they are counted.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::namespace::SnapshotSize;
use dfs_proto::wire::snapshots::{Compared, Comparison, SNAPSHOT_BATCH_MAX};

use crate::namespace::state::Namespace;
use crate::namespace::tables::{Content, Inode, Slot, SlotExtent};

/// The work budget of one query. One unit is the cost of skipping an unchanged directory entry.
const WORK_MAX: usize = 1 << 15;
/// The units of work charged for looking up a pair of inodes.
const LOOKUP_WORK: usize = 8;
/// Comparing this many bytes of inline data counts as one unit of work.
const BYTES_PER_WORK: u64 = 1 << 10;
/// Maximum number of differing entries that one step adds to the stack.
const CHILDREN_MAX: usize = 64;
/// The signs for the older and the newer snapshot. A comparison yields the blocks that the newer
/// one retains minus the blocks that the older one retains.
const SIGNS: [i64; 2] = [-1, 1];

impl Namespace {
    /// Freezes a directory, and records in the image how much metadata that added.
    pub(super) fn freeze_and_record_cost(&mut self, source: InodeId) -> Result<InodeId, Status> {
        let before = self.usage().namespace_bytes;
        let outcome = self.freeze(source);
        let added = self.usage().namespace_bytes.saturating_sub(before);
        if let Some(image) = self.store.image(source) {
            self.store.change_inode(image, |inode| {
                if let Some(frozen) = inode.frozen_mut() {
                    frozen.extra.get_or_insert_default().added_bytes += added;
                }
            });
        }
        outcome
    }

    pub(in crate::namespace) fn snapshot_size(&self, ino: InodeId) -> SnapshotSize {
        let root = self.store.directory(ino);
        // A snapshot's image is normally its `base`, the frozen directory whose entries it shares.
        // An empty snapshot shares no entries, so fall back to its cached image.
        let base = root.and_then(Inode::sharing).map(|sharing| sharing.base);
        let image = base.filter(|base| base.0 > 0).or(self.store.image(ino)).unwrap_or_default();
        let frozen = self.store.directory(image).and_then(Inode::frozen);
        SnapshotSize {
            totals: self
                .cached_totals(ino)
                .or(self.cached_totals(image).filter(|_| self.is_unchanged_fork(ino))),
            image,
            image_bytes: frozen.map_or(Some(0), |frozen| Some(frozen.extra.as_ref()?.added_bytes)),
            root_bytes: root.map_or(0, Inode::memory_bytes),
        }
    }

    /// Works on the stack of comparisons until the budget is spent.
    pub(in crate::namespace) fn compare_snapshots(&self, pending: Vec<Comparison>) -> Compared {
        let mut walk = Walk { namespace: self, pending, budget: self.work_budget(WORK_MAX) };
        let mut changes = BTreeMap::<InodeId, i64>::new();
        while walk.budget > 0
            && walk.pending.len() < 2 * SNAPSHOT_BATCH_MAX
            && let Some(comparison) = walk.pending.pop()
        {
            let change = changes.entry(comparison.snapshot).or_default();
            *change = change.saturating_add(walk.step(comparison));
        }
        Compared { changes: changes.into_iter().collect(), pending: walk.pending }
    }
}

struct Walk<'a> {
    namespace: &'a Namespace,
    pending: Vec<Comparison>,
    budget: usize,
}

impl Walk<'_> {
    fn spend(&mut self, work: usize) {
        self.budget = self.budget.saturating_sub(work);
    }

    /// Whether two inodes are known to have the same contents, including their descendants.
    fn is_same(&mut self, inos: [Option<InodeId>; 2]) -> bool {
        self.spend(LOOKUP_WORK);
        let [a, b] = inos.map(|ino| {
            let inode = self.namespace.store.inode(ino?)?;
            let origin = self.namespace.origin(ino?).number;
            (origin > 0).then_some((origin, (!inode.is_directory()).then_some(inode.version)))
        });
        a.is_some() && a == b
    }

    /// Advances one comparison, and returns the change in retained blocks that it found.
    fn step(&mut self, mut comparison: Comparison) -> i64 {
        if self.is_same(comparison.versions) {
            return 0;
        }
        let namespace = self.namespace;
        let kind =
            |ino| namespace.store.inode(ino).map(|inode| std::mem::discriminant(&inode.body));
        let mut change = 0;
        for (version, sign) in comparison.versions.iter_mut().zip(SIGNS) {
            let Some(ino) = *version else { continue };
            if kind(ino) != comparison.live.and_then(kind) {
                let totals = namespace.cached_totals(ino);
                let blocks = totals.map_or(namespace.counted_blocks(ino), |totals| totals.blocks);
                change += sign * i64::try_from(blocks).unwrap_or(i64::MAX);
                *version = None;
            } else if self.is_same([*version, comparison.live]) {
                *version = None;
            }
        }
        match comparison.live {
            Some(live) if namespace.is_directory(live) => self.compare_entries(comparison, live),
            Some(live) => change = change.saturating_add(self.compare_slots(comparison, live)),
            None => {}
        }
        change
    }

    /// Queues the next entries that differ between the two snapshots.
    fn compare_entries(&mut self, comparison: Comparison, live: InodeId) {
        let store = &self.namespace.store;
        let after = comparison.after.as_ref().map_or(&b""[..], Name::as_bytes);
        let [mut older, mut newer] = comparison.versions.map(|directory| {
            directory.map(|ino| store.entries_after(ino, after)).into_iter().flatten().peekable()
        });
        let mut children = Vec::new();
        loop {
            let (name, order) = match (older.peek(), newer.peek()) {
                (Some(old), Some(new)) => match old.name.cmp(new.name) {
                    Ordering::Greater => (new.name, Ordering::Greater),
                    order => (old.name, order),
                },
                (Some(old), None) => (old.name, Ordering::Less),
                (None, Some(new)) => (new.name, Ordering::Greater),
                (None, None) => break,
            };
            let entries = [older.next_if(|_| order.is_le()), newer.next_if(|_| order.is_ge())];
            let versions = entries.map(|entry| entry.map(|entry| entry.backing_ino));
            if versions[0] != versions[1] && !self.is_same(versions) {
                let versions =
                    versions.map(|ino| ino.filter(|ino| !self.namespace.is_snap_dir(*ino)));
                let live = store.entry(live, name).map(|entry| entry.ino);
                children.push(Comparison::new(comparison.snapshot, versions, live));
            }
            self.spend(1);
            if self.budget == 0 || children.len() == CHILDREN_MAX {
                let after = Some(Name::new(name.to_vec()).expect("stored names were checked"));
                self.pending.push(Comparison { after, ..comparison });
                break;
            }
        }
        self.pending.extend(children);
    }

    /// Compares the next slot of a file, and queues the rest of the file.
    fn compare_slots(&mut self, comparison: Comparison, live: InodeId) -> i64 {
        let namespace = self.namespace;
        let next =
            |ino: &InodeId| Some(namespace.store.slots_from(*ino, comparison.slot).next()?.0);
        let Some(index) = comparison.versions.iter().flatten().filter_map(next).min() else {
            return 0;
        };
        let slot_of = |ino| {
            let (file, slot) = (namespace.file(ino).ok()?, namespace.store.slot(ino, index)?);
            (!file.is_slot_truncated(index, slot.created_layout)).then_some(slot)
        };
        let live = slot_of(live).unwrap_or_default();
        let mut change = 0;
        for (version, sign) in comparison.versions.into_iter().zip(SIGNS) {
            let Some(slot) = version.and_then(slot_of) else { continue };
            let extents = slot.extents().len() + live.extents().len();
            self.spend(extents + (slot.inline_bytes() / BYTES_PER_WORK) as usize);
            change += sign * i64::from(unshared_bytes(&slot, &live).div_ceil(512));
        }
        self.pending.push(Comparison { slot: index + 1, ..comparison });
        change
    }
}

/// The bytes of `slot` whose storage `live` does not share at the same offset.
fn unshared_bytes(slot: &Slot, live: &Slot) -> u32 {
    let unshared = |extent: &SlotExtent| {
        let first = live.extents().partition_point(|other| other.end() <= extent.start);
        let overlapping =
            live.extents()[first..].iter().take_while(|other| other.start < extent.end());
        extent.length - overlapping.map(|other| shared_bytes(extent, other)).sum::<u32>()
    };
    slot.extents().iter().map(unshared).sum()
}

/// The length of the overlap of two extents if they store the same data there, or else 0.
fn shared_bytes(a: &SlotExtent, b: &SlotExtent) -> u32 {
    let (start, end) = (a.start.max(b.start), a.end().min(b.end()));
    let [a, b] = [a, b].map(|extent| {
        let (from, to) = (start - extent.start, end - extent.start);
        match &extent.content {
            Content::Inline(bytes) => Content::Inline(bytes.slice(from as usize..to as usize)),
            Content::Chunk { hash, offset } => {
                Content::Chunk { hash: *hash, offset: offset + from }
            }
            Content::Reserved => Content::Reserved,
        }
    });
    if a == b { end - start } else { 0 }
}
