//! The write set of an operation: the inodes and directory entries that it changes, as far as the
//! client can tell. Queries about them bypass the cache until the operation completes.

use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::namespace::Op;

/// The write set of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteSet {
    pub(crate) inodes: Vec<InodeId>,
    pub(crate) names: Vec<(InodeId, Name)>,
    /// Whether the operation may also change an inode that the client knows only by name.
    pub(crate) has_unknown_inode: bool,
}

impl WriteSet {
    /// Computes the write set of `op`. `child` resolves a name if the client knows its inode for
    /// certain.
    pub(crate) fn of(
        op: &Op,
        mut child: impl FnMut(InodeId, &Name) -> Option<InodeId>,
    ) -> WriteSet {
        let mut write_set = WriteSet::default();
        let footprint = op.footprint();
        // Include the files whose commit also gives up the write delegation. Until the reply
        // arrives, the client cannot know whether other sessions may already be changing them.
        if let Op::Commit(commits) = op {
            let returning = commits.iter().filter(|commit| commit.returns_delegation);
            write_set.inodes.extend(returning.map(|commit| commit.ino));
        }
        let snap_dir = op.updates_snap_dir_of().and_then(|ino| child(ino, &Name::snapshots()));
        write_set.inodes.extend(snap_dir);
        write_set.inodes.extend(footprint.changed);
        for dentry in footprint.names() {
            if dentry.changes_inode() {
                let ino = child(dentry.directory, &dentry.name);
                write_set.has_unknown_inode |= ino.is_none();
                write_set.inodes.extend(ino);
            }
            write_set.inodes.push(dentry.directory);
            write_set.names.push((dentry.directory, dentry.name.clone().into_owned()));
        }
        write_set
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inodes.is_empty() && self.names.is_empty() && !self.has_unknown_inode
    }
}
