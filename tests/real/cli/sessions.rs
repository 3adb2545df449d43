//! `dfs sessions`, and the lock holders in `dfs stat`.

use std::fs::File;
use std::time::Duration;

use dfs_test_support::posix::flock;
use dfs_test_support::{Cluster, Mount, require, wait_until};
use serde_json::{Value, json};

/// Waits until the leader knows the mount point, and returns the mount's entry.
fn described(cluster: &Cluster, mount: &Mount) -> Value {
    let name = mount.path().file_name().unwrap().to_str().unwrap();
    let is_mount = |it: &&Value| it["mount_point"].as_str().is_some_and(|at| at.ends_with(name));
    let find = || {
        let sessions = cluster.dfs(&["--json", "sessions"]).stdout();
        serde_json::from_str::<Vec<Value>>(&sessions).ok()?.iter().find(is_mount).cloned()
    };
    let mut found = None;
    wait_until(Duration::from_secs(60), "the mount is listed", || {
        found = find();
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn mounts_and_lock_holders_are_listed_across_elections() {
    require!(Fuse);
    let mut cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let listed = described(&cluster, &mount);
    assert_eq!((&listed["kind"], &listed["lock_count"]), (&json!("mount"), &json!(0)));

    // The mount may grant this lock locally, under the new file's write delegation.
    let file = File::create(mount.path().join("locked")).unwrap();
    flock(&file, libc::LOCK_EX).unwrap();
    let stat = cluster.dfs_json(&["stat", "/locked"]);
    assert_eq!(stat["locks"][0]["mode"], "exclusive", "{stat}");
    assert_eq!(stat["locks"][0]["holder"]["client"], listed["client"], "{stat}");
    let text = cluster.dfs(&["stat", "/locked"]).text();
    assert!(text.contains("\nlock   exclusive flock, pid "), "{text}");
    assert_eq!(cluster.dfs_json(&["stat", "/"])["locks"], json!([]));

    let leader = cluster.leader();
    cluster.node(&leader).kill();
    let listed = described(&cluster, &mount);
    assert_eq!(listed["locks"][0]["path"], "/locked", "{listed}");
}
