//! File operations on the repository, the local directory where `dfs save` stores backups. A hook
//! runs before each operation, so that Ctrl-C can abort the command there and tests can inject a
//! crash.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::{Gid, Uid, geteuid, setfsgid, setfsuid};

/// The operation about to be performed.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(test), expect(dead_code, reason = "only tests look at the paths"))]
pub(crate) enum Step<'a> {
    MakeDirectory(&'a Path),
    Create(&'a Path),
    Write(&'a Path),
    /// A file or a directory.
    Sync(&'a Path),
    Rename(&'a Path, &'a Path),
    Remove(&'a Path),
}

pub(crate) struct Disk {
    /// Called before each operation. An error cancels the operation.
    before: Box<dyn Fn(Step) -> io::Result<()>>,
}

/// A file that is being written.
pub(crate) struct NewFile {
    file: File,
    pub path: PathBuf,
}

impl Disk {
    pub(crate) fn new(before: impl Fn(Step) -> io::Result<()> + 'static) -> Self {
        Disk { before: Box::new(before) }
    }

    /// Creates a directory with mode 0700, unless it exists.
    pub(crate) fn make_directory(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            return Ok(());
        }
        (self.before)(Step::MakeDirectory(path))?;
        match DirBuilder::new().mode(0o700).create(path) {
            // A concurrent save created it.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            made => made,
        }
    }

    /// Creates a file with mode 0600, or truncates an existing one.
    pub(crate) fn create(&self, path: PathBuf) -> io::Result<NewFile> {
        (self.before)(Step::Create(&path))?;
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        Ok(NewFile { file, path })
    }

    pub(crate) fn write(&self, to: &mut NewFile, bytes: &[u8]) -> io::Result<()> {
        (self.before)(Step::Write(&to.path))?;
        to.file.write_all(bytes)
    }

    pub(crate) fn sync(&self, file: &NewFile) -> io::Result<()> {
        (self.before)(Step::Sync(&file.path))?;
        file.file.sync_all()
    }

    /// Makes the entries of a directory durable.
    pub(crate) fn sync_directory(&self, path: &Path) -> io::Result<()> {
        (self.before)(Step::Sync(path))?;
        match File::open(path)?.sync_all() {
            // Some network file systems neither support nor need `fsync` on a directory.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        }
    }

    pub(crate) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        (self.before)(Step::Rename(from, to))?;
        fs::rename(from, to)
    }

    /// Creates, writes and syncs a small file.
    pub(crate) fn write_file(&self, path: PathBuf, bytes: &[u8]) -> io::Result<NewFile> {
        let mut file = self.create(path)?;
        self.write(&mut file, bytes)?;
        self.sync(&file)?;
        Ok(file)
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        (self.before)(Step::Remove(path))?;
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// While this exists, a thread of root accesses files as another user.
pub(crate) struct ActingUser(Uid, Gid);

impl ActingUser {
    /// Acts as the directory's owner, if this is root and the owner can reach the directory.
    pub(crate) fn owner_of(directory: &Path) -> Option<Self> {
        let found = fs::metadata(directory).ok().filter(|_| geteuid().is_root())?;
        let acting = ActingUser(setfsuid(found.uid().into()), setfsgid(found.gid().into()));
        directory.is_dir().then_some(acting)
    }
}

impl Drop for ActingUser {
    fn drop(&mut self) {
        setfsuid(self.0);
        setfsgid(self.1);
    }
}
