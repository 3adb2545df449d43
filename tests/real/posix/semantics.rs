//! Basic POSIX semantics and error codes.
//!
//! The tests use two mounts, because the effect of a system call must be visible on every mount as
//! soon as it returns.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dfs_test_support::posix::{c_path, errno, rename2, statvfs};
use dfs_test_support::{Cluster, Mount, names, random_bytes, require, two_mounts, wait_until};

/// The number of inodes in the cluster. It still counts removed ones that are not freed yet.
fn inodes(cluster: &Cluster) -> u64 {
    cluster.dfs_json(&["status"])["inodes"].as_u64().expect("a count")
}

#[test]
fn p2_changes_are_visible_across_mounts() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at_a = a.path().join("file");
    let at_b = b.path().join("file");
    assert_eq!(errno(fs::metadata(&at_b)), libc::ENOENT);
    fs::write(&at_a, b"one").unwrap();
    assert_eq!(fs::read(&at_b).unwrap(), b"one");
    let reader = File::open(&at_b).unwrap();
    for round in 0..50u8 {
        let content = random_bytes(round as u64, 1000 * (round as usize + 1));
        fs::write(&at_a, &content).unwrap();
        assert_eq!(fs::metadata(&at_b).unwrap().len(), content.len() as u64);
        let mut seen = vec![0; content.len()];
        reader.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, content, "a handle that was open before sees the new bytes");
    }
    fs::rename(&at_a, a.path().join("moved")).unwrap();
    assert_eq!(errno(fs::metadata(&at_b)), libc::ENOENT);
    assert_eq!(names(b.path()), ["moved"]);
    fs::set_permissions(b.path().join("moved"), Permissions::from_mode(0o4711)).unwrap();
    assert_eq!(fs::metadata(a.path().join("moved")).unwrap().mode() & 0o7777, 0o4711);
    fs::remove_file(b.path().join("moved")).unwrap();
    assert_eq!(errno(fs::metadata(a.path().join("moved"))), libc::ENOENT);
}

#[test]
fn unlinked_file_lives_until_last_close() {
    require!(Fuse);
    let (cluster, a, b) = two_mounts();
    let content = random_bytes(1, 300_000);
    fs::write(a.path().join("doomed"), &content).unwrap();
    let at_a = OpenOptions::new().read(true).write(true).open(a.path().join("doomed")).unwrap();
    let at_b = File::open(b.path().join("doomed")).unwrap();
    fs::remove_file(b.path().join("doomed")).unwrap();
    assert_eq!(errno(fs::metadata(a.path().join("doomed"))), libc::ENOENT);
    let check = |file: &File| {
        let mut seen = vec![0; content.len()];
        file.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, content);
        assert_eq!(file.metadata().unwrap().nlink(), 0);
    };
    check(&at_a);
    drop(at_a);
    // A removed directory stays open too, but nothing can be created in it.
    let gone = a.path().join("gone");
    fs::create_dir(&gone).unwrap();
    let directory = File::open(&gone).unwrap();
    fs::read_dir(&gone).unwrap().for_each(drop);
    fs::remove_dir(b.path().join("gone")).unwrap();
    let inside = PathBuf::from(format!("/proc/self/fd/{}/file", directory.as_raw_fd()));
    assert_eq!(errno(File::create(&inside)), libc::ENOENT);
    // Garbage collection frees all removed inodes that are not open. Remove a closed file and wait
    // until it is freed, to prove that the open directory survives a collection.
    fs::write(a.path().join("closed"), b"x").unwrap();
    File::open(a.path()).unwrap().sync_all().unwrap();
    let before = inodes(&cluster);
    fs::remove_file(a.path().join("closed")).unwrap();
    wait_until(Duration::from_secs(10), "the file is freed", || inodes(&cluster) < before);
    assert_eq!(directory.metadata().unwrap().nlink(), 0);
    assert_eq!(errno(File::create(&inside)), libc::ENOENT);
    check(&at_b);
    drop(at_b);
    // Reusing the name creates an unrelated file.
    fs::write(a.path().join("doomed"), b"new").unwrap();
    let replaced = File::open(b.path().join("doomed")).unwrap();
    fs::write(a.path().join("other"), b"other").unwrap();
    fs::rename(a.path().join("other"), a.path().join("doomed")).unwrap();
    let mut seen = String::new();
    (&replaced).read_to_string(&mut seen).unwrap();
    assert_eq!(seen, "new", "an open file survives being replaced");
    assert_eq!(fs::read(b.path().join("doomed")).unwrap(), b"other");
}

#[test]
fn open_flags_and_offsets_follow_posix() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let path = a.path().join("f");
    let exclusive = |path: &Path| OpenOptions::new().write(true).create_new(true).open(path);
    exclusive(&path).unwrap();
    assert_eq!(errno(exclusive(&path)), libc::EEXIST);
    assert_eq!(errno(exclusive(&b.path().join("f"))), libc::EEXIST);

    let mut first = OpenOptions::new().append(true).open(&path).unwrap();
    let mut second = OpenOptions::new().append(true).open(b.path().join("f")).unwrap();
    for _ in 0..20 {
        first.write_all(b"aaaa").unwrap();
        second.write_all(b"bbbb").unwrap();
    }
    let seen = fs::read(&path).unwrap();
    assert_eq!(seen.len(), 160, "appends of two mounts never overwrite each other");
    assert!(seen.chunks(8).all(|pair| pair == b"aaaabbbb"));

    OpenOptions::new().write(true).truncate(true).open(&path).unwrap();
    assert_eq!(fs::metadata(b.path().join("f")).unwrap().len(), 0);

    let mut sparse = OpenOptions::new().read(true).write(true).open(&path).unwrap();
    sparse.seek(SeekFrom::Start(5_000_000)).unwrap();
    sparse.write_all(b"end").unwrap();
    let meta = fs::metadata(b.path().join("f")).unwrap();
    assert_eq!(meta.len(), 5_000_003);
    assert!(meta.blocks() * 512 < 100_000, "holes take no space: {} blocks", meta.blocks());
    let seen = fs::read(b.path().join("f")).unwrap();
    assert!(seen[..5_000_000].iter().all(|&byte| byte == 0) && &seen[5_000_000..] == b"end");
    // Truncated data does not reappear when the file is extended.
    sparse.set_len(5_000_001).unwrap();
    sparse.set_len(5_000_003).unwrap();
    assert_eq!(&fs::read(b.path().join("f")).unwrap()[5_000_000..], b"e\0\0");
    sparse.set_len(0).unwrap();

    // Random unaligned overwrites, checked against an in-memory model.
    let mut model = random_bytes(2, 3_000_000);
    sparse.write_all_at(&model, 0).unwrap();
    let mut random = dfs_proto::random::Random::new(3);
    for round in 0..120 {
        let offset = random.below(3_000_000) as usize;
        let length = (1 + random.below([10, 5_000, 200_000][round % 3])) as usize;
        let length = length.min(model.len() - offset);
        let bytes = random_bytes(round as u64, length);
        sparse.write_all_at(&bytes, offset as u64).unwrap();
        model[offset..offset + length].copy_from_slice(&bytes);
    }
    assert!(
        fs::read(b.path().join("f")).unwrap() == model,
        "overwritten file differs from the model"
    );

    assert_eq!(errno(sparse.write_at(b"x", i64::MAX as u64 - 1)), libc::EFBIG);
    // These wait until the mount has dropped the page of that write.
    for _ in 0..2 {
        assert_eq!(File::open(&path).unwrap().metadata().unwrap().len(), 3_000_000);
        assert_eq!(errno(sparse.write_at(b"x", i64::MAX as u64 - 1)), libc::EFBIG);
    }
    assert_eq!(errno(OpenOptions::new().write(true).open(a.path())), libc::EISDIR);
    assert_eq!(errno(File::open(path.join("below"))), libc::ENOTDIR);
}

#[test]
fn names_directories_and_renames_follow_posix() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let at = |name: &str| a.path().join(name);
    fs::create_dir(at("d")).unwrap();
    assert_eq!(errno(fs::create_dir(b.path().join("d"))), libc::EEXIST);
    assert_eq!(fs::metadata(a.path()).unwrap().nlink(), 3);
    fs::write(at("d/f"), b"x").unwrap();
    assert_eq!(errno(fs::remove_dir(b.path().join("d"))), libc::ENOTEMPTY);
    assert_eq!(errno(fs::remove_file(at("d"))), libc::EISDIR);
    assert_eq!(errno(fs::remove_dir(at("d/f"))), libc::ENOTDIR);

    // A name has up to 255 arbitrary bytes other than NUL and '/'.
    let odd = a.path().join(OsStr::from_bytes(b"\xff\xfe \n\x01*?"));
    fs::write(&odd, b"odd").unwrap();
    assert_eq!(fs::read(b.path().join(odd.file_name().unwrap())).unwrap(), b"odd");
    fs::write(at(&"n".repeat(255)), b"").unwrap();
    assert_eq!(errno(fs::write(at(&"n".repeat(256)), b"")), libc::ENAMETOOLONG);

    // Renames.
    fs::create_dir_all(at("x/y/z")).unwrap();
    assert_eq!(errno(fs::rename(at("x"), at("x/y/z/x"))), libc::EINVAL);
    assert_eq!(errno(fs::rename(at("x"), at("d"))), libc::ENOTEMPTY);
    assert_eq!(errno(fs::rename(at("d/f"), at("x"))), libc::EISDIR);
    assert_eq!(errno(fs::rename(at("x"), at("d/f"))), libc::ENOTDIR);
    fs::write(at("one"), b"1").unwrap();
    fs::write(at("two"), b"2").unwrap();
    assert_eq!(errno(rename2(&at("one"), &at("two"), libc::RENAME_NOREPLACE)), libc::EEXIST);
    rename2(&at("one"), &at("three"), libc::RENAME_NOREPLACE).unwrap();
    fs::rename(at("three"), at("two")).unwrap();
    assert_eq!(fs::read(b.path().join("two")).unwrap(), b"1");
    fs::rename(at("x/y"), at("d/y")).unwrap();
    assert_eq!(
        (fs::metadata(at("x")).unwrap().nlink(), fs::metadata(at("d")).unwrap().nlink()),
        (2, 3)
    );

    // Links.
    fs::hard_link(at("two"), at("d/link")).unwrap();
    let one = fs::metadata(at("two")).unwrap();
    let two = fs::metadata(b.path().join("d/link")).unwrap();
    assert_eq!((one.ino(), one.nlink()), (two.ino(), 2));
    assert_eq!(errno(fs::hard_link(at("d"), at("dirlink"))), libc::EPERM);
    symlink("../some where/\u{e9}", at("d/sym")).unwrap();
    assert_eq!(fs::read_link(b.path().join("d/sym")).unwrap(), Path::new("../some where/\u{e9}"));
    fs::remove_file(at("two")).unwrap();
    assert_eq!(fs::metadata(b.path().join("d/link")).unwrap().nlink(), 1);
}

#[test]
fn modes_times_and_setgid_directories_follow_posix() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let path = a.path().join("f");
    fs::write(&path, b"x").unwrap();
    std::os::unix::fs::chown(&path, Some(12), Some(34)).unwrap();
    let meta = fs::metadata(b.path().join("f")).unwrap();
    assert_eq!((meta.uid(), meta.gid()), (12, 34));
    let times = [
        libc::timespec { tv_sec: -5, tv_nsec: 123_456_789 },
        libc::timespec { tv_sec: 1 << 33, tv_nsec: 987_654_321 },
    ];
    assert_eq!(
        // SAFETY: path and times live through the call.
        unsafe { libc::utimensat(libc::AT_FDCWD, c_path(&path).as_ptr(), times.as_ptr(), 0) },
        0
    );
    let meta = fs::metadata(b.path().join("f")).unwrap();
    assert_eq!((meta.atime(), meta.atime_nsec()), (-5, 123_456_789));
    assert_eq!((meta.mtime(), meta.mtime_nsec()), (1 << 33, 987_654_321));

    let directory = a.path().join("shared");
    fs::create_dir(&directory).unwrap();
    std::os::unix::fs::chown(&directory, Some(0), Some(77)).unwrap();
    fs::set_permissions(&directory, Permissions::from_mode(0o2775)).unwrap();
    fs::write(directory.join("file"), b"").unwrap();
    fs::create_dir(directory.join("sub")).unwrap();
    assert_eq!(fs::metadata(b.path().join("shared/file")).unwrap().gid(), 77);
    let sub = fs::metadata(b.path().join("shared/sub")).unwrap();
    assert_eq!((sub.gid(), sub.mode() & 0o2000), (77, 0o2000));

    // A new file gets the mode passed to open(2), and writes advance its mtime.
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o640)
        .open(a.path().join("moded"))
        .unwrap();
    assert_eq!(file.metadata().unwrap().mode() & 0o7777, 0o640);
    let before = file.metadata().unwrap();
    wait_until(Duration::from_secs(5), "a write moves mtime", || {
        (&file).write_all(b"y").unwrap();
        let after = fs::metadata(b.path().join("moded")).unwrap();
        (after.mtime(), after.mtime_nsec()) > (before.mtime(), before.mtime_nsec())
    });
}

/// Lists a directory with small getdents64(2) calls, running `between` after each.
fn listed(directory: &Path, mut between: impl FnMut()) -> Vec<String> {
    let directory = File::open(directory).unwrap();
    let mut buffer = [0u8; 512];
    let mut names = Vec::new();
    loop {
        // SAFETY: the descriptor is open, and the length passed is the buffer's.
        let length = unsafe {
            libc::syscall(
                libc::SYS_getdents64,
                directory.as_raw_fd(),
                buffer.as_mut_ptr(),
                buffer.len(),
            )
        };
        assert!(length >= 0, "{}", io::Error::last_os_error());
        if length == 0 {
            return names;
        }
        let mut line = &buffer[..length as usize];
        while !line.is_empty() {
            let end = usize::from(u16::from_le_bytes([line[16], line[17]]));
            let name = line[19..end].split(|&byte| byte == 0).next().unwrap_or_default();
            names.push(String::from_utf8_lossy(name).into_owned());
            line = &line[end..];
        }
        between();
    }
}

#[test]
fn readdir_lists_unchanged_entries_once() {
    require!(Fuse);
    const NAMES: usize = 300;
    let (_cluster, a, b) = two_mounts();
    for directory in ["d", "aside"] {
        fs::create_dir(a.path().join(directory)).unwrap();
    }
    let at = |mount: &Mount, name: String| mount.path().join("d").join(name);
    for number in 0..NAMES {
        fs::write(at(&a, format!("keep{number}")), b"").unwrap();
        fs::write(at(&b, format!("move{number}")), b"").unwrap();
    }
    let mut kept: Vec<String> = (0..NAMES).map(|number| format!("keep{number}")).collect();
    kept.sort();
    for (lister, changer) in [(&a, &b), (&b, &a), (&a, &a)] {
        let mut turn = 0;
        let mut seen = listed(&lister.path().join("d"), || {
            let number = turn * 7 % NAMES;
            let first = at(changer, format!("move{number}"));
            let second = at(changer, format!("moved{number}"));
            let aside = changer.path().join("aside/one");
            // Rename within, out of and back into the directory, then create and unlink.
            for (from, to) in [(&first, &second), (&second, &aside), (&aside, &first)] {
                fs::rename(from, to).unwrap();
            }
            fs::write(at(changer, format!("new{turn}")), b"").unwrap();
            if turn % 2 == 1 {
                fs::remove_file(at(changer, format!("new{}", turn - 1))).unwrap();
            }
            turn += 1;
        });
        seen.retain(|name| name.starts_with("keep"));
        seen.sort();
        assert_eq!(seen, kept, "each name that stayed is listed once");
        for turn in 0..turn {
            let _ = fs::remove_file(at(&a, format!("new{turn}")));
        }
        assert_eq!(names(&a.path().join("d")), names(&b.path().join("d")));
        assert_eq!(names(&a.path().join("d")).len(), 2 * NAMES);
    }
}

#[test]
fn readdir_terminates_under_concurrent_changes() {
    require!(Fuse);
    const NAMES: usize = 700;
    let (_cluster, a, b) = two_mounts();
    let expected: Vec<String> = (0..NAMES).map(|number| format!("{number:04}")).collect();
    // The kernel uses `readdirplus` while applications on the same mount look up entries in the
    // directory, and plain `readdir` otherwise.
    for (changer, kind) in [(&a, "readdirplus"), (&b, "readdir")] {
        let at = |mount: &Mount, name: &str| mount.path().join(kind).join(name);
        fs::create_dir(b.path().join(kind)).unwrap();
        expected.iter().for_each(|name| fs::write(at(&b, name), b"").unwrap());
        let requests = || a.report().get(kind).copied().unwrap_or_default();
        let before = requests();
        let mut seen = Vec::new();
        for entry in fs::read_dir(a.path().join(kind)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            fs::rename(at(changer, &name), at(changer, "aside")).unwrap();
            fs::rename(at(changer, "aside"), at(changer, &name)).unwrap();
            fs::write(at(changer, &format!("new{name}")), b"").unwrap();
            seen.push(name);
            assert!(seen.len() <= NAMES, "the listing does not end: {:?}", seen.last());
        }
        seen.sort();
        assert_eq!(seen, expected);
        assert!(requests() > before + 1, "the kernel must use {kind}");
        assert_eq!(names(&a.path().join(kind)).len(), 2 * NAMES);
    }
}

#[test]
fn large_directory() {
    require!(Fuse);
    // A million entries take a few minutes in a release build.
    let entries: usize =
        std::env::var("DFS_ENTRIES").map_or(5_000, |count| count.parse().expect("a number"));
    let cluster = Cluster::start_with(
        3,
        dfs_test_support::Options { memory: "4GiB", ..dfs_test_support::Options::default() },
    );
    let a = Mount::new(&cluster);
    let b = Mount::new(&cluster);
    fs::create_dir(a.path().join("large")).unwrap();
    let timed = |what: &str, started: Instant| {
        println!("{what} {entries} entries: {:.1} s", started.elapsed().as_secs_f64())
    };
    let started = Instant::now();
    std::thread::scope(|scope| {
        for (first, mount) in [&a, &b].into_iter().enumerate() {
            let create = move |number: usize| {
                drop(File::create_new(mount.path().join(format!("large/{number:07}"))).unwrap())
            };
            scope.spawn(move || (first..entries).step_by(2).for_each(create));
        }
    });
    timed("created", started);
    for mount in [&a, &b] {
        let started = Instant::now();
        let mut seen = names(&mount.path().join("large"));
        assert_eq!(seen.len(), entries);
        seen.dedup();
        assert_eq!((seen.len(), seen.last()), (entries, Some(&format!("{:07}", entries - 1))));
        timed("listed", started);
    }
    let mut number = entries / 2;
    dfs_test_support::assert_fast(Duration::from_secs(1), "one lookup", || {
        number += 1;
        let started = Instant::now();
        fs::metadata(b.path().join(format!("large/{number:07}"))).unwrap();
        started.elapsed()
    });
    let started = Instant::now();
    fs::remove_dir_all(b.path().join("large")).unwrap();
    timed("removed", started);
    assert!(names(a.path()).is_empty());
    wait_until(Duration::from_secs(60), "all inodes are freed", || inodes(&cluster) <= 1);
}

#[test]
fn statfs_accounts_for_replication() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let space = || statvfs(mount.path()).unwrap();
    let before = space();
    assert!(before.f_blocks > 0 && before.f_namemax == 255);
    fs::write(mount.path().join("big"), random_bytes(4, 20 << 20)).unwrap();
    let after = space();
    let taken = (before.f_bavail - after.f_bavail) * after.f_frsize;
    // Allow slightly less than 20 MiB, because statfs deducts the metadata overhead (a few KiB per
    // MiB) from the available space in advance.
    assert!((19 << 20..24 << 20).contains(&taken), "20 MiB of data take {taken} bytes");
    fs::remove_file(mount.path().join("big")).unwrap();
    wait_until(Duration::from_secs(30), "deleted space counts as free", || {
        space().f_bavail + 64 >= before.f_bavail
    });
}

#[test]
fn times_before_1970_keep_their_fractions() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let file = File::create(a.path().join("f")).unwrap();

    for before in [1, 999, 1000, 1200, 86_400_001].map(Duration::from_millis) {
        let time = std::time::UNIX_EPOCH - before;
        file.set_modified(time).unwrap();
        assert_eq!(fs::metadata(b.path().join("f")).unwrap().modified().unwrap(), time);
    }
}
