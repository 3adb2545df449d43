//! Error types of the blocking client.

use std::{fmt, io};

use dfs_proto::limits::SESSIONS_MAX;
use dfs_proto::status::Status;
use dfs_proto::wire::library::{LIBRARY_SESSIONS_MAX, TOO_MANY_SESSIONS};
use dfs_runtime::net::unreachable::unreachable_nodes;

/// A status code, together with the operation that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    pub status: Status,
    /// The operation and its path, such as `get /a/b`.
    pub context: String,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.context, self.status)
    }
}

impl std::error::Error for Error {}

/// The kind is that of the errno that a mount would return. The original error is the payload.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        io::Error::new(io::Error::from(error.status).kind(), error)
    }
}

/// Which side failed in a transfer between the cluster and a local stream.
pub(super) enum StreamError {
    Cluster(Status),
    /// The caller's reader or writer failed.
    Local(io::Error),
}

impl From<Status> for StreamError {
    fn from(status: Status) -> Self {
        StreamError::Cluster(status)
    }
}

impl StreamError {
    /// Converts to the public error type. No status code describes a local I/O error, so it becomes
    /// `Internal`, with its message appended to the context.
    pub(super) fn into_error(self, context: impl Fn(Status) -> Error) -> Error {
        match self {
            StreamError::Cluster(status) => context(status),
            StreamError::Local(error) => {
                let Error { status, context } = context(Status::Internal);
                Error { status, context: format!("{context}: {error}") }
            }
        }
    }
}

/// Returns a `map_err` adapter that adds the operation and path to a status.
pub(super) fn context<'a>(verb: &'a str, path: &'a [u8]) -> impl Fn(Status) -> Error + use<'a> {
    move |status| failure(&format!("{verb} {}", String::from_utf8_lossy(path)))(status)
}

/// Like [`context`], for a call without a path.
pub(super) fn failure(verb: &str) -> impl Fn(Status) -> Error {
    move |status| match status {
        TOO_MANY_SESSIONS => Error {
            status: Status::Busy,
            context: format!(
                "{verb}: the cluster has {LIBRARY_SESSIONS_MAX} sessions, and the rest of its \
                 limit of {SESSIONS_MAX} is reserved for mounts and commands"
            ),
        },
        Status::Unavailable | Status::TimedOut | Status::Disconnected => {
            let cause = unreachable_nodes().map_or(String::new(), |nodes| format!(" ({nodes})"));
            Error { status, context: format!("{verb}{cause}") }
        }
        status => Error { status, context: verb.into() },
    }
}

pub(super) fn no_entropy(error: io::Error) -> Error {
    Error { status: Status::Internal, context: format!("get random numbers: {error}") }
}
