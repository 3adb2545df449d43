//! The child process in which a node with `--saves` inspects its directory, restores or saves.
//! Every task is safe to repeat, also after it was killed.

use std::path::Path;

use dfs_proto::health;
use dfs_proto::level::{Level, Needs};
use dfs_proto::types::ClusterId;
use dfs_proto::wire::internal::saves::{
    Order, SETTINGS_VARIABLE, SaveId, SaveNotes, SavesState, Task, TaskOutput, TaskSettings,
};
use nix::sys::prctl;
use nix::sys::signal::Signal;

use super::directory::{
    Depth, Newest, advise, check_no_save_is_missing, find_or_create, inspect, mark_as_used,
    newest_save,
};
use super::format::{Manifest, Version};
use super::repository::Repository;
use super::{create, heal, history, restore};
use crate::args::Global;
use crate::failure::{Failure, error_text};
use crate::output::progress;
use crate::store::{Store, TreePath};

/// The number of saves to keep for a node that predates `--save-keep`.
const KEEP: u32 = 6;
/// After so many snapshots have given way to writers, a save reads the live tree.
const SNAPSHOTS_MAX: u32 = 2;

/// Runs the task in `order`, which is JSON.
pub fn run(global: &Global, directory: &Path, order: &str) -> Result<(), Failure> {
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    let mismatch = |_| Failure::new("dfs and dfs-node are of different releases");
    let order: Order = Level::OWN.on_link(|| serde_json::from_str(order)).map_err(mismatch)?;
    let settings = std::env::var(SETTINGS_VARIABLE).unwrap_or("{}".into());
    let TaskSettings { keep, scrubs, heals, hosts } =
        serde_json::from_str(&settings).map_err(mismatch)?;
    dfs_runtime::internal::inherit_hosts(hosts);
    progress::report_to_node();
    // Nodes run as an ordinary user, who could not take a snapshot of other users' files.
    dfs_client::internal::act_as_root();
    if let Err(error) = find_or_create(directory) {
        return Err(Failure::new(format!(
            "{}: {}; mount its disk, or create it for the node's user if there are no saves yet",
            directory.display(),
            error_text(&error)
        )));
    }
    let newest = match &order.task {
        Task::Inspect => {
            if keep.is_none() {
                newest_save(directory)?; // Such a node ignores the notes on an unreadable save.
            }
            let mut newest = inspect(directory, if scrubs { Depth::Scrub } else { Depth::Packs })?;
            let heal = || heal::run(&Store::early_opener(global)?()?, directory);
            newest.notes.needs_healing = heals && heal().is_err();
            newest
        }
        Task::Restore => restore(&Store::early_opener(global)?()?, directory, &order)?,
        Task::Save(previous) | Task::Copy(Needs(previous)) => {
            save(global, directory, &order, previous, keep.unwrap_or(KEEP))?
        }
    };
    if !newest.id.name.is_empty() {
        mark_as_used(directory);
    }
    report(newest.notes);
    progress::print_for_node(&TaskOutput::Done(newest.id));
    Ok(())
}

/// The IDs that the cluster has had, and the state of its saves. Fails if another cluster has
/// replaced the `expected` one.
fn identify(store: &Store, expected: ClusterId) -> Result<(Vec<ClusterId>, SavesState), Failure> {
    let report = store.report().map_err(|error| Failure::status("status", error.status))?;
    if report.cluster != expected || !report.from_leader {
        return Err(Failure::new("the cluster or its leader has changed"));
    }
    let state = report.findings.0.saves.0.unwrap_or_default().state;
    Ok(([report.recovery.lineage, vec![expected]].concat(), state))
}

fn restore(store: &Store, directory: &Path, order: &Order) -> Result<Newest, Failure> {
    let (own, SavesState { is_closed, version, .. }) = identify(store, order.cluster)?;
    if version != order.version {
        return Err(Failure::new("the order to restore is out of date"));
    }
    restore::recover_killed_restore(store)?;
    let newest = newest_save(directory);
    let location = history::location(directory);
    let sources = history::restores(store).map_err(|status| Failure::status("/", status))?;
    if sources.iter().any(|source| is_closed || *source == location) {
        // A restore by hand may have left files out. Start a new series, which keeps the old saves.
        let newest = newest.ok().flatten();
        // In an open cluster, that restore may have read what was beneath this disk's mount point.
        if let Some((name, save)) = newest.as_ref().filter(|_| !is_closed)
            && save.includes.first().is_some_and(|it| !is_own(it, &own) && !it.is_inherited(store))
        {
            mark_as_bypassed(directory, name)?;
        }
        let newest = newest.map(|(name, save)| Newest::of(&name, &save));
        let id = SaveId { series: order.cluster, ..newest.unwrap_or_default().id };
        let warning = Some("may differ from the files that `dfs restore` has put in place".into());
        return Ok(Newest { id, notes: SaveNotes { warning, ..SaveNotes::default() } });
    }
    let Some((name, save)) = newest? else {
        return check_no_save_is_missing(directory).map(|()| Newest::default());
    };
    let mut newest = Newest::of(&name, &save);
    if own.contains(&newest.id.cluster) {
        return Ok(newest);
    }
    if save.left_out > 0 || Repository::open(directory)?.has_better(&save) {
        // Likewise, or the last save that has those files would be pruned.
        newest.id.series = order.cluster;
    }
    if is_closed {
        restore::remove_leftovers(store)?;
    }
    store.client().set_compression(save.compressed);
    let options = restore::Options {
        target: directory,
        save: Some(&name),
        partial: false,
        check: false,
        compress: save.compressed,
        ignores_inodes: true,
    };
    match restore::run(store, None, &options) {
        Ok(_) => Ok(newest),
        Err(failure) if is_closed => Err(advise(failure, directory, &name)),
        Err(failure) => Err(Failure::new(format!(
            "{failure}. To keep this cluster's files instead, run `dfs save {}` once",
            directory.display()
        ))),
    }
}

fn is_own(version: &Version, own: &[ClusterId]) -> bool {
    own.iter().any(|id| id.to_string() == version.cluster)
}

fn mark_as_bypassed(directory: &Path, name: &str) -> Result<(), Failure> {
    let marked = Repository::open(directory)?.mark_as_bypassed(name);
    marked.map_err(|error| Failure::local(directory.display(), &error))
}

/// Whether the cluster has the files of another cluster's save, or else the repository can tell
/// from the next manifest that it does not.
fn is_accounted_for(store: &Store, state: &SavesState, name: &str, save: &Manifest) -> bool {
    let base = state.base.as_deref().unwrap_or_default();
    let is_inherited = |index| Version { cluster: save.cluster.clone(), index }.is_inherited(store);
    let is_in_series = save.series() == state.newest.series.to_string();
    match save.includes.first() {
        _ if name == base => true,
        Some(version) if !is_in_series => is_inherited(version.index),
        Some(_) if !save.copy => is_inherited(0),
        // A copy is ahead of its original, and earlier releases recorded no versions.
        _ => is_in_series && name < base && (save.copy || !save.chunks),
    }
}

fn report(notes: SaveNotes) {
    Level::OWN.on_link(|| progress::print_for_node(&TaskOutput::Notes(Needs(notes))));
}

/// Writes the successor or a copy of `previous`.
fn save(
    global: &Global,
    directory: &Path,
    order: &Order,
    previous: &SaveId,
    keep: u32,
) -> Result<Newest, Failure> {
    let is_copy = matches!(order.task, Task::Copy(_));
    // An unreadable save is a reason to write another.
    let newest = inspect(directory, Depth::Scrub).ok().filter(|it| it.id.cluster.0 != 0);
    let newest = newest.unwrap_or_default();
    let has_previous = newest.id.name == previous.name && !newest.notes.is_damaged;
    if is_copy && (has_previous || newest.id.name > previous.name) {
        return Ok(newest);
    }
    if newest.notes.is_damaged {
        report(newest.notes.clone());
    }
    let cluster = order.cluster;
    let open = Store::early_opener(global)?;
    let mut store = open()?;
    let (own, state) = identify(&store, cluster)?;
    if state.base.is_none() {
        return Err(Failure::new("another save has to be restored first"));
    }
    if !own.contains(&newest.id.cluster) && state.has_missed(&newest.id, &newest.notes) {
        if is_copy || state.came_too_late(&newest.id) {
            return Ok(newest); // The leader has it restored.
        }
        return Err(Failure::new(newest.id.describe_as_missed(&directory.to_string_lossy())));
    }
    // This disk may have been absent while the cluster, or one before it, was restored.
    if !own.contains(&newest.id.cluster)
        && let Ok(Some((name, last))) = newest_save(directory)
        && !last.includes.iter().any(|version| is_own(version, &own))
        && !is_accounted_for(&store, &state, &name, &last)
    {
        mark_as_bypassed(directory, &name)?;
    }
    // The files that are intact must be saved in any case.
    let heal_failure = heal::run(&store, directory).err();
    let series = if previous.series.0 == 0 { cluster } else { previous.series };
    let mut options = create::Options {
        target: directory,
        keep: Some(keep as usize),
        partial: store.report().is_ok_and(|report| health::lost_chunks(&report) > 0),
        every: None,
        allows_empty: true,
        previous: Some(&SaveId { series, ..previous.clone() }),
        live: false,
        is_copy,
    };
    let mut snapshots = 0;
    let mut saved = loop {
        match create::run(&store, &TreePath::root(), &options) {
            // The leader ends the session when writers need the snapshot's space.
            Err(_) if store.is_over() && !options.live => {
                store = open()?;
                identify(&store, cluster)?;
                snapshots += 1;
                options.live = snapshots == SNAPSHOTS_MAX;
            }
            saved => break saved?,
        }
    };
    let unhealed = heal_failure.filter(|_| options.partial);
    let unhealed = unhealed.map(|why| format!("could not be used to put lost data back: {why}"));
    let needs_healing = unhealed.is_some();
    saved.warnings.extend(unhealed);
    let notes = SaveNotes { warning: saved.warning(), is_copy, is_damaged: false, needs_healing };
    Ok(Newest { id: SaveId { name: saved.name, cluster, series }, notes })
}
