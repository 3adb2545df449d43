//! When a mount polls for requests, and when it must not.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use dfs_test_support::http::get;
use dfs_test_support::{Mount, cgroup_root, free_port, require, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);

struct WatchedMount {
    mount: Mount,
    http: String,
}

impl WatchedMount {
    fn new(options: &str) -> Self {
        let http = format!("127.0.0.1:{}", free_port());
        let mount =
            Mount::with(&["--embedded=1", "--memory=64MiB", "--http", &http, "-o", options]);
        fs::write(mount.path().join("file"), "").unwrap();
        WatchedMount { mount, http }
    }

    fn polls(&self) -> u64 {
        let metrics = get(&self.http, "/metrics", &[]).2;
        let count = |result| {
            let name = format!("dfs_mount_polls_total{{result=\"{result}\"}} ");
            let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
            value.expect("the metric exists").parse::<u64>().unwrap()
        };
        count("hit") + count("miss")
    }

    /// Makes more calls than the mount ever skips after failed polls.
    fn polls_for_calls(&self) -> bool {
        let before = self.polls();
        for _ in 0..2000 {
            File::open(self.mount.path().join("file")).unwrap();
        }
        self.polls() > before
    }

    /// The tests themselves may be confined.
    fn await_polls_if_allowed(&self) {
        let cpus = std::thread::available_parallelism().unwrap().get();
        if cpus > 1 && !dfs_runtime::cgroup::has_cpu_quota() {
            wait_until(TIMEOUT, "a poll", || self.polls_for_calls());
        }
    }
}

/// A cgroup with a quota of 64 CPUs, which is removed on drop.
struct Quota(PathBuf);

impl Quota {
    fn new() -> Option<Self> {
        let v1 = Path::new("/sys/fs/cgroup/cpu");
        let (root, file) = match v1.exists() {
            true => (v1, "cpu.cfs_quota_us"),
            false => (cgroup_root()?, "cpu.max"),
        };
        let group = Quota(root.join(format!("dfs-polling-{}", std::process::id())));
        fs::create_dir(&group.0).ok()?;
        fs::write(group.0.join(file), "6400000").ok().map(|()| group)
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

#[test]
fn nopoll_turns_polling_off() {
    require!(Fuse);
    let watched = WatchedMount::new("nopoll");
    assert!(!watched.polls_for_calls());
    assert_eq!(watched.polls(), 0);
}

#[test]
fn polling_ends_when_the_mount_is_confined_to_one_cpu() {
    require!(Fuse);
    let watched = WatchedMount::new("rw");
    watched.await_polls_if_allowed();

    let cpu = nix::sched::sched_getcpu().unwrap().to_string();
    let pid = watched.mount.pid().to_string();
    assert!(Command::new("taskset").args(["-apc", &cpu, &pid]).output().unwrap().status.success());
    wait_until(TIMEOUT, "the end of polling", || !watched.polls_for_calls());
}

#[test]
fn polling_ends_under_any_cpu_quota() {
    require!(Fuse);
    let Some(quota) = Quota::new() else {
        return eprintln!("skipped: {}: needs the CPU controller of cgroups", module_path!());
    };
    let watched = WatchedMount::new("rw");
    watched.await_polls_if_allowed();

    fs::write(quota.0.join("cgroup.procs"), watched.mount.pid().to_string()).unwrap();
    wait_until(TIMEOUT, "the end of polling", || !watched.polls_for_calls());
}
