//! Scale test with many nodes and mounts. Each node has its own network namespace in one of four
//! racks, and all start simultaneously with the same `--peers` list. A node, the leader and a whole
//! rack then fail in turn under load. Finally, all mounts read the data.
//!
//! No operation may fail and no data may be lost. Timings are printed but not checked, because
//! everything runs on one machine.
//!
//!     export DFS_SCALE_NODES=100 DFS_SCALE_MOUNTS=1000
//!     cargo test --release --test soak scale -- --nocapture
//!
//! `DFS_SCALE_DISTANT=1` adds 2 ms of round-trip time and 1% packet loss. `DFS_SCALE_ROUNDS`
//! repeats the failures.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dfs::Client;
use dfs_client::Options;
use dfs_proto::cluster::map::MemberState;
use dfs_proto::limits;
use dfs_proto::wire::message::{MemberReport, StatusReport};
use dfs_runtime::secret::SecretFile;
use dfs_test_support::proxy::Proxy;
use dfs_test_support::{
    Mount, Node, SetOnDrop, StartingNode, TempDir, env_number, random_bytes, require,
};

use crate::cluster::{PORT, PORT_BEHIND_PROXY, start_proxy};
use crate::network::{Host, Network, SoakLock};

const RACKS: usize = 4;
const FILES_PER_NODE: usize = 32;
const FILE_BYTES: usize = 256 << 10;
const ONE_WAY_DELAY: Duration = Duration::from_millis(1);
const LOSS_PERCENT: u32 = 1;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The cluster is stable once its map has not changed for this long.
const STABLE_AFTER: Duration = Duration::from_secs(3);
/// Calls that start this soon after a fault do not compete with repair for CPU time.
const BEFORE_REPAIR: Duration = Duration::from_millis(1500);
/// Sampling period for the CPU usage of idle nodes.
const IDLE: Duration = Duration::from_secs(10);
/// Number of mounts that are started or used concurrently.
const THREADS: usize = 8;

#[test]
fn p6_large_cluster_survives_node_leader_and_rack_failures() {
    require!(Fuse, NetworkNamespaces, Ip, Nft);
    let nodes = env_number("DFS_SCALE_NODES").unwrap_or(20) as usize;
    let mounts = env_number("DFS_SCALE_MOUNTS").unwrap_or(20) as usize;
    dfs_test_support::program("dfs-node");
    let _lock = SoakLock::take();
    let mut cluster = LargeCluster::start(nodes, env_number("DFS_SCALE_DISTANT") == Some(1));
    cluster.report_idle();
    let mut mount = cluster.mount(0);
    cluster.fill();
    let root = mount.path();

    cluster.under_load(root, "no fault", |_| {});
    for _ in 0..env_number("DFS_SCALE_ROUNDS").unwrap_or(1) {
        inject_failures(&mut cluster, root, nodes);
    }
    cluster.read_on_many_mounts(root, mounts);
    assert!(mount.unmount_in_place().success());
    cluster.dfs(&["fsck"]);
    cluster.dfs(&["shutdown", "--yes"]);
    for node in cluster.nodes.iter_mut().flatten() {
        assert!(node.wait(Duration::from_secs(30)).success(), "{} exits with 0", node.address);
    }
}

fn inject_failures(cluster: &mut LargeCluster, root: &Path, nodes: usize) {
    let follower = cluster.find(|member| {
        member.is_data_node || nodes <= limits::METADATA_NODES_MAX && !member.leader
    });
    cluster.under_load(root, "a node is killed", |cluster| cluster.kill(&[follower]));
    cluster.under_load(root, "the node restarts", |cluster| cluster.start_nodes(&[follower]));
    for (what, signal) in [("ends", libc::SIGTERM), ("is killed", libc::SIGKILL)] {
        let leader = cluster.find(|member| member.leader);
        cluster
            .under_load(root, &format!("the leader {what}"), |cluster| cluster.end(leader, signal));
        cluster.under_load(root, "the node restarts", |cluster| cluster.start_nodes(&[leader]));
    }
    let leader = cluster.find(|member| member.leader);
    cluster.under_load(root, "the leader is cut off", |cluster| cluster.cut_off(&[leader]));
    cluster.under_load(root, "the partition heals", |cluster| cluster.cut_off(&[]));
    let rack = cluster.rack_of_leader();
    cluster.under_load(root, "the leader's rack is killed", |cluster| cluster.kill(&rack));
    cluster.under_load(root, "the rack restarts", |cluster| cluster.start_nodes(&rack));
    let rack = cluster.rack_of_leader();
    cluster.under_load(root, "the leader's rack is cut off", |cluster| cluster.cut_off(&rack));
    cluster.under_load(root, "the partition heals", |cluster| cluster.cut_off(&[]));
}

/// Fields are dropped in this order: the processes before their network.
struct LargeCluster {
    observer: Client,
    /// `None` while a node is down.
    nodes: Vec<Option<Node>>,
    /// Number of running nodes that are partitioned.
    cut_off: usize,
    /// Empty unless latency is injected.
    proxies: Vec<Proxy>,
    /// A machine for each node, and a last one for commands and the first mount.
    network: Network,
    temp: TempDir,
}

/// Starting and stopping.
impl LargeCluster {
    fn start(count: usize, is_distant: bool) -> LargeCluster {
        let names: Vec<String> = (0..=count).map(|index| format!("n{index}")).collect();
        let network = Network::new(&names);
        let temp = TempDir::new();
        let secret = temp.path().join("secret");
        dfs_test_support::run("dfs", &["keygen", &secret.to_string_lossy()], None).ok();
        let hosts = &network.hosts[..count];
        let own = &network.hosts[count];
        let addresses: Vec<_> = hosts.iter().map(|host| address(host).parse().unwrap()).collect();
        let options = Options { secret: SecretFile::open(&secret).ok(), ..Options::default() };
        let observer = own.inside(|| Client::connect_in_background(&addresses, options)).unwrap();
        let proxies: Vec<Proxy> = hosts.iter().filter(|_| is_distant).map(start_proxy).collect();
        proxies.iter().for_each(|proxy| proxy.delay(ONE_WAY_DELAY));
        let nodes = hosts.iter().map(|_| None).collect();
        let mut cluster = LargeCluster { observer, nodes, cut_off: 0, proxies, network, temp };
        cluster.cut_off(&[]);

        let started = Instant::now();
        cluster.start_nodes(&(0..count).collect::<Vec<_>>());
        cluster.dfs(&["mkdir", "/files"]);
        let serves = started.elapsed();
        let stable = cluster.wait_until_stable().duration_since(started);
        println!("{count} nodes serve after {serves:.2?}, and are stable after {stable:.2?}");
        cluster
    }

    fn hosts(&self) -> &[Host] {
        &self.network.hosts[..self.nodes.len()]
    }

    fn addresses(&self) -> String {
        self.hosts().iter().map(address).collect::<Vec<_>>().join(",")
    }

    fn secret(&self) -> String {
        self.temp.path().join("secret").to_string_lossy().into_owned()
    }

    /// Starts these nodes simultaneously and waits until all are ready.
    fn start_nodes(&mut self, indices: &[usize]) {
        let peers = self.addresses();
        let secret = self.secret();
        let port = if self.proxies.is_empty() { PORT } else { PORT_BEHIND_PROXY };
        let start = |&index: &usize| {
            let host = &self.network.hosts[index];
            let line = format!(
                "--secret-file {secret} --peers {peers} --listen {}:{port} --advertise {} \
                --zone rack{} --memory 256MiB",
                host.address,
                address(host),
                index % RACKS
            );
            let log = self.temp.path().join(format!("node{index}.log"));
            host.inside(|| StartingNode::spawn(&line.split(' ').collect::<Vec<_>>(), &log))
        };
        let starting: Vec<StartingNode> = indices.iter().map(start).collect();
        for (&index, node) in indices.iter().zip(starting) {
            self.nodes[index] = Some(node.ready());
        }
    }

    fn kill(&mut self, indices: &[usize]) {
        let take = |&index: &usize| self.nodes[index].take().expect("the node is running");
        let nodes: Vec<Node> = indices.iter().map(take).collect();
        nodes.iter().for_each(|node| node.signal(libc::SIGKILL));
    }

    fn end(&mut self, index: usize, signal: i32) {
        let mut node = self.nodes[index].take().expect("the node is running");
        node.signal(signal);
        node.wait(RECOVERY_TIMEOUT);
    }

    /// Partitions these machines from the rest, like a failed rack uplink. Heals any earlier
    /// partition.
    fn cut_off(&mut self, indices: &[usize]) {
        let inside: Vec<&Host> = indices.iter().map(|&index| &self.network.hosts[index]).collect();
        self.network.set_switch(if self.proxies.is_empty() { 0 } else { LOSS_PERCENT }, &inside);
        self.cut_off = indices.len();
    }

    /// The first mount has its own machine. The others share the nodes' machines at idle priority,
    /// because real nodes would not compete for CPU time with a thousand mounts.
    fn mount(&self, index: usize) -> Mount {
        let nodes = self.addresses();
        let secret = self.secret();
        let machine = index.checked_sub(1).map_or(self.nodes.len(), |at| at % self.nodes.len());
        self.network.hosts[machine].inside(|| {
            // `nice` is not enough: a thousand niced mounts would still starve a node.
            let policy = if index == 0 { libc::SCHED_OTHER } else { libc::SCHED_IDLE };
            // SAFETY: all-zero is a valid `sched_param`. Affects only this thread and its children.
            unsafe { libc::sched_setscheduler(0, policy, &std::mem::zeroed()) };
            Mount::with(&["--nodes", &nodes, "--secret-file", &secret])
        })
    }

    fn dfs(&self, arguments: &[&str]) {
        let nodes = self.addresses();
        let secret = self.secret();
        let all = [&["--secret-file", &secret], arguments].concat();
        self.network.hosts[self.nodes.len()]
            .inside(|| dfs_test_support::dfs_with(&nodes, &all, None))
            .ok();
    }
}

/// Monitoring.
impl LargeCluster {
    fn status(&self) -> Option<Box<StatusReport>> {
        self.observer.status().ok().filter(|report| report.from_leader)
    }

    /// The index of a live node that matches the predicate.
    fn find(&self, wanted: impl Fn(&MemberReport) -> bool) -> usize {
        let report = self.status().expect("the cluster is stable");
        let found =
            live_members(&report).find(|member| wanted(member)).expect("there is such a node");
        let at = found.member.address.to_string();
        self.hosts().iter().position(|host| address(host) == at).expect("a known address")
    }

    fn rack_of_leader(&self) -> Vec<usize> {
        (self.find(|member| member.leader) % RACKS..self.nodes.len()).step_by(RACKS).collect()
    }

    /// Whether every reachable node is live, the voter set is complete, and all chunks are fully
    /// replicated.
    fn is_healthy(&self, report: &StatusReport) -> bool {
        let count = self.nodes.iter().flatten().count() - self.cut_off;
        let voters = live_members(report).filter(|member| member.voter).count();
        let repair = report.repair;
        live_members(report).count() == count
            && voters
                >= if count < limits::VOTERS_MAX { limits::VOTERS } else { limits::VOTERS_MAX }
            && repair.known
            && repair.weak_chunks + repair.lost_chunks == 0
    }

    /// Waits until `holds` has been true for `lasting` within one map epoch. Returns the start of
    /// that period.
    fn wait_for(&self, lasting: Duration, holds: impl Fn(&StatusReport) -> bool) -> Instant {
        let end = Instant::now() + RECOVERY_TIMEOUT;
        let mut since = None;
        loop {
            let report = self.status();
            assert!(Instant::now() < end, "the cluster does not stabilize: {report:?}");
            let epoch = report.filter(|report| holds(report)).map(|report| report.epoch);
            since = since.filter(|(known, _)| Some(*known) == epoch);
            since = since.or(epoch.map(|epoch| (epoch, Instant::now())));
            match since {
                Some((_, since)) if since.elapsed() >= lasting => return since,
                _ => thread::sleep(Duration::from_millis(50)),
            }
        }
    }

    /// Waits until the cluster is healthy, has the right number of metadata nodes, and has finished
    /// rebalancing.
    fn wait_until_stable(&self) -> Instant {
        self.wait_for(STABLE_AFTER, |report| {
            let metadata_nodes = live_members(report).filter(|member| !member.is_data_node).count();
            self.is_healthy(report)
                && metadata_nodes == limits::METADATA_NODES_MAX.min(live_members(report).count())
                && report.repair.misplaced_chunks == 0
        })
    }

    fn report_idle(&self) {
        let leader = self.find(|member| member.leader);
        let times = || self.nodes.iter().flatten().map(|node| cpu_time(node.pid()));
        let before: Vec<Duration> = times().collect();
        thread::sleep(IDLE);
        let share =
            |(after, before): (Duration, _)| 100.0 * (after - before).div_duration_f64(IDLE);
        let mut shares: Vec<f64> = times().zip(before).map(share).collect();
        let of_leader = shares[leader];
        shares.sort_by(f64::total_cmp);
        let median = shares[shares.len() / 2];
        println!("idle: the median node takes {median:.3} % of a CPU, the leader {of_leader:.2} %");
    }
}

/// Workloads.
impl LargeCluster {
    fn files(&self) -> usize {
        FILES_PER_NODE * self.nodes.len()
    }

    fn fill(&self) {
        for number in 0..self.files() {
            let bytes = random_bytes(number as u64, FILE_BYTES);
            self.observer.put(format!("/files/{number}").as_bytes(), &mut &bytes[..]).unwrap();
        }
        self.wait_until_stable();
    }

    /// Triggers `event` under load, waits for recovery, and prints the timings.
    fn under_load(&mut self, root: &Path, what: &str, event: impl FnOnce(&mut LargeCluster)) {
        let files = self.files();
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let program = scope.spawn(|| work(root, files, &is_over));
            let end = SetOnDrop(&is_over);
            let started = Instant::now();
            event(self);
            let healthy = self.wait_for(Duration::ZERO, |report| self.is_healthy(report)) - started;
            let stable = self.wait_until_stable() - started;
            drop(end);
            let calls = program.join().expect("no call fails");
            let (early, late): (Vec<Call>, _) =
                calls.iter().partition(|call| call.started < started + BEFORE_REPAIR);
            let [early, late] = [early, late].map(|calls| {
                let longest = calls.iter().max_by_key(|call| call.took);
                longest.map_or("-".into(), |call| format!("{:.2?} ({})", call.took, call.kind))
            });
            println!(
                "{what}: healthy after {healthy:.2?}, stable after {stable:.2?}; the longest of {} \
                calls takes {early} at first, {late} later",
                calls.len()
            );
        });
    }

    /// Lists and reads on `count` mounts, including during a leader failover.
    fn read_on_many_mounts(&mut self, root: &Path, count: usize) {
        let started = Instant::now();
        let mut mounts = in_parallel(count - 1, |index| self.mount(index + 1));
        println!("{count} mounts after {:.2?}", started.elapsed());
        self.report_idle();
        let roots: Vec<PathBuf> = mounts.iter().map(|mount| mount.path().to_path_buf()).collect();
        let files = self.files();
        let read = |round: usize| {
            // Every mount has cached this file in the previous round.
            let started = Instant::now();
            fs::write(root.join("round"), round.to_string()).unwrap();
            println!("invalidating their caches takes {:.2?}", started.elapsed());
            let longest = read_everywhere(&roots, files, round);
            println!(
                "all list and read in {:.2?}, the slowest in {longest:.2?}",
                started.elapsed()
            );
        };
        self.under_load(root, "all mounts read", |_| (0..2).for_each(read));
        let leader = self.find(|member| member.leader);
        self.under_load(root, "the leader is killed", |cluster| {
            cluster.kill(&[leader]);
            read(2);
        });
        for mount in &mut mounts {
            assert!(mount.unmount_in_place().success(), "{}", mount.log_text());
        }
    }
}

/// One workload iteration: an optional file read or write, then a synced log append.
#[derive(Clone, Copy)]
struct Call {
    kind: &'static str,
    started: Instant,
    took: Duration,
}

/// Cycles through reads, writes and synced appends until the flag is set.
fn work(root: &Path, files: usize, is_over: &AtomicBool) -> Vec<Call> {
    let mut log = File::options().create(true).append(true).open(root.join("log")).unwrap();
    let mut calls = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        // The log grows for as long as the test runs, so its size never repeats.
        let number = log.metadata().unwrap().len();
        let started = Instant::now();
        let kind = ["read", "store", "append"][number as usize % 3];
        match kind {
            "read" => check_file(root, number as usize / 3 % files),
            "store" => {
                let mut file = File::create(root.join(format!("new{}", number % 16))).unwrap();
                file.write_all(&random_bytes(!number, FILE_BYTES)).unwrap();
                file.sync_all().unwrap();
            }
            _ => {}
        }
        log.write_all(b".").and_then(|()| log.sync_all()).unwrap();
        calls.push(Call { kind, started, took: started.elapsed() });
        thread::sleep(Duration::from_millis(10));
    }
    calls
}

/// Lists the root and reads two files on each mount. Returns how long that took on the slowest.
fn read_everywhere(roots: &[PathBuf], files: usize, round: usize) -> Duration {
    let read = |index: usize| {
        let root = &roots[index];
        let started = Instant::now();
        assert!(dfs_test_support::names(root).contains(&"files".to_string()));
        assert_eq!(fs::read_to_string(root.join("round")).unwrap(), round.to_string());
        check_file(root, (index + round * roots.len()) % files);
        started.elapsed()
    };
    in_parallel(roots.len(), read).into_iter().max().unwrap_or_default()
}

/// Runs `work` for `0..count` on `THREADS` threads.
fn in_parallel<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let part = |first: usize| (first..count).step_by(THREADS).map(&work).collect::<Vec<T>>();
    thread::scope(|scope| {
        let parts: Vec<_> = (0..THREADS).map(|first| scope.spawn(move || part(first))).collect();
        parts.into_iter().flat_map(|part| part.join().expect("no call fails")).collect()
    })
}

fn check_file(root: &Path, number: usize) {
    let bytes = fs::read(root.join(format!("files/{number}"))).unwrap();
    assert!(bytes == random_bytes(number as u64, FILE_BYTES), "file {number} has wrong data");
}

fn address(host: &Host) -> String {
    format!("{}:{PORT}", host.address)
}

fn live_members(report: &StatusReport) -> impl Iterator<Item = &MemberReport> {
    report.members.iter().filter(|member| member.member.state == MemberState::Live)
}

/// The CPU time used by a process's main thread.
fn cpu_time(pid: u32) -> Duration {
    let times = fs::read_to_string(format!("/proc/{pid}/schedstat")).expect("the node is running");
    Duration::from_nanos(times.split(' ').next().and_then(|nanos| nanos.parse().ok()).unwrap())
}
