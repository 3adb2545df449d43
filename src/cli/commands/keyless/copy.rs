//! The slow form of `dfs fork`: a copy with ordinary calls, which works wherever `cp -a` does.
//!
//! The mount shares the data that copy_file_range(2) copies. The copy is built in a private
//! directory beside the target, and then renamed. Entries are opened relative to their directory,
//! so that the source's owner cannot redirect the copy by replacing a directory with a link.

use std::ffi::OsStr;
use std::fs::{DirBuilder, File, FileTimes, Metadata, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use dfs_proto::cluster::replicas::REPLICAS_ATTRIBUTE;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL};
use dfs_runtime::entropy;
use nix::dir::{Dir, Type};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, RenameFlags, openat, readlinkat, renameat2};
use nix::sys::stat::{
    FchmodatFlags, Mode, SFlag, UtimensatFlags, fchmodat, mkdirat, mknodat, umask, utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, close, fchownat, geteuid, lseek, symlinkat};
use xattr::FileExt;

use super::attributes::is_snapdir;
use super::remove::{DEPTH_MAX, allow_deep_trees, list, remove_at_once};
use crate::commands::copy::local::{FileId, file_id, remove_all_except};
use crate::failure::Failure;
use crate::host::mounts::{directory_of, real_path};
use crate::interrupt;
use crate::output::note;
use crate::output::progress::Progress;

const STAGING_PREFIX: &str = ".dfs-fork-";
/// Ctrl-C takes effect between pieces of this size.
const PIECE_BYTES: u64 = 256 << 20;

/// Copies the directory `source`. `reason` says why it cannot be forked at once.
pub(crate) fn run(source: &Path, target: &Path, reason: &str) -> Result<(), Failure> {
    // Each entry gets its final mode last, and must be writable until then.
    let users_mask = umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let result = stage_and_rename(source, target, reason);
    umask(users_mask);
    result
}

fn stage_and_rename(source: &Path, target: &Path, reason: &str) -> Result<(), Failure> {
    let what = format!("cannot fork {} to {}", source.display(), target.display());
    let failed = |error: io::Error| Failure::local(&what, &error);
    let from = File::open(source.join(".")).map_err(failed)?;
    let staging = create_staging(source, target).map_err(failed)?;

    let caveat = match real_path(source).ancestors().any(is_snapdir) {
        true => "",
        false => "; if it changes meanwhile, the copy does not show a single point in time",
    };
    note(format!("copying {} file by file, because {reason}{caveat}", source.display()));

    let result = fill(&from, source, &staging).and_then(|()| {
        renameat2(AT_FDCWD, &staging, AT_FDCWD, target, RenameFlags::RENAME_NOREPLACE)
            .map_err(|errno| failed(errno.into()))
    });
    if result.is_err() {
        discard(&staging);
    }
    result
}

fn create_staging(source: &Path, target: &Path) -> io::Result<PathBuf> {
    match target.components().as_path().symlink_metadata() {
        Ok(_) => return Err(Errno::EEXIST.into()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Err(_) => {}
    }
    // In a snapshot directory, mkdir(2) would take a snapshot.
    if is_snapdir(source) || is_snapdir(directory_of(target)) {
        return Err(Errno::EINVAL.into());
    }

    let unique = u64::from_ne_bytes(entropy::draw()?);
    let staging = directory_of(target).join(format!("{STAGING_PREFIX}{unique:016x}"));
    interrupt::defer_exit()?;
    DirBuilder::new().mode(0o700).create(&staging)?;
    Ok(staging)
}

fn fill(from: &File, source: &Path, staging: &Path) -> Result<(), Failure> {
    let failed = |error| Failure::local(staging.display(), &error);
    let to = open(AT_FDCWD, staging.as_os_str(), OFlag::O_DIRECTORY).map_err(failed)?;
    let stat = to.metadata().map_err(failed)?;
    // Whoever may write to the parent could have swapped in a directory that they can change.
    if stat.uid() != geteuid().as_raw() {
        return Err(failed(Errno::EPERM.into()));
    }
    // Like a fork, the copy has the ACLs of its source, and inherits none.
    for acl in [DEFAULT_ACL, ACCESS_ACL] {
        let _ = to.remove_xattr(OsStr::from_bytes(acl));
    }

    allow_deep_trees();
    let mut copier =
        Copier { path: source.into(), staging: file_id(&stat), progress: Progress::new(None) };
    let copied = from.metadata().and_then(|stat| copier.copy_directory(from, &stat, &to));
    interrupt::check().map_err(|_| Failure::Interrupted)?;
    copied.map_err(|error| {
        Failure::local(format!("cannot copy {}", copier.path.display()), &error)
    })?;
    to.sync_all().map_err(failed)
}

fn discard(staging: &Path) {
    if remove_at_once(staging).is_ok() || std::fs::remove_dir_all(staging).is_ok() {
        return;
    }
    // This can also empty write-protected directories, but needs /proc.
    let real = real_path(directory_of(staging)).join(staging.file_name().unwrap_or_default());
    if let Err(error) = remove_all_except(&real, Path::new(""), &|_, _| false) {
        Failure::local(format!("cannot remove {}", staging.display()), &error).report();
    }
}

struct Copier {
    /// The entry that is being copied. After an error, it is the one that has failed.
    path: PathBuf,
    /// The root of the copy, which may be inside the source.
    staging: FileId,
    progress: Progress,
}

impl Copier {
    fn copy_directory(&mut self, from: &File, stat: &Metadata, to: &File) -> io::Result<()> {
        if self.path.components().count() > DEPTH_MAX {
            return Err(io::Error::other("directories are nested too deeply"));
        }
        // The new entries inherit this attribute, which listxattr(2) omits.
        let replicas = OsStr::from_bytes(REPLICAS_ATTRIBUTE);
        match from.get_xattr(replicas) {
            Ok(Some(count)) => to.set_xattr(replicas, &count)?,
            _ if matches!(to.get_xattr(replicas), Ok(Some(_))) => to.remove_xattr(replicas)?,
            _ => {}
        }

        for (name, kind) in list(&mut Dir::from_fd(from.try_clone()?.into())?)? {
            interrupt::check_io()?;
            self.path.push(&name);
            let flags = match kind {
                Some(Type::File | Type::Directory) | None => OFlag::O_NONBLOCK | OFlag::O_NOCTTY,
                Some(_) => OFlag::O_PATH,
            };
            match open(from, &name, flags) {
                // The entry has been removed since it was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                entry => self.copy_entry(&entry?, to, &name)?,
            }
            self.path.pop();
        }
        copy_metadata(from, stat, to)
    }

    fn copy_entry(&mut self, from: &File, parent: &File, name: &OsStr) -> io::Result<()> {
        let stat = from.metadata()?;
        if file_id(&stat) == self.staging {
            return Ok(());
        }
        if stat.is_dir() {
            mkdirat(parent, name, Mode::S_IRWXU)?;
            return self.copy_directory(from, &stat, &open(parent, name, OFlag::O_DIRECTORY)?);
        }

        self.progress.add(1, 0);
        if !stat.is_file() {
            return copy_special(from, &stat, parent, name);
        }
        let to = open(parent, name, OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL)?;
        self.copy_data(from, &stat, &to)?;
        copy_metadata(from, &stat, &to)?;
        Ok(close(to)?)
    }

    fn copy_data(&mut self, mut from: &File, stat: &Metadata, mut to: &File) -> io::Result<()> {
        let is_sparse = stat.blocks() * 512 < stat.len();
        let mut offset = 0;
        while offset < stat.len() {
            interrupt::check_io()?;
            let found = if is_sparse { next_data(from, offset)? } else { Some(offset..stat.len()) };
            let Some(data) = found.filter(|data| data.start < stat.len()) else {
                return to.set_len(stat.len());
            };

            offset = data.end.min(data.start + PIECE_BYTES).min(stat.len());
            from.seek(SeekFrom::Start(data.start))?;
            to.seek(SeekFrom::Start(data.start))?;
            // Between files, this uses copy_file_range(2) wherever Linux allows it.
            self.progress.add(0, io::copy(&mut from.take(offset - data.start), &mut to)?);
        }
        Ok(())
    }
}

/// The first range from `offset` on that is not a hole.
fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let found = lseek(file, offset as i64, Whence::SeekData)
        .and_then(|start| Ok(start as u64..lseek(file, start, Whence::SeekHole)? as u64));
    match found {
        Err(Errno::ENXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}

fn open(parent: impl AsFd, name: &OsStr, flags: OFlag) -> io::Result<File> {
    let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    Ok(openat(parent, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())
}

/// Keeps the owner and the group where the user may. Returns the mode for the copy, which is
/// setuid or setgid only for those that were kept.
fn copy_owner(stat: &Metadata, chown: impl Fn(Option<u32>, Option<u32>) -> bool) -> u32 {
    let mut mode = stat.mode() & 0o7777;
    if !chown(None, Some(stat.gid())) {
        mode &= !libc::S_ISGID;
    }

    let user = geteuid();
    let is_given_away = || user.is_root() && chown(Some(stat.uid()), None);
    if stat.uid() != user.as_raw() && !is_given_away() {
        mode &= !libc::S_ISUID;
    }
    mode
}

fn copy_metadata(from: &File, stat: &Metadata, to: &File) -> io::Result<()> {
    let mut mode = copy_owner(stat, |uid, gid| fchown(to, uid, gid).is_ok());

    let mut names = match from.list_xattr() {
        Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => Vec::new(),
        names => Vec::from_iter(names?),
    };
    // The ACL goes last, because it may deny the owner permission to set the others.
    names.sort_by_key(|name| name.as_bytes() == ACCESS_ACL);
    for name in names {
        let Some(value) = from.get_xattr(&name)? else { continue };
        let Err(error) = to.set_xattr(&name, &value) else { continue };
        // Some attributes need privileges, and an ACL may name users that a namespace lacks.
        let errno = error.raw_os_error().unwrap_or_default();
        if !matches!(errno, libc::EPERM | libc::EACCES | libc::EINVAL | libc::ENOTSUP) {
            return Err(error);
        }
        if name.as_bytes() == ACCESS_ACL {
            // Without the ACL, the bits of the group and of others could grant too much.
            mode &= !0o077;
        }
    }

    to.set_permissions(Permissions::from_mode(mode))?;
    to.set_times(FileTimes::new().set_accessed(stat.accessed()?).set_modified(stat.modified()?))
}

/// Copies a link, FIFO, socket or device. `from` was opened with `O_PATH`.
fn copy_special(from: &File, stat: &Metadata, parent: &File, name: &OsStr) -> io::Result<()> {
    if stat.is_symlink() {
        symlinkat(readlinkat(from, "")?.as_os_str(), parent, name)?;
    } else {
        let kind = SFlag::from_bits_truncate(stat.mode());
        mknodat(parent, name, kind, Mode::empty(), stat.rdev())?;
    }

    let mode = copy_owner(stat, |uid, gid| {
        let (uid, gid) = (uid.map(Into::into), gid.map(Into::into));
        fchownat(parent, name, uid, gid, AtFlags::AT_SYMLINK_NOFOLLOW).is_ok()
    });
    if !stat.is_symlink() {
        fchmodat(parent, name, Mode::from_bits_truncate(mode), FchmodatFlags::FollowSymlink)?;
    }
    let mtime = TimeSpec::new(stat.mtime(), stat.mtime_nsec());
    Ok(utimensat(parent, name, &TimeSpec::UTIME_OMIT, &mtime, UtimensatFlags::NoFollowSymlink)?)
}
