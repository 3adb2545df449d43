//! The procedures of the manuals. Each waits only for what the manuals tell an operator to wait
//! for.

use std::collections::BTreeSet;

use dfs_client::Call;
use dfs_client::environment::Durability;
use dfs_node::node::{Node, Start};
use dfs_proto::health::{self, Code};
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::types::NodeId;

use super::layout::{LINGER, Layout};
use super::machine::Machine;
use super::properties::AMPLE_MEMORY;
use super::site::{MACHINES_MAX, Outage, Site};
use crate::run::coverage::Coverage;
use crate::world::network::Speed;
use crate::world::{Death, MILLISECOND, SECOND, World};

const OPERATIONS_PER_SEED: usize = 4;
const FILES_PER_OPERATION: u64 = 12;

/// Returns `None` if the operation does not apply to the cluster as it is.
type Operation = fn(&mut Operator) -> Option<()>;

pub const OPERATIONS: [(&str, Operation); 16] = [
    ("grow", Operator::grow),
    ("shrink", Operator::shrink),
    ("drain", Operator::drain),
    ("replace", Operator::replace),
    ("upgrade", Operator::upgrade),
    ("restart one", Operator::restart_one),
    ("restart some", Operator::restart_some),
    ("restart all", Operator::restart_all),
    ("reboot slowly", Operator::reboot_slowly),
    ("preempt", Operator::preempt),
    ("stop during an outage", Operator::stop_during_outage),
    ("resize", Operator::resize),
    ("change the peer list", Operator::change_peer_list),
    ("crash a machine", Operator::reboot),
    ("crash a node", Operator::crash_node),
    ("unplug", Operator::unplug),
];

/// These keep machines away for longer than the default of `--linger`.
const SLOW_OPERATIONS: [&str; 3] = ["reboot slowly", "preempt", "stop during an outage"];

/// What a seed draws from.
#[derive(Clone, Copy, PartialEq)]
pub enum Mix {
    All,
    /// No slow operations, and no `--linger`.
    Quick,
}

pub struct Operator {
    site: Site,
    mix: Mix,
    pub layout: Layout,
    random: Random,
    next_machine: usize,
}

/// Running a seed.
impl Operator {
    pub fn new(seed: u64, mix: Mix, is_verbose: bool) -> Self {
        let mut random = Random::new(seed).fork();
        let latency_ns = [20_000, 200_000, 2 * MILLISECOND][random.below(3) as usize];
        let mut world =
            World::new(seed, Speed { latency_ns, jitter_ns: latency_ns, ns_per_byte: 8 });
        world.caches = random.chance(2, 3);
        world.writeback = world.caches;
        world.durability = [Durability::Safe, Durability::Buffered][seed as usize % 2];
        world.compression = crate::world::Compression::Half;
        let mut layout = Layout::draw(&mut random);
        layout.linger = (mix == Mix::All && random.chance(1, 2)).then_some(LINGER);
        Operator { site: Site::new(world, is_verbose), mix, layout, random, next_machine: 0 }
    }

    pub fn run(mut self) -> Coverage {
        self.install();
        let mut operations = OPERATIONS.to_vec();
        operations.retain(|(name, _)| self.mix == Mix::All || !SLOW_OPERATIONS.contains(name));
        if let Ok(names) = std::env::var("DFS_OPERATIONS") {
            operations.retain(|(name, _)| names.split(',').any(|chosen| chosen == *name));
        }
        let mut done = 0;
        while done < OPERATIONS_PER_SEED {
            let (name, operation) = self.pick(&operations);
            self.site.log(format_args!("--- {name}"));
            self.site.files_left = FILES_PER_OPERATION;
            if operation(&mut self).is_some() {
                self.site.coverage.count("operations", name);
                done += 1;
                self.await_ready();
                self.site.start_writers();
                if self.random.chance(1, 2) {
                    let after = self.random.below(3 * SECOND);
                    self.plan_outage(after, 1800 * MILLISECOND);
                }
            }
        }
        self.audit();
        self.site.coverage
    }

    fn install(&mut self) {
        self.site.log(format_args!("{:?}", self.layout));
        (0..self.layout.machines).for_each(|_| _ = self.add_machine());
        self.await_ready();
        self.site.properties.cluster = self.site.leader().map(|leader| leader.map().cluster);
        self.site.files_left = FILES_PER_OPERATION;
        self.site.start_writers();
        self.site.expect("the first files", |site| site.properties.synced.len() >= 3);
    }

    /// Waits for repair, and reads every synced file.
    fn audit(&mut self) {
        self.site.files_left = 0;
        self.site.planned_outages.clear();
        self.site.expect("the links", |site| !site.has_outages());
        if self.should_be_healthy() {
            self.await_healthy();
        }
        let is_spread =
            self.site.wait(15, |site| site.properties.is_spread(&site.world, &site.machines));
        assert!(is_spread, "repair leaves a chunk on one machine{}", self.site.describe());
        let files = std::mem::take(&mut self.site.properties.synced);
        self.site.read_back(files);
    }
}

/// The operations.
impl Operator {
    fn grow(&mut self) -> Option<()> {
        (self.site.machines.len() < 6).then(|| _ = self.add_machine())
    }

    /// Stops one or more machines for good, all at once.
    fn shrink(&mut self) -> Option<()> {
        let spare = self.site.machines.len().checked_sub(2).filter(|spare| *spare > 0)?;
        let count = 1 + self.random.below(spare as u64) as usize;
        let numbers = self.some_machines(count);
        numbers.iter().for_each(|&number| self.stop(number));
        self.await_with_space("the machines to stop", |site| {
            numbers.iter().all(|number| site.machines[number].is_down(&site.world))
        });
        numbers.into_iter().for_each(|number| self.remove_machine(number));
        Some(())
    }

    /// `dfs drain`, which the cluster may refuse.
    fn drain(&mut self) -> Option<()> {
        let number = self.any_machine();
        let nodes = self.nodes_of(number);
        let (index, node) = self.pick(&nodes);
        // Keep two machines, and the addresses that the others need to find the cluster.
        let is_last = nodes.len() == 1;
        if if is_last { self.site.machines.len() <= 2 } else { index == 0 } {
            return None;
        }
        self.site.log(format_args!("drain {node} on machine {number}"));
        self.site.open_console();
        self.site.call(Call::Drain(node)).ok()?;
        self.await_with_space("the drain", |site| {
            site.world.nodes().all(|(_, other)| other.id() != node)
        });
        self.retire(node);
        if is_last {
            self.remove_machine(number);
        }
        Some(())
    }

    /// A machine fails for good, and another one takes its place at a new address.
    fn replace(&mut self) -> Option<()> {
        self.await_healthy()?;
        let number = self.any_machine();
        let nodes = self.nodes_of(number);
        self.crash(number);
        self.remove_machine(number);
        self.add_machine();
        self.await_ready();
        self.site.expect("the failure to be noticed", |site| {
            site.leader()
                .is_some_and(|leader| nodes.iter().all(|(_, node)| !leader.map().is_live(*node)))
        });
        self.site.open_console();
        nodes.into_iter().for_each(|(_, node)| self.retire(node));
        Some(())
    }

    /// A rolling restart with the current release.
    fn upgrade(&mut self) -> Option<()> {
        let is_older = std::mem::replace(&mut self.layout.level, Level::OWN) < Level::OWN;
        self.site.coverage.count("rolling restarts that upgrade", is_older);
        for number in self.some_machines(MACHINES_MAX) {
            self.machine(number).settings.level = Level::OWN;
            self.restart(&[number]);
        }
        let is_raised =
            |site: &Site| site.leader().is_some_and(|leader| leader.map().level == Level::OWN);
        let has_dead_voter =
            |leader: &Node| leader.map().voters.iter().any(|voter| !leader.map().is_live(*voter));
        if !self.site.wait(200, is_raised) && self.site.leader().is_some_and(has_dead_voter) {
            self.add_large_machine();
        }
        self.site.expect("the new level", is_raised);
        Some(())
    }

    fn restart_one(&mut self) -> Option<()> {
        self.restart_any(1)
    }

    fn restart_some(&mut self) -> Option<()> {
        let count = 2 + self.random.below(2) as usize;
        self.restart_any(count)
    }

    fn restart_all(&mut self) -> Option<()> {
        self.restart_any(MACHINES_MAX)
    }

    /// Machines reboot up to five seconds apart, and are unreachable while they are down.
    fn reboot_slowly(&mut self) -> Option<()> {
        let spared = usize::from(self.layout.linger.is_none());
        let most = self.site.machines.len() - spared;
        let count = self.pick(&[1, 2, most, most]).min(most);
        let numbers = self.machines_to_restart(count)?;
        let gap_max = self.pick(&[150 * MILLISECOND, 5 * SECOND]);
        for number in numbers {
            self.stop(number);
            self.machine(number).restart_after = Some(10 * SECOND + self.random.below(10 * SECOND));
            self.machine(number).link_delay = 1 + self.random.below(2 * SECOND);
            self.site.run_for(self.random.below(gap_max));
        }
        Some(())
    }

    /// Machines get a warning, and lose power at a deadline. If all do, a replacement arrives in
    /// time. Otherwise one with ample memory stays.
    fn preempt(&mut self) -> Option<()> {
        self.site.expect("the links", |site| !site.has_outages());
        self.site.leader()?;
        if self.next_machine > MACHINES_MAX / 2 {
            return None;
        }
        let are_all = self.layout.linger.is_some() && self.random.chance(1, 2);
        let mut numbers = self.some_machines(MACHINES_MAX);
        if !are_all {
            let staying = numbers.pop()?;
            (self.machine(staying).running.memory >= AMPLE_MEMORY).then_some(())?;
            numbers.truncate(2 + self.random.below(3) as usize);
        }
        for &number in &numbers {
            self.stop(number);
            self.site.run_for(self.random.below(150 * MILLISECOND));
        }
        if are_all {
            self.site.run_for(10 * SECOND + self.random.below(10 * SECOND));
            self.add_large_machine();
            self.site.run_for(10 * SECOND);
        }
        self.site.run_for(6 * SECOND);
        numbers.iter().for_each(|&number| self.crash(number));
        numbers.into_iter().for_each(|number| self.remove_machine(number));
        if self.site.machines.len() < 2 {
            self.add_machine();
        }
        Some(())
    }

    /// Machines stop while one is cut off, sometimes for longer than a dead member is expected
    /// back. If that one stays, the others may remain down until the outage is over.
    fn stop_during_outage(&mut self) -> Option<()> {
        let count = 1 + self.random.below(self.site.machines.len() as u64) as usize;
        let numbers = self.machines_to_restart(count)?;
        let seconds = if self.random.chance(1, 12) { 700 } else { 10 + self.random.below(50) };
        let from = self.site.world.now;
        let outage = Outage { machine: self.any_machine(), from, until: from + seconds * SECOND };
        self.site.planned_outages.push(outage);
        self.site.run_for(100 * MILLISECOND + self.random.below(8 * SECOND));
        let stay_down = !numbers.contains(&outage.machine) && self.random.chance(1, 2);
        for &number in &numbers {
            self.stop(number);
            if !stay_down {
                self.schedule_start(number, SECOND, 2 * SECOND);
            }
            self.site.run_for(self.random.below(150 * MILLISECOND));
        }
        self.site.run_for(outage.until.saturating_sub(self.site.world.now));
        for number in numbers.into_iter().filter(|_| stay_down) {
            self.schedule_start(number, SECOND, 2 * SECOND);
        }
        Some(())
    }

    /// Restarts a machine with another `--count` and `--memory`.
    fn resize(&mut self) -> Option<()> {
        let number = self.any_machine();
        self.machine(number).settings = self.layout.settings(&mut self.random, number);
        self.restart(&[number]);
        Some(())
    }

    /// Edits `node.conf` everywhere, and restarts only some machines, so that the lists differ.
    fn change_peer_list(&mut self) -> Option<()> {
        self.list_other_machines();
        let count = 1 + self.random.below(3) as usize;
        self.restart_any(count)
    }

    fn reboot(&mut self) -> Option<()> {
        self.await_healthy()?;
        let number = self.any_machine();
        self.crash(number);
        self.schedule_start(number, 5 * SECOND, 8 * SECOND);
        Some(())
    }

    fn crash_node(&mut self) -> Option<()> {
        let number = self.any_machine();
        let nodes = Some(self.nodes_of(number)).filter(|nodes| nodes.len() > 1)?;
        self.await_healthy()?;
        let (index, node) = self.pick(&nodes);
        self.site.log(format_args!("crash {node} on machine {number}"));
        self.site.properties.on_crash(self.site.world.now);
        self.site.machines.get_mut(&number)?.crash_node(&mut self.site.world, index);
        Some(())
    }

    /// An outage that may be long enough for the machine's nodes to be declared dead.
    fn unplug(&mut self) -> Option<()> {
        self.plan_outage(0, 4 * SECOND);
        self.site.expect("the links", |site| !site.has_outages());
        Some(())
    }
}

/// The steps of operations.
impl Operator {
    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.random.below(items.len() as u64) as usize]
    }

    /// Up to `count` machines, in random order.
    fn some_machines(&mut self, count: usize) -> Vec<usize> {
        let mut numbers: Vec<usize> = self.site.machines.keys().copied().collect();
        numbers.sort_by_cached_key(|_| self.random.next());
        numbers.truncate(count);
        numbers
    }

    fn any_machine(&mut self) -> usize {
        self.some_machines(1)[0]
    }

    fn machine(&mut self, number: usize) -> &mut Machine {
        self.site.machines.get_mut(&number).expect("an installed machine")
    }

    fn nodes_of(&self, number: usize) -> Vec<(usize, NodeId)> {
        let nodes = self.site.machines[&number].nodes(&self.site.world);
        nodes.map(|(index, node)| (index, node.id())).collect()
    }

    fn add_machine(&mut self) -> usize {
        let number = self.next_machine;
        self.next_machine += 1;
        assert!(number < MACHINES_MAX, "adding machines does not help{}", self.site.describe());
        let settings = self.layout.settings(&mut self.random, number);
        self.site.machines.insert(number, Machine::new(number, settings));
        self.schedule_start(number, SECOND, 2 * SECOND);
        number
    }

    fn remove_machine(&mut self, number: usize) {
        if let Some(mut machine) = self.site.machines.remove(&number) {
            machine.crash(&mut self.site.world, Death::Killed);
        }
        if self.layout.listed.contains(&number) {
            self.list_other_machines();
        }
    }

    fn list_other_machines(&mut self) {
        let count = self.pick(&[1, 2, 3, 3, MACHINES_MAX]);
        self.layout.listed = self.some_machines(count);
        self.site.log(format_args!("the listed machines are {:?}", self.layout.listed));
        for (&number, machine) in &mut self.site.machines {
            machine.settings.start = self.layout.start(number);
        }
    }

    /// Makes a machine start once it is down, sometimes before its link is up.
    fn schedule_start(&mut self, number: usize, delay_max: u64, link_delay_max: u64) {
        let delay = self.random.below(delay_max);
        let is_late = self.random.chance(1, 4);
        self.site.coverage.count("starts with a late link", is_late);
        self.machine(number).restart_after = Some(delay);
        self.machine(number).link_delay =
            if is_late { self.random.below(link_delay_max) } else { 0 };
        let settings = &self.site.machines[&number].settings;
        self.site.log(format_args!("machine {number} will start with {settings:?}"));
    }

    fn stop(&mut self, number: usize) {
        self.site.log(format_args!("stop machine {number}{}", self.site.describe()));
        let machine = self.site.machines.get_mut(&number).expect("an installed machine");
        machine.stop(&mut self.site.world);
    }

    fn crash(&mut self, number: usize) {
        let death = self.pick(&[Death::Killed, Death::PowerLoss]);
        self.site.log(format_args!("crash machine {number}: {death:?}{}", self.site.describe()));
        self.site.properties.on_crash(self.site.world.now);
        let machine = self.site.machines.get_mut(&number).expect("an installed machine");
        machine.crash(&mut self.site.world, death);
    }

    fn restart_any(&mut self, count: usize) -> Option<()> {
        let numbers = self.machines_to_restart(count)?;
        self.restart(&numbers);
        Some(())
    }

    fn machines_to_restart(&mut self, count: usize) -> Option<Vec<usize>> {
        let numbers = self.some_machines(count);
        // The manual warns that no machine may be able to go first.
        let problems = self.site.leader().map(|leader| health::problems(&leader.report(), None));
        let has = |code| problems.iter().flatten().any(|problem| problem.code == code);
        let are_all = numbers.len() == self.site.machines.len();
        (!(are_all && has(Code::Full) && has(Code::CopiesMissing))).then_some(numbers)
    }

    /// `systemctl restart` on these machines, at nearly the same time.
    fn restart(&mut self, numbers: &[usize]) {
        // If all machines stop, the data survives only if one is back within `--linger`.
        let are_all = numbers.len() == self.site.machines.len();
        let link_delay_max = if are_all { 2 * SECOND } else { 8 * SECOND };
        for &number in numbers {
            self.stop(number);
            self.schedule_start(number, SECOND, link_delay_max);
            self.site.run_for(self.random.below(150 * MILLISECOND));
        }
        self.await_ready();
    }

    /// Removes a dead member from the map. A cluster that is still looking for its chunks refuses.
    fn retire(&mut self, node: NodeId) {
        let is_retired = self.site.call(Call::Drain(node)).is_ok();
        self.site.coverage.count("dead members retired", is_retired);
    }

    fn plan_outage(&mut self, after: u64, length_max: u64) {
        let from = self.site.world.now + after;
        let until = from + 200 * MILLISECOND + self.random.below(length_max);
        let machine = self.any_machine();
        self.site.planned_outages.push(Outage { machine, from, until });
    }

    fn await_ready(&mut self) {
        self.await_with_space("all machines to be ready", Site::is_ready);
    }

    fn has_ample_memory(&self) -> bool {
        self.site.machines.values().all(|machine| machine.running.memory >= AMPLE_MEMORY)
    }

    /// Waits, and adds machines if it takes long and memory is scarce, as `dfs status` advises.
    fn await_with_space(&mut self, what: &str, is_done: impl Fn(&Site) -> bool) {
        for _ in 0..self.layout.replicas {
            if self.site.wait(75, &is_done) || self.has_ample_memory() {
                break;
            }
            self.add_large_machine();
        }
        self.site.expect(what, is_done);
    }

    fn add_large_machine(&mut self) {
        let start = Start::Join(self.site.addresses());
        let number = self.add_machine();
        let settings = &mut self.machine(number).settings;
        settings.start = start;
        settings.count = 1;
        settings.memory = AMPLE_MEMORY;
    }

    /// Whether the manuals promise that this layout tolerates the failure of a machine.
    fn should_be_healthy(&self) -> bool {
        let zones: Vec<&str> =
            self.site.machines.values().map(|machine| machine.running.zone.as_str()).collect();
        let domains =
            if zones[0].is_empty() { zones.len() } else { BTreeSet::from_iter(zones).len() };
        domains >= 3 && self.has_ample_memory()
    }

    /// Waits for the first moment at which the status permits the failure of a machine.
    fn await_healthy(&mut self) -> Option<()> {
        if self.should_be_healthy() {
            self.site.expect("a healthy status", Site::may_lose_host);
        }
        (self.site.machines.len() >= 3 && self.site.wait(3, Site::may_lose_host)).then_some(())
    }
}
