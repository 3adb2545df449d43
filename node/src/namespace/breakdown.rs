//! Attributes the used space to its holders. Applying the log does not depend on this module.
//!
//! Like the mark phase of a garbage collector, a scan walks from one kind of root after another,
//! and a chunk belongs to the first that reaches it. The scan is incremental and not atomic. Files
//! get what the other parts leave, so the parts add up even if the namespace changes meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::breakdown::Breakdown;

use super::Namespace;
use super::tables::{NameBytes, Slot};

/// With more chunks than this, those with several references are sampled, to bound the memory.
const MARKED_CHUNKS_MAX: u64 = 1 << 20;

/// The kinds of roots, in the order of the scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    #[default]
    Files,
    Snapshots,
    OpenFiles,
    Saves,
    Nobody,
}

/// Work that is left in one inode.
enum Cursor {
    Inode(InodeId),
    Entries { ino: InodeId, after: NameBytes },
    Slots { ino: InodeId, first: u64 },
}

#[derive(Default)]
pub(crate) struct BreakdownScan {
    holder: Holder,
    /// The last root that was considered for `holder`.
    root: InodeId,
    stack: Vec<Cursor>,
    /// A bitmap of the visited inodes that several paths may lead to.
    inodes: BTreeMap<u64, u64>,
    /// Hash prefixes of the visited chunks that have several references.
    chunks: BTreeSet<u64>,
    /// One in this many of those chunks is counted.
    sampling: u64,
    held: BTreeMap<Holder, u64>,
    preallocated: u64,
}

impl BreakdownScan {
    pub(crate) fn new(namespace: &Namespace) -> Self {
        let sampling = namespace.usage().referenced_chunks / MARKED_CHUNKS_MAX + 1;
        BreakdownScan { stack: vec![Cursor::Inode(ROOT)], sampling, ..BreakdownScan::default() }
    }

    /// Visits about `budget` records and extents. Returns the result once the scan is complete.
    pub(crate) fn advance(
        &mut self,
        namespace: &Namespace,
        budget: usize,
        holder_of_orphan: impl Fn(InodeId) -> Holder,
    ) -> Option<Breakdown> {
        let store = &namespace.store;
        let mut visits = 0;
        while visits < budget {
            visits += 1;
            match self.stack.pop() {
                Some(Cursor::Inode(ino)) => self.enter(namespace, ino),
                Some(Cursor::Entries { ino, after }) => {
                    let next = store.all_entries_after(Some((ino, after))).next();
                    if let Some((_, name, entry)) = next.filter(|(parent, ..)| *parent == ino) {
                        self.stack.push(Cursor::Entries { ino, after: name.clone() });
                        self.enter(namespace, entry.ino);
                    }
                }
                Some(Cursor::Slots { ino, first }) => {
                    if let Some((index, slot)) = store.own_slots_from(ino, first).next() {
                        self.stack.push(Cursor::Slots { ino, first: index + 1 });
                        self.count(namespace, &slot);
                        visits += slot.extents().len();
                    }
                }
                None => {
                    let orphan = store.orphans_after(Some(self.root)).next();
                    let (root, next_holder) = match self.holder {
                        Holder::Files => (None, Holder::Snapshots),
                        Holder::Snapshots => {
                            (store.snap_dirs_after(self.root).next(), Holder::OpenFiles)
                        }
                        Holder::OpenFiles => (orphan, Holder::Saves),
                        Holder::Nobody if orphan.is_none() => return Some(self.result(namespace)),
                        Holder::Saves | Holder::Nobody => (orphan, Holder::Nobody),
                    };
                    self.root = root.unwrap_or_default();
                    if root.is_none() {
                        self.holder = next_holder;
                    } else if self.holder == Holder::Snapshots
                        || self.holder == holder_of_orphan(self.root)
                    {
                        self.enter(namespace, self.root);
                    }
                }
            }
        }
        None
    }

    fn enter(&mut self, namespace: &Namespace, ino: InodeId) {
        let Some(inode) = namespace.store.inode(ino) else { return };
        if inode.is_snap_dir() && self.holder == Holder::Files {
            return;
        }
        // Directories have at least two links, and orphans have none.
        if inode.links != 1 {
            let (word, bit) = (self.inodes.entry(ino.0 / 64).or_default(), 1 << (ino.0 % 64));
            if *word & bit != 0 {
                return;
            }
            *word |= bit;
        }
        if let Some(sharing) = inode.sharing().filter(|sharing| sharing.shared_up_to > 0) {
            self.stack.push(Cursor::Inode(sharing.base));
        }
        self.stack.push(match inode.is_directory() {
            true => Cursor::Entries { ino, after: NameBytes::default() },
            false => Cursor::Slots { ino, first: 0 },
        });
    }

    fn count(&mut self, namespace: &Namespace, slot: &Slot) {
        let map = namespace.nominal_map();
        let held = self.held.entry(self.holder).or_default();
        let reserved = slot.replicas.charge(slot.reserved().charge, map);
        match self.holder {
            Holder::Files => self.preallocated += reserved,
            _ => *held += reserved,
        }
        for hash in slot.chunks() {
            let Some(chunk) = namespace.store.chunk(&hash) else { continue };
            let charge = chunk.replicas.charge(chunk.charge(), map);
            let prefix = u64::from_le_bytes(std::array::from_fn(|index| hash.0[index]));
            if chunk.references == 1 {
                *held += charge;
            } else if prefix.is_multiple_of(self.sampling) && self.chunks.insert(prefix) {
                *held += charge * self.sampling;
            }
        }
    }

    fn result(&self, namespace: &Namespace) -> Breakdown {
        let held = |holder| self.held.get(&holder).copied().unwrap_or(0);
        namespace.fit_breakdown(Breakdown {
            reservations: self.preallocated + namespace.repeated_charge(),
            snapshots: held(Holder::Snapshots),
            removed_open: held(Holder::OpenFiles),
            saves: held(Holder::Saves),
            freeing: held(Holder::Nobody),
            ..Breakdown::default()
        })
    }
}

impl Namespace {
    /// Makes the parts that a scan has found add up to the space that is used now.
    pub(crate) fn fit_breakdown(&self, scanned: Breakdown) -> Breakdown {
        let content = self.content_charge(self.nominal_map());
        let mut left = content;
        let mut take = |bytes: u64| {
            let taken = bytes.min(left);
            left -= taken;
            taken
        };
        Breakdown {
            reservations: take(scanned.reservations),
            snapshots: take(scanned.snapshots),
            removed_open: take(scanned.removed_open),
            saves: take(scanned.saves),
            freeing: take(scanned.freeing),
            files: left,
            metadata: self.space().used.saturating_sub(content),
            write_buffers: self.reserved_charge(),
        }
    }

    /// The allocated size of a file, or of a subtree whose totals are known.
    pub(crate) fn allocated_bytes(&self, ino: InodeId) -> u64 {
        let totals = self.snapshot_size(ino).totals;
        totals.map_or(self.counted_blocks(ino), |totals| totals.blocks).saturating_mul(512)
    }
}
