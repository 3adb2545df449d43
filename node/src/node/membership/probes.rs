//! Detects gray failures: nodes that answer heartbeats, but transfer data slowly or not at all.
//!
//! Each member has a monitor (see `ClusterMap::monitor_of`), which regularly asks the member to
//! echo a multi-packet message. The member becomes a suspect if the echo is slow, or if a client
//! reports the member as slow. The monitor then runs trials, in which the suspect and a third node
//! echo the same payload concurrently. A suspect that keeps losing is reported to the leader, which
//! lists it in `dfs status`. If the slow node is the leader itself, it transfers leadership.
//!
//! The comparison makes the verdict independent of network speed. A monitor whose own link is
//! faulty sees both echoes delayed, so it reports neither node. A client can trigger only a trial,
//! not a verdict.
//!
//! Probes have no timer. They are sent when a heartbeat wakes the node anyway.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::cluster::map::{Member, MemberState};
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Epoch, NodeId};

use crate::node::io::{Io, Stage};

/// Payload size of a routine probe. It exceeds a jumbo frame, so the probe fails on a network path
/// with a wrong MTU.
const ROUTINE_BYTES: usize = 10 << 10;
const ROUTINE_INTERVAL: Duration = Duration::from_secs(5);
/// The leader is probed more often, because a broken leader must be replaced before client calls
/// time out.
const LEADER_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between trials, and the time limit for a routine probe.
const TRIAL_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two trials of a node that is known to be slow.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The leader stops treating a node as slow unless the monitor repeats its report within this time.
pub(crate) const VERDICT_VALID_FOR: Duration = Duration::from_secs(5);
/// A suspect loses a trial if it takes this many times as long as the third node, plus the
/// allowance for scheduling noise.
const SLOWDOWN_MIN: u32 = 4;
const ALLOWANCE: Duration = Duration::from_millis(20);
/// A suspect starts at `SCORE_OF_SUSPECT`, and is reported as slow at `SCORE_OF_VERDICT`. A lost
/// trial adds one point, and a passed trial subtracts two. Reaching a verdict takes longer than
/// declaring a silent node dead, so a single stall cannot cause a verdict.
const SCORE_OF_SUSPECT: u32 = 3;
const SCORE_OF_VERDICT: u32 = 8;
/// After a suspect was cleared, client reports about it are ignored for this long.
const REPORTS_IGNORED_FOR: Duration = Duration::from_secs(3);

/// One probe.
#[derive(Clone, Copy, Debug)]
enum Echo {
    Pending { sent: Time },
    Returned { took: Duration },
    Failed,
}

/// The monitor's state for one member.
#[derive(Debug, Default)]
struct Watch {
    /// 0 unless the member is a suspect.
    score: u32,
    /// Whether a client has reported the member as slow. If so, trials use a whole chunk, to
    /// measure throughput.
    is_reported: bool,
    ignores_reports_until: Time,
    /// When the last probes were sent.
    began: Time,
    echo: Option<Echo>,
    /// The probe of the third node in a trial.
    reference: Option<Echo>,
    /// Whether the last probes have yet to be evaluated.
    needs_evaluation: bool,
}

impl Watch {
    /// Evaluates the last probes, if their outcome is decided. Returns whether the member is slow.
    fn evaluate(&mut self, now: Time) -> bool {
        let allowed = match self.reference {
            None => TRIAL_INTERVAL,
            Some(Echo::Returned { took }) => took * SLOWDOWN_MIN + ALLOWANCE,
            Some(Echo::Pending { .. }) => return false,
            Some(Echo::Failed) => {
                self.needs_evaluation = false;
                return false;
            }
        };
        let is_late = match self.echo {
            Some(Echo::Pending { sent }) if now.since(sent) <= allowed => return false,
            Some(Echo::Returned { took }) => took > allowed,
            _ => true,
        };
        self.needs_evaluation = false;
        self.score = match (self.reference, is_late) {
            (None, false) => self.score,
            (None, true) => self.score.max(SCORE_OF_SUSPECT),
            (Some(_), false) => self.score.saturating_sub(2),
            (Some(_), true) => (self.score + 1).min(SCORE_OF_VERDICT),
        };
        if self.score == 0 && std::mem::take(&mut self.is_reported) {
            self.ignores_reports_until = now + REPORTS_IGNORED_FOR;
        }
        self.score == SCORE_OF_VERDICT
    }

    /// Sends a routine probe, or begins a trial.
    fn probe(&mut self, io: &mut Io, node: NodeId) {
        self.began = io.now;
        let reference = if self.score > 0 { choose_reference(io, node) } else { None };
        if reference.is_none() {
            (self.score, self.is_reported) = (0, false);
        }
        let length = if self.is_reported { limits::CHUNK_BYTES_MAX } else { ROUTINE_BYTES };
        let payload = Bytes::from(vec![0; length]);
        let mut send = |to| {
            io.probe(to, node, payload.clone());
            Echo::Pending { sent: io.now }
        };
        self.reference = reference.map(&mut send);
        // Reuse an unanswered probe, so that probes do not pile up at a slow node.
        if !matches!(self.echo, Some(Echo::Pending { .. })) {
            self.echo = Some(send(node));
        }
        self.needs_evaluation = true;
    }
}

/// Picks a random third node as the baseline for a trial. To keep the trial fair, that node may be
/// in the monitor's zone only if the suspect is too. Nodes outside the suspect's zone are
/// preferred, because the fault may affect the whole zone.
fn choose_reference(io: &mut Io, suspect: NodeId) -> Option<NodeId> {
    let own_zone = &io.map.member(io.id)?.zone;
    let suspect_zone = &io.map.member(suspect)?.zone;
    let is_comparable = |other: &&Member| {
        other.state != MemberState::Dead
            && ![io.id, suspect].contains(&other.id)
            && (other.zone != *own_zone || own_zone == suspect_zone)
    };
    let others = io.map.members.iter().filter(is_comparable);
    Some(others.min_by_key(|other| (other.zone == *suspect_zone, io.random.next()))?.id)
}

/// The members that this node monitors.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    /// The map epoch from which `watches` was computed.
    epoch: Epoch,
    watches: BTreeMap<NodeId, Watch>,
}

impl Probes {
    /// Sends the probes that are due. Returns the members that have just been found slow.
    pub(crate) fn advance(&mut self, io: &mut Io, leader: Option<NodeId>) -> Vec<NodeId> {
        let mut slow = Vec::new();
        if io.stage != Stage::Serving {
            *self = Probes::default();
            return slow;
        }
        if std::mem::replace(&mut self.epoch, io.map.epoch) != io.map.epoch {
            let mut before = std::mem::take(&mut self.watches);
            for node in io.map.monitored_by(io.id) {
                let new = || Watch { began: io.now, ..Watch::default() };
                self.watches.insert(node, before.remove(&node).unwrap_or_else(new));
            }
        }
        for (&node, watch) in &mut self.watches {
            // A dead member keeps its score, because a member with a bad link flaps between dead
            // and live.
            if !io.map.is_live(node) {
                watch.needs_evaluation = false;
                continue;
            }
            if watch.needs_evaluation && watch.evaluate(io.now) {
                slow.push(node);
            }
            let interval = match watch.score {
                0 if leader == Some(node) => LEADER_INTERVAL,
                0 => ROUTINE_INTERVAL,
                SCORE_OF_VERDICT => RECHECK_INTERVAL,
                _ => TRIAL_INTERVAL,
            };
            if !watch.needs_evaluation && io.now.since(watch.began) >= interval {
                watch.probe(io, node);
            }
        }
        slow
    }

    /// Called when a client reports the node as slow.
    pub(crate) fn on_report(&mut self, now: Time, node: NodeId) {
        if let Some(watch) = self.watches.get_mut(&node)
            && now >= watch.ignores_reports_until
            && !watch.is_reported
        {
            (watch.is_reported, watch.score) = (true, watch.score.max(SCORE_OF_SUSPECT));
        }
    }

    /// Records the result of a probe of `to`, which is `watched` or its reference. `returned` is
    /// the echo's arrival time, or `None` on failure.
    pub(crate) fn on_end(&mut self, to: NodeId, watched: NodeId, returned: Option<Time>) {
        let Some(watch) = self.watches.get_mut(&watched) else { return };
        let echo = if to == watched { &mut watch.echo } else { &mut watch.reference };
        if let Some(Echo::Pending { sent }) = *echo {
            *echo =
                Some(returned.map_or(Echo::Failed, |at| Echo::Returned { took: at.since(sent) }));
        }
    }
}
