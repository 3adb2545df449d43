//! The replicated state machine that holds all metadata: directory entries, inodes, layouts, chunk
//! references, sessions and cluster membership. Its state is a pure function of the Raft log.
//!
//! [`Namespace::apply`] is total and deterministic: every committed entry yields the same reply or
//! error on every node, and a failed command makes no visible change. It does not depend on a
//! clock, randomness or hash map order. Side effects are returned as [`Effect`]s. Raft, connections
//! and open files are handled elsewhere in the node.
//!
//! The layers, from top to bottom:
//! - `apply` and `query` dispatch log entries and reads, and `snapshot` serializes the state.
//! - `ops` and `fork` implement the operations, and `check` verifies consistency.
//! - `state` defines [`Namespace`] and its shared helpers.
//! - `tables` stores the records.

mod access_updates;
mod apply;
mod breakdown;
mod capacity;
mod check;
mod command;
mod compaction_hints;
mod fork;
mod headroom;
mod ops;
mod pressure;
mod quarantine;
mod query;
mod restoring;
mod rollback;
mod snapshot;
mod state;
mod tables;
mod waste;

#[cfg(test)]
pub(crate) mod tests;

pub(crate) use breakdown::{BreakdownScan, Holder};
pub(crate) use command::{Shutdown, ShutdownStep};
pub(crate) use ops::locks::owner_of;
pub(crate) use ops::suspension::SUSPENDED;
pub(crate) use pressure::can_be_under_pressure;
pub(crate) use quarantine::WorkItem;
pub(crate) use state::Discarded;
pub(crate) use waste::WasteScan;

pub use command::{Command, Effect, LogEntry, Raise, SpaceLimits, Undecodable};
pub use ops::holders::{PlacedChunk, count_replicas};
pub use ops::inode_allocator::{LastInodes, SessionInodeNumbers};
pub use snapshot::SnapshotLoader;
pub use state::Namespace;
pub use tables::{Session, SessionState, Usage};
