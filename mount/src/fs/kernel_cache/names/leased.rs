//! Remembers the dentries that the kernel was given under a lease, so that a recall can remove
//! exactly those. Most recalls concern names that the kernel does not have.

use std::collections::HashMap;
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, Name};

/// How long an expired dentry is remembered at least. A slow thread may have started its TTL late,
/// or may still be renaming it.
pub(super) const RETENTION: Duration = Duration::from_secs(5);
/// Smaller tables never shrink.
const KEPT_CAPACITY: usize = 1024;

/// A reply that the kernel applies to a dentry without the directory's lock. Expiring the dentry
/// before then has no effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct Renewal {
    /// 0 if the thread is unknown, or there are several.
    pub thread: u32,
    /// When the kernel is assumed to have applied the reply, unless the thread shows that earlier.
    pub until: Time,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Dentry {
    /// `None` for a negative dentry.
    pub ino: Option<InodeId>,
    pub(super) is_directory: bool,
    /// Whether the file had other names too.
    pub had_links: bool,
    /// `None` if it got no TTL, so that only the call that looked it up can use it.
    pub expiry: Option<Time>,
    pub(super) renewal: Option<Renewal>,
}

impl Dentry {
    /// Whether the kernel may use it without asking the mount.
    pub(crate) fn is_live(&self, now: Time) -> bool {
        self.expiry.is_some_and(|expiry| now < expiry)
    }

    /// Adds an earlier reply for the same name, which the kernel may apply after this one.
    pub(super) fn merge(self, now: Time, old: Dentry) -> Dentry {
        let renewal = match (self.renewal, old.renewal.filter(|old| now < old.until)) {
            (Some(new), Some(old)) if new.thread != old.thread => {
                Some(Renewal { thread: 0, ..new })
            }
            (new, old) => new.or(old),
        };
        Dentry { expiry: self.expiry.max(old.expiry), renewal, ..self }
    }
}

#[derive(Debug, Default)]
pub(super) struct LeasedDentries {
    /// Each dentry comes with the time of its last reply.
    directories: IdMap<InodeId, HashMap<Name, (Dentry, Time)>>,
}

impl LeasedDentries {
    pub(crate) fn add(&mut self, now: Time, directory: InodeId, name: Name, dentry: Dentry) {
        let old = self.directories.entry(directory).or_default().entry(name).or_default();
        *old = (dentry.merge(now, old.0), now);
    }

    pub(crate) fn take(&mut self, directory: InodeId, name: &Name) -> Option<Dentry> {
        Some(self.directories.get_mut(&directory)?.remove(name)?.0)
    }

    /// Removes all of the directory's dentries, and returns them in no particular order.
    pub(crate) fn take_all(
        &mut self,
        directory: InodeId,
    ) -> impl Iterator<Item = (Name, Dentry)> + use<> {
        let names = self.directories.remove(&directory).into_iter().flatten();
        names.map(|(name, (dentry, _))| (name, dentry))
    }

    pub(crate) fn directories(&self) -> Vec<InodeId> {
        self.directories.keys().copied().collect()
    }

    pub(crate) fn all_mut(&mut self) -> impl Iterator<Item = &mut Dentry> {
        self.directories.values_mut().flat_map(HashMap::values_mut).map(|(dentry, _)| dentry)
    }

    /// Forgets the dentries that had expired by `time`.
    pub(crate) fn forget_expired(&mut self, time: Time) {
        self.directories.retain(|_, names| {
            names.retain(|_, (dentry, replied)| time <= *replied || dentry.is_live(time));
            names.shrink_to(KEPT_CAPACITY.max(4 * names.len()));
            !names.is_empty()
        });
    }
}
