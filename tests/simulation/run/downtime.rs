//! Records the outages that a call may have to wait out.
//!
//! A cluster must hide the failure of any one node, so that is no outage. The record is derived
//! from the injected faults, not from what the nodes believe.

use std::ops::Range;

use dfs_proto::wire::internal::patience::REVOKE_AFTER;

use super::checks::can_lose_any_node;
use super::*;

#[derive(Default)]
pub struct Downtime {
    /// Past outages. They may overlap.
    periods: Vec<Range<u64>>,
    /// When the current outage began.
    since: Option<u64>,
    /// When clients exited in sight of the current leader.
    seen_exits: Vec<u64>,
    /// Whether a node has exited, and redundancy is not restored yet.
    is_degraded: bool,
}

impl Downtime {
    fn set(&mut self, now: u64, is_outage: bool) {
        if is_outage {
            self.since.get_or_insert(now);
        } else if let Some(since) = self.since.take() {
            self.periods.push(since..now);
        }
    }

    /// A leader that did not see a client exit must treat it as silent.
    fn add_unseen_exit(&mut self, at: u64) {
        self.periods.push(at..at + REVOKE_AFTER.as_nanos() as u64);
    }

    pub fn on_new_leader(&mut self) {
        for at in std::mem::take(&mut self.seen_exits) {
            self.add_unseen_exit(at);
        }
    }

    /// The length of the part of `span` that outages cover.
    pub fn within(&self, span: Range<u64>) -> u64 {
        let mut periods = self.periods.clone();
        periods.extend(self.since.map(|since| since..u64::MAX));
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

impl Run {
    /// Called before and after a fault begins or ends.
    pub(super) fn update_downtime(&mut self) {
        let (broken, nodes) = (self.broken_routes(), self.plan.nodes.len());
        if self.world.nodes().count() < nodes {
            self.downtime.is_degraded = true;
        } else if self.downtime.is_degraded && broken.is_empty() {
            self.downtime.is_degraded = !can_lose_any_node(&self.world, nodes);
        }

        let is_only_failure = |node| broken.iter().all(|route| route.contains(&node));
        let is_one_node = (0..nodes).any(is_only_failure);

        // A node restarts without its replicas and its vote. If another one is silent before that
        // is repaired, the repair waits for it, and so may calls.
        let is_second_failure = !broken.is_empty() && self.downtime.is_degraded;
        self.downtime.set(self.world.now, !is_one_node || is_second_failure);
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
            self.downtime.add_unseen_exit(self.world.now);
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
    let downtime =
        Downtime { periods: vec![20..40, 0..30, 22..25], since: Some(90), ..Downtime::default() };

    assert_eq!(downtime.within(10..100), 40);
    assert_eq!(downtime.within(40..90), 0);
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
        run.downtime.within(0..run.world.now)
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
