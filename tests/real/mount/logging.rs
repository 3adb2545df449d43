//! A mount's errors reach the operator.

use std::fs;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use dfs_test_support::posix::checked;
use dfs_test_support::{
    Cluster, Mount, TempDir, names, program, random_bytes, require, wait_until,
};
use nix::mount::{MntFlags, umount2};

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
    // The guard has the same name until its exec(2) is complete.
    let kill = "pkill -KILL --oldest --ns $$ --nslist mnt -x dfs-mount
        ! stat -f mnt; umount -l mnt";
    await_syslog(kill, "the mount process is gone");
}

/// A dying process fails the requests that it has read before it releases its locks.
#[test]
fn crash_is_logged_if_the_unmount_overtakes_the_exit() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let log = cluster.temp.path().join("mount.log");
    let mount = Mount::with(&["--log-file", log.to_str().unwrap(), &cluster.addresses()]);
    let _token = share_flock_of(mount.pid());

    mount.signal(libc::SIGKILL);
    umount2(mount.path(), MntFlags::MNT_DETACH).unwrap();
    let is_logged = || fs::read_to_string(&log).unwrap().contains("the mount process is gone");
    wait_until(TIMEOUT, "the guard logs", is_logged);
}

/// Copies the descriptors with which the process holds a `flock`, which then outlives it.
fn share_flock_of(pid: u32) -> Vec<OwnedFd> {
    let directory = PathBuf::from(format!("/proc/{pid}/fdinfo"));
    let mut numbers = names(&directory);
    numbers
        .retain(|it| fs::read_to_string(directory.join(it)).is_ok_and(|it| it.contains("FLOCK")));
    assert!(!numbers.is_empty(), "the mount holds no lock");

    // SAFETY: both system calls return a new descriptor.
    let own = |result| unsafe { OwnedFd::from_raw_fd(checked(result).unwrap() as RawFd) };
    // SAFETY: the arguments are integers.
    let call =
        |number, first: RawFd, second: RawFd| unsafe { libc::syscall(number, first, second, 0) };
    let process = own(call(libc::SYS_pidfd_open, pid as RawFd, 0));
    let copy = |it: &String| call(libc::SYS_pidfd_getfd, process.as_raw_fd(), it.parse().unwrap());
    numbers.iter().map(copy).map(own).collect()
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
