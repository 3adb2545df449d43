//! The machines, their links and their clients. Advances them in ticks, and checks the
//! [properties](super::properties) after each.

use std::collections::BTreeMap;

use dfs_client::{Call, Event, Reply};
use dfs_node::node::Node;
use dfs_proto::health;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ByteRange};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::machine::{self, Machine};
use super::properties::Properties;
use super::saves::{Savers, open_early};
use super::writer::{File, Writer};
use crate::run::checks::Checks;
use crate::run::coverage::Coverage;
use crate::world::network::{Host, Pid};
use crate::world::{Death, MILLISECOND, Notification, SECOND, World};

const TICK: u64 = 100 * MILLISECOND;
/// Machine numbers are below this.
pub const MACHINES_MAX: usize = 12;
/// The operator's workstation.
const CONSOLE: Host = 1000;
/// A machine with a mount and no node.
const WORKER: Host = 1001;

pub struct Site {
    pub world: World,
    pub machines: BTreeMap<usize, Machine>,
    pub properties: Properties,
    pub coverage: Coverage,
    pub savers: Savers,
    /// How many more files the writers should sync.
    pub files_left: u64,
    /// When each machine's link goes down, and for how long.
    pub planned_outages: Vec<Outage>,
    /// A paused process, and when it continues.
    pub planned_resumption: Option<(Pid, u64)>,
    outages: Vec<Outage>,
    writers: Vec<Writer>,
    /// The reply to the console's call.
    reply: Option<Result<Reply, Status>>,
    checks: Checks,
    is_verbose: bool,
}

/// A period in which a machine's link drops all packets.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub machine: usize,
    pub from: u64,
    pub until: u64,
}

impl Outage {
    /// The paths that are blocked.
    fn paths(self) -> impl Iterator<Item = (Host, Host)> {
        let others = (0..MACHINES_MAX).filter(move |other| *other != self.machine);
        others.flat_map(machine::hosts).chain([CONSOLE]).flat_map(move |outside| {
            machine::hosts(self.machine)
                .flat_map(move |inside| [(inside, outside), (outside, inside)])
        })
    }
}

impl Site {
    pub fn new(world: World, is_verbose: bool) -> Self {
        Site {
            world,
            machines: BTreeMap::new(),
            properties: Properties::default(),
            coverage: Coverage::default(),
            savers: Savers::default(),
            files_left: 0,
            planned_outages: Vec::new(),
            planned_resumption: None,
            outages: Vec::new(),
            writers: Vec::new(),
            reply: None,
            checks: Checks::default(),
            is_verbose,
        }
    }

    pub fn log(&self, text: std::fmt::Arguments) {
        if self.is_verbose {
            println!("{:8.3} {text}", self.world.now as f64 / SECOND as f64);
        }
    }

    /// The leader of the cluster that holds the files.
    pub fn leader(&self) -> Option<&Node> {
        self.properties.leader(&self.world)
    }

    /// Whether every machine's `systemctl start` has returned, and all nodes are in one cluster.
    pub fn is_ready(&self) -> bool {
        let Some(map) = self.leader().map(Node::map) else { return false };
        self.machines.values().all(Machine::has_started)
            && self.world.nodes().all(|(_, node)| node.is_settled() && map.is_live(node.id()))
    }

    /// Runs until `is_done`, for at most `seconds`. Returns whether it is done.
    pub fn wait(&mut self, seconds: u64, is_done: impl Fn(&Site) -> bool) -> bool {
        let until = self.world.now + seconds * SECOND;
        while !is_done(self) && self.world.now < until {
            self.tick();
        }
        is_done(self)
    }

    /// Runs until `is_done`, and fails if that takes minutes.
    pub fn expect(&mut self, what: &str, is_done: impl Fn(&Site) -> bool) {
        assert!(self.wait(200, is_done), "timed out waiting for {what}{}", self.describe());
    }

    pub fn run_for(&mut self, length: u64) {
        (0..length / TICK).for_each(|_| self.tick());
    }

    /// The status, and the state of each node.
    pub fn describe(&self) -> String {
        let status = self.leader().map(Node::report).map(|report| health::problems(&report, None));
        let mut text = format!(" at {} ms\n  status: {status:?}", self.world.now / MILLISECOND);
        for machine in self.machines.values() {
            for (index, node) in machine.nodes(&self.world) {
                let map = node.map();
                text += &format!(
                    "\n  {} {} cluster {} epoch {} {:?} voter={} leader={} ready={} settled={} \
                     chunks={}",
                    machine::address(machine.number, index),
                    node.id(),
                    map.cluster,
                    map.epoch,
                    map.member(node.id()).map(|member| member.state),
                    map.voters.contains(&node.id()),
                    node.leader_term().is_some(),
                    node.is_ready(),
                    node.is_settled(),
                    node.chunks().usage().chunks,
                );
            }
        }
        text
    }

    fn tick(&mut self) {
        self.supervise();
        self.savers.advance(&mut self.world);
        self.writers.retain(|writer| self.world.processes.contains_key(&writer.pid));
        // Write mostly while a link is down, where uploads are hedged.
        let odds = if self.outages.is_empty() { 12 } else { 4 };
        for writer in &mut self.writers {
            if self.files_left > 0 && self.world.random.chance(1, odds) {
                writer.begin(&mut self.world);
            }
        }
        let until = self.world.now + TICK;
        while self.step(until) {}
        if let Err(violation) = self.properties.check(&self.world, &self.machines) {
            panic!("{violation}{}", self.describe());
        }
        if let Err(violation) = self.savers.check(&self.world, self.properties.leader(&self.world))
        {
            panic!("{violation}{}", self.describe());
        }
        self.coverage.count("ticks in which any host may fail", self.may_lose_host());
    }

    /// Whether the status promises that any one machine may fail now.
    pub fn may_lose_host(&self) -> bool {
        self.properties.may_lose_host(self.world.now)
    }

    /// Starts nodes, and takes links down and up.
    fn supervise(&mut self) {
        let now = self.world.now;
        for (&number, machine) in &mut self.machines {
            if let Some(length) = machine.supervise(&mut self.world) {
                self.planned_outages.push(Outage {
                    machine: number,
                    from: now,
                    until: now + length,
                });
            }
        }
        if let Some((pid, _)) = self.planned_resumption.take_if(|(_, at)| *at <= now) {
            self.world.resume(pid);
        }
        let due: Vec<_> =
            self.planned_outages.extract_if(.., |outage| outage.from <= now).collect();
        for outage in due {
            self.log(format_args!("{outage:?}"));
            outage.paths().for_each(|(from, to)| self.world.block(from, to));
            self.outages.push(outage);
        }
        for outage in self.outages.extract_if(.., |outage| outage.until <= now) {
            outage.paths().for_each(|(from, to)| self.world.unblock(from, to));
        }
    }

    pub fn has_outages(&self) -> bool {
        !self.outages.is_empty() || !self.planned_outages.is_empty()
    }

    fn step(&mut self, until: u64) -> bool {
        while let Some(notification) = self.world.notifications.pop_front() {
            self.on_notification(notification);
        }
        let has_moved = self.reply.is_none() && self.world.step(until);
        self.checks.check_changed_nodes(&mut self.world);
        has_moved
    }

    fn on_notification(&mut self, notification: Notification) {
        match notification {
            Notification::NodeStopped { pid, reason } => {
                let node = self.world.processes.get(&pid).and_then(|process| process.as_node());
                self.log(format_args!(
                    "{:?} exits: {reason}",
                    node.map(|node| node.id().to_string())
                ));
                self.world.kill(pid, Death::Killed);
            }
            Notification::Done { client, result, .. } => self.on_reply(client, result),
            Notification::Client { client, event: Event::SessionLost | Event::WrongCluster } => {
                self.world.kill(client, Death::Killed);
            }
            Notification::Client { .. } | Notification::Timer(_) => {}
        }
    }

    fn on_reply(&mut self, client: Pid, result: Result<Reply, Status>) {
        if [CONSOLE, WORKER].map(|host| self.world.pid_on(host)).contains(&Some(client)) {
            self.reply = Some(result);
        } else if let Some(writer) = self.writers.iter_mut().find(|writer| writer.pid == client) {
            if let Err(status) = &result {
                self.coverage.count("files", format!("{status:?}"));
            }
            let Some(file) = writer.on_reply(&mut self.world, result) else { return };
            self.files_left = self.files_left.saturating_sub(1);
            self.coverage.count("files", "synced");
            if let Err(violation) = self.properties.on_synced(&self.world, &self.machines, file) {
                panic!("{violation}{}", self.describe());
            }
        } else {
            self.savers.on_reply(&mut self.world, client, result);
        }
    }

    /// The addresses of the running nodes.
    pub fn addresses(&self) -> Vec<Address> {
        let of = |machine: &Machine| {
            let number = machine.number;
            machine.nodes(&self.world).map(move |(index, _)| machine::address(number, index))
        };
        self.machines.values().flat_map(of).collect()
    }

    /// Starts a writer on each of the first machines that has none.
    pub fn start_writers(&mut self) {
        for &number in self.machines.keys().take(3) {
            let host = machine::client_host(number);
            if self.world.pid_on(host).is_none() {
                self.world.local_nodes.insert(host, machine::address(number, 0));
                self.writers.push(Writer::new(self.world.start_client(host, self.addresses())));
            }
        }
    }

    /// Replaces the console's client with one that does not cache, like the `dfs` command.
    pub fn open_console(&mut self) {
        let caches = std::mem::take(&mut self.world.caches);
        self.open_caching_console();
        self.world.caches = caches;
    }

    /// Like [`Self::open_console`], for `dfs restore`.
    pub fn open_early_console(&mut self) {
        self.open_console();
        let console = self.world.pid_on(CONSOLE).expect("the console is open");
        open_early(&mut self.world, console);
    }

    /// Replaces the console's client with one that caches if the writers do.
    pub fn open_caching_console(&mut self) {
        self.open_console_at(self.addresses());
    }

    /// Replaces the console's client with one that knows only these nodes.
    pub fn open_console_at(&mut self, nodes: Vec<Address>) {
        if let Some(pid) = self.world.pid_on(CONSOLE) {
            self.world.kill(pid, Death::Killed);
        }
        self.world.start_client(CONSOLE, nodes);
    }

    /// Checks the names and contents of files through a new client.
    pub fn read_back(&mut self, files: Vec<File>) {
        self.open_console();
        for file in files {
            let lookup = Query::Lookup { parent: file.parent, name: file.name.clone() };
            let ino = match self.call(Call::Query(lookup)) {
                Ok(Reply::Query(QueryReply::Attributes(attributes))) => attributes.ino,
                other => panic!("synced file {:?} is missing: {other:?}", file.name),
            };
            match self.call(Call::Read { ino, range: ByteRange { offset: 0, length: 1 << 20 } }) {
                Ok(Reply::Bytes(bytes)) => {
                    assert!(bytes == file.bytes, "{:?} has changed", file.name)
                }
                other => panic!("synced file {:?} is unreadable: {other:?}", file.name),
            }
        }
    }

    /// Makes a call from the console.
    pub fn call(&mut self, call: Call) -> Result<Reply, Status> {
        let console = self.world.pid_on(CONSOLE).expect("the console is open");
        self.call_from(console, call)
    }

    /// Starts a client that buffers its writes, for [`Self::call_from`].
    pub fn start_worker(&mut self) -> Pid {
        let before = (self.world.caches, self.world.writeback);
        (self.world.caches, self.world.writeback) = (true, true);
        let worker = self.world.start_client(WORKER, self.addresses());
        (self.world.caches, self.world.writeback) = before;
        worker
    }

    pub fn call_from(&mut self, client: Pid, call: Call) -> Result<Reply, Status> {
        self.world.submit(client, 0, call);
        let until = self.world.now + TICK;
        while self.step(until) {}
        self.expect("a reply", |site| site.reply.is_some());
        self.reply.take().expect("the reply has arrived")
    }
}
