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
mod saves;
mod scenarios;
mod site;
mod writer;

use dfs_test_support::env_number;

use crate::run::coverage::Coverage;
use crate::run::panics::catch_panic;
use operations::{Mix, OPERATIONS, Operator};

const DEFAULT_SEEDS: u64 = 48;
/// In the first, all machines restart, and an outage delays the request of one to a new leader. In
/// the others, the leader wants a stopping data node to become a metadata node.
const REGRESSION_SEEDS: [u64; 4] = [365, 31_001_936, 40_002_777, 40_009_914];
/// These run with [`Mix::Quick`]. The first two restart all machines right after a removal, during
/// an outage. In the third, the holders of a journaled chunk drain while the other nodes are full.
/// In the fourth, the only standbys for a draining voter are on a machine that has two votes
/// already. In the last two, they are data nodes that are stopping too.
const QUICK_REGRESSION_SEEDS: [u64; 6] =
    [9_701_638, 9_702_126, 9_802_947, 9_901_362, 13_000_539, 13_001_189];

fn operator(seed: u64, is_verbose: bool) -> Operator {
    let mix = if QUICK_REGRESSION_SEEDS.contains(&seed) { Mix::Quick } else { Mix::All };
    Operator::new(seed, mix, is_verbose)
}

#[test]
fn routine_operations_lose_no_data() {
    if let Some(seed) = env_number("DFS_SEED") {
        let log =
            tracing_subscriber::fmt().without_time().with_ansi(false).with_test_writer().finish();
        tracing::subscriber::with_default(log, || operator(seed, true).run());
        return;
    }
    let seeds = dfs_test_support::seeds(0..DEFAULT_SEEDS);
    let mut coverage = Coverage::default();
    let mut failures = Vec::new();
    for seed in seeds.clone().chain(REGRESSION_SEEDS).chain(QUICK_REGRESSION_SEEDS) {
        match catch_panic(|| operator(seed, false).run()) {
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
    if seeds.end - seeds.start >= DEFAULT_SEEDS && std::env::var_os("DFS_OPERATIONS").is_none() {
        for (name, _) in OPERATIONS {
            assert!(coverage.percent("operations", name) > 0.0, "no seed has run \"{name}\"");
        }
        assert!(coverage.percent("ticks in which any host may fail", true) > 5.0);
    }
}
