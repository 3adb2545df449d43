//! Per-directory replication factors, set through the `user.dfs.replicas` attribute.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use dfs_test_support::posix::{errno, set_xattr, xattr};
use dfs_test_support::{Cluster, Mount, TempDir, random_bytes, require, wait_until};

const ATTRIBUTE: &str = "user.dfs.replicas";
const LENGTH: usize = 3 << 20;

/// Creates the directories `one` and `three` with those replication factors.
fn create_directories(mount: &Mount) {
    for (name, value) in [("one", b"1"), ("three", b"3")] {
        let directory = mount.path().join(name);
        fs::create_dir(&directory).unwrap();
        set_xattr(&directory, ATTRIBUTE, value, 0).unwrap();
    }
}

fn write_synced(path: &Path, bytes: &[u8]) {
    let mut file = File::create(path).unwrap();
    file.write_all(bytes).and_then(|()| file.sync_all()).unwrap();
}

/// The replica count of the file's chunks, which must all agree.
fn holders(cluster: &Cluster, path: &str) -> usize {
    let located = cluster.dfs_json(&["locate", path]);
    let extents = located["extents"].as_array().unwrap().iter();
    let mut counts: Vec<usize> =
        extents.map(|of| of["holders"].as_array().unwrap().len()).collect();
    counts.dedup();
    assert_eq!(counts.len(), 1, "{located}");
    counts[0]
}

#[test]
fn all_write_paths_honor_replication_factor() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let local = TempDir::new();
    create_directories(&mount);
    for (name, count) in [("one", 1), ("three", 3), (".", 2)] {
        let bytes = |seed: u64| random_bytes(10 * count as u64 + seed, LENGTH);
        let below = mount.path().join(name).join("below");
        fs::create_dir(&below).unwrap();
        write_synced(&below.join("written"), &bytes(0));
        cluster.dfs_input(&["put", "-", &format!("/{name}/put")], &bytes(1)).ok();
        let tree = local.path().join(format!("tree-{count}"));
        fs::create_dir(&tree).unwrap();
        fs::write(tree.join("file"), bytes(2)).unwrap();
        cluster.dfs_ok(&["put", "-r", tree.to_str().unwrap(), &format!("/{name}/tree")]);
        for file in ["below/written", "put", "tree/file"] {
            assert_eq!(holders(&cluster, &format!("/{name}/{file}")), count, "{name}/{file}");
        }
    }
    let [one, three] = ["one", "three"].map(|name| mount.path().join(name));
    assert_eq!(xattr(&three.join("below/written"), ATTRIBUTE).unwrap(), b"3");
    assert_eq!(errno(set_xattr(&one, ATTRIBUTE, b"none", 0)), libc::EINVAL);
    // The copy cannot simply share the source's single-replica chunks.
    fs::copy(one.join("put"), three.join("copy")).unwrap();
    File::open(three.join("copy")).unwrap().sync_all().unwrap();
    assert_eq!(holders(&cluster, "/three/copy"), 3);
    let save = local.path().join("save");
    cluster.dfs_ok(&["save", save.to_str().unwrap(), "/three/tree"]);
    cluster.dfs_ok(&["rm", "-r", "/three/tree"]);
    cluster.dfs_ok(&["restore", save.to_str().unwrap(), "/three/tree"]);
    assert_eq!(holders(&cluster, "/three/tree/file"), 3);
}

#[test]
fn one_replica_survives_drain_and_three_survive_two_crashes() {
    require!(Fuse);
    let mut cluster = Cluster::start(6);
    let mount = Mount::new(&cluster);
    create_directories(&mount);
    let scratch = random_bytes(1, LENGTH);
    let replicated_data = random_bytes(2, 8 * LENGTH);
    write_synced(&mount.path().join("one/file"), &scratch);
    let holder = cluster.holders("/one/file").remove(0);
    let status = cluster.dfs(&["status"]).stdout();
    assert!(status.contains("except 3 in directories that keep one copy"), "{status}");
    let why = cluster.dfs(&["can-stop", &holder]).failed();
    assert!(why.contains("single-replica directories"), "{why}");
    wait_until(Duration::from_secs(60), "the node may stop gracefully", || {
        cluster.dfs(&["can-stop", "--graceful", &holder]).code() == 0
    });
    cluster.node(&holder).signal(libc::SIGTERM);
    assert!(cluster.node(&holder).wait(Duration::from_secs(60)).success());
    assert!(cluster.dfs_ok(&["cat", "/one/file"]) == scratch);
    fs::remove_file(mount.path().join("one/file")).unwrap();
    write_synced(&mount.path().join("three/file"), &replicated_data);
    wait_until(Duration::from_secs(60), "five nodes vote", || {
        let status = cluster.dfs_json(&["status"]);
        let nodes = status["nodes"].as_array().unwrap().iter();
        nodes.filter(|node| node["voter"] == true && node["node"] != holder.as_str()).count() == 5
    });
    for id in cluster.holders("/three/file").into_iter().take(2) {
        cluster.node(&id).kill();
    }
    assert!(cluster.dfs_ok(&["cat", "/three/file"]) == replicated_data);
    wait_until(Duration::from_secs(60), "repair has finished", || {
        cluster.holders("/three/file").len() == 3 && cluster.dfs(&["fsck"]).code() == 0
    });
    assert_eq!(holders(&cluster, "/three/file"), 3);
}
