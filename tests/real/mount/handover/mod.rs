//! Replacing the mount process, as planned or after a crash.
//!
//! These tests use private descriptor tables. Otherwise the child processes of other tests would
//! close their copies of our files, and block on a paused mount.

mod arrays;
mod load;
mod obstacles;
mod recovery;
mod surroundings;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use dfs_proto::limits;
use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::{errno, flock, statvfs};
use dfs_test_support::{
    Cluster, KillOnDrop, Mount, TempDir, command, names, random_bytes, require, run, send_signal,
    wait_child, wait_until, with_private_descriptors,
};
use nix::mount::{MsFlags, mount};

const TIMEOUT: Duration = Duration::from_secs(60);

fn replace(cluster: &Cluster, old: &Mount) -> Mount {
    Mount::at(old.path(), &["--replace", "--nodes", &cluster.addresses()])
}

fn kill(mount: &mut Mount) {
    mount.signal(libc::SIGKILL);
    mount.wait(TIMEOUT);
}

fn bind(source: &Path, target: &Path) {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
}

fn open(path: impl AsRef<Path>) -> std::io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

fn create_synced(path: PathBuf, bytes: &[u8]) -> File {
    let file = open(path).unwrap();
    file.write_all_at(bytes, 0).and_then(|()| file.sync_all()).unwrap();
    file
}

fn read(file: &File, length: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

/// The guard that a mount process has started.
fn guard_of(mount: &Mount) -> u32 {
    let parent = format!("\nPPid:\t{}\n", mount.pid());
    let pids = names(Path::new("/proc")).into_iter().filter_map(|name| name.parse().ok());
    pids.into_iter().find(|pid| status(*pid).contains(&parent)).expect("the mount has a guard")
}

fn status(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default()
}

fn has_exited(pid: u32) -> bool {
    let status = status(pid);
    status.is_empty() || status.contains("State:\tZ")
}

/// The setup of the Helm chart: mount processes with `--supervised`, and a separate guard.
struct Supervised {
    guard: KillOnDrop,
    point: TempDir,
    cluster: Cluster,
}

impl Supervised {
    fn new() -> Self {
        let cluster = Cluster::start(1);
        let point = TempDir::new();
        let mut guard = command("dfs-mount");
        guard.arg("--guard").arg(cluster.temp.path().join("socket")).arg(point.path());
        guard.args(["--log", "info", "--log-file"]).arg(cluster.temp.path().join("guard.log"));
        Supervised { guard: KillOnDrop(guard.spawn().unwrap()), point, cluster }
    }

    fn socket(&self) -> PathBuf {
        self.cluster.temp.path().join("socket")
    }

    fn start_mount(&self) -> Mount {
        let socket = format!("--supervised={}", self.socket().display());
        let mount = Mount::at(self.point.path(), &[&socket, "--nodes", &self.cluster.addresses()]);
        let log = || fs::read_to_string(self.cluster.temp.path().join("guard.log"));
        wait_until(TIMEOUT, "the guard has the connection", || {
            log().is_ok_and(|log| log.contains("guarding the mount"))
        });
        mount
    }
}

#[test]
fn requests_do_not_wake_the_guard() {
    require!(Fuse);
    const REQUESTS: u64 = 5000;
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let wakeups = || -> u64 {
        let status = status(guard_of(&mount));
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse().unwrap()
    };
    drop(create_synced(mount.path().join("file"), b""));
    let before = wakeups();
    (0..REQUESTS).for_each(|_| drop(File::open(mount.path().join("file")).unwrap()));
    assert!(wakeups() - before < REQUESTS / 50);
}

#[test]
fn replacement_keeps_files_mappings_and_bind_mounts() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mut old = Mount::new(&cluster);
        let other = Mount::new(&cluster);
        fs::create_dir_all(old.path().join("d/many")).unwrap();
        let bound = TempDir::new();
        bind(&old.path().join("d"), bound.path());
        let path = |name: &str| bound.path().join(name);
        let remote = |name: &str| other.path().join("d").join(name);
        (0..2000).for_each(|index| fs::write(path(&format!("many/{index}")), "").unwrap());
        let mut listing = fs::read_dir(path("many")).unwrap();
        listing.next().unwrap().unwrap();
        let watched = create_synced(path("watched"), b"old");
        let view = Mapping::new(&watched, 3, MapMode::SharedRead).unwrap();
        assert_eq!(view.load(0, 3).unwrap(), b"old");
        let mapped = create_synced(path("mapped"), b"........");
        let mapping = Mapping::new(&mapped, 8, MapMode::SharedWrite).unwrap();
        mapping.store(0, b"1234").unwrap();
        let data = random_bytes(1, 300_000);
        let unlinked = open(path("unlinked")).unwrap();
        unlinked.write_all_at(&data, 0).unwrap();
        fs::remove_file(path("unlinked")).unwrap();
        let mut log = File::create(path("log")).unwrap();
        log.write_all(b"before ").unwrap();
        let old_guard = guard_of(&old);

        let mut new = replace(&cluster, &old);
        log.write_all(b"after").unwrap();
        log.sync_all().unwrap();
        assert_eq!(fs::read(remote("log")).unwrap(), b"before after");
        mapping.store(4, b"5678").and_then(|()| mapping.sync()).unwrap();
        assert_eq!(fs::read(remote("mapped")).unwrap(), b"12345678");
        assert_eq!(listing.map(Result::unwrap).count(), 1999);
        fs::write(remote("watched"), b"newer").unwrap();
        wait_until(TIMEOUT, "the mapping changes", || view.load(0, 3).is_ok_and(|it| it == b"new"));
        assert_eq!(read(&watched, 5).unwrap(), b"newer");

        assert!(old.wait(TIMEOUT).success() && has_exited(old_guard));
        // The new process has never seen a lookup of the bind mount's root.
        for links in [4, 5] {
            bound.path().metadata().unwrap();
            fs::create_dir(remote(&links.to_string())).unwrap();
            assert_eq!(bound.path().metadata().unwrap().nlink(), links);
        }
        std::thread::sleep(2 * limits::REAP_GRACE);
        assert!(read(&unlinked, data.len()).unwrap() == data);
        File::open(bound.path()).unwrap().sync_all().unwrap();

        drop((view, watched, mapping, mapped, unlinked, log));
        drop(bound);
        assert!(new.wait(TIMEOUT).success(), "the forced unmount ends the connection");
    });
}

#[test]
fn old_process_keeps_serving_until_it_can_be_replaced() {
    require!(Fuse);
    with_private_descriptors(|| {
        let [cluster, foreign] = [1, 1].map(Cluster::start);
        let old = Mount::new(&cluster);
        let point = old.path().to_str().unwrap();
        let file = create_synced(old.path().join("f"), b"data");
        let refusal = |cluster: &Cluster, options| {
            let arguments = ["--replace", "-o", options, &cluster.addresses(), point];
            run("dfs-mount", &arguments, None).failed()
        };
        assert!(refusal(&foreign, "rw").contains("it serves cluster"));
        assert!(refusal(&cluster, "ro").contains("cannot change to ro,"));

        flock(&file, libc::LOCK_EX).unwrap();
        let log = cluster.temp.path().join("successor.log");
        let mut successor = command("dfs-mount");
        successor.args(["-o", "replace,wait=1m", &cluster.addresses(), point]);
        successor.stdout(Stdio::null()).stderr(File::create(&log).unwrap());
        let mut successor = KillOnDrop(successor.spawn().unwrap());
        let reason = format!("file lock (find -inum {})", file.metadata().unwrap().ino());
        wait_until(TIMEOUT, "the refusal", || fs::read_to_string(&log).unwrap().contains(&reason));
        file.write_all_at(b"more", 4).unwrap();
        flock(&file, libc::LOCK_UN).unwrap();
        assert!(wait_child(&mut successor.0, TIMEOUT, "the replacement").success());
        assert_eq!(read(&file, 8).unwrap(), b"datamore");
        drop(file);
        run("dfs", &["umount", point], None).ok();
    });
}

#[test]
fn crash_fails_only_descriptors_that_lost_something() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mut old = Mount::new(&cluster);
        let other = Mount::new(&cluster);
        let file = |name: &str| create_synced(old.path().join(name), b"old");
        let [clean, unlocked, locked, mapped, dirty] =
            ["clean", "unlocked", "locked", "mapped", "dirty"].map(file);
        let view = Mapping::new(&clean, 3, MapMode::SharedRead).unwrap();
        assert_eq!(view.load(0, 3).unwrap(), b"old");
        flock(&unlocked, libc::LOCK_EX).and_then(|()| flock(&unlocked, libc::LOCK_UN)).unwrap();
        flock(&locked, libc::LOCK_EX).unwrap();
        let directory = File::open(old.path()).unwrap();
        directory.sync_all().unwrap();
        let mapping = Mapping::new(&mapped, 3, MapMode::SharedWrite).unwrap();
        // Each child process would close a copy of the descriptor, which starts a writeback.
        drop(mapped);
        mapping.store(0, b"BAD").unwrap();
        // The second write at the latest is buffered, and the stopped node cannot commit it.
        dirty.write_all_at(b"one", 0).unwrap();
        cluster.nodes[0].pause();
        dirty.write_all_at(b"two", 0).unwrap();
        let old_guard = guard_of(&old);
        kill(&mut old);
        cluster.nodes[0].resume();
        assert_eq!(errno(statvfs(old.path()).map(drop)), libc::ENOTCONN);
        for name in ["clean", "mapped"] {
            open(other.path().join(name)).unwrap().write_all_at(b"new", 0).unwrap();
        }

        let mut later = vec![replace(&cluster, &old)];
        wait_until(TIMEOUT, "the first guard exits", || has_exited(old_guard));
        wait_until(TIMEOUT, "the mapping changes", || view.load(0, 3).is_ok_and(|it| it == b"new"));
        wait_until(TIMEOUT, "the store is gone", || {
            mapping.load(0, 3).is_ok_and(|it| it == b"new")
        });
        assert!(mapping.sync().is_err());
        assert_eq!(fs::read(other.path().join("mapped")).unwrap(), b"new");
        // Errors that no application has seen yet survive a second change of process.
        for _ in 0..2 {
            for file in [&clean, &unlocked] {
                file.write_all_at(b"works", 3).and_then(|()| file.sync_all()).unwrap();
            }
            assert_eq!(errno(locked.write_all_at(b"x", 0)), libc::EIO);
            assert_eq!(errno(dirty.sync_all()), libc::EIO);
            later.push(replace(&cluster, &old));
        }
        assert_eq!(errno(directory.sync_all()), libc::EIO);
        directory.sync_all().unwrap();

        // Unmounting a crashed mount leaves nothing behind.
        let device = old.path().metadata().unwrap().dev();
        let socket = format!("/run/dfs-mount-0:{}.sock", libc::minor(device));
        let socket_ino = || fs::metadata(&socket).map(|found| found.ino()).ok();
        let last = later.last_mut().unwrap();
        let (guard, ours) = (guard_of(last), socket_ino());
        kill(last);
        drop((view, mapping, clean, unlocked, locked, dirty, directory));
        wait_until(TIMEOUT, "umount succeeds", || nix::mount::umount(old.path()).is_ok());
        wait_until(TIMEOUT, "the guard exits", || has_exited(guard));
        assert!(ours.is_some() && socket_ino() != ours);
    });
}

#[test]
fn supervised_mount_outlives_its_processes() {
    require!(Fuse);
    with_private_descriptors(|| {
        let mut setup = Supervised::new();
        let mut first = setup.start_mount();
        let device = first.path().metadata().unwrap().dev();
        let mut second = setup.start_mount();
        fs::write(second.path().join("f"), b"unsynced").unwrap();
        second.signal(libc::SIGTERM);
        assert!(second.wait(TIMEOUT).success() && second.is_mounted());

        let started = Instant::now();
        assert_eq!(errno(statvfs(second.path()).map(drop)), libc::ENOTCONN);
        let waited = started.elapsed();
        assert!((limits::OP_TIMEOUT / 2..2 * limits::OP_TIMEOUT).contains(&waited), "{waited:?}");
        assert!(!has_exited(first.pid()), "a supervisor would restart the replaced process");
        first.signal(libc::SIGTERM);
        assert!(first.wait(TIMEOUT).success());

        let mut third = setup.start_mount();
        assert_eq!(third.path().metadata().unwrap().dev(), device);
        assert_eq!(fs::read(third.path().join("f")).unwrap(), b"unsynced");
        File::open(third.path()).unwrap().sync_all().unwrap();
        kill(&mut third);
        send_signal(setup.guard.0.id(), libc::SIGTERM);
        assert!(wait_child(&mut setup.guard.0, TIMEOUT, "the guard exits").success());
        assert!(!third.is_mounted() && !setup.socket().exists());
    });
}

#[test]
fn dead_mount_of_another_cluster_is_kept() {
    require!(Fuse);
    with_private_descriptors(|| {
        let [cluster, foreign] = [1, 1].map(Cluster::start);
        let mut old = Mount::new(&cluster);
        let file = create_synced(old.path().join("f"), b"data");
        kill(&mut old);
        let arguments = ["--replace", &foreign.addresses(), old.path().to_str().unwrap()];
        assert!(run("dfs-mount", &arguments, None).failed().contains("it serves cluster"));
        let _new = replace(&cluster, &old);
        assert_eq!(read(&file, 4).unwrap(), b"data");
    });
}

#[test]
fn supervisor_replaces_dead_mount_of_another_cluster() {
    require!(Fuse);
    with_private_descriptors(|| {
        let setup = Supervised::new();
        let foreign = Cluster::start(1);
        let mut old = setup.start_mount();
        let root = File::open(old.path()).unwrap();
        kill(&mut old);
        assert_eq!(errno(statvfs(old.path()).map(drop)), libc::ENOTCONN);
        let socket = format!("--supervised={}", setup.socket().display());
        let new = Mount::at(old.path(), &[&socket, &foreign.addresses()]);
        assert!(new.log_text().contains("detaching a dead mount"), "{}", new.log_text());
        fs::write(new.path().join("f"), b"alive").unwrap();
        assert!(root.sync_all().is_err());
    });
}
