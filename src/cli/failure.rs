//! The error type of all commands. A failure is printed as one line that states what failed, why,
//! and what to do about it.

use std::fmt;
use std::io::{self, Write};

use dfs_proto::status::Status;
use dfs_runtime::net::unreachable::unreachable_nodes;

pub(crate) use dfs_runtime::options::error_text;

use crate::names::printable;

/// Maximum number of names listed in one message.
const NAMES_MAX: usize = 5;
/// The exit code that a shell reports for a process killed by SIGPIPE.
const EXIT_BROKEN_PIPE: u8 = 128 + 13;

/// The failure of a command.
#[derive(Debug)]
pub enum Failure {
    /// One line for stderr; exit code 1.
    Message(String),
    /// The cluster had no space for the given action; exit code 1. The `shortage` module finds out
    /// which resource ran out.
    NoSpace(String),
    /// Like `NoSpace`, for a quota.
    OverQuota(String),
    /// A usage error that clap cannot detect; exit code 2.
    Usage(String),
    /// The output pipe was closed by its reader; exit silently.
    BrokenPipe,
    /// Ctrl-C in `dfs shell`.
    Interrupted,
    /// The error was already printed; exit with this code.
    Reported(u8),
}

impl Failure {
    /// Prints the failure to stderr after `dfs: `, and returns the exit code.
    pub fn report(&self) -> u8 {
        match self {
            Failure::BrokenPipe => EXIT_BROKEN_PIPE,
            Failure::Reported(code) => *code,
            Failure::Message(_)
            | Failure::NoSpace(_)
            | Failure::OverQuota(_)
            | Failure::Usage(_)
            | Failure::Interrupted => {
                // `eprintln!` would panic if stderr is full or closed, and change the exit code.
                let _ = writeln!(io::stderr(), "dfs: {self}");
                if matches!(self, Failure::Usage(_)) { 2 } else { 1 }
            }
        }
    }

    /// Whether this reports a missing file or a difference, and so depends on the files' state.
    pub fn is_finding(&self) -> bool {
        match self {
            Failure::Message(line) => line.contains(Status::NotFound.text()),
            other => matches!(other, Failure::Reported(_)),
        }
    }

    /// Whether the cluster was full, even if the failure has since been explained.
    pub(crate) fn is_lack_of_space(&self) -> bool {
        let line = self.to_string();
        [Status::NoSpace, Status::Full].iter().any(|status| line.contains(&format!(": {status}")))
    }

    /// Creates a failure from a one-line message.
    pub fn new(line: impl Into<String>) -> Self {
        Failure::Message(line.into())
    }

    /// Creates a failure for a cluster operation, with advice for `status` if there is any.
    pub fn status(what: impl fmt::Display, status: Status) -> Self {
        match status {
            Status::NoSpace => Failure::NoSpace(what.to_string()),
            Status::QuotaExceeded => Failure::OverQuota(what.to_string()),
            _ => Failure::explained(what, status, None),
        }
    }

    /// Creates a failure for a cluster operation. `cause` replaces the usual advice for `status`.
    pub fn explained(what: impl fmt::Display, status: Status, cause: Option<&str>) -> Self {
        let is_outage =
            matches!(status, Status::Unavailable | Status::TimedOut | Status::Disconnected);
        let network = is_outage.then(network_advice).flatten();
        Failure::Message(match cause.or(network.as_deref()).or(advice(status)) {
            Some(advice) => format!("{what}: {status}; {advice}"),
            None => format!("{what}: {status}"),
        })
    }

    /// Creates a failure for a local I/O error.
    pub fn local(what: impl fmt::Display, error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure::BrokenPipe;
        }
        Failure::Message(format!("{what}: {}", error_text(error)))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Replace control characters, because the message may contain untrusted file names.
            Failure::Message(line) | Failure::Usage(line) => f.write_str(&printable(line)),
            Failure::NoSpace(what) => Failure::explained(what, Status::NoSpace, None).fmt(f),
            Failure::OverQuota(what) => {
                Failure::explained(what, Status::QuotaExceeded, None).fmt(f)
            }
            Failure::BrokenPipe => f.write_str("broken pipe"),
            Failure::Interrupted => f.write_str("interrupted"),
            Failure::Reported(_) => f.write_str("failed"),
        }
    }
}

/// Joins the first few names for a message: `a, b, c, d, e, and 3 more`.
pub(crate) fn short_list(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => shown,
        more => format!("{shown}, and {more} more"),
    }
}

/// Names the nodes that this command could not connect to, if any.
pub(crate) fn network_advice() -> Option<String> {
    unreachable_nodes().map(|nodes| format!("{nodes}; see `dfs status` and `dfs doctor`"))
}

/// Returns advice for an error, unless the remedy is obvious.
fn advice(status: Status) -> Option<&'static str> {
    Some(match status {
        Status::NoSpace | Status::Full => {
            "delete something or start more nodes (`dfs df` shows space and metadata usage)"
        }
        Status::Unavailable | Status::TimedOut => {
            "see `dfs status`, and restart any nodes that are down"
        }
        Status::QuotaExceeded => "`dfs quota` shows its limits and usage",
        Status::Busy => "try again",
        Status::SilentWriter => {
            "bring that mount's machine back, or find it with `dfs sessions` and give up its \
             unsynced data with `dfs evict`"
        }
        Status::WrongCluster => "check --nodes: the addresses belong to different clusters",
        Status::WrongVersion => "releases work only with the one before and after them",
        Status::SessionGone => "run the command again",
        Status::IsDirectory => "specify a file",
        Status::NotEmpty => "use `dfs rm -r`",
        Status::Loop => "a link may lead back to itself; specify the link's target",
        Status::Internal => "please report it with the log of `--log debug`",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_single_lines() {
        for &status in Status::ALL {
            let line = Failure::status("/a", status).to_string();
            assert!(line.starts_with("/a: ") && !line.contains('\n'), "{line}");
        }
        let error = io::Error::from_raw_os_error(libc::ENOENT);
        assert_eq!(Failure::local("x", &error).to_string(), "x: no such file or directory");
        assert!(matches!(
            Failure::local("x", &io::Error::from(io::ErrorKind::BrokenPipe)),
            Failure::BrokenPipe
        ));
    }
}
