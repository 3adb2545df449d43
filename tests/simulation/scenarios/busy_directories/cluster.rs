//! A cluster whose mounts run several threads, under faults that no call may notice.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use dfs_client::Call;
use dfs_client::environment::Durability;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::random::Random;

use crate::kernel::{Kernel, Linux, Load};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::scenarios::patience::quiet_plan;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// Failovers are this far apart, so that the cluster never lacks two nodes.
const FAILOVER_INTERVAL: u64 = 12 * SECOND;
/// Threads that take longer than this are considered blocked.
const THREAD_TIME_MAX: u64 = 900 * SECOND;

pub struct Cluster {
    pub run: Run,
    pub random: Random,
    /// When the last fault ends.
    pub calm_at: u64,
    /// The time from which the next failover may begin.
    pub next_failover: u64,
    has_lost_node: bool,
    is_upgrading: bool,
    /// The number of unfinished threads on each mount.
    threads: BTreeMap<Pid, Rc<Cell<usize>>>,
    threads_started_at: u64,
}

impl Cluster {
    /// Starts three nodes of this level, with `memory` bytes each.
    pub fn new(seed: u64, bug: Option<InjectedBug>, level: Level, memory: u64) -> Cluster {
        let mut random = Random::new(seed ^ 0xb5);
        let latency_ns = [20_000, 200_000, 2 * MILLISECOND][random.below(3) as usize];
        let plan = Plan {
            nodes: vec![memory; 3],
            zones: vec![""; 3],
            speed: Speed { latency_ns, jitter_ns: 2 * latency_ns, ns_per_byte: 1 },
            older_nodes: if level < Level::OWN { 3 } else { 0 },
            // Two clocks then differ by up to 0.1 %.
            drift_ppm: [100, 500][random.below(2) as usize],
            ..quiet_plan(seed)
        };
        let mut run = Run::new(plan, bug);
        (run.world.caches, run.world.writeback) = (true, true);
        // Only then are closed files dirty when they are renamed.
        if seed.is_multiple_of(3) {
            run.world.durability = Durability::Buffered;
        }

        run.form();
        run.run_until(60 * SECOND, "the level", |run| (run.level() < level).then(String::new));
        Cluster {
            run,
            random,
            calm_at: 0,
            next_failover: 0,
            has_lost_node: false,
            is_upgrading: false,
            threads: BTreeMap::new(),
            threads_started_at: 0,
        }
    }

    pub fn now(&self) -> u64 {
        self.run.world.now
    }

    /// Starts a mount on the machine of this client, with a random kernel.
    pub fn start_mount(&mut self, client: usize) -> Pid {
        let (host, nodes) = (self.run.plan.client_host(client), self.run.addresses());
        let pid = self.run.world.start_mount(host, nodes);

        let linux = Linux::ALL[self.random.below(Linux::ALL.len() as u64) as usize];
        self.run.coverage.count("mounts by kernel", format!("{linux:?}"));
        let mount = self.run.world.mount(pid);
        mount.set_linux(linux);
        if self.random.chance(1, 4) {
            mount.hide_threads();
        }
        if self.random.chance(1, 4) {
            mount.set_load(Load::Heavy);
        }
        pid
    }

    pub fn kill_mount(&mut self, mount: Pid, death: Death) {
        self.threads.remove(&mount);
        self.run.world.kill(mount, death);
    }

    pub fn spawn(&mut self, mount: Pid, work: impl AsyncFnOnce(Kernel) + 'static) {
        self.threads_started_at = self.now();
        let running = self.threads.entry(mount).or_default().clone();
        running.update(|count| count + 1);
        self.run.world.mount(mount).start_process(async move |kernel| {
            work(kernel).await;
            running.update(|count| count - 1);
        });

        // Any call wakes the mount.
        self.run.send(mount, Call::Map);
    }

    pub fn has_threads(&self) -> bool {
        let is_running = self.threads.values().any(|count| count.get() > 0);
        let is_overdue = self.now() > self.threads_started_at + THREAD_TIME_MAX;
        assert!(!(is_running && is_overdue), "a thread is blocked");
        is_running
    }

    pub fn next_event_at(&self) -> u64 {
        self.run.world.next_event_at().expect("nodes always have a deadline")
    }

    /// Processes the events of one instant, so that the caller can see each state of the namespace.
    pub fn step(&mut self) {
        self.run.run_for(self.next_event_at() - self.now());
        if self.run.leader_host().is_none() {
            self.calm_at = self.calm_at.max(self.now());
        }
        if self.is_upgrading {
            self.is_upgrading = self.run.level() < Level::OWN;
            self.next_failover = self.now() + FAILOVER_INTERVAL;
        }
    }

    /// Starts a rolling upgrade of the nodes. No failover may be in progress.
    pub fn upgrade(&mut self) {
        (self.is_upgrading, self.next_failover) = (true, u64::MAX);
        self.run.begin(Fault::Upgrade { stragglers: None });
    }

    /// Starts a random fault, which may affect one of these mounts.
    pub fn disturb(&mut self, mounts: &[Pid]) {
        let mount = mounts[self.random.below(mounts.len() as u64) as usize];
        let host = self.run.world.processes[&mount].host;
        // Some faults outlast the lease.
        let length = self.random.below(7 * SECOND) >> self.random.below(4);
        let (nodes, both) = (vec![0, 1, 2], self.random.chance(1, 2));

        let (fault, length) = match self.random.below(8) {
            0 | 1 if self.now() >= self.next_failover => return self.fail_over(),
            2 => (Fault::Partition { from: vec![host], to: nodes, both, length }, length),
            3 => (Fault::Partition { from: nodes, to: vec![host], both, length }, length),
            4 => (Fault::Pause { host, length }, length),
            5 => (Fault::Slow { host, by: self.random.below(100 * MILLISECOND), length }, length),
            _ => (Fault::Resets { count: 1 + self.random.below(12) }, 0),
        };
        self.begin(fault, length);
    }

    /// Kills, stops or isolates the leader.
    pub fn fail_over(&mut self) {
        self.next_failover = self.now() + FAILOVER_INTERVAL;
        let length = 1900 * MILLISECOND;
        // An isolated leader keeps its clients.
        let to = vec![0, 1, 2];

        match self.random.below(4) {
            0 | 1 if !self.has_lost_node => {
                self.has_lost_node = true;
                let death = [Death::Killed, Death::PowerLoss][self.random.below(2) as usize];
                self.begin(Fault::Crash { host: LEADER, death, restart_after: SECOND }, 0);
            }
            0 | 2 => self.begin(Fault::Pause { host: LEADER, length }, length),
            _ => {
                self.begin(Fault::Partition { from: vec![LEADER], to, both: true, length }, length)
            }
        }
    }

    fn begin(&mut self, fault: Fault, length: u64) {
        self.calm_at = self.calm_at.max(self.now() + length);
        self.run.begin(fault);
    }
}
