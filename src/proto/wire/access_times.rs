//! Lazy `relatime`. Clients report reads in batches, with `Op::MarkRead`. That recalls nothing and
//! changes no version. Instead, the replies to lease renewals bring the new times to other caches.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, InodeId, RequestNumber, Term, Timestamp};

/// Maximum number of files in one `Op::MarkRead`.
pub const MARKED_FILES_MAX: usize = 1024;

/// Whether a read updates this access time.
pub fn is_outdated(atime: Timestamp, now: Timestamp) -> bool {
    atime.after(Duration::from_hours(24)) < now
}

/// The files whose access time one log entry has set to `time`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkedFiles {
    pub index: u64,
    pub time: Timestamp,
    pub files: Vec<InodeId>,
}

/// The access times that a client has not seen yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessUpdates {
    /// The log index of the last update.
    pub through: u64,
    /// `None` if there are too many. Any outdated access time may then have changed.
    pub batches: Option<Vec<MarkedFiles>>,
}

/// The fields of `Request::Renew`, which stands for a `known_updates` of 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewAfter {
    pub answered_below: RequestNumber,
    pub oldest_open_upload: u64,
    pub term: Term,
    pub committing_recalls: Vec<u64>,
    /// The last [`AccessUpdates::through`] that the client has applied.
    pub known_updates: u64,
}

/// The fields of `Response::Renewed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewedLease {
    pub term: Term,
    pub epoch: Epoch,
    pub time: Timestamp,
    pub era: u64,
    pub delegations_max: u32,
}
