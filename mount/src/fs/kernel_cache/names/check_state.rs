//! The state of a reply that `fs/name_checks.rs` holds.

use dfs_proto::limits;
use dfs_proto::time::Time;

use super::unleased::DentryId;
use crate::fs::requests::Reply;

#[derive(Debug)]
pub(crate) struct NameCheck {
    pub reply: Reply,
    /// The dentries up to this one were correct at some time during the request.
    pub verified: DentryId,
    /// The dentry that the cluster was last asked about.
    pub queried: DentryId,
    pub is_querying: bool,
    /// Whether the wait for a moved directory's old dentry has begun.
    pub awaits_alias: bool,
    /// When to stop waiting for a directory's lock.
    pub lock_deadline: Time,
    pub marker: Option<Marker>,
    /// When to reconsider the reply at the latest.
    pub deadline: Time,
}

/// The latest removal marker that was sent for a reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Marker {
    pub id: u64,
    pub is_last: bool,
    pub deadline: Time,
}

impl NameCheck {
    pub(crate) fn new(now: Time, reply: Reply) -> Self {
        NameCheck {
            reply,
            verified: DentryId::MIN,
            queried: DentryId::MIN,
            is_querying: false,
            awaits_alias: false,
            lock_deadline: now + limits::RECALL_WAIT_MAX,
            marker: None,
            deadline: now,
        }
    }
}
