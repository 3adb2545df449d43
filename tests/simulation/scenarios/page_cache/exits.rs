//! Programs that close their descriptor, store at unequal speeds, and exit without `msync`. From
//! then on, everybody sees their stores, and these never land on top of a later write.

use std::ops::Range;
use std::time::Duration;

use dfs_client::environment::Environment;
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::types::{ByteRange, InodeId, ROOT};
use dfs_proto::wire::namespace::{Op, Query, SyncStage, WriteAt};
use libc::{O_RDONLY, O_RDWR, O_WRONLY};

use super::arrays::check_content;
use super::jobs::{Job, create_with, open, run_job};
use super::ranks::map_array;
use super::verdict::Verdict;
use super::waits::check_bystander;
use super::{for_seeds, start_mounts};
use crate::calls::write;
use crate::kernel::{Linux, Load, Mapping, OpenFile, PAGE};
use crate::run::Run;
use crate::run::checks::excludes_others;
use crate::world::network::Pid;
use crate::world::{Death, MILLISECOND, SECOND};

const RANKS: usize = 3;

/// A job whose ranks have just exited.
struct Finished {
    run: Run,
    random: Random,
    /// The last one has run no rank.
    mounts: [Pid; RANKS + 1],
    library: Pid,
    /// A mapping on the last mount, which has not been used.
    unused: Mapping,
    ino: InodeId,
    expected: Vec<u8>,
}

impl Finished {
    fn new(seed: u64, linux: Linux, load: Load) -> Self {
        let mut random = Random::new(seed);
        let cache_bytes = Some(256 << 10 << random.below(3));
        let (mut run, [mounts @ .., library]) =
            start_mounts::<{ RANKS + 2 }>(seed, linux, Level::OWN, cache_bytes);
        for mount in mounts {
            let revoke_after = Some(Duration::from_secs(8));
            run.world
                .mount(mount)
                .set_environment(Environment { revoke_after, ..Environment::default() });
        }

        let part = 12 * PAGE + random.below(12 * PAGE);
        let size = RANKS as u64 * part;
        let ino = create_with(&mut run, mounts[RANKS], "array", &random.bytes(size as usize));
        let (_, unused) = run_job(&mut run, mounts[RANKS], async |it| map_array(&it).await);
        let ranks: [_; RANKS] = std::array::from_fn(|rank| {
            run_job(&mut run, mounts[rank], async move |kernel| {
                let (file, mapping) = map_array(&kernel).await?;
                kernel.flush(file).await?;
                kernel.load(mapping, 0..size).await?;
                Ok((file, mapping))
            })
        });

        // Data is slow, and other messages are not.
        run.world.network.speed.ns_per_byte = 4000;
        let expected = random.bytes(size as usize);
        let mut job = Finished { run, random, mounts, library, unused, ino, expected };
        let load =
            if load == Load::Stalling || linux.has_temporary_pages() { Load::Light } else { load };
        let processes: [_; RANKS] = std::array::from_fn(|rank| {
            job.run.world.mount(mounts[rank]).set_load(load);
            let start = rank as u64 * part;
            job.start_rank(mounts[rank], ranks[rank], start..start + part)
        });
        processes.into_iter().for_each(|process| process.join(&mut job.run));

        // These kernels let a program exit before the mount has heard of its stores.
        if linux.has_temporary_pages() {
            job.run.run_for(300 * MILLISECOND);
        }
        for (mount, (file, _)) in mounts.into_iter().zip(ranks) {
            job.run.world.mount(mount).start_process(async move |it| it.release(file).await);
        }
        job
    }

    fn start_rank(
        &mut self,
        mount: Pid,
        (_, mapping): (OpenFile, Mapping),
        own: Range<u64>,
    ) -> Job<()> {
        let bytes = self.expected[own.start as usize..own.end as usize].to_vec();
        let pause = Duration::from_micros([1, 300, 5000][self.random.below(3) as usize]);
        let rest = Duration::from_millis(200 + self.random.below(100));
        Job::start(&mut self.run, mount, async move |kernel| {
            for (at, row) in own.step_by(3000).zip(bytes.chunks(3000)) {
                kernel.store(mapping, at, row).await?;
                kernel.sleep(pause).await;
            }
            kernel.sleep(rest).await;
            kernel.unmap(mapping).await;
            Ok(())
        })
    }

    /// A mount that still holds stores for which nothing waits.
    fn holder(&mut self) -> Option<Pid> {
        let mut mounts = self.mounts.into_iter();
        mounts.find(|it| !self.run.world.mount(*it).files_with_covered_stores().is_empty())
    }

    fn has_claim(&mut self, mount: Pid) -> bool {
        let session = self.run.world.mount(mount).session();
        self.run.world.nodes().map(|(_, node)| node.namespace()).all(|namespace| {
            namespace.may_buffer(session, self.ino)
                && !excludes_others(namespace, session, self.ino)
        })
    }

    /// Pauses a mount that has a claim. Returns it, unless it had just sent the claim's release.
    fn pause_claimant(&mut self) -> Option<Pid> {
        let claimant = self.mounts.into_iter().find(|mount| self.has_claim(*mount))?;
        self.run.world.network.speed.ns_per_byte = 1;
        self.run.world.pause(claimant);

        self.run.run_for(100 * MILLISECOND);
        self.has_claim(claimant).then_some(claimant)
    }

    fn read_with_library(&mut self) {
        let range = ByteRange { offset: 0, length: self.expected.len() as u64 };
        let found = self.run.call_ok(self.library, Call::Read { ino: self.ino, range });
        assert!(matches!(found, Reply::Bytes(it) if it == self.expected), "stores are missing");
    }

    /// Uses the file in one of the ways that must come after the stores.
    fn use_file(&mut self) {
        let mount = self.mounts[self.random.below(RANKS as u64 + 1) as usize];
        let size = self.expected.len() as u64;
        match self.random.below(6) {
            0 => self.read_with_library(),
            1 => {
                self.run.call_ok(self.library, Call::Query(Query::Sync(SyncStage::Begin)));
                assert_eq!(self.holder(), None, "a sync has left stores behind");
            }
            2 => {
                let measure = Op::Measure(ROOT);
                self.run.call_ok(self.library, Call::Op(measure));
                assert_eq!(self.holder(), None, "an operation on the tree has left stores behind");
            }
            3 => {
                let found = run_job(&mut self.run, mount, async move |kernel| {
                    kernel.read(open(&kernel, "array", O_RDONLY).await?, 0..size).await
                });
                assert!(found.bytes == self.expected, "stores are missing");
            }
            choice => {
                let at = size / RANKS as u64 * (1 + self.random.below(RANKS as u64)) - 5;
                self.expected[at as usize..][..5].copy_from_slice(b"later");
                run_job(&mut self.run, mount, async move |kernel| {
                    let file =
                        open(&kernel, "array", if choice == 4 { O_WRONLY } else { O_RDWR }).await?;
                    if file.mode.read {
                        let mapping = kernel.map(file).await.expect("a mapping");
                        kernel.store(mapping, at, b"later").await?;
                    } else {
                        kernel.write(file, WriteAt::Offset(at), "later".into()).await?;
                    }
                    kernel.sync(file).await
                });
            }
        }
    }

    fn check_in_the_end(mut self) -> Verdict {
        self.run.world.network.speed.ns_per_byte = 1;
        self.run.run_for(5 * SECOND);
        assert_eq!(self.holder(), None);
        check_content(&mut self.run, self.mounts[RANKS], &self.expected);
        Verdict::Correct
    }
}

#[test]
fn stores_precede_whatever_follows_the_exit() {
    for_seeds(20, |seed, linux, load| {
        let mut job = Finished::new(seed, linux, load);
        job.run.world.network.speed.ns_per_byte = 1;
        job.use_file();
        job.check_in_the_end()
    });
}

/// Runs the test with a job that has left stores in a mount, which is paused.
fn with_paused_holder(test: impl Fn(&mut Finished, Pid)) {
    for_seeds(3, |seed, _, load| {
        let mut jobs = (0..50).map(|n| Finished::new(50 * seed + n, Linux::V6_12, load));
        let found = jobs.find_map(|mut job| Some((job.pause_claimant()?, job)));
        let (holder, mut job) = found.expect("some job exits before its stores are written");

        test(&mut job, holder);
        job.check_in_the_end()
    });
}

#[test]
fn a_new_leader_waits_for_a_silent_holder() {
    with_paused_holder(|job, holder| {
        let leader = job.run.leader_host().and_then(|host| job.run.world.pid_on(host));
        job.run.world.kill(leader.expect("a leader"), Death::Killed);
        let stat = job.run.send(job.library, Call::Query(Query::Attributes { ino: job.ino }));
        job.run.run_for(6 * SECOND);
        assert!(!job.run.is_complete(stat), "the claim has ended with the lease or the leader");

        job.run.world.resume(holder);
        job.run.wait(stat).expect("a stat");
        job.read_with_library();
    });
}

#[test]
fn a_silent_holder_delays_no_bystander() {
    with_paused_holder(|job, holder| {
        let (mount, mapping, size) = (job.mounts[RANKS], job.unused, job.expected.len() as u64);
        let reader = Job::start(&mut job.run, mount, async move |kernel| {
            kernel.load(mapping, 0..size).await
        });
        check_bystander(&mut job.run, mount, "a claim");

        job.run.world.resume(holder);
        assert!(reader.join(&mut job.run) == job.expected, "stores are missing");
    });
}

#[test]
fn a_revoked_holder_writes_nothing() {
    with_paused_holder(|job, holder| {
        job.run.run_for(10 * SECOND);
        job.expected.fill(7);
        job.run.call_ok(job.library, write(job.ino, &job.expected.clone().into()));

        let session = job.run.world.mount(holder).session();
        job.run.world.resume(holder);
        job.run.run_for(5 * SECOND);
        assert_ne!(job.run.world.mount(holder).session(), session, "the loss went unnoticed");
    });
}
