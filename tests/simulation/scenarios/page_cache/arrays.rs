//! Mapped arrays, in which an update changes hundreds of separate runs of bytes per page.

use std::ops::Range;
use std::time::Duration;

use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::wire::namespace::WriteAt;
use libc::{O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::jobs::{Job, create_with, locked, log_entries, open, run_job};
use super::verdict::Verdict;
use super::{cache_bytes, for_seeds, start_with};
use crate::calls::create_file;
use crate::kernel::{Kernel, Linux, Load, Mapping, PAGE};
use crate::run::Run;
use crate::world::network::Pid;

/// Every `stride`th byte of a range.
#[derive(Clone)]
struct Elements {
    range: Range<u64>,
    stride: usize,
}

impl Elements {
    /// Increments those in `bytes`, which begin at `offset`.
    fn increment(&self, offset: u64, bytes: &mut [u8]) {
        let skipped = offset.saturating_sub(self.range.start).next_multiple_of(self.stride as u64);
        let end = self.range.end.min(offset + bytes.len() as u64);
        for at in (self.range.start + skipped..end).step_by(self.stride) {
            let byte = &mut bytes[(at - offset) as usize];
            *byte = byte.wrapping_add(1);
        }
    }

    async fn increment_mapped(&self, kernel: &Kernel, mapping: Mapping) -> Result<(), Status> {
        for index in self.range.start / PAGE..self.range.end.div_ceil(PAGE) {
            kernel
                .change_page(mapping, index, |page| {
                    self.increment(index * PAGE, &mut page.bytes.borrow_mut())
                })
                .await?;
        }
        Ok(())
    }
}

fn noise(random: &mut Random, size: u64) -> Vec<u8> {
    (0..size).map(|_| random.next() as u8).collect()
}

pub fn check_content(run: &mut Run, mount: Pid, expected: &[u8]) {
    let found = run_job(run, mount, async |kernel| {
        let file = open(&kernel, "array", O_RDONLY | O_DIRECT).await?;
        Ok(kernel.read(file, 0..1 << 30).await?.bytes)
    });
    assert_eq!(found.len(), expected.len());
    let wrong = (0..found.len()).find(|at| found[*at] != expected[*at]);
    assert_eq!(wrong.map(|at| (at, found[at], expected[at])), None);
}

/// The log entries that it takes `writers` mounts to update equal slices of 300 pages.
fn entries_to_update(writers: u64, stride: usize) -> u64 {
    const SIZE: u64 = 300 * PAGE - 800;
    let (mut run, mounts) = start_with(1, Linux::V6_18, Level::OWN, None);
    let mut expected = noise(&mut Random::new(1), SIZE);
    create_with(&mut run, mounts[1], "array", &expected);
    let before = log_entries(&run);
    let jobs = Vec::from_iter((0..writers).zip(mounts).map(|(rank, mount)| {
        let slice = Elements { range: rank * SIZE / writers..(rank + 1) * SIZE / writers, stride };
        slice.increment(0, &mut expected);
        Job::start(&mut run, mount, async move |kernel| {
            let file = open(&kernel, "array", O_RDWR).await?;
            slice.increment_mapped(&kernel, kernel.map(file).await.expect("a mapping")).await?;
            kernel.sync(file).await
        })
    }));
    jobs.into_iter().for_each(|job| job.join(&mut run));
    let entries = log_entries(&run) - before;
    check_content(&mut run, mounts[1], &expected);
    entries
}

#[test]
fn cost_does_not_depend_on_the_bytes_stored() {
    for writers in [1, 2] {
        let entries = [1, 8, 512].map(|stride| entries_to_update(writers, stride));
        println!(" {writers} writers: {entries:?} log entries");
        // A recall makes the kernel write the first pages back one by one.
        let limit = if writers == 1 { 12 } else { 100 };
        assert!(entries.iter().all(|count| *count <= limit));
    }
}

/// Three processes own interleaved bytes of the same pages, each under its own lock file. A fourth
/// changes the bytes in between with write(2).
fn interleave(seed: u64, linux: Linux, load: Load) -> Verdict {
    const ROUNDS: usize = 5;
    let (mut run, mounts) = start_with(seed, linux, Level::OWN, cache_bytes(seed));
    let mut random = Random::new(seed);
    let size = PAGE + random.below(4 * PAGE);
    let stride = [4, 48, 400][random.below(3) as usize];
    let gap = stride as u64 / 4;
    let mut expected = noise(&mut random, size);
    create_with(&mut run, mounts[0], "array", &expected);
    (0..3).for_each(|rank| _ = create_file(&mut run, mounts[0], &format!("lock{rank}")));
    let load = if load == Load::Stalling { Load::Light } else { load };
    mounts.iter().for_each(|mount| run.world.mount(*mount).set_load(load));
    let longest = [2, 50, 600][random.below(3) as usize];
    let pause = move |random: &mut Random| Duration::from_micros(random.below(longest * 1000));
    let mut jobs = Vec::from_iter((0..3).map(|rank| {
        let (own, mut random) = (Elements { range: rank * gap..size, stride }, random.fork());
        (0..ROUNDS).for_each(|_| own.increment(0, &mut expected));
        Job::start(&mut run, mounts[rank as usize % 2], async move |kernel| {
            let lock = open(&kernel, &format!("lock{rank}"), O_RDONLY).await?;
            let file = open(&kernel, "array", O_RDWR).await?;
            let mapping = kernel.map(file).await.expect("a mapping");
            for _ in 0..ROUNDS {
                locked(&kernel, lock, own.increment_mapped(&kernel, mapping)).await?;
                kernel.sleep(pause(&mut random)).await;
            }
            Ok(())
        })
    }));
    let offsets = Vec::from_iter((3 * gap..size).step_by(stride).take(30));
    offsets.iter().for_each(|at| expected[*at as usize] = b'w');
    jobs.push(Job::start(&mut run, mounts[0], async move |kernel| {
        let file = open(&kernel, "array", O_WRONLY).await?;
        for at in offsets {
            kernel.write(file, WriteAt::Offset(at), "w".into()).await?;
            kernel.sleep(pause(&mut random) / 4).await;
        }
        Ok(())
    }));
    jobs.into_iter().for_each(|job| job.join(&mut run));
    check_content(&mut run, mounts[1], &expected);
    Verdict::Correct
}

#[test]
fn interleaved_bytes_survive() {
    for_seeds(20, interleave);
}
