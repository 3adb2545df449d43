//! Tells which cluster a mount shows, and which nodes the mount table lists for it.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{io, slice, thread};

use dfs_proto::types::{Address, ClusterId};
use dfs_proto::{address, limits};

use super::cluster_record::{LocalCluster, own_dfs_processes};
use super::fuse_server::serves;
use super::published::published_by;
use crate::mountinfo::MountEntry;
use crate::timeout::Timeout;

/// The extended attribute in which a mount shows its cluster's ID. Linux checks no permissions for
/// the `system` prefix, so reading it needs no attributes, and works while the cluster is down.
pub const CLUSTER_ATTRIBUTE: &CStr = c"system.dfs.cluster";

/// Returns the clusters that root has mounted. Other users' mounts are not trusted, since they
/// could point anywhere.
pub(super) fn mounted_by_root(table: &[MountEntry]) -> Vec<LocalCluster> {
    let sources: BTreeSet<Vec<Address>> =
        root_owned_mounts(table).filter_map(|(_, nodes)| nodes).collect();
    let cluster = |nodes| LocalCluster { nodes, secrets: BTreeSet::new() };
    sources.into_iter().map(cluster).collect()
}

/// Returns root's dfs mount points, each with the node addresses from its source field.
pub(super) fn root_owned_mounts(
    table: &[MountEntry],
) -> impl Iterator<Item = (&Path, Option<Vec<Address>>)> {
    table.iter().filter(|mount| mount.is_dfs() && mount.user() == Some(0)).map(|mount| {
        // Require a port, because a bare name could be an arbitrary `-o fsname=`.
        let addresses = mount.source.split(',').map(|text| address::parse(text, None).ok());
        (mount.point.as_path(), addresses.collect())
    })
}

/// The nodes that the mount table lists for `mount`, if root has mounted it.
pub fn listed_nodes(mount: &MountEntry) -> Vec<Address> {
    mounted_by_root(slice::from_ref(mount)).pop().unwrap_or_default().nodes
}

/// The process that serves a mount, and its cluster, if the current user can see them.
pub fn own_process_of(mount: &MountEntry) -> Option<(u32, ClusterId)> {
    let pids = own_dfs_processes().filter_map(|path| path.file_name()?.to_str()?.parse().ok());
    pids.filter(|pid| serves(*pid, mount)).find_map(|pid| Some((pid, published_by(pid)?.0)))
}

/// The cluster that a mount serves. `None` if its process is out of sight, and of a release without
/// [`CLUSTER_ATTRIBUTE`].
pub fn cluster_of(mount: &MountEntry) -> io::Result<Option<ClusterId>> {
    // The record can be read even while the process is stopped.
    if let Some((_, cluster)) = own_process_of(mount) {
        return Ok(Some(cluster));
    }
    match ask(mount, CLUSTER_ATTRIBUTE.into()) {
        Ok(text) => Ok(u128::from_str_radix(&text, 16).ok().map(ClusterId)),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODATA | libc::ENOTSUP)) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Reads a virtual attribute on another thread, because a call to a stopped mount has no timeout.
pub(super) fn ask(mount: &MountEntry, name: CString) -> io::Result<String> {
    let (sender, answer) = crossbeam_channel::bounded(1);
    let point = mount.point.clone();
    thread::Builder::new().spawn(move || sender.send(read_attribute(&point, &name)))?;
    Timeout::new(limits::OP_TIMEOUT).receive(&answer).ok_or(io::ErrorKind::TimedOut)?
}

#[expect(unsafe_code, reason = "a system call")]
fn read_attribute(point: &Path, name: &CStr) -> io::Result<String> {
    let path = CString::new(point.as_os_str().as_bytes())?;
    let mut value = vec![0u8; 64 << 10]; // Linux allows no longer value.
    let name = name.as_ptr();
    // SAFETY: both strings end with NUL, and the length is that of the buffer.
    let length =
        unsafe { libc::getxattr(path.as_ptr(), name, value.as_mut_ptr().cast(), value.len()) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    Ok(String::from_utf8_lossy(&value[..length]).into_owned())
}
