//! Gets the stores of programs that are still running into a job's last save.
//!
//! Dirty pages of a shared file need no write delegation, so a snapshot does not recall them, and
//! the unmount would write them back too late. The helpers therefore do that before the save.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_client::Client;
use dfs_proto::wire::mount_risks::MountState;
use dfs_proto::wire::patience::REVOKE_AFTER;
use dfs_runtime::text::read_lossy;
use dfs_runtime::timeout::Timeout;

use super::connections::Connections;
use super::parallel::{UNLIMITED, parallel, print_status};
use super::protocol::{JobSpec, Reply, Request};
use crate::commands::mount_risks;
use crate::failure::Failure;
use crate::host::process::pids;
use crate::interrupt;

const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Has all mounts write their mapped pages back. Returns the names of those that have not within
/// the default grace period.
pub(crate) fn write_back_everywhere(
    job: &JobSpec,
    client: &Client,
) -> Result<Option<String>, Failure> {
    let mut timeout = Timeout::new(REVOKE_AFTER).with_step(REVOKE_AFTER);
    let mut done = Vec::new();
    let mut has_tried = false;

    loop {
        let mut mounts = mount_risks::list(client).map_err(|it| Failure::status("save", it))?;
        mounts.retain(|mount| {
            mount.state == MountState::Mapping
                && mount.process.as_ref().is_none_or(|process| !done.contains(process))
        });
        let Some(names) = mount_risks::names(&mounts) else { return Ok(None) };
        if timeout.is_over() {
            return Ok(Some(names));
        }
        if std::mem::replace(&mut has_tried, true) {
            print_status("dfs", &format!("waiting for the mapped files of {names}"));
            interrupt::pause(RETRY_DELAY)?;
        }

        let connected = Connections::open(job, &[])?.connected;
        let replies = parallel(connected, UNLIMITED, |(name, mut session)| {
            let reply = session.request(&Request::WriteBack);
            let _ = session.close();
            reply.inspect_err(|why| print_status(&name, why))
        });
        for reply in replies {
            if let Ok(Reply::WrittenBack(processes)) = reply {
                done.extend(processes);
            }
        }
    }
}

/// Writes back the dirty pages of the mount at `point`. Blocks while that mount is stopped.
pub(crate) fn write_back(point: &Path) -> io::Result<()> {
    let root = File::open(point)?;
    // This finds every page, but on FUSE only an fsync of its file is sure to wait for it.
    nix::unistd::syncfs(&root)?;

    for path in shared_mappings().iter().filter(|path| path.starts_with(point)) {
        // It may have been removed since it was mapped.
        if let Ok(file) = File::open(path) {
            file.sync_all()?;
        }
    }
    root.sync_all()
}

/// The files that the visible processes have mapped with `MAP_SHARED`.
fn shared_mappings() -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();
    for maps in pids().filter_map(|pid| read_lossy(format!("/proc/{pid}/maps")).ok()) {
        let is_shared = |line: &&str| line.split(' ').nth(1).is_some_and(|it| it.ends_with('s'));
        let lines = maps.lines().filter(is_shared);
        paths.extend(lines.filter_map(|line| Some(PathBuf::from(&line[line.find('/')?..]))));
    }
    paths
}
