//! Applies arbitrary, mostly invalid operations, which must not break any invariant.
//!
//! An operation is often invalid in several ways. The first error detected is stored in the
//! replicated reply cache, so all releases must check in the same order. `replay.rs` records this
//! test's logs to enforce that.

use dfs_proto::random::Random;
use dfs_proto::wire::check;
use dfs_test_support::arbitrary;

use super::*;

/// Operations with a larger encoded size are skipped. They differ from smaller ones only in having
/// longer lists.
const OP_BYTES_MAX: usize = 160;

#[test]
fn arbitrary_operations_preserve_invariants() {
    for seed in dfs_test_support::seeds(0..5) {
        let mut world = World::new();
        let mut random = Random::new(seed);
        let directory = world.directory(ROOT, "a");
        let inner = world.directory(directory, "b");
        let file = world.file("b");
        let link = world.create(ROOT, "c", NewKind::Symlink { target: b"a".to_vec() }).unwrap();
        world.write(file, WriteAt::End, b"content").unwrap();
        let gone = world.file("d");
        world.unlink("d").unwrap();
        let inodes = [ROOT, directory, inner, file, link.ino, gone].map(|ino| ino.0);
        let mut refused = 0;
        for _ in 0..1500 {
            let bytes = random.bytes(60);
            let Some(op) = arbitrary::Source::with_inodes(&bytes, &inodes).value::<Op>() else {
                continue;
            };
            let is_short = dfs_proto::wire::codec::length(&op, OP_BYTES_MAX).is_ok();
            // The leader proposes only operations that pass this check.
            if is_short && check::op(&op).is_ok() {
                refused += u64::from(world.op(op).is_err());
            }
        }
        assert!(refused > 100, "only {refused} operations were rejected");
        world.namespace.check_invariants();
    }
}
