//! Coherence of the kernel's dentries, link counts and ACLs: processes on two mounts share
//! directories, on every kernel generation, with and without thread IDs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{NewKind, RenameMode};
use dfs_test_support::posix::acl_with_user;
use dfs_test_support::seed_count;

use crate::calls::name;
use crate::kernel::{Kernel, Linux};
use crate::plan::Plan;
use crate::run::Run;
use crate::world::SECOND;
use crate::world::network::{Pid, Speed};

const DIRECTORIES: [&str; 3] = ["a", "b", "c"];

struct Site {
    run: Run,
    mounts: [Pid; 2],
    random: Random,
}

impl Site {
    /// Runs `count` processes, alternating between the mounts, until all have ended.
    fn run(&mut self, count: usize, work: impl AsyncFn(&mut Process) + 'static) {
        let (running, work) = (Rc::new(Cell::new(count)), Rc::new(work));
        for pid in self.mounts.into_iter().cycle().take(count) {
            let (running, work, random) = (running.clone(), work.clone(), self.random.fork());
            self.run.world.mount(pid).start_process(async move |kernel| {
                work(&mut Process { kernel, random }).await;
                running.update(|count| count - 1);
            });
            self.run.call(pid, dfs_client::Call::Map).expect("a call that wakes the mount");
        }
        let blocked = || (running.get() > 0).then(|| "a process is blocked".into());
        self.run.run_until(600 * SECOND, "sharing names", |_| blocked());
    }
}

/// Any twelve consecutive seeds cover all kernels, with and without thread IDs.
fn for_sites(test: impl Fn(Site)) {
    let all = 0..seed_count(40).max(12);
    for seed in dfs_test_support::seeds(all) {
        println!("DFS_SEED={seed}");
        let speed = Speed { latency_ns: 20_000, jitter_ns: 100_000, ns_per_byte: 1 };
        let (nodes, zones) = (vec![256 << 20; 3], vec![""; 3]);
        let plan = Plan::basic(seed).without_faults();
        let plan = Plan { nodes, zones, clients: 2, mounts: true, older_nodes: 0, speed, ..plan };
        let mut run = Run::new(plan, None);
        run.form();
        let mounts = [run.start_client(0), run.start_client(1)];
        for pid in mounts {
            run.world.mount(pid).set_linux(Linux::ALL[seed as usize / 2 % Linux::ALL.len()]);
            if seed % 2 == 1 {
                run.world.mount(pid).hide_threads();
            }
        }
        let mut site = Site { run, mounts, random: Random::new(seed) };
        site.run(1, async |process| {
            for directory in DIRECTORIES {
                process.kernel.make(ROOT, &name(directory), NewKind::Directory).await;
            }
        });
        test(site);
    }
}

#[derive(Clone, Debug)]
struct Path(&'static str, Name);

struct Process {
    kernel: Kernel,
    random: Random,
}

impl Process {
    async fn parent(&self, path: &Path) -> InodeId {
        self.kernel.open_path(ROOT, &name(path.0)).await.expect("a walk").expect("a directory")
    }

    async fn find(&self, path: &Path) -> Option<InodeId> {
        self.kernel.open_path(self.parent(path).await, &path.1).await.expect("a walk")
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<(), Status> {
        let (old, new) = (self.parent(from).await, self.parent(to).await);
        self.kernel.rename(old, &from.1, new, &to.1, RenameMode::Replace).await.map(drop)
    }

    fn new_path(&mut self) -> Path {
        let directory = DIRECTORIES[self.random.below(3) as usize];
        Path(directory, name(&self.random.next().to_string()))
    }
}

/// A file or directory, which one process at a time checks and changes.
struct Item {
    ino: InodeId,
    is_file: bool,
    path: Path,
    old_path: Path,
    acl: Bytes,
}

impl Item {
    async fn check(&self, process: &Process) {
        assert_eq!(process.find(&self.path).await, Some(self.ino), "{:?}", self.path);
        assert_eq!(process.kernel.effective_acl(self.ino).await, Ok(self.acl.clone()));
        assert_eq!(process.find(&self.old_path).await, None, "{:?}", self.old_path);
        // This leaves a lookup that looks like the first half of a rename.
        assert_eq!(process.find(&self.path).await, Some(self.ino), "{:?}", self.path);
    }

    async fn change(&mut self, process: &mut Process) {
        let new = process.new_path();
        let kernel = &process.kernel;
        match process.random.below(5) {
            0 | 1 => {
                process.rename(&self.path, &new).await.expect("a rename");
                self.old_path = std::mem::replace(&mut self.path, new);
            }
            2 if self.is_file => {
                let parent = process.parent(&new).await;
                for _ in 0..3 {
                    kernel.link(self.ino, parent, &new.1).await.expect("a link");
                    kernel.unlink(parent, &new.1).await.expect("an unlink");
                }
            }
            3 => {
                self.acl = acl_with_user(7, process.random.below(9999) as u32, 5, 0, 5, 0).into();
                kernel.set_acl(self.ino, self.acl.clone()).await.expect("a new ACL");
            }
            _ => {}
        }
    }
}

#[test]
fn calls_after_a_change_see_it() {
    for_sites(|mut site| {
        let items = Rc::new(RefCell::new(Vec::new()));
        let created = items.clone();
        site.run(6, async move |process| {
            let (path, old_path) = (process.new_path(), process.new_path());
            let is_file = process.random.chance(2, 3);
            let kind = if is_file { NewKind::File } else { NewKind::Directory };
            let ino = process.kernel.make(process.parent(&path).await, &path.1, kind).await;
            created.borrow_mut().push(Item { ino, is_file, path, old_path, acl: Bytes::new() });
        });
        for _ in 0..4 {
            // Dentries are cached only before the first conflict, so let that be forgotten.
            site.run.run_for(12 * SECOND);
            let (items, processes) = (items.clone(), 2 + site.random.below(5) as usize);
            site.run(processes, async move |process| {
                for round in 0..20 {
                    let index = process.random.below(items.borrow().len() as u64) as usize;
                    let mut item = items.borrow_mut().swap_remove(index);
                    item.check(process).await;
                    if round > 4 {
                        item.change(process).await;
                    }
                    let ino = item.ino;
                    items.borrow_mut().push(item);
                    // These overlap other processes' changes.
                    for _ in 0..process.random.below(8) {
                        process.kernel.getattr(ino).await.expect("an fstat");
                        process.kernel.sleep(Duration::from_micros(100)).await;
                    }
                }
            });
        }
    });
}

#[test]
fn renamed_paths_are_found_while_removals_are_late() {
    for_sites(|mut site| {
        for pid in site.mounts {
            site.run.world.mount(pid).delay_removals(Duration::from_millis(300));
        }
        let (inodes, turns) = (RefCell::new(vec![ROOT]), Cell::new(0));
        let processes = Cell::new(0);
        // One process renames all parts of a path, and then the other one walks it.
        site.run(2, async move |Process { kernel, .. }| {
            let first = processes.replace(1);
            for turn in (first..24).step_by(2) {
                while turns.get() != turn {
                    kernel.sleep(Duration::from_millis(1)).await;
                }
                let [old, new] = [turn / 2, turn / 2 + 1].map(|it| name(&it.to_string()));
                if first == 1 {
                    let found = kernel.walk(ROOT, &vec![new; 3]).await;
                    assert_eq!(found, Ok(inodes.borrow()[3]), "turn {turn}");
                } else {
                    for depth in 0..3 {
                        let parent = inodes.borrow()[depth];
                        if turn == 0 {
                            let ino = kernel.make(parent, &old, NewKind::Directory).await;
                            inodes.borrow_mut().push(ino);
                        }
                        let renamed =
                            kernel.rename(parent, &old, parent, &new, RenameMode::Replace);
                        renamed.await.expect("a rename");
                    }
                }
                turns.set(turn + 1);
            }
        });
    });
}

#[test]
fn racing_renames_have_one_winner() {
    for_sites(|mut site| {
        for (round, target) in ["a", "b", "a", "b"].into_iter().enumerate() {
            let jobs = move || (0..8).map(move |job| Path("a", name(&format!("{round}-{job}"))));
            site.run(1, async move |process| {
                for job in jobs() {
                    let parent = process.parent(&job).await;
                    let ino = process.kernel.make(parent, &job.1, NewKind::File).await;
                    if process.random.chance(1, 3) {
                        process.kernel.link(ino, ROOT, &job.1).await.expect("a link");
                    }
                }
            });
            site.run.run_for(12 * SECOND);
            site.run(2, async move |process| {
                for job in jobs().step_by(2) {
                    process.find(&job).await.expect("a job");
                }
            });
            let wins = Rc::new(RefCell::new([0; 8]));
            let counted = wins.clone();
            site.run(if round < 2 { 2 } else { 5 }, async move |process| {
                for (number, job) in jobs().enumerate() {
                    match process.rename(&job, &Path(target, name(&format!("{}+", job.1)))).await {
                        Ok(()) => counted.borrow_mut()[number] += 1,
                        Err(status) => assert_eq!(status, Status::NotFound),
                    }
                }
            });
            assert_eq!(*wins.borrow(), [1; 8], "round {round}");
        }
    });
}

/// A working directory keeps its dentry, and getcwd(2) fails once that is unhashed.
#[test]
fn unchanged_dentries_stay_hashed() {
    for_sites(|mut site| {
        site.run(4, async |process| {
            let home = name(DIRECTORIES[0]);
            let mut first = None;
            for _ in 0..30 {
                process.kernel.open_path(ROOT, &home).await.expect("a walk");
                let dentry = process.kernel.hashed_dentry(ROOT, &home).expect("a dentry");
                assert_eq!(*first.get_or_insert(dentry), dentry);
                let file = process.new_path().1;
                process.kernel.make(ROOT, &file, NewKind::File).await;
            }
        });
    });
}

/// A listing cannot move a directory's old dentry while the mount renames anything else.
#[test]
fn published_directories_are_found_after_a_listing() {
    const RESULTS: usize = 12;
    for_sites(|mut site| {
        let results = Rc::new(RefCell::new(Vec::new()));
        let (roles, is_done) = (Cell::new(0), Cell::new(false));
        let (seen, published) = (Cell::new(0), Cell::new(0));
        site.run(4, async move |process| {
            let path = |directory, number: usize| Path(directory, name(&number.to_string()));
            let parent = async |directory| process.parent(&path(directory, 0)).await;
            let wait_for = async |condition: &dyn Fn() -> bool| {
                while !condition() {
                    process.kernel.sleep(Duration::from_micros(100)).await;
                }
            };

            match roles.replace(roles.get() + 1) {
                // The publisher.
                0 => {
                    for number in 0..RESULTS {
                        let (old, new) = (path("a", number), path("b", number));
                        let ino =
                            process.kernel.make(parent("a").await, &old.1, NewKind::Directory);
                        let ino = ino.await;
                        results.borrow_mut().push(ino);
                        wait_for(&|| seen.get() > number).await;
                        process.rename(&old, &new).await.expect("a rename");
                        published.set(number + 1);
                    }
                }
                // The monitor, on the other mount.
                1 => {
                    for number in 0..RESULTS {
                        wait_for(&|| results.borrow().len() > number).await;
                        process.kernel.list(parent("a").await).await.expect("a listing");
                        seen.set(number + 1);
                        wait_for(&|| published.get() > number).await;

                        process.kernel.list(parent("b").await).await.expect("a listing");
                        let found = process.find(&path("b", number)).await;
                        assert_eq!(found, Some(results.borrow()[number]));
                    }
                    is_done.set(true);
                }
                2 => {}
                // An unrelated program beside the monitor.
                _ => {
                    let kernel = &process.kernel;
                    let mut from = parent("c").await;
                    let mut to = kernel.make(from, &name("other"), NewKind::Directory).await;
                    let moved = name("moved");
                    kernel.make(from, &moved, NewKind::Directory).await;
                    while !is_done.get() {
                        let renamed = kernel.rename(from, &moved, to, &moved, RenameMode::Replace);
                        renamed.await.expect("a rename");
                        std::mem::swap(&mut from, &mut to);
                    }
                }
            }
        });
    });
}
