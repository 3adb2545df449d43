//! Writeback barriers, which hold a request or reply until the kernel has written back, and usually
//! dropped, a file's pages. They serve these purposes:
//!
//! - **File locks cover shared mappings.** Dirty pages are written back before an unlock: those of
//!   the locked file, and for an exclusive lock those of all files, which it may protect too.
//! - **Write delegations cover them too.** Dirty pages are written back before one is returned.
//! - **Renaming a directory commits the stores below it,** like other writes.
//! - **Direct I/O is ordered after earlier stores,** which Linux ensures only from 6.6 on.
//! - **`SEEK_DATA` sees mmap writes.** Otherwise it would miss data stored into a hole, and `cp`
//!   would skip that data.
//! - **Fencing after a lost session.** Other mounts may have acquired the session's locks and write
//!   delegations, possibly hours ago. Old dirty pages must not overwrite those mounts' data, so
//!   writebacks are rejected until the kernel has dropped the pages.
//!
//! Locks need no barrier for a file on which the session holds a write delegation. Any access by
//! another client, even a lock request, recalls the delegation, and the recall writes the pages
//! back. The session therefore must not return that delegation voluntarily.
//!
//! If the writeback stalls, a request fails. A recall waits until the leader revokes it.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits::FILE_BYTES_MAX;
use dfs_proto::posix::pages::{PAGE_BYTES, touched};
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::shadow_pages::Eviction;
use crate::fs::kernel_cache::DrainScope;
use crate::fs::requests::{Context, KernelInvalidation, Request};

/// This bit is set in every barrier ID, because `KernelCache` uses one ID space for barriers and
/// recalls.
const BARRIER_ID_BIT: u64 = 1 << 63;

/// A request that has yet to reach the translator.
#[derive(Debug)]
pub struct Pending {
    pub token: u64,
    pub context: Context,
    pub request: Request,
    /// Records a signal, which is forwarded to the translator when the request resumes.
    pub interrupted: bool,
    /// The files that must still be drained.
    pub(crate) undrained: Vec<(InodeId, DrainScope)>,
}

impl Pending {
    pub fn new(token: u64, context: Context, request: Request) -> Self {
        Pending { token, context, request, interrupted: false, undrained: Vec::new() }
    }
}

/// The work that a barrier holds back.
#[derive(Debug)]
pub enum Blocked {
    /// An unlock, lock downgrade, close, seek or direct I/O, or a request that follows another.
    Request(Pending),
    /// The reply that grants a lock.
    Grant { token: u64 },
    /// The recall of a write delegation. If an exclusive claim takes the delegation's place, the
    /// recall goes ahead, which takes its `id`, and the barrier holds back the claim's release.
    Recall { id: Option<u64>, ino: InodeId, is_claimed: bool },
    /// The discarding of shadow copies.
    Eviction(Eviction),
    /// A flush for the mount process.
    Flush { token: u64 },
    /// The reply to a page fault for which no space could be reserved yet.
    Space { token: u64 },
    /// Writebacks of pages dirtied before the session was lost. All of them are rejected, because
    /// the kernel may use the handle of any process that maps the file, so the writer is unknown.
    StaleWritebacks { ino: InodeId },
}

/// The queued writebacks that a barrier waits for.
#[derive(Debug)]
pub enum AwaitedStores {
    /// Until each file's detached ones are done, up to this token.
    Detached(Vec<(InodeId, u64)>),
    /// Until this file's claim is released.
    Claim(InodeId),
    /// Until the request for this file's write delegation is answered.
    Delegation(InodeId),
}

/// Invalidations for all of a file but the `locked` ranges of pages, on which they would block.
pub fn parts_around(ino: InodeId, locked: BTreeSet<(u64, u64)>) -> Vec<KernelInvalidation> {
    let (mut parts, mut first) = (Vec::new(), 0);
    for (end, next) in locked.into_iter().chain([(FILE_BYTES_MAX / PAGE_BYTES, 0)]) {
        parts.extend((first < end).then_some(KernelInvalidation::Pages { ino, first, end }));
        first = first.max(next);
    }
    parts
}

/// The range of a file's pages that the request keeps locked, if it is a read.
pub(crate) fn pages_of_read(request: &Request, file: InodeId) -> Option<(u64, u64)> {
    match *request {
        Request::Read { ino, range, paged: true, .. } if ino == file => {
            Some(touched(range.offset, range.end()))
        }
        _ => None,
    }
}

/// The active barriers.
#[derive(Debug, Default)]
pub struct Barriers {
    /// By barrier ID. At most one per kernel request, plus one per file.
    blocked: BTreeMap<u64, Blocked>,
    /// The barriers that wait for the writeback queue or for a time, instead of the kernel.
    awaiting: BTreeMap<u64, AwaitedStores>,
    timed: BTreeSet<(Time, u64)>,
    /// Number of barrier IDs allocated.
    count: u64,
}

impl Barriers {
    /// Whether writebacks of this file's mapped pages are rejected.
    pub fn is_fenced(&self, ino: InodeId) -> bool {
        self.blocked.values().any(|blocked| match blocked {
            Blocked::StaleWritebacks { ino: fenced } => *fenced == ino,
            _ => false,
        })
    }

    /// Lets the claim that is being requested replace the file's recalled write delegation.
    pub fn mark_claimed(&mut self, file: InodeId) {
        for blocked in self.blocked.values_mut() {
            if let Blocked::Recall { ino, is_claimed, .. } = blocked {
                *is_claimed |= *ino == file;
            }
        }
    }

    /// Whether the file's claim replaces its write delegation until a drain is complete.
    pub fn is_claimed(&self, file: InodeId) -> bool {
        let mut all = self.blocked.values();
        all.any(|it| matches!(*it, Blocked::Recall { ino, is_claimed: true, .. } if ino == file))
    }

    /// Takes the ID of a recall that the file's claim lets go ahead.
    pub fn take_claimed_recall(&mut self, file: InodeId) -> Option<u64> {
        self.blocked.values_mut().find_map(|blocked| match blocked {
            Blocked::Recall { id, ino, is_claimed: true } if *ino == file => id.take(),
            _ => None,
        })
    }

    /// The IDs of the file's delayed recalls.
    pub fn recalls_of(&self, file: InodeId) -> impl Iterator<Item = u64> {
        self.blocked.values().filter_map(move |blocked| match *blocked {
            Blocked::Recall { id, ino, .. } if ino == file => id,
            _ => None,
        })
    }

    pub fn is_evicting(&self, ino: InodeId) -> bool {
        self.blocked.values().any(|it| matches!(it, Blocked::Eviction(it) if it.ino == ino))
    }

    pub fn add_awaiting(&mut self, blocked: Blocked, awaited: AwaitedStores) {
        let id = self.add(blocked);
        self.awaiting.insert(id, awaited);
    }

    /// The ID of the first matching barrier from [`Barriers::add_awaiting`].
    pub fn find_awaiting(&self, matches: impl Fn(&Blocked, &AwaitedStores) -> bool) -> Option<u64> {
        self.awaiting.iter().find(|(id, it)| matches(&self.blocked[id], it)).map(|(id, _)| *id)
    }

    pub fn take_awaiting(&mut self, id: u64) -> Option<(Blocked, AwaitedStores)> {
        self.take(id).zip(self.awaiting.remove(&id))
    }

    pub fn add_timed(&mut self, blocked: Blocked, until: Time) {
        let id = self.add(blocked);
        self.timed.insert((until, id));
    }

    pub fn next_deadline(&self) -> Time {
        self.timed.first().map_or(Time::NEVER, |(until, _)| *until)
    }

    /// Removes a barrier from [`Barriers::add_timed`] whose time has come.
    pub fn take_due(&mut self, now: Time) -> Option<Blocked> {
        if now < self.next_deadline() {
            return None;
        }
        let (_, id) = self.timed.pop_first()?;
        self.take(id)
    }

    /// Adds a barrier and returns its ID.
    pub fn add(&mut self, blocked: Blocked) -> u64 {
        let id = self.next_id();
        self.blocked.insert(id, blocked);
        id
    }

    /// Adds a barrier with an ID from [`Barriers::next_id`].
    pub fn insert(&mut self, id: u64, blocked: Blocked) {
        self.blocked.insert(id, blocked);
    }

    /// The requests that are held back.
    pub fn requests(&self) -> impl Iterator<Item = &Pending> {
        self.blocked.values().filter_map(|blocked| match blocked {
            Blocked::Request(pending) => Some(pending),
            _ => None,
        })
    }

    /// The ranges of a file's pages that held reads keep locked.
    pub fn locked_pages(&self, file: InodeId) -> BTreeSet<(u64, u64)> {
        self.requests().filter_map(|pending| pages_of_read(&pending.request, file)).collect()
    }

    /// Allocates a barrier ID without blocking anything on it.
    pub fn next_id(&mut self) -> u64 {
        self.count += 1;
        BARRIER_ID_BIT | self.count
    }

    /// Marks a blocked request as interrupted. Returns `false` if no barrier is holding it.
    pub fn interrupt(&mut self, token: u64) -> bool {
        for blocked in self.blocked.values_mut() {
            if let Blocked::Request(Pending { token: delayed, interrupted, .. }) = blocked
                && *delayed == token
            {
                *interrupted = true;
                return true;
            }
        }
        false
    }

    /// Removes the barrier that holds this request or its reply. A close stays, because it must
    /// release its locks, and only after the stores that they protect.
    pub(crate) fn take_abandoned(&mut self, request: u64) -> Option<Blocked> {
        let (&id, _) = self.blocked.iter().find(|(_, blocked)| match blocked {
            Blocked::Request(Pending {
                request: Request::Flush { .. } | Request::Release { .. },
                ..
            }) => false,
            Blocked::Request(Pending { token, .. }) | Blocked::Grant { token } => *token == request,
            _ => false,
        })?;

        self.awaiting.remove(&id);
        self.timed.retain(|(_, timed)| *timed != id);
        self.take(id)
    }

    /// Whether `id` identifies a barrier rather than a recall.
    pub fn is_barrier(id: u64) -> bool {
        id & BARRIER_ID_BIT != 0
    }

    /// Removes a barrier and returns the work that it held back.
    pub fn take(&mut self, id: u64) -> Option<Blocked> {
        self.blocked.remove(&id)
    }

    /// Discards the recalls of a lost session. Returns the barriers that were waiting for space.
    pub fn on_session_lost(&mut self) -> Vec<u64> {
        self.blocked.retain(|_, blocked| !matches!(blocked, Blocked::Recall { .. }));
        self.awaiting.retain(|id, _| self.blocked.contains_key(id));
        let space =
            self.blocked.iter().filter(|(_, blocked)| matches!(blocked, Blocked::Space { .. }));
        space.map(|(id, _)| *id).collect()
    }
}
