//! Open files, with the interface of [`std::fs::File`].

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Deref;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, FileKind, InodeId};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Query, QueryReply, SetAttributes, WriteAt};

use super::connection::FileHandle;
use super::error::{Error, context};
use super::links::LastLink;
use super::lookup::{requires_directory, retry_if_stale};
use super::machine::FileUse;
use super::process::PerProcess;
use super::{Client, NEW_FILE_MODE, Pending, STREAM_PIECE_BYTES, effective_ids, umask};
use crate::interface::{Call, Reply};

/// How to open a file, like [`std::fs::OpenOptions`].
///
/// ```no_run
/// # fn log(client: &dfs_client::Client) -> std::io::Result<()> {
/// use std::io::Write;
///
/// let mut log = dfs_client::OpenOptions::new().append(true).create(true).open(client, b"/log")?;
/// log.write_all(b"started\n")
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    read: bool,
    write: bool,
    append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
    mode: Option<u16>,
}

impl OpenOptions {
    /// All options are initially off.
    pub fn new() -> Self {
        OpenOptions::default()
    }

    /// Allows reading.
    pub fn read(&mut self, read: bool) -> &mut Self {
        self.read = read;
        self
    }

    /// Allows writing.
    pub fn write(&mut self, write: bool) -> &mut Self {
        self.write = write;
        self
    }

    /// Makes all writes go to the end of the file. A write of up to 1 MiB is atomic, even if other
    /// machines append too.
    pub fn append(&mut self, append: bool) -> &mut Self {
        self.append = append;
        self
    }

    /// Empties an existing file.
    pub fn truncate(&mut self, truncate: bool) -> &mut Self {
        self.truncate = truncate;
        self
    }

    /// Creates the file if it does not exist.
    pub fn create(&mut self, create: bool) -> &mut Self {
        self.create = create;
        self
    }

    /// Creates the file, and fails if it exists.
    pub fn create_new(&mut self, create_new: bool) -> &mut Self {
        self.create_new = create_new;
        self
    }

    /// Sets the permission bits of a new file, before the umask. The default is `0o644`.
    pub fn mode(&mut self, mode: u16) -> &mut Self {
        self.mode = Some(mode);
        self
    }

    /// Opens a regular file. Symbolic links are not followed anywhere in the path, and `..` is
    /// refused.
    pub fn open<'a>(&self, client: &'a Client, path: &[u8]) -> Result<File<'a>, Error> {
        self.open_on(ClientRef::Borrowed(client), path, NEW_FILE_MODE)
    }

    pub(super) fn last_link(&self) -> LastLink {
        if self.create_new { LastLink::Keep } else { LastLink::Follow }
    }

    pub(super) fn open_on<'a>(
        &self,
        client: ClientRef<'a>,
        path: &[u8],
        default_mode: u16,
    ) -> Result<File<'a>, Error> {
        let context = context("open", path);
        let can_write = self.write || self.append;
        let changes = self.truncate || self.create || self.create_new;
        if !can_write && (changes || !self.read) || self.append && self.truncate && !self.create_new
        {
            return Err(context(Status::InvalidArgument));
        }
        let open = || {
            let handle = client.connection.new_handle();
            let (found, is_new) = self.find(&client, &handle, path, default_mode)?;
            if found.kind == FileKind::Symlink {
                return Err(Status::Loop);
            }
            // The blocking client does not cache lookups, so the flag is current.
            let is_in_snapshot = found.xattrs.has(XattrFlags::IN_SNAPSHOT);
            if can_write && is_in_snapshot && found.kind == FileKind::File {
                return Err(Status::ReadOnly);
            }
            // A create opens an existing file too, but an earlier close may overtake it.
            if !is_new {
                handle.open_inode(&found)?;
            }
            Ok((handle, found.ino, is_new))
        };
        let (handle, ino, is_new) = retry_if_stale(open).map_err(&context)?;
        let file = self.file(client, path, ino, handle.into());
        if self.truncate && !is_new {
            file.set_len(0)?;
        }
        Ok(file)
    }

    /// Wraps an inode that `handle` has open.
    pub(super) fn file<'a>(
        &self,
        client: ClientRef<'a>,
        path: &[u8],
        ino: InodeId,
        handle: Arc<FileHandle>,
    ) -> File<'a> {
        File {
            client,
            ino,
            path: path.to_vec(),
            can_read: self.read,
            can_write: self.write || self.append,
            appends: self.append,
            handle,
            position: AtomicU64::new(0),
            turn: PerProcess::default(),
            timeouts: AtomicU32::new(0),
        }
    }

    /// Looks up the file, or creates and opens it. Also returns whether it is new.
    fn find(
        &self,
        client: &Client,
        handle: &FileHandle,
        path: &[u8],
        default_mode: u16,
    ) -> Result<(Attributes, bool), Status> {
        if (self.create || self.create_new) && requires_directory(path) {
            return Err(Status::IsDirectory);
        }
        let look_up = || client.resolve_strictly(path).map(|found| (found, false));
        let create = || {
            let (parent, name) = client.parent_of(path)?;
            let mode = (self.mode.unwrap_or(default_mode) & 0o7777, umask());
            let mut op = Op::create((parent.ino, name), NewKind::File, mode, effective_ids());
            if let Op::Create { exclusive, keep_open, .. } = &mut op {
                (*exclusive, *keep_open) = (self.create_new, true);
            }
            match handle.open(Call::Op(op))? {
                Reply::Op(OpReply::Entry { attributes, created, .. }) => Ok((attributes, created)),
                _ => Err(Status::Malformed),
            }
        };
        if self.create_new {
            create()
        } else if self.create && self.truncate {
            // The file is probably new. If not, it may be usable where none can be created.
            create().or_else(|status| match status {
                Status::TimedOut | Status::Unavailable | Status::Interrupted | Status::NotFound => {
                    Err(status)
                }
                _ => look_up().map_err(|_| status),
            })
        } else {
            match look_up() {
                Err(Status::NotFound) if self.create => create(),
                found => found,
            }
        }
    }
}

/// How a file refers to its client.
pub(super) enum ClientRef<'a> {
    Borrowed(&'a Client),
    Shared(Arc<Client>),
}

impl Deref for ClientRef<'_> {
    type Target = Client;

    fn deref(&self) -> &Client {
        match self {
            ClientRef::Borrowed(client) => client,
            ClientRef::Shared(client) => client,
        }
    }
}

/// An open file. It stays usable if it is unlinked, and is closed when it is dropped.
///
/// Nothing is buffered: a read sees all writes that have completed on any machine, and a write is
/// replicated when it returns. Each call therefore takes a round trip, and transfers up to 1 MiB.
/// For small transfers, such as those of [`io::copy`], use a [`BufReader`](io::BufReader) or
/// [`BufWriter`](io::BufWriter) of that capacity. Whole files are faster with [`Client::get`],
/// [`Client::put`] or a [`Writer`](crate::Writer). Permission bits are not checked.
///
/// ```no_run
/// # fn patch(client: &dfs_client::Client) -> std::io::Result<()> {
/// use std::io::{Read, Write};
/// use std::os::unix::fs::FileExt;
///
/// let mut file = client.create(b"/greeting")?;
/// file.write_all(b"hello, world")?;
/// file.write_all_at(b"H", 0)?;
///
/// let mut text = String::new();
/// client.open(b"/greeting")?.read_to_string(&mut text)?;
/// assert_eq!(text, "Hello, world");
/// # Ok(())
/// # }
/// ```
pub struct File<'a> {
    pub(super) client: ClientRef<'a>,
    pub(super) ino: InodeId,
    /// For error messages.
    path: Vec<u8>,
    can_read: bool,
    can_write: bool,
    appends: bool,
    handle: Arc<FileHandle>,
    position: AtomicU64,
    /// Held by the call that uses `position`.
    turn: PerProcess<Mutex<()>>,
    /// How many calls on this file have timed out; see [`File::wait_for_turn`].
    timeouts: AtomicU32,
}

impl Client {
    /// Opens a file for reading. See [`OpenOptions`] for other modes.
    pub fn open(&self, path: &[u8]) -> Result<File<'_>, Error> {
        OpenOptions::new().read(true).open(self, path)
    }

    /// Opens a file for writing. Creates it if it does not exist, and empties it if it does.
    pub fn create(&self, path: &[u8]) -> Result<File<'_>, Error> {
        OpenOptions::new().write(true).create(true).truncate(true).open(self, path)
    }
}

impl File<'_> {
    /// Returns the file's current attributes.
    pub fn metadata(&self) -> Result<Attributes, Error> {
        match self.call("stat", true, Call::Query(Query::Attributes { ino: self.ino }))? {
            Reply::Query(QueryReply::Attributes(attributes)) => Ok(attributes),
            _ => Err(self.error("stat", Status::Malformed)),
        }
    }

    /// Truncates the file, or extends it with a hole. The position does not change.
    pub fn set_len(&self, size: u64) -> Result<(), Error> {
        let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
        let op = Op::SetAttributes { ino: self.ino, set, required_owner: None };
        self.call("truncate", self.can_write, Call::Op(op)).map(drop)
    }

    /// Waits until all changes through this client are replicated. Writes that have returned
    /// already are.
    pub fn sync_all(&self) -> Result<(), Error> {
        self.call("sync", true, Call::Sync { ino: self.ino }).map(drop)
    }

    /// Returns the range that was written.
    fn write_piece(&self, bytes: &[u8], offset: u64) -> Result<ByteRange, Error> {
        let bytes = &bytes[..bytes.len().min(STREAM_PIECE_BYTES)];
        let length = bytes.len() as u64;
        if !self.can_write || self.is_inherited_writer() {
            return Err(self.error("write", Status::BadHandle));
        } else if length == 0 {
            return Ok(ByteRange { offset, length });
        }
        let permit = self.wait_for_turn("write", || self.client.permit())?;
        let bytes = Bytes::copy_from_slice(bytes);
        let at = if self.appends { WriteAt::End } else { WriteAt::Offset(offset) };
        let write = Call::Write { ino: self.ino, at, bytes, kill_privileges: false };
        let submit = |permit| self.client.connection.submit(self.usage().with(write), Some(permit));
        let written = permit.and_then(submit).and_then(Pending::wait);
        match written.map_err(|status| self.error("write", status))? {
            Reply::Op(OpReply::Written { offset, .. }) => Ok(ByteRange { offset, length }),
            _ => Err(self.error("write", Status::Malformed)),
        }
    }

    fn call(&self, verb: &str, is_allowed: bool, call: Call) -> Result<Reply, Error> {
        if !is_allowed || self.is_inherited_writer() {
            return Err(self.error(verb, Status::BadHandle));
        }
        let pending = self.client.connection.submit(self.usage().with(call), None);
        pending.and_then(Pending::wait).map_err(|status| self.error(verb, status))
    }

    pub(super) fn usage(&self) -> FileUse {
        FileUse::Needs(self.handle.id, self.ino)
    }

    /// The child of a fork has copies of the position and of any buffers above this file. It would
    /// overwrite or duplicate its parent's data.
    pub(super) fn is_inherited_writer(&self) -> bool {
        self.can_write && self.turn.is_inherited()
    }

    pub(super) fn error(&self, verb: &str, status: Status) -> Error {
        if matches!(status, Status::TimedOut | Status::Unavailable) {
            self.timeouts.fetch_add(1, Ordering::Relaxed);
        }
        context(verb, &self.path)(status)
    }

    /// Runs `wait`, which blocks behind other calls. If one of them times out, so does this call.
    /// Otherwise the timeouts would add up.
    fn wait_for_turn<T>(&self, verb: &str, wait: impl FnOnce() -> T) -> Result<T, Error> {
        let before = self.timeouts.load(Ordering::Relaxed);
        let turn = wait();
        match self.timeouts.load(Ordering::Relaxed) == before {
            true => Ok(turn),
            false => Err(context(verb, &self.path)(Status::TimedOut)),
        }
    }

    fn lock_position(&self, verb: &str) -> Result<(MutexGuard<'_, ()>, u64), Error> {
        let lock = || self.turn.get().lock().unwrap_or_else(PoisonError::into_inner);
        Ok((self.wait_for_turn(verb, lock)?, self.position.load(Ordering::Relaxed)))
    }

    pub(super) fn set_position(&self, position: u64) {
        self.position.store(position, Ordering::Relaxed);
    }
}

/// As on Linux, a file that was opened for appending ignores the offset of a write.
impl FileExt for File<'_> {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let range = ByteRange { offset, length: buffer.len().min(STREAM_PIECE_BYTES) as u64 };
        match self.call("read", self.can_read, Call::Read { ino: self.ino, range })? {
            Reply::Bytes(bytes) => (&bytes[..]).read(buffer),
            _ => Err(self.error("read", Status::Malformed).into()),
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        Ok(self.write_piece(bytes, offset)?.length as usize)
    }
}

impl Read for &File<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (_turn, position) = self.lock_position("read")?;
        self.read_at(buffer, position)
            .inspect(|length| self.set_position(position + *length as u64))
    }

    /// The default would take a round trip for each of its small, growing reads.
    fn read_to_end(&mut self, buffer: &mut Vec<u8>) -> io::Result<usize> {
        if !self.can_read || self.is_inherited_writer() {
            return Err(self.error("read", Status::BadHandle).into());
        }
        let (_turn, position) = self.lock_position("read")?;
        let before = buffer.len();
        let read = self.client.read_stream(&self.handle, self.ino, position..u64::MAX, buffer);
        self.set_position(position + (buffer.len() - before) as u64);
        Ok(read.map_err(|error| error.into_error(|status| self.error("read", status)))? as usize)
    }

    fn read_to_string(&mut self, text: &mut String) -> io::Result<usize> {
        let mut bytes = Vec::new();
        let read = self.read_to_end(&mut bytes);
        read.and(bytes.as_slice().read_to_string(text))
    }
}

impl Write for &File<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (_turn, position) = self.lock_position("write")?;
        let written = self.write_piece(bytes, position)?;
        self.set_position(written.end());
        Ok(written.length as usize)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for &File<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let (_turn, position) = self.lock_position("seek")?;
        let target = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(delta) => position.checked_add_signed(delta),
            SeekFrom::End(delta) => self.metadata()?.size.checked_add_signed(delta),
        };
        let target = target.filter(|offset| i64::try_from(*offset).is_ok());
        let target = target.ok_or_else(|| self.error("seek", Status::InvalidArgument))?;
        self.set_position(target);
        Ok(target)
    }
}

impl Read for File<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn read_to_end(&mut self, buffer: &mut Vec<u8>) -> io::Result<usize> {
        (&*self).read_to_end(buffer)
    }

    fn read_to_string(&mut self, text: &mut String) -> io::Result<usize> {
        (&*self).read_to_string(text)
    }
}

impl Write for File<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for File<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        (&*self).seek(to)
    }
}

impl std::fmt::Debug for File<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let path = String::from_utf8_lossy(&self.path);
        f.debug_struct("File").field("path", &path).field("ino", &self.ino).finish_non_exhaustive()
    }
}
