//! Ranks that store into one mapped array without locks. The array outgrows the twins, and its
//! writeback can take much longer than a call's timeout.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{SetAttributes, WriteAt};
use dfs_test_support::seeds;
use libc::{O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::arrays::check_content;
use super::jobs::{Job, create_with, open, run_job};
use super::verdict::Verdict;
use super::{for_seeds, start, start_with};
use crate::calls::create_file;
use crate::kernel::{Kernel, Linux, Load, Mapping, OpenFile, PAGE};
use crate::run::Run;
use crate::world::SECOND;
use crate::world::links::Links;
use crate::world::network::Pid;

const MIB: u64 = 1 << 20;

pub async fn map_array(kernel: &Kernel) -> Result<(OpenFile, Mapping), Status> {
    let file = open(kernel, "array", O_RDWR).await?;
    Ok((file, kernel.map(file).await.expect("a mapping")))
}

/// One of three ranks, which take turns by batches.
struct Rank {
    number: u64,
    batch: u64,
    /// How long each batch takes to compute.
    pace: Option<Duration>,
    expected: Rc<RefCell<Vec<u8>>>,
    random: Random,
}

impl Rank {
    async fn update(mut self, kernel: Kernel, file: OpenFile, map: Mapping) -> Result<(), Status> {
        let size = self.expected.borrow().len() as u64;
        let starts = (self.number * self.batch..size).step_by(3 * self.batch as usize);
        let mut starts = Vec::from_iter(starts);
        for _ in 0..2 {
            if self.random.below(2) == 0 {
                starts.sort_by_cached_key(|_| self.random.next());
            }
            for &start in &starts {
                if let Some(pace) = self.pace {
                    kernel.sleep(pace).await;
                }
                let end = size.min(start + self.batch);
                let old = kernel.load(map, start..end).await?;
                let own = start as usize..end as usize;
                assert!(old == self.expected.borrow()[own.clone()], "{own:?} was overwritten");
                // The second pass restores most bytes, which a stale twin would take for unchanged.
                let new =
                    Vec::from_iter(old.iter().map(|it| it ^ u8::from(self.random.below(200) > 0)));
                self.expected.borrow_mut()[own].copy_from_slice(&new);
                // A write can race with another process's store, so only the lone rank makes any.
                if self.number == 1 && self.random.below(16) == 0 {
                    kernel.write(file, WriteAt::Offset(start), new.into()).await?;
                } else {
                    kernel.store(map, start, &new).await?;
                }
            }
        }
        kernel.sync(file).await
    }
}

/// What disturbs the ranks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Trouble {
    None,
    /// Each is shorter than `revoke_after`.
    Outages,
    TwinsEvictedEarly,
}

/// Cuts off or pauses one of the mounts for 5 to 60 s.
fn interrupt(run: &mut Run, mounts: [Pid; 2], random: &mut Random) {
    let (client, length) = (random.below(2) as usize, (5 + random.below(56)) * SECOND);
    if random.below(3) == 0 {
        run.world.pause(mounts[client]);
        run.run_for(length);
        return run.world.resume(mounts[client]);
    }

    let (host, loses_messages) = (run.plan.client_host(client), random.below(2) == 0);
    (0..3).for_each(|node| run.world.block(host, node));
    run.run_for(length);
    for node in 0..3 {
        if loses_messages {
            run.world.drop_stalled(host, node);
        }
        run.world.unblock(host, node);
    }
}

/// Returns the safeguards that the mounts have needed.
pub fn update_array(seed: u64, linux: Linux, load: Load, trouble: Trouble) -> Vec<&'static str> {
    let mut random = Random::new(seed);
    let level = if random.below(5) == 0 { Level::OLDEST } else { Level::OWN };
    let (mut run, mounts) = start_with(seed, linux, level, Some(128 << 10 << random.below(4)));
    if trouble == Trouble::TwinsEvictedEarly {
        mounts.into_iter().for_each(|mount| run.world.mount(mount).evict_twins_early());
    }
    let size = 20 * PAGE + random.below(60 * PAGE);
    let mut content = random.bytes(size as usize);
    content[..random.below(size / 2) as usize].fill(0);
    create_with(&mut run, mounts[0], "array", &content);
    let expected = Rc::new(RefCell::new(content));
    let batch = [700, 3000, 20_000][random.below(3) as usize];
    let users = [0, 1, 0].map(|index| {
        let preparation = random.below(3);
        let (file, mapping) = run_job(&mut run, mounts[index], async move |kernel| {
            if preparation == 1 {
                kernel.read(open(&kernel, "array", O_RDONLY).await?, 0..size).await?;
            }
            let (file, mapping) = map_array(&kernel).await?;
            if preparation == 2 {
                kernel.load(mapping, 0..size).await?;
            }
            Ok((file, mapping))
        });
        (mounts[index], file, mapping)
    });
    let load = if load == Load::Stalling { Load::Light } else { load };
    let pace = (trouble == Trouble::Outages).then(|| Duration::from_millis(150_000 * batch / size));
    let jobs = Vec::from_iter((0..).zip(users).map(|(number, (mount, file, mapping))| {
        run.world.mount(mount).set_load(load);
        let rank = Rank { number, batch, pace, expected: expected.clone(), random: random.fork() };
        Job::start(&mut run, mount, async move |kernel| rank.update(kernel, file, mapping).await)
    }));
    for _ in 0..if trouble == Trouble::Outages { 3 } else { 0 } {
        run.run_for(10 * SECOND + random.below(10 * SECOND));
        interrupt(&mut run, mounts, &mut random);
    }
    jobs.into_iter().for_each(|job| job.join(&mut run));
    check_content(&mut run, mounts[1], &expected.borrow());
    mounts.map(|mount| run.world.mount(mount).safeguards()).concat()
}

#[test]
fn stores_to_different_bytes_survive_evictions() {
    let (seen, seeds) = (RefCell::new(BTreeSet::new()), RefCell::new(0));
    for_seeds(20, |seed, linux, load| {
        seen.borrow_mut().extend(update_array(seed, linux, load, Trouble::None));
        *seeds.borrow_mut() += 1;
        Verdict::Correct
    });
    assert!(seen.borrow().contains("evicted_pages") || *seeds.borrow() < 20);
}

#[test]
fn stores_to_different_bytes_survive_outages() {
    for_seeds(20, |seed, linux, load| {
        update_array(seed, linux, load, Trouble::Outages);
        Verdict::Correct
    });
}

/// A `write` keeps a dirty page locked while the mount has a claim.
#[test]
fn recall_does_not_skip_the_dirty_pages_of_a_write() {
    update_array(100_000, Linux::V4_18, super::LOADS[0], Trouble::None);
}

/// Creates an array that is four times as large as the twins, and that neither mount has open.
fn start_with_large_array(linux: Linux) -> (Run, [Pid; 2], InodeId) {
    let (mut run, mounts) = start_with(1, linux, Level::OWN, Some(8 * MIB as usize));
    let ino = create_with(&mut run, mounts[1], "array", &Random::new(1).bytes(4 * MIB as usize));
    (run, mounts, ino)
}

#[test]
fn only_an_array_that_several_mounts_may_store_into_loses_pages() {
    for linux in Linux::ALL {
        for (flags, users, is_limited) in
            [(O_RDONLY, 2, false), (O_RDWR, 1, false), (O_RDWR, 2, true)]
        {
            let (mut run, mounts, ino) = start_with_large_array(linux);
            let open_on =
                |&mount| run_job(&mut run, mount, async move |it| open(&it, "array", flags).await);
            let files = Vec::from_iter(mounts[..users].iter().map(open_on));

            for (mount, file) in mounts.into_iter().zip(files) {
                run_job(&mut run, mount, async move |kernel| kernel.read(file, 0..4 * MIB).await);
            }
            run.run_for(30 * SECOND);

            let cached = run.world.mount(mounts[0]).kernel().cached_bytes(ino);
            let expected = if is_limited { MIB / 2..=MIB } else { 4 * MIB..=4 * MIB };
            assert!(expected.contains(&cached), "{linux:?}, {flags}, {users} users: {cached}");
        }
    }
}

/// LMDB keeps such a descriptor, even in programs that only read.
#[test]
fn a_write_only_descriptor_costs_no_pages_until_it_is_used() {
    for linux in Linux::ALL {
        let (mut run, [mount, other], ino) = start_with_large_array(linux);
        let (file, mapping, writer) = run_job(&mut run, mount, async |kernel| {
            let (file, mapping) = map_array(&kernel).await?;
            let writer = open(&kernel, "array", O_WRONLY).await?;
            // The first pass loses some pages before the write delegation arrives.
            for _ in 0..2 {
                kernel.read(file, 0..4 * MIB).await?;
            }
            Ok((file, mapping, writer))
        });
        run.run_for(30 * SECOND);
        assert_eq!(run.world.mount(mount).kernel().cached_bytes(ino), 4 * MIB, "{linux:?}");

        // Stores into the same pages, which have no twins yet, must not undo its writes.
        let mut expected = Random::new(1).bytes(4 * MIB as usize);
        let pages = || (0..20).map(|page| page * PAGE);
        pages().for_each(|at| expected[at as usize..][..2].copy_from_slice(b"sw"));
        let stores = Job::start(&mut run, mount, async move |kernel| {
            for at in pages().cycle().take(200) {
                kernel.store(mapping, at, b"s").await?;
                kernel.sleep(Duration::from_micros(20)).await;
            }
            kernel.sync(file).await
        });
        run_job(&mut run, mount, async move |kernel| {
            for at in pages() {
                kernel.write(writer, WriteAt::Offset(at + 1), "w".into()).await?;
            }
            Ok(())
        });
        stores.join(&mut run);
        check_content(&mut run, other, &expected);
    }
}

#[test]
fn a_writable_open_keeps_many_older_pages_unless_another_mount_has_the_file_open() {
    for linux in Linux::ALL {
        for (users, expected) in [(1, 4 * MIB), (2, 0)] {
            let (mut run, mounts, ino) = start_with_large_array(linux);
            for &mount in mounts[..users].iter().rev() {
                run_job(&mut run, mount, async |kernel| {
                    kernel.read(open(&kernel, "array", O_RDONLY).await?, 0..4 * MIB).await
                });
            }

            run_job(&mut run, mounts[0], async |kernel| map_array(&kernel).await);

            let cached = run.world.mount(mounts[0]).kernel().cached_bytes(ino);
            assert_eq!(cached, expected, "{linux:?}, {users} users");
        }
    }
}

#[test]
fn a_shared_array_within_the_limit_keeps_its_pages_between_programs() {
    for (linux, is_read_between) in Linux::ALL.into_iter().zip([false, true].into_iter().cycle()) {
        let (mut run, mounts, ino) = start_with_large_array(linux);
        for mount in mounts {
            run_job(&mut run, mount, async |kernel| open(&kernel, "array", O_RDONLY).await);
        }
        run_job(&mut run, mounts[0], async move |kernel| {
            let file = open(&kernel, "array", O_RDWR).await?;
            kernel.read(file, 0..MIB / 4).await?;
            kernel.close(file).await?;
            if is_read_between {
                kernel.read(open(&kernel, "array", O_RDONLY).await?, MIB..2 * MIB).await?;
            }
            Ok(())
        });

        let (_, mapping) = run_job(&mut run, mounts[0], async |kernel| map_array(&kernel).await);

        let cached = run.world.mount(mounts[0]).kernel().cached_bytes(ino);
        assert_eq!(cached < MIB / 4, is_read_between, "{linux:?}");
        run_job(&mut run, mounts[0], async move |kernel| kernel.store(mapping, 0, b"new").await);
    }
}

#[test]
fn stores_survive_simultaneous_truncations() {
    const SIZE: u64 = 30 * PAGE;
    for linux in Linux::ALL {
        let (mut run, mounts) = start_with(3, linux, Level::OWN, Some(128 << 10));
        let mut expected = Random::new(1).bytes(SIZE as usize);
        create_with(&mut run, mounts[0], "array", &expected);
        let users = mounts.map(|it| run_job(&mut run, it, async |kernel| map_array(&kernel).await));
        // Only now, because the recall of the creator's write delegation drops its pages.
        for (mount, (_, mapping)) in mounts.into_iter().zip(users) {
            run_job(&mut run, mount, async move |kernel| kernel.load(mapping, 0..SIZE).await);
        }
        let jobs = [0, 1].map(|rank| {
            let (file, mapping) = users[rank];
            let offsets = (4 * rank as u64..SIZE).step_by(PAGE as usize);
            offsets.clone().for_each(|at| expected[at as usize..][..4].copy_from_slice(b"rank"));
            // The ranks start within one round trip.
            run.world.network.speed.latency_ns = if rank == 0 { 20_000 } else { 20_000_000 };
            Job::start(&mut run, mounts[rank], async move |kernel| {
                kernel.sleep(Duration::from_millis(100)).await;
                for at in offsets {
                    kernel.store(mapping, at, b"rank").await?;
                }
                let set = SetAttributes { size: Some(SIZE), ..SetAttributes::default() };
                kernel.setattr(file.ino, set).await?;
                kernel.sync(file).await
            })
        });
        jobs.into_iter().for_each(|job| job.join(&mut run));
        check_content(&mut run, mounts[1], &expected);
    }
}

/// Stores into every second page, and returns the file with its expected content.
fn store_into_array(run: &mut Run, mount: Pid, size: u64) -> (OpenFile, Vec<u8>) {
    let mut content = Random::new(size).bytes(size as usize);
    create_with(run, mount, "array", &content);
    run_job(run, mount, async move |kernel| {
        let (file, mapping) = map_array(&kernel).await?;
        for at in (0..size).step_by(2 * PAGE as usize) {
            let page = &mut content[at as usize..][..PAGE as usize];
            page.iter_mut().for_each(|byte| *byte = !*byte);
            kernel.store(mapping, at, page).await?;
        }
        Ok((file, content))
    })
}

#[test]
fn calls_wait_for_a_holder_that_makes_progress() {
    const LENGTH: u64 = 24 * MIB;
    for_seeds(2, |seed, linux, _| {
        // These seeds let mounts buffer.
        let (mut run, [holder, waiter]) = start(1 + 6 * seed, linux);
        create_file(&mut run, holder, "array");
        let mut expected = Random::new(seed).bytes(LENGTH as usize);
        let own = run_job(&mut run, holder, async |kernel| {
            let file = open(&kernel, "array", O_RDWR | O_DIRECT).await?;
            for _ in 0..8 {
                kernel.write(file, WriteAt::Offset(0), "warm".into()).await?;
            }
            Ok(file)
        });
        run.world.network.shared =
            Some(Links { ns_per_byte: 330, is_fair: true, ..Links::default() });
        let data = expected.clone();
        run_job(&mut run, holder, async move |kernel| {
            for (at, piece) in (0..).step_by(MIB as usize).zip(data.chunks(MIB as usize)) {
                kernel.write(own, WriteAt::Offset(at), piece.to_vec().into()).await?;
            }
            Ok(())
        });
        let began = run.world.now;
        let (file, mapping) = run_job(&mut run, waiter, async |kernel| map_array(&kernel).await);
        assert!(run.world.now - began > 12 * SECOND, "the flush was too short for this test");
        run.world.network.shared = None;
        expected[..4].copy_from_slice(b"last");
        run_job(&mut run, waiter, async move |kernel| {
            kernel.store(mapping, 0, b"last").await?;
            kernel.sync(file).await
        });
        check_content(&mut run, holder, &expected);
        Verdict::Correct
    });
}

#[test]
fn stores_outlast_an_outage_that_fails_their_sync() {
    let failed_syncs = Cell::new(0);
    for_seeds(10, |seed, linux, _| {
        let cache_bytes = Some(128 << 10 << (seed % 6));
        let (mut run, mounts) = start_with(seed, linux, Level::OWN, cache_bytes);
        let (file, expected) = store_into_array(&mut run, mounts[0], 40 * PAGE);
        let host = run.plan.client_host(0);
        let sync = Job::start(&mut run, mounts[0], async move |kernel| {
            kernel.sleep(Duration::from_millis(100)).await;
            Ok(kernel.sync(file).await)
        });
        let began = run.world.now;
        (0..3).for_each(|node| run.world.block(host, node));
        if sync.join(&mut run).is_ok() {
            // That is right only if the kernel wrote every store back before the outage.
            check_content(&mut run, mounts[1], &expected);
            return Verdict::Correct;
        }
        failed_syncs.update(|count| count + 1);
        assert!(run.world.now - began < 121 * SECOND, "{} ns", run.world.now - began);
        run.run_for(40 * SECOND);
        (0..3).for_each(|node| run.world.unblock(host, node));
        run.run_for(15 * SECOND);
        check_content(&mut run, mounts[1], &expected);
        run_job(&mut run, mounts[0], async move |kernel| kernel.sync(file).await);
        Verdict::Correct
    });
    assert!(failed_syncs.get() >= seeds(0..10).count() / 3, "too few syncs met the outage");
}

#[test]
fn a_slow_writeback_does_not_delay_reads_of_other_files() {
    for linux in [Linux::V6_1, Linux::V6_18] {
        // With this seed, all writes go through to the cluster.
        let (mut run, [mount, _]) = start(3, linux);
        create_with(&mut run, mount, "index", &[1; 100]);
        let (file, _) = store_into_array(&mut run, mount, 4 * MIB);
        run.world.network.speed.latency_ns = 50_000_000;
        let sync = Job::start(&mut run, mount, async move |kernel| kernel.sync(file).await);
        let began = run.world.now;
        run_job(&mut run, mount, async |kernel| {
            let index = open(&kernel, "index", O_RDONLY).await?;
            assert!(!index.direct);
            kernel.read(index, 0..100).await
        });
        assert!(sync.is_running() && run.world.now - began < SECOND * 7 / 10);
        sync.join(&mut run);
    }
}
