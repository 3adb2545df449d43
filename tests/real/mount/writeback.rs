//! Buffered writes: visibility on other mounts, durability across crashes, and ENOSPC reporting.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use dfs_test_support::posix::errno;
use dfs_test_support::{
    Cluster, Mount, Options, random_bytes, require, resident_bytes, run, run_with_timeout,
    two_mounts, wait_until,
};

/// Waits for background writeback to commit all dirty data.
fn wait_until_committed(mount: &Mount) {
    wait_until(Duration::from_secs(20), "writeback has finished", || {
        mount.report()["dirty_files"] == 0
    });
}

/// Returns the size, the mtime in nanoseconds, and the block count.
fn stat(path: &Path) -> (u64, i64, u64) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.size(), metadata.mtime() * 1_000_000_000 + metadata.mtime_nsec(), metadata.blocks())
}

fn assert_same(path: &Path, expected: &[u8]) {
    let seen = fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert!(
        seen == expected,
        "{}: {} bytes that differ from {} expected",
        path.display(),
        seen.len(),
        expected.len()
    );
}

#[test]
fn small_appends_are_visible_remotely() {
    require!(Fuse);
    let (_cluster, one, other) = two_mounts();
    let mut log =
        OpenOptions::new().append(true).create_new(true).open(one.path().join("log")).unwrap();
    let mut expected = Vec::new();
    for turn in 0..300 {
        let line = format!("line {turn} {}\n", "x".repeat(turn % 97));
        log.write_all(line.as_bytes()).unwrap();
        expected.extend_from_slice(line.as_bytes());
        // Recall the write delegation at irregular intervals.
        if turn % 7 < 3 {
            assert_same(&other.path().join("log"), &expected);
        }
    }
    assert_same(&other.path().join("log"), &expected);
    assert_same(&one.path().join("log"), &expected);
}

#[test]
fn commit_does_not_change_attributes() {
    require!(Fuse);
    let (_cluster, one, other) = two_mounts();
    for (name, pieces) in
        [("small", vec![700]), ("page", vec![4096, 4096]), ("large", vec![100_000, 5, 1 << 20])]
    {
        let here = one.path().join(name);
        let there = other.path().join(name);
        let mut file = File::create(&here).unwrap();
        for (seed, length) in pieces.into_iter().enumerate() {
            file.write_all(&random_bytes(seed as u64, length)).unwrap();
        }
        let dirty = stat(&here);
        wait_until_committed(&one);
        assert_eq!(stat(&here), dirty, "{name}: the commit changed attributes");
        assert_eq!(stat(&there), dirty, "{name}");
        // This time, stat the file from the other mount while it is dirty.
        file.write_all(b"more").unwrap();
        let dirty = stat(&here);
        assert_eq!(stat(&there), dirty, "{name}");
        wait_until_committed(&one);
        assert_eq!((stat(&here), stat(&there)), (dirty, dirty), "{name}");
    }
}

#[test]
fn dfs_ls_shows_uncommitted_size() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    fs::write(mount.path().join("f"), b"hello").unwrap();
    let listed = cluster.dfs_json(&["ls"]);
    assert_eq!(listed[0]["size"], 5);
}

#[test]
fn committed_data_survives_mount_crash() {
    require!(Fuse);
    let (_cluster, one, other) = two_mounts();
    let old = random_bytes(1, 300_000);
    let synced = random_bytes(2, 5_000_000);
    fs::write(one.path().join("old"), &old).unwrap();
    let mut open = File::create(one.path().join("open")).unwrap();
    open.write_all(&old).unwrap();
    wait_until_committed(&one);
    let mut file = File::create(one.path().join("synced")).unwrap();
    file.write_all(&synced).unwrap();
    file.sync_all().unwrap();
    file.write_all(b"a tail that may be lost").unwrap();
    one.signal(libc::SIGKILL);
    assert_same(&other.path().join("old"), &old);
    assert_same(&other.path().join("open"), &old);
    let seen = fs::read(other.path().join("synced")).unwrap();
    assert!(seen.starts_with(&synced), "{} bytes", seen.len());
}

#[test]
fn o_sync_write_survives_mount_crash() {
    require!(Fuse);
    let (_cluster, one, other) = two_mounts();
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_SYNC)
        .open(one.path().join("f"))
        .unwrap();
    let bytes = random_bytes(3, 70_000);
    for part in bytes.chunks(10_000) {
        file.write_all(part).unwrap();
    }
    one.signal(libc::SIGKILL);
    assert_same(&other.path().join("f"), &bytes);
}

#[test]
fn renamed_directory_survives_crash_of_buffered_mount() {
    require!(Fuse);
    let (cluster, other, _) = two_mounts();
    let renamer = Mount::buffered(&cluster);
    let bytes = random_bytes(4, 70_000);

    fs::create_dir_all(renamer.path().join("attempt/part")).unwrap();
    fs::write(renamer.path().join("attempt/part/f"), &bytes).unwrap();
    fs::rename(renamer.path().join("attempt"), renamer.path().join("task")).unwrap();
    renamer.signal(libc::SIGKILL);

    assert_same(&other.path().join("task/part/f"), &bytes);
}

#[test]
fn p3_finished_files_survive_mount_crash() {
    require!(Fuse);
    let (cluster, other, _) = two_mounts();
    let bytes = random_bytes(4, 70_000);
    let ways = ["close", "empty", "read-only", "rename", "link", "fsync"];
    for way in ways {
        let writer = Mount::with(&["--nodes", &cluster.addresses()]);
        let path = |name| writer.path().join(way).join(name);
        fs::create_dir_all(path("earlier")).unwrap();
        let mut open = File::create(path("open")).unwrap();
        open.write_all(&bytes).unwrap();
        // Such a removal makes the mount hold back its next changes for a second.
        fs::create_dir(path("brief")).and_then(|()| fs::remove_dir(path("brief"))).unwrap();
        fs::create_dir(path("earlier/directory")).unwrap();

        let mut reader = OpenOptions::new();
        match way {
            "close" => fs::write(path("done"), &bytes),
            "empty" => fs::write(path("done"), ""),
            "read-only" => {
                reader.read(true).custom_flags(libc::O_CREAT).open(path("done")).map(drop)
            }
            "rename" => fs::rename(path("open"), path("done")),
            "link" => fs::hard_link(path("open"), path("done")),
            _ => open.sync_all(),
        }
        .unwrap();
        writer.signal(libc::SIGKILL);

        let directory = other.path().join(way);
        let is_empty = matches!(way, "empty" | "read-only");
        let file = directory.join(if way == "fsync" { "open" } else { "done" });
        assert_same(&file, if is_empty { &[] } else { &bytes });
        assert!(directory.join("earlier/directory").is_dir(), "{way}");
    }
}

#[test]
fn dirty_data_survives_node_crash() {
    require!(Fuse);
    for victim in ["leader", "another"] {
        let (mut cluster, one, other) = two_mounts();
        let leader = cluster.leader();
        let index = cluster
            .nodes
            .iter()
            .position(|node| (node.id == leader) == (victim == "leader"))
            .unwrap();
        let mut files = Vec::new();
        for n in 0..60u64 {
            let bytes = random_bytes(n, 1000 + n as usize * 9000);
            let mut file = File::create(one.path().join(format!("f{n}"))).unwrap();
            file.write_all(&bytes).unwrap();
            files.push((file, bytes));
            if n == 30 {
                cluster.nodes[index].kill();
            }
        }
        for (n, (file, bytes)) in files.iter().enumerate() {
            if n % 2 == 0 {
                file.sync_all().unwrap();
            }
            assert_same(&other.path().join(format!("f{n}")), bytes);
        }
    }
}

#[test]
fn full_cluster_keeps_acknowledged_writes() {
    require!(Fuse);
    fill_with_files(3, 400_000, Duration::ZERO);
}

/// With small files, metadata takes much of the space, and creates overlap with earlier commits.
#[test]
fn full_cluster_keeps_acknowledged_small_files() {
    require!(Fuse);
    fill_with_files(2, 20_000, Duration::from_millis(2));
}

/// Writes one file every `pace` until several fail with ENOSPC, then verifies every acknowledged
/// write on another mount.
fn fill_with_files(nodes: usize, size: usize, pace: Duration) {
    let cluster = Cluster::start_with(nodes, Options { memory: "96MiB", ..Options::default() });
    let one = Mount::new(&cluster);
    let other = Mount::new(&cluster);
    let mut accepted = Vec::new();
    let mut refused = 0;
    while refused < 4 {
        let n = accepted.len() as u64;
        let bytes = random_bytes(n, size);
        let mut done = 0;
        let result = File::create(one.path().join(format!("f{n}"))).and_then(|mut file| {
            while done < size {
                done += file.write(&bytes[done..size.min(done + 50_000)])?;
            }
            Ok(())
        });
        if let Err(error) = result {
            assert_eq!(error.raw_os_error(), Some(libc::ENOSPC), "{error}");
            refused += 1;
        }
        accepted.push((bytes, done));
        thread::sleep(pace);
    }
    let total: usize = accepted.iter().map(|(_, done)| done).sum();
    println!("{total} bytes were accepted in {} files", accepted.len());
    assert!(total > 40_000_000, "{total} bytes were accepted");
    for (n, (bytes, done)) in accepted.iter().enumerate() {
        let name = format!("f{n}");
        let accepted = &bytes[..*done];
        match File::open(one.path().join(&name)) {
            Ok(file) => file.sync_all().unwrap_or_else(|error| panic!("fsync of {name}: {error}")),
            Err(error) => {
                assert_eq!(
                    (error.raw_os_error(), done),
                    (Some(libc::ENOENT), &0),
                    "{name}: {error}"
                );
                continue;
            }
        }
        assert_same(&other.path().join(name), accepted);
    }
}

#[test]
fn mount_memory_is_bounded() {
    require!(Fuse);
    const CACHE: u64 = 64 << 20;
    let cluster = Cluster::start_with(3, Options { memory: "512MiB", ..Options::default() });
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "--cache", "64MiB"]);
    let mut peak = 0;
    for n in 0..8u64 {
        let path = mount.path().join(format!("f{n}"));
        let mut file = File::create(&path).unwrap();
        for part in 0..128u64 {
            file.write_all(&random_bytes(n * 1000 + part, 1 << 20)).unwrap();
            peak = peak.max(resident_bytes(mount.pid()));
        }
        drop(file);
        let file = File::open(&path).unwrap();
        let mut bytes = vec![0; 1 << 20];
        for part in 0..128u64 {
            file.read_exact_at(&mut bytes, part << 20).unwrap();
            assert!(part % 16 != 0 || bytes == random_bytes(n * 1000 + part, 1 << 20));
            peak = peak.max(resident_bytes(mount.pid()));
        }
        fs::remove_file(&path).unwrap();
    }
    println!("{} MiB resident at most", peak >> 20);
    assert!(peak <= CACHE + (100 << 20), "{} MiB resident", peak >> 20);
}

#[test]
fn evicted_mount_reports_data_loss() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let (one, other) = (Mount::impatient(&cluster), Mount::new(&cluster));
    let here = one.path().join("f");
    let there = other.path().join("f");
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&here).unwrap();
    let unrelated = File::create(one.path().join("unrelated")).unwrap();
    loop {
        file.write_all_at(b"old", 0).unwrap();
        file.sync_all().unwrap();
        let started = Instant::now();
        file.write_all_at(b"new", 0).unwrap();
        unrelated.write_all_at(b"kept", 0).unwrap();
        one.signal(libc::SIGSTOP);
        // Retry if the machine was so slow that writeback may have started.
        if started.elapsed() < dfs_proto::limits::WRITEBACK_AGE {
            break;
        }
        one.signal(libc::SIGCONT);
    }
    let path = there.clone();
    let (seen, took) = run_with_timeout(
        Duration::from_secs(20),
        "a read while the writer is suspended",
        move || fs::read(path),
    );
    println!("read after {took:?}");
    one.signal(libc::SIGCONT);
    assert_eq!(seen.unwrap(), b"old");
    let (results, _) =
        run_with_timeout(Duration::from_secs(20), "calls after resuming", move || {
            (errno(file.sync_all()), errno(file.write_at(b"x", 0)), errno(file.sync_all()))
        });
    assert_eq!(results, (libc::EIO, libc::EIO, libc::EIO));
    wait_until(Duration::from_secs(10), "a new open works", || {
        fs::read(&here).is_ok_and(|bytes| bytes == b"old")
    });
    unrelated.sync_all().expect("no other mount needed this file");
    drop(unrelated);
    assert_same(&other.path().join("unrelated"), b"kept");
    fs::write(&here, b"next").unwrap();
    assert_same(&there, b"next");
    // `dfs umount` reports the loss, because no directory fsync has done so.
    let message = run("dfs", &["umount", one.path().to_str().unwrap()], None).failed();
    assert!(message.contains("may be lost"), "{message}");
}

#[test]
fn unmounting_commits_everything() {
    require!(Fuse);
    let (_cluster, one, other) = two_mounts();
    let files: Vec<Vec<u8>> =
        (0..40u64).map(|n| random_bytes(n, 100 + (n as usize) * 20_000)).collect();
    for (n, bytes) in files.iter().enumerate() {
        fs::write(one.path().join(format!("f{n}")), bytes).unwrap();
    }
    assert!(one.unmount().success());
    for (n, bytes) in files.iter().enumerate() {
        assert_same(&other.path().join(format!("f{n}")), bytes);
    }
}

#[test]
fn unlinked_dirty_file_stays_readable() {
    require!(Fuse);
    let (_cluster, one, other) = two_mounts();
    let path = one.path().join("f");
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path).unwrap();
    let bytes = random_bytes(9, 200_000);
    file.write_all_at(&bytes, 0).unwrap();
    let elsewhere = File::open(other.path().join("f")).unwrap();
    file.write_all_at(b"more", 200_000).unwrap();
    file.write_all_at(b"more", 200_004).unwrap();
    fs::remove_file(&path).unwrap();
    file.write_all_at(b"!", 0).unwrap();
    let expected = [b"!", &bytes[1..], b"moremore"].concat();
    let check = |file: &File| {
        let mut seen = vec![0; expected.len()];
        file.read_exact_at(&mut seen, 0).unwrap();
        assert!(seen == expected);
    };
    check(&file);
    check(&elsewhere);
    drop(file);
    wait_until_committed(&one);
    check(&elsewhere);
}
