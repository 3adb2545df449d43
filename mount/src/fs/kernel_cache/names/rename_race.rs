//! Keeps Linux from skipping a rename that has lost the race against another mount's.
//!
//! rename(2) looks up the source and then the target. If the file moves to the target in between,
//! Linux finds it under both names, and reports success without asking the mount. Two workers would
//! then both claim a job.
//!
//! Such a lookup is answered with a *decoy*: an inode that does not exist. Linux then sends the
//! rename, which consists only of names, and the cluster decides. Other calls either need just the
//! name, or get `ESTALE` for the decoy and are repeated. But `O_PATH` keeps it, so a call that
//! begins after the other mount's rename must not get one.
//!
//! A lookup does not say which system call it belongs to. These facts tell:
//!
//! - A rename holds the lock of the source's directory, so its source is still among the unleased
//!   dentries (see `unleased.rs`). If that dentry goes while the lookup waits, it is no
//!   rename.
//! - A rename sends no other request between its lookups. Threads outside the mount's PID namespace
//!   all have ID 0, so this says nothing about them. Their permission checks, which precede the
//!   lock, therefore wait for the removal of the directory's unleased dentries.
//! - A call that begins after the other mount's rename needs new attributes of the target's
//!   directory, to check permissions. If the kernel has got none, the call overlaps the rename.
//!
//! If none of them decides in time, the lookup fails with `ESTALE`. That releases the lock, and
//! Linux repeats any path walk or rename, but only once. It never repeats a mkdir(2) or link(2).

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{FileKind, InodeId};

use super::unleased::Unleased;
use crate::fs::requests::{CachePolicy, Reply, Request};

/// Marks the number of a decoy. The cluster counts its inode numbers up from 1.
const DECOY_BIT: u64 = 1 << 63;
/// How many names with a recent `ESTALE` are remembered. Repeating a call takes milliseconds.
const REFUSALS_MAX: usize = 256;
const REFUSAL_RETENTION: Duration = limits::KERNEL_NAMES_TTL.saturating_mul(2);

/// A directory, and the hash of a name in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link(InodeId, u64);

impl Link {
    pub(crate) fn new(parent: InodeId, name: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Link(parent, hasher.finish())
    }
}

/// A request of a thread.
#[derive(Clone, Copy, Debug, Default)]
struct Step {
    at: Time,
    looks_up: Option<Link>,
}

#[derive(Debug, Default)]
struct Thread {
    latest: Step,
    /// The request before that. A failed revalidation and the lookup after it count as one.
    previous: Step,
    /// Whether it is repeating an open that has lost a race; see `create_race`.
    is_reopening: bool,
}

/// When the kernel last got a directory's attributes, and when with a TTL.
#[derive(Clone, Copy, Debug, Default)]
struct Checks {
    answered: Time,
    cached: Time,
}

/// What the mount knew when a lookup arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lookup {
    pub link: Link,
    /// `None` for a thread without an ID.
    previous: Option<Step>,
    /// The latest time at which the call can have got the directory's attributes.
    checked: Time,
    /// Whether a lookup of this name has recently failed with `ESTALE`. This one may then belong to
    /// the repeated call, which Linux will not repeat again.
    pub may_be_repeated: bool,
}

impl Lookup {
    pub(crate) fn parent(&self) -> InodeId {
        self.link.0
    }

    /// Whether this may be the second lookup of a rename whose source is `old` in `directory`.
    pub(crate) fn may_follow(&self, directory: InodeId, old: &Unleased) -> bool {
        let source = Link::new(directory, old.name.as_bytes());
        source != self.link
            && self.previous.is_none_or(|previous| {
                previous.looks_up == Some(source) || old.dentry.is_live(previous.at)
            })
    }

    /// Whether the call certainly began before the rename that has moved `old` here returned.
    pub(crate) fn overlaps_move_of(&self, old: &Unleased) -> bool {
        self.checked <= old.since
    }
}

/// An inode that stands in for another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Decoy {
    pub real: InodeId,
    pub sent: Time,
}

#[derive(Debug, Default)]
pub(crate) struct RenameRaces {
    threads: IdMap<u32, Thread>,
    next_sweep: Time,
    checks: IdMap<InodeId, Checks>,
    /// When the last listing was sent.
    listed: Time,
    /// The lookups in flight, and the threads of the creates.
    lookups: IdMap<u64, Lookup>,
    creates: IdMap<u64, u32>,
    /// The decoys that the kernel has.
    decoys: BTreeMap<InodeId, Decoy>,
    refusals: VecDeque<(Link, Time)>,
}

impl RenameRaces {
    pub(crate) fn on_request(&mut self, now: Time, token: u64, id: u32, request: &Request) {
        let looks_up = match request {
            Request::Lookup { parent, name } => Some(Link::new(*parent, name)),
            _ if request.may_be_background() => return,
            _ => None,
        };
        if self.next_sweep <= now {
            // Counting from the previous sweep keeps the threads that a stall has held up.
            let last = std::mem::replace(&mut self.next_sweep, now + limits::OP_TIMEOUT);
            self.threads.retain(|_, thread| last <= thread.latest.at + 2 * limits::OP_TIMEOUT);
        }
        let thread = self.threads.entry(id).or_default();
        if looks_up.is_none() || looks_up != thread.latest.looks_up {
            thread.previous = thread.latest;
        }
        thread.latest = Step { at: now, looks_up };
        thread.is_reopening &= request.may_resolve_path();
        if let Some(link) = looks_up {
            let checks = self.checks.get(&link.0).copied().unwrap_or_default();
            let mut previous = (id != 0).then_some(thread.previous);
            let checked = match previous {
                Some(Step { at, .. }) => checks.cached.max(at),
                None => checks.answered,
            };
            if thread.is_reopening {
                // A repeated call takes nothing from the cache.
                previous = previous.map(|step| Step { at: Time::NEVER, ..step });
            }
            while self.refusals.back().is_some_and(|(_, at)| *at + REFUSAL_RETENTION <= now) {
                self.refusals.pop_back();
            }
            let may_be_repeated = self.refusals.iter().any(|(refused, _)| *refused == link);
            self.lookups.insert(token, Lookup { link, previous, checked, may_be_repeated });
        } else if let Request::Create { .. } = request {
            self.creates.insert(token, id);
        }
    }

    pub(crate) fn lookup(&self, token: u64) -> Option<Lookup> {
        self.lookups.get(&token).copied()
    }

    /// Records that a call on this name fails with `ESTALE`.
    pub(crate) fn on_refused(&mut self, now: Time, link: Link) {
        self.refusals.truncate(REFUSALS_MAX - 1);
        self.refusals.push_front((link, now));
    }

    /// When the last call failed with `ESTALE`, if Linux may still be repeating it.
    pub(crate) fn last_refusal(&self, now: Time) -> Option<Time> {
        self.refusals.front().map(|(_, at)| *at).filter(|at| now < *at + REFUSAL_RETENTION)
    }

    /// Returns the number of a new decoy.
    pub(crate) fn add_decoy(&mut self, now: Time, token: u64, real: InodeId) -> InodeId {
        let ino = InodeId(DECOY_BIT | token);
        self.decoys.insert(ino, Decoy { real, sent: now });
        ino
    }

    /// The decoy that a path walk has ended at or is passing through.
    pub(crate) fn decoy_in(&self, request: &Request) -> Option<Decoy> {
        match request {
            Request::GetAttributes { ino }
            | Request::SetAttributes { ino, .. }
            | Request::ReadLink { ino }
            | Request::Link { ino, .. } => self.decoys.get(ino).copied(),
            _ => None,
        }
    }

    /// Records a reply that is being sent, and keeps decoys out of the cache.
    pub(crate) fn on_sent(
        &mut self,
        now: Time,
        token: u64,
        reply: &Reply,
        policy: &mut CachePolicy,
    ) {
        self.lookups.remove(&token);
        match (self.creates.remove(&token), reply) {
            (Some(id), Reply::Error(Status::Stale)) => {
                self.threads.entry(id).or_default().is_reopening = true
            }
            (_, Reply::Entry(found)) if self.decoys.contains_key(&found.ino) => {
                *policy = CachePolicy::default()
            }
            (_, Reply::Attributes(found) | Reply::Entry(found))
                if found.kind == FileKind::Directory =>
            {
                let checks = self.checks.entry(found.ino).or_default();
                checks.answered = now;
                if !policy.attributes.is_zero() {
                    checks.cached = now;
                }
            }
            (_, Reply::Listing(_)) => self.listed = now,
            _ => {}
        }
    }

    /// Records a directory that the kernel took from a READDIRPLUS reply.
    pub(crate) fn on_listed(&mut self, ino: InodeId) {
        self.checks.insert(ino, Checks { answered: self.listed, cached: self.listed });
    }

    /// Called when the kernel evicts the inode.
    pub(crate) fn forget(&mut self, ino: InodeId) {
        self.checks.remove(&ino);
        self.decoys.remove(&ino);
    }
}
