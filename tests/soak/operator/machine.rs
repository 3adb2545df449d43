//! One machine: a `dfs-node --count` service on its own loopback address, and its configuration.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use dfs_test_support::{send_signal, wait_child};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::TIMEOUT;

const NODE_MIB: u16 = 128;

/// How a machine finds its cluster.
#[derive(Clone, Debug)]
pub enum Start {
    Bootstrap,
    Peers(Vec<String>),
    Join(Vec<String>),
}

/// Changes to the configuration take effect at the next start.
pub struct Machine {
    pub host: String,
    pub port: u16,
    pub count: u16,
    pub start: Start,
    pub program: PathBuf,
    pub log: PathBuf,
    pub supervisor: Option<Child>,
}

impl Machine {
    /// The address of the first node.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub fn node_addresses(&self) -> Vec<String> {
        (0..self.count).map(|index| format!("{}:{}", self.host, self.port + index)).collect()
    }

    pub fn boot(&mut self) {
        let mut command = Command::new(&self.program);
        command.env_clear().args(["--log=info", "--listen", &self.address()]);
        command.arg(format!("--count={}", self.count));
        command.arg(format!("--memory={}MiB", self.count * NODE_MIB));
        match &self.start {
            Start::Bootstrap => command.arg("--bootstrap"),
            Start::Peers(peers) => command.args(["--peers", &peers.join(",")]),
            Start::Join(seeds) => command.args(["--join", &seeds.join(",")]),
        };
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.supervisor = Some(command.spawn().expect("dfs-node starts"));
    }

    /// Begins a graceful stop.
    pub fn terminate(&self) {
        send_signal(self.supervisor.as_ref().expect("a running machine").id(), libc::SIGTERM);
    }

    /// Whether the service has exited. Panics if it has failed.
    pub fn has_exited(&mut self) -> bool {
        if let Some(status) = self.supervisor.as_mut().and_then(|child| child.try_wait().unwrap()) {
            self.supervisor = None;
            assert!(status.success(), "{}: {status}", self.host);
        }
        self.supervisor.is_none()
    }

    /// Kills the nodes before their supervisor, so that they hand nothing over.
    pub fn power_off(&mut self) {
        if let Some(mut supervisor) = self.supervisor.take() {
            let pid = supervisor.id();
            let nodes = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
            for node in nodes.unwrap_or_default().split_whitespace() {
                let _ = kill(Pid::from_raw(node.parse().unwrap()), Signal::SIGKILL);
            }
            let _ = supervisor.kill();
            wait_child(&mut supervisor, TIMEOUT, "the supervisor dies");
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.power_off();
    }
}
