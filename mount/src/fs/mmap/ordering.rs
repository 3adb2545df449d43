//! Orders requests after the stores that precede them. A request first waits for *drains*, in which
//! the kernel writes a file's dirty pages back, and then for the stores that the mount has
//! [detached](super::stores).
//!
//! - **File locks cover mappings.** An unlock drains the locked file. If the lock is exclusive, it
//!   drains all files, which it may protect too. A file with a write delegation is exempt: any
//!   access by another client, even a lock request, recalls that, and the recall drains the file.
//! - **Renaming a directory commits the stores below it,** like other writes.
//! - **Direct I/O comes after earlier stores,** which Linux ensures only from 6.6 on.
//! - **`SEEK_DATA` sees stores into holes.** Otherwise `cp` would skip them.
//!
//! If a drain stalls, its request fails, except that a close still unlocks. A recall waits until
//! the leader revokes the delegation.

use dfs_proto::posix::locks::LockMode;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::Mappings;
use super::barriers::{Awaited, Blocked, Pending};
use super::interface::{Action, Facts, WriteDelegation};
use crate::fs::kernel_cache::DrainScope;
use crate::fs::requests::{Reply, Request, WriteKind};

impl Mappings {
    /// Returns the request if it may start now. Otherwise an action starts or answers it.
    pub(crate) fn admit(&mut self, facts: &Facts, mut pending: Pending) -> Option<Pending> {
        let token = pending.token;
        if let Request::Write { kind: WriteKind::Mapped, .. } = pending.request {
            self.queue_writeback(facts, token, pending.request);
            return None;
        }
        if let Some(awaited) = self.wait_for_twins(facts, &pending) {
            self.barriers.add_awaiting(Blocked::Request(pending), awaited);
            return None;
        }

        if !self.leaves_stores_behind {
            pending.undrained = self.other_drains(facts, &pending.request);
            pending.undrained.extend(self.own_drain(facts, &pending.request));
        }
        if pending.undrained.is_empty() && self.awaited_by(facts, &pending.request).is_none() {
            self.locks.on_request(pending.token, &pending.request);
            return Some(pending);
        }

        self.actions.push(Action::Waiting { token });
        self.resume(facts, Blocked::Request(pending));
        None
    }

    /// The files that must be drained although the request is about another.
    fn other_drains(&mut self, facts: &Facts, request: &Request) -> Vec<(InodeId, DrainScope)> {
        if let Request::Rename { .. } = request {
            let mut files = self.dirty_files(facts);
            files.retain(|ino| (facts.moves_file)(request, *ino));
            return files.into_iter().map(|ino| (ino, DrainScope::File)).collect();
        }

        let Some(locked) = self.locks.released_by(request) else { return Vec::new() };
        let mut drains = Vec::new();
        for ino in self.twins.used_files().into_iter().filter(|ino| *ino != locked) {
            match self.drain_to_unlock(facts, ino) {
                Some(drain) => drains.push(drain),
                None => self.twins.on_clean(ino),
            }
        }
        drains
    }

    /// The pages of the request's own file that must be written back before it.
    fn own_drain(&mut self, facts: &Facts, request: &Request) -> Option<(InodeId, DrainScope)> {
        let (ino, start, length) = match *request {
            // A shared lock counts as an unlock, because it may downgrade an exclusive one.
            Request::SetLock { ino, lock, .. } if lock.mode != Some(LockMode::Exclusive) => {
                return self.drain_to_unlock(facts, ino);
            }
            Request::Seek { ino, .. } => {
                return self.may_be_dirty(facts, ino).then_some((ino, DrainScope::LockedFile));
            }
            Request::Read { ino, range, paged: false, .. } => (ino, range.offset, range.length),
            Request::Write { ino, offset, ref bytes, .. } if (facts.is_direct_write)(request) => {
                if self.twins.lacks_twins(ino) && self.may_be_dirty(facts, ino) {
                    return Some((ino, DrainScope::LockedFile));
                }
                (ino, offset, bytes.len() as u64)
            }
            _ => return None,
        };

        let end = start.saturating_add(length);
        let is_missed = self.twins.is_mappable(ino) && (facts.misses_dirty_pages)(ino, start..end);
        is_missed.then_some((ino, DrainScope::Bytes { start, end }))
    }

    fn drain_to_unlock(&mut self, facts: &Facts, ino: InodeId) -> Option<(InodeId, DrainScope)> {
        let file = self.twins.is_mappable(ino).then(|| (facts.file)(ino))?;
        if !file.has_pages {
            None
        } else if self.handover_sequence.is_some() {
            Some((ino, DrainScope::File))
        } else {
            (!self.pin_delegation(ino, &file)).then_some((ino, DrainScope::Stores))
        }
    }

    /// Holds the work until the file is drained. Returns the drain's ID.
    pub(super) fn drain_first(&mut self, ino: InodeId, scope: DrainScope, blocked: Blocked) -> u64 {
        tracing::debug!(%ino, ?scope, "draining mapped pages");
        self.actions.push(Action::Count("lock_barriers"));
        let is_locked =
            matches!(blocked.request(), Some(&Request::SetLock { ino: it, .. }) if it == ino);
        let id = self.barriers.add(blocked);
        self.actions.push(match scope {
            DrainScope::Stores => Action::DrainForUnlock { id, ino, is_bystander: !is_locked },
            scope => Action::Drain { id, ino, scope },
        });
        id
    }

    /// An ID for a refresh that another part of the mount waits for.
    pub(crate) fn next_barrier_id(&mut self) -> u64 {
        self.barriers.next_id()
    }

    pub(crate) fn on_drained(&mut self, facts: &Facts, id: u64) {
        // The barrier is gone if the drain has timed out, or the session has ended.
        let Some(blocked) = self.barriers.take(id) else { return };

        // While a direct write is in flight, all new pages get twins.
        if let Some(&Request::Write { ino, .. }) = blocked.request() {
            self.twins.on_write_back(ino);
        }
        self.resume(facts, blocked);
    }

    /// Called when the drain makes no progress. It continues nevertheless.
    pub(crate) fn on_drain_stalled(&mut self, facts: &Facts, id: u64) {
        if !matches!(self.barriers.get(id), Some(Blocked::Request(_))) {
            return;
        }

        match self.barriers.take(id) {
            Some(Blocked::Request(it)) if !it.request.is_close() => {
                self.fail(it.token, Status::TimedOut)
            }
            // A close releases its locks in any case.
            close => close.into_iter().for_each(|close| self.resume(facts, close)),
        }
    }

    /// Continues work that has stopped waiting for the kernel.
    pub(crate) fn resume(&mut self, facts: &Facts, mut blocked: Blocked) {
        if let Blocked::Request(pending) = &mut blocked
            && let Some((ino, scope)) = pending.undrained.pop()
        {
            self.drain_first(ino, scope, blocked);
            return;
        }

        let awaited = match &blocked {
            Blocked::Request(pending) => self.awaited_by(facts, &pending.request),
            Blocked::Recall { ino, .. } => self.detached_stores(|file| file == *ino),
            Blocked::Flush { .. } => self.detached_stores(|_| true),
            _ => None,
        };
        let Some(awaited) = awaited else { return self.proceed(facts, blocked) };

        if let Blocked::Request(Pending { token, .. }) = blocked {
            self.actions.push(Action::Waiting { token });
        }
        self.barriers.add_awaiting(blocked, awaited);
    }

    /// Continues work that has nothing left to wait for.
    pub(super) fn proceed(&mut self, facts: &Facts, blocked: Blocked) {
        match blocked {
            Blocked::Request(pending) => {
                self.locks.on_request(pending.token, &pending.request);
                self.actions.push(Action::Start(pending));
            }
            Blocked::Recall { id: Some(id), ino, .. } => {
                self.actions.push(Action::Recall { id, ino })
            }
            Blocked::Eviction(eviction) => self.twins.on_evicted(eviction),
            Blocked::Flush { token } => self.actions.push(Action::Flush { token, result: Ok(()) }),
            Blocked::Space { token } => self.on_reserved_pages_dropped(facts.now, token),
            Blocked::Recall { id: None, .. } | Blocked::StaleWritebacks { .. } => {}
        }
    }

    /// Continues the work whose wait in the mount is over. Returns whether there was any.
    pub(crate) fn advance_waits(&mut self, facts: &Facts) -> bool {
        let mut has_work = false;
        while let Some(id) = self.barriers.find_awaiting(|blocked, awaited| match *awaited {
            Awaited::Time(until) => until <= facts.now,
            Awaited::Delegation(ino, until) => {
                until <= facts.now || (facts.file)(ino).delegation != WriteDelegation::Requested
            }
            Awaited::Detached(ref files) => files.iter().all(|&(ino, last)| {
                self.writebacks.detached(ino).next().is_none_or(|(first, _)| first > last)
            }),
            Awaited::Claim(ino) => {
                blocked.request().and_then(|it| self.awaited_claim(it)) != Some(ino)
            }
        }) {
            has_work = true;
            match self.barriers.take_awaiting(id) {
                // Stores that were detached since then are no reason to wait again.
                (blocked, Awaited::Detached(_)) => self.proceed(facts, blocked),
                (request, _) => self.resume(facts, request),
            }
        }
        has_work
    }

    /// The claim or detached stores that the request must wait for.
    fn awaited_by(&self, facts: &Facts, request: &Request) -> Option<Awaited> {
        let claim = self.awaited_claim(request).map(Awaited::Claim);
        claim.or_else(|| self.detached_stores(|file| self.follows_stores(facts, request, file)))
    }

    fn detached_stores(&self, is_awaited: impl Fn(InodeId) -> bool) -> Option<Awaited> {
        let files = self.writebacks.files_with_detached().filter(|ino| is_awaited(*ino));
        let newest = |ino| Some((ino, self.writebacks.detached(ino).next_back()?.0));
        let files = Vec::from_iter(files.filter_map(newest));
        (!files.is_empty()).then_some(Awaited::Detached(files))
    }

    fn follows_stores(&self, facts: &Facts, request: &Request, file: InodeId) -> bool {
        match *request {
            _ if self.locks.released_by(request).is_some() => true,
            Request::Sync { ino, directory, .. } => directory || ino == file,
            Request::Flush { ino, handle, .. } => {
                ino == file && self.twins.is_open_for_writing(handle)
            }
            Request::Release { handle } => {
                self.writebacks.detached(file).any(|(_, it)| it.handle == handle)
            }
            Request::SetLock { ino, lock, .. } => {
                ino == file && lock.mode != Some(LockMode::Exclusive)
            }
            Request::Read { ino, range, .. } if ino == file => self
                .writebacks
                .detached(file)
                .any(|(_, it)| it.overlaps(&(range.offset..range.end()))),
            Request::Rename { .. } => (facts.moves_file)(request, file),
            _ => request.accessed_files().any(|ino| ino == file),
        }
    }

    /// The file whose claim must be released before the request starts. The leader lets claimants
    /// pass each other, so the request could otherwise miss another claimant's stores. Nobody
    /// passes an exclusive claim.
    fn awaited_claim(&self, request: &Request) -> Option<InodeId> {
        let is_shared =
            |ino: &InodeId| self.claims.stage(*ino).is_some() && !self.barriers.is_claimed(*ino);
        request.accessed_files().find(is_shared)
    }

    /// Fails the calls that wait for the file's stores or claim. A release or recall cannot fail.
    pub(super) fn fail_waits(&mut self, ino: InodeId, status: Status) {
        while let Some(id) = self.barriers.find_awaiting(|blocked, awaited| {
            let can_fail = match blocked {
                Blocked::Request(pending) => !matches!(pending.request, Request::Release { .. }),
                other => matches!(other, Blocked::Flush { .. }),
            };
            let awaits_file = match awaited {
                Awaited::Detached(files) => files.iter().any(|(file, _)| *file == ino),
                Awaited::Claim(file) => *file == ino,
                Awaited::Delegation(..) | Awaited::Time(_) => false,
            };
            can_fail && awaits_file
        }) {
            match self.barriers.take_awaiting(id).0 {
                Blocked::Request(Pending { token, .. }) => self.fail(token, status),
                Blocked::Flush { token } => {
                    self.actions.push(Action::Flush { token, result: Err(status) })
                }
                _ => unreachable!("nothing else can fail"),
            }
        }
    }

    /// Records a signal for a held request. Returns `false` if the request is not held.
    pub(crate) fn interrupt(&mut self, token: u64) -> bool {
        self.barriers.interrupt(token)
    }

    /// Gives up a held request, and returns whether it has. A close stays, because it must release
    /// its locks, and only after the stores that they protect.
    pub(crate) fn abandon(&mut self, token: u64) -> bool {
        self.barriers.take_request(|it| it.token == token && !it.request.is_close()).is_some()
    }

    fn fail(&mut self, token: u64, status: Status) {
        self.actions.push(Action::Reply { token, reply: Reply::Error(status) });
    }
}
