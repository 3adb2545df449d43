//! `--save` of `dfs run` and `dfs down`: saves a job's files before its cluster is stopped.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use super::parallel::print_status;
use super::state_dir::{self, Record};
use crate::commands::save::repository::Repository;
use crate::failure::{Failure, error_text};
use crate::host::mounts::{leads_into_cluster, real_path};

/// Makes sure that a job that will be mounted at `point` can be saved into `target`.
pub fn prepare(target: &Path, point: Option<&Path>) -> Result<(), Failure> {
    let is_in_job = point.is_some_and(|point| real_path(target).starts_with(real_path(point)));
    if is_in_job || leads_into_cluster(target) {
        let reason = "would be on a dfs mount, which is in memory; choose a directory on a disk";
        return Err(Failure::new(format!("--save {}: {reason}", target.display())));
    }
    Repository::prepare_ahead(target)
}

/// Saves the job at `directory` into `target`. After a failure, the cluster must keep running.
pub fn run(directory: &Path, target: &Path) -> Result<(), Failure> {
    let record = state_dir::records().into_iter().find(|record| record.job.directory == directory);
    let directory = directory.display();
    let Some(record) = record.filter(|record| !record.nodes.is_empty()) else {
        return Err(Failure::new(format!(
            "nothing was saved or stopped: this machine does not know the nodes of {directory}; \
             run this on one of the job's hosts, or use `dfs save` first"
        )));
    };
    let summary = save(&record, target).map_err(|reason| {
        Failure::new(format!(
            "{reason}. The cluster keeps running; stop it with `dfs down --save DIR {directory}`, \
             or without --save to discard its files"
        ))
    })?;
    summary.lines().for_each(|line| print_status("dfs", line));
    Ok(())
}

/// Explains a `--save` that finds no job, typically because it is repeated. It cannot succeed: a
/// save in `target` may be of an earlier job, and a script would take it for this one's results.
pub fn no_job(place: &str, target: &Path) -> Failure {
    let newest = Repository::open(target).ok().and_then(|saves| saves.saves().ok()?.pop());
    let target = target.display();
    let advice = match newest {
        Some(name) => format!(
            "The newest save in {target} is {name}; if an earlier `dfs down --save` wrote it, the \
             job's files are there"
        ),
        None => format!("No earlier save was found in {target}"),
    };
    Failure::new(format!(
        "nothing was saved: no job is running {place}. {advice}. If the job is still running, run \
         this on one of its hosts"
    ))
}

/// Runs `dfs save` in its own process group, because a job that a signal has ended is saved too.
fn save(record: &Record, target: &Path) -> Result<String, String> {
    let failed = |error| format!("cannot run `dfs save`: {}", error_text(&error));
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(record.nodes.iter().map(|node| format!("--nodes={node}")));
    command.arg("--secret-file").arg(&record.secret_file);
    command.args(["save", "--allow-empty", "--"]).arg(target);
    let output = command.stdin(Stdio::null()).process_group(0).output().map_err(failed)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let line = stderr.lines().last().unwrap_or("`dfs save` was killed");
    Err(line.trim_start_matches("dfs: ").into())
}
