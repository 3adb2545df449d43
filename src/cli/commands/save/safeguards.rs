//! Safety checks for `dfs save`, which writes a backup (a *save*) to a local directory (the
//! *repository*).
//!
//! The command often runs unattended. These checks stop it from writing to the wrong disk, and from
//! writing an incomplete save that `dfs restore` could later pick instead of an older, complete
//! one.

use std::path::Path;

use dfs_proto::status::Status;

use super::format::Manifest;
use super::history::{self, LastSave};
use super::repository::SAVES;
use super::restore::{self, STAGING_PATH};
use super::rules::tasks::Cluster;
use crate::failure::{Failure, network_advice, short_list};
use crate::store::{Store, TreePath};
use crate::tree::staging;

/// Fails if the cluster's save history shows that `path` was saved to the repository `target`, but
/// that repository no longer exists. The backup disk is then probably not mounted, and the new save
/// would end up on the file system that contains the mount point.
///
/// `location` is `target` as the history records it: `host:directory`.
pub(crate) fn check_repository_present(
    store: &Store,
    path: &TreePath,
    target: &Path,
    location: &str,
) -> Result<(), Failure> {
    let saves_dir = target.join(SAVES);
    let past_saves = history::read(store).map_err(|status| Failure::status("/", status))?;
    let is_same_backup =
        |save: &LastSave| save.path == path.absolute().display() && save.target == location;
    if !past_saves.iter().any(is_same_backup) || saves_dir.is_dir() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{}: the last save of {} was stored there but is gone; is the disk mounted? To start \
         over, run `mkdir -p {}`",
        target.display(),
        path.absolute().display(),
        saves_dir.display()
    )))
}

/// Fails while a `dfs restore` is running, so that a half-restored tree does not become the newest
/// save. A restore is detected by its staging directory, [`STAGING_PATH`].
pub(crate) fn check_no_restore(store: &Store) -> Result<(), Failure> {
    let client = store.client();
    let to_failure = |status| Failure::status(STAGING_PATH, status);
    // An unresponsive mount may hold a delegation on the root directory. A normal lookup would then
    // end that mount's session, losing its unflushed changes. `find` avoids this by reading the
    // state that the mount last flushed.
    match client.find(STAGING_PATH.as_bytes()) {
        Err(Status::NotFound) => return Ok(()),
        result => result.map_err(to_failure)?,
    };
    // The staging directory may be left over from a killed restore. If so, this call finishes or
    // discards that restore and removes the directory. If the directory remains, assume that a
    // restore is running.
    staging::remove_abandoned(client, staging::RESTORE.as_bytes()).map_err(to_failure)?;
    match client.find(STAGING_PATH.as_bytes()) {
        Err(Status::NotFound) => Ok(()),
        Err(status) => Err(to_failure(status)),
        Ok(_) => Err(restore::in_progress_error()),
    }
}

/// Fails if any files were unreadable, unless `--partial` was given.
pub(crate) fn check_unreadable(
    path: &TreePath,
    allow_partial: bool,
    unreadable: &[String],
) -> Result<(), Failure> {
    if allow_partial || unreadable.is_empty() {
        return Ok(());
    }
    let cause = network_advice().map(|advice| format!(" ({advice})")).unwrap_or_default();
    Err(Failure::new(format!(
        "{} was not saved, because some files cannot be read{cause}; --partial leaves them out: {}",
        path.display(),
        short_list(unreadable)
    )))
}

/// Decides whether an empty directory may be saved when its previous save came from a different
/// cluster. The caller has checked both conditions. Fails if the previous save contained any files.
///
/// A power failure wipes the in-memory cluster, which restarts empty and with a new ID. Without
/// this check, the next scheduled `dfs save` would record the empty state as the newest save.
pub(crate) fn check_empty_save(
    path: &TreePath,
    target: &Path,
    previous_file_count: u64,
) -> Result<(), Failure> {
    if previous_file_count == 0 {
        return Ok(());
    }
    let target = target.display();
    Err(Failure::new(format!(
        "{} is empty in this new cluster, but its last save has {previous_file_count} files; \
         run `dfs restore {target}` to recover them, or save into another directory",
        path.display()
    )))
}

/// Like [`check_empty_save`], for a scheduled save of a cluster that has some `files` already:
/// applications may have created them since the power failure. Fails if the cluster has fewer files
/// than the `last` save, and was neither restored nor recovered.
pub(crate) fn check_scheduled_save(
    cluster: &Cluster,
    target: &Path,
    last: &Manifest,
    files: u64,
) -> Result<(), Failure> {
    let saved_files = last.top.files.unwrap_or(0);
    let was_recovered = !cluster.report.recovery.lineage.is_empty();
    if files >= saved_files || !cluster.sources.is_empty() || was_recovered {
        return Ok(());
    }
    let target = target.display();
    Err(Failure::new(format!(
        "this new cluster has only {files} of the {saved_files} files of the last save; run `dfs \
         restore {target}` to recover them, or save once without --every to do without them"
    )))
}
