//! Faults beyond a single node failure: outages of arbitrary nodes, faults triggered by a critical
//! state, persistent panics, and rolling upgrades.

use dfs_node::namespace::{Command, LogEntry};
use dfs_node::node::Node;
use dfs_proto::wire::namespace::Op;

use crate::plan::{Outage, PanicIn, Trigger};
use crate::run::checks::can_lose_any_node;
use crate::run::*;

/// How long clients stay active at the start and at the end of a long outage. In between they are
/// idle, which saves CPU time and keeps the histories short enough to check.
const ACTIVE_TIME_IN_OUTAGE: u64 = 4 * SECOND;
/// An outage may hit the nodes that still run the old release, once at most this many are left. Two
/// nodes are enough to hold all replicas of a chunk.
const STRAGGLERS: usize = 2;

impl Run {
    pub fn begin_outage(&mut self, hosts: &[Host], outage: Outage) {
        let now = self.world.now;
        let length = outage.length;
        if outage.is_stopped {
            hosts.iter().for_each(|&host| self.inject(Fault::Pause { host, length }));
        } else {
            let to = self.plan.hosts().filter(|host| !hosts.contains(host)).collect();
            self.inject(Fault::Partition { from: hosts.to_vec(), to, both: true, length });
        }
        if length > 2 * ACTIVE_TIME_IN_OUTAGE && now + length > self.absent_until {
            self.idle = now + ACTIVE_TIME_IN_OUTAGE..now + length - ACTIVE_TIME_IN_OUTAGE;
        }
        self.absent_until = self.absent_until.max(now + length);
    }

    /// The remaining idle time, if clients are idle.
    pub fn idle_time(&self) -> Option<u64> {
        self.idle.contains(&self.world.now).then(|| self.idle.end - self.world.now)
    }

    /// Starts the outages whose trigger state a node reached during the last event.
    pub fn fire_triggers(&mut self) {
        let snapshot = self.world.snapshot_between.take();
        for index in (0..self.armed.len()).rev() {
            let (trigger, outage) = self.armed[index];
            let mut changed =
                self.world.changed.iter().filter_map(|pid| self.world.processes.get(pid));
            let found = changed.find_map(|process| {
                let node = process.as_node()?;
                let group = node.group()?;
                let is_reached = match trigger {
                    Trigger::Candidate => group.term() > self.checks.last_term(),
                    Trigger::Halted => group.is_halted(),
                    Trigger::Joint => group.configuration().is_joint(),
                    Trigger::RaiseProposed => has_unapplied_raise(node),
                    Trigger::Snapshot => return Some(snapshot?[outage.length as usize % 2]),
                };
                is_reached.then_some(process.host)
            });
            let Some(host) = found else { continue };
            self.armed.remove(index);
            self.count_fault(format!("OutageOn{trigger:?}"));
            self.begin_outage(&[host], outage);
            if self.world.random.chance(1, 2) {
                // Also drop the messages that the node just sent.
                self.world.drop_frames_from(host);
            }
        }
    }

    /// Makes these nodes panic on every matching command. `None` clears the fault.
    pub fn inject_panics(&mut self, hosts: &[Host], command: Option<PanicIn>) {
        self.checks.may_halt = true;
        self.checks.may_diverge = true;
        for &host in hosts {
            if let Some(node) = self.world.node_on_mut(host) {
                node.inject_panic(command.map(matcher));
            }
        }
    }

    /// Called periodically while a command that the leader retries keeps panicking. Each panic
    /// halts the application of the log for a while. Asserts that `halted`, the leader's total time
    /// halted, stays below half the length of the workload.
    pub fn watch_halts(&mut self, mut halted: u64) {
        const INTERVAL: u64 = 100 * MILLISECOND;
        let leader = self.leader_host().and_then(|host| self.world.node_on(host)?.group());
        // A halted leader legitimately waits for nodes that another fault has made unreachable.
        let is_only_fault = self.active_faults.len() == 1 && !self.world.is_any_paused();
        if is_only_fault && leader.is_some_and(|group| group.is_halted()) {
            halted += INTERVAL;
        }
        assert!(halted < self.plan.length / 2, "a repeated panic stalls the cluster");
        if self.active_faults.values().any(|fault| matches!(fault, Fault::Panics { .. })) {
            self.set_timer(INTERVAL, Timer::WatchHalts(halted));
        }
    }

    /// Restarts the next old node with the newest release, once the cluster can tolerate its loss.
    pub fn continue_upgrade(&mut self, mut stragglers: Option<Outage>) {
        let is_raised = self.level() == Level::OWN;
        let older: Vec<Host> = self.older_hosts.iter().copied().collect();
        self.is_upgrading = !is_raised || !older.is_empty();
        if !self.is_upgrading {
            return;
        }
        let is_stable = self.world.now > self.absent_until && !self.attrition.is_any_leaving();
        if let Some(&host) = older.last().filter(|_| is_stable) {
            let restart_after = self.world.random.below(SECOND);
            if is_raised {
                // The cluster raised its protocol level without this node, and rejects its release.
                self.inject(Fault::Crash { host, death: Death::Killed, restart_after: 0 });
            } else if can_lose_any_node(&self.world, self.plan.nodes.len()) && self.can_remove(host)
            {
                match stragglers.take_if(|_| older.len() <= STRAGGLERS) {
                    Some(outage) => self.begin(Fault::Outage { hosts: older, outage }),
                    None => self.send_sigterm(host, restart_after),
                }
            }
        }
        self.set_timer(200 * MILLISECOND, Timer::Upgrade(stragglers));
    }
}

fn has_unapplied_raise(node: &Node) -> bool {
    let tail = node.group().filter(|group| group.is_leader()).map(|group| group.tail());
    (tail.into_iter().flatten())
        .filter_map(|(_, _, data)| LogEntry::decode(&data?, Level::OWN).ok())
        .any(|entry| matches!(entry.command, Command::Raise(_)))
}

fn matcher(command: PanicIn) -> fn(&Command) -> bool {
    use Command::*;
    match command {
        PanicIn::OneOrphan => {
            |command| matches!(command, Reap { inos } if inos.iter().any(|ino| ino.0 % 7 == 0))
        }
        PanicIn::Freeing => |command| matches!(command, Reap { .. } | Trim { .. }),
        PanicIn::Repair => |command| matches!(command, Copied { .. } | LostCopies { .. }),
        PanicIn::Membership => {
            |command| matches!(command, MarkDead { .. } | SetMember(_) | SetLimits(_))
        }
        PanicIn::Sessions => |command| {
            matches!(command, Progress { .. } | ExpireSession { .. } | EvictSession { .. })
        },
        PanicIn::Subtrees => |command| {
            matches!(command, Request { op: Op::Fork(_) | Op::RemoveTree(_) | Op::SetQuota(_), .. })
        },
        PanicIn::Names => |command| {
            matches!(command, Request { op: Op::Link { .. } | Op::Rename { .. }, number, .. }
                if number.0 % 4 == 0)
        },
    }
}
