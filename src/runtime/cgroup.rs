//! Reads the limits of this process's cgroups.

use std::path::Path;

const ROOT: &str = "/sys/fs/cgroup";

/// A controller's name, and the files that begin with its limit in cgroup v1 and v2.
type Controller = [&'static str; 3];

const MEMORY: Controller = ["memory", "memory.limit_in_bytes", "memory.max"];
const CPU: Controller = ["cpu", "cpu.cfs_quota_us", "cpu.max"];

/// The innermost `skipped_levels` cgroups are ignored.
pub(crate) fn memory_limit(skipped_levels: usize) -> Option<u64> {
    lowest_limit(MEMORY, skipped_levels, |path| crate::text::read_lossy(path).ok())
}

/// Whether the CPU time of this process counts against a quota.
pub fn has_cpu_quota() -> bool {
    lowest_limit(CPU, 0, |path| crate::text::read_lossy(path).ok()).is_some()
}

/// Returns the lowest limit of this process's cgroup and its ancestors. Schedulers such as Slurm
/// set the limit on the job and run its processes in unlimited child cgroups.
fn lowest_limit(
    [controller, v1_file, v2_file]: Controller,
    skipped_levels: usize,
    read: impl Fn(&Path) -> Option<String>,
) -> Option<u64> {
    let mut lowest = None;
    for line in read(Path::new("/proc/self/cgroup"))?.lines() {
        // Each line is `id:controllers:path`. In cgroup v2 the controller list is empty.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(cgroup)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = if controllers.is_empty() {
            (ROOT.into(), v2_file)
        } else if controllers.split(',').any(|name| name == controller) {
            (Path::new(ROOT).join(controller), v1_file)
        } else {
            continue;
        };

        for group in Path::new(cgroup.trim_start_matches('/')).ancestors().skip(skipped_levels) {
            let text = read(&root.join(group).join(file));
            let limit = text.and_then(|text| text.split_whitespace().next()?.parse::<u64>().ok());
            lowest = limit.into_iter().chain(lowest).min();
        }
    }
    lowest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ancestor_cgroup_limit_applies() {
        let limit = |cgroup: &str, limited: &str| {
            lowest_limit(MEMORY, 0, |path| match path.to_str()? {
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
        assert_eq!([0, 1].map(|skipped| lowest_limit(MEMORY, skipped, read)), [Some(1), Some(2)]);
    }

    #[test]
    fn cpu_quota_is_found_in_both_versions() {
        let (v1, v2) = ("/sys/fs/cgroup/cpu/pod/cpu.cfs_quota_us", "/sys/fs/cgroup/pod/cpu.max");
        for (cgroup, file, content, quota) in [
            ("0::/pod/container", v2, "800000 100000\n", Some(800_000)),
            ("0::/pod/container", v2, "max 100000\n", None),
            ("3:cpu,cpuacct:/pod/container", v1, "50000\n", Some(50_000)),
            ("3:cpu,cpuacct:/pod/container", v1, "-1\n", None),
            ("3:cpuset:/pod/container", v1, "50000\n", None),
        ] {
            let read = |path: &Path| match path.to_str()? {
                "/proc/self/cgroup" => Some(cgroup.into()),
                path => (path == file).then(|| content.into()),
            };
            assert_eq!(lowest_limit(CPU, 0, read), quota, "{cgroup}: {content}");
        }
    }
}
