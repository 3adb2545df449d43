//! `dfs up`: starts a cluster on a job's hosts and mounts it on all of them.
//!
//! The first host bootstraps the cluster and the others join it, which lets each node pick a free
//! port. Startup is all-or-nothing: the helper on each host undoes its work when this command
//! exits. Only after all hosts have mounted does the command send `Request::Keep`, which tells the
//! helpers to leave the cluster running.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use dfs_proto::health::count;
use dfs_proto::types::Address;
use dfs_runtime::secret::{Encryption, Key};

use super::allocation;
use super::binaries::{Binaries, Purpose};
use super::connections::THIS_MACHINE;
use super::environment;
use super::helper;
use super::hosts::Host;
use super::network;
use super::parallel::{CONNECTIONS_MAX, UNLIMITED, parallel, print_status};
use super::protocol::{JobSpec, Reply, Request};
use super::save;
use super::scheduler;
use super::session::{Session, Setup};
use super::ssh::Ssh;
use super::state_dir;
use super::stop;
use crate::args::job::{Start, Up};
use crate::failure::Failure;
use crate::host::identity;
use crate::interrupt;
use crate::output::print;

const INTERRUPTED: &str = "interrupted; cleaning up";

pub(crate) fn run(options: &Up) -> Result<(), Failure> {
    let job = start(options, false, None)?;
    let display_path = job.directory.display();
    let mut hosts = count(job.hosts.len() as u64, "host has", "hosts share");
    if options.start.no_mount {
        hosts = count(job.hosts.len() as u64, "host runs the job", "hosts run the job");
        for (name, value) in environment::variables(&job.directory).into_iter().flatten() {
            let value = shlex::try_quote(&value).unwrap_or_default();
            print(format!("export {name}={value}\n").as_bytes())?;
        }
    }
    print_status(
        "dfs",
        &format!("{hosts} {display_path}; to stop the cluster: dfs down {display_path}"),
    );
    Ok(())
}

/// A machine that participates in the job.
struct Member {
    name: String,
    session: Session,
    /// Index in the job's host list. `None` for the local machine if it is not one of the hosts.
    host_index: Option<usize>,
    /// Where its first node listens.
    node: Option<Address>,
}

/// A cluster startup in progress.
struct Startup<'a> {
    options: &'a Start,
    /// The mount point.
    directory: PathBuf,
    members: Vec<Member>,
    /// Number of hosts that have failed so far.
    missing: usize,
    total: usize,
}

/// Starts a cluster on all hosts. With `runs_here`, this machine uses the cluster too, even if it
/// is not one of the hosts. `save_target` is checked before anything starts.
pub(crate) fn start(
    options: &Up,
    runs_here: bool,
    save_target: Option<&Path>,
) -> Result<JobSpec, Failure> {
    let hosts = allocation::hosts(&options.start.hosts)?.ok_or_else(|| {
        let message = "no hosts specified; use --hosts a,b,c or --hosts-file FILE, or run this in \
            a Slurm, PBS, LSF or Grid Engine job";
        Failure::Usage(message.into())
    })?;
    let directory = options.choose_directory()?;
    options.start.check_options(&directory)?;
    if let Some(target) = save_target {
        save::prepare(target, (!options.start.no_mount).then_some(&directory))?;
    }
    let setup = Setup {
        ssh: Ssh::new(options.start.hosts.ssh(), &directory),
        binaries: Binaries::local().map_err(Failure::new)?,
        job_id: state_dir::job_id(&directory),
        purpose: Purpose::Up,
    };
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let mut startup = Startup {
        options: &options.start,
        directory: directory.clone(),
        members: Vec::new(),
        missing: 0,
        total: hosts.len(),
    };
    let started = startup.run(hosts, &setup, runs_here);
    let close_results =
        parallel(startup.members, UNLIMITED, |member| (member.name, member.session.close()));
    if started.is_err() {
        for (name, message) in
            close_results.into_iter().filter_map(|(name, end)| Some((name, end.err()?)))
        {
            print_status(
                &name,
                &format!(
                    "{message}; {}",
                    stop::cleanup_hint(&[&name], &setup.ssh.words, &directory)
                ),
            );
        }
    }
    let job = started?;
    // A signal arrived just after the helpers received `Keep`, so stop the cluster explicitly.
    if interrupt::check().is_err() {
        print_status("dfs", INTERRUPTED);
        stop::stop(&stop::without_local_host(job), &[])?;
        return Err(Failure::Interrupted);
    }
    Ok(job)
}

impl Startup<'_> {
    fn run(
        &mut self,
        hosts: Vec<Host>,
        setup: &Setup,
        runs_here: bool,
    ) -> Result<JobSpec, Failure> {
        self.connect(hosts, setup)?;
        let names = self.members.iter().map(advertised_host);
        let directory = self.directory.clone();
        let job = JobSpec {
            directory,
            hosts: names.collect(),
            ssh: setup.ssh.clone(),
            no_mount: self.options.no_mount,
        };
        let local_machine = helper::machine_id();
        let is_host =
            self.members.iter().any(|member| member.session.greeting.machine == local_machine);
        if !is_host {
            self.add_local(setup)?;
        }
        let key = Key::generate(Encryption::Secure).map_err(Failure::new)?;
        let secret = key.line();
        let has_clients = |member: &Member| member.host_index.is_some() || runs_here;
        self.on_all_members(&|member| {
            let mounts = has_clients(member) && !self.options.no_mount;
            let claim = Request::Claim {
                job: job.clone(),
                own: member.host_index,
                secret: secret.to_string(),
                mounts,
            };
            member.session.request(&claim).map(drop)
        })?;
        self.start_nodes()?;
        let nodes: Vec<Address> =
            self.members.iter().filter_map(|member| member.node.clone()).collect();
        let display_path = job.directory.display();
        let role = match self.options.count {
            1 => "node".to_string(),
            count => format!("{count} nodes, the first"),
        };
        // User IDs may differ between the machines. Prefer that of the user who starts the job.
        let clients = self.members.iter().filter(|member| has_clients(member));
        let owner = clients.min_by_key(|member| member.session.greeting.machine != local_machine);
        let owner = owner.map(|member| member.host_index);
        self.on_all_members(&|member| {
            let connect = Request::Connect {
                nodes: nodes.clone(),
                owns_root: owner == Some(member.host_index),
            };
            if has_clients(member) { member.session.request(&connect).map(drop) } else { Ok(()) }
        })?;
        self.on_all_members(&|member| {
            if !has_clients(member) {
                return Ok(());
            }
            let node = member.node.as_ref();
            let node_text = node.map_or("no node".into(), |node| format!("{role} at {node}"));
            if self.options.no_mount {
                print_status(&member.name, &node_text);
                return Ok(());
            }
            // A mount contacts the first node in its list, so put the local node first.
            let mut nodes = nodes.clone();
            nodes.sort_by_key(|node| Some(node) != member.node.as_ref());
            let arguments = self.options.mount_arguments();
            let has_log = self.options.has_mount_log();
            let reply = member.session.request(&Request::Mount { nodes, arguments, has_log })?;
            if let Reply::Mounted(warnings) = reply {
                warnings.iter().for_each(|warning| print_status(&member.name, warning));
            }
            print_status(&member.name, &format!("{node_text}, mounted {display_path}"));
            Ok(())
        })?;
        self.attach_to_pbs_job()?;
        let keep = Request::Keep { nodes };
        let commit_result = self.on_all_members(&|member| member.session.request(&keep).map(drop));
        if commit_result.is_err() {
            // Roll back on the hosts that did receive `Keep`.
            parallel(&mut self.members, UNLIMITED, |member| {
                member.session.request(&Request::Unmount { directory: job.directory.clone() })
            });
        }
        commit_result.map(|()| job)
    }

    /// Inside a PBS job, attaches the nodes and mounts to that job, so that they end with it. The
    /// cluster works without this, so a failure is only a warning.
    fn attach_to_pbs_job(&mut self) -> Result<(), Failure> {
        let Some(job_id) = scheduler::variable("PBS_JOBID") else { return Ok(()) };
        let request = Request::Attach { pbs_job: job_id.to_string_lossy().into_owned() };
        self.on_all_members(&|member| {
            if let Err(reason) = member.session.request(&request) {
                print_status(&member.name, &format!("{reason}; dfs may outlive the PBS job"));
            }
            Ok(())
        })
    }

    /// Connects to all hosts. A machine listed under several names participates only once.
    fn connect(&mut self, hosts: Vec<Host>, setup: &Setup) -> Result<(), Failure> {
        let local_name = identity::host_name();
        let sessions = parallel(hosts, CONNECTIONS_MAX, |host| {
            let name = host.to_string();
            let remote =
                Some(&host).filter(|host| !host.is_local(&local_name, network::resolves_to_local));
            let on_copy = || {
                let size = setup.binaries.megabytes();
                print_status(&name, &format!("copying the binaries, {size} MB"));
            };
            let opened = match interrupt::check() {
                Ok(()) => Session::open(remote, setup, on_copy),
                Err(_) => Err("interrupted".into()),
            };
            (name, opened)
        });
        for (name, opened) in sessions {
            match opened {
                Ok(Some(session)) => self.add(name, session),
                Ok(None) => {}
                Err(message) => self.record_failure(&name, &message),
            }
        }
        self.check_missing()
    }

    fn add(&mut self, name: String, session: Session) {
        let machine = &session.greeting.machine;
        let same = self.members.iter().find(|member| member.session.greeting.machine == *machine);
        if let Some(same) = same {
            print_status(&name, &format!("same machine as {}", same.name));
            let _ = session.close();
            return;
        }
        let host_index = Some(self.members.len());
        self.members.push(Member { name, session, host_index, node: None });
    }

    /// Adds the local machine without a node, so that it stores the job's record for `dfs down`.
    fn add_local(&mut self, setup: &Setup) -> Result<(), Failure> {
        let name = THIS_MACHINE.to_string();
        match Session::open(None, setup, || {}) {
            Ok(Some(session)) => {
                self.members.push(Member { name, session, host_index: None, node: None });
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(message) => Err(Failure::new(format!("{name}: {message}"))),
        }
    }

    /// Starts all nodes.
    fn start_nodes(&mut self) -> Result<(), Failure> {
        let addresses: Vec<Option<IpAddr>> =
            self.members.iter().map(|member| member.session.greeting.address).collect();
        let Start { network, port, .. } = self.options;
        let arguments = self.options.node_arguments();
        let request = |join, peer| Request::Lend {
            join,
            arguments: arguments.clone(),
            network: network.clone(),
            port: port.unwrap_or(0),
            peer,
        };
        let peer = addresses.iter().flatten().next().copied();
        let start_node = |member: &mut Member, join: Option<Address>| {
            match member.session.request(&request(join, peer))? {
                Reply::Lends(address) => member.node = Some(address),
                other => return Err(format!("unexpected reply {other:?}")),
            }
            Ok(())
        };
        // If a host fails to bootstrap the cluster, try the next one.
        let bootstrap_node = loop {
            let Some(member) = self.members.iter_mut().find(|member| member.host_index.is_some())
            else {
                return Err(self.too_many_failures());
            };
            match start_node(member, None) {
                Ok(()) => break member.node.clone(),
                Err(message) => {
                    check_interrupt()?;
                    let host_index = member.host_index;
                    self.remove(host_index, &message)?;
                }
            }
        };
        self.on_all_members(&|member| match (member.host_index, &member.node) {
            (Some(_), None) => start_node(member, bootstrap_node.clone()),
            _ => Ok(()),
        })
    }

    /// Runs `work` on all members in parallel. Drops members that fail, up to `--allow-missing`.
    fn on_all_members(
        &mut self,
        work: &(dyn Fn(&mut Member) -> Result<(), String> + Sync),
    ) -> Result<(), Failure> {
        let results = parallel(&mut self.members, UNLIMITED, work);
        // After Ctrl-C, all members fail. Return early, so that their sessions are closed in
        // parallel instead of one by one below.
        check_interrupt()?;
        let failed: Vec<(Option<usize>, String)> = results
            .into_iter()
            .zip(&self.members)
            .filter_map(|(result, member)| Some((member.host_index, result.err()?)))
            .collect();
        failed
            .into_iter()
            .try_for_each(|(host_index, message)| self.remove(host_index, &message))?;
        self.check_missing()
    }

    /// Reports a member's failure and continues without it.
    fn remove(&mut self, host_index: Option<usize>, message: &str) -> Result<(), Failure> {
        let Some(position) = self.members.iter().position(|member| member.host_index == host_index)
        else {
            return Ok(());
        };
        let member = self.members.remove(position);
        self.record_failure(&member.name, message);
        if let Err(error) = member.session.close() {
            let ssh = self.options.hosts.ssh();
            let hint = stop::cleanup_hint(&[&member.name], &ssh, &self.directory);
            print_status(&member.name, &format!("{error}; {hint}"));
        }
        if member.host_index.is_some() {
            return Ok(());
        }
        Err(Failure::new("setup failed on this machine, see above; run this on one of the hosts"))
    }

    fn record_failure(&mut self, name: &str, message: &str) {
        self.missing += 1;
        if interrupt::check().is_ok() {
            print_status(name, message);
        }
    }

    fn check_missing(&self) -> Result<(), Failure> {
        check_interrupt()?;
        let has_hosts = self.members.iter().any(|member| member.host_index.is_some());
        let is_tolerated = has_hosts && self.missing <= self.options.allow_missing;
        is_tolerated.ok_or_else(|| self.too_many_failures())
    }

    fn too_many_failures(&self) -> Failure {
        let missing = self.missing;
        let total = self.total;
        let others = if missing < total {
            format!("; fix them, or start without them: --allow-missing {missing}")
        } else {
            String::new()
        };
        Failure::new(format!("{missing} of {total} hosts failed, see above{others}"))
    }
}

fn check_interrupt() -> Result<(), Failure> {
    interrupt::check().map_err(|_| {
        print_status("dfs", INTERRUPTED);
        Failure::Interrupted
    })
}

/// Returns a name that other hosts can use for this member, replacing `localhost` with its host
/// name.
fn advertised_host(member: &Member) -> Host {
    super::hosts::parse_host(&member.name)
        .ok()
        .filter(|host| !host.is_local("localhost", |_| true))
        .unwrap_or_else(|| Host::named(&member.session.greeting.name))
}
