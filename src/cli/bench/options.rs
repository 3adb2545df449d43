//! The options of `dfs bench`.

use std::path::PathBuf;

use clap::{Args, value_parser};

use crate::bench::workloads::{self, Workload};

const ROUNDS: u16 = 5;
const ROUNDS_QUICK: u16 = 3;

/// Command-line options of `dfs bench`.
#[derive(Args, Debug)]
#[command(next_help_heading = "Measurement")]
pub(crate) struct Options {
    /// Directories to compare: a dfs mount, a disk, NFS, /dev/shm, ... [default: the current one]
    #[arg(value_name = "DIR", help_heading = None)]
    pub directories: Vec<PathBuf>,
    /// The same directory on a second mount; enables the shared-* workloads (give once per DIR)
    #[arg(long, value_name = "DIR")]
    pub also: Vec<PathBuf>,
    /// Number of times to run each workload in each directory [default: 5, or 3 with --quick]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// Run a shorter, less accurate benchmark
    #[arg(long)]
    pub quick: bool,
    /// Run only these workloads (see below)
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = workloads::find)]
    pub only: Vec<&'static Workload>,
    /// Use this tar archive instead of the built-in source tree to unpack, copy and remove
    #[arg(long, value_name = "FILE")]
    pub tar: Option<PathBuf>,
    /// Drop the kernel's caches before reading (needs root); daemons and servers keep theirs
    #[arg(long)]
    pub cold: bool,
    /// Also write a chart of the first directory's speed relative to the others
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
}

impl Options {
    pub(crate) fn rounds(&self) -> u16 {
        self.rounds.unwrap_or(if self.quick { ROUNDS_QUICK } else { ROUNDS })
    }

    pub(crate) fn is_selected(&self, workload: &Workload) -> bool {
        let is_wanted =
            self.only.is_empty() || self.only.iter().any(|selected| selected.name == workload.name);
        is_wanted && (!workload.is_shared || !self.also.is_empty())
    }
}
