//! Forks and snapshots, compared with their equivalents on a local file system.

mod differential;
mod observe;
mod sandbox_example;
mod snapshots;

use std::path::Path;

use dfs_test_support::{Cluster, Options};

/// Starts a single node at the newest protocol level.
fn start_cluster() -> Cluster {
    Cluster::start_with(1, Options { extra: vec!["--one-release"], ..Options::default() })
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}
