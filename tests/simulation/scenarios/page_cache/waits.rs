//! A call that waits for a silent mount, or in an outage, delays no other file's users unless it is
//! a write or a seek, and keeps none from being killed. Locks still cover the file for which it
//! waits.

use std::time::Duration;

use dfs_client::Call;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::types::ROOT;
use dfs_proto::wire::namespace::{LockWait, NewKind, SetAttributes, SetLock, WriteAt};
use libc::{O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::bystanders::{CACHING_SEED, append};
use super::jobs::{Job, create_with, locked, open, run_job};
use super::ranks::map_array;
use super::verdict::Verdict;
use super::{for_seeds, start, start_with};
use crate::calls::name;
use crate::kernel::{Kernel, Linux, Load, Mapping, OpenFile, PAGE};
use crate::run::Run;
use crate::world::network::Pid;
use crate::world::{MILLISECOND, SECOND};

const SIZE: u64 = 32 * PAGE - 100;
/// The time that a bystander may take.
const PAUSE_MAX: u64 = 9 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Waiter {
    Fault,
    Read,
    DirectRead,
    Write,
    Seek,
    Lock,
    Lookup,
}

#[derive(Clone, Copy)]
struct Array {
    file: OpenFile,
    direct: OpenFile,
    mapping: Mapping,
}

impl Waiter {
    async fn call(self, kernel: &Kernel, array: Array, thread: u64) -> Result<(), Status> {
        let Array { file, direct, mapping } = array;
        let at = thread * 6 % 32 * PAGE;
        match self {
            Waiter::Fault => {
                kernel.store(mapping, at, &[2]).await?;
                kernel.sync(file).await
            }
            Waiter::Read => kernel.send_file(file, at..SIZE).await.map(drop),
            Waiter::DirectRead => kernel.read(direct, 0..16 * PAGE).await.map(drop),
            Waiter::Write => kernel.write(file, WriteAt::Offset(at), "2".into()).await,
            Waiter::Seek => kernel.seek_end(file).await.map(drop),
            Waiter::Lock => locked(kernel, file, async { Ok(()) }).await,
            Waiter::Lookup => kernel.stat(ROOT, &name("array")).await.map(drop),
        }
    }
}

/// Checks that a program which uses only its own files pauses at most once, and briefly.
pub(super) fn check_bystander(run: &mut Run, mount: Pid, case: &str) {
    let job = start_bystander(run, mount);
    run.run_until(PAUSE_MAX, case, |_| job.is_running().then(|| "the bystander waits".into()));
    job.join(run);
}

fn start_bystander(run: &mut Run, mount: Pid) -> Job<()> {
    Job::start(run, mount, async |kernel| {
        let ino = kernel.make(ROOT, &name("own"), NewKind::File).await;
        let file = kernel.open(ino, O_RDWR).await?;
        kernel.write(file, WriteAt::Offset(0), "data".into()).await?;
        let mapping = kernel.map(file).await.expect("a mapping");
        let direct = kernel.open(ino, O_RDONLY | O_DIRECT).await?;

        for round in 0..20 {
            locked(&kernel, file, kernel.store(mapping, 0, &[round])).await?;
            kernel.sync(file).await?;
            kernel.read(direct, 0..16 * PAGE).await?;
            let directory = kernel.make(ROOT, &name(&round.to_string()), NewKind::Directory).await;
            kernel.sync_and_close(kernel.open_directory(directory).await?).await?;
        }
        lock_and_close(&kernel, file, Duration::ZERO).await
    })
}

async fn lock_and_close(kernel: &Kernel, file: OpenFile, pause: Duration) -> Result<(), Status> {
    let (kind, range, mode) = (LockKind::Fcntl, LockRange::WHOLE, Some(LockMode::Exclusive));
    let key = kernel.lock_owner();
    let lock = SetLock { kind, key, range, mode, wait: LockWait::Always, pid: 1 };
    kernel.set_lock(file, lock).await?;
    kernel.sleep(pause).await;
    kernel.flush(file).await
}

fn wait_for_silent_mount(seed: u64, linux: Linux, waiter: Waiter) {
    let level = if seed % 4 == 3 { Level::OLDEST } else { Level::OWN };
    let (mut run, [silent, healthy]) = start_with(CACHING_SEED + 6 * seed, linux, level, None);
    let ino = create_with(&mut run, healthy, "array", &[1; SIZE as usize]);
    create_with(&mut run, healthy, "lock", b"-");
    let array = run_job(&mut run, healthy, async |kernel| {
        let (file, mapping) = map_array(&kernel).await?;
        let direct = open(&kernel, "array", O_RDONLY | O_DIRECT).await?;
        kernel.write(file, WriteAt::Offset(0), "1".into()).await?;
        kernel.load(mapping, 0..SIZE).await?;
        Ok(Array { file, direct, mapping })
    });
    run.run_for(3 * SECOND);

    // The file shrinks, grows within its last page, or gets more pages.
    let size = Some([SIZE - 3 * PAGE, SIZE + 1, SIZE + PAGE][seed as usize % 3]);
    run_job(&mut run, silent, async move |kernel| {
        open(&kernel, "array", O_RDONLY).await?;
        kernel.setattr(ino, SetAttributes { size, ..SetAttributes::default() }).await
    });
    while run.namespace().writer(ino).is_none() {
        append(&mut run, silent, "array");
    }
    write_under_lock(&mut run, silent);
    run.world.pause(silent);

    let threads = if waiter == Waiter::DirectRead { 70 } else { 6 };
    let waiters = Vec::from_iter((0..threads).map(|thread| {
        Job::start(&mut run, healthy, async move |it| waiter.call(&it, array, thread).await)
    }));
    run.run_for(seed % 2 * 6 * SECOND + 10 * MILLISECOND);
    let bystander = start_bystander(&mut run, healthy);
    run.run_for(PAUSE_MAX);
    match waiter {
        Waiter::Write => assert!(bystander.is_running(), "a lock has passed a write's page"),
        // A seek holds the inode lock, which an unlock may need to find these kernels' writebacks.
        Waiter::Seek if linux.has_temporary_pages() => {}
        _ => assert!(!bystander.is_running(), "{waiter:?} delays the bystander"),
    }
    assert!(waiters.iter().all(Job::is_running), "{waiter:?} does not wait");

    let reader = load_under_lock(&mut run, healthy, array.mapping);
    run.run_for(SECOND);
    run.world.resume(silent);
    assert_eq!(reader.join(&mut run), b"new");
    waiters.into_iter().for_each(|job| job.join(&mut run));
    bystander.join(&mut run);
}

fn write_under_lock(run: &mut Run, mount: Pid) {
    run_job(run, mount, async |kernel| {
        let lock = open(&kernel, "lock", O_RDONLY).await?;
        let file = open(&kernel, "array", O_WRONLY).await?;
        locked(&kernel, lock, kernel.write(file, WriteAt::Offset(10), "new".into())).await
    })
}

fn load_under_lock(run: &mut Run, mount: Pid, mapping: Mapping) -> Job<Vec<u8>> {
    Job::start(run, mount, async move |kernel| {
        locked(&kernel, open(&kernel, "lock", O_RDONLY).await?, kernel.load(mapping, 10..13)).await
    })
}

#[test]
fn only_waiting_writes_and_seeks_delay_bystanders() {
    use Waiter::*;
    // Every waiter meets every kernel and every change of size.
    for_seeds(7 * 5 * 3, |seed, linux, _| {
        let waiter = [Fault, Read, DirectRead, Write, Seek, Lock, Lookup][seed as usize % 7];
        // The oldest kernel's connection has room for only 64 transfers.
        let linux = if waiter == DirectRead { linux.max(Linux::V6_1) } else { linux };
        wait_for_silent_mount(seed, linux, waiter);
        Verdict::Correct
    });
}

#[test]
fn a_read_that_a_lock_has_overtaken_shows_the_new_data() {
    for_seeds(10, |seed, linux, _| {
        let (mut run, [writer, reader]) = start(CACHING_SEED + 6 * seed, linux);
        create_with(&mut run, writer, "array", &[1; SIZE as usize]);
        create_with(&mut run, writer, "lock", b"-");
        let (file, mapping) = run_job(&mut run, reader, async |it| map_array(&it).await);

        // Data is slow, and other messages are not.
        run.world.network.speed.ns_per_byte = 15_000;
        let slow = Job::start(&mut run, reader, async move |it| it.read(file, 0..SIZE).await);
        run.run_for(100 * MILLISECOND);
        run.world.network.speed.ns_per_byte = 1;
        write_under_lock(&mut run, writer);
        run.world.mount(reader).set_load(Load::Heavy);

        assert_eq!(load_under_lock(&mut run, reader, mapping).join(&mut run), b"new");
        slow.join(&mut run);
        Verdict::Correct
    });
}

#[test]
fn a_killed_holder_exits_in_an_outage_and_its_lock_follows_the_stores() {
    for_seeds(5, |seed, linux, _| {
        let (mut run, [cut_off, other]) = start(CACHING_SEED + 6 * seed, linux);
        create_with(&mut run, other, "array", &[1; SIZE as usize]);
        create_with(&mut run, other, "lock", b"-");
        let holder = Job::start(&mut run, cut_off, async |kernel| {
            let lock = open(&kernel, "lock", O_RDWR).await?;
            Ok(lock_and_close(&kernel, lock, Duration::from_secs(2)).await)
        });
        run.run_for(SECOND);
        run_job(&mut run, cut_off, async |it| it.store(map_array(&it).await?.1, 10, b"new").await);
        let successor = Job::start(&mut run, other, async |kernel| {
            lock_and_close(&kernel, open(&kernel, "lock", O_RDWR).await?, Duration::ZERO).await?;
            kernel.read(open(&kernel, "array", O_RDONLY | O_DIRECT).await?, 10..13).await
        });

        let host = run.plan.client_host(0);
        (0..3).for_each(|node| run.world.block(host, node));
        run.world.mount(cut_off).kill_after = Some(Duration::from_millis(250));
        run.run_until(3 * SECOND, "the exit", |_| holder.is_running().then(|| "it hangs".into()));

        run.world.mount(cut_off).kill_after = None;
        (0..3).for_each(|node| run.world.unblock(host, node));
        run.call_ok(cut_off, Call::Map);
        assert_eq!(successor.join(&mut run).bytes, b"new");
        Verdict::Correct
    });
}

/// A write from a mapping of other storage holds the inode lock throughout its page fault.
#[test]
fn a_mount_keeps_its_locks_while_a_write_is_stalled_in_its_kernel() {
    for_seeds(10, |seed, linux, _| {
        let is_hung = seed >= 5 && linux.has_temporary_pages();
        let stall = if is_hung { 2 * limits::FLUSH_WAIT_MAX } else { Duration::from_secs(30) };
        let (mut run, [holder, other]) = start(CACHING_SEED + 6 * seed, linux);
        let ino = create_with(&mut run, holder, "array", &[1; SIZE as usize]);
        create_with(&mut run, holder, "lock", b"-");
        let session = run.world.session_of(holder);

        Job::start(&mut run, holder, async move |kernel| {
            let (file, mapping) = map_array(&kernel).await?;
            let job = async {
                // The first writes may be needed to acquire the delegation.
                for _ in 0..8 {
                    kernel.write(file, WriteAt::Offset(0), "1".into()).await?;
                }
                // The unlock makes the mount keep the delegation even when it is idle.
                locked(&kernel, file, kernel.store(mapping, 1, b"2")).await?;
                kernel.block_inode(ino, stall).await;
                Ok(())
            };
            locked(&kernel, open(&kernel, "lock", O_RDONLY).await?, job).await
        });
        run.run_for(SECOND);
        assert_eq!(run.namespace().writer(ino), session);

        let began = run.world.now;
        // The first call can time out, and only one that is waiting causes a revocation.
        Job::start(&mut run, other, async |kernel| match open(&kernel, "array", O_RDONLY).await {
            Err(_) => open(&kernel, "array", O_RDONLY).await,
            opened => opened,
        });
        run_job(&mut run, other, async |kernel| {
            locked(&kernel, open(&kernel, "lock", O_RDONLY).await?, async { Ok(()) }).await
        });

        let waited = Duration::from_nanos(run.world.now - began);
        let expected = stall.min(limits::FLUSH_WAIT_MAX);
        assert!(waited.abs_diff(expected) < 3 * limits::SESSION_LEASE, "{waited:?}");
        run.run_for(2 * SECOND);
        assert_eq!(run.world.session_of(holder) != session, is_hung);
        Verdict::Correct
    });
}
