//! What can get in the way of a replacement: stalls, signals, locks, remounts and occupied sockets.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::{errno, flock, statvfs};
use dfs_test_support::{
    Cluster, KillOnDrop, Mount, TempDir, command, program, require, run, send_signal, wait_child,
    wait_until, with_private_descriptors,
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, recv, socket,
};

use super::{Supervised, TIMEOUT, create_synced, guard_of, kill, open, read, replace, status};

/// Asks for the mount like a successor that stops right afterward, and waits until it is dismissed.
fn request_and_stall(setup: &Supervised) -> UnixStream {
    let mut stream = UnixStream::connect(setup.socket()).unwrap();
    stream.write_all(b"T").unwrap();
    let mut closed = [PollFd::new(stream.as_fd(), PollFlags::empty())];
    assert_eq!(poll(&mut closed, PollTimeout::try_from(TIMEOUT).unwrap()), Ok(1));
    stream
}

/// Sends SIGTERM, and waits until the process has received it.
fn terminate(pid: u32) {
    send_signal(pid, libc::SIGTERM);
    wait_until(TIMEOUT, "the signal arrives", || {
        !status(pid).contains("ShdPnd:\t0000000000004000")
    });
}

/// Whether the thread or process at this path in /proc is blocked in the system call. User-Mode
/// Linux does not tell, so there the tests may take an easier path.
fn is_in(task: &Path, call: libc::c_long) -> bool {
    let current = fs::read_to_string(task.join("syscall")).ok();
    current.is_none_or(|current| current.starts_with(&format!("{call} ")))
}

/// The close that releases the lock has to wait until the other file is written back.
#[test]
fn lock_that_was_released_by_a_close_is_not_lost() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let (old, other) = (Mount::new(&cluster), Mount::new(&cluster));
        ["data", "locked"].iter().for_each(|name| _ = create_synced(other.path().join(name), b"x"));
        let [data, file] = ["data", "locked"].map(|name| open(old.path().join(name)).unwrap());
        read(&data, 1).unwrap();
        flock(&open(old.path().join("locked")).unwrap(), libc::LOCK_EX).unwrap();
        flock(&open(other.path().join("locked")).unwrap(), libc::LOCK_EX).unwrap();
        let new = replace(&cluster, &old);
        file.write_all_at(b"y", 0).and_then(|()| file.sync_all()).unwrap();
        assert!(!new.log_text().contains("lost the locks"), "{}", new.log_text());
    });
}

#[test]
fn successor_that_stalls_before_the_handover_does_not_get_the_mount() {
    require!(Fuse);
    with_private_descriptors(|| {
        let setup = Supervised::new();
        let mut old = setup.start_mount();
        let _stalled = request_and_stall(&setup);
        let point = old.path().to_path_buf();
        let call = thread::spawn(move || statvfs(&point).map(drop));
        wait_until(TIMEOUT, "the old process answers", || call.is_finished());
        call.join().unwrap().unwrap();

        kill(&mut old);
        let _stalled = request_and_stall(&setup);
        statvfs(setup.start_mount().path()).unwrap();
    });
}

#[test]
fn successor_that_stalls_during_the_handover_is_killed() {
    require!(Fuse);
    with_private_descriptors(|| {
        let setup = Supervised::new();
        let old = setup.start_mount();
        let file = create_synced(old.path().join("f"), b"data");
        let socket = socket(AddressFamily::Unix, SockType::Stream, SockFlag::empty(), None);
        let mut stream = UnixStream::from(socket.unwrap());
        let (descriptor, address) = (stream.as_raw_fd(), UnixAddr::new(&setup.socket()).unwrap());
        // The child connects, so it counts as the successor. We speak for it.
        let mut sleep = Command::new("sleep");
        // SAFETY: the closure only makes a system call.
        unsafe { sleep.arg("600").pre_exec(move || Ok(connect(descriptor, &address)?)) };
        let mut stalled = KillOnDrop(sleep.spawn().unwrap());
        stream.write_all(b"T").unwrap();
        let mut next = [0];
        while recv(descriptor, &mut next, MsgFlags::MSG_PEEK) == Ok(1) && next == *b"O" {
            stream.read_exact(&mut next).and_then(|()| stream.write_all(b"A")).unwrap();
        }
        drop(stream);
        let status = wait_child(&mut stalled.0, TIMEOUT, "the successor is killed");
        assert_eq!(status.signal(), Some(libc::SIGKILL));
        let _new = setup.start_mount();
        assert_eq!(read(&file, 4).unwrap(), b"data");
    });
}

#[test]
fn signal_cancels_a_replacement() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let old = Mount::new(&cluster);
        let file = create_synced(old.path().join("f"), b"data");
        flock(&file, libc::LOCK_EX).unwrap();
        let log = cluster.temp.path().join("successor.log");
        let log_has = |text| fs::read_to_string(&log).unwrap().contains(text);
        let mut successor = command("dfs-mount");
        successor.args(["-f", "-o", "replace,wait=1m", &cluster.addresses()]).arg(old.path());
        successor.stdout(Stdio::null()).stderr(File::create(&log).unwrap());
        let mut successor = KillOnDrop(successor.spawn().unwrap());
        let task = Path::new("/proc").join(successor.0.id().to_string());
        wait_until(TIMEOUT, "the second attempt", || {
            log_has("file lock")
                && (is_in(&task, libc::SYS_recvfrom) || is_in(&task, libc::SYS_recvmsg))
        });
        terminate(successor.0.id());
        flock(&file, libc::LOCK_UN).unwrap();
        assert_eq!(wait_child(&mut successor.0, TIMEOUT, "the successor exits").code(), Some(1));
        assert!(log_has("interrupted before"));
        assert_eq!(fs::read(old.path().join("f")).unwrap(), b"data");
    });
}

#[test]
fn guard_ignores_a_signal_from_before_the_crash() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mut old = Mount::new(&cluster);
        let guard = guard_of(&old);
        wait_until(TIMEOUT, "the guard has started", || status(guard).contains("Threads:\t2"));
        terminate(guard);
        let file = create_synced(old.path().join("f"), b"data");
        kill(&mut old);
        let _new = replace(&cluster, &old);
        assert_eq!(read(&file, 4).unwrap(), b"data");
    });
}

#[test]
fn mount_keeps_serving_if_its_ledger_exceeds_the_file_size_limit() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let limit = ["--fsize=4096", "--pid", &mount.pid().to_string()];
    assert!(Command::new("prlimit").args(limit).status().unwrap().success());
    fs::write(mount.path().join("f"), b"data").unwrap();
    assert_eq!(fs::read(mount.path().join("f")).unwrap(), b"data");
    assert!(mount.log_text().contains("cannot write the ledger"));
}

#[test]
fn breaking_locks_fails_only_their_holders_and_waiters() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let old = Mount::new(&cluster);
        let other = Mount::new(&cluster);
        let file = |name: &str| create_synced(old.path().join(name), b"old");
        let [held, awaited, mapped] = ["held", "awaited", "mapped"].map(file);
        flock(&held, libc::LOCK_EX).unwrap();
        held.write_all_at(b"new", 0).unwrap();
        let remote = |name: &str| open(other.path().join(name)).unwrap();
        let holder = remote("awaited");
        flock(&holder, libc::LOCK_EX).unwrap();
        let waiting = awaited.try_clone().unwrap();
        let (sender, task) = std::sync::mpsc::channel();
        let waiter = thread::spawn(move || {
            sender.send(fs::canonicalize("/proc/thread-self").unwrap()).unwrap();
            flock(&waiting, libc::LOCK_EX)
        });
        let task = task.recv().unwrap();
        wait_until(TIMEOUT, "the thread waits", || is_in(&task, libc::SYS_flock));
        let mapping = Mapping::new(&mapped, 3, MapMode::SharedWrite).unwrap();
        mapping.store(0, b"map").unwrap();

        let options = ["-o", "replace,break_locks_after=1s", &cluster.addresses()];
        let _new = Mount::at(old.path(), &options);
        assert_eq!(errno(waiter.join().unwrap()), libc::EIO);
        assert_eq!(errno(held.write_all_at(b"BAD", 0)), libc::EIO);
        mapping.sync().unwrap();
        File::open(old.path()).unwrap().sync_all().unwrap();
        assert_eq!(read(&remote("mapped"), 3).unwrap(), b"map");
        assert_eq!(read(&remote("held"), 3).unwrap(), b"new");
        flock(&remote("held"), libc::LOCK_EX).unwrap();
        flock(&holder, libc::LOCK_UN).unwrap();
        flock(&awaited, libc::LOCK_EX).unwrap();
    });
}

#[test]
fn options_are_compared_after_a_remount_and_do_not_prevent_recovery() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let nodes = cluster.addresses();
        let old = Mount::new(&cluster);
        let point = old.path().to_str().unwrap();
        let file = create_synced(old.path().join("f"), b"data");
        run("dfs-mount", &["-o", "remount,noexec,sync", point], None).ok();
        let mut remounted = Mount::at(old.path(), &["-o", "replace,noexec,sync", &nodes]);
        let refusal = run("dfs-mount", &["--replace", &nodes, point], None).failed();
        assert!(refusal.contains("its options rw,nosuid,nodev,noexec,sync,"), "{refusal}");

        kill(&mut remounted);
        let new = Mount::at(old.path(), &["-o", "replace,idmap", &nodes]);
        assert!(new.log_text().contains("recovered the mount, but"), "{}", new.log_text());
        assert_eq!(read(&file, 4).unwrap(), b"data");
    });
}

#[test]
fn socket_of_another_mount_is_not_taken() {
    require!(Fuse);
    with_private_descriptors(|| {
        let setup = Supervised::new();
        let mut first = setup.start_mount();
        let file = create_synced(first.path().join("f"), b"data");
        let elsewhere = TempDir::new();
        let assert_refused = || {
            let log = setup.cluster.temp.path().join("second.log");
            let mut second = command("dfs-mount");
            second.args(["-f", &setup.cluster.addresses(), "--supervised"]).arg(setup.socket());
            second.arg(elsewhere.path()).stderr(File::create(&log).unwrap());
            let mut second = KillOnDrop(second.spawn().unwrap());
            assert_eq!(wait_child(&mut second.0, TIMEOUT, "the refusal").code(), Some(1));
            let reason = format!("in use for {}", setup.point.path().display());
            assert!(fs::read_to_string(&log).unwrap().contains(&reason));
        };
        assert_refused();
        kill(&mut first);
        assert_refused();
        let mut recovered = setup.start_mount();
        assert_eq!(read(&file, 4).unwrap(), b"data");

        // The guard still holds a dead mount that was detached, but nobody can recover it.
        kill(&mut recovered);
        nix::mount::umount2(first.path(), nix::mount::MntFlags::MNT_DETACH).unwrap();
        assert_eq!(fs::read(setup.start_mount().path().join("f")).unwrap(), b"data");
    });
}

/// Runs in a mount namespace, which must not keep the mounts of other tests alive.
const DEFAULT_SOCKETS: &str = r#"
    findmnt -rn -o TARGET,FSTYPE | while read -r mounted kind; do
        [[ $kind != fuse.* ]] || umount -l "$mounted" 2>/dev/null || true
    done
    nodes=$2
    mount -t tmpfs -o dev,mode=755 none /run
    cd /run
    mknod -m 666 fuse c 10 229 && mount --bind fuse /dev/fuse
    touch dfs-mount && mount --bind "$1" dfs-mount
    install -d -o 65534 point
    trap 'umount point' EXIT
    as_user() {
        setpriv --reuid=65534 --regid=65534 --clear-groups ./dfs-mount "$@" "$nodes" point
    }
    # The two processes' own calls, which wake each other, may not have returned yet.
    unmount_when_idle() {
        timeout 60 sh -c 'until umount point; do sleep 0.01; done'
    }

    as_user
    mkdir user && install -d -o 65534 -m 700 user/65534
    as_user --replace
    unmount_when_idle
    as_user
    test -S user/65534/dfs-mount-*.sock
    ./dfs-mount --replace "$nodes" point 2>&1 | grep 'it belongs to user 65534'
    as_user --replace
    unmount_when_idle

    mount -o remount,bind,ro /run
    ./dfs-mount "$nodes" point 2>&1 | grep 'no guard.*cannot create /run/dfs-mount-'
"#;

#[test]
fn socket_is_in_a_private_directory_and_its_absence_is_reported() {
    require!(Fuse, Fusermount, UtilLinux);
    let cluster = Cluster::start_insecure(1);
    let mut script = Command::new("unshare");
    script.args(["--mount", "bash", "-euxc", DEFAULT_SOCKETS, "bash"]);
    let output = script.arg(program("dfs-mount")).arg(cluster.addresses()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
