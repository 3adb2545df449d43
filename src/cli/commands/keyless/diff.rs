//! `dfs diff` through a mount. It compares with ordinary calls, but skips the subtrees and files
//! that the mount reports as still shared; see `tree::compare`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use dfs_proto::mount_commands::{INODE, LAYOUT, ORIGIN};
use dfs_proto::types::FileKind;

use super::attributes::{USAGE, numbers, read, read_numbers};
use crate::commands::diff::Change;
use crate::failure::Failure;

const READ_BYTES: u64 = 1 << 20;

/// An entry of one of the two trees.
struct Side {
    path: PathBuf,
    stat: Metadata,
}

struct Comparison<'a> {
    roots: [&'a Path; 2],
    /// Origins and layouts reflect only what the mounts have flushed.
    is_flushed: bool,
    /// Relative paths, the next one last.
    unvisited: Vec<PathBuf>,
}

pub(crate) fn run(old: &Path, new: &Path) -> Result<Vec<Change>, Failure> {
    let roots = [old, new];
    for root in roots {
        root.metadata().map_err(|error| Failure::local(root.display(), &error))?;
    }

    let is_flushed = roots.into_iter().all(|root| read_virtual(root, USAGE).is_some());
    let mut comparison = Comparison { roots, is_flushed, unvisited: vec![PathBuf::new()] };
    let mut changes = Vec::new();
    while let Some(path) = comparison.unvisited.pop() {
        let change = comparison.visit(&path).map_err(|error| {
            let [old, new] = roots.map(|root| root.join(&path));
            Failure::local(
                format!("cannot compare {} and {}", old.display(), new.display()),
                &error,
            )
        })?;
        changes.extend(change);
    }
    Ok(changes)
}

/// Reads an attribute that the mount computes, unless a stored one may be hiding it.
fn read_virtual(path: &Path, attribute: &str) -> Option<String> {
    if xattr::list_deref(path).ok()?.any(|name| name == attribute) {
        return None;
    }
    read(path, attribute).ok()?
}

impl Comparison<'_> {
    fn visit(&mut self, path: &Path) -> io::Result<Option<Change>> {
        let [old, new] = self.roots.map(|root| Side::find(root, path));
        let (letter, kind, properties) = match (old?, new?) {
            (None, None) => return Ok(None),
            (None, Some(new)) => ('A', new.kind(), Vec::new()),
            (Some(old), None) => ('D', old.kind(), Vec::new()),
            (Some(old), Some(new)) if old.kind() != new.kind() => ('T', new.kind(), vec!["type"]),
            (Some(old), Some(new)) if self.is_flushed && are_shared(&old, &new) => return Ok(None),
            (Some(old), Some(new)) => {
                if new.stat.is_dir() {
                    let entries = fs::read_dir(&old.path)?.chain(fs::read_dir(&new.path)?);
                    let names = entries.map(|entry| Ok(entry?.file_name()));
                    let names: BTreeSet<OsString> = names.collect::<io::Result<_>>()?;
                    self.unvisited.extend(names.iter().rev().map(|name| path.join(name)));
                }
                let properties = differences(&old, &new, self.is_flushed)?;
                if properties.is_empty() {
                    return Ok(None);
                }
                ('M', new.kind(), properties)
            }
        };
        Ok(Some(Change { path: path.as_os_str().as_bytes().into(), letter, kind, properties }))
    }
}

impl Side {
    fn find(root: &Path, below: &Path) -> io::Result<Option<Side>> {
        let path = if below.as_os_str().is_empty() { root.into() } else { root.join(below) };
        match path.symlink_metadata() {
            Ok(stat) => Ok(Some(Side { path, stat })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn kind(&self) -> FileKind {
        match self.stat.mode() & libc::S_IFMT {
            libc::S_IFDIR => FileKind::Directory,
            libc::S_IFLNK => FileKind::Symlink,
            libc::S_IFIFO => FileKind::Fifo,
            libc::S_IFSOCK => FileKind::Socket,
            libc::S_IFCHR => FileKind::CharDevice,
            libc::S_IFBLK => FileKind::BlockDevice,
            _ => FileKind::File,
        }
    }

    fn xattrs(&self) -> io::Result<BTreeMap<OsString, Option<Vec<u8>>>> {
        let with_value = |name| xattr::get(&self.path, &name).map(|value| (name, value));
        xattr::list(&self.path)?.map(with_value).collect()
    }

    /// The digest of the extents from `offset` on, and where they end.
    fn layout(&self, offset: u64) -> Option<(String, u64)> {
        let value = read_virtual(&self.path, &format!("{LAYOUT}{offset}"))?;
        let [end] = numbers(&value);
        Some((value, end.filter(|end| *end > offset)?))
    }

    fn open(&self) -> io::Result<File> {
        // The file may just have been replaced with a FIFO.
        File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&self.path)
    }
}

/// Whether two entries of the same type are known to be identical, with all their descendants.
fn are_shared(old: &Side, new: &Side) -> bool {
    let summary = |stat: &Metadata| (stat.dev(), stat.len(), stat.modified().ok());
    let numbers = |attribute| [old, new].map(|side| read_numbers::<1>(&side.path, attribute)[0]);
    let has_same_origin = || matches!(numbers(ORIGIN), [Some(a @ 1..), Some(b)] if a == b);
    let has_same_version = || matches!(numbers(INODE), [Some(a), Some(b)] if a == b);

    match new.kind() {
        _ if summary(&old.stat) != summary(&new.stat) => false,
        FileKind::Directory => has_same_origin(),
        FileKind::File => has_same_version() && has_same_origin(),
        _ => false,
    }
}

fn differences(old: &Side, new: &Side, is_flushed: bool) -> io::Result<Vec<&'static str>> {
    let (before, after) = (&old.stat, &new.stat);
    let all = [
        ("content", after.is_file() && !have_same_data(old, new, is_flushed)?),
        ("target", after.is_symlink() && old.path.read_link()? != new.path.read_link()?),
        ("device", before.rdev() != after.rdev()),
        ("mode", before.mode() != after.mode()),
        ("owner", before.uid() != after.uid()),
        ("group", before.gid() != after.gid()),
        ("attributes", old.xattrs()? != new.xattrs()?),
    ];
    Ok(all.into_iter().filter(|(_, differs)| *differs).map(|(part, _)| part).collect())
}

fn have_same_data(old: &Side, new: &Side, is_flushed: bool) -> io::Result<bool> {
    let size = new.stat.len();
    if old.stat.len() != size {
        return Ok(false);
    }

    // A file loses its origin when its directory is unshared, but keeps its extents.
    let has_layouts = is_flushed && old.stat.dev() == new.stat.dev();
    let mut offset = 0;
    while offset < size {
        let layouts = if has_layouts { old.layout(offset).zip(new.layout(offset)) } else { None };
        let (is_shared, end) = match layouts {
            Some(((old, old_end), (new, new_end))) => (old == new, old_end.min(new_end)),
            None => (false, size),
        };
        if !is_shared && !have_same_bytes(old, new, offset..end)? {
            return Ok(false);
        }
        offset = end;
    }
    Ok(true)
}

fn have_same_bytes(old: &Side, new: &Side, range: Range<u64>) -> io::Result<bool> {
    let piece_at = |mut file: &File, offset: u64| {
        let length = READ_BYTES.min(range.end - offset);
        let mut piece = Vec::with_capacity(length as usize);
        file.seek(SeekFrom::Start(offset))?;
        file.take(length).read_to_end(&mut piece).map(|_| piece)
    };

    let (old, new) = (old.open()?, new.open()?);
    for offset in range.clone().step_by(READ_BYTES as usize) {
        if piece_at(&old, offset)? != piece_at(&new, offset)? {
            return Ok(false);
        }
    }
    Ok(true)
}
