//! Existing names that stay cached without a delegation on their directory's entries, as in a
//! directory that other sessions keep changing.
//!
//! The leader recalls an inode before any of its names is removed or moved, so a name lasts as long
//! as the delegation on its inode. That also holds if another session acquires the directory. It
//! then needs the write delegation on each inode that it unlinks or renames, except for those that
//! it has created since. So a name is kept only if it was seen while nobody had acquired the
//! directory.
//!
//! The kernel may not cache these names, because the inode's recall does not remove its dentries.
//! So they are used only while the directory is known to be changing. A lookup at the leader then
//! brings back the delegation on the entries.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, Name};

/// For how long a recalled directory counts as changing. The lookup that follows may recall a
/// writer, which returns an unused directory after the same time.
const USE_AFTER_RECALL: Duration = Duration::from_secs(10);

/// Has at most one name for each delegation.
#[derive(Debug, Default)]
pub(crate) struct KeptNames {
    directories: IdMap<InodeId, BTreeMap<Name, InodeId>>,
    /// Index of `directories`.
    places: IdMap<InodeId, (InodeId, Name)>,
    /// When the entries or the search delegation of these directories were last recalled.
    recalled_at: IdMap<InodeId, Time>,
    /// Injects `InjectedBug::SearchedNameKept`.
    pub(crate) ignores_recalls: bool,
}

impl KeptNames {
    pub(super) fn child(&self, directory: InodeId, name: &Name) -> Option<InodeId> {
        self.directories.get(&directory)?.get(name).copied()
    }

    /// Called for such a recall, after its names have been stored.
    pub(crate) fn on_recalled(&mut self, now: Time, directory: InodeId) {
        if self.directories.contains_key(&directory) {
            self.recalled_at.insert(directory, now);
        }
    }

    pub(super) fn was_just_recalled(&self, now: Time, directory: InodeId) -> bool {
        self.recalled_at.get(&directory).is_some_and(|at| now.since(*at) < USE_AFTER_RECALL)
    }

    pub(super) fn store(&mut self, directory: InodeId, name: &Name, ino: InodeId) {
        if self.child(directory, name) == Some(ino) {
            return;
        }

        self.invalidate(directory, name);
        self.remove_name_of(ino);
        self.directories.entry(directory).or_default().insert(name.clone(), ino);
        self.places.insert(ino, (directory, name.clone()));
    }

    pub(super) fn invalidate(&mut self, directory: InodeId, name: &Name) {
        if let Some(ino) = self.child(directory, name) {
            self.remove_name_of(ino);
        }
    }

    pub(super) fn invalidate_directory(&mut self, directory: InodeId) {
        for ino in self.directories.remove(&directory).unwrap_or_default().into_values() {
            self.places.remove(&ino);
        }
        self.recalled_at.remove(&directory);
    }

    pub(super) fn clear(&mut self) {
        (self.directories, self.places, self.recalled_at) = Default::default();
    }

    /// Called when the inode is no longer certain to be recalled before its name changes.
    pub(super) fn on_revoked(&mut self, ino: InodeId) {
        if !self.places.is_empty() && !self.ignores_recalls {
            self.remove_name_of(ino);
        }
    }

    fn remove_name_of(&mut self, ino: InodeId) {
        let Some((directory, name)) = self.places.remove(&ino) else { return };
        let names = self.directories.get_mut(&directory).expect("`places` is an index");
        names.remove(&name);
        if names.is_empty() {
            self.invalidate_directory(directory);
        }
    }

    /// `is_delegated` tells whether an inode's name may be kept.
    pub(super) fn check_invariants(&self, is_delegated: impl Fn(InodeId) -> bool) {
        assert_eq!(self.directories.values().map(BTreeMap::len).sum::<usize>(), self.places.len());
        for (ino, (directory, name)) in self.places.iter() {
            assert_eq!(self.child(*directory, name), Some(*ino));
            assert!(is_delegated(*ino) || self.ignores_recalls);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(2);
    const FILE: InodeId = InodeId(7);

    #[test]
    fn inode_has_one_name_which_ends_with_its_delegation() {
        let [first, second] = ["a", "b"].map(|name| Name::new(name).unwrap());
        let mut names = KeptNames::default();
        names.store(DIRECTORY, &first, FILE);
        names.store(DIRECTORY, &second, FILE);
        assert_eq!(names.child(DIRECTORY, &first), None);
        assert_eq!(names.child(DIRECTORY, &second), Some(FILE));

        names.on_revoked(FILE);
        assert_eq!(names.child(DIRECTORY, &second), None);
        assert!(names.directories.is_empty());
        names.check_invariants(|_| false);
    }
}
