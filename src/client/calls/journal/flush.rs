//! Flushes the journal of locally executed changes to the leader in batches. After each reply,
//! resumes the work that was waiting for those entries and returns write delegations that have
//! become idle.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Delegation, FileKind, InodeId};
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::OpReply;

use crate::calls::data_path::DataPath;
use crate::cluster::Cluster;
use crate::delegation_policy::WRITERS_MAX;
use crate::io::Timer;
use crate::requests::RequestPurpose;
use crate::requests::journal::{Entry, Removed};
use crate::writeback::JOURNAL;

/// Maximum number of write delegations on open files returned at a time. Each costs a request.
const OPEN_WRITERS_RETURNED: usize = 64;

impl DataPath {
    /// Sends the next journal batch if it is due, and releases the commits that may follow it.
    /// Returns whether a batch was sent.
    pub(crate) fn send_batch(&mut self, cluster: &mut Cluster) -> bool {
        if !cluster.io.is_ready() {
            return false;
        }
        let Cluster { io, requests, .. } = &mut *cluster;
        requests.journal.keep_within(requests.inline_budget.window());
        match requests.journal.take(io.now) {
            Some(batch) => {
                requests.send_op(io, batch, None, None, RequestPurpose::Journal);
                requests.on_batch_sent(io);
                self.release_commits(cluster);
                true
            }
            None => {
                io.set_timer(requests.journal.due().filter(|due| *due > io.now), Timer::Journal);
                false
            }
        }
    }

    /// Handles the reply to a batch, or its timeout, and sends the requests that were waiting for
    /// it. Returns the commit outcome for each file whose data the batch carried.
    pub(crate) fn on_batch_reply(
        &mut self,
        cluster: &mut Cluster,
        result: Result<Response, Status>,
    ) -> Vec<(InodeId, Result<(), Status>)> {
        let now = cluster.now();
        let result = match result {
            Ok(Response::OpReply { replied: OpReply::Batch { last_applied, refused }, .. }) => {
                Ok((last_applied, refused))
            }
            Ok(_) => Err(Status::Malformed),
            Err(status) => Err(status),
        };
        let result = match result {
            // All entries were applied; the status only warns that inline space is low.
            Ok((last, Some(Status::NoSpace)))
                if cluster.requests.journal.is_last_in_flight(last) =>
            {
                self.planner.pause_inlining(now);
                Ok((last, None))
            }
            other => other,
        };
        let before = cluster.requests.journal.charge();
        let applied = cluster.requests.journal.on_reply(now, result);
        self.writeback.on_journal_applied(before - cluster.requests.journal.charge());
        if !applied.is_empty() {
            let deadline = cluster.io.op_deadline();
            cluster.requests.extend_waits_for_journal(deadline);
            self.extend_waits_for(cluster, JOURNAL);
            // Calls may also be waiting for a file whose data is in a later entry.
            self.extend_waits(cluster);
        }
        let mut data_outcomes: Vec<(InodeId, Result<(), Status>)> =
            applied.iter().filter_map(|entry| Some((entry.file_with_data()?, Ok(())))).collect();
        match result {
            Ok((_, Some(status))) if !cluster.requests.journal.should_retry(now, status) => {
                // Either the client and the namespace disagree on the rules, the session has lost a
                // delegation, or the entry causes a panic on all nodes.
                let lost = cluster.requests.journal.drop_refused();
                tracing::error!(%status, ?lost, "the cluster refused a change that was already \
                    acknowledged to the application");
                debug_assert!(status == Status::Internal, "refused: {status:?} {lost:?}");
                cluster.report_loss(lost.as_ref().map_or(&[], |lost| &lost.inos), status);
                self.writeback.on_entry_lost(status);
                // If the dropped entry was a rename or link that carried file data, the file may
                // still exist under its old name. Report a failed commit, so that writeback retries
                // the data.
                let uploaded = lost.as_ref().and_then(|lost| lost.step.change.chunk());
                uploaded
                    .iter()
                    .for_each(|chunk| cluster.requests.session.close_upload(chunk.upload_id));
                let file = lost.as_ref().and_then(Entry::file_with_data);
                data_outcomes.extend(file.map(|ino| (ino, Err(status))));
            }
            Ok((_, None)) => {}
            Ok((_, Some(status))) | Err(status) => {
                tracing::warn!(%status, "cannot flush the metadata journal; retrying");
                if status == Status::MissingReceipts {
                    self.restore_chunks(cluster);
                }
            }
        }
        for (ino, _) in data_outcomes.iter().filter(|(_, result)| result.is_ok()) {
            self.on_part_committed(cluster, *ino, u64::MAX);
        }
        for entry in applied {
            let uploaded = entry.step.change.chunk().map(|chunk| chunk.upload_id);
            uploaded.into_iter().for_each(|upload| cluster.requests.session.close_upload(upload));
            self.on_entry_applied(cluster, entry);
        }
        cluster.requests.on_journal_applied(&mut cluster.io);
        self.release_commits(cluster);
        data_outcomes
    }

    /// Releases the delegations and open references that an applied entry no longer needs.
    fn on_entry_applied(&mut self, cluster: &mut Cluster, entry: Entry) {
        if let Some(Removed { ino, .. }) = entry.removed {
            if cluster.open_inodes.is_open(ino) {
                return;
            }
            // If the inode existed before this session got its delegation, other sessions may have
            // it open, so the delegation must be returned explicitly. Otherwise the cluster deletes
            // the delegation together with the inode.
            let is_shared = cluster.cache.delegations.is_acquired(ino);
            if is_shared {
                self.return_if_idle(cluster, ino);
            }
            if !is_shared {
                cluster.drop_write_delegation(ino);
            }
            return cluster.release_unlinked(&[ino], false);
        }
        // A delegation that was requested for an existing inode is kept after an attribute change.
        // It is returned later, once it has been idle for a while.
        let delegations = &cluster.cache.delegations;
        match entry.step.change {
            Change::ReturnWrite { .. } => return,
            _ if entry.is_coalesced() => return,
            Change::SetAttributes { ino, .. } if delegations.is_acquired(ino) => return,
            _ => {}
        }
        // Give up idle delegations, except on directories. A newly delegated directory may look
        // idle while the session is still listing it. If its delegation were given up here, the
        // session would go on to create files there without one.
        let directories: Vec<InodeId> = entry.step.change.directories().collect();
        for ino in entry.inos.into_iter().filter(|ino| !directories.contains(ino)) {
            let attrs = cluster.cache.delegations.cached_attributes(ino);
            if attrs.is_none_or(|attrs| attrs.kind != FileKind::Directory) {
                self.return_if_idle(cluster, ino);
            }
        }
    }

    /// Gives up write delegations that have gone unused, and idle ones beyond the limit. Called
    /// after each renewal. Most are given up through the journal. The result lists the remaining
    /// inodes, such as open files, for which the caller must send separate requests.
    pub(crate) fn return_idle_delegations(&mut self, cluster: &mut Cluster) -> Vec<InodeId> {
        // Keep speculative delegations while a large directory is being listed. They may look
        // unused only because the call that needs them is waiting for that listing.
        let is_listing = cluster.acquisitions.is_listing_large_directory();
        let unused = if is_listing { Vec::new() } else { self.return_unused(cluster) };

        let locks = &self.locks;
        let mut idle = self.writeback.on_renewed(cluster, |ino| locks.has_any(ino));
        idle.retain(|ino| !cluster.policy.is_unused_sibling(*ino));
        idle.retain(|ino| !self.return_if_idle(cluster, *ino));
        idle.extend(unused);
        idle.truncate(OPEN_WRITERS_RETURNED);
        idle
    }

    /// Checks the delegations that are due, or all of them after a sync. Returns the unused ones
    /// that cannot be given up through the journal.
    fn return_unused(&mut self, cluster: &mut Cluster) -> Vec<InodeId> {
        let now = cluster.now();
        let (due, is_synced) = cluster.policy.take_due_checks(now);

        let mut remaining = Vec::new();
        for ino in due {
            let held = cluster.cache.delegations.held(ino);
            if !held.contains(Delegation::WRITE) {
                continue;
            }

            let is_open = cluster.open_inodes.is_open(ino);
            let attrs = cluster.cache.delegations.cached_attributes(ino);
            let is_temporary = is_open && attrs.is_some_and(|attrs| attrs.links == 0);
            let is_needed = cluster.is_in_use(now, ino)
                || cluster.is_pinned(ino)
                || self.locks.has_any(ino)
                || is_temporary
                || !self.is_delegation_clean(cluster, ino);
            // Without a read delegation, the leader must learn of the open.
            if !is_needed && is_open && !held.contains(Delegation::READ) {
                remaining.push(ino);
            } else if !is_needed {
                return_through_journal(cluster, ino);
                if is_synced {
                    cluster.requests.journal.flush_now(now);
                }
                continue;
            }
            cluster.policy.on_held(now, ino);
        }
        remaining
    }

    /// If the session is close to `WRITERS_MAX` write delegations, gives up the oldest
    /// ones on idle files. A fast `chmod -R` reaches that limit long before its delegations would
    /// be returned as unused.
    pub(crate) fn return_oldest_acquired(&mut self, cluster: &mut Cluster) {
        let now = cluster.now();
        for _ in 0..cluster.policy.old_checks().min(4 * limits::ACQUIRED_INODES_MAX) {
            if cluster.cache.delegations.write_delegation_count() < WRITERS_MAX - WRITERS_MAX / 8 {
                return;
            }
            let Some(ino) = cluster.policy.take_oldest_check() else { return };
            let is_file = !cluster.cache.delegated_dirs.contains(ino);
            let is_returned = is_file && self.return_if_idle(cluster, ino);
            if !is_returned && cluster.cache.delegations.holds_write(ino) {
                cluster.policy.on_held(now, ino);
            }
        }
    }

    /// Gives up an idle write delegation through the journal, so that many returns share one
    /// request. Returns false if the delegation is still needed or is not held.
    pub(crate) fn return_if_idle(&mut self, cluster: &mut Cluster, ino: InodeId) -> bool {
        let is_idle = self.is_delegation_idle(cluster, ino);
        if is_idle {
            return_through_journal(cluster, ino);
        }
        is_idle
    }

    /// Whether the session holds a write delegation that it neither needs now nor will return with
    /// a commit.
    pub(crate) fn is_delegation_idle(&self, cluster: &Cluster, ino: InodeId) -> bool {
        self.is_delegation_clean(cluster, ino) && !cluster.open_inodes.is_open(ino)
    }

    fn is_delegation_clean(&self, cluster: &Cluster, ino: InodeId) -> bool {
        cluster.has_write_delegation(ino)
            && !self.writeback.dirty.is_dirty(ino)
            && !self.locks.has_unpublished(ino)
            && !cluster.acquisitions.contains(ino)
            && cluster.requests.journal.last_entry_of(ino).is_none()
    }
}

fn return_through_journal(cluster: &mut Cluster, ino: InodeId) {
    cluster.cache.end_directory_delegation(ino);
    cluster.return_via_journal(ino);
    cluster.drop_write_delegation(ino);
}
