//! The paths that lead to lost changes, for each job that has made some; see `publication.rs`.
//!
//! They form a tree whose leaves are the damaged inodes. A directory leaves it with its last leaf.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::types::InodeId;

use super::parents::UNKNOWN;
use crate::fs::ledger::{DamagedLink, Entry, Job, Key};

/// Beyond this many links, one stands for all further files of a directory. Directories may take as
/// many again.
const LINKS_MAX: usize = 1 << 16;

/// A link's directory, job and name hash.
type Slot = (InodeId, Job, u64);

#[derive(Debug, Default)]
pub(crate) struct Damage {
    links: BTreeMap<Slot, DamagedLink>,
    /// Index of `links`.
    by_inode: BTreeSet<(InodeId, Slot)>,
    /// The ledger's records that are out of date.
    changed: BTreeSet<Key>,
}

fn slot(link: DamagedLink) -> Slot {
    (link.entry.directory, link.job, link.entry.name_hash)
}

impl Damage {
    pub fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    pub fn get(&self, entry: Entry, job: Job) -> Option<DamagedLink> {
        self.links.get(&(entry.directory, job, entry.name_hash)).copied()
    }

    pub fn links_of(&self, ino: InodeId) -> impl Iterator<Item = DamagedLink> {
        let later = self.by_inode.range((ino, (UNKNOWN, Job::UNKNOWN, 0))..);
        later.take_while(move |(other, _)| *other == ino).map(|(_, slot)| self.links[slot])
    }

    pub fn contains(&self, ino: InodeId) -> bool {
        self.links_of(ino).next().is_some()
    }

    /// The job's links in the directory.
    pub fn of_job(&self, directory: InodeId, job: Job) -> impl Iterator<Item = DamagedLink> {
        self.links.range((directory, job, 0)..=(directory, job, u64::MAX)).map(|(_, link)| *link)
    }

    /// All jobs' links in the directory.
    pub fn below(&self, directory: InodeId) -> impl Iterator<Item = DamagedLink> {
        let later = self.links.range((directory, Job::UNKNOWN, 0)..).map(|(_, link)| *link);
        later.take_while(move |link| link.entry.directory == directory)
    }

    /// The jobs that have links in the directory.
    pub fn jobs(&self, directory: InodeId) -> impl Iterator<Item = Job> {
        let first_from = move |job| {
            let (&(found, job, _), _) = self.links.range((directory, job, 0)..).next()?;
            (found == directory).then_some(job)
        };
        let next = move |job: &Job| first_from(Job(job.0.checked_add(1)?));
        std::iter::successors(first_from(Job::UNKNOWN), next)
    }

    pub fn at(&self, entry: Entry) -> impl Iterator<Item = DamagedLink> {
        self.jobs(entry.directory).filter_map(move |job| self.get(entry, job))
    }

    pub fn is_leaf(&self, link: DamagedLink) -> bool {
        self.of_job(link.ino, link.job).next().is_none()
    }

    /// Adds or replaces a link, unless there is no room at all.
    pub fn insert(&mut self, mut link: DamagedLink) {
        if !self.unlink(link) {
            if self.links.len() >= 2 * LINKS_MAX {
                return;
            }
            if self.links.len() >= LINKS_MAX && !link.is_directory {
                (link.ino, link.entry.name_hash, link.may_be_removed) = (UNKNOWN, 0, false);
            }
        }
        self.inherit(link);
    }

    /// Adds a link that is known to fit.
    pub fn inherit(&mut self, link: DamagedLink) {
        self.unlink(link);
        self.links.insert(slot(link), link);
        self.by_inode.insert((link.ino, slot(link)));
        self.changed.insert(link.key());
    }

    /// Gives the link, and what is below it, to the inode that has been created in its place.
    pub fn pass_on(&mut self, old: DamagedLink, ino: InodeId) {
        self.inherit(DamagedLink { ino, may_be_removed: true, ..old });
        for mut child in Vec::from_iter(self.of_job(old.ino, old.job)) {
            self.unlink(child);
            child.entry.directory = ino;
            self.inherit(child);
        }
    }

    /// Removes a link, and those that no path needs without it. Returns the directories that are
    /// now free of damage.
    pub fn remove(&mut self, link: DamagedLink) -> Vec<InodeId> {
        let (mut unneeded, mut repaired) = (vec![link], Vec::new());
        while let Some(link) = unneeded.pop() {
            if !self.unlink(link) {
                continue;
            }

            let DamagedLink { ino, job, entry: Entry { directory, .. }, .. } = link;
            if link.is_directory && self.links_of(ino).all(|other| other.job != job) {
                unneeded.extend(self.of_job(ino, job));
            }
            if self.of_job(directory, job).next().is_none() {
                unneeded.extend(self.links_of(directory).filter(|above| above.job == job));
            }
            if self.below(directory).next().is_none() {
                repaired.push(directory);
            }
        }
        repaired
    }

    pub fn pop_changed(&mut self) -> Option<Key> {
        self.changed.pop_first()
    }

    pub fn keys(&self) -> impl Iterator<Item = Key> {
        self.links.values().map(|link| link.key())
    }

    pub fn check_invariants(&self) {
        assert_eq!(self.links.len(), self.by_inode.len());
        assert!(self.by_inode.iter().all(|(ino, slot)| self.links[slot].ino == *ino));
    }

    /// Frees the link's slot. Returns whether it was in use.
    fn unlink(&mut self, link: DamagedLink) -> bool {
        let Some(old) = self.links.remove(&slot(link)) else { return false };
        self.by_inode.remove(&(old.ino, slot(old)));
        self.changed.insert(old.key());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(directory: u64, number: u64) -> DamagedLink {
        let (ino, entry) =
            (InodeId(number), Entry { directory: InodeId(directory), name_hash: number });
        DamagedLink { ino, entry, job: Job(1), is_directory: false, may_be_removed: true }
    }

    #[test]
    fn files_beyond_the_limit_still_damage_their_directory() {
        let mut damage = Damage::default();
        let files = (10..LINKS_MAX as u64 + 20).map(|number| file(5, number));
        files.clone().for_each(|link| damage.insert(link));
        assert_eq!(damage.links.len(), LINKS_MAX + 1);

        files.clone().for_each(|link| damage.insert(file(link.ino.0 << 20, 7)));
        assert_eq!(damage.links.len(), 2 * LINKS_MAX);

        files.for_each(|link| assert_eq!(damage.remove(link), []));
        damage.check_invariants();
    }
}
