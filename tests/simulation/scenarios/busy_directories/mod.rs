//! Threads on several mounts share two directories, which makes the leader grant search
//! delegations. Each result is checked against the calls that had returned when it began:
//!
//! 1. Names are exact.
//! 2. The owner, mode and ACL are exact, as the kernel uses them for a permission check.
//! 3. A time is never too old, and two `stat` calls of a thread differ if an entry changed between
//!    them.
//! 4. A `stat` that no change overlaps has the cluster's times and link count.

pub mod cluster;
pub mod model;
mod thread;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dfs_client::{Call, Reply};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::types::{Name, ROOT};
use dfs_proto::wire::namespace::{NewKind, Query, QueryReply};

use super::patience::stat;
use crate::calls::{fork, name};
use crate::kernel::Load;
use crate::run::Run;
use crate::run::coverage::Coverage;
use crate::with_seeds;
use crate::world::network::Pid;
use crate::world::{MILLISECOND, SECOND};
use cluster::Cluster;
use model::{INNER, Model, OUTER, QUIET_TIME, Seen, Stat};
use thread::{Action, Thread};

/// The clients below this index are the mounts that write.
const WRITERS: usize = 4;
/// A mount that uses the directories only after the others have finished.
const LATECOMER: usize = WRITERS;
const LIBRARY: usize = WRITERS + 1;
const RELAXED: usize = WRITERS + 2;

/// What happens right after the directories were busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sequel {
    Silence,
    Failover,
    Latecomer,
    /// One mount does this once.
    One(Action),
    /// All mounts do this once.
    All(Action),
    /// One mount continues with this until it may have the write delegation.
    Solo(Action),
}

const SEQUELS: [Sequel; 12] = [
    Sequel::Silence,
    Sequel::Failover,
    Sequel::Latecomer,
    Sequel::One(Action::Restrict),
    Sequel::One(Action::Restrict),
    Sequel::One(Action::SetTimes),
    Sequel::One(Action::Remove),
    Sequel::One(Action::Change),
    Sequel::All(Action::Open),
    Sequel::All(Action::List),
    Sequel::Solo(Action::Change),
    Sequel::Solo(Action::Remove),
];

/// A library session that keeps calling `stat` during some rounds.
struct Library {
    pid: Pid,
    pending: Option<(u64, Stat)>,
    next_at: u64,
    seen: Option<Seen>,
}

struct Scene {
    cluster: Cluster,
    model: Rc<RefCell<Model>>,
    /// The writers and the latecomer.
    mounts: Vec<Pid>,
    relaxed: Pid,
    library: Library,
    path: Vec<Name>,
    /// The directory that gets most calls in this round.
    focus: usize,
    next_fault: u64,
}

impl Scene {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Scene {
        let (is_old, is_upgraded) = (seed % 8 == 7, seed % 8 == 5);
        let level = if is_old || is_upgraded { Level::OLDEST } else { Level::OWN };
        let mut cluster = Cluster::new(seed, bug, level, 256 << 20);
        if seed % 4 == 2 {
            cluster.run.world.older_clients.insert(cluster.run.plan.client_host(0), Level::OLDEST);
        }
        let mut mounts = Vec::new();
        for client in 0..=LATECOMER {
            cluster.run.world.writeback = cluster.random.chance(5, 6);
            mounts.push(cluster.start_mount(client));
        }

        let run = &mut cluster.run;
        let relaxed = run.world.start_relaxed_mount(run.plan.client_host(RELAXED), run.addresses());
        let pid = run.start_client(LIBRARY);
        let top = run.create(pid, ROOT, "top", NewKind::Directory);
        let outer = run.create(pid, top, "outer", NewKind::Directory);
        run.create(pid, outer, "0", NewKind::Directory);
        let mut path = vec![name("top"), name("outer")];
        if seed % 3 == 1 {
            path[0] = name("fork");
            run.call_ok(pid, fork(top, ROOT, name("fork")));
        }
        run.call_ok(pid, Call::Flush);
        run.run_for(15 * SECOND);

        let mut parent = ROOT;
        let [_, outer, inner] = [&path[0], &path[1], &name("0")].map(|name| {
            let lookup = Call::Query(Query::Lookup { parent, name: name.clone() });
            let Reply::Query(QueryReply::Attributes(found)) = run.call_ok(pid, lookup) else {
                panic!("a lookup returns attributes")
            };
            parent = found.ino;
            found
        });
        let model = Model::new([outer, inner], run.world.now);
        run.world.step_clocks_from(run.world.now);
        if is_upgraded {
            cluster.upgrade();
        }

        let library = Library { pid, pending: None, next_at: u64::MAX, seen: None };
        let model = Rc::new(RefCell::new(model));
        Scene { cluster, model, mounts, relaxed, library, path, focus: OUTER, next_fault: u64::MAX }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.cluster.random.below(bound as u64) as usize
    }

    fn step(&mut self) {
        if self.cluster.now() >= self.next_fault {
            self.next_fault = self.cluster.now() + self.cluster.random.below(4 * SECOND);
            self.cluster.disturb(&self.mounts[..WRITERS]);
        }
        self.poll_library();

        self.model.borrow_mut().now = self.cluster.next_event_at();
        self.cluster.step();

        let run = &self.cluster.run;
        let sessions = run.world.processes.values().filter_map(|process| process.session());
        self.model.borrow_mut().observe(run.namespace(), sessions);
    }

    fn poll_library(&mut self) {
        let (Cluster { run, random, .. }, library) = (&mut self.cluster, &mut self.library);
        let mut model = self.model.borrow_mut();
        if let Some((token, stat)) = library.pending.take_if(|(token, _)| run.is_complete(*token)) {
            let Ok(Reply::Query(QueryReply::Attributes(found))) = run.wait(token) else {
                panic!("the library's stat failed")
            };
            library.seen = Some(model.end_stat(stat, &found, library.seen));
        }

        if library.pending.is_none() && run.world.now >= library.next_at {
            library.next_at = run.world.now + random.below(200 * MILLISECOND);
            let begun = model.begin_stat(LIBRARY, OUTER);
            let token = run.send(library.pid, stat(model.directories[OUTER].ino));
            library.pending = Some((token, begun));
        }
    }

    fn wait_until(&mut self, time: u64) {
        while self.cluster.now() < time {
            self.step();
        }
    }

    /// Waits until all threads have ended.
    fn join(&mut self) {
        while self.cluster.has_threads() {
            self.step();
        }
    }

    /// Starts a thread that performs each action in its directory.
    fn spawn(&mut self, client: usize, actions: Vec<(Action, usize)>, pause_max: Duration) {
        let (model, path) = (self.model.clone(), self.path.clone());
        let random = self.cluster.random.fork();
        self.cluster.spawn(self.mounts[client], async move |kernel| {
            let mut thread = Thread { kernel, random, client, model, path, seen: [None; 2] };
            for (action, directory) in actions {
                thread.act(action, directory).await;
                let pause = thread.random.below(1 + pause_max.as_nanos() as u64);
                thread.kernel.sleep(Duration::from_nanos(pause)).await;
            }
        });
    }

    /// Runs the actions on each of these mounts, in the directory of this round.
    fn perform(&mut self, clients: impl IntoIterator<Item = usize>, actions: &[Action]) {
        for client in clients {
            let actions = actions.iter().map(|action| (*action, self.focus)).collect();
            self.spawn(client, actions, Duration::ZERO);
        }
        self.join();
    }

    /// A relaxed mount may report old attributes, but no invented ones.
    fn watch_relaxed(&mut self) {
        let path = self.path.clone();
        self.cluster.spawn(self.relaxed, async move |kernel| {
            for _ in 0..4 {
                let ino = kernel.walk(ROOT, &path).await.expect("a walk");
                let links = kernel.getattr(ino).await.expect("a stat").links;
                assert!(links >= 2, "a relaxed mount has an invented link count");
                kernel.sleep(Duration::from_millis(400)).await;
            }
        });
    }

    /// All writers make random calls. Each round leaves out some kinds (swarm testing).
    fn storm(&mut self) {
        use Action::*;
        let mut mix = vec![Change, Change, Change, Change, Stat, Stat, LookupPresent];
        for action in [Restrict, SetTimes, Lookup, List, Open, Access, Access] {
            if self.below(2) == 0 {
                mix.push(action);
            }
        }

        let pause_max = Duration::from_millis([0, 3, 30, 300][self.below(4)]);
        for client in 0..WRITERS {
            for _ in 0..1 + self.below(3) {
                let mut draw = || {
                    let directory = if self.below(5) == 0 { 1 - self.focus } else { self.focus };
                    (mix[self.below(mix.len())], directory)
                };
                let actions = std::iter::repeat_with(&mut draw).take(12).collect();
                self.spawn(client, actions, pause_max);
            }
        }
        if self.below(4) == 0 {
            self.watch_relaxed();
        }
        if self.below(4) == 0 {
            self.library.next_at = 0;
        }

        self.join();
        self.library.next_at = u64::MAX;
    }

    /// Leaves the writers with cached names, and most of them with only a search delegation.
    fn take_turns(&mut self) {
        let writers = 2 + self.below(WRITERS - 1);
        for turn in 0..8 {
            self.perform([turn % writers], &[Action::Change]);
        }
        self.perform(0..WRITERS, &[Action::LookupAll, Action::Access]);
        let last = self.below(WRITERS);
        self.perform([last], &[Action::Change]);
        self.perform(0..WRITERS, &[Action::Stat]);
    }

    /// Waits until the cluster can tolerate the loss of its leader.
    fn wait_for_failover(&mut self) {
        let deadline = self.cluster.now() + 300 * SECOND;
        while self.cluster.now() < self.cluster.next_failover {
            assert!(self.cluster.now() < deadline, "the upgrade does not finish");
            self.step();
        }
    }

    fn wait_until_quiet(&mut self) {
        let began = self.cluster.now();
        while self.cluster.now() < began.max(self.cluster.calm_at) + QUIET_TIME {
            self.step();
        }
    }

    fn round(&mut self, sequel: Sequel, has_faults: bool) {
        self.focus = [OUTER, INNER][self.below(2)];
        match sequel {
            Sequel::Failover => self.wait_for_failover(),
            Sequel::Latecomer => self.wait_until_quiet(),
            _ => {}
        }
        if has_faults && sequel != Sequel::Failover {
            self.next_fault = self.cluster.now() + self.cluster.random.below(300 * MILLISECOND);
        }

        self.storm();
        let is_solo = matches!(sequel, Sequel::Solo(_));
        if sequel == Sequel::Latecomer || is_solo || self.below(2) == 0 {
            self.next_fault = u64::MAX;
        }
        // Mounts back off after futile requests for a write delegation.
        if is_solo {
            self.wait_until_quiet();
        }
        self.take_turns();
        self.play(sequel);

        // Permissions and times come first, because a lookup can refresh them.
        let first = [Action::Access, Action::Stat][self.below(2)];
        self.perform(0..WRITERS, &[first, Action::Access, Action::Stat, Action::LookupAll]);
        self.next_fault = u64::MAX;
    }

    fn play(&mut self, sequel: Sequel) {
        let client = self.below(WRITERS);
        match sequel {
            Sequel::Silence => {
                self.next_fault = u64::MAX;
                self.wait_until_quiet();
            }
            Sequel::Failover => {
                let delay = self.cluster.random.below(SECOND);
                self.wait_until(self.cluster.now() + delay);
                self.cluster.fail_over();
                self.wait_until_quiet();
            }
            Sequel::Latecomer => {
                self.perform([LATECOMER], &[Action::Stat, Action::LookupAll, Action::Stat]);
            }
            Sequel::One(action) => self.perform([client], &[action]),
            Sequel::All(action) => self.perform(0..WRITERS, &[action]),
            Sequel::Solo(action) => {
                let count = 8 + self.below(32);
                self.perform([client], &[Action::Change; 4]);
                self.perform([client], &vec![action; count]);
                let last = [Action::Restrict, Action::SetTimes][self.below(2)];
                self.perform([client], &[last, Action::Stat]);
            }
        }
    }
}

/// Plays each sequel once, in random order. Half of the seeds have faults throughout.
pub fn share_directories(seed: u64, bug: Option<InjectedBug>) -> Coverage {
    let mut scene = Scene::new(seed, bug);
    let mut sequels = SEQUELS;
    sequels.sort_by_cached_key(|_| scene.cluster.random.next());
    let has_faults = scene.below(2) == 0;

    for sequel in sequels {
        scene.round(sequel, has_faults);
    }

    let mut run = scene.cluster.run;
    run.checks.check_all_invariants(&run.world);
    scene.mounts.iter().for_each(|mount| run.world.mount(*mount).client().check_invariants());
    run.coverage.add(scene.model.take().coverage);
    run.coverage
}

#[test]
fn busy_directories_keep_their_guarantees() {
    let (mut coverage, mut seeds) = (Coverage::default(), 0);
    with_seeds(64, |seed| {
        coverage.add(share_directories(seed, None));
        seeds += 1;
    });

    println!("{coverage}");
    // Fewer seeds may miss a case by chance.
    if seeds >= 8 {
        assert!(coverage.percent("stats between changes in a busy directory", true) > 5.0);
        assert!(coverage.percent("directories acquired while busy", true) > 0.0);
    }
}

/// The reader keeps the subdirectory's name through the writes, but its kernel cannot cache that.
#[test]
fn kernel_caches_names_again_once_a_directory_is_quiet() {
    with_seeds(12, |seed| {
        let mut cluster = Cluster::new(seed, None, Level::OWN, 256 << 20);
        let [reader, writer] = [0, 1].map(|client| cluster.start_mount(client));
        let run = &mut cluster.run;
        let project = run.create(writer, ROOT, "project", NewKind::Directory);
        run.create(writer, project, "env", NewKind::Directory);
        run.run_for(15 * SECOND);
        let requests_for_walks = |run: &mut Run, count| {
            run.world.mount(reader).set_load(Load::Light);
            run.program(reader, async move |kernel| {
                let before = kernel.requests();
                for _ in 0..count {
                    kernel.walk(ROOT, &[name("project"), name("env")]).await.expect("a walk");
                }
                kernel.requests() - before
            })
        };

        requests_for_walks(run, 2);
        for number in 0..30 {
            run.create(writer, project, &number.to_string(), NewKind::File);
        }
        for _ in 0..20 {
            run.run_for(SECOND);
            requests_for_walks(run, 1);
        }

        let requests = requests_for_walks(run, 100);
        assert!(requests < 10, "100 walks take {requests} requests");
    });
}
