//! Tells a dentry removal that is blocked on a directory's lock from one whose thread only lacks a
//! CPU. Waiting helps in the second case, and can deadlock in the first.
#![allow(clippy::disallowed_methods)] // This module is not simulated, so it may sleep.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::fs::kernel_cache::REMOVAL_MARKER_WAIT_MAX;
use crate::fuse::queue_watch::is_in_state;

const POLL_INTERVAL: Duration = Duration::from_micros(200);

thread_local! {
    /// A path, because the notifier threads do not share their descriptors.
    static STAT: Arc<Path> = {
        let thread = Path::new("/proc/thread-self");
        thread.canonicalize().as_deref().unwrap_or(thread).join("stat").into()
    };
}

/// The removals that have not been reported yet. While a thread is sending one, it has the path of
/// that thread's /proc/TID/stat.
#[derive(Debug, Default)]
pub(super) struct RemovalWatch(Mutex<BTreeMap<u64, Option<Arc<Path>>>>);

impl RemovalWatch {
    pub fn on_queued(&self, id: u64) {
        self.removals().insert(id, None);
    }

    /// Sends the notification `id`, which need not be a removal, on this thread.
    pub fn send<T>(&self, id: u64, send: impl FnOnce() -> T) -> T {
        self.removals().entry(id).and_modify(|stat| *stat = Some(STAT.with(Arc::clone)));
        let result = send();
        self.removals().entry(id).and_modify(|stat| *stat = None);
        result
    }

    pub fn on_reported(&self, id: u64) {
        self.removals().remove(&id);
    }

    /// Blocks until each of the current removals has been reported or is blocked.
    pub fn wait(&self) {
        let (start, ids) = (Instant::now(), Vec::from_iter(self.removals().keys().copied()));
        while ids.iter().any(|id| self.can_proceed(*id))
            && start.elapsed() < REMOVAL_MARKER_WAIT_MAX
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn can_proceed(&self, id: u64) -> bool {
        let Some(stat) = self.removals().get(&id).cloned() else { return false };
        // The wait for an inode lock is uninterruptible. Without /proc, assume that it is waiting.
        stat.is_none_or(|path| File::open(path).is_ok_and(|stat| !is_in_state(&stat, b'D')))
    }

    fn removals(&self) -> MutexGuard<'_, BTreeMap<u64, Option<Arc<Path>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
