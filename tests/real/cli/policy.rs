//! Quotas and replica counts in forks, snapshots and saves.

use std::process::Command;

use dfs_test_support::posix::{errno, set_xattr, xattr};
use dfs_test_support::{Cluster, Mount, TempDir, require};

#[test]
fn quotas_and_replica_counts_survive_copying() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let sh = |script: &str| {
        let output =
            Command::new("sh").args(["-ec", script]).current_dir(mount.path()).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let set_replicas = |path: &str, count: &[u8]| {
        set_xattr(&mount.path().join(path), "user.dfs.replicas", count, 0).unwrap();
    };
    let replicas = |path: &str| xattr(&mount.path().join(path), "user.dfs.replicas").ok();
    sh("mkdir -p p/homes/user p/build; echo 1 >p/build/source; echo 1 >p/homes/user/f");
    set_replicas("p/build", b"1");
    set_replicas("p", b"3");
    sh("echo 1 >p/build/output; echo 1 >p/result; mv p/result p/build");
    let saves = TempDir::new();
    let target = saves.path().to_str().unwrap();
    // The second save must detect a change that affects only a quota.
    cluster.dfs_ok(&["save", target, "/p"]);
    cluster.dfs_ok(&["quota", "/p/homes/user", "1MiB", "--files", "50"]);
    cluster.dfs_ok(&["save", target, "/p"]);
    let check = |top: &str| {
        let quota = cluster.dfs_json(&["quota", &format!("/{top}/homes/user")]);
        assert!(quota["quota"]["files_max"] == 50 && quota["quota"]["files"] == 1, "{quota}");
        let written = std::fs::write(mount.path().join(top).join("homes/user/f"), vec![1; 4 << 20]);
        assert_eq!(errno(written), libc::EDQUOT, "{top}");
        let paths = [".", "homes", "build", "build/source", "build/output", "build/result"];
        let counts =
            paths.map(|path| replicas(&format!("{top}/{path}")).map_or(b'-', |count| count[0]));
        assert_eq!(&counts, b"3-1-13", "{top}");
        cluster.dfs_ok(&["rm", "-r", &format!("/{top}")]);
    };
    cluster.dfs_ok(&["snapshot", "/p", "s"]);
    for source in ["/p", "/p/.snap/s"] {
        cluster.dfs_ok(&["fork", source, "/fork"]);
        check("fork");
    }
    check("p");
    for prepare in ["true", "mkdir p"] {
        sh(prepare);
        cluster.dfs_ok(&["restore", target]);
        check("p");
    }
    sh("mkdir p");
    cluster.dfs_ok(&["quota", "/p", "1GiB"]);
    let nested = cluster.dfs(&["restore", target]);
    assert_eq!(nested.code(), 0, "{}", nested.stderr());
    assert!(nested.stderr().contains("/p/homes/user: its quota was not restored"));

    // Follow the manual's recipe for giving an existing build directory a single replica.
    sh("mkdir -p project/target/debug; echo a >project/main.c");
    cluster.dfs_ok(&["fork", "/project", "/run"]);
    sh("find run/target -type d").lines().for_each(|path| set_replicas(path, b"1"));
    sh("echo 1 >run/target/debug/output; sed -i s/a/b/ run/main.c");
    assert_eq!(replicas("run/target/debug/output"), Some(b"1".to_vec()));
    assert_eq!((replicas("run/main.c"), replicas("project/target/debug")), (None, None));
}
