//! Mounts that lose their lease while they share mapped pages. A mount writes only bytes that its
//! own programs have changed, and it loses none of those unless another mount has changed them too.

use std::time::Duration;

use dfs_client::Call;
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::types::InodeId;
use libc::{O_DIRECT, O_RDONLY};

use super::arrays::check_content;
use super::jobs::{Job, create_with, open, run_job};
use super::ranks::map_array;
use super::verdict::Verdict;
use super::{cache_bytes, for_seeds, start_with};
use crate::calls::write;
use crate::kernel::{Linux, OpenFile};
use crate::run::Run;
use crate::run::checks::excludes_others;
use crate::world::SECOND;
use crate::world::network::Pid;

const ROW: usize = 3072;
const SIZE: usize = 24 * ROW;
const OLD: u8 = 9;

/// Two mounts that own alternate rows. The first has stored into its own, and will be absent.
struct Scene {
    run: Run,
    mounts: [Pid; 2],
    file: OpenFile,
    /// Another file that the first mount has cached.
    unrelated: InodeId,
    is_cut_off: bool,
}

/// Fills the rank's rows with its number.
fn store_rows(run: &mut Run, mount: Pid, rank: u8) -> OpenFile {
    run_job(run, mount, async move |kernel| {
        let (file, mapping) = map_array(&kernel).await?;
        for at in (usize::from(rank) * ROW..SIZE).step_by(2 * ROW) {
            kernel.store(mapping, at as u64, &[rank; ROW]).await?;
        }
        Ok(file)
    })
}

impl Scene {
    /// The first mount has cached the first `cached` bytes before it maps them.
    fn new(seed: u64, linux: Linux, cache_bytes: Option<usize>, cached: u64) -> Self {
        let mut random = Random::new(seed);
        let level = if random.below(4) == 0 { Level::OLDEST } else { Level::OWN };
        let (mut run, mounts) = start_with(seed, linux, level, cache_bytes);
        let unrelated = create_with(&mut run, mounts[1], "unrelated", b"old");
        create_with(&mut run, mounts[1], "array", &[OLD; SIZE]);

        run_job(&mut run, mounts[0], async move |kernel| {
            open(&kernel, "unrelated", O_RDONLY).await?;
            if cached > 0 {
                kernel.read(open(&kernel, "array", O_RDONLY).await?, 0..cached).await?;
            }
            Ok(())
        });
        let file = store_rows(&mut run, mounts[0], 0);
        Scene { run, mounts, file, unrelated, is_cut_off: random.below(2) == 0 }
    }

    fn while_absent(&mut self, work: impl FnOnce(&mut Run)) {
        let host = self.run.plan.client_host(0);
        if self.is_cut_off {
            (0..3).for_each(|node| self.run.world.block(host, node));
            work(&mut self.run);
            for node in 0..3 {
                self.run.world.drop_stalled(host, node);
                self.run.world.unblock(host, node);
            }
        } else {
            self.run.world.pause(self.mounts[0]);
            work(&mut self.run);
            self.run.world.resume(self.mounts[0]);
        }
    }

    /// Whether the first mount's `msync` succeeds.
    fn sync(&mut self, after: Duration) -> bool {
        let file = self.file;
        run_job(&mut self.run, self.mounts[0], async move |kernel| {
            kernel.sleep(after).await;
            Ok(kernel.sync(file).await.is_ok())
        })
    }
}

/// The outage lasts until the second mount has stored its rows, for which it may have to revoke the
/// first one's write delegation.
fn share_rows_with_an_absent_mount(seed: u64, linux: Linux) -> Verdict {
    let mut random = Random::new(!seed);
    let mut scene = Scene::new(seed, linux, cache_bytes(seed), random.below(2 * SIZE as u64));
    let [absent, healthy] = scene.mounts;
    let (session, ino) = (scene.run.world.mount(absent).session(), scene.file.ino);
    let is_revoked =
        scene.run.world.nodes().any(|(_, it)| excludes_others(it.namespace(), session, ino));
    scene.while_absent(|run| {
        let file = store_rows(run, healthy, 1);
        run_job(run, healthy, async move |kernel| kernel.sync(file).await);
    });

    let is_synced = scene.sync(Duration::from_secs(random.below(3)));
    assert!(is_synced || is_revoked, "the outage has failed a sync");

    scene.run.run_for(5 * SECOND);
    let found = run_job(&mut scene.run, healthy, async |kernel| {
        kernel.read(open(&kernel, "array", O_RDONLY | O_DIRECT).await?, 0..SIZE as u64).await
    });
    assert_eq!(found.bytes.len(), SIZE);
    for (at, byte) in found.bytes.into_iter().enumerate() {
        let owner = (at / ROW % 2) as u8;
        let is_reported_loss = owner == 0 && byte == OLD && !is_synced;
        assert!(byte == owner || is_reported_loss, "byte {at} of rank {owner} is {byte}");
    }

    // The mount can store again.
    scene.sync(Duration::ZERO);
    scene.file = store_rows(&mut scene.run, scene.mounts[0], 0);
    assert!(scene.sync(Duration::ZERO));
    let expected = Vec::from_iter((0..SIZE).map(|at| (at / ROW % 2) as u8));
    check_content(&mut scene.run, healthy, &expected);
    Verdict::Correct
}

#[test]
fn an_absent_mount_keeps_the_rows_of_another() {
    for_seeds(20, |seed, linux, _| share_rows_with_an_absent_mount(seed, linux));
}

/// The outage begins while a recall is flushing pages that have no twins.
#[test]
fn whole_pages_do_not_outlive_a_revoked_delegation() {
    share_rows_with_an_absent_mount(100_016, Linux::V6_1);
}

#[test]
fn stores_outlast_the_lease_if_nobody_changes_their_file() {
    for_seeds(10, |seed, linux, _| {
        let mut scene = Scene::new(seed, linux, cache_bytes(seed), SIZE as u64);
        let (healthy, unrelated) = (scene.mounts[1], scene.unrelated);
        scene.while_absent(|run| _ = run.call_ok(healthy, write(unrelated, &"new".into())));

        assert!(scene.sync(Duration::from_secs(seed % 3)));
        let expected = Vec::from_iter((0..SIZE).map(|at| [0, OLD][at / ROW % 2]));
        check_content(&mut scene.run, healthy, &expected);
        Verdict::Correct
    });
}

/// Each mount owns half of the pages, and the first has room for few twins.
#[test]
fn stores_outlast_the_lease_if_nobody_changes_their_pages() {
    for_seeds(10, |seed, linux, _| {
        let cache_bytes = (1 + seed as usize % 8) * 8 * 4096;
        let (mut run, mounts @ [absent, healthy]) =
            start_with(seed, linux, Level::OWN, Some(cache_bytes));
        let ino = create_with(&mut run, healthy, "array", &[OLD; SIZE]);
        // A mount that had the file to itself would take its write delegation.
        for mount in [absent, healthy] {
            run_job(&mut run, mount, async |kernel| open(&kernel, "array", O_RDONLY).await);
        }
        let (file, mapping) = run_job(&mut run, absent, async move |kernel| {
            let (file, mapping) = map_array(&kernel).await?;
            kernel.load(mapping, 0..SIZE as u64).await?;
            kernel.sleep(Duration::from_millis(100)).await;
            Ok((file, mapping))
        });

        let program = Job::start(&mut run, absent, async move |kernel| {
            kernel.sleep(Duration::from_millis(500)).await;
            kernel.store(mapping, 0, &[0; SIZE / 2]).await
        });

        let mut scene = Scene { run, mounts, file, unrelated: ino, is_cut_off: seed % 3 > 0 };
        scene.while_absent(|run| {
            run_job(run, healthy, async |kernel| {
                let (file, mapping) = map_array(&kernel).await?;
                kernel.store(mapping, SIZE as u64 / 2, &[1; SIZE / 2]).await?;
                kernel.sync(file).await
            });
        });
        program.join(&mut scene.run);

        assert!(scene.sync(Duration::from_secs(seed % 3)));
        check_content(&mut scene.run, healthy, &[[0; SIZE / 2], [1; SIZE / 2]].concat());
        Verdict::Correct
    });
}

/// The program gives up, so the leader cannot know of the stores that its mount keeps.
#[test]
fn stores_from_an_outage_give_way_to_later_writes() {
    for_seeds(5, |seed, linux, _| {
        let mut scene = Scene { is_cut_off: true, ..Scene::new(seed, linux, None, 0) };
        let ([absent, healthy], file) = (scene.mounts, scene.file);
        let sync = Job::start(&mut scene.run, absent, async move |kernel| {
            kernel.sleep(Duration::from_millis(100)).await;
            Ok(kernel.sync(file).await)
        });

        let mut was_written = false;
        scene.while_absent(|run| {
            was_written = sync.join(run).is_ok();
            run.call_ok(healthy, write(file.ino, &vec![7; SIZE].into()));
        });
        scene.run.run_for(15 * SECOND);

        check_content(&mut scene.run, healthy, &[7; SIZE]);
        assert_eq!(scene.sync(Duration::ZERO), was_written, "the loss must be reported");
        Verdict::Correct
    });
}

/// On these kernels, a program can exit before its mount has even heard of its stores.
#[test]
fn stores_of_a_program_that_exits_in_an_outage_give_way_to_later_writes() {
    for_seeds(12, |seed, _, _| {
        let linux = [Linux::V4_18, Linux::V6_1, Linux::V6_12][seed as usize % 3];
        let length = [10, SIZE][seed as usize / 2 % 2];
        let (mut run, mounts @ [absent, healthy]) = start_with(seed, linux, Level::OWN, None);
        let ino = create_with(&mut run, healthy, "array", &[OLD; SIZE]);
        let (file, mapping) = run_job(&mut run, absent, async move |kernel| {
            let (file, mapping) = map_array(&kernel).await?;
            kernel.flush(file).await?;
            kernel.load(mapping, 0..SIZE as u64).await?;
            Ok((file, mapping))
        });
        let program = Job::start(&mut run, absent, async move |kernel| {
            kernel.store(mapping, 0, &vec![1; length]).await?;
            kernel.sleep(Duration::from_millis(5)).await;
            kernel.unmap(mapping).await;
            Ok(())
        });

        let mut scene = Scene { run, mounts, file, unrelated: ino, is_cut_off: seed % 2 == 0 };
        scene.while_absent(|run| {
            run.run_for(SECOND);
            run.call_ok(healthy, write(ino, &vec![7; SIZE].into()));
            run.call_ok(healthy, Call::Sync { ino });
        });
        program.join(&mut scene.run);
        scene.run.run_for(15 * SECOND);

        check_content(&mut scene.run, healthy, &[7; SIZE]);
        assert!(!scene.sync(Duration::ZERO), "the loss must be reported");
        Verdict::Correct
    });
}
