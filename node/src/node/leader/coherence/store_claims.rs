//! Decides who waits for [store claims](dfs_proto::wire::store_claims).
//!
//! A claim is like a write delegation that several sessions can hold. It is granted once nobody
//! else caches the file, and other sessions' requests then wait for it as for a recall. Two
//! exceptions prevent deadlocks:
//!
//! - Claimants do not wait for each other. Each holds back its own applications instead. An
//!   exclusive claim is waited for, because nobody else caches its file.
//! - Nor does a session wait while it has a read delegation, whose recall blocks the claimants.

use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::message::Recall;

use super::caching::Caching;
use super::recalls::{OpId, Waiter, claim_recall};
use crate::namespace::Namespace;
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;

impl Caching {
    /// The claims that must end before the session may use the inode.
    pub(crate) fn claims_in_the_way(
        &self,
        namespace: &Namespace,
        session: SessionId,
        ino: InodeId,
    ) -> impl Iterator<Item = (SessionId, Recall)> {
        let must_wait = move |_: &SessionId| {
            !namespace.has_store_claim(session, ino)
                && self.delegations.held(session, ino).is_empty()
        };
        namespace.store_claimants(ino).filter(must_wait).map(move |it| (it, claim_recall(ino)))
    }

    /// Adjusts the recalls that an operation waits for. A request for a claim does not wait for
    /// those of other claimants, but for an exclusive claim. Any other operation also waits for all
    /// claims.
    pub(crate) fn account_for_claims(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        id: OpId,
        mut conflicts: Vec<(SessionId, Recall)>,
    ) -> Vec<(SessionId, Recall)> {
        let namespace = &metadata.namespace;
        let Some(lock_set) = self.queue.get(id).and_then(|op| op.lock_set.as_ref()) else {
            return conflicts;
        };
        let Some(ino) = lock_set.claims else {
            for ino in lock_set.changes.iter().map(|(ino, _)| ino).chain(&lock_set.reads) {
                conflicts.extend(self.claims_in_the_way(namespace, id.session, *ino));
            }
            return conflicts;
        };

        let requests = self.queue.claim_requests(ino);
        let (mut unawaited, mut awaited): (Vec<_>, Vec<_>) =
            conflicts.into_iter().partition(|(other, _)| {
                let is_claimant = namespace.has_store_claim(*other, ino)
                    || requests.iter().any(|request| request.session == *other);
                is_claimant && namespace.writer(ino) != Some(*other)
            });
        let exclusive = namespace.exclusive_claimant(ino).filter(|other| *other != id.session);
        awaited.extend(exclusive.map(|other| (other, claim_recall(ino))));

        // The request may have begun to wait for a session that has since become a claimant.
        self.queue.recalls.forget_waiter(id);
        unawaited.retain(|(other, item)| !self.queue.recalls.contains(*other, item));
        let nobody = Waiter::Read(self.queue.recalls.next_number());
        self.request_recalls(io, metadata, nobody, unawaited);
        awaited
    }

    /// Resumes what need not wait any more, now that the session has taken or released a claim.
    pub(crate) fn on_claim_changed(
        &mut self,
        namespace: &Namespace,
        session: SessionId,
        ino: InodeId,
    ) {
        if namespace.has_store_claim(session, ino) {
            for other in namespace.store_claimants(ino) {
                self.queue.stop_waiting(session, (other, claim_recall(ino)));
            }
            self.queue.make_ready(self.queue.claim_requests(ino));
        } else if let Some(number) = self.queue.recalls.number_of(&(session, claim_recall(ino))) {
            self.queue.finish_recall(number);
        }
    }
}
