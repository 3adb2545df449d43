//! The blocking client: path-based file operations for applications and the command line.
//!
//! [`Client`] runs the client state machine on a network thread and submits calls to it over a
//! channel.

mod access;
mod batches;
pub mod bindings;
mod connection;
mod discovery;
pub(crate) mod error;
pub(crate) mod file;
pub(crate) mod file_system;
pub mod interruption;
pub mod links;
mod lookup;
mod machine;
mod open_files;
mod permissions;
mod process;
pub mod queries;
mod quotas;
mod read_dir;
mod reading;
pub mod removal;
mod session;
pub mod staged;
mod subtrees;
pub mod writer;

use std::collections::VecDeque;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dfs_proto::level::Unsupported;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, Attributes, ByteRange, FileKind, InodeId, Name, NodeId};
use dfs_proto::wire::fsck::{Check, Checked};
use dfs_proto::wire::library::TOO_MANY_SESSIONS;
use dfs_proto::wire::message::{ClusterActivity, DebugAction, StatusReport};
use dfs_proto::wire::namespace::{
    NewKind, Op, OpReply, Query, QueryReply, RenameMode, Space, SyncStage,
};
use dfs_runtime::net::unreachable::{user_refusal, version_refusal};
use dfs_runtime::secret::SecretFile;

pub(crate) use self::access::ACTS_AS_ROOT;
use self::access::{effective_ids, umask};
use self::connection::Connection;
pub use self::connection::{Opening, Pending};
use self::error::{Error, StreamError, context, failure, no_entropy};
use self::lookup::{path_components, requires_directory};
use self::machine::{FileUse, Input, Permit, Request};
pub use self::read_dir::{ReadDir, Walk, WalkEntry};
use crate::config::Config;
use crate::driver;
use crate::interface::{Call, Located, Reply};
use crate::write_stream::WriteStream;

/// Default permission bits of a new file, before the umask is applied.
pub const NEW_FILE_MODE: u16 = 0o644;
/// `put` and `get` transfer a stream in pieces of this size, one call each.
const STREAM_PIECE_BYTES: usize = limits::CHUNK_BYTES_MAX;
/// Maximum number of pieces in flight per `put`. A piece takes one round trip to upload and another
/// to commit, so only half of the window is uploading at a time. The window is therefore twice the
/// client's upload limit.
const PUT_WINDOW_PIECES: usize = 2 * limits::CLIENT_UPLOAD_BYTES_MAX / STREAM_PIECE_BYTES;

/// Settings for [`Client::connect`].
#[derive(Clone, Debug)]
pub struct Options {
    /// A call fails after this time without progress. With 10 s or more, a call that needs the
    /// files of a disconnected mount also waits for that mount, by default for up to 90 s.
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

/// A session with a cluster, run by a background thread. The client can be used from any thread.
///
/// After fork(2), the child opens a session of its own on first use. It can go on reading inherited
/// files, but those that are open for writing fail there with `BadHandle`.
///
/// A cluster has at most 4,096 sessions. The last 512 are reserved for mounts and commands.
///
/// With four or more cores, the client also starts up to eight worker threads for hashing,
/// encryption and copies. The environment variable `DFS_THREADS` sets their number.
pub struct Client {
    connection: Arc<Connection>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("is_over", &self.is_over()).finish_non_exhaustive()
    }
}

/// Sequential writes to a file from offset 0, several of which are in flight at a time.
struct WritePipeline {
    ino: InodeId,
    file: FileUse,
    /// Where the next piece starts.
    offset: u64,
    stream: WriteStream,
    in_flight: VecDeque<Pending>,
}

impl WritePipeline {
    fn new(ino: InodeId) -> Self {
        let (stream, in_flight) = Default::default();
        WritePipeline { ino, file: FileUse::None, offset: 0, stream, in_flight }
    }

    /// Submits a piece, and waits until the window has room for another.
    fn push(&mut self, client: &Client, piece: Vec<u8>) -> Result<(), Status> {
        if !piece.is_empty() {
            let offset = self.offset;
            self.offset += piece.len() as u64;
            let call = Call::WritePiece(self.stream.piece(self.ino, offset, piece.into()));
            let permit = Some(client.permit()?);
            self.in_flight.push_back(client.connection.submit(self.file.with(call), permit)?);
        }
        // This reports the failure, or repeats the pieces in a new session. That session refuses
        // further pieces until it has caught up.
        self.drain_to(if self.stream.take_failure() { 0 } else { PUT_WINDOW_PIECES - 1 })
    }

    /// Waits until at most `pieces` are in flight.
    fn drain_to(&mut self, pieces: usize) -> Result<(), Status> {
        let excess = self.in_flight.len().saturating_sub(pieces);
        self.in_flight.drain(..excess).try_for_each(|pending| pending.wait().map(drop))
    }
}

impl Client {
    /// Opens a session with the cluster that `nodes` belong to. Tries all addresses until the
    /// operation timeout expires.
    pub fn connect(nodes: &[Address], options: Options) -> Result<Client, Error> {
        Client::connect_as(nodes, options, Opening::Ordinary)
    }

    #[doc(hidden)]
    pub fn connect_as(
        nodes: &[Address],
        options: Options,
        opening: Opening,
    ) -> Result<Client, Error> {
        let op_timeout = options.op_timeout;
        let client = Client::start(nodes, options, opening)?;
        let list = nodes.iter().map(Address::to_string).collect::<Vec<_>>().join(",");
        let context = context("connect to", list.as_bytes());
        let session = client.connection.session().map_err(&context)?;
        // This also times out if nodes respond but have no leader.
        match interruption::receive(&session.ready, Some(op_timeout)) {
            Ok(Ok(())) => Ok(client),
            Err(Status::Unavailable) if session.state.is_over_limit.load(Ordering::SeqCst) => {
                Err(context(TOO_MANY_SESSIONS))
            }
            // The text of that status would ask for a secret that does not exist.
            Ok(Err(Status::SecretMissing)) if let Some(refusal) = user_refusal(nodes) => {
                let context = format!("connect to the cluster at {list} ({refusal})");
                Err(Error { status: Status::AccessDenied, context })
            }
            Ok(Err(status @ Status::WrongVersion)) => {
                let of_cluster = || {
                    Some(format!(
                        "the cluster {}",
                        Unsupported(client.status().ok()?.metadata.level)
                    ))
                };
                match version_refusal(nodes).or_else(of_cluster) {
                    Some(why) => {
                        Err(Error { status, context: format!("connect to {list} ({why})") })
                    }
                    None => Err(context(status)),
                }
            }
            Ok(Err(status)) | Err(status) => Err(context(status)),
        }
    }

    /// Starts connecting and returns immediately; each call then waits for the session. Useful for
    /// inspecting a cluster that has no leader.
    pub fn connect_in_background(nodes: &[Address], options: Options) -> Result<Client, Error> {
        Client::start(nodes, options, Opening::Ordinary)
    }

    #[doc(hidden)]
    pub fn start(nodes: &[Address], options: Options, opening: Opening) -> Result<Client, Error> {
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
    ) -> Result<Client, Error> {
        Ok(Client { connection: Connection::new(config, secret, opening)?.into() })
    }

    /// Submits a call and waits for its reply.
    #[doc(hidden)]
    pub fn call(&self, call: Call) -> Result<Reply, Status> {
        self.submit(call)?.wait()
    }

    /// Submits a call without waiting for its reply. Many calls may be in flight concurrently.
    #[doc(hidden)]
    pub fn submit(&self, call: Call) -> Result<Pending, Status> {
        self.connection.submit(Request::new(call), None)
    }

    fn permit(&self) -> Result<Permit, Status> {
        self.connection.session()?.permit()
    }

    /// Sets whether the data that this client writes from now on is stored compressed (LZ4). It is
    /// off by default. Every client reads such data, and sizes and quotas count it in full.
    ///
    /// Data that does not shrink is stored as it is.
    pub fn set_compression(&self, is_on: bool) {
        self.connection.compresses.store(is_on, Ordering::SeqCst);
        self.connection.notify(Input::SetCompression(is_on));
    }

    /// Sets `Environment::inspects` for the calls that follow.
    #[doc(hidden)]
    pub fn set_inspecting(&self, is_on: bool) {
        self.connection.notify(Input::SetInspecting(is_on));
    }

    /// Fails all waiting calls with `Interrupted`, typically from a thread that handles Ctrl-C. The
    /// interrupted operations may still take effect.
    pub fn interrupt(&self) {
        self.connection.notify(Input::Interrupt);
    }

    /// Whether the session has ended. Every call fails from then on; connect again for a new
    /// session. The client of a [`FileSystem`](crate::FileSystem) does that by itself, and ends
    /// only with its cluster.
    pub fn is_over(&self) -> bool {
        self.connection.is_over()
    }

    /// Atomically stores a stream as the file at `path`. On return, the file is replicated and
    /// committed. Until then it has no name, and its space is freed if the session ends.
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
        let (mut staged, created) = self.stage(path, mode).map_err(&context)?;
        let size = fill(created.ino).map_err(|error| error.into_error(&context))?;
        staged.publish(true).map_err(&context)?;
        Ok(Attributes { size, links: 1, ..created })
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
            pipeline.push(self, piece)?;
            if is_last {
                pipeline.drain_to(0)?;
                return Ok(pipeline.offset);
            }
        }
    }
}

/// Makes this process's clients act for root, whichever user it runs as.
pub fn act_as_root() {
    ACTS_AS_ROOT.store(true, std::sync::atomic::Ordering::Relaxed);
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
