//! `--save` of `dfs run` and `dfs down`: saves a job's files before its cluster is stopped.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use dfs_client::Client;
use dfs_proto::wire::mount_risks::MountState;
use dfs_runtime::timeout::Timeout;

use super::mapped_stores;
use super::parallel::print_status;
use super::protocol::JobSpec;
use super::state_dir::{self, Record};
use crate::commands::mount_risks::{self, SilentMounts};
use crate::commands::save::report::PARTIAL_LINE;
use crate::commands::save::repository::Repository;
use crate::failure::{Failure, error_text};
use crate::host::mounts::{leads_into_cluster, real_path};
use crate::{interrupt, store};

/// How many saves may turn out partial, while mounts come and go.
const ATTEMPTS_MAX: u32 = 5;
/// A command in a message names this many nodes, of which one has to answer.
const NAMED_NODES_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Makes sure that a job that will be mounted at `point` can be saved into `target`.
pub(crate) fn prepare(target: &Path, point: Option<&Path>) -> Result<(), Failure> {
    let is_in_job = point.is_some_and(|point| real_path(target).starts_with(real_path(point)));
    if is_in_job || leads_into_cluster(target) {
        let reason = "would be on a dfs mount, which is in memory; choose a directory on a disk";
        return Err(Failure::new(format!("--save {}: {reason}", target.display())));
    }
    Repository::prepare_ahead(target)
}

/// Saves the job into `target`. After a failure, the cluster must keep running.
pub(crate) fn run(job: &JobSpec, target: &Path) -> Result<(), Failure> {
    let record =
        state_dir::records().into_iter().find(|record| record.job.directory == job.directory);
    let directory = job.directory.display();
    let Some(record) = record.filter(|record| !record.nodes.is_empty()) else {
        return Err(Failure::new(format!(
            "nothing was saved or stopped: this machine does not know the nodes of {directory}; \
             run this on one of the job's hosts, or use `dfs save` first"
        )));
    };

    save_completely(job, &record, target).map_err(|reason| {
        Failure::new(format!(
            "{reason}. The cluster keeps running; stop it with `dfs down --save DIR {directory}`, \
             or without --save to discard its files"
        ))
    })
}

/// Saves until no mount's changes are missing. It saves before it waits for one, because a
/// scheduler may kill the job at any time now.
fn save_completely(job: &JobSpec, record: &Record, target: &Path) -> Result<(), String> {
    let client = record.connect().map_err(|why| format!("cannot save: {why}"))?;
    let mut is_written_back = false;

    for _ in 0..ATTEMPTS_MAX {
        let may_lack_stores = !is_written_back && may_have_mapped_stores(&client)?;
        let summary = save(record, target)?;
        summary.lines().for_each(|line| print_status("dfs", line));

        let missing = if summary.lines().any(|line| line == PARTIAL_LINE) {
            await_silent_mounts(&client)
        } else if may_lack_stores {
            is_written_back = true;
            mapped_stores::write_back_everywhere(job, &client)
        } else {
            return Ok(());
        };
        if let Some(names) = missing.map_err(|why| format!("the save is partial ({why})"))? {
            let nodes = store::list(&record.nodes[..record.nodes.len().min(NAMED_NODES_MAX)]);
            return Err(format!(
                "the save is partial, because the mount on {names} does not respond; bring it \
                 back, or give up its unsynced changes with `dfs --nodes {nodes} --secret-file {} \
                 evict CLIENT`",
                record.secret_file.display()
            ));
        }
    }
    Err("the save is partial, because mounts keep failing to respond".into())
}

fn may_have_mapped_stores(client: &Client) -> Result<bool, String> {
    let may_map = |state| matches!(state, MountState::Mapping | MountState::Silent { .. });
    match mount_risks::list(client) {
        Ok(mounts) => Ok(mounts.iter().any(|mount| may_map(mount.state))),
        Err(status) => Err(format!("cannot save: {status}")),
    }
}

/// Waits until another save is worthwhile, or else returns the names of the mounts whose grace
/// period is over. Unlike a read, this revokes nothing, so a later save can still be complete.
fn await_silent_mounts(client: &Client) -> Result<Option<String>, Failure> {
    let silent_mounts = || {
        let mounts = mount_risks::list(client).map(|mounts| SilentMounts::among(&mounts));
        mounts.map_err(|status| Failure::status("cannot wait for silent mounts", status))
    };
    let Some(SilentMounts { names, seconds_left }) = silent_mounts()? else { return Ok(None) };
    if seconds_left == 0 {
        return Ok(Some(names));
    }

    print_status("dfs", &format!("waiting up to {seconds_left} s for the mount on {names}"));
    let mut timeout = Timeout::new(Duration::from_secs(seconds_left)).with_step(2 * POLL_INTERVAL);
    while silent_mounts()?.is_some_and(|it| it.seconds_left > 0) && !timeout.is_over() {
        interrupt::pause(POLL_INTERVAL)?;
    }
    Ok(None)
}

/// Explains a `--save` that finds no job, typically because it is repeated. It cannot succeed: a
/// save in `target` may be of an earlier job, and a script would take it for this one's results.
pub(crate) fn no_job(place: &str, target: &Path) -> Failure {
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
