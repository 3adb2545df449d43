//! Applies arbitrary, mostly invalid operations, which must not break any invariant.
//!
//! An operation is often invalid in several ways. The first error detected is stored in the
//! replicated reply cache, so all releases must check in the same order. `replay.rs` records this
//! test's logs to enforce that.

use dfs_proto::random::Random;
use dfs_proto::wire::quota::QuotaLimits;
use dfs_proto::wire::{check, codec};
use dfs_test_support::arbitrary::{Coverage, Source};

use super::*;

/// Operations with a larger encoded size are skipped. They differ from smaller ones only in having
/// longer lists.
const OP_BYTES_MAX: usize = 160;

#[test]
fn arbitrary_operations_preserve_invariants() {
    let mut coverage = Coverage::default();
    let seeds = dfs_test_support::seeds(0..5);
    for seed in seeds.clone() {
        let mut world = World::new();
        let mut random = Random::new(seed);
        let directory = world.directory(ROOT, "a");
        let inner = world.directory(directory, "b");
        let file = world.file("b");
        let link = world.create(ROOT, "c", NewKind::Symlink { target: b"a".to_vec() }).unwrap();
        world.write(file, WriteAt::End, b"content").unwrap();
        let gone = world.file("d");
        world.unlink("d").unwrap();
        world.set_quota(directory, Some(QuotaLimits::default())).unwrap();
        let fork = world.fork(directory, ROOT, "fork").unwrap();
        let snapshots = world.op(Op::OpenSnapshots(directory)).unwrap();
        let snapshots = snapshots.attributes().unwrap().ino;
        let snapshot = world.fork(directory, snapshots, "a").unwrap();
        let shared = world.namespace.child(fork, &name("b")).unwrap();
        let inodes =
            [ROOT, directory, inner, file, link.ino, gone, fork, snapshots, snapshot, shared];
        let inodes = inodes.map(|ino| ino.0);

        let mut refused = 0;
        for _ in 0..3000 {
            let bytes = random.bytes(60);
            let mut source = Source::with_inodes(&bytes, &inodes);
            let Some(op) = source.value::<Op>() else { continue };
            let is_short = Level::OWN.in_cluster(|| codec::length(&op, OP_BYTES_MAX)).is_ok();
            // The leader proposes only operations that pass this check.
            if is_short && check::op(&op).is_ok() {
                coverage.add(&source);
                refused += u64::from(world.op(op).is_err());
            }
        }
        assert!(refused > 100, "only {refused} operations were rejected");
        world.namespace.check_invariants();
    }

    let mut missing = coverage.missing();
    missing.retain(|variant| variant.starts_with("Op::"));
    assert!(missing.is_empty() || seeds.count() == 1, "never applied: {missing:?}");
}
