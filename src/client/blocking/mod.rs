//! The blocking client: path-based file operations for applications and the command line.
//!
//! [`Client`] runs the client state machine on a network thread and submits calls to it over a
//! channel.

mod access;
mod discovery;
pub(crate) mod error;
pub(crate) mod file;
pub(crate) mod file_system;
mod lookup;
mod machine;
mod permissions;
mod quotas;
mod read_dir;
mod subtrees;
pub(crate) mod writer;

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded};
use dfs_proto::limits;
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrFlags, XattrName};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, Attributes, ByteRange, FileKind, InodeId, Name, NodeId};
use dfs_proto::wire::fsck::{Check, Checked};
use dfs_proto::wire::message::{ClusterActivity, DebugAction, StatusReport};
use dfs_proto::wire::namespace::{
    NewKind, Op, OpReply, Query, QueryReply, RenameMode, Space, SyncStage, WriteAt,
};
use dfs_runtime::clock;
use dfs_runtime::entropy;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::text::read_lossy;
use dfs_runtime::timeout::Timeout;

use self::access::Access;
use self::error::{Error, StreamError, context, failure};
use self::lookup::{path_components, requires_directory, retry_if_stale};
use self::machine::{ClientMachine, Input, Permit};
pub use self::read_dir::{ReadDir, Walk, WalkEntry};
use crate::calls::whole_chunks::DataCall;
use crate::config::Config;
use crate::core::Core;
use crate::driver::{self, Handle};
use crate::interface::{Call, Located, Reply};

/// Default permission bits of a new file, before the umask is applied.
pub const NEW_FILE_MODE: u16 = 0o644;
/// `put` and `get` transfer a stream in pieces of this size, one call each.
const STREAM_PIECE_BYTES: usize = limits::CHUNK_BYTES_MAX;
/// Maximum number of pieces in flight per `get`. Read-ahead fetches further ones.
const GET_WINDOW_PIECES: usize = 8;
/// Maximum number of pieces in flight per `put`. A piece takes one round trip to upload and another
/// to commit, so only half of the window is uploading at a time. The window is therefore twice the
/// client's upload limit.
const PUT_WINDOW_PIECES: usize = 2 * limits::CLIENT_UPLOAD_BYTES_MAX / STREAM_PIECE_BYTES;
/// Maximum number of pieces in flight across all `put`s and open files. [`Core`] rejects writes
/// beyond `CLIENT_WRITE_BYTES_MAX`; half of that budget is left for raw calls.
const PIECES_IN_FLIGHT: usize = limits::CLIENT_WRITE_BYTES_MAX / STREAM_PIECE_BYTES / 2;

/// Settings for [`Client::connect`].
#[derive(Clone, Debug)]
pub struct Options {
    /// A call fails after this time without progress.
    pub op_timeout: Duration,
    /// Memory budget for cached chunks, directory entries and file layouts.
    pub cache_bytes: usize,
    /// The cluster secret, if the cluster requires one.
    pub secret: Option<SecretFile>,
}

impl Default for Options {
    fn default() -> Self {
        Options { op_timeout: limits::OP_TIMEOUT, cache_bytes: 64 << 20, secret: None }
    }
}

/// A session with a cluster, run by a background thread. The client can be used from any thread. It
/// cannot be used after fork(2), because the child does not inherit the background thread.
///
/// With four or more cores, the client also starts up to eight worker threads for hashing,
/// encryption and copies. The environment variable `DFS_THREADS` sets their number.
pub struct Client {
    handle: Handle<Input>,
    thread: Option<JoinHandle<()>>,
    /// The number of users of each open file.
    open_files: Mutex<BTreeMap<InodeId, u32>>,
    /// A counting semaphore for the written pieces in flight: the channel holds one item per
    /// [`Permit`].
    permits: (Sender<()>, Receiver<()>),
    /// Counter for temporary file names.
    sequence: AtomicU64,
    /// Random value that makes temporary file names unique across clients.
    salt: u64,
    /// See [`Client::is_over`].
    session_ended: Arc<AtomicBool>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("is_over", &self.is_over()).finish_non_exhaustive()
    }
}

/// A submitted call whose reply has not been read yet.
#[doc(hidden)]
pub struct Pending(Receiver<Result<Reply, Status>>);

impl Pending {
    /// Waits for the reply. Fails if there is no progress within the operation timeout.
    pub fn wait(self) -> Result<Reply, Status> {
        self.0.recv().unwrap_or(Err(Status::ShuttingDown))
    }
}

/// Sequential writes to a file from offset 0, several of which are in flight at a time.
struct WritePipeline {
    ino: InodeId,
    /// Where the next piece starts.
    offset: u64,
    in_flight: VecDeque<Pending>,
}

impl WritePipeline {
    fn new(ino: InodeId) -> Self {
        WritePipeline { ino, offset: 0, in_flight: VecDeque::new() }
    }

    /// Submits a piece, and waits until the window has room for another.
    fn push(&mut self, client: &Client, piece: Vec<u8>) -> Result<(), Status> {
        if !piece.is_empty() {
            let at = WriteAt::Offset(self.offset);
            self.offset += piece.len() as u64;
            let bytes = Bytes::from(piece);
            let call = Call::Write { ino: self.ino, at, bytes, kill_privileges: false };
            self.in_flight.push_back(client.submit_with(client.write_permit(), call)?);
        }
        self.drain_to(PUT_WINDOW_PIECES - 1)
    }

    /// Waits until at most `pieces` are in flight.
    fn drain_to(&mut self, pieces: usize) -> Result<(), Status> {
        let excess = self.in_flight.len().saturating_sub(pieces);
        self.in_flight.drain(..excess).try_for_each(|pending| pending.wait().map(drop))
    }
}

/// Whether a client waits until a new cluster has restored its files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opening {
    Ordinary,
    Early,
}

impl Client {
    /// Opens a session with the cluster that `nodes` belong to. Tries all addresses until the
    /// operation timeout expires.
    pub fn connect(nodes: &[Address], options: Options) -> Result<Client, Error> {
        Client::connect_as(nodes, options, Opening::Ordinary)
    }

    pub(crate) fn connect_as(
        nodes: &[Address],
        options: Options,
        opening: Opening,
    ) -> Result<Client, Error> {
        let op_timeout = options.op_timeout;
        let (client, ready) = Client::start(nodes, options, opening)?;
        let list = nodes.iter().map(Address::to_string).collect::<Vec<_>>().join(",");
        let context = || format!("connect to {list}");
        // This also times out if nodes respond but have no leader.
        match Timeout::new(op_timeout).receive(&ready) {
            Some(Ok(())) => Ok(client),
            Some(Err(status)) => Err(Error { status, context: context() }),
            None => Err(Error { status: Status::Unavailable, context: context() }),
        }
    }

    /// Starts connecting and returns immediately; each call then waits for the session. Useful for
    /// inspecting a cluster that has no leader.
    pub fn connect_in_background(nodes: &[Address], options: Options) -> Result<Client, Error> {
        Client::start(nodes, options, Opening::Ordinary).map(|(client, _)| client)
    }

    pub(crate) fn start(
        nodes: &[Address],
        options: Options,
        opening: Opening,
    ) -> Result<(Client, Receiver<Result<(), Status>>), Error> {
        let session_token = driver::draw_token().map_err(no_entropy)?;
        let mut config = Config::with_token(nodes.to_vec(), session_token);
        config.op_timeout = options.op_timeout;
        config.cache_bytes = options.cache_bytes;
        Client::start_session(config, options.secret, opening)
    }

    pub(crate) fn start_session(
        config: Config,
        secret: Option<SecretFile>,
        opening: Opening,
    ) -> Result<(Client, Receiver<Result<(), Status>>), Error> {
        let mut random = Random::new(u64::from_ne_bytes(entropy::draw().map_err(no_entropy)?));
        let (sender, ready) = bounded(1);
        let session_ended = Arc::new(AtomicBool::new(false));
        let mut core = Core::new(config, clock::now(), random.next());
        core.cluster.io.environment.hosts = dfs_runtime::internal::own_hosts();
        core.cluster.io.environment.description =
            Some(dfs_runtime::internal::own_description(None));
        core.cluster.requests.may_open_early = opening == Opening::Early;
        let machine = ClientMachine::new(core, sender, session_ended.clone());
        let threads = driver::default_threads(std::env::var(driver::THREADS_VARIABLE).ok())
            .map_err(|context| Error { status: Status::InvalidArgument, context })?;
        let driver_options = driver::Options { threads, ..driver::Options::default() };
        let spawned = driver::spawn_with("dfs-client", machine, secret, driver_options);
        let (handle, thread) = spawned.map_err(|error| Error {
            status: Status::Internal,
            context: format!("start the client: {error}"),
        })?;
        let client = Client {
            handle,
            thread: Some(thread),
            open_files: Mutex::default(),
            permits: bounded(PIECES_IN_FLIGHT),
            sequence: AtomicU64::new(1),
            salt: random.next(),
            session_ended,
        };
        Ok((client, ready))
    }

    /// Submits a call and waits for its reply.
    #[doc(hidden)]
    pub fn call(&self, call: Call) -> Result<Reply, Status> {
        self.submit(call)?.wait()
    }

    /// Submits a call without waiting for its reply. Many calls may be in flight concurrently.
    #[doc(hidden)]
    pub fn submit(&self, call: Call) -> Result<Pending, Status> {
        self.submit_with(None, call)
    }

    /// Blocks until another piece may be written.
    fn write_permit(&self) -> Option<Permit> {
        self.permits.0.send(()).is_ok().then(|| Permit(self.permits.1.clone()))
    }

    /// See [`crate::internal::submit_data`].
    pub(crate) fn submit_data(&self, call: DataCall) -> Result<Pending, Status> {
        self.submit_with(None, call)
    }

    fn submit_with(
        &self,
        permit: Option<Permit>,
        call: impl Into<DataCall>,
    ) -> Result<Pending, Status> {
        let (reply, receiver) = bounded(1);
        self.handle.send_blocking(Input::Call { call: call.into(), reply, permit })?;
        Ok(Pending(receiver))
    }

    /// Sets whether the data that this client writes from now on is stored compressed (LZ4). It is
    /// off by default. Every client reads such data, and sizes and quotas count it in full.
    ///
    /// Data that does not shrink is stored as it is. So is all data until every node runs release
    /// 0.2 or later.
    pub fn set_compression(&self, is_on: bool) {
        // If the network thread has exited, every write fails anyway.
        let _ = self.handle.send_blocking(Input::SetCompression(is_on));
    }

    /// See [`crate::internal::set_inspecting`].
    pub(crate) fn set_inspecting(&self, is_on: bool) {
        // If the network thread has exited, every query fails anyway.
        let _ = self.handle.send_blocking(Input::SetInspecting(is_on));
    }

    /// See [`crate::internal::stop_inlining`].
    pub(crate) fn stop_inlining(&self) {
        // If the network thread has exited, every write fails anyway.
        let _ = self.handle.send_blocking(Input::StopInlining);
    }

    /// Fails all waiting calls with `Interrupted`, typically from a thread that handles Ctrl-C. The
    /// interrupted operations may still take effect.
    pub fn interrupt(&self) {
        // If the network thread has exited, there are no calls to interrupt.
        let _ = self.handle.send_blocking(Input::Interrupt);
    }

    /// Whether the session has ended. Every call fails from then on; connect again for a new
    /// session.
    pub fn is_over(&self) -> bool {
        self.session_ended.load(Ordering::Relaxed)
    }

    /// Atomically stores a stream as the file at `path`. On return, the file is replicated and
    /// committed.
    ///
    /// If a file already exists at `path`, the new file inherits its owner, group, mode and ACL. A
    /// symbolic link is never replaced.
    ///
    /// The returned attributes have the final size. All other fields date from before the data was
    /// written.
    pub fn put(&self, path: &[u8], source: &mut impl Read) -> Result<Attributes, Error> {
        self.put_with_mode(path, source, NEW_FILE_MODE)
    }

    /// Like [`Client::put`], but a file that does not exist yet is created with `mode`, less the
    /// umask.
    pub fn put_with_mode(
        &self,
        path: &[u8],
        source: &mut impl Read,
        mode: u16,
    ) -> Result<Attributes, Error> {
        self.replace_file(path, mode, |ino| self.write_stream(ino, source))
    }

    /// Like [`Client::put_with_mode`], but `fill` writes the contents with its own calls, for
    /// example to leave holes. It receives the empty file and returns its final size.
    #[doc(hidden)]
    pub fn put_with(
        &self,
        path: &[u8],
        mode: u16,
        fill: impl FnOnce(InodeId) -> Result<u64, Status>,
    ) -> Result<Attributes, Error> {
        self.replace_file(path, mode, |ino| fill(ino).map_err(StreamError::Cluster))
    }

    fn replace_file(
        &self,
        path: &[u8],
        mode: u16,
        fill: impl FnOnce(InodeId) -> Result<u64, StreamError>,
    ) -> Result<Attributes, Error> {
        let context = context("put", path);
        if requires_directory(path) && !path_components(path).map_err(&context)?.is_empty() {
            return Err(context(Status::IsDirectory));
        }
        let (parent, name) = self.parent_of(path).map_err(&context)?;
        let temporary = self.temporary_name(&name).map_err(&context)?;
        let old = retry_if_stale(|| {
            let old = self.resolve(path)?;
            Ok((old, self.acl_of(&old)?))
        });
        let new = Access { mode: mode & 0o777, umask: umask(), owner: effective_ids(), acl: None };
        let access = Access::for_put(old, new).map_err(&context)?;
        self.write_and_rename(parent.ino, &temporary, name, &access, fill).map_err(|error| {
            self.remove_temporary(parent.ino, temporary);
            error.into_error(&context)
        })
    }

    /// Creates and fills the file `temporary`, then renames it to `name`.
    fn write_and_rename(
        &self,
        parent: InodeId,
        temporary: &Name,
        name: Name,
        access: &Access,
        fill: impl FnOnce(InodeId) -> Result<u64, StreamError>,
    ) -> Result<Attributes, StreamError> {
        let created = self.create_file(parent, temporary.clone(), access);
        let created = created.map_err(StreamError::Cluster)?;
        let size = fill(created.ino)?;
        let rename = Op::Rename {
            from_parent: parent,
            from_name: temporary.clone(),
            to_parent: parent,
            to_name: name,
            mode: RenameMode::Replace,
        };
        self.call(Call::Op(rename)).map_err(StreamError::Cluster)?;
        Ok(Attributes { size, ..created })
    }

    /// Removes the temporary file of a failed `put`. The file may exist even if the create failed:
    /// the cluster can still apply a call after Ctrl-C or a timeout. The unlink cannot overtake the
    /// create, because the leader applies changes to one name in arrival order.
    fn remove_temporary(&self, parent: InodeId, name: Name) {
        let unlink = Call::Op(Op::Unlink { parent, name });
        let removed = match self.call(unlink.clone()) {
            // The Ctrl-C that aborted the put may have interrupted the unlink too.
            Err(Status::Interrupted) => self.call(unlink),
            removed => removed,
        };
        // `RoleTooLow` means that this client has read-only access, so nothing was created.
        if let Err(status) = removed
            && !matches!(status, Status::NotFound | Status::RoleTooLow)
        {
            tracing::warn!(%status, "could not remove the temporary file of a failed put");
        }
    }

    /// Writes the contents of the file to `target` and returns the number of bytes.
    ///
    /// An error of `target`, or of the source of a [`Client::put`], has the status `Internal`. To
    /// get the original error, use [`std::io::copy`] with an [open file](Client::open).
    pub fn get(&self, path: &[u8], target: &mut impl Write) -> Result<u64, Error> {
        let context = context("get", path);
        let ino = retry_if_stale(|| self.open_inode(&self.resolve(path)?)).map_err(&context)?;
        let read = self.read_stream(ino, target);
        self.close(ino);
        read.map_err(|error| error.into_error(&context))
    }

    /// Opens the file, so that it stays readable even if another client unlinks it.
    fn open_inode(&self, &Attributes { ino, kind, .. }: &Attributes) -> Result<InodeId, Status> {
        match kind {
            FileKind::File => {}
            FileKind::Directory => return Err(Status::IsDirectory),
            _ => return Err(Status::InvalidArgument),
        }
        let opened = {
            // Submit under the lock, so that opens and releases are sent in order.
            let mut files = self.open_files.lock().unwrap_or_else(PoisonError::into_inner);
            *files.entry(ino).or_default() += 1;
            self.submit(Call::Open { ino })
        };
        match opened.and_then(Pending::wait) {
            Ok(_) => Ok(ino),
            Err(status) => {
                self.close(ino);
                Err(status)
            }
        }
    }

    fn close(&self, ino: InodeId) {
        let mut files = self.open_files.lock().unwrap_or_else(PoisonError::into_inner);
        match files.remove(&ino) {
            Some(users @ 2..) => _ = files.insert(ino, users - 1),
            _ => _ = self.submit(Call::Close { ino }),
        }
    }

    /// Creates a directory with the given permission bits.
    pub fn mkdir(&self, path: &[u8], mode: u16) -> Result<Attributes, Error> {
        let context = context("mkdir", path);
        let (parent, name) = self.parent_of(path).map_err(&context)?;
        let op = Op::create((parent.ino, name), NewKind::Directory, (mode, 0), effective_ids());
        self.create_inode(op).map_err(&context)
    }

    /// Removes a file or an empty directory.
    pub fn remove(&self, path: &[u8]) -> Result<(), Error> {
        let context = context("remove", path);
        let kind = self.resolve_strictly(path).map_err(&context)?.kind;
        let (parent, name) = self.parent_of(path).map_err(&context)?;
        let parent = parent.ino;
        let op = if kind == FileKind::Directory {
            Op::Rmdir { parent, name }
        } else {
            Op::Unlink { parent, name }
        };
        self.call(Call::Op(op)).map(|_| ()).map_err(&context)
    }

    /// Renames a file or directory. Replaces an existing target if POSIX allows it.
    pub fn rename(&self, from: &[u8], to: &[u8]) -> Result<(), Error> {
        let context = context("rename", from);
        if (requires_directory(from) || requires_directory(to))
            && self.resolve(from).map_err(&context)?.kind != FileKind::Directory
        {
            return Err(context(Status::NotDirectory));
        }
        let (from_parent, from_name) = self.parent_of(from).map_err(&context)?;
        let (to_parent, to_name) = self.parent_of(to).map_err(&context)?;
        let from_parent = from_parent.ino;
        let to_parent = to_parent.ino;
        let op =
            Op::Rename { from_parent, from_name, to_parent, to_name, mode: RenameMode::Replace };
        self.call(Call::Op(op)).map(|_| ()).map_err(&context)
    }

    /// Returns the attributes of the file at the path. Does not follow symbolic links.
    pub fn metadata(&self, path: &[u8]) -> Result<Attributes, Error> {
        self.resolve(path).map_err(context("stat", path))
    }

    /// Returns the nodes that store the file's data.
    pub fn locate(&self, path: &[u8]) -> Result<Located, Error> {
        let context = context("locate", path);
        let ino = self.resolve(path).map_err(&context)?.ino;
        let range = ByteRange { offset: 0, length: limits::FILE_BYTES_MAX };
        match self.call(Call::Locate { ino, range }).map_err(&context)? {
            Reply::Located(located) => Ok(located),
            _ => Err(context(Status::Malformed)),
        }
    }

    /// Returns the status of the cluster as its leader sees it, or as any node sees it if the
    /// leader cannot be reached.
    pub fn status(&self) -> Result<Box<StatusReport>, Error> {
        match self.call(Call::Status(None)).map_err(failure("status"))? {
            Reply::Status(report) => Ok(report),
            _ => Err(failure("status")(Status::Malformed)),
        }
    }

    /// Returns the cluster state and each node's activity counters. The counters are monotonic;
    /// subtract two samples to get rates. The first sample may omit some nodes.
    pub fn activity(&self) -> Result<Box<ClusterActivity>, Error> {
        match self.call(Call::Activity).map_err(failure("activity"))? {
            Reply::Activity(activity) => Ok(activity),
            _ => Err(failure("activity")(Status::Malformed)),
        }
    }

    /// Runs one slice of a consistency check, on `node` or, if `None`, on the leader.
    /// [`dfs_proto::fsck::run`] runs all slices.
    #[doc(hidden)]
    pub fn check(&self, node: Option<NodeId>, check: Check) -> Result<Checked, Status> {
        match self.call(Call::Fsck { node, check })? {
            Reply::Fsck(checked) => Ok(checked),
            _ => Err(Status::Malformed),
        }
    }

    /// Injects a fault: flips a bit of a chunk on `node`, or makes the node rehash all its chunks.
    /// Fails with `NotPermitted` unless the node was started with `--debug-faults`.
    #[doc(hidden)]
    pub fn debug(&self, node: NodeId, action: DebugAction) -> Result<(), Status> {
        self.call(Call::Debug { node, action }).map(drop)
    }

    /// Returns capacity and free space in logical bytes, that is, before replication.
    pub fn space(&self) -> Result<Space, Error> {
        match self.query(Query::Space).map_err(failure("df"))? {
            QueryReply::Space(space) => Ok(space),
            _ => Err(failure("df")(Status::Malformed)),
        }
    }

    /// Waits until this client's writes, and all writes that other clients have buffered so far,
    /// are replicated and committed.
    pub fn sync(&self) -> Result<(), Error> {
        // A sync has several stages. The client requests the first, and the leader runs the rest.
        let done = self.call(Call::Flush).and_then(|_| self.query(Query::Sync(SyncStage::Begin)));
        done.map(drop).map_err(failure("sync"))
    }

    /// Stops the whole cluster.
    pub fn shutdown(&self) -> Result<(), Error> {
        self.call(Call::Shutdown).map(drop).map_err(failure("shutdown"))
    }

    /// Starts moving a node's data to the other nodes, without waiting for completion. The node
    /// then leaves the cluster.
    ///
    /// Fails with `NoSpace` if the other nodes have too little space, `Degraded` if too few nodes
    /// would remain, or `NotMember` if the node is not in the cluster.
    pub fn drain(&self, node: NodeId) -> Result<(), Error> {
        self.call(Call::Drain(node)).map(drop).map_err(failure("drain"))
    }

    /// Returns the attributes of the file at the path. An empty path and `/` are the root.
    pub fn resolve(&self, path: &[u8]) -> Result<Attributes, Status> {
        let path = path_components(path)?;
        match self.query(Query::Resolve { path })? {
            QueryReply::Attributes(attributes) => Ok(attributes),
            _ => Err(Status::Malformed),
        }
    }

    /// Like [`Client::resolve`], which ignores a trailing slash.
    fn resolve_strictly(&self, path: &[u8]) -> Result<Attributes, Status> {
        let found = self.resolve(path)?;
        let is_wrong = requires_directory(path) && found.kind != FileKind::Directory;
        if is_wrong { Err(Status::NotDirectory) } else { Ok(found) }
    }

    /// Returns the attributes of the parent directory, and the last path component.
    pub fn parent_of(&self, path: &[u8]) -> Result<(Attributes, Name), Status> {
        let mut path = path_components(path)?;
        // The root has no name.
        let name = path.pop().ok_or(Status::InvalidArgument)?;
        match self.query(Query::Resolve { path })? {
            QueryReply::Attributes(attributes) if attributes.kind == FileKind::Directory => {
                Ok((attributes, name))
            }
            QueryReply::Attributes(_) => Err(Status::NotDirectory),
            _ => Err(Status::Malformed),
        }
    }

    /// Sends a query to the leader and waits for the reply.
    #[doc(hidden)]
    pub fn query(&self, query: Query) -> Result<QueryReply, Status> {
        match self.call(Call::Query(query))? {
            Reply::Query(reply) => Ok(reply),
            _ => Err(Status::Malformed),
        }
    }

    /// Submits a create operation and returns the attributes of the new inode.
    fn create_inode(&self, op: Op) -> Result<Attributes, Status> {
        match self.call(Call::Op(op))? {
            Reply::Op(OpReply::Entry { attributes, .. }) => Ok(attributes),
            _ => Err(Status::Malformed),
        }
    }

    /// Creates an empty file with the given owner and permissions.
    fn create_file(
        &self,
        parent: InodeId,
        name: Name,
        access: &Access,
    ) -> Result<Attributes, Status> {
        let op = Op::create((parent, name), NewKind::File, access.initial_mode(), access.owner);
        let mut created = self.create_inode(op)?;
        for change in access.remaining_ops(&created) {
            let Reply::Op(OpReply::Attributes(changed)) = self.call(Call::Op(change))? else {
                return Err(Status::Malformed);
            };
            created = changed;
        }
        Ok(created)
    }

    /// Returns the file's access ACL as a raw xattr value, or an empty value if it has none.
    fn acl_of(&self, file: &Attributes) -> Result<Bytes, Status> {
        if !file.xattrs.has(XattrFlags::ACCESS_ACL) {
            return Ok(Bytes::new());
        }
        let name = XattrName::new(ACCESS_ACL)?;
        match self.query(Query::Xattr { ino: file.ino, name }) {
            Ok(QueryReply::Xattr(acl)) => Ok(acl),
            Ok(_) => Err(Status::Malformed),
            // The ACL was just removed, so the mode in `file` may be outdated too. `Stale` makes
            // the caller repeat the lookup.
            Err(Status::NoData) => Err(Status::Stale),
            Err(status) => Err(status),
        }
    }

    fn temporary_name(&self, name: &Name) -> Result<Name, Status> {
        let unique = self.salt ^ self.sequence.fetch_add(1, Ordering::Relaxed);
        let suffix = format!(".put-{unique:016x}");
        let mut bytes = vec![b'.'];
        bytes.extend_from_slice(name.as_bytes());
        bytes.truncate(limits::NAME_BYTES_MAX - suffix.len());
        bytes.extend_from_slice(suffix.as_bytes());
        Name::new(bytes)
    }

    /// Writes a stream to the file from offset 0, with pipelined writes. Returns its length.
    fn write_stream(&self, ino: InodeId, source: &mut impl Read) -> Result<u64, StreamError> {
        let mut pipeline = WritePipeline::new(ino);
        loop {
            let mut piece = Vec::with_capacity(STREAM_PIECE_BYTES);
            source
                .by_ref()
                .take(STREAM_PIECE_BYTES as u64)
                .read_to_end(&mut piece)
                .map_err(StreamError::Local)?;
            let is_last = piece.len() < STREAM_PIECE_BYTES;
            pipeline.push(self, piece).map_err(StreamError::Cluster)?;
            if is_last {
                pipeline.drain_to(0).map_err(StreamError::Cluster)?;
                return Ok(pipeline.offset);
            }
        }
    }

    fn read_stream(&self, ino: InodeId, target: &mut impl Write) -> Result<u64, StreamError> {
        let mut written = 0;
        let mut offset = 0;
        let mut in_flight: VecDeque<Pending> = VecDeque::new();
        loop {
            while in_flight.len() < GET_WINDOW_PIECES {
                let range = ByteRange { offset, length: STREAM_PIECE_BYTES as u64 };
                in_flight.push_back(
                    self.submit(Call::Read { ino, range }).map_err(StreamError::Cluster)?,
                );
                offset += STREAM_PIECE_BYTES as u64;
                // Read the first piece alone, so that a small file costs only one read.
                if offset == STREAM_PIECE_BYTES as u64 {
                    break;
                }
            }
            let Some(oldest) = in_flight.pop_front() else { return Ok(written) };
            let Reply::Bytes(bytes) = oldest.wait().map_err(StreamError::Cluster)? else {
                return Err(StreamError::Cluster(Status::Malformed));
            };
            target.write_all(&bytes).map_err(StreamError::Local)?;
            written += bytes.len() as u64;
            if bytes.len() < STREAM_PIECE_BYTES {
                return Ok(written);
            }
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // Ending the session releases its open files and locks immediately. If no node responds,
        // they are released when the session expires.
        if let Ok(pending) = self.submit(Call::EndSession) {
            let _ = Timeout::new(limits::ATTEMPT_TIMEOUT).receive(&pending.0);
        }
        if let Some(thread) = self.thread.take() {
            // A second `EndSession` stops the thread without waiting for a reply.
            let (reply, _) = bounded(1);
            let end = Input::Call { call: Call::EndSession.into(), reply, permit: None };
            let sent = self.handle.send_blocking(end);
            if sent.is_err() || thread.join().is_err() {
                tracing::debug!("the client thread had already exited");
            }
        }
    }
}

fn no_entropy(error: std::io::Error) -> Error {
    Error { status: Status::Internal, context: format!("get random numbers: {error}") }
}

/// See [`crate::internal::act_as_root`].
pub(crate) static ACTS_AS_ROOT: AtomicBool = AtomicBool::new(false);

/// Returns the effective user and group of this process.
pub(super) fn effective_ids() -> (u32, u32) {
    if ACTS_AS_ROOT.load(Ordering::Relaxed) {
        return (0, 0);
    }
    (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw())
}

/// Returns the process's umask, read from `/proc`. The umask(2) call cannot read the mask without
/// changing it, which would race with other threads.
fn umask() -> u16 {
    let status = read_lossy("/proc/self/status").unwrap_or_default();
    let bits = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    bits.and_then(|bits| u16::from_str_radix(bits.trim(), 8).ok()).unwrap_or(0o022)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Measures real time.
mod tests {
    use super::*;

    #[test]
    fn connect_times_out_without_nodes() {
        let nodes = ["unix:/nonexistent/dfs-test.sock".parse().unwrap()];
        let options = Options { op_timeout: Duration::from_millis(300), ..Options::default() };
        let started = std::time::Instant::now();
        let error = Client::connect(&nodes, options).err().unwrap();
        assert_eq!(error.status, Status::Unavailable);
        assert!(error.to_string().contains("nonexistent"), "{error}");
        assert!(started.elapsed() < Duration::from_secs(3));
    }
}
