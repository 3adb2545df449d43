//! The child process in which a node with `--saves` inspects its directory, restores or saves.
//! Every task is safe to repeat, also after it was killed.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use dfs_proto::health::{self, Code};
use dfs_proto::types::ClusterId;
use dfs_proto::wire::internal::saves::{Order, SaveId, Task, TaskOutput};
use nix::sys::prctl;
use nix::sys::signal::Signal;

use super::format::Manifest;
use super::repository::{Repository, SAVES};
use super::{create, history, restore};
use crate::args::Global;
use crate::failure::{Failure, error_text};
use crate::output::progress;
use crate::store::{Store, TreePath};

/// The number of saves that a series keeps.
const KEEP: usize = 6;

/// Runs the task in `order`, which is JSON.
pub fn run(global: &Global, directory: &Path, order: &str) -> Result<(), Failure> {
    let _ = prctl::set_pdeathsig(Signal::SIGKILL);
    let order: Order = serde_json::from_str(order)
        .map_err(|_| Failure::new("dfs and dfs-node are of different releases"))?;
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
        Task::Inspect => id_of(newest_save(directory)?.as_ref()),
        Task::Restore => restore(&Store::open_early(global)?, directory, order.cluster)?,
        Task::Save(previous) => save(&Store::open(global)?, directory, order.cluster, previous)?,
    };
    progress::print_for_node(&TaskOutput::Done(newest));
    Ok(())
}

/// Creates the directory on a first start, but not if it may be unreachable: a marker beside it
/// shows that it has existed, and an empty parent may be the mount point of an unmounted disk.
fn find_or_create(directory: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (directory.parent(), directory.file_name()) else {
        return fs::read_dir(directory).map(drop);
    };
    let marker = parent.join(format!(".{}.dfs-saves", name.display()));
    if !directory.try_exists()? && !marker.try_exists()? {
        let is_mounted = fs::metadata(parent)?.dev() != fs::metadata(parent.join(".."))?.dev();
        if is_mounted || fs::read_dir(parent)?.next().is_some() {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
    }
    fs::read_dir(directory)?;
    // Without write access to the parent, this process cannot create the directory either.
    let _ = File::create_new(marker);
    Ok(())
}

/// The name and manifest of the newest save of the whole tree. Fails rather than pass over a save
/// that it cannot read.
fn newest_save(directory: &Path) -> Result<Option<(String, Manifest)>, Failure> {
    if Repository::is_unused(directory)? {
        return Ok(None);
    }
    let repository = Repository::open(directory)?;
    let failed = |error| Failure::local(directory.join(SAVES).display(), &error);
    for name in repository.saves().map_err(failed)?.into_iter().rev() {
        let save = repository.read(&name).map_err(|failure| advise(failure, directory, &name))?;
        if save.path().map_err(Failure::new)?.is_empty() {
            return Ok(Some((name, save)));
        }
    }
    Ok(None)
}

/// Fails if the directory has saved data but no save to restore it from. Starting empty would let
/// the next save prune that data.
fn check_no_save_is_missing(directory: &Path) -> Result<(), Failure> {
    if Repository::is_unused(directory)? {
        return Ok(());
    }
    let repository = Repository::open(directory)?;
    let failed = |error| Failure::local(directory.display(), &error);
    let has_packs = fs::read_dir(repository.packs_path()).map_err(failed)?.next().is_some();
    if !has_packs || !repository.saves().map_err(failed)?.is_empty() {
        return Ok(());
    }
    let directory = directory.display();
    Err(Failure::new(format!(
        "{directory} has saved data, but {directory}/{SAVES} has no save under its original name. \
         Put one back, or run `dfs restore {directory} --save NAME`; to start empty, move \
         everything out of {directory}"
    )))
}

fn id_of(save: Option<&(String, Manifest)>) -> SaveId {
    let id = |text| ClusterId(u128::from_str_radix(text, 16).unwrap_or(0));
    save.map_or(SaveId::default(), |(name, save)| SaveId {
        name: name.clone(),
        cluster: id(&save.cluster),
        series: id(save.series()),
    })
}

fn advise(failure: Failure, directory: &Path, name: &str) -> Failure {
    let directory = directory.display();
    Failure::new(format!(
        "{failure}. To do without this save, move {directory}/{SAVES}/{name} elsewhere, and the \
         one before is used; or run `dfs restore {directory}` with options of your choice"
    ))
}

/// The IDs that the cluster has had, and whether it is closed to clients. Fails if another cluster
/// has replaced the `expected` one.
fn identify(store: &Store, expected: ClusterId) -> Result<(Vec<ClusterId>, bool), Failure> {
    let report = store.report().map_err(|error| Failure::status("status", error.status))?;
    if report.cluster != expected || !report.from_leader {
        return Err(Failure::new("the cluster or its leader has changed"));
    }
    let is_closed = report.findings.0.saves.0.is_some_and(|saves| saves.state.is_closed);
    Ok(([report.recovery.lineage, vec![expected]].concat(), is_closed))
}

fn restore(store: &Store, directory: &Path, cluster: ClusterId) -> Result<SaveId, Failure> {
    let (own, is_closed) = identify(store, cluster)?;
    restore::recover_killed_restore(store)?;
    let newest = newest_save(directory);
    let location = history::location(directory);
    let sources = history::restores(store).map_err(|status| Failure::status("/", status))?;
    if sources.iter().any(|source| is_closed || *source == location) {
        // A restore by hand may have left files out. Start a new series, which keeps the old saves.
        return Ok(SaveId { series: cluster, ..id_of(newest.ok().flatten().as_ref()) });
    }
    let newest = newest?;
    if newest.is_none() {
        check_no_save_is_missing(directory)?;
    }
    let id = id_of(newest.as_ref());
    let Some((name, save)) = newest.filter(|_| !own.contains(&id.cluster)) else { return Ok(id) };
    if is_closed {
        restore::remove_leftovers(store)?;
    }
    dfs_client::internal::stop_inlining(store.client());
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
        Ok(_) => Ok(id),
        Err(failure) if is_closed => Err(advise(failure, directory, &name)),
        Err(failure) => Err(Failure::new(format!("{failure}. {}", adoption_advice(directory)))),
    }
}

fn adoption_advice(directory: &Path) -> String {
    format!("To keep this cluster's files instead, run `dfs save {}` once", directory.display())
}

fn save(
    store: &Store,
    directory: &Path,
    cluster: ClusterId,
    previous: &SaveId,
) -> Result<SaveId, Failure> {
    let (own, _) = identify(store, cluster)?;
    // A damaged save is a reason to write another.
    let newest = id_of(newest_save(directory).ok().flatten().as_ref());
    if newest.name > previous.name && !own.contains(&newest.cluster) {
        return Err(Failure::new(format!(
            "another cluster has written save {}; give each cluster its own directory. {}",
            newest.name,
            adoption_advice(directory)
        )));
    }
    let series = if previous.series.0 == 0 { cluster } else { previous.series };
    let options = create::Options {
        target: directory,
        keep: Some(KEEP),
        // Data that may be gone for good must not keep all other files from being saved.
        partial: store.report().is_ok_and(|report| {
            health::problems(&report, None).iter().any(|problem| problem.code == Code::DataLost)
        }),
        every: None,
        allows_empty: true,
        live: false,
        is_copy: false,
        previous: Some(&SaveId { series, ..previous.clone() }),
    };
    let saved = create::run(store, &TreePath::root(), &options)?;
    Ok(SaveId { name: saved.name, cluster, series })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_created_only_on_a_first_start() {
        let disk = tempfile::tempdir().unwrap();
        let directory = disk.path().join("saves");
        assert!(find_or_create(&directory).is_err(), "the disk may not be mounted");
        fs::write(disk.path().join("other"), "").unwrap();
        assert!(find_or_create(&directory.join("below")).is_err());
        find_or_create(&directory).unwrap();
        fs::remove_dir(&directory).unwrap();
        assert!(find_or_create(&directory).is_err(), "it has disappeared");
        fs::create_dir(&directory).unwrap();
        find_or_create(&directory).unwrap();
    }
}
