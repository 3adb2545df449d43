//! With `nocache`, the ranks on one host write to a shared file concurrently.

use std::time::Duration;

use dfs_proto::random::Random;
use dfs_proto::wire::namespace::WriteAt;
use libc::O_RDWR;

use super::arrays::check_content;
use super::jobs::{Job, create_with, open};
use super::verdict::Verdict;
use super::{for_seeds, start};
use crate::kernel::{Linux, Load};
use crate::run::Run;
use crate::world::network::{Pid, Speed};

const RANKS: usize = 8;
const RECORDS: usize = 6 * RANKS;
/// Neighbors share pages.
const RECORD_BYTES: usize = 9000;

fn start_uncached(seed: u64, linux: Linux) -> (Run, [Pid; 2]) {
    let (mut run, mounts) = start(seed, linux);
    mounts.iter().for_each(|mount| run.world.mount(*mount).disable_caches());
    create_with(&mut run, mounts[0], "array", &vec![1; RECORDS * RECORD_BYTES]);
    (run, mounts)
}

/// Writes interleaved records from both mounts, and checks them. The first `mappers` ranks change
/// to a mapping halfway. Returns the time that the writes took.
fn write_records(run: &mut Run, mounts: [Pid; 2], mappers: usize) -> Duration {
    let expected = Random::new(run.plan.seed).bytes(RECORDS * RECORD_BYTES);
    let began = run.world.now;

    let jobs: [_; RANKS] = std::array::from_fn(|rank| {
        let data = expected.clone();
        Job::start(run, mounts[rank % 2], async move |kernel| {
            let file = open(&kernel, "array", O_RDWR).await?;
            let mut mapping = None;
            for (index, record) in data.chunks(RECORD_BYTES).enumerate().skip(rank).step_by(RANKS) {
                if rank < mappers && index >= RECORDS / 2 && mapping.is_none() {
                    mapping = kernel.map(file).await;
                }

                let at = (index * RECORD_BYTES) as u64;
                match mapping {
                    Some(mapping) => kernel.store(mapping, at, record).await?,
                    None => kernel.write(file, WriteAt::Offset(at), record.to_vec().into()).await?,
                }
            }
            kernel.close(file).await
        })
    });
    jobs.into_iter().for_each(|job| job.join(run));
    let elapsed = Duration::from_nanos(run.world.now - began);

    check_content(run, mounts[0], &expected);
    elapsed
}

#[test]
fn writes_and_stores_of_all_ranks_survive() {
    for_seeds(10, |seed, linux, load| {
        let (mut run, mounts) = start_uncached(seed, linux);
        // A stalling kernel may fail calls, which a job does not allow.
        let load = if load == Load::Stalling { Load::Heavy } else { load };
        mounts.iter().for_each(|mount| run.world.mount(*mount).set_load(load));

        write_records(&mut run, mounts, seed as usize % 3);
        Verdict::Correct
    });
}

#[test]
fn ranks_do_not_queue_for_the_inode_lock() {
    let [serial, parallel] = [Linux::V6_1, Linux::V6_18].map(|linux| {
        let (mut run, mounts) = start_uncached(1, linux);
        run.world.network.speed = Speed { latency_ns: 5_000_000, jitter_ns: 1000, ns_per_byte: 1 };
        write_records(&mut run, mounts, 0)
    });

    assert!(2 * parallel < serial, "{parallel:?} in parallel, and {serial:?} one at a time");
}
