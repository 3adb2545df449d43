//! Aborts the FUSE connection when the mount process dies, even if some of its threads are stuck in
//! the kernel.
//!
//! Normally the connection closes with its last descriptor. However, a thread that invalidates a
//! dentry may be blocked in a write to that descriptor, waiting for a directory lock, and SIGKILL
//! does not interrupt that write. The lock may be held by an application that is waiting for a
//! reply from this mount. Killing the mount process at that point deadlocks the thread and the
//! application, and then every other user of the mount.
//!
//! A mount that cannot have a guard (see `guard.rs`) therefore forks a small watchdog process. The
//! watchdog is signaled when the mount's main thread exits (`PR_SET_PDEATHSIG`), and aborts the
//! connection through its fusectl `abort` file.
//!
//! The watchdog holds only that file and a pipe, so it does not keep the mount alive. Nor can it
//! abort a later mount: the `abort` file of a closed connection has no effect, even if the
//! connection number is reused.

use std::fs::File;
use std::io::{self, PipeWriter, Write};
use std::os::fd::{AsRawFd, RawFd};

use nix::fcntl::{OFlag, openat};
use nix::sys::signal::{SIGKILL, kill};
use nix::sys::stat::Mode;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;

use crate::fuse::descriptors::close_range;
use crate::fuse::detached;

/// The usual fusectl mount point. Each connection's files are owned by the mounting user.
const CONTROL_DIRECTORY: &str = "/sys/fs/fuse/connections";
/// The parent-death signal. Not a real-time signal, because those lose the sender's PID when too
/// many are pending.
const PARENT_DEATH_SIGNAL: libc::c_int = libc::SIGUSR2;
/// The watchdog's process name, chosen so that `killall dfs-mount` does not match it.
const NAME: &std::ffi::CStr = c"dfs-guard";

/// Aborts a FUSE connection when this process exits.
#[derive(Debug)]
pub(crate) struct AbortOnExit {
    control: File,
    child: Pid,
    /// Closed when this process exits. The watchdog polls the other end.
    _alive: PipeWriter,
}

impl AbortOnExit {
    /// Starts the watchdog. `connection` is the mount's minor device number. Must be called from
    /// the main thread, because the watchdog fires when the calling thread exits.
    pub(crate) fn start(connection: u32) -> io::Result<AbortOnExit> {
        let control = open_control(connection)?;
        let (exit_pipe, alive) = io::pipe()?;
        // SAFETY: the child only makes system calls, on memory that existed before the fork.
        let child = unsafe {
            let parent = libc::getpid();
            match libc::fork() {
                0 => watch(parent, control.as_raw_fd(), exit_pipe.as_raw_fd()),
                child => child,
            }
        };
        if child < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(AbortOnExit { control, child: Pid::from_raw(child), _alive: alive })
    }

    /// Aborts the connection if it still exists. Pending and future requests fail.
    pub(crate) fn abort(&self) {
        if let Err(error) = (&self.control).write(b"1") {
            tracing::debug!(%error, "the FUSE connection was already closed");
        }
    }

    /// Aborts the connection if it still exists, and stops the watchdog.
    pub(crate) fn end(self) {
        self.abort();
        let _ = kill(self.child, SIGKILL);
        let _ = waitpid(self.child, None);
    }
}

/// The watchdog process: waits for the parent to exit, then aborts the connection.
///
/// # Safety
/// Runs in the forked child of a multithreaded process, so it may only make system calls.
unsafe fn watch(parent: libc::pid_t, control: RawFd, exit_pipe: RawFd) -> ! {
    const CONTROL_FD: RawFd = 0;
    const EXIT_PIPE_FD: RawFd = 1;
    // SAFETY: system calls whose arguments are integers or pointers to live data.
    unsafe {
        let mut all = std::mem::zeroed::<libc::sigset_t>();
        libc::sigfillset(&mut all);
        // Block all signals. Signals sent to the process group or terminal are meant for the mount
        // process, which may need time to shut down.
        libc::sigprocmask(libc::SIG_BLOCK, &all, std::ptr::null_mut());
        // The pipe closes only when the parent's last thread exits, and a stuck thread never exits.
        // Therefore also request a signal for the exit of the main thread.
        libc::prctl(libc::PR_SET_PDEATHSIG, PARENT_DEATH_SIGNAL);
        libc::prctl(libc::PR_SET_NAME, NAME.as_ptr());
        libc::setsid();
        libc::chdir(c"/".as_ptr());
        // Close all other descriptors, especially the FUSE connection itself.
        libc::dup2(control, CONTROL_FD);
        libc::dup2(exit_pipe, EXIT_PIPE_FD);
        close_range(EXIT_PIPE_FD + 1..RawFd::MAX);
        let signals = libc::signalfd(-1, &all, libc::SFD_CLOEXEC);
        let poll = |fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        let mut poll_fds = [poll(EXIT_PIPE_FD), poll(signals)];
        loop {
            libc::poll(poll_fds.as_mut_ptr(), 2, -1);
            if poll_fds[0].revents != 0 {
                break;
            }
            let mut signal = std::mem::zeroed::<libc::signalfd_siginfo>();
            let length = std::mem::size_of_val(&signal);
            let read = libc::read(signals, (&raw mut signal).cast(), length);
            if read == length as isize
                && signal.ssi_signo as i32 == PARENT_DEATH_SIGNAL
                && signal.ssi_pid as i32 == parent
            {
                break;
            }
        }
        libc::write(CONTROL_FD, c"1".as_ptr().cast(), 1);
        libc::_exit(0)
    }
}

/// Opens the connection's `abort` file. Root uses a private fusectl mount; other users need fusectl
/// at its usual mount point.
pub(super) fn open_control(connection: u32) -> io::Result<File> {
    let file = format!("{connection}/abort");
    open_detached(&file)
        .or_else(|_| File::options().write(true).open(format!("{CONTROL_DIRECTORY}/{file}")))
}

/// Opens a file in a new, detached fusectl mount.
fn open_detached(file: &str) -> io::Result<File> {
    let root = detached::mount(c"fusectl", &[])?;
    Ok(openat(&root, file, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?.into())
}
