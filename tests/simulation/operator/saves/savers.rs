//! Runs the savers' tasks as a node's driver does, and compares their disks with the status.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use dfs_cli::saves::tasks::Newest;
use dfs_client::Reply;
use dfs_node::node::Node;
use dfs_proto::health::{self, Severity};
use dfs_proto::status::Status;
use dfs_proto::time::Time;

use super::child::{Child, Hang, Shared};
use super::disk::{Condition, Disk, Files};
use crate::operator::machine::{address, client_host, hosts};
use crate::world::network::Pid;
use crate::world::process::Program;
use crate::world::{Death, SECOND, World};

#[derive(Default)]
pub struct Savers {
    pub by_machine: BTreeMap<usize, Saver>,
    /// `--save-every`, in nanoseconds.
    pub every: u64,
    /// The files that the cluster should have.
    pub files: Files,
    pub shared: Rc<Shared>,
}

pub struct Saver {
    machine: usize,
    pub disk: Rc<RefCell<Disk>>,
    /// By how much the machine's clock is ahead.
    skew: u64,
    running: Option<Running>,
    /// When the disk must have the files or another save, unless the status warns.
    due: u64,
    written: u64,
}

struct Running {
    node: Pid,
    client: Option<Pid>,
    child: Rc<Child>,
    future: Pin<Box<dyn Future<Output = Result<Newest, String>>>>,
}

pub fn is_healthy(leader: &Node) -> bool {
    health::severity(&health::problems(&leader.report(), None)) == Severity::Note
}

impl Savers {
    pub fn advance(&mut self, world: &mut World) {
        self.by_machine.values_mut().for_each(|saver| _ = saver.advance(world, &self.shared));
    }

    pub fn on_reply(&mut self, world: &mut World, client: Pid, result: Result<Reply, Status>) {
        for saver in self.by_machine.values_mut() {
            if let Some(running) = saver.running.as_ref().filter(|it| it.client == Some(client)) {
                running.child.reply.set(Some(result));
                saver.advance(world, &self.shared);
                return;
            }
        }
    }

    /// For how long a disk may lack a change while the status is "Healthy".
    pub fn lag_max(&self) -> u64 {
        2 * self.every + 15 * SECOND
    }

    /// Checks that a healthy cluster's files reach the disk of every saver in time.
    pub fn check(&mut self, world: &World, leader: Option<&Node>) -> Result<(), String> {
        let is_hung = self.shared.hang.get() == Hang::Hanging
            || self.by_machine.values().any(|it| it.disk.borrow().condition == Condition::Hung);
        let leader = leader.filter(|leader| !self.by_machine.is_empty() && is_healthy(leader));
        let due = world.now + self.lag_max();
        for (&machine, saver) in &mut self.by_machine {
            let disk = saver.disk.borrow();
            let is_promised = leader
                .zip(world.node_on(hosts(machine).start))
                .is_some_and(|(leader, node)| leader.map().is_live(node.id()));
            if !is_promised || disk.has(&self.files) || disk.written != saver.written {
                (saver.due, saver.written) = (due, disk.written);
            }
            // A hung save looks like a large one until it is overdue.
            if world.now > saver.due + if is_hung { self.every + 60 * SECOND } else { 0 } {
                return Err(format!("healthy, but machine {machine} has no current save"));
            }
        }
        Ok(())
    }

    /// Makes all disks work again. The saves that hung still get the time to finish.
    pub fn repair_disks(&mut self, now: u64) {
        for saver in self.by_machine.values_mut() {
            saver.disk.borrow_mut().condition = Condition::Working;
            saver.due = saver.due.max(now + self.every + 5 * SECOND);
        }
    }
}

fn tasks_of(world: &mut World, node: Pid) -> Option<(&mut dfs_node::node::saver::Saver, Time)> {
    let process = world.processes.get_mut(&node)?;
    let now = process.clock.local(world.now);
    Some((process.as_node_mut()?.saver()?, now))
}

impl Saver {
    pub fn new(machine: usize, disk: Rc<RefCell<Disk>>, skew: u64) -> Self {
        Saver { machine, disk, skew, running: None, due: 0, written: 0 }
    }

    fn advance(&mut self, world: &mut World, shared: &Rc<Shared>) -> Option<()> {
        let node = world.pid_on(hosts(self.machine).start);
        if self.running.as_ref().is_some_and(|running| Some(running.node) != node) {
            self.end_child(world);
        }
        let node = node?;
        let (tasks, now) = tasks_of(world, node)?;
        if let Some(order) = tasks.poll_task(now) {
            let child = Rc::new(Child {
                shared: shared.clone(),
                location: self.machine.to_string(),
                order,
                scrubs: tasks.should_scrub(),
                heals: tasks.should_heal(),
                mounts: self.disk.borrow().mounts,
                disk: self.disk.clone(),
                now: Cell::default(),
                call: Cell::default(),
                reply: Cell::default(),
            });
            let future = Box::pin(child.clone().run());
            self.running = Some(Running { node, client: None, child, future });
        }
        let Running { client, child, future, .. } = self.running.as_mut()?;
        child.now.set(world.now + self.skew);
        if client.is_some_and(|pid| !world.processes.contains_key(&pid)) {
            child.reply.set(Some(Err(Status::SessionGone)));
        }
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            let _span =
                tracing::info_span!("saver", self.machine, ms = world.now / 1_000_000).entered();
            tasks_of(world, node)?.0.on_finished(now, result.map(|save| (save.id, save.notes)));
            self.end_child(world);
        } else if let Some(call) = child.call.take() {
            let client = *client.get_or_insert_with(|| connect(world, self.machine));
            world.submit(client, 0, call);
        }
        Some(())
    }

    fn end_child(&mut self, world: &mut World) {
        if let Some(client) = self.running.take().and_then(|running| running.client) {
            world.kill(client, Death::Killed);
        }
    }
}

fn connect(world: &mut World, machine: usize) -> Pid {
    let pid = world.start_client(client_host(machine), vec![address(machine, 0)]);
    open_early(world, pid);
    pid
}

/// Lets a new client into a cluster that is closed for a restore.
pub fn open_early(world: &mut World, pid: Pid) {
    if let Some(Program::Client(core)) = world.processes.get_mut(&pid).map(|it| &mut it.program) {
        core.open_early();
    }
}
