//! Takes stores from the kernel's writebacks to the client, through the
//! [queue](super::mmap::writeback_queue), and orders other requests after those that were detached.
//!
//! Writebacks are detached if they make no progress, because `msync` must fail rather than hang.
//!
//! The leader must know of detached stores first; see `store_claims.rs`. A mount that is cut off
//! cannot tell it. Its stores are then *late*, and give way to later writes of the same bytes.

use bytes::Bytes;
use dfs_client::Call;
use dfs_client::internal::{
    has_lease, is_write_pinned, is_write_requested, lease_epoch, note_invalidation_progress,
    progress_count,
};
use dfs_proto::countdown::Countdown;
use dfs_proto::limits;
use dfs_proto::posix::locks::LockMode;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, InodeId};

use super::call_owner::CallOwner;
use super::mmap::barriers::{AwaitedStores, Blocked, Pending};
use super::mmap::diff::{Diff, overlaid};
use super::mmap::writeback_queue::{Conditions, OVERTAKEN, QueuedWriteback, Step, is_transient};
use super::request_state::RequestState;
use super::requests::{Handle, Reply, Request, Token};
use super::translate::Writeback;
use super::{Fs, FsOutput};

/// A mount may have this much in dirty mapped pages even if its cache is smaller.
const DIRTY_BYTES_MIN: u64 = 64 << 20;

/// The limit on a mount's dirty mapped pages.
pub(crate) fn dirty_limit(cache_bytes: u64) -> u64 {
    cache_bytes.max(DIRTY_BYTES_MIN)
}

impl Fs {
    pub(super) fn queue_writeback(
        &mut self,
        now: Time,
        token: u64,
        (ino, handle): (InodeId, Handle),
        pages: Diff,
        sync: bool,
    ) {
        let parts = self.shadow_pages.changed_pages(ino, pages.offset, &pages.bytes);
        // Before Linux 6.16, `close` waits for writebacks but `munmap` does not.
        let is_unawaited =
            self.kernel_cache.queues_writebacks() && self.shadow_pages.may_outlive_descriptor(ino);
        let new = QueuedWriteback {
            ino,
            handle,
            bytes: pages.range(),
            sync,
            is_unawaited,
            changes: parts.clone(),
            parts,
            session: self.sessions_lost,
        };

        if !self.barriers.is_claimed(ino) {
            self.claims.on_writeback(now, ino, token);
        }
        self.writebacks.add(token, new, self.stall_countdown(now));
        self.newly_blocked.push(token);
    }

    pub(super) fn watch_lease(&mut self, now: Time) {
        self.writebacks.set_lease_epoch(lease_epoch(&self.core, now), || {
            let files = self.shadow_pages.mappable_files();
            files.filter(|ino| !is_write_pinned(&self.core, *ino)).collect()
        });
    }

    /// Ends shortly before an attempt times out, so that a waiting `msync` fails with that attempt.
    fn stall_countdown(&self, now: Time) -> Countdown {
        Countdown::new(now, self.config.op_timeout / 5 * 4)
    }

    /// Takes the steps that are due. Returns whether there were any.
    pub(super) fn advance_writebacks(&mut self, now: Time) -> bool {
        let mut has_work = false;
        while let Some(blocked) = self.take_unblocked() {
            has_work = true;
            match blocked {
                (request, AwaitedStores::Claim(_)) => self.resume(now, request),
                (blocked, _) => self.proceed(now, blocked),
            }
        }

        // Most requests get no further.
        if self.writebacks.is_empty() && self.claims.is_empty() {
            return has_work;
        }

        // Only now, so that the requests that have waited for one claim precede the next.
        has_work |= self.advance_claims(now);

        let limit = dirty_limit(self.config.cache_bytes as u64);
        for ino in self.writebacks.files() {
            while let Some((token, step)) = self.writebacks.poll(ino, self.conditions(ino), limit) {
                has_work = true;
                match step {
                    Step::Check => self.check_late_stores(now, token),
                    Step::Write => self.start_writeback(token),
                    Step::Detach => self.detach(now, token),
                }
            }
            if let Some(status) = self.writebacks.recent_failure(ino) {
                self.fail_waits_for_stores(now, ino, status);
            }
        }
        has_work
    }

    fn conditions(&self, ino: InodeId) -> Conditions {
        Conditions {
            cover: self.cover(ino),
            first_excluded: self.claims.first_excluded(ino),
            awaits_claim: self.awaits_claim(ino),
        }
    }

    fn take_unblocked(&mut self) -> Option<(Blocked, AwaitedStores)> {
        let id = self.barriers.find_awaiting(|blocked, awaited| match awaited {
            AwaitedStores::Delegation(ino) => !is_write_requested(&self.core, *ino),
            AwaitedStores::Detached(files) => files.iter().all(|(ino, last)| {
                self.writebacks.detached(*ino).next().is_none_or(|first| first > *last)
            }),
            AwaitedStores::Claim(ino) => self.claim_before(blocked) != Some(*ino),
        })?;
        self.barriers.take_awaiting(id)
    }

    fn claim_before(&self, blocked: &Blocked) -> Option<InodeId> {
        let Blocked::Request(pending) = blocked else { return None };
        self.awaited_claim(&pending.request)
    }

    fn check_late_stores(&mut self, now: Time, token: u64) {
        let (ino, range) = (self.queued(token).ino, self.queued(token).range());
        self.call(now, CallOwner::LateStores { request: token }, Call::Read { ino, range });
    }

    /// Writes the stores, unless another mount has changed their bytes while they had no cover.
    pub(super) fn on_late_stores_checked(
        &mut self,
        now: Time,
        token: u64,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let QueuedWriteback { bytes, changes, .. } = self.queued(token);
        let error = match result {
            Ok(dfs_client::Reply::Bytes(file)) => {
                changes.iter().any(|it| it.conflicts_with(bytes.start, &file)).then_some(OVERTAKEN)
            }
            // The data there is lost, so there is nothing to protect.
            Err(Status::Unavailable) if has_lease(&self.core, now) => None,
            result => Some(result.err().unwrap_or(Status::Internal)),
        };

        match error {
            Some(status) => self.on_writeback_result(now, token, Reply::Error(status)),
            None => self.start_writeback(token),
        }
    }

    fn start_writeback(&mut self, token: u64) {
        let queued = self.queued(token);
        let QueuedWriteback { ino, handle, sync, .. } = *queued;
        let (offset, length) = (queued.bytes.start, queued.length() as u32);
        let level = self.core.map().map(|map| map.level.0).unwrap_or_default();
        let parts = queued.parts.iter().flat_map(|part| part.writes(level)).collect();
        let parts = self.mapped_space.divide_diffs(ino, parts);
        if !matches!(&parts[..], [part] if part.twin.is_none() && part.range() == queued.bytes) {
            self.count_safeguard("mapped_pages");
        }
        let writeback = Writeback { ino, offset, length, sync, parts: parts.into() };
        self.translator.write_back(Token(token), handle, writeback);
    }

    fn detach(&mut self, now: Time, token: u64) {
        let writeback = self.queued(token);
        let (ino, length) = (writeback.ino, writeback.length());
        tracing::debug!(%ino, token, "answering a writeback before its data is written");
        self.count_safeguard("detached_writebacks");
        self.recorder.iter_mut().for_each(|it| it.touched.push(ino));
        self.send_reply(now, token, Reply::Written(length as u32));
        let state = RequestState { written_back: Some(ino), ..RequestState::default() };
        self.request_states.insert(token, state);
    }

    /// The files with detached stores of which the leader must know.
    pub(crate) fn files_with_covered_stores(&self) -> impl Iterator<Item = InodeId> {
        self.writebacks.files_with_covered()
    }

    /// Handles the result of an attempt.
    pub(super) fn on_writeback_result(&mut self, now: Time, token: u64, reply: Reply) {
        if let Some(rest) = self.translator.take_unwritten(Token(token)) {
            self.writebacks.set_parts(token, rest);
        }
        let QueuedWriteback { ino, session, .. } = *self.queued(token);
        if let Reply::Error(status) = reply
            && is_transient(status)
            && session == self.sessions_lost
        {
            tracing::debug!(%ino, token, %status, "retrying a writeback of mapped pages");
            self.writebacks.retry(token, now + limits::CLIENT_BACKOFF_MAX, status);
            return;
        }

        if reply == Reply::Error(OVERTAKEN) {
            self.count_safeguard("overtaken_stores");
        }

        let is_detached = self.writebacks.is_detached(token);
        let writeback = self.writebacks.remove(token);
        self.writebacks.on_progress(self.stall_countdown(now));
        self.note_recall_progress(ino);
        if !is_detached {
            return self.finish_request(now, token, reply);
        }
        self.request_states.remove(&token);
        self.kernel_cache.on_progress(now, |file| file == ino);
        if let Reply::Error(status) = reply {
            self.on_stores_lost(ino, status);
            self.mapped_space.on_lost(ino, status);
            self.translator.on_detached_stores_lost(ino, status);
            self.kernel_cache.mark_stale(now, ino, writeback.bytes);
        }
    }

    pub(super) fn on_stores_lost(&mut self, ino: InodeId, status: Status) {
        let is_writable = |handle| self.shadow_pages.is_open_for_writing(handle);
        self.translator.on_stores_lost(ino, status, is_writable);
        self.recorder.iter_mut().for_each(|it| it.sweep_now());
    }

    pub(super) fn note_recall_progress(&mut self, ino: InodeId) {
        for id in self.barriers.recalls_of(ino) {
            note_invalidation_progress(&mut self.core, id);
        }
    }

    /// Restarts the timeouts of waits for the kernel, which may itself be waiting for the client.
    pub(super) fn check_progress(&mut self, now: Time) {
        let count = progress_count(&self.core);
        if std::mem::replace(&mut self.progress_seen, count) != count {
            self.writebacks.on_progress(self.stall_countdown(now));
            self.kernel_cache.on_progress(now, |ino| !self.writebacks.is_stalled(ino));
        }
        self.writebacks.on_deadline(now);
    }

    /// Remembers the detached stores that a read must show. They may be written while it runs.
    pub(super) fn prepare_overlay(&mut self, token: u64, ino: InodeId, range: ByteRange) {
        let diffs = self.writebacks.overlay(ino, range.offset..range.end(), token);
        if !diffs.is_empty() {
            self.overlays.insert(token, (range.offset, diffs));
        }
    }

    pub(super) fn apply_overlay(&mut self, token: u64, reply: &mut Reply) {
        if let (Some((offset, diffs)), Reply::Bytes(data)) = (self.overlays.remove(&token), reply) {
            *data = overlaid(offset, Bytes::clone(data), &diffs);
        }
    }

    /// The queued writebacks that the work must wait for, because the kernel has not.
    pub(super) fn awaited_stores(&self, blocked: &Blocked) -> Option<AwaitedStores> {
        if let Some(ino) = self.claim_before(blocked) {
            return Some(AwaitedStores::Claim(ino));
        }

        let files = self.writebacks.files_with_detached().filter(|file| match blocked {
            Blocked::Request(pending) => self.follows_stores(&pending.request, *file),
            Blocked::Recall { ino, .. } => ino == file,
            other => matches!(other, Blocked::Flush { .. }),
        });
        let newest = |ino| Some((ino, self.writebacks.detached(ino).next_back()?));
        let files = Vec::from_iter(files.filter_map(newest));
        (!files.is_empty()).then_some(AwaitedStores::Detached(files))
    }

    fn follows_stores(&self, request: &Request, file: InodeId) -> bool {
        match *request {
            _ if self.shadow_pages.locks.released_by(request).is_some() => true,
            Request::Sync { ino, directory, .. } => directory || ino == file,
            Request::Flush { ino, handle, .. } => {
                ino == file && self.shadow_pages.is_open_for_writing(handle)
            }
            Request::Release { handle } => {
                self.writebacks.detached(file).any(|token| self.queued(token).handle == handle)
            }
            Request::SetLock { ino, lock, .. } => {
                ino == file && lock.mode != Some(LockMode::Exclusive)
            }
            Request::Rename { .. } => self.is_committed_by(request, file),
            Request::Copy { from, to, .. } => from.0 == file || to.0 == file,
            Request::Write { ino, .. }
            | Request::SetAttributes { ino, .. }
            | Request::Truncate { ino, .. }
            | Request::Allocate { ino, .. }
            | Request::Seek { ino, .. } => ino == file,
            _ => false,
        }
    }

    /// Fails the calls that wait for the file's detached stores. A release or recall cannot fail.
    pub(super) fn fail_waits_for_stores(&mut self, now: Time, ino: InodeId, status: Status) {
        while let Some(id) = self.barriers.find_awaiting(|blocked, awaited| {
            let can_fail = match blocked {
                Blocked::Request(pending) => !matches!(pending.request, Request::Release { .. }),
                other => matches!(other, Blocked::Flush { .. }),
            };
            can_fail
                && match awaited {
                    AwaitedStores::Detached(files) => files.iter().any(|(file, _)| *file == ino),
                    AwaitedStores::Claim(file) => *file == ino,
                    AwaitedStores::Delegation(_) => false,
                }
        }) {
            let (blocked, _) = self.barriers.take_awaiting(id).expect("it was just found");
            if let Blocked::Request(Pending { token, .. }) = blocked {
                self.send_reply(now, token, Reply::Error(status));
            } else if let Blocked::Flush { token } = blocked {
                self.outputs.push_back(FsOutput::Done { token, result: Err(status) });
            }
        }
    }

    pub(super) fn queued(&self, token: u64) -> &QueuedWriteback {
        self.writebacks.get(token).expect("the writeback is queued")
    }
}
