//! Orders requests after the changes in the kernel's page cache that precede them.
//! `mmap/barriers.rs` explains the cases.

use std::collections::BTreeSet;

use dfs_client::internal::{data_lifetime, request_write_if_unshared};
use dfs_client::{Call, InjectedBug, Invalidation};
use dfs_proto::posix::locks::LockMode;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::RenameMode;

use super::Fs;
use super::call_owner::CallOwner;
use super::kernel_cache::{DrainScope, Timeout};
use super::ledger::Entry;
use super::mmap::barriers::{AwaitedStores, Blocked, Pending};
use super::request_state::RequestState;
use super::requests::{Reply, Request};

/// Asynchronous I/O can submit any number of reads. This many of at least this size run at a time.
/// Each file has a share of at least one, so that those which wait do not hold up the others.
const LARGE_READS_MAX: usize = 64;
const LARGE_READ_BYTES: u64 = 64 << 10;

impl Fs {
    pub(super) fn start_in_order(&mut self, now: Time, mut pending: Pending) {
        if let Request::Read { ino, range, paged: false, .. } = pending.request
            && range.length >= LARGE_READ_BYTES
            && self.direct_reads.entry(ino).or_default().insert(pending.token)
            && let share = LARGE_READS_MAX.div_ceil(self.direct_reads.len())
            && let Some(&earlier) = self.direct_reads[&ino].iter().nth_back(share)
        {
            return self.start_after(earlier, pending);
        }
        if let Some(earlier) = self.preceding_request(&pending) {
            return self.start_after(earlier, pending);
        }
        if let Some(delay) = self.read_delay(&pending) {
            self.count_safeguard("delayed_reads");
            return self.barriers.add_timed(Blocked::Request(pending), now + delay);
        }
        if let Some(ino) = self.request_delegation_for_open(now, &pending.request) {
            let awaited = AwaitedStores::Delegation(ino);
            return self.barriers.add_awaiting(Blocked::Request(pending), awaited);
        }
        if self.config.sabotage == Some(InjectedBug::StoresLeftBehind) {
            return self.resume(now, Blocked::Request(pending));
        }
        if let Some(locked) = self.shadow_pages.locks.released_by(&pending.request) {
            pending.undrained = self.other_files_with_stores(now, locked);
        } else if self.renamed_directories(&pending.request).next().is_some() {
            let files = BTreeSet::from_iter(self.shadow_pages.mappable_files()).into_iter();
            let dirty = files.filter(|ino| self.may_be_dirty(*ino));
            let committed = dirty.filter(|ino| self.is_committed_by(&pending.request, *ino));
            pending.undrained = committed.map(|ino| (ino, DrainScope::File)).collect();
        }
        let first = self.preceding_stores(now, &pending.request);
        if first.is_some() || !pending.undrained.is_empty() {
            self.newly_blocked.push(pending.token);
        }
        match first {
            Some((ino, scope)) => self.drain_first(now, ino, scope, Blocked::Request(pending)),
            None => self.resume(now, Blocked::Request(pending)),
        }
    }

    /// Holds a request until the reply to `earlier` is sent.
    pub(super) fn start_after(&mut self, earlier: u64, pending: Pending) {
        self.newly_blocked.push(pending.token);
        let id = self.barriers.add(Blocked::Request(pending));
        self.after_reply.entry(earlier).or_default().push(id);
    }

    /// The request whose reply this one must wait for.
    fn preceding_request(&self, pending: &Pending) -> Option<u64> {
        let closed_file = |close: &Pending| match close.request {
            Request::Release { .. } => self.shadow_pages.locks.released_by(&close.request),
            // A new process may get the killed one's owner ID, and must not lose its locks.
            Request::Flush { ino, .. } if self.abandoned_closes.contains(&close.token) => Some(ino),
            _ => None,
        };
        let ino = match pending.request {
            Request::SetLock { ino, .. } | Request::TestLock { ino, .. } => ino,
            Request::Release { .. } => closed_file(pending)?,
            _ => return self.kernel_cache.preceding_write(&pending.request),
        };
        // close(2) does not wait for RELEASE, so the application takes the lock for released.
        let closes = self.barriers.requests().filter(|it| closed_file(it) == Some(ino));
        closes.map(|close| close.token).filter(|close| *close < pending.token).max()
    }

    /// Whether the request renames a directory above the file, which commits its stores too.
    pub(super) fn is_committed_by(&self, request: &Request, file: InodeId) -> bool {
        let parents = &self.translator.losses.parents;
        self.renamed_directories(request).any(|directory| parents.may_be_below(file, directory))
    }

    fn renamed_directories(&self, request: &Request) -> impl Iterator<Item = InodeId> {
        let entries = match request {
            Request::Rename { from_parent, from_name, to_parent, to_name, mode, .. } => [
                Some(Entry::new(*from_parent, from_name)),
                (*mode == RenameMode::Exchange).then(|| Entry::new(*to_parent, to_name)),
            ],
            _ => [None, None],
        };
        let parents = &self.translator.losses.parents;
        let inos = entries.into_iter().filter_map(|entry| parents.inode_at(entry?));
        inos.filter(|ino| parents.is_directory(*ino))
    }

    /// The files to drain before an exclusive lock on `locked` is released.
    fn other_files_with_stores(
        &mut self,
        now: Time,
        locked: InodeId,
    ) -> Vec<(InodeId, DrainScope)> {
        let mut files = Vec::new();
        for ino in self.shadow_pages.used_files().into_iter().filter(|ino| *ino != locked) {
            if !self.shadow_pages.is_mappable(ino) || !self.needs_drain_to_unlock(now, ino) {
                self.shadow_pages.on_clean(ino);
                continue;
            }
            files.push((ino, self.unlock_scope()));
        }
        files
    }

    fn unlock_scope(&self) -> DrainScope {
        if self.handover_sequence.is_some() { DrainScope::File } else { DrainScope::Stores }
    }

    /// Chooses whether the drain for an unlock keeps the pages.
    fn scope_to_unlock(&mut self, now: Time, ino: InodeId, is_bystander: bool) -> DrainScope {
        let is_leased = data_lifetime(&self.core, ino).is_some_and(|until| now < until);
        let may_keep = self.kernel_cache.can_visit()
            && self.kernel_cache.has_pages(ino)
            && !self.kernel_cache.may_have_old_pages(ino, is_leased);
        let page_use = self.kernel_cache.page_use(ino).filter(|_| may_keep);
        let plan = page_use.map(|it| it.plan_flush(is_bystander)).unwrap_or_default();
        tracing::debug!(%ino, is_bystander, is_leased, ?plan, "an unlock flushes possible stores");
        if plan.wants_delegation {
            request_write_if_unshared(&mut self.core, now, ino);
        }
        if plan.keeps_pages { DrainScope::Stores } else { DrainScope::File }
    }

    fn needs_drain_to_unlock(&mut self, now: Time, ino: InodeId) -> bool {
        self.may_be_dirty(ino)
            && (self.handover_sequence.is_some() || !self.core.keep_exclusive_write(now, ino))
    }

    /// The mapped pages that must be written back before this request.
    fn preceding_stores(&mut self, now: Time, request: &Request) -> Option<(InodeId, DrainScope)> {
        let (ino, start, length) = match *request {
            // A shared lock counts as an unlock, because it may downgrade an exclusive one.
            Request::SetLock { ino, ref lock, .. } if lock.mode != Some(LockMode::Exclusive) => {
                let needs_drain = self.needs_drain_to_unlock(now, ino);
                return needs_drain.then(|| (ino, self.unlock_scope()));
            }
            Request::Seek { ino, .. } => {
                return self.may_be_dirty(ino).then_some((ino, DrainScope::LockedFile));
            }
            Request::Read { ino, range, paged: false, .. } => (ino, range.offset, range.length),
            Request::Write { ino, offset, ref bytes, .. }
                if self.kernel_cache.bypasses_pages(request) =>
            {
                if self.shadow_pages.is_mappable(ino)
                    && (self.has_unshadowed(ino) || self.shadow_pages.may_have_unshadowed(ino))
                {
                    return Some((ino, DrainScope::LockedFile));
                }
                (ino, offset, bytes.len() as u64)
            }
            _ => return None,
        };
        let end = start.saturating_add(length);
        (self.kernel_cache.misses_dirty_pages(ino, start, end)
            && self.shadow_pages.is_mappable(ino))
        .then_some((ino, DrainScope::Bytes { start, end }))
    }

    /// Whether stores through a mapping of the file may have yet to reach the mount.
    pub(super) fn may_be_dirty(&self, ino: InodeId) -> bool {
        self.shadow_pages.is_mappable(ino) && self.kernel_cache.may_be_dirty(ino)
    }

    pub(super) fn has_unshadowed(&mut self, ino: InodeId) -> bool {
        if !self.kernel_cache.may_be_dirty(ino) {
            self.shadow_pages.on_write_back(ino);
        }
        self.shadow_pages.has_unshadowed(ino)
    }

    pub(super) fn drain_first(
        &mut self,
        now: Time,
        ino: InodeId,
        scope: DrainScope,
        blocked: Blocked,
    ) {
        self.count_safeguard("lock_barriers");
        tracing::debug!(%ino, ?scope, "draining mapped pages");
        let is_recall = matches!(blocked, Blocked::Recall { .. });
        let is_locked = matches!(&blocked, Blocked::Request(Pending { request: Request::SetLock { ino: locked, .. }, .. }) if *locked == ino);
        let id = self.barriers.add(blocked);
        if scope.drops_all_pages() {
            self.shadow_pages.on_drain(id, ino);
        }
        let scope = match scope {
            DrainScope::Stores => self.scope_to_unlock(now, ino, !is_locked),
            scope => scope,
        };
        self.kernel_cache.drain(now, id, ino, scope);
        if is_recall {
            self.kernel_cache.on_recall_delayed(now, id, ino);
        }
    }

    /// Continues work that has stopped waiting for the kernel.
    pub(super) fn resume(&mut self, now: Time, mut blocked: Blocked) {
        if let Blocked::Request(pending) = &mut blocked
            && let Some((ino, scope)) = pending.undrained.pop()
        {
            return self.drain_first(now, ino, scope, blocked);
        }
        let Some(awaited) = self.awaited_stores(&blocked) else {
            return self.proceed(now, blocked);
        };
        if let Blocked::Request(pending) = &blocked {
            self.newly_blocked.push(pending.token);
        }
        self.barriers.add_awaiting(blocked, awaited);
    }

    pub(super) fn proceed(&mut self, now: Time, blocked: Blocked) {
        match blocked {
            Blocked::Request(Pending { token, context, request, interrupted, .. }) => {
                self.translate_request(token, context, request);
                if interrupted {
                    self.translator.on_interrupt(token);
                }
            }
            Blocked::Grant { token } => self.drain_for_grant(now, token),
            Blocked::Recall { id: Some(id), ino, .. } => {
                self.recall(now, id, Invalidation::Inode { ino })
            }
            Blocked::Eviction(eviction) => self.shadow_pages.on_evicted(eviction),
            Blocked::Flush { token } => self.call(now, CallOwner::Process { token }, Call::Flush),
            Blocked::Space { token } => {
                let freed = self.mapped_space.on_dropped(now, token);
                self.core.free_mapped(freed);
                if let Some(bytes) = self.mapped_space.needed(token) {
                    self.call(
                        now,
                        CallOwner::Reservation { request: token },
                        Call::ReserveMapped { bytes },
                    );
                }
            }
            Blocked::Recall { id: None, .. } | Blocked::StaleWritebacks { .. } => {}
        }
    }

    /// Called when the reply to `token` is sent.
    pub(super) fn start_followers(&mut self, now: Time, token: u64) {
        for id in self.after_reply.remove(&token).unwrap_or_default() {
            if let Some(Blocked::Request(pending)) = self.barriers.take(id) {
                self.start_in_order(now, pending);
            }
        }
    }

    pub(super) fn on_timeout(&mut self, now: Time, timeout: Timeout) {
        let error = Reply::Error(Status::TimedOut);
        match timeout {
            Timeout::Drain { id: barrier } => match self.barriers.take(barrier) {
                // A close releases its locks in any case.
                Some(
                    close @ Blocked::Request(Pending {
                        request: Request::Flush { .. } | Request::Release { .. },
                        ..
                    }),
                ) => self.resume(now, close),
                Some(Blocked::Request(Pending { token, .. })) => self.send_reply(now, token, error),
                Some(Blocked::Grant { token }) => {
                    self.end_grant(now, token, Some(Status::TimedOut))
                }
                Some(Blocked::Space { .. }) | None => {}
                Some(other) => self.barriers.insert(barrier, other),
            },
            Timeout::Deadlock { id } => match self.barriers.take(id) {
                // The write may only be waiting for the file's commits, which no quota delays.
                Some(recall @ Blocked::Recall { ino, .. })
                    if self.core.dirty_files().contains(&ino) =>
                {
                    self.barriers.insert(id, recall);
                    self.kernel_cache.on_recall_delayed(now, id, ino);
                }
                Some(recall @ Blocked::Recall { ino, is_claimed, .. })
                    if self.has_exclusive_claims() =>
                {
                    self.barriers.insert(id, recall);
                    if !is_claimed {
                        self.request_claim(now, ino);
                    }
                }
                // At this level, all pages under a quota have twins.
                Some(recall) => self.proceed(now, recall),
                None => {}
            },
            Timeout::BlockedDrain { id, ino } => {
                let mut locked = self.barriers.locked_pages(ino);
                let grants = self.grants.by_token.values().filter(|grant| grant.locked == ino);
                locked.extend(grants.filter_map(|grant| grant.pages));
                self.kernel_cache.skip_pages(now, id, locked);
            }
            // The kernel will never release the handle or the lookup that it was to get.
            Timeout::Reply { thread, ino, reply } => {
                if let Reply::Opened(handle) | Reply::Created(handle, _) = reply {
                    self.shadow_pages.on_request(&Request::Release { handle }, |_| false);
                    self.translator.discard_handle(handle);
                }
                match reply {
                    Reply::Entry(file) | Reply::Created(_, file) => self.on_forget(file.ino, 1),
                    Reply::Written(_) => {
                        let state =
                            RequestState { thread, written: ino, ..RequestState::default() };
                        self.failed_writes.on_reply(&state, &error);
                    }
                    _ => {}
                }
            }
        }
    }
}
