//! The reference model: a simple in-memory file system with Linux error codes.

use std::collections::BTreeMap;

use super::ops::{Allocate, FDS_MAX, LockMode, Op, RenameKind, Step, XattrMode, pattern};

/// The result of a successful operation. `Skipped` means that it did not run: its descriptor
/// was closed (for `Open`, in use), the file to map was empty, or Linux leaves the result
/// undefined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    Done,
    Skipped,
    Bytes(Vec<u8>),
    Names(Vec<String>),
    Target(String),
    Count(u64),
}

/// A result or an errno.
pub type Outcome = Result<Output, i32>;

/// The expected modification time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mtime {
    Set(i64, i64),
    /// Close to the current time.
    Recent,
    /// Unknown: the operation may have changed it or not.
    Any,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    File(Vec<u8>),
    Directory(BTreeMap<String, usize>),
    Link(String),
}

#[derive(Clone, Debug)]
pub struct Inode {
    pub body: Body,
    pub mode: u32,
    pub links: u64,
    pub mtime: Mtime,
    pub xattrs: BTreeMap<String, Vec<u8>>,
    locks: BTreeMap<usize, LockMode>,
}

impl Inode {
    fn new(body: Body, mode: u32) -> Self {
        let links = if matches!(body, Body::Directory(_)) { 2 } else { 1 };
        Inode {
            body,
            mode,
            links,
            mtime: Mtime::Recent,
            xattrs: BTreeMap::new(),
            locks: BTreeMap::new(),
        }
    }
}

/// An open file.
#[derive(Clone, Copy, Debug)]
pub struct Handle {
    pub ino: usize,
    pub mount: usize,
    pub append: bool,
}

pub struct Model {
    pub inodes: Vec<Inode>,
    pub fds: [Option<Handle>; FDS_MAX],
}

const ROOT: usize = 0;

impl Model {
    /// An empty directory.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Model {
            inodes: vec![Inode::new(Body::Directory(BTreeMap::new()), 0o755)],
            fds: [None; FDS_MAX],
        }
    }

    fn entries(&self, ino: usize) -> Result<&BTreeMap<String, usize>, i32> {
        match &self.inodes[ino].body {
            Body::Directory(entries) => Ok(entries),
            _ => Err(libc::ENOTDIR),
        }
    }

    fn entries_mut(&mut self, ino: usize) -> &mut BTreeMap<String, usize> {
        self.inodes[ino].mtime = Mtime::Any;
        match &mut self.inodes[ino].body {
            Body::Directory(entries) => entries,
            _ => panic!("the inode is not a directory"),
        }
    }

    fn is_directory(&self, ino: usize) -> bool {
        matches!(self.inodes[ino].body, Body::Directory(_))
    }

    /// Splits a path into its parent inode and final component.
    fn parent<'a>(&self, path: &'a str) -> Result<(usize, &'a str), i32> {
        let (ancestor, name) = path.rsplit_once('/').unwrap_or(("", path));
        let directory = self.find(ancestor)?;
        self.entries(directory)?;
        Ok((directory, name))
    }

    /// Resolves a path to an inode. The empty path is the root.
    pub fn find(&self, path: &str) -> Result<usize, i32> {
        path.split('/')
            .filter(|name| !name.is_empty())
            .try_fold(ROOT, |at, name| self.entries(at)?.get(name).copied().ok_or(libc::ENOENT))
    }

    /// Whether `below` is the same as `ancestor`, or anywhere below it.
    fn is_ancestor(&self, ancestor: usize, below: usize) -> bool {
        ancestor == below
            || self
                .entries(ancestor)
                .is_ok_and(|entries| entries.values().any(|&child| self.is_ancestor(child, below)))
    }

    /// All paths of an inode.
    pub fn paths_of(&self, ino: usize) -> Vec<String> {
        let mut found = Vec::new();
        self.walk(ROOT, "", &mut |path, at| {
            if at == ino {
                found.push(path.to_string());
            }
        });
        found
    }

    /// Visits every path and inode under `from`.
    pub fn walk(&self, from: usize, path: &str, visit: &mut impl FnMut(&str, usize)) {
        visit(path, from);
        for (name, &child) in self.entries(from).into_iter().flatten() {
            let below = if path.is_empty() { name.clone() } else { format!("{path}/{name}") };
            self.walk(child, &below, visit);
        }
    }

    fn add(&mut self, path: &str, inode: Inode) -> Result<usize, i32> {
        let (directory, name) = self.parent(path)?;
        if self.entries(directory)?.contains_key(name) {
            return Err(libc::EEXIST);
        }
        let ino = self.inodes.len();
        let is_directory = matches!(inode.body, Body::Directory(_));
        self.inodes.push(inode);
        self.entries_mut(directory).insert(name.to_string(), ino);
        self.inodes[directory].links += u64::from(is_directory);
        Ok(ino)
    }

    /// The data of a regular file. Empty for other types.
    pub fn bytes(&self, ino: usize) -> &[u8] {
        match &self.inodes[ino].body {
            Body::File(bytes) => bytes,
            _ => &[],
        }
    }

    fn set_length(&mut self, ino: usize, length: u64) {
        let inode = &mut self.inodes[ino];
        if let Body::File(bytes) = &mut inode.body {
            inode.mtime = if bytes.len() as u64 == length { Mtime::Any } else { Mtime::Recent };
            bytes.resize(length as usize, 0);
        }
    }

    fn write(&mut self, ino: usize, offset: u64, new: &[u8]) {
        let inode = &mut self.inodes[ino];
        if let Body::File(bytes) = &mut inode.body {
            let from = offset as usize;
            let to = offset as usize + new.len();
            if bytes.len() < to {
                bytes.resize(to, 0);
            }
            bytes[from..to].copy_from_slice(new);
            inode.mtime = Mtime::Recent;
        }
    }

    /// Fits a range into the file for a memory-mapped access: wraps the offset around the file size
    /// and clamps the length. Returns `None` if the file is empty.
    pub fn mapped_part(&self, ino: usize, offset: u64, length: usize) -> Option<(u64, usize)> {
        let size = self.bytes(ino).len() as u64;
        let from = offset % size.max(1);
        (size > 0).then(|| (from, length.min((size - from) as usize)))
    }

    pub fn apply(&mut self, step: &Step) -> Outcome {
        match &step.op {
            Op::Open { fd, .. } if self.fds[*fd].is_some() => Ok(Output::Skipped),
            Op::Open { fd, path, how } => {
                let ino = match self.find(path) {
                    Ok(_) if how.exclusive => return Err(libc::EEXIST),
                    Ok(ino) => match &self.inodes[ino].body {
                        Body::File(_) => ino,
                        Body::Directory(_) => return Err(libc::EISDIR),
                        Body::Link(_) => return Err(libc::ELOOP),
                    },
                    Err(libc::ENOENT) if how.create => {
                        self.add(path, Inode::new(Body::File(Vec::new()), 0o644))?
                    }
                    Err(errno) => return Err(errno),
                };
                if how.truncate {
                    self.set_length(ino, 0);
                }
                self.fds[*fd] = Some(Handle { ino, mount: step.mount, append: how.append });
                Ok(Output::Done)
            }
            Op::Close { fd }
            | Op::Write { fd, .. }
            | Op::Read { fd, .. }
            | Op::SetLength { fd, .. }
            | Op::MapWrite { fd, .. }
            | Op::MapRead { fd }
            | Op::Sync { fd }
            | Op::Allocate { fd, .. }
            | Op::Lock { fd, .. } => match self.fds[*fd] {
                Some(handle) => self.on_fd(*fd, handle, &step.op),
                None => Ok(Output::Skipped),
            },
            Op::Copy { from, to, from_offset, to_offset, length } => {
                match (self.fds[*from], self.fds[*to]) {
                    (Some(source), Some(target)) => {
                        self.copy(source, target, *from_offset, *to_offset, *length)
                    }
                    _ => Ok(Output::Skipped),
                }
            }
            op => self.on_path(op),
        }
    }

    fn on_fd(&mut self, fd: usize, handle: Handle, op: &Op) -> Outcome {
        let ino = handle.ino;
        match op {
            Op::Close { .. } => {
                self.fds[fd] = None;
                self.inodes[ino].locks.remove(&fd);
            }
            Op::Write { offset, length, seed, .. } => {
                let at = if handle.append { self.bytes(ino).len() as u64 } else { *offset };
                self.write(ino, at, &pattern(*seed, *length));
            }
            Op::Read { offset, length, .. } => {
                let bytes = self.bytes(ino);
                let from = bytes.len().min(*offset as usize);
                return Ok(Output::Bytes(bytes[from..bytes.len().min(from + length)].to_vec()));
            }
            Op::SetLength { length, .. } => self.set_length(ino, *length),
            Op::MapWrite { offset, length, seed, .. } => {
                match self.mapped_part(ino, *offset, *length) {
                    Some((offset, length)) => self.write(ino, offset, &pattern(*seed, length)),
                    None => return Ok(Output::Skipped),
                }
            }
            Op::MapRead { .. } if self.bytes(ino).is_empty() => return Ok(Output::Skipped),
            Op::MapRead { .. } => return Ok(Output::Bytes(self.bytes(ino).to_vec())),
            Op::Allocate { how, offset, length, .. } => self.allocate(ino, *how, *offset, *length),
            Op::Lock { kind, .. } => {
                let locks = &mut self.inodes[ino].locks;
                if locks.remove(&fd).is_some() {
                    return Ok(Output::Done);
                }
                if locks
                    .values()
                    .any(|held| *held == LockMode::Exclusive || *kind == LockMode::Exclusive)
                {
                    return Err(libc::EWOULDBLOCK);
                }
                locks.insert(fd, *kind);
            }
            _ => {}
        }
        Ok(Output::Done)
    }

    /// Whether the descriptor holds a lock.
    pub fn locked(&self, fd: usize) -> bool {
        self.fds[fd].is_some_and(|handle| self.inodes[handle.ino].locks.contains_key(&fd))
    }

    fn allocate(&mut self, ino: usize, how: Allocate, offset: u64, length: u64) {
        let size = self.bytes(ino).len() as u64;
        let end = offset + length;
        if matches!(how, Allocate::Plain | Allocate::ZeroRange) && end > size {
            self.set_length(ino, end);
        }
        if matches!(how, Allocate::PunchHole | Allocate::ZeroRange) {
            let to = end.min(self.bytes(ino).len() as u64);
            if offset < to {
                self.write(ino, offset, &vec![0; (to - offset) as usize]);
            }
        }
        self.inodes[ino].mtime = Mtime::Any;
    }

    fn copy(&mut self, source: Handle, target: Handle, from: u64, to: u64, length: u64) -> Outcome {
        if target.append {
            return Err(libc::EBADF);
        }
        let bytes = self.bytes(source.ino);
        let length = length.min((bytes.len() as u64).saturating_sub(from));
        if length == 0 {
            return Ok(Output::Count(0));
        }
        if source.ino == target.ino && to + length > from && to < from + length {
            // The ranges overlap. Across two mounts, the kernel sees separate file systems and does
            // not detect the overlap, so the result is undefined.
            return if source.mount == target.mount {
                Err(libc::EINVAL)
            } else {
                Ok(Output::Skipped)
            };
        }
        let bytes = bytes[from as usize..(from + length) as usize].to_vec();
        self.write(target.ino, to, &bytes);
        Ok(Output::Count(length))
    }

    fn on_path(&mut self, op: &Op) -> Outcome {
        match op {
            Op::Truncate { path, length } => {
                let ino = self.find(path)?;
                if self.is_directory(ino) {
                    return Err(libc::EISDIR);
                }
                self.set_length(ino, *length);
            }
            Op::OverwriteSilently { path, seed } => {
                let ino = self.file(path)?;
                let mtime = self.inodes[ino].mtime;
                self.write(ino, 0, &pattern(*seed, self.bytes(ino).len()));
                self.inodes[ino].mtime = mtime;
            }
            Op::Append { path, length, seed } => {
                let ino = self.file(path)?;
                self.write(ino, self.bytes(ino).len() as u64, &pattern(*seed, *length));
            }
            Op::Rename { from, to, how } => self.rename(from, to, *how)?,
            Op::Link { from, to } => {
                let ino = self.find(from)?;
                let (directory, name) = self.parent(to)?;
                if self.entries(directory)?.contains_key(name) {
                    return Err(libc::EEXIST);
                }
                if self.is_directory(ino) {
                    return Err(libc::EPERM);
                }
                self.entries_mut(directory).insert(name.to_string(), ino);
                self.inodes[ino].links += 1;
            }
            Op::Unlink { path } => {
                let (directory, name) = self.parent(path)?;
                let ino = self.find(path)?;
                if self.is_directory(ino) {
                    return Err(libc::EISDIR);
                }
                self.entries_mut(directory).remove(name);
                self.inodes[ino].links -= 1;
            }
            Op::Mkdir { path } => {
                self.add(path, Inode::new(Body::Directory(BTreeMap::new()), 0o755))?;
            }
            Op::Rmdir { path } => {
                let (directory, name) = self.parent(path)?;
                let ino = self.find(path)?;
                if !self.entries(ino)?.is_empty() {
                    return Err(libc::ENOTEMPTY);
                }
                self.entries_mut(directory).remove(name);
                self.inodes[directory].links -= 1;
                self.inodes[ino].links = 0;
            }
            Op::Symlink { path, target } => {
                self.add(path, Inode::new(Body::Link(target.clone()), 0o777))?;
            }
            Op::ReadLink { path } => match &self.inodes[self.find(path)?].body {
                Body::Link(target) => return Ok(Output::Target(target.clone())),
                _ => return Err(libc::EINVAL),
            },
            Op::ReadDir { path } => {
                return Ok(Output::Names(
                    self.entries(self.find(path)?)?.keys().cloned().collect(),
                ));
            }
            Op::Chmod { path, mode } => {
                let ino = self.find(path)?;
                self.inodes[ino].mode = *mode;
            }
            Op::SetTimes { path, seconds, nanos } => {
                let ino = self.find(path)?;
                self.inodes[ino].mtime = Mtime::Set(*seconds, *nanos);
            }
            Op::SyncDir { path } => drop(self.entries(self.find(path)?)?),
            op => return self.on_xattr(op),
        }
        Ok(Output::Done)
    }

    /// Resolves a path that must not be a directory.
    fn file(&self, path: &str) -> Result<usize, i32> {
        let ino = self.find(path)?;
        if self.is_directory(ino) { Err(libc::EISDIR) } else { Ok(ino) }
    }

    fn on_xattr(&mut self, op: &Op) -> Outcome {
        match op {
            Op::SetXattr { path, name, length, seed, how } => {
                let ino = self.find(path)?;
                let xattrs = &mut self.inodes[ino].xattrs;
                match (how, xattrs.contains_key(name)) {
                    (XattrMode::Create, true) => return Err(libc::EEXIST),
                    (XattrMode::Replace, false) => return Err(libc::ENODATA),
                    _ => drop(xattrs.insert(name.clone(), pattern(*seed, *length))),
                }
            }
            Op::GetXattr { path, name } => {
                return self.inodes[self.find(path)?]
                    .xattrs
                    .get(name)
                    .map(|value| Output::Bytes(value.clone()))
                    .ok_or(libc::ENODATA);
            }
            Op::RemoveXattr { path, name } => {
                let ino = self.find(path)?;
                self.inodes[ino].xattrs.remove(name).ok_or(libc::ENODATA)?;
            }
            _ => panic!("not an xattr operation: {op:?}"),
        }
        Ok(Output::Done)
    }

    fn rename(&mut self, from: &str, to: &str, how: RenameKind) -> Result<(), i32> {
        let (source_directory, source_name) = self.parent(from)?;
        let (target_directory, target_name) = self.parent(to)?;
        let source = self.find(from)?;
        let target = self.entries(target_directory)?.get(target_name).copied();
        match (how, target) {
            (RenameKind::NoReplace, Some(_)) => return Err(libc::EEXIST),
            (RenameKind::Exchange, None) => return Err(libc::ENOENT),
            _ => {}
        }
        if self.is_ancestor(source, target_directory) {
            return Err(libc::EINVAL);
        }
        let Some(target) = target else {
            self.entries_mut(source_directory).remove(source_name);
            self.entries_mut(target_directory).insert(target_name.to_string(), source);
            self.on_moved(source, source_directory, target_directory);
            return Ok(());
        };
        if self.is_ancestor(target, source_directory) {
            return Err(if how == RenameKind::Exchange { libc::EINVAL } else { libc::ENOTEMPTY });
        }
        if source == target {
            return Ok(());
        }
        if how == RenameKind::Exchange {
            self.entries_mut(source_directory).insert(source_name.to_string(), target);
            self.entries_mut(target_directory).insert(target_name.to_string(), source);
            self.on_moved(source, source_directory, target_directory);
            self.on_moved(target, target_directory, source_directory);
            return Ok(());
        }
        match (self.is_directory(source), self.is_directory(target)) {
            (true, false) => return Err(libc::ENOTDIR),
            (false, true) => return Err(libc::EISDIR),
            (true, true) if !self.entries(target)?.is_empty() => return Err(libc::ENOTEMPTY),
            (true, true) => {
                self.inodes[target].links = 0;
                self.inodes[target_directory].links -= 1;
            }
            (false, false) => self.inodes[target].links -= 1,
        }
        self.entries_mut(source_directory).remove(source_name);
        self.entries_mut(target_directory).insert(target_name.to_string(), source);
        self.on_moved(source, source_directory, target_directory);
        Ok(())
    }

    fn on_moved(&mut self, ino: usize, from: usize, to: usize) {
        if self.is_directory(ino) {
            self.inodes[ino].mtime = Mtime::Any;
            self.inodes[from].links -= 1;
            self.inodes[to].links += 1;
        }
    }
}
