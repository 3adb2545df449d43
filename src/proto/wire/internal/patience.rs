//! How long the cluster waits for a silent client, and a mount for the cluster.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::sessions::SessionReport;
use crate::limits;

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
