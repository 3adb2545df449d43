//! Measures the time and memory that clones take. See the README for how to run it.

use std::fs;
use std::time::Instant;

use dfs_csi::messages::{CreateVolumeRequest, SourceKind};
use dfs_test_support::{Cluster, Options, require, resident_bytes, wait_until};

use crate::controller::connect;
use crate::driver::{Driver, PATIENCE};
use crate::machine::Machine;
use crate::requests::*;

const FILES: [usize; 2] = [100, 100_000];
const FILES_PER_DIRECTORY: usize = 100;
/// Enough for the followers' Raft logs to reach their limit before the last 1,000 cycles.
const ROUNDS: usize = 8;
const CYCLES_PER_ROUND: usize = 500;
/// How much a process may grow during the last 1,000 cycles, beyond its earlier maximum.
const GROWTH_KIB_MAX: u64 = 1024;

/// The user and system time of a process, in milliseconds.
fn cpu_time(pid: u32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.split(' ').skip(13).take(2).map(|ticks| 10 * ticks.parse::<u64>().unwrap()).sum()
}

#[test]
#[ignore = "benchmark"]
fn clone_cost() {
    require!(Fuse);
    let cluster = Cluster::start_with(3, Options { memory: "512MiB", ..Options::default() });
    let controller = Driver::controller(&cluster.addresses());
    let machine = Machine::new(&cluster);
    let snapshots = FILES.map(|files| {
        let id = format!("files-{files}");
        controller.ok(CreateVolumeRequest { capacity_range: at_least(1 << 32), ..create(&id) });
        let target = machine.publish(&id);
        for first in (0..files).step_by(FILES_PER_DIRECTORY) {
            let directory = target.join(first.to_string());
            fs::create_dir(&directory).unwrap();
            for name in (first..first + FILES_PER_DIRECTORY).map(|number| number.to_string()) {
                fs::write(directory.join(&name), &name).unwrap();
            }
        }
        let started = Instant::now();
        controller.retry(&snapshot(&id, &id)).unwrap();
        println!("CreateSnapshot of {files} files: {:.1?}", started.elapsed());
        id
    });

    let client = connect(&cluster);
    // The first clone of a snapshot uses one extra inode: a cached, immutable copy of the
    // snapshot's root directory, which the clones share.
    let inodes = client.status().unwrap().inodes + snapshots.len() as u64;
    let nodes = cluster.nodes.iter().map(|node| node.pid());
    let pids: Vec<_> = [controller.pid(), machine.driver.pid(), machine.mount_pid()]
        .into_iter()
        .chain(nodes)
        .collect();
    let target = machine.target("pod");
    let mut times = [Vec::new(), Vec::new()];
    let mut samples = Vec::new();
    println!("cycles, metadata KiB, resident KiB, CPU ms [controller, driver, mount, nodes...]");
    for cycle in 0..=ROUNDS * CYCLES_PER_ROUND {
        if cycle % CYCLES_PER_ROUND == 0 {
            wait_until(PATIENCE, "clones are freed", || client.status().unwrap().inodes <= inodes);
            let resident: Vec<_> = pids.iter().map(|pid| resident_bytes(*pid) >> 10).collect();
            let cpu: Vec<_> = pids.iter().copied().map(cpu_time).collect();
            let metadata = client.status().unwrap().namespace_bytes >> 10;
            println!("{cycle}, {metadata}, {resident:?}, {cpu:?}");
            samples.push(resident);
        }
        let id = format!("clone-{cycle}");
        let started = Instant::now();
        controller.call(&clone(&id, SourceKind::Snapshot, &snapshots[cycle % 2])).unwrap();
        times[cycle % 2].push(started.elapsed());
        machine.driver.call(&publish(&id, &target)).unwrap();
        assert_eq!(fs::read(target.join("0/7")).unwrap(), b"7");
        machine.driver.call(&unpublish(&id, &target)).unwrap();
        controller.call(&delete(&id)).unwrap();
    }
    let first = times.each_ref().map(|times| times[0]);
    let median = times.map(|mut times| {
        times.sort();
        times[times.len() / 2]
    });
    println!("CreateVolume from {FILES:?} files: first {first:.2?}, median {median:.2?}");
    assert!(median[1] <= 2 * median[0]);
    let earlier = &samples[..=ROUNDS - 1000 / CYCLES_PER_ROUND];
    for (process, last) in samples[ROUNDS].iter().enumerate() {
        let is_flat = earlier.iter().any(|sample| *last <= sample[process] + GROWTH_KIB_MAX);
        assert!(is_flat, "process {process} keeps growing");
    }
}
