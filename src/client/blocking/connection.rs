//! A client's succession of sessions: one in each process, and for a `FileSystem`, a new one after
//! an eviction. Calls and open files move to the current session when they are next used.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crossbeam_channel::{Receiver, bounded};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind};
use dfs_runtime::own_description::own_description;
use dfs_runtime::own_hosts::own_hosts;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::{clock, entropy};

use super::error::{Error, no_entropy};
use super::interruption;
use super::machine::{FileUse, Input, KnownCluster, Outcome, Permit, Request};
use super::open_files::HandleId;
use super::process::{PerProcess, Uninherited};
use super::session::Session;
use crate::config::Config;
use crate::core::Core;
use crate::driver;
use crate::environment::{Environment, SessionKind};
use crate::interface::{Call, Reply};

/// Maximum number of times that a call moves to another session.
const REPEATS_MAX: u32 = 4;

/// Who opens a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Opening {
    Ordinary,
    /// A `FileSystem`, with its default number of worker threads.
    Reconnecting {
        threads: Option<usize>,
    },
    /// May take a session that is reserved for mounts and commands.
    Command,
    /// A command that does not wait until a new cluster has restored its files.
    Early,
}

impl Opening {
    pub(super) fn is_command(self) -> bool {
        matches!(self, Opening::Command | Opening::Early)
    }
}

/// Apart from `session`, nothing here has a lock to wait for, so the child of a fork can use it.
pub(super) struct Connection {
    config: Config,
    secret: Option<SecretFile>,
    threads: usize,
    pub(super) opening: Opening,
    pub(super) reconnects: AtomicBool,
    pub(super) compresses: AtomicBool,
    cluster: Arc<KnownCluster>,
    next_handle: AtomicU64,
    session: PerProcess<Mutex<Option<Arc<Session>>>>,
}

impl Connection {
    /// Starts the first session, which has the ID in `config`.
    pub(super) fn new(
        config: Config,
        secret: Option<SecretFile>,
        opening: Opening,
    ) -> Result<Connection, Error> {
        let variable = std::env::var(driver::THREADS_VARIABLE).ok().filter(|it| !it.is_empty());
        let threads = match (opening, variable) {
            (Opening::Reconnecting { threads: Some(threads) }, None) => threads,
            (_, variable) => driver::default_threads(variable)
                .map_err(|context| Error { status: Status::InvalidArgument, context })?,
        };
        let connection = Connection {
            config: config.clone(),
            secret,
            threads,
            opening,
            reconnects: matches!(opening, Opening::Reconnecting { .. }).into(),
            compresses: false.into(),
            cluster: Arc::default(),
            next_handle: 0.into(),
            session: PerProcess::default(),
        };
        *connection.current() = Some(connection.start(config)?);
        Ok(connection)
    }

    fn start(&self, config: Config) -> Result<Arc<Session>, Error> {
        let seed = u64::from_ne_bytes(entropy::draw().map_err(no_entropy)?);
        let mut core = Core::new(config, clock::now(), seed);
        core.cluster.io.environment = Environment {
            hosts: own_hosts(),
            description: Some(own_description(None)),
            compresses: self.compresses.load(SeqCst),
            counts_reads: !self.opening.is_command(),
            kind: match self.reconnects.load(SeqCst) {
                true => SessionKind::Reconnecting,
                false if self.opening.is_command() => SessionKind::System,
                false => SessionKind::Library,
            },
            ..Environment::default()
        };
        core.cluster.requests.may_open_early = self.opening == Opening::Early;
        // The process may exit before it could compact inline data.
        core.calls.data.planner.stop_inlining();
        Session::start(core, self.cluster.clone(), self.secret.clone(), self.threads).map(Arc::new)
    }

    fn start_successor(&self) -> Result<Arc<Session>, Error> {
        let token = driver::draw_token().map_err(no_entropy)?;
        let mut config = Config { token, session: token.session(), ..self.config.clone() };
        // In another cluster, the same inode numbers would refer to other files.
        config.cluster = self.cluster.id.get().copied().unwrap_or(config.cluster);
        if let Ok(voters) = self.cluster.voters.try_lock() {
            config.nodes.retain(|seed| !voters.contains(seed));
            config.nodes.splice(..0, voters.iter().cloned());
        }
        self.start(config)
    }

    pub(super) fn shares_seeds_with(&self, other: &Connection) -> bool {
        self.config.nodes.iter().any(|seed| other.config.nodes.contains(seed))
    }

    fn current(&self) -> MutexGuard<'_, Option<Arc<Session>>> {
        self.session.get().lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_replaceable(&self, session: &Session) -> bool {
        self.reconnects.load(SeqCst) && session.state.is_lost.load(SeqCst)
    }

    /// The session for a new call. It may still be opening.
    pub(super) fn session(&self) -> Result<Arc<Session>, Status> {
        let mut current = self.current();
        if let Some(session) = current.as_ref().filter(|it| !self.is_replaceable(it)) {
            return Ok(session.clone());
        }
        let session = self.start_successor().map_err(|error| {
            tracing::warn!(%error, "cannot start a new session");
            error.status
        })?;
        Ok(current.insert(session).clone())
    }

    pub(super) fn is_over(&self) -> bool {
        let current = self.current();
        current.as_ref().is_some_and(|it| it.state.is_over.load(SeqCst) && !self.is_replaceable(it))
    }

    pub(super) fn is_leader_responsive(&self) -> bool {
        self.current().as_ref().is_some_and(|it| it.state.is_leader_responsive.load(SeqCst))
    }

    /// Sends an input to this process's session, if it has one.
    pub(super) fn notify(&self, input: Input) {
        let session = self.current().clone();
        if let Some(session) = session {
            session.send(input);
        }
    }

    /// Submits calls together, so that they share system calls. They also share the permit.
    pub(super) fn submit_all(
        self: &Arc<Self>,
        requests: Vec<Request>,
        permit: Option<Permit>,
    ) -> Result<Vec<Pending>, Status> {
        let with_channel = |request| {
            let (reply, outcome) = bounded(1);
            let outcome = Uninherited::new(outcome);
            ((request, reply), Pending { outcome, connection: Arc::downgrade(self) })
        };
        let (calls, pending) = requests.into_iter().map(with_channel).unzip();
        self.session()?.send(Input::Calls(calls, permit.map(Arc::new)));
        Ok(pending)
    }

    pub(super) fn submit(
        self: &Arc<Self>,
        request: Request,
        permit: Option<Permit>,
    ) -> Result<Pending, Status> {
        self.submit_all(vec![request], permit)?.pop().ok_or(Status::Internal)
    }

    pub(super) fn new_handle(self: &Arc<Self>) -> FileHandle {
        let id = HandleId(self.next_handle.fetch_add(1, SeqCst));
        FileHandle { connection: self.clone(), id }
    }
}

/// Closes whatever was opened under its ID when it is dropped, even if that open is in flight.
pub(super) struct FileHandle {
    connection: Arc<Connection>,
    pub(super) id: HandleId,
}

impl FileHandle {
    /// Opens the file, so that it stays readable even if another client unlinks it.
    pub(super) fn open_inode(&self, file: &Attributes) -> Result<(), Status> {
        match file.kind {
            FileKind::File => self.open(Call::Open { ino: file.ino }).map(drop),
            FileKind::Directory => Err(Status::IsDirectory),
            _ => Err(Status::InvalidArgument),
        }
    }

    /// Runs a call that opens a file.
    pub(super) fn open(&self, call: Call) -> Result<Reply, Status> {
        self.run(FileUse::Opens(self.id).with(call))
    }

    pub(super) fn run(&self, request: Request) -> Result<Reply, Status> {
        self.connection.submit(request, None)?.wait()
    }
}

impl Drop for FileHandle {
    fn drop(&mut self) {
        self.connection.notify(Input::Release(self.id));
    }
}

/// A submitted call whose reply has not been read yet.
pub struct Pending {
    outcome: Uninherited<Receiver<Outcome>>,
    connection: Weak<Connection>,
}

impl Pending {
    /// Waits for the reply. Fails if there is no progress within the operation timeout.
    pub fn wait(mut self) -> Result<Reply, Status> {
        let mut repeats = 0;
        loop {
            let outcome = self.outcome.get().ok_or(Status::BadHandle)?;
            let request = match interruption::receive(outcome, None)? {
                Outcome::Done(result) => return result,
                Outcome::Repeat(_) if repeats == REPEATS_MAX => return Err(Status::SessionGone),
                Outcome::Repeat(request) => request,
            };
            repeats += 1;
            let connection = self.connection.upgrade().ok_or(Status::ShuttingDown)?;
            if let FileUse::Needs(handle, ino) = request.file {
                connection.submit(FileUse::Opens(handle).with(Call::Open { ino }), None)?.wait()?;
            }
            self = connection.submit(request, Some(connection.session()?.permit()?))?;
        }
    }

    pub(super) fn is_inherited(&self) -> bool {
        self.outcome.get().is_none()
    }
}
