//! The state of each dfs mount on this machine, for `dfs doctor`.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use dfs_runtime::discovery::mount_identity::{cluster_of, own_process_of};
use dfs_runtime::discovery::mounted::working_mount;
use dfs_runtime::mountinfo::{self, MountEntry};
use dfs_runtime::text::read_lossy;

use super::job::parallel::{UNLIMITED, parallel};
use crate::failure::{error_text, short_list};
use crate::host::mount_requirements::{Finding, note, problem};
use crate::names::printable;

/// Returns one finding for each mount together with its bind mounts.
pub(crate) fn check() -> Vec<Finding> {
    let table = mountinfo::read().unwrap_or_default();
    let mut by_device = BTreeMap::<u32, Vec<MountEntry>>::new();
    for mount in table.iter().filter(|mount| mount.is_dfs()) {
        if mountinfo::containing(&table, &mount.point) == Some(mount) {
            by_device.entry(mount.minor).or_default().push(mount.clone());
        }
    }
    parallel(by_device.into_values(), UNLIMITED, |mounts| state(&mounts))
}

fn state(mounts: &[MountEntry]) -> Finding {
    let points =
        Vec::from_iter(mounts.iter().map(|it| printable(&it.point.to_string_lossy()).to_string()));
    let (mount, subject) = (&mounts[0], format!("the mount at {}", short_list(&points)));
    let point = shlex::try_quote(&points[0]).unwrap_or_default();
    let stopped = own_process_of(mount).filter(|(pid, _)| {
        read_lossy(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains("\nState:\tT"))
    });
    let (fault, fix) = match (stopped, cluster_of(mount)) {
        (Some((pid, _)), _) => ("is suspended".to_string(), format!("kill -CONT {pid}")),
        (_, Ok(Some(cluster))) => {
            return Finding::Passed(format!("{subject} is running, for cluster {cluster}"));
        }
        (_, Ok(None)) => return Finding::Passed(format!("{subject} is running an old release")),
        (_, Err(error)) => match error.kind() {
            ErrorKind::PermissionDenied => {
                return Finding::Passed(format!("{subject} is private to another user"));
            }
            ErrorKind::NotConnected | ErrorKind::ConnectionAborted => (
                "has crashed".to_string(),
                format!("cd / && dfs umount {point} # then mount again"),
            ),
            _ => (format!("does not answer ({})", error_text(&error)), "pgrep -a dfs-mount".into()),
        },
    };
    // Somebody else's broken mount does not make this machine unfit for a node or a mount.
    match working_mount() {
        Ok(Some(here)) if here.minor == mount.minor => problem(format!("{subject} {fault}"), fix),
        _ => note(format!("{subject} {fault}"), fix),
    }
}
