//! The metadata that this session caches, the rights that allow it, and the inodes that are open.
//!
//! The leader grants rights with its answers and takes them back with recalls. When the session
//! loses a right, this module drops the metadata that was cached under it, makes the caches above
//! the client (in a mount, those of the kernel) do the same, and reports open inodes to the leader.
//! If a file has to be committed first, the core does that ([`Metadata::poll_write_return`]).

mod acquire;
mod acquisitions;
pub(crate) mod cache;
pub(crate) mod changes;
pub(crate) mod layouts;
pub(crate) mod names;
mod next_inodes;
pub(crate) mod open_inodes;
pub(crate) mod owned;
mod reclaim;
mod revocations;
pub(crate) mod rights;
mod rights_ahead;
pub(crate) mod takeovers;

use std::collections::VecDeque;

use crate::client::config::Sabotage;
use crate::client::interface::{Invalidation, Output};
use crate::client::io::Io;
use crate::client::requests::{Body, Completed, RequestPurpose, Requests, Target};
use crate::level::Needs;
use crate::limits;
use crate::status::Status;
use crate::types::{Attributes, FileKind, InodeId, ROOT, Rights, Term};
use crate::wire::message::{Recall, Request, Response};
use crate::wire::namespace::{Op, OpReply, Query, QueryReply};

use acquisitions::Acquisitions;
use cache::{MetadataCache, attributes_in};
use changes::{removed_name, unlinked_by};
use layouts::Layouts;
use open_inodes::{AwaitingReports, OpenInodes, ReportedToLeader, UNNUMBERED};
use reclaim::Reclaim;
use revocations::{Cause, Next, Revocations};
use rights_ahead::RightsAhead;
use takeovers::Takeovers;

/// Closed files that a client reports to the leader at a time.
const RELEASES_MAX: usize = 64;

/// The metadata, rights and open inodes of one session.
pub(crate) struct Metadata {
    pub(crate) cache: MetadataCache,
    pub(crate) layouts: Layouts,
    pub(crate) open_inodes: OpenInodes,
    revocations: Revocations,
    reclaim: Reclaim,
    /// Decides on which inodes this session requests the `WRITE` right, and when.
    acquisitions: Acquisitions,
    pub(crate) takeovers: Takeovers,
    pub(crate) ahead: RightsAhead,
    /// Closed inodes to report to the leader, with the sequence number of the close.
    releases: VecDeque<(InodeId, u64)>,
    /// Number of such reports that are not answered yet.
    releasing: usize,
    awaiting_open_reports: Vec<AwaitingReports>,
    /// Files to commit, after which their `WRITE` right is returned.
    write_returns: VecDeque<InodeId>,
    /// Whether the last renewal prolonged the `READ` and `NAMES` rights.
    prolonged: bool,
    /// Whether a barrier is under way: an operation without effect. Once it is answered, the
    /// cluster refuses all operations that this client has given up before.
    barrier: bool,
    /// Whether the answer to a batch of the journal may be processed now, after it has waited for
    /// the caches above to drop new inodes.
    batch_answer_due: bool,
}

impl Metadata {
    /// `bytes_max` limits the cached names, and separately the cached layouts.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Metadata {
            cache: MetadataCache::new(bytes_max),
            layouts: Layouts::new(bytes_max),
            open_inodes: OpenInodes::default(),
            revocations: Revocations::default(),
            reclaim: Reclaim::default(),
            acquisitions: Acquisitions::default(),
            takeovers: Takeovers::default(),
            ahead: RightsAhead::default(),
            releases: VecDeque::new(),
            releasing: 0,
            awaiting_open_reports: Vec::new(),
            write_returns: VecDeque::new(),
            prolonged: true,
            barrier: false,
            batch_answer_due: false,
        }
    }

    /// The answer from the cache, if it is known and may be used. It does not include uncommitted
    /// writes.
    pub(crate) fn answer(&mut self, io: &Io, query: &Query) -> Option<Result<QueryReply, Status>> {
        if !io.config.caches || !io.is_ready() {
            return None;
        }
        self.cache.answer(io.now, query)
    }

    // --- changes

    /// Sends an operation that changes the tree.
    pub(crate) fn change(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        op: Op,
        purpose: RequestPurpose,
    ) {
        let touched = io.config.caches.then(|| self.cache.begin_change(io.now, &op));
        requests.change(io, op, touched, purpose);
    }

    /// Sends an operation of a call. If the operation removes a name of an open file, first tells
    /// the leader that the file is open.
    pub(crate) fn change_for_call(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        op: Op,
        call: u64,
    ) {
        let open = self.unreported_opens(io, &op);
        if open.is_empty() {
            return self.change(io, requests, op, RequestPurpose::Call(call));
        }
        for (ino, sequence) in &open {
            self.report_open(io, requests, *ino, *sequence);
        }
        let has_more = open.len() == limits::RECLAIM_ITEMS_MAX;
        let inos = open.into_iter().map(|(ino, _)| ino).collect();
        self.awaiting_open_reports.push(AwaitingReports { inos, has_more, call, op });
    }

    /// The open inodes of which `op` may remove a name, and of which the leader does not know that
    /// they are open, with the sequence numbers of their opens.
    fn unreported_opens(&mut self, io: &Io, op: &Op) -> Vec<(InodeId, u64)> {
        let Some((directory, name)) = removed_name(op).filter(|_| io.config.caches) else {
            return Vec::new();
        };
        self.open_inodes.unreported_with_name(self.cache.names.entry(directory, name))
    }

    /// Called when a request has ended. Caches what the answer contains. Returns the inodes that
    /// lost a name through the request.
    pub(crate) fn on_completed(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        completed: &mut Completed,
    ) -> Vec<InodeId> {
        self.cache.learn_replicas(completed);
        if !io.config.caches {
            return Vec::new();
        }
        if let Ok(response) = &mut completed.result {
            self.add_unreported(io, requests, response);
        }
        match &completed.result {
            Ok(Response::Renewed { term, era, rights_max, .. }) if completed.is_current => {
                self.cache.rights.set_inodes_max(*rights_max);
                if self.cache.rights.on_renewed(completed.sent, *term, *era) {
                    self.void_rights(io, requests);
                }
                self.prolonged = *era != 0; // era 0: the leader has not prolonged them
            }
            Ok(response) if completed.is_current => self.cache.on_answer(&completed.body, response),
            _ => {}
        }
        self.layouts.learn_commits(completed);
        let (Body::Op(op), Some(mut touched)) = (&completed.body, completed.touched.take()) else {
            return Vec::new();
        };
        let was_applied = matches!(completed.result, Ok(Response::OpReply { .. }));
        if was_applied && self.cache.has_replaced_nothing(op, &touched, completed) {
            touched.has_unknown_inode = false;
        }
        let (unlinked, has_unknown) =
            if was_applied { unlinked_by(op, &touched) } else { (Vec::new(), false) };
        // It is uncertain whether the session still has `WRITE` on this file.
        if let Some(ino) = self.cache.end_change(op, touched, completed) {
            self.change(io, requests, Op::ReturnWrite { ino }, RequestPurpose::ReturnWrite(ino));
        }
        if let Op::AcquireWrites(Needs(inos)) = op {
            self.return_doubtful(io, requests, inos, completed);
        }
        self.release_unlinked(io, requests, &unlinked, has_unknown);
        if let (Op::Create { parent, .. }, true) = (op, was_applied) {
            self.on_name_added(io, requests, *parent);
        }
        unlinked
    }

    /// Adds the changes that this session has carried out by itself to an answer of the leader,
    /// which does not know them yet.
    fn add_unreported(&self, io: &Io, requests: &mut Requests, response: &mut Response) {
        for answered in attributes_in(response) {
            if !requests.add_unreported(io.now, answered) {
                continue;
            }
            answered.links = self.cache.owned.links(answered.ino).unwrap_or(answered.links);
            // The versions alone do not tell which attributes are newer, because a commit of bytes
            // may have changed the inode too.
            if let Some(cached) = self.cache.rights.cached_attributes(answered.ino) {
                answered.version = answered.version.max(cached.version);
                answered.data_version = answered.data_version.max(cached.data_version);
            }
        }
    }

    /// Called when inodes have lost a name, which may have been their last one. Tells the leader
    /// which of them are closed here, because it would otherwise keep their content. `has_unknown`:
    /// an inode that this session does not know has lost a name too. It may be any inode, so the
    /// leader is told of all closed and all open ones.
    pub(crate) fn release_unlinked(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        unlinked: &[InodeId],
        has_unknown: bool,
    ) {
        let closed = if has_unknown { self.open_inodes.closed() } else { unlinked.to_vec() };
        if has_unknown && self.open_inodes.has_unreported() {
            self.reclaim_again(io, requests);
        }
        for ino in closed {
            if let Some(sequence) = self.open_inodes.take_closed(ino) {
                self.release(io, requests, ino, sequence);
            }
        }
    }

    // --- open inodes

    /// Records an open without a message to the leader, if a right protects the inode from
    /// deletion. Returns its attributes.
    pub(crate) fn open(&mut self, io: &Io, ino: InodeId, sequence: u64) -> Option<Attributes> {
        // A reclaim that is under way does not list this open. If it takes too long, the leader
        // voids all rights but `WRITE`, and would not know that the inode is open.
        if self.reclaim.is_under_way() && !self.cache.rights.held(ino).contains(Rights::WRITE) {
            return None;
        }
        let attributes = self.cache.attributes(io.now, ino).filter(|known| known.links > 0)?;
        self.open_inodes.open(ino, sequence, ReportedToLeader::No);
        Some(attributes)
    }

    /// Records a close. Returns whether the caller has to report it to the leader now.
    pub(crate) fn close(&mut self, io: &Io, ino: InodeId, sequence: u64) -> bool {
        // The caller repeats a close that had no answer, and has opened the inode again since. The
        // leader may not know of the first close. So the client has to report the next one.
        if self.open_inodes.was_opened_after(ino, sequence) {
            self.open_inodes.note_reported(ino, ReportedToLeader::Maybe);
            return false;
        }
        if io.config.caches {
            if self.open_inodes.is_open(ino)
                && self.open_inodes.reported(ino) == ReportedToLeader::No
            {
                self.open_inodes.close(ino);
                return false;
            }
            let known = self.cache.attributes(io.now, ino);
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

    fn report_open(&mut self, io: &mut Io, requests: &mut Requests, ino: InodeId, sequence: u64) {
        self.open_inodes.note_reported(ino, ReportedToLeader::Maybe);
        let query = Request::Query(Query::Open { ino, sequence });
        requests.ask(io, query, Target::Leader, RequestPurpose::ReportOpen(ino, sequence));
    }

    /// Called when the leader has answered the report that the inode is open, or could not be
    /// reached. Returns the calls that fail because of that.
    pub(crate) fn on_open_reported(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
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
            self.advance(io, requests, id);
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
                self.change_for_call(io, requests, op, call);
            } else {
                self.change(io, requests, op, RequestPurpose::Call(call));
            }
        }
        Vec::new()
    }

    /// Tells the leader that an inode is closed. Sends only a few such reports at a time.
    fn release(&mut self, io: &mut Io, requests: &mut Requests, ino: InodeId, sequence: u64) {
        self.reclaim.note_released(ino, sequence);
        self.releases.push_back((ino, sequence));
        self.release_more(io, requests);
    }

    fn release_more(&mut self, io: &mut Io, requests: &mut Requests) {
        while self.releasing < RELEASES_MAX {
            let Some((ino, sequence)) = self.releases.pop_front() else { return };
            self.releasing += 1;
            let query = Request::Query(Query::Release { ino, sequence });
            requests.ask(io, query, Target::Leader, RequestPurpose::Release(ino, sequence));
        }
    }

    pub(crate) fn on_released(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        (ino, sequence): (InodeId, u64),
        result: Result<Response, Status>,
    ) {
        self.releasing -= 1;
        if matches!(result, Err(Status::TimedOut | Status::Unavailable | Status::Busy)) {
            // A lost release would keep the space of a deleted file until the session ends.
            self.releases.push_back((ino, sequence));
        }
        self.release_more(io, requests);
    }

    /// Called when the cluster has told what became of an operation that a call had given up. If it
    /// has opened a file, the leader counts that as open, although the program did not get it.
    pub(crate) fn on_withdrawn(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        result: Result<Response, Status>,
    ) {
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
            self.release(io, requests, ino, sequence);
        }
    }

    // --- reclaim: reporting to a new leader

    /// Tells a new leader which inodes are open here and which rights this session has.
    pub(crate) fn reclaim(&mut self, io: &mut Io, requests: &mut Requests) {
        let term = requests.session.term;
        if !io.is_ready() || !self.reclaim.is_due(term) {
            return;
        }
        if self.cache.rights.are_doubtful(io.now, term) {
            // This drops the doubtful rights and begins the reclaim again without them.
            return self.void_rights(io, requests);
        }
        // Not the `WRITE` rights: they are in the log, so the new leader knows them.
        let mut rights = self.cache.rights.volatile();
        // The caches above still use these, so the new leader has to recall them again.
        rights.extend(self.revocations.not_dropped());
        self.reclaim.begin(term, self.open_inodes.report_all(), rights);
        self.send_next_slice(io, requests);
    }

    fn reclaim_again(&mut self, io: &mut Io, requests: &mut Requests) {
        self.reclaim.restart();
        self.reclaim(io, requests);
    }

    fn send_next_slice(&mut self, io: &mut Io, requests: &mut Requests) {
        if let Some(slice) = self.reclaim.next_slice() {
            requests.ask(io, Request::Query(slice), Target::Leader, RequestPurpose::Reclaim);
        }
    }

    pub(crate) fn on_reclaimed(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        result: Result<Response, Status>,
    ) {
        if self.reclaim.on_answer(result.as_ref().ok()) {
            return self.send_next_slice(io, requests);
        }
        for (ino, sequence) in self.reclaim.take_released() {
            self.release(io, requests, ino, sequence);
        }
        if matches!(result, Ok(Response::QueryReply { .. })) {
            self.reclaim(io, requests);
        }
    }

    // --- losing rights

    /// Handles a recall from the leader of `term`.
    pub(crate) fn on_recall(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        (term, number): (Term, u64),
        items: Vec<Recall>,
    ) {
        // A session without caches has no rights, so no honest leader recalls any.
        if !io.config.caches || term < requests.session.term || !io.is_ready() {
            return;
        }
        let id = io.fresh_id();
        let Some(answered_before) = self.revocations.begin_recall(id, term, number) else { return };
        requests.session.term = term;
        for item in items {
            match item {
                Recall::Inode { ino, keep } => {
                    self.revoke_inode(io, requests, id, (ino, keep), answered_before)
                }
                Recall::Name { directory, name } => {
                    self.cache.names.forget(directory, &name);
                    self.cache.names.forget_listing(directory);
                    self.cache.rights.mark_names_changing(directory);
                    let keep = Rights::NAMES.with(Rights::WRITE);
                    self.revoke(io, requests, Some(id), directory, keep);
                    self.invalidate(io, Some(id), Invalidation::Name { directory, name });
                }
            }
        }
        self.advance(io, requests, id);
        self.reclaim(io, requests);
    }

    /// `answered_before`: the leader repeats a recall that this client has already answered.
    fn revoke_inode(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        id: u64,
        (ino, keep): (InodeId, Rights),
        answered_before: bool,
    ) {
        // An abandoned operation may have gained `WRITE` without the knowledge of this client. The
        // leader does know, and repeats the recall. Returning `WRITE` at every recall, although the
        // client most probably does not have it, would cost a log entry each time. A step of the
        // journal may also give the session the right, if it creates the inode, or return it.
        let may_write = self.cache.rights.held(ino).contains(Rights::WRITE)
            || requests.is_acquiring(ino)
            || requests.is_returning(ino)
            || requests.journal.last_step_of(ino).is_some();
        let returns_right = !keep.contains(Rights::WRITE) && (may_write || answered_before);
        // Another session changes an inode that only this one can find by its name. So it has got
        // the inode by a file handle, and may give it a second name. Only the leader knows how many
        // names are left when one is removed, so it has to change names in this directory now.
        if !keep.contains(Rights::READ) {
            self.write_returns.extend(self.cache.owned.parent(ino));
        }
        let lost = self.revoke(io, requests, Some(id), ino, keep.with(Rights::WRITE));
        // Cached data stays valid if the other client only reads and this one did not have `WRITE`.
        if returns_right || !keep.contains(Rights::READ) {
            self.invalidate(io, Some(id), Invalidation::Inode { ino });
        }
        // Rights that are being given up, or that an earlier leader has recalled, are no longer in
        // `lost`. But the caches above may not have dropped their data yet.
        if !keep.contains(Rights::NAMES)
            && (lost.intersects(Rights::NAMES) || self.revocations.is_dropping_names(ino))
        {
            self.cache.names.forget_directory(ino);
            self.invalidate(io, Some(id), Invalidation::Names { directory: ino });
        }
        if returns_right {
            self.revocations.await_write_return(id, ino);
            if io.config.writeback {
                self.acquisitions.on_lost(io.now, ino);
            }
        }
    }

    /// Removes all rights on the inode except `keep`, and returns those that were lost. If no right
    /// is left and the inode is open here, reports the open to the leader, and the revocation waits
    /// for the answer.
    fn revoke(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        revocation: Option<u64>,
        ino: InodeId,
        keep: Rights,
    ) -> Rights {
        let lost = self.cache.rights.revoke(ino, keep);
        // Before the last name of an inode is removed, the leader recalls all rights on it,
        // including `NAMES`. So any right that is left still protects the inode from deletion.
        if !self.cache.rights.held(ino).is_empty() {
            return lost;
        }
        if let Some(sequence) = self.open_inodes.unreported(ino) {
            self.revocations.await_open_report(revocation, ino);
            self.report_open(io, requests, ino, sequence);
        } else if let Some(sequence) = self.open_inodes.take_closed(ino) {
            self.release(io, requests, ino, sequence);
        }
        lost
    }

    /// Makes the caches above drop their data. The revocation, if any, waits until they have.
    pub(crate) fn invalidate(&mut self, io: &mut Io, revocation: Option<u64>, what: Invalidation) {
        let id = io.fresh_id();
        self.revocations.await_invalidation(revocation, id, &what);
        io.output(Output::Invalidate { id, what });
    }

    /// Called when the caches above have dropped the data.
    pub(crate) fn on_invalidated(&mut self, io: &mut Io, requests: &mut Requests, id: u64) {
        if let Some(revocation) = self.revocations.on_invalidated(id) {
            self.advance(io, requests, revocation);
        }
    }

    /// Takes the next step of a revocation, if it no longer waits for anything.
    fn advance(&mut self, io: &mut Io, requests: &mut Requests, revocation: u64) {
        match self.revocations.next(revocation, io.is_sabotaged(Sabotage::RecallObeyedEarly)) {
            Next::Wait => {}
            Next::ReturnWrite(inos) => self.write_returns.extend(inos),
            Next::Report(request) => {
                requests.ask(io, request, Target::Leader, RequestPurpose::Revocation(revocation))
            }
            Next::ProcessBatchAnswer => {
                self.on_revoked(revocation);
                self.batch_answer_due = true;
            }
        }
    }

    /// Called when a revocation is over.
    pub(crate) fn on_revoked(&mut self, revocation: u64) {
        for (ino, _) in self.revocations.end(revocation) {
            self.cache.rights.end_giving_up(ino);
        }
    }

    /// Returns the next file whose `WRITE` right has to be returned. The caller then commits the
    /// file and calls [`Metadata::on_right_returned`].
    pub(crate) fn poll_write_return(&mut self) -> Option<InodeId> {
        self.write_returns.pop_front()
    }

    /// Called when the leader has answered a batch of the journal that created these inodes. The
    /// answer usually grants rights on them, so the caches above may keep them. If it grants no
    /// right on some, the caches above must drop those first: what this session sends after the
    /// answer may let others change them. Then this returns true, and the caller must not process
    /// the answer before [`Metadata::take_batch_answer_due`] returns true.
    pub(crate) fn on_batch_applied(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        created: Vec<(InodeId, FileKind)>,
    ) -> bool {
        let rights = &mut self.cache.rights;
        // An inode counts as new until the leader grants a right on it, so the answer has granted
        // none on those that are still new. Some of these have lost their name since. No other
        // session can find them, so the caches may keep them.
        let not_granted = created.into_iter().filter(|(ino, _)| {
            let has_name = |known: &Attributes| known.links > 0;
            rights.end_newness(*ino) && rights.cached_attributes(*ino).is_none_or(has_name)
        });
        let not_granted: Vec<(InodeId, FileKind)> = not_granted.collect();
        if not_granted.is_empty() {
            return false;
        }
        let id = io.fresh_id();
        self.revocations.begin(id, Cause::NotGranted);
        for (ino, kind) in not_granted {
            self.invalidate(io, Some(id), Invalidation::Inode { ino });
            // Also if the session has returned the directory since: it made names there before.
            if kind == FileKind::Directory {
                self.invalidate(io, Some(id), Invalidation::Names { directory: ino });
            }
        }
        self.advance(io, requests, id);
        true
    }

    /// Returns whether the caches above have dropped the new inodes since the last call, so that
    /// the answer to the batch may be processed.
    pub(crate) fn take_batch_answer_due(&mut self) -> bool {
        std::mem::take(&mut self.batch_answer_due)
    }

    /// Called after an attempt to return `WRITE`. `given_back`: the log has recorded the return.
    /// Otherwise there was no answer, and the leader will repeat the recall.
    pub(crate) fn on_right_returned(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        ino: InodeId,
        given_back: bool,
    ) {
        if given_back {
            self.lose_write(io, requests, ino);
        }
        // If that was the last right, the leader must first know whether the inode is open.
        let reports_open =
            self.cache.rights.held(ino).is_empty() && self.open_inodes.unreported(ino).is_some();
        for id in self.revocations.on_right_returned(ino, reports_open) {
            if given_back { self.advance(io, requests, id) } else { self.on_revoked(id) }
        }
    }

    /// Called when the session no longer has the `WRITE` right on the file.
    pub(crate) fn lose_write(&mut self, io: &mut Io, requests: &mut Requests, ino: InodeId) {
        self.revoke(io, requests, None, ino, Rights::READ.with(Rights::NAMES));
    }

    /// Whether the leader has recalled the `WRITE` right on the file and this session has not
    /// returned it yet.
    pub(crate) fn is_write_recalled(&self, ino: InodeId) -> bool {
        self.revocations.is_returning_write(ino)
    }

    /// The recalls that wait for commits. The caller reports them to the leader, which would
    /// otherwise conclude that this session ignores them.
    pub(crate) fn committing_recalls(
        &self,
        term: Term,
        is_dirty: impl Fn(InodeId) -> bool,
    ) -> Vec<u64> {
        self.revocations.committing(term, is_dirty)
    }

    /// Returns the least recently used rights to the leader if there are more than may be kept.
    /// Returns whether there were.
    pub(crate) fn give_up_surplus(&mut self, io: &mut Io, requests: &mut Requests) -> bool {
        let surplus = self.cache.rights.surplus(limits::CLIENT_GIVE_UP_MAX);
        if surplus.is_empty() {
            return false;
        }
        let id = io.fresh_id();
        self.revocations.begin(id, Cause::Surplus(surplus.clone()));
        for (ino, rights) in surplus {
            self.cache.rights.begin_giving_up(ino);
            self.drop_rights(io, requests, Some(id), ino, rights);
        }
        self.advance(io, requests, id);
        true
    }

    /// Drops all `READ` and `NAMES` rights and reports all open inodes to the leader again. Called
    /// when the leader has voided these rights, or may have, because it received nothing from this
    /// session for too long.
    fn void_rights(&mut self, io: &mut Io, requests: &mut Requests) {
        self.cache.names.clear();
        let lost = self.cache.rights.void();
        tracing::info!(inodes = lost.len(), "dropped cached metadata: no contact with the leader");
        self.reclaim_again(io, requests);
        for (ino, rights) in lost {
            self.drop_rights(io, requests, None, ino, rights);
        }
    }

    /// Removes all rights on the inode except `WRITE`. Makes the caches above drop what they may
    /// have cached under `rights`.
    fn drop_rights(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        revocation: Option<u64>,
        ino: InodeId,
        rights: Rights,
    ) {
        self.revoke(io, requests, revocation, ino, Rights::WRITE);
        if rights.contains(Rights::READ) {
            self.invalidate(io, revocation, Invalidation::Inode { ino });
        }
        if rights.contains(Rights::NAMES) {
            self.cache.names.forget_directory(ino);
            self.invalidate(io, revocation, Invalidation::Names { directory: ino });
        }
    }

    // --- gaining rights

    /// Called when the cluster, not the local writeback, has executed a write, and when a program
    /// wants an exclusive lock that only the cluster can grant. A session that keeps doing so
    /// requests the `WRITE` right on the file. `ino` must not be a directory: with the right on
    /// one, this session would also have to know all its names, see `on_name_added`.
    pub(crate) fn on_written_through(
        &mut self,
        io: &mut Io,
        requests: &mut Requests,
        ino: InodeId,
    ) {
        if !io.config.writeback || self.cache.rights.held(ino).contains(Rights::WRITE) {
            return;
        }
        // If an earlier return of the right is still under way, it might also return the new right.
        if self.acquisitions.on_written(io.now, ino)
            && !self.cache.changes.is_changing_inode(ino)
            && !requests.is_acquiring(ino)
        {
            self.change(io, requests, Op::AcquireWrite { ino }, RequestPurpose::AcquireWrite(ino));
        }
    }

    /// Called when the leader has added a name. A session that keeps making files in a directory
    /// asks for the right to change names there by itself.
    fn on_name_added(&mut self, io: &mut Io, requests: &mut Requests, directory: InodeId) {
        // Every mount needs the names of the root all the time. Operations of this session that are
        // under way, or may still happen, would change names after the leader has listed them.
        if !io.config.writeback
            || directory == ROOT
            || self.cache.rights.held(directory).contains(Rights::WRITE)
            || !self.acquisitions.on_written(io.now, directory)
            || self.cache.changes.is_changing_inode(directory)
            || self.cache.changes.has_uncertain()
            || !self.awaiting_open_reports.is_empty()
            || !self.takeovers.begin(directory)
        {
            return;
        }
        let purpose = RequestPurpose::AcquireWrite(directory);
        self.change(io, requests, Op::AcquireWrite { ino: directory }, purpose);
    }

    /// Called when the leader has to carry out a change in a directory that this session owns.
    pub(crate) fn on_ownership_ended(&mut self, io: &Io, directory: InodeId) {
        self.acquisitions.on_lost(io.now, directory);
    }

    /// Called when a directory that this session takes over has too many names, or could not be
    /// listed.
    pub(crate) fn on_takeover_failed(&mut self, io: &Io, directory: InodeId) {
        self.acquisitions.on_takeover_failed(io.now, directory);
    }

    /// Called when a request for the `WRITE` right was answered.
    pub(crate) fn on_acquired(&mut self, io: &Io, ino: InodeId, result: &Result<Response, Status>) {
        let granted = matches!(
            result,
            Ok(Response::OpReply { replied: OpReply::WriteRight { granted: true, .. }, .. })
        );
        self.acquisitions.on_answer(io.now, ino, granted);
    }

    /// Called when the session was renewed. Returns whether the next renewal should come soon: the
    /// leader prolongs no rights while it waits for a reclaim or for the answer to a recall.
    pub(crate) fn on_renewed(&mut self, io: &mut Io, requests: &mut Requests) -> bool {
        if self.cache.changes.has_uncertain() && !self.barrier {
            self.barrier = true;
            // This has no effect, because no session has `WRITE` on the root.
            self.change(io, requests, Op::ReturnWrite { ino: ROOT }, RequestPurpose::Barrier);
        }
        io.config.caches && !self.prolonged
    }

    pub(crate) fn on_barrier(&mut self) {
        self.barrier = false;
    }

    pub(crate) fn check_invariants(&self) {
        self.cache.check_invariants();
        self.layouts.check_invariants();
        self.open_inodes.check_invariants();
        self.revocations.check_invariants();
        self.takeovers.check_invariants();
        assert!(self.releasing <= RELEASES_MAX);
    }
}
