//! A mount's errors reach the operator.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use dfs_test_support::{Cluster, Mount, TempDir, program, random_bytes, require, wait_until};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a background mount, runs the shell command `then`, and waits until a line with `text`
/// reaches syslog.
fn await_syslog(then: &str, text: &str) {
    let cluster = Cluster::start(1);
    let temp = TempDir::new();
    fs::create_dir(temp.path().join("dev")).unwrap();
    let syslog = UnixDatagram::bind(temp.path().join("dev/log")).unwrap();
    syslog.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The mount gets a private /dev with our socket. Its namespace must not keep the mounts of
    // concurrent tests alive.
    let script = r#"
        umount --all --lazy --no-canonicalize --internal-only --types fuse.dfs-mount
        set -e
        for name in fuse null urandom; do touch dev/$name; mount --bind /dev/$name dev/$name; done
        mount --rbind dev /dev
        mkdir mnt
        then=$1; shift
        "$@" mnt
        eval "$then"
    "#;
    let mut mount = Command::new("unshare");
    mount.args(["--mount", "sh", "-c", script, "sh", then]).arg(program("dfs-mount"));
    mount.args(["--insecure", "--nodes", &cluster.addresses()]).env_remove("RUST_LOG");
    mount.env("DFS", program("dfs")).env("DFS_NODES", cluster.addresses());
    assert!(mount.current_dir(temp.path()).status().unwrap().success());
    let mut line = String::new();
    wait_until(TIMEOUT, text, || {
        let mut buffer = [0; 1000];
        let length = syslog.recv(&mut buffer).expect("a log line");
        line = String::from_utf8_lossy(&buffer[..length]).into();
        line.contains(text)
    });
    assert!(line.starts_with("<28>dfs-mount[") && line.contains("/mnt: "), "{line}");
}

#[test]
fn background_mount_logs_to_syslog() {
    require!(Fuse);
    await_syslog("$DFS shutdown --yes", "the cluster was shut down; unmounting");
}

#[test]
fn killed_mount_leaves_a_line_in_syslog() {
    require!(Fuse, Procps);
    let kill =
        "kill -KILL $(pgrep --ns $$ --nslist mnt -x dfs-mount); ! stat -f mnt; umount -l mnt";
    await_syslog(kill, "the mount process is gone");
}

#[test]
fn descriptor_shortage_is_logged_once() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let bytes = random_bytes(1, 1 << 20);
    cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
    let mount = Mount::impatient(&cluster);
    let set_limit = |soft: u32| {
        let arguments = [format!("--pid={}", mount.pid()), format!("--nofile={soft}:")];
        assert!(Command::new("prlimit").args(arguments).status().unwrap().success());
    };
    set_limit(3);
    fs::read(mount.path().join("file")).map(drop).expect_err("reading needs a new connection");
    assert_eq!(mount.log_text().matches("too many open files").count(), 1);
    set_limit(1024);
    assert!(fs::read(mount.path().join("file")).unwrap() == bytes);
}

#[test]
fn log_file_is_rotated_without_a_signal() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let [log, rotated] = ["mount.log", "mount.log.1"].map(|name| cluster.temp.path().join(name));
    let mount = Mount::with(&["--log-file", log.to_str().unwrap(), &cluster.addresses()]);
    let text = || fs::read_to_string(&log).unwrap_or_default();
    for creates in [false, true] {
        fs::rename(&log, &rotated).unwrap();
        if creates {
            fs::write(&log, "").unwrap();
        }
        mount.signal(libc::SIGUSR1); // Logs the statistics.
        wait_until(TIMEOUT, "the new file has a line", || !text().is_empty());
    }
    fs::remove_file(&log).unwrap();
    mount.signal(libc::SIGKILL);
    wait_until(TIMEOUT, "the guard logs", || text().contains("the mount process is gone"));
}

#[test]
fn log_file_may_be_hidden_by_its_mount() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let point = TempDir::new();
    let log = point.file("log", b"");
    let hidden = fs::File::open(&log).unwrap();
    let mount =
        Mount::at(point.path(), &["--log-file", log.to_str().unwrap(), &cluster.addresses()]);
    let before = hidden.metadata().unwrap().len();
    mount.signal(libc::SIGUSR1);
    wait_until(TIMEOUT, "the file grows", || hidden.metadata().unwrap().len() > before);
    assert!(!log.exists());
}
