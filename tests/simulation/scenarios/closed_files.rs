//! Once a close, rename, link or fsync has returned, the loss of one machine undoes neither it nor
//! the mount's earlier changes of names.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId, Name, ROOT, SessionId};
use dfs_proto::wire::namespace::{NewKind, Query, QueryReply, RenameMode, WriteAt};

use super::patience::{quiet_plan, stat};
use crate::calls::{create, name};
use crate::kernel::Kernel;
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// An entry that must survive. A file must start with `contents`.
#[derive(Clone, Debug)]
struct Promise {
    directory: InodeId,
    name: Name,
    contents: Option<Bytes>,
}

#[derive(Default)]
struct Record {
    promises: Vec<Promise>,
    /// Changes whose writer has published after the mount was evicted. They may have been lost
    /// before that call, which only their own directory then reports.
    late: Vec<Promise>,
    is_evicted: bool,
    /// Whether the writers end after their current round.
    is_stopped: bool,
    running: usize,
}

struct Scene {
    run: Run,
    random: Random,
    worker: Pid,
    other: Pid,
    /// A directory that both machines change.
    shared: InodeId,
}

impl Scene {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Scene {
        let speed = Speed { latency_ns: MILLISECOND, jitter_ns: MILLISECOND, ns_per_byte: 1 };
        // The nodes may be those of the previous release.
        let older_nodes = if seed % 5 == 4 { 3 } else { 0 };
        let mut run = Run::new(Plan { speed, older_nodes, ..quiet_plan(seed) }, bug);
        run.form();

        run.world.writeback = true;
        let worker = run.world.start_mount(run.plan.client_host(0), run.addresses());
        (run.world.caches, run.world.writeback) = (false, false);
        let other = run.start_client(1);
        run.run_for(2 * SECOND);
        let shared = run.create(other, ROOT, "shared", NewKind::Directory);
        Scene { run, random: Random::new(seed), worker, other, shared }
    }

    fn make_directory(&mut self, text: &str) -> InodeId {
        let name = name(text);
        self.run
            .program(self.worker, async move |it| it.make(ROOT, &name, NewKind::Directory).await)
    }

    fn start_writers(&mut self) -> Rc<RefCell<Record>> {
        let record = Rc::new(RefCell::new(Record::default()));
        let mut writers = Vec::new();
        for number in 0..1 + self.random.below(3) {
            let [own, side] =
                ["own", "side"].map(|it| self.make_directory(&format!("{it}{number}")));
            let directory = if self.random.chance(1, 3) { self.shared } else { own };
            writers.push(Writer { directory, side, random: Random::new(self.random.next()) });
        }

        for mut writer in writers {
            let record = record.clone();
            record.borrow_mut().running += 1;
            self.run.world.mount(self.worker).start_process(async move |kernel| {
                while !record.borrow().is_stopped {
                    let Ok([earlier, file]) = writer.publish(&kernel).await else { break };
                    let Record { promises, late, is_evicted, .. } = &mut *record.borrow_mut();
                    promises.push(file);
                    if *is_evicted { late.push(earlier) } else { promises.push(earlier) }
                }
                record.borrow_mut().running -= 1;
            });
        }
        // Any call wakes the mount.
        self.run.send(self.worker, Call::Map);
        record
    }

    /// Lets the writers work for up to 200 ms, and keeps the shared directory from being delegated.
    fn work(&mut self) {
        for _ in 0..=self.random.below(10) {
            let text = self.random.next().to_string();
            self.run.send(self.other, create(self.shared, &text, NewKind::Directory, 0));
            self.run.run_for(self.random.below(20 * MILLISECOND));
        }
    }

    fn evict_worker(&mut self, session: SessionId) {
        self.run.call_ok(self.other, Call::Evict((session.0 >> 32) as u32));
    }

    fn cut_off_worker(&mut self, length: u64) {
        let (from, to) = (vec![self.run.plan.client_host(0)], vec![0, 1, 2]);
        self.run.begin(Fault::Partition { from, to, both: true, length });
    }

    fn can_sync(&mut self, directory: InodeId) -> bool {
        self.run.program(self.worker, async move |kernel| {
            kernel.call(stat(directory), 1).await.expect("a directory");
            kernel.sync_and_close(kernel.open_directory(directory).await.unwrap()).await.is_ok()
        })
    }

    fn assert_kept(&mut self, Promise { directory, name, contents }: Promise) {
        let lookup = Call::Query(Query::Lookup { parent: directory, name: name.clone() });
        let ino = match self.run.call(self.other, lookup) {
            Ok(Reply::Query(QueryReply::Attributes(found))) => found.ino,
            other => panic!("an acknowledged name is lost: {name} gives {other:?}"),
        };
        let Some(contents) = contents.filter(|it| !it.is_empty()) else { return };

        let range = ByteRange { offset: 0, length: contents.len() as u64 };
        let read = self.run.call_ok(self.other, Call::Read { ino, range });
        assert!(matches!(read, Reply::Bytes(it) if it == contents), "data of {name} is lost");
    }
}

struct Writer {
    directory: InodeId,
    /// Has nothing to do with `directory`, and is delegated.
    side: InodeId,
    random: Random,
}

impl Writer {
    /// Writes a file, makes a directory elsewhere, and ends with one of the calls that must wait.
    async fn publish(&mut self, kernel: &Kernel) -> Result<[Promise; 2], Status> {
        let (directory, text) = (self.directory, self.random.next().to_string());
        let (mut name, new_name) = (name(&text), name(&format!("{text}.done")));
        let length = [0, 0, 100, 100, 5000, 5000, 70_000, 1_100_000][self.random.below(8) as usize];
        let contents = Bytes::from(vec![1 + self.random.below(255) as u8; length]);

        kernel.call(stat(directory), 1).await?;
        let file = kernel.create_file(directory, &name).await?;
        if length > 0 {
            kernel.write(file, WriteAt::Offset(0), contents.clone()).await?;
        }
        if self.random.chance(1, 3) {
            kernel.flush(file).await?;
        }
        kernel.call(create(self.side, &text, NewKind::Directory, 0), 1).await?;
        let earlier = Promise { directory: self.side, name: name.clone(), contents: None };

        match self.random.below(4) {
            0 => kernel.flush(file).await?,
            1 => kernel.sync(file).await?,
            2 => {
                kernel.rename(directory, &name, directory, &new_name, RenameMode::Replace).await?;
                name = new_name;
            }
            _ => {
                kernel.link(file.ino, directory, &new_name).await?;
                name = new_name;
            }
        }
        // A close would hide a call that has returned too early.
        kernel.release(file).await;
        Ok([earlier, Promise { directory, name, contents: Some(contents) }])
    }
}

/// Returns the number of promises.
pub fn lose_one_machine(seed: u64, bug: Option<InjectedBug>) -> usize {
    let mut scene = Scene::new(seed, bug);
    let record = scene.start_writers();
    let session = scene.run.world.session_of(scene.worker).expect("a session");
    scene.work();

    let length = 3 * SECOND;
    match seed % 4 {
        0 => scene.run.world.kill(scene.worker, Death::PowerLoss),
        // The mount vanishes during an election.
        1 => {
            scene.run.begin(Fault::Pause { host: LEADER, length });
            scene.run.run_for(scene.random.below(length));
            scene.run.world.kill(scene.worker, Death::PowerLoss);
        }
        2 => scene.cut_off_worker(10 * SECOND),
        _ => {
            let (host, death) = ([LEADER, 1][seed as usize / 4 % 2], Death::PowerLoss);
            scene.run.begin(Fault::Crash { host, death, restart_after: 100 * SECOND });
        }
    }

    record.borrow_mut().is_stopped = true;
    if seed % 4 < 3 {
        scene.run.run_for(length);
        scene.evict_worker(session);
        record.borrow_mut().is_evicted = true;
    }
    if seed % 4 >= 2 {
        let is_running = |_: &Run| (record.borrow().running > 0).then(String::new);
        scene.run.run_until(60 * SECOND, "the writers", is_running);
    }

    let Record { mut promises, late, .. } = record.take();
    promises.extend(late.into_iter().filter(|it| scene.can_sync(it.directory)));
    let count = promises.len();
    promises.into_iter().for_each(|promise| scene.assert_kept(promise));
    count
}

#[test]
fn acknowledged_files_survive_the_loss_of_one_machine() {
    with_seeds(400, |seed| _ = lose_one_machine(seed, None));
    assert!((0..4).map(|seed| lose_one_machine(seed, None)).sum::<usize>() > 20);
}

#[test]
fn neighbor_cannot_take_the_error_of_a_rename_or_link() {
    for links in [false, true] {
        let mut scene = Scene::new(1, None);
        let own = scene.make_directory("own");
        let session = scene.run.world.session_of(scene.worker).expect("a session");
        let file = scene.run.program(scene.worker, async move |kernel| {
            let file = kernel.create_file(own, &name("lost")).await.unwrap();
            kernel.write(file, WriteAt::Offset(0), Bytes::from("first")).await.unwrap();
            kernel.sync(file).await.unwrap();
            file
        });
        scene.cut_off_worker(10 * SECOND);
        scene.run.program(scene.worker, async move |kernel| {
            kernel.write(file, WriteAt::Offset(5), Bytes::from("second")).await.unwrap()
        });
        scene.evict_worker(session);
        scene.run.run_for(20 * SECOND);
        scene.run.program(scene.worker, async move |kernel| {
            assert!(kernel.create_file(own, &name("neighbor")).await.is_err());
            let (old, new) = (name("lost"), name("done"));
            let published = match links {
                true => kernel.link(file.ino, own, &new).await,
                false => kernel.rename(own, &old, own, &new, RenameMode::Replace).await,
            };
            assert_eq!(published.err().map(Status::errno), Some(libc::EIO));
        });
    }
}

#[test]
fn writer_that_was_cut_off_learns_of_the_loss_from_its_close() {
    for contents in [Bytes::new(), Bytes::from("result")] {
        let mut scene = Scene::new(1, None);
        let own = scene.make_directory("own");
        let session = scene.run.world.session_of(scene.worker).expect("a session");
        // This reserves space and inode numbers.
        scene.run.program(scene.worker, async move |kernel| {
            let file = kernel.create_file(own, &name("first")).await.unwrap();
            kernel.write(file, WriteAt::Offset(0), Bytes::from("first")).await.unwrap();
            kernel.close(file).await.unwrap();
        });

        scene.cut_off_worker(10 * SECOND);
        let file = scene.run.program(scene.worker, async move |kernel| {
            let file = kernel.create_file(own, &name("lost")).await.unwrap();
            if !contents.is_empty() {
                kernel.write(file, WriteAt::Offset(0), contents).await.unwrap();
            }
            file
        });
        scene.evict_worker(session);
        scene.run.run_for(20 * SECOND);

        let closed = scene.run.program(scene.worker, async move |kernel| kernel.close(file).await);
        assert_eq!(closed.map_err(Status::errno), Err(libc::EIO));
    }
}

#[test]
fn close_of_an_unlinked_file_waits_for_nothing() {
    let mut scene = Scene::new(1, None);
    let own = scene.make_directory("own");
    let file = scene.run.program(scene.worker, async move |kernel| {
        let file = kernel.create_file(own, &name("scratch")).await.unwrap();
        kernel.write(file, WriteAt::Offset(0), Bytes::from("data")).await.unwrap();
        kernel.unlink(own, &name("scratch")).await.unwrap();
        file
    });

    scene.cut_off_worker(100 * SECOND);
    scene.run.program(scene.worker, async move |kernel| kernel.close(file).await.unwrap());
}

#[test]
fn close_of_an_unchanged_file_waits_for_nothing() {
    let mut scene = Scene::new(1, None);
    let own = scene.make_directory("own");
    let file = scene.run.program(scene.worker, async move |kernel| {
        let file = kernel.create_file(own, &name("log")).await.unwrap();
        kernel.write(file, WriteAt::Offset(0), Bytes::from("data")).await.unwrap();
        let ino = file.ino;
        kernel.close(file).await.unwrap();
        kernel.open(ino, libc::O_RDWR).await.unwrap()
    });

    scene.cut_off_worker(100 * SECOND);
    scene.run.program(scene.worker, async move |kernel| {
        kernel.make(own, &name("buffered"), NewKind::Directory).await;
        kernel.close(file).await.unwrap()
    });
}

/// The kernel takes a rename that has failed for one that has not happened.
#[test]
fn rename_that_is_abandoned_leaves_no_stale_names() {
    let mut scene = Scene::new(1, None);
    let own = scene.make_directory("own");
    let exists = async move |kernel: &Kernel, text| kernel.stat(own, &name(text)).await.is_ok();
    scene.run.program(scene.worker, async move |kernel| {
        let file = kernel.create_file(own, &name("old")).await.unwrap();
        kernel.close(file).await.unwrap();
        assert!(exists(kernel, "old").await && !exists(kernel, "new").await);
    });

    scene.cut_off_worker(SECOND);
    scene.run.world.mount(scene.worker).kill_after = Some(std::time::Duration::from_millis(50));
    let renamed = scene.run.program(scene.worker, async move |kernel| {
        kernel.rename(own, &name("old"), own, &name("new"), RenameMode::Replace).await
    });
    assert_eq!(renamed.err(), Some(Status::TimedOut));

    scene.run.world.mount(scene.worker).kill_after = None;
    scene.run.run_for(10 * MILLISECOND);
    scene.run.program(scene.worker, async move |kernel| {
        assert!(!exists(kernel, "old").await && exists(kernel, "new").await);
    });
}
