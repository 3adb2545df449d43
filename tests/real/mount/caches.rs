//! Kernel caching under leases: repeated access needs no round trips, and mounts stay coherent even
//! when they race.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use dfs_proto::limits::RECALL_WAIT_MAX;
use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::{self, flock, rename2};
use dfs_test_support::{
    Cluster, Mount, names, random_bytes, require, two_mounts, wait_until, with_private_descriptors,
};

/// Counts the FUSE requests (by type) and the messages to nodes (`control`, `bulk`) that `calls`
/// causes. Omits zero counts, gauges and lease renewals.
fn count_requests(mount: &Mount, calls: impl FnOnce()) -> BTreeMap<String, u64> {
    let before = mount.report();
    calls();
    let mut counts = mount.report();
    for (key, count) in &mut counts {
        *count = count.saturating_sub(before.get(key).copied().unwrap_or(0));
    }
    let ignored = ["tracked_inodes", "dirty_files", "renewals"];
    counts.retain(|key, count| *count > 0 && !ignored.contains(&key.as_str()));
    counts
}

/// The equivalent of `ls -l` and `cat *`.
fn read_all(directory: &Path) {
    for name in names(directory) {
        let path = directory.join(name);
        fs::metadata(&path).unwrap();
        fs::read(&path).unwrap();
    }
}

#[test]
fn cached_reads_cost_only_open_and_close() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let directory = a.path().join("d");
    fs::create_dir(&directory).unwrap();
    for number in 0..5 {
        fs::write(directory.join(format!("f{number}")), random_bytes(number, 20_000)).unwrap();
    }
    symlink("f1", directory.join("link")).unwrap();
    let directory = b.path().join("d");
    // The first pass opens the files before this mount has read delegations. The second fills the
    // kernel's cache.
    read_all(&directory);
    read_all(&directory);
    // Dentries and attributes expire every few seconds, so take the cheapest round.
    let rounds = (0..10).map(|_| {
        read_all(&directory);
        count_requests(&b, || {
            read_all(&directory);
            fs::read_link(directory.join("link")).unwrap();
            for _ in 0..2 {
                fs::metadata(directory.join("absent")).unwrap_err();
            }
        })
    });
    let mut counts = rounds.min_by_key(|counts| counts.values().sum::<u64>()).unwrap();
    assert!(counts.remove("lookup").unwrap_or(0) <= 2, "only negative lookups are expected");
    let expected = ["flush", "open", "opendir", "release", "releasedir"];
    assert!(counts.keys().all(|key| expected.contains(&key.as_str())), "{counts:?}");
}

/// Runs `operation` on many files and asserts an upper bound on FUSE requests per file. `expected`
/// lists them, as in `lookup create`; repeat a name to allow several.
fn expect_requests(mount: &Mount, expected: &str, operation: impl Fn(u64)) {
    expect_cached_requests(mount, None, expected, operation);
}

/// Like [`expect_requests`], for files whose dentries were `cached` at that time or later.
fn expect_cached_requests(
    mount: &Mount,
    cached: Option<Instant>,
    expected: &str,
    operation: impl Fn(u64),
) {
    const FILES: u64 = 50;
    let started = Instant::now();
    let counts = count_requests(mount, || (0..FILES).for_each(operation));
    // Allow for dentries and attributes that expired during the run.
    let more = 3 * (1 + started.elapsed().as_secs());
    let have_expired = cached.is_some_and(|at| at.elapsed() >= dfs_proto::limits::KERNEL_NAMES_TTL);
    for (kind, count) in &counts {
        let each = expected.split(' ').filter(|one| one == kind).count() as u64
            + u64::from(have_expired && kind == "lookup");
        let is_fuse_request = !["control", "bulk"].contains(&kind.as_str());
        assert!(!is_fuse_request || *count <= each * FILES + more, "{kind} in {counts:?}");
    }
}

/// `mount/tests/fs/costs.rs` measures the mount's work for the same requests.
#[test]
fn fuse_request_counts_are_minimal() {
    require!(Fuse);
    // Another test's child process would send a FLUSH for each descriptor that it inherits.
    with_private_descriptors(check_request_counts);
}

fn check_request_counts() {
    let (_cluster, a, b) = two_mounts();
    let directory = a.path().join("d");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("first"), b"bytes").unwrap();
    let cached = Some(Instant::now());
    // Each create invalidates the parent's attributes in the kernel, which costs a getattr.
    expect_requests(&a, "getattr lookup create write flush release", |number| {
        fs::write(directory.join(number.to_string()), b"bytes").unwrap();
    });
    // The system calls that `tar` uses as root to extract a file.
    let unpacking = "getattr lookup create write setattr getxattr getattr setattr setattr flush \
                     release";
    expect_requests(&a, unpacking, |number| {
        let file = File::create(directory.join(format!("unpacked{number}"))).unwrap();
        file.write_all_at(b"bytes", 0).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        fchown(&file, Some(0), Some(0)).unwrap();
        file.set_permissions(Permissions::from_mode(0o640)).unwrap();
    });
    expect_cached_requests(&a, cached, "getattr lookup rename", |number| {
        let name = |name: String| directory.join(name);
        fs::rename(name(number.to_string()), name(format!("renamed{number}"))).unwrap();
    });
    let large = File::create(directory.join("large")).unwrap();
    let bytes = vec![1; 2 << 20];
    // The kernel splits a 1 MiB write in two unless the buffer is page-aligned.
    let aligned = &bytes[bytes.as_ptr().align_offset(4096)..][..1 << 20];
    expect_requests(&a, "write", |number| large.write_all_at(aligned, number << 20).unwrap());
    let both = File::create_new(directory.join("both")).unwrap();
    expect_requests(&a, "getxattr write", |number| both.write_all_at(b"x", number).unwrap());
    let path = |number| b.path().join(format!("d/renamed{number}"));
    let cached = Some(Instant::now());
    expect_requests(&b, "lookup open read flush release", |number| {
        File::open(path(number)).unwrap().read_exact(&mut [0; 5]).unwrap();
    });
    // A read invalidates the cached atime.
    expect_cached_requests(&b, cached, "getattr", |number| _ = fs::metadata(path(number)).unwrap());
    expect_cached_requests(&b, cached, "", |number| _ = fs::metadata(path(number)).unwrap());
}

#[test]
fn walk_after_a_pause_needs_few_lookups() {
    require!(Fuse);
    // The entries of each directory fit into one READDIRPLUS reply on any kernel.
    const FILES: u64 = 400;
    let (_cluster, a, b) = two_mounts();
    let path = |mount: &Mount, file: u64| mount.path().join(format!("{}/{file}", file / 20));
    for file in 0..FILES {
        fs::create_dir_all(path(&a, file).parent().unwrap()).unwrap();
        fs::write(path(&a, file), b"").unwrap();
    }
    File::open(a.path()).unwrap().sync_all().unwrap();
    let du = || {
        for directory in names(b.path()).into_iter().map(|name| b.path().join(name)) {
            for name in names(&directory) {
                fs::metadata(directory.join(name)).unwrap();
            }
        }
    };
    (0..3).for_each(|_| du());
    // Nothing shows when the kernel's dentries have expired.
    std::thread::sleep(dfs_proto::limits::KERNEL_ATTRIBUTES_TTL);
    let counts = count_requests(&b, du);
    assert!(counts.get("lookup").is_none_or(|lookups| *lookups <= FILES * 2 / 5), "{counts:?}");
}

#[test]
fn long_stream_does_not_fill_the_chunk_cache() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let bytes = random_bytes(1, 24 << 20);
    let mut file = File::create(a.path().join("large")).unwrap();
    file.write_all(&bytes).unwrap();
    file.sync_all().unwrap();
    drop(file);
    let path = b.path().join("large");
    // A file is opened for the page cache only under a delegation.
    wait_until(Duration::from_secs(30), "reads use the page cache", || {
        let file = File::open(&path).unwrap();
        let read = || file.read_exact_at(&mut [0], 0).unwrap();
        read();
        !count_requests(&b, read).contains_key("read")
    });
    let mut file = File::open(&path).unwrap();
    for expected in bytes.chunks(128 << 10) {
        let mut found = vec![0; expected.len()];
        file.read_exact(&mut found).unwrap();
        assert!(found == expected);
    }
    let direct = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(&path).unwrap();
    let read = || (2..12).for_each(|slot| direct.read_exact_at(&mut [0], slot << 20).unwrap());
    assert!(count_requests(&b, read).contains_key("bulk"), "the chunks are fetched again");
}

#[test]
fn noacl_mount_reads_and_changes_no_acls() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "noacl"]);
    let path = mount.path().join("file");
    fs::write(&path, b"bytes").unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
    let other = posix::User { uid: 54321, gid: 54321, ..posix::ROOT };
    let counts = count_requests(&mount, || {
        posix::as_user(other, || {
            (0..100).for_each(|_| _ = fs::metadata(&path).unwrap());
            assert_eq!(posix::errno(File::open(&path)), libc::EACCES);
        })
    });
    assert!(!counts.contains_key("getxattr"), "{counts:?}");
    let acl = posix::acl_with_user(6, other.uid, 4, 4, 4, 0);
    assert_eq!(posix::errno(posix::set_xattr(&path, posix::ACCESS_ACL, &acl, 0)), libc::EOPNOTSUPP);
    assert_eq!(posix::errno(posix::remove_xattr(&path, posix::ACCESS_ACL)), libc::EOPNOTSUPP);
}

#[test]
fn uncontended_locks_send_no_messages() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let file = File::create(a.path().join("f")).unwrap();
    file.write_all_at(b"first", 0).unwrap();
    // Flush first, so that the commit is not counted below.
    file.sync_all().unwrap();
    let counts = count_requests(&a, || {
        for _ in 0..100 {
            for operation in [libc::LOCK_EX, libc::LOCK_SH, libc::LOCK_UN] {
                flock(&file, operation).unwrap();
            }
        }
        flock(&file, libc::LOCK_EX).unwrap();
    });
    assert!(!counts.contains_key("control"), "{counts:?}");
    // The other mount still sees the locally granted lock, and the data written under it.
    let other = OpenOptions::new().read(true).write(true).open(b.path().join("f")).unwrap();
    assert_eq!(
        flock(&other, libc::LOCK_EX | libc::LOCK_NB).unwrap_err().kind(),
        io::ErrorKind::WouldBlock
    );
    file.write_all_at(b"second", 0).unwrap();
    flock(&file, libc::LOCK_UN).unwrap();
    flock(&other, libc::LOCK_EX).unwrap();
    assert_eq!(fs::read(b.path().join("f")).unwrap(), b"second");
    assert_eq!(
        flock(&file, libc::LOCK_SH | libc::LOCK_NB).unwrap_err().kind(),
        io::ErrorKind::WouldBlock
    );
}

#[test]
fn no_stale_reads_after_remote_change() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at_a = a.path().join("f");
    let at_b = b.path().join("f");
    fs::write(&at_a, b"0000").unwrap();
    let reader = OpenOptions::new().read(true).write(true).open(&at_b).unwrap();
    let stamp = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    for round in 1..30u32 {
        // Warm the other mount's caches.
        let mut seen = [0; 4];
        reader.read_exact_at(&mut seen, 0).unwrap();
        fs::metadata(&at_b).unwrap();
        assert!(fs::metadata(b.path().join(format!("new{round}"))).is_err());
        // Overwrite the data without changing the size or the mtime.
        let bytes = format!("{round:04}");
        fs::write(&at_a, &bytes).unwrap();
        File::options().write(true).open(&at_a).unwrap().set_modified(stamp).unwrap();
        reader.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, bytes.as_bytes(), "through an existing descriptor");
        assert_eq!(fs::read(&at_b).unwrap(), bytes.as_bytes(), "through a new descriptor");
        assert_eq!(fs::metadata(&at_b).unwrap().modified().unwrap(), stamp);
        // Mode, owner, link count and negative lookups.
        fs::set_permissions(&at_a, Permissions::from_mode(0o600 + (round % 8))).unwrap();
        assert_eq!(fs::metadata(&at_b).unwrap().mode() & 0o777, 0o600 + (round % 8));
        std::os::unix::fs::chown(&at_a, Some(round), Some(round)).unwrap();
        assert_eq!(reader.metadata().unwrap().uid(), round);
        fs::hard_link(&at_a, a.path().join(format!("new{round}"))).unwrap();
        assert_eq!(fs::metadata(b.path().join(format!("new{round}"))).unwrap().nlink(), 2);
        fs::remove_file(a.path().join(format!("new{round}"))).unwrap();
        assert_eq!(
            (fs::metadata(&at_b).unwrap().nlink(), names(b.path())),
            (1, vec!["f".to_string()])
        );
    }
    // The reverse direction, through the descriptor that stayed open.
    assert_eq!(fs::read(&at_a).unwrap(), b"0029");
    reader.write_all_at(b"back", 0).unwrap();
    assert_eq!(fs::read(&at_a).unwrap(), b"back");
}

#[test]
fn reader_sees_truncate_extend_and_replace() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at_a = a.path().join("f");
    let at_b = b.path().join("f");
    let bytes = random_bytes(1, 300_000);
    for round in 0..10 {
        fs::write(&at_a, &bytes).unwrap();
        let mut reader = File::open(&at_b).unwrap();
        let mut seen = Vec::new();
        reader.read_to_end(&mut seen).unwrap();
        assert_eq!(seen, bytes);
        let size = 1000 + round * 7777;
        OpenOptions::new().write(true).open(&at_a).unwrap().set_len(size).unwrap();
        assert_eq!(reader.metadata().unwrap().len(), size);
        let mut after = vec![0; 5000];
        let count = reader.read_at(&mut after, size - 500).unwrap();
        assert_eq!(&after[..count], &bytes[size as usize - 500..size as usize], "no data past EOF");
        OpenOptions::new().write(true).open(&at_a).unwrap().set_len(300_000).unwrap();
        reader.read_exact_at(&mut after, size).unwrap();
        assert!(after.iter().all(|&byte| byte == 0), "the extension reads as zeros");
        let other = a.path().join("other");
        fs::write(&other, format!("replaced {round}")).unwrap();
        fs::rename(&other, &at_a).unwrap();
        assert_eq!(fs::read_to_string(&at_b).unwrap(), format!("replaced {round}"));
        assert_eq!(reader.metadata().unwrap().nlink(), 0, "the open file is unlinked");
    }
}

/// Concurrent readers, `fstat` calls and local writes make the kernel ignore sizes in replies.
#[test]
fn cached_reads_reach_the_end_of_a_growing_file() {
    require!(Fuse);
    // Seventeen records end one byte into a page, which a store would mark as up to date.
    const RECORD: [u8; 241] = [7; 241];
    let (cluster, a, b) = two_mounts();
    fs::write(b.path().join("f"), RECORD).unwrap();
    cluster.dfs_ok(&["sync"]);
    // There is no contention yet, so this descriptor uses the page cache.
    let file = OpenOptions::new().read(true).write(true).open(b.path().join("f")).unwrap();
    let remote = OpenOptions::new().write(true).open(a.path().join("f")).unwrap();
    let size = Mutex::new(RECORD.len() as u64);
    let append_and_read = || {
        for round in 0..100 {
            let mut size = size.lock().unwrap();
            let offset = *size;
            remote.write_all_at(&RECORD, offset).unwrap();
            *size += RECORD.len() as u64;
            drop(size);
            let mut seen = [0; RECORD.len()];
            let count = file.read_at(&mut seen, offset).unwrap();
            assert_eq!(seen[..count], RECORD, "at {offset}");
            match round % 3 {
                0 => assert!(file.metadata().unwrap().len() > offset),
                1 => file.write_all_at(&RECORD, 0).unwrap(),
                _ => {}
            }
        }
    };
    std::thread::scope(|scope| (0..4).for_each(|_| _ = scope.spawn(append_and_read)));
}

#[test]
fn mapping_sees_remote_write_and_msync() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let length = 8 << 10;
    let open = |mount: &Mount, name: &str| {
        OpenOptions::new().read(true).write(true).open(mount.path().join(name)).unwrap()
    };
    let byte = |mapping: &Mapping, offset| mapping.load(offset, 1).unwrap()[0];
    // A recall waits only so long for the reader's kernel to drop its pages. If the change took
    // longer, only a lock guarantees that the mapping shows it.
    let change_for = |reader: &File, change: &dyn Fn()| {
        let started = Instant::now();
        change();
        if started.elapsed() >= RECALL_WAIT_MAX {
            flock(reader, libc::LOCK_SH).unwrap();
            flock(reader, libc::LOCK_UN).unwrap();
        }
    };

    for round in 1..=20u8 {
        let name = format!("m{round}");
        fs::write(a.path().join(&name), vec![0; length]).unwrap();
        let file_a = open(&a, &name);
        let file_b = open(&b, &name);
        let map_a = Mapping::new(&file_a, length, MapMode::SharedWrite).unwrap();
        let map_b = Mapping::new(&file_b, length, MapMode::SharedRead).unwrap();
        assert_eq!(byte(&map_b, 5000), 0);
        change_for(&file_b, &|| {
            map_a.store(5000, &[round]).unwrap();
            map_a.sync().unwrap();
        });
        assert_eq!(byte(&map_b, 5000), round, "after msync");
        change_for(&file_b, &|| file_a.write_all_at(&[round + 100], 5001).unwrap());
        assert_eq!(byte(&map_b, 5001), round + 100, "after write");
        change_for(&file_a, &|| file_b.write_all_at(&[round], 5002).unwrap());
        assert_eq!(byte(&map_a, 5002), round, "in the reverse direction");
    }
    // Sustained contention suspends delegations. Pages are then invalidated asynchronously after
    // each use, so the mapping may lag briefly.
    let file_a = open(&a, "m1");
    let file_b = open(&b, "m1");
    let map = Mapping::new(&file_b, length, MapMode::SharedRead).unwrap();
    for round in 1..=100u8 {
        file_a.write_all_at(&[round], 0).unwrap();
        wait_until(Duration::from_secs(20), "the mapping is updated", || byte(&map, 0) == round);
        let mut seen = [0];
        file_b.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, [round], "read(2) is never stale");
    }
}

#[test]
fn concurrent_appends_are_atomic() {
    require!(Fuse);
    const RECORDS: usize = 40;
    let (_cluster, a, b) = two_mounts();
    fs::write(a.path().join("log"), b"").unwrap();
    let record = |writer: usize, number: usize| {
        // At most the size that fits in one FUSE request from an unaligned buffer.
        let length = 16 + ((writer * 31 + number * 7919) % ((1 << 20) - 4096 - 16));
        let mut bytes = vec![(writer * RECORDS + number) as u8; length];
        bytes[..8].copy_from_slice(&(length as u64).to_le_bytes());
        bytes[8..16].copy_from_slice(&((writer * RECORDS + number) as u64).to_le_bytes());
        bytes
    };
    std::thread::scope(|scope| {
        for (writer, mount) in [&a, &b, &a, &b].into_iter().enumerate() {
            scope.spawn(move || {
                let mut log =
                    OpenOptions::new().append(true).open(mount.path().join("log")).unwrap();
                for number in 0..RECORDS {
                    let bytes = record(writer, number);
                    assert_eq!(log.write(&bytes).unwrap(), bytes.len());
                }
            });
        }
    });
    for mount in [&a, &b] {
        let log = fs::read(mount.path().join("log")).unwrap();
        let mut seen = vec![0; 4 * RECORDS];
        let mut at = 0;
        while at < log.len() {
            let length = u64::from_le_bytes(log[at..at + 8].try_into().unwrap()) as usize;
            let id = u64::from_le_bytes(log[at + 8..at + 16].try_into().unwrap()) as usize;
            assert!(id < seen.len() && at + length <= log.len(), "torn at {at}");
            assert!(
                log[at + 16..at + length].iter().all(|&byte| byte == id as u8),
                "record {id} is torn"
            );
            seen[id] += 1;
            at += length;
        }
        assert!(seen.iter().all(|&count| count == 1), "{seen:?}");
    }
}

#[test]
fn setfl_append_keeps_page_cache_coherent() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    fs::write(a.path().join("f"), b"12345").unwrap();
    let file = OpenOptions::new().read(true).write(true).open(b.path().join("f")).unwrap();
    let mut seen = Vec::new();
    (&file).read_to_end(&mut seen).unwrap();
    // SAFETY: plain system call on an open descriptor.
    assert_eq!(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, libc::O_APPEND) }, 0);
    OpenOptions::new().append(true).open(a.path().join("f")).unwrap().write_all(b"67").unwrap();
    (&file).write_all(b"89").unwrap();
    let mut seen = [0; 16];
    assert_eq!(file.read_at(&mut seen, 0).unwrap(), 9);
    assert_eq!(&seen[..9], b"123456789");
}

#[test]
fn concurrent_renames_replace_atomically() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    for (number, mount) in [&a, &b].into_iter().enumerate() {
        for round in 0..20 {
            fs::write(mount.path().join(format!("from{number}-{round}")), format!("{number}"))
                .unwrap();
        }
    }
    std::thread::scope(|scope| {
        for (number, mount) in [&a, &b].into_iter().enumerate() {
            scope.spawn(move || {
                for round in 0..20 {
                    fs::rename(
                        mount.path().join(format!("from{number}-{round}")),
                        mount.path().join("target"),
                    )
                    .unwrap();
                    let winner = fs::read_to_string(mount.path().join("target")).unwrap();
                    assert!(winner == "0" || winner == "1");
                }
            });
        }
    });
    let seen =
        [&a, &b].map(|mount| (fs::read(mount.path().join("target")).unwrap(), names(mount.path())));
    assert_eq!(seen[0], seen[1]);
}

/// Races four threads, two per mount, for several rounds. Returns each thread's errno (0 for
/// success) for each round.
fn contend(
    mounts: [&Mount; 2],
    rounds: usize,
    act: impl Fn(usize, &Path, usize) -> io::Result<()> + Sync,
) -> Vec<Vec<i32>> {
    let barrier = std::sync::Barrier::new(4);
    let contender = |thread: usize| {
        let root = mounts[thread % 2].path();
        let outcomes = (0..rounds).map(|round| {
            barrier.wait();
            act(thread, root, round).err().map_or(0, |error| error.raw_os_error().unwrap_or(-1))
        });
        outcomes.collect::<Vec<i32>>()
    };
    let outcomes: Vec<Vec<i32>> = std::thread::scope(|scope| {
        let contenders: Vec<_> =
            (0..4).map(|thread| scope.spawn(move || contender(thread))).collect();
        contenders.into_iter().map(|contender| contender.join().unwrap()).collect()
    });
    (0..rounds).map(|round| outcomes.iter().map(|per_thread| per_thread[round]).collect()).collect()
}

#[test]
fn directory_races_have_one_winner() {
    require!(Fuse);
    const ROUNDS: usize = 40;
    let (_cluster, a, b) = two_mounts();
    // Exactly one thread must succeed per round; the rest must fail with `lost`. Returns the
    // winners.
    let one_wins = |what: &str,
                    lost: i32,
                    act: &(dyn Fn(usize, &Path, usize) -> io::Result<()> + Sync)|
     -> Vec<usize> {
        let winner = |outcomes: &Vec<i32>| {
            let winner = outcomes.iter().position(|errno| *errno == 0).unwrap_or(0);
            let expected = [0, 1, 2, 3].map(|thread| if thread == winner { 0 } else { lost });
            assert_eq!(outcomes[..], expected, "{what}");
            winner
        };
        contend([&a, &b], ROUNDS, act).iter().map(winner).collect()
    };
    one_wins("create", libc::EEXIST, &|_, root, round| {
        File::create_new(root.join(format!("f{round}"))).map(drop)
    });
    one_wins("mkdir", libc::EEXIST, &|_, root, round| {
        fs::create_dir(root.join(format!("d{round}")))
    });
    one_wins("rmdir", libc::ENOENT, &|_, root, round| {
        fs::remove_dir(root.join(format!("d{round}")))
    });
    for thread in 0..4 {
        fs::write(a.path().join(format!("own{thread}")), b"").unwrap();
    }
    let won = one_wins("link", libc::EEXIST, &|thread, root, round| {
        fs::hard_link(root.join(format!("own{thread}")), root.join(format!("l{round}")))
    });
    // Check each file from the mount that did not link it.
    for (thread, mount) in [(0, &b), (1, &a), (2, &b), (3, &a)] {
        let wins = won.iter().filter(|&&winner| winner == thread).count() as u64;
        assert_eq!(
            fs::metadata(mount.path().join(format!("own{thread}"))).unwrap().nlink(),
            1 + wins
        );
    }
    one_wins("rename of one file", libc::ENOENT, &|thread, root, round| {
        fs::rename(root.join(format!("l{round}")), root.join(format!("r{round}-{thread}")))
    });
    assert_eq!(names(a.path()).iter().filter(|name| name.starts_with('r')).count(), ROUNDS);
    for round in 0..ROUNDS {
        for thread in 0..4 {
            fs::create_dir_all(b.path().join(format!("s{round}-{thread}/{thread}"))).unwrap();
        }
    }
    let won = one_wins("rename to a free name", libc::EEXIST, &|thread, root, round| {
        rename2(
            &root.join(format!("s{round}-{thread}")),
            &root.join(format!("t{round}")),
            libc::RENAME_NOREPLACE,
        )
    });
    for (round, winner) in won.iter().enumerate() {
        assert_eq!(
            [
                names(&a.path().join(format!("t{round}"))),
                names(&b.path().join(format!("t{round}")))
            ],
            [[winner.to_string()], [winner.to_string()]]
        );
    }
    one_wins("unlink", libc::ENOENT, &|_, root, round| {
        let listed = format!("r{round}-");
        let name =
            (0..4).map(|thread| format!("{listed}{thread}")).find(|name| root.join(name).exists());
        name.map_or(Err(io::Error::from_raw_os_error(libc::ENOENT)), |name| {
            fs::remove_file(root.join(name))
        })
    });
    assert!(!names(b.path()).iter().any(|name| name.starts_with('r')));
}

#[test]
fn rmdir_and_rename_races_keep_namespace_consistent() {
    require!(Fuse);
    const ROUNDS: usize = 40;
    let (_cluster, a, b) = two_mounts();
    for round in 0..ROUNDS {
        fs::create_dir_all(a.path().join(format!("d{round}"))).unwrap();
        fs::create_dir_all(a.path().join(format!("c{round}/x"))).unwrap();
        fs::create_dir_all(a.path().join(format!("c{round}/y"))).unwrap();
    }
    let outcomes = contend([&a, &b], ROUNDS, |thread, root, round| {
        let directory = root.join(format!("d{round}"));
        if thread < 2 {
            fs::remove_dir(directory)
        } else {
            File::create_new(directory.join(thread.to_string())).map(drop)
        }
    });
    for (round, outcomes) in outcomes.iter().enumerate() {
        let made: Vec<String> = (2..4)
            .filter(|&thread| outcomes[thread] == 0)
            .map(|thread| thread.to_string())
            .collect();
        let removed = outcomes[..2].iter().filter(|errno| **errno == 0).count();
        assert_eq!(removed, usize::from(made.is_empty()), "{outcomes:?}");
        assert!(
            outcomes.iter().all(|errno| [0, libc::ENOENT, libc::ENOTEMPTY].contains(errno)),
            "{outcomes:?}"
        );
        for mount in [&a, &b] {
            let directory = mount.path().join(format!("d{round}"));
            assert!(if removed == 1 { !directory.exists() } else { names(&directory) == made });
        }
    }
    // Move two directories into each other.
    let outcomes = contend([&a, &b], ROUNDS, |thread, root, round| {
        let (from, to) = if thread % 2 == 0 { ("x", "y/x") } else { ("y", "x/y") };
        fs::rename(root.join(format!("c{round}/{from}")), root.join(format!("c{round}/{to}")))
    });
    for (round, outcomes) in outcomes.iter().enumerate() {
        assert!(
            outcomes.iter().all(|errno| [0, libc::ENOENT, libc::EINVAL].contains(errno)),
            "{outcomes:?}"
        );
        for mount in [&a, &b] {
            let top = names(&mount.path().join(format!("c{round}")));
            assert!(top == ["x"] || top == ["y"], "{top:?}");
            assert_eq!(
                names(&mount.path().join(format!("c{round}/{}", top[0]))),
                [if top[0] == "x" { "y" } else { "x" }]
            );
        }
    }
}

#[test]
fn shared_directory_does_not_deadlock() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    fs::create_dir(a.path().join("d")).unwrap();
    let started = Instant::now();
    std::thread::scope(|scope| {
        for (number, mount) in [&a, &b, &a, &b].into_iter().enumerate() {
            scope.spawn(move || {
                let directory = mount.path().join("d");
                for round in 0..50 {
                    let own = directory.join(format!("{number}-{round}"));
                    let shared = directory.join(format!("shared{}", round % 5));
                    fs::write(&own, random_bytes(round, 5000)).unwrap();
                    let mut file = OpenOptions::new()
                        .read(true)
                        .write(true)
                        .create(true)
                        .truncate(false)
                        .open(&shared)
                        .unwrap();
                    file.write_all(&[number as u8; 100]).unwrap();
                    let _ = file.read(&mut [0; 100]).unwrap();
                    names(&directory);
                    fs::rename(&own, directory.join(format!("moved{number}-{round}"))).unwrap();
                    let _ = fs::remove_file(&shared);
                }
            });
        }
    });
    // Each of the 800 changes may wait 20 ms for the other mount's kernel.
    assert!(started.elapsed() < Duration::from_secs(180), "{:?}", started.elapsed());
    assert_eq!(names(&a.path().join("d")), names(&b.path().join("d")));
}

#[test]
fn forget_shrinks_inode_table() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    fs::create_dir(a.path().join("d")).unwrap();
    for number in 0..300 {
        fs::write(a.path().join(format!("d/{number}")), b"x").unwrap();
    }
    read_all(&b.path().join("d"));
    assert!(b.report()["tracked_inodes"] >= 300);
    fs::remove_dir_all(b.path().join("d")).unwrap();
    wait_until(Duration::from_secs(10), "the table shrinks", || b.report()["tracked_inodes"] < 20);
}

#[test]
fn relaxed_mount_has_bounded_staleness() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let a = Mount::new(&cluster);
    let b = Mount::with(&["--nodes", &cluster.addresses(), "-o", "relaxed=1"]);
    fs::write(a.path().join("f"), b"1").unwrap();
    assert_eq!(fs::read(b.path().join("f")).unwrap(), b"1");
    let file =
        OpenOptions::new().write(true).custom_flags(libc::O_SYNC).open(a.path().join("f")).unwrap();
    file.write_all_at(b"22", 0).unwrap();
    wait_until(Duration::from_secs(5), "the change is visible", || {
        fs::read(b.path().join("f")).unwrap() == b"22"
    });
}
