//! A write that bypasses the page cache is seen on its own mount no later than on others, also
//! before it has returned.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use dfs_proto::wire::namespace::WriteAt;
use libc::{O_RDONLY, O_WRONLY};

use super::jobs::{Job, create_with, open, run_job};
use super::verdict::Verdict;
use super::{for_seeds, start};
use crate::kernel::Load;
use crate::world::MILLISECOND;

const WRITES: u8 = 20;

#[test]
fn cached_reader_is_never_behind_another_mount() {
    for_seeds(10, |seed, linux, load| {
        let (mut run, mounts) = start(seed, linux);
        create_with(&mut run, mounts[1], "counter", &[0]);
        let readers = mounts.map(|mount| {
            run_job(&mut run, mount, async |kernel| open(&kernel, "counter", O_RDONLY).await)
        });

        // The writer's mount is the last to hear of each commit.
        run.world.network.slow.insert(run.plan.client_host(0), 2 * MILLISECOND);
        let load = if load == Load::Stalling { Load::Light } else { load };
        let newest = Rc::new(Cell::new(0));
        let jobs = [0, 1].map(|index| {
            let newest = newest.clone();
            run.world.mount(mounts[index]).set_load(load);
            Job::start(&mut run, mounts[index], async move |kernel| {
                while newest.get() < WRITES {
                    let seen = newest.get();
                    let found = kernel.read(readers[index], 0..1).await?.bytes[0];
                    assert!(found >= seen, "mount {index} reads {found} after {seen} was read");

                    newest.update(|newest| newest.max(found));
                    kernel.sleep(Duration::from_micros(500)).await;
                }
                Ok(())
            })
        });

        run_job(&mut run, mounts[0], async |kernel| {
            let file = open(&kernel, "counter", O_WRONLY).await?;
            for value in 1..=WRITES {
                kernel.write(file, WriteAt::Offset(0), vec![value].into()).await?;
                kernel.sleep(Duration::from_millis(20)).await;
            }
            kernel.close(file).await
        });
        jobs.into_iter().for_each(|job| job.join(&mut run));
        Verdict::Correct
    });
}
