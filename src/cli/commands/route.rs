//! Chooses the cluster that a command acts on, and connects to it.
//!
//! `--nodes` decides first, then a local path, then `DFS_NODES`, then the working directory's
//! mount, and last what runs on this machine. The rule itself is in `choice`.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::address;
use dfs_proto::types::Address;
use dfs_proto::wire::access::Access;
use dfs_runtime::discovery::mount_identity::{cluster_of, listed_nodes};
use dfs_runtime::discovery::mounted::{
    admits, choose_from_here, choose_mounted, passed_over, secret_in, working_mount,
};
use dfs_runtime::discovery::{local_node, probe};
use dfs_runtime::job_secret::{is_among, secret_for};
use dfs_runtime::mountinfo::MountEntry;
use dfs_runtime::secret::SecretFile;
use nix::unistd::geteuid;

use super::choice::{Choice, Facts, Source, decide};
use super::keyless;
use super::operands::{Meaning, Operands, Role, from_root, serves};
use crate::args::{ClusterCommand, Global, LocalCommand};
use crate::failure::Failure;
use crate::output::{note, warn};
use crate::store::{self, Store};

/// A session, and the options that lead to its cluster.
pub(crate) struct Connection {
    pub global: Global,
    pub store: Store,
}

pub(crate) enum Route {
    Direct(Connection),
    /// See [`keyless::run`].
    Mount(Option<MountEntry>),
}

/// Finds a way to the cluster of the command's paths, and settles their meaning.
pub(crate) fn choose(global: &Global, operands: &mut Operands) -> Result<Route, Failure> {
    let route = match operands.entered_mounts().as_slice() {
        [] => for_cluster_paths(global, operands)?,
        [mount] if operands.are_all_local() && is_checked_by_linux(global, operands.command) => {
            Route::Mount(Some(mount.clone()))
        }
        mounts => for_paths_into(mounts, global, operands)?,
    };

    if let Route::Direct(connection) = &route {
        if source(global) == Source::Machine && operands.entered_mounts().is_empty() {
            check_search(global, &connection.global, operands)?;
        }
        if let Some(mount) = mount_for_reader(&connection.global, &connection.store, operands) {
            return Ok(Route::Mount(Some(mount)));
        }
    }
    Ok(route)
}

/// Keeps an outage from deciding which of this machine's clusters a command changes.
fn check_search(global: &Global, found: &Global, operands: &Operands) -> Result<(), Failure> {
    use ClusterCommand::{Drain, Evict, Shutdown};
    let Some(stopped) = passed_over(&found.nodes, secret(global, None)) else { return Ok(()) };
    let (stopped, found) = (store::list(&stopped), store::list(&found.nodes));

    let changes_files = operands.list.iter().any(|it| it.role != Role::Read);
    if changes_files || matches!(operands.command, Drain { .. } | Evict { .. } | Shutdown { .. }) {
        return Err(Failure::new(format!(
            "several clusters are in use on this machine, and the one at {stopped} is down; \
             unmount it, or name the one at {found} with --nodes"
        )));
    }
    note(format!("using the cluster at {found}; the mounted one at {stopped} is down"));
    Ok(())
}

/// The mount for a change that an inherited key forbids. Such a key must not take away what the
/// mount allows.
pub(crate) fn mount_for_reader(
    global: &Global,
    store: &Store,
    operands: &Operands,
) -> Option<MountEntry> {
    let is_needed = may_use_mount(global, operands.command)
        && operands.list.iter().any(|it| it.role != Role::Read)
        && has_reader_key(global);
    if !is_needed {
        return None;
    }

    let mount = operands.entered_mounts().pop().or_else(|| implied_mount(operands))?;
    serves(store, &mount).unwrap_or(false).then_some(mount)
}

/// Whether the command's local paths go through their mount, even if there is a session.
pub(crate) fn is_checked_by_linux(global: &Global, command: &ClusterCommand) -> bool {
    matches!(command, ClusterCommand::Rm { .. }) && !global.names_access
}

/// Whoever names nodes or a key on the command line wants to know if they do not work.
fn may_use_mount(global: &Global, command: &ClusterCommand) -> bool {
    keyless::supports(command) && !global.names_access
}

fn has_reader_key(found: &Global) -> bool {
    // A key in a pipe can be read only once.
    let file = found.secret_file.as_deref().filter(|file| file.is_file());
    let key = file.and_then(|file| SecretFile::open(file).ok());
    key.is_some_and(|key| key.secret().own().access == Access::Reader)
}

fn source(global: &Global) -> Source {
    if global.has_nodes_option() {
        Source::Option
    } else if !global.named.is_empty() {
        Source::Variable
    } else if working_mount() != Ok(None) {
        Source::WorkingMount
    } else {
        Source::Machine
    }
}

/// Routes a command of which some paths lead into `mounts`.
fn for_paths_into(
    mounts: &[MountEntry],
    global: &Global,
    operands: &mut Operands,
) -> Result<Route, Failure> {
    let (source, command) = (source(global), operands.command);
    let undecided = Vec::from_iter(operands.undecided().map(|it| it.text));

    let is_worth_trying = |it: &Global| source == Source::Option || is_usable(it, mounts.first());
    let found = discover(global).ok().filter(is_worth_trying);
    let is_locked_out = found.is_none();
    let default = match found.map(|found| open(found, command)).transpose() {
        // The command may not depend on the variable's cluster.
        Err(_) if source == Source::Variable => None,
        default => default?,
    };

    let mount_shows_default = if let Some(Connection { store, .. }) = &default {
        operands.settle(Some(store))?;
        operands.entered_mounts().first().map_or(Ok(true), |mount| serves(store, mount))?
    } else if operands.are_all_local() {
        false
    } else {
        let is_shown = mounts.iter().all(|mount| shows_default(global, mount));
        if !is_shown && is_locked_out && default_lacks_undecided_paths(global, operands) {
            operands.settle(None)?;
        }
        is_shown
    };
    let (is_local, is_default_usable) = (operands.are_all_local(), default.is_some());
    let facts = Facts { source, is_local, is_default_usable, mount_shows_default };
    tracing::debug!(?facts, "choosing a cluster");
    if decide(facts) == Choice::Default {
        return default.map(Route::Direct).ok_or_else(|| unknown_meaning(global, operands));
    }

    drop(default);
    operands.settle(None)?;
    let first_local = operands.list.iter().find_map(|it| Some((it, &it.local()?.mount)));
    let (operand, mount) = first_local.expect("only the default cluster can claim a path");
    if let (Source::Variable, false, [path, ..]) = (source, mount_shows_default, &undecided[..]) {
        let (path, point) = (path.display(), mount.point.display());
        note(format!("{path}: using the cluster mounted at {point}, not the one in DFS_NODES"));
    }

    let unnamed = Global { named: Vec::new(), are_nodes_inherited: false, ..global.clone() };
    match choose_mounted(mount, secret(&unnamed, Some(mount))) {
        Ok(seeds) => open(with_seeds(&unnamed, seeds), command).map(Route::Direct),
        Err(_) if may_use_mount(global, command) => Ok(Route::Mount(Some(mount.clone()))),
        Err(why) => Err(Failure::new(format!("{} {why}", operand.text.display()))),
    }
}

/// Asks a mount of the default cluster, for a user who cannot ask its nodes.
fn default_lacks_undecided_paths(global: &Global, operands: &Operands) -> bool {
    let is_whole = |mount: &&MountEntry| mount.is_dfs() && mount.root == Path::new("/");
    let mount = operands.mounts.iter().filter(is_whole).find(|it| shows_default(global, it));
    // The mount of a cluster that is down would make the command wait.
    let is_up = |mount: &&MountEntry| {
        let mut nodes = nodes_of(mount);
        if nodes.is_empty() {
            nodes = keyless::members(&mount.point);
        }
        !probe::all_refuse(&nodes, Duration::ZERO)
    };
    let Some(mount) = mount.filter(is_up) else { return false };

    operands.list.iter().all(|operand| {
        let Meaning::Either(_, entrance) = &operand.meaning else { return true };
        let Ok(entrance) = from_root(entrance) else { return false };
        let mut local = mount.point.clone().into_os_string();
        local.push(OsStr::from_bytes(&entrance.bytes()));
        Path::new(&local).symlink_metadata().is_err_and(|it| it.kind() == ErrorKind::NotFound)
    })
}

/// The error for paths whose meaning depends on a default cluster that cannot be asked.
fn unknown_meaning(global: &Global, operands: &Operands) -> Failure {
    let default = match global.named.concat().as_slice() {
        [] => "the cluster of the current directory".to_string(),
        nodes => format!("the cluster in DFS_NODES ({})", store::list(nodes)),
    };
    let cause = format!("{default}, which does not answer or needs another key");

    for operand in &operands.list {
        let Meaning::Either(local, _) = &operand.meaning else { continue };
        let below = local.in_cluster.strip_prefix(&local.mount.root).unwrap_or(Path::new(""));
        return operand.refusal(format!(
            "this may be a path in {cause}; write /.{} for that cluster, or change to {} and write \
             ./{} for the mount",
            Path::new("/").join(operand.path()).display(),
            local.mount.point.display(),
            below.display()
        ));
    }
    Failure::new(format!(
        "some paths are local, but the others may be in another cluster: {cause}; write all paths \
         as local ones, or pass --nodes"
    ))
}

/// Routes a command of which no path is known to lead into a mount.
fn for_cluster_paths(global: &Global, operands: &Operands) -> Result<Route, Failure> {
    use ClusterCommand::{Df, Sessions, Status, Top};
    let command = operands.command;
    let found = discover(global);
    if may_use_mount(global, command)
        && let Some(route) = through_mount(global, found.as_ref().ok(), operands)
    {
        return Ok(route);
    }

    let found = match found {
        Err(why) if matches!(command, Status { .. } | Sessions | Top | Df { .. }) => {
            for_diagnosis(global, why)?
        }
        found => found?,
    };
    open(found, command).map(Route::Direct)
}

/// The mount for a command without local paths, if the cluster that was `found` is of no use.
fn through_mount(global: &Global, found: Option<&Global>, operands: &Operands) -> Option<Route> {
    let source = source(global);
    let may_replace_default = |mount_shows_default| {
        let facts =
            Facts { source, is_local: false, is_default_usable: false, mount_shows_default };
        decide(facts) == Choice::Mounted
    };

    if operands.mounts.is_empty() {
        let places = keyless::places_in_dfs(operands)?;
        let named = global.named.concat();
        let is_named = |place: &&Path| overlap(&keyless::members(place), &named);
        let is_needed = !found.is_some_and(|it| is_usable(it, None))
            && may_replace_default(!named.is_empty() && places.iter().all(is_named));
        return is_needed.then_some(Route::Mount(None));
    }

    let mount = implied_mount(operands)?;
    let is_guess = source == Source::Machine
        && !found.is_some_and(|found| overlap(&nodes_of(&mount), &found.nodes));
    if is_guess && operands.list.iter().any(|it| it.role != Role::Read) {
        return None;
    }
    if found.is_some_and(|it| is_usable(it, Some(&mount)) || choose_mounted(&mount, None).is_ok()) {
        return None;
    }
    let is_meant = cluster_of(&mount).is_ok() && may_replace_default(shows_default(global, &mount));
    is_meant.then_some(Route::Mount(Some(mount)))
}

/// The mount of the working directory, or else the only one that root has mounted. As in
/// discovery, other users' mounts are not trusted.
fn implied_mount(operands: &Operands) -> Option<MountEntry> {
    working_mount().ok()?.or_else(|| {
        let mut all = operands.mounts.iter().filter(|it| it.is_dfs() && it.user() == Some(0));
        let first = all.next()?;
        all.all(|other| other.minor == first.minor).then(|| first.clone())
    })
}

/// Whether `mount` is known to show the default cluster. Without a key, nodes do not say which
/// cluster they form, so this compares addresses.
fn shows_default(global: &Global, mount: &MountEntry) -> bool {
    let named = global.named.concat();
    if !named.is_empty() {
        let has_member = || overlap(&keyless::members(&mount.point), &named);
        return overlap(&nodes_of(mount), &named) || cluster_of(mount).is_ok_and(|_| has_member());
    }

    let Ok(Some(here)) = working_mount() else { return false };
    here.minor == mount.minor
        || matches!((cluster_of(&here), cluster_of(mount)), (Ok(Some(a)), Ok(Some(b))) if a == b)
}

/// The nodes that the mount table lists for a mount of root or of this user.
fn nodes_of(mount: &MountEntry) -> Vec<Address> {
    if !mount.is_dfs() || mount.user() != Some(geteuid().as_raw()) {
        return listed_nodes(mount);
    }
    mount.source.split(',').filter_map(|text| address::parse(text, None).ok()).collect()
}

/// Whether the lists have a node in common, possibly under different names.
fn overlap(members: &[Address], nodes: &[Address]) -> bool {
    let members = Vec::from_iter(members.iter().map(Address::to_string));
    let members = Vec::from_iter(members.iter().map(String::as_str));
    nodes.iter().any(|node| is_among(&node.to_string(), &members))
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
    store.client().set_inspecting(true); // The checks of the paths must not revoke anything.
    Ok(Connection { global, store })
}

/// Fills in the seed nodes and the secret file of the cluster that cluster paths refer to.
pub(crate) fn discover(global: &Global) -> Result<Global, Failure> {
    let here = if global.has_nodes_option() { None } else { working_mount().ok().flatten() };
    let seeds = choose_from_here(global.named.concat(), secret(global, here.as_ref()));
    Ok(with_seeds(global, seeds.map_err(Failure::new)?))
}

/// Like [`discover`], for a command that needs no session.
pub(crate) fn for_local(global: &Global, command: &LocalCommand) -> Result<Global, Failure> {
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

/// The nodes of the working directory's mount after [`discover`] has failed, for a command that
/// only reports on them.
fn for_diagnosis(global: &Global, why: Failure) -> Result<Global, Failure> {
    let listed = working_mount().ok().flatten().as_ref().map(nodes_of).unwrap_or_default();
    if listed.is_empty() {
        return Err(why);
    }

    let given = secret(global, None);
    let seeds = match local_node::choose(Vec::new(), given.clone()) {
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
