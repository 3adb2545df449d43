//! The *barriers*: work that is held back, usually until the kernel has drained a file. See
//! [`super::ordering`] for the reasons.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits::FILE_BYTES_MAX;
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::twins::Eviction;
use crate::fs::kernel_cache::DrainScope;
use crate::fs::requests::{Context, KernelInvalidation, Request};

/// This bit is set in every barrier ID, because `KernelCache` uses one ID space for barriers and
/// recalls.
const BARRIER_ID_BIT: u64 = 1 << 63;

/// A request that has yet to become client calls.
#[derive(Debug)]
pub(crate) struct Pending {
    pub token: u64,
    pub context: Context,
    pub request: Request,
    /// Records a signal, which is forwarded to the translator when the request resumes.
    pub interrupted: bool,
    /// The files that must still be drained.
    pub(crate) undrained: Vec<(InodeId, DrainScope)>,
}

impl Pending {
    pub(crate) fn new(token: u64, context: Context, request: Request) -> Self {
        Pending { token, context, request, interrupted: false, undrained: Vec::new() }
    }
}

/// The work that a barrier holds back.
#[derive(Debug)]
pub(crate) enum Blocked {
    /// A request that has not started.
    Request(Pending),
    /// The recall of a write delegation. If an exclusive claim takes the delegation's place, the
    /// recall goes ahead, which takes its `id`, and the barrier holds back the claim's release.
    Recall { id: Option<u64>, ino: InodeId, is_claimed: bool },
    /// The discarding of twins.
    Eviction(Eviction),
    /// A flush for the mount process.
    Flush { token: u64 },
    /// The reply to a page fault for which no space could be reserved yet.
    Space { token: u64 },
    /// Writebacks of pages dirtied before the session was lost. All of them are rejected, because
    /// the kernel may use the handle of any process that maps the file, so the writer is unknown.
    StaleWritebacks { ino: InodeId },
}

impl Blocked {
    pub(crate) fn request(&self) -> Option<&Request> {
        let Blocked::Request(pending) = self else { return None };
        Some(&pending.request)
    }
}

/// What a barrier waits for in the mount.
#[derive(Debug)]
pub(crate) enum Awaited {
    /// Until each file's detached writebacks are done, up to this token.
    Detached(Vec<(InodeId, u64)>),
    /// Until this file's claim is released.
    Claim(InodeId),
    /// Until the request for this file's write delegation is answered, or else this time.
    Delegation(InodeId, Time),
    Time(Time),
}

/// Invalidations for all of a file but the `locked` ranges of pages, on which they would block.
pub(crate) fn parts_around(ino: InodeId, locked: BTreeSet<(u64, u64)>) -> Vec<KernelInvalidation> {
    let (mut parts, mut first) = (Vec::new(), 0);
    for (end, next) in locked.into_iter().chain([(FILE_BYTES_MAX / PAGE_BYTES, 0)]) {
        parts.extend((first < end).then_some(KernelInvalidation::Pages { ino, first, end }));
        first = first.max(next);
    }
    parts
}

/// The active barriers.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    /// By barrier ID.
    blocked: BTreeMap<u64, Blocked>,
    /// The barriers that do not wait for the kernel.
    awaiting: BTreeMap<u64, Awaited>,
    /// Number of barrier IDs allocated.
    count: u64,
}

impl Barriers {
    /// Whether writebacks of this file's mapped pages are rejected.
    pub(crate) fn is_fenced(&self, ino: InodeId) -> bool {
        let mut all = self.blocked.values();
        all.any(|it| matches!(*it, Blocked::StaleWritebacks { ino: fenced } if fenced == ino))
    }

    /// Lets the claim that is being requested replace the file's recalled write delegation.
    pub(crate) fn mark_claimed(&mut self, file: InodeId) {
        for blocked in self.blocked.values_mut() {
            if let Blocked::Recall { ino, is_claimed, .. } = blocked {
                *is_claimed |= *ino == file;
            }
        }
    }

    /// Whether the file's claim replaces its write delegation until a drain is complete.
    pub(crate) fn is_claimed(&self, file: InodeId) -> bool {
        let mut all = self.blocked.values();
        all.any(|it| matches!(*it, Blocked::Recall { ino, is_claimed: true, .. } if ino == file))
    }

    /// Takes the ID of a recall that the file's claim lets go ahead.
    pub(crate) fn take_claimed_recall(&mut self, file: InodeId) -> Option<u64> {
        self.blocked.values_mut().find_map(|blocked| match blocked {
            Blocked::Recall { id, ino, is_claimed: true } if *ino == file => id.take(),
            _ => None,
        })
    }

    /// The IDs of the file's delayed recalls.
    pub(crate) fn recalls_of(&self, file: InodeId) -> impl Iterator<Item = u64> {
        self.blocked.values().filter_map(move |blocked| match *blocked {
            Blocked::Recall { id, ino, .. } if ino == file => id,
            _ => None,
        })
    }

    pub(crate) fn is_evicting(&self, ino: InodeId) -> bool {
        self.blocked.values().any(|it| matches!(it, Blocked::Eviction(it) if it.ino == ino))
    }

    pub(crate) fn add_awaiting(&mut self, blocked: Blocked, awaited: Awaited) {
        let id = self.add(blocked);
        self.awaiting.insert(id, awaited);
    }

    /// The ID of the first matching barrier from [`Barriers::add_awaiting`].
    pub(crate) fn find_awaiting(
        &self,
        matches: impl Fn(&Blocked, &Awaited) -> bool,
    ) -> Option<u64> {
        self.awaiting.iter().find(|(id, it)| matches(&self.blocked[id], it)).map(|(id, _)| *id)
    }

    pub(crate) fn has_awaiting(&self) -> bool {
        !self.awaiting.is_empty()
    }

    pub(crate) fn take_awaiting(&mut self, id: u64) -> (Blocked, Awaited) {
        self.take(id).zip(self.awaiting.remove(&id)).expect("the barrier was just found")
    }

    pub(crate) fn next_deadline(&self) -> Time {
        let deadline = |awaited: &Awaited| match *awaited {
            Awaited::Delegation(_, until) | Awaited::Time(until) => until,
            _ => Time::NEVER,
        };
        self.awaiting.values().map(deadline).min().unwrap_or(Time::NEVER)
    }

    /// Adds a barrier and returns its ID.
    pub(crate) fn add(&mut self, blocked: Blocked) -> u64 {
        let id = self.next_id();
        self.blocked.insert(id, blocked);
        id
    }

    /// The requests that are held back.
    pub(crate) fn requests(&self) -> impl Iterator<Item = &Pending> {
        self.blocked.values().filter_map(|blocked| match blocked {
            Blocked::Request(pending) => Some(pending),
            _ => None,
        })
    }

    /// Allocates a barrier ID without blocking anything on it.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.count += 1;
        BARRIER_ID_BIT | self.count
    }

    /// Marks a blocked request as interrupted. Returns `false` if no barrier is holding it.
    pub(crate) fn interrupt(&mut self, token: u64) -> bool {
        let held = self.blocked.values_mut().find_map(|blocked| match blocked {
            Blocked::Request(pending) if pending.token == token => Some(pending),
            _ => None,
        });
        held.map(|pending| pending.interrupted = true).is_some()
    }

    /// Removes the barrier that holds a matching request.
    pub(crate) fn take_request(&mut self, matches: impl Fn(&Pending) -> bool) -> Option<Blocked> {
        let mut all = self.blocked.iter();
        let (&id, _) = all.find(|(_, it)| matches!(it, Blocked::Request(it) if matches(it)))?;

        self.awaiting.remove(&id);
        self.take(id)
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Blocked> {
        self.blocked.get(&id)
    }

    /// Whether `id` identifies a barrier rather than a recall.
    pub(crate) fn is_barrier(id: u64) -> bool {
        id & BARRIER_ID_BIT != 0
    }

    /// Removes a barrier and returns the work that it held back.
    pub(crate) fn take(&mut self, id: u64) -> Option<Blocked> {
        self.blocked.remove(&id)
    }

    /// Discards the recalls of a lost session. Returns the reads that were waiting for space.
    pub(crate) fn on_session_lost(&mut self) -> Vec<Blocked> {
        self.blocked.retain(|_, blocked| !matches!(blocked, Blocked::Recall { .. }));
        self.awaiting.retain(|id, _| self.blocked.contains_key(id));

        let reads = self.blocked.iter().filter(|(_, it)| matches!(it, Blocked::Space { .. }));
        let ids = Vec::from_iter(reads.map(|(id, _)| *id));
        ids.into_iter().filter_map(|id| self.take(id)).collect()
    }
}
