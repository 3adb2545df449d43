//! Shared mappings combined with file locks: stores made under a lock must be visible to the next
//! holder, on any mount.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::posix::flock;
use dfs_test_support::{Cluster, Mount, require, two_mounts, wait_until, with_private_descriptors};

const FILE_BYTES: usize = 16 << 10;

/// A shared mapping of a file, viewed as an array of counters.
struct Counters(*mut libc::c_void);

impl Counters {
    fn new(file: &File) -> Self {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping at an address that the kernel chooses.
        let at = unsafe {
            let nowhere = std::ptr::null_mut();
            libc::mmap(nowhere, FILE_BYTES, protection, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        assert_ne!(at, libc::MAP_FAILED, "{}", io::Error::last_os_error());
        Counters(at)
    }

    fn at(&self, index: usize) -> &AtomicU64 {
        assert!(index < FILE_BYTES / 8);
        // SAFETY: inside the mapping, which lives as long as `self`.
        unsafe { &*self.0.cast::<AtomicU64>().add(index) }
    }

    /// Deliberately not atomic, so that it is correct only under a lock.
    fn increment(&self, index: usize) {
        let number = self.at(index).load(Ordering::Relaxed);
        std::thread::yield_now();
        self.at(index).store(number + 1, Ordering::Relaxed);
    }
}

impl Drop for Counters {
    fn drop(&mut self) {
        // SAFETY: mapped by `new`, and not used after.
        unsafe { libc::munmap(self.0, FILE_BYTES) };
    }
}

#[derive(Clone, Copy, Debug)]
enum LockKind {
    Flock,
    /// A POSIX lock, owned by the process.
    Process,
    /// A POSIX lock that is released by closing another descriptor of the file.
    Closed,
    /// An open file description (OFD) lock.
    OpenFile,
}

/// Locks or unlocks one counter. A flock always covers the whole file.
fn lock(file: &File, kind: LockKind, index: usize, locked: bool) {
    let descriptor = file.as_raw_fd();
    let lock_range = |command| {
        let mode = if locked { libc::F_WRLCK } else { libc::F_UNLCK };
        let lock = libc::flock {
            l_type: mode as i16,
            l_whence: libc::SEEK_SET as i16,
            l_start: 8 * index as i64,
            l_len: 8,
            l_pid: 0,
        };
        // SAFETY: the descriptor is open, the lock outlives the call.
        unsafe { libc::fcntl(descriptor, command, &lock) }
    };
    let result = match kind {
        // SAFETY: the descriptor is open.
        LockKind::Flock => unsafe {
            libc::flock(descriptor, if locked { libc::LOCK_EX } else { libc::LOCK_UN })
        },
        LockKind::Closed if !locked => {
            drop(file.try_clone().unwrap());
            0
        }
        LockKind::Process | LockKind::Closed => lock_range(libc::F_SETLKW),
        LockKind::OpenFile => lock_range(libc::F_OFD_SETLKW),
    };
    assert_eq!(result, 0, "{}", io::Error::last_os_error());
}

/// One thread per mount repeatedly increments mapped counters under a lock. Both mounts must then
/// read the correct totals.
fn check_increments(mounts: [&Mount; 2], kind: LockKind, indexes: &[usize], rounds: usize) {
    let name = format!("{kind:?}{}", indexes.len());
    fs::write(mounts[0].path().join(&name), vec![0; FILE_BYTES]).unwrap();
    let counter = |index: usize| {
        let path = mounts[index].path().join(&name);
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        let counters = Counters::new(&file);
        let mut random = Random::new(index as u64);
        let mut expected = vec![0u64; indexes.len()];
        for _ in 0..rounds {
            let which = random.below(indexes.len() as u64) as usize;
            lock(&file, kind, indexes[which], true);
            counters.increment(indexes[which]);
            lock(&file, kind, indexes[which], false);
            expected[which] += 1;
        }
        expected
    };
    let expected: Vec<Vec<u64>> = std::thread::scope(|scope| {
        let counters = [0, 1].map(|index| scope.spawn(move || counter(index)));
        counters.map(|counter| counter.join().unwrap()).into()
    });
    let expected: Vec<u64> = expected[0].iter().zip(&expected[1]).map(|(a, b)| a + b).collect();
    for mount in mounts {
        let file = File::open(mount.path().join(&name)).unwrap();
        let read = |index: &usize| {
            let mut bytes = [0; 8];
            file.read_exact_at(&mut bytes, 8 * *index as u64).unwrap();
            u64::from_le_bytes(bytes)
        };
        assert_eq!(indexes.iter().map(read).collect::<Vec<u64>>(), expected, "{kind:?}");
    }
}

#[test]
fn locked_increments_are_not_lost() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    for kind in [LockKind::Process, LockKind::OpenFile, LockKind::Flock, LockKind::Closed] {
        check_increments([&a, &b], kind, &[5], 1000);
    }
}

/// The mount returns its write delegation after the commit, at the latest with the next lease
/// renewal. The second mount takes the lock after that.
#[test]
fn stores_are_visible_after_delegation_return() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let open = |mount: &Mount| {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        options.open(mount.path().join("later")).unwrap()
    };
    let file = open(&a);
    file.write_all_at(&[0; FILE_BYTES], 0).unwrap();
    let counters = Counters::new(&file);
    lock(&file, LockKind::Process, 5, true);
    counters.increment(5);
    lock(&file, LockKind::Process, 5, false);
    let within = Duration::from_secs(20);
    wait_until(within, "the file is committed", || a.report()["dirty_files"] == 0);
    let before = a.report()["renewals"];
    wait_until(within, "the session was renewed", || a.report()["renewals"] >= before + 2);
    let file = open(&b);
    let mut bytes = [0; 8];
    lock(&file, LockKind::Process, 5, true);
    file.read_exact_at(&mut bytes, 40).unwrap();
    assert_eq!(u64::from_le_bytes(bytes), 1);
}

/// Linux may write a page back through any descriptor that maps the file. That includes `other`,
/// which holds no lock when the session is lost and therefore remains usable. The page must be
/// discarded even then, or it would overwrite the next lock holder's data.
#[test]
fn stores_under_lost_lock_are_discarded() {
    require!(Fuse);
    let (cluster, a, _) = two_mounts();
    let b = Mount::impatient(&cluster);
    fs::write(a.path().join("lost"), vec![0; FILE_BYTES]).unwrap();
    let open = |mount: &Mount| {
        OpenOptions::new().read(true).write(true).open(mount.path().join("lost")).unwrap()
    };
    let file = open(&b);
    let other = open(&b);
    let counters = Counters::new(&file);
    lock(&other, LockKind::Flock, 0, true);
    lock(&other, LockKind::Flock, 0, false);
    let _mapped_too = Counters::new(&other);
    lock(&file, LockKind::Flock, 0, true);
    counters.increment(0);
    b.signal(libc::SIGSTOP);
    let next = open(&a);
    lock(&next, LockKind::Flock, 0, true);
    next.write_all_at(&7u64.to_le_bytes(), 0).unwrap();
    b.signal(libc::SIGCONT);
    let within = Duration::from_secs(20);
    wait_until(within, "the lock is lost", || file.read_at(&mut [0], 0).is_err());
    assert!(file.sync_all().is_err());
    let mut bytes = [0; 8];
    next.read_exact_at(&mut bytes, 0).unwrap();
    assert_eq!(u64::from_le_bytes(bytes), 7, "the new holder's write survives");
}

#[test]
fn separately_locked_ranges_can_share_a_page() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    check_increments([&a, &b], LockKind::Process, &[5, 6, 7, 600], 1000);
    check_increments([&a, &b], LockKind::OpenFile, &[0, 1], 1000);
}

fn open_for_mapping(mount: &Mount, name: &str) -> File {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(mount.path().join(name)).unwrap()
}

#[test]
fn lock_on_another_file_protects_increments() {
    require!(Fuse);
    const ROUNDS: u64 = 50;
    let (_cluster, a, b) = two_mounts();
    for kind in [LockKind::Process, LockKind::OpenFile, LockKind::Flock, LockKind::Closed] {
        let name = format!("{kind:?}");
        fs::write(a.path().join(&name), vec![0; FILE_BYTES]).unwrap();
        let increment = |mount| {
            let [file, lock_file] = [&name, "lock"].map(|name| open_for_mapping(mount, name));
            let counters = Counters::new(&file);
            for _ in 0..ROUNDS {
                lock(&lock_file, kind, 0, true);
                counters.increment(0);
                lock(&lock_file, kind, 0, false);
            }
        };
        std::thread::scope(|scope| _ = [&a, &b].map(|mount| scope.spawn(|| increment(mount))));
        let content = fs::read(b.path().join(&name)).unwrap();
        assert_eq!(content[..8], (2 * ROUNDS).to_le_bytes(), "{kind:?}");
    }
}

/// The kernel does not wait while the mount flushes the stores, and then releases the lock.
#[test]
fn closed_lock_file_can_be_locked_at_once() {
    require!(Fuse);
    with_private_descriptors(|| {
        let (_cluster, a, b) = two_mounts();
        fs::write(b.path().join("data"), vec![0; FILE_BYTES]).unwrap();
        let file = open_for_mapping(&a, "data");
        let counters = Counters::new(&file);
        for _ in 0..50 {
            let lock_file = open_for_mapping(&a, "lock");
            flock(&lock_file, libc::LOCK_EX | libc::LOCK_NB).unwrap();
            // This takes away the write delegation, under which there would be nothing to flush.
            fs::read(b.path().join("data")).unwrap();
            counters.increment(0);
        }
    });
}

#[test]
fn locks_cost_nothing_for_unshared_files() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let names = Vec::from_iter((0..20).map(|number| format!("data{number}")));
    names.iter().for_each(|name| fs::write(b.path().join(name), vec![1; FILE_BYTES]).unwrap());
    let files = Vec::from_iter(names.iter().map(|name| open_for_mapping(&a, name)));
    let mappings = Vec::from_iter(files.iter().map(Counters::new));
    let lock_file = open_for_mapping(&a, "lock");
    wait_until(Duration::from_secs(30), "locks need no messages and keep the pages", || {
        let cost = |report: BTreeMap<String, u64>| (report["control"], report.get("read").copied());
        let before = cost(a.report());
        for _ in 0..20 {
            lock(&lock_file, LockKind::Flock, 0, true);
            mappings.iter().for_each(|counters| _ = counters.at(0).load(Ordering::Relaxed));
            lock(&lock_file, LockKind::Flock, 0, false);
        }
        cost(a.report()) == before
    });
}

/// `tar --sparse` does not read a file that has no blocks.
#[test]
fn stat_shows_blocks_for_dirty_mapped_page() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    for is_cached in [false, true] {
        let directory = mount.path().join(is_cached.to_string());
        fs::create_dir(&directory).unwrap();
        let path = directory.join("f");
        File::create(&path).unwrap().set_len(FILE_BYTES as u64).unwrap();
        if is_cached {
            // The store will then cause no request at all.
            fs::read(&path).unwrap();
        }
        let listed = || fs::read_dir(&directory).unwrap().next().unwrap().unwrap().metadata();
        assert_eq!([listed(), fs::metadata(&path)].map(|found| found.unwrap().blocks()), [0, 0]);
        let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        let counters = Counters::new(&file);
        counters.at(FILE_BYTES / 16).store(7, Ordering::Relaxed);
        for found in [fs::metadata(&path), file.metadata(), listed()] {
            assert_ne!(found.unwrap().blocks(), 0, "cached: {is_cached}");
        }
        file.set_len(0).unwrap();
        file.set_len(FILE_BYTES as u64).unwrap();
        assert_eq!(file.metadata().unwrap().blocks(), 0, "the truncation discarded the store");
        counters.at(0).store(7, Ordering::Relaxed);
        assert_ne!(file.metadata().unwrap().blocks(), 0, "a store after the truncation");
    }
}

/// tar also fails if the file's times change while it is read.
#[test]
fn tar_archives_dirty_mapped_pages() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    for written in [0, 100, FILE_BYTES] {
        let name = format!("written{written}");
        let file = open_for_mapping(&mount, &name);
        let mut expected = vec![1; written];
        file.write_all_at(&expected, 0).unwrap();
        file.set_len(FILE_BYTES as u64).unwrap();
        file.sync_all().unwrap();
        let counters = Counters::new(&file);
        // Starting a process closes its copy of the descriptor, which flushes the file.
        drop(file);
        counters.at(FILE_BYTES / 8 - 1).store(7, Ordering::Relaxed);
        expected.resize(FILE_BYTES, 0);
        expected[FILE_BYTES - 8..].copy_from_slice(&7u64.to_ne_bytes());
        let script = "tar --sparse -c \"$0\" | tar -xO";
        let mut tar = Command::new("bash");
        tar.args(["-o", "pipefail", "-c", script, &name]).current_dir(mount.path());
        let output = tar.output().unwrap();
        assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
        assert!(output.stdout == expected, "{name}");
    }
}

/// `cp` copies only the ranges that `SEEK_DATA` reports.
#[test]
fn seek_data_finds_dirty_mapped_page() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let path = mount.path().join("f");
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(path).unwrap();
    file.set_len(FILE_BYTES as u64).unwrap();
    let counters = Counters::new(&file);
    counters.at(FILE_BYTES / 16).store(7, Ordering::Relaxed);
    // SAFETY: the descriptor is open.
    let data = unsafe { libc::lseek(file.as_raw_fd(), 0, libc::SEEK_DATA) };
    // Linux may write back neighboring pages along with the dirty one.
    let until = FILE_BYTES as i64 / 2;
    assert!((0..=until).contains(&data), "{data}: {}", io::Error::last_os_error());
}
