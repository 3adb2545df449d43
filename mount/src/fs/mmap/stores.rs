//! Takes stores from the kernel's writebacks to the client, through the
//! [queue](super::writeback_queue).
//!
//! Usually a program waits for its writeback, in `msync`, `close` or an unlock. There are two
//! exceptions:
//!
//! - A writeback that makes no progress is *detached*: it is answered early, so that `msync` can
//!   fail rather than hang. Reads of its pages then wait for it.
//! - Before Linux 6.16, `munmap` does not wait. If the descriptor was closed earlier, the writeback
//!   is *unawaited*.
//!
//! Other mounts must wait for such stores instead, so the file's write delegation or a
//! [claim](super::claims) must *cover* them. A mount that is cut off cannot get a claim. Its stores
//! are then *late*: before they are written, the file is read, and they fail if another mount has
//! changed the same bytes.

use dfs_client::Call;
use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::Mappings;
use super::claims::Stage;
use super::diff::{Diff, Writeback};
use super::interface::{Action, Facts, Purpose, WriteDelegation};
use super::writeback_queue::{Conditions, Cover, QueuedWriteback, State, Step};
use crate::fs::requests::{Reply, Request};

/// The error for stores that would undo what another mount has written. It is `EIO`.
pub(super) const OVERTAKEN: Status = Status::RightLost;

/// Whether a step that has failed in this way is repeated.
fn is_transient(status: Status) -> bool {
    use Status::{
        Busy, Disconnected, MissingReceipts, SilentWriter, StaleMap, TimedOut, Unavailable,
    };
    matches!(
        status,
        TimedOut | Unavailable | Disconnected | Busy | MissingReceipts | StaleMap | SilentWriter
    )
}

/// Writebacks.
impl Mappings {
    pub(super) fn queue_writeback(&mut self, facts: &Facts, token: u64, request: Request) {
        let Request::Write { ino, handle, offset, bytes, sync, .. } = request else {
            unreachable!("only writes are queued")
        };
        if self.barriers.is_fenced(ino) {
            self.on_stores_lost(ino, Status::SessionGone, false);
            let reply = Reply::Error(Status::SessionGone);
            return self.actions.push(Action::Reply { token, reply });
        }

        let parts = self.twins.changed_pages(ino, offset, &bytes);
        let may_follow_close = self.twins.may_outlive_descriptor(ino);
        let new = QueuedWriteback {
            ino,
            handle,
            bytes: offset..offset + bytes.len() as u64,
            sync,
            // A close would commit these stores, but there may be no further one.
            needs_commit: may_follow_close && (facts.file)(ino).syncs_at_close,
            is_unawaited: facts.queues_writebacks && may_follow_close,
            changes: parts.clone(),
            parts,
            session: self.sessions_lost,
            state: State::NEW,
        };

        if !self.barriers.is_claimed(ino) {
            self.claims.on_writeback(facts.now, ino, token);
        }
        self.writebacks.add(token, new, self.stall_countdown(facts.now));
        self.actions.push(Action::Waiting { token });
    }

    /// Takes the steps that are due. Returns whether there were any.
    pub(crate) fn advance_writebacks(&mut self, facts: &Facts) -> bool {
        let mut has_work = false;
        for ino in self.writebacks.files() {
            // On a slow link, a writeback can outlast the lease. The leader limits this extension.
            self.note_recall_progress(ino);

            let is_delegated = (facts.file)(ino).delegation.is_held();
            let conditions = Conditions {
                cover: self.cover(facts, ino),
                first_excluded: self.claims.first_excluded(ino),
                awaits_claim: self.claims.stage(ino) == Some(Stage::Requested) && !is_delegated,
            };

            while let Some((token, step)) = self.writebacks.poll(ino, conditions) {
                has_work = true;
                match step {
                    Step::Check => self.check_late_stores(token),
                    Step::Write => self.write(token),
                    Step::Detach => self.detach(token),
                }
            }
            if let Some(status) = self.writebacks.recent_failure(ino) {
                self.fail_waits(ino, status);
            }
        }
        has_work
    }

    fn check_late_stores(&mut self, token: u64) {
        let (ino, range) = (self.queued(token).ino, self.queued(token).range());
        self.actions
            .push(Action::Call(Purpose::LateStores { request: token }, Call::Read { ino, range }));
    }

    /// Writes the stores, unless another mount has changed their bytes while they had no cover.
    pub(super) fn on_late_stores_checked(
        &mut self,
        facts: &Facts,
        token: u64,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let QueuedWriteback { bytes, changes, .. } = self.queued(token);
        let error = match result {
            Ok(dfs_client::Reply::Bytes(file)) => {
                changes.iter().any(|it| it.conflicts_with(bytes.start, &file)).then_some(OVERTAKEN)
            }
            // The data there is lost, so there is nothing to protect.
            Err(Status::Unavailable) if facts.has_lease => None,
            result => Some(result.err().unwrap_or(Status::Internal)),
        };

        match error {
            Some(status) => self.on_written(facts, token, Err(status), None),
            None => self.write(token),
        }
    }

    fn write(&mut self, token: u64) {
        let queued = self.queued(token);
        let QueuedWriteback { ino, handle, sync, .. } = *queued;
        let (offset, length) = (queued.bytes.start, queued.length() as u32);
        let parts = queued.parts.iter().flat_map(Diff::writes).collect();
        let parts = self.space.divide_diffs(ino, parts);

        if !matches!(&parts[..], [part] if part.twin.is_none() && part.range() == queued.bytes) {
            self.actions.push(Action::Count("mapped_pages"));
        }
        let writeback = Writeback { ino, offset, length, sync, parts: parts.into() };
        self.actions.push(Action::Write { token, handle, writeback });
    }

    fn detach(&mut self, token: u64) {
        let (ino, length) = (self.queued(token).ino, self.queued(token).length());
        tracing::debug!(%ino, token, "answering a writeback before its data is written");

        self.actions.push(Action::Count("detached_writebacks"));
        self.actions.push(Action::Detached(ino));
        self.actions.push(Action::Reply { token, reply: Reply::Written(length as u32) });
    }

    /// Handles the result of [`Action::Write`]. A failure may have left only `unwritten` parts.
    pub(crate) fn on_written(
        &mut self,
        facts: &Facts,
        token: u64,
        result: Result<(), Status>,
        unwritten: Option<Vec<Diff>>,
    ) {
        if let Some(parts) = unwritten {
            self.writebacks.set_parts(token, parts);
        }

        let QueuedWriteback { ino, session, .. } = *self.queued(token);
        if let Err(status) = result
            && is_transient(status)
            && session == self.sessions_lost
        {
            tracing::debug!(%ino, token, %status, "retrying a writeback of mapped pages");
            return self.writebacks.retry(token, facts.now + limits::CLIENT_BACKOFF_MAX, status);
        }

        if result.is_ok() && self.writebacks.continue_as_commit(token) {
            return self.on_progress(facts.now);
        }

        let writeback = self.writebacks.remove(token);
        let is_detached = writeback.state.is_detached();
        self.on_progress(facts.now);
        if is_detached {
            self.requests.remove(&token);
            self.actions.push(Action::DetachedDone(ino));
        }
        if let Err(status) = result {
            self.on_stores_lost(ino, status, is_detached);
        }

        match (is_detached, result) {
            (true, Ok(())) => {}
            // The kernel's pages still show the stores.
            (true, Err(_)) => self.actions.push(Action::MarkStale { ino, bytes: writeback.bytes }),
            (false, _) => {
                let written = Reply::Written(writeback.length() as u32);
                let reply = result.map_or_else(Reply::Error, |()| written);
                self.actions.push(Action::Reply { token, reply });
            }
        }
    }

    fn on_stores_lost(&mut self, ino: InodeId, status: Status, is_detached: bool) {
        if status == OVERTAKEN {
            self.actions.push(Action::Count("overtaken_stores"));
        }
        self.space.on_lost(ino, status);
        self.actions.push(Action::StoresLost { ino, status, is_detached });
    }

    /// Called when any of the client's writes progresses.
    pub(crate) fn on_progress(&mut self, now: Time) {
        self.writebacks.on_progress(self.stall_countdown(now));
    }

    /// Notices outages, in which programs may exit before their stores are covered.
    pub(crate) fn set_lease_epoch(
        &mut self,
        epoch: Option<u64>,
        is_pinned: impl Fn(InodeId) -> bool,
    ) {
        let uncovered = || self.twins.mappable_files().filter(|ino| !is_pinned(*ino)).collect();
        self.writebacks.set_lease_epoch(epoch, uncovered);
    }

    fn stall_countdown(&self, now: Time) -> Countdown {
        Countdown::new(now, self.stall_timeout)
    }

    fn note_recall_progress(&mut self, ino: InodeId) {
        self.actions.extend(self.barriers.recalls_of(ino).map(|id| Action::RecallProgress { id }));
    }

    fn queued(&self, token: u64) -> &QueuedWriteback {
        self.writebacks.get(token).expect("the writeback is queued")
    }
}

/// Claims.
impl Mappings {
    /// Requests and releases claims. Returns whether it has sent anything.
    pub(crate) fn advance_claims(&mut self, facts: &Facts) -> bool {
        for ino in self.writebacks.files() {
            let file = (facts.file)(ino);
            let is_unawaited = self.writebacks.has_unawaited(ino) && !file.delegation.is_held();
            let needs_cover = is_unawaited || self.writebacks.has_detached(ino);
            if needs_cover
                && self.claims.stage(ino).is_none()
                && !self.pin_delegation(ino, &file)
                && self.cover(facts, ino) == Cover::Missing
            {
                self.request_claim(facts, ino);
            }
        }

        for (ino, stage) in self.claims.files() {
            let is_in_use = self.barriers.is_claimed(ino)
                || self.writebacks.has_detached(ino)
                || self.writebacks.has_any_before(ino, self.claims.first_excluded(ino));
            match stage {
                // The leader may be waiting for a third mount, which must not cost this its lease.
                Stage::Requested => self.note_recall_progress(ino),
                Stage::Held | Stage::Refused if !is_in_use => self.claims.release(facts.now, ino),
                _ => {}
            }
        }

        let mut has_sent = false;
        while let Some((number, op)) = self.claims.poll(facts.now) {
            self.actions.push(Action::Call(Purpose::Claim { number }, Call::Op(op)));
            has_sent = true;
        }
        has_sent
    }

    fn cover(&self, facts: &Facts, ino: InodeId) -> Cover {
        let file = (facts.file)(ino);
        let is_delegated = file.is_pinned && file.delegation != WriteDelegation::Recalled;
        match self.claims.stage(ino) {
            _ if is_delegated => Cover::Present,
            Some(Stage::Held) => Cover::Present,
            Some(Stage::Refused) => Cover::Unobtainable,
            _ => Cover::Missing,
        }
    }

    pub(super) fn request_claim(&mut self, facts: &Facts, ino: InodeId) {
        tracing::debug!(%ino, "requesting a claim for mapped stores");
        self.actions.push(Action::Count("store_claims"));
        self.claims.request(facts.now, ino);

        // While a recall waits, its delegation is held, which makes the claim exclusive.
        self.barriers.mark_claimed(ino);
        // The data version will not show that other claimants hold stores for these pages.
        if !(facts.file)(ino).is_leased {
            self.actions.push(Action::MarkStale { ino, bytes: 0..limits::FILE_BYTES_MAX });
        }
    }

    pub(super) fn on_claim_answered(&mut self, facts: &Facts, number: u64, error: Option<Status>) {
        let Some(ino) = self.claims.file_of(number) else { return };
        tracing::debug!(%ino, stage = ?self.claims.stage(ino), ?error, "a claim has its answer");

        if let Some(status) = error.filter(|status| is_transient(*status)) {
            self.claims.retry(ino, facts.now + limits::CLIENT_BACKOFF_MAX);
            if status != Status::Busy {
                self.fail_waits(ino, status);
            }
            return;
        }

        self.claims.on_answer(ino, error.is_none());
        while let Some(id) = self.barriers.take_claimed_recall(ino) {
            self.actions.push(Action::Recall { id, ino });
        }
    }
}
