//! Attrition: nodes are killed, sent SIGTERM or drained one after another, and restarted later.
//! Most are removed as soon as the cluster has recovered from the previous removal. Some are killed
//! during repair, provided that the rest still have a quorum and all data.

use std::collections::BTreeMap;

use dfs_client::{Call, Reply};
use dfs_node::node::Node;
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;

use crate::plan::Fault;
use crate::run::checks::{can_lose_any_node, has_quorum_and_data, under_replicated_without};
use crate::run::{Run, Timer};
use crate::world::network::{Host, Pid};
use crate::world::{Death, MILLISECOND, SECOND};

/// Maximum time from SIGTERM to exit, allowing for pauses and partitions. The simulation stores so
/// little data that the copying itself finishes, or runs out of space, within seconds.
const LEAVE_MAX: u64 = 65 * SECOND;

/// A node that was sent SIGTERM or a drain request.
#[derive(Clone, Copy, Debug)]
struct Departure {
    node: NodeId,
    /// Time of the first SIGTERM; `None` if it only got drain requests.
    signaled: Option<u64>,
    /// Delay between its exit and its restart.
    restart_after: u64,
    /// [`Attrition::removed`] at the time of the first request.
    removed: usize,
}

/// Departing nodes, and counters for the report.
#[derive(Debug, Default)]
pub struct Attrition {
    /// Includes nodes whose drain failed: the request may have taken effect although its reply was
    /// lost.
    departing: BTreeMap<Pid, Departure>,
    /// Tokens of drain requests whose replies have not been checked yet.
    drains: Vec<u64>,
    /// The client that sends drain requests.
    operator: Option<Pid>,
    /// Nodes that exited or were killed.
    pub removed: usize,
    /// Nodes killed before the cluster had recovered from the previous removal.
    pub during_repair: usize,
    /// Nodes that exited after SIGTERM.
    pub left: usize,
    /// Nodes that exited after a drain request.
    pub drained: usize,
}

impl Attrition {
    pub fn is_any_leaving(&self) -> bool {
        !self.departing.is_empty()
    }
}

impl Run {
    /// Removes a random node, if the cluster can tolerate its loss.
    pub fn remove_random_node(&mut self) {
        self.check_drain_replies();
        let host = self.world.random.below(self.plan.nodes.len() as u64) as usize;
        let recovered = can_lose_any_node(&self.world, self.plan.nodes.len());
        if !(recovered || self.world.random.chance(1, 3)) || !self.can_remove(host) {
            return;
        }
        let restart_after = self.world.random.below(5 * SECOND);
        let method = self.world.random.below(4);
        // If nodes are barely larger than a chunk, a replica may not fit anywhere. A drain would
        // then block until a client deletes something.
        let may_drain = !self.plan.may_lack_space();
        if recovered && may_drain && (method == 1 || self.plan.drains_only) {
            self.request_drain(host, restart_after);
        } else if recovered && method == 0 {
            self.send_sigterm(host, restart_after);
        } else {
            self.attrition.removed += 1;
            self.attrition.during_repair += usize::from(!recovered);
            self.begin(Fault::Crash { host, death: Death::Killed, restart_after });
        }
    }

    /// Whether the cluster can tolerate losing this node as well as those already departing.
    pub fn can_remove(&self, host: Host) -> bool {
        let Some(pid) = self.world.pid_on(host) else { return false };
        let is_departing =
            |other: Pid| other == pid || self.attrition.departing.contains_key(&other);
        let staying = self
            .world
            .nodes()
            .filter(|(other, _)| !is_departing(*other))
            .map(|(_, node)| (node.id(), node))
            .collect();
        has_quorum_and_data(&self.world, &staying, self.checks.last_applied())
    }

    pub fn send_sigterm(&mut self, host: Host, restart_after: u64) {
        let Some(pid) = self.world.pid_on(host).filter(|pid| !self.world.is_paused(*pid)) else {
            return;
        };
        self.record_departure(pid, restart_after, Some(self.world.now));
        self.world.leave(pid);
    }

    fn request_drain(&mut self, host: Host, restart_after: u64) {
        let Some(pid) = self.world.pid_on(host) else { return };
        let Some(node) = self.world.processes[&pid].as_node().map(Node::id) else { return };
        let operator = match self.attrition.operator {
            Some(operator) => operator,
            None => self.start_client(self.plan.clients + 1),
        };
        self.attrition.operator = Some(operator);
        let token = self.send(operator, Call::Drain(node));
        self.attrition.drains.push(token);
        self.record_departure(pid, restart_after, None);
    }

    /// Records a request to leave. Requests may repeat, because a drain can be refused or its reply
    /// lost. `signaled` is the time of the SIGTERM, if any.
    fn record_departure(&mut self, pid: Pid, restart_after: u64, signaled: Option<u64>) {
        let Some(node) = self.world.processes[&pid].as_node().map(Node::id) else { return };
        if self.world.log {
            eprintln!(
                "{:>13} {} {pid}, {node}",
                self.world.now,
                if signaled.is_some() { "LEAVE" } else { "DRAIN" }
            );
        }
        let new = Departure { node, signaled, restart_after, removed: self.attrition.removed };
        let departure = self.attrition.departing.entry(pid).or_insert(new);
        departure.signaled = departure.signaled.or(signaled);
    }

    fn check_drain_replies(&mut self) {
        let drains = std::mem::take(&mut self.attrition.drains);
        let (answered, waiting): (Vec<u64>, Vec<u64>) =
            drains.into_iter().partition(|token| self.is_complete(*token));
        self.attrition.drains = waiting;
        for token in answered {
            match self.wait(token) {
                Ok(Reply::Done) => {}
                Ok(other) => panic!("a drain returned {other:?}"),
                Err(status) => {
                    // Status codes of 40 and above report cluster conditions, such as `NotLeader`.
                    let allowed = status == Status::NoSpace || status.number() >= 40;
                    assert!(allowed, "a drain was refused: {status:?}");
                }
            }
        }
    }

    /// Called when a node exits without being killed.
    pub fn on_stopped(&mut self, pid: Pid, reason: &str) {
        let departure = self.attrition.departing.remove(&pid);
        let departure = departure.unwrap_or_else(|| panic!("node {pid} stopped: {reason}"));
        if self.world.log {
            eprintln!("{:>13} {pid} STOPPED, {reason}", self.world.now);
        }
        if let Some(since) = departure.signaled {
            let took = self.world.now - since;
            assert!(took < LEAVE_MAX, "{} took {} ms to leave", departure.node, took / MILLISECOND);
            self.attrition.left += 1;
        } else {
            // Unless another node was removed meanwhile, this one must have handed over all its
            // chunks.
            let is_alone = self.attrition.removed == departure.removed;
            if is_alone && let Some(chunk) = under_replicated_without(&self.world, pid) {
                panic!("{} was drained and left early: {chunk}", departure.node);
            }
            self.attrition.drained += 1;
        }
        self.attrition.removed += 1;
        let host = self.world.processes[&pid].host;
        self.world.kill(pid, Death::Killed);
        self.set_timer(departure.restart_after, Timer::Restart(host));
    }

    /// Cancels the pending departure of a node that was killed.
    pub fn cancel_departure(&mut self, pid: Pid) {
        self.attrition.departing.remove(&pid);
    }
}
