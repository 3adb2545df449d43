//! `dfs du`: reports the size and file count of subtrees. The cluster computes the totals. The
//! command walks the tree only if the cluster is too full for that.

use dfs_client::Totals;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::format;
use crate::store::{Store, TreePath, subtrees};

/// The disk usage of one path.
pub struct Usage {
    path: String,
    totals: Totals,
}

/// Measures each path, which may be a directory or a file. A directory is followed by its
/// subdirectories down to `depth` levels, sorted by name.
pub fn usage(store: &Store, paths: &[TreePath], depth: u32) -> Result<Vec<Usage>, Failure> {
    let mut rows = Vec::new();
    let mut unvisited: Vec<(TreePath, u32)> =
        paths.iter().rev().map(|path| (path.clone(), 0)).collect();
    while let Some((path, level)) = unvisited.pop() {
        let measured = store.find_source(&path).and_then(|found| {
            let is_listed = found.kind == FileKind::Directory && level < depth;
            let totals = measure(store, &path, &found)?;
            let entries = if is_listed { store.entries(found.ino) } else { Ok(Vec::new()) };
            Ok((totals, entries.map_err(|status| Failure::status(path.display(), status))?))
        });
        let is_gone = || matches!(store.lookup(&path), Err(Status::NotFound));
        if measured.is_err() && level > 0 && is_gone() {
            continue;
        }
        let (totals, mut entries) = measured?;
        rows.push(Usage { path: path.display().to_string(), totals });
        entries.retain(|entry| entry.attributes.kind == FileKind::Directory);
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        unvisited.extend(entries.iter().rev().map(|entry| (path.join(&entry.name), level + 1)));
    }
    Ok(rows)
}

fn measure(store: &Store, path: &TreePath, found: &Attributes) -> Result<Totals, Failure> {
    if found.kind != FileKind::Directory {
        return Ok(with_entry(Totals::default(), found));
    }
    match subtrees::totals(store, path, found.ino)? {
        Some(totals) => Ok(totals),
        None => walk(store, found.ino).map_err(|status| Failure::status(path.display(), status)),
    }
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

/// Computes a subtree's totals by listing all its directories.
fn walk(store: &Store, root: InodeId) -> Result<Totals, Status> {
    let mut totals = Totals::default();
    let mut unvisited = vec![root];
    while let Some(directory) = unvisited.pop() {
        let entries = match store.entries(directory) {
            Err(Status::NotFound | Status::Stale) => continue, // Removed concurrently.
            entries => entries?,
        };
        for entry in entries {
            totals = with_entry(totals, &entry.attributes);
            if entry.attributes.kind == FileKind::Directory {
                unvisited.push(entry.attributes.ino);
            }
        }
    }
    Ok(totals)
}

/// Formats a table with one row per path.
pub fn text(usage: &[Usage]) -> String {
    let head = ["SIZE", "FILES", "DIRECTORIES", "PATH"].map(str::to_string).to_vec();
    let row = |Usage { path, totals }: &Usage| {
        vec![
            format::size_text(totals.bytes),
            (totals.names - totals.directories).to_string(),
            totals.directories.to_string(),
            path.clone(),
        ]
    };
    format::table(&[vec![head], usage.iter().map(row).collect()].concat())
}

/// `dfs du --json`.
pub fn json(usage: &[Usage]) -> Value {
    let row = |Usage { path, totals }: &Usage| {
        json!({
            "path": path,
            "bytes": totals.bytes,
            "allocated": 512 * totals.blocks,
            "files": totals.names - totals.directories,
            "directories": totals.directories,
        })
    };
    usage.iter().map(row).collect()
}
