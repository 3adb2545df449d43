//! The functions of [`std::fs`], for a cluster.
//!
//! They are not methods of [`Client`], whose paths must remain `&[u8]`: with a generic parameter,
//! calls such as `client.open(text.as_ref())` would no longer compile.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, InodeId};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply};

use super::error::context;
use super::file::{ClientRef, File, OpenOptions};
use super::read_dir::ReadDir;
use super::writer::Writer;
use super::{Client, Options, STREAM_PIECE_BYTES, WritePipeline, effective_ids, umask};
use crate::interface::{Call, Reply};

/// A cluster's files, with the interface of [`std::fs`].
///
/// All paths start at the cluster's root. Symbolic links are not followed, and `..` is refused.
/// Clones and open files share one session, and can move to other threads. The session ends when
/// the last of them is dropped.
#[derive(Clone, Debug)]
pub struct FileSystem {
    client: Arc<Client>,
}

impl From<Arc<Client>> for FileSystem {
    fn from(client: Arc<Client>) -> Self {
        FileSystem { client }
    }
}

impl From<Client> for FileSystem {
    fn from(client: Client) -> Self {
        Arc::new(client).into()
    }
}

fn bytes(path: &impl AsRef<Path>) -> &[u8] {
    path.as_ref().as_os_str().as_bytes()
}

impl FileSystem {
    /// Finds the cluster as `dfs` does. For other nodes or options, convert a [`Client`].
    pub fn discover() -> io::Result<Self> {
        Ok(Client::discover(Options::default())?.into())
    }

    /// The session, for forks, snapshots, quotas and the cluster's status.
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
        Ok(options.open_on(ClientRef::Shared(self.client.clone()), bytes(&path))?)
    }

    /// Creates or empties a file, for buffered writing. Flush the [`Writer`] at the end.
    pub fn create(&self, path: impl AsRef<Path>) -> io::Result<Writer> {
        let file = self.open_with(path, OpenOptions::new().write(true).create(true).truncate(true));
        file.map(Writer::new)
    }

    /// Returns the contents of a file.
    pub fn read(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let mut contents = Vec::new();
        self.client.get(bytes(&path), &mut contents)?;
        Ok(contents)
    }

    /// Creates or atomically replaces a file, like [`Client::put`].
    pub fn write(&self, path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> io::Result<()> {
        self.client.put(bytes(&path), &mut contents.as_ref())?;
        Ok(())
    }

    /// Copies a file and returns its size. The copy shares the original's chunks where it can.
    ///
    /// `to` is replaced atomically and keeps its mode, as with [`Client::put`]. A new file gets the
    /// mode of `from`, less the umask.
    pub fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
        let source = self.open(from)?;
        let found = source.metadata()?;
        let fill = |target| self.copy_data(&found, target);
        Ok(self.client.put_with(bytes(&to), found.mode, fill)?.size)
    }

    /// Stops early if the source is truncated meanwhile.
    fn copy_data(&self, source: &Attributes, to: InodeId) -> Result<u64, Status> {
        let from = source.ino;
        let mut rest = WritePipeline::new(to);
        while rest.offset < source.size {
            let copy = Call::Copy {
                from,
                from_offset: rest.offset,
                to,
                to_offset: rest.offset,
                length: source.size - rest.offset,
                kill_privileges: false,
            };
            match self.client.call(copy) {
                Ok(Reply::Op(OpReply::AllocatedOrCopied { done: 0, .. })) => return Ok(rest.offset),
                Ok(Reply::Op(OpReply::AllocatedOrCopied { done, .. })) => rest.offset += done,
                Ok(_) => return Err(Status::Malformed),
                // For example, the copy needs more replicas than the original has.
                Err(Status::NotSupported) => break,
                Err(status) => return Err(status),
            }
        }
        while rest.offset < source.size {
            let range = ByteRange { offset: rest.offset, length: STREAM_PIECE_BYTES as u64 };
            match self.client.call(Call::Read { ino: from, range })? {
                Reply::Bytes(piece) if piece.is_empty() => break,
                Reply::Bytes(piece) => rest.push(&self.client, piece.into())?,
                _ => return Err(Status::Malformed),
            }
        }
        rest.drain_to(0).map(|()| rest.offset)
    }

    /// Returns the attributes of a file, directory or symbolic link.
    pub fn metadata(&self, path: impl AsRef<Path>) -> io::Result<Attributes> {
        let path = bytes(&path);
        Ok(self.client.resolve_strictly(path).map_err(context("stat", path))?)
    }

    /// Returns whether the path exists, and an error if that cannot be determined.
    pub fn exists(&self, path: impl AsRef<Path>) -> io::Result<bool> {
        match self.metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Lists a directory.
    pub fn read_dir(&self, path: impl AsRef<Path>) -> io::Result<ReadDir<'_>> {
        let found = self.metadata(&path)?;
        if !found.is_dir() {
            return Err(context("list", bytes(&path))(Status::NotDirectory).into());
        }
        Ok(ReadDir::new(&self.client, found.ino))
    }

    /// Creates a directory with mode `0o777`, less the umask.
    pub fn create_dir(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let path = bytes(&path);
        let created = self.client.parent_of(path).and_then(|(parent, name)| {
            let mode = (0o777, umask());
            let op = Op::create((parent.ino, name), NewKind::Directory, mode, effective_ids());
            self.client.create_inode(op)
        });
        Ok(created.map(drop).map_err(context("mkdir", path))?)
    }

    /// Creates a directory and its missing parents. Others may create them at the same time.
    pub fn create_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        let mut missing = Vec::new();
        for ancestor in path.as_ref().ancestors() {
            match self.metadata(ancestor) {
                Ok(found) if found.is_dir() => break,
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => missing.push(ancestor),
            }
        }
        for directory in missing.into_iter().rev() {
            if let Err(error) = self.create_dir(directory)
                && !(error.kind() == io::ErrorKind::AlreadyExists
                    && self.metadata(directory)?.is_dir())
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Renames a file or directory. Replaces an existing target if POSIX allows it.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
        Ok(self.client.rename(bytes(&from), bytes(&to))?)
    }

    /// Removes a file or an empty directory.
    pub fn remove(&self, path: impl AsRef<Path>) -> io::Result<()> {
        Ok(self.client.remove(bytes(&path))?)
    }

    /// Removes a directory with everything in it, like [`Client::remove_tree`].
    pub fn remove_dir_all(&self, path: impl AsRef<Path>) -> io::Result<()> {
        Ok(self.client.remove_tree(bytes(&path))?)
    }
}
