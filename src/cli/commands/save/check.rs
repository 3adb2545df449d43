//! Inspects a save (a backup written by `dfs save`) without restoring it: looks up paths, computes
//! the space that a restore needs, and finds missing or corrupt objects. [`format`](mod@format)
//! describes how a save is stored.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use dfs_proto::types::{Name, Replicas};

use super::format::{self, Entry, Kind, Manifest, ObjectName};
use super::packs::Packs;
use crate::output::progress::Progress;

/// The size of a saved subtree, and any damage found in it.
#[derive(Default)]
pub(crate) struct Summary {
    pub files: u64,
    /// Total file size.
    pub bytes: u64,
    /// The data to be stored, after deduplication.
    pub stored: u64,
    /// The same total, split by [`Entry::replicas`].
    pub stored_by_replicas: BTreeMap<Option<Replicas>, u64>,
    /// Paths that cannot be restored, with reasons.
    pub damaged: Vec<String>,
}

/// How thoroughly to check data objects.
pub(crate) enum Depth<'a> {
    /// Only check that they exist.
    Existence,
    /// Also read them and verify their hashes, which is slow.
    Bytes(&'a mut Progress),
}

/// Reads a list object, which holds part of a directory's entries.
pub(crate) fn read_list(packs: &mut Packs, list: ObjectName) -> Result<Vec<Entry>, String> {
    packs.read(list).and_then(|bytes| format::parse_entries(&bytes))
}

/// Looks up a path relative to the directory `top`.
pub(crate) fn find(
    packs: &mut Packs,
    top: &Entry,
    names: &[Name],
) -> Result<Option<Entry>, String> {
    let mut current = top.clone();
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
pub(crate) fn names_in(packs: &mut Packs, directory: &Entry) -> BTreeSet<Vec<u8>> {
    let lists = directory.names.iter().filter_map(|&list| read_list(packs, list).ok());
    lists.flatten().filter_map(|entry| entry.name().ok()).collect()
}

/// The saved snapshots of a subtree.
#[derive(Default)]
pub(crate) struct Snapshots {
    pub entries: Vec<Entry>,
    /// See [`Manifest::emptied`].
    pub emptied: Vec<Entry>,
    pub damaged: Vec<String>,
}

/// Reads the snapshots of the subtree at `top`, and makes their paths relative to it.
pub(crate) fn snapshots(packs: &mut Packs, save: &Manifest, top: &[Name]) -> Snapshots {
    let mut found = Snapshots::default();
    for (lists, selected) in
        [(&save.snapshots, &mut found.entries), (&save.emptied, &mut found.emptied)]
    {
        for &list in lists {
            let read = read_list(packs, list).and_then(|entries| {
                for mut entry in entries {
                    if let Some(relative) = entry.snapshot_of()?.strip_prefix(top) {
                        entry.set_snapshot_of(relative);
                        selected.push(entry);
                    }
                }
                Ok(())
            });
            found.damaged.extend(read.err().map(|reason| format!("snapshots ({reason})")));
        }
    }
    found
}

/// Checks `root`, its descendants and their snapshots. `display_path` is its path, for messages.
pub(crate) fn check(
    packs: &mut Packs,
    root: &Entry,
    snapshots: &Snapshots,
    display_path: &str,
    depth: Depth<'_>,
) -> Summary {
    let summary = Summary { damaged: snapshots.damaged.clone(), ..Summary::default() };
    let mut checker = Checker { depth, summary, errors: HashMap::new(), intact: HashMap::new() };
    packs.clear_used();
    checker.add_tree(packs, root, display_path.to_string());
    let Summary { files, bytes, .. } = checker.summary;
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
    /// The files and bytes below each list object without damage. Others are read wherever they
    /// occur, so that every affected path is named.
    intact: HashMap<ObjectName, (u64, u64)>,
}

/// A step of the depth-first walk.
enum Step {
    Enter {
        list: ObjectName,
        path: String,
    },
    /// Has the counts of the summary from before the list.
    Leave {
        list: ObjectName,
        files: u64,
        bytes: u64,
        damaged: usize,
    },
}

impl Step {
    fn entering(directory: &Entry, path: String) -> impl Iterator<Item = Step> {
        directory.names.iter().rev().map(move |&list| Step::Enter { list, path: path.clone() })
    }
}

impl Checker<'_> {
    fn add_tree(&mut self, packs: &mut Packs, root: &Entry, display_path: String) {
        if root.kind != Kind::Directory {
            return self.add_file(packs, root, &display_path);
        }
        let mut pending = Vec::from_iter(Step::entering(root, display_path));
        while let Some(step) = pending.pop() {
            let summary = &self.summary;
            match step {
                Step::Enter { list, path } => self.add_list(packs, list, &path, &mut pending),
                Step::Leave { list, files, bytes, damaged } if damaged == summary.damaged.len() => {
                    self.intact.insert(list, (summary.files - files, summary.bytes - bytes));
                }
                Step::Leave { .. } => {}
            }
        }
    }

    fn add_list(&mut self, packs: &mut Packs, list: ObjectName, path: &str, next: &mut Vec<Step>) {
        let Summary { files, bytes, .. } = self.summary;
        if let Some(&(more_files, more_bytes)) = self.intact.get(&list) {
            self.summary.files = files.saturating_add(more_files);
            self.summary.bytes = bytes.saturating_add(more_bytes);
            return;
        }
        next.push(Step::Leave { list, files, bytes, damaged: self.summary.damaged.len() });
        let entries = read_list(packs, list).unwrap_or_else(|reason| {
            self.summary.damaged.push(format!("entries of {path} ({reason})"));
            Vec::new()
        });
        for entry in entries {
            let path = child_path(path, &entry);
            match entry.kind {
                Kind::Directory => next.extend(Step::entering(&entry, path)),
                _ => self.add_file(packs, &entry, &path),
            }
        }
    }

    fn add_file(&mut self, packs: &mut Packs, entry: &Entry, display_path: &str) {
        self.summary.files += 1;
        if let Depth::Bytes(progress) = &mut self.depth {
            progress.add(1, 0);
        }
        self.summary.bytes = self.summary.bytes.saturating_add(entry.size.unwrap_or(0));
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
pub(crate) fn snapshot_directory(top: &str, snapshot: &Entry) -> String {
    let names = snapshot.snapshot_of().unwrap_or_default();
    names.iter().fold(top.into(), |path, name| {
        child_path(&path, &Entry::default().with_name(name.as_bytes()))
    })
}

pub(crate) fn snapshot_path(directory: &str, snapshot: &Entry) -> String {
    format!("{}/.snap/{}", directory.trim_end_matches('/'), snapshot.display())
}

/// Returns the path of `entry` in `directory`. Names that are not UTF-8 are escaped, so that they
/// stay distinct.
pub(crate) fn child_path(directory: &str, entry: &Entry) -> String {
    let name = String::from_utf8(entry.name().unwrap_or_default());
    let name = name.unwrap_or_else(|invalid| invalid.as_bytes().escape_ascii().to_string());
    format!("{}/{name}", directory.trim_end_matches('/'))
}
