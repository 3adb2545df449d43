//! The number of requests that mapped writes take, and that locks take for unrelated files.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::flock;
use dfs_test_support::{Mount, require, two_mounts, wait_until, with_private_descriptors};

fn open(mount: &Mount, name: &str) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(mount.path().join(name)).unwrap()
}

fn map(mount: &Mount, name: &str, length: usize) -> Mapping {
    Mapping::new(&open(mount, name), length, MapMode::SharedWrite).unwrap()
}

fn locked<T>(lock: &File, work: impl FnOnce() -> T) -> T {
    flock(lock, libc::LOCK_EX).unwrap();
    let result = work();
    flock(lock, libc::LOCK_UN).unwrap();
    result
}

/// By how much `work` raises a counter of the mount's report.
fn count(mount: &Mount, counter: &str, work: impl FnOnce()) -> u64 {
    let before = mount.report()[counter];
    work();
    mount.report()[counter] - before
}

#[test]
fn updating_integers_takes_few_requests() {
    require!(Fuse);
    const PAGES: usize = 64;
    let (_cluster, a, b) = two_mounts();
    let integers = |first| Vec::from_iter((first..).flat_map(u64::to_le_bytes).take(PAGES << 12));
    fs::write(b.path().join("array"), integers(0)).unwrap();
    let array = map(&a, "array", PAGES << 12);
    let requests = count(&a, "control", || {
        array.store(0, &integers(1)).unwrap();
        array.sync().unwrap();
    });
    assert!(requests < PAGES as u64, "{requests} requests");
    assert!(fs::read(b.path().join("array")).unwrap() == integers(1));
}

#[test]
fn lock_files_protect_alternating_bytes() {
    require!(Fuse);
    const BYTES: usize = 40;
    const ROUNDS: u8 = 20;
    let (_cluster, a, b) = two_mounts();
    fs::write(a.path().join("array"), [0; BYTES]).unwrap();
    let update = |rank: usize| {
        let mount = [&a, &b][rank];
        let (array, lock) = (map(mount, "array", BYTES), open(mount, &format!("lock{rank}")));
        for round in 0..ROUNDS {
            locked(&lock, || {
                for at in (rank..BYTES).step_by(2) {
                    assert_eq!(array.load(at, 1).unwrap(), [round], "byte {at}");
                    array.store(at, &[round + 1]).unwrap();
                }
            });
        }
    };
    std::thread::scope(|scope| _ = [0, 1].map(|rank| scope.spawn(move || update(rank))));
    assert_eq!(fs::read(a.path().join("array")).unwrap(), [ROUNDS; BYTES]);
}

/// During a create, a client cannot rule out that it has a file's write delegation. If both recalls
/// waited for writebacks, they would outlast the creates, which wait for a lease to expire.
#[test]
fn writebacks_do_not_wait_for_each_other_during_creates() {
    require!(Fuse);
    with_private_descriptors(|| {
        let (cluster, a, b) = two_mounts();
        let (mounts, silent) = ([&b, &a], Mount::new(&cluster));
        fs::write(a.path().join("array"), [0; 2]).unwrap();
        fs::create_dir(silent.path().join("d")).unwrap();
        for mount in [&a, &b, &silent] {
            assert_eq!(fs::read_dir(mount.path().join("d")).unwrap().count(), 0);
        }
        let arrays = mounts.map(|mount| map(mount, "array", 2));
        (0..2).for_each(|rank| arrays[rank].store(rank, &[1]).unwrap());
        silent.signal(libc::SIGSTOP);
        std::thread::scope(|scope| {
            let creates = [0, 1].map(|rank| {
                let mount = mounts[rank];
                let before = mount.report()["control"];
                let create = scope.spawn(move || open(mount, &format!("d/{rank}")));
                let is_sent = || mount.report()["control"] > before;
                wait_until(Duration::from_secs(10), "the create is sent", is_sent);
                create
            });
            arrays.iter().for_each(|array| array.sync().unwrap());
            let were_first = creates.iter().any(|create| !create.is_finished());
            silent.signal(libc::SIGCONT);
            assert!(were_first, "the writebacks were blocked");
        });
        assert_eq!(fs::read(a.path().join("array")).unwrap(), [1; 2]);
    });
}

#[test]
fn unlock_keeps_unchanged_pages_and_flushes_the_first_store() {
    require!(Fuse);
    const BYTES: usize = 1 << 20;
    with_private_descriptors(|| {
        let (_cluster, a, b) = two_mounts();
        // The hole matters, because opening a sparse file normally drops its pages.
        open(&a, "data").write_all_at(&[1], BYTES as u64 - 1).unwrap();
        let users = [&a, &b].map(|mount| (map(mount, "data", BYTES), open(mount, "lock")));
        let take_turns = || {
            for (data, lock) in users.iter().cycle().take(10) {
                locked(lock, || data.load(0, BYTES).unwrap());
            }
        };
        take_turns();
        wait_until(Duration::from_secs(10), "the pages stay", || {
            count(&b, "read", take_turns) == 0
        });
        let (data, lock) = &users[1];
        locked(lock, || data.store(0, &[7]).unwrap());
        assert_eq!(fs::read(a.path().join("data")).unwrap()[0], 7);
    });
}

#[test]
fn idle_file_is_checked_only_when_a_lock_changes_mounts() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let mut log = File::create(a.path().join("log")).unwrap();
    log.write_all(&[1; 100]).unwrap();
    let idle = File::open(b.path().join("log")).unwrap();
    let mapping = Mapping::new(&idle, 1 << 30, MapMode::SharedRead).unwrap();
    assert_eq!(mapping.load(0, 1).unwrap(), [1]);
    let lock = open(&b, "lock");
    wait_until(Duration::from_secs(10), "locks need no requests", || {
        let lock_while_logging = || {
            for _ in 0..10 {
                log.write_all(&[2; 1000]).unwrap();
                locked(&lock, || {});
            }
        };
        count(&b, "control", lock_while_logging) == 0
    });
    locked(&open(&a, "lock"), || log.write_all(&[3]).unwrap());
    let last = log.metadata().unwrap().len() as usize - 1;
    assert_eq!(locked(&lock, || mapping.load(last, 1).unwrap()), [3]);
}
