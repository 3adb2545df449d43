//! Predicts the inodes that a traversal will change next.
//!
//! Without delegations, `rm -r`, `chmod -R` and `git checkout` would wait for a Raft round per
//! file. When a second change in a row would go to the leader, the session requests the delegations
//! to execute that change locally. It also requests delegations on up to 64 inodes that come next
//! in recent directory listings, and on more when half of those have been changed. The leader skips
//! inodes that other sessions are using.
//!
//! A vanished session blocks whatever it holds, so the prediction stays inside the tree that is
//! being changed. That is a directory which the traversal has entered straight from the entry
//! beside it. Its parent does not count, because `rm -r jobs/old*` looks like `rm -r jobs` until it
//! skips something. Without such a tree, only the files beside a changed file are predicted.

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::price::WINDOW;
use crate::metadata::predictor::{Listings, PrefetchWindow};

#[derive(Debug, Default)]
pub(super) struct Prediction {
    /// When a change last lacked a delegation.
    pub(super) last_miss: Option<Time>,
    /// The inode that the traversal has changed last, and when.
    last_change: (InodeId, Time),
    /// The top of the tree that is being changed.
    tree: Option<InodeId>,
    pub(super) window: PrefetchWindow,
}

impl Prediction {
    pub(super) fn on_change_waits(&mut self, now: Time, ino: InodeId, listings: &Listings) {
        let (previous, changed) = std::mem::replace(&mut self.last_change, (ino, now));
        if now.since(changed) > WINDOW {
            self.tree = None;
        } else if self.tree.is_none_or(|top| listings.after_in_tree(top, ino).is_none()) {
            self.tree = listings.entered_tree(previous, ino);
        }
    }

    pub(super) fn on_changed(&mut self, now: Time, ino: InodeId) -> bool {
        self.last_change = (ino, now);
        self.window.on_used(ino)
    }

    pub(super) fn next_after(
        &self,
        ino: InodeId,
        listings: &Listings,
        is_candidate: impl Fn(&InodeId) -> bool,
    ) -> Vec<InodeId> {
        let count = self.window.count(limits::ACQUIRED_INODES_MAX);
        match self.tree.and_then(|top| listings.after_in_tree(top, ino)) {
            Some(following) => following.filter(is_candidate).take(count).collect(),
            None => listings.files_after(ino).filter(is_candidate).take(count).collect(),
        }
    }
}
