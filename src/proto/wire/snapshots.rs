//! Wire types for measuring snapshots.
//!
//! A snapshot *retains* a block if the live directory no longer has that block at the same path and
//! file offset. Comparing every snapshot with the live directory takes quadratic time, because old
//! snapshots differ by all later changes. Instead, each snapshot is visited only where it differs
//! from the previous one, and the client keeps a running total.
//!
//! The leader keeps no cursor. It does a bounded amount of work per request, and returns the
//! unfinished comparisons for the client to send again.

use serde::{Deserialize, Serialize};

use crate::types::{InodeId, Name};

/// Maximum number of snapshots or comparisons in a request.
pub const SNAPSHOT_BATCH_MAX: usize = 256;

/// The inodes at one path in two consecutive snapshots and in the live directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The root of the newer snapshot, under which the result is reported.
    pub snapshot: InodeId,
    /// The inodes in the older and in the newer snapshot.
    pub versions: [Option<InodeId>; 2],
    pub live: Option<InodeId>,
    /// Where to resume in a directory (`after`) or in a file (`slot`).
    pub after: Option<Name>,
    pub slot: u64,
}

impl Comparison {
    pub fn new(snapshot: InodeId, versions: [Option<InodeId>; 2], live: Option<InodeId>) -> Self {
        Comparison { snapshot, versions, live, after: None, slot: 0 }
    }
}

/// The leader's progress on the comparisons in one request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    /// How many more blocks each snapshot retains than the previous one, in the visited part.
    pub changes: Vec<(InodeId, i64)>,
    /// The comparisons still to be done, as a stack.
    pub pending: Vec<Comparison>,
}
