//! Ranks a job's command just above its node and mount for Linux's OOM killer.
//!
//! The kernel kills the process with the most memory, and counts each point of `oom_score_adj` as a
//! thousandth of the total. With more points than necessary, the job would die for others' leaks.

use std::fs;
use std::path::Path;

use dfs_runtime::options::memory::machine_memory;
use dfs_runtime::options::memory_default;

use super::state_dir::{self, MOUNT, NODE};
use crate::args::job::Start;

const ADJUSTMENT_MAX: i64 = 1000;
/// A full node or mount exceeds its configured memory by at most an eighth, and this.
const OVERHEAD_BYTES: u64 = 64 << 20;

/// The `oom_score_adj` for the command of the job at `directory`, unless ours is high enough.
pub(super) fn command_adjustment(options: &Start, directory: &Path) -> Option<i64> {
    let total = machine_memory()?;
    let all_nodes = options.memory.map_or_else(memory_default, |size| size.0);
    let programs = [(NODE, all_nodes / u64::from(options.count)), (MOUNT, options.cache_bytes())];

    let mut wanted = None;
    for (program, bytes) in programs {
        for pid in state_dir::processes_of(directory, program) {
            let above = adjustment_of(pid).map(|theirs| outrank(theirs, bytes, total));
            wanted = wanted.max(above);
        }
    }

    let inherited = adjustment_of(std::process::id())?;
    wanted.filter(|wanted| *wanted > inherited)
}

/// The adjustment with which any process dies before one that is configured to use `bytes`.
fn outrank(adjustment: i64, bytes: u64, total: u64) -> i64 {
    let bytes = bytes.min(total);
    let share = ((bytes + bytes / 8 + OVERHEAD_BYTES) * 1000).div_ceil(total.max(1));
    (adjustment + share as i64).min(ADJUSTMENT_MAX)
}

fn adjustment_of(pid: u32) -> Option<i64> {
    fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_only_the_share_of_a_full_process() {
        let total = 64 << 30;
        assert_eq!(outrank(0, total / 4, total), 283);
        assert_eq!(outrank(200, 64 << 20, total), 203);
        assert_eq!(outrank(-900, total / 4, total), -617);
        assert_eq!(outrank(0, u64::MAX, total), ADJUSTMENT_MAX);
    }
}
