//! Durability and bounded latency on a live mount while nodes crash, stall or run out of space.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use dfs_proto::limits::OP_TIMEOUT;
use dfs_test_support::{
    COMMAND_TIMEOUT, Cluster, Mount, Options, TempDir, names, random_bytes, require,
    run_with_timeout, wait_until,
};

/// Extra latency allowed on a loaded machine.
const SLACK: Duration = Duration::from_secs(3);

/// Creates `files` files under `root`, most of them small.
fn make_tree(root: &Path, files: usize) {
    let mut random = dfs_proto::random::Random::new(7);
    for index in 0..files {
        let directory = root.join(format!("d{}/s{}", index % 7, index % 23));
        fs::create_dir_all(&directory).unwrap();
        let length = match random.below(20) {
            0 => 200_000 + random.below(3_000_000),
            1..=4 => 0,
            _ => random.below(12_000),
        };
        fs::write(
            directory.join(format!("file-{index}")),
            random_bytes(index as u64, length as usize),
        )
        .unwrap();
    }
    std::os::unix::fs::symlink("d1/s1", root.join("link")).unwrap();
}

/// Waits until there are three live voters.
fn wait_for_voters(cluster: &Cluster) {
    wait_until(Duration::from_secs(120), "three live voters again", || {
        let status = cluster.dfs_json(&["status"]);
        let members = status["nodes"].as_array().expect("nodes").iter();
        members.filter(|member| member["voter"] == true && member["state"] == "live").count() == 3
    });
}

fn assert_same_tree(left: &Path, right: &Path) {
    let output = Command::new("diff").arg("-r").args([left, right]).output().expect("diff runs");
    assert!(output.status.success(), "trees differ:\n{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn p4_tar_survives_leader_crash() {
    require!(Fuse, Diff, Tar);
    let scratch = TempDir::new();
    let source = scratch.path().join("tree");
    make_tree(&source, 1200);
    let tarball = scratch.path().join("tree.tar");
    let tar = |action: &str, directory: &Path| {
        let mut command = Command::new("tar");
        command.arg(action).arg(&tarball).arg("-C").arg(directory);
        command
    };
    assert!(tar("cf", &source).arg(".").status().unwrap().success());

    let mut cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let leader = cluster.leader();
    let target = mount.path().join("tree");
    fs::create_dir(&target).unwrap();
    let tar = tar("xf", &target).stderr(Stdio::piped()).spawn().unwrap();
    wait_until(Duration::from_secs(60), "tar has started", || !names(&target).is_empty());
    cluster.node(&leader).kill();
    let (finished, _) =
        run_with_timeout(COMMAND_TIMEOUT, "tar", || tar.wait_with_output().unwrap());
    assert!(finished.status.success(), "tar failed: {}", String::from_utf8_lossy(&finished.stderr));
    assert_same_tree(&source, &target);

    // A fresh mount sees the same files, and a new node replaces the dead voter automatically.
    assert!(mount.unmount().success());
    cluster.add();
    let mount = Mount::new(&cluster);
    assert_same_tree(&source, &mount.path().join("tree"));
    wait_for_voters(&cluster);
}

#[test]
fn p3_fsynced_data_survives_either_holder() {
    require!(Fuse);
    for which in 0..2 {
        let mut cluster = Cluster::start(3);
        let mount = Mount::new(&cluster);
        // The file is a single chunk, so each holder has a replica of all its data.
        let content = random_bytes(11 + which as u64, 1 << 20);
        let mut file = File::create(mount.path().join("safe")).unwrap();
        file.write_all(&content).unwrap();
        file.sync_all().unwrap();
        let holders = cluster.holders("/safe");
        assert!(holders.len() >= 2, "expected two replicas after fsync: {holders:?}");
        cluster.node(&holders[which]).kill();
        // The first mount may still have the bytes in its cache.
        let other = Mount::new(&cluster);
        let read = fs::read(other.path().join("safe")).unwrap();
        assert!(read == content, "bytes survive the death of holder {which}");
    }
}

#[test]
fn p3_dfs_sync_flushes_all_mounts() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let writers = [Mount::new(&cluster), Mount::new(&cluster)];
    let content = |directory: u64, file: u64| random_bytes(1000 * directory + file, 5000);
    for (mount, directory) in writers.iter().zip(0u64..) {
        fs::create_dir(mount.path().join(directory.to_string())).unwrap();
        for file in 0..250 {
            let path = mount.path().join(format!("{directory}/{file}"));
            fs::write(path, content(directory, file)).unwrap();
        }
    }
    cluster.dfs_ok(&["sync"]);
    writers.iter().for_each(|mount| mount.signal(libc::SIGKILL));
    let reader = Mount::new(&cluster);
    for directory in 0..2 {
        for file in 0..250 {
            let read = fs::read(reader.path().join(format!("{directory}/{file}"))).unwrap();
            assert!(read == content(directory, file), "{directory}/{file}");
        }
    }
}

#[test]
fn p4_calls_complete_while_node_is_suspended() {
    require!(Fuse);
    let mut cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let victim = cluster.leader();
    fs::write(mount.path().join("before"), random_bytes(1, 2 << 20)).unwrap();
    // The victim is the leader in the first iteration and a follower in the second.
    for _ in 0..2 {
        cluster.node(&victim).pause();
        for round in 0..20 {
            let before = mount.path().join("before");
            let path = mount.path().join(format!("during{round}"));
            run_with_timeout(OP_TIMEOUT + SLACK, "one round of calls", move || {
                let content = random_bytes(round, 1 << 20);
                fs::write(&path, &content).unwrap();
                assert!(fs::read(&path).unwrap() == content);
                assert_eq!(fs::read(before).unwrap().len(), 2 << 20);
                fs::remove_file(&path).unwrap();
            });
        }
        cluster.node(&victim).resume();
        wait_for_voters(&cluster);
    }
}

#[test]
fn p4_calls_fail_without_quorum() {
    require!(Fuse);
    let mut cluster = Cluster::start(3);
    let mount = Mount::impatient(&cluster);
    fs::write(mount.path().join("file"), b"x").unwrap();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let file = mount.path().join("file");
    let other = mount.path().join("other");
    let write = || fs::write(other, b"y").expect_err("no quorum");
    run_with_timeout(2 * OP_TIMEOUT + SLACK, "open and write", write);
    let stat = || fs::metadata(file).expect_err("no quorum");
    run_with_timeout(OP_TIMEOUT + SLACK, "stat", stat);
}

#[test]
fn p7_full_cluster_returns_enospc_until_deletion() {
    require!(Fuse);
    let cluster = Cluster::start_with(3, Options { memory: "64MiB", ..Options::default() });
    let mount = Mount::new(&cluster);
    let kept = random_bytes(5, 4 << 20);
    fs::write(mount.path().join("kept"), &kept).unwrap();
    let mut filler = File::create(mount.path().join("filler")).unwrap();
    let error = (100..500).find_map(|seed| filler.write_all(&random_bytes(seed, 1 << 20)).err());
    assert_eq!(error.and_then(|error| error.raw_os_error()), Some(libc::ENOSPC));
    assert!(fs::read(mount.path().join("kept")).unwrap() == kept, "existing data is intact");
    drop(filler);
    fs::remove_file(mount.path().join("filler")).unwrap();
    wait_until(Duration::from_secs(10), "deleted space is reclaimed", || {
        fs::write(mount.path().join("again"), random_bytes(6, 20 << 20)).is_ok()
    });
}

#[test]
fn p7_deleted_space_is_reclaimed() {
    require!(Fuse);
    let cluster = Cluster::start_with(3, Options { memory: "64MiB", ..Options::default() });
    let mount = Mount::new(&cluster);
    // Write more than twice the cluster's memory in total, one file at a time.
    for round in 0..40u64 {
        let path = mount.path().join("churn");
        let mut refused = 0;
        while let Err(error) = fs::write(&path, random_bytes(round, 13 << 20)) {
            refused += 1; // Freeing may be delayed after a leader change.
            assert!(refused <= 2, "round {round}: {error}");
        }
        fs::remove_file(&path).unwrap();
    }
}

#[test]
fn p9_umount_and_signals_stop_daemon() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    fs::write(mount.path().join("f"), b"x").unwrap();
    let start = Instant::now();
    assert!(mount.unmount().success());
    assert!(start.elapsed() < Duration::from_secs(15));
    for signal in [libc::SIGTERM, libc::SIGINT] {
        let mut mount = Mount::new(&cluster);
        let busy = File::open(mount.path().join("f")).unwrap();
        mount.signal(signal);
        assert!(mount.wait(Duration::from_secs(15)).success());
        assert!(!mount.is_mounted(), "still mounted after signal {signal}");
        drop(busy);
    }
}

#[test]
fn p10_panicking_operation_is_skipped() {
    require!(Fuse);
    let mut cluster =
        Cluster::start_with(3, Options { extra: vec!["--debug-faults"], ..Options::default() });
    wait_until(Duration::from_secs(60), "the protocol level is raised", || {
        cluster.dfs_json(&["status"])["level"] == dfs_proto::level::Level::OWN.number()
    });
    let one = Mount::buffered(&cluster);
    let other = Mount::new(&cluster);
    let error = cluster.dfs(&["mkdir", "/dfs-test-panic"]).failed();
    assert!(error.contains("internal error"), "{error}");

    // With a delegation, the mount acknowledges these changes locally and flushes them as one
    // batch. Just after the halt, it may have none, and then the call itself fails.
    let mut round = 0;
    wait_until(Duration::from_secs(60), "a batch has the failing change", || {
        round += 1;
        let [own, seen] = [&one, &other].map(|mount| mount.path().join(round.to_string()));
        fs::create_dir(&own).unwrap();
        fs::write(own.join("before"), "before").unwrap();
        let failing = fs::write(own.join("dfs-test-panic"), "lost").map_err(|it| it.raw_os_error());
        fs::write(own.join("after"), "after").unwrap();

        assert!(matches!(failing, Ok(()) | Err(Some(libc::EIO))), "{failing:?}");
        assert_eq!(fs::read_to_string(seen.join("before")).unwrap(), "before");
        assert_eq!(fs::read_to_string(seen.join("after")).unwrap(), "after");
        assert!(!seen.join("dfs-test-panic").exists());
        // Old 32-bit applications cannot handle inode numbers wider than 32 bits.
        assert!(fs::metadata(own.join("after")).unwrap().ino() >> 32 == 0);
        failing.is_ok()
    });

    assert!(cluster.nodes.iter_mut().all(|node| node.is_running()));
    let problems = cluster.dfs_json(&["status"])["problems"].to_string();
    assert!(problems.contains("CHANGE_SKIPPED"), "{problems}");
    // The logs must identify the offending entry.
    assert!(cluster.nodes.iter().all(|node| node.log_text().contains("causes a panic")));
}
