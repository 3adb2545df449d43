//! How long the cluster waits for a silent client, and a mount for the cluster.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::sessions::SessionReport;
use crate::limits;
use crate::types::InodeId;

/// By default, a silent client keeps its buffered changes, locks and staged files for this long.
pub const REVOKE_AFTER: Duration = Duration::from_secs(90);
/// The default `op_timeout` of a mount.
pub const MOUNT_OP_TIMEOUT: Duration = Duration::from_secs(120);

// A call that waits for a silent client has time left to run afterwards.
const _: () =
    assert!(REVOKE_AFTER.as_secs() + limits::OP_TIMEOUT.as_secs() < MOUNT_OP_TIMEOUT.as_secs());

/// A `Notice::Recall` with this number recalls nothing. It tells a client that its requests wait
/// for a silent client, and that the leader bounds this wait.
pub const WAIT_NOTICE: u64 = u64::MAX;

/// A silent client that holds something for which others are waiting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitedClient {
    pub session: SessionReport,
    /// The time until the cluster stops waiting for it.
    pub left_ms: u64,
}

/// Which of a responsive session's buffered changes a `Request::Inspect` must show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    /// All of them.
    Current,
    /// Those that it made before it last released a lock, or a name that may serve as one.
    Released,
    /// For a lookup: all of them. It also waits for a silent session that holds the directory, so
    /// only the attributes can be outdated.
    Entry,
}

/// What a session lost to other sessions while it was unresponsive. Until the client resumes or
/// ends the session, it can only flush changes under its remaining write delegations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The log index of the latest revocation.
    pub index: u64,
    /// The inodes on which the session lost its write delegation and its locks, or only its lock
    /// delegations.
    pub revoked: Vec<InodeId>,
    /// Whether the log had any such locks.
    pub has_lost_locks: bool,
}
