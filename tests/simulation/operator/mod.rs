//! A simulated operator, who follows the manuals on a random layout of machines while applications
//! write and links fail. Two properties must hold:
//!
//! - Synced data survives.
//! - Once the status has been "Healthy" for a second on three or more hosts, any host may fail, and
//!   so may any of several zones.

mod layout;
mod machine;
mod operations;
mod properties;
mod scenarios;
mod site;
mod writer;

use dfs_test_support::env_number;

use crate::run::coverage::Coverage;
use crate::run::panics::catch_panic;
use operations::{OPERATIONS, Operator};

const DEFAULT_SEEDS: u64 = 48;
/// All machines restart, and an outage delays the request of one to a new leader.
const REGRESSION_SEEDS: [u64; 1] = [365];

#[test]
fn routine_operations_lose_no_data() {
    if let Some(seed) = env_number("DFS_SEED") {
        let log =
            tracing_subscriber::fmt().without_time().with_ansi(false).with_test_writer().finish();
        tracing::subscriber::with_default(log, || Operator::new(seed, true).run());
        return;
    }
    let from = env_number("DFS_SEEDS_FROM").unwrap_or(0);
    let count = env_number("DFS_SEEDS").unwrap_or(DEFAULT_SEEDS);
    let mut coverage = Coverage::default();
    let mut failures = Vec::new();
    for seed in (from..from + count).chain(REGRESSION_SEEDS) {
        match catch_panic(|| Operator::new(seed, false).run()) {
            Ok(covered) => coverage.add(covered),
            Err(why) => {
                println!(
                    "DFS_SEED={seed} cargo test --test simulation routine_ -- --nocapture   # {why}"
                );
                failures.push(seed);
            }
        }
    }
    println!("{coverage}");
    assert!(failures.is_empty(), "seeds {failures:?} failed");
    if count >= DEFAULT_SEEDS && std::env::var_os("DFS_OPERATIONS").is_none() {
        for (name, _) in OPERATIONS {
            assert!(coverage.percent("operations", name) > 0.0, "no seed has run \"{name}\"");
        }
        assert!(coverage.percent("ticks in which any host may fail", true) > 5.0);
    }
}
