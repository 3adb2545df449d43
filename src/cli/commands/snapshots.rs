//! `dfs snapshot` without a name: lists directory snapshots and how much space each one retains.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::time::Duration;

use dfs_client::Client;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Timestamp};
use dfs_proto::wire::namespace::{
    DirectoryEntry, Query, QueryReply, SnapshotSize, Totals, WithSnapshots,
};
use dfs_proto::wire::snapshots::{Comparison, SNAPSHOT_BATCH_MAX};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::interrupt;
use crate::names::printable;
use crate::output::format;
use crate::store::{Store, TreePath, require_directory};

/// Units of [`Totals::blocks`].
const BLOCK_BYTES: u64 = 512;
/// Maximum number of attempts to measure a directory whose snapshots keep being removed.
const ATTEMPTS_MAX: u32 = 3;

/// One row of the listing.
pub(crate) struct Snapshot {
    pub path: String,
    /// `None` if a user without a key may not read the snapshot.
    pub totals: Option<Totals>,
    /// Bytes that are no longer in the live directory, if known. Other snapshots may share them.
    pub retained: Option<u64>,
    /// The metadata that taking the snapshot added, if known.
    pub metadata: Option<u64>,
    pub age: Duration,
    pub is_partial: bool,
}

/// Lists all snapshots, or only those in the subtree `below`.
pub(crate) fn list(store: &Store, below: Option<&TreePath>) -> Result<Vec<Snapshot>, Failure> {
    if let Some(path) = below {
        require_directory(path, store.find_source(path)?)?;
    }
    let client = store.client();
    let now = store.cluster_time();
    let now = now.map_err(|status| Failure::status("snapshots", status))?;
    let prefix = below.map(|path| path.absolute().display().trim_end_matches('/').to_string());
    let is_wanted = |path: &str| {
        let rest = prefix.as_deref().map_or(Some("/"), |prefix| path.strip_prefix(prefix));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let mut all = Vec::new();
    let mut after = InodeId(0);
    loop {
        let found = match client.query(Query::Snapshots(after)) {
            Ok(QueryReply::Snapshots(found)) => found,
            other => {
                let status = other.err().unwrap_or(Status::Malformed);
                return Err(Failure::status("cannot list snapshots", status));
            }
        };
        let Some(last) = found.last() else { break };
        after = last.snapshots;
        for item in found.into_iter().filter(|item| is_wanted(&item.path)) {
            match list_directory(store, &item, now) {
                Err(Status::NotFound | Status::Stale) => {} // Removed concurrently.
                rows => all.extend(rows.map_err(|status| Failure::status(&item.path, status))?),
            }
        }
    }
    all.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(all)
}

/// Lists the snapshots of one directory. Changes that mounts have not flushed are not considered.
fn list_directory(
    store: &Store,
    item: &WithSnapshots,
    now: Timestamp,
) -> Result<Vec<Snapshot>, Status> {
    let mut entries = store.entries(item.snapshots)?;
    entries.sort_by_key(|entry| entry.attributes.ctime);
    let mut rows = Vec::new();
    // Each snapshot is measured relative to the previous one, so start over if any was removed
    // meanwhile.
    for _ in 0..ATTEMPTS_MAX {
        rows = measure(store.client(), item, &entries, now)?;
        let left = store.entries(item.snapshots)?;
        let left: BTreeSet<InodeId> = left.iter().map(|entry| entry.attributes.ino).collect();
        let count = entries.len();
        entries.retain(|entry| left.contains(&entry.attributes.ino));
        if entries.len() == count {
            break;
        }
    }
    Ok(rows)
}

/// Measures the snapshots of one directory. `entries` must be sorted oldest first.
fn measure(
    client: &Client,
    item: &WithSnapshots,
    entries: &[DirectoryEntry],
    now: Timestamp,
) -> Result<Vec<Snapshot>, Status> {
    let roots: Vec<InodeId> = entries.iter().map(|entry| entry.attributes.ino).collect();
    let sizes = sizes(client, &roots)?;
    let retained = compare_on_leader(client, &roots, item.directory)?;
    let mut images = BTreeSet::new();
    let mut rows = Vec::new();
    for (DirectoryEntry { name, attributes: root, .. }, size) in entries.iter().zip(sizes) {
        let totals = match size.totals.map_or_else(|| client.totals_at(root.ino), Ok) {
            Err(Status::NotFound | Status::Stale) => continue,
            totals => totals?,
        };
        let blocks = retained[&root.ino];
        let image_bytes = if images.insert(size.image) {
            size.image_bytes
        } else {
            size.image_bytes.and(Some(0))
        };
        rows.push(Snapshot {
            path: format!("{}/.snap/{name}", item.path.trim_end_matches('/')),
            totals: Some(totals),
            retained: Some(blocks.min(totals.blocks).saturating_mul(BLOCK_BYTES)),
            metadata: image_bytes.map(|bytes| bytes + size.root_bytes),
            age: Duration::from_secs(now.seconds.saturating_sub(root.ctime.seconds).max(0) as u64),
            is_partial: root.xattrs.has(XattrFlags::PARTIAL),
        });
    }
    Ok(rows)
}

fn sizes(client: &Client, roots: &[InodeId]) -> Result<Vec<SnapshotSize>, Status> {
    let mut all = Vec::new();
    for batch in roots.chunks(SNAPSHOT_BATCH_MAX) {
        match client.query(Query::SnapshotSizes(batch.to_vec()))? {
            QueryReply::SnapshotSizes(sizes) if sizes.len() == batch.len() => all.extend(sizes),
            _ => return Err(Status::Malformed),
        }
    }
    Ok(all)
}

/// Returns the blocks that each snapshot retains. See [`dfs_proto::wire::snapshots`].
fn compare_on_leader(
    client: &Client,
    roots: &[InodeId],
    live: InodeId,
) -> Result<BTreeMap<InodeId, u64>, Status> {
    let mut previous = None;
    let start = |&root| Comparison::new(root, [previous.replace(root), Some(root)], Some(live));
    let mut pending: Vec<Comparison> = roots.iter().map(start).collect();
    let mut changes = BTreeMap::<InodeId, i128>::new();
    while !pending.is_empty() {
        interrupt::check()?;
        let batch = pending.split_off(pending.len().saturating_sub(SNAPSHOT_BATCH_MAX));
        let QueryReply::Compared(compared) = client.query(Query::Compare(batch))? else {
            return Err(Status::Malformed);
        };
        pending.extend(compared.pending);
        for (root, change) in compared.changes {
            *changes.entry(root).or_default() += i128::from(change);
        }
    }
    let mut total = 0;
    let totals = roots.iter().map(|root| {
        total += changes.get(root).unwrap_or(&0);
        // Concurrent changes to the live directory can make the total negative.
        (*root, u64::try_from(total).unwrap_or(0))
    });
    Ok(totals.collect())
}

/// The output of `dfs snapshot`. The `METADATA` column appears only on a terminal, because scripts
/// rely on the path being the fourth and last column. When the column is omitted, the header shows
/// the total metadata size instead.
pub(crate) fn text(all: &[Snapshot]) -> String {
    let has_column = io::stdout().is_terminal();
    let mut head = ["SIZE", "ONLY THERE", "AGE"].map(str::to_string).to_vec();
    head.extend(has_column.then(|| "METADATA".to_string()));
    head.push(match all.iter().filter_map(|snapshot| snapshot.metadata).sum() {
        total @ 1.. if !has_column => {
            format!("PATH  (total metadata: {})", format::size_text(total))
        }
        _ => "PATH".to_string(),
    });
    let row = |Snapshot { path, totals, retained, metadata, age, is_partial }: &Snapshot| {
        let note = if *is_partial { "  (missing changes from an unresponsive mount)" } else { "" };
        let size = |bytes: Option<u64>| bytes.map_or("-".to_string(), format::size_text);
        let mut cells = [totals.map(|it| it.bytes), *retained].map(size).to_vec();
        cells.push(format::duration_text(*age));
        cells.extend(has_column.then(|| size(*metadata)));
        // Any user can name a snapshot, and must not be able to forge rows.
        cells.push(printable(path) + note);
        cells
    };
    format::table(&[vec![head], all.iter().map(row).collect()].concat())
}

/// The output of `dfs snapshot --json`.
pub(crate) fn json(all: &[Snapshot]) -> Value {
    let item = |Snapshot { path, totals, retained, metadata, age, is_partial }: &Snapshot| {
        json!({
            "path": path,
            "bytes": totals.map(|it| it.bytes),
            "files": totals.map(|it| it.names - it.directories),
            "only_there": retained,
            "metadata_bytes": metadata,
            "age_seconds": age.as_secs(),
            "complete": !is_partial,
        })
    };
    all.iter().map(item).collect()
}
