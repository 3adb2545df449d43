//! Makes writable shared mappings safe.
//!
//! FUSE reports neither mappings nor the *stores* that programs make into them. The mount sees a
//! read of a page, and later a writeback of the whole page. Any file that is open for reading and
//! writing is therefore *mappable*, and any of its cached pages may be dirty.
//!
//! **A store is not written over newer data,** because only the bytes that differ from the page's
//! *twin*, a copy from before the store, are written (`twins.rs`). A page never outlives its twin,
//! unless the mount has the file's *write delegation*: sole access until the cluster's leader
//! recalls it (`pages.rs`). Where a store must precede another mount's write, that write waits:
//!
//! - An unlock, and the return of a write delegation, first *drain* the file: the kernel writes its
//!   dirty pages back, and usually drops them (`ordering.rs`).
//! - If a program can finish before its stores are written, the leader makes other mounts wait for
//!   them, through the write delegation or a *claim* (`claims.rs`). If an outage prevents that, the
//!   stores fail if another mount has changed the same bytes (`stores.rs`).
//! - A lost session has lost its locks, delegations and claims, so its stores are rejected.
//!
//! **A store is not lost,** because Linux's single attempt at a writeback is retried after every
//! transient error (`writeback_queue.rs`), and space for it is reserved before a hole is paged in
//! (`reservations.rs`). Stores that fail nevertheless also fail the file's next sync.
//!
//! `Mappings` owns all this state. It is told of events, together with `Facts` about the client and
//! the kernel's cache, and answers with `Action`s (`interface.rs`).

pub(super) mod barriers;
pub(super) mod block_counts;
mod claims;
pub(crate) mod diff;
mod exclusive_locks;
pub(super) mod interface;
mod ordering;
mod page_bitmap;
pub(crate) mod page_request;
mod pages;
pub mod reservations;
mod space;
mod stores;
#[cfg(test)]
mod tests;
mod twin_table;
pub(crate) mod twins;
mod writeback_queue;

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_client::Config;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::kernel_cache::DrainScope;
use super::requests::{Handle, OpenMode, Request, WriteKind};
use barriers::{Barriers, Blocked};
use claims::Claims;
use exclusive_locks::ExclusiveLocks;
use interface::{Action, Facts, Purpose};
use page_request::PageRequests;
use reservations::{MappedSpace, UsesMapping};
use twins::Twins;
use writeback_queue::WritebackQueue;

/// Twins may take as much memory as the cache, but at least this much.
const TWIN_BYTES_MIN: usize = 8 << 20;
/// A mount may have this much in dirty mapped pages even if its cache is smaller.
const DIRTY_BYTES_MIN: u64 = 64 << 20;

/// The limit on a mount's dirty mapped pages, and on the writebacks that it has detached.
pub(crate) fn dirty_limit(cache_bytes: u64) -> u64 {
    cache_bytes.max(DIRTY_BYTES_MIN)
}

#[derive(Debug, Default)]
pub(crate) struct Mappings {
    twins: Twins,
    twin_budget: usize,
    /// The files whose write delegation was requested to save twins, since the last eviction.
    delegation_requests: BTreeSet<InodeId>,
    /// The newest twin at [`Mappings::begin_handover`].
    handover_sequence: Option<u64>,
    space: MappedSpace,
    writebacks: WritebackQueue,
    /// How long writebacks may make no progress before they are detached.
    stall_timeout: Duration,
    claims: Claims,
    barriers: Barriers,
    locks: ExclusiveLocks,
    /// The requests in flight that [involve](Mappings::involves) mappings.
    requests: PageRequests,
    sessions_lost: u64,
    /// Deliberate bugs, which the simulator must catch.
    leaves_stores_behind: bool,
    evicts_twins_early: bool,
    actions: Vec<Action>,
}

impl Mappings {
    pub(crate) fn new(config: &Config, uses_mapping: UsesMapping) -> Self {
        Mappings {
            twin_budget: config.cache_bytes.max(TWIN_BYTES_MIN),
            space: MappedSpace::new(uses_mapping),
            writebacks: WritebackQueue::new(dirty_limit(config.cache_bytes as u64)),
            // Shortly before an attempt times out, so that a waiting `msync` fails with it.
            stall_timeout: config.op_timeout / 5 * 4,
            leaves_stores_behind: config.injected_bug == Some(InjectedBug::StoresLeftBehind),
            ..Mappings::default()
        }
    }

    pub(crate) fn set_twin_budget(&mut self, bytes: usize) {
        self.twin_budget = bytes;
    }

    pub(crate) fn inject_early_evictions(&mut self) {
        self.evicts_twins_early = true;
    }

    /// What the latest event asks for, in order.
    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// Whether the request may concern a mapping. Any other need not be reported.
    pub(crate) fn involves(&self, request: &Request) -> bool {
        let may_have_stores = |ino| {
            self.twins.tracks(ino)
                || self.writebacks.has_file(ino)
                || self.claims.stage(ino).is_some()
        };
        match *request {
            Request::Open { mode, .. } | Request::Create { mode, .. } => mode.write,
            Request::Write { kind: WriteKind::Mapped, .. } => true,
            // These can concern other files than their own.
            Request::SetLock { .. }
            | Request::Flush { .. }
            | Request::Release { .. }
            | Request::Rename { .. }
            | Request::Sync { .. } => true,
            _ => request.accessed_files().any(may_have_stores),
        }
    }

    /// Whether the request in flight was reported, so that its reply must be too.
    pub(crate) fn tracks(&self, token: u64) -> bool {
        self.requests.contains_key(&token)
    }

    pub(crate) fn on_call_done(
        &mut self,
        facts: &Facts,
        purpose: Purpose,
        result: Result<dfs_client::Reply, Status>,
    ) {
        match purpose {
            Purpose::Reservation { request } => self.on_reservation(facts, request, result),
            Purpose::LateStores { request } => self.on_late_stores_checked(facts, request, result),
            Purpose::Claim { number } => self.on_claim_answered(facts, number, result.err()),
        }
    }

    /// Whether `advance_waits`, `advance_claims` or `advance_writebacks` may have anything to do.
    pub(crate) fn has_work(&self) -> bool {
        self.barriers.has_awaiting() || !self.writebacks.is_empty() || !self.claims.is_empty()
    }

    pub(crate) fn next_deadline(&self) -> Time {
        let stores = self.writebacks.next_deadline().min(self.claims.next_deadline());
        stores.min(self.barriers.next_deadline()).min(self.space.next_probe())
    }

    pub(crate) fn on_deadline(&mut self, facts: &Facts) {
        self.writebacks.on_deadline(facts.now);
        self.probe_reads(facts.now);
    }

    /// Rejects all stores so far. Other mounts may have taken the session's locks and delegations,
    /// possibly hours ago.
    pub(crate) fn on_session_lost(&mut self, facts: &Facts) {
        self.sessions_lost += 1;
        self.space.on_session_lost();
        self.claims.on_session_lost();

        for token in self.writebacks.waiting() {
            self.on_written(facts, token, Err(Status::SessionGone), None);
        }
        for read in self.barriers.on_session_lost() {
            self.resume(facts, read);
        }
        for ino in self.dirty_files(facts) {
            self.fence(ino);
        }
    }

    /// Rejects the file's writebacks until the kernel has dropped its pages.
    pub(crate) fn fence(&mut self, ino: InodeId) {
        self.drain_first(ino, DrainScope::File, Blocked::StaleWritebacks { ino });
    }

    /// Called when the kernel has evicted the inode.
    pub(crate) fn on_forget(&mut self, ino: InodeId) {
        self.twins.forget(ino);
    }

    pub(crate) fn check_invariants(&self) {
        self.twins.check_invariants();
        self.space.check_invariants();
        self.writebacks.check_invariants();
    }
}

/// Replacing the mount process.
impl Mappings {
    /// Drops all mappable pages. Later ones get twins, and later unlocks drain their files, because
    /// the write delegations are about to end without a recall.
    pub(crate) fn begin_handover(&mut self, facts: &Facts) {
        self.twins.forget_closed();
        self.handover_sequence = Some(self.twins.table().last_sequence());
        for ino in self.dirty_files(facts) {
            let id = self.barriers.next_id();
            self.actions.push(Action::Drain { id, ino, scope: DrainScope::File });
        }
    }

    pub(crate) fn cancel_handover(&mut self) {
        self.handover_sequence = None;
    }

    /// The twins of the pages that the kernel has read since [`Self::begin_handover`].
    pub(crate) fn twins_for_successor(&self) -> Vec<u8> {
        self.twins.table().encode_since(self.handover_sequence.unwrap_or(0))
    }

    /// Called when a successor serves the handles.
    pub(crate) fn retire(&mut self) {
        (self.twins, self.locks) = Default::default();
    }

    /// Takes over the handles that are open for writing, and the twins if there are any.
    pub(crate) fn inherit(
        &mut self,
        handles: impl Iterator<Item = (Handle, InodeId, OpenMode)>,
        twins: &[u8],
    ) {
        handles.for_each(|(handle, ino, mode)| self.twins.inherit_handle(handle, ino, mode));
        self.twins.inherit(twins);
    }
}

/// What the rest of the mount may know.
impl Mappings {
    /// The files whose stores may have yet to reach the mount.
    pub(crate) fn dirty_files(&self, facts: &Facts) -> BTreeSet<InodeId> {
        self.twins.mappable_files().filter(|ino| (facts.file)(*ino).has_pages).collect()
    }

    pub(crate) fn twins(&self) -> &Twins {
        &self.twins
    }

    pub(crate) fn writebacks(&self) -> &WritebackQueue {
        &self.writebacks
    }

    pub(crate) fn barriers(&self) -> &Barriers {
        &self.barriers
    }

    /// The number of writebacks that have failed.
    pub(crate) fn lost_writebacks(&self) -> u64 {
        self.space.lost()
    }

    /// The file in which the request releases or downgrades an exclusive lock.
    pub(crate) fn unlocked_file(&self, request: &Request) -> Option<InodeId> {
        self.locks.released_by(request)
    }
}
