//! Tells a notification that is blocked in the kernel from one whose thread only lacks a CPU. The
//! first has had some of its effect, and the second perhaps none.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::fuse::queue_watch::is_in_state;

thread_local! {
    /// A path, because the notifier threads do not share their descriptors.
    static STAT: Arc<Path> = {
        let thread = Path::new("/proc/thread-self");
        thread.canonicalize().as_deref().unwrap_or(thread).join("stat").into()
    };
}

/// The path of the calling thread's /proc/TID/stat.
pub(super) fn own_stat() -> Arc<Path> {
    STAT.with(Arc::clone)
}

/// The threads that are sending notifications, by notification ID.
#[derive(Debug, Default)]
pub(super) struct SenderWatch(Mutex<BTreeMap<u64, Arc<Path>>>);

impl SenderWatch {
    /// Runs `send` as the sender of the notification.
    pub(crate) fn watch<T>(&self, id: u64, send: impl FnOnce() -> T) -> T {
        self.senders().insert(id, own_stat());
        let result = send();
        self.senders().remove(&id);
        result
    }

    /// Without /proc, every thread that is sending counts as blocked.
    pub(crate) fn is_blocked(&self, id: u64) -> bool {
        let Some(path) = self.senders().get(&id).cloned() else { return false };
        !File::open(path).is_ok_and(|stat| is_in_state(&stat, b'R'))
    }

    fn senders(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Path>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // This module is not simulated, so it may use threads.
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn only_a_sleeping_sender_is_blocked() {
        let watch = SenderWatch::default();
        assert!(!watch.watch(1, || watch.is_blocked(1)));

        let (wake, sleep) = crossbeam_channel::bounded::<()>(0);
        thread::scope(|scope| {
            scope.spawn(|| watch.watch(2, || sleep.recv()));
            while !watch.is_blocked(2) {
                thread::yield_now();
            }
            drop(wake);
        });
        assert!(!watch.is_blocked(2));
    }
}
