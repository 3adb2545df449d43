//! Drops the old dentry of a directory that another mount has moved to a new parent.
//!
//! A directory can have only one dentry, so a lookup under the new parent has to move the old one.
//! Linux cannot do that during any rename on the mount, and then reports `ESTALE`.

use std::collections::BTreeMap;

use dfs_proto::id_map::IdMap;
use dfs_proto::types::{InodeId, ROOT};

use crate::fs::kernel_cache::notifications::{Notification, Notifications};
use crate::fs::requests::KernelInvalidation;

#[derive(Debug, Default)]
pub(super) struct Aliases {
    /// The parent and name under which the kernel has each directory, and the reverse.
    places: IdMap<InodeId, (InodeId, Vec<u8>)>,
    directories: BTreeMap<(InodeId, Vec<u8>), InodeId>,
    /// By the ID of the notification in flight.
    dropping: BTreeMap<u64, Move>,
}

#[derive(Debug)]
struct Move {
    ino: InodeId,
    old_parent: InodeId,
    new_parent: InodeId,
}

impl Aliases {
    /// Records the directory's dentry. Returns whether it is the same as before.
    pub(crate) fn place(&mut self, ino: InodeId, parent: InodeId, name: &[u8]) -> bool {
        if self.places.get(&ino).is_some_and(|old| old.0 == parent && old.1 == name) {
            return true;
        }
        self.forget(ino);
        // Dropping this name for its previous directory would hit the new one.
        if let Some(previous) = self.directories.insert((parent, name.to_vec()), ino) {
            self.places.remove(&previous);
        }
        self.places.insert(ino, (parent, name.to_vec()));
        false
    }

    pub(crate) fn subdirectory(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        self.directories.get(&(parent, name.to_vec())).copied()
    }

    /// The names that lead from the root to the directory.
    pub(crate) fn path_of(&self, mut directory: InodeId) -> Option<Vec<Vec<u8>>> {
        let mut path = Vec::new();
        // Outdated places can form a cycle.
        while directory != ROOT && path.len() < self.places.len() {
            let (parent, name) = self.places.get(&directory)?;
            path.push(name.clone());
            directory = *parent;
        }
        path.reverse();
        (directory == ROOT).then_some(path)
    }

    /// Drops the directory's dentry if it is not under `new_parent`. Returns the old parent while
    /// a drop is in progress.
    pub(crate) fn drop_old(
        &mut self,
        ino: InodeId,
        new_parent: InodeId,
        out: &mut Notifications,
    ) -> Option<InodeId> {
        self.begin_drop(ino, new_parent, out);
        self.dropping.values().find(|it| it.ino == ino).map(|it| it.old_parent)
    }

    /// Records a directory in a READDIRPLUS reply. Linux does not tell whether it could move the
    /// old dentry, so that is dropped in any case, which does nothing if it has moved.
    pub(crate) fn on_listed(
        &mut self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
        out: &mut Notifications,
    ) {
        self.begin_drop(ino, parent, out);
        self.place(ino, parent, name);
    }

    fn begin_drop(&mut self, ino: InodeId, new_parent: InodeId, out: &mut Notifications) {
        if self.places.get(&ino).is_some_and(|(parent, _)| *parent != new_parent)
            && let Some((parent, name)) = self.forget(ino)
        {
            let drop = Notification::Invalidate(KernelInvalidation::Entry { parent, name });
            self.dropping.insert(out.send(drop), Move { ino, old_parent: parent, new_parent });
        }
    }

    /// The old parent of a directory that has moved here, while its dentry is being dropped.
    pub(crate) fn source_of_move_into(&self, directory: InodeId) -> Option<InodeId> {
        self.dropping.values().find(|it| it.new_parent == directory).map(|it| it.old_parent)
    }

    pub(crate) fn on_notified(&mut self, id: u64) {
        self.dropping.remove(&id);
    }

    pub(crate) fn forget(&mut self, ino: InodeId) -> Option<(InodeId, Vec<u8>)> {
        self.places.remove(&ino).inspect(|place| _ = self.directories.remove(place))
    }

    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.places.len(), self.directories.len());
    }
}
