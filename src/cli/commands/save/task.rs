//! The child process in which a node with `--saves` inspects its directory, restores or saves.
//! Every task is safe to repeat, also after it was killed.

use std::path::Path;

use dfs_proto::health;
use dfs_proto::level::Level;
use dfs_proto::types::ClusterId;
use dfs_proto::wire::saves::{
    Order, SETTINGS_VARIABLE, SaveId, SaveNotes, Task, TaskOutput, TaskSettings,
};
use nix::sys::prctl;
use nix::sys::signal::Signal;

use super::directory::{
    Depth, advise, check_no_save_is_missing, find_or_create, inspect, mark_as_used, newest_save,
};
use super::disk::Disk;
use super::repository::Repository;
use super::rules::tasks::{Cluster, Newest, RestorePlan, SavePlan};
use super::rules::{Listing, UNRESTORED};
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
pub(crate) fn run(global: &Global, directory: &Path, order: &str) -> Result<(), Failure> {
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    let mismatch = |_| Failure::new("dfs and dfs-node are of different releases");
    let order: Order = Level::OWN.on_link(|| serde_json::from_str(order)).map_err(mismatch)?;
    let settings = std::env::var(SETTINGS_VARIABLE).unwrap_or("{}".into());
    let TaskSettings { keep, scrubs, heals, hosts } =
        serde_json::from_str(&settings).map_err(mismatch)?;
    dfs_runtime::net::resolver::inherit_hosts(hosts);
    progress::report_to_node();
    // Nodes run as an ordinary user, who could not take a snapshot of other users' files.
    dfs_client::blocking::act_as_root();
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
        Task::Restore => {
            let store = Store::early_opener(global)?()?;
            store.check_level()?;
            restore(&store, directory, &order)?
        }
        Task::Save(previous) | Task::Copy(previous) => {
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

/// Fails if another cluster has replaced the `expected` one.
fn identify(store: &Store, expected: ClusterId) -> Result<Cluster, Failure> {
    let cluster = history::cluster(store)?;
    if cluster.report.cluster != expected || !cluster.report.from_leader {
        return Err(Failure::new("the cluster or its leader has changed"));
    }
    Ok(cluster)
}

fn restore(store: &Store, directory: &Path, order: &Order) -> Result<Newest, Failure> {
    identify(store, order.cluster)?;
    // The history is final only once no other restore is running.
    restore::recover_killed_restore(store)?;
    let found = newest_save(directory);
    let readable = found.as_ref().ok().and_then(Option::as_ref);
    let location = history::location(directory);
    let plan = identify(store, order.cluster)?.plan_restore(order, &location, readable);
    tracing::debug!(?plan, "planned the restore");
    let (newest, is_closed) = match plan {
        RestorePlan::OrderIsOutdated => {
            return Err(Failure::new("the order to restore is out of date"));
        }
        RestorePlan::NoSave => {
            found?;
            return check_no_save_is_missing(directory).map(|()| Newest::default());
        }
        RestorePlan::RestoredByHand { newest, is_passed_over: true } => {
            return mark_as_unrestored(directory, &newest.id.name).map(|()| newest);
        }
        RestorePlan::RestoredByHand { newest, .. } | RestorePlan::OwnSave(newest) => {
            return Ok(newest);
        }
        RestorePlan::Restore { newest, is_closed } => (newest, is_closed),
    };
    let (name, save) = found?.expect("the plan is to restore it");
    if is_closed {
        restore::remove_leftovers(store)?;
    }
    store.client().set_compression(save.compressed);
    let options = restore::Options {
        target: directory,
        save: Some(&name),
        to: None,
        partial: false,
        check: false,
        compress: save.compressed,
        is_automatic: true,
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

fn mark_as_unrestored(directory: &Path, name: &str) -> Result<(), Failure> {
    let marked = Repository::open(directory)?.set_aside(&Disk::new(|_| Ok(())), name, UNRESTORED);
    marked.map_err(|error| Failure::local(directory.display(), &error))
}

fn report(notes: SaveNotes) {
    Level::OWN.on_link(|| progress::print_for_node(&TaskOutput::Notes(notes)));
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
    let newest = inspect(directory, Depth::Scrub).unwrap_or_default();
    if newest.fulfills(&order.task) {
        return Ok(newest);
    }
    if newest.notes.is_damaged {
        report(newest.notes.clone());
    }
    let cluster = order.cluster;
    let open = Store::early_opener(global)?;
    let mut store = open()?;
    store.check_level()?;
    let failed = |error| Failure::local(directory.display(), &error);
    let listing = match newest.id.name.is_empty() {
        true => Listing::default(),
        false => Repository::open(directory)?.list(b"").map_err(failed)?,
    };
    let plan = identify(&store, cluster)?.plan_save(&order.task, previous, &newest, &listing);
    tracing::debug!(?plan, "planned the save");
    let series = match plan {
        SavePlan::AwaitRestore => {
            return Err(Failure::new("another save has to be restored first"));
        }
        SavePlan::ReportMissed => return Ok(newest),
        SavePlan::RefuseToBuryMissed => {
            return Err(Failure::new(newest.id.describe_as_missed(&directory.to_string_lossy())));
        }
        SavePlan::Write { passed_over, series } => {
            passed_over.iter().try_for_each(|name| mark_as_unrestored(directory, name))?;
            series
        }
    };
    // The files that are intact must be saved in any case.
    let heal_failure = heal::run(&store, directory).err();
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
    if saved.is_overtaken {
        return inspect(directory, Depth::Packs);
    }
    let unhealed = heal_failure.filter(|_| options.partial);
    let unhealed = unhealed.map(|why| format!("could not be used to put lost data back: {why}"));
    let needs_healing = unhealed.is_some();
    saved.warnings.extend(unhealed);
    let notes = SaveNotes { warning: saved.warning(), is_copy, is_damaged: false, needs_healing };
    Ok(Newest { id: SaveId { name: saved.name, cluster, series }, notes })
}
