//! Bounds the memory of [shadow copies](super::mmap::shadow_pages) without losing a page's twin.
//!
//! A page that can be stored into has a shadow copy, or else a delegation has kept other mounts
//! from changing the file since the page was read. The file itself then serves as the twin. So:
//!
//! - A copy that was made under the current delegation is just discarded, and its page stays.
//! - Any other copy is discarded once the kernel has dropped its page. Reads of the file slow down
//!   if that falls behind.
//! - A recall is acknowledged only when the pages without copies are gone, and the dirty ones have
//!   read their twins. Their writebacks are [detached](super::stores) meanwhile.

use std::ops::Range;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::Fs;
use super::kernel_cache::DrainScope;
use super::mmap::barriers::{Blocked, Pending};
use super::request_state::PageChange;

/// Shadow copies may use this fraction of the cache size.
const SHADOW_SHARE: usize = 8;
/// As much again may be waiting for eviction before reads slow down, but at least this much.
const BACKLOG_BYTES_MIN: usize = 1 << 20;
/// The delay of a read for each multiple of that limit. A read keeps its pages locked, so it could
/// deadlock if it waited for the eviction itself.
const READ_DELAY: Duration = Duration::from_millis(100);
const READ_DELAY_MAX: Duration = Duration::from_secs(1);
/// The shortest distance for [`Fs::drop_pages_ahead`].
const AHEAD_BYTES_MIN: u64 = 1 << 20;

impl Fs {
    fn shadow_budget(&self) -> usize {
        self.config.cache_bytes / SHADOW_SHARE
    }

    /// Called after a reply has added or changed shadow copies of the file.
    pub(super) fn evict_shadows(&mut self, now: Time, ino: InodeId) {
        let is_leased = self.kernel_cache.is_version_known(now, ino);
        if self.kernel_cache.may_have_old_pages(ino, is_leased) {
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
