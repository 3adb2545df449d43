//! State for acquiring and returning write delegations speculatively.
//!
//! **Acquiring.** Without delegations, `rm -r`, `chmod -R` and `git checkout` would wait for a Raft
//! round per file. When a second change in a row would go to the leader, the session requests the
//! delegations to execute that change locally. It also requests delegations on up to 64 inodes that
//! come next in recent directory listings, and on more when half of those have been changed. The
//! leader skips inodes that other sessions are using.
//!
//! A vanished session blocks whatever it holds, so the prediction stays inside the tree that is
//! being changed. That is a directory which the traversal has entered straight from the entry
//! beside it. Its parent does not count, because `rm -r jobs/old*` looks like `rm -r jobs` until it
//! skips something. Without such a tree, only the files beside a changed file are predicted.
//!
//! **Returning.** Another session that needs a delegated inode must wait for a recall, so some
//! delegations are returned early:
//!
//! - A delegation that has gone unused for a while is returned, however it was obtained.
//! - When an acquired inode or an idle file is recalled, all idle files are returned too, because
//!   a process that lists a directory usually stats every file in it.
//! - Directory recalls in quick succession suggest that another session is traversing a new
//!   subtree. With each recall, this session then also returns the delegations on a growing number
//!   of idle subdirectories.
//! - If another session just had to wait for a new file in a shared directory, this session commits
//!   further such files and returns their delegations as soon as they are closed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::ids::CallId;
use crate::metadata::predictor::Listings;

/// Two changes within this time justify a request.
pub(crate) const WINDOW: Duration = Duration::from_secs(2);
/// Idle time after which a delegation is returned. An open or locked file counts like a
/// directory, and a directory that others have needed like a closed file.
pub(crate) const UNUSED_FILE: Duration = Duration::from_secs(2);
pub(crate) const UNUSED_DIRECTORY: Duration = Duration::from_secs(10);

/// A session with this many write delegations sends no batched requests for more.
pub(crate) const WRITERS_MAX: usize = limits::CLIENT_WRITERS_MAX / 2;

/// Directory recalls at most this far apart count as one traversal.
const TRAVERSAL_GAP_MAX: Duration = Duration::from_millis(250);

/// Tracks the use of write delegations, and the recall patterns that trigger early returns.
#[derive(Debug, Default)]
pub(crate) struct Speculation {
    /// When a change last went to the leader for lack of delegations.
    last_change: Option<Time>,
    /// The inode that the traversal has changed last, and when.
    traversed: (InodeId, Time),
    /// The top of the tree that is being changed.
    pub(crate) tree: Option<InodeId>,
    /// Calls that have already requested delegations. Each tries once and then falls back to the
    /// leader.
    pub(crate) calls: BTreeSet<CallId>,
    /// Granted delegations with the time of their last known use, oldest first.
    pub(crate) granted: VecDeque<(Time, InodeId)>,
    /// When files were last locked under their write delegation, which their times do not show.
    locked: BTreeMap<InodeId, Time>,
    /// The time of the last directory recall.
    last_recall: Time,
    /// How many other directory delegations the last recall allowed the session to return early.
    extra_returns: usize,
    /// Stack of delegated subdirectories that the traversal is expected to reach next.
    pub(crate) subdirectories: Vec<InodeId>,
    /// Until this time, closing a new file outside a delegated directory returns the file's
    /// delegation.
    pub(crate) return_on_close_until: Time,
}

impl Speculation {
    /// Records a change that would go to the leader. Returns whether there was another within
    /// `WINDOW`.
    pub(crate) fn on_change(&mut self, now: Time) -> bool {
        self.last_change.replace(now).is_some_and(|last| now.since(last) <= WINDOW)
    }

    /// Records a change that waits for the inode's delegation.
    pub(crate) fn on_traversed(&mut self, now: Time, ino: InodeId, listings: &Listings) {
        let (previous, changed) = std::mem::replace(&mut self.traversed, (ino, now));
        if now.since(changed) > WINDOW {
            self.tree = None;
        } else if self.tree.is_none_or(|top| listings.after_in_tree(top, ino).is_none()) {
            self.tree = listings.entered_tree(previous, ino);
        }
    }

    /// Records a change that did not have to wait.
    pub(crate) fn on_changed(&mut self, now: Time, ino: InodeId) {
        self.traversed = (ino, now);
    }

    /// Records a directory recall. The result is the number of other directory delegations to give
    /// up along with the recalled one.
    pub(crate) fn on_directory_recalled(&mut self, now: Time) -> usize {
        if now.since(self.last_recall) > TRAVERSAL_GAP_MAX {
            self.extra_returns = 0;
            self.subdirectories = Vec::new();
        } else {
            self.extra_returns = (8 * self.extra_returns).clamp(4, limits::BATCH_ENTRIES_MAX);
        }
        self.last_recall = now;
        self.extra_returns
    }

    /// Removes and returns the inodes that were last checked at or before this time.
    pub(crate) fn take_checked_until(&mut self, time: Time) -> Vec<InodeId> {
        let due = self.granted.iter().take_while(|(since, _)| *since <= time);
        let count = due.count();
        let mut due = Vec::from_iter(self.granted.drain(..count).map(|(_, ino)| ino));
        // An inode appears twice if it was returned and acquired again between two checks.
        due.sort_unstable();
        due.dedup();
        due
    }

    pub(crate) fn on_locked(&mut self, now: Time, ino: InodeId) {
        self.locked.insert(ino, now);
    }

    pub(crate) fn was_locked(&self, ino: InodeId) -> bool {
        self.locked.contains_key(&ino)
    }

    pub(crate) fn forget_locks_until(&mut self, time: Time) {
        self.locked.retain(|_, at| *at > time);
    }

    /// Schedules an idle check for a delegation that was just granted or is still in use.
    pub(crate) fn add(&mut self, now: Time, ino: InodeId) {
        self.granted.push_back((now, ino));
    }
}
