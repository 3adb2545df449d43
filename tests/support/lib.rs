//! Code shared by the tests and benchmarks.
//!
//! The crate root exports a harness for real processes: [`Cluster`], [`Mount`] and [`run`].
//! Processes, mounts and directories are cleaned up on drop, even if a test fails. The public
//! modules provide input generators, reference models and fault injection.
#![allow(clippy::disallowed_methods)]

pub mod allocator;
pub mod arbitrary;
pub mod fsx;
pub mod http;
pub mod linearizability;
pub mod mapping;
pub mod posix;
pub mod proxy;
pub mod raw_client;

mod binaries;
mod cluster;
mod files;
mod mount;
mod prerequisites;
mod process;
mod wait;

pub use binaries::*;
pub use cluster::*;
pub use files::*;
pub use mount::*;
pub use prerequisites::*;
pub use process::*;
pub use wait::*;

/// The seeds of a randomized test: only `DFS_SEED` if that is set, and otherwise `default`, whose
/// start `DFS_SEEDS_FROM` replaces, and whose length `DFS_SEEDS`.
pub fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    if let Some(seed) = env_number("DFS_SEED") {
        return seed..seed + 1;
    }
    let first = env_number("DFS_SEEDS_FROM").unwrap_or(default.start);
    first..first + env_number("DFS_SEEDS").unwrap_or(default.end - default.start)
}

/// How many seeds a randomized test runs: `DFS_SEEDS` if that is set, `wide` with `DFS_SWEEP=1`,
/// and otherwise a sample.
pub fn seed_count(wide: u64) -> u64 {
    let sample = wide.div_ceil(8).max(wide.min(3));
    env_number("DFS_SEEDS").unwrap_or(if is_sweep() { wide } else { sample })
}

/// Whether randomized tests run their wide ranges of seeds.
pub fn is_sweep() -> bool {
    env_number("DFS_SWEEP") == Some(1)
}

/// Parses a numeric environment variable. Returns `None` if it is not set.
pub fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| {
        value.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {value:?}"))
    })
}
