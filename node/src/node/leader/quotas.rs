//! Recalls write delegations under nearly exhausted quotas, so that sessions cannot exceed a quota
//! with local writes. The namespace decides when a quota is nearly exhausted, and grants no write
//! delegations under such a quota.
//!
//! No session is evicted for a quota, because it would lose its unsynced data. The part of the
//! quota that is reserved for an unresponsive session's writes stays reserved until the session
//! reconnects or ends.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::message::Recall;

use super::Leader;
use super::admission::Admission;
use super::coherence::lock_set;
use super::coherence::recalls::{OpId, Waiter};
use super::gc::orphans::is_any_open;
use crate::namespace::{Command, Namespace};
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;

/// Placeholder waiter: no operation waits for these recalls, and they must not cause evictions.
const NOBODY: Waiter = Waiter::NonEvictingOp(OpId::MIN);

impl Admission {
    /// Updates the limits on uncounted space, and recalls the delegations that they rule out.
    pub(crate) fn advance_uncounted(&mut self, io: &Io, metadata: &mut MetadataStore) {
        let namespace = &metadata.namespace;
        let is_open = |ino| is_any_open(namespace, &self.open_files, ino);
        for quota in self.uncounted.advance(io.now, namespace, is_open) {
            self.on_quota_nearly_full(io, namespace, quota);
            metadata.tasks.run_round_at(io.now);
        }
    }

    /// Called when an applied log entry leaves the quota nearly exhausted.
    pub(crate) fn on_quota_nearly_full(&mut self, io: &Io, namespace: &Namespace, quota: InodeId) {
        let recalls = &mut self.caching.queue.recalls;
        let mut items = recalls_in(namespace, [quota]);
        items.retain(|(session, item)| !recalls.contains(*session, item));
        recalls.request(io.now, NOBODY, items);
    }

    /// Whether an operation is waiting for all write delegations under the inode's quota to be
    /// returned. Granting new delegations would starve that operation.
    pub(super) fn is_quota_awaited(&self, namespace: &Namespace, ino: InodeId) -> bool {
        let awaited = &self.caching.queue.awaited_quotas;
        if awaited.is_empty() && self.quotas_awaiting_retry.is_empty() {
            return false;
        }
        namespace.quotas_of(&[ino]).iter().any(|quota| {
            self.quotas_awaiting_retry.contains_key(quota)
                || awaited.values().any(|quotas| quotas.contains(quota))
        })
    }

    /// Blocks an operation until the writers under its quotas have flushed, then proposes it again.
    /// Errors: `QuotaExceeded` if there is no writer with a valid lease to wait for, or `Busy` if
    /// the client must retry instead.
    fn await_quota(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        id: OpId,
        command: &Command,
    ) -> Result<(), Status> {
        let Command::Request { op, .. } = command else { return Err(Status::Internal) };
        let quotas = lock_set::charged_quotas(&metadata.namespace, op);
        let now = io.now;
        let leases = &self.caching.leases;
        let mut items = recalls_in(&metadata.namespace, quotas.iter().copied());
        items.retain(|(session, _)| !leases.is_expired(now, *session));
        if items.is_empty() {
            return Err(Status::QuotaExceeded);
        }
        // An operation on a whole subtree must not wait here. It blocks other operations, which the
        // writers may need to complete before they can answer the recalls. Start the recalls and
        // have the client retry.
        if self.caching.queue.subtrees.is_pending(id) {
            for quota in quotas {
                self.quotas_awaiting_retry.insert(quota, now + limits::ATTEMPT_TIMEOUT);
                self.on_quota_nearly_full(io, &metadata.namespace, quota);
            }
            metadata.tasks.run_round_at(now);
            return Err(Status::Busy);
        }
        let reply_to = metadata.take_reply(command);
        self.caching.queue.put_back(id, reply_to, command);
        self.caching.queue.awaited_quotas.insert(id, quotas);
        self.caching.request_recalls(io, metadata, Waiter::NonEvictingOp(id), items);
        Ok(())
    }
}

impl Leader {
    /// Called when an operation was not executed because write delegations reserve part of its
    /// quota.
    pub(crate) fn on_quota_in_use(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        command: &Command,
    ) {
        let Command::Request { session, number, .. } = command else { return };
        let id = OpId::new(*session, *number);
        let queue = &mut self.admission.caching.queue;
        if queue.subtrees.is_pending(id) && !queue.subtrees.on_part_done(id) {
            return; // Another log entry of this round may still execute the operation.
        }
        let awaited = match queue.get(id) {
            Some(_) => self.admission.await_quota(io, metadata, id, command),
            // An earlier leader proposed the operation, and the client will retry.
            None => Err(Status::Busy),
        };
        let Err(status) = awaited else { return };
        self.admission.caching.queue.remove_op(id);
        if let Some(reply_to) = metadata.take_reply(command) {
            metadata.fail(io, reply_to, status);
        }
    }
}

fn recalls_in(
    namespace: &Namespace,
    quotas: impl IntoIterator<Item = InodeId>,
) -> Vec<(SessionId, Recall)> {
    let written = quotas.into_iter().flat_map(|quota| namespace.delegations_in_quota(quota));
    written.map(|(session, ino)| (session, lock_set::recall_of_writer(ino))).collect()
}
