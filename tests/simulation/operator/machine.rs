//! A machine that runs `dfs-node` as a service: its configuration file, and a model of the
//! supervisor in `node/src/group/`.

use std::ops::Range;
use std::time::Duration;

use dfs_node::node::Linger;
use dfs_node::node::{Node, NodeConfig, Start};
use dfs_proto::level::Level;
use dfs_proto::types::Address;

use crate::world::network::Host;
use crate::world::{Death, SECOND, World};

/// The largest `--count`.
pub const COUNT_MAX: usize = 3;
/// The simulated network gives each process its own [`Host`]. A machine has one for each node, and
/// one for a client.
const HOSTS_PER_MACHINE: usize = COUNT_MAX + 1;

/// The contents of `node.conf`, and the installed release. Changes take effect at the next start.
#[derive(Clone, Debug)]
pub struct Settings {
    pub start: Start,
    pub count: usize,
    /// Per node.
    pub memory: u64,
    pub zone: String,
    pub level: Level,
    pub linger: Option<Duration>,
}

/// A node that the supervisor has yet to start.
struct Pending {
    index: usize,
    at: u64,
    config: NodeConfig,
}

pub struct Machine {
    pub number: usize,
    pub settings: Settings,
    /// The settings at the last start.
    pub running: Settings,
    pending: Vec<Pending>,
    /// If set, the service starts this long after its last node has exited.
    pub restart_after: Option<u64>,
    /// For how long the link is down at the next start.
    pub link_delay: u64,
    /// `--save-every`, if the machine has `--saves`.
    pub save_every: Option<Duration>,
}

/// The address of a machine's node.
pub fn address(machine: usize, index: usize) -> Address {
    Address::Tcp { host: format!("machine{machine}"), port: 7400 + index as u16 }
}

/// The network endpoints of a machine's processes.
pub fn hosts(machine: usize) -> Range<Host> {
    machine * HOSTS_PER_MACHINE..(machine + 1) * HOSTS_PER_MACHINE
}

pub fn client_host(machine: usize) -> Host {
    hosts(machine).end - 1
}

impl Machine {
    pub fn new(number: usize, settings: Settings) -> Self {
        let running = settings.clone();
        Machine {
            number,
            settings,
            running,
            pending: Vec::new(),
            restart_after: None,
            link_delay: 0,
            save_every: None,
        }
    }

    /// The running nodes, each with its index in the group.
    pub fn nodes<'a>(&self, world: &'a World) -> impl Iterator<Item = (usize, &'a Node)> + use<'a> {
        hosts(self.number)
            .enumerate()
            .filter_map(|(index, host)| Some((index, world.node_on(host)?)))
    }

    pub fn is_down(&self, world: &World) -> bool {
        self.pending.is_empty() && self.nodes(world).next().is_none()
    }

    /// Whether no node is waiting to be started or restarted.
    pub fn has_started(&self) -> bool {
        self.restart_after.is_none() && self.pending.is_empty()
    }

    /// Sends all nodes SIGTERM.
    pub fn stop(&mut self, world: &mut World) {
        self.pending.clear();
        for host in hosts(self.number).take(COUNT_MAX) {
            if let Some(pid) = world.pid_on(host) {
                world.leave(pid);
            }
        }
    }

    /// Kills all processes, including the client.
    pub fn crash(&mut self, world: &mut World, death: Death) {
        self.pending.clear();
        for host in hosts(self.number) {
            if let Some(pid) = world.pid_on(host) {
                world.kill(pid, death);
            }
        }
    }

    /// Kills one node of a group. The supervisor restarts it with `--join`.
    pub fn crash_node(&mut self, world: &mut World, index: usize) {
        let pid = world.pid_on(hosts(self.number).start + index).expect("a running node");
        world.kill(pid, Death::Killed);
        let config = self.config(index, self.join());
        self.pending.push(Pending { index, at: world.now + 2 * SECOND, config });
    }

    /// Starts the nodes that are due. If the service restarts with a late link, returns for how
    /// long the link is down from now on.
    pub fn supervise(&mut self, world: &mut World) -> Option<u64> {
        if self.is_down(world) {
            let delay = self.restart_after.take()?;
            self.start_at(world.now + delay);
            return (self.link_delay > 0).then(|| delay + std::mem::take(&mut self.link_delay));
        }
        for Pending { index, at, mut config } in std::mem::take(&mut self.pending) {
            let mut is_due = at <= world.now;
            if is_due && let Start::Join(seeds) = &mut config.start {
                let ready = self.nodes(world).filter(|(_, node)| node.is_ready());
                seeds.extend(ready.map(|(index, _)| address(self.number, index)));
                is_due = !seeds.is_empty();
            }
            if is_due {
                let Settings { count, linger, .. } = self.running;
                let every = self.save_every.filter(|_| index == 0);
                let linger = Linger { time: linger, group_size: count as _ };
                world.start_rejoining_node(hosts(self.number).start + index, config, linger, every);
            } else {
                self.pending.push(Pending { index, at, config });
            }
        }
        None
    }

    fn start_at(&mut self, at: u64) {
        self.running = self.settings.clone();
        for index in 0..self.running.count {
            let may_form = match &self.running.start {
                Start::Bootstrap { .. } => index == 0,
                Start::Peers { peers, .. } => peers.contains(&address(self.number, index)),
                Start::Join(_) => false,
            };
            let start = if may_form { self.running.start.clone() } else { self.join() };
            self.pending.push(Pending { index, at, config: self.config(index, start) });
        }
    }

    fn join(&self) -> Start {
        match &self.running.start {
            Start::Bootstrap { .. } => Start::Join(Vec::new()),
            Start::Join(seeds) | Start::Peers { peers: seeds, .. } => Start::Join(seeds.clone()),
        }
    }

    fn config(&self, index: usize, start: Start) -> NodeConfig {
        let Settings { count, memory, level, .. } = self.running;
        let mut config = NodeConfig::new(address(self.number, index), memory, start);
        config.zone.clone_from(&self.running.zone);
        config.level = level;
        if count > 1 && matches!(self.running.start, Start::Bootstrap { .. }) {
            config.raise_after = Duration::ZERO;
        }
        config
    }
}
