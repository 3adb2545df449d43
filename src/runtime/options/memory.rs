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
    let read = |path: &Path| crate::text::read_lossy(path).ok();
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let line = text.lines().find(|line| line.starts_with("MemTotal:"))?;
        Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
    });
    // dfs-node.service computes its own cgroup limit from this result, so the result must not
    // depend on that limit. The service sets this variable to skip its own cgroup.
    let skipped_levels = usize::from(std::env::var_os("DFS_IGNORE_UNIT_MEMORY_LIMIT").is_some());
    machine.into_iter().chain(cgroup_limit(skipped_levels, read)).min()
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors. Schedulers such as
/// Slurm set the limit on the job and run its processes in unlimited child cgroups. The innermost
/// `skipped_levels` cgroups are ignored.
fn cgroup_limit(skipped_levels: usize, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut lowest = None;
    for line in read(Path::new("/proc/self/cgroup"))?.lines() {
        // Each line is `id:controllers:path`. In cgroup v2 the controller list is empty.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(cgroup)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        for group in Path::new(cgroup.trim_start_matches('/')).ancestors().skip(skipped_levels) {
            let limit = read(&Path::new(root).join(group).join(file));
            let limit = limit.and_then(|text| text.trim().parse::<u64>().ok());
            lowest = limit.into_iter().chain(lowest).min();
        }
    }
    lowest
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

    #[test]
    fn ancestor_cgroup_limit_applies() {
        let limit = |cgroup: &str, limited: &str| {
            cgroup_limit(0, |path| match path.to_str()? {
                "/proc/self/cgroup" => Some(format!("{cgroup}\n")),
                path if path == limited => Some("4194304000\n".into()),
                _ => Some("max\n".into()),
            })
        };
        let job = "/slurmstepd.scope/job_1";
        let task = "/slurmstepd.scope/job_1/step_0/task_0";
        for (cgroup, limited) in [
            (format!("0::{task}"), format!("/sys/fs/cgroup{job}/memory.max")),
            (format!("0::{task}"), format!("/sys/fs/cgroup{task}/memory.max")),
            ("0::/".into(), "/sys/fs/cgroup/memory.max".into()),
            (
                format!("3:cpu,cpuacct:/\n4:memory:{task}\n0::/"),
                format!("/sys/fs/cgroup/memory{job}/memory.limit_in_bytes"),
            ),
        ] {
            assert_eq!(limit(&cgroup, &limited), Some(4_194_304_000), "{limited}");
        }
        assert_eq!(limit("0::/", "none"), None);
    }

    #[test]
    fn unit_limit_can_be_ignored() {
        let read = |path: &Path| match path.to_str()? {
            "/proc/self/cgroup" => Some("0::/slice/unit".into()),
            "/sys/fs/cgroup/slice/unit/memory.max" => Some("1".into()),
            "/sys/fs/cgroup/slice/memory.max" => Some("2".into()),
            _ => None,
        };
        assert_eq!((cgroup_limit(0, read), cgroup_limit(1, read)), (Some(1), Some(2)));
    }
}
