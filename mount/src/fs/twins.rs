//! Reads the twins of pages without shadow copies from the file; see `evictions.rs`.
//!
//! After a [gap in the lease](super::mmap::lease_gaps), each read is followed by a query for the
//! data version. If another mount has changed the file, the pages must match their digests.
//! Otherwise its bytes cannot be told from this mount's stores, so the writeback fails.

use dfs_client::internal::{has_lease, is_write_pinned, lease_epoch, pin_recalled_write};
use dfs_client::{Call, Reply};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::call_owner::CallOwner;
use super::mmap::diff::overlaid;
use super::mmap::writeback_queue::{OVERTAKEN, QueuedWriteback};
use super::{Fs, requests};

impl Fs {
    /// Must precede the client's outputs, which may carry versions from after a gap.
    pub(super) fn watch_lease(&mut self, now: Time) {
        self.lease_gaps.set_epoch(lease_epoch(&self.core, now), || {
            let files = self.shadow_pages.mappable_files().chain(self.writebacks.files());
            let exposed = files.filter(|ino| !is_write_pinned(&self.core, *ino));
            exposed.map(|ino| (ino, self.kernel_cache.data_version(ino))).collect()
        });

        for ino in self.lease_gaps.files() {
            let needs_twins = self.has_unshadowed(ino)
                || self.shadow_pages.may_have_unshadowed(ino)
                || self.writebacks.lacks_twins(ino);
            if !needs_twins {
                self.lease_gaps.end_doubt(ino);
            }
        }
    }

    /// Whether no other mount has changed the file, or can before its queued writebacks are done.
    fn may_write_whole_pages(&mut self, now: Time, ino: InodeId) -> bool {
        if self.lease_gaps.is_in_doubt(ino) {
            return false;
        }
        if self.barriers.delays_write_recall(ino) {
            return pin_recalled_write(&mut self.core, ino);
        }
        self.core.keep_exclusive_write(now, ino)
    }

    pub(super) fn read_twins(&mut self, now: Time, token: u64) {
        let ino = self.queued(token).ino;
        if self.may_write_whole_pages(now, ino) {
            return self.writebacks.set_changes(token, self.queued(token).parts.clone());
        }

        self.count_safeguard("twin_reads");
        let range = self.queued(token).range();
        self.prepare_overlay(token, ino, range);
        self.call(now, CallOwner::Twins { request: token }, Call::Read { ino, range });
    }

    pub(super) fn on_twins_read(&mut self, now: Time, token: u64, result: Result<Reply, Status>) {
        let restored = self.restores.get(&token).map(|restore| restore.ino);
        let file = restored.or(self.writebacks.get(token).map(|writeback| writeback.ino));
        let Some(ino) = file.filter(|ino| self.lease_gaps.is_in_doubt(*ino)) else {
            return self.use_twins(now, token, result);
        };

        let result = match result {
            Err(Status::Unavailable) if !has_lease(&self.core, now) => Err(Status::TimedOut),
            result => result,
        };
        if !matches!(result, Ok(_) | Err(Status::Unavailable)) {
            return self.use_twins(now, token, result);
        }

        self.unchecked_twins.insert(token, result);
        let query = Call::Query(Query::Attributes { ino });
        self.call(now, CallOwner::Twins { request: token }, query);
    }

    pub(super) fn on_twins_checked(
        &mut self,
        now: Time,
        token: u64,
        twins: Result<Reply, Status>,
        result: Result<Reply, Status>,
    ) {
        let file = match result {
            Ok(Reply::Query(QueryReply::Attributes(file))) => file,
            Ok(_) | Err(Status::Unavailable) => {
                return self.use_twins(now, token, Err(Status::TimedOut));
            }
            Err(status) => return self.use_twins(now, token, Err(status)),
        };

        let ino = file.ino;
        if self.lease_gaps.is_foreign(ino, file.data_version) {
            if self.match_digests(token, &twins) {
                return self.use_twins(now, token, twins);
            }

            // The next renewal, or the reply to a write, may yet explain the version.
            let is_final = has_lease(&self.core, now) && !self.writebacks.is_writing(ino);
            tracing::debug!(%ino, token, is_final, "the file has changed under its mapped pages");
            let status = if is_final { OVERTAKEN } else { Status::Busy };
            return self.use_twins(now, token, Err(status));
        }

        if self.core.attributes_lifetime(ino, file.version).is_some_and(|until| now < until) {
            self.lease_gaps.end_doubt(ino);
        }
        self.use_twins(now, token, twins);
    }

    fn match_digests(&self, token: u64, twins: &Result<Reply, Status>) -> bool {
        let (Some(writeback), Ok(Reply::Bytes(data))) = (self.writebacks.get(token), twins) else {
            return false;
        };
        let overlay = self.overlays.get(&token).map_or(&[][..], |(_, diffs)| diffs);
        writeback.has_twins_in(&overlaid(writeback.bytes.start, data.clone(), overlay))
    }

    fn use_twins(&mut self, now: Time, token: u64, result: Result<Reply, Status>) {
        let overlay = self.overlays.remove(&token).unwrap_or_default().1;
        if let Some(restore) = self.restores.remove(&token) {
            return self.on_restore_read(now, token, restore, result, &overlay);
        }

        let Some(QueuedWriteback { bytes, parts, .. }) = self.writebacks.get(token) else { return };
        let parts = match result {
            Ok(Reply::Bytes(data)) => {
                let data = overlaid(bytes.start, data, &overlay);
                parts.iter().flat_map(|part| part.against(bytes.start, &data)).collect()
            }
            // The old data is lost, so these pages are its best copy.
            Err(Status::Unavailable) if has_lease(&self.core, now) => parts.clone(),
            result => {
                let status = result.err().unwrap_or(Status::Internal);
                return self.on_writeback_result(now, token, requests::Reply::Error(status));
            }
        };
        self.writebacks.set_changes(token, parts);
    }
}
