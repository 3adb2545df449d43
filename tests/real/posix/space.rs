//! Space allocation and accounting: fallocate, sparse files, copy_file_range, O_DIRECT, and shared
//! mappings in a full cluster.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::{checked, copy_range, errno, fallocate, statvfs};
use dfs_test_support::{Cluster, Mount, Options, random_bytes, require, two_mounts, wait_until};

const MIB: u64 = 1 << 20;
const KEEP: i32 = libc::FALLOC_FL_KEEP_SIZE;
const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

/// lseek(2). Returns the new offset, or the errno.
fn seek(file: &File, offset: i64, whence: i32) -> Result<u64, i32> {
    // SAFETY: the descriptor is open.
    let found = checked(unsafe { libc::lseek(file.as_raw_fd(), offset, whence) });
    found.map(|offset| offset as u64).map_err(|error| error.raw_os_error().unwrap())
}

/// Available bytes, as reported by `df`.
fn free(path: &Path) -> u64 {
    let found = statvfs(path).unwrap();
    found.f_bavail * found.f_frsize
}

/// Returns a file's size and its allocated bytes.
fn sizes(path: &Path) -> (u64, u64) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.len(), metadata.blocks() * 512)
}

fn run(program: &str, arguments: &[&str], directory: &Path) {
    let output = Command::new(program)
        .args(arguments)
        .current_dir(directory)
        .output()
        .expect("the program runs");
    assert!(
        output.status.success(),
        "{program} {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn fallocate_reserves_zeroes_and_punches() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at_a = a.path().join("file");
    let at_b = b.path().join("file");
    let file = open(&at_a);
    let empty = free(a.path());
    fallocate(&file, 0, 0, 10 * MIB).unwrap();
    assert_eq!((sizes(&at_a), sizes(&at_b)), ((10 * MIB, 10 * MIB), (10 * MIB, 10 * MIB)));
    assert!(empty - free(b.path()) > 10 * MIB - MIB / 16, "df counts what is reserved");
    fallocate(&file, KEEP, 20 * MIB, 5 * MIB).unwrap();
    assert_eq!(sizes(&at_b), (10 * MIB, 15 * MIB));
    let bytes = random_bytes(1, 3 * MIB as usize);
    file.write_all_at(&bytes, MIB / 2).unwrap();
    assert_eq!(sizes(&at_b), (10 * MIB, 15 * MIB), "writes use the reservation");
    let mut expected = vec![0; 10 * MIB as usize];
    expected[MIB as usize / 2..7 * MIB as usize / 2].copy_from_slice(&bytes);
    assert!(fs::read(&at_b).unwrap() == expected);
    fallocate(&file, ZERO | KEEP, MIB, MIB / 3).unwrap();
    expected[MIB as usize..(MIB + MIB / 3) as usize].fill(0);
    assert_eq!(sizes(&at_b), (10 * MIB, 15 * MIB), "a zeroed range stays allocated");
    fallocate(&file, PUNCH, 2 * MIB + 7, 3 * MIB).unwrap();
    expected[2 * MIB as usize + 7..5 * MIB as usize + 7].fill(0);
    assert_eq!(sizes(&at_b).1, 12 * MIB + 4096, "partial pages stay allocated");
    assert!(fs::read(&at_b).unwrap() == expected && fs::read(&at_a).unwrap() == expected);
    fallocate(&file, ZERO, 10 * MIB - 5, 10).unwrap();
    assert_eq!(sizes(&at_b).0, 10 * MIB + 5);
    fallocate(&file, PUNCH, 0, 1 << 60).unwrap();
    assert_eq!(sizes(&at_b), (10 * MIB + 5, 0));
    file.set_len(1).unwrap();
    // Unsupported modes and invalid arguments.
    for mode in
        [libc::FALLOC_FL_COLLAPSE_RANGE, libc::FALLOC_FL_INSERT_RANGE, libc::FALLOC_FL_PUNCH_HOLE]
    {
        assert_eq!(errno(fallocate(&file, mode, 0, MIB)), libc::EOPNOTSUPP, "mode {mode}");
    }
    assert_eq!(errno(fallocate(&file, 0, 0, 0)), libc::EINVAL);
    assert_eq!(errno(fallocate(&file, 0, i64::MAX as u64 - 10, 10)), libc::EFBIG);
    assert_eq!(errno(fallocate(&File::open(&at_a).unwrap(), 0, 0, 10)), libc::EBADF);
    // An oversized request fails without allocating anything.
    let before = free(a.path());
    let began = Instant::now();
    assert_eq!(errno(fallocate(&file, 0, 0, 1 << 40)), libc::ENOSPC);
    assert!(began.elapsed() < Duration::from_secs(8));
    assert_eq!((sizes(&at_a), free(a.path())), ((1, 0), before));
    // fallocate updates the mtime.
    file.set_times(fs::FileTimes::new().set_modified(std::time::UNIX_EPOCH)).unwrap();
    fallocate(&file, KEEP, 0, 10).unwrap();
    assert!(fs::metadata(&at_b).unwrap().mtime() > 1_000_000);
}

#[test]
fn p7_preallocated_range_is_writable_when_full() {
    require!(Fuse);
    let cluster = Cluster::start_with(3, Options { memory: "64MiB", ..Options::default() });
    let mount = Mount::new(&cluster);
    let reserved = open(&mount.path().join("reserved"));
    let length = 24 * MIB;
    fallocate(&reserved, 0, 0, length).unwrap();
    let filler = open(&mount.path().join("filler"));
    let full = (0..100).find_map(|round| {
        filler.write_all_at(&random_bytes(100 + round, MIB as usize), round * MIB).err()
    });
    assert_eq!(full.and_then(|error| error.raw_os_error()), Some(libc::ENOSPC));
    assert_eq!(errno(fallocate(&filler, KEEP, 200 * MIB, 2 * MIB)), libc::ENOSPC);
    let content = random_bytes(7, length as usize);
    let mut random = dfs_proto::random::Random::new(3);
    // Fill the reservation with shuffled large and small writes, and its tail through a mapping.
    let mut blocks: Vec<(u64, u64)> = (0..16)
        .map(|index| (index * MIB, MIB))
        .chain((0..1024).map(|index| (16 * MIB + index * 4096, 4096)))
        .collect();
    for index in (1..blocks.len()).rev() {
        blocks.swap(index, random.below(index as u64 + 1) as usize);
    }
    for (offset, length) in blocks {
        reserved
            .write_all_at(&content[offset as usize..(offset + length) as usize], offset)
            .unwrap_or_else(|error| panic!("at {offset}: {error}"));
    }
    let start = 20 * MIB as usize;
    let rest = 4 * MIB as usize;
    // SAFETY: the mapping is new and lies within the file. The slice is not used after `munmap`.
    unsafe {
        let flags = libc::PROT_READ | libc::PROT_WRITE;
        let map = libc::mmap(
            std::ptr::null_mut(),
            rest,
            flags,
            libc::MAP_SHARED,
            reserved.as_raw_fd(),
            start as i64,
        );
        assert_ne!(map, libc::MAP_FAILED);
        std::slice::from_raw_parts_mut(map.cast::<u8>(), rest).copy_from_slice(&content[start..]);
        assert_eq!(libc::msync(map, rest, libc::MS_SYNC), 0, "{}", io::Error::last_os_error());
        assert_eq!(libc::munmap(map, rest), 0);
    }
    reserved.sync_all().unwrap();
    let other = Mount::new(&cluster);
    assert!(fs::read(other.path().join("reserved")).unwrap() == content);
}

#[test]
fn p7_overwrites_succeed_after_a_copy_has_taken_all_space() {
    require!(Fuse);
    const ROW: usize = 64 << 10;
    let cluster = Cluster::start_with(2, Options { memory: "48MiB", ..Options::default() });
    let [mount, other] = [(); 2].map(|()| Mount::new(&cluster));
    let mut expected = random_bytes(1, 4 * MIB as usize);
    let array = open(&mount.path().join("array"));
    array.write_all_at(&expected, 0).and(array.sync_all()).unwrap();
    fs::write(other.path().join("template"), random_bytes(2, 4 * MIB as usize)).unwrap();
    fs::copy(other.path().join("template"), other.path().join("copy")).unwrap();
    for (name, length) in [("log", MIB as usize), ("copy", ROW)] {
        let file = open(&other.path().join(name));
        let write =
            |n| file.write_all_at(&random_bytes(n + length as u64, length), n * length as u64);
        assert_eq!(errno((0..1000).try_for_each(write)), libc::ENOSPC);
    }
    let map = Mapping::new(&array, expected.len(), MapMode::SharedWrite).unwrap();
    for offset in (0..expected.len()).step_by(4 * ROW) {
        let row = random_bytes(offset as u64 + 3_000_000, ROW);
        map.store(offset, &row).unwrap();
        expected[offset..][..ROW].copy_from_slice(&row);
    }
    map.sync().unwrap();
    assert!(fs::read(other.path().join("array")).unwrap() == expected);
}

#[test]
fn p7_odd_sized_writes_fit_into_preallocated_space() {
    require!(Fuse);
    fill_preallocated_cluster(|file, _, offset, bytes| file.write_all_at(bytes, offset as u64));
}

#[test]
fn p7_odd_sized_writebacks_fit_into_preallocated_space() {
    require!(Fuse);
    fill_preallocated_cluster(|_, map, offset, bytes| map.store(offset, bytes).and(map.sync()));
}

/// Preallocates all the space of two nodes, which keep no repair reserve, and fills it in parts
/// that are just larger than a size class of the nodes' allocator.
fn fill_preallocated_cluster(write: impl Fn(&File, &Mapping, usize, &[u8]) -> io::Result<()>) {
    const PART: usize = (512 + 4) << 10;
    let cluster = Cluster::start_with(2, Options { memory: "64MiB", ..Options::default() });
    let mount = Mount::new(&cluster);
    let file = open(&mount.path().join("file"));
    let length = free(mount.path()) / MIB * MIB;
    fallocate(&file, 0, 0, length).unwrap();
    let map = Mapping::new(&file, length as usize, MapMode::SharedWrite).unwrap();
    let content = random_bytes(7, length as usize);
    for (offset, part) in (0..).step_by(PART).zip(content.chunks(PART)) {
        write(&file, &map, offset, part).unwrap_or_else(|error| panic!("at {offset}: {error}"));
    }
    file.sync_all().unwrap();
    assert!(fs::read(Mount::new(&cluster).path().join("file")).unwrap() == content);
}

/// In a full cluster, a write to a mapped page raises SIGBUS, as on tmpfs. Reporting the error
/// later would lose data silently, because many applications, such as Python scripts, ignore errors
/// from `msync` and `close`.
#[test]
fn p7_mapped_write_raises_sigbus_when_full() {
    require!(Fuse);
    let (stored, left) = store_until_killed(|page| page);
    assert!(left < stored / 8, "{stored} bytes were stored, and {left} are free");
}

/// The kernel reads ahead around each fault. Most of those pages are never dirtied, and some
/// already contain data. They must not tie up much of the free space.
#[test]
fn p7_scattered_mapped_writes_can_fill_cluster() {
    require!(Fuse);
    let (stored, left) = store_until_killed(|page| page * 997);
    assert!(left < stored / 4, "{stored} bytes were stored, and {left} are free");
}

/// Dirties the pages of a mapped 128 MiB sparse file, in the order given by `place`, until the
/// cluster is full. Returns the bytes stored and the bytes still available.
fn store_until_killed(place: impl Fn(u64) -> u64) -> (u64, u64) {
    const PAGES: u64 = 1 << 15;
    const PAGE: usize = 4096;
    let cluster = Cluster::start_with(2, Options { memory: "64MiB", ..Options::default() });
    let mount = Mount::new(&cluster);
    let file = open(&mount.path().join("mapped"));
    let length = PAGES as usize * PAGE;
    file.set_len(length as u64).unwrap();
    let place = |page| (place(page) % PAGES) as usize * PAGE;
    // Every page is unique and nonzero.
    let number = |page: u64, index: u64| {
        (page * PAGE as u64 + index + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    };
    // SAFETY: both mappings are new. The child only stores within their bounds and then calls
    // `_exit`.
    let (status, stored) = unsafe {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let nowhere = std::ptr::null_mut();
        let shared = libc::MAP_SHARED;
        let map = libc::mmap(nowhere, length, protection, shared, file.as_raw_fd(), 0);
        let flags = shared | libc::MAP_ANONYMOUS;
        let stored = libc::mmap(nowhere, PAGE, protection, flags, -1, 0).cast::<u64>();
        assert!(map != libc::MAP_FAILED && stored.cast() != libc::MAP_FAILED);
        let child = libc::fork();
        if child == 0 {
            for page in 0..PAGES {
                let numbers = map.byte_add(place(page)).cast::<u64>();
                for index in 0..PAGE as u64 / 8 {
                    numbers.add(index as usize).write_volatile(number(page, index));
                }
                stored.write_volatile(page + 1);
            }
            libc::_exit(0);
        }
        let mut status = 0;
        assert_eq!(libc::waitpid(child, &mut status, 0), child);
        assert_eq!(libc::munmap(map, length), 0);
        (status, stored.read_volatile())
    };
    assert!(libc::WIFSIGNALED(status) && libc::WTERMSIG(status) == libc::SIGBUS, "{status:#x}");
    file.sync_all().expect("space was reserved for every dirty page");
    let other = Mount::new(&cluster);
    let bytes = fs::read(other.path().join("mapped")).unwrap();
    for page in 0..PAGES {
        let numbers = bytes[place(page)..][..PAGE].chunks(8);
        let is_correct = numbers.enumerate().all(|(index, bytes)| {
            let expected = if page < stored { number(page, index as u64) } else { 0 };
            bytes == expected.to_le_bytes()
        });
        assert!(is_correct, "page {page} after {stored} were stored");
    }
    (stored * PAGE as u64, free(other.path()))
}

/// A heavily fragmented slot (a 1 MiB section of a file) must be compacted before the next small
/// write. That needs space for a new chunk, because another file still references the old one.
#[test]
fn p7_fragmented_shared_chunk_returns_enospc_when_full() {
    require!(Fuse);
    let cluster = Cluster::start_with(2, Options { memory: "64MiB", ..Options::default() });
    let mount = Mount::new(&cluster);
    let mut content = random_bytes(1, MIB as usize);
    for name in ["file", "twin"] {
        let file = open(&mount.path().join(name));
        file.write_all_at(&content, 0).unwrap();
        file.sync_all().unwrap();
    }
    let filler = open(&mount.path().join("filler"));
    // Small writes take the space that is left after the large ones.
    for size in [MIB, 5000] {
        let start = filler.metadata().unwrap().len();
        let fill = random_bytes(size, size as usize);
        let full = (0..100_000).find_map(|round| {
            let bytes: Vec<u8> = fill.iter().map(|byte| byte.wrapping_add(round as u8)).collect();
            filler
                .write_all_at(&bytes, (start + round * size).next_multiple_of(MIB / 64))
                .and_then(|()| filler.sync_all())
                .err()
        });
        assert_eq!(full.and_then(|error| error.raw_os_error()), Some(libc::ENOSPC));
    }
    let file = open(&mount.path().join("file"));
    let mut write = |count: u64| {
        let places = (0..count).map(|n| n * 1493 % MIB);
        places.enumerate().try_for_each(|(n, at)| {
            file.write_all_at(b"Z", at)?;
            content[at as usize] = b'Z';
            if n % 20 == 19 { file.sync_all() } else { Ok(()) }
        })
    };
    let refused = write(600).expect_err("no room for another copy of the chunk");
    assert_eq!(refused.raw_os_error(), Some(libc::ENOSPC), "{refused}");
    fs::remove_file(mount.path().join("filler")).unwrap();
    drop(filler);
    wait_until(Duration::from_secs(15), "the same writes pass once something is deleted", || {
        write(600).is_ok()
    });
    file.sync_all().unwrap();
    let other = Mount::new(&cluster);
    assert!(fs::read(other.path().join("file")).unwrap() == content);
}

#[test]
fn seek_finds_holes() {
    require!(Fuse, Tar);
    let (_cluster, a, b) = two_mounts();
    let path = a.path().join("sparse");
    let file = open(&path);
    file.set_len(1 << 40).unwrap();
    file.write_all_at(b"far out", (700 << 30) + 38).unwrap();
    let other = File::open(b.path().join("sparse")).unwrap();
    assert_eq!(sizes(&b.path().join("sparse")), (1 << 40, 4096));
    let data = libc::SEEK_DATA;
    let hole = libc::SEEK_HOLE;
    assert_eq!((seek(&other, 0, data), seek(&other, 5, hole)), (Ok(700 << 30), Ok(5)));
    assert_eq!(
        (seek(&other, 700 << 30, hole), seek(&other, (700 << 30) + 3, data)),
        (Ok((700 << 30) + 4096), Ok((700 << 30) + 3))
    );
    assert_eq!(seek(&other, 800 << 30, data), Err(libc::ENXIO));
    for whence in [data, hole] {
        assert_eq!(
            (seek(&other, 1 << 40, whence), seek(&other, -1, whence)),
            (Err(libc::ENXIO), Err(libc::ENXIO))
        );
    }
    // Unwritten preallocated space counts as a hole, and so does EOF.
    fallocate(&file, 0, MIB, MIB).unwrap();
    assert_eq!(seek(&other, 0, data), Ok(700 << 30));
    file.set_len(MIB).unwrap();
    file.write_all_at(&random_bytes(1, MIB as usize), 0).unwrap();
    assert_eq!((seek(&other, 0, hole), seek(&other, MIB as i64 - 1, hole)), (Ok(MIB), Ok(MIB)));
    // `cp` and `tar` detect the holes.
    let directory = a.path();
    let sparse = open(&directory.join("a"));
    sparse.write_all_at(&random_bytes(2, 100_000), 50 << 30).unwrap();
    sparse.set_len(100 << 30).unwrap();
    let began = Instant::now();
    run("cp", &["--sparse=always", "--reflink=never", "a", "b"], directory);
    run("cp", &["a", "c"], directory);
    run("tar", &["-Scf", "a.tar", "a"], directory);
    fs::create_dir(directory.join("out")).unwrap();
    run("tar", &["-Sxf", "../a.tar"], &directory.join("out"));
    assert!(began.elapsed() < Duration::from_secs(60), "holes must be skipped");
    for copy in ["b", "c", "out/a"] {
        let (size, blocks) = sizes(&directory.join(copy));
        assert!(size == 100 << 30 && blocks < MIB, "{copy} occupies {blocks} bytes");
        let mut bytes = vec![0; 100_001];
        open(&directory.join(copy)).read_exact_at(&mut bytes, 50 << 30).unwrap();
        assert!(bytes[..100_000] == random_bytes(2, 100_000) && bytes[100_000] == 0);
    }
}

/// Small extents are compacted into a chunk when the file is idle or is read.
#[test]
fn compaction_preserves_holes() {
    require!(Fuse);
    let (cluster, a, b) = two_mounts();
    let file = open(&a.path().join("sparse"));
    let bytes = random_bytes(1, 4096);
    for page in 0..10 {
        file.write_all_at(&bytes, page * 8192).unwrap();
        file.sync_all().unwrap();
    }
    let expected = [&bytes[..], &[0; 4096]].concat().repeat(10)[..19 * 4096].to_vec();
    assert!(fs::read(b.path().join("sparse")).unwrap() == expected);
    wait_until(Duration::from_secs(20), "the file is compacted", || {
        !String::from_utf8_lossy(&cluster.dfs_ok(&["locate", "/sparse"])).contains("inline")
    });
    let other = File::open(b.path().join("sparse")).unwrap();
    for page in 0..9 {
        assert_eq!(seek(&other, page * 8192, libc::SEEK_HOLE), Ok(page as u64 * 8192 + 4096));
        assert_eq!(
            seek(&other, page * 8192 + 4096, libc::SEEK_DATA),
            Ok(page as u64 * 8192 + 8192)
        );
    }
    assert_eq!(sizes(&b.path().join("sparse")), (19 * 4096, 10 * 4096));
    assert!(fs::read(a.path().join("sparse")).unwrap() == expected);
}

/// Compares `st_blocks` with tmpfs after each step: while dirty, after fsync, and on another mount.
#[test]
fn block_counts_match_tmpfs() {
    require!(Fuse);
    type Step = (&'static str, fn(&File));
    let steps: [Step; 11] = [
        ("write one byte", |file| file.write_all_at(b"x", 0).unwrap()),
        ("preallocate across pages", |file| fallocate(file, 0, 12_200, 200).unwrap()),
        ("write to preallocated space", |file| file.write_all_at(&[1; 200], 12_200).unwrap()),
        ("write past EOF", |file| file.write_all_at(&random_bytes(2, 100_000), 1 << 20).unwrap()),
        ("preallocate over data", |file| fallocate(file, KEEP, 0, 20_000).unwrap()),
        ("punch a hole", |file| fallocate(file, PUNCH, 1 << 20, 40_960).unwrap()),
        ("truncate within a page", |file| file.set_len((1 << 20) + 50_000).unwrap()),
        ("truncate before the hole", |file| file.set_len(5000).unwrap()),
        ("extend", |file| file.set_len(3 << 20).unwrap()),
        ("preallocate across a chunk boundary", |file| {
            fallocate(file, 0, (1 << 20) - 100, 200).unwrap()
        }),
        ("truncate to zero", |file| file.set_len(0).unwrap()),
    ];
    let (_cluster, a, b) = two_mounts();
    let model = tempfile::tempfile_in("/dev/shm").unwrap();
    let file = open(&a.path().join("file"));
    let preferred = |file: &File| file.metadata().unwrap().blksize();
    assert!(
        preferred(&file) <= 16 * preferred(&model),
        "st_blksize is too large; Python uses it as its buffer size"
    );
    for (what, step) in steps {
        step(&model);
        step(&file);
        let expected = model.metadata().unwrap().blocks();
        assert_eq!(file.metadata().unwrap().blocks(), expected, "{what}");
        file.sync_all().unwrap();
        assert_eq!(file.metadata().unwrap().blocks(), expected, "{what}, committed");
        let seen = fs::metadata(b.path().join("file")).unwrap();
        assert_eq!(seen.blocks(), expected, "{what}, on the other mount");
    }
}

/// The space that `df` reports as available can be written, with a tolerance of one chunk per node.
#[test]
fn p7_available_space_is_usable() {
    require!(Fuse);
    for nodes in [2, 3] {
        let options = Options { memory: "64MiB", ..Options::default() };
        let cluster = Cluster::start_with(nodes, options);
        let mount = Mount::new(&cluster);
        let path = mount.path().join("file");
        let slack = nodes as u64 * MIB;
        let empty = free(mount.path());
        let wait_until_free = || {
            wait_until(Duration::from_secs(20), "deleted space is freed", || {
                free(mount.path()) + MIB / 4 >= empty
            })
        };
        assert_eq!(errno(fallocate(&open(&path), 0, 0, empty + slack)), libc::ENOSPC);
        fallocate(&open(&path), 0, 0, empty - slack / 4).unwrap();
        fs::remove_file(&path).unwrap();
        wait_until_free();
        // One large file, then many 1 MiB files.
        let length = free(mount.path()) - slack;
        let file = open(&path);
        for at in (0..length).step_by(MIB as usize) {
            file.write_all_at(&random_bytes(at, MIB.min(length - at) as usize), at).unwrap();
        }
        file.sync_all().unwrap();
        drop(file);
        fs::remove_file(&path).unwrap();
        wait_until_free();
        for synced in [true, false] {
            let files = (free(mount.path()) - slack) / MIB;
            for number in 0..files {
                let file = open(&mount.path().join(number.to_string()));
                let bytes = random_bytes(1000 + number, MIB as usize);
                file.write_all_at(&bytes, 0)
                    .unwrap_or_else(|error| panic!("{number} of {files}, {synced}: {error}"));
                if synced {
                    file.sync_all().unwrap();
                }
            }
            File::open(mount.path()).unwrap().sync_all().unwrap();
            (0..files)
                .for_each(|number| fs::remove_file(mount.path().join(number.to_string())).unwrap());
            wait_until_free();
        }
        // The reported space is also usable while another mount has buffered writes.
        let other = Mount::new(&cluster);
        for number in 0..empty / 2 / MIB {
            let file = open(&other.path().join(number.to_string()));
            file.write_all_at(&random_bytes(2000 + number, MIB as usize), 0).unwrap();
        }
        fallocate(&open(&path), 0, 0, free(other.path()) - slack).unwrap();
    }
}

#[test]
fn copies_share_extents() {
    require!(Fuse);
    let cluster = Cluster::start_with(3, Options { memory: "96MiB", ..Options::default() });
    let a = Mount::new(&cluster);
    let b = Mount::new(&cluster);
    let bytes = random_bytes(1, 60 * MIB as usize);
    fs::write(a.path().join("from"), &bytes).unwrap();
    let before = free(a.path());
    run("cp", &["from", "to"], a.path());
    // The odd offset defeats deduplication and a second copy would not fit, so this succeeds only
    // by sharing extents.
    let shifted = open(&b.path().join("shifted"));
    shifted.write_all_at(b"abc", 0).unwrap();
    let copied = copy_range(&open(&b.path().join("from")), 0, &shifted, 3, 1 << 40);
    assert_eq!(copied.unwrap(), bytes.len() as u64);
    assert!(before.saturating_sub(free(b.path())) < MIB, "copies use only metadata");
    fs::remove_file(a.path().join("from")).unwrap();
    assert!(fs::read(b.path().join("to")).unwrap() == bytes);
    let content = fs::read(a.path().join("shifted")).unwrap();
    assert!(content[..3] == *b"abc" && content[3..] == bytes);
    // The copies are independent.
    open(&b.path().join("to")).write_all_at(b"changed", 10 * MIB + 5).unwrap();
    assert!(fs::read(a.path().join("shifted")).unwrap() == content);
    drop(shifted);
    fs::remove_file(a.path().join("shifted")).unwrap();
    fs::remove_file(a.path().join("to")).unwrap();
    wait_until(Duration::from_secs(10), "the last unlink frees the space", || {
        free(a.path()) > before + 59 * MIB
    });
}

#[test]
fn copy_file_range_follows_linux() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let from = open(&a.path().join("from"));
    let to = open(&a.path().join("to"));
    let bytes = random_bytes(1, 5_000_000);
    from.write_all_at(&bytes, 0).unwrap();
    assert_eq!(errno(copy_range(&from, 0, &from, 100, 101)), libc::EINVAL);
    assert_eq!(copy_range(&from, 5_000_000, &to, 0, 10).unwrap(), 0);
    assert_eq!(copy_range(&from, 4_999_995, &to, 3, 10).unwrap(), 5);
    assert_eq!(fs::read(b.path().join("to")).unwrap(), [&[0; 3], &bytes[4_999_995..]].concat());
    // Random ranges between two files, within one, and over holes, against a model.
    let mut random = dfs_proto::random::Random::new(9);
    let mut in_from = bytes;
    let mut in_to = vec![0; 8];
    in_to[3..].copy_from_slice(&in_from[4_999_995..]);
    let reader = File::open(b.path().join("to")).unwrap();
    for round in 0..200 {
        let source = random.below(4_000_000);
        let target = random.below(6_000_000);
        let length = 1 + random.below(1_500_000);
        match round % 4 {
            0 => {
                let source = source / 4;
                let target = 2_600_000 + target / 4;
                let end = (source + length) as usize;
                let copied = copy_range(&from, source, &from, target, length).unwrap();
                assert_eq!(copied, length, "{source} {target}");
                let part = in_from[source as usize..end].to_vec();
                overwrite(&mut in_from, target, &part);
            }
            1 => {
                fallocate(&from, PUNCH, source, length).unwrap();
                let end = in_from.len().min((source + length) as usize);
                in_from[source as usize..end].fill(0);
            }
            2 => {
                let part = random_bytes(round, (length % 40_000) as usize + 1);
                to.write_all_at(&part, target).unwrap();
                overwrite(&mut in_to, target, &part);
            }
            _ => {
                let length = length.min(in_from.len() as u64 - source);
                let copied = copy_range(&from, source, &to, target, length).unwrap();
                assert_eq!(copied, length, "{source} {target}");
                let part = in_from[source as usize..(source + length) as usize].to_vec();
                overwrite(&mut in_to, target, &part);
            }
        }
        if round % 20 == 19 {
            let mut seen = vec![0; in_to.len()];
            reader.read_exact_at(&mut seen, 0).unwrap();
            assert!(seen == in_to, "round {round}");
            assert_eq!(reader.metadata().unwrap().len(), in_to.len() as u64);
        }
    }
    assert!(fs::read(b.path().join("from")).unwrap() == in_from);
}

fn overwrite(bytes: &mut Vec<u8>, offset: u64, part: &[u8]) {
    let start = offset as usize;
    let end = offset as usize + part.len();
    bytes.resize(bytes.len().max(end), 0);
    bytes[start..end].copy_from_slice(part);
}

#[test]
fn direct_and_synchronous_writes_work() {
    require!(Fuse);
    const LENGTH: usize = 64 << 10;
    let (_cluster, a, b) = two_mounts();
    for (name, flags) in [
        ("direct", libc::O_DIRECT),
        ("sync", libc::O_SYNC),
        ("dsync", libc::O_DSYNC),
        ("both", libc::O_DIRECT | libc::O_SYNC),
    ] {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .custom_flags(flags)
            .open(a.path().join(name))
            .unwrap();
        fallocate(&file, 0, 0, MIB).unwrap();
        let mut whole = vec![0; MIB as usize];
        // Direct I/O may require a page-aligned buffer.
        let mut memory = vec![0_u8; LENGTH + 4096];
        let start = memory.as_ptr().align_offset(4096);
        let buffer = &mut memory[start..start + LENGTH];
        for (round, offset) in [0, 128 << 10, 4096, 900 << 10].into_iter().enumerate() {
            buffer.copy_from_slice(&random_bytes(round as u64, LENGTH));
            file.write_all_at(buffer, offset).unwrap();
            whole[offset as usize..offset as usize + LENGTH].copy_from_slice(buffer);
            file.read_exact_at(buffer, offset).unwrap();
            assert!(*buffer == whole[offset as usize..offset as usize + LENGTH]);
            assert!(
                fs::read(b.path().join(name)).unwrap() == whole,
                "{name} on the other mount, round {round}"
            );
        }
    }
    run(
        "dd",
        &[
            "if=/dev/zero",
            "of=direct",
            "bs=4096",
            "seek=3",
            "count=2",
            "conv=notrunc,fsync",
            "oflag=direct",
        ],
        a.path(),
    );
    let bytes = fs::read(b.path().join("direct")).unwrap();
    assert!(bytes.len() == MIB as usize && bytes[12288..20480].iter().all(|&byte| byte == 0));
}
