//! Makes sure that a page never outlives its [twin](super::twins).
//!
//! Either the mount has the twin of every page that can be stored into, or it holds the file's
//! write delegation. So:
//!
//! - The first open that makes a file mappable drops the pages that were cached before it, unless
//!   their twins remain from an earlier open.
//! - A twin is evicted only once the kernel has dropped its page. Reads of the file slow down if
//!   that falls behind.
//! - A page without a twin pins the delegation, so that it ends only with a recall or with the
//!   session. The recall drops those pages first, and so does a direct write.
//! - Near the limit of a quota, the leader holds a write until all delegations there are returned.
//!   If that write blocks the recall's drain, an exclusive claim takes the delegation's place.
//! - A file that no other mount has open gets its delegation if its twins would not fit. It does
//!   not get it sooner, because the delegation blocks even readers if this machine vanishes.

use std::time::Duration;

use dfs_proto::types::InodeId;

use super::Mappings;
use super::barriers::{Awaited, Blocked, Pending};
use super::interface::{Action, Facts, FileFacts, WriteDelegation};
use super::page_request::{PageChange, PageRequest};
use crate::fs::kernel_cache::DrainScope;
use crate::fs::requests::{Handle, Reply, Request, WriteKind};

/// Reads slow down once the twins exceed their budget by half, and by at least this much.
const BACKLOG_BYTES_MIN: usize = 1 << 20;
/// The delay of a read for each multiple of that limit. A read keeps its pages locked, so it could
/// deadlock if it waited for the eviction itself.
const READ_DELAY: Duration = Duration::from_millis(100);
const READ_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long an open waits for the write delegation, before it drops the pages after all.
const DELEGATION_WAIT_MAX: Duration = Duration::from_secs(1);

impl Mappings {
    /// Observes which pages a request reads or changes. For a read into pages that other mounts may
    /// have changed, returns what they held before.
    pub(crate) fn on_request(
        &mut self,
        facts: &Facts,
        token: u64,
        thread: u32,
        request: &Request,
    ) -> Option<Vec<u8>> {
        let mut state = PageRequest { thread, ..PageRequest::default() };
        let mut old = None;
        match *request {
            Request::Write { .. } if (facts.is_direct_write)(request) => {}
            Request::Read { ino, .. } | Request::Write { ino, .. }
                if self.twins.is_mappable(ino) =>
            {
                let file = (facts.file)(ino);
                if let Request::Read { range, paged: true, .. } = *request
                    && file.delegation != WriteDelegation::Valid
                {
                    old = Some(self.twins.contents(ino, range.offset..range.end()));
                    self.actions.push(Action::MayHaveStores);
                }
                state.pages = self.on_transfer(ino, &file, request);
            }
            _ => state.pages = self.twins.on_request(request, |_| false),
        }

        let freed = self.space.on_request(&mut state, request, |ino| self.twins.is_mappable(ino));
        self.free_space(freed);
        self.requests.insert(token, state);
        old
    }

    /// Called for every write that bypasses the page cache, because its file may become mappable
    /// while it is in flight.
    pub(crate) fn on_direct_write(&mut self, handle: Handle) {
        self.twins.on_direct_write(handle);
    }

    /// Observes a read or cached write of a mappable file.
    fn on_transfer(
        &mut self,
        ino: InodeId,
        file: &FileFacts,
        request: &Request,
    ) -> Option<PageChange> {
        if let Request::Write { kind: WriteKind::At | WriteKind::Append, .. } = request {
            self.mark_beyond_size(ino, file, u64::MAX);
        }

        // The kernel may zero the page at an outdated size, which only a twin can tell from stores.
        let is_size_current = file.sizes.is_none_or(|(kernel, size)| kernel >= size);
        let is_delegated = file.delegation == WriteDelegation::Valid
            && self.handover_sequence.is_none()
            && is_size_current;
        let change = self.twins.on_request(request, |_| is_delegated);
        self.drop_zeroed_pages();

        if is_delegated && self.twins.lacks_twins(ino) {
            self.pin_delegation(ino, file);
        }
        change
    }

    /// Observes a reply that is about to be sent. Returns the file that may have got new twins, for
    /// [`Self::evict_twins`].
    pub(crate) fn on_reply(&mut self, facts: &Facts, token: u64, reply: &Reply) -> Option<InodeId> {
        self.locks.on_reply(token, reply);
        let change = self.requests.remove(&token)?.pages;
        if let Some(detached) = self.writebacks.get(token) {
            let state = PageRequest { written_back: Some(detached.ino), ..Default::default() };
            self.requests.insert(token, state);
        }

        let (twinned, read_end, opened) = match (&change, reply) {
            (&Some(PageChange::Read(ino, range)), _) => (Some(ino), range.end(), None),
            (&Some(PageChange::Written { ino, .. }), _) => (Some(ino), 0, None),
            (&Some(PageChange::Opened(ino, _)), Reply::Opened(_)) => (None, 0, ino),
            (Some(PageChange::Opened(..)), Reply::Created(_, file)) => (None, 0, Some(file.ino)),
            _ => (None, 0, None),
        };
        let opened = opened.filter(|ino| !self.twins.is_mappable(*ino));
        self.twins.on_reply(change, reply);

        if let Some(ino) = opened.filter(|ino| self.twins.is_mappable(*ino)) {
            self.on_mappable(facts, ino);
        }
        if let Some(ino) = twinned {
            self.mark_beyond_size(ino, &(facts.file)(ino), read_end);
            self.drop_zeroed_pages();
        }
        twinned
    }

    /// Called for a handle whose reply the kernel has never got.
    pub(crate) fn discard_handle(&mut self, handle: Handle) {
        self.twins.on_request(&Request::Release { handle }, |_| false);
    }

    /// Deals with the pages from before the file was mappable.
    fn on_mappable(&mut self, facts: &Facts, ino: InodeId) {
        let file = (facts.file)(ino);
        if !file.has_pages {
            return self.twins.on_write_back(ino);
        }

        let may_keep = !self.twins.lacks_twins(ino)
            || self.handover_sequence.is_none() && self.pin_delegation(ino, &file);
        if may_keep {
            self.actions.push(Action::MayHaveStores);
        } else {
            self.actions.push(Action::MarkStale { ino, bytes: 0..u64::MAX });
            self.twins.on_write_back(ino);
        }
    }

    /// Holds a read while too many twins wait for eviction, and an open that would drop many pages.
    pub(super) fn wait_for_twins(&mut self, facts: &Facts, pending: &Pending) -> Option<Awaited> {
        if let Some(delay) = self.read_delay(pending.token) {
            self.actions.push(Action::Count("delayed_reads"));
            return Some(Awaited::Time(facts.now + delay));
        }

        let ino = self.delegation_for_open(facts, &pending.request)?;
        self.actions.push(Action::RequestDelegation(ino));
        Some(Awaited::Delegation(ino, facts.now + DELEGATION_WAIT_MAX))
    }

    /// The file whose write delegation this open should ask for, to keep its pages.
    fn delegation_for_open(&self, facts: &Facts, request: &Request) -> Option<InodeId> {
        let Request::Open { ino, mode } = *request else { return None };
        let may_keep_pages = mode.read && mode.write && !mode.direct && !mode.truncate;
        if !may_keep_pages || self.twins.tracks(ino) {
            return None;
        }

        let file = (facts.file)(ino);
        let has_many = file.cached_bytes > self.delegation_threshold() as u64;
        (has_many && file.is_leased && self.handover_sequence.is_none()).then_some(ino)
    }

    /// The size of twins that justifies a write delegation. The rest of the budget is for the reads
    /// until it is granted.
    fn delegation_threshold(&self) -> usize {
        self.twin_budget / 4 * 3
    }

    /// Keeps the twins within their budget.
    pub(crate) fn evict_twins(&mut self, facts: &Facts, ino: InodeId) {
        if self.twins.table().memory() > self.twin_budget / 2 {
            self.twins.forget_closed();
        }
        if self.twins.table().memory() > self.delegation_threshold()
            && let file = (facts.file)(ino)
            && !file.delegation.is_held()
            && self.handover_sequence.is_none()
            && self.delegation_requests.insert(ino)
        {
            self.actions.push(Action::RequestDelegation(ino));
        }

        // A handover needs a moment without drains, so it slows reads down instead for a while.
        let budget = self.twin_budget * if self.handover_sequence.is_some() { 3 } else { 1 };
        for eviction in self.twins.evict(budget) {
            tracing::debug!(?eviction, "dropping pages to free their twins");
            self.actions.push(Action::Count("evicted_pages"));
            self.delegation_requests.clear();
            if self.evicts_twins_early {
                self.twins.on_evicted(eviction);
                continue;
            }

            let scope =
                DrainScope::Evicted { start: eviction.bytes.start, end: eviction.bytes.end };
            let ino = eviction.ino;
            let id = self.barriers.add(Blocked::Eviction(eviction));
            self.actions.push(Action::Drain { id, ino, scope });
        }
    }

    /// How long to hold a read that would add twins while too many wait for eviction.
    fn read_delay(&self, token: u64) -> Option<Duration> {
        let limit = self.twin_budget + (self.twin_budget / 2).max(BACKLOG_BYTES_MIN);
        let memory = self.twins.table().memory();
        if memory < limit {
            return None;
        }

        let Some(PageChange::Read(ino, _)) = self.requests.get(&token)?.pages else { return None };
        let delay = READ_DELAY_MAX.min(READ_DELAY * (memory / limit) as u32);
        (self.barriers.is_evicting(ino) || self.handover_sequence.is_some()).then_some(delay)
    }

    /// Returns whether the recall must wait for stores. If so, [`Action::Recall`] follows.
    pub(crate) fn on_recall(&mut self, facts: &Facts, id: u64, ino: InodeId) -> bool {
        // Only the write delegation counts, and only if it is really held. Writebacks without one
        // can wait for another mount's recall, so waiting for them here could deadlock.
        let has_stores = self.may_be_dirty(facts, ino) || self.writebacks.has_detached(ino);
        if !has_stores || (facts.file)(ino).delegation != WriteDelegation::Recalled {
            return false;
        }

        let recall = Blocked::Recall { id: Some(id), ino, is_claimed: false };
        let id = self.drain_first(ino, DrainScope::File, recall);
        self.actions.push(Action::WatchDrain { id, ino });
        true
    }

    /// Called when the same write has blocked a recall's drain for a while. `buffered` lists the
    /// files whose writes may only be waiting for commits, which no quota delays.
    pub(crate) fn on_deadlock(&mut self, facts: &Facts, id: u64, buffered: &[InodeId]) {
        let Some(&Blocked::Recall { ino, is_claimed, .. }) = self.barriers.get(id) else { return };
        if buffered.contains(&ino) {
            self.actions.push(Action::WatchDrain { id, ino });
        } else if !is_claimed {
            // This supersedes any earlier claim, which may be shared.
            self.request_claim(facts, ino);
        }
    }

    /// Whether stores through a mapping of the file may have yet to reach the mount.
    pub(super) fn may_be_dirty(&self, facts: &Facts, ino: InodeId) -> bool {
        self.twins.is_mappable(ino) && (facts.file)(ino).has_pages
    }

    /// Returns whether the write delegation is valid. If so, it will not end without a recall.
    pub(super) fn pin_delegation(&mut self, ino: InodeId, file: &FileFacts) -> bool {
        let is_valid = file.delegation == WriteDelegation::Valid;
        if is_valid && !file.is_pinned {
            self.actions.push(Action::PinDelegation(ino));
        }
        is_valid
    }

    /// Tells the twins up to `end` where the kernel's size is.
    fn mark_beyond_size(&mut self, ino: InodeId, file: &FileFacts, end: u64) {
        if let Some((kernel_size, _)) = file.sizes {
            self.twins.mark_beyond_size(ino, kernel_size..end);
        }
    }

    /// Drops the pages in which the kernel may have replaced data with zeros.
    fn drop_zeroed_pages(&mut self) {
        while let Some((ino, bytes)) = self.twins.take_zeroed() {
            self.actions.push(Action::MarkStale { ino, bytes });
        }
    }
}
