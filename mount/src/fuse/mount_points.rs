//! Finds how a caller's mounts restrict its access to this file system.
//!
//! The state is global, because a process serves one mount.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Mutex;

use dfs_proto::types::Name;
use dfs_runtime::mountinfo::MountEntry;

/// Each directory costs a query.
const DIRECTORIES_MAX: usize = 1024;

/// The superblock's `major:minor`.
static DEVICE: Mutex<String> = Mutex::new(String::new());

pub(crate) fn set_device(device: &str) {
    *DEVICE.lock().expect("no holder panics") = device.into();
}

/// The paths in the cluster of the roots of the read-only mounts. If they are too many, the
/// cluster's root stands for them.
pub(super) fn read_only_roots(table: &[MountEntry]) -> Vec<Vec<Name>> {
    let device = DEVICE.lock().expect("no holder panics");
    let mounts = table.iter().filter(|it| it.is_read_only() && it.device() == *device);
    let roots = BTreeSet::from_iter(mounts.map(|it| names(&it.root).unwrap_or_default()));
    if roots.len() > DIRECTORIES_MAX { vec![Vec::new()] } else { Vec::from_iter(roots) }
}

fn names(path: &Path) -> Option<Vec<Name>> {
    path.iter().skip(1).map(|it| Name::new(it.as_bytes()).ok()).collect()
}

/// The paths in the cluster of the visible directories that have a mount point below them. `None`
/// if they are too many, or if the mount table lacks this file system, as after a chroot into it.
pub(super) fn directories_above(table: &[MountEntry]) -> Option<Vec<Vec<Name>>> {
    let device = DEVICE.lock().expect("no holder panics").clone();
    let own =
        BTreeMap::from_iter(table.iter().filter(|it| it.device() == device).map(|it| (it.id, it)));
    let mut directories = BTreeSet::new();
    for inner in table {
        let Some(outer) = own.get(&inner.parent) else { continue };
        for directory in inner.point.strip_prefix(&outer.point).ok()?.ancestors().skip(1) {
            directories.insert(outer.root.join(directory));
            if directories.len() > DIRECTORIES_MAX {
                return None;
            }
        }
    }
    if own.is_empty() { None } else { directories.iter().map(|path| names(path)).collect() }
}
