//! What the session caches under its [search delegations](dfs_proto::wire::search): the
//! permissions of busy directories.

use bytes::Bytes;
use dfs_proto::id_map::IdMap;
use dfs_proto::types::{Attributes, InodeId};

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
    /// Whether this session has changed its entries under the delegation.
    is_writer: bool,
}

/// Has an entry for each search delegation.
#[derive(Debug, Default)]
pub(crate) struct SearchCache {
    directories: IdMap<InodeId, Directory>,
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
        self.directories.entry(directory).or_default();
    }

    pub(super) fn end(&mut self, directory: InodeId) {
        self.directories.remove(&directory);
    }

    /// Called when an operation of this session has changed the directory's entries.
    pub(crate) fn on_changed(&mut self, directory: InodeId) {
        self.directories.entry(directory).and_modify(|it| it.is_writer = true);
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
}
