//! What `df`, `du`, `sessions`, `status` and the status page say about the used space.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, chown};
use std::time::Duration;

use dfs_test_support::http::{get, http_address};
use dfs_test_support::{Cluster, Mount, Options, random_bytes, require, wait_until};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

fn words(cluster: &Cluster, arguments: &[&str]) -> String {
    Vec::from_iter(cluster.dfs(arguments).text().split_whitespace()).join(" ")
}

#[test]
fn every_used_byte_has_an_owner() {
    require!(Fuse);
    let options = Options { extra: vec!["--http", "127.0.0.1:0"], ..Options::default() };
    let cluster = Cluster::start_with(3, options);
    let mount = Mount::new(&cluster);
    cluster.dfs_input(&["put", "-", "/kept"], &random_bytes(1, 1 << 20)).ok();
    cluster.dfs_input(&["put", "-", "/log"], &random_bytes(2, 3 << 20)).ok();
    chown(mount.path().join("kept"), Some(54_321), None).unwrap();
    File::create(mount.path().join("sparse")).unwrap().set_len(1 << 30).unwrap();
    let log = File::open(mount.path().join("log")).unwrap();
    cluster.dfs_ok(&["rm", "/log"]);
    cluster.dfs_ok(&["sync"]);

    let row = format!("1 file 3.0MiB inode {}", log.metadata().unwrap().ino());
    wait_until(TIMEOUT, &row, || words(&cluster, &["sessions"]).contains(&row));
    for node in &cluster.nodes {
        wait_until(TIMEOUT, "the status page", || {
            let (_, _, body) = get(&http_address(node), "/status.json", &[]);
            let part = &serde_json::from_str::<Value>(&body).unwrap()["breakdown"][2];
            part["key"] == "removed_open" && part["bytes"].as_u64().unwrap() >> 20 == 3
        });
    }
    let df = cluster.dfs_json(&["df", "--breakdown"]);
    let parts = df["breakdown"].as_object().unwrap();
    assert_eq!(df["used"], parts.values().filter_map(Value::as_u64).sum::<u64>());
    let text = words(&cluster, &["df", "--breakdown"]);
    assert!(text.contains("1.0MiB files") && text.contains("3.0MiB removed files"), "{text}");

    let text = words(&cluster, &["du", "--allocated", "/"]);
    assert_eq!(text, "SIZE FILES DIRECTORIES ALLOCATED PATH 1.0GiB 2 0 1.0MiB /");
    let owners = cluster.dfs_json(&["du", "--by-owner", "/"]);
    let rows = owners.as_array().unwrap().iter();
    let rows =
        Value::from_iter(rows.map(|row| json!([row["uid"], row["bytes"], row["allocated"]])));
    assert_eq!(rows, json!([[54_321, 1 << 20, 1 << 20], [0, 1 << 30, 0]]));
}

#[test]
fn the_status_says_full_while_writes_fail() {
    require!(Fuse);
    let cluster = Cluster::start_with(1, Options { memory: "64MiB", ..Options::default() });
    let mount = Mount::new(&cluster);
    let path = |number: u64| mount.path().join(number.to_string());
    let is_full = || cluster.dfs(&["--json", "status"]).stdout().contains("\"FULL\"");
    let mut writes = (0..100).map(|number| fs::write(path(number), random_bytes(number, 1 << 20)));
    wait_until(TIMEOUT, "FULL", || writes.any(|result| result.is_err()) && is_full());
    (0..3).for_each(|number| fs::remove_file(path(number)).unwrap());
    wait_until(TIMEOUT / 2, "the end of FULL", || !is_full());
}
