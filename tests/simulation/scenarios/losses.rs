//! A mount is paused with buffered changes, while another client lists and moves its directories.
//! Its programs then sync and create files, in random order. For each change that turns out lost:
//!
//! - The file's fsync has failed, and so has that of each directory above it, through both a new
//!   descriptor and one that was open.
//! - The next create or rename in its directory has failed.
//!
//! No fsync fails twice, nor does another job's create, and nothing fails in a directory without
//! changes. The job itself cannot publish a damaged result until it has removed that.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{
    NewKind, Op, Query, QueryReply, RenameMode, SetAttributes, WriteAt,
};

use crate::calls::{create, name};
use crate::kernel::Kernel;
use crate::plan::Plan;
use crate::run::Run;
use crate::world::network::{Pid, Speed};
use crate::world::{MILLISECOND, SECOND};

const FILES: usize = 6;
const DATA: &[u8] = b"result";

/// What an acknowledged change has made of a directory entry.
#[derive(Debug)]
struct Change {
    file: InodeId,
    directory: InodeId,
    name: Name,
    /// `None` if the entry was removed.
    size_and_mode: Option<(u64, u16)>,
}

/// A system call that may report a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    SyncFile(InodeId),
    SyncDirectory(InodeId),
    Publish(InodeId),
    /// A create by another job.
    Unrelated(InodeId),
}

impl Probe {
    async fn run(self, kernel: &Kernel, choice: u64) -> Result<(), Status> {
        match self {
            Probe::SyncFile(ino) => kernel.call(Call::Sync { ino }, 1).await.map(drop),
            Probe::SyncDirectory(ino) => {
                kernel.sync_and_close(kernel.open_directory(ino).await?).await
            }
            Probe::Publish(ino) if choice.is_multiple_of(3) => {
                let (old, new) = (name("old"), name("new"));
                kernel.rename(ino, &old, ino, &new, RenameMode::Exchange).await.map(drop)
            }
            Probe::Publish(ino) | Probe::Unrelated(ino) => {
                let user = u32::from(self == Probe::Unrelated(ino));
                let marker = create(ino, &choice.to_string(), NewKind::File, user);
                kernel.call(marker, choice).await.map(drop)
            }
        }
    }
}

struct Scene {
    run: Run,
    random: Random,
    worker: Pid,
    other: Pid,
}

impl Scene {
    fn new(seed: u64) -> Scene {
        let speed = Speed { latency_ns: 100_000, jitter_ns: 100_000, ns_per_byte: 1 };
        let (nodes, zones) = (vec![256 << 20; 3], vec![""; 3]);
        let plan = Plan::basic(seed).without_faults();
        let plan = Plan { nodes, zones, clients: 1, mounts: true, older_nodes: 0, speed, ..plan };
        let mut run = Run::new(plan, None);
        run.form();

        run.world.writeback = true;
        run.world.revoke_after = Some(Duration::from_secs(4));
        let worker = run.start_client(0);
        (run.world.caches, run.world.writeback) = (false, false);
        let other = run.start_client(1);
        run.run_for(2 * SECOND);
        Scene { run, random: Random::new(seed), worker, other }
    }

    /// Runs a program on the worker's machine.
    fn program<T: 'static>(&mut self, work: impl AsyncFnOnce(&Kernel) -> T + 'static) -> T {
        self.run.program(self.worker, work)
    }

    fn make(&mut self, parent: InodeId, text: &str, kind: NewKind) -> InodeId {
        let name = name(text);
        self.program(async move |kernel| kernel.make(parent, &name, kind).await)
    }

    fn make_directory(&mut self, parent: InodeId, text: &str) -> InodeId {
        let ino = self.make(parent, text, NewKind::Directory);
        self.make(ino, "old", NewKind::File);
        self.make(ino, "new", NewKind::File);
        ino
    }

    fn pick(&mut self, inos: &[InodeId]) -> InodeId {
        inos[self.random.below(inos.len() as u64) as usize]
    }

    fn fails(&mut self, probe: Probe) -> bool {
        let choice = self.random.next();
        let result = self.program(async move |kernel| probe.run(kernel, choice).await);
        result.inspect_err(|status| assert_eq!(status.errno(), libc::EIO, "{probe:?}")).is_err()
    }

    fn is_lost(&mut self, change: &Change) -> bool {
        let lookup = Query::Lookup { parent: change.directory, name: change.name.clone() };
        let found = match self.run.call(self.other, Call::Query(lookup)) {
            Ok(Reply::Query(QueryReply::Attributes(file))) => Some((file.size, file.mode)),
            Err(Status::NotFound) => None,
            other => panic!("{other:?}"),
        };
        found != change.size_and_mode
    }

    fn path_to_root(&self, directory: InodeId) -> Vec<InodeId> {
        let parent = |ino: &InodeId| {
            (*ino != ROOT).then(|| self.run.namespace().attributes(*ino).unwrap().parent)
        };
        std::iter::successors(Some(directory), parent).collect()
    }
}

/// Changes a synced, empty file, or a new one beside it. It may get a name in `target`.
async fn change_file(kernel: &Kernel, mut change: Change, target: InodeId, seed: u64) -> Change {
    let mut random = Random::new(seed);
    let parent = change.directory;
    if random.chance(1, 4) {
        change.name = name(&format!("{}-sibling", change.name));
        change.file = kernel.make(parent, &change.name, NewKind::File).await;
    }

    let ino = change.file;
    let new_name = name(&format!("{}-moved", change.name));
    match random.below(6) {
        0 => {
            kernel.unlink(parent, &change.name).await.unwrap();
            return Change { size_and_mode: None, ..change };
        }
        1 => {
            let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
            let chmod = Op::SetAttributes { ino, set, required_owner: None };
            kernel.call(Call::Op(chmod), 1).await.unwrap();
            return Change { size_and_mode: Some((0, 0o600)), ..change };
        }
        2 => {
            let mode = RenameMode::Replace;
            kernel.rename(parent, &change.name, target, &new_name, mode).await.unwrap();
            (change.directory, change.name) = (target, new_name);
        }
        3 => {
            kernel.link(ino, target, &new_name).await.unwrap();
            if random.chance(1, 2) {
                (change.directory, change.name) = (target, new_name);
            }
        }
        _ => {}
    }

    let file = kernel.open(ino, libc::O_WRONLY).await.unwrap();
    if random.chance(1, 2) {
        kernel.sync(file).await.unwrap();
    }
    // The first write may be needed to acquire the delegation.
    for bytes in [&DATA[..1], DATA] {
        kernel.write(file, WriteAt::Offset(0), Bytes::from_static(bytes)).await.unwrap();
    }
    kernel.close(file).await.unwrap();
    if random.chance(1, 2) {
        kernel.reclaim(ino);
    }
    Change { size_and_mode: Some((DATA.len() as u64, 0o755)), ..change }
}

/// Returns the number of lost changes.
fn run_round(scene: &mut Scene, round: usize) -> usize {
    let top = scene.make_directory(ROOT, &round.to_string());
    let [a, b, archive, quiet] =
        ["a", "b", "archive", "quiet"].map(|text| scene.make_directory(top, text));
    let [below_a, below_b] = [a, b].map(|parent| scene.make_directory(parent, "below"));
    let busy = [a, below_a, below_b];
    let directories = [ROOT, top, a, b, archive, quiet, below_a, below_b];
    let files: [Change; FILES] = std::array::from_fn(|number| {
        let (directory, text) = (scene.pick(&busy), number.to_string());
        let file = scene.make(directory, &text, NewKind::File);
        Change { file, directory, name: name(&text), size_and_mode: Some((0, 0o755)) }
    });
    assert!(!scene.fails(Probe::SyncDirectory(top)));
    let descriptors = directories
        .map(|ino| scene.program(async move |kernel| kernel.open_directory(ino).await.unwrap()));

    let changes = files.map(|file| {
        let (target, seed) = (scene.pick(&busy), scene.random.next());
        scene.program(async move |kernel| change_file(kernel, file, target, seed).await)
    });
    scene.run.run_for(scene.random.below(300 * MILLISECOND));
    scene.run.world.pause(scene.worker);
    scene.is_lost(&changes[FILES - 1]);
    let listed = scene.pick(&busy);
    scene.run.list(scene.other, listed).unwrap();
    if scene.random.chance(1, 2) {
        let (from_name, to_name, mode) = (name("b"), name("b"), RenameMode::Replace);
        let rename = Op::Rename { from_parent: top, from_name, to_parent: archive, to_name, mode };
        scene.run.call_ok(scene.other, Call::Op(rename));
    }
    scene.run.world.resume(scene.worker);

    // The first probe usually starts before the mount knows of the loss.
    let mut probes = Vec::from(directories.map(Probe::SyncDirectory));
    probes.extend(busy.map(Probe::Publish));
    probes.extend(changes.iter().map(|change| Probe::SyncFile(change.file)));
    probes.sort_by_cached_key(|_| scene.random.next());
    let failed = BTreeSet::from_iter(probes.iter().copied().filter(|probe| scene.fails(*probe)));
    let mut failed_descriptors = BTreeSet::new();
    for (ino, open) in directories.into_iter().zip(descriptors) {
        if scene.program(async move |kernel| kernel.sync_and_close(open).await).is_err() {
            failed_descriptors.insert(ino);
        }
    }

    let lost = Vec::from_iter(changes.iter().filter(|change| scene.is_lost(change)));
    for change in &lost {
        for ino in scene.path_to_root(change.directory) {
            assert!(failed.contains(&Probe::SyncDirectory(ino)), "sync of {ino} hides {change:?}");
            assert!(failed_descriptors.contains(&ino), "a descriptor of {ino} hides {change:?}");
        }
        assert!(failed.contains(&Probe::SyncFile(change.file)), "fsync hides {change:?}");
        assert!(failed.contains(&Probe::Publish(change.directory)), "published {change:?}");
    }
    assert!(!failed.contains(&Probe::SyncDirectory(quiet)) && !failed_descriptors.contains(&quiet));
    for change in lost.iter().filter(|change| change.size_and_mode.is_some()) {
        for ino in [change.directory, top] {
            assert!(scene.fails(Probe::Publish(ino)), "a retry in {ino} published {change:?}");
        }
    }

    probes.retain(|probe| !matches!(probe, Probe::Publish(_)));
    probes.extend(busy.map(Probe::Unrelated));
    for probe in probes.into_iter().chain([Probe::Publish(quiet)]) {
        assert!(!scene.fails(probe), "{probe:?} has nothing to report");
    }
    lost.len()
}

#[test]
fn no_sync_succeeds_for_a_lost_change() {
    crate::with_seeds(12, |seed| {
        let mut scene = Scene::new(seed);
        let mut lost = 0;
        // In some rounds, the mount commits everything before it is paused.
        for round in 0..30 {
            lost += run_round(&mut scene, round);
            if round >= 5 && lost > 0 {
                return;
            }
        }
        panic!("nothing was lost");
    });
}

/// How a job's output is removed before it starts again.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cleanup {
    Tree,
    Files,
    OnAnotherMachine,
}

impl Scene {
    fn succeeds(&mut self, call: Call) -> bool {
        let result = self.program(async move |kernel| kernel.call(call, 1).await);
        result.inspect_err(|status| assert_eq!(status.errno(), libc::EIO)).is_ok()
    }

    /// Leaves `directory` with the file "data", which is empty or missing.
    fn lose_file(&mut self, directory: InodeId, is_missing: bool) -> InodeId {
        assert!(!self.fails(Probe::SyncDirectory(directory)));
        let file = self.program(async move |kernel| {
            let ino = kernel.make(directory, &name("data"), NewKind::File).await;
            let file = kernel.open(ino, libc::O_WRONLY).await.unwrap();
            if !is_missing {
                kernel.sync(file).await.unwrap();
            }
            kernel.write(file, WriteAt::Offset(0), DATA.into()).await.unwrap();
            kernel.close(file).await.unwrap();
            [ino, directory].into_iter().for_each(|ino| kernel.reclaim(ino));
            ino
        });

        self.run.world.pause(self.worker);
        let size_and_mode = Some((DATA.len() as u64, 0o755));
        assert!(self.is_lost(&Change { file, directory, name: name("data"), size_and_mode }));
        self.run.world.resume(self.worker);
        self.run.run_for(2 * SECOND);
        file
    }
}

fn rename(from_parent: InodeId, from: &str, to_parent: InodeId, to: &str) -> Call {
    let (from_name, to_name, mode) = (name(from), name(to), RenameMode::Replace);
    Call::Op(Op::Rename { from_parent, from_name, to_parent, to_name, mode })
}

#[test]
fn a_damaged_result_is_not_published_until_it_is_removed() {
    crate::with_seeds(6, |seed| {
        let cleanup = [Cleanup::Tree, Cleanup::Files, Cleanup::OnAnotherMachine][seed as usize % 3];
        let is_missing = seed % 2 == 1;
        let scene = &mut Scene::new(seed);
        let [jobs, done] = ["jobs", "done"].map(|text| scene.make_directory(ROOT, text));
        let table = scene.make_directory(jobs, "table");
        let part = scene.make_directory(table, "part");
        let file = scene.lose_file(part, is_missing);

        // Other jobs get at most one error, which does not help the damaged one.
        let sibling = scene.make_directory(jobs, "sibling");
        assert!(!scene.fails(Probe::Publish(sibling)));
        assert!(scene.succeeds(rename(jobs, "sibling", jobs, "finished")));
        assert_eq!([jobs; 2].map(|ino| scene.fails(Probe::Unrelated(ino))), [true, false]);

        for _ in 0..3 {
            scene.fails(Probe::SyncDirectory(table));
            assert!(scene.fails(Probe::Publish(table)) && scene.fails(Probe::Publish(jobs)));
            assert!(!scene.succeeds(rename(jobs, "table", done, "table")));
            assert!(!scene.succeeds(create(done, "table", NewKind::Directory, 0)), "a copy");
            assert!(!scene.succeeds(rename(table, "part", done, "part")));
            if !is_missing {
                assert!(!scene.succeeds(rename(part, "data", done, "old")));
                assert!(
                    scene.program(async move |it| it.open(file, libc::O_RDONLY).await.is_err())
                );
            }
        }

        let mut remove = |op| match cleanup {
            Cleanup::OnAnotherMachine => _ = scene.run.call_ok(scene.other, Call::Op(op)),
            _ => assert!(scene.succeeds(Call::Op(op))),
        };
        for text in ["data", "old", "new"].into_iter().skip(is_missing.into()) {
            remove(Op::Unlink { parent: part, name: name(text) });
        }
        if cleanup != Cleanup::Files {
            remove(Op::Rmdir { parent: table, name: name("part") });
        }
        assert!(!scene.fails(Probe::Publish(table)) && !scene.fails(Probe::Publish(jobs)));
        assert!(scene.succeeds(rename(jobs, "table", done, "table")));
    });
}
