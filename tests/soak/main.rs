//! Soak test: applications must keep working while faults are injected into a real cluster.
//!
//! Five nodes and two mounts each run in their own network namespace. Workers record histories for
//! a linearizability check, while git, SQLite and fio verify their own data. Each fault starts once
//! the cluster has recovered from the previous one.
//!
//!     DFS_SOAK_SECONDS=3600 cargo test --release --test soak p4 -- --nocapture
//!
//! - `DFS_SOAK_SECONDS=n` is the minimum duration. Every kind of fault runs at least once.
//! - `DFS_SOAK_SEED=n` selects another sequence of faults.
//! - `DFS_SOAK_FAULTS=loss,kill` restricts the kinds of fault; `none` disables them.
//! - `DFS_SOAK_LOGS=DIRECTORY` keeps all logs after a failure.
//!
//! This executable also contains tests of a large cluster (`scale.rs`), a nearly full one
//! (`endurance.rs`) and routine maintenance (`operator/`).
#![allow(clippy::disallowed_methods)]

mod applications;
mod build_job;
mod cluster;
mod endurance;
mod faults;
mod monitor;
mod network;
mod operator;
mod scale;
mod workload;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dfs_proto::random::Random;
use dfs_test_support::{env_number, program, require, wait_until, with_private_descriptors};

use applications::Programs;
use cluster::{Cluster, NODES};
use faults::Faults;
use monitor::{PROGRAM_TIMEOUT, Run};
use network::SoakLock;
use workload::Load;

/// Fault-free period at the start, as a latency baseline.
const BASELINE_PERIOD: Duration = Duration::from_secs(4);

#[test]
fn p4_p5_p6_workloads_survive_node_and_network_faults() {
    require!(Fuse, NetworkNamespaces, Fio, Git, Ip, Nft, Sqlite);
    let length = env_number("DFS_SOAK_SECONDS").map(Duration::from_secs);
    let seed = env_number("DFS_SOAK_SEED").unwrap_or(1);
    println!("DFS_SOAK_SEED={seed}");
    // Build the binaries before taking the lock.
    program("dfs-node");
    let lock = SoakLock::take();
    let mut random = Random::new(seed);
    let mut cluster = Cluster::start(&choose_proxied(&mut random));
    soak(&mut cluster, length.unwrap_or_default(), &mut random);
    cluster.end();
    wait_until(Duration::from_secs(5), "no namespace is left", || {
        network::left_behind().is_empty()
    });
    drop(lock);
}

/// Chooses the nodes that get a proxy, which can delay their traffic: at least one, and never all.
fn choose_proxied(random: &mut Random) -> Vec<usize> {
    let first = random.below(NODES as u64) as usize;
    let mut chosen: Vec<usize> = (0..NODES).filter(|_| random.chance(1, 3)).collect();
    chosen.push(first);
    chosen.sort_unstable();
    chosen.dedup();
    chosen.truncate(NODES - 1);
    chosen
}

/// Runs the workloads under every kind of fault, and for at least `length`, unless something fails.
/// Then verifies the results.
fn soak(cluster: &mut Cluster, length: Duration, random: &mut Random) {
    cluster.wait_until_recovered().expect("the cluster forms");
    let mounts: Vec<PathBuf> =
        cluster.mounts.iter().map(|mount| mount.path().to_path_buf()).collect();
    let run = Run::new();
    // A child closes the files that it inherits, which waits while their mount is cut off. The
    // command that ends that fault must not inherit any.
    let load = with_private_descriptors(|| Load::start(&run, &mounts, random));
    let programs = with_private_descriptors(|| Programs::start(&run, &mounts));
    let only = std::env::var("DFS_SOAK_FAULTS").unwrap_or_default();
    let only = only.split(',').filter(|kind| !kind.is_empty()).map(str::to_string).collect();
    let mut faults = Faults::new(random.next(), only);
    watch_for_hangs(&run);

    std::thread::sleep(BASELINE_PERIOD);
    let is_finished = |faults: &Faults| {
        faults.missing_kinds().is_empty() && run.now() >= length.as_nanos() as u64
    };
    while !run.is_over() && !is_finished(&faults) {
        faults.inject_one(&run, cluster);
    }
    let missing = faults.missing_kinds();
    if !missing.is_empty() {
        run.fail(format!("these faults have not run: {missing:?}"));
    }

    run.log("the load ends");
    run.end();
    if !wait_for_end(&run, &load, &programs) {
        // Hung calls return only when their mount exits. The panic tears the cluster down.
        give_up(&run);
    }

    programs.verify(&run, &mounts[1]);
    load.verify(&run, &mounts[0]);
    compare(&run, &mounts);
    if let Err(error) = cluster.wait_until_recovered() {
        run.fail(error);
    }
    let fsck = cluster.dfs(&["fsck"]);
    if fsck.code() != 0 {
        run.fail(format!("dfs fsck: {}{}", fsck.stdout(), fsck.stderr()));
    }
    faults::report_crashes(&run, cluster);
    monitor::report(&run.samples(), &faults.windows)
        .into_iter()
        .for_each(|broken| run.fail(broken));
    run.counted().iter().for_each(|(what, count)| println!("{count:>9} {what}"));
    if !run.failures().is_empty() {
        give_up(&run);
    }
}

/// Starts a thread that ends the soak as soon as something hangs, even during a fault.
fn watch_for_hangs(run: &Arc<Run>) {
    let run = run.clone();
    std::thread::spawn(move || {
        while !run.is_over() {
            std::thread::sleep(Duration::from_secs(1));
            run.hung().into_iter().for_each(|what| run.fail(what));
        }
    });
}

/// Waits for all workers and programs to finish. Returns `false` if any hang.
fn wait_for_end(run: &Run, load: &Load, programs: &Programs) -> bool {
    let end = run.now() + PROGRAM_TIMEOUT.as_nanos() as u64;
    while !(load.is_finished() && programs.is_finished()) {
        let mut hung = run.hung();
        if hung.is_empty() && run.now() > end {
            hung.push(format!("a worker is still running {PROGRAM_TIMEOUT:?} after the end"));
        }
        if !hung.is_empty() {
            hung.into_iter().for_each(|what| run.fail(what));
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}

/// Fails the test with all recorded failures.
fn give_up(run: &Run) -> ! {
    let failures = run.failures();
    panic!("{} failures:\n{}", failures.len(), failures.join("\n"));
}

/// Checks that all mounts show the same files.
fn compare(run: &Run, mounts: &[PathBuf]) {
    let trees: Vec<_> = mounts.iter().map(|root| tree(root)).collect();
    for (tree, root) in trees.iter().zip(mounts) {
        match tree {
            Ok(tree) if trees[0].as_ref().is_ok_and(|first| first == tree) => {
                println!("{} entries at {}", tree.len(), root.display())
            }
            Ok(_) => run.fail(format!("{} differs from {}", root.display(), mounts[0].display())),
            Err(error) => run.fail(format!("reading the tree at {}: {error}", root.display())),
        }
    }
}

/// Every path below a directory, with size, mode, mtime and the hash of its bytes.
fn tree(root: &Path) -> io::Result<BTreeMap<PathBuf, (u64, u32, SystemTime, blake3::Hash)>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![root.to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory)? {
            let path = entry?.path();
            let metadata = fs::symlink_metadata(&path)?;
            let bytes = if metadata.is_file() { fs::read(&path)? } else { Vec::new() };
            let short = path.strip_prefix(root).expect("a path under the root").to_path_buf();
            found.insert(
                short,
                (metadata.size(), metadata.mode(), metadata.modified()?, blake3::hash(&bytes)),
            );
            if metadata.is_dir() {
                directories.push(path);
            }
        }
    }
    Ok(found)
}
