//! Session renewal, expiry and eviction.
//!
//! A session expires with its lease. It loses its read delegations but keeps other state, such as
//! reserved space, and its next renewal revives it. After several minutes without a renewal (less
//! if it is [in the way](super::evictions)), the leader evicts it.

use std::collections::BTreeSet;

use dfs_proto::limits;
use dfs_proto::link::LinkId;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{RequestNumber, SessionId};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::patience::Suspension;

use crate::namespace::{Command, SUSPENDED, SessionState};
use crate::node::io::Io;
use crate::node::leader::coherence::caching::Caching;
use crate::node::leader::coherence::leases::LEASE_EXPIRES_AFTER;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// A client's lease renewal.
pub(crate) struct Renewal {
    pub session: SessionId,
    /// The client has received the replies to all requests below this number.
    pub answered_below: RequestNumber,
    /// Number of the oldest upload to which an operation of the client may still refer.
    pub oldest_open_upload: u64,
    /// When the leader received the renewal.
    pub received: Time,
}

/// Renews a session's lease. The caller must have confirmed its leadership.
///
/// Returns the session's delegation generation, a counter that advances whenever the leader voids
/// all of the session's delegations. The value 0 means that this renewal does not extend the
/// delegations, and `None` that the session does not exist. A non-caching session always gets 1.
pub(crate) fn renew(
    io: &Io,
    metadata: &mut MetadataStore,
    caching: &mut Caching,
    renewal: &Renewal,
) -> Option<u64> {
    let Renewal { session, answered_below, oldest_open_upload, received } = *renewal;
    let record = metadata.namespace.session(session)?;
    let is_expired = record.state == SessionState::Expired;
    let is_caching = record.is_caching;
    let has_progress =
        oldest_open_upload > record.oldest_open_upload || answered_below.0 > record.answered_below;
    caching.queue.remove_abandoned_ops(session, answered_below);

    // A client that was away has had no chance to answer its recalls.
    if !caching.leases.is_in_contact(io.now, session) {
        let recalls = caching.queue.recalls.of_session(session);
        caching.on_writeback_running(&metadata.namespace, session, &recalls, io.now);
    }
    caching.leases.on_renewal_request(io.now, session);

    // Do not extend the lease of a session that has not answered a recall in time.
    let is_overdue = caching.queue.recalls.is_overdue(io.now, session);
    // If the lease has already expired, the log may contain an unapplied entry that ends the
    // session. The client must not resume caching on this renewal, or on later ones while such an
    // entry is pending.
    let was_silent = caching.leases.is_expired(io.now, session);
    let is_ending = caching.leases.is_ending(session, metadata.namespace.applied());
    if !is_overdue {
        caching.leases.renew(received, session);
    }
    let generation = match is_caching {
        true if is_overdue || was_silent || is_ending => 0,
        true => caching.delegations.generation(session),
        false => 1,
    };
    if is_expired {
        let command = Command::OpenSession { session, is_caching };
        metadata.propose_task(io, LeaderTask::Revive(session), command);
    }
    if has_progress {
        let command = Command::Progress { session, answered_below, oldest_open_upload };
        metadata.propose_task(io, LeaderTask::Progress(session), command);
    }
    Some(generation)
}

/// The reply to a suspended session's renewal. Evicts the session if its client cannot be told what
/// it has lost.
pub(crate) fn report_suspension(
    io: &Io,
    metadata: &mut MetadataStore,
    link: LinkId,
    session: SessionId,
    suspension: Suspension,
) -> Result<Response, Status> {
    // After a partition, renewals arrive on links that the client has closed meanwhile.
    if !io.is_link_open(link) {
        return Err(SUSPENDED);
    }
    if suspension.revoked.len() <= limits::SESSION_WRITERS_MAX {
        return Ok(Response::Suspended(suspension));
    }
    let command = Command::AbortSession(session);
    metadata.propose_task(io, LeaderTask::Evict(session), command);
    Err(SUSPENDED)
}

/// Called periodically. Expires sessions whose lease has run out, and evicts them after
/// `limits::SESSION_EXPIRY_DELAY`. Evicts the `victims` at once.
pub(crate) fn expire(
    io: &Io,
    metadata: &mut MetadataStore,
    caching: &mut Caching,
    victims: &BTreeSet<SessionId>,
) {
    let mut tasks = Vec::new();
    for (session, record) in metadata.namespace.sessions() {
        let silence = caching.leases.silence(io.now, session);
        match record.state {
            _ if silence > LEASE_EXPIRES_AFTER && caching.leases.is_canceled(session) => {
                tasks.push((LeaderTask::Evict(session), Command::AbortSession(session)))
            }
            SessionState::Open if silence > LEASE_EXPIRES_AFTER => {
                tasks.push((LeaderTask::Expire(session), Command::ExpireSession { session }))
            }
            SessionState::Expired
                if silence > limits::SESSION_EXPIRY_DELAY || victims.contains(&session) =>
            {
                tasks.push((LeaderTask::Evict(session), Command::EvictSession { session }));
            }
            _ => {}
        }
    }
    for (task, command) in tasks {
        tracing::info!(?task, "lease of the session was not renewed; expiring or evicting it");
        if let LeaderTask::Expire(session) = task {
            caching.void_delegations(&metadata.namespace, session);
            // Drop the session's queued operations. They could wait minutes for a slow writer,
            // blocking others on the same directory entries.
            caching.queue.remove_abandoned_ops(session, RequestNumber(u64::MAX));
        }
        metadata.propose_task(io, task, command);
        if let LeaderTask::Evict(session) = task {
            caching.leases.on_end_proposed(session, metadata.last_index());
        }
    }
}
