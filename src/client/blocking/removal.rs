//! Recursive removal of a subtree in which any user may own files, for the `dfs` command and the
//! bindings. It takes a single operation where the cluster allows that, and a pipelined walk
//! otherwise. Entries that another client removes first are no error.

use std::ffi::OsStr;
use std::mem;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::namespace::{Op, Query, QueryReply, RemoveTree};

use super::queries::snapshot_directory;
use super::subtrees::required_owner;
use super::{Client, Pending, ReadDir, Walk, WalkEntry};
use crate::interface::Call;

const CALLS_IN_FLIGHT_MAX: usize = 256;

/// What happens to the snapshots in the subtree. One that stays fails the removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Snapshots {
    Keep,
    RemoveOwn,
    RemoveAll,
}

#[derive(Clone, Copy)]
pub struct Removal<'a> {
    pub client: &'a Client,
    pub snapshots: Snapshots,
    /// Called before each step. An error ends the removal.
    pub check: fn() -> Result<(), Status>,
}

/// A directory entry to remove.
#[derive(Clone, Debug)]
pub struct Target {
    pub parent: InodeId,
    pub name: Name,
    pub ino: InodeId,
    /// The prefix of the paths in errors, and of those that a filter gets.
    pub path: PathBuf,
}

#[derive(Debug)]
pub struct RemovalError {
    pub path: PathBuf,
    pub status: Status,
}

impl From<RemovalError> for Status {
    fn from(error: RemovalError) -> Status {
        error.status
    }
}

impl<'a> Removal<'a> {
    pub fn new(client: &'a Client, snapshots: Snapshots) -> Self {
        Removal { client, snapshots, check: || Ok(()) }
    }

    /// Removes a directory with everything in it.
    pub fn tree(&self, root: Target) -> Result<(), RemovalError> {
        match self.at_once(&root) {
            // Snapshots are to be kept, the subtree is too deep or partly another user's, or a
            // mount does not flush its writes there.
            Err(
                Status::NotSupported
                | Status::NotPermitted
                | Status::TimedOut
                | Status::Busy
                | Status::Loop,
            ) => self.tree_except(root, &|_, _| false),
            result => unless_gone(&root.path, result).map(drop),
        }
    }

    fn at_once(&self, root: &Target) -> Result<(), Status> {
        let owner = match (self.snapshots, required_owner()) {
            (Snapshots::Keep, _) => return Err(Status::NotSupported),
            // A removal without an owner is exempt from the quota's limit on removed trees that
            // are still open.
            (Snapshots::RemoveAll, Some(_)) if !self.has_quota(root.parent)? => None,
            (_, caller) => caller,
        };
        self.remove_tree(root.parent, root.name.clone(), owner)
    }

    fn has_quota(&self, directory: InodeId) -> Result<bool, Status> {
        Ok(self.client.query(Query::Quota(directory))? != QueryReply::Quota(None))
    }

    /// Removes a directory entry by entry, but keeps the entries that `is_kept` accepts, and the
    /// directories that lead to them. `is_kept` gets a path, and whether that is a directory.
    pub fn tree_except(
        &self,
        root: Target,
        is_kept: &dyn Fn(&Path, bool) -> bool,
    ) -> Result<(), RemovalError> {
        // The directories to remove at each depth. `None` stands for one that is kept.
        let mut levels = vec![vec![Some(root.clone())]];
        let mut files = Vec::new();

        let mut walk = Walk::new(self.client, root.ino);
        while let Some(next) = walk.next() {
            let Some(next) = unless_gone(&root.path, (self.check)().and(next))? else { continue };
            let WalkEntry { parent, path, entry } = next;
            let (depth, found) = (path.components().count(), entry.attributes);
            let target =
                Target { parent, name: entry.name, ino: found.ino, path: root.path.join(path) };

            if is_kept(&target.path, found.is_dir()) {
                walk.skip_subtree();
                // The walk is depth-first, so the last directory of each level is an ancestor.
                let ancestors = levels[..depth].iter_mut().filter_map(|level| level.last_mut());
                ancestors.for_each(|ancestor| *ancestor = None);
            } else if found.is_dir() {
                levels.resize(levels.len().max(depth + 1), Vec::new());
                levels[depth].push(Some(target));
            } else {
                files.push(target);
            }
            if files.len() == CALLS_IN_FLIGHT_MAX {
                self.files(&mem::take(&mut files))?;
            }
        }
        self.files(&files)?;

        // Pipelined calls can be reordered, so finish each depth before starting on its parents.
        for level in levels.into_iter().rev() {
            let directories = Vec::from_iter(level.into_iter().flatten());
            self.entries(&directories, |parent, name| Op::Rmdir { parent, name })?;
        }
        Ok(())
    }

    /// Removes entries that are not directories.
    pub fn files(&self, files: &[Target]) -> Result<(), RemovalError> {
        self.entries(files, |parent, name| Op::Unlink { parent, name })
    }

    fn entries(&self, targets: &[Target], op: fn(InodeId, Name) -> Op) -> Result<(), RemovalError> {
        let submit = |target: &Target| {
            (self.check)()?;
            self.client.submit(Call::Op(op(target.parent, target.name.clone())))
        };
        for batch in targets.chunks(CALLS_IN_FLIGHT_MAX) {
            // Wait for the whole batch, so that no call takes effect after an error is returned.
            let pending = Vec::from_iter(batch.iter().map(submit));
            let results = Vec::from_iter(pending.into_iter().map(|it| it.and_then(Pending::wait)));

            for (target, mut result) in batch.iter().zip(results) {
                // Listings omit the snapshots.
                if matches!(result, Err(Status::NotEmpty)) && self.snapshots != Snapshots::Keep {
                    self.snapshots_of(target.ino, &target.path)?;
                    result = submit(target).and_then(Pending::wait);
                }
                unless_gone(&target.path, result)?;
            }
        }
        Ok(())
    }

    /// Removes the `.snap` of the directory at `path`, with all snapshots in it.
    pub fn snapshots_of(&self, directory: InodeId, path: &Path) -> Result<(), RemovalError> {
        let path = path.join(".snap");
        let found = unless_gone(&path, snapshot_directory(self.client, directory))?;
        let Some(snapdir) = found.flatten() else { return Ok(()) };

        let owner = required_owner().filter(|_| self.snapshots != Snapshots::RemoveAll);
        for entry in ReadDir::new(self.client, snapdir) {
            let Some(entry) = unless_gone(&path, entry)? else { break };
            let snapshot = path.join(OsStr::from_bytes(entry.name.as_bytes()));
            unless_gone(&snapshot, self.remove_tree(snapdir, entry.name, owner))?;
        }

        let rmdir = Op::Rmdir { parent: directory, name: Name::snapshots() };
        unless_gone(&path, self.client.call(Call::Op(rmdir))).map(drop)
    }

    fn remove_tree(&self, parent: InodeId, name: Name, owner: Option<u32>) -> Result<(), Status> {
        (self.check)()?;
        let tree = RemoveTree { parent, name, required_owner: owner };
        self.client.call(Call::Op(Op::RemoveTree(tree))).map(drop)
    }
}

/// Returns `None` if another client has removed the entry or its parent.
fn unless_gone<T>(path: &Path, result: Result<T, Status>) -> Result<Option<T>, RemovalError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Status::NotFound | Status::Stale) => Ok(None),
        Err(status) => Err(RemovalError { path: path.into(), status }),
    }
}
