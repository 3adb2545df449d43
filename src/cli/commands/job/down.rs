//! `dfs down`: stops a job, the temporary cluster that `dfs up` started on a set of hosts. Each
//! host stores a [`Record`] with the job's host list, so the command can be run from any of them.
//!
//! The command starts a [helper process](super::helper) on each host. First, all helpers flush and
//! stop their mounts, which needs running nodes. Then they kill the nodes and remove the job's
//! files. A helper skips anything that is already gone, so the command is idempotent and also works
//! after a partial start. It succeeds only if every host confirms that nothing is left.

use std::path::{Path, PathBuf};

use dfs_runtime::internal::{inherited_job, working_mount};

use super::allocation;
use super::binaries::{Binaries, Purpose};
use super::hosts::Host;
use super::network;
use super::parallel::{CONNECTIONS_MAX, UNLIMITED, parallel, print_status};
use super::protocol::{Job, Reply, Request};
use super::save;
use super::session::{Session, Setup};
use super::ssh::Ssh;
use super::state_dir::{self, Record};
use crate::args::job::{Down, absolute};
use crate::failure::Failure;
use crate::host::identity;
use crate::host::mounts::is_mounted;
use crate::interrupt;

/// The name used in messages for the local helper, which is started without ssh.
pub const THIS_MACHINE: &str = "this machine";

/// How a job has ended.
pub struct Stopped {
    /// The hosts whose mounts have lost changes, or could not confirm that they have not.
    pub incomplete_hosts: Vec<String>,
    /// The error lists the hosts where something may be left.
    pub cleanup: Result<(), Failure>,
}

pub fn run(options: &Down) -> Result<(), Failure> {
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
    if let Some(target) = &options.save {
        if record.is_none() && !is_in_use() {
            return Err(save::no_job(&format!("at {mount_point} on this machine"), target));
        }
        save::run(&directory, target)?;
    }
    let has_explicit_hosts = !options.hosts.hosts.is_empty() || options.hosts.hosts_file.is_some();
    let hosts = match record.filter(|_| !has_explicit_hosts) {
        Some(record) => remote_hosts(record),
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
    stop(&Job { directory, hosts, ssh }, &record.map(remote_hosts).unwrap_or_default())?.cleanup?;
    print_status("dfs", &format!("stopped the cluster at {mount_point} and cleaned up"));
    Ok(())
}

/// Stops a job that was started from this machine.
pub fn stop_started_job(job: &Job) -> Result<Stopped, Failure> {
    let record = state_dir::records().into_iter().find(|record| record.job == *job);
    let hosts = record.as_ref().map_or(job.hosts.clone(), remote_hosts);
    stop(&Job { hosts, ..job.clone() }, &[])
}

/// Returns the job's hosts except the local one, which needs no ssh.
fn remote_hosts(record: &Record) -> Vec<Host> {
    let local_index = record.own;
    let hosts = record.job.hosts.iter().enumerate();
    hosts.filter(|(index, _)| Some(*index) != local_index).map(|(_, host)| host.clone()).collect()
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

/// Stops the cluster on the job's hosts and on this machine.
///
/// `recorded` has the remote hosts as `dfs up` knew them. They are contacted too, so that an
/// incomplete `--hosts` leaves nothing running.
fn stop(job: &Job, recorded: &[Host]) -> Result<Stopped, Failure> {
    // Finish the teardown even after Ctrl-C or another signal. It takes only seconds, and stopping
    // halfway could leave processes running on other hosts.
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let setup = Setup {
        ssh: job.ssh.clone(),
        binaries: Binaries::local().map_err(Failure::new)?,
        job_id: state_dir::job_id(&job.directory),
        purpose: Purpose::Down,
    };
    let unlisted = recorded.iter().filter(|host| !job.hosts.contains(host));
    // `None` stands for the local helper.
    let hosts = job.hosts.iter().chain(unlisted.clone()).map(Some).chain([None]);
    let open_results = parallel(hosts, CONNECTIONS_MAX, |host| {
        let name = host.map_or(THIS_MACHINE.to_string(), Host::to_string);
        (host, name, Session::open(host, &setup, || {}))
    });
    // The host list may include this machine. That entry is contacted over ssh like any other,
    // because an ssh login may see a different `/tmp`, and so different job files. If that
    // connection fails, the error is ignored, because the local helper cleans up this machine.
    let local_name = identity::host_name();
    let is_local = |host: Option<&Host>| {
        host.is_some_and(|host| host.is_local(&local_name, network::resolves_to_local))
    };
    let mut failures = Vec::new();
    let mut sessions: Vec<(String, Session)> = Vec::new();
    for (host, name, session) in open_results {
        match session {
            Ok(Some(session)) => {
                // Keep one session per machine, even if it was reached under several names.
                let machine = &session.greeting.machine;
                if sessions.iter().any(|(_, other)| other.greeting.machine == *machine) {
                    let _ = session.close();
                } else {
                    sessions.push((name, session));
                }
            }
            Ok(None) => {} // The job does not exist on this host.
            Err(_) if is_local(host) => {}
            Err(message) => failures.push((name, message)),
        }
    }
    // `--hosts` may name the recorded hosts differently. If every recorded host and this machine
    // reported the job's record, all hosts were reached under some name. In that case, ignore
    // connection failures for names that are not in `--hosts`.
    let found = sessions.iter().filter(|(_, session)| session.greeting.has_record).count();
    if found > recorded.len() {
        failures.retain(|(name, _)| !unlisted.clone().any(|host| host.to_string() == *name));
    }

    let unmount = Request::Unmount { directory: job.directory.clone() };
    let losses =
        parallel(&mut sessions, UNLIMITED, |(name, session)| match session.request(&unmount) {
            Ok(Reply::LostChanges(message)) | Err(message) => {
                print_status(name, &message);
                Some(name.clone())
            }
            Ok(_) => None,
        });
    let unreachable = failures.iter().map(|(name, _)| name.clone());
    let incomplete_hosts = unreachable.chain(losses.into_iter().flatten()).collect();

    // Closing a session makes its helper kill the node and remove the job's files.
    let close_results = parallel(sessions, UNLIMITED, |(name, session)| (name, session.close()));
    failures
        .extend(close_results.into_iter().filter_map(|(name, result)| Some((name, result.err()?))));
    Ok(Stopped { incomplete_hosts, cleanup: report_failures(&failures, job) })
}

/// Prints each `(host name, error message)` pair, and fails if there are any.
fn report_failures(failures: &[(String, String)], job: &Job) -> Result<(), Failure> {
    if failures.is_empty() {
        return Ok(());
    }
    failures.iter().for_each(|(name, message)| print_status(name, message));
    let names: Vec<&str> = failures.iter().map(|(name, _)| name.as_str()).collect();
    Err(Failure::new(cleanup_hint(&names, &job.ssh.words, &job.directory)))
}

/// Returns advice on how to finish the cleanup on these hosts.
pub fn cleanup_hint(names: &[&str], ssh: &[String], directory: &Path) -> String {
    let remote_hosts: Vec<&str> =
        names.iter().copied().filter(|name| *name != THIS_MACHINE).collect();
    let mut options = match remote_hosts.is_empty() {
        true => String::new(),
        false => format!("--hosts {} ", remote_hosts.join(",")),
    };
    if ssh != ["ssh"] {
        let command = shlex::try_join(ssh.iter().map(String::as_str)).unwrap_or_default();
        options += &format!("--ssh {} ", shlex::try_quote(&command).unwrap_or_default());
    }
    let names = names.join(", ");
    let mount_point = directory.display();
    format!(
        "cleanup may be incomplete on {names}; once reachable, run: dfs down {options}{mount_point}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_hint_omits_local_machine() {
        let hint_ends_with = |names: &[&str], suffix: &str| {
            cleanup_hint(names, &["ssh".into()], Path::new("/x")).ends_with(suffix)
        };
        assert!(hint_ends_with(&["a", THIS_MACHINE, "b"], ": dfs down --hosts a,b /x"));
        assert!(hint_ends_with(&[THIS_MACHINE], ": dfs down /x"));
    }
}
