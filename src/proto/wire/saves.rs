//! Automatic saves (`dfs-node --saves`). A *saver* is a node with that setting. It reports to the
//! leader, gets an order in reply, and runs the order's task in a child process.
//!
//! The node and its child exchange JSON. After a package upgrade they are of different releases, so
//! the names of those fields and variants must not change either.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::types::{Address, ClusterId};

/// Name prefix of the temporary snapshots from which saves read.
pub const SNAPSHOT_PREFIX: &str = ".dfs-save-";
/// The directories in the root in which a restore builds the tree, and a saver puts lost chunks
/// back. Nodes recognize these names, and lift space limits for them.
pub const RESTORE_DIRECTORY: &str = ".dfs-restore";
pub const HEALING_DIRECTORY: &str = ".dfs-put-heal";
/// The environment variable in which the child gets its [`TaskSettings`].
pub const SETTINGS_VARIABLE: &str = "DFS_SAVE_SETTINGS";
/// The extended attribute of the root in which `dfs save` keeps its history.
pub const HISTORY_ATTRIBUTE: &[u8] = b"trusted.dfs.saves";

/// Identifies a save of the whole tree. The default stands for no save.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveId {
    /// Names sort in the order of saving, even across the directories of several savers.
    pub name: String,
    /// The cluster that was saved, or 0 if the manifest cannot be read.
    pub cluster: ClusterId,
    /// The first in a line of clusters that were each restored from the one before.
    pub series: ClusterId,
}

impl SaveId {
    /// Tells the operator that [`SavesState::has_missed`] this save.
    pub fn describe_as_missed(&self, directory: &str) -> String {
        format!(
            "save {} was never restored: its disk was mounted late, or a second cluster uses \
             {directory}. To start from it, run `dfs shutdown --no-save` and start the nodes; to \
             keep this cluster's files instead, run `dfs save {directory}` once",
            self.name
        )
    }
}

/// What a task has found out about the newest save in its directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaveNotes {
    /// Why a restore would not bring everything back, as a phrase that follows "save NAME".
    pub warning: Option<String>,
    /// Whether it has to be written again. Without a save: whether the directory has had one.
    pub is_damaged: bool,
    /// Whether [`Task::Copy`] wrote it.
    pub is_copy: bool,
    /// Whether an attempt to put lost chunks back has failed.
    pub needs_healing: bool,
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
    /// The [`SaveNotes::warning`] of `base`.
    pub base_warning: Option<String>,
}

impl SavesState {
    /// Whether a save that another cluster wrote may have files that this one has never had.
    pub fn has_missed(&self, save: &SaveId, notes: &SaveNotes) -> bool {
        // Nodes that were cut off may have restored one of this cluster's saves, and copied it.
        let is_known =
            notes.is_copy && save.series == self.newest.series && save.name <= self.newest.name;
        self.base.as_ref().is_some_and(|base| save.name > *base) && !is_known && save.cluster.0 != 0
    }

    /// Whether such a save is on a disk that was mounted after the cluster had started empty. A
    /// more recent one may belong to a running cluster that was given the same directory.
    pub fn came_too_late(&self, save: &SaveId) -> bool {
        let is_older = self.newest.name.is_empty() || save.name <= self.newest.name;
        self.base.as_deref() == Some("") && is_older
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Finds the newest save in the directory.
    Inspect,
    /// Restores it, unless the cluster already has its files.
    Restore,
    /// Writes the successor of this save.
    Save(SaveId),
    /// Saves the files under the name of this save, unless the directory has it intact. They are at
    /// least as recent, and the name cannot outrank a save that another saver is writing.
    Copy(SaveId),
}

/// What a node tells its child besides the order.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskSettings {
    /// `--save-keep`.
    pub keep: Option<u32>,
    /// Whether an inspection reads some of the saved data, as every save does.
    pub scrubs: bool,
    /// The members' addresses by host name, in case the name service has stopped.
    pub hosts: BTreeMap<String, Vec<SocketAddr>>,
    /// Whether an inspection puts lost chunks back, as every save does.
    pub heals: bool,
}

/// The leader's reply to a [`SaverReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub task: Task,
    pub cluster: ClusterId,
    /// The [`SavesState::version`] and the applied log index at the time of the order.
    pub version: u64,
    pub index: u64,
    /// Someone is waiting until a save has been tried at this log index or later.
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
    /// Precedes `Done`.
    Notes(SaveNotes),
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
    /// Describes `newest`.
    pub notes: SaveNotes,
    /// Whether the directory has yet to get a current save, or has lost it.
    pub is_behind: bool,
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
    /// Another saver that cannot use its directory, and why.
    pub failed_standby: Option<(Address, String)>,
    /// A saver without a current and complete save, and a phrase about it that follows its address.
    pub shortfall: Option<(Address, String)>,
}
