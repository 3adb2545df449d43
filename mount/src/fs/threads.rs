//! What the driver can find out about the thread behind a request.

use dfs_proto::time::Time;
use dfs_proto::wire::namespace::Query;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// It is in a system call that resolves a path, and returns no attributes.
    UsesPath,
    /// It has yet to fall asleep, and shows nothing until then.
    Running,
    /// It may be in `stat`.
    Unknown,
}

/// A query that waits until its thread is asleep, and so shows its system call.
#[derive(Debug)]
pub(super) struct Probing {
    pub call: u64,
    pub query: Query,
}

/// Implemented with /proc, and by the simulator.
pub trait Threads: Send + Sync {
    fn activity(&mut self, now: Time, thread: u32) -> Activity;

    /// Whether the thread belongs to this process.
    fn is_own(&self, thread: u32) -> bool;
}
