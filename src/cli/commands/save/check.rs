//! Inspects a save (a backup written by `dfs save`) without restoring it: looks up paths, computes
//! the space that a restore needs, and finds missing or corrupt objects. [`format`](mod@format)
//! describes how a save is stored.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use dfs_proto::types::{Name, Replicas};

use super::format::{self, Entry, Kind, Manifest, ObjectName};
use super::packs::Packs;
use crate::output::progress::Progress;

/// A smaller subtree is restored as a copy even if it repeats, which is faster than a fork.
const FORK_FILES_MIN: u64 = 64;

/// The size of a saved subtree, and any damage found in it.
#[derive(Default)]
pub struct Summary {
    pub files: u64,
    /// Total file size.
    pub bytes: u64,
    /// The number of inodes, except in subtrees that are probably restored as forks.
    pub inodes: u64,
    /// The data to be stored, after deduplication. Each distinct part of an object counts.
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

/// Whether a repetition of this directory may be restored as a fork.
pub fn is_worth_forking(entry: &Entry) -> bool {
    entry.files >= Some(FORK_FILES_MIN)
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

/// Checks `root` and its descendants. `display_path` is its path, for messages.
pub fn check(packs: &mut Packs, root: &Entry, display_path: &str, depth: Depth<'_>) -> Summary {
    let summary = Summary::default();
    let objects = HashMap::new();
    let links = HashSet::new();
    let mut checker = Checker { depth, summary, objects, parts: HashSet::new(), links };
    let mut pending = Vec::new();
    match root.kind {
        Kind::Directory => pending.push((root.names.clone(), display_path.to_string(), false)),
        _ => checker.add_file(packs, root, display_path),
    }
    let mut sources = HashSet::new();
    while let Some((lists, display_path, is_fork)) = pending.pop() {
        let inodes = checker.summary.inodes;
        checker.summary.inodes += 1;
        for list in lists {
            let entries = read_list(packs, list).unwrap_or_else(|reason| {
                checker.summary.damaged.push(format!("entries of {display_path} ({reason})"));
                Vec::new()
            });
            for entry in entries {
                checker.summary.has_policy |= entry.has_policy();
                let display_path = child_path(&display_path, &entry);
                match entry.kind {
                    Kind::Directory => {
                        let is_fork = is_fork
                            || is_worth_forking(&entry) && !sources.insert(entry.names.clone());
                        pending.push((entry.names, display_path, is_fork))
                    }
                    _ => checker.add_file(packs, &entry, &display_path),
                }
            }
        }
        if is_fork {
            checker.summary.inodes = inodes;
        }
    }
    checker.summary
}

struct Checker<'a> {
    depth: Depth<'a>,
    summary: Summary,
    /// The objects checked so far, each with its error, if any.
    objects: HashMap<ObjectName, Option<String>>,
    /// The object, offset and length of the extents so far.
    parts: HashSet<(ObjectName, u64, u64)>,
    /// The hard link IDs seen so far.
    links: HashSet<u64>,
}

impl Checker<'_> {
    fn add_file(&mut self, packs: &mut Packs, entry: &Entry, display_path: &str) {
        self.summary.files += 1;
        if let Depth::Bytes(progress) = &mut self.depth {
            progress.add(1, 0);
        }
        self.summary.bytes += entry.size.unwrap_or(0);
        let is_new = entry.link.is_none_or(|link| self.links.insert(link));
        self.summary.inodes += u64::from(is_new);
        for extent in &entry.data {
            let length = packs.length(extent.object).unwrap_or(0);
            if self.parts.insert((extent.object, extent.skip, extent.length)) {
                let length = length.min(extent.length);
                self.summary.stored += length;
                *self.summary.stored_by_replicas.entry(entry.replicas).or_default() += length;
                if let Depth::Bytes(progress) = &mut self.depth {
                    progress.add(0, length);
                }
            }
            let reason = self.objects.entry(extent.object).or_insert_with(|| match self.depth {
                Depth::Bytes(_) => packs.read(extent.object).err(),
                Depth::Existence => None,
            });
            let missing = || format!("object {} is missing", extent.object.0);
            let is_missing = length < extent.skip.saturating_add(extent.length);
            if let Some(reason) = reason.clone().or_else(|| is_missing.then(missing)) {
                self.summary.damaged.push(format!("{display_path} ({reason})"));
                break;
            }
        }
    }
}

/// Returns the path of `entry` in `directory`.
pub fn child_path(directory: &str, entry: &Entry) -> String {
    format!("{}/{}", directory.trim_end_matches('/'), entry.display())
}
