//! `dfs du`: reports the size and file count of subtrees. The cluster computes the totals. The
//! command walks the tree only for totals by owner, or if the cluster is too full.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::namespace::Totals;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::host::accounts::Accounts;
use crate::output::format;
use crate::store::{Store, TreePath, subtrees};

/// The disk usage of one path.
pub(crate) struct Usage {
    path: String,
    /// The ID and name of the user, if only their files are counted.
    owner: Option<(u32, String)>,
    totals: Totals,
}

/// Totals by user ID, or under `None` for all users.
pub(crate) type Groups = BTreeMap<Option<u32>, Totals>;

/// Measures each path, which may be a directory or a file. A directory is followed by its
/// subdirectories down to `depth` levels, sorted by name.
pub(crate) fn usage(
    store: &Store,
    paths: &[TreePath],
    depth: u32,
    by_owner: bool,
) -> Result<Vec<Usage>, Failure> {
    let mut rows = Vec::new();
    let mut accounts = Accounts::default();
    let mut unvisited: Vec<(TreePath, u32)> =
        paths.iter().rev().map(|path| (path.clone(), 0)).collect();
    while let Some((path, level)) = unvisited.pop() {
        let measured = store.find_source(&path).and_then(|found| {
            let is_listed = found.kind == FileKind::Directory && level < depth;
            let groups = measure(store, &path, &found, by_owner)?;
            let entries = if is_listed { store.entries(found.ino) } else { Ok(Vec::new()) };
            Ok((groups, entries.map_err(|status| Failure::status(path.display(), status))?))
        });
        let is_gone = || matches!(store.lookup(&path), Err(Status::NotFound));
        if measured.is_err() && level > 0 && is_gone() {
            continue;
        }
        let (groups, mut entries) = measured?;
        rows.extend(self::rows(path.display(), groups, &mut accounts));
        entries.retain(|entry| entry.attributes.kind == FileKind::Directory);
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        unvisited.extend(entries.iter().rev().map(|entry| (path.join(&entry.name), level + 1)));
    }
    Ok(rows)
}

/// The rows for one path, with the largest owner first.
pub(crate) fn rows(path: &str, groups: Groups, accounts: &mut Accounts) -> Vec<Usage> {
    let mut rows = Vec::from_iter(groups.into_iter().map(|(uid, totals)| Usage {
        path: path.into(),
        owner: uid.map(|uid| (uid, accounts.user(uid))),
        totals,
    }));
    rows.sort_by_key(|row| Reverse(row.totals.blocks));
    rows
}

fn measure(
    store: &Store,
    path: &TreePath,
    found: &Attributes,
    by_owner: bool,
) -> Result<Groups, Failure> {
    let group_of = |entry: &Attributes| by_owner.then_some(entry.uid);
    if found.kind != FileKind::Directory {
        return Ok([(group_of(found), with_entry(Totals::default(), found))].into());
    }
    if !by_owner && let Some(totals) = subtrees::totals(store, path, found.ino)? {
        return Ok([(None, totals)].into());
    }
    let mut groups = Groups::from([(group_of(found), Totals::default())]);
    let count = |entry: &Attributes| {
        let totals = groups.entry(group_of(entry)).or_default();
        *totals = with_entry(*totals, entry);
    };
    walk(store, found.ino, count).map_err(|status| Failure::status(path.display(), status))?;
    Ok(groups)
}

/// Adds one directory entry, excluding anything below it.
fn with_entry(mut totals: Totals, entry: &Attributes) -> Totals {
    let bytes = if entry.kind == FileKind::File { entry.size } else { 0 };
    totals.names += 1;
    totals.directories += u64::from(entry.kind == FileKind::Directory);
    totals.bytes = totals.bytes.saturating_add(bytes);
    totals.blocks = totals.blocks.saturating_add(entry.blocks);
    totals
}

/// Visits all entries of a subtree.
fn walk(store: &Store, root: InodeId, mut visit: impl FnMut(&Attributes)) -> Result<(), Status> {
    let mut unvisited = vec![root];
    while let Some(directory) = unvisited.pop() {
        let entries = match store.entries(directory) {
            Err(Status::NotFound | Status::Stale) => continue, // Removed concurrently.
            entries => entries?,
        };
        for entry in entries {
            visit(&entry.attributes);
            if entry.attributes.kind == FileKind::Directory {
                unvisited.push(entry.attributes.ino);
            }
        }
    }
    Ok(())
}

/// Formats a table with one row per path and owner.
pub(crate) fn text(usage: &[Usage], allocated: bool, by_owner: bool) -> String {
    let is_shown = [true, true, true, allocated || by_owner, by_owner, true];
    let select = |cells: [String; 6]| -> Vec<String> {
        cells.into_iter().zip(is_shown).filter_map(|(cell, shown)| shown.then_some(cell)).collect()
    };
    let head =
        select(["SIZE", "FILES", "DIRECTORIES", "ALLOCATED", "OWNER", "PATH"].map(String::from));
    let row = |Usage { path, owner, totals }: &Usage| {
        select([
            format::size_text(totals.bytes),
            (totals.names - totals.directories).to_string(),
            totals.directories.to_string(),
            format::size_text(totals.blocks.saturating_mul(512)),
            owner.as_ref().map(|(_, name)| name.clone()).unwrap_or_default(),
            path.clone(),
        ])
    };
    format::table(&[vec![head], usage.iter().map(row).collect()].concat())
}

/// `dfs du --json`.
pub(crate) fn json(usage: &[Usage]) -> Value {
    let row = |Usage { path, owner, totals }: &Usage| {
        let mut row = json!({
            "path": path,
            "bytes": totals.bytes,
            "allocated": 512 * totals.blocks,
            "files": totals.names - totals.directories,
            "directories": totals.directories,
        });
        if let Some((uid, name)) = owner {
            (row["uid"], row["owner"]) = (json!(uid), json!(name));
        }
        row
    };
    usage.iter().map(row).collect()
}
