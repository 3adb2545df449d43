//! A node's memory after many small files were deleted.

use std::fs;
use std::time::Duration;

use dfs_test_support::{
    Cluster, Mount, Options, peak_resident_bytes, random_bytes, require, resident_bytes, wait_until,
};

const MIB: u64 = 1 << 20;
const MEMORY: u64 = 160 * MIB;
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn fragmented_memory_is_reused_and_returned() {
    require!(Fuse);
    let options = Options { memory: "160MiB", extra: vec!["--one-release"], ..Options::default() };
    let cluster = Cluster::start_with(1, options);
    let pid = cluster.nodes[0].pid();
    let mount = Mount::with(&["--nodes", &cluster.addresses()]);
    let inodes = || cluster.dfs_json(&["df"])["inodes"].as_u64().unwrap();
    let tree = mount.path().join("tree");
    let path = |number: u64| tree.join(number.to_string());
    fs::create_dir(&tree).unwrap();
    // Each slab of the allocator holds eight of these, and keeps at least one below.
    let small = 24_000;
    (0..small).for_each(|number| fs::write(path(number), random_bytes(number, 3500)).unwrap());
    cluster.dfs_ok(&["sync"]);
    let deleted = (0..small).filter(|number| number % 5 > 0);
    deleted.for_each(|number| fs::remove_file(path(number)).unwrap());
    wait_until(TIMEOUT, "the files are freed", || inodes() < small / 4);

    let write_large = |number| fs::write(path(number), random_bytes(number, MIB as usize)).err();
    let error = (small..).find_map(write_large).unwrap();
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    let peak = peak_resident_bytes(pid);
    assert!(peak <= MEMORY + MEMORY / 10, "the node took {} MiB", peak / MIB);
    for number in (0..small).step_by(500) {
        let found = cluster.dfs_ok(&["cat", &format!("/tree/{number}")]);
        assert!(found == random_bytes(number, 3500), "file {number} differs");
    }

    cluster.dfs_ok(&["rm", "-r", "/tree"]);
    wait_until(TIMEOUT, "the memory is returned", || resident_bytes(pid) < MEMORY / 3);
}

/// The mount holds delegations for more than `orphans::RECALL_VISITS_MAX` entries.
#[test]
fn large_cached_tree_is_freed() {
    require!(Fuse);
    let cluster = Cluster::start_with(1, Options::default());
    let mount = Mount::with(&["--nodes", &cluster.addresses()]);
    for directory in 0..12 {
        let directory = mount.path().join(format!("tree/{directory}"));
        fs::create_dir_all(&directory).unwrap();
        (0..1000).for_each(|file| fs::write(directory.join(file.to_string()), "").unwrap());
    }
    cluster.dfs_ok(&["sync"]);
    cluster.dfs_ok(&["rm", "-r", "/tree"]);
    wait_until(TIMEOUT, "the files are freed", || cluster.dfs_json(&["df"])["inodes"] == 1);
}
