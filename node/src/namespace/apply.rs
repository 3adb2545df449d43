//! Applies committed log entries: dispatches each command, and deduplicates client requests so that
//! each one executes exactly once.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::posix::xattr_rules::XattrRequest;
use dfs_proto::status::Status;
use dfs_proto::types::{ROOT, SessionId, Timestamp};
use dfs_proto::wire::namespace::{Op, OpReply};

use super::command::{Command, LogEntry, WITHOUT_OPEN_PATHS};
use super::ops::data::{CopyRange, Purpose, SlotVersion, WriteContext};
use super::ops::directory::NewInode;
use super::ops::session::Ending;
use super::ops::suspension::SUSPENDED;
use super::state::{DirName, Namespace};
use super::tables::Outcome;

/// Maximum number of cached request outcomes across all sessions. Once half are in use, each
/// session is limited to `OUTCOMES_PER_SESSION`. Otherwise thousands of sessions that never
/// acknowledge their replies could exhaust the nodes' memory.
const OUTCOMES_MAX: usize = 1 << 17;
const OUTCOMES_PER_SESSION: usize = OUTCOMES_MAX / 2 / limits::SESSIONS_MAX;
const _: () = assert!(OUTCOMES_PER_SESSION > 0);
/// Minimum step for setting cluster time back. A smaller step is treated as clock skew between
/// leaders and ignored.
const SET_BACK_MIN: Duration = Duration::from_secs(1);

impl Namespace {
    /// Applies the Raft log entry at `index`, which must be higher than all indexes applied before.
    pub fn apply(&mut self, index: u64, entry: &LogEntry) -> Result<OpReply, Status> {
        assert!(index > self.header.applied, "the log is applied in order");
        self.header.applied = index;
        // A malformed time is ignored.
        if entry.time.nanos < 1_000_000_000 {
            let is_set_back =
                entry.time.after(SET_BACK_MIN) < self.header.time && self.may_set_time_back();
            if is_set_back || entry.time > self.header.time {
                self.header.time = entry.time;
            }
        }
        let now = self.header.time;
        if !matches!(entry.command, Command::Request { .. }) {
            self.begin_part()?;
        }
        match &entry.command {
            Command::CreateCluster { cluster, replicas, awaited } => self
                .create_cluster(*cluster, *replicas, awaited)
                .inspect(|_| self.set_root_times(now)),
            Command::SetLimits(limits) => {
                self.header.limits = *limits;
                Ok(OpReply::Done)
            }
            Command::SetMember(member) => self.set_member(member, entry.level),
            Command::MarkDead { node } => self.mark_dead(*node),
            Command::OpenSession { session, is_caching } => {
                self.open_session(*session, *is_caching)
            }
            Command::EndSession { session } => self.end_session(*session, Ending::ByClient),
            Command::AbortSession(session) => self.end_session(*session, Ending::ByLeader),
            Command::DescribeMount { session, origin, report } => {
                self.describe_mount(*session, origin, *report)
            }
            Command::ExpireSession { session } => self.expire_session(*session),
            Command::EvictSession { session } => self.evict_session(*session),
            Command::Revoke { session, inos } => self.revoke(*session, inos),
            Command::SetReconnecting(session) => self.set_reconnecting(*session),
            Command::SetRevokeDelay { session, delay_ms: millis } => {
                self.set_revoke_delay(*session, *millis)
            }
            Command::Resume { session, index } => self.resume_session(*session, *index),
            Command::Request { session, number, answered_below, oldest_open_upload, op } => {
                self.record_progress(*session, answered_below.0, *oldest_open_upload)?;
                let result = self.request(*session, number.0, op, now);
                if entry.level != WITHOUT_OPEN_PATHS && result.is_ok() {
                    self.record_open_paths(*session, op);
                }
                result
            }
            Command::Progress { session, answered_below, oldest_open_upload } => {
                self.record_progress(*session, answered_below.0, *oldest_open_upload)
            }
            Command::Reap { inos } => self.reap(inos),
            Command::Trim { inos } => self.trim(inos),
            Command::LostCopies { node, items } => {
                self.remove_lost_replicas(*node, items);
                Ok(OpReply::Done)
            }
            Command::Copied { node, copies } => {
                self.record_replicas(*node, copies.iter().map(|&copy| copy.into()));
                Ok(OpReply::Done)
            }
            Command::Stored { node, copies } => {
                self.record_replicas(*node, copies.iter().copied());
                Ok(OpReply::Done)
            }
            Command::Noop => Ok(OpReply::Done),
            Command::DropLocks { session } => {
                self.drop_locks(*session);
                Ok(OpReply::Done)
            }
            Command::Raise(raise) => self.raise_level(raise),
            Command::SetPressure { node, pressure } => self.set_pressure(*node, *pressure),
            Command::Retire(node) => self.retire(*node),
            Command::Shutdown(shutdown) => self.advance_shutdown(*shutdown),
            Command::PauseDrain(node) => self.pause_drain(*node),
            Command::SetSaves(state) => self.set_saves(state),
            Command::ChargeOrphans(inos) => {
                inos.iter().for_each(|ino| self.charge_orphan(*ino));
                Ok(OpReply::Done)
            }
        }
    }

    /// Executes a request once. A retry gets the cached outcome of the first execution.
    fn request(
        &mut self,
        id: SessionId,
        number: u64,
        op: &Op,
        now: Timestamp,
    ) -> Result<OpReply, Status> {
        let session = self.store.session(id).ok_or(Status::SessionGone)?;
        if number < session.answered_below {
            return Err(Status::TooOld);
        }
        if let Some(outcome) = self.store.outcome(id, number) {
            return outcome.0.clone();
        }
        // Exempt the session's oldest unanswered request from `OUTCOMES_PER_SESSION`. The client
        // acknowledges replies in order, so until that request is answered, none of the session's
        // cached outcomes can be freed.
        let is_first = number == session.answered_below;
        let is_over_share = self.store.outcomes_total() >= OUTCOMES_MAX / 2
            && session.outcomes as usize >= OUTCOMES_PER_SESSION;
        if number - session.answered_below >= limits::SESSION_WINDOW || is_over_share && !is_first {
            return Err(Status::Busy);
        }
        if number == u64::MAX {
            // Reject the highest request number. `answered_below` can never exceed it, so the
            // outcome would stay until the session ends.
            return Err(Status::InvalidArgument);
        }
        if let Op::Pipelined(pipelined) = op
            && self.has_applied(id, pipelined.dependency)
        {
            return self.request(id, number, &pipelined.op(), now);
        }
        if self.suspension_blocks_op(id, op) {
            return Err(SUSPENDED);
        }
        if self.shutdown_blocks_op(op) {
            return Err(Status::ReadOnly);
        }
        let outdates_save = self.outdates_save(op);
        let outcome = match self.is_part_of_healing(id, op) {
            true => self.while_healing(|this| this.execute(id, op, now)),
            false => self.execute(id, op, now),
        };
        if !outcome.as_ref().is_err_and(|status| is_transient(*status)) {
            self.store.put_outcome(id, number, Some(Outcome::of(&outcome)));
            self.change_session(id, |session| session.outcomes += 1);
        }
        // Only batches and the removal of a tree can fail after they have changed something.
        if outdates_save
            && (outcome.is_ok()
                || matches!(op, Op::Batch(_) | Op::XattrBatch { .. } | Op::RemoveTree(_)))
        {
            self.header.last_change = self.header.applied;
        }
        if let Ok(reply) = &outcome {
            self.record_save_snapshot(id, op, reply, now);
        }
        outcome
    }

    /// Dispatches one client operation.
    fn execute(&mut self, session: SessionId, op: &Op, now: Timestamp) -> Result<OpReply, Status> {
        if !matches!(op, Op::Commit(_) | Op::Batch(_) | Op::XattrBatch { .. } | Op::CompactFiles(_))
        {
            self.begin_part()?;
        }
        if let Some((ino, time)) = self.as_backdating(op) {
            self.store.change_inode(ino, |inode| {
                (inode.ctime, inode.version) = (time.into(), inode.version + 1)
            });
            return self.attributes(ino).map(OpReply::Attributes);
        }
        self.unshare_for(op)?;
        match op {
            Op::Create {
                parent,
                name,
                kind,
                mode,
                uid,
                gid,
                exclusive,
                keep_open: _, // Open files are tracked by the leader, not replicated.
                acquire_write,
                umask,
            } => {
                let new = NewInode {
                    ino: None,
                    kind,
                    mode: *mode,
                    umask: *umask,
                    uid: *uid,
                    gid: *gid,
                    exclusive: *exclusive,
                    reserved: 0,
                };
                let replied = self.create(DirName { parent: *parent, name }, new, now)?;
                if matches!(replied, OpReply::Entry { created: true, .. }) {
                    self.revoke_directory_delegations(&[*parent]);
                }
                Ok(self.delegate_created(session, replied, *acquire_write))
            }
            Op::Link { ino, parent, name } => {
                let to = DirName { parent: *parent, name };
                self.check_link_quota(*ino, to)?;
                self.link(*ino, to, 0, now)
                    .inspect(|_| self.revoke_directory_delegations(&[*parent]))
            }
            Op::StageFile(new) => self.stage_file(session, new, now),
            Op::StageTree => self.stage_tree(session, now),
            Op::Publish(file) => self
                .publish(file, now)
                .inspect(|_| self.revoke_directory_delegations(&[file.parent])),
            Op::Unlink { parent, name } => self
                .unlink(DirName { parent: *parent, name }, now)
                .inspect(|_| self.revoke_directory_delegations(&[*parent])),
            Op::Rmdir { parent, name } => self
                .rmdir(DirName { parent: *parent, name }, now)
                .inspect(|_| self.revoke_directory_delegations(&[*parent])),
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                let from = DirName { parent: *from_parent, name: from_name };
                let to = DirName { parent: *to_parent, name: to_name };
                self.measure_moved(from, to, *mode)?;
                self.check_rename_quota(from, to, *mode)?;
                let reply = self.rename(from, to, *mode, now)?;
                self.revoke_directory_delegations(&[*from_parent, *to_parent]);
                if self.is_snap_dir(*from_parent)
                    && let Some(moved) = self.child(*to_parent, to_name)
                {
                    self.activate_quota(moved);
                }
                Ok(reply)
            }
            Op::SetAttributes { ino, set, required_owner } => {
                self.check_owner(*ino, *required_owner)?;
                self.set_attributes(*ino, set, now).inspect(|_| self.sync_snap_dir(op, now))
            }
            Op::WriteIf(write) => self.write_if(session, write, now),
            Op::Write { ino, patches, chunks, kill_privileges } => {
                let context = WriteContext {
                    purpose: Purpose::Write,
                    kill_privileges: *kill_privileges,
                    writeback: None,
                    is_journaled: false,
                    now,
                };
                let written = self.write(session, *ino, patches, chunks, context);
                written.map(|(offset, attributes)| OpReply::Written { offset, attributes })
            }
            Op::Commit(commits) => {
                Ok(self.spend_credit(session, |this| this.commit(session, commits, now)))
            }
            Op::Compact { ino, slot, slot_version, patches, chunks } => {
                let at = SlotVersion { ino: *ino, index: *slot, version: *slot_version };
                let result = self.compact(session, at, patches, chunks);
                // The uploads may occupy the memory that full nodes keep for rewrites.
                if result == Err(Status::Conflict) {
                    self.discard_uploads(session, chunks);
                }
                result
            }
            Op::CompactFiles(files) => Ok(self.compact_files(session, files)),
            Op::AcquireWrite { ino } => self.acquire(session, *ino),
            Op::AcquireWrites(inos) => Ok(self.acquire_all(session, inos)),
            Op::ReturnWrite { ino } => self.return_delegation(session, *ino),
            Op::SetReservation { bytes, numbers } => self.reserve(session, *bytes, *numbers),
            Op::SetLock { ino, lock } => self.set_lock(session, *ino, lock),
            Op::Allocate { ino, range, mode, kill_privileges } => {
                self.allocate(*ino, *range, *mode, *kill_privileges, now)
            }
            Op::Copy { from, from_offset, to, to_offset, length, kill_privileges } => {
                let range = CopyRange {
                    from: *from,
                    from_offset: *from_offset,
                    to: *to,
                    to_offset: *to_offset,
                    length: *length,
                };
                self.copy(range, *kill_privileges, now)
            }
            Op::SetXattr { ino, name, value, condition, kill_setgid, required_owner } => {
                self.check_owner(*ino, *required_owner)?;
                let new = XattrRequest {
                    name,
                    value: Some(value),
                    condition: *condition,
                    kill_setgid: *kill_setgid,
                };
                self.change_xattr(*ino, new, None, now).inspect(|_| self.sync_snap_dir(op, now))
            }
            Op::RemoveXattr { ino, name, required_owner } => {
                self.check_owner(*ino, *required_owner)?;
                let removal = XattrRequest::new(name, None);
                self.change_xattr(*ino, removal, None, now).inspect(|_| self.sync_snap_dir(op, now))
            }
            Op::Batch(batch) => {
                self.spend_credit(session, |this| this.apply_batch(session, batch, &[]))
            }
            Op::XattrBatch { batch, xattrs } => {
                self.spend_credit(session, |this| this.apply_batch(session, batch, xattrs))
            }
            Op::Fork(fork) => {
                self.fork(fork, now).inspect(|_| self.revoke_directory_delegations(&[fork.parent]))
            }
            Op::RemoveTree(removed) => self
                .remove_tree(removed, now)
                .inspect(|_| self.revoke_directory_delegations(&[removed.parent])),
            Op::Measure(ino) => self.measure(*ino).map(OpReply::Totals),
            Op::OpenSnapshots(ino) => self
                .open_snap_dir(*ino, now)
                .inspect(|_| self.revoke_directory_delegations(&[*ino])),
            Op::MarkRead(reads) => Ok(self.mark_read(reads, now)),
            Op::ClaimStores(claim) => self.claim_stores(session, *claim),
            Op::ReleaseStores(claim) => Ok(self.release_stores(session, *claim)),
            Op::BeginSave => self.begin_save(session, now),
            Op::SetQuota(set) => self.set_quota(set, now),
            // `request` unwraps it if its dependency has been applied.
            Op::Pipelined(_) => Err(Status::TooEarly),
            Op::AdjustCredit(adjust) => Ok(self.adjust_credit(session, adjust)),
        }
    }

    /// Stamps the root directory with the cluster's creation time.
    fn set_root_times(&mut self, now: Timestamp) {
        self.store.update_inode(ROOT, |root| {
            (root.atime, root.mtime, root.ctime) = (now.into(), now.into(), now.into());
        });
    }
}

/// Whether the client may retry after this error under the same request number. Such an error must
/// not be cached, or every retry would get it too.
///
/// After any other error, the client retries under a new number. That error must be cached:
/// otherwise a delayed duplicate of the first attempt could succeed as well as the retry and, for
/// example, append the data twice.
fn is_transient(status: Status) -> bool {
    matches!(status, Status::Busy | Status::Unfinished | Status::QuotaInUse)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::tests::{SESSION, World};

    #[test]
    fn full_reply_cache_limits_sessions_but_admits_oldest_request() {
        let mut world = World::new();
        let namespace = &mut world.namespace;
        let op = Op::ReturnWrite { ino: ROOT };
        let now = Timestamp::default();
        for count in 0..OUTCOMES_MAX as u64 / 2 {
            let session = SessionId(100 + count / limits::SESSION_WINDOW);
            namespace.open_session(session, false).unwrap();
            namespace.request(session, 1 + count % limits::SESSION_WINDOW, &op, now).unwrap();
        }
        let excess = 2 + OUTCOMES_PER_SESSION as u64;
        assert!((2..excess).all(|number| namespace.request(SESSION, number, &op, now).is_ok()));
        assert_eq!(namespace.request(SESSION, excess, &op, now), Err(Status::Busy));
        assert_eq!(namespace.request(SESSION, 1, &op, now), Ok(OpReply::Done));
        namespace.record_progress(SessionId(100), limits::SESSION_WINDOW, 1).unwrap();
        assert_eq!(namespace.request(SESSION, excess, &op, now), Ok(OpReply::Done));
    }
}
