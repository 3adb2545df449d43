//! Subtree operations of the blocking client: fork, snapshot, recursive removal and disk usage.
//!
//! Each is a single operation, however large the subtree.
//!
//! A non-root user can fork or remove a subtree only if they own everything in it. Otherwise they
//! could create forks that they cannot remove through a mount.

use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::{Fork, Op, OpReply, Query, QueryReply, RemoveTree, Totals};

use super::error::{Error, context};
use super::lookup::path_components;
use super::{Client, effective_ids};
use crate::interface::{Call, Reply};

/// Maximum number of attempts to create a snapshot. Each attempt first creates `.snap` and then the
/// snapshot. A concurrent change to the parent directory can remove the empty `.snap` in between.
const ATTEMPTS_MAX: u32 = 10;

impl Client {
    /// Creates a writable copy-on-write clone of the directory `from` at `to`, which must not
    /// exist.
    ///
    /// The fork includes every change that completed on any mount before this call, synced or not.
    /// If a mount is unreachable, its latest changes may be missing, and the returned attributes
    /// have [`XattrFlags::PARTIAL`](dfs_proto::posix::xattr::XattrFlags) set.
    pub fn fork(&self, from: &[u8], to: &[u8]) -> Result<Attributes, Error> {
        let context = context("fork", from);
        let source = self.find(from).map_err(&context)?.ino;
        let (parent, name) = self.parent_of(to).map_err(&context)?;
        self.fork_at(source, parent.ino, name).map_err(&context)
    }

    /// Like [`Client::resolve`], but for the source of a subtree operation. If an unresponsive
    /// mount holds a delegation on the path, this uses the state that the mount last flushed.
    /// `resolve` would end that mount's session, losing its unflushed changes.
    pub fn find(&self, path: &[u8]) -> Result<Attributes, Status> {
        match self.query(Query::Find(path_components(path)?))? {
            QueryReply::Attributes(attributes) => Ok(attributes),
            _ => Err(Status::Malformed),
        }
    }

    /// Creates a read-only snapshot at `directory/.snap/name`. Any directory can have a `.snap`,
    /// but listings do not show it.
    pub fn snapshot(&self, directory: &[u8], name: Name) -> Result<Attributes, Error> {
        let context = context("snapshot", directory);
        let source = self.find(directory).map_err(&context)?.ino;
        self.snapshot_at(source, name).map(|(_, snapshot)| snapshot).map_err(&context)
    }

    /// Like [`Client::snapshot`], but by inode number. Also returns the inode number of `.snap`.
    pub fn snapshot_at(
        &self,
        source: InodeId,
        name: Name,
    ) -> Result<(InodeId, Attributes), Status> {
        let mut attempts = 0;
        loop {
            let opened = self.run_op(Op::OpenSnapshots(source))?;
            let OpReply::Entry { attributes: snapshots, created, .. } = opened else {
                return Err(Status::Malformed);
            };
            attempts += 1;
            match self.fork_at(source, snapshots.ino, name.clone()) {
                Err(Status::NotFound | Status::Stale) if attempts < ATTEMPTS_MAX => {}
                Err(status) => {
                    if created {
                        // Do not leave an empty `.snap` behind.
                        let _ = self.run_op(Op::Rmdir { parent: source, name: Name::snapshots() });
                    }
                    return Err(status);
                }
                snapshot => return snapshot.map(|snapshot| (snapshots.ino, snapshot)),
            }
        }
    }

    /// Removes a directory with everything in it.
    pub fn remove_tree(&self, path: &[u8]) -> Result<(), Error> {
        let context = context("remove", path);
        let (parent, name) = self.parent_of(path).map_err(&context)?;
        self.remove_tree_at(parent.ino, name).map_err(&context)
    }

    /// Like [`Client::remove_tree`], for an entry of the directory `parent`.
    pub fn remove_tree_at(&self, parent: InodeId, name: Name) -> Result<(), Status> {
        let removed = RemoveTree { parent, name, required_owner: required_owner() };
        self.run_op(Op::RemoveTree(removed)).map(drop)
    }

    /// Returns the recursive entry counts and size of a directory.
    pub fn totals(&self, path: &[u8]) -> Result<Totals, Error> {
        let context = context("measure", path);
        let ino = self.find(path).map_err(&context)?.ino;
        self.totals_at(ino).map_err(&context)
    }

    /// Like [`Client::totals`], but by inode number.
    pub fn totals_at(&self, ino: InodeId) -> Result<Totals, Status> {
        match self.run_op(Op::Measure(ino))? {
            OpReply::Totals(totals) => Ok(totals),
            _ => Err(Status::Malformed),
        }
    }

    fn fork_at(&self, source: InodeId, parent: InodeId, name: Name) -> Result<Attributes, Status> {
        let fork = Fork::new(source, (parent, name), required_owner());
        self.create_inode(Op::Fork(fork))
    }

    fn run_op(&self, op: Op) -> Result<OpReply, Status> {
        match self.call(Call::Op(op))? {
            Reply::Op(reply) => Ok(reply),
            _ => Err(Status::Malformed),
        }
    }
}

/// Returns the user who must own the whole subtree, or `None` if the caller is root.
pub(super) fn required_owner() -> Option<u32> {
    Some(effective_ids().0).filter(|user| *user != 0)
}
