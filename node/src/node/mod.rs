//! One node as a sans-I/O state machine. Its driver feeds it link events and the time, and executes
//! the actions it returns.
//!
//! | module | job |
//! | --- | --- |
//! | `core` | [`Node`], which owns all components and runs them |
//! | `dispatch` | routes messages and committed entries to the components |
//! | `leader` | the leader role: metadata requests, cluster management, garbage collection |
//! | `membership` | forming, joining and leaving a cluster |
//! | `data` | chunk storage and repair |
//! | `saver` | automatic saves on a node with `--saves` |
//! | `replication` | the Raft log and the namespace |
//! | `io` | the shared context: identity, time and links |
//!
//! Each component owns its state. For the duration of a call, it borrows the components that it
//! needs from lower rows of this table.

mod absent_clients;
mod activity;
mod config;
mod core;
mod data;
mod dispatch;
mod io;
pub(crate) mod leader;
mod membership;
mod overview;
mod replication;
pub mod saver;

pub use self::core::Node;
pub use config::Linger;
pub use config::{HEARTBEAT_LATE, HEARTBEAT_LATE_DATA_NODE, NodeConfig, Start};
pub use io::NodeOutput;
pub(crate) use saver::Saver;
