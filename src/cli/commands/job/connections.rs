//! Connects to the [helpers](super::helper) on the hosts of a job that has been started.

use super::binaries::{Binaries, Purpose};
use super::hosts::Host;
use super::network;
use super::parallel::{CONNECTIONS_MAX, parallel, print_status};
use super::protocol::{JobSpec, Reply, Request};
use super::session::{Session, Setup};
use super::state_dir;
use crate::failure::Failure;
use crate::host::identity;

/// The name used in messages for the local helper, which is started without ssh.
pub(crate) const THIS_MACHINE: &str = "this machine";
/// How many helpers try to reach the cluster. The first may be on the host that is cut off.
const ASKING_HOSTS_MAX: usize = 2;

/// The job's hosts by name, sorted by the result of connecting to them.
#[derive(Default)]
pub(crate) struct Connections {
    pub connected: Vec<(String, Session)>,
    /// Those that have no trace of the job.
    pub without_job: Vec<String>,
    pub unreachable: Vec<String>,
}

impl Connections {
    /// `recorded` has the remote hosts as `dfs up` knew them. They are contacted too.
    pub(crate) fn open(job: &JobSpec, recorded: &[Host]) -> Result<Connections, Failure> {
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
        let mut hosts = Connections::default();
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

    pub(crate) fn is_job_running(&self) -> bool {
        self.connected.iter().any(|(_, session)| session.greeting.is_running)
    }

    /// Goes through a helper, because this machine may lack the secret or a route to the nodes.
    pub(crate) fn ask_cluster(&mut self, request: &Request) -> Result<Reply, String> {
        let sessions = self.connected.iter_mut().map(|(_, session)| session);
        let members = sessions.filter(|it| it.greeting.is_running && it.greeting.has_record);

        let mut result = Err("no reachable host runs it".to_string());
        for session in members.take(ASKING_HOSTS_MAX) {
            result = result.or_else(|_| session.request(request));
        }
        result
    }
}
