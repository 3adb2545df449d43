//! Activity reports from nodes, for `dfs top`, metrics and the status page.
//!
//! Counters are monotonic from process start. To get a rate, take two reports and divide the change
//! in a counter by the change in [`NodeActivity::measured_at`].

use serde::{Deserialize, Serialize};

use crate::activity::Tally;
use crate::time::Time;
use crate::types::NodeId;

macro_rules! operations {
    ($($name:ident = $word:literal, $text:literal;)*) => {
        /// The category under which a request is counted.
        #[derive(
            Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        pub enum Operation {
            $(#[doc = $text] $name,)*
        }

        impl Operation {
            /// All kinds, in declaration order.
            pub const ALL: &'static [Operation] = &[$(Operation::$name),*];

            /// The label used in metrics and `dfs top`.
            pub fn word(self) -> &'static str {
                match self { $(Operation::$name => $word,)* }
            }
        }
    };
}

operations! {
    // Served by the leader.
    Lookup = "lookup", "Look up a name.";
    Attributes = "getattr", "Read attributes, links and extended attributes.";
    List = "readdir", "List a directory.";
    Layout = "layout", "Read a file's layout, including any inline data.";
    Open = "open", "Open or close a file.";
    Create = "create", "Create a file, directory or link.";
    Remove = "remove", "Remove a name.";
    Rename = "rename", "Rename.";
    SetAttributes = "setattr", "Change attributes or extended attributes.";
    Write = "write", "Commit writes to one or more files, or allocate space.";
    Batch = "batch", "Flush a client's journal of changes in delegated directories.";
    Lock = "lock", "Take, release or test a lock.";
    Session = "session", "Renew a session, or manage its delegations and space reservation.";
    // Served by every storage node.
    Store = "store", "Store a chunk.";
    Fetch = "fetch", "Read from a chunk.";
    Copy = "copy", "Serve a chunk to another node for replication.";
    // Everything else.
    Other = "other", "Status, fsck and other node-to-node requests.";
}

impl Operation {
    /// Whether this is application traffic, as opposed to cluster housekeeping.
    pub fn is_application_traffic(self) -> bool {
        !matches!(self, Operation::Session | Operation::Copy | Operation::Other)
    }
}

/// One node's cumulative counters and current queue depths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeActivity {
    pub node: NodeId,
    /// When these numbers were measured, on the node's own clock.
    pub measured_at: Time,
    /// Counters for each kind of operation seen so far, in the order of [`Operation::ALL`].
    pub operations: Vec<(Operation, Tally)>,
    /// Bytes of file data that clients have written to and read from the node.
    pub written: u64,
    pub read: u64,
    pub waiting: Waiting,
    /// The connected clients with the most requests, up to [`crate::limits::ACTIVITY_CLIENTS_MAX`].
    pub clients: Vec<ClientActivity>,
    /// The directories with the most recent lookups, listings and changes, busiest first. Only the
    /// leader reports them.
    pub directories: Vec<DirectoryActivity>,
    /// Samples from the last few minutes, oldest first.
    pub history: Vec<Sample>,
}

/// A node's queue depths and delegation counts. Any node may report `log`. The other fields are
/// nonzero only on the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// Requests whose log entry has not been applied yet.
    pub log: u64,
    /// Reads waiting for the leader lease to be confirmed.
    pub reads: u64,
    /// Operations in the leader's admission queue. Each is either waiting for a delegation recall
    /// or another operation, or already proposed (and so also counted in `log`). Includes reads
    /// that are waiting for a recall.
    pub changes: u64,
    /// Recalls that clients have not acknowledged yet.
    pub recalls: u64,
    /// Delegations held by clients.
    pub delegations: u64,
    /// Recalls sent since this node became the leader.
    pub recalls_sent: u64,
}

/// One client's traffic to one node. The counters reset when it reconnects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientActivity {
    /// The upper half of the session ID. It is the same on all nodes and is not secret.
    pub client: u32,
    /// The client's host, or `local`.
    pub host: String,
    pub requests: u64,
    /// Bytes of file data written and read.
    pub written: u64,
    pub read: u64,
}

/// The request rate of a hot directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryActivity {
    /// The absolute path. A long or unknown prefix is replaced by `...`.
    pub path: String,
    /// Lookups, listings and changes per minute.
    pub per_minute: u64,
}

/// Activity during one [`crate::limits::ACTIVITY_SAMPLE_TIME`] interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// Number of application requests; see [`Operation::is_application_traffic`].
    pub operations: u64,
    /// Their total latency, in nanoseconds.
    pub nanos: u64,
    pub written: u64,
    pub read: u64,
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn all_matches_discriminants() {
        assert!(Operation::ALL.iter().enumerate().all(|(index, of)| *of as usize == index));
    }
}
