//! Starts a group's nodes, restarts those that crash, and forwards stop signals. Toward scripts and
//! systemd, the group behaves like one node. A stalled node is left alone: a restart erases it.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use dfs_node::args::{Options, Progress};
use dfs_node::event_loop::SAME_SIGNAL_WITHIN;
use dfs_node::node::Start;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId};
use dfs_runtime::clock;
use dfs_runtime::discovery::cluster_record::ClusterRecord;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigHandler, Signal, kill, signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use super::child::{self, REPORT_INTERVAL, Report, STOP_NOW};
use super::options;
use crate::notify;

/// How long a crashed node stays down, like `RestartSec` in the systemd unit.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// How much longer than the nodes expect systemd is asked to wait.
const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Size of the receive buffer. The longest report is an error message with a few addresses.
const REPORT_BYTES_MAX: usize = 16 << 10;

/// One node of the group, across restarts. It is removed once the node has stopped for good.
struct Slot {
    /// Identifies the node in logs, starting at 1.
    number: usize,
    options: Options,
    /// `None` while the node waits to be started.
    pid: Option<Pid>,
    start_at: Time,
    report: Report,
}

impl Slot {
    fn is_ready(&self) -> bool {
        self.report.listen.is_some()
    }

    /// Where other nodes reach this one, if it is ready.
    fn address(&self) -> Option<Address> {
        let listen = self.report.listen.as_ref()?;
        Some(self.options.advertise.as_ref().unwrap_or(listen).clone())
    }
}

struct Supervisor {
    slots: Vec<Slot>,
    signals: SignalFd,
    reports: UnixDatagram,
    /// The other end of `reports`, which all nodes share.
    report_sender: UnixDatagram,
    /// The record for local cluster discovery. Without one, local clients would mistake this
    /// process for a starting node and wait for it.
    record: Option<ClusterRecord>,
    /// The cluster, once all nodes have become ready.
    cluster: Option<ClusterId>,
    is_settled: bool,
    stopping_since: Option<Time>,
    /// The first error that ended the group or interrupted a drain.
    failure: Option<String>,
}

/// Runs the nodes until all have stopped. The process must have only one thread.
pub fn run(group: &Options) -> Result<(), String> {
    let mut supervisor =
        Supervisor::new(group).map_err(|error| format!("cannot supervise the nodes: {error}"))?;
    let interval = group.watchdog.map_or(Duration::MAX, |watchdog| watchdog.interval);
    let interval = interval.min(REPORT_INTERVAL);
    let mut notify_at = Time(0);
    while !supervisor.slots.is_empty() {
        supervisor.start_nodes(clock::now());
        supervisor.wait(interval);
        let now = clock::now();
        supervisor.read_signals(now);
        supervisor.read_reports();
        supervisor.reap(now);
        if supervisor.stopping_since.is_none() {
            supervisor.announce_readiness();
        }
        if now >= notify_at {
            notify_at = now + interval;
            supervisor.announce_handover(now);
            if let Some(watchdog) = group.watchdog {
                (watchdog.notify)();
            }
        }
    }
    supervisor.failure.map_or(Ok(()), Err)
}

impl Supervisor {
    fn new(group: &Options) -> io::Result<Self> {
        let count = group.count;
        // An inherited `SIG_IGN` would discard the nodes' exit statuses.
        // SAFETY: no handler is installed.
        unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) }?;
        let signals = child::stop_signals() | Signal::SIGCHLD;
        (signals | STOP_NOW).thread_block()?;
        let (reports, report_sender) = UnixDatagram::pair()?;
        reports.set_nonblocking(true)?;
        report_sender.set_nonblocking(true)?;
        let slot = |index| Slot {
            number: usize::from(index) + 1,
            options: options::of_node(group, index),
            pid: None,
            start_at: Time(0),
            report: Report::default(),
        };
        Ok(Supervisor {
            slots: (0..count).map(slot).collect(),
            signals: SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK)?,
            reports,
            report_sender,
            record: ClusterRecord::create(ClusterId(0), [], None).ok(),
            cluster: None,
            is_settled: false,
            stopping_since: None,
            failure: None,
        })
    }

    fn start_nodes(&mut self, now: Time) {
        for index in 0..self.slots.len() {
            let slot = &self.slots[index];
            if slot.pid.is_some() || now < slot.start_at {
                continue;
            }
            let mut options = slot.options.clone();
            if let Start::Join(seeds) = &mut options.start {
                seeds.extend(self.slots.iter().filter_map(Slot::address));
                if seeds.is_empty() {
                    continue; // The first node is still bootstrapping.
                }
            }
            match child::spawn(slot.number, options, &self.report_sender) {
                Ok(pid) => {
                    tracing::info!(number = slot.number, %pid, "started a node");
                    self.slots[index].pid = Some(pid);
                }
                Err(error) => return self.on_exit(now, index, Some(format!("fork: {error}"))),
            }
        }
    }

    fn wait(&self, timeout: Duration) {
        let sources = [self.signals.as_fd(), self.reports.as_fd()];
        let mut sources = sources.map(|source| PollFd::new(source, PollFlags::POLLIN));
        // The caller checks every source anyway, so an error only ends the wait early.
        let _ = poll(&mut sources, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX));
    }

    fn read_signals(&mut self, now: Time) {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            if signal.ssi_signo != Signal::SIGCHLD as u32 {
                let is_second =
                    self.stopping_since.is_some_and(|first| now.since(first) >= SAME_SIGNAL_WITHIN);
                self.stop(now, if is_second { STOP_NOW } else { Signal::SIGTERM });
            }
        }
    }

    fn read_reports(&mut self) {
        let mut buffer = [0; REPORT_BYTES_MAX];
        while let Ok(length) = self.reports.recv(&mut buffer) {
            let Ok(report) = serde_json::from_slice::<Report>(&buffer[..length]) else { continue };
            let pid = Some(Pid::from_raw(report.pid));
            if let Some(slot) = self.slots.iter_mut().find(|slot| slot.pid == pid) {
                slot.report = report;
            }
        }
    }

    fn reap(&mut self, now: Time) {
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::WNOHANG))
            && status != WaitStatus::StillAlive
        {
            // The node's last report may explain its exit.
            self.read_reports();
            let error = match status {
                WaitStatus::Exited(_, code @ 1..) => Some(format!("exited with code {code}")),
                WaitStatus::Signaled(_, signal, _) => Some(format!("killed by {signal}")),
                _ => None,
            };
            if let Some(index) = self.slots.iter().position(|slot| slot.pid == status.pid()) {
                self.on_exit(now, index, error);
            }
        }
    }

    /// Restarts a failed node, unless the group is starting or stopping. A node that exits without
    /// an error was drained or shut down, and stays down.
    fn on_exit(&mut self, now: Time, index: usize, error: Option<String>) {
        let mut slot = self.slots.remove(index);
        let report = std::mem::take(&mut slot.report);
        let error = report.error.or(error).map(|error| format!("node {}: {error}", slot.number));
        let has_failed_to_start = error.is_some() && self.cluster.is_none();
        // Stop the group if none of its nodes is ready anymore. The cluster may be gone, and
        // restarted nodes would then wait forever to rejoin it.
        let was_last = !self.slots.iter().any(Slot::is_ready);
        if self.stopping_since.is_some() || has_failed_to_start || was_last {
            self.failure = self.failure.take().or(error);
            self.stop(now, Signal::SIGTERM);
        } else if let Some(error) = error {
            tracing::error!("{error}; restarting it");
            // Always rejoin, so that a restart never forms a second cluster. Reuse the port even if
            // the OS chose it, so that the node replaces its previous incarnation.
            slot.options.start = Start::Join(options::seeds(&slot.options.start).to_vec());
            slot.options.listen = report.listen.unwrap_or(slot.options.listen);
            self.slots.insert(index, Slot { pid: None, start_at: now + RESTART_DELAY, ..slot });
        }
    }

    /// Signals all nodes at once, so that they do not hand their data to each other.
    fn stop(&mut self, now: Time, signal: Signal) {
        self.stopping_since.get_or_insert(now);
        self.slots.retain(|slot| slot.pid.is_some());
        for pid in self.slots.iter().filter_map(|slot| slot.pid) {
            let _ = kill(pid, signal).and_then(|()| kill(pid, Signal::SIGCONT));
        }
    }

    fn announce_readiness(&mut self) {
        let reports = || self.slots.iter().map(|slot| &slot.report);
        let Some(cluster) = reports().next().map(|report| report.cluster) else { return };
        if !reports().all(|report| report.listen.is_some() && report.cluster == cluster) {
            return;
        }
        let previous = self.cluster.replace(cluster);
        if previous != Some(cluster) {
            if let Some(record) = &self.record {
                let _ = record.set_cluster(cluster);
            }
            notify::progress(Progress::Member { cluster });
        }
        if previous.is_none() {
            for Report { listen, node, .. } in reports() {
                listen.iter().for_each(|listen| notify::ready(listen, cluster, *node));
            }
        }
        if !self.is_settled && reports().all(|report| report.is_settled) {
            self.is_settled = true;
            notify::progress(Progress::Settled);
        }
    }

    fn announce_handover(&self, now: Time) {
        let reports = || self.slots.iter().map(|slot| &slot.report);
        if self.stopping_since.is_some()
            && let Some(end) = reports().filter_map(|report| report.leaves_by).max()
            && end > now
        {
            let chunks = reports().map(|report| report.chunks).sum();
            let within = end.since(now) + STOP_MARGIN;
            notify::progress(Progress::HandingOver { within, chunks });
        }
    }
}
