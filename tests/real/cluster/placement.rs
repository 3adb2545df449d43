//! Mounts keep a replica on the node of their machine, whatever address it advertises.

use std::fs::File;
use std::io::Write;

use dfs_proto::level::Level;
use dfs_test_support::{
    Cluster, Mount, READY_TIMEOUT, StartingNode, TempDir, command, free_port, random_bytes,
    require, wait_until,
};

const FILES: usize = 20;

#[test]
fn a_mount_finds_its_node_under_any_name() {
    require!(Fuse);
    // No interface has these addresses. An empty variable counts as unset.
    let machines = ["", "worker-1", "worker-2", "worker-3"];
    let addresses = [2, 3, 4, 5].map(|host| format!("127.0.0.{host}:{}", free_port()));
    let peers = addresses.join(",");
    let mut cluster = Cluster::start(0);
    let start = |index: usize| {
        let arguments = ["--listen", &addresses[index], "--peers", &peers, "--memory", "256MiB"];
        let log = cluster.temp.path().join(format!("node{index}.log"));
        StartingNode::spawn_on(machines[index], &arguments, &log)
    };
    cluster.nodes = [0, 1, 2, 3].map(start).map(StartingNode::ready).into();
    wait_until(READY_TIMEOUT, "the level is raised", || {
        cluster.dfs_json(&["status"])["level"] == Level::OWN.number()
    });

    let mut seed = 0;
    // Writes files through a new mount, and returns how many have no replica on the given nodes.
    let mut files_missing_on = |nodes: &[usize], machine: &str, options: &str| {
        let point = TempDir::new();
        let mut daemon = command("dfs-mount");
        daemon.env("DFS_MACHINE", machine).args(["-f", "-o", options, &peers]).arg(point.path());
        let mount = Mount::from_command(daemon, point.path());
        let is_missing = |_: &usize| {
            seed += 1;
            let mut file = File::create(mount.path().join(seed.to_string())).unwrap();
            file.write_all(&random_bytes(seed, 20_000)).and_then(|()| file.sync_all()).unwrap();
            let holders = cluster.holders(&format!("/{seed}"));
            !nodes.iter().any(|node| holders.contains(&cluster.nodes[*node].id))
        };
        (0..FILES).filter(is_missing).count()
    };
    assert!(files_missing_on(&[0], "", "placement=spread") > 0);
    assert_eq!(files_missing_on(&[0], "", "rw"), 0);
    assert_eq!(files_missing_on(&[0, 1], "Worker-1", "placement=local"), 0);
}
