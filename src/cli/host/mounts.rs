//! Translates a local path inside a dfs mount to the corresponding path in the cluster.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::{env, fs, io};

use dfs_proto::types::ClusterId;
use dfs_runtime::discovery::mount_identity::cluster_of;
use dfs_runtime::mountinfo::{self, MountEntry};

/// How many symbolic links Linux follows in one path.
const LINKS_MAX: u32 = 40;

/// If the local `path` is inside a dfs mount, returns its absolute form and the corresponding path
/// in the cluster.
pub(crate) fn path_in_cluster(path: &str) -> Option<(PathBuf, String)> {
    let path = std::path::absolute(path).ok()?;
    let inside = inside(&mountinfo::read().ok()?, &path)?;
    Some((path, inside.to_string_lossy().into_owned()))
}

/// The cluster of the dfs mount that holds the canonical `path`, if that can be found out.
pub(crate) fn cluster_at(path: &Path) -> Option<ClusterId> {
    cluster_of(mountinfo::containing(&mountinfo::read().ok()?, path)?).ok()?
}

/// Whether `path` would be created inside a dfs mount, after following symbolic links and `..`.
pub(crate) fn leads_into_cluster(path: &Path) -> bool {
    mountinfo::read().is_ok_and(|mounts| inside(&mounts, &real_path(path)).is_some())
}

/// Like [`fs::canonicalize`], for a path that need not exist.
pub(crate) fn real_path(path: &Path) -> PathBuf {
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

/// Whether `path` begins with a name, and not with `/`, `.` or `..`.
pub(crate) fn is_bare(path: &Path) -> bool {
    matches!(path.components().next(), Some(Component::Normal(_)))
}

/// The directory that holds the last component of `path`.
pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// A local path that leads into a dfs mount.
pub(crate) struct MountedPath {
    pub mount: MountEntry,
    /// The corresponding path in the mount's cluster.
    pub in_cluster: PathBuf,
}

impl MountedPath {
    /// Follows symbolic links on the way to the mount, but makes no call to the mount itself, which
    /// may hang. Also returns the leading components, as they were written, that reach the mount.
    pub(crate) fn find(mounts: &[MountEntry], path: &Path) -> Option<(MountedPath, PathBuf)> {
        mounts.iter().find(|mount| mount.is_dfs())?;
        let mut walk = Walk::new(mounts, path, false).ok()?;
        let mut entrance = PathBuf::new();
        for part in path.components() {
            if !walk.is_in_dfs() {
                entrance.push(part);
            }
            walk.descend(part, true).ok()?;
        }
        Some((walk.end()?, entrance))
    }

    /// Resolves `path` as Linux does, except that its last components need not exist. A final link
    /// is followed if `follows` says so, which learns whether that link is in dfs. Returns `None`
    /// if the path ends outside dfs.
    pub(crate) fn resolve(
        mounts: &[MountEntry],
        path: &Path,
        follows: impl Fn(bool) -> bool,
    ) -> io::Result<Option<MountedPath>> {
        let mut walk = Walk::new(mounts, path, true)?;
        let mut written = PathBuf::new();
        let mut parts = path.components().peekable();
        while let Some(part) = parts.next() {
            let is_last = parts.peek().is_none();
            walk.descend(part, !is_last || follows(walk.is_in_dfs()))?;
            written.push(part);
            // The working directory may be hidden by a later mount, and a link in /proc may lead
            // into another mount namespace. Their paths then name other files.
            if (written.file_name().is_none() || !is_last && written.starts_with("/proc"))
                && let (Ok(meant), Ok(found)) = (fs::metadata(&written), fs::metadata(&walk.real))
                && (meant.dev(), meant.ino()) != (found.dev(), found.ino())
            {
                let real = walk.real.display();
                return Err(io::Error::other(format!("another directory is now at {real}")));
            }
        }
        Ok(walk.end())
    }
}

/// Path resolution, one component at a time.
struct Walk<'a> {
    mounts: &'a [MountEntry],
    real: PathBuf,
    links_left: u32,
    /// If false, paths in dfs are taken to have no links.
    calls_dfs: bool,
}

impl<'a> Walk<'a> {
    fn new(mounts: &'a [MountEntry], path: &Path, calls_dfs: bool) -> io::Result<Self> {
        let real = match (path.is_absolute(), calls_dfs) {
            (true, _) => PathBuf::new(),
            (false, true) => env::current_dir()?,
            // Unlike getcwd(3), this also works in a directory that has been removed.
            (false, false) => fs::read_link("/proc/self/cwd")?,
        };
        Ok(Walk { mounts, real, links_left: LINKS_MAX, calls_dfs })
    }

    fn is_in_dfs(&self) -> bool {
        inside(self.mounts, &self.real).is_some()
    }

    fn descend(&mut self, part: Component, follows: bool) -> io::Result<()> {
        match part {
            Component::ParentDir if self.calls_dfs && !fs::metadata(&self.real)?.is_dir() => {
                return Err(io::Error::from_raw_os_error(libc::ENOTDIR));
            }
            Component::ParentDir => _ = self.real.pop(),
            Component::CurDir => return Ok(()),
            part => self.real.push(part),
        }
        if follows
            && (self.calls_dfs || !self.is_in_dfs())
            && let Ok(target) = fs::read_link(&self.real)
        {
            let left = self.links_left.checked_sub(1);
            self.links_left = left.ok_or(io::Error::from_raw_os_error(libc::ELOOP))?;
            self.real.pop();
            target.components().try_for_each(|part| self.descend(part, true))?;
        }
        Ok(())
    }

    fn end(self) -> Option<MountedPath> {
        let mount = mountinfo::containing(self.mounts, &self.real)?.clone();
        Some(MountedPath { mount, in_cluster: inside(self.mounts, &self.real)? })
    }
}

/// Whether dfs is mounted at `point`, even if another mount hides it.
pub(crate) fn is_mounted(point: &Path) -> bool {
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
        for (relative, expected) in [
            ("./x", Some("/project/src/x")),
            ("../x", Some("/project/x")),
            ("../../x", None),
            ("../../p/x", Some("/project/x")),
        ] {
            let found = MountedPath::find(&mounts, &Path::new("/mnt/p/src").join(relative));
            assert_eq!(found.map(|it| it.0.in_cluster), expected.map(PathBuf::from), "{relative}");
        }
    }
}
