//! Protects local paths against symlink races. When root copies into a user's directory, the user
//! could otherwise swap a subdirectory for a symlink and redirect root's writes.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};

/// A path whose parent directory is held open, so that it cannot be swapped.
pub(crate) struct Pinned {
    /// `/proc/self/fd/N/name`, or the original path if it could not be pinned.
    pub path: PathBuf,
    _directory: Option<File>,
}

/// Pins the parent directory of `path`. Fails if any ancestor is a symlink.
pub(crate) fn pin(path: &Path) -> io::Result<Pinned> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(Pinned { path: path.to_path_buf(), _directory: None });
    };
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    match openat2(AT_FDCWD, directory, how) {
        Ok(directory) => {
            let directory = File::from(directory);
            let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
            Ok(Pinned { path: path.join(name), _directory: Some(directory) })
        }
        // `openat2` is unavailable before Linux 5.6 and in some sandboxes.
        Err(Errno::ENOSYS | Errno::EPERM) => {
            Ok(Pinned { path: path.to_path_buf(), _directory: None })
        }
        Err(Errno::ELOOP) => Err(io::Error::other("a parent directory was replaced by a symlink")),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlink_swap_cannot_redirect_writes() {
        let directory = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(&directory).unwrap();
        fs::create_dir_all(root.join("real")).unwrap();
        symlink("real", root.join("link")).unwrap();
        let pinned = pin(&root.join("real/file")).unwrap();
        fs::rename(root.join("real"), root.join("moved")).unwrap();
        fs::write(&pinned.path, "text").unwrap();
        assert_eq!(fs::read(root.join("moved/file")).unwrap(), b"text");
        symlink("moved", root.join("real")).unwrap();
        assert!(pin(&root.join("real/file")).is_err() && pin(&root.join("link/file")).is_err());
    }
}
