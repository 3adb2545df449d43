//! Executes the generated operations on real mounts, and reads back the resulting state.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};

use crate::fsx::model::{Model, Outcome, Output};
use crate::fsx::ops::{Allocate, FDS_MAX, LockMode, Op, RenameKind, Step, XattrMode, pattern};
use crate::mapping::{MapMode, Mapping};
use crate::posix::{self, c_path, checked};
use crate::prerequisites::kernel_is_at_least;

/// The same directory on two mounts, and the table of open descriptors.
pub struct Real {
    pub roots: [PathBuf; 2],
    pub fds: [Option<File>; FDS_MAX],
}

/// The observable state of a path on one mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub ino: u64,
    /// Type and permissions.
    pub mode: u32,
    pub links: u64,
    pub size: u64,
    pub mtime: (i64, i64),
    pub ctime: (i64, i64),
    pub content: Output,
    pub xattrs: Vec<(String, Vec<u8>)>,
}

fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or_else(|| panic!("error without an errno: {error}"))
}

impl Real {
    pub fn new(roots: [PathBuf; 2]) -> Self {
        Real { roots, fds: [const { None }; FDS_MAX] }
    }

    /// Executes a step. `model` supplies file sizes and lock state, and must not have applied the
    /// step yet.
    pub fn apply(&mut self, step: &Step, model: &Model) -> Outcome {
        self.perform(step, model).map_err(|error| errno(&error))
    }

    fn perform(&mut self, step: &Step, model: &Model) -> io::Result<Output> {
        match &step.op {
            Op::Open { fd, .. } if self.fds[*fd].is_some() => return Ok(Output::Skipped),
            Op::Open { fd, path, how } => {
                let mut options = OpenOptions::new();
                options.read(true).write(true).append(how.append).mode(0o644);
                let mut flags = libc::O_NOFOLLOW;
                flags |= if how.create { libc::O_CREAT } else { 0 };
                flags |= if how.exclusive { libc::O_EXCL } else { 0 };
                flags |= if how.truncate { libc::O_TRUNC } else { 0 };
                self.fds[*fd] =
                    Some(options.custom_flags(flags).open(self.roots[step.mount].join(path))?);
                return Ok(Output::Done);
            }
            Op::Copy { from, to, from_offset, to_offset, length } => {
                let (Some(source), Some(target)) = (&self.fds[*from], &self.fds[*to]) else {
                    return Ok(Output::Skipped);
                };
                let handles = (
                    model.fds[*from].expect("the fd is open in the model"),
                    model.fds[*to].expect("the fd is open in the model"),
                );
                let mut length = *length;
                if handles.0.ino == handles.1.ino {
                    // Source and target are the same file, so the copy may extend the source. Clamp
                    // to the old size, so that later calls do not copy the newly added data.
                    length = length.min(
                        (model.bytes(handles.0.ino).len() as u64).saturating_sub(*from_offset),
                    );
                    let overlap = length > 0
                        && to_offset + length > *from_offset
                        && *to_offset < from_offset + length;
                    if handles.0.mount != handles.1.mount && !handles.1.append && overlap {
                        return Ok(Output::Skipped);
                    }
                    if length == 0 && !handles.1.append {
                        return Ok(Output::Count(0));
                    }
                    // Request at least one byte, so that `copy` makes the system call and the
                    // kernel validates the descriptors.
                    length = length.max(1);
                }
                // Refresh the kernel's cached size, as cp(1) does. Another mount may have changed
                // it since the open.
                source.metadata()?;
                return copy(source, target, *from_offset, *to_offset, length);
            }
            Op::Close { fd } => {
                return Ok(self.fds[*fd].take().map_or(Output::Skipped, |_| Output::Done));
            }
            Op::Write { fd, .. }
            | Op::Read { fd, .. }
            | Op::SetLength { fd, .. }
            | Op::MapWrite { fd, .. }
            | Op::MapRead { fd }
            | Op::Sync { fd }
            | Op::Allocate { fd, .. }
            | Op::Lock { fd, .. } => match &self.fds[*fd] {
                Some(file) => return on_fd(*fd, file, &step.op, model),
                None => return Ok(Output::Skipped),
            },
            _ => {}
        }
        on_path(&self.roots[step.mount], &step.op)
    }

    pub fn view(&self, mount: usize, path: &str) -> Result<View, i32> {
        view(&self.roots[mount].join(path)).map_err(|error| errno(&error))
    }
}

/// Executes an operation on an open file.
fn on_fd(fd: usize, file: &File, op: &Op, model: &Model) -> io::Result<Output> {
    let ino = model.fds[fd].expect("the fd is open in the model").ino;
    match op {
        Op::Write { offset, length, seed, .. } => {
            file.write_all_at(&pattern(*seed, *length), *offset)?
        }
        Op::Read { offset, length, .. } => {
            let mut bytes = vec![0; *length];
            let mut read = 0;
            while read < bytes.len() {
                match file.read_at(&mut bytes[read..], offset + read as u64)? {
                    0 => break,
                    count => read += count,
                }
            }
            bytes.truncate(read);
            return Ok(Output::Bytes(bytes));
        }
        Op::SetLength { length, .. } => file.set_len(*length)?,
        Op::MapWrite { offset, length, seed, .. } => {
            let Some((offset, length)) = model.mapped_part(ino, *offset, *length) else {
                return Ok(Output::Skipped);
            };
            let mapping = map(file, model.bytes(ino).len())?;
            mapping.store(offset as usize, &pattern(*seed, length))?;
            mapping.sync()?;
        }
        Op::MapRead { .. } => {
            let length = model.bytes(ino).len();
            return if length == 0 {
                Ok(Output::Skipped)
            } else {
                Ok(Output::Bytes(map(file, length)?.load(0, length)?))
            };
        }
        Op::Sync { .. } => file.sync_all()?,
        Op::Allocate { how, offset, length, .. } => {
            let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
            let mode = match how {
                Allocate::Plain => 0,
                Allocate::KeepSize => libc::FALLOC_FL_KEEP_SIZE,
                Allocate::PunchHole => punch,
                // FUSE does not support this mode yet, so get the same result in two calls.
                Allocate::ZeroRange if !kernel_is_at_least(5, 14) => {
                    posix::fallocate(file, punch, *offset, *length)?;
                    0
                }
                Allocate::ZeroRange => libc::FALLOC_FL_ZERO_RANGE,
            };
            posix::fallocate(file, mode, *offset, *length)?;
        }
        Op::Lock { kind, .. } => {
            let lock = if *kind == LockMode::Shared { libc::LOCK_SH } else { libc::LOCK_EX };
            let operation = if model.locked(fd) { libc::LOCK_UN } else { lock };
            // SAFETY: the call takes no pointers.
            checked(unsafe { libc::flock(file.as_raw_fd(), operation | libc::LOCK_NB) })?;
        }
        _ => panic!("not an operation on an open file: {op:?}"),
    }
    Ok(Output::Done)
}

fn copy(source: &File, target: &File, from: u64, to: u64, length: u64) -> io::Result<Output> {
    let mut done = 0;
    while done < length {
        match posix::copy_range(source, from + done, target, to + done, length - done)? {
            0 => break,
            count => done += count,
        }
    }
    Ok(Output::Count(done))
}

/// Maps a whole file.
fn map(file: &File, length: usize) -> io::Result<Mapping> {
    // The kernel does not refresh the size on mmap or on a page fault. Applications call fstat
    // first anyway, to size the mapping.
    file.metadata()?;
    if fcntl(file, FcntlArg::F_GETFL)? & libc::O_APPEND != 0 && !kernel_is_at_least(6, 6) {
        // These kernels cannot share a mapping of such a descriptor.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        return map(&File::options().read(true).write(true).open(path)?, length);
    }
    Mapping::new(file, length, MapMode::SharedWrite)
}

/// Executes an operation on a path.
fn on_path(root: &Path, op: &Op) -> io::Result<Output> {
    match op {
        Op::Truncate { path, length } => {
            nix::unistd::truncate(&root.join(path), *length as i64)?;
        }
        Op::OverwriteSilently { path, seed } => {
            let file = OpenOptions::new().write(true).open(root.join(path))?;
            let before = file.metadata()?;
            file.write_all_at(&pattern(*seed, before.len() as usize), 0)?;
            let omit = libc::timespec { tv_sec: 0, tv_nsec: libc::UTIME_OMIT };
            let times =
                [omit, libc::timespec { tv_sec: before.mtime(), tv_nsec: before.mtime_nsec() }];
            // SAFETY: `times` has two elements and outlives the call.
            checked(unsafe { libc::futimens(file.as_raw_fd(), times.as_ptr()) })?;
        }
        Op::Append { path, length, seed } => {
            OpenOptions::new()
                .append(true)
                .open(root.join(path))?
                .write_all(&pattern(*seed, *length))?;
        }
        Op::Rename { from, to, how } => {
            let flags = match how {
                RenameKind::Replace => 0,
                RenameKind::NoReplace => libc::RENAME_NOREPLACE,
                RenameKind::Exchange => libc::RENAME_EXCHANGE,
            };
            posix::rename2(&root.join(from), &root.join(to), flags)?;
        }
        Op::Link { from, to } => fs::hard_link(root.join(from), root.join(to))?,
        Op::Unlink { path } => fs::remove_file(root.join(path))?,
        Op::Mkdir { path } => fs::create_dir(root.join(path))?,
        Op::Rmdir { path } => fs::remove_dir(root.join(path))?,
        Op::Symlink { path, target } => symlink(target, root.join(path))?,
        Op::ReadLink { path } => {
            return Ok(Output::Target(
                fs::read_link(root.join(path))?.to_string_lossy().into_owned(),
            ));
        }
        Op::ReadDir { path } => return Ok(Output::Names(names(&root.join(path))?)),
        Op::Chmod { path, mode } => {
            fs::set_permissions(root.join(path), Permissions::from_mode(*mode))?
        }
        Op::SetTimes { path, seconds, nanos } => {
            let times = [libc::timespec { tv_sec: *seconds, tv_nsec: *nanos }; 2];
            let path = c_path(&root.join(path));
            // SAFETY: `path` and `times` outlive the call.
            checked(unsafe {
                libc::utimensat(
                    libc::AT_FDCWD,
                    path.as_ptr(),
                    times.as_ptr(),
                    libc::AT_SYMLINK_NOFOLLOW,
                )
            })?;
        }
        Op::SyncDir { path } => {
            OpenOptions::new()
                .read(true)
                .custom_flags(libc::O_DIRECTORY)
                .open(root.join(path))?
                .sync_all()?;
        }
        op => return on_xattr(root, op),
    }
    Ok(Output::Done)
}

fn on_xattr(root: &Path, op: &Op) -> io::Result<Output> {
    match op {
        Op::SetXattr { path, name, length, seed, how } => {
            let flags = match how {
                XattrMode::Any => 0,
                XattrMode::Create => libc::XATTR_CREATE,
                XattrMode::Replace => libc::XATTR_REPLACE,
            };
            posix::set_xattr(&root.join(path), name, &pattern(*seed, *length), flags)?;
        }
        Op::GetXattr { path, name } => {
            return Ok(Output::Bytes(posix::xattr(&root.join(path), name)?));
        }
        Op::RemoveXattr { path, name } => posix::remove_xattr(&root.join(path), name)?,
        _ => panic!("not an xattr operation: {op:?}"),
    }
    Ok(Output::Done)
}

fn user_xattrs(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let names = posix::xattrs(path)?.into_iter().filter(|name| name.starts_with("user."));
    names.map(|name| posix::xattr(path, &name).map(|value| (name, value))).collect()
}

fn names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn view(path: &Path) -> io::Result<View> {
    let metadata = fs::symlink_metadata(path)?;
    let content = if metadata.is_dir() {
        Output::Names(names(path)?)
    } else if metadata.is_symlink() {
        Output::Target(fs::read_link(path)?.to_string_lossy().into_owned())
    } else {
        Output::Bytes(fs::read(path)?)
    };
    Ok(View {
        ino: metadata.ino(),
        mode: metadata.mode(),
        links: metadata.nlink(),
        size: metadata.len(),
        mtime: (metadata.mtime(), metadata.mtime_nsec()),
        ctime: (metadata.ctime(), metadata.ctime_nsec()),
        content,
        xattrs: user_xattrs(path)?,
    })
}
