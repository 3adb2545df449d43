//! What holds the used space, for `dfs df --breakdown` and the status page.

use serde::{Deserialize, Serialize};

/// Splits `Space::used`. Data with several holders counts once, for the first of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Breakdown {
    pub files: u64,
    pub snapshots: u64,
    pub removed_open: u64,
    pub saves: u64,
    pub freeing: u64,
    /// Unwritten space from `fallocate`, in files that have a name.
    pub reservations: u64,
    /// The capacity that the metadata displaces, including inline data.
    pub metadata: u64,
    /// Not a part: sessions return these reservations on demand, so they count as available.
    pub write_buffers: u64,
}

impl Breakdown {
    /// The JSON key, description and size of each part.
    pub fn parts(&self) -> [(&'static str, &'static str, u64); 7] {
        [
            ("files", "files", self.files),
            ("snapshots", "snapshots only", self.snapshots),
            ("removed_open", "removed files that are still open", self.removed_open),
            ("saves", "a running save only", self.saves),
            ("freeing", "removed files that are being freed", self.freeing),
            ("reservations", "reservations (preallocated space)", self.reservations),
            ("metadata", "metadata", self.metadata),
        ]
    }

    pub fn used(&self) -> u64 {
        self.parts().iter().fold(0, |sum, (_, _, bytes)| sum.saturating_add(*bytes))
    }
}
