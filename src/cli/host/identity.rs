//! The host name and unique identity of the local machine.

use std::fs;

use dfs_runtime::text::read_lossy;

pub(crate) fn host_name() -> String {
    read("/proc/sys/kernel/hostname")
}

/// Returns a string that identifies this machine, even among machines with the same host name.
pub(crate) fn identity() -> String {
    format!("{} {}", host_name(), read("/etc/machine-id"))
}

/// Identifies this process's namespace of the given kind, such as `mnt`, across machines and boots.
pub(crate) fn namespace_id(kind: &str) -> String {
    let namespace = fs::read_link(format!("/proc/self/ns/{kind}")).unwrap_or_default();
    format!("{} {}", boot_id(), namespace.display())
}

pub(crate) fn boot_id() -> String {
    read("/proc/sys/kernel/random/boot_id")
}

fn read(path: &str) -> String {
    read_lossy(path).unwrap_or_default().trim().to_string()
}
