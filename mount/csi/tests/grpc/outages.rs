//! Absent, dead and stopped mounts, and clusters that are unreachable, full or lost.

use std::fs::{self, File};
use std::io::Write;
use std::thread;
use std::time::Duration;

use dfs_csi::messages::*;
use dfs_test_support::{
    Cluster, Options, TempDir, names, random_bytes, require, run_with_timeout, wait_until,
};
use rustix::mount::mount_bind;
use tonic::Code;

use crate::controller::connect;
use crate::driver::{Driver, PATIENCE, concurrently};
use crate::machine::{Machine, deploy, errno, mounts_on, run_in_pod};
use crate::requests::*;

/// Far below the timeouts of the driver and the mount.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(40);

#[test]
fn absent_mount_never_yields_a_host_directory() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    Driver::controller(&cluster.addresses()).ok(create("a"));
    let mut machine = Machine::without_mount(&[]);
    let target = machine.target("a");
    machine.driver.fails(Code::Unavailable, publish("a", &target));
    fs::create_dir_all(machine.mount_point().join("csi/volumes/a/data/on-host")).unwrap();
    let refusal = machine.driver.fails(Code::Unavailable, publish("a", &target));
    assert!(refusal.contains("not mounted") && !target.exists());
    machine.driver.ok(unpublish("a", &target));
    machine.start_mount(&cluster);
    assert!(names(&machine.publish("a")).is_empty());
}

#[test]
fn dead_mount_fails_until_it_is_replaced() {
    require!(Fuse);
    let (cluster, controller, mut machine) = deploy();
    controller.ok(create("a"));
    cluster.dfs_input(&["put", "-", "/csi/volumes/a/data/file"], b"data").ok();
    let kept = machine.publish("a");
    let other = machine.target("other");
    for signal in [libc::SIGKILL, libc::SIGTERM] {
        machine.driver.ok(publish("a", &other));
        machine.driver.fails(Code::NotFound, publish("absent", &machine.target("absent")));
        machine.signal_mount(signal);
        machine.wait_for_mount_exit();
        machine.driver.fails(Code::Unavailable, publish("absent", &machine.target("absent")));
        machine.driver.fails(Code::Unavailable, publish("a", &kept));
        machine.driver.ok(unpublish("a", &other));
        machine.driver.fails(Code::Unavailable, publish("a", &other));
        assert!(!other.exists());
        machine.start_mount(&cluster);
        assert!(machine.driver.fails(Code::Unavailable, stats("a", &kept)).contains("exited"));
        assert_eq!(errno(fs::write(kept.join("new"), "")), Some(libc::ENOTCONN));
        assert_eq!(fs::read(machine.publish("a").join("file")).unwrap(), b"data");
        machine.driver.ok(stats("a", &kept));
    }
    machine.driver.call(&unpublish("a", &kept)).unwrap();
    assert!(mounts_on(&kept).is_empty() && !kept.exists());
}

#[test]
fn publishing_again_removes_stale_sub_paths() {
    require!(Fuse);
    let (cluster, controller, mut machine) = deploy();
    controller.ok(create("a"));
    let target = machine.target("pod/volumes/kubernetes.io~csi/a/mount");
    let sub_paths = machine.target("pod/volume-subpaths/a/container");
    let [directory, file] = ["0", "1"].map(|index| sub_paths.join(index));
    for path in [target.parent().unwrap(), &directory] {
        fs::create_dir_all(path).unwrap();
    }
    File::create(&file).unwrap();
    let republish = |machine: &Machine| {
        machine.driver.ok(publish("a", &target));
        [&directory, &file].map(|path| mounts_on(path).len())
    };
    republish(&machine);
    run_in_pod(&target, "mkdir directory; echo old >file; sync .").unwrap();
    mount_bind(target.join("directory"), &directory).unwrap();
    mount_bind(target.join("file"), &file).unwrap();
    assert_eq!(republish(&machine), [1, 1]);

    run_in_pod(&target, "echo new >new; mv new file; sync .").unwrap();
    wait_until(PATIENCE, "the replaced file is unmounted", || republish(&machine) == [1, 0]);
    machine.signal_mount(libc::SIGKILL);
    machine.wait_for_mount_exit();
    machine.start_mount(&cluster);
    wait_until(PATIENCE, "the directory is unmounted", || republish(&machine) == [0, 0]);
    assert_eq!(fs::read(target.join("file")).unwrap(), b"new\n");
}

/// The kubelet unmounts a `subPath` only if stat(2) succeeds, or fails with one of a few errors.
#[test]
fn stat_in_an_outage_lets_the_kubelet_unmount() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    Driver::controller(&cluster.addresses()).ok(create("a"));
    let machine = Machine::new(&cluster);
    let target = machine.publish("a");
    cluster.nodes[0].pause();

    let stat_until_it_fails = move || {
        let mut error = None;
        wait_until(PATIENCE, "the cached attributes expire", || {
            error = errno(fs::metadata(&target));
            error.is_some()
        });
        error
    };
    // The mount recognizes the kubelet by its name.
    let kubelet = thread::Builder::new().name("kubelet".into()).spawn(stat_until_it_fails).unwrap();
    let (error, _) = run_with_timeout(UNMOUNT_TIMEOUT, "stat", || kubelet.join().unwrap());
    assert_eq!(error, Some(libc::EIO));
}

#[test]
fn pod_can_be_deleted_in_an_outage_and_keeps_its_writes() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    Driver::controller(&cluster.addresses()).ok(create("a"));
    let machine = Machine::new(&cluster);
    let target = machine.publish("a");
    fs::write(target.join("file"), "data").unwrap();

    cluster.nodes[0].pause();
    let began = dfs_runtime::clock::now();
    machine.driver.retry(&unpublish("a", &target)).unwrap();
    assert!(dfs_runtime::clock::now().since(began) < UNMOUNT_TIMEOUT);
    assert!(mounts_on(&target).is_empty());

    cluster.nodes[0].resume();
    assert_eq!(cluster.dfs_ok(&["cat", "/csi/volumes/a/data/file"]), b"data");
}

#[test]
fn unpublishing_flushes_closed_files() {
    require!(Fuse);
    let (cluster, controller, machine) = deploy();
    controller.ok(create("a"));
    let target = machine.publish("a");
    let data = random_bytes(1, 100_000);
    fs::create_dir(target.join("out")).unwrap();
    fs::write(target.join("out/file"), &data).unwrap();
    machine.driver.ok(unpublish("a", &target));
    machine.signal_mount(libc::SIGKILL);
    assert!(cluster.dfs_ok(&["cat", "/csi/volumes/a/data/out/file"]) == data);
}

#[test]
fn stopped_mount_does_not_block_unpublishing() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let controller = Driver::controller(&cluster.addresses());
    controller.ok(create("a"));
    let mut machine = Machine::without_mount(&["--timeout", "2s"]);
    machine.start_mount(&cluster);
    let driver = &machine.driver;
    let old = machine.target("old");
    driver.retry(&publish("a", &old)).unwrap();
    machine.signal_mount(libc::SIGSTOP);
    assert_eq!(code(&driver.call(&stats("a", &old))), Code::Unavailable);
    // More requests than the driver has threads.
    concurrently(40, |pod| {
        let result = driver.call(&publish("a", &machine.target(&pod.to_string())));
        assert!(result.unwrap_err().message().contains("did not respond"));
    });
    driver.retry(&unpublish("a", &machine.target("0"))).unwrap();
    driver.retry(&unpublish("a", &old)).unwrap();
    controller.retry(&create("b")).unwrap();
    machine.signal_mount(libc::SIGCONT);
    driver.retry(&publish("b", &machine.target("new"))).unwrap();
    assert_eq!(names(&machine.target("")), ["new"], "abandoned requests have no effect");
}

#[test]
fn unreachable_cluster_gives_retryable_errors() {
    require!(Root);
    let cluster = Cluster::start(1);
    let arguments = ["controller", "--nodes", &cluster.addresses(), "--timeout", "1s"];
    let controller = Driver::start(|command| command.args(arguments));
    controller.retry(&create("a")).unwrap();
    cluster.nodes[0].pause();
    assert_eq!(code(&controller.call(&create("b"))), Code::Unavailable);
    // The creation is still running, so the deletion must not overtake it.
    assert_eq!(code(&controller.call(&delete("b"))), Code::Aborted);
    assert_eq!(code(&controller.call(&delete("a"))), Code::Unavailable);
    cluster.nodes[0].resume();
    controller.retry(&create("b")).unwrap();
    controller.retry(&delete("a")).unwrap();
}

#[test]
fn full_cluster_still_deletes_volumes() {
    require!(Root);
    let cluster = Cluster::start_with(1, Options { memory: "4MiB", ..Options::default() });
    let controller = Driver::controller(&cluster.addresses());
    controller.ok(CreateVolumeRequest { capacity_range: at_least(1 << 40), ..create("a") });
    let client = connect(&cluster);
    concurrently(8, |thread| {
        let path = |number| format!("/csi/volumes/a/data/{thread}-{number:0200}").into_bytes();
        let put = |n: u64| client.put(&path(n), &mut &random_bytes(n * 8 + thread as u64, 900)[..]);
        (0u64..).find(|number| put(*number).is_err())
    });
    let refusal = (0..1000).find_map(|n| controller.call(&create(&format!("v{n}"))).err());
    assert_eq!(refusal.unwrap().code(), Code::ResourceExhausted);
    controller.ok(delete("a"));
    wait_until(PATIENCE, "the space is free", || controller.call(&create("b")).is_ok());
}

#[test]
fn restore_brings_back_lost_volumes() {
    require!(Fuse);
    let mut cluster = Cluster::start_with(3, Options { unix: true, ..Options::default() });
    let controller = Driver::controller(&cluster.addresses());
    let mut machine = Machine::new(&cluster);
    controller.ok(create("a"));
    controller.ok(expand("a", 2 * SIZE));
    let target = machine.publish("a");
    fs::write(target.join("file"), "data").unwrap();
    let taken = controller.ok(snapshot("s", "a"));
    let temp = TempDir::new();
    let backup = temp.path().to_str().unwrap();
    cluster.dfs_ok(&["save", backup]);

    cluster.nodes.clear();
    for _ in 0..3 {
        cluster.add(); // At the same addresses.
    }
    machine.wait_for_mount_exit();
    machine.start_mount(&cluster);
    for path in [&target, &machine.target("new")] {
        let refusal = machine.driver.fails(Code::NotFound, publish("a", path));
        assert!(refusal.contains("lost its data") && refusal.contains("dfs restore"), "{refusal}");
        assert!(fs::write(path.join("file"), "").is_err());
    }
    controller.retry(&delete("other")).unwrap();
    controller.fails(Code::NotFound, clone("b", SourceKind::Snapshot, "s"));

    let check = |id| {
        let target = machine.publish(id);
        assert_eq!(fs::read(target.join("file")).unwrap(), b"data");
        assert_eq!(machine.driver.ok(stats(id, &target)).usage[0].total, 2 * SIZE);
    };
    cluster.dfs_ok(&["restore", backup]);
    check("a");
    assert_eq!(controller.ok(snapshot("s", "a")), taken);
    controller.ok(clone("b", SourceKind::Snapshot, "s"));
    check("b");

    // Once new volumes exist, the old ones are restored next to them.
    cluster.dfs_ok(&["rm", "-r", "/csi"]);
    controller.ok(create("c"));
    wait_until(PATIENCE, "the volume is gone", || {
        code(&machine.driver.call(&stats("a", &target))) == Code::NotFound
    });
    cluster.dfs_ok(&["restore", backup, "/csi/volumes"]);
    cluster.dfs_ok(&["restore", backup, "/csi/snapshots/s"]);
    check("a");
    assert_eq!(controller.ok(snapshot("s", "a")), taken);
}

#[test]
fn deep_volume_does_not_block_restoring_the_others() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let controller = Driver::controller(&cluster.addresses());
    let machine = Machine::new(&cluster);
    controller.ok(create("a"));
    controller.ok(create("deep"));
    run_in_pod(&machine.publish("deep"), &format!("mkdir -p {}", "d/".repeat(1001))).unwrap();
    let refusal = controller.fails(Code::FailedPrecondition, snapshot("s", "deep"));
    assert!(refusal.contains("too deeply"), "{refusal}");
    let temp = TempDir::new();
    let backup = temp.path().to_str().unwrap();
    cluster.dfs_ok(&["save", backup]);
    controller.ok(delete("a"));
    controller.ok(delete("deep"));
    let restored = cluster.dfs(&["restore", backup, "/csi/volumes"]);
    assert!(restored.stderr().contains("deep/data: its quota was not"), "{}", restored.stderr());
    restored.ok();
    machine.publish("a");
    machine.driver.fails(Code::FailedPrecondition, publish("deep", &machine.target("new")));
}

#[test]
fn write_error_is_reported_only_in_its_volume() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let controller = Driver::controller(&cluster.addresses());
    let machine = Machine::with_short_timeouts(&cluster);
    let [a, b, clean] = ["a", "b", "clean"].map(|id| {
        controller.ok(create(id));
        machine.publish(id)
    });
    let sync = |path| errno(File::open(path).and_then(|directory| directory.sync_all()));
    let client = connect(&cluster);
    let mut attempt = 0;
    // Retry, because on a busy machine the mount may flush the writes before it is stopped.
    wait_until(PATIENCE, "both volumes lose a write", || {
        attempt += 1;
        // If the last attempt lost a file, the next create beside it reports that.
        let create = |volume: &std::path::PathBuf| File::create(volume.join(attempt.to_string()));
        let [Ok(first), Ok(second)] = [&a, &b].map(create) else { return false };
        let files = [first, second];
        let _earlier_losses = [&a, &b].map(sync);
        // They stay open, because a close would commit them.
        files.iter().for_each(|mut file| file.write_all(b"lost").unwrap());
        machine.signal_mount(libc::SIGSTOP);
        // Reading the files makes the cluster evict the stopped mount's session, so its buffered
        // writes are lost.
        let sizes = ["a", "b"].map(|id| {
            let path = format!("/csi/volumes/{id}/data/{attempt}");
            client.get(path.as_bytes(), &mut Vec::new())
        });
        machine.signal_mount(libc::SIGCONT);
        machine.driver.retry(&stats("clean", &clean)).unwrap();
        sizes == [Ok(0), Ok(0)]
    });
    wait_until(PATIENCE, "the mount notices", || machine.mount_log().contains("session expired"));
    assert_eq!(sync(&clean), None);
    // The flush for a pod that ends must leave the error to the volume's other pods.
    machine.driver.ok(publish("a", &machine.target("other")));
    machine.driver.ok(unpublish("a", &machine.target("other")));
    assert_eq!([&a, &a, &b, &b].map(sync), [Some(libc::EIO), None, Some(libc::EIO), None]);
    // Containers can still start, although the mount has dropped its caches.
    fs::create_dir(machine.target("container")).unwrap();
    mount_bind(&clean, machine.target("container")).unwrap();
}
