//! Runs commands through a mount, for users who have no key or cannot reach the nodes.
//!
//! Nothing here is trusted: Linux and the mount check each call. Where the mount refuses to handle
//! a whole subtree at once, `fork`, `du` and `rm` use ordinary calls.

mod attributes;
mod clone;
pub(crate) mod copy;
mod diff;
pub(crate) mod remove;
mod reports;
mod usage;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_client::blocking::links::LastLink;
use dfs_proto::mount_commands::NODES;
use dfs_proto::types::Address;
use dfs_runtime::discovery::mount_identity::CLUSTER_ATTRIBUTE;
use dfs_runtime::mountinfo::MountEntry;
use dfs_runtime::options::parse_addresses;

use super::operands::{Operand, Operands};
use super::{rm, slips};
use crate::args::ClusterCommand;
use crate::failure::Failure;
use crate::host::mounts::{MountedPath, directory_of, is_bare};

pub(crate) fn supports(command: &ClusterCommand) -> bool {
    use ClusterCommand::*;
    matches!(
        command,
        Du { .. }
            | Df { breakdown: false }
            | Fork { .. }
            | Snapshot { .. }
            | Diff { .. }
            | Rm { .. }
            | Quota { size: None, files: None, .. }
            | Status { .. }
    )
}

fn is_in_dfs(path: &Path) -> bool {
    let name = OsStr::from_bytes(CLUSTER_ATTRIBUTE.to_bytes());
    xattr::get_deref(path, name).is_ok_and(|it| it.is_some())
}

/// The command's paths or their directories, or else the working directory, if all are in dfs. For
/// containers without /proc, which have no mount table.
pub(crate) fn places_in_dfs<'a>(operands: &'a Operands) -> Option<Vec<&'a Path>> {
    if operands.list.iter().any(|it| is_bare(it.path())) {
        return None;
    }

    let mut places = Vec::from_iter(operands.list.iter().map(|it| match it.last {
        LastLink::Keep => directory_of(it.path()),
        _ => it.path(),
    }));
    if places.is_empty() {
        places.push(Path::new("."));
    }
    places.iter().all(|place| is_in_dfs(place)).then_some(places)
}

/// The nodes of the cluster that holds `path`. Empty if the mount does not say.
pub(crate) fn members(path: &Path) -> Vec<Address> {
    let list = attributes::read(path, NODES).ok().flatten();
    list.and_then(|list| parse_addresses(&list).ok()).unwrap_or_default()
}

/// Runs a command that [`supports`] accepts. `mount` is `None` if there is no mount table.
pub(crate) fn run(
    mount: Option<&MountEntry>,
    operands: &Operands,
    json: bool,
) -> Result<(), Failure> {
    slips::refuse_protected(operands)?;
    let locate = |it: &Operand| mount.map_or(Ok(it.path().into()), |at| locate(at, operands, it));
    let paths = operands.list.iter().map(locate).collect::<Result<Vec<_>, _>>()?;
    let shown = Vec::from_iter(operands.list.iter().map(Operand::path));
    let point = mount.map_or(Path::new("."), |mount| &mount.point);

    match operands.command {
        ClusterCommand::Du { depth, allocated, by_owner, .. } => {
            let mut report = usage::Report::new(*depth, *by_owner);
            paths.iter().zip(shown).for_each(|(path, shown)| report.add(path, shown));
            report.print(json, *allocated)
        }
        ClusterCommand::Fork { .. } => clone::fork(&paths[0], &paths[1]),
        ClusterCommand::Snapshot { name: Some(name), .. } => clone::snapshot(&paths[0], name),
        ClusterCommand::Snapshot { .. } => {
            let default = if is_in_dfs(Path::new(".")) { Path::new(".") } else { point };
            reports::snapshots(paths.first().map_or(default, PathBuf::as_path), json)
        }
        ClusterCommand::Diff { .. } => super::diff::print(&diff::run(&paths[0], &paths[1])?, json),
        ClusterCommand::Rm { recursive, force, .. } => {
            operands.list.iter().try_for_each(|it| slips::require_entry(operands, it))?;
            rm::each(&operands.list, |it| remove::run(&locate(it)?, *recursive, *force))
        }
        ClusterCommand::Quota { .. } => reports::quota(&paths[0], shown[0], json),
        ClusterCommand::Df { .. } => reports::df(point, json),
        ClusterCommand::Status { watch } => reports::status(point, *watch, json),
        _ => unreachable!("checked by `supports`"),
    }
}

/// The local path for an operand.
fn locate(mount: &MountEntry, operands: &Operands, operand: &Operand) -> Result<PathBuf, Failure> {
    let through = |mount: &MountEntry, path: &Path| {
        Some(mount.point.join(Path::new("/").join(path).strip_prefix(&mount.root).ok()?))
    };
    let path = operand.path();
    let is_at_root = || {
        MountedPath::find(&operands.mounts, Path::new(".")).is_some_and(|(here, _)| {
            here.mount.minor == mount.minor && here.in_cluster == Path::new("/")
        })
    };
    let found = match operand.local() {
        Some(local) if operand.last != LastLink::Keep && path.is_symlink() => {
            through(&local.mount, &local.in_cluster)
        }
        Some(_) => Some(path.into()),
        None if is_bare(path) && !is_at_root() => {
            let advice = format!("write ./{} to start at the current directory", path.display());
            return Err(operand.refusal(format!("ambiguous; {advice}")));
        }
        None => {
            let has_slash = operands.unresolved(operand.text)?.means_directory();
            let follows = |_| operand.last == LastLink::Follow || has_slash;
            let local = through(mount, path).map(|it| if has_slash { it.join("") } else { it });
            // A link or `..` must not lead a cluster path out of the cluster.
            local.filter(|local| {
                let end = MountedPath::resolve(&operands.mounts, local, follows);
                end.is_ok_and(|end| end.is_some_and(|end| end.mount.minor == mount.minor))
            })
        }
    };
    let point = mount.point.display();
    found.ok_or_else(|| operand.refusal(format!("paths outside the mount at {point} need a key")))
}
