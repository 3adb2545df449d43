//! The *guard*: a process that keeps a mount's [`Connection`] open when the mount process dies.
//!
//! It then takes the token, and fails all requests with ENOTCONN until a successor asks for it.
//! Applications thus see a dead mount instead of hanging, but can use it again at any later time.
//!
//! Each mount process starts its own guard, and another if that dies. With `--supervised`, the
//! guard is a separate service instead (`--guard`), which lets requests wait for a successor before
//! it fails them.
//!
//! While a mount process serves, the guard must not wait on the FUSE device, not even for errors:
//! the kernel would wake it for every request.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use dfs_runtime::options::LogFormat;
use dfs_runtime::options::log_file::LogLocation;
use dfs_runtime::timeout::Timeout;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, poll};

use super::args::Args;
use super::connection::{Connection, Token};
use super::mounting;
use super::signals::{self, Signal};
use crate::fs::handover::Predecessor;
use crate::fs::ledger::{Key, Record};
use crate::fs::requests::Handle;
use crate::fuse::descriptors::close_range;
use crate::fuse::node_ids;
use crate::fuse::session::{Refused, clone_device, refuse_request};

/// The process name, chosen so that `killall dfs-mount` does not match it.
pub(super) const NAME: &CStr = c"dfs-guard";
/// How often to check for signals, for a free token and for a new mount.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The kernel releases the token of a dead process just after it has closed its sockets.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const UNMOUNT_CHECK_MILLIS: u16 = 1000;

/// Where an [`OwnGuard`] reports the death of its mount process: to syslog, and to the log file.
#[derive(Clone)]
pub(super) struct GuardLog {
    point: PathBuf,
    format: LogFormat,
    /// A regular file is opened only when it is needed, because it may be rotated until then.
    location: Option<Arc<LogLocation>>,
    /// Any other kind of file.
    file: Option<Arc<File>>,
}

impl GuardLog {
    /// Must precede mounting, which may hide the file.
    pub(crate) fn open(args: &Args) -> GuardLog {
        let open = |path| File::options().append(true).open(path).ok().map(Arc::new);
        let location = args.log_file.as_deref().and_then(LogLocation::of).map(Arc::new);
        let file = args.log_file.as_ref().filter(|_| location.is_none()).and_then(open);
        GuardLog { point: args.point.clone(), format: args.log_format, location, file }
    }
}

/// The guard of this process, which is killed on drop.
pub(super) struct OwnGuard {
    child: Child,
    /// The guard waits for this to close.
    _alive: UnixStream,
    log: GuardLog,
}

impl OwnGuard {
    pub(crate) fn start(connection: &Connection, log: &GuardLog) -> io::Result<OwnGuard> {
        let (ours, theirs) = UnixStream::pair()?;
        connection.send(&ours, Predecessor::Retired)?;
        let file = log.file.as_deref().map(File::try_clone).transpose()?;
        let directory = log.location.as_ref().map(|it| it.directory.try_clone()).transpose()?;
        let child = Command::new("/proc/self/exe")
            .arg0(&*NAME.to_string_lossy())
            .args([&connection.socket, &log.point])
            .arg(if log.format == LogFormat::Json { "json" } else { "text" })
            .args(log.location.as_ref().map(|location| &location.name))
            .current_dir("/")
            .stdin(OwnedFd::from(theirs))
            .stdout(directory.map_or_else(Stdio::null, Stdio::from))
            .stderr(file.map_or_else(Stdio::null, Stdio::from))
            .spawn()?;
        Ok(OwnGuard { child, _alive: ours, log: log.clone() })
    }

    pub(crate) fn restart_if_dead(&mut self, connection: &Connection) {
        // A guard exits by itself after an unmount.
        if matches!(self.child.try_wait(), Ok(None)) || connection.is_closed_within(Duration::ZERO)
        {
            return;
        }
        match OwnGuard::start(connection, &self.log) {
            Ok(guard) => {
                *self = guard;
                tracing::warn!("the guard has died; started another");
            }
            Err(error) => tracing::warn!(%error, "the guard has died; cannot start another"),
        }
    }
}

impl Drop for OwnGuard {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The main function of an [`OwnGuard`].
pub(super) fn run_for_parent() -> io::Result<()> {
    // SAFETY: this process has not opened any descriptors yet.
    unsafe { close_range(3..RawFd::MAX) };
    // Signals to the process group or terminal are meant for the mount process.
    let _ = nix::unistd::setsid();
    let signals = listen()?;
    let parent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let [socket, point, format] =
        [1, 2, 3].map(|at| std::env::args_os().nth(at).unwrap_or_default());
    let format = format.to_string_lossy().parse().unwrap_or(LogFormat::Text);
    let _ = dfs_runtime::options::logging::init_syslog(
        "warn",
        format,
        "dfs-mount",
        &point.to_string_lossy(),
    );
    let connection = Connection::receive(&parent, socket.as_ref())?;
    let mut exit = [PollFd::new(parent.as_fd(), PollFlags::POLLIN)];
    let has_parent_died = loop {
        let has_died = poll(&mut exit, UNMOUNT_CHECK_MILLIS) == Ok(1);
        if has_died || connection.is_closed_within(Duration::ZERO) {
            break has_died;
        }
    };
    if let Some(name) = std::env::args_os().nth(4)
        && let Ok(directory) = io::stdout().as_fd().try_clone_to_owned()
        && let Ok(file) = (LogLocation { directory, name }).open()
    {
        let _ = nix::unistd::dup2_stderr(file);
    }
    // A signal from before the crash, such as that of `killall dfs-guard`, is obsolete.
    signals.try_iter().for_each(drop);
    // A caller that the crash has failed may unmount before the token is free.
    if has_parent_died {
        log_death(&connection);
    }

    let guard =
        Guard { connection, signals: &signals, wait: Duration::ZERO, has_logged: has_parent_died };
    if guard.run(EXIT_POLL_INTERVAL)? == Outcome::Abandoned {
        guard.connection.remove_socket();
    }
    Ok(())
}

/// `--guard`: guards whichever mount listens at `socket`, until a signal arrives.
pub(super) fn run_service(socket: &Path, point: &Path, wait: Duration) -> io::Result<()> {
    let signals = listen()?;
    loop {
        let Ok(connection) = Connection::fetch(socket) else {
            match signals.recv_timeout(POLL_INTERVAL) {
                Ok(_) => return Ok(()),
                Err(_) => continue,
            }
        };
        let _announcement = connection.announce_guard()?;
        tracing::info!(device = connection.header.device_number, "guarding the mount");
        let guard = Guard { connection, signals: &signals, wait, has_logged: false };
        let mut outcome = Outcome::Succeeded;
        while outcome == Outcome::Succeeded {
            outcome = guard.run(POLL_INTERVAL)?;
        }
        if outcome == Outcome::Abandoned {
            guard.connection.remove_socket();
            let device_number = guard.connection.header.device_number.clone();
            drop(guard);
            return mounting::detach_if_on_top(point, &device_number).map_err(io::Error::other);
        }
        if outcome == Outcome::Stopped {
            return Ok(());
        }
    }
}

fn listen() -> io::Result<Receiver<Signal>> {
    nix::sys::prctl::set_name(NAME)?;
    Ok(signals::listen()?.ending)
}

fn log_death(connection: &Connection) {
    let ledger = connection.ledger_file().ok().and_then(|file| file.load().ok());
    let is_unflushed = |record: &Record| matches!(record, Record::Unflushed(_));
    tracing::warn!(
        unflushed_inodes = ledger.unwrap_or_default().changes().filter(is_unflushed).count(),
        "the mount process is gone; keeping its connection for `dfs-mount --replace`"
    );
}

struct Guard<'a> {
    connection: Connection,
    signals: &'a Receiver<Signal>,
    /// How long requests wait for a successor.
    wait: Duration,
    /// Whether the death of the mount process is in the log already.
    has_logged: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    /// A successor has the token.
    Succeeded,
    /// The file system is unmounted, or no successor could find it.
    Gone,
    /// A signal arrived while another process had the token.
    Stopped,
    /// A signal arrived while the guard had the token.
    Abandoned,
}

impl Guard<'_> {
    /// Waits for the token, and stands in for the mount process.
    fn run(&self, mut interval: Duration) -> io::Result<Outcome> {
        loop {
            if let Ok(token) = self.connection.try_lock() {
                return self.stand_in(token);
            }
            if !self.signals.is_empty() {
                return Ok(Outcome::Stopped);
            }
            if self.is_gone_within(interval) {
                return Ok(Outcome::Gone);
            }
            interval = POLL_INTERVAL.min(2 * interval);
        }
    }

    fn stand_in(&self, token: Token) -> io::Result<Outcome> {
        let Connection { device, listener, .. } = &self.connection;
        let device: File = clone_device(device).or_else(|_| device.try_clone())?;
        // A request can leave the queue after poll(2), if its thread is killed.
        fcntl(&device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        node_ids::set_switches(self.connection.read_header().map_or(0, |header| header.switches));
        let mut file = self.connection.ledger_file()?;
        let mut ledger = file.load().unwrap_or_default();
        if !self.has_logged {
            log_death(&self.connection);
        }
        let mut wait = Timeout::new(self.wait);
        while !self.is_gone_within(Duration::ZERO) {
            if !self.signals.is_empty() {
                return Ok(Outcome::Abandoned);
            }
            let requests = if wait.is_over() { PollFlags::POLLIN } else { PollFlags::empty() };
            let mut events = [
                PollFd::new(listener.as_fd(), PollFlags::POLLIN),
                PollFd::new(device.as_fd(), requests),
            ];
            let _ = poll(&mut events, POLL_INTERVAL.as_millis() as u16);
            if let Some(successor) = self.connection.accept(&token, Predecessor::Dead)
                && successor.accepts_offer()
                && successor.give_after_crash(&token).is_ok()
            {
                drop(token);
                successor.await_serving(&self.connection);
                return Ok(Outcome::Succeeded);
            }
            if events[1].any() == Some(true)
                && let Ok(Some(refused)) = refuse_request(&device)
            {
                match refused {
                    Refused::Release(handle) => ledger.remove(Key::Handle(Handle(handle))),
                    Refused::Writeback(ino) => ledger.insert(Record::Unflushed(ino)),
                }
                while let Some((offset, bytes)) = ledger.poll_write() {
                    file.write(offset, &bytes)?;
                }
            }
        }
        Ok(Outcome::Gone)
    }

    fn is_gone_within(&self, timeout: Duration) -> bool {
        std::thread::sleep(timeout);
        if self.connection.is_closed_within(Duration::ZERO) {
            self.connection.remove_socket();
        }
        !self.connection.has_socket()
    }
}
