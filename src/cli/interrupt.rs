//! Signal handling and interruptible waits.
//!
//! By default, a termination signal kills the process. A command that has temporary files or other
//! state to clean up calls [`defer_exit`]. A signal then cancels the command first, and kills the
//! process after the cleanup. In `dfs shell`, Ctrl-C cancels only the running command.
#![allow(clippy::disallowed_methods)] // A command waits in real time.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use dfs_client::Client;
use dfs_proto::status::Status;
use dfs_runtime::options::is_ignored;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgrp};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;
use signal_hook::low_level;

use crate::failure::Failure;

/// Set when a signal cancels the running command.
static CANCELED: AtomicBool = AtomicBool::new(false);
/// Whether the running command must clean up before a signal may kill the process.
static NEEDS_CLEANUP: Mutex<bool> = Mutex::new(false);
/// The signal to re-raise once the command has cleaned up, or 0.
static DEFERRED_SIGNAL: AtomicI32 = AtomicI32::new(0);
/// PID of the child to which signals are forwarded, or 0.
static FORWARD_TO: AtomicI32 = AtomicI32::new(0);
/// The most recently opened client. Ctrl-C cancels its calls.
static CLIENT: Mutex<Weak<Client>> = Mutex::new(Weak::new());

/// The termination signals to handle. Batch schedulers send SIGUSR1 and SIGUSR2 to warn a job.
const TERMINATION_SIGNALS: [i32; 6] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2];

/// How often waits check for cancellation.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A second signal this long after the first means that the user does not want to wait for cleanup.
/// Signals that arrive sooner are treated as duplicates: when a terminal closes, both its shell and
/// the kernel send SIGHUP, and timeout(1) sends SIGTERM twice.
const REPEATED_SIGNAL_AFTER: Duration = Duration::from_secs(1);

/// Makes Ctrl-C cancel the running command instead of killing the process.
pub(crate) fn catch_ctrl_c() -> io::Result<()> {
    install_handler(|signal| signal == SIGINT || on_termination_signal(signal))
}

/// Makes termination signals cancel the running command, so that it can clean up before
/// [`raise_deferred_signal`] kills the process. A second signal after [`REPEATED_SIGNAL_AFTER`]
/// kills it immediately. If [`catch_ctrl_c`] was called earlier, Ctrl-C still cancels only the
/// command.
pub(crate) fn defer_exit() -> io::Result<()> {
    *NEEDS_CLEANUP.lock().unwrap_or_else(PoisonError::into_inner) = true;
    install_handler(on_termination_signal)
}

/// Forwards the signal to the child, if any. Otherwise kills the process, or records the signal for
/// [`raise_deferred_signal`] if cleanup is needed. Returns whether to cancel the command.
fn on_termination_signal(signal: i32) -> bool {
    // Hold the lock until this function returns. Otherwise a command could call `defer_exit` and
    // create temporary files just after we have decided to kill the process.
    let needs_cleanup = NEEDS_CLEANUP.lock().unwrap_or_else(PoisonError::into_inner);
    if let pid @ 1.. = FORWARD_TO.load(Ordering::Relaxed) {
        // The terminal already sends Ctrl-C and Ctrl-\ to the child, and many programs skip their
        // cleanup if they get the signal twice.
        if ![SIGINT, SIGQUIT].contains(&signal) || !is_in_foreground() {
            send_signal(pid, signal);
        }
        return false;
    }
    static FIRST_SIGNAL: OnceLock<Instant> = OnceLock::new();
    if !*needs_cleanup || FIRST_SIGNAL.get_or_init(Instant::now).elapsed() >= REPEATED_SIGNAL_AFTER
    {
        let _ = low_level::emulate_default_handler(signal);
    }
    // A duplicate signal must not interrupt the cleanup.
    DEFERRED_SIGNAL.compare_exchange(0, signal, Ordering::Relaxed, Ordering::Relaxed).is_ok()
}

/// Guard that forwards signals to a child process. Drop it as soon as the child has been reaped,
/// because the PID can be reused.
pub(crate) struct SignalForwarding(());

/// Forwards termination signals to `child`, including one that is already pending. Requires an
/// earlier call to [`defer_exit`].
pub(crate) fn forward_signals(child: u32) -> SignalForwarding {
    let _handler_lock = NEEDS_CLEANUP.lock().unwrap_or_else(PoisonError::into_inner);
    FORWARD_TO.store(child as i32, Ordering::Relaxed);
    if let signal @ 1.. = DEFERRED_SIGNAL.swap(0, Ordering::Relaxed) {
        send_signal(child as i32, signal);
    }
    SignalForwarding(())
}

impl Drop for SignalForwarding {
    fn drop(&mut self) {
        FORWARD_TO.store(0, Ordering::Relaxed);
    }
}

/// Whether this process is in the terminal's foreground process group.
fn is_in_foreground() -> bool {
    let Ok(terminal) = File::open("/dev/tty") else { return false };
    // SAFETY: the descriptor is open.
    let foreground = unsafe { libc::tcgetpgrp(terminal.as_raw_fd()) };
    foreground == getpgrp().as_raw()
}

fn send_signal(pid: i32, signal: i32) {
    let _ = kill(Pid::from_raw(pid), Signal::try_from(signal).ok());
}

/// Whether a deferred signal is about to kill the process.
pub(crate) fn has_deferred_signal() -> bool {
    DEFERRED_SIGNAL.load(Ordering::Relaxed) != 0
}

/// Re-raises the deferred signal, if any. The process must die from the signal rather than exit, or
/// a calling shell script would continue after Ctrl-C.
pub(crate) fn raise_deferred_signal() {
    if let signal @ 1.. = DEFERRED_SIGNAL.load(Ordering::Relaxed) {
        let _ = low_level::emulate_default_handler(signal);
    }
}

/// Starts a thread that cancels the command on each signal for which `should_cancel` returns true.
/// Only the first call has an effect.
fn install_handler(should_cancel: fn(i32) -> bool) -> io::Result<()> {
    static INSTALLED: AtomicBool = AtomicBool::new(false);
    if INSTALLED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    let caught = TERMINATION_SIGNALS.into_iter().filter(|&signal| !is_ignored(signal));
    let mut signals = Signals::new(caught)?;
    let wait = move || {
        for _ in signals.forever().filter(|&signal| should_cancel(signal)) {
            CANCELED.store(true, Ordering::Relaxed);
            cancel_calls();
        }
    };
    thread::Builder::new().name("dfs-interrupt".into()).spawn(wait).map(drop)
}

/// Registers the client whose calls Ctrl-C cancels.
pub(crate) fn set_client(client: &Arc<Client>) {
    *CLIENT.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(client);
}

/// Cancels the registered client's pending calls in all threads.
pub(crate) fn cancel_calls() {
    let client = CLIENT.lock().unwrap_or_else(PoisonError::into_inner).upgrade();
    if let Some(client) = client {
        client.interrupt();
    }
}

/// Resets the per-command state. The shell calls this before each prompt and each command.
pub(crate) fn begin_command() {
    *NEEDS_CLEANUP.lock().unwrap_or_else(PoisonError::into_inner) = false;
    CANCELED.store(false, Ordering::Relaxed);
}

/// Fails if a signal has canceled the command.
pub(crate) fn check() -> Result<(), Status> {
    if CANCELED.load(Ordering::Relaxed) { Err(Status::Interrupted) } else { Ok(()) }
}

/// Like [`check`], for I/O code. Avoids `ErrorKind::Interrupted`, which callers would retry.
pub(crate) fn check_io() -> io::Result<()> {
    check().map_err(io::Error::other)
}

/// Sleeps for `duration`, or fails early if the command is canceled.
pub(crate) fn pause(duration: Duration) -> Result<(), Failure> {
    let end = Instant::now() + duration;
    loop {
        check().map_err(|_| Failure::Interrupted)?;
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        thread::sleep(left.min(CHECK_INTERVAL));
    }
}

/// Waits for one of `events` on the file, or fails if the command is canceled.
pub(crate) fn await_file(file: &File, events: PollFlags) -> io::Result<()> {
    let timeout = PollTimeout::try_from(CHECK_INTERVAL).unwrap_or(PollTimeout::ZERO);
    loop {
        check_io()?;
        match poll(&mut [PollFd::new(file.as_fd(), events)], timeout) {
            Ok(0) | Err(nix::errno::Errno::EINTR) => {}
            Ok(_) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Opens a FIFO for non-blocking writes. Waits interruptibly for a reader.
pub(crate) fn open_pipe(path: &Path) -> io::Result<File> {
    loop {
        check_io()?;
        match OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path) {
            // No reader yet.
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => {
                thread::sleep(CHECK_INTERVAL);
            }
            opened => return opened,
        }
    }
}

/// A local file or pipe whose reads can be interrupted by Ctrl-C.
pub(crate) struct Input(File);

impl Input {
    /// Opens the file; `-` is standard input.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        if path != Path::new("-") {
            // Opening a FIFO normally blocks until it has a writer. Defer that wait to `read`,
            // where it is interruptible.
            let is_pipe = fs::metadata(path)?.file_type().is_fifo();
            let flags = if is_pipe { libc::O_NONBLOCK } else { 0 };
            return OpenOptions::new().read(true).custom_flags(flags).open(path).map(Input);
        }
        io::stdin().as_fd().try_clone_to_owned().map(|input| Input(input.into()))
    }

    /// Returns a second handle and the metadata, if the input is a regular file.
    pub(crate) fn regular_file(&self) -> io::Result<Option<(File, Metadata)>> {
        let metadata = self.0.metadata()?;
        Ok(if metadata.is_file() { Some((self.0.try_clone()?, metadata)) } else { None })
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            await_file(&self.0, PollFlags::POLLIN)?;
            match self.0.read(buffer) {
                // Another reader consumed the data first.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn opening_fifo_does_not_wait_for_writer() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("fifo");
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let (sender, opened) = mpsc::channel();
        let pipe = path.clone();
        thread::spawn(move || sender.send(Input::open(&pipe)));
        let opened = opened.recv_timeout(Duration::from_secs(20));
        let mut input = opened.expect("open must not block").unwrap();
        fs::write(&path, "content").unwrap();
        let mut content = String::new();
        input.read_to_string(&mut content).unwrap();
        assert_eq!(content, "content");
    }
}
