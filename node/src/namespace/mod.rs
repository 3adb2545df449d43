//! The namespace: names, inodes, layouts, chunk references, sessions, members. A pure function of
//! the log.
//!
//! [`Namespace::apply`] is total and deterministic: for every committed entry it returns an outcome
//! or a status, the same on every node, and a command that fails leaves the tree unchanged. It uses
//! no clock, no randomness and no unordered map. Work for the node around it is returned as
//! [`Effect`]s. It knows nothing of Raft, links or open files (the leader keeps a table of those).
//!
//! Imports point down this list:
//! - `apply` carries out log entries,
//! - one file for each kind of command or query (`directory`, `content`, `locks`, `query`, ...),
//! - `state` holds the struct [`Namespace`] and the functions that all of them use,
//! - `tables` stores the records.

mod acl;
mod apply;
mod attempt;
mod batch;
mod capacity;
mod chunks;
mod cluster;
mod command;
mod content;
mod copies;
mod directory;
mod freezing;
mod fsck;
mod holders;
mod invariants;
mod locks;
mod measuring;
mod numbers;
mod places;
mod quarantine;
mod query;
mod quotas;
mod replicas;
mod seek;
mod session;
mod snapshot;
mod state;
mod tables;
mod writers;
mod xattr;

#[cfg(test)]
mod model_test;
#[cfg(test)]
mod replay_test;
#[cfg(test)]
mod tests;

pub(crate) use locks::owner_of;
pub(crate) use quarantine::WorkItem;

pub use command::{Command, Effect, LogEntry, Raise, SpaceLimits};
pub use holders::{PlacedChunk, count_replicas};
pub use numbers::{LastInodes, Numbers};
pub use snapshot::SnapshotLoader;
pub use state::Namespace;
pub use tables::{Session, SessionState, Usage};
