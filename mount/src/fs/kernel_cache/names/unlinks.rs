//! Keeps the kernel from lowering a file's link count twice.
//!
//! After the reply to an unlink, the unlinking thread decrements the cached count. If another
//! thread has installed the new count first, it can reach 0 for a file that still has a name.
//! link(2) then fails with `ENOENT`, without asking the mount.
//!
//! An unlink is *pending* until its thread is known to have released the directory's lock. Until
//! then, replies that only fill the cache report one more link, with no TTL. GETATTR replies reach
//! the application, so they wait briefly, and are superseded if that is not enough.

use std::collections::BTreeMap;

use dfs_proto::id_map::IdMap;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId};

use crate::fs::kernel_cache::notifications::{Notification, Notifications};

#[derive(Debug)]
pub(super) struct Unlink {
    pub directory: InodeId,
    pub thread: u32,
    /// When it counts as finished, on a kernel that cannot be made to take the lock.
    pub until: Option<Time>,
    /// The notification that waits for the lock.
    pub lock_wait: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Unlinks {
    by_file: IdMap<InodeId, Unlink>,
    /// The lock allows only one per directory.
    by_directory: IdMap<InodeId, InodeId>,
    lock_waits: BTreeMap<u64, InodeId>,
}

impl Unlinks {
    pub(super) fn add(&mut self, file: InodeId, unlink: Unlink) {
        self.finish(file);
        self.by_directory.insert(unlink.directory, file);
        self.by_file.insert(file, unlink);
    }

    /// Whether the kernel may lower this link count again, if it is sent to `thread`.
    pub(crate) fn is_pending(
        &mut self,
        now: Time,
        thread: u32,
        file: &Attributes,
        notifications: &mut Notifications,
    ) -> bool {
        let Some(unlink) = self.by_file.get_mut(&file.ino) else { return false };
        if file.links == 0
            || thread != 0 && thread == unlink.thread
            || unlink.until.is_some_and(|until| until <= now)
        {
            self.finish(file.ino);
            return false;
        }
        if unlink.until.is_none() && unlink.lock_wait.is_none() {
            let id = notifications.send(Notification::wait_for_directory_lock(unlink.directory));
            self.lock_waits.insert(*unlink.lock_wait.insert(id), file.ino);
        }
        true
    }

    /// Called while a later request holds the directory's lock.
    pub(super) fn on_locked(&mut self, directory: InodeId) {
        self.by_directory.get(&directory).copied().into_iter().for_each(|file| self.finish(file));
    }

    pub(super) fn on_notified(&mut self, id: u64) {
        self.lock_waits.get(&id).copied().into_iter().for_each(|file| self.finish(file));
    }

    pub(crate) fn finish(&mut self, file: InodeId) {
        if let Some(unlink) = self.by_file.remove(&file) {
            self.by_directory.remove(&unlink.directory);
            unlink.lock_wait.inspect(|id| _ = self.lock_waits.remove(id));
        }
    }

    pub(super) fn check_invariants(&self) {
        assert_eq!(self.by_file.len(), self.by_directory.len());
    }
}
