//! Why one attempt to write a save has failed, which decides whether another follows.

use std::io;

use crate::failure::Failure;

pub(crate) enum AttemptError {
    /// An error of the repository's disk, which may be full.
    Disk(io::Error),
    /// A chunk could not be pinned or read. Only a walk that reads the data itself can tell which
    /// files are affected.
    PinsFailed(Failure),
    Other(Failure),
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        AttemptError::Disk(error)
    }
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        AttemptError::Other(failure)
    }
}
