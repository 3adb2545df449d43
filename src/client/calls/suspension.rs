//! Recovers a suspended session: the cluster revoked some of its write delegations or locks,
//! because another session needed them while this one was unresponsive.
//!
//! If the revoked delegations were idle, the client drops them and resumes the session. Otherwise
//! applications have seen changes or locks that no longer exist. The client then flushes everything
//! else and ends the session, so that the loss is reported like any other loss of a session.

use std::collections::BTreeSet;

use dfs_proto::posix::locks::LockKind;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::message::Request;
use dfs_proto::wire::patience::Suspension;

use super::Calls;
use crate::cluster::Cluster;

/// The flush that precedes the end of a suspended session.
#[derive(Debug)]
pub(crate) struct Salvage {
    /// Whether applications relied on a revoked lock.
    has_lost_locks: bool,
    /// The work that was left at the last progress.
    backlog: Backlog,
    /// When to give up unless there is more progress.
    pub(crate) deadline: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Backlog {
    dirty_bytes: usize,
    /// The first journal entry that is not applied.
    journal_entry: Option<u64>,
}

impl Calls {
    /// Called for each renewal of a suspended session. Returns the request that ends the
    /// suspension, or `None` while the flush continues.
    pub(crate) fn on_suspended(
        &mut self,
        cluster: &mut Cluster,
        suspension: Suspension,
        salvage: &mut Option<Salvage>,
    ) -> Option<Request> {
        let revoked = BTreeSet::from_iter(suspension.revoked);
        let earlier = salvage.take();
        // A pinned delegation covers mapped pages that are written whole, or under a lock.
        let is_locked =
            |ino: &InodeId| self.data.locks.has_unpublished(*ino) || cluster.is_pinned(*ino);
        let has_lost_locks = suspension.has_lost_locks
            || earlier.as_ref().is_some_and(|earlier| earlier.has_lost_locks)
            || revoked.iter().any(is_locked);
        let dirty = &mut self.data.writeback.dirty;
        let journal = &cluster.requests.journal;
        // The journal is applied in order, so all entries from this one on are lost.
        let first_lost = journal.first_change_to(|ino| revoked.contains(ino));
        if !has_lost_locks
            && first_lost.is_none()
            && !revoked.iter().any(|ino| dirty.is_dirty(*ino))
        {
            for &ino in &revoked {
                self.data.locks.return_delegation(cluster, ino, LockKind::Flock);
                self.data.locks.return_delegation(cluster, ino, LockKind::Fcntl);
            }
            cluster.drop_revoked(revoked);
            return Some(Request::Resume(suspension.index));
        }

        let backlog = Backlog {
            dirty_bytes: dirty.bytes(),
            journal_entry: journal.first_change_to(|_| true),
        };
        let can_apply = |entry| first_lost.is_none_or(|lost| entry < lost);
        let can_commit = |ino| {
            !revoked.contains(&ino)
                && cluster.requests.commit_dependency(&cluster.io, ino).is_none_or(can_apply)
        };
        // Always wait for one more renewal. A change that seems lost may have been applied before
        // the revocation, which only its retry reveals.
        let is_flushing = earlier.is_none()
            || backlog.journal_entry.is_some_and(can_apply)
            || dirty.files().any(can_commit);
        let stalled = earlier.filter(|earlier| earlier.backlog == backlog);
        let now = cluster.now();
        let deadline = stalled.map_or(now + cluster.io.timeouts.last_flush, |it| it.deadline);
        *salvage = Some(Salvage { has_lost_locks, backlog, deadline });
        if is_flushing && now < deadline {
            dirty.commit_all_soon(now);
            cluster.requests.journal.flush_now(now);
            return None;
        }
        tracing::error!(
            has_lost_locks,
            "buffered writes or locks lost: another client needed \
            them while this one was disconnected"
        );
        Some(Request::EndSession)
    }
}
