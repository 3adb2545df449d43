//! The cluster of a soak test: machines with one node each, machines with one mount each, and an
//! observer that runs `dfs` commands. Each machine is a network namespace.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_test_support::proxy::Proxy;
use dfs_test_support::{CommandResult, Mount, Node, StartingNode, TempDir, wait_until};
use serde_json::Value;

use crate::network::{Host, Network};

pub const NODES: usize = 5;
pub const MOUNTS: usize = 2;
/// The port at which clients and other nodes reach a node.
pub const PORT: u16 = 7400;
/// The port at which a node behind a proxy listens.
pub const PORT_BEHIND_PROXY: u16 = 7401;
const MEMORY: &str = "512MiB";
/// The cluster must have recovered from a fault within this time, even on a loaded machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// If the leader has not heard from a node for longer than this, the node may be down.
const SILENT_MS_MAX: u64 = 1000;

/// A machine with a node.
pub struct Machine {
    pub host: Host,
    pub proxy: Option<Proxy>,
    /// `None` while the node is down.
    pub node: Option<Node>,
    /// How often the node was started.
    starts: usize,
}

/// All machines. Fields are dropped in this order: mounts and nodes before their network.
pub struct Cluster {
    pub mounts: Vec<Mount>,
    pub machines: Vec<Machine>,
    pub network: Network,
    temp: TempDir,
}

impl Cluster {
    /// Starts all nodes and mounts. The nodes in `behind_proxies` get a proxy that can delay
    /// traffic.
    pub fn start(behind_proxies: &[usize]) -> Self {
        let nodes = (0..NODES).map(|index| format!("n{index}"));
        let mounts = (0..MOUNTS).map(|index| format!("m{index}"));
        let names: Vec<String> = nodes.chain(mounts).chain(["observer".to_string()]).collect();
        let network = Network::new(&names);
        let machine = |index: usize| {
            let host = network.hosts[index].clone();
            let proxy = behind_proxies.contains(&index).then(|| start_proxy(&host));
            Machine { host, proxy, node: None, starts: 0 }
        };
        let machines = (0..NODES).map(machine).collect();
        let mut cluster = Cluster { mounts: Vec::new(), machines, network, temp: TempDir::new() };
        (0..NODES).for_each(|index| cluster.start_node(index));
        for index in 0..MOUNTS {
            let addresses = cluster.addresses();
            // Run one mount with worker threads and one without, however many cores this machine
            // has.
            let arguments = ["--nodes", &addresses, "--threads", ["0", "3"][index % 2]];
            let mount = cluster.mount_host(index).inside(|| Mount::with(&arguments));
            cluster.mounts.push(mount);
        }
        cluster
    }

    pub fn mount_host(&self, index: usize) -> &Host {
        self.network.host(&format!("m{index}"))
    }

    fn address(&self, index: usize) -> String {
        format!("{}:{PORT}", self.machines[index].host.address)
    }

    /// Addresses of all nodes.
    pub fn addresses(&self) -> String {
        (0..NODES).map(|index| self.address(index)).collect::<Vec<_>>().join(",")
    }

    /// Starts a node and waits until it is ready. The first start of node 0 forms the cluster; all
    /// other starts join it.
    pub fn start_node(&mut self, index: usize) {
        let address = self.address(index);
        let all = self.addresses();
        let log = self.log(index, self.machines[index].starts);
        let machine = &mut self.machines[index];
        let port = if machine.proxy.is_some() { PORT_BEHIND_PROXY } else { PORT };
        let listen = format!("{}:{port}", machine.host.address);
        let mut arguments = vec!["--insecure", "--memory", MEMORY, "--log", "info"];
        arguments.extend(["--advertise", &address, "--listen", &listen]);
        if index == 0 && machine.starts == 0 {
            arguments.push("--bootstrap");
        } else {
            arguments.extend(["--join", &all]);
        }
        machine.node = Some(machine.host.inside(|| StartingNode::spawn(&arguments, &log).ready()));
        machine.starts += 1;
    }

    fn log(&self, index: usize, start: usize) -> PathBuf {
        self.temp.path().join(format!("node{index}-{start}.log"))
    }

    /// Runs a `dfs` command on the observer.
    pub fn dfs(&self, arguments: &[&str]) -> CommandResult {
        let addresses = self.addresses();
        self.network
            .host("observer")
            .inside(|| dfs_test_support::dfs_with(&addresses, arguments, None))
    }

    fn status(&self) -> Option<Value> {
        serde_json::from_slice(&self.dfs(&["--json", "status"]).output.stdout).ok()
    }

    /// The index of the node that is the leader, if it is known.
    pub fn leader(&self) -> Option<usize> {
        let leader = self.status()?["leader"].as_str()?.to_string();
        self.machines
            .iter()
            .position(|machine| machine.node.as_ref().is_some_and(|node| node.id == leader))
    }

    /// Waits until every chunk is fully replicated and every node is a live voter. On timeout,
    /// returns the last status as an error.
    pub fn wait_until_recovered(&self) -> Result<(), String> {
        let end = std::time::Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let status = self.status().unwrap_or_default();
            if is_healthy(&status) {
                return Ok(());
            }
            if std::time::Instant::now() > end {
                return Err(format!(
                    "after {RECOVERY_TIMEOUT:?} the cluster is still unhealthy: {status}"
                ));
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Lists nodes that ended unexpectedly, and panics in the logs of all nodes and mounts.
    pub fn crashes(&mut self) -> Vec<String> {
        let mut found = Vec::new();
        for (index, machine) in self.machines.iter_mut().enumerate() {
            if machine.node.as_mut().is_some_and(|node| !node.is_running()) {
                found.push(format!("node {index} exited unexpectedly"));
            }
        }
        let starts = self
            .machines
            .iter()
            .enumerate()
            .flat_map(|(index, machine)| (0..machine.starts).map(move |start| (index, start)));
        let logs = starts
            .map(|(index, start)| self.log(index, start))
            .chain(self.mounts.iter().map(|mount| mount.log.clone()));
        for log in logs {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let panics = text.lines().filter(|line| line.contains("panicked")).map(str::to_string);
            found.extend(panics.map(|line| format!("{}: {line}", log.display())));
        }
        found
    }

    /// Copies all logs to a directory for debugging.
    fn keep_logs(&self, directory: &Path) {
        let _ = std::fs::create_dir_all(directory);
        for (index, machine) in self.machines.iter().enumerate() {
            for start in 0..machine.starts {
                let log = self.log(index, start);
                let _ = std::fs::copy(&log, directory.join(log.file_name().expect("a file")));
            }
        }
        for (index, mount) in self.mounts.iter().enumerate() {
            let _ = std::fs::copy(&mount.log, directory.join(format!("mount{index}.log")));
        }
    }

    /// Unmounts, runs `dfs shutdown`, and waits until all processes have ended.
    pub fn end(mut self) {
        for mount in &mut self.mounts {
            assert!(
                mount.unmount_in_place().success(),
                "dfs-mount of {} exited with an error",
                mount.path().display()
            );
        }
        self.dfs(&["shutdown"]).ok();
        for (index, machine) in self.machines.iter_mut().enumerate() {
            let mut node = machine.node.take().expect("all nodes run at the end");
            assert!(node.wait(Duration::from_secs(20)).success(), "node {index} exits with 0");
        }
        let tcp_table = |host: &Host| {
            host.inside(|| std::fs::read_to_string("/proc/thread-self/net/tcp").unwrap_or_default())
        };
        // 0A is the state LISTEN.
        let listens =
            |text: &str| text.lines().any(|line| line.split_whitespace().nth(3) == Some("0A"));
        wait_until(Duration::from_secs(5), "no process listens any more", || {
            self.machines
                .iter()
                .filter(|machine| machine.proxy.is_none())
                .all(|machine| !listens(&tcp_table(&machine.host)))
        });
    }
}

/// Starts a proxy in front of this machine's node.
pub fn start_proxy(host: &Host) -> Proxy {
    let at = |port| SocketAddr::new(host.address.parse().expect("an IP address"), port);
    let front = at(PORT);
    let node = at(PORT_BEHIND_PROXY);
    let started = host.inside(|| Proxy::start(vec![(TcpListener::bind(front)?, node)]));
    started.expect("the port is free")
}

fn is_healthy(status: &Value) -> bool {
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let live = nodes.iter().filter(|node| {
        node["state"] == "live"
            && node["voter"] == true
            && node["silent_ms"].as_u64().is_none_or(|silent| silent <= SILENT_MS_MAX)
    });
    let repair = &status["repair"];
    status["from_leader"] == true
        && live.count() == NODES
        && status["degraded"].is_null()
        && repair["known"] == true
        && ["weak_chunks", "misplaced_chunks", "lost_chunks"].iter().all(|what| repair[what] == 0)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some(directory) =
            std::env::var_os("DFS_SOAK_LOGS").filter(|_| std::thread::panicking())
        {
            self.keep_logs(Path::new(&directory));
        }
    }
}
