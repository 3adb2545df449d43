//! Bounds the memory of [shadow copies](super::mmap::shadow_pages) without losing a page's twin.
//!
//! A page that can be stored into has a shadow copy, or else a delegation has kept other mounts
//! from changing the file since the page was read. The file itself then serves as the twin. So:
//!
//! - A copy that was made under the current delegation is replaced by a digest, and its page stays.
//! - Any other copy is discarded once the kernel has dropped its page. Reads of the file slow down
//!   if that falls behind.
//! - A recall is acknowledged only when the pages without copies are gone, and the dirty ones have
//!   read their twins. Their writebacks are [detached](super::stores) meanwhile.
//! - Linux sends no writebacks during a truncation, which may be waiting for a mount in the same
//!   position. The recall then restores all missing copies instead, beyond the budget.
//! - If the delegation ends without a recall, the page must prove unchanged; see `twins.rs`.

use std::ops::Range;
use std::time::Duration;

use dfs_client::{Call, Reply};
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, InodeId};

use super::Fs;
use super::call_owner::CallOwner;
use super::kernel_cache::DrainScope;
use super::mmap::barriers::{Blocked, Pending};
use super::mmap::diff::{Diff, overlaid};
use super::mmap::shadow_pages::ShadowRestore;
use super::mmap::writeback_queue::OVERTAKEN;
use super::request_state::PageChange;

/// Shadow copies may use this fraction of the cache size.
const SHADOW_SHARE: usize = 8;
/// As much again may be waiting for eviction before reads slow down, but at least this much.
const BACKLOG_BYTES_MIN: usize = 1 << 20;
/// The delay of a read for each multiple of that limit. A read keeps its pages locked, so it could
/// deadlock if it waited for the eviction itself.
const READ_DELAY: Duration = Duration::from_millis(100);
const READ_DELAY_MAX: Duration = Duration::from_secs(1);
/// The size of a read that restores shadow copies, and the most memory that they may then take.
const RESTORE_READ_BYTES: u64 = 1 << 20;
const RESTORED_BYTES_MAX: usize = 2 << 30;
/// The shortest distance for [`Fs::drop_pages_ahead`].
const AHEAD_BYTES_MIN: u64 = 1 << 20;

impl Fs {
    fn shadow_budget(&self) -> usize {
        self.config.cache_bytes / SHADOW_SHARE
    }

    /// Called after a reply has added or changed shadow copies of the file.
    pub(super) fn evict_shadows(&mut self, now: Time, ino: InodeId) {
        let is_leased = self.kernel_cache.is_version_known(now, ino);
        if self.kernel_cache.may_have_old_pages(ino, is_leased) || self.lease_gaps.is_in_doubt(ino)
        {
            self.shadow_pages.on_changed_elsewhere(ino);
        }
        let evictions = self.shadow_pages.evict(self.shadow_budget());
        for (ino, rounds) in evictions.discarded {
            self.count_safeguard("discarded_shadows");
            // If other mounts are storing too, it is cheaper to find out while few pages are dirty.
            if self.shadow_pages.is_mappable(ino)
                && !self.core.keep_exclusive_write(now, ino)
                && rounds.is_power_of_two()
            {
                self.kernel_cache.start_writeback(now, ino);
            }
        }
        for eviction in evictions.to_drop.into_values() {
            tracing::debug!(?eviction, "dropping pages to free their shadow copies");
            self.count_safeguard("evicted_pages");
            let (ino, bytes) = (eviction.ino, eviction.bytes.clone());
            let id = self.barriers.add(Blocked::Eviction(eviction));
            let scope = DrainScope::Evicted { start: bytes.start, end: bytes.end };
            self.kernel_cache.drain(now, id, ino, scope);
        }
    }

    /// How long to hold a read that would add shadow copies while too many wait for eviction.
    pub(super) fn read_delay(&self, pending: &Pending) -> Option<Duration> {
        let limit = self.shadow_budget() + self.shadow_budget().max(BACKLOG_BYTES_MIN);
        let memory = self.shadow_pages.memory() + self.writebacks.detached_bytes() as usize;
        if memory < limit {
            return None;
        }
        let Some(PageChange::Read(ino, _)) = self.request_states.get(&pending.token)?.pages else {
            return None;
        };
        let is_behind = self.barriers.is_evicting(ino) || self.writebacks.has_detached(ino);
        is_behind.then(|| READ_DELAY_MAX.min(READ_DELAY * (memory / limit) as u32))
    }

    /// Acknowledges a recall that the kernel cache has completed, once all pages have twins.
    pub(super) fn acknowledge_recall(&mut self, now: Time, id: u64) {
        let Some(ino) = self.recalled_files.remove(&id) else {
            return self.core.on_invalidated(now, id);
        };
        let blocked = Blocked::ReadRecall { id, ino };
        if self.shadow_pages.is_mappable(ino)
            && let Some(Range { start, end }) = self.shadow_pages.unshadowed_bytes(ino)
            && self.may_be_dirty(ino)
        {
            self.drain_first(now, ino, DrainScope::Recalled { start, end }, blocked);
        } else {
            self.resume(now, blocked);
        }
    }

    /// Called when a truncation blocks the drain of a recall.
    pub(super) fn begin_restore(&mut self, now: Time, drain: u64, ino: InodeId) {
        match self.kernel_cache.truncation(ino).filter(|it| !self.restores.contains_key(it)) {
            Some(token) => {
                let Range { start, end } = self.shadow_pages.unshadowed_bytes(ino).unwrap_or(0..0);
                tracing::debug!(%ino, start, end, "restoring shadow copies during a truncation");
                self.count_safeguard("restored_shadows");
                let bytes = start - start % PAGE_BYTES..end;
                self.read_for_restore(now, token, ShadowRestore { ino, drain, bytes });
            }
            None => self.kernel_cache.on_recall_delayed(now, drain, ino),
        }
    }

    fn read_for_restore(&mut self, now: Time, token: u64, restore: ShadowRestore) {
        let ino = restore.ino;
        let range = ByteRange { offset: restore.bytes.start, length: RESTORE_READ_BYTES };
        self.restores.insert(token, restore);
        self.prepare_overlay(token, ino, range);
        self.call(now, CallOwner::Twins { request: token }, Call::Read { ino, range });
    }

    pub(super) fn on_restore_read(
        &mut self,
        now: Time,
        token: u64,
        restore: ShadowRestore,
        result: Result<Reply, Status>,
        overlay: &[Diff],
    ) {
        let ShadowRestore { ino, drain, bytes } = restore;
        if matches!(result, Err(OVERTAKEN)) {
            return self.end_restore(now, drain, Some(ino));
        }

        let is_blocked = self.kernel_cache.truncation(ino) == Some(token);
        let (Ok(Reply::Bytes(data)), true) = (result, is_blocked) else {
            return self.kernel_cache.on_recall_delayed(now, drain, ino);
        };
        let rest = bytes.start + RESTORE_READ_BYTES..bytes.end;
        let is_complete = rest.is_empty() || (data.len() as u64) < RESTORE_READ_BYTES;
        self.shadow_pages.restore(ino, bytes.start, &overlaid(bytes.start, data, overlay));
        self.note_recall_progress(ino);
        if !is_complete && self.shadow_pages.memory() < RESTORED_BYTES_MAX {
            return self.read_for_restore(now, token, ShadowRestore { ino, drain, bytes: rest });
        }
        self.end_restore(now, drain, (!is_complete).then_some(ino));
    }

    /// `failed` is the file if some of its pages still have no twins.
    fn end_restore(&mut self, now: Time, drain: u64, failed: Option<InodeId>) {
        let Some(recall) = self.barriers.take(drain) else { return };
        if let Some(ino) = failed {
            tracing::error!(ino = ino.0, "discarding a truncated file's dirty mapped pages");
            self.barriers.insert(drain, Blocked::StaleWritebacks { ino });
        }
        self.shadow_pages.on_drained(drain);
        self.resume(now, recall);
    }

    /// Called when a recall has detached a writeback that ends at `end`. An application that stays
    /// ahead of the drain could move all cached pages into the mount that way. So whenever the
    /// detached data has doubled, another drain starts that far ahead.
    pub(super) fn drop_pages_ahead(&mut self, now: Time, ino: InodeId, end: u64, length: u64) {
        let bytes = self.writebacks.detached_bytes();
        if bytes >= AHEAD_BYTES_MIN && bytes.checked_ilog2() != (bytes - length).checked_ilog2() {
            let scope = DrainScope::Bytes { start: end + bytes, end: u64::MAX };
            self.kernel_cache.drain(now, self.barriers.next_id(), ino, scope);
        }
    }
}
