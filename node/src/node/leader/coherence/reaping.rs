//! Suspends delegations in the removed directories that garbage collection is about to free.
//!
//! A directory is freed only once all delegations on it and its entries are returned. If they were
//! granted again meanwhile, a process that keeps using the directory would keep it allocated.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::namespace::Namespace;

/// Delegations resume this long after the last attempt to free a directory. Attempts stop while the
/// directory is open, which may be for hours.
const SUSPENSION: Duration = Duration::from_secs(10);
/// Maximum number of directories. Further ones are added as these are freed.
const DIRECTORIES_MAX: usize = 4096;

/// The directories that are being freed.
#[derive(Default)]
pub(crate) struct Reaping {
    suspended_until: BTreeMap<InodeId, Time>,
}

impl Reaping {
    /// Called on each attempt to free entries of the directory.
    pub(crate) fn suspend(&mut self, now: Time, directory: InodeId) {
        let directories = &mut self.suspended_until;
        if directories.len() < DIRECTORIES_MAX || directories.contains_key(&directory) {
            directories.insert(directory, now + SUSPENSION);
        }
    }

    /// Forgets the directories that are empty, or that garbage collection has stopped working on.
    pub(crate) fn expire(&mut self, now: Time, namespace: &Namespace) {
        self.suspended_until.retain(|ino, until| now < *until && namespace.has_entries(*ino));
    }

    /// Whether the inode is such a directory, one of its entries, or an inode that it shares with
    /// the source of a fork.
    pub(crate) fn denies_delegation(&self, namespace: &Namespace, ino: InodeId) -> bool {
        let is_suspended = |directory| self.suspended_until.contains_key(&directory);
        !self.suspended_until.is_empty()
            && (is_suspended(namespace.enclosing_fork(ino))
                || namespace.parents(ino).any(is_suspended))
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ROOT;

    use super::*;
    use crate::namespace::tests::World;

    #[test]
    fn suspension_covers_direct_entries_until_it_expires() {
        let mut world = World::new();
        let top = world.directory(ROOT, "top");
        let child = world.directory(top, "child");
        let all = [ROOT, top, child, world.directory(child, "grandchild")];
        let mut reaping = Reaping::default();
        reaping.suspend(Time(1), top);
        let mut denied_at = |now| {
            reaping.expire(now, &world.namespace);
            all.map(|ino| reaping.denies_delegation(&world.namespace, ino))
        };
        assert_eq!(denied_at(Time(0) + SUSPENSION), [false, true, true, false]);
        assert_eq!(denied_at(Time(1) + SUSPENSION), [false; 4]);
    }

    #[test]
    fn full_table_only_renews_suspensions() {
        let mut reaping = Reaping::default();
        (0..=DIRECTORIES_MAX as u64).for_each(|ino| reaping.suspend(Time(0), InodeId(ino)));
        reaping.suspend(Time(5), ROOT);
        assert_eq!(reaping.suspended_until.len(), DIRECTORIES_MAX);
        assert_eq!(reaping.suspended_until[&ROOT], Time(5) + SUSPENSION);
    }
}
