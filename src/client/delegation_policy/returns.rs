//! Another session that needs a delegated inode must wait for a recall, or for the grace period if
//! this machine vanishes. So some delegations are returned early:
//!
//! - A delegation that has gone unused for a while is returned, however it was obtained.
//! - When an acquired inode or an idle file is recalled, all idle files are returned too, because
//!   a process that lists a directory usually stats every file in it.
//! - Directory recalls in quick succession suggest that another session is traversing a new
//!   subtree. With each recall, this session then also returns the delegations on a growing number
//!   of idle subdirectories.
//! - If another session just had to wait for a new file in a shared directory, this session commits
//!   further such files and returns their delegations as soon as they are closed.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// Idle time after which a delegation is returned. An open or locked file counts like a
/// directory, and a directory that others have needed like a closed file.
pub(super) const UNUSED_FILE: Duration = Duration::from_secs(2);
pub(super) const UNUSED_DIRECTORY: Duration = Duration::from_secs(10);
/// Directory recalls at most this far apart count as one traversal.
const TRAVERSAL_GAP_MAX: Duration = Duration::from_millis(250);

/// Tracks the use of write delegations, and the recall patterns that trigger early returns.
#[derive(Debug, Default)]
pub(super) struct Returns {
    /// Granted delegations with the time of their last known use, oldest first.
    pub(super) checks: VecDeque<(Time, InodeId)>,
    /// When files were last locked under their write delegation.
    pub(super) locked: BTreeMap<InodeId, Time>,
    /// The time of the last directory recall.
    last_recall: Time,
    /// How many other directory delegations the last recall allowed the session to return early.
    extra_returns: usize,
    /// Stack of delegated subdirectories that the traversal is expected to reach next.
    pub(super) subdirectories: Vec<InodeId>,
    /// Until this time, closing a new file outside a delegated directory returns its delegation.
    pub(super) on_close_until: Time,
}

impl Returns {
    pub(super) fn on_directory_recalled(&mut self, now: Time) -> usize {
        if now.since(self.last_recall) > TRAVERSAL_GAP_MAX {
            self.extra_returns = 0;
            self.subdirectories = Vec::new();
        } else {
            self.extra_returns = (8 * self.extra_returns).clamp(4, limits::BATCH_ENTRIES_MAX);
        }
        self.last_recall = now;
        self.extra_returns
    }

    pub(super) fn take_due(&mut self, now: Time, takes_all: bool, synced_at: Time) -> Vec<InodeId> {
        let idle_since = now - UNUSED_FILE;
        self.locked.retain(|_, at| *at > idle_since.max(synced_at));

        let until = if takes_all { now } else { idle_since };
        let count = self.checks.iter().take_while(|(since, _)| *since <= until).count();
        let mut due = Vec::from_iter(self.checks.drain(..count).map(|(_, ino)| ino));
        // An inode appears twice if it was returned and acquired again between two checks.
        due.sort_unstable();
        due.dedup();
        due
    }
}
