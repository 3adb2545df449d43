//! Renaming a directory commits it.
//!
//! Spark and similar engines finish a task by renaming its directory, and report success without an
//! fsync. So the rename first waits for the journal and for the dirty files below the directory,
//! and returns only once the cluster has applied it. The session then gives up its delegations in
//! that tree, so that its loss cannot block the finished work either.
//!
//! A file counts as below the directory unless delegations prove that it is elsewhere. A name that
//! is not cached is treated like a directory.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::types::{FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{Op, RenameMode};

use super::Calls;
use crate::cluster::Cluster;
use crate::ids::CallId;
use crate::metadata::dentries::Entry;
use crate::metadata::hashed_entry::HashedEntry;
use crate::writeback::JOURNAL;

/// Files that are deeper than this count as being anywhere.
const TRACED_DEPTH: usize = 256;

impl Calls {
    /// If the operation may rename a directory, returns what it must wait for. Each call waits only
    /// once, because a steady stream of writes could starve it.
    pub(super) fn changes_before_rename(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        op: &Op,
    ) -> Option<BTreeMap<InodeId, u64>> {
        let Op::Rename { from_parent, from_name, to_parent, to_name, mode } = op else {
            return None;
        };
        if !cluster.io.config.writeback || self.directory_renames.contains_key(&id) {
            return None;
        }

        let exchanged = (*mode == RenameMode::Exchange).then_some((*to_parent, to_name));
        let mut files = BTreeMap::new();
        for (parent, name) in [(*from_parent, from_name)].into_iter().chain(exchanged) {
            if !self.may_be_directory(cluster, parent, name) {
                continue;
            }
            let tree = Tree::new(cluster, parent, name);
            let dirty = self.data.writeback.dirty.newest_writes();
            files.extend(dirty.into_iter().filter(|(ino, _)| tree.may_contain(cluster, *ino)));
            self.directory_renames.entry(id).or_default().extend(tree.delegations(cluster));
        }

        if self.directory_renames.contains_key(&id) {
            files.extend(cluster.requests.journal.last_entry().map(|last| (JOURNAL, last)));
        }
        (!files.is_empty()).then_some(files)
    }

    /// Called for every finished call.
    pub(super) fn release_renamed_tree(&mut self, cluster: &mut Cluster, id: CallId) {
        for ino in self.directory_renames.remove(&id).unwrap_or_default() {
            if self.data.return_if_idle(cluster, ino) {
                cluster.requests.journal.flush_now(cluster.now());
            }
        }
    }

    fn may_be_directory(&self, cluster: &mut Cluster, parent: InodeId, name: &Name) -> bool {
        let cache = &mut cluster.cache;
        let ino = match cache.entry(cluster.io.now, parent, name) {
            Entry::Present(ino) => ino,
            Entry::Absent => return false,
            Entry::Unknown => return true,
        };

        let cached = cache.delegations.cached_attributes(ino).map(|attrs| attrs.kind);
        match cached.or_else(|| Some(cache.delegated_dirs.child(parent, name)?.kind)) {
            Some(kind) => kind == FileKind::Directory,
            None => !self.data.writeback.dirty.is_dirty(ino),
        }
    }
}

/// An entry, with everything below it.
struct Tree {
    top: HashedEntry,
    /// Its known ancestors. A path that reaches one of them by another entry is outside the tree.
    above: BTreeSet<InodeId>,
    /// The directory in that entry, if it is known.
    directory: Option<InodeId>,
    /// All files, if all directories are delegated.
    files: Option<BTreeSet<InodeId>>,
}

impl Tree {
    fn new(cluster: &mut Cluster, parent: InodeId, name: &Name) -> Tree {
        let top = HashedEntry::new(parent, name);
        let ancestors = path_upward(cluster, parent).map(|entry| entry.directory);
        let above = ancestors.chain([parent, ROOT]).collect();

        let entry = cluster.cache.entry(cluster.io.now, parent, name);
        let delegated = &cluster.cache.delegated_dirs;
        let (directory, files) = match entry {
            Entry::Present(ino) => (Some(ino), delegated.files_below(ino)),
            // A hash does not prove that this is the right directory.
            Entry::Absent | Entry::Unknown => {
                let mut siblings = delegated.directories_in(parent).into_iter();
                (siblings.find(|ino| path_upward(cluster, *ino).next() == Some(top)), None)
            }
        };
        Tree { top, above, directory, files }
    }

    fn may_contain(&self, cluster: &Cluster, ino: InodeId) -> bool {
        if let Some(files) = &self.files {
            return files.contains(&ino);
        }

        let junction = path_upward(cluster, ino).find(|it| self.above.contains(&it.directory));
        junction.is_none_or(|entry| entry == self.top)
    }

    /// The write delegations that can be reached from the top through delegated subdirectories.
    fn delegations(&self, cluster: &Cluster) -> Vec<InodeId> {
        let cache = &cluster.cache;
        let mut unvisited = Vec::from_iter(self.directory);
        // Another session may have created the top, or looked into it.
        if let Some(top) = self.directory.filter(|top| !cache.delegations.holds_write(*top)) {
            unvisited = cache.delegated_dirs.directories_in(top);
        }

        let mut found = Vec::new();
        while let Some(ino) = unvisited.pop() {
            if cache.delegations.holds_write(ino) {
                found.push(ino);
                unvisited.extend(cache.delegated_dirs.children(ino));
            }
        }
        found
    }
}

/// The inode's entry, that of its parent, and so on, for as long as they are certain.
fn path_upward(cluster: &Cluster, ino: InodeId) -> impl Iterator<Item = HashedEntry> {
    let entry_of = |ino| cluster.cache.only_entry(cluster.now(), ino);
    std::iter::successors(entry_of(ino), move |entry| entry_of(entry.directory)).take(TRACED_DEPTH)
}
