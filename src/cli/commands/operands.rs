//! Decides which file each path on a command line means.
//!
//! A *cluster path* starts at the cluster's root, or at the directory of `dfs shell`. A *local
//! path* leads into a mount, and means what it means to `ls`. In a mount, paths that begin with `.`
//! or `..` are local. Other paths into a mount are local unless the cluster has them too. Bare
//! names are always cluster paths.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_client::blocking::links::{LastLink, real_path};
use dfs_proto::status::Status;
use dfs_runtime::discovery::mount_identity::cluster_of;
use dfs_runtime::discovery::mounted::working_mount;
use dfs_runtime::mountinfo::{self, MountEntry};

use super::copy::destination::has_same_ctime;
use crate::args::ClusterCommand;
use crate::failure::Failure;
use crate::host::mounts::{MountedPath, is_bare};
use crate::output::warn;
use crate::store::{Store, TreePath};

/// What a command does with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Reads it, and changes nothing in the cluster.
    Read,
    /// Moves, clones or modifies an existing file or directory.
    Change,
    /// Creates or replaces it, in an existing directory.
    Create,
    CreateWithParents,
    /// Deletes it, or files below it.
    Delete,
}

impl Role {
    /// Whether the command could succeed with this path. Fails if the cluster does not say.
    pub(crate) fn fits(self, store: &Store, path: &TreePath) -> Result<bool, Failure> {
        let exists = |path: &TreePath| match store.lookup(path) {
            Ok(_) => Ok(true),
            Err(Status::NotFound | Status::NotDirectory) => Ok(false),
            Err(status) => Err(Failure::status(path.display(), status)),
        };
        match self {
            Role::Read | Role::Change => exists(path),
            Role::Create => exists(&path.parent()),
            // `rm -rf build` is often run where there is nothing to remove yet.
            Role::CreateWithParents | Role::Delete => Ok(true),
        }
    }
}

pub(crate) enum Meaning {
    Cluster,
    /// A path into a mount that may also be a cluster path, and its part that reaches the mount.
    Either(MountedPath, PathBuf),
    Local(MountedPath),
}

pub(crate) struct Operand<'a> {
    pub text: &'a OsString,
    pub role: Role,
    pub last: LastLink,
    pub meaning: Meaning,
}

impl Operand<'_> {
    pub(crate) fn path(&self) -> &Path {
        Path::new(self.text)
    }

    pub(crate) fn local(&self) -> Option<&MountedPath> {
        if let Meaning::Local(local) = &self.meaning { Some(local) } else { None }
    }

    pub(crate) fn refusal(&self, reason: impl std::fmt::Display) -> Failure {
        Failure::new(format!("{}: {reason}", self.text.display()))
    }

    fn make_local(&mut self, mounts: &[MountEntry]) -> Result<(), Failure> {
        let literal = from_root(self.path())?;
        let has_slash = TreePath::root().resolve(self.text)?.means_directory();
        // A link outside dfs, as `$PWD` may be, cannot be what a command is to inspect.
        let follows = |is_in_dfs: bool| match self.last {
            LastLink::Follow => true,
            LastLink::FollowIfSlash => has_slash || !is_in_dfs,
            LastLink::Keep => has_slash && !is_in_dfs,
        };
        let found = MountedPath::resolve(mounts, self.path(), follows)
            .map_err(|error| Failure::local(self.text.display(), &error))?;
        self.meaning = Meaning::Local(found.ok_or_else(|| {
            let prefix = if self.path().is_absolute() { "/." } else { "" };
            self.refusal(format!(
                "this is outside the cluster; write {prefix}{} to start at the cluster's root",
                literal.display()
            ))
        })?);
        Ok(())
    }
}

/// The paths of one command.
pub(crate) struct Operands<'a> {
    pub command: &'a ClusterCommand,
    pub list: Vec<Operand<'a>>,
    /// Where relative cluster paths start.
    pub cwd: TreePath,
    pub mounts: Vec<MountEntry>,
}

impl<'a> Operands<'a> {
    /// `shell_directory` is set after a `cd` in `dfs shell`. No relative path is local then.
    pub(crate) fn of(
        command: &'a ClusterCommand,
        shell_directory: Option<TreePath>,
    ) -> Result<Self, Failure> {
        let mounts = mountinfo::read().unwrap_or_default();
        let mut list = list(command);
        for operand in &mut list {
            let path = operand.path();
            if operand.text.is_empty() && operand.role != Role::Read {
                return Err(Failure::new("a path is empty; is a shell variable unset?"));
            }
            if operand.text.is_empty()
                || operand.text.as_bytes().starts_with(b"/./")
                || is_bare(path)
                || path.is_relative() && shell_directory.is_some()
            {
                continue;
            }
            if path.is_relative() && working_mount() != Ok(None) {
                operand.make_local(&mounts)?;
            // A restore names a path in its save, which the cluster need not have yet.
            } else if !matches!(command, ClusterCommand::Restore { path: Some(saved), .. }
                if std::ptr::eq(saved, operand.text))
                && let Some((found, entrance)) = MountedPath::find(&mounts, path)
                && found.mount.point != Path::new("/")
            {
                operand.meaning = Meaning::Either(found, entrance);
            }
        }
        Ok(Operands { command, list, cwd: shell_directory.unwrap_or_else(TreePath::root), mounts })
    }

    pub(crate) fn are_all_local(&self) -> bool {
        self.list.iter().all(|it| it.local().is_some())
    }

    pub(crate) fn undecided(&self) -> impl Iterator<Item = &Operand<'a>> {
        self.list.iter().filter(|it| matches!(it.meaning, Meaning::Either(..)))
    }

    /// A mount of each file system that the paths lead into, or may.
    pub(crate) fn entered_mounts(&self) -> Vec<MountEntry> {
        let mut mounts: Vec<MountEntry> = Vec::new();
        for operand in &self.list {
            if let Meaning::Local(path) | Meaning::Either(path, _) = &operand.meaning
                && mounts.iter().all(|known| known.minor != path.mount.minor)
            {
                mounts.push(path.mount.clone());
            }
        }
        mounts
    }

    /// Decides each [`Meaning::Either`]. `store` is the cluster that cluster paths would refer to.
    pub(crate) fn settle(&mut self, store: Option<&Store>) -> Result<(), Failure> {
        if let Some(store) = store {
            self.keep_cluster_paths(store)?;
        }
        let mut open = self.list.iter_mut().filter(|it| matches!(it.meaning, Meaning::Either(..)));
        open.try_for_each(|operand| operand.make_local(&self.mounts))
    }

    /// A cluster that is mounted at `/data` may also have a directory `/data`. A path below that is
    /// a cluster path if it exists, or if the whole command can succeed that way.
    fn keep_cluster_paths(&mut self, store: &Store) -> Result<(), Failure> {
        let fits = |role: Role, path: &Path| {
            use Status::{Loop, NameTooLong, NotDirectory, NotFound, NotSupported};
            let text = path.components().as_path().as_os_str().as_bytes();
            let resolved = match real_path(store.client(), text, LastLink::Keep) {
                Ok(real) => from_root(OsStr::from_bytes(&real).as_ref()),
                Err(error) => match error.status {
                    NotFound | NotDirectory | NotSupported | Loop | NameTooLong => from_root(path),
                    status => Err(Failure::status(path.display(), status)),
                },
            };
            role.fits(store, &resolved?)
        };

        let mut can_succeed = true;
        for operand in &self.list {
            let Meaning::Either(_, entrance) = &operand.meaning else { continue };
            can_succeed =
                can_succeed && fits(Role::Read, entrance)? && fits(operand.role, operand.path())?;
        }

        // Nobody looks at a save until it is needed, so a wrong path would go unnoticed.
        let is_save = matches!(self.command, ClusterCommand::Save { .. });
        for operand in &mut self.list {
            let Meaning::Either(local, _) = &operand.meaning else { continue };
            if !can_succeed && !fits(Role::Read, operand.path())? {
                continue;
            }
            if operand.role != Role::Read || is_save {
                check_namesake(store, operand, local)?;
            }
            operand.meaning = Meaning::Cluster;
        }
        Ok(())
    }

    /// Fails unless all local paths are in the cluster of `store`.
    pub(crate) fn require_cluster(&self, store: &Store) -> Result<(), Failure> {
        let mut locals = Vec::from_iter(self.list.iter().filter_map(|it| Some((it, it.local()?))));
        locals.dedup_by_key(|(_, local)| local.mount.id);
        for (operand, MountedPath { mount, .. }) in locals {
            let point = mount.point.display();
            if !serves(store, mount)? {
                return Err(operand.refusal(format!(
                    "the mount at {point} belongs to another cluster than the rest of the command"
                )));
            }
            // The mount table does not follow a rename by another machine.
            let is_in_place = || {
                let found = store.lookup(&from_root(&mount.root).ok()?).ok()?;
                Some(is_same_inode(&fs::metadata(&mount.point).ok()?, found.ino.0))
            };
            if mount.root != Path::new("/") && is_in_place() != Some(true) {
                let advice = "write the path in the cluster";
                return Err(operand.refusal(format!("the source of {point} has moved; {advice}")));
            }
        }
        Ok(())
    }

    /// The operand for a field of the command. Two fields can have the same text.
    fn operand(&self, field: &OsString) -> &Operand<'a> {
        self.list.iter().find(|it| std::ptr::eq(it.text, field)).expect("`list` has every path")
    }

    /// The path in the cluster for a field of the command, as if the cluster had no links.
    pub(crate) fn unresolved(&self, field: &OsString) -> Result<TreePath, Failure> {
        match self.operand(field).local() {
            Some(local) => Ok(from_root(&local.in_cluster)?.written_as(field)),
            None => self.cwd.resolve(field),
        }
    }

    /// The path in the cluster for a field of the command.
    pub(crate) fn resolve(&self, store: &Store, field: &OsString) -> Result<TreePath, Failure> {
        let operand = self.operand(field);
        let Some(local) = operand.local() else {
            return store.resolve(&self.cwd, field, operand.last);
        };
        Ok(store.resolve(&self.cwd, local.in_cluster.as_os_str(), operand.last)?.written_as(field))
    }
}

/// Warns that a cluster path also leads into a mount. Refuses to modify it if both could be meant.
pub(crate) fn check_namesake(
    store: &Store,
    operand: &Operand,
    local: &MountedPath,
) -> Result<(), Failure> {
    let (literal, meant) = (from_root(operand.path())?, from_root(&local.in_cluster)?);
    let advice = if !serves(store, &local.mount).unwrap_or(true) {
        "which belongs to another cluster; write".to_string()
    } else if meant != literal {
        format!("but is also a cluster path; write {} for the mounted file, or", meant.display())
    } else {
        return Ok(());
    };
    let refusal = operand.refusal(format!(
        "this leads into the mount at {}, {advice} /.{} to take the path literally",
        local.mount.point.display(),
        literal.display()
    ));
    let modifies = matches!(operand.role, Role::Change | Role::Delete);
    if modifies && operand.path().symlink_metadata().is_ok() {
        return Err(refusal);
    }
    warn(format!("{refusal}, as this command does"));
    Ok(())
}

pub(crate) fn from_root(path: &Path) -> Result<TreePath, Failure> {
    Ok(TreePath::root().resolve(path.as_os_str())?.absolute())
}

/// Ignores the upper 16 bits, which a mount changes when it switches to a restored cluster.
pub(crate) fn is_same_inode(local: &fs::Metadata, in_cluster: u64) -> bool {
    local.ino() << 16 == in_cluster << 16
}

/// Whether `mount` shows the cluster of `store`.
pub(crate) fn serves(store: &Store, mount: &MountEntry) -> Result<bool, Failure> {
    let MountEntry { point, root, .. } = mount;
    let failed = |error| Failure::local(format!("the mount at {}", point.display()), &error);
    Ok(match cluster_of(mount).map_err(failed)? {
        Some(cluster) => cluster == store.map()?.cluster,
        None => has_same_ctime(store, point, &point.metadata().map_err(failed)?, &from_root(root)?),
    })
}

/// Returns the command's paths, except for those that never refer to a cluster.
fn list(command: &ClusterCommand) -> Vec<Operand<'_>> {
    use ClusterCommand as C;
    use LastLink::*;
    use Role::*;
    fn one(text: &OsString, role: Role, last: LastLink) -> Operand<'_> {
        Operand { text, role, last, meaning: Meaning::Cluster }
    }
    fn all<'a>(
        paths: impl IntoIterator<Item = &'a OsString>,
        role: Role,
        last: LastLink,
    ) -> Vec<Operand<'a>> {
        paths.into_iter().map(|text| one(text, role, last)).collect()
    }
    match command {
        C::Put { path, options, .. } => match (options.recursive, options.delete) {
            (true, true) => all([path], Delete, Keep),
            (true, false) => all([path], Create, FollowIfSlash),
            (false, _) => all([path], Create, Follow),
        },
        // The path decides which local files are deleted. `/.` is the documented way to select the
        // root's contents.
        C::Get { path, options, .. } if options.delete && Path::new(path).is_relative() => {
            all([path], Delete, FollowIfSlash)
        }
        C::Get { path, options, .. } if options.recursive || options.tar => {
            all([path], Read, FollowIfSlash)
        }
        C::Get { path, .. } | C::Locate { path } => all([path], Read, Follow),
        C::Cat { paths } => all(paths, Read, Follow),
        C::Du { paths, .. } | C::Stat { paths } => all(paths, Read, FollowIfSlash),
        C::Ls { path, .. } => all(path, Read, FollowIfSlash),
        C::Save { path, .. } => all(path, Read, Follow),
        C::Mkdir { parents: true, paths } => all(paths, CreateWithParents, Follow),
        C::Mkdir { paths, .. } => all(paths, Create, Keep),
        C::Rm { paths, .. } => all(paths, Delete, Keep),
        C::Fork { src, dst } => vec![one(src, Change, Follow), one(dst, Create, Keep)],
        C::Mv { from, to } => vec![one(from, Change, Keep), one(to, Create, FollowIfSlash)],
        C::Snapshot { dir, name } => all(dir, if name.is_some() { Change } else { Read }, Follow),
        C::Diff { old, new } => all([old, new], Read, Follow),
        C::Quota { dir, size: None, files: None } => all([dir], Read, Follow),
        C::Quota { dir, .. } => all([dir], Change, Follow),
        C::Restore { path, check: true, .. } => all(path, Read, Keep),
        C::Restore { path, to: Some(to), .. } => {
            let mut operands = all(path, Read, Keep);
            operands.push(one(to, CreateWithParents, Follow));
            operands
        }
        C::Restore { path, .. } => all(path, CreateWithParents, Keep),
        C::Df { .. }
        | C::Status { .. }
        | C::Sync
        | C::Shutdown { .. }
        | C::Sessions
        | C::Evict { .. }
        | C::Top
        | C::Fsck
        | C::Drain { .. }
        | C::CanStop { .. }
        | C::Debug { .. } => Vec::new(),
    }
}
