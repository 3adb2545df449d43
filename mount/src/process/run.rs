//! The lifecycle of the mount process: parse the arguments, connect to the cluster, mount, print
//! the `ready` line, serve until a signal or unmount, and shut down.
//!
//! Unless another process keeps the mount (see `handover.rs`), every exit path goes through
//! `MountProcess::shut_down`, which unmounts, flushes and closes the session. The flush times out
//! only if it makes no progress.
#![allow(clippy::disallowed_methods)] // Driver code may use the system clock.

use std::ffi::{CStr, OsStr};
use std::io::{self, Write};
use std::mem;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::ptr::null_mut;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, after, bounded, never, select, tick};
use dfs_client::driver;
use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::health::{self, Code, Problem, Severity, count};
use dfs_proto::level::Unsupported;
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ClusterId, ROOT};
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::namespace::{Op, Query, SetAttributes};
use dfs_runtime::clock;
use dfs_runtime::discovery::cluster_record::ClusterRecord;
use dfs_runtime::discovery::host_name::{loopback_warning, resolve_name};
use dfs_runtime::discovery::local_node;
use dfs_runtime::discovery::probe::{self, Unreachable};
use dfs_runtime::discovery::strangers::check_discovered;
use dfs_runtime::entropy;
use dfs_runtime::http::server::{HttpServer, keep_pages_private};
use dfs_runtime::net::unreachable::{
    log_unreachable_nodes, unreachable_nodes, user_refusal, version_refusal,
};
use dfs_runtime::secret::SecretFile;
use dfs_runtime::timeout::Timeout;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{getegid, geteuid};

use crate::fs::mmap::reservations::UsesMapping;
use crate::fs::requests::Context;
use crate::fs::translate::{HasPrivilege, Identify, KeepsSetgid, MayOpen, Options, ReadOnlyProbe};
use crate::fs::{Fs, mmap};
use crate::fuse::cluster_attribute;
use crate::fuse::long_waits;
use crate::fuse::remote::Remote;
use crate::fuse::server::{CallResult, Input, Server};
use crate::fuse::signal_watch::SignalWatch;
use crate::fuse::syscall_probe;
use crate::process::abort_on_exit::AbortOnExit;
use crate::process::args::{self, Args, Cluster};
use crate::process::attach::{ActiveMount, Attachment};
use crate::process::daemonize::{self, Side};
use crate::process::embedded::Embedded;
use crate::process::flush_record::FlushRecord;
use crate::process::guard::{self, GuardLog};
use crate::process::handover::Shared;
use crate::process::http;
use crate::process::mount_helper;
use crate::process::mounting::{self, MountPoint, Unmounted};
use crate::process::next_cluster::{self, NextCluster};
use crate::process::remount;
use crate::process::signals::{self, Signal, Signals};
use crate::process::systemd;
use crate::process::unused;

/// Timeout for closing the session. The process must exit within 2 s of `umount`.
const CLOSE_SESSION_TIMEOUT: Duration = Duration::from_millis(1200);
/// Extra time to wait beyond the client's own call deadline, to allow for scheduling delays on a
/// busy machine.
const SCHEDULING_DELAY: Duration = Duration::from_secs(1);
/// How long a starting mount waits for the cluster's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// A second signal at least this long after the first aborts the flush. Signals that follow sooner
/// are treated as duplicates: systemd sends SIGHUP right after SIGTERM, and timeout(1) sends
/// SIGTERM twice.
const REPEATED_SIGNAL_AFTER: Duration = Duration::from_secs(1);
/// Interval of the heartbeats that `dfs umount` watches during a flush.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the kernel to close the connection after an unmount.
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often to try a `--http` address that the previous process still uses.
const HTTP_RETRY: Duration = Duration::from_millis(100);
/// How often to check that the guard is alive.
const GUARD_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often to call [`return_idle_memory`].
const DECAY_INTERVAL: Duration = Duration::from_secs(1);
const INTERRUPTED: &str = "interrupted before the mount was usable";
/// The name under which a `--supervised` process waits for a signal after it was replaced.
const REPLACED: &CStr = c"dfs-replaced";

/// The entry point of `dfs-mount`.
pub fn main() -> ExitCode {
    let name = std::env::args_os().next().unwrap_or_default();
    if name.as_bytes() == guard::NAME.to_bytes() {
        return guard::run_for_parent().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if name.as_bytes() == REPLACED.to_bytes() {
        let _ = nix::sys::prctl::set_name(REPLACED);
        let _ = signals::listen().map(|signals| signals.ending.recv());
        return ExitCode::SUCCESS;
    }
    dfs_runtime::net::name_service::use_built_in_sources();
    dfs_runtime::man_pages::write_if_asked(args::definition);
    let request =
        mount_helper::translate(std::env::args_os().collect()).unwrap_or_else(|error| error.exit());
    let environment = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
    let args = args::parse(request.words, environment).unwrap_or_else(|error| error.exit());
    for warning in unused::warnings(&args.matches, &args.options) {
        mounting::print_notice(&format!("warning: {warning}"));
    }
    if request.fake {
        // `mount -f` only checks the command line.
        return ExitCode::SUCCESS;
    }
    let entered = request.namespace.map_or(Ok(()), |file| mounting::enter_namespace(&file));
    match entered.and_then(|()| start(args)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => fail(&message),
    }
}

fn fail(message: &str) -> ExitCode {
    mounting::print_notice(message);
    ExitCode::FAILURE
}

fn start(mut args: Args) -> Result<(), String> {
    if args.options.remount {
        return remount::change(&args.point, &args.options);
    }
    dfs_runtime::oom::avoid_oom_killer();
    if let Some(socket) = &args.guard {
        start_logging(&Args { foreground: true, ..args.clone() })?;
        return guard::run_service(socket, &args.point, args.timeouts.startup)
            .map_err(|error| format!("cannot guard {}: {error}", args.point.display()));
    }
    mounting::check_device()?;
    let path = mounting::resolve(&args.point)?;
    let is_mounted = mounting::topmost(&path)?.is_some_and(|mount| mount.is_fuse());
    let MountPoint { path, hidden_entries } = match args.replace && is_mounted {
        true => MountPoint { path, hidden_entries: 0 },
        false => mounting::check_point(&args.point)?,
    };
    args.point = path;
    if let Some(file) = &args.log_file {
        args.log_file = Some(
            std::path::absolute(file)
                .map_err(|error| format!("--log-file {}: {error}", file.display()))?,
        );
    }
    // Embedded nodes need the secret itself, while a plain mount can use a derived key.
    let open = match &mut args.cluster {
        Cluster::Nodes(nodes) => {
            args.are_nodes_discovered = nodes.is_empty();
            (*nodes, args.secret_file) =
                local_node::choose(mem::take(nodes), args.secret_file.take())?;
            args.secret_file.take_if(|_| args.insecure);
            SecretFile::open
        }
        Cluster::Embedded { .. } => dfs_node::args::open_secret,
    };
    let secret = args.secret_file.as_deref().map(open).transpose()?;
    if args.foreground {
        return run(&args, secret, |line| {
            warn_about_hidden_entries(hidden_entries, &args.point);
            print_line(line).map_err(|error| format!("cannot write to stdout: {error}"))
        });
    }
    let reporter = match daemonize::fork()? {
        Side::Parent(answer) => {
            return answer.inspect(|()| warn_about_hidden_entries(hidden_entries, &args.point));
        }
        Side::Child(reporter) => reporter,
    };
    let mut reporter = Some(reporter);
    let print = matches!(args.cluster, Cluster::Embedded { .. });
    let result = run(&args, secret, |line| {
        if print {
            // A closed stdout must not stop the mount.
            let _ = print_line(line);
        }
        let reporter = reporter.take().expect("`announce` is called once");
        reporter
            .ready()
            .map_err(|error| format!("the parent process exited during startup: {error}"))
    });
    match (result, reporter) {
        (Err(message), Some(reporter)) => {
            reporter.failed(&message);
            // The parent prints the error.
            std::process::exit(1)
        }
        (result, _) => result.inspect_err(|message| tracing::error!("{message}")),
    }
}

/// Lets jemalloc return the pages that have been free for `dirty_decay_ms`. On its own it checks
/// only during allocations, which an idle mount hardly makes. Its background threads are no
/// alternative, because they do not survive the fork into the background.
#[expect(unsafe_code, reason = "calls the allocator")]
fn return_idle_memory() {
    // 4096 stands for all arenas (`MALLCTL_ARENAS_ALL`).
    let name = c"arena.4096.decay";
    // SAFETY: the name ends with NUL, and this control has no value.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}

/// Warns if the mount hides existing entries of the mount point.
fn warn_about_hidden_entries(entries: usize, point: &Path) {
    if entries > 0 {
        let shown = point.display();
        let verb = if entries == 1 { "is" } else { "are" };
        let entries = count(entries as u64, "entry", "entries");
        mounting::print_notice(&format!(
            "{shown}: {entries} of this directory {verb} hidden while the cluster is mounted there"
        ));
    }
}

fn print_line(line: &str) -> std::io::Result<()> {
    let mut stdout = std::io::stdout().lock();
    writeln!(stdout, "{line}")?;
    stdout.flush()
}

/// A background mount has no stderr once it is ready. It therefore logs to syslog by default, and
/// logs its panics too.
fn start_logging(args: &Args) -> Result<(), String> {
    if args.foreground || args.log_file.is_some() {
        dfs_runtime::options::init_logging(&args.log, args.log_format, args.log_file.as_deref())?;
    } else {
        let point = args.point.to_string_lossy();
        dfs_runtime::options::logging::init_syslog(
            &args.log,
            args.log_format,
            "dfs-mount",
            &point,
        )?;
    }
    if !args.foreground {
        std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
    }
    Ok(())
}

/// Runs a mount until it exits. Calls `announce` with the `ready` line once it is usable.
fn run(
    args: &Args,
    secret: Option<SecretFile>,
    announce: impl FnOnce(&str) -> Result<(), String>,
) -> Result<(), String> {
    start_logging(args)?;
    if !args.foreground {
        systemd::join_mount_unit(&args.point);
    }
    // A mount has up to two connections per node, which can exceed the usual soft limit of 1,024.
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
    let Signals { ending: signals, report } =
        signals::listen().map_err(|error| format!("cannot listen for signals: {error}"))?;
    let (nodes, embedded) = match &args.cluster {
        Cluster::Nodes(nodes) => (nodes.clone(), None),
        Cluster::Embedded { nodes, memory } => {
            let embedded = Embedded::start(*nodes, *memory, secret.as_ref(), &signals)?;
            (embedded.addresses().to_vec(), Some(embedded))
        }
    };
    args.http.iter().try_for_each(|http| check_exposure(http, &nodes, secret.is_some()))?;
    let is_private = |http: &Address| {
        secret.is_none() && !args.insecure && is_loopback(http) && nodes.iter().all(is_loopback)
    };
    let http =
        args.http.clone().map(|address| HttpOptions { is_private: is_private(&address), address });
    // A replacement listens only once it serves the mount, so that its pages can be a readiness
    // probe. Its predecessor may also be using the address.
    let (early_http, late_http) = match args.replace {
        true => (None, http),
        false => (http.as_ref().map(listen).transpose()?, None),
    };
    let (cluster_lost_sender, cluster_lost) = bounded(1);
    let (remote, server_thread) = start_server(args, secret.clone(), &nodes, cluster_lost_sender)?;
    let server = remote.server.clone();
    let no_thread = |error| format!("cannot start a thread: {error}");
    if let Some(http_server) = early_http {
        http::start(http_server, secret.clone(), server.clone()).map_err(no_thread)?;
    }
    let announce = |line: &str| {
        if let Some(http) = late_http {
            let (server, secret) = (remote.server.clone(), secret.clone());
            let serve = move || http::start(listen_when_free(&http), secret, server);
            std::thread::Builder::new().name("dfs-http".into()).spawn(serve).map_err(no_thread)?;
        }
        announce(line)
    };
    let mut process = MountProcess {
        server,
        server_thread: Some(server_thread),
        cluster_lost,
        embedded,
        has_session: false,
        lost: None,
        flush_failed: false,
        first_signal_at: None,
        mounted: None,
        record: FlushRecord::create(),
        lifetime_record: FlushRecord::for_lifetime(),
        signals,
        report,
        startup_timeout: args.timeouts.startup,
        wait: args.wait,
    };
    let done = match process.serve(args, &nodes, &remote, secret.clone(), announce) {
        Ok(Ending::Replaced) => return process.retire(args.supervised.is_some()),
        Ok(Ending::LeftToGuard(result)) => {
            // Keep the guard running, and the token locked until all threads have ended.
            mem::forget(process);
            return result;
        }
        Ok(Ending::Unmount) => Ok(()),
        Err(message) => Err(message),
    };
    remote.run(|server, now| server.fs.begin_exit(now));
    match (done, process.shut_down(&remote)) {
        (Err(message), Err(cleanup_error)) => Err(format!("{message}; {cleanup_error}")),
        (done, ended) => done.and(ended),
    }
}

/// The HTTP pages reveal client and directory names, so without a secret they must not be more
/// widely reachable than the nodes.
fn check_exposure(http: &Address, nodes: &[Address], has_secret: bool) -> Result<(), String> {
    if !http.is_local() && !has_secret && nodes.iter().all(Address::is_local) {
        return Err(format!(
            "--http {http} is reachable from other machines, but the nodes are not; use an \
            address on 127.0.0.1, or give the cluster a secret"
        ));
    }
    Ok(())
}

/// Like [`Address::is_local`], but also for other names of a loopback address.
fn is_loopback(address: &Address) -> bool {
    address.is_local() || resolve_name(address).first().is_some_and(IpAddr::is_loopback)
}

/// Describes a cluster that responds but opens no session, for example because it has no leader.
fn why_not_serving(report: &StatusReport) -> String {
    let problems = health::problems(report, None);
    let worst = problems.first().filter(|worst| worst.code.severity() > Severity::Note);
    let why = worst.map_or("see `dfs status`", |worst| &worst.text);
    format!("a node responds, but does not serve files: {why}{}", network_errors())
}

/// Names the nodes that cannot be reached, if any, as the end of a message.
fn network_errors() -> String {
    unreachable_nodes().map_or(String::new(), |nodes| format!("; {nodes}"))
}

/// Where to serve the status page and metrics, and to whom.
struct HttpOptions {
    address: Address,
    /// Whether only this user and root may see them, as the nodes may require too.
    is_private: bool,
}

fn listen_when_free(http: &HttpOptions) -> HttpServer {
    let mut quiet = Some(Timeout::new(limits::OP_TIMEOUT));
    loop {
        match listen(http) {
            Ok(http_server) => return http_server,
            Err(message) if quiet.take_if(Timeout::is_over).is_some() => {
                tracing::warn!("{message}")
            }
            Err(_) => std::thread::sleep(HTTP_RETRY),
        }
    }
}

fn listen(HttpOptions { address: http, is_private }: &HttpOptions) -> Result<HttpServer, String> {
    let (mut http_server, actual) = HttpServer::bind(http)
        .map_err(|error| format!("cannot listen on --http {http}: {error}; use another address"))?;
    if *is_private {
        keep_pages_private(&mut http_server);
    }
    tracing::info!(http = %actual, "serving the status page and metrics");
    loopback_warning(http).inspect(|warning| tracing::warn!("--http {warning}; use 0.0.0.0"));
    Ok(http_server)
}

/// Creates the file system for `cluster`, or for any cluster if that is 0.
fn new_fs(args: &Args, nodes: &[Address], cluster: ClusterId) -> Result<Fs, String> {
    // These callbacks read /proc for details that FUSE requests lack.
    let options = Options {
        keeps_setgid: KeepsSetgid(Context::keeps_setgid),
        may_open: MayOpen(Context::may_open),
        has_privilege: HasPrivilege(Context::has_privilege),
        uses_mapping: UsesMapping(syscall_probe::uses_mapping),
        relaxed: args.options.relaxed,
        snapdir: args.options.snapdir.clone(),
        read_only: args.options.flags & libc::MS_RDONLY != 0,
    };
    let seed = entropy::draw().map(u64::from_ne_bytes).map_err(|error| error.to_string())?;
    let mut random = Random::new(seed);
    let session_token = driver::draw_token().map_err(|error| error.to_string())?;
    let mut config = dfs_client::Config::with_token(nodes.to_vec(), session_token);
    config.cluster = cluster;
    config.op_timeout = args.timeouts.call;
    config.cache_bytes = dfs_runtime::options::cache_memory(args.cache) as usize;
    config.caches = true;
    config.writeback = true;
    let hosts = dfs_runtime::own_hosts::own_hosts();
    let environment = dfs_client::environment::Environment {
        hosts,
        is_read_only: options.read_only,
        compresses: args.compress,
        durability: args.durability,
        cluster_has_saves: false,
        inspects: false,
        rechecks_lookups: false,
        kind: dfs_client::environment::SessionKind::System,
        counts_reads: false,
        revoke_after: args.revoke_after,
        timeouts: Some(args.timeouts),
        placement: args.placement,
        description: Some(dfs_runtime::own_description::own_description(Some(&args.point))),
        risk_report: Default::default(),
    };
    let mut fs = Fs::new(config, options, clock::now(), random.next())
        .with_max_replicas(args.max_replicas)
        .with_read_only_probe(ReadOnlyProbe {
            point: args.point.clone(),
            is_read_only: remount::is_read_only,
        });
    fs.set_identify(Identify { caller: Context::identify, controls_quotas: Context::sees_trusted });
    fs.set_environment(environment);
    fs.set_threads(syscall_probe::ProcThreads::default());
    fs.readers.allows_updates = Some(Box::new(remount::watch_atime_flags(args.point.clone())));
    if args.nocache {
        fs.disable_kernel_caches();
    }
    Ok(fs)
}

/// Starts the network thread, which runs the file system. `cluster_lost_sender` receives the reason
/// if the cluster is permanently lost, and is dropped when the thread exits.
fn start_server(
    args: &Args,
    secret: Option<SecretFile>,
    nodes: &[Address],
    cluster_lost_sender: Sender<Status>,
) -> Result<(Remote, JoinHandle<()>), String> {
    let fs = new_fs(args, nodes, ClusterId(0))?;
    let failed = |error| format!("cannot start a thread: {error}");
    let mut options = driver::Options::default();
    options.threads = args.threads;
    options.lock_time = args.http.is_some().then(driver::LockTime::default);
    let mut server = Server::new(fs, cluster_lost_sender);
    server.driver_options = options.clone();
    server.keeps_submounts = args.keep_submounts;
    let (server, thread) =
        driver::spawn_with("dfs-loop", server, secret, options).map_err(failed)?;
    let to_server = server.clone();
    // Called when a thread that is blocked on a lock request has a pending signal.
    let interrupt = move |token| {
        // If the queue is full, the next poll reports the request again.
        let _ = to_server.send(Input::Interrupt(token));
    };
    server
        .send_blocking(Input::SignalWatch(SignalWatch::start(interrupt).map_err(failed)?))
        .map_err(|status| status.text().to_string())?;

    let remote = Remote { server };
    long_waits::watch(remote.clone(), args.timeouts.operator, systemd::is_shutting_down)
        .map_err(failed)?;
    Ok((remote, thread))
}

/// The resources of a running mount that need an orderly shutdown.
struct MountProcess {
    /// Sends inputs to the network thread.
    server: driver::Handle<Input>,
    server_thread: Option<JoinHandle<()>>,
    /// Receives the reason if the cluster is permanently lost. Closed when the network thread
    /// exits.
    cluster_lost: Receiver<Status>,
    embedded: Option<Embedded>,
    /// Whether there is a session to flush and close.
    has_session: bool,
    /// Why the cluster was permanently lost.
    lost: Option<Status>,
    /// Whether a flush failed or was interrupted.
    flush_failed: bool,
    /// When the first termination signal arrived.
    first_signal_at: Option<Instant>,
    mounted: Option<ActiveMount>,
    /// Reports the result of the final flush to `dfs umount`.
    record: io::Result<FlushRecord>,
    /// Tells `dfs run` whether anything was ever lost.
    lifetime_record: io::Result<FlushRecord>,
    /// Termination signals.
    signals: Receiver<Signal>,
    /// SIGUSR1, which requests a statistics report in the log.
    report: Receiver<()>,
    startup_timeout: Duration,
    /// See [`Args::wait`].
    wait: Duration,
}

/// Why the process stops serving.
enum Ending {
    Unmount,
    Replaced,
    /// The process exits with this result, and a guard keeps the mount.
    LeftToGuard(Result<(), String>),
}

impl MountProcess {
    fn serve(
        &mut self,
        args: &Args,
        nodes: &[Address],
        remote: &Remote,
        secret: Option<SecretFile>,
        announce: impl FnOnce(&str) -> Result<(), String>,
    ) -> Result<Ending, String> {
        let start_over = || {
            let fs = new_fs(args, nodes, ClusterId(0))?;
            remote.run(move |server, now| server.replace_fs(now, fs));
            Ok(())
        };
        log_unreachable_nodes(false); // A failed start prints only one line.
        let map = self.join_cluster(nodes, start_over)?;
        log_unreachable_nodes(true);
        self.has_session = true;
        // The node may have started while this process was waiting for one.
        if args.are_nodes_discovered && secret.is_none() {
            check_discovered(nodes)?;
        }
        if self.embedded.is_some() && !geteuid().is_root() {
            self.own_root().map_err(|status| format!("cannot set the owner of /: {status}"))?;
        }
        let live = map.members.iter().filter(|member| map.is_live(member.id));
        let addresses = nodes.iter().chain(live.map(|member| &member.address));
        let addresses = Vec::from_iter(addresses.cloned());
        let publish = |id| {
            cluster_attribute::set(id);
            ClusterRecord::create(id, &addresses, args.secret_file.as_deref())
        };
        let mut _record = publish(map.cluster);
        let mut has_saves = self.status()?.is_some_and(|report| next_cluster::has_saves(&report));
        if has_saves {
            remote.run(|server, _| server.fs.set_cluster_has_saves());
        } else if self.embedded.is_none() {
            next_cluster::watch_for_saves(remote.clone(), nodes.to_vec(), secret.clone())
                .map_err(|error| format!("cannot start a thread: {error}"))?;
        }
        let (signals, guard_log) = (&self.signals, GuardLog::open(args));
        let attachment =
            Attachment { args, remote, cluster: map.cluster, has_saves, signals, guard_log };
        let mounted = self.mounted.insert(attachment.run()?);
        let point = args.point.display();
        if let Err(reason) = mounted.resume(remote, secret.clone()) {
            return Ok(Ending::LeftToGuard(Err(format!("{point}: {reason}; try again"))));
        }
        let is_adopted = mounted.predecessor.is_some();
        // A user's signal was meant to cancel the replacement, not to unmount.
        if is_adopted && args.supervised.is_none() && signals.try_iter().count() > 0 {
            mounting::print_notice(&format!("{point}: already taken over; ignoring the signal"));
        }
        let guard_check = tick(GUARD_CHECK_INTERVAL);
        let decay = tick(DECAY_INTERVAL);
        let ended = mounted.session.ended.clone();
        let cache_bytes = dfs_runtime::options::cache_memory(args.cache);
        let mut dirty_limit = mounted.mount.dirty_limit(mmap::dirty_limit(cache_bytes));
        dirty_limit.adjust();
        let callers = mounted.shared.as_ref().map_or_else(never, |shared| shared.callers.clone());
        if let Some(reason) = map.why_degraded() {
            tracing::warn!(reason, "the cluster is degraded");
        }
        match announce(&ready_line(&args.point, &map)) {
            // Applications already depend on an adopted mount.
            Err(message) if is_adopted => tracing::warn!("{message}"),
            announced => announced?,
        }
        let mut next_cluster_check = never();
        let mut is_shutting_down = false;
        loop {
            let ActiveMount { mount, session, shared, .. } =
                self.mounted.as_mut().expect("mounted");
            select! {
                recv(ended) -> _ => tracing::info!("unmounted"),
                recv(callers) -> _ => {
                    match shared.as_mut().is_some_and(|shared| shared.on_caller(mount, session)) {
                        true => return Ok(Ending::Replaced),
                        false => continue,
                    }
                }
                recv(guard_check) -> _ => {
                    shared.iter_mut().for_each(Shared::check_guard);
                    continue;
                }
                recv(decay) -> _ => {
                    return_idle_memory();
                    dirty_limit.adjust();
                    if is_shutting_down != systemd::is_shutting_down() {
                        is_shutting_down = !is_shutting_down;
                        systemd::report_shutdown(remote, &args.point, is_shutting_down);
                    }
                    continue;
                }
                recv(self.cluster_lost) -> reason => {
                    if reason.is_err() && shared.is_some() {
                        return Ok(Ending::LeftToGuard(Err("the network thread failed".into())));
                    }
                    if reason == Ok(Status::WrongCluster) {
                        tracing::warn!("the cluster is gone; another one runs at its addresses");
                        (self.has_session, self.lost) = (false, reason.ok());
                        next_cluster_check = after(Duration::ZERO);
                        continue;
                    }
                    self.on_cluster_lost(reason.ok())?
                }
                recv(next_cluster_check) -> _ => {
                    next_cluster_check = after(next_cluster::RETRY);
                    match next_cluster::find(nodes, secret.clone()) {
                        NextCluster::WithSaves(cluster) => {
                            let fs = new_fs(args, nodes, cluster)?;
                            if self.switch_to(cluster, fs, remote) {
                                (has_saves, next_cluster_check) = (true, never());
                                _record = publish(cluster);
                            }
                        }
                        NextCluster::WithoutSaves if !has_saves => self.on_cluster_lost(self.lost)?,
                        // The machine with the saves may be the last to come back.
                        NextCluster::WithoutSaves | NextCluster::Unknown => {}
                    }
                    continue;
                }
                recv(self.signals) -> signal => {
                    remote.run(|server, now| server.fs.begin_exit(now));
                    if let Some(shared) = shared.as_ref().filter(|it| it.has_guard_service()) {
                        tracing::info!(?signal, "received a signal; flushing for the guard");
                        return Ok(Ending::LeftToGuard(shared.prepare_exit(mount, session)));
                    }
                    tracing::info!(?signal, "received a signal; flushing and unmounting");
                    self.first_signal_at = Some(Instant::now());
                    self.flush();
                }
                recv(self.report) -> _ => {
                    let _ = self.server.send_blocking(Input::Report);
                    continue;
                }
            }
            return Ok(Ending::Unmount);
        }
    }

    /// Gives the root directory to this user, as git and snapshots require.
    fn own_root(&self) -> CallResult {
        let (uid, gid) = (Some(geteuid().as_raw()), Some(getegid().as_raw()));
        let set = SetAttributes { uid, gid, ..SetAttributes::default() };
        let op = Op::SetAttributes { ino: ROOT, set, required_owner: None };
        self.call_client(dfs_client::Call::Op(op), self.startup_timeout + SCHEDULING_DELAY)
    }

    /// Tries to continue with a cluster that restores the files of the lost one.
    fn switch_to(&mut self, cluster: ClusterId, mut fs: Fs, remote: &Remote) -> bool {
        fs.set_cluster_has_saves();
        let mounted = self.mounted.as_mut().expect("mounted");
        if !next_cluster::switch(mounted, remote, cluster, fs) {
            return false;
        }
        (self.has_session, self.lost) = (true, None);
        tracing::warn!(
            %cluster,
            "switched to a cluster that starts from the last save; files and directories that are \
            open must be opened again"
        );
        true
    }

    /// Ends the session after a handover. If `stays`, waits for a signal before it exits.
    fn retire(self, stays: bool) -> Result<(), String> {
        tracing::info!("another process has taken over the mount");
        let _ = self.record.as_ref().map(|record| record.finish(None));
        let _ = self.lifetime_record.as_ref().map(|record| record.finish(None));
        self.mounted.iter().flat_map(|it| &it.shared).for_each(Shared::await_cache_expiry);
        self.end_session();
        if stays && self.signals.is_empty() {
            // Release all threads, descriptors and memory.
            let error =
                Command::new("/proc/self/exe").arg0(OsStr::from_bytes(REPLACED.to_bytes())).exec();
            return Err(format!("cannot become idle: {error}"));
        }
        Ok(())
    }

    /// Handles the permanent loss of the cluster, or of the network thread if `reason` is `None`.
    /// Returns the process's exit result; a deliberate cluster shutdown counts as success.
    fn on_cluster_lost(&mut self, reason: Option<Status>) -> Result<(), String> {
        let Some(reason) = reason else {
            return Err("the network thread failed, so the file system was unmounted".into());
        };
        // Nothing can be flushed anymore, and there is no session to close.
        self.has_session = false;
        self.lost = Some(reason);
        if reason == Status::ShuttingDown {
            tracing::warn!("the cluster was shut down; unmounting");
            return Ok(());
        }
        Err("the cluster is gone and its data is lost: a different cluster is running at its \
             addresses; mount again to use the new one"
            .into())
    }

    /// Waits until the cluster serves the root directory, then returns the cluster map. Calls
    /// `start_over` if another cluster takes its place meanwhile.
    fn join_cluster(
        &self,
        nodes: &[Address],
        start_over: impl Fn() -> Result<(), String>,
    ) -> Result<ClusterMap, String> {
        let tried = || nodes.iter().map(Address::to_string).collect::<Vec<_>>().join(",");
        let failed = |status: Status| match status {
            Status::Interrupted => INTERRUPTED.to_string(),
            status if is_unavailable(status) => format!(
                "no node responded within {:?} (tried {}{}); start one with dfs-node, or specify \
                one with --nodes",
                self.startup_timeout.max(self.wait),
                tried(),
                probe::unknown_hosts(nodes)
                    .map_or_else(network_errors, |hosts| format!("; {hosts}"))
            ),
            Status::SecretMissing if let Some(refusal) = user_refusal(nodes) => {
                format!("the cluster at {} rejected the mount: {refusal}", tried())
            }
            Status::WrongVersion if let Some(refusal) = version_refusal(nodes) => refusal,
            Status::WrongVersion if let Ok(Some(report)) = self.status() => {
                format!("the cluster at {} {}", tried(), Unsupported(report.metadata.level))
            }
            // Also suggest `-o secret=`, because `--secret-file` is not available through mount(8)
            // or fstab.
            Status::SecretMissing => {
                format!("the cluster at {} rejected the mount: {status} or -o secret=FILE", tried())
            }
            status => format!("the cluster at {} rejected the mount: {status}", tried()),
        };
        let step = self.startup_timeout + SCHEDULING_DELAY + STATUS_TIMEOUT;
        let new_timeout = || Timeout::new(self.wait).with_step(step);
        let mut timeout = new_timeout();
        let unreachable = self.why_unreachable(nodes).map_err(failed)?;
        // `Timeout` caps the time that it counts between two polls, to exclude process stalls. Poll
        // it here, or the probe and the first call below could together exceed that cap.
        timeout.is_over();
        let mut warned = unreachable.is_some();
        if let Some(Unreachable { why, is_refused }) = unreachable {
            if !self.wait.is_zero() {
                let wait = self.wait;
                mounting::print_notice(&format!(
                    "waiting for a node: {why}; retrying for up to {wait:?}"
                ));
            } else if !is_refused {
                return Err(format!("{why}; start a node with dfs-node, or specify --nodes"));
            }
        }
        while let Err(status) = self.call_client(
            dfs_client::Call::Query(Query::Attributes { ino: ROOT }),
            self.startup_timeout + SCHEDULING_DELAY,
        ) {
            if status == Status::WrongCluster {
                start_over()?;
                let _ = self.cluster_lost.try_recv();
                timeout = new_timeout();
                continue;
            }
            if !is_unavailable(status) {
                return Err(failed(status));
            }
            let report = self.status()?;
            match report.as_deref().and_then(next_cluster::restore_problem) {
                // The wait is for a cluster that does not respond. This one is making progress.
                Some(Problem { code: Code::Restoring, text }) => {
                    mounting::print_notice(&text);
                    timeout = new_timeout();
                    continue;
                }
                Some(Problem { text, .. }) if timeout.is_over() => return Err(text),
                None if timeout.is_over() => {
                    return Err(report.as_deref().map_or_else(|| failed(status), why_not_serving));
                }
                _ => {}
            }
            if !mem::replace(&mut warned, true) {
                let tried = tried() + &network_errors();
                let wait = self.wait;
                mounting::print_notice(&format!(
                    "waiting for a node at {tried}; retrying for up to {wait:?}"
                ));
            }
        }
        match self
            .call_client(dfs_client::Call::Map, self.startup_timeout + SCHEDULING_DELAY)
            .map_err(failed)?
        {
            dfs_client::Reply::Map(map) => Ok(map),
            _ => Err(failed(Status::Internal)),
        }
    }

    /// Returns `None` if no node responds. Fails only on a signal.
    fn status(&self) -> Result<Option<Box<StatusReport>>, String> {
        match self.call_client(dfs_client::Call::Status(None), STATUS_TIMEOUT) {
            Ok(dfs_client::Reply::Status(report)) => Ok(Some(report)),
            Err(Status::Interrupted) => Err(INTERRUPTED.into()),
            _ => Ok(None),
        }
    }

    /// Probes the nodes for a few seconds, and returns the reason if none is reachable.
    fn why_unreachable(&self, nodes: &[Address]) -> Result<Option<Unreachable>, Status> {
        let (sender, answer) = bounded(1);
        let nodes = nodes.to_vec();
        let timeout = self.startup_timeout;
        // Use a thread, so that a signal can interrupt the wait.
        let run_probe = move || drop(sender.send(probe::why_unreachable(&nodes, timeout)));
        let thread = std::thread::Builder::new().name("reach".into()).spawn(run_probe);
        thread.map_err(|_| Status::Internal)?;
        select! {
            recv(answer) -> why => Ok(why.ok().flatten()),
            recv(self.signals) -> _ => Err(Status::Interrupted),
        }
    }

    /// Commits all dirty data. Logs and returns the error, if any.
    fn flush(&mut self) -> Option<Status> {
        let status = self.await_flush().err()?;
        if mem::replace(&mut self.flush_failed, true) {
            tracing::info!(%status, "the last flush failed too");
        } else {
            tracing::error!(%status, "not everything could be flushed");
        }
        Some(status)
    }

    /// Starts a flush and waits for it, which can take a minute or more. The client fails the flush
    /// once it stops making progress, and a repeated signal aborts the wait. After a failed
    /// flush, the next flush is still attempted, because it may save newer data, but it gets only a
    /// short timeout.
    fn await_flush(&mut self) -> CallResult {
        let (answer, result) = bounded(1);
        self.server.send_blocking(Input::Call { call: dfs_client::Call::Flush, answer })?;
        let deadline = if self.flush_failed { after(CLOSE_SESSION_TIMEOUT) } else { never() };
        let touch = tick(HEARTBEAT_INTERVAL);
        loop {
            select! {
                recv(result) -> result => return result.unwrap_or(Err(Status::ShuttingDown)),
                recv(deadline) -> _ => return Err(Status::TimedOut),
                recv(touch) -> _ => self.record.iter().for_each(FlushRecord::touch),
                recv(self.signals) -> _ => {
                    let first = *self.first_signal_at.get_or_insert_with(Instant::now);
                    if first.elapsed() >= REPEATED_SIGNAL_AFTER {
                        return Err(Status::Interrupted);
                    }
                }
            }
        }
    }

    /// Submits a client call and waits for its result, a signal or the timeout.
    fn call_client(&self, call: dfs_client::Call, timeout: Duration) -> CallResult {
        let (answer, result) = bounded(1);
        self.server.send_blocking(Input::Call { call, answer })?;
        let mut timeout = Timeout::new(timeout);
        while !timeout.is_over() {
            select! {
                recv(result) -> result => return result.unwrap_or(Err(Status::ShuttingDown)),
                recv(self.signals) -> _ => return Err(Status::Interrupted),
                default(timeout.next_wait()) => {}
            }
        }
        Err(Status::TimedOut)
    }

    /// The cause of any earlier data loss that no fsync of the root directory has reported.
    fn lost_changes(&self) -> Option<Status> {
        let (answer, result) = bounded(1);
        self.server.send_blocking(Input::LostChanges(answer)).ok()?;
        Timeout::new(CLOSE_SESSION_TIMEOUT).receive(&result).flatten()
    }

    /// Unmounts, flushes, closes the session, and stops the threads and embedded nodes. Fails if
    /// the mount could not be removed.
    fn shut_down(mut self, remote: &Remote) -> Result<(), String> {
        let mut watchdog = None;
        let mut failure = self.lost;
        let mut unmounted = Ok(());
        if let Some(mut mounted) = self.mounted.take() {
            watchdog = mounted.watchdog;
            match mounted.mount.unmount() {
                Ok(Unmounted::Gone) => {
                    let _ = Timeout::new(DISCONNECT_TIMEOUT).receive(&mounted.session.ended);
                }
                Ok(Unmounted::Detached) => tracing::warn!(
                    "the mount was busy, so it was detached; open files will return errors"
                ),
                Err(message) => unmounted = Err(message),
            }
            mounted.shared.iter_mut().for_each(Shared::close);
        }
        // A detached mount may still be in use. Fail further requests, because writes after the
        // final flush would never be committed.
        watchdog.iter().for_each(AbortOnExit::abort);
        if self.has_session {
            // umount(8) may have returned already, but this process must not exit until all data is
            // committed.
            failure = self.flush().or_else(|| self.lost_changes());
            self.end_session();
        }
        if let Err(error) = self.record.and_then(|record| record.finish(failure)) {
            tracing::info!(%error, "cannot report the flush result to `dfs umount`");
        }
        // Aborting the connection unblocks any of our threads that are stuck in the kernel.
        if let Some(watchdog) = watchdog {
            watchdog.end();
        }
        let is_complete = remote.run(|server, _| server.fs.has_committed_everything());
        let loss = (is_complete != Some(true)).then_some(Status::SessionGone);
        if let Err(error) = self.lifetime_record.and_then(|record| record.finish(loss)) {
            tracing::info!(%error, "cannot tell `dfs run` whether changes were lost");
        }
        let _ = self.server.send_blocking(Input::Stop);
        if let Some(thread) = self.server_thread.take() {
            let _ = thread.join();
        }
        drop(self.embedded.take());
        unmounted
    }

    fn end_session(&self) {
        let started = Instant::now();
        let (answer, result) = bounded(1);
        if self
            .server
            .send_blocking(Input::Call { call: dfs_client::Call::EndSession, answer })
            .is_ok()
        {
            match Timeout::new(CLOSE_SESSION_TIMEOUT).receive(&result) {
                Some(Ok(_)) => tracing::debug!(took = ?started.elapsed(), "closed the session"),
                _ => tracing::info!(
                    "the cluster did not confirm closing the session; it will expire"
                ),
            }
        }
    }
}

/// Whether the status means that no node is reachable or ready yet.
fn is_unavailable(status: Status) -> bool {
    matches!(status, Status::TimedOut | Status::Unavailable | Status::Disconnected)
}

fn ready_line(point: &Path, map: &ClusterMap) -> String {
    let nodes: Vec<String> = map
        .members
        .iter()
        .filter(|member| map.is_live(member.id))
        .map(|member| member.address.to_string())
        .collect();
    format!("ready mount={} cluster={} nodes={}", point.display(), map.cluster, nodes.join(","))
}

const _: () = assert!(CLOSE_SESSION_TIMEOUT.as_millis() + DISCONNECT_TIMEOUT.as_millis() < 2000);
const _: () = assert!(limits::EMBEDDED_NODES_MAX <= limits::NODES_MAX);

#[cfg(test)]
mod tests {
    use dfs_client::driver::Machine;
    use dfs_proto::link::{LinkAction, LinkEvent};
    use dfs_proto::time::Time;

    use super::*;

    const FLUSH_TIME: Duration = Duration::from_millis(1500);

    /// A stand-in for the network thread, in which each call takes `FLUSH_TIME`.
    #[derive(Default)]
    struct SlowServer(Option<(Time, Sender<CallResult>)>);

    impl Machine for SlowServer {
        type Input = Input;

        fn on_input(&mut self, now: Time, input: Input) {
            if let Input::Call { answer, .. } = input {
                self.0 = Some((now + FLUSH_TIME, answer));
            }
        }

        fn on_link(&mut self, _now: Time, _event: LinkEvent) {}

        fn on_deadline(&mut self, now: Time) {
            if let Some((_, answer)) = self.0.take_if(|(at, _)| *at <= now) {
                let _ = answer.try_send(Ok(dfs_client::Reply::Done));
            }
        }

        fn next_deadline(&self) -> Time {
            self.0.as_ref().map_or(Time::NEVER, |(at, _)| *at)
        }

        fn poll_action(&mut self) -> Option<LinkAction> {
            None
        }

        fn is_done(&self) -> bool {
            false
        }
    }

    #[test]
    fn only_repeated_signal_aborts_flush() {
        let (server, _) = driver::spawn("slow", SlowServer::default(), None).unwrap();
        let (sender, signals) = bounded(1);
        let (_cluster_lost_sender, cluster_lost) = bounded(1);
        let (_reporter, report) = bounded(1);
        let mut process = MountProcess {
            server,
            server_thread: None,
            cluster_lost,
            embedded: None,
            has_session: true,
            lost: None,
            flush_failed: false,
            first_signal_at: None,
            mounted: None,
            record: FlushRecord::create(),
            lifetime_record: FlushRecord::for_lifetime(),
            signals,
            report,
            startup_timeout: Duration::ZERO,
            wait: Duration::ZERO,
        };
        // As in a system shutdown, SIGTERM arrives during the flush that follows the unmount.
        sender.send(Signal(libc::SIGTERM)).unwrap();
        process.flush();
        assert!(!process.flush_failed, "the first signal must not abort the flush");
        sender.send(Signal(libc::SIGTERM)).unwrap();
        process.flush();
        assert!(process.flush_failed, "a second signal must abort the flush");
    }
}
