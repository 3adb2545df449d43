//! Daemonizes the mount process.
//!
//! The process forks before it starts any threads. The child does all the work and reports
//! readiness or a one-line error over a pipe, so the parent exits only once the mount is usable or
//! has failed.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, RawFd};

use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, setsid};

use crate::fuse::descriptors::close_range;

const READY: u8 = b'+';
const FAILED: u8 = b'-';

/// The child's end of the pipe. The parent waits at the other end.
#[derive(Debug)]
pub(crate) struct Reporter {
    pipe: PipeWriter,
}

/// Which side of the fork this process is on.
#[derive(Debug)]
pub(crate) enum Side {
    /// The process that the user started. It exits with this result.
    Parent(Result<(), String>),
    Child(Reporter),
}

/// Forks. Must be called before any threads are started. In the parent, blocks until the child
/// reports or exits.
pub(crate) fn fork() -> Result<Side, String> {
    let (read, write) = io::pipe().map_err(|error| format!("cannot create a pipe: {error}"))?;
    // SAFETY: the process has only one thread, so the child may continue normally.
    match unsafe { libc::fork() } {
        -1 => Err(format!("cannot fork: {}", io::Error::last_os_error())),
        0 => {
            drop(read);
            close_inherited(write.as_raw_fd());
            Ok(Side::Child(Reporter { pipe: write }))
        }
        _ => {
            drop(write);
            Ok(Side::Parent(await_report(read)))
        }
    }
}

fn await_report(mut pipe: PipeReader) -> Result<(), String> {
    let mut report = Vec::new();
    let read = pipe.read_to_end(&mut report);
    match (read, report.split_first()) {
        (Ok(_), Some((&READY, _))) => Ok(()),
        (Ok(_), Some((&FAILED, line))) => Err(String::from_utf8_lossy(line).into_owned()),
        _ => Err("the background process exited unexpectedly; run with -f to see why".into()),
    }
}

impl Reporter {
    /// Detaches from the terminal and working directory, then reports that the mount is usable.
    /// Fails if the parent has exited.
    ///
    /// Detaching changes the process group, so it must not happen earlier: while an automount is
    /// pending, the kernel lets only systemd's process group access the mount point.
    pub(crate) fn ready(mut self) -> io::Result<()> {
        detach()?;
        self.pipe.write_all(&[READY])
    }

    /// Reports a one-line error to the parent.
    pub(crate) fn failed(mut self, line: &str) {
        let mut report = vec![FAILED];
        report.extend_from_slice(line.as_bytes());
        let _ = self.pipe.write_all(&report);
    }
}

/// Starts a new session, changes to `/` and redirects the standard streams to /dev/null.
fn detach() -> io::Result<()> {
    // This fails only for a process group leader, which a forked child is not.
    let _ = setsid();
    std::env::set_current_dir("/")?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    dup2_stdin(&null)?;
    dup2_stdout(&null)?;
    dup2_stderr(&null)?;
    Ok(())
}

/// Closes all inherited descriptors except the standard ones and the pipe.
fn close_inherited(keep: RawFd) {
    // SAFETY: apart from the pipe, this process does not own a descriptor above 2 yet.
    unsafe {
        close_range(3..keep);
        close_range(keep + 1..RawFd::MAX);
    }
}
