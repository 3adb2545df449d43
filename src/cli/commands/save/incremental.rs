//! Change detection for the incremental backups of `dfs save`.
//!
//! A save (one backup) stores each directory listing in parts, called list objects. The current
//! listing is merge-joined with the previous save's, so only one list object of each save has to be
//! in memory. A live directory is ordered by readdir cookie, which is stable for the life of an
//! entry. A directory in a snapshot is ordered by name.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::num::NonZeroU64;

use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::types::{Attributes, ChunkHash, Cookie, FileKind};
use dfs_proto::wire::namespace::Origin;

use super::format::{self, Entry, Extent, Fingerprint, ObjectName};
use super::packs::{PackWriter, Packs};

/// Version of the rules by which entries are saved. It is part of each snapshot directory's
/// fingerprint, so raising it makes the next save rescan all directories.
const ENTRY_VERSION: u64 = 2;
/// Smaller directories are not worth splitting into lists that their versions can share.
pub(crate) const LARGE_DIRECTORY_ENTRIES: usize = 128;

/// Identifies an entry across saves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EntryKey {
    /// The save reads the live tree.
    Live(Cookie),
    /// The save reads a snapshot. Cookies and inode numbers differ between snapshots, but the
    /// origin (the inode that was cloned) is stable.
    Snapshot(Origin),
}

impl EntryKey {
    /// Returns a fingerprint that changes whenever the entry or its inode does, or `None` if the
    /// origin is unknown. It is stored in [`Entry::seen`].
    ///
    /// For a directory in a snapshot, an unchanged origin number means that all descendants are
    /// unchanged too. The fingerprint also includes `had_links`: forking turns hard links into
    /// separate files, but can leave the origin number unchanged.
    pub(crate) fn fingerprint(self, attributes: &Attributes) -> Option<Fingerprint> {
        let mut versions = [attributes.version, attributes.data_version];
        match self {
            EntryKey::Live(Cookie(cookie)) => {
                Some(Fingerprint::Live { cookie, ino: attributes.ino.0, versions })
            }
            EntryKey::Snapshot(Origin { number, had_links }) => {
                if attributes.kind == FileKind::Directory {
                    versions = [u64::from(had_links), ENTRY_VERSION];
                }
                Some(Fingerprint::Snapshot { origin: Some(NonZeroU64::new(number)?), versions })
            }
        }
    }

    /// Returns the ID shared by all hard links to the file, if there are several.
    pub(crate) fn link(self, attributes: &Attributes) -> Option<u64> {
        match self {
            _ if attributes.kind == FileKind::Directory => None,
            EntryKey::Live(_) => (attributes.links > 1).then_some(attributes.ino.0),
            EntryKey::Snapshot(origin) => origin.had_links.then_some(origin.number),
        }
    }

    /// Whether to end the list object after this entry, which has this `position` in its directory.
    /// The boundaries are content-defined, so removing an entry leaves the other lists unchanged.
    ///
    /// Each version of a directory stores its changed lists, and the names of all. To keep both
    /// small, the average list grows from 32 entries to 512 between positions 2^14 and 2^17.
    pub(crate) fn ends_list(self, name: &[u8], position: usize) -> bool {
        if position < LARGE_DIRECTORY_ENTRIES {
            return false;
        }
        let zero_bits = position.ilog2().clamp(13, 17) - 8;
        let key = match self {
            EntryKey::Live(cookie) => cookie.0.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            EntryKey::Snapshot(_) => {
                let ChunkHash(hash) = ChunkHash::of(name);
                u64::from_le_bytes(std::array::from_fn(|at| hash[at]))
            }
        };
        key.leading_zeros() >= zero_bits
    }
}

/// A cursor over one directory's entries in the previous save.
pub(crate) struct PreviousEntries {
    lists: VecDeque<ObjectName>,
    entries: VecDeque<Entry>,
    /// Lists whose entries will not be looked up.
    pub skipped: HashSet<ObjectName>,
}

impl PreviousEntries {
    pub(crate) fn new(lists: Vec<ObjectName>) -> Self {
        PreviousEntries { lists: lists.into(), entries: VecDeque::new(), skipped: HashSet::new() }
    }

    /// Advances to the matching entry, if there is one. Must be called in listing order.
    pub(crate) fn find(
        &mut self,
        writer: &mut PackWriter,
        key: EntryKey,
        name: &[u8],
    ) -> Option<Entry> {
        loop {
            while let Some(entry) = self.entries.pop_front() {
                match order(&entry, key, name) {
                    Ordering::Equal => return Some(entry),
                    Ordering::Greater => {
                        self.entries.push_front(entry);
                        return None;
                    }
                    Ordering::Less => {}
                }
            }
            let list = self.lists.pop_front()?;
            if !self.skipped.remove(&list) {
                // If a list is damaged, its files are read again.
                self.entries = format::parse_entries(&writer.read(list).ok()?).ok()?.into();
            }
        }
    }
}

/// Finds files of an earlier save by path. Unlike fingerprints, paths remain valid across `dfs
/// recover`, and between saves of the live tree and of a snapshot.
pub(crate) struct EarlierVersions {
    top: Vec<ObjectName>,
    /// For each directory on the last path: its list objects, and which of them has each name.
    indexes: Vec<(Vec<ObjectName>, NameIndex)>,
}

type NameIndex = HashMap<Vec<u8>, ObjectName>;

impl EarlierVersions {
    pub(crate) fn new(top: &Entry) -> Self {
        EarlierVersions { top: top.names.clone(), indexes: Vec::new() }
    }

    pub(crate) fn find(
        &mut self,
        writer: &mut PackWriter,
        directory: &[Vec<u8>],
        name: &[u8],
    ) -> Option<Entry> {
        let mut read =
            |list| writer.read(list).and_then(|it| format::parse_entries(&it)).unwrap_or_default();
        let mut found: Option<Entry> = None;
        for (depth, name) in directory.iter().map(Vec::as_slice).chain([name]).enumerate() {
            let lists = found.map_or_else(|| self.top.clone(), |parent| parent.names);
            if self.indexes.get(depth).is_none_or(|(known, _)| *known != lists) {
                let mut index = NameIndex::new();
                for &list in &lists {
                    index.extend(read(list).iter().filter_map(|it| Some((it.name().ok()?, list))));
                }
                self.indexes.truncate(depth);
                self.indexes.push((lists, index));
            }
            let mut entries = read(*self.indexes[depth].1.get(name)?).into_iter();
            found = Some(entries.find(|entry| entry.name().is_ok_and(|it| it == name))?);
        }
        found
    }
}

/// Orders a saved entry relative to the one being looked up. Entries saved in the other mode (live
/// or snapshot) compare as less, so that they are skipped.
fn order(entry: &Entry, key: EntryKey, name: &[u8]) -> Ordering {
    match (key, entry.seen) {
        (EntryKey::Live(cookie), Some(Fingerprint::Live { cookie: saved, .. })) => {
            saved.cmp(&cookie.0)
        }
        (EntryKey::Snapshot(_), Some(Fingerprint::Snapshot { .. })) => {
            entry.name().map_or(Ordering::Less, |saved_key| saved_key[..].cmp(name))
        }
        _ => Ordering::Less,
    }
}

/// Whether each slot of a saved file is one whole chunk. Any other layout may since have been
/// compacted into new chunks, which does not change the fingerprint.
pub(crate) fn is_compact(entry: &Entry, packs: &Packs) -> bool {
    entry.data.iter().all(|it| !it.inline && packs.length(it.object) == Some(it.length))
        && entry.data.is_sorted_by(|a, b| a.at / SLOT_BYTES < b.at / SLOT_BYTES)
}

/// The size of some list objects.
#[derive(Clone, Copy, Default)]
pub(crate) struct ListTotals {
    pub entries: u64,
    /// Their length, and that of the inline data that they refer to.
    pub bytes: u64,
    /// In a [bound](UsedLists::restore_bound), the entries that may also be needed in images.
    pub frozen: u64,
}

impl ListTotals {
    pub(crate) fn add_entry(&mut self, data: &[Extent]) {
        self.entries += 1;
        self.bytes += data.iter().filter(|it| it.inline).map(|it| it.length).sum::<u64>();
    }
}

/// The distinct list objects of the new save. Forks and snapshots share most of theirs.
#[derive(Default)]
pub(crate) struct UsedLists {
    totals: HashMap<ObjectName, ListTotals>,
    /// The lists of each distinct directory.
    directories: HashSet<Box<[ObjectName]>>,
    /// Whether any directory occurs twice.
    has_repeats: bool,
    /// The number of snapshots and other entries outside the lists.
    tops: u64,
}

impl UsedLists {
    /// Adds a list. The save must have taken care of every object that is reachable from it.
    pub(crate) fn insert(&mut self, list: ObjectName, totals: ListTotals) {
        self.totals.insert(list, totals);
    }

    /// Counts a directory that consists of these lists.
    pub(crate) fn add_directory(&mut self, lists: &[ObjectName]) {
        if !lists.is_empty() {
            self.has_repeats |= !self.directories.insert(lists.into());
        }
    }

    pub(crate) fn add_top(&mut self, top: &Entry) {
        self.tops += 1;
        self.add_directory(&top.names);
    }

    /// An upper bound on what a restore creates, with one entry for each inode. Directories that
    /// have a list in common need not share its inodes, so it counts for each of them.
    pub(crate) fn restore_bound(&self) -> ListTotals {
        // What occurs at several paths can be restored both live and frozen.
        let lists = self.directories.iter().flat_map(|lists| lists.iter());
        let mut seen = HashSet::new();
        let shares_lists = lists.clone().any(|list| !seen.insert(list));
        let copies = if self.has_repeats || shares_lists { 2 } else { 1 };
        // A snapshot takes an image, a fork of it and a `.snap`.
        let mut bound = ListTotals { entries: 3 * self.tops, ..ListTotals::default() };

        for list in lists {
            let totals = self.totals.get(list).copied().unwrap_or_default();
            // The further inode is the base from which a live directory is forked.
            bound.entries += copies * (totals.entries + 1);
            bound.frozen += (copies - 1) * (totals.entries + 1);
            bound.bytes += copies * totals.bytes;
        }
        bound
    }

    /// Marks every object reachable from `lists` as used by the new save. Returns false if any is
    /// missing. `on_list` is called before each list and can abort the traversal.
    pub(crate) fn mark_all(
        &mut self,
        writer: &mut PackWriter,
        lists: &[ObjectName],
        on_list: impl Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut pending = lists.to_vec();
        let mut visited = HashMap::new();
        while let Some(list) = pending.pop() {
            if self.totals.contains_key(&list) || visited.contains_key(&list) {
                continue;
            }
            on_list()?;
            let Ok(bytes) = writer.read(list) else { return Ok(false) };
            let Ok(lines) = format::parse_references(&bytes) else { return Ok(false) };
            let mut totals = ListTotals { bytes: bytes.len() as u64, ..ListTotals::default() };
            for line in lines {
                if !line.data.iter().all(|extent| writer.mark_used(extent.object)) {
                    return Ok(false);
                }
                totals.add_entry(&line.data);
                self.add_directory(&line.names);
                pending.extend(line.names);
            }
            writer.mark_used(list);
            visited.insert(list, totals);
        }
        self.totals.extend(visited);
        Ok(true)
    }
}
