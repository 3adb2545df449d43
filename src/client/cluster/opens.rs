//! Tells the leader which inodes are open here, see [`crate::client::metadata::open_inodes`]. A new
//! leader also learns which rights the session has, see [`crate::client::metadata::reclaim`].

use crate::client::metadata::open_inodes::{AwaitingReports, ReportedToLeader, UNNUMBERED};
use crate::client::requests::RequestPurpose;
use crate::limits;
use crate::status::Status;
use crate::types::{Attributes, InodeId};
use crate::wire::message::Response;
use crate::wire::namespace::{Op, OpReply, Query};

use super::Cluster;

/// Closed files that a client reports to the leader at a time.
const RELEASES_MAX: usize = 64;

impl Cluster {
    /// Sends an operation of a call. If the operation removes a name of an open file, first tells
    /// the leader that the file is open.
    pub(crate) fn change_for_call(&mut self, op: Op, call: u64) {
        let open = self.unreported_opens(&op);
        if open.is_empty() {
            return self.change(op, RequestPurpose::Call(call));
        }
        for (ino, sequence) in &open {
            self.report_open(*ino, *sequence);
        }
        let has_more = open.len() == limits::RECLAIM_ITEMS_MAX;
        let inos = open.into_iter().map(|(ino, _)| ino).collect();
        self.awaiting_open_reports.push(AwaitingReports { inos, has_more, call, op });
    }

    /// The open inodes of which `op` may remove a name, and of which the leader does not know that
    /// they are open, with the sequence numbers of their opens.
    fn unreported_opens(&mut self, op: &Op) -> Vec<(InodeId, u64)> {
        let footprint = op.footprint();
        let removed = footprint.names().find(|named| named.unlinks_inode());
        let Some(named) = removed.filter(|_| self.io.config.caches) else { return Vec::new() };
        self.open_inodes.unreported_with_name(self.cache.names.entry(named.directory, &named.name))
    }

    /// Called when inodes have lost a name, which may have been their last one. Tells the leader
    /// which of them are closed here, because it would otherwise keep their content. `has_unknown`:
    /// an inode that this session does not know has lost a name too. It may be any inode, so the
    /// leader is told of all closed and all open ones.
    pub(crate) fn release_unlinked(&mut self, unlinked: &[InodeId], has_unknown: bool) {
        let closed = if has_unknown { self.open_inodes.closed() } else { unlinked.to_vec() };
        if has_unknown && self.open_inodes.has_unreported() {
            self.reclaim_again();
        }
        for ino in closed {
            if let Some(sequence) = self.open_inodes.take_closed(ino) {
                self.release(ino, sequence);
            }
        }
    }

    /// Records an open without a message to the leader, if a right protects the inode from
    /// deletion. Returns its attributes.
    pub(crate) fn open(&mut self, ino: InodeId, sequence: u64) -> Option<Attributes> {
        // A reclaim that is under way does not list this open. If it takes too long, the leader
        // voids all rights but `WRITE`, and would not know that the inode is open.
        if self.reclaim.is_under_way() && !self.cache.rights.is_writer(ino) {
            return None;
        }
        let attributes = self.cache.attributes(self.io.now, ino).filter(|known| known.links > 0)?;
        self.open_inodes.open(ino, sequence, ReportedToLeader::No);
        Some(attributes)
    }

    /// Records a close. Returns whether the caller has to report it to the leader now.
    pub(crate) fn close(&mut self, ino: InodeId, sequence: u64) -> bool {
        // The caller repeats a close that had no answer, and has opened the inode again since. The
        // leader may not know of the first close. So the client has to report the next one.
        if self.open_inodes.was_opened_after(ino, sequence) {
            self.open_inodes.note_reported(ino, ReportedToLeader::Maybe);
            return false;
        }
        if self.io.config.caches {
            if self.open_inodes.is_open(ino)
                && self.open_inodes.reported(ino) == ReportedToLeader::No
            {
                self.open_inodes.close(ino);
                return false;
            }
            let known = self.cache.attributes(self.io.now, ino);
            if known.is_some_and(|known| known.links > 0) && !self.reclaim.is_under_way() {
                self.open_inodes.close_later(ino, sequence);
                return false;
            }
        }
        // From now on, a reclaim must not list this inode. A reclaim that is under way may have
        // listed it already.
        self.open_inodes.close(ino);
        self.reclaim.note_released(ino, sequence);
        true
    }

    pub(super) fn report_open(&mut self, ino: InodeId, sequence: u64) {
        self.open_inodes.note_reported(ino, ReportedToLeader::Maybe);
        let query = Query::Open { ino, sequence };
        self.query(query, RequestPurpose::ReportOpen(ino, sequence));
    }

    /// Called when the leader has answered the report that the inode is open, or could not be
    /// reached. Returns the calls that fail because of that.
    pub(crate) fn on_open_reported(
        &mut self,
        (ino, sequence): (InodeId, u64),
        result: Result<Response, Status>,
    ) -> Vec<(u64, Status)> {
        // If the inode was closed and opened again since, the leader may know only of the close.
        if result.is_ok() && !self.open_inodes.was_opened_after(ino, sequence) {
            self.open_inodes.note_reported(ino, ReportedToLeader::Yes);
        }
        // The revocations need not wait any longer. An inode that is gone needs no protection. If
        // no answer came, there is no leader, and the next one is told of all open inodes.
        for id in self.revocations.on_open_reported(ino) {
            self.advance(id);
        }
        let is_gone = matches!(result, Err(Status::Stale | Status::NotFound));
        if is_gone {
            self.open_inodes.note_reported(ino, ReportedToLeader::Yes);
        }
        let failure = result.err().filter(|_| !is_gone);
        let is_due = |waiting: &mut AwaitingReports| {
            waiting.inos.remove(&ino) && (waiting.inos.is_empty() || failure.is_some())
        };
        let due: Vec<_> = self.awaiting_open_reports.extract_if(.., is_due).collect();
        if let Some(status) = failure {
            return due.into_iter().map(|waiting| (waiting.call, status)).collect();
        }
        for AwaitingReports { has_more, call, op, .. } in due {
            if has_more {
                self.change_for_call(op, call);
            } else {
                self.change(op, RequestPurpose::Call(call));
            }
        }
        Vec::new()
    }

    /// Tells the leader that an inode is closed. Sends only a few such reports at a time.
    pub(super) fn release(&mut self, ino: InodeId, sequence: u64) {
        self.reclaim.note_released(ino, sequence);
        self.releases.push_back((ino, sequence));
        self.release_more();
    }

    fn release_more(&mut self) {
        while self.releasing < RELEASES_MAX {
            let Some((ino, sequence)) = self.releases.pop_front() else { return };
            self.releasing += 1;
            let query = Query::Release { ino, sequence };
            self.query(query, RequestPurpose::Release(ino, sequence));
        }
    }

    pub(crate) fn on_released(
        &mut self,
        (ino, sequence): (InodeId, u64),
        result: Result<Response, Status>,
    ) {
        self.releasing -= 1;
        if matches!(result, Err(Status::TimedOut | Status::Unavailable | Status::Busy)) {
            // A lost release would keep the space of a deleted file until the session ends.
            self.releases.push_back((ino, sequence));
        }
        self.release_more();
    }

    /// Called when the cluster has told what became of an operation that a call had given up. If it
    /// has opened a file, the leader counts that as open, although the program did not get it.
    pub(crate) fn on_withdrawn(&mut self, result: Result<Response, Status>) {
        let Ok(Response::OpReply { replied: OpReply::Entry { attributes, .. }, .. }) = result
        else {
            return;
        };
        let ino = attributes.ino;
        if self.open_inodes.is_open(ino) {
            // Another call has opened the file. Now the leader must be told of the close.
            self.open_inodes.note_reported(ino, ReportedToLeader::Maybe);
        } else {
            let sequence = self.open_inodes.take_closed(ino).unwrap_or(UNNUMBERED);
            self.release(ino, sequence);
        }
    }

    // --- reclaim: reporting to a new leader

    /// Tells a new leader which inodes are open here and which rights this session has.
    pub(crate) fn reclaim(&mut self) {
        let term = self.requests.session.term;
        if !self.io.is_ready() || !self.reclaim.is_due(term) {
            return;
        }
        if self.cache.rights.are_doubtful(self.io.now, term) {
            // This drops the doubtful rights and begins the reclaim again without them.
            return self.void_rights();
        }
        // Not the `WRITE` rights: they are in the log, so the new leader knows them.
        let mut rights = self.cache.rights.volatile();
        // The caches above still use these, so the new leader has to recall them again.
        rights.extend(self.revocations.not_dropped());
        self.reclaim.begin(term, self.open_inodes.report_all(), rights);
        self.send_next_slice();
    }

    pub(super) fn reclaim_again(&mut self) {
        self.reclaim.restart();
        self.reclaim();
    }

    fn send_next_slice(&mut self) {
        if let Some(slice) = self.reclaim.next_slice() {
            self.query(slice, RequestPurpose::Reclaim);
        }
    }

    pub(crate) fn on_reclaimed(&mut self, result: Result<Response, Status>) {
        if self.reclaim.on_answer(result.as_ref().ok()) {
            return self.send_next_slice();
        }
        for (ino, sequence) in self.reclaim.take_released() {
            self.release(ino, sequence);
        }
        if matches!(result, Ok(Response::QueryReply { .. })) {
            self.reclaim();
        }
    }
}
