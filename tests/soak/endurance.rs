//! A busy, nearly full cluster must neither leak nor fail a call.
//!
//! Six nodes on three hosts are filled to 80 %. Three mounts each run the job of `build_job.rs` in
//! a loop, while processes stall at random and every node is restarted once.
//!
//!     DFS_SECONDS=1800 cargo test --release --test soak endurance -- --ignored --nocapture

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use dfs_proto::random::Random;
use dfs_test_support::posix::{remove_xattr, statvfs};
use dfs_test_support::{
    Cluster, Mount, Node, StartingNode, env_number, random_bytes, require, resident_bytes,
    send_signal, wait_until,
};
use serde_json::{Value, json};

use crate::build_job::{Job, Sources};
use crate::monitor::Run;

const HOSTS: usize = 3;
const NODES: usize = 2 * HOSTS;
/// The jobs together need up to 110 MiB, which takes the cluster from 80 to 90 % full.
const NODE_MEMORY: u64 = 512 << 20;
/// Small, so that the caches are full before memory is measured.
const MOUNT_CACHE: &str = "16MiB";
const SECONDS_DEFAULT: u64 = 1800;
const FULL_PERCENT: u64 = 80;
const BALLAST_FILE_BYTES: usize = 4 << 20;
const STALL_MS_MAX: u64 = 5000;
/// Minimum time between stalls. Two in a row could add up to the operation timeout.
const STALL_INTERVAL_MIN: Duration = Duration::from_secs(4);
/// Timeout for repair, garbage collection and draining.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How much the resident memory of a mount may vary without a leak.
const MEMORY_NOISE: u64 = 16 << 20;

/// Mounts are dropped before their nodes.
struct Soak {
    mounts: Vec<Mount>,
    cluster: Cluster,
    run: Arc<Run>,
    random: Random,
    jobs: Vec<JoinHandle<()>>,
}

#[test]
#[ignore = "takes 30 minutes, or DFS_SECONDS"]
fn nearly_full_cluster_has_no_leaks_or_errors() {
    require!(Fuse, Tar);
    let length = Duration::from_secs(env_number("DFS_SECONDS").unwrap_or(SECONDS_DEFAULT));
    let seed = env_number("DFS_SOAK_SEED").unwrap_or(1);
    println!("DFS_SECONDS={} DFS_SOAK_SEED={seed}", length.as_secs());
    let mut soak = Soak::start(seed);
    let empty = soak.usage();
    let ballast_files = fill(soak.mounts[0].path());
    soak.run.log(&format!("filled: {}", soak.usage()));

    soak.start_jobs();
    // A restart would hide a leak, so memory is measured after the last one.
    for index in 0..NODES {
        soak.stall_for(length / 3 / NODES as u32);
        soak.restart(index);
    }
    let earlier = soak.stall_for(length / 3);
    let later = soak.stall_for(length / 3);
    soak.end_jobs();

    for seed in 0..ballast_files {
        let bytes = fs::read(soak.mounts[1].path().join(format!("ballast/{seed}"))).unwrap();
        assert!(bytes == random_bytes(seed, BALLAST_FILE_BYTES), "ballast file {seed} is wrong");
    }
    soak.wait_until_healthy();
    soak.cluster.dfs_ok(&["fsck"]);
    fs::remove_dir_all(soak.mounts[2].path().join("ballast")).unwrap();
    // Remove the backup history that `dfs save` stores on the root, which also uses space.
    remove_xattr(soak.mounts[2].path(), "trusted.dfs.saves").unwrap();
    settle(&format!("back at {empty}"), || soak.usage(), |usage| *usage == empty);
    soak.run.log(&format!("emptied: {empty}"));
    soak.cluster.dfs_ok(&["fsck"]);
    check_memory(&earlier, &later);
    for mount in &mut soak.mounts {
        assert!(
            mount.unmount_in_place().success(),
            "the mount must flush its changes and exit cleanly"
        );
    }
}

impl Soak {
    fn start(seed: u64) -> Self {
        let mut cluster = Cluster::start(0);
        for index in 0..NODES {
            let address =
                format!("127.0.1.{}:{}", index % HOSTS + 1, dfs_test_support::free_port());
            let node = start_node(&cluster, &address, &format!("node{index}.log"));
            cluster.nodes.push(node);
        }
        let mount = |_| Mount::with(&["--nodes", &cluster.addresses(), "--cache", MOUNT_CACHE]);
        let mounts = (0..HOSTS).map(mount).collect();
        let random = Random::new(seed);
        let soak = Soak { mounts, cluster, run: Run::new(), random, jobs: Vec::new() };
        soak.wait_until_healthy();
        soak
    }

    fn start_jobs(&mut self) {
        let sources = Arc::new(Sources::pack());
        for index in 0..HOSTS {
            let job = Job {
                name: format!("job{index}"),
                nodes: self.cluster.addresses(),
                mount: self.mounts[index].path().into(),
                other_mount: self.mounts[(index + 1) % HOSTS].path().into(),
                sources: sources.clone(),
            };
            let run = self.run.clone();
            let random = Random::new(self.random.next());
            self.jobs.push(thread::spawn(move || job.repeat(&run, random)));
        }
    }

    fn end_jobs(&mut self) {
        self.run.end();
        wait_until(crate::monitor::PROGRAM_TIMEOUT, "the jobs end", || {
            self.jobs.iter().all(JoinHandle::is_finished)
        });
        self.jobs.drain(..).for_each(|job| job.join().expect("the job succeeds"));
        self.run.log(&format!("done: {:?}", self.run.counted()));
    }

    /// The process ids of the nodes, then of the mounts. Process `n` is on host `n % HOSTS`.
    fn processes(&self) -> Vec<u32> {
        self.cluster.nodes.iter().map(Node::pid).chain(self.mounts.iter().map(Mount::pid)).collect()
    }

    /// Stalls processes at random for this long. Returns the median resident memory of each.
    fn stall_for(&mut self, length: Duration) -> Vec<u64> {
        let end = Instant::now() + length;
        let processes = self.processes();
        let mut samples = vec![Vec::new(); processes.len()];
        while samples[0].is_empty() || Instant::now() < end {
            self.stall(&processes);
            thread::sleep(
                STALL_INTERVAL_MIN + Duration::from_millis(self.random.below(STALL_MS_MAX)),
            );
            assert!(!self.jobs.iter().any(JoinHandle::is_finished), "a job has failed");
            assert_eq!(self.run.hung(), [""; 0]);
            samples
                .iter_mut()
                .zip(&processes)
                .for_each(|(all, pid)| all.push(resident_bytes(*pid)));
        }
        samples.iter_mut().for_each(|all| all.sort_unstable());
        samples.iter().map(|all| all[all.len() / 2]).collect()
    }

    fn stall(&mut self, processes: &[u32]) {
        let one = self.random.below(processes.len() as u64) as usize;
        let chosen = match self.random.below(7) {
            0 | 1 => vec![one],
            // Two nodes on different hosts, which together hold both replicas of some chunks.
            2 | 3 => vec![one % NODES, (one + 1) % NODES],
            4 | 5 => (one % HOSTS..processes.len()).step_by(HOSTS).collect(),
            _ => (0..processes.len()).collect(),
        };
        let length = Duration::from_millis(self.random.below(STALL_MS_MAX) + 1);
        let names: Vec<String> = chosen.iter().copied().map(process_name).collect();
        self.run.log(&format!("stall of {length:?}: {}", names.join(", ")));
        chosen.iter().for_each(|&index| send_signal(processes[index], libc::SIGSTOP));
        thread::sleep(length);
        chosen.iter().for_each(|&index| send_signal(processes[index], libc::SIGCONT));
    }

    /// Restarts a node as the upgrade guide describes it.
    fn restart(&mut self, index: usize) {
        let address = self.cluster.nodes[index].address.clone();
        let can_stop = || {
            let answer = self.cluster.dfs(&["can-stop", &address]);
            json!({ "code": answer.code(), "error": answer.stderr() })
        };
        settle("able to stop a node", can_stop, |answer| answer["code"] == 0);
        self.run.log(&format!("restart of node {index}"));
        let node = &mut self.cluster.nodes[index];
        node.signal(libc::SIGTERM);
        assert!(node.wait(SETTLE_TIMEOUT).success(), "node {index} must exit cleanly on SIGTERM");
        let log = format!("node{index}-restarted.log");
        self.cluster.nodes[index] = start_node(&self.cluster, &address, &log);
    }

    fn status(&self) -> Value {
        let status = self.cluster.dfs(&["--json", "status"]);
        serde_json::from_str(&status.stdout()).unwrap_or_else(|_| panic!("{}", status.stderr()))
    }

    fn wait_until_healthy(&self) {
        let is_healthy = |status: &Value| {
            let repair = &status["repair"];
            status["degraded"].is_null() && repair["known"] == true && repair["weak_chunks"] == 0
        };
        settle("healthy", || self.status(), is_healthy);
    }

    /// The output of `dfs df`, and the number of chunks actually stored.
    fn usage(&self) -> Value {
        let status = self.status();
        let nodes = status["nodes"].as_array().expect("a list of nodes");
        let chunks: u64 = nodes.iter().filter_map(|node| node["chunks"].as_u64()).sum();
        json!({ "df": self.cluster.dfs_json(&["df"]), "chunks": chunks })
    }
}

impl Drop for Soak {
    fn drop(&mut self) {
        self.run.end();
        if let Some(directory) = std::env::var_os("DFS_SOAK_LOGS").filter(|_| thread::panicking()) {
            let _ = fs::create_dir_all(&directory);
            let nodes = self.cluster.nodes.iter().map(|node| &node.log);
            for (index, log) in nodes.chain(self.mounts.iter().map(|mount| &mount.log)).enumerate()
            {
                let name = process_name(index).replace(' ', "") + ".log";
                let _ = fs::copy(log, Path::new(&directory).join(name));
            }
        }
    }
}

fn process_name(index: usize) -> String {
    if index < NODES { format!("node {index}") } else { format!("mount {}", index - NODES) }
}

fn start_node(cluster: &Cluster, address: &str, log: &str) -> Node {
    let memory = format!("{}MiB", NODE_MEMORY >> 20);
    let others = cluster.addresses();
    let mut arguments = vec!["--listen", address, "--memory", &memory, "--log", "info"];
    arguments.extend(if others.is_empty() { vec!["--bootstrap"] } else { vec!["--join", &others] });
    StartingNode::spawn(&arguments, &cluster.temp.path().join(log)).ready()
}

/// Fills the cluster to [`FULL_PERCENT`]. Returns the number of files written.
fn fill(mount: &Path) -> u64 {
    let space = statvfs(mount).unwrap();
    let wanted = space.f_blocks * space.f_frsize * FULL_PERCENT / 100;
    let count = wanted.div_ceil(BALLAST_FILE_BYTES as u64);
    fs::create_dir(mount.join("ballast")).unwrap();
    for seed in 0..count {
        let path = mount.join(format!("ballast/{seed}"));
        fs::write(path, random_bytes(seed, BALLAST_FILE_BYTES)).unwrap();
    }
    File::open(mount).unwrap().sync_all().unwrap();
    count
}

/// Polls `state` until it satisfies the predicate. On timeout, panics with the last value.
fn settle(what: &str, state: impl Fn() -> Value, is_wanted: impl Fn(&Value) -> bool) {
    let end = Instant::now() + SETTLE_TIMEOUT;
    while let Some(state) = Some(state()).filter(|state| !is_wanted(state)) {
        assert!(Instant::now() < end, "after {SETTLE_TIMEOUT:?} still not {what}: {state}");
        thread::sleep(Duration::from_millis(500));
    }
}

fn check_memory(earlier: &[u64], later: &[u64]) {
    let processes = || earlier.iter().zip(later).enumerate();
    for (index, (earlier, later)) in processes() {
        println!("{}: {} MiB, then {} MiB", process_name(index), earlier >> 20, later >> 20);
    }
    for (index, (earlier, later)) in processes() {
        // A node does not return freed memory to the system, and repair during stalls can fill its
        // whole budget. Only growth beyond that budget indicates a leak.
        let limit = if index < NODES { NODE_MEMORY } else { earlier + MEMORY_NOISE };
        assert!(*later <= limit, "{} has grown beyond {} MiB", process_name(index), limit >> 20);
    }
}
