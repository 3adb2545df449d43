//! Stopping, as the stopping node sees it.
//!
//! After a stop signal or `dfs drain`, a node keeps serving until a committed log entry releases
//! it. The leader decides that; see `leader::cluster::departures`. Without a leader, nobody is
//! released. The one exception is a cluster that has ended: its signalled nodes linger and exit
//! once every other member is known to have exited or been signalled too.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::countdown::Countdown;
use dfs_proto::health::count;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{Notice, Request};

use crate::namespace::{Namespace, Shutdown};
use crate::node::config::Linger;
use crate::node::io::{Io, NodeOutput, Purpose, Stage};
use crate::node::replication::store::MetadataStore;

/// The default of `--linger`, which is long enough for a service to restart.
const LINGER_DEFAULT: Duration = Duration::from_secs(8);
/// How long a released node waits, so that its last messages arrive.
const STOP_GRACE: Duration = Duration::from_millis(200);
/// How long the leader keeps announcing a shutdown to nodes that have not exited.
const ANNOUNCE_MAX: Duration = Duration::from_secs(3);
/// How long a member counts as reachable after it has said that it is stopping.
const STOPPING_VALID_FOR: Duration = Duration::from_secs(3);
/// How often a stopping node logs what it is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(2);

impl Linger {
    /// There is no wait if there is nothing to lose. By default, there is also none if the cluster
    /// is only this node's group, which cannot restart before this node has exited.
    pub(crate) fn start(io: &Io, metadata: &MetadataStore) -> Countdown {
        let Linger { time, group_size } = io.linger;
        let is_empty = metadata.has_namespace(io) && metadata.namespace.usage().inodes <= 1;
        let host = io.member().host();
        let is_alone = (1..=group_size.max(1)).contains(&io.map.members.len())
            && io.map.members.iter().all(|member| member.host() == host);
        let time = time.unwrap_or(if is_alone { Duration::ZERO } else { LINGER_DEFAULT });
        let time = if is_empty { Duration::ZERO } else { time };
        Countdown::new(io.now, time).with_step(limits::NODE_PAUSE_MIN)
    }
}

/// This node's progress in leaving the cluster.
#[derive(Debug, Default)]
pub(crate) enum Leaving {
    #[default]
    No,
    Draining(Draining),
    /// The node has been released.
    Stopping {
        at: Time,
        reason: &'static str,
        /// Set if the whole cluster has been released.
        shutdown: Option<Shutdown>,
        /// Until then, the node stays to tell the others of the shutdown.
        announce_until: Time,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Draining {
    since: Time,
    next_try: Time,
    report_at: Time,
    /// Whether a leave request to the leader is in flight.
    is_requesting: bool,
    /// When other members last said that they are stopping too.
    stopping_peers: BTreeMap<NodeId, Time>,
    /// Runs while there is no leader and no member that stays.
    linger: Option<Countdown>,
}

impl Leaving {
    pub(crate) fn next_deadline(&self) -> Time {
        match self {
            Leaving::No => Time::NEVER,
            Leaving::Draining(draining) => draining.next_try,
            Leaving::Stopping { at, .. } => *at,
        }
    }

    pub(crate) fn is_leaving(&self) -> bool {
        !matches!(self, Leaving::No)
    }

    /// Whether the node has been released, and is about to exit.
    pub(crate) fn is_stopping(&self) -> bool {
        matches!(self, Leaving::Stopping { .. })
    }

    /// Whether this node knows that all nodes have been released.
    pub(crate) fn is_shut_down(&self) -> bool {
        matches!(self, Leaving::Stopping { shutdown: Some(_), .. })
    }

    /// The time until which this node's supervisor should wait for it. `None` unless it is
    /// stopping.
    pub(crate) fn ends(&self, io: &Io) -> Option<Time> {
        match self {
            Leaving::Draining(draining) if io.is_signalled => {
                let lingers_until = draining.since + io.linger.time.unwrap_or_default();
                Some(lingers_until.max(io.now + FIRST_REPORT_AFTER))
            }
            Leaving::Stopping { at, .. } => Some(*at),
            Leaving::Draining(_) | Leaving::No => None,
        }
    }

    /// Called for the first stop signal.
    pub(crate) fn on_signal(&mut self, io: &mut Io) {
        if std::mem::replace(&mut io.is_signalled, true) || self.is_stopping() {
            return;
        }
        // A cluster that is being formed has no data to hand over.
        if io.stage == Stage::Joining && !io.has_unrecorded_replicas || io.map.is_forming() {
            return self.stop_soon(io, "stopped before it joined");
        }
        self.begin(io.now);
    }

    fn begin(&mut self, now: Time) {
        tracing::info!("leaving the cluster: handing over; a second signal stops immediately");
        let report_at = now + FIRST_REPORT_AFTER;
        *self = Leaving::Draining(Draining { since: now, report_at, ..Draining::default() });
    }

    /// Called for another member's leave request, on any node.
    pub(crate) fn on_peer_stopping(&mut self, io: &Io, node: NodeId) {
        if let Leaving::Draining(draining) = self {
            draining.stopping_peers.retain(|peer, _| io.map.member(*peer).is_some());
            draining.stopping_peers.insert(node, io.now);
        }
    }

    /// Called when the leader has not released this node yet. The request is retried later.
    pub(crate) fn on_refused(&mut self) {
        if let Leaving::Draining(draining) = self {
            draining.is_requesting = false;
        }
    }

    /// Called when all nodes have been released. After signals, the clients stay, so that
    /// applications get errors instead of writing to the directory below a mount.
    pub(crate) fn on_shutdown(
        &mut self,
        io: &mut Io,
        metadata: &MetadataStore,
        shutdown: Shutdown,
    ) {
        if self.is_shut_down() || io.stage == Stage::Stopped {
            return;
        }
        if shutdown.is_requested {
            io.notify_all_clients(&Notice::Stop);
        } else {
            warn_of_discarded_files(&metadata.namespace);
        }
        let at = io.now + STOP_GRACE;
        let announce_until = if metadata.leader_term().is_some() { at + ANNOUNCE_MAX } else { at };
        let reason = "the cluster was shut down";
        *self = Leaving::Stopping { at, reason, shutdown: Some(shutdown), announce_until };
    }

    /// Stops the node after a short delay, in which its last messages are sent.
    pub(crate) fn stop_soon(&mut self, io: &Io, reason: &'static str) {
        if !self.is_stopping() {
            let at = io.now + STOP_GRACE;
            *self = Leaving::Stopping { at, reason, shutdown: None, announce_until: io.now };
        }
    }

    /// Whether this node asks the leader to release it. Without a signal, it does so only once it
    /// is empty, because the leader lets a node go before repair is complete if space runs out.
    pub(crate) fn asks_to_leave(&self, io: &Io, metadata: &MetadataStore) -> bool {
        let is_empty =
            metadata.chunks_here(io) == 0 || io.has_injected_bug(InjectedBug::DrainLeavesEarly);
        // The log does not record the replicas that a draining node announces.
        self.is_leaving() && (io.is_signalled || is_empty) && !io.has_unrecorded_replicas
    }

    /// `leaderless`: the time since this node last was the leader or heard from one.
    pub(crate) fn advance(&mut self, io: &mut Io, metadata: &MetadataStore, leaderless: Duration) {
        // Without a signal, the map tells whether `dfs drain` was used.
        let state = io.map.member(io.id).map(|member| member.state);
        if state == Some(MemberState::Leaving) && io.stage == Stage::Serving && !self.is_leaving() {
            self.begin(io.now);
        } else if state == Some(MemberState::Live) && !io.is_signalled && !self.is_stopping() {
            *self = Leaving::No;
        }
        if io.now < self.next_deadline() || io.stage == Stage::Stopped {
            return;
        }
        let asks_to_leave = self.asks_to_leave(io, metadata);
        match self {
            Leaving::No => {}
            Leaving::Draining(draining) => {
                draining.next_try = io.now + limits::LEADER_RETRY;
                let is_leaderless = io.is_signalled && leaderless >= limits::LEADERLESS_MIN;
                let leader = metadata.leader().filter(|&leader| leader != io.id && asks_to_leave);
                if let Some(leader) = leader.filter(|_| !draining.is_requesting) {
                    draining.is_requesting = send_leave(io, leader);
                }
                draining.report(io, metadata, is_leaderless);
                if metadata.data_node.is_some()
                    && io.has_injected_bug(InjectedBug::StoreLeavesAtOnce)
                {
                    self.stop_soon(io, "left");
                } else if !is_leaderless {
                    draining.linger = None;
                } else if draining.has_cluster_ended(io, metadata) {
                    warn_of_discarded_files(&metadata.namespace);
                    self.stop_soon(io, "all other nodes have exited or are stopping");
                }
            }
            Leaving::Stopping { at, reason, shutdown, announce_until } => {
                if io.now < *announce_until && !running_peers(io, &metadata.namespace).is_empty() {
                    // Signalled nodes need no notice, because they keep asking to leave.
                    if shutdown.is_some_and(|shutdown| shutdown.is_requested) {
                        let members = io.map.members.iter().map(|member| member.id);
                        for node in Vec::from_iter(members.filter(|&node| node != io.id)) {
                            io.notify(node, Notice::Stop, Bytes::new());
                        }
                    }
                    *at = io.now + STOP_GRACE / 2;
                    return;
                }
                tracing::info!(reason, "stopped");
                io.stage = Stage::Stopped;
                io.push_output(NodeOutput::Stopped { reason: reason.to_string() });
            }
        }
    }
}

impl Draining {
    /// Logs what this node is waiting for, if that is due.
    fn report(&mut self, io: &mut Io, metadata: &MetadataStore, is_leaderless: bool) {
        if io.now < self.report_at {
            return;
        }
        self.report_at = io.now + REPORT_INTERVAL;
        let chunks = metadata.chunks_here(io);
        let is_draining = io.map.member(io.id).is_some_and(|own| own.state != MemberState::Live);
        if is_draining && !is_leaderless {
            return tracing::info!(chunks, "still handing over; `dfs status` shows any obstacle");
        }
        let mut awaited = running_peers(io, &metadata.namespace);
        awaited.retain(|member| match is_leaderless {
            true => !self.is_stopping_too(io.now, member.id),
            false => member.state == MemberState::Dead,
        });
        let awaited = awaited.iter().map(|member| format!("{} or ", member.address));
        tracing::warn!(
            chunks,
            has_leader = !is_leaderless,
            "cannot stop yet: waiting for {}a new or restarted node to take over; a second signal \
             discards this node's data and vote",
            String::from_iter(awaited)
        );
    }

    fn is_stopping_too(&self, now: Time, node: NodeId) -> bool {
        self.stopping_peers.get(&node).is_some_and(|at| now.since(*at) < STOPPING_VALID_FOR)
    }

    /// The exception for a signalled node without a leader. It tells all members that it is
    /// stopping. An unreachable one may be serving on the other side of a partition.
    fn has_cluster_ended(&mut self, io: &mut Io, metadata: &MetadataStore) -> bool {
        let running = running_peers(io, &metadata.namespace);
        running.iter().for_each(|member| _ = send_leave(io, member.id));
        if !running.iter().all(|member| self.is_stopping_too(io.now, member.id)) {
            self.linger = None;
            return false;
        }
        self.linger.get_or_insert_with(|| Linger::start(io, metadata)).is_over(io.now)
    }
}

fn send_leave(io: &mut Io, to: NodeId) -> bool {
    io.request(to, Request::Leave, Purpose::Leave, limits::ATTEMPT_TIMEOUT)
}

/// The other members, except those that are known to have exited and those that the log records as
/// gone.
pub(crate) fn running_peers(io: &mut Io, namespace: &Namespace) -> Vec<Member> {
    let mut members = io.map.members.clone();
    members.retain(|&Member { id, .. }| {
        let is_gone = namespace.died_while_leaving(id) || namespace.is_retired(id);
        id != io.id && (io.map.is_live(id) || !is_gone) && !io.has_exited(id)
    });
    members
}

fn warn_of_discarded_files(namespace: &Namespace) {
    // The root directory does not count.
    let files = namespace.usage().inodes.saturating_sub(1);
    let saves = namespace.saves();
    if namespace.has_unsaved_changes() {
        tracing::error!(save = saves.newest.name, "discarding the changes since the last save");
    } else if !saves.savers.is_empty() {
        tracing::info!("all nodes were stopped; the next cluster will restore the files");
    } else if files > 0 {
        tracing::warn!(
            "all nodes were stopped and none came back within --linger: shutting the cluster \
             down, and discarding {}",
            count(files, "file or directory", "files and directories")
        );
    }
}
