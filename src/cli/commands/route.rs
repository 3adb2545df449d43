//! Chooses the cluster that a command acts on, and connects to it.
//!
//! `--nodes` decides first, then a local path, then `DFS_NODES`, then the working directory's
//! mount, and last what runs on this machine.

use std::path::PathBuf;
use std::time::Duration;

use dfs_client::internal::set_inspecting;
use dfs_proto::types::Address;
use dfs_runtime::discovery::{local_node, probe};
use dfs_runtime::internal::{
    admits, choose_from_here, choose_mounted, cluster_of, listed_nodes, secret_for, secret_in,
    working_mount,
};
use dfs_runtime::mountinfo::MountEntry;

use super::keyless;
use super::operands::{Meaning, Operands, Role, serves};
use crate::args::{ClusterCommand, Global, LocalCommand};
use crate::failure::Failure;
use crate::output::warn;
use crate::store::{self, Store};

/// A session, and the options that lead to its cluster.
pub struct Connection {
    pub global: Global,
    pub store: Store,
}

pub enum Route {
    Direct(Connection),
    /// See [`keyless::run`].
    Mount(Option<MountEntry>),
}

/// Finds a way to the cluster of the command's paths, and settles their meaning.
pub fn choose(global: &Global, operands: &mut Operands) -> Result<Route, Failure> {
    use ClusterCommand::{Df, Sessions, Status, Top};
    let command = operands.command;
    let found = discover(global);
    let entered = operands.list.iter().find_map(|it| match &it.meaning {
        Meaning::Local(path) | Meaning::Either(path, _) => Some(&path.mount),
        Meaning::Cluster => None,
    });
    if entered.is_none() {
        if let Some(route) = through_mount(global, found.as_ref().ok(), operands) {
            return Ok(route);
        }
        let found = match found {
            Err(why) if matches!(command, Status { .. } | Sessions | Top | Df { .. }) => {
                for_diagnosis(global, why)?
            }
            found => found?,
        };
        return open(found, command).map(Route::Direct);
    }
    let usable = found.ok().filter(|found| global.has_nodes_option() || is_usable(found, entered));
    let default = match usable.map(|found| open(found, command)).transpose() {
        // The variable's cluster has no say in paths that are certainly local.
        Err(_) if global.are_nodes_inherited && operands.are_all_local() => None,
        default => default?,
    };
    operands.settle(default.as_ref().map(|it| &it.store))?;
    let Some((operand, local)) = operands.list.iter().find_map(|it| Some((it, it.local()?))) else {
        return Ok(Route::Direct(default.expect("only a cluster can claim a path")));
    };
    let mount = &local.mount;
    let is_bound = global.has_nodes_option() || !operands.are_all_local();
    match default {
        Some(default) if is_bound || serves(&default.store, mount)? => {
            return Ok(Route::Direct(default));
        }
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
        Ok(seeds) => open(with_seeds(&unnamed, seeds), command).map(Route::Direct),
        Err(_) if may_use_mount(global, command) => Ok(Route::Mount(Some(mount.clone()))),
        Err(why) => Err(Failure::new(format!("{} {why}", operand.text.display()))),
    }
}

/// Whoever names nodes or a key on the command line wants to know if they do not work.
fn may_use_mount(global: &Global, command: &ClusterCommand) -> bool {
    let has_key_option = global.secret_file.is_some() && !global.is_secret_inherited;
    keyless::supports(command) && !global.has_nodes_option() && !has_key_option
}

/// The mount for a command without local paths, if the cluster that was `found` is of no use.
fn through_mount(global: &Global, found: Option<&Global>, operands: &Operands) -> Option<Route> {
    if !may_use_mount(global, operands.command) {
        return None;
    }
    if operands.mounts.is_empty() {
        let is_inside =
            keyless::is_in_dfs(operands) && !found.is_some_and(|it| is_usable(it, None));
        return is_inside.then_some(Route::Mount(None));
    }
    let mount = working_mount().ok()?.or_else(|| {
        // As in discovery, only root's mounts are trusted.
        let mut all = operands.mounts.iter().filter(|it| it.is_dfs() && it.user() == Some(0));
        let first = all.next()?;
        let is_meant = operands.list.iter().all(|it| it.role == Role::Read)
            || found.is_some_and(|found| lists_any(first, &found.nodes));
        (is_meant && all.all(|other| other.minor == first.minor)).then(|| first.clone())
    })?;
    // Without a key, nodes do not say which cluster they form. `status` and `df` name their source.
    let is_locked_out = |found: &Global| {
        found.secret_file.is_none() && !probe::all_refuse(&found.nodes, Duration::ZERO)
    };
    let is_needed = (may_mean(global, &mount)
        || operands.list.is_empty() && found.is_some_and(is_locked_out))
        && found
            .is_none_or(|it| !is_usable(it, Some(&mount)) && choose_mounted(&mount, None).is_err());
    (is_needed && cluster_of(&mount).is_ok()).then_some(Route::Mount(Some(mount)))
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

/// Silent nodes may only be slow. But a user who has no key, and no other way to the cluster of
/// `mount`, is more likely cut off from them, as in a container.
fn is_usable(found: &Global, mount: Option<&MountEntry>) -> bool {
    admits(&found.nodes, found.secret_file.as_deref()).unwrap_or_else(|| {
        found.secret_file.is_some() || mount.is_some_and(|it| choose_mounted(it, None).is_ok())
    })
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
        Ok((_, secret)) if admits(&listed, secret.as_deref()) == Some(true) => (listed, secret),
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
