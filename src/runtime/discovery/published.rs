//! Reads the discovery record of one process; see `cluster_record.rs`.

use std::fs;
use std::path::PathBuf;

use dfs_proto::types::ClusterId;

use super::cluster_record::read;

/// The cluster and the secret file that a node or mount of the current user has published.
pub fn published_by(pid: u32) -> Option<(ClusterId, PathBuf)> {
    let mut files = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let (text, _) = files.find_map(|file| read(&file.path()))?;
    let mut lines = text.lines();
    Some((ClusterId(u128::from_str_radix(lines.next()?, 16).ok()?), lines.next()?.into()))
}
