//! Stops a job, for `dfs down` and `dfs run`.
//!
//! The coordinator starts a [helper process](super::helper) on each host. First, all helpers flush
//! and stop their mounts, and one asks the cluster for its part of the [verdict](super::verdict).
//! Both need running nodes. Then they kill the nodes and remove the job's files. A helper skips
//! anything that is already gone, so this is idempotent and also works after a partial start.

use std::path::Path;

use dfs_proto::wire::internal::mount_risks::MountAtRisk;

use super::binaries::{Binaries, Purpose};
use super::hosts::Host;
use super::network;
use super::parallel::{CONNECTIONS_MAX, UNLIMITED, parallel, print_status};
use super::protocol::{Job, MountEnd, Reply, Request};
use super::session::{Session, Setup};
use super::state_dir::{self, Record};
use super::verdict::{HostReport, hosts_with_losses};
use crate::failure::Failure;
use crate::host::identity;
use crate::interrupt;
use crate::output::warn;

/// The name used in messages for the local helper, which is started without ssh.
pub const THIS_MACHINE: &str = "this machine";
/// How many helpers try to reach the cluster. The first may be on the host that is cut off.
const ASKING_HOSTS_MAX: usize = 2;

/// How a job has ended.
pub struct Stopped {
    /// The error names the hosts whose changes may be lost.
    pub verdict: Result<(), Failure>,
    /// The error names the hosts where the job may still be running.
    pub cleanup: Result<(), Failure>,
}

/// The job's hosts by name, sorted by the result of connecting to them.
#[derive(Default)]
struct Hosts {
    connected: Vec<(String, Session)>,
    /// Those that have no trace of the job.
    without_job: Vec<String>,
    unreachable: Vec<String>,
}

/// Stops a job that was started from this machine.
pub fn stop_started_job(job: &Job) -> Result<Stopped, Failure> {
    let record = state_dir::records().into_iter().find(|record| record.job == *job);
    let hosts = record.as_ref().map_or(job.hosts.clone(), Record::remote_hosts);
    stop(&Job { hosts, ..job.clone() }, &[])
}

/// Stops the cluster on the job's hosts and on this machine.
///
/// `recorded` has the remote hosts as `dfs up` knew them. They are contacted too, so that an
/// incomplete `--hosts` leaves nothing running.
pub fn stop(job: &Job, recorded: &[Host]) -> Result<Stopped, Failure> {
    // Finish the teardown even after Ctrl-C or another signal. It takes only seconds, and stopping
    // halfway could leave processes running on other hosts.
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;

    let mut hosts = Hosts::connect(job, recorded)?;
    let reports = hosts.unmount(job);
    let at_risk = hosts.audit();
    let verdict = judge(&reports, at_risk.as_deref().map_err(String::as_str));

    // Hosts that only ssh cannot reach get the order to stop through the cluster.
    let has_unreachable = !hosts.unreachable.is_empty();
    if has_unreachable && at_risk.is_ok() && hosts.ask_cluster(&Request::Shutdown).is_ok() {
        let names = std::mem::take(&mut hosts.unreachable);
        warn(cleanup_hint(&names, &job.ssh.words, &job.directory));
    }
    Ok(Stopped { verdict, cleanup: hosts.close(job) })
}

impl Hosts {
    fn connect(job: &Job, recorded: &[Host]) -> Result<Hosts, Failure> {
        let setup = Setup {
            ssh: job.ssh.clone(),
            binaries: Binaries::local().map_err(Failure::new)?,
            job_id: state_dir::job_id(&job.directory),
            purpose: Purpose::Down,
        };
        let unlisted = recorded.iter().filter(|host| !job.hosts.contains(host));
        // `None` stands for the local helper.
        let all = job.hosts.iter().chain(unlisted.clone()).map(Some).chain([None]);
        let open_results = parallel(all, CONNECTIONS_MAX, |host| {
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
        let mut hosts = Hosts::default();
        let mut failures = Vec::new();
        for (host, name, session) in open_results {
            match session {
                Ok(Some(session)) => hosts.add(name, session),
                Ok(None) if host.is_none() => {}
                Ok(None) => hosts.without_job.push(name),
                Err(_) if is_local(host) => {}
                Err(message) => failures.push((name, message)),
            }
        }

        // `--hosts` may name the recorded hosts differently. If every recorded host and this
        // machine reported the job's record, all hosts were reached under some name. In that case,
        // ignore connection failures for names that are not in `--hosts`.
        let found = hosts.connected.iter().filter(|(_, session)| session.greeting.has_record);
        if found.count() > recorded.len() {
            failures.retain(|(name, _)| !unlisted.clone().any(|host| host.to_string() == *name));
        }
        for (name, message) in failures {
            print_status(&name, &message);
            hosts.unreachable.push(name);
        }
        Ok(hosts)
    }

    /// Keeps one session per machine, even if it was reached under several names.
    fn add(&mut self, name: String, session: Session) {
        let machine = &session.greeting.machine;
        if self.connected.iter().any(|(_, other)| other.greeting.machine == *machine) {
            let _ = session.close();
        } else {
            self.connected.push((name, session));
        }
    }

    fn is_job_running(&self) -> bool {
        self.connected.iter().any(|(_, session)| session.greeting.is_running)
    }

    /// Stops the mounts, and returns a report for each host that may have had one.
    fn unmount(&mut self, job: &Job) -> Vec<HostReport> {
        let request = Request::Unmount { directory: job.directory.clone() };
        let mut reports = parallel(&mut self.connected, UNLIMITED, |(name, session)| {
            let end = match session.request(&request).inspect_err(|why| print_status(name, why)) {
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
        reports.extend(self.without_job.iter().map(|name| absent(name, MountEnd::Missing)));
        reports.extend(self.unreachable.iter().map(|name| absent(name, MountEnd::Unknown)));
        if !self.is_job_running() {
            // The job has ended before, and this only removes what it has left behind.
            reports.retain(|host| host.end != MountEnd::Missing);
        }
        reports
    }

    fn audit(&mut self) -> Result<Vec<MountAtRisk>, String> {
        match self.ask_cluster(&Request::Audit)? {
            Reply::AtRisk(mounts) => Ok(mounts),
            other => Err(format!("unexpected reply {other:?}")),
        }
    }

    /// Goes through a helper, because this machine may lack the secret or a route to the nodes.
    fn ask_cluster(&mut self, request: &Request) -> Result<Reply, String> {
        let sessions = self.connected.iter_mut().map(|(_, session)| session);
        let members = sessions.filter(|it| it.greeting.is_running && it.greeting.has_record);

        let mut result = Err("no reachable host runs it".to_string());
        for session in members.take(ASKING_HOSTS_MAX) {
            result = result.or_else(|_| session.request(request));
        }
        result
    }

    /// Closing a session makes its helper kill the node and remove the job's files.
    fn close(self, job: &Job) -> Result<(), Failure> {
        let results = parallel(self.connected, UNLIMITED, |(name, it)| (name, it.close()));

        let mut unconfirmed = self.unreachable;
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
            warn(format!("the job has lost {in_doubt}, which had no unsynced changes"))
        }
        Ok(_) => {}
    }

    if losses.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!("changes made on {losses} may be lost; check the job's results")))
}

/// Returns advice on how to finish the cleanup on these hosts.
pub fn cleanup_hint(names: &[impl AsRef<str>], ssh: &[String], directory: &Path) -> String {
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
