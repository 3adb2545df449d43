//! A worker's machine can vanish at any moment, so its mount must not keep finished work to itself.
//!
//! 1. When the rename of a directory returns, the cluster has it, and everything below it.
//! 2. The same holds for `munmap`, and with `durable` for every change of a name.
//! 3. Two seconds after a directory's fsync, the mount blocks nobody beyond its lease. It never
//!    blocks the way to another machine's directory.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_client::environment::Durability;
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::posix::locks::LOCK_DELEGATION_KEY;
use dfs_proto::posix::locks::{LockKind, LockMode};
use dfs_proto::random::Random;
use dfs_proto::types::{ByteRange, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{LockWait, NewKind, Op, Query, RenameMode, WriteAt};

use super::patience::{flock, quiet_plan, stat};
use crate::calls::{create, name, read, rename, write};
use crate::kernel::{Linux, PAGE};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// A lease, and some round trips.
const PAUSE_MAX: u64 = 7 * SECOND;

type Entry = (InodeId, Name);

struct Scene {
    run: Run,
    random: Random,
    worker: Pid,
    other: Pid,
    top: InodeId,
    /// Everything below `top`.
    entries: BTreeMap<Entry, InodeId>,
    /// The sizes of the files, which only grow.
    sizes: BTreeMap<InodeId, u64>,
}

impl Scene {
    fn new(seed: u64, durability: Durability) -> Scene {
        // Slow enough that nothing reaches the leader between a call's return and its check.
        let speed = Speed { latency_ns: 2 * MILLISECOND, jitter_ns: MILLISECOND, ns_per_byte: 1 };
        let mut run = Run::new(Plan { speed, ..quiet_plan(seed) }, None);
        run.form();
        run.run_until(60 * SECOND, "the level", |run| (run.level() < Level::OWN).then(String::new));

        run.world.writeback = true;
        let other = run.start_client(1);
        let (host, nodes) = (run.plan.client_host(0), (0..3).map(|it| run.plan.address(it)));
        run.world.durability_on.insert(host, durability);
        let worker = run.world.start_mount(host, nodes.collect());
        run.run_for(2 * SECOND);

        let top = run.create(other, ROOT, "jobs", NewKind::Directory);
        let (entries, sizes) = Default::default();
        Scene { run, random: Random::new(seed), worker, other, top, entries, sizes }
    }

    /// With or without `buffered`.
    fn either(seed: u64) -> Scene {
        Scene::new(seed, [Durability::Safe, Durability::Buffered][(seed / 2 % 2) as usize])
    }

    fn pick<T: Clone>(&mut self, items: Vec<T>) -> Option<T> {
        items.get(self.random.below(items.len().max(1) as u64) as usize).cloned()
    }

    /// The entries below the directory, at any depth.
    fn below(&self, directory: InodeId) -> Vec<(Entry, InodeId)> {
        let mut found = Vec::new();
        for (entry, &ino) in self.entries.iter().filter(|(entry, _)| entry.0 == directory) {
            found.push((entry.clone(), ino));
            found.extend(self.below(ino));
        }
        found
    }

    /// An unused name that is not in or below `excluded`.
    fn new_entry(&mut self, excluded: InodeId) -> Entry {
        let inside = self.below(excluded);
        let is_eligible = |ino: &InodeId| {
            !self.sizes.contains_key(ino)
                && *ino != excluded
                && inside.iter().all(|(_, other)| other != ino)
        };
        let directories = self.entries.values().copied().filter(is_eligible).chain([self.top]);
        let parent = self.pick(directories.collect()).unwrap();
        (parent, name(&self.random.next().to_string()))
    }

    fn make(&mut self, entry: Entry, kind: NewKind) -> InodeId {
        let (is_file, (parent, name)) = (kind == NewKind::File, entry.clone());
        let ino = self.run.program(self.worker, async move |kernel| {
            kernel.call(stat(parent), 1).await.unwrap();
            kernel.make(parent, &name, kind).await
        });
        self.entries.insert(entry, ino);
        if is_file {
            self.sizes.insert(ino, 0);
        }
        ino
    }

    fn append(&mut self, ino: InodeId, closes: bool) {
        let length = self.pick(vec![10, 3000, 40_000]).unwrap();
        // Through a file handle, the mount does not learn where the file is.
        let find = match self.entry_of(ino).filter(|_| self.random.chance(1, 2)) {
            Some((parent, name)) => Call::Query(Query::Lookup { parent, name }),
            None => stat(ino),
        };

        self.run.program(self.worker, async move |kernel| {
            kernel.call(find, 1).await.unwrap();
            let file = kernel.open(ino, libc::O_WRONLY | libc::O_APPEND).await.unwrap();
            // The first writes may be needed to acquire the delegation.
            for _ in 0..4 {
                kernel.write(file, WriteAt::End, vec![7; length].into()).await.unwrap();
            }
            if closes {
                kernel.close(file).await.unwrap();
            }
        });
        *self.sizes.get_mut(&ino).unwrap() += 4 * length as u64;
    }

    fn rename(&mut self, client: Pid, from: Entry, to: Entry) {
        let ino = self.entries.remove(&from).unwrap();
        self.entries.insert(to.clone(), ino);
        let ((from_parent, from_name), (to_parent, to_name)) = (from, to);
        let mode = RenameMode::Replace;
        let op = Op::Rename { from_parent, from_name, to_parent, to_name, mode };
        self.run.call_ok(client, Call::Op(op));
    }

    /// The other machine looks up the directory's path. Until then, the cluster may not know it.
    fn visit(&mut self, directory: InodeId) {
        if let Some((parent, name)) = self.entry_of(directory) {
            self.visit(parent);
            self.run.call_ok(self.other, Call::Query(Query::Lookup { parent, name }));
        }
    }

    fn entry_of(&self, ino: InodeId) -> Option<Entry> {
        self.entries.iter().find(|(_, it)| **it == ino).map(|(entry, _)| entry.clone())
    }

    /// Makes a random change, and checks rule 1.
    fn step(&mut self, may_leave_open: bool) {
        let existing = self.pick(Vec::from_iter(self.entries.clone()));
        let file = self.pick(self.sizes.keys().copied().collect());
        let closes = !may_leave_open || self.random.chance(3, 4);
        let mut new = self.new_entry(existing.as_ref().map_or(InodeId(0), |(_, ino)| *ino));

        match (self.random.below(20), existing, file) {
            (0..=4, Some((entry, ino)), _) => {
                if self.random.chance(1, 2) {
                    new.0 = entry.0;
                }
                self.rename(self.worker, entry, new.clone());
                if !self.sizes.contains_key(&ino) {
                    self.assert_committed([(new, ino)].into_iter().chain(self.below(ino)));
                }
            }
            (5, Some((entry, _)), _) => {
                self.visit(entry.0);
                self.visit(new.0);
                self.rename(self.other, entry, new);
                self.run.call_ok(self.other, Call::Flush);
            }
            (6, ..) => self.visit(new.0),
            (7, _, Some(ino)) => {
                self.entries.insert(new.clone(), ino);
                let (parent, name) = new;
                self.run.call_ok(self.worker, Call::Op(Op::Link { ino, parent, name }));
            }
            (8, ..) => {
                let pause = self.pick(vec![300 * MILLISECOND, 3 * SECOND]).unwrap();
                self.run.run_for(pause);
            }
            (9..=12, _, Some(ino)) => self.append(ino, closes),
            (13..=15, ..) => {
                let ino = self.make(new, NewKind::File);
                self.append(ino, closes);
            }
            _ => _ = self.make(new, NewKind::Directory),
        }
    }

    #[track_caller]
    fn assert_committed(&self, entries: impl IntoIterator<Item = (Entry, InodeId)>) {
        let namespace = self.run.namespace();
        for ((parent, name), ino) in entries {
            assert_eq!(namespace.child(parent, &name), Some(ino), "the cluster lacks {name}");
            if let Some(size) = self.sizes.get(&ino) {
                assert_eq!(namespace.attributes(ino).unwrap().size, *size, "{ino} is incomplete");
            }
        }
    }

    /// Removes the worker's machine, and checks that no call of the other one waits for long.
    fn vanish_before(&mut self, calls: impl IntoIterator<Item = Call>) {
        self.run.world.kill(self.worker, Death::PowerLoss);
        for call in calls {
            let began = self.run.world.now;
            self.run.call_ok(self.other, call.clone());
            assert!(self.run.world.now - began < PAUSE_MAX, "{call:?} was blocked");
        }
    }

    /// Lookups, which need both the directory and the inode.
    fn lookups_below(&self, directory: InodeId) -> Vec<Call> {
        let lookup = |((parent, name), _)| Call::Query(Query::Lookup { parent, name });
        self.below(directory).into_iter().map(lookup).collect()
    }
}

#[test]
fn renaming_a_directory_commits_it() {
    with_seeds(24, |seed| {
        let mut scene = Scene::either(seed);
        (0..150).for_each(|_| scene.step(true));
    });
}

#[test]
fn committed_task_is_complete_and_free_for_others() {
    with_seeds(8, |seed| {
        let mut scene = Scene::either(seed);
        let attempt = scene.make((ROOT, name("attempt")), NewKind::Directory);
        let part = scene.make((attempt, name("part")), NewKind::Directory);
        let [written, mapped] = ["a", "b"].map(|it| scene.make((part, name(it)), NewKind::File));
        if seed % 2 == 1 {
            scene.visit(attempt);
        }
        scene.append(written, true);
        scene.run.program(scene.worker, async move |kernel| {
            kernel.call(stat(mapped), 1).await.unwrap();
            let file = kernel.open(mapped, libc::O_RDWR).await.unwrap();
            kernel.write(file, WriteAt::Offset(0), Bytes::from("old")).await.unwrap();
            kernel.store(kernel.map(file).await.unwrap(), 0, b"new").await.unwrap();
            kernel.leave_open(file);
        });

        scene.rename(scene.worker, (ROOT, name("attempt")), (scene.top, name("task")));
        scene.run.run_for(20 * MILLISECOND);

        scene.entries.retain(|_, ino| *ino != mapped);
        scene.vanish_before(scene.lookups_below(scene.top));
        scene.assert_committed(scene.below(scene.top));
        assert_eq!(read(&mut scene.run, scene.other, mapped), "new");
    });
}

#[test]
fn durable_mount_keeps_nothing_to_itself() {
    with_seeds(8, |seed| {
        let mut scene = Scene::new(seed, Durability::Durable);
        for _ in 0..60 {
            scene.step(false);
            scene.assert_committed(scene.below(scene.top));
        }

        // Linux releases a file only after `close` has returned.
        scene.run.run_for(100 * MILLISECOND);
        scene.vanish_before(scene.lookups_below(scene.top));
    });
}

#[test]
fn stores_after_the_last_close_are_committed() {
    with_seeds(6, |seed| {
        let mut scene =
            Scene::new(seed, [Durability::Safe, Durability::Durable][seed as usize % 2]);
        scene.run.world.mount(scene.worker).set_linux(Linux::V6_18);
        let ino = scene.make((scene.top, name("output")), NewKind::File);

        // Each page that is stored into needs a writeback of its own.
        let size = [1, 10, 1000][seed as usize % 3] * 2 * PAGE;
        let offsets = move || (0..size).step_by(2 * PAGE as usize);
        let mapping = scene.run.program(scene.worker, async move |kernel| {
            let file = kernel.open(ino, libc::O_RDWR).await.unwrap();
            // The first writes may be needed to acquire the delegation.
            for _ in 0..4 {
                kernel
                    .write(file, WriteAt::Offset(0), vec![1; size as usize].into())
                    .await
                    .unwrap();
            }
            let mapping = kernel.map(file).await.unwrap();
            kernel.flush(file).await.unwrap();

            for at in offsets() {
                kernel.store(mapping, at, &[2]).await.unwrap();
            }
            mapping
        });

        scene.run.program(scene.worker, async move |kernel| kernel.unmap(mapping).await);
        scene.run.world.kill(scene.worker, Death::PowerLoss);

        scene.run.run_for(100 * SECOND);
        let mut expected = vec![1; size as usize];
        offsets().for_each(|at| expected[at as usize] = 2);
        let read = Call::Read { ino, range: ByteRange { offset: 0, length: size } };
        assert!(matches!(scene.run.call_ok(scene.other, read), Reply::Bytes(it) if it == expected));
    });
}

#[test]
fn synced_mount_blocks_nobody() {
    with_seeds(12, |seed| {
        let mut scene = Scene::either(seed);
        for _ in 0..10 {
            let entry = scene.new_entry(InodeId(0));
            let directory = scene.make(entry, NewKind::Directory);
            let file = scene.make((directory, name("log")), NewKind::File);
            let closes = scene.random.chance(1, 2);
            scene.append(file, closes);
            scene.run.run_for(scene.random.below(200 * MILLISECOND));
        }

        let top = scene.top;
        scene.run.program(scene.worker, async move |kernel| {
            kernel.call(stat(top), 1).await.unwrap();
            kernel.sync_and_close(kernel.open_directory(top).await.unwrap()).await.unwrap()
        });
        scene.run.run_for(2 * SECOND);

        let session = scene.run.world.session_of(scene.worker).unwrap();
        assert_eq!(scene.run.namespace().reserved(session), 0, "it would block a full cluster");
        scene.vanish_before(scene.lookups_below(top));
    });
}

#[test]
fn idle_open_file_blocks_nobody() {
    let mut scene = Scene::either(1);
    let log = scene.make((scene.top, name("log")), NewKind::File);
    scene.append(log, false);
    scene.run.call_ok(scene.worker, Call::Sync { ino: log });

    scene.run.run_for(15 * SECOND);
    scene.vanish_before(scene.lookups_below(scene.top));
}

#[test]
fn reader_that_has_finished_blocks_no_writer() {
    for syncs in [true, false] {
        let mut scene = Scene::either(1);
        let (run, worker) = (&mut scene.run, scene.worker);
        let ino = run.create(scene.other, scene.top, "database", NewKind::File);
        run.run_for(15 * SECOND);
        run.program(worker, async move |kernel| {
            kernel.call(stat(ino), 1).await.unwrap();
            let file = kernel.open(ino, libc::O_RDONLY).await.unwrap();
            for mode in [Some(LockMode::Shared), None].repeat(10) {
                let Call::Lock { lock, .. } = flock(ino, mode, LockWait::Always) else { panic!() };
                kernel.set_lock(file, lock).await.unwrap();
            }
            kernel.close(file).await.unwrap();
        });
        let client = run.world.mount(worker).client();
        assert!(client.holds_lock(ino, LockKind::Flock, LOCK_DELEGATION_KEY));

        if syncs {
            run.program(worker, async move |kernel| {
                kernel.sync_and_close(kernel.open_directory(ROOT).await.unwrap()).await.unwrap()
            });
        }
        run.run_for(if syncs { 2 * SECOND } else { 12 * SECOND });

        let writer = scene.other;
        scene.run.call_ok(writer, Call::Open { ino });
        scene.vanish_before([flock(ino, Some(LockMode::Exclusive), LockWait::Always)]);
    }
}

#[test]
fn way_to_another_machines_directory_stays_open() {
    with_seeds(24, |seed| {
        let mut scene = Scene::either(seed);
        let (worker, other, jobs) = (scene.worker, scene.other, scene.top);
        let creator = scene.pick(vec![worker, other]).unwrap();
        let team = scene.run.create(creator, jobs, "team", NewKind::Directory);
        let own = scene.run.create(creator, team, "own", NewKind::Directory);
        let path = [(ROOT, "jobs"), (jobs, "team"), (team, "own"), (own, "input")]
            .map(|(parent, text)| Call::Query(Query::Lookup { parent, name: name(text) }));
        scene.run.create(creator, own, "input", NewKind::File);
        path.iter().for_each(|lookup| _ = scene.run.call_ok(other, lookup.clone()));

        if scene.random.chance(1, 2) {
            let (death, restart_after) = (Death::Killed, SECOND);
            scene.run.begin(Fault::Crash { host: LEADER, death, restart_after });
        }
        let pause = scene.pick(vec![0, SECOND, 20 * SECOND]).unwrap();
        scene.run.run_for(pause);

        // The worker vanishes in the middle of its changes.
        for number in 0..10 + scene.random.below(30) {
            let (parent, text) = (scene.pick(vec![jobs, team]).unwrap(), number.to_string());
            if scene.random.chance(1, 3) {
                scene.run.call_ok(worker, create(parent, &text, NewKind::Directory, 0));
            } else {
                let ino = scene.run.create(worker, parent, &text, NewKind::File);
                scene.run.call_ok(worker, write(ino, &Bytes::from("7")));
                scene.run.call_ok(worker, rename(parent, name(&text), name("latest")));
            }
        }
        // Mounts look up each name, and libraries the whole path.
        let names = ["jobs", "team", "own", "input"].map(name).into();
        let resolve = Call::Query(Query::Resolve { path: names });
        let calls = if scene.run.world.caches { path.into() } else { vec![resolve] };
        scene.vanish_before(calls);
    });
}

#[test]
fn removing_old_jobs_keeps_their_parent_open() {
    with_seeds(4, |seed| {
        let mut scene = Scene::either(seed);
        let (run, worker, other, jobs) = (&mut scene.run, scene.worker, scene.other, scene.top);
        let texts = || (0..10).map(|number| number.to_string());
        run.create(other, jobs, "own", NewKind::Directory);
        let old =
            Vec::from_iter(texts().map(|it| run.create(other, jobs, &it, NewKind::Directory)));
        for &directory in &old {
            texts().for_each(|text| _ = run.create(other, directory, &text, NewKind::File));
        }
        run.run_for(15 * SECOND);

        for (text, parent) in texts().zip(old) {
            for file in texts() {
                run.call_ok(worker, Call::Op(Op::Unlink { parent, name: name(&file) }));
            }
            run.call_ok(worker, Call::Op(Op::Rmdir { parent: jobs, name: name(&text) }));
        }
        texts().for_each(|text| _ = run.create(worker, jobs, &text, NewKind::Directory));

        scene.vanish_before([Call::Query(Query::Lookup { parent: jobs, name: name("own") })]);
    });
}
