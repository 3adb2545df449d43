//! The ways in which applications lock a part of a file.

use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};

use dfs_test_support::posix::flock;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::open;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Locking {
    /// flock(2) on the whole file.
    Flock,
    OpenFileRange,
    ProcessRange,
    /// flock(2) on a separate file.
    LockFile,
    /// Like `LockFile`, but the lock ends with its descriptor.
    ClosedLockFile,
    /// mkdir(2).
    Directory,
    /// `O_EXCL`.
    ExclusiveFile,
    /// link(2).
    Link,
}

/// A lock, which is released on drop.
pub struct Held<'a> {
    locking: Locking,
    range: Range<usize>,
    file: &'a File,
    lock_file: Option<File>,
    name: PathBuf,
}

impl Locking {
    /// Locks a range of `file`, which is at `path`. Names must be free; other locks wait.
    pub fn hold<'a>(self, path: &Path, file: &'a File, range: Range<usize>) -> Held<'a> {
        let name = path.with_extension(format!("lock{}", range.start));
        let mut held = Held { locking: self, range, file, lock_file: None, name: name.clone() };
        match self {
            Locking::Flock | Locking::OpenFileRange | Locking::ProcessRange => {}
            Locking::LockFile | Locking::ClosedLockFile => {
                held.lock_file = Some(open(&name, OFlag::O_RDONLY | OFlag::O_CREAT).unwrap());
            }
            Locking::Directory => fs::create_dir(name).unwrap(),
            Locking::ExclusiveFile => _ = File::create_new(name).unwrap(),
            Locking::Link => {
                let source = name.with_extension("owner");
                fs::write(&source, "").unwrap();
                fs::hard_link(source, name).unwrap();
            }
        }
        held.set(libc::F_WRLCK);
        held
    }

    /// Whether stores through a mapping must be synced before the lock is released.
    pub fn needs_msync(self) -> bool {
        matches!(self, Locking::Directory | Locking::ExclusiveFile | Locking::Link)
    }
}

impl Held<'_> {
    fn set(&self, mode: i32) {
        let file = self.lock_file.as_ref().unwrap_or(self.file);
        let (l_start, l_len) = (self.range.start as i64, self.range.len() as i64);
        let range = libc::flock { l_type: mode as _, l_whence: 0, l_start, l_len, l_pid: 0 };
        match self.locking {
            Locking::OpenFileRange => _ = fcntl(file, FcntlArg::F_OFD_SETLKW(&range)).unwrap(),
            Locking::ProcessRange => _ = fcntl(file, FcntlArg::F_SETLKW(&range)).unwrap(),
            Locking::Directory | Locking::ExclusiveFile | Locking::Link => {}
            _ if mode == libc::F_UNLCK => flock(file, libc::LOCK_UN).unwrap(),
            _ => flock(file, libc::LOCK_EX).unwrap(),
        }
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        match self.locking {
            Locking::Directory => fs::remove_dir(&self.name).unwrap(),
            Locking::ExclusiveFile | Locking::Link => fs::remove_file(&self.name).unwrap(),
            Locking::ClosedLockFile => {}
            _ => self.set(libc::F_UNLCK),
        }
    }
}
