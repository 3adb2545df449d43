//! Chooses the seeds for this crate's randomized tests, and prints how to replay a failure.

pub(crate) use dfs_test_support::seeds;

/// Prints how to repeat this test with this seed, if it fails.
pub(crate) struct Replay(pub &'static str, pub u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Replay(test, seed) = self;
            println!("replay: DFS_SEED={seed} cargo test -p dfs-node {test}");
        }
    }
}
