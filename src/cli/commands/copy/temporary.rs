//! Atomic replacement of local entries for `dfs get -r`: each is built under a temporary name next
//! to its target and then renamed. An `flock` distinguishes entries in use from the leftovers of a
//! killed command.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::wire::namespace::NewKind;
use dfs_runtime::entropy;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, Flock, FlockArg, RenameFlags, renameat2};
use nix::sys::stat::{Mode, SFlag, mknod};

use super::local::{Unset, make_directory, remove_all_except, set_pinned_metadata};
use super::pinned::{Pinned, pin};
use crate::tree::metadata::EntryMetadata;

/// A new file under a temporary name next to its target. It is locked while it is being written,
/// and removed on drop unless it was finished.
pub(crate) struct TempFile {
    pub file: File,
    /// `None` if the file system does not support locks.
    _lock: Option<Flock<File>>,
    /// `None` once the file has been renamed into place.
    path: Option<PathBuf>,
    target: Pinned,
}

impl TempFile {
    const PREFIX: &'static str = ".dfs-copy-";
    /// Age at which an entry that cannot be locked, such as a symlink, counts as abandoned.
    const GRACE_PERIOD: Duration = Duration::from_secs(60);

    /// Returns a random temporary path next to `target`.
    pub(crate) fn name_for(target: &Path) -> io::Result<PathBuf> {
        let unique = u64::from_ne_bytes(entropy::draw()?);
        Ok(target.with_file_name(format!("{}{unique:016x}", Self::PREFIX)))
    }

    pub(crate) fn create(target: &Path) -> io::Result<Self> {
        let target = pin(target)?;
        loop {
            let path = Self::name_for(&target.path)?;
            let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
            let lock = match Flock::lock(file.try_clone()?, FlockArg::LockSharedNonblock) {
                // Another command mistook the file for abandoned and is removing it.
                Err((_, Errno::EWOULDBLOCK)) => continue,
                lock => lock.ok(),
            };
            if file.metadata()?.nlink() > 0 {
                return Ok(TempFile { file, _lock: lock, path: Some(path), target });
            }
        }
    }

    /// Applies the metadata and renames the file into place. Returns the attributes that could not
    /// be set.
    pub(crate) fn finish(mut self, metadata: &EntryMetadata) -> io::Result<Unset> {
        let Some(path) = &self.path else { return Ok(Unset::default()) };
        let unset = set_pinned_metadata(path, metadata);
        fs::rename(path, &self.target.path)?;
        self.path = None;
        Ok(unset)
    }

    /// Atomically creates a symlink or special file. Returns the attributes that could not be set.
    pub(crate) fn create_special(target: &Path, metadata: &EntryMetadata) -> io::Result<Unset> {
        let pinned = pin(target)?;
        let path = Self::name_for(&pinned.path)?;
        let mode = Mode::from_bits_truncate(0o600);
        match &metadata.kind {
            NewKind::Symlink { target } => symlink(OsStr::from_bytes(target), &path)?,
            NewKind::Fifo => mknod(&path, SFlag::S_IFIFO, mode, 0)?,
            NewKind::Socket => mknod(&path, SFlag::S_IFSOCK, mode, 0)?,
            NewKind::CharDevice { rdev } => mknod(&path, SFlag::S_IFCHR, mode, (*rdev).into())?,
            NewKind::BlockDevice { rdev } => mknod(&path, SFlag::S_IFBLK, mode, (*rdev).into())?,
            _ => return Err(io::ErrorKind::Unsupported.into()),
        }
        let unset = set_pinned_metadata(&path, metadata);
        Self::rename_or_remove(&path, &pinned.path)?;
        Ok(unset)
    }

    /// Atomically makes `target` a hard link to `first`.
    pub(crate) fn link(first: &Path, target: &Path) -> io::Result<()> {
        let first = pin(first)?;
        let target = pin(target)?;
        let path = Self::name_for(&target.path)?;
        fs::hard_link(&first.path, &path)?;
        Self::rename_or_remove(&path, &target.path)?;
        // Remove the temporary name, because rename(2) leaves both names in place if they already
        // refer to the same file.
        let _ = fs::remove_file(&path);
        Ok(())
    }

    fn rename_or_remove(path: &Path, target: &Path) -> io::Result<()> {
        fs::rename(path, target).inspect_err(|_| drop(fs::remove_file(path)))
    }

    /// Whether `name` matches the pattern of our temporary names.
    pub(crate) fn is_temporary_name(name: &OsStr) -> bool {
        [Self::PREFIX, Replacement::PREFIX].iter().any(|prefix| {
            let unique = name.as_bytes().strip_prefix(prefix.as_bytes());
            unique.is_some_and(|name| name.len() == 16 && name.iter().all(u8::is_ascii_hexdigit))
        })
    }

    /// Removes a leftover [`TempFile`] or [`Replacement`], unless it is still in use.
    pub(crate) fn remove_abandoned(path: &Path) {
        let Ok(stat) = fs::symlink_metadata(path) else { return };
        let name = path.file_name().unwrap_or_default().as_bytes();
        if stat.is_dir() && !name.starts_with(Replacement::PREFIX.as_bytes()) {
            return; // An old directory that was renamed away to make way for its replacement.
        }
        let age = stat.modified().ok().and_then(|time| time.elapsed().ok());
        let is_old = age.is_some_and(|age| age > Self::GRACE_PERIOD);
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let open = || File::options().read(true).custom_flags(flags).open(path).ok();
        let file = (stat.is_file() || stat.is_dir()).then(open).flatten();
        let lock = file.map(|file| Flock::lock(file, FlockArg::LockExclusiveNonblock));
        if lock.as_ref().map_or(is_old, Result::is_ok) {
            let _ = remove_all_except(path, Path::new(""), &|_, _| false);
        }
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            let _ = fs::remove_file(path);
        }
    }
}

/// A directory that will replace a non-directory, or vice versa. It is built under a temporary name
/// next to the old entry, which stays until the replacement is complete.
pub(crate) struct Replacement {
    /// `None` once it has been swapped into place.
    path: Option<PathBuf>,
    target: PathBuf,
    /// Held while a directory is being populated.
    _lock: Option<Flock<File>>,
}

impl Replacement {
    const PREFIX: &'static str = ".dfs-new-";

    /// Chooses and returns the temporary path. A directory is created here; any other file type
    /// must be created by the caller.
    pub(crate) fn create(target: &Path, is_directory: bool) -> io::Result<(Self, PathBuf)> {
        let unique = u64::from_ne_bytes(entropy::draw()?);
        let path = target.with_file_name(format!("{}{unique:016x}", Self::PREFIX));
        let mut lock = None;
        if is_directory {
            make_directory(&path)?;
            lock = Flock::lock(File::open(&path)?, FlockArg::LockSharedNonblock).ok();
        }
        let own = Some(path.clone());
        Ok((Replacement { path: own, target: target.to_path_buf(), _lock: lock }, path))
    }

    /// Swaps the replacement into place. Returns the new path of the old entry, for the caller to
    /// remove.
    pub(crate) fn finish(mut self) -> io::Result<PathBuf> {
        let Some(path) = &self.path else { return Err(io::ErrorKind::NotFound.into()) };
        let from = pin(path)?;
        let to = pin(&self.target)?;
        let exchange = RenameFlags::RENAME_EXCHANGE;
        match renameat2(AT_FDCWD, &from.path, AT_FDCWD, &to.path, exchange) {
            // Some file systems do not support `RENAME_EXCHANGE`.
            Err(Errno::EINVAL | Errno::ENOSYS) => {
                let aside = TempFile::name_for(&to.path)?;
                fs::rename(&to.path, &aside)?;
                if let Err(error) = fs::rename(&from.path, &to.path) {
                    fs::rename(&aside, &to.path)?;
                    return Err(error);
                }
                fs::rename(&aside, &from.path)?;
            }
            exchanged => exchanged?,
        }
        Ok(self.path.take().unwrap_or_default())
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            let _ = remove_all_except(path, Path::new(""), &|_, _| false);
        }
    }
}
