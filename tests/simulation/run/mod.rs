//! Runs one seed: forms a cluster, runs the workloads under faults, waits for repair, and verifies
//! the result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use dfs_client::environment::Durability;
use dfs_client::{Call, Event as ClientEvent, Reply};
use dfs_node::namespace::Namespace;
use dfs_node::node::{NodeConfig, Start};
use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, InodeId, NodeId, ROOT, SessionId};
use dfs_proto::wire::fsck::{Check, Checked};
use dfs_proto::wire::namespace::{NewKind, OpReply, WriteAt};
use dfs_proto::wire::patience::MOUNT_OP_TIMEOUT;
use dfs_proto::{fsck, limits};

use crate::calls::create;
use crate::plan::{ATTRITION_SEEDS, DEPOSED_FOR, Fault, LEADER, Outage, PanicIn, Plan, Trigger};
use crate::workloads::shared::{SharedFiles, Stats, Workload};
use crate::workloads::subtrees::Subtrees;
use crate::workloads::trees::{self, Trees};
use crate::world::network::{Host, Pid};
use crate::world::process::Program;
use crate::world::{Death, MILLISECOND, Notification, SECOND, World};
use checks::{Checks, Expected, corrupt_replica, unplaceable_chunks, why_not_converged};
use coverage::Coverage;
use downtime::Downtime;
use faults::attrition::Attrition;
use fsck_probe::FsckProbe;
use panics::catch_panic;
use space::Ballast;

mod actors;
mod calls;
pub mod checks;
pub mod coverage;
mod downtime;
pub mod faults;
mod fsck_probe;
pub mod panics;
mod space;

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// See [`World::trace`].
    pub trace: u64,
    pub stats: Stats,
    pub frames: u64,
    pub virtual_seconds: u64,
    pub declared_dead: usize,
    /// Nodes removed by attrition. The next three fields count subsets of them.
    pub removed: usize,
    /// Killed during repair.
    pub during_repair: usize,
    /// Exited after SIGTERM.
    pub left: usize,
    /// Exited after a drain request.
    pub drained: usize,
    /// Counters of the directory tree workload.
    pub tree_counts: trees::Counts,
    pub coverage: Coverage,
}

/// The action to take when a timer fires.
#[derive(Clone, Debug)]
pub enum Timer {
    /// Begin the fault with this index in the plan.
    Begin(usize),
    /// End the fault with this number in [`Run::active_faults`].
    End(usize),
    /// Resume a paused process.
    Resume(Pid),
    /// Restart the host's process.
    Restart(Host),
    /// Let an actor of the workload make its next call.
    Act(usize),
    /// Let a client make its next call in the directory tree workload.
    ActOnTrees(usize),
    /// Remove a node, if the cluster can tolerate its loss.
    Attrition,
    /// Take the next step of [`Fault::Upgrade`].
    Upgrade(Option<Outage>),
    /// See [`Run::watch_halts`].
    WatchHalts(u64),
}

pub struct Run {
    pub plan: Plan,
    pub world: World,
    pub checks: Checks,
    timers: Vec<Timer>,
    /// Active faults, keyed by the index of the timer that ends them.
    active_faults: BTreeMap<usize, Fault>,
    /// The process of each client; `None` while there is none.
    clients: Vec<Option<Pid>>,
    pub workload: Option<Workload>,
    trees: Option<Trees>,
    /// Whether actors begin new work.
    working: bool,
    /// Number of scripted calls so far: those that test code makes directly, not through an actor.
    sent: u64,
    /// Replies to scripted calls, by token.
    replies: BTreeMap<u64, Result<Reply, Status>>,
    /// When each call in flight began.
    started: BTreeMap<(Pid, u64), u64>,
    /// When each paused process last resumed.
    resumed_at: BTreeMap<Pid, u64>,
    downtime: Downtime,
    /// Sessions of clients that died. Nodes keep their uploaded chunks until the sessions end.
    pub killed_sessions: BTreeSet<SessionId>,
    /// Sessions of running clients that the cluster evicted. Their unsynced data is lost.
    evicted_sessions: BTreeSet<SessionId>,
    pub attrition: Attrition,
    /// Nodes that have been started at least once.
    started_nodes: BTreeSet<Host>,
    /// Nodes that still run an older release.
    older_hosts: BTreeSet<Host>,
    is_upgrading: bool,
    /// Node outages that begin when a node reaches the trigger state.
    armed: Vec<(Trigger, Outage)>,
    /// The time at which the last node outage ends.
    absent_until: u64,
    /// The period during which clients start no calls.
    idle: Range<u64>,
    subtrees: Option<Subtrees>,
    ballast: Option<Ballast>,
    /// Files that clients may have open. `opening` holds the tokens of pending create calls that
    /// also open the new file.
    opened: BTreeSet<(Pid, InodeId)>,
    opening: BTreeSet<u64>,
    pub coverage: Coverage,
}

/// Tokens of scripted calls start here.
const SCRIPT_TOKENS: u64 = 1 << 60;

pub fn address(host: Host) -> Address {
    Address::Tcp { host: format!("node{host}"), port: 7400 }
}

impl Run {
    pub fn new(plan: Plan, bug: Option<InjectedBug>) -> Self {
        let mut world = World::new(plan.seed, plan.speed.clone());
        // Clients cache with odd seeds only.
        world.caches = plan.seed % 2 == 1;
        world.writeback = !plan.seed.is_multiple_of(3);
        world.batches = plan.batches;
        // Workloads rarely close, so they reach the long journals and the losses only with
        // `buffered`.
        if !plan.faults.is_empty() && (plan.scenario.is_none() || plan.seed % 4 < 2) {
            world.durability = Durability::Buffered;
        }
        world.injected_bug = bug;
        if plan.scenario.is_some() {
            world.compression = crate::world::Compression::Half;
            // The workloads are small, so a third of the seeds have caches of 8 KiB to 8 MiB.
            let draw = Random::new(!plan.seed).below(18);
            world.cache_bytes = (draw < 6).then(|| 8 << 10 << (2 * draw));
            // Three of four clients share a machine with a node.
            for client in (0..plan.clients).filter(|client| client % 4 != 3) {
                let node = plan.address(client % plan.nodes.len());
                world.local_nodes.insert(plan.client_host(client), node);
            }
            if plan.seed.is_multiple_of(7) {
                world.durability_on.insert(plan.client_host(1), Durability::Durable);
            }
            world.placement =
                plan.seed.is_multiple_of(5).then_some(dfs_client::environment::Placement::Local);
        }
        if !plan.faults.is_empty() && plan.seed % 8 >= 4 {
            world.use_short_times();
        }
        world.workers = plan.workers;
        world.drift_ppm = plan.drift_ppm;
        if plan.older_nodes > 0 {
            world.older_clients.insert(plan.client_host(0), Level::OLDEST);
        }
        let clients = vec![None; plan.clients];
        Run {
            plan,
            world,
            checks: Checks::default(),
            timers: Vec::new(),
            active_faults: BTreeMap::new(),
            clients,
            workload: None,
            trees: None,
            working: false,
            replies: BTreeMap::new(),
            sent: 0,
            started: Default::default(),
            resumed_at: BTreeMap::new(),
            downtime: Downtime::default(),
            killed_sessions: BTreeSet::new(),
            evicted_sessions: BTreeSet::new(),
            attrition: Attrition::default(),
            started_nodes: BTreeSet::new(),
            older_hosts: BTreeSet::new(),
            is_upgrading: false,
            armed: Vec::new(),
            absent_until: 0,
            idle: 0..0,
            subtrees: None,
            ballast: None,
            opened: BTreeSet::new(),
            opening: BTreeSet::new(),
            coverage: Coverage::default(),
        }
    }

    pub fn set_timer(&mut self, after: u64, timer: Timer) {
        self.timers.push(timer);
        self.world.set_timer(after, self.timers.len() as u64 - 1);
    }

    pub fn addresses(&self) -> Vec<Address> {
        (0..self.plan.nodes.len()).map(|host| self.plan.address(host)).collect()
    }

    pub fn start_node(&mut self, host: Host, start: Start) -> Pid {
        let reused = self.world.injected_bug == Some(InjectedBug::ReuseRaftId);
        let is_older = self.started_nodes.insert(host) && host < self.plan.older_nodes;
        if is_older {
            self.older_hosts.insert(host);
        } else {
            self.older_hosts.remove(&host);
        }
        let config = NodeConfig {
            zone: self.plan.zones.get(host).copied().unwrap_or_default().into(),
            id: reused.then_some(NodeId(host as u64 + 1)),
            injected_bug: self.world.injected_bug,
            level: if is_older { Level::OLDEST } else { Level::OWN },
            metadata_nodes: self.plan.metadata_nodes,
            ..NodeConfig::new(self.plan.address(host), self.plan.nodes[host], start)
        };
        self.world.start_node(host, self.plan.address(host), config)
    }

    /// Starts the client with this index. Only the first `plan.clients` clients run a workload.
    pub fn start_client(&mut self, client: usize) -> Pid {
        let host = self.plan.client_host(client);
        let nodes = self.addresses();
        let pid = match self.plan.is_mount(client) {
            true => self.world.start_mount(host, nodes),
            false => self.world.start_client(host, nodes),
        };
        if client < self.clients.len() {
            self.clients[client] = Some(pid);
        }
        pid
    }

    /// Processes one event and runs the per-event checks.
    fn step(&mut self, until: u64) -> bool {
        let moved = self.world.step(until);
        self.fire_triggers();
        let terms = self.checks.terms();
        self.checks.check_changed_nodes(&mut self.world);
        if self.plan.mounts {
            self.checks.check_accepted_stores(&self.world);
            self.checks.check_twins(&mut self.world);
        }
        if self.checks.terms() > terms {
            self.downtime.on_new_leader(self.world.now);
            self.on_new_leader();
        }
        self.process_notifications();
        moved
    }

    fn count_evictions(&mut self) {
        for process in self.world.processes.values() {
            let client: &dfs_client::Core = match &process.program {
                Program::Client(client) => client,
                Program::Mount(mount) => mount.client(),
                _ => continue,
            };
            for (cache, count) in client.evictions() {
                if count > 0 {
                    self.coverage.count("clients with evictions", cache);
                }
            }
        }
    }

    fn process_notifications(&mut self) {
        while let Some(notification) = self.world.notifications.pop_front() {
            self.on_notification(notification);
        }
    }

    pub fn run_for(&mut self, length: u64) {
        let until = self.world.now + length;
        while self.step(until) {}
    }

    /// Runs until `missing`, which describes the unmet condition, returns `None`. Panics with that
    /// description after `length` nanoseconds.
    pub fn run_until(
        &mut self,
        length: u64,
        what: &str,
        mut missing: impl FnMut(&Run) -> Option<String>,
    ) {
        let until = self.world.now + length;
        loop {
            let Some(why) = missing(self) else { return };
            assert!(self.world.now < until, "{what} took too long: {why}");
            self.run_for(20 * MILLISECOND);
        }
    }

    fn on_notification(&mut self, notification: Notification) {
        match notification {
            Notification::Timer(token) => {
                let timer = self.timers[token as usize].clone();
                self.on_timer(timer);
            }
            Notification::Done { client, token, result } => self.on_done(client, token, result),
            Notification::Client {
                event: ClientEvent::Ready { .. } | ClientEvent::DataLost(_),
                ..
            } => {}
            Notification::Client { client, event: ClientEvent::SessionLost } => {
                let Some(index) = self.clients.iter().position(|pid| *pid == Some(client)) else {
                    return;
                };
                if self.plan.is_mount(index) {
                    // The mount continues with a new session; its unsynced data is lost.
                    self.killed_sessions.extend(self.world.session_of(client));
                    return self.on_session_loss(index);
                }
                self.kill_client(index, 100 * MILLISECOND);
            }
            Notification::Client { event, .. } => panic!("unexpected {event:?}"),
            Notification::NodeStopped { pid, reason } => self.on_stopped(pid, &reason),
        }
    }

    fn on_done(&mut self, client: Pid, token: u64, result: Result<Reply, Status>) {
        let began = self.started.remove(&(client, token)).expect("exactly one reply per call");
        let took = self.world.now - began;
        if self.world.log {
            let text = format!("{result:?}");
            eprintln!(
                "{:>13} {client} #{token} took {} us: {text:.80}",
                self.world.now,
                took / 1000
            );
        }
        // A client retries for long enough to hide the error, so count its refusals too.
        let refusals =
            if token < trees::TOKENS { self.world.refused_chunks.remove(&client) } else { None };
        let cannot_store = refusals > Some(8) || matches!(result, Err(Status::MissingReceipts));
        let is_rejected = self.plan.byzantine && cannot_store;
        assert!(!is_rejected, "a false claim was accepted: {client} cannot store a chunk");
        if matches!(result, Err(Status::NoSpace)) {
            self.check_no_space();
        }
        if token >= SCRIPT_TOKENS {
            self.replies.insert(token, result);
            return;
        }
        self.detect_evictions();
        let excused = self.excused_wait(began);
        let Some(workload) = &mut self.workload else { return };
        // A call may take longer if its process was stopped meanwhile.
        if self.resumed_at.get(&client).is_none_or(|woke| *woke < began) {
            workload.stats.slowest_ns = workload.stats.slowest_ns.max(took);
            // Allow three timeouts, because the timeout restarts whenever the call makes progress:
            // an upload, a part of a large write, or the commit of earlier writes.
            let mut requests = 3;
            // The kernel model writes a mapping back page by page, and continues after an error.
            if self.plan.mounts && result.is_err() {
                requests += self.plan.write_max.div_ceil(4096);
            }
            let limit = requests * limits::OP_TIMEOUT.as_nanos() as u64 + excused;
            // During an outage, a system call can use up all of these timeouts. Allow for the drift
            // of the client's clock, and for the kernel's delays between requests.
            let limit = limit * 1_000_000 / (1_000_000 - self.plan.drift_ppm) + 100 * MILLISECOND;
            assert!(
                took <= limit,
                "call {token} of {client} took {} ms, of which outages excuse {} ms: {result:?}",
                took / MILLISECOND,
                excused / MILLISECOND
            );
        }
        if token >= trees::TOKENS {
            return self.on_tree_reply(client, token, result);
        }
        if let Some(actor) = workload.on_reply(token, result) {
            let pause = self.world.random.below(200 * MILLISECOND);
            self.set_timer(pause, Timer::Act(actor));
        }
    }

    /// The most that outages can have added to the duration of a call.
    fn excused_wait(&self, began: u64) -> u64 {
        let patience = self.patience();
        if patience > 0 { self.downtime.excuse(began..self.world.now, patience) } else { 0 }
    }

    /// For how long a call may wait for an unreachable cluster.
    fn patience(&self) -> u64 {
        let has_faults = !self.plan.faults.is_empty() || self.plan.attrition;
        let is_patient = has_faults && self.world.op_timeout.is_none();
        if is_patient { MOUNT_OP_TIMEOUT.as_nanos() as u64 } else { 0 }
    }

    fn on_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Begin(index) => {
                let fault = self.plan.faults[index].1.clone();
                self.begin(fault);
            }
            Timer::End(number) => {
                // The fault may have been ended early.
                if let Some(fault) = self.active_faults.remove(&number) {
                    self.end(&fault);
                    self.update_downtime();
                }
            }
            Timer::Resume(pid) => {
                self.resumed_at.insert(pid, self.world.now);
                self.world.resume(pid);
                self.update_downtime();
            }
            Timer::Restart(host) => {
                self.update_downtime();
                self.restart(host);
            }
            Timer::Act(actor) => self.act(actor),
            Timer::ActOnTrees(client) => self.act_on_trees(client),
            Timer::Attrition if self.working => {
                self.remove_random_node();
                let pause = 50 * MILLISECOND + self.world.random.below(400 * MILLISECOND);
                self.set_timer(pause, Timer::Attrition);
            }
            Timer::Attrition => {}
            Timer::WatchHalts(halted) => self.watch_halts(halted),
            Timer::Upgrade(stragglers) => self.continue_upgrade(stragglers),
        }
    }

    fn submit(&mut self, pid: Pid, token: u64, call: Call) {
        if self.world.log {
            eprintln!("{:>13} {pid} #{token} {:.160}", self.world.now, format!("{call:?}"));
        }
        self.started.insert((pid, token), self.world.now);
        self.world.submit(pid, token, call);
    }

    /// The host of the leader of the highest term.
    pub fn leader_host(&self) -> Option<Host> {
        let leaders = self
            .world
            .processes
            .values()
            .filter_map(|process| Some((process.as_node()?.leader_term()?, process.host)));
        leaders.max().map(|(_, host)| host)
    }

    /// The namespace of the node that has applied the most entries.
    pub fn namespace(&self) -> &Namespace {
        let all = self.world.nodes().map(|(_, node)| node.namespace());
        all.max_by_key(|namespace| namespace.applied()).expect("at least one node is running")
    }

    /// The cluster's protocol level.
    pub fn level(&self) -> Level {
        self.namespace().level()
    }

    fn restart(&mut self, host: Host) {
        if self.world.pid_on(host).is_some() {
            return;
        }
        match host.checked_sub(self.plan.nodes.len()) {
            Some(client) => _ = self.start_client(client),
            None => {
                let start = self.join_mode();
                self.start_node(host, start);
            }
        }
    }

    /// The start mode of every node except the bootstrap node.
    fn join_mode(&self) -> Start {
        let addresses = self.addresses();
        if self.plan.uses_peer_list {
            Start::Peers { peers: addresses, replicas: self.plan.replicas }
        } else {
            Start::Join(addresses)
        }
    }

    fn kill_client(&mut self, client: usize, restart_after: u64) {
        let Some(pid) = self.clients[client].take() else { return };
        self.killed_sessions.extend(self.world.session_of(pid));
        self.record_exit(pid);
        self.world.kill(pid, Death::Killed);
        self.started.retain(|(of, _), _| *of != pid);
        if let Some(workload) = &mut self.workload {
            workload.on_death(client);
            let actors: Vec<usize> = (0..workload.actors.len())
                .filter(|&actor| workload.actors[actor].client == client)
                .collect();
            for actor in actors {
                self.set_timer(restart_after + 10 * MILLISECOND, Timer::Act(actor));
            }
        }
        if let Some(trees) = &mut self.trees {
            trees.on_death(client);
            self.set_timer(restart_after + 10 * MILLISECOND, Timer::ActOnTrees(client));
        }
        self.set_timer(restart_after, Timer::Restart(self.plan.client_host(client)));
    }

    /// Starts all nodes and waits until they are one cluster.
    pub fn form(&mut self) {
        // The nodes start in any order.
        let mut hosts: Vec<Host> = (0..self.plan.nodes.len()).collect();
        while !hosts.is_empty() {
            let host = hosts.swap_remove(self.world.random.below(hosts.len() as u64) as usize);
            let bootstrap = Start::Bootstrap { replicas: self.plan.replicas };
            let start =
                if host == 0 && !self.plan.uses_peer_list { bootstrap } else { self.join_mode() };
            self.start_node(host, start);
            let pause = self.world.random.below(500 * MILLISECOND);
            self.run_for(pause);
        }
        self.run_until(30 * SECOND, "forming the cluster", |run| {
            let waiting = run.world.processes.values().find(|process| !process.ready);
            waiting
                .map(|process| format!("process {} is not ready", process.pid))
                .or_else(|| why_not_converged(&run.world, &run.expected()))
        });
        if self.plan.has_data_nodes() {
            self.run_until(30 * SECOND, "demotion to data nodes", |run| {
                let leader = run.world.node_on(run.leader_host()?)?;
                let is_raised = leader.map().level == Level::OWN;
                let waits = || Some("the level is not raised".to_string());
                if is_raised { why_not_converged(&run.world, &run.expected()) } else { waits() }
            });
        }
    }

    /// The expected state after convergence. Nodes may still have uploads of dead sessions.
    pub fn expected(&self) -> Expected {
        Expected {
            nodes: self.plan.nodes.len(),
            replicas_min: self.plan.replicas as usize,
            may_lack_space: self.plan.may_lack_space(),
            metadata_nodes: self.plan.metadata_nodes,
            dead_sessions: self.killed_sessions.clone(),
        }
    }

    /// The expected state once dead sessions have ended too.
    pub fn expected_after_expiry(&self) -> Expected {
        Expected { dead_sessions: BTreeSet::new(), ..self.expected() }
    }

    pub fn create(&mut self, client: Pid, parent: InodeId, name: &str, kind: NewKind) -> InodeId {
        match self.call(client, create(parent, name, kind, 0)) {
            Ok(Reply::Op(OpReply::Entry { attributes, .. })) => attributes.ino,
            other => panic!("creating {name} returned {other:?}"),
        }
    }

    /// Creates the files of the workload, and starts all clients. Returns the first one.
    pub fn prepare(&mut self) -> Pid {
        let client = self.start_client(0);
        let mut shared = SharedFiles {
            names: self.create(client, ROOT, "names", NewKind::Directory),
            links: self.create(client, ROOT, "links", NewKind::Directory),
            files: self.create(client, ROOT, "files", NewKind::Directory),
            log: self.create(client, ROOT, "log", NewKind::File),
            linked: self.create(client, ROOT, "token", NewKind::File),
            ..SharedFiles::default()
        };
        for (index, register) in shared.registers.iter_mut().enumerate() {
            let ino = self.create(client, ROOT, &format!("register{index}"), NewKind::File);
            let bytes = bytes::Bytes::from_static(&[0; 8]);
            self.call(
                client,
                Call::Write { ino, at: WriteAt::Offset(0), bytes, kill_privileges: false },
            )
            .expect("a write to a new file");
            *register = ino;
        }
        let plan = &self.plan;
        self.workload = Some(Workload::new(plan, shared));
        let mounts: Vec<bool> = (0..plan.clients).map(|client| plan.is_mount(client)).collect();
        let may_own = self.world.writeback && (self.world.caches || plan.mounts);
        let trees = Trees::new(plan.seed, &mounts, may_own, plan.may_lack_space());
        // Basic plans keep the calls with which their seeds once found bugs.
        self.trees.insert(trees).has_xattrs = plan.scenario.is_some();
        (1..self.plan.clients).for_each(|other| _ = self.start_client(other));
        client
    }

    /// Phase 1: runs the workloads under faults.
    fn work(&mut self) {
        self.working = true;
        self.world.step_clocks_from(self.world.now);
        for index in 0..self.plan.faults.len() {
            let at = self.plan.faults[index].0;
            self.set_timer(at, Timer::Begin(index));
        }
        for actor in 0..self.workload.as_ref().map_or(0, |workload| workload.actors.len()) {
            self.set_timer(10 * MILLISECOND, Timer::Act(actor));
        }
        for client in 0..self.plan.clients {
            self.set_timer(10 * MILLISECOND, Timer::ActOnTrees(client));
        }
        if self.plan.attrition {
            self.set_timer(SECOND, Timer::Attrition);
        }
        if let Some(mut subtrees) = self.subtrees.take() {
            self.work_with(&mut subtrees);
            self.subtrees = Some(subtrees);
            return;
        }
        if self.plan.byzantine {
            self.run_byzantine_client()
        } else {
            self.run_for(self.plan.length)
        }
        // Wait for the remaining faults to end. The longest may outlast this wait by a second.
        let is_fault_free = self.plan.faults.is_empty() && !self.plan.attrition;
        self.run_for(if is_fault_free { SECOND } else { 10 * SECOND });
    }

    /// Runs the subtree workload alongside the others, until shortly after the last fault has
    /// ended.
    fn work_with(&mut self, subtrees: &mut Subtrees) {
        let began = self.world.now;
        let last_fault = self.plan.faults.last().map_or(0, |(at, _)| *at);
        let mut until = began + self.plan.length.max(last_fault);
        while self.world.now <= until {
            match self.idle_time() {
                Some(idle) => self.run_for(idle),
                None => subtrees.act(self),
            }
            let is_overdue = self.world.now > began.max(self.absent_until) + 400 * SECOND;
            assert!(!is_overdue, "the upgrade does not finish: {:?} are left", self.older_hosts);
            if self.is_upgrading || self.world.is_any_paused() || !self.active_faults.is_empty() {
                until = until.max(self.world.now + 3 * SECOND);
            }
        }
        self.armed.clear();
    }

    /// Phase 2: after the last fault, all calls must complete and the cluster must converge.
    fn heal(&mut self) {
        self.working = false;
        // The maximum duration of a call, see `on_done`.
        let deadline = 3 * limits::OP_TIMEOUT.as_nanos() as u64 + self.patience() + 5 * SECOND;
        self.run_until(deadline, "completing all calls", |run| {
            let busy = run.workload.as_ref().map_or(0, Workload::busy)
                + run.trees.as_ref().map_or(0, Trees::busy);
            (busy > 0).then(|| format!("{busy} calls are pending"))
        });
        self.run_until(150 * SECOND, "convergence", |run| {
            why_not_converged(&run.world, &run.expected())
        });
        if self.plan.seed.is_multiple_of(16) && !self.killed_sessions.is_empty() {
            // After some time the cluster also ends the sessions of dead clients.
            let timeout = limits::SESSION_EXPIRY_DELAY.as_nanos() as u64 + 150 * SECOND;
            self.run_until(timeout, "expiring dead sessions", |run| {
                why_not_converged(&run.world, &run.expected_after_expiry())
            });
        }
        if self.plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::Corrupt { .. })) {
            self.scrub_until_clean();
            self.run_until(30 * SECOND, "convergence", |run| {
                why_not_converged(&run.world, &run.expected())
            });
        }
        self.checks.check_all_invariants(&self.world);
        let dead = &self.checks.dead;
        // A data node takes a new ID when it becomes a standby Raft learner, and its old ID counts
        // as dead.
        let may_have_data_nodes = self.plan.metadata_nodes < self.plan.nodes.len();
        let id_changes = if may_have_data_nodes { self.world.id_changes } else { 0 };
        assert!(
            dead.len() <= self.plan.victims.saturating_add(self.attrition.removed + id_changes),
            "too many nodes were declared dead: {dead:?}"
        );
    }

    /// Phase 3: reads everything through a new client, which has cached nothing: no acknowledged
    /// change may be missing. Then deletes everything: no space may remain in use.
    fn audit(&mut self) {
        // Its calls must succeed, so it needs a timeout that outwaits a dead mount.
        self.world.op_timeout = self.world.op_timeout.map(|it| it.max(limits::OP_TIMEOUT));

        let reader = self.start_client(self.plan.clients);
        let Some(mut workload) = self.workload.take() else { return };
        for (check, call) in workload.final_calls() {
            let result = self.call(reader, call);
            workload.on_final(&check, result);
        }
        workload.check_histories();
        self.workload = Some(workload);
        self.audit_trees(reader);
        if let Some(subtrees) = self.subtrees.take() {
            subtrees.audit(self, reader);
        }
        self.audit_ballast(reader);
        if self.plan.byzantine {
            // Its files may refer to missing data. They are removed, but one with a link in a
            // removed subtree is freed only after a grace period for each level.
            self.end_dead_sessions();
            self.run_for(5 * SECOND);
        }
        self.fsck(reader);
        self.delete_everything(reader);
    }

    /// Panics if `dfs fsck` finds a problem, other than under-replication for lack of space.
    pub fn fsck(&mut self, client: Pid) {
        let mut report = fsck::run(&mut FsckProbe { run: self, client }, Duration::from_secs(20))
            .expect("the leader replies");
        if self.plan.may_lack_space()
            && report.weak_left == unplaceable_chunks(&self.world, self.plan.replicas.into())
        {
            report.weak_left = 0;
        }
        assert!(report.is_clean() && report.uncounted == 0, "fsck is not clean: {report:?}");
        assert!(report.missing == 0, "fsck: replicas are missing: {report:?}");
    }

    fn count_cluster(&mut self) {
        let Run { plan, coverage, .. } = self;
        coverage.count("seeds by nodes", format!("{:2}", plan.nodes.len()));
        coverage.count("seeds 70 to 95 % full", plan.fill_percent > 0);
        let is_shared = plan.machines.windows(2).any(|pair| pair[0] == pair[1]);
        coverage.count("seeds with several nodes per host", is_shared);
        let oldest = if plan.older_nodes > 0 { Level::OLDEST } else { Level::OWN };
        coverage.count("seeds by oldest peer", oldest.number());
    }

    pub fn run_all_phases(&mut self) -> Report {
        self.form();
        self.run_after_forming()
    }

    pub fn run_after_forming(&mut self) -> Report {
        self.prepare();
        if let Some(scenario) = self.plan.scenario {
            self.coverage.count("seeds by scenario", format!("{scenario:?}"));
            self.count_cluster();
            let subtrees = Subtrees::new(self);
            if self.plan.fill_percent > 0 {
                self.fill(subtrees.client);
            }
            self.subtrees = Some(subtrees);
        }
        self.world.set_killing(true);
        self.work();
        self.world.set_killing(false);
        self.count_evictions();
        self.heal();
        self.audit();
        let has_asked = self.world.traffic.keys().any(|(_, kind)| *kind == "Crowded");
        self.coverage.count("seeds with local placement", has_asked);
        Report {
            coverage: std::mem::take(&mut self.coverage),
            trace: self.world.trace,
            stats: self.workload.as_ref().map(|workload| workload.stats).unwrap_or_default(),
            frames: self.world.frames,
            virtual_seconds: self.world.now / SECOND,
            declared_dead: self.checks.dead.len(),
            removed: self.attrition.removed,
            during_repair: self.attrition.during_repair,
            left: self.attrition.left,
            drained: self.attrition.drained,
            tree_counts: self.trees.as_ref().map(|trees| trees.counts).unwrap_or_default(),
        }
    }
}

/// Runs one seed in a cluster with data nodes.
pub fn run_with_data_nodes(seed: u64, bug: Option<InjectedBug>) -> Result<Report, String> {
    catch_panic(|| Run::new(Plan::with_data_nodes(seed), bug).run_all_phases())
}

/// Runs one seed, optionally with an injected bug. The error is the panic message.
pub fn run_seed(seed: u64, bug: Option<InjectedBug>) -> Result<Report, String> {
    catch_panic(|| Run::new(Plan::basic(seed), bug).run_all_phases())
}

/// Runs a cluster whose nodes are drained one after another, optionally with an injected bug.
pub fn run_drains(
    draw: fn(u64) -> Plan,
    seed: u64,
    bug: Option<InjectedBug>,
) -> Result<Report, String> {
    let mut plan = Plan { drains_only: true, ..draw(ATTRITION_SEEDS * seed + 2) };
    // Slow down replication so that a buggy node could exit before it completes.
    (plan.write_max, plan.speed.ns_per_byte) = (1_500_000, 200);
    assert!(plan.attrition, "the seed must select an attrition plan");
    catch_panic(|| Run::new(plan, bug).run_all_phases())
}
