//! A mount is paused with buffered changes, while another client lists and moves its directories.
//! Its programs then sync and create files, in random order. For each change that turns out lost:
//!
//! - The file's fsync has failed, and so has its read-only open.
//! - Each directory above it has failed an fsync, through both a new descriptor and one that was
//!   open, and a create, link or rename. The root is exempt from the latter.
//!
//! After that, the errors end: nothing fails twice, and nothing fails in a directory without
//! changes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::environment::Durability;
use dfs_client::{Call, Reply};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{
    NewKind, Op, Query, QueryReply, RenameMode, SetAttributes, WriteAt,
};

use super::page_cache::jobs::locked;
use crate::calls::{create, name, write};
use crate::kernel::{Kernel, Linux};
use crate::plan::Plan;
use crate::run::Run;
use crate::world::network::{Pid, Speed};
use crate::world::{MILLISECOND, SECOND};

const FILES: usize = 6;
const DATA: &[u8] = b"result";
/// The choice with which [`Kernel::call`] opens and closes the file.
const NEW_DESCRIPTOR: u64 = 2;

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
    Read(InodeId),
    /// A create, link or rename in the directory.
    Publish(InodeId),
}

impl Probe {
    async fn run(self, kernel: &Kernel, choice: u64) -> Result<(), Status> {
        match self {
            Probe::SyncFile(ino) => kernel.call(Call::Sync { ino }, 1).await.map(drop),
            Probe::SyncDirectory(ino) => {
                kernel.sync_and_close(kernel.open_directory(ino).await?).await
            }
            Probe::Read(ino) => {
                let range = ByteRange { offset: 0, length: 1 };
                match kernel.call(Call::Read { ino, range }, NEW_DESCRIPTOR).await {
                    // Its creation was lost.
                    Err(Status::Stale | Status::NotFound) => Ok(()),
                    result => result.map(drop),
                }
            }
            Probe::Publish(ino) => {
                let (old, new, marker) = (name("old"), name("new"), choice.to_string());
                match choice % 4 {
                    0 => kernel.rename(ino, &old, ino, &new, RenameMode::Exchange).await,
                    1 => {
                        let file = kernel.open_path(ino, &old).await?.expect("it was synced");
                        kernel.link(file, ino, &name(&marker)).await
                    }
                    2 => kernel.call(create(ino, &marker, NewKind::Directory, 0), 1).await,
                    _ => kernel.call(create(ino, &marker, NewKind::File, 0), choice / 4).await,
                }
                .map(drop)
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

        (run.world.writeback, run.world.durability) = (true, Durability::Buffered);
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
    probes.extend([top, a, b, archive, quiet, below_a, below_b].map(Probe::Publish));
    probes.extend(changes.iter().flat_map(|it| [Probe::SyncFile(it.file), Probe::Read(it.file)]));
    probes.sort_by_cached_key(|_| scene.random.next());
    let (mut failed, mut interrupted) = (BTreeSet::new(), None);
    for &probe in &probes {
        let session = scene.run.world.session_of(scene.worker);
        if scene.fails(probe) {
            failed.insert(probe);
        }
        if scene.run.world.session_of(scene.worker) != session {
            interrupted = Some(probe);
        }
    }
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
            let has_refused = failed.contains(&Probe::Publish(ino));
            assert!(has_refused || ino == ROOT, "{ino} publishes {change:?}");
        }
        assert!(failed.contains(&Probe::SyncFile(change.file)), "fsync hides {change:?}");
        let exists = scene.run.namespace().attributes(change.file).is_ok();
        assert!(failed.contains(&Probe::Read(change.file)) || !exists, "open hides {change:?}");
    }

    assert!(!failed.contains(&Probe::SyncDirectory(quiet)) && !failed_descriptors.contains(&quiet));
    // A change that is in progress when the session ends fails wherever it is.
    assert!(!failed.contains(&Probe::Publish(quiet)) || interrupted == Some(Probe::Publish(quiet)));
    for probe in probes {
        assert!(!scene.fails(probe), "{probe:?} has nothing to report");
    }
    scene.make_directory(ROOT, &format!("{round}-next"));
    lost.len()
}

#[test]
fn every_loss_is_reported_and_the_errors_end() {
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
fn moving_a_result_fails_once_at_each_level() {
    crate::with_seeds(4, |seed| {
        let is_missing = seed % 2 == 1;
        let scene = &mut Scene::new(seed);
        let [jobs, done] = ["jobs", "done"].map(|text| scene.make_directory(ROOT, text));
        let table = scene.make_directory(jobs, "table");
        let part = scene.make_directory(table, "part");
        let file = scene.lose_file(part, is_missing);

        // Another program takes the error of the parent, but not that of the result.
        assert_eq!([jobs; 2].map(|ino| scene.fails(Probe::Publish(ino))), [true, false]);
        let attempts = [(); 2].map(|()| scene.succeeds(rename(jobs, "table", done, "table")));
        assert_eq!(attempts, [false, true]);
        assert!(!scene.fails(Probe::Publish(table)) && !scene.fails(Probe::Publish(done)));

        // `shutil.move` copies a file that it cannot rename.
        if !is_missing {
            assert!(!scene.succeeds(rename(part, "data", done, "data")));
            assert_eq!([file; 2].map(|ino| scene.fails(Probe::Read(ino))), [true, false]);
        }
        assert_eq!([done; 2].map(|ino| scene.fails(Probe::SyncDirectory(ino))), [true, false]);
    });
}

/// To write back a file's stores before an unlock, the mount itself opens it read-only.
#[test]
fn the_mount_does_not_take_its_own_report() {
    let scene = &mut Scene::new(1);
    scene.run.world.mount(scene.worker).set_linux(Linux::V6_18);
    let directory = scene.make_directory(ROOT, "job");
    let ino = scene.lose_file(directory, false);
    scene.run.call_ok(scene.other, write(ino, &DATA.into()));
    scene.run.call_ok(scene.other, Call::Open { ino });

    scene.program(async move |kernel| {
        kernel
            .call(Call::Query(Query::Lookup { parent: directory, name: name("data") }), 1)
            .await
            .unwrap();
        let file = kernel.open(ino, libc::O_RDWR).await.unwrap();
        let mapping = kernel.map(file).await.unwrap();
        for _ in 0..5 {
            locked(kernel, file, kernel.load(mapping, 0..1)).await.unwrap();
        }
        kernel.leave_open(file);
    });

    let mut open_fails =
        || scene.program(async move |it| it.open(ino, libc::O_RDONLY).await.is_err());
    assert_eq!([open_fails(), open_fails()], [true, false]);
}
