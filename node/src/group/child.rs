//! The process of one node in a group, and its reports to the supervisor.

use std::cell::OnceCell;
use std::os::unix::net::UnixDatagram;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_node::args::Options;
use dfs_node::event_loop::{self, Stop};
use dfs_node::node::Node;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, NodeId};
use dfs_runtime::clock;
use dfs_runtime::options::is_ignored;
use nix::sys::prctl;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::unistd::{ForkResult, Pid, fork, getpid, getppid};
use serde::{Deserialize, Serialize};

/// Makes a node stop without draining. A second stop signal cannot serve this purpose, because a
/// single Ctrl-C already reaches a node twice: from the terminal and from the supervisor, with any
/// delay in between.
pub const STOP_NOW: Signal = Signal::SIGUSR1;

/// An unchanged report is repeated at this interval, in case it was dropped.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);

static STOP: LazyLock<Stop> = LazyLock::new(Stop::default);

/// A node's current state, sent as one datagram.
#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub pid: i32,
    /// The listen address, set once the node has become ready.
    pub listen: Option<Address>,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub is_settled: bool,
    /// Number of members in the cluster, including dead ones.
    pub members: usize,
    /// If the node is draining, the time until which to wait for it.
    pub leaves_by: Option<Time>,
    pub chunks: u64,
    /// Why the node is about to exit with a failure.
    pub error: Option<String>,
}

/// The signals that drain and stop a node or a group. SIGHUP stays ignored under `nohup`.
pub fn stop_signals() -> SigSet {
    let hangup = (!is_ignored(libc::SIGHUP)).then_some(Signal::SIGHUP);
    [Signal::SIGTERM, Signal::SIGINT].into_iter().chain(hangup).collect()
}

/// Forks a node, whose log lines carry `number`. The caller blocks the [`stop_signals`] and
/// [`STOP_NOW`], so that they stay pending until the node can handle them.
pub fn spawn(number: usize, options: Options, socket: &UnixDatagram) -> nix::Result<Pid> {
    let supervisor = getpid();
    // SAFETY: the supervisor never starts a thread, so the child inherits no held locks.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        return Ok(child);
    }
    let _span = tracing::error_span!("node", number).entered();
    let result = handle_signals(supervisor)
        .map_err(|error| format!("cannot handle signals: {error}"))
        .and_then(|()| serve(options, socket));
    let Err(error) = result else { std::process::exit(0) };
    send(socket, &Report { pid: getpid().as_raw(), error: Some(error), ..Report::default() });
    std::process::exit(1)
}

extern "C" fn on_signal(signal: libc::c_int) {
    static IS_LEAVING: AtomicBool = AtomicBool::new(false);
    if signal == STOP_NOW as libc::c_int {
        STOP.now();
    } else if !IS_LEAVING.swap(true, Ordering::SeqCst) {
        STOP.leave();
    }
}

fn handle_signals(supervisor: Pid) -> nix::Result<()> {
    LazyLock::force(&STOP);
    let signals = stop_signals() | STOP_NOW;
    let action = SigAction::new(SigHandler::Handler(on_signal), SaFlags::empty(), SigSet::empty());
    for signal in &signals {
        // SAFETY: `STOP` is initialized, so the handler uses only atomics.
        unsafe { sigaction(signal, &action) }?;
    }
    // If the supervisor is killed, drain and exit. The supervisor may have died before this call.
    prctl::set_pdeathsig(Signal::SIGTERM)?;
    if getppid() != supervisor {
        STOP.now();
    }
    signals.thread_unblock()
}

fn serve(mut options: Options, socket: &UnixDatagram) -> Result<(), String> {
    // The secret may have been rotated since the supervisor read it. Reread only a regular file,
    // because a pipe cannot be read twice.
    if let Some(secret) = options.secret.as_mut().filter(|secret| secret.path().is_file()) {
        secret.refresh(clock::now());
    }
    let listen = OnceCell::new();
    let mut reported_stage = None;
    let mut report_at = Time(0);
    let mut observe = |now: Time, node: &Node| {
        let stage = Some((node.is_ready(), node.is_settled(), node.leaves_by().is_some()));
        if stage == reported_stage && now < report_at {
            return;
        }
        reported_stage = stage;
        report_at = now + REPORT_INTERVAL;
        let report = Report {
            pid: getpid().as_raw(),
            listen: listen.get().cloned(),
            cluster: node.map().cluster,
            node: node.id(),
            is_settled: node.is_settled(),
            members: node.map().members.len(),
            leaves_by: node.leaves_by(),
            chunks: node.chunks().usage().chunks,
            error: None,
        };
        send(socket, &report);
    };
    let ready = |address: &Address, _, _| _ = listen.set(address.clone());
    event_loop::serve_supervised(&options, &STOP, ready, Some(&mut observe))
}

/// Drops the report if the socket is full, so that a stalled supervisor cannot stall the node.
fn send(socket: &UnixDatagram, report: &Report) {
    if let Ok(bytes) = serde_json::to_vec(report) {
        let _ = socket.send(&bytes);
    }
}
