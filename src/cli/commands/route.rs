//! Chooses the cluster that a command acts on, and connects to it.
//!
//! `--nodes` decides first, then a local path, then `DFS_NODES`, then the working directory's
//! mount, and last what runs on this machine.

use std::path::PathBuf;

use dfs_client::internal::set_inspecting;
use dfs_proto::types::Address;
use dfs_runtime::discovery::local_node;
use dfs_runtime::internal::{
    choose_from_here, choose_mounted, is_unusable, listed_nodes, secret_for, secret_in,
    working_mount,
};
use dfs_runtime::mountinfo::MountEntry;

use super::operands::{Meaning, Operands, serves};
use crate::args::{ClusterCommand, Global, LocalCommand};
use crate::failure::Failure;
use crate::output::warn;
use crate::store::{self, Store};

/// A session, and the options that lead to its cluster.
pub struct Connection {
    pub global: Global,
    pub store: Store,
}

/// Connects to the cluster of the command's paths, and settles their meaning.
pub fn connect(global: &Global, operands: &mut Operands) -> Result<Connection, Failure> {
    use ClusterCommand::{Df, Sessions, Status, Top};
    let command = operands.command;
    let found = discover(global);
    if operands.list.iter().all(|it| matches!(it.meaning, Meaning::Cluster)) {
        return match found {
            Err(why) if matches!(command, Status { .. } | Sessions | Top | Df { .. }) => {
                open(for_diagnosis(global, why)?, command)
            }
            found => open(found?, command),
        };
    }
    let usable = found.ok().filter(|found| global.has_nodes_option() || is_usable(found));
    let default = match usable.map(|found| open(found, command)).transpose() {
        // The variable's cluster has no say in paths that are certainly local.
        Err(_) if global.are_nodes_inherited && operands.are_all_local() => None,
        default => default?,
    };
    operands.settle(default.as_ref().map(|it| &it.store))?;
    let Some((operand, local)) = operands.list.iter().find_map(|it| Some((it, it.local()?))) else {
        return Ok(default.expect("only a cluster can claim a path"));
    };
    let mount = &local.mount;
    let is_bound = global.has_nodes_option() || !operands.are_all_local();
    match default {
        Some(default) if is_bound || serves(&default.store, mount)? => return Ok(default),
        None if is_bound && !may_mean(global, mount) => {
            let advice = "write all paths as local ones, or pass --nodes";
            return Err(
                operand.refusal(format!("the other paths may be in another cluster; {advice}"))
            );
        }
        other => drop(other),
    }
    let unnamed = Global { named: Vec::new(), are_nodes_inherited: false, ..global.clone() };
    match choose_mounted(mount, secret(&unnamed, Some(mount))) {
        Ok(seeds) => open(with_seeds(&unnamed, seeds), command),
        Err(why) => Err(Failure::new(format!("{} {why}", operand.text.display()))),
    }
}

/// Whether neither `DFS_NODES` nor the working directory suggests another cluster than `mount`.
fn may_mean(global: &Global, mount: &MountEntry) -> bool {
    let named = global.named.concat();
    (named.is_empty() || lists_any(mount, &named))
        && working_mount().is_ok_and(|here| here.is_none_or(|here| here.minor == mount.minor))
}

fn lists_any(mount: &MountEntry, nodes: &[Address]) -> bool {
    listed_nodes(mount).iter().any(|node| nodes.contains(node))
}

fn is_usable(found: &Global) -> bool {
    !is_unusable(&found.nodes, found.secret_file.as_deref())
}

fn open(global: Global, command: &ClusterCommand) -> Result<Connection, Failure> {
    // `dfs status` must work without a leader, so it cannot wait for a session.
    let store = if command.works_before_restore() {
        Store::open_early(&global)?
    } else if command.needs_leader() {
        Store::open(&global)?
    } else {
        // With `--watch`, keep waiting for a cluster that is not up yet.
        if !matches!(command, ClusterCommand::Status { watch: true }) {
            store::check_listeners(&global)?;
        }
        Store::open_in_background(&global)?
    };
    set_inspecting(store.client(), true); // The checks of the paths must not revoke anything.
    Ok(Connection { global, store })
}

/// Fills in the seed nodes and the secret file of the cluster that cluster paths refer to.
pub fn discover(global: &Global) -> Result<Global, Failure> {
    let here = if global.has_nodes_option() { None } else { working_mount().ok().flatten() };
    let seeds = choose_from_here(global.named.concat(), secret(global, here.as_ref()));
    Ok(with_seeds(global, seeds.map_err(Failure::new)?))
}

/// Like [`discover`], for a command that needs no session.
pub fn for_local(global: &Global, command: &LocalCommand) -> Result<Global, Failure> {
    let defaults =
        || with_seeds(global, local_node::find(global.named.concat(), secret(global, None)));
    match command {
        LocalCommand::Recover { .. } => discover(global),
        LocalCommand::Doctor => {
            let found = discover(global).or_else(|why| for_diagnosis(global, why));
            Ok(found.inspect_err(|why| warn(why.to_string())).unwrap_or_else(|_| defaults()))
        }
        _ => Ok(defaults()),
    }
}

/// The likeliest cluster after [`discover`] has failed, for a command that only reports on it.
fn for_diagnosis(global: &Global, why: Failure) -> Result<Global, Failure> {
    let listed = working_mount().ok().flatten().as_ref().map(listed_nodes).unwrap_or_default();
    let given = secret(global, None);
    let seeds = match local_node::choose(Vec::new(), given.clone()) {
        Ok(seeds) if listed.is_empty() => seeds,
        Err(_) if listed.is_empty() => return Err(why),
        Ok((_, secret)) if !is_unusable(&listed, secret.as_deref()) => (listed, secret),
        _ => (listed, given),
    };
    warn(format!("trying {}, because {why}", store::list(&seeds.0)));
    Ok(with_seeds(global, seeds))
}

/// The secret that the user gave. An inherited one yields to that of `mount`.
fn secret(global: &Global, mount: Option<&MountEntry>) -> Option<PathBuf> {
    let file = global.secret_file.clone().filter(|_| !global.insecure)?;
    let nodes = global.named.concat();
    match mount {
        _ if !global.is_secret_inherited => Some(file),
        Some(mount) => secret_in(mount, &nodes, secret_for(&nodes, file)?),
        None => secret_for(&nodes, file),
    }
}

fn with_seeds(global: &Global, (nodes, secret): (Vec<Address>, Option<PathBuf>)) -> Global {
    Global { nodes, secret_file: secret.filter(|_| !global.insecure), ..global.clone() }
}
