//! A job's results are kept, or the job fails: exit codes and last saves when hosts are lost.

use super::*;

/// Closes 20 files, and stops the mount while it still has their directory's delegation.
const WRITE_AND_STALL: &str = "bash -ec 'mount=$(pgrep -x dfs-mount); mkdir /tmp/job/out; \
    for n in {1..20}; do echo done >/tmp/job/out/$n; done; kill -STOP $mount'";
const RESUME: &str = "pkill -CONT -x dfs-mount";

/// A job on a, b and c. It is started and ended on b, and its first leader runs on a.
struct Job {
    hosts: Hosts,
    /// Ends the job when its input is closed.
    coordinator: KillOnDrop,
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Run,
    Down,
}

impl Job {
    fn start(ending: Ending, up_options: &str, down_options: &str) -> Job {
        let hosts = Hosts::start(3);
        let options = format!("--memory 64MiB --hosts a,b,c {up_options} /tmp/job");
        let work = "sh -c 'touch ~/started; cat'";
        let line = match ending {
            Ending::Run => format!("dfs run {down_options} {options} -- {work}"),
            Ending::Down => format!("dfs up {options} && {work} && dfs down {down_options}"),
        };

        let mut command = hosts.command(1, &format!("exec 2>~/log; {line}"));
        let coordinator = KillOnDrop(command.stdin(Stdio::piped()).spawn().unwrap());
        wait_until(TIMEOUT, "the job runs", || hosts.run(1, "ls ~/started").status.success());
        wait_until(TIMEOUT, "any host may fail", || hosts.run(1, "dfs status").status.success());
        Job { hosts, coordinator }
    }

    fn power_off(&self, host: usize) {
        run("kill", &format!("-9 {}", self.hosts.pid(host)));
    }

    /// Leaves what a reboot leaves: an sshd, and no trace of the job.
    fn wipe(&self, host: usize) {
        self.hosts.ok(
            host,
            "pkill -9 ^dfs; fusermount3 -uz /tmp/job; rm -rf /tmp/{job,dfs-{job,mount}-*}",
        );
    }

    fn log(&self) -> String {
        self.hosts.ok(1, "cat ~/log")
    }

    #[track_caller]
    fn assert_ends_with(&mut self, code: i32, message: &str) {
        drop(self.coordinator.0.stdin.take());
        let status = wait_child(&mut self.coordinator.0, 2 * TIMEOUT, "the job ends");
        assert!(status.code() == Some(code) && self.log().contains(message), "{}", self.log());
    }

    fn last_manifest(&self) -> serde_json::Value {
        serde_json::from_str(&self.hosts.ok(1, "cat $(ls ~/saved/saves/* | tail -1)")).unwrap()
    }

    fn assert_all_saved(&self) {
        let manifest = self.last_manifest();
        assert!(manifest["bytes"] == 100 && manifest["partial"].is_null(), "{manifest}");
        self.hosts.assert_nothing_left();
    }
}

#[test]
fn losing_a_host_that_has_only_read_is_a_warning() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    for ending in [Ending::Run, Ending::Down] {
        let mut job = Job::start(ending, "", "");
        job.hosts.ok(1, "echo done >/tmp/job/result");
        assert_eq!(job.hosts.ok(0, "cat /tmp/job/result"), "done");

        job.power_off(0);

        job.assert_ends_with(0, "warning: lost contact with a, which had no unsynced changes");
        job.hosts.assert_nothing_left();
    }
}

#[test]
fn losing_a_writer_fails_the_job_even_after_a_reboot() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    for (ending, host) in [(Ending::Run, 2), (Ending::Down, 0)] {
        let mut job = Job::start(ending, "", "");
        job.hosts.ok(host, WRITE_AND_STALL);

        if host == 2 {
            job.hosts.ok(1, "dfs evict c");
        }
        job.wipe(host);

        job.assert_ends_with(1, &format!("changes made on {} may be lost", name(host)));
        job.hosts.assert_nothing_left();
        job.hosts.ok(1, "dfs down --hosts a,b,c /tmp/job");
    }
}

#[test]
fn a_writer_that_only_ssh_cannot_reach_is_flushed_and_stopped() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let mut job = Job::start(Ending::Down, "", "");
    fs::write(job.hosts.temp.path().join("c/authorized_keys"), "").unwrap();
    job.hosts.ok(2, "mkdir /tmp/job/out; echo done >/tmp/job/out/result");

    job.assert_ends_with(0, "dfs down --hosts c /tmp/job");

    wait_until(TIMEOUT, "c stops", || !job.hosts.run(2, "pgrep ^dfs").status.success());
    job.hosts.ok(2, "dfs down");
    job.hosts.assert_nothing_left();
}

#[test]
fn down_also_stops_a_mount_that_the_job_has_not_started() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(1);
    let exports = hosts.ok(0, &format!("{UP} a --no-mount"));
    // A mount that uses the job's own secret file would count as one of its processes.
    let mount = "cp $DFS_SECRET_FILE ~/key && mkdir ~/own && dfs-mount --secret-file ~/key ~/own";
    hosts.ok(0, &format!("true; {exports}; {mount}"));

    hosts.ok(0, "dfs down");

    wait_until(TIMEOUT, "the mount exits", || !hosts.run(0, "pgrep ^dfs").status.success());
}

#[test]
fn last_save_waits_for_a_silent_mount() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let mut job = Job::start(Ending::Run, "", "--save ~/saved");
    job.hosts.ok(2, WRITE_AND_STALL);

    drop(job.coordinator.0.stdin.take());
    wait_until(TIMEOUT, "the save waits", || job.log().contains("s for the mount on c"));
    assert_eq!(job.last_manifest()["partial"], true);
    job.hosts.ok(2, RESUME);

    job.assert_ends_with(0, "saved 20 files");
    job.assert_all_saved();
}

#[test]
fn partial_last_save_keeps_the_cluster_and_the_changes() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let mut job = Job::start(Ending::Down, "-o revoke_after=6s", "--save ~/saved");
    job.hosts.ok(2, WRITE_AND_STALL);

    job.assert_ends_with(1, "the save is partial, because the mount on c");

    job.hosts.ok(2, &format!("{RESUME}; sync /tmp/job"));
    job.hosts.ok(1, "dfs down --save ~/saved");
    job.assert_all_saved();
}

#[test]
fn last_save_has_the_stores_of_a_running_program() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Python, Sshd, UtilLinux);
    let mut job = Job::start(Ending::Run, "", "--save ~/saved");
    job.hosts.ok(1, "echo none >/tmp/job/array");
    // The reader on b takes any write delegation away before the store.
    let script = r#"import mmap, os, sys
array = mmap.mmap(os.open("/tmp/job/array", os.O_RDWR), 0)
os.system("ssh -n b cat /tmp/job/array")
array[:4] = b"done"
open("/tmp/ann/stored", "w")
sys.stdin.read()"#;
    let mut worker = job.hosts.command(2, &format!("python3 -c '{script}'"));
    let _worker = KillOnDrop(worker.stdin(Stdio::piped()).spawn().unwrap());
    wait_until(TIMEOUT, "the store", || job.hosts.run(2, "ls ~/stored").status.success());

    job.assert_ends_with(0, "saved 1 file");

    let check = "sh -c 'dfs restore ~/saved >&2 && dfs cat /array'";
    let restore = format!("dfs run --no-mount --memory 64MiB --hosts b -- {check}");
    assert_eq!(job.hosts.ok(1, &restore), "done");
}
