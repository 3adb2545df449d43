//! Fault injection: starts and ends the faults of a run's plan.

pub mod attrition;
pub mod byzantine;
pub mod corruption;
pub mod outages;

use super::*;

impl Run {
    /// Replaces the placeholder [`LEADER`] with the leader's host. Returns `None` if the fault
    /// targets the leader and there is none. A follower is no substitute: the same fault that
    /// merely deposes a leader could get a follower declared dead.
    fn resolve(&self, fault: Fault) -> Option<Fault> {
        let one = |host: Host| if host == LEADER { self.leader_host() } else { Some(host) };
        let many = |hosts: Vec<Host>| hosts.into_iter().map(one).collect::<Option<Vec<_>>>();
        Some(match fault {
            Fault::Crash { host, death, restart_after } => {
                Fault::Crash { host: one(host)?, death, restart_after }
            }
            Fault::Pause { host, length } => Fault::Pause { host: one(host)?, length },
            Fault::Partition { from, to, both, length } => {
                Fault::Partition { from: many(from)?, to: many(to)?, both, length }
            }
            Fault::Slow { host, by, length } => Fault::Slow { host: one(host)?, by, length },
            Fault::Resets { count } => Fault::Resets { count },
            Fault::DeadConnections { host, percent } => {
                Fault::DeadConnections { host: one(host)?, percent }
            }
            Fault::Mute { host, towards, length, stop } => {
                Fault::Mute { host: one(host)?, towards, length, stop }
            }
            Fault::Suspend { host, client, others, length, later } => {
                Fault::Suspend { host: one(host)?, client, others, length, later }
            }
            Fault::Corrupt { host, count } => Fault::Corrupt { host: one(host)?, count },
            Fault::Outage { hosts, outage } => Fault::Outage { hosts: many(hosts)?, outage },
            Fault::Busy { host, period, length } => {
                Fault::Busy { host: one(host)?, period, length }
            }
            Fault::SmallFrames { host, length } => Fault::SmallFrames { host: one(host)?, length },
            Fault::Panic { .. }
            | Fault::Panics { .. }
            | Fault::OutageOn(..)
            | Fault::Upgrade { .. } => fault,
        })
    }

    /// Schedules the end of a fault.
    fn end_after(&mut self, length: u64, fault: &Fault) {
        self.active_faults.insert(self.timers.len(), fault.clone());
        self.set_timer(length, Timer::End(self.timers.len()));
    }

    /// Ends brief faults soon after an election, because they must not get the old leader declared
    /// dead. A fixed fault length could not ensure that: the failure detection timeout starts at
    /// the election, whose time varies.
    pub(super) fn on_new_leader(&mut self) {
        let active_faults: Vec<(usize, Fault)> =
            self.active_faults.iter().map(|(number, fault)| (*number, fault.clone())).collect();
        for (number, fault) in active_faults.into_iter().filter(|(_, fault)| fault.is_brief()) {
            self.set_timer(DEPOSED_FOR, Timer::End(number));
            if let Fault::Suspend { host, client, later, .. } = fault {
                let pids: Vec<Pid> =
                    [host, client].into_iter().filter_map(|host| self.world.pid_on(host)).collect();
                pids.into_iter()
                    .for_each(|pid| self.set_timer(DEPOSED_FOR - later, Timer::Resume(pid)));
            }
        }
    }

    /// Starts a fault, unless it conflicts with an active one.
    pub fn begin(&mut self, fault: Fault) {
        let Some(fault) = self.resolve(fault) else { return };
        let nodes = self.plan.nodes.len();
        if self.active_faults.values().any(|other| fault.conflicts_with(other, nodes)) {
            return;
        }
        if !matches!(fault, Fault::OutageOn(..)) {
            self.count_fault(format!("{fault:?}").split(' ').take(1).collect());
        }
        self.inject(fault);
    }

    fn count_fault(&mut self, kind: String) {
        self.coverage.count("faults by kind", kind);
        self.coverage.count("faults by level", self.level().number());
    }

    fn inject(&mut self, fault: Fault) {
        if self.world.log {
            eprintln!("{:>13} FAULT {fault:?}", self.world.now);
        }

        self.update_downtime();
        match &fault {
            Fault::Crash { host, death, restart_after } => {
                match host.checked_sub(self.plan.nodes.len()) {
                    Some(client) => self.kill_client(client, *restart_after),
                    None => {
                        if let Some(pid) = self.world.pid_on(*host) {
                            self.world.kill(pid, *death);
                            self.cancel_departure(pid);
                            self.set_timer(*restart_after, Timer::Restart(*host));
                        }
                    }
                }
            }
            Fault::Pause { host, length } => {
                if let Some(pid) =
                    self.world.pid_on(*host).filter(|pid| !self.world.is_paused(*pid))
                {
                    self.world.pause(pid);
                    self.set_timer(*length, Timer::Resume(pid));
                }
            }
            Fault::Partition { from, to, both, length } => {
                for (from, to) in pairs(from, to, *both) {
                    self.world.block(from, to);
                }
                self.end_after(*length, &fault);
            }
            Fault::Slow { host, by, length } => {
                self.world.network.slow.insert(*host, *by);
                self.end_after(*length, &fault);
            }
            Fault::Mute { host, towards, length, .. } => {
                towards.iter().for_each(|to| self.world.block(*host, *to));
                self.end_after(*length, &fault);
            }
            Fault::Suspend { host, client, others, length, later } => {
                for (from, to) in pairs(&[*host], others, true) {
                    self.world.block(from, to);
                }
                self.end_after(length + later, &fault);
                self.inject(Fault::Pause { host: *client, length: *length });
                self.inject(Fault::Pause { host: *host, length: *length });
            }
            Fault::DeadConnections { host, percent } => {
                self.world.drop_connections(*host, *percent)
            }
            Fault::Resets { count } => {
                for _ in 0..*count {
                    let ids: Vec<_> = self.world.network.connections.keys().copied().collect();
                    if !ids.is_empty() {
                        let id = ids[self.world.random.below(ids.len() as u64) as usize];
                        self.world.reset(id);
                    }
                }
            }
            Fault::Corrupt { host, count } => {
                let random = self.world.random.fork();
                if let Some(pid) = self.world.pid_on(*host) {
                    self.corrupt(pid, *count, random);
                }
            }
            Fault::Panic { hosts } => self.inject_panic(hosts),
            Fault::Panics { hosts, command, length } => {
                self.inject_panics(hosts, Some(*command));
                self.end_after(*length, &fault);
                if !matches!(command, PanicIn::Subtrees | PanicIn::Names) {
                    self.watch_halts(0);
                }
            }
            Fault::Outage { hosts, outage } => self.begin_outage(hosts, *outage),
            Fault::OutageOn(trigger, outage) => self.armed.push((*trigger, *outage)),
            Fault::Busy { host, period, length } => {
                self.world.busy.insert(*host, *period);
                self.end_after(*length, &fault);
            }
            Fault::SmallFrames { host, length } => {
                self.world.network.small_frames_only.insert(*host);
                self.end_after(*length, &fault);
            }
            Fault::Upgrade { stragglers } => self.continue_upgrade(*stragglers),
        }
        self.update_downtime();
    }

    pub(super) fn end(&mut self, fault: &Fault) {
        match fault {
            Fault::Partition { from, to, both, .. } => {
                for (from, to) in pairs(from, to, *both) {
                    self.world.unblock(from, to);
                }
            }
            Fault::Suspend { host, others, .. } => {
                for (from, to) in pairs(&[*host], others, true) {
                    self.world.unblock(from, to);
                }
            }
            Fault::Slow { host, .. } => _ = self.world.network.slow.remove(host),
            Fault::Panics { hosts, .. } => {
                // A node halts when a log entry panics. To skip the entry, it applies the entry
                // again and expects the same panic. The fault must therefore stay active while any
                // node is halted.
                let is_any_halted = self
                    .world
                    .nodes()
                    .filter_map(|(_, node)| node.group())
                    .any(|group| group.is_halted());
                if is_any_halted {
                    self.end_after(50 * MILLISECOND, fault);
                } else {
                    self.inject_panics(hosts, None);
                }
            }
            Fault::Busy { host, .. } => _ = self.world.busy.remove(host),
            Fault::SmallFrames { host, .. } => {
                self.world.network.small_frames_only.remove(host);
                // Block and unblock each route, which releases the stalled frames as the end of a
                // partition does.
                for (from, to) in pairs(&[*host], &self.plan.hosts().collect::<Vec<_>>(), true) {
                    self.world.block(from, to);
                    self.world.unblock(from, to);
                }
            }
            Fault::Mute { host, towards, stop, .. } => {
                match stop {
                    // Pause the node only if it is still the leader. A deposed node must contact
                    // the new leader sooner than the pause would allow.
                    Some(length) if self.leader_host() == Some(*host) => {
                        self.begin(Fault::Pause { host: *host, length: *length })
                    }
                    Some(_) => {}
                    None => self.begin(Fault::Crash {
                        host: *host,
                        death: Death::PowerLoss,
                        restart_after: SECOND,
                    }),
                }
                for to in towards {
                    self.world.drop_stalled(*host, *to);
                    self.world.unblock(*host, *to);
                }
            }
            _ => {}
        }
    }

    /// Creates a directory whose log entry makes these nodes panic.
    fn inject_panic(&mut self, hosts: &[Host]) {
        hosts.iter().for_each(|&host| self.world.permit_faults(host));
        self.checks.may_halt = true;
        self.checks.may_diverge = hosts.len() < self.plan.nodes.len();
        let client = self.clients.iter().flatten().next().copied();
        if let Some(client) = client {
            self.send(client, create(ROOT, "dfs-test-panic", NewKind::Directory, 0));
        }
    }
}

/// The directions that a partition blocks, each as a pair of sender and receiver.
fn pairs(from: &[Host], to: &[Host], both: bool) -> Vec<(Host, Host)> {
    let there = from.iter().flat_map(|&from| to.iter().map(move |&to| (from, to)));
    let back = there.clone().map(|(from, to)| (to, from)).filter(|_| both);
    there.chain(back).filter(|(from, to)| from != to).collect()
}
