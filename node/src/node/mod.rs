//! One node as a pure state machine: its driver passes link events and the time to it, and takes
//! link actions from it.
//!
//! Each part owns its state. During a call, it borrows what it needs from other parts: [`Io`]
//! (identity, time, links), the [`Replica`] (log and namespace) and the [`Storage`] (chunks). Only
//! [`Node`] knows all parts, and connects them.
//!
//! [`Io`]: io::Io
//! [`Replica`]: replica::Replica
//! [`Storage`]: storage::Storage

// Used by all parts.
mod activity;
mod config;
mod halting;
mod io;

// The log, and the state that results from it.
mod clock;
mod replica;
mod snapshots;
mod tasks;
mod trees;

// Chunks.
mod errands;
mod fsck;
mod repair;
mod storage;

// The work of a leader.
mod leader;

// Membership.
mod forming;
mod join_failures;
mod joining;
mod leader_watch;
mod leaving;
mod outside;
mod probes;
mod recovery;
mod returning;

// Connects the parts.
mod commits;
mod core;
mod lifecycle;
mod overview;
mod report;
mod requests;
mod responses;

pub use self::core::Node;
pub use config::{HEARTBEAT_LATE, HEARTBEAT_LATE_OUTSIDE, NodeConfig, Sabotage, Start};
pub use io::NodeOutput;
