//! Estimates whether a save fits into a cluster: before a restore, and right after the save, while
//! the files are still in memory.

use std::io::{self, Write};

use dfs_client::Space;
use dfs_proto::cluster::capacity::overwrite_headroom;
use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::compression;
use dfs_proto::types::{ROOT, Replicas};

use super::check::{self, Depth, Summary};
use super::forks::Forks;
use super::format::Manifest;
use super::repository::Repository;
use super::restore::Options;
use crate::failure::Failure;
use crate::output::format::size_text;
use crate::store::Store;

/// The memory that an inode typically takes.
const INODE_BYTES: u64 = 384;

/// The space for a save's uncompressed data, if entries without a replica count get `replicas`.
pub fn data_bytes(summary: &Summary, replicas: Replicas, map: &ClusterMap) -> u64 {
    let parts = summary.stored_by_replicas.iter();
    parts.map(|(count, bytes)| count.unwrap_or(replicas).charge(*bytes, map)).sum()
}

/// Warns if a save may not fit into its own cluster, which had this `space` and this `saving` from
/// compression. A restore cannot rebuild every kind of shared metadata, and a flawed save can have
/// data that the cluster never held at the same time.
pub fn warning(
    repository: &Repository,
    save: &Manifest,
    space: Space,
    saving: u64,
    map: &ClusterMap,
) -> Option<String> {
    let inodes_max = space.inodes + space.inodes_available.min(space.available / INODE_BYTES);
    if save.flaw.is_none() && save.snapshots.is_empty() && save.top.files <= Some(inodes_max) {
        return None;
    }
    let (mut packs, _) = repository.packs_of(save);
    let snapshots = check::snapshots(&mut packs, save, &[]);
    let inodes = Forks::find(&mut packs, &save.top, &snapshots.entries).inodes();
    let summary = save
        .flaw
        .as_ref()
        .map(|_| check::check(&mut packs, &save.top, &snapshots, "", Depth::Existence));
    let bytes =
        data_bytes(&summary.unwrap_or_default(), Replicas::default(), map).saturating_sub(saving);
    let (needed, room) = if bytes > space.capacity {
        (size_text(bytes), size_text(space.capacity))
    } else if inodes > inodes_max + overwrite_headroom(space.capacity) / INODE_BYTES {
        (format!("{inodes} inodes"), inodes_max.to_string())
    } else {
        return None;
    };
    Some(format!(
        "may not fit into this cluster again: it needs {needed}, and there is room for {room}; \
         remove files, forks or snapshots, or add memory"
    ))
}

/// Fails early if a restore of `stored` bytes cannot fit. Turns compression on if the save needs it.
pub fn check_space(
    store: &Store,
    save: &Manifest,
    stored: u64,
    inodes: u64,
    options: &Options,
) -> Result<(), Failure> {
    let Space { capacity, available, inodes_available, .. } = store.space()?;
    // An empty cluster lets a restore exceed the usual limits, as writers may have done.
    let (bytes_max, inodes_max) = match store.entries(ROOT).is_ok_and(|root| root.is_empty()) {
        true => (capacity + capacity / 8, inodes_available.saturating_mul(2)),
        false => (available, inodes_available),
    };
    // Records and rounding can take as much space as the data itself.
    let compresses =
        options.compress || save.compressed && stored + inodes * INODE_BYTES > available / 2;
    store.client().set_compression(compresses);
    let smallest = if compresses { stored / compression::RATIO_MAX as u64 } else { stored };
    let (needed, free) = (size_text(stored), size_text(available));
    if smallest <= bytes_max && (options.ignores_inodes || inodes <= inodes_max) {
        if compresses && stored > available {
            let warning = format!("the save fits only if its {needed} compress to {free}");
            let _ = writeln!(io::stderr(), "dfs: warning: {warning}");
        }
        return Ok(());
    }
    Err(Failure::new(format!(
        "the save needs {needed} and {inodes} inodes, but only {free} and {inodes_available} \
         inodes are free; start more nodes, {}or restore only part of it",
        if compresses { "" } else { "try --compress, " },
    )))
}
