//! Deterministic simulation: the production state machines run as whole clusters in one process,
//! under virtual time, with seeded faults.
//!
//! `world` and `kernel` simulate the environment. A `plan` describes a cluster and its faults, and
//! `run` executes it with the `workloads`. This file runs random plans; the other tests are in
//! `operator`, `scenarios`, `costs` and `injected_bugs`.
//!
//! - `DFS_SEED=n` replays one seed.
//! - `DFS_SWEEP=1` runs each test's wide range of seeds instead of a sample.
//! - `DFS_SEEDS=n` runs n seeds in `soak` and in each scripted scenario.
//! - `DFS_TRACES=file` makes `soak` write a line `seed trace` per seed. A trace hashes every frame
//!   sent, so a refactoring that preserves behavior produces the same file.

mod calls;
mod costs;
mod injected_bugs;
mod kernel;
mod operator;
mod plan;
mod run;
mod scenarios;
mod workloads;
mod world;

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_test_support::{env_number, is_sweep, seed_count, seeds};

use crate::plan::Plan;
use crate::run::Run;
use crate::run::coverage::Coverage;
use crate::run::faults::byzantine::{ignores_recalls, run_byzantine_plan};
use crate::run::panics::catch_panic;
use crate::workloads::shared::Stats;

/// Nodes use this allocator too, and it speeds up the simulation.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Seeds that run besides the regression seeds, by default and with `DFS_SWEEP=1`.
const SAMPLE_SEEDS: u64 = 4;
const SWEEP_SEEDS: u64 = 64;
/// Seeds of [`Plan::realistic`] that once found a bug.
const REALISTIC_REGRESSION_SEEDS: &[u64] = &[
    1018, 1061, 1105, 2070, 5477, 5857, 5974, 6977, 101617, 101643, 200514, 202612, 202679, 204694,
    87301281, 951739402,
];
/// Seeds of [`Plan::basic`] that once found a bug.
const REGRESSION_SEEDS: &[u64] = &[
    58, 1000, 1057, 1137, 1139, 1311, 5055, 20164, 20331, 20795, 21673, 22474, 23739, 30853, 40889,
    41184, 41259, 41458, 50621, 66157, 91725, 200397, 211867, 300247, 401842, 404667, 502480,
    506167, 509381, 509630, 600133, 623197, 627682, 675789, 118, 178, 185, 1351, 800083, 800503,
    800927, 801719, 1007, 7149, 8024,
];

/// Runs all seeds, prints their coverage, and then fails if any seed failed. `test` is the test
/// name to print in the replay command.
fn check_seeds(
    test: &str,
    draw: fn(u64) -> Plan,
    seeds: impl Iterator<Item = u64>,
    mut traces: Option<&File>,
) -> Coverage {
    let verbose = env_number("DFS_SEED").is_some();
    let mut coverage = Coverage::default();
    let mut count = 0;
    let mut total = Stats::default();
    let mut deaths = 0;
    let mut frames = 0;
    let mut seconds = 0;
    let mut removed = 0;
    let mut during_repair = 0;
    let mut left = 0;
    let mut drained = 0;
    let mut tree_counts = workloads::trees::Counts::default();
    let mut failures = Vec::new();
    for seed in seeds {
        let plan = draw(seed);
        if verbose {
            println!("{plan:?}");
        }
        let scenario = plan.scenario.map(|scenario| format!("{scenario:?}: ")).unwrap_or_default();
        match catch_panic(|| Run::new(plan, None).run_all_phases()) {
            Ok(report) => {
                if let Some(traces) = &mut traces {
                    writeln!(traces, "{seed} {:016x}", report.trace).expect("write the trace");
                }
                count += 1;
                total.add(&report.stats);
                deaths += report.declared_dead;
                removed += report.removed;
                during_repair += report.during_repair;
                left += report.left;
                drained += report.drained;
                tree_counts.add(&report.tree_counts);
                frames += report.frames;
                seconds += report.virtual_seconds;
                coverage.add(report.coverage);
            }
            Err(why) => {
                println!(
                    "DFS_SEED={seed} cargo test --test simulation {test} -- --nocapture   # \
                    {scenario}{why:.9000}"
                );
                failures.push(seed);
            }
        }
    }
    println!(
        "{count} seeds, {seconds} virtual seconds, {frames} frames, {deaths} incarnations declared \
        dead, {removed} nodes removed one after another ({left} by SIGTERM, {drained} drained, \
        {during_repair} killed during repair): {total:?}, {tree_counts:?}\n{coverage}"
    );
    assert!(failures.is_empty(), "seeds {failures:?} failed");
    coverage
}

/// Fails if the main simulation no longer covers realistic configurations and faults.
fn check_coverage(coverage: &Coverage) {
    let newest = coverage.percent("faults by level", Level::OWN.number());
    assert!(newest >= 75.0, "only {newest:.0} % of the faults came at the newest level");
    for topic in
        ["seeds 70 to 95 % full", "seeds with several nodes per host", "seeds with local placement"]
    {
        assert!(coverage.percent(topic, true) >= 5.0, "too few {topic}");
    }
    for cache in ["chunks", "directories", "layouts"] {
        assert!(coverage.percent("clients with evictions", cache) > 0.0, "no {cache} were evicted");
    }
    for case in ["fork", "snapshot", "quota exceeded", "removal", "large directory"] {
        assert!(coverage.percent("subtree operations", case) > 0.0, "no {case}");
    }
    for case in
        ["Outage", "Busy", "SmallFrames", "Panics", "Upgrade", "OutageOnCandidate", "OutageOnJoint"]
    {
        assert!(coverage.percent("faults by kind", case) > 0.0, "no fault {case}");
    }
}

/// All of these seeds with `DFS_SWEEP=1`, and otherwise the last few.
fn sample(seeds: &[u64]) -> impl Iterator<Item = u64> {
    seeds.iter().copied().rev().take(seed_count(seeds.len() as u64) as usize)
}

#[test]
fn fixed_seeds() {
    if env_number("DFS_SEED").is_none() {
        let count = if is_sweep() { SWEEP_SEEDS } else { SAMPLE_SEEDS };
        let seeds = sample(REALISTIC_REGRESSION_SEEDS).chain(0..count);
        let coverage = check_seeds("one_seed", Plan::realistic, seeds, None);
        if is_sweep() {
            check_coverage(&coverage);
        }
    }
}

#[test]
fn one_seed() {
    if let Some(seed) = env_number("DFS_SEED") {
        check_seeds("one_seed", Plan::realistic, [seed].into_iter(), None);
    }
}

#[test]
fn basic_plans_regressions() {
    let seeds =
        env_number("DFS_SEED").map_or(sample(REGRESSION_SEEDS).collect(), |seed| vec![seed]);
    check_seeds("basic_plans", Plan::basic, seeds.into_iter(), None);
}

/// Runs up to `count` plans of one kind. `DFS_SEED=n` replays one of them, `DFS_SEEDS=n` runs n of
/// them from `DFS_SEEDS_FROM` on.
fn check_plans(count: u64, draw: fn(u64) -> Plan) {
    let failed = |seed: &u64| match catch_panic(|| Run::new(draw(*seed), None).run_all_phases()) {
        Ok(_) => false,
        Err(why) => {
            println!("seed {seed}: {why:.9000}");
            true
        }
    };
    let failures: Vec<u64> = seeds(0..seed_count(count)).filter(failed).collect();
    assert!(failures.is_empty(), "seeds {failures:?} failed");
}

#[test]
fn clients_with_workers() {
    check_plans(18, |seed| Plan::realistic(seed).with_workers());
}

#[test]
fn upgrades_from_the_last_release() {
    check_plans(2, Plan::upgrade);
}

#[test]
fn clusters_with_data_nodes() {
    check_plans(20, Plan::with_data_nodes);
}

#[test]
fn large_clusters_survive_faults() {
    check_plans(5, Plan::with_many_nodes);
}

#[test]
fn large_clusters_survive_rack_loss() {
    check_plans(8, Plan::with_failing_rack);
}

#[test]
fn soak() {
    let Some(count) = env_number("DFS_SEEDS") else { return };
    let traces = std::env::var("DFS_TRACES")
        .ok()
        .map(|path| File::create(path).expect("create the trace file"));
    let coverage =
        check_seeds("one_seed", Plan::realistic, seeds(1000..1000 + count), traces.as_ref());
    // Fewer seeds may miss a case by chance.
    if count >= 300 {
        check_coverage(&coverage);
    }
}

/// Runs a scenario with [`seed_count`] seeds. The seed determines network speed and timing.
fn with_seeds(count: u64, mut script: impl FnMut(u64)) {
    let failure =
        |seed| catch_panic(|| script(seed)).err().map(|why| format!("seed {seed}: {why}"));
    let failures = Vec::from_iter(seeds(0..seed_count(count)).filter_map(failure));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn no_failures_without_faults() {
    with_seeds(4, |seed| {
        let report = Run::new(Plan::basic(seed).without_faults(), None).run_all_phases();
        assert_eq!(report.stats.unknown, 0, "no call fails without a fault");
        assert_eq!(report.declared_dead, 0, "no node dies without a fault");
        assert!(report.stats.operations > 50, "{} calls", report.stats.operations);
    });
}

/// A Byzantine client only delays other clients: by about a second, or by a few lease periods if it
/// ignores recalls. Even without such a client, a call may wait up to a second for another mount to
/// write back its mapped pages.
#[test]
fn byzantine_client_only_causes_delays() {
    // Also cover clusters with data nodes. A data node stores no metadata, so it cannot check there
    // what a client claims about a chunk's length and replica holders.
    let with_data_nodes = (1..4).map(|seed| Plan::with_data_nodes(5 * seed));
    // Regression seed 41: a directory's link count was too low while its delegation was being
    // returned. 1506964738: in an older cluster, a merge kept asking for a refused delegation.
    for plan in seeds(1..8).chain([41, 1506964738]).map(Plan::basic).chain(with_data_nodes) {
        let seed = plan.seed;
        let report =
            run_byzantine_plan(plan, None).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        assert_eq!(report.stats.unknown, 0, "seed {seed}: some calls had an unknown outcome");
        assert_eq!(report.declared_dead, 0, "seed {seed}");
        let slowest = Duration::from_nanos(report.stats.slowest_ns);
        let slowest_allowed =
            if ignores_recalls(seed) { limits::OP_TIMEOUT } else { Duration::from_secs(2) };
        assert!(slowest < slowest_allowed, "seed {seed}: a call took {slowest:?}");
    }
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in [3, 7] {
        let traces: Vec<u64> =
            (0..2).map(|_| Run::new(Plan::realistic(seed), None).run_all_phases().trace).collect();
        assert_eq!(traces[0], traces[1]);
    }
}
