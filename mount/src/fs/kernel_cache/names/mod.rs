//! Keeps the kernel's dentries coherent, in the same way on all kernels.
//!
//! The mount records each dentry that it hands out. A dentry becomes *unleased* when it is
//! recalled, or when a rename moves it, with its TTL, to a name that no lease covers. The mount
//! then removes it. FUSE_NOTIFY_INC_EPOCH would be simpler, but makes Linux unhash every dentry of
//! the mount.
//!
//! A removal needs the directory's lock, whose holder may be waiting for the very change that waits
//! for the recall. Such a dentry is *guarded* instead. Linux checks a directory's permissions
//! before it uses any of its dentries, and the attributes of a directory with unleased dentries get
//! no TTL. So the mount sees a GETATTR first, and holds it if a guarded name has changed; see
//! `fs/name_checks.rs`. If that request has the lock itself, it waits until the dentry expires,
//! which is why dentries have a short TTL.
//!
//! This folder owns all state about names, including [`rename_race`], and only queues notifications
//! and events. `fs/name_checks.rs` applies it to replies, because that needs the client. Whether a
//! removal is blocked or only late is for the driver to find out; see `fuse/removal_watch.rs`.

mod aliases;
pub(crate) mod check_state;
mod leased;
mod recalls;
pub(crate) mod rename_race;
mod unleased;
mod unlinks;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::RenameMode;

use super::in_flight::InFlight;
use super::notifications::{Notification, Notifications};
use super::ttl::Leases;
use crate::fs::requests::{CachePolicy, Reply, Request, Token};
use aliases::Aliases;
use leased::{Dentry, LeasedDentries, RETENTION, Renewal};
use unleased::{Removal, UnleasedDentries};
use unlinks::{Unlink, Unlinks};

pub(crate) use unleased::{DentryId, Unleased};

/// How long a thread is given to apply a reply, where no lock and no later request shows that it
/// has. This covers a default period of CPU throttling.
pub(super) const UNLOCKED_REPLY_WAIT: Duration = Duration::from_millis(100);
/// A lookup or listing that takes this long may be waiting for a vanished machine.
const SLOW_READER: Duration = Duration::from_millis(100);
/// How long a reply waits for notifier threads that get no CPU.
pub(crate) const REMOVAL_MARKER_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) enum NameEvent {
    /// The recall no longer has to wait for dentries.
    Recalled { id: u64 },
    /// Caching this directory's dentries is likely to make somebody wait for their expiry.
    Contention(InodeId),
}

/// What a request in flight does to names.
#[derive(Debug)]
enum Effect {
    /// A lookup or a listing, which may have the directory's lock shared.
    Finds {
        directory: InodeId,
        arrived: Time,
        has_thread_id: bool,
    },
    Changes(InodeId),
    Moves {
        from: Place,
        to: Place,
        mode: RenameMode,
    },
}

#[derive(Debug)]
struct Place {
    directory: InodeId,
    name: Name,
}

#[derive(Debug)]
struct Recall {
    dentries: Vec<DentryId>,
    deadline: Time,
}

/// A reply that is being sent.
pub(super) struct SentReply<'a> {
    pub token: Token,
    pub thread: u32,
    pub reply: &'a Reply,
    pub policy: &'a CachePolicy,
    /// Whether the kernel had the reply's inode before.
    pub is_known: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Names {
    /// Whether the kernel can expire a dentry without removing it (FUSE_EXPIRE_ONLY).
    pub(super) can_expire: bool,
    /// Whether the kernel is certain to drop the source of a rename that fails with `ENOENT`.
    pub(super) drops_missing_sources: bool,
    /// Whether this process sees the kernel's permission checks.
    pub sees_permission_checks: bool,
    pub(super) is_relaxed: bool,
    pub(super) is_retired: bool,
    leased: LeasedDentries,
    pub unleased: UnleasedDentries,
    pub unlinks: Unlinks,
    aliases: Aliases,
    /// The removal markers in flight.
    markers: BTreeSet<u64>,
    requests: IdMap<Token, Effect>,
    /// The waiting recalls, by directory and ID.
    recalls: BTreeMap<(InodeId, u64), Recall>,
    deadlines: BTreeSet<(Time, InodeId, u64)>,
    last_sweep: Time,
    pub(super) events: VecDeque<NameEvent>,
}

impl Names {
    /// `listed` is the directory of the request's handle, if it has one.
    pub(super) fn on_request(
        &mut self,
        now: Time,
        token: Token,
        thread: u32,
        request: &Request,
        listed: Option<InodeId>,
    ) {
        if !request.may_be_background() {
            self.unleased.renewing.remove(&thread);
        }
        let finds =
            |directory| Effect::Finds { directory, arrived: now, has_thread_id: thread != 0 };
        let effect = match request {
            Request::Lookup { parent, .. } => finds(*parent),
            Request::ReadDirectory { .. } if let Some(directory) = listed => finds(directory),
            Request::MakeNode { parent, .. }
            | Request::Create { parent, .. }
            | Request::Link { parent, .. }
            | Request::Unlink { parent, .. }
            | Request::RemoveDirectory { parent, .. } => Effect::Changes(*parent),
            Request::Rename { from_parent, from_name, to_parent, to_name, mode, .. } => {
                let (Ok(old), Ok(new)) = (Name::new(&from_name[..]), Name::new(&to_name[..]))
                else {
                    return;
                };
                let from = Place { directory: *from_parent, name: old };
                Effect::Moves { from, to: Place { directory: *to_parent, name: new }, mode: *mode }
            }
            _ => return,
        };
        self.requests.insert(token, effect);
    }

    /// Whether a request in flight holds the directory's lock exclusively.
    pub(crate) fn is_changing(&self, directory: InodeId) -> bool {
        self.requests.values().any(|effect| match effect {
            Effect::Finds { .. } => false,
            Effect::Changes(parent) => *parent == directory,
            Effect::Moves { from, to, .. } => [from.directory, to.directory].contains(&directory),
        })
    }

    /// Records what a reply does to the kernel's dentries. Takes the name out of `request`.
    pub(super) fn on_reply(
        &mut self,
        now: Time,
        request: &mut InFlight,
        sent: &SentReply,
        leases: &Leases,
    ) {
        let effect = self.requests.remove(&sent.token);
        let (parent, name) = match (request, sent.reply) {
            (InFlight::Name { parents: [parent, _], name, .. }, _)
            | (InFlight::Create { parent, name, .. }, _) => (*parent, name.take()),
            (&mut InFlight::List { ino, .. }, Reply::Listing(listing)) => {
                let entries = listing.entries[listing.start..].iter().zip(&sent.policy.entries);
                for (entry, ttl) in entries.filter(|(_, ttl)| !ttl.is_zero()) {
                    let dentry = self.dentry(now, sent.thread, Some(&entry.attributes), *ttl);
                    self.leased.add(now, ino, entry.name.clone(), dentry);
                }
                return;
            }
            _ => return,
        };
        match (effect, name) {
            (Some(Effect::Finds { arrived, .. }), Some(name)) => {
                self.on_found(now, arrived, parent, name, sent, leases)
            }
            (Some(Effect::Changes(_)), Some(name)) => self.on_changed(now, parent, name, sent),
            (Some(Effect::Moves { from, to, mode }), _) => {
                self.on_renamed(now, from, to, mode, sent, leases)
            }
            _ => {}
        }
    }

    fn on_found(
        &mut self,
        now: Time,
        arrived: Time,
        parent: InodeId,
        name: Name,
        sent: &SentReply,
        leases: &Leases,
    ) {
        let found = if let Reply::Entry(found) = sent.reply { Some(found) } else { None };
        let mut dentry = self.dentry(now, sent.thread, found, sent.policy.entry);
        let may_revalidate = match dentry.ino {
            Some(ino) if dentry.is_directory => self.aliases.place(ino, parent, name.as_bytes()),
            _ => sent.is_known,
        };
        if dentry.expiry.is_some() {
            if may_revalidate {
                dentry.renewal = Some(self.renewal(now, sent.thread));
            }
            return self.leased.add(now, parent, name, dentry);
        }
        // Without a TTL, it matters only as the possible subject of a rename or unlink.
        if found.is_none() || !self.sees_permission_checks {
            return;
        }
        if (leases.name)(parent, &name, dentry.ino).is_some() {
            return self.leased.add(now, parent, name, dentry);
        }
        // A thread's next request shows that it is not renaming, unless it has no ID.
        let at = if sent.thread == 0 { now } else { now + limits::KERNEL_NAMES_TTL };
        let unleased = Unleased::new(name, dentry, arrived, Removal::Lock(at));
        self.unleased.add(now, parent, unleased);
    }

    fn on_changed(&mut self, now: Time, parent: InodeId, name: Name, sent: &SentReply) {
        self.unlinks.on_locked(parent);
        match sent.reply {
            Reply::Entry(new) | Reply::Created(_, new) => {
                self.unleased.replace(now, parent, &name);
                let dentry = self.dentry(now, sent.thread, Some(new), sent.policy.entry);
                if dentry.is_directory {
                    self.aliases.place(new.ino, parent, name.as_bytes());
                }
                match dentry.expiry {
                    Some(_) => self.leased.add(now, parent, name, dentry),
                    None => _ = self.leased.take(parent, &name),
                }
            }
            Reply::Done => {
                let removed = self.take(now, parent, &name);
                self.on_unlinked(now, sent.thread, parent, removed);
            }
            _ => {}
        }
        self.unleased.on_locked(parent);
    }

    fn on_renamed(
        &mut self,
        now: Time,
        from: Place,
        to: Place,
        mode: RenameMode,
        sent: &SentReply,
        leases: &Leases,
    ) {
        let directories = [from.directory, to.directory];
        directories.into_iter().for_each(|directory| self.unlinks.on_locked(directory));
        match sent.reply {
            Reply::Done => {
                let [source, target] =
                    [&from, &to].map(|it| self.take(now, it.directory, &it.name));
                self.on_moved(now, source, from.directory, to, leases);
                match mode {
                    RenameMode::Exchange => {
                        self.on_moved(now, target, directories[1], from, leases)
                    }
                    _ => self.on_unlinked(now, sent.thread, directories[1], target),
                }
            }
            Reply::Error(Status::NotFound) if self.drops_missing_sources => {
                self.unleased.replace(now, from.directory, &from.name);
            }
            _ => {}
        }
        directories.into_iter().for_each(|directory| self.unleased.on_locked(directory));
    }

    fn on_moved(
        &mut self,
        now: Time,
        dentry: Option<Dentry>,
        from: InodeId,
        Place { directory, name }: Place,
        leases: &Leases,
    ) {
        let Some(mut dentry) = dentry else { return };
        if let Some(ino) = dentry.ino.filter(|_| dentry.is_directory) {
            self.aliases.place(ino, directory, name.as_bytes());
        }
        if self.unleased.keeps_invalid_names {
            dentry.renewal = Some(self.renewal(now, 0));
        }
        if self.is_relaxed || (leases.name)(directory, &name, dentry.ino).is_some() {
            return self.leased.add(now, directory, name, dentry);
        }
        // More files are likely to follow, which need no guard if they have no TTL.
        if (leases.names)(directory).is_none() {
            self.events.push_back(NameEvent::Contention(from));
        }
        let Some(expiry) = dentry.expiry.filter(|expiry| now < *expiry) else { return };
        tracing::debug!(%directory, name = ?name.to_string(), "moved a dentry without a lease");
        let removal = match self.can_expire {
            true => Removal::Expire,
            false if self.may_guard() => Removal::Lock(expiry),
            false => Removal::Drop,
        };
        // The name may have changed at any time since the cluster applied the rename.
        let mut moved = Unleased::new(name, dentry, Time::default(), removal);
        moved.is_guarded = self.may_guard();
        self.unleased.add(now, directory, moved);
    }

    fn on_unlinked(&mut self, now: Time, thread: u32, directory: InodeId, old: Option<Dentry>) {
        if let Some(Dentry { ino: Some(file), is_directory: false, .. }) = old
            && self.sees_permission_checks
        {
            let until = self.unleased.keeps_invalid_names.then(|| now + UNLOCKED_REPLY_WAIT);
            self.unlinks.add(file, Unlink { directory, thread, until, lock_wait: None });
        }
    }

    /// Forgets a dentry that the kernel is about to remove or move.
    fn take(&mut self, now: Time, directory: InodeId, name: &Name) -> Option<Dentry> {
        let unleased = self.unleased.replace(now, directory, name);
        let leased = self.leased.take(directory, name);
        leased.map(|dentry| dentry.merge(now, unleased.unwrap_or_default())).or(unleased)
    }

    fn dentry(&mut self, now: Time, thread: u32, of: Option<&Attributes>, ttl: Duration) -> Dentry {
        let is_directory = of.is_some_and(|found| found.kind == FileKind::Directory);
        Dentry {
            ino: of.map(|found| found.ino),
            is_directory,
            had_links: !is_directory && of.is_some_and(|found| found.links > 1),
            expiry: (!ttl.is_zero()).then(|| expiry_of(now, ttl)),
            renewal: self.unleased.keeps_invalid_names.then(|| self.renewal(now, thread)),
        }
    }

    fn renewal(&mut self, now: Time, thread: u32) -> Renewal {
        let until = now + UNLOCKED_REPLY_WAIT;
        self.unleased.renewing.insert(thread, until);
        Renewal { thread, until }
    }

    pub(crate) fn may_guard(&self) -> bool {
        self.sees_permission_checks && !self.is_retired
    }

    /// The directory that the kernel has under this name.
    pub(super) fn subdirectory(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        self.aliases.subdirectory(parent, name)
    }

    /// See [`Aliases::path_of`].
    pub(super) fn path_of(&self, directory: InodeId) -> Option<Vec<Vec<u8>>> {
        self.aliases.path_of(directory)
    }

    /// See [`Aliases::on_listed`].
    pub(super) fn on_listed(
        &mut self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
        out: &mut Notifications,
    ) {
        self.aliases.on_listed(ino, parent, name, out);
    }

    /// See [`Aliases::drop_old`].
    pub(super) fn drop_alias(
        &mut self,
        ino: InodeId,
        to: InodeId,
        out: &mut Notifications,
    ) -> Option<InodeId> {
        self.aliases.drop_old(ino, to, out)
    }

    /// See [`Aliases::source_of_move_into`].
    pub(crate) fn source_of_move_into(&self, directory: InodeId) -> Option<InodeId> {
        self.aliases.source_of_move_into(directory)
    }

    pub(super) fn mark_removals(
        &mut self,
        now: Time,
        directory: InodeId,
        out: &mut Notifications,
    ) -> u64 {
        self.advance(now, out);
        let id = out.send(Notification::RemovalMarker(directory));
        self.markers.insert(id);
        id
    }

    pub(crate) fn is_marker_pending(&self, id: u64) -> bool {
        self.markers.contains(&id)
    }

    pub(super) fn on_notified(&mut self, now: Time, id: u64) {
        self.markers.remove(&id);
        self.aliases.on_notified(id);
        self.unlinks.on_notified(id);
        if let Some(directory) = self.unleased.on_notified(now, id) {
            self.finish_recalls(directory);
        }
    }

    /// After a system suspend, assumes that every dentry has its full TTL left.
    pub(super) fn on_wake(&mut self, now: Time) {
        for dentry in self.leased.all_mut().chain(self.unleased.all_mut()) {
            dentry.expiry = dentry.expiry.map(|_| expiry_of(now, limits::KERNEL_NAMES_TTL));
        }
    }

    /// Called when the kernel evicts an inode, and with it all dentries below it.
    pub(super) fn forget(&mut self, ino: InodeId) {
        self.aliases.forget(ino);
        self.unlinks.finish(ino);
        drop(self.leased.take_all(ino));
        self.unleased.remove_if(ino, |_| true);
        self.finish_recalls(ino);
    }

    /// Frees the records of expired dentries from time to time.
    pub(super) fn sweep(&mut self, now: Time) {
        if self.last_sweep + RETENTION <= now {
            self.leased.forget_expired(std::mem::replace(&mut self.last_sweep, now));
            self.unleased.renewing.retain(|_, until| now < *until);
        }
    }

    /// When to call [`Names::advance`].
    pub(super) fn next_deadline(&self) -> Time {
        let recall = self.deadlines.first().map_or(Time::NEVER, |(at, ..)| *at);
        match self.events.is_empty() {
            false => Time::default(),
            true if self.is_retired => recall,
            true => recall.min(self.unleased.next_deadline()),
        }
    }

    pub(super) fn advance(&mut self, now: Time, notifications: &mut Notifications) {
        if !self.is_retired {
            // Later requests cannot put a removal off for good, and neither can those of threads
            // without an ID, whose replies wait for it. But one that takes long blocks it anyway.
            let has_reader = |parent, due| {
                self.requests.values().any(|effect| match *effect {
                    Effect::Finds { directory, arrived, has_thread_id } if directory == parent => {
                        let is_earlier = has_thread_id && arrived < due;
                        is_earlier || now.since(arrived) >= SLOW_READER
                    }
                    _ => false,
                })
            };
            self.unleased.advance(now, notifications, has_reader);
        }
        self.stop_waiting(now);
    }

    /// Whether no dentry depends on this process seeing the permission checks.
    pub(super) fn is_idle(&self) -> bool {
        self.recalls.is_empty() && !self.unleased.has_guarded()
    }

    pub(super) fn check_invariants(&self) {
        assert_eq!(self.recalls.len(), self.deadlines.len());
        self.unleased.check_invariants();
        self.aliases.check_invariants();
        self.unlinks.check_invariants();
    }
}

/// When a dentry expires. The kernel starts the TTL only when it processes the reply, and rounds it
/// up to a clock tick. A longer TTL comes from `relaxed=`, which permits stale entries.
fn expiry_of(now: Time, ttl: Duration) -> Time {
    now + ttl.min(limits::KERNEL_NAMES_TTL) + limits::REPLY_PROCESSING_MAX
}
