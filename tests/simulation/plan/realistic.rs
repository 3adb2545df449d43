//! Plans for the main simulation: realistic clusters, mostly at the newest protocol level.
//!
//! Some scenarios exceed the faults that the cluster guarantees to mask, so calls may time out.
//! None destroys the RAM of more than one failure domain at a time, so no acknowledged change may
//! be lost.

use dfs_proto::random::Random;

use super::{Fault, LEADER, Outage, PanicIn, Plan, Trigger};
use crate::world::{Death, MILLISECOND, SECOND};

/// Total memory of a prefilled cluster. Hashing more data would dominate the run time.
const FILLED_MEMORY: u64 = 48 << 20;

/// Maximum length of a brief pause. It stays below the two-second failure timeout, even as measured
/// by a fast clock.
const BRIEF_PAUSE_MAX: u64 = 1600 * MILLISECOND;

/// The main theme of a plan. Brief faults and faults of clients occur in all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// One node at a time fails, as in [`Plan::basic`].
    NodeFailures,
    /// All nodes of one machine die.
    MachineFailure,
    /// Arbitrary nodes are unreachable with their RAM intact, some at a critical moment.
    Outages,
    /// A node is busy or slow, or its link passes only small frames.
    Degraded,
    /// One kind of command keeps panicking.
    Panics,
    /// Nodes of several releases run together, and one at a time fails.
    MixedReleases,
    /// A rolling upgrade, which ends by raising the protocol level.
    Upgrade,
}

impl Plan {
    pub fn realistic(seed: u64) -> Plan {
        let random = &mut Random::new(seed ^ 0x4ea1_0000_0000);
        let scenario = match random.below(24) {
            0..=8 => Scenario::NodeFailures,
            9..=10 => Scenario::MachineFailure,
            11..=15 => Scenario::Outages,
            16..=18 => Scenario::Degraded,
            19..=20 => Scenario::Panics,
            21 => Scenario::MixedReleases,
            _ => Scenario::Upgrade,
        };
        Plan::with_scenario(seed, random, scenario)
    }

    /// A rolling upgrade from the previous release.
    pub fn upgrade(seed: u64) -> Plan {
        let random = &mut Random::new(seed ^ 0x09a4_0000_0000);
        Plan::with_scenario(seed, random, Scenario::Upgrade)
    }

    fn with_scenario(seed: u64, random: &mut Random, scenario: Scenario) -> Plan {
        let count = pick(random, &[3, 3, 4, 4, 5, 5, 5, 6, 6, 7, 8, 9, 10]);
        let mut plan = Plan::basic_with(seed, Some(count));
        plan.scenario = Some(scenario);
        plan.older_nodes = 0;
        plan.drift_ppm = pick(random, &[100, 100, 5_000, 50_000]);
        if !matches!(scenario, Scenario::NodeFailures | Scenario::MixedReleases) {
            plan.attrition = false;
            plan.faults = super::draw_faults(random, &plan.nodes, plan.clients, plan.length, true);
        }
        for (_, fault) in &mut plan.faults {
            if let Fault::Pause { length, .. } | Fault::Mute { stop: Some(length), .. } = fault
                && *length < super::BRIEF_MAX
            {
                *length = BRIEF_PAUSE_MAX.min(*length);
            }
        }
        if scenario == Scenario::MachineFailure || random.chance(1, 6) {
            plan.share_machines(random);
        }
        if !plan.may_lack_space() && random.chance(1, 4) {
            (plan.fill_percent, plan.write_max) = (70 + random.below(26), 60_000);
            let storage_nodes = plan.nodes.iter_mut().filter(|memory| **memory > 0);
            storage_nodes.for_each(|memory| *memory = FILLED_MEMORY / count as u64);
        }
        let at = SECOND + random.below(plan.length / 2);
        match scenario {
            Scenario::NodeFailures => {}
            Scenario::MachineFailure => plan.add_machine_failure(random, at),
            Scenario::Outages => plan.add_outages(random, at),
            Scenario::Degraded => plan.add_degraded_node(random, at),
            Scenario::Panics => plan.add_panics(random, at),
            Scenario::MixedReleases => plan.add_older_nodes(random),
            Scenario::Upgrade => plan.add_upgrade(random),
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Spreads the nodes evenly over three or four machines, without zones.
    fn share_machines(&mut self, random: &mut Random) {
        let count = self.nodes.len();
        let machines = pick(random, &[3, 3, 4]);
        self.machines = (0..count).map(|host| host * machines / count).collect();
        self.zones.clear();
        // Give all nodes ample memory. If a machine filled up, both replicas of a chunk could end
        // up on a single other machine.
        self.nodes.fill(256 << 20);
    }

    fn add_machine_failure(&mut self, random: &mut Random, at: u64) {
        let machine = pick(random, &self.machines);
        let death = pick(random, &[Death::Killed, Death::PowerLoss]);
        self.victims = 0;
        for host in (0..self.nodes.len()).filter(|host| self.machines[*host] == machine) {
            let restart_after = random.below(6 * SECOND);
            self.faults.push((at, Fault::Crash { host, death, restart_after }));
            self.victims += 1;
        }
    }

    fn add_outages(&mut self, random: &mut Random, at: u64) {
        self.victims = usize::MAX;
        // Restart a node to cause the elections, membership changes and Raft snapshots that the
        // triggers below wait for. The crash must come before the outage. During the outage, the
        // node could receive the only replica of a chunk, which a later crash would destroy.
        if random.chance(2, 3) {
            let host = self.some_node(random);
            let restart_after = random.below(3 * SECOND);
            self.faults.push((at, Fault::Crash { host, death: Death::Killed, restart_after }));
        }
        for trigger in [Trigger::Candidate, Trigger::Joint, Trigger::Snapshot] {
            if random.chance(1, 2) {
                self.faults.push((at, Fault::OutageOn(trigger, outage(random, 0, 15))));
            }
        }
        let outage = match random.below(50) {
            // Long enough for sessions and dead members to expire.
            0 => outage(random, 610, 700),
            1..=15 => outage(random, 60, 150),
            _ => outage(random, 2, 12),
        };
        let hosts = self.some_nodes(random);
        self.faults.push((at + random.below(5 * SECOND), Fault::Outage { hosts, outage }));
    }

    fn add_degraded_node(&mut self, random: &mut Random, at: u64) {
        self.victims = usize::MAX;
        let host = self.some_node(random);
        let length = 5 * SECOND + random.below(15 * SECOND);
        let delay = 20 * MILLISECOND + random.below(600 * MILLISECOND);
        let fault = match random.below(5) {
            0 => Fault::Slow { host, by: delay / 2, length },
            1 | 2 => Fault::Busy { host, period: delay, length },
            _ => Fault::SmallFrames { host, length },
        };
        self.faults.push((at, fault));
    }

    /// Drops the connections of a node or client. A node may be declared dead until it reconnects.
    pub fn add_dead_connections(&mut self, random: &mut Random) {
        self.victims = usize::MAX;
        let host = random.below(self.client_host(self.clients) as u64) as usize;
        let fault = Fault::DeadConnections { host, percent: pick(random, &[30, 100]) };
        self.faults.push((SECOND + random.below(self.length * 2 / 3), fault));
    }

    fn add_panics(&mut self, random: &mut Random, at: u64) {
        self.victims = usize::MAX;
        let all = (0..self.nodes.len()).collect();
        let hosts = if random.chance(1, 2) { all } else { self.some_nodes(random) };
        let command = pick(random, &PanicIn::ALL);
        self.faults.push((at, Fault::Panics { hosts, command, length: self.length - at }));
        // Also make a node unreachable, so that the leader issues repair and membership commands.
        let outage = outage(random, 2, 8);
        let fault = match random.below(2) {
            0 => Fault::OutageOn(Trigger::Halted, outage),
            _ => Fault::Outage { hosts: vec![self.some_node(random)], outage },
        };
        self.faults.push((at, fault));
    }

    fn add_older_nodes(&mut self, random: &mut Random) {
        random.fork(); // Regression seeds depend on the numbers that are drawn.
        self.older_nodes = 1 + random.below(self.nodes.len() as u64) as usize;
    }

    fn add_upgrade(&mut self, random: &mut Random) {
        self.add_older_nodes(random);
        self.victims = usize::MAX;
        if self.fill_percent == 0 {
            // Each restart waits for full redundancy, which a tiny cluster may never reach.
            self.nodes.fill(256 << 20);
        }
        let stragglers = random.chance(1, 3).then(|| outage(random, 75, 100));
        self.faults.push((SECOND, Fault::Upgrade { stragglers }));
        if random.chance(1, 2) {
            self.faults
                .push((SECOND, Fault::OutageOn(Trigger::RaiseProposed, outage(random, 0, 6))));
        }
    }

    fn some_node(&self, random: &mut Random) -> usize {
        if random.chance(1, 2) { LEADER } else { random.below(self.nodes.len() as u64) as usize }
    }

    /// Picks a random nonempty set of nodes, usually a small one.
    fn some_nodes(&self, random: &mut Random) -> Vec<usize> {
        let first = random.below(self.nodes.len() as u64) as usize;
        let share = pick(random, &[1, 2, 2, 4, 7]);
        (0..self.nodes.len()).filter(|host| *host == first || random.chance(share, 8)).collect()
    }
}

fn outage(random: &mut Random, seconds_min: u64, seconds_max: u64) -> Outage {
    let length = seconds_min * SECOND + random.below((seconds_max - seconds_min) * SECOND);
    Outage { length, is_stopped: random.chance(1, 2) }
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}
