//! What happens to a cluster with savers, and what its operator may expect afterwards.

mod retention;
mod silent_mounts;
mod upgrades;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_node::node::{Node, Start};
use dfs_proto::health::{self, recovery};
use dfs_proto::level::Level;
use dfs_proto::limits::INLINE_WRITE_BYTES_MAX;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::ROOT;
use dfs_proto::wire::namespace::{NewKind, Query};
use dfs_proto::wire::saves::SavesReport;
use dfs_test_support::random_bytes;

use super::child::{created, list, listed, read};
use super::disk::{Condition, Disk, Files};
use super::savers::{Saver, is_healthy};
use crate::calls::{create, unlink, write};
use crate::operator::machine::{Machine, Settings, address};
use crate::operator::site::{Outage, Site};
use crate::run::coverage::Coverage;
use crate::world::network::Speed;
use crate::world::{Death, MILLISECOND, SECOND, World};

const OPERATIONS_PER_SEED: usize = 4;
/// The first machines are in `--peers`.
const LISTED: usize = 3;
const MEMORY: u64 = 8 << 20;

/// Returns `None` if the operation does not apply to the cluster.
type Operation = fn(&mut Operator) -> Option<()>;

pub const OPERATIONS: [(&str, Operation); 21] = [
    ("cut all power", Operator::cut_all_power),
    ("lose a disk with the power", Operator::lose_disk_with_power),
    ("mount the disks late", Operator::mount_late),
    ("lose a disk at any moment", Operator::lose_disk_at_any_moment),
    ("boot without any disk", Operator::boot_without_disks),
    ("lose a full cluster's data", Operator::lose_data_while_full),
    ("stop all", Operator::stop_all),
    ("lose one machine", Operator::lose_one_machine),
    ("lose two machines", Operator::lose_two_machines),
    ("lose saves", Operator::lose_saves),
    ("break a disk", Operator::break_disk),
    ("rewrite during a save", Operator::rewrite_during_save),
    ("save now", Operator::save_now),
    ("kill a mount", Operator::kill_mount),
    ("restore a flawed save", Operator::restore_flawed_save),
    ("restore by hand", Operator::restore_by_hand),
    ("pass over a save", Operator::pass_over_save),
    ("overtake a hung save", Operator::overtake_hung_save),
    ("shrink a disk", Operator::shrink_disk),
    ("cut the power during an upgrade", Operator::cut_power_during_upgrade),
    ("stop with a silent mount", Operator::stop_with_silent_mount),
];

pub struct Operator {
    site: Site,
    random: Random,
    /// The states of the files since the status last called them saved.
    history: Vec<Files>,
    /// All earlier states, each with the time at which it ended.
    past: Vec<(u64, Files)>,
}

fn status(site: &Site) -> Option<Box<SavesReport>> {
    site.leader()?.report().findings.saves
}

fn is_open(site: &Site) -> bool {
    site.is_ready() && status(site).is_some_and(|saves| saves.state.base.is_some())
}

fn is_saved(site: &Site) -> bool {
    is_open(site) && status(site).is_some_and(|saves| !saves.has_unsaved_changes)
}

/// Running a seed.
impl Operator {
    pub fn new(seed: u64, is_verbose: bool) -> Self {
        let mut random = Random::new(seed).fork();
        let latency_ns = [20_000, 200_000, 2 * MILLISECOND][random.below(3) as usize];
        let speed = Speed { latency_ns, jitter_ns: latency_ns, ns_per_byte: 8 };
        let mut site = Site::new(World::new(seed, speed), is_verbose);
        site.savers.every = [1, 3, 10][random.below(3) as usize] * SECOND;
        site.savers.shared.ledger.borrow_mut().keep = [1, 2, 3, 6][random.below(4) as usize];
        let shared = random.chance(1, 4).then(Rc::default);
        let first = random.below(LISTED as u64) as usize;
        for number in 0..[3, 3, 4, 5][random.below(4) as usize] {
            let peers = (0..LISTED).map(|listed| address(listed, 0)).collect();
            let start = if number < LISTED {
                Start::Peers { peers, replicas: 2 }
            } else {
                Start::Join(peers)
            };
            let linger = Some(Duration::from_secs(1));
            let settings = Settings {
                start,
                count: 1,
                memory: MEMORY,
                zone: String::new(),
                level: Level::OWN,
                linger,
            };
            let mut machine = Machine::new(number, settings);
            if number == first || random.chance(2, 5) {
                site.log(format_args!("machine {number} saves, shared: {}", shared.is_some()));
                machine.save_every = Some(Duration::from_nanos(site.savers.every));
                let saver = Saver::new(
                    number,
                    shared.clone().unwrap_or_default(),
                    random.below(2 * SECOND),
                );
                site.savers.by_machine.insert(number, saver);
            }
            site.machines.insert(number, machine);
        }
        Operator { site, random, history: vec![Files::new()], past: Vec::new() }
    }

    pub fn run(self) -> Coverage {
        self.run_with(&OPERATIONS)
    }

    pub fn run_with(mut self, operations: &[(&'static str, Operation)]) -> Coverage {
        self.boot();
        self.check_restore();
        self.change_files();
        let mut done = 0;
        while done < OPERATIONS_PER_SEED {
            let (name, operation) = self.pick(operations);
            self.site.log(format_args!("--- {name}"));
            if operation(&mut self).is_some() {
                self.site.coverage.count("operations", name);
                done += 1;
            }
            if self.random.chance(2, 3) {
                self.change_files();
            }
        }
        self.settle();
        self.site.coverage
    }
}

/// The operations.
impl Operator {
    /// At any moment, and sometimes again during the restore.
    fn cut_all_power(&mut self) -> Option<()> {
        self.pause(4 * SECOND);
        for _ in 0..self.pick(&[1, 1, 2]) {
            self.cut_power(usize::MAX);
            self.boot();
            self.site.run_for(self.random.below(4 * SECOND));
        }
        self.check_restore();
        Some(())
    }

    fn lose_disk_with_power(&mut self) -> Option<()> {
        let disk = Some(self.any_disk()).filter(|disk| self.has_other_disk(disk))?;
        self.settle();
        // A shutdown waits for the copies.
        if self.random.chance(1, 2) {
            self.change_files();
            self.shut_down();
        }
        self.cut_power(usize::MAX);
        self.destroy_saves(&disk);
        self.boot();
        self.check_restore();
        Some(())
    }

    /// The operator trusts the status, and does not look at the other disks.
    fn lose_disk_at_any_moment(&mut self) -> Option<()> {
        // A saver with `--join` could bring a newer copy after the cluster has opened.
        let are_listed = self.site.savers.by_machine.keys().all(|machine| *machine < LISTED);
        let disk = Some(self.any_disk()).filter(|disk| are_listed && self.has_other_disk(disk))?;
        self.site.expect("a healthy status", |site| site.leader().is_some_and(is_healthy));
        let since = self.site.world.now.saturating_sub(self.site.savers.lag_max());
        let recent = self.past.iter().filter(|(end, _)| *end >= since).map(|it| it.1.clone());
        self.history = recent.chain([self.site.savers.files.clone()]).collect();
        self.cut_power(usize::MAX);
        disk.borrow_mut().saves.clear();
        self.boot();
        self.check_restore();
        assert!(status(&self.site)?.state.base != Some(String::new()), "nothing was restored");
        Some(())
    }

    /// All mount points are empty, and one saver knows that it has had saves.
    fn boot_without_disks(&mut self) -> Option<()> {
        self.settle();
        self.cut_power(usize::MAX);
        let disks = self.disks();
        let saves = Vec::from_iter(disks.iter().map(|disk| disk.borrow().saves.clone()));
        disks.iter().for_each(|disk| disk.borrow_mut().saves.clear());
        disks[0].borrow_mut().has_marker = true;
        self.boot();
        self.site.expect("a failed restore", |site| {
            assert!(!is_open(site), "the cluster has opened empty");
            status(site).and_then(|saves| saves.report?.error).is_some()
        });
        disks.iter().zip(saves).for_each(|(disk, saves)| disk.borrow_mut().mount(saves));
        disks[0].borrow_mut().has_marker = false;
        self.check_restore();
        Some(())
    }

    /// Overwrites of shared data fill the cluster beyond the limit for new data.
    fn lose_data_while_full(&mut self) -> Option<()> {
        const SHARED_BYTES: usize = 2 * INLINE_WRITE_BYTES_MAX;
        self.settle();
        self.site.open_console();
        let shared = Vec::from_iter((0..16).map(|number| format!("fill-shared{number}")));
        for name in &shared {
            self.try_put(name, random_bytes(0, SHARED_BYTES).into()).expect("there is space");
        }
        let mut fits = |name: &str, length| {
            let bytes = random_bytes(self.random.next(), length);
            let result = self.try_put(name, bytes.into());
            result.inspect_err(|status| assert_eq!(*status, Status::NoSpace)).is_ok()
        };
        for length in [256 << 10, SHARED_BYTES] {
            _ = (0..100).all(|number| fits(&format!("fill{length}-{number}"), length));
        }
        _ = shared.iter().all(|name| fits(name, SHARED_BYTES));
        self.await_copies(|_| true);
        if self.random.chance(1, 2) {
            self.cut_power(usize::MAX);
            self.boot();
            self.check_restore();
        } else {
            self.lose_chunks();
        }
        let names = self.site.savers.files.clone().into_keys();
        names.filter(|name| name.starts_with("fill")).for_each(|name| self.remove(&name));
        self.settle_after_loss();
        Some(())
    }

    /// The mount point is missing, or looks like an empty directory.
    fn mount_late(&mut self) -> Option<()> {
        self.settle();
        self.cut_power(usize::MAX);
        let disk = self.any_disk();
        let saves = std::mem::take(&mut disk.borrow_mut().saves);
        if self.random.chance(1, 2) {
            disk.borrow_mut().condition = Condition::Unmounted;
        }
        self.site.run_for(10 * SECOND);
        self.boot();
        self.pause(10 * SECOND);
        disk.borrow_mut().mount(saves);
        self.site.expect("the restore", |site| {
            status(site).is_some_and(|it| it.state.base.is_some_and(|name| !name.is_empty()))
        });
        self.check_restore();
        Some(())
    }

    fn stop_all(&mut self) -> Option<()> {
        for number in self.some_machines(usize::MAX) {
            self.site.machines.get_mut(&number)?.stop(&mut self.site.world);
            self.pause(300 * MILLISECOND);
        }
        self.await_exit();
        self.boot();
        self.check_restore();
        Some(())
    }

    /// It loses power or its link, perhaps in the middle of a save.
    fn lose_one_machine(&mut self) -> Option<()> {
        self.site.expect("a healthy status", |site| site.leader().is_some_and(is_healthy));
        self.any_disk().borrow_mut().condition = Condition::Slow;
        self.site.run_for(2 * SECOND);
        self.pause(3 * SECOND);
        if self.random.chance(1, 2) {
            self.cut_power(1);
        } else {
            let (machine, from) = (self.some_machines(1)[0], self.site.world.now);
            let until = from + self.random.below(10 * SECOND);
            self.site.planned_outages.push(Outage { machine, from, until });
        }
        self.pause(6 * SECOND);
        self.change_files();
        self.boot();
        self.site.expect("the machine", |site| !site.has_outages() && is_open(site));
        self.site.savers.repair_disks(self.site.world.now);
        Some(())
    }

    fn lose_two_machines(&mut self) -> Option<()> {
        self.settle();
        self.lose_chunks();
        self.settle_after_loss();
        Some(())
    }

    /// Two machines fail, often with the quorum. The first attempts to heal may fail.
    fn lose_chunks(&mut self) {
        if self.random.chance(1, 3) {
            let savers = self.site.savers.by_machine.values();
            savers.for_each(|saver| saver.disk.borrow_mut().condition = Condition::Flaky);
        }
        self.cut_power(2);
        self.pause(5 * SECOND);
        self.boot();
        let needs_recovery = !self.site.wait(20, Site::is_ready);
        self.site.coverage.count("double failures that need `dfs recover`", needs_recovery);
        if needs_recovery {
            self.recover();
        }
        self.site.run_for(5 * SECOND);
        self.site.savers.repair_disks(self.site.world.now);
        self.site.wait(30, |site| {
            let report = site.leader().map(|leader| leader.report());
            report.is_some_and(|it| it.repair.known && health::lost_chunks(&it) == 0)
        });
        assert!(self.read_files() == self.site.savers.files, "saved files have not healed");
    }

    fn settle_after_loss(&mut self) {
        // A killed save's snapshot may refer to other lost chunks until its session is evicted.
        self.site.wait(700, |site| site.leader().is_some_and(is_healthy));
        self.settle();
    }

    fn lose_saves(&mut self) -> Option<()> {
        let disk = self.any_disk();
        self.destroy_saves(&disk);
        if disk.borrow().list().unreadable.is_some() {
            self.site.expect("a new save", |site| disk.borrow().has(&site.savers.files));
            (0..6).for_each(|_| self.save_everywhere());
        }
        self.settle();
        Some(())
    }

    fn break_disk(&mut self) -> Option<()> {
        let disk = self.any_disk();
        let condition =
            self.pick(&[Condition::Full, Condition::Full, Condition::Unmounted, Condition::Hung]);
        self.site.log(format_args!("{condition:?}"));
        disk.borrow_mut().condition = condition;
        self.change_files();
        self.site.expect("a warning", |site| site.leader().is_some_and(|it| !is_healthy(it)));
        self.change_files();
        if self.has_other_disk(&disk) {
            self.site.expect("a save on another disk", is_saved);
        }
        self.pause(5 * SECOND);
        self.site.savers.repair_disks(self.site.world.now);
        if self.random.chance(1, 2) {
            self.lose_disk_at_any_moment();
        }
        Some(())
    }

    fn rewrite_during_save(&mut self) -> Option<()> {
        const FILE_BYTES: u64 = 512 << 10;
        self.settle();
        self.site.open_console();
        let count = self.site.leader()?.report().space.available * 6 / 10 / FILE_BYTES;
        let names = Vec::from_iter((0..count).map(|number| format!("large{number}")));
        names.iter().for_each(|name| self.put(name, FILE_BYTES as usize));
        self.any_disk().borrow_mut().condition = self.pick(&[Condition::Hung, Condition::Slow]);
        self.site.run_for(self.site.savers.every + SECOND);
        names.iter().for_each(|name| self.put(name, FILE_BYTES as usize));
        names.iter().for_each(|name| self.remove(name));
        self.site.savers.repair_disks(self.site.world.now);
        self.settle();
        Some(())
    }

    fn save_now(&mut self) -> Option<()> {
        self.settle();
        self.change_files();
        let index = self.site.leader()?.report().applied;
        self.call(Call::Query(Query::SaveNow(index)));
        assert!(self.site.wait(2, is_saved), "the request is ignored{}", self.site.describe());
        Some(())
    }
}

/// The steps of operations.
impl Operator {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.random.below(items.len() as u64) as usize].clone()
    }

    fn pause(&mut self, length_max: u64) {
        self.site.run_for(self.random.below(length_max));
        if is_saved(&self.site) {
            self.history.drain(..self.history.len() - 1);
        }
    }

    fn some_machines(&mut self, count: usize) -> Vec<usize> {
        let mut numbers = Vec::from_iter(self.site.machines.keys().copied());
        numbers.sort_by_cached_key(|_| self.random.next());
        numbers.truncate(count);
        numbers
    }

    fn disks(&self) -> Vec<Rc<RefCell<Disk>>> {
        self.site.savers.by_machine.values().map(|saver| saver.disk.clone()).collect()
    }

    fn any_disk(&mut self) -> Rc<RefCell<Disk>> {
        let machine = self.pick(&Vec::from_iter(self.site.savers.by_machine.keys().copied()));
        self.site.log(format_args!("the disk of machine {machine}"));
        self.site.savers.by_machine[&machine].disk.clone()
    }

    fn has_other_disk(&self, disk: &Rc<RefCell<Disk>>) -> bool {
        self.site.savers.by_machine.range(..LISTED).any(|(_, saver)| !Rc::ptr_eq(&saver.disk, disk))
    }

    fn destroy_saves(&mut self, disk: &RefCell<Disk>) {
        match self.random.below(3) {
            0 => disk.borrow_mut().saves.clear(),
            1 => disk.borrow_mut().rot(),
            _ => disk.borrow_mut().truncate_manifest(),
        }
    }

    fn cut_power(&mut self, count: usize) {
        for number in self.some_machines(count) {
            self.site.log(format_args!("machine {number} loses power"));
            let machine = self.site.machines.get_mut(&number).expect("an installed machine");
            machine.crash(&mut self.site.world, Death::PowerLoss);
        }
    }

    /// Starts the machines that are down.
    fn boot(&mut self) {
        for machine in self.site.machines.values_mut().filter(|it| it.is_down(&self.site.world)) {
            machine.restart_after = Some(self.random.below(2 * SECOND));
        }
    }

    fn shut_down(&mut self) {
        self.call(Call::Shutdown);
        self.await_exit();
    }

    fn await_exit(&mut self) {
        self.site.expect("all nodes to exit", |site| site.world.nodes().next().is_none());
        self.history = vec![self.site.savers.files.clone()];
    }

    /// `dfs recover --yes`.
    fn recover(&mut self) {
        let world = &self.site.world;
        let report = |address| Some(world.node_on(world.hosts[&address])?.report());
        let addresses = self.site.addresses().into_iter();
        let seen = Vec::from_iter(addresses.filter_map(|it| Some((it.clone(), report(it)?))));
        let plan =
            recovery::plan(&seen).unwrap_or_else(|why| panic!("{why}{}", self.site.describe()));
        let old_cluster = plan.lost.expect("a cluster without a quorum");
        self.site.open_console_at(vec![plan.address.clone()]);
        self.call(Call::Recover { address: plan.address.clone(), old_cluster });
        self.site.expect("a leader", |site| site.leader().is_some());
        for recovery::Joiner { address, cluster: old_cluster, .. } in plan.joiners {
            self.site.open_console_at(vec![address.clone()]);
            // It may have joined by itself.
            _ = self.site.call(Call::Rejoin {
                address,
                old_cluster,
                join_at: plan.address.clone(),
            });
        }
    }

    /// Waits until the cluster is healthy, and every disk has its files.
    fn settle(&mut self) {
        self.await_copies(is_healthy);
    }

    fn await_copies(&mut self, is_ready: fn(&Node) -> bool) {
        self.site.expect("a current save on every disk", |site| {
            let newest = status(site).unwrap_or_default().state.newest.name;
            let mut disks = site.savers.by_machine.values().map(|saver| saver.disk.borrow());
            disks.all(|disk| {
                disk.has(&site.savers.files) && disk.last().is_some_and(|it| *it.0 == newest)
            }) && is_saved(site)
                && site.leader().is_some_and(is_ready)
        });
        // A real saver asks for this, because it cannot prune otherwise.
        for disk in self.disks() {
            disk.borrow_mut().saves.retain(|_, save| save.manifest.is_some());
        }
        self.history = vec![self.site.savers.files.clone()];
    }

    fn check_restore(&mut self) {
        self.site.expect("the cluster to open", is_open);
        let base = status(&self.site).and_then(|saves| saves.state.base).expect("an open cluster");
        let files = self.read_files();
        assert!(self.history.contains(&files), "save {base} has old files{}", self.site.describe());
        let ledger = self.site.savers.shared.ledger.borrow();
        let is_named = ledger.written.iter().any(|it| it.0 == base && it.1.files == files);
        assert!(
            is_named || base.is_empty() && files.is_empty(),
            "these are not the files of {base}"
        );
        self.site.savers.files = files.clone();
        self.history = vec![files];
    }
}

/// The application.
impl Operator {
    fn call(&mut self, call: Call) -> Reply {
        let result = self.site.call(call);
        result.unwrap_or_else(|status| panic!("a call failed: {status:?}{}", self.site.describe()))
    }

    fn change_files(&mut self) {
        self.site.open_console();
        for _ in 0..1 + self.random.below(5) {
            let name = format!("file{}", self.random.below(8));
            self.put(&name, INLINE_WRITE_BYTES_MAX + 1);
            self.pause(500 * MILLISECOND);
        }
    }

    fn put(&mut self, name: &str, length: usize) {
        let bytes = random_bytes(self.random.next(), length);
        let result = self.try_put(name, bytes.into());
        result.unwrap_or_else(|status| panic!("a call failed: {status:?}{}", self.site.describe()))
    }

    fn try_put(&mut self, name: &str, bytes: Bytes) -> Result<(), Status> {
        let existing = listed(self.call(list(ROOT))).into_iter().find(|(other, _)| other == name);
        let ino = match existing {
            Some((_, ino)) => ino,
            None => {
                let reply = self.site.call(create(ROOT, name, NewKind::File, 0))?;
                self.expect_content(name, Bytes::new());
                created(reply)
            }
        };
        self.site.savers.shared.ledger.borrow_mut().give_up(&self.site.savers.files, name);
        self.site.call(write(ino, &bytes))?;
        self.expect_content(name, bytes);
        Ok(())
    }

    fn expect_content(&mut self, name: &str, bytes: Bytes) {
        self.past.push((self.site.world.now, self.site.savers.files.clone()));
        self.site.savers.files.insert(name.into(), bytes);
        self.history.push(self.site.savers.files.clone());
    }

    fn remove(&mut self, name: &str) {
        self.site.savers.shared.ledger.borrow_mut().give_up(&self.site.savers.files, name);
        self.call(unlink(name));
        self.past.push((self.site.world.now, self.site.savers.files.clone()));
        self.site.savers.files.remove(name);
        self.history.push(self.site.savers.files.clone());
    }

    fn read_files(&mut self) -> Files {
        self.site.open_console();
        let files = listed(self.call(list(ROOT))).into_iter();
        let content = |(name, ino)| match self.call(read(ino)) {
            Reply::Bytes(bytes) => (name, bytes),
            other => panic!("read returned {other:?}"),
        };
        files.map(content).collect()
    }
}
