//! The table of locks granted locally under a delegation.
//!
//! Programs such as SQLite lock for every transaction, usually without contention from other
//! machines. The delegation holder therefore grants locks without contacting the leader. The cost
//! is that the first lock from another machine waits until the delegation is recalled and the local
//! locks are published in the log.

use std::collections::BTreeMap;

use dfs_proto::limits;
use dfs_proto::posix::locks::{LockOwner, LockRange, LockTable};
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::SetLock;

/// Locally granted locks, which the cluster does not know about.
#[derive(Debug, Default)]
pub(super) struct LocalLocks {
    tables: BTreeMap<InodeId, LockTable>,
    count: u64,
}

impl LocalLocks {
    pub(super) fn has_any(&self, ino: InodeId) -> bool {
        self.tables.contains_key(&ino)
    }

    pub(super) fn table(&self, ino: InodeId) -> Option<&LockTable> {
        self.tables.get(&ino)
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (&InodeId, &LockTable)> {
        self.tables.iter()
    }

    /// Whether the owner has a lock that overlaps the range.
    pub(super) fn holds_in(&self, ino: InodeId, owner: LockOwner, range: LockRange) -> bool {
        self.table(ino).is_some_and(|table| table.holds_in(owner, range))
    }

    /// Number of locks on all files.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Sets or releases a lock. Returns false if a limit is exceeded. `published` is the number
    /// of this session's locks in the log.
    pub(super) fn set(
        &mut self,
        ino: InodeId,
        owner: LockOwner,
        lock: &SetLock,
        published: u64,
    ) -> bool {
        let mut table = self.tables.get(&ino).cloned().unwrap_or_default();
        let before = table.len() as u64;
        table.set(owner, lock.range, lock.mode, lock.pid);
        let after = table.len() as u64;
        let full = table.len() > limits::LOCKS_PER_INODE_MAX
            || published + self.count - before + after > limits::LOCKS_PER_SESSION_MAX;
        if after > before && full {
            return false;
        }
        self.count = self.count - before + after;
        if table.is_empty() {
            self.tables.remove(&ino);
        } else {
            self.tables.insert(ino, table);
        }
        true
    }

    /// Removes and returns all locks of the file, so that they can be published.
    pub(super) fn take(&mut self, ino: InodeId) -> LockTable {
        let table = self.tables.remove(&ino).unwrap_or_default();
        self.count -= table.len() as u64;
        table
    }

    pub(super) fn check_invariants(&self) {
        assert_eq!(self.count, self.tables.values().map(|table| table.len() as u64).sum::<u64>());
        assert!(self.tables.values().all(|table| !table.is_empty() && table.is_well_formed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::posix::locks::{LockKind, LockMode};
    use dfs_proto::types::SessionId;
    use dfs_proto::wire::namespace::LockWait;

    const FILE: InodeId = InodeId(5);

    #[test]
    fn local_lock_respects_limits() {
        let kind = LockKind::Flock;
        let range = LockRange::WHOLE;
        let wait = LockWait::Never;
        let pid = 1;
        let owner = |key| LockOwner { kind, session: SessionId(1), key };
        let lock = |key, mode| SetLock { kind, key, range, mode, wait, pid };
        let mut locks = LocalLocks::default();
        assert!(locks.set(FILE, owner(1), &lock(1, Some(LockMode::Exclusive)), 0));
        assert!(locks.has_any(FILE) && locks.holds_in(FILE, owner(1), range));
        locks.check_invariants();
        assert!(locks.set(FILE, owner(1), &lock(1, None), 0) && !locks.has_any(FILE));
        // The lock must fit within the session's limit once it is published.
        let full = limits::LOCKS_PER_SESSION_MAX;
        assert!(!locks.set(FILE, owner(2), &lock(2, Some(LockMode::Shared)), full));
        assert!(locks.set(FILE, owner(2), &lock(2, Some(LockMode::Shared)), full - 1));
        assert_eq!(locks.take(FILE).len(), 1);
        locks.check_invariants();
    }
}
