//! The `compress` option of mounts and commands.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use dfs_test_support::{Cluster, Mount, TempDir, compressible_bytes, require, wait_until};

const LENGTH: usize = 4 << 20;

/// Waits until compression saves more than half of `files` files, but less than all of them.
fn await_saving(cluster: &Cluster, files: usize) {
    let expected = (files * LENGTH * 5 / 8) as u64..=(files * LENGTH * 3 / 4) as u64;
    wait_until(Duration::from_secs(60), "the saving is reported", || {
        expected.contains(&cluster.dfs_json(&["df"])["compression_saving"].as_u64().unwrap())
    });
}

#[test]
fn mounts_and_commands_compress_on_request() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let data = |seed| compressible_bytes(seed, LENGTH, 4);
    cluster.dfs_input(&["put", "-", "/0"], &data(0)).ok();
    assert!(!cluster.dfs(&["df"]).stdout().contains("SAVED"));
    cluster.dfs_input(&["put", "--compress", "-", "/1"], &data(1)).ok();
    await_saving(&cluster, 1);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "compress"]);
    let mut file = File::create(mount.path().join("2")).unwrap();
    file.write_all(&data(2)).and_then(|()| file.sync_all()).unwrap();
    await_saving(&cluster, 2);
    assert!(cluster.dfs(&["df"]).stdout().contains("SAVED"));
    let reader = Mount::new(&cluster);
    for seed in 0..3 {
        assert!(fs::read(reader.path().join(seed.to_string())).unwrap() == data(seed));
        let stat = cluster.dfs_json(&["stat", &format!("/{seed}")]);
        assert_eq!(stat["size"], LENGTH, "{stat}");
    }
    cluster.dfs_ok(&["fsck"]);

    let saves = TempDir::new();
    let saves = saves.path().to_str().unwrap();
    cluster.dfs_ok(&["save", saves]);
    let restored = Cluster::start(3);
    restored.dfs_ok(&["restore", "--compress", saves]);
    await_saving(&restored, 3);
    assert!(restored.dfs_ok(&["cat", "/2"]) == data(2));
}
