//! Reports opens and closes to the leader, so that it keeps unlinked files for as long as they are
//! open (see [`crate::metadata::open_inodes`]). Also runs the *reclaim*, in which the session sends
//! its open inodes and read delegations to a new leader (see [`crate::metadata::reclaim`]).

use std::collections::BTreeSet;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{Op, OpReply, Query};
use dfs_proto::wire::pipelining::SentCommit;

use super::Cluster;
use crate::ids::CallId;
use crate::metadata::dentries::Entry;
use crate::metadata::open_inodes::{AwaitingReports, ReportedToLeader};
use crate::requests::{Body, Completed, RequestPurpose};

/// Maximum number of background reports in flight. An exiting process may close thousands of files.
const REPORTS_MAX: usize = 64;

fn is_transient(failure: Status) -> bool {
    matches!(failure, Status::TimedOut | Status::Unavailable | Status::Busy)
}

impl Cluster {
    /// Opens the inode locally and returns its attributes, provided that a delegation protects it
    /// from deletion.
    pub(crate) fn open(&mut self, ino: InodeId) -> Option<Attributes> {
        // Do not rely on a read delegation during a reclaim, which would not list this open. If the
        // reclaim takes too long, the leader cancels the session's read delegations without a
        // recall. The leader could then delete the inode without ever learning of the open.
        if self.reclaim.is_in_progress() && !self.cache.delegations.holds_write(ino) {
            return None;
        }
        let attributes = self.attributes(ino).filter(|attrs| attrs.links > 0)?;
        self.open_inodes.open(ino, ReportedToLeader::No);
        Some(attributes)
    }

    /// Records an open unconditionally, and reports it in the background if the leader must know.
    pub(crate) fn hold(&mut self, ino: InodeId) {
        if self.open(ino).is_none() {
            self.open_inodes.open(ino, ReportedToLeader::No);
            self.report_soon(ino);
        }
    }

    /// Records the last close of an inode.
    pub(crate) fn close(&mut self, ino: InodeId) {
        if self.open_inodes.reported(ino) == ReportedToLeader::No {
            return self.open_inodes.close(ino);
        }
        self.open_inodes.close_later(ino);
        let has_name = self.attributes(ino).is_some_and(|attrs| attrs.links > 0);
        // The leader would not know whom to recall for the close of a file in a removed fork.
        let is_covered = self.cache.delegations.covered_by(ino).is_some();
        if !has_name || is_covered || self.reclaim.is_in_progress() {
            self.report_soon(ino);
        }
    }

    /// Records the opens that a completed request registered with the leader.
    pub(super) fn note_opened(&mut self, Completed { body, result, purpose, .. }: &Completed) {
        match (body, result) {
            (Body::Plain(Request::Query(Query::Open { ino, sequence })), Ok(_)) => {
                self.open_inodes.on_reported(*ino, *sequence)
            }
            (Body::Op(op), Ok(Response::OpReply { replied, .. })) => {
                let OpReply::Entry { attributes, created, .. } = replied else { return };
                // An open by `Create` has no sequence number. If the file already existed, an
                // earlier close may still be in flight and cancel this open at the leader. The open
                // therefore counts as reported only for a new file.
                let reported =
                    if *created { ReportedToLeader::Yes } else { ReportedToLeader::Maybe };
                if let Op::Create { keep_open: true, .. } | Op::StageFile(_) | Op::StageTree = op {
                    self.open_inodes.open(attributes.ino, reported);
                } else if *purpose == RequestPurpose::Cancel {
                    // The call was abandoned, so the application will never close the file. Report
                    // the inode's actual state to the leader.
                    self.report_soon(attributes.ino);
                }
            }
            _ => {}
        }
    }

    /// Queues a background report of whether the inode is open.
    pub(super) fn report_soon(&mut self, ino: InodeId) {
        self.open_inodes.due.insert(ino);
        self.reclaim.note_released(ino);
        self.send_reports();
    }

    fn send_reports(&mut self) {
        while self.open_inodes.reporting < REPORTS_MAX
            && let Some(ino) = self.open_inodes.due.pop_first()
        {
            self.open_inodes.reporting += 1;
            let query = self.open_inodes.report(ino);
            self.query(query, RequestPurpose::Report(ino));
        }
    }

    /// Handles the result of a background report.
    pub(crate) fn on_reported(&mut self, ino: InodeId, result: Result<Response, Status>) {
        self.open_inodes.reporting -= 1;
        // Retry. Without the report, an open file would be freed on unlink, or a deleted one would
        // hold its space until the session ends.
        if result.is_err_and(is_transient) {
            self.open_inodes.due.insert(ino);
        }
        self.send_reports();
    }

    /// Sends a call's operation. If it unlinks an open file, reports the open first.
    pub(crate) fn send_op_for_call(&mut self, op: Op, call: CallId, after: Option<SentCommit>) {
        let removed = op.footprint().names().find(|dentry| dentry.unlinks_inode()).cloned();
        let entry = removed.map(|dentry| self.cache.peek_entry(dentry.directory, &dentry.name));
        if let Some(Entry::Present(ino)) = entry {
            self.release_before_unlink(ino);
        }
        let inos: BTreeSet<InodeId> = match entry.filter(|_| self.io.config.caches) {
            Some(Entry::Present(ino)) if self.open_inodes.is_unreported(ino) => [ino].into(),
            // The name could refer to any open inode. Report them all, in several rounds if
            // necessary.
            Some(Entry::Unknown) => {
                self.open_inodes.unreported().take(limits::RECLAIM_ITEMS_MAX).collect()
            }
            _ => return self.send_op_after(op, after, RequestPurpose::Call(call)),
        };
        if inos.is_empty() {
            return self.send_op_after(op, after, RequestPurpose::Call(call));
        }
        inos.iter().for_each(|ino| self.report_open(*ino));
        let has_more = inos.len() == limits::RECLAIM_ITEMS_MAX;
        self.awaiting_open_reports.push(AwaitingReports { inos, has_more, call, op, after });
    }

    /// Drops the operations of these calls that have not been sent yet.
    pub(crate) fn forget_unsent_ops(&mut self, calls: &BTreeSet<CallId>) {
        self.awaiting_open_reports.retain(|waiting| !calls.contains(&waiting.call));
    }

    /// Releases what the session holds for an inode that is about to lose a link.
    pub(crate) fn release_before_unlink(&mut self, ino: InodeId) {
        let Some(&attributes) = self.cache.delegations.cached_attributes(ino) else { return };
        if attributes.links <= 1 || attributes.kind == FileKind::Directory {
            self.cache.delegations.note_deleted(ino);
        }
        // Send a deferred close now, or the quota would keep counting the file as open.
        if attributes.quota().is_some() {
            self.release_unlinked(&[ino], false);
        }
    }

    /// Sends the deferred closes of unlinked inodes, so that the leader can free their data. If
    /// `has_unknown` is set, an unidentified inode was unlinked too, so all opens and closes are
    /// reported.
    pub(crate) fn release_unlinked(&mut self, unlinked: &[InodeId], has_unknown: bool) {
        let closed = if has_unknown { self.open_inodes.closed() } else { unlinked.to_vec() };
        if has_unknown && self.open_inodes.unreported().next().is_some() {
            self.reclaim_again();
        }
        for ino in closed {
            if self.open_inodes.is_closed(ino) {
                self.report_soon(ino);
            }
        }
    }

    /// Reports an open immediately, because a call or a recall is waiting for it.
    pub(super) fn report_open(&mut self, ino: InodeId) {
        let query = self.open_inodes.report(ino);
        self.query(query, RequestPurpose::ReportOpen(ino));
    }

    /// Handles the result of [`Self::report_open`]. If the report failed, returns the waiting
    /// calls, which must fail too.
    pub(crate) fn on_open_reported(
        &mut self,
        ino: InodeId,
        failure: Option<Status>,
    ) -> Vec<CallId> {
        // Revocations continue even after a failure. A deleted inode needs no protection. After a
        // timeout, the leader has changed or has voided the session's delegations, if it was
        // waiting for them, and the next reclaim lists all open inodes.
        if failure.is_some_and(is_transient) {
            self.report_soon(ino);
        }
        for id in self.revocations.on_open_reported(ino) {
            self.advance(id);
        }
        let is_gone = matches!(failure, Some(Status::Stale | Status::NotFound));
        if is_gone {
            self.open_inodes.note_reported(ino, ReportedToLeader::Yes);
        }
        let has_failed = failure.is_some() && !is_gone;
        let is_due = |waiting: &mut AwaitingReports| {
            waiting.inos.remove(&ino) && (waiting.inos.is_empty() || has_failed)
        };
        let due: Vec<_> = self.awaiting_open_reports.extract_if(.., is_due).collect();
        if has_failed {
            return due.into_iter().map(|waiting| waiting.call).collect();
        }
        for AwaitingReports { has_more, call, op, after, .. } in due {
            if has_more {
                self.send_op_for_call(op, call, after);
            } else {
                self.send_op_after(op, after, RequestPurpose::Call(call));
            }
        }
        Vec::new()
    }

    // --- reclaim

    /// Sends this session's open inodes and delegations to a new leader, if that is due.
    pub(crate) fn reclaim(&mut self) {
        let term = self.requests.session.term;
        if !self.io.is_ready() || !self.reclaim.is_due(term) {
            return;
        }
        if self.cache.delegations.may_be_void(self.io.now, term) {
            // This drops the delegations and restarts the reclaim without them.
            return self.void_delegations();
        }
        self.drop_search_delegations();
        // Write delegations are in the log, so the new leader already knows them.
        let mut delegations = self.cache.delegations.volatile();
        // Include recalled delegations whose data the kernel has not dropped yet. The new leader
        // must recall them again before it allows a change.
        delegations.extend(self.revocations.awaiting_invalidation());
        self.reclaim.begin(term, self.open_inodes.report_all(), delegations);
        self.send_next_slice();
    }

    pub(crate) fn reclaim_again(&mut self) {
        self.reclaim.restart();
        self.reclaim();
    }

    /// Whether a leader has acknowledged a whole reclaim since [`Self::reclaim_again`].
    pub(crate) fn has_reclaimed(&self) -> bool {
        self.reclaim.is_complete()
    }

    fn send_next_slice(&mut self) {
        if let Some(slice) = self.reclaim.next_slice() {
            self.query(slice, RequestPurpose::Reclaim);
        }
    }

    pub(crate) fn on_reclaimed(&mut self, result: Result<Response, Status>) {
        if self.reclaim.on_reply(result.as_ref().ok()) {
            return self.send_next_slice();
        }
        self.open_inodes.due.append(&mut self.reclaim.released);
        self.send_reports();
        if matches!(result, Ok(Response::QueryReply { .. })) {
            self.reclaim();
        }
    }
}
