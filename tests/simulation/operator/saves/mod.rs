//! An operator whose cluster has `--saves`, and whose power and disks fail. These rules must hold:
//!
//! - While the status is "Healthy", the files reach every saver's disk in time.
//! - A new cluster has the files as they were at one moment, no earlier than the status last called
//!   them saved, and it names their save. A clean stop loses nothing.
//! - Saved data that the cluster has lost comes back.
//! - Both hold for a full cluster too, and in the middle of a rolling upgrade.
//! - No write fails because of a save.
//! - Saves go on while one listed saver has a working disk.
//! - No disk loses its last copy of a file to pruning, unless a user has changed that file since.
//! - A disk has `--save-keep` saves, and at most one more for each restore that has left files out.

mod child;
mod disk;
mod ledger;
mod operations;
mod savers;

use std::ops::Range;

use dfs_test_support::{env_number, seeds};

use crate::run::coverage::Coverage;
use crate::run::panics::catch_panic;
use operations::{OPERATIONS, Operator};
pub use savers::{Savers, open_early};

const DEFAULT_SEEDS: u64 = 52;

/// A disk misses all saves of the cluster that has restored a flawed one.
#[test]
fn a_flawed_save_is_pruned_two_restarts_later() {
    // With more operations to choose from, the seed would take another course.
    Operator::new(7_004_049, false).run_with(&OPERATIONS[..19]);
}

/// The power fails right after a copy was restored, and the next cluster restores its original.
#[test]
fn a_restored_copy_does_not_count_as_saved() {
    Operator::new(501_398, false).run_with(&OPERATIONS[..21]);
}

/// The timeout of one of the command's calls ends while a retry is in flight.
#[test]
fn a_shutdown_that_waits_for_its_save_does_not_time_out() {
    Operator::new(8_100_096, false).run_with(&OPERATIONS[..21]);
}

#[test]
fn saved_files_come_back() {
    if let Some(seed) = env_number("DFS_SEED") {
        let log =
            tracing_subscriber::fmt().without_time().with_ansi(false).with_test_writer().finish();
        tracing::subscriber::with_default(log, || Operator::new(seed, true).run());
        return;
    }
    let mut coverage = Coverage::default();
    let mut failures = Vec::new();
    for seed in seeds(0..DEFAULT_SEEDS) {
        match catch_panic(|| Operator::new(seed, false).run()) {
            Ok(covered) => coverage.add(covered),
            Err(why) => {
                println!(
                    "DFS_SEED={seed} cargo test --test simulation saved_files -- --nocapture \
                     # {why}"
                );
                failures.push(seed);
            }
        }
    }
    println!("{coverage}");
    assert!(failures.is_empty(), "seeds {failures:?} failed");
    // A small sample of other seeds may miss an operation.
    let Range { start, end } = seeds(0..DEFAULT_SEEDS);
    let is_wide = start == 0 && end >= DEFAULT_SEEDS || end - start >= 300;
    for (name, _) in OPERATIONS.iter().filter(|_| is_wide) {
        assert!(coverage.percent("operations", name) > 0.0, "no seed has run \"{name}\"");
    }
}
