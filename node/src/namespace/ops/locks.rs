//! File locks (`fcntl` and `flock`), stored in one table per inode and owned by sessions. Waiting
//! requests are queued on the leader and are not replicated.
//!
//! When a session ends, its locks stop blocking others immediately and are removed incrementally.
//!
//! A *lock delegation* is a shared lock that stands for those which its session grants locally. It
//! is never reported as a conflict: the request is retried once the leader has recalled it.

use dfs_proto::limits;
use dfs_proto::posix::locks::DELEGATED_LOCKS_MAX;
use dfs_proto::posix::locks::{Lock, LockKind, LockMode, LockOwner, LockRange, LockTable};
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::{LockOutcome, OpReply, QueryReply, SetLock};

use crate::namespace::command::Effect;
use crate::namespace::state::Namespace;

/// The lock owner identified by a session's request.
pub(crate) fn owner_of(session: SessionId, lock: &SetLock) -> LockOwner {
    LockOwner { kind: lock.kind, session, key: lock.key }
}

impl Namespace {
    /// Sets, converts or releases a lock. Never waits.
    pub(in crate::namespace) fn set_lock(
        &mut self,
        session: SessionId,
        ino: InodeId,
        lock: &SetLock,
    ) -> Result<OpReply, Status> {
        self.store.inode(ino).ok_or(Status::Stale)?;
        let may_have_range = lock.kind == LockKind::Fcntl || lock.range == LockRange::WHOLE;
        if !lock.range.is_well_formed() || !may_have_range {
            return Err(Status::InvalidArgument);
        }
        // The holder of a write delegation grants the file's locks locally, and a lock granted here
        // could conflict with those. The leader checks for a delegation before it proposes the
        // request, but another session may have acquired one since. Return `Busy`, so that the
        // request is retried and the leader checks again.
        if lock.mode.is_some() && self.store.writer(ino).is_some_and(|writer| writer != session) {
            return Err(Status::Busy);
        }
        let owner = owner_of(session, lock);
        if lock.mode == Some(LockMode::Exclusive)
            && self.lock_delegations(ino).any(|holder| holder.kind == lock.kind)
        {
            return Err(Status::Busy);
        }
        let old = self.store.locks(ino);
        let mut table = old.cloned().unwrap_or_default();
        let is_grantable = lock
            .mode
            .is_none_or(|mode| self.lock_blockers(ino, owner, lock.range, mode).next().is_none());
        if is_grantable {
            table.set(owner, lock.range, lock.mode, lock.pid);
        } else if lock.kind == LockKind::Flock && table.holds_in(owner, LockRange::WHOLE) {
            // Linux converts a flock by releasing it first. Without that, two holders of shared
            // locks that both request an exclusive lock would wait for each other forever.
            table.set(owner, LockRange::WHOLE, None, 0);
        } else {
            return Ok(OpReply::Lock(LockOutcome::Refused));
        }
        let grows = table.len() > old.map_or(0, LockTable::len);
        if grows {
            let has_delegation = self.lock_delegations(ino).any(|holder| holder.session == session);
            let own = table.iter().filter(|lock| lock.owner.session == session);
            let may_exceed = has_delegation && own.count() <= DELEGATED_LOCKS_MAX;
            let full = table.len() > limits::LOCKS_PER_INODE_MAX && !may_exceed
                || self.store.lock_index().count(session) >= limits::LOCKS_PER_SESSION_MAX;
            // The metadata limit must not block an unlock, which may split a lock in two, or a lock
            // that the delegation holder has already granted locally.
            let needs_space =
                lock.mode.is_some() && self.store.writer(ino) != Some(session) && !has_delegation;
            let is_at_limit = self.usage().namespace_bytes >= self.lock_limit();
            if full || (needs_space && is_at_limit) {
                return Err(Status::NoLocks);
            }
        }
        // Granting an exclusive lock unblocks no other request. Every other change may unblock a
        // waiting request, so report `Unlocked`.
        if lock.mode != Some(LockMode::Exclusive) || !is_grantable {
            self.effects.push(Effect::Unlocked(ino));
        }
        self.store.put_locks(ino, Some(table));
        Ok(match (lock.mode, is_grantable) {
            (None, _) => OpReply::Done,
            (Some(_), true) => OpReply::Lock(LockOutcome::Granted),
            (Some(_), false) => OpReply::Lock(LockOutcome::Refused),
        })
    }

    /// Removes a bounded number of an ended session's locks.
    pub(in crate::namespace) fn drop_locks(&mut self, session: SessionId) {
        if self.store.session(session).is_some() {
            return;
        }
        let mut visits = 0;
        let mut inos = Vec::new();
        for (ino, _) in self.store.lock_index().inodes(session) {
            visits += self.store.locks(ino).map_or(0, LockTable::len);
            inos.push(ino);
            if visits >= limits::COMMAND_VISITS_MAX {
                break;
            }
        }
        inos.into_iter().for_each(|ino| _ = self.drop_locks_on(session, ino));
    }

    /// Removes the session's locks on the inode. Returns whether it had any.
    pub(super) fn drop_locks_on(&mut self, session: SessionId, ino: InodeId) -> bool {
        let has_any = |table: &&LockTable| table.sessions().any(|(holder, _)| holder == session);
        let Some(mut table) = self.store.locks(ino).filter(has_any).cloned() else { return false };
        table.remove_session(session);
        self.store.put_locks(ino, Some(table));
        self.effects.push(Effect::Unlocked(ino));
        true
    }

    /// Removes the session's lock delegations on the inode. Returns whether it had any.
    pub(super) fn drop_lock_delegations(&mut self, session: SessionId, ino: InodeId) -> bool {
        let held = self.lock_delegations(ino).filter(|holder| holder.session == session);
        let held: Vec<LockOwner> = held.collect();
        let Some(mut table) = self.store.locks(ino).filter(|_| !held.is_empty()).cloned() else {
            return false;
        };
        held.into_iter().for_each(|holder| table.set(holder, LockRange::WHOLE, None, 0));
        self.store.put_locks(ino, Some(table));
        self.effects.push(Effect::Unlocked(ino));
        true
    }

    /// The owners of the lock delegations that existing sessions have on the inode.
    pub(crate) fn lock_delegations(&self, ino: InodeId) -> impl Iterator<Item = LockOwner> {
        let locks = self.store.locks(ino).into_iter().flat_map(LockTable::iter);
        locks
            .map(|lock| lock.owner)
            .filter(|owner| owner.is_delegation() && self.store.session(owner.session).is_some())
    }

    /// Whether one more lock delegation leaves ample room for applications' locks and files.
    pub(crate) fn has_room_for_lock_delegation(&self, ino: InodeId) -> bool {
        self.store.locks(ino).map_or(0, LockTable::len) < limits::LOCKS_PER_INODE_MAX / 2
            && self.usage().namespace_bytes < self.reported_metadata_limit() / 4 * 3
    }

    /// Locks that prevent the owner from locking the range in this mode. Locks of ended sessions do
    /// not count.
    pub(crate) fn lock_blockers(
        &self,
        ino: InodeId,
        owner: LockOwner,
        range: LockRange,
        mode: LockMode,
    ) -> impl Iterator<Item = &Lock> {
        let blockers = self
            .store
            .locks(ino)
            .into_iter()
            .flat_map(move |table| table.blockers(owner, range, mode));
        blockers.filter(|lock| self.store.session(lock.owner.session).is_some())
    }

    /// Whether another existing session has a lock on the inode.
    pub(crate) fn is_locked_by_other(&self, session: SessionId, ino: InodeId) -> bool {
        let mut sessions = self.store.locks(ino).into_iter().flat_map(LockTable::sessions);
        sessions.any(|(other, _)| other != session && self.store.session(other).is_some())
    }

    /// Whether the owner has any lock on the inode.
    pub(crate) fn has_lock(&self, ino: InodeId, owner: LockOwner) -> bool {
        self.store.locks(ino).is_some_and(|table| table.holds_in(owner, LockRange::WHOLE))
    }

    /// Implements `F_GETLK`: returns a conflicting lock. If `mode` is `None`, returns one of the
    /// owner's own locks in the range.
    pub(crate) fn test_lock(
        &self,
        ino: InodeId,
        owner: LockOwner,
        range: LockRange,
        mode: Option<LockMode>,
    ) -> Result<QueryReply, Status> {
        self.store.inode(ino).ok_or(Status::Stale)?;
        let found = match mode {
            Some(mode) => self
                .lock_blockers(ino, owner, range, mode)
                .filter(|lock| !lock.owner.is_delegation())
                .min_by_key(|lock| lock.range.first),
            None => self.store.locks(ino).and_then(|table| {
                table.of_owner(owner).iter().find(|lock| lock.range.overlaps(&range))
            }),
        };
        Ok(QueryReply::Lock(found.map(|lock| (lock.range, lock.mode, lock.pid))))
    }

    /// All locks on the inode, including those of ended sessions.
    pub(crate) fn locks_on(&self, ino: InodeId) -> impl Iterator<Item = &Lock> {
        self.store.locks(ino).into_iter().flat_map(LockTable::iter)
    }

    pub(crate) fn lock_count(&self, session: SessionId) -> u64 {
        self.store.lock_index().count(session)
    }

    /// The inodes on which the session has locks.
    pub(crate) fn locked_by(&self, session: SessionId) -> impl Iterator<Item = InodeId> {
        self.store.lock_index().inodes(session).map(|(ino, _)| ino)
    }

    /// Ended sessions whose locks are not all removed yet.
    pub(crate) fn sessions_to_unlock(&self) -> impl Iterator<Item = SessionId> {
        self.store.lock_index().sessions().filter(|session| self.store.session(*session).is_none())
    }
}
