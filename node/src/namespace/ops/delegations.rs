//! Write delegations on files and directories, and the space that sessions reserve for writeback.
//!
//! Both are replicated, so a new leader knows the delegation holders and never promises the same
//! space twice.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::{OpReply, WritebackCommit};

use crate::namespace::state::Namespace;
use crate::namespace::tables::{Body, Inode};

impl Namespace {
    /// The session that holds the write delegation on the inode.
    pub fn writer(&self, ino: InodeId) -> Option<SessionId> {
        self.store.writer(ino)
    }

    /// All write delegations.
    pub fn writers(&self) -> impl Iterator<Item = (InodeId, SessionId)> {
        self.store.writers()
    }

    /// Bytes that the session has reserved.
    pub fn reserved(&self, session: SessionId) -> u64 {
        self.store.session(session).map_or(0, |session| session.reserved)
    }

    /// Completes the reply to a create: grants a write delegation on a new inode if the client
    /// requested a delegation, and reports whether the session holds the delegation.
    pub(in crate::namespace) fn delegate_created(
        &mut self,
        session: SessionId,
        reply: OpReply,
        is_requested: bool,
    ) -> OpReply {
        let OpReply::Entry { attributes, created, .. } = reply else { return reply };
        if created && is_requested && self.can_delegate_individually(session, attributes.ino) {
            self.store.put_writer(attributes.ino, Some(session));
        }
        OpReply::Entry {
            attributes,
            created,
            write_granted: self.store.writer(attributes.ino) == Some(session),
        }
    }

    /// Grants a write delegation on an existing inode. Nothing is granted if another session holds
    /// the delegation or `can_delegate_individually` returns false.
    pub(in crate::namespace) fn acquire(
        &mut self,
        session: SessionId,
        ino: InodeId,
    ) -> Result<OpReply, Status> {
        let attributes = self.attributes(ino)?;
        if self.store.writer(ino).is_none() && self.can_delegate_individually(session, ino) {
            self.unshare_and_grant(session, ino, &mut 0);
        }
        Ok(OpReply::WriteDelegation {
            granted: self.store.writer(ino) == Some(session),
            attributes,
        })
    }

    fn unshare_and_grant(&mut self, session: SessionId, ino: InodeId, spent: &mut usize) {
        // Check again: unsharing (copy-on-write) may activate a quota that a fork inherited.
        if self.unshare_for_delegation(ino, spent) && self.quota_allows_delegation(session, ino) {
            self.grant_delegation(session, ino);
        }
    }

    /// Grants a write delegation on each inode. Skips an inode if another session holds its
    /// delegation or `can_delegate` returns false.
    pub(in crate::namespace) fn acquire_all(
        &mut self,
        session: SessionId,
        inos: &[InodeId],
    ) -> OpReply {
        let mut outcomes = Vec::new();
        let mut attributes = Vec::new();
        let mut spent = 0;
        for &ino in inos {
            if self.store.writer(ino).is_none() && self.can_delegate(session, ino) {
                self.unshare_and_grant(session, ino, &mut spent);
            }
            outcomes.push(match self.attributes(ino) {
                Ok(inode_attributes) if self.store.writer(ino) == Some(session) => {
                    attributes.push(inode_attributes);
                    Ok(())
                }
                Ok(_) => Err(Status::Conflict),
                Err(status) => Err(status),
            });
        }
        OpReply::Committed { outcomes, attributes }
    }

    /// Records a delegation on an existing inode. For a directory, first removes its unused `.snap`
    /// (snapshot directory). Listings omit `.snap`, so the holder would consider the name free and
    /// might create it locally.
    fn grant_delegation(&mut self, session: SessionId, ino: InodeId) {
        self.remove_snap_dir(ino, self.header.time);
        self.store.put_writer(ino, Some(session));
    }

    /// Releases the session's write delegation on the inode, if it holds one.
    pub(in crate::namespace) fn return_delegation(
        &mut self,
        session: SessionId,
        ino: InodeId,
    ) -> Result<OpReply, Status> {
        if self.store.writer(ino) == Some(session) {
            self.store.put_writer(ino, None);
        }
        Ok(OpReply::Done)
    }

    /// Sets the session's reservation to `bytes`, or less if space is short, and grants it inode
    /// numbers. Reservations do not grow at the metadata limit, because a commit within a
    /// reservation is never rejected, however many records it adds.
    pub(in crate::namespace) fn reserve(
        &mut self,
        session: SessionId,
        bytes: u64,
        numbers: u32,
    ) -> Result<OpReply, Status> {
        let current_bytes = self.reserved(session);
        // The overwrite headroom is the space that a full cluster holds back for overwrites. Leave
        // twice that amount unreserved, because some sessions also create directory entries without
        // a reservation.
        let headroom = 2 * dfs_proto::cluster::capacity::overwrite_headroom(self.capacity());
        let more =
            self.check_namespace_limit().map_or(0, |()| self.spare().saturating_sub(headroom));
        let bytes = bytes.min(current_bytes + self.reservable(more));
        if bytes != current_bytes {
            self.change_session(session, |session| session.reserved = bytes);
        }
        let (last_inode, block) = self.grant_inode_numbers(session, numbers);
        Ok(OpReply::Reserved { bytes, last_inode, block })
    }

    /// Deducts a writeback commit from the reservation, and releases the write delegation if the
    /// client returns it.
    pub(super) fn settle_writeback(
        &mut self,
        session: SessionId,
        ino: InodeId,
        writeback: Option<&WritebackCommit>,
        added: u64,
    ) {
        let Some(writeback) = writeback else { return };
        if added > 0 && self.reserved(session) > 0 {
            self.change_session(session, |session| {
                session.reserved = session.reserved.saturating_sub(added)
            });
        }
        if writeback.returns_delegation {
            self.store.put_writer(ino, None);
        }
    }

    /// Releases all write delegations of a session.
    pub(super) fn release_delegations(&mut self, session: SessionId) {
        let delegated_inodes: Vec<InodeId> =
            self.store.written_by(session).into_iter().flatten().copied().collect();
        delegated_inodes.into_iter().for_each(|ino| self.store.put_writer(ino, None));
    }

    /// Whether the session may acquire a write delegation on this inode individually. Symbolic
    /// links and special files are delegated only together with their directory.
    fn can_delegate_individually(&self, session: SessionId, ino: InodeId) -> bool {
        let is_suitable = |inode: &Inode| matches!(inode.body, Body::File(_) | Body::Directory(_));
        self.store.inode(ino).as_deref().is_some_and(is_suitable) && self.can_delegate(session, ino)
    }

    /// Whether the inode may be delegated to the session. A directory whose `.snap` has held
    /// snapshots never is: listings omit `.snap`, so the holder could mistake the directory for
    /// empty and remove it.
    fn can_delegate(&self, session: SessionId, ino: InodeId) -> bool {
        self.store.inode(ino).is_some_and(|inode| !inode.is_snap_dir())
            && !self.keeps_snap_dir(ino)
            && !self.is_locked_by_other(session, ino)
            && self.quota_allows_delegation(session, ino)
            && self.can_hold_more_delegations(session)
    }

    /// Whether the session may hold one more write delegation. A non-caching session gets none,
    /// because it does not respond to recalls.
    pub(super) fn can_hold_more_delegations(&self, session: SessionId) -> bool {
        let delegated_inodes = self.store.written_by(session);
        self.store.session(session).is_some_and(|session| session.is_caching)
            && delegated_inodes
                .is_none_or(|delegated_inodes| delegated_inodes.len() < limits::SESSION_WRITERS_MAX)
    }

    /// Revokes the delegations on directories that were changed by an ordinary request instead of
    /// through the holder's journal. The holder assumes that no other session caches the inodes in
    /// its directory, but an ordinary link or rename can add an inode that other sessions do cache.
    pub(in crate::namespace) fn revoke_directory_delegations(&mut self, directories: &[InodeId]) {
        for &directory in directories {
            if self.store.writer(directory).is_some() {
                self.store.put_writer(directory, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::tests::{SESSION, World};

    #[test]
    fn write_delegations_per_session_are_limited() {
        let mut world = World::new();
        let [last, excess] = ["last", "excess"].map(|name| world.file(name));
        let namespace = &mut world.namespace;
        for number in 1..limits::SESSION_WRITERS_MAX as u64 {
            namespace.store.put_writer(InodeId(excess.0 + number), Some(SESSION));
        }
        for (ino, writer) in [(last, Some(SESSION)), (excess, None)] {
            namespace.acquire(SESSION, ino).unwrap();
            assert_eq!(namespace.writer(ino), writer);
        }
        namespace.return_delegation(SESSION, last).unwrap();
        namespace.acquire(SESSION, excess).unwrap();
        assert_eq!(namespace.writer(excess), Some(SESSION));
    }
}
