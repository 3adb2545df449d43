//! The functions of [`std::fs`], for a cluster.
//!
//! They are not methods of [`Client`], whose paths must remain `&[u8]`: with a generic parameter,
//! calls such as `client.open(text.as_ref())` would no longer compile.

use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, FileKind, InodeId};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply};

use super::error::{Error, context};
use super::file::{ClientRef, File, OpenOptions};
use super::links::{LastLink, ends_with_name, real_path};
use super::lookup::{requires_directory, retry_if_stale};
use super::machine::Input;
use super::read_dir::ReadDir;
use super::writer::{Writer, writer};
use super::{
    Client, NEW_FILE_MODE, Opening, Options, STREAM_PIECE_BYTES, WritePipeline, effective_ids,
    umask,
};
use crate::interface::{Call, Reply};

/// A cluster's files, with the interface of [`std::fs`].
///
/// All paths start at the cluster's root. `..` and relative symbolic links are resolved as in
/// POSIX, which takes a few more round trips. A link to an absolute path is refused.
///
/// Clones and open files share one session, and can move to other threads. The session ends when
/// the last of them is dropped. For fork(2), see [`Client`].
///
/// If the process is killed, paused or disconnected, the cluster evicts its session after nine
/// seconds. The next call opens a new one. Open files stay usable unless they have been unlinked. A
/// change whose outcome is unknown fails, and is never repeated. An outage is never `NotFound`.
#[derive(Clone, Debug)]
pub struct FileSystem {
    pub(super) client: Arc<Client>,
    /// The default mode of new files.
    pub(super) file_mode: u16,
}

impl From<Arc<Client>> for FileSystem {
    fn from(client: Arc<Client>) -> Self {
        client.connection.reconnects.store(true, Ordering::SeqCst);
        client.connection.notify(Input::SetReconnecting);
        FileSystem { client, file_mode: NEW_FILE_MODE }
    }
}

impl From<Client> for FileSystem {
    fn from(client: Client) -> Self {
        Arc::new(client).into()
    }
}

pub(super) fn bytes(path: &impl AsRef<Path>) -> &[u8] {
    path.as_ref().as_os_str().as_bytes()
}

/// Repeats an atomic write whose staged data has ended with its session.
fn again_if_evicted<T>(put: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
    put().or_else(|error| if error.status == Status::Stale { put() } else { Err(error) })
}

impl FileSystem {
    /// Finds the cluster as `dfs` does. For other nodes or options, convert a [`Client`].
    pub fn discover() -> io::Result<Self> {
        let opening = Opening::Reconnecting { threads: None };
        Ok(Client::discover_as(None, None, Options::default(), opening)?.into())
    }

    /// The session, for forks, snapshots, quotas and the cluster's status. It follows no links.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Opens a file for reading.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File<'static>> {
        self.open_with(path, OpenOptions::new().read(true))
    }

    /// Opens a file in any mode.
    pub fn open_with(
        &self,
        path: impl AsRef<Path>,
        options: &OpenOptions,
    ) -> io::Result<File<'static>> {
        Ok(self.client.following(bytes(&path), options.last_link(), |path| {
            options.open_on(ClientRef::Shared(self.client.clone()), path, self.file_mode)
        })?)
    }

    /// Creates or empties a file, for buffered writing. Flush the [`Writer`] at the end.
    pub fn create(&self, path: impl AsRef<Path>) -> io::Result<Writer> {
        let file = self.open_with(path, OpenOptions::new().write(true).create(true).truncate(true));
        file.map(writer)
    }

    /// Returns the contents of a file.
    pub fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        Ok(self.read_range(bytes(&path), &(0..u64::MAX))?)
    }

    pub(super) fn read_range(&self, path: &[u8], range: &Range<u64>) -> Result<Vec<u8>, Error> {
        self.client.following(path, LastLink::Follow, |real| {
            let mut contents = Vec::new();
            let read = self.client.get_range(|| self.find_target(real), range, &mut contents);
            read.map(|_| contents).map_err(|error| error.into_error(context("get", path)))
        })
    }

    /// Creates or atomically replaces a file, like [`Client::put`].
    pub fn write(&self, path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> io::Result<()> {
        Ok(self.replace(bytes(&path), contents.as_ref())?)
    }

    pub(super) fn replace(&self, path: &[u8], contents: &[u8]) -> Result<(), Error> {
        self.client.following(path, LastLink::Follow, |path| {
            again_if_evicted(|| self.client.put_with_mode(path, &mut &*contents, self.file_mode))
                .map(drop)
        })
    }

    /// Copies a file and returns its size. The copy shares the original's chunks where it can.
    ///
    /// `to` is replaced atomically and keeps its mode, as with [`Client::put`]. A new file gets the
    /// mode of `from`, less the umask.
    pub fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
        let source = self.open(from)?;
        let found = source.metadata()?;
        let fill = |target| self.copy_data(&source, found.size, target);
        let put = |to: &[u8]| again_if_evicted(|| self.client.put_with(to, found.mode, fill));
        Ok(self.client.following(bytes(&to), LastLink::Follow, put)?.size)
    }

    /// Stops early if the source is truncated meanwhile.
    fn copy_data(&self, source: &File, size: u64, to: InodeId) -> Result<u64, Status> {
        let from = source.ino;
        let call = |call| self.client.connection.submit(source.usage().with(call), None)?.wait();
        let mut rest = WritePipeline::new(to);
        while rest.offset < size {
            let copy = Call::Copy {
                from,
                from_offset: rest.offset,
                to,
                to_offset: rest.offset,
                length: size - rest.offset,
                kill_privileges: false,
            };
            match call(copy) {
                Ok(Reply::Op(OpReply::AllocatedOrCopied { done: 0, .. })) => return Ok(rest.offset),
                Ok(Reply::Op(OpReply::AllocatedOrCopied { done, .. })) => rest.offset += done,
                Ok(_) => return Err(Status::Malformed),
                // For example, the copy needs more replicas than the original has.
                Err(Status::NotSupported) => break,
                Err(status) => return Err(status),
            }
        }
        while rest.offset < size {
            let range = ByteRange { offset: rest.offset, length: STREAM_PIECE_BYTES as u64 };
            match call(Call::Read { ino: from, range })? {
                Reply::Bytes(piece) if piece.is_empty() => break,
                Reply::Bytes(piece) => rest.push(&self.client, piece.into())?,
                _ => return Err(Status::Malformed),
            }
        }
        rest.drain_to(0).map(|()| rest.offset)
    }

    /// Returns the attributes of a file, directory or symbolic link. Like
    /// [`std::fs::symlink_metadata`], it does not follow a final link.
    pub fn metadata(&self, path: impl AsRef<Path>) -> io::Result<Attributes> {
        let path = bytes(&path);
        let find = |real: &[u8]| self.client.resolve_strictly(real).map_err(context("stat", path));
        Ok(self.client.following(path, LastLink::FollowIfSlash, find)?)
    }

    /// Like [`FileSystem::metadata`], but follows a final link, as [`std::fs::metadata`] does.
    pub fn target_metadata(&self, path: impl AsRef<Path>) -> io::Result<Attributes> {
        let path = bytes(&path);
        let find = |real: &[u8]| self.find_target(real).map_err(context("stat", path));
        Ok(self.client.following(path, LastLink::Follow, find)?)
    }

    /// A lookup for [`Client::following`].
    fn find_target(&self, path: &[u8]) -> Result<Attributes, Status> {
        let found = self.client.resolve_strictly(path)?;
        if found.kind == FileKind::Symlink { Err(Status::Loop) } else { Ok(found) }
    }

    /// Returns the target of a symbolic link.
    pub fn read_link(&self, path: impl AsRef<Path>) -> io::Result<PathBuf> {
        let target = self.client.following(bytes(&path), LastLink::FollowIfSlash, |path| {
            retry_if_stale(|| self.client.link_target(self.client.resolve_strictly(path)?.ino))
                .map_err(context("readlink", path))
        })?;
        Ok(OsString::from_vec(target).into())
    }

    /// Creates a symbolic link to `target`.
    pub fn symlink(&self, target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
        let kind = NewKind::Symlink { target: bytes(&target).to_vec() };
        self.create_entry("symlink", bytes(&link), kind, 0)
    }

    /// Returns whether the path exists, and an error if that cannot be determined. Follows links,
    /// but a link to an absolute path exists whatever it points to.
    pub fn exists(&self, path: impl AsRef<Path>) -> io::Result<bool> {
        match self.target_metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.metadata(path).map(|_| true)
            }
            found => found.map(|_| true),
        }
    }

    /// Lists a directory.
    pub fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<ReadDir<'_>> {
        let found = self.target_metadata(&path)?;
        if !found.is_dir() {
            return Err(context("list", bytes(&path))(Status::NotDirectory).into());
        }
        Ok(ReadDir::new(&self.client, found.ino))
    }

    /// Creates a directory with mode `0o777`, less the umask.
    pub fn create_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.create_entry("mkdir", bytes(&path), NewKind::Directory, umask())
    }

    fn create_entry(&self, verb: &str, path: &[u8], kind: NewKind, umask: u16) -> io::Result<()> {
        let context = context(verb, path);
        self.refuse_dots(verb, path, Status::Exists)?;
        Ok(self.client.following(path, LastLink::Keep, |path| {
            if kind != NewKind::Directory && requires_directory(path) {
                return self.client.resolve(path).and(Err(Status::Exists)).map_err(&context);
            }
            let (parent, name) = self.client.parent_of(path).map_err(&context)?;
            let op = Op::create((parent.ino, name), kind.clone(), (0o777, umask), effective_ids());
            self.client.create_inode(op).map(drop).map_err(&context)
        })?)
    }

    /// Fails if the path names no directory entry: it is the root, or ends with `.` or `..`.
    fn refuse_dots(&self, verb: &str, path: &[u8], status: Status) -> Result<(), Error> {
        if ends_with_name(path) {
            return Ok(());
        }
        real_path(&self.client, path, LastLink::Keep).and(Err(context(verb, path)(status)))
    }

    /// Creates a directory and its missing parents. Others may create them at the same time.
    pub fn create_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let mut missing = Vec::new();
        for ancestor in path.as_ref().components().as_path().ancestors() {
            match self.target_metadata(ancestor) {
                Ok(found) if found.is_dir() => break,
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => missing.push(ancestor),
            }
        }
        for directory in missing.into_iter().rev() {
            if let Err(error) = self.create_dir(directory)
                && !(error.kind() == io::ErrorKind::AlreadyExists
                    && self.exists(directory)?
                    && self.target_metadata(directory)?.is_dir())
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Renames a file or directory. Replaces an existing target if POSIX allows it.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
        let (from, to) = (bytes(&from), bytes(&to));
        self.refuse_dots("rename", from, Status::InvalidArgument)?;
        self.refuse_dots("rename to", to, Status::InvalidArgument)?;
        Ok(self.client.following(from, LastLink::Keep, |from| {
            self.client.following(to, LastLink::Keep, |to| self.client.rename(from, to))
        })?)
    }

    /// Removes a file, a symbolic link or an empty directory.
    pub fn remove(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.remove_with(bytes(&path), |path| self.client.remove(path))
    }

    /// Removes a directory with everything in it, like [`Client::remove_tree`]. If the path is a
    /// symbolic link, removes only the link.
    pub fn remove_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        self.remove_with(bytes(&path), |path| {
            match self.client.find(path).map_err(context("remove", path))?.kind {
                FileKind::Symlink => self.client.remove(path),
                _ => self.client.remove_tree(path),
            }
        })
    }

    pub(super) fn remove_with(
        &self,
        path: &[u8],
        remove: impl Fn(&[u8]) -> Result<(), Error>,
    ) -> io::Result<()> {
        self.refuse_dots("remove", path, Status::InvalidArgument)?;
        Ok(self.client.following(path, LastLink::Keep, remove)?)
    }
}
