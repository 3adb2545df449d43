//! What the session caches under its [search delegations](dfs_proto::wire::internal::search): the
//! permissions of busy directories.

use bytes::Bytes;
use dfs_proto::internal::IdMap;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId, Timestamp};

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
    /// When exact attributes were last called for, as by an open, and when the latest request was
    /// sent that has returned its attributes.
    wanted: Time,
    queried: Time,
    /// Whether this session has changed its entries under the delegation.
    is_writer: bool,
}

/// Has an entry for each search delegation.
#[derive(Debug, Default)]
pub(crate) struct SearchCache {
    directories: IdMap<InodeId, Directory>,
    /// The latest such open of any other directory, whose delegation may be on its way.
    other_opened: Time,
}

impl SearchCache {
    pub(crate) fn is_empty(&self) -> bool {
        self.directories.is_empty()
    }

    pub(crate) fn contains(&self, directory: InodeId) -> bool {
        self.directories.contains_key(&directory)
    }

    /// Whether the session has a search delegation, and has changed nothing under it.
    pub(crate) fn is_reader_of(&self, directory: InodeId) -> bool {
        self.directories.get(&directory).is_some_and(|it| !it.is_writer)
    }

    pub(crate) fn directories(&self) -> impl Iterator<Item = InodeId> {
        self.directories.keys().copied()
    }

    pub(super) fn begin(&mut self, directory: InodeId) {
        let new = || Directory { wanted: self.other_opened, ..Directory::default() };
        self.directories.entry(directory).or_insert_with(new);
    }

    pub(super) fn end(&mut self, directory: InodeId) {
        let Some(ended) = self.directories.remove(&directory) else { return };
        self.other_opened = self.other_opened.max(ended.wanted);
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
        self.directories.values_mut().for_each(|it| it.permissions = None);
    }

    // --- when to ask for exact attributes

    pub(crate) fn on_opened(&mut self, now: Time, directory: InodeId) {
        match self.directories.get_mut(&directory) {
            Some(directory) => directory.wanted = now,
            None => self.other_opened = now,
        }
    }

    /// Called when the leader has found a file with this `ctime` for a lookup.
    pub(crate) fn on_found(&mut self, now: Time, directory: InodeId, ctime: Timestamp) {
        let Some(directory) = self.directories.get_mut(&directory) else { return };
        let is_new = directory.permissions.as_ref().is_some_and(|it| it.attributes.ctime < ctime);
        if is_new && !directory.is_writer {
            directory.wanted = now;
        }
    }

    /// Called when the attributes have arrived for a request that was `sent` at this time.
    pub(crate) fn on_answered(&mut self, sent: Time, directory: InodeId, is_change: bool) {
        if let Some(directory) = self.directories.get_mut(&directory) {
            directory.queried = directory.queried.max(sent);
            directory.is_writer |= is_change;
        }
    }

    /// Whether exact attributes were called for since the leader was last asked, or that was before
    /// `oldest` and the session only reads.
    pub(crate) fn needs_refresh(&self, directory: InodeId, oldest: Time) -> bool {
        let directory = self.directories.get(&directory);
        directory.is_none_or(|it| it.queried < it.wanted || it.queried < oldest && !it.is_writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(2);

    #[test]
    fn only_a_later_request_answers_an_open() {
        let mut cache = SearchCache::default();
        cache.begin(DIRECTORY);
        cache.on_opened(Time(5), DIRECTORY);

        cache.on_answered(Time(4), DIRECTORY, true);
        assert!(cache.needs_refresh(DIRECTORY, Time(0)));
        cache.on_answered(Time(5), DIRECTORY, false);
        assert!(!cache.needs_refresh(DIRECTORY, Time(0)));
    }

    #[test]
    fn only_readers_ask_again_after_a_while() {
        for is_change in [false, true] {
            let mut cache = SearchCache::default();
            cache.begin(DIRECTORY);
            cache.on_answered(Time(5), DIRECTORY, is_change);
            assert!(!cache.needs_refresh(DIRECTORY, Time(5)));
            assert_eq!(cache.needs_refresh(DIRECTORY, Time(6)), !is_change);
        }
    }
}
