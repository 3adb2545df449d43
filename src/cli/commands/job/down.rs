//! `dfs down`: stops a job, the temporary cluster that `dfs up` started on a set of hosts. Each
//! host stores a [`Record`] with the job's host list, so the command can be run from any of them.

use std::path::PathBuf;

use dfs_runtime::discovery::mounted::working_mount;
use dfs_runtime::job_secret::inherited_job;

use super::allocation;
use super::parallel::print_status;
use super::protocol::JobSpec;
use super::save;
use super::ssh::Ssh;
use super::state_dir::{self, Record};
use super::stop::stop;
use crate::args::job::{Down, absolute};
use crate::failure::Failure;
use crate::host::mounts::is_mounted;

pub(crate) fn run(options: &Down) -> Result<(), Failure> {
    let records = state_dir::records();
    let directory = match &options.directory {
        Some(directory) => Some(absolute(directory)?),
        None => default_job_directory(&records)?,
    };
    let Some(directory) = directory else {
        if state_dir::running_job_ids().next().is_some() {
            let message = "a job is running, but its record is missing; specify --hosts and DIR";
            return Err(Failure::new(message));
        }
        if let Some(target) = &options.save {
            return Err(save::no_job("here", target));
        }
        print_status(
            "dfs",
            "no job is running here; to stop one on other hosts, specify --hosts and DIR",
        );
        return Ok(());
    };

    let record = records.iter().find(|record| record.job.directory == directory);
    let record = record.or_else(|| {
        let resolved = directory.canonicalize().ok()?;
        records.iter().find(|record| record.point == resolved)
    });
    let directory = record.map_or(directory, |record| record.job.directory.clone());
    let mount_point = directory.display().to_string();
    let is_in_use = || {
        let job_id = state_dir::job_id(&directory);
        is_mounted(&directory) || state_dir::running_job_ids().any(|id| id == job_id)
    };

    if let Some(target) = options.save.as_ref().filter(|_| record.is_none() && !is_in_use()) {
        return Err(save::no_job(&format!("at {mount_point} on this machine"), target));
    }

    let has_explicit_hosts = !options.hosts.hosts.is_empty() || options.hosts.hosts_file.is_some();
    let hosts = match record.filter(|_| !has_explicit_hosts) {
        Some(record) => record.remote_hosts(),
        None => allocation::hosts(&options.hosts)?.unwrap_or_default(),
    };
    let ssh = match record.filter(|_| options.hosts.ssh.is_none()) {
        Some(record) => record.job.ssh.clone(),
        None => Ssh::new(options.hosts.ssh(), &directory),
    };
    if record.is_none() && hosts.is_empty() {
        if is_in_use() {
            return Err(Failure::new(format!(
                "{mount_point} is in use, but has no job record; specify the job's hosts with \
                 --hosts, or use `dfs umount` if it is not a job"
            )));
        }
        let hint = match records.first() {
            None => "to stop it on other hosts, add --hosts".to_string(),
            Some(other) => format!("did you mean {}?", other.job.directory.display()),
        };
        print_status("dfs", &format!("no job is running at {mount_point} on this machine; {hint}"));
        return Ok(());
    }

    let job = JobSpec { directory, hosts, ssh, no_mount: record.is_some_and(|it| it.job.no_mount) };
    if let Some(target) = &options.save {
        save::run(&job, target)?;
    }
    let stopped = stop(&job, &record.map(Record::remote_hosts).unwrap_or_default())?;
    match stopped.cleanup {
        Ok(()) if stopped.has_leftovers => {
            print_status("dfs", &format!("stopped the cluster at {mount_point}"))
        }
        Ok(()) => {
            print_status("dfs", &format!("stopped the cluster at {mount_point} and cleaned up"))
        }
        Err(failure) if stopped.verdict.is_ok() => return Err(failure),
        Err(failure) => print_status("dfs", &failure.to_string()),
    }
    stopped.verdict
}

/// Returns the mount point of the job in the environment, or else of the only job on this machine.
/// `None` if there is no job. Fails if the choice is ambiguous.
fn default_job_directory(records: &[Record]) -> Result<Option<PathBuf>, Failure> {
    let is_inherited = |it: &&Record| inherited_job() == Some(state_dir::job_id(&it.job.directory));
    // In another mount, the user may mean that one.
    if let Some(record) = records.iter().find(is_inherited)
        && working_mount().is_ok_and(|mount| mount.is_none_or(|it| it.point == record.point))
    {
        return Ok(Some(record.job.directory.clone()));
    }
    let mut directories = records.iter().map(|record| &record.job.directory);
    let first = directories.next().cloned();
    if directories.next().is_none() {
        return Ok(first);
    }
    let directories = records.iter().map(|record| record.job.directory.display().to_string());
    let directories: Vec<String> = directories.collect();
    Err(Failure::Usage(format!(
        "several jobs are running; specify one of: {}",
        directories.join(", ")
    )))
}
