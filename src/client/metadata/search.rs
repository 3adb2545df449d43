//! What the session caches under its [search delegations](dfs_proto::wire::internal::search): the
//! permissions of busy directories, and some of their existing names.
//!
//! The leader does not recall single entries of such a directory. But it recalls an inode before
//! any of its names is removed or moved, so a name lasts as long as the delegation on its inode.
//! It also ends with the search delegation, because the holder of a directory's write delegation
//! changes names without a recall.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::internal::IdMap;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId, Name};

use super::xattrs::{CachedXattrs, is_cacheable_acl};

/// Valid except for the times, the link count and the version.
#[derive(Debug)]
pub(crate) struct Permissions {
    pub(crate) attributes: Attributes,
    pub(crate) acls: CachedXattrs,
}

#[derive(Debug, Default)]
struct Directory {
    permissions: Option<Permissions>,
    /// When it was last opened without exact attributes, and when the latest request was sent that
    /// has returned its attributes.
    opened: Time,
    queried: Time,
    names: BTreeMap<Name, InodeId>,
}

/// Has an entry for each search delegation, and at most one name for each other delegation.
#[derive(Debug, Default)]
pub(crate) struct SearchCache {
    directories: IdMap<InodeId, Directory>,
    /// Index of the directories' `names`.
    places: IdMap<InodeId, (InodeId, Name)>,
    /// The latest such open of any other directory, whose delegation may be on its way.
    other_opened: Time,
    /// Injects `SharingBug::SearchedNameKept`.
    pub(crate) keeps_names: bool,
}

impl SearchCache {
    pub(crate) fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    pub(crate) fn directories(&self) -> impl Iterator<Item = InodeId> {
        self.directories.keys().copied()
    }

    pub(super) fn begin(&mut self, directory: InodeId) {
        let new = || Directory { opened: self.other_opened, ..Directory::default() };
        self.directories.entry(directory).or_insert_with(new);
    }

    pub(super) fn end(&mut self, directory: InodeId) {
        let Some(ended) = self.directories.remove(&directory) else { return };
        self.other_opened = self.other_opened.max(ended.opened);
        for ino in ended.names.into_values() {
            self.places.remove(&ino);
        }
    }

    // --- permissions

    pub(crate) fn permissions(&self, directory: InodeId) -> Option<&Permissions> {
        self.directories.get(&directory)?.permissions.as_ref()
    }

    /// Caches the attributes in a reply that has granted the search delegation.
    pub(super) fn store_attributes(&mut self, attributes: &Attributes) {
        if let Some(directory) = self.directories.get_mut(&attributes.ino) {
            let acls = directory.permissions.take().map(|old| old.acls).unwrap_or_default();
            directory.permissions = Some(Permissions { attributes: *attributes, acls });
        }
    }

    pub(super) fn store_acl(&mut self, directory: InodeId, name: &[u8], value: &Bytes) {
        let cached = self.directories.get_mut(&directory).and_then(|it| it.permissions.as_mut());
        if let Some(permissions) = cached.filter(|_| is_cacheable_acl(name, value)) {
            permissions.acls.put(name, Some(value.clone()));
        }
    }

    /// Called when an operation of this session may have changed more than the entries.
    pub(super) fn invalidate_permissions(&mut self, directory: InodeId) {
        self.directories.entry(directory).and_modify(|it| it.permissions = None);
    }

    /// Called when an operation of this session may have changed anything.
    pub(super) fn invalidate_all(&mut self) {
        self.directories
            .values_mut()
            .for_each(|it| (it.permissions, it.names) = Default::default());
        self.places = IdMap::default();
    }

    // --- exact attributes after an open

    pub(crate) fn on_opened(&mut self, now: Time, directory: InodeId) {
        match self.directories.get_mut(&directory) {
            Some(directory) => directory.opened = now,
            None => self.other_opened = now,
        }
    }

    /// Called when the attributes have arrived for a request that was `sent` at this time.
    pub(crate) fn on_answered(&mut self, sent: Time, directory: InodeId) {
        self.directories.entry(directory).and_modify(|it| it.queried = it.queried.max(sent));
    }

    /// Whether the next query for the attributes must go to the leader.
    pub(crate) fn was_just_opened(&self, directory: InodeId) -> bool {
        self.directories.get(&directory).is_some_and(|it| it.queried < it.opened)
    }

    // --- names

    pub(super) fn child(&self, directory: InodeId, name: &Name) -> Option<InodeId> {
        self.directories.get(&directory)?.names.get(name).copied()
    }

    /// Caches a name from a reply that has granted a delegation on its inode.
    pub(super) fn store_name(&mut self, directory: InodeId, name: &Name, ino: InodeId) {
        if !self.directories.contains_key(&directory) || self.child(directory, name) == Some(ino) {
            return;
        }

        self.invalidate_name(directory, name);
        self.remove_name_of(ino);
        self.directories.entry(directory).and_modify(|it| _ = it.names.insert(name.clone(), ino));
        self.places.insert(ino, (directory, name.clone()));
    }

    pub(super) fn invalidate_name(&mut self, directory: InodeId, name: &Name) {
        if let Some(ino) = self.child(directory, name) {
            self.remove_name_of(ino);
        }
    }

    /// Called when the inode is no longer certain to be recalled before its name changes.
    pub(super) fn on_revoked(&mut self, ino: InodeId) {
        if !self.keeps_names {
            self.remove_name_of(ino);
        }
    }

    fn remove_name_of(&mut self, ino: InodeId) {
        if let Some((directory, name)) = self.places.remove(&ino) {
            self.directories.entry(directory).and_modify(|it| _ = it.names.remove(&name));
        }
    }

    /// `is_delegated` tells whether an inode's name may be cached.
    pub(super) fn check_invariants(&self, is_delegated: impl Fn(InodeId) -> bool) {
        let names: usize = self.directories.values().map(|it| it.names.len()).sum();
        assert_eq!(names, self.places.len());
        for (ino, (directory, name)) in self.places.iter() {
            assert_eq!(self.child(*directory, name), Some(*ino));
            assert!(is_delegated(*ino) || self.keeps_names);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(2);
    const FILE: InodeId = InodeId(7);

    #[test]
    fn inode_has_one_name_which_ends_with_either_delegation() {
        let [first, second] = ["a", "b"].map(|name| Name::new(name).unwrap());
        for revoked in [FILE, DIRECTORY] {
            let mut cache = SearchCache::default();
            cache.begin(DIRECTORY);
            cache.store_name(DIRECTORY, &first, FILE);
            cache.store_name(DIRECTORY, &second, FILE);
            assert_eq!(cache.child(DIRECTORY, &first), None);
            assert_eq!(cache.child(DIRECTORY, &second), Some(FILE));

            cache.end(revoked);
            cache.on_revoked(revoked);
            cache.begin(DIRECTORY);
            assert_eq!(cache.child(DIRECTORY, &second), None);
            cache.check_invariants(|_| false);
        }
    }

    #[test]
    fn only_a_later_request_answers_an_open() {
        let mut cache = SearchCache::default();
        cache.begin(DIRECTORY);
        cache.on_opened(Time(5), DIRECTORY);

        cache.on_answered(Time(4), DIRECTORY);
        assert!(cache.was_just_opened(DIRECTORY));
        cache.on_answered(Time(5), DIRECTORY);
        assert!(!cache.was_just_opened(DIRECTORY));
    }
}
