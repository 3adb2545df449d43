//! A worker changes a shared tree at random, and vanishes with its changes buffered.
//!
//! 1. Every answer that others get meanwhile agrees with what the worker has acknowledged. No
//!    revoked permission is honored, and no removed directory is found. Only a directory's times
//!    and link count may be the last ones that reached the cluster.
//! 2. The path to a directory in which the worker has changed nothing works after a short pause.
//! 3. If the worker returns in time, nothing is lost and all attributes are exact again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_client::{Call, Reply};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, Query, QueryReply, RenameMode, SetAttributes};

use super::busy_directories::cluster::Cluster;
use super::patience::stat;
use crate::calls::{acl, name, set_xattr};
use crate::kernel::Linux;
use crate::plan::{Fault, LEADER};
use crate::run::Run;
use crate::run::coverage::Coverage;
use crate::with_seeds;
use crate::world::network::Pid;
use crate::world::{Death, MILLISECOND, SECOND};

/// A lease, an election, and some round trips.
const PAUSE_MAX: u64 = 10 * SECOND;

const NOTE: &[u8] = b"user.note";

type Entry = (InodeId, Name);

/// A directory as the worker has last seen it.
struct Known {
    attributes: Attributes,
    /// The answers to [`xattr_queries`].
    xattrs: [Result<QueryReply, Status>; 3],
}

struct Scene {
    cluster: Cluster,
    worker: Pid,
    library: Pid,
    /// Every name that a directory has had, and what it refers to now.
    entries: BTreeMap<Entry, Option<InodeId>>,
    /// The directories that the worker has created.
    created: BTreeSet<InodeId>,
    /// The directories that it has changed in any way.
    changed: BTreeSet<InodeId>,
    known: BTreeMap<InodeId, Known>,
}

impl Scene {
    fn new(seed: u64, bug: Option<InjectedBug>, is_worker_old: bool) -> Scene {
        let mut cluster = Cluster::new(seed, bug, Level::OWN, 256 << 20);
        if is_worker_old {
            cluster.run.world.older_clients.insert(cluster.run.plan.client_host(0), Level::OLDEST);
        }
        Scene::in_cluster(cluster)
    }

    fn with_grace(seed: u64, bug: Option<InjectedBug>, grace: Option<Duration>) -> Scene {
        let mut cluster = Cluster::new(seed, bug, Level::OWN, 256 << 20);
        cluster.run.world.revoke_after = grace;
        Scene::in_cluster(cluster)
    }

    fn in_cluster(mut cluster: Cluster) -> Scene {
        let worker = cluster.start_mount(0);
        (cluster.run.world.caches, cluster.run.world.writeback) = (false, false);
        let (host, nodes) = (cluster.run.plan.client_host(2), cluster.run.addresses());
        let library = cluster.run.world.start_client(host, nodes);
        cluster.run.world.caches = true;

        let (entries, created, changed, known) = Default::default();
        let mut scene = Scene { cluster, worker, library, entries, created, changed, known };
        let top = scene.make_directory(library, ROOT);
        for _ in 0..12 {
            let parent = scene.pick(scene.directories()).unwrap_or(top);
            scene.make_directory(library, parent);
        }
        scene
    }

    fn pick<T: Clone>(&mut self, items: Vec<T>) -> Option<T> {
        items.get(self.cluster.random.below(items.len().max(1) as u64) as usize).cloned()
    }

    fn directories(&self) -> Vec<InodeId> {
        self.entries.values().flatten().copied().collect()
    }

    fn entry_of(&self, directory: InodeId) -> Option<Entry> {
        self.entries.iter().find(|(_, it)| **it == Some(directory)).map(|(entry, _)| entry.clone())
    }

    /// The directory and its ancestors with their entries, innermost first.
    fn path(&self, directory: InodeId) -> Vec<(Entry, InodeId)> {
        let step = |ino| Some((self.entry_of(ino)?, ino));
        std::iter::successors(step(directory), |(entry, _)| step(entry.0)).collect()
    }

    fn new_name(&mut self) -> String {
        self.cluster.random.next().to_string()
    }

    fn make_directory(&mut self, client: Pid, parent: InodeId) -> InodeId {
        let text = self.new_name();
        let ino = self.cluster.run.create(client, parent, &text, NewKind::Directory);
        self.entries.insert((parent, name(&text)), Some(ino));
        ino
    }

    fn change(&mut self, op: Op) {
        self.cluster.run.call_ok(self.worker, Call::Op(op));
    }

    fn remove_tree(&mut self, directory: InodeId) {
        let (parent, name) = self.entry_of(directory).unwrap();
        self.changed.extend([parent, directory]);
        for entry in self.cluster.run.list(self.worker, directory).unwrap() {
            match entry.attributes.kind {
                FileKind::Directory => self.remove_tree(entry.attributes.ino),
                _ => self.change(Op::Unlink { parent: directory, name: entry.name }),
            }
        }

        self.change(Op::Rmdir { parent, name: name.clone() });
        self.entries.insert((parent, name), None);
    }

    fn rename(&mut self, directory: InodeId, to_parent: InodeId) {
        let (from_parent, from_name) = self.entry_of(directory).unwrap();
        let to_name = name(&self.new_name());
        self.changed.extend([from_parent, to_parent]);
        self.entries.insert((from_parent, from_name.clone()), None);
        self.entries.insert((to_parent, to_name.clone()), Some(directory));

        let mode = RenameMode::Replace;
        self.change(Op::Rename { from_parent, from_name, to_parent, to_name, mode });
    }

    fn restrict(&mut self, ino: InodeId) {
        let (mode, user) = (self.cluster.random.below(0o1000), self.cluster.random.below(4));
        let set = match self.cluster.random.below(4) {
            0 => SetAttributes { mode: Some(mode as u16), ..SetAttributes::default() },
            1 => SetAttributes { uid: Some(user as u32), ..SetAttributes::default() },
            kind => {
                let name = if kind == 2 { ACCESS_ACL } else { NOTE };
                let call = set_xattr(ino, name, acl(mode as u16, user as u32));
                self.cluster.run.call_ok(self.worker, call);
                return;
            }
        };
        self.change(Op::SetAttributes { ino, set, required_owner: None });
    }

    /// The worker looks up a directory, and changes it.
    fn step(&mut self) {
        let Some(directory) = self.pick(self.directories()) else { return };
        let path = self.path(directory);
        for ((parent, name), _) in path.iter().rev().cloned() {
            self.cluster.run.call_ok(self.worker, Call::Query(Query::Lookup { parent, name }));
        }
        self.changed.insert(directory);

        match self.cluster.random.below(12) {
            0 if path.len() > 2 => self.remove_tree(directory),
            1 => self.rename(directory, path[0].0.0),
            2 => {
                let mut outside = self.directories();
                outside.retain(|other| self.path(*other).iter().all(|(_, it)| *it != directory));
                let target = self.pick(outside).unwrap_or(ROOT);
                self.rename(directory, target);
            }
            3 => {
                let ino = self.make_directory(self.worker, directory);
                self.created.insert(ino);
            }
            4 => self.cluster.run.run_for(self.cluster.random.below(1500 * MILLISECOND)),
            // Enough to acquire the directory.
            kind => {
                for _ in 0..4 {
                    let text = self.new_name();
                    self.cluster.run.create(self.worker, directory, &text, NewKind::File);
                }
                if kind % 2 == 0 {
                    self.restrict(directory);
                }
            }
        }
    }

    fn ask_worker(&mut self) {
        for ino in self.directories() {
            let run = &mut self.cluster.run;
            let Reply::Query(QueryReply::Attributes(attributes)) =
                run.call_ok(self.worker, stat(ino))
            else {
                panic!("a stat returns attributes")
            };
            let ask = |query| run.call(self.worker, Call::Query(query)).map(query_reply);
            self.known.insert(ino, Known { attributes, xattrs: xattr_queries(ino).map(ask) });
        }
    }

    /// The queries on the way to each directory that nothing may block.
    fn open_queries(&self) -> Vec<Query> {
        let mut queries = Vec::new();
        for directory in self.directories().into_iter().filter(|it| !self.changed.contains(it)) {
            let path = self.path(directory);
            if path.iter().any(|(_, ino)| self.created.contains(ino)) {
                continue;
            }

            let names = path.iter().rev().map(|((_, name), _)| name.clone());
            queries.push(Query::Resolve { path: names.collect() });
            for ((parent, name), ino) in path {
                queries.extend([Query::Lookup { parent, name }, Query::Attributes { ino }]);
                queries.extend(xattr_queries(ino));
            }
        }
        queries
    }

    /// Returns whether the answer may lack the worker's buffered changes.
    fn check(&self, query: &Query, answer: Result<Reply, Status>) -> bool {
        let answer = answer.map(query_reply);
        let step = |parent, name: &Name| self.entries[&(parent, name.clone())];
        let expected = match query {
            Query::Lookup { parent, name } => step(*parent, name),
            Query::Resolve { path } => path.iter().try_fold(ROOT, step),
            Query::Attributes { ino } => self.known.contains_key(ino).then_some(*ino),
            Query::Xattr { ino, .. } | Query::Xattrs { ino } => {
                let index = xattr_queries(*ino).iter().position(|it| it == query).unwrap();
                let known = self.known.get(ino).map(|it| &it.xattrs[index]);
                assert!(known.is_none_or(|it| *it == answer), "stale permissions: {query:?}");
                return false;
            }
            _ => unreachable!(),
        };
        let found = match answer {
            Ok(QueryReply::Attributes(found)) if found.links > 0 => found,
            Ok(_) | Err(Status::NotFound | Status::Stale) => {
                assert_eq!(expected, None, "{query:?} finds nothing");
                return false;
            }
            other => panic!("{query:?} returns {other:?}"),
        };
        assert_eq!(Some(found.ino), expected, "{query:?} finds a removed directory");

        let known = &self.known[&found.ino].attributes;
        let permissions = |it: &Attributes| (it.mode, it.uid, it.gid);
        assert_eq!(permissions(&found), permissions(known), "stale permissions: {query:?}");
        let volatile = |it: &Attributes| (it.mtime, it.ctime, it.links);
        if volatile(&found) != volatile(known) {
            assert_eq!(found.version, 0, "{query:?} has outdated values that could be cached");
            assert!(!matches!(query, Query::Resolve { .. }), "a library gets outdated values");
            let committed = self.cluster.run.namespace().attributes(found.ino).expect("it exists");
            assert_eq!(volatile(&found), volatile(&committed), "{query:?} has invented values");
        }
        found.version == 0
    }
}

fn query_reply(reply: Reply) -> QueryReply {
    let Reply::Query(reply) = reply else { panic!("a query returns {reply:?}") };
    reply
}

/// What `ls -l` asks about a directory, besides its attributes.
fn xattr_queries(ino: InodeId) -> [Query; 3] {
    let value = |name| Query::Xattr { ino, name: XattrName::new(name).unwrap() };
    [value(ACCESS_ACL), value(NOTE), Query::Xattrs { ino }]
}

fn set_reachable(run: &mut Run, is_reachable: bool) {
    let worker = run.plan.client_host(0);
    for (from, to) in (0..3).flat_map(|node| [(worker, node), (node, worker)]) {
        if is_reachable { run.world.unblock(from, to) } else { run.world.block(from, to) }
    }
}

pub fn vanish_in_a_shared_tree(seed: u64, bug: Option<InjectedBug>) -> Coverage {
    let mut scene = Scene::new(seed, bug, seed % 6 == 5);
    if seed % 4 == 3 {
        scene
            .cluster
            .run
            .world
            .older_clients
            .insert(scene.cluster.run.plan.client_host(1), Level::OLDEST);
    }
    let (host, nodes) = (scene.cluster.run.plan.client_host(1), scene.cluster.run.addresses());
    let passer = scene.cluster.run.world.start_mount(host, nodes);
    let linux = scene.pick(Linux::ALL.to_vec()).unwrap();
    scene.cluster.run.world.mount(passer).set_linux(linux);

    let mut ever = BTreeSet::from_iter(scene.directories());
    for _ in 0..3 + scene.cluster.random.below(20) {
        scene.step();
        ever.extend(scene.directories());
        if let Some(ino) = scene.pick(scene.directories())
            && !scene.created.contains(&ino)
            && scene.cluster.random.chance(1, 8)
        {
            scene.cluster.run.call_ok(passer, stat(ino));
        }
    }
    scene.ask_worker();
    // Nobody else can know the number of an inode that the cluster has not heard of.
    ever.retain(|ino| scene.cluster.run.namespace().exists(*ino) || !scene.created.contains(ino));

    let [returns, loses_leader] = [(); 2].map(|()| scene.cluster.random.chance(1, 2));
    match returns {
        true => set_reachable(&mut scene.cluster.run, false),
        false => scene.cluster.run.world.kill(scene.worker, Death::PowerLoss),
    }
    if loses_leader {
        let (death, restart_after) = (Death::PowerLoss, 60 * SECOND);
        scene.cluster.run.begin(Fault::Crash { host: LEADER, death, restart_after });
    }

    let open = scene.open_queries();
    let entries =
        scene.entries.keys().filter(|(parent, _)| *parent == ROOT || ever.contains(parent));
    let lookups = entries.cloned().map(|(parent, name)| Query::Lookup { parent, name });
    let checks = ever
        .iter()
        .flat_map(|&ino| xattr_queries(ino).into_iter().chain([Query::Attributes { ino }]));
    let mut all = Vec::from_iter(lookups.chain(checks));
    all.extend(open.iter().filter(|query| matches!(query, Query::Resolve { .. })).cloned());
    let library = scene.library;
    let client = |query: &Query| if let Query::Resolve { .. } = query { library } else { passer };
    // Some programs start only when others on their machine are blocked already.
    let mut sent = Vec::new();
    let (early, late): (Vec<_>, Vec<_>) =
        all.iter().partition(|query| !open.contains(query) || scene.cluster.random.chance(1, 2));
    for (queries, pause) in [(early, PAUSE_MAX), (late, SECOND)] {
        for query in queries {
            let token = scene.cluster.run.send(client(query), Call::Query(query.clone()));
            sent.push((token, query.clone()));
        }
        scene.cluster.run.run_for(pause);
    }

    let mut coverage = Coverage::default();
    let (answered, blocked): (Vec<_>, Vec<_>) =
        sent.into_iter().partition(|(token, _)| scene.cluster.run.is_complete(*token));
    for (token, query) in answered {
        let answer = scene.cluster.run.wait(token);
        coverage.count("answers may be outdated", scene.check(&query, answer));
    }
    blocked.iter().for_each(|(_, query)| assert!(!open.contains(query), "{query:?} was blocked"));

    if returns {
        set_reachable(&mut scene.cluster.run, true);
        for (token, query) in blocked {
            let answer = scene.cluster.run.wait(token);
            scene.check(&query, answer);
        }
        scene.cluster.run.run_for(5 * SECOND);
        for query in all {
            let answer = scene.cluster.run.call(client(&query), Call::Query(query.clone()));
            assert!(!scene.check(&query, answer), "{query:?} is still outdated");
        }
    }
    scene.cluster.run.checks.check_all_invariants(&scene.cluster.run.world);
    coverage
}

#[test]
fn paths_stay_open_and_right() {
    let (mut coverage, mut seeds) = (Coverage::default(), 0);
    with_seeds(96, |seed| {
        coverage.add(vanish_in_a_shared_tree(seed, None));
        seeds += 1;
    });

    println!("{coverage}");
    assert!(seeds < 8 || coverage.percent("answers may be outdated", true) > 5.0);
}

/// A worker holds `jobs`, and is cut off. Returns that directory, and a mount that has seen it.
fn cut_off_in_jobs(scene: &mut Scene) -> (InodeId, Pid) {
    let (worker, library) = (scene.worker, scene.library);
    let passer = scene.cluster.start_mount(1);
    let run = &mut scene.cluster.run;
    let jobs = run.create(library, ROOT, "jobs", NewKind::Directory);
    for number in 0..8 {
        run.create(library, jobs, &format!("run{number}"), NewKind::Directory);
    }
    run.run_for(15 * SECOND);
    run.program(passer, async |it| it.walk(ROOT, &[name("jobs"), name("run0")]).await).unwrap();

    run.call_ok(worker, Call::Query(Query::Lookup { parent: ROOT, name: name("jobs") }));
    let session = run.world.session_of(worker).expect("a session");
    for number in 0.. {
        let is_held = run.namespace().may_buffer(session, jobs);
        run.create(worker, jobs, &format!("result{number}"), NewKind::File);
        if is_held {
            break;
        }
        run.run_for(100 * MILLISECOND);
    }
    set_reachable(run, false);
    (jobs, passer)
}

/// Others walk through the directory and `stat` it, at any time. The worker must keep everything,
/// however short its grace period is.
pub fn walk_past_a_silent_holder(seed: u64, bug: Option<InjectedBug>) {
    let grace = [None, Some(0), Some(6), Some(20)][seed as usize % 4].map(Duration::from_secs);
    let mut scene = Scene::with_grace(seed, bug, grace);
    let (jobs, passer) = cut_off_in_jobs(&mut scene);
    let (Cluster { run, random, .. }, worker) = (&mut scene.cluster, scene.worker);
    let session = run.world.session_of(worker).expect("a session");

    let back_at = run.world.now + 100 * SECOND;
    run.run_for(random.below(5 * SECOND));
    while run.world.now < back_at {
        let path = [name("jobs"), name(&format!("run{}", random.below(8)))];
        run.program(passer, async move |kernel| {
            kernel.walk(ROOT, &path).await.expect("a walk");
            kernel.getattr(jobs).await.expect("a stat");
        });
        run.run_for(random.below(30 * SECOND));
    }
    assert!(run.namespace().may_buffer(session, jobs), "the worker has lost its directory");

    set_reachable(run, true);
    run.call_ok(worker, Call::Flush);
    assert_eq!(run.list(passer, jobs).unwrap().len(), run.list(worker, jobs).unwrap().len());
    assert_eq!(run.world.session_of(worker), Some(session));
}

#[test]
fn walking_a_path_costs_a_silent_holder_nothing() {
    with_seeds(24, |seed| walk_past_a_silent_holder(seed, None));
}

#[test]
fn killed_program_costs_a_silent_holder_nothing() {
    with_seeds(8, |seed| {
        let mut scene = Scene::new(seed, None, false);
        let (jobs, passer) = cut_off_in_jobs(&mut scene);
        let Cluster { run, random, .. } = &mut scene.cluster;
        let session = run.world.session_of(scene.worker).expect("a session");

        run.world.mount(passer).kill_after = Some(Duration::from_secs(1 + random.below(40)));
        let lookup = Query::Lookup { parent: jobs, name: name("missing") };
        run.world.mount(passer).start_process(async move |kernel| {
            _ = kernel.call(Call::Query(lookup), 1).await;
        });
        run.send(passer, Call::Map);
        run.run_for(45 * SECOND);
        // The mount cannot see that a hidden thread was killed.
        if run.world.mount(passer).kernel().hides_threads() {
            run.world.kill(passer, Death::Killed);
        }

        run.run_for(100 * SECOND);
        assert!(run.namespace().may_buffer(session, jobs), "the worker has lost its directory");
    });
}

/// The listing has the directory's lock shared, so the mount must not ask for that lock.
#[test]
fn waiting_listing_leaves_paths_open() {
    with_seeds(24, |seed| {
        let mut scene = Scene::new(seed, None, false);
        let (jobs, passer) = cut_off_in_jobs(&mut scene);
        let Cluster { run, random, .. } = &mut scene.cluster;
        run.run_for(7 * SECOND);

        run.program(passer, async |kernel| kernel.walk(ROOT, &[name("jobs")]).await).unwrap();
        run.world.mount(passer).start_process(async move |kernel| _ = kernel.list(jobs).await);
        run.send(passer, Call::Map);
        for number in 1..8 {
            run.run_for(SECOND + random.below(SECOND));
            let path = [name("jobs"), name(&format!("run{number}"))];
            run.program(passer, async move |kernel| kernel.walk(ROOT, &path).await).unwrap();
        }
    });
}

/// The worker has listed everything, and removes some of the jobs one after another.
#[test]
fn removing_jobs_takes_no_other_jobs_directory() {
    with_seeds(24, |seed| {
        let mut scene = Scene::new(seed, None, false);
        let (jobs, library) = (scene.make_directory(scene.library, ROOT), scene.library);
        let mut trees = Vec::new();
        for _ in 0..8 {
            let mut tree = vec![scene.make_directory(library, jobs)];
            for _ in 0..scene.cluster.random.below(12) {
                let parent = scene.pick(tree.clone()).unwrap();
                match scene.cluster.random.chance(1, 3) {
                    true => tree.push(scene.make_directory(library, parent)),
                    false => {
                        let text = scene.new_name();
                        scene.cluster.run.create(library, parent, &text, NewKind::File);
                    }
                }
            }
            trees.push(tree);
        }
        for directory in [ROOT, jobs].into_iter().chain(trees.concat()) {
            scene.cluster.run.list(scene.worker, directory).unwrap();
        }

        let (old, kept): (Vec<_>, Vec<_>) =
            trees.into_iter().partition(|_| scene.cluster.random.chance(2, 3));
        for tree in old {
            scene.remove_tree(tree[0]);
            scene.cluster.run.run_for(20 * MILLISECOND);

            let namespace = scene.cluster.run.namespace();
            for directory in kept.concat() {
                let inos = namespace.first_children(directory, 100).into_iter().chain([directory]);
                let taken = Vec::from_iter(inos.filter(|ino| namespace.writer(*ino).is_some()));
                assert_eq!(taken, [], "the worker holds a part of another job");
            }
        }
    });
}
