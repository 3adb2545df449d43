//! Mapped arrays under a quota, near whose limit a write waits for the recall of its own file.

use std::cell::Cell;
use std::time::Duration;

use dfs_client::Call;
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::ROOT;
use dfs_proto::wire::namespace::{NewKind, Op, Query, SetAttributes, SyncStage, WriteAt};
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};
use dfs_test_support::seeds;
use libc::{O_DIRECT, O_RDWR};

use super::jobs::{Job, locked, run_job};
use super::verdict::Verdict;
use super::{for_seeds, start_with};
use crate::calls::name;
use crate::kernel::{Kernel, Linux, Mapping, OpenFile, PAGE};
use crate::run::Run;
use crate::world::SECOND;
use crate::world::links::Links;
use crate::world::network::Pid;

const MIB: u64 = 1 << 20;
const SIZE: u64 = 48 * PAGE;
const ROW: u64 = PAGE / 2;

/// Returns the client that has set the quota.
fn create_under_quota(run: &mut Run, mount: Pid, bytes: u64) -> Pid {
    run.run_for(14 * SECOND);
    let top = run.create(mount, ROOT, "top", NewKind::Directory);
    run.run_for(SECOND);

    let limits = Some(QuotaLimits { bytes: Some(bytes), files: None });
    let set = SetQuota { ino: top, limits, user: None };
    let admin = run.start_client(run.plan.clients);
    run.call(admin, Call::Op(Op::SetQuota(set))).expect("a quota");
    run.create(mount, top, "array", NewKind::File);
    admin
}

async fn open_array(kernel: &Kernel, flags: i32) -> Result<OpenFile, Status> {
    kernel.open(kernel.walk(ROOT, &["top", "array"].map(name)).await?, flags).await
}

async fn map_array(kernel: &Kernel) -> Result<(OpenFile, Mapping), Status> {
    let file = open_array(kernel, O_RDWR).await?;
    Ok((file, kernel.map(file).await.expect("a mapping")))
}

/// Each of two ranks owns half of every page.
async fn store_rows(kernel: &Kernel, mapping: Mapping, rank: u8) -> Result<(), Status> {
    for at in (u64::from(rank) * ROW..SIZE).step_by(PAGE as usize) {
        kernel.store(mapping, at, &[rank + 1; ROW as usize]).await?;
    }
    Ok(())
}

/// Opens the array, and earns its write delegation with some writes.
async fn map_as_writer(kernel: &Kernel) -> Result<(OpenFile, Mapping), Status> {
    let (file, mapping) = map_array(kernel).await?;
    for _ in 0..8 {
        kernel.write(file, WriteAt::Offset(0), vec![1].into()).await?;
        kernel.sleep(Duration::from_millis(10)).await;
    }
    Ok((file, mapping))
}

/// Starts with a sparse array that just fits into its quota. Also returns the quota's owner.
fn start_at_the_limit(seed: u64, linux: Linux, level: Level) -> (Run, [Pid; 2], Pid) {
    let (mut run, mounts) = start_with(seed, linux, level, None);
    let admin = create_under_quota(&mut run, mounts[0], SIZE);
    run_job(&mut run, mounts[0], async |kernel| {
        let ino = kernel.walk(ROOT, &["top", "array"].map(name)).await?;
        kernel.setattr(ino, SetAttributes { size: Some(SIZE), ..Default::default() }).await
    });
    (run, mounts, admin)
}

fn check_rows(run: &mut Run, mount: Pid) {
    let found = run_job(run, mount, async |kernel| {
        kernel.read(open_array(&kernel, O_RDWR | O_DIRECT).await?, 0..SIZE).await
    });
    let is_wrong = |at: &u64| u64::from(found.bytes[*at as usize]) != at / ROW % 2 + 1;
    assert_eq!((0..SIZE).find(is_wrong), None);
}

/// Runs `test`, which returns whether the first mount has needed a claim.
fn expect_claims(count: u64, test: impl Fn(u64, Linux) -> bool) {
    let claims = Cell::new(0);
    for_seeds(count, |seed, linux, _| {
        claims.update(|count| count + usize::from(test(seed, linux)));
        Verdict::Correct
    });
    assert!(claims.get() >= seeds(0..count).count() / 4, "too few recalls were blocked");
}

#[test]
fn a_recall_that_its_own_write_blocks_keeps_all_rows() {
    expect_claims(20, |seed, linux| {
        let mut random = Random::new(seed);
        let level = if random.below(5) == 0 { Level::OLDEST } else { Level::OWN };
        let (mut run, mounts, _) = start_at_the_limit(seed, linux, level);
        let (file, _) = run_job(&mut run, mounts[0], async |kernel| {
            let (file, mapping) = map_as_writer(&kernel).await?;
            store_rows(&kernel, mapping, 0).await.map(|()| (file, mapping))
        });

        let delays = [0; 2].map(|_| Duration::from_millis(random.below(300)));
        let first = Job::start(&mut run, mounts[0], async move |kernel| {
            kernel.sleep(delays[0]).await;
            kernel.sync(file).await
        });
        run_job(&mut run, mounts[1], async move |kernel| {
            kernel.sleep(delays[1]).await;
            let (file, mapping) = map_array(&kernel).await?;
            store_rows(&kernel, mapping, 1).await?;
            kernel.sync(file).await
        });
        first.join(&mut run);

        check_rows(&mut run, mounts[1]);
        run.world.mount(mounts[0]).safeguards().contains(&"store_claims")
    });
}

#[test]
fn a_lock_shows_the_stores_that_wait_at_the_limit() {
    expect_claims(10, |seed, linux| {
        let (mut run, mounts, _) = start_at_the_limit(seed, linux, Level::OWN);
        run_job(&mut run, mounts[0], async |kernel| {
            let (file, mapping) = map_as_writer(&kernel).await?;
            locked(&kernel, file, async {
                store_rows(&kernel, mapping, 0).await?;
                store_rows(&kernel, mapping, 1).await
            })
            .await
        });

        let found = run_job(&mut run, mounts[1], async |kernel| {
            let (file, mapping) = map_array(&kernel).await?;
            locked(&kernel, file, kernel.load(mapping, 0..SIZE)).await
        });

        assert_eq!(found.iter().position(|byte| *byte == 0), None);
        run.world.mount(mounts[0]).safeguards().contains(&"store_claims")
    });
}

#[test]
fn a_sync_and_an_operation_on_the_tree_wait_for_the_stores_at_the_limit() {
    expect_claims(10, |seed, linux| {
        let (mut run, [holder, _], admin) = start_at_the_limit(seed, linux, Level::OWN);
        let file = run_job(&mut run, holder, async |kernel| {
            let (file, mapping) = map_as_writer(&kernel).await?;
            store_rows(&kernel, mapping, 0).await.map(|()| file)
        });

        let call = match seed % 2 {
            0 => Call::Query(Query::Sync(SyncStage::Begin)),
            _ => Call::Op(Op::Measure(ROOT)),
        };
        run.call_ok(admin, call);

        let session = run.world.mount(holder).session();
        assert!(run.world.nodes().any(|(_, it)| !it.namespace().may_buffer(session, file.ino)));
        run.world.mount(holder).safeguards().contains(&"store_claims")
    });
}

/// The second rank exits during an outage, so its mount takes a claim when it is back.
#[test]
fn no_claimant_passes_the_claim_that_replaces_a_delegation() {
    expect_claims(12, |seed, _| {
        let linux = [Linux::V4_18, Linux::V6_1, Linux::V6_12][seed as usize % 3];
        let (mut run, [holder, absent], _) = start_at_the_limit(seed, linux, Level::OWN);
        let mapping = run_job(&mut run, absent, async |kernel| {
            let (file, mapping) = map_array(&kernel).await?;
            kernel.flush(file).await?;
            kernel.load(mapping, 0..SIZE).await.map(|_| mapping)
        });
        let rank = Job::start(&mut run, absent, async move |kernel| {
            kernel.sleep(Duration::from_millis(5)).await;
            store_rows(&kernel, mapping, 1).await?;
            kernel.unmap(mapping).await;
            Ok(())
        });

        let host = run.plan.client_host(1);
        (0..3).for_each(|node| run.world.block(host, node));
        run.run_for(20 * SECOND);
        let file = run_job(&mut run, holder, async |kernel| {
            let (file, mapping) = map_as_writer(&kernel).await?;
            store_rows(&kernel, mapping, 0).await.map(|()| file)
        });
        (0..3).for_each(|node| run.world.unblock(host, node));
        rank.join(&mut run);
        run.run_for(20 * SECOND);
        run_job(&mut run, holder, async move |kernel| kernel.sync(file).await);

        check_rows(&mut run, holder);
        run.world.mount(holder).safeguards().contains(&"store_claims")
    });
}

/// A writeback that waits for a slow link must not be taken for one that waits for the quota.
#[test]
fn slow_writeback_under_a_quota_keeps_other_mounts_bytes() {
    const SIZE: u64 = 6 * MIB;
    let (mut run, [holder, other]) = start_with(1, Linux::V6_18, Level::OWN, Some(4 << 20));
    create_under_quota(&mut run, holder, 100 << 30);
    let mut expected = Random::new(1).bytes(SIZE as usize);
    run.world.network.shared = Some(Links { ns_per_byte: 330, ..Links::default() });
    let content = expected.clone();
    let own = run_job(&mut run, holder, async move |kernel| {
        let ino = kernel.walk(ROOT, &["top", "array"].map(name)).await?;
        let file = kernel.open(ino, O_RDWR).await?;
        kernel.setattr(ino, SetAttributes { size: Some(SIZE), ..Default::default() }).await?;
        let mapping = kernel.map(file).await.expect("a mapping");
        for at in (0..SIZE).step_by(PAGE as usize) {
            kernel.store(mapping, at, &content[at as usize..][..PAGE as usize - 1]).await?;
        }
        Ok(file)
    });
    expected.iter_mut().rev().step_by(PAGE as usize).for_each(|last| *last = 0);
    let offsets = (0..SIZE as usize).rev().step_by(100 * PAGE as usize);
    offsets.clone().for_each(|at| expected[at] = b'x');
    let file = run_job(&mut run, other, async move |kernel| {
        let ino = kernel.walk(ROOT, &["top", "array"].map(name)).await?;
        let file = kernel.open(ino, O_RDWR | O_DIRECT).await?;
        for at in offsets {
            kernel.write(file, WriteAt::Offset(at as u64), "x".into()).await?;
        }
        kernel.sync(file).await.map(|_| file)
    });
    run.world.network.shared = None;
    run_job(&mut run, holder, async move |kernel| kernel.sync(own).await);
    let found = run_job(&mut run, other, async move |kernel| kernel.read(file, 0..SIZE).await);
    assert_eq!((0..expected.len()).find(|at| found.bytes[*at] != expected[*at]), None);
}
