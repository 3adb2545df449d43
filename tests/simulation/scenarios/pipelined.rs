//! A rename or `rmdir` is sent right behind the change that it depends on, and the cluster refuses
//! it unless that change was applied. Here requests are lost and reordered, while mounts share a
//! directory.
//!
//! 1. A new name never has incomplete data, in any state of the cluster's namespace.
//! 2. A rename is executed once. If it succeeds, the cluster or a write delegation has it.
//! 3. An `rmdir` returns `ENOTEMPTY` only if the directory has entries.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, Cookie, FileKind, InodeId, Name, ROOT, Timestamp};
use dfs_proto::wire::namespace::{
    NewKind, Query, QueryReply, RenameMode, SetAttributes, SetTime, WriteAt,
};

use super::busy_directories::cluster::Cluster;
use crate::calls::{name, write};
use crate::kernel::{Kernel, OpenFile};
use crate::plan::Fault;
use crate::run::coverage::Coverage;
use crate::with_seeds;
use crate::world::network::Pid;
use crate::world::{Death, MILLISECOND, SECOND};

const MOUNTS: usize = 3;
/// Each crash starts new threads, so crashes end after this many.
const THREADS_MAX: usize = 14;
const FILES_PER_THREAD: usize = 14;

/// What happens besides the faults that calls do not notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    FullCluster,
    Crashes,
    /// Mounts are stopped or disconnected until they lose their sessions.
    Revocations,
}

/// A file as it was when its rename began.
struct Finished {
    bytes: Bytes,
    mode: u16,
    mtime: Option<Timestamp>,
}

/// A rename that has returned successfully.
struct Receipt {
    client: usize,
    ino: InodeId,
    began: u64,
}

#[derive(Default)]
struct Model {
    now: u64,
    finished: BTreeMap<InodeId, Finished>,
    /// The names to which files are renamed.
    targets: BTreeSet<Name>,
    /// The client on which a rename has just begun.
    renamer: Option<usize>,
    /// Not checked yet.
    receipts: Vec<Receipt>,
    coverage: Coverage,
}

/// A thread that writes files under a temporary name, and renames them.
struct Publisher {
    kernel: Kernel,
    random: Random,
    model: Rc<RefCell<Model>>,
    trouble: Trouble,
    client: usize,
    directory: InodeId,
    /// Each file has this name at first, so a rename that is executed again publishes the next one.
    temporary: Name,
    /// The target that no other thread uses.
    own: Name,
    /// The file that it last renamed there, unless that may have been undone.
    latest: Option<InodeId>,
}

impl Publisher {
    async fn run(&mut self) {
        self.kernel.walk(ROOT, &[name("shared")]).await.expect("a walk");
        for _ in 0..FILES_PER_THREAD {
            let result = self.publish().await;
            let outcome = result.map_or_else(|status| format!("{status:?}"), |()| "Ok".into());
            self.model.borrow_mut().coverage.count("files", outcome);

            let Err(status) = result else { continue };
            let is_expected = match self.trouble {
                Trouble::FullCluster => status == Status::NoSpace,
                // The file's creation may have been lost too, or the previous file's rename.
                Trouble::Revocations => {
                    [libc::EIO, libc::ENOENT, libc::ESTALE, libc::EEXIST].contains(&status.errno())
                }
                Trouble::None | Trouble::Crashes => false,
            };
            assert!(is_expected, "publishing {} returned {status:?}", self.temporary);
            self.latest = None;
            self.remove_temporary().await;
        }
    }

    async fn remove_temporary(&self) {
        while let Err(status) = self.kernel.unlink(self.directory, &self.temporary).await {
            if status == Status::NotFound {
                return;
            }
            assert_eq!(self.trouble, Trouble::Revocations, "an unlink returned {status:?}");
            self.kernel.sleep(Duration::from_millis(100)).await;
        }
    }

    async fn publish(&mut self) -> Result<(), Status> {
        let file = self.kernel.create_file(self.directory, &self.temporary).await?;
        let filled = self.fill(file).await;
        if filled.is_ok() && self.random.chance(1, 4) {
            let renamed = self.rename(file.ino).await;
            return renamed.and(self.kernel.close(file).await);
        }

        filled.and(self.kernel.close(file).await)?;
        self.rename(file.ino).await
    }

    async fn fill(&mut self, file: OpenFile) -> Result<(), Status> {
        let length_max = match self.random.below(24) {
            0 => 3 << 20,
            1..=5 => 200_000,
            6..=11 => 20_000,
            12..=21 => 1000,
            _ => 1,
        };
        let length = 1 + self.random.below(length_max) as usize;
        let bytes = Bytes::from(self.random.bytes(length));

        let step = length.div_ceil(1 + self.random.below(3) as usize);
        for start in (0..length).step_by(step) {
            let part = bytes.slice(start..length.min(start + step));
            self.kernel.write(file, WriteAt::Offset(start as u64), part).await?;
            // An earlier commit may then be in flight during the rename.
            if self.random.chance(1, 10) {
                self.kernel.sleep(Duration::from_millis(self.random.below(1500))).await;
            }
        }

        let mode = self.random.chance(1, 4).then_some(0o444);
        let mtime = self.random.chance(1, 4).then_some(Timestamp { seconds: 7, nanos: 0 });
        let chmod = SetAttributes { mode, ..SetAttributes::default() };
        let utime = SetAttributes { mtime: mtime.map(SetTime::At), ..SetAttributes::default() };
        for set in [chmod, utime].into_iter().filter(|set| *set != SetAttributes::default()) {
            self.kernel.setattr(file.ino, set).await?;
        }

        let finished = Finished { bytes, mode: mode.unwrap_or(0o644), mtime };
        self.model.borrow_mut().finished.insert(file.ino, finished);
        Ok(())
    }

    async fn rename(&mut self, ino: InodeId) -> Result<(), Status> {
        let (kernel, directory) = (&self.kernel, self.directory);
        let is_own = self.random.chance(2, 3);
        let target = if is_own { self.own.clone() } else { name("latest") };
        let exchanges = is_own && self.latest.is_some() && self.random.chance(1, 4);
        let mode = if exchanges { RenameMode::Exchange } else { RenameMode::Replace };
        self.model.borrow_mut().targets.insert(target.clone());

        let began = self.model.borrow().now;
        self.model.borrow_mut().renamer = Some(self.client);
        let result = kernel.rename(directory, &self.temporary, directory, &target, mode).await;
        let is_lost = result.as_ref().is_err_and(|status| status.errno() == libc::EIO);
        self.model.borrow_mut().coverage.count("renames that reported a loss", is_lost);
        result?;
        if !is_own {
            return Ok(());
        }
        self.model.borrow_mut().receipts.push(Receipt { client: self.client, ino, began });

        let previous = self.latest.replace(ino);
        if self.trouble != Trouble::Revocations && self.random.chance(1, 2) {
            let left = kernel.open_path(directory, &self.temporary).await?;
            let found = kernel.open_path(directory, &target).await?;
            let expected = (previous.filter(|_| exchanges), Some(ino));
            assert_eq!((left, found), expected, "a rename was not executed exactly once");
        }
        if exchanges {
            self.remove_temporary().await;
        }
        Ok(())
    }
}

struct Scene {
    cluster: Cluster,
    model: Rc<RefCell<Model>>,
    trouble: Trouble,
    mounts: Vec<Pid>,
    /// A client without a cache.
    auditor: Pid,
    directory: InodeId,
    next_fault: u64,
    applied: u64,
    /// The files that the cluster has had under their new names.
    published: BTreeSet<InodeId>,
    /// When each mount last had the directory's write delegation.
    delegated_at: [u64; MOUNTS],
    threads: usize,
}

impl Scene {
    fn new(seed: u64, bug: Option<InjectedBug>, trouble: Trouble) -> Scene {
        let level = if seed % 11 == 10 { Level::OLDEST } else { Level::OWN };
        let memory = if trouble == Trouble::FullCluster { 16 << 20 } else { 256 << 20 };
        let mut cluster = Cluster::new(seed, bug, level, memory);
        if seed % 5 == 4 {
            cluster.run.world.older_clients.insert(cluster.run.plan.client_host(0), Level::OLDEST);
        }
        if matches!(trouble, Trouble::Crashes | Trouble::Revocations) {
            cluster.run.world.revoke_after = Some(Duration::from_secs(4));
        }
        let mounts = Vec::from_iter((0..MOUNTS).map(|client| cluster.start_mount(client)));

        let run = &mut cluster.run;
        (run.world.caches, run.world.op_timeout) = (false, Some(Duration::from_secs(120)));
        let auditor = run.start_client(MOUNTS);
        run.world.op_timeout = None;
        let directory = run.create(auditor, ROOT, "shared", NewKind::Directory);
        run.run_for(2 * SECOND);

        Scene {
            cluster,
            model: Rc::default(),
            trouble,
            mounts,
            auditor,
            directory,
            next_fault: u64::MAX,
            applied: 0,
            published: BTreeSet::new(),
            delegated_at: [0; MOUNTS],
            threads: 0,
        }
    }

    /// Leaves less free space than the threads need.
    fn fill_cluster(&mut self) {
        let Cluster { run, random, .. } = &mut self.cluster;
        let free = 200_000 + random.below(3 << 20);
        for number in 0.. {
            let ino = run.create(self.auditor, ROOT, &number.to_string(), NewKind::File);
            let is_full = run.namespace().spare_for_new() < free;
            if is_full || run.call(self.auditor, write(ino, &random.bytes(1 << 18).into())).is_err()
            {
                return;
            }
        }
    }

    fn begin_faults(&mut self) {
        let Cluster { run, random, .. } = &mut self.cluster;
        run.world.stray_changes_percent = [3, 10, 25][random.below(3) as usize];
        self.next_fault = run.world.now + random.below(SECOND);
    }

    fn start_publishers(&mut self, client: usize) {
        // Another thread could take the error that reports a lost file.
        let count = if self.trouble == Trouble::Revocations { 1 } else { 2 };
        for _ in 0..count {
            self.threads += 1;
            let (temporary, own) = (format!("{}.tmp", self.threads), self.threads.to_string());
            let (model, random) = (self.model.clone(), self.cluster.random.fork());
            let Scene { trouble, directory, .. } = *self;
            self.cluster.spawn(self.mounts[client], async move |kernel| {
                let (temporary, own, latest) = (name(&temporary), name(&own), None);
                Publisher {
                    kernel,
                    random,
                    model,
                    trouble,
                    client,
                    directory,
                    temporary,
                    own,
                    latest,
                }
                .run()
                .await
            });
        }
    }

    /// Starts a fault, if one is due. A mount is lost only during one of its renames.
    fn disturb(&mut self) {
        let renamer = self.model.borrow_mut().renamer.take();
        let loses_mounts = matches!(self.trouble, Trouble::Crashes | Trouble::Revocations);
        let lacks_victim = loses_mounts && renamer.is_none();
        if self.cluster.now() < self.next_fault || lacks_victim {
            return;
        }

        let Cluster { run, random, .. } = &mut self.cluster;
        self.next_fault = run.world.now + random.below(5 * SECOND);
        let client = renamer.unwrap_or_default();
        let host = run.plan.client_host(client);

        match self.trouble {
            Trouble::Crashes if self.threads < THREADS_MAX => {
                let death = [Death::Killed, Death::PowerLoss][random.below(2) as usize];
                self.let_rename_proceed();
                self.cluster.kill_mount(self.mounts[client], death);
                self.mounts[client] = self.cluster.start_mount(client);
                self.start_publishers(client);
            }
            Trouble::Revocations if random.chance(1, 2) => {
                let length = 7 * SECOND + random.below(3 * SECOND);
                self.next_fault += length;
                self.let_rename_proceed();
                let Cluster { run, random, .. } = &mut self.cluster;
                run.begin(match random.chance(1, 2) {
                    true => Fault::Pause { host, length },
                    false => {
                        Fault::Partition { from: vec![host], to: vec![0, 1, 2], both: true, length }
                    }
                });
                // A listing needs the delegations on all files.
                let list =
                    Query::ReadDirectory { ino: self.directory, after: Cookie(0), limit: 99 };
                run.send(self.auditor, Call::Query(list));
                for number in 1..=self.threads {
                    let (parent, name) = (self.directory, name(&format!("{number}.tmp")));
                    run.send(self.auditor, Call::Query(Query::Lookup { parent, name }));
                }
            }
            // With the short `revoke_after`, a pause or partition would be a revocation.
            Trouble::Crashes if self.cluster.now() < self.cluster.next_failover => {}
            Trouble::Crashes => self.cluster.fail_over(),
            _ => self.cluster.disturb(&self.mounts),
        }
    }

    /// Runs until all threads have ended.
    fn join(&mut self) {
        while self.cluster.has_threads() {
            self.disturb();
            self.step();
        }
    }

    /// Runs a few events, so that a fault can hit any stage of a rename.
    fn let_rename_proceed(&mut self) {
        let events = self.cluster.random.below(64) >> self.cluster.random.below(8);
        (0..events).for_each(|_| self.step());
    }

    fn step(&mut self) {
        self.model.borrow_mut().now = self.cluster.next_event_at();
        self.cluster.step();
        self.check_names();
        self.check_receipts();
    }

    /// Rule 1.
    fn check_names(&mut self) {
        let (namespace, model) = (self.cluster.run.namespace(), self.model.borrow());
        if namespace.applied() <= self.applied {
            return;
        }
        self.applied = namespace.applied();

        for target in &model.targets {
            let Some(ino) = namespace.child(self.directory, target) else { continue };
            let found = namespace.attributes(ino).expect("a name has an inode");
            let is_complete = model.finished.get(&ino).is_some_and(|file| {
                (found.size, found.mode) == (file.bytes.len() as u64, file.mode)
                    && file.mtime.is_none_or(|mtime| mtime == found.mtime)
            });
            assert!(is_complete, "{target} is incomplete at {}: {found:?}", model.now);
            self.published.insert(ino);
        }
    }

    /// Rule 2.
    fn check_receipts(&mut self) {
        let run = &self.cluster.run;
        for (client, mount) in self.mounts.iter().enumerate() {
            let session = run.world.session_of(*mount).expect("a mount has a session");
            if run.namespace().may_buffer(session, self.directory) {
                self.delegated_at[client] = run.world.now;
            }
        }

        for Receipt { client, ino, began } in self.model.borrow_mut().receipts.drain(..) {
            let is_kept = self.published.contains(&ino) || self.delegated_at[client] >= began;
            assert!(is_kept, "the rename of {ino} succeeded without an effect");
        }
    }

    /// Compares the contents of all published files.
    fn audit(&mut self) {
        let (run, model) = (&mut self.cluster.run, self.model.borrow());
        for entry in run.list(self.auditor, self.directory).expect("a listing") {
            if model.targets.contains(&entry.name) {
                let (ino, range) = (entry.attributes.ino, ByteRange { offset: 0, length: 4 << 20 });
                let found = run.call_ok(self.auditor, Call::Read { ino, range });
                let is_complete =
                    matches!(found, Reply::Bytes(it) if it == model.finished[&ino].bytes);
                assert!(is_complete, "{} is incomplete", entry.name);
            }
        }
    }

    fn end_faults(&mut self) {
        (self.cluster.run.world.stray_changes_percent, self.next_fault) = (0, u64::MAX);
    }

    fn into_coverage(self) -> Coverage {
        let mut run = self.cluster.run;
        run.checks.check_all_invariants(&run.world);
        run.coverage.add(self.model.take().coverage);
        for number in 0..run.world.pipelined.sent {
            let is_refused = number < run.world.pipelined.refused;
            run.coverage.count("pipelined operations refused", is_refused);
        }
        run.coverage
    }
}

pub fn publish_files(seed: u64, bug: Option<InjectedBug>) -> Coverage {
    let troubles = [Trouble::None, Trouble::FullCluster, Trouble::Crashes, Trouble::Revocations];
    let mut scene = Scene::new(seed, bug, troubles[seed as usize % 4]);
    if scene.trouble == Trouble::FullCluster {
        scene.fill_cluster();
    }
    if seed % 22 == 10 {
        scene.cluster.upgrade();
    }

    for _ in 0..2 {
        scene.begin_faults();
        (0..MOUNTS).for_each(|client| scene.start_publishers(client));
        scene.join();

        scene.end_faults();
        scene.audit();
    }
    scene.into_coverage()
}

/// Creates a random tree.
async fn plant(kernel: &Kernel, random: &mut Random, parent: InodeId, top: &Name, depth: u32) {
    let directory = kernel.make(parent, top, NewKind::Directory).await;
    for number in 0..random.below(7) {
        let name = name(&number.to_string());
        if depth > 0 && random.chance(1, 2) {
            Box::pin(plant(kernel, random, directory, &name, depth - 1)).await;
            continue;
        }

        let file = kernel.create_file(directory, &name).await.expect("a create");
        kernel.write(file, WriteAt::Offset(0), Bytes::from("data")).await.expect("a write");
        kernel.close(file).await.expect("a close");
    }
}

/// `rm -r`, which sometimes tries `rmdir` before the last entry is gone. Checks rule 3.
async fn remove_tree(kernel: &Kernel, random: &mut Random, parent: InodeId, top: &Name) {
    let directory = kernel.walk(parent, std::slice::from_ref(top)).await.expect("a walk");
    let Ok(Reply::Query(QueryReply::Directory { mut entries, .. })) = kernel.list(directory).await
    else {
        panic!("a listing failed")
    };

    while let Some(entry) = entries.pop() {
        if entries.is_empty() && random.chance(1, 6) {
            assert_eq!(kernel.rmdir(parent, top).await.err(), Some(Status::NotEmpty));
        }
        if entry.attributes.kind == FileKind::Directory {
            Box::pin(remove_tree(kernel, random, directory, &entry.name)).await;
        } else {
            kernel.unlink(directory, &entry.name).await.expect("an unlink");
        }
    }
    kernel.rmdir(parent, top).await.expect("the rmdir of an empty directory");
}

/// Each mount creates a tree in the shared directory, and then removes that of another mount.
pub fn remove_trees(seed: u64, bug: Option<InjectedBug>) -> Coverage {
    let mut scene = Scene::new(seed, bug, Trouble::None);
    for _ in 0..3 {
        for removes in [false, true] {
            for client in 0..MOUNTS {
                let top = name(&((client + usize::from(removes)) % MOUNTS).to_string());
                let mut random = scene.cluster.random.fork();
                scene.cluster.spawn(scene.mounts[client], async move |kernel| {
                    let parent = kernel.walk(ROOT, &[name("shared")]).await.expect("a walk");
                    match removes {
                        true => remove_tree(&kernel, &mut random, parent, &top).await,
                        false => plant(&kernel, &mut random, parent, &top, 2).await,
                    }
                });
            }
            if removes {
                scene.begin_faults();
            }
            scene.join();

            scene.end_faults();
            let pause = [0, 300 * MILLISECOND, 15 * SECOND][scene.cluster.random.below(3) as usize];
            scene.cluster.run.run_for(pause);
        }

        let left = scene.cluster.run.list(scene.auditor, scene.directory).expect("a listing");
        assert!(left.is_empty(), "{left:?} were not removed");
    }
    scene.into_coverage()
}

/// Runs the scenario, in which each of these topics of the coverage must sometimes be true.
fn check(count: u64, scenario: fn(u64, Option<InjectedBug>) -> Coverage, topics: &[&str]) {
    let (mut coverage, mut seeds) = (Coverage::default(), 0);
    with_seeds(count, |seed| {
        coverage.add(scenario(seed, None));
        seeds += 1;
    });

    println!("{coverage}");
    // Fewer seeds may miss a case by chance.
    if seeds >= 8 {
        for topic in topics {
            let share = coverage.percent(topic, true);
            assert!(share > 0.0 && share < 50.0, "{topic}: {share:.0} %");
        }
    }
}

#[test]
fn new_names_have_complete_data() {
    check(96, publish_files, &["pipelined operations refused", "renames that reported a loss"]);
}

#[test]
fn emptied_directories_can_be_removed() {
    check(192, remove_trees, &["pipelined operations refused"]);
}
