//! Translates a local path inside a dfs mount to the corresponding path in the cluster.

use std::fs;
use std::path::{Component, Path, PathBuf};

use dfs_runtime::mountinfo::{self, MountEntry};

/// If the local `path` is inside a dfs mount, returns its absolute form and the corresponding path
/// in the cluster.
pub fn path_in_cluster(path: &str) -> Option<(PathBuf, String)> {
    let path = std::path::absolute(path).ok()?;
    let inside = inside(&mountinfo::read().ok()?, &path)?;
    Some((path, inside.to_string_lossy().into_owned()))
}

/// Whether `path` would be created inside a dfs mount, after following symbolic links and `..`.
pub fn leads_into_cluster(path: &Path) -> bool {
    let mut real = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_default().components() {
        match part {
            Component::ParentDir => _ = real.pop(),
            part => real.push(part),
        }
        real = fs::canonicalize(&real).unwrap_or(real);
    }
    mountinfo::read().is_ok_and(|mounts| inside(&mounts, &real).is_some())
}

/// If the working directory is inside a dfs mount, returns its path in the cluster.
pub fn working_directory_in_cluster() -> Option<PathBuf> {
    // Unlike getcwd(3), this also works in a directory that has been removed.
    let directory = fs::read_link("/proc/self/cwd").ok()?;
    inside(&mountinfo::read().ok()?, &directory)
}

/// Whether dfs is mounted at `point`, even if another mount hides it.
pub fn is_mounted(point: &Path) -> bool {
    mountinfo::read().unwrap_or_default().iter().any(|mount| mount.is_dfs() && mount.point == point)
}

fn inside(mounts: &[MountEntry], path: &Path) -> Option<PathBuf> {
    let mount = mountinfo::containing(mounts, path).filter(|mount| mount.is_dfs())?;
    let below = path.strip_prefix(&mount.point).ok()?;
    Some(mount.root.components().chain(below.components()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_the_mount_point() {
        let mounts = mountinfo::parse(
            b"1 0 8:1 / / rw - ext4 a rw\n2 1 0:5 / /m rw - fuse.dfs-mount dfs rw\n\
              3 1 0:5 /volumes/v /bind rw - fuse.dfs-mount dfs rw\n",
        );
        let inside = |path| Some(inside(&mounts, Path::new(path))?.display().to_string());
        assert_eq!(inside("/bind").as_deref(), Some("/volumes/v"));
        assert_eq!(inside("/bind/a").as_deref(), Some("/volumes/v/a"));
        assert_eq!(inside("/m/a/b").as_deref(), Some("/a/b"));
        assert_eq!(inside("/m").as_deref(), Some("/"));
        assert_eq!(inside("/a"), None);
    }
}
