//! Tracks the dentries that the kernel may use although no lease covers them, and removes them.
//!
//! Every removal takes the directory's lock. Its completion therefore also proves that no rename
//! still has the dentry as its source; see `rename_race.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, Name};

use super::leased::Dentry;
use crate::fs::kernel_cache::notifications::{Notification, Notifications};
use crate::fs::requests::KernelInvalidation;

/// How often to check whether the thread of a renewal has sent another request.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How often to check whether the requests that postpone a removal have ended.
const LOOKUP_CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DentryId {
    pub directory: InodeId,
    serial: u64,
}

impl DentryId {
    pub(crate) const MIN: DentryId = DentryId { directory: InodeId(0), serial: 0 };
    const MAX: DentryId = DentryId { directory: InodeId(u64::MAX), serial: u64::MAX };

    fn all_in(directory: InodeId) -> RangeInclusive<DentryId> {
        DentryId { directory, serial: 0 }..=DentryId { directory, serial: u64::MAX }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// Unhashes the dentry. That detaches the mounts on it, and makes getcwd(2) fail below it.
    Drop,
    /// Makes the kernel revalidate the dentry.
    Expire,
    /// Only takes the directory's lock at this time, by which the dentry has expired by itself.
    Lock(Time),
}

#[derive(Debug)]
pub(crate) struct Unleased {
    pub name: Name,
    pub dentry: Dentry,
    /// The name is known to have been correct at this time, or later.
    pub since: Time,
    pub(super) removal: Removal,
    /// Whether another mount can change the name without waiting for this one.
    pub(super) is_guarded: bool,
    /// Whether this mount's own change has replaced the dentry.
    is_replaced: bool,
    is_sent: bool,
    is_resent: bool,
}

impl Unleased {
    pub(super) fn new(name: Name, dentry: Dentry, since: Time, removal: Removal) -> Self {
        let (is_guarded, is_replaced, is_sent, is_resent) = Default::default();
        Unleased { name, dentry, since, removal, is_guarded, is_replaced, is_sent, is_resent }
    }
}

#[derive(Debug, Default)]
pub(crate) struct UnleasedDentries {
    /// See [`KernelProfile::keeps_invalid_names`](crate::fs::profile::KernelProfile). Such kernels
    /// take the lock only for a dentry that they find.
    pub(crate) keeps_invalid_names: bool,
    dentries: BTreeMap<DentryId, Unleased>,
    by_inode: BTreeSet<(InodeId, DentryId)>,
    serial: u64,
    /// The dentries of each notification in flight.
    sent: BTreeMap<u64, Vec<DentryId>>,
    /// The notification that waits for each directory's lock. One at a time is enough.
    locking: BTreeMap<InodeId, u64>,
    /// When to look at each directory again.
    due: BTreeMap<InodeId, Time>,
    schedule: BTreeSet<(Time, InodeId)>,
    /// The `until` of the renewal that was each thread's last request.
    pub(super) renewing: IdMap<u32, Time>,
}

impl UnleasedDentries {
    pub(super) fn add(&mut self, now: Time, directory: InodeId, mut new: Unleased) {
        // A path through a busy directory is looked up again and again.
        let last = new.dentry.ino.and_then(|ino| self.of_inode(ino).next_back());
        if let Some((id, old)) = last
            && (id.directory, &old.name) == (directory, &new.name)
            && old.dentry.expiry.or(new.dentry.expiry).is_none()
            && !old.is_sent
        {
            if let (Removal::Lock(old), Removal::Lock(at)) = (old.removal, &mut new.removal) {
                *at = old.min(*at);
            }
            self.remove(id);
        }
        self.serial += 1;
        let id = DentryId { directory, serial: self.serial };
        self.wake_at(if let Removal::Lock(at) = new.removal { at } else { now }, directory);
        self.by_inode.extend(new.dentry.ino.map(|ino| (ino, id)));
        self.dentries.insert(id, new);
    }

    pub(crate) fn get(&self, id: DentryId) -> Option<&Unleased> {
        self.dentries.get(&id)
    }

    pub(crate) fn in_directory(
        &self,
        directory: InodeId,
    ) -> impl Iterator<Item = (DentryId, &Unleased)> {
        self.dentries.range(DentryId::all_in(directory)).map(|(id, dentry)| (*id, dentry))
    }

    /// The names under which a call in progress may have found the inode.
    pub(crate) fn of_inode(
        &self,
        ino: InodeId,
    ) -> impl DoubleEndedIterator<Item = (DentryId, &Unleased)> {
        let ids = self.by_inode.range((ino, DentryId::MIN)..=(ino, DentryId::MAX));
        ids.map(|(_, id)| (*id, &self.dentries[id])).filter(|(_, it)| !it.is_replaced)
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut Dentry> {
        self.dentries.values_mut().map(|it| &mut it.dentry)
    }

    /// The directory's next guarded dentry that the kernel may use, and when it expires.
    pub(crate) fn next_guarded(
        &self,
        now: Time,
        directory: InodeId,
        after: DentryId,
    ) -> Option<(DentryId, Time)> {
        let (first, last) = DentryId::all_in(directory).into_inner();
        let mut rest = self.dentries.range(first.max(after)..=last);
        let (id, it) =
            rest.find(|(id, it)| **id > after && it.is_guarded && it.dentry.is_live(now))?;
        Some((*id, it.dentry.expiry?))
    }

    pub(crate) fn has_guarded(&self) -> bool {
        self.dentries.values().any(|it| it.is_guarded)
    }

    pub(super) fn guard(&mut self, id: DentryId) {
        self.dentries.entry(id).and_modify(|it| it.is_guarded = true);
    }

    /// Removes the directory's expired dentries now instead of later. Returns whether it has any
    /// unleased ones.
    pub(crate) fn hurry(&mut self, now: Time, directory: InodeId) -> bool {
        let mut dentries = self.dentries.range_mut(DentryId::all_in(directory)).peekable();
        let has_any = dentries.peek().is_some();
        // The others go along with the first.
        if let Some((_, it)) = dentries.find(|(_, it)| !it.is_sent && it.dentry.expiry.is_none())
            && matches!(it.removal, Removal::Lock(at) if now < at)
        {
            it.removal = Removal::Lock(now);
            self.wake_at(now, directory);
        }
        has_any
    }

    /// Called when the name is known to have changed, so that dropping it does no harm.
    pub(crate) fn on_changed(&mut self, now: Time, id: DentryId) {
        if let Some(it) = self.dentries.get_mut(&id)
            && it.dentry.expiry.is_some()
            && !it.is_replaced
            && it.removal != Removal::Drop
            && !it.is_resent
        {
            if it.is_sent && it.removal == Removal::Expire {
                // Its batch needs the lock once per name, which takes long in a busy directory.
                (it.is_sent, it.is_resent) = (false, true);
            } else {
                it.removal = Removal::Drop;
            }
            self.wake_at(now, id.directory);
        }
    }

    /// Called with the reply to this mount's own change of a name. Returns the dentry that it had.
    pub(super) fn replace(&mut self, now: Time, directory: InodeId, name: &Name) -> Option<Dentry> {
        let mut found = None;
        for (_, it) in self.dentries.range_mut(DentryId::all_in(directory)) {
            if it.name == *name && !it.is_replaced {
                found = Some(it.dentry.merge(now, found.unwrap_or_default()));
                let applied = now + limits::REPLY_PROCESSING_MAX;
                it.dentry.expiry = it.dentry.expiry.map(|expiry| expiry.min(applied));
                (it.is_replaced, it.removal) = (true, Removal::Lock(applied));
            }
        }
        found
    }

    /// Called while a request holds the directory's lock, which shows that earlier renames are
    /// over.
    pub(super) fn on_locked(&mut self, directory: InodeId) {
        self.remove_if(directory, |it| it.dentry.expiry.is_none());
    }

    /// Called when a path walk has held the lock of the inode's directory, which shows that no
    /// earlier rename is still looking for it there.
    pub(crate) fn on_walked_to(&mut self, ino: InodeId, at: Time) {
        let over =
            self.of_inode(ino).filter(|(_, it)| it.dentry.expiry.is_none() && it.since <= at);
        Vec::from_iter(over.map(|(id, _)| id)).into_iter().for_each(|id| self.remove(id));
    }

    pub(super) fn remove_if(&mut self, directory: InodeId, is_gone: impl Fn(&Unleased) -> bool) {
        let gone = self.in_directory(directory).filter(|(_, it)| is_gone(it));
        Vec::from_iter(gone.map(|(id, _)| id)).into_iter().for_each(|id| self.remove(id));
    }

    /// Whether the directory has a removal in flight that is newer than the notification `id`.
    pub(crate) fn has_sent_after(&self, directory: InodeId, id: u64) -> bool {
        self.sent.range(id..).any(|(_, dentries)| dentries[0].directory == directory)
    }

    /// Completes a notification. Returns its directory if it was a removal.
    pub(super) fn on_notified(&mut self, now: Time, id: u64) -> Option<InodeId> {
        let ids = self.sent.remove(&id)?;
        let directory = ids[0].directory;
        ids.into_iter().for_each(|id| self.remove(id));
        if self.locking.get(&directory) == Some(&id) {
            self.locking.remove(&directory);
            self.wake_at(now, directory);
        }
        Some(directory)
    }

    /// Until when the removal may have to wait for a renewal.
    pub(super) fn renewed_until(&self, now: Time, it: &Unleased) -> Option<Time> {
        let renewal = it.dentry.renewal.filter(|renewal| now < renewal.until)?;
        let is_applied =
            renewal.thread != 0 && self.renewing.get(&renewal.thread) != Some(&renewal.until);
        let is_affected = it.removal == Removal::Expire || self.keeps_invalid_names;
        (is_affected && !is_applied).then_some(renewal.until)
    }

    /// The latest such time among the directory's dentries that were unleased at `time`.
    pub(crate) fn last_renewal(&self, now: Time, directory: InodeId, time: Time) -> Option<Time> {
        let old = self.in_directory(directory).filter(|(_, it)| it.since <= time);
        old.filter_map(|(_, it)| self.renewed_until(now, it)).max()
    }

    /// Until when something other than a rename is known to delay the removal. The holder of the
    /// lock may be waiting for a guarded dentry to expire.
    pub(crate) fn delayed_until(&self, id: DentryId) -> Time {
        let guarded = self.in_directory(id.directory).filter(|(_, it)| it.is_guarded);
        let renewed = self.renewed_until(Time::default(), &self.dentries[&id]);
        guarded.filter_map(|(_, it)| it.dentry.expiry).chain(renewed).max().unwrap_or_default()
    }

    pub(super) fn next_deadline(&self) -> Time {
        self.schedule.first().map_or(Time::NEVER, |(at, _)| *at)
    }

    /// Sends the removals that are due. `has_reader` tells whether a lookup or listing postpones
    /// the removal that became due at the given time.
    pub(super) fn advance(
        &mut self,
        now: Time,
        notifications: &mut Notifications,
        has_reader: impl Fn(InodeId, Time) -> bool,
    ) {
        while self.next_deadline() <= now
            && let Some((_, directory)) = self.schedule.pop_first()
        {
            self.due.remove(&directory);
            self.advance_directory(now, directory, notifications, |at| has_reader(directory, at));
        }
    }

    fn advance_directory(
        &mut self,
        now: Time,
        parent: InodeId,
        out: &mut Notifications,
        has_reader: impl Fn(Time) -> bool,
    ) {
        let (mut to_drop, mut to_expire, mut expired) = (Vec::new(), Vec::new(), Vec::new());
        let (mut next, mut lock_at) = (Time::NEVER, Time::NEVER);
        for (id, it) in self.in_directory(parent).filter(|(_, it)| !it.is_sent) {
            if let Some(until) = self.renewed_until(now, it) {
                next = next.min(until).min(now + RENEWAL_CHECK_INTERVAL);
                continue;
            }
            match (it.removal, it.dentry.expiry) {
                (Removal::Drop, _) => to_drop.push(id),
                (Removal::Expire, _) => to_expire.push(id),
                (Removal::Lock(at), Some(expiry)) if now < expiry => {
                    next = next.min(at.max(expiry))
                }
                (Removal::Lock(at), _) => {
                    lock_at = lock_at.min(at);
                    expired.push(id);
                }
            }
        }
        for id in to_drop {
            let name = self.dentries[&id].name.as_bytes().to_vec();
            let drop = Notification::Invalidate(KernelInvalidation::Entry { parent, name });
            self.on_sent(out.send(drop), vec![id]);
        }
        if !to_expire.is_empty() {
            self.on_sent(out.send(self.expiration(parent, &to_expire)), to_expire);
        }
        if now < lock_at {
            next = next.min(lock_at);
        } else if has_reader(lock_at) {
            // It may be waiting for a vanished machine, with the lock shared. Asking for the lock
            // now would block all further lookups in the directory.
            next = next.min(now + LOOKUP_CHECK_INTERVAL);
        } else if !self.locking.contains_key(&parent) {
            let id = out.send(match self.keeps_invalid_names {
                true => self.expiration(parent, &expired),
                false => Notification::wait_for_directory_lock(parent),
            });
            self.locking.insert(parent, id);
            self.on_sent(id, expired);
        }
        self.wake_at(next, parent);
    }

    fn expiration(&self, parent: InodeId, ids: &[DentryId]) -> Notification {
        let names = ids.iter().map(|id| self.dentries[id].name.clone()).collect();
        Notification::Expire { parent, names }
    }

    fn on_sent(&mut self, notification: u64, ids: Vec<DentryId>) {
        ids.iter().for_each(|id| _ = self.dentries.entry(*id).and_modify(|it| it.is_sent = true));
        self.sent.insert(notification, ids);
    }

    fn wake_at(&mut self, at: Time, directory: InodeId) {
        let old = self.due.get(&directory).copied().unwrap_or(Time::NEVER);
        if at < old {
            self.due.insert(directory, at);
            self.schedule.remove(&(old, directory));
            self.schedule.insert((at, directory));
        }
    }

    fn remove(&mut self, id: DentryId) {
        if let Some(ino) = self.dentries.remove(&id).and_then(|it| it.dentry.ino) {
            self.by_inode.remove(&(ino, id));
        }
    }

    pub(super) fn check_invariants(&self) {
        let positive = self.dentries.iter().filter_map(|(id, it)| Some((it.dentry.ino?, *id)));
        assert_eq!(positive.collect::<BTreeSet<_>>(), self.by_inode);
        assert_eq!(
            BTreeSet::from_iter(self.due.iter().map(|(ino, at)| (*at, *ino))),
            self.schedule
        );
        for (DentryId { directory, .. }, it) in &self.dentries {
            let is_due = self.due.contains_key(directory) || self.locking.contains_key(directory);
            assert!(it.is_sent || is_due, "nothing will remove {it:?}");
        }
    }
}
