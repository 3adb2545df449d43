//! Finds the cluster behind a mount, so that a command typed in that mount acts on its files.

use std::ffi::CString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::mount_commands;
use dfs_proto::types::{Address, ClusterId};
use nix::errno::Errno;
use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};

use super::cluster_record::LocalClusters;
use super::local_node::{self, Seeds};
use super::mount_identity::{ask, cluster_of, listed_nodes};
use super::probe;
use crate::mountinfo::{self, MountEntry};
use crate::net::unreachable::user_refusal;
use crate::options::{DEFAULT_ADDRESS, error_text, parse_addresses};
use crate::secret::SecretFile;

/// How often to greet nodes that do not answer in time.
const PROBE_ROUNDS: usize = 3;
const ADVICE: &str =
    "name a cluster with --nodes and, if it has a secret, a key with --secret-file";

/// Like [`local_node::choose`], but unless `nodes` names a cluster, the mount that holds the
/// working directory decides. Fails rather than fall back to another cluster.
pub fn choose_from_here(nodes: Vec<Address>, secret: Option<PathBuf>) -> Result<Seeds, String> {
    match if nodes.is_empty() { working_mount()? } else { None } {
        Some(mount) => {
            choose_mounted(&mount, secret).map_err(|why| format!("the current directory {why}"))
        }
        None => local_node::choose(nodes, secret),
    }
}

/// The nodes of a mounted cluster that the search has passed over for `chosen` only because they
/// are down.
pub fn passed_over(chosen: &[Address], secret: Option<PathBuf>) -> Option<Vec<Address>> {
    let has_secret = secret.is_some();
    if local_node::find(Vec::new(), secret).0 == chosen {
        return None;
    }

    let mut clusters = LocalClusters::find().clusters.into_iter();
    let (_, stopped) = clusters.find(|(id, local)| {
        let is_candidate = !has_secret || !local.secrets.is_empty();
        let is_other = *id != ClusterId(0) && !local.nodes.iter().any(|it| chosen.contains(it));
        let is_down = || !local.nodes.is_empty() && probe::all_refuse(&local.nodes, Duration::ZERO);
        is_candidate && is_other && is_down()
    })?;
    Some(stopped.nodes)
}

/// Finds the cluster of `mount`. The error continues a sentence about a path in that mount.
pub fn choose_mounted(mount: &MountEntry, secret: Option<PathBuf>) -> Result<Seeds, String> {
    let refusal =
        |reason: String| format!("is in the mount at {}, {reason}", mount.point.display());
    match cluster_of(mount) {
        Ok(Some(cluster)) => seeds_of(cluster, mount, secret.clone())
            .ok_or_else(|| refusal(why_unusable(mount, secret.as_deref()))),
        Ok(None) => local_node::choose(Vec::new(), secret),
        Err(error) => {
            Err(refusal(format!("which does not answer ({}); {ADVICE}", error_text(&error))))
        }
    }
}

/// Explains why no node of the cluster of `mount` has admitted the holder of `secret`.
fn why_unusable(mount: &MountEntry, secret: Option<&Path>) -> String {
    let key = match secret.map(SecretFile::open).transpose() {
        Ok(key) => key,
        Err(error) => return format!("but the key is unusable ({error}); {ADVICE}"),
    };

    let nodes = known_nodes(mount);
    let answers = probe::greet(&nodes, key);
    if let Some(refusal) = user_refusal(&nodes) {
        return format!("but this needs a connection to its cluster, and {refusal}");
    }

    let is_rejected = answers.values().any(|answer| *answer == Some(ClusterId(0)));
    match (is_rejected, secret) {
        (true, None) => "but this needs a key; pass one with --secret-file".into(),
        (true, Some(file)) => format!("whose cluster rejects the key {}", file.display()),
        (false, None) if answers.is_empty() => {
            "but this needs a key, if the cluster has a secret, \
            and a node that you can reach; name a cluster with --nodes and --secret-file"
                .into()
        }
        (false, _) => {
            format!("but this needs a connection to its nodes, and none was found; {ADVICE}")
        }
    }
}

/// The secret to use in `mount`, given the one in the environment. That one stays unless the
/// mount's cluster rejects it, or `nodes` names another cluster.
pub fn secret_in(mount: &MountEntry, nodes: &[Address], inherited: PathBuf) -> Option<PathBuf> {
    let own = cluster_of(mount).ok().flatten().and_then(|it| seeds_of(it, mount, None));
    match own {
        Some((members, own))
            if own.as_ref() != Some(&inherited)
                && (nodes.is_empty() || nodes.iter().any(|node| members.contains(node)))
                && admits(&members, Some(&inherited)) == Some(false) =>
        {
            own
        }
        _ => Some(inherited),
    }
}

/// Whether these nodes offer a cluster to the holder of `secret`. `None` if they do not answer.
pub fn admits(nodes: &[Address], secret: Option<&Path>) -> Option<bool> {
    // A key in a pipe can be read only once.
    if secret.is_some_and(|file| file.exists() && !file.is_file()) {
        return None;
    }
    let Ok(key) = secret.map(SecretFile::open).transpose() else { return Some(false) };
    let verdict = |_| {
        let answers = probe::greet(nodes, key.clone());
        match answers.values().flatten().max() {
            Some(cluster) => Some(*cluster != ClusterId(0)),
            None => nodes.iter().all(|node| answers.contains_key(node)).then_some(false),
        }
    };
    (0..PROBE_ROUNDS).find_map(verdict)
}

/// Like [`listed_nodes`], but asks the mount if its source is only a name.
fn known_nodes(mount: &MountEntry) -> Vec<Address> {
    let listed = listed_nodes(mount);
    if !listed.is_empty() || mount.user() != Some(0) {
        return listed;
    }

    let name = CString::new(mount_commands::NODES).expect("the name has no NUL");
    ask(mount, name).ok().and_then(|list| parse_addresses(&list).ok()).unwrap_or_default()
}

/// The dfs mount that holds the working directory. Fails if that mount has ended.
pub fn working_mount() -> Result<Option<MountEntry>, String> {
    if is_in_detached_mount() {
        let advice = "change the directory, or name a cluster with --nodes";
        return Err(format!("the current directory is in a mount that has ended; {advice}"));
    }
    Ok(current_mount())
}

fn current_mount() -> Option<MountEntry> {
    // Unlike getcwd(3), this also works in a directory that has been removed.
    let path = fs::read_link("/proc/self/cwd").ok()?;
    let mounts = mountinfo::read().ok()?;
    let mut enclosing = path.ancestors().filter_map(|path| mountinfo::containing(&mounts, path));
    enclosing.find(|mount| mount.is_dfs()).cloned()
}

/// Whether the working directory is in a FUSE mount that has left the mount table, as after
/// `dfs down` or `umount -l`. Its type is then unknown.
fn is_in_detached_mount() -> bool {
    let is_listed = || {
        let path = fs::read_link("/proc/self/cwd").ok()?;
        let is_removed = path.as_os_str().as_bytes().ends_with(b" (deleted)");
        let mounts = mountinfo::read().ok()?;
        Some(is_removed && mountinfo::containing(&mounts, &path)?.fs_type.starts_with("fuse"))
    };
    // getcwd(3) fails only in a directory that is removed or unreachable.
    std::env::current_dir().is_err()
        && is_listed() != Some(true)
        && match statfs(".") {
            Ok(found) => found.filesystem_type() == FUSE_SUPER_MAGIC,
            Err(error) => matches!(
                error,
                Errno::ENOTCONN | Errno::ECONNABORTED | Errno::ETIMEDOUT | Errno::EIO
            ),
        }
}

/// Looks for the cluster in the places that [`local_node::choose`] trusts. The system-wide node
/// goes first, because its secret may allow more than the key of the mount.
fn seeds_of(cluster: ClusterId, mount: &MountEntry, secret: Option<PathBuf>) -> Option<Seeds> {
    let secret = secret.map(|file| std::path::absolute(&file).unwrap_or(file));
    let confirm = |(nodes, secret): Seeds| {
        let key = secret.as_deref().and_then(|file| SecretFile::open(file).ok());
        let answers = probe::clusters(&nodes, key).into_iter();
        let members = answers.filter(|(_, found)| *found == cluster).map(|(node, _)| node);
        Some((Vec::from_iter(members), secret)).filter(|(members, _)| !members.is_empty())
    };
    let installed = || {
        let default = vec![DEFAULT_ADDRESS.parse().expect("a valid address")];
        confirm(local_node::trusted(local_node::with_installed_node(default, secret.clone())).ok()?)
    };
    let recorded = || {
        let local = LocalClusters::find().clusters.remove(&cluster)?;
        let secret = secret.clone().or_else(|| local.secret().cloned());
        local_node::trusted((local.nodes, secret)).ok()
    };
    // Without a key, the mount itself is the better way into a cluster that it does not list.
    let nodes = if secret.is_some() { known_nodes } else { listed_nodes };
    let in_mount_table = || confirm((nodes(mount), secret.clone()));
    (0..PROBE_ROUNDS).find_map(|_| installed().or_else(recorded).or_else(in_mount_table))
}
