//! Translates a local path inside a dfs mount to the corresponding path in the cluster.

use std::path::{Component, Path, PathBuf};
use std::{env, fs};

use dfs_proto::types::ClusterId;
use dfs_runtime::internal::cluster_of;
use dfs_runtime::mountinfo::{self, MountEntry};

/// How many symbolic links Linux follows in one path.
const LINKS_MAX: u32 = 40;

/// If the local `path` is inside a dfs mount, returns its absolute form and the corresponding path
/// in the cluster.
pub fn path_in_cluster(path: &str) -> Option<(PathBuf, String)> {
    let path = std::path::absolute(path).ok()?;
    let inside = inside(&mountinfo::read().ok()?, &path)?;
    Some((path, inside.to_string_lossy().into_owned()))
}

/// The cluster of the dfs mount that holds the canonical `path`, if that can be found out.
pub fn cluster_at(path: &Path) -> Option<ClusterId> {
    cluster_of(mountinfo::containing(&mountinfo::read().ok()?, path)?).ok()?
}

/// Whether `path` would be created inside a dfs mount, after following symbolic links and `..`.
pub fn leads_into_cluster(path: &Path) -> bool {
    mountinfo::read().is_ok_and(|mounts| inside(&mounts, &real_path(path)).is_some())
}

/// Like [`fs::canonicalize`], for a path that need not exist.
pub fn real_path(path: &Path) -> PathBuf {
    let mut real = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_default().components() {
        match part {
            Component::ParentDir => _ = real.pop(),
            part => real.push(part),
        }
        real = fs::canonicalize(&real).unwrap_or(real);
    }
    real
}

/// A local path that leads into a dfs mount.
pub struct MountedPath {
    pub mount: MountEntry,
    /// The leading components, as they were written, that reach the mount.
    pub entrance: PathBuf,
    /// The corresponding path in the mount's cluster.
    pub in_cluster: PathBuf,
}

impl MountedPath {
    /// Follows symbolic links on the way to the mount, but makes no call to the mount itself, which
    /// may hang.
    pub fn find(mounts: &[MountEntry], path: &Path) -> Option<MountedPath> {
        let mut real = if path.is_absolute() { PathBuf::new() } else { env::current_dir().ok()? };
        let mut entrance = PathBuf::new();
        let mut parts = path.components();
        let mut links_left = LINKS_MAX;
        while inside(mounts, &real).is_none() {
            let part = parts.next()?;
            entrance.push(part);
            descend(mounts, &mut real, part, &mut links_left)?;
        }
        real.extend(parts);
        let mount = mountinfo::containing(mounts, &real)?.clone();
        Some(MountedPath { mount, entrance, in_cluster: inside(mounts, &real)? })
    }
}

/// Appends `part` to `real`, and resolves it if it is a symbolic link outside dfs.
fn descend(
    mounts: &[MountEntry],
    real: &mut PathBuf,
    part: Component,
    links_left: &mut u32,
) -> Option<()> {
    match part {
        Component::ParentDir => _ = real.pop(),
        Component::CurDir => {}
        part => real.push(part),
    }
    if inside(mounts, real).is_none()
        && let Ok(target) = fs::read_link(&real)
    {
        *links_left = links_left.checked_sub(1)?;
        real.pop();
        target.components().try_for_each(|part| descend(mounts, real, part, links_left))?;
    }
    Some(())
}

/// A working directory inside a dfs mount.
pub struct WorkingDirectory {
    mounts: Vec<MountEntry>,
    path: PathBuf,
}

/// Where a local path leads.
#[derive(Debug, PartialEq, Eq)]
pub enum Destination {
    /// To this path in the cluster.
    Cluster(PathBuf),
    /// To this local path, which is not in the file system of the working directory.
    Outside(PathBuf),
}

impl WorkingDirectory {
    /// Returns `None` if this process is not in a dfs mount.
    pub fn current() -> Option<Self> {
        // Unlike getcwd(3), this also works in a directory that has been removed.
        let path = fs::read_link("/proc/self/cwd").ok()?;
        let mounts = mountinfo::read().ok()?;
        inside(&mounts, &path).is_some().then_some(WorkingDirectory { mounts, path })
    }

    pub fn mount(&self) -> &MountEntry {
        mountinfo::containing(&self.mounts, &self.path).expect("checked by `current`")
    }

    /// Resolves a relative path as other programs do, except that it follows no symbolic links. At
    /// the mount point, `..` leaves the mount, whichever directory of the cluster is mounted there.
    pub fn resolve(&self, relative: &Path) -> Destination {
        let mut local = self.path.clone();
        for part in relative.components() {
            match part {
                Component::ParentDir => _ = local.pop(),
                Component::CurDir => {}
                part => local.push(part),
            }
        }
        let device = mountinfo::containing(&self.mounts, &local).map(|mount| mount.minor);
        let path = inside(&self.mounts, &local).filter(|_| device == Some(self.mount().minor));
        path.map_or(Destination::Outside(local), Destination::Cluster)
    }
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

    #[test]
    fn parent_of_a_mount_point_is_outside() {
        let mounts = mountinfo::parse(
            b"1 0 8:1 / / rw - ext4 a rw\n2 1 0:5 /project /mnt/p rw - fuse.dfs-mount dfs rw\n",
        );
        let here = WorkingDirectory { mounts, path: "/mnt/p/src".into() };
        for (relative, expected) in [
            ("./x", Destination::Cluster("/project/src/x".into())),
            ("../x", Destination::Cluster("/project/x".into())),
            ("../../x", Destination::Outside("/mnt/x".into())),
            ("../../p/x", Destination::Cluster("/project/x".into())),
        ] {
            assert_eq!(here.resolve(Path::new(relative)), expected, "{relative}");
        }
    }
}
