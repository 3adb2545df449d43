//! The table of [store claims](dfs_proto::wire::store_claims). It is replicated, because
//! a new leader must keep readers waiting even for a mount that it has not heard from.

use dfs_proto::level::Level;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::OpReply;
use dfs_proto::wire::store_claims::StoreClaim;

use crate::namespace::state::Namespace;

/// The table is part of the header, which must fit into one row of a Raft snapshot.
const STORE_CLAIMS_MAX: usize = 4096;
/// Below this level, only the leader keeps other claims away from an exclusive one.
const EXCLUSION_SINCE: Level = Level::gate(32);

impl Namespace {
    pub(crate) fn store_claims(&self) -> impl Iterator<Item = (InodeId, SessionId)> {
        self.header.store_claims.keys().copied()
    }

    pub(crate) fn store_claimants(&self, ino: InodeId) -> impl Iterator<Item = SessionId> {
        let all = (ino, SessionId(0))..=(ino, SessionId(u64::MAX));
        self.header.store_claims.range(all).map(|((_, session), _)| *session)
    }

    pub(crate) fn has_store_claim(&self, session: SessionId, ino: InodeId) -> bool {
        self.header.store_claims.contains_key(&(ino, session))
    }

    pub(crate) fn store_claim_number(&self, session: SessionId, ino: InodeId) -> Option<u64> {
        self.header.store_claims.get(&(ino, session)).copied()
    }

    pub(crate) fn is_claimed_by_other(&self, session: SessionId, ino: InodeId) -> bool {
        self.store_claimants(ino).any(|other| other != session)
    }

    /// No other session gets a claim until this one has released its own.
    pub fn exclusive_claimant(&self, ino: InodeId) -> Option<SessionId> {
        self.store_claimants(ino).next().filter(|_| self.header.exclusive_claims.contains(&ino))
    }

    /// Whether the session may have changes to the inode that are not in the log.
    pub fn may_buffer(&self, session: SessionId, ino: InodeId) -> bool {
        self.writer(ino) == Some(session) || self.has_store_claim(session, ino)
    }

    /// Errors: `Busy` while the table is full or another session has an exclusive claim, and those
    /// for an inode that is not a file.
    pub(in crate::namespace) fn claim_stores(
        &mut self,
        session: SessionId,
        StoreClaim { ino, number }: StoreClaim,
    ) -> Result<OpReply, Status> {
        self.file(ino)?;
        let is_full = self.header.store_claims.len() >= STORE_CLAIMS_MAX;
        let is_excluded = self.level() >= EXCLUSION_SINCE && self.exclusive_claimant(ino).is_some();
        if (is_full || is_excluded) && !self.has_store_claim(session, ino) {
            return Err(Status::Busy);
        }

        let latest = self.header.store_claims.entry((ino, session)).or_default();
        *latest = number.max(*latest);

        let is_sole_writer =
            self.writer(ino) == Some(session) && !self.is_claimed_by_other(session, ino);
        if is_sole_writer {
            self.header.exclusive_claims.insert(ino);
        }
        Ok(OpReply::Done)
    }

    pub(in crate::namespace) fn release_stores(
        &mut self,
        session: SessionId,
        StoreClaim { ino, number }: StoreClaim,
    ) -> OpReply {
        let latest = self.store_claim_number(session, ino);
        if latest.is_some_and(|latest| latest <= number) {
            self.drop_store_claim(session, ino);
        }
        OpReply::Done
    }

    /// Returns whether the session had the claim.
    pub(super) fn drop_store_claim(&mut self, session: SessionId, ino: InodeId) -> bool {
        let had_claim = self.header.store_claims.remove(&(ino, session)).is_some();
        if had_claim {
            self.header.exclusive_claims.remove(&ino);
        }
        had_claim
    }

    pub(super) fn drop_store_claims(&mut self, session: SessionId) {
        let own = self.store_claims().filter(|(_, claimant)| *claimant == session);
        for (ino, _) in Vec::from_iter(own) {
            self.drop_store_claim(session, ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::wire::namespace::Op;

    use super::*;
    use crate::namespace::tests::{SESSION, World};

    fn world_with_file() -> (World, InodeId) {
        let mut world = World::new();
        let ino = world.file("array");
        (world, ino)
    }

    #[test]
    fn late_requests_do_not_end_a_newer_claim() {
        let (mut world, ino) = world_with_file();
        let [old, new] = [1, 2].map(|number| StoreClaim { ino, number });
        let namespace = &mut world.namespace;

        namespace.claim_stores(SESSION, new).unwrap();
        namespace.claim_stores(SESSION, old).unwrap();
        namespace.release_stores(SESSION, old);
        assert!(namespace.has_store_claim(SESSION, ino));

        namespace.release_stores(SESSION, new);
        assert!(!namespace.has_store_claim(SESSION, ino));
    }

    #[test]
    fn the_claim_of_a_writer_is_exclusive_until_its_release() {
        let (mut world, ino) = world_with_file();
        let claim = StoreClaim { ino, number: 1 };
        world.namespace.claim_stores(SESSION, claim).unwrap();
        assert_eq!(world.namespace.exclusive_claimant(ino), None);

        world.op_once(Op::AcquireWrite { ino }).unwrap();
        world.namespace.claim_stores(SESSION, claim).unwrap();
        world.op_once(Op::ReturnWrite { ino }).unwrap();
        assert_eq!(world.namespace.exclusive_claimant(ino), Some(SESSION));

        world.namespace.release_stores(SESSION, claim);
        world.namespace.claim_stores(SESSION, claim).unwrap();
        assert_eq!(world.namespace.exclusive_claimant(ino), None);
    }

    #[test]
    fn a_full_table_delays_only_new_claims() {
        let (mut world, ino) = world_with_file();
        let (claim, max) = (StoreClaim { ino, number: 1 }, STORE_CLAIMS_MAX as u64);
        let mut claim_by = |session| world.namespace.claim_stores(SessionId(session), claim);

        assert!((0..max).all(|session| claim_by(session).is_ok()));
        assert_eq!(claim_by(max), Err(Status::Busy));
        assert_eq!(claim_by(0), Ok(OpReply::Done));
    }
}
