//! Handles recalls and other losses of delegations. The session drops the metadata cached under the
//! delegation, invalidates the kernel cache, and reports open inodes to the leader. Files that must
//! be committed first are queued in [`Cluster::write_returns`] for the layer above.
//!
//! A recall spares the kernel's pages if it can; see [`SurvivingData`]. If only the attributes or
//! links of an open file change, the session asks for the delegation on its data with the report of
//! the open. It counts on the grant meanwhile, because the leader admits no change before the
//! acknowledgment, and the acknowledgment waits for the report.

use std::collections::BTreeSet;

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::types::{Attributes, Delegation, FileKind, InodeId, Term};
use dfs_proto::wire::message::{Grant, Recall, Response};

use super::Cluster;
use crate::delegation_policy::DirectoryEvent;
use crate::ids::{InvalidationId, RevocationId};
use crate::interface::{Invalidation, Output};
use crate::metadata::delegations::{PAGES, Retention, VOLATILE};
use crate::metadata::revocations::{Cause, Next, SurvivingData};
use crate::requests::{Completed, RequestPurpose, Target};

impl Cluster {
    /// Handles a recall from the leader of `term`.
    pub(crate) fn on_recall(&mut self, term: Term, number: u64, items: Vec<Recall>) {
        // A non-caching session has no delegations, so a correct leader sends it no recalls.
        if !self.io.config.caches || term < self.requests.session.term || !self.io.is_ready() {
            return;
        }
        let id = self.io.next_id();
        let Some(is_repeat) = self.revocations.begin_recall(id, term, number) else { return };
        self.requests.session.term = term;
        for item in items {
            match item {
                Recall::Inode { ino, keep } => self.revoke_inode(id, ino, keep, is_repeat),
                Recall::Name { directory, name } => {
                    self.policy.on_directory(self.io.now, directory, DirectoryEvent::Disturbed);
                    self.cache.dentries.invalidate(directory, &name);
                    self.cache.dentries.invalidate_listing(directory);
                    self.cache.delegations.mark_entries_changing(directory);
                    // The file's own recall may be late, and its row would restore the entry.
                    if let Some(row) = self.file_pages.find(directory, &name) {
                        self.file_pages.void(row.attributes.ino);
                    }
                    let keep = Delegation::NAMES.with(Delegation::WRITE).with(Delegation::FILES);
                    self.revoke(Some(id), directory, keep.with(Delegation::SEARCH));
                    self.invalidate(Some(id), Invalidation::Name { directory, name });
                }
            }
        }
        self.advance(id);
        self.reclaim();
    }

    /// Handles the recall of one inode. `is_repeat` is set if the leader is repeating a
    /// completed recall.
    fn revoke_inode(&mut self, id: RevocationId, ino: InodeId, keep: Delegation, is_repeat: bool) {
        // Returning a write delegation costs a Raft log entry, so do it only if the cluster may
        // regard this session as the holder. That includes a delegation that a pending request or
        // journal entry is acquiring or returning. An operation that timed out may also have
        // acquired one without the session knowing. The leader then repeats the recall, which sets
        // `is_repeat`.
        let state = self.write_state(ino);
        let may_write = self.cache.delegations.holds_write(ino)
            || state.is_requested
            || state.is_return_sent
            || self.requests.is_creating()
            || self.requests.journal.last_entry_of(ino).is_some();
        let returns_write = !keep.contains(Delegation::WRITE) && (may_write || is_repeat);
        if returns_write || !keep.contains(Delegation::NAMES) {
            self.policy.on_directory(self.io.now, ino, DirectoryEvent::Disturbed);
        }
        // Another session is about to change the inode. If its only path leads through a directory
        // delegated to this session, the other session used a file handle, and may add a hard link.
        // This session could then no longer track the link count, so it gives up the directory's
        // delegation too.
        if !keep.contains(Delegation::READ) {
            self.write_returns.extend(self.cache.delegated_dirs.parent(ino));
            self.cache.charge_recall(ino);
            self.file_pages.void(ino);
        }
        let data = self.surviving_data(ino, keep, returns_write);
        let keep = if keep.contains(Delegation::READ) {
            keep.with(Delegation::DATA)
        } else if data == Some(SurvivingData::Delegated) {
            self.cache
                .delegations
                .grant(Grant { ino, delegation: Delegation::DATA }, Retention::Normal);
            self.revocations.data_requests.entry(ino).or_default().push(id);
            // Otherwise `revoke` reports the open.
            if !self.open_inodes.is_unreported(ino) {
                self.revocations.await_open_report(Some(id), ino);
                self.report_open(ino);
            }
            keep
        } else {
            keep.without(Delegation::DATA)
        };
        let lost = self.revoke(Some(id), ino, keep.with(Delegation::WRITE));
        // A writer's cached entries lack its local changes.
        if lost.contains(Delegation::NAMES) && !may_write {
            self.cache.keep_names(ino);
        }
        if lost.intersects(Delegation::NAMES.with(Delegation::SEARCH)) {
            self.cache.delegations.kept_names.on_recalled(self.io.now, ino);
        }
        // Cached data stays valid if the other client only reads and this one had no write
        // delegation.
        if returns_write || !keep.contains(Delegation::READ) {
            let invalidation = self.invalidate(Some(id), Invalidation::Inode { ino });
            self.revocations.surviving_data.extend(data.map(|data| (invalidation, data)));
        }
        // Also invalidate if an earlier invalidation is still pending. The kernel may then still
        // cache the directory's entries, although `lost` omits the delegation because the session
        // has already dropped it.
        if !keep.contains(Delegation::NAMES)
            && (lost.intersects(Delegation::NAMES) || self.revocations.is_invalidating_entries(ino))
        {
            self.cache.dentries.invalidate_directory(ino);
            self.invalidate(Some(id), Invalidation::Names { directory: ino });
        }
        if returns_write {
            self.revocations.await_write_return(id, ino);
            if self.io.config.writeback && !self.cache.delegated_dirs.contains(ino) {
                self.policy.on_file_recalled(self.io.now, ino, keep);
            }
        }
    }

    /// Whether the file's pages can survive a recall that is about to leave `keep`.
    fn surviving_data(
        &self,
        ino: InodeId,
        keep: Delegation,
        returns_write: bool,
    ) -> Option<SurvivingData> {
        let delegations = &self.cache.delegations;
        let held = delegations.held(ino);
        let stays_delegated = if keep.contains(Delegation::READ) {
            held.contains(Delegation::READ)
        } else {
            keep.contains(Delegation::DATA)
                && held.intersects(PAGES)
                && PAGES.contains(held)
                && self.open_inodes.is_open(ino)
        };
        if stays_delegated
            && delegations.covered_by(ino).is_none()
            && !delegations.is_returning(ino)
        {
            return Some(SurvivingData::Delegated);
        }
        // The version does not describe buffered changes.
        let attributes = delegations.cached_attributes(ino).filter(|_| !returns_write)?;
        (attributes.kind == FileKind::File)
            .then_some(SurvivingData::AtVersion(attributes.data_version))
    }

    /// Observes a completed request. If it was to obtain the delegation on a file's data and has
    /// not, the pages must be dropped before the recall is acknowledged.
    pub(super) fn settle_data_request(&mut self, completed: &Completed) {
        let RequestPurpose::ReportOpen(ino) = completed.purpose else { return };
        let Some(revocations) = self.revocations.data_requests.remove(&ino) else { return };
        if !matches!(&completed.result, Ok(Response::QueryReply { grants, .. })
            if completed.is_current && self.cache.is_granted(grants, ino, Delegation::DATA))
        {
            self.cache.delegations.revoke(ino, Delegation(!Delegation::DATA.0));
            for id in revocations {
                self.invalidate(Some(id), Invalidation::Inode { ino });
            }
        }
    }

    /// Whether a delegation keeps the inode from being deleted. The leader recalls all of them
    /// before it removes the last link, but two concurrent unlinks may both spare the data.
    fn is_protected(&self, ino: InodeId) -> bool {
        !Delegation::DATA.contains(self.cache.delegations.held(ino))
    }

    /// Removes all delegations on the inode except `keep`, and returns the removed ones. If none
    /// remains and the inode is open, reports the open and makes the revocation wait for that.
    pub(super) fn revoke(
        &mut self,
        revocation: Option<RevocationId>,
        ino: InodeId,
        keep: Delegation,
    ) -> Delegation {
        if !keep.contains(Delegation::FILES) {
            self.drop_covered_files(revocation, ino);
        }
        let covered_by = self.cache.delegations.cover_of(ino);
        let lost = self.cache.delegations.revoke(ino, keep);
        if let (Some(cover), Some(id)) = (covered_by, revocation) {
            self.covering.on_revoking(cover, ino, id);
            if self.io.has_injected_bug(InjectedBug::CoveredOpenUnreported) {
                return lost;
            }
        }
        if self.is_protected(ino) {
            return lost;
        }
        if self.open_inodes.is_unreported(ino) {
            self.revocations.await_open_report(revocation, ino);
            self.report_open(ino);
        } else if self.open_inodes.is_closed(ino) {
            self.report_soon(ino);
        }
        lost
    }

    /// Drops everything that is cached under the directory's `FILES` delegation. That includes the
    /// files of earlier revocations, for which this one would not wait otherwise.
    fn drop_covered_files(&mut self, revocation: Option<RevocationId>, directory: InodeId) {
        self.file_pages.remove_directory(directory);
        let files = self.cache.delegations.covered_in(directory);
        for ino in BTreeSet::from_iter(files.chain(self.covering.revoking_in(directory))) {
            self.drop_delegations(revocation, ino, Delegation::READ);
        }
    }

    /// Requests a kernel cache invalidation, which the revocation (if any) waits for.
    pub(crate) fn invalidate(
        &mut self,
        revocation: Option<RevocationId>,
        what: Invalidation,
    ) -> InvalidationId {
        let id = self.io.next_id();
        self.revocations.await_invalidation(revocation, id, &what);
        self.io.output(Output::Invalidate { id: id.0, what });
        id
    }

    /// Handles the acknowledgment of an invalidation.
    pub(crate) fn on_invalidated(&mut self, id: InvalidationId) {
        if let Some(revocation) = self.revocations.on_invalidated(id) {
            self.advance(revocation);
        }
    }

    /// Takes the next step of a revocation, if it no longer waits for anything.
    pub(super) fn advance(&mut self, revocation: RevocationId) {
        match self
            .revocations
            .next(revocation, self.io.has_injected_bug(InjectedBug::RecallObeyedEarly))
        {
            Next::Wait => {}
            Next::ReturnWrite(inos) => self.write_returns.extend(inos),
            Next::Report(request) => {
                self.send_request(request, Target::Leader, RequestPurpose::Revocation(revocation))
            }
            Next::End => self.on_revoked(revocation),
            Next::ProcessBatchReply => {
                self.on_revoked(revocation);
                self.batch_reply_due = true;
            }
        }
    }

    /// Cleans up after a finished revocation.
    pub(crate) fn on_revoked(&mut self, revocation: RevocationId) {
        self.covering.on_revoked(revocation);
        for (ino, _) in self.revocations.end(revocation) {
            self.cache.delegations.end_return(ino);
        }
    }

    /// Handles the inodes created by an applied journal batch.
    ///
    /// The reply usually grants read delegations on the new inodes, so the kernel may keep them
    /// cached. An inode without a grant must be invalidated before further requests let other
    /// sessions change the inode.
    ///
    /// Returns true if invalidations are needed. The caller must then not process the reply until
    /// [`Cluster::batch_reply_due`] is set.
    pub(crate) fn on_batch_applied(&mut self, created: Vec<(InodeId, FileKind)>) -> bool {
        let delegations = &mut self.cache.delegations;
        // A grant clears the "new" mark, so inodes that still have it got no delegation. Unlinked
        // ones may stay cached, because no other session can reach them.
        let not_granted = created.into_iter().filter(|(ino, _)| {
            let has_name = |attrs: &Attributes| attrs.links > 0;
            delegations.clear_new(*ino) && delegations.cached_attributes(*ino).is_none_or(has_name)
        });
        let not_granted: Vec<(InodeId, FileKind)> = not_granted.collect();
        if not_granted.is_empty() {
            return false;
        }
        let id = self.io.next_id();
        self.revocations.begin(id, Cause::NotGranted);
        for (ino, kind) in not_granted {
            self.invalidate(Some(id), Invalidation::Inode { ino });
            // Invalidate the entries even if the directory's write delegation has been returned
            // since. The kernel may still cache entries that were created under that delegation.
            if kind == FileKind::Directory {
                self.invalidate(Some(id), Invalidation::Names { directory: ino });
            }
        }
        self.advance(id);
        true
    }

    /// Called after an attempt to return a write delegation. `was_returned` means that the return
    /// is in the log. Otherwise there was no reply, and the leader will repeat the recall.
    pub(crate) fn on_write_returned(&mut self, ino: InodeId, was_returned: bool) {
        if was_returned {
            self.drop_write_delegation(ino);
        }
        // If no delegation is left to protect an open inode from deletion, the recall must also
        // wait until the open has been reported to the leader.
        let reports_open = !self.is_protected(ino) && self.open_inodes.is_unreported(ino);
        for id in self.revocations.on_write_returned(ino, reports_open) {
            if was_returned {
                self.advance(id)
            } else {
                if self.cache.delegations.holds_write(ino) {
                    self.revocations.on_return_failed(id, ino);
                }
                self.on_revoked(id)
            }
        }
    }

    /// Drops the inode's write delegation from the local table.
    pub(crate) fn drop_write_delegation(&mut self, ino: InodeId) {
        self.revocations.forget_failed(ino);
        self.revoke(None, ino, VOLATILE);
    }

    /// Drops idle write delegations that the cluster has revoked, and everything cached under them.
    pub(crate) fn drop_revoked(&mut self, inos: impl IntoIterator<Item = InodeId>) {
        for ino in inos {
            // As in `revoke_inode`, another session may have added a hard link.
            self.write_returns.extend(self.cache.delegated_dirs.parent(ino));
            self.cache.end_directory_delegation(ino);
            self.drop_write_delegation(ino);
        }
        self.void_delegations();
    }

    /// Gives up the least recently used delegations if the session is over its limit, or else those
    /// on deleted inodes. Returns whether it gave up any.
    pub(crate) fn return_surplus(&mut self) -> bool {
        let is_open = |ino| self.open_inodes.is_open(ino);
        let mut surplus = self.cache.delegations.surplus(limits::CLIENT_GIVE_UP_MAX, is_open);
        if surplus.is_empty() {
            surplus = self.cache.delegations.take_deleted(limits::CLIENT_GIVE_UP_MAX, is_open);
        }
        if surplus.is_empty() {
            return false;
        }
        let id = self.io.next_id();
        let granted =
            surplus.iter().map(|&(ino, delegation)| match self.cache.delegations.covered_by(ino) {
                Some(_) => (ino, Delegation::NONE),
                None => (ino, delegation),
            });
        self.revocations.begin(id, Cause::Surplus(granted.collect()));
        for (ino, delegations) in surplus {
            self.cache.delegations.begin_return(ino);
            self.drop_delegations(Some(id), ino, delegations);
        }
        self.advance(id);
        true
    }

    /// Drops all `READ` and `NAMES` delegations and reports all open inodes again. Called after the
    /// lease has expired, when the leader has canceled those delegations or may have done so.
    pub(super) fn void_delegations(&mut self) {
        self.cache.dentries.clear();
        self.file_pages.clear();
        let lost = self.cache.delegations.void();
        tracing::info!(inodes = lost.len(), "dropped cached metadata: no contact with the leader");
        self.reclaim_again();
        for (ino, delegations) in lost {
            self.drop_delegations(None, ino, delegations);
        }
    }

    /// Removes all delegations on the inode except `WRITE`, and invalidates the kernel's data
    /// covered by `delegations`.
    pub(super) fn drop_delegations(
        &mut self,
        revocation: Option<RevocationId>,
        ino: InodeId,
        delegations: Delegation,
    ) {
        self.revoke(revocation, ino, Delegation::WRITE);
        if delegations.intersects(PAGES) {
            self.invalidate(revocation, Invalidation::Inode { ino });
        }
        if delegations.contains(Delegation::NAMES) {
            self.cache.dentries.invalidate_directory(ino);
            self.invalidate(revocation, Invalidation::Names { directory: ino });
        }
    }
}
