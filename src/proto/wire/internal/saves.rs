//! Automatic saves (`dfs-node --saves`). A *saver* is a node with that setting. It reports to the
//! leader, gets an order in reply, and runs the order's task in a child process.

use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::types::{Address, ClusterId};

/// First protocol level with automatic saves.
pub const SAVES_SINCE: Level = Level::new(26);
/// The extended attribute of the root in which `dfs save` keeps its history.
pub const HISTORY_ATTRIBUTE: &[u8] = b"trusted.dfs.saves";

/// Identifies a save of the whole tree. The default stands for no save.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveId {
    /// Names sort in the order of saving, even across the directories of several savers.
    pub name: String,
    /// The cluster that was saved.
    pub cluster: ClusterId,
    /// The first in a line of clusters that were each restored from the one before.
    pub series: ClusterId,
}

/// What a cluster remembers about its saves. Replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavesState {
    /// Counts the changes, so that one that was derived from an older state can be rejected.
    pub version: u64,
    /// The address of the saver in charge, if any. A new cluster lists all savers that took part in
    /// its formation, until it knows which of them has the newest save.
    pub savers: Vec<Address>,
    /// Whether ordinary clients are refused.
    pub is_closed: bool,
    /// The name of the save that the cluster started from, which is empty if there was none. `None`
    /// until the restore has finished. Nothing is saved before then.
    pub base: Option<String>,
    pub newest: SaveId,
    /// The newest save has all changes up to this log index.
    pub saved: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Finds the newest save in the directory.
    Inspect,
    /// Restores it, unless the cluster already has its files.
    Restore,
    /// Writes the successor of this save.
    Save(SaveId),
}

/// The leader's reply to a [`SaverReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub task: Task,
    pub cluster: ClusterId,
    /// The [`SavesState::version`] and the applied log index at the time of the order.
    pub version: u64,
    pub index: u64,
    /// A node is waiting to stop until a save has been tried at this log index or later.
    pub wanted: u64,
}

/// How much a running task has copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskProgress {
    pub files: u64,
    pub bytes: u64,
    pub total_bytes: Option<u64>,
}

/// A line of JSON that the child process prints. Any other line explains a failure.
#[derive(Debug, Serialize, Deserialize)]
pub enum TaskOutput {
    Progress(TaskProgress),
    /// The task has succeeded, and this is now the newest save in the directory.
    Done(SaveId),
}

/// The state of a saver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaverReport {
    pub directory: String,
    /// Whether a new cluster would wait for this node, which has `--peers` or `--bootstrap`.
    pub is_listed: bool,
    /// The result of the last task that succeeded.
    pub newest: Option<SaveId>,
    /// The order of the last task that ended, and why it failed.
    pub last: Option<Order>,
    pub error: Option<String>,
    /// `Some` while a task runs.
    pub progress: Option<TaskProgress>,
    /// Whether the running save takes so long that the next ones are overdue.
    pub is_overdue: bool,
}

/// The part of a status report about automatic saves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavesReport {
    pub state: SavesState,
    pub has_unsaved_changes: bool,
    /// The saver in charge, or the one that the restore is waiting for.
    pub saver: Option<Address>,
    /// Whether no node runs at that address.
    pub is_away: bool,
    /// Its last report. Only the leader has one.
    pub report: Option<SaverReport>,
    /// Another saver that cannot read its directory, and why.
    pub failed_standby: Option<(Address, String)>,
}
