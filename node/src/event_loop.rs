//! The node's driver. Runs one node on the calling thread: waits for events, reads the clock once,
//! feeds the state machine and executes its outputs. It handles sockets, clocks and signals, and
//! makes no decisions about the cluster.
//!
//! Like the client and mount loops, this loop sleeps when idle instead of busy-polling. Waking an
//! idle CPU takes up to 50 us in a virtual machine, and a metadata update wakes four to eight
//! threads in sequence. Polling briefly before sleeping would avoid these wakeups, but on a machine
//! with few CPUs it starves the threads that have work. Without polling, most `dfs bench`
//! operations are at least as fast, and a small file takes a third less CPU time. The cost is about
//! 20 us on the first request after an idle period.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::thread;
use std::time::Duration;

use dfs_proto::cluster::capacity;
use dfs_proto::link::LinkEvent;
use dfs_proto::machine::MachineKey;
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, NodeId, Timestamp};
use dfs_runtime::clock;
use dfs_runtime::discovery::cluster_record::ClusterRecord;
use dfs_runtime::discovery::probe;
use dfs_runtime::entropy;
use dfs_runtime::http;
use dfs_runtime::http::server::HttpServer;
use dfs_runtime::net::Net;
use dfs_runtime::options::is_ignored;
use dfs_runtime::secret::SecretFile;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::args::{Options, Progress, Watchdog};
use crate::memory::{MemoryPolicy, MemoryUsage};
use crate::node::{HEARTBEAT_LATE_DATA_NODE, Linger, Node, NodeConfig, NodeOutput, Start};
use crate::prefault::{Prefaulter, page_size};
use crate::save_tasks::{SaveOptions, SaveTasks};
use crate::web_pages::Pages;

/// The loop checks its stop flag at least this often. Heartbeats wake the loop more often anyway,
/// so the check causes no extra wakeups on an idle node.
const WAIT_MAX: Duration = HEARTBEAT_LATE_DATA_NODE;
/// How long a stopped node tries to flush its queued frames.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a draining node reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Resident memory is read this often at most.
const RESIDENT_INTERVAL: Duration = Duration::from_millis(10);

/// The `RLIMIT_NOFILE` that a node requests. It exceeds the node's connection limit.
const DESCRIPTORS_WANTED: libc::rlim_t = 1 << 14;

/// Values of the stop flag: keep running, drain and stop, stop immediately.
const RUN: u8 = 0;
const LEAVE: u8 = 1;
const STOP: u8 = 2;

/// Asks a running node to stop. Threads and signal handlers may share it.
#[derive(Clone, Debug, Default)]
pub struct Stop(Arc<AtomicU8>);

impl Stop {
    /// Makes the node hand over leadership and data, and then stop. A second call stops it
    /// immediately.
    pub fn leave(&self) {
        if self.0.compare_exchange(RUN, LEAVE, Ordering::SeqCst, Ordering::SeqCst).is_err() {
            self.now();
        }
    }

    /// Stops the node immediately.
    pub fn now(&self) {
        self.0.store(STOP, Ordering::SeqCst);
    }

    fn level(&self) -> u8 {
        self.0.load(Ordering::SeqCst)
    }
}

static SIGNAL_STOP: OnceLock<Stop> = OnceLock::new();
/// When the first signal arrived, or 0 if none has.
static FIRST_SIGNAL_AT: AtomicU64 = AtomicU64::new(0);
/// A signal this soon after the first counts as a duplicate: timeout(1) sends SIGTERM twice, and
/// when a terminal is closed, both the shell and the kernel send SIGHUP.
pub const SAME_SIGNAL_WITHIN: Duration = Duration::from_millis(100);

extern "C" fn on_signal(_: libc::c_int) {
    // Use only atomics and the clock, which are async-signal-safe.
    let Some(stop) = SIGNAL_STOP.get() else { return };
    let now = clock::now();
    match FIRST_SIGNAL_AT.compare_exchange(0, now.0, Ordering::SeqCst, Ordering::SeqCst) {
        Err(first) if now.since(Time(first)) < SAME_SIGNAL_WITHIN => {}
        _ => stop.leave(),
    }
}

/// Installs handlers for SIGTERM, SIGINT and SIGHUP. The first signal drains and stops the node; a
/// second stops it immediately. SIGHUP stays ignored under `nohup`. Call this only from a node's
/// `main`; a second call has no effect.
pub fn stop_on_signals(stop: &Stop) {
    let _ = SIGNAL_STOP.set(stop.clone());
    let is_caught = |signal: &libc::c_int| *signal != libc::SIGHUP || !is_ignored(*signal);
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP].into_iter().filter(is_caught) {
        // SAFETY: the action is fully initialized, and the handler uses only atomics and the clock.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_signal as extern "C" fn(libc::c_int) as libc::sighandler_t;
            libc::sigemptyset(&mut action.sa_mask);
            libc::sigaction(signal, &action, std::ptr::null_mut());
        }
    }
}

/// Runs a node until it or the whole cluster is stopped. Calls `ready` once, with the address on
/// which the node listens. An error is one line of text for the user.
pub fn serve(
    options: &Options,
    stop: &Stop,
    ready: impl FnOnce(&Address, ClusterId, NodeId),
) -> Result<(), String> {
    serve_supervised(options, stop, ready, None)
}

/// Called after each iteration of the event loop.
pub type Observer<'a> = &'a mut dyn FnMut(Time, &Node);

/// Like [`serve`], but calls `observer` after each iteration of the event loop. Nodes started by
/// `dfs-node --count` use it to report to their supervisor process.
pub fn serve_supervised(
    options: &Options,
    stop: &Stop,
    ready: impl FnOnce(&Address, ClusterId, NodeId),
    observer: Option<Observer<'_>>,
) -> Result<(), String> {
    raise_descriptor_limit();
    let mut net = Net::new().map_err(|error| format!("cannot set up the network: {error}"))?;
    net.set_rate(options.rate);
    // Set no memory budget for `--memory 0`. Such a node only votes, and its memory use depends on
    // the size of the namespace.
    if options.memory > 0 {
        net.set_memory(options.memory);
    }
    net.set_secret(options.secret.clone());
    let listen =
        net.listen(&options.listen).map_err(|error| cannot_listen(&options.listen, &error))?;
    let is_private = options.secret.is_none() && !options.is_insecure && listen.is_local();
    if is_private {
        dfs_runtime::net::connect::keep_private(&mut net)?;
    }
    let mut config = NodeConfig {
        rate: options.rate,
        zone: options.zone.clone(),
        ..NodeConfig::new(
            options.advertise.clone().unwrap_or_else(|| listen.clone()),
            capacity::usable_memory(options.memory),
            options.start.clone(),
        )
    };
    if options.one_release {
        config.raise_after = Duration::ZERO;
    }
    // The node derives its ID and all its random choices from this seed.
    let seed = entropy::draw().map(u64::from_ne_bytes).map_err(|error| error.to_string())?;
    let machine = dfs_runtime::own_hosts::own_machine().map(|name| MachineKey::of(&name));
    config.id = machine.map(|machine| machine.node_id(Random::new(seed).next()));
    let secret = options.secret.as_ref().map(SecretFile::path);
    let record = ClusterRecord::create(ClusterId(0), [&config.address], secret);
    // A node waits briefly for its previous cluster before it forms a new one. A single local
    // bootstrap node starts at once, because it rarely has one and can still switch to it later.
    let is_local = config.address.is_local();
    let has_ephemeral_port =
        options.advertise.is_none() && matches!(options.listen, Address::Tcp { port: 0, .. });
    let has_peers = observer.is_some() || matches!(options.start, Start::Peers { .. });
    let waits = !has_ephemeral_port && (!is_local || has_peers);
    let address = config.address.clone();
    let create = if waits { Node::new_or_rejoining } else { Node::new };
    let mut node = create(config, clock::now(), clock::wall(), seed);
    node.has_ephemeral_port = has_ephemeral_port;
    node.machine = machine;
    node.set_linger(Linger { time: options.linger, group_size: options.count.into() });
    if let Some(SaveOptions { directory, every, .. }) = &options.saves {
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.clone());
        node.enable_saves(directory.display().to_string(), *every);
    }
    let saves = options.saves.as_ref().map(|saves| SaveTasks::new(saves, address));
    if options.debug_faults {
        tracing::warn!("--debug-faults is set: clients may corrupt chunks on this node");
        node.permit_faults();
    }
    let usable = capacity::usable_memory(options.memory);
    tracing::info!(%listen, node = %node.id(), lends = usable, "listening");
    report_unknown_hosts(&options.start);
    let freed = options.return_memory.map(|return_memory| FreedMemory {
        policy: MemoryPolicy::new(options.memory),
        return_memory,
    });
    // Local-only nodes do not prefault: they are mostly for tests, where many share one machine.
    let prefaults = freed.is_some() && options.memory > 0 && !is_local;
    let prefaulter = prefaults.then(|| Prefaulter::new(clock::now(), options.memory));
    let http = options.http.as_ref().map(|http| bind_http(http, is_private)).transpose()?;
    let housekeeping = Housekeeping {
        freed,
        prefaulter,
        watchdog: options.watchdog,
        notify_at: Time(0),
        on_progress: options.on_progress,
        observer,
        is_settled: false,
        progress_at: Time(0),
        saves: saves.transpose()?,
        http,
        record,
        replicas: options.replicas,
    };
    run(net, node, stop, housekeeping, |cluster, node| ready(&listen, cluster, node))
}

/// Warns at startup about peer host names that do not resolve. The node keeps retrying, because the
/// name service may start later than the node.
fn report_unknown_hosts(start: &Start) {
    let (Start::Join(nodes) | Start::Peers { peers: nodes, .. }) = start else { return };
    let named: Vec<Address> = nodes.iter().filter(|node| probe::has_name(node)).cloned().collect();
    if named.is_empty() {
        return;
    }
    let report = move || {
        if let Some(unknown) = probe::unknown_hosts(&named) {
            tracing::warn!("{unknown}; retrying, but check the host name");
        }
    };
    // Use a thread, because an unresponsive resolver blocks for many seconds. If spawning fails,
    // the node still logs its join failures later.
    let _ = std::thread::Builder::new().name("names".into()).spawn(report);
}

fn bind_http(address: &Address, is_private: bool) -> Result<HttpServer, String> {
    let (mut http, actual) = HttpServer::bind(address)
        .map_err(|error| cannot_listen(address, &error).replace("--listen", "--http"))?;
    if is_private && address.is_local() {
        dfs_runtime::http::server::keep_pages_private(&mut http);
    }
    tracing::info!(http = %actual, "serving the status page and metrics");
    Ok(http)
}

/// Housekeeping that the event loop does besides running the node.
struct Housekeeping<'a> {
    freed: Option<FreedMemory>,
    prefaulter: Option<Prefaulter>,
    watchdog: Option<Watchdog>,
    /// When to notify the watchdog again.
    notify_at: Time,
    on_progress: Option<fn(Progress)>,
    observer: Option<Observer<'a>>,
    /// Whether [`Progress::Settled`] was reported.
    is_settled: bool,
    /// When to report drain progress again.
    progress_at: Time,
    saves: Option<SaveTasks>,
    http: Option<HttpServer>,
    /// Lets other processes of this account discover the cluster.
    record: io::Result<ClusterRecord>,
    /// See [`Options::replicas`].
    replicas: Option<u8>,
}

impl Housekeeping<'_> {
    fn notify_watchdog(&mut self, now: Time) {
        if let Some(watchdog) = self.watchdog.filter(|_| now >= self.notify_at) {
            self.notify_at = now + watchdog.interval;
            (watchdog.notify)();
        }
    }

    fn record_cluster(&self, cluster: ClusterId) {
        let recorded = match &self.record {
            Ok(record) => record.set_cluster(cluster).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = recorded {
            tracing::info!(error, "cannot register this node for discovery; clients need --nodes");
        }
    }

    fn report_progress(&mut self, now: Time, node: &Node) {
        if let Some(observe) = &mut self.observer {
            observe(now, node);
        }
        let Some(report) = self.on_progress else { return };
        if !self.is_settled && node.is_settled() {
            self.is_settled = true;
            report(Progress::Settled);
        }
        if let Some(ends) = node.leaves_by().filter(|_| now >= self.progress_at) {
            self.progress_at = now + PROGRESS_INTERVAL;
            let within = ends.since(now) + 2 * PROGRESS_INTERVAL;
            report(Progress::HandingOver { within, chunks: node.chunks_held() });
        }
    }

    /// Defragments, and returns freed memory to the system, as far as either is due. Returns the
    /// resident size, and when to call this again.
    fn return_memory(&mut self, now: Time, node: &mut Node) -> (u64, Time) {
        let mut resident = resident_bytes();
        let Some(FreedMemory { policy, return_memory }) = &mut self.freed else {
            return (resident, now + RESIDENT_INTERVAL);
        };
        let memory = MemoryUsage { resident, used: node.used_bytes() };
        if policy.is_purge_due(now, memory) | policy.defragment(now, node) {
            return_memory();
            resident = resident_bytes();
            policy.on_purged(now, resident);
            self.prefaulter.iter_mut().for_each(Prefaulter::on_purged);
        }
        (resident, if policy.is_defragmenting() { now } else { now + RESIDENT_INTERVAL })
    }

    /// Prefaults a buffer if one is due, and returns when the next one is due.
    fn prefault(&mut self, now: Time, messages: usize, memory: MemoryUsage) -> Time {
        let Some(prefaulter) = &mut self.prefaulter else { return Time::NEVER };
        if prefaulter.is_due(now, messages, memory, has_free_memory) {
            prefaulter.fill_buffer(now, clock::now);
        }
        prefaulter.next_deadline()
    }

    /// Serves HTTP requests, and returns how long the loop may sleep before calling this again.
    fn serve_pages(&mut self, now: Time, node: &mut Node, net: &Net) -> Duration {
        let Some(http) = &mut self.http else { return Duration::MAX };
        let mut pages = Pages { node, net, now, wall: clock::wall() };
        http.turn(now, |request| http::answer(request, net.secret(), &mut pages));
        http.wait(now)
    }
}

/// When and how to return freed memory to the system.
struct FreedMemory {
    policy: MemoryPolicy,
    return_memory: fn(),
}

fn run(
    mut net: Net,
    mut node: Node,
    stop: &Stop,
    mut housekeeping: Housekeeping<'_>,
    ready: impl FnOnce(ClusterId, NodeId),
) -> Result<(), String> {
    let mut ready = Some(ready);
    let mut events: Vec<LinkEvent> = Vec::new();
    let mut leaving = false;
    let mut resident = 0;
    let mut resident_at = clock::now();
    loop {
        let now = clock::now();
        let wall = clock::wall();
        let messages = events.len();
        events.drain(..).for_each(|event| handle(&mut node, &net, now, wall, event));
        if let Some((peer, level)) = net.take_outdated_node() {
            node.on_outdated_node(now, &peer, level);
        }
        match stop.level() {
            RUN => {}
            LEAVE if leaving => {}
            LEAVE => {
                leaving = true;
                node.leave(now);
            }
            _ => return Ok(()),
        }
        housekeeping.notify_watchdog(now);
        if now >= node.next_deadline() {
            node.on_deadline(now, wall);
        }
        while let Some(output) = node.poll_output() {
            match output {
                NodeOutput::Link(action) => net.act(action),
                NodeOutput::Identity(hello) => net.set_identity(hello),
                // Free the value on another thread, to avoid stalling the event loop. If spawning
                // fails, the value is freed here.
                NodeOutput::Discard(tree) => {
                    if let Some(freed) = &mut housekeeping.freed {
                        freed.policy.on_namespace_freed(now);
                    }
                    _ = thread::Builder::new().spawn(move || drop(tree));
                }
                NodeOutput::Ready { cluster, node } => {
                    housekeeping.record_cluster(cluster);
                    if let Some(report) = housekeeping.on_progress {
                        report(Progress::Member { cluster });
                    }
                    // Call `ready` only once, although the node may become ready again as a new
                    // incarnation.
                    ready.take().into_iter().for_each(|ready| ready(cluster, node));
                }
                NodeOutput::Stopped { .. } => {
                    return net
                        .finish(FINISH_TIMEOUT)
                        .map_err(|error| format!("network failed: {error}"));
                }
            }
        }
        let replicas = node.map().replicas;
        if ready.is_none() && housekeeping.replicas.take().is_some_and(|given| given != replicas) {
            tracing::warn!("--replicas has no effect: the cluster was formed with {replicas}");
        }
        if let Some(why) = node.explain_join_failures(now, |address| net.dial_error(address)) {
            tracing::warn!("no cluster yet, trying again: {why}");
        }
        let ended = clock::now();
        node.end_iteration(ended);
        housekeeping.report_progress(ended, &node);
        let http_wait = housekeeping.serve_pages(ended, &mut node, &net);
        if ended >= resident_at {
            (resident, resident_at) = housekeeping.return_memory(ended, &mut node);
            node.set_resident(resident);
        }
        // Wake up for the next measurement only to continue defragmenting.
        let defragment_at = if resident_at <= ended { ended } else { Time::NEVER };
        let memory = MemoryUsage { resident, used: node.used_bytes() };
        let prefault_at = housekeeping.prefault(ended, messages, memory);
        let saves = housekeeping.saves.as_mut();
        let saves_at = saves.map_or(Time::NEVER, |tasks| tasks.advance(ended, &mut node, &mut net));
        let deadline = node.next_deadline().min(prefault_at).min(defragment_at).min(saves_at);
        let wait = deadline.since(ended).min(WAIT_MAX).min(http_wait);
        net.poll(Some(wait), &mut events).map_err(|error| format!("network failed: {error}"))?;
    }
}

fn handle(node: &mut Node, net: &Net, now: Time, wall: Timestamp, event: LinkEvent) {
    let opened = match &event {
        LinkEvent::Up { link, .. } if link.is_incoming() => Some(*link),
        _ => None,
    };
    node.handle(now, wall, event);
    if let Some((link, host)) = opened.and_then(|link| Some((link, net.host(link)?))) {
        node.set_host(link, host);
    }
}

/// Raises the soft limit on open files, at most to the hard limit. If this fails, the node can
/// accept fewer connections.
fn raise_descriptor_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && soft < DESCRIPTORS_WANTED
    {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard.min(DESCRIPTORS_WANTED), hard);
    }
}

fn cannot_listen(address: &Address, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse if matches!(address, Address::Unix(_)) => {
            format!(
                "cannot listen on {address}: the address is in use by one of your nodes; to add a \
                 node to its cluster: --listen {address}2 --join {address}"
            )
        }
        io::ErrorKind::AddrNotAvailable => {
            format!("cannot listen on {address}: not an address of this machine; check --listen")
        }
        io::ErrorKind::AddrInUse => {
            format!(
                "cannot listen on {address}: the address is in use; stop the other program, or \
                choose another with --listen"
            )
        }
        io::ErrorKind::PermissionDenied => {
            format!("cannot listen on {address}: permission denied; choose another with --listen")
        }
        _ => format!("cannot listen on {address}: {error}; choose another with --listen"),
    }
}

/// Whether at least half of the machine's memory is free.
fn has_free_memory() -> bool {
    let table = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let field = |name: &str| {
        let value = table.lines().find_map(|line| line.strip_prefix(name))?;
        value.trim().trim_end_matches(" kB").parse::<u64>().ok()
    };
    let total = field("MemTotal:");
    let free = field("MemAvailable:");
    total.zip(free).is_some_and(|(total, free)| free >= total / 2)
}

fn resident_bytes() -> u64 {
    // Keep the file open: it is read often, and opening it costs more than reading it.
    static STATM: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/statm").ok());
    let mut text = [0; 128];
    let length = STATM.as_ref().and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
    let pages = std::str::from_utf8(&text[..length])
        .ok()
        .and_then(|text| text.split_whitespace().nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * page_size() as u64
}
