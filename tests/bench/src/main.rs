//! The project's benchmarks, one subcommand each. Results are in this crate's README, and each
//! module describes its method.
//!
//! ```text
//! cargo build --release --workspace
//! target/release/dfs-bench --help
//! ```
#![allow(clippy::disallowed_methods)]

mod cold_reads;
mod compare;
mod compression;
mod dataset;
mod fork;
mod harness;
mod leader_baseline;
mod leader_cpu;
mod memory;
mod mount_cpu;
mod namespace;
mod quota;
mod repair;
mod sandboxes;
mod scaling;
mod throughput;
mod world;

use clap::Parser;

/// Same allocator as `dfs-node`, so that in-process memory measurements are representative.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Benchmarks dfs on the local machine.
#[derive(Parser)]
enum Benchmark {
    /// File system workloads, compared with a FUSE passthrough, added latency or encryption.
    Compare(compare::Options),
    /// Capacity and speed with `-o compress`, compared with a plain mount.
    #[command(subcommand)]
    Compression(compression::Workload),
    /// The leader's cost per file while mounts read a data set in shuffled order.
    Dataset(dataset::Options),
    /// Time and memory per directory fork, without a network.
    Fork(fork::Options),
    /// The leader's CPU time per operation, by cluster size.
    LeaderCpu(leader_cpu::Options),
    /// Resident memory of nodes and mounts under load.
    #[command(subcommand)]
    Memory(memory::Workload),
    /// The serial part of a mount's CPU time, with and without worker threads.
    MountCpu(mount_cpu::Options),
    /// Time and memory for a million files, without a network.
    Namespace(namespace::Options),
    /// Speed of four writing mounts under a half-empty quota, compared with no quota.
    Quota,
    /// Re-replication speed after a node failure.
    Repair(repair::Options),
    /// Memory and speed over many cycles of fork, set quota, edit, diff and delete.
    Sandboxes(sandboxes::Options),
    /// Cost per metadata operation, by the number of files.
    Scaling(scaling::Options),
    /// Aggregate throughput of 1 to 16 throttled nodes.
    Throughput,
}

fn main() -> harness::Result<()> {
    match Benchmark::parse() {
        Benchmark::Compare(options) => compare::run(&options)?,
        Benchmark::Compression(workload) => compression::run(workload)?,
        Benchmark::Dataset(options) => dataset::run(&options)?,
        Benchmark::Fork(options) => fork::run(&options)?,
        Benchmark::LeaderCpu(options) => leader_cpu::run(&options)?,
        Benchmark::Memory(workload) => memory::run(workload)?,
        Benchmark::MountCpu(options) => mount_cpu::run(&options)?,
        Benchmark::Namespace(options) => namespace::run(&options)?,
        Benchmark::Quota => quota::run()?,
        Benchmark::Repair(options) => repair::run(&options)?,
        Benchmark::Sandboxes(options) => sandboxes::run(&options)?,
        Benchmark::Scaling(options) => scaling::run(&options)?,
        Benchmark::Throughput => throughput::run()?,
    }
    Ok(())
}
