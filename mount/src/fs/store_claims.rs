//! Makes sure that the leader knows of the stores for which no program waits any more. They are
//! *covered* by the file's write delegation, or else by a [claim](super::mmap::claims).
//!
//! The leader lets claimants pass each other, so a claimant holds back its own applications' access
//! to the file's data. After the release, they wait for the remaining claims like everybody else.
//!
//! Near the limit of a quota, the leader holds a write until all delegations there are returned. If
//! that write blocks the drain for a recall, an exclusive claim takes the delegation's place until
//! the drain is complete. Nobody passes such a claim, so it holds back nothing.

use dfs_client::internal::{holds_write_delegation, is_write_pinned};
use dfs_client::{Call, Invalidation, Reply};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::internal::store_claims::{EXCLUSIVE_CLAIMS_SINCE, STORE_CLAIMS_SINCE};

use super::Fs;
use super::call_owner::CallOwner;
use super::mmap::claims::Stage;
use super::mmap::writeback_queue::{Cover, is_transient};
use super::requests::Request;

impl Fs {
    pub(super) fn cover(&self, ino: InodeId) -> Cover {
        let is_delegated = is_write_pinned(&self.core, ino) && !self.core.is_write_recalled(ino);
        let is_old_cluster = self.core.map().is_some_and(|map| map.level.0 < STORE_CLAIMS_SINCE);
        match self.claims.stage(ino) {
            _ if is_delegated => Cover::Present,
            Some(Stage::Held) => Cover::Present,
            Some(Stage::Refused) => Cover::Unobtainable,
            None if is_old_cluster => Cover::Unobtainable,
            _ => Cover::Missing,
        }
    }

    pub(super) fn has_exclusive_claims(&self) -> bool {
        self.core.map().is_some_and(|map| map.level.0 >= EXCLUSIVE_CLAIMS_SINCE)
    }

    pub(super) fn awaits_claim(&self, ino: InodeId) -> bool {
        self.claims.stage(ino) == Some(Stage::Requested) && !holds_write_delegation(&self.core, ino)
    }

    /// Requests and releases claims. Returns whether it has sent anything.
    pub(super) fn advance_claims(&mut self, now: Time) -> bool {
        for ino in self.writebacks.files() {
            if self.claims.stage(ino).is_none() && self.needs_cover(ino) {
                self.core.keep_exclusive_write(now, ino);
                if self.cover(ino) == Cover::Missing {
                    self.request_claim(now, ino);
                }
            }
        }

        for (ino, stage) in self.claims.files() {
            let is_in_use = self.barriers.is_claimed(ino)
                || self.writebacks.has_detached(ino)
                || self.writebacks.has_attached_before(ino, self.claims.first_excluded(ino));
            match stage {
                // The leader may be waiting for a third mount, which must not cost this its lease.
                Stage::Requested => self.note_recall_progress(ino),
                Stage::Held | Stage::Refused if !is_in_use => self.claims.release(now, ino),
                _ => {}
            }
        }

        let mut has_sent = false;
        while let Some((number, op)) = self.claims.poll(now) {
            self.call(now, CallOwner::Claim { number }, Call::Op(op));
            has_sent = true;
        }
        has_sent
    }

    /// Whether a program can exit before the file's queued writebacks are written.
    fn needs_cover(&self, ino: InodeId) -> bool {
        let is_unawaited =
            self.writebacks.has_unawaited(ino) && !holds_write_delegation(&self.core, ino);
        is_unawaited || self.writebacks.has_detached(ino)
    }

    pub(super) fn request_claim(&mut self, now: Time, ino: InodeId) {
        tracing::debug!(%ino, "requesting a claim for mapped stores");
        self.count_safeguard("store_claims");
        self.claims.request(now, ino);
        if self.has_exclusive_claims() {
            self.barriers.mark_claimed(ino);
        }

        // The data version will not show that other claimants hold stores for these pages.
        if !self.kernel_cache.is_version_known(now, ino) {
            self.kernel_cache.mark_stale(now, ino, 0..limits::FILE_BYTES_MAX);
        }
    }

    pub(super) fn on_claim_result(
        &mut self,
        now: Time,
        number: u64,
        result: Result<Reply, Status>,
    ) {
        let Some(ino) = self.claims.file_of(number) else { return };
        let error = result.err();
        tracing::debug!(%ino, stage = ?self.claims.stage(ino), ?error, "a claim has its answer");

        let Some(status) = error.filter(|status| is_transient(*status)) else {
            self.claims.on_answer(ino, error.is_none());
            while let Some(id) = self.barriers.take_claimed_recall(ino) {
                self.recall(now, id, Invalidation::Inode { ino });
            }
            return;
        };
        self.claims.retry(ino, now + limits::CLIENT_BACKOFF_MAX);
        if status != Status::Busy {
            self.fail_waits_for_stores(now, ino, status);
        }
    }

    /// The file whose claim must be released before the request starts.
    pub(super) fn awaited_claim(&self, request: &Request) -> Option<InodeId> {
        let claimed =
            |ino| self.claims.stage(ino).map(|_| ino).filter(|_| !self.barriers.is_claimed(ino));
        match *request {
            Request::Copy { from, to, .. } => claimed(from.0).or(claimed(to.0)),
            Request::Read { ino, .. }
            | Request::Write { ino, .. }
            | Request::SetAttributes { ino, .. }
            | Request::Truncate { ino, .. }
            | Request::Allocate { ino, .. }
            | Request::Seek { ino, .. } => claimed(ino),
            _ => None,
        }
    }
}
