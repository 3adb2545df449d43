//! Derives the default and effective values of `--memory` and `--cache` from the machine's memory
//! and the cgroup limit.

use std::path::Path;

/// Percentage of the machine's memory to use if `--memory` or `--cache` exceeds the total. A full
/// node uses about 10% more than its `--memory`.
const NODE_PERCENT_MAX: u64 = 90;
const CACHE_PERCENT_MAX: u64 = 50;

/// Default for a node's `--memory`: a quarter of the memory available to this process.
pub fn memory_default() -> u64 {
    machine_memory().unwrap_or(1 << 30) / 4
}

/// Returns the effective `--memory`, reduced if it exceeds the machine's memory.
pub fn node_memory(bytes: u64) -> u64 {
    cap_to_machine("--memory", bytes, machine_memory(), NODE_PERCENT_MAX)
}

/// Returns the effective `--cache`, reduced if it exceeds the machine's memory.
pub fn cache_memory(bytes: u64) -> u64 {
    cap_to_machine("--cache", bytes, machine_memory(), CACHE_PERCENT_MAX)
}

/// Returns `bytes` if the machine has that much memory. Otherwise logs a warning and returns
/// `percent` of the machine's memory. This is not an error, so that a configuration written for a
/// larger machine still starts.
fn cap_to_machine(option: &str, bytes: u64, machine: Option<u64>, percent: u64) -> u64 {
    let Some(machine) = machine.filter(|&machine| machine < bytes) else { return bytes };
    let used = machine / 100 * percent;
    tracing::warn!(
        "{option} is {} MiB, but this machine or its cgroup has only {} MiB; using {} MiB",
        bytes >> 20,
        machine >> 20,
        used >> 20
    );
    used
}

/// Memory available to this process: the smaller of physical memory and the cgroup limit.
pub fn machine_memory() -> Option<u64> {
    let machine = crate::text::read_lossy(Path::new("/proc/meminfo")).ok().and_then(|text| {
        let line = text.lines().find(|line| line.starts_with("MemTotal:"))?;
        Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
    });
    // dfs-node.service computes its own cgroup limit from this result, so the result must not
    // depend on that limit. The service sets this variable to skip its own cgroup.
    let skipped_levels = usize::from(std::env::var_os("DFS_IGNORE_UNIT_MEMORY_LIMIT").is_some());
    machine.into_iter().chain(crate::cgroup::memory_limit(skipped_levels)).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_capped_to_machine() {
        let used = |bytes, machine| cap_to_machine("--memory", bytes, machine, 90);
        let gib = |count: u64| count << 30;
        assert_eq!(used(gib(24), Some(gib(24))), gib(24));
        assert_eq!(used(gib(200), Some(gib(24))), gib(24) / 100 * 90);
        assert_eq!(used(gib(200), None), gib(200));
    }

    #[test]
    fn the_default_memory_is_sane() {
        assert!((1 << 20..1 << 50).contains(&memory_default()));
    }
}
