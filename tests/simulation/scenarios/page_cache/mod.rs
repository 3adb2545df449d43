//! Coherence of the kernel's page cache and file size: processes on two mounts share one file, on
//! every kernel generation and under CPU load.

mod arrays;
mod bystanders;
mod direct_writes;
mod exits;
mod full;
mod history;
pub mod jobs;
mod parallel_writes;
mod pauses;
mod processes;
mod quotas;
pub mod ranks;
mod records;
mod verdict;
mod waits;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use dfs_client::Call;
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::types::ROOT;
use dfs_proto::wire::namespace::{Query, SetAttributes, WriteAt};
use dfs_test_support::seeds;

use crate::calls::{create_file, name, write};
use crate::kernel::{Linux, Load, PAGE};
use crate::plan::Plan;
use crate::run::Run;
use crate::run::panics::catch_panic;
use crate::world::SECOND;
use crate::world::network::{Pid, Speed};
use jobs::{Job, create_with, open, run_job};
use processes::Role::{self, Auditor, Follower, SlotWriter, Toucher, Watcher, Writer};
use processes::Step::{self, *};
use processes::{FILE_NAME, Handover, Process, Shared, Workload};
use verdict::Verdict;

const LOADS: [Load; 4] = [Load::Light, Load::Heavy, Load::Heavy, Load::Stalling];
/// Races may excuse one seed of a test, and one more for this many seeds.
const SEEDS_PER_EXCUSE: usize = 20;

fn start(seed: u64, linux: Linux) -> (Run, [Pid; 2]) {
    start_with(seed, linux, Level::OWN, None)
}

/// In half of the seeds, the caches have room for the twins of only 1 to 16 pages.
fn cache_bytes(seed: u64) -> Option<usize> {
    let draw = Random::new(!seed).below(10);
    (draw < 5).then(|| 40 << 10 << draw)
}

/// Starts a cluster in which one node and the first mount have this protocol level.
fn start_with(
    seed: u64,
    linux: Linux,
    older_level: Level,
    cache_bytes: Option<usize>,
) -> (Run, [Pid; 2]) {
    start_mounts(seed, linux, older_level, cache_bytes)
}

/// Like [`start_with`]. Of more than two clients, the last is not a mount.
fn start_mounts<const N: usize>(
    seed: u64,
    linux: Linux,
    older_level: Level,
    cache_bytes: Option<usize>,
) -> (Run, [Pid; N]) {
    let older_nodes = usize::from(older_level < Level::OWN);
    let speed = Speed { latency_ns: 20_000, jitter_ns: 100_000, ns_per_byte: 1 };
    let (nodes, zones) = (vec![256 << 20; 3], vec![""; 3]);
    let plan = Plan::basic(seed).without_faults();
    let plan = Plan { nodes, zones, clients: N, mounts: true, older_nodes, speed, ..plan };
    let mut run = Run::new(if seed % 7 == 4 { plan.with_workers() } else { plan }, None);
    run.world.cache_bytes = cache_bytes;
    run.form();
    let mounts = std::array::from_fn(|client| run.start_client(client));
    for (client, pid) in mounts.into_iter().enumerate() {
        if run.plan.is_mount(client) {
            run.world.mount(pid).set_linux(linux);
        }
    }
    (run, mounts)
}

fn share_file(seed: u64, linux: Linux, load: Load, workload: Workload) -> Verdict {
    let (mut run, mounts) = start_with(seed, linux, Level::OWN, cache_bytes(seed));
    if !workload.uses_caches {
        mounts.iter().for_each(|mount| run.world.mount(*mount).disable_caches());
    }
    let ino = create_file(&mut run, mounts[0], FILE_NAME);
    let shared = Rc::new(Shared::default());
    let (change, bytes) = shared.history.borrow_mut().begin_write(0..workload.initial_size);
    run.call(mounts[0], write(ino, &bytes.into())).expect("a write");
    shared.history.borrow_mut().complete(change);
    // The descriptors of a file that has been idle use the page cache.
    let mut random = Random::new(seed);
    run.call(
        mounts[usize::from(!workload.roles[1].is_empty())],
        Call::Query(Query::Attributes { ino }),
    )
    .expect("a stat");
    run.run_for(random.below(4) * SECOND);
    for roles in [workload.roles, [&[Auditor], &[Auditor]]] {
        for (mount, pid) in mounts.into_iter().enumerate() {
            run.world.mount(pid).set_load(load);
            for &role in roles[mount] {
                let (shared, random) = (shared.clone(), random.fork());
                shared.running.update(|count| count + 1);
                run.world.mount(pid).start_process(async move |kernel| {
                    Process { kernel, mount, ino, role, workload, shared, random }.run().await
                });
            }
            run.call(pid, Call::Map).expect("a call that wakes the mount");
        }
        run.run_until(3600 * SECOND, "sharing the file", |_| {
            let is_running = shared.running.get() > 0
                && shared.failure.get().is_none()
                && shared.violation.get().is_none();
            is_running.then(|| "a process is blocked".into())
        });
        if let Some(violation) = shared.violation.get() {
            // A lone process can only race with the mount, which has no reason to disturb it.
            let is_alone = workload.roles.concat().len() == 1;
            assert!(workload.uses_caches && !is_alone, "{}", violation.why);
            let races = mounts.map(|pid| run.world.mount(pid).kernel().races()).concat();
            return violation.excuse(&races, ino, workload.steps.contains(&Store));
        }
        if let Some((role, status)) = shared.failure.get() {
            assert!(load == Load::Stalling, "a call of a {role:?} failed with {status:?}");
            break;
        }
    }
    Verdict::Correct
}

fn check(count: u64, workload: Workload) {
    for_seeds(count, |seed, linux, load| share_file(seed, linux, load, workload));
}

/// Runs `count` seeds. Any 20 consecutive seeds cover all kernels and loads.
fn for_seeds(count: u64, test: impl Fn(u64, Linux, Load) -> Verdict) {
    run_seeds(seeds(0..count), test);
}

fn run_seeds(seeds: impl Iterator<Item = u64> + Clone, test: impl Fn(u64, Linux, Load) -> Verdict) {
    let (mut failures, mut excused) = (Vec::new(), Vec::new());
    for seed in seeds.clone() {
        let (linux, load) = (Linux::ALL[seed as usize % 5], LOADS[seed as usize % 4]);
        match catch_panic(|| test(seed, linux, load)) {
            Ok(Verdict::Correct) => {}
            Ok(Verdict::Excused) => excused.push(seed),
            Err(why) => {
                println!("DFS_SEED={seed} ({linux:?}, {load:?}): {why}");
                failures.push(seed);
            }
        }
    }
    let count = seeds.count();
    println!("races excused {} of {count} seeds: {excused:?}", excused.len());
    assert!(failures.is_empty(), "seeds {failures:?} failed");
    assert!(excused.len() <= 1 + count / SEEDS_PER_EXCUSE, "too many seeds were excused");
}

fn small_file(roles: [&'static [Role]; 2], handover: Handover, steps: &'static [Step]) -> Workload {
    Workload { roles, handover, steps, initial_size: 3000, turns: 24, uses_caches: true }
}

const ALL_STEPS: &[Step] =
    &[Read, SendFile, SeekEnd, Append, Write, Rewrite, Touch, Sync, Step::Load, Store, Unmap];

#[test]
fn process_sees_its_own_writes() {
    check(20, small_file([&[Writer], &[]], Handover::Message, ALL_STEPS));
}

/// From Linux 6.17, a needless writeback of the last page would zero an append.
#[test]
fn lone_process_appends_beside_its_stores() {
    let workload = small_file([&[Writer], &[]], Handover::Message, &[Store, Append, Step::Load]);
    check(20, Workload { turns: 100, ..workload });
}

#[test]
fn readers_do_not_disturb_a_local_writer() {
    let roles = &[Writer, Follower, Follower, Watcher];
    check(20, small_file([roles, &[]], Handover::Message, ALL_STEPS));
}

#[test]
fn followers_see_local_appends() {
    let roles = &[Writer, Follower, Follower, Watcher];
    check(20, small_file([roles, &[]], Handover::Message, &[Append]));
}

#[test]
fn followers_see_remote_appends() {
    let readers = &[Follower, Follower, Follower, Watcher, Watcher];
    check(20, small_file([&[Writer], readers], Handover::Message, &[Append]));
}

#[test]
fn open_descriptors_see_completed_writes() {
    let roles: &[Role] = &[Writer, SlotWriter, Follower, Watcher];
    check(20, small_file([roles; 2], Handover::Message, &[Read, SeekEnd, Append, Write]));
}

#[test]
fn followers_survive_rotation() {
    let readers = &[Follower, Follower, Watcher];
    check(20, small_file([&[Writer], readers], Handover::Message, &[Append, Append, Rewrite]));
}

#[test]
fn lock_holders_see_rewrites() {
    let roles: &[Role] = &[Writer, Writer, Watcher, Watcher];
    check(20, small_file([roles; 2], Handover::Lock, &[Read, Read, SeekEnd, Rewrite, Sync]));
}

#[test]
fn stores_preserve_other_bytes_of_their_page() {
    let roles: &[Role] = &[Writer, SlotWriter, Follower, Watcher];
    let steps = &[Read, Append, Write, Step::Load, Store, Store, Unmap];
    check(20, small_file([roles; 2], Handover::Lock, steps));
}

/// The writebacks exceed the kernel's limit on background requests.
#[test]
fn unlock_waits_for_queued_writeback() {
    let workload = small_file([&[Writer]; 2], Handover::Lock, &[ReadEnd, ReadEnd, Scatter]);
    check(4, Workload { initial_size: 600 * PAGE, turns: 6, ..workload });
}

#[test]
fn lock_shows_all_changes() {
    let roles: &[Role] = &[Writer, Writer, Follower, Watcher, Toucher];
    check(20, small_file([roles; 2], Handover::Lock, ALL_STEPS));
}

#[test]
fn open_shows_all_changes() {
    let roles: &[Role] = &[Writer, Follower, Watcher, Toucher];
    check(20, small_file([roles; 2], Handover::Reopen, ALL_STEPS));
}

/// A needless attempt to lower it would wait for a `link` in the root, which waits for an `lseek`.
#[test]
fn size_is_not_lowered_once_the_file_has_regrown() {
    let roles: &[Role] = &[Writer, Follower, Watcher, Toucher];
    let workload = small_file([roles; 2], Handover::Reopen, ALL_STEPS);
    run_seeds([100_037].into_iter(), |seed, linux, load| share_file(seed, linux, load, workload));
}

/// The mount drops a page with stores right after a cached write has extended it.
#[test]
fn own_invalidation_does_not_zero_an_extending_write() {
    let roles: &[Role] = &[Writer, Writer, Follower, Watcher, Toucher];
    let workload = small_file([roles; 2], Handover::Lock, ALL_STEPS);
    run_seeds([700_744].into_iter(), |seed, linux, load| share_file(seed, linux, load, workload));
}

#[test]
fn nocache_has_no_exceptions() {
    let roles: &[Role] = &[Writer, SlotWriter, Follower, Watcher, Toucher];
    let steps = &[Read, SendFile, Append, Write, Rewrite];
    check(20, Workload { uses_caches: false, ..small_file([roles; 2], Handover::Message, steps) });
}

/// Each mount copies the other's file into its own. It holds the inode lock of its own file while
/// it recalls the other, so a recall must not depend on that lock.
#[test]
fn crosswise_copies_do_not_deadlock() {
    const NAMES: [&str; 2] = ["one", "two"];
    let (mut run, mounts) = start(1, Linux::V6_1);
    let inodes = [0, 1].map(|mount| create_file(&mut run, mounts[mount], NAMES[mount]));
    let [ready, copied] = [0; 2].map(|count| Rc::new(Cell::new(count)));
    for (mount, pid) in mounts.into_iter().enumerate() {
        let (ready, copied) = (ready.clone(), copied.clone());
        run.world.mount(pid).start_process(async move |kernel| {
            let open = async |index: usize| {
                kernel.stat(ROOT, &name(NAMES[index])).await.expect("a stat");
                kernel.open(inodes[index], libc::O_RDWR).await.expect("an open")
            };
            let (own, other) = (open(mount).await, open(1 - mount).await);
            // Get a write delegation, and a page that could be dirty.
            for _ in 0..8 {
                kernel.sleep(Duration::from_millis(100)).await;
                kernel.write(own, WriteAt::Offset(0), "data".into()).await.expect("a write");
            }
            ready.update(|count| count + 1);
            while ready.get() < 2 {
                kernel.sleep(Duration::from_micros(10)).await;
            }
            kernel.copy(other, own, 4).await.expect("a copy");
            copied.update(|count| count + 1);
        });
        run.call(pid, Call::Map).expect("a call that wakes the mount");
    }
    run.run_until(3 * SECOND, "copying", |_| (copied.get() < 2).then(|| "a copy hangs".into()));
}

/// Lowering the kernel's size takes a lookup in the root directory.
#[test]
fn truncation_shows_while_the_root_is_locked() {
    let (mut run, [writer, reader]) = start(1, Linux::V6_18);
    let ino = create_with(&mut run, writer, FILE_NAME, &[1; 3000]);
    let file =
        run_job(&mut run, reader, async |kernel| open(&kernel, FILE_NAME, libc::O_RDONLY).await);
    let set = SetAttributes { size: Some(1000), ..SetAttributes::default() };
    run_job(&mut run, writer, async move |kernel| kernel.setattr(ino, set).await);
    Job::start(&mut run, reader, async |kernel| {
        kernel.block_inode(ROOT, Duration::from_secs(5)).await;
        Ok(())
    });
    assert_eq!(run_job(&mut run, reader, async move |kernel| kernel.seek_end(file).await), 1000);
}
