//! Replaces the process that serves a mount.
//!
//! The successor does everything that can fail before it asks for the token: it joins the cluster,
//! checks the [`Header`], replays the FUSE handshake and starts its threads. The predecessor then:
//!
//! 1. lets the dentries with long TTLs expire, writes back mapped pages and flushes, while it still
//!    serves requests;
//! 2. stops reading requests, completes those in flight, and flushes again;
//! 3. checks that the successor still responds, sends the token, and retires;
//! 4. answers recalls until the kernel's caches have expired, and then ends its session.
//!
//! If anything fails before step 3, it resumes and tells the successor why.
#![allow(clippy::disallowed_methods)] // Driver code may use threads and sleep.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use dfs_client::Call;
use dfs_proto::health::count;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::ClusterId;
use dfs_runtime::timeout::Timeout;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::connection::{
    Connection, Header, Inheritance, Locks, Offer, Successor, Token, default_sockets, unlink_socket,
};
use super::guard::{GuardLog, OwnGuard};
use super::mounting::{Mount, error_message, print_notice};
use crate::fs::handover::Predecessor;
use crate::fs::ledger::Record;
use crate::fs::recorder::CACHE_TIME_MAX;
use crate::fuse::descriptors;
use crate::fuse::node_ids;
use crate::fuse::remote::Remote;
use crate::fuse::server::{Input, Server};
use crate::fuse::session::{Session, clone_device};

/// How long one attempt waits for a moment without file locks.
const LOCK_WAIT: Duration = Duration::from_secs(1);
/// How long each pause waits for the requests in flight. They may need a request that is still in
/// the kernel's queue, such as a writeback, so a short pause is tried first.
const PAUSES_MS: [u64; 8] = [10, 10, 20, 40, 80, 160, 320, 640];
/// Limits of the flushes before and during a pause.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSED_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A mount that another process can take over.
pub(super) struct Shared {
    connection: Connection,
    /// `None` once it was given away.
    token: Option<Arc<Token>>,
    /// `None` with `--supervised`.
    guard: Option<OwnGuard>,
    /// The connection's fusectl `abort` file, by which `dfs umount` also recognizes this process.
    control: Option<File>,
    remote: Remote,
    /// Receives a message when a caller may be waiting for [`Shared::on_caller`].
    pub callers: Receiver<()>,
}

/// Why a process could not take over.
pub(super) enum Failure {
    /// The mount cannot be taken over. If it is dead, a new one can take its place.
    Incompatible(String),
    /// Another command could take it over, so it must stay.
    Mismatch(String),
    Temporary(String),
}

impl Failure {
    /// For a mount of another cluster or release. A supervisor can only repeat its command.
    pub(crate) fn foreign(supervised: Option<&Path>, reason: String) -> Failure {
        if supervised.is_some() { Failure::Incompatible(reason) } else { Failure::Mismatch(reason) }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        use io::ErrorKind::*;
        match error.kind() {
            NotFound | ConnectionRefused => Failure::Incompatible(
                "it does not support that; it may be an older release, supervised, or embedded"
                    .into(),
            ),
            InvalidData | PermissionDenied => Failure::Incompatible(error_message(&error)),
            BrokenPipe => Failure::Temporary("this process responded too late".into()),
            WouldBlock | UnexpectedEof | ConnectionReset => {
                Failure::Temporary("its process does not respond".into())
            }
            _ => Failure::Temporary(error_message(&error)),
        }
    }
}

/// Finds the connection of the mount with the device number and the cluster of `expected`. If that
/// cluster `has_saves`, a crashed mount that would have switched to it will do too.
pub(super) fn find(
    supervised: Option<&Path>,
    expected: &Header,
    has_saves: bool,
) -> Result<Connection, Failure> {
    let connection = match supervised {
        Some(socket) => Connection::fetch(socket),
        None => at_default_socket(expected, Connection::fetch),
    }?;
    let found = &connection.header;
    if found.device_number != expected.device_number {
        return Err(Failure::Incompatible("the socket belongs to another mount".into()));
    }
    let may_switch = has_saves && connection.is_orphaned && found.nodes == expected.nodes;
    // A supervisor gets a new mount instead.
    if found.cluster != expected.cluster && (!may_switch || supervised.is_some()) {
        let reason = format!(
            "it serves cluster {}, not {}; if that one is gone, unmount it with `umount -l`",
            found.cluster, expected.cluster
        );
        return Err(Failure::foreign(supervised, reason));
    }
    Ok(connection)
}

/// Tries each default socket, until one works or turns out to have a process.
fn at_default_socket(
    header: &Header,
    attempt: impl Fn(&Path) -> io::Result<Connection>,
) -> io::Result<Connection> {
    use io::ErrorKind::*;
    let mut result = Err(NotFound.into());
    for socket in default_sockets(&header.device_number) {
        result = attempt(&socket);
        if let Ok(_) | Err(WouldBlock | UnexpectedEof | ConnectionReset | InvalidData) =
            result.as_ref().map_err(io::Error::kind)
        {
            break;
        }
    }
    result
}

impl Shared {
    /// Shares a new mount, whose `session` has not been resumed yet.
    pub(crate) fn create(
        device: &File,
        header: Header,
        supervised: Option<&Path>,
        session: &Session,
        remote: &Remote,
        log: &GuardLog,
    ) -> io::Result<Shared> {
        // Without this, a crash could deadlock; see `fuse/descriptors.rs`.
        let probe = thread::Builder::new().spawn(|| descriptors::unshare_all_but(None))?;
        probe.join().expect("the probe does not panic")?;
        session.attach(&clone_device(device)?)?;
        let connection = match supervised {
            Some(socket) => Connection::create(device, header, socket),
            None => at_default_socket(&header, |socket| {
                // The device number is ours, so the mount that has left this socket is gone.
                unlink_socket(socket);
                Connection::create(device, header.clone(), socket)
            }),
        }?;
        let token = connection.try_lock()?;
        let file = connection.ledger_file()?;
        let mut shared = Shared::new(connection, supervised, remote, log)?;
        shared.token = Some(Arc::new(token));
        remote.run(|server, _| {
            server.ledger_file = Some(file);
            server.fs.start_ledger();
        });
        Ok(shared)
    }

    /// Prepares to take over a connection from [`find`].
    pub(crate) fn new(
        connection: Connection,
        supervised: Option<&Path>,
        remote: &Remote,
        log: &GuardLog,
    ) -> io::Result<Shared> {
        let guard = supervised.is_none().then(|| OwnGuard::start(&connection, log)).transpose()?;
        let control = connection.control();
        let listener = connection.listener.try_clone()?;
        let (sender, callers) = bounded(0);
        thread::Builder::new().name("handover".into()).spawn(move || {
            let mut events = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
            while poll(&mut events, PollTimeout::NONE).is_err() || sender.send(()).is_ok() {}
        })?;
        let remote = remote.clone();
        Ok(Shared { connection, token: None, guard, control, remote, callers })
    }

    pub(crate) fn request_token(&self, locks: Locks) -> io::Result<Offer> {
        self.connection.request_token(locks)
    }

    /// Takes the token, and resumes from the ledger.
    pub(crate) fn take_over(
        &mut self,
        offer: &Offer,
        cluster: ClusterId,
    ) -> io::Result<Predecessor> {
        let file = self.connection.ledger_file()?;
        let Inheritance { token, predecessor, twins } = offer.accept()?;
        let mut ledger = file.load()?;
        let Header { cluster: served, switches, .. } = self.connection.read_header()?;
        let is_switch = served != cluster.to_string();
        if is_switch {
            // Only a loss still means something in the new cluster. See `next_cluster.rs`.
            let records = Vec::from_iter(ledger.records());
            records.iter().for_each(|record| ledger.remove(record.key()));
            if records.iter().any(Record::fails_sync_of_root) {
                ledger.insert(Record::UNPLACED);
            }
        }
        self.token = Some(Arc::new(token));
        node_ids::set_switches(switches.wrapping_add(is_switch.into()));
        let lost = self.remote.run(move |server, now| {
            server.fs.skip_handles(node_ids::base());
            server.ledger_file = Some(file);
            server.fs.inherit(now, ledger, predecessor, &twins)
        });
        if is_switch {
            // The new header must not describe the old records.
            self.remote.run(|server, _| server.write_ledger());
            self.on_switched(cluster);
            print_notice("switched to a cluster that starts from the last save; reopen all files");
        }
        if let Some(lost @ 1..) = lost {
            let lost = count(lost as u64, "file or directory", "files or directories");
            print_notice(&format!("the latest changes to {lost} may be lost; see the log"));
        }
        Ok(predecessor)
    }

    /// Tells successors that the mount now serves `cluster`.
    pub(crate) fn on_switched(&mut self, cluster: ClusterId) {
        let header = &mut self.connection.header;
        (header.cluster, header.switches) = (cluster.to_string(), node_ids::switches());
        if let Err(error) = self.connection.write_header() {
            tracing::error!(%error, "cannot record the new cluster; this mount cannot be replaced");
        }
    }

    /// Replaces this process's guard if it has died.
    pub(crate) fn check_guard(&mut self) {
        self.guard.iter_mut().for_each(|guard| guard.restart_if_dead(&self.connection));
    }

    /// Answers a caller. Returns whether it has taken over.
    pub(crate) fn on_caller(&mut self, mount: &Mount, session: &Session) -> bool {
        let Some(token) = self.token.clone() else { return false };
        let successor = self.connection.accept(&token, Predecessor::Retired);
        let Some(successor) = successor.map(Arc::new) else { return false };
        match self.hand_over(mount, session, &successor, &token) {
            Ok(()) => {
                drop((token, self.token.take(), self.guard.take()));
                successor.await_serving(&self.connection);
            }
            Err(reason) => {
                self.remote.run(|server, _| server.fs.mappings.cancel_handover());
                session.resume();
                successor.refuse(&reason);
            }
        }
        self.token.is_none()
    }

    fn hand_over(
        &self,
        mount: &Mount,
        session: &Session,
        successor: &Arc<Successor>,
        token: &Arc<Token>,
    ) -> Result<(), String> {
        let locks = successor.locks;
        let await_locks = || if locks == Locks::Respect { self.await_no_locks() } else { Ok(()) };
        await_locks()?;
        self.flush_while_serving()?;
        for pause in PAUSES_MS.map(Duration::from_millis) {
            // A pause would block the writeback that an invalidation in progress is waiting for.
            self.poll(pause, |server, _| server.fs.is_idle().then_some(()));
            await_locks()?;
            if self.pause(mount, session, pause, locks) {
                self.flush(PAUSED_FLUSH_TIMEOUT)?;
                if !successor.accepts_offer() {
                    return Err("this process responded too late".into());
                }
                let (successor, token) = (successor.clone(), token.clone());
                // Under the server's lock, so that no recall can start work in between.
                let retire = move |server: &mut Server, now| {
                    let is_ready = server.is_quiescent(now)
                        && (locks == Locks::Break || server.fs.locked_file().is_none());
                    let given = is_ready
                        .then(|| successor.give(&token, &server.fs.mappings.twins_for_successor()));
                    given.inspect(|given| given.iter().for_each(|()| server.fs.retire()))
                };
                if let Some(given) = self.poll(pause, retire) {
                    return given.map_err(|error| error_message(&error));
                }
            }
            session.resume();
            thread::sleep(POLL_INTERVAL);
        }
        Err("calls or buffered changes did not complete in time".into())
    }

    /// Whether a `--guard` would keep the mount if this process exited.
    pub(crate) fn has_guard_service(&self) -> bool {
        self.guard.is_none() && self.connection.is_guarded()
    }

    /// Stops serving and flushes, so that an exit loses as little as possible. The ledger reports
    /// the rest, as after a crash.
    pub(crate) fn prepare_exit(&self, mount: &Mount, session: &Session) -> Result<(), String> {
        let _ = self.flush_while_serving();
        self.pause(mount, session, LOCK_WAIT, Locks::Respect);
        let flushed = self.flush(FLUSH_TIMEOUT);
        self.poll(LOCK_WAIT, |server, now| server.is_quiescent(now).then_some(()));
        flushed
    }

    /// After a handover, waits until no TTL that this process has given is valid.
    pub(crate) fn await_cache_expiry(&self) {
        self.connection.is_closed_within(CACHE_TIME_MAX);
    }

    /// Aborts the FUSE connection after an unmount, and dismisses the guards.
    pub(crate) fn close(&mut self) {
        self.guard = None;
        self.connection.remove_socket();
        if let Some(mut control) = self.control.take() {
            let _ = io::Write::write(&mut control, b"1");
            // A new mount may reuse the connection's number while this process is still flushing.
            // The deleted file tells `dfs umount` that this process does not serve that mount.
            std::mem::forget(control);
        }
    }

    fn await_no_locks(&self) -> Result<(), String> {
        self.poll(LOCK_WAIT, |server, _| server.fs.locked_file().is_none().then_some(()));
        self.remote.run(|server, _| server.fs.locked_file()).flatten().map_or(Ok(()), |ino| {
            let ino = ino.0;
            Err(format!("an application holds or awaits a file lock (find -inum {ino})"))
        })
    }

    fn flush_while_serving(&self) -> Result<(), String> {
        self.remote.run(|server, now| server.fs.begin_handover(now));
        let is_done = |server: &mut Server, _| (!server.fs.is_writing_back_stores()).then_some(());
        self.poll(limits::OP_TIMEOUT, is_done)
            .ok_or("mapped pages are still being written back")?;
        self.flush(FLUSH_TIMEOUT)
    }

    /// Stops reading requests. Returns whether those in flight completed within `timeout`.
    fn pause(&self, mount: &Mount, session: &Session, timeout: Duration, locks: Locks) -> bool {
        session.pause(mount.top_path());
        let is_answered = move |server: &mut Server, now| {
            if locks == Locks::Break {
                server.fs.fail_lock_waits(now);
            }
            !server.has_requests()
        };
        let is_answered = || self.remote.run(is_answered) == Some(true);
        retry(timeout, || (session.is_paused() && is_answered()).then_some(())).is_some()
    }

    fn flush(&self, timeout: Duration) -> Result<(), String> {
        let (answer, result) = bounded(1);
        let _ = self.remote.server.send_blocking(Input::Call { call: Call::Flush, answer });
        let result = Timeout::new(timeout).receive(&result).unwrap_or(Err(Status::TimedOut));
        result.map(drop).map_err(|status| format!("cannot flush: {status}"))
    }

    /// Runs `attempt` on the server until it returns a result.
    fn poll<T: Send + 'static>(
        &self,
        timeout: Duration,
        attempt: impl FnOnce(&mut Server, Time) -> Option<T> + Clone + Send + 'static,
    ) -> Option<T> {
        retry(timeout, || self.remote.run(attempt.clone()).flatten())
    }
}

pub(super) fn retry<T>(timeout: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let mut timeout = Timeout::new(timeout);
    loop {
        match attempt() {
            None if !timeout.is_over() => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}
