//! Stops a job, for `dfs down` and `dfs run`.
//!
//! The coordinator starts a [helper process](super::helper) on each host. First, all helpers flush
//! and stop their mounts, and one asks the cluster for its part of the [verdict](super::verdict).
//! Both need running nodes. Then they kill the nodes and remove the job's files. A helper skips
//! anything that is already gone, so this is idempotent and also works after a partial start.

use std::path::Path;

use dfs_proto::wire::mount_risks::MountAtRisk;

use super::connections::{Connections, THIS_MACHINE};
use super::hosts::Host;
use super::parallel::{UNLIMITED, parallel, print_status};
use super::protocol::{JobSpec, MountEnd, Reply, Request};
use super::state_dir::{self, Record};
use super::verdict::{HostReport, hosts_with_losses};
use crate::failure::Failure;
use crate::interrupt;
use crate::output::warn;

/// How a job has ended.
pub(crate) struct Stopped {
    /// The error names the hosts whose changes may be lost.
    pub verdict: Result<(), Failure>,
    /// The error names the hosts where the job may still be running.
    pub cleanup: Result<(), Failure>,
    /// Whether some hosts could not be reached to remove its files.
    pub has_leftovers: bool,
}

/// Removes this machine, which needs no ssh, from the hosts of a job that it has started.
pub(crate) fn without_local_host(job: JobSpec) -> JobSpec {
    let record = state_dir::records().into_iter().find(|record| record.job == job);
    JobSpec { hosts: record.as_ref().map_or(job.hosts, Record::remote_hosts), ..job }
}

/// Stops the cluster on the job's hosts and on this machine.
///
/// `recorded` has the remote hosts as `dfs up` knew them. They are contacted too, so that an
/// incomplete `--hosts` leaves nothing running.
pub(crate) fn stop(job: &JobSpec, recorded: &[Host]) -> Result<Stopped, Failure> {
    // Finish the teardown even after Ctrl-C or another signal. It takes only seconds, and stopping
    // halfway could leave processes running on other hosts.
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;

    let mut hosts = Connections::open(job, recorded)?;
    let reports = unmount(&mut hosts, job);
    let at_risk = audit(&mut hosts);
    let verdict = judge(&reports, at_risk.as_deref().map_err(String::as_str));

    // Hosts that only ssh cannot reach get the order to stop through the cluster.
    let has_unreachable = !hosts.unreachable.is_empty();
    if has_unreachable && at_risk.is_ok() && hosts.ask_cluster(&Request::Shutdown).is_ok() {
        let names = std::mem::take(&mut hosts.unreachable);
        warn(cleanup_hint(&names, &job.ssh.words, &job.directory));
    }

    // A mount that the job has not started would take killed nodes for an outage, and wait.
    if !has_unreachable && at_risk.is_ok() {
        let _ = hosts.ask_cluster(&Request::ShutdownIfUsed);
    }
    Ok(Stopped { verdict, cleanup: close(hosts, job), has_leftovers: has_unreachable })
}

/// Stops the mounts, and returns a report for each host that may have had one.
fn unmount(hosts: &mut Connections, job: &JobSpec) -> Vec<HostReport> {
    let request = Request::Unmount { directory: job.directory.clone() };
    let mut reports = parallel(&mut hosts.connected, UNLIMITED, |(name, session)| {
        let end = match session.request(&request).inspect_err(|why| print_status(name, why)) {
            // This machine need not have been one of the hosts.
            Ok(Reply::Unmounted(MountEnd::Missing))
                if name == THIS_MACHINE && !session.greeting.has_record =>
            {
                MountEnd::NotMounted
            }
            Ok(Reply::Unmounted(end)) => end,
            _ => MountEnd::Unknown,
        };
        let host_name = session.greeting.name.clone();
        // A job's log is often read elsewhere.
        let name = if name == THIS_MACHINE { host_name.clone() } else { name.clone() };
        HostReport { name, host_name: Some(host_name), end }
    });
    if job.no_mount {
        return Vec::new();
    }

    let absent = |name: &String, end| HostReport { name: name.clone(), host_name: None, end };
    reports.extend(hosts.without_job.iter().map(|name| absent(name, MountEnd::Missing)));
    reports.extend(hosts.unreachable.iter().map(|name| absent(name, MountEnd::Unknown)));
    if !hosts.is_job_running() {
        // The job has ended before, and this only removes what it has left behind.
        reports.retain(|host| host.end != MountEnd::Missing);
    }
    reports
}

fn audit(hosts: &mut Connections) -> Result<Vec<MountAtRisk>, String> {
    match hosts.ask_cluster(&Request::Audit)? {
        Reply::AtRisk(mounts) => Ok(mounts),
        other => Err(format!("unexpected reply {other:?}")),
    }
}

/// Closing a session makes its helper kill the node and remove the job's files.
fn close(hosts: Connections, job: &JobSpec) -> Result<(), Failure> {
    let results = parallel(hosts.connected, UNLIMITED, |(name, it)| (name, it.close()));

    let mut unconfirmed = hosts.unreachable;
    for (name, result) in results {
        if let Err(message) = result {
            print_status(&name, &message);
            unconfirmed.push(name);
        }
    }
    if unconfirmed.is_empty() {
        return Ok(());
    }
    Err(Failure::new(cleanup_hint(&unconfirmed, &job.ssh.words, &job.directory)))
}

/// Prints what has happened to the mounts, and fails if changes may be lost.
fn judge(reports: &[HostReport], at_risk: Result<&[MountAtRisk], &str>) -> Result<(), Failure> {
    for host in reports {
        let event = match host.end {
            MountEnd::LostChanges => "the mount has lost changes that were not synced",
            MountEnd::Died => "the mount process has died",
            MountEnd::Missing => "the job is not running there; the host may have rebooted",
            MountEnd::Flushed { .. } | MountEnd::NotMounted | MountEnd::Unknown => continue,
        };
        print_status(&host.name, event);
    }

    let losses = Vec::from_iter(hosts_with_losses(reports, at_risk.ok())).join(", ");
    let in_doubt = reports.iter().filter(|host| host.is_in_doubt()).map(|host| &host.name[..]);
    let in_doubt = Vec::from_iter(in_doubt).join(", ");
    match at_risk {
        _ if in_doubt.is_empty() => {}
        Err(why) => warn(format!("cannot ask the cluster about {in_doubt}: {why}")),
        Ok(_) if losses.is_empty() => {
            warn(format!("lost contact with {in_doubt}, which had no unsynced changes"))
        }
        Ok(_) => {}
    }

    if losses.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("changes made on {losses} may be lost; check the job's results")))
}

/// Returns advice on how to finish the cleanup on these hosts.
pub(crate) fn cleanup_hint(names: &[impl AsRef<str>], ssh: &[String], directory: &Path) -> String {
    let names = Vec::from_iter(names.iter().map(AsRef::as_ref));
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
