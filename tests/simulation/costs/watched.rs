//! Programs on several mounts write into one directory, and look at it.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use dfs_proto::wire::namespace::RenameMode;

use super::*;
use crate::kernel::{Kernel, Linux};

/// The CPU time of a system call, which the kernel model does not charge.
const CALL_TIME: Duration = Duration::from_micros(100);
const OLD_FILES: u64 = 200;
const NEW_LINUX: Linux = Linux::V6_18;

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Mounts that share one directory.
struct Site {
    cluster: Cluster,
    mounts: Vec<Pid>,
}

/// A program that repeats one step until it is dropped.
struct Loop(Rc<Cell<u64>>);

impl Loop {
    fn steps(&self) -> u64 {
        self.0.get()
    }
}

impl Site {
    /// The first mount creates the directory, with this many files. Without `linux`, the mounts
    /// have no delegations.
    fn new(mounts: usize, round_trip: Duration, linux: Option<Linux>, files: u64) -> Site {
        let mut cluster = Cluster::new(113, 3);
        let mounts = Vec::from_iter((0..mounts).map(|_| cluster.mount(linux)));
        cluster.run.program(mounts[0], async move |kernel| {
            let directory = kernel.make(ROOT, &name("out"), NewKind::Directory).await;
            for number in 0..files {
                kernel.make(directory, &name(&number.to_string()), NewKind::File).await;
            }
        });
        cluster.run.call_ok(mounts[0], Call::Flush);
        cluster.run.run_for(3 * SECOND);

        let latency_ns = round_trip.as_nanos() as u64 / 2;
        cluster.run.world.network.speed =
            Speed { latency_ns, jitter_ns: latency_ns / 10, ns_per_byte: 0 };
        Site { cluster, mounts }
    }

    fn repeat(
        &mut self,
        mount: usize,
        pause: Duration,
        step: impl AsyncFn(&Kernel, u64) + 'static,
    ) -> Loop {
        let steps = Rc::new(Cell::new(0));
        let counter = Rc::downgrade(&steps);
        self.cluster.run.world.mount(self.mounts[mount]).start_process(async move |kernel| {
            for number in 0.. {
                step(&kernel, number).await;
                let Some(steps) = counter.upgrade() else { return };
                steps.set(number + 1);
                drop(steps);
                kernel.sleep(pause).await;
            }
        });
        // Any call wakes the mount.
        self.cluster.run.send(self.mounts[mount], Call::Map);
        Loop(steps)
    }

    fn writer(&mut self, mount: usize, pause: Duration) -> Loop {
        self.repeat(mount, pause, async move |kernel, number| {
            let directory = shared_directory(kernel).await;
            let new = name(&format!("part{mount}.{number}"));
            assert_eq!(kernel.open_path(directory, &new).await, Ok(None));
            kernel.make(directory, &new, NewKind::File).await;
        })
    }

    fn reader(&mut self, mount: usize, pause: Duration) -> Loop {
        self.repeat(mount, pause, async move |kernel, number| {
            let path = [name("out"), name(&(number % OLD_FILES).to_string())];
            kernel.getattr(kernel.walk(ROOT, &path).await.expect("a path")).await.expect("a file");
        })
    }

    /// The requests that the mount sends to the leader during `work`.
    fn requests(&mut self, mount: usize, work: impl FnOnce(&mut Site)) -> u64 {
        let before = self.cluster.counters(self.mounts[mount]);
        work(self);
        self.cluster.requests_since(self.mounts[mount], before).0
    }

    fn wait_for_steps(&mut self, program: &Loop, steps: u64) {
        let missing = |_: &Run| (program.steps() < steps).then(|| "it is too slow".into());
        self.cluster.run.run_until(60 * SECOND, "a program", missing);
    }

    fn program(&mut self, mount: usize, work: impl AsyncFnOnce(&Kernel) + 'static) {
        self.cluster.run.program(self.mounts[mount], work)
    }
}

impl Cluster {
    fn mount(&mut self, linux: Option<Linux>) -> Pid {
        self.clients += 1;
        let (host, nodes) = (self.run.plan.client_host(self.clients), self.run.addresses());
        self.run.world.writeback = true;
        let mount = match linux {
            Some(_) => self.run.world.start_mount(host, nodes),
            None => self.run.world.start_mount_without_delegations(host, nodes),
        };
        self.run.world.mount(mount).set_linux(linux.unwrap_or(NEW_LINUX));
        self.run.run_for(3 * SECOND);
        mount
    }
}

async fn shared_directory(kernel: &Kernel) -> InodeId {
    kernel.walk(ROOT, &[name("out")]).await.expect("a directory")
}

/// Like `ls -l`.
async fn list_and_stat(kernel: &Kernel) {
    let directory = shared_directory(kernel).await;
    let Ok(Reply::Query(QueryReply::Directory { entries, .. })) = kernel.list(directory).await
    else {
        panic!("not a listing")
    };
    for entry in entries {
        kernel.stat(directory, &entry.name).await.expect("a file");
        kernel.sleep(CALL_TIME).await;
    }
}

/// One cell of the grid.
#[derive(Clone, Copy, Debug)]
struct Rates {
    round_trip: Duration,
    writers: usize,
    write_pause: Duration,
    readers: usize,
    read_pause: Duration,
}

/// The steps of the slowest writer and of the slowest reader.
fn progress(rates: Rates, linux: Option<Linux>, length: Duration) -> [u64; 2] {
    let Rates { round_trip, writers, write_pause, readers, read_pause } = rates;
    let mut site = Site::new(writers + readers, round_trip, linux, OLD_FILES);
    let programs = [
        Vec::from_iter((0..writers).map(|mount| site.writer(mount, write_pause))),
        Vec::from_iter((writers..writers + readers).map(|mount| site.reader(mount, read_pause))),
    ];

    site.cluster.run.run_for(length.as_nanos() as u64);
    programs.map(|side| side.iter().map(Loop::steps).min().expect("a program"))
}

fn assert_grid_is_fair(round_trip: Duration, linux: Linux, length: Duration) {
    let mut failures = Vec::new();
    for (writers, readers) in [(1, 1), (1, 3), (2, 1)] {
        for write_pause in [3 * CALL_TIME, millis(5), millis(50)] {
            for read_pause in [CALL_TIME, millis(5), millis(100)] {
                let rates = Rates { round_trip, writers, write_pause, readers, read_pause };
                let [with, without] = [Some(linux), None].map(|it| progress(rates, it, length));
                println!("{rates:?}: {with:?} steps, and {without:?} without delegations");

                // Readers may take half of the writers' time.
                if (0..2).any(|side| with[side] == 0 || 2 * with[side] < without[side]) {
                    failures.push((rates, with, without));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn no_rates_make_delegations_much_worse_on_a_fast_network() {
    assert_grid_is_fair(Duration::from_micros(300), NEW_LINUX, millis(500));
}

#[test]
fn no_rates_make_delegations_much_worse_between_zones() {
    assert_grid_is_fair(millis(2), NEW_LINUX, millis(600));
}

#[test]
fn no_rates_make_delegations_much_worse_between_regions() {
    assert_grid_is_fair(millis(20), NEW_LINUX, millis(4000));
}

/// This kernel cannot expire dentries, so the first recall of a reader's takes a second.
#[test]
fn no_rates_make_delegations_much_worse_on_linux_6_1() {
    assert_grid_is_fair(millis(4), Linux::V6_1, millis(3000));
}

/// A create takes the lookup and the change, and a rename one more of each, plus the commit.
#[test]
fn writers_of_a_shared_directory_send_nothing_to_each_other() {
    for (publishes, requests_max) in [(false, 2.2), (true, 6.3)] {
        let mut site = Site::new(12, millis(2), Some(NEW_LINUX), 0);
        let writers = Vec::from_iter((0..12).map(|mount| {
            site.repeat(mount, millis(5), async move |kernel, number| {
                let directory = shared_directory(kernel).await;
                let [new, done] = ["new", "done"].map(|it| name(&format!("{it}{mount}.{number}")));
                assert_eq!(kernel.open_path(directory, &new).await, Ok(None));
                kernel.make(directory, &new, NewKind::File).await;
                if publishes {
                    let renamed =
                        kernel.rename(directory, &new, directory, &done, RenameMode::Replace);
                    renamed.await.expect("a rename");
                }
            })
        }));
        site.wait_for_steps(&writers[0], 20);

        let (steps, recalls) =
            (writers[0].steps(), site.cluster.sent_by_all("recall notice").frames);
        let requests = site.requests(0, |site| site.wait_for_steps(&writers[0], steps + 200));
        let recalls = site.cluster.sent_by_all("recall notice").frames - recalls;
        let each = requests as f64 / 200.0;
        assert!(each <= requests_max && recalls == 0, "{each} requests each, {recalls} recalls");
    }
}

/// A job that waits for a marker may copy the directory next.
#[test]
fn directory_is_exact_for_a_reader_that_has_found_its_marker() {
    for pause in (1..40).step_by(3).map(millis) {
        let mut site = Site::new(3, millis(2), Some(NEW_LINUX), 0);
        let links = Rc::new(Cell::new(None));
        let seen = links.clone();
        let _poller = site.repeat(2, pause, async move |kernel, _| {
            if kernel.walk(ROOT, &[name("out"), name("DONE")]).await.is_ok() {
                let directory = kernel.getattr(shared_directory(kernel).await).await;
                seen.set(seen.get().or(Some(directory.expect("a directory").links)));
            }
        });

        let writers = [0, 1].map(|mount| site.writer(mount, millis(1)));
        site.wait_for_steps(&writers[0], 30);
        drop(writers);
        site.cluster.run.run_for(SECOND / 20);
        site.program(0, async |kernel| {
            kernel.make(shared_directory(kernel).await, &name("DONE"), NewKind::File).await;
        });
        site.cluster.run.run_for(2 * SECOND);
        assert_eq!(links.get(), Some(2), "with a pause of {pause:?}");
    }
}

/// The last writer wants the write delegation, which conflicts with the others' search delegations.
#[test]
fn vanished_writer_does_not_delay_the_last_one() {
    // After a pause, the directory is quiet and those delegations are being recalled.
    for pause in [0, 3 * SECOND / 2] {
        let mut site = Site::new(2, millis(2), Some(NEW_LINUX), 0);
        let [first, vanishing] = [0, 1].map(|mount| site.writer(mount, millis(1)));
        site.wait_for_steps(&vanishing, 100);
        site.cluster.run.world.pause(site.mounts[1]);
        drop(first);
        site.cluster.run.run_for(pause + SECOND / 20);

        let last = site.repeat(0, millis(1), async |kernel, number| {
            let directory = shared_directory(kernel).await;
            kernel.make(directory, &name(&format!("last{number}")), NewKind::File).await;
        });
        for _ in 0..60 {
            let steps = last.steps();
            site.cluster.run.run_for(SECOND / 10);
            assert!(last.steps() > steps, "it has stopped after {steps} files");
        }

        let requests = site.requests(0, |site| site.wait_for_steps(&last, last.steps() + 1000));
        assert!(requests < 500, "it has not got the directory: {requests} requests");
    }
}

/// Loaders look for optional files, such as a label beside each sample.
#[test]
fn reader_of_a_growing_directory_caches_missing_names() {
    for writers in [1, 2] {
        let mut site = Site::new(writers + 1, millis(2), Some(NEW_LINUX), OLD_FILES);
        let programs = Vec::from_iter((0..writers).map(|mount| site.writer(mount, millis(50))));
        site.wait_for_steps(&programs[0], 10);

        let requests = site.requests(writers, |site| {
            let reader = site.repeat(writers, millis(1), async |kernel, number| {
                let path = [name("out"), name(&format!("{number}.label"))];
                assert_eq!(kernel.walk(ROOT, &path).await, Err(Status::NotFound));
            });
            site.wait_for_steps(&reader, 1000);
        });
        assert!(requests <= 500, "{requests} requests for 1,000 names, beside {writers} writers");
    }
}

#[test]
fn waiting_for_a_marker_costs_the_writer_a_few_requests_per_check() {
    let mut site = Site::new(2, millis(2), Some(NEW_LINUX), 0);
    let poller = site.repeat(1, millis(100), async |kernel, _| {
        assert_eq!(kernel.walk(ROOT, &[name("out"), name("DONE")]).await, Err(Status::NotFound));
    });

    let requests = site.requests(0, |site| {
        let writer = site.writer(0, millis(1));
        site.wait_for_steps(&writer, 1000);
    });
    println!("{requests} requests for {} checks", poller.steps());
    assert!(requests <= 200, "{requests} requests for 1,000 files");
}

/// Otherwise the writer's machine could block the watcher by vanishing after its work is done.
#[test]
fn a_writer_does_not_keep_a_watched_directory_after_its_last_change() {
    let mut cluster = Cluster::new(115, 3);
    let [writer, watcher] = [(); 2].map(|()| cluster.writeback_client());

    // The second rename follows a change through the leader, which suggests that more will come.
    for (directory, ends_with_rename) in [("a", true), ("b", true), ("c", false)] {
        let mkdir = create_op(ROOT, directory, NewKind::Directory, true);
        let parent = cluster.add_inode(writer, mkdir);
        let create = |cluster: &mut Cluster, text: &str| {
            let ino = cluster.add_inode(writer, create_op(parent, text, NewKind::File, true));
            cluster.close(writer, ino);
        };
        let is_held = |cluster: &Cluster| cluster.leader().namespace().writer(parent).is_some();
        (0..50).for_each(|number| create(&mut cluster, &number.to_string()));
        cluster.call(watcher, Call::Query(Query::Lookup { parent, name: name("0") }));

        if ends_with_rename {
            let (from_name, to_name, mode) = (name("0"), name("DONE"), RenameMode::Replace);
            let rename =
                Op::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode };
            cluster.call(writer, Call::Op(rename));
        } else {
            create(&mut cluster, "DONE");
            assert!(is_held(&cluster), "more files could follow");
            cluster.run.run_for(5 * SECOND);
        }
        assert!(!is_held(&cluster), "{directory}");
    }
}

#[test]
fn listing_a_growing_directory_takes_far_fewer_requests_than_it_has_files() {
    let mut site = Site::new(2, millis(2), Some(NEW_LINUX), 1000);
    let writer = site.writer(0, millis(1));
    site.wait_for_steps(&writer, 50);

    for _ in 0..3 {
        let requests = site.requests(1, |site| site.program(1, list_and_stat));
        println!("{requests} requests, {} files written", writer.steps());
        // These include acknowledgments and prefetches, for which the reader does not wait.
        // The directory's permission check within a file's `stat` can also take one.
        assert!(requests <= 400, "{requests} requests for over 1,000 files");
        site.cluster.run.run_for(200 * MILLISECOND);
    }
}

/// Delta Lake examines its whole log before each commit.
#[test]
fn alternating_writers_can_cache_what_they_examine() {
    let mut site = Site::new(2, millis(2), Some(NEW_LINUX), 30);
    for version in 0..20 {
        let mount = version % 2;
        let requests = site.requests(mount, |site| {
            site.program(mount, async move |kernel| {
                list_and_stat(kernel).await;

                let directory = shared_directory(kernel).await;
                let [temporary, entry] = ["#1", ".json"].map(|it| name(&format!("{version}{it}")));
                let ino = kernel.make(directory, &temporary, NewKind::File).await;
                kernel.link(ino, directory, &entry).await.expect("a commit");
                kernel.unlink(directory, &temporary).await.expect("a temporary file");
            })
        });
        println!("{requests} requests");
        assert!(requests <= 20, "{requests} requests for version {version}");
    }
}

#[test]
fn renames_and_removals_in_a_busy_directory_keep_other_files_cached() {
    let mut cluster = Cluster::new(114, 3);
    let data = cluster.fill("data", 0..50, 100);
    let clients = [cluster.writeback_client(), cluster.writeback_client()];
    let parent = cluster.add_inode(clients[0], create_op(ROOT, "out", NewKind::Directory, false));
    let lookup =
        |it| Call::Query(Query::Lookup { parent: data, name: name(&speculation::sample(it)) });
    let pass = Vec::from_iter((0..50).map(lookup));
    cluster.requests_for(clients[0], &pass);

    for turn in 0..20 {
        let [own, other] = [turn, turn + 1].map(|turn| clients[turn % 2]);
        let (temporary, result) = (format!("{turn}.tmp"), name("result"));
        let ino = cluster.add_inode(own, create_op(parent, &temporary, NewKind::File, false));
        cluster.close(own, ino);
        let (from_name, to_name, mode) = (name(&temporary), result.clone(), RenameMode::Replace);
        let rename =
            Op::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode };
        cluster.call(own, Call::Op(rename));

        // The remover has the file's attributes cached, but has never seen its name.
        let stat = Call::Query(Query::Attributes { ino });
        if turn % 3 == 0 {
            cluster.call(other, stat.clone());
            cluster.call(other, Call::Op(Op::Unlink { parent, name: result }));
            match cluster.run.call(other, stat) {
                Ok(Reply::Query(QueryReply::Attributes(file))) => assert_eq!(file.links, 0),
                result => assert_eq!(result.err(), Some(Status::Stale)),
            }
        }
    }
    assert_eq!(cluster.requests_for(clients[0], &pass), (0, 0));
}
