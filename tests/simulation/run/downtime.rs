//! Records the outages that a call may have to wait out.
//!
//! A cluster must hide the failure of any one node, so that is no outage. The record is derived
//! from the injected faults, not from what the nodes believe.

use std::ops::Range;

use dfs_proto::wire::patience::REVOKE_AFTER;

use super::checks::can_lose_any_node;
use super::*;

const GRACE: u64 = REVOKE_AFTER.as_nanos() as u64;
/// A leader notices a silent client when its lease expires. If the leader fails just before that,
/// the next one is elected within this time, and starts a new lease.
const NOTICED_AFTER: u64 =
    (limits::SESSION_LEASE.as_nanos() + limits::SESSION_MARGIN.as_nanos()) as u64 + 2 * SECOND;

/// Spans of time, which may overlap. One that has not ended yet is last, and ends at `u64::MAX`.
#[derive(Clone, Default)]
struct Periods(Vec<Range<u64>>);

impl Periods {
    fn set(&mut self, now: u64, is_active: bool) {
        match self.0.last_mut().filter(|last| last.end == u64::MAX) {
            Some(current) if !is_active => current.end = now,
            None if is_active => self.0.push(now..u64::MAX),
            _ => {}
        }
    }

    /// The length of the part of `span` that the periods cover.
    fn within(&self, span: Range<u64>) -> u64 {
        let mut periods = self.0.clone();
        periods.sort_by_key(|period| period.start);

        let (mut total, mut counted_until) = (0, span.start);
        for period in periods {
            let end = period.end.min(span.end);
            total += end.saturating_sub(period.start.max(counted_until));
            counted_until = counted_until.max(end);
        }
        total
    }
}

#[derive(Default)]
pub struct Downtime {
    /// The outages of the cluster or of a client.
    outages: Periods,
    /// Those in which the nodes themselves could not work together.
    cluster_outages: Periods,
    /// When each leader was elected.
    elections: Vec<u64>,
    /// When clients exited in sight of the current leader.
    seen_exits: Vec<u64>,
    /// When other clients exited. The leader must treat them as silent.
    unseen_exits: Vec<u64>,
    /// Whether a node has exited, and redundancy is not restored yet.
    is_degraded: bool,
}

impl Downtime {
    pub fn on_new_leader(&mut self, now: u64) {
        self.elections.push(now);
        self.unseen_exits.append(&mut self.seen_exits);
    }

    /// How much of a call's duration the outages explain, for a client that waits `patience` for
    /// an unreachable cluster.
    ///
    /// That timeout also limits the sum, with one exception: a client that the leader has asked to
    /// wait for a silent one starts again after an outage of the cluster.
    pub fn excuse(&self, call: Range<u64>, patience: u64) -> u64 {
        let mut waits = self.outages.clone();
        waits.0.extend(self.unseen_exits.iter().map(|&at| at..self.grace_end(at)));

        let mut longest = waits.within(call.clone()).min(patience);
        for outage in self.cluster_outages.0.iter().filter(|it| call.contains(&it.end)) {
            let before = waits.within(call.start..outage.end).min(patience);
            let grace = waits.within(outage.end..call.end.min(outage.end + GRACE));
            longest = longest.max(before + grace);
        }
        longest
    }

    /// If the cluster has an outage before it has noticed an exit, the grace period follows that.
    fn grace_end(&self, exit: u64) -> u64 {
        let mut noticed = exit + NOTICED_AFTER;
        for &elected in &self.elections {
            if (exit..noticed).contains(&elected) {
                noticed = elected + NOTICED_AFTER;
            }
        }

        let unnoticed = self.cluster_outages.0.iter().filter(|it| it.start < noticed);
        unnoticed.map(|outage| outage.end).fold(exit, u64::max).saturating_add(GRACE)
    }
}

impl Run {
    /// Called before and after a fault begins or ends.
    pub(super) fn update_downtime(&mut self) {
        let (broken, nodes) = (self.broken_routes(), self.plan.nodes.len());
        if self.world.nodes().count() < nodes {
            self.downtime.is_degraded = true;
        } else if self.downtime.is_degraded && broken.is_empty() {
            self.downtime.is_degraded = !can_lose_any_node(&self.world, nodes);
        }

        let is_degraded = self.downtime.is_degraded;
        let is_outage = |broken: &[[Host; 2]]| {
            let is_only_failure = |node| broken.iter().all(|route| route.contains(&node));
            // A node restarts without its replicas and its vote. If another one is silent before
            // that is repaired, the repair waits for it, and so may calls.
            let is_second_failure = !broken.is_empty() && is_degraded;
            !(0..nodes).any(is_only_failure) || is_second_failure
        };
        self.downtime.outages.set(self.world.now, is_outage(&broken));

        let mut between_nodes = broken;
        between_nodes.retain(|route| route.iter().all(|host| *host < nodes));
        self.downtime.cluster_outages.set(self.world.now, is_outage(&between_nodes));
    }

    /// Called just before a client is killed.
    pub(super) fn record_exit(&mut self, client: Pid) {
        let network = &self.world.network;
        let reaches = |leader: Host| {
            let is_connected = (network.ends_of(client).into_iter())
                .any(|(id, end)| network.connections[&id].ends[1 - end].host == leader);
            is_connected && self.broken_routes().is_empty()
        };

        if self.leader_host().is_some_and(reaches) {
            self.downtime.seen_exits.push(self.world.now);
        } else {
            self.downtime.unseen_exits.push(self.world.now);
        }
    }

    /// The pairs of hosts between which messages are held up. A silent host is paired with itself.
    fn broken_routes(&self) -> Vec<[Host; 2]> {
        let World { network, processes, .. } = &self.world;
        let paused = processes.values().filter(|process| self.world.is_paused(process.pid));
        let silent = paused.map(|it| it.host).chain(network.small_frames_only.iter().copied());
        silent.map(|host| [host; 2]).chain(network.blocked_routes()).collect()
    }
}

#[test]
fn overlapping_outages_count_once_and_only_within_the_span() {
    let mut periods = Periods(vec![20..40, 0..30, 22..25]);
    periods.set(90, true);

    assert_eq!(periods.within(10..100), 40);
    assert_eq!(periods.within(40..90), 0);
}

#[test]
fn only_a_grace_period_after_a_cluster_outage_exceeds_the_timeout() {
    let excuse = |outage: Range<u64>, is_of_cluster: bool, exit: Option<u64>| {
        let mut outages = Periods::default();
        outages.set(outage.start * SECOND, true);
        outages.set(outage.end * SECOND, false);
        let cluster_outages = if is_of_cluster { outages.clone() } else { Periods::default() };
        let unseen_exits = Vec::from_iter(exit.map(|at| at * SECOND));
        let downtime = Downtime { outages, cluster_outages, unseen_exits, ..Downtime::default() };
        downtime.excuse(0..1000 * SECOND, 120 * SECOND) / SECOND
    };

    assert_eq!(excuse(0..62, true, Some(1)), 62 + 90);
    assert_eq!(excuse(0..62, true, None), 62, "nobody is silent");
    assert_eq!(excuse(0..200, true, None), 120, "the call must time out");
    assert_eq!(excuse(0..62, false, Some(1)), 91, "the cluster was working");
    assert_eq!(excuse(20..82, true, Some(0)), 90, "the cluster had noticed the exit");
}

#[test]
fn failure_of_one_node_is_no_outage() {
    let downtime_of = |fault: fn(&Plan) -> Fault| {
        let mut run = Run::new(Plan::basic(1).without_faults(), None);
        run.form();
        run.prepare();
        run.run_for(SECOND);
        run.begin(fault(&run.plan));
        run.run_for(5 * SECOND);
        run.downtime.excuse(0..run.world.now, u64::MAX)
    };
    fn crash(host: Host) -> Fault {
        Fault::Crash { host, death: Death::Killed, restart_after: SECOND }
    }
    fn cut_off(hosts: &[Host]) -> Fault {
        let outage = Outage { length: 3 * SECOND, is_stopped: false };
        Fault::Outage { hosts: hosts.to_vec(), outage }
    }

    assert_eq!(downtime_of(|_| crash(LEADER)), 0);
    assert_eq!(downtime_of(|plan| crash(plan.client_host(0))), 0);
    assert_eq!(downtime_of(|_| cut_off(&[LEADER])), 0);
    assert_eq!(downtime_of(|_| cut_off(&[0, 1])), 3 * SECOND);
    assert_eq!(downtime_of(|plan| cut_off(&[plan.client_host(0)])), 3 * SECOND);
}
