//! Clusters of real `dfs-node` processes on the local machine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use crate::binaries::{CommandResult, command, dfs_with};
use crate::files::TempDir;
use crate::process::{KillOnDrop, print_log_on_panic, send_signal, stdout_lines, wait_child};
use crate::wait::wait_until;

/// Startup timeout for nodes and mounts. Startup must take at most 10 s on an idle machine, but
/// test machines are busy.
pub const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Options for all nodes of a [`Cluster`].
#[derive(Clone, Debug)]
pub struct Options {
    pub memory: &'static str,
    pub unix: bool,
    pub extra: Vec<&'static str>,
}

impl Default for Options {
    fn default() -> Self {
        Options { memory: "256MiB", unix: false, extra: Vec::new() }
    }
}

/// Node processes that form one cluster.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub options: Options,
    pub temp: TempDir,
}

impl Cluster {
    /// Starts a cluster of `count` nodes and waits until all are ready.
    pub fn start(count: usize) -> Self {
        Self::start_with(count, Options::default())
    }

    /// As [`Cluster::start`], for a cluster that every user may connect to.
    pub fn start_insecure(count: usize) -> Self {
        Self::start_with(count, Options { extra: vec!["--insecure"], ..Options::default() })
    }

    /// As [`Cluster::start`], with options.
    pub fn start_with(count: usize, options: Options) -> Self {
        let mut cluster = Cluster { nodes: Vec::new(), options, temp: TempDir::new() };
        for _ in 0..count {
            cluster.add();
        }
        cluster
    }

    /// Adds a node and returns its index. The first node bootstraps the cluster.
    pub fn add(&mut self) -> usize {
        let number = self.nodes.len();
        let listen = if self.options.unix {
            format!("unix:{}", self.temp.path().join(format!("node{number}.sock")).display())
        } else {
            "127.0.0.1:0".to_string()
        };
        let log = self.temp.path().join(format!("node{number}.log"));
        let join = self.addresses();
        let mut arguments =
            vec!["--listen", &listen, "--memory", self.options.memory, "--log", "info"];
        if self.nodes.is_empty() {
            arguments.push("--bootstrap");
        } else {
            arguments.extend(["--join", &join]);
        }
        arguments.extend(self.options.extra.iter().copied());
        self.nodes.push(StartingNode::spawn(&arguments, &log).ready());
        number
    }

    /// Addresses of all nodes that were started, for `--nodes` and `--join`.
    pub fn addresses(&self) -> String {
        self.nodes.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(",")
    }

    /// The node with the given node ID.
    pub fn node(&mut self, id: &str) -> &mut Node {
        self.nodes
            .iter_mut()
            .find(|node| node.id == id)
            .unwrap_or_else(|| panic!("no node {id} was started"))
    }

    /// Runs a `dfs` command against this cluster.
    pub fn dfs(&self, arguments: &[&str]) -> CommandResult {
        dfs_with(&self.addresses(), arguments, None)
    }

    /// As [`Cluster::dfs`], with bytes on standard input.
    pub fn dfs_input(&self, arguments: &[&str], input: &[u8]) -> CommandResult {
        dfs_with(&self.addresses(), arguments, Some(input))
    }

    /// Runs a `dfs` command, asserts success and returns its stdout.
    pub fn dfs_ok(&self, arguments: &[&str]) -> Vec<u8> {
        self.dfs(arguments).ok()
    }

    /// Runs a `dfs --json` command and parses its output.
    pub fn dfs_json(&self, arguments: &[&str]) -> serde_json::Value {
        let mut all = vec!["--json"];
        all.extend(arguments);
        let out = self.dfs_ok(&all);
        serde_json::from_slice(&out)
            .unwrap_or_else(|error| panic!("{error} in {:?}", String::from_utf8_lossy(&out)))
    }

    /// IDs of the nodes that hold replicas of the file's chunks.
    pub fn holders(&self, path: &str) -> Vec<String> {
        let located = self.dfs_json(&["locate", path]);
        let extents = located["extents"].as_array().expect("extents").clone();
        let nodes = extents
            .iter()
            .flat_map(|extent| extent["holders"].as_array().expect("holders").clone());
        let mut ids: Vec<String> =
            nodes.map(|holder| holder["node"].as_str().expect("node").to_string()).collect();
        ids.sort();
        ids.dedup();
        ids
    }

    /// Waits for a leader and returns its node ID.
    pub fn leader(&self) -> String {
        let mut leader = None;
        wait_until(Duration::from_secs(15), "a leader is known", || {
            let status = self.dfs(&["--json", "status"]);
            let value: Option<serde_json::Value> =
                serde_json::from_slice(&status.output.stdout).ok();
            leader = value.and_then(|value| Some(value["leader"].as_str()?.to_string()));
            leader.is_some()
        });
        leader.expect("set while polling")
    }
}

/// A node process that has not printed its `ready` line yet.
pub struct StartingNode {
    child: KillOnDrop,
    lines: mpsc::Receiver<String>,
    log: PathBuf,
}

impl StartingNode {
    /// Starts `dfs-node` with stderr redirected to `log`.
    pub fn spawn(arguments: &[&str], log: &Path) -> Self {
        Self::with_stderr(
            command("dfs-node"),
            arguments,
            File::create(log).expect("log file").into(),
            log,
        )
    }

    /// Like [`Self::spawn`], for a node that claims to run on this machine.
    pub fn spawn_on(machine: &str, arguments: &[&str], log: &Path) -> Self {
        let mut command = command("dfs-node");
        command.env("DFS_MACHINE", machine);
        Self::with_stderr(command, arguments, File::create(log).expect("log file").into(), log)
    }

    fn with_stderr(mut command: Command, arguments: &[&str], stderr: Stdio, log: &Path) -> Self {
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
        let mut child = KillOnDrop(command.spawn().expect("dfs-node starts"));
        let lines = stdout_lines(&mut child);
        StartingNode { child, lines, log: log.to_path_buf() }
    }

    /// Whether the node becomes ready in time. Consumes the `ready` line. Panics if the node exits.
    pub fn is_ready_within(&self, timeout: Duration) -> bool {
        let line = self.lines.recv_timeout(timeout);
        assert_ne!(line, Err(mpsc::RecvTimeoutError::Disconnected), "dfs-node exited");
        line.is_ok()
    }

    /// Waits for the `ready` line.
    pub fn ready(self) -> Node {
        self.ready_within(READY_TIMEOUT)
    }

    pub fn ready_within(self, timeout: Duration) -> Node {
        let Ok(line) = self.lines.recv_timeout(timeout) else {
            panic!(
                "dfs-node not ready within {timeout:?}; its log:\n{}",
                fs::read_to_string(&self.log).unwrap_or_default()
            );
        };
        let field = |key: &str| {
            let found =
                line.split_whitespace().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
            found.unwrap_or_else(|| panic!("no {key} in {line:?}")).to_string()
        };
        assert!(line.starts_with("ready "), "{line:?}");
        Node {
            address: field("listen"),
            id: field("node"),
            cluster: field("cluster"),
            child: self.child,
            log: self.log,
        }
    }
}

/// One `dfs-node` process.
pub struct Node {
    child: KillOnDrop,
    pub address: String,
    pub id: String,
    pub cluster: String,
    pub log: PathBuf,
}

impl Node {
    /// Starts a node that logs to our stderr instead of a file, and waits until it is ready.
    pub fn start(arguments: &[&str]) -> Self {
        StartingNode::with_stderr(
            command("dfs-node"),
            arguments,
            Stdio::inherit(),
            Path::new("/dev/null"),
        )
        .ready()
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    pub fn signal(&self, signal: i32) {
        send_signal(self.pid(), signal);
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        let _ = self.child.0.kill();
        let _ = self.child.0.wait();
    }

    /// Suspends the process with SIGSTOP.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.0.try_wait(), Ok(None))
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        wait_child(&mut self.child.0, timeout, "dfs-node exits")
    }

    pub fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        print_log_on_panic(&format!("dfs-node {}", self.id), &self.log);
    }
}

/// Finds a free loopback port below the ephemeral range, so that outgoing connections of concurrent
/// tests cannot take it before it is used.
pub fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // Tests may run in separate processes with adjacent IDs.
    let first = (std::process::id().wrapping_mul(37) % 12_000) as u16;
    let candidates =
        || Some(20_000 + first.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % 12_000);
    std::iter::from_fn(candidates)
        .find(|port| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("infinite iterator")
}
