//! The mount's part in the shutdown order of `examples/deploy/dfs-fstab-generator`.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::fuse::remote::Remote;

/// Where systemd tracks processes: with cgroup v2, in hybrid mode, and with cgroup v1.
const HIERARCHIES: [&str; 3] =
    ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"];
/// Where the units of fstab entries and of the administrator are.
const UNIT_DIRECTORIES: [&str; 2] = ["/run/systemd/generator", "/etc/systemd/system"];

/// Whether this machine is stopping its programs, which may still write to the mount.
pub(super) fn is_shutting_down() -> bool {
    Path::new("/run/dfs-shutdown").exists()
}

/// Marks this mount in `dfs sessions`. On a saver, dfs-node.service waits while it sees the mark.
pub(super) fn report_shutdown(remote: &Remote, point: &Path, is_shutting_down: bool) {
    let mut description = dfs_runtime::own_description::own_description(Some(point));
    if is_shutting_down {
        description.program += " (shutting down)";
    }
    remote.run(|server, _| server.fs.set_description(description));
}

/// Moves this process into the mount point's unit, if it has one. In the login that ran `mount`,
/// it would be stopped before the programs that use it. systemd has no call for this.
pub(super) fn join_mount_unit(point: &Path) {
    let unit = unit_name(point);
    let namespace = |process| fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if namespace("1") != namespace("self") || cgroups.lines().any(|line| line.ends_with(&unit)) {
        return;
    }
    let is_configured = UNIT_DIRECTORIES.iter().any(|it| Path::new(it).join(&unit).exists());
    for slice in HIERARCHIES.map(|root| Path::new(root).join("system.slice")) {
        let cgroup = slice.join(&unit);
        if is_configured {
            // systemd creates it only when it runs a command for the unit.
            let _ = fs::create_dir(&cgroup);
        }
        if cgroup.exists()
            && let Err(error) = fs::write(cgroup.join("cgroup.procs"), "0")
        {
            tracing::warn!(%error, "cannot join {unit}; a shutdown may stop this mount early");
        }
    }
}

/// Escapes a canonical path as in systemd.unit(5).
fn unit_name(point: &Path) -> String {
    let escape = |(index, &byte): (usize, &u8)| match byte {
        b'/' => "-".to_string(),
        b'.' if index > 0 => ".".to_string(),
        _ if byte.is_ascii_alphanumeric() || b":_".contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    String::from_iter(point.as_os_str().as_bytes().iter().skip(1).enumerate().map(escape))
        + ".mount"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_units_like_systemd_escape() {
        assert_eq!(unit_name(Path::new("/mnt/dfs")), "mnt-dfs.mount");
        assert_eq!(unit_name(Path::new("/.a-b/.c é_:")), r"\x2ea\x2db-.c\x20\xc3\xa9_:.mount");
    }
}
