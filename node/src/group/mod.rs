//! `--count`: a group of nodes on one machine, which starts and stops as a unit.
//!
//! The original process becomes a supervisor and forks one process per node. Processes, unlike
//! threads, crash separately and can each measure their own memory. The nodes do not call exec, so
//! they inherit the options and the secret, and a restart still works after a package upgrade.
//!
//! The cluster does not know about groups. It sees ordinary nodes that share a host.

mod child;
mod options;
mod supervisor;

pub use options::{check_usage, memory_limit};
pub use supervisor::run;
