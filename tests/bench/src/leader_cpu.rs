//! Measures how the leader's CPU time per operation scales with the cluster size.
//!
//! All nodes and mounts share this machine, so only CPU time is meaningful. The leader's idle CPU
//! time is subtracted. Machine speed drifts, so all clusters run concurrently and their
//! measurements are interleaved.
//!
//! A large cluster has five voters instead of three, and three learners. Nodes beyond these eight
//! cost the leader only heartbeats, which are its idle load. A single active mount wakes the leader
//! for every message, which dominates appends and shared creates; a shared create is three FUSE
//! requests and a Raft round.
//!
//! Each round reuses the memory freed by the previous one. Pages that a virtual machine has never
//! touched can double the cost of a file.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use dfs_client::{Client, Options as ClientOptions};
use dfs_proto::level::Level;
use dfs_proto::types::Address;
use dfs_proto::wire::message::StatusReport;
use dfs_test_support::{Mount, Node, TempDir};

use crate::harness::{
    ANY_PORT, Result, median, resident_mib, start_mount, start_node, thread_cpu_time, unmount,
};
use crate::leader_baseline;

const PARALLEL_STARTS: usize = 8;
/// The cluster is stable once its map has not changed for this long.
const STABLE_AFTER: Duration = Duration::from_secs(3);
/// How long idle CPU usage is sampled in each round.
const IDLE_SAMPLE_TIME: Duration = Duration::from_secs(3);
/// How long measurement continues after deferred operations, to include their flush.
const FLUSH_WAIT: Duration = Duration::from_millis(1500);

/// One column of the results.
struct Workload {
    title: &'static str,
    work: fn(Worker) -> Result<()>,
    /// The mount journals these operations and flushes them later in batches.
    is_deferred: bool,
}

const WORKLOADS: [Workload; 5] = [
    Workload { title: "append + `fsync`", work: append, is_deferred: false },
    Workload { title: "create in a shared directory", work: create_shared, is_deferred: false },
    Workload {
        title: "file of 1 kB in a delegated directory",
        work: write_small,
        is_deferred: true,
    },
    Workload { title: "removing it later", work: remove_small, is_deferred: true },
    Workload {
        title: "the same file, removed immediately",
        work: write_and_remove,
        is_deferred: true,
    },
];
/// Multiplies the count of deferred operations, which are otherwise too cheap to measure.
const DEFERRED_FACTOR: usize = 5;
/// Before a create, Linux checks the permissions of the directory twice, and looks up the name.
const QUERIES_BEFORE_CREATE: usize = 3;

#[derive(clap::Args)]
pub struct Options {
    /// Cluster sizes to compare.
    #[arg(default_values_t = [3, 10, 32])]
    nodes: Vec<usize>,
    /// Operations per workload and round; five times as many in a delegated directory.
    #[arg(long, default_value_t = 1000)]
    count: usize,
    /// Number of rounds. The results are medians.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Number of concurrently active mounts, each running --count operations. With many, the leader
    /// handles several requests per wake-up, as in a large cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    mounts: u16,
    /// Memory per node.
    #[arg(long, default_value = "1GiB")]
    memory: String,
}

pub fn run(options: &Options) -> Result<()> {
    let start = |&count: &usize| start_all(count, &options.memory);
    let nodes = options.nodes.iter().map(start).collect::<Vec<_>>();
    if options.mounts > 1 {
        // Lower the mounts' priority, or they starve the leader until it loses leadership.
        //
        // SAFETY: no pointers are passed. Affects only this thread and its future children.
        unsafe { libc::nice(10) };
    }
    let start = |nodes| Cluster::start(nodes, options);
    let mut clusters = nodes.into_iter().map(start).collect::<Result<Vec<Cluster>>>()?;
    let mut baseline = Vec::new();
    for round in 0..options.rounds {
        measure_idle(&mut clusters)?;
        let cost = |queries| leader_baseline::cost(queries, options.count);
        baseline.push([cost(0)?, cost(QUERIES_BEFORE_CREATE)?]);
        for (column, workload) in WORKLOADS.iter().enumerate() {
            for cluster in &mut clusters {
                let cost = cluster.measure(workload, round, options)?;
                cluster.costs[column].push(cost);
            }
        }
    }
    println!(
        "| nodes | {} | max `fsync`s per second | idle leader | resident: leader, median, min |",
        WORKLOADS.map(|workload| workload.title).join(" | ")
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- | --- |");
    clusters.iter().try_for_each(|cluster| cluster.print(&clusters[0]))?;
    let [synced, shared] =
        [0, 1].map(|workload| median(baseline.iter().map(|costs| costs[workload])));
    println!(
        "| messaging only, 3 nodes, one mount | {synced:.0} us | {shared:.0} us | | | | | | |"
    );
    clusters.iter_mut().flat_map(|cluster| cluster.mounts.drain(..)).try_for_each(unmount)
}

/// Fields are dropped in this order: the mounts before their directory and their nodes.
struct Cluster {
    mounts: Vec<Mount>,
    client: Client,
    nodes: Vec<Node>,
    _temp: TempDir,
    /// The leader's PID.
    leader: u32,
    /// The idle leader's CPU utilization in each round.
    idle: Vec<f64>,
    /// The leader's CPU microseconds per operation, by workload and round.
    costs: [Vec<f64>; WORKLOADS.len()],
}

impl Cluster {
    fn start(nodes: Vec<Node>, options: &Options) -> Result<Cluster> {
        let first = nodes.iter().take(3).map(|node| node.address.parse());
        let addresses: Vec<Address> = first.collect::<std::result::Result<_, _>>()?;
        let client = Client::connect(&addresses, ClientOptions::default())?;
        let leader = wait_until_stable(&client, &nodes)?;
        let temp = TempDir::new();
        let names = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let start = |number: u16| start_mount(&names, &[], &temp.path().join(number.to_string()));
        let mounts = (0..options.mounts.max(2)).map(start).collect::<Vec<_>>();
        fs::create_dir(mounts[0].path().join("shared"))?;
        for (number, mount) in mounts.iter().enumerate() {
            fs::create_dir(mount.path().join(format!("home{number}")))?;
        }
        let (idle, costs) = Default::default();
        Ok(Cluster { mounts, client, nodes, _temp: temp, leader, idle, costs })
    }

    /// Returns the leader's CPU microseconds per operation.
    fn measure(&self, workload: &Workload, round: u16, options: &Options) -> Result<f64> {
        let count = options.count * if workload.is_deferred { DEFERRED_FACTOR } else { 1 };
        let worker = |number: usize| {
            let mount = |of: usize| self.mounts[of % self.mounts.len()].path();
            let name = format!("{round}-{number}");
            let home = mount(number).join(format!("home{number}"));
            Worker { name, home, own: mount(number), other: mount(number + 1), count }
        };
        let started = Instant::now();
        let before = cpu_time(self.leader)?;
        thread::scope(|scope| {
            let workers = (0..options.mounts.into()).map(worker);
            let threads: Vec<_> = workers.map(|one| scope.spawn(|| (workload.work)(one))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("thread panicked"))
        })?;
        if workload.is_deferred {
            thread::sleep(FLUSH_WAIT);
        }
        let used = (cpu_time(self.leader)? - before).as_secs_f64();
        let idle = self.idle[usize::from(round)] * started.elapsed().as_secs_f64();
        Ok((used - idle) * 1e6 / (count * usize::from(options.mounts)) as f64)
    }

    /// Prints a table row. Each cost is followed by its ratio to the same cost in `first`, as a
    /// median over the rounds.
    fn print(&self, first: &Cluster) -> Result<()> {
        if wait_until_stable(&self.client, &self.nodes)? != self.leader {
            return Err(
                "the leader changed because the machine is too busy; try fewer mounts".into()
            );
        }
        let cell = |(costs, others): (&Vec<f64>, &Vec<f64>)| {
            let ratio = median(costs.iter().zip(others).map(|(cost, other)| cost / other));
            format!("{:.1} us ({ratio:.2})", median(costs.iter().copied()))
        };
        let cells: Vec<String> = self.costs.iter().zip(&first.costs).map(cell).collect();
        let resident = || self.nodes.iter().map(|node| resident_mib(node.pid()));
        println!(
            "| {} | {} | {:.0} | {:.2} % | {:.0}, {:.0}, {:.0} MiB |",
            self.nodes.len(),
            cells.join(" | "),
            1e6 / median(self.costs[0].iter().copied()),
            100.0 * median(self.idle.iter().copied()),
            resident_mib(self.leader),
            median(resident()),
            resident().fold(f64::INFINITY, f64::min),
        );
        Ok(())
    }
}

fn measure_idle(clusters: &mut [Cluster]) -> Result<()> {
    let times = clusters.iter().map(|cluster| cpu_time(cluster.leader));
    let before = times.collect::<Result<Vec<Duration>>>()?;
    let started = Instant::now();
    thread::sleep(IDLE_SAMPLE_TIME);
    for (cluster, before) in clusters.iter_mut().zip(before) {
        let used = cpu_time(cluster.leader)? - before;
        cluster.idle.push(used.div_duration_f64(started.elapsed()));
    }
    Ok(())
}

/// Starts the bootstrap node, then the others in parallel batches.
fn start_all(count: usize, memory: &str) -> Vec<Node> {
    let mut nodes = vec![start_node(ANY_PORT, memory, None, &[])];
    let first = nodes[0].address.clone();
    while nodes.len() < count {
        let extra = (count - nodes.len()).min(PARALLEL_STARTS);
        let started: Vec<Node> = thread::scope(|scope| {
            let starts: Vec<_> = (0..extra)
                .map(|_| scope.spawn(|| start_node(ANY_PORT, memory, Some(&first), &[])))
                .collect();
            starts.into_iter().map(|start| start.join().expect("thread panicked")).collect()
        });
        nodes.extend(started);
    }
    nodes
}

/// Waits until the cluster is stable at the latest protocol level. Returns the leader's PID.
fn wait_until_stable(client: &Client, nodes: &[Node]) -> Result<u32> {
    let mut epoch = 0;
    let mut since = Instant::now();
    loop {
        let report: Box<StatusReport> = client.status()?;
        let is_upgraded = report.from_leader && report.metadata.level == Level::OWN;
        if report.epoch.0 != epoch || !is_upgraded {
            (epoch, since) = (report.epoch.0, Instant::now());
        } else if since.elapsed() >= STABLE_AFTER {
            let leader_report = report.members.iter().find(|member| member.leader);
            let address = leader_report.ok_or("no leader")?.member.address.to_string();
            let node = nodes.iter().find(|node| node.address == address);
            return Ok(node.ok_or("an unknown leader")?.pid());
        }
        thread::sleep(Duration::from_millis(100));
    }
}

/// Total CPU time of all threads of a process.
fn cpu_time(pid: u32) -> Result<Duration> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?;
    threads.map(|thread| thread_cpu_time(&thread?.path())).sum()
}

/// A thread that runs `count` operations on its own mount.
struct Worker<'a> {
    name: String,
    /// A private directory. If all workers modified the root, it would stay uncacheable for a
    /// second, and every path lookup would go to the leader.
    home: PathBuf,
    own: &'a Path,
    other: &'a Path,
    count: usize,
}

impl Worker<'_> {
    fn create_directory(&self, name: &str) -> Result<PathBuf> {
        let directory = self.home.join(format!("{name}{}", self.name));
        fs::create_dir(&directory)?;
        Ok(directory)
    }
}

fn append(worker: Worker) -> Result<()> {
    let path = worker.create_directory("synced")?.join("log");
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    for _ in 0..worker.count {
        file.write_all(&[b'x'; 100])?;
        file.sync_all()?;
    }
    Ok(())
}

/// Creates files in one directory from two mounts alternately, so that neither gets a directory
/// delegation.
fn create_shared(worker: Worker) -> Result<()> {
    for number in 0..worker.count {
        let root = if number % 2 == 0 { worker.own } else { worker.other };
        File::create(root.join(format!("shared/{}-{number}", worker.name)))?;
    }
    Ok(())
}

fn write_small(worker: Worker) -> Result<()> {
    let directory = worker.create_directory("owned")?;
    for number in 0..worker.count {
        fs::write(directory.join(number.to_string()), [b'x'; 1000])?;
    }
    Ok(File::open(worker.own)?.sync_all()?)
}

/// Removes the files created by [`write_small`], which also frees memory for the next round.
fn remove_small(worker: Worker) -> Result<()> {
    fs::remove_dir_all(worker.home.join(format!("owned{}", worker.name)))?;
    Ok(File::open(worker.own)?.sync_all()?)
}

fn write_and_remove(worker: Worker) -> Result<()> {
    let directory = worker.create_directory("temporary")?;
    for number in 0..worker.count {
        let path = directory.join(number.to_string());
        fs::write(&path, [b'x'; 1000])?;
        fs::remove_file(path)?;
    }
    Ok(())
}
