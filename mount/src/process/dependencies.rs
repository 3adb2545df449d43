//! Finds the files of this process that are stored in the mount that it is about to serve.
//!
//! The process would deadlock on them: on a page of its program that it has just invalidated, on a
//! log line written under the server's lock, or on closing a descriptor when it is killed.

use std::fs;
use std::path::{Path, PathBuf};

use dfs_runtime::mountinfo::MountEntry;
use dfs_runtime::text::read_lossy;

use super::mounting::cached_status;

/// Fails if this process has a file of `mount` mapped or open, or if one of `paths`, which it will
/// open again, leads through it. Leaves the working directory if that is in the mount.
pub(super) fn check(mount: &MountEntry, paths: &[Option<&Path>]) -> Result<(), String> {
    // This sends no request to the mount, which may be dead.
    let is_inside = |path: &Path| {
        cached_status(path, 0)
            .is_some_and(|it| (it.stx_dev_major, it.stx_dev_minor) == (mount.major, mount.minor))
    };
    let maps = read_lossy("/proc/self/maps").unwrap_or_default();
    let device = format!("{:02x}:{:02x}", mount.major, mount.minor);
    let mapped = maps.lines().filter(|line| line.split(' ').nth(3) == Some(&device));
    let mapped = mapped.filter_map(|line| Some(PathBuf::from(&line[line.find('/')?..])));
    let descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open = descriptors.map(|entry| entry.path()).filter(|link| is_inside(link));
    let open = open.filter_map(|link| fs::read_link(link).ok());
    let named = paths.iter().flatten().filter_map(|path| std::path::absolute(path).ok());
    let named = named.filter(|path| path.ancestors().any(is_inside));
    if let Some(file) = mapped.chain(open).chain(named).next() {
        return Err(format!(
            "this process would depend on itself for {}; use a file outside the mount",
            file.display()
        ));
    }
    if is_inside(Path::new(".")) {
        std::env::set_current_dir("/").map_err(|error| format!("cannot enter /: {error}"))?;
    }
    Ok(())
}
