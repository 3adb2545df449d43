//! Recalls dentries: chooses how to remove each, and decides when the recall may be acknowledged.

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, Name};

use super::leased::Dentry;
use super::unleased::{Removal, Unleased};
use super::{NameEvent, Names, Recall};

/// A kernel that cannot expire dentries keeps them for their whole TTL. Guarding more than this
/// many for so long would slow the directory's users more than waiting does.
const LINGERING_MAX: usize = 16;

impl Names {
    /// Ends the lease on one of the directory's names, or on all. Returns whether the recall `id`
    /// must wait for a [`NameEvent::Recalled`].
    pub(crate) fn recall(
        &mut self,
        now: Time,
        id: u64,
        directory: InodeId,
        name: Option<&Name>,
    ) -> bool {
        self.end_lease(now, directory, name);
        let is_locked = self.is_changing(directory);
        let lock_deadline = if is_locked { now } else { now + limits::RECALL_WAIT_MAX };
        let (mut dentries, mut guard_at, mut expiry) = (Vec::new(), now, lock_deadline);
        let mut lingering = 0;
        // These include the dentries of earlier recalls that are still waiting.
        for (dentry, it) in self.unleased.in_directory(directory) {
            let is_recalled = !it.is_guarded && name.is_none_or(|name| *name == it.name);
            let Some(until) = it.dentry.expiry.filter(|_| is_recalled) else { continue };
            if let Some(renewed) = self.unleased.renewed_until(now, it) {
                guard_at = guard_at.max(renewed + limits::RECALL_WAIT_MAX);
            }
            match it.removal {
                Removal::Lock(_) if until <= now => continue,
                Removal::Lock(_) => lingering += 1,
                Removal::Drop | Removal::Expire => guard_at = guard_at.max(lock_deadline),
            }
            expiry = expiry.max(until);
            dentries.push(dentry);
        }
        if is_locked || lingering > 0 {
            self.events.push_back(NameEvent::Contention(directory));
        }
        if dentries.is_empty() {
            return false;
        }
        let may_guard = self.may_guard() && lingering <= LINGERING_MAX;
        let deadline = if may_guard { guard_at } else { expiry };
        self.recalls.insert((directory, id), Recall { dentries, deadline });
        self.deadlines.insert((deadline, directory, id));
        true
    }

    /// Called when the session, and with it every lease and recall, is lost.
    pub(crate) fn on_session_lost(&mut self, now: Time) {
        self.recalls.clear();
        self.deadlines.clear();
        for directory in self.leased.directories() {
            self.end_lease(now, directory, None);
        }
    }

    fn end_lease(&mut self, now: Time, directory: InodeId, name: Option<&Name>) {
        let mut dentries: Vec<(Name, Dentry)> = match name {
            Some(name) => {
                // Under `relaxed=`, the kernel keeps dentries for longer than they are remembered.
                let unknown = Dentry { expiry: Some(now), ..Dentry::default() };
                let dentry =
                    self.leased.take(directory, name).or(self.is_relaxed.then_some(unknown));
                dentry.map(|dentry| (name.clone(), dentry)).into_iter().collect()
            }
            None => self.leased.take_all(directory).collect(),
        };
        // Simulations must not depend on the order of a hash table.
        dentries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let live = || dentries.iter().filter(|(_, dentry)| dentry.is_live(now));
        let last_expiry = live().filter_map(|(_, dentry)| dentry.expiry).max().unwrap_or(now);
        let (are_few, is_changing) = (live().count() <= LINGERING_MAX, name.is_some());
        for (name, dentry) in dentries {
            let is_file = dentry.ino.is_some() && !dentry.is_directory;
            let removal = match dentry.expiry {
                None => Removal::Lock(now),
                // A directory is spared if possible, because the change may yet fail.
                _ if is_changing && (is_file || !self.can_expire) => Removal::Drop,
                _ if self.can_expire => Removal::Expire,
                _ if !dentry.is_live(now) => Removal::Lock(now),
                _ if dentry.ino.is_none() && are_few => Removal::Drop,
                _ => Removal::Lock(last_expiry),
            };
            self.unleased.add(now, directory, Unleased::new(name, dentry, now, removal));
        }
    }

    /// Ends the directory's recalls whose dentries are gone.
    pub(super) fn finish_recalls(&mut self, directory: InodeId) {
        let recalls = self.recalls.range((directory, 0)..=(directory, u64::MAX));
        let done = recalls.filter(|(_, recall)| {
            recall.dentries.iter().all(|dentry| self.unleased.get(*dentry).is_none())
        });
        for (deadline, id) in Vec::from_iter(done.map(|((_, id), recall)| (recall.deadline, *id))) {
            self.recalls.remove(&(directory, id));
            self.deadlines.remove(&(deadline, directory, id));
            self.events.push_back(NameEvent::Recalled { id });
        }
    }

    /// Ends the recalls that have waited long enough, and guards their remaining dentries.
    pub(super) fn stop_waiting(&mut self, now: Time) {
        while let Some(&(deadline, directory, id)) = self.deadlines.first()
            && deadline <= now
        {
            self.deadlines.pop_first();
            let mut recall = self.recalls.remove(&(directory, id)).expect("it has a deadline");
            recall.dentries.retain(|dentry| {
                self.unleased.get(*dentry).is_some_and(|it| it.dentry.is_live(now))
            });
            let guarded = recall.dentries.len();
            tracing::debug!(recall = id, %directory, guarded, "stopped waiting for dentries");
            recall.dentries.into_iter().for_each(|dentry| self.unleased.guard(dentry));
            if guarded > 0 {
                self.events.push_back(NameEvent::Contention(directory));
            }
            self.events.push_back(NameEvent::Recalled { id });
        }
    }
}
