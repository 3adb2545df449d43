//! `dfs rm` through a mount. It removes what `rm` would, and the snapshots of those directories.

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use dfs_proto::mount_commands::{REMOVE, SETTLED, TOTALS};
use nix::dir::{Dir, Type};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::{AccessFlags, UnlinkatFlags, access, unlinkat};

use super::attributes::{announce, is_snapdir, numbers, read};
use crate::failure::Failure;
use crate::host::mounts::directory_of;
use crate::interrupt;
use crate::store::TreePath;

/// Each level takes a descriptor and a stack frame.
pub(super) const DEPTH_MAX: usize = 2048;

pub(crate) fn run(written: &Path, recursive: bool, force: bool) -> Result<(), Failure> {
    let removed = remove(written, recursive);
    // Another program may have removed the path at the same time.
    let examine = || written.components().as_path().symlink_metadata();
    let is_gone = || examine().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    if removed.is_err() && force && is_gone() { Ok(()) } else { removed }
}

fn remove(written: &Path, recursive: bool) -> Result<(), Failure> {
    // With a trailing slash, Linux would follow a link.
    let path = written.components().as_path();
    let means_directory = TreePath::root().resolve(written.as_os_str())?.means_directory();
    let failed = |error| failure(written, error);
    let found = path.symlink_metadata().map_err(failed)?;

    if !found.is_dir() && !means_directory {
        return fs::remove_file(path).map_err(failed);
    }
    // rmdir(2) would remove a snapshot with all its contents.
    let is_snapshot = found.is_dir() && is_snapdir(directory_of(path));
    if is_snapshot && !recursive && fs::read_dir(path).map_err(failed)?.next().is_some() {
        return Err(failed(Errno::ENOTEMPTY.into()));
    }
    if !found.is_dir() || !recursive || path.file_name().is_none() {
        return fs::remove_dir(path).map_err(failed);
    }

    let is_instant = !is_snapshot && may_remove_at_once(path);
    // Linux locks the parent during an `rmdir`, so wait for silent clients first.
    let _ = read(path, SETTLED);
    if is_instant && remove_at_once(path).is_ok() {
        return Ok(());
    }

    let device = directory_of(path).metadata().map_err(failed)?.dev();
    allow_deep_trees();
    remove_directory(AT_FDCWD, path.as_os_str(), path, device)
}

/// Removes a tree that the user owns entirely, whatever its modes.
pub(super) fn remove_at_once(path: &Path) -> io::Result<()> {
    announce(REMOVE, path)?;
    fs::remove_dir(path)
}

/// The mount ignores the modes in a tree, since its owner may change them. But users write-protect
/// directories against `rm -r`.
fn may_remove_at_once(path: &Path) -> bool {
    match read(path, TOTALS).map(|value| numbers(&value.unwrap_or_default())) {
        Ok([_, _, _, _, Some(1)]) => true,
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENXIO)) => false,
        // The cluster may not know the modes: it is full, or an older release made the fork.
        _ => is_unprotected(path).unwrap_or(false),
    }
}

/// Raises the limit on descriptors, which is often below [`DEPTH_MAX`].
pub(super) fn allow_deep_trees() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

/// The entries of a directory, without `.` and `..`.
pub(super) fn list(directory: &mut Dir) -> nix::Result<Vec<(OsString, Option<Type>)>> {
    let mut entries = Vec::new();
    for entry in directory.iter() {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            entries.push((name.into(), entry.file_type()));
        }
    }
    Ok(entries)
}

/// Whether the user has full access to all directories of a tree.
fn is_unprotected(root: &Path) -> io::Result<bool> {
    let mut unvisited = vec![root.to_path_buf()];
    while let Some(path) = unvisited.pop() {
        let found = path.symlink_metadata()?;
        let full = AccessFlags::R_OK | AccessFlags::W_OK | AccessFlags::X_OK;
        if found.mode() & 0o700 != 0o700 && access(&path, full).is_err() {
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

    let entries = list(&mut directory).map_err(failed)?;
    let descend =
        |name: &OsStr| remove_directory(directory.as_fd(), name, &path.join(name), device);
    let mut result = Ok(());
    for (name, kind) in &entries {
        interrupt::check().map_err(|_| Failure::Interrupted)?;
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
