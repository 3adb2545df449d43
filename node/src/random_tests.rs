//! Chooses the seeds for this crate's randomized tests, and prints how to replay a failure.

use std::ops::Range;

/// Returns only `DFS_SEED` if it is set, and otherwise the first `DFS_SEEDS` (default: `count`)
/// seeds.
pub(crate) fn seeds(count: u64) -> Range<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().expect("DFS_SEED and DFS_SEEDS must be numbers"))
    };
    match number("DFS_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("DFS_SEEDS").unwrap_or(count),
    }
}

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
