//! The local output file of `dfs get`. Where possible it is written under a temporary name and
//! renamed into place, so that a failed command leaves the old file intact.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use dfs_runtime::entropy;
use dfs_runtime::mountinfo;
use nix::poll::PollFlags;
use xattr::FileExt;

use crate::interrupt;

/// The extended attribute with the access control list (ACL) of a file.
const ACL: &str = "system.posix_acl_access";

/// An output file that is being written.
pub(crate) struct LocalFile {
    file: File,
    /// The temporary path and the final path. `None` when writing in place, and after the rename.
    paths: Option<(PathBuf, PathBuf)>,
}

impl LocalFile {
    /// Starts writing `target`. A new file gets `mode`, less the umask.
    pub(crate) fn create(target: &Path, mode: u16) -> io::Result<Self> {
        let is_pipe = fs::metadata(target).is_ok_and(|found| found.file_type().is_fifo());
        // Open without truncating, to check for write permission.
        let opened = if is_pipe {
            interrupt::open_pipe(target)
        } else {
            OpenOptions::new().write(true).open(target)
        };
        let existing = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Self::temporary_for(target, mode);
            }
            // An earlier `dfs get` of a read-only file leaves a read-only copy. If the source is
            // still read-only, replace that copy although it cannot be opened for writing.
            Err(error)
                if error.kind() == io::ErrorKind::PermissionDenied
                    && mode & 0o200 == 0
                    && target.is_file() =>
            {
                return Self::replacing(&File::open(target)?, target);
            }
            existing => existing?,
        };
        if !existing.metadata()?.is_file() {
            // Devices and pipes are written directly.
            return Ok(LocalFile { file: existing, paths: None });
        }
        match Self::replacing(&existing, target) {
            // The user can write the file but cannot replace it with an equivalent one, so
            // overwrite it in place.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                existing.set_len(0)?;
                Ok(LocalFile { file: existing, paths: None })
            }
            new => new,
        }
    }

    /// Creates the replacement for `existing`, the file opened at `target`. The new file is never
    /// more accessible than the old one. Fails with `PermissionDenied` if this user cannot
    /// reproduce the owner and permissions, or if the old file cannot be replaced.
    fn replacing(existing: &File, target: &Path) -> io::Result<Self> {
        let old = existing.metadata()?;
        // Replace the target of a symlink, not the link.
        let target = fs::canonicalize(target)?;
        let found = fs::symlink_metadata(&target)?;
        // In a shared directory like `/tmp`, another user may have swapped in a symlink since
        // `existing` was opened.
        if (found.dev(), found.ino()) != (old.dev(), old.ino()) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        // rename(2) cannot replace a mount point, such as a file bind-mounted into a container.
        if mountinfo::read()
            .is_ok_and(|mounts| mounts.iter().any(|mounted| mounted.point == target))
        {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let new = Self::temporary_for(&target, 0o600)?;
        let created = new.file.metadata()?;
        if (created.uid(), created.gid()) != (old.uid(), old.gid()) {
            // Only root can change the owner, and other users can only choose among their own
            // groups.
            let result = fchown(&new.file, Some(old.uid()), Some(old.gid()));
            result.map_err(|_| io::ErrorKind::PermissionDenied)?;
        }
        // The new file may have inherited a different ACL from its directory.
        let acl = acl_of(existing);
        if acl_of(&new.file) != acl {
            set_acl(&new.file, &acl).map_err(|_| io::ErrorKind::PermissionDenied)?;
        }
        new.file.set_permissions(old.permissions())?;
        Ok(new)
    }

    /// Creates a temporary file next to `target`.
    fn temporary_for(target: &Path, mode: u16) -> io::Result<Self> {
        if target.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let name = format!(".dfs-get-{:016x}", u64::from_ne_bytes(entropy::draw()?));
        let path = target.with_file_name(name);
        interrupt::defer_exit()?;
        let mode = u32::from(mode) & 0o777;
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)?;
        Ok(LocalFile { file, paths: Some((path, target.to_path_buf())) })
    }

    /// Returns the open file, unless it is a pipe or device.
    pub(crate) fn regular_file(&self) -> Option<&File> {
        self.file.metadata().is_ok_and(|found| found.is_file()).then_some(&self.file)
    }

    /// Syncs the file and renames it into place.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        // Some file systems report `ENOSPC` only on sync. Pipes and most devices cannot be synced.
        if let Err(error) = self.file.sync_all()
            && error.kind() != io::ErrorKind::InvalidInput
        {
            return Err(error);
        }
        if let Some((path, target)) = &self.paths {
            fs::rename(path, target)?;
            self.paths = None;
        }
        Ok(())
    }
}

impl Write for LocalFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.file.write(bytes) {
                // The pipe is full.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    interrupt::await_file(&self.file, PollFlags::POLLOUT)?;
                }
                result => return result,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Returns the file's ACL as a raw xattr value, or an empty value if it has none.
fn acl_of(file: &File) -> Vec<u8> {
    file.get_xattr(ACL).ok().flatten().unwrap_or_default()
}

/// Sets the file's ACL, or removes it if `acl` is empty.
fn set_acl(file: &File, acl: &[u8]) -> io::Result<()> {
    if acl.is_empty() { file.remove_xattr(ACL) } else { file.set_xattr(ACL, acl) }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if let Some((path, _)) = &self.paths {
            // Ignore errors: the command is already failing with an earlier one.
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn swapped_in_symlink_is_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let [target, secret] = ["target", "secret"].map(|name| directory.path().join(name));
        fs::write(&secret, "secret").unwrap();
        let existing = File::create(&target).unwrap();
        fs::remove_file(&target).unwrap();
        symlink(&secret, &target).unwrap();
        let error = LocalFile::replacing(&existing, &target).map(drop).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 2, "no temporary file may be left");
    }

    #[test]
    fn file_written_in_place_is_synced() {
        let finish = |file: File| LocalFile { file, paths: None }.finish();
        // Syncing an `O_PATH` descriptor fails, which stands in for a full disk.
        let full = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open("/").unwrap();
        assert!(finish(full).is_err());
        let device = OpenOptions::new().write(true).open("/dev/null").unwrap();
        assert!(finish(device).is_ok());
    }
}
