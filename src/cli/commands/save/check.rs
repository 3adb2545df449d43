//! Inspects a save (a backup written by `dfs save`) without restoring it: looks up paths, computes
//! the space that a restore needs, and finds missing or corrupt objects. [`format`](mod@format)
//! describes how a save is stored.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use dfs_proto::types::{Name, Replicas};

use super::format::{self, Entry, Kind, Manifest, ObjectName};
use super::packs::Packs;
use crate::output::progress::Progress;

/// The size of a saved subtree, and any damage found in it.
#[derive(Default)]
pub struct Summary {
    pub files: u64,
    /// Total file size.
    pub bytes: u64,
    /// The data to be stored, after deduplication.
    pub stored: u64,
    /// The same total, split by [`Entry::replicas`].
    pub stored_by_replicas: BTreeMap<Option<Replicas>, u64>,
    /// Whether any entry below the root has a quota or a replica count.
    pub has_policy: bool,
    /// Paths that cannot be restored, with reasons.
    pub damaged: Vec<String>,
}

/// How thoroughly to check data objects.
pub enum Depth<'a> {
    /// Only check that they exist.
    Existence,
    /// Also read them and verify their hashes, which is slow.
    Bytes(&'a mut Progress),
}

/// Reads a list object, which holds part of a directory's entries.
pub fn read_list(packs: &mut Packs, list: ObjectName) -> Result<Vec<Entry>, String> {
    packs.read(list).and_then(|bytes| format::parse_entries(&bytes))
}

/// Looks up a path relative to the root of the save.
pub fn find(packs: &mut Packs, save: &Manifest, names: &[Name]) -> Result<Option<Entry>, String> {
    let mut current = save.top.clone();
    for name in names {
        let mut next = None;
        for list in std::mem::take(&mut current.names) {
            let mut entries = read_list(packs, list)?.into_iter();
            next = entries
                .find(|entry| entry.name().is_ok_and(|candidate| candidate == name.as_bytes()));
            if next.is_some() {
                break;
            }
        }
        let Some(next) = next else { return Ok(None) };
        current = next;
    }
    Ok(Some(current))
}

/// Returns the entry names of a saved directory, skipping unreadable lists.
pub fn names_in(packs: &mut Packs, directory: &Entry) -> BTreeSet<Vec<u8>> {
    let lists = directory.names.iter().filter_map(|&list| read_list(packs, list).ok());
    lists.flatten().filter_map(|entry| entry.name().ok()).collect()
}

/// The saved snapshots of a subtree.
#[derive(Default)]
pub struct Snapshots {
    pub entries: Vec<Entry>,
    damaged: Vec<String>,
}

/// Reads the snapshots of the subtree at `top`, and makes their paths relative to it.
pub fn snapshots(packs: &mut Packs, save: &Manifest, top: &[Name]) -> Snapshots {
    let mut found = Snapshots::default();
    for &list in &save.snapshots {
        let read = read_list(packs, list).and_then(|entries| {
            for mut entry in entries {
                if let Some(relative) = entry.snapshot_of()?.strip_prefix(top) {
                    entry.set_snapshot_of(relative);
                    found.entries.push(entry);
                }
            }
            Ok(())
        });
        found.damaged.extend(read.err().map(|reason| format!("snapshots ({reason})")));
    }
    found
}

/// Checks `root`, its descendants and their snapshots. `display_path` is its path, for messages.
pub fn check(
    packs: &mut Packs,
    root: &Entry,
    snapshots: &Snapshots,
    display_path: &str,
    depth: Depth<'_>,
) -> Summary {
    let summary = Summary { damaged: snapshots.damaged.clone(), ..Summary::default() };
    let mut checker = Checker {
        depth,
        summary,
        errors: HashMap::new(),
        lists: HashSet::new(),
        skips_repeats: false,
    };
    packs.clear_used();
    checker.add_tree(packs, root, display_path.to_string());
    let Summary { files, bytes, .. } = checker.summary;
    checker.skips_repeats = true;
    for snapshot in &snapshots.entries {
        let path = snapshot_path(&snapshot_directory(display_path, snapshot), snapshot);
        checker.add_tree(packs, snapshot, path);
    }
    packs.clear_used();
    Summary { files, bytes, ..checker.summary }
}

struct Checker<'a> {
    depth: Depth<'a>,
    summary: Summary,
    /// Why objects could not be read. Those that were checked are marked as used.
    errors: HashMap<ObjectName, String>,
    /// The list objects so far, and whether to skip them if they occur again.
    lists: HashSet<ObjectName>,
    skips_repeats: bool,
}

impl Checker<'_> {
    fn add_tree(&mut self, packs: &mut Packs, root: &Entry, display_path: String) {
        if root.kind != Kind::Directory {
            return self.add_file(packs, root, &display_path);
        }
        let mut pending = vec![(root.names.clone(), display_path)];
        while let Some((lists, display_path)) = pending.pop() {
            for list in lists {
                if !self.lists.insert(list) && self.skips_repeats {
                    continue;
                }
                let entries = read_list(packs, list).unwrap_or_else(|reason| {
                    self.summary.damaged.push(format!("entries of {display_path} ({reason})"));
                    Vec::new()
                });
                for entry in entries {
                    self.summary.has_policy |= entry.has_policy();
                    let display_path = child_path(&display_path, &entry);
                    match entry.kind {
                        Kind::Directory => pending.push((entry.names, display_path)),
                        _ => self.add_file(packs, &entry, &display_path),
                    }
                }
            }
        }
    }

    fn add_file(&mut self, packs: &mut Packs, entry: &Entry, display_path: &str) {
        self.summary.files += 1;
        if let Depth::Bytes(progress) = &mut self.depth {
            progress.add(1, 0);
        }
        self.summary.bytes += entry.size.unwrap_or(0);
        for extent in &entry.data {
            let object = extent.object;
            let length = packs.length(object).unwrap_or(0);
            if packs.set_used(object, true) == Some(false) {
                self.summary.stored += length;
                *self.summary.stored_by_replicas.entry(entry.replicas).or_default() += length;
                if let Depth::Bytes(progress) = &mut self.depth {
                    progress.add(0, length);
                    self.errors.extend(packs.read(object).err().map(|why| (object, why)));
                }
            }
            let missing = || format!("object {} is missing", object.0);
            let is_missing = length < extent.skip.saturating_add(extent.length);
            if let Some(reason) =
                self.errors.get(&object).cloned().or_else(|| is_missing.then(missing))
            {
                self.summary.damaged.push(format!("{display_path} ({reason})"));
                break;
            }
        }
    }
}

/// Returns the path of a snapshot's directory, in the tree at `top`.
pub fn snapshot_directory(top: &str, snapshot: &Entry) -> String {
    let names = snapshot.snapshot_of().unwrap_or_default();
    names.iter().fold(top.into(), |path, name| {
        child_path(&path, &Entry::default().with_name(name.as_bytes()))
    })
}

pub fn snapshot_path(directory: &str, snapshot: &Entry) -> String {
    format!("{}/.snap/{}", directory.trim_end_matches('/'), snapshot.display())
}

/// Returns the path of `entry` in `directory`.
pub fn child_path(directory: &str, entry: &Entry) -> String {
    format!("{}/{}", directory.trim_end_matches('/'), entry.display())
}
