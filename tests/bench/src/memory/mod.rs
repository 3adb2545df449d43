//! Measures the resident memory of real nodes and mounts under load. The workloads also verify the
//! data they read, and treat any error other than `ENOSPC` as a failure.

mod checked_file;
mod churn;
mod files;
mod latency;
mod lifecycle;
mod sampler;
mod transfer;

use crate::harness::Result;

#[derive(clap::Subcommand)]
pub enum Workload {
    /// Create, modify, read and delete files of 1 byte to 32 MiB in a nearly full cluster.
    Churn(churn::Options),
    /// Write, read and delete a large amount of data through one mount.
    Transfer(transfer::Options),
    /// Create and stat many small files, then add a node and kill another.
    Files(files::Options),
    /// Create, snapshot and delete ten million files, and pause or kill a node between the steps.
    Lifecycle(lifecycle::Options),
}

pub fn run(workload: Workload) -> Result<()> {
    match workload {
        Workload::Churn(options) => churn::run(&options),
        Workload::Transfer(options) => transfer::run(&options),
        Workload::Files(options) => files::run(&options),
        Workload::Lifecycle(options) => lifecycle::run(&options),
    }
}
