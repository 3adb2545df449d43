//! Routine maintenance, done as the manuals describe it, must neither lose data nor fail a call.
//!
//!     DFS_SOAK_SECONDS=1800 cargo test --release --test soak operator -- --nocapture
//!
//! `tests/soak/README.md` lists the settings.

mod files;
mod machine;

use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use dfs_proto::random::Random;
use dfs_test_support::{
    CommandResult, Mount, SetOnDrop, TempDir, dfs_with, env_number, free_port, program, require,
    wait_until,
};

use self::files::Files;
use self::machine::{Machine, Start};
use crate::network::SoakLock;

const SECONDS_DEFAULT: u64 = 20;
/// With fewer machines, the cluster would not survive the loss of one.
const MACHINES_MIN: usize = 3;
const MACHINES_MAX: usize = 5;
const COUNT_MAX: u64 = 3;
/// Timeout for one step of an operation.
const TIMEOUT: Duration = Duration::from_secs(180);
/// Pause between two steps of the workload, and between two polls of the status.
const INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug)]
enum Operation {
    Grow,
    /// Stops a machine for good, with SIGTERM.
    Shrink,
    /// Removes a machine with `dfs drain`.
    Drain,
    /// Cuts a machine's power, and starts a new one at the same or another address.
    Replace,
    /// A rolling restart onto this release.
    Upgrade,
    RestartOne,
    RestartSome,
    RestartAll,
    /// Gives all machines a new `--peers` list, in a rolling restart.
    ChangePeers,
}

/// The order of the first round, which is all that a short run sees. Later rounds are shuffled.
const OPERATIONS: [Operation; 9] = {
    use Operation::*;
    [Grow, RestartAll, Replace, Drain, RestartSome, ChangePeers, Shrink, RestartOne, Upgrade]
};

#[test]
fn routine_operations_lose_no_data() {
    require!(Fuse);
    let seconds = env_number("DFS_SOAK_SECONDS").unwrap_or(SECONDS_DEFAULT);
    let seed = env_number("DFS_SOAK_SEED").unwrap_or(1);
    println!("DFS_SOAK_SECONDS={seconds} DFS_SOAK_SEED={seed}");
    let old_node = env::var_os("DFS_SOAK_OLD_NODE").map(PathBuf::from);
    let mut round = Vec::from_iter(OPERATIONS.into_iter().rev());
    round.extend(old_node.is_some().then_some(Operation::Upgrade));
    let release = old_node.unwrap_or_else(|| program("dfs-node"));
    let _lock = SoakLock::take();
    let mut operator = Operator::start(seed, release);
    let mounts = [operator.mount(), operator.mount()];
    let mut random = Random::new(operator.random.next());
    let files = Mutex::new(Files::create(mounts[0].path(), &mut random));
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_over);
        let workload = scope.spawn(|| {
            let [mut writer, mut reader] = mounts.each_ref().map(Mount::path);
            while !is_over.load(Ordering::Relaxed) {
                files.lock().unwrap().step(writer, reader, &mut random);
                (writer, reader) = (reader, writer);
                thread::sleep(INTERVAL);
            }
        });
        let started = Instant::now();
        while started.elapsed().as_secs() < seconds && !workload.is_finished() {
            if round.is_empty() {
                round = operator.shuffled(OPERATIONS);
            }
            let operation = round.pop().expect("a round is not empty");
            println!("{:>8.1} s  {operation:?}", started.elapsed().as_secs_f64());
            operator.perform(operation);
            // A new mount has no cache that could hide a loss.
            let mount = operator.mount();
            files.lock().expect("the workload must not fail").check_all(mount.path());
            assert!(mount.unmount().success());
        }
    });
    operator.dfs(&["fsck"]).ok();
    assert!(mounts.into_iter().all(|mount| mount.unmount().success()));
    operator.dfs(&["shutdown", "--yes"]).ok();
    wait_until(TIMEOUT, "all machines stop", || {
        operator.machines.iter_mut().all(Machine::has_exited)
    });
}

struct Operator {
    machines: Vec<Machine>,
    /// The number of addresses used so far.
    hosts: u32,
    port: u16,
    /// The `dfs-node` program for new machines.
    release: PathBuf,
    random: Random,
    logs: TempDir,
}

impl Operator {
    /// Forms a cluster with `--peers` if the seed is odd, and with `--bootstrap` otherwise.
    fn start(seed: u64, release: PathBuf) -> Self {
        let mut operator = Operator {
            machines: Vec::new(),
            hosts: 0,
            port: free_port(),
            release,
            random: Random::new(seed),
            logs: TempDir::new(),
        };
        (0..MACHINES_MIN).for_each(|_| _ = operator.add_machine());
        operator.machines[0].start = Start::Bootstrap;
        if seed % 2 == 1 {
            operator.set_peers(&operator.addresses());
        }
        operator.machines.iter_mut().for_each(Machine::boot);
        operator.wait_until_healthy();
        operator
    }

    fn perform(&mut self, operation: Operation) {
        let count = self.machines.len();
        let order = self.shuffled(0..count);
        match operation {
            Operation::Grow => {
                if count == MACHINES_MAX {
                    self.perform(Operation::Shrink);
                }
                self.add_machine().boot();
            }
            Operation::Shrink | Operation::Drain if count == MACHINES_MIN => {
                self.perform(Operation::Grow);
                self.perform(operation);
            }
            Operation::Shrink => {
                self.machines[order[0]].terminate();
                self.remove_machine(order[0]);
            }
            Operation::Drain => {
                for node in self.machines[order[0]].node_addresses() {
                    self.dfs(&["drain", &node]).ok();
                }
                self.remove_machine(order[0]);
            }
            Operation::Replace => {
                self.machines[order[0]].power_off();
                if self.random.chance(1, 2) {
                    self.poll("the failure is reported", |status| !status.starts_with("Healthy"));
                    self.machines[order[0]].boot();
                } else {
                    self.add_machine().boot();
                    self.remove_machine(order[0]);
                }
            }
            Operation::Upgrade => {
                self.release = program("dfs-node");
                for index in order {
                    self.machines[index].program = self.release.clone();
                    self.restart(&[index]);
                }
            }
            Operation::RestartOne => self.restart(&order[..1]),
            Operation::RestartSome => {
                let some = 2 + self.random.below(count as u64 - 2) as usize;
                self.restart(&order[..some]);
            }
            Operation::RestartAll => self.restart(&order),
            Operation::ChangePeers => {
                let mut peers = self.shuffled(self.addresses());
                peers.truncate(MACHINES_MIN.max(1 + self.random.below(count as u64) as usize));
                self.set_peers(&peers);
                order.into_iter().for_each(|index| self.restart(&[index]));
            }
        }
        self.wait_until_healthy();
    }

    /// Configures a new machine to join the others.
    fn add_machine(&mut self) -> &mut Machine {
        let host = format!("127.2.{}.{}", self.hosts / 250, 1 + self.hosts % 250);
        self.hosts += 1;
        self.machines.push(Machine {
            log: self.logs.path().join(format!("{host}.log")),
            host,
            port: self.port,
            count: 1 + self.random.below(COUNT_MAX) as u16,
            start: Start::Join(self.addresses()),
            program: self.release.clone(),
            supervisor: None,
        });
        self.machines.last_mut().expect("just added")
    }

    /// Waits until the machine has stopped, and retires its nodes.
    fn remove_machine(&mut self, index: usize) {
        let mut removed = self.machines.remove(index);
        wait_until(TIMEOUT, "the machine stops", || removed.has_exited());
        for node in removed.node_addresses() {
            self.poll("a stopped node is retired", |status| {
                !status.contains(&node) || self.dfs(&["drain", &node]).code() == 0
            });
        }
        // Address lists go stale, as in practice. Update only those that lead nowhere.
        let all = self.addresses();
        for machine in &mut self.machines {
            let others = Vec::from_iter(all.iter().filter(|at| **at != machine.address()).cloned());
            if let Start::Peers(listed) | Start::Join(listed) = &machine.start
                && !listed.iter().any(|address| others.contains(address))
            {
                machine.start = Start::Join(others);
            }
        }
    }

    fn set_peers(&mut self, peers: &[String]) {
        for machine in &mut self.machines {
            let start = if peers.contains(&machine.address()) { Start::Peers } else { Start::Join };
            machine.start = start(peers.to_vec());
        }
    }

    /// Like `systemctl restart` on these machines at once: each starts as soon as it has stopped.
    fn restart(&mut self, indexes: &[usize]) {
        let mut stopping = Vec::new();
        for (index, machine) in self.machines.iter_mut().enumerate() {
            if indexes.contains(&index) {
                println!("{:12}{} x{} {:?}", "", machine.host, machine.count, machine.start);
                machine.terminate();
                stopping.push(machine);
            }
        }
        wait_until(TIMEOUT, "the machines restart", || {
            stopping.extract_if(.., |machine| machine.has_exited()).for_each(Machine::boot);
            stopping.is_empty()
        });
        self.wait_until_healthy();
    }

    /// Waits until all nodes are members, and the status has been healthy for a second.
    fn wait_until_healthy(&self) {
        let nodes: u16 = self.machines.iter().map(|machine| machine.count).sum();
        let healthy = format!("Healthy: {nodes} nodes");
        let mut since = None;
        self.poll(&healthy, |status| {
            since = status.starts_with(&healthy).then(|| since.unwrap_or_else(Instant::now));
            since.is_some_and(|since| since.elapsed() >= Duration::from_secs(1))
        });
    }

    /// Runs `dfs status` until its output satisfies the condition.
    fn poll(&self, what: &str, mut condition: impl FnMut(&str) -> bool) {
        let end = Instant::now() + TIMEOUT;
        loop {
            let status = self.dfs(&["status"]);
            let text = status.stdout();
            if !text.is_empty() && condition(&text) {
                return;
            }
            assert!(Instant::now() < end, "timed out: {what}\n{text}{}", status.stderr());
            thread::sleep(INTERVAL);
        }
    }

    fn addresses(&self) -> Vec<String> {
        self.machines.iter().map(Machine::address).collect()
    }

    fn dfs(&self, arguments: &[&str]) -> CommandResult {
        dfs_with(&self.addresses().join(","), arguments, None)
    }

    fn mount(&self) -> Mount {
        Mount::with(&["--nodes", &self.addresses().join(","), "--cache", "16MiB"])
    }

    fn shuffled<T>(&mut self, items: impl IntoIterator<Item = T>) -> Vec<T> {
        let mut items = Vec::from_iter(items);
        items.sort_by_cached_key(|_| self.random.next());
        items
    }
}

impl Drop for Operator {
    fn drop(&mut self) {
        if let Some(directory) = env::var_os("DFS_SOAK_LOGS").filter(|_| thread::panicking()) {
            let _ = fs::create_dir_all(&directory);
            for log in fs::read_dir(self.logs.path()).into_iter().flatten().flatten() {
                let _ = fs::copy(log.path(), PathBuf::from(&directory).join(log.file_name()));
            }
        }
    }
}
