//! Keeps Linux from skipping a rename that has lost the race against another mount's.
//!
//! rename(2) looks up the source and then the target. If the file moves to the target in between,
//! Linux finds it under both names, and reports success without asking the mount. Two workers would
//! then both claim a job.
//!
//! Such a lookup is answered with a *decoy*: an inode that does not exist. Linux then sends the
//! rename, which consists only of names, and the cluster decides. `ESTALE` would not do: Linux
//! retries only once, and not at all in mkdir(2) or link(2).
//!
//! A lookup does not say which system call it belongs to. But a call that begins after the other
//! mount's rename must fetch the changed directory's attributes to check permissions, whereas a
//! rename does nothing between its lookups. Other calls therefore meet a decoy only if they overlap
//! the rename. They either need just the name, or get `ESTALE` for the decoy, and are repeated. A
//! repeated call gets no decoy for that name.
//!
//! Threads outside the mount's PID namespace look alike, so a permission check may be another's. In
//! that doubtful case, a directory gets `ESTALE` after all: cp(1) opens it with `O_PATH`, and would
//! keep the decoy, whereas `mkdir -p` ignores any error for a directory that exists.
//!
//! A directory with a new parent has the opposite problem. Linux must move its old dentry, which it
//! cannot do during any rename, and then reports `ESTALE` itself. So that dentry is dropped first.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use dfs_proto::internal::IdMap;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};
use dfs_proto::wire::namespace::RenameMode;

use super::requests::{CachePolicy, Reply, Request};

/// Marks the number of a decoy. The cluster counts its inode numbers up from 1.
const DECOY_BIT: u64 = 1 << 63;
/// How many of an inode's names are tracked.
const NAMES_MAX: usize = 64;
/// How many repeated calls are tracked. Each takes milliseconds.
const RETRIES_MAX: usize = 256;
/// A permission check is forgotten once this many later requests have arrived.
const CHECK_LIFETIME: u64 = 4096;
/// How long a lookup whose result is not used counts as the first half of a rename, in spite of
/// permission checks that may be other threads'.
const PENDING_TIME: Duration = Duration::from_secs(1);

/// A directory, and the hash of a name in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Link(InodeId, u64);

impl Link {
    const MIN: Link = Link(InodeId(0), 0);
    const MAX: Link = Link(InodeId(u64::MAX), u64::MAX);

    fn new(parent: InodeId, name: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Link(parent, hasher.finish())
    }
}

/// What the mount knew when a lookup arrived.
#[derive(Debug)]
struct Lookup {
    parent: InodeId,
    name: Vec<u8>,
    arrived: Time,
    /// The last request in which the thread has fetched the directory's attributes.
    checked: u64,
    /// Whether the kernel may have had those cached instead.
    is_leased: bool,
    /// Whether the thread is repeating a call that failed with `ESTALE` for this name.
    is_retry: bool,
}

/// An inode that stands in for another.
#[derive(Clone, Copy, Debug)]
struct Decoy {
    thread: u32,
    link: Link,
    real: InodeId,
}

/// A call that Linux repeats, because it has failed with `ESTALE` for a name.
#[derive(Debug)]
struct Retry {
    thread: u32,
    link: Link,
    /// Whether it has looked up the name. If that invalidates a dentry, a second lookup follows.
    has_arrived: bool,
}

/// What a request does to the kernel's names if it succeeds.
#[derive(Debug)]
enum Effect {
    Finds(Lookup),
    Adds(Link),
    Makes(InodeId, Vec<u8>),
    LinksDecoy,
    Removes(Link),
    Moves { from: Link, to: Link, name: Vec<u8>, mode: RenameMode },
    None,
}

/// A name that the kernel was given.
#[derive(Clone, Copy, Debug, Default)]
struct Sighting {
    /// The newest request at that time.
    at: u64,
    /// The inode's version, which a rename increases.
    version: u64,
    /// How many uncached lookups no GETATTR has followed. None follows that of a rename's source.
    unused: u32,
    pending_until: Time,
    /// Until when a rename may have taken its source from the kernel's cache.
    cached_until: Time,
}

impl Sighting {
    fn is_pending(&self, now: Time) -> bool {
        self.unused > 0 && now < self.pending_until
    }
}

/// Whether a lookup is the second half of a rename.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    None,
    /// Only if the permission check in between was another thread's.
    Doubtful,
    Likely,
}

/// How a reply must be changed.
#[derive(Debug, PartialEq)]
pub(super) enum Remedy {
    Decoy(InodeId),
    /// It must wait until this dentry is dropped.
    DropOld {
        parent: InodeId,
        name: Vec<u8>,
    },
    Stale,
}

#[derive(Debug, Default)]
pub(super) struct RenameRaces {
    /// The newest request, and when it arrived.
    clock: u64,
    now: Time,
    /// The thread and the effect of each request in flight.
    requests: IdMap<u64, (u32, Effect)>,
    /// The names under which the kernel may hold each inode.
    names: BTreeMap<(InodeId, Link), Sighting>,
    /// The latest inode of each of those names.
    inodes: BTreeMap<Link, InodeId>,
    /// The text of each directory's name, and the newest request when its last recall ended.
    directories: BTreeMap<InodeId, (Vec<u8>, u64)>,
    /// The inodes of the recalls in progress, by ID.
    recalls: BTreeMap<u64, InodeId>,
    /// See [`Lookup::checked`], by directory and thread. Threads outside the mount's PID namespace
    /// all have ID 0.
    checks: BTreeMap<(InodeId, u32), u64>,
    /// The decoys that the kernel has, oldest first.
    decoys: BTreeMap<InodeId, Decoy>,
    retries: VecDeque<Retry>,
}

impl RenameRaces {
    /// Observes a request. `is_leased` returns whether a directory's attributes may be cached.
    pub fn on_request(
        &mut self,
        now: Time,
        token: u64,
        thread: u32,
        request: &Request,
        is_leased: impl Fn(InodeId) -> bool,
    ) {
        let is_retry = self.follow_retry(thread, request);
        let effect = match *request {
            Request::Lookup { parent, ref name } => {
                let checked = self.checks.get(&(parent, thread)).copied().unwrap_or(0);
                let is_leased = is_leased(parent);
                Effect::Finds(Lookup {
                    parent,
                    name: name.clone(),
                    arrived: now,
                    checked,
                    is_leased,
                    is_retry,
                })
            }
            Request::MakeNode { parent, ref name, .. } => Effect::Makes(parent, name.clone()),
            Request::Link { ino, .. } if self.decoys.contains_key(&ino) => Effect::LinksDecoy,
            Request::Create { parent, ref name, .. } | Request::Link { parent, ref name, .. } => {
                Effect::Adds(Link::new(parent, name))
            }
            Request::Unlink { parent, ref name }
            | Request::RemoveDirectory { parent, ref name } => {
                Effect::Removes(Link::new(parent, name))
            }
            Request::Rename {
                from_parent, ref from_name, to_parent, ref to_name, mode, ..
            } => {
                let from = Link::new(from_parent, from_name);
                Effect::Moves {
                    from,
                    to: Link::new(to_parent, to_name),
                    name: to_name.clone(),
                    mode,
                }
            }
            Request::GetAttributes { ino } => {
                let names = self.names.range_mut((ino, Link::MIN)..=(ino, Link::MAX));
                if let Some((_, latest)) = names.max_by_key(|(_, sighting)| sighting.at) {
                    latest.unused = latest.unused.saturating_sub(1);
                }
                Effect::None
            }
            _ => Effect::None,
        };
        (self.clock, self.now) = (token, now);
        self.requests.insert(token, (thread, effect));
    }

    /// Observes a reply, and returns how it must be changed.
    pub fn on_reply(&mut self, token: u64, reply: &Reply) -> Option<Remedy> {
        let (thread, effect) = self.requests.get(&token)?;
        let thread = *thread;
        match (effect, reply) {
            (Effect::Finds(lookup), Reply::Entry(found)) => {
                let suspicion = self.suspicion(token, thread, lookup, found);
                if suspicion == Suspicion::Doubtful && found.kind == FileKind::Directory {
                    self.forget_names(found.ino, |_| true);
                    return Some(Remedy::Stale);
                }
                if suspicion != Suspicion::None && !lookup.is_retry {
                    let decoy = InodeId(DECOY_BIT | token);
                    let link = Link::new(lookup.parent, &lookup.name);
                    self.decoys.insert(decoy, Decoy { thread, link, real: found.ino });
                    return Some(Remedy::Decoy(decoy));
                }
                self.old_dentry(lookup.parent, found)
            }
            // The create has lost a race; see `create_race`.
            (&Effect::Adds(link), Reply::Error(Status::Stale)) => {
                self.expect_retry(thread, link);
                None
            }
            (Effect::LinksDecoy, _) | (_, Reply::Error(Status::Stale)) => {
                let own = self.decoys.values().rev().filter(|decoy| decoy.thread == thread);
                let own = Vec::from_iter(own.copied());
                match own.first() {
                    Some(newest) if thread != 0 => self.expect_retry(thread, newest.link),
                    // Threads without an ID cannot be followed, so remove the cause instead.
                    _ => own.iter().for_each(|decoy| self.forget_names(decoy.real, |_| true)),
                }
                (*reply != Reply::Error(Status::Stale)).then_some(Remedy::Stale)
            }
            _ => None,
        }
    }

    /// Records a reply that is being sent, and restricts how it is cached.
    pub fn on_sent(&mut self, now: Time, token: u64, reply: &Reply, policy: &mut CachePolicy) {
        let Some((thread, effect)) = self.requests.remove(&token) else { return };
        if let Reply::Attributes(found) | Reply::Entry(found) = reply
            && found.kind == FileKind::Directory
        {
            if self.checks.len() as u64 > 2 * CHECK_LIFETIME {
                self.checks.retain(|_, checked| *checked + CHECK_LIFETIME > self.clock);
            }
            let checked = self.checks.entry((found.ino, thread)).or_default();
            *checked = token.max(*checked);
        }
        match (effect, reply) {
            (_, Reply::Entry(found)) if self.decoys.contains_key(&found.ino) => {
                *policy = CachePolicy::default()
            }
            (Effect::Finds(Lookup { parent, name, is_retry, .. }), Reply::Entry(found)) => {
                if is_retry {
                    // The GETATTR that follows shows that the call's lookups are over.
                    policy.attributes = Duration::ZERO;
                }
                let sighting = self.add(now, parent, &name, found);
                if policy.entry.is_zero() {
                    sighting.cached_until = now;
                    let unused = if sighting.is_pending(now) { sighting.unused } else { 0 };
                    (sighting.unused, sighting.pending_until) = (unused + 1, now + PENDING_TIME);
                    if thread == 0 {
                        policy.attributes = Duration::ZERO;
                    }
                }
            }
            (Effect::Makes(parent, name), Reply::Entry(found)) => {
                self.add(now, parent, &name, found);
            }
            (Effect::Adds(link), Reply::Entry(found) | Reply::Created(_, found)) => {
                self.insert(found.ino, link).version = found.version
            }
            (Effect::Removes(link), Reply::Done) => _ = self.take(link),
            (Effect::Moves { from, to, name, mode }, Reply::Done) => {
                let (moved, replaced) = (self.take(from), self.take(to));
                if let Some(ino) = moved {
                    self.directories.entry(ino).and_modify(|(old, _)| *old = name);
                    self.insert(ino, to);
                }
                if let Some(ino) = replaced.filter(|_| mode == RenameMode::Exchange) {
                    self.insert(ino, from);
                }
            }
            _ => {}
        }
    }

    /// Records an entry that the kernel took from a READDIRPLUS reply.
    pub fn on_listed(&mut self, directory: InodeId, name: &[u8], found: &Attributes) {
        self.add(self.now, directory, name, found);
    }

    pub fn on_recall(&mut self, id: u64, ino: InodeId) {
        if ino == ROOT || self.directories.contains_key(&ino) {
            self.recalls.insert(id, ino);
        }
    }

    /// Called when a recall ends. Until then, a rename needs no request for a cached source.
    pub fn on_recall_done(&mut self, id: u64) {
        if let Some(ino) = self.recalls.remove(&id) {
            self.directories.entry(ino).or_default().1 = self.clock;
        }
    }

    pub fn on_session_lost(&mut self) {
        self.recalls.clear();
    }

    /// Called when the kernel evicts the inode.
    pub fn forget(&mut self, ino: InodeId) {
        self.directories.remove(&ino);
        self.recalls.retain(|_, other| *other != ino);
        self.decoys.remove(&ino);
        self.forget_names(ino, |_| true);
    }

    fn expect_retry(&mut self, thread: u32, link: Link) {
        self.retries.retain(|retry| retry.thread != thread);
        self.retries.truncate(RETRIES_MAX - 1);
        self.retries.push_front(Retry { thread, link, has_arrived: false });
    }

    /// Returns whether the request is a repeated call's lookup of the name for which it failed.
    fn follow_retry(&mut self, thread: u32, request: &Request) -> bool {
        let Some(at) = self.retries.iter().position(|retry| retry.thread == thread) else {
            return false;
        };
        let retry = &mut self.retries[at];
        match request {
            Request::Lookup { parent, name } if Link::new(*parent, name) == retry.link => {
                retry.has_arrived = true;
                return true;
            }
            // With `O_CREAT`, Linux checks the directory's permissions between the two lookups.
            Request::GetAttributes { ino } | Request::Xattr { ino, .. } if *ino == retry.link.0 => {
            }
            _ if request.may_resolve_path() && !retry.has_arrived => {}
            _ => _ = self.retries.remove(at),
        }
        false
    }

    /// Whether the lookup may be for the target of a rename whose source was the same inode.
    fn suspicion(&self, token: u64, thread: u32, lookup: &Lookup, found: &Attributes) -> Suspicion {
        let link = Link::new(lookup.parent, &lookup.name);
        let suspicions = self.names_of(found.ino).map(|(old, sighting)| {
            if old == link || has_hard_links(found) && sighting.version == found.version {
                return Suspicion::None;
            }
            let is_unchanged = lookup.is_leased && self.recalled(lookup.parent) < token;
            let is_cached = lookup.arrived < sighting.cached_until;
            let source_found = sighting.at.max(if is_cached { self.recalled(old.0) } else { 0 });
            let is_same_call = lookup.checked <= source_found;
            let is_pending = sighting.is_pending(lookup.arrived);
            match is_same_call {
                true if is_pending || !is_unchanged => Suspicion::Likely,
                false if is_pending && thread == 0 => Suspicion::Doubtful,
                _ => Suspicion::None,
            }
        });
        suspicions.max().unwrap_or(Suspicion::None)
    }

    /// The newest request at the end of the directory's last recall.
    fn recalled(&self, ino: InodeId) -> u64 {
        match self.recalls.values().any(|other| *other == ino) {
            true => self.clock,
            false => self.directories.get(&ino).map_or(0, |(_, recalled)| *recalled),
        }
    }

    /// The dentry that a directory may still have under another parent.
    fn old_dentry(&self, parent: InodeId, found: &Attributes) -> Option<Remedy> {
        let (name, _) = self.directories.get(&found.ino)?;
        let (old, _) = self.names_of(found.ino).max_by_key(|(_, sighting)| sighting.at)?;
        // Dropping another directory's dentry would detach the mounts below it.
        let is_there = Link::new(old.0, name) == old && self.inodes.get(&old) == Some(&found.ino);
        (old.0 != parent && is_there).then(|| Remedy::DropOld { parent: old.0, name: name.clone() })
    }

    fn names_of(&self, ino: InodeId) -> impl Iterator<Item = (Link, Sighting)> {
        let names = self.names.range((ino, Link::MIN)..=(ino, Link::MAX));
        names.map(|((_, link), sighting)| (*link, *sighting))
    }

    fn forget_names(&mut self, ino: InodeId, is_obsolete: impl Fn(&Sighting) -> bool) {
        while let Some((link, _)) = { self.names_of(ino).find(|(_, it)| is_obsolete(it)) } {
            self.names.remove(&(ino, link));
            if self.inodes.get(&link) == Some(&ino) {
                self.inodes.remove(&link);
            }
        }
    }

    fn add(
        &mut self,
        now: Time,
        parent: InodeId,
        name: &[u8],
        found: &Attributes,
    ) -> &mut Sighting {
        if !has_hard_links(found) {
            self.forget_names(found.ino, |sighting| !sighting.is_pending(now));
        }
        if found.kind == FileKind::Directory {
            name.clone_into(&mut self.directories.entry(found.ino).or_default().0);
        }
        let sighting = self.insert(found.ino, Link::new(parent, name));
        sighting.version = found.version;
        sighting
    }

    fn insert(&mut self, ino: InodeId, link: Link) -> &mut Sighting {
        if self.names_of(ino).count() >= NAMES_MAX {
            let oldest = self.names_of(ino).map(|(_, sighting)| sighting.at).min();
            self.forget_names(ino, |sighting| Some(sighting.at) == oldest);
        }
        self.inodes.insert(link, ino);
        let sighting = self.names.entry((ino, link)).or_default();
        (sighting.at, sighting.cached_until) = (self.clock, self.now + limits::OP_TIMEOUT);
        sighting
    }

    fn take(&mut self, link: Link) -> Option<InodeId> {
        self.inodes.remove(&link).inspect(|ino| _ = self.names.remove(&(*ino, link)))
    }
}

fn has_hard_links(found: &Attributes) -> bool {
    found.kind != FileKind::Directory && found.links > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The requests of a repeated `open` with `O_CREAT`, as traced on Linux 7.3.
    #[test]
    fn repeated_open_outlasts_the_check_of_its_directory() {
        const THREAD: u32 = 7;
        let mut races = RenameRaces::default();
        races.expect_retry(THREAD, Link::new(ROOT, b"a"));
        let check = |ino| Request::GetAttributes { ino };
        let lookup = || Request::Lookup { parent: ROOT, name: b"a".to_vec() };
        let requests = [check(ROOT), lookup(), check(ROOT), lookup(), check(InodeId(9)), lookup()];
        let are_retries = requests.map(|request| races.follow_retry(THREAD, &request));
        assert_eq!(are_retries, [false, true, false, true, false, false]);
    }
}
