//! Decides when this session requests write delegations, and when it gives them up early.
//!
//! A write delegation lets the session change a file or directory without a Raft round per change,
//! but any other session that touches the inode must then wait for a recall. A session gets a
//! delegation on each inode that it creates for writing. For existing inodes, these heuristics
//! apply:
//!
//! - [`accounts`]: request a directory when its delegation is likely to save more than it costs.
//! - [`backoff`]: request a file after repeated writes, and back off under contention.
//! - [`speculation`]: during a traversal such as `rm -r`, request delegations on the inodes that it
//!   will reach next. When another session is traversing, give up delegations before they are
//!   recalled.
//! - [`siblings`]: if the order of changes is unpredictable, request a directory's files together.
//! - [`directories`]: load a directory's complete listing before using its delegation.
//! - [`sync_points`]: after a flush of everything, give up what has not been used since.
//!
//! This module only holds the state of these heuristics. `cluster/acquire.rs` and
//! `calls/delegations.rs` send the requests.

pub(crate) mod accounts;
pub(crate) mod backoff;
pub(crate) mod directories;
pub(crate) mod siblings;
pub(crate) mod speculation;
pub(crate) mod sync_points;

/// The state of the heuristics.
#[derive(Debug, Default)]
pub(crate) struct DelegationPolicy {
    pub(crate) accounts: accounts::DirectoryAccounts,
    pub(crate) backoff: backoff::AcquisitionBackoff,
    pub(crate) speculation: speculation::Speculation,
    pub(crate) siblings: siblings::Siblings,
    pub(crate) directories: directories::DirectoryAcquisitions,
    pub(crate) sync_points: sync_points::SyncPoints,
}
