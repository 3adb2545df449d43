//! The lifecycle of a mount: normal, lazy and forced unmounts, crashes, suspension past the lease,
//! and reuse of the mount point.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_test_support::posix::errno;
use dfs_test_support::{
    Cluster, Mount, TempDir, detach, names, random_bytes, require, run, run_with_timeout,
    wait_until, with_private_descriptors,
};

/// Extra latency allowed on a loaded machine.
const SLACK: Duration = Duration::from_secs(3);
/// Maximum time a call may block while it waits for the lease of another, unresponsive mount to
/// expire.
const CONFLICT_TIMEOUT: Duration = Duration::from_millis(
    (limits::SESSION_LEASE.as_millis() + 2 * limits::SESSION_MARGIN.as_millis() + SLACK.as_millis())
        as u64,
);
/// Timeout for a sequence of calls, so that a hang fails the test.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time from unmount to process exit when there is no dirty data.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

fn umount(options: &[&str], mount: &Mount) -> bool {
    let output = Command::new("umount").args(options).arg(mount.path()).output();
    output.expect("umount runs").status.success()
}

#[test]
fn busy_mount_survives_failed_umount() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let other = Mount::new(&cluster);
    let mut file = File::create(mount.path().join("f")).unwrap();
    file.write_all(b"before ").unwrap();
    assert!(!umount(&[], &mount), "a mount with an open file is busy");
    file.write_all(b"and after").unwrap();
    assert_eq!(fs::read(mount.path().join("f")).unwrap(), b"before and after");
    assert_eq!(fs::read(other.path().join("f")).unwrap(), b"before and after");
    drop(file);
    let started = Instant::now();
    assert!(mount.unmount().success());
    assert!(started.elapsed() < EXIT_TIMEOUT + SLACK, "{:?}", started.elapsed());
    assert_eq!(fs::read(other.path().join("f")).unwrap(), b"before and after");
}

/// Linux reuses the device number of an unmounted file system for the next mount. A daemon that
/// exits late must not mistake that mount for its own.
#[test]
fn late_exit_does_not_unmount_successor() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mut first = Mount::new(&cluster);
    let number = first.path().metadata().unwrap().dev();
    first.signal(libc::SIGSTOP);
    assert!(detach(first.path()));
    let mut later: Vec<Mount> = Vec::new();
    while later.len() < 8
        && !later.iter().any(|mount| mount.path().metadata().unwrap().dev() == number)
    {
        later.push(Mount::new(&cluster));
    }
    first.signal(libc::SIGCONT);
    assert!(first.wait(HANG_TIMEOUT).success());
    assert!(later.iter().all(Mount::is_mounted));
}

#[test]
fn lazy_unmount_keeps_open_files_working() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mut mount = Mount::new(&cluster);
    let other = Mount::new(&cluster);
    fs::create_dir(mount.path().join("d")).unwrap();
    let mut file = OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .open(mount.path().join("d/f"))
        .unwrap();
    let directory = File::open(mount.path().join("d")).unwrap();
    file.write_all(b"before ").unwrap();
    assert!(umount(&["-l"], &mount));
    assert!(!mount.is_mounted());
    file.write_all(b"after").unwrap();
    assert_eq!(fs::read(other.path().join("d/f")).unwrap(), b"before after");
    fs::write(other.path().join("d/f"), b"replaced").unwrap();
    let mut seen = [0; 8];
    file.read_exact_at(&mut seen, 0).unwrap();
    assert_eq!(&seen, b"replaced");
    // Files can still be created through the open directory.
    let below = PathBuf::from(format!("/proc/thread-self/fd/{}", directory.as_raw_fd()));
    fs::write(below.join("made"), b"late").unwrap();
    assert_eq!(names(&other.path().join("d")), ["f", "made"]);
    let last = random_bytes(3, 3 << 20);
    file.set_len(0).unwrap();
    file.write_all(&last).unwrap();
    // The mount point can be reused while the old mount still serves its open files.
    let again = Mount::at(mount.path(), &["--nodes", &cluster.addresses()]);
    assert_eq!(names(&again.path().join("d")), ["f", "made"]);
    drop(directory);
    drop(file);
    assert!(mount.wait(HANG_TIMEOUT).success());
    assert!(again.is_mounted(), "the old daemon must not unmount its successor");
    assert!(fs::read(other.path().join("d/f")).unwrap() == last);
    assert!(again.unmount().success());
}

#[test]
fn mount_survives_in_cloned_namespace() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mut mount = Mount::new(&cluster);
    fs::write(mount.path().join("f"), b"kept").unwrap();
    // Detach other tests' mounts from the new namespace, which would keep them alive.
    let shell = r#"
        findmnt -rn -o TARGET,FSTYPE | while read -r mounted kind; do
            case $kind in fuse.*) [ "$mounted" = "$0" ] || umount -l "$mounted" 2>/dev/null || \
            true ;; esac
        done
        echo there && read -r line && cat "$0/f"
    "#;
    let mut elsewhere = Command::new("unshare");
    elsewhere
        .args(["--mount", "sh", "-c", shell])
        .arg(mount.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut elsewhere = elsewhere.spawn().expect("unshare runs");
    let mut stdin = elsewhere.stdin.take().expect("piped");
    let mut stdout = elsewhere.stdout.take().expect("piped");
    let mut there = [0; 6];
    stdout.read_exact(&mut there).unwrap();
    assert!(umount(&[], &mount));
    assert!(!mount.is_mounted());
    let why = mount.diagnose_hang();
    assert!(why.contains(&format!("process {} ", elsewhere.id())), "{why}");
    stdin.write_all(b"go on\n").unwrap();
    let mut read = String::new();
    stdout.read_to_string(&mut read).unwrap();
    assert_eq!(read, "kept");
    assert!(elsewhere.wait().unwrap().success());
    assert!(mount.wait(HANG_TIMEOUT).success());
}

#[test]
fn forced_unmount_flushes_writes() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mut mount = Mount::new(&cluster);
    let other = Mount::new(&cluster);
    let written = random_bytes(1, 300_000);
    fs::write(mount.path().join("closed"), &written).unwrap();
    let mut file = File::create(mount.path().join("open")).unwrap();
    file.write_all(b"written").unwrap();
    // This aborts the FUSE connection. If umount still fails with EBUSY, the daemon detaches the
    // mount.
    umount(&["-f"], &mount);
    assert!(mount.wait(HANG_TIMEOUT).success());
    assert!(!mount.is_mounted());
    let after =
        file.write_all(b" too late").expect_err("the FUSE connection is aborted").raw_os_error();
    assert!([Some(libc::ENOTCONN), Some(libc::ECONNABORTED)].contains(&after), "{after:?}");
    drop(file);
    assert_eq!(fs::read(other.path().join("open")).unwrap(), b"written");
    assert!(fs::read(other.path().join("closed")).unwrap() == written);
    let again = Mount::at(mount.path(), &["--nodes", &cluster.addresses()]);
    assert_eq!(fs::read(again.path().join("open")).unwrap(), b"written");
}

#[test]
fn mounts_unmount_independently() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let temp = TempDir::new();
    let nodes = cluster.addresses();
    let points: Vec<PathBuf> =
        (0..3).map(|number| temp.path().join(format!("m{number}"))).collect();
    points.iter().for_each(|point| fs::create_dir(point).unwrap());
    let mut mounts: Vec<Mount> =
        points.iter().map(|point| Mount::at(point, &["--nodes", &nodes])).collect();
    // A nested mount.
    fs::create_dir(points[0].join("inner")).unwrap();
    let inner = Mount::at(&points[0].join("inner"), &["--nodes", &nodes]);
    fs::write(inner.path().join("f"), b"through the inner").unwrap();
    for point in &points {
        assert_eq!(fs::read(point.join("f")).unwrap(), b"through the inner");
    }
    assert!(!umount(&[], &mounts[0]), "a nested mount keeps it busy");
    assert!(inner.unmount().success());
    let last = mounts.pop().unwrap();
    for mount in mounts {
        assert!(mount.unmount().success());
        assert_eq!(fs::read(last.path().join("f")).unwrap(), b"through the inner");
    }
    assert!(last.unmount().success());
}

/// Descriptors that were opened before [`change`] ran.
struct OpenFiles {
    data: File,
    gone: File,
}

const OLD: &[u8] = b"the old content of the file";
const NEW: &[u8] = b"THE NEW CONTENT OF THE FILE";

fn prepare(root: &Path) {
    fs::create_dir(root.join("d")).unwrap();
    for name in ["data", "gone", "renamed", "mode", "cut", "d/inner", "grown"] {
        fs::write(root.join(name), OLD).unwrap();
    }
    symlink("old target", root.join("link")).unwrap();
}

/// Reads everything twice to warm the mount's caches.
fn warm(root: &Path) -> OpenFiles {
    for _ in 0..2 {
        for name in ["data", "gone", "renamed", "mode", "cut", "d/inner", "grown"] {
            assert_eq!(fs::read(root.join(name)).unwrap(), OLD, "{name}");
            fs::metadata(root.join(name)).unwrap();
        }
        assert_eq!(errno(fs::metadata(root.join("absent"))), libc::ENOENT);
        assert_eq!(fs::read_link(root.join("link")).unwrap(), Path::new("old target"));
        assert_eq!(names(&root.join("d")), ["inner"]);
        names(root);
    }
    let open =
        |name: &str| OpenOptions::new().read(true).write(true).open(root.join(name)).unwrap();
    let seen = OpenFiles { data: open("data"), gone: open("gone") };
    check_open(&seen, OLD);
    seen
}

fn check_open(seen: &OpenFiles, content: &[u8]) {
    let mut bytes = vec![0; content.len()];
    seen.data.read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(bytes, content);
}

/// Modifies everything that [`warm`] reads. Returns the maximum latency.
fn change(root: &Path) -> Duration {
    let mut longest = Duration::ZERO;
    let mut timed = |what: &str, call: &dyn Fn() -> io::Result<()>| {
        let started = Instant::now();
        call().unwrap_or_else(|error| panic!("{what}: {error}"));
        longest = longest.max(started.elapsed());
    };
    let write = |name: &str| fs::write(root.join(name), NEW);
    timed("overwrite in place", &|| {
        OpenOptions::new().write(true).open(root.join("data"))?.write_all_at(NEW, 0)
    });
    timed("unlink", &|| fs::remove_file(root.join("gone")));
    timed("rename", &|| fs::rename(root.join("renamed"), root.join("d/moved")));
    timed("chmod", &|| fs::set_permissions(root.join("mode"), Permissions::from_mode(0o4600)));
    timed("truncate", &|| OpenOptions::new().write(true).open(root.join("cut"))?.set_len(3));
    timed("append", &|| OpenOptions::new().append(true).open(root.join("grown"))?.write_all(NEW));
    timed("create", &|| write("absent"));
    timed("unlink of a link", &|| fs::remove_file(root.join("link")));
    timed("symlink", &|| symlink("new target", root.join("link")));
    timed("replace by rename", &|| {
        write("d/next").and_then(|()| fs::rename(root.join("d/next"), root.join("d/inner")))
    });
    longest
}

/// Asserts that all effects of [`change`] are visible.
fn check_changed(root: &Path) {
    assert_eq!(errno(fs::metadata(root.join("gone"))), libc::ENOENT);
    assert_eq!(fs::read(root.join("data")).unwrap(), NEW);
    assert_eq!(errno(File::open(root.join("gone"))), libc::ENOENT);
    assert_eq!(errno(fs::metadata(root.join("renamed"))), libc::ENOENT);
    assert_eq!(fs::read(root.join("d/moved")).unwrap(), OLD);
    assert_eq!(fs::metadata(root.join("mode")).unwrap().mode() & 0o7777, 0o4600);
    assert_eq!(fs::metadata(root.join("cut")).unwrap().len(), 3);
    assert_eq!(fs::read(root.join("cut")).unwrap(), &OLD[..3]);
    assert_eq!(fs::read(root.join("grown")).unwrap(), [OLD, NEW].concat());
    assert_eq!(fs::read(root.join("absent")).unwrap(), NEW);
    assert_eq!(fs::read_link(root.join("link")).unwrap(), Path::new("new target"));
    assert_eq!(names(&root.join("d")), ["inner", "moved"]);
    assert_eq!(fs::read(root.join("d/inner")).unwrap(), NEW);
    assert_eq!(names(root), ["absent", "cut", "d", "data", "grown", "link", "mode"]);
}

#[test]
fn killed_mount_blocks_others_for_one_lease() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mut victim = Mount::new(&cluster);
    let other = Mount::new(&cluster);
    prepare(other.path());
    let seen = warm(victim.path());
    let mut orphan = File::create(victim.path().join("orphan")).unwrap();
    orphan.write_all(&random_bytes(5, 200_000)).unwrap();
    orphan.sync_all().unwrap();
    fs::remove_file(victim.path().join("orphan")).unwrap();
    victim.signal(libc::SIGKILL);
    victim.wait(HANG_TIMEOUT);
    let root = other.path().to_path_buf();
    let (longest, _) =
        run_with_timeout(HANG_TIMEOUT, "changes while a mount is dead", move || change(&root));
    assert!(longest < CONFLICT_TIMEOUT, "one call took {longest:?}");
    check_changed(other.path());

    // The mount point is reusable immediately, although files are still open on the dead mount.
    assert_eq!(errno(fs::metadata(victim.path())), libc::ENOTCONN);
    let started = Instant::now();
    let again = Mount::at(victim.path(), &["--nodes", &cluster.addresses()]);
    assert!(started.elapsed() < CONFLICT_TIMEOUT, "{:?}", started.elapsed());
    check_changed(again.path());
    let mut byte = [0];
    assert_eq!(errno(seen.data.read_at(&mut byte, 0)), libc::ENOTCONN);
    drop((seen, orphan));
    assert!(again.unmount().success());
    assert!(!victim.is_mounted(), "the dead mount was detached");
}

/// Creates, renames and unlinks a few contended names, counting calls in `count`. Returns the first
/// unexpected errno, or 0 once `stop` is set.
fn churn_entries(directory: &File, seed: u64, stop: &AtomicBool, count: &AtomicUsize) -> i32 {
    let mut random = Random::new(seed);
    // Use the descriptor, because the mount may be detached before its daemon exits.
    let directory = PathBuf::from(format!("/proc/thread-self/fd/{}", directory.as_raw_fd()));
    while !stop.load(Ordering::Relaxed) {
        let mut name = || directory.join(format!("n{}", random.below(4)));
        let one = name();
        let another = name();
        let done = match random.below(4) {
            0 => File::create(&one).map(drop),
            1 => fs::rename(&one, &another),
            2 => fs::remove_file(&one),
            _ => fs::metadata(&one).map(drop),
        };
        count.fetch_add(1, Ordering::Relaxed);
        match done.map_err(|error| error.raw_os_error().expect("an errno")) {
            Ok(()) | Err(libc::ENOENT | libc::EEXIST) => {}
            Err(errno) => return errno,
        }
    }
    0
}

/// Signals a mount while it is invalidating dentries that two mounts contend for. Its applications
/// must get errors, and the daemon must exit.
///
/// This can deadlock: an invalidation waits for the kernel's directory lock, whose holder may be
/// waiting for a reply from the exiting daemon.
fn signal_during_invalidations(signal: i32, rounds: u64, mut ended: impl FnMut(&mut Mount)) {
    let cluster = Cluster::start(1);
    let other = Mount::new(&cluster);
    fs::create_dir(other.path().join("d")).unwrap();
    let mut random = Random::new(1);
    for round in 0..rounds {
        let mut victim = Mount::new(&cluster);
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::new(AtomicUsize::new(0));
        let start = |root: &Path, user: u64| {
            let directory = File::open(root.join("d")).unwrap();
            let stop = stop.clone();
            let count = count.clone();
            std::thread::spawn(move || churn_entries(&directory, 10 * round + user, &stop, &count))
        };
        let users: Vec<_> = (0..6).map(|user| start(victim.path(), user)).collect();
        let others: Vec<_> = (6..8).map(|user| start(other.path(), user)).collect();
        let enough = 200 + random.below(1000) as usize;
        wait_until(HANG_TIMEOUT, "the workers are running", || {
            count.load(Ordering::Relaxed) > enough
        });
        victim.signal(signal);
        wait_until(HANG_TIMEOUT, "all workers on the mount have failed", || {
            users.iter().all(|user| user.is_finished())
        });
        for user in users {
            let errno = user.join().expect("no panic");
            assert!([libc::ENOTCONN, libc::ECONNABORTED, libc::EIO].contains(&errno), "{errno}");
        }
        ended(&mut victim);
        stop.store(true, Ordering::Relaxed);
        others.into_iter().for_each(|other| assert_eq!(other.join().expect("no panic"), 0));
    }
}

#[test]
fn sigkill_during_invalidations_does_not_hang() {
    require!(Fuse);
    with_private_descriptors(|| {
        signal_during_invalidations(libc::SIGKILL, 3, |victim| {
            victim.wait(HANG_TIMEOUT);
            assert!(umount(&[], victim), "the dead mount must not be busy");
        });
    });
}

#[test]
fn sigterm_during_invalidations_does_not_hang() {
    require!(Fuse);
    signal_during_invalidations(libc::SIGTERM, 20, |victim| {
        assert!(victim.wait(HANG_TIMEOUT).success());
        assert!(!victim.is_mounted());
    });
}

/// Applications keep writing during the shutdown until they get an error.
#[test]
fn sigterm_keeps_acknowledged_writes() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let other = Mount::new(&cluster);
    for round in 0..5 {
        let mut busy = Mount::new(&cluster);
        let name = format!("d{round}");
        fs::create_dir(busy.path().join(&name)).unwrap();
        let count = Arc::new(AtomicUsize::new(0));
        let start = |program: usize| {
            let directory = File::open(busy.path().join(&name)).unwrap();
            let count = count.clone();
            std::thread::spawn(move || {
                // Use the descriptor, because the mount is detached before its daemon exits.
                let below =
                    PathBuf::from(format!("/proc/thread-self/fd/{}", directory.as_raw_fd()));
                let mut written = 0;
                while fs::write(below.join(format!("{program}-{written}")), b"kept").is_ok() {
                    written += 1;
                    count.fetch_add(1, Ordering::Relaxed);
                }
                written
            })
        };
        let programs: Vec<_> = (0..4).map(start).collect();
        wait_until(HANG_TIMEOUT, "the writers are running", || count.load(Ordering::Relaxed) > 200);
        busy.signal(libc::SIGTERM);
        assert!(busy.wait(HANG_TIMEOUT).success());
        for (program, written) in programs.into_iter().enumerate() {
            for number in 0..written.join().expect("no panic") {
                let file = other.path().join(&name).join(format!("{program}-{number}"));
                assert_eq!(fs::read(&file).unwrap_or_default(), b"kept", "{}", file.display());
            }
        }
    }
}

#[test]
fn exits_after_one_timeout_without_cluster() {
    require!(Fuse);
    let mut cluster = Cluster::start(1);
    let mut mount = Mount::buffered(&cluster);
    fs::write(mount.path().join("f"), random_bytes(1, 300_000)).unwrap();
    cluster.nodes[0].kill();
    mount.signal(libc::SIGTERM);
    assert!(mount.wait(limits::OP_TIMEOUT + EXIT_TIMEOUT + SLACK).success());
    assert!(!mount.is_mounted());
    assert_eq!(
        mount.log_text().matches("not everything could be flushed").count(),
        1,
        "{}",
        mount.log_text()
    );
}

/// The new mount usually gets the connection number that the other one had.
#[test]
fn dfs_umount_ignores_the_process_of_an_earlier_mount() {
    require!(Fuse);
    let (mut dead, healthy) = (Cluster::start(1), Cluster::start(1));
    let flushing = Mount::new(&dead);
    fs::write(flushing.path().join("f"), random_bytes(1, 300_000)).unwrap();
    dead.nodes[0].kill();
    assert!(umount(&[], &flushing));
    let mount = Mount::new(&healthy);
    run("dfs", &["umount", mount.path().to_str().expect("UTF-8")], None).ok();
}

#[test]
fn exits_on_cluster_shutdown() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mut idle = Mount::new(&cluster);
    let mut busy = Mount::new(&cluster);
    let mut file = File::create(busy.path().join("f")).unwrap();
    let (sender, written) = std::sync::mpsc::channel();
    let writer = std::thread::spawn(move || {
        loop {
            let started = Instant::now();
            if let Err(error) = file.write_all(b"x").and_then(|()| file.sync_all()) {
                return (started.elapsed(), error.raw_os_error());
            }
            let _ = sender.send(());
        }
    });
    written.recv_timeout(HANG_TIMEOUT).expect("the writer is running");
    cluster.dfs_ok(&["shutdown"]);
    for mount in [&mut idle, &mut busy] {
        assert!(mount.wait(EXIT_TIMEOUT + SLACK).success(), "{}", mount.log_text());
        assert!(!mount.is_mounted());
    }
    let (waited, error) = writer.join().expect("no panic");
    let expected = [libc::ESHUTDOWN, libc::ENOTCONN, libc::ECONNABORTED];
    assert!(waited < SLACK && expected.map(Some).contains(&error), "{error:?} after {waited:?}");
}

#[test]
fn exits_when_cluster_is_replaced() {
    require!(Fuse);
    let options = dfs_test_support::Options { unix: true, ..dfs_test_support::Options::default() };
    let mut cluster = Cluster::start_with(2, options);
    let mut mount = Mount::new(&cluster);
    fs::write(mount.path().join("f"), b"x").unwrap();
    cluster.nodes.iter_mut().for_each(dfs_test_support::Node::kill);
    cluster.nodes.clear();
    (0..2).for_each(|_| _ = cluster.add()); // At the same addresses.
    let status = mount.wait(limits::OP_TIMEOUT);
    assert!(status.code() == Some(1) && !mount.is_mounted(), "{status}");
    assert!(mount.log_text().contains("the cluster is gone"), "{}", mount.log_text());
}

#[test]
fn dfs_umount_reports_data_loss() {
    require!(Fuse);
    let mut cluster = Cluster::start(1);
    let mount = Mount::buffered(&cluster);
    fs::write(mount.path().join("f"), random_bytes(1, 300_000)).unwrap();
    cluster.nodes[0].kill();
    let point = mount.path().to_str().expect("UTF-8");
    // Shorter than the mount's timeout: `dfs umount` must keep waiting while the mount retries.
    let line = run("dfs", &["--op-timeout", "5s", "umount", point], None).failed();
    assert!(line.contains("may be lost"), "{line}");
    assert!(!mount.is_mounted());
}

/// Linux reuses the device number of an unmounted file system for the next mount. `dfs umount` must
/// not wait for the suspended daemon that previously had that number.
#[test]
fn dfs_umount_ignores_daemon_of_previous_mount() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let stopped = Mount::new(&cluster);
    stopped.signal(libc::SIGSTOP);
    assert!(detach(stopped.path()));
    let next = Mount::new(&cluster);
    run("dfs", &["umount", next.path().to_str().expect("UTF-8")], None).ok();
}

#[test]
fn dead_mount_is_replaced_through_symlink() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mut victim = Mount::new(&cluster);
    victim.signal(libc::SIGKILL);
    victim.wait(HANG_TIMEOUT);
    let link = cluster.temp.path().join("link");
    symlink(victim.path(), &link).unwrap();
    let link = link.to_str().expect("UTF-8");
    let mounted = run("dfs-mount", &["--nodes", &cluster.addresses(), link], None);
    assert_eq!(mounted.code(), 0, "{}", mounted.stderr());
    assert!(mounted.stderr().contains("detaching a dead mount"), "{}", mounted.stderr());
    assert!(victim.is_mounted());
    fs::write(victim.path().join("f"), b"alive").unwrap();
    run("dfs", &["umount", victim.path().to_str().expect("UTF-8")], None).ok();
    assert!(!victim.is_mounted());
}

#[test]
fn warns_once_about_hidden_entries() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let temp = TempDir::new();
    let point = temp.path().to_str().expect("UTF-8");
    let nodes = cluster.addresses();
    let mount = || {
        let mounted = run("dfs-mount", &["--nodes", &nodes, "--log", "error", point], None);
        assert_eq!(mounted.code(), 0, "{}", mounted.stderr());
        mounted.stderr()
    };
    let umount = || run("dfs", &["umount", point], None).ok();
    assert_eq!(mount(), "");
    umount();
    temp.file("a", b"");
    let assert_warns = |text: &str| {
        let message = mount();
        assert!(message.contains(text) && message.lines().count() == 1, "{message}");
    };
    assert_warns("1 entry of this directory is hidden");
    umount();
    temp.file("b", b"");
    let mut served = Mount::at(temp.path(), &["--nodes", &nodes]);
    let message = served.log_text();
    assert!(message.contains("2 entries of this directory are hidden"), "{message}");
    assert_eq!(names(temp.path()), Vec::<String>::new());
    served.signal(libc::SIGKILL);
    served.wait(HANG_TIMEOUT);
    assert_warns("detaching a dead mount"); // Replacing a dead mount does not repeat the warning.
    umount();
    assert_eq!(names(temp.path()), ["a", "b"]);
}

#[test]
fn mounting_over_suspended_mount_fails_fast() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    mount.signal(libc::SIGSTOP);
    // Tab completion appends a slash.
    for end in ["", "/"] {
        let nodes = cluster.addresses();
        let point = format!("{}{end}", mount.path().display());
        let (second, _) = run_with_timeout(HANG_TIMEOUT, "a mount over a stopped one", move || {
            run("dfs-mount", &["--nodes", &nodes, &point], None)
        });
        assert!(second.failed().contains("already mounted"), "{}", second.stderr());
    }
    mount.signal(libc::SIGCONT);
    fs::write(mount.path().join("f"), b"alive").unwrap();
    assert!(mount.unmount().success());
}

#[test]
fn overmounted_mount_reports_leftover() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mut mount = Mount::new(&cluster);
    let cover = Command::new("mount").args(["-t", "tmpfs", "cover"]).arg(mount.path()).status();
    assert!(cover.expect("mount runs").success());
    mount.signal(libc::SIGTERM);
    assert_eq!(mount.wait(HANG_TIMEOUT).code(), Some(1));
    assert!(mount.log_text().contains("another mount covers this one"), "{}", mount.log_text());
    assert!(umount(&[], &mount) && umount(&[], &mount), "the suggested commands work");
    assert!(!mount.is_mounted());
}

#[test]
fn concurrent_mounts_have_one_winner() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let temp = TempDir::new();
    let point = temp.path().to_str().expect("UTF-8").to_string();
    for round in 0..8 {
        let starts: Vec<_> = (0..3)
            .map(|_| {
                let nodes = cluster.addresses();
                let point = point.clone();
                std::thread::spawn(move || run("dfs-mount", &["--nodes", &nodes, &point], None))
            })
            .collect();
        let ended: Vec<_> =
            starts.into_iter().map(|start| start.join().expect("no panic")).collect();
        let (mounted, refused): (Vec<_>, Vec<_>) =
            ended.into_iter().partition(|end| end.code() == 0);
        let written = fs::write(temp.path().join("f"), b"alive");
        for _ in &mounted {
            run("dfs", &["umount", &point], None).ok();
        }
        assert_eq!(mounted.len(), 1, "round {round}");
        written.expect("the winning mount works");
        for end in &refused {
            assert!(end.stderr().contains("already mounted"), "{}", end.stderr());
        }
        assert!(!temp.path().join("f").exists(), "nothing is mounted below it");
    }
}

#[test]
fn suspended_mount_neither_blocks_nor_serves_stale_data() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let suspended = Mount::impatient(&cluster);
    let other = Mount::new(&cluster);
    let third = Mount::new(&cluster);
    prepare(other.path());
    let seen = warm(suspended.path());
    drop(warm(third.path()));
    suspended.signal(libc::SIGSTOP);
    // A call on the suspended mount completes after it resumes.
    let waiting = suspended.path().join("data");
    let waiting = std::thread::spawn(move || fs::read(waiting).unwrap());
    let root = other.path().to_path_buf();
    let (longest, _) =
        run_with_timeout(HANG_TIMEOUT, "changes while a mount is stopped", move || change(&root));
    assert!(longest < CONFLICT_TIMEOUT, "one call took {longest:?}");
    // The suspended mount's kernel caches are stale. New calls must block instead of using them.
    let root = suspended.path().to_path_buf();
    let late = std::thread::spawn(move || check_changed(&root));
    let roots = [other.path().to_path_buf(), third.path().to_path_buf()];
    run_with_timeout(HANG_TIMEOUT, "reads while a mount is stopped", move || {
        roots.iter().for_each(|root| check_changed(root))
    });
    assert!(!late.is_finished(), "the kernel served stale data");
    suspended.signal(libc::SIGCONT);
    late.join().expect("reads that began while it was stopped");
    let root = suspended.path().to_path_buf();
    let (seen, took) = run_with_timeout(HANG_TIMEOUT, "reads after resuming", move || {
        check_open(&seen, NEW);
        check_changed(&root);
        seen
    });
    assert!(took < limits::OP_TIMEOUT + SLACK, "{took:?}");
    assert_eq!(waiting.join().expect("the call that waited"), NEW);
    // An unlinked file stays readable through its descriptor, unless the cluster freed it before
    // the suspended mount could report the open reference.
    let mut bytes = vec![0; OLD.len()];
    match seen.gone.read_exact_at(&mut bytes, 0) {
        Ok(()) => assert_eq!(bytes, OLD),
        Err(error) => assert!(
            [Some(libc::EIO), Some(libc::ESTALE)].contains(&error.raw_os_error()),
            "{error}"
        ),
    }
    fs::write(suspended.path().join("woken"), b"I am back").unwrap();
    assert_eq!(fs::read(other.path().join("woken")).unwrap(), b"I am back");
    fs::write(other.path().join("woken"), b"welcome").unwrap();
    assert_eq!(fs::read(suspended.path().join("woken")).unwrap(), b"welcome");
}

#[test]
fn repeated_suspensions_cause_no_stale_reads() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let suspended = Mount::impatient(&cluster);
    let other = Mount::new(&cluster);
    let open = || {
        OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(suspended.path().join("f"))
            .unwrap()
    };
    let mut handle = open();
    let mut before = Vec::new();
    for round in 0..24u64 {
        // Most suspensions are brief. Some outlast the lease, in which case unsynced data may be
        // lost.
        let long = round % 8 == 0 || round % 8 == 4;
        let synced = round % 8 != 4;
        let content = random_bytes(round, 3000);
        handle.write_all_at(&content, 0).unwrap();
        if long && synced {
            handle.sync_all().unwrap();
        }
        suspended.signal(libc::SIGSTOP);
        let next = random_bytes(1000 + round, 3000);
        let path = other.path().join("f");
        let bytes = next.clone();
        let changing = std::thread::spawn(move || {
            let started = Instant::now();
            let seen = fs::read(&path).unwrap();
            OpenOptions::new().write(true).open(&path).unwrap().write_all_at(&bytes, 0).unwrap();
            (seen, started.elapsed())
        });
        if long {
            wait_until(HANG_TIMEOUT, "the other mount's calls ended", || changing.is_finished());
        }
        suspended.signal(libc::SIGCONT);
        let (seen, took) = changing.join().expect("calls of the other mount");
        assert!(took < 2 * CONFLICT_TIMEOUT, "round {round}: {took:?}");
        let lost = !synced && seen == before;
        assert!(seen == content || lost, "round {round}: a write that had returned was not seen");
        let mut bytes = vec![0; next.len()];
        match handle.read_exact_at(&mut bytes, 0) {
            Ok(()) => {
                assert!(bytes == next, "round {round}: stale read after resuming")
            }
            // A descriptor that lost unsynced data returns EIO until it is closed.
            Err(error) => {
                assert!(lost && error.raw_os_error() == Some(libc::EIO), "round {round}: {error}")
            }
        }
        assert!(fs::read(suspended.path().join("f")).unwrap() == next, "round {round}");
        if lost {
            handle = open();
        }
        before = next;
    }
}

#[test]
fn read_only_mount_sees_remote_changes() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let writer = Mount::new(&cluster);
    prepare(writer.path());
    let reader = Mount::with(&["--nodes", &cluster.addresses(), "-o", "ro"]);
    // The kernel enforces this without contacting the mount.
    assert_eq!(errno(fs::remove_file(reader.path().join("data"))), libc::EROFS);
    for name in ["data", "cut", "grown", "d/inner"] {
        assert_eq!(fs::read(reader.path().join(name)).unwrap(), OLD);
    }
    change(writer.path());
    check_changed(reader.path());
    assert!(reader.unmount().success());
}

/// `nohup` starts a process with SIGHUP ignored.
#[test]
fn nohup_mount_ignores_sighup() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    // SAFETY: this process does nothing else with the signal.
    let before = unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
    let mut mount = Mount::new(&cluster);
    // SAFETY: restores the previous action.
    unsafe { libc::signal(libc::SIGHUP, before) };
    mount.signal(libc::SIGHUP);
    mount.signal(libc::SIGTERM);
    assert!(mount.wait(HANG_TIMEOUT).success());
    // The log records the first signal received.
    let log = mount.log_text();
    assert!(log.contains(&format!("Signal({})", libc::SIGTERM)), "{log}");
}
