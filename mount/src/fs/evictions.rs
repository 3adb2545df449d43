//! Makes sure that a page never outlives its [twin](super::mmap::shadow_pages).
//!
//! Either the mount has the twin of every page that can be stored into, or it holds the file's write
//! delegation. So:
//!
//! - The first open that allows a writable mapping drops the pages that were cached before it.
//! - A twin is evicted only once the kernel has dropped its page. Reads of the file slow down if
//!   that falls behind.
//! - A write delegation is returned only once the pages without twins are gone.
//!
//! A file that no other mount has open need not lose its pages, so the mount asks for its delegation
//! before it would drop many.

use std::time::Duration;

use dfs_client::internal::{holds_write_delegation, request_write_if_unshared};
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::internal::mount_risks::Risk;

use super::Fs;
use super::kernel_cache::DrainScope;
use super::mmap::barriers::{Blocked, Pending};
use super::request_state::PageChange;
use super::requests::Request;

/// Twins may take as much memory as the cache, but at least this much.
pub(super) const TWIN_BUDGET_MIN: usize = 8 << 20;
/// Half as much again may be waiting for eviction before reads slow down, but at least this much.
const BACKLOG_BYTES_MIN: usize = 1 << 20;
/// The delay of a read for each multiple of that limit. A read keeps its pages locked, so it could
/// deadlock if it waited for the eviction itself.
const READ_DELAY: Duration = Duration::from_millis(100);
const READ_DELAY_MAX: Duration = Duration::from_secs(1);
/// An open asks for the write delegation if it would drop this fraction of the budget.
const LARGE_DROP_SHARE: usize = 8;

impl Fs {
    /// Whether a write delegation would let the file's pages do without twins. Under a quota, its
    /// recall may need an exclusive claim; see `store_claims.rs`.
    pub(super) fn may_rely_on_delegation(&self, ino: InodeId) -> bool {
        self.handover_sequence.is_none()
            && (!self.kernel_cache.is_under_quota(ino) || self.has_exclusive_claims())
    }

    /// Returns the file whose write delegation this open should wait for, to keep its pages.
    pub(super) fn request_delegation_for_open(
        &mut self,
        now: Time,
        request: &Request,
    ) -> Option<InodeId> {
        let Request::Open { ino, mode } = *request else { return None };
        let is_first = mode.read && mode.write && !self.shadow_pages.is_mappable(ino);
        let is_worth_it = is_first
            && !mode.direct
            && !mode.truncate
            && self.kernel_cache.cached_bytes(ino) > (self.twin_budget / LARGE_DROP_SHARE) as u64
            && self.kernel_cache.is_version_known(now, ino)
            && self.may_rely_on_delegation(ino);
        if !is_worth_it {
            return None;
        }

        request_write_if_unshared(&mut self.core, now, ino);
        Some(ino)
    }

    /// Called before the reply to the open that has made the file mappable.
    pub(super) fn on_mappable(&mut self, now: Time, ino: InodeId) {
        if !self.has_unshadowed(ino) {
            return;
        }

        if self.may_rely_on_delegation(ino) && self.core.keep_exclusive_write(now, ino) {
            self.report_risk(now, Risk::MappedStores);
        } else {
            // The kernel cache holds the replies to opens until the stale pages are gone.
            self.kernel_cache.mark_stale(now, ino, 0..u64::MAX);
            self.shadow_pages.on_write_back(ino);
        }
    }

    /// Called when the write delegation is about to end. A drain skips the pages of held reads.
    pub(super) fn require_twins_for_reads(&mut self, file: InodeId) {
        for state in self.request_states.values_mut() {
            if let Some((ino, range)) = state.read.filter(|(ino, _)| *ino == file) {
                state.pages = Some(PageChange::Read(ino, range));
            }
        }
    }

    /// Called after a reply has added or changed twins of the file.
    pub(super) fn evict_shadows(&mut self, now: Time, ino: InodeId) {
        if self.shadow_pages.memory() > self.twin_budget / 2
            && !holds_write_delegation(&self.core, ino)
            && self.may_rely_on_delegation(ino)
            && self.delegation_requests.insert(ino)
        {
            request_write_if_unshared(&mut self.core, now, ino);
        }

        for eviction in self.shadow_pages.evict(self.twin_budget) {
            tracing::debug!(?eviction, "dropping pages to free their twins");
            self.count_safeguard("evicted_pages");
            self.delegation_requests.clear();
            if self.evicts_twins_early {
                self.shadow_pages.on_evicted(eviction);
                continue;
            }

            let (ino, bytes) = (eviction.ino, eviction.bytes.clone());
            let id = self.barriers.add(Blocked::Eviction(eviction));
            let scope = DrainScope::Evicted { start: bytes.start, end: bytes.end };
            self.kernel_cache.drain(now, id, ino, scope);
        }
    }

    /// How long to hold a read that would add twins while too many wait for eviction.
    pub(super) fn read_delay(&self, pending: &Pending) -> Option<Duration> {
        let limit = self.twin_budget + (self.twin_budget / 2).max(BACKLOG_BYTES_MIN);
        let memory = self.shadow_pages.memory();
        if memory < limit {
            return None;
        }

        let Some(PageChange::Read(ino, _)) = self.request_states.get(&pending.token)?.pages else {
            return None;
        };
        let delay = READ_DELAY_MAX.min(READ_DELAY * (memory / limit) as u32);
        self.barriers.is_evicting(ino).then_some(delay)
    }
}
