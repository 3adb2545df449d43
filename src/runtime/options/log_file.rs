//! A log file that can be rotated without a signal, since SIGHUP stops a node or a mount.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::fcntl::{AtFlags, OFlag, open, openat};
use nix::sys::stat::{FileStat, Mode, fstat, fstatat};

/// Where a log file is. Its path is never resolved again: a mount may cover that path, and would
/// then wait for itself.
pub struct LogLocation {
    pub directory: OwnedFd,
    pub name: OsString,
}

impl LogLocation {
    /// Returns `None` unless `path` leads to a regular file.
    pub fn of(path: &Path) -> Option<LogLocation> {
        let path = path.canonicalize().ok().filter(|path| path.is_file())?;
        let directory = open(path.parent()?, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        Some(LogLocation { directory: directory.ok()?, name: path.file_name()?.into() })
    }

    /// Opens or creates the file. Neither follows a link nor waits for a FIFO that took its place.
    pub fn open(&self) -> io::Result<File> {
        let append = OFlag::O_WRONLY | OFlag::O_APPEND | OFlag::O_CREAT | OFlag::O_CLOEXEC;
        let flags = append | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
        Ok(openat(&self.directory, &*self.name, flags, Mode::from_bits_truncate(0o666))?.into())
    }

    fn holds(&self, file: &File) -> bool {
        let identity = |status: FileStat| (status.st_dev, status.st_ino);
        let current = fstatat(&self.directory, &*self.name, AtFlags::AT_SYMLINK_NOFOLLOW);
        current.map(identity) == fstat(file).map(identity)
    }
}

/// Reopens the file after it was renamed or removed. While that fails, lines go to the old file.
pub(super) struct LogFile {
    file: File,
    location: Option<LogLocation>,
}

impl LogFile {
    pub(super) fn open(path: &Path) -> io::Result<LogFile> {
        let file = File::options().create(true).append(true).open(path)?;
        Ok(LogFile { file, location: LogLocation::of(path) })
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(location) = self.location.as_ref().filter(|it| !it.holds(&self.file))
            && let Ok(file) = location.open()
        {
            self.file = file;
        }
        self.file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
