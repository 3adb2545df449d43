//! Tells a dentry removal that is blocked on a directory's lock from one whose thread only lacks a
//! CPU. Waiting helps in the second case, and can deadlock in the first.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dfs_proto::types::InodeId;

use crate::fs::kernel_cache::REMOVAL_MARKER_WAIT_MAX;
use crate::fuse::queue_watch::is_in_state;
use crate::fuse::sender_watch::own_stat;

const POLL_INTERVAL: Duration = Duration::from_micros(200);

#[derive(Clone, Debug)]
enum Stage {
    Queued,
    /// With the path of the thread's /proc/TID/stat.
    Sending(Arc<Path>),
    Sent,
}

#[derive(Debug, Default)]
struct State {
    /// The directory and stage of each removal that has not been reported yet.
    removals: BTreeMap<u64, (InodeId, Stage)>,
    /// Whether all threads are busy and no more can be started.
    is_exhausted: bool,
}

/// Watches one pool of notifier threads.
#[derive(Debug, Default)]
pub(super) struct RemovalWatch(Mutex<State>);

impl RemovalWatch {
    pub(crate) fn on_queued(&self, id: u64, directory: InodeId) {
        self.state().removals.insert(id, (directory, Stage::Queued));
    }

    /// Called by the thread that is about to send a notification, which need not be a removal.
    pub(crate) fn on_sending(&self, id: u64, idle_threads: usize) {
        let stage = Stage::Sending(own_stat());
        let mut state = self.state();
        state.removals.entry(id).and_modify(|it| it.1 = stage);
        state.is_exhausted = idle_threads == 0;
    }

    pub(crate) fn on_sent(&self, id: u64) {
        let mut state = self.state();
        state.removals.entry(id).and_modify(|it| it.1 = Stage::Sent);
        state.is_exhausted = false;
    }

    pub(crate) fn on_reported(&self, id: u64) {
        self.state().removals.remove(&id);
    }

    /// Blocks until each of the directory's current removals has been reported or is blocked.
    pub(crate) fn wait(&self, directory: InodeId) {
        let deadline = Instant::now() + REMOVAL_MARKER_WAIT_MAX;
        let mut ids = Vec::from_iter(
            self.state().removals.iter().filter(|(_, it)| it.0 == directory).map(|(id, _)| *id),
        );
        while ids.iter().any(|id| self.can_proceed(*id)) {
            if Instant::now() >= deadline {
                return tracing::debug!(%directory, ?ids, "gave up waiting for dentry removals");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        ids.retain(|id| self.state().removals.contains_key(id));
        tracing::debug!(%directory, blocked = ?ids, "the dentry removals are done or blocked");
    }

    fn can_proceed(&self, id: u64) -> bool {
        let Some((_, stage)) = self.state().removals.get(&id).cloned() else { return false };
        match stage {
            Stage::Queued => !self.state().is_exhausted,
            // The wait for an inode lock is uninterruptible.
            Stage::Sending(path) => File::open(path).is_ok_and(|stat| !is_in_state(&stat, b'D')),
            Stage::Sent => true,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_removal_is_blocked_while_no_thread_is_left() {
        let watch = RemovalWatch::default();
        [1, 2].into_iter().for_each(|id| watch.on_queued(id, InodeId(id)));
        let can_proceed = || [1, 2].map(|id| watch.can_proceed(id));
        assert_eq!(can_proceed(), [true, true]);
        watch.on_sending(1, 0);
        assert_eq!(can_proceed(), [true, false]);
        watch.on_sent(1);
        assert_eq!(can_proceed(), [true, true]);
        watch.on_reported(1);
        assert_eq!(can_proceed(), [false, true]);
    }
}
