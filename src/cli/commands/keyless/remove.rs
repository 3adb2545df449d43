//! `dfs rm` through a mount. It removes what `rm` would, and the snapshots of those directories.

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use dfs_proto::internal::mount_commands::REMOVE;
use nix::dir::{Dir, Type};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::{UnlinkatFlags, geteuid, unlinkat};

use super::attributes::announce;
use crate::failure::Failure;
use crate::host::mounts::directory_of;
use crate::store::TreePath;

/// Each level takes a descriptor and a stack frame.
const DEPTH_MAX: usize = 2048;

pub fn run(written: &Path, recursive: bool, force: bool) -> Result<(), Failure> {
    // With a trailing slash, Linux would follow a link.
    let path = written.components().as_path();
    let means_directory = TreePath::root().resolve(written.as_os_str())?.means_directory();
    let failed = |error| failure(written, error);
    let found = match path.symlink_metadata() {
        Err(error) if force && error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found.map_err(failed)?,
    };
    if !found.is_dir() && !means_directory {
        return fs::remove_file(path).map_err(failed);
    }
    if !found.is_dir() || !recursive || path.file_name().is_none() {
        return fs::remove_dir(path).map_err(failed);
    }
    let is_allowed = geteuid().is_root() || is_unprotected(path).unwrap_or(false);
    if is_allowed && announce(REMOVE, path).and_then(|()| fs::remove_dir(path)).is_ok() {
        return Ok(());
    }
    let device = directory_of(path).metadata().map_err(failed)?.dev();
    remove_directory(AT_FDCWD, path.as_os_str(), path, device)
}

/// Whether all directories of a tree give their owner full access. The mount would not insist,
/// since the owner may change that, but users write-protect directories against `rm -r`.
fn is_unprotected(root: &Path) -> io::Result<bool> {
    let mut unvisited = vec![root.to_path_buf()];
    while let Some(path) = unvisited.pop() {
        let found = path.symlink_metadata()?;
        if found.mode() & 0o700 != 0o700 {
            return Ok(false);
        }
        // A directory with two links has no subdirectories.
        if found.nlink() != 2 {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    unvisited.push(entry.path());
                }
            }
        }
    }
    Ok(true)
}

/// Removes as much as it can, and returns the first failure. Uses descriptors, so that another user
/// cannot redirect it by replacing a directory with a link.
fn remove_directory(
    parent: BorrowedFd,
    name: &OsStr,
    path: &Path,
    device: u64,
) -> Result<(), Failure> {
    let failed = |errno: Errno| failure(path, errno.into());
    let rmdir = || unlink(parent, name, UnlinkatFlags::RemoveDir);
    // This is enough for a snapshot, and for an empty directory that cannot be read.
    let Err(errno) = rmdir() else { return Ok(()) };
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let mut directory = Dir::openat(parent, name, flags, Mode::empty()).map_err(failed)?;
    if errno == Errno::EBUSY || fstat(&directory).map_err(failed)?.st_dev != device {
        return Err(failure(path, io::Error::other("it is a mount point")));
    } else if path.components().count() > DEPTH_MAX {
        return Err(failure(path, io::Error::other("directories are nested too deeply")));
    }
    let entries = directory.iter().map(|entry| {
        entry.map(|it| (OsStr::from_bytes(it.file_name().to_bytes()).into(), it.file_type()))
    });
    let entries: Vec<(OsString, _)> = entries.collect::<Result<_, _>>().map_err(failed)?;
    let descend =
        |name: &OsStr| remove_directory(directory.as_fd(), name, &path.join(name), device);
    let mut result = Ok(());
    for (name, kind) in entries.iter().filter(|(name, _)| name != "." && name != "..") {
        result = result.and(match kind {
            Some(Type::Directory) => descend(name),
            _ => unlink(directory.as_fd(), name, UnlinkatFlags::NoRemoveDir)
                .map_err(|errno| failure(&path.join(name), errno.into())),
        });
    }
    result?;
    match rmdir() {
        // Listings omit the snapshots. An empty `.snap` goes with its directory.
        Err(Errno::ENOTEMPTY) => {
            let emptied = descend(OsStr::new(".snap"));
            rmdir().or_else(|errno| emptied.and(Err(failed(errno))))
        }
        result => result.map_err(failed),
    }
}

/// Succeeds also if somebody else was faster.
fn unlink(parent: BorrowedFd, name: &OsStr, kind: UnlinkatFlags) -> nix::Result<()> {
    unlinkat(parent, name, kind)
        .or_else(|errno| if errno == Errno::ENOENT { Ok(()) } else { Err(errno) })
}

fn failure(path: &Path, error: io::Error) -> Failure {
    Failure::local(format!("cannot remove {}", path.display()), &error)
}
