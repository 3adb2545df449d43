//! `dfs sync`: waits until the buffered writes of all mounts are replicated.
//!
//! The cluster does not know about writes that a mount has already lost, for example in a crash.
//! The command therefore also asks this user's mounts on this machine, with a directory fsync.

use std::fs::File;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use dfs_proto::types::ClusterId;
use dfs_runtime::discovery::fuse_server::serves;
use dfs_runtime::discovery::published::published_by;
use dfs_runtime::mountinfo::{self, MountEntry};

use crate::failure::Failure;
use crate::host::process::{pids, program_name};
use crate::store::Store;

pub(crate) fn run(store: &Store, timeout: Duration) -> Result<(), Failure> {
    store.sync()?;
    // Ask all of them, so that one call reports every loss.
    let results = local_mounts(store.map()?.cluster).into_iter().map(|mount| {
        let what = format!("sync: recent writes to {} may be lost", mount.point.display());
        with_timeout(timeout, move || File::open(mount.point)?.sync_all())
            .map_err(|error| Failure::local(what, &error))
    });
    Vec::from_iter(results).into_iter().collect()
}

/// Uses a thread, because a call to a stopped mount has no timeout.
pub(crate) fn with_timeout(
    timeout: Duration,
    sync: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let (sender, result) = mpsc::channel();
    let sync = move || sender.send(sync());
    std::thread::Builder::new().name("sync".into()).spawn(sync)?;
    result.recv_timeout(timeout).map_err(|_| io::ErrorKind::TimedOut)?
}

/// The topmost visible directories of each mount of the cluster: its root, or else bind mounts.
fn local_mounts(cluster: ClusterId) -> Vec<MountEntry> {
    let is_dfs = |pid: &u32| program_name(*pid).is_some_and(|name| name.contains("dfs"));
    let is_client = |pid: &u32| published_by(*pid).is_some_and(|(found, _)| found == cluster);
    let processes = Vec::from_iter(pids().filter(is_dfs).filter(is_client));
    let all = mountinfo::read().unwrap_or_default();
    let is_visible =
        |mount: &&MountEntry| mountinfo::containing(&all, &mount.point) == Some(*mount);
    let mut mounts =
        Vec::from_iter(all.iter().filter(|it| it.is_fuse()).filter(is_visible).cloned());
    mounts.sort_by_key(|mount| (mount.minor, mount.root.clone()));
    mounts
        .dedup_by(|mount, above| mount.minor == above.minor && mount.root.starts_with(&above.root));
    mounts.retain(|mount| processes.iter().any(|pid| serves(*pid, mount)));
    mounts
}
