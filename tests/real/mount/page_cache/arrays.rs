//! Mapped arrays that are larger than the twins.

use std::fs;
use std::sync::Barrier;

use dfs_proto::random::Random;
use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::{Mount, require};
use nix::fcntl::OFlag;

use super::{Mounts, assert_same, open};

#[test]
fn ranks_without_locks_keep_each_others_rows() {
    const BATCH: usize = 100_000;
    const SIZE: usize = 120 * BATCH;
    require!(Fuse);
    let mounts = Mounts::with(Mount::with, &["--cache", "8MiB"]);
    let [old, new] = [1, 2].map(|seed| Random::new(seed).bytes(SIZE));
    for is_cached in [false, true] {
        let paths = if is_cached { mounts.new_cached_file(&old) } else { mounts.new_file(&old) };
        let stored = Barrier::new(2);
        let update = |rank: usize| {
            let file = open(&paths[rank], OFlag::O_RDWR).unwrap();
            let mapping = Mapping::new(&file, SIZE, MapMode::SharedWrite).unwrap();
            let mut starts = (rank * BATCH..SIZE).step_by(2 * BATCH);
            let result = starts.try_for_each(|at| mapping.store(at, &new[at..][..BATCH]));
            stored.wait();
            result.and_then(|()| mapping.sync()).unwrap();
        };
        std::thread::scope(|scope| {
            scope.spawn(|| update(0));
            update(1);
        });
        assert_same(&fs::read(&paths[0]).unwrap(), &new, "the array");
    }
}
