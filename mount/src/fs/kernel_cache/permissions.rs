//! Makes sure that Linux checks an inode's current owner and mode.
//!
//! A permission check fetches expired attributes, but then reads the inode, not the reply. If the
//! reply was superseded, as by a write or an invalidation, the inode still has the old ones.
//!
//! The mount therefore remembers what it has sent. After a difference, it holds the next GETATTR
//! replies for an *update*: a thread of the mount [visits](super::Visit) the inode until the kernel
//! shows the new values. Writes pause meanwhile, so that they cannot supersede every attempt.
//!
//! A visit can be impossible, or blocked by a lock that one of the held requests has. The replies
//! then go out, and the inode is *unverified*. The mount checks the opens of such a file itself;
//! see `translate/rechecks.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::id_map::IdMap;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId};

use super::late_replies::ANY_THREAD;
use super::names::UNLOCKED_REPLY_WAIT;
use super::notifications::Permissions;
use crate::fs::requests::Token;

/// A visit that neither ends nor has a request for this long counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// Linux applies no attributes during a write that extends the file, however long that takes.
const ATTEMPTS_MAX: u32 = 32;
/// For how long visits are tried if none reaches the inode. Only writes supersede replies for
/// longer, so an open file stays unverified. Also how long an open may take to follow its check.
const UNVERIFIED_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Inode {
    /// What the last reply had.
    sent: Permissions,
    /// Whether the kernel is certain to have that too.
    is_applied: bool,
    is_directory: bool,
    /// Until when all changes are this mount's own.
    leased_until: Time,
    /// The last reply that cannot be superseded. Its thread has the inode lock until it has applied
    /// it, which may be arbitrarily late.
    forced: Option<(u32, Permissions)>,
    /// When the first reply with `sent` went out unverified.
    unverified_since: Option<Time>,
    /// Until when an open may follow an unverified reply.
    rechecked_until: Time,
}

/// How the kernel treats the attributes in a reply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delivery {
    /// The thread, if the reply cannot be superseded.
    pub forced_on: Option<u32>,
    pub lease: Option<Time>,
}

#[derive(Debug)]
struct Update {
    held: Vec<Token>,
    step: Step,
    /// Runs while replies are held, until the step counts as blocked.
    patience: Option<Countdown>,
    attempts: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Waits until an outdated forced reply has been applied.
    Lock,
    /// Needs a visit.
    Ready,
    /// The visit proves nothing if `is_outdated`, since a reply with other values may follow it.
    Visit { id: u64, is_outdated: bool },
}

/// The permissions of the inodes that the kernel knows.
#[derive(Debug, Default)]
pub(crate) struct KernelPermissions {
    /// Unset with `relaxed=`, which permits old permissions.
    pub(crate) is_enabled: bool,
    /// Injects `InjectedBug::PermissionsAssumed`.
    pub(crate) trusts_replies: bool,
    inodes: IdMap<InodeId, Inode>,
    updates: BTreeMap<InodeId, Update>,
    /// The inode of each thread's `forced` reply, until its next request.
    applying: IdMap<u32, InodeId>,
    /// The waits for inode locks, by notification ID.
    lock_waits: BTreeMap<u64, InodeId>,
    /// The requests of the mount's own threads, which are not held.
    own_requests: BTreeSet<Token>,
    /// The requests that are part of a write to an inode with an update.
    writes: BTreeMap<Token, InodeId>,
    released: Vec<Token>,
}

impl KernelPermissions {
    /// Records attributes that the kernel is about to get. `is_new` tells, for an inode without a
    /// record, whether the kernel has no other permissions for it.
    pub(super) fn observe(&mut self, now: Time, found: &Attributes, how: Delivery, is_new: bool) {
        if !self.is_enabled {
            return;
        }
        let sent = Permissions::of(found);
        let forced_on = how.forced_on.filter(|_| self.inodes.contains_key(&found.ino));
        let inode = self.inodes.entry(found.ino).or_insert(Inode {
            sent,
            is_applied: is_new,
            is_directory: found.kind == FileKind::Directory,
            leased_until: Time::default(),
            forced: None,
            unverified_since: None,
            rechecked_until: Time::default(),
        });

        // Until such a change returns, a check may still use the permissions before it.
        let is_own_change = forced_on.is_some() && now < inode.leased_until;
        if std::mem::replace(&mut inode.sent, sent) != sent {
            inode.is_applied &= is_own_change || self.trusts_replies;
            inode.unverified_since = None;
            self.updates.entry(found.ino).and_modify(Update::outdate);
        }
        inode.leased_until = inode.leased_until.max(how.lease.unwrap_or_default());

        let Some(thread) = forced_on else { return };
        if let Some((earlier, _)) = inode.forced.replace((thread, sent)) {
            self.stop_applying(earlier, found.ino);
        }
        if thread != ANY_THREAD {
            self.applying.insert(thread, found.ino);
        }
    }

    /// A thread that sends a request has applied its last reply.
    pub(super) fn on_request(&mut self, thread: u32) {
        let Some(ino) = self.applying.remove(&thread) else { return };
        self.inodes.entry(ino).and_modify(|inode| inode.forced = None);
    }

    fn stop_applying(&mut self, thread: u32, ino: InodeId) {
        if self.applying.get(&thread) == Some(&ino) {
            self.applying.remove(&thread);
        }
    }

    /// The permissions that the kernel was last given for the inode.
    pub(crate) fn get(&self, ino: InodeId) -> Option<Permissions> {
        self.inodes.get(&ino).map(|inode| inode.sent)
    }

    pub(crate) fn is_directory(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.is_directory)
    }

    /// Whether the kernel may have checked the inode's old permissions.
    pub(crate) fn is_unverified(&self, now: Time, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| now < inode.rechecked_until)
    }

    pub(crate) fn is_updating(&self) -> bool {
        !self.updates.is_empty()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.updates.is_empty() || !self.released.is_empty()
    }

    pub(super) fn on_recall(&mut self, ino: InodeId) {
        self.inodes.entry(ino).and_modify(|inode| inode.leased_until = Time::default());
    }

    pub(super) fn on_all_leases_lost(&mut self) {
        self.inodes.values_mut().for_each(|inode| inode.leased_until = Time::default());
    }

    // --- holding replies

    pub(crate) fn on_own_request(&mut self, token: Token) {
        self.own_requests.insert(token);
    }

    pub(crate) fn is_own_request(&self, token: Token) -> bool {
        self.own_requests.contains(&token)
    }

    /// Called for a request whose reply lets a write to the file go on.
    pub(super) fn on_write(&mut self, token: Token, ino: InodeId) {
        if self.updates.contains_key(&ino) {
            self.writes.insert(token, ino);
        }
    }

    /// Returns whether the reply must wait. `checked` is the inode, if it answers a GETATTR.
    /// `await_lock` starts a wait for the inode's lock, and returns the notification's ID.
    pub(super) fn hold(
        &mut self,
        now: Time,
        token: Token,
        checked: Option<InodeId>,
        await_lock: impl FnOnce(InodeId, bool) -> u64,
    ) -> bool {
        if self.own_requests.remove(&token) {
            self.updates.values_mut().for_each(|update| update.on_progress(now));
            return false;
        }
        if let Some(ino) = self.writes.remove(&token) {
            let update = self.updates.get_mut(&ino).filter(|it| it.step != Step::Lock);
            return update.is_some_and(|update| update.hold(token));
        }
        let Some(ino) = checked else { return false };
        let Some(inode) = self.inodes.get_mut(&ino).filter(|it| !it.is_applied) else {
            return false;
        };

        let update = self.updates.entry(ino).or_insert_with(|| {
            tracing::debug!(%ino, new = ?inode.sent, "updating the kernel's permissions");
            Update::new(now)
        });
        let late = inode.forced.take_if(|(_, old)| *old != inode.sent);
        if late.is_some() {
            self.lock_waits.insert(await_lock(ino, inode.is_directory), ino);
            if update.step == Step::Ready {
                update.begin(now, Step::Lock);
            }
        }
        let is_held = update.hold(token);
        late.iter().for_each(|&(thread, _)| self.stop_applying(thread, ino));
        is_held
    }

    /// Returns the requests whose replies must be sent now.
    pub(super) fn take_released(&mut self) -> Vec<Token> {
        std::mem::take(&mut self.released)
    }

    // --- visits

    /// Returns the inodes that need a visit.
    pub(super) fn advance(&mut self, now: Time) -> Vec<InodeId> {
        for (ino, update) in &mut self.updates {
            if !update.patience.as_mut().is_some_and(|patience| patience.is_over(now)) {
                continue;
            }
            // If a held request has the lock, the forced reply was applied long ago.
            if update.step == Step::Lock {
                update.begin(now, Step::Ready);
            } else if !self.own_requests.is_empty() {
                update.on_progress(now);
            } else {
                tracing::debug!(%ino, "the update of the kernel's permissions is blocked");
                update.patience = None;
                self.released.append(&mut update.held);
                self.inodes.entry(*ino).and_modify(|it| it.rechecked_until = Time::NEVER);
            }
        }
        self.updates.iter().filter(|(_, it)| it.step == Step::Ready).map(|(ino, _)| *ino).collect()
    }

    pub(super) fn next_deadline(&self) -> Time {
        let countdowns = self.updates.values().filter_map(|update| update.patience);
        countdowns.map(|countdown| countdown.next_check()).min().unwrap_or(Time::NEVER)
    }

    /// Called when a visit is sent, for any reason.
    pub(super) fn on_visit(&mut self, id: u64, ino: InodeId) {
        if let Some(update) = self.updates.get_mut(&ino).filter(|it| it.step == Step::Ready) {
            update.step = Step::Visit { id, is_outdated: false };
        }
    }

    /// Records what the kernel has at the end of the visit `id`.
    pub(super) fn on_visited(&mut self, now: Time, id: u64, ino: InodeId, cached: Permissions) {
        let Some(update) = self.updates.get_mut(&ino).filter(|it| it.awaits(id)) else { return };
        let is_proof = update.step == Step::Visit { id, is_outdated: false };
        if is_proof && cached.shows(self.inodes[&ino].sent) {
            return self.finish(now, ino);
        }

        // After the last attempt, the visit counts as failed.
        update.attempts += 1;
        if update.attempts < ATTEMPTS_MAX {
            update.begin(now, Step::Ready);
        }
    }

    /// Completes a notification. A visit that is still awaited has failed.
    pub(super) fn on_notified(&mut self, now: Time, id: u64, is_open: impl Fn(InodeId) -> bool) {
        if let Some(ino) = self.lock_waits.remove(&id) {
            self.inodes.entry(ino).and_modify(|inode| inode.is_applied = false);
            self.updates.entry(ino).and_modify(|update| match update.step {
                Step::Lock => update.begin(now, Step::Ready),
                _ => update.outdate(),
            });
        }

        if let Some((&ino, _)) = self.updates.iter().find(|(_, it)| it.awaits(id)) {
            self.give_up(now, ino, is_open(ino));
        }
    }

    /// Ends an update without proof. The next GETATTR starts over.
    pub(super) fn give_up(&mut self, now: Time, ino: InodeId, is_open: bool) {
        tracing::debug!(%ino, "cannot update the kernel's permissions");
        self.end_update(ino);

        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        inode.rechecked_until = Time::NEVER;
        if now.since(*inode.unverified_since.get_or_insert(now)) >= UNVERIFIED_TIME && !is_open {
            self.finish(now, ino);
        }
    }

    fn finish(&mut self, now: Time, ino: InodeId) {
        self.end_update(ino);
        self.inodes.entry(ino).and_modify(|inode| {
            inode.is_applied = true;
            inode.rechecked_until = inode.rechecked_until.min(now + UNVERIFIED_TIME);
        });
    }

    fn end_update(&mut self, ino: InodeId) {
        self.released.extend(self.updates.remove(&ino).into_iter().flat_map(|update| update.held));
    }

    /// Called when the kernel evicts the inode.
    pub(super) fn forget(&mut self, ino: InodeId) {
        self.end_update(ino);
        if let Some((thread, _)) = self.inodes.remove(&ino).and_then(|inode| inode.forced) {
            self.stop_applying(thread, ino);
        }
    }

    pub(super) fn check_invariants(&self) {
        for (ino, update) in &self.updates {
            assert!(!self.inodes[ino].is_applied, "{ino} has a needless update");
            assert!(update.held.is_empty() || update.patience.is_some());
        }
        for (thread, ino) in self.applying.iter() {
            assert_eq!(self.inodes[ino].forced.map(|(thread, _)| thread), Some(*thread));
        }
    }
}

impl Update {
    fn new(now: Time) -> Self {
        let patience = Some(Countdown::new(now, BLOCKED_AFTER));
        Update { held: Vec::new(), step: Step::Ready, patience, attempts: 0 }
    }

    fn begin(&mut self, now: Time, step: Step) {
        let length = if step == Step::Lock { UNLOCKED_REPLY_WAIT } else { BLOCKED_AFTER };
        (self.step, self.patience) = (step, Some(Countdown::new(now, length)));
    }

    fn on_progress(&mut self, now: Time) {
        if self.patience.is_some() && self.step != Step::Lock {
            self.begin(now, self.step);
        }
    }

    fn awaits(&self, visit: u64) -> bool {
        matches!(self.step, Step::Visit { id, .. } if id == visit)
    }

    fn hold(&mut self, token: Token) -> bool {
        if self.patience.is_some() {
            self.held.push(token);
        }
        self.patience.is_some()
    }

    fn outdate(&mut self) {
        if let Step::Visit { is_outdated, .. } = &mut self.step {
            *is_outdated = true;
        }
    }
}
